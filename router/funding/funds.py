"""Funds underfunded buckets from the account's other buckets, or proves that the whole account has too little.

Each account has one worker, and all callers that wait for the account share its rounds. A round reads all buckets once,
serves the callers in order of arrival, and moves the missing money to their buckets. A refusal needs a second reading
as proof, which runs concurrently with further rounds. Contention is never reported as insufficient funds.

A slow or unavailable group does not stop callers from using the other buckets' money. Its read stays pending and counts
in a later round, and nothing is proven without it.

On a side without a limit, buckets can be negative, so one bucket can hold more than the account. A balancing transfer
on that side is therefore served only after all groups have responded and no bucket is negative. The bucket's own
balance then stops two transfers from taking the same money. If reservations prevent settling the buckets, the home
bucket retains the amount that the others owe.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from itertools import count
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from engine.core.split.pools import (
    AccountSide,
    BucketBalances,
    BucketMove,
    can_gather,
    had_only_inflow,
    limited_side,
    plan_debt_moves,
    plan_funding_moves,
    readings_agree,
    spendable_amount,
    spendable_upper_bound,
    total_spendable,
)
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, outcome_unknown, unavailable
from router.fan_out import gather_responses

STUCK_S: Final = 1.0
"""So long the next round waits for the moves of the last one, and at least so long their callers do. And a proof, which
waits for what is under way on the account, may after so long wait for a chain that needs a proof itself: then it begins
anew for both, and has twice as long."""
MOVE_TIMES: Final = 3
"""Moves may take so many times as long as it took to find the money."""
PAUSE_S: Final = 0.005
"""Before a round that only has callers who wait for others; at least, and"""
IDLE_ONE_IN: Final = 4
"""so small a part of the time that nobody could be served for."""
TICKETS_MAX: Final = 1 << 16
"""Remembered of one account: under load its worker never ends."""

A = TypeVar("A")
logger = logging.getLogger(__name__)


class SplitState(NamedTuple):
    """One reading of all buckets of a split account."""

    account: bytes
    ledger: int
    code: int
    home: int
    buckets: tuple[BucketBalances, ...]
    """Of the groups that have one, by group."""
    shares: Mapping[int, bytes]
    """By group: the id of its share account."""
    versions: Mapping[int, int]
    """By group: the version of the home's row that its head comes from."""
    log_indexes: Mapping[int, int]
    """By group: what its bucket is true at."""
    silent: Fault | None = None
    """What to tell of a group that is left out, as it did not answer; None: all are here."""
    ends_open: bool = False
    """An open transaction waits for the moves that are made by it. A group that is being added waits for that in turn,
    so they begin while nothing else does: share accounts stay where they are."""

    def is_limited(self, side: AccountSide) -> bool:
        """Whether that side of the account has a limit."""
        return any(limited_side(one.flags) is side for one in self.buckets)

    def owes(self, side: AccountSide) -> bool:
        """Whether a bucket is below zero on a side without a limit."""
        return not self.is_limited(side) and any(spendable_amount(one, side) < 0 for one in self.buckets)


class Late:
    """The bucket reads of one account that slow groups have not completed yet, and the other groups' responses
    so far.
    """

    def __init__(self) -> None:
        self.asked = dict[int, "asyncio.Future[Any]"]()
        """By group."""
        self._heard = dict[int, Any]()
        """By group, its last answer since all were heard."""
        self._asked_s, self._heard_s = dict[int, float](), dict[int, float]()
        """By group, when its question went, and that of its last answer; on the loop's clock."""
        self.since_s = math.inf
        """No answer that was returned last is to an earlier question."""
        self._epoch = 0

    async def answers(
        self, groups: Sequence[int], ask: Callable[[int], Awaitable[A]], epoch: int, is_of_use: Callable[[A], bool]
    ) -> dict[int, A | Fault]:
        """Return what groups have said of late, as `gather_responses` does once an answer is of use; of all of them,
        whenever each has been heard again. epoch: of the placement that they are asked by."""
        if epoch != self._epoch:
            self.drop()
        self._epoch, asked = epoch, {group: one for group, one in self.asked.items() if not _has_failed(one)}
        now_s = asyncio.get_running_loop().time()
        self._asked_s |= {group: now_s for group in groups if group not in asked}
        self.asked = asked = {group: asked.get(group) or asyncio.ensure_future(ask(group)) for group in groups}
        waited_for = {group: _going_on(one) for group, one in asked.items()}
        found = await gather_responses(waited_for, lambda told: any(map(is_of_use, _said(told).values())))
        self._heard |= (said := _said(found))
        self._heard_s |= {group: self._asked_s[group] for group in said}
        self.asked = {group: one for group, one in asked.items() if group not in said and not _has_failed(one)}
        if len(self._heard) == len(found):
            found, self._heard = {group: self._heard[group] for group in groups}, {}
        self.since_s = min((self._heard_s[group] for group in _said(found)), default=now_s)
        return found

    def drop(self) -> None:
        """Nobody wants to know any more."""
        for one in self.asked.values():
            one.cancel()
        self.asked, self._heard = {}, {}


