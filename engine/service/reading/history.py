"""GetTransferHistory: what this group did for a transfer and for all that followed it, from the journal.

The read models know what followed what; the idempotency index, where the steps of each stand."""

import asyncio
import heapq
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple, cast

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.log_record import callers_of
from engine.core.outcomes import Outcome, took_effect
from engine.core.record_objects import NO_ID, Event, unpack
from engine.core.records import ID, LAST, LEG_SHIFT, TIMESTAMP, Kind, outcomes_of
from engine.rpc.faults import CallFailed, Reason, fault_of, invalid
from engine.rpc.message_codec import ID_BYTES, words_of_ids
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.search import still_listing
from engine.service.reading.statements import Statements
from engine.service.reading.transfers import get_transfers, given_back
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import RESERVED_NS, OpenAt
from engine.storage.events import asker
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import LATER_STEPS, booked_times, sides_of_block
from engine.storage.state_machine import StateMachine
from engine.storage.views.query_types import TIME_MAX, Basis
from engine.storage.views.views import StillListing, Views
from postingengine.amounts import int128, uint128
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import (
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    TransferEvent,
    TransferStep,
)
from postingengine.v1.outcome_pb2 import Outcome as OutcomeMessage
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.types_pb2 import Int128

EVENTS_MAX: Final = 1000
UNDER_WAY_S_MAX: Final = 0.5
"""How long to wait for payments between groups that may be booked before some of what is told; while one is under way
still, balances behind it are left out."""
_LEG_MASK: Final = np.uint64(0x1FFF)
_BEGINNING: Final = (
    TransferStep.TRANSFER_STEP_JUDGED,
    TransferStep.TRANSFER_STEP_RESERVED,
    TransferStep.TRANSFER_STEP_DECIDED,
)
_STEPS: Final = {
    Step.NONE: TransferStep.TRANSFER_STEP_JUDGED,
    Step.RESERVE: TransferStep.TRANSFER_STEP_RESERVED,
    Step.DECIDE: TransferStep.TRANSFER_STEP_DECIDED,
    Step.COMMIT: TransferStep.TRANSFER_STEP_COMMITTED,
    Step.RELEASE: TransferStep.TRANSFER_STEP_GIVEN_BACK,
    Step.ABORT: TransferStep.TRANSFER_STEP_REFUSAL_NOTED,
    Step.HOLD: TransferStep.TRANSFER_STEP_HELD,
    Step.EXPIRE: TransferStep.TRANSFER_STEP_EXPIRED,
}


class _Followed(NamedTuple):
    """A transfer and all that followed it here."""

    ids: list[bytes]
    expired: list[tuple[bytes, int]]
    """Reservations, and the positions at which they expired."""


class _Places(NamedTuple):
    """Where the steps of transfers begin."""

    steps: list[tuple[bytes, int]]
    """(transfer, position)."""
    waits_for: set[int]
    """Groups that have not decided what this one has reserved."""
    released: dict[bytes, bytes]
    """By transfer, each RELEASE: the reservation that it ended."""
    under_way: OpenAt
    """What others decide on the same accounts, and may have decided before the last of the steps."""


async def get_history(
    replica: Replica, statements: Statements, request: GetTransferHistoryRequest, deadline_s: float
) -> GetTransferHistoryResponse:
    """Tell a transfer's life here; raises `CallFailed`, also if it is not stored here."""
    if len(request.id) != ID_BYTES or request.id == NO_ID:
        message = f"id has {len(request.id)} bytes, or is all zeros; an id has {ID_BYTES}"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="id"))
    asked = GetTransfersRequest(ids=[request.id], consistency=request.consistency)
    found = await get_transfers(replica, asked, deadline_s)
    fault = fault_of(found.transfers[0].fault) if found.transfers[0].HasField("fault") else None
    if fault is not None:
        raise CallFailed(fault._replace(item=None))
    read = partial(statements.read_views, None, TIME_MAX - 1, AS_IT_IS, deadline_s)
    followed: _Followed = await read(partial(_follow, transfer=request.id))
    places = await replica.read(
        AS_IT_IS, deadline_s, partial(_places, replica.machine, followed, found.read_at[0].as_of)
    )
    wait_s = 0.0 if request.consistency.WhichOneof("level") == "stale" else UNDER_WAY_S_MAX
    until_s = min(deadline_s, asyncio.get_running_loop().time() + wait_s)
    left = await replica.chains_ended.until_ended(places.under_way, until_s)
    final_ns = int(left[:, RESERVED_NS].min()) if len(left) else TIME_MAX
    steps = [one for one in places.steps if replica.machine.book.tells(one[1])]
    events: list[TransferEvent] = await read(partial(_events, replica=replica, steps=steps, final_ns=final_ns))
    if request.with_repeats:
        events += await read(partial(_repeated, replica=replica, events=events))
    await _tell_released(replica, events, places.released, deadline_s)
    events.sort(key=lambda one: one.position)
    return GetTransferHistoryResponse(
        transfer=found.transfers[0].stored,
        events=events[:EVENTS_MAX],
        waits_for=sorted(places.waits_for),
        read_at=found.read_at,
    )


