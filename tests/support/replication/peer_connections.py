"""Both ends of a replica-to-replica connection over real loopback sockets."""

import asyncio

from engine.replication.transport.frames import split_records
from engine.replication.transport.messages import Append, HelloRefusal
from engine.replication.transport.transport import AsyncioTransport, PeerAddress, PeerSecurity
from tests.support.ports import LOOPBACK, free_port
from tests.support.replication.raft_harness import hello


def free_peer() -> PeerAddress:
    return PeerAddress(LOOPBACK, free_port())


class Side:
    """One replica's receiver and handshake, which accepts every peer or refuses every peer with a fixed reason."""

    def __init__(self, name: str, reason: str | None = None) -> None:
        self.name, self.reason = name, reason
        self.peers: list[str] = []
        self.messages: list[tuple[str, object, bytes]] = []
        self.refusals: list[str] = []

    def connected(self, peer):
        self.peers.append(peer)

    def disconnected(self, peer):
        self.peers.remove(peer)

    def receiving(self, peer):
        """Ignore a part of a large message."""

    def drained(self, peer):
        """Do nothing, because these tests do not wait for the send buffer to drain."""

    def received(self, peer, message, payload):
        if isinstance(message, Append):
            split_records(message, payload)
        self.messages.append((peer, message, bytes(payload)))

    def hello(self):
        return hello(self.name)

    def validate_hello(self, greeting):
        return None if self.reason is None else HelloRefusal(self.reason, greeting.incarnation, False)

    def refused(self, peer, refusal):
        self.refusals.append(refusal.reason)


class Pair:
    """Two connected transports, of which `b` dials `a`."""

    def __init__(self, one: Side, other: Side, security: dict[str, PeerSecurity] | None = None) -> None:
        addresses = {name: free_peer() for name in "ab"}
        self.sides = {"a": one, "b": other}
        self.ends = {name: AsyncioTransport(name, addresses, (security or {}).get(name)) for name in "ab"}

    async def __aenter__(self) -> Pair:
        for name, end in self.ends.items():
            await end.start(self.sides[name], self.sides[name])
        return self

    async def __aexit__(self, *_: object) -> None:
        for end in self.ends.values():
            await end.stop()

    async def met(self) -> None:
        await until(lambda: self.sides["a"].peers == ["b"] and self.sides["b"].peers == ["a"])


async def until(condition, seconds: float = 60.0) -> None:
    """Wait for a condition. Raises TimeoutError if it does not hold in time."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.005)
