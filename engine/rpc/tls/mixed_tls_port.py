"""A gRPC port that accepts both plain text and TLS while a cluster migrates to TLS.

gRPC supports only one of the two per port. It therefore serves each on its own Unix socket in a private directory, and
the public port proxies each connection to the socket that matches the connection's first byte.
"""

import asyncio
import contextlib
import socket
import tempfile
from pathlib import Path
from typing import Final, cast

from engine.config import split_address
from engine.rpc.sockets import HANDSHAKE_S_MAX, address_in_use, configure_socket, format_socket_address
from engine.rpc.tls.tls_listener import TlsListener, bind_sockets

BUFFERED_BYTES_MAX: Final = 1 << 20
"""Write buffer size above which the proxy stops reading from the opposite connection."""

PEER_ADDRESS_SEPARATOR: Final = "/"
"""Separator before the caller's network address in the name that the proxy gives to its Unix socket.

The gRPC server sees that name as its peer, and recovers the caller's address from it.
"""


class MixedTlsPort:
    """Proxies one TCP address to gRPC's TLS socket and plain text socket."""

    def __init__(self, address: str, *, joins: bool = False) -> None:
        """Prepare a proxy for `address`. If `joins` is true, the port is shared with another process (SO_REUSEPORT)."""
        self._address, self._joins = address, joins
        self._folder = tempfile.TemporaryDirectory(prefix="posting-engine-")
        self._sockets = {kind: str(Path(self._folder.name) / kind) for kind in ("tls", "plain")}
        self._listener: TlsListener | None = None

    @property
    def tls_address(self) -> str:
        """The Unix socket address at which gRPC must serve TLS."""
        return f"unix:{self._sockets['tls']}"

    @property
    def plain_address(self) -> str:
        """The Unix socket address at which gRPC must serve plain text."""
        return f"unix:{self._sockets['plain']}"

    async def start(self) -> None:
        """Start listening. Call this after gRPC has started. Raises `EngineStopped` (ADDRESS_IN_USE)."""
        try:
            self._listener = TlsListener(
                await bind_sockets(*split_address(self._address), joins=self._joins),
                self._proxy_connection,
                HANDSHAKE_S_MAX,
            )
        except OSError as error:
            raise address_in_use(self._address) from error

    async def stop(self) -> None:
        """Stop accepting connections. Established connections stay open until gRPC closes them."""
        if self._listener is not None:
            self._listener.close()
            await self._listener.wait_closed()
        self._folder.cleanup()

    async def _proxy_connection(self, connection: socket.socket, speaks_tls: bool) -> None:
        loop, path = asyncio.get_running_loop(), self._sockets["tls" if speaks_tls else "plain"]
        configure_socket(connection)
        unix_socket = socket.socket(socket.AF_UNIX)
        with contextlib.suppress(OSError):  # Without abstract socket names, the caller's address stays unknown.
            unix_socket.bind(
                f"\0{self._address}{PEER_ADDRESS_SEPARATOR}{format_socket_address(connection.getpeername())}"
            )
        unix_socket.setblocking(False)
        await loop.sock_connect(unix_socket, path)
        grpc_end, caller_end = ProxyEnd(), ProxyEnd()
        grpc_end.other, caller_end.other = caller_end, grpc_end
        await loop.create_unix_connection(lambda: grpc_end, sock=unix_socket)
        await loop.connect_accepted_socket(lambda: caller_end, connection)


class ProxyEnd(asyncio.Protocol):
    """One end of a proxied connection, which writes the bytes that it receives to the other end."""

    other: ProxyEnd

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._pending_bytes = b""
        """Bytes that arrived from the opposite end of the proxy before this end was connected.

        This happens because the gRPC server sends first. The bytes are sent as soon as this end connects.
        """

    @property
    def is_open(self) -> bool:
        """Whether this end has connected, and has not begun to close."""
        return self._transport is not None and not self._transport.is_closing()

    def close(self) -> None:
        """Close this end if it has connected."""
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the bytes that the other end has already received."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=BUFFERED_BYTES_MAX)
        self._transport.write(self._pending_bytes)

    def data_received(self, data: bytes) -> None:
        """Pass bytes to the other end."""
        if self.other._transport is None:
            self.other._pending_bytes += data
        elif self.other.is_open:
            self.other._transport.write(data)

    def connection_lost(self, _: Exception | None) -> None:
        """Close the other end too."""
        self.other.close()

    def pause_writing(self) -> None:
        """Stop reading from the other end."""
        if self.other._transport is not None:
            self.other._transport.pause_reading()

    def resume_writing(self) -> None:
        """Read from the other end again."""
        if self.other._transport is not None:
            self.other._transport.resume_reading()
