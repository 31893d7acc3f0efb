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
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.short_calls import ShortHandler
from engine.rpc.tcp_transport.frames import POST_TRANSFERS, STEP
from engine.telemetry.tracing import CURRENT_SPAN, Span, Tracing, get_traceparent
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

SAMPLE_INTERVAL_S: Final = 0.001
SAMPLES_MAX: Final = 10_000
"""Maximum number of samples of the log's progress that are kept for tracing.

The spans of a longer request cover only its end.
"""
FOLLOWER_SYNC_WAIT_S: Final = 2.0
"""How long to wait after the response for the remaining replicas to sync a traced record."""
TRACED_REQUESTS_MAX: Final = 64
"""Maximum number of concurrent requests that get log spans. Further requests are traced without them."""


class LogSample(NamedTuple):
    """The log's progress at one point in time, given in nanoseconds since the Unix epoch."""

    at_ns: int
    last_index: int
    commit_index: int
    applied_index: int
    synced: Mapping[str, int]
    """The last log index that each replica has synced, by replica id."""


class NodeTracing:
    """Adds tracing to a node's request handlers. Does nothing if `tracing` is None."""

    def __init__(
        self, tracing: Tracing | None, status: Callable[[], LogStatus], applied_index: Callable[[], int]
    ) -> None:
        self._tracing, self._spans = tracing, LogSpans(status, applied_index)

    def wrap(self, path: str, handler: UnaryHandler) -> UnaryHandler:
        """Wrap a handler so that its requests are traced. Returns the handler itself if tracing is off."""
        if self._tracing is None:
            return handler
        return self._tracing.wrap_unary(path, self._spans.wrap(path, handler))

    def wrap_short(self, handler: ShortHandler) -> ShortHandler:
        """Wrap a short handler so that it declines the requests that carry a trace, because `wrap` must see those."""
        if self._tracing is None:
            return handler
        return lambda data, context: None if get_traceparent(context.invocation_metadata()) else handler(data, context)

    async def close(self) -> None:
        """Finish and export the outstanding spans."""
        if self._tracing is not None:
            await self._spans.wait_until_drained()
            await asyncio.to_thread(self._tracing.close)


class LogSpans:
    """Samples one replica's log and turns the samples into spans of traced requests. Use it only on the event loop."""

    def __init__(self, status: Callable[[], LogStatus], applied_index: Callable[[], int]) -> None:
        self._status, self._applied_index = status, applied_index
        self._samples: deque[LogSample] = deque(maxlen=SAMPLES_MAX)
        self._traced_requests = 0
        self._sampling_task: asyncio.Task[None] | None = None
        self._span_tasks: set[asyncio.Task[None]] = set()

    def wrap(self, path: str, handler: UnaryHandler) -> UnaryHandler:
        """Wrap a handler so that each traced request gets child spans for its time in the log."""
        if path not in _LOG_INDEX_PARSERS:
            return handler

        async def call(data: bytes, context: Context) -> bytes:
            span = CURRENT_SPAN.get()
            if span is None or self._traced_requests >= TRACED_REQUESTS_MAX:
                return await handler(data, context)
            started_ns = time.time_ns()
            self._traced_requests += 1
            self._start_sampling()
            response = None
            try:
                response = await handler(data, context)
                return response
            finally:
                log_index = 0 if response is None else _LOG_INDEX_PARSERS[path](response)
                span_task = asyncio.create_task(self._record_spans(span, log_index, started_ns, time.time_ns()))
                self._span_tasks.add(span_task)
                span_task.add_done_callback(self._span_tasks.discard)

        return call

    async def wait_until_drained(self) -> None:
        """Wait until all outstanding log spans have been recorded."""
        while self._span_tasks:
            await asyncio.wait(self._span_tasks)

    def _start_sampling(self) -> None:
        if self._sampling_task is None or self._sampling_task.done():
            self._samples.clear()
            self._sampling_task = asyncio.create_task(self._sample_log())

    async def _sample_log(self) -> None:
        while self._traced_requests:
            status = self._status()
            synced_indexes = {peer.replica: peer.match_index for peer in status.peers}
            applied_index = self._applied_index()
            self._samples.append(
                LogSample(time.time_ns(), status.last_index, status.commit_index, applied_index, synced_indexes)
            )
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    async def _record_spans(self, span: Span, log_index: int, started_ns: int, answered_ns: int) -> None:
        """Wait briefly for all replicas to sync the request's record, then record its spans.

        Records none if nothing was logged.
        """
        deadline_s = time.monotonic() + FOLLOWER_SYNC_WAIT_S
        while log_index and time.monotonic() < deadline_s:
            if self._samples and min(self._samples[-1].synced.values(), default=0) >= log_index:
                break
            await asyncio.sleep(SAMPLE_INTERVAL_S)
        self._traced_requests -= 1
        if not log_index:
            return
        samples = [sample for sample in self._samples if sample.at_ns >= started_ns]

        def reached(index_of: Callable[[LogSample], int], before_ns: int) -> int:
            at_ns = next((sample.at_ns for sample in samples if index_of(sample) >= log_index), answered_ns)
            return max(before_ns, at_ns)

        attributes = {"postingengine.log_index": log_index}
        logged_ns = min(reached(lambda sample: sample.last_index, started_ns), answered_ns)
        committed_ns = min(reached(lambda sample: sample.commit_index, logged_ns), answered_ns)
        span.add_child("queue", started_ns, logged_ns, attributes)
        span.add_child("log", logged_ns, committed_ns, attributes)
        for replica in samples[-1].synced if samples else ():
            synced_ns = reached(lambda sample, replica=replica: sample.synced[replica], logged_ns)  # type: ignore[misc]
            span.add_child("sync", logged_ns, synced_ns, {**attributes, "postingengine.replica": replica})
        span.add_child("apply", committed_ns, answered_ns, attributes)


def _post_log_index(response: bytes) -> int:
    return max(
        (group_index.log_index for group_index in PostTransfersResponse.FromString(response).log_indexes), default=0
    )


def _step_log_index(response: bytes) -> int:
    return StepResponse.FromString(response).log_index


_LOG_INDEX_PARSERS: Final = {POST_TRANSFERS: _post_log_index, STEP: _step_log_index}
