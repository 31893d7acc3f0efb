"""The general posting path, which assigns one transaction's legs to groups and drives its two-phase commit.

It handles cross-group chains of several legs, and any transfer that a faster path could not finish.
`engine.core.cross_group.driver` chooses the steps.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from engine.core.bounds import LEGACY_CHAIN_LEGS_MAX
from engine.core.cross_group.bounded_legs import is_variable, list_variable_legs
from engine.core.cross_group.driver import (
    ROUTER_CONTEXT,
    build_reserve_step,
    first_refusal,
    next_steps,
    reportable_decision,
)
from engine.core.cross_group.excerpts import PROBE_ATTEMPT
from engine.core.cross_group.move_legs import read_caller_rows
from engine.core.cross_group.plan import (
    NO_ORIGINALS,
    LegGroups,
    OriginalPlacement,
    PlanFault,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    check_plan,
    contains_original,
    decode_transaction,
    leg_ids,
    original_ids,
    originals_within_chain,
    plan_for_refusal,
    plan_transaction,
    takes_all_remaining,
)
from engine.core.cross_group.prepare_order import is_ordered
from engine.core.cross_group.resolved_plan import plan_resolved, relies_on_returned_amount
from engine.core.cross_group.states import REFUSED_STATES, State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import build_steps, step_time_ns
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, SHORT, doubts_plan, read_state
from engine.core.cross_group.withdrawal import record_response
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import AMOUNT_ALL, RECORD_BYTES, Flag, Kind
from engine.core.outcomes import Outcome
from engine.core.request_faults import Fault as RequestFault
from engine.core.split.buckets import choose_anchor_account
from engine.rpc.faults import (
    CallFailed,
    Logged,
    Reason,
    invalid,
    outcome_unknown,
    refused,
    stale_placement,
    unavailable,
)
from engine.rpc.steps import ANY_PLACEMENT, StepRequestOptions
from router.posting.step_sender import Sender, wait_before_retry
from router.split_map import SplitMap

SenderLookup = Callable[[int], Sender]
"""A function that returns the sender of two-phase commit steps for a group.

It raises `CallFailed` if the router does not know the group.
"""
ReadRemainingAmounts = Callable[[int, Sequence[bytes], float], Awaitable[Mapping[bytes, int]]]
"""A function that reads from a group how much is left of some reservations or reversible transfers, by id.

The read is linearizable, and unknown ids are omitted. It raises `CallFailed`.
"""
ReadHeadroom = Callable[[Sequence[bytes], bytes, float], Awaitable[list[tuple[float, float]]]]
"""A function that reads how much some accounts can be debited and credited, which is infinite without a limit.

It takes the accounts, the id of an open transaction not to wait for, and a deadline. It raises `CallFailed`.
"""
RECALL_UNAVAILABLE: Final = unavailable(
    Reason.BUCKETS_CONTENDED,
    "this request needs other buckets of a split account, and its group has not recalled them; finish any upgrade "
    "that is in progress, and retry with the same ids",
)
_OUTDATED_GROUP_REASONS: Final = frozenset(
    (
        *(Reason.PLAN_DIFFERS, Reason.STEPS_UNREADABLE, RequestFault.FLAG_UNKNOWN.name),
        *(RequestFault.BALANCING_IN_CHAIN.name, RequestFault.BALANCING_OF_WRONG_KIND.name),
    )
)
"""The reasons with which a group rejects a resolved plan or a variable leg until all of its replicas are upgraded."""
WITHDRAWN_PAUSE_S: Final = 0.2
"""How long the victim of a deadlock lets the other transactions go first. Recovery workers retry twice in that time."""


class PlanWithdrawn(Exception):
    """Raised if a chain must be planned again, because a group has doubted its amounts. No group has it prepared."""


class OriginalElsewhere(Exception):
    """Raised if the transfer being committed, released or reversed ran in other groups than the router assumed.

    The group that reported this has logged nothing for the new transaction.
    """

    def __init__(self, transaction: PlannedTransaction) -> None:
        super().__init__("the original transfer has a different plan")
        self.transaction = transaction


class BucketUnderfunded(CallFailed):
    """Raised if a group's recall did not fund its bucket of a split account for a step, which it has not logged."""

    def __init__(self, transaction: PlannedTransaction, *, has_leg: bool) -> None:
        """`transaction` may be an earlier attempt. `has_leg` is False if the recall ended without naming a leg."""
        super().__init__(RECALL_UNAVAILABLE)
        self.transaction, self.has_leg = transaction, has_leg


