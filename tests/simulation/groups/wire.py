"""A simulated network that delivers calls to real handlers, with delays, losses, duplicates and partitions."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any
from unittest import mock

import grpc

from engine.pacing.waits import time_to_answer_s
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.grpc.server import CallLimiter, wrap_unary_handler
from engine.rpc.short_calls import ShortCall, ShortHandler
from engine.rpc.tcp_transport.client import StartedCall
from engine.rpc.tcp_transport.frames import MessageParts, Metadata, join_parts
from tests.simulation.groups.process import CURRENT, Died, Process

Handler = Callable[[bytes, Any], Awaitable[bytes]]
CLIENTS = "clients"


@dataclass(frozen=True)
class Weather:
    """Network fault settings: probabilities per message, and delays in seconds."""

    lost: float = 0.0
    reset: float = 0.0
    """The probability of a connection reset, which the caller notices immediately."""
    twice: float = 0.0
    late: float = 0.0
    delay_s: float = 0.001
    late_s: float = 1.5


class Refused(Exception):
    """Raised when a handler aborts its call, with the status that the handler gave."""

    def __init__(self, code: grpc.StatusCode, details: str, trailing: Sequence[tuple[str, str | bytes]]) -> None:
        super().__init__(details)
        self.code, self.details, self.trailing = code, details, trailing


class Context:
    """The subset of a gRPC servicer context that the handlers use."""

    def __init__(self, wire: Wire, caller: str, until_s: float, metadata: Metadata) -> None:
        self._wire, self._caller, self._until_s, self._metadata = wire, caller, until_s, metadata

    def time_remaining(self) -> float:
        return self._until_s - self._wire.loop.time()

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def peer(self) -> str:
        return self._caller

    async def abort(self, code: grpc.StatusCode, details: str, trailing: Sequence[tuple[str, str | bytes]]) -> None:
        raise Refused(code, details, trailing)


class Endpoint:
    """The process that listens at an address, and its handlers keyed by method."""

    def __init__(self, process: Process, handlers: dict[str, Handler]) -> None:
        self.process, self._handlers = process, handlers

    def handler(self, method: str) -> Handler:
        """Return a method's handler. An unknown method fails with UNIMPLEMENTED, as in gRPC."""
        if method not in self._handlers:
            raise Refused(grpc.StatusCode.UNIMPLEMENTED, f"nobody serves {method}", ())
        return self._handlers[method]


def offer_first(short_handler: ShortHandler, general: Handler, calls: CallLimiter) -> Handler:
    """Return a handler that offers each request to `short_handler` first, as the binary transport does."""

    async def serve_short(call: ShortCall, context: Context) -> bytes:
        loop, responses = asyncio.get_running_loop(), asyncio.Queue[bytes | Fault]()
        call.start(loop.time() + time_to_answer_s(context.time_remaining()), responses.put_nowait)
        try:
            response = await responses.get()
        except asyncio.CancelledError:
            if responses.empty():
                call.cancel()
            raise
        if isinstance(response, Fault):
            raise CallFailed(response)
        return response

    async def serve(request: bytes, context: Any) -> bytes:
        call = short_handler(request, context)
        if call is None:
            return await general(request, context)
        return await wrap_unary_handler(lambda *_: serve_short(call, context), calls)(request, context)

    return serve


