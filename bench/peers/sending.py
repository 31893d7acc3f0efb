"""Runs concurrent callers on one event loop, as an asyncio service would."""

import asyncio
import gc
import time

from bench.peers.mixes import Mix
from bench.peers.pace import Pace, Sent, histogram
from bench.peers.peer import Peer, Poster
from engine.core.records import Words


async def send(peer: Peer, mix: Mix, words: Words, pace: Pace) -> Sent:
    """Post the transfers in order until time runs out. Raise `NotPosted` if one is refused."""
    steps = [tuple(map(peer.prepared, calls)) for calls in mix.steps(words)]
    latencies_s: list[float] = []
    steps_started = 0
    async with peer.callers(mix.callers) as posters:
        gc.collect()
        # Garbage collection can pause this process for over 50 ms, which would count as server latency.
        gc.freeze()
        cpu_s, started_s = time.process_time(), time.perf_counter()
        waiting = pace.timely(started_s, steps)

        async def caller(post: Poster) -> None:
            nonlocal steps_started
            for due_s, calls in waiting:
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
    return Sent((steps_started,), seconds, histogram(latencies_s), cpu_s)
