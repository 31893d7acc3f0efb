"""GetTransfers: reads stored transfers and their outcomes from the journal."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import ReservationEnd
from engine.core.code_sets import is_one_of
from engine.core.cross_group.states import State, Step
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import took_effect
from engine.core.record_objects import unpack
from engine.core.records import (
    CALLER_TRANSFER_KINDS,
    CREDIT,
    DEBIT,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEG_SHIFT,
    RECORD_DTYPE,
    TIMESTAMP,
    VARIABLE_FLAGS,
    Kind,
    Words,
    extract_flags,
    extract_kinds,
    to_signed,
)
from engine.formatting import NS_PER_S
from engine.rpc.faults import NOT_FOUND, Fault, Reason, fault_to_status, with_item_index
from engine.rpc.large_responses import append_with_yields
from engine.rpc.message_codec import ids_to_words
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX, require_ids
from engine.service.reading.atomic_reads import CURRENT_STATE, fill_in_texts, wait_for_expiry
from engine.service.reading.packed_transfers import TransferColumns, stored_transfers
from engine.service.replica import Replica
from engine.storage.batch_loader import BatchLoader
from engine.storage.cross_group.open_transactions import OpenReferences
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import LEG_MASK, StepRows
from engine.storage.sums.day_reservations import COMMITTED_TOTALS_VERSION
from postingengine.amounts import uint128, unsigned
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint, Uint128

# The remaining and committed amounts of stored reservations. This code runs on the apply thread.

REMAINING_WORDS: Final = slice(6, 8)
"""The two 64-bit words that hold the remaining amount in a row of the reservation table (see
`engine.core.ledger_state`).
"""


class ReservationAmounts(NamedTuple):
    """The remaining and committed amounts of one reservation, in minor units."""

    remaining: int
    committed: int | None
    """The amount committed so far, or None if the engine version that stored the reservation did not record it."""
    adjusted_total: int | None = None
    """The committed plus the reserved amount after the latest adjustment, or None if there was no adjustment."""
    adjusted_deadline_ns: int = 0
    """The deadline that the latest adjustment with a timeout has set, or 0 if there was none."""


def read_reservation_amounts(
    rows: Words,
    positions: npt.NDArray[np.uint64],
    states: npt.NDArray[np.uint8],
    reservation_ends: npt.NDArray[np.uint8],
    book: LedgerState,
    loader: BatchLoader,
    journal: Journal,
) -> dict[int, ReservationAmounts]:
    """Return the remaining and committed amounts of each successful reservation among these journal rows, by row index.

    `rows` has shape (m, 16) and holds the amounts that moved. `states` has each row's transaction `State`, and
    `reservation_ends` has its `ReservationEnd` value.
    """
    fields = rows.view(RECORD_DTYPE).reshape(-1)
    reservation_rows = [
        index
        for index in np.flatnonzero(fields["kind"] == Kind.RESERVE).tolist()
        if (states[index] == State.HELD if states[index] else took_effect(int(fields["outcome"][index])))
    ]
    if not reservation_rows:
        return {}
    reservation_ids = np.ascontiguousarray(rows[reservation_rows, 0:2])
    table_rows = book.find_reservations(reservation_ids)
    committed_amounts = loader.ids.read_committed_amounts(reservation_ids)
    adjustments = loader.ids.read_adjustments(reservation_ids)
    changes = {
        reservation_rows[index]: to_signed(join_words(adjustments.changes[index]))
        for index in np.flatnonzero(adjustments.is_adjusted).tolist()
    }
    versions = journal.versions_at(positions[reservation_rows])
    amounts = {}
    for index, table_row, committed_words, version in zip(
        reservation_rows, table_rows.tolist(), committed_amounts.tolist(), versions.tolist(), strict=True
    ):
        remaining_amount = join_words(book.tables.reservations[table_row, REMAINING_WORDS]) if table_row >= 0 else 0
        total = join_words(rows[index, 6:8]) + changes.get(index, 0)
        committed_amount = join_words(committed_words) if version >= COMMITTED_TOTALS_VERSION else None
        if reservation_ends[index] == ReservationEnd.OPEN:
            committed_amount = total - remaining_amount
        amounts[index] = ReservationAmounts(remaining_amount, committed_amount, total if index in changes else None)
    for index in np.flatnonzero(adjustments.timeout_positions).tolist():
        deadline_ns = read_deadline_ns(loader, int(adjustments.timeout_positions[index]))
        amounts[reservation_rows[index]] = amounts[reservation_rows[index]]._replace(adjusted_deadline_ns=deadline_ns)
    return amounts


def read_deadline_ns(loader: BatchLoader, position: int) -> int:
    """Return the deadline that the adjustment at a journal position has set, counted from its booking time."""
    (adjustment,) = unpack(loader.rows_with_booking_times(np.array([position], np.uint64)).tobytes())
    return adjustment.timestamp + adjustment.timeout_s * NS_PER_S


def join_words(words: Words | Sequence[int]) -> int:
    """Combine a low and a high 64-bit word into one integer."""
    return int(words[0]) | int(words[1]) << 64


RELEASE: Final = TransferKind.TRANSFER_KIND_RELEASE
_APPLIED_STATES: Final = (State.COMMITTED, State.HELD)
"""The states in which a participant has applied its coordinator's decision to post or reserve."""


