"""Replaces the clocks of production modules with the event loop's virtual time during a simulation."""

import asyncio
import importlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

BEGIN_NS = 1_700_000_000_000_000_000
CLOCKED = (
    "router.split.buckets",
    "router.request_context",
    "router.posting.pipeline",
    "router.posting.local_posts",
    "router.post_handlers",
    "engine.rpc.groups.group_client",
    "engine.reading.home_records",
    "engine.service.resharding.journal_copy",
    "engine.service.resharding.peer_clients",
    "engine.service.reading.open_list",
    "engine.settings.days",
    "engine.settings.books",
    "engine.settings.report_days",
)
"""The modules that read the `time` module directly."""


class VirtualClock:
    """A replacement for the `time` module that reads the event loop's clock."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def monotonic(self) -> float:
        return self._loop.time()

    def time_ns(self) -> int:
        return BEGIN_NS + int(self._loop.time() * 1e9)


@contextmanager
def virtual_time(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Make the production modules use the loop's virtual time inside the block."""
    clock = VirtualClock(loop)
    with ExitStack() as patches:
        for name in CLOCKED:
            patches.enter_context(mock.patch.object(importlib.import_module(name), "time", clock))
        yield
