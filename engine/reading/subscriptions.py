"""Serves the Subscribe RPC on nodes and routers. Each call streams events until the subscriber disconnects."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

import grpc

from engine.access.callers import find_limited_caller
from engine.process.capacities import Capacity
from engine.rpc.faults import CallFailed, Reason, abort, overloaded, parse_request, unavailable
from engine.rpc.grpc.server import Context
from postingengine.v1.event_pb2 import SubscribeRequest

SUBSCRIPTIONS_MAX: Final = 256
"""The most open subscriptions per server of all callers that may read all accounts, and of each limited caller."""
LIMITED_SUBSCRIPTIONS_MAX: Final = 4096
"""The most open subscriptions per server of all limited callers together."""
PROGRESS_MARK_INTERVAL_S: Final = 1.0
"""A subscriber that has received nothing for this long is sent a message with only its current journal cursor."""
_STOPPING: Final = "the server is stopping; retry on another server, or on this one later"
_TOO_MANY: Final = "{} subscriptions are open, the most allowed; close one, or use another server"

PublishEvents = Callable[[SubscribeRequest, Context], Awaitable[None]]
"""A function that writes events to a subscriber until it is cancelled. It may raise `CallFailed`."""


class Subscriptions:
    """The open subscriptions of one server. They do not count against `calls_max`, because most of them are idle."""

    def __init__(self, publish: PublishEvents) -> None:
        self._publish = publish
        self._open: set[asyncio.Future[None]] = set()
        self._counts = Counter[str | None]()
        """The open subscriptions of each limited caller, and under None those of all other callers."""
        self._is_ending = False

    def handler(self) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Return the gRPC handler for Subscribe."""

        async def call(data: bytes, context: Context) -> None:
            try:
                await self._serve(data, context)
            except CallFailed as error:
                await abort(context, error.fault)
                raise

        return grpc.unary_stream_rpc_method_handler(call)

    def measure(self) -> Capacity:
        """Return the number of open subscriptions and its limit, for the kind of caller that is nearer to its limit."""
        usages = (self._counts[None], SUBSCRIPTIONS_MAX), (self._limited_count, LIMITED_SUBSCRIPTIONS_MAX)
        return Capacity("open_subscriptions", *max(usages, key=lambda usage: usage[0] / usage[1]))

    @property
    def _limited_count(self) -> int:
        return len(self._open) - self._counts[None]

    def end(self) -> None:
        """End all subscriptions and reject new ones, so that subscribers reconnect to another server."""
        self._is_ending = True
        for publisher_task in self._open:
            publisher_task.cancel()

    async def _serve(self, data: bytes, context: Context) -> None:
        if self._is_ending:
            raise CallFailed(unavailable(Reason.STOPPING, _STOPPING))
        caller = find_limited_caller(context)
        if self._counts[caller] >= SUBSCRIPTIONS_MAX:
            raise CallFailed(overloaded(_TOO_MANY.format(SUBSCRIPTIONS_MAX)))
        if caller is not None and self._limited_count >= LIMITED_SUBSCRIPTIONS_MAX:
            raise CallFailed(overloaded(_TOO_MANY.format(LIMITED_SUBSCRIPTIONS_MAX)))
        request = parse_request(SubscribeRequest, data)
        publisher_task = asyncio.ensure_future(self._publish(request, context))
        self._open.add(publisher_task)
        self._counts[caller] += 1
        try:
            await asyncio.wait((publisher_task,))
            if publisher_task.cancelled():
                raise CallFailed(unavailable(Reason.STOPPING, _STOPPING))
            publisher_task.result()
        finally:
            publisher_task.cancel()
            # If the subscriber has left, a pending write can fail before the cancellation reaches it.
            publisher_task.add_done_callback(lambda task: task.cancelled() or task.exception())
            self._open.discard(publisher_task)
            self._counts[caller] -= 1
            if not self._counts[caller]:
                del self._counts[caller]
