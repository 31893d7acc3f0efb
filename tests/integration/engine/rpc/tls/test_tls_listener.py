"""Tests that a TLS listener bounds unfinished handshakes and keeps serving other callers."""

import asyncio
import socket
from pathlib import Path

import pytest

from engine.config import ClusterConfig, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc import sockets
from engine.rpc.tls import tls_listener
from engine.rpc.tls.certificates import load_security, node_name
from tests.support.clusters.running_cluster import two_groups, until
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured, shop

WAIT_S = 10.0
STORM = 20


class Greets(asyncio.Protocol):
    """Says one word to whom it is open."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.write(b"welcome")
        transport.close()


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return secured(two_groups(tmp_path), tmp_path)


def welcomed(config: ClusterConfig, address: str) -> bytes:
    host, port = split_address(address)
    with (
        socket.create_connection((host, port), WAIT_S) as raw,
        shop(config).context.wrap_socket(raw, server_hostname=host) as connection,
    ):
        return connection.recv(100)


def plainly(address: str, says: bytes) -> bytes:
    """What a port answers in plain text; nothing where it hangs up."""
    with socket.create_connection(split_address(address), WAIT_S) as connection:
        connection.sendall(says)
        try:
            return connection.recv(100)
        except ConnectionError:
            return b""


@pytest.mark.parametrize("says", [b"", b"\x16\x03\x01\x02\x00"], ids=["silent", "half a hello"])
async def test_oldest_pending_handshakes_are_dropped_so_new_callers_are_served(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch, says: bytes
) -> None:
    monkeypatch.setattr(tls_listener, "PENDING_HANDSHAKES_MAX", 4)
    security = load_security(config, node_name(0, "a"))
    assert security is not None
    address = free_address()
    door = await sockets.listen(Greets, *split_address(address), security.server_context)
    assert isinstance(door, tls_listener.TlsListener)
    storm = []
    try:
        for _ in range(STORM):
            storm.append(await asyncio.to_thread(socket.create_connection, split_address(address), WAIT_S))
            storm[-1].sendall(says)
        await until(lambda: len(door._pending_handshakes) == 4, "some to leave")
        assert await asyncio.to_thread(welcomed, config, address) == b"welcome"
        assert await asyncio.to_thread(storm[0].recv, 1) == b"", "the oldest has left"
    finally:
        for one in storm:
            one.close()
        door.close()
        await door.wait_closed()
    assert not door._pending_handshakes


async def test_tls_listener_accepts_plaintext_only_in_mixed_mode(config: ClusterConfig) -> None:
    security = load_security(config, node_name(0, "a"))
    assert security is not None
    for takes_plain, answer in ((False, b""), (True, b"welcome")):
        address = free_address()
        door = await sockets.listen(Greets, *split_address(address), security.server_context, accepts_plain=takes_plain)
        assert await asyncio.to_thread(plainly, address, b"hello") == answer
        assert await asyncio.to_thread(welcomed, config, address) == b"welcome"
        with pytest.raises(EngineStopped) as taken:
            await sockets.listen(Greets, *split_address(address), security.server_context)
        assert taken.value.code is ExitCode.ADDRESS_IN_USE
        door.close()
        await door.wait_closed()
