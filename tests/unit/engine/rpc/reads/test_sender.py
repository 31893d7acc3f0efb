"""Only a bounded number of reads wait for a group that is down."""

import asyncio
import time
from math import inf

import pytest

from engine.rpc.group_client import GroupClient
from engine.rpc.reads.queue import Read
from engine.rpc.reads.sender import DOWN_GROUP_READS_MAX
from postingengine.wire import GET_ACCOUNTS


@pytest.fixture
async def group(monkeypatch):
    """Return the client of a group whose reads wait until the test sets `group.may_respond`."""
    group = GroupClient(1, ["127.0.0.1:1"])
    group.may_respond = asyncio.Event()

    async def respond(*_):
        await group.may_respond.wait()
        return b"response"

    monkeypatch.setattr(group, "repeat_read", respond)
    yield group
    await group.close()


def submit(group, count):
    results = [asyncio.get_running_loop().create_future() for _ in range(count)]
    reads = [Read(b"", inf, (), lambda read, result: read.tag.set_result(result), future) for future in results]
    group.reads.submit(GET_ACCOUNTS, reads)
    return results


async def test_excess_reads_for_a_group_that_is_down_fail_at_once_until_waiting_reads_finish(group):
    group.responsiveness.record_timeout(time.monotonic() - 60)
    *waiting, excess = submit(group, DOWN_GROUP_READS_MAX - 1) + submit(group, 2)
    fault = excess.result()
    assert (fault.reason, fault.group, fault.retry_after_ms) == ("GROUP_UNREACHABLE", 1, 500)
    group.may_respond.set()
    assert set(await asyncio.gather(*waiting)) == {b"response"}
    assert set(await asyncio.gather(*submit(group, DOWN_GROUP_READS_MAX))) == {b"response"}


async def test_reads_are_not_limited_after_the_group_has_responded_again(group):
    group.responsiveness.record_timeout(time.monotonic() - 60)
    group.responsiveness.record_response()
    group.may_respond.set()
    assert set(await asyncio.gather(*submit(group, 2 * DOWN_GROUP_READS_MAX))) == {b"response"}
