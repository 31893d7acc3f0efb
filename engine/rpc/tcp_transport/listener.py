"""Accepts the connections of the binary transport, both from clients and from other servers."""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Any, Final

from engine.config import split_address
from engine.rpc import sockets
from engine.rpc.tcp_transport.frames import FrameProtocol
from engine.rpc.tls.certificates import Security

LOG: Final = logging.getLogger(__name__)

GREETING_S_MAX: Final = 2.0


class FrameListener[Connection: "AcceptedConnection"]:
    """A port of the binary transport with its open connections. If the address is None, it does not listen."""

    def __init__(
        self, address: str | None, security: Security | None, connect: Callable[[], Connection], links_max: int
    ) -> None:
        """`connect` creates the server's side of a connection. Connections beyond `links_max` are closed."""
        self._address, self.security, self._connect, self.links_max = address, security, connect, links_max
        self.links: set[Connection] = set()
        self._listener: sockets.Listener | None = None

    async def start(self, *, joins: bool = False) -> None:
        """Start listening. Raises `EngineStopped` (ADDRESS_IN_USE). `joins` shares the port, as in `sockets.listen`."""
        if self._address is not None:
            tls, takes_plain = (None, True) if self.security is None else self.security.listener_settings
            self._listener = await sockets.listen(
                self._connect, *split_address(self._address), tls, accepts_plain=takes_plain, shares_port=joins
            )

    async def stop(self, grace_s: float) -> None:
        """Stop listening, wait up to `grace_s` for the connections' tasks, and close all connections."""
        if self._listener is None:
            return
        self._listener.close()
        if tasks := [task for connection in self.links for task in connection.tasks]:
            await asyncio.wait(tasks, timeout=grace_s)
        for connection in list(self.links):
            connection.close()
        await self._listener.wait_closed()


class AcceptedConnection(FrameProtocol):
    """The server's side of one connection. The peer must send its greeting within `GREETING_S_MAX`."""

    tasks: Collection[asyncio.Task[None]]
    """The tasks that are serving the peer."""

    def __init__(self, listener: FrameListener[Any], greets_with: bytes) -> None:
        super().__init__(greets_with)
        self._listener, self.peer = listener, ""
        self._greeting_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, and abort it if there are too many."""
        super().connection_made(transport)
        self.peer = sockets.format_peer_address(transport)
        self._greeting_timer = self._loop.call_later(GREETING_S_MAX, self.abort)
        self._listener.links.add(self)
        if len(self._listener.links) > self._listener.links_max:
            LOG.warning(
                "a binary transport connection from %s was refused because the limit of %s connections is reached, so "
                "the peer falls back to gRPC: check which processes connect to this port",
                self.peer,
                self._listener.links_max,
            )
            self.abort()

    def on_greeting(self) -> None:
        """Cancel the timeout for the greeting."""
        if self._greeting_timer is not None:
            self._greeting_timer.cancel()

    def on_protocol_error(self, reason: str) -> None:
        """Log the protocol violation that closed the connection."""
        LOG.warning(
            "a binary transport connection from %s was closed: %s; if this repeats, check the peer's release, "
            "certificate and configuration",
            self.peer,
            reason,
        )

    def on_disconnect(self) -> None:
        """Unregister the connection and cancel its tasks, as gRPC does for a cancelled call."""
        self._listener.links.discard(self)
        for cancellable in (self._greeting_timer, *self.tasks):
            if cancellable is not None:
                cancellable.cancel()
