"""Tests that reads share batches, while each read keeps its own deadline and its own error. Time is virtual."""

import asyncio
import functools

import pytest

from engine.rpc.faults import CallFailed, Reason, invalid, unavailable
from engine.rpc.grpc.server import REQUEST_BYTES_MAX, CallLimiter, wrap_unary_handler
from engine.rpc.read_batches import queue as queues
from engine.rpc.read_batches.queue import LOOKUPS, DivideBatch, QueueLimits, ReadQueue
from tests.simulation.virtual_loop import virtually


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**arguments):
        virtually(test(**arguments), to_the_end=True)

    return run


class EchoHandler:
    """Responds with each request after a delay, and raises `error` for a batch that contains b"bad"."""

    def __init__(self, delay_s=0.001, error=None):
        self.batches, self.delay_s, self.error = [], delay_s, error

    async def __call__(self, reads):
        self.batches.append([read.request for read in reads])
        await asyncio.sleep(self.delay_s)
        if any(read.request == b"bad" for read in reads):
            raise self.error if len(reads) > 1 else CallFailed(invalid(Reason.REQUEST_INVALID, "bad"))
        for read in reads:
            read.finish(read.request)


async def call(queue, request, *, after_s=0.0, deadline_s=60.0, metadata=()):
    await asyncio.sleep(after_s)
    try:
        return await queue.call(request, deadline_s, metadata)
    except CallFailed as error:
        return error.fault.reason


@in_virtual_time
async def test_reads_that_arrive_during_a_batch_share_the_next_batch():
    queue = ReadQueue(handler := EchoHandler(), LOOKUPS)
    arrivals_s = {b"a": 0, b"b": 0, b"c": 0.0002, b"d": 0.0007}
    results = await asyncio.gather(*(call(queue, request, after_s=at_s) for request, at_s in arrivals_s.items()))
    assert results == list(arrivals_s)
    assert handler.batches == [[b"a", b"b"], [b"c", b"d"]]


@in_virtual_time
async def test_reads_with_different_metadata_do_not_share_a_batch():
    queue = ReadQueue(handler := EchoHandler(), LOOKUPS)
    await asyncio.gather(call(queue, b"a"), call(queue, b"b", metadata=(("time", "1"),)), call(queue, b"c"))
    assert handler.batches == [[b"a", b"c"], [b"b"]]


@in_virtual_time
async def test_slow_batch_of_reads_does_not_block_the_next_batch():
    queue = ReadQueue(EchoHandler(delay_s=0.07), LOOKUPS)
    assert await asyncio.gather(call(queue, b"a"), call(queue, b"b", after_s=0.001, deadline_s=0.09)) == [b"a", b"b"]


@in_virtual_time
async def test_each_read_of_a_batch_keeps_its_own_deadline():
    queue = ReadQueue(EchoHandler(delay_s=2), LOOKUPS)
    results = await asyncio.gather(*(call(queue, b"a", deadline_s=seconds) for seconds in (0.1, 1, 3)))
    assert results == [Reason.DEADLINE_PASSED, Reason.DEADLINE_PASSED, b"a"]


@pytest.mark.parametrize("error", [CallFailed(invalid(Reason.REQUEST_INVALID, "bad")), DivideBatch(), KeyError()])
@in_virtual_time
async def test_failing_read_does_not_fail_the_other_reads_in_its_batch(error):
    queue = ReadQueue(EchoHandler(error=error), LOOKUPS)
    results = await asyncio.gather(*(call(queue, request) for request in (b"a", b"b", b"bad", b"c", b"d")))
    assert results == [b"a", b"b", Reason.REQUEST_INVALID, b"c", b"d"]


@in_virtual_time
async def test_not_leader_error_fails_all_reads_in_a_batch_without_a_retry():
    queue = ReadQueue(handler := EchoHandler(error=CallFailed(unavailable(Reason.NOT_LEADER, ""))), LOOKUPS)
    assert await asyncio.gather(call(queue, b"a"), call(queue, b"bad")) == [Reason.NOT_LEADER] * 2
    assert len(handler.batches) == 1


@in_virtual_time
async def test_slow_reads_release_their_concurrency_slots_and_excess_reads_are_rejected_as_overload():
    queue = ReadQueue(EchoHandler(delay_s=10), QueueLimits(2, 2))
    results = await asyncio.gather(*(call(queue, b"a") for _ in range(20)))
    served_count = results.count(b"a")
    assert 2 < served_count <= 2 + 2 * queues.WAIT_S_MAX / queues.COUNTED_S_MAX
    assert results[served_count:] == [Reason.OVERLOADED] * (20 - served_count)
    assert queue._running_count == 0


@in_virtual_time
async def test_cancelling_a_read_that_runs_separately_from_its_batch_stops_its_work():
    finished = []

    async def work(request, _context):
        await asyncio.sleep(1)
        finished.append(request)
        return request

    queue = ReadQueue(queues.serve_each(work), LOOKUPS)
    cancelled = asyncio.create_task(call(queue, b"a"))
    asyncio.get_running_loop().call_later(0.1, cancelled.cancel)
    assert await call(queue, b"b", after_s=0.01) == b"b"
    assert (finished, queue._running_count) == ([b"b"], 0)


@in_virtual_time
async def test_cancelling_a_read_cancels_its_pending_calls_to_groups():
    results = []
    read = queues.Read(b"", 60, (), lambda *_: None)
    subread = read.add_subread(b"", (), lambda _, result: results.append(result), None)
    subread.continue_with(asyncio.sleep(1, b"late"))
    read.cancel()
    await asyncio.sleep(2)
    assert results == [queues.CALLER_CANCELLED]


async def test_an_oversized_request_is_refused_before_it_is_queued():
    class Context:
        async def abort(self, *_):
            pass

    serve = wrap_unary_handler(ReadQueue(handler := EchoHandler(), LOOKUPS), CallLimiter(1))
    with pytest.raises(CallFailed, match="more than 8,192 KiB: split it"):
        await serve(bytes(REQUEST_BYTES_MAX + 1), Context())
    assert not handler.batches
