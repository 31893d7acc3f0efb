"""The bounded queue in which a leader's write requests wait for a log record.

Each kind of record has a subclass, which fills and encodes its records. A request that is refused here has not been
logged. Under overload the queue refuses only new work, because finishing an open cross-group transaction frees reserved
money and saves the work that was already spent on it.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import ClassVar, Final, Generic, TypeVar

from engine.config import LimitsConfig
from engine.core.conditions import has_conditions
from engine.core.formats.log_record import NEWEST_VERSION, PREVIOUS_VERSION
from engine.pacing.turns import Turns
from engine.rpc.faults import CallFailed, Fault, deadline_passed, overloaded
from engine.service.applying.applied_state import Results
from engine.service.clocks.clock import TimestampSource
from engine.service.pipeline.submission import DuplicateTally, Proposal, QueuedRequest
from engine.service.pipeline.write_scope import add_to_scope

Request = TypeVar("Request", bound=QueuedRequest)
Part = TypeVar("Part")

CONTINUATION_BYTES_FACTOR: Final = 2
"""Requests that continue open transactions may fill a queue to this multiple of its limit."""
EXPIRED_IN_QUEUE: Final = deadline_passed(
    "the deadline passed while the request waited to be logged; retry with a longer deadline"
)


class QueueContext:
    """The settings and the state that all queues of one batcher share. Use it only on the event loop."""

    def __init__(
        self,
        limits: LimitsConfig,
        clock_ns: TimestampSource,
        loop: asyncio.AbstractEventLoop,
        wake: Callable[[], None],
        log_posts: Callable[[], None],
    ) -> None:
        """`clock_ns` timestamps records, and `wake` makes the batcher check its queues for records that are due.

        `log_posts` is the batcher's step of a turn.
        """
        self.limits, self.clock_ns, self.loop, self.wake = limits, clock_ns, loop, wake
        self.turns = Turns(loop, lambda: self.pacer.are_commits_slow)
        self.request_turn = partial(self.turns.request_writes, log_posts)
        self.duplicates = DuplicateTally()
        self.pacer = PipelinePacer(
            loop,
            wake,
            small_bytes_max=limits.log_record_bytes_target // 2,
            in_flight_max=limits.log_records_in_flight_max,
        )
        self.has_buckets: Callable[[], bool] = lambda: False
        """Returns whether the group has a bucket of a split account."""
        self.allows_newest_version: Callable[[], bool] = lambda: False
        """Returns whether the upgrade gate allows the formats of this release."""
        self.has_conditions = False
        """Whether this process has admitted a condition."""

    def record_conditions(self, rows: bytes | memoryview) -> None:
        """Set `has_conditions` if valid, packed rows have a condition."""
        self.has_conditions = self.has_conditions or has_conditions(rows)

    def choose_version(self) -> int:
        """Return the format version of the next record of transfers, account commands or ordinary steps."""
        return NEWEST_VERSION if self.allows_newest_version() else PREVIOUS_VERSION


class RequestQueue(ABC, Generic[Request, Part]):
    """Queues requests at two priorities, and builds log records from them. Use it only on the event loop.

    A `Part` is one request's share of a record.
    """

    contents: ClassVar[str]
    """The plural noun by which error messages name the queued work."""

    def __init__(self, context: QueueContext, *, bytes_max: int, bytes_target: int) -> None:
        """Start empty. A record counts as full at `bytes_target`, in the unit of `QueuedRequest.queued_bytes`."""
        self._context, self._loop = context, context.loop
        self._bytes_max, self._bytes_target = bytes_max, bytes_target
        self._age_s_max = context.limits.queue_age_ms_max / 1000
        self._urgent: deque[Request] = deque()
        self._ordinary: deque[Request] = deque()
        self._in_flight = 0
        self.waiting_bytes = 0
        self.refused_bytes = 0
        """The total size of the requests that were refused for overload since the process started."""

    @property
    def are_in_flight(self) -> bool:
        """Whether a record of this queue is proposed and has no result yet."""
        return self._in_flight > 0

    @property
    def has_pending(self) -> bool:
        """Whether any request is waiting to be logged."""
        return bool(self._urgent or self._ordinary)

    @property
    def has_urgent(self) -> bool:
        """Whether a request of the higher priority is waiting to be logged."""
        return bool(self._urgent)

    @property
    def age_s(self) -> float:
        """How long, in seconds, the oldest queued request has waited."""
        now_s = self._loop.time()
        return max((now_s - queue[0].arrived_s for queue in (self._urgent, self._ordinary) if queue), default=0.0)

    def admit(self, request: Request) -> None:
        """Queue a request. Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full or has waited too long."""
        queue, now_s = self._urgent if self._is_urgent(request) else self._ordinary, self._loop.time()
        size_bytes, problem = request.queued_bytes, ""
        bytes_max = self._bytes_max if request.is_new_work else CONTINUATION_BYTES_FACTOR * self._bytes_max
        if self.waiting_bytes and self.waiting_bytes + size_bytes > bytes_max:
            problem = f"the write queue is full: {self.waiting_bytes} bytes of {self.contents} are waiting to be logged"
        elif queue and request.is_new_work and (age_s := now_s - queue[0].arrived_s) > self._age_s_max:
            problem = f"the write queue is too slow: {self.contents} have waited {int(age_s * 1000)} ms to be logged"
        if problem:
            self.refused_bytes += size_bytes
            raise CallFailed(overloaded(f"{problem}; slow down"))
        request.arrived_s = now_s
        queue.append(request)
        add_to_scope(request)
        self.waiting_bytes += size_bytes

    def next_record(self) -> Proposal | None:
        """Build the next log record, or return None if no record is due."""
        while (self._urgent or self._ordinary) and self._is_due():
            if parts := self._fill():
                return self._build_record(parts)
        return None

    def fail_queued(self, fault: Fault) -> None:
        """Give `fault` to all work that is not in a log record yet."""
        requests = [*self._urgent, *self._ordinary]
        self._urgent, self._ordinary, self.waiting_bytes = deque(), deque(), 0
        for request in requests:
            request.fail(fault)

    def _build_record(self, parts: list[Part]) -> Proposal:
        record = self._encode(parts)
        self._in_flight += 1
        return Proposal(record, partial(self._on_applied, parts), partial(self._on_lost, parts))

    def _is_urgent(self, request: Request) -> bool:
        return not request.is_new_work

    def _is_due(self) -> bool:
        """Return whether to build a record now. Behind another record, a record must normally be half full."""
        return not self._in_flight or self.waiting_bytes * 2 >= self._get_target() or self._context.pacer.is_pipelining

    def _get_target(self) -> int:
        return self._bytes_target

    def _peek(self, queue: deque[Request]) -> Request | None:
        """Return the oldest request of one priority, after dropping those whose callers no longer wait."""
        # Check both, because the timer that ends a request may fire slightly before its deadline.
        while queue and (queue[0].has_ended() or self._loop.time() >= queue[0].deadline_s):
            self._pop(queue).fail(EXPIRED_IN_QUEUE)
        return queue[0] if queue else None

    def _peek_next(self) -> Request | None:
        return self._peek(self._urgent) or self._peek(self._ordinary)

    def _pop(self, queue: deque[Request]) -> Request:
        self.waiting_bytes -= queue[0].queued_bytes
        return queue.popleft()

    def _pop_next(self) -> Request:
        return self._pop(self._urgent or self._ordinary)

    def _on_applied(self, parts: list[Part], log_index: int, results: Results) -> None:
        self._in_flight -= 1
        self._store_results(parts, log_index, results)

    def _on_lost(self, parts: list[Part], fault: Fault) -> None:
        self._in_flight -= 1
        for part in parts:
            self._fail_part(part, fault)

    @abstractmethod
    def _fill(self) -> list[Part]:
        """Dequeue the contents of the next record, which are empty only if every queued request had expired."""

    @abstractmethod
    def _encode(self, parts: list[Part]) -> bytes:
        """Encode a log record."""

    @abstractmethod
    def _store_results(self, parts: list[Part], log_index: int, results: Results) -> None:
        """Pass the results of an applied record to its requests."""

    @abstractmethod
    def _fail_part(self, part: Part, fault: Fault) -> None:
        """Report to a request that its record was lost, or was not accepted by the log."""


# Decides whether a leader proposes small log records while earlier ones are still in flight.
#
# A record has a fixed cost on every replica. If records wait mostly for the CPU, requests should therefore gather
# behind the record in flight. If records wait for a distant replica or a slow disk, gathering would make each caller
# wait for another caller's round trip. The two cases differ in their fastest commits: a busy CPU delays some records,
# but distance delays all of them.


INTERVAL_S_MIN: Final = 0.005
"""The shortest interval between pipelined records, which bounds their CPU cost."""
SLOW_COMMIT_S: Final = 2 * INTERVAL_S_MIN
SLOW_COMMITS_MIN: Final = 8
"""Pipelining starts after this many consecutive small records each took `SLOW_COMMIT_S` to commit."""


class PipelinePacer:
    """Spaces the passes in which a batcher may propose small records after others. Use it only on the event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None], *, small_bytes_max: int, in_flight_max: int
    ) -> None:
        """`wake` starts a pass. At most `in_flight_max` records can be in flight."""
        self._loop, self._wake, self._small_bytes_max, self._in_flight_max = loop, wake, small_bytes_max, in_flight_max
        self._slow_count, self._commit_s, self._next_pass_s = 0, 0.0, 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.is_pipelining = False
        """Whether the current pass may propose all queued requests, however few they are."""

    @property
    def are_commits_slow(self) -> bool:
        """Whether records wait for a distant replica or a slow disk."""
        return self._slow_count >= SLOW_COMMITS_MIN

    def record_commit(self, record_bytes: int, duration_s: float) -> None:
        """Record how long a record took from its proposal to its commit.

        A large record ends pipelining, because large records overlap anyway and carry small requests along.
        """
        is_slow = duration_s >= SLOW_COMMIT_S and record_bytes <= self._small_bytes_max
        self._slow_count, self._commit_s = self._slow_count + 1 if is_slow else 0, duration_s

    def begin_pass(self) -> None:
        """Set `is_pipelining` before the batcher builds records."""
        self.is_pipelining = self.are_commits_slow and self._loop.time() >= self._next_pass_s

    def end_pass(self, record_count: int, *, has_queued_work: bool) -> None:
        """Schedule the next pass after the batcher has proposed `record_count` records."""
        if self.is_pipelining:
            if record_count:  # Spread the records over a round trip, or the last callers would find no room in flight.
                interval_s = max(INTERVAL_S_MIN, self._commit_s * record_count / self._in_flight_max)
                self._next_pass_s = self._loop.time() + interval_s
        elif has_queued_work and self.are_commits_slow and self._timer is None:
            self._timer = self._loop.call_at(self._next_pass_s, self._start_pass, self._next_pass_s)

    def _start_pass(self, due_s: float) -> None:
        self._timer = None
        if due_s == self._next_pass_s:
            self._next_pass_s = 0.0  # A timer may fire slightly early.
        self._wake()
