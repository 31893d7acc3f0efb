"""The client leaves a hung router, even if its other calls succeed or its callers give up before their timeouts."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from postingengine.common.read_frames import READS_KEY, decode_requests, encode_results
from postingengine.common.wire import GET_ACCOUNTS
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.stream import PostingStream
from postingengine.wire import ACCEPTS, ACCEPTS_KEY
from tests.simulation.virtual_loop import virtually

HEALTHY = b"a read that gets a response"


class StreamCall:
    """A stream that responds only to the read `HEALTHY`."""

    def __init__(self):
        self._responses = asyncio.Queue()
        self.read, self.cancel = self._responses.get, lambda: None

    async def initial_metadata(self):
        return (READS_KEY, "1"), (ACCEPTS_KEY, ACCEPTS)

    async def write(self, frame):
        if HEALTHY in frame:
            self._responses.put_nowait(encode_results([decode_requests(frame).first_number], [b""]))


async def give_up_on(call, timeout_s=0.5):
    with suppress(TimeoutError):
        await asyncio.wait_for(call, timeout_s)


@pytest.mark.parametrize("callers_timeout_s", [0.5, 10])
@pytest.mark.parametrize("is_hung", [True, False])
def test_read_stream_is_closed_after_a_timeout_only_if_it_is_silent(is_hung, callers_timeout_s):
    async def scenario():
        stream = PostingStream(StreamCall(), is_read_only=True)
        await asyncio.sleep(0.1)
        slow_read = asyncio.create_task(give_up_on(stream.reads.read(0, b"", 3), callers_timeout_s))
        await asyncio.sleep(1)
        if not is_hung:
            await stream.reads.read(0, HEALTHY, 3)
        await asyncio.gather(slow_read, asyncio.sleep(3))
        assert stream.is_ready != is_hung
        await stream.close()

    virtually(scenario())


def test_posting_stream_ends_if_its_callers_keep_giving_up():
    async def scenario():
        stream, states = PostingStream(StreamCall()), []
        await stream.opened.wait()
        for _ in range(2):
            await give_up_on(stream.post(b"", 10), 2)
            states.append(stream.is_ready)
        await stream.close()
        return states

    assert virtually(scenario()) == [True, False]


@pytest.mark.parametrize("is_hung", [True, False])
def test_channel_is_replaced_if_its_callers_keep_giving_up_without_any_response(is_hung):
    async def scenario():
        endpoint = Endpoint("127.0.0.1:1", None)
        endpoint._method = lambda _: lambda request, **_: asyncio.sleep(0.01 if request == HEALTHY else 10)
        endpoint._open, endpoint._replace_channel = mock.Mock(), mock.Mock()
        for request in 4 * (b"", b"", b"" if is_hung else HEALTHY):
            await give_up_on(endpoint.call(GET_ACCOUNTS, request, 10))
        return endpoint._replace_channel.called

    assert virtually(scenario()) == is_hung
