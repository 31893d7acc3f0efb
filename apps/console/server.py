"""The console as a process: one look at the cluster, and one port for browsers."""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, cast

import uvicorn
from starlette.datastructures import MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from apps.cluster_watch.watch import watching
from apps.common.cluster_file import FILE_NAME, config_of
from apps.common.target import Target
from apps.console.application import Console
from apps.console.live import Live, Servers
from apps.console.queries import Reading
from apps.console.visitors import VISITOR, Visitors
from engine.config import ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import CallFailed
from engine.rpc.process.process import Lifetime
from engine.rpc.security.callers import AUTHORIZATION
from engine.rpc.security.certificates import CONSOLE, Security, security_of
from engine.rpc.security.tls_listener import bound
from engine.rpc.sockets import address_in_use
from engine.rpc.tcp_transport.caller_connections import shown_in
from router.tokens import KEYS_FILE, load_tokens

# The door of a secure cluster's console: who comes shows a certificate or a token, and is known by name behind it.

SHOWN: Final = "certificate"


class ShownProtocol(H11Protocol):
    """HTTP whose requests have the certificate of the other side with them, as gRPC shows it."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Look at it once."""
        super().connection_made(transport)
        self.app_state = {**self.app_state, SHOWN: shown_in(transport)}


class Door:
    """Stands before the application."""

    def __init__(self, application: ASGIApp, visitors: Visitors) -> None:
        self._application, self._visitors = application, visitors

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Name the visitor, or turn them away."""
        said = dict(scope["headers"]).get(AUTHORIZATION.encode(), b"").decode("latin-1")
        shown = cast(dict[str, Any], scope["state"]).get(SHOWN, {})
        try:
            scope[VISITOR] = self._visitors.of(shown, said, str((scope.get("client") or ["a browser"])[0]))
        except CallFailed as failed:
            words = f"Nobody knows you here: {failed}.\nA browser shows a certificate once that is imported into it.\n"
            await PlainTextResponse(words, 401, {"WWW-Authenticate": "Bearer"})(scope, receive, send)
            return
        await self._application(scope, receive, send)


# What every answer of the console has in common: it changes nothing, and no other page can use or read it.

FILES: Final = "/static/"
"""Paths of what is the same for everybody, and may be kept."""
METHODS: Final = ("GET", "HEAD")
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'self'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class Guard:
    """Stands before the application."""

    def __init__(self, application: ASGIApp, hosts: Collection[str]) -> None:
        """hosts: the names, in small letters and without ports, by which browsers may reach it: any other one is a
        stranger's page that has its own name point here."""
        self._application, self._hosts = application, frozenset(hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer, or hand on."""
        if scope["type"] != "http":
            await self._application(scope, receive, send)
            return

        async def send_guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(HEADERS)
                headers["Cache-Control"] = "no-cache" if scope["path"].startswith(FILES) else "no-store"
            await send(message)

        await (self._refusal(scope) or self._application)(scope, receive, send_guarded)

    def _refusal(self, scope: Scope) -> ASGIApp | None:
        if scope["method"] not in METHODS:
            return PlainTextResponse(
                "The console changes nothing: it takes GET and HEAD.\n", 405, {"Allow": "GET, HEAD"}
            )
        named = [value.decode("latin-1") for name, value in scope["headers"] if name == b"host"]
        if len(named) != 1 or host_of(named[0]) not in self._hosts:
            return PlainTextResponse(
                "The console does not go by this name: see `posting-engine console --host`.\n", 421
            )
        return None


def host_of(address: str) -> str:
    """Return the host of a Host header, in small letters, without a port, an IPv6 host without brackets."""
    host = address.rpartition("]")[0] if address.startswith("[") else address.partition(":")[0]
    return host.removeprefix("[").lower()


CONNECTIONS_MAX: Final = 1024
PAGES_AT_ONCE: Final = 32
"""That wait for the cluster."""
STOP_S_MAX: Final = 3
"""What is being answered then may take so long."""


class Place(NamedTuple):
    """Where browsers find it."""

    host: str
    port: int
    names: Collection[str]
    """By which they may ask for it."""


async def serve(
    target: Target, place: Place, lifetime: Lifetime, greet: Callable[[], None], *, only_health: bool
) -> None:
    """Serve as long as the lifetime lasts; raises `EngineStopped`. greet: called once browsers can connect."""
    shown, secure = target.shown(), secure_config(target)
    security = None if secure is None else security_of(secure, CONSOLE)
    try:
        sockets = await bound(place.host, place.port)
    except OSError as error:
        raise address_in_use(f"{place.host}:{place.port}") from error
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(PAGES_AT_ONCE, "page"))
    with watching(target) as watch:
        servers, reading = Servers(target.server, shown), Reading()
        live = Live(watch, only_health=only_health, read_accounts=partial(servers.read_accounts, reading))
        console = Console(live, watch.reader, servers, reading, only_health=only_health)
        looking: list[Coroutine[None, None, None]] = [live.run()]
        application: ASGIApp = console.application()
        if secure is not None and security is not None:
            tokens = load_tokens(secure, security) if (security.folder / KEYS_FILE).exists() else None
            visitors = Visitors(secure.cluster_id, security, tokens)
            looking += [visitors.keep_roles(watch.reader), security.keep_fresh()]
            application = Door(application, visitors)
        tasks = [asyncio.create_task(one) for one in looking]
        server = _Server(_config(Guard(application, place.names), security))
        serving = asyncio.create_task(server.serve(sockets))
        greet()
        try:
            await lifetime.over()
        finally:
            live.stop()
            server.should_exit = True
            await serving
            for one in tasks:
                one.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            console.close()


class _Server(uvicorn.Server):
    """Leaves signals to whoever started it."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Capture none."""
        yield


def secure_config(target: Target) -> ClusterConfig | None:
    """Return the file of a cluster that asks who calls, as its console will; None where nobody asks."""
    if target.server is not None and target.shown() is None:
        return None
    if target.server is not None and not (target.folder / FILE_NAME).exists():
        words = "the console of a secure cluster has a certificate of its own: name the --folder of the cluster"
        raise EngineStopped(ExitCode.USAGE, words)
    config = config_of(target.folder)
    return config if isinstance(config.security, SecurityConfig) else None


def _config(application: ASGIApp, security: Security | None) -> uvicorn.Config:
    invite = None if security is None else lambda *_: security.inviting
    return uvicorn.Config(
        application,
        access_log=False,
        http=ShownProtocol,
        lifespan="off",
        limit_concurrency=CONNECTIONS_MAX,
        log_config=None,
        proxy_headers=False,
        server_header=False,
        ssl_context_factory=invite,
        timeout_graceful_shutdown=STOP_S_MAX,
        ws="none",
    )
