"""Tests that a replica dials a peer until exactly one connection exists, even if the event loop is slow."""

import asyncio
from collections.abc import Callable

import pytest

from engine.replication.transport import transport
from engine.replication.transport.connection import PeerConnection
from engine.replication.transport.transport import AsyncioTransport
from tests.support.fake_time import let_pass
from tests.support.replication.peer_connections import Pair, Side, free_peer

STEADY_S = 1.0


class CountingSide(Side):
    """Counts how often a peer came."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.came = 0

    def connected(self, peer: str) -> None:
        super().connected(peer)
        self.came += 1


@pytest.fixture
def slow_first_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the loop stand still once, just after the first dialled socket has opened, past the dial's deadline."""
    monkeypatch.setattr(transport, "DIAL_S_MAX", 10.0)  # later dials have the time that they need
    made: Callable[[PeerConnection, asyncio.BaseTransport], None] = PeerConnection.connection_made
    stood_still: list[bool] = []

    def slow(connection: PeerConnection, socket: asyncio.BaseTransport) -> None:
        made(connection, socket)
        if connection.dialled is not None and not stood_still:
            stood_still.append(True)
            let_pass(11)

    monkeypatch.setattr(PeerConnection, "connection_made", slow)


async def test_dial_abandoned_after_connecting_leaves_one_stable_connection(
    slow_first_dial: None,
) -> None:
    one, other = CountingSide("a"), CountingSide("b")
    async with Pair(one, other) as pair:
        await pair.met()
        await asyncio.sleep(STEADY_S)
        assert one.peers == ["b"]
        assert other.peers == ["a"]
        assert one.came <= 3
        assert other.came <= 3


async def test_transport_reconnects_if_a_connection_is_lost_before_the_connect_call_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made, lost = PeerConnection.connection_made, list[bool]()

    def lose_the_first(connection: PeerConnection, socket: asyncio.BaseTransport) -> None:
        made(connection, socket)
        if connection.dialled is not None and not lost:
            lost.append(True)
            connection.abort()

    monkeypatch.setattr(PeerConnection, "connection_made", lose_the_first)
    async with Pair(CountingSide("a"), CountingSide("b")) as pair:
        await pair.met()
        assert lost


async def test_transport_does_not_keep_reconnecting_after_a_new_connection_replaces_the_old_one() -> None:
    one, other = CountingSide("a"), CountingSide("b")
    async with Pair(one, other) as pair:
        await pair.met()
        before = pair.ends["b"]._connections["a"]
        await asyncio.get_running_loop().create_connection(
            lambda: PeerConnection(pair.ends["b"], "a"), *pair.ends["b"]._addresses["a"]
        )
        await asyncio.sleep(STEADY_S)
        assert one.peers == ["b"]
        assert other.peers == ["a"]
        assert pair.ends["b"]._connections["a"] is not before
        assert other.came <= 3


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("moved", ["a", "b"])
async def test_replica_with_a_new_address_reconnects_to_a_peer_with_the_old_config(moved: str) -> None:
    sides = {"a": CountingSide("a"), "b": CountingSide("b")}
    async with Pair(sides["a"], sides["b"]) as pair:
        await pair.met()
        await pair.ends[moved].stop()
        addresses = {**pair.ends[moved]._addresses, moved: free_peer()}
        pair.ends[moved] = AsyncioTransport(moved, addresses)
        await pair.ends[moved].start(sides[moved], sides[moved])
        await pair.met()
