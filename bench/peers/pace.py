"""Schedules calls, either at full speed or at a fixed rate, and collects their latencies."""

import time
from collections.abc import Iterable, Iterator
from typing import Generic, NamedTuple, TypeVar

from apps.bench.histograms import Histogram

Work = TypeVar("Work")


class ScheduledWork(NamedTuple, Generic[Work]):
    """A benchmark request and the time at which it is scheduled to be sent."""

    begins_s: float
    work: Work


class Pace(NamedTuple):
    """Duration and rate of a load phase."""

    seconds: float
    steps_per_s: float = 0.0
    """Target rate of all callers together in steps per second, or 0 to send each call as soon as the previous one
    completes. A step is one call, or a reserve call and its commit call.

    Latency counts from each step's scheduled start, so a stalled server cannot hide the stall by slowing down the load.
    """

    def schedule(
        self, started_s: float, work: Iterable[Work], first: int = 0, every: int = 1
    ) -> Iterator[ScheduledWork[Work]]:
        """Yield each request in `work` with its scheduled start time, until the load phase ends. The caller must wait
        for that time before sending.

        Times use `time.perf_counter`, which all processes share. Several callers can share one schedule: this caller
        takes every `every`-th start time, beginning with number `first`.
        """
        for index, item in enumerate(work):
            now_s = time.perf_counter()
            begins_s = started_s + (first + index * every) / self.steps_per_s if self.steps_per_s else now_s
            if max(now_s, begins_s) >= started_s + self.seconds:
                return
            yield ScheduledWork(begins_s, item)


class LoadResult(NamedTuple):
    """Measurements of the callers for one load phase."""

    steps: tuple[int, ...]
    """The number of completed steps per caller process. All asyncio callers share a single count.

    A step is one call, or a reserve call and its commit call. A count of N means that the first N assigned steps were
    completed.
    """
    seconds: float
    latencies: Histogram
    """Call latencies in microseconds."""
    cpu_s: float
    """CPU time used by the callers."""
