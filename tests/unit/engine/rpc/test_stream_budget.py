"""Tests that the event streams of a process share one bound on memory."""

from contextlib import ExitStack

from engine.rpc.stream_budget import SHARE_BYTES_MAX, SHARE_BYTES_MIN, STREAM_BYTES_MAX, StreamBudget, StreamShare


async def test_streams_that_stall_one_after_another_stay_within_the_budget() -> None:
    budget, stream_count = StreamBudget(), 4096
    with ExitStack() as stalled:
        for _ in range(stream_count):
            share = StreamShare(budget)
            stalled.callback(share.close)
            stalled.enter_context(share.hold(share.bytes_max))
        assert budget.unsent_bytes <= STREAM_BYTES_MAX + stream_count * SHARE_BYTES_MIN
        assert StreamShare(budget).bytes_max == SHARE_BYTES_MIN
    assert (budget.unsent_bytes, StreamShare(budget).bytes_max) == (0, SHARE_BYTES_MAX)


async def test_idle_streams_do_not_shrink_the_responses_of_a_busy_stream() -> None:
    budget = StreamBudget()
    busy, *idle = (StreamShare(budget) for _ in range(256))
    with busy.hold(busy.bytes_max), idle[0].hold(20):
        pass
    assert (busy.bytes_max, idle[0].bytes_max) == (SHARE_BYTES_MAX, STREAM_BYTES_MAX // 512)
