"""The local posting path, for transfers and chains that run entirely in one group.

It also handles the rows that the group could not decide because a bucket of a split account is missing or underfunded.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import LegGroups, PlanFault, PlannedTransaction, plan_in_one_group
from engine.core.outcomes import Outcome
from engine.core.records import LINKED_BIT, Words
from engine.rpc.faults import CallFailed, Reason, outcome_unknown
from router.cross_group.background_work import run_past_deadline
from router.cross_group.batch_results import BatchResults
from router.cross_group.classify import RowIndexes
from router.cross_group.general_driver import BucketUnderfunded, GeneralDriver, OriginalElsewhere, plan_fault_to_error
from router.cross_group.network import BatchContext
from router.cross_group.shortfall_retry import (
    OUT_OF_REACH,
    REQUEST_ROWS_MAX,
    ShortUnits,
    Unit,
    refuse_alone,
    unit_of,
    units_of,
)
from router.cross_group.waiting_rows import WaitingRows, join_waiting_payments
from router.funding.funds import Ruling, Verdict
from router.funding.required_amount import balanced, legs_of

MISSING_BUCKET_ATTEMPTS_MAX: Final = 4
"""The maximum number of attempts to post transfers to a group that keeps reporting a missing split-account bucket."""
ORIGINAL_CHANGING: Final = outcome_unknown(
    "the original transfer of this chain is being changed by another request; retry with the same ids"
)

RedirectChains = Callable[[Sequence[RowIndexes]], Awaitable[None]]
"""A function that posts chains across groups after a group reported that they have another coordinator.

Each chain is given by the batch indexes of its legs.
"""
FundBuckets = Callable[[int, list[Unit], RowIndexes], Awaitable[None]]
"""A function that finishes transfers and chains for which a group's bucket of a split account had too little money.

