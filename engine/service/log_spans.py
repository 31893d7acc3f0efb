"""Adds trace spans for a request's time in the log: queueing, replication, the sync on each replica, and apply.

While a traced request is being served, the leader samples the log's status every millisecond. It derives the spans from
those samples afterwards, so the log itself needs no tracing code.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from engine.peer.v1.peer_service_pb2 import StepResponse
from engine.replication.interface import LogStatus
from engine.rpc.process.tracing import CURRENT, Span, Tracing
from engine.rpc.server import Context, Unary
from engine.rpc.tcp_transport.frames import POST_TRANSFERS, STEP
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

LOOK_S: Final = 0.001
LOOKS_MAX: Final = 10_000
"""Maximum number of log samples kept. For a longer request, only its end is covered."""
SYNCED_S_MAX: Final = 2.0
"""How long to wait after the response for the remaining replicas to sync a traced record."""
WATCHED_MAX: Final = 64
"""Maximum number of concurrent requests that get log spans. Further requests are traced without them."""


class Look(NamedTuple):
    """The log's progress at one point in time, given in nanoseconds since the Unix epoch."""

    at_ns: int
    last_index: int
    commit_index: int
    applied_index: int
    synced: Mapping[str, int]
    """The last log index that each replica has synced, by replica id."""


class Traces:
    """Adds tracing to a node's request handlers. Does nothing if `tracing` is None."""

    def __init__(
        self, tracing: Tracing | None, status: Callable[[], LogStatus], applied_index: Callable[[], int]
    ) -> None:
        self._tracing, self._spans = tracing, LogSpans(status, applied_index)

    def wrap(self, path: str, behaviour: Unary) -> Unary:
        """Wrap a handler so that its requests are traced. Returns the handler itself if tracing is off."""
        if self._tracing is None:
            return behaviour
        return self._tracing.served(path, self._spans.served(path, behaviour))

    async def close(self) -> None:
        """Finish and export the outstanding spans."""
        if self._tracing is not None:
            await self._spans.drained()
            await asyncio.to_thread(self._tracing.close)


class LogSpans:
    """Samples one replica's log and turns the samples into spans of traced requests. Use it only on the event loop."""

    def __init__(self, status: Callable[[], LogStatus], applied_index: Callable[[], int]) -> None:
        self._status, self._applied_index = status, applied_index
        self._looks: deque[Look] = deque(maxlen=LOOKS_MAX)
        self._watched = 0
        self._looking: asyncio.Task[None] | None = None
        self._telling: set[asyncio.Task[None]] = set()

    def served(self, path: str, behaviour: Unary) -> Unary:
        """Wrap a handler so that each traced request gets child spans for its time in the log."""
        if path not in _LOG_INDEX:
            return behaviour

        async def call(data: bytes, context: Context) -> bytes:
            span = CURRENT.get()
            if span is None or self._watched >= WATCHED_MAX:
                return await behaviour(data, context)
            started_ns = time.time_ns()
            self._watched += 1
            self._look_on()
            response = None
            try:
                response = await behaviour(data, context)
                return response
            finally:
                log_index = 0 if response is None else _LOG_INDEX[path](response)
                span_task = asyncio.create_task(self._tell(span, log_index, started_ns, time.time_ns()))
                self._telling.add(span_task)
                span_task.add_done_callback(self._telling.discard)

        return call

    async def drained(self) -> None:
        """Wait until all outstanding log spans have been recorded."""
        while self._telling:
            await asyncio.wait(self._telling)

    def _look_on(self) -> None:
        if self._looking is None or self._looking.done():
            self._looks.clear()
            self._looking = asyncio.create_task(self._look())

    async def _look(self) -> None:
        while self._watched:
            status = self._status()
            synced = {peer.replica: peer.match_index for peer in status.peers}
            applied = self._applied_index()
            self._looks.append(Look(time.time_ns(), status.last_index, status.commit_index, applied, synced))
            await asyncio.sleep(LOOK_S)

    async def _tell(self, span: Span, log_index: int, began_ns: int, answered_ns: int) -> None:
        """Wait briefly for all replicas to sync the request's record, then record its spans.

        Records none if nothing was logged.
        """
        deadline_s = time.monotonic() + SYNCED_S_MAX
        while log_index and time.monotonic() < deadline_s:
            if self._looks and min(self._looks[-1].synced.values(), default=0) >= log_index:
                break
            await asyncio.sleep(LOOK_S)
        self._watched -= 1
        if not log_index:
            return
        samples = [sample for sample in self._looks if sample.at_ns >= began_ns]

        def reached(index_of: Callable[[Look], int], before_ns: int) -> int:
            at_ns = next((sample.at_ns for sample in samples if index_of(sample) >= log_index), answered_ns)
            return max(before_ns, at_ns)

        attributes = {"postingengine.log_index": log_index}
        logged_ns = min(reached(lambda sample: sample.last_index, began_ns), answered_ns)
        committed_ns = min(reached(lambda sample: sample.commit_index, logged_ns), answered_ns)
        span.part("queue", began_ns, logged_ns, attributes)
        span.part("log", logged_ns, committed_ns, attributes)
        for replica in samples[-1].synced if samples else ():
            synced_ns = reached(lambda sample, replica=replica: sample.synced[replica], logged_ns)  # type: ignore[misc]
            span.part("sync", logged_ns, synced_ns, {**attributes, "postingengine.replica": replica})
        span.part("apply", committed_ns, answered_ns, attributes)


def _of_post(answer: bytes) -> int:
    return max(
        (group_index.log_index for group_index in PostTransfersResponse.FromString(answer).log_indexes), default=0
    )


def _of_step(answer: bytes) -> int:
    return StepResponse.FromString(answer).log_index


_LOG_INDEX: Final = {POST_TRANSFERS: _of_post, STEP: _of_step}
