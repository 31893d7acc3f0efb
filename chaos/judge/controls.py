"""Checks that each account control refuses the payments that it must refuse, and no others.

The checks of balances use bounds, as `chaos.judge.funds` does, so concurrent payments need not be ordered.
"""

from collections.abc import Iterator
from typing import Final

from chaos.history import BALANCES, Control, RecordedLeg, RecordedUpdate
from chaos.judge.control_periods import ControlPeriods
from chaos.judge.facts import NEVER, HistoryFacts, ObservedPayment
from chaos.judge.funds import sum_ended_reservations, sum_reservations
from chaos.judge.promises import CheckFindings, Promise
from chaos.judge.reads import compute_posted_bounds

CONTROL_REFUSALS: Final = {
    "DEBIT_ACCOUNT_FROZEN": (Control.FREEZE, "debit"),
    "CREDIT_ACCOUNT_FROZEN": (Control.FREEZE, "credit"),
    "DEBIT_ACCOUNT_CLOSED": (Control.REDACTION, "debit"),
    "CREDIT_ACCOUNT_CLOSED": (Control.REDACTION, "credit"),
    "DEBITS_BLOCKED": (Control.DEBIT_BLOCK, "debit"),
    "CREDITS_BLOCKED": (Control.CREDIT_BLOCK, "credit"),
    "CREDIT_LIMIT_EXCEEDED": (Control.BALANCE_MAX, "credit"),
}
"""The control that causes each refusal, and the side of the account that has the control."""
TWO_SIDED_CONTROLS: Final = (Control.FREEZE, Control.REDACTION)
"""The controls that stop both directions, including commits and forced transfers."""


def check_controls(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check the outcome of each payment, and the texts in each linearizable read, against the run's updates."""
    periods = ControlPeriods(facts)
    rules = _ControlRules(facts, periods)
    for payment in facts.payments:
        at_ns = payment.first_response_ns
        for leg, result in payment.leg_results:
            if payment.took_effect:
                for control, name in rules.find_ignored_controls(payment, leg):
                    findings.add(Promise.LIMIT, f"{payment} was posted despite the {control} of {name}", at_ns)
            elif result.outcome in CONTROL_REFUSALS and (reason := rules.refute(payment, leg, result.outcome)):
                findings.add(Promise.REFUSAL, f"{payment} was refused as {result.outcome}, but {reason}", at_ns)
    for call, name, balance in facts.iter_read_results(BALANCES):
        at_ns = call.responded_ns or NEVER
        control = Control.REDACTION if balance.has_texts else Control.TEXTS
        if periods.find_certain(control, name, call.sent_ns, at_ns):
            findings.add(Promise.READ, f"a read of {name} did not show its acknowledged {control}", at_ns)


def list_causes(
    periods: ControlPeriods, payment: ObservedPayment, leg: RecordedLeg, outcome: str
) -> list[RecordedUpdate]:
    """Return the run's updates that may have caused one of the `CONTROL_REFUSALS`."""
    control, side = CONTROL_REFUSALS[outcome]
    names = (leg.debit, leg.credit) if control in TWO_SIDED_CONTROLS else (getattr(leg, side),)
    return [update for name in names for update in periods.list_possible(control, name, payment)]


def _is_exempt(leg: RecordedLeg) -> bool:
    """Return whether a leg passes blocks, maximum balances and balance limits."""
    return leg.kind in ("COMMIT", "RELEASE") or "FORCE" in leg.flags


class _ControlRules:
    """Compares single legs with the controls and the possible balances of their accounts."""

    def __init__(self, facts: HistoryFacts, periods: ControlPeriods) -> None:
        self._periods, self._overdrafts, self._posted = periods, facts.overdrafts, compute_posted_bounds(facts)
        self._reserved, self._released = sum_reservations(facts, "credit"), sum_ended_reservations(facts, "credit")

    def find_ignored_controls(self, payment: ObservedPayment, leg: RecordedLeg) -> Iterator[tuple[Control, str]]:
        """Yield each control that should have refused a posted leg, with the name of its account."""
        # An adjustment passes every control if it lowers its reservation.
        if leg.kind in ("RELEASE", "ADJUST") or leg.is_condition:
            return
        for control, side in (*CONTROL_REFUSALS.values(), (Control.BALANCE_LIMIT, "debit")):
            name = getattr(leg, side)
            update = self._periods.find_certain(control, name, payment.first_sent_ns, payment.first_response_ns)
            if update is not None and self._must_refuse(update, payment, leg):
                yield control, name

    def refute(self, payment: ObservedPayment, leg: RecordedLeg, outcome: str) -> str:
        """Return the reason why one of the `CONTROL_REFUSALS` is wrong, or an empty string if it may be right."""
        control, side = CONTROL_REFUSALS[outcome]
        name = getattr(leg, side)
        if control not in TWO_SIDED_CONTROLS and _is_exempt(leg):
            return f"a {control} does not apply to {leg.id}"
        is_side_ambiguous = control in TWO_SIDED_CONTROLS and leg.kind == "REVERSE"
        if is_side_ambiguous or not self._periods.has_all_updates(name, payment.first_response_ns):
            return ""
        if not (causes := list_causes(self._periods, payment, leg, outcome)):
            return f"{name} had no {control}"
        if control == Control.BALANCE_MAX:
            room_min = min(update.balance_max for update in causes) - self._bound_surplus(payment, name, "credit")
            room_min -= self._reserved[name].before(payment.first_response_ns)
            room_min += self._released[name].before(payment.first_sent_ns)
            if room_min >= sum(other.amount for other in payment.legs if other.credit == name):
                return f"{name} had room for at least {room_min} all the time"
        return ""

    def _must_refuse(self, update: RecordedUpdate, payment: ObservedPayment, leg: RecordedLeg) -> bool:
        if update.control in TWO_SIDED_CONTROLS:
            return True
        if _is_exempt(leg) or not leg.amount:
            return False
        if update.control == Control.BALANCE_MAX:
            return leg.amount > update.balance_max + self._bound_surplus(payment, leg.credit, "debit")
        if update.control == Control.BALANCE_LIMIT:
            return leg.debit not in self._overdrafts and leg.amount > self._bound_surplus(payment, leg.debit, "credit")
        return True

    def _bound_surplus(self, payment: ObservedPayment, name: str, side: str) -> int:
        """Return the most by which an account's posted total on `side` exceeded its other total during a payment."""
        total_max = self._posted[name, side].possible.before(payment.first_response_ns)
        other_side = "debit" if side == "credit" else "credit"
        return total_max - self._posted[name, other_side].certain.before(payment.first_sent_ns)
