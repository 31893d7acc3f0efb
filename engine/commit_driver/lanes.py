"""One queue per group, which decides when its waiting items leave as a request.

**Batching.** The requests that several lanes send at the same time form a *round*. A lane sends again after its round
has ended, because each response creates steps for the other groups. A busier cluster thus gets larger requests.

**Pipelining.** A lane does not wait for a round that is *overdue* (`latency`), which happens soon if the wait is for a
network or a disk. A full request does not wait either. A lane whose requests are overdue joins no rounds, so a slow
group delays the others at most once.

**Blocked work.** At a loaded group, work that is in doubt is repeated with the next request. Its blockers usually end
within two rounds, and a request of its own would cost as much as a whole round.

**Overload.** Open transactions go first. New work is limited in flight, and is rejected if it has used up much of its
time in the queue, where it reserves no money. Bulk calls have their own requests and limits.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median_low
from typing import Final

from engine import short_path
from engine.commit_driver.background import BackgroundCommits
from engine.commit_driver.items import Item, StepItem
from engine.commit_driver.sender import GroupSender, StepFailpoints, build_bug_fault
from engine.core.cross_group.rule_cache import RuleCache
from engine.pacing.waits import STALL_ROUNDS, DeadlineWatch, RoundTime
from engine.rpc.faults import (
    CALLER_CANCELLED,
    MONEY_MAY_HAVE_MOVED,
    WITHDRAWAL_REASONS,
    Fault,
    Logged,
    Reason,
    after_unknown,
    needs_explicit_claims,
    outcome_unknown,
    overloaded,
)
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.groups.outages import is_outage

LOG: Final = logging.getLogger(__name__)

FULL_LOAD: Final = 4096
"""The load (`Item.load`) from which a request's fixed cost no longer matters."""
REQUEST_LOAD_MAX: Final = 16_384
NEW_LOAD_IN_FLIGHT_MAX: Final = 32_768
WAITING_LOAD_MAX: Final = 1 << 18
"""New work is rejected while this much waits for a group."""
REQUESTS_IN_FLIGHT_MAX: Final = 32
QUEUE_TIME_SHARE_MAX: Final = 0.5
"""New work is rejected after it has waited for this share of its time, because it would probably be left open."""
RETRY_PAUSE_S_MIN: Final = 0.01
RETRY_PAUSE_S_MAX: Final = 0.2
NEXT_REQUEST_WAIT_S: Final = 0.02
LOADED_BUSY_S_MIN: Final = 0.001
QUIET_TURNS: Final = 2
FLUSH_TURNS_MAX: Final = 8
"""Requests leave after `QUIET_TURNS` of the event loop without a new item, or after this many turns.

The tasks that one call or one response wakes reach the lanes in different turns.
"""
_DRIVER_REASONS: Final = frozenset({Reason.PLACEMENT_STALE, *WITHDRAWAL_REASONS})
"""The retryable faults that a lane does not retry, because the driver must plan again or withdraw."""


@dataclass(slots=True)
class _Round:
    pending_requests: int = 0
    overdue_s: float = math.inf
    """The time at which the first of its lanes stops waiting."""


class _Queue:
    """A lane's waiting items and requests in flight, either of bulk calls or of all other calls."""

    def __init__(self) -> None:
        self.open_items, self.new_items = deque[Item](), deque[Item]()
        self.waiting_load = self.requests = self.awaited_load = self.new_load = 0

    @property
    def can_send(self) -> bool:
        has_items = bool(self.open_items or (self.new_items and self.new_load < NEW_LOAD_IN_FLIGHT_MAX))
        return has_items and self.requests < REQUESTS_IN_FLIGHT_MAX

    def take(self) -> list[Item]:
        """Remove the items of one request."""
        items, load = [], 0
        for waiting_items in (self.open_items, self.new_items)[: 1 + (self.new_load < NEW_LOAD_IN_FLIGHT_MAX)]:
            while waiting_items and not (load and load + waiting_items[0].load > REQUEST_LOAD_MAX):
                items.append(item := waiting_items.popleft())
                load += item.load
        self.waiting_load -= load
        return items


