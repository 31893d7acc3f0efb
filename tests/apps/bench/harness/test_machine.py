"""Tests the description of the machine that a benchmark includes in its results."""

import platform
import sys
from pathlib import Path

import pytest

from bench.harness.machine import CpuTicks, MachineConditions, fixed_loop_ms, read_cpu_ticks


@pytest.mark.long
def test_benchmark_results_include_the_python_version_and_path() -> None:
    assert MachineConditions().figures()["python"] == f"{platform.python_version()} of {sys.base_prefix}"


def test_calibration_loop_reports_its_median_in_milliseconds(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = iter((0.0, 0.009, 1.0, 1.007, 2.0, 2.5))
    monkeypatch.setattr("bench.harness.machine.LOOP_SAMPLES", 3)
    monkeypatch.setattr("time.perf_counter", lambda: next(clock))
    assert fixed_loop_ms() == 9.0


def test_cpu_steal_is_reported_as_a_share_of_total_cpu_time() -> None:
    assert CpuTicks(ticks=1400, stolen=110).stolen_share_since(CpuTicks(ticks=1000, stolen=10)) == 0.25
    assert 0 <= read_cpu_ticks().stolen_share_since(CpuTicks(0, 0)) < 1


def test_cpu_tick_parser_reads_steal_and_does_not_double_count_guest_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "read_text", lambda _: "cpu  1 2 3 4 5 6 7 8 9 10\ncpu0 0 0 0 0 0 0 0 0 0 0\n")
    assert read_cpu_ticks() == CpuTicks(ticks=36, stolen=8, idle=9)
