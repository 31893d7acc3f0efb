"""Serves the frames in which a router sends many reads to a leader (`postingengine.common.read_frames`)."""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import cast

from engine.pacing.waits import time_to_answer_s
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.rpc.grpc.server import CallLimiter, Context
from engine.rpc.read_batches.queue import Read, ReadQueue, ReadResult
from engine.rpc.read_batches.results import DECLINED, ResultWriter
from engine.rpc.tcp_transport.server import TransportCallContext
from engine.service.callers import parse_request_metadata
from engine.service.replica import Replica
from postingengine.common.read_frames import READ_PATHS, decode_requests


class ReadFrameHandler:
    """Passes the reads of a frame to their queue, and sends each result as soon as it is ready.

    If the router's placement epoch is not this group's, the reads are declined. The router then sends separate calls,
    which `with_placement_check` delays or refuses.

    An empty part reports that a request has started to wait for a cross-group transaction. The router then sends the
    final steps that it was holding back, so that a read right after a payment does not wait for a timer.
    """

    def __init__(self, replica: Replica, queues: Mapping[str, ReadQueue], calls: CallLimiter) -> None:
        """Serve the methods in `queues`, which is keyed by RPC name."""
        self._replica, self._calls = replica, calls
        self._queues = {number: queues.get(path.rpartition("/")[2]) for number, path in enumerate(READ_PATHS)}

    async def __call__(self, data: bytes, context: Context) -> bytes:
        """Serve one frame, and return the last of its results. Raises `CallFailed` if the frame is malformed."""
        try:
            method, first_number, timeouts_ms, requests = decode_requests(bytes(data))
        except ValueError as error:
            raise CallFailed(
                invalid(Reason.REQUEST_INVALID, f"{error}: check that the router and this node run the same release")
            ) from None
        replica, loop = self._replica, asyncio.get_running_loop()
        send_part = cast(TransportCallContext, context).send_part
        writer, report_wait = ResultWriter(send_part), partial(send_part, b"")
        queue, epoch = self._queues.get(method), parse_request_metadata(context).epoch
        if queue is None or epoch not in (None, replica.placement_epoch) or not self._calls.try_enter(len(requests)):
            return writer.take_frame()  # A read without a result counts as declined.
        last_frame: asyncio.Future[bytes] = loop.create_future()
        unfinished_count = len(requests)

        def reply(read: Read, result: ReadResult) -> None:
            nonlocal unfinished_count
            unfinished_count -= 1
            self._calls.leave()
            if not last_frame.done():
                writer.add(read.tag, result if epoch is None or epoch == replica.placement_epoch else DECLINED)
                if not unfinished_count:
                    last_frame.set_result(writer.take_frame())

        now_s, metadata = loop.time(), queue.select_metadata(context)
        deadlines_s = {timeout_ms: now_s + time_to_answer_s(timeout_ms / 1000) for timeout_ms in set(timeouts_ms)}
        reads = [
            Read(request, deadlines_s[timeout_ms], metadata, reply, number)
            for number, (timeout_ms, request) in enumerate(zip(timeouts_ms, requests, strict=True), first_number)
        ]
        queue.submit(reads)
        replica.transaction_waiter.on_next_wait[report_wait] = None
        try:
            return await last_frame
        finally:
            replica.transaction_waiter.on_next_wait.pop(report_wait, None)
            for read in reads if unfinished_count else ():
                read.cancel()
