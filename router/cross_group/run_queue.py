"""Combines the unlinked transfers of one or more calls into *runs*, whose transfers share their requests.

One vectorized driver posts a run's cross-group transfers. A *part* is the set of transfers that one batch contributes
to a run. A part ends as soon as its own transfers have results, even if the run still waits for a slow group on behalf
of other parts.

The parts of one batch share a run if they arrive in the same turn of the event loop. Small calls of one caller are
*merged* into a run as well, because every request and log record has a high fixed cost. A call waits for others only
while a run that it could have joined is in flight, so an idle router adds no delay. Under load, the calls divide about
equally among `RUNS_IN_FLIGHT_MAX` runs.

A merged call also contributes its local transfers, which the run sends in one request per group (`merged_posts`). Each
call keeps its own id claims, results and faults.
"""

import asyncio
import math
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Hashable, Sequence, Set
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.step_record import Sides
from engine.core.records import Words
from engine.rpc.responses import Results
from router.cross_group.batch_results import read_final_results
from router.cross_group.classify import RowIndexes
from router.cross_group.merged_posts import LocalPart, post_merged
from router.cross_group.network import BatchContext
from router.cross_group.single_transfer import TABLE
from router.cross_group.vectorized_driver import RerouteCheck, VectorizedDriver

BATCHED_RUN_ROWS_MAX: Final = 5000
"""The maximum number of cross-group transfers that the vectorized driver sends to a group in one request.

A larger set is divided equally, so that its first transfers are decided while the last are still being prepared. The
limit exceeds half of a full batch, because every extra log record has a high fixed cost.
"""
SMALL_CALL_ROWS_MAX: Final = 1000
"""A call with more transfers than this is a bulk call. Bulk calls are never merged with small calls."""
BULK_REQUEST_ROWS_MAX: Final = 8000
"""The maximum number of transfers that merged bulk calls send to a group in one request (see `BATCH_TRANSFERS_MAX`)."""
BULK_RUNS_IN_FLIGHT_MAX: Final = 3
"""The counterpart of `RUNS_IN_FLIGHT_MAX` for bulk calls: one for the router and one for each phase to work on."""
RUNS_IN_FLIGHT_MAX: Final = 2
"""The number of runs in flight per merge key at which further calls wait to be merged.

Calls have the same merge key if their transfers may be driven together (see `build_merge_key`).
"""
MERGE_WAIT_S_MAX: Final = 0.02
"""The longest time for which a call waits to be merged with other calls, while runs usually end quickly.

The limit keeps a run that is stuck on one call's transfer from delaying other calls.
"""
WAIT_FACTOR: Final = 2
RECENT_RUNS: Final = 4
BUSY_MERGE_WAIT_S_MAX: Final = 0.25
"""The longest time for which a call waits to be merged while the cluster is saturated.

If the last `RECENT_RUNS` runs were all slow, a call may wait `WAIT_FACTOR` times as long as the fastest of them took.
A fixed limit would start more and smaller runs as the cluster slows down, which would slow it down further.
"""
SATURATED_DURATION_S_MIN: Final = 0.008
SATURATED_ROWS_MIN: Final = 1000
"""The cluster counts as saturated if all recent runs were at least this slow while this many transfers were active.

A second run in flight then only competes for the processors. The scheduler therefore gathers all active small calls
into one run, which halves the number of log records. The threshold on transfers keeps single payments from waiting
merely because disks are slow.
"""
GATHERED_ROWS_MAX: Final = 4000
"""A run of this size stops gathering calls, because its fixed costs no longer matter."""
GATHER_FRACTION: Final = 0.5
"""On a saturated cluster, how long a run waits for callers that have just got their results, in run durations."""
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
STEP_SENDER_TURNS: Final = 2
"""The number of event loop turns that steps spend in an idle `StepSender`.

Local transfers wait as long, so that a group receives both requests together and syncs its log once for them.
"""
IDLE_SCHEDULER_S: Final = 1.0
"""How long the recent durations and sizes of a merge key's runs are remembered after its last run has ended."""