class Wire:
    """The simulated network between node addresses, router names and `CLIENTS`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        """Create a fault-free network with no endpoints."""
        self.loop, self.rng, self.weather = loop, rng, Weather()
        self.endpoints: dict[str, Endpoint] = {}
        self.cut: set[tuple[str, str]] = set()
        self.late: dict[str, float] = {}
        """Extra delay in seconds for all messages from a sender. An infinite delay makes the sender unresponsive."""
        self.calls = 0
        self.cancels_handlers = False
        """Whether a server learns that its caller has cancelled a call."""

    def heal(self) -> None:
        """Remove all partitions and random network faults."""
        self.weather = Weather()
        self.cut.clear()

    async def call(
        self, caller: str, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
    ) -> bytes:
        """Make one call and return its response. Raises `grpc.aio.AioRpcError` on failure."""
        self.calls += 1
        until_s = self.loop.time() + timeout_s
        answer: asyncio.Future[bytes] = self.loop.create_future()
        await self._travel(caller, address, until_s)
        endpoint = self.endpoints.get(address)
        if endpoint is None or not endpoint.process.alive:
            raise failed(grpc.StatusCode.UNAVAILABLE, "connection refused")
        serving = self._serve(endpoint, caller, method, request, until_s, metadata, answer)
        if self.rng.random() < self.weather.twice:
            self._serve_later(address, caller, method, request, until_s, metadata)
        try:
            async with asyncio.timeout_at(until_s):
                data = await answer
        except TimeoutError:
            if self.rng.random() < 0.5:
                serving.cancel()  # gRPC cancels the handler if the server learns of the deadline.
            raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline") from None
        except asyncio.CancelledError:
            if self.cancels_handlers:
                self.loop.call_later(self.rng.uniform(0.0001, self.weather.delay_s), serving.cancel)
            raise
        await self._travel(address, caller, until_s)
        return data

    def _serve(
        self,
        endpoint: Endpoint,
        caller: str,
        method: str,
        request: bytes,
        until_s: float,
        metadata: Metadata,
        answer: asyncio.Future[bytes],
    ) -> asyncio.Task[None]:
        async def serve() -> None:
            try:
                data = await endpoint.handler(method)(request, Context(self, caller, until_s, metadata))
            except Refused as refused:
                error = failed(refused.code, refused.details, refused.trailing)
            except asyncio.CancelledError, Died:
                error = failed(grpc.StatusCode.UNAVAILABLE, "connection reset")
            else:
                if not answer.done():
                    answer.set_result(data)
                return
            if not answer.done():
                answer.set_exception(error)
                answer.exception()  # Mark the exception as retrieved, because the caller may have gone.

        return endpoint.process.spawn(serve())

    def _serve_later(
        self, address: str, caller: str, method: str, request: bytes, until_s: float, metadata: Metadata
    ) -> None:
        """Deliver a duplicate of a request later to whichever process listens then, and discard the response."""

        def again() -> None:
            endpoint = self.endpoints.get(address)
            if endpoint is not None and endpoint.process.alive:
                self._serve(endpoint, caller, method, request, until_s, metadata, self.loop.create_future())

        self.loop.call_later(self.rng.uniform(0.0, self.weather.late_s), again)

    async def _travel(self, start: str, end: str, until_s: float) -> None:
        weather, rng = self.weather, self.rng
        await asyncio.sleep(rng.uniform(0.0001, weather.delay_s))
        if start in self.late:
            left_s = max(0.0, until_s - self.loop.time())
            await asyncio.sleep(min(late_s := self.late[start], left_s))
            if late_s >= left_s:  # Compare durations, because the clock may be off by rounding.
                raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")
        if rng.random() < weather.late:
            await asyncio.sleep(min(rng.uniform(0.0, weather.late_s), max(0.0, until_s - self.loop.time())))
        if self.loop.time() >= until_s:
            raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")
        if rng.random() < weather.reset:
            raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset")
        if (start, end) in self.cut or rng.random() < weather.lost:
            await asyncio.sleep(max(0.0, until_s - self.loop.time()))
            raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")


class TaskCarrier:
    """Takes the place of a connection for a `StartedCall` that a task sends over the simulated network."""

    def __init__(self, task: asyncio.Task[bytes]) -> None:
        self._task = task

    async def wait_for_response(self, call: int, timeout_s: float) -> bytes:
        return await self._task

    def abandon(self, call: int) -> None:
        self._task.cancel()


class SimulatedClient(GroupClient):
    """The engine's group client, including its retries, running over the simulated network."""

    wire: Wire

    def __init__(self, group: int, addresses: Sequence[str], *_: object, **__: object) -> None:
        """Create the client without a gRPC channel or binary transport, because all calls use the simulated network."""
        with mock.patch("engine.rpc.groups.channels.open_channel", lambda *_: None):
            super().__init__(group, addresses)

    async def close(self) -> None:
        """Close the client, which has no real connections."""
        self._watch.close()

    def start_request(
        self, method: str, request: MessageParts, deadline_s: float, metadata: Metadata
    ) -> StartedCall | None:
        """Send a first attempt over the simulated network without waiting."""
        now_s, request = self.wire.loop.time(), join_parts(request)
        task = asyncio.create_task(self.call_replica(self.leader, method, request, deadline_s - now_s, metadata))
        call = StartedCall(TaskCarrier(task), 0, self.leader, now_s)
        task.add_done_callback(lambda _: task.cancelled() or call.set_result(task.exception() or task.result()))
        return call

    async def call_replica(
        self, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata = ()
    ) -> bytes:
        """Call one replica over the simulated network, as the current process."""
        process = CURRENT.get()
        caller = CLIENTS if process is None else process.name
        return await self.wire.call(caller, address, method, request, timeout_s, tuple(metadata))


def failed(
    code: grpc.StatusCode, details: str, trailing: Sequence[tuple[str, str | bytes]] = ()
) -> grpc.aio.AioRpcError:
    """Build the exception that gRPC raises for a failed call."""
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing), details)
