"""Lets a grpcio server accept several unary calls in one pass of the event loop, and serve each with less work.

grpcio requests one new call of a method from its C core at a time. Each request takes a round trip through the polling
thread and several passes of the event loop. If bulk work lengthens those passes, calls therefore arrive faster than
they are accepted. They then wait inside the core, where the server can neither count them nor gather them into a batch.

grpcio also gives each call three tasks, of which one only waits for a cancellation. That costs as much as the rest of
the call. This module keeps more requests open, serves each call in one task, and watches for a cancellation only after
`CANCELLATION_DELAY_S`. It uses private functions of grpcio, so their signatures are checked first. If they differ, the
server uses only grpcio's own dispatch.
"""

import asyncio
import importlib
import inspect
import logging
from collections.abc import Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

import grpc

LOG: Final = logging.getLogger(__name__)

ACCEPTORS: Final = 32
"""The number of additional calls of one method that one pass of the event loop can accept."""
CANCELLATION_DELAY_S: Final = 0.02
"""How long a call runs before its caller's cancellation can stop it. Most calls have ended by then."""
_CYGRPC: Final[Any] = importlib.import_module("grpc._cython.cygrpc")
_EXPECTED_PARAMETERS: Final = {
    "AioServer._request_registered_call": "self method",
    "AioServer.is_running": "self",
    "_schedule_rpc_coro": "rpc_coro rpc_state loop method_name",
    "execute_batch": "grpc_call_wrapper operations loop",
}
_EXPECTED_CLASSES: Final = ("_RequestCallError", "_ServicerContext", "ReceiveMessageOperation", "SendMessageOperation")


def is_supported() -> bool:
    """Return whether the installed grpcio has the private functions that `CallAcceptors` needs."""
    try:
        return all(hasattr(_CYGRPC, name) for name in _EXPECTED_CLASSES) and all(
            " ".join(inspect.signature(attrgetter(name)(_CYGRPC)).parameters) == parameters
            for name, parameters in _EXPECTED_PARAMETERS.items()
        )
    except AttributeError, TypeError, ValueError:
        return False


async def _join(task: Any) -> None:
    """Wait for a task, pass a cancellation on to it, and raise its error."""
    await task


class CallAcceptors:
    """Accepts the unary calls of one service until its server stops. Use it only on the event loop.

    The server must have neither interceptors nor `maximum_concurrent_rpcs`, because these calls would bypass both. The
    handlers must take and return bytes, and must report errors with `abort`.
    """

    def __init__(
        self, server: grpc.aio.Server, service: str, handlers: Mapping[str, grpc.RpcMethodHandler[bytes, bytes]]
    ) -> None:
        """Register the unary methods among `handlers`. The server must not have started."""
        self._server: Any = server
        unary_handlers = {name: handler for name, handler in handlers.items() if handler.unary_unary is not None}
        self._methods = {f"/{service}/{name}": handler.unary_unary for name, handler in unary_handlers.items()}
        self._tasks: set[asyncio.Task[None]] = set()
        self._server.add_registered_method_handlers(service, unary_handlers)

    def start(self) -> None:
        """Start accepting calls. The server must have started."""
        core_server = getattr(self._server, "_server", None)
        if not (is_supported() and isinstance(core_server, _CYGRPC.AioServer)):
            LOG.warning(
                "with this version of grpcio, the server needs more time for each plain gRPC call; install the version "
                "that requirements/runtime.txt names"
            )
            return
        for path, handler in self._methods.items():
            for _ in range(ACCEPTORS):
                self._keep(asyncio.create_task(self._accept_calls(core_server, path, handler)))

    async def _accept_calls(self, core_server: Any, path: str, handler: Any) -> None:
        loop = asyncio.get_running_loop()
        # Nothing may be awaited between this check and the request, because a stopped server has freed its C core.
        while core_server.is_running():
            try:
                call = await core_server._request_registered_call(path.encode())
            except _CYGRPC._RequestCallError:  # The core fails all open requests when the server stops.
                continue
            self._keep(asyncio.Task(self._serve(call, path, handler, loop), loop=loop, eager_start=True))
            del call  # An idle acceptor must not keep its last call in memory.

    async def _serve(self, call: Any, path: str, handler: Any, loop: asyncio.AbstractEventLoop) -> None:
        """Receive the request, run the handler, and send its response. grpcio handles an error through `_join`."""
        task, is_watched = asyncio.current_task(), False

        def watch_cancellation() -> None:
            """Let grpcio wait for the end of the call, which only one operation may do, and free it afterwards."""
            nonlocal is_watched
            if not is_watched:
                is_watched = True
                self._keep(loop.create_task(_CYGRPC._schedule_rpc_coro(_join(task), call, loop, path)))

        timer = loop.call_later(CANCELLATION_DELAY_S, watch_cancellation)
        try:
            await _CYGRPC.execute_batch(call, (receiving := _CYGRPC.ReceiveMessageOperation(0),), loop)
            if (request := receiving.message()) is None:  # The caller has left before its request was complete.
                return
            response = await handler(request, _CYGRPC._ServicerContext(call, None, None, loop))
            operations: tuple[Any, ...] = (
                _CYGRPC.SendInitialMetadataOperation(None, 0),
                _CYGRPC.SendMessageOperation(response, 0),
                _CYGRPC.SendStatusFromServerOperation(None, _CYGRPC.StatusCode.ok, b"", 0),
            )
            if not is_watched:
                operations, is_watched = (*operations, _CYGRPC.ReceiveCloseOnServerOperation(0)), True
            with suppress(_CYGRPC.ExecuteBatchError):  # The caller has left.
                await _CYGRPC.execute_batch(call, operations, loop)
        finally:
            timer.cancel()
            watch_cancellation()  # The core would cancel a call that is freed before its end, and could drop its error.

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