class StepReply(NamedTuple):
    """One group's response to one two-phase commit step."""

    logged: TransactionState | None
    on_record: bool
    log_index: int


async def query_group(
    sender_of: SenderLookup,
    sent_as: StepRequestOptions,
    deadline_s: float,
    group: int,
    transaction: PlannedTransaction,
    attempt: int = 0,
) -> StepReply:
    """Return the state that a group has logged under a transaction's id. Raises `CallFailed`.

    If `attempt` is `PROBE_ATTEMPT`, the state may be an excerpt.
    """
    record = build_steps([StepCommand(Step.ASK, group, transaction, attempt_ns=attempt)])
    try:
        replies = await sender_of(group).send_with_retries(record, sent_as, deadline_s)
    except CallFailed as error:
        if error.fault.reason == PlanFault.CHAIN_TOO_LONG:
            raise CallFailed(LONG_CHAINS_UNSUPPORTED) from error
        raise
    return StepReply(read_state(replies.answers, 0, transaction, group), True, replies.log_index)


class GeneralDriver:
    """Drives the two-phase commit of one transfer or chain, and stores the states that its groups report."""

    def __init__(
        self, own: PlannedTransaction, sender_of: SenderLookup, sent_as: StepRequestOptions, deadline_ns: int
    ) -> None:
        """Create a driver without sending anything. Recovery workers may abort after the UTC time `deadline_ns`."""
        self.own, self.states = own, dict[int, TransactionState]()
        self.replayed: bool | None = None
        """Whether the first group to report a state had logged the transaction before, which marks a retry.

        None until a group reports a state.
        """
        self.is_begun = False
        """Whether a group has logged the transaction although no state was reported to this driver."""
        self._has_lost_response = False
        """Whether a two-phase commit step got no response, so that its group may have logged it."""
        self.mismatched_leg: int | None = None
        """The index of a leg whose accounts differ from those of the transfer that it commits, releases or reverses.

        The leg still runs in that original transfer's groups. If one of the leg's accounts has moved, a third group
        rejects the assignment of legs to groups as stale, however often it is rebuilt. The driver then has the
        coordinator refuse the transaction.
        """
        self.log_indexes: dict[int, int] = {}
        self.read_remaining: ReadRemainingAmounts | None = None
        """Reads how much of an original transfer can still be reversed. See `_refuse_for_credit_limit`."""
        self.read_headroom: ReadHeadroom | None = None
        self.context, self._fences = ROUTER_CONTEXT, dict[int, TransactionState]()
        self._asked_groups = set[int]()
        """The groups to which this driver has sent a RESERVE step."""
        self._transactions_by_digest = {own.digest: own}
        self._sender_of, self._sent_as, self._deadline_ns = sender_of, sent_as, deadline_ns

    def replace_plan(self, own: PlannedTransaction) -> PlannedTransaction:
        """Drive another plan of the same transfers, before any step was sent, and return the previous plan."""
        previous, self.own = self.own, self._transactions_by_digest.setdefault(own.digest, own)
        return previous

    async def drive_to_decision(self, deadline_s: float) -> TransactionState:
        """Send two-phase commit steps until the coordinator's decision may be reported to the caller, and return it.

        `deadline_s` is on the event loop's clock. Raises `CallFailed`, `OriginalElsewhere` or `PlanWithdrawn`.
        """
        loop = asyncio.get_running_loop()
        since_s = loop.time()
        while (decision := reportable_decision(self.own, self.states)) is None:
            if self.context.must_withdraw and not self._choose_commands():
                raise PlanWithdrawn
            sent_s = loop.time()
            if await self._run_round(deadline_s):
                since_s = loop.time()
            elif not await wait_before_retry(since_s, sent_s, deadline_s):
                groups = " and ".join(str(command.group) for command in next_steps(self.own, self.states))
                message = f"group {groups} gave this chain no outcome within the deadline; retry with the same ids"
                raise CallFailed(outcome_unknown(message))
        return decision

    async def query_groups(self, deadline_s: float) -> bool:
        """Record each group's state for the transaction's id, and return False if a group rejects its plan or its legs.

        A group does so until all of its replicas are upgraded. No group may prepare the plan in that case, because the
        transaction could then neither be decided nor be refused. Raises `CallFailed`.
        """

        async def query(group: int) -> StepReply | None:
            try:
                return await query_group(self._sender_of, self._sent_as, deadline_s, group, self.own)
            except CallFailed as error:
                if error.fault.reason in _OUTDATED_GROUP_REASONS:
                    return None
                raise

        replies = await asyncio.gather(*map(query, self.own.groups))
        for group, reply in zip(self.own.groups, replies, strict=True):
            if reply is not None:
                self._record_reply(group, reply)
        return None not in replies

    async def refuse(self, transaction: PlannedTransaction, reason: Outcome, leg: int, deadline_s: float) -> None:
        """Have the coordinator of `transaction` log a refusal, unless it already has a state for the id.

        If a group has logged the transaction, `transaction` must have the logged plan, because a group that has
        prepared under one plan ignores an ABORT for another. Raises `CallFailed`.
        """
        command = StepCommand(Step.ABORT, transaction.coordinator, transaction, reason=reason, leg=leg)
        self._record_reply(command.group, await self._send_single(command, deadline_s))

    async def refuse_after_preparing(self, leg: int, leg_reason: int, deadline_s: float) -> None:
        """Have the coordinator refuse a chain, for example because the original transfer of `leg` is unknown.

        The participants prepare first as usual, because one of them may find a refusal that takes precedence. DECIDE is
        never sent, because a coordinator that knows the original under another plan could not decide this one. A chain
        with unknown amounts or a resolved plan is refused without preparing. Raises `CallFailed`.
        """
        # After either exception, the group has logged nothing.
        with contextlib.suppress(OriginalElsewhere, BucketUnderfunded):
            may_prepare = not self.own.plan.resolved and not takes_all_remaining(self.own.rows)
            while may_prepare and not list_variable_legs(self.own) and self._is_preparing():
                if not await self._run_round(deadline_s):
                    break  # A group is in doubt, but the chain is refused in any case.
        if self.own.coordinator in self.states or any(
            logged_state.transaction.digest != self.own.digest for logged_state in self.states.values()
        ):
            return  # A decision or another plan is already on record.
        refusals = [
            (logged_state.leg, logged_state.reason)
            for logged_state in self.states.values()
            if logged_state.state is State.REFUSED
        ]
        failed_leg, reason = first_refusal([*refusals, (leg, leg_reason)])
        await self.refuse(self.own, Outcome(reason), failed_leg, deadline_s)

    def _is_preparing(self) -> bool:
        commands = self._choose_commands()
        return bool(commands) and all(command.step is Step.RESERVE for command in commands)

    def _choose_commands(self) -> Sequence[StepCommand]:
        """Return the steps to send next.

        If a chain's groups prepare one after the other and one of them refuses, the later groups are still asked once.
        They may refuse an earlier leg, and a single group would report that refusal.
        """
        commands = next_steps(self.own, self._fences | self.states, self.context)
        is_refused = any(logged.state is State.REFUSED for logged in self.states.values())
        if not is_refused or len(commands) != 1 or commands[0].step is not Step.ABORT:
            return commands
        transaction = commands[0].transaction
        if transaction.coordinator in self.states or not is_ordered(transaction):
            return commands
        groups = sorted(set(transaction.participants) - self.states.keys() - self._asked_groups)
        return [build_reserve_step(transaction, group, self.context) for group in groups] or commands

    async def refuse_unused_ids(self, deadline_s: float) -> StepReply:
        """Record the transaction's unused ids as refused in all of its groups, and return the coordinator's response.

        Raises `CallFailed`.
        """
        commands = [StepCommand(Step.ABORT, group, self.own, reason=Outcome.CHAIN_FAILED) for group in self.own.groups]
        self.is_begun = True  # The rest of the caller's chain is on record.
        replies = await asyncio.gather(*(self._send_single(command, deadline_s) for command in commands))
        return replies[self.own.groups.index(self.own.coordinator)]

    def mark_in_doubt(self, failed: CallFailed) -> CallFailed:
        """Return the error to report, changed to "outcome unknown" if a group may have logged part of the
        transaction.
        """
        if not self.may_be_on_record or failed.fault.logged is Logged.UNKNOWN:
            return failed
        message = f"{failed.fault.message} (the chain is in progress; retry with the same ids)"
        return CallFailed(outcome_unknown(message)._replace(group=failed.fault.group))

    async def finish(self, deadline_s: float) -> None:
        """Send the two-phase commit steps that remain after the caller's response.

        Recovery workers finish any step that fails.
        """
        while await self._run_round(deadline_s):
            pass

    async def _run_round(self, deadline_s: float) -> bool:
        """Send the next two-phase commit steps concurrently, and return whether the responses brought any news."""
        commands, known_before = self._choose_commands(), (self._fences | self.states, self.context)
        self._asked_groups.update(command.group for command in commands if command.step is Step.RESERVE)
        replies = await asyncio.gather(
            *(self._send(command, deadline_s) for command in commands), return_exceptions=True
        )
        for command, reply in zip(commands, replies, strict=True):
            if isinstance(reply, StepReply):
                self._record_reply(command.group, reply)
        errors = [reply for reply in replies if isinstance(reply, BaseException)]
        if errors:
            self._has_lost_response |= any(
                isinstance(error, CallFailed) and error.fault.logged is Logged.UNKNOWN for error in errors
            )
            raise self._choose_error(errors)
        if not self.context.must_withdraw and any(
            command.step is Step.RELEASE and command.attempt_ns for command in commands
        ):
            await asyncio.sleep(min(WITHDRAWN_PAUSE_S, (deadline_s - asyncio.get_running_loop().time()) / 2))
        return (self._fences | self.states, self.context) != known_before

    @property
    def may_be_on_record(self) -> bool:
        """Whether any group has logged, or may have logged, a two-phase commit step of this transaction."""
        return self._is_on_record or self._has_lost_response or bool(self._fences)

    @property
    def _is_on_record(self) -> bool:
        return self.is_begun or bool(self.states)

    async def _send_single(self, command: StepCommand, deadline_s: float) -> StepReply:
        """Send one two-phase commit step on its own, and raise any failure as `mark_in_doubt` converts it."""
        try:
            return await self._send(command, deadline_s)
        except CallFailed as error:
            raise self.mark_in_doubt(error) from error

    async def _send(self, command: StepCommand, deadline_s: float) -> StepReply:
        """Send one two-phase commit step and return the group's response.

        Until a group has logged the transaction, the request carries its placement epoch, so that routing by an
        outdated placement is rejected. Later steps are valid under any placement and are retried until the deadline.
        """
        if command.step is Step.DECIDE:
            command = await self._refuse_for_credit_limit(command, deadline_s) or command
        sender = self._sender_of(command.group)
        record = build_steps([command], [step_time_ns(command, self.states, self._deadline_ns)])
        try:
            if self._is_on_record:
                replies = await sender.send_with_retries(
                    record, self._sent_as._replace(placement_epoch=ANY_PLACEMENT), deadline_s
                )
            else:
                replies = await sender.send_once(record, self._sent_as, deadline_s)
        except CallFailed as error:
            refuses_ids = command.step is Step.ABORT and command.group != command.transaction.coordinator
            # A participant of an earlier release rejects this ABORT, because it cannot record the ids as refused.
            if refuses_ids and error.fault.reason == Reason.PLAN_DIFFERS:
                return StepReply(
                    TransactionState(command.transaction, State.TOMBSTONE, reason=command.reason, leg=command.leg),
                    False,
                    0,
                )
            is_own = command.step is Step.RESERVE and command.transaction.digest == self.own.digest
            if is_own and error.fault.reason == Reason.PLACEMENT_STALE and self.mismatched_leg is not None:
                # The coordinator replaces this reason with the more precise one.
                await self.refuse(self.own, Outcome.FOLLOWED_MISSING, self.mismatched_leg, deadline_s)
                return StepReply(None, False, 0)
            raise
        responses = replies.answers
        response = responses.entries[0]
        if response["flags"] & SHORT:
            raise BucketUnderfunded(command.transaction, has_leg=bool(response["reason"]))
        if response["reason"] == Outcome.ACCOUNT_IS_SPLIT:
            raise CallFailed(stale_placement("an account of this transfer was split; retry with the same id"))
        if doubts_plan(response):
            self.context = self.context._replace(must_withdraw=True)
        if response["flags"] & OTHER_TRANSACTION:
            other_transaction = decode_transaction(responses.transactions)
            if contains_original(other_transaction, self.own):
                raise OriginalElsewhere(other_transaction)
        logged_state = read_state(responses, 0, command.transaction, command.group)
        return StepReply(logged_state, bool(response["flags"] & ON_RECORD), replies.log_index)

    async def _refuse_for_credit_limit(self, decide: StepCommand, deadline_s: float) -> StepCommand | None:
        """Return an ABORT to replace `decide` if a full reversal exceeds only the credited account's limit.

        DECIDE carries the smaller of the prepared amounts. A coordinator that has neither account cannot tell which
        account had too little, and would report INSUFFICIENT_FUNDS. A participant with both accounts reports only the
        smaller amount too, so the router reads those accounts. That read chooses the reason of a refusal, but never
        causes one. Raises `CallFailed`.
        """
        transaction = decide.transaction
        has_remote_accounts = transaction.leg_count == 1 and transaction.coordinator not in transaction.plan.sides[0]
        if self.read_remaining is None or self.read_headroom is None or not has_remote_accounts:
            return None
        (event,), (groups,) = unpack(transaction.rows), transaction.plan.sides
        # A reversal credits its debit account, and debits its credit account.
        credited_amount, debited_amount = (self.states[group].amounts[0] for group in groups)
        may_be_credit_limit = credited_amount < debited_amount or groups.debit == groups.credit
        if event.kind != Kind.REVERSE or event.amount != AMOUNT_ALL or not may_be_credit_limit:
            return None
        remaining_amounts = await self.read_remaining(transaction.coordinator, [event.followed], deadline_s)
        remaining = remaining_amounts.get(event.followed, 0)
        if remaining <= credited_amount:
            return None
        if groups.debit == groups.credit:
            (_, room), (funds, _) = await self.read_headroom([event.debit, event.credit], event.id, deadline_s)
            if room >= AMOUNT_ALL or (funds < AMOUNT_ALL and not room < remaining - credited_amount <= funds):
                return None
        elif debited_amount < remaining:
            return None
        return StepCommand(Step.ABORT, transaction.coordinator, transaction, reason=Outcome.CREDIT_LIMIT_EXCEEDED)

    def _record_reply(self, group: int, reply: StepReply) -> None:
        if (logged := reply.logged) is not None and logged.state is State.WITHDRAWN:
            self._fences[group], logged = logged, None
        if logged is not None:
            self.replayed = reply.on_record if self.replayed is None else self.replayed
            # Keep one object per distinct transaction, because transactions compare by identity.
            transaction = self._transactions_by_digest.setdefault(logged.transaction.digest, logged.transaction)
            logged = logged._replace(transaction=transaction)
        record_response(self.states, group, logged)
        if reply.log_index:
            self.log_indexes[group] = max(reply.log_index, self.log_indexes.get(group, 0))

    def _choose_error(self, failed: list[BaseException]) -> BaseException:
        """Choose which error of several concurrent requests to raise, preferring one that leaves the outcome
        unknown.
        """
        for error in failed:
            if not isinstance(error, CallFailed) or isinstance(error, BucketUnderfunded):
                return error
        faults = [error for error in failed if isinstance(error, CallFailed)]
        return self.mark_in_doubt(next((error for error in faults if error.fault.logged is Logged.UNKNOWN), faults[0]))


