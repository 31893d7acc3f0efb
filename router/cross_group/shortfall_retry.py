"""Retries transfers and chains whose bucket was underfunded, until each has an outcome or a fault.

A *unit* is a single transfer or a chain, as it was sent to one group. All of a caller's underfunded units in one group
are funded together and then posted again in one request.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import RESULT_DTYPE
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.resolved_plan import sum_resolved_amounts
from engine.core.cross_group.states import REFUSED_STATES, Step
from engine.core.cross_group.step_record import build_batched_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, SHORT
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import AMOUNT_ALL, Kind, Words
from engine.core.split.pools import AccountSide
from engine.rpc.faults import CallFailed, Reason, refused
from engine.rpc.steps import StepRequestOptions
from router.cross_group.classify import RowIndexes
from router.cross_group.general_driver import BucketUnderfunded, GeneralDriver
from router.cross_group.network import SplitAccountServices
from router.cross_group.step_sender import Sender
from router.funding.funds import LATER, Funds, Need, Ruling, Verdict, Want, contended
from router.funding.required_amount import (
    NO_RESTS,
    Draw,
    Leg,
    ReadRemainingAmounts,
    Rests,
    Source,
    as_secured,
    balanced,
    draw_of,
    legs_of,
    secured_beside,
    single_wants,
    sources_for,
    spread,
    want_of,
)
from router.split_map import SplitMap

PULLS_MAX: Final = 16
"""How often one unit is asked for again after a pull."""
LATER_PAUSE_S: Final = 0.002
"""Before a unit that waits for others joins the next round."""
_REASONS: Final = {AccountSide.DEBIT: Outcome.INSUFFICIENT_FUNDS, AccountSide.CREDIT: Outcome.CREDIT_LIMIT_EXCEEDED}
OUT_OF_REACH: Final = refused(
    Reason.BALANCING_OUT_OF_REACH,
    "the overdraft of this split account cannot be balanced during an upgrade, nor at once with another split account "
    "of its home, so nothing was posted: read its balance, and post that amount without the flag",
)
IN_ANOTHER_BUCKET: Final = refused(
    Reason.FUNDS_IN_ANOTHER_BUCKET,
    "this chain needs in one bucket of a split account what it frees or pays in at another, so nothing was posted: "
    "post the transfers that bring the money first, and then those that spend it",
)


class Unit:
    """A transfer or chain whose bucket was underfunded, with the account side and the amount that it requires."""

    __slots__ = ("_legs", "draw", "leg", "reason", "rows", "sources", "tries", "want")

    def __init__(
        self, rows: RowIndexes, leg: int, reason: int, draw: Draw, want: Want, tries: int = 0, legs: Sequence[Leg] = ()
    ) -> None:
        """leg: the number of the failing one; reason: how it would be refused; draw, want: what it was short of. legs:
        where `want` may depend on what is left elsewhere."""
        self.rows, self.leg, self.reason, self.draw, self.want, self.tries = rows, leg, reason, draw, want, tries
        self._legs, self.sources = legs, sources_for(legs, draw)

    def look(self, rests: Rests) -> None:
        """Take in what is left of what says how much it moves."""
        if self.sources:
            self.want = want_of(self._legs, self.leg, self.draw, rests)

    def within(self, rests: Rests, ruling: Ruling) -> Ruling:
        """Let what balances both its accounts move no more than the other one has, whatever its bucket here has."""
        most = min((rests[one] for one in self.sources if isinstance(one, Draw)), default=None)
        if most is None or not self.want.is_balancing or most >= self._legs[0].amount:
            return ruling
        return Ruling(Verdict.MOVE, most) if ruling.verdict is Verdict.ASK_AGAIN or not most else ruling


def unit_of(words: Words, rows: RowIndexes, leg: int, reason: int, tries: int = 0) -> Unit:
    """Return the unit of these rows of a batch, shape (n, 16)."""
    legs = legs_of(words[rows].tobytes())
    draw = draw_of(legs[leg], reason)
    return Unit(rows, leg, reason, draw, want_of(legs, leg, draw), tries, legs)


def units_of(words: Words, chains: Sequence[RowIndexes], results: npt.NDArray[np.void]) -> list[Unit]:
    """Return the unit of each chain that a bucket was short for.

    results: of all rows of the batch; of a short one, the position is the failing leg, the timestamp the reason.
    """
    firsts = np.array([chain[0] for chain in chains], np.int64)
    legs, reasons = results["position"][firsts].tolist(), results["timestamp"][firsts].tolist()
    known = single_wants(words[firsts], reasons)
    return [
        unit_of(words, chain, leg, reason) if want is None or len(chain) > 1 else Unit(chain, leg, reason, *want)
        for chain, leg, reason, want in zip(chains, legs, reasons, known, strict=True)
    ]


async def owing_units(
    words: Words, rows: RowIndexes, group: int, splits: SplitAccountServices, deadline_s: float
) -> list[Unit]:
    """Return the units of those balancing transfers of a group that it must not judge by its bucket alone, as other
    buckets may owe what that one has. What it has on record is not among them. Raises `CallFailed`."""
    legs = dict(zip(rows.tolist(), legs_of(words[rows].tobytes()), strict=True))
    draws = {row: [one for one in balanced(leg) if splits.map.can_go_negative(*one)] for row, leg in legs.items()}
    legs = {row: leg for row, leg in legs.items() if draws[row]}
    if not legs:
        return []
    split = {one for leg in legs.values() for one in (leg.debit, leg.credit) if one in splits.map}
    await splits.ensure_buckets(group, sorted(split), deadline_s)
    known = await splits.read_remaining(group, [*{leg.id for leg in legs.values()}], deadline_s)
    units = []
    for row in (row for row, leg in legs.items() if leg.id not in known):
        draw, *others = draws[row]
        if others and not await _gathered(splits.funds, others[0], group, legs[row].amount, deadline_s):
            draw = others[0]
        units.append(unit_of(words, np.array([row]), 0, _REASONS[draw.side]))
    return units


async def _gathered(funds: Funds, draw: Draw, group: int, amount: int, deadline_s: float) -> bool:
    """Have brought to a group what there is to balance; return whether it can be. Raises `CallFailed`."""
    need = Need(draw.account, draw.side, group, (Want(amount, is_exact=False, is_balancing=True),), funds.ticket())
    try:
        ruling = await _ruling(funds, need, deadline_s)
        return ruling.verdict is not Verdict.OUT_OF_REACH and not ruling.keeps
    finally:
        funds.done(draw.account, need.ticket)


async def _ruling(funds: Funds, need: Need, deadline_s: float) -> Ruling:
    """Return what becomes of a single unit, never LATER; raises `CallFailed`."""
    while (ruling := (await funds.relieve(need, deadline_s))[0]).verdict is Verdict.LATER:
        await asyncio.sleep(LATER_PAUSE_S)
    return ruling


PostAgain = Callable[[int, Sequence[Unit], float], Awaitable[list[Unit]]]
"""Asks a group for units again; returns those that are short still. Raises nothing."""
End = Callable[[Sequence[Unit], Sequence[Ruling]], Awaitable[list[Unit]]]
"""Has units refused, or balancing ones moved, here or at home; returns those that are short still. Raises nothing."""
Fail = Callable[[RowIndexes, CallFailed], None]


class ShortUnits:
    """Funds and retries one caller's underfunded transfers and chains in one group."""

    def __init__(
        self, group: int, funds: Funds, read_rests: ReadRemainingAmounts, post: PostAgain, end: End, fail: Fail
    ) -> None:
        self._group, self._funds, self._post, self._end, self._fail = group, funds, post, end, fail
        self._rests = _Rests(group, read_rests)
        self._ticket, self._is_in_order = funds.ticket(), False

    async def settle(self, units: list[Unit], deadline_s: float, *, is_in_order: bool) -> None:
        """Give every unit an outcome or a fault by the deadline, on the event loop's clock.

        With `is_in_order`, no unit is funded before the earlier units that draw on the same account.
        """
        self._is_in_order = is_in_order
        while units:
            units = self._without_exhausted(sorted(units, key=lambda unit: int(unit.rows[0])))
            by_draw: dict[Draw, list[Unit]] = {}
            for unit in units:
                by_draw.setdefault(unit.draw, []).append(unit)
            left = await asyncio.gather(*(self._round(draw, own, deadline_s) for draw, own in by_draw.items()))
            units = [unit for part in left for unit in part]

    def _without_exhausted(self, units: list[Unit]) -> list[Unit]:
        remaining_units, blocked_draws = list[Unit](), set[Draw]()
        for unit in units:
            if unit.tries > PULLS_MAX or unit.draw in blocked_draws:
                self._fail(unit.rows, CallFailed(contended()))
                blocked_draws.update([unit.draw] if self._is_in_order else ())
            else:
                remaining_units.append(unit)
        return remaining_units

    async def _round(self, draw: Draw, units: list[Unit], deadline_s: float) -> list[Unit]:
        try:
            verdicts = await self._verdicts(draw, units, deadline_s)
            return await self._obey(units, verdicts, deadline_s)
        except CallFailed as failed:
            for unit in units:
                self._fail(unit.rows, failed)
            return []
        finally:
            self._funds.done(draw.account, self._ticket)

    async def _verdicts(self, draw: Draw, units: list[Unit], deadline_s: float) -> list[Ruling]:
        rests = await self._rests.read((one for unit in units for one in unit.sources), deadline_s)
        for unit in units:
            unit.look(rests)
        need = Need(
            draw.account,
            draw.side,
            self._group,
            tuple(unit.want for unit in units),
            self._ticket,
            is_in_order=self._is_in_order,
        )
        verdicts = await self._funds.relieve(need, deadline_s)
        proven = [
            one
            for unit, ruling in zip(units, verdicts, strict=True)
            for one in unit.sources
            if ruling.verdict is Verdict.REFUSE
        ]
        changed = await self._rests.changed(proven, rests, deadline_s)
        return [
            LATER
            if ruling.verdict is Verdict.REFUSE and not changed.isdisjoint(unit.sources)
            else unit.within(rests, ruling)
            for unit, ruling in zip(units, verdicts, strict=True)
        ]

    async def _obey(self, units: list[Unit], verdicts: list[Ruling], deadline_s: float) -> list[Unit]:
        paired = list(zip(units, verdicts, strict=True))
        again = [unit for unit, ruling in paired if ruling.verdict is Verdict.ASK_AGAIN]
        later = [unit for unit, ruling in paired if ruling.verdict is Verdict.LATER]
        ends = [(unit, ruling) for unit, ruling in paired if ruling.verdict not in (Verdict.ASK_AGAIN, Verdict.LATER)]
        asked, ended = await asyncio.gather(self._asked_again(again, deadline_s), self._ended(ends))
        if not again and not ends:
            await asyncio.sleep(LATER_PAUSE_S)
        return later + asked + ended

    async def _ended(self, ends: list[tuple[Unit, Ruling]]) -> list[Unit]:
        return await self._end([unit for unit, _ in ends], [ruling for _, ruling in ends]) if ends else []

    async def _asked_again(self, again: list[Unit], deadline_s: float) -> list[Unit]:
        for unit in again:
            unit.tries += 1
        return await self._post(self._group, again, deadline_s) if again else []


