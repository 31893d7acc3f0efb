"""Tests when a slow read makes the client give up its connection."""

import asyncio

import grpc
import pytest

from postingengine.sending.read_batcher import ReadBatcher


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
