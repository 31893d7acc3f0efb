"""GetTransferHistory: lists this group's journal events for a transfer and for its commits, releases and reversals.

The read models map each transfer to these dependent transfers. The idempotency index gives the journal positions of
their two-phase commit steps.
"""

import asyncio
import heapq
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple, cast

import numpy as np

from engine.core.bounds import ID_BYTES
from engine.core.cross_group.states import Step
from engine.core.formats.log_record import read_callers
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    ID,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    TIMESTAMP,
    Kind,
    extract_outcomes,
)
from engine.core.outcomes import Outcome, took_effect
from engine.core.scheme_options import extract_named_flags, split_totals
from engine.messages.message_codec import ids_to_words
from engine.reading.read_checks import require_transfer_id
from engine.rpc.faults import CallFailed, fault_from_status
from engine.service.reading.annotations import list_revisions
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import get_transfers, join_words, read_transfers
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import RESERVED_NS_COLUMN, OpenReferences
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import LATER_STEPS, read_block_sides, read_booking_times
from engine.storage.reading.row_callers import read_row_caller
from engine.storage.views.queries.query_types import TIME_MAX, StatementBasis
from engine.storage.views.views import Views
from postingengine.common.amounts import int128, uint128
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import (
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    TransferEvent,
    TransferStep,
)
from postingengine.v1.outcome_pb2 import Outcome as OutcomeMessage
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.transfer_pb2 import TransferFlag
from postingengine.v1.types_pb2 import Int128

