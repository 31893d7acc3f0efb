"""Combines unlinked cross-group transfers into *runs*, each of which one vectorized driver posts together.

A *part* is a set of such transfers from one batch. A part ends as soon as its own transfers have results, even if the
run still waits for a slow group on behalf of other parts.

The parts of one batch share a run if they arrive in the same turn of the event loop. Small calls of one caller are
*merged* into a run as well, because a run and each of its log records have a high fixed cost. A call waits for others
only while `RUNS_IN_FLIGHT_MAX` runs that it could have joined are in flight, so an idle router adds no delay.

Only the cross-group steps are merged, which groups already process independently of each other. Each call keeps its own
id claims, results and faults. It also sends its own local transfers, because a group holds back the later rows of a
request behind a row that is in doubt, and that would let one call delay another.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Hashable, Set
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.step_record import Sides
from engine.core.records import LAST_WORD, Kind, Words
from router.cross_group.classify import RowIndexes
from router.cross_group.network import BatchContext
from router.cross_group.single_transfer import TABLE
from router.cross_group.vectorized_driver import RerouteCheck, VectorizedDriver

BATCHED_RUN_ROWS_MAX: Final = 5000
"""The maximum number of cross-group transfers that the vectorized driver sends to a group in one request.

A larger set is divided equally, so that its first transfers are decided while the last are still being prepared. The
limit exceeds half of a full batch, because every extra log record has a high fixed cost.
"""
MERGED_CALL_ROWS_MAX: Final = 1000
"""A call with more transfers than this is not merged with other calls, because it fills its own requests."""
RUNS_IN_FLIGHT_MAX: Final = 2
"""The number of busy vectorized drivers per merge key at which further calls wait to be merged.

Calls have the same merge key if their transfers may be driven together (see `build_merge_key`).
"""
MERGE_WAIT_S_MAX: Final = 0.02
"""The longest time for which a call's cross-group transfers wait to be merged with those of other calls."""
MERGE_TIMEOUT_S_MIN: Final = 1.0
"""A call with less time than this until its deadline does not share cross-group requests with other calls."""
DEADLINE_SPREAD_S_MAX: Final = 0.05
"""The largest difference between the deadlines of calls whose cross-group transfers are driven together.

The shared work ends by the earliest deadline.
"""
_KIND_AND_FLAGS_MASK: Final = np.uint64(0xFFFF << 16)
_PLAIN_POST: Final = np.uint64(Kind.POST << 16)


class RunPart(NamedTuple):
    """Unlinked cross-group transfers of one batch, which a vectorized driver may post together with others."""

    context: BatchContext
    transfers: Words
    """The `n` transfers to post, as 128-byte rows of shape (n, 16)."""
    sides: Sides
    reroutes: RerouteCheck
    on_settled: Callable[[RowIndexes, VectorizedDriver, RowIndexes], None]
    """The callback for transfers that have got their results.

    Its arguments are the transfers' indexes in `transfers`, the vectorized driver, and their indexes in that driver.
    """


