"""Serves the streams on which clients send many reads per frame (`postingengine.read_frames`).

A stream runs over gRPC or over the binary transport. Each of its reads is authorized, limited and counted like a
separate call. If the caller may read only some ledgers, or if tracing is on, the read reaches its queue through the
same handler as a separate call, so that those checks exist only once.
"""

import asyncio
import time
from functools import partial
from typing import Any, Final, NamedTuple, cast

from engine.rpc.faults import CallFailed, Fault, Reason, invalid, overloaded, time_to_answer_s
from engine.rpc.grpc.server import CallLimiter, Context, RequestObserver, UnaryHandler
from engine.rpc.reads.queue import Read, ReadQueue, ReadResult
from engine.rpc.reads.results import ResultWriter
from engine.rpc.security.caller_limits import CallerLimits
from engine.rpc.security.callers import check_reader, get_caller_identity
from engine.rpc.streams import STREAMS_MAX
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.read_frames import BATCH_SCALE_KEY, READS_KEY, RequestFrame, count_results, decode_requests
from router.directory import ClusterDirectory
from router.reading.read_batches import compute_batch_scale

STREAM_READS_MAX: Final = 1024
"""A stream is not read while this many of its reads have no result, or a result that the client has not accepted."""
STREAM_BYTES_MAX: Final = 32 << 20
"""While the client has not accepted this many bytes of results, its stream is not read and further results fail."""
_TOO_MANY_BYTES: Final = overloaded("the client accepts its results too slowly: retry, and request smaller pages")
CALLS_PER_BATCH_SCALE: Final = 400
"""The calls that a client must be allowed per unit of its batch scale: full windows of three methods, and its posts."""


class ReadMethod(NamedTuple):
    """The entry points of one read method of a router."""

    queue: ReadQueue | None
    """The method's queue, or None if every read must pass through `call`."""
    call: UnaryHandler
    """The gRPC handler, which includes authorization, limits, metrics and tracing."""
    observe: RequestObserver


