"""Starts a driver for each cross-group transfer or chain of a batch, and stores its outcome.

Most transactions are planned from their rows alone, and need no task. The others go through `planning`.

Only `RUNNING_MAX` transactions with the same groups run at once. Otherwise all transactions of a large batch would
prepare, and none would finish before the deadline. Transactions with the same id wait for the first of them, so that a
long chain with that id is read only once.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine, Iterable
from functools import partial
from typing import Any, Final

import numpy as np

from engine.commit_driver.transaction import (
    BucketUnderfunded,
    Ending,
    OriginalElsewhere,
    PlanWithdrawn,
    RouteDoubted,
    TransactionDriver,
)
from engine.core.apply.batch_io import NO_POSITION
from engine.core.cross_group.driver import is_conflicting_chain
from engine.core.cross_group.excerpts import SHORT_CHAIN_LEGS_MAX
from engine.core.cross_group.move_legs import read_caller_rows
from engine.core.cross_group.plan import (
    LegGroups,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    leg_ids,
    unpack_sides,
)
from engine.core.cross_group.states import TransactionState
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import KIND_BYTE, Kind
from engine.core.outcomes import Outcome, is_conflict
from engine.core.routing.id_tables import RecentIds
from engine.rpc.faults import MONEY_MAY_HAVE_MOVED, CallFailed, Fault, outcome_unknown
from router.cross_group.claims import find_first_owner, name_reused_legs
from router.cross_group.planner import TransactionPlanner
from router.cross_group.planning import (
    PlanningSession,
    build_driver,
    may_have_earlier_route,
    may_have_other_payees,
    needs_other_legs,
    plan_from_rows,
)
from router.cross_group.refusals import refuse_conflicting_chain
from router.posting.batch import NO_PROGRESS, BatchContext, RoundProgress
from router.posting.classify import list_accounts, locate_homes
from router.posting.transitions import Event

RUNNING_MAX: Final = 1024
_NO_TIME_LEFT: Final = outcome_unknown(
    f"the batch has more cross-group transactions than can finish within the deadline; {MONEY_MAY_HAVE_MOVED}"
)._replace(retry_after_ms=0)


class _Transaction:
    """One transfer or chain of a batch, with its packed rows and the groups of its accounts."""

    __slots__ = ("packed", "rows", "sides", "started_s")

    def __init__(self, rows: range, packed: bytes, sides: tuple[LegGroups, ...]) -> None:
        self.rows, self.packed, self.sides, self.started_s = rows, packed, sides, 0.0


def split_by_groups(chains: Iterable[range], sides: Sides) -> dict[frozenset[int], list[range]]:
    """Divide transactions, given as ranges of a batch's rows, by the groups that they touch."""
    groups, chains_by_groups = sides.reshape(-1).data, dict[frozenset[int], list[range]]()
    for rows in chains:
        chains_by_groups.setdefault(frozenset(groups[2 * rows.start : 2 * rows.stop]), []).append(rows)
    return chains_by_groups


