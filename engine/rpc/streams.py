"""Serves StreamTransfers on nodes and routers. One call carries a pipeline of batches, and each batch is answered as
soon as it is done.

Each batch is treated like a separate call: it counts against `calls_max`, and has its own timeout and its own status.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Final, Protocol, cast

import msgspec
from msgspec.structs import replace

from engine.core.formats.records import RECORD_BYTES
from engine.pacing.waits import time_to_answer_s
from engine.rpc.faults import CallFailed, Fault, Reason, fault_to_status, overloaded, unavailable
from engine.rpc.grpc.server import CallLimiter, Context, RequestObserver
from engine.rpc.short_calls import TIMEOUT_GRACE_S, ShortCall, ShortHandler, convert_to_fault
from engine.rpc.tcp_transport.frames import Metadata
from engine.rpc.wire.posts import REST_FOLLOWS, decode_request, encode_number, encode_results, split_short_request
from postingengine.v1.posting_service_pb2 import StreamTransfersResponse

LOG: Final = logging.getLogger(__name__)

STREAMS_MAX: Final = 4096
"""Maximum number of open streams per server.

Each client process holds one stream, and falls back to PostTransfers if it is rejected.
"""
STREAM_FEATURES: Final = (("postingengine-stream", "timeout_ms"),)
"""Initial metadata that lists the stream features this server supports (see posting_service.proto)."""
TIMEOUT_MS_MAX: Final = 3_600_000
SHORT_ROWS_MAX: Final = 256
"""The most transfers that a short handler accepts. The cost of a task matters little for a larger batch."""
SHORT_MESSAGE_BYTES_MAX: Final = SHORT_ROWS_MAX * RECORD_BYTES + 2048
"""Largest request message that is offered to a short handler."""

CACHED_FIELDS_MAX: Final = 256

SendPartialResponse = Callable[[bytes], None]
"""A callback that sends the results of a batch's finished transfers before the whole batch is done.

It takes a serialized `PostTransfersResponse` in which the results of unfinished transfers are zeros.
"""


class NumberedBatch(msgspec.Struct, frozen=True):
    """One request message of a StreamTransfers call: a batch, its number and its options."""

    number: int
    batch: bytes
    """A serialised `PostTransfersRequest`."""
    timeout_ms: int
    """The caller's timeout, at most `TIMEOUT_MS_MAX`. Zero selects the server's default."""
    traceparent: str = ""
    """The W3C `traceparent` of the caller's trace, or an empty string."""
    in_parts: bool = False
    """Whether the caller accepts partial results before the whole batch is finished."""
    tell: SendPartialResponse | None = None
    """Callback that sends the results of finished transfers early, or None if the caller wants only whole batches."""


PostBatch = Callable[[NumberedBatch], Awaitable[bytes]]
"""A function that posts one batch and returns a serialized `PostTransfersResponse`. It may raise `CallFailed`."""


class DirectStream(Protocol):
    """The extra methods of a stream's context on the binary transport, which need no task to read or write."""

    def set_receiver(self, receive: Callable[[bytes], bool]) -> None:
        """Offer each message to `receive` while no earlier message is unread. It returns whether it took one."""

    def write_now(self, message: bytes) -> None:
        """Send the response to a message that the receiver took."""


class Streams:
    """The open StreamTransfers calls of one server. Use it only on the event loop."""

    def __init__(
        self,
        calls: CallLimiter,
        in_flight_max: int,
        extra_metadata: Callable[[], Metadata] = tuple,
        watch: RequestObserver | None = None,
    ) -> None:
        """Create an empty set of streams whose batches count against `calls`.

        A stream is read only while fewer than `in_flight_max` of its batches are unanswered. `extra_metadata` returns
        initial metadata to send with `STREAM_FEATURES`. `watch` is called after each batch.
        """
        self._calls, self._in_flight_max, self._extra_metadata = calls, in_flight_max, extra_metadata
        self._watch = watch
        self._open: set[_Stream] = set()
        self._is_ending = False

    async def serve(self, context: Context, post: PostBatch, short_handler: ShortHandler | None = None) -> None:
        """Serve one stream until it ends. Raises `CallFailed`.

        If a whole batch fails, its response carries the fault and the stream continues. On the binary transport, small
        batches that have a timeout are offered to `short_handler` before `post`.
        """
        if self._is_ending:
            raise CallFailed(_STOPPING)
        if len(self._open) >= STREAMS_MAX:
            raise CallFailed(
                overloaded(
                    f"{STREAMS_MAX} streams are open, the most allowed on this server; use PostTransfers instead"
                )
            )
        stream = _Stream(context, post, self._calls, self._in_flight_max, self._watch)
        if short_handler is not None and hasattr(context, "set_receiver"):
            cast(DirectStream, context).set_receiver(
                partial(stream.offer, short_handler, cast(DirectStream, context).write_now)
            )
        self._open.add(stream)
        try:
            await context.send_initial_metadata((*STREAM_FEATURES, *self._extra_metadata()))
            await stream.serve()
        finally:
            self._open.discard(stream)

    def end(self) -> None:
        """Reject new batches, and end each stream after its pending batches are answered. Idle streams end at once."""
        self._is_ending = True
        for stream in self._open:
            stream.end()


