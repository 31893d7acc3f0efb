"""The general posting path, which plans one transaction and drives it with `engine.core.cross_group.driver`.

It handles cross-group chains of several legs, and any transfer that a faster path could not finish.
"""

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
"""A function that returns the step sender for a group. It raises `CallFailed` if the router does not know the group."""


class OriginalElsewhere(Exception):
    """Raised if a group reports that an original transfer has a different plan than this transaction assumed.

    The group has logged nothing for this transaction.
    """

    def __init__(self, chain: Chain) -> None:
        super().__init__("the original transfer has a different plan")
        self.chain = chain


class ShortAt(Exception):
    """Raised if a group's bucket of a split account cannot cover a step. The group has not logged the step."""

    def __init__(self, chain: Chain, group: int, leg: int, reason: int) -> None:
        super().__init__(f"the bucket in group {group} is underfunded")
        self.chain = chain
        """The plan whose step was underfunded. It may be an earlier attempt's plan instead of the caller's own."""
        self.group, self.leg, self.reason = group, leg, reason
        self.is_begun = False
        """Whether this request is the one that put the transaction on record in other groups."""


class Reply(NamedTuple):
    """One group's response to one step."""

    logged: ChainState | None
    on_record: bool
    log_index: int


class IndividualChain:
    """Drives one transaction under one plan, and stores the states that the groups report."""

    def __init__(self, own: Chain, sender_of: SenderOf, sent_as: SentAs, deadline_ns: int) -> None:
        """Create a driver without sending anything. Recovery workers may abort after the UTC time `deadline_ns`."""
        self.own, self.states = own, dict[int, ChainState]()
        self.replayed: bool | None = None
        """Whether the first reported state was already on record, which marks a retry.

        None until a group reports a state.
        """
        self.is_begun = False
        """Whether a group has the transaction on record although no state was reported to this driver."""
        self._is_unheard = False
        """Whether a step got no response, so that its group may have logged it."""
        self.astray_leg: int | None = None
        """The index of a leg that names different accounts than its original transfer, but runs in the original's
        groups.

        If such an account has moved, a third group rejects the plan as stale however often it is rebuilt. The driver
        then has the coordinator refuse the transaction.
        """
        self.on_logged: Callable[[int], None] = _nobody
        """Called with a group's number whenever that group reports a state for the transaction."""
        self.log_indexes: dict[int, int] = {}
        self.measured = dict[int, tuple[int, Ruling]]()
        """For a balancing transfer, maps a group to its underfunded reason and to the amount that the whole account
        allows.
        """
        self._chains = {own.digest: own}
        self._lane_of, self._sent_as, self._deadline_ns = sender_of, sent_as, deadline_ns

    async def until_answered(self, deadline_s: float) -> ChainState:
        """Send steps until the decision may be reported to the caller, and return it.

        `deadline_s` is on the event loop's clock. Raises `CallFailed`, `OriginalElsewhere` or `BucketUnderfunded`. The
        method may be called again after `BucketUnderfunded`.
        """
        loop = asyncio.get_running_loop()
        since_s = loop.time()
        while (decided := answer(self.own, self.states)) is None:
            sent_s = loop.time()
            if await self._round(deadline_s):
                since_s = loop.time()
            elif not await stuck(since_s, sent_s, deadline_s):
                groups = " and ".join(str(command.group) for command in next_steps(self.own, self.states))
                message = f"group {groups} gave this chain no outcome within the deadline; retry with the same ids"
                raise CallFailed(fate_unknown(message))
        return decided

    async def refuse(self, chain: Chain, reason: Outcome, leg: int, deadline_s: float) -> None:
        """Have the coordinator of `chain` log a refusal, unless it already has a state for the id.

        `chain` must be the plan that is on record, if there is one, because a group that has reserved under one plan
        ignores an ABORT for another. Raises `CallFailed`.
        """
        command = Order(Step.ABORT, chain.decider, chain, reason=reason, leg=leg)
        self._learn(command.group, await self._ask_alone(command, deadline_s))

    async def refuse_missing(self, leg: int, deadline_s: float) -> None:
        """Have the coordinator refuse a chain because the original transfer of `leg` is unknown.

        The participants prepare first as usual, because one of them may find a refusal that takes precedence. DECIDE is
        never sent, because a coordinator that knows the original under another plan could not decide this one. A chain
        whose amounts depend on balances is refused without preparing. Raises `CallFailed`.
        """
        # After either exception, the group has logged nothing.
        with contextlib.suppress(OriginalElsewhere, ShortAt):
            while not depends_on_balances(self.own.rows) and self._reserves_next():
                if not await self._round(deadline_s):
                    break  # A group is in doubt, but the chain is refused in any case.
        if self.own.decider in self.states or any(
            logged.chain.digest != self.own.digest for logged in self.states.values()
        ):
            return  # A decision or another plan is already on record.
        refusals = [(logged.leg, logged.reason) for logged in self.states.values() if logged.state is State.REFUSED]
        failed_leg, reason = first_refusal([*refusals, (leg, Outcome.FOLLOWED_MISSING)])
        await self.refuse(self.own, Outcome(reason), failed_leg, deadline_s)

    def _reserves_next(self) -> bool:
        commands = next_steps(self.own, self.states)
        return bool(commands) and all(command.step is Step.RESERVE for command in commands)

    async def burn(self, deadline_s: float) -> Reply:
        """Record the transaction's unused ids as refused in all of its groups, and return the coordinator's response.

        Raises `CallFailed`.
        """
        commands = [Order(Step.ABORT, group, self.own, reason=Outcome.CHAIN_FAILED) for group in self.own.groups]
        self.is_begun = True  # The rest of the caller's chain is on record.
        replies = await asyncio.gather(*(self._ask_alone(command, deadline_s) for command in commands))
        return replies[self.own.groups.index(self.own.decider)]

    def doubted(self, failed: CallFailed) -> CallFailed:
        """Return the error to report, changed to "outcome unknown" if an earlier step may have been logged."""
        if not self.may_be_on_record or failed.fault.logged is Logged.UNKNOWN:
            return failed
        return CallFailed(fate_unknown(f"{failed.fault.message} (the chain is in progress; retry with the same ids)"))

    async def to_the_end(self, deadline_s: float) -> None:
        """Send the steps that remain after the caller's response. Recovery workers finish any step that fails."""
        try:
            while await self._round(deadline_s):
                pass
        except ShortAt:
            return  # The step belonged to a different transfer with the same id.

    async def _round(self, deadline_s: float) -> bool:
        """Send the next steps concurrently, and return whether any known state changed."""
        commands = next_steps(self.own, self.states)
        before = dict(self.states)
        replies = await asyncio.gather(
            *(self._ask(command, deadline_s) for command in commands), return_exceptions=True
        )
        for command, reply in zip(commands, replies, strict=True):
            if isinstance(reply, Reply):
                self._learn(command.group, reply)
        failed = [reply for reply in replies if isinstance(reply, BaseException)]
        if failed:
            self._is_unheard |= any(
                isinstance(error, CallFailed) and error.fault.logged is Logged.UNKNOWN for error in failed
            )
            raise self._worst(failed)
        return self.states != before

    @property
    def may_be_on_record(self) -> bool:
        """Whether any group has logged, or may have logged, a step of this transaction."""
        return self._is_on_record or self._is_unheard

    @property
    def _is_on_record(self) -> bool:
        return self.is_begun or bool(self.states)

    async def _ask_alone(self, order: Order, deadline_s: float) -> Reply:
        """Send a single command outside a round, and apply `mark_in_doubt` to any error."""
        try:
            return await self._ask(order, deadline_s)
        except CallFailed as failed:
            raise self.doubted(failed) from failed

    async def _ask(self, order: Order, deadline_s: float) -> Reply:
        """Send one command and return the group's response.

        While no group has the transaction on record, the request carries its placement epoch, so that a stale plan is
        rejected. Later steps are valid under any placement and are retried until the deadline.
        """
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
            refuses_ids = order.step is Step.ABORT and order.group != order.chain.decider
            # A participant of an earlier release rejects this ABORT, because it cannot record the ids as refused.
            if refuses_ids and failed.fault.reason == Reason.PLAN_DIFFERS:
                return Reply(ChainState(order.chain, State.TOMBSTONE, reason=order.reason, leg=order.leg), False, 0)
            is_own = order.step is Step.RESERVE and order.chain.digest == self.own.digest
            if is_own and failed.fault.reason == Reason.PLACEMENT_STALE and self.astray_leg is not None:
                # The coordinator replaces this reason with the more precise one.
                await self.refuse(self.own, Outcome.FOLLOWED_MISSING, self.astray_leg, deadline_s)
                return Reply(None, False, 0)
            raise
        responses = replies.answers
        response = responses.answers[0]
        if response["flags"] & SHORT:
            raise ShortAt(order.chain, order.group, int(response["leg"]), int(response["reason"]))
        if response["flags"] & OTHER_CHAIN:
            other = decode_chain(responses.chains)
            if is_followed(other, self.own):
                raise OriginalElsewhere(other)
        logged = answered_state(responses, 0, order.chain, order.group)
        return Reply(self._known(logged), bool(response["flags"] & ON_RECORD), replies.log_index)

    def _known(self, logged: ChainState | None) -> ChainState | None:
        """Return the state with a canonical transaction object, because transactions compare by identity."""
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
        """Choose the error to raise from a round, preferring an error that leaves the outcome unknown."""
        for error in failed:
            if not isinstance(error, CallFailed):
                return error
        faults = [error for error in failed if isinstance(error, CallFailed)]
        return self.doubted(next((error for error in faults if error.fault.logged is Logged.UNKNOWN), faults[0]))


