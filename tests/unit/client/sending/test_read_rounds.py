"""Tests that the reads for several leaders leave together, and that no slow leader sets their pace."""

import asyncio
from math import inf

import pytest

from postingengine.read_frames import decode_requests, encode_results
from postingengine.sending import read_rounds
from postingengine.sending.read_batcher import ReadBatcher


class Leader:
    """A connection whose frames are answered when the test says so."""

    def __init__(self, rounds: read_rounds.ReadRounds) -> None:
        self.frames = list[bytes]()
        self._batcher = ReadBatcher(self.frames.append, lambda: None, inf, expects_heartbeats=False)
        self._batcher.rounds = rounds

    async def read(self, count: int, timeout_s: float = 600) -> None:
        for _ in range(count):
            self._batcher.read(0, b"request", asyncio.get_running_loop().time() + timeout_s)
        await asyncio.sleep(0)

    async def respond(self) -> None:
        _, first, _, requests = decode_requests(self.frames[-1])
        self._batcher.receive(encode_results(range(first, first + len(requests)), requests))
        await asyncio.sleep(0)

    def list_sizes(self) -> list[int]:
        return [len(decode_requests(frame)[3]) for frame in self.frames]


@pytest.fixture
async def leaders(monkeypatch) -> tuple[Leader, Leader]:
    """Return two leaders that have one round of three reads each in flight."""
    monkeypatch.setattr(read_rounds, "WAIT_S_MIN", 60)
    monkeypatch.setattr(read_rounds, "WAIT_S_MAX", 60)
    first, second = Leader(rounds := read_rounds.ReadRounds()), Leader(rounds)
    await asyncio.gather(first.read(3), second.read(3))
    await asyncio.sleep(0)
    return first, second


async def test_new_reads_share_a_frame_after_every_leader_has_responded(leaders) -> None:
    first, second = leaders
    await first.respond()
    await first.read(2)
    await first.read(1)
    assert first.list_sizes() == [3]
    await second.respond()
    assert first.list_sizes() == [3, 3]


async def test_few_reads_and_reads_near_their_deadline_do_not_wait(leaders) -> None:
    first, _ = leaders
    await first.respond()
    await first.read(1)
    assert first.list_sizes() == [3, 1]
    await first.read(9, timeout_s=30)
    assert first.list_sizes() == [3, 1, 9]


async def test_leader_that_outlasts_its_round_does_not_delay_the_next(leaders) -> None:
    first, slow = leaders
    await first.respond()
    await asyncio.gather(first.read(5), slow.read(5))
    first._batcher.rounds._start_round()  # The timer does this.
    await first.respond()
    await first.read(5)
    assert first.list_sizes() == [3, 5, 5]
