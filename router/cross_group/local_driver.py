"""Posting what lies in one group whole, and what its buckets of split accounts are short for."""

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
"""How often rows are posted again for buckets that their group lacks."""
CHANGING: Final = fate_unknown("what this chain follows is changing at this moment; ask again with its ids")

Redirect = Callable[[Sequence[Rows]], Awaitable[None]]
"""Drives chains, each by its rows, that a group said another one decides."""
Relieve = Callable[[int, list[Unit]], Awaitable[None]]
"""Gives units an outcome, or a fault, that a group's buckets were short for."""
AtHomes = Callable[[int, Rows], Awaitable[None]]
"""Posts a balancing transfer of a group at its accounts' homes; raises `CallFailed`."""


class LocalPosts:
    """Posts rows of one batch that lie in one group whole."""

    def __init__(
        self, errand: Errand, answers: BatchAnswers, redirect: Redirect, relieve: Relieve, at_homes: AtHomes
    ) -> None:
        """One per batch."""
        self._errand, self._answers, self._redirect, self._relieve = errand, answers, redirect, relieve
        self._at_homes = at_homes

    async def post(self, group: int, rows: Rows) -> None:
        """Post rows until each has its answer."""
        short = await self._post(group, rows)
        if short:
            await self._relieve(group, short)

    async def drive(self, rows: Rows, own: Chain) -> bool:
        """Let one group log a chain that lies in it whole; return whether it sent it elsewhere."""
        group, errand = own.decider, self._errand
        found = await errand.network.post_local(group, errand.words[rows], errand.deadline_s, self._epoch(rows))
        taken = self._answers.take_local(group, rows, found)
        if taken.short.any():
            await self._relieve(group, self._units(rows, taken.short))
        return bool(taken.elsewhere.any())

    async def settle(self, group: int, units: list[Unit], deadline_s: float) -> "asyncio.Task[None] | None":
        """Have money brought for units of one group; see `ShortUnits.settle`."""
        splits, fail = self._errand.network.splits, self._answers.fail_all
        end = partial(self._end_short, group)
        short = ShortUnits(group, splits.funds, splits.read_rests, self._post_again, end, fail)
        return await short.settle(units, deadline_s)

    async def _post(self, group: int, rows: Rows) -> list[Unit]:
        """Post rows; return the units that a bucket was short for."""
        missing, shorts, errand = rows, list[Unit](), self._errand
        for _ in range(BUCKETS_MADE_MAX):
            try:
                found = await errand.network.post_local(
                    group, errand.words[missing], errand.deadline_s, self._epoch(missing)
                )
            except CallFailed as failed:
                self._answers.fail(missing, failed.fault)
                break
            if self._answers.take_decided(group, missing, found):
                break
            taken = self._answers.take_local(group, missing, found)
            await self._redirect(_chains(errand.words, missing, taken.elsewhere))
            shorts += self._units(missing, taken.short)
            missing = taken.missing
            if not len(missing) or not await self._made(group, missing):
                break
        return shorts

    async def _post_again(self, group: int, units: Sequence[Unit], _: float) -> list[Unit]:
        rows = np.sort(np.concatenate([unit.rows for unit in units]))
        tries = {int(unit.rows[0]): unit.tries for unit in units}
        short = await self._post(group, rows)
        for unit in short:
            unit.tries = tries[int(unit.rows[0])]
        return short

    def _epoch(self, rows: Rows) -> int:
        """Return the map's newest epoch if it placed some of these rows."""
        by_map = self._errand.by_map
        placed = by_map is not None and bool(by_map[rows].any())
        return self._errand.network.splits.map.epoch if placed else 0

    async def _made(self, group: int, rows: Rows) -> bool:
        """Let a group have the buckets that it lacks for these rows; False: they have a fault."""
        splits, words = self._errand.network.splits, self._errand.words
        accounts = {words[row, at : at + 2].tobytes() for row in rows.tolist() for at in (2, 4)}
        try:
            wanted = [one for one in sorted(accounts) if one in splits.map]
            await splits.complete(group, wanted, self._errand.deadline_s)
        except CallFailed as failed:
            self._answers.fail(rows, failed.fault)
            return False
        return True

    # ---- buckets that are short ----

    def _units(self, rows: Rows, short: npt.NDArray[np.bool_]) -> list[Unit]:
        """Return the units of these rows that a bucket was short for."""
        words = self._errand.words
        return units_of(words, _chains(words, rows, short), self._answers.results)

    async def _end_short(self, group: int, units: Sequence[Unit], verdicts: Sequence[Ruling]) -> list[Unit]:
        """Have units refused, or moved, by the one group that they lie in; return those that are short still. What
        follows a transfer lies where that one does, wherever this router would place its accounts."""
        alike = [
            unit
            for unit, ruling in zip(units, verdicts, strict=True)
            if ruling.verdict is Verdict.REFUSE and len(unit.rows) == 1
        ]
        cuts = [alike[first : first + REQUEST_ROWS_MAX] for first in range(0, len(alike), REQUEST_ROWS_MAX)]
        done = set[int]().union(*await asyncio.gather(*(self._refuse_alike(group, cut) for cut in cuts)))
        ended = await asyncio.gather(
            *(
                self._end_one(group, unit, ruling)
                for unit, ruling in zip(units, verdicts, strict=True)
                if int(unit.rows[0]) not in done
            )
        )
        return [unit for unit in ended if unit is not None]

    async def _refuse_alike(self, group: int, units: Sequence[Unit]) -> set[int]:
        """Have single transfers of one group refused together; return the rows that are done with."""
        rows, errand, answers = np.concatenate([unit.rows for unit in units]), self._errand, self._answers
        reasons = np.array([unit.reason for unit in units], np.uint16)
        try:
            sender = errand.network.sender_of(group)
            refused = await refuse_alone(errand.words[rows], reasons, sender, errand.sent_as, errand.deadline_s)
        except CallFailed as failed:
            answers.fail(rows, failed.fault)
            return set(rows.tolist())
        done = rows[refused.answered]
        answers.results[done] = refused.results[refused.answered]
        answers.note_log_index(sender.group, refused.log_index)
        return set(done.tolist())

    async def _end_one(self, group: int, unit: Unit, ruling: Ruling) -> Unit | None:
        rows, errand = unit.rows, self._errand
        own = lay_out_alone(errand.words[rows].tobytes(), [Side(group, group)] * len(rows))
        try:
            if ruling.verdict is Verdict.OUT_OF_REACH or (ruling.keeps and self._balances_two_splits(rows)):
                await self._at_homes(group, rows)
                return None
            if isinstance(own, ChainFault):
                raise CallFailed(chain_fault(own))
            driven = IndividualChain(own, errand.network.sender_of, errand.sent_as, errand.deadline_ns)
            if ruling.verdict is Verdict.MOVE:
                driven.measured[group] = unit.reason, ruling
            else:
                await driven.refuse(own, Outcome(unit.reason), unit.leg, errand.deadline_s)
            self._answers.take_individual(rows, driven, await driven.until_answered(errand.deadline_s), replayed=False)
        except ShortAt as short:
            return unit_of(errand.words, rows, short.leg, short.reason, unit.tries + 1)
        except OriginalElsewhere:
            self._answers.fail(rows, CHANGING)
        except CallFailed as failed:
            is_too_new = ruling.verdict is not Verdict.REFUSE and failed.fault.reason == Reason.STEPS_UNREADABLE
            self._answers.fail(rows, OUT_OF_REACH if is_too_new else failed.fault)
        return None

    def _balances_two_splits(self, rows: Rows) -> bool:
        """Whether two buckets may have to keep something: one step says that of one."""
        (leg,) = legs_of(self._errand.words[rows].tobytes())
        return sum(draw.account in self._errand.network.splits.map for draw in balanced(leg)) > 1


def _chains(words: Words, rows: Rows, wanted: npt.NDArray[np.bool_]) -> list[Rows]:
    """Return the rows of each chain of which a row is wanted."""
    if not wanted.any():
        return []
    linked = (words[rows, 15] & LINKED_BIT) != 0
    starts = np.flatnonzero(np.concatenate(([True], ~linked[:-1])))
    chosen = np.logical_or.reduceat(wanted, starts)
    ends = np.append(starts[1:], len(rows))
    return [rows[starts[at] : ends[at]] for at in np.flatnonzero(chosen).tolist()]