It then posts the transfers that wait behind them, given by batch index. Each ends with an outcome or a fault.
"""
PostAtHomeGroups = Callable[[int, RowIndexes], Awaitable[None]]
"""A function that posts a group's balancing transfer in its accounts' home groups. It raises `CallFailed`."""


class LocalDriver:
    """Posts those transfers and chains of a batch that run entirely in one group, without two-phase commit."""

    def __init__(
        self,
        context: BatchContext,
        answers: BatchResults,
        redirect: RedirectChains,
        relieve: FundBuckets,
        at_homes: PostAtHomeGroups,
    ) -> None:
        """Create the driver for one batch. The callbacks take over the transfers that a group cannot decide alone."""
        self._context, self.results, self._redirect, self._fund_buckets = context, answers, redirect, relieve
        self._post_at_homes = at_homes

    @property
    def is_tentative(self) -> bool:
        """Whether the driver defers every transfer that its group does not accept at once."""
        return self._context.is_tentative

    async def post(self, group: int, rows: RowIndexes) -> None:
        """Post transfers to `group`, and fund its split-account buckets where necessary, until each has a result."""
        underfunded_units, waiting_rows = await self._post(group, rows)
        if underfunded_units:
            await self._fund_buckets(group, underfunded_units, waiting_rows)

    async def post_chain(self, rows: RowIndexes, own: PlannedTransaction) -> bool:
        """Post one chain to its only group, and return whether that group reported a different coordinator."""
        group, context = own.coordinator, self._context
        response = await context.network.post_local(
            group, context.transfers[rows], context.deadline_s, self.split_epoch(rows), False
        )
        undecided_rows = self.results.store_local(group, rows, response)
        if undecided_rows.underfunded.any():
            await self._fund_buckets(group, self._underfunded_units(rows, undecided_rows.underfunded), rows[:0])
        return bool(undecided_rows.elsewhere.any())

    async def fund_and_post(
        self, group: int, units: list[Unit], waiting: WaitingRows, deadline_s: float
    ) -> "asyncio.Task[None] | None":
        """Move money into the group's split-account buckets for these transfers and chains, and post them again.

        The waiting transfers are posted afterwards. Returns the task that is still running at the deadline, or None.
        """
        return await run_past_deadline(self._fund_in_order(group, units, waiting), deadline_s)

    async def _fund_in_order(self, group: int, units: list[Unit], waiting: WaitingRows) -> None:
        splits, fail = self._context.network.splits, self.results.fail_with_error
        apply_decisions = partial(self._apply_funding_decisions, group)
        shortfall_retry = ShortUnits(
            group, splits.funds, splits.read_remaining, self._post_again, apply_decisions, fail
        )
        transfers = self._context.transfers
        while units:
            is_in_order = bool(len(waiting.rows))
            units, waiting_rows = join_waiting_payments(transfers, units, waiting)
            await shortfall_retry.settle(units, self._context.deadline_s, is_in_order=is_in_order)
            if not len(waiting_rows) or self.results.fail_behind(
                waiting_rows, np.concatenate([unit.rows for unit in units])
            ):
                return
            units, waiting_rows = await self._post(group, waiting_rows)
            waiting = WaitingRows(waiting_rows, self.results.is_held_back(np.arange(len(transfers))))

    async def _post(self, group: int, rows: RowIndexes) -> tuple[list[Unit], RowIndexes]:
        """Post transfers to one group.

        Returns the transfers and chains for which a split-account bucket was underfunded, and the indexes of the
        transfers that must wait for them.
        """
        pending_rows, context = rows, self._context
        for _ in range(MISSING_BUCKET_ATTEMPTS_MAX):
            try:
                response = await context.network.post_local(
                    group,
                    self.select_transfers(pending_rows),
                    context.deadline_s,
                    self.split_epoch(pending_rows),
                    self.is_tentative,
                )
            except CallFailed as error:
                self.results.fail(pending_rows, error.fault)
                break
            if self.results.store_if_all_decided(group, pending_rows, response):
                break
            undecided_rows = self.results.store_local(group, pending_rows, response)
            if self.is_tentative:
                is_undecided = undecided_rows.elsewhere | undecided_rows.underfunded
                self.results.defer(
                    np.concatenate([pending_rows[is_undecided], undecided_rows.waiting, undecided_rows.missing_bucket])
                )
                break
            await self._redirect(_select_chains(context.transfers, pending_rows, undecided_rows.elsewhere))
            underfunded_units = self._underfunded_units(pending_rows, undecided_rows.underfunded)
            waiting_rows, missing_rows = undecided_rows.waiting, undecided_rows.missing_bucket
            failed_rows = np.setdiff1d(pending_rows[[fault.item or 0 for fault in response.faults]], missing_rows)
            if self.results.fail_behind(waiting_rows, failed_rows):
                waiting_rows = waiting_rows[:0]
            has_created_buckets = bool(len(missing_rows)) and await self._create_missing_buckets(group, missing_rows)
            pending_rows = np.union1d(waiting_rows, missing_rows) if has_created_buckets else waiting_rows
            if underfunded_units or not len(pending_rows):
                return underfunded_units, pending_rows
        return [], rows[:0]

    async def _post_again(self, group: int, units: Sequence[Unit], _: float) -> list[Unit]:
        rows = np.sort(np.concatenate([unit.rows for unit in units]))
        tries = {int(unit.rows[0]): unit.tries for unit in units}
        underfunded_units, waiting_rows = await self._post(group, rows)
        for unit in underfunded_units:
            unit.tries = tries[int(unit.rows[0])]
        still_waiting = set(waiting_rows.tolist())
        return underfunded_units + [unit for unit in units if int(unit.rows[0]) in still_waiting]

    def select_transfers(self, rows: RowIndexes) -> Words:
        """Return the batch's transfers at the indexes `rows`, shape (n, 16). The caller must not modify them."""
        transfers = self._context.transfers
        return transfers if len(rows) == len(transfers) else transfers.take(rows, axis=0)

    def split_epoch(self, rows: RowIndexes) -> int:
        """Return the epoch (version) of the map of split accounts if it routed any of these transfers, and
        otherwise 0.
        """
        by_map = self._context.routed_by_map
        is_routed_by_map = by_map is not None and bool(by_map[rows].any())
        return self._context.network.splits.map.epoch if is_routed_by_map else 0

    async def _create_missing_buckets(self, group: int, rows: RowIndexes) -> bool:
        """Create the split-account buckets that `group` is missing for these transfers.

        On failure, give the transfers a fault and return False.
        """
        splits, transfers = self._context.network.splits, self._context.transfers
        accounts = {transfers[row, word : word + 2].tobytes() for row in rows.tolist() for word in (2, 4)}
        try:
            split_accounts = [account for account in sorted(accounts) if account in splits.map]
            await splits.ensure_buckets(group, split_accounts, self._context.deadline_s)
        except CallFailed as error:
            self.results.fail(rows, error.fault)
            return False
        return True

    # ---- Underfunded buckets ----

    def _underfunded_units(self, rows: RowIndexes, is_underfunded: npt.NDArray[np.bool_]) -> list[Unit]:
        """Return the transfers and chains among `rows` that the mask marks as having hit an underfunded bucket."""
        transfers = self._context.transfers
        return units_of(transfers, _select_chains(transfers, rows, is_underfunded), self.results.results)

    async def _apply_funding_decisions(
        self, group: int, units: Sequence[Unit], verdicts: Sequence[Ruling]
    ) -> list[Unit]:
        """Have `group` refuse each underfunded transfer or chain, or post it with the amount measured across all
        buckets.

        `verdicts` holds the decision for each entry of `units`. Returns the entries that are still underfunded. `group`
        is used instead of the current placement, because a commit, release or reversal runs where its original transfer
        ran.
        """
        single_refusals = [
            unit
            for unit, decision in zip(units, verdicts, strict=True)
            if decision.verdict is Verdict.REFUSE and len(unit.rows) == 1
        ]
        chunks = [
            single_refusals[start_index : start_index + REQUEST_ROWS_MAX]
            for start_index in range(0, len(single_refusals), REQUEST_ROWS_MAX)
        ]
        finished_rows = set[int]().union(
            *await asyncio.gather(*(self._refuse_together(group, chunk) for chunk in chunks))
        )
        remaining_units = await asyncio.gather(
            *(
                self._apply_funding_decision(group, unit, decision)
                for unit, decision in zip(units, verdicts, strict=True)
                if int(unit.rows[0]) not in finished_rows
            )
        )
        return [unit for unit in remaining_units if unit is not None]

    async def _refuse_together(self, group: int, units: Sequence[Unit]) -> set[int]:
        """Have a group refuse several unlinked transfers in one request, and return the indexes of those that are
        finished.
        """
        rows, context, batch_results = np.concatenate([unit.rows for unit in units]), self._context, self.results
        reasons = np.array([unit.reason for unit in units], np.uint16)
        try:
            sender = context.network.sender_of(group)
            refusals = await refuse_alone(context.transfers[rows], reasons, sender, context.sent_as, context.deadline_s)
        except CallFailed as error:
            batch_results.fail(rows, error.fault)
            return set(rows.tolist())
        finished_rows = rows[refusals.answered]
        batch_results.results[finished_rows] = refusals.results[refusals.answered]
        batch_results.note_log_index(sender.group, refusals.log_index)
        return set(finished_rows.tolist())

    async def _apply_funding_decision(self, group: int, unit: Unit, decision: Ruling) -> Unit | None:
        rows, context = unit.rows, self._context
        transaction = plan_in_one_group(context.transfers[rows].tobytes(), [LegGroups(group, group)] * len(rows))
        try:
            if decision.verdict is Verdict.OUT_OF_REACH or (decision.keeps and self._balances_two_splits(rows)):
                await self._post_at_homes(group, rows)
                return None
            if isinstance(transaction, PlanFault):
                raise CallFailed(plan_fault_to_error(transaction))
            driver = GeneralDriver(transaction, context.network.sender_of, context.sent_as, context.deadline_ns)
            if decision.verdict is Verdict.MOVE:
                driver.measured[group] = unit.reason, decision
            else:
                await driver.refuse(transaction, Outcome(unit.reason), unit.leg, context.deadline_s)
            self.results.store_general(rows, driver, await driver.drive_to_decision(context.deadline_s), replayed=False)
        except BucketUnderfunded as error:
            return unit_of(context.transfers, rows, error.leg, error.reason, unit.tries + 1)
        except OriginalElsewhere:
            self.results.fail(rows, ORIGINAL_CHANGING)
        except CallFailed as call_error:
            is_too_new = decision.verdict is not Verdict.REFUSE and call_error.fault.reason == Reason.STEPS_UNREADABLE
            self.results.fail(rows, OUT_OF_REACH if is_too_new else call_error.fault)
        return None

    def _balances_two_splits(self, rows: RowIndexes) -> bool:
        """Return whether a balancing transfer's amount depends on the balances of two split accounts.

        Both buckets might then need to retain an amount, and a two-phase commit step can express that for only one
        bucket.
        """
        (leg,) = legs_of(self._context.transfers[rows].tobytes())
        return sum(draw.account in self._context.network.splits.map for draw in balanced(leg)) > 1


def _select_chains(transfers: Words, rows: RowIndexes, wanted: npt.NDArray[np.bool_]) -> list[RowIndexes]:
    """Return the batch indexes of each chain that has a leg selected by the mask `wanted`."""
    if not wanted.any():
        return []
    is_linked = (transfers[rows, 15] & LINKED_BIT) != 0
    starts = np.flatnonzero(np.concatenate(([True], ~is_linked[:-1])))
    is_chosen = np.logical_or.reduceat(wanted, starts)
    ends = np.append(starts[1:], len(rows))
    return [rows[starts[index] : ends[index]] for index in np.flatnonzero(is_chosen).tolist()]
