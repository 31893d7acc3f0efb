"""One chain, driven by `engine.core.cross_group.driver`: what is not batched, or has met another plan or body."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from engine.core.cross_group.driver import answer, first_refusal, next_steps
from engine.core.cross_group.plan import (
    NO_ORIGINALS,
    Chain,
    ChainFault,
    Original,
    Plan,
    Side,
    chain_of,
    decode_chain,
    depends_on_balances,
    followed_by,
    ids_of,
    inner_originals,
    is_followed,
    lay_out,
    lay_out_refused,
    original_in,
)
from engine.core.cross_group.states import JUDGED, REFUSALS, ChainState, Order, State, Step
from engine.core.cross_group.step_record import steps_of, time_carried
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_CHAIN, SHORT, answered_state, asked_amount
from engine.core.outcomes import Outcome
from engine.core.records import RECORD_BYTES, Kind
from engine.core.split.buckets import anchor_of
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, fate_unknown, invalid
from engine.rpc.steps import ANY_PLACEMENT, SentAs
from router.cross_group.step_sender import Sender, stuck
from router.split.funds import Ruling, Verdict
from router.split.map import SplitMap

SenderOf = Callable[[int], Sender]
"""Returns the sender to a group; raises `CallFailed` for one that this router does not know."""


class OriginalElsewhere(Exception):
    """Raised where a group knows what a leg follows, laid out otherwise: nothing of this chain is logged there."""

    def __init__(self, chain: Chain) -> None:
        super().__init__("the original is laid out otherwise")
        self.chain = chain


class ShortAt(Exception):
    """Raised where a group's bucket of a split account does not suffice: nothing of that step is logged there."""

    def __init__(self, chain: Chain, group: int, leg: int, reason: int) -> None:
        super().__init__(f"the bucket in group {group} is short")
        self.chain = chain
        """The plan whose step was underfunded. It may be an earlier attempt's plan instead of the caller's own."""
        self.group, self.leg, self.reason = group, leg, reason
        self.is_begun = False
        """Whether other groups have the chain on record since this very request."""


class Reply(NamedTuple):
    """What one group answered to one order."""

    logged: ChainState | None
    on_record: bool
    log_index: int


