"""A port that speaks TLS, and keeps little of those who never agree on it.

Who connects has to speak first, and to say hello whole. Until then it costs a socket, not the buffers of a handshake;
and where too many have not finished, the oldest must leave, since an honest one is done within milliseconds. The first
byte also tells TLS from plain text, so that a port can take both while a cluster is switched over.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

LOG: Final = logging.getLogger(__name__)

UNFINISHED_MAX: Final = 128
"""Connections that have not agreed on TLS yet."""
ACCEPTED_AT_ONCE: Final = 64
BACKLOG: Final = 1024
NO_FILES_PAUSE_S: Final = 0.5
HELLO_S_MAX: Final = 5.0
"""For a caller's first words: they come with its connection, however far away it is."""
TLS_BEGINS: Final = b"\x16"
"""A handshake's first byte; what is plain here begins with a letter, or with the length of a frame."""

_RECORD_HEAD_BYTES: Final = 5
"""Of TLS: type, version, and how many bytes follow (u16)."""
_UNREAD_BYTES: Final = 16 << 10

Take = Callable[[socket.socket, bool], Awaitable[None]]
"""Takes over a connection that has spoken, and whether it speaks TLS; returns once they agree. Raises OSError."""


class Door:
    """Listens until it is closed. Lives on one event loop."""

    def __init__(self, listening: Sequence[socket.socket], take: Take, handshake_s_max: float) -> None:
        """Begin to accept."""
        self._listening, self._take, self._handshake_s_max = list(listening), take, handshake_s_max
        self._loop = asyncio.get_running_loop()
        self._unfinished: dict[asyncio.Task[None], None] = {}
        """In the order in which they came."""
        for one in self._listening:
            self._loop.add_reader(one, self._accept, one)

    def close(self) -> None:
        """Listen no more; those who have not agreed yet are left."""
        listening, self._listening = self._listening, []
        for one in listening:
            self._loop.remove_reader(one)
            one.close()
        for task in self._unfinished:
            task.cancel()

    async def wait_closed(self) -> None:
        """Return once all of them are gone."""
        if self._unfinished:
            await asyncio.wait(list(self._unfinished))

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                connection, _ = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                self._pause(listening, error)
                return
            connection.setblocking(False)
            if len(self._unfinished) >= UNFINISHED_MAX:
                oldest = next(iter(self._unfinished))
                del self._unfinished[oldest]
                oldest.cancel()
            task = self._loop.create_task(self._greet(connection))
            self._unfinished[task] = None
            task.add_done_callback(lambda done: self._unfinished.pop(done, None))

    def _pause(self, listening: socket.socket, error: OSError) -> None:
        """This process has no file left to open, mostly: callers wait in the backlog meanwhile."""
        LOG.warning("a connection cannot be accepted (%s): raise the limit of open files", error.strerror)
        self._loop.remove_reader(listening)

        def go_on() -> None:
            if listening in self._listening:
                self._loop.add_reader(listening, self._accept, listening)

        self._loop.call_later(NO_FILES_PAUSE_S, go_on)

    async def _greet(self, connection: socket.socket) -> None:
        try:
            async with asyncio.timeout(self._handshake_s_max):
                async with asyncio.timeout(HELLO_S_MAX):
                    first = await self._first_byte(connection)
                    if first == TLS_BEGINS:
                        await self._whole_hello(connection)
                if first:
                    await self._take(connection, first == TLS_BEGINS)
                    return
        except (OSError, TimeoutError) as error:
            LOG.debug("a connection came to nothing: %s", error)
        except asyncio.CancelledError:
            _hang_up(connection)
            raise
        _hang_up(connection)

    async def _first_byte(self, connection: socket.socket) -> bytes:
        """Return the first byte that somebody says, and leave it there; empty if it has left."""
        await self._readable(connection)
        with contextlib.suppress(BlockingIOError):
            return connection.recv(1, socket.MSG_PEEK)
        return b""

    async def _whole_hello(self, connection: socket.socket) -> None:
        """Return once the first record of a handshake is there, which honest callers send at once; leave it there."""
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _RECORD_HEAD_BYTES)
        await self._readable(connection)
        length = int.from_bytes(connection.recv(_RECORD_HEAD_BYTES, socket.MSG_PEEK)[3:], "big")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _RECORD_HEAD_BYTES + length)
        await self._readable(connection)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    async def _readable(self, connection: socket.socket) -> None:
        spoken: asyncio.Future[None] = self._loop.create_future()
        self._loop.add_reader(connection, lambda: None if spoken.done() else spoken.set_result(None))
        try:
            await spoken
        finally:
            self._loop.remove_reader(connection)


def _hang_up(connection: socket.socket) -> None:
    """Close a connection; with something unread there, the other side would be told of a fault."""
    with contextlib.suppress(OSError):
        connection.recv(_UNREAD_BYTES)
    connection.close()


async def bound(host: str, port: int, *, joins: bool = False, listens: bool = True) -> list[socket.socket]:
    """Return sockets that listen at all addresses of a host; raises OSError.

    joins: also beside a process that lets others in; listens: else they only hold the addresses.
    """
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    made: list[socket.socket] = []
    try:
        for family, kind, protocol, _, address in dict.fromkeys(found):
            one = socket.socket(family, kind, protocol)
            made.append(one)
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if joins:
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                one.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            one.bind(address)
            if listens:
                one.listen(BACKLOG)
            one.setblocking(False)
    except OSError:
        for one in made:
            one.close()
        raise
    return made
