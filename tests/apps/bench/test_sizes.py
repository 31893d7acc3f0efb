"""Tests how the size benchmark measures and classifies growth."""

import mmap
import os

import grpc
import pytest

from bench.sizes import meter
from bench.sizes.growth import measure_growth
from bench.sizes.meter import Cost
from postingengine import InvalidRequest
from postingengine.common.faults import ErrorStatus


@pytest.mark.parametrize(
    ("measure", "ratios", "is_superlinear"),
    [
        (lambda size: Cost(size, size), (10, 10), False),
        (lambda size: Cost(size**2, size), (100, 10), True),
        (lambda size: Cost(size, size**2), (10, 100), True),
        (lambda size: Cost(size, size // 500), (10, 0.5), False),
    ],
)
def test_size_benchmark_flags_only_measurable_superlinear_cpu_or_memory_growth(measure, ratios, is_superlinear):
    growth = measure_growth(measure, 1000, runs=1)
    assert ((growth.cpu_ratio, growth.memory_ratio), growth.is_superlinear) == (ratios, is_superlinear)


def test_size_benchmark_does_not_report_superlinear_cost_because_of_one_outlier():
    pauses_ms = iter([5000])
    assert measure_growth(lambda size: Cost(size + next(pauses_ms, 0), 0), 1000, runs=1).cpu_ratio == 10


def test_size_benchmark_shrinks_a_rejected_request_until_the_server_accepts_it():
    def measure(size):
        if size > 850:
            status = ErrorStatus(grpc.StatusCode.INVALID_ARGUMENT, "too long", "CHAIN_TOO_LONG")
            raise InvalidRequest(status, outcome_unknown=False)
        return Cost(size, size)

    assert measure_growth(measure, 1000, runs=1) == (810, (81, 81), (810, 810))


def test_benchmark_measures_peak_memory_even_if_the_request_has_already_freed_it(monkeypatch):
    monkeypatch.setattr(meter.Meter, "_sample_cpu_share", lambda *_: 0.0)
    flags = mmap.MAP_PRIVATE | mmap.MAP_POPULATE
    assert meter.Meter([os.getpid()]).measure(lambda: mmap.mmap(-1, 64 << 20, flags).close()).memory_mb > 32
