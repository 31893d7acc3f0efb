"""The model's router and recovery worker, which wrap the engine's driver with optional injected bugs."""

from collections.abc import Mapping

from engine.core.cross_group.driver import Facts, answer, next_steps
from engine.core.cross_group.plan import Chain
from engine.core.cross_group.states import REFUSALS, ChainState, Order, State, Step, took_effect
from engine.core.outcomes import Outcome, is_conflict
from tests.model.rules import RULES, Rules

States = Mapping[int, ChainState]
OVERDUE = Outcome.CHAIN_ABORTED


def orders(rules: Rules, own: Chain, states: States, facts: Facts) -> tuple[Order, ...]:
    """Return the commands that a driver may send: the engine's `next_steps`, modified by any injected bug."""
    if rules is RULES:
        return next_steps(own, states, facts)
    facts = facts._replace(overdue=facts.overdue and (rules.deadline_aborts or not _reserves(states, facts.holder)))
    seen = states if rules.plans_compared else {at: _taken_for(own, logged) for at, logged in states.items()}
    sent = [order for order in next_steps(own, seen, facts) if _sends(rules, order)]
    for chain in {own, *(logged.chain for logged in states.values())}:
        sent += _faulty(rules, chain, states, facts)
    return tuple(sent)


def _taken_for(own: Chain, logged: ChainState) -> ChainState:
    return logged._replace(chain=own) if own.legs == logged.chain.legs else logged


def _reserves(states: States, holder: int | None) -> bool:
    return holder is not None and states[holder].state is State.RESERVED


def _sends(rules: Rules, order: Order) -> bool:
    if order.step is not Step.ABORT:
        return True
    if order.group != order.chain.decider:
        return rules.ids_burned
    if order.reason == OVERDUE:
        return True
    return rules.conflicts_carried if is_conflict(order.reason) else rules.refusals_carried


def _faulty(rules: Rules, chain: Chain, states: States, facts: Facts) -> list[Order]:
    sent = []
    ours = {at: states[at] for at in chain.others if at in states and states[at].chain is chain}
    reserved = [logged for logged in ours.values() if logged.state is State.RESERVED]
    mine = ours.get(facts.holder) if facts.holder is not None else None
    if not rules.decided_after_all and reserved:
        amounts = tuple(map(min, zip(*(logged.amounts for logged in reserved), strict=True)))
        sent.append(Order(Step.DECIDE, chain.decider, chain, amounts))
    if not rules.aborts_by_holders_only and facts.holder is None:
        sent.append(Order(Step.ABORT, chain.decider, chain, reason=OVERDUE))
    if mine and facts.holder is not None:
        sent += _faulty_worker(rules, facts.holder, mine, facts.overdue)
    return sent


def _faulty_worker(rules: Rules, at: int, mine: ChainState, overdue: bool) -> list[Order]:
    if mine.state is State.RESERVED and not rules.workers_ask:
        return [Order(Step.COMMIT, at, mine.chain, mine.amounts, mine.given_back)]
    if mine.state is State.RESERVED and overdue and not rules.reservations_end_by_decider:
        return [Order(Step.RELEASE, at, mine.chain)]
    if mine.state is State.HELD and overdue and not rules.expiry_by_decider:
        holds = [(leg, hold) for leg, hold in zip(mine.chain.holds, mine.holds, strict=True) if hold.rest]
        return [Order(Step.EXPIRE, at, mine.chain, given_back=(hold.rest,), leg=leg) for leg, hold in holds]
    return []


def told(rules: Rules, own: Chain, states: States) -> ChainState | None:
    """Return the response that a caller may get. It is the engine's own response, unless a rule is off."""
    right = answer(own, states)
    if right and not rules.standoffs_refused and _is_standoff(own, right, states):
        return None
    if right or rules is RULES:
        return right
    for logged in states.values():
        if not rules.refusal_told_by_decider and logged.state is State.REFUSED:
            return logged
    decided = states.get(own.decider)
    if not rules.ids_burned and decided and decided.chain.rows == own.rows and decided.state in REFUSALS:
        return decided
    early = not rules.holds_marked if own.holds else not rules.posted_told_after_credits
    if early and decided and decided.chain is own and took_effect(decided):
        return decided
    return None


def _is_standoff(own: Chain, right: ChainState, states: States) -> bool:
    """Return whether the response's coordinator has recorded a different plan for the same transfers."""
    named, decided = right.chain, states.get(right.chain.decider)
    return named.rows == own.rows and decided is not None and decided.chain.digest != named.digest
