"""Checks the requests of `chaos.workload.orders`, whose legs the server has built."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from chaos.history import (
    BALANCES,
    ORDER_BALANCES,
    ORDER_FEE_PERCENT,
    ObservedPaymentResult,
    OrderAccount,
    RecordedCall,
    RecordedPayment,
)
from chaos.judge.facts import HistoryFacts
from chaos.judge.promises import CheckFindings, Promise

HEALED_NS_MIN: Final = 20 * 10**9
"""How long all groups must respond before a request without an outcome is a violation. Recovery takes less time."""
_SIGNS: Final = {"load": 1, "commit": 1, "refund": -1}


def check_orders(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that each request gets one outcome and the right legs, and that the balances are the sums of those legs."""
    attempts, results = dict[RecordedPayment, list[RecordedCall]](), dict[RecordedPayment, ObservedPaymentResult]()
    for call in facts.history.calls:
        if call.payment is not None:
            attempts.setdefault(call.payment, []).append(call)
    orders = dict[str, list[RecordedPayment]]()
    for payment, calls in attempts.items():
        orders.setdefault(payment.of or payment.id, []).append(payment)
        if responses := [call.result[0] for call in calls if call.result]:
            results[payment] = responses[0]
            for promise, problem in _check_responses(payment, responses):
                findings.add(promise, f"the {payment.action} {payment.id} {problem}", calls[-1].sent_ns)
        elif _has_failed_while_healed(facts, calls):
            fault = next(call.fault for call in reversed(calls) if call.fault)
            problem = f"the {payment.action} {payment.id} gets no outcome, although all groups respond: {fault}"
            findings.add(Promise.OUTCOME, problem, calls[-1].sent_ns)
    if unanswered := [payment.id for payment in attempts if payment not in results]:
        findings.unverified.append(f"{len(unanswered)} requests of orders have no outcome, {unanswered[0]} for example")
    for hold, *changes in orders.values():
        if all(payment in results for payment in (hold, *changes)):
            for problem in _check_commits(
                results[hold], [results[item] for item in changes if item.action == "commit"]
            ):
                findings.add(Promise.SUMS, f"the commits of {hold.id} {problem}", attempts[hold][0].sent_ns)
    if attempts and not unanswered:
        _check_balances(facts, results, findings)


def _check_responses(
    payment: RecordedPayment, responses: Sequence[ObservedPaymentResult]
) -> Iterator[tuple[Promise, str]]:
    result = responses[0]
    if other := next((response for response in responses if response != result), None):
        yield Promise.OUTCOME, f"got {result}, and then {other}"
    if result.outcome != "POSTED":
        yield Promise.REFUSAL, f"was refused with {result.outcome}, although it is valid in any order"
        return
    fee = sum(amount for _, destination, amount in result.legs if destination == OrderAccount.FEES)
    if payment.amount and (moved := sum(amount for _, _, amount in result.legs)) != payment.amount:
        yield Promise.SUMS, f"has legs of {moved} instead of {payment.amount}"
    elif payment.action in ("reserve", "commit") and 100 * fee != ORDER_FEE_PERCENT * payment.amount:
        yield Promise.SUMS, f"has a fee of {fee}, which is not {ORDER_FEE_PERCENT}% of {payment.amount}"


def _check_commits(hold: ObservedPaymentResult, commits: Sequence[ObservedPaymentResult]) -> Iterator[str]:
    """Require that the credit line has paid a destination only after the gift card's part was used up."""
    paid = Counter[tuple[str, str]]()
    for source, destination, amount in (leg for commit in commits for leg in commit.legs):
        paid[source, destination] += amount
    for source, destination, amount in hold.legs:
        left = amount - paid[source, destination]
        if left < 0 or (left and source == OrderAccount.GIFT_CARD and paid[OrderAccount.CREDIT_LINE, destination]):
            yield f"have left {left} of the {amount} that {source} has reserved for {destination}"


def _has_failed_while_healed(facts: HistoryFacts, attempts: Sequence[RecordedCall]) -> bool:
    """Return whether attempts kept failing after the load, while every read of all accounts succeeded."""
    history, failed_ns = facts.history, max((call.sent_ns for call in attempts if call.fault), default=0)
    start_ns = failed_ns - HEALED_NS_MIN
    reads = [
        call
        for call in history.calls
        if call.operation == BALANCES and len(call.names) == len(history.accounts)
        if (history.load_ended_ns or failed_ns) <= call.sent_ns < failed_ns
    ]
    first = max((index for index, call in enumerate(reads) if call.sent_ns <= start_ns), default=None)
    has_retries = sum(call.sent_ns >= start_ns for call in attempts if call.fault) > 1
    return has_retries and first is not None and all(call.result for call in reads[first:])


def _check_balances(
    facts: HistoryFacts, results: Mapping[RecordedPayment, ObservedPaymentResult], findings: CheckFindings
) -> None:
    expected = Counter[str]()
    for payment, result in results.items():
        for source, destination, amount in result.legs:
            expected[source] -= _SIGNS.get(payment.action, 0) * amount
            expected[destination] += _SIGNS.get(payment.action, 0) * amount
    reads = [call for call in facts.history.calls if call.operation == ORDER_BALANCES and call.result]
    if not reads:
        findings.unverified.append("the final balances of the orders' accounts were not read")
    for call in reads[-1:]:
        for name, balance in zip(call.names, call.result, strict=True):
            if (posted := balance.credits - balance.debits) != expected[name]:
                problem = f"{name} has a balance of {posted}, but the legs of the orders add up to {expected[name]}"
                findings.add(Promise.MONEY, problem, call.sent_ns)
