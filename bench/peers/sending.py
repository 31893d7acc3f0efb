"""Runs concurrent callers on one event loop, as an asyncio service would."""

import asyncio
import gc
import time

from apps.bench.histograms import build_histogram
from bench.peers.mixes import PeerWorkload
from bench.peers.pace import LoadResult, Pace
from bench.peers.peer import Peer, Poster
from engine.core.formats.records import Words


async def run_async_callers(peer: Peer, mix: PeerWorkload, words: Words, pace: Pace) -> LoadResult:
    """Post the transfers in order until time runs out. Raise `NotPosted` if one is refused."""
    steps = [tuple(map(peer.prepare_call, calls)) for calls in mix.steps(words)]
    latencies_s: list[float] = []
    steps_started = 0
    async with peer.callers(mix.callers) as posters:
        gc.collect()
        # Garbage collection can pause this process for over 50 ms, which would count as server latency.
        gc.freeze()
        cpu_s, started_s = time.process_time(), time.perf_counter()
        schedule = pace.schedule(started_s, steps)

        async def caller(post: Poster) -> None:
            nonlocal steps_started
            for due_s, calls in schedule:
                steps_started += 1
                if (wait_s := due_s - time.perf_counter()) > 0:
                    await asyncio.sleep(wait_s)
                begins_s = due_s
                for call in calls:
                    await post(call)
                    answered_s = time.perf_counter()
                    latencies_s.append(answered_s - begins_s)
                    begins_s = answered_s

        await asyncio.gather(*map(caller, posters))
        seconds, cpu_s = time.perf_counter() - started_s, time.process_time() - cpu_s
        gc.unfreeze()
    return LoadResult((steps_started,), seconds, build_histogram(latencies_s), cpu_s)
