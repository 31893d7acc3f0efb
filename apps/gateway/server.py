"""Runs the gateway: builds the HTTP server and its TLS context, and shuts down without dropping a request."""

import asyncio
import logging
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import grpc
import uvicorn
from starlette.types import ASGIApp

from apps.gateway.application import Gateway
from apps.gateway.monitoring import Readiness
from apps.gateway.protocol import CONNECTIONS_MAX, STALL_S_MAX, LimitedProtocol
from apps.gateway.sessions import SessionPool
from postingengine import AsyncClient, read_key, read_pem, token_credentials

LOG: Final = logging.getLogger(__name__)

KEEP_ALIVE_S: Final = 75
"""Idle time after which a connection is closed. Load balancers, which commonly wait 60 s, must close first."""
HOUSEKEEPING_INTERVAL_S: Final = 2.0
ACCEPT_PAUSE_S: Final = 0.1
"""Time for which connections wait in the backlog after an error, such as a lack of file descriptors."""
DRAIN_SLACK_S: Final = 2
"""Time that requests get to finish during a shutdown, in addition to their own timeout."""


class EngineAddress(NamedTuple):
    """How the gateway reaches the engine. It holds no credentials, because each caller brings its own."""

    routers: Sequence[str]
    timeout_s: float
    needs_tokens: bool
    ca: Path | None
    """The authority that signed the routers' certificates, or None for the system's authorities."""

    def connect(self, token: str, fail_fast: bool = False) -> AsyncClient:
        """Build the client for one caller. The CA file is read each time, so that a replaced authority is picked up."""
        credentials = token_credentials(token, self.ca) if self.needs_tokens else None
        return AsyncClient(self.routers, credentials=credentials, timeout_s=self.timeout_s, fail_fast=fail_fast)

    def anonymous_credentials(self) -> grpc.ChannelCredentials | None:
        """Return the credentials for health checks. Raises ValueError if the CA file cannot be read."""
        if not self.needs_tokens:
            return None
        return grpc.ssl_channel_credentials(None if self.ca is None else read_pem(self.ca))


class ServerCertificate:
    """The certificate that the gateway shows to callers. New connections use the files' latest valid contents."""

    def __init__(self, cert: Path, key: Path) -> None:
        """Load the certificate and its key. Raises ValueError if they are unusable."""
        self._cert, self._key = cert, key
        self._loaded = self._read()
        self.context = self._build_context()

    def reload_if_changed(self) -> None:
        """Load the files again if they have changed. Invalid files are ignored, because they may be partly written."""
        try:
            if (contents := self._read()) != self._loaded:
                self._build_context()  # A failed load would leave the live context without a matching key.
                self.context.load_cert_chain(self._cert, self._key, "")
                self._loaded = contents
                LOG.info("loaded the renewed certificate %s", self._cert)
        except (ValueError, OSError) as error:
            LOG.warning("the new certificate cannot be loaded, so the previous certificate stays in use: %s", error)

    def _read(self) -> tuple[bytes, bytes]:
        return read_pem(self._cert), read_key(self._key)

    def _build_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(self._cert, self._key, "")
        except OSError as error:
            message = f"{self._cert} and {self._key} must be a PEM certificate and its key, without a password"
            raise ValueError(message) from error
        return context


class Listener(NamedTuple):
    """Where and how the gateway accepts callers."""

    sockets: list[socket.socket]
    certificate: ServerCertificate | None
    host_names: Collection[str]
    middleware: Callable[[ASGIApp], ASGIApp] | None = None


