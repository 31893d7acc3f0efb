"""Tests the client's handling of unresponsive connections and of proxy settings in the environment."""

import asyncio
from urllib.parse import urlunsplit

import grpc
import pytest

from postingengine import AsyncClient
from postingengine.sending import endpoints
from postingengine.sending import endpoints as watch
from postingengine.sending.stream import AttemptFailed
from tests.support.clients.fakes import FakePosting, ServingStreams
from tests.support.ports import free_address
from tests.support.servers.stalling_proxy import SilentProxy

A, B = bytes([1]) * 16, bytes([2]) * 16
WAIT_S_MAX = 30.0
QUICK_MS = {"grpc.keepalive_time_ms": 300, "grpc.http2.ping_timeout_ms": 300}


async def stream_of(client: AsyncClient) -> None:
    """Post once; return when later posts go by a stream."""
    assert (await client.post(A, B, 5, ledger=1)).posted
    assert client._loop_state is not None
    async with asyncio.timeout(WAIT_S_MAX):
        while client._loop_state.endpoints.current.stream is None:
            await asyncio.sleep(0.002)


@pytest.mark.long
async def test_unresponsive_connection_is_replaced_even_with_a_single_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in ("sending.coalescer", "sending.retry"):
        monkeypatch.setattr(f"postingengine.{module}.ATTEMPT_S_MAX", 0.5)
    monkeypatch.setattr(endpoints, "UNRESPONSIVE_S_MAX", 0.3)
    fake = FakePosting()
    async with (
        ServingStreams(fake) as server,
        SilentProxy(server.address) as proxy,
        AsyncClient(proxy.address, timeout_s=WAIT_S_MAX) as client,
    ):
        await stream_of(client)
        proxy.hush()
        assert (await client.post(A, B, 5, ledger=1)).posted
        proxy.hush()
        assert len(await client.ledgers()) == 3
    assert proxy.connections >= 3 and len(fake.stored) == 2


async def test_keepalive_pings_detect_a_dead_idle_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    quick = tuple((name, QUICK_MS.get(name, value)) for name, value in endpoints.OPTIONS)
    monkeypatch.setattr(endpoints, "OPTIONS", quick)
    async with (
        ServingStreams(FakePosting()) as server,
        SilentProxy(server.address) as proxy,
        AsyncClient(proxy.address) as client,
    ):
        await stream_of(client)
        proxy.hush()
        async with asyncio.timeout(WAIT_S_MAX):
            while client._loop_state is not None and client._loop_state.endpoints.current.stream is not None:
                await asyncio.sleep(0.01)


async def test_http_proxy_environment_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, urlunsplit(("http", free_address(), "", "", "")))
    for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    async with ServingStreams(FakePosting()) as server, AsyncClient(server.address) as client:
        assert (await client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX)).posted


async def test_client_fails_over_from_a_frozen_server_but_waits_for_a_busy_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Within an attempt, which would take longer than the test waits."""
    for module in ("sending.coalescer", "sending.retry"):
        monkeypatch.setattr(f"postingengine.{module}.ATTEMPT_S_MAX", 10 * WAIT_S_MAX)
    unpinged = tuple((name, value) for name, value in endpoints.OPTIONS if name != "grpc.keepalive_time_ms")
    monkeypatch.setattr(endpoints, "OPTIONS", unpinged)
    monkeypatch.setattr(watch, "QUIET_S_MAX", 0.1)
    first, other = FakePosting(), FakePosting()
    async with (
        ServingStreams(first) as server,
        ServingStreams(other) as next_one,
        SilentProxy(server.address) as proxy,
        AsyncClient([proxy.address, next_one.address], timeout_s=20 * WAIT_S_MAX) as client,
        asyncio.timeout(WAIT_S_MAX),
    ):
        await stream_of(client)
        opened = asyncio.Event()
        first.gate = opened.wait
        busy = asyncio.create_task(client.post(A, B, 5, ledger=1))
        await asyncio.sleep(1.0)
        opened.set()
        assert (await busy).posted
        assert (len(first.stored), len(other.stored)) == (2, 0)
        proxy.hush()
        asked = asyncio.create_task(client.ledgers())
        assert (await client.post(A, B, 5, ledger=1)).posted
        assert len(await asked) == 3
        assert (len(first.stored), len(other.stored)) == (2, 1)


@pytest.mark.parametrize(("address", "channel_count"), [("router.test:7000", 2), ("192.0.2.1:7000", 1)])
async def test_unconnected_channel_is_replaced_only_if_its_name_may_have_a_new_address(
    address: str, channel_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened, open_channel, closed_port = [], grpc.aio.insecure_channel, free_address()

    def open_refused_channel(target: str, options: tuple) -> grpc.aio.Channel:
        opened.append(target)
        return open_channel(closed_port, options)

    monkeypatch.setattr(grpc.aio, "insecure_channel", open_refused_channel)
    monkeypatch.setattr(endpoints, "RECONNECT_MS_MAX", -1)
    endpoint = endpoints.Endpoint(address, None)
    for _ in range(2):
        with pytest.raises(AttemptFailed) as failure:
            await endpoint.call("/test.Service/Call", b"", WAIT_S_MAX)
        assert failure.value.status.logged == "no"
    await endpoint.close()
    assert opened == channel_count * [address]