class TransactionPoster:
    """Posts some transactions of one batch that all have the same groups. Call `post` only once."""

    def __init__(
        self,
        context: BatchContext,
        recent: RecentIds | None,
        progress: RoundProgress = NO_PROGRESS,
        *,
        is_redirected: bool = False,
    ) -> None:
        """`is_redirected` marks local transfers for which their group has named another coordinator."""
        self._context, self._posting, self._recent, self._is_redirected = (
            context,
            context.posting,
            recent,
            is_redirected,
        )
        self._resume, self._coordinators, _ = progress
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._waiting, self._tasks = deque[_Transaction](), set[asyncio.Task[None]]()
        self._repeats: dict[bytes, list[_Transaction]] = {}
        """The transactions that wait for an earlier one with the same id."""
        self._doubted: list[tuple[_Transaction, TransactionDriver]] = []
        self._running_count, self._is_starting = 0, False

    async def post(self, chains: Iterable[range]) -> None:
        """Give each transaction an outcome or a fault, or report its stale route."""
        transfers, sides, ids = self._context.transfers, self._context.sides.tobytes(), set[bytes]()
        for rows in chains:
            packed = transfers[rows.start : rows.stop].tobytes()
            transaction = _Transaction(rows, packed, unpack_sides(sides[4 * rows.start : 4 * rows.stop]))
            (self._repeats.setdefault(packed[:16], []) if packed[:16] in ids else self._waiting).append(transaction)
            ids.add(packed[:16])
        try:
            self._start_waiting(0.0)
            await self._ended
        except asyncio.CancelledError:
            self._context.origin.is_cancelled = True
            raise
        finally:
            for task in self._tasks:
                task.cancel()

    def _start_waiting(self, duration_s: float) -> None:
        """Fill the free places, unless the latest transaction's duration shows that no other could finish in time."""
        if self._is_starting or self._ended.done():
            return
        self._is_starting, now_s = True, self._loop.time()
        while self._waiting and self._running_count < RUNNING_MAX:
            transaction = self._waiting.popleft()
            transaction.started_s = now_s
            self._running_count += 1
            if duration_s and now_s + 2 * duration_s >= self._context.deadline_s:
                self._fail(transaction, _NO_TIME_LEFT)
            else:
                self._start(transaction)
        self._is_starting = False
        if not self._running_count and not self._ended.done():
            self._ended.set_result(None)

    def _start(self, transaction: _Transaction) -> None:
        packed, sides = transaction.packed, transaction.sides
        if self._resume is not None:
            plan = TransactionPlan(sides, self._coordinators.get(transaction.rows.start, sides[-1].credit))
            first_group = sides[-1].credit if packed[KIND_BYTE] == Kind.REVERSE else None
            own: PlannedTransaction | None = build_transaction(packed, plan, first_group)
        else:
            needs_session = self._is_redirected or may_have_other_payees(self._context)
            own = None if needs_session else plan_from_rows(packed, sides)
        if own is None or may_have_earlier_route(self._context, own):
            self._spawn(transaction, self._plan_and_drive(transaction))
            return
        driver = build_driver(self._context, own)
        driver.doubts_route = len(transaction.rows) == 1
        if self._resume is not None:
            self._resume(driver, transaction.rows.start)
        driver.start(partial(self._on_end, transaction))

    def _on_end(self, transaction: _Transaction, driver: TransactionDriver, ending: Ending) -> None:
        try:
            if self._ended.done():
                return
            if isinstance(ending, Exception):
                self._recover(transaction, driver, ending)
            else:
                self._report(transaction, driver, ending)
        except Exception as error:  # The lane that called back must keep serving other calls.
            self._ended.set_exception(error)

    def _recover(self, transaction: _Transaction, driver: TransactionDriver, error: Exception) -> None:
        """Continue a transaction whose driver has stopped without a decision."""
        if driver.may_be_on_record:
            self._posting.mark_logged(transaction.rows)
        if isinstance(error, RouteDoubted):
            self._doubted.append((transaction, driver))
            if len(self._doubted) == 1:
                self._spawn(transaction, self._check_routes())
        elif isinstance(error, PlanWithdrawn) and needs_other_legs(driver):
            self._posting.store_withdrawal(transaction.rows)
            self._end(transaction)
        elif isinstance(error, OriginalElsewhere | PlanWithdrawn | BucketUnderfunded):
            self._posting.has_retried_chain |= isinstance(error, PlanWithdrawn)
            original = error.transaction if isinstance(error, OriginalElsewhere) else None
            self._spawn(transaction, self._plan_and_drive(transaction, driver.replayed, original))
        elif isinstance(error, CallFailed):
            self._fail(transaction, error.fault)
        else:
            raise error

    async def _plan_and_drive(
        self, transaction: _Transaction, replayed: bool | None = None, original: PlannedTransaction | None = None
    ) -> None:
        planner = self._create_planner(transaction)
        if original is not None:
            planner.record_originals(original)
        session = PlanningSession(self._context, self._recent, transaction.rows, planner)
        if (decided := await session.drive(is_redirected=self._is_redirected, replayed=replayed)) is None:
            self._end(transaction)
        else:
            self._report(transaction, *decided)

    def _create_planner(self, transaction: _Transaction) -> TransactionPlanner:
        context, rows = self._context, transaction.rows
        if len(rows) == 1 or context.routed_by_map is None or not context.routed_by_map[rows.start]:
            return TransactionPlanner(transaction.packed, transaction.sides)
        homes = locate_homes(context.transfers[rows], context.network.placement)[0]
        return TransactionPlanner(transaction.packed, unpack_sides(homes.tobytes()), transaction.sides[0].debit)

    async def _check_routes(self) -> None:
        """Mark transfers as stale if a recent account split explains why their participants miss their originals.

        After a split, an original may have run entirely in the coordinator. The participant's refusal would then be
        wrong, and must not reach the coordinator. A chain is always stale, because a group has reported the split.
        """
        doubted, self._doubted, network = self._doubted, [], self._context.network
        transfers = self._context.transfers[[row for transaction, _ in doubted for row in transaction.rows]]
        try:
            newest_map = await network.splits.fetch_map(list_accounts(transfers), self._context.deadline_s)
        except CallFailed as error:
            for transaction, driver in doubted:
                self._fail(transaction, driver.mark_in_doubt(error).fault)
            return
        for transaction, driver in doubted:
            if len(transaction.rows) == 1 and (
                newest_map is network.splits.map
                or newest_map.has_none_of(list_accounts(self._context.transfers[transaction.rows]))
            ):
                driver.start(partial(self._on_end, transaction))
            else:
                self._posting.report(Event.STALE_ROUTE, np.array(transaction.rows))
                self._posting.newly_logged.update(transaction.rows if driver.replayed is False else ())
                self._end(transaction)

    def _report(self, transaction: _Transaction, driver: TransactionDriver, decision: TransactionState) -> None:
        self._posting.note_log_indexes(driver.log_indexes)
        if self._repeats and decision.transaction.leg_count > SHORT_CHAIN_LEGS_MAX:
            self._refuse_repeats(transaction, driver, decision)
        self._store(transaction, driver.own, decision, is_replay=bool(driver.replayed))

    def _refuse_repeats(self, first: _Transaction, driver: TransactionDriver, owner: TransactionState) -> None:
        """End the different transactions that repeat an id which one of their groups has logged for a long chain."""
        chain, repeated_id, groups = owner.transaction, first.packed[:16], set[int]().union(*first.sides)
        has_chain = any(logged.transaction is chain and group in groups for group, logged in driver.states.items())
        if not has_chain or repeated_id not in leg_ids(chain) or is_conflict(owner.reason):
            return
        chain_rows = read_caller_rows(chain)
        # Comparing a transaction with a resolved plan would examine every leg.
        owner = owner._replace(transaction=build_transaction(chain.rows, chain.plan._replace(resolved=())))
        for repeat in self._repeats.pop(repeated_id, ()):
            if repeat.packed == chain_rows:
                self._waiting.append(repeat)
            else:
                self._running_count += 1
                repeat.started_s, plan = first.started_s, TransactionPlan(repeat.sides, repeat.sides[-1].credit)
                self._store(repeat, build_transaction(repeat.packed, plan), owner, is_replay=False)

    def _store(
        self, transaction: _Transaction, own: PlannedTransaction, decision: TransactionState, *, is_replay: bool
    ) -> None:
        if is_conflicting_chain(own, decision):
            self._spawn(transaction, self._refuse_chain(transaction, own, decision))
        elif decision.leg and decision.reason == Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN and own.leg_count > 1:
            self._spawn(transaction, self._report_reused_legs(transaction, own, decision, is_replay=is_replay))
        else:
            self._posting.store_decision(transaction.rows.start, own, decision, is_replay=is_replay)
            self._end(transaction)

    async def _report_reused_legs(
        self, transaction: _Transaction, own: PlannedTransaction, decision: TransactionState, *, is_replay: bool
    ) -> None:
        self._posting.mark_logged(transaction.rows)
        conflicts = await name_reused_legs(self._context, transaction.rows)
        self._posting.store_decision(transaction.rows.start, own, decision, is_replay=is_replay)
        for row, conflict in conflicts.items():
            self._posting.results[row] = NO_POSITION, 0, conflict, 0, decision.transaction.coordinator
        self._end(transaction)

    async def _refuse_chain(self, transaction: _Transaction, own: PlannedTransaction, owner: TransactionState) -> None:
        self._posting.mark_logged(transaction.rows)  # Other groups may have prepared and released the chain.
        owner = await find_first_owner(self._context, transaction.rows, own, owner)
        await refuse_conflicting_chain(self._context, transaction.rows.start, own, owner)
        self._end(transaction)

    def _fail(self, transaction: _Transaction, fault: Fault) -> None:
        self._posting.fail(np.array(transaction.rows), fault)
        self._end(transaction)

    def _end(self, transaction: _Transaction) -> None:
        self._running_count -= 1
        if self._repeats:
            self._waiting += self._repeats.pop(transaction.packed[:16], ())
        if self._waiting or not self._running_count:
            self._start_waiting(self._loop.time() - transaction.started_s)

    def _spawn(self, transaction: _Transaction, work: Coroutine[Any, Any, None]) -> None:
        """Continue a transaction in a task, which either ends it or raises `CallFailed`."""
        self._tasks.add(task := self._loop.create_task(work))
        task.add_done_callback(partial(self._end_task, transaction))

    def _end_task(self, transaction: _Transaction, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            self._ended.cancel()
        elif isinstance(error := task.exception(), CallFailed):
            self._fail(transaction, error.fault)
        elif error is not None and not self._ended.done():
            self._ended.set_exception(error)