class RunPart(NamedTuple):
    """Unlinked transfers of one batch, which a run may post together with others."""

    context: BatchContext
    transfers: Words
    """The `n` cross-group transfers to post, as 128-byte rows of shape (n, 16)."""
    sides: Sides
    reroutes: RerouteCheck
    on_settled: Callable[[RowIndexes, VectorizedDriver, RowIndexes, Results | None], None]
    """The callback for cross-group transfers that have got their results.

    Its arguments are the transfers' indexes in `transfers`, the vectorized driver, their indexes in that driver, and
    their outcomes. The last argument is None if some of the transfers may have a fault or need another posting path.
    """
    local: LocalPart | None = None

    @property
    def size(self) -> int:
        """The number of cross-group and local transfers."""
        return len(self.transfers) + (0 if self.local is None else sum(map(len, self.local.rows_by_group.values())))

    def count_rows_per_request(self) -> Counter[tuple[str, int]]:
        """Return the number of transfers by kind of request and by group."""
        local_rows = {} if self.local is None else self.local.rows_by_group
        counts = Counter({("local", group): len(rows) for group, rows in local_rows.items()})
        for kind, groups in zip(("reserve", "decide"), self.sides.T, strict=True):
            counts.update({(kind, group): count for group, count in enumerate(np.bincount(groups).tolist()) if count})
        return counts


class _Member:
    """One batch's transfers within a run, with the future that the batch awaits."""

    def __init__(self, part: RunPart, first_row: int) -> None:
        self.part, self.first_row, self.unsettled_rows = part, first_row, part.size
        self.end_row = first_row + len(part.transfers)
        self.settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def count_settled(self, rows: int) -> None:
        """Record that the run has finished with `rows` more transfers, and wake the batch after the last one."""
        self.unsettled_rows -= rows
        if not self.unsettled_rows:
            self.settled.set_result(None)


class _Run:
    """The sets of transfers (`RunPart`) that share their requests. More can join until the run starts."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self.size = 0
        self._rows_per_request = Counter[tuple[str, int]]()
        self._earliest_deadline_s, self._latest_deadline_s = math.inf, -math.inf
        self._driver: VectorizedDriver | None = None
        self._task: asyncio.Task[None] | None = None

    def accepts_deadline(self, deadline_s: float, spread_s_max: float) -> bool:
        """Return whether a call with this deadline may join."""
        return max(self._latest_deadline_s, deadline_s) - min(self._earliest_deadline_s, deadline_s) <= spread_s_max

    def has_room(self, size: int, bulk_rows_per_request: Counter[tuple[str, int]] | None) -> bool:
        """Return whether a part of `size` transfers fits. A bulk call is limited only by the size of each request."""
        if bulk_rows_per_request is None:
            return self.size + size <= BATCHED_RUN_ROWS_MAX
        return max((self._rows_per_request + bulk_rows_per_request).values()) <= BULK_REQUEST_ROWS_MAX

    def join(self, part: RunPart, bulk_rows_per_request: Counter[tuple[str, int]] | None) -> Awaitable[None]:
        """Add a batch's transfers to this run, and return the awaitable for their results."""
        if bulk_rows_per_request is not None:
            self._rows_per_request += bulk_rows_per_request
        member = _Member(part, self.members[-1].end_row if self.members else 0)
        self.members.append(member)
        self.size += member.unsettled_rows
        self._earliest_deadline_s = min(self._earliest_deadline_s, part.context.deadline_s)
        self._latest_deadline_s = max(self._latest_deadline_s, part.context.deadline_s)
        return self._wait_for(member)

    async def _wait_for(self, member: _Member) -> None:
        """Wait for a member's results. Cancellation stops only that member's transfers."""
        try:
            await member.settled
        except asyncio.CancelledError:
            if self._driver is not None:
                self._driver.abandon(np.arange(member.first_row, member.end_row))
            if self._task is not None and all(other_member.settled.done() for other_member in self.members):
                self._task.cancel()
            raise

    def start(self) -> "asyncio.Task[None]":
        self._task = asyncio.create_task(self._drive())
        self._task.add_done_callback(self._release_members)
        return self._task

    async def _drive(self) -> None:
        calls_by_group = defaultdict[int, list[tuple[_Member, LocalPart]]](list)
        for member in self.members:
            if (local := member.part.local) is not None:
                for group in local.rows_by_group:
                    calls_by_group[group].append((member, local))
        if not calls_by_group:
            await self._drive_cross_group()
            return
        async with asyncio.TaskGroup() as requests:
            for group, calls in calls_by_group.items():
                requests.create_task(self._post_local(group, calls))
            if self.members[-1].end_row:
                await self._drive_cross_group()

    async def _post_local(self, group: int, calls: Sequence[tuple[_Member, LocalPart]]) -> None:
        if self.members[-1].end_row:
            for _ in range(STEP_SENDER_TURNS):
                await asyncio.sleep(0)
        if not (calls := [(member, local) for member, local in calls if not member.settled.cancelled()]):
            return
        sent_as = self.members[0].part.context.sent_as
        rows_to_resend = await post_merged(group, [local for _, local in calls], sent_as, self._earliest_deadline_s)
        for (member, local), rows in zip(calls, rows_to_resend, strict=True):
            if not member.settled.done():
                if rows is not None:
                    local.resend(group, rows)
                member.count_settled(len(local.rows_by_group[group]))

    async def _drive_cross_group(self) -> None:
        run_parts = [member.part for member in self.members]
        context = run_parts[0].context
        self._driver = driver = VectorizedDriver(
            run_parts[0].transfers
            if len(run_parts) == 1
            else np.concatenate([run_part.transfers for run_part in run_parts]),
            np.concatenate([run_part.sides for run_part in run_parts]),
            context.network.sender_of,
            TABLE,
            context.sent_as,
            max(run_part.context.deadline_ns for run_part in run_parts),
            run_parts[0].reroutes,
            [member.end_row for member in self.members],
            is_tentative=context.is_tentative,
        )
        for member in self.members:
            if member.settled.cancelled():
                driver.abandon(np.arange(member.first_row, member.end_row))
        await driver.drive_to_decision(self._earliest_deadline_s, partial(self._report, driver))

    def _report(self, driver: VectorizedDriver, rows: RowIndexes) -> None:
        driver.schedule_final_steps(rows, self.members[0].part.context.network.background)
        ends = np.searchsorted(rows, [member.end_row for member in self.members]).tolist()
        results = read_final_results(driver, rows)
        for member, start, end in zip(self.members, [0, *ends], ends, strict=False):
            if start < end and not member.settled.done():
                own_rows, own_results = rows[start:end], None if results is None else results[start:end]
                member.part.on_settled(own_rows - member.first_row, driver, own_rows, own_results)
                member.count_settled(end - start)

    def _release_members(self, task: "asyncio.Task[None]") -> None:
        """Pass the run's cancellation or exception to the batches that are still waiting for results."""
        error = None if task.cancelled() else task.exception()
        for member in self.members:
            if error is None:
                member.settled.cancel()
            elif not member.settled.done():
                member.settled.set_exception(error)


