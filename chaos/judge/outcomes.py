"""Checks that each id has one permanent outcome, that chains are atomic, and that every refusal could be true."""

from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Final

from chaos.history import BALANCES, Control, LegResult, RecordedLeg
from chaos.judge.control_periods import ControlPeriods
from chaos.judge.controls import CONTROL_REFUSALS, list_causes
from chaos.judge.facts import (
    ABORTED,
    AMOUNT_ALL,
    ID_REUSED_PREFIX,
    POSTED,
    HistoryFacts,
    ObservedPayment,
    is_permanent,
    is_variable,
)
from chaos.judge.funds import is_day_limit_refusal
from chaos.judge.holds import would_end_reservation
from chaos.judge.locks import PERIOD_LOCKED
from chaos.judge.payment_limits import is_payment_limit_refusal
from chaos.judge.promises import CheckFindings, Promise

EXTERNAL_REFUSALS: Final = {
    **{outcome: side for outcome, (_, side) in CONTROL_REFUSALS.items()},
    **{
        f"{side.upper()}_{span}_MAX_EXCEEDED": side
        for side in ("debit", "credit")
        for span in ("PAYMENT", "DAY", "MONTH")
    },
}
"""Refusals that account changes from outside the run can cause, each mapped to the side of the affected account.

`chaos.judge.controls` checks the refusals that the run's own updates cause.
"""


