"""Runs concurrent callers on one event loop, as an asyncio service would."""

import gc
import time
from collections.abc import Sequence
from typing import Any

from apps.bench.histograms import build_histogram
from apps.bench.scheduler import Scheduler, Start
from bench.peers.mixes import PeerWorkload
from bench.peers.pace import LoadResult, Pace
from bench.peers.peer import Peer, Poster
from engine.core.formats.records import Words


async def run_async_callers(peer: Peer, mix: PeerWorkload, words: Words, pace: Pace) -> LoadResult:
    """Post the transfers in order until time runs out. Raise `NotPosted` if one is refused."""
    steps = [tuple(map(peer.prepare_call, calls)) for calls in mix.steps(words)]
    async with peer.callers(mix.callers) as posters:
        gc.collect()
        # Garbage collection can pause this process for over 50 ms, which would count as server latency.
        gc.freeze()
        result = await send_steps(posters, steps, pace, time.monotonic())
        gc.unfreeze()
    return result


async def send_steps(
    posters: Sequence[Poster],
    steps: Sequence[Sequence[Any]],
    pace: Pace,
    started_s: float,
    first: int = 0,
    every: int = 1,
) -> LoadResult:
    """Send prepared steps with one caller per poster. See `Pace.list_due_times` for `first` and `every`."""
    latencies_s, step_count, cpu_s = list[float](), 0, time.process_time()

    async def send(calls: Sequence[Any], start: Start) -> None:
        nonlocal step_count
        step_count, began_s = step_count + 1, start.due_s
        for call in calls:
            await posters[start.caller](call)
            latencies_s.append((ended_s := time.monotonic()) - began_s)
            began_s = ended_s

    await Scheduler(len(posters), started_s + pace.seconds).run(
        steps, send, pace.list_due_times(started_s, first, every)
    )
    seconds, cpu_s = time.monotonic() - started_s, time.process_time() - cpu_s
    return LoadResult((step_count,), seconds, build_histogram(latencies_s), cpu_s)
