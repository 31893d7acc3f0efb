"""Applies log records to the ledger state with the compiled kernel.

`apply_events`, `apply_settings` and `apply_change` depend only on the ledger state, the log record and the preloaded
rows. They cannot reject a log record, because it is already committed. An impossible input raises
`EngineStopped(APPLY_FAILED)`, so that the replica stops instead of diverging.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.limit_zones import LimitZone
from engine.core.apply.array_loops import list_requested_amounts
from engine.core.apply.batch_io import NO_ORIGINS, RESULT_DTYPE, BatchResult, PreloadedRows
from engine.core.apply.cutover import apply_slot_cutover, can_apply_cutover
from engine.core.business_days import DayEnds
from engine.core.checks.invariants import build_invariant_error
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.step_record import Sides
from engine.core.cross_group.suspended_deadlines import SuspendDeadlines
from engine.core.formats.log_record import FORMAT_VERSION, IN_DOUBT_RULES, NO_ORDERED_RANGES
from engine.core.formats.records import (
    LAST_WORD,
    RECORD_WORDS,
    TIMESTAMP,
    Kind,
    Words,
    extract_kinds,
    extract_outcomes,
)
from engine.core.kernel.apply import apply_batch, scan_batch
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    DEADLINE_COUNT,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    HAS_AMOUNT_DIFFERENCES,
    HAS_ORIGINS,
    INCONSISTENT,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    RECORD_TIME,
    RULES_VERSION,
    WORK_COUNT_WORDS,
    WorkArrays,
)
from engine.core.kernel.reservations import expire_due
from engine.core.kernel.undo import UNDO_PER_LEG, UNDO_WORDS
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome
from engine.core.proposal_rules import update_proposals
from engine.core.settings import Settings, check_change
from engine.core.settings_change import (
    AwaitCutover,
    BecomeCluster,
    DeleteCursor,
    MoveSlots,
    SaveCursor,
    SettingsChange,
    apply_cursor_change,
    apply_settings_change,
    record_change_position,
    update_pending_cutover,
)
from engine.exit_codes import EngineStopped, ExitCode, require

TIMESTAMP_MAX: Final = 1 << 63
_EXPIRY_CHUNK_ROWS: Final = 1024
_WAIT_ROWS_PER_RECORD: Final = 5
"""The number of entries to allocate per batch record in the hash table of ids and accounts that deferred transfers use
(`WorkArrays.wait_table`).

