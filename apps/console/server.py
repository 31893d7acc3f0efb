"""Runs the console process: the cluster poller and the HTTP server with its security middleware."""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, cast

import uvicorn
from starlette.datastructures import MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from apps.console.application import Console
from apps.console.live import LiveFeed, ServerPool
from apps.console.live_chart import LiveChart
from apps.console.visitors import VISITOR_SCOPE_KEY, VisitorAuthenticator
from engine.access.callers import AUTHORIZATION
from engine.config import ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.process.process import ProcessLifetime
from engine.process.request_log import log_requests
from engine.rpc.faults import CallFailed
from engine.rpc.sockets import address_in_use
from engine.rpc.tcp_transport.caller_connections import build_auth_context
from engine.rpc.tls.certificates import CONSOLE, Security, load_security
from engine.rpc.tls.tls_listener import bind_sockets
from operations.cluster_watch.watch import open_poller
from operations.common.chart import ChartOfAccounts
from operations.common.cluster_file import FILE_NAME, load_folder_config
from operations.common.target import ClusterTarget

# Authentication for a secure cluster's console. Each visitor must present a certificate or a token.

CERTIFICATE_STATE_KEY: Final = "certificate"


class ClientCertificateProtocol(H11Protocol):
    """An HTTP protocol that attaches the client's certificate to each request, in gRPC's auth context format."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Read the client's certificate once per connection."""
        super().connection_made(transport)
        self.app_state = {**self.app_state, CERTIFICATE_STATE_KEY: build_auth_context(transport)}


class AuthenticationMiddleware:
    """ASGI middleware that authenticates each visitor by certificate or token."""

    def __init__(self, application: ASGIApp, visitors: VisitorAuthenticator) -> None:
        self._application, self._visitors = application, visitors

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Store the authenticated visitor in the request's scope, or respond with 401."""
        authorization = dict(scope["headers"]).get(AUTHORIZATION.encode(), b"").decode("latin-1")
        certificate = cast(dict[str, Any], scope["state"]).get(CERTIFICATE_STATE_KEY, {})
        try:
            scope[VISITOR_SCOPE_KEY] = self._visitors.authenticate(
                certificate, authorization, str((scope.get("client") or ["a browser"])[0])
            )
        except CallFailed as error:
            message = f"Authentication failed: {error}.\nTo use a client certificate, import it into your browser.\n"
            await PlainTextResponse(message, 401, {"WWW-Authenticate": "Bearer"})(scope, receive, send)
            return
        scope["caller"] = scope[VISITOR_SCOPE_KEY].name
        await self._application(scope, receive, send)


# Protections for every response: the console is read-only, and other sites cannot embed or read it.

