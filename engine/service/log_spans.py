"""What a group's log did for one traced request: waited, wrote and synced on each replica, applied.

While a traced request is served, the leader looks at its log a thousand times a second, and finds out afterwards when
the request's record passed each mark: so the log itself knows nothing of traces.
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
"""Older ones are forgotten: of a request that takes longer only the end is known."""
SYNCED_S_MAX: Final = 2.0
"""So long a replica may sync what a majority had before."""
WATCHED_MAX: Final = 64
"""Traced requests at a time; of more, nothing is told of the log."""


class Look(NamedTuple):
    """The log at one moment, nanoseconds since 1970."""

    at_ns: int
    last_index: int
    commit_index: int
    applied_index: int
    synced: Mapping[str, int]
    """The last log index that each replica's disk has."""


class Traces:
    """The traces of a node; without `tracing` there are none."""

    def __init__(
        self, tracing: Tracing | None, status: Callable[[], LogStatus], applied_index: Callable[[], int]
    ) -> None:
        self._tracing, self._spans = tracing, LogSpans(status, applied_index)

    def wrap(self, path: str, behaviour: Unary) -> Unary:
        """Return a method that makes spans of its requests; the method itself where there are none."""
        if self._tracing is None:
            return behaviour
        return self._tracing.served(path, self._spans.served(path, behaviour))

    async def close(self) -> None:
        """Send what is left."""
        if self._tracing is not None:
            await self._spans.drained()
            await asyncio.to_thread(self._tracing.close)


class LogSpans:
    """Of one replica. On the event loop's thread."""

    def __init__(self, status: Callable[[], LogStatus], applied_index: Callable[[], int]) -> None:
        self._status, self._applied_index = status, applied_index
        self._looks: deque[Look] = deque(maxlen=LOOKS_MAX)
        self._watched = 0
        self._looking: asyncio.Task[None] | None = None
        self._telling: set[asyncio.Task[None]] = set()

    def served(self, path: str, behaviour: Unary) -> Unary:
        """Return a method that adds to the span of a request what the log did for it."""
        if path not in _LOG_INDEX:
            return behaviour

        async def call(data: bytes, context: Context) -> bytes:
            span = CURRENT.get()
            if span is None or self._watched >= WATCHED_MAX:
                return await behaviour(data, context)
            began_ns = time.time_ns()
            self._watched += 1
            self._look_on()
            answer = None
            try:
                answer = await behaviour(data, context)
                return answer
            finally:
                log_index = 0 if answer is None else _LOG_INDEX[path](answer)
                telling = asyncio.create_task(self._tell(span, log_index, began_ns, time.time_ns()))
                self._telling.add(telling)
                telling.add_done_callback(self._telling.discard)

        return call

    async def drained(self) -> None:
        """Return once all is told."""
        while self._telling:
            await asyncio.wait(self._telling)

    def _look_on(self) -> None:
        if self._looking is None or self._looking.done():
            self._looks.clear()
            self._looking = asyncio.create_task(self._look())

    async def _look(self) -> None:
        while self._watched:
            status = self._status()
            synced = {one.replica: one.match_index for one in status.peers}
            applied = self._applied_index()
            self._looks.append(Look(time.time_ns(), status.last_index, status.commit_index, applied, synced))
            await asyncio.sleep(LOOK_S)

    async def _tell(self, span: Span, log_index: int, began_ns: int, answered_ns: int) -> None:
        """Once all replicas have the record, say when it came how far; nothing if nothing was logged."""
        until_s = time.monotonic() + SYNCED_S_MAX
        while log_index and time.monotonic() < until_s:
            if self._looks and min(self._looks[-1].synced.values(), default=0) >= log_index:
                break
            await asyncio.sleep(LOOK_S)
        self._watched -= 1
        if not log_index:
            return
        looks = [one for one in self._looks if one.at_ns >= began_ns]

        def reached(index_of: Callable[[Look], int], before_ns: int) -> int:
            at_ns = next((one.at_ns for one in looks if index_of(one) >= log_index), answered_ns)
            return max(before_ns, at_ns)

        where = {"postingengine.log_index": log_index}
        logged_ns = min(reached(lambda one: one.last_index, began_ns), answered_ns)
        committed_ns = min(reached(lambda one: one.commit_index, logged_ns), answered_ns)
        span.part("queue", began_ns, logged_ns, where)
        span.part("log", logged_ns, committed_ns, where)
        for replica in looks[-1].synced if looks else ():
            synced_ns = reached(lambda one, replica=replica: one.synced[replica], logged_ns)  # type: ignore[misc]
            span.part("sync", logged_ns, synced_ns, {**where, "postingengine.replica": replica})
        span.part("apply", committed_ns, answered_ns, where)


def _of_post(answer: bytes) -> int:
    return max((one.log_index for one in PostTransfersResponse.FromString(answer).log_indexes), default=0)


def _of_step(answer: bytes) -> int:
    return StepResponse.FromString(answer).log_index


_LOG_INDEX: Final = {POST_TRANSFERS: _of_post, STEP: _of_step}