class _Member:
    """One batch's transfers within a shared vectorized driver, with the future that the batch awaits."""

    def __init__(self, part: RunPart, first_row: int) -> None:
        self.part, self.first_row, self.unsettled_rows = part, first_row, len(part.transfers)
        self.end_row = first_row + len(part.transfers)
        self.settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class _Run:
    """The sets of transfers (`RunPart`) that one `VectorizedDriver` posts together. More can join until it starts."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self._earliest_deadline_s, self._latest_deadline_s = math.inf, -math.inf
        self._driver: VectorizedDriver | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def rows(self) -> int:
        return self.members[-1].end_row if self.members else 0

    def accepts(self, part: RunPart) -> bool:
        deadline_s = part.context.deadline_s
        spread_s = max(self._latest_deadline_s, deadline_s) - min(self._earliest_deadline_s, deadline_s)
        return self.rows + len(part.transfers) <= BATCHED_RUN_ROWS_MAX and spread_s <= DEADLINE_SPREAD_S_MAX

    async def join(self, part: RunPart) -> None:
        """Add a batch's transfers to this run and wait for their results. Cancellation stops only these transfers."""
        member = _Member(part, self.rows)
        self.members.append(member)
        self._earliest_deadline_s = min(self._earliest_deadline_s, part.context.deadline_s)
        self._latest_deadline_s = max(self._latest_deadline_s, part.context.deadline_s)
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
        )
        for member in self.members:
            if member.settled.cancelled():
                driver.abandon(np.arange(member.first_row, member.end_row))
        await driver.drive_to_decision(self._earliest_deadline_s, partial(self._report, driver))

    def _report(self, driver: VectorizedDriver, rows: RowIndexes) -> None:
        driver.schedule_final_steps(rows, self.members[0].part.context.network.background)
        ends = np.searchsorted(rows, [member.end_row for member in self.members]).tolist()
        for member, start, end in zip(self.members, [0, *ends], ends, strict=False):
            if start < end and not member.settled.done():
                member.part.on_settled(rows[start:end] - member.first_row, driver, rows[start:end])
                member.unsettled_rows -= end - start
                if not member.unsettled_rows:
                    member.settled.set_result(None)

    def _release_members(self, task: "asyncio.Task[None]") -> None:
        """Pass the driver task's cancellation or exception to the batches that are still waiting for results."""
        error = None if task.cancelled() else task.exception()
        for member in self.members:
            if error is None:
                member.settled.cancel()
            elif not member.settled.done():
                member.settled.set_exception(error)


class RunQueue:
    """Combines the cross-group transfers of compatible calls, so that they share a vectorized driver and its requests.

    Each router has one queue. Use it only on the event loop.
    """

    def __init__(self) -> None:
        """Create an empty queue. No event loop is needed yet."""
        self._forming: dict[Hashable, tuple[_Run, asyncio.Handle]] = {}
        """For each merge key, the set of transfers that is still being collected, and the callback that starts posting
        it.
        """
        self._runs_in_flight = Counter[Hashable]()

    async def drive(self, part: RunPart, merge_key: Hashable | None = None) -> None:
        """Post a batch's unlinked cross-group transfers, and wait until each has a result or needs another posting
        path.

        Without a `merge_key` (see `build_merge_key`), they share a driver only with transfers of their own batch.
        """
        loop, key = asyncio.get_running_loop(), id(part.context) if merge_key is None else merge_key
        if key in self._forming and not self._forming[key][0].accepts(part):
            self._start(key)
        if key not in self._forming:
            must_wait = merge_key is not None and self._runs_in_flight[key] >= RUNS_IN_FLIGHT_MAX
            start_handle = (
                loop.call_later(MERGE_WAIT_S_MAX, self._start, key) if must_wait else loop.call_soon(self._start, key)
            )
            self._forming[key] = _Run(), start_handle
        await self._forming[key][0].join(part)

    def _start(self, key: Hashable) -> None:
        run, starter = self._forming.pop(key)
        starter.cancel()
        self._runs_in_flight[key] += 1
        run.start().add_done_callback(partial(self._on_run_done, key))

    def _on_run_done(self, key: Hashable, _: "asyncio.Task[None]") -> None:
        self._runs_in_flight[key] -= 1
        if key in self._forming and self._runs_in_flight[key] < RUNS_IN_FLIGHT_MAX:
            self._start(key)
        elif not self._runs_in_flight[key]:
            del self._runs_in_flight[key]


def build_merge_key(context: BatchContext, groups: Set[int]) -> Hashable | None:
    """Return a key that is equal for calls whose cross-group transfers may be driven together, or None for no merging.

    `groups` are the groups that the call's cross-group transfers touch. They are part of the key, so that a call never
    waits for a slow group that it does not touch. A call with descriptions or text references has its own `sender_of`,
    and therefore its own key.
    """
    transfers, network = context.transfers, context.network
    if (
        len(transfers) > MERGED_CALL_ROWS_MAX
        or context.sent_as.attempt > 1
        or context.deadline_s - asyncio.get_running_loop().time() < MERGE_TIMEOUT_S_MIN
        or (transfers[:, LAST_WORD] & _KIND_AND_FLAGS_MASK != _PLAIN_POST).any()
    ):
        return None
    return context.sent_as, network.sender_of, network.splits.map.epoch, frozenset(groups)
