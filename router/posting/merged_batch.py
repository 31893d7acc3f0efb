"""A *merged batch* posts the unlinked transfers of one or more calls with shared requests.

A *part* is the set of transfers that one call contributes. One vectorized driver posts the cross-group transfers of all
parts, and their local transfers travel in one request per group (`merged_posts`). A part ends as soon as its own
transfers have results, even if other parts still wait for a slow group. Each call keeps its own id claims, results and
faults. `merge_queue` decides which calls are merged.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import RECORD_WORDS
from engine.core.row_copies import gather_transfers
from engine.rpc.responses import Results
from router.posting.batch_results import read_final_results
from router.posting.classify import RowIndexes
from router.posting.merged_posts import LocalPart, post_merged
from router.posting.network import BatchContext
from router.posting.single_transfer import TABLE
from router.posting.vectorized_driver import RerouteCheck, VectorizedDriver

VECTORIZED_ROWS_MAX: Final = 5000
"""The maximum number of cross-group transfers that the vectorized driver sends to a group in one request.

A larger set is divided equally, so that its first transfers are decided while the last are still being prepared. The
limit exceeds half of a full batch, because every extra log record has a high fixed cost.
"""
BULK_REQUEST_ROWS_MAX: Final = 8000
"""The maximum number of transfers that merged bulk calls send to a group in one request (see `BATCH_TRANSFERS_MAX`)."""
STEP_SENDER_TURNS: Final = 2
"""The number of event loop turns that steps spend in an idle `StepSender`.

Local transfers wait as long, so that a group receives both requests together and syncs its log once for them.
"""

RowsPerRequest: TypeAlias = dict[tuple[str, int], int]


class BatchPart(NamedTuple):
    """Unlinked transfers of one call, which a merged batch may post together with others."""

    context: BatchContext
    rows: RowIndexes
    """The indexes in `context.transfers` of the cross-group transfers to post."""
    sides: Sides
    reroutes: RerouteCheck
    on_settled: Callable[[RowIndexes, VectorizedDriver, RowIndexes, Results | None], None]
    """The callback for cross-group transfers that have got their results.

    Its arguments are the transfers' indexes in `rows`, the vectorized driver, their indexes in that driver, and
    their outcomes. The last argument is None if some of the transfers may have a fault or need another posting path.
    """
    local: LocalPart | None = None

    @property
    def size(self) -> int:
        """The number of cross-group and local transfers."""
        return len(self.rows) + (0 if self.local is None else sum(map(len, self.local.rows_by_group.values())))

    def count_rows_per_request(self) -> RowsPerRequest:
        """Return the number of transfers by kind of request and by group."""
        local_rows = {} if self.local is None else self.local.rows_by_group
        counts = {("local", group): len(rows) for group, rows in local_rows.items()}
        if len(self.rows):
            for kind, groups in zip(("reserve", "decide"), self.sides.T, strict=True):
                counts |= {(kind, group): count for group, count in enumerate(np.bincount(groups).tolist()) if count}
        return counts


class _Member:
    """One call's transfers within a merged batch, with the future that the call awaits."""

    def __init__(self, part: BatchPart, first_row: int) -> None:
        self.part, self.first_row, self.unsettled_rows = part, first_row, part.size
        self.end_row = first_row + len(part.rows)
        self.settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def count_settled(self, rows: int) -> None:
        """Record that `rows` more transfers are finished, and wake the call after the last one."""
        self.unsettled_rows -= rows
        if not self.unsettled_rows:
            self.settled.set_result(None)


class MergedBatch:
    """The sets of transfers (`BatchPart`) that share their requests. More can join until the merged batch starts."""

    def __init__(self) -> None:
        """Create an empty batch."""
        self.members: list[_Member] = []
        self.size = 0
        self._rows_per_request = defaultdict[tuple[str, int], int](int)
        self._earliest_deadline_s, self._latest_deadline_s = math.inf, -math.inf
        self._driver: VectorizedDriver | None = None
        self._task: asyncio.Task[None] | None = None

    def accepts_deadline(self, deadline_s: float, spread_s_max: float) -> bool:
        """Return whether a call with this deadline may join."""
        return max(self._latest_deadline_s, deadline_s) - min(self._earliest_deadline_s, deadline_s) <= spread_s_max

    def has_room(self, size: int, bulk_rows_per_request: RowsPerRequest | None) -> bool:
        """Return whether a part of `size` transfers fits. A bulk call is limited only by the size of each request."""
        if bulk_rows_per_request is None:
            return self.size + size <= VECTORIZED_ROWS_MAX
        return all(
            self._rows_per_request[request] + rows <= BULK_REQUEST_ROWS_MAX
            for request, rows in bulk_rows_per_request.items()
        )

    def join(self, part: BatchPart, bulk_rows_per_request: RowsPerRequest | None) -> Awaitable[None]:
        """Add a call's transfers to this merged batch, and return the awaitable for their results."""
        if bulk_rows_per_request is not None:
            for request, rows in bulk_rows_per_request.items():
                self._rows_per_request[request] += rows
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
        """Start posting the transfers, and return the task that does it. No part may join afterwards."""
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
        parts = [member.part for member in self.members]
        context, transfers = parts[0].context, np.empty((self.members[-1].end_row, RECORD_WORDS), np.uint64)
        for member in self.members:
            part = member.part
            gather_transfers(part.context.transfers, part.rows, transfers[member.first_row : member.end_row])
        self._driver = driver = VectorizedDriver(
            transfers,
            np.concatenate([part.sides for part in parts]),
            context.network.sender_of,
            TABLE,
            context.sent_as,
            max(part.context.deadline_ns for part in parts),
            parts[0].reroutes,
            [member.end_row for member in self.members],
            is_tentative=context.is_tentative,
            expects_replays=context.expects_replays,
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
        """Pass the merged batch's cancellation or exception to the calls that are still waiting for results."""
        error = None if task.cancelled() else task.exception()
        for member in self.members:
            if error is None:
                member.settled.cancel()
            elif not member.settled.done():
                member.settled.set_exception(error)
