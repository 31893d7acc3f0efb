"""Tests when a slow read makes the client give up its connection."""

import asyncio

import grpc
import pytest

from postingengine.common.read_frames import HEARTBEAT
from postingengine.sending.read_batcher import ReadBatcher
from tests.support.fake_time import let_pass, standing_still


@pytest.mark.parametrize("has_post_response", [False, True])
def test_read_timeout_ends_a_routers_connection_only_if_posts_get_no_response_either(has_post_response):
    async def work():
        ends = []
        reads = ReadBatcher(lambda _: None, lambda: ends.append(True), 0, expects_heartbeats=False)
        read = reads.read(0, b"", asyncio.get_running_loop().time())
        await asyncio.sleep(0)
        if has_post_response:
            reads.note_post_response()
        assert (await read).code == grpc.StatusCode.DEADLINE_EXCEEDED
        assert bool(ends) != has_post_response

    asyncio.run(work())


@pytest.mark.parametrize("responds", [True, False])
async def test_blocked_event_loop_is_not_mistaken_for_an_unresponsive_leader(responds):
    ends = []
    with standing_still():
        reads = ReadBatcher(lambda _: None, lambda: ends.append(True), 10, expects_heartbeats=True)
        reads.read(0, b"", asyncio.get_running_loop().time() + 3600)
        for pause_s in (0, 60, 4):
            await pass_time(pause_s)
        assert not ends
        if responds:
            reads.receive(HEARTBEAT)
        await pass_time(2)
        assert bool(ends) != responds
        reads.close()


async def pass_time(seconds):
    let_pass(seconds)
    for _ in range(3):
        await asyncio.sleep(0)