def _as_measured(order: Order, reason: int, ruling: Ruling) -> Order:
    """Return the command with a balancing transfer's amount capped at the measured amount.

    The reason is set only if it is needed, because earlier releases accept the step only without a reason.
    """
    amount_max = ruling.amount if ruling.verdict is Verdict.MOVE else asked_amount(order.chain, 0)
    reason = reason if order.step is Step.RESERVE or ruling.keeps else 0
    return order._replace(amounts=(min((amount_max, *order.amounts)),), given_back=(ruling.keeps,), reason=reason)


def _nobody(_: int) -> None:
    """Do nothing. This is the default `on_logged` callback."""


class Layout:
    """Plans one caller's transaction, and refines the plan as groups reveal where its original transfers ran."""

    def __init__(self, rows: bytes, sides: Iterable[Side]) -> None:
        """Start from `sides`, which holds each leg's groups under the current placement."""
        self.rows, self._sides = rows, list(sides)
        self._inner = inner = inner_originals(rows)
        self.followed: Mapping[int, bytes] = {
            leg: original_id for leg, original_id in followed_by(rows).items() if leg not in inner
        }
        self._follow_inner(self._sides)
        self.joined = dict[int, Side]()
        """Independent legs that were moved from their home groups to a bucket. See `place_with_dependents`."""
        self._originals: dict[int, Original] = {}
        self._accounts = {leg: _accounts(rows, original) for leg, original in inner.items()}
        """The two account ids of each dependent leg's original transfer."""

    @property
    def legs(self) -> int:
        """The number of transfers in the transaction."""
        return len(self._sides)

    def learn(self, chain: Chain) -> None:
        """Record the groups and accounts of any original transfers that `transaction` contains."""
        for leg, original_id in self.followed.items():
            original = original_in(chain, original_id)
            if original is not None:
                self._originals[leg] = original
                self._accounts[leg] = _accounts(chain.rows, ids_of(chain).index(original_id))

    def own(self) -> Chain | ChainFault:
        """Build the plan from the known originals. An unknown original is assumed to be a single transfer."""
        placed = self.joined | {leg: original.side for leg, original in self._originals.items()}
        sides = [placed.get(leg, side) for leg, side in enumerate(self._sides)]
        self._follow_inner(sides)
        own = lay_out(self.rows, sides, self._originals or NO_ORIGINALS)
        if self.missing_leg is None or not isinstance(own, ChainFault):
            return own
        return lay_out_refused(self.rows, self._sides)

    def away(self) -> list[bytes]:
        """Return the accounts for which an original transfer ran outside the account's home group.

        The result is empty if the chain has no independent leg, or if it is certain to be refused.
        """
        if len(self._originals) + len(self._inner) == self.legs or (self.missing_leg, self.astray_leg) != (None, None):
            return []
        placements = (
            zip(_pair(self.rows, leg), original.side, self._sides[leg], strict=True)
            for leg, original in self._originals.items()
        )
        return sorted(
            {account for leg_placements in placements for account, group, home in leg_placements if group != home}
        )

    def beside_followers(self, splits: SplitMap) -> dict[int, Side]:
        """Return the independent legs that should run on the same bucket as a dependent leg, with their new groups.

        This applies to split accounts with a limit. A leg uses the bucket of the last dependent leg before it, or else
        of the first dependent leg. One group then sees all the money that the chain frees, pays in and spends on that
        account.

        The coordinator is the original's under every plan, so the id still has one outcome. Each leg also keeps one
        side in the group where a single transfer between its accounts would run, because its own dependent transfers
        look for it there.
        """
        buckets, joined = dict[bytes, int](), dict[int, Side]()
        for leg in (*sorted(self._originals, reverse=True), *range(self.legs)):
            accounts, homes = _pair(self.rows, leg), self._sides[leg]
            if leg in self._originals:
                buckets.update(zip(accounts, self._originals[leg].side, strict=True))
            elif leg not in self._inner:
                movable_side = 1 - anchor_of(*map(splits.placed, accounts, homes))
                group = buckets.get(accounts[movable_side], homes[movable_side])
                if group != homes[movable_side] and splits.limited(accounts[movable_side]):
                    joined[leg] = homes._replace(credit=group) if movable_side else homes._replace(debit=group)
        return joined

    def _follow_inner(self, sides: list[Side]) -> None:
        """Give each leg whose original is in this chain the same groups as that original."""
        for leg, original in self._inner.items():
            sides[leg] = sides[original]

    @property
    def missing_leg(self) -> int | None:
        """The index of the first leg whose original is unknown.

        None if there is no such leg or the chain has only one leg.
        """
        unknown = [leg for leg in self.followed if leg not in self._originals]
        return unknown[0] if unknown and self.legs > 1 else None

    @property
    def astray_leg(self) -> int | None:
        """The index of the first leg that names different accounts than its original transfer, or None."""
        return min((leg for leg, named in self._accounts.items() if named != _accounts(self.rows, leg)), default=None)

    def earlier(self) -> list[tuple[int, Chain]]:
        """Return the (group, transaction) queries that find an earlier attempt.

        Whichever plan that attempt used, one of these groups has it on record.
        """
        originals = self._originals.values()
        groups = {group for side in (*self._sides, *(original.side for original in originals)) for group in side}
        groups.update(original.decider for original in originals)
        return [
            (group, chain_of(self.rows, Plan((Side(group, group),) * self.legs, group))) for group in sorted(groups)
        ]

    def probes(self) -> list[tuple[int, Chain]]:
        """Return the (group, transaction) queries that look for each unknown original in its accounts' home groups."""
        return [
            (group, self._probe(leg, group))
            for leg in self.followed
            if leg not in self._originals
            for group in dict.fromkeys(self._sides[leg])
        ]

    def _probe(self, leg: int, group: int) -> Chain:
        """Build a dummy transaction with the id of a leg's original.

        A group that knows the id responds with the transaction that contains the original.
        """
        row = bytearray(self.rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES])
        row[:16], row[64:80] = row[64:80], bytes(16)
        row[48:64], row[122:124] = (1).to_bytes(16, "little"), bytes((Kind.POST, 0))
        return chain_of(bytes(row), Plan((Side(group, group),), group))


