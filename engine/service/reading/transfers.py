"""GetTransfers: stored transfers with their outcomes, from the journal."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import Ended
from engine.core.cross_group.states import State, Step
from engine.core.ledger_state import Book
from engine.core.outcomes import took_effect
from engine.core.records import (
    CALLER_TRANSFER_KINDS,
    FOLLOWED,
    ID,
    LAST,
    LEG_SHIFT,
    RECORD,
    TIMESTAMP,
    Kind,
    Words,
    kinds_of,
)
from engine.rpc.faults import NOT_FOUND, Fault, Reason, at_item, status_of
from engine.rpc.message_codec import words_of_ids
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX, require_ids
from engine.service.reading.atomic_reads import AS_IT_IS, tell_texts, until_expired
from engine.service.reading.packed_transfers import Columns, stored_transfers
from engine.service.replica import Replica
from engine.storage.batch_loader import Loader
from engine.storage.cross_group.open_transactions import OpenAt
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import LEG_MASK, StepRows
from engine.storage.sums.day_reservations import COMMITS_COUNTED
from postingengine.amounts import uint128, unsigned
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint, Uint128

# What is left of stored reservations, and what was committed of them. Used on the apply thread.

REMAINING: Final = slice(6, 8)
"""Of an open reservation's row (`engine.core.ledger_state`)."""


class Hold(NamedTuple):
    """What became of one reservation, minor units."""

    remaining: int
    committed: int | None
    """None: it was not counted yet."""


def holds_among(
    rows: Words,
    positions: npt.NDArray[np.uint64],
    states: npt.NDArray[np.uint8],
    ended: npt.NDArray[np.uint8],
    book: Book,
    ids: IdempotencyIndex,
    journal: Journal,
) -> dict[int, Hold]:
    """Return what became of those stored rows, by number, that are reservations and took effect.

    rows: shape (m, 16), with the amounts that moved. states, ended: of each, as `Known` has them.
    """
    fields = rows.view(RECORD).reshape(-1)
    which = [
        at
        for at in np.flatnonzero(fields["kind"] == Kind.RESERVE).tolist()
        if (states[at] == State.HELD if states[at] else took_effect(int(fields["outcome"][at])))
    ]
    if not which:
        return {}
    names = np.ascontiguousarray(rows[which, 0:2])
    places, committed = book.find_reservations(names), ids.committed(names)
    versions = journal.versions_at(positions[which])
    found = {}
    for at, place, counted, version in zip(which, places.tolist(), committed.tolist(), versions.tolist(), strict=True):
        remaining = joined(book.tables.reservations[place, REMAINING]) if place >= 0 else 0
        if ended[at] == Ended.OPEN:
            found[at] = Hold(remaining, joined(rows[at, 6:8]) - remaining)
        else:
            found[at] = Hold(remaining, counted[0] | counted[1] << 64 if version >= COMMITS_COUNTED else None)
    return found


def joined(words: Words | Sequence[int]) -> int:
    """Return a number of two words, low and high."""
    return int(words[0]) | int(words[1]) << 64


RELEASE: Final = TransferKind.TRANSFER_KIND_RELEASE
_OBEYED: Final = np.array([State.COMMITTED, State.HELD], np.uint8)
"""Words by which a group did what another one decided."""


class _Read(NamedTuple):
    """Some transfers at one moment."""

    found: npt.NDArray[np.int64]
    """Per id: which of the rows; -1 unknown."""
    columns: Columns
    holds: dict[int, Hold]
    """By row: the reservations that took effect."""
    overdue: OpenAt
    """Holds past their time, on the accounts of those that are open: the group that decides has let them expire, or is
    about to."""
    read_at: ReadPoint


class Known(NamedTuple):
    """What a caller has read of n transfers."""

    positions: npt.NDArray[np.int64]
    """Shape (n,): where the first row of each is stored; -1 where that is to be looked for."""
    stored: StoredRows
    """What stands there."""

    def part(self, part: slice) -> "Known":
        """Return some of them."""
        return Known(self.positions[part], StoredRows._make(field[part] for field in self.stored))


