"""Tests that the batcher waits briefly for callers that resend immediately, so that they share log records."""

import asyncio
from collections.abc import AsyncIterator

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.rpc.messages.texts import NO_TEXTS
from engine.service.writing.request_queue import SLOW_COMMIT_S
from engine.service.writing.submission import Caller, RecordResults, SingleSubmission
from tests.support.fake_time import let_pass, standing_still
from tests.support.service.batcher_harness import BatcherBench
from tests.support.service.scripted_log import TERM

pytestmark = pytest.mark.usefixtures("no_failures")
TOOK_S = 0.8 * SLOW_COMMIT_S
"""The time from a record's proposal to its response. It is too short to make the batcher pipeline its records."""
ROUNDS = 12


@pytest.fixture(autouse=True)
async def still() -> AsyncIterator[None]:
    with standing_still():
        yield


class Bench(BatcherBench):
    """Two callers, one row each."""

    def __init__(self) -> None:
        super().__init__()
        self.tasks: set[asyncio.Task[object]] = set()

    async def post(self, row_count: int = 1) -> None:
        """Let a caller post, whoever it is."""
        words = np.zeros((row_count, 16), np.uint64)
        task: asyncio.Task[object] = self.loop.create_task(
            self.batcher.post(words, Caller("me", 1), self.loop.time() + 60)
        )
        self.tasks.add(task)
        await self.settle()

    async def answer(self) -> int:
        """Answer the only record on its way once it took its time; return how many rows it had."""
        let_pass(TOOK_S)
        index, record = self.log.commit_next()
        results = np.zeros(len(record.rows), RESULT_DTYPE)
        results["outcome"] = 1
        self.batcher.deliver_results([RecordResults(index, TERM, results)])
        await self.settle()
        return len(record.rows)

    def on_their_way(self) -> list[int]:
        """Return how many rows each record has that is proposed and not answered."""
        return [len(record.rows) for record in self.log.records()]


async def used_to_callers_who_return() -> Bench:
    """Return a bench with a record on its way, and another caller who waits."""
    bench = Bench()
    await bench.post()
    await bench.post()
    for _ in range(ROUNDS):
        for _ in range(await bench.answer()):
            await bench.post()
    return bench


async def test_batcher_waits_for_callers_that_usually_post_again_immediately() -> None:
    bench = await used_to_callers_who_return()
    assert bench.on_their_way() == [2]
    assert await bench.answer() == 2
    await bench.post()
    assert bench.on_their_way() == []
    await bench.post()
    assert bench.on_their_way() == [2]


async def test_batching_delay_is_at_most_half_the_previous_record_latency() -> None:
    bench = await used_to_callers_who_return()
    await bench.answer()
    await bench.post()
    let_pass(TOOK_S * 0.4)
    await bench.settle()
    assert bench.on_their_way() == []
    let_pass(TOOK_S * 0.2)
    await bench.settle()
    assert bench.on_their_way() == [1]


async def test_batching_delay_after_a_record_of_several_batches_is_at_most_its_whole_latency():
    bench = Bench()
    await bench.post(100)
    await bench.post(100)
    for _ in range(ROUNDS):
        for _ in range(await bench.answer() // 100):
            await bench.post(100)
    assert await bench.answer() == 200
    await bench.post(100)
    let_pass(TOOK_S * 0.9)
    await bench.settle()
    assert bench.on_their_way() == []
    let_pass(TOOK_S * 0.2)
    await bench.settle()
    assert bench.on_their_way() == [100]


async def test_batcher_does_not_wait_for_slow_callers() -> None:
    bench = Bench()
    await bench.post()
    for _ in range(ROUNDS):
        let_pass(2 * TOOK_S)
        await bench.post()
        await bench.answer()
        assert bench.on_their_way() == [1]


class SlowlyAnsweredPost(SingleSubmission):
    """A single post whose response takes as long to write as its record took to replicate."""

    packed, caller = bytes(128), Caller("me", 1)

    def __init__(self, deadline_s):
        self.deadline_s = deadline_s

    def on_end(self, fault):
        let_pass(TOOK_S)


async def test_time_spent_sending_responses_does_not_count_against_the_batching_delay():
    bench = Bench()
    answered_count = 2
    for _ in range(ROUNDS):
        for _ in range(answered_count):
            bench.batcher.post_single(SlowlyAnsweredPost(bench.loop.time() + 60), NO_TEXTS)
            await bench.settle()
        answered_count = await bench.answer()
    assert answered_count == 2
