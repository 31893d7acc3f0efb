"""Has groups log the refusals that only a router can find."""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from engine.commit_driver.items import Origin
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.transaction import (
    BucketUnderfunded,
    OriginalElsewhere,
    RouteDoubted,
    TransactionDriver,
    mark_in_progress,
)
from engine.core.cross_group.bounded_legs import list_variable_legs
from engine.core.cross_group.driver import first_refusal, leg_outcomes
from engine.core.cross_group.move_legs import list_caller_legs
from engine.core.cross_group.plan import (
    LegGroups,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    takes_all_remaining,
)
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_responses import StepReply
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import AMOUNT_ALL, LAST_WORD, LINKED_BIT, Kind, Words
from engine.core.outcomes import Outcome
from engine.core.scheme_options import is_recall
from engine.rpc.faults import CallFailed, Fault, Reason
from router.cross_group.lookups import send_step
from router.posting.batch import BatchContext
from router.posting.network import SplitAccountServices


async def refuse(driver: TransactionDriver, transaction: PlannedTransaction, reason: int, leg: int) -> None:
    """Have the coordinator of `transaction` log a refusal, unless it already has a state for the id.

    If a group has logged the transaction, `transaction` must have the logged plan, because a group that has prepared
    under one plan ignores an ABORT for another. Raises `CallFailed`.
    """
    await driver.run_round([StepCommand(Step.ABORT, transaction.coordinator, transaction, reason=reason, leg=leg)])


async def refuse_missing_original(driver: TransactionDriver, leg: int) -> None:
    """Have the coordinator refuse a chain because the original transfer of `leg` is unknown.

    The participants prepare first as usual, because one of them may find a refusal that takes precedence. DECIDE is
    never sent, because a coordinator that knows the original under another plan could not decide this one. A chain with
    unknown amounts or a resolved plan is refused without preparing. Raises `CallFailed`.
    """
    own, states = driver.own, driver.states
    may_prepare = not (own.plan.resolved or takes_all_remaining(own.rows) or list_variable_legs(own))
    with suppress(OriginalElsewhere, BucketUnderfunded, RouteDoubted):  # The group has logged nothing.
        while may_prepare:
            _, commands = driver.choose_steps()
            # If a group is in doubt, the round brings no news, but the chain is refused in any case.
            may_prepare = {command.step for command in commands} == {Step.RESERVE} and await driver.run_round(commands)
    if own.coordinator in states or any(logged.transaction.digest != own.digest for logged in states.values()):
        return  # A decision or another plan is already on record.
    refusals = [(logged.leg, logged.reason) for logged in states.values() if logged.state is State.REFUSED]
    failed_leg, reason = first_refusal([*refusals, (leg, Outcome.FOLLOWED_MISSING)])
    await refuse(driver, own, reason, failed_leg)


async def check_credit_limit(
    splits: SplitAccountServices, driver: TransactionDriver, decide: StepCommand
) -> StepCommand:
    """Return `decide`, or an ABORT if a full reversal exceeds only the credited account's limit.

    DECIDE carries the smaller of the prepared amounts. A coordinator that has neither account cannot tell which account
    had too little, and would report INSUFFICIENT_FUNDS. A participant with both accounts reports only the smaller
    amount too, so the router reads those accounts. That read chooses the reason of a refusal, but never causes one.
    Raises `CallFailed`.
    """
    transaction, deadline_s = decide.transaction, driver.origin.deadline_s
    if transaction.leg_count > 1 or transaction.coordinator in transaction.plan.sides[0]:
        return decide
    (event,), (groups,) = unpack(transaction.rows), transaction.plan.sides
    # A reversal credits its debit account, and debits its credit account.
    credited_amount, debited_amount = (driver.states[group].amounts[0] for group in groups)
    may_be_credit_limit = credited_amount < debited_amount or groups.debit == groups.credit
    if event.kind != Kind.REVERSE or event.amount != AMOUNT_ALL or is_recall(event) or not may_be_credit_limit:
        return decide
    remaining_amounts = await splits.read_remaining(transaction.coordinator, [event.followed], deadline_s)
    if (remaining := remaining_amounts.get(event.followed, 0)) <= credited_amount:
        return decide
    if groups.debit == groups.credit:
        (_, room), (funds, _) = await splits.read_headroom([event.debit, event.credit], event.id, deadline_s)
        if room >= AMOUNT_ALL or (funds < AMOUNT_ALL and not room < remaining - credited_amount <= funds):
            return decide
    elif debited_amount < remaining:
        return decide
    return StepCommand(Step.ABORT, transaction.coordinator, transaction, reason=Outcome.CREDIT_LIMIT_EXCEEDED)


async def refuse_conflicting_chain(
    context: BatchContext, first_row: int, own: PlannedTransaction, owner: TransactionState
) -> None:
    """Store the outcomes of a chain with an id that `owner` has taken, after recording its unused ids as refused."""
    planned_legs, reply = list_caller_legs(own), StepReply(None)
    unused_legs = [leg for leg, outcome in enumerate(leg_outcomes(own, owner)) if outcome is Outcome.CHAIN_FAILED]
    rows, sides = (
        first_row + np.array(unused_legs, np.int64),
        [own.plan.sides[planned_legs[leg]] for leg in unused_legs],
    )
    try:
        if unused_legs:
            reply = await record_unused_ids(context.network.lanes, context.origin, context.transfers[rows], sides)
    except CallFailed as error:
        context.posting.fail(first_row + np.arange(len(planned_legs)), error.fault)
    else:
        context.posting.store_decision(first_row, own, owner)
        context.posting.store_refused_ids(rows, reply)


async def record_unused_ids(lanes: Lanes, origin: Origin, legs: Words, sides: Sequence[LegGroups]) -> StepReply:
    """Record the other legs of a chain with an id conflict as refused, so that lookups find them as on one group.

    `legs` is a copy of those transfers, and `sides` holds their groups. Returns the coordinator's response. Raises
    `CallFailed`.
    """
    legs[-1, LAST_WORD] &= ~LINKED_BIT
    chain, coordinator_reply = (
        build_transaction(legs.tobytes(), TransactionPlan(tuple(sides), sides[-1].credit)),
        StepReply(None),
    )
    commands = [StepCommand(Step.ABORT, group, chain, reason=Outcome.CHAIN_FAILED) for group in chain.groups]
    for group, sent in [(command.group, send_step(lanes, origin, command, is_open=True)) for command in commands]:
        reply, _ = await sent
        if not isinstance(reply, Fault):
            coordinator_reply = reply if group == chain.coordinator else coordinator_reply
        elif group == chain.coordinator or reply.reason != Reason.PLAN_DIFFERS:  # Earlier participants reject the step.
            raise CallFailed(mark_in_progress(reply, len(legs) + 1))
    return coordinator_reply