class IndividualChain:
    """The driving of one chain under one plan."""

    def __init__(self, own: Chain, sender_of: SenderOf, sent_as: SentAs, deadline_ns: int) -> None:
        """deadline_ns: UTC, after which recovery workers may abort it."""
        self.own, self.states = own, dict[int, ChainState]()
        self.replayed: bool | None = None
        """Whether the first state that a group told was on its record before; None before that."""
        self.is_begun = False
        """Whether some group has it on record, though none has told its state here."""
        self._is_unheard = False
        """Whether a step got no answer: its group may have it on record."""
        self.astray_leg: int | None = None
        """One that names other accounts than what it follows, and runs where that did. If such an account has moved, a
        third group takes the plan for an old one, however often it is laid out: then the coordinator refuses it."""
        self.on_logged: Callable[[int], None] = _nobody
        """Told each group that has it on record."""
        self.log_indexes: dict[int, int] = {}
        self.measured = dict[int, tuple[int, Ruling]]()
        """By group, of a balancing transfer: what its bucket may be short of, and what the account has for it."""
        self._chains = {own.digest: own}
        self._lane_of, self._sent_as, self._deadline_ns = sender_of, sent_as, deadline_ns

    async def until_answered(self, deadline_s: float) -> ChainState:
        """Drive until the caller can be told; `deadline_s` is on the loop's clock.

        Raises `CallFailed`, `OriginalElsewhere`, and `ShortAt`, after which it may be called again.
        """
        loop = asyncio.get_running_loop()
        since_s = loop.time()
        while (decided := answer(self.own, self.states)) is None:
            asked_s = loop.time()
            if await self._round(deadline_s):
                since_s = loop.time()
            elif not await stuck(since_s, asked_s, deadline_s):
                groups = " and ".join(str(order.group) for order in next_steps(self.own, self.states))
                words = f"group {groups} gave this chain no outcome within the deadline; ask again with its ids"
                raise CallFailed(fate_unknown(words))
        return decided

    async def refuse(self, chain: Chain, reason: Outcome, leg: int, deadline_s: float) -> None:
        """Have the coordinator of `chain` log a refusal, unless it already has a state for the id.

        `chain` must be the plan that is on record, if there is one, because a group that has reserved under one plan
        ignores an ABORT for another. Raises `CallFailed`.
        """
        order = Order(Step.ABORT, chain.decider, chain, reason=reason, leg=leg)
        self._learn(order.group, await self._ask_alone(order, deadline_s))

    async def refuse_missing(self, leg: int, deadline_s: float) -> None:
        """Let the coordinator refuse it, as `leg` follows what nobody knows, or for what a group finds wrong before.

        It is reserved as any chain, so that the first reason is found, and never decided: a coordinator that knows the
        missing one after all, from another plan, could not. Nor can amounts that depend on balances be: such a chain is
        refused at once. Raises `CallFailed`.
        """
        with contextlib.suppress(OriginalElsewhere, ShortAt):  # nothing is logged there
            while not depends_on_balances(self.own.rows) and self._reserves_next():
                if not await self._round(deadline_s):
                    break  # a group cannot tell yet, and need not: it is refused anyway
        if self.own.decider in self.states or any(
            logged.chain.digest != self.own.digest for logged in self.states.values()
        ):
            return  # it is on record
        found = [(logged.leg, logged.reason) for logged in self.states.values() if logged.state is State.REFUSED]
        failed, reason = first_refusal([*found, (leg, Outcome.FOLLOWED_MISSING)])
        await self.refuse(self.own, Outcome(reason), failed, deadline_s)

    def _reserves_next(self) -> bool:
        orders = next_steps(self.own, self.states)
        return bool(orders) and all(order.step is Step.RESERVE for order in orders)

    async def burn(self, deadline_s: float) -> Reply:
        """Burn its ids, as far as they are new, in every group that it touches; return its coordinator's answer.

        Raises `CallFailed`.
        """
        orders = [Order(Step.ABORT, group, self.own, reason=Outcome.CHAIN_FAILED) for group in self.own.groups]
        self.is_begun = True  # whatever else its caller sent is on record
        replies = await asyncio.gather(*(self._ask_alone(order, deadline_s) for order in orders))
        return replies[self.own.groups.index(self.own.decider)]

    def doubted(self, failed: CallFailed) -> CallFailed:
        """Return what to tell of a fault: once a step may have been logged, nothing can say that none was."""
        if not self.may_be_on_record or failed.fault.logged is Logged.UNKNOWN:
            return failed
        return CallFailed(fate_unknown(f"{failed.fault.message} (the chain is on its way; ask again with its ids)"))

    async def to_the_end(self, deadline_s: float) -> None:
        """Send what is left to send once the caller was told; what fails is the recovery workers'."""
        try:
            while await self._round(deadline_s):
                pass
        except ShortAt:
            return  # a step of another body's chain

    async def _round(self, deadline_s: float) -> bool:
        """Send what is to be sent now; return whether anything was learned."""
        orders = next_steps(self.own, self.states)
        before = dict(self.states)
        found = await asyncio.gather(*(self._ask(order, deadline_s) for order in orders), return_exceptions=True)
        for order, reply in zip(orders, found, strict=True):
            if isinstance(reply, Reply):
                self._learn(order.group, reply)
        failed = [reply for reply in found if isinstance(reply, BaseException)]
        if failed:
            self._is_unheard |= any(
                isinstance(error, CallFailed) and error.fault.logged is Logged.UNKNOWN for error in failed
            )
            raise self._worst(failed)
        return self.states != before

    @property
    def may_be_on_record(self) -> bool:
        """Whether nobody can say any more that nothing of it is logged."""
        return self._is_on_record or self._is_unheard

    @property
    def _is_on_record(self) -> bool:
        return self.is_begun or bool(self.states)

    async def _ask_alone(self, order: Order, deadline_s: float) -> Reply:
        """As `_ask`, where nothing else is asked beside it."""
        try:
            return await self._ask(order, deadline_s)
        except CallFailed as failed:
            raise self.doubted(failed) from failed

    async def _ask(self, order: Order, deadline_s: float) -> Reply:
        """Send one order. What no group has on record, as it was in doubt or short so far, goes by the placement that
        it was laid out by."""
        if order.group in self.measured and order.step in JUDGED and order.chain.digest == self.own.digest:
            order = _as_measured(order, *self.measured[order.group])
        sender, record = (
            self._lane_of(order.group),
            steps_of([order], [time_carried(order, self.states, self._deadline_ns)]),
        )
        try:
            if self._is_on_record:
                replies = await sender.insist(record, self._sent_as._replace(placement_epoch=ANY_PLACEMENT), deadline_s)
            else:
                replies = await sender.ask(record, self._sent_as, deadline_s)
        except CallFailed as failed:
            burns = order.step is Step.ABORT and order.group != order.chain.decider
            if burns and failed.fault.reason == Reason.PLAN_DIFFERS:  # a node of an earlier release, which burns none
                return Reply(ChainState(order.chain, State.TOMBSTONE, reason=order.reason, leg=order.leg), False, 0)
            is_own = order.step is Step.RESERVE and order.chain.digest == self.own.digest
            if is_own and failed.fault.reason == Reason.PLACEMENT_STALE and self.astray_leg is not None:
                # The coordinator replaces this reason with the more precise one.
                await self.refuse(self.own, Outcome.FOLLOWED_MISSING, self.astray_leg, deadline_s)
                return Reply(None, False, 0)
            raise
        answers = replies.answers
        one = answers.answers[0]
        if one["flags"] & SHORT:
            raise ShortAt(order.chain, order.group, int(one["leg"]), int(one["reason"]))
        if one["flags"] & OTHER_CHAIN:
            other = decode_chain(answers.chains)
            if is_followed(other, self.own):
                raise OriginalElsewhere(other)
        logged = answered_state(answers, 0, order.chain, order.group)
        return Reply(self._known(logged), bool(one["flags"] & ON_RECORD), replies.log_index)

    def _known(self, logged: ChainState | None) -> ChainState | None:
        """Let equal chains be one object, so that equal states are equal."""
        return (
            None
            if logged is None
            else logged._replace(chain=self._chains.setdefault(logged.chain.digest, logged.chain))
        )

    def _learn(self, group: int, reply: Reply) -> None:
        if reply.logged is not None:
            self.replayed = reply.on_record if self.replayed is None else self.replayed
            self.states[group] = reply.logged
            self.on_logged(group)
        if reply.log_index:
            self.log_indexes[group] = max(reply.log_index, self.log_indexes.get(group, 0))

    def _worst(self, failed: list[BaseException]) -> BaseException:
        """Return what to tell of several errors: what denies least."""
        for error in failed:
            if not isinstance(error, CallFailed):
                return error
        faults = [error for error in failed if isinstance(error, CallFailed)]
        return self.doubted(next((error for error in faults if error.fault.logged is Logged.UNKNOWN), faults[0]))