STATIC_PATH_PREFIX: Final = "/static/"
"""Path prefix of static files, which are the same for all visitors and may be cached."""
ALLOWED_METHODS: Final = ("GET", "HEAD")
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'self'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class SecurityMiddleware:
    """ASGI middleware that rejects write methods and unknown hosts, and adds security headers."""

    def __init__(self, application: ASGIApp, hosts: Collection[str]) -> None:
        """Wrap an application. `hosts` lists the accepted host names, in lowercase and without ports.

        Other names are rejected to prevent DNS rebinding attacks.
        """
        self._application, self._hosts = application, frozenset(hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject the request or pass it to the application, adding the security headers in both cases."""
        if scope["type"] != "http":
            await self._application(scope, receive, send)
            return

        async def send_guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(SECURITY_HEADERS)
                headers["Cache-Control"] = "no-cache" if scope["path"].startswith(STATIC_PATH_PREFIX) else "no-store"
            await send(message)

        await (self._refusal(scope) or self._application)(scope, receive, send_guarded)

    def _refusal(self, scope: Scope) -> ASGIApp | None:
        if scope["method"] not in ALLOWED_METHODS:
            return PlainTextResponse(
                "The console is read-only: it accepts only GET and HEAD.\n", 405, {"Allow": "GET, HEAD"}
            )
        host_headers = [value.decode("latin-1") for name, value in scope["headers"] if name == b"host"]
        if len(host_headers) != 1 or parse_host(host_headers[0]) not in self._hosts:
            return PlainTextResponse(
                "The console does not accept this host name: see `posting-engine console --host`.\n", 421
            )
        return None


def parse_host(address: str) -> str:
    """Return the host of a Host header in lowercase, without the port or IPv6 brackets."""
    host = address.rpartition("]")[0] if address.startswith("[") else address.partition(":")[0]
    return host.removeprefix("[").lower()


CONNECTIONS_MAX: Final = 1024
CONCURRENT_REQUESTS_MAX: Final = 64
"""Maximum number of concurrent requests to the cluster, across all visitors."""
SHUTDOWN_TIMEOUT_S: Final = 3
"""Time that requests in progress get to finish during shutdown."""


class ConsoleEndpoint(NamedTuple):
    """The address on which the console listens, and the host names that it accepts."""

    host: str
    port: int
    names: Collection[str]
    """The host names that browsers may use in the Host header."""


async def serve(
    target: ClusterTarget,
    endpoint: ConsoleEndpoint,
    lifetime: ProcessLifetime,
    on_ready: Callable[[], None],
    *,
    only_health: bool,
    chart: ChartOfAccounts,
    prefers_file: bool = False,
    logs_requests: bool = False,
) -> None:
    """Serve the console until `lifetime` ends. Raises `EngineStopped`.

    `on_ready` is called as soon as browsers can connect. The cluster's chart replaces `chart` unless `prefers_file`.
    """
    identity, secure = target.load_identity(), secure_config(target)
    security = None if secure is None else load_security(secure, CONSOLE)
    try:
        sockets = await bind_sockets(endpoint.host, endpoint.port)
    except OSError as error:
        raise address_in_use(f"{endpoint.host}:{endpoint.port}") from error
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(CONCURRENT_REQUESTS_MAX, "page"))
    with open_poller(target) as poller:
        servers = ServerPool(target.server, identity)
        live = LiveFeed(poller, only_health=only_health, read_accounts=servers.read_accounts)
        live_chart = LiveChart(chart, prefers_file=prefers_file)
        console = Console(live, poller, servers, only_health=only_health, chart=live_chart)
        background: list[Coroutine[None, None, None]] = [live.run()]
        application: ASGIApp = console.application()
        if secure is not None and security is not None:
            from router.tokens import has_token_keys, load_tokens  # noqa: PLC0415 - its libraries take 10 MB

            tokens = load_tokens(secure, security) if has_token_keys(secure) else None
            visitors = VisitorAuthenticator(secure.cluster_id, security, tokens)
            background += [visitors.reload_roles_forever(poller.reader), security.watch_files()]
            application = AuthenticationMiddleware(application, visitors)
        tasks = [asyncio.create_task(coroutine) for coroutine in background]
        application = SecurityMiddleware(application, endpoint.names)
        server = _Server(_build_uvicorn_config(log_requests(application) if logs_requests else application, security))
        server_task = asyncio.create_task(server.serve(sockets))
        on_ready()
        try:
            await lifetime.wait_for_shutdown()
        finally:
            live.stop()
            server.should_exit = True
            await server_task
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            servers.close()


class _Server(uvicorn.Server):
    """A uvicorn server that leaves signal handling to its caller."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Install no signal handlers."""
        yield


def secure_config(target: ClusterTarget) -> ClusterConfig | None:
    """Return the cluster's configuration if the cluster authenticates callers, and otherwise None."""
    if target.server is not None and target.load_identity() is None:
        return None
    if target.server is not None and not exists(target.folder / FILE_NAME):
        message = "the console of a secure cluster needs its own certificate: pass the --folder of the cluster"
        raise EngineStopped(ExitCode.USAGE, message)
    config = load_folder_config(target.folder)
    return config if isinstance(config.security, SecurityConfig) else None


def _build_uvicorn_config(application: ASGIApp, security: Security | None) -> uvicorn.Config:
    context_factory = None if security is None else lambda *_: security.optional_cert_context
    return uvicorn.Config(
        application,
        access_log=False,
        http=ClientCertificateProtocol,
        lifespan="off",
        limit_concurrency=CONNECTIONS_MAX,
        log_config=None,
        proxy_headers=False,
        server_header=False,
        ssl_context_factory=context_factory,
        timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
        ws="none",
    )
