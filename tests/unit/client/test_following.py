"""Tests the cancellation of the client's event stream."""

import asyncio
from unittest.mock import AsyncMock, Mock

from postingengine.following import _stream_responses
from postingengine.v1.event_pb2 import SubscribeRequest


async def test_event_subscription_is_cancelled_even_if_a_response_arrives_at_the_same_time() -> None:
    response: asyncio.Future[bytes] = asyncio.Future()
    call = Mock(read=Mock(return_value=response))
    responses = _stream_responses(Mock(subscribe=AsyncMock(return_value=call)), SubscribeRequest(), 60)
    reading = asyncio.ensure_future(anext(responses))
    while not call.read.called:
        await asyncio.sleep(0)
    response.set_result(b"")
    reading.cancel()
    await asyncio.wait({reading})
    assert reading.cancelled()
    call.cancel.assert_called_once()