def _as_measured(order: Order, reason: int, ruling: Ruling) -> Order:
    """Let a balancing transfer move no more than a ruling says. Earlier engines take it where it needs no reason."""
    most = ruling.amount if ruling.verdict is Verdict.MOVE else asked_amount(order.chain, 0)
    reason = reason if order.step is Step.RESERVE or ruling.keeps else 0
    return order._replace(amounts=(min((most, *order.amounts)),), given_back=(ruling.keeps,), reason=reason)


def _nobody(_: int) -> None:
    """Nobody wants to know."""


class Layout:
    """How one caller's chain is laid out, as more and more becomes known of what its legs follow."""

    def __init__(self, rows: bytes, sides: Iterable[Side]) -> None:
        """sides: of each leg, by today's map."""
        self.rows, self._sides = rows, list(sides)
        self._inner = inner = inner_originals(rows)
        self.followed: Mapping[int, bytes] = {leg: one for leg, one in followed_by(rows).items() if leg not in inner}
        self._follow_inner(self._sides)
        self.joined = dict[int, Side]()
        """Legs that run elsewhere than at their accounts' homes, though they follow nothing: see `beside_followers`."""
        self._originals: dict[int, Original] = {}
        self._accounts = {leg: _accounts(rows, original) for leg, original in inner.items()}
        """Of what each leg follows."""

    @property
    def legs(self) -> int:
        """How many legs the chain has."""
        return len(self._sides)

    def learn(self, chain: Chain) -> None:
        """Take over how a chain laid out what some leg follows."""
        for leg, followed in self.followed.items():
            original = original_in(chain, followed)
            if original is not None:
                self._originals[leg] = original
                self._accounts[leg] = _accounts(chain.rows, ids_of(chain).index(followed))

    def own(self) -> Chain | ChainFault:
        """Lay it out. What follows something of which nothing is known goes as if its original had no other leg."""
        placed = self.joined | {leg: original.side for leg, original in self._originals.items()}
        sides = [placed.get(leg, side) for leg, side in enumerate(self._sides)]
        self._follow_inner(sides)
        own = lay_out(self.rows, sides, self._originals or NO_ORIGINALS)
        if self.missing_leg is None or not isinstance(own, ChainFault):
            return own
        return lay_out_refused(self.rows, self._sides)

    def away(self) -> list[bytes]:
        """Return the accounts of which it follows something elsewhere than at home, if it has other legs, too."""
        if len(self._originals) + len(self._inner) == self.legs or (self.missing_leg, self.astray_leg) != (None, None):
            return []
        places = (
            zip(_pair(self.rows, leg), one.side, self._sides[leg], strict=True) for leg, one in self._originals.items()
        )
        return sorted({account for both in places for account, group, home in both if group != home})

    def beside_followers(self, splits: SplitMap) -> dict[int, Side]:
        """Return the legs to run on other buckets than those at home: on a split account with a limit, where the last
        follower before them does, or else the first. So one book has what the chain frees, pays in and spends.

        The coordinator is that of what it follows, by any plan: its log has the one outcome. And a leg stays in the
        group where a single transfer of its accounts runs, as what follows it looks there.
        """
        buckets, joined = dict[bytes, int](), dict[int, Side]()
        for leg in (*sorted(self._originals, reverse=True), *range(self.legs)):
            accounts, homes = _pair(self.rows, leg), self._sides[leg]
            if leg in self._originals:
                buckets.update(zip(accounts, self._originals[leg].side, strict=True))
            elif leg not in self._inner:
                moves = 1 - anchor_of(*map(splits.placed, accounts, homes))
                group = buckets.get(accounts[moves], homes[moves])
                if group != homes[moves] and splits.limited(accounts[moves]):
                    joined[leg] = homes._replace(credit=group) if moves else homes._replace(debit=group)
        return joined

    def _follow_inner(self, sides: list[Side]) -> None:
        """Let legs that follow earlier ones of this chain run where those do."""
        for leg, original in self._inner.items():
            sides[leg] = sides[original]

    @property
    def missing_leg(self) -> int | None:
        """The first leg, of several, that follows what nobody knows."""
        unknown = [leg for leg in self.followed if leg not in self._originals]
        return unknown[0] if unknown and self.legs > 1 else None

    @property
    def astray_leg(self) -> int | None:
        """The first leg that names other accounts than what it follows."""
        return min((leg for leg, named in self._accounts.items() if named != _accounts(self.rows, leg)), default=None)

    def earlier(self) -> list[tuple[int, Chain]]:
        """Return (group, chain) to ask for an earlier attempt: however it was laid out, one of these groups has it on
        record."""
        known = self._originals.values()
        groups = {group for side in (*self._sides, *(one.side for one in known)) for group in side}
        groups.update(one.decider for one in known)
        return [
            (group, chain_of(self.rows, Plan((Side(group, group),) * self.legs, group))) for group in sorted(groups)
        ]

    def probes(self) -> list[tuple[int, Chain]]:
        """Return (group, chain) to ask for the id that each leg follows, in the homes of its accounts."""
        return [
            (group, self._probe(leg, group))
            for leg in self.followed
            if leg not in self._originals
            for group in dict.fromkeys(self._sides[leg])
        ]

    def _probe(self, leg: int, group: int) -> Chain:
        """A chain that has the followed id: a group that knows it answers with the chain that it is of, or that this is
        the one."""
        row = bytearray(self.rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES])
        row[:16], row[64:80] = row[64:80], bytes(16)
        row[48:64], row[122:124] = (1).to_bytes(16, "little"), bytes((Kind.POST, 0))
        return chain_of(bytes(row), Plan((Side(group, group),), group))


