"""Counts the journal rows that a replica has applied since startup, by kind, two-phase commit step and outcome.

Runs on the apply thread. The results of many records are buffered and counted together, because most records are small.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.runs.results import CombinedResults
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_responses import ON_RECORD, STEP_RESPONSE, StepResponses
from engine.core.formats.records import LAST_WORD, Kind, Words
from engine.core.outcomes import Outcome, ResultFlag, is_conflict
from engine.core.value_counts import count_distinct_values
from engine.process.metrics import Histogram
from engine.service.pipeline.transfers import words_of_results
from engine.storage.apply.record_applier import Results

BUFFERED_ROWS_MAX: Final = 1 << 14
BUFFERED_RECORDS_MAX: Final = 512
_ROW_LABELS_MASK: Final = np.uint64(0xE000_FFFF_00FF_0000)
"""Bit mask that selects the two-phase commit step (3 bits), the outcome and the kind in the final 64-bit word of a
journal row.
"""
_OUTCOME_WORD: Final = 2
_OUTCOME_AND_FLAGS_MASK: Final = np.uint64(0xFFFF_FFFF)
"""Bit mask that selects a transfer result's outcome and flags, which are in 64-bit word `_OUTCOME_WORD` of a
`RESULT`.
"""


class JournalRowLabels(NamedTuple):
    """The metric labels by which journal rows are counted. The field names are the label names."""

    kind: str
    step: str
    """The step of a cross-group transaction, or `local` for a row decided within one group."""
    outcome: str


INITIAL_ROW_COUNTS: Final = {
    JournalRowLabels(kind, step, "posted"): 0
    for kind in ("post", "reserve", "commit", "release", "reverse", "adjust")
    for step in ("local", "decide")
}
"""The series of posted transfers, which start at zero because Prometheus sees no increase in a series' first value.

The other combinations of labels appear with their first row, because there are thousands of them.
"""


class ApplyCounters:
    """Counters of the rows, replays and conflicts that this replica has applied since the process started."""

    def __init__(self) -> None:
        self.apply_times = Histogram()
        """Histogram of the time taken to apply each log record."""
        self.replays = 0
        """The number of retried transfers, account commands and two-phase commit steps that got their stored
        outcome.
        """
        self.conflicts = 0
        """The number of transfers and account commands whose id was already used with different fields."""
        self._rows: dict[int, int] = {}
        self._buffered_results: list[npt.NDArray[np.uint64]] = []
        self._buffered_responses: list[npt.NDArray[np.void]] = []
        self._buffered_rows = self._buffered_records = 0

    def add_rows(self, rows: Words) -> None:
        """Count the journal rows of one record."""
        for meta, count in count_distinct_values(rows[:, LAST_WORD], _ROW_LABELS_MASK):
            self._rows[meta] = self._rows.get(meta, 0) + count
        self._buffered_rows += len(rows)

    def add_results(self, seconds: float, results: Results) -> None:
        """Buffer one record's results for counting, and record how long it took to apply."""
        self.apply_times.observe(seconds)
        if isinstance(results, CombinedResults):
            results = results.transfers
        if isinstance(results, np.ndarray) and len(results):
            self._buffered_results.append(words_of_results(results)[:, _OUTCOME_WORD])
        elif isinstance(results, StepResponses):
            self._buffered_responses.append(results.entries)
        self._buffered_records += 1
        if self._buffered_rows >= BUFFERED_ROWS_MAX or self._buffered_records >= BUFFERED_RECORDS_MAX:
            self._count_buffered()

    def row_counts(self) -> dict[JournalRowLabels, int]:
        """Return the number of journal rows for each combination of labels."""
        self._count_buffered()
        return INITIAL_ROW_COUNTS | {_decode_labels(meta): count for meta, count in sorted(self._rows.items())}

    def _count_buffered(self) -> None:
        if self._buffered_results:
            for word, count in count_distinct_values(np.concatenate(self._buffered_results), _OUTCOME_AND_FLAGS_MASK):
                self.replays += count if word >> 16 & ResultFlag.REPLAYED else 0
                self.conflicts += count if is_conflict(word & 0xFFFF) else 0
        if self._buffered_responses:
            responses = np.frombuffer(
                b"".join([responses.tobytes() for responses in self._buffered_responses]), STEP_RESPONSE
            )
            self.replays += int(np.count_nonzero(responses["flags"] & ON_RECORD))
        self._buffered_results, self._buffered_responses = [], []
        self._buffered_rows = self._buffered_records = 0


def _decode_labels(meta: int) -> JournalRowLabels:
    kind, step, outcome = meta >> 16 & 0xFF, meta >> 61, meta >> 32 & 0xFFFF
    return JournalRowLabels(
        Kind(kind).name.lower(), Step(step).name.lower() if step else "local", Outcome(outcome).name.lower()
    )