def _has_failed(asked: "asyncio.Future[Any]") -> bool:
    return asked.done() and (asked.cancelled() or asked.exception() is not None)


def _said(found: Mapping[int, A | Fault]) -> dict[int, A]:
    return {group: one for group, one in found.items() if not isinstance(one, Fault)}


async def _going_on(asked: "asyncio.Future[A]") -> A:
    """Return an answer; to wait no more does not end the question."""
    await asyncio.wait({asked})
    return asked.result()


Whole = Sequence[bytes] | None
"""The ids of chains that are not waited for, though all others are; None: nothing is."""


class Collect(Protocol):
    """A function that reads an account's bucket from every group, linearizably and by an event loop deadline."""

    def __call__(
        self, account: bytes, deadline_s: float, *, whole: Whole = None, late: Late | None = None
    ) -> Awaitable[SplitState]:
        """whole: once what other groups decide on these buckets has ended. late: where groups may be left out that take
        longer than others; what they are asked stays there for the next collection. Raises `CallFailed`."""
        ...


Move = Callable[[SplitState, AccountSide, Sequence[BucketMove], float], Awaitable[int]]
"""Moves what that side can spend between buckets; returns how many of the moves were posted. Raises no `CallFailed`."""


class Verdict(Enum):
    """The action to take for a transfer or chain whose bucket was underfunded."""

    ASK_AGAIN = "the bucket should have it now"
    REFUSE = "the account could not pay it at one moment since it was asked for"
    MOVE = "a balancing transfer moves what there is"
    OUT_OF_REACH = "the account has it, but it cannot be brought to that bucket"
    LATER = "other transfers were served first: ask again"


class Ruling(NamedTuple):
    """The funding decision for one transfer or chain: a `Verdict` and its amounts."""

    verdict: Verdict
    amount: int = 0
    """MOVE: how much, minor units."""
    keeps: int = 0
    """MOVE: what the bucket must have beyond it, as others owe so much and cannot be paid while they hold money."""


LATER: Final = Ruling(Verdict.LATER)


class Want(NamedTuple):
    """The amount that one transfer or chain requires in its bucket."""

    amount: int
    """What it needs in its bucket at once, minor units; below 0 where it frees more than it spends."""
    is_exact: bool = True
    """Nothing less could be enough: only then it can be refused. False for what takes what there is, too."""
    is_balancing: bool = False
    """It takes what there is up to the amount."""


class Need(NamedTuple):
    """One caller's request to fund one bucket for one or more transfers or chains."""

    account: bytes
    side: AccountSide
    group: int
    wants: tuple[Want, ...]
    ticket: int
    """Callers are served by ascending ticket (`Funds.ticket`)."""
    chain_id: bytes = b""
    """Of a chain that may have reserved a part of the account in other groups,"""
    has_part: bool = False
    """and whether it has."""
    is_open: bool = False
    """Whether some group has reserved anything for it."""
    is_in_order: bool = False
    """Whether each of the `wants` may be funded only after all earlier ones."""