class Lane:
    """All work that one process has for one group. Use it only on the event loop."""

    def __init__(self, lanes: Lanes, client: GroupClient, cluster_id: str, failpoints: StepFailpoints) -> None:
        self.group, self._lanes, self._loop = client.group, lanes, asyncio.get_running_loop()
        self.client = client
        self.sender = GroupSender(client, cluster_id, failpoints, self._end_items)
        self._live, self._bulk = self._queues = _Queue(), _Queue()
        self._deadlines = DeadlineWatch[Item](self._loop, self._expire)
        self._overdue_s = 0.0
        """The time at which this lane stops waiting for its latest round."""
        self._round, self._is_slow, self.latency = _Round(), False, LatencyEstimate(client.round_time)
        self._retries: list[Callable[[], None]] = []
        self._retry_timer: asyncio.TimerHandle | None = None

    @property
    def is_idle(self) -> bool:
        """Whether no small call waits for this group."""
        return not (self._live.waiting_load or self._live.awaited_load)

    @property
    def is_loaded(self) -> bool:
        """Whether the leader has reported load in its recent responses."""
        return self.client.round_time.usual_s >= LOADED_BUSY_S_MIN or short_path.forces_load()

    @property
    def overload_fault(self) -> Fault | None:
        """The reason to start no transaction that needs this group, or None if the group is up and has room."""
        if self.client.outage.is_down:
            return self.client.outage.build_fault(is_write=True, may_be_logged=True)
        is_full = self._live.waiting_load + self._bulk.waiting_load >= WAITING_LOAD_MAX
        return self._build_overload_fault() if is_full else None

    @property
    def is_available(self) -> bool:
        """Whether the group has room for new work, and is not suspected to be down."""
        return self.overload_fault is None and not self.client.outage.is_suspected

    def put(self, item: Item) -> None:
        """Queue an item. It ends by its deadline, but never before this method returns."""
        queue = self._queues[item.origin.is_bulk]
        if not item.placement_epoch:
            queue.open_items.append(item)
        elif queue.waiting_load < WAITING_LOAD_MAX:
            queue.new_items.append(item)
            item.queued_s = self._loop.time()
        else:
            self._loop.call_soon(self._end, item, self._build_overload_fault())
            return
        queue.waiting_load += item.load
        self._deadlines.add(item)
        self._lanes.flush_soon(self)
        if self._retries and not item.final_rows and not item.origin.is_bulk:
            self._start_retries()

    def retry_with_next_request(self, retry: Callable[[], None]) -> None:
        """Call `retry` in time for its items to join the next request, or else after about one round.

        The pending final steps for this group precede those items, because they probably end the blockers.
        """
        self._retries.append(retry)
        if self._retry_timer is None:
            wait_s = NEXT_REQUEST_WAIT_S + self._lanes.compute_round_s()
            self._retry_timer = self._loop.call_later(wait_s, self._start_retries)

    def _start_retries(self) -> None:
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        retries, self._retries, self._retry_timer = self._retries, [], None
        self._loop.call_soon(self._lanes.background.hurry, self.group)
        for retry in retries:
            self._loop.call_soon(retry)

    def flush(self, now_s: float, shared_round: _Round) -> float | None:
        """Send the requests that may leave. Return the time at which to try again, or None if nothing waits."""
        live, bulk, due_s = self._live, self._bulk, math.inf
        while live.can_send:
            if self._round.pending_requests and now_s < self._overdue_s and live.waiting_load < FULL_LOAD:
                due_s = self._overdue_s
                break
            self._send(live, now_s, _Round() if self._is_slow or live.awaited_load else shared_round)
        while bulk.waiting_load and bulk.can_send:
            self._send(bulk, now_s, None)
        return due_s if live.waiting_load or bulk.waiting_load else None

    def _send(self, queue: _Queue, now_s: float, next_round: _Round | None) -> None:
        items, awaited_load, new_load = [], 0, 0
        for item in queue.take():
            if item.is_ended or (item.placement_epoch and not self._admit(item, now_s)):
                continue
            items.append(item)
            item.is_sent = True
            awaited_load += 0 if item.final_rows else item.load
            new_load += item.load if item.placement_epoch else 0
        if not items:
            return
        if awaited_load and (len(items) > 1 or type(items[0]) is not StepItem):
            items[:0] = self._lanes.background.take(
                self.group, dict.fromkeys(map(type, items)), is_bulk=queue is self._bulk
            )
        is_idle = not queue.awaited_load
        queue.requests += 1
        queue.awaited_load += awaited_load
        queue.new_load += new_load
        if next_round is not None and awaited_load:
            self._overdue_s = now_s + self.latency.compute_overdue_s(queue.awaited_load)
            self._round = next_round
            next_round.overdue_s = min(next_round.overdue_s, self._overdue_s)
            next_round.pending_requests += 1
        on_end = partial(self._end_request, queue, next_round, awaited_load, new_load, now_s)
        try:
            self.sender.send(items, on_end, is_idle=is_idle)
        except Exception:  # The lane must keep serving other items.
            LOG.exception("a cross-group request to group %d could not be sent: report this as a bug", self.group)
            self._loop.call_soon(on_end)
            for item in items:
                self._loop.call_soon(self._end, item, build_bug_fault(self.group))

    def _admit(self, item: Item, now_s: float) -> bool:
        """Return whether new work is still worth starting, and otherwise end it."""
        waited_s = now_s - item.queued_s
        if item.origin.is_cancelled:
            self._end(item, CALLER_CANCELLED)
        elif waited_s > PROCESSING_S_MAX and waited_s > QUEUE_TIME_SHARE_MAX * (item.deadline_s - item.queued_s):
            self._end(item, self._build_overload_fault())
        return not item.is_ended

    def _end_request(
        self, queue: _Queue, ended_round: _Round | None, awaited_load: int, new_load: int, sent_s: float
    ) -> None:
        queue.requests -= 1
        queue.awaited_load -= awaited_load
        queue.new_load -= new_load
        if awaited_load and queue is self._live:
            self.latency.durations_s.append(self._loop.time() - sent_s)
        if ended_round is not None and awaited_load:
            ended_round.pending_requests -= 1
            self._is_slow = self._loop.time() > ended_round.overdue_s
        self._lanes.resume()

    def _end_items(self, items: Sequence[Item], responses: Sequence[object]) -> None:
        retried_items = []
        for index, item in enumerate(items):
            response = responses[index]
            if type(response) is Fault and self._prepare_retry(item, response):
                retried_items.append(item)
            else:
                self._end(item, response)
        if retried_items:
            self._loop.call_later(
                min(map(_compute_pause_s, retried_items)), self._lanes.put_all, self.group, retried_items
            )

    def _prepare_retry(self, item: Item, fault: Fault) -> bool:
        item.may_be_logged |= fault.logged is not Logged.NO
        item.attempt += 1
        is_temporary = fault.retry_after_ms is not None and fault.reason not in _DRIVER_REASONS
        is_temporary = is_temporary and not is_outage(fault) and not needs_explicit_claims(fault)
        return item.is_retried and is_temporary and self._loop.time() + _compute_pause_s(item) < item.deadline_s

    def _end(self, item: Item, response: object) -> None:
        if item.is_ended:
            return
        item.is_ended = True
        self._deadlines.discard(item)
        if item.final_rows:
            self._lanes.background.record_end(item, has_failed=type(response) is Fault)
        item.receive(after_unknown(response) if item.may_be_logged and type(response) is Fault else response)

    def _expire(self, item: Item) -> None:
        if item.is_sent:
            message = f"group {self.group} did not answer within the deadline; {MONEY_MAY_HAVE_MOVED}"
            self._end(item, outcome_unknown(message)._replace(group=self.group))
        else:
            self._end(item, self.client.build_timeout_fault())

    def _build_overload_fault(self) -> Fault:
        return overloaded(f"too many transfers are waiting for group {self.group}; slow down and retry")


