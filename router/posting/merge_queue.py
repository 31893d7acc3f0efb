"""Decides which calls share a merged batch (`merged_batch`), and when that batch starts.

Every request and log record has a high fixed cost, so a busy router merges the concurrent calls of one caller. An idle
router adds no delay. Under load, the calls divide about equally among `BATCHES_IN_FLIGHT_MAX` merged batches, and on a
saturated cluster all small calls share one. The parts of one call are always merged if they arrive in the same turn of
the event loop.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Set
from functools import partial
from typing import Final

from router.posting.merged_batch import BatchPart, MergedBatch
from router.posting.network import BatchContext

SMALL_CALL_ROWS_MAX: Final = 1000
"""A call with more transfers than this is a bulk call. Bulk calls are never merged with small calls."""
BULK_BATCHES_IN_FLIGHT_MAX: Final = 3
"""The counterpart of `BATCHES_IN_FLIGHT_MAX` for bulk calls: one for the router and one for each phase to work on."""
BATCHES_IN_FLIGHT_MAX: Final = 2
"""The number of merged batches in flight per merge key at which further calls wait to be merged.

Calls have the same merge key if their transfers may be driven together (see `build_merge_key`).
"""
MERGE_WAIT_S_MAX: Final = 0.02
"""The longest time for which a call waits to be merged with other calls, while merged batches usually end quickly.

The limit keeps a merged batch that is stuck on one call's transfer from delaying other calls.
"""
WAIT_FACTOR: Final = 2
RECENT_BATCHES: Final = 4
BUSY_MERGE_WAIT_S_MAX: Final = 0.25
"""The longest time for which a call waits to be merged while the cluster is saturated.

If the last `RECENT_BATCHES` batches were all slow, a call may wait `WAIT_FACTOR` times as long as the fastest of them.
A fixed limit would start more and smaller batches as the cluster slows down, which would slow it down further.
"""
SATURATED_DURATION_S_MIN: Final = 0.008
SATURATED_ROWS_MIN: Final = 1000
"""The cluster counts as saturated if all recent batches were at least this slow while this many transfers were active.

A second batch in flight then only competes for the processors. The scheduler therefore gathers all active small calls
into one batch, which halves the number of log records. The threshold on transfers keeps single payments from waiting
merely because disks are slow.
"""
GATHERED_ROWS_MAX: Final = 4000
"""A merged batch of this size stops gathering calls, because its fixed costs no longer matter."""
MERGE_TIMEOUT_S_MIN: Final = 1.0
"""A call with less time than this until its deadline does not share requests with other calls."""
DEADLINE_SPREAD_S_MAX: Final = 0.05
"""The largest difference between the deadlines of merged calls.

The shared work ends by the earliest deadline.
"""
BUSY_DEADLINE_SPREAD_FRACTION: Final = 0.1
"""While calls wait longer than `DEADLINE_SPREAD_S_MAX`, their deadlines may differ by that wait.

A call then gives up at most this fraction of its remaining time.
"""
IDLE_SCHEDULER_S: Final = 1.0
"""How long the recent durations and sizes of a merge key's batches are remembered after its last batch has ended."""