class ChainRelief:
    """Funds the underfunded buckets of one transaction on the general path.

    Call `done` after the transaction was retried.
    """

    def __init__(self, driven: GeneralDriver, funds: Funds, read_rests: ReadRemainingAmounts) -> None:
        self._driven, self._funds, self._ticket = driven, funds, funds.ticket()
        self._rests = _Rests(driven.own.coordinator, read_rests)
        self._rests.planned = sum_resolved_amounts(driven.own)
        self._pulled_to: dict[bytes, int] = {}
        """By account, the group that it needs money in."""
        driven.on_logged = self._spent

    async def relieve(self, short: BucketUnderfunded, deadline_s: float) -> Ruling:
        """Return what becomes of it, never LATER; raises `CallFailed`."""
        chain = short.transaction
        self._rests.planned = sum_resolved_amounts(chain)
        whole, legs = legs_of(chain.rows), legs_of(chain.rows, chain.plan.sides, short.group)
        draw = draw_of(legs[short.leg], short.reason)
        on_record = (logged for logged in self._driven.states.values() if logged.transaction.digest == chain.digest)
        secured = [logged.amounts[0] for logged in on_record if logged.amounts]
        here = as_secured(legs, draw, min(secured, default=legs[0].amount))
        is_spread = draw.account in spread(chain)
        sources = sources_for(whole if is_spread else here, draw)
        while True:
            rests = await self._rests.read(sources, deadline_s)
            want = want_of(here, short.leg, draw, rests)
            ruling = await self._ruling(chain, draw, short.group, want, deadline_s)
            if ruling.verdict is Verdict.REFUSE and is_spread:  # one bucket's legs prove nothing of the chain
                needed = want_of(whole, chain.leg_count - 1, draw, rests)
                needed = needed._replace(amount=needed.amount - secured_beside(chain, short.group, draw, rests))
                if not needed.is_exact or needed.amount < want.amount:
                    ruling = await self._ruling(chain, draw, short.group, needed, deadline_s)
                if ruling.verdict is Verdict.ASK_AGAIN:
                    return Ruling(Verdict.OUT_OF_REACH)
            is_sure = ruling.verdict is not Verdict.REFUSE or not await self._rests.changed(sources, rests, deadline_s)
            if ruling.verdict is not Verdict.LATER and is_sure:
                return self._measure_reversal(short, rests) if ruling.verdict is Verdict.ASK_AGAIN else ruling
            await asyncio.sleep(LATER_PAUSE_S)

    def _measure_reversal(self, short: BucketUnderfunded, rests: Rests) -> Ruling:
        """Return the ruling for a transaction whose bucket was funded, and cap a full reversal at its remaining amount.

        A participant does not know how much of the original was reversed before, and would require all of it. The cap
        stays valid because the remaining amount only shrinks.
        """
        own = self._driven.own
        leg, is_own = legs_of(own.rows)[0], short.transaction.digest == own.digest
        is_full_reversal = own.leg_count == 1 and leg.kind is Kind.REVERSE and leg.amount == AMOUNT_ALL
        if not (is_own and is_full_reversal) or short.group == own.coordinator or leg.followed not in rests:
            return Ruling(Verdict.ASK_AGAIN)
        ruling = Ruling(Verdict.MOVE, rests[leg.followed])
        self._driven.measured[short.group] = short.reason, ruling
        return ruling

    async def _ruling(self, chain: PlannedTransaction, draw: Draw, group: int, want: Want, deadline_s: float) -> Ruling:
        self._pulled_to[draw.account] = group
        is_open = bool(self._driven.states)
        has_part = is_open and draw.account in spread(chain)
        need = Need(*draw, group, (want,), self._ticket, chain.transaction_id, has_part, is_open)
        return (await self._funds.relieve(need, deadline_s))[0]

    async def is_out_of_reach(
        self, splits: SplitAccountServices, is_known: Callable[[], Awaitable[bool]], deadline_s: float
    ) -> bool:
        """Whether a split account has enough for it, but not for what it needs of each bucket by itself: that must be
        found before any group has its ids, which `is_known` tells. Raises `CallFailed`."""
        own = self._driven.own
        if not (accounts := spread(own) if own.leg_count > 1 else []):
            return False
        newest, legs = await splits.fetch_map(accounts, deadline_s), legs_of(own.rows)
        for draw in (Draw(account, side) for account in accounts if (side := newest.limited_side(account))):
            rests = await self._rests.read(sources_for(legs, draw), deadline_s)
            parts = (legs_of(own.rows, own.plan.sides, group) for group in own.groups)
            needed = want_of(legs, own.leg_count - 1, draw, rests)
            apart = sum(max(0, want_of(part, own.leg_count - 1, draw, rests).amount) for part in parts)
            if needed.is_exact and max(0, needed.amount) < apart and not await is_known():
                there = (await self._rests.read([draw], deadline_s))[draw]
                if needed.amount <= there < apart:
                    return True
        return False

    async def measure(self, splits: SplitMap, deadline_s: float) -> None:
        """Find out how much a balancing transfer moves that runs at its accounts' homes, once they have all that there
        is to balance. Raises `CallFailed`."""
        own = self._driven.own
        (leg,), (homes,) = legs_of(own.rows), own.plan.sides
        draws = {homes.debit if one.side is AccountSide.DEBIT else homes.credit: one for one in balanced(leg)}
        for group in (
            one for one in (*own.participants, own.coordinator) if one in draws and splits.can_go_negative(*draws[one])
        ):
            draw, want = draws[group], Want(leg.amount, is_exact=False, is_balancing=True)
            self._pulled_to[draw.account] = group
            ruling = await _ruling(self._funds, Need(*draw, group, (want,), self._ticket), deadline_s)
            if ruling.verdict is Verdict.OUT_OF_REACH:
                raise CallFailed(OUT_OF_REACH)
            self._driven.measured[group] = _REASONS[draw.side], ruling

    async def find_reversal_buckets(self, splits: SplitAccountServices, deadline_s: float) -> list[tuple[Draw, int]]:
        """Return the account sides, each with its group, that must be funded before a full reversal is reserved.

        Until all of its replicas are upgraded, a participant never answers SHORT to a full reversal. It reserves what
        its bucket has, and the coordinator refuses the reversal permanently if that is too little. The accounts' homes
        are therefore asked whether the accounts are split, because this router's map may be old. Raises `CallFailed`.
        """
        own = self._driven.own
        if self._driven.states or own.leg_count > 1 or not own.is_cross_group:
            return []
        (leg,), (groups,) = legs_of(own.rows), own.plan.sides
        if leg.kind is not Kind.REVERSE or leg.amount != AMOUNT_ALL:
            return []
        draws = (
            (Draw(leg.debit, AccountSide.DEBIT), groups.credit),
            (Draw(leg.credit, AccountSide.CREDIT), groups.debit),
        )
        reserving = [(draw, group) for draw, group in draws if group != own.coordinator]
        newest = await splits.fetch_map([draw.account for draw, _ in reserving], deadline_s)
        return [(draw, group) for draw, group in reserving if draw.account in newest]

    async def fund_reversal(self, buckets: Sequence[tuple[Draw, int]], deadline_s: float) -> None:
        """Move the remaining amount into the buckets that `find_reversal_buckets` returned. Raises `CallFailed`."""
        for draw, group in buckets:
            await self._bring_rest(legs_of(self._driven.own.rows)[0], draw, group, deadline_s)

    async def _bring_rest(self, leg: Leg, draw: Draw, group: int, deadline_s: float) -> None:
        rests = await self._rests.read([leg.followed], deadline_s)
        if rests.get(leg.followed):
            self._pulled_to[draw.account] = group
            need = Need(draw.account, draw.side, group, (want_of([leg], 0, draw, rests),), self._ticket)
            await _ruling(self._funds, need, deadline_s)

    def done(self) -> None:
        """Free what was pulled for it, if it has not been spent."""
        for account in self._pulled_to:
            self._funds.done(account, self._ticket)

    def _spent(self, group: int) -> None:
        """What was pulled there is reserved by now, or not needed: other groups may take long to answer."""
        for account, pulled_to in self._pulled_to.items():
            if pulled_to == group:
                self._funds.done(account, self._ticket)