class Lanes(dict[int, Lane]):
    """Maps each group to its lane. The lookup of a group that has no client raises `CallFailed`."""

    def __init__(self, client_of: Callable[[int], GroupClient], cluster_id: str, failpoints: StepFailpoints) -> None:
        """Create the lanes without an event loop. Use them only on one event loop."""
        self._client_of, self._cluster_id, self._failpoints = client_of, cluster_id, failpoints
        self.background, self.rules = BackgroundCommits(self.put_all, self.compute_round_s), RuleCache()
        self._waiting_lanes: dict[Lane, None] = {}
        self._quiet_turns, self._is_flush_due, self._is_closed = 0, False, False
        self._timer_due_s = math.inf

    def __missing__(self, group: int) -> Lane:
        """Create a group's lane on first use."""
        lane = self[group] = Lane(self, self._client_of(group), self._cluster_id, self._failpoints)
        return lane

    @property
    def take_claims(self) -> bool:
        """Whether the lanes may carry claims, because no group is known to be unavailable."""
        return all(lane.is_available for lane in self.values())

    def compute_round_s(self) -> float:
        """Return the duration of a round under load, which is 0 unless most of the groups are loaded."""
        return median_low([lane.client.round_time.usual_s for lane in self.values()] or [0.0])

    def put_all(self, group: int, items: Iterable[Item]) -> None:
        """Queue several items for one group."""
        for item in items:
            self[group].put(item)

    def flush_soon(self, lane: Lane) -> None:
        """Send a lane's items after the running callbacks and tasks have added theirs."""
        self._waiting_lanes[lane], self._quiet_turns = None, 0
        if not self._is_flush_due:
            self.resume()

    def resume(self) -> None:
        """Check soon whether waiting items may leave."""
        if self._waiting_lanes and not self._is_flush_due:
            self._is_flush_due, self._quiet_turns = True, 0
            asyncio.get_running_loop().call_soon(self._flush_if_quiet, 1)

    def close(self) -> None:
        """Stop sending. The remaining items end at their deadlines."""
        self._is_closed = True
        for lane in self.values():
            lane.sender.close()

    def _flush_if_quiet(self, turns: int) -> None:
        self._quiet_turns += 1
        if self._waiting_lanes and self._quiet_turns <= QUIET_TURNS and turns < FLUSH_TURNS_MAX:
            asyncio.get_running_loop().call_soon(self._flush_if_quiet, turns + 1)
        else:
            self._is_flush_due = False
            self._flush()

    def _flush_overdue(self, due_s: float) -> None:
        if due_s == self._timer_due_s:
            self._timer_due_s = math.inf
            self._flush(due_s)  # A timer may fire slightly early.

    def _flush(self, now_s_min: float = 0.0) -> None:
        if self._is_closed or not self._waiting_lanes:
            return
        loop, shared_round = asyncio.get_running_loop(), _Round()
        lanes, self._waiting_lanes, now_s = self._waiting_lanes, {}, max(loop.time(), now_s_min)
        for lane in lanes:
            if (due_s := lane.flush(now_s, shared_round)) is not None:
                self._waiting_lanes[lane] = None
                if due_s < self._timer_due_s:
                    self._timer_due_s = due_s
                    loop.call_at(due_s, self._flush_overdue, due_s)


