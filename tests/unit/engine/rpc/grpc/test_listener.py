"""Tests that calls keep their deadlines, cancellations, streams and statuses, and that a stop drains them."""

import asyncio
import time
from collections import Counter
from contextlib import asynccontextmanager

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from engine.rpc.grpc.listener import OPEN_REQUESTS
from engine.rpc.grpc.server import Server
from engine.rpc.sockets import open_channel
from tests.support.ports import free_address

WAIT_S_MAX = 60
CALLS = 2 * OPEN_REQUESTS
PATH = "/tests.Service/Call"


@asynccontextmanager
async def serving(handler):
    address = free_address()
    server = Server(address, {"tests.Service": {"Call": handler}})
    await server.start()
    try:
        async with asyncio.timeout(WAIT_S_MAX), open_channel(address) as channel:
            await channel.channel_ready()
            yield server, channel
    finally:
        async with asyncio.timeout(WAIT_S_MAX):
            await server.stop(0)


class StuckHandler:
    """A handler that waits until it is released or cancelled, and keeps its contexts."""

    def __init__(self):
        self.started, self.cancelled, self.release, self.contexts = (
            asyncio.Semaphore(0),
            asyncio.Event(),
            asyncio.Event(),
            [],
        )

    async def __call__(self, request, context):
        self.contexts.append(context)
        self.started.release()
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        return request


async def test_server_accepts_several_calls_in_one_pass_of_a_busy_event_loop():
    calls_by_pass, pass_number = Counter(), 0

    async def echo(request, _):
        calls_by_pass[pass_number] += 1
        return request

    async with serving(grpc.unary_unary_rpc_method_handler(echo)) as (_, channel):
        requests = [str(number).encode() for number in range(CALLS)]
        responses = asyncio.gather(*map(channel.unary_unary(PATH), requests))
        while not responses.done():
            time.sleep(0.002)  # This stands for bulk work on the event loop.
            pass_number += 1
            await asyncio.sleep(0)
        assert responses.result() == requests
    assert max(calls_by_pass.values()) > 1


async def test_concurrent_calls_each_keep_their_own_metadata_deadline_and_status():
    async def refuse(_, context):
        caller, remaining_s = dict(context.invocation_metadata())["caller"], context.time_remaining()
        details = f"{caller} {remaining_s and round(remaining_s / 1000)}"
        await context.abort(grpc.StatusCode.NOT_FOUND, details, (("echo-bin", caller.encode()),))

    async with serving(grpc.unary_unary_rpc_method_handler(refuse)) as (_, channel):
        calls = {
            number: channel.unary_unary(PATH)(b"", timeout=number and 1000 * number, metadata=[("caller", str(number))])
            for number in (1, 2, None)
        }
        for number, call in calls.items():
            assert (await call.code(), await call.details()) == (grpc.StatusCode.NOT_FOUND, f"{number} {number}")
            assert (await call.trailing_metadata())["echo-bin"] == str(number).encode()


@pytest.mark.parametrize("cause", ["cancellation", "deadline", "disconnection", "stop"])
async def test_handler_is_cancelled_after_its_call_has_ended(cause):
    handler = StuckHandler()
    async with serving(grpc.unary_unary_rpc_method_handler(handler)) as (server, channel):
        call = channel.unary_unary(PATH)(b"", timeout=1 if cause == "deadline" else None)
        await handler.started.acquire()
        if cause == "cancellation":
            call.cancel()
        elif cause == "disconnection":
            await channel.close()
        elif cause == "stop":
            await server.stop(0)
        await handler.cancelled.wait()
        assert await call.code() != grpc.StatusCode.OK
    assert "127.0.0.1" in handler.contexts[0].peer()


async def test_stopping_server_finishes_the_calls_that_it_has_accepted():
    handler = StuckHandler()
    async with serving(grpc.unary_unary_rpc_method_handler(handler)) as (server, channel):
        calls = [channel.unary_unary(PATH)(b"posted") for _ in range(CALLS)]
        for _ in calls:
            await handler.started.acquire()
        stopping = asyncio.create_task(server.stop(2 * WAIT_S_MAX))
        await channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
        assert not stopping.done()
        handler.release.set()
        assert await asyncio.gather(*calls) == [b"posted"] * CALLS
        await stopping


async def test_stream_reads_and_writes_until_its_caller_has_finished():
    async def double(_, context):
        await context.send_initial_metadata((("kind", "doubling"),))
        while isinstance(message := await context.read(), bytes):
            await context.write(2 * message)

    async with serving(grpc.stream_stream_rpc_method_handler(double)) as (_, channel):
        call = channel.stream_stream(PATH)(iter([b"a", b"", b"bc"]))
        assert [message async for message in call] == [b"aa", b"", b"bcbc"]
        assert ((await call.initial_metadata())["kind"], await call.code()) == ("doubling", grpc.StatusCode.OK)


async def test_unknown_method_and_failing_handler_get_a_status_that_reveals_no_internals(caplog):
    async def fail(*_):
        raise ValueError("a secret")

    async with serving(grpc.unary_unary_rpc_method_handler(fail)) as (_, channel):
        assert await channel.unary_unary("/tests.Service/Other")(b"").code() == grpc.StatusCode.UNIMPLEMENTED
        assert await channel.stream_unary(PATH)(iter(())).code() == grpc.StatusCode.UNIMPLEMENTED
        call = channel.unary_unary(PATH)(b"")
        assert await call.code() == grpc.StatusCode.UNKNOWN
        assert "secret" not in await call.details()
    assert "a secret" in caplog.text


async def test_health_can_be_watched_and_services_can_be_listed():
    async with serving(grpc.unary_unary_rpc_method_handler(StuckHandler())) as (server, channel):
        health, statuses = health_pb2_grpc.HealthStub(channel), health_pb2.HealthCheckResponse
        watch = health.Watch(health_pb2.HealthCheckRequest())
        assert (await watch.read()).status == statuses.NOT_SERVING
        await server.mark_ready()
        assert (await watch.read()).status == statuses.SERVING
        assert await health.Check(health_pb2.HealthCheckRequest(service="other")).code() == grpc.StatusCode.NOT_FOUND
        requests = iter([reflection_pb2.ServerReflectionRequest(list_services="")])
        listing = await reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(requests).read()
        assert {"tests.Service", "grpc.health.v1.Health"} < {
            item.name for item in listing.list_services_response.service
        }
