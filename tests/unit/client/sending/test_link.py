"""Tests that the client uses a router's binary transport when it is available, and otherwise falls back to gRPC."""

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

import grpc
import pytest

from engine.config import split_address
from engine.rpc import faults
from engine.rpc.grpc.server import wrap_stream_handler
from engine.rpc.tcp_transport.caller_connections import (
    CLIENT_GREETING_GROUP,
    ClientTransportServer,
    build_transport_metadata,
)
from engine.rpc.tcp_transport.frames import encode_greeting
from postingengine import AsyncClient, Client, InvalidRequest, Transfer, new_id
from postingengine.sending import stream
from postingengine.sending.connection_policy import POSTS_BEFORE_UPGRADE
from postingengine.sending.link import BinaryConnection, TransportOffer, parse_offer
from postingengine.sending.link_connection import AsyncBinaryConnection, TransportHost
from tests.support.clients.fake_server import WAIT_S_MAX, Served, until
from tests.support.ports import free_address

A, B = bytes([1]) * 16, bytes([2]) * 16
CLUSTER, OTHER_CLUSTER = "0a" * 16, "0b" * 16


class Linked:
    """A fake with streams, and links that serve them too."""

    def __init__(self, served: Served, address: str) -> None:
        self.served, self.fake, self.address = served, served.fake, address
        handler = grpc.stream_stream_rpc_method_handler(wrap_stream_handler(served.server.StreamTransfers))
        self.links = ClientTransportServer(address, CLUSTER, handler, None)

    def lose(self) -> None:
        """End every connection at once."""
        self.served.call(lambda: [one.abort() for one in list(self.links.links)] and None)


@contextmanager
def linked(tells: str = CLUSTER) -> Iterator[Linked]:
    """`tells`: the cluster that the stream names beside the port."""
    address = free_address()
    with Served(build_transport_metadata(address, tells)) as served:
        made = Linked(served, address)
        served.run(made.links.start())
        try:
            yield made
        finally:
            served.run(made.links.stop(0))


def post(client: Client) -> None:
    assert client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX).posted


def by_link(client: Client) -> bool:
    return isinstance(client._direct._call, BinaryConnection)


def post_until_by_link(client: Client) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not by_link(client):
        assert time.monotonic() < deadline_s
        post(client)


def test_busy_client_upgrades_to_the_binary_transport_without_resending() -> None:
    with linked() as there, Client(there.served.address) as client:
        for _ in range(POSTS_BEFORE_UPGRADE - 1):
            post(client)
        assert there.links.links == set()  # who posts little makes no second connection
        post_until_by_link(client)
        ids = [new_id() for _ in range(10)]
        assert [client.post(A, B, 5, ledger=1, id=id).id for id in ids] == ids
        until(lambda: there.fake.streams_opened == 2)
        assert by_link(client) and client._running_loop is None
        assert set(there.fake.attempts) == {1}
        assert len(there.fake.stored) == len(there.fake.attempts)
    until(lambda: not there.links.links)


def test_invalid_request_over_the_binary_transport_raises_the_usual_fault() -> None:
    with linked() as there, Client(there.served.address) as client:
        post_until_by_link(client)
        there.fake.call_faults.append(faults.invalid("AMOUNT_ZERO", "amount is 0", field="amount"))
        with pytest.raises(InvalidRequest, match="amount is 0"):
            client.post(A, B, 5, ledger=1)
        post(client)
        assert by_link(client)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_there", [True, False])
def test_posts_stay_on_the_grpc_stream_if_the_binary_handshake_fails(is_there: bool) -> None:
    with linked(OTHER_CLUSTER) as there, Client(there.served.address) as client:
        if not is_there:
            there.served.run(there.links.stop(0))
        for _ in range(POSTS_BEFORE_UPGRADE):
            post(client)
        coming = client._direct._upgrader._pending_connection
        assert coming is not None
        until(coming.done)
        for _ in range(2 * POSTS_BEFORE_UPGRADE):
            post(client)
        assert client._direct._upgrader._pending_connection is None  # nor is it tried again at once
        assert not by_link(client)
        assert (set(there.fake.attempts), there.fake.streams_opened) == ({1}, 1)


def test_post_on_a_lost_binary_connection_is_retried_over_the_grpc_stream() -> None:
    with linked() as there, Client(there.served.address) as client:
        post_until_by_link(client)
        posted = len(there.fake.stored)

        async def lost() -> None:
            there.fake.gate = None
            for one in list(there.links.links):
                one.abort()
            await asyncio.sleep(0)

        there.fake.gate = lost
        post(client)
        assert len(there.fake.stored) == posted + 1
        until(client._direct.try_acquire)
        client._direct.release()
        for _ in range(2 * POSTS_BEFORE_UPGRADE):
            post(client)
        assert not by_link(client) and not there.links.links


