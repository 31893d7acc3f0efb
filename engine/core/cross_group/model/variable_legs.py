"""The reference model of the variable legs of a cross-group chain (`engine.core.cross_group.bounded_legs`)."""

from collections.abc import Sequence
from typing import Final

from engine.core.conditions import is_condition
from engine.core.cross_group.bounded_legs import find_exact_legs, is_variable
from engine.core.cross_group.model.legs import LegRules, StepLeg
from engine.core.formats.record_objects import Event
from engine.core.model.rules import PREPARED_AMOUNT_MAX, Refusal
from engine.core.outcomes import PRECEDENCE, Outcome, build_precedence_ranks

_OUTCOME_RANKS: Final = build_precedence_ranks().tolist()
_OVERFLOWS: Final = (Outcome.DEBIT_ACCOUNT_OVERFLOW, Outcome.CREDIT_ACCOUNT_OVERFLOW)


class VariableLegRules(LegRules):
    """Extends the rules for cross-group legs with the legs whose amounts depend on balances."""

    def mark_bounded_legs(self, legs: Sequence[StepLeg]) -> list[StepLeg]:
        """Return the legs of a chain, with `is_bounded` set where this group cannot determine the amount alone."""
        exact_legs = find_exact_legs(((leg.number, leg.event, leg.side) for leg in legs), self.group)
        return [leg._replace(is_bounded=is_variable(leg.event) and leg.number not in exact_legs) for leg in legs]

    def check_leg_without_amount(self, leg: StepLeg) -> Refusal | None:
        """Return the first reason to refuse a POST or RESERVE leg that does not depend on its amount."""
        refusal: Refusal | None = self.check_business_day(leg.event)
        if refusal is None and self.group in leg.side:
            refusal = self._check_leg_accounts(leg.event, leg.side, True)
            if refusal is None and not is_condition(leg.event):
                refusal = self.check_prevention(leg.event) or self._check_account_status(self._localize(leg, 0))
        return refusal

    def prepare_variable_leg(self, leg: StepLeg, wanted_amount: int) -> tuple[Refusal | None, int, int]:
        """Validate a variable leg as a participant, and return (refusal, amount, refusal for any larger amount)."""
        refusal = self.check_leg_without_amount(leg)
        if refusal is not None or self.group not in leg.side:
            return refusal, leg.event.amount, 0
        event = self._localize(leg, wanted_amount)
        refusal, amount = self.measure_leg(event)
        if refusal is not None:
            return refusal, amount, 0
        refusal = self.check_leg_amount(event, amount)
        return self._find_bound(event, amount, refusal) if refusal and leg.is_bounded else (refusal, amount, 0)

    def _find_bound(self, event: Event, refused_amount: int, refusal: Refusal) -> tuple[Refusal | None, int, int]:
        """Find the largest amount below `refused_amount` that the accounts accept."""
        bound = 0
        while refused_amount - bound > 1:
            middle = (bound + refused_amount) // 2
            if (middle_refusal := self.check_leg_amount(event, middle)) is None:
                bound = middle
            else:
                refused_amount, refusal = middle, middle_refusal
        reason = refusal if isinstance(refusal, Outcome) else refusal.reason
        if reason in _OVERFLOWS and bound >= PREPARED_AMOUNT_MAX:
            return None, PREPARED_AMOUNT_MAX, reason
        return (None, bound, reason) if isinstance(refusal, Outcome) else (refusal, bound, 0)

    def decide_variable_leg(self, leg: StepLeg, wanted_amount: int) -> tuple[Refusal | None, int]:
        """Validate a variable leg as the coordinator, and return (refusal, amount).

        `leg.amount` is the participants' lowest bound, and `leg.returned` is their refusal for a larger amount, or 0.
        """
        bound_reason = leg.returned % (1 << 64)
        bound_reason = bound_reason if bound_reason in PRECEDENCE else 0
        amount = wanted_amount if bound_reason else min(wanted_amount, leg.amount)
        refusal = self.check_leg_without_amount(leg)
        if refusal is None and self.group in leg.side:
            refusal, amount = self.measure_leg(
                self._localize(leg, leg.event.amount if is_condition(leg.event) else amount)
            )
        if refusal is not None:
            return refusal, amount
        if self.group in leg.side:
            refusal = self.check_leg_amount(self._localize(leg, amount), amount)
        is_own_first = isinstance(refusal, Outcome) and _OUTCOME_RANKS[refusal] < _OUTCOME_RANKS[bound_reason]
        return (Outcome(bound_reason) if amount > leg.amount and not is_own_first else refusal), amount

    def _localize(self, leg: StepLeg, amount: int) -> Event:
        """Return a leg with the given amount, and with the accounts on which this group books it."""
        debit, credit = self.find_leg_accounts(leg.event, leg.side) or (leg.event.debit, leg.event.credit)
        return leg.event._replace(debit=debit, credit=credit, amount=amount)