class _TransferSnapshot(NamedTuple):
    """A copy of the requested transfers, taken at one log index."""

    row_indexes: npt.NDArray[np.int64]
    """For each requested id, its row in `columns`, or -1 if the id is unknown."""
    columns: TransferColumns
    reservations: dict[int, ReservationAmounts]
    """The remaining and committed amounts of each successful reservation, keyed by its index in `columns`."""
    overdue: OpenReferences
    """The overdue reservations that share an account with one of the requested open reservations.

    Their coordinator has expired them or is about to.
    """
    read_at: ReadPoint
    decided_releases: dict[bytes, int]
    """The amount that each cross-group RELEASE returned, by id, if this group decided it.

    The reservation cannot supply this amount, because this group may not store it.
    """


class PreloadedTransfers(NamedTuple):
    """The journal rows of n transfers that the caller has already loaded, so that they need not be read again."""

    positions: npt.NDArray[np.int64]
    """The journal position of each transfer's first row, shape (n,), or -1 if it must be looked up."""
    stored: StoredRows
    """The journal rows of the transfers, as stored at `positions`."""

    def part(self, part: slice) -> "PreloadedTransfers":
        """Return the given slice of the transfers."""
        return PreloadedTransfers(self.positions[part], StoredRows._make(field[part] for field in self.stored))


async def get_transfers(replica: Replica, request: GetTransfersRequest, deadline_s: float) -> GetTransfersResponse:
    """Serve GetTransfers.

    Raises `CallFailed` if the request is invalid, or if this replica cannot provide the requested consistency.
    """
    require_ids(request.ids)
    transfer_reader = read_transfers if len(request.ids) <= IDS_PER_JOB_MAX else _read_many
    transfers, read_at = await transfer_reader(replica, ids_to_words(request.ids), request.consistency, deadline_s)
    response = GetTransfersResponse(read_at=read_at)
    results = (
        TransferAnswer(fault=fault_to_status(with_item_index(_NOT_FOUND, item)))
        if stored_transfer is None
        else TransferAnswer(stored=stored_transfer)
        for item, stored_transfer in enumerate(transfers)
    )
    await append_with_yields(response.transfers.append, results)
    return response