QueryGroup = Callable[[int, PlannedTransaction, int], Awaitable[StepReply]]
"""`query_group` with its first three arguments bound."""
_STATES_WITHOUT_ORIGINAL: Final = REFUSED_STATES | {State.RELEASED, State.WITHDRAWN}
LOOKUP_AT_ONCE_MAX: Final = 32
"""The most original transfers of one chain that are always looked up in a single round trip."""
_RESOLVABLE_FAULTS: Final = (PlanFault.CHAIN_OF_SEVERAL_DECIDERS, PlanFault.BALANCING_IN_CHAIN)


class TransactionPlanner:
    """Assigns a transaction's legs to groups, and revises that plan as groups reveal where its original
    transfers ran.
    """

    def __init__(self, rows: bytes, sides: Iterable[LegGroups]) -> None:
        """Start from `sides`, which holds each leg's groups under the current placement."""
        self.rows, self._sides = rows, list(sides)
        self._originals_within_chain = originals_in_chain = originals_within_chain(rows)
        self.original_ids: Mapping[int, bytes] = {
            leg: original_id for leg, original_id in original_ids(rows).items() if leg not in originals_in_chain
        }
        self._legs_by_original = dict[bytes, list[int]]()
        for leg, original_id in self.original_ids.items():
            self._legs_by_original.setdefault(original_id, []).append(leg)
        self._place_inner_dependents(self._sides)
        self.moved_legs = dict[int, LegGroups]()
        """The new groups of legs that were moved to use the same split-account bucket as a commit, release or reversal.

        The keys are leg indexes. See `place_with_dependents`.
        """
        self._originals: dict[int, OriginalPlacement] = {}
        self._accounts = {leg: _leg_account_ids(rows, original) for leg, original in originals_in_chain.items()}
        """For each leg that commits, releases or reverses a transfer, the two account ids of that original transfer."""
        self._remaining_amounts: dict[bytes, int] = {}
        """How much was left of each original transfer at the latest `read_remaining_amounts`, by id."""
        self.may_resolve = True
        """Whether the chain may get a resolved plan. It is cleared after a group has rejected one."""
        self.doubted_digest = b""
        """The digest of the plan that was withdrawn last. If the next plan is the same, its amounts were current."""

    @property
    def leg_count(self) -> int:
        """The number of transfers in the transaction."""
        return len(self._sides)

    def record_originals(self, transaction: PlannedTransaction) -> None:
        """Record the groups and accounts of any original transfers that `transaction` contains."""
        for index, original_id in enumerate(leg_ids(transaction)):
            for leg in self._legs_by_original.get(original_id, ()):
                self._originals[leg] = OriginalPlacement(transaction.plan.sides[index], transaction.coordinator)
                self._accounts[leg] = _leg_account_ids(transaction.rows, index)

    def build_plan(self, *, must_resolve: bool = False) -> PlannedTransaction | PlanFault:
        """Assign the legs to groups, using the original transfers found so far, or return why that is impossible.

        An original transfer that was not found is assumed to be unlinked. The amounts in a resolved plan are meaningful
        only after `read_remaining_amounts`.
        """
        sides = self._place_legs()
        if not must_resolve:
            transaction = plan_transaction(self.rows, sides, self._originals or NO_ORIGINALS)
            if not isinstance(transaction, PlanFault):
                if not (self.may_resolve and self._can_lock_first() and relies_on_returned_amount(transaction)):
                    return transaction
            elif self.missing_leg is not None:
                return plan_for_refusal(self.rows, self._sides)
            elif not (self.may_resolve and transaction in _RESOLVABLE_FAULTS):
                return transaction
        return plan_resolved(self.rows, sides, self._originals, self._remaining_amounts)

    def _place_legs(self) -> list[LegGroups]:
        placed_sides = self.moved_legs | {leg: original.side for leg, original in self._originals.items()}
        sides = [placed_sides.get(leg, side) for leg, side in enumerate(self._sides)]
        self._place_inner_dependents(sides)
        return sides

    async def resolve_refusal(
        self, plan: TransactionPlan, read_remaining: ReadRemainingAmounts, deadline_s: float
    ) -> PlannedTransaction | None:
        """Return a resolved plan under which to refuse a chain for a missing original, or None to keep `plan`.

        Under `plan`, a group that took no part in the original of an earlier leg would report that original as missing.
        A resolved plan names each original's coordinator, so the other groups do not look for it. The transaction's
        coordinator must not change, because its log excludes concurrent attempts. Raises `CallFailed`.
        """
        missing_leg = self.missing_leg
        if missing_leg is None or all(
            leg > missing_leg or {*plan.sides[leg], plan.coordinator} <= {*original.side, original.coordinator}
            for leg, original in self._originals.items()
        ):
            return None
        await self.read_remaining_amounts(read_remaining, deadline_s)
        chain = plan_resolved(self.rows, self._place_legs(), self._originals, self._remaining_amounts)
        if isinstance(chain, PlanFault):
            return None
        resolved_legs = tuple(
            resolved if resolved.leg in self._originals else resolved._replace(coordinator=plan.coordinator)
            for resolved in chain.plan.resolved
        )
        resolved_plan = TransactionPlan(chain.plan.sides, plan.coordinator, resolved_legs)
        return None if check_plan(self.rows, resolved_plan) else build_transaction(self.rows, resolved_plan)

    def _can_lock_first(self) -> bool:
        """Return whether a resolved plan would lock all originals before any other group prepares."""
        return self.leg_count > 1 and bool(self._originals) and not self._originals_within_chain and self._is_valid

    @property
    def _is_valid(self) -> bool:
        """Whether every original transfer was found, and has the accounts that its leg names."""
        return self.missing_leg is None and self.mismatched_leg is None

    async def read_remaining_amounts(self, read_remaining: ReadRemainingAmounts, deadline_s: float) -> None:
        """Read how much is left of each original transfer from its coordinator. Raises `CallFailed`.

        An original that its coordinator has not decided yet counts as missing from then on.
        """
        ids_by_group = defaultdict[int, set[bytes]](set)
        for leg, original in self._originals.items():
            ids_by_group[original.coordinator].add(self.original_ids[leg])
        reads = (read_remaining(group, sorted(ids), deadline_s) for group, ids in ids_by_group.items())
        self._remaining_amounts = dict(item for amounts in await asyncio.gather(*reads) for item in amounts.items())
        self._originals = {
            leg: original
            for leg, original in self._originals.items()
            if self.original_ids[leg] in self._remaining_amounts
        }

    async def resolve(self, read_remaining: ReadRemainingAmounts, deadline_s: float) -> PlannedTransaction | PlanFault:
        """Return the chain with the amount that each leg would move now. Raises `CallFailed`."""
        await self.read_remaining_amounts(read_remaining, deadline_s)
        return self.build_plan(must_resolve=self.missing_leg is None)

    def accounts_off_home(self) -> list[bytes]:
        """Return the accounts that an original transfer used outside their home groups.

        An original transfer is one that this chain commits, releases or reverses. The result is empty if every leg is a
        commit, release or reversal, or if the chain is certain to be refused.
        """
        if len(self._originals) + len(self._originals_within_chain) == self.leg_count or not self._is_valid:
            return []
        placements = (
            zip(_leg_account_ids(self.rows, leg), original.side, self._sides[leg], strict=True)
            for leg, original in self._originals.items()
        )
        return sorted(
            {account for leg_placements in placements for account, group, home in leg_placements if group != home}
        )

    def place_with_dependents(self, splits: SplitMap) -> dict[int, LegGroups]:
        """Return the independent legs that should run on the same bucket as a dependent leg, with their new groups.

        This applies to split accounts that have a limit or that a leg balances. A leg uses the bucket of the last
        dependent leg before it, or else of the first dependent leg. One group then sees all the money that the chain
        frees, pays in and spends on that account.

        The original's coordinator takes part in every plan, so the id still has one outcome. Each leg also keeps one
        side in the group where a single transfer between its accounts would run, because its own dependent transfers
        look for it there. If a variable leg needs that side's account in another bucket, the leg's other account uses
        its bucket in that group instead. It has one, because it was split earlier (`choose_anchor_account`).
        """
        one_bucket_accounts = set(_list_one_bucket_accounts(self.rows, splits))
        buckets, moved_legs = dict[bytes, int](), dict[int, LegGroups]()
        for leg in (*sorted(self._originals, reverse=True), *range(self.leg_count)):
            accounts, homes = _leg_account_ids(self.rows, leg), self._sides[leg]
            if leg in self._originals:
                buckets.update(zip(accounts, self._originals[leg].side, strict=True))
            elif leg not in self._originals_within_chain:
                anchor = choose_anchor_account(*map(splits.account_placement, accounts, homes))
                other, groups = 1 - anchor, list(homes)
                wanted_groups = [buckets.get(account, home) for account, home in zip(accounts, homes, strict=True)]
                if wanted_groups[anchor] != homes[anchor] and accounts[anchor] in one_bucket_accounts:
                    groups[anchor], groups[other] = wanted_groups[anchor], homes[anchor]
                elif splits.limited_side(accounts[other]) or accounts[other] in one_bucket_accounts:
                    groups[other] = wanted_groups[other]
                if groups != list(homes):
                    moved_legs[leg] = LegGroups(*groups)
        return moved_legs

    def _place_inner_dependents(self, sides: list[LegGroups]) -> None:
        """Give each leg that commits, releases or reverses an earlier leg of this chain the same groups as that leg."""
        for leg, original in self._originals_within_chain.items():
            sides[leg] = sides[original]

    @property
    def missing_leg(self) -> int | None:
        """The index of the first leg that commits, releases or reverses a transfer that has not been found.

        None if there is no such leg or the chain has only one leg.
        """
        unknown_legs = [leg for leg in self.original_ids if leg not in self._originals]
        return unknown_legs[0] if unknown_legs and self.leg_count > 1 else None

    @property
    def mismatched_leg(self) -> int | None:
        """The index of the first leg that names different accounts than its original transfer, or None."""
        legs = (leg for leg, accounts in self._accounts.items() if accounts != _leg_account_ids(self.rows, leg))
        return min(legs, default=None)

    async def find_earlier_attempt(self, query: QueryGroup) -> tuple[int, TransactionState] | None:
        """Return a group that has logged an earlier attempt to post the same transfers, and its state, or None.

        However that attempt was routed, one of the queried groups has logged it. Raises `CallFailed`.
        """
        originals = self._originals.values()
        groups = {group for side in (*self._sides, *(original.side for original in originals)) for group in side}
        groups.update(original.coordinator for original in originals)
        for group in sorted(groups):
            plan = TransactionPlan((LegGroups(group, group),) * self.leg_count, group)
            logged = (await query(group, build_transaction(self.rows, plan), 0)).logged
            if logged and logged.state is not State.WITHDRAWN and read_caller_rows(logged.transaction) == self.rows:
                return group, logged
        return None

    async def look_up_originals(self, query: QueryGroup) -> None:
        """Find out where the original transfers ran that have not been found yet. Raises `CallFailed`.

        Each original is looked up in the home groups of its accounts. A long chain first requests the whole transaction
        of its first original, because it usually commits or reverses one other chain. It then asks one home per
        original, and the other home only if that fails.
        """
        lookups = [(leg, group) for leg in self.original_ids for group in self._sides[leg]]
        if len(self._legs_by_original) > LOOKUP_AT_ONCE_MAX:
            await self._look_up(query, lookups[:2], 0)
            await self._look_up(query, lookups[1::2], PROBE_ATTEMPT)
            lookups = [(leg, group) for leg, group in lookups if group != self._sides[leg].credit]
        await self._look_up(query, lookups, PROBE_ATTEMPT)

    async def _look_up(self, query: QueryGroup, lookups: Iterable[tuple[int, int]], attempt: int) -> None:
        """Ask for the originals that are still unknown. Each lookup is a leg's index and the group to ask."""
        probed_legs = {(self.original_ids[leg], group): leg for leg, group in lookups if leg not in self._originals}
        queries = [query(group, self._build_probe(leg, group), attempt) for (_, group), leg in probed_legs.items()]
        states = (logged for logged, _, _ in await asyncio.gather(*queries) if logged is not None)
        transactions = {
            logged.transaction.digest: logged.transaction
            for logged in states
            if logged.state not in _STATES_WITHOUT_ORIGINAL
        }
        for transaction in transactions.values():
            self.record_originals(transaction)

    def _build_probe(self, leg: int, group: int) -> PlannedTransaction:
        """Build a dummy transaction with the id of a leg's original transfer, in order to query a group for that id.

        A group that knows the id responds with the transaction that contains the original.
        """
        row = bytearray(self.rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES])
        row[:16], row[64:80] = row[64:80], bytes(16)
        row[48:64], row[122:124] = (1).to_bytes(16, "little"), bytes((Kind.POST, 0))
        row[116:120] = bytes(4)  # An adjustment's timeout is invalid on a POST.
        return build_transaction(bytes(row), TransactionPlan((LegGroups(group, group),), group))


