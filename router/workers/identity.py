"""Reports which router process a connection has reached, so that a client can open one connection to each process.

The kernel assigns connections to workers at random, so a client would otherwise miss about a third of the workers.
"""

import secrets
from typing import TYPE_CHECKING, Any, Final, cast

import grpc

from engine.config import ClusterConfig
from engine.rpc.grpc.server import Context
from engine.rpc.tcp_transport.caller_connections import Handler
from postingengine.common.wire import PROCESS_KEY, PROCESS_QUERY

PROCESS_ID_BYTES: Final = 8


class ProcessIdentity:
    """The random id of one router process."""

    def __init__(self, config: ClusterConfig, processes: int) -> None:
        """`processes` is the number of processes behind the router's ports."""
        self._id = secrets.token_hex(PROCESS_ID_BYTES)
        self.metadata: tuple[tuple[str, str], ...] = ((PROCESS_KEY, f"{config.cluster_id} {processes} {self._id}"),)
        """The response header of health checks and posting streams."""
        if config.standby is not None:  # Clients must not spread load to a standby, whose data lags.
            self.metadata = ()

    def wrap_stream_handler(self, handler: Handler) -> Handler:
        """Return a handler for the binary transport that responds to an initial `PROCESS_QUERY` with the process id."""
        serve: Any = handler.stream_stream

        async def call(request: object, context: Context) -> None:
            await serve(request, cast(Context, _QueryContext(context, self._id.encode())))

        return grpc.stream_stream_rpc_method_handler(call)


class _QueryContext:
    """Wraps a stream's context, and hides an initial `PROCESS_QUERY` from the stream handler."""

    def __init__(self, context: Context, process_id: bytes) -> None:
        self._context, self._process_id = context, process_id
        self.read: Any = self._read_first_message
        self.write = context.write

    async def _read_first_message(self) -> object:
        self.read = self._context.read
        message = await self._context.read()
        if message != PROCESS_QUERY:
            return message
        await self._context.write(self._process_id)
        return await self._context.read()

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)