def check_outcomes(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check every payment's responses for consistency, and every refusal for a plausible reason."""
    periods = ControlPeriods(facts)
    _report_external_changes(facts, periods, findings)
    check_responses_agree(facts, findings)
    for payment in facts.payments:
        if payment.first_results is not None and payment.first_results[0].outcome != POSTED:
            _check_refusal_reason(facts, periods, payment, findings)


def check_responses_agree(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that all responses for one payment or id agree. This is valid even if the history is incomplete."""
    for payment in facts.payments:
        _check_payment_responses(payment, findings)
    for id, payments in facts.by_id.items():
        posted_payments = [candidate for candidate in payments if candidate.took_effect]
        if len(posted_payments) > 1:
            sentence = f"{id} took effect twice: as {posted_payments[0]} and as {posted_payments[1]}"
            findings.add(Promise.ONCE, sentence, max(candidate.first_response_ns for candidate in posted_payments))
        elif len(payments) > 1:
            _check_id_reuse(facts, id, payments, findings)


def _check_id_reuse(facts: HistoryFacts, id: str, payments: list[ObservedPayment], findings: CheckFindings) -> None:
    """Check that, after a payment was answered, any different payment under its id is refused as a reused id."""
    first_payment = min(payments, key=lambda payment: payment.first_response_ns)
    if first_payment.first_results is None or {ABORTED, ID_REUSED_PREFIX} & set(
        _comparable_outcomes(first_payment.first_results)
    ):
        return
    for payment in payments:
        if (
            payment is first_payment
            or payment.first_results is None
            or payment.first_sent_ns <= first_payment.first_response_ns
        ):
            continue
        outcomes = _comparable_outcomes(payment.first_results)
        accounts = {name for leg in payment.legs for name in (leg.debit, leg.credit)}
        if outcomes != [ID_REUSED_PREFIX] and ABORTED not in outcomes and not accounts & facts.multi_group_accounts:
            message = (
                f"{id} was answered with {_format_outcomes(first_payment.first_results)} as {first_payment}, and with "
                f"{_format_outcomes(payment.first_results)} as {payment}"
            )
            findings.add(Promise.OUTCOME, message, payment.first_response_ns)


def _check_payment_responses(payment: ObservedPayment, findings: CheckFindings) -> None:
    """Check that a payment is atomic, and that all its responses have the same outcomes and timestamp."""
    for at_ns, results in payment.responses:
        outcomes = [result.outcome for result in results]
        if POSTED in outcomes and set(outcomes) != {POSTED}:
            findings.add(Promise.WHOLE, f"{payment} took effect only in part: {', '.join(outcomes)}", at_ns)
    first_response, *later_responses = payment.responses or [(0, [])]
    for at_ns, results in later_responses:
        if _comparable_outcomes(results) != _comparable_outcomes(first_response[1]):
            sentence = (
                f"{payment} was answered with {_format_outcomes(first_response[1])}, and its retry with "
                f"{_format_outcomes(results)}"
            )
            findings.add(Promise.OUTCOME, sentence, at_ns)
        elif (
            _must_share_timestamp(first_response[1][0], results[0])
            and results[0].timestamp != first_response[1][0].timestamp
        ):
            findings.add(Promise.TIME, f"{payment} was answered with two different timestamps", at_ns)


def _must_share_timestamp(first: LegResult, later: LegResult) -> bool:
    """Return whether two responses must have the same timestamp.

    A refusal's timestamp is comparable only within one group, because two groups may each have recorded the refusal.
    """
    return later.outcome == POSTED or (is_permanent(later) and later.replayed and later.group == first.group)


def _comparable_outcomes(results: list[LegResult]) -> list[str]:
    """Return a response's outcomes in the form that a retry of the payment must repeat.

    All refusals for a reused id count as equal, because the engine does not store them and may name a different
    mismatched field each time.
    """
    outcomes = [result.outcome for result in results]
    return [ID_REUSED_PREFIX] if any(outcome.startswith(ID_REUSED_PREFIX) for outcome in outcomes) else outcomes


def _check_refusal_reason(
    facts: HistoryFacts, periods: ControlPeriods, payment: ObservedPayment, findings: CheckFindings
) -> None:
    """Check that a refusal has a plausible reason. Other modules check amounts, expiry times and locks."""
    reasons = [(leg, result.outcome) for leg, result in payment.leg_results if result.outcome != "CHAIN_FAILED"]
    if not reasons:
        findings.add(
            Promise.REFUSAL,
            f"{payment} was refused, but none of its legs has a refusal reason",
            payment.first_response_ns,
        )
    for leg, outcome in reasons:
        if (
            outcome in (POSTED, ABORTED, PERIOD_LOCKED)
            or outcome in EXTERNAL_REFUSALS
            or _is_refusal_plausible(facts, periods, payment, leg, outcome)
        ):
            continue
        findings.add(
            Promise.REFUSAL,
            f"{payment} was refused as {outcome}, which the history contradicts",
            payment.first_response_ns,
        )


def _report_external_changes(facts: HistoryFacts, periods: ControlPeriods, findings: CheckFindings) -> None:
    """Report accounts that were changed from outside the run, which makes some refusals impossible to verify."""
    refusal_counts = Counter(
        (getattr(leg, EXTERNAL_REFUSALS[result.outcome]), result.outcome)
        for payment in facts.payments
        for leg, result in payment.leg_results
        if result.outcome in EXTERNAL_REFUSALS and not is_day_limit_refusal(facts, leg, result)
        if not is_payment_limit_refusal(facts, leg, result)
        if not (result.outcome in CONTROL_REFUSALS and list_causes(periods, payment, leg, result.outcome))
    )
    for (account, outcome), times in refusal_counts.items():
        message = f"accounts were changed outside the run: {account} refused {times} payments as {outcome}"
        findings.unverified.append(f"{message}, and the history cannot show whether that was correct at the time")
    if limited_names := sorted(name for name in facts.overdrafts if facts.history.accounts[name].is_limited):
        message = f"accounts were changed outside the run: {limited_names[0]} may go below zero"
        findings.unverified.append(f"{message}, and the history cannot show whether its earlier limit was respected")


def _is_refusal_plausible(
    facts: HistoryFacts, periods: ControlPeriods, payment: ObservedPayment, leg: RecordedLeg, outcome: str
) -> bool:
    if outcome.startswith(ID_REUSED_PREFIX):
        return any(
            other_payment is not payment and other_payment.first_sent_ns < payment.first_response_ns
            for other_payment in facts.by_id[leg.id]
        )
    if leg.is_condition:  # The search for a serial order checks the balance.
        reads = (call for call in facts.answered_calls(BALANCES) if call.sent_ns > payment.first_response_ns)
        return outcome == "CONDITION_FAILED" or (
            outcome == "CONDITION_ON_SPLIT_ACCOUNT"
            and (leg.debit in facts.split_accounts or not any(leg.debit in call.names for call in reads))
        )
    if outcome == "INSUFFICIENT_FUNDS":
        # a commit uses reserved funds
        needs_funds = leg.kind not in ("COMMIT", "RELEASE") and not {"FORCE", "BALANCING_DEBIT"} & {
            *leg.flags.split(",")
        }
        has_added_limit = bool(periods.list_possible(Control.BALANCE_LIMIT, leg.debit, payment))
        return needs_funds and (facts.history.accounts[leg.debit].is_limited or has_added_limit)
    if outcome == "FOLLOWED_MISSING":
        holds = facts.by_id.get(leg.of, [])
        return bool(leg.of) and not any(
            other_payment.took_effect and other_payment.first_response_ns < payment.first_sent_ns
            for other_payment in holds
        )
    original = facts.find_leg(leg.of)
    if original is None or outcome not in ORIGINAL_REFUSAL_CHECKS:
        return False
    others, total_min = _find_competing_legs(facts, payment, leg), min(facts.list_totals(original))
    if facts.find_posted_payment(leg.of) is None and (is_variable(original) or original.amount == AMOUNT_ALL):
        total_min = 0  # The original is unanswered or in this refused chain, so its amount is unknown.
    return ORIGINAL_REFUSAL_CHECKS[outcome](original._replace(amount=total_min), leg, others)


def _may_exceed(original: RecordedLeg, leg: RecordedLeg, others: list[RecordedLeg]) -> bool:
    return sum(other.amount for other in others) + (1 if leg.amount == AMOUNT_ALL else leg.amount) > original.amount


ORIGINAL_REFUSAL_CHECKS: Final[dict[str, Callable[[RecordedLeg, RecordedLeg, list[RecordedLeg]], bool]]] = {
    "RESERVATION_EXPIRED": lambda hold, leg, others: hold.expires_s > 0,
    "RESERVATION_ALREADY_COMMITTED": lambda hold, leg, others: would_end_reservation(hold.amount, "COMMIT", others),
    "RESERVATION_ALREADY_RELEASED": lambda hold, leg, others: any(other.kind == "RELEASE" for other in others),
    "AMOUNT_EXCEEDS_RESERVATION": _may_exceed,
    "AMOUNT_EXCEEDS_ORIGINAL": _may_exceed,
    "AMOUNT_ALREADY_COMMITTED": lambda hold, leg, others: leg.amount <= sum(other.amount for other in others),
}
"""For each outcome that refuses a dependent transfer, a function that says whether the refusal is plausible.

Its arguments are the original transfer with its lowest possible amount, the refused transfer, and the other transfers
that may have used the original.
"""


def _find_competing_legs(facts: HistoryFacts, payment: ObservedPayment, leg: RecordedLeg) -> list[RecordedLeg]:
    """Return the transfers that may have used a leg's original before that leg, including those of its own chain."""
    return [earlier for earlier in payment.legs[: payment.legs.index(leg)] if earlier.of == leg.of] + [
        other_leg
        for other_payment, other_leg in (facts.reversals if leg.kind == "REVERSE" else facts.dependent_legs).get(
            leg.of, ()
        )
        if other_payment.may_have_posted and other_payment.first_sent_ns < payment.first_response_ns
    ]


def _format_outcomes(results: list[LegResult]) -> str:
    return " and ".join(result.outcome for result in results)


# A payment that was sent after another was acknowledged must come later in the group's journal. Replayed responses are
# ignored, because a retry may be answered by another group with a different position.


def check_journal_order(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that each journal's order agrees with its timestamps and with the real-time order of the calls."""
    journals: dict[int, list[tuple[int, ObservedPayment]]] = {}
    for payment in facts.payments:
        if payment.took_effect and payment.first_results:
            first_result = payment.first_results[0]
            if first_result.position is not None and not first_result.replayed:
                journals.setdefault(first_result.group, []).append((first_result.position, payment))
    for group, booked_payments in journals.items():
        booked_payments.sort(key=lambda entry: entry[0])
        last_sent_payment = booked_payments[0][1]
        for (_, previous), (_, current) in pairwise(booked_payments):
            if current.booked_ns < previous.booked_ns:
                message = (
                    f"{current} comes after {previous} in the journal of group {group}, but has an earlier timestamp"
                )
                findings.add(Promise.ORDER, message, current.first_response_ns)
            if current.first_response_ns < last_sent_payment.first_sent_ns:
                message = (
                    f"{last_sent_payment} was sent after {current} had been acknowledged, "
                    f"but group {group} booked it first"
                )
                findings.add(Promise.ORDER, message, last_sent_payment.first_response_ns)
            if current.first_sent_ns > last_sent_payment.first_sent_ns:
                last_sent_payment = current
