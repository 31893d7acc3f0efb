"""Tests that callers' binary transport connections have bounded resources and follow the same rules as gRPC."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import msgspec
import pytest

from engine.config import PlainTextMode, SecurityConfig, split_address
from engine.rpc.grpc.server import CallLimiter, Context, wrap_stream_handler
from engine.rpc.streams import NumberedBatch, Streams
from engine.rpc.tcp_transport.caller_connections import (
    CLIENT_GREETING_GROUP,
    MESSAGE_BYTES_MAX,
    QUEUED_MESSAGES_MAX,
    RECEIVE_BYTES,
    ClientTransportServer,
)
from engine.rpc.tcp_transport.frames import encode_greeting
from postingengine import Client, NotAllowed
from postingengine.sending.link import BinaryConnection
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from postingengine.v1.posting_service_pb2 import StreamTransfersRequest
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured, shop

CLUSTER = "0a" * 16
IN_FLIGHT_MAX = 4
ANSWER = bytes(10_000)
WAIT_S_MAX = 20.0


class Served:
    """Links to a stream that answers at length."""

    def __init__(self) -> None:
        self.address = free_address()
        self.posted = 0
        self.streams = Streams(CallLimiter(100), IN_FLIGHT_MAX)
        handler = grpc.stream_stream_rpc_method_handler(wrap_stream_handler(self.serve))
        self.links = ClientTransportServer(self.address, CLUSTER, handler, None)

    async def serve(self, context: Context) -> None:
        await self.streams.serve(context, self.post)

    async def post(self, _: NumberedBatch) -> bytes:
        self.posted += 1
        return ANSWER


class Caller:
    """One connection, frame by frame."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def send(self, *messages: bytes) -> None:
        for message in messages:
            self.writer.write(struct.pack("<I", len(message)) + message)

    async def receive(self) -> bytes:
        (size,) = struct.unpack("<I", await self.reader.readexactly(4))
        return await self.reader.readexactly(size)

    async def ended(self) -> bool:
        """Whether the server ended the connection, whatever it sent before."""
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                while await self.reader.read(1 << 16):
                    pass
        except ConnectionError:
            pass
        return True


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    made = Served()
    await made.links.start()
    async with asyncio.timeout(2 * WAIT_S_MAX):
        yield made
    made.streams.end()
    await made.links.stop(0)


@asynccontextmanager
async def calling(served: Served, says: bytes | None = None) -> AsyncIterator[Caller]:
    reader, writer = await asyncio.open_connection(*split_address(served.address), limit=1 << 12)
    greets = encode_greeting(CLUSTER, CLIENT_GREETING_GROUP)
    try:
        assert await reader.readexactly(len(greets)) == greets
        writer.write(greets if says is None else says)
        yield Caller(reader, writer)
    finally:
        writer.transport.abort()


def batch(number: int, size: int = 0) -> bytes:
    return StreamTransfersRequest(batch_number=number, batch={"packed": bytes(size)}).SerializeToString()


async def test_caller_that_reads_no_responses_is_throttled_without_blocking_others(served: Served) -> None:
    count = 2000
    async with calling(served) as caller:
        caller.send(*(batch(number, 8 << 10) for number in range(1, count + 1)))
        seen = -1
        while served.posted != seen:  # until it stands still
            seen = served.posted
            await asyncio.sleep(0.2)
        assert 0 < seen < count
        (link,) = served.links.links
        assert (
            len(link._streams[served.links.serve]._messages) <= QUEUED_MESSAGES_MAX + 1
        )  # the rest waits at the caller's
        async with calling(served) as other:
            other.send(batch(1))
            assert ANSWER in await other.receive()
        for _ in range(count):
            assert ANSWER in await caller.receive()
        assert served.posted == count + 1