A record mentions up to two ids and two accounts.
"""
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)
NO_REQUESTED_AMOUNTS: Final = (np.empty(0, np.uint32), np.empty((0, 2), np.uint64))
"""Empty `requested_index` and `requested_amount` arrays, for a batch in which every row moved its requested amount."""
NO_RESULTS: Final = np.empty(0, RESULT_DTYPE)
_NO_STEP_COLUMNS: Final = np.empty(0, np.uint8), np.empty(0, np.int64), np.empty((0, 2), np.uint16)
_apply_batch: Final = skip_type_checks(apply_batch)
_SETTINGS_META: Final = (Outcome.POSTED << 32) | (Kind.SETTINGS << 16)


class StagedBatch(NamedTuple):
    """A batch of transfers and account commands whose work arrays are allocated, but which is not applied yet."""

    work: WorkArrays
    unknown_count: int
    """The number of records in the batch whose kind is not a transfer or account command that callers may send."""
    accounts_max: int
    """An upper bound on the accounts that the batch creates."""
    reservations_max: int
    """An upper bound on the reservations that the batch opens."""
    velocity_rows_max: int
    """An upper bound on the velocity limit rows that the batch creates."""


def stage_batch(batch: Words, preloaded_rows: PreloadedRows, in_order: Words = NO_ORDERED_RANGES) -> StagedBatch:
    """Scan a batch and allocate the work arrays for `apply_staged_batch`.

    `batch` has shape (n, 16) and must be C-contiguous and writable. This function changes neither `batch` nor
    `preloaded_rows`, and both must still be current when the batch is applied. `in_order` lists the ranges of transfers
    that must be applied in their caller's order (`LogRecord.ordered_ranges`).
    """
    unknown_count, accounts_max, reservations_max, velocity_rows_max, legs_max = scan_batch(batch)
    return StagedBatch(
        allocate_work_arrays(batch, preloaded_rows, legs_max, in_order),
        unknown_count,
        accounts_max,
        reservations_max,
        velocity_rows_max,
    )


def apply_events(
    ledger_state: LedgerState,
    batch: Words,
    preloaded_rows: PreloadedRows,
    timestamp_ns: int,
    rules: int = FORMAT_VERSION,
) -> BatchResult:
    """Apply one EVENTS record: expire the reservations that are due, then process its records in order.

    `batch` has shape (n, 16), must be C-contiguous and writable, and must have passed `engine.core.checks.validation`.
    It is overwritten with the journal rows, so `BatchResult.rows` may be a view of it. `preloaded_rows` holds the
    stored rows of the batch's ids; its `ended` and `reversed` arrays are modified. `timestamp_ns` comes from the header
    and is clamped to be after the last journal row. `rules` is the record's format version.

    Raises `EngineStopped(APPLY_FAILED)` if a record has a kind that callers may not send, or if `preloaded_rows` is
    missing a row that the ledger state refers to.
    """
    return apply_staged_batch(ledger_state, stage_batch(batch, preloaded_rows), timestamp_ns, rules)


def apply_staged_batch(
    ledger_state: LedgerState, staged_batch: StagedBatch, timestamp_ns: int, rules: int = FORMAT_VERSION
) -> BatchResult:
    """Apply a batch of transfers and account commands that `stage_batch` has prepared, and return its journal rows and
    results.

    `apply_events` describes the behavior.
    """
    result = execute_staged_batch(ledger_state, staged_batch, timestamp_ns, rules)
    advance_position(ledger_state, result.rows, result.timestamp_ns, rules)
    return result


def execute_staged_batch(
    ledger_state: LedgerState, staged_batch: StagedBatch, timestamp_ns: int, rules: int
) -> BatchResult:
    """Do the work of `apply_staged_batch` without advancing the journal position, so that the record can continue."""
    work, unknown_count, accounts_max, reservations_max, velocity_rows_max = staged_batch
    if unknown_count:
        raise EngineStopped(ExitCode.APPLY_FAILED, UNKNOWN_KIND_MESSAGE)
    time_ns = clamp_record_time(ledger_state, timestamp_ns)
    expiry_rows = expire_reservations(ledger_state, time_ns)
    ledger_state.ensure_capacity(accounts_max, reservations_max)
    if velocity_rows_max:
        ledger_state.ensure_velocity_capacity(velocity_rows_max)
    counts = start_batch(ledger_state, work, time_ns, expired_count := len(expiry_rows), rules)
    with ledger_state.kernel_lock:
        stored_count = _apply_batch(ledger_state.tables, work)
    rows, requested = join_rows(expiry_rows, work.batch, stored_count, counts), NO_REQUESTED_AMOUNTS
    if stored_count > len(work.batch):
        raise build_invariant_error("a request has at most one stored outcome (I2)")
    if counts[HAS_AMOUNT_DIFFERENCES]:
        requested = collect_requested_amounts(work, stored_count, expired_count)
    return BatchResult(
        rows,
        *requested,
        np.frombuffer(bytearray(work.results), RESULT_DTYPE),  # The next record may reuse the work arrays.
        time_ns,
        collect_reversal_origins(work, stored_count, expired_count) if counts[HAS_ORIGINS] else NO_ORIGINS,
    )


def join_rows(earlier_rows: Words, batch: Words, stored_count: int, counts: memoryview) -> Words:
    """Return a record's `earlier_rows`, followed by the rows that the kernel has stored in `batch`.

    Raises `EngineStopped(APPLY_FAILED)` if the kernel has reported a missing row in `counts`.
    """
    if counts[INCONSISTENT]:
        raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
    rows = batch if stored_count == len(batch) else batch[:stored_count]
    return np.concatenate((earlier_rows, rows)) if len(earlier_rows) else rows


def apply_settings(ledger_state: LedgerState, settings: Settings, timestamp_ns: int) -> BatchResult:
    """Apply one SETTINGS record, which writes a single marker row to the journal and has no results.

    Raises `EngineStopped(APPLY_FAILED)` if `settings.check_change` rejects the settings, so check them before
    proposing.
    """
    problem = check_change(ledger_state.settings, settings)
    require(
        problem is None,
        ExitCode.APPLY_FAILED,
        f"the logged settings are not a valid change of the current settings: {problem}",
    )
    return _adopt_settings(ledger_state, settings, clamp_record_time(ledger_state, timestamp_ns))


def apply_change(ledger_state: LedgerState, change: SettingsChange, timestamp_ns: int) -> BatchResult:
    """Apply a log record that changes one setting.

    A marker row is written to the journal only if the settings change.
    """
    time_ns = clamp_record_time(ledger_state, timestamp_ns)
    if isinstance(change, SaveCursor | DeleteCursor):
        ledger_state.cursors = apply_cursor_change(ledger_state.cursors, change)
    if isinstance(change, BecomeCluster) or (
        isinstance(change, AwaitCutover) and not ledger_state.group_has_slots(change.group)
    ):
        ledger_state.pending_cutover = update_pending_cutover(ledger_state.pending_cutover, change, time_ns)
    if isinstance(change, DayEnds):
        ledger_state.day_ends = change
        ledger_state.realign_velocity_periods(time_ns)
    if isinstance(change, LimitZone):
        ledger_state.adopt_zone(change)
    if isinstance(change, SuspendDeadlines):
        ledger_state.suspend_deadlines(change)
    settings = None if ledger_state.settings is None else apply_settings_change(ledger_state.settings, change, time_ns)
    if (before := ledger_state.settings) is not None:
        ledger_state.proposals = update_proposals(ledger_state.proposals, change, before, settings, time_ns)
    if isinstance(change, MoveSlots) and settings is not None:
        if not can_apply_cutover(ledger_state, change.cut):
            return advance_time(ledger_state, timestamp_ns)
        apply_slot_cutover(ledger_state, change.cut, time_ns)
        ledger_state.pending_cutover = update_pending_cutover(ledger_state.pending_cutover, change, time_ns)
    if settings is not None:
        return _adopt_settings(ledger_state, settings, time_ns)
    return advance_time(ledger_state, time_ns)


def advance_time(ledger_state: LedgerState, timestamp_ns: int) -> BatchResult:
    """Advance the group's clock for a log record that changes no other ledger state, such as one that only stores
    transfer descriptions.
    """
    return append_marker_rows(ledger_state, _NO_ROWS, clamp_record_time(ledger_state, timestamp_ns))


def append_marker_rows(ledger_state: LedgerState, rows: Words, time_ns: int) -> BatchResult:
    """Advance the group's clock and journal position past rows that change no ledger state, shape (n, 16)."""
    advance_position(ledger_state, rows, time_ns, FORMAT_VERSION)
    return _build_empty_result(rows, time_ns)