class _RunScheduler:
    """Decides when the runs of one merge key start. It calls `on_idle` after it is no longer needed."""

    def __init__(self, on_idle: Callable[[], object], *, may_wait: bool, is_bulk: bool) -> None:
        self._is_bulk, self._in_flight_max = is_bulk, BULK_RUNS_IN_FLIGHT_MAX if is_bulk else RUNS_IN_FLIGHT_MAX
        self._is_forming_full = False
        """Whether the forming run is large enough to start, however few calls it has."""
        self._on_idle, self._may_wait, self._loop = on_idle, may_wait, asyncio.get_running_loop()
        self._forming: _Run | None = None
        self._starter: asyncio.Handle | None = None
        """The scheduled callback that starts the forming run."""
        self._is_start_due = False
        self._in_flight: set[_Run] = set()
        self._calls_target = 1
        """The number of calls that a run collects before it starts while another run is in flight.

        It is an equal share of the most calls that were active when a recent run ended. Without it, the first caller
        to return would take the free place alone, and all others would wait for the next.
        """
        self._recent_call_counts = deque[int](maxlen=RECENT_RUNS)
        self._recent_row_counts = deque[int](maxlen=RECENT_RUNS)
        self._gather_until_s = 0.0
        """Until this time, a run waits for more calls even if no run is in flight (see `GATHER_FRACTION`)."""
        self._recent_durations_s = deque([0.0], maxlen=RECENT_RUNS)
        self._wait_s_max = MERGE_WAIT_S_MAX
        self._idle_timer: asyncio.TimerHandle | None = None

    def add(self, part: RunPart) -> Awaitable[None]:
        """Add a part to the forming run, and return the awaitable for its results."""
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
            self._forming = _Run()
        settled = self._forming.join(part, rows_per_request)
        if self._is_bulk:  # The next call probably resembles this one.
            self._is_forming_full = not self._forming.has_room(part.size, rows_per_request)
        else:
            self._is_forming_full = self._forming.size >= GATHERED_ROWS_MAX
        self._schedule_start(self._forming)
        return settled

    def _schedule_start(self, run: _Run) -> None:
        if self._is_start_due:
            return
        is_full = len(run.members) >= self._calls_target or self._is_forming_full
        is_idle = not self._in_flight and self._loop.time() >= self._gather_until_s
        if (is_full and len(self._in_flight) < self._in_flight_max) or is_idle or not self._may_wait:
            if self._starter is not None:
                self._starter.cancel()
            self._starter, self._is_start_due = self._loop.call_soon(self._start), True
        elif self._starter is None:
            wait_s = self._wait_s_max if self._in_flight else self._gather_until_s - self._loop.time()
            self._starter = self._loop.call_later(wait_s, self._start)

    def _start(self) -> None:
        run, starter = self._forming, self._starter
        self._forming, self._starter, self._is_start_due = None, None, False
        if run is not None and starter is not None:
            starter.cancel()
            self._in_flight.add(run)
            run.start().add_done_callback(partial(self._on_run_done, run, self._loop.time()))

    def _on_run_done(self, run: _Run, started_s: float, _: "asyncio.Task[None]") -> None:
        self._in_flight.remove(run)
        other_runs = self._in_flight if self._forming is None else (*self._in_flight, self._forming)
        waiting_calls = sum(not member.settled.done() for other in other_runs for member in other.members)
        self._recent_call_counts.append(len(run.members) + waiting_calls)
        self._recent_row_counts.append(run.size + sum(other.size for other in other_runs))
        self._recent_durations_s.append(self._loop.time() - started_s)
        fastest_s = min(self._recent_durations_s)
        self._wait_s_max = max(min(WAIT_FACTOR * fastest_s, BUSY_MERGE_WAIT_S_MAX), MERGE_WAIT_S_MAX)
        is_saturated = (
            not self._is_bulk
            and fastest_s >= SATURATED_DURATION_S_MIN
            and max(self._recent_row_counts) >= SATURATED_ROWS_MIN
        )
        shares = 1 if is_saturated else self._in_flight_max
        self._calls_target = (max(self._recent_call_counts) + shares // 3) // shares
        gather_s = min(GATHER_FRACTION * fastest_s, MERGE_WAIT_S_MAX) if is_saturated else 0.0
        self._gather_until_s = self._loop.time() + gather_s
        if self._forming is not None:
            if is_saturated and not self._in_flight and not self._is_start_due and self._starter is not None:
                self._starter.cancel()
                self._starter = None
            self._schedule_start(self._forming)
        elif not self._in_flight and self._may_wait:
            self._idle_timer = self._loop.call_later(IDLE_SCHEDULER_S, self._on_idle)
        elif not self._in_flight:
            self._on_idle()


class RunQueue:
    """Combines the transfers of compatible calls into runs.

    Each router has one queue. Use it only on the event loop.
    """

    def __init__(self) -> None:
        """Create an empty queue. No event loop is needed yet."""
        self._schedulers: dict[Hashable, _RunScheduler] = {}

    async def drive(self, part: RunPart, merge_key: Hashable | None = None) -> None:
        """Post a batch's unlinked transfers, and wait until each has a result or has been handed back to the batch.

        Without a `merge_key` (see `build_merge_key`), they share a run only with transfers of their own batch.
        """
        key = id(part.context) if merge_key is None else merge_key
        if (scheduler := self._schedulers.get(key)) is None:
            is_bulk = merge_key is not None and is_bulk_call(part.context)
            scheduler = _RunScheduler(
                partial(self._schedulers.pop, key), may_wait=merge_key is not None, is_bulk=is_bulk
            )
            self._schedulers[key] = scheduler
        await scheduler.add(part)


def is_bulk_call(context: BatchContext) -> bool:
    """Return whether a call is so large that it would delay small calls that shared its requests."""
    return len(context.transfers) > SMALL_CALL_ROWS_MAX


def build_merge_key(context: BatchContext, groups: Set[int]) -> Hashable | None:
    """Return a key that is equal for calls that may share a run, or None if this call must not be merged.

    The call must hold only plain posts (see `locate_plain_posts`). `groups` are the groups that its part touches. They
    are part of the key, so that a call never waits for a slow group that it does not touch. A call with descriptions or
    text references has its own `sender_of`, and therefore its own key.
    """
    network = context.network
    if context.sent_as.attempt > 1 or context.deadline_s - asyncio.get_running_loop().time() < MERGE_TIMEOUT_S_MIN:
        return None
    routing = network.sender_of, network.splits.map.epoch, frozenset(groups)
    return context.sent_as, routing, context.is_tentative, is_bulk_call(context)
