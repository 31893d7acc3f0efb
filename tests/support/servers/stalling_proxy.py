"""A loopback TCP proxy that can delay new connections, delay responses, or stall connections without closing them."""

import asyncio
import contextlib
from collections.abc import Callable

from tests.support.ports import free_address

CHUNK_BYTES = 1 << 16


class SilentProxy:
    """Forwards connections to one address. `async with` starts the proxy and closes all connections on exit."""

    def __init__(self, target: str, slow_s: float = 0) -> None:
        """Create the proxy. `slow_s` is the delay before a new connection forwards any data."""
        self._host, port = target.rsplit(":", 1)
        self._port = int(port)
        self.address = free_address()
        self._slow_s = slow_s
        self.late_s = 0.0
        """The delay added to all data from the server."""
        self.connections = 0
        """The number of connections accepted so far."""
        self._passing: set[asyncio.Event] = set()
        """One event per connection, which is set while the connection forwards data."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> SilentProxy:
        host, port = self.address.rsplit(":", 1)
        self._server = await asyncio.start_server(self._serve, host, int(port))
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close every socket now, because a delayed close would never run if the event loop ends first.

        The garbage collector would then warn about the socket, and fail whichever test is running at that time.
        """
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*(writer.wait_closed() for writer in self._writers), return_exceptions=True)

    def hush(self) -> None:
        """Stall all existing connections. New connections still work."""
        for passing in self._passing:
            passing.clear()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        passing = asyncio.Event()
        passing.set()
        self._passing.add(passing)
        self._writers.append(writer)
        there = await asyncio.open_connection(self._host, self._port)
        self._writers.append(there[1])
        back = _Late(writer, lambda: self.late_s)
        for source, sink in ((reader, there[1]), (there[0], back)):
            self._tasks.add(asyncio.create_task(_pump(source, sink, passing, self._slow_s)))


class _Late:
    """A stream writer that delays each write and preserves the order of writes."""

    def __init__(self, writer: asyncio.StreamWriter, late_s: Callable[[], float]) -> None:
        self._writer, self._late_s, self._last_s = writer, late_s, 0.0

    def write(self, data: bytes) -> None:
        """Schedule a write after the current delay."""
        loop = asyncio.get_running_loop()
        self._last_s = max(self._last_s, loop.time() + self._late_s())
        loop.call_at(self._last_s, self._write_unless_closed, data)

    def _write_unless_closed(self, data: bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(data)

    async def drain(self) -> None:
        """Do nothing, because these tests need no backpressure."""

    def close(self) -> None:
        """Close the connection after the last scheduled write."""
        asyncio.get_running_loop().call_at(self._last_s, self._writer.close)


async def _pump(
    source: asyncio.StreamReader, sink: asyncio.StreamWriter | _Late, passing: asyncio.Event, slow_s: float
) -> None:
    with contextlib.suppress(OSError), contextlib.closing(sink):
        await asyncio.sleep(slow_s)
        while data := await source.read(CHUNK_BYTES):
            await passing.wait()
            sink.write(data)
            await sink.drain()
        await passing.wait()
