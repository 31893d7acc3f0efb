"""Sends a blocking caller's reads from its own thread, which saves two thread switches per read.

This path is only an optimization. A read that gets no result here is repeated on the background event loop.
"""

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

from google.rpc.status_pb2 import Status

from postingengine import read_frames
from postingengine.faults import decode_status
from postingengine.sending.direct import DirectTarget, dial_port
from postingengine.sending.endpoints import UNRESPONSIVE_S_MAX
from postingengine.sending.http2 import CallEnded
from postingengine.sending.link import (
    CONNECT_S_MAX,
    BinaryConnection,
    TransportOffer,
    close_abandoned,
    connect_and_greet,
    connect_in_thread,
)
from postingengine.sending.read_stream import IDLE_S_MAX, StreamResult
from postingengine.sending.retry import ATTEMPT_S_MAX

RECONNECT_PAUSE_S: Final = 5.0
CONNECTION_AGE_S_MAX: Final = 60.0
"""With several routers, the connection is closed at this age, so that the background client can choose another."""
LOOP_READS: Final = 128
"""With several routers, this many reads use the background client first, because it moves only while it is in use."""


class BlockingReadLink:
    """One binary transport connection for reads. Any thread may call it, but it serves only one thread at a time."""

    def __init__(self, targets: Sequence[DirectTarget]) -> None:
        self._connection: Future[BinaryConnection] | None = None
        self._targets, self._lock = {target.address: target for target in targets}, threading.Lock()
        self._attempt_s_max = ATTEMPT_S_MAX if len(targets) == 1 else UNRESPONSIVE_S_MAX
        self._used_s = self._opened_s = self._resume_s = 0.0
        self._loop_reads = 0

    def __del__(self) -> None:
        """Disconnect if the client was never closed."""
        self.disconnect()

    def connect(self, address: str, offer: TransportOffer) -> None:
        """Start connecting to a router's binary transport in the background, unless a connection exists."""
        now_s, target = time.monotonic(), self._targets.get(address)
        if self._connection is None and target is not None and now_s >= self._resume_s:
            self._loop_reads += 1
            if len(self._targets) > 1 and self._loop_reads % LOOP_READS:
                return
            self._used_s, self._opened_s, self._resume_s = now_s, now_s, now_s + RECONNECT_PAUSE_S
            greet = partial(
                connect_and_greet, offer.greeting, partial(dial_port, target), "", offer.port, CONNECT_S_MAX
            )
            self._connection = connect_in_thread(greet)

    def retire(self) -> None:
        """Close the connection now, or before its next use if another thread is reading from it."""
        self._used_s = -IDLE_S_MAX
        if self._lock.acquire(blocking=False):
            self.disconnect()
            self._lock.release()

    def disconnect(self) -> None:
        """Close this process's copy of the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.add_done_callback(close_abandoned)

    def read(self, path: str, request: bytes, until_s: float) -> StreamResult:
        """Make one attempt at a read by a monotonic deadline. Return None if the background client must send it."""
        method = read_frames.METHOD_NUMBERS.get(path)
        if method is None or len(request) > read_frames.REQUEST_BYTES_MAX or not self._lock.acquire(blocking=False):
            return None
        try:
            return self._exchange(method, request, until_s)
        except BaseException as error:  # After a KeyboardInterrupt too, the next read could get this read's result.
            self.disconnect()
            if not isinstance(error, OSError | CallEnded | ValueError):
                raise
            self._resume_s = time.monotonic() + RECONNECT_PAUSE_S
            return None
        finally:
            self._lock.release()

    def _exchange(self, method: int, request: bytes, until_s: float) -> StreamResult:
        future, now_s = self._connection, time.monotonic()
        if future is None or not future.done():
            return None
        if now_s - self._used_s > IDLE_S_MAX or (
            len(self._targets) > 1 and now_s - self._opened_s > CONNECTION_AGE_S_MAX
        ):
            self.disconnect()
            return None
        connection, until_s, self._used_s = future.result(), min(until_s, now_s + self._attempt_s_max), now_s
        connection.send(read_frames.encode_requests(method, 0, (until_s - now_s,), (request,)), until_s)
        decoder = read_frames.ResultDecoder()
        while not (results := decoder.decode(connection.receive(until_s))):
            continue
        ((number, result),) = results
        if number < read_frames.FAILED:
            return result
        return decode_status(Status.FromString(result)) if result else None
