"""Sends the concurrent reads for one group's leader in shared frames (`postingengine.common.read_frames`)."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from google.rpc.status_pb2 import Status

from engine.rpc.faults import fault_from_status
from engine.rpc.groups.outages import OutageDetector
from engine.rpc.read_batches.queue import QueueLimits, Read, ReadQueue
from engine.rpc.tcp_transport.client import FailedCall, TransportCallFailed
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.common.read_frames import (
    FAILED,
    FRAME_READS_MAX,
    METHOD_NUMBERS,
    REQUEST_BYTES_MAX,
    ResultDecoder,
    encode_requests,
)

_LIMITS: Final = QueueLimits(FRAME_READS_MAX, 1 << 16)
"""The number of running reads is hardly limited here, because this process has already admitted their callers."""


class ReadCarrier(Protocol):
    """The part of `GroupClient` that carries reads."""

    outage: OutageDetector

    def is_down_for(self, method: str, request: bytes) -> bool:
        """Return whether a request needs a part of the group that is down."""

    @property
    def leader(self) -> str:
        """The address of the presumed leader."""

    @property
    def is_leader_far(self) -> bool:
        """Whether a follower could be much nearer than the leader."""

    def choose_follower(self, method: str, request: bytes) -> str:
        """Return the address of a near follower that should serve this request, or an empty string."""

    async def read_from_follower(
        self, address: str, method: str, request: bytes, deadline_s: float, metadata: Metadata
    ) -> bytes:
        """Send a stale read to a follower, and to the leader after any failure."""

    def can_send_frames(self, metadata: Metadata) -> bool:
        """Return whether reads with this metadata can be sent in a frame now."""

    async def send_frame(
        self, frame: bytes, timeout_s: float, metadata: Metadata, on_part: Callable[[bytes], None]
    ) -> bytes:
        """Send a frame of reads to the leader, without retrying."""

    async def repeat_read(self, method: str, read: Read, attempt: FailedCall | None) -> bytes:
        """Send a read as a separate call, and retry it until its deadline."""


class ReadSender:
    """Makes the first attempt of each read in a shared frame. Use it only on the event loop.

    A read that gets no response from that attempt continues as a separate call, with the usual search for a leader.
    """

    def __init__(self, carrier: ReadCarrier) -> None:
        self._carrier = carrier
        self.on_wait: Callable[[], None] = lambda: None
        """Called if the leader reports that a read may be waiting for a cross-group transaction."""
        self._queues: dict[str, ReadQueue] = {}

    def submit(self, method: str, reads: Sequence[Read]) -> None:
        """Send reads that have equal metadata. Each finishes with the group's response or a fault."""
        if self._carrier.is_leader_far:
            reads = [read for read in reads if not self._divert_to_follower(method, read)]
        if self._carrier.outage.is_down:
            reads = [read for read in reads if not self._reject(method, read)]
        if not reads:
            return
        is_framed = method in METHOD_NUMBERS and self._carrier.can_send_frames(reads[0].metadata)
        size_max = REQUEST_BYTES_MAX if is_framed else -1
        small_reads = [read for read in reads if len(read.request) <= size_max]
        if small_reads:
            self.get_queue(method).submit(small_reads)
        for read in reads if len(small_reads) < len(reads) else ():
            if len(read.request) > size_max:
                read.continue_with(self._carrier.repeat_read(method, read, None))

    def get_queue(self, method: str) -> ReadQueue:
        """Return the queue for a method that frames can carry. Its requests must not exceed `REQUEST_BYTES_MAX`."""
        if (queue := self._queues.get(method)) is None:
            expire = partial(self._expire, method)
            queue = self._queues[method] = ReadQueue(partial(self._send, method), _LIMITS, expire=expire)
        return queue

    def _reject(self, method: str, read: Read) -> bool:
        """Fail a read that must not wait for the group, which saves its task. Return whether it has failed."""
        outage = self._carrier.outage
        if is_rejected := outage.rejects(read.deadline_s) and self._carrier.is_down_for(method, read.request):
            read.finish(outage.build_fault())
        return is_rejected

    def _divert_to_follower(self, method: str, read: Read) -> bool:
        carrier = self._carrier
        if follower := carrier.choose_follower(method, read.request):
            read.continue_with(
                carrier.read_from_follower(follower, method, read.request, read.deadline_s, read.metadata)
            )
        return bool(follower)

    def _expire(self, method: str, read: Read) -> None:
        """Let the group client explain a timeout, and note that the group may be unresponsive."""
        attempt = FailedCall(self._carrier.leader, read.queued_s, None)
        read.continue_with(self._carrier.repeat_read(method, read, attempt))

    async def _send(self, method: str, reads: list[Read]) -> None:
        carrier, address, sent_s = self._carrier, self._carrier.leader, asyncio.get_running_loop().time()
        result_count, decoder = 0, ResultDecoder()

        def deliver(frame: bytes) -> None:
            nonlocal result_count
            if not frame:
                self.on_wait()
                return
            results = decoder.decode(frame)
            result_count += len(results)
            for number, result in results:
                if number < FAILED:
                    reads[number].finish(result)
                    continue
                attempt = FailedCall(address, sent_s, fault_from_status(Status.FromString(result))) if result else None
                reads[number ^ FAILED].continue_with(carrier.repeat_read(method, reads[number ^ FAILED], attempt))

        timeouts_s = [read.deadline_s - sent_s for read in reads]
        frame = encode_requests(METHOD_NUMBERS[method], 0, timeouts_s, [read.request for read in reads])
        failed_attempt = None
        try:
            deliver(await carrier.send_frame(frame, max(timeouts_s), reads[0].metadata, deliver))
        except TransportCallFailed as error:
            failed_attempt = FailedCall(address, sent_s, error.fault)
        for read in reads if result_count < len(reads) else ():
            read.continue_with(carrier.repeat_read(method, read, failed_attempt))