class _Waiting(NamedTuple):
    """A funding request that is waiting for its decisions."""

    need: Need
    deadline_s: float
    rulings: "asyncio.Future[list[Ruling]]"
    since_s: float

    def tell(self, rulings: list[Ruling]) -> None:
        """Let the caller have them, if it is still there."""
        if not self.rulings.done():
            self.rulings.set_result(rulings)

    def fail(self, failed: CallFailed) -> None:
        """Let the caller know why there are none."""
        if not self.rulings.done():
            self.rulings.set_exception(CallFailed(failed.fault))


class _Account:
    """The funding state of one split account: its waiting requests, latest reading and running tasks."""

    def __init__(self) -> None:
        self.waiting: list[_Waiting] = []
        """For the next round."""
        self.lacking: list[_Waiting] = []
        """For the next proof: the account had less than any of their units needs."""
        self.first: SplitState | None = None
        """The last collection of all groups."""
        self.silent: Fault | None = None
        """Why the last round could prove nothing."""
        self.late = Late()
        self.proof: asyncio.Task[None] | None = None
        self.pulling = set[asyncio.Task[None]]()
        self.stuck_s = STUCK_S
        """So long callers wait for moves: twice as long after some that took longer."""
        self.is_news = asyncio.Event()
        """Set once another round may serve somebody."""
        self.tickets = set[int]()
        """Of callers for whom a round was begun at once."""
        self.idle_since_s = asyncio.get_running_loop().time()
        """Since when nobody could be served."""

    def put(self, waiting: _Waiting) -> None:
        """Let somebody wait for the next round."""
        self.waiting.append(waiting)
        if waiting.need.ticket not in self.tickets:
            if len(self.tickets) >= TICKETS_MAX:
                self.tickets.clear()
            self.tickets.add(waiting.need.ticket)
            self.wake()

    def wake(self) -> None:
        """Have the next round begin."""
        self.idle_since_s = asyncio.get_running_loop().time()
        self.is_news.set()

    def pulled(self, pulling: "asyncio.Task[None]") -> None:
        """Some moves have ended."""
        self.pulling.discard(pulling)
        self.is_news.set()

    async def pause(self) -> None:
        """Wait before a round that might serve nobody either."""
        idle_s = asyncio.get_running_loop().time() - self.idle_since_s
        news = asyncio.ensure_future(self.is_news.wait())
        await asyncio.wait(
            {news, *(one for one in self.late.asked.values() if self.waiting or not one.done())},
            timeout=max(PAUSE_S, idle_s / IDLE_ONE_IN),
            return_when=asyncio.FIRST_COMPLETED,
        )
        news.cancel()


