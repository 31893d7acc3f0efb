"""Remembers which steps the rules in `driver` choose, because most transactions pass through the same few states.

If every group reports the driver's own plan, the rules depend only on the roles of the groups and on their states. The
cache stores the steps that the rules chose for the first such transaction, and fills in each later transaction's own
amounts. It contains no rule of its own. Conflicts, withdrawals, expiries and resolved plans always run the rules.
"""

from collections.abc import Hashable, Mapping, Sequence
from typing import Final

from engine.core.cross_group.driver import (
    REPLANNING_CONTEXT,
    ROUTER_CONTEXT,
    DriverContext,
    build_decide_step,
    next_steps,
    reportable_decision,
)
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.prepare_order import find_spending_groups
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState

ENTRIES_MAX: Final = 1 << 14
_DECIDE, _ABORT, _APPLYING_STEPS = Step.DECIDE, Step.ABORT, (Step.COMMIT, Step.HOLD)
_WITHDRAWN, _EXPIRED = State.WITHDRAWN, State.EXPIRED


class RuleCache:
    """Returns the results of `reportable_decision` and `next_steps` in a fraction of their time."""

    def __init__(self) -> None:
        self._choices: dict[Hashable, tuple[bool, list[tuple[Step, int]]]] = {}
        """Whether the coordinator's state may be reported, and each next step with its group."""

    def choose(
        self, own: PlannedTransaction, states: Mapping[int, TransactionState], context: DriverContext
    ) -> tuple[TransactionState | None, Sequence[StepCommand]]:
        """Return the decision if it may be reported, and the steps to send next."""
        key = _build_key(own, states) if context is ROUTER_CONTEXT or context is REPLANNING_CONTEXT else None
        if (choice := self._choices.get(key)) is None:
            decision, new_commands = reportable_decision(own, states), next_steps(own, states, context)
            if key is not None:
                if len(self._choices) >= ENTRIES_MAX:
                    self._choices.clear()
                self._choices[key] = decision is not None, [(command.step, command.group) for command in new_commands]
            return decision, new_commands
        is_reportable, steps = choice
        coordinator, commands = own.plan.coordinator, []
        decision = states[coordinator] if is_reportable else None
        for step, group in steps:
            if step is _DECIDE:
                commands.append(build_decide_step(own, [states[participant] for participant in own.participants]))
            elif step in _APPLYING_STEPS:
                decided = states[coordinator]
                commands.append(StepCommand(step, group, own, decided.amounts, decided.given_back))
            elif step is _ABORT:  # The rules choose among the groups' refusals.
                return decision, next_steps(own, states, context)
            else:
                commands.append(StepCommand(step, group, own))
        return decision, commands


def _build_key(own: PlannedTransaction, states: Mapping[int, TransactionState]) -> Hashable:
    """Return everything that the rules' choice depends on, or None if the transaction is unusual."""
    sides, coordinator, resolved = own.plan
    if resolved:
        return None
    key: list[Hashable] = [
        coordinator,
        own.groups,
        own.first_participants,
        own.credited_groups,
        not own.reservation_legs,
    ]
    if (
        len(own.participants) > 1
        and len(sides) > 1
        and len(own.participants) - len(states.keys() & own.participants) > 1
    ):
        key.append(frozenset(find_spending_groups(own)))
    for group, logged in states.items():
        if logged.transaction is not own or logged.state is _WITHDRAWN:
            return None
        for reservation in logged.reservations:
            if reservation.state is _EXPIRED:
                return None
        key += group, logged.state, any(logged.given_back)
    return tuple(key)