async def read_transfers(
    replica: Replica,
    ids: Words,
    consistency: Consistency,
    deadline_s: float,
    preloaded_transfers: PreloadedTransfers | None = None,
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """Return the transfers with `ids`, shape (n, 2), and the log index and time at which they were read.

    The ids are read in chunks of `IDS_PER_JOB_MAX`, and the second list has one `ReadPoint` per chunk. A transfer that
    this group does not store is None. Raises `CallFailed` if this replica cannot provide the requested consistency.
    """
    transfers, points = list[StoredTransfer | None](), list[ReadPoint]()
    for start_index in range(0, len(ids), IDS_PER_JOB_MAX):
        id_slice = slice(start_index, start_index + IDS_PER_JOB_MAX)
        job = partial(
            _copy_transfers,
            replica,
            ids[id_slice],
            None if preloaded_transfers is None else preloaded_transfers.part(id_slice),
        )
        snapshot = await replica.read(consistency, deadline_s, job, is_short=len(ids) <= SHORT_IDS_MAX)
        if len(snapshot.overdue) and consistency.WhichOneof("level") != "stale":
            await wait_for_expiry(replica, snapshot.overdue, deadline_s)
            snapshot = await replica.read(CURRENT_STATE, deadline_s, job)
        transfers += await _build_transfers(replica, snapshot, deadline_s)
        points.append(snapshot.read_at)
    return transfers, points


async def _read_many(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """Read a large set of transfers in several apply-thread jobs, and return them all as of one log index.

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

    def again(is_open: npt.NDArray[np.bool_]) -> tuple[list[int], _TransferSnapshot]:
        # Reread undecided transfers too, because the step that ends a transaction may not mention every leg.
        stale_indexes = np.flatnonzero(is_touched | is_open)
        return stale_indexes.tolist(), _copy_transfers(replica, ids[stale_indexes], None)

    # Replace the list instead of changing it, because the apply thread may be iterating over it.
    machine.on_rows = [*machine.on_rows, note]
    try:
        transfers, _ = await read_transfers(replica, ids, consistency, deadline_s)
        job = partial(
            again,
            np.array([stored_transfer is not None and not stored_transfer.outcome for stored_transfer in transfers]),
        )
        is_stale = consistency.WhichOneof("level") == "stale"
        stale_indexes, snapshot = await replica.read(consistency if is_stale else CURRENT_STATE, deadline_s, job)
    finally:
        machine.on_rows = [listener for listener in machine.on_rows if listener is not note]
    for index, stored_transfer in zip(
        stale_indexes, await _build_transfers(replica, snapshot, deadline_s), strict=True
    ):
        transfers[index] = stored_transfer
    return transfers, [snapshot.read_at]


async def _build_transfers(
    replica: Replica, snapshot: _TransferSnapshot, deadline_s: float
) -> list[StoredTransfer | None]:
    """Build protobuf messages from copied transfers, and add their descriptions, text references and released
    amounts.
    """
    transfers = _encode_snapshot(snapshot, replica.identity.group)
    if (extract_kinds(snapshot.columns.rows[:, LAST_WORD]) == Kind.RELEASE).any():
        await _fill_in_released_amounts(replica, transfers, snapshot.decided_releases, deadline_s)
    await fill_in_texts(
        replica, (stored_transfer.transfer for stored_transfer in transfers if stored_transfer is not None), deadline_s
    )
    return transfers


async def _read_returned_amounts(
    replica: Replica, reservations: Iterable[bytes], deadline_s: float
) -> dict[bytes, Uint128]:
    """Return the amount that each ended reservation returned, by id.

    The amount is zero if this group does not store the reservation. Raises `CallFailed`.
    """
    ids = sorted(set(reservations))
    transfers, _ = await read_transfers(replica, ids_to_words(ids), CURRENT_STATE, deadline_s)
    return {
        id: Uint128() if stored_transfer is None else stored_transfer.given_back
        for id, stored_transfer in zip(ids, transfers, strict=True)
    }


async def _fill_in_released_amounts(
    replica: Replica, transfers: Iterable[StoredTransfer | None], decided_releases: dict[bytes, int], deadline_s: float
) -> None:
    """Set the moved amount of each RELEASE. A RELEASE row stores no amount, so it is read from the reservation."""
    releases = [
        stored_transfer
        for stored_transfer in transfers
        if stored_transfer is not None
        and stored_transfer.transfer.kind == RELEASE
        and took_effect(stored_transfer.outcome)
    ]
    if releases:
        returned_amounts = await _read_returned_amounts(
            replica, (stored_transfer.transfer.followed for stored_transfer in releases), deadline_s
        )
        for stored_transfer in releases:
            decided_amount = decided_releases.get(stored_transfer.transfer.id)
            stored_transfer.moved.CopyFrom(
                uint128(decided_amount) if decided_amount else returned_amounts[stored_transfer.transfer.followed]
            )


def _copy_transfers(replica: Replica, ids: Words, preloaded_transfers: PreloadedTransfers | None) -> _TransferSnapshot:
    """Copy the requested transfers and their current state. Runs on the apply thread."""
    machine = replica.machine
    loader, id_positions = (
        machine.loader,
        np.full(len(ids), -1) if preloaded_transfers is None else preloaded_transfers.positions.copy(),
    )
    missing_indexes = np.flatnonzero(id_positions < 0)
    if len(missing_indexes):
        id_positions[missing_indexes] = loader.find_positions(ids[missing_indexes])
    positions, first_indexes, index = np.unique(
        id_positions[id_positions >= 0].astype(np.uint64), return_index=True, return_inverse=True
    )
    stored_rows = (
        loader.stored_rows_at(positions)
        if preloaded_transfers is None or len(missing_indexes)
        else preloaded_transfers.stored.select(first_indexes)
    )
    later_state = loader.read_dependent_totals(stored_rows.rows)
    steps = loader.transaction_states.read_step_details(stored_rows.rows, positions)
    states, rows = np.zeros(len(positions), np.uint8), stored_rows.rows
    if steps.step.any() or machine.book.reshard_view is not None:
        states = loader.transaction_states.read_states(rows, steps)
        rows = with_decisions_applied(loader, rows, steps, states, replica.identity.group)
        rows = _with_caller_leg_numbers(loader, rows, positions, steps)
    row_indexes = np.full(len(ids), -1, np.int64)
    row_indexes[id_positions >= 0] = index
    reservations = read_reservation_amounts(
        rows, positions, states, later_state.ended, machine.book, loader, machine.store.journal
    )
    is_foreign = (steps.coordinator != replica.identity.group) & (steps.sides != replica.identity.group).all(axis=1)
    reservations = {row: amounts for row, amounts in reservations.items() if not is_foreign[row]}
    remote_open_rows = [
        row
        for row in reservations
        if later_state.ended[row] == ReservationEnd.OPEN and steps.coordinator[row] != replica.identity.group
    ]
    accounts = machine.book.find_accounts(np.ascontiguousarray(rows[remote_open_rows, 2:6]).reshape(-1, 2))
    decided_releases = np.flatnonzero((steps.step == Step.DECIDE) & (extract_kinds(rows[:, LAST_WORD]) == Kind.RELEASE))
    return _TransferSnapshot(
        row_indexes,
        TransferColumns(
            rows,
            stored_rows.requested,
            later_state.reversed,
            positions,
            steps.coordinator,
            states,
            stored_rows.is_last_leg,
            later_state.ended,
        ),
        reservations,
        machine.find_overdue_on(accounts[accounts >= 0], replica.now_ns()),
        replica.read_point(),
        {rows[row, ID : ID + 2].tobytes(): join_words(steps.released_amount[row]) for row in decided_releases.tolist()},
    )


def with_decisions_applied(
    loader: BatchLoader, rows: Words, steps: StepRows, states: npt.NDArray[np.uint8], group: int
) -> Words:
    """Return a copy of prepared transfers' journal rows, updated with each coordinator's decision that this group has
    received.

    The decision supplies the booking time, and the actual amount if more was prepared than moved. If no decision
    applies, `rows` itself is returned.
    """
    applied_rows = np.flatnonzero(
        is_one_of(states, _APPLIED_STATES) & (steps.coordinator != group) & (steps.step == Step.RESERVE)
    )
    if not len(applied_rows):
        return rows
    decision_positions = loader.transaction_states.find_later_step_positions(
        steps.transaction_id[applied_rows], steps.first_position[applied_rows]
    ).astype(np.uint64)
    positions, index = np.unique(decision_positions, return_inverse=True)
    decision_rows, decided_rows = loader.rows_with_booking_times(positions)[index], rows.copy()
    decided_rows[applied_rows, TIMESTAMP] = (
        decision_rows[:, TIMESTAMP] + _leg_indexes(rows[applied_rows]) - _leg_indexes(decision_rows)
    )
    is_single_leg = steps.leg_count[applied_rows] == 1
    decided_rows[applied_rows[is_single_leg], 6:8] = decision_rows[is_single_leg, 6:8]
    is_variable = extract_flags(rows[applied_rows, LAST_WORD]) & np.uint64(VARIABLE_FLAGS) != 0
    is_bounded = is_variable & ~is_single_leg & (steps.sides[applied_rows] == group).any(axis=1)
    for row, position in zip(applied_rows[is_bounded], decision_positions[is_bounded], strict=True):
        decided_rows[row, 6:8] = _read_decided_leg(loader, rows[row], int(position))[6:8]
    return decided_rows


def _read_decided_leg(loader: BatchLoader, row: Words, position: int) -> Words:
    """Return the row of a prepared leg within the COMMIT or HOLD step that starts at `position`."""
    while True:
        candidate: Words = loader.stored_rows_at(np.array([position], np.uint64)).rows[0]
        if (candidate[ID : ID + 2] == row[ID : ID + 2]).all():
            return candidate
        position += 1


def _with_caller_leg_numbers(
    loader: BatchLoader, rows: Words, positions: npt.NDArray[np.uint64], steps: StepRows
) -> Words:
    """Return journal rows whose leg numbers do not count the moves between buckets that a router added to a chain."""
    later_legs = np.flatnonzero((_leg_indexes(rows) > 0) & (steps.step != Step.NONE))
    if not len(later_legs):
        return rows
    ends = positions[later_legs]
    starts = ends - _leg_indexes(rows[later_legs])
    end_by_start = dict(zip(starts.tolist(), ends.tolist(), strict=True))  # The positions are ascending.
    earlier = np.concatenate([np.arange(start, end, dtype=np.uint64) for start, end in end_by_start.items()])
    earlier_rows = loader.stored_rows_at(earlier).rows
    moves = earlier[(earlier_rows[:, DEBIT] & earlier_rows[:, CREDIT]) == ALL_ONES]
    move_counts = np.searchsorted(moves, ends) - np.searchsorted(moves, starts)
    renumbered = rows.copy()
    renumbered[later_legs, LAST_WORD] -= move_counts.astype(np.uint64) << LEG_SHIFT
    return renumbered


def _leg_indexes(rows: Words) -> npt.NDArray[np.uint64]:
    """Return each transfer's index within its chain of linked transfers.

    Each is booked one nanosecond after the previous one.
    """
    legs: npt.NDArray[np.uint64] = (rows[:, LAST_WORD] >> LEG_SHIFT) & LEG_MASK
    return legs


def _encode_snapshot(snapshot: _TransferSnapshot, group: int) -> list[StoredTransfer | None]:
    """Return one message per requested id, or None if this group stores no transfer with that id."""
    # Account commands have ids too, and must not be returned as transfers.
    is_transfer = _IS_TRANSFER[extract_kinds(snapshot.columns.rows[:, LAST_WORD])]
    items = np.flatnonzero(snapshot.row_indexes >= 0)
    items = items[is_transfer[snapshot.row_indexes[items]]]
    row_indexes = snapshot.row_indexes[items]
    transfers = stored_transfers(TransferColumns._make(field[row_indexes] for field in snapshot.columns), group)
    for stored_transfer, row in zip(transfers, row_indexes.tolist(), strict=True) if snapshot.reservations else ():
        if row in snapshot.reservations:
            _add_reservation_amounts(
                stored_transfer, snapshot.reservations[row], is_open=snapshot.columns.ended[row] == ReservationEnd.OPEN
            )
            stored_transfer.expired_everywhere = bool(
                snapshot.columns.ended[row] == ReservationEnd.EXPIRED and not snapshot.columns.states[row]
            )
    results: list[StoredTransfer | None] = [None] * len(snapshot.row_indexes)
    for item, stored_transfer in zip(items.tolist(), transfers, strict=True):
        results[item] = stored_transfer
    return results


def _add_reservation_amounts(stored: StoredTransfer, amounts: ReservationAmounts, *, is_open: bool) -> None:
    """Add a successful reservation's remaining, committed and returned amounts to its message."""
    stored.remaining.CopyFrom(uint128(amounts.remaining))
    if amounts.adjusted_total is not None:
        stored.adjusted_amount.CopyFrom(uint128(amounts.adjusted_total))
        stored.adjusted_deadline = amounts.adjusted_deadline_ns
    if amounts.committed is not None:
        stored.committed.CopyFrom(uint128(amounts.committed))
        if not is_open:
            stored.given_back.CopyFrom(uint128(read_reserved_total(stored) - amounts.committed))


def read_reserved_total(reservation: StoredTransfer) -> int:
    """Return the amount of a successful reservation after all of its adjustments."""
    return unsigned(reservation.adjusted_amount if reservation.HasField("adjusted_amount") else reservation.moved)


_IS_TRANSFER: Final = np.isin(np.arange(256), list(CALLER_TRANSFER_KINDS))
"""Whether each kind value is a transfer that callers can post, shape (256,)."""
_NOT_FOUND: Final = Fault(NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "no transfer with that id is stored here", field="ids")