def _adopt_settings(ledger_state: LedgerState, settings: Settings, time_ns: int) -> BatchResult:
    """Put new settings into effect, and write the SETTINGS row that marks the change in the journal."""
    rows = np.zeros((1, RECORD_WORDS), np.uint64)
    rows[0, TIMESTAMP], rows[0, LAST_WORD] = time_ns, _SETTINGS_META
    old_settings = ledger_state.settings
    ledger_state.adopt_settings(record_change_position(old_settings, settings, ledger_state.next_position))
    if old_settings is None or old_settings.days.calendar != settings.days.calendar:
        ledger_state.realign_velocity_periods(time_ns)
    return append_marker_rows(ledger_state, rows, time_ns)


def _build_empty_result(rows: Words, time_ns: int) -> BatchResult:
    """Build the result of a log record that has no callers to respond to."""
    return BatchResult(rows, *NO_REQUESTED_AMOUNTS, NO_RESULTS, time_ns)


UNKNOWN_KIND_MESSAGE: Final = "a log record contains record kinds that this engine does not know: upgrade this server"
MISSING_ROW_MESSAGE: Final = (
    "the store is missing a row that the ledger state refers to: restore or replace this replica"
)


def clamp_record_time(ledger_state: LedgerState, timestamp_ns: int) -> int:
    """Return a log record's timestamp, moved forward if necessary so that it is after the last journal row's."""
    time_ns = max(timestamp_ns, ledger_state.counter_words[LAST_TIMESTAMP] + 1)
    if time_ns >= TIMESTAMP_MAX:
        raise EngineStopped(ExitCode.APPLY_FAILED, "the leader's clock is beyond the year 2262: correct the clock")
    return time_ns


