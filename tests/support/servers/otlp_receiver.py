"""A trace collector for tests that receives OTLP over gRPC and groups spans by trace."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple
from urllib.parse import urlunsplit

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import add_TraceServiceServicer_to_server

from tests.support.ports import free_address

WAIT_S_MAX = 30.0


class Received(NamedTuple):
    """A span that the collector received."""

    process: str
    """The `service.instance.id` of the process that sent the span."""
    name: str
    trace: str
    id: str
    parent: str
    seconds: float
    attributes: dict[str, Any]


class Receiver:
    """An OTLP trace service that keeps every span it receives."""

    def __init__(self) -> None:
        self.spans: list[Received] = []
        self._news = threading.Condition()

    def Export(self, request: ExportTraceServiceRequest, _: object) -> ExportTraceServiceResponse:  # noqa: N802
        with self._news:
            for one in request.resource_spans:
                about = {pair.key: pair.value.string_value for pair in one.resource.attributes}
                self.spans += [
                    Received(
                        about["service.instance.id"],
                        span.name,
                        span.trace_id.hex(),
                        span.span_id.hex(),
                        span.parent_span_id.hex(),
                        (span.end_time_unix_nano - span.start_time_unix_nano) / 1e9,
                        {pair.key: pair.value.string_value or pair.value.int_value for pair in span.attributes},
                    )
                    for scope in one.scope_spans
                    for span in scope.spans
                ]
            self._news.notify_all()
        return ExportTraceServiceResponse()

    def of_trace(self, trace: str) -> list[Received]:
        """Return the spans received so far for a trace."""
        return [one for one in self.spans if one.trace == trace]

    def wait_for(self, trace: str, *names: str) -> list[Received]:
        """Wait until a trace has a span with each of the given names, and return its spans."""
        until_s = time.monotonic() + WAIT_S_MAX
        with self._news:
            while not set(names) <= {one.name for one in self.of_trace(trace)}:
                assert self._news.wait(until_s - time.monotonic()), sorted(one.name for one in self.of_trace(trace))
            return self.of_trace(trace)


@contextmanager
def receiving(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    """Collect the spans of processes that start inside the block."""
    receiver, address = Receiver(), free_address()
    server = grpc.server(ThreadPoolExecutor(2))
    add_TraceServiceServicer_to_server(receiver, server)  # type: ignore[no-untyped-call]
    assert server.add_insecure_port(address)
    server.start()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", urlunsplit(("http", address, "", "", "")))
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    try:
        yield receiver
    finally:
        server.stop(None).wait()
