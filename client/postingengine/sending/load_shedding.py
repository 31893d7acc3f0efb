"""Rejects the calls that an overloaded client could not finish in time, so that its other calls succeed.

If calls arrive faster than they finish, a queue grows until every call is sent just before its deadline. The cluster
then works for callers that have given up, and the waiting calls keep the program's garbage collector busy. The servers
cannot prevent that, because the queue is in the client.

1. The backlog consists of the unfinished calls that started after the newest successful call. Calls that wait for an
   unavailable group do not count, because later calls overtake them.
2. Shedding starts if a call of a long backlog times out, although the servers were completing older calls. Without such
   progress the backlog must be much longer, because the cause may be an outage, after which waiting calls succeed. A
   caller that cancels one of the oldest calls, as `asyncio.wait_for` does, counts as a timeout. Shedding also starts
   if the backlog keeps growing although it already takes most of the timeout at the current rate.
3. A new call is then rejected if the oldest call of the backlog has exceeded the wait limit, or if the backlog
   would take several wait limits.
4. The wait limit halves if an accepted call times out as well. Otherwise it grows slowly, because it may be shorter
   than the cluster's normal latency.
5. Shedding ends after no call has been rejected for the length of the timeout.

A rejected call is never sent. Step 2 waits for a real or imminent timeout, because a program whose calls all succeed
must not start to fail. The option `backlog_s_max` applies step 3 at all times instead.

For example, with a timeout of 2 s and three times the capacity, the client accepts calls for 0.125 s. It then rejects
calls for about 0.25 s, until the accepted calls have nearly finished.
"""

import asyncio
from collections import OrderedDict, deque
from math import inf
from typing import Final, NamedTuple, TypeAlias

import grpc

from postingengine.common.faults import ErrorStatus, Fault
from postingengine.faults import NotAdmitted
from postingengine.sending.full_collections import FULL_COLLECTIONS

BACKLOG_CALLS_MIN: Final = 256
"""A shorter backlog neither starts shedding nor rejects a call, because the cluster needs full batches."""
STALLED_BACKLOG_CALLS_MIN: Final = 4096
"""This backlog starts shedding even if no call succeeds, because severe overload looks like an outage."""
FIRST_WAIT_LIMIT_SHARE: Final = 1 / 8
"""The first wait limit, as a fraction of the timeout."""
FIRST_WAIT_LIMIT_S_MAX: Final = 0.125
"""Bounds the first wait limit, because a long backlog slows the event loop whatever the timeout is."""
WAIT_LIMIT_GROWTH_PER_S: Final = 0.02
SAMPLE_S: Final = 0.25
"""The interval at which a long backlog is sampled."""
GROWING_SAMPLES_MIN: Final = 3
BACKLOG_GROWTH_MIN: Final = 1.05
"""Timeouts are predicted only if the backlog has grown by this factor over `GROWING_SAMPLES_MIN` samples."""
BUSY_LOOP_DELAY_S: Final = 0.1
"""A sample without any success counts only if it is this late, because the cause may otherwise be an election."""
PREDICTED_WAIT_SHARE_MAX: Final = 0.75
BURST_WAIT_LIMITS: Final = 4
"""During shedding, a burst may add the work of this many wait limits. uvloop's clock stands still during a burst."""
CANCELLED_WAIT_S_MIN: Final = 0.05
"""An earlier cancellation is not taken for a timeout."""
CONSECUTIVE_REJECTIONS_MAX: Final = 8
"""A task's next call is queued after these rejections, because an endless retry loop would block the event loop."""
LONGER_TIMEOUT_FACTOR: Final = 2
"""If timeouts differ by this factor, the calls with the shorter timeout cause no rejections of the other calls."""

_REJECTED: Final = ErrorStatus(
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    "the client did not send this request, because too many earlier calls are still waiting for the cluster: retry "
    "after a second or more",
    "QUEUE_FULL",
    "no",
)

_REJECTION_FIELDS: Final = vars(NotAdmitted(_REJECTED, outcome_unknown=False, attempts=0))

Ticket: TypeAlias = tuple[int, float, float]
"""An accepted call's sequence number, start time and timeout. Times use the event loop's clock."""


