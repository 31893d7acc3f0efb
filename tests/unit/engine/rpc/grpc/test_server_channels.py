"""Tests the effect of the gRPC server and channel options on slow networks and unresponsive peers."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from engine.rpc import faults
from engine.rpc.grpc import server
from engine.rpc.sockets import CHANNEL_OPTIONS, open_blocking_channel, open_channel
from postingengine.sending import endpoints
from tests.support.ports import free_address
from tests.support.security.certificates import certificate
from tests.support.servers.stalling_proxy import SilentProxy

Options = tuple[tuple[str, int], ...]
QUICK_MS = {"grpc.keepalive_time_ms": 300, "grpc.http2.ping_timeout_ms": 300}
WAIT_S_MAX = 30.0
SLOW_S = 0.7
"""More than the longest pause between tries."""
EACH = pytest.mark.parametrize("options", [CHANNEL_OPTIONS, endpoints.OPTIONS], ids=["engine", "client"])


def quick(options: Options) -> Options:
    return tuple((name, QUICK_MS.get(name, value)) for name, value in options)


class Holding:
    """A server that answers a request and then says no more; `left` is set once it knows that its caller is gone."""

    def __init__(self, options: Options = ()) -> None:
        self.left = asyncio.Event()
        self._server = grpc.aio.server(options=options)
        handlers = {"Hold": grpc.stream_stream_rpc_method_handler(self._hold)}
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Service", handlers),))
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    async def __aenter__(self) -> Holding:
        await self._server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(0)

    async def _hold(self, _: object, context: Any) -> None:
        await context.write(b"here")
        try:
            await asyncio.Event().wait()
        finally:
            self.left.set()


@pytest.mark.long
@EACH
async def test_channel_connects_even_if_latency_exceeds_the_reconnect_backoff(options: Options) -> None:
    async with (
        asyncio.timeout(WAIT_S_MAX),
        Holding() as holding,
        SilentProxy(holding.address, slow_s=SLOW_S) as proxy,
        grpc.aio.insecure_channel(proxy.address, options=options) as channel,
    ):
        assert await channel.stream_stream("/test.Service/Hold")(wait_for_ready=True).read() == b"here"


@pytest.mark.quick_cases(1)
@EACH
async def test_client_keepalive_detects_an_unresponsive_server(options: Options) -> None:
    async with (
        asyncio.timeout(WAIT_S_MAX),
        Holding() as holding,
        SilentProxy(holding.address) as proxy,
        grpc.aio.insecure_channel(proxy.address, options=quick(options)) as channel,
    ):
        call = channel.stream_stream("/test.Service/Hold")()
        assert await call.read() == b"here"
        proxy.hush()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.long
async def test_server_keepalive_detects_an_unresponsive_client() -> None:
    async with (
        asyncio.timeout(WAIT_S_MAX),
        Holding(quick(server.OPTIONS)) as holding,
        SilentProxy(holding.address) as proxy,
        grpc.aio.insecure_channel(proxy.address) as channel,
    ):
        call = channel.stream_stream("/test.Service/Hold")()
        assert await call.read() == b"here"
        proxy.hush()
        await holding.left.wait()


@EACH
def test_servers_allow_pings_as_often_as_callers_send_them(options: Options) -> None:
    allowed = dict(server.build_server_options("127.0.0.1:1"))
    assert allowed["grpc.keepalive_permit_without_calls"] == 1
    assert dict(options)["grpc.keepalive_time_ms"] > allowed["grpc.http2.min_ping_interval_without_data_ms"]


async def test_server_and_channel_use_tls_if_given_credentials(tmp_path: Path) -> None:
    cert, key = (Path(path).read_bytes() for path in certificate(tmp_path, "node"))

    async def echo(request: bytes, _: server.Context) -> bytes:
        return request

    handlers: server.Handlers = {
        "Echo": grpc.unary_unary_rpc_method_handler(server.wrap_unary_handler(echo, server.CallLimiter(1)))
    }
    address = free_address()
    own = grpc.ssl_server_credentials([(key, cert)])
    serving = server.Server(address, {"test.Service": handlers}, credentials=own)
    await serving.start()
    trusted = grpc.ssl_channel_credentials(cert)
    try:
        async with asyncio.timeout(WAIT_S_MAX), open_channel(address, trusted) as channel:
            assert await channel.unary_unary("/test.Service/Echo")(b"said") == b"said"
        with open_blocking_channel(address, trusted) as blocking:
            ask = blocking.unary_unary("/test.Service/Echo")
            assert await asyncio.to_thread(ask, b"said", timeout=WAIT_S_MAX) == b"said"
        async with open_channel(address) as channel:
            with pytest.raises(grpc.aio.AioRpcError):
                await channel.unary_unary("/test.Service/Echo")(b"said", timeout=WAIT_S_MAX)
    finally:
        await serving.stop(0)


async def test_health_check_reports_serving_only_between_ready_and_shutdown() -> None:
    serving = server.Server(address := free_address(), {})
    said: list[Any] = []
    await serving.start()
    async with open_channel(address) as channel:
        check: Any = health_pb2_grpc.HealthStub(channel).Check
        for then in (serving.mark_ready, serving.mark_draining, serving.mark_ready):
            said.append((await check(health_pb2.HealthCheckRequest(), timeout=WAIT_S_MAX)).status)
            await then()
        said.append((await check(health_pb2.HealthCheckRequest(), timeout=WAIT_S_MAX)).status)
    await serving.stop(0)
    statuses = health_pb2.HealthCheckResponse
    assert said == [statuses.NOT_SERVING, statuses.SERVING, statuses.NOT_SERVING, statuses.NOT_SERVING]


async def test_failed_rpc_is_reported_to_monitoring_before_the_error_is_sent_to_the_caller() -> None:
    events, fault = [], faults.overloaded("too many calls")

    async def fail(*_):
        raise faults.CallFailed(fault)

    class RecordingContext:
        async def abort(self, *_):
            events.append("sent")
            raise grpc.aio.AbortError

    serve = server.wrap_unary_handler(fail, server.CallLimiter(1), lambda _, observed, *__: events.append(observed))
    with pytest.raises(grpc.aio.AbortError):
        await serve(b"", RecordingContext())
    assert events == [fault, "sent"]
