"""Tests that calls follow a host name to its new address, and that a slow or failed lookup loses no connection."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from typing import Final

import grpc
import pytest

from engine.rpc.groups import channels
from engine.rpc.groups.channels import ReplicaChannels
from engine.rpc.sockets import CHANNEL_OPTIONS, open_channel
from tests.support.ports import LOOPBACK, free_address

NAME: Final = "replica.test:7100"
WAIT_S_MAX: Final = 15.0
"""Less than the timeout of a handshake, after which gRPC would resolve the name again by itself."""


@pytest.fixture
def addresses(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The address that each name resolves to. A channel keeps the address that it was opened with."""
    addresses = dict[str, str]()
    monkeypatch.setattr(channels, "open_channel", lambda name, _: open_channel(addresses.get(name, name)))
    # A channel and its spare belong to one process, so they share their connections as they do in production.
    monkeypatch.setattr("engine.rpc.sockets.CHANNEL_OPTIONS", CHANNEL_OPTIONS)
    monkeypatch.setattr(channels, "SPARE_INTERVAL_S", 0.0)
    return addresses


@pytest.fixture
def unresponsive_address() -> Iterator[str]:
    with socket.create_server((LOOPBACK, 0)) as listener:
        yield f"{LOOPBACK}:{listener.getsockname()[1]}"


@pytest.fixture
async def server_address() -> AsyncIterator[str]:
    server = grpc.aio.server()
    server.add_insecure_port(address := free_address())
    await server.start()
    yield address
    await server.stop(None)


async def test_spare_channel_replaces_a_channel_that_dials_an_old_address(
    addresses: dict[str, str], unresponsive_address: str, server_address: str
) -> None:
    addresses[NAME] = unresponsive_address
    replicas = ReplicaChannels([NAME], None)
    stale_spare = replicas.choose(NAME)
    addresses[NAME] = server_address
    spare = replicas.choose(NAME)
    await asyncio.wait_for(spare.channel_ready(), WAIT_S_MAX)
    assert replicas.choose(NAME) is spare
    assert replicas.choose(NAME) is spare
    await replicas.close()
    assert replicas.choose(NAME) is spare
    for channel in (stale_spare, spare):
        with pytest.raises(grpc.aio.UsageError, match="closed"):
            await channel.unary_unary("/test.Service/Call")(b"")


async def test_first_channel_connects_while_its_spares_cannot(
    addresses: dict[str, str], unresponsive_address: str, server_address: str
) -> None:
    addresses[NAME] = server_address
    replicas = ReplicaChannels([NAME], None)
    addresses[NAME] = unresponsive_address
    async with asyncio.timeout(WAIT_S_MAX):
        while (channel := replicas.choose(NAME)).get_state() is not grpc.ChannelConnectivity.READY:
            await asyncio.sleep(0.01)
    assert replicas.choose(NAME) is channel
    await replicas.close()


@pytest.mark.usefixtures("addresses")
async def test_ip_address_gets_no_spare_channel(unresponsive_address: str) -> None:
    replicas = ReplicaChannels([unresponsive_address], None)
    assert replicas.choose(unresponsive_address) is replicas.choose(unresponsive_address)
    await replicas.close()
