"""Test harness that runs a batcher on a scripted log and fails the test if the batcher stops unexpectedly."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from engine.config import LimitsConfig
from engine.exit_codes import EngineStopped
from engine.service.writing.batcher import Batcher
from tests.support.service.scripted_log import ScriptedLog

NOW_NS = 1_700_000_000_000_000_000
SETTLE_TURNS = 5

_failures: list[EngineStopped] = []
"""Fatal batcher errors of the current test.

They are collected here because the event loop would only log an exception raised in a callback.
"""


class BatcherBench:
    """Base harness in which the test acts as the callers and commits log records.

    Subclasses define the requests to post and the responses to return.
    """

    def __init__(self, **limits: int) -> None:
        self.log = ScriptedLog()
        self.loop = asyncio.get_running_loop()
        self.batcher = Batcher(
            self.log,
            LimitsConfig(**limits),
            clock_ns=lambda brought_ns=0: max(NOW_NS, brought_ns),
            loop=self.loop,
            address_of=lambda replica: f"{replica}:1",
            failed=_failures.append,
        )

    async def settle(self) -> None:
        """Run a few iterations of the event loop, so that pending callbacks finish."""
        for _ in range(SETTLE_TURNS):
            await asyncio.sleep(0)


def expected_failures() -> list[EngineStopped]:
    """Return and clear the recorded fatal batcher errors, so that they do not fail the test."""
    taken = _failures.copy()
    _failures.clear()
    return taken


@contextmanager
def no_batcher_fails() -> Iterator[None]:
    """Assert at the end of a test that no batcher reported an unexpected fatal error."""
    _failures.clear()
    yield
    assert expected_failures() == []