def _accounts(rows: bytes, leg: int) -> bytes:
    return rows[leg * RECORD_BYTES + 16 : leg * RECORD_BYTES + 48]


def _pair(rows: bytes, leg: int) -> tuple[bytes, bytes]:
    both = _accounts(rows, leg)
    return both[:16], both[16:]


def chain_fault(fault: ChainFault) -> Fault:
    """Return why a chain cannot be laid out, for its caller."""
    return invalid(fault, CHAIN_FAULTS[fault])


async def ask_earlier(
    layout: Layout, sender_of: SenderOf, sent_as: SentAs, deadline_s: float, deadline_ns: int
) -> IndividualChain | None:
    """Return the earlier attempt of a chain that cannot be laid out now, if there was one.

    Raises `CallFailed`.
    """
    for group, chain in layout.earlier():
        order = Order(Step.ASK, group, chain)
        replies = await sender_of(group).insist(steps_of([order]), sent_as, deadline_s)
        logged = answered_state(replies.answers, 0, chain, group)
        if logged is not None and logged.chain.rows == layout.rows:
            driven = IndividualChain(logged.chain, sender_of, sent_as, deadline_ns)
            driven.replayed, driven.states[group] = True, logged
            return driven
    return None


CHAIN_FAULTS: Final[Mapping[ChainFault, str]] = {
    ChainFault.CHAIN_TOO_LONG: "the chain has more legs than one may have; split it",
    ChainFault.CHAIN_OVER_TOO_MANY_GROUPS: "the accounts of the chain lie in more groups than one chain may touch",
    ChainFault.CHAIN_OF_SEVERAL_DECIDERS: "the chain follows what different groups decided; follow them one by one",
    ChainFault.BALANCING_IN_CHAIN: "a leg that takes what is left, or balances, cannot be in a chain between groups",
    ChainFault.GROUP_UNKNOWN: "an account of the chain lies in a group that is not one of this cluster",
}


_NOTHING_TO_FOLLOW: Final = REFUSALS | {State.NONE, State.RELEASED}


async def ask_originals(layout: Layout, sender_of: SenderOf, sent_as: SentAs, deadline_s: float) -> None:
    """Ask the homes of each follower's accounts what they know of its original; raises `CallFailed`."""
    probes = layout.probes()
    if not probes:
        return
    asked = [
        sender_of(group).insist(steps_of([Order(Step.ASK, group, chain)]), sent_as, deadline_s)
        for group, chain in probes
    ]
    for (_, probe), replies in zip(probes, await asyncio.gather(*asked), strict=True):
        one = replies.answers.answers[0]
        if State(one["state"]) not in _NOTHING_TO_FOLLOW:
            layout.learn(decode_chain(replies.answers.chains) if one["flags"] & OTHER_CHAIN else probe)
