"""The ASGI application: routes each request to its operation, and turns results and errors into responses."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import msgspec
from starlette.requests import ClientDisconnect
from starlette.routing import Route, Router
from starlette.types import Receive, Scope, Send

from apps.gateway import problems
from apps.gateway.browser_guard import BrowserGuard
from apps.gateway.decoding import JSON_MEDIA_TYPE, decode_query, read_body
from apps.gateway.incoming import IncomingRequest
from apps.gateway.inputs import DependentTransfer, Input
from apps.gateway.monitoring import OTHER_OPERATION, GatewayMetrics, Readiness
from apps.gateway.openapi import REPLAYED_HEADER, build_document
from apps.gateway.operations import FAIL_FAST, Call, Operation, parse_path_id
from apps.gateway.problems import ProblemError, build_problem, invalid_field, quote_value, request_error
from apps.gateway.reference_page import render_reference_page
from apps.gateway.resources import (
    accounts,
    annotations,
    books,
    days,
    events,
    payments,
    posting,
    proposals,
    totals,
    transfers,
)
from apps.gateway.sessions import ROLE_MISSING, Session, SessionPool
from apps.gateway.values import NAMED_PREFIXES
from postingengine import Fault, NotAllowed
from postingengine.common.spelling import MisspelledField

LOG: Final = logging.getLogger(__name__)

OPERATIONS: Final = (
    *posting.OPERATIONS,
    *payments.OPERATIONS,
    *transfers.OPERATIONS,
    *annotations.OPERATIONS,
    *accounts.OPERATIONS,
    *totals.OPERATIONS,
    *days.OPERATIONS,
    *books.OPERATIONS,
    *proposals.OPERATIONS,
    *events.OPERATIONS,
)
"""All operations. Routes are tried in this order, so the most frequent request comes first."""
RETRY_AFTER_S: Final = 1
METRICS_MEDIA_TYPE: Final = "text/plain; version=0.0.4"

_COMMON_HEADERS: Final = [(b"cache-control", b"no-store"), (b"x-content-type-options", b"nosniff")]
_PAGE_POLICY: Final = b"default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'"
_LEDGER_FILTER_ADVICE: Final = "If your role is limited to some ledgers, add the parameter `ledger` with one of them"
_NOT_FINAL_ADVICE: Final = (
    "This response is not final: the id stays unused, so a retry can take effect after a delayed request has arrived"
)
_STORED_REFUSAL_ADVICE: Final = (
    "Before you move the money in another way, resend the request with the original's `debit`, `credit` and `ledger` "
    "to get a permanent outcome"
)
_REPLAYED: Final = (REPLAYED_HEADER.lower().encode(), b"true")


class Reply(NamedTuple):
    """A complete response."""

    status: int
    media_type: str
    body: bytes
    headers: tuple[tuple[bytes, bytes], ...] = ()


Endpoint = Callable[[IncomingRequest], Awaitable[Reply]]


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
        self._document, self._page = msgspec.json.encode(document), render_reference_page(document).encode()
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
        by_path |= {path: {"GET": page} for path, page in pages.items()}
        for methods in by_path.values():
            if "GET" in methods:
                methods["HEAD"] = methods["GET"]  # The server leaves out the body.
        routes = [Route(path, _Resource(self, methods)) for path, methods in by_path.items()]
        self._router = Router(routes, redirect_slashes=False, default=_Resource(self, {}))

    def __call__(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        """Serve one request."""
        # Route by the encoded path, because a name may contain an encoded slash.
        scope["path"] = scope["raw_path"].decode("latin-1")
        return self._router(scope, receive, send)

    async def serve(self, methods: Mapping[str, Operation | Endpoint], request: IncomingRequest, send: Send) -> None:
        """Serve a request with the operation or page that `methods` has for its method."""
        started_s, target = time.perf_counter(), methods.get(request.scope["method"])
        name = target.handler.__name__ if isinstance(target, Operation) else OTHER_OPERATION
        session = None
        try:
            if self._guard is not None:
                self._guard.check(request)
            if target is None:
                raise _no_such_operation(request, methods)
            if isinstance(target, Operation):
                session = await self._acquire_session(request, target)
                request.scope["caller"] = session.caller
                output = await _run_handler(target, session, request)
                reply = output if target.is_stream else _json_reply(target.status, JSON_MEDIA_TYPE, output)
            else:
                reply = await target(request)
        except ClientDisconnect:
            pass
        except Exception as error:
            await self._send(name, started_s, _error_reply(error, request, target), send)
        else:
            if isinstance(reply, Reply):
                await self._send(name, started_s, reply, send)
            elif request.scope["method"] == "HEAD":
                self._metrics.observe(name, 200, time.perf_counter() - started_s)
                await reply.send_headers_only(send, _COMMON_HEADERS)
            else:
                self._metrics.observe(name, 200, time.perf_counter() - started_s)
                with self._metrics.streams.track_inprogress():
                    await reply.run(request.receive, send, _COMMON_HEADERS, self.stopping)
        finally:
            if session is not None:
                session.end_request()

    async def _acquire_session(self, request: IncomingRequest, operation: Operation) -> Session:
        if (fail_fast := request.header(b"fail-fast")) not in (None, "true", "false"):
            raise invalid_field(FAIL_FAST, f"must be true or false; got {quote_value(fail_fast or '')}")
        try:
            return await self._sessions.acquire(request.header(b"authorization"), fail_fast=fail_fast == "true")
        except NotAllowed as fault:
            if fault.reason != ROLE_MISSING:
                raise
            # A session starts by reading the ledgers, which any role allows. The engine's message suggests `read`.
            suits_tenants = operation.role in ("read", "post", "annotate")
            tenant_advice = "limit it with --owner OWNER for a tenant" if suits_tenants else "never give it to a tenant"
            message = (
                f"the caller has no role, and this request needs the role {operation.role}: an administrator can grant "
                f"it to the token's `sub` with `posting-engine roles grant NAME {operation.role}`; a NAME that starts "
                "with client/ means a certificate, so a token needs another `sub`. "
                f"That grant covers the accounts of every owner, so {tenant_advice}"
            )
            raise request_error(403, "ROLE_MISSING", message) from None

    async def _send(self, operation: str, started_s: float, reply: Reply, send: Send) -> None:
        self._metrics.observe(operation, reply.status, time.perf_counter() - started_s)
        headers = [(b"content-type", reply.media_type.encode()), (b"content-length", b"%d" % len(reply.body))]
        headers += (*_COMMON_HEADERS, *reply.headers)
        await send({"type": "http.response.start", "status": reply.status, "headers": headers})
        await send({"type": "http.response.body", "body": reply.body})

    async def _get_reference_page(self, _: IncomingRequest) -> Reply:
        return Reply(200, "text/html; charset=utf-8", self._page, ((b"content-security-policy", _PAGE_POLICY),))

    async def _get_document(self, _: IncomingRequest) -> Reply:
        return Reply(200, JSON_MEDIA_TYPE, self._document)

    async def _get_health(self, _: IncomingRequest) -> Reply:
        return _json_reply(200, JSON_MEDIA_TYPE, {"status": "alive"})

    async def _get_readiness(self, _: IncomingRequest) -> Reply:
        if not await self._readiness.is_ready():
            raise request_error(
                503, "NOT_READY", "no router is available: check the cluster with `posting-engine describe`"
            )
        return _json_reply(200, JSON_MEDIA_TYPE, {"status": "ready"})

    async def _get_metrics(self, request: IncomingRequest) -> Reply:
        if self._sessions.needs_tokens:  # The metrics reveal the volume of payments.
            session = await self._sessions.acquire(request.header(b"authorization"))
            try:
                # A session outlives its token, so the engine must check the token for every request.
                await session.read_ledgers()
            finally:
                session.end_request()
        return Reply(200, METRICS_MEDIA_TYPE, self._metrics.render())


class _Resource:
    """The ASGI application for all methods of one path."""

    def __init__(self, gateway: Gateway, methods: Mapping[str, Operation | Endpoint]) -> None:
        self._gateway, self._methods = gateway, methods

    def __call__(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        return self._gateway.serve(self._methods, IncomingRequest(scope, receive), send)


def _no_such_operation(request: IncomingRequest, methods: Collection[str]) -> ProblemError:
    path = quote_value(request.scope["path"])
    if not methods:
        segments = unquote(request.scope["path"]).split("/")
        may_be_split_name = any(segment.startswith(NAMED_PREFIXES) for segment in segments[:-1])
        advice = "write a slash in a name as %2F, or see /docs" if may_be_split_name else "see /docs"
        return request_error(404, "PATH_UNKNOWN", f"there is no resource at {path}: {advice}")
    allowed = ", ".join(methods)
    problem = build_problem(405, "METHOD_NOT_ALLOWED", f"{path} accepts only {allowed}; got {request.scope['method']}")
    return ProblemError(problem, {"Allow": allowed})


async def _run_handler(operation: Operation, session: Session, request: IncomingRequest) -> Any:
    """Return the output of an operation. Raises `ProblemError`, which describes a failure in the request's terms."""
    call, fields = Call(session, request, parse_path_id(request)), await _input(request, operation)
    try:
        return await operation.handler(call, fields)
    except Fault as fault:
        omits_ledger_filter = operation.method == "GET" and not getattr(fields, "ledger", True)
        error = ProblemError(session.describe_fault(fault, _LEDGER_FILTER_ADVICE if omits_ledger_filter else ""))
    except ProblemError as problem_error:
        error = problem_error
    if error.problem.status == HTTPStatus.NOT_FOUND:
        # The message has only a UUID, which a caller who sent a name has never seen.
        sent_id = call.path_text or getattr(fields, "account", None)
        if isinstance(sent_id, str) and sent_id.startswith(NAMED_PREFIXES):
            error.problem.detail = f"{quote_value(sent_id)} was not found: {error.problem.detail}"
        if operation.method == "POST":  # Only the gateway's lookup failed, so the engine has stored no refusal.
            error.problem.retryable = True
            error.problem.detail += f". {_NOT_FINAL_ADVICE}"
            if isinstance(fields, DependentTransfer):
                error.problem.detail += f". {_STORED_REFUSAL_ADVICE}"
    raise error


