"""Sends prepared calls through the scheduler and times them, for benchmarks that stop at the first error."""

import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from bench.harness.batches import Outcomes, extract_outcomes
from bench.harness.histograms import Histogram, build_histogram
from bench.harness.plan import DURATION_S_MAX
from bench.harness.schedule import Schedule
from bench.harness.scheduler import Scheduler, Start
from engine.core.formats.records import Words
from postingengine import AsyncClient

Timing = tuple[float, float]
"""The due time of a call on `time.monotonic`, and its latency in seconds."""


class Pace(NamedTuple):
    """The longest duration and the rate of a load. A *step* is a series of calls that one caller sends in order."""

    seconds: float = DURATION_S_MAX
    steps_per_s: float = 0.0
    """The fixed rate, or 0 for full speed. Latency counts from the due time, so a server cannot hide a stall."""
    offset: float = 0.0
    """See `Schedule.offset`."""

    def divide(self, process: int, processes: int) -> Pace:
        """Return the pace of one of several processes that take turns."""
        return Pace(self.seconds, self.steps_per_s / processes, process / processes)

    def list_due_times(self, started_s: float) -> Iterator[float] | None:
        """Return the due times, or None at full speed."""
        if not self.steps_per_s:
            return None
        return Schedule(self.steps_per_s, started_s, started_s + self.seconds, self.offset).even_times()


FULL_SPEED: Final = Pace()


class LoadResult(NamedTuple):
    """The measurements of a load."""

    timings: list[Timing]
    """One entry per completed call."""
    seconds: float
    cpu_s: float
    """The CPU time of the callers."""

    @property
    def calls(self) -> int:
        """The number of completed calls."""
        return len(self.timings)

    def build_histogram(self) -> Histogram:
        """Return the calls' latencies in microseconds."""
        return build_histogram(latency_s for _, latency_s in self.timings)


async def send_steps[Call](
    posters: Sequence[Callable[[Call], Awaitable[object]]],
    steps: Iterable[Sequence[Call]],
    pace: Pace = FULL_SPEED,
    *,
    started_s: float | None = None,
) -> LoadResult:
    """Send steps in order, with one caller per poster."""
    timings, started_s, cpu_s = list[Timing](), started_s or time.monotonic(), time.process_time()

    async def send(calls: Sequence[Call], start: Start) -> None:
        began_s = start.due_s
        for call in calls:
            await posters[start.caller](call)
            timings.append((began_s, (ended_s := time.monotonic()) - began_s))
            began_s = ended_s

    await Scheduler(len(posters), started_s + pace.seconds).run(steps, send, pace.list_due_times(started_s))
    return LoadResult(timings, time.monotonic() - started_s, time.process_time() - cpu_s)


class BatchRun(NamedTuple):
    """The number of transfers, the duration and the outcomes of a series of batches."""

    rows: int
    seconds: float
    outcomes: list[Outcomes]
    """The outcomes of each batch, in order."""

    @property
    def per_s(self) -> float:
        """Transfers per second."""
        return self.rows / self.seconds


async def post_packed(client: AsyncClient, packed: bytes) -> Outcomes:
    """Post a packed batch and return its outcomes. Raises `Fault` if a transfer has no outcome by the deadline."""
    results = await client.post_batch(packed)
    if results.faults:
        raise next(iter(results.faults.values()))
    return extract_outcomes(results)


async def post_batches(client: AsyncClient, batches: Sequence[Words], in_flight: int, rate: float = 0.0) -> BatchRun:
    """Post batches at `rate` transfers per second, or at full speed. Raises as `post_packed`."""
    packed_batches, rows, outcomes = [batch.tobytes() for batch in batches], sum(map(len, batches)), {}

    async def post(index: int) -> None:
        outcomes[index] = await post_packed(client, packed_batches[index])

    indexes = range(len(batches))
    load = await send_steps([post] * in_flight, zip(indexes), Pace(steps_per_s=rate * len(batches) / rows))
    return BatchRun(rows, load.seconds, [outcomes[index] for index in indexes])


def compute_latency_ms(timings: Sequence[Timing], percent: float) -> float:
    """Return a percentile of the latencies, or 0 if there are none."""
    return float(np.percentile([latency_s for _, latency_s in timings] or [0.0], percent)) * 1e3
