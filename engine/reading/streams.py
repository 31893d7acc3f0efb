"""Serves the streams on which clients send many reads per frame (`postingengine.common.read_frames`).

A stream runs over gRPC or over the binary transport. Each of its reads is authorized, limited and counted like a
separate call. If the caller may read only some ledgers, or if tracing is on, the read reaches its queue through the
same handler as a separate call, so that those checks exist only once.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, cast

from engine.access.caller_limits import CallerLimits
from engine.access.callers import check_reader, get_caller_identity
from engine.pacing.waits import time_to_answer_s
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, overloaded
from engine.rpc.grpc.server import CallLimiter, Context, RequestObserver, UnaryHandler
from engine.rpc.read_batches.internal_reads import NestedCall
from engine.rpc.read_batches.queue import Read, ReadResult
from engine.rpc.read_batches.results import DECLINED, ResultWriter
from engine.rpc.streams import STREAMS_MAX
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.common.read_frames import HEARTBEAT, RequestFrame, count_results, decode_requests

STREAM_READS_MAX: Final = 1024
"""A stream is not read while this many of its reads have no result, or a result that the client has not accepted."""
STREAM_BYTES_MAX: Final = 32 << 20
"""While the client has not accepted this many bytes of results, its stream is not read and further results fail."""
_TOO_MANY_BYTES: Final = overloaded("the client accepts its results too slowly: retry, and request smaller pages")


class ReadMethod(NamedTuple):
    """The entry points of one read method of a router or leader."""

    submit: Callable[[list[Read]], None] | None
    """Queues reads for the method's next batch. It is None if every read must pass through `call`."""
    call: UnaryHandler
    """The gRPC handler, which includes authorization, limits, metrics and tracing."""
    observe: RequestObserver


class ReadStreams:
    """The open read streams of one server. Use it only on the event loop."""

    def __init__(
        self, calls: CallLimiter, limits: CallerLimits, build_headers: Callable[[bool], Metadata] = lambda _: ()
    ) -> None:
        """Start without methods. `build_headers` receives whether `limits` apply to a new stream's caller."""
        self.calls, self.limits, self._build_headers = calls, limits, build_headers
        self.methods: dict[int, ReadMethod] = {}
        """The methods by their number in a frame."""
        self.on_frame: Callable[[str], None] = lambda _: None
        """Receives the peer address of each frame of reads."""
        self._open, self._is_ending = set[_ReadStream](), False

    async def serve(self, context: Context) -> None:
        """Serve one stream until it ends. Raises `CallFailed`."""
        if self._is_ending or len(self._open) >= STREAMS_MAX:
            raise CallFailed(overloaded("this server accepts no more read streams; send each read as a separate call"))
        stream = _ReadStream(self, context)
        self._open.add(stream)
        try:
            await context.send_initial_metadata(self._build_headers(stream.limited_name is not None))
            await stream.send_results()
        finally:
            self._open.discard(stream)
            stream.cancel()

    def send_heartbeats(self) -> None:
        """Send a frame without results on each binary transport stream that has unfinished reads."""
        for stream in self._open:
            if stream.pending:
                stream.try_write(HEARTBEAT)

    def end(self) -> None:
        """End each stream after its pending reads have their results."""
        self._is_ending = True
        for stream in self._open:
            stream.receiver.cancel()


class _ReadStream:
    """One client's stream. One task receives its frames, and the call's own task sends the results.

    On the binary transport, callbacks do the work of both tasks while the client keeps up.
    """

    def __init__(self, server: ReadStreams, context: Context) -> None:
        self._server, self._context, self._loop = server, context, asyncio.get_running_loop()
        identity, self._peer = get_caller_identity(context), context.peer()
        self.limited_name = None if identity is None or identity.is_member else identity.name
        self.pending, self._unsent_count, self._unsent_bytes = set[Read](), 0, 0
        self._frames = asyncio.Queue[bytes]()  # `STREAM_BYTES_MAX` bounds it.
        self._writer, self._has_sent = ResultWriter(self._queue_frame), asyncio.Event()
        self.receiver = asyncio.create_task(self._receive())
        self.receiver.add_done_callback(lambda _: self._frames.put_nowait(b""))
        self.try_write: Callable[[bytes], bool] = getattr(context, "try_write", lambda _: False)
        if hasattr(context, "set_receiver"):
            context.set_receiver(self._offer)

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
        for read in tuple(self.pending):
            read.cancel()

    def _offer(self, message: bytes) -> bool:
        """Start the reads of a frame and return True, unless `_receive` must delay or reject the frame."""
        if self._unsent_count >= STREAM_READS_MAX or self.receiver.done():
            return False
        try:
            frame, reads_all_ledgers = decode_requests(message), check_reader(self._context)
        except ValueError, CallFailed:
            return False
        self._start_reads(frame, reads_all_ledgers)
        return True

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
        self._server.on_frame(self._peer)
        method, now_s = self._server.methods.get(frame.method), self._loop.time()
        requests = enumerate(zip(frame.timeouts_ms, frame.requests, strict=True), frame.first_number)
        if method is None:
            for number, _ in requests:
                self._writer.add(number, DECLINED)
        elif reads_all_ledgers and method.submit is not None and self._server.calls.try_enter(len(frame.requests)):
            reply = partial(self._reply_and_count, method.observe, time.perf_counter())
            reads, previous_ms, deadline_s = [], 0, now_s
            for number, (timeout_ms, request) in requests:
                if timeout_ms != previous_ms:
                    previous_ms, deadline_s = timeout_ms, now_s + time_to_answer_s(timeout_ms / 1000)
                reads.append(Read(request, deadline_s, (), reply, number))
            if self.limited_name is not None:
                reads = [read for read in reads if self._admit(self.limited_name, read)]
            self.pending.update(reads)
            method.submit(reads)
        else:
            for number, (timeout_ms, request) in requests:
                read = Read(request, now_s + timeout_ms / 1000, (), self._reply, number)
                self.pending.add(read)
                read.continue_with(cast(Any, method.call)(request, NestedCall(self._context, read.deadline_s)))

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
        self.pending.discard(read)
        result = result if self._unsent_bytes < STREAM_BYTES_MAX else _TOO_MANY_BYTES
        self._writer.add(read.tag, result, is_last=not self.pending)

    def _queue_frame(self, frame: bytes) -> None:
        is_awaited = self._unsent_count >= STREAM_READS_MAX or self.receiver.done()  # A task must see this frame leave.
        if self._unsent_bytes or is_awaited or not self.try_write(frame):
            self._unsent_bytes += len(frame)
            self._frames.put_nowait(frame)
        else:
            self._unsent_count -= count_results(frame)