def _follow(views: Views, _: int, transfer: bytes) -> _Followed:
    """Find what followed a transfer, what followed that, and so on, the earliest first. On a thread of the
    statements'."""
    found, seen, left = _Followed([], []), {transfer}, [(0, transfer)]
    while left and len(found.ids) < EVENTS_MAX:
        found.ids.append(heapq.heappop(left)[1])
        try:
            rows, positions = views.followers(found.ids[-1], EVENTS_MAX)  # a payment may be reversed in any parts
        except StillListing as error:
            raise still_listing(error) from error
        for event, position in zip(unpack(rows.tobytes()), positions.tolist(), strict=True):
            if event.kind == Kind.EXPIRE:
                found.expired.append((event.id, position))
            elif event.id not in seen:  # each step of a cross-group transaction names it
                seen.add(event.id)
                heapq.heappush(left, (position, event.id))
    return found


def _places(machine: StateMachine, followed: _Followed, as_of_ns: int) -> _Places:
    """Find where the steps of transfers stand, as of when the first one was read. On the apply thread."""
    loader, ids, end = machine.loader, followed.ids, machine.store.journal.applied_behind(as_of_ns)
    first = loader.positions_of(words_of_ids(ids))
    stored = np.flatnonzero((first >= 0) & (first < end))
    steps = [(ids[at], int(first[at])) for at in stored.tolist()] + [one for one in followed.expired if one[1] < end]
    positions = np.unique(first[stored].astype(np.uint64))
    rows = loader.stored_at(positions).rows
    released = {event.id: event.followed for event in unpack(rows.tobytes()) if event.kind == Kind.RELEASE}
    of_rows = loader.chain_states.step_rows(rows, positions)
    outcomes = outcomes_of(rows[:, LAST])
    secured = np.flatnonzero((of_rows.step == Step.RESERVE) & (outcomes == Outcome.SECURED))
    under_way = machine.chains_on(machine.book.find_accounts(np.ascontiguousarray(rows[:, 2:6]).reshape(-1, 2)))
    last_ns = machine.book.last_timestamp_ns if len(secured) else int(rows[:, TIMESTAMP].max(initial=0))
    is_own = np.isin(under_way[:, 1], positions.astype(np.int64))
    under_way = under_way[~is_own & (under_way[:, RESERVED_NS] < last_ns)]
    if not len(secured):
        return _Places(steps, set(), released, under_way)
    later = loader.chain_states.later_positions(of_rows.chain_id[secured])
    later = np.where(later < end, later, -1)
    names_of_rows = np.ascontiguousarray(rows[secured, ID : ID + 2]).tobytes()
    steps += [
        (names_of_rows[number * ID_BYTES : (number + 1) * ID_BYTES], position)
        for number, position in enumerate(later.tolist())
        if position >= 0
    ]
    return _Places(steps, set(of_rows.decider[secured[later < 0]].tolist()), released, under_way)


async def _tell_released(
    replica: Replica, events: Iterable[TransferEvent], released: Mapping[bytes, bytes], deadline_s: float
) -> None:
    """Say what each RELEASE gave back: its rows have no amount, and the reservation knows."""
    effective = [one for one in events if one.transfer_id in released and took_effect(one.outcome)]
    if not effective:
        return
    freed = await given_back(replica, (released[one.transfer_id] for one in effective), deadline_s)
    for one in effective:
        one.amount.CopyFrom(freed[released[one.transfer_id]])


