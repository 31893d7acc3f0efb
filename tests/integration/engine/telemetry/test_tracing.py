"""Tests that a real collector receives one trace for a request that passes through routers, groups and their logs."""

import asyncio
import os
import random
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SimpleSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import TraceIdRatioBased
from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics_families

from engine.replication.wal.disk import TimedDisk
from engine.telemetry import tracing
from postingengine import AsyncClient, Client
from postingengine.v1.account_pb2 import Account
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, PostTransfersRequest, StreamTransfersRequest
from tests.support.clusters.metrics_scrape import fetch
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.servers.otlp_receiver import receiving

POST = "postingengine.v1.PostingService/PostTransfers"
STREAM = "postingengine.v1.PostingService/StreamTransfers"
READ = "postingengine.v1.PostingService/GetAccounts"
LEDGERS = "postingengine.v1.PostingService/ListLedgers"
STEP = "engine.peer.v1.PeerService/Step"
TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
SAMPLED, UNSAMPLED = f"00-{TRACE}-{PARENT}-01", f"00-{TRACE}-{PARENT}-00"
SLOW_S = 0.3


def slow_down(monkeypatch: pytest.MonkeyPatch, folder: str) -> None:
    """Let each sync of a log below a folder take longer."""
    sync = TimedDisk.sync

    def slow(self: TimedDisk, descriptor: int) -> None:
        if folder in str(Path(f"/proc/self/fd/{descriptor}").readlink()):
            time.sleep(SLOW_S)
        sync(self, descriptor)

    monkeypatch.setattr(TimedDisk, "sync", slow)


