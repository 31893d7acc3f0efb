"""Runs the handler of one gRPC call, and offers it the methods of `grpc.aio.ServicerContext` that the engine uses.

A unary call costs three events of the core: its arrival, its request and its response. A fourth event reports a
cancellation, but `ServerCall.watch` requests it only for streams and for calls that last a while.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NoReturn

import grpc

from engine.rpc.grpc.completions import CORE
from engine.rpc.grpc.phases import Phases

LOG: Final = logging.getLogger(__name__)

NO_DEADLINE_S: Final = 1e12
"""The core reports a missing deadline as a Unix time above this one."""
_OK: Final = CORE.StatusCode.ok
_UNEXPECTED: Final = "the server failed with an unexpected error; see its log, and retry with the same ids"

type _Metadata = Iterable[tuple[str, str | bytes]]


class CallEnded(Exception):
    """Raised if a handler writes to a call that is over, usually because its caller has gone."""


class ServerCall:
    """One call, from its arrival until its status is sent. Use it only on the event loop.

    Its caller's address, metadata and certificate stay readable afterwards.
    """

    __slots__ = (
        "_auth_context",
        "_behavior",
        "_call",
        "_deadline_s",
        "_has_sent_metadata",
        "_is_unary",
        "_is_watched",
        "_metadata",
        "_on_end",
        "_peer",
        "_phases",
        "_task",
    )

    def __init__(self, arrival: Any, phases: Phases, on_end: Callable[[ServerCall], object]) -> None:
        """Take the event of a new call. `on_end` is called once, after the call needs the core no more."""
        self._call, self._metadata, self._on_end = arrival.call, arrival.invocation_metadata, on_end
        self._phases = phases
        self._deadline_s: float = arrival.call_details.deadline
        self._peer: bytes = self._call.peer()
        self._auth_context: dict[str, list[bytes]] | None = None
        self._task: asyncio.Task[None] | None = None
        self._has_sent_metadata = self._is_watched = False

    def start(self, handler: grpc.RpcMethodHandler[bytes, bytes] | None) -> None:
        """Run a handler that takes bytes. A handler of a stream reads and writes through this object."""
        if handler is None:
            self._send_status(CORE.StatusCode.unimplemented, "Method not found!")
            return
        self._is_unary = not handler.response_streaming
        self._behavior: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream
        if not self._is_unary:
            self.watch()
        if handler.request_streaming:
            self._start_handler(None)
        else:
            self._call.start_server_batch((CORE.ReceiveMessageOperation(0),), self._take_request)

    def watch(self) -> None:
        """Cancel the handler from now on if the caller cancels the call, disconnects or reaches its deadline."""
        if not self._is_watched and self._call is not None:
            self._is_watched = True
            self._call.start_server_batch((CORE.ReceiveCloseOnServerOperation(0),), self._take_close)

    def cancel(self) -> None:
        """Cancel the handler of a call that can get no response, unless it has sent its status."""
        if self._call is not None:
            self._end()
            if self._task is not None:
                self._task.cancel()

    def time_remaining(self) -> float | None:
        """Return the seconds until the caller's deadline, or None if it has set none."""
        return None if self._deadline_s > NO_DEADLINE_S else max(self._deadline_s - time.time(), 0.0)

    def invocation_metadata(self) -> _Metadata:
        """Return the caller's headers."""
        metadata: _Metadata = self._metadata
        return metadata

    def peer(self) -> str:
        """Return the caller's address."""
        return self._peer.decode(errors="replace")

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the properties of the caller's connection and certificate. The first use must precede the status."""
        if self._auth_context is None:
            properties = {} if self._call is None else CORE.auth_context(self._call)
            self._auth_context = {key.decode(errors="replace"): values for key, values in properties.items()}
        return self._auth_context

    async def read(self) -> object:
        """Return the next message of a stream, or `grpc.aio.EOF`."""
        operation = CORE.ReceiveMessageOperation(0)
        await self._run([operation])
        return grpc.aio.EOF if (message := operation.message()) is None else message

    async def write(self, message: bytes) -> None:
        """Send a message of a stream, and wait until flow control has let it pass. Raises `CallEnded`."""
        if not await self._run([*self._start_response(), CORE.SendMessageOperation(message, 0)]):
            raise CallEnded

    async def send_initial_metadata(self, metadata: _Metadata) -> None:
        """Send the response's headers, before any message. Raises `CallEnded`."""
        if not await self._run(self._start_response(tuple(metadata))):
            raise CallEnded

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: _Metadata = ()) -> NoReturn:
        """Fail the call, and end its handler with `CallEnded`."""
        self._send_status(code.value[0], details, tuple(trailing_metadata))
        raise CallEnded

    def _take_request(self, event: Any) -> None:
        if (request := event.batch_operations[0].message()) is None:
            self._send_status(CORE.StatusCode.unimplemented, "the call must have exactly one request; got none")
        else:
            self._phases.add(self._behavior, self._start_handler, request)

    def _start_handler(self, request: bytes | None) -> None:
        if self._call is not None:
            self._task = asyncio.Task(self._serve(request), loop=asyncio.get_running_loop(), eager_start=True)

    async def _serve(self, request: bytes | None) -> None:
        try:
            response = await self._behavior(request, self)
        except CallEnded, asyncio.CancelledError:
            self._send_status(CORE.StatusCode.cancelled, "the call was cancelled")
        except Exception:
            LOG.exception("a call failed with an unexpected error: report this as a bug")
            self._send_status(CORE.StatusCode.unknown, _UNEXPECTED)
        else:
            self._phases.add(_OK, self._succeed, response if self._is_unary else None)

    def _succeed(self, response: bytes | None) -> None:
        self._send_status(_OK, "", (), response)

    def _take_close(self, event: Any) -> None:
        if event.batch_operations[0].cancelled():
            self.cancel()

    def _start_response(self, metadata: _Metadata = ()) -> list[Any]:
        has_sent_metadata, self._has_sent_metadata = self._has_sent_metadata, True
        return [] if has_sent_metadata else [CORE.SendInitialMetadataOperation(metadata, 0)]

    def _send_status(self, code: int, details: str, metadata: _Metadata = (), response: bytes | None = None) -> None:
        if self._call is None:
            return
        operations = self._start_response()
        if response is not None:
            operations.append(CORE.SendMessageOperation(response, 0))
        operations.append(CORE.SendStatusFromServerOperation(metadata, code, details, 0))
        if not self._is_watched:  # The core would otherwise cancel the finished call, which costs more.
            operations.append(CORE.ReceiveCloseOnServerOperation(0))
        self._call.start_server_batch(operations, id)
        self._end()

    def _end(self) -> None:
        """Let go of the core's call, because any operation after the server has stopped would end the process."""
        self._call = None
        self._on_end(self)

    async def _run(self, operations: list[Any]) -> bool:
        """Run operations of the core, and return whether they have succeeded. Raises `CallEnded`."""
        finished = asyncio.get_running_loop().create_future()
        if self._call is None or self._call.start_server_batch(operations, partial(_finish, finished)):
            raise CallEnded
        return bool(await finished)


def _finish(finished: asyncio.Future[int], event: Any) -> None:
    if not finished.done():
        finished.set_result(event.success)