def _accounts(rows: bytes, leg: int) -> bytes:
    return rows[leg * RECORD_BYTES + 16 : leg * RECORD_BYTES + 48]


def _pair(rows: bytes, leg: int) -> tuple[bytes, bytes]:
    account_ids = _accounts(rows, leg)
    return account_ids[:16], account_ids[16:]


def chain_fault(fault: ChainFault) -> Fault:
    """Convert a planning failure into the fault that the caller receives."""
    return invalid(fault, CHAIN_FAULTS[fault])


async def ask_earlier(
    layout: Layout, sender_of: SenderOf, sent_as: SentAs, deadline_s: float, deadline_ns: int
) -> IndividualChain | None:
    """Return a driver for an earlier attempt of a transaction that cannot be planned now, or None if there was none.

    Raises `CallFailed`.
    """
    for group, transaction in layout.earlier():
        command = Order(Step.ASK, group, transaction)
        replies = await sender_of(group).insist(steps_of([command]), sent_as, deadline_s)
        logged = answered_state(replies.answers, 0, transaction, group)
        if logged is not None and logged.chain.rows == layout.rows:
            driver = IndividualChain(logged.chain, sender_of, sent_as, deadline_ns)
            driver.replayed, driver.states[group] = True, logged
            return driver
    return None


