"""Accepts gRPC calls from grpcio's core, and stops them when the server ends."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final

import grpc

from engine.rpc.grpc.calls import ServerCall
from engine.rpc.grpc.completions import CORE, Completions
from engine.rpc.grpc.phases import Phases

OPEN_REQUESTS: Final = 128
"""The number of calls that the core can hand over before the event loop has taken the first of them."""
WATCH_S: Final = 0.1
"""A unary call notices that its caller has gone after it has lasted for once or twice this time."""


class GrpcListener:
    """Serves the handlers of some methods on one or more ports. Use it only on the event loop."""

    def __init__(
        self, handlers: Mapping[str, grpc.RpcMethodHandler[bytes, bytes]], options: Iterable[tuple[str, object]]
    ) -> None:
        """`handlers` has the paths of the methods as its keys. `options` are channel arguments of the core."""
        self._handlers = {path.encode(): handler for path, handler in handlers.items()}
        self._server, self._completions = CORE.Server(tuple(options), False), Completions()
        self._server.register_completion_queue(self._completions.queue)
        self._loop, self._calls, self._phases = asyncio.get_running_loop(), set[ServerCall](), Phases()
        self._earlier_calls = set[ServerCall]()
        """The calls that were running when the timer last fired."""
        self._watch_timer: asyncio.TimerHandle | None = None
        self._is_started = self._is_closed = False
        self._stopping: asyncio.Task[None] | None = None

    def add_port(self, address: str, credentials: grpc.ServerCredentials | None) -> bool:
        """Bind an address, and return whether that has succeeded. Without `credentials`, the port has no TLS."""
        core_credentials = None if credentials is None else credentials._credentials  # type: ignore[attr-defined]
        return bool(self._server.add_http2_port(address.encode(), core_credentials))

    def start(self) -> None:
        """Start accepting calls."""
        self._is_started = True
        self._server.start(backup_queue=False)
        self._completions.start()
        for _ in range(OPEN_REQUESTS):
            self._request_call()

    async def stop(self, grace_s: float) -> None:
        """Refuse new calls, and cancel those that still run after `grace_s`. A repeat can shorten that time."""
        if not self._is_started:
            self._server.destroy()
            return
        if self._stopping is None:
            calls_ended = self._loop.create_future()
            self._server.shutdown(self._completions.queue, lambda _: calls_ended.set_result(None))
            self._stopping = self._loop.create_task(self._close(calls_ended))
        if not (await asyncio.wait([self._stopping], timeout=grace_s))[0]:
            self._server.cancel_all_calls()
            await asyncio.wait([self._stopping])

    async def _close(self, calls_ended: asyncio.Future[None]) -> None:
        await calls_ended
        self._is_closed = True
        for call in list(self._calls):  # Their connections are closed, but their handlers may not know that yet.
            call.cancel()
        await self._completions.close()
        self._server.destroy()

    def _request_call(self) -> None:
        self._server.request_call(self._completions.queue, self._completions.queue, self._accept)

    def _accept(self, arrival: Any) -> None:
        if self._is_closed or not arrival.success:  # The core fails all open requests when the server stops.
            return
        if self._stopping is None:
            self._request_call()
        self._calls.add(call := ServerCall(arrival, self._phases, self._calls.discard))
        if self._watch_timer is None:
            self._watch_timer = self._loop.call_later(WATCH_S, self._watch_calls)
        call.start(self._handlers.get(arrival.call_details.method))

    def _watch_calls(self) -> None:
        for call in self._earlier_calls & self._calls:
            call.watch()
        has_new_calls, self._earlier_calls = not self._calls <= self._earlier_calls, self._calls.copy()
        self._watch_timer = self._loop.call_later(WATCH_S, self._watch_calls) if has_new_calls else None
