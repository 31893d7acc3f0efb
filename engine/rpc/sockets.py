"""Opens and accepts the connections between processes: raw TCP sockets and gRPC channels."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol, runtime_checkable

import grpc

from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.tls_listener import TlsListener, bind_sockets

UNACKNOWLEDGED_MS_MAX: Final = 5000
"""The kernel closes a connection if sent data stays unacknowledged for this long, because the peer's machine is
presumably down.
"""

DEAD_PEER_TIMEOUT_S: Final = 20.0
"""A connection is closed if its handshake or a ping gets no response for this long.

The value is generous, because reconnecting takes three round trips and loses all requests in flight. It cannot be
adaptive, because it is set before the peer first responds. Failover does not wait for this timeout (see `LeaderWatch`).
"""
HANDSHAKE_S_MAX: Final = DEAD_PEER_TIMEOUT_S


class Listener(Protocol):
    """A listening socket that can be closed."""

    def close(self) -> None:
        """Stop accepting connections."""

    async def wait_closed(self) -> None:
        """Wait until the listener is closed."""


async def listen(
    protocol: Callable[[], asyncio.BaseProtocol],
    host: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    *,
    accepts_plain: bool = False,
    shares_port: bool = False,
) -> Listener:
    """Listen on a port, and create a new `protocol` for each connection. Raises `EngineStopped` (ADDRESS_IN_USE).

    With `accepts_plain`, a TLS port also accepts plain-text connections. With `shares_port`, the port may be shared
    with another process.
    """
    loop = asyncio.get_running_loop()

    async def take(connection: socket.socket, speaks_tls: bool) -> None:
        if speaks_tls:
            await loop.connect_accepted_socket(protocol, connection, ssl=tls, ssl_handshake_timeout=HANDSHAKE_S_MAX)
        elif accepts_plain:
            await loop.connect_accepted_socket(protocol, connection)
        else:
            connection.close()

    try:
        if tls is None:
            return await loop.create_server(protocol, host, port, reuse_port=shares_port or None)
        return TlsListener(await bind_sockets(host, port, joins=shares_port), take, HANDSHAKE_S_MAX)
    except OSError as error:
        raise address_in_use(f"[{host}]:{port}" if ":" in host else f"{host}:{port}") from error


async def reserve_port(host: str, port: int, *, joins: bool = False) -> list[socket.socket]:
    """Return sockets that keep a port for listeners that set SO_REUSEPORT, even while none of them is listening.

    The sockets receive no connections. Raises `EngineStopped` (ADDRESS_IN_USE) if another process listens on the port
    or has reserved it, unless `joins` is true and that process shares the port.
    """
    try:
        # Listening for a moment decides between two processes that bind at the same time.
        reservations = await bind_sockets(host, port, joins=joins, listens=not joins)
    except OSError as error:
        raise address_in_use(f"[{host}]:{port}" if ":" in host else f"{host}:{port}") from error
    for reservation in reservations:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        if not joins:
            reservation.shutdown(socket.SHUT_RD)
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    return reservations


async def dial(
    protocol: asyncio.BaseProtocol, host: str, port: int, tls: ssl.SSLContext | None = None, *, name: str = ""
) -> None:
    """Open a TCP connection. Raises `OSError`, or its subclass `ssl.SSLError` if the TLS handshake fails.

    `name` is the host name to verify in the peer's certificate, if `host` is an address that was resolved from that
    name.

    If this call is cancelled, the protocol may already have received data. uvloop then closes the socket without
    calling `connection_lost`, so a caller whose protocol registers itself anywhere must make that call.
    """
    server_name = None if tls is None else name or host
    await asyncio.get_running_loop().create_connection(
        lambda: protocol, host, port, ssl=tls, server_hostname=server_name
    )


def format_peer_address(transport: asyncio.BaseTransport | None) -> str:
    """Return the peer's address in gRPC's notation, such as `ipv4:127.0.0.1:7000`."""
    name = None if transport is None else transport.get_extra_info("peername")
    return format_socket_address(name) if isinstance(name, tuple) else "link"


def format_socket_address(name: tuple[Any, ...]) -> str:
    """Format a socket address in gRPC's notation."""
    return f"ipv6:[{name[0]}]:{name[1]}" if ":" in name[0] else f"ipv4:{name[0]}:{name[1]}"


