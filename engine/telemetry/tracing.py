"""Distributed tracing with OpenTelemetry. If tracing is off, the library is not imported and no span is created.

`OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` turns tracing on, and the library reads the other
exporter settings. `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` select the requests to trace. Without them, only
requests whose caller's trace is sampled are traced. This module samples by itself, before any span exists, so that an
untraced request costs one `if`. A batch is one request, however many transfers it holds. Span names follow the semantic
conventions for RPC.
"""

import importlib
import logging
import os
import random
import re
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from engine.redaction import redact_address, redact_address_parts
from engine.rpc.faults import CODES, INTERNAL_ERROR, CallFailed, Fault
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.tcp_transport.frames import Metadata

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.id_generator import IdGenerator
    from opentelemetry.trace import Span as OtelSpan

    from engine.rpc.streams import NumberedBatch, PostBatch  # That module loads Numba, which commands do not need.


LOG: Final = logging.getLogger(__name__)

ENDPOINT: Final = "OTEL_EXPORTER_OTLP_ENDPOINT"
TRACES_ENDPOINT: Final = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"
PROTOCOL: Final = "OTEL_EXPORTER_OTLP_PROTOCOL"
_EXPORTER_MODULES: Final = {"grpc": "grpc", "http/protobuf": "http"}
"""The name of OpenTelemetry's exporter module for each OTLP protocol."""
_EXPORTER_LOGGERS: Final = frozenset({"opentelemetry", "grpc", "requests", "urllib3"})
"""The top-level loggers of the libraries that see the collector's address."""
SAMPLER: Final = "OTEL_TRACES_SAMPLER"
SAMPLER_ARG: Final = "OTEL_TRACES_SAMPLER_ARG"
TRACEPARENT: Final = "traceparent"
"""The W3C Trace Context header, which travels in gRPC metadata."""
SERVER_ERROR_CODES: Final = frozenset(
    ("UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")
)
"""The gRPC statuses that mark a span as failed. The semantic conventions treat all others as caller errors."""
FLUSH_MS_MAX: Final = 2000
_TRACEPARENT_FORMAT: Final = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})")
_SAMPLED_FLAG: Final = 1
_RATIO_BITS: Final = 64
"""Number of low bits of a trace id that OpenTelemetry's ratio sampler compares with its threshold."""

Attributes = Mapping[str, str | int]
TraceEndCallback = Callable[[str, float, str], None]
"""A callback that receives (method, seconds, trace id) after each traced request."""


class Span:
    """One operation of a traced request. Times are in nanoseconds since 1970."""

    def __init__(self, tracing: Tracing, span: OtelSpan) -> None:
        self._tracing, self._span = tracing, span
        span_context = span.get_span_context()
        self.trace_id = f"{span_context.trace_id:032x}"
        self.traceparent = f"00-{self.trace_id}-{span_context.span_id:016x}-01"

    def add_child(self, name: str, began_ns: int, ended_ns: int, attributes: Attributes) -> None:
        """Record a finished child span with the given start and end times."""
        self._tracing.start_span(name, self.traceparent, attributes, at_ns=began_ns).end(ended_ns)

    def fail(self, fault: Fault) -> None:
        """Record on the span the fault with which the request failed."""
        from opentelemetry.trace import Status, StatusCode  # noqa: PLC0415 - see above

        code = CODES[fault.code].name
        self._span.set_attributes({"rpc.response.status_code": code, "error.type": fault.reason})
        if code in SERVER_ERROR_CODES:
            self._span.set_status(Status(StatusCode.ERROR, fault.message))

    def end(self, at_ns: int | None = None) -> None:
        """End the span at `at_ns`, or now."""
        self._span.end(at_ns)


CURRENT_SPAN: ContextVar[Span | None] = ContextVar("span", default=None)
"""The span of the request that the current task serves, or None if the request is not traced."""


