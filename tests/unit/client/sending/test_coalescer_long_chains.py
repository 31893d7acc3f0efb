"""Tests that the attempts of a long chain get enough time for the whole chain."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import grpc

from postingengine import Transfer, new_id
from postingengine.common.faults import ErrorStatus
from postingengine.common.transfers import pack_transfer
from postingengine.sending.coalescer import Coalescer
from postingengine.sending.stream import AttemptFailed


async def test_each_attempt_of_a_long_chain_has_a_longer_timeout():
    codes = [grpc.StatusCode.DEADLINE_EXCEEDED] * 2 + [grpc.StatusCode.UNIMPLEMENTED]
    endpoint = MagicMock(post=AsyncMock(side_effect=[AttemptFailed(ErrorStatus(code, "failed")) for code in codes]))
    coalescer = Coalescer(MagicMock(__len__=lambda _: 1, choose=lambda **_: endpoint))
    *legs, last_leg = (Transfer(new_id(), new_id(), 1, 1) for _ in range(1000))
    records = [pack_transfer(leg, 1) for leg in (*map(Transfer.linked, legs), last_leg)]
    loop = asyncio.get_running_loop()
    waiters = [loop.create_future() for _ in records]
    coalescer.submit_chain(records, waiters, loop.time() + 600)
    await asyncio.gather(*waiters, return_exceptions=True)
    assert [call.args[1] for call in endpoint.post.await_args_list] == [4, 5, 6]
