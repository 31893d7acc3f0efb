"""Tests the benchmark of tenants that follow their events, which itself counts each subscriber's events."""

import json

import pytest

from tests.support.apps.bench_run import RunBenchmark


@pytest.mark.long
def test_the_benchmark_reports_both_rates_after_every_subscriber_has_its_events(bench_run: RunBenchmark) -> None:
    options = "--tenants 3 --accounts 2 --batch 50 --between-tenants --turns 1 --duration 1"
    done = bench_run("bench.tenants", *options.split())
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    ratio = report["transfers_per_s_tenants"] / report["transfers_per_s_one_subscriber"]
    assert report["ratios"] == [pytest.approx(ratio, abs=0.01)]
