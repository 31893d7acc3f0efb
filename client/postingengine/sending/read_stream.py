"""Sends the concurrent reads of a client to a router in shared frames (`postingengine.read_frames`).

The stream has its own connection if the router offers the binary transport, so that a large page cannot delay a post.
Otherwise it runs over gRPC, which also carries tokens and passes proxies.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from math import inf
from typing import Final, TypeAlias

import grpc
from google.rpc.status_pb2 import Status

from postingengine.faults import ErrorStatus, decode_status
from postingengine.read_frames import (
    BATCH_SCALE_KEY,
    FAILED,
    FRAME_READS_MAX,
    READS_KEY,
    READS_MAGIC,
    ResultDecoder,
    encode_requests,
)
from postingengine.sending.link import CONNECT_S_MAX, PORT_KEY, TransportOffer, parse_offer
from postingengine.sending.link_connection import AsyncBinaryConnection, TransportHost
from postingengine.sending.stream import UNRESPONSIVE_S_MAX

FRAME_READS: Final = 32
"""A frame is sent at this many reads per group, so that the servers work while the client prepares more."""
IDLE_S_MAX: Final = 10.0
"""An unused stream is closed after this time, because the binary transport has no pings to detect a lost server."""
_LOST: Final = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "the connection was closed before the response arrived")
_TIMED_OUT: Final = ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "the server did not respond in time")

StreamResult: TypeAlias = bytes | ErrorStatus | None
"""A serialized response, an error, or None if the read must be sent as a separate call."""
_PendingRead: TypeAlias = "tuple[asyncio.Future[StreamResult], float, bytes]"
"""A read's future, its deadline and its request."""


class ReadStream:
    """One stream of reads, which opens in the background. Use it only on the event loop."""

    def __init__(self, call: "grpc.aio.StreamStreamCall[bytes, bytes]", host: TransportHost | None) -> None:
        """Take over a new gRPC call. With `host`, move to the binary transport if the router offers it."""
        self._loop, self._call = asyncio.get_running_loop(), call
        self._connection: AsyncBinaryConnection | None = None
        self.is_ready = self.has_responded = False
        self.offer: TransportOffer | None = None
        """The router's binary transport, if this stream uses it."""
        self.batch_scale, self._frame_reads = 1, FRAME_READS
        self._unsent = defaultdict[int, list[_PendingRead]](list)
        self._pending: dict[int, _PendingRead] = {}
        self._frames = asyncio.Queue[bytes]()  # An unresponsive stream is closed after its reads have timed out.
        self._decoder = ResultDecoder()
        self._next_number, self._used_s = 0, self._loop.time()
        self._silent_since_s = inf
        """The time at which the first frame after the router's last response was sent."""
        self._timer_due_s = self._used_s + IDLE_S_MAX
        self._timer = self._loop.call_at(self._timer_due_s, self._expire_due)
        self.task = self._loop.create_task(self._run(host))

    def read(self, method: int, request: bytes, deadline_s: float) -> "asyncio.Future[StreamResult]":
        """Send a read with the next frame. The stream must be ready."""
        future: asyncio.Future[StreamResult] = self._loop.create_future()
        if not self._unsent:
            self._loop.call_soon(self._flush)
        reads = self._unsent[method]
        reads.append((future, deadline_s, request))
        if len(reads) == self._frame_reads:
            self._send(method, self._unsent.pop(method))
        return future

    def close(self) -> None:
        """Close the stream, and fail its pending reads with a transient error."""
        self.is_ready = False
        self._timer.cancel()
        self.task.cancel()
        self._call.cancel()
        if self._connection is not None:
            self._connection.cancel()
        for reads in (self._pending.values(), *self._unsent.values()):
            for future, _, _ in reads:
                if not future.done():
                    future.set_result(_LOST)
        self._pending.clear()
        self._unsent.clear()

    def _flush(self) -> None:
        while self._unsent:
            self._send(*self._unsent.popitem())

    def _send(self, method: int, reads: list[_PendingRead]) -> None:
        first_number, now_s = self._next_number, self._loop.time()
        self._next_number, self._used_s = first_number + len(reads), now_s
        self._silent_since_s = min(self._silent_since_s, now_s)
        self._pending.update(enumerate(reads, first_number))
        timeouts_s = [deadline_s - now_s for _, deadline_s, _ in reads]
        self._set_timer(now_s + min(timeouts_s))
        frame = encode_requests(method, first_number, timeouts_s, [request for _, _, request in reads])
        if self._connection is None:
            self._frames.put_nowait(frame)
        else:
            self._connection.write_at_once(frame)

    def _receive(self, frame: bytes) -> None:
        self.has_responded, self._silent_since_s = True, inf
        for number, result in self._decoder.decode(frame):
            read = self._pending.pop(number & ~FAILED, None)
            if read is None or read[0].done():
                continue
            if number < FAILED:
                read[0].set_result(result)
            else:
                read[0].set_result(decode_status(Status.FromString(result)) if result else None)

    def _set_timer(self, due_s: float) -> None:
        if due_s < self._timer_due_s:
            self._timer.cancel()
            self._timer, self._timer_due_s = self._loop.call_at(due_s, self._expire_due), due_s

    def _expire_due(self) -> None:
        now_s, self._timer_due_s = max(self._loop.time(), self._timer_due_s), inf  # A timer may fire slightly early.
        expired_numbers = [number for number, read in self._pending.items() if read[1] <= now_s]
        for number in expired_numbers:
            future = self._pending.pop(number)[0]
            if not future.done():
                future.set_result(_TIMED_OUT)
        if expired_numbers and now_s - self._silent_since_s >= UNRESPONSIVE_S_MAX:
            self.close()  # Other calls prove nothing, because a load balancer may send them to another router.
        elif self._pending or self._unsent or now_s < self._used_s + IDLE_S_MAX:
            self._set_timer(min((read[1] for read in self._pending.values()), default=self._used_s + IDLE_S_MAX))
        else:
            self.has_responded |= self.is_ready
            self.close()

    async def _run(self, host: TransportHost | None) -> None:
        try:
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, ValueError):
                headers = dict(await self._call.initial_metadata() or ())
                if READS_KEY in headers:  # Nodes and routers of earlier releases have no such stream.
                    self.batch_scale = max(1, int(headers.get(BATCH_SCALE_KEY, 1)))
                    self._frame_reads = min(FRAME_READS * self.batch_scale, FRAME_READS_MAX)
                    offer = parse_offer(str(headers.get(PORT_KEY, "")).encode())
                    if host is not None and offer is not None:
                        await self._connect(
                            host, offer._replace(greeting=READS_MAGIC + offer.greeting[len(READS_MAGIC) :])
                        )
                    self.is_ready = True
                    await (self._receive_from_grpc() if self._connection is None else self._connection.read())
        finally:
            self.close()

    async def _connect(self, host: TransportHost, offer: TransportOffer) -> None:
        self._connection = connection = AsyncBinaryConnection(host, offer)
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                await connection.initial_metadata()
        except OSError:
            connection.cancel()
            self._connection = None
        else:
            connection.on_message, self.offer = self._receive, offer
            self._call.cancel()

    async def _receive_from_grpc(self) -> None:
        writer = self._loop.create_task(self._write_to_grpc())
        try:
            while isinstance(frame := await self._call.read(), bytes):
                self._receive(frame)
        finally:
            writer.cancel()

    async def _write_to_grpc(self) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The receiver notices the failure too.
            while True:
                await self._call.write(await self._frames.get())
