"""gRPC's port while a cluster is switched over from plain text to TLS: takes both.

gRPC speaks one of them at a port. So it serves each at a socket of its own in a folder that nobody else may enter, and
the port that callers know hands their connections on, by their first byte.
"""

import asyncio
import contextlib
import socket
import tempfile
from pathlib import Path
from typing import Final, cast

from engine.config import split_address
from engine.rpc.security.tls_listener import Door, bound
from engine.rpc.sockets import HANDSHAKE_S_MAX, address_in_use, address_text, tune

BUFFERED_BYTES_MAX: Final = 1 << 20
"""What one side has not taken yet; then the other one is not read."""

BEHIND: Final = "/"
"""In the name of a connection to gRPC: what follows is the address of the caller whose it is."""


class BothPorts:
    """One address, and the two sockets behind it."""

    def __init__(self, address: str, *, joins: bool = False) -> None:
        """joins: as for `bound`."""
        self._address, self._joins = address, joins
        self._folder = tempfile.TemporaryDirectory(prefix="posting-engine-")
        self._sockets = {kind: str(Path(self._folder.name) / kind) for kind in ("tls", "plain")}
        self._door: Door | None = None

    @property
    def tls(self) -> str:
        """Where gRPC is to speak TLS."""
        return f"unix:{self._sockets['tls']}"

    @property
    def plain(self) -> str:
        """Where it is to speak plain text."""
        return f"unix:{self._sockets['plain']}"

    async def start(self) -> None:
        """Listen, once gRPC does; raises `EngineStopped` (ADDRESS_IN_USE)."""
        try:
            self._door = Door(
                await bound(*split_address(self._address), joins=self._joins), self._hand_on, HANDSHAKE_S_MAX
            )
        except OSError as error:
            raise address_in_use(self._address) from error

    async def stop(self) -> None:
        """Accept nobody more; what is connected goes on until gRPC ends it."""
        if self._door is not None:
            self._door.close()
            await self._door.wait_closed()
        self._folder.cleanup()

    async def _hand_on(self, connection: socket.socket, speaks_tls: bool) -> None:
        loop, path = asyncio.get_running_loop(), self._sockets["tls" if speaks_tls else "plain"]
        tune(connection)
        named = socket.socket(socket.AF_UNIX)
        with contextlib.suppress(OSError):  # a system without such names; then the caller's address is not known
            named.bind(f"\0{self._address}{BEHIND}{address_text(connection.getpeername())}")
        named.setblocking(False)
        await loop.sock_connect(named, path)
        inner, outer = _Half(), _Half()
        inner.other, outer.other = outer, inner
        await loop.create_unix_connection(lambda: inner, sock=named)
        await loop.connect_accepted_socket(lambda: outer, connection)


class _Half(asyncio.Protocol):
    """One of two connections: what it hears, the other one says."""

    other: "_Half"

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._early = b""
        """What is to be said as soon as there is somebody to say it to: a server greets."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=BUFFERED_BYTES_MAX)
        self._transport.write(self._early)

    def data_received(self, data: bytes) -> None:
        if self.other._transport is None:
            self.other._early += data
        else:
            self.other._transport.write(data)

    def connection_lost(self, _: Exception | None) -> None:
        if self.other._transport is not None:
            self.other._transport.close()

    def pause_writing(self) -> None:
        if self.other._transport is not None:
            self.other._transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other._transport is not None:
            self.other._transport.resume_reading()
