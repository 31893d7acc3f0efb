"""StreamTransfers, as nodes and routers serve it: batches in a pipeline over one call, answered as they are ready.

A batch counts as a call would: against the bound of calls, with the caller's own time, and with a status of its own.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from engine.rpc.batch import encode_varint, read_fields
from engine.rpc.faults import (
    BUG,
    CallFailed,
    Fault,
    Logged,
    Reason,
    deadline_passed,
    overloaded,
    status_of,
    unavailable,
    unreadable,
)
from engine.rpc.server import Calls, Context, Watch
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1.posting_service_pb2 import StreamTransfersRequest, StreamTransfersResponse

LOG: Final = logging.getLogger(__name__)

STREAMS_MAX: Final = 4096
"""Open at a time at one server: each client process holds one. Who gets none calls PostTransfers."""
ACCEPTS: Final = (("postingengine-stream", "timeout_ms"),)
"""Initial metadata: what callers may count on (posting_service.proto)."""
TIMEOUT_MS_MAX: Final = 3_600_000
LATE_S_MAX: Final = 0.1
"""A batch that is not answered so long after its time is given up, as gRPC gives up a call."""

_NUMBER_TAG: Final = 0x08
_BATCH_TAG: Final = 0x12
_TIMEOUT_MS_TAG: Final = 0x18
_TRACEPARENT_TAG: Final = 0x22
_IN_PARTS_TAG: Final = 0x28
_TAGS: Final = frozenset({_NUMBER_TAG, _BATCH_TAG, _TIMEOUT_MS_TAG, _TRACEPARENT_TAG, _IN_PARTS_TAG})
_RESULTS_TAG: Final = b"\x12"
_REST_FOLLOWS: Final = b"\x20\x01"

TellPart = Callable[[bytes], None]
"""Sends a serialised `PostTransfersResponse` with the results of some items, and zeros for the others."""


class NumberedBatch(msgspec.Struct, frozen=True):
    """One message of the stream."""

    number: int
    batch: bytes
    """A serialised `PostTransfersRequest`."""
    timeout_ms: int
    """How long its caller waits, at most `TIMEOUT_MS_MAX`; 0: the server's default."""
    traceparent: str = ""
    """Of the caller's trace, where it has one."""
    in_parts: bool = False
    """Whether the caller takes results that are there before the others."""
    tell: TellPart | None = None
    """Sends these, where it does."""


PostBatch = Callable[[NumberedBatch], Awaitable[bytes]]
"""Returns a serialised `PostTransfersResponse`; raises `CallFailed`."""


class Streams:
    """The open streams of one server. Lives on one event loop."""

    def __init__(
        self, calls: Calls, in_flight_max: int, tells: Callable[[], Metadata] = tuple, watch: Watch | None = None
    ) -> None:
        """Count each batch in `calls`; read on while fewer than `in_flight_max` of a stream wait for their answers.

        `tells`: what to say beside `ACCEPTS` in the initial metadata; `watch` hears of each batch."""
        self._calls, self._in_flight_max, self._tells = calls, in_flight_max, tells
        self._watch = watch
        self._open: set[_Stream] = set()
        self._is_ending = False

    async def serve(self, context: Context, post: PostBatch) -> None:
        """Serve one stream to its end; raises `CallFailed`.

        A batch that fails as a whole is answered with its status, and the stream goes on.
        """
        if self._is_ending:
            raise CallFailed(_STOPPING)
        if len(self._open) >= STREAMS_MAX:
            raise CallFailed(overloaded(f"{STREAMS_MAX} streams are open, the most allowed; use PostTransfers instead"))
        stream = _Stream(context, post, self._calls, self._in_flight_max, self._watch)
        self._open.add(stream)
        try:
            await context.send_initial_metadata((*ACCEPTS, *self._tells()))
            await stream.serve()
        finally:
            self._open.discard(stream)

    def end(self) -> None:
        """Take no new batches, and end each stream once those that it brought are answered: idle ones at once."""
        self._is_ending = True
        for stream in self._open:
            stream.end()


