"""A secret in the address of the trace collector does not reach the log."""

import logging
import socket
from collections.abc import Iterator

import pytest

from engine.telemetry import tracing


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[str]:
    """Yield a loopback address that refuses connections."""
    for name in (tracing.ENDPOINT, tracing.TRACES_ENDPOINT):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("no_proxy", "*")
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
    caplog.handler.filters.clear()


@pytest.mark.long
@pytest.mark.parametrize("variable", [tracing.ENDPOINT, tracing.TRACES_ENDPOINT])
def test_failed_trace_export_does_not_log_the_credentials_in_the_collector_url(
    variable: str, collector: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    monkeypatch.setenv(variable, f"http://anna:hunter2@{collector}/?key=sesame|open")
    monkeypatch.setenv(tracing.PROTOCOL, "http/protobuf")
    tracer = tracing.set_up_tracing("router/0")
    assert tracer is not None
    tracer.start_span("post", "", {}).end()
    tracer.close()
    assert "127.0.0.1" in caplog.text
    assert "hunter2" not in caplog.text
    assert "sesame" not in caplog.text


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("password", "logged"),
    [("hunter2", "anna:hunter2@{}"), ("hunter2/x", "anna:hunter2"), ("hunter2 x", "anna:hunter2%20x@{}")],
)
def test_trace_collector_credentials_are_redacted_in_log_messages_and_tracebacks(
    password: str, logged: str, collector: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(tracing.ENDPOINT, f"http://anna:{password}@{collector}")
    tracer = tracing.set_up_tracing("router/0")
    assert tracer is not None
    tracer.close()
    target = logged.format(collector)  # The gRPC exporter logs its target without the scheme.
    logger = logging.getLogger("opentelemetry.exporter.otlp")  # The exporter's own logger drops repeated messages.
    logger.error("Failed to export traces to %s, giving up", target, exc_info=OSError(f"cannot resolve {target}"))
    assert "Failed to export" in caplog.text
    assert "cannot resolve" in caplog.text
    assert "hunter2" not in caplog.text


def test_malformed_collector_url_disables_tracing_without_logging_its_password(
    collector: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(tracing.ENDPOINT, f"http://anna:[hunter2]@{collector}")
    assert tracing.set_up_tracing("router/0") is None
    assert "nothing is traced" in caplog.text
    assert "hunter2" not in caplog.text
