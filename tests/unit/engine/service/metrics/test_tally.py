"""Tests that a replica counts the rows, results and replays that it applies."""

import numpy as np

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.service.metrics.tally import ApplyCounters, JournalRowLabels


def test_tally_counts_rows_by_kind_and_outcome_plus_conflicts_and_replays() -> None:
    rng = np.random.default_rng(3)
    kinds = rng.choice([Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE], 5000)
    outcomes = rng.choice([Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS, Outcome.DEBIT_ACCOUNT_FROZEN], 5000)
    rows, results = np.zeros((5000, 16), np.uint64), np.zeros(5000, RESULT_DTYPE)
    rows[:, 15] = (outcomes.astype(np.uint64) << np.uint64(32)) | (kinds.astype(np.uint64) << np.uint64(16))
    results["outcome"], results["group"] = outcomes, 3
    results["outcome"][:7] = Outcome.ID_REUSED_WITH_DIFFERENT_KIND
    results["flags"][5:20] = ResultFlag.REPLAYED
    tally = ApplyCounters()
    for _ in range(4):
        tally.add_rows(rows)
        tally.add_results(0.001, results)
    expected: dict[JournalRowLabels, int] = {}
    for kind, outcome in zip(kinds.tolist(), outcomes.tolist(), strict=True):
        sort = JournalRowLabels(Kind(kind).name.lower(), "local", Outcome(outcome).name.lower())
        expected[sort] = expected.get(sort, 0) + 4
    assert {labels: count for labels, count in tally.row_counts().items() if count} == expected
    assert (tally.conflicts, tally.replays) == (28, 60)
