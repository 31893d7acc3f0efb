"""The local posting path, for transfers and chains that run entirely in one group.

It also handles the rows that the group could not decide because a bucket of a split account is missing or underfunded.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import Chain, ChainFault, Side, lay_out_alone
from engine.core.outcomes import Outcome
from engine.core.records import LINKED_BIT, Words
from engine.rpc.faults import CallFailed, Reason, fate_unknown
from router.cross_group.batch_results import BatchAnswers
from router.cross_group.classify import Rows
from router.cross_group.general_driver import IndividualChain, OriginalElsewhere, ShortAt, chain_fault
from router.cross_group.network import Errand
from router.split.funds import Ruling, Verdict
from router.split.required_amount import balanced, legs_of
from router.split.shortfall_retry import (
    OUT_OF_REACH,
    REQUEST_ROWS_MAX,
    ShortUnits,
    Unit,
    refuse_alone,
    unit_of,
    units_of,
)

BUCKETS_MADE_MAX: Final = 4
"""The maximum number of attempts to post rows to a group that keeps reporting missing buckets."""
CHANGING: Final = fate_unknown(
    "the original transfer of this chain is being changed by another request; retry with the same ids"
)

Redirect = Callable[[Sequence[Rows]], Awaitable[None]]
"""A function that drives chains, given by their rows, after a group reported that they have another coordinator."""
Relieve = Callable[[int, list[Unit]], Awaitable[None]]
"""A function that gives an outcome or a fault to transfers and chains for which a group's bucket was underfunded."""
AtHomes = Callable[[int, Rows], Awaitable[None]]
"""A function that posts a group's balancing transfer in its accounts' home groups. It raises `CallFailed`."""