class _Rests:
    """Reads from the coordinator the remaining amounts that determine how much an underfunded unit moves."""

    def __init__(self, group: int, read_rests: ReadRemainingAmounts) -> None:
        self._group, self._read_rests = group, read_rests
        self.planned: Mapping[bytes, int] = {}
        """The amounts that a resolved plan takes from its originals. They are not read, because groups use the plan."""

    async def read(self, sources: Iterable[Source], deadline_s: float) -> Rests:
        """Return what is left of each; raises `CallFailed`."""
        asked = [source for source in dict.fromkeys(sources) if source not in self.planned]
        amounts = dict(await self._read_rests(self._group, asked, deadline_s) if asked else NO_RESTS)
        amounts.update(self.planned.items())
        return amounts

    async def changed(self, sources: Iterable[Source], rests: Rests, deadline_s: float) -> set[Source]:
        """Return those that have changed; raises `CallFailed`.

        What can be followed only shrinks. So if it is the same after a proof as before it, it was so at the proven
        moment.
        """
        asked = list(sources)
        now = await self.read(asked, deadline_s)
        return {one for one in asked if now.get(one) != rests.get(one)}


# Refusing many transfers at once that are proven to find no money: one request, no object for each.
#
# Each is refused by an ABORT to the one group that it lies in, as `GeneralDriver.refuse` sends it. Whatever is
# answered otherwise than "refused, as this very transfer" is for the driver, one by one.