EVENTS_MAX: Final = 1000
UNDECIDED_WAIT_S_MAX: Final = 0.5
"""Maximum wait for open cross-group transactions that could be booked before a listed event.

If a transaction is still open after this time, the balances that it could change are omitted.
"""
_FIRST_STEPS: Final = (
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


class _TransferFamily(NamedTuple):
    """A transfer and all commits, releases and reversals in this group that refer to it, directly or indirectly."""

    ids: list[bytes]
    expired: list[tuple[bytes, int]]
    """The (reservation id, journal position) of each expiry."""


class _StepPositions(NamedTuple):
    """The journal positions of the events in a transfer's history, and the undecided transactions that could still
    change it.
    """

    steps: list[tuple[bytes, int]]
    """The (transfer id, journal position of the first row) of each event in the transfer's history."""
    waits_for: set[int]
    """The coordinator groups whose decision is outstanding for a transfer that this group has prepared."""
    undecided: OpenReferences
    """Other open cross-group transactions on the same accounts, which may have been decided before the history's last
    event.
    """


async def get_history(
    replica: Replica, statements: StatementReader, request: GetTransferHistoryRequest, deadline_s: float
) -> GetTransferHistoryResponse:
    """Return this group's part of a transfer's history.

    Raises `CallFailed`, for example if this group does not store the transfer.
    """
    require_transfer_id(request.id)
    lookup = GetTransfersRequest(ids=[request.id], consistency=request.consistency)
    lookup_response = await get_transfers(replica, lookup, deadline_s)
    (result,) = lookup_response.transfers
    if result.HasField("fault") and (fault := fault_from_status(result.fault)) is not None:
        raise CallFailed(fault._replace(item=None))
    read_views = partial(
        statements.read_views, TIME_MAX - 1, CURRENT_STATE, deadline_s, needs_save=request.with_repeats
    )
    family: _TransferFamily = await read_views(partial(_collect_dependents, transfer=request.id))
    step_positions = await replica.read(
        CURRENT_STATE, deadline_s, partial(_locate_steps, replica.machine, family, lookup_response.read_at[0].as_of)
    )
    wait_s = 0.0 if request.consistency.WhichOneof("level") == "stale" else UNDECIDED_WAIT_S_MAX
    until_s = min(deadline_s, asyncio.get_running_loop().time() + wait_s)
    still_open = await replica.transaction_waiter.wait_until_finished(step_positions.undecided, until_s)
    final_ns = int(still_open[:, RESERVED_NS_COLUMN].min()) if len(still_open) else TIME_MAX
    steps = [step for step in step_positions.steps if replica.machine.ledger_state.is_own_row(step[1])]
    events: list[TransferEvent] = await read_views(
        partial(_read_events, replica=replica, steps=steps, final_ns=final_ns)
    )
    if request.with_repeats:
        events += await read_views(partial(_read_retries, replica=replica, events=events))
    await _fill_in_released_amounts(replica, events, deadline_s)
    events.sort(key=lambda event: (event.timestamp, event.position))  # A retry has the position of its original.
    stored, changes = result.stored, []
    if stored.annotations_version and stored.coordinator == stored.group:
        changes = await read_views(lambda *_: list_revisions(stored, replica.machine.store))
    return GetTransferHistoryResponse(
        transfer=stored,
        annotation_changes=changes,
        events=events[:EVENTS_MAX],
        waits_for=sorted(step_positions.waits_for),
        read_at=lookup_response.read_at,
    )


def _collect_dependents(views: Views, _: int, transfer: bytes) -> _TransferFamily:
    """Collect a transfer and the commits, releases and reversals that refer to it directly or indirectly, earliest
    first.

    Runs on a reader thread.
    """
    family, seen_ids, pending_heap = _TransferFamily([], []), {transfer}, [(0, transfer)]
    while pending_heap and len(family.ids) < EVENTS_MAX:
        family.ids.append(heapq.heappop(pending_heap)[1])
        # A payment can have any number of partial reversals.
        rows, positions = views.find_dependents(family.ids[-1], EVENTS_MAX)
        for event, position in zip(unpack(rows.tobytes()), positions.tolist(), strict=True):
            if event.kind == Kind.EXPIRE:
                family.expired.append((event.id, position))
            elif event.id not in seen_ids:  # The id appears once per step of a cross-group transaction.
                seen_ids.add(event.id)
                heapq.heappush(pending_heap, (position, event.id))
    return family


def _locate_steps(machine: StateMachine, family: _TransferFamily, as_of_ns: int) -> _StepPositions:
    """Find the journal position of every event of a transfer and its dependent transfers, including two-phase commit
    steps.

    Events after `as_of_ns`, when the original transfer was read, are left out. Runs on the apply thread.
    """
    loader, ids, end = machine.loader, family.ids, machine.store.journal.applied_position_after_time(as_of_ns)
    first_positions = loader.find_positions(ids_to_words(ids))
    stored_indexes = np.flatnonzero((first_positions >= 0) & (first_positions < end))
    steps = [(ids[index], int(first_positions[index])) for index in stored_indexes.tolist()] + [
        expiry for expiry in family.expired if expiry[1] < end
    ]
    positions = np.unique(first_positions[stored_indexes].astype(np.uint64))
    rows = loader.stored_rows_at(positions).rows
    step_rows = loader.transaction_states.read_step_details(rows, positions)
    outcomes = extract_outcomes(rows[:, LAST_WORD])
    prepared_indexes = np.flatnonzero((step_rows.step == Step.RESERVE) & (outcomes == Outcome.SECURED))
    open_transactions = machine.open_queries.find_transactions_on(
        machine.ledger_state.find_accounts(np.ascontiguousarray(rows[:, DEBIT : CREDIT + 2]).reshape(-1, 2))
    )
    last_ns = (
        machine.ledger_state.last_timestamp_ns if len(prepared_indexes) else int(rows[:, TIMESTAMP].max(initial=0))
    )
    is_own = np.isin(open_transactions[:, 1], positions.astype(np.int64))
    open_transactions = open_transactions[~is_own & (open_transactions[:, RESERVED_NS_COLUMN] < last_ns)]
    if not len(prepared_indexes):
        return _StepPositions(steps, set(), open_transactions)
    later_positions = loader.transaction_states.find_later_step_positions(
        step_rows.transaction_id[prepared_indexes], step_rows.first_position[prepared_indexes]
    )
    later_positions = np.where(later_positions < end, later_positions, -1)
    prepared_ids = np.ascontiguousarray(rows[prepared_indexes, ID : ID + 2]).tobytes()
    steps += [
        (prepared_ids[id_index * ID_BYTES : (id_index + 1) * ID_BYTES], position)
        for id_index, position in enumerate(later_positions.tolist())
        if position >= 0
    ]
    waits_for = set(step_rows.coordinator[prepared_indexes[later_positions < 0]].tolist())
    return _StepPositions(steps, waits_for, open_transactions)


async def _fill_in_released_amounts(replica: Replica, events: Iterable[TransferEvent], deadline_s: float) -> None:
    """Set the amount of each RELEASE event. A RELEASE row stores no amount, so it is read from the transfer."""
    release_events = [event for event in events if int(event.kind) == Kind.RELEASE and took_effect(event.outcome)]
    if not release_events:
        return
    ids = ids_to_words([event.transfer_id for event in release_events])
    releases, _ = await read_transfers(replica, ids, CURRENT_STATE, deadline_s)
    for event, release in zip(release_events, releases, strict=True):
        if release is not None:
            event.amount.CopyFrom(release.moved)


def _read_events(
    views: Views, _: int, replica: Replica, steps: Iterable[tuple[bytes, int]], final_ns: int
) -> list[TransferEvent]:
    """Read a transfer's history events from the journal, given as (transfer id, journal position) pairs.

    Balances are reported only up to `final_ns`. Runs on a reader thread, while the store cannot be replaced.
    """
    events, journal = list[TransferEvent](), replica.machine.store.journal
    for transfer, position in steps:
        block = journal.block_at(position)
        row = None if block is None else _find_row(block, transfer, position - block.header.first_position)
        if block is not None and row is not None:
            events.append(_build_event(views, block, row, replica.identity.group, final_ns))
            stored_texts = replica.machine.store.texts
            for texts in stored_texts.read_row_texts(stored_texts.hide_redacted(block.rows[row : row + 1])).values():
                events[-1].description = texts.description
    return events


def _read_retries(_views: Views, _log_index: int, replica: Replica, events: list[TransferEvent]) -> list[TransferEvent]:
    """Return a history event for each recorded retry of the requests that caused `events`.

    Runs on a reader thread, while the store cannot be replaced.
    """
    events_by_position = {candidate.position: candidate for candidate in events if candidate.step in _FIRST_STEPS}
    legs = (
        replica.machine.store.journal.rows_at(np.array([*events_by_position], np.uint64))[:, LAST_WORD] >> LEG_SHIFT
        & LEG_MASK
    )
    for (position, event), leg in zip([*events_by_position.items()], legs.tolist(), strict=True):
        # A retry of a cross-group transaction is recorded under the transaction's first row.
        events_by_position.setdefault(position - leg, event)
    retries = list[TransferEvent]()
    for position, log_index, time_ns in replica.repeats.read(np.array([*events_by_position], np.uint64)).tolist():
        original = events_by_position[position]
        retry = TransferEvent(
            transfer_id=original.transfer_id,
            kind=original.kind,
            step=TransferStep.TRANSFER_STEP_REPEATED,
            outcome=original.outcome,
            amount=original.amount,
            timestamp=time_ns,
            group=original.group,
            position=original.position,
            description=original.description,
            ledger=original.ledger,
            flags=original.flags,
        )
        block = replica.machine.store.journal.block_for_log_index(log_index) if log_index else None
        if block is not None:
            retry.timestamp, retry.log_index, retry.block_hash = block.header.timestamp_ns, log_index, block.header.hash
            callers = read_callers(block.preamble)
            # With several callers in the record, it is unknown which of them sent the retry.
            if len({caller.identity for caller in callers}) == 1:
                retry.asked_by, retry.asked_at = callers[0].identity, min(caller.first_seen_ns for caller in callers)
                retry.attempt = callers[0].attempt if len(callers) == 1 else 0
        retries.append(retry)
    return retries


def _find_row(block: Block, transfer: bytes, first: int) -> int | None:
    """Return the index of a transfer's first row in a journal block at or after index `first`, or None if there is
    none.
    """
    low, high = np.frombuffer(transfer, np.uint64)
    matches = np.flatnonzero((block.rows[first:, ID] == low) & (block.rows[first:, ID + 1] == high))
    return first + int(matches[0]) if len(matches) else None


def _build_event(views: Views, block: Block, row: int, group: int, final_ns: int) -> TransferEvent:
    (event,) = unpack(block.rows[row].tobytes())
    step, caller = Step(event.step), read_row_caller(block, row)
    amount, flags = event.amount, extract_named_flags(block.rows[row : row + 1]).item()
    if event.kind == Kind.ADJUST:
        amount, _ = split_totals(event._replace(amount=join_words(block.requested_amounts()[row])))
    message = TransferEvent(
        transfer_id=event.id,
        kind=cast("EventKind", event.kind),
        step=_STEPS[Step.EXPIRE if event.kind == Kind.EXPIRE else step],
        outcome=cast("OutcomeMessage", 0 if event.outcome == Outcome.SECURED else event.outcome),
        amount=uint128(amount),
        timestamp=event.timestamp,
        group=group,
        position=block.header.first_position + row,
        log_index=block.header.log_index,
        block_hash=block.header.hash,
        ledger=event.ledger,
        flags=[cast("TransferFlag", flag) for flag in TransferFlag.values() if flag & flags],
    )
    if caller is not None and step not in LATER_STEPS:
        message.asked_by, message.asked_at, message.attempt = caller.identity, caller.first_seen_ns, caller.attempt
    if took_effect(event.outcome) or event.outcome == Outcome.SECURED:
        for field, account in zip(("debit", "credit"), _local_accounts(block, row, event, group), strict=True):
            balance = None if account is None else _balance_after(views, account, block, row, final_ns)
            if balance is not None:
                getattr(message, f"{field}_balance").CopyFrom(balance)
    return message


def _local_accounts(block: Block, row: int, event: Event, group: int) -> tuple[bytes | None, bytes | None]:
    """Return the debit and credit account ids of a journal row, with None for an account that another group owns."""
    sides = read_block_sides(block)
    step_row = row - (len(block.rows) - (0 if sides is None else len(sides)))
    debit, credit = (group, group) if sides is None or step_row < 0 else sides[step_row].tolist()
    return event.debit if debit == group else None, event.credit if credit == group else None


def _balance_after(views: Views, account: bytes, block: Block, row: int, final_ns: int) -> Int128 | None:
    """Return an account's balance just after a journal row was booked, or None if an undecided transaction could still
    change it.
    """
    times = read_booking_times(block)
    booked_ns = int(block.rows[row, TIMESTAMP] if times is None else times[row])
    if booked_ns > final_ns:
        return None
    result = views.balance_at(account, StatementBasis.BOOKED, booked_ns, block.header.first_position + row)
    return None if result is None else int128(result[0].credits - result[0].debits)
