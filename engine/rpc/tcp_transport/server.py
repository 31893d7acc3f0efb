"""The replica's side of the binary transport, which dispatches calls to the same handlers that gRPC uses."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias, cast

from engine.pacing.waits import time_to_answer_s
from engine.rpc.faults import INTERNAL_ERROR, CallFailed, Fault, Reason, fault_to_status, invalid
from engine.rpc.grpc.server import CallLimiter, UnaryHandler
from engine.rpc.short_calls import ShortCall, ShortHandler
from engine.rpc.tcp_transport.frames import (
    ANNOUNCEMENT_CALL,
    CANCEL,
    FRAME_BYTES_MAX,
    METHODS,
    RETIRED_METHOD,
    Metadata,
    RequestFrame,
    ResponseKind,
    TransportProtocolError,
    decode_request,
    encode_response,
    request_data_offset,
)
from engine.rpc.tcp_transport.listener import AcceptedConnection, FrameListener
from engine.rpc.tls.certificates import Security, certificate_uris

LOG: Final = logging.getLogger(__name__)

PEER_CONNECTIONS_MAX: Final = 256
"""Maximum number of connections, above which new ones are closed. Each router and recovery worker opens two."""
RESPONSE_BYTES_MAX: Final = FRAME_BYTES_MAX - 64
PACKED_FIELD_HEADER_BYTES: Final = 4
_ANSWER: Final = ResponseKind.ANSWER


class TransportCallContext:
    """Implements the part of gRPC's servicer context that handlers use, for a binary transport call."""

    def __init__(self, request: RequestFrame, loop: asyncio.AbstractEventLoop, link: AcceptedConnection) -> None:
        self._call, self._link = request.call, link
        self._loop, self._metadata = loop, request.metadata
        self._deadline_s = loop.time() + request.left_ms / 1000

    def time_remaining(self) -> float:
        """Return the seconds until the caller's deadline, or 0 if it has passed."""
        left_s = self._deadline_s - self._loop.time()
        return left_s if left_s > 0.0 else 0.0

    def invocation_metadata(self) -> Metadata:
        """Return the metadata that the caller sent with the request."""
        return self._metadata

    def peer(self) -> str:
        """Return the caller's network address."""
        return self._link.peer

    def send_part(self, data: bytes) -> None:
        """Send a part of the response before the call ends."""
        self._link.write(encode_response(self._call, ResponseKind.PART, data), data)


_Method: TypeAlias = Callable[[memoryview, TransportCallContext], Awaitable[bytes]]
_ShortMethod: TypeAlias = Callable[[memoryview, TransportCallContext], ShortCall | None]


class ReplicaTransportServer(FrameListener["_PeerConnection"]):
    """Serves a replica's methods over the binary transport."""

    def __init__(
        self,
        address: str | None,
        greets_with: bytes,
        methods: Mapping[str, UnaryHandler],
        calls: CallLimiter,
        security: Security | None = None,
        short_handlers: Mapping[str, ShortHandler] | None = None,
    ) -> None:
        """Create the server, which does not listen until `start`.

        `methods` must report failures by raising `CallFailed`. A request is first offered to its method's entry in
        `short_handlers`.
        """
        super().__init__(address, security, lambda: _PeerConnection(self), PEER_CONNECTIONS_MAX)
        self.greets_with, self.calls = greets_with, calls
        # The casts are safe because the handlers accept a memoryview for bytes and use only what `TransportCallContext`
        # provides.
        self.methods = tuple(None if name == RETIRED_METHOD else cast(_Method, methods[name]) for name in METHODS)
        self.short_handlers = tuple(cast(_ShortMethod | None, (short_handlers or {}).get(name)) for name in METHODS)