@pytest.mark.parametrize(
    "says",
    [
        encode_greeting(CLUSTER, 0),  # a router's to a node
        encode_greeting(CLUSTER, CLIENT_GREETING_GROUP)
        + struct.pack("<I", MESSAGE_BYTES_MAX)
        + bytes(MESSAGE_BYTES_MAX),
        encode_greeting(CLUSTER, CLIENT_GREETING_GROUP) + struct.pack("<I", 1) + b"\xff",  # no message of the stream
    ],
)
async def test_protocol_violation_closes_only_the_offending_connection(served: Served, says: bytes) -> None:
    async with calling(served) as good, calling(served, says) as bad:
        assert await bad.ended()
        good.send(batch(1))
        assert ANSWER in await good.receive()
        assert len(served.links.links) == 1


@pytest.mark.parametrize("size", [0, RECEIVE_BYTES // 2, RECEIVE_BYTES, 2 * RECEIVE_BYTES, MESSAGE_BYTES_MAX - 100])
async def test_messages_up_to_the_stream_size_limit_are_accepted(served: Served, size: int) -> None:
    async with calling(served) as caller:
        for number in (1, 2):
            caller.send(batch(number, size))
            assert ANSWER in await caller.receive()


async def test_binary_transport_closes_a_connection_that_sends_no_handshake_before_the_timeout(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.rpc.tcp_transport.listener.GREETING_S_MAX", 0.05)
    async with calling(served, b"") as silent:
        assert await silent.ended()


async def test_connections_beyond_the_limit_are_closed(served: Served) -> None:
    served.links.links_max = 1
    async with calling(served) as first:
        first.send(batch(1))
        await first.receive()
        reader, writer = await asyncio.open_connection(*split_address(served.address))
        writer.write(encode_greeting(CLUSTER, CLIENT_GREETING_GROUP))
        assert await Caller(reader, writer).ended()
        writer.close()
        first.send(batch(2))
        assert ANSWER in await first.receive()


async def test_stopping_router_finishes_in_flight_batches_before_closing_connections(served: Served) -> None:
    going_on, gate = asyncio.Event(), asyncio.Event()

    async def post(_: NumberedBatch) -> bytes:
        going_on.set()
        await gate.wait()
        return ANSWER

    served.post = post  # type: ignore[method-assign]
    async with calling(served) as idle, calling(served) as busy:
        busy.send(batch(7))
        await going_on.wait()
        served.streams.end()
        stopping = asyncio.create_task(served.links.stop(WAIT_S_MAX))
        assert await idle.ended()
        gate.set()
        assert ANSWER in await busy.receive()
        assert await busy.ended()
        await stopping


async def post_until_by_link(client: Client, debit: bytes, credit: bytes) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while not isinstance(client._direct._call, BinaryConnection):
            await asyncio.to_thread(client.post, debit, credit, 1, ledger=1)


@pytest.mark.long
async def test_binary_transport_accepts_tls_and_plaintext_during_the_switch_to_tls(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    assert isinstance(config.security, SecurityConfig)
    both = msgspec.structs.replace(config.security, plain=PlainTextMode.ACCEPTED)
    known = shop(config)
    async with running(msgspec.structs.replace(config, security=both), known.credentials) as cluster:
        here, there = cluster.accounts(0, 2)
        await cluster.node.make_accounts(here, there)
        for shown in ({}, {"ca": known.ca, "cert": known.cert, "key": known.key}):
            with Client(config.routers[0].grpc, **shown) as client:
                await post_until_by_link(client, here, there)


@pytest.mark.long
async def test_binary_transport_enforces_roles(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    known, name = shop(config), f"spiffe://{config.cluster_id}/client/shop"
    async with running(config, known.credentials) as cluster:
        here, there = cluster.accounts(0, 2)
        await cluster.node.make_accounts(here, there)
        with Client(config.routers[0].grpc, ca=known.ca, cert=known.cert, key=known.key) as client:
            await post_until_by_link(client, here, there)
            own = RoleGrant(name=name, role="admin")
            await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant=[own], policy="enforced"), timeout=WAIT_S_MAX)
            with pytest.raises(NotAllowed, match="client/shop lacks the role post"):
                await asyncio.to_thread(client.post, here, there, 1, ledger=1)
            assert isinstance(client._direct._call, BinaryConnection)
