"""GetTransfers: reads stored transfers and their outcomes from the journal."""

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

# The remaining and committed amounts of stored reservations. This code runs on the apply thread.

REMAINING: Final = slice(6, 8)
"""The words that hold the remaining amount in an open reservation's row (see `engine.core.ledger_state`)."""


class Hold(NamedTuple):
    """The remaining and committed amounts of one reservation, in minor units."""

    remaining: int
    committed: int | None
    """The amount committed so far, or None if the release that stored the reservation did not record it."""


def holds_among(
    rows: Words,
    positions: npt.NDArray[np.uint64],
    states: npt.NDArray[np.uint8],
    ended: npt.NDArray[np.uint8],
    book: Book,
    ids: IdempotencyIndex,
    journal: Journal,
) -> dict[int, Hold]:
    """Return the amounts of each row that is a successful reservation, by row index.

    `rows` has shape (m, 16) and holds the amounts that moved. `states` has each row's transaction `State`, and `ended`
    has its `Ended` value.
    """
    fields = rows.view(RECORD).reshape(-1)
    reservation_rows = [
        index
        for index in np.flatnonzero(fields["kind"] == Kind.RESERVE).tolist()
        if (states[index] == State.HELD if states[index] else took_effect(int(fields["outcome"][index])))
    ]
    if not reservation_rows:
        return {}
    reservation_ids = np.ascontiguousarray(rows[reservation_rows, 0:2])
    table_rows, committed = book.find_reservations(reservation_ids), ids.committed(reservation_ids)
    versions = journal.versions_at(positions[reservation_rows])
    amounts = {}
    for index, table_row, committed_words, version in zip(
        reservation_rows, table_rows.tolist(), committed.tolist(), versions.tolist(), strict=True
    ):
        remaining = joined(book.tables.reservations[table_row, REMAINING]) if table_row >= 0 else 0
        if ended[index] == Ended.OPEN:
            amounts[index] = Hold(remaining, joined(rows[index, 6:8]) - remaining)
        else:
            amounts[index] = Hold(
                remaining, committed_words[0] | committed_words[1] << 64 if version >= COMMITS_COUNTED else None
            )
    return amounts


def joined(words: Words | Sequence[int]) -> int:
    """Combine a low and a high 64-bit word into one integer."""
    return int(words[0]) | int(words[1]) << 64


RELEASE: Final = TransferKind.TRANSFER_KIND_RELEASE
_OBEYED: Final = np.array([State.COMMITTED, State.HELD], np.uint8)
"""The states in which a participant has applied its coordinator's decision to post or reserve."""


class _Read(NamedTuple):
    """A copy of the requested transfers, taken at one log index."""

    found: npt.NDArray[np.int64]
    """For each requested id, its row in `columns`, or -1 if the id is unknown."""
    columns: Columns
    holds: dict[int, Hold]
    """The amounts of the successful reservations, by row."""
    overdue: OpenAt
    """Overdue reservations on the accounts of the open reservations that were read.

    Their coordinator has expired them or is about to.
    """
    read_at: ReadPoint


class Known(NamedTuple):
    """The journal rows of n transfers that the caller has already loaded, so that they need not be read again."""

    positions: npt.NDArray[np.int64]
    """The position of each transfer's first row, shape (n,), or -1 if it must be looked up."""
    stored: StoredRows
    """The rows stored at `positions`."""

    def part(self, part: slice) -> "Known":
        """Return the given slice of the transfers."""
        return Known(self.positions[part], StoredRows._make(field[part] for field in self.stored))


async def get_transfers(replica: Replica, request: GetTransfersRequest, deadline_s: float) -> GetTransfersResponse:
    """Serve GetTransfers.

    Raises `CallFailed` if the request is invalid, or if this replica cannot provide the requested consistency.
    """
    require_ids(request.ids)
    read = read_transfers if len(request.ids) <= IDS_PER_JOB_MAX else _read_many
    transfers, read_at = await read(replica, words_of_ids(request.ids), request.consistency, deadline_s)
    return GetTransfersResponse(
        transfers=[
            TransferAnswer(fault=status_of(at_item(_NOT_FOUND, item)))
            if stored is None
            else TransferAnswer(stored=stored)
            for item, stored in enumerate(transfers)
        ],
        read_at=read_at,
    )


