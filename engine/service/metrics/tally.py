"""Counts the journal rows that a replica has applied since startup, by kind, step and outcome. Runs on the apply
thread.

To avoid per-row work, each record's arrays are buffered and many records are counted together.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_responses import ANSWER, ON_RECORD
from engine.core.outcomes import Outcome, ResultFlag, is_conflict
from engine.core.records import Kind, Words
from engine.rpc.process.metrics import Histogram, word_counts
from engine.service.writing.submission import Results, words_of_results

ASIDE_ROWS_MAX: Final = 1 << 14
ASIDE_RECORDS_MAX: Final = 512
_KIND_AND_OUTCOME: Final = np.uint64(0xE000_FFFF_00FF_0000)
"""Mask for the step (3 bits), outcome and kind in word 15 of a journal row."""
_OUTCOME_WORD: Final = 2
_OUTCOME_AND_FLAGS: Final = np.uint64(0xFFFF_FFFF)
"""Mask for the outcome and flags in word `_OUTCOME_WORD` of a `RESULT`."""


class Sort(NamedTuple):
    """The metric labels by which journal rows are counted. The field names are the label names."""

    kind: str
    step: str
    """The step of a cross-group transaction, or `local` for a row decided within one group."""
    outcome: str


class Tally:
    """Counters of the rows, replays and conflicts that this replica has applied since the process started."""

    def __init__(self) -> None:
        self.apply_times = Histogram()
        """Histogram of the time taken to apply each log record."""
        self.replays = 0
        """The number of retried items and steps that got their stored outcome."""
        self.conflicts = 0
        """The number of items whose id was already used with different fields."""
        self._rows: dict[int, int] = {}
        self._aside_meta: list[npt.NDArray[np.uint64]] = []
        self._aside_results: list[npt.NDArray[np.uint64]] = []
        self._aside_answers: list[npt.NDArray[np.void]] = []
        self._aside_rows = self._aside_records = 0

    def note(self, rows: Words) -> None:
        """Buffer the journal rows of one record for counting."""
        self._aside_meta.append(rows[:, 15].copy())
        self._aside_rows += len(rows)

    def applied(self, seconds: float, results: Results) -> None:
        """Buffer one record's results for counting, and record how long it took to apply."""
        self.apply_times.observe(seconds)
        if isinstance(results, np.ndarray):
            self._aside_results.append(words_of_results(results)[:, _OUTCOME_WORD])
        else:
            self._aside_answers.append(results.answers)
        self._aside_records += 1
        if self._aside_rows >= ASIDE_ROWS_MAX or self._aside_records >= ASIDE_RECORDS_MAX:
            self._add_up()

    def rows(self) -> dict[Sort, int]:
        """Return the number of journal rows for each combination of labels."""
        self._add_up()
        return {_sort(meta): count for meta, count in sorted(self._rows.items())}

    def _add_up(self) -> None:
        if self._aside_meta:
            for meta, count in word_counts(np.concatenate(self._aside_meta) & _KIND_AND_OUTCOME):
                self._rows[meta] = self._rows.get(meta, 0) + count
        if self._aside_results:
            for word, count in word_counts(np.concatenate(self._aside_results) & _OUTCOME_AND_FLAGS):
                self.replays += count if word >> 16 & ResultFlag.REPLAYED else 0
                self.conflicts += count if is_conflict(word & 0xFFFF) else 0
        if self._aside_answers:
            responses = np.frombuffer(b"".join([buffered.tobytes() for buffered in self._aside_answers]), ANSWER)
            self.replays += int(np.count_nonzero(responses["flags"] & ON_RECORD))
        self._aside_meta, self._aside_results, self._aside_answers = [], [], []
        self._aside_rows = self._aside_records = 0


def _sort(meta: int) -> Sort:
    kind, step, outcome = meta >> 16 & 0xFF, meta >> 61, meta >> 32 & 0xFFFF
    return Sort(Kind(kind).name.lower(), Step(step).name.lower() if step else "local", Outcome(outcome).name.lower())