class LocalPosts:
    """Posts the rows of one batch that run entirely in one group."""

    def __init__(
        self, errand: Errand, answers: BatchAnswers, redirect: Redirect, relieve: Relieve, at_homes: AtHomes
    ) -> None:
        """Create the driver for one batch. The callbacks take over the rows that a group cannot decide alone."""
        self._errand, self._answers, self._redirect, self._relieve = errand, answers, redirect, relieve
        self._at_homes = at_homes

    async def post(self, group: int, rows: Rows) -> None:
        """Post rows to `group`, and fund buckets where necessary, until each row has a result."""
        underfunded = await self._post(group, rows)
        if underfunded:
            await self._relieve(group, underfunded)

    async def drive(self, rows: Rows, own: Chain) -> bool:
        """Post one chain to its only group, and return whether that group reported a different coordinator."""
        group, context = own.decider, self._errand
        response = await context.network.post_local(group, context.words[rows], context.deadline_s, self._epoch(rows))
        undecided = self._answers.take_local(group, rows, response)
        if undecided.short.any():
            await self._relieve(group, self._units(rows, undecided.short))
        return bool(undecided.elsewhere.any())

    async def settle(self, group: int, units: list[Unit], deadline_s: float) -> "asyncio.Task[None] | None":
        """Fund the group's buckets for `units` and post them again. See `ShortUnits.settle` for the return value."""
        splits, fail = self._errand.network.splits, self._answers.fail_all
        end = partial(self._end_short, group)
        underfunded = ShortUnits(group, splits.funds, splits.read_rests, self._post_again, end, fail)
        return await underfunded.settle(units, deadline_s)

    async def _post(self, group: int, rows: Rows) -> list[Unit]:
        """Post rows, and return the transfers and chains for which a bucket was underfunded."""
        pending, underfunded_units, context = rows, list[Unit](), self._errand
        for _ in range(BUCKETS_MADE_MAX):
            try:
                response = await context.network.post_local(
                    group, context.words[pending], context.deadline_s, self._epoch(pending)
                )
            except CallFailed as failed:
                self._answers.fail(pending, failed.fault)
                break
            if self._answers.take_decided(group, pending, response):
                break
            undecided = self._answers.take_local(group, pending, response)
            await self._redirect(_chains(context.words, pending, undecided.elsewhere))
            underfunded_units += self._units(pending, undecided.short)
            pending = undecided.missing
            if not len(pending) or not await self._made(group, pending):
                break
        return underfunded_units

    async def _post_again(self, group: int, units: Sequence[Unit], _: float) -> list[Unit]:
        rows = np.sort(np.concatenate([unit.rows for unit in units]))
        tries = {int(unit.rows[0]): unit.tries for unit in units}
        underfunded = await self._post(group, rows)
        for unit in underfunded:
            unit.tries = tries[int(unit.rows[0])]
        return underfunded

    def _epoch(self, rows: Rows) -> int:
        """Return the split map's epoch if the map routed any of these rows, and otherwise 0."""
        by_map = self._errand.by_map
        placed = by_map is not None and bool(by_map[rows].any())
        return self._errand.network.splits.map.epoch if placed else 0

    async def _made(self, group: int, rows: Rows) -> bool:
        """Create the buckets that `group` is missing for these rows.

        On failure, give the rows a fault and return False.
        """
        splits, transfers = self._errand.network.splits, self._errand.words
        accounts = {transfers[row, word : word + 2].tobytes() for row in rows.tolist() for word in (2, 4)}
        try:
            split_accounts = [account for account in sorted(accounts) if account in splits.map]
            await splits.complete(group, split_accounts, self._errand.deadline_s)
        except CallFailed as failed:
            self._answers.fail(rows, failed.fault)
            return False
        return True

    # ---- Underfunded buckets ----

    def _units(self, rows: Rows, short: npt.NDArray[np.bool_]) -> list[Unit]:
        """Return the transfers and chains among `rows` that the mask `underfunded` marks."""
        transfers = self._errand.words
        return units_of(transfers, _chains(transfers, rows, short), self._answers.results)

    async def _end_short(self, group: int, units: Sequence[Unit], verdicts: Sequence[Ruling]) -> list[Unit]:
        """Apply the funding decisions: have `group` refuse each unit or post its measured amount.

        Returns the units that are still underfunded. `group` is used instead of the current placement, because a
        dependent transfer runs where its original ran.
        """
        single_refusals = [
            unit
            for unit, ruling in zip(units, verdicts, strict=True)
            if ruling.verdict is Verdict.REFUSE and len(unit.rows) == 1
        ]
        chunks = [
            single_refusals[first : first + REQUEST_ROWS_MAX]
            for first in range(0, len(single_refusals), REQUEST_ROWS_MAX)
        ]
        done = set[int]().union(*await asyncio.gather(*(self._refuse_alike(group, chunk) for chunk in chunks)))
        ended = await asyncio.gather(
            *(
                self._end_one(group, unit, ruling)
                for unit, ruling in zip(units, verdicts, strict=True)
                if int(unit.rows[0]) not in done
            )
        )
        return [unit for unit in ended if unit is not None]

    async def _refuse_alike(self, group: int, units: Sequence[Unit]) -> set[int]:
        """Have a group refuse several single transfers in one request, and return the rows that are finished."""
        rows, context, answers = np.concatenate([unit.rows for unit in units]), self._errand, self._answers
        reasons = np.array([unit.reason for unit in units], np.uint16)
        try:
            sender = context.network.sender_of(group)
            refused = await refuse_alone(context.words[rows], reasons, sender, context.sent_as, context.deadline_s)
        except CallFailed as failed:
            answers.fail(rows, failed.fault)
            return set(rows.tolist())
        done = rows[refused.answered]
        answers.results[done] = refused.results[refused.answered]
        answers.note_log_index(sender.group, refused.log_index)
        return set(done.tolist())

    async def _end_one(self, group: int, unit: Unit, ruling: Ruling) -> Unit | None:
        rows, context = unit.rows, self._errand
        own = lay_out_alone(context.words[rows].tobytes(), [Side(group, group)] * len(rows))
        try:
            if ruling.verdict is Verdict.OUT_OF_REACH or (ruling.keeps and self._balances_two_splits(rows)):
                await self._at_homes(group, rows)
                return None
            if isinstance(own, ChainFault):
                raise CallFailed(chain_fault(own))
            driver = IndividualChain(own, context.network.sender_of, context.sent_as, context.deadline_ns)
            if ruling.verdict is Verdict.MOVE:
                driver.measured[group] = unit.reason, ruling
            else:
                await driver.refuse(own, Outcome(unit.reason), unit.leg, context.deadline_s)
            self._answers.take_individual(rows, driver, await driver.until_answered(context.deadline_s), replayed=False)
        except ShortAt as error:
            return unit_of(context.words, rows, error.leg, error.reason, unit.tries + 1)
        except OriginalElsewhere:
            self._answers.fail(rows, CHANGING)
        except CallFailed as failed:
            is_too_new = ruling.verdict is not Verdict.REFUSE and failed.fault.reason == Reason.STEPS_UNREADABLE
            self._answers.fail(rows, OUT_OF_REACH if is_too_new else failed.fault)
        return None

    def _balances_two_splits(self, rows: Rows) -> bool:
        """Return whether a transfer balances two split accounts.

        Both buckets might then need to retain an amount, and a step can express that for only one bucket.
        """
        (leg,) = legs_of(self._errand.words[rows].tobytes())
        return sum(draw.account in self._errand.network.splits.map for draw in balanced(leg)) > 1


def _chains(words: Words, rows: Rows, wanted: npt.NDArray[np.bool_]) -> list[Rows]:
    """Return the rows of each chain that contains a row selected by the mask `wanted`."""
    if not wanted.any():
        return []
    linked = (words[rows, 15] & LINKED_BIT) != 0
    starts = np.flatnonzero(np.concatenate(([True], ~linked[:-1])))
    chosen = np.logical_or.reduceat(wanted, starts)
    ends = np.append(starts[1:], len(rows))
    return [rows[starts[index] : ends[index]] for index in np.flatnonzero(chosen).tolist()]
