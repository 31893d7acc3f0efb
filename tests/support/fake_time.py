"""Lets a test advance or freeze the event loop's clock."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


def let_pass(seconds: float) -> None:
    """Advance the running loop's clock, so that timers due by then fire.

    Other clocks, such as gRPC's, do not change.
    """
    loop = asyncio.get_running_loop()
    before = loop.time
    loop.time = lambda: before() + seconds  # type: ignore[method-assign]


@contextmanager
def standing_still() -> Iterator[None]:
    """Freeze the running loop's clock inside the block, so that no further timer becomes due."""
    loop = asyncio.get_running_loop()
    before, now_s = loop.time, loop.time()
    loop.time = lambda: now_s  # type: ignore[method-assign]
    try:
        yield
    finally:
        loop.time = before  # type: ignore[method-assign]