def configure_socket(raw_socket: socket.socket | None, *, pings: bool = False) -> None:
    """Turn off Nagle's algorithm, and make the kernel close connections to machines that are gone.

    Set `pings` if both ends detect dead peers with their own pings. This turns off the kernel's timeout, which would
    also close a slow connection whose TCP window stays full. Buffer sizes are left alone, because setting one turns off
    the kernel's autotuning.
    """
    if raw_socket is None or raw_socket.family not in {socket.AF_INET, socket.AF_INET6}:
        return
    raw_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        raw_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0 if pings else UNACKNOWLEDGED_MS_MAX)


def address_in_use(address: str) -> EngineStopped:
    """Return the error that stops a process which cannot listen on `address`."""
    message = f"{address} is in use or not an address of this machine; free it, or name another one in cluster.yml"
    return EngineStopped(ExitCode.ADDRESS_IN_USE, message)


# gRPC channels. The cluster's processes and commands open all their channels here.

KEEPALIVE_MS: Final = 10_000
"""Interval between keepalive pings. Servers allow one ping every 5 s."""
MESSAGE_BYTES_MAX: Final = 16 << 20
"""Maximum message size on an outgoing gRPC channel.

It is at least as large as any server's limit, so that the server's limit applies.
"""

RECONNECT_DELAY_MS_MAX: Final = 500
RESOLUTION_INTERVAL_MS_MIN: Final = 1000
CHANNEL_OPTIONS: Final = (
    # gRPC's default backoff starts at one second, which is longer than an election.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_DELAY_MS_MAX),
    # Despite its name, this option is the minimum timeout for connecting.
    ("grpc.min_reconnect_backoff_ms", int(1000 * DEAD_PEER_TIMEOUT_S)),
    # A host that loses power leaves a connection that never responds or closes. grpcio ignores
    # `grpc.keepalive_timeout_ms`, and by default stops pinging on an idle connection.
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.http2.ping_timeout_ms", int(1000 * DEAD_PEER_TIMEOUT_S)),
    ("grpc.http2.max_pings_without_data", 0),
    # A restarted pod has a new address, and by default gRPC would resolve its name again only after 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", RESOLUTION_INTERVAL_MS_MIN),
    # Ignore `http_proxy` in the environment, because a web proxy cannot reach the replicas.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
)


STREAM_OPTIONS: Final = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 64 << 10))
"""Further options of a channel for event streams. By default, gRPC buffers megabytes per unread stream."""


@runtime_checkable
class ChannelOpener(Protocol):
    """Credentials that open their channels themselves (`engine.rpc.tls.tls_tunnel`)."""

    def open_channel(self, address: str, options: tuple[tuple[str, int], ...]) -> grpc.aio.Channel:
        """Open a channel to host:port, without connecting."""


def open_channel(
    address: str,
    credentials: grpc.ChannelCredentials | None = None,
    reconnect_delay_ms_max: int = RECONNECT_DELAY_MS_MAX,
) -> grpc.aio.Channel:
    """Open an asyncio gRPC channel to host:port. Without credentials the channel uses plain text."""
    options = tuple((dict(CHANNEL_OPTIONS) | {"grpc.max_reconnect_backoff_ms": reconnect_delay_ms_max}).items())
    return _open_async_channel(address, credentials, options)


def open_stream_channel(address: str, credentials: grpc.ChannelCredentials | None) -> grpc.aio.Channel:
    """Open an asyncio gRPC channel that buffers little for a stream that is not being read."""
    return _open_async_channel(address, credentials, (*CHANNEL_OPTIONS, *STREAM_OPTIONS))


def _open_async_channel(
    address: str, credentials: grpc.ChannelCredentials | None, options: tuple[tuple[str, int], ...]
) -> grpc.aio.Channel:
    if isinstance(credentials, ChannelOpener):
        return credentials.open_channel(address, options)
    if credentials is None:
        return grpc.aio.insecure_channel(address, options=options)
    return grpc.aio.secure_channel(address, credentials, options=options)


def open_blocking_channel(
    address: str, credentials: grpc.ChannelCredentials | None = None, connect_timeout_s: float = DEAD_PEER_TIMEOUT_S
) -> grpc.Channel:
    """Open a blocking gRPC channel to host:port. Without credentials the channel uses plain text."""
    options = tuple((dict(CHANNEL_OPTIONS) | {"grpc.min_reconnect_backoff_ms": int(1000 * connect_timeout_s)}).items())
    if credentials is None:
        return grpc.insecure_channel(address, options=options)
    return grpc.secure_channel(address, credentials, options=options)