def build_rejection() -> NotAdmitted:
    """Return a new fault for a rejected call. It copies the fields, because the constructor takes much longer."""
    fault = NotAdmitted.__new__(NotAdmitted, _REJECTED.message)
    fault.__dict__ = _REJECTION_FIELDS.copy()
    return fault


class _Sample(NamedTuple):
    time_s: float
    backlog_count: int
    success_count: int


class LoadShedder:
    """Admits the calls of one queue: the posts, or the reads of one method. Use it only on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, backlog_s_max: float = inf) -> None:
        """`backlog_s_max` is a wait limit that applies even before any call has timed out."""
        self._loop, self._backlog_s_max = loop, backlog_s_max
        self._backlog = OrderedDict[int, float]()
        """Start times by sequence number. Overtaken calls stay until they end, or until the backlog is examined."""
        self._call_count = self._newest_success_number = 0
        self._last_success_s = self._shedding_until_s = self._limit_set_s = -inf
        self._wait_limit_s = self._missed_timeout_s = 0.0
        self._samples = deque[_Sample](maxlen=GROWING_SAMPLES_MIN)
        """The latest samples of a long backlog. It is empty unless the next sample is scheduled."""
        self._success_count, self._rate_per_s, self._latest_timeout_s = 0, inf, inf
        self._rejected_deadline_s: float | None = None
        """The deadline of the last call that found the queue overloaded, or None if a call has ended since.

        The calls of a burst share one deadline and therefore one decision, because uvloop's clock stands still.
        """
        self._last_caller: asyncio.Task[object] | None = None
        """The last task whose call succeeded or was rejected while the backlog was long."""
        self._rejections_left = 0
        """How many more calls of that task may be rejected in a row.

        After a success the number is zero, because the next call replaces the finished call instead of adding to the
        load. A commit can therefore follow its reservation.
        """

    def rejects(self, deadline_s: float, ignored_count: int = 0) -> bool:
        """Return whether a new call must not join the queue. The caller must then raise `build_rejection()`.

        `ignored_count` calls wait for a group that is down, and have not been passed to `discard`.
        """
        if len(self._backlog) < BACKLOG_CALLS_MIN:
            return False
        if deadline_s != self._rejected_deadline_s:
            if not self._is_overloaded(deadline_s, ignored_count):
                return False
            self._rejected_deadline_s = deadline_s
            FULL_COLLECTIONS.defer()
        if (caller := asyncio.current_task(self._loop)) is not self._last_caller:
            self._last_caller, self._rejections_left = caller, CONSECUTIVE_REJECTIONS_MAX
        if not self._rejections_left:
            return False
        self._rejections_left -= 1
        if (now_s := self._loop.time()) < self._shedding_until_s:
            self._shedding_until_s = now_s + self._missed_timeout_s
        return True

    def _is_overloaded(self, deadline_s: float, ignored_count: int) -> bool:
        if self._count_backlog() - ignored_count < BACKLOG_CALLS_MIN:
            return False
        now_s, wait_limit_s, count_max = self._loop.time(), self._backlog_s_max, inf
        self._latest_timeout_s = deadline_s - now_s
        if not self._samples:
            self._schedule_sample(_Sample(now_s, len(self._backlog), self._success_count))
        if now_s < self._shedding_until_s and deadline_s - now_s < LONGER_TIMEOUT_FACTOR * self._missed_timeout_s:
            wait_limit_s = min(wait_limit_s, self._get_wait_limit_s(now_s))
            count_max = ignored_count + BURST_WAIT_LIMITS * wait_limit_s * self._rate_per_s
        return now_s - next(iter(self._backlog.values())) > wait_limit_s or len(self._backlog) > count_max

    def start(self, deadline_s: float) -> Ticket:
        """Record that a call joins the queue. The caller must pass the ticket to `finish`."""
        now_s = self._loop.time()
        self._call_count = number = self._call_count + 1
        self._backlog[number] = now_s
        return number, now_s, deadline_s - now_s

    def discard(self, ticket: Ticket) -> None:
        """Remove a call from the backlog, because it waits for a group that is down."""
        self._backlog.pop(ticket[0], None)

    def finish(self, ticket: Ticket, error: BaseException | None = None) -> None:
        """Record the end of a call, with the exception that it raised if it failed."""
        number, now_s, self._rejected_deadline_s = ticket[0], self._loop.time(), None
        self._backlog.pop(number, None)
        if error is None:
            self._last_success_s = now_s
            if number > self._newest_success_number:  # noqa: PLR1730 - `max` would cost a call per request
                self._newest_success_number = number
            if len(self._backlog) >= BACKLOG_CALLS_MIN:
                self._last_caller, self._rejections_left = asyncio.current_task(self._loop), 0
            self._success_count += 1
        elif number < self._newest_success_number:
            return
        elif isinstance(error, Fault) and error.retryable:
            self._handle_timeout(ticket, ticket[2], now_s)
        elif isinstance(error, asyncio.CancelledError) and self._count_backlog():
            waited_s, longest_wait_s = now_s - ticket[1], now_s - next(iter(self._backlog.values()))
            if waited_s >= max(CANCELLED_WAIT_S_MIN, longest_wait_s / LONGER_TIMEOUT_FACTOR):
                self._handle_timeout(ticket, waited_s, now_s)

    def _schedule_sample(self, previous: _Sample) -> None:
        self._samples.append(previous)
        self._loop.call_later(SAMPLE_S, self._take_sample)

    def _take_sample(self) -> None:
        """Start shedding if new calls would time out, because a full timeout's backlog can stall the event loop."""
        sample = now_s, count, success_count = _Sample(self._loop.time(), self._count_backlog(), self._success_count)
        first, previous, timeout_s = self._samples[0], self._samples[-1], self._latest_timeout_s
        self._rate_per_s = (success_count - first.success_count) / (now_s - first.time_s)
        is_working = success_count > previous.success_count or now_s - previous.time_s > SAMPLE_S + BUSY_LOOP_DELAY_S
        if count < BACKLOG_CALLS_MIN or not is_working:
            self._samples.clear()
            return
        if (
            len(self._samples) == GROWING_SAMPLES_MIN
            and count > BACKLOG_GROWTH_MIN * first.backlog_count
            and now_s >= self._shedding_until_s
            and count > PREDICTED_WAIT_SHARE_MAX * timeout_s * self._rate_per_s
            and now_s - next(iter(self._backlog.values())) > FIRST_WAIT_LIMIT_SHARE * timeout_s > 0
        ):
            self._start_shedding(timeout_s, timeout_s, now_s)
        self._schedule_sample(sample)

    def _start_shedding(self, timeout_s: float, waited_s: float, now_s: float) -> None:
        self._missed_timeout_s, self._shedding_until_s = timeout_s, now_s + timeout_s
        self._wait_limit_s, self._limit_set_s = min(FIRST_WAIT_LIMIT_SHARE * waited_s, FIRST_WAIT_LIMIT_S_MAX), now_s

    def _handle_timeout(self, ticket: Ticket, waited_s: float, now_s: float) -> None:
        _, started_s, timeout_s = ticket
        if timeout_s <= 0:  # The call was late before it joined the queue.
            return
        if now_s >= self._shedding_until_s or timeout_s >= LONGER_TIMEOUT_FACTOR * self._missed_timeout_s:
            has_progress = self._last_success_s > started_s + waited_s / 2
            if self._count_backlog() >= (BACKLOG_CALLS_MIN if has_progress else STALLED_BACKLOG_CALLS_MIN):
                self._start_shedding(timeout_s, waited_s, now_s)
        elif started_s > self._limit_set_s and LONGER_TIMEOUT_FACTOR * timeout_s > self._missed_timeout_s:
            self._wait_limit_s, self._limit_set_s = self._get_wait_limit_s(now_s) / 2, now_s

    def _get_wait_limit_s(self, now_s: float) -> float:
        return self._wait_limit_s + WAIT_LIMIT_GROWTH_PER_S * (now_s - self._limit_set_s)

    def _count_backlog(self) -> int:
        """Drop the overtaken calls from the backlog, and return its length."""
        while self._backlog and next(iter(self._backlog)) < self._newest_success_number:
            self._backlog.popitem(last=False)
        return len(self._backlog)
