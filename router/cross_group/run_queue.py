"""Combines parts of batches into vectorized runs, and reports to each part the results of its own rows.

A part ends as soon as its own rows are settled, even if the run still waits for a slow group on behalf of other parts.
"""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.step_record import Sides
from engine.core.records import Words
from router.cross_group.classify import RowIndexes
from router.cross_group.network import BatchContext
from router.cross_group.single_transfer import TABLE
from router.cross_group.vectorized_driver import RerouteCheck, VectorizedDriver

BATCHED_RUN_ROWS_MAX: Final = 5000
"""The maximum number of rows that one vectorized run sends to a group in one request.

A larger part is divided equally, so that its first rows are decided while the last rows are still being prepared. The
limit exceeds half of a full batch, because every extra log record has a high fixed cost.
"""


class RunPart(NamedTuple):
    """Single cross-group transfers of one batch, to be driven in a vectorized run."""

    context: BatchContext
    transfers: Words
    """The part's rows, shape (n, 16)."""
    sides: Sides
    reroutes: RerouteCheck
    on_settled: Callable[[RowIndexes, VectorizedDriver, RowIndexes], None]
    """Called with newly settled rows: their indexes in the part, the driver, and their indexes in the driver."""


class _Member:
    """A part in a run, with the future that its batch awaits."""

    def __init__(self, part: RunPart, first_row: int) -> None:
        self.part, self.first_row, self.unsettled_rows = part, first_row, len(part.transfers)
        self.end_row = first_row + len(part.transfers)
        self.settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class _Run:
    """The parts that one `VectorizedDriver` drives together. Parts can join until the run starts."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self._driver: VectorizedDriver | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def rows(self) -> int:
        return self.members[-1].end_row if self.members else 0

    def accepts(self, part: RunPart) -> bool:
        return self.rows + len(part.transfers) <= BATCHED_RUN_ROWS_MAX

    async def join(self, part: RunPart) -> None:
        """Add a part and wait until its rows are settled. Cancellation stops only the rows of this part."""
        member = _Member(part, self.rows)
        self.members.append(member)
        try:
            await member.settled
        except asyncio.CancelledError:
            if self._driver is not None:
                self._driver.abandon(np.arange(member.first_row, member.end_row))
            if self._task is not None and all(other.settled.done() for other in self.members):
                self._task.cancel()
            raise

    def start(self) -> "asyncio.Task[None]":
        self._task = asyncio.create_task(self._drive())
        self._task.add_done_callback(self._release_members)
        return self._task

    async def _drive(self) -> None:
        parts = [member.part for member in self.members]
        context = parts[0].context
        self._driver = driver = VectorizedDriver(
            parts[0].transfers if len(parts) == 1 else np.concatenate([part.transfers for part in parts]),
            np.concatenate([part.sides for part in parts]),
            context.network.sender_of,
            TABLE,
            context.sent_as,
            context.deadline_ns,
            parts[0].reroutes,
        )
        for member in self.members:
            if member.settled.cancelled():
                driver.abandon(np.arange(member.first_row, member.end_row))
        await driver.drive_to_decision(context.deadline_s, lambda rows: self._report(driver, rows))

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
        """Pass the run's cancellation or exception to the parts that are still waiting."""
        error = None if task.cancelled() else task.exception()
        for member in self.members:
            if error is None:
                member.settled.cancel()
            elif not member.settled.done():
                member.settled.set_exception(error)


class RunQueue:
    """Combines the parts that have the same key and arrive in the same turn of the event loop."""

    def __init__(self) -> None:
        """Create an empty queue. No event loop is needed yet."""
        self._forming: dict[Hashable, _Run] = {}

    async def drive(self, key: Hashable, part: RunPart) -> None:
        """Drive a part until all of its rows are settled. Parts with equal keys must be able to share requests."""
        if (run := self._forming.get(key)) and not run.accepts(part):
            self._start(key, run)
        if key not in self._forming:
            self._forming[key] = _Run()
            asyncio.get_running_loop().call_soon(self._start, key, self._forming[key])
        await self._forming[key].join(part)

    def _start(self, key: Hashable, run: _Run) -> None:
        if self._forming.get(key) is run:
            del self._forming[key]
            run.start()
