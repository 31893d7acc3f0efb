"""Checks that each id has one permanent outcome, that chains are atomic, and that every refusal could be true."""

from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Final

from chaos.history import Leg, Told
from chaos.judge.facts import POSTED, REUSED, Facts, Payment
from chaos.judge.funds import is_by_day_max
from chaos.judge.holds import end_it
from chaos.judge.promises import Findings, Promise

ABORTED: Final = "CHAIN_ABORTED"
"""The outcome of a cross-group transaction that was aborted because of a deadlock or an unavailable group."""
SHUT: Final = {
    "DEBIT_ACCOUNT_FROZEN": "debit",
    "CREDIT_ACCOUNT_FROZEN": "credit",
    "DEBIT_ACCOUNT_CLOSED": "debit",
    "CREDIT_ACCOUNT_CLOSED": "credit",
    **{
        f"{side.upper()}_{span}_MAX_EXCEEDED": side
        for side in ("debit", "credit")
        for span in ("PAYMENT", "DAY", "MONTH")
    },
}
"""Refusals caused by account changes from outside the run, each mapped to the side of the affected account.

A run never freezes, closes or limits its accounts after creating them.
"""


def judge_outcomes(facts: Facts, findings: Findings) -> None:
    """Check every payment's responses for consistency, and every refusal for a plausible reason."""
    _shut(facts, findings)
    judge_answers(facts, findings)
    for payment in facts.payments:
        if payment.told is not None and payment.told[0].outcome != POSTED:
            _has_reason(facts, payment, payment.told, findings)


def judge_answers(facts: Facts, findings: Findings) -> None:
    """Check that all responses for one payment or id agree. This is valid even if the history is incomplete."""
    for payment in facts.payments:
        _is_one(payment, findings)
    for id, payments in facts.by_id.items():
        posted = [candidate for candidate in payments if candidate.took_effect]
        if len(posted) > 1:
            sentence = f"{id} took effect twice: as {posted[0]} and as {posted[1]}"
            findings.add(Promise.ONCE, sentence, max(candidate.known_ns for candidate in posted))
        elif len(payments) > 1:
            _is_taken(facts, id, payments, findings)


def _is_taken(facts: Facts, id: str, payments: list[Payment], findings: Findings) -> None:
    """Check that, after a payment was answered, any different payment under its id is refused as a reused id."""
    first = min(payments, key=lambda payment: payment.known_ns)
    if first.told is None or {ABORTED, REUSED} & set(_outcomes(first.told)):
        return
    for payment in payments:
        if payment is first or payment.told is None or payment.asked_ns <= first.known_ns:
            continue
        outcomes = _outcomes(payment.told)
        accounts = {name for leg in payment.legs for name in (leg.debit, leg.credit)}
        if outcomes != [REUSED] and ABORTED not in outcomes and not accounts & facts.spread:
            message = (
                f"{id} was answered with {_words(first.told)} as {first}, and with {_words(payment.told)} as {payment}"
            )
            findings.add(Promise.OUTCOME, message, payment.known_ns)


def _is_one(payment: Payment, findings: Findings) -> None:
    """Check that a payment is atomic, and that all its responses have the same outcomes and timestamp."""
    for at_ns, results in payment.answers:
        outcomes = [result.outcome for result in results]
        if POSTED in outcomes and set(outcomes) != {POSTED}:
            findings.add(Promise.WHOLE, f"{payment} took effect in part: {', '.join(outcomes)}", at_ns)
    first, *others = payment.answers or [(0, [])]
    for at_ns, results in others:
        if _outcomes(results) != _outcomes(first[1]):
            sentence = f"{payment} was answered with {_words(first[1])}, and its retry with {_words(results)}"
            findings.add(Promise.OUTCOME, sentence, at_ns)
        elif _is_told_again(first[1][0], results[0]) and results[0].timestamp != first[1][0].timestamp:
            findings.add(Promise.TIME, f"{payment} was answered with two different timestamps", at_ns)


def _is_told_again(first: Told, later: Told) -> bool:
    """Return whether two responses must have the same timestamp.

    A refusal's timestamp is comparable only within one group, because two groups may each have recorded the refusal.
    """
    if later.outcome == POSTED:
        return True
    is_kept = later.outcome != ABORTED and not later.outcome.startswith(REUSED)
    return is_kept and later.replayed and later.group == first.group


def _outcomes(told: list[Told]) -> list[str]:
    """Return the outcomes that a retry must repeat.

    All reused-id outcomes count as equal, because they are not stored and may name a different field each time.
    """
    outcomes = [result.outcome for result in told]
    return [REUSED] if any(outcome.startswith(REUSED) for outcome in outcomes) else outcomes