class Funds:
    """Runs one funding worker per split account.

    Its queues are bounded because the router's concurrent calls are bounded.
    """

    def __init__(self, collect: Collect, move: Move) -> None:
        """Needs no event loop yet."""
        self._collect, self._move = collect, move
        self._tickets = count(1)
        self._accounts: dict[bytes, _Account] = {}
        """An account is there while its worker runs."""
        self._granted: dict[bytes, dict[int, tuple[int, int]]] = {}
        """By account and ticket: (group, amount) that was pulled for somebody who has not come back yet."""
        self._waited = set[tuple[bytes, int]]()
        """Accounts and tickets for which a proof has waited: later collections have all that was decided before."""
        self.rounds = 0
        self.pulls = 0
        """Moves that were posted."""
        self._workers: set[asyncio.Task[None]] = set()

    def ticket(self) -> int:
        """Return a place in the order of callers."""
        return next(self._tickets)

    async def relieve(self, need: Need, deadline_s: float) -> list[Ruling]:
        """Return the verdict on each unit; `deadline_s` is on the loop's clock.

        Call `done` with its ticket once what may ask again has asked. Raises `CallFailed`.
        """
        loop = asyncio.get_running_loop()
        waiting = _Waiting(need, deadline_s, loop.create_future(), loop.time())
        one = self._accounts.get(need.account)
        if one is None:
            self._accounts[need.account] = one = _Account()
            worker = asyncio.create_task(self._work(need.account, one))
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)
        one.put(waiting)
        try:
            async with asyncio.timeout_at(deadline_s):
                return await waiting.rulings
        except TimeoutError:
            raise CallFailed(one.silent or contended()) from None

    def hindrance(self, *accounts: bytes) -> Fault:
        """Return why those who wait for money of accounts have none yet. It may come, and what they need it for be
        posted."""
        silent = (one.silent for account in accounts if (one := self._accounts.get(account)))
        return next(filter(None, silent), contended())._replace(logged=Logged.UNKNOWN)

    def done(self, account: bytes, ticket: int) -> None:
        """Note that a caller that was to ask again has asked."""
        granted, one = self._granted.get(account, {}).pop(ticket, None), self._accounts.get(account)
        if granted and one is not None:
            one.wake()

    async def _work(self, account: bytes, one: _Account) -> None:
        try:
            while one.waiting or one.proof or one.pulling:
                one.is_news.clear()
                waiting, one.waiting = [each for each in one.waiting if not each.rulings.done()], []
                if not waiting or not await self._guarded_round(account, one, waiting):
                    await one.pause()
        finally:
            one.late.drop()
            del self._accounts[account]

    async def _guarded_round(self, account: bytes, one: _Account, waiting: list[_Waiting]) -> bool:
        """Do a round; return whether it served somebody."""
        try:
            return await self._round(account, one, sorted(waiting, key=lambda each: each.need.ticket))
        except CallFailed as failed:
            _fail(waiting, failed)
        except Exception:
            logger.exception("moving money between buckets failed")
            _fail(waiting, _UNREAD)
        return False

    async def _round(self, account: bytes, one: _Account, waiting: list[_Waiting]) -> bool:
        self.rounds += 1
        deadline_s = max(each.deadline_s for each in waiting)
        state = await self._collect(account, deadline_s, late=one.late)
        one.silent = state.silent
        if state.silent is None:
            one.first = state
        side = waiting[0].need.side  # an account has one limit; callers of other sides are balancing ones, and wait
        heard = {bucket.group for bucket in state.buckets}

        def is_due(each: _Waiting) -> bool:
            need = each.need
            if each.since_s > one.late.since_s and any(want.is_balancing for want in need.wants):
                return False  # it takes what there is, so it must see all that was answered before it came
            return need.side is side and (state.silent is None or need.group in heard)  # else nothing can go there

        one.waiting += [each for each in waiting if not is_due(each)]
        # What is granted to somebody who has left meanwhile would never be free again.
        waiting = [each for each in waiting if is_due(each) and not each.rulings.done()]
        plan = _Plan(state, side, self._granted.setdefault(account, {}))
        served = [(each, plan.serve(each.need)) for each in waiting]
        if state.silent is None:
            one.lacking += [each for each, rulings in served if not any(rulings)]
            self._prove(account, one)
        pulls, state = plan.pulls(), state._replace(ends_open=any(each.need.is_open for each in waiting))
        pulling = asyncio.create_task(self._pull(one, state, side, pulls, served, deadline_s))
        one.pulling.add(pulling)
        is_news = pulls or state.silent is None  # else the same again would follow at once, where a group fails at once
        pulling.add_done_callback(one.pulled if is_news else one.pulling.discard)
        while not (await asyncio.wait({pulling}, timeout=STUCK_S))[0]:
            if one.waiting:
                break
        return any(ruling is _ASK_AGAIN for _, rulings in served for ruling in rulings)

    async def _pull(
        self,
        one: _Account,
        state: SplitState,
        side: AccountSide,
        pulls: Sequence[BucketMove],
        served: "list[tuple[_Waiting, list[Ruling | None]]]",
        deadline_s: float,
    ) -> None:
        """Move money, then tell who was served; who was not waits on, if there are groups that have not answered.

        A group may fall silent once it is counted: then moves go on, while their callers find the bucket short again,
        and are served from what the others have."""
        moving = asyncio.ensure_future(self._move(state, side, pulls, deadline_s))
        now_s = asyncio.get_running_loop().time()
        found_s = max((now_s - each.since_s for each, _ in served), default=0.0)
        is_moved, _ = await asyncio.wait({moving}, timeout=max(one.stuck_s, MOVE_TIMES * found_s))
        if pulls:
            one.stuck_s = STUCK_S if is_moved else 2 * one.stuck_s
        for each, rulings in served:
            if state.silent is not None and _ASK_AGAIN not in rulings:
                one.waiting.append(each)  # the others may have it
            elif any(rulings):
                each.tell([ruling or LATER for ruling in rulings])
        moved = await moving
        self.pulls += moved

    # ---- proofs ----

    def _prove(self, account: bytes, one: _Account) -> None:
        if one.lacking and one.proof is None:
            one.proof = asyncio.create_task(self._proofs(account, one))
            one.proof.add_done_callback(lambda _: one.wake())

    async def _proofs(self, account: bytes, one: _Account) -> None:
        """Prove what the account lacks, until nobody needs that."""
        try:
            while one.lacking:
                waiting, one.lacking = one.lacking, []
                try:
                    await self._proof(account, one, waiting)
                except CallFailed as failed:
                    _fail(waiting, failed)
                except Exception:
                    logger.exception("the buckets of an account could not be read")
                    _fail(waiting, _UNREAD)
        finally:
            one.proof = None

    async def _proof(self, account: bytes, one: _Account, waiting: list[_Waiting]) -> None:
        """Collect once more. What some chain has reserved, and its callers know to be free or paid in by now, must
        count. Who joins, as `waiting` grows, is told with the others.

        A chain that waits here is not waited for, and may give its part back: so nothing is proven for others."""
        stuck_s = STUCK_S
        while True:
            if (first := one.first) is None:
                raise AssertionError("nobody lacks what was never collected")
            if one.pulling and any(want.is_balancing for each in waiting for want in each.need.wants):
                await asyncio.wait(one.pulling, timeout=stuck_s)  # all there was
            deadline_s = max(each.deadline_s for each in waiting)
            asking = [each.need.chain_id for each in waiting if each.need.chain_id]
            second = asyncio.ensure_future(self._collect(account, deadline_s, whole=asking))
            try:
                while not (await asyncio.wait({second}, timeout=stuck_s))[0]:
                    if any(each.need.chain_id for each in one.lacking):
                        break
                else:
                    proofs = {side: _Short(first, second.result(), side) for side in AccountSide}
                    alone = min((each.need.ticket for each in waiting if each.need.has_part), default=None)
                    for each in waiting:
                        rulings = self._rulings(proofs[each.need.side], each.need)
                        each.tell(rulings if alone in (None, each.need.ticket) else [LATER] * len(rulings))
                    return
            finally:
                second.cancel()
            waiting += one.lacking
            one.lacking.clear()
            stuck_s *= 2

    def _rulings(self, proof: "_Short", need: Need) -> list[Ruling]:
        has_waited = (need.account, need.ticket) in self._waited
        if any(want.is_balancing for want in need.wants):
            if len(self._waited) >= TICKETS_MAX:
                self._waited.clear()
            self._waited.add((need.account, need.ticket))
        return [proof.verdict(need.group, want, is_first_whole=has_waited) for want in need.wants]