class Tracing:
    """Samples requests and creates the spans of one process."""

    def __init__(
        self,
        provider: TracerProvider,
        share: float,
        give_up: Callable[[], None] = lambda: None,
        *,
        parent_based: bool = True,
    ) -> None:
        """Trace the fraction `share` of all requests. If `parent_based`, a caller's own sampling decision overrides it.

        `give_up` aborts an export of spans that is in progress.
        """
        self._provider, self._share, self._abort_export = provider, share, give_up
        self._parent_based = parent_based
        self._tracer = provider.get_tracer("posting-engine")
        self.on_end: list[TraceEndCallback] = []

    def close(self) -> None:
        """Flush the remaining spans within `FLUSH_MS_MAX` and shut down.

        The deadline is needed because the library retries an unreachable collector for ten seconds per batch, which
        would delay the process's exit.
        """
        flush_thread = threading.Thread(target=self._provider.force_flush, name="traces", daemon=True)
        flush_thread.start()
        flush_thread.join(FLUSH_MS_MAX / 1000)
        if flush_thread.is_alive():
            self._abort_export()
        self._provider.shutdown()

    def start_span(
        self, name: str, traceparent: str, attributes: Attributes, *, kind: str = "INTERNAL", at_ns: int | None = None
    ) -> Span:
        """Start a child span of `traceparent`, or a new trace if `traceparent` is empty or malformed."""
        from opentelemetry import trace  # noqa: PLC0415 - see above

        parent = None
        if traceparent_match := _TRACEPARENT_FORMAT.fullmatch(traceparent):
            context = trace.SpanContext(
                int(traceparent_match[1], 16),
                int(traceparent_match[2], 16),
                is_remote=True,
                trace_flags=trace.TraceFlags(1),
            )
            parent = trace.set_span_in_context(trace.NonRecordingSpan(context))
        span = self._tracer.start_span(
            name, parent, kind=trace.SpanKind[kind], attributes=dict(attributes), start_time=at_ns
        )
        return Span(self, span)

    def should_sample(self, traceparent: str) -> bool:
        """Return whether to trace a request, given its `traceparent` header, which may be empty."""
        parent = _TRACEPARENT_FORMAT.fullmatch(traceparent) if traceparent else None
        if parent is None:
            return self._share > 0 and random.random() < self._share
        if self._parent_based:
            return bool(int(parent[3], 16) & _SAMPLED_FLAG)
        return int(parent[1], 16) % (1 << _RATIO_BITS) < _ratio_threshold(self._share)

    def wrap_unary(self, path: str, behaviour: UnaryHandler) -> UnaryHandler:
        """Wrap a unary handler so that each sampled request gets a span."""

        async def call(data: bytes, context: Context) -> bytes:
            traceparent = get_traceparent(context.invocation_metadata())
            if not self.should_sample(traceparent):
                return await behaviour(data, context)
            with self.server_span(path, traceparent):
                return await behaviour(data, context)

        return call

    def wrap_batches(self, path: str, post: PostBatch) -> PostBatch:
        """Wrap the function that posts one batch of a StreamTransfers call, so that each sampled batch gets a span."""

        async def post_one(numbered: NumberedBatch) -> bytes:
            if not self.should_sample(numbered.traceparent):
                return await post(numbered)
            with self.server_span(path, numbered.traceparent):
                return await post(numbered)

        return post_one

    @contextmanager
    def server_span(self, path: str, traceparent: str) -> Iterator[Span]:
        """Run the `with` block inside a server span for one request."""
        started_s = time.perf_counter()
        span = self.start_span(path[1:], traceparent, rpc_attributes(path), kind="SERVER")
        context_token = CURRENT_SPAN.set(span)
        try:
            with _record_outcome(span):
                yield span
        finally:
            CURRENT_SPAN.reset(context_token)
            for callback in self.on_end:
                callback(path.rpartition("/")[2], time.perf_counter() - started_s, span.trace_id)

    async def send_traced[T](
        self, path: str, metadata: Metadata, attributes: Attributes, send: Callable[[Metadata], Awaitable[T]]
    ) -> T:
        """Send an outgoing request inside a client span, and pass that span to the receiver as its parent."""
        span = self.start_span(
            path[1:], get_traceparent(metadata), {**rpc_attributes(path), **attributes}, kind="CLIENT"
        )
        other_metadata = tuple(pair for pair in metadata if pair[0] != TRACEPARENT)
        with _record_outcome(span):
            return await send((*other_metadata, (TRACEPARENT, span.traceparent)))


@contextmanager
def _record_outcome(span: Span) -> Iterator[None]:
    """End the span after the `with` block. A failure is recorded on the span, and its fault gets the trace id."""
    try:
        yield
    except CallFailed as error:
        error.fault = error.fault._replace(trace_id=span.trace_id)
        span.fail(error.fault)
        raise
    except Exception:
        span.fail(INTERNAL_ERROR)
        raise
    finally:
        span.end()


def rpc_attributes(path: str) -> Attributes:
    """Return the semantic convention attributes for a call to `/service/method`."""
    return {"rpc.system.name": "grpc", "rpc.method": path[1:]}


def get_traceparent(metadata: Iterable[tuple[str, str | bytes]] | None) -> str:
    """Return the `traceparent` header from gRPC metadata, or an empty string."""
    return next((str(value) for key, value in metadata or () if key == TRACEPARENT), "")


class _EndpointRedactor(logging.Filter):
    """Removes the secrets of the collector's address from the log records of the exporter's libraries."""

    def __init__(self, endpoint: str) -> None:
        super().__init__()
        self._endpoint = endpoint

    def filter(self, record: logging.LogRecord) -> bool:
        """Redact the record in place and keep it. Its traceback becomes part of the message."""
        if record.name.partition(".")[0] in _EXPORTER_LOGGERS:
            record.msg = redact_address_parts(logging.Formatter().format(record), self._endpoint)
            record.args = record.exc_info = record.exc_text = record.stack_info = None
        return True


