"""Tests that plain posts have the same results in runs between groups as within one group."""

from collections import Counter

import pytest

from engine.core.log_record import decode_log_record
from engine.core.runs.request import decode_runs
from engine.core.runs.results import RunResults
from tests.equality.cluster import Cluster
from tests.equality.comparing import first_difference
from tests.equality.run_histories import RunWriter

ACTS = 8
SEEDS = [(1,), pytest.param([seed for seed in range(2, 16) if seed % 3], marks=pytest.mark.long)]
"""Multiples of 3 are left out, because their histories have concurrent callers and therefore no batches."""


@pytest.mark.parametrize("seeds", SEEDS)
def test_runs_give_the_results_of_a_single_group(seeds, monkeypatch):
    counts = Counter()

    def count_runs(_cluster, _process, _machine, committed, results):
        if isinstance(results, RunResults):
            record = decode_log_record(committed.record)
            settled_count = decode_runs(record.rows, record.extra).settled_count
            counts.update(settled=settled_count, skipped=len(results.skipped))

    monkeypatch.setattr(Cluster, "watched", count_runs)
    for seed in seeds:
        difference = first_difference(seed, ACTS, RunWriter)
        replay = f"python -m tests.equality --runs --seeds 1 --seed {seed} --acts {ACTS}"
        assert difference is None, f"{difference}\n{replay}"
    assert counts["settled"] and counts["skipped"], counts
