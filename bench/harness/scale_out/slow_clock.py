"""Slows the clocks and timeouts of the processes that the benchmark starts, through the library `slow_clock.c`.

The benchmark's own clock is never slowed. Its times are called real, and those of the other processes are called slow.
"""

import mmap
import os
import shutil
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from engine.formatting import NS_PER_S

SOURCE: Final = Path(__file__).with_suffix(".c")
COMPILE_S_MAX: Final = 60.0
_HEADER: Final = struct.Struct("qq")
_PERIOD: Final = struct.Struct("qqqd")
"""The parts of `struct control`: one header, and then two periods."""


def compile_library(folder: Path) -> Path | None:
    """Compile the library into `folder` and return its path, or None if there is no working C compiler."""
    if (compiler := shutil.which("cc")) is None:
        return None
    library = folder / "slow_clock.so"
    command = [compiler, "-O2", "-shared", "-fPIC", str(SOURCE), "-o", str(library), "-ldl"]
    result = subprocess.run(command, capture_output=True, timeout=COMPILE_S_MAX, check=False)
    return None if result.returncode else library


class SlowClock:
    """The clock that one cluster and its clients share. Without a `control` mapping, it equals the real clock."""

    def __init__(self, speed: float = 1.0, control: mmap.mmap | None = None) -> None:
        self.speed, self._control = speed, control
        self._lag_s, self._period_count = 0.0, 0

    def slow_down(self, begin_s: float, end_s: float) -> float:
        """Run at `speed` between two future real times, and return the slow time at `begin_s`.

        The previous period must have ended.
        """
        lag_s, self._lag_s = self._lag_s, self._lag_s + (end_s - begin_s) * (1 - self.speed)
        if self._control is not None:
            self._period_count += 1
            index, times_ns = self._period_count % 2, (round(time_s * NS_PER_S) for time_s in (begin_s, end_s, lag_s))
            _PERIOD.pack_into(self._control, _HEADER.size + index * _PERIOD.size, *times_ns, self.speed)
            memoryview(self._control).cast("q")[0] = index
        return begin_s - lag_s

    def to_slow(self, real_s: float) -> float:
        """Convert a real time after the end of the latest period."""
        return real_s - self._lag_s


@contextmanager
def share_slow_clock(library: Path | None, speed: float) -> Iterator[SlowClock]:
    """Yield a new clock, which every process that starts in the body uses. Without a library, nothing is slowed."""
    if library is None:
        yield SlowClock()
        return
    path = library.with_name("slow_clock.control")
    path.unlink(missing_ok=True)
    path.write_bytes(_HEADER.pack(0, time.time_ns() - time.monotonic_ns()) + 2 * _PERIOD.pack(0, 0, 0, 1.0))
    environment = os.environ.copy()
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as control:
        preloads = " ".join(filter(None, (str(library), environment.get("LD_PRELOAD"))))
        os.environ.update(LD_PRELOAD=preloads, SLOW_CLOCK_FILE=str(path))
        try:
            yield SlowClock(speed, control)
        finally:
            os.environ.clear()
            os.environ.update(environment)
