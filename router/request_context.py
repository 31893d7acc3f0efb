"""What every call of the router has: a request, a deadline, and a caller whom the nodes are told of."""

import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from prometheus_client.metrics_core import CounterMetricFamily, Metric

from engine.core.records import Words
from engine.rpc.batch import read_batch
from engine.rpc.faults import (
    ABORTED,
    BUG,
    DEADLINE_EXCEEDED,
    GIVEN_UP,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    CallFailed,
    Fault,
    time_to_answer_s,
    unreadable,
)
from engine.rpc.process.logs import Ration
from engine.rpc.process.metrics import PREFIX, Histogram, histogram_metric
from engine.rpc.process.tracing import CURRENT, TRACEPARENT
from engine.rpc.server import Context, Watch
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1 import admin_service_pb2, posting_service_pb2

CALLER_KEY: Final = "postingengine-caller"
"""Metadata by which a router names its caller to a node; a node believes it from peers only."""

M = TypeVar("M", bound=Message)
ServerContext = grpc.aio.ServicerContext[Any, Any]
Handler = Callable[[bytes, ServerContext], Awaitable[bytes]]


def deadline_of(context: ServerContext, default_ms: int) -> float:
    """Return until when to answer, on the monotonic clock, seconds: a little before the caller stops waiting."""
    left_s = context.time_remaining()
    return time.monotonic() + (default_ms / 1000 if left_s is None else time_to_answer_s(min(left_s, 3600.0)))


def caller_of(context: ServerContext) -> Metadata:
    """Return the metadata that names the caller to a node: what an upstream router said, else the peer's address. With
    the trace of the request, where there is one."""
    caller: str | bytes = ""
    for key, value in context.invocation_metadata() or ():
        if key == CALLER_KEY:
            caller = value
            break
    named, span = (CALLER_KEY, caller or context.peer()), CURRENT.get()
    return (named,) if span is None else (named, (TRACEPARENT, span.traceparent))


def parsed(kind: type[M], request: bytes) -> M:
    """Read a request; raises `CallFailed` if it is none of that kind."""
    try:
        return kind.FromString(request)
    except DecodeError as error:
        raise CallFailed(unreadable(kind.DESCRIPTOR.name)) from error


# One line in the log for each request that the cluster failed to answer: whose it was, which transfer, why.
#
# What is wrong with a request itself is told to its caller alone. In an outage thousands fail a second: some are
# logged, and the next line says how many were not.

LOG: Final = logging.getLogger(__name__)

OURS: Final = frozenset({UNAVAILABLE, DEADLINE_EXCEEDED, ABORTED, RESOURCE_EXHAUSTED, GIVEN_UP.code, BUG.code})
"""Codes of faults that are the cluster's, or its callers' patience."""
POSTS: Final = frozenset({"PostTransfers", "StreamTransfers"})
_METHODS: Final = {
    method.name: method.input_type
    for file in (admin_service_pb2, posting_service_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
_ID_FIELDS: Final = ("ids", "id", "account", "account_id")


class Failures:
    """Writes them."""

    def __init__(self) -> None:
        self._ration = Ration()

    def request(self, method: str, fault: Fault, request: bytes, context: Context) -> None:
        """Log a request without an answer, unless that is its own fault."""
        if fault.code in OURS and self._ration.allows():
            self._write(f"{method} failed: {fault.message}", fault, first_id(method, request), context)

    def transfers(self, words: Words, faults: Sequence[Fault], context: Context) -> None:
        """Log a batch, rows of shape (n, 16), that was answered with these faults of its items."""
        ours = [fault for fault in faults if fault.code in OURS]
        if ours and self._ration.allows():
            first = words[ours[0].item or 0, :2].tobytes()
            message = f"{len(ours)} of {len(words)} transfers have no outcome: {ours[0].message}"
            self._write(message, ours[0], first, context)

    def _write(self, message: str, fault: Fault, transfer_id: bytes, context: Context) -> None:
        (_, caller), *_ = caller_of(context)
        told: dict[str, object] = {"reason": fault.reason, "caller": caller}
        if transfer_id:
            told["transfer_id"] = transfer_id.hex()
        if fault.group is not None:
            told["silent_group"] = fault.group
        span = CURRENT.get()
        if trace_id := fault.trace_id or (span.trace_id if span else ""):
            told["trace_id"] = trace_id
        if withheld := self._ration.take_withheld():
            told["withheld"] = withheld
        LOG.warning("%s", message, extra=told)


def first_id(method: str, request: bytes) -> bytes:
    """Return the first id that a request names; nothing where it names none, or cannot be read."""
    try:
        if method in POSTS:
            return read_batch(request).words[0, :2].tobytes()
        message = GetMessageClass(_METHODS[method]).FromString(request)
    except (CallFailed, DecodeError):
        return b""
    for name in _ID_FIELDS:
        found = getattr(message, name, b"")
        if not isinstance(found, bytes):
            found = next(iter(found), b"")
        if isinstance(found, bytes) and found:
            return found
    return b""


# What became of the requests that callers sent to one router: counted by method and outcome, with how long they took.
#
# A batch is one request, however many transfers it brings; what became of these is in `router.metrics`.

ANSWERED: Final = "answered"


class Requests:
    """Counts since the process started."""

    def __init__(self, failures: Failures) -> None:
        """Tell `failures` of what failed."""
        self._failures = failures
        self._times: dict[str, Histogram] = {}
        self._outcomes: Counter[tuple[str, str]] = Counter()

    def of(self, method: str) -> Watch:
        """Return what hears of each request of a method."""
        times, answered = self._times.setdefault(method, Histogram()), (method, ANSWERED)
        return partial(self._ended, times, answered)

    def note_trace(self, method: str, seconds: float, trace_id: str) -> None:
        """Keep the trace of a request as an example of how long some take."""
        self._times.setdefault(method, Histogram()).exemplify(seconds, trace_id)

    def metrics(self) -> Iterator[Metric]:
        """Return both: nothing of methods that nobody called."""
        counted = CounterMetricFamily(
            PREFIX + "router_requests", "Requests by what became of them.", labels=("method", "outcome")
        )
        for labels, count in self._outcomes.items():
            counted.add_metric(labels, count)
        yield counted
        called = {method for method, _ in self._outcomes}
        times = {method: one for method, one in self._times.items() if method in called}
        yield histogram_metric(PREFIX + "router_request_seconds", "How long they took.", times, label="method")

    def _ended(
        self,
        times: Histogram,
        answered: tuple[str, str],
        began_s: float,
        fault: Fault | None,
        request: bytes,
        context: Context,
    ) -> None:
        times.observe(time.perf_counter() - began_s)
        if fault is None:
            self._outcomes[answered] += 1
            return
        method = answered[0]
        self._outcomes[method, fault.reason.lower()] += 1
        self._failures.request(method, fault, request, context)