async def test_cross_group_transfer_produces_one_trace_that_identifies_the_slow_disk_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with receiving(monkeypatch) as receiver:
        async with running(two_groups(tmp_path)) as cluster:
            (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
            await cluster.node.make_accounts(here, there)
            slow_down(monkeypatch, "/other/")  # the folder of group 1
            request = PostTransfersRequest(transfers=[cluster.pay(here, there)])
            await cluster.node.posting.PostTransfers(request, timeout=30, metadata=(("traceparent", SAMPLED),))
        spans = await asyncio.to_thread(receiver.wait_for, TRACE, POST, STEP, "queue", "log", "sync", "apply")
    by_id = {one.id: one for one in spans}
    (served,) = (one for one in spans if one.name == POST)
    assert (served.process, served.parent) == ("router/0", PARENT)
    assert served.attributes["rpc.system.name"] == "grpc" and served.attributes["rpc.method"] == POST
    asked = [one for one in spans if one.name == STEP and one.process == "router/0"]
    assert {(one.attributes["postingengine.group"], one.parent) for one in asked} == {(0, served.id), (1, served.id)}
    assert {one.attributes["postingengine.steps"] for one in asked} >= {"reserve", "decide"}
    answered = [one for one in spans if one.name == STEP and one.process != "router/0"]
    assert {by_id[one.parent].attributes["postingengine.group"] for one in answered} == {0, 1}
    # A busy machine can delay any other span, but cannot shorten this one.
    syncs = [span for span in spans if (span.process, span.name) == ("node/1/a", "sync")]
    slowest = max(syncs, key=lambda span: span.seconds)
    assert slowest.seconds >= SLOW_S
    assert slowest.attributes["postingengine.replica"] == "a"
    assert by_id[slowest.parent].process == "node/1/a"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_client_spans_join_the_calling_applications_trace(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(made))
    tracer = provider.get_tracer("shop")
    config = two_groups(tmp_path)

    def block(here: bytes, near: bytes) -> None:
        with Client(config.routers[0].grpc, tracer=tracer) as client:
            client.post(here, near, 1, ledger=1)  # nobody asked for a trace
            with tracer.start_as_current_span("order"):
                for _ in range(3):
                    client.post(here, near, 1, ledger=1)
                client.balance(here)

    with receiving(monkeypatch) as receiver:
        async with running(config) as cluster:
            here, near = cluster.accounts(0, 2)
            await cluster.node.make_accounts(here, near)
            if kind == "blocking":
                await asyncio.to_thread(block, here, near)
            else:
                async with AsyncClient(config.routers[0].grpc, tracer=tracer) as client:
                    await client.post(here, near, 1, ledger=1)
                    with tracer.start_as_current_span("order"):
                        for _ in range(3):
                            await client.post(here, near, 1, ledger=1)
                        await client.balance(here)
    spans = defaultdict[str, list[ReadableSpan]](list)
    for one in made.get_finished_spans():
        spans[one.name].append(one)
    (order,) = spans["order"]
    assert {name: len(found) for name, found in spans.items()} == {"order": 1, POST: 3, READ: 1, LEDGERS: 1}
    asked = [one for name in (POST, READ, LEDGERS) for one in spans[name]]
    assert all(one.parent is not None and one.parent.span_id == order.context.span_id for one in asked)
    served = [one for one in receiver.spans if one.process == "router/0" and one.name in {POST, STREAM, READ, LEDGERS}]
    own = {f"{one.context.span_id:016x}" for one in asked}
    assert {one.parent for one in served if one.parent in own} == own
    assert {one.trace for one in receiver.spans} == {f"{order.context.trace_id:032x}"}


async def test_only_sampled_requests_are_traced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with receiving(monkeypatch) as receiver:
        async with running(two_groups(tmp_path)) as cluster:
            (here, near) = cluster.accounts(0, 2)
            await cluster.node.make_accounts(here, near)
            for metadata in ((), (("traceparent", UNSAMPLED),), (("traceparent", "nonsense"),)):
                request = PostTransfersRequest(transfers=[cluster.pay(here, near)])
                await cluster.node.posting.PostTransfers(request, timeout=30, metadata=metadata)
            batches = [
                StreamTransfersRequest(batch=PostTransfersRequest(transfers=[cluster.pay(here, near)]), traceparent=one)
                for one in ("", SAMPLED)
            ]
            answers: Any = cluster.node.posting.StreamTransfers(iter(batches))
            assert len([one async for one in answers]) == 2
    assert [one.name for one in receiver.spans if one.process == "router/0"].count(STREAM) == 1
    assert {one.trace for one in receiver.spans} == {TRACE}
    assert receiver.wait_for(TRACE, STREAM, POST, "log")


@pytest.mark.long
async def test_sampler_ratio_starts_traces_for_requests_without_trace_context(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", "1.0")
    with receiving(monkeypatch) as receiver:
        async with running(two_groups(tmp_path)) as cluster:
            (here,) = cluster.accounts(0)
            await cluster.node.make_accounts(here)
    (created,) = (one for one in receiver.spans if one.name.endswith("CreateAccounts") and not one.parent)
    assert created.process == "router/0"
    below = [one for one in receiver.of_trace(created.trace) if one.parent == created.id]
    assert below


@pytest.mark.long
async def test_traces_specific_otlp_endpoint_variable_is_enough_to_enable_tracing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "always_on")
    with receiving(monkeypatch) as receiver:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"])
        monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT")
        async with running(two_groups(tmp_path)) as cluster:
            request = CreateAccountsRequest(accounts=[Account(id=cluster.accounts(0)[0], ledger=1)])
            await cluster.node.posting.CreateAccounts(request, timeout=30, metadata=(("traceparent", UNSAMPLED),))
    assert [span.process for span in receiver.of_trace(TRACE) if span.parent == PARENT] == ["router/0"]


@pytest.mark.parametrize(
    ("sampler", "argument", "expected"),
    [
        ("", "", (False, True, False)),
        ("always_on", "0", (True, True, True)),
        ("ALWAYS_OFF", "1", (False, False, False)),
        ("traceidratio", "", (True, True, True)),
        ("traceidratio", "0", (False, False, False)),
        ("parentbased_always_on", "", (True, True, False)),
        ("parentbased_always_off", "1", (False, True, False)),
        ("parentbased_traceidratio", "", (True, True, False)),
        ("parentbased_traceidratio", "0", (False, True, False)),
        ("xray", "", (False, True, False)),
    ],
)
def test_standard_opentelemetry_samplers_decide_which_requests_are_traced(
    monkeypatch: pytest.MonkeyPatch, sampler: str, argument: str, expected: tuple[bool, bool, bool]
) -> None:
    """`expected` is for a request without a trace, one with a sampled trace, and one with an unsampled trace."""
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", sampler)
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", argument)
    with receiving(monkeypatch):
        process = tracing.set_up_tracing("router/0")
        assert process is not None
        process.close()
    assert tuple(map(process.should_sample, ("", SAMPLED, UNSAMPLED))) == expected


def test_the_ratio_sampler_keeps_the_same_traces_in_every_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "traceidratio")
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", "0.25")
    with receiving(monkeypatch):
        router, node = tracing.set_up_tracing("router/0"), tracing.set_up_tracing("node/0/a")
        assert router is not None and node is not None
        started_by_router = [router.start_span("request", "", {}).traceparent for _ in range(100)]
        router.close()
        node.close()
    assert all(map(node.should_sample, started_by_router))
    generator, library_sampler = random.Random(1), TraceIdRatioBased(0.25)
    for trace_id in (generator.getrandbits(128) for _ in range(100)):
        is_sampled = library_sampler.should_sample(None, trace_id, "request").decision.is_sampled()
        assert node.should_sample(f"00-{trace_id:032x}-{PARENT}-01") == is_sampled


