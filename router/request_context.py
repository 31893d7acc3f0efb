"""Helpers for every request that a router serves: parsing, deadlines, caller identity, failure logs and metrics."""

import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import grpc
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from engine.config import LimitsConfig
from engine.core.formats.records import ID, Words
from engine.messages.batch import read_batch
from engine.pacing.waits import time_to_answer_s
from engine.process.logs import LogRateLimiter
from engine.rpc.faults import (
    ABORTED,
    CALLER_CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL_ERROR,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    CallFailed,
    Fault,
    parse_request,
)
from engine.rpc.groups.group_client import CALLER_KEY as CALLER_KEY  # noqa: PLC0414
from engine.rpc.grpc.server import Context
from engine.rpc.tcp_transport.frames import Metadata
from engine.telemetry.tracing import CURRENT_SPAN, TRACEPARENT
from postingengine.v1 import admin_service_pb2, payment_pb2, posting_service_pb2
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext

ServerContext = grpc.aio.ServicerContext[Any, Any]
Handler = Callable[[bytes, ServerContext], Awaitable[bytes]]
MessageHandler = Callable[[Any, CallerContext], Awaitable[Message | bytes]]
"""A function that serves the parsed request of one RPC. It may return a response that is already serialized."""


def request_deadline_s(context: ServerContext, default_ms: int) -> float:
    """Return the time by which to respond, in seconds on the monotonic clock, shortly before the caller's own
    deadline.
    """
    remaining_s = context.time_remaining()
    return time.monotonic() + (default_ms / 1000 if remaining_s is None else time_to_answer_s(min(remaining_s, 3600.0)))


class AnonymousCaller(NamedTuple):
    """Takes the place of a call's context for unauthenticated batches, which need no roles and have fixed metadata."""

    metadata: Metadata


def caller_metadata(context: ServerContext) -> Metadata:
    """Return the metadata that identifies the caller to a node, including the request's trace context if there is one.

    The identity is the one that an upstream router sent, or else the peer's address.
    """
    if isinstance(context, AnonymousCaller):
        return context.metadata
    caller: str | bytes = ""
    for key, value in context.invocation_metadata() or ():
        if key == CALLER_KEY:
            caller = value
            break
    identity, span = (CALLER_KEY, caller or context.peer()), CURRENT_SPAN.get()
    return (identity,) if span is None else (identity, (TRACEPARENT, span.traceparent))


def build_handlers(
    by_name: Mapping[str, MessageHandler], limits: LimitsConfig, directory: ClusterDirectory | None = None
) -> dict[str, Handler]:
    """Add parsing, the default deadline of reads and serialization to handlers that are keyed by RPC name.

    With `directory`, a handler waits until the router knows each account's group, and is retried if accounts move.
    """

    async def serve(rpc: str, request: bytes, context: ServerContext) -> bytes:
        caller = CallerContext(request_deadline_s(context, limits.read_deadline_ms_default), caller_metadata(context))
        work = partial(by_name[rpc], parse_request(_REQUEST_TYPES[rpc], request), caller)
        response = await (work() if directory is None else directory.run_with_placement(work, caller.deadline_s))
        return response if isinstance(response, bytes) else response.SerializeToString()

    return {rpc: partial(serve, rpc) for rpc in by_name}


# Logging of requests that the cluster failed to serve, with the caller, the transfer id and the reason. Invalid
# requests are reported only to their callers. The log is rate-limited because thousands of requests fail per second in
# an outage, and each line says how many lines were suppressed.

LOG: Final = logging.getLogger(__name__)

CLUSTER_FAULT_CODES: Final = frozenset(
    {UNAVAILABLE, DEADLINE_EXCEEDED, ABORTED, RESOURCE_EXHAUSTED, CALLER_CANCELLED.code, INTERNAL_ERROR.code}
)
"""The status codes of faults that come from the cluster or from a timeout, as opposed to an invalid request."""
POST_METHODS: Final = frozenset({"PostTransfers", "StreamTransfers"})
_REQUEST_TYPES: Final = {
    method.name: GetMessageClass(method.input_type)
    for file in (admin_service_pb2, payment_pb2, posting_service_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
_ID_FIELDS: Final = ("ids", "id", "account", "account_id")


class FailureLog:
    """Writes rate-limited log lines for requests and transfers that the cluster failed to serve."""

    def __init__(self) -> None:
        self._rate_limit = LogRateLimiter()

    def log_request(self, method: str, fault: Fault, request: bytes, context: Context) -> None:
        """Log a failed request, unless the request itself was invalid."""
        if fault.code in CLUSTER_FAULT_CODES and self._rate_limit.allows():
            self._write(f"{method} failed: {fault.message}", fault, first_id(method, request), context)

    def log_transfers(self, transfers: Words, faults: Sequence[Fault], context: Context) -> None:
        """Log one line for a batch, shape (n, 16), in which some transfers got a cluster-side fault instead of an
        outcome.
        """
        cluster_faults = [fault for fault in faults if fault.code in CLUSTER_FAULT_CODES]
        if cluster_faults and self._rate_limit.allows():
            first_failed_id = transfers[cluster_faults[0].item or 0, ID : ID + 2].tobytes()
            message = (
                f"{len(cluster_faults)} of {len(transfers)} transfers have no outcome: {cluster_faults[0].message}"
            )
            self._write(message, cluster_faults[0], first_failed_id, context)

    def _write(self, message: str, fault: Fault, transfer_id: bytes, context: Context) -> None:
        (_, caller), *_ = caller_metadata(context)
        log_fields: dict[str, object] = {"reason": fault.reason, "caller": caller}
        if transfer_id:
            log_fields["transfer_id"] = transfer_id.hex()
        if fault.group is not None:
            log_fields["silent_group"] = fault.group
        span = CURRENT_SPAN.get()
        if trace_id := fault.trace_id or (span.trace_id if span else ""):
            log_fields["trace_id"] = trace_id
        if suppressed_count := self._rate_limit.take_withheld():
            log_fields["withheld"] = suppressed_count
        LOG.warning("%s", message, extra=log_fields)


def first_id(method: str, request: bytes) -> bytes:
    """Return the first transfer id or account id in a request, or b"" if it has none or cannot be parsed."""
    try:
        if method in POST_METHODS:
            return read_batch(request).words[0, :2].tobytes()
        message = _REQUEST_TYPES[method].FromString(request)
    except CallFailed, DecodeError:
        return b""
    for name in _ID_FIELDS:
        value = getattr(message, name, b"")
        if not isinstance(value, bytes):
            value = next(iter(value), b"")
        if isinstance(value, bytes) and value:
            return value
    return b""
