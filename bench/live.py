"""Generates live posts at a steady rate during a benchmark, timing each from its scheduled start."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

import numpy as np

from apps.bench.scheduler import Scheduler, Start

POSTS_IN_FLIGHT_MAX: Final = 10_000


class LivePost(NamedTuple):
    """Scheduled start and latency of one single payment that is posted at a steady rate alongside a benchmark's main
    load.
    """

    due_s: float
    latency_ms: float


@asynccontextmanager
async def live_posts(pay: Callable[[], Awaitable[object]], rate: int) -> AsyncIterator[list[LivePost]]:
    """Call `pay` `rate` times per second during the block, and yield a list that gains an entry per response."""
    posts: list[LivePost] = []

    async def post(_: None, start: Start) -> None:
        await pay()
        posts.append(LivePost(start.due_s, (time.monotonic() - start.due_s) * 1e3))

    scheduler = Scheduler(POSTS_IN_FLIGHT_MAX)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(scheduler.run(itertools.repeat(None), post, itertools.count(time.monotonic(), 1 / rate)))
        try:
            yield posts
        finally:
            scheduler.stop()


def take_completed(posts: list[LivePost]) -> list[LivePost]:
    """Remove and return the posts that have completed since the previous call."""
    completed_posts = posts[:]
    posts.clear()
    return completed_posts


def latency_metrics(name: str, posts: Sequence[LivePost]) -> dict[str, float]:
    """Return the p50 and p99 latency of the posts, under keys that start with `name`."""
    latencies_ms = [post.latency_ms for post in posts] or [0.0]
    return {
        f"{name}_p50": round(float(np.median(latencies_ms)), 1),
        f"{name}_p99": round(float(np.percentile(latencies_ms, 99)), 1),
    }