async def read_transfers(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float, known: Known | None = None
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """Return the transfers with `ids`, shape (n, 2), and the read point of each chunk of ids.

    A transfer that this group does not store is None. Raises `CallFailed` if this replica cannot provide the requested
    consistency.
    """
    transfers, points = list[StoredTransfer | None](), list[ReadPoint]()
    for first in range(0, len(ids), IDS_PER_JOB_MAX):
        part = slice(first, first + IDS_PER_JOB_MAX)
        job = partial(_read, replica, ids[part], None if known is None else known.part(part))
        snapshot = await replica.read(consistency, deadline_s, job, is_short=len(ids) <= SHORT_IDS_MAX)
        if len(snapshot.overdue) and consistency.WhichOneof("level") != "stale":
            await until_expired(replica, snapshot.overdue, deadline_s)
            snapshot = await replica.read(AS_IT_IS, deadline_s, job)
        transfers += await _told(replica, snapshot, deadline_s)
        points.append(snapshot.read_at)
    return transfers, points


async def _read_many(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """Read more transfers than fit in one job, all at one read point.

    A final job rereads the transfers that log records have touched since the first job.
    """
    machine, id_low_words, is_touched = replica.machine, np.unique(ids[:, 0]), np.zeros(len(ids), np.bool_)

    def note(rows: Words) -> None:
        touched_ids = rows[:, [ID, FOLLOWED]].reshape(-1)
        touched_ids = touched_ids[
            id_low_words[np.searchsorted(id_low_words, touched_ids) % len(id_low_words)] == touched_ids
        ]
        if len(touched_ids):
            is_touched[np.isin(ids[:, 0], touched_ids)] = True

    def again(is_open: npt.NDArray[np.bool_]) -> tuple[list[int], _Read]:
        # Reread undecided transfers too, because the step that ends a transaction may not mention every leg.
        stale_indexes = np.flatnonzero(is_touched | is_open)
        return stale_indexes.tolist(), _read(replica, ids[stale_indexes], None)

    # Replace the list instead of changing it, because the apply thread may be iterating over it.
    machine.on_rows = [*machine.on_rows, note]
    try:
        transfers, _ = await read_transfers(replica, ids, consistency, deadline_s)
        job = partial(again, np.array([stored is not None and not stored.outcome for stored in transfers]))
        is_stale = consistency.WhichOneof("level") == "stale"
        stale_indexes, snapshot = await replica.read(consistency if is_stale else AS_IT_IS, deadline_s, job)
    finally:
        machine.on_rows = [listener for listener in machine.on_rows if listener is not note]
    for index, stored in zip(stale_indexes, await _told(replica, snapshot, deadline_s), strict=True):
        transfers[index] = stored
    return transfers, [snapshot.read_at]


async def _told(replica: Replica, read: _Read, deadline_s: float) -> list[StoredTransfer | None]:
    """Build the transfer messages from a snapshot, and add their texts and released amounts."""
    transfers = _answers(read, replica.place.group)
    if (kinds_of(read.columns.rows[:, LAST]) == Kind.RELEASE).any():
        await _tell_released(replica, transfers, deadline_s)
    await tell_texts(replica, (stored.transfer for stored in transfers if stored is not None), deadline_s)
    return transfers


async def given_back(replica: Replica, reservations: Iterable[bytes], deadline_s: float) -> dict[bytes, Uint128]:
    """Return the amount that each ended reservation returned, by id.

    The amount is zero if this group does not store the reservation. Raises `CallFailed`.
    """
    ids = sorted(set(reservations))
    transfers, _ = await read_transfers(replica, words_of_ids(ids), AS_IT_IS, deadline_s)
    return {id: Uint128() if stored is None else stored.given_back for id, stored in zip(ids, transfers, strict=True)}


async def _tell_released(replica: Replica, told: Iterable[StoredTransfer | None], deadline_s: float) -> None:
    """Set the moved amount of each RELEASE. A RELEASE row stores no amount, so it is read from the reservation."""
    released = [
        stored
        for stored in told
        if stored is not None and stored.transfer.kind == RELEASE and took_effect(stored.outcome)
    ]
    if released:
        freed = await given_back(replica, (stored.transfer.followed for stored in released), deadline_s)
        for stored in released:
            stored.moved.CopyFrom(freed[stored.transfer.followed])


def _read(replica: Replica, ids: Words, known: Known | None) -> _Read:
    """Copy the requested transfers and their current state. Runs on the apply thread."""
    machine = replica.machine
    loader, id_positions = machine.loader, np.full(len(ids), -1) if known is None else known.positions.copy()
    missing = np.flatnonzero(id_positions < 0)
    if len(missing):
        id_positions[missing] = loader.positions_of(ids[missing])
    positions, first, index = np.unique(
        id_positions[id_positions >= 0].astype(np.uint64), return_index=True, return_inverse=True
    )
    stored_rows = loader.stored_at(positions) if known is None or len(missing) else known.stored.chosen(first)
    later_state = loader.became(stored_rows.rows)
    steps = loader.chain_states.step_rows(stored_rows.rows, positions)
    states, rows = np.zeros(len(positions), np.uint8), stored_rows.rows
    if steps.step.any() or machine.book.relaid is not None:
        states = loader.chain_states.states(rows, steps)
        rows = as_decided(loader, rows, steps, states, replica.place.group)
    row_indexes = np.full(len(ids), -1, np.int64)
    row_indexes[id_positions >= 0] = index
    reservations = holds_among(
        rows, positions, states, later_state.ended, machine.book, loader.ids, machine.store.journal
    )
    remote_open_rows = [
        row
        for row in reservations
        if later_state.ended[row] == Ended.OPEN and steps.decider[row] != replica.place.group
    ]
    accounts = machine.book.find_accounts(np.ascontiguousarray(rows[remote_open_rows, 2:6]).reshape(-1, 2))
    return _Read(
        row_indexes,
        Columns(
            rows,
            stored_rows.requested,
            later_state.reversed,
            positions,
            steps.decider,
            states,
            stored_rows.chain_last,
            later_state.ended,
        ),
        reservations,
        machine.overdue_on(accounts[accounts >= 0], replica.now_ns()),
        replica.read_point(),
    )


def as_decided(loader: Loader, rows: Words, steps: StepRows, states: npt.NDArray[np.uint8], group: int) -> Words:
    """Return the rows with their coordinator's decision applied, if this group has received it.

    The decision supplies the booking time, and the actual amount if more was prepared than moved.
    """
    applied_rows = np.flatnonzero(np.isin(states, _OBEYED) & (steps.decider != group) & (steps.step == Step.RESERVE))
    if not len(applied_rows):
        return rows
    later = loader.chain_states.later_positions(steps.chain_id[applied_rows]).astype(np.uint64)
    positions, index = np.unique(later, return_inverse=True)
    decision_rows, decided = loader.booked_at(positions)[index], rows.copy()
    decided[applied_rows, TIMESTAMP] = decision_rows[:, TIMESTAMP] + _legs(rows[applied_rows]) - _legs(decision_rows)
    single = steps.legs[applied_rows] == 1
    decided[applied_rows[single], 6:8] = decision_rows[single, 6:8]
    return decided


def _legs(rows: Words) -> npt.NDArray[np.uint64]:
    """Return each row's index within its chain. Each leg is booked one nanosecond after the previous leg."""
    legs: npt.NDArray[np.uint64] = (rows[:, LAST] >> LEG_SHIFT) & LEG_MASK
    return legs


def _answers(read: _Read, group: int) -> list[StoredTransfer | None]:
    """Return one message per requested id, or None if this group stores no transfer with that id."""
    # Account commands have ids too, and must not be returned as transfers.
    is_transfer = _IS_TRANSFER[kinds_of(read.columns.rows[:, LAST])]
    items = np.flatnonzero(read.found >= 0)
    items = items[is_transfer[read.found[items]]]
    row_indexes = read.found[items]
    transfers = stored_transfers(Columns._make(field[row_indexes] for field in read.columns), group)
    for stored, row in zip(transfers, row_indexes.tolist(), strict=True) if read.holds else ():
        if row in read.holds:
            _tell_hold(stored, read.holds[row], is_open=read.columns.ended[row] == Ended.OPEN)
            stored.expired_everywhere = bool(read.columns.ended[row] == Ended.EXPIRED and not read.columns.states[row])
    results: list[StoredTransfer | None] = [None] * len(read.found)
    for item, stored in zip(items.tolist(), transfers, strict=True):
        results[item] = stored
    return results


def _tell_hold(told: StoredTransfer, hold: Hold, *, is_open: bool) -> None:
    """Add a successful reservation's remaining, committed and returned amounts to its message."""
    told.remaining.CopyFrom(uint128(hold.remaining))
    if hold.committed is not None:
        told.committed.CopyFrom(uint128(hold.committed))
        if not is_open:
            told.given_back.CopyFrom(uint128(unsigned(told.moved) - hold.committed))


_IS_TRANSFER: Final = np.isin(np.arange(256), list(CALLER_TRANSFER_KINDS))
"""Whether each kind value is a transfer that callers can post, shape (256,)."""
_NOT_FOUND: Final = Fault(NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "no transfer with that id is stored here", field="ids")