@pytest.mark.parametrize(("name", "value"), [("OTEL_SDK_DISABLED", "true"), ("OTEL_TRACES_EXPORTER", "none")])
def test_standard_opentelemetry_environment_variables_disable_tracing(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)
    with receiving(monkeypatch):
        assert tracing.set_up_tracing("router/0") is None


@pytest.mark.long
async def test_histogram_exemplars_carry_trace_ids_only_in_openmetrics_format(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    metrics = str(config.routers[0].metrics)
    with receiving(monkeypatch):
        async with running(config) as cluster:
            (here,) = cluster.accounts(0)
            request = CreateAccountsRequest(accounts=[Account(id=here, ledger=1)])
            await cluster.node.posting.CreateAccounts(request, timeout=30, metadata=(("traceparent", SAMPLED),))
            accept = b"Accept: application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.3"
            _, open_metrics = await fetch(metrics, b"GET /metrics HTTP/1.1\r\n" + accept + b"\r\n\r\n")
            _, plain = await fetch(metrics)
    told = {
        sample.exemplar.labels["trace_id"]
        for family in open_metrics_families(open_metrics)  # type: ignore[no-untyped-call]
        for sample in family.samples
        if sample.exemplar is not None
    }
    assert told == {TRACE} and TRACE not in plain


def test_tracing_is_off_without_an_endpoint_and_warns_if_the_sdk_is_missing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT", raising=False)
    assert tracing.set_up_tracing("router/0") is None and not caplog.records
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "anywhere")
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.trace", None)
    assert tracing.set_up_tracing("router/0") is None
    assert "posting-engine[tracing]" in caplog.text


@pytest.mark.parametrize("said", ["half", "2", "-1"])
def test_invalid_sample_ratio_is_logged_and_treated_as_zero(
    said: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", said)
    assert tracing._read_sample_ratio() == 0.0
    assert "from 0 to 1" in caplog.text


def test_stuck_trace_collector_does_not_block_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "FLUSH_MS_MAX", 1)
    given_up, seen = threading.Event(), list[bool]()

    class Stuck(SpanExporter):
        def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
            seen.append(given_up.wait(20))
            return SpanExportResult.FAILURE

        def shutdown(self) -> None:
            given_up.set()

    provider, exporter = TracerProvider(shutdown_on_exit=False), Stuck()
    provider.add_span_processor(BatchSpanProcessor(exporter))
    made = tracing.Tracing(provider, 1.0, exporter.shutdown)
    with made.server_span(f"/{POST}", ""):
        pass
    made.close()
    assert seen == [True]


def test_trace_exporter_uses_the_configured_otlp_protocol(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    asked = list[str]()

    def module(name: str) -> object:
        asked.append(name)
        raise ImportError(name)

    monkeypatch.setenv(tracing.ENDPOINT, "anywhere")
    monkeypatch.setattr(tracing.importlib, "import_module", module)
    for protocol in ("grpc", "http/protobuf", "http/json"):
        monkeypatch.setenv(tracing.PROTOCOL, protocol)
        assert tracing.set_up_tracing("router/0") is None
    assert [name.split(".")[-2] for name in asked] == ["grpc", "http"]
    assert "use grpc or http/protobuf" in caplog.text