class ReadStreams:
    """The open read streams of one router. Use it only on the event loop."""

    def __init__(
        self, directory: ClusterDirectory, calls: CallLimiter, limits: CallerLimits, transport_metadata: Metadata
    ) -> None:
        """Start without methods. `transport_metadata` advertises the binary transport."""
        self.calls, self.limits, self._metadata = calls, limits, ((READS_KEY, "1"), *transport_metadata)
        self.methods: dict[int, ReadMethod] = {}
        """The methods by their number in a frame."""
        self._directory, self._open, self._is_ending = directory, set[_ReadStream](), False

    async def serve(self, context: Context) -> None:
        """Serve one stream until it ends. Raises `CallFailed`."""
        if self._is_ending or len(self._open) >= STREAMS_MAX:
            raise CallFailed(overloaded("this router accepts no more read streams; send each read as a separate call"))
        stream = _ReadStream(self, context)
        self._open.add(stream)
        try:
            await context.send_initial_metadata((*self._metadata, (BATCH_SCALE_KEY, str(self._choose_scale(stream)))))
            await stream.send_results()
        finally:
            self._open.discard(stream)
            stream.cancel()

    def _choose_scale(self, stream: "_ReadStream") -> int:
        """Return a client's batch scale, which must not make its reads exceed a limit on concurrent calls."""
        limits = self._directory.config.limits
        calls_max = limits.calls_max if stream.limited_name is None else min(limits.calls_max, limits.caller_calls_max)
        return max(1, min(compute_batch_scale(self._directory), calls_max // CALLS_PER_BATCH_SCALE))

    def end(self) -> None:
        """End each stream after its pending reads have their results."""
        self._is_ending = True
        for stream in self._open:
            stream.receiver.cancel()


class _ReadStream:
    """One client's stream. One task receives its frames, and the call's own task sends the results."""

    def __init__(self, server: ReadStreams, context: Context) -> None:
        self._server, self._context, self._loop = server, context, asyncio.get_running_loop()
        identity = get_caller_identity(context)
        self.limited_name = None if identity is None or identity.is_member else identity.name
        self._pending, self._unsent_count, self._unsent_bytes = set[Read](), 0, 0
        self._frames = asyncio.Queue[bytes]()  # `STREAM_BYTES_MAX` bounds it.
        self._writer, self._has_sent = ResultWriter(self._queue_frame), asyncio.Event()
        self.receiver = asyncio.create_task(self._receive())
        self.receiver.add_done_callback(lambda _: self._frames.put_nowait(b""))

    async def send_results(self) -> None:
        while self._unsent_count or not self.receiver.done():
            if frame := await self._frames.get():
                await self._context.write(frame)
                self._unsent_count -= count_results(frame)
                self._unsent_bytes -= len(frame)
                self._has_sent.set()
        if not self.receiver.cancelled() and (fault := self.receiver.result()) is not None:
            raise CallFailed(fault)

    def cancel(self) -> None:
        self.receiver.cancel()
        for read in tuple(self._pending):
            read.cancel()

    async def _receive(self) -> Fault | None:
        while isinstance(message := await self._context.read(), bytes):
            try:
                frame, reads_all_ledgers = decode_requests(message), check_reader(self._context)
            except ValueError as error:
                message_text = f"the client sent a malformed batch of reads ({error}): report this as a client bug"
                return invalid(Reason.REQUEST_INVALID, message_text)
            except CallFailed as error:
                return error.fault
            self._start_reads(frame, reads_all_ledgers)
            while self._unsent_count >= STREAM_READS_MAX or self._unsent_bytes >= STREAM_BYTES_MAX:
                self._has_sent.clear()
                await self._has_sent.wait()
        return None

    def _start_reads(self, frame: RequestFrame, reads_all_ledgers: bool) -> None:
        self._unsent_count += len(frame.requests)
        method, now_s = self._server.methods.get(frame.method), self._loop.time()
        requests = enumerate(zip(frame.timeouts_ms, frame.requests, strict=True), frame.first_number)
        if method is None:
            for number, _ in requests:
                self._writer.add(number, None)
        elif reads_all_ledgers and method.queue is not None and self._server.calls.try_enter(len(frame.requests)):
            reply = partial(self._reply_and_count, method.observe, time.perf_counter())
            deadlines_s = {timeout: now_s + time_to_answer_s(timeout / 1000) for timeout in set(frame.timeouts_ms)}
            reads = [Read(request, deadlines_s[timeout], (), reply, number) for number, (timeout, request) in requests]
            if self.limited_name is not None:
                reads = [read for read in reads if self._admit(self.limited_name, read)]
            self._pending.update(reads)
            method.queue.submit(reads)
        else:
            for number, (timeout_ms, request) in requests:
                read = Read(request, now_s + timeout_ms / 1000, (), self._reply, number)
                self._pending.add(read)
                read.continue_with(cast(Any, method.call)(request, _FramedCall(self._context, read.deadline_s)))

    def _admit(self, name: str, read: Read) -> bool:
        try:
            self._server.limits.enter(name, len(read.request))
        except CallFailed as error:
            self._server.calls.leave()
            self._writer.add(read.tag, error.fault)
            return False
        return True

    def _reply_and_count(self, observe: RequestObserver, started_s: float, read: Read, result: ReadResult) -> None:
        self._server.calls.leave()
        if self.limited_name is not None:
            self._server.limits.leave(self.limited_name, len(read.request))
        observe(started_s, None if isinstance(result, bytes) else result, read.request, self._context)
        self._reply(read, result)

    def _reply(self, read: Read, result: ReadResult) -> None:
        self._pending.discard(read)
        self._writer.add(read.tag, result if self._unsent_bytes < STREAM_BYTES_MAX else _TOO_MANY_BYTES)

    def _queue_frame(self, frame: bytes) -> None:
        self._unsent_bytes += len(frame)
        self._frames.put_nowait(frame)


class _FramedCall:
    """Presents one read of a stream as a separate call with the stream's credentials."""

    def __init__(self, stream: Context, deadline_s: float) -> None:
        self._deadline_s = deadline_s
        self.auth_context, self.peer, self.invocation_metadata = (
            stream.auth_context,
            stream.peer,
            stream.invocation_metadata,
        )

    def time_remaining(self) -> float:
        return max(0.0, self._deadline_s - asyncio.get_running_loop().time())

    async def abort(self, *_: object) -> None:
        """Do nothing, so that the handler raises its `CallFailed` and the stream continues."""
