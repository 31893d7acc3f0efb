"""Checks the amounts that the engine determines: balancing legs, remainders, and commits or reversals of everything."""

from chaos.judge.facts import AMOUNT_ALL, POSTED, HistoryFacts, ObservedPayment
from chaos.judge.promises import CheckFindings, Promise


def check_amounts(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check the amounts in every payment's responses, and that no transfer is reversed by more than it moved."""
    for payment in facts.payments:
        if payment.took_effect:
            _check_moved_amounts(payment, findings)
    for id, reversals in facts.reversals.items():
        original, posted = facts.find_leg(id), [pair for pair in reversals if pair[0].took_effect]
        if original is not None and (total := sum(leg.amount for _, leg in posted)) > original.amount:
            message = f"{id} moved {original.amount}, but {total} of it was reversed"
            findings.add(Promise.SUMS, message, max(payment.first_response_ns for payment, _ in posted))


def _check_moved_amounts(payment: ObservedPayment, findings: CheckFindings) -> None:
    unpaid_amount = 0
    for index, leg in enumerate(payment.sent_legs):
        results = (results[index] for _, results in payment.responses)
        amounts = {result.moved for result in results if result.outcome == POSTED and result.moved is not None}
        if not amounts or leg.kind == "RELEASE":
            continue
        if len(amounts) > 1:
            message = f"the responses to {leg.id} report different amounts: {sorted(amounts)}"
            findings.add(Promise.OUTCOME, message, payment.responses[-1][0])
        moved, wanted = max(amounts), unpaid_amount if "REMAINDER" in leg.flags else leg.amount
        may_move_less = "BALANCING" in leg.flags or leg.amount == AMOUNT_ALL
        if moved > wanted or (moved < wanted and not may_move_less):
            findings.add(Promise.SUMS, f"{leg.id} moved {moved} instead of {wanted}", payment.first_response_ns)
        unpaid_amount = wanted - moved