class _Stream:
    """One StreamTransfers call.

    The task that reads a batch also answers it, and starts a new task to read the next batch.
    """

    def __init__(
        self, context: Context, post: PostBatch, calls: CallLimiter, in_flight_max: int, watch: RequestObserver | None
    ) -> None:
        self._context, self._post, self._calls, self._in_flight_max = context, post, calls, in_flight_max
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._reader: asyncio.Task[None]
        """The task started most recently for this stream.

        It reads the next batch of transfers while `_is_reading` is true, and then posts that batch and responds.
        """
        self._short_calls: dict[ShortCall, None] = {}
        self._in_flight = 0
        self._is_reading = self._is_input_finished = self._is_ending = self._is_finished = self._is_writing = False
        self._unwritten: deque[tuple[bytes, bool]] = deque()
        """Responses that wait to be written, each with a flag that marks the last response of its batch."""
        self._failure: CallFailed | None = None
        self._finished: asyncio.Future[None] = self._loop.create_future()

    async def serve(self) -> None:
        """Run until the caller has sent its last batch or `end` was called, and every batch has been answered."""
        self._start_next_read()
        self._finish_if_done()
        try:
            await self._finished
        finally:
            self._is_finished = True
            for task in self._tasks:
                task.cancel()
            for call in list(self._short_calls):
                call.cancel()
        if self._failure is not None:
            raise self._failure

    def end(self) -> None:
        """End the stream after the batches that were already read are answered."""
        self._is_ending = True
        self._finish_if_done()

    def offer(self, handler: ShortHandler, write: Callable[[bytes], None], data: bytes) -> bool:
        """Serve a request message without a task if `handler` accepts its batch, and return whether it did."""
        if len(data) > SHORT_MESSAGE_BYTES_MAX or self._in_flight >= self._in_flight_max:
            return False
        if self._is_ending or self._is_input_finished or self._is_finished:
            return False
        started_s = time.perf_counter()
        fields = split_short_request(data)
        if fields is not None:
            number_field, batch, timeout_field = fields
            timeout_s = _decode_timeout_s(timeout_field)
        else:
            try:
                numbered_batch = read_numbered_batch(data)
            except CallFailed:
                return False
            number_field, batch = encode_number(numbered_batch.number), numbered_batch.batch
            timeout_s = time_to_answer_s(numbered_batch.timeout_ms / 1000)
        call = handler(batch, self._context) if timeout_s else None
        if call is None or not self._calls.try_enter():
            return False
        self._in_flight += 1
        self._short_calls[call] = None
        call.start(self._loop.time() + timeout_s, partial(self._reply, write, call, number_field, batch, started_s))
        return True

    def _reply(
        self,
        write: Callable[[bytes], None],
        call: ShortCall,
        number_field: bytes,
        batch: bytes,
        started_s: float,
        response: bytes | Fault,
    ) -> None:
        """Send the response of a batch that `offer` took."""
        fault = None
        try:
            if self._is_finished:
                return
            if isinstance(response, bytes):
                write(encode_results(number_field, response))
            else:
                write(number_field + _encode_fault(0, fault := response))
        finally:
            self._calls.leave()
            del self._short_calls[call]
            self._in_flight -= 1
        if self._watch is not None:
            self._watch(started_s, fault, batch, self._context)
        if self._is_ending or not self._is_reading:
            self._start_next_read()
            self._finish_if_done()

    def _start_next_read(self) -> None:
        if self._is_reading or self._is_input_finished or self._is_finished or self._in_flight >= self._in_flight_max:
            return
        self._is_reading = True
        self._reader = self._loop.create_task(self._serve_next_batch())
        self._tasks.add(self._reader)

    async def _serve_next_batch(self) -> None:
        """Read one batch, post it and write its response."""
        task = self._reader
        try:
            data = await self._context.read()
            self._is_reading = False
            # Any other value is gRPC's end-of-stream marker.
            numbered_batch = self._parse_message(data) if isinstance(data, bytes) else None
            if numbered_batch is None:
                self._is_input_finished = True
                self._finish_if_done()
                return
            self._in_flight += 1
            self._start_next_read()
            started_s = time.perf_counter()
            response = await self._post_batch(numbered_batch)
            fault = response if isinstance(response, Fault) else None
            if self._watch is not None:
                self._watch(started_s, fault, numbered_batch.batch, self._context)
            self._unwritten.append(
                (response if isinstance(response, bytes) else _encode_fault(numbered_batch.number, response), True)
            )
            await self._write()
        except Exception as error:
            self._handle_disconnect(error)
        finally:
            self._tasks.discard(task)

    def _send_partial(self, number: int, response: bytes) -> None:
        """Queue the results of a batch's finished transfers for sending.

        A separate task writes them, so that the posting code does not wait.
        """
        self._unwritten.append((encode_results(encode_number(number), response) + REST_FOLLOWS, False))
        if not self._is_writing:
            write_task = self._loop.create_task(self._write())
            self._tasks.add(write_task)
            write_task.add_done_callback(self._tasks.discard)

    async def _write(self) -> None:
        """Write queued responses until the queue is empty.

        Only one task writes, because gRPC allows one write at a time.
        """
        if self._is_writing:
            return None
        self._is_writing = True
        try:
            while self._unwritten:
                message, is_last = self._unwritten.popleft()
                await self._context.write(message)
                if is_last:
                    self._in_flight -= 1
                    self._start_next_read()
        except Exception as error:
            return self._handle_disconnect(error)
        finally:
            self._is_writing = False
        return self._finish_if_done()

    def _handle_disconnect(self, error: Exception) -> None:
        """End the stream after gRPC failed to read from the caller or write to it."""
        LOG.debug("a stream's caller disconnected", exc_info=error)
        self._is_input_finished = self._is_ending = True
        self._in_flight = 0
        self._finish_if_done()

    def _parse_message(self, data: bytes) -> NumberedBatch | None:
        """Parse a request message.

        A malformed message returns None and ends the stream, because it has no batch number to respond to.
        """
        try:
            numbered_batch = read_numbered_batch(data)
            return (
                replace(numbered_batch, tell=partial(self._send_partial, numbered_batch.number))
                if numbered_batch.in_parts
                else numbered_batch
            )
        except CallFailed as error:
            self._failure = error
            return None

    async def _post_batch(self, numbered_batch: NumberedBatch) -> bytes | Fault:
        timeout_ms = numbered_batch.timeout_ms
        try:
            if self._is_ending:
                return _STOPPING
            self._calls.enter()
            try:
                async with asyncio.timeout(timeout_ms / 1000 + TIMEOUT_GRACE_S if timeout_ms else None):
                    return encode_results(encode_number(numbered_batch.number), await self._post(numbered_batch))
            finally:
                self._calls.leave()
        except Exception as error:
            return convert_to_fault(error)

    def _finish_if_done(self) -> None:
        if (self._is_input_finished or self._is_ending) and not self._in_flight and not self._is_finished:
            self._is_finished = True
            if not self._finished.done():  # The future is cancelled if the call was cancelled.
                self._finished.set_result(None)


def read_numbered_batch(data: bytes) -> NumberedBatch:
    """Parse one stream message, leaving the batch inside it serialized. Raises `CallFailed` (INVALID_ARGUMENT)."""
    number, batch, timeout_ms, traceparent, in_parts = decode_request(data)
    return NumberedBatch(number, batch, min(timeout_ms, TIMEOUT_MS_MAX), traceparent, in_parts)


@lru_cache(CACHED_FIELDS_MAX)
def _decode_timeout_s(timeout_field: bytes) -> float:
    """Return the seconds within which to respond to a message that has this encoded `timeout_ms` field."""
    return time_to_answer_s(read_numbered_batch(timeout_field).timeout_ms / 1000)


def _encode_fault(number: int, fault: Fault) -> bytes:
    return StreamTransfersResponse(batch_number=number, fault=fault_to_status(fault)).SerializeToString()


_STOPPING: Final = unavailable(Reason.STOPPING, "the server is stopping; retry on another server, or on this one later")
