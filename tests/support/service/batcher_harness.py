"""Test harness that runs a batcher on a scripted log and fails the test if the batcher stops unexpectedly."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from engine.config import LimitsConfig
from engine.core.formats.records import Words
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped
from engine.service.pipeline.batcher import Batcher
from engine.service.pipeline.own_ids import require_own_ids
from engine.service.pipeline.table_budget import TableBudget
from engine.service.pipeline.table_limits import choose_table_limits
from engine.service.pipeline.table_needs import Mask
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
        self.state = state = LedgerState(0)
        self.known_ids = set[int]()
        self.batcher = Batcher(
            self.log,
            LimitsConfig(**limits),
            table_budget=TableBudget(choose_table_limits(LimitsConfig(**limits), 1 << 40), lambda: state, self.look_up),
            require_own_ids=lambda request: require_own_ids(request, state),
            clock_ns=lambda brought_ns=0: max(NOW_NS, brought_ns),
            loop=self.loop,
            address_of=lambda replica: f"{replica}:1",
            failed=_failures.append,
        )

    async def look_up(self, rows: Words) -> Mask:
        """Return which rows have one of `known_ids` in the low word of their id."""
        await asyncio.sleep(0)
        return np.isin(rows[:, 0], list(self.known_ids))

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
