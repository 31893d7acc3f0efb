"""Test harness that runs a pipeline on a scripted log and fails the test if the pipeline stops unexpectedly."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import numpy as np

from engine.config import LimitsConfig
from engine.core.formats.records import RECORD_BYTES, Words
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped
from engine.rpc.faults import Reason, refused
from engine.service.pipeline.capacity import Mask, choose_table_limits
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.pipeline.leader import Pipeline
from tests.support.service.scripted_log import TERM, ScriptedLog

NOW_NS = 1_700_000_000_000_000_000
SETTLE_TURNS = 5

_failures: list[EngineStopped] = []
"""Fatal pipeline errors of the current test.

They are collected here because the event loop would only log an exception raised in a callback.
"""


class PipelineBench:
    """Base harness in which the test acts as the callers and commits log records.

    Subclasses define the requests to post and the responses to return.
    """

    def __init__(self, **limits: int) -> None:
        self.log = ScriptedLog()
        self.loop = asyncio.get_running_loop()
        self.state = state = LedgerState(0)
        self.known_ids = set[int]()
        self.has_buckets, config = False, SimpleNamespace(limits=LimitsConfig(**limits), groups=())
        store = SimpleNamespace(
            map_bytes_max=1 << 40,
            uses_packs=False,
            has_newest_version=False,
            cold=SimpleNamespace(state=SimpleNamespace(end=SimpleNamespace(position=0))),
        )
        with mock.patch("engine.service.pipeline.thawing.SingleTransferCheck"):
            self.pipeline = Pipeline(
                SimpleNamespace(ledger_state=state, store=store, head=SimpleNamespace(term=TERM)),
                self.log,
                config,
                table_limits=choose_table_limits(config.limits, 1 << 40),
                build_applier=lambda *_, **__: SimpleNamespace(prepare=lambda _: None),
                clock_ns=lambda brought_ns=0: max(NOW_NS, brought_ns),
                find_gate_fault=lambda feature: refused(Reason.CALL_UNKNOWN, feature),
                has_buckets=lambda: self.has_buckets,
                on_record=lambda: None,
                address_of=lambda replica: f"{replica}:1",
                failed=_failures.append,
            )
        self.pipeline.table_budget._look_up = self.look_up

    @property
    def waiting_rows(self) -> int:
        return self.pipeline.queues[TRANSFERS].waiting_bytes // RECORD_BYTES

    async def look_up(self, rows: Words) -> Mask:
        """Return which rows have one of `known_ids` in the low word of their id."""
        await asyncio.sleep(0)
        return np.isin(rows[:, 0], list(self.known_ids))

    async def settle(self) -> None:
        """Run a few iterations of the event loop, so that pending callbacks finish."""
        for _ in range(SETTLE_TURNS):
            await asyncio.sleep(0)


def expected_failures() -> list[EngineStopped]:
    """Return and clear the recorded fatal pipeline errors, so that they do not fail the test."""
    taken = _failures.copy()
    _failures.clear()
    return taken


@contextmanager
def no_pipeline_fails() -> Iterator[None]:
    """Assert at the end of a test that no pipeline reported an unexpected fatal error."""
    _failures.clear()
    yield
    assert expected_failures() == []