REQUEST_ROWS_MAX: Final = 2048
"""A larger number goes in several requests, so that the first are answered while the last are being sent."""
_REFUSED: Final = np.array(sorted(REFUSED_STATES), np.uint8)


class Refused(NamedTuple):
    """A group's response to a request to log refusals for several single transfers."""

    results: npt.NDArray[np.void]
    """Shape (n,), dtype `RESULT_DTYPE`; without meaning where not `told`."""
    answered: npt.NDArray[np.bool_]
    """Shape (n,): refused, by this or an earlier step for the very same transfer."""
    log_index: int
    """0 if nothing was logged."""


async def refuse_alone(
    words: Words, reasons: npt.NDArray[np.uint16], sender: Sender, sent_as: StepRequestOptions, deadline_s: float
) -> Refused:
    """Have single transfers, shape (n, 16), refused for these reasons, shape (n,), by the one group that each lies in;
    at most `REQUEST_ROWS_MAX`, as what is told of one request is no word about another.

    They are laid out as `engine.core.cross_group.plan.plan_in_one_group` does. Raises `CallFailed`.
    """
    sides = np.full((len(words), 2), sender.group, np.uint16)
    record = build_batched_steps(words, sides, batched_digests(words, sides), Step.ABORT, reasons=reasons)
    replies = await sender.send_once(record, sent_as, deadline_s)
    answers = replies.answers.entries
    results = np.zeros(len(words), RESULT_DTYPE)
    for field, answered in _FIELDS:
        results[field] = answers[answered]
    results["group"] = sender.group
    results["flags"][(answers["flags"] & ON_RECORD) != 0] = ResultFlag.REPLAYED
    answered = np.isin(answers["state"], _REFUSED) & ((answers["flags"] & (OTHER_TRANSACTION | SHORT)) == 0)
    return Refused(results, answered, replies.log_index)


_FIELDS: Final = (("outcome", "reason"), ("position", "position"), ("timestamp", "timestamp"))