class _Plan:
    """Allocates the money seen in one reading to the waiting requests."""

    def __init__(self, state: SplitState, side: AccountSide, granted: dict[int, tuple[int, int]]) -> None:
        self._state, self._side, self._is_limited, self._owes = state, side, state.is_limited(side), state.owes(side)
        self._pays_debts = False
        self._pools = {one.group: spendable_amount(one, side) for one in state.buckets}
        self._sum, self._granted = total_spendable(state.buckets, side), granted
        self._wanted: dict[int, int] = {}
        for group, amount in granted.values():
            if group in self._pools:  # what went to one that is left out is not in the sum, and keeps nobody waiting
                self._wanted[group] = self._wanted.get(group, 0) + amount
        self._free = self._sum - sum(self._wanted.values())

    def serve(self, need: Need) -> list[Ruling | None]:
        """Return the verdict on each unit; None: the account has less than that."""
        self._granted.pop(need.ticket, None)
        before = self._wanted.get(need.group, 0)
        rulings = list[Ruling | None]()
        for want in need.wants:
            must_wait = need.is_in_order and rulings and rulings[-1] is not _ASK_AGAIN
            rulings.append(rulings[-1] if must_wait else self._one(need.group, want))
        granted = self._wanted.get(need.group, 0) - before
        if granted:
            self._granted[need.ticket] = (need.group, granted)
        return rulings

    def _one(self, group: int, want: Want) -> Ruling | None:
        if self._is_limited:
            return self._grant(group, want)
        if not want.is_balancing:
            return _ASK_AGAIN  # nothing is short there
        amount = min(want.amount, self._sum)
        if self._state.silent or amount <= 0 or not can_gather(self._state.buckets, self._side, group, amount):
            return None
        self._pays_debts = self._owes
        return LATER if self._owes else self._grant(group, want)

    def _grant(self, group: int, want: Want) -> Ruling | None:
        if want.amount <= self._free:
            self._free -= max(0, want.amount)
            self._wanted[group] = self._wanted.get(group, 0) + max(0, want.amount)
            return _ASK_AGAIN
        if want.is_exact and want.amount > self._sum:
            return None
        if want.amount <= self._sum or self._wanted:
            return LATER
        self._wanted[group] = max(0, self._sum)  # all there is
        return None if want.is_balancing else _ASK_AGAIN

    def pulls(self) -> list[BucketMove]:
        """Return the moves of this round."""
        if not self._pays_debts:
            return plan_funding_moves(self._pools, self._wanted)
        if any(map(self._state.is_limited, AccountSide)):  # its limit lets a bucket take no more than it owes
            return plan_debt_moves(self._pools)
        return plan_funding_moves(self._pools, dict.fromkeys(self._pools, 0) | self._wanted)