async def _input(request: IncomingRequest, operation: Operation) -> msgspec.Struct:
    query_string = request.scope["query_string"]
    if operation.method == "GET":
        return decode_query(query_string, operation.input_type)
    if query_string:  # An ignored `?amount=5` would commit or reverse the full amount.
        decode_query(query_string, Input)
    return await read_body(request, operation.input_type)


def _json_reply(status: int, media_type: str, output: object, *headers: tuple[bytes, bytes]) -> Reply:
    if getattr(output, "replayed", False):
        headers = (*headers, _REPLAYED)
    return Reply(status, media_type, msgspec.json.encode(output) + b"\n", headers)


def _error_reply(error: Exception, request: IncomingRequest, target: Operation | Endpoint | None) -> Reply:
    method = request.scope["method"]
    headers: dict[str, str] = {}
    if isinstance(error, ProblemError):
        problem, headers = error.problem, dict(error.headers)
    elif isinstance(error, MisspelledField):
        problem = problems.get_problem(error)
    elif isinstance(error, Fault):
        problem = problems.problem_of_fault(error)
    else:
        LOG.error("a %s request failed", method, exc_info=error)
        problem = build_problem(500, "INTERNAL", f"the gateway failed; see its log. {problems.UNKNOWN_OUTCOME_ADVICE}")
        problem.outcome_unknown = method == "POST"
    is_stream = isinstance(target, Operation) and target.is_stream
    if problem.retryable and is_stream and events.is_event_source(request):
        # `EventSource` reconnects after a stream has ended, but gives up permanently after an error status.
        return Reply(
            200, events.CONTENT_TYPE, b"retry: %d\n%s" % (1000 * RETRY_AFTER_S, events.format_problem(problem))
        )
    if problem.retryable:
        headers["Retry-After"] = str(RETRY_AFTER_S)
    if problem.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    encoded_headers = ((name.encode(), value.encode()) for name, value in headers.items())
    return _json_reply(problem.status, problems.MEDIA_TYPE, problem, *encoded_headers)