async def serve(
    engine: EngineAddress,
    listener: Listener,
    sessions_max: int,
    on_ready: Callable[[], None],
    wait_for_shutdown: Callable[[], Awaitable[None]],
) -> None:
    """Serve until `wait_for_shutdown` returns. Then stop accepting, end the event streams and finish all requests."""
    sessions = SessionPool(engine.connect, needs_tokens=engine.needs_tokens, sessions_max=sessions_max)
    readiness = Readiness(engine.routers, engine.anonymous_credentials)
    gateway = Gateway(sessions, readiness, listener.host_names)
    certificate = listener.certificate
    config = uvicorn.Config(
        gateway if listener.middleware is None else listener.middleware(gateway),
        access_log=False,
        http=LimitedProtocol,
        interface="asgi3",
        lifespan="off",
        log_config=None,
        proxy_headers=False,
        server_header=False,
        ssl_context_factory=None if certificate is None else lambda *_: certificate.context,
        timeout_graceful_shutdown=int(engine.timeout_s) + 2 * DRAIN_SLACK_S,
        timeout_keep_alive=KEEP_ALIVE_S,
        ws="none",
    )
    server = _Server(config)
    serving = asyncio.create_task(server.serve(listener.sockets))
    housekeeping = asyncio.create_task(_keep_house(server, sessions, certificate))
    shutdown = asyncio.ensure_future(wait_for_shutdown())
    on_ready()
    try:
        await asyncio.wait({serving, shutdown}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        gateway.stopping.set()
        server.should_exit = True
        # uvicorn would cancel the request of a caller that does not read, and log that as an error of the gateway.
        aborting = asyncio.get_running_loop().call_later(engine.timeout_s + DRAIN_SLACK_S, server.abort_connections)
        await serving
        aborting.cancel()
        housekeeping.cancel()
        await sessions.close()


async def _keep_house(server: uvicorn.Server, sessions: SessionPool, certificate: ServerCertificate | None) -> None:
    """Drop stalled connections and idle sessions, and pick up a renewed certificate, until cancelled."""
    while True:
        await asyncio.sleep(HOUSEKEEPING_INTERVAL_S)
        now_s = time.monotonic()
        for connection in list(server.server_state.connections):
            if isinstance(connection, LimitedProtocol):
                connection.abort_if_stalled(now_s)
        sessions.close_idle()
        if certificate is not None:
            certificate.reload_if_changed()


class _Server(uvicorn.Server):
    """A uvicorn server that accepts all waiting connections at once, and leaves signal handling to its caller.

    uvloop accepts one connection per iteration of the event loop. An iteration of a busy gateway serves hundreds of
    requests, so a health check would wait for seconds behind a burst of new connections.
    """

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start accepting connections."""
        await super().startup([])
        self._loop, self._handshakes = asyncio.get_running_loop(), set[asyncio.Task[None]]()
        for listening_socket in sockets or ():
            listening_socket.setblocking(False)
            listening_socket.listen(CONNECTIONS_MAX)
            self._watch(listening_socket)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop accepting connections, and finish the requests in progress."""
        for listening_socket in sockets or ():
            self._loop.remove_reader(listening_socket)
        for handshake in self._handshakes:
            handshake.cancel()
        await super().shutdown(sockets)

    def abort_connections(self) -> None:
        """Drop all connections, without waiting for their callers."""
        for connection in list(self.server_state.connections):
            connection.transport.abort()

    def _watch(self, listening_socket: socket.socket) -> None:
        if not self.should_exit:
            self._loop.add_reader(listening_socket, self._accept, listening_socket)

    def _accept(self, listening_socket: socket.socket) -> None:
        try:
            for _ in range(CONNECTIONS_MAX):
                self._handshakes.add(handshake := self._loop.create_task(self._connect(listening_socket.accept()[0])))
                handshake.add_done_callback(self._handshakes.discard)
        except BlockingIOError, ConnectionAbortedError:
            pass
        except OSError as error:
            LOG.warning("a connection cannot be accepted (%s): raise the limit of open files", error.strerror)
            self._loop.remove_reader(listening_socket)
            self._loop.call_later(ACCEPT_PAUSE_S, self._watch, listening_socket)

    async def _connect(self, connection: socket.socket) -> None:
        protocol, tls = LimitedProtocol(self.config, self.server_state, self.lifespan.state), self.config.ssl
        with suppress(OSError):  # The caller has left, or its TLS handshake has failed.
            await self._loop.connect_accepted_socket(
                lambda: protocol, connection, ssl=tls, ssl_handshake_timeout=STALL_S_MAX if tls else None
            )

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Install no signal handlers."""
        yield
