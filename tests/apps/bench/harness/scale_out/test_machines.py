"""Tests the choice of CPU limits, and the slow clock that accompanies a quota."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bench.harness.scale_out import machines
from bench.harness.scale_out.machines import CpuLimit, choose_cpu_limit
from bench.harness.scale_out.slow_clock import compile_library, share_slow_clock

WAITS = """
import select, threading, time
lock = threading.Lock()
lock.acquire()
print(time.monotonic())
for wait in (time.sleep, select.epoll().poll, lambda seconds: lock.acquire(timeout=seconds)):
    began_s = time.monotonic()
    wait(0.01)
    print(time.monotonic() - began_s)
"""


def test_limit_is_a_core_per_machine_if_possible_and_a_projection_without_cgroups(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    monkeypatch.setattr(machines, "CGROUP_ROOT", tmp_path / "missing")
    assert choose_cpu_limit(4, 4, None, tmp_path).method == "cores"
    assert "cgroups" in choose_cpu_limit(5, 4, None, tmp_path).reason
    assert "too few" in choose_cpu_limit(500, 4, None, tmp_path).reason


def test_machine_runs_on_one_core_only_during_the_measurement() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as server:
        with CpuLimit("cores").apply([[server.pid]], []):
            assert len(os.sched_getaffinity(server.pid)) == 1
        assert os.sched_getaffinity(server.pid) == os.sched_getaffinity(0)


def test_slowed_process_loses_time_and_no_wait_ends_early_by_its_clock(tmp_path: Path) -> None:
    if (library := compile_library(tmp_path)) is None:
        pytest.skip("no C compiler is installed")
    with share_slow_clock(library, 0.1) as clock:
        begin_s = time.monotonic()
        slow_begin_s = clock.slow_down(begin_s, begin_s + 3600)
        output = subprocess.run([sys.executable, "-c", WAITS], capture_output=True, check=True, text=True).stdout
    slow_now_s, *waits_s = map(float, output.split())
    assert 0 < slow_now_s - slow_begin_s < 0.1 * (time.monotonic() - begin_s)
    assert min(waits_s) > 0.009
    assert "SLOW_CLOCK_FILE" not in os.environ