class _MergeScheduler:
    """Decides when the merged batches of one merge key start. It calls `on_idle` after it is no longer needed."""

    def __init__(self, on_idle: Callable[[], object], *, may_wait: bool, is_bulk: bool) -> None:
        self._is_bulk, self._in_flight_max = is_bulk, BULK_BATCHES_IN_FLIGHT_MAX if is_bulk else BATCHES_IN_FLIGHT_MAX
        self._is_forming_full = False
        """Whether the forming merged batch is large enough to start, however few calls it has."""
        self._on_idle, self._may_wait, self._loop = on_idle, may_wait, asyncio.get_running_loop()
        self._forming: MergedBatch | None = None
        self._starter: asyncio.Handle | None = None
        """The scheduled callback that starts the forming merged batch."""
        self._is_start_due = False
        self._in_flight: set[MergedBatch] = set()
        self._calls_target = 1
        """The number of calls that a merged batch collects before it starts while another merged batch is in flight.

        It is an equal share of the most calls that were active when a recent batch ended. Without it, the first
        caller to return would take the free place alone, and all others would wait for the next.
        """
        self._recent_call_counts = deque[int](maxlen=RECENT_BATCHES)
        self._recent_row_counts = deque[int](maxlen=RECENT_BATCHES)
        self._gather_until_s = 0.0
        """Until this time, a batch waits for more calls even if no other is in flight.

        On a saturated cluster, callers that have just got their results may take as long as the fastest recent batch
        to return. A shorter wait would miss some of them, and they would then need a batch of their own.
        """
        self._recent_durations_s = deque([0.0], maxlen=RECENT_BATCHES)
        self._wait_s_max = MERGE_WAIT_S_MAX
        self._idle_timer: asyncio.TimerHandle | None = None

    def add(self, part: BatchPart) -> Awaitable[None]:
        """Add a part to the forming merged batch, and return the awaitable for its results."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        spare_s = BUSY_DEADLINE_SPREAD_FRACTION * (part.context.deadline_s - self._loop.time())
        spread_s_max = max(DEADLINE_SPREAD_S_MAX, min(self._wait_s_max, spare_s))
        rows_per_request = part.count_rows_per_request() if self._is_bulk else None
        if self._forming is not None and not (
            self._forming.accepts_deadline(part.context.deadline_s, spread_s_max)
            and self._forming.has_room(part.size, rows_per_request)
        ):
            self._start()
        if self._forming is None:
            self._forming = MergedBatch()
        settled = self._forming.join(part, rows_per_request)
        if self._is_bulk:  # The next call probably resembles this one.
            self._is_forming_full = not self._forming.has_room(part.size, rows_per_request)
        else:
            self._is_forming_full = self._forming.size >= GATHERED_ROWS_MAX
        self._schedule_start(self._forming)
        return settled

    def _schedule_start(self, batch: MergedBatch) -> None:
        if self._is_start_due:
            return
        is_full = len(batch.members) >= self._calls_target or self._is_forming_full
        is_idle = not self._in_flight and self._loop.time() >= self._gather_until_s
        if (is_full and len(self._in_flight) < self._in_flight_max) or is_idle or not self._may_wait:
            if self._starter is not None:
                self._starter.cancel()
            self._starter, self._is_start_due = self._loop.call_soon(self._start), True
        elif self._starter is None:
            wait_s = self._wait_s_max if self._in_flight else self._gather_until_s - self._loop.time()
            self._starter = self._loop.call_later(wait_s, self._start)

    def _start(self) -> None:
        batch, starter = self._forming, self._starter
        self._forming, self._starter, self._is_start_due = None, None, False
        if batch is not None and starter is not None:
            starter.cancel()
            self._in_flight.add(batch)
            batch.start().add_done_callback(partial(self._on_batch_done, batch, self._loop.time()))

    def _on_batch_done(self, batch: MergedBatch, started_s: float, _: "asyncio.Task[None]") -> None:
        self._in_flight.remove(batch)
        other_batches = self._in_flight if self._forming is None else (*self._in_flight, self._forming)
        waiting_calls = sum(not member.settled.done() for other in other_batches for member in other.members)
        self._recent_call_counts.append(len(batch.members) + waiting_calls)
        self._recent_row_counts.append(batch.size + sum(other.size for other in other_batches))
        self._recent_durations_s.append(self._loop.time() - started_s)
        fastest_s = min(self._recent_durations_s)
        self._wait_s_max = max(min(WAIT_FACTOR * fastest_s, BUSY_MERGE_WAIT_S_MAX), MERGE_WAIT_S_MAX)
        is_saturated = (
            not self._is_bulk
            and fastest_s >= SATURATED_DURATION_S_MIN
            and max(self._recent_row_counts) >= SATURATED_ROWS_MIN
        )
        shares = 1 if is_saturated else self._in_flight_max
        self._calls_target = round(max(self._recent_call_counts) / shares)
        gather_s = min(fastest_s, MERGE_WAIT_S_MAX) if is_saturated else 0.0
        self._gather_until_s = self._loop.time() + gather_s
        if self._forming is not None:
            if is_saturated and not self._in_flight and not self._is_start_due and self._starter is not None:
                self._starter.cancel()  # The shorter wait for returning callers replaces this one.
                self._starter = None
            self._schedule_start(self._forming)
        elif not self._in_flight and self._may_wait:
            self._idle_timer = self._loop.call_later(IDLE_SCHEDULER_S, self._on_idle)
        elif not self._in_flight:
            self._on_idle()


class MergeQueue:
    """Combines the transfers of compatible calls into merged batches.

    Each router has one queue. Use it only on the event loop.
    """

    def __init__(self) -> None:
        """Create an empty queue. No event loop is needed yet."""
        self._schedulers: dict[Hashable, _MergeScheduler] = {}

    async def drive(self, part: BatchPart, merge_key: Hashable | None = None) -> None:
        """Post a call's unlinked transfers, and wait until each has a result or has been handed back to the call.

        Without a `merge_key` (see `build_merge_key`), they share a merged batch only with transfers of their own call.
        """
        key = id(part.context) if merge_key is None else merge_key
        if (scheduler := self._schedulers.get(key)) is None:
            is_bulk = merge_key is not None and is_bulk_call(part.context)
            scheduler = _MergeScheduler(
                partial(self._schedulers.pop, key), may_wait=merge_key is not None, is_bulk=is_bulk
            )
            self._schedulers[key] = scheduler
        await scheduler.add(part)


def is_bulk_call(context: BatchContext) -> bool:
    """Return whether a call is so large that it would delay small calls that shared its requests."""
    return len(context.transfers) > SMALL_CALL_ROWS_MAX


def build_merge_key(context: BatchContext, groups: Set[int]) -> Hashable | None:
    """Return a key that is equal for calls that may share a merged batch, or None if this call must not be merged.

    The call must hold only plain posts (see `locate_plain_posts`). `groups` are the groups that its part touches. They
    are part of the key, so that a call never waits for a slow group that it does not touch. A call with descriptions or
    text references has its own `sender_of`, and therefore its own key.
    """
    network = context.network
    if context.sent_as.attempt > 1 or context.deadline_s - asyncio.get_running_loop().time() < MERGE_TIMEOUT_S_MIN:
        return None
    routing = network.sender_of, network.splits.map.epoch, frozenset(groups)
    return context.sent_as, routing, context.is_tentative, context.expects_replays, is_bulk_call(context)
