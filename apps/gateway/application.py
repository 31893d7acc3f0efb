"""The ASGI application: routes each request to its operation, and turns results and errors into responses."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final
from urllib.parse import unquote

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route, Router
from starlette.types import Receive, Scope, Send

from apps.gateway import problems
from apps.gateway.browser_guard import BrowserGuard
from apps.gateway.decoding import JSON_MEDIA_TYPE, decode_query, read_body
from apps.gateway.inputs import Input
from apps.gateway.monitoring import GatewayMetrics, Readiness
from apps.gateway.openapi import REPLAYED_HEADER, build_document
from apps.gateway.operations import Call, Operation
from apps.gateway.outputs import Problem
from apps.gateway.problems import ProblemError, build_problem, invalid_field, quote_value, request_error
from apps.gateway.reference_page import render_reference_page
from apps.gateway.resources import accounts, events, posting, transfers
from apps.gateway.sessions import SessionPool
from apps.gateway.values import parse_id
from postingengine import Fault

LOG: Final = logging.getLogger(__name__)

OPERATIONS: Final = (*posting.OPERATIONS, *transfers.OPERATIONS, *accounts.OPERATIONS, *events.OPERATIONS)
"""All operations. Routes are tried in this order, so the most frequent request comes first."""
RETRY_AFTER_S: Final = 1
METRICS_MEDIA_TYPE: Final = "text/plain; version=0.0.4"

_COMMON_HEADERS: Final = [(b"cache-control", b"no-store"), (b"x-content-type-options", b"nosniff")]
_PAGE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'"
}

Endpoint = Callable[[Request], Awaitable[Response]]


class Gateway:
    """The gateway as an ASGI application. Use it only on one event loop."""

    def __init__(self, sessions: SessionPool, readiness: Readiness, host_names: Collection[str]) -> None:
        """Build the routes. `host_names` are accepted in the Host header of a gateway that requires no tokens."""
        self.stopping = asyncio.Event()
        """Set this event to end all event streams before a shutdown."""
        self._sessions, self._readiness = sessions, readiness
        self._guard = None if sessions.needs_tokens else BrowserGuard(host_names)
        self._metrics = GatewayMetrics(sessions.__len__)
        document = build_document(OPERATIONS, needs_tokens=sessions.needs_tokens)
        self._document, self._page = msgspec.json.encode(document), render_reference_page(document)
        pages: dict[str, Endpoint] = {
            "/": self._get_reference_page,
            "/docs": self._get_reference_page,
            "/openapi.json": self._get_document,
            "/healthz": self._get_health,
            "/readyz": self._get_readiness,
            "/metrics": self._get_metrics,
        }
        by_path: dict[str, dict[str, Operation | Endpoint]] = {}
        for operation in OPERATIONS:
            by_path.setdefault(operation.path, {})[operation.method] = operation
        by_path |= {path: {"GET": page, "HEAD": page} for path, page in pages.items()}
        routes = [Route(path, _Resource(self, methods)) for path, methods in by_path.items()]
        self._router = Router(routes, redirect_slashes=False, default=_Resource(self, {}))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        # Route by the encoded path, because a name may contain an encoded slash.
        scope["path"] = scope["raw_path"].decode("latin-1")
        await self._router(scope, receive, send)

    async def serve(self, methods: Mapping[str, Operation | Endpoint], request: Request, send: Send) -> None:
        """Serve a request with the operation or page that `methods` has for its method."""
        started_s, target = time.perf_counter(), methods.get(request.method)
        name = target.handler.__name__ if isinstance(target, Operation) else "other"
        stream = None
        try:
            if self._guard is not None:
                self._guard.check(request.headers)
            if target is None:
                raise _no_such_operation(request, methods)
            if not isinstance(target, Operation):
                response = await target(request)
            else:
                session = await self._sessions.acquire(request.headers.getlist("authorization"))
                try:
                    output = await target.handler(
                        Call(session, request, _path_id(request)), await _input(request, target)
                    )
                    if isinstance(output, events.EventStream):
                        stream = output
                        self._metrics.observe(name, 200, time.perf_counter() - started_s)
                        with self._metrics.streams.track_inprogress():
                            await stream.run(request.receive, send, _COMMON_HEADERS, self.stopping)
                        return
                finally:
                    session.end_request()
                response = _json_response(output, target.status, JSON_MEDIA_TYPE, {})
        except ClientDisconnect:
            return
        except Exception as error:
            if stream is not None:
                raise  # The status has been sent, so the server can only close the connection.
            response = _error_response(error, request)
        self._metrics.observe(name, response.status_code, time.perf_counter() - started_s)
        response.raw_headers += _COMMON_HEADERS
        await response(request.scope, request.receive, send)

    async def _get_reference_page(self, _: Request) -> Response:
        return Response(self._page, headers=_PAGE_HEADERS, media_type="text/html")

    async def _get_document(self, _: Request) -> Response:
        return Response(self._document, media_type=JSON_MEDIA_TYPE)

    async def _get_health(self, _: Request) -> Response:
        return Response(b'{"status":"alive"}', media_type=JSON_MEDIA_TYPE)

    async def _get_readiness(self, _: Request) -> Response:
        if not await self._readiness.is_ready():
            raise request_error(503, "NOT_READY", "no router serves: check the cluster with `posting-engine describe`")
        return Response(b'{"status":"ready"}', media_type=JSON_MEDIA_TYPE)

    async def _get_metrics(self, request: Request) -> Response:
        if self._sessions.needs_tokens:  # The metrics reveal the volume of payments.
            (await self._sessions.acquire(request.headers.getlist("authorization"))).end_request()
        return Response(self._metrics.render(), media_type=METRICS_MEDIA_TYPE)


class _Resource:
    """The ASGI application for all methods of one path."""

    def __init__(self, gateway: Gateway, methods: Mapping[str, Operation | Endpoint]) -> None:
        self._gateway, self._methods = gateway, methods

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._gateway.serve(self._methods, Request(scope, receive), send)


def _no_such_operation(request: Request, methods: Collection[str]) -> ProblemError:
    path = quote_value(request.scope["path"])
    if not methods:
        return request_error(404, "PATH_UNKNOWN", f"there is no resource at {path}: see /docs")
    allowed = ", ".join(methods)
    problem = build_problem(405, "METHOD_NOT_ALLOWED", f"{path} takes {allowed}; got {request.method}")
    return ProblemError(problem, {"Allow": allowed})


def _path_id(request: Request) -> bytes:
    for name, encoded_id in request.path_params.items():
        try:
            return parse_id(unquote(encoded_id, errors="strict"), name)
        except UnicodeDecodeError:
            raise invalid_field(name, f"must be percent-encoded UTF-8; got {quote_value(encoded_id)}") from None
    return b""


async def _input(request: Request, operation: Operation) -> msgspec.Struct:
    query_string = request.scope["query_string"]
    if operation.method == "GET":
        return decode_query(query_string, operation.input_type)
    if query_string:  # An ignored `?amount=5` would commit or reverse the full amount.
        decode_query(query_string, Input)
    return await read_body(request, operation.input_type)


def _json_response(output: msgspec.Struct, status: int, media_type: str, headers: dict[str, str]) -> Response:
    if getattr(output, "replayed", False):
        headers[REPLAYED_HEADER] = "true"
    return Response(msgspec.json.encode(output) + b"\n", status, headers or None, media_type)


def _error_response(error: Exception, request: Request) -> Response:
    headers: dict[str, str] = {}
    problem: Problem
    if isinstance(error, ProblemError):
        problem, headers = error.problem, dict(error.headers)
    elif isinstance(error, Fault):
        problem = problems.problem_of_fault(error)
    else:
        LOG.error("a %s request failed", request.method, exc_info=error)
        problem = build_problem(500, "INTERNAL", f"the gateway failed; see its log. {problems.UNKNOWN_OUTCOME_ADVICE}")
        problem.outcome_unknown = request.method == "POST"
    if problem.retryable:
        headers["Retry-After"] = str(RETRY_AFTER_S)
    if problem.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    return _json_response(problem, problem.status, problems.MEDIA_TYPE, headers)
