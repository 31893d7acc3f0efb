"""Applies a log record with a single transfer, in work arrays that are allocated once.

The kernel is that of `engine.core.apply_batch`. For one transfer, allocating some thirty work arrays and letting Numba
work out their types takes many times as long as the kernel itself, so this module does neither. It also reads and
writes counters through memory views, which are several times faster than NumPy for single values.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from engine.core.apply_batch import (
    MISSING_ROW_MESSAGE,
    TIMESTAMP_MAX,
    advance_position,
    allocate_work_arrays,
    build_batch_result,
)
from engine.core.batch_io import BatchResult, PreloadedRows
from engine.core.direct_calls import skip_type_checks
from engine.core.kernel.apply import apply_batch
from engine.core.kernel.arrays import (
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
    WorkArrays,
)
from engine.core.ledger_state import LedgerState
from engine.core.log_record import FORMAT_VERSION
from engine.core.records import RECORD_WORDS, TIMESTAMP
from engine.exit_codes import EngineStopped, ExitCode

_ALIGNMENT: Final = 8
_apply_batch: Final = skip_type_checks(apply_batch)


class SingleTransferBatch:
    """Reusable work arrays for a batch of one transfer. Use it on one thread at a time.

    All arrays lie in one buffer, which `load` restores to its initial contents. No value can therefore survive from one
    transfer to the next.
    """

    def __init__(self, ledger_state: LedgerState, preloaded_rows: PreloadedRows) -> None:
        """Allocate the arrays. `preloaded_rows` gives the shapes and initial values of the preloaded arrays."""
        template = allocate_work_arrays(np.zeros((1, RECORD_WORDS), np.uint64), preloaded_rows, 1)
        template.counts[RULES_VERSION] = FORMAT_VERSION
        sizes = [-(-array.nbytes // _ALIGNMENT) * _ALIGNMENT for array in template]
        self._memory = bytearray(sum(sizes))
        arrays: list[npt.NDArray[Any]] = []
        for index, array in enumerate(template):
            arrays.append(np.ndarray(array.shape, array.dtype, self._memory, sum(sizes[:index])))
            arrays[-1][...] = array
        self.work = WorkArrays._make(arrays)
        self._initial_bytes = bytes(self._memory[sizes[0] :])
        self._row, self._result = self.work.batch[0].data, self.work.results[0].data
        self._counts = self.work.counts.data
        self._ledger_state, self._tables = ledger_state, ledger_state.tables
        self._counters = self._tables.counters.data
        self._stored_count = 0
        self.time_ns = 0
        """The time at which the transfer was applied."""

    def load(self, row: bytes | memoryview) -> None:
        """Reset all arrays, and put a valid transfer of 128 bytes into `work.batch`."""
        self._memory[:] = b"".join((row, self._initial_bytes))

    def apply(self, timestamp_ns: int) -> bytes | None:
        """Apply the loaded transfer as `apply_staged_batch` does, and return its packed result (`RESULT_DTYPE`).

        The tables must have room for the transfer. Returns None, having changed nothing, if reservations must expire
        first or the time is invalid.
        """
        ledger_state, counts = self._ledger_state, self._counts
        tables = ledger_state.tables
        if tables is not self._tables:
            self._tables, self._counters = tables, tables.counters.data
        counters = self._counters
        time_ns = max(timestamp_ns, counters[LAST_TIMESTAMP] + 1)
        if time_ns >= TIMESTAMP_MAX or (counters[DEADLINE_COUNT] and tables.deadlines.item(0) <= time_ns):
            return None
        counts[RECORD_TIME] = counts[FIRST_TIMESTAMP] = self.time_ns = time_ns
        counts[FIRST_POSITION] = counters[NEXT_POSITION]
        ledger_state.set_time(time_ns)
        self._stored_count = _apply_batch(tables, self.work)
        if counts[INCONSISTENT]:
            raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
        return self._result.tobytes()

    def finish(self) -> bytes | BatchResult:
        """Advance the journal position after `apply`, and return the transfer's journal row.

        Returns the complete result instead if the transfer left no row, or needs more than its row in the journal.
        """
        counts, counters = self._counts, self._counters
        if self._stored_count and not (counts[HAS_AMOUNT_DIFFERENCES] or counts[HAS_ORIGINS]):
            counters[LAST_TIMESTAMP] = self._row[TIMESTAMP]
            counters[NEXT_POSITION] += 1
            return self._row.tobytes()
        rows = self.work.batch[: self._stored_count].copy()
        advance_position(self._ledger_state, rows, self.time_ns, FORMAT_VERSION)
        return build_batch_result(self.work, rows, self._stored_count, self.time_ns)