class _PeerConnection(AcceptedConnection):
    """The replica's side of one connection from a router or recovery worker."""

    def __init__(self, server: ReplicaTransportServer) -> None:
        super().__init__(server, server.greets_with)
        self._server = server
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._short_calls: dict[int, ShortCall] = {}
        self.tasks = self._calls.values()
        self._unstarted_count = 0
        """The number of tasks that have not run yet. A short call must not overtake their requests."""
        self._is_refused = False
        self._certificate: Mapping[str, Any] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Abort the connection if the peer is not a cluster member."""
        super().connection_made(transport)
        security = self._server.security
        self._certificate = transport.get_extra_info("peercert") or {}
        peer_uris = certificate_uris(self._certificate)
        is_allowed = (
            security is None
            or (security.takes_plain and not self._certificate)
            or security.is_cluster_member(peer_uris)
        )
        if not is_allowed:
            LOG.warning(
                "a binary transport connection from %s was refused: %s is not a router or node of this cluster",
                self.peer,
                peer_uris,
            )
            self._is_refused = True
            self.abort()

    def on_greeting(self) -> None:
        """Announce how many methods this replica supports."""
        super().on_greeting()
        methods = bytes([len(self._server.methods)])
        self.write(encode_response(ANNOUNCEMENT_CALL, ResponseKind.ANSWER, methods), methods)

    def on_disconnect(self) -> None:
        """Cancel the running calls."""
        super().on_disconnect()
        for call in tuple(self._short_calls.values()):
            call.cancel()

    def pause_writing(self) -> None:
        """Stop reading requests while the caller is not reading its responses."""
        super().pause_writing()
        if self.transport is not None:
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        """Resume reading requests after the write buffer has drained."""
        super().resume_writing()
        if self.transport is not None:
            self.transport.resume_reading()

    def payload_offset(self, start: memoryview) -> int:
        """Return the offset at which the packed transfer records start in a large request frame, to align them in
        memory.

        The records follow their protobuf field's tag and three-byte length.
        """
        return request_data_offset(start) + PACKED_FIELD_HEADER_BYTES

    def on_frame(self, frame: memoryview) -> None:
        """Start serving a request frame, or cancel the call that a `CANCEL` frame names."""
        if self._is_refused:
            return
        if self._server.security is not None and self._server.security.is_revoked(self._certificate):
            raise TransportProtocolError("the peer's certificate was revoked after it connected")
        request = decode_request(frame)
        if request.method == CANCEL:
            # Removed here, because a task that is cancelled before it starts never runs its own cleanup.
            running_call = self._calls.pop(request.call, None) or self._short_calls.pop(request.call, None)
            if running_call is not None:
                running_call.cancel()
            return
        if (
            request.method >= len(self._server.methods)
            or (handler := self._server.methods[request.method]) is None
            or request.call in self._calls
            or request.call in self._short_calls
        ):
            raise TransportProtocolError(
                f"call {request.call} is a duplicate or its method {request.method} is unknown"
            )
        context = TransportCallContext(request, self._loop, self)
        if not self._try_short_call(request, context):
            self._unstarted_count += 1
            self._calls[request.call] = self._loop.create_task(self._serve(request, handler, context))
            self._loop.call_soon(self._count_started)

    def _count_started(self) -> None:
        self._unstarted_count -= 1

    def _try_short_call(self, request: RequestFrame, context: TransportCallContext) -> bool:
        """Serve a request without a task if its method's short handler accepts it, and return whether it did."""
        handler = self._server.short_handlers[request.method]
        if handler is None or self._unstarted_count:
            return False
        call = handler(request.data, context)
        if call is None or not self._server.calls.try_enter():
            return False
        self._short_calls[request.call] = call
        call.start(
            self._loop.time() + time_to_answer_s(request.left_ms / 1000), partial(self._reply, request.call, call)
        )
        return True

    def _reply(self, number: int, call: ShortCall, response: bytes | Fault) -> None:
        self._server.calls.leave()
        if self._short_calls.get(number) is not call:  # The caller has cancelled it.
            return
        del self._short_calls[number]
        if isinstance(response, bytes):
            self._respond(number, _ANSWER, response)
        else:
            self._respond(number, ResponseKind.FAULT, fault_to_status(response).SerializeToString())

    def _respond(self, number: int, kind: ResponseKind, data: bytes) -> None:
        self.write(encode_response(number, kind, data), data, is_alone=not (self._calls or self._short_calls))

    async def _serve(self, request: RequestFrame, behaviour: _Method, context: TransportCallContext) -> None:
        kind = ResponseKind.FAULT
        try:
            self._server.calls.enter()
            try:
                data = await behaviour(request.data, context)
                if len(data) > RESPONSE_BYTES_MAX:
                    raise CallFailed(_response_too_large_fault(len(data)))
                kind = ResponseKind.ANSWER
            finally:
                self._server.calls.leave()
        except CallFailed as error:
            data = fault_to_status(error.fault).SerializeToString()
        except Exception:
            LOG.exception("a call over the binary transport failed with an unexpected error: report this as a bug")
            data = fault_to_status(INTERNAL_ERROR).SerializeToString()
        finally:
            self._calls.pop(request.call, None)
        self._respond(request.call, kind, data)


def _response_too_large_fault(size: int) -> Fault:
    message = f"the response has {size} bytes, but the limit is {RESPONSE_BYTES_MAX}: request fewer items at a time"
    return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="page_size")
