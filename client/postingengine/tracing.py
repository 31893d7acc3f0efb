"""Adds the client's calls to the application's OpenTelemetry traces.

Only calls made within a sampled span are traced. A batch of posts from several callers has one span, which is a child
of the first traced caller's span and has links to the others.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from postingengine.common.faults import ErrorStatus

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

TRACEPARENT: Final = "traceparent"
"""Name of the W3C Trace Context header."""
LINKS_MAX: Final = 16


class Tracer(Protocol):
    """The part of the OpenTelemetry tracer interface that the client uses."""

    def start_span(self, name: str, /, *args: Any, **settings: Any) -> Any:
        """Start a span."""


class RequestSpan:
    """The span of one request in flight."""

    def __init__(self, span: Any) -> None:
        self._span, context = span, span.get_span_context()
        self.traceparent = f"00-{context.trace_id:032x}-{context.span_id:016x}-01"

    def failed(self, told: ErrorStatus) -> None:
        """Mark the span as failed with the given status."""
        from opentelemetry.trace import StatusCode  # noqa: PLC0415 - the caller has it

        self._span.set_attributes(
            {"rpc.response.status_code": told.code.name, "error.type": told.reason or told.code.name}
        )
        self._span.set_status(StatusCode.ERROR, told.message)

    def end(self) -> None:
        """End the span."""
        self._span.end()


class ClientTracing:
    """Creates the spans of one client."""

    def __init__(self, tracer: Tracer) -> None:
        from opentelemetry import trace  # noqa: PLC0415 - likewise

        self._tracer, self._api = tracer, trace

    def current(self) -> "SpanContext | None":
        """Return the context of the caller's current span, or None if it is not sampled."""
        context = self._api.get_current_span().get_span_context()
        return context if context.is_valid and context.trace_flags.sampled else None

    def begin(self, path: str, caller_spans: "Sequence[SpanContext]") -> RequestSpan:
        """Start the span for a call to `path`, which has the form `/service/method`.

        The new span is a child of the first span in `caller_spans`, and links to the others.
        """
        parent = self._api.set_span_in_context(self._api.NonRecordingSpan(caller_spans[0]))
        span = self._tracer.start_span(
            path[1:],
            parent,
            kind=self._api.SpanKind.CLIENT,
            attributes={"rpc.system.name": "grpc", "rpc.method": path[1:]},
            links=[self._api.Link(context) for context in caller_spans[1:LINKS_MAX]],
        )
        return RequestSpan(span)
