"""A TLS listener that limits the resources spent on connections that never finish the handshake.

A client must send its complete ClientHello first. Until then its connection costs one socket and no handshake buffers.
If too many handshakes are pending, the oldest is dropped, because a legitimate client finishes within milliseconds. The
first byte also distinguishes TLS from plain text, so a port can accept both while a cluster migrates to TLS.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

LOG: Final = logging.getLogger(__name__)

PENDING_HANDSHAKES_MAX: Final = 128
"""Maximum number of connections that have not finished the TLS handshake."""
ACCEPT_BATCH_MAX: Final = 64
BACKLOG: Final = 1024
NO_FILES_PAUSE_S: Final = 0.5
HELLO_S_MAX: Final = 5.0
"""Timeout for a client's first message, which follows the TCP handshake immediately at any network distance."""
TLS_FIRST_BYTE: Final = b"\x16"
"""The first byte of a TLS handshake. The plain text protocols begin with a letter or with a frame's length."""

_RECORD_HEADER_BYTES: Final = 5
"""Size of a TLS record header: type, version and payload length (u16)."""
_DRAIN_BYTES: Final = 16 << 10

ConnectionHandler = Callable[[socket.socket, bool], Awaitable[None]]
"""Takes over a connection that has sent data, given whether the connection uses TLS.

The handler returns after the handshake, or raises OSError.
"""


class TlsListener:
    """Accepts connections and passes each to a handler after its first bytes arrive. Use it on one event loop only."""

    def __init__(
        self, listening_sockets: Sequence[socket.socket], handle_connection: ConnectionHandler, handshake_s_max: float
    ) -> None:
        """Start accepting connections on `listening_sockets`."""
        self._listening, self._handle_connection, self._handshake_s_max = (
            list(listening_sockets),
            handle_connection,
            handshake_s_max,
        )
        self._loop = asyncio.get_running_loop()
        self._pending_handshakes: dict[asyncio.Task[None], None] = {}
        """The tasks of the pending handshakes, oldest first."""
        for listener in self._listening:
            self._loop.add_reader(listener, self._accept, listener)

    def close(self) -> None:
        """Stop listening and drop the connections whose handshake is pending."""
        listening_sockets, self._listening = self._listening, []
        for listener in listening_sockets:
            self._loop.remove_reader(listener)
            listener.close()
        for task in self._pending_handshakes:
            task.cancel()

    async def wait_closed(self) -> None:
        """Wait until every pending handshake has ended."""
        if self._pending_handshakes:
            await asyncio.wait(list(self._pending_handshakes))

    def _accept(self, listening_socket: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH_MAX):
            try:
                connection, _ = listening_socket.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                self._pause(listening_socket, error)
                return
            connection.setblocking(False)
            if len(self._pending_handshakes) >= PENDING_HANDSHAKES_MAX:
                oldest_handshake = next(iter(self._pending_handshakes))
                del self._pending_handshakes[oldest_handshake]
                oldest_handshake.cancel()
            task = self._loop.create_task(self._run_handshake(connection))
            self._pending_handshakes[task] = None
            task.add_done_callback(lambda done_task: self._pending_handshakes.pop(done_task, None))

    def _pause(self, listening_socket: socket.socket, error: OSError) -> None:
        """Pause accepting after an error, usually a lack of file descriptors. Clients wait in the backlog meanwhile."""
        LOG.warning("a connection cannot be accepted (%s): raise the limit of open files", error.strerror)
        self._loop.remove_reader(listening_socket)

        def go_on() -> None:
            if listening_socket in self._listening:
                self._loop.add_reader(listening_socket, self._accept, listening_socket)

        self._loop.call_later(NO_FILES_PAUSE_S, go_on)

    async def _run_handshake(self, connection: socket.socket) -> None:
        try:
            async with asyncio.timeout(self._handshake_s_max):
                async with asyncio.timeout(HELLO_S_MAX):
                    first_byte = await self._peek_first_byte(connection)
                    if first_byte == TLS_FIRST_BYTE:
                        await self._wait_for_client_hello(connection)
                if first_byte:
                    await self._handle_connection(connection, first_byte == TLS_FIRST_BYTE)
                    return
        except (OSError, TimeoutError) as error:
            LOG.debug("a connection failed during its handshake: %s", error)
        except asyncio.CancelledError:
            _drain_and_close(connection)
            raise
        _drain_and_close(connection)

    async def _peek_first_byte(self, connection: socket.socket) -> bytes:
        """Return the client's first byte without consuming it, or empty bytes if the client has disconnected."""
        await self._wait_until_readable(connection)
        with contextlib.suppress(BlockingIOError):
            return connection.recv(1, socket.MSG_PEEK)
        return b""

    async def _wait_for_client_hello(self, connection: socket.socket) -> None:
        """Wait until the first TLS record has arrived completely, without consuming it."""
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _RECORD_HEADER_BYTES)
        await self._wait_until_readable(connection)
        length = int.from_bytes(connection.recv(_RECORD_HEADER_BYTES, socket.MSG_PEEK)[3:], "big")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _RECORD_HEADER_BYTES + length)
        await self._wait_until_readable(connection)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    async def _wait_until_readable(self, connection: socket.socket) -> None:
        readable: asyncio.Future[None] = self._loop.create_future()
        self._loop.add_reader(connection, lambda: None if readable.done() else readable.set_result(None))
        try:
            await readable
        finally:
            self._loop.remove_reader(connection)


def _drain_and_close(connection: socket.socket) -> None:
    """Drain and close a connection, because closing with unread data would send the peer a TCP reset."""
    with contextlib.suppress(OSError):
        connection.recv(_DRAIN_BYTES)
    connection.close()


async def bind_sockets(host: str, port: int, *, joins: bool = False, listens: bool = True) -> list[socket.socket]:
    """Return sockets bound to every address of a host. Raises OSError.

    If `joins` is true, the port is shared with other processes that allow it (SO_REUSEPORT). If `listens` is false, the
    sockets only reserve the addresses.
    """
    address_infos = await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    listeners: list[socket.socket] = []
    try:
        for family, kind, protocol, _, address in dict.fromkeys(address_infos):
            listener = socket.socket(family, kind, protocol)
            listeners.append(listener)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if joins:
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listener.bind(address)
            if listens:
                listener.listen(BACKLOG)
            listener.setblocking(False)
    except OSError:
        for opened_listener in listeners:
            opened_listener.close()
        raise
    return listeners
