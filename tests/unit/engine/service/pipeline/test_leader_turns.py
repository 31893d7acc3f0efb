"""Tests that a leader's turns put the posts of all senders into one record, and limit each sender's wait."""

import asyncio
from collections.abc import AsyncIterator

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.messages.texts import NO_TEXTS
from engine.pacing import turns
from engine.pacing.turns import SLOW_COMMIT_S
from engine.rpc.read_batches.queue import LOOKUPS, Read, ReadQueue
from engine.service.applying.applier import RecordResults
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.pipeline.transfers import wrap_rows
from engine.service.pipeline.write import Caller
from tests.support.fake_time import let_pass, standing_still
from tests.support.service.pipeline_harness import PipelineBench
from tests.support.service.scripted_log import TERM

pytestmark = pytest.mark.usefixtures("no_failures")
TURN_S = 0.8 * SLOW_COMMIT_S
"""The time from a record's proposal to its response. It is too short to make the pipeline pipeline its records."""


@pytest.fixture(autouse=True)
async def still() -> AsyncIterator[None]:
    with standing_still():
        yield


class Post:
    """One row that waits for its turn."""

    packed = bytes(128)

    def __init__(self, bench, sender, **options):
        self.bench, self.caller, self.deadline_s = bench, Caller(sender, 1, **options), bench.loop.time() + 60
        self.began_s = bench.pipeline.turns.begin_post(sender)

    def submit(self, valid_rows, amount_readers):
        write = wrap_rows(TRANSFERS, self.packed, self.caller, self.deadline_s, NO_TEXTS)
        write.on_end = self.on_end
        self.bench.pipeline.admit(write)
        self.bench.pipeline.wake(at_once=False)

    def on_end(self, write):
        let_pass(self.bench.response_s)
        self.bench.pipeline.turns.end_post(self.caller.identity, self.began_s, self.bench.reported_rows)


class Bench(PipelineBench):
    response_s, reported_rows = 0.0, 1

    def __init__(self):
        super().__init__()
        self.read_batches = []
        self.reads = ReadQueue(self.serve, LOOKUPS, turns=self.pipeline.turns)

    async def serve(self, reads):
        self.read_batches.append([read.request.decode() for read in reads])
        for read in reads:
            read.finish(b"")

    async def post(self, senders, **options):
        for sender in senders:
            self.pipeline.post_in_turn(Post(self, sender, **options))
            await self.settle()

    async def read(self, sender, count=1):
        self.pipeline.turns.record_request(sender)
        self.reads.submit([Read(sender.encode(), self.loop.time() + 60, (), lambda *_: None) for _ in range(count)])
        await self.settle()

    async def wait(self, seconds):
        let_pass(seconds)
        await self.settle()

    async def commit(self, duration_s=TURN_S):
        """Commit the oldest record, and return its senders."""
        let_pass(duration_s)
        index, record = self.log.commit_next()
        results = np.zeros(len(record.rows), RESULT_DTYPE)
        results["outcome"] = 1
        self.pipeline.respond([RecordResults(index, TERM, results)])
        await self.settle()
        return "".join(caller.identity for caller in record.callers)

    def list_record_sizes(self):
        return [len(record.rows) for record in self.log.records()]


async def start_in_step(senders="ab"):
    """Return a bench whose senders started at different times, and have just received the response to one record."""
    bench = Bench()
    await bench.post(senders)
    for _ in range(12):
        await bench.post(await bench.commit())
    assert sorted(await bench.commit()) == sorted(senders)
    return bench


async def test_senders_that_return_promptly_share_one_record_under_their_own_names():
    bench = await start_in_step()
    await bench.post("a")
    assert bench.list_record_sizes() == []
    await bench.post("b")
    assert await bench.commit() == "ab"


async def test_single_sender_never_waits():
    bench = Bench()
    for _ in range(8):
        await bench.post("a")
        assert await bench.commit() == "a"
        assert not bench.pipeline.turns.is_awaiting_senders()


async def test_turn_waits_for_a_silent_sender_for_half_a_turn_and_only_once():
    bench = await start_in_step()
    await bench.post("a")
    await bench.wait(0.4 * TURN_S)
    assert bench.list_record_sizes() == []
    await bench.wait(0.2 * TURN_S)
    assert await bench.commit() == "a"
    await bench.post("a")
    assert bench.list_record_sizes() == [1]


async def test_turn_waits_for_senders_of_batches_for_a_whole_turn():
    bench = await start_in_step()
    await bench.post("ab")
    bench.reported_rows = 50
    await bench.commit()
    await bench.post("a")
    await bench.wait(0.8 * TURN_S)
    assert bench.list_record_sizes() == []
    await bench.wait(0.4 * TURN_S)
    assert bench.list_record_sizes() == [1]


async def test_sender_that_the_busy_leader_has_not_read_yet_still_falls_into_step():
    bench, senders = Bench(), "a"
    for number in range(12):
        await bench.post(senders)
        if not bench.list_record_sizes():
            break
        await bench.commit(TURN_S)
        senders = "ba"[number % 2]
    await bench.post("ab".replace(senders, ""))
    assert sorted(await bench.commit()) == ["a", "b"]


async def test_wait_after_a_very_slow_record_is_bounded():
    bench = await start_in_step()
    await bench.post("ab")
    await bench.commit(5.0)
    await bench.post("a")
    assert bench.list_record_sizes() == []
    await bench.wait(1.01 * turns.WAIT_S_MAX)
    assert bench.list_record_sizes() == [1]


async def test_slow_senders_are_not_awaited():
    bench = Bench()
    await bench.post("ab")
    for _ in range(8):
        sender = await bench.commit()
        assert bench.list_record_sizes() == [1]
        await bench.wait(3 * TURN_S)
        await bench.post(sender)


async def test_turn_starts_without_the_last_of_many_senders():
    bench = await start_in_step("abcd")
    await bench.post("abcdefghij")
    for _ in range(12):
        senders = await bench.commit()
        await bench.post(senders[:-1])
        has_started = bench.list_record_sizes() != []
        await bench.post(senders[-1])
    assert has_started and len(senders) >= 8


async def test_reads_of_all_senders_share_a_batch_and_count_as_their_return():
    bench = await start_in_step()
    await bench.read("a")
    assert bench.read_batches == []
    await bench.read("b")
    assert bench.read_batches == [["a", "b"]]
    await bench.post("c")
    assert bench.list_record_sizes() == [1]


async def test_full_batch_of_reads_and_a_routers_part_do_not_wait():
    bench = await start_in_step()
    await bench.read("a", LOOKUPS.batch_reads_max)
    assert len(bench.read_batches) == 1

    bench = await start_in_step()
    Post(bench, "r", never_waits=True).submit(b"", [])
    await bench.settle()
    assert bench.list_record_sizes() == [1]


async def test_time_spent_sending_responses_does_not_use_up_the_wait():
    bench = await start_in_step()
    await bench.post("ab")
    bench.response_s = TURN_S
    await bench.commit()
    await bench.post("a")
    assert bench.list_record_sizes() == []


async def test_failed_step_does_not_stop_the_other_steps_of_a_turn():
    bench, errors = Bench(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, details: errors.append(details["exception"]))
    bench.pipeline.turns.request_reads(lambda: 1 / 0)
    await bench.post("a")
    assert bench.list_record_sizes() == [1] and [type(error) for error in errors] == [ZeroDivisionError]
