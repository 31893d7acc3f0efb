"""Tests which requests of routers share a leader's turn, in virtual time."""

import asyncio

import pytest

from engine.pacing.turns import FULL_BYTES, ROUND_WAIT_S_MAX, RoundTurns, Turns
from tests.simulation.virtual_loop import virtually

TURN_S = 0.004
GAP_S = 0.002


class Request:
    def __init__(self, sender, queued):
        self.sender, self._queued = sender, queued

    def submit(self):
        self._queued.append(self)
        return True


class Leader:
    """A leader that lists the senders of each turn, and responds to them after `TURN_S`."""

    def __init__(self):
        loop, self.turns, self._queued = asyncio.get_running_loop(), [], []
        self.are_commits_slow = False
        self.rounds = RoundTurns(Turns(loop, lambda: self.are_commits_slow), loop, self._wake)

    def _wake(self, *, at_once):
        self.turns.append("".join(request.sender for request in self._queued))
        for request in self._queued:
            asyncio.get_running_loop().call_later(TURN_S, self.rounds.record_response, request)
        self._queued.clear()

    def send(self, sender, size_bytes=128):
        self.rounds.add(sender, Request(sender, self._queued), size_bytes)

    async def run_round(self, senders):
        """Send a request of each sender after a gap, and return the turns that have started by the responses."""
        self.turns = []
        for sender in senders:
            self.send(sender)
            await asyncio.sleep(GAP_S)
        await asyncio.sleep(TURN_S)
        return self.turns


async def start_in_step(senders="ab"):
    leader = Leader()
    for _ in range(20):
        await leader.run_round(senders)
    return leader


@pytest.mark.parametrize("senders", ["ab", "abc"])
def test_routers_that_send_in_every_round_share_each_turn(senders):
    async def run():
        leader = await start_in_step(senders)
        return [await leader.run_round(senders) for _ in range(3)]

    assert virtually(run()) == [[senders]] * 3


def test_single_router_starts_its_turn_before_add_returns():
    async def run():
        leader = await start_in_step("a")
        leader.turns = []
        leader.send("a")
        return list(leader.turns)

    assert virtually(run()) == ["a"]


def test_stalled_router_delays_the_others_once():
    async def run():
        leader = await start_in_step()
        leader.turns = []
        leader.send("a")
        await asyncio.sleep(GAP_S)
        assert leader.turns == []
        await asyncio.sleep(ROUND_WAIT_S_MAX)
        assert leader.turns == ["a"]
        leader.send("a")
        assert leader.turns == ["a", "a"]

    virtually(run())


@pytest.mark.parametrize("reason", ["the other router is idle", "the request is large", "commits are slow"])
def test_request_does_not_wait_if_waiting_gains_nothing(reason):
    async def run():
        leader = await start_in_step()
        leader.turns, leader.are_commits_slow = [], reason == "commits are slow"
        await asyncio.sleep(1 if reason == "the other router is idle" else 0)
        leader.send("a", FULL_BYTES if reason == "the request is large" else 128)
        await asyncio.sleep(GAP_S)
        return leader.turns

    assert virtually(run()) == ["a"]
