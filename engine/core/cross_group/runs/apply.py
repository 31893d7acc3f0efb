"""Applies a log record of runs and settlements. This is the counterpart of `engine.core.cross_group.apply_steps`.

Replay needs no counterpart, because the journal block describes its rows as ordinary steps.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import (
    NO_REQUESTED_AMOUNTS,
    NO_RESULTS,
    advance_position,
    join_rows,
    start_batch,
)
from engine.core.apply.batch_io import BatchResult
from engine.core.checks.invariants import require_invariant
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.runs.kernel import apply_runs, apply_settlements
from engine.core.cross_group.runs.request import SETTLEMENT_COUNT, SETTLEMENT_POSITION, RunRequest, encode_runs
from engine.core.cross_group.runs.results import NONE_SKIPPED, RunResults
from engine.core.cross_group.step_record import STEP
from engine.core.formats.log_record import RUN_RULES
from engine.core.formats.records import Words
from engine.core.kernel.arrays import (
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    TRANSACTION_COUNT,
    WorkArrays,
)
from engine.core.ledger_state import LedgerState

_apply_runs: Final = skip_type_checks(apply_runs)
_apply_settlements: Final = skip_type_checks(apply_settlements)
_NO_RANGES: Final[Words] = np.empty((0, 2), np.uint64)
_RANGE_MASKS: Final = np.array([(1 << 64) - 1, (1 << 32) - 1], np.uint64)


class AppliedRuns(NamedTuple):
    """The effects of one log record of runs and settlements."""

    batch: BatchResult
    """The new journal rows: expiries, local transfers, accepted transfers, and then the settled transfers."""
    extra: bytes
    """The runs that describe the accepted and settled rows. It is empty if there are no such rows."""
    results: RunResults
    is_skipped: npt.NDArray[np.bool_] | None
    """For each transfer of the runs and then of the settlements, whether it left no row. None if all left one."""
    settled_ranges: Words
    """The (first position, count) of the RESERVE rows that the last journal rows commit, shape (k, 2)."""


class RunArrays(NamedTuple):
    """The kernel's additional arrays for up to `n` transfers of runs and settlements."""

    step_entry: Words
    is_skipped: npt.NDArray[np.bool_]
    stored_runs: Words


class StagedRuns(NamedTuple):
    """Runs and settlements with the kernel's arrays.

    `work.batch` holds a copy of the request's rows, followed by the journal row at each position that the settlements
    name, or zeros for a position past the end of the journal. It is overwritten with the new journal rows.
    """

    request: RunRequest
    work: WorkArrays
    arrays: RunArrays


def allocate_run_arrays(row_count: int) -> RunArrays:
    """Allocate arrays that any number of records may use one after the other."""
    step_entry = np.zeros((1, STEP.itemsize // 8), np.uint64)
    return RunArrays(step_entry, np.empty(row_count, np.bool_), np.empty((row_count, RUN_WORDS), np.uint64))


def list_settled_ranges(settlements: Words) -> Words:
    """Return the (first position, count) of the journal rows that each settlement names, shape (s, 2)."""
    if not len(settlements):
        return _NO_RANGES
    ranges: Words = settlements[:, SETTLEMENT_POSITION :: SETTLEMENT_COUNT - SETTLEMENT_POSITION] & _RANGE_MASKS
    return ranges


def expand_ranges(ranges: Words) -> npt.NDArray[np.uint64]:
    """Return every position in ranges of (first position, count), in order."""
    counts = ranges[:, 1].astype(np.int64)
    offsets = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)
    positions: npt.NDArray[np.uint64] = np.repeat(ranges[:, 0], counts) + offsets.astype(np.uint64)
    return positions


def apply_staged_runs(ledger_state: LedgerState, staged: StagedRuns, time_ns: int, earlier_rows: Words) -> AppliedRuns:
    """Apply a valid request after a record's `earlier_rows`, which the journal position has not passed.

    Raises `EngineStopped(APPLY_FAILED)` if a journal row contradicts its open transaction.
    """
    request, work, (step_entry, is_skipped, stored_runs) = staged
    counts = start_batch(ledger_state, work, time_ns, len(earlier_rows), RUN_RULES)
    batch, row_count, accepted_count, run_count = work.batch, len(request.rows), 0, 0
    counters = ledger_state.counter_words
    open_count = counters[TRANSACTION_COUNT]
    if row_count:
        ledger_state.ensure_capacity(0, 0, row_count)
        with ledger_state.kernel_lock:
            accepted_count, run_count = _apply_runs(
                ledger_state.tables, work, request.runs, step_entry, is_skipped, stored_runs
            )
        opened_count, open_count = counters[TRANSACTION_COUNT] - open_count, counters[TRANSACTION_COUNT]
        require_invariant(0 <= opened_count <= accepted_count <= row_count, "a run stores a transfer once (I2)")
    stored_count = accepted_count
    if len(request.settlements):
        tables, settlements = ledger_state.tables, request.settlements
        with ledger_state.kernel_lock:
            stored_count, run_count = _apply_settlements(
                tables, work, settlements, row_count, stored_count, run_count, is_skipped, stored_runs
            )
        require_invariant(
            stored_count - accepted_count == open_count - counters[TRANSACTION_COUNT],
            "each settled transfer closes one transaction (I9)",
        )
    require_invariant(min(stored_count, 1) <= run_count <= stored_count, "the runs describe the stored rows (I11)")
    rows = join_rows(earlier_rows, batch, stored_count, counts)
    settled_ranges = list_settled_ranges(request.settlements)
    if stored_count - accepted_count < len(batch) - row_count:
        settled_ranges = _join_into_ranges(expand_ranges(settled_ranges)[~is_skipped[row_count : len(batch)]])
    advance_position(ledger_state, rows, time_ns, RUN_RULES)
    skipped = NONE_SKIPPED if accepted_count == row_count else is_skipped[:row_count].nonzero()[0]
    return AppliedRuns(
        BatchResult(rows, *NO_REQUESTED_AMOUNTS, NO_RESULTS, time_ns),
        encode_runs(stored_runs[:run_count], stored_count) if stored_count else b"",
        RunResults(counts[FIRST_POSITION], counts[FIRST_TIMESTAMP], skipped),
        None if stored_count == len(batch) else is_skipped[: len(batch)],
        settled_ranges,
    )


def _join_into_ranges(positions: npt.NDArray[np.uint64]) -> Words:
    """Return the (first position, count) of each stretch of consecutive positions."""
    starts = np.flatnonzero(np.diff(positions, prepend=positions[:1]) != 1)
    return np.column_stack((positions[starts], np.diff(starts, append=len(positions)).astype(np.uint64)))