def _has_reason(facts: Facts, payment: Payment, told: list[Told], findings: Findings) -> None:
    """Check that a refusal has a plausible reason. The `funds` and `holds` modules check amounts and expiry times."""
    reasons = [
        (leg, result.outcome)
        for leg, result in zip(payment.legs, told, strict=True)
        if result.outcome != "CHAIN_FAILED"
    ]
    if not reasons:
        findings.add(Promise.REFUSAL, f"{payment} was refused, and no leg says why", payment.known_ns)
    for leg, outcome in reasons:
        if outcome in (POSTED, ABORTED) or outcome in SHUT or _is_true(facts, payment, leg, outcome):
            continue
        findings.add(
            Promise.REFUSAL, f"{payment} was refused as {outcome}, which the history contradicts", payment.known_ns
        )


def _shut(facts: Facts, findings: Findings) -> None:
    """Report accounts that were changed from outside the run, which makes some refusals impossible to verify."""
    refusal_counts = Counter(
        (getattr(leg, SHUT[result.outcome]), result.outcome)
        for payment in facts.payments
        for leg, result in zip(payment.legs, payment.told or (), strict=False)
        if result.outcome in SHUT and not is_by_day_max(facts, leg, result)
    )
    for (account, outcome), times in refusal_counts.items():
        message = f"accounts were changed outside the run: {account} refused {times} payments as {outcome}"
        findings.unseen.append(f"{message}, and the history cannot show whether that was correct at the time")
    if limited := sorted(name for name in facts.overdrafts if facts.history.accounts[name].is_limited):
        message = f"accounts were changed outside the run: {limited[0]} may go below zero"
        findings.unseen.append(f"{message}, and the history cannot show whether its earlier limit was respected")


def _is_true(facts: Facts, payment: Payment, leg: Leg, outcome: str) -> bool:
    if outcome.startswith(REUSED):
        return any(other is not payment and other.asked_ns < payment.known_ns for other in facts.by_id[leg.id])
    if outcome == "INSUFFICIENT_FUNDS":
        # a commit uses reserved funds
        return leg.kind in ("POST", "RESERVE") and facts.history.accounts[leg.debit].is_limited
    if outcome == "FOLLOWED_MISSING":
        holds = facts.by_id.get(leg.of, [])
        return bool(leg.of) and not any(other.took_effect and other.known_ns < payment.asked_ns for other in holds)
    hold = facts.leg(leg.of)
    return hold is not None and outcome in ENDED and ENDED[outcome](hold, leg, _others(facts, payment, leg))


ENDED: Final[dict[str, Callable[[Leg, Leg, list[Leg]], bool]]] = {
    "RESERVATION_EXPIRED": lambda hold, leg, others: hold.expires_s > 0,
    "RESERVATION_ALREADY_COMMITTED": lambda hold, leg, others: end_it(hold, "COMMIT", others),
    "RESERVATION_ALREADY_RELEASED": lambda hold, leg, others: any(one.kind == "RELEASE" for one in others),
    "AMOUNT_EXCEEDS_RESERVATION": lambda hold, leg, others: (
        leg.amount + sum(one.amount for one in others) > hold.amount
    ),
}
"""For each reservation refusal, a predicate over (reservation, refused leg, other legs that may have used it)."""


def _others(facts: Facts, payment: Payment, leg: Leg) -> list[Leg]:
    return [
        other_leg
        for other, other_leg in facts.followers.get(leg.of, ())
        if other is not payment and other.may_have and other.asked_ns < payment.known_ns
    ]


def _words(told: list[Told]) -> str:
    return " and ".join(result.outcome for result in told)


# A payment that was sent after another was acknowledged must come later in the group's journal. Replayed responses are
# ignored, because a retry may be answered by another group with a different position.


def judge_order(facts: Facts, findings: Findings) -> None:
    """Check that each journal's order agrees with its timestamps and with the real-time order of the calls."""
    journals: dict[int, list[tuple[int, Payment]]] = {}
    for payment in facts.payments:
        if payment.took_effect and payment.told:
            first = payment.told[0]
            if first.position is not None and not first.replayed:
                journals.setdefault(first.group, []).append((first.position, payment))
    for group, booked in journals.items():
        booked.sort(key=lambda entry: entry[0])
        latest = booked[0][1]
        for (_, previous), (_, current) in pairwise(booked):
            if current.booked_ns < previous.booked_ns:
                message = (
                    f"{current} comes after {previous} in the journal of group {group}, but has an earlier timestamp"
                )
                findings.add(Promise.ORDER, message, current.known_ns)
            if current.known_ns < latest.asked_ns:
                message = f"{latest} was sent after {current} had been acknowledged, but group {group} booked it first"
                findings.add(Promise.ORDER, message, latest.known_ns)
            if current.asked_ns > latest.asked_ns:
                latest = current
