"""Tests the queues of the requests of each payment, in virtual time."""

import asyncio

from engine.service.payments.turns import TURN_S_MAX, RequestQueues
from tests.simulation.virtual_loop import VirtualLoop


def test_requests_get_the_turn_in_order_even_if_one_gives_up_and_another_never_ends() -> None:
    queues, order = RequestQueues(), []

    async def run_request(name: bytes, timeout_s: float) -> None:
        try:
            await queues.take(b"payment", name, asyncio.get_running_loop().time() + timeout_s)
        except TimeoutError:
            return
        order.append(name)
        queues.end(b"payment", name)

    async def run_all() -> None:
        assert queues.try_take(b"payment", b"crashed")
        assert queues.try_take(b"other payment", b"unrelated")
        queues.end(b"payment", b"stranger")
        await asyncio.gather(run_request(b"a", 9), run_request(b"impatient", TURN_S_MAX / 2), run_request(b"b", 9))
        assert queues.try_take(b"payment", b"next")

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run_all())
    assert order == [b"a", b"b"]