def _list_one_bucket_accounts(rows: bytes, splits: SplitMap) -> Iterator[bytes]:
    """Yield the split accounts that a chain must use in a single bucket, because a variable leg depends on them."""
    for event in filter(is_variable, unpack(rows)):
        for account, balancing_flag in ((event.debit, Flag.BALANCING_DEBIT), (event.credit, Flag.BALANCING_CREDIT)):
            if account in splits and (event.flags & balancing_flag or splits.limited_side(account)):
                yield account


def _leg_account_ids(rows: bytes, leg: int) -> tuple[bytes, bytes]:
    start = leg * RECORD_BYTES
    return rows[start + 16 : start + 32], rows[start + 32 : start + 48]


ENTANGLED_AMOUNTS: Final = invalid(
    PlanFault.BALANCING_IN_CHAIN,
    "later legs of this chain depend on the amounts of its balancing legs in more than one group, or a balancing leg "
    "depends on a split account that the chain uses in several buckets, so nothing was posted; split the chain, or see "
    "the manual's page on transfers for the chains that can span groups",
)
VARIABLE_LEGS_UNSUPPORTED: Final = refused(
    Reason.CALL_UNKNOWN,
    "a group of this chain is not known to support balancing legs and reservations, so nothing was posted: start all "
    "of its replicas, or finish `posting-engine upgrade`, and retry",
)
LONG_CHAINS_UNSUPPORTED: Final = refused(
    Reason.CALL_UNKNOWN,
    f"a group of this chain is not known to support more than {LEGACY_CHAIN_LEGS_MAX} legs across groups, and an "
    "earlier attempt may have been posted: start all replicas, or finish `posting-engine upgrade`, and retry with the "
    "same ids",
)
PLAN_FAULT_MESSAGES: Final[Mapping[PlanFault, str]] = {
    PlanFault.CHAIN_TOO_LONG: "the chain has too many legs; split it into shorter chains",
    PlanFault.CHAIN_OVER_TOO_MANY_GROUPS: (
        "the chain's accounts are in more groups than one chain may touch; split it into shorter chains"
    ),
    PlanFault.CHAIN_OF_SEVERAL_DECIDERS: (
        "the chain's original transfers were decided by different groups, which needs this release on every replica "
        "and backup; finish the upgrade, or commit, release or reverse them separately"
    ),
    PlanFault.BALANCING_IN_CHAIN: (
        "a chain between groups can contain a leg for the whole remaining amount only if every replica and backup "
        "runs this release; finish the upgrade, or give an explicit amount"
    ),
    PlanFault.GROUP_UNKNOWN: "an account of the chain belongs to a group that is not part of this cluster",
}
