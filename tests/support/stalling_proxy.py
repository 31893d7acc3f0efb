"""A TCP proxy on loopback that begins slowly, answers late, or falls silent: it is open, but nothing passes."""

import asyncio
import contextlib
from collections.abc import Callable

from tests.support.ports import free_address

CHUNK_BYTES = 1 << 16


class SilentProxy:
    """Forwards connections to one address; `async with` starts it and ends all of them."""

    def __init__(self, target: str, slow_s: float = 0) -> None:
        """`slow_s`: how long it takes until anything passes on a new connection."""
        self._host, port = target.rsplit(":", 1)
        self._port = int(port)
        self.address = free_address()
        self._slow_s = slow_s
        self.late_s = 0.0
        """How long everything takes that comes back."""
        self.connections = 0
        """How many were made so far."""
        self._passing: set[asyncio.Event] = set()
        """One for each connection, set while bytes pass."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> "SilentProxy":
        host, port = self.address.rsplit(":", 1)
        self._server = await asyncio.start_server(self._serve, host, int(port))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def hush(self) -> None:
        """Let nothing pass any more on the connections that there are; new ones work."""
        for passing in self._passing:
            passing.clear()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        passing = asyncio.Event()
        passing.set()
        self._passing.add(passing)
        there = await asyncio.open_connection(self._host, self._port)
        back = _Late(writer, lambda: self.late_s)
        for source, sink in ((reader, there[1]), (there[0], back)):
            self._tasks.add(asyncio.create_task(_pump(source, sink, passing, self._slow_s)))


class _Late:
    """Writes later, in order."""

    def __init__(self, writer: asyncio.StreamWriter, late_s: Callable[[], float]) -> None:
        self._writer, self._late_s, self._last_s = writer, late_s, 0.0

    def write(self, data: bytes) -> None:
        """Write in a while."""
        loop = asyncio.get_running_loop()
        self._last_s = max(self._last_s, loop.time() + self._late_s())
        loop.call_at(self._last_s, self._writer.write, data)

    async def drain(self) -> None:
        """Nothing piles up that matters."""

    def close(self) -> None:
        """End behind what was written."""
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
