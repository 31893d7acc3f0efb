"""Records machine speed and load during a benchmark, because runs are comparable only under equal conditions."""

import os
import platform
import statistics
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

LOOP_ITERATIONS: Final = 200_000
LOOP_SAMPLES: Final = 15


class CpuTicks(NamedTuple):
    """CPU ticks of all processors since boot, from /proc/stat."""

    ticks: int
    stolen: int
    """Ticks in which this virtual machine was runnable but the host ran something else."""
    idle: int = 0

    def busy_share_since(self, before: CpuTicks) -> float:
        """Return the share of CPU time since `before` in which the processors were not idle, from 0 to 1."""
        return round(1 - (self.idle - before.idle) / max(self.ticks - before.ticks, 1), 3)

    def stolen_share_since(self, before: CpuTicks) -> float:
        """Return the share of CPU time that the host took since `before`, from 0 to 1."""
        return round((self.stolen - before.stolen) / max(self.ticks - before.ticks, 1), 3)


def read_cpu_ticks() -> CpuTicks:
    """Read the current CPU tick counters."""
    ticks = [int(text) for text in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return CpuTicks(sum(ticks), ticks[-1], sum(ticks[3:5]))


class MachineConditions:
    """Tracks the machine's speed and load during a benchmark, from this object's creation until `figures` is called."""

    def __init__(self) -> None:
        self._load_before, self._fixed_loop_ms_before = os.getloadavg()[0], fixed_loop_ms()
        self._before = read_cpu_ticks()

    def figures(self) -> dict[str, str | int | float]:
        """Return the Python version, initial load, calibration loop times and share of stolen CPU time."""
        return {
            "python": f"{platform.python_version()} of {sys.base_prefix}",
            "load_before": round(self._load_before, 2),
            "fixed_loop_ms": self._fixed_loop_ms_before,
            "fixed_loop_ms_after": fixed_loop_ms(),
            "stolen_share": read_cpu_ticks().stolen_share_since(self._before),
        }


def fixed_loop_ms() -> float:
    """Return the median milliseconds that a fixed CPU-bound loop takes, as a measure of machine speed.

    On a shared host this can double within a second.
    """
    return round(statistics.median(_loop_s() for _ in range(LOOP_SAMPLES)) * 1e3, 1)


def _loop_s() -> float:
    began_s, total = time.perf_counter(), 0
    for turn in range(LOOP_ITERATIONS):
        total += turn & 7
    return time.perf_counter() - began_s