def expire_reservations(ledger_state: LedgerState, time_ns: int) -> Words:
    """Expire the reservations that are due at `time_ns`, and return one EXPIRE journal row for each, shape (n, 16)."""
    if not ledger_state.counter_words[DEADLINE_COUNT]:
        return _NO_ROWS
    expiry_chunks, expired_count, tables = [], 0, ledger_state.tables
    while ledger_state.counter_words[DEADLINE_COUNT] and tables.deadlines.item(0) <= time_ns:
        row_count_max = min(_EXPIRY_CHUNK_ROWS, ledger_state.expiries_per_record_max - expired_count)
        expiry_chunk = np.empty((row_count_max, RECORD_WORDS), np.uint64)
        with ledger_state.kernel_lock:
            written_count = expire_due(tables, expiry_chunk, np.uint64(time_ns), np.uint64(time_ns + expired_count))
        expiry_chunks.append(expiry_chunk[:written_count])
        expired_count += written_count
        if written_count < _EXPIRY_CHUNK_ROWS:
            break
    return np.concatenate(expiry_chunks) if expiry_chunks else _NO_ROWS


def allocate_work_arrays(
    batch: Words,
    preloaded_rows: PreloadedRows,
    legs_max: int,
    in_order: Words = NO_ORDERED_RANGES,
    sides: Sides | None = None,
) -> WorkArrays:
    """Allocate the kernel's work arrays for a batch. Call `start_batch` before passing them to the kernel.

    Pass `sides` if the batch holds two-phase commit steps.
    """
    record_count = len(batch)
    if len(preloaded_rows.rows):
        preloaded_rows = _as_kernel_arrays(preloaded_rows)
    debit_rows, credit_rows = np.empty(record_count, np.int64), np.zeros(record_count, np.int64)
    step_columns = _NO_STEP_COLUMNS
    if sides is not None:
        debit_rows.fill(ACCOUNT_NOT_FOUND)
        credit_rows.fill(ACCOUNT_NOT_FOUND)
        step_columns = np.zeros(record_count, np.uint8), np.zeros(record_count, np.int64), sides.astype(np.uint16, "C")
    return WorkArrays(
        batch,
        np.empty((record_count, 3), np.uint64),
        preloaded_rows.id_row,
        preloaded_rows.original_row,
        preloaded_rows.rows,
        preloaded_rows.positions,
        preloaded_rows.requested,
        preloaded_rows.is_last_leg,
        preloaded_rows.ended,
        preloaded_rows.reversed,
        np.empty(record_count, np.uint64),
        debit_rows,
        credit_rows,
        np.empty(record_count, np.int64),
        np.empty((record_count, 2), np.uint64),
        np.zeros(record_count, np.uint8),
        np.zeros((record_count, 2), np.uint64),
        np.zeros(1 << (2 * record_count + 1).bit_length(), np.uint32),
        np.empty((UNDO_PER_LEG * legs_max, UNDO_WORDS), np.uint64),
        np.zeros(WORK_COUNT_WORDS, np.uint64),
        preloaded_rows.transaction_state,
        preloaded_rows.digest,
        preloaded_rows.sides,
        preloaded_rows.coordinator,
        preloaded_rows.expected_return,
        *step_columns,
        _allocate_origins(preloaded_rows, record_count),
        in_order,
        allocate_wait_table(in_order),
    )


def allocate_wait_table(in_order: Words) -> Words:
    """Allocate `WorkArrays.wait_table` for a batch with these ordered ranges."""
    if not len(in_order):
        return NO_ORDERED_RANGES
    return np.empty((1 << (_WAIT_ROWS_PER_RECORD * int(in_order[:, 1].max())).bit_length(), 3), np.uint64)


def replace_preloaded_rows(work: WorkArrays, preloaded_rows: PreloadedRows) -> WorkArrays:
    """Return work arrays that have other preloaded rows, and share all remaining arrays with `work`."""
    preloaded_rows = _as_kernel_arrays(preloaded_rows)
    return work._replace(
        id_row=preloaded_rows.id_row,
        original_row=preloaded_rows.original_row,
        preloaded_rows=preloaded_rows.rows,
        preloaded_positions=preloaded_rows.positions,
        preloaded_requested=preloaded_rows.requested,
        preloaded_is_last_leg=preloaded_rows.is_last_leg,
        preloaded_ended=preloaded_rows.ended,
        preloaded_reversed=preloaded_rows.reversed,
        preloaded_state=preloaded_rows.transaction_state,
        preloaded_digest=preloaded_rows.digest,
        preloaded_sides=preloaded_rows.sides,
        preloaded_coordinator=preloaded_rows.coordinator,
        preloaded_expected_return=preloaded_rows.expected_return,
        origins=_allocate_origins(preloaded_rows, len(work.batch)),
    )


