"""Applies the local transfers with which a small combined record starts (`engine.core.formats.combined_record`).

They have reused arrays of their own, because the kernel finds the record's runs at the start of its batch.
"""

from typing import Final

from engine.core.apply.batch import MISSING_ROW_MESSAGE, build_batch_result
from engine.core.apply.batch_io import BatchResult
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.runs.request import NO_SETTLEMENTS
from engine.core.formats.log_record import CALL_ORDER_RULES, list_ordered_ranges
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Kind
from engine.core.kernel.apply import apply_batch
from engine.core.kernel.arrays import (
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    HAS_AMOUNT_DIFFERENCES,
    INCONSISTENT,
    RECORD_TIME,
    RULES_VERSION,
    WorkArrays,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.small_record_arrays import SmallRecordArrays
from engine.storage.apply.small_record_loops import RecordIds, stage_transfers
from engine.storage.apply.stored_state import StoredState

_RESERVE: Final = int(Kind.RESERVE)
_apply_batch: Final = skip_type_checks(apply_batch)
_stage_transfers: Final = skip_type_checks(stage_transfers)


class LocalPrefix:
    """Holds the posts and reservations that were staged last. Use it only on the state machine's thread."""

    work: WorkArrays
    ids: RecordIds

    def __init__(self, state: StoredState) -> None:
        self._ledger_state, self._index = state.ledger_state, state.ids
        self._arrays = SmallRecordArrays(state.ids.stored_runs.seed)
        self._reservation_count = self._stored_count = 0

    def stage(self, rows: bytes, preamble: bytes, version: int, run_ids: RecordIds) -> bool:
        """Stage packed rows, and return whether their ids are new and differ from those of the runs."""
        arrays, row_count = self._arrays, len(rows) // RECORD_BYTES
        ranges = list_ordered_ranges(preamble) if version >= CALL_ORDER_RULES else []
        self.work, self.ids = work, ids = arrays.view_transfers(row_count, len(ranges), False)
        if ranges:
            work.ordered_ranges[:] = ranges
        arrays.rows[: len(rows)], self._reservation_count = rows, rows[KIND_BYTE::RECORD_BYTES].count(_RESERVE)
        _stage_transfers(work, ids, row_count, NO_SETTLEMENTS, arrays.prepared)
        arrays.counts[RULES_VERSION] = version
        is_distinct = set(ids.keys.data).isdisjoint(run_ids.new_keys.data)
        return is_distinct and self._index.are_all_new(ids.ids, ids.new_keys, ids.scopes)

    def execute(self, run_counts: memoryview) -> bool:
        """Run the kernel at the time and position in `run_counts`, and advance those past the stored rows.

        Returns whether every row was stored with its requested amount.
        """
        counts = self._arrays.counts
        counts[RECORD_TIME] = counts[FIRST_TIMESTAMP] = run_counts[RECORD_TIME]
        counts[FIRST_POSITION] = run_counts[FIRST_POSITION]
        self._ledger_state.ensure_capacity(0, self._reservation_count)
        self._stored_count = stored_count = _apply_batch(self._ledger_state.tables, self.work)
        if counts[INCONSISTENT]:
            raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
        run_counts[FIRST_TIMESTAMP] += stored_count
        run_counts[FIRST_POSITION] += stored_count
        return stored_count == len(self.work.batch) and not counts[HAS_AMOUNT_DIFFERENCES]

    def copy_result(self) -> BatchResult:
        """Return the effects of `execute` in arrays that later records do not overwrite."""
        work, count = self.work._replace(results=self.work.results.copy()), self._stored_count
        return build_batch_result(work, work.batch[:count].copy(), count, self._arrays.counts[RECORD_TIME])