def _events(
    views: Views, _: int, replica: Replica, steps: Iterable[tuple[bytes, int]], final_ns: int
) -> list[TransferEvent]:
    """Read what happened; `final_ns`: until when balances are final. On a thread of the statements', while the store
    keeps its place."""
    found, journal = list[TransferEvent](), replica.machine.store.journal
    for transfer, position in steps:
        block = journal.block_at(position)
        row = None if block is None else _row_of(block, transfer, position - block.header.first_position)
        if block is not None and row is not None:
            found.append(_event(views, block, row, replica.place.group, final_ns))
            for said in replica.machine.store.texts.said_in(block.rows[row : row + 1]).values():
                found[-1].description = said.description
    return found


def _repeated(_views: Views, _log_index: int, replica: Replica, events: list[TransferEvent]) -> list[TransferEvent]:
    """Read what was asked for again. On a thread of the statements', while the store keeps its place."""
    asked = {one.position: one for one in events if one.step in _BEGINNING}
    legs = replica.machine.store.journal.rows_at(np.array([*asked], np.uint64))[:, LAST] >> LEG_SHIFT & _LEG_MASK
    for (position, event), leg in zip([*asked.items()], legs.tolist(), strict=True):
        asked.setdefault(position - leg, event)  # a chain between groups answers by its first row
    found = list[TransferEvent]()
    for position, log_index, time_ns in replica.repeats.of(np.array([*asked], np.uint64)).tolist():
        first = asked[position]
        told = TransferEvent(
            transfer_id=first.transfer_id,
            kind=first.kind,
            step=TransferStep.TRANSFER_STEP_REPEATED,
            outcome=first.outcome,
            amount=first.amount,
            timestamp=time_ns,
            group=first.group,
            position=first.position,
            description=first.description,
        )
        block = replica.machine.store.journal.block_of(log_index) if log_index else None
        if block is not None:
            told.timestamp, told.log_index, told.block_hash = block.header.timestamp_ns, log_index, block.header.hash
            callers = callers_of(block.preamble)
            if len({one.identity for one in callers}) == 1:  # else the record does not say who of them
                told.asked_by, told.asked_at = callers[0].identity, min(one.first_seen_ns for one in callers)
                told.attempt = callers[0].attempt if len(callers) == 1 else 0
        found.append(told)
    return found


def _row_of(block: Block, transfer: bytes, first: int) -> int | None:
    """Return the number of a transfer's row in the step that begins at `first`."""
    low, high = np.frombuffer(transfer, np.uint64)
    same = np.flatnonzero((block.rows[first:, 0] == low) & (block.rows[first:, 1] == high))
    return first + int(same[0]) if len(same) else None


def _event(views: Views, block: Block, row: int, group: int, final_ns: int) -> TransferEvent:
    (event,) = unpack(block.rows[row].tobytes())
    step, caller = Step(event.step), asker(block, row)
    told = TransferEvent(
        transfer_id=event.id,
        kind=cast("EventKind", event.kind),
        step=_STEPS[Step.EXPIRE if event.kind == Kind.EXPIRE else step],
        outcome=cast("OutcomeMessage", 0 if event.outcome == Outcome.SECURED else event.outcome),
        amount=uint128(event.amount),
        timestamp=event.timestamp,
        group=group,
        position=block.header.first_position + row,
        log_index=block.header.log_index,
        block_hash=block.header.hash,
    )
    if caller is not None and step not in LATER_STEPS:
        told.asked_by, told.asked_at, told.attempt = caller.identity, caller.first_seen_ns, caller.attempt
    if took_effect(event.outcome) or event.outcome == Outcome.SECURED:
        for field, account in zip(("debit", "credit"), _accounts_here(block, row, event, group), strict=True):
            balance = None if account is None else _balance(views, account, block, row, final_ns)
            if balance is not None:
                getattr(told, f"{field}_balance").CopyFrom(balance)
    return told


def _accounts_here(block: Block, row: int, event: Event, group: int) -> tuple[bytes | None, bytes | None]:
    """Return the accounts of a row that this group runs."""
    sides = sides_of_block(block)
    at = row - (len(block.rows) - (0 if sides is None else len(sides)))
    debit, credit = (group, group) if sides is None or at < 0 else sides[at].tolist()
    return event.debit if debit == group else None, event.credit if credit == group else None


def _balance(views: Views, account: bytes, block: Block, row: int, final_ns: int) -> Int128 | None:
    """Return what an account held once a row was booked; None where that may change."""
    times = booked_times(block)
    booked_ns = int(block.rows[row, TIMESTAMP] if times is None else times[row])
    if booked_ns > final_ns:
        return None
    found = views.balance_at(account, Basis.BOOKED, booked_ns, block.header.first_position + row)
    return None if found is None else int128(found[0].credits - found[0].debits)
