"""The sockets between processes that do not speak gRPC: every one is opened, or accepted, here."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol

import grpc

from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.security.tls_listener import Door, bound

UNANSWERED_MS_MAX: Final = 5000
"""What the other machine's kernel has not acknowledged for so long: the machine is gone."""

GONE_S: Final = 20.0
"""A connection is given up where nothing is agreed on, or a ping has no answer, for so long: a new one takes three
round trips, and all that was asked by the old one is lost. It is set before the peer is heard, so it cannot be learned.
Nobody waits for it to turn to another replica (`LeaderWatch`)."""
HANDSHAKE_S_MAX: Final = GONE_S


class Listening(Protocol):
    """A port that is open."""

    def close(self) -> None:
        """Accept nobody more."""

    async def wait_closed(self) -> None:
        """Return once that is so."""


async def listen(
    protocol: Callable[[], asyncio.BaseProtocol],
    host: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    *,
    takes_plain: bool = False,
    joins: bool = False,
) -> Listening:
    """Accept connections, each with a new `protocol`; raises `EngineStopped` (ADDRESS_IN_USE).

    takes_plain: given `tls`, also those who do not speak it; joins: as for `bound`.
    """
    loop = asyncio.get_running_loop()

    async def take(connection: socket.socket, speaks_tls: bool) -> None:
        if speaks_tls:
            await loop.connect_accepted_socket(protocol, connection, ssl=tls, ssl_handshake_timeout=HANDSHAKE_S_MAX)
        elif takes_plain:
            await loop.connect_accepted_socket(protocol, connection)
        else:
            connection.close()

    try:
        if tls is None:
            return await loop.create_server(protocol, host, port, reuse_port=joins or None)
        return Door(await bound(host, port, joins=joins), take, HANDSHAKE_S_MAX)
    except OSError as error:
        raise address_in_use(f"[{host}]:{port}" if ":" in host else f"{host}:{port}") from error


async def dial(
    protocol: asyncio.BaseProtocol, host: str, port: int, tls: ssl.SSLContext | None = None, *, name: str = ""
) -> None:
    """Open a connection; raises `OSError`, as `ssl.SSLError` where the two sides do not agree on TLS. name: what the
    other side proves to be, if `host` is what that was looked up as."""
    server_name = None if tls is None else name or host
    await asyncio.get_running_loop().create_connection(
        lambda: protocol, host, port, ssl=tls, server_hostname=server_name
    )


def peer_of(transport: asyncio.BaseTransport | None) -> str:
    """Return where the other side is, as gRPC says it."""
    name = None if transport is None else transport.get_extra_info("peername")
    return address_text(name) if isinstance(name, tuple) else "link"


def address_text(name: tuple[Any, ...]) -> str:
    """Return a socket's address as gRPC says it."""
    return f"ipv6:[{name[0]}]:{name[1]}" if ":" in name[0] else f"ipv4:{name[0]}:{name[1]}"


def tune(raw: socket.socket | None, *, pings: bool = False) -> None:
    """Turn off Nagle's algorithm, and make the kernel close connections to machines that are gone.

    Pass `pings` if both ends detect that themselves, because the kernel's timeout would also close a slow connection
    whose window stays full. Buffer sizes are left alone, because setting one turns off the kernel's autotuning.
    """
    if raw is None or raw.family not in {socket.AF_INET, socket.AF_INET6}:
        return
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0 if pings else UNANSWERED_MS_MAX)


def address_in_use(address: str) -> EngineStopped:
    """Return what ends a process that cannot listen where it should."""
    message = f"{address} is in use or not an address of this machine; free it, or name another one in cluster.yml"
    return EngineStopped(ExitCode.ADDRESS_IN_USE, message)


# How the processes of a cluster and its commands connect by gRPC: every channel is opened here.

KEEPALIVE_MS: Final = 10_000
"""Servers allow a ping every 5 s."""
MESSAGE_BYTES_MAX: Final = 16 << 20
"""More than any server takes or sends, so that it is the server's bound that counts."""

CHANNEL_OPTIONS: Final = (
    # gRPC's own back-off starts at a second: longer than an election.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Not a pause: the least time that connecting may take.
    ("grpc.min_reconnect_backoff_ms", int(1000 * GONE_S)),
    # What a host without power leaves is a connection that is silent for ever. grpcio heeds no
    # `grpc.keepalive_timeout_ms`, and by itself stops to ping where nothing is under way.
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.http2.ping_timeout_ms", int(1000 * GONE_S)),
    ("grpc.http2.max_pings_without_data", 0),
    # `http_proxy` in the environment is for the web: it leads to no replica.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
)


def open_channel(address: str, credentials: grpc.ChannelCredentials | None = None) -> grpc.aio.Channel:
    """Open a channel of the running event loop to host:port; in plain text without credentials."""
    if credentials is None:
        return grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
    return grpc.aio.secure_channel(address, credentials, options=CHANNEL_OPTIONS)


def open_blocking_channel(
    address: str, credentials: grpc.ChannelCredentials | None = None, connects_s: float = GONE_S
) -> grpc.Channel:
    """Open a channel to host:port for a thread that waits for its answers; in plain text without credentials.

    connects_s: how long connecting may take."""
    options = tuple((dict(CHANNEL_OPTIONS) | {"grpc.min_reconnect_backoff_ms": int(1000 * connects_s)}).items())
    if credentials is None:
        return grpc.insecure_channel(address, options=options)
    return grpc.secure_channel(address, credentials, options=options)