def set_up_tracing(instance: str) -> Tracing | None:
    """Set up tracing for a process such as `router/0`. Returns None if tracing is off or cannot be set up."""
    endpoint_variable = next((name for name in (TRACES_ENDPOINT, ENDPOINT) if os.environ.get(name)), None)
    if (
        endpoint_variable is None
        or _read_keyword("OTEL_SDK_DISABLED") == "true"
        or _read_keyword("OTEL_TRACES_EXPORTER") == "none"
    ):
        return None
    protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get(PROTOCOL) or "grpc"
    if (exporter_module := _EXPORTER_MODULES.get(protocol)) is None:
        LOG.warning(
            "%s is %r, which is not supported, so nothing is traced: use %s",
            PROTOCOL,
            protocol,
            " or ".join(_EXPORTER_MODULES),
        )
        return None
    try:
        exporters = importlib.import_module(
            f"opentelemetry.exporter.otlp.proto.{exporter_module}.trace_exporter"
        )  # optional
        from opentelemetry.sdk.resources import Resource  # noqa: PLC0415
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415
        from opentelemetry.sdk.trace.sampling import ALWAYS_ON  # noqa: PLC0415 - it was decided before
    except ImportError:
        install_hint = (
            "install the tracing packages with `pip install 'posting-engine[tracing]'`, or with `make tracing` in a "
            "checkout"
        )
        LOG.warning("%s is set, but nothing is traced: %s", endpoint_variable, install_hint)
        return None
    name = os.environ.get("OTEL_SERVICE_NAME", "posting-engine")
    resource = Resource.create({"service.name": name, "service.instance.id": instance})
    share, parent_based = _read_sampler()
    id_generator = None if parent_based else _ids_within_ratio(share)
    provider = TracerProvider(sampler=ALWAYS_ON, resource=resource, shutdown_on_exit=False, id_generator=id_generator)
    endpoint = os.environ[endpoint_variable]
    for handler in logging.getLogger().handlers:  # A logger's own filters do not apply to its child loggers.
        handler.addFilter(_EndpointRedactor(endpoint))
    try:
        exporter = exporters.OTLPSpanExporter()
    except ValueError as error:
        # The error is left out if the address has secrets, because a URL parser may quote any piece of them.
        redacted_endpoint = redact_address(endpoint)
        LOG.warning(
            "the exporter for %s cannot be created (%s), so nothing is traced: check %s and the other exporter "
            "settings, and percent-encode special characters in a password",
            redacted_endpoint,
            error if redacted_endpoint == endpoint else type(error).__name__,
            endpoint_variable,
        )
        return None
    provider.add_span_processor(BatchSpanProcessor(exporter))
    return Tracing(provider, share, exporter.shutdown, parent_based=parent_based)


def _read_keyword(name: str) -> str:
    """Return an environment variable in lower case, because OpenTelemetry compares keywords without regard to case."""
    return os.environ.get(name, "").strip().lower()


def _read_sampler() -> tuple[float, bool]:
    """Read the sampler settings from the environment.

    Returns the fraction of requests to trace, and whether a caller's own sampling decision takes precedence.
    """
    name = _read_keyword(SAMPLER)
    root_sampler = name.removeprefix("parentbased_")
    parent_based = root_sampler != name
    match root_sampler:
        case "always_on":
            return 1.0, parent_based
        case "always_off":
            return 0.0, parent_based
        case "traceidratio":
            return _read_sample_ratio(default="1"), parent_based
    if name:
        supported_samplers = "always_on, always_off or traceidratio, with or without the prefix parentbased_"
        LOG.warning("%s is %r, which is not supported and is ignored: use %s", SAMPLER, name, supported_samplers)
    return _read_sample_ratio(), True


def _ratio_threshold(share: float) -> int:
    return round(share * (1 << _RATIO_BITS))


def _ids_within_ratio(share: float) -> IdGenerator:
    """Return a generator of trace ids that OpenTelemetry's ratio sampler accepts at the sampling fraction `share`.

    A router samples a request before its trace has an id. With an arbitrary id, the replicas would drop their spans of
    most traces that the router keeps.
    """
    from opentelemetry.sdk.trace.id_generator import RandomIdGenerator  # noqa: PLC0415 - an optional dependency

    class SampledIdGenerator(RandomIdGenerator):
        def generate_trace_id(self) -> int:
            high_bits = random.randrange(1, 1 << _RATIO_BITS)
            return high_bits << _RATIO_BITS | random.randrange(max(1, _ratio_threshold(share)))

    return SampledIdGenerator()


def _read_sample_ratio(default: str = "0") -> float:
    setting = os.environ.get(SAMPLER_ARG) or default
    try:
        share = float(setting)
    except ValueError:
        share = -1.0
    if not 0 <= share <= 1:
        LOG.warning(
            "%s is %r, which is not a number from 0 to 1: a sampling ratio of 0 is used instead", SAMPLER_ARG, setting
        )
        return 0.0
    return share
