"""Carries the frames of the reads that no leader can serve to a router.

The stream has its own connection if the router offers the binary transport, so that a large page cannot delay a post.
Otherwise it runs over gRPC, which also carries tokens and passes proxies.
"""

import asyncio
from contextlib import suppress
from typing import Final

import grpc

from postingengine.read_frames import BATCH_SCALE_KEY, FRAME_READS_MAX, READS_KEY
from postingengine.sending.link import CONNECT_S_MAX, TransportOffer, parse_offer
from postingengine.sending.link_connection import AsyncBinaryConnection, TransportHost
from postingengine.sending.read_batcher import FRAME_READS, ReadBatcher
from postingengine.sending.routes import Routes
from postingengine.sending.stream import UNRESPONSIVE_S_MAX, read_headers

IDLE_S_MAX: Final = 10.0
"""An unused stream is closed after this time, because the binary transport has no pings to detect a lost server."""


class ReadStream:
    """One stream of reads, which opens in the background. Use it only on the event loop."""

    def __init__(self, call: "grpc.aio.StreamStreamCall[bytes, bytes]", host: TransportHost | None) -> None:
        """Take over a new gRPC call. With `host`, move to the binary transport if the router offers it."""
        self._loop, self._call = asyncio.get_running_loop(), call
        self._connection: AsyncBinaryConnection | None = None
        self.is_ready, self.batch_scale = False, 1
        self.headers: dict[str, str] = {}
        self.routes: Routes | None = None
        self.offer: TransportOffer | None = None
        """The router's binary transport, if this stream uses it."""
        # Other calls do not prove that the router responds, because a load balancer may send them to another router.
        self.reads = ReadBatcher(self._send, self.close, UNRESPONSIVE_S_MAX, expects_heartbeats=False)
        self._frames = asyncio.Queue[bytes]()  # An unresponsive stream is closed after its reads have timed out.
        self._timer = self._loop.call_later(IDLE_S_MAX, self._close_if_idle, self.reads.last_used_s)
        self.task = self._loop.create_task(self._run(host))

    def close(self) -> None:
        """Close the stream, and fail its pending reads with a transient error."""
        self.is_ready = False
        self._timer.cancel()
        self.task.cancel()
        self._call.cancel()
        if self._connection is not None:
            self._connection.cancel()
        self.reads.close()

    def _send(self, frame: bytes) -> None:
        if self._connection is None:
            self._frames.put_nowait(frame)
        else:
            self._connection.write_at_once(frame)

    def _close_if_idle(self, previous_use_s: float) -> None:
        if self.reads.is_idle and self.reads.last_used_s == previous_use_s:
            self.reads.has_responded |= self.is_ready
            self.close()
        else:
            since_s = self.reads.last_used_s if self.reads.is_idle else self._loop.time()
            self._timer = self._loop.call_at(since_s + IDLE_S_MAX, self._close_if_idle, self.reads.last_used_s)

    async def _run(self, host: TransportHost | None) -> None:
        try:
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, ValueError):
                headers = self.headers = await read_headers(self._call)
                if READS_KEY in headers:  # Nodes and routers of earlier releases have no such stream.
                    self.batch_scale = max(1, int(headers.get(BATCH_SCALE_KEY, 1)))
                    self.reads.frame_reads = min(FRAME_READS * self.batch_scale, FRAME_READS_MAX)
                    if host is not None and host.allows_leaders:
                        self.routes = Routes.from_headers(headers)
                    if host is not None and (offer := parse_offer(headers)) is not None:
                        await self._connect(host, offer)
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
            connection.on_message, self.offer = self.reads.receive, offer
            self._call.cancel()

    async def _receive_from_grpc(self) -> None:
        writer = self._loop.create_task(self._write_to_grpc())
        try:
            while isinstance(frame := await self._call.read(), bytes):
                self.reads.receive(frame)
        finally:
            writer.cancel()

    async def _write_to_grpc(self) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The receiver notices the failure too.
            while True:
                await self._call.write(await self._frames.get())
