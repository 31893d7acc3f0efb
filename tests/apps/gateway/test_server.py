"""The gateway's HTTP server in front of a fake engine: limits, protection from browsers, error statuses and TLS."""

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import AsyncMock

import pytest
import uvloop
from click.testing import CliRunner

from apps.gateway import protocol, server
from apps.gateway.command import gateway as gateway_command
from apps.gateway.decoding import BODY_BYTES_MAX
from apps.gateway.server import EngineAddress, Listener, ServerCertificate
from tests.support.apps.gateway_fakes import FakeClient, build_fault
from tests.support.security.certificates import certificate

PAYMENT: Final = b'{"id": "name:1", "debit": "name:a", "credit": "name:b", "amount": "1", "ledger": "EUR"}'
WAIT_S_MAX: Final = 60


class RunningGateway(NamedTuple):
    port: int
    client: FakeClient

    async def exchange(self, request: bytes, tls: ssl.SSLContext | None = None) -> bytes:
        """Send raw bytes, and return all that arrives until the gateway closes the connection."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=tls)
        writer.write(request)
        try:
            return await asyncio.wait_for(reader.read(), WAIT_S_MAX)
        finally:
            writer.close()
            await writer.wait_closed()

    async def post(self, body: bytes = PAYMENT, **changes: object) -> tuple[int, Any]:
        headers = {"Host": "localhost", "Content_Type": "application/json", "Content_Length": len(body)}
        headers |= {"Connection": "close", **changes}
        lines = "".join(
            f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items() if value is not None
        )
        response = await self.exchange(f"POST /v1/transfers HTTP/1.1\r\n{lines}\r\n".encode() + body)
        return int(response[9:12]), json.loads(response.partition(b"\r\n\r\n")[2])


@asynccontextmanager
async def running_gateway(
    tls: ServerCertificate | None = None, *, needs_tokens: bool = False
) -> AsyncIterator[RunningGateway]:
    client, listening_socket, stop = FakeClient(), socket.create_server(("127.0.0.1", 0)), asyncio.Event()

    class FakeEngine(EngineAddress):
        def connect(self, token: str, fail_fast: bool) -> FakeClient:
            return client

    async def wait_for_stop() -> None:
        await stop.wait()

    listener = Listener([listening_socket], tls, ["ledger.example"])
    serving = asyncio.create_task(
        server.serve(FakeEngine((), 1, needs_tokens, None), listener, 1, lambda: None, wait_for_stop)
    )
    try:
        yield RunningGateway(listening_socket.getsockname()[1], client)
    finally:
        stop.set()
        await serving


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningGateway]:
    monkeypatch.setattr(server, "HOUSEKEEPING_INTERVAL_S", 0.01)
    async with running_gateway() as running:
        yield running


async def test_gateway_rejects_cross_site_browser_posts(gateway: RunningGateway) -> None:
    rejected = (
        ({"Content_Type": "text/plain"}, 415),
        ({"Content_Type": "application/x-www-form-urlencoded"}, 415),
        ({"Content_Type": None}, 415),
        ({"Origin": "https://other.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Host": "127.0.0.1:1", "Origin": "http://127.0.0.1:2"}, 403),
        ({"Host": "other.example", "Origin": "http://other.example"}, 421),
    )
    for headers, status in rejected:
        assert (await gateway.post(**headers))[0] == status, headers
    assert not gateway.client.posted_ids
    for headers in ({"Host": "[::1]:80"}, {"Host": "Ledger.example", "Origin": "https://ledger.example"}):
        assert (await gateway.post(Content_Type="application/json; charset=utf-8", **headers))[0] == 201


async def test_gateway_metrics_endpoint_rejects_a_token_that_expired_after_an_earlier_request() -> None:
    request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer a\r\nConnection: close\r\n\r\n"
    async with running_gateway(needs_tokens=True) as gateway:
        assert (await gateway.exchange(request)).startswith(b"HTTP/1.1 200")
        gateway.client.token = "bad"
        assert (await gateway.exchange(request)).startswith(b"HTTP/1.1 401")


async def test_gateway_rejects_malformed_json_bodies_with_400_and_posts_nothing(gateway: RunningGateway) -> None:
    deep = b"[" * 100_000
    rejected = {
        deep: None,
        b'{"flags": ' + deep: "flags[0]",
        b'{"extra": ' + deep: "extra",
        PAYMENT[:-1] + b', "amount": "1000"}': "amount",
        PAYMENT[:-1] + b', "\\u0061mount": "1000"}': "amount",
        PAYMENT[:-1] + b', "code": ' + b"9" * 5000 + b"}": "code",
        PAYMENT.replace(b"name:a", b"name:\xff"): None,
        PAYMENT.replace(b"name:a", b"name:\\ud800"): None,
        PAYMENT + b"}": None,
    }
    for body, field in rejected.items():
        status, problem = await gateway.post(body)
        assert (status, problem["status"], problem["field"]) == (400, 400, field), problem
    assert not gateway.client.posted_ids


async def test_oversized_requests_are_rejected(gateway: RunningGateway) -> None:
    assert (await gateway.post(PAYMENT.ljust(BODY_BYTES_MAX)))[0] == 201
    assert (await gateway.post(b"", Content_Length=BODY_BYTES_MAX + 1))[0] == 413
    chunk = b"%x\r\n%s" % (2 * BODY_BYTES_MAX, b" " * (BODY_BYTES_MAX + 1))
    assert (await gateway.post(chunk, Content_Length=None, Transfer_Encoding="chunked"))[0] == 413
    endless_header = b"GET / HTTP/1.1\r\nPadding: ".ljust(protocol.HEADER_BYTES_MAX + 1, b"x")
    assert (await gateway.exchange(endless_header)).startswith(b"HTTP/1.1 431")


async def test_gateway_closes_a_connection_whose_request_stalls(
    gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "STALL_S_MAX", 0.0)
    for request in (
        b"",
        b"POST /v1/tra",
        b"POST /v1/transfers HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{",
    ):
        with suppress(ConnectionResetError):
            assert await gateway.exchange(request) == b""


async def test_gateway_returns_429_to_connections_beyond_its_limit(
    gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "CONNECTIONS_MAX", 0)
    assert (await gateway.exchange(b"")).startswith(b"HTTP/1.1 429")


def test_a_burst_of_connections_needs_fewer_iterations_of_the_event_loop_than_it_has_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def count_served(connection_count: int, iteration_count: int) -> int:
        async with running_gateway() as gateway:
            await gateway.post()
            served = list[bytes]()
            monkeypatch.setattr(protocol.LimitedProtocol, "data_received", lambda _, data: served.append(data))
            with ExitStack() as connections:
                for _ in range(connection_count):
                    connections.enter_context(socket.create_connection(("127.0.0.1", gateway.port))).sendall(b"GET")
                for _ in range(iteration_count):
                    await asyncio.sleep(0)
                return len(served)

    assert uvloop.run(count_served(100, 20)) == 100


@pytest.mark.parametrize("ending", ["stall", "reset", "shutdown"])
def test_a_caller_that_never_reads_is_dropped_without_a_logged_error(
    ending: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def pipeline_without_reading() -> None:
        is_blocked, pause_writing = asyncio.Event(), protocol.LimitedProtocol.pause_writing
        monkeypatch.setattr(
            protocol.LimitedProtocol, "pause_writing", lambda self: (pause_writing(self), is_blocked.set())
        )
        with socket.socket() as connection:
            async with running_gateway() as gateway, asyncio.timeout(WAIT_S_MAX):
                connection.connect(("127.0.0.1", gateway.port))
                connection.sendall(b"GET /docs HTTP/1.1\r\nHost: localhost\r\n\r\n" * protocol.PIPELINED_REQUESTS_MAX)
                await is_blocked.wait()
                if ending == "stall":
                    monkeypatch.setattr(protocol, "STALL_S_MAX", 0.0)
                elif ending == "reset":
                    connection.close()

    monkeypatch.setattr(server, "HOUSEKEEPING_INTERVAL_S", 0.01)
    uvloop.run(pipeline_without_reading())
    assert not [record.message for record in caplog.records if record.levelname == "ERROR"]


async def test_a_connection_that_pipelines_too_many_requests_is_dropped(gateway: RunningGateway) -> None:
    request = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
    last_request = request.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    assert (await gateway.exchange(request * 3 + last_request)).count(b"200 OK") == 4
    assert await gateway.exchange(request * (protocol.PIPELINED_REQUESTS_MAX + 1) + last_request) == b""


async def test_a_request_that_offers_http2_keeps_its_body_and_posts_once(gateway: RunningGateway) -> None:
    status, _ = await gateway.post(
        Connection="Upgrade, HTTP2-Settings, close", Upgrade="h2c", HTTP2_Settings="AAMAAABk"
    )
    assert (status, len(gateway.client.posted_ids)) == (201, 1)


async def test_gateway_error_status_distinguishes_unknown_outcomes_from_definite_failures(
    gateway: RunningGateway,
) -> None:
    expected = (
        (build_fault("DEADLINE_EXCEEDED", outcome_unknown=True), 504, True),
        (build_fault("UNAVAILABLE", outcome_unknown=True), 503, True),
        (build_fault("UNAUTHENTICATED", outcome_unknown=True), 503, True),
        (build_fault("UNAVAILABLE"), 503, False),
        (build_fault("RESOURCE_EXHAUSTED"), 429, False),
        (build_fault("PERMISSION_DENIED"), 403, False),
        (RuntimeError("a secret"), 500, True),
    )
    for error, expected_status, is_unknown in expected:
        gateway.client.error = error
        status, problem = await gateway.post()
        assert (status, problem["outcome_unknown"]) == (expected_status, is_unknown)
        assert problem["retryable"] is ("same id" in problem["detail"]) is (status != 403)
        assert "secret" not in problem["detail"]


@pytest.mark.parametrize(
    ("code", "accept", "status"),
    [
        ("UNAVAILABLE", "text/event-stream", 200),
        ("UNAVAILABLE", "*/*", 503),
        ("PERMISSION_DENIED", "text/event-stream", 403),
    ],
)
async def test_event_source_gets_a_retryable_error_as_a_stream_so_that_it_reconnects(
    gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch, code: str, accept: str, status: int
) -> None:
    monkeypatch.setattr(gateway.client, "ledgers", AsyncMock(side_effect=build_fault(code)))
    request = f"GET /v1/events HTTP/1.0\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n"
    head, _, body = (await gateway.exchange(request.encode())).partition(b"\r\n\r\n")
    assert int(head[9:12]) == status
    assert (b"text/event-stream" in head) is body.startswith(b"retry: 1000\nevent: problem\ndata: {") is (status == 200)


async def test_a_renewed_certificate_is_used_and_a_mismatched_key_is_ignored(tmp_path: Path) -> None:
    (old_cert, old_key), (new_cert, new_key) = (map(Path, certificate(tmp_path, name)) for name in ("old", "new"))
    trusts_old, trusts_new = (ssl.create_default_context(cafile=cert) for cert in (old_cert, new_cert))
    tls, request = ServerCertificate(old_cert, old_key), b"GET /healthz HTTP/1.0\r\nHost: localhost\r\n\r\n"
    async with running_gateway(tls) as gateway:
        for renewed, file, trust in ((new_cert, old_cert, trusts_old), (new_key, old_key, trusts_new)):
            renewed.replace(file)
            tls.reload_if_changed()
            assert (await gateway.exchange(request, trust)).startswith(b"HTTP/1.1 200")


def test_gateway_with_tls_does_not_offer_a_cluster_without_tokens_to_the_network(tmp_path: Path) -> None:
    cert, key = certificate(tmp_path, "gateway")
    options = ["--server", "127.0.0.1:1", "--listen", "192.0.2.1:8080", "--tls-cert", cert, "--tls-key", key]
    assert "the cluster requires no tokens" in str(CliRunner().invoke(gateway_command, options).exception)


def test_without_tls_the_gateway_listens_only_on_loopback() -> None:
    result = CliRunner().invoke(gateway_command, ["--server", "127.0.0.1:1", "--listen", "ledger.example:8080"])
    assert "listens only on loopback" in str(result.exception)
