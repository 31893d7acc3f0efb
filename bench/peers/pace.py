"""The duration and rate of a load phase, and its measurements."""

from collections.abc import Iterator
from typing import NamedTuple

from apps.bench.histograms import Histogram
from apps.bench.schedule import Schedule


class Pace(NamedTuple):
    """Duration and rate of a load phase."""

    seconds: float
    steps_per_s: float = 0.0
    """Target rate of all callers together in steps per second, or 0 to send each call as soon as the previous one
    completes. A step is one call, or a reserve call and its commit call.

    Latency counts from each step's scheduled start, so a stalled server cannot hide the stall by slowing down the load.
    """

    def list_due_times(self, started_s: float, first: int = 0, every: int = 1) -> Iterator[float] | None:
        """Return every `every`-th due time, beginning with number `first`, or None at full speed."""
        if not self.steps_per_s:
            return None
        return Schedule(self.steps_per_s / every, started_s, started_s + self.seconds, first / every).even_times()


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