def _allocate_origins(preloaded_rows: PreloadedRows, record_count: int) -> npt.NDArray[np.uint64]:
    origins = np.zeros(len(preloaded_rows.rows) + record_count, np.uint64)
    if preloaded_rows.reserved_ns is not None:
        origins[: len(preloaded_rows.rows)] = preloaded_rows.reserved_ns
    return origins


def start_batch(
    ledger_state: LedgerState, work: WorkArrays, time_ns: int, expired_count: int, rules: int
) -> memoryview:
    """Write a batch's time, rules version and first journal position into `work.counts`, and return a view of those.

    The batch's rows come after the `expired_count` EXPIRE rows of the same log record.
    """
    counts = work.counts.data
    counts[RECORD_TIME] = time_ns
    counts[FIRST_POSITION] = ledger_state.counter_words[NEXT_POSITION] + expired_count
    counts[FIRST_TIMESTAMP] = time_ns + expired_count
    counts[RULES_VERSION] = rules
    ledger_state.set_time(time_ns)
    return counts


def _as_kernel_arrays(preloaded_rows: PreloadedRows) -> PreloadedRows:
    """Give preloaded rows the kernel's types and memory layout, because the kernel is called without type checks."""
    return preloaded_rows._replace(
        id_row=as_kernel_array(preloaded_rows.id_row, np.int64),
        original_row=as_kernel_array(preloaded_rows.original_row, np.int64),
        rows=as_kernel_array(preloaded_rows.rows, np.uint64),
        positions=as_kernel_array(preloaded_rows.positions, np.uint64),
        requested=as_kernel_array(preloaded_rows.requested, np.uint64),
        is_last_leg=as_kernel_array(preloaded_rows.is_last_leg, np.bool_),
        digest=as_kernel_array(preloaded_rows.digest, np.uint64),
        sides=as_kernel_array(preloaded_rows.sides, np.uint16),
        coordinator=as_kernel_array(preloaded_rows.coordinator, np.uint16),
        expected_return=as_kernel_array(preloaded_rows.expected_return, np.uint64),
    )


def as_kernel_array[Scalar: np.generic](array: npt.NDArray[Scalar], dtype: type[Scalar]) -> npt.NDArray[Scalar]:
    """Return the array as a writable, C-contiguous array of `dtype`, and copy it only if necessary.

    Numba treats a read-only array as a different type, for which the kernel is not compiled.
    """
    if array.flags.carray and array.dtype == dtype:
        return array
    return np.array(array, dtype, order="C")


def advance_position(ledger_state: LedgerState, rows: Words, time_ns: int, rules: int) -> None:
    """Advance the ledger state's time and journal position past the rows of a log record applied at `time_ns`.

    From format version 2 on, a record without rows also advances the time, so that no later record gets an earlier
    time.
    """
    counters = ledger_state.counter_words
    if len(rows):
        counters[LAST_TIMESTAMP] = rows.item(-1, TIMESTAMP)
        counters[NEXT_POSITION] += len(rows)
    elif rules >= IN_DOUBT_RULES:
        counters[LAST_TIMESTAMP] = time_ns


def collect_requested_amounts(
    work: WorkArrays, stored_count: int, expired_count: int
) -> tuple[npt.NDArray[np.uint32], Words]:
    """Return the indices and requested amounts of the journal rows that moved a different amount than was requested."""
    indexes, amounts = np.empty(stored_count, np.uint32), np.empty((stored_count, 2), np.uint64)
    count = list_requested_amounts(work.batch, work.requested, expired_count, indexes, amounts)
    return indexes[:count], amounts[:count]


def collect_reversal_origins(work: WorkArrays, stored_count: int, expired_count: int) -> Words:
    """Return the batch's reversals that refunded velocity limit usage, each with the time at which its original
    transfer was counted.

    The result becomes `BatchResult.origins`.
    """
    last_words, times = work.batch[:stored_count, LAST_WORD], work.origins[len(work.preloaded_rows) :][:stored_count]
    rows = np.flatnonzero(
        (extract_kinds(last_words) == Kind.REVERSE) & (extract_outcomes(last_words) == Outcome.POSTED) & (times != 0)
    )
    return np.stack(((rows + expired_count).astype(np.uint64), times[rows]), axis=1)
