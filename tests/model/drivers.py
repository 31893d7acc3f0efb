"""The model's router and recovery worker, which wrap the engine's driver with optional injected bugs."""

from collections.abc import Mapping

from engine.core.cross_group.driver import (
    DriverContext,
    build_reserve_step,
    is_superseded,
    next_steps,
    reportable_decision,
)
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import REFUSED_STATES, State, Step, StepCommand, TransactionState, took_effect
from engine.core.cross_group.withdrawal import omit_fences
from engine.core.outcomes import Outcome, is_conflict
from tests.model.rules import RULES, Rules

States = Mapping[int, TransactionState]
OVERDUE = Outcome.CHAIN_ABORTED


def orders(rules: Rules, own: PlannedTransaction, states: States, facts: DriverContext) -> tuple[StepCommand, ...]:
    """Return the commands that a driver may send: the engine's `next_steps`, modified by any injected bug."""
    if rules is RULES:
        return _list_steps(own, states, facts)
    facts = facts._replace(
        is_overdue=facts.is_overdue and (rules.deadline_aborts or not _reserves(states, facts.worker_group))
    )
    seen = states if rules.plans_compared else {at: _taken_for(own, logged) for at, logged in states.items()}
    sent = [order for order in _list_steps(own, seen, facts) if _sends(rules, order)]
    if not rules.released_chains_aborted and any(logged.state is State.RELEASED for logged in states.values()):
        sent = [order for order in sent if order.step is not Step.ABORT]
    if not rules.fences_named:
        sent = [order._replace(attempt_ns=0) if order.step is Step.RESERVE else order for order in sent]
    if not rules.earliest_prepare_named:
        latest_ns = max((logged.timestamp_ns for logged in omit_fences(states).values()), default=0)
        sent = [order._replace(attempt_ns=latest_ns) if order.step is Step.DECIDE else order for order in sent]
    for chain in {own, *(logged.transaction for logged in states.values())}:
        sent += _faulty(rules, chain, states, facts)
    return tuple(sent)


def _list_steps(own: PlannedTransaction, states: States, facts: DriverContext) -> tuple[StepCommand, ...]:
    """Return the engine's next steps, with the RESERVE steps that it only postpones for the order of groups.

    Safety must not depend on that order, because routers of earlier releases prepare all participants at once.
    """
    commands = dict.fromkeys(next_steps(own, states, facts))
    for chain in [command.transaction for command in commands if command.step is Step.RESERVE]:
        is_begun = any(at in states and states[at].transaction.digest == chain.digest for at in chain.participants)
        groups = chain.participants if is_begun else chain.first_participants
        commands |= dict.fromkeys(build_reserve_step(chain, at, facts) for at in groups if at not in states)
    return tuple(commands)


def _taken_for(own: PlannedTransaction, logged: TransactionState) -> TransactionState:
    return logged._replace(transaction=own) if own.leg_count == logged.transaction.leg_count else logged


def _reserves(states: States, holder: int | None) -> bool:
    return holder is not None and holder in states and states[holder].state is State.RESERVED


def _sends(rules: Rules, order: StepCommand) -> bool:
    if order.step is not Step.ABORT:
        return True
    if order.group != order.transaction.coordinator:
        return rules.ids_burned
    if order.reason == OVERDUE:
        return True
    return rules.conflicts_carried if is_conflict(order.reason) else rules.refusals_carried


def _faulty(rules: Rules, chain: PlannedTransaction, states: States, facts: DriverContext) -> list[StepCommand]:
    sent = []
    ours = {at: states[at] for at in chain.participants if at in states and states[at].transaction is chain}
    reserved = [logged for logged in ours.values() if logged.state is State.RESERVED]
    mine = ours.get(facts.worker_group) if facts.worker_group is not None else None
    if not rules.decided_after_all and reserved:
        amounts = tuple(map(min, zip(*(logged.amounts for logged in reserved), strict=True)))
        sent.append(StepCommand(Step.DECIDE, chain.coordinator, chain, amounts))
    if not rules.aborts_by_holders_only and facts.worker_group is None:
        sent.append(StepCommand(Step.ABORT, chain.coordinator, chain, reason=OVERDUE))
    if mine and facts.worker_group is not None:
        sent += _faulty_worker(rules, facts.worker_group, mine, facts.is_overdue)
    return sent


def _faulty_worker(rules: Rules, at: int, mine: TransactionState, overdue: bool) -> list[StepCommand]:
    if mine.state is State.RESERVED and not rules.workers_ask:
        return [StepCommand(Step.COMMIT, at, mine.transaction, mine.amounts, mine.given_back)]
    if mine.state is State.RESERVED and overdue and not rules.reservations_end_by_decider:
        return [StepCommand(Step.RELEASE, at, mine.transaction)]
    if mine.state is State.HELD and overdue and not rules.expiry_by_decider:
        holds = [
            (leg, hold)
            for leg, hold in zip(mine.transaction.reservation_legs, mine.reservations, strict=True)
            if hold.remaining
        ]
        return [
            StepCommand(Step.EXPIRE, at, mine.transaction, given_back=(hold.remaining,), leg=leg) for leg, hold in holds
        ]
    return []


def told(rules: Rules, own: PlannedTransaction, states: States) -> TransactionState | None:
    """Return the response that a caller may get. It is the engine's own response, unless a rule is off."""
    right = reportable_decision(own, states)
    if right and not rules.followers_start_at_home and is_superseded(own, omit_fences(states)):
        right = states.get(own.coordinator, right)  # Routers of earlier releases do not recognize superseded plans.
    if right and not rules.standoffs_refused and _is_standoff(own, right, states):
        return None
    if right or rules is RULES:
        return right
    for logged in states.values():
        if not rules.refusal_told_by_decider and logged.state is State.REFUSED:
            return logged
    decided = states.get(own.coordinator)
    if not rules.ids_burned and decided and decided.transaction.rows == own.rows and decided.state in REFUSED_STATES:
        return decided
    early = not rules.holds_marked if own.reservation_legs else not rules.posted_told_after_credits
    if early and decided and decided.transaction is own and took_effect(decided):
        return decided
    return None


def _is_standoff(own: PlannedTransaction, right: TransactionState, states: States) -> bool:
    """Return whether the response's coordinator has recorded a different plan for the same transfers."""
    named, decided = right.transaction, states.get(right.transaction.coordinator)
    return named.rows == own.rows and decided is not None and decided.transaction.digest != named.digest