class _Stream:
    """One stream: whichever task has read a batch answers it, and leaves reading to a new one."""

    def __init__(
        self, context: Context, post: PostBatch, calls: Calls, in_flight_max: int, watch: Watch | None
    ) -> None:
        self._context, self._post, self._calls, self._in_flight_max = context, post, calls, in_flight_max
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._reader: asyncio.Task[None]
        """The task that was made last: it reads a batch while `_is_reading`, then answers it."""
        self._late: set[asyncio.Task[None]] = set()
        """The tasks that were cancelled because their batch's time is over."""
        self._in_flight = 0
        self._is_reading = self._is_read = self._is_ending = self._is_over = self._is_writing = False
        self._unwritten: deque[tuple[bytes, bool]] = deque()
        """Messages, each with whether it is the last one of its batch."""
        self._failure: CallFailed | None = None
        self._over: asyncio.Future[None] = self._loop.create_future()

    async def serve(self) -> None:
        """Return once the caller has sent its last batch, or `end` was called, and all are answered."""
        self._read_on()
        self._look_for_end()
        try:
            await self._over
        finally:
            self._is_over = True
            for task in self._tasks:
                task.cancel()
        if self._failure is not None:
            raise self._failure

    def end(self) -> None:
        """Answer what was read, then end."""
        self._is_ending = True
        self._look_for_end()

    def _read_on(self) -> None:
        if self._is_reading or self._is_read or self._is_over or self._in_flight >= self._in_flight_max:
            return
        self._is_reading = True
        self._reader = self._loop.create_task(self._take())
        self._tasks.add(self._reader)

    async def _take(self) -> None:
        """Read a batch and answer it."""
        task = self._reader
        try:
            data = await self._context.read()
            self._is_reading = False
            numbered = self._read(data) if isinstance(data, bytes) else None  # else gRPC's mark of the end
            if numbered is None:
                self._is_read = True
                self._look_for_end()
                return
            self._in_flight += 1
            self._read_on()
            began_s = time.perf_counter()
            answer = await self._answer(numbered, task)
            fault = answer if isinstance(answer, Fault) else None
            if self._watch is not None:
                self._watch(began_s, fault, numbered.batch, self._context)
            self._unwritten.append(
                (answer if isinstance(answer, bytes) else _with_fault(numbered.number, answer), True)
            )
            await self._write()
        except Exception as error:
            self._gone(error)
        finally:
            self._tasks.discard(task)

    def _tell(self, number: int, response: bytes) -> None:
        """Send what is known of a batch so far, by a task of its own: whoever tells it has more to do."""
        self._unwritten.append((_with_results(number, response) + _REST_FOLLOWS, False))
        if not self._is_writing:
            writing = self._loop.create_task(self._write())
            self._tasks.add(writing)
            writing.add_done_callback(self._tasks.discard)

    async def _write(self) -> None:
        """Send what waits, and what comes meanwhile: gRPC takes one write at a time."""
        if self._is_writing:
            return None
        self._is_writing = True
        try:
            while self._unwritten:
                message, is_last = self._unwritten.popleft()
                await self._context.write(message)
                if is_last:
                    self._in_flight -= 1
                    self._read_on()
        except Exception as error:
            return self._gone(error)
        finally:
            self._is_writing = False
        return self._look_for_end()

    def _gone(self, error: Exception) -> None:
        """GRPC could not read from the caller, or write to it."""
        LOG.debug("a stream's caller is gone", exc_info=error)
        self._is_read = self._is_ending = True
        self._in_flight = 0
        self._look_for_end()

    def _read(self, data: bytes) -> NumberedBatch | None:
        """Return a message read; None for one without a number to answer by, which ends the stream."""
        try:
            numbered = read_numbered_batch(data)
            return replace(numbered, tell=partial(self._tell, numbered.number)) if numbered.in_parts else numbered
        except CallFailed as failed:
            self._failure = failed
            return None

    async def _answer(self, numbered: NumberedBatch, task: "asyncio.Task[None]") -> bytes | Fault:
        expiry: asyncio.TimerHandle | None = None
        if numbered.timeout_ms:  # `asyncio.timeout` would cost several times as much
            expiry = self._loop.call_later(numbered.timeout_ms / 1000 + LATE_S_MAX, self._give_up, task)
        try:
            if self._is_ending:
                raise CallFailed(_STOPPING)
            self._calls.enter()
            try:
                return _with_results(numbered.number, await self._post(numbered))
            finally:
                self._calls.leave()
        except CallFailed as failed:
            return failed.fault
        except asyncio.CancelledError:
            if task not in self._late or task.uncancel():
                raise
            self._late.remove(task)
            return deadline_passed(_TOO_LATE, logged=Logged.UNKNOWN)
        except TimeoutError:
            return deadline_passed(_TOO_LATE, logged=Logged.UNKNOWN)
        except Exception:
            LOG.exception("a batch of a stream failed")
            return BUG
        finally:
            if expiry is not None:
                expiry.cancel()

    def _give_up(self, task: "asyncio.Task[None]") -> None:
        """A batch's time is over."""
        self._late.add(task)
        task.cancel()

    def _look_for_end(self) -> None:
        if (self._is_read or self._is_ending) and not self._in_flight and not self._is_over:
            self._is_over = True
            if not self._over.done():  # nor cancelled, with the call
                self._over.set_result(None)


def read_numbered_batch(data: bytes) -> NumberedBatch:
    """Read one message without parsing the batch; raises `CallFailed` (INVALID_ARGUMENT)."""
    fields = read_fields(data, _TAGS)
    if fields is not None:
        numbers, pieces = fields
        number, timeout_ms = numbers.get(_NUMBER_TAG, 0), numbers.get(_TIMEOUT_MS_TAG, 0) & (1 << 32) - 1
        batch = bytes(pieces.get(_BATCH_TAG, b""))
        trace = pieces.get(_TRACEPARENT_TAG)
        traceparent = "" if trace is None else bytes(trace).decode("ascii", "replace")
        in_parts = numbers.get(_IN_PARTS_TAG, 0) != 0
        return NumberedBatch(number & (1 << 64) - 1, batch, min(timeout_ms, TIMEOUT_MS_MAX), traceparent, in_parts)
    try:
        request = StreamTransfersRequest.FromString(data)
    except DecodeError as error:
        raise CallFailed(unreadable("StreamTransfersRequest")) from error
    timeout_ms = min(request.timeout_ms, TIMEOUT_MS_MAX)
    return NumberedBatch(
        request.batch_number, request.batch.SerializeToString(), timeout_ms, request.traceparent, request.in_parts
    )


def _with_results(number: int, response: bytes) -> bytes:
    head = b"\x08" + encode_varint(number) if number else b""
    return head + _RESULTS_TAG + encode_varint(len(response)) + response


def _with_fault(number: int, fault: Fault) -> bytes:
    return StreamTransfersResponse(batch_number=number, fault=status_of(fault)).SerializeToString()


_TOO_LATE: Final = "no answer came within the batch's time; ask again with the same ids"
_STOPPING: Final = unavailable(Reason.STOPPING, "the server is stopping; ask another, or this one a little later")