class _Short:
    """Decides from two consecutive readings whether an account provably had too little for a transfer."""

    def __init__(self, first: SplitState, second: SplitState, side: AccountSide) -> None:
        self._bound = spendable_upper_bound(first.buckets, second.buckets, side)
        """At least what the account could spend at one moment between them."""
        self._agree, self._second, self._side = readings_agree(first.buckets, second.buckets), second, side
        is_kept = had_only_inflow(first.buckets, second.buckets, side)
        self._was_there = spendable_upper_bound(first.buckets, first.buckets, side) if is_kept else 0
        """What the first one found, if nobody has spent any of it: what was paid in since may stay."""
        self._there = max(0, total_spendable(first.buckets, side), total_spendable(second.buckets, side))
        """Less than that while money is on its way between buckets: nothing could take it yet."""

    def verdict(self, group: int, want: Want, *, is_first_whole: bool) -> Ruling:
        """Judge one unit of which the first collection did not have enough. is_first_whole: that has all which was
        decided before the unit came."""
        if not want.is_balancing:
            return _REFUSE if want.is_exact and self._bound < want.amount else LATER
        amount = min(want.amount, self._bound)
        if amount <= 0:
            return Ruling(Verdict.MOVE, 0)
        here = sum(spendable_amount(one, self._side) for one in self._second.buckets if one.group == group)
        if not self._agree or amount > self._there:
            amount = min(amount, self._was_there) if is_first_whole and not self._agree else 0
            return Ruling(Verdict.MOVE, amount) if 0 < amount <= here and not self._second.owes(self._side) else LATER
        if not can_gather(self._second.buckets, self._side, group, amount):
            if group != self._second.home or here < amount:
                return Ruling(Verdict.OUT_OF_REACH)
            return Ruling(Verdict.MOVE, amount, max(0, here - self._bound))
        return LATER if self._second.owes(self._side) else Ruling(Verdict.MOVE, amount)


_ASK_AGAIN: Final = Ruling(Verdict.ASK_AGAIN)
_REFUSE: Final = Ruling(Verdict.REFUSE)
_UNREAD: Final = CallFailed(outcome_unknown("the buckets of the account could not be read; try again"))


def contended() -> Fault:
    """Return the fault of what was neither paid nor proven short in time: never a refusal."""
    words = "other callers drew on the buckets of a split account meanwhile; try again shortly with the same ids"
    return unavailable(Reason.BUCKETS_CONTENDED, words)


def _fail(waiting: list[_Waiting], failed: CallFailed) -> None:
    for one in waiting:
        one.fail(failed)