async def get_transfers(replica: Replica, request: GetTransfersRequest, deadline_s: float) -> GetTransfersResponse:
    """Read transfers; raises `CallFailed` if the request is not valid, or no read that fresh is possible here."""
    require_ids(request.ids)
    read = read_transfers if len(request.ids) <= IDS_PER_JOB_MAX else _read_many
    told, read_at = await read(replica, words_of_ids(request.ids), request.consistency, deadline_s)
    return GetTransfersResponse(
        transfers=[
            TransferAnswer(fault=status_of(at_item(_NOT_FOUND, item))) if one is None else TransferAnswer(stored=one)
            for item, one in enumerate(told)
        ],
        read_at=read_at,
    )


async def read_transfers(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float, known: Known | None = None
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """Return the transfers with `ids`, shape (n, 2), None for those that are not here, and the points at which they
    were read, some after others. Raises `CallFailed`, if no read that fresh is possible here."""
    told, points = list[StoredTransfer | None](), list[ReadPoint]()
    for first in range(0, len(ids), IDS_PER_JOB_MAX):
        part = slice(first, first + IDS_PER_JOB_MAX)
        job = partial(_read, replica, ids[part], None if known is None else known.part(part))
        read = await replica.read(consistency, deadline_s, job, is_short=len(ids) <= SHORT_IDS_MAX)
        if len(read.overdue) and consistency.WhichOneof("level") != "stale":
            await until_expired(replica, read.overdue, deadline_s)
            read = await replica.read(AS_IT_IS, deadline_s, job)
        told += await _told(replica, read, deadline_s)
        points.append(read.read_at)
    return told, points


async def _read_many(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """As `read_transfers`, at one point: a last job reads again what records have named since the first one."""
    machine, lows, is_named = replica.machine, np.unique(ids[:, 0]), np.zeros(len(ids), np.bool_)

    def note(rows: Words) -> None:
        names = rows[:, [ID, FOLLOWED]].reshape(-1)
        names = names[lows[np.searchsorted(lows, names) % len(lows)] == names]
        if len(names):
            is_named[np.isin(ids[:, 0], names)] = True

    def again(is_open: npt.NDArray[np.bool_]) -> tuple[list[int], _Read]:
        which = np.flatnonzero(is_named | is_open)  # the step that ends a chain need not name each leg
        return which.tolist(), _read(replica, ids[which], None)

    machine.on_rows = [*machine.on_rows, note]  # another list: the apply thread may be going through this one
    try:
        told, _ = await read_transfers(replica, ids, consistency, deadline_s)
        job = partial(again, np.array([one is not None and not one.outcome for one in told]))
        is_stale = consistency.WhichOneof("level") == "stale"
        which, read = await replica.read(consistency if is_stale else AS_IT_IS, deadline_s, job)
    finally:
        machine.on_rows = [one for one in machine.on_rows if one is not note]
    for at, one in zip(which, await _told(replica, read, deadline_s), strict=True):
        told[at] = one
    return told, [read.read_at]


async def _told(replica: Replica, read: _Read, deadline_s: float) -> list[StoredTransfer | None]:
    """Return what was read, with all that never changes and is looked up elsewhere."""
    told = _answers(read, replica.place.group)
    if (kinds_of(read.columns.rows[:, LAST]) == Kind.RELEASE).any():
        await _tell_released(replica, told, deadline_s)
    await tell_texts(replica, (one.transfer for one in told if one is not None), deadline_s)
    return told


async def given_back(replica: Replica, reservations: Iterable[bytes], deadline_s: float) -> dict[bytes, Uint128]:
    """Return what reservations that have ended gave back, by id, nothing for one that is not here; raises
    `CallFailed`."""
    ids = sorted(set(reservations))
    found, _ = await read_transfers(replica, words_of_ids(ids), AS_IT_IS, deadline_s)
    return {id: Uint128() if one is None else one.given_back for id, one in zip(ids, found, strict=True)}


async def _tell_released(replica: Replica, told: Iterable[StoredTransfer | None], deadline_s: float) -> None:
    """Say what each RELEASE gave back: its row has no amount, and the reservation knows."""
    released = [one for one in told if one is not None and one.transfer.kind == RELEASE and took_effect(one.outcome)]
    if released:
        freed = await given_back(replica, (one.transfer.followed for one in released), deadline_s)
        for one in released:
            one.moved.CopyFrom(freed[one.transfer.followed])


def _read(replica: Replica, ids: Words, known: Known | None) -> _Read:
    """Copy what is asked for. On the apply thread."""
    machine = replica.machine
    loader, at = machine.loader, np.full(len(ids), -1) if known is None else known.positions.copy()
    sought = np.flatnonzero(at < 0)
    if len(sought):
        at[sought] = loader.positions_of(ids[sought])
    positions, first, index = np.unique(at[at >= 0].astype(np.uint64), return_index=True, return_inverse=True)
    stored = loader.stored_at(positions) if known is None or len(sought) else known.stored.chosen(first)
    became = loader.became(stored.rows)
    steps = loader.chain_states.step_rows(stored.rows, positions)
    states, rows = np.zeros(len(positions), np.uint8), stored.rows
    if steps.step.any() or machine.book.relaid is not None:
        states = loader.chain_states.states(rows, steps)
        rows = as_decided(loader, rows, steps, states, replica.place.group)
    found = np.full(len(ids), -1, np.int64)
    found[at >= 0] = index
    holds = holds_among(rows, positions, states, became.ended, machine.book, loader.ids, machine.store.journal)
    held = [row for row in holds if became.ended[row] == Ended.OPEN and steps.decider[row] != replica.place.group]
    accounts = machine.book.find_accounts(np.ascontiguousarray(rows[held, 2:6]).reshape(-1, 2))
    return _Read(
        found,
        Columns(
            rows,
            stored.requested,
            became.reversed,
            positions,
            steps.decider,
            states,
            stored.chain_last,
            became.ended,
        ),
        holds,
        machine.overdue_on(accounts[accounts >= 0], replica.now_ns()),
        replica.read_point(),
    )


def as_decided(loader: Loader, rows: Words, steps: StepRows, states: npt.NDArray[np.uint8], group: int) -> Words:
    """Return the rows with what another group decided, as far as this one was told: when, and what moves where more was
    secured."""
    which = np.flatnonzero(np.isin(states, _OBEYED) & (steps.decider != group) & (steps.step == Step.RESERVE))
    if not len(which):
        return rows
    later = loader.chain_states.later_positions(steps.chain_id[which]).astype(np.uint64)
    positions, index = np.unique(later, return_inverse=True)
    told, decided = loader.booked_at(positions)[index], rows.copy()
    decided[which, TIMESTAMP] = told[:, TIMESTAMP] + _legs(rows[which]) - _legs(told)
    single = steps.legs[which] == 1
    decided[which[single], 6:8] = told[single, 6:8]
    return decided


def _legs(rows: Words) -> npt.NDArray[np.uint64]:
    """Return the number of each row within its chain: each is booked a nanosecond after the one before."""
    legs: npt.NDArray[np.uint64] = (rows[:, LAST] >> LEG_SHIFT) & LEG_MASK
    return legs


def _answers(read: _Read, group: int) -> list[StoredTransfer | None]:
    """Return what is told of each transfer asked for; None of those that are not here."""
    is_transfer = _IS_TRANSFER[kinds_of(read.columns.rows[:, LAST])]  # account commands have ids too
    asked = np.flatnonzero(read.found >= 0)
    asked = asked[is_transfer[read.found[asked]]]
    which = read.found[asked]
    told = stored_transfers(Columns._make(field[which] for field in read.columns), group)
    for one, row in zip(told, which.tolist(), strict=True) if read.holds else ():
        if row in read.holds:
            _tell_hold(one, read.holds[row], is_open=read.columns.ended[row] == Ended.OPEN)
            one.expired_everywhere = bool(read.columns.ended[row] == Ended.EXPIRED and not read.columns.states[row])
    answers: list[StoredTransfer | None] = [None] * len(read.found)
    for number, one in zip(asked.tolist(), told, strict=True):
        answers[number] = one
    return answers


def _tell_hold(told: StoredTransfer, hold: Hold, *, is_open: bool) -> None:
    """Say what became of a reservation that took effect."""
    told.remaining.CopyFrom(uint128(hold.remaining))
    if hold.committed is not None:
        told.committed.CopyFrom(uint128(hold.committed))
        if not is_open:
            told.given_back.CopyFrom(uint128(unsigned(told.moved) - hold.committed))


_IS_TRANSFER: Final = np.isin(np.arange(256), list(CALLER_TRANSFER_KINDS))
"""Shape (256,), by kind."""
_NOT_FOUND: Final = Fault(NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "no transfer of that id is stored here", field="ids")