def _compute_pause_s(item: Item) -> float:
    earlier_retries = min(item.attempt - item.origin.sent_as.attempt - 1, 8)
    return min(RETRY_PAUSE_S_MIN * (1 << earlier_retries), RETRY_PAUSE_S_MAX)


# Estimates from a group's recent response times whether its requests wait for processors, a network or a disk.
#
# Distance delays every request by about the same time, however small the request is. A busy processor delays requests
# unevenly, or in proportion to their size. Overlapping requests helps only in the first case, and costs CPU in both.


PROCESSING_S_MIN: Final = 0.004
PROCESSING_S_PER_LOAD: Final = 0.0001
PROCESSING_S_MAX: Final = 0.04
"""A generous estimate of the time that a request needs on idle processors, given its load (`Item.load`)."""
SAMPLES: Final = 12
DISTANCE_S_MIN: Final = 0.01
"""A group is distant if the lower quartile of its response times exceeds the processing time by this much."""
QUARTILE_RATIO_MAX: Final = 1.25
"""A distant group's upper quartile is at most this multiple of its lower quartile."""
UNEVEN_DISTANCE_S_MIN: Final = 0.06
"""From this lower quartile on, a lightly loaded group is distant even if its response times are uneven."""
STALL_S_MAX: Final = 0.25
"""A near group has stalled after `STALL_ROUNDS` times its upper quartile, or after this time and one round."""


class LatencyEstimate:
    """The recent response times of one group."""

    def __init__(self, round_time: RoundTime) -> None:
        """`round_time` is the part of a response time that a loaded leader reports. It is even, but no distance."""
        self.durations_s, self._round_time = deque[float](maxlen=SAMPLES), round_time
        self.is_distant = False
        """The judgment of the latest `compute_overdue_s`."""

    def compute_overdue_s(self, load: int) -> float:
        """Return how long later items should wait for a request, given the load in flight."""
        processing_s = min(PROCESSING_S_MIN + PROCESSING_S_PER_LOAD * load, PROCESSING_S_MAX)
        durations_s = sorted(self.durations_s) or [0.0]
        low_s, high_s = durations_s[len(durations_s) // 4], durations_s[-1 - len(durations_s) // 4]
        is_even = high_s <= QUARTILE_RATIO_MAX * low_s
        may_be_uneven = low_s >= UNEVEN_DISTANCE_S_MIN and processing_s < PROCESSING_S_MAX
        round_s = self._round_time.usual_s
        self.is_distant = low_s - round_s >= processing_s + DISTANCE_S_MIN and (is_even or may_be_uneven)
        stall_s = min(STALL_ROUNDS * high_s, STALL_S_MAX + round_s)
        return processing_s if self.is_distant else max(processing_s, stall_s)
