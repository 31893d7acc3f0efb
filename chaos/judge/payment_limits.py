"""Checks that a limit per payment refuses exactly the payments whose legs together exceed it."""

from collections import Counter
from typing import Final

from chaos.history import LegResult, RecordedLeg
from chaos.judge.facts import HistoryFacts, ObservedPayment
from chaos.judge.promises import CheckFindings, Promise

PAYMENT_LIMIT_EXCEEDED: Final = "DEBIT_PAYMENT_MAX_EXCEEDED"


def check_payment_limits(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check each payment against the limits per payment that the run has set. Those accounts pay fixed amounts."""
    for payment in facts.payments:
        exceeded = _find_exceeded_accounts(facts, payment)
        if payment.took_effect and exceeded:
            message = f"{payment} took effect, although its legs exceed the limit per payment of {min(exceeded)}"
            findings.add(Promise.LIMIT, message, payment.first_response_ns)
        for leg, result in payment.leg_results:
            if is_payment_limit_refusal(facts, leg, result) and leg.debit not in exceeded:
                message = f"{payment} was refused as {PAYMENT_LIMIT_EXCEEDED}, but it keeps the limit of {leg.debit}"
                findings.add(Promise.REFUSAL, message, payment.first_response_ns)


def is_payment_limit_refusal(facts: HistoryFacts, leg: RecordedLeg, result: LegResult) -> bool:
    """Return whether a leg was refused by the limit per payment that the run itself set on the account."""
    return result.outcome == PAYMENT_LIMIT_EXCEEDED and facts.history.accounts[leg.debit].payment_max > 0


def _find_exceeded_accounts(facts: HistoryFacts, payment: ObservedPayment) -> set[str]:
    totals, exceeded = Counter[str](), set[str]()
    for leg in payment.legs:
        flags, limit = leg.flags.split(","), facts.history.accounts[leg.debit].payment_max
        if limit and leg.kind in ("POST", "RESERVE") and "LIMIT_EXEMPT" not in flags:
            totals[leg.debit] += leg.amount
            if totals[leg.debit] > limit and "FORCE" not in flags:
                exceeded.add(leg.debit)
    return exceeded