CHAIN_FAULTS: Final[Mapping[ChainFault, str]] = {
    ChainFault.CHAIN_TOO_LONG: "the chain has too many legs; split it into shorter chains",
    ChainFault.CHAIN_OVER_TOO_MANY_GROUPS: (
        "the chain's accounts are in more groups than one chain may touch; split it into shorter chains"
    ),
    ChainFault.CHAIN_OF_SEVERAL_DECIDERS: (
        "the chain's original transfers were decided by different groups; commit, release or reverse them separately"
    ),
    ChainFault.BALANCING_IN_CHAIN: (
        "a chain between groups cannot contain a balancing leg or a leg for the whole remaining amount; give "
        "an explicit amount"
    ),
    ChainFault.GROUP_UNKNOWN: "an account of the chain belongs to a group that is not part of this cluster",
}


_NOTHING_TO_FOLLOW: Final = REFUSALS | {State.NONE, State.RELEASED}


async def ask_originals(layout: Layout, sender_of: SenderOf, sent_as: SentAs, deadline_s: float) -> None:
    """Look up each unknown original in its accounts' home groups, and pass the results to `planner`.

    Raises `CallFailed`.
    """
    probes = layout.probes()
    if not probes:
        return
    requests = [
        sender_of(group).insist(steps_of([Order(Step.ASK, group, transaction)]), sent_as, deadline_s)
        for group, transaction in probes
    ]
    for (_, probe), replies in zip(probes, await asyncio.gather(*requests), strict=True):
        response = replies.answers.answers[0]
        if State(response["state"]) not in _NOTHING_TO_FOLLOW:
            layout.learn(decode_chain(replies.answers.chains) if response["flags"] & OTHER_CHAIN else probe)