def test_router_shutdown_closes_binary_connections_without_resending() -> None:
    with linked() as there, Client(there.served.address) as client:
        post_until_by_link(client)
        there.served.call(there.served.server.streams.end)
        until(lambda: not there.links.links)
        time.sleep(2 * 0.01)  # `direct.POLL_AFTER_IDLE_S`
        there.served.call(lambda: setattr(there.served.server.streams, "_is_ending", False))
        post(client)
        assert set(there.fake.attempts) == {1}


async def post_at_once(client: AsyncClient, count: int) -> None:
    results = await asyncio.gather(*(client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX) for _ in range(count)))
    assert all(result.posted for result in results)


def link_of(client: AsyncClient) -> stream.PostingStream | None:
    """The link, while posts go by it."""
    running = client._loop_state
    by_grpc = None if running is None else running.endpoints.current.stream
    beside = None if by_grpc is None else by_grpc._upgrader
    found = None if beside is None else beside._active
    return found if found is not None and found.is_ready else None


async def post_until_linked(client: AsyncClient) -> stream.PostingStream:
    async with asyncio.timeout(WAIT_S_MAX):
        while (found := link_of(client)) is None:
            await client.post(A, B, 5, ledger=1)
    return found


async def test_async_client_upgrades_to_the_binary_transport_without_resending() -> None:
    with linked() as there:
        async with AsyncClient(there.served.address) as client:
            found = await post_until_linked(client)
            before = found._batch_number
            await post_at_once(client, 300)  # more than fits what a link receives at a time
            assert found._batch_number > before
            assert set(there.fake.attempts) == {1}
            assert len(there.fake.stored) == sum(map(len, there.fake.batches))
        until(lambda: there.fake.streams_ended == 2)  # in order, not by a lost connection


async def test_concurrent_async_batches_are_flushed_in_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[int] = []
    send = AsyncBinaryConnection._flush

    def counted(self: AsyncBinaryConnection) -> None:
        sent.append(len(self._unsent) // 2)  # the length and the message of each
        send(self)

    with linked() as there:
        async with AsyncClient(there.served.address) as client:
            await post_until_linked(client)
            monkeypatch.setattr(AsyncBinaryConnection, "_flush", counted)
            batches = [[Transfer(A, B, 5, 1) for _ in range(40)] for _ in range(6)]
            answers = await asyncio.gather(*map(client.post_batch, batches))
            assert [len(one.results()) for one in answers] == [40] * 6
            assert sent == [6]


async def test_async_client_falls_back_to_grpc_after_losing_the_binary_connection() -> None:
    with linked() as there:
        async with AsyncClient(there.served.address) as client:
            await post_until_linked(client)
            there.lose()
            await post_at_once(client, 10)
            for _ in range(2 * POSTS_BEFORE_UPGRADE):
                await client.post(A, B, 5, ledger=1)
            assert link_of(client) is None and not there.links.links


async def test_idle_binary_connection_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    with linked() as there:
        async with AsyncClient(there.served.address) as client:
            old = await post_until_linked(client)
            monkeypatch.setattr(stream, "IDLE_S_MAX", -1.0)
            await client.post(A, B, 5, ledger=1)
            monkeypatch.undo()
            assert await post_until_linked(client) is not old
            assert set(there.fake.attempts) == {1}


async def test_async_client_stays_on_grpc_if_the_binary_handshake_fails() -> None:
    with linked(OTHER_CLUSTER) as there:
        async with AsyncClient(there.served.address) as client:
            for _ in range(4 * POSTS_BEFORE_UPGRADE):
                await client.post(A, B, 5, ledger=1)
            assert link_of(client) is None
            assert set(there.fake.attempts) == {1}
        host, port = split_address(there.address)
        with pytest.raises(ConnectionError):
            await AsyncBinaryConnection(
                TransportHost(host, None), TransportOffer(port, encode_greeting(OTHER_CLUSTER, CLIENT_GREETING_GROUP))
            ).initial_metadata()


async def test_binary_connection_cancelled_while_connecting_raises_connection_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:  # whose greeting never comes
        port = listening.getsockname()[1]
        coming = AsyncBinaryConnection(
            TransportHost("127.0.0.1", None), TransportOffer(port, encode_greeting(CLUSTER, CLIENT_GREETING_GROUP))
        )
        coming.cancel()
        with pytest.raises(ConnectionError):
            async with asyncio.timeout(WAIT_S_MAX):
                await coming.initial_metadata()


@pytest.mark.parametrize(
    ("headers", "port"),
    [
        ({"postingengine-link": "7001 " + "c" * 32}, 7001),
        ({"postingengine-link": "none"}, None),
        ({"postingengine-stream": "timeout_ms"}, None),
    ],
)
def test_binary_transport_offer_is_accepted_only_with_a_valid_port(headers: dict, port: int | None) -> None:
    offer = parse_offer(headers)
    assert (None if offer is None else offer.port) == port
