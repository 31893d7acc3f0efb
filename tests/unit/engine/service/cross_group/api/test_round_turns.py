"""Tests that a leader joins the rounds of punctual routers, and waits for no other router."""

import asyncio
import random

from engine.service.cross_group.api.round_turns import WAIT_S, WAIT_S_MAX, RoundTurns
from tests.support.router.fake_router import run


class Leader:
    """Responds to the requests of each turn at once, and records how long each request has waited."""

    def __init__(self):
        self.loop, self.turns = asyncio.get_running_loop(), RoundTurns(self._submit)
        self.sizes, self.waits_s = [], []

    def _submit(self, requests):
        self.sizes.append(len(requests))
        for sent_s, response in requests:
            self.waits_s.append(self.loop.time() - sent_s)
            self.turns.record_response()
            response.set_result(None)

    async def send_rounds(self, router, pauses_s):
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s)
            self.turns.add(router, (self.loop.time(), response := self.loop.create_future()))
            await response


def test_busy_routers_fall_into_step_and_a_stopped_router_delays_the_others_once():
    async def work():
        leader = Leader()
        pauses_s = {"a": 0.002, "b": 0.0025, "c": 0.003}
        await asyncio.gather(*(leader.send_rounds(router, [pause_s] * 40) for router, pause_s in pauses_s.items()))
        assert leader.sizes.count(3) >= 25 and max(leader.waits_s) <= WAIT_S_MAX
        await asyncio.gather(*(leader.send_rounds(router, [pause_s] * 9) for router, pause_s in pauses_s.items()))
        leader.waits_s.clear()
        await leader.send_rounds("a", [0.002] * 10)
        assert 0 < leader.waits_s[0] <= WAIT_S * 1.01 and not any(leader.waits_s[1:])

    run(work())


def test_single_router_and_routers_that_send_rarely_never_wait():
    async def work():
        leader, rng = Leader(), random.Random(1)
        await leader.send_rounds("a", [0.001] * 20)
        payments = [[pause_s for _ in range(30) for pause_s in (rng.uniform(0, 0.2), 0.001, 0.001)] for _ in "ab"]
        await asyncio.gather(*map(leader.send_rounds, "ab", payments))
        assert not any(leader.waits_s)

    run(work())


def test_responses_to_other_requests_extend_a_wait_only_up_to_its_limit():
    async def work():
        leader = Leader()
        await asyncio.gather(leader.send_rounds("a", [0.002] * 20), leader.send_rounds("b", [0.002] * 20))
        request = asyncio.create_task(leader.send_rounds("a", [0]))
        while not request.done():
            await asyncio.sleep(WAIT_S / 2)
            leader.turns.record_response()
        assert WAIT_S < leader.waits_s[-1] <= WAIT_S_MAX * 1.01

    run(work())
