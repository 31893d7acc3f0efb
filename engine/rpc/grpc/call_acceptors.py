"""Lets a grpcio server accept several calls of one method in a single pass of the event loop.

grpcio requests one new call from its C core at a time. Each request takes a round trip through the polling thread and
several passes of the event loop. If bulk work lengthens those passes, calls therefore arrive faster than they are
accepted. They then wait inside the core, where the server can neither count them nor gather them into a batch.

This module keeps more requests open, and passes each accepted call to grpcio's own dispatch functions. Those functions
are private, so their signatures are checked first. If they differ, the server uses only grpcio's single request.
"""

import asyncio
import importlib
import inspect
import logging
from operator import attrgetter
from typing import Any, Final

import grpc

LOG: Final = logging.getLogger(__name__)

ACCEPTORS: Final = 32
"""The number of additional calls that one pass of the event loop can accept."""
_CYGRPC: Final[Any] = importlib.import_module("grpc._cython.cygrpc")
_EXPECTED_PARAMETERS: Final = {
    "AioServer._request_registered_call": "self method",
    "AioServer.is_running": "self",
    "_MethodResolver.resolve_handler": "self handler_call_details",
    "_handle_rpc": "method_name method_resolver interceptors rpc_state loop concurrency_exceeded",
    "_schedule_rpc_coro": "rpc_coro rpc_state loop method_name",
}


def is_supported() -> bool:
    """Return whether the installed grpcio has the private functions that `CallAcceptors` needs."""
    try:
        return hasattr(_CYGRPC, "_RequestCallError") and all(
            " ".join(inspect.signature(attrgetter(name)(_CYGRPC)).parameters) == parameters
            for name, parameters in _EXPECTED_PARAMETERS.items()
        )
    except AttributeError, TypeError, ValueError:
        return False


class CallAcceptors:
    """Accepts the calls of one method until its server stops. Use it only on the event loop.

    The server must have neither interceptors nor `maximum_concurrent_rpcs`, because these calls would bypass both.
    """

    def __init__(self, server: grpc.aio.Server, path: str, handler: grpc.RpcMethodHandler[bytes, bytes]) -> None:
        """Register the method at `path`, which has the form `/service/name`. The server must not have started."""
        self._server: Any = server
        self._path, self._handler = path, handler
        self._tasks: set[asyncio.Task[None]] = set()
        _, service, name = path.split("/")
        self._server.add_registered_method_handlers(service, {name: handler})

    def start(self) -> None:
        """Start accepting calls. The server must have started."""
        core_server = getattr(self._server, "_server", None)
        if not (is_supported() and isinstance(core_server, _CYGRPC.AioServer)):
            LOG.warning(
                "with this version of grpcio, a busy server accepts plain gRPC posts more slowly; install the version "
                "that requirements/runtime.txt names"
            )
            return
        for _ in range(ACCEPTORS):
            self._keep(asyncio.create_task(self._accept_calls(core_server)))

    def resolve_handler(self, _details: object) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Return the method's handler. grpcio calls this for each accepted call."""
        return self._handler

    async def _accept_calls(self, core_server: Any) -> None:
        loop, path = asyncio.get_running_loop(), self._path
        # Nothing may be awaited between this check and the request, because a stopped server has freed its C core.
        while core_server.is_running():
            try:
                call = await core_server._request_registered_call(path.encode())
            except _CYGRPC._RequestCallError:  # The core fails all open requests when the server stops.
                continue
            serving = _CYGRPC._handle_rpc(path, self, (), call, loop, False)
            self._keep(loop.create_task(_CYGRPC._schedule_rpc_coro(serving, call, loop, path)))
            del call, serving  # An idle acceptor must not keep its last call in memory.

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
