"""Lets a handler call other read handlers of its own server, so that nodes and routers can share its code."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final, NamedTuple, Protocol

from google.protobuf.message import Message

from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed
from engine.rpc.grpc.server import Context
from engine.rpc.tcp_transport.frames import Metadata

OVERLOAD_PAUSE_S: Final = 0.05


class ReadRpc(Protocol):
    """A function that serves a PostingService read inside this server. It does not check the caller's roles."""

    async def __call__[Response: Message](
        self, rpc: str, request: Message, response_type: type[Response], deadline_s: float, /
    ) -> Response:
        """Return the response of the named RPC by a deadline in event loop time. Raises `CallFailed`."""


class InternalContext(NamedTuple):
    """Takes the place of a call's context for a read that a server makes for itself."""

    deadline_s: float
    metadata: Metadata = ()

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return max(0.0, self.deadline_s - asyncio.get_running_loop().time())

    def invocation_metadata(self) -> Metadata:
        """Return only the metadata that the server chose, so that a caller's headers cannot change the read."""
        return self.metadata

    def peer(self) -> str:
        """Return the name under which the read appears as a caller."""
        return "internal"

    async def abort(self, *_: object) -> None:
        """Do nothing, so that the handler raises its `CallFailed`."""


class NestedCall:
    """Presents a part of a call or stream as a separate call with the same credentials."""

    def __init__(self, outer: Context, deadline_s: float) -> None:
        self._outer, self._deadline_s = outer, deadline_s
        self.peer, self.invocation_metadata = outer.peer, outer.invocation_metadata

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the outer call's certificate."""
        return self._outer.auth_context()

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return max(0.0, self._deadline_s - asyncio.get_running_loop().time())

    async def abort(self, *_: object) -> None:
        """Do nothing, so that the handler raises its `CallFailed` and the outer call continues."""


class InnerCall(NestedCall):
    """A step of a unary call. Its roles are checked, but only the outer call counts in limits and metrics."""

    is_inner = True


async def read_when_admitted[Response: Message](
    read: ReadRpc, rpc: str, request: Message, response_type: type[Response], deadline_s: float
) -> Response:
    """Call `read`, and retry until the deadline while a server has too many reads. Raises `CallFailed`."""
    return await call_when_admitted(lambda: read(rpc, request, response_type, deadline_s), deadline_s)


async def call_when_admitted[Response](call: Callable[[], Awaitable[Response]], deadline_s: float) -> Response:
    """Repeat a call while its server is overloaded, until a deadline in event loop time. Raises `CallFailed`."""
    while True:
        try:
            return await call()
        except CallFailed as error:
            is_late = asyncio.get_running_loop().time() + OVERLOAD_PAUSE_S >= deadline_s
            if error.fault.code != RESOURCE_EXHAUSTED or is_late:
                raise
        await asyncio.sleep(OVERLOAD_PAUSE_S)
