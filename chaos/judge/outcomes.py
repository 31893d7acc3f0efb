"""Each id has one outcome for ever, a chain takes effect whole, and a refusal has a reason that can be true."""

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
"""Two payments between groups waited for each other, or one for a group that was away: the ledger may end one."""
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
"""Refusals that only somebody else can bring about, as a run never freezes, closes or limits accounts once
they are made; and on which side."""


def judge_outcomes(facts: Facts, findings: Findings) -> None:
    """Judge all that was told of each payment."""
    _shut(facts, findings)
    judge_answers(facts, findings)
    for payment in facts.payments:
        if payment.told is not None and payment.told[0].outcome != POSTED:
            _has_reason(facts, payment, payment.told, findings)


def judge_answers(facts: Facts, findings: Findings) -> None:
    """Compare the answers to each payment, and to each id. What calls that are not known were told changes nothing."""
    for payment in facts.payments:
        _is_one(payment, findings)
    for id, payments in facts.by_id.items():
        taken = [one for one in payments if one.took_effect]
        if len(taken) > 1:
            sentence = f"{id} took effect twice: as {taken[0]} and as {taken[1]}"
            findings.add(Promise.ONCE, sentence, max(one.known_ns for one in taken))
        elif len(payments) > 1:
            _is_taken(facts, id, payments, findings)


def _is_taken(facts: Facts, id: str, payments: list[Payment], findings: Findings) -> None:
    """Once a payment under an id was answered, whatever else is sent under it is told that this is taken."""
    first = min(payments, key=lambda one: one.known_ns)
    if first.told is None or {ABORTED, REUSED} & set(_outcomes(first.told)):
        return
    for one in payments:
        if one is first or one.told is None or one.asked_ns <= first.known_ns:
            continue
        outcomes = _outcomes(one.told)
        accounts = {name for leg in one.legs for name in (leg.debit, leg.credit)}
        if outcomes != [REUSED] and ABORTED not in outcomes and not accounts & facts.spread:
            words = f"{id} was told {_words(first.told)} as {first}, and {_words(one.told)} as {one}"
            findings.add(Promise.OUTCOME, words, one.known_ns)


def _is_one(payment: Payment, findings: Findings) -> None:
    for at_ns, told in payment.answers:
        outcomes = [one.outcome for one in told]
        if POSTED in outcomes and set(outcomes) != {POSTED}:
            findings.add(Promise.WHOLE, f"{payment} took effect in part: {', '.join(outcomes)}", at_ns)
    first, *others = payment.answers or [(0, [])]
    for at_ns, told in others:
        if _outcomes(told) != _outcomes(first[1]):
            sentence = f"{payment} was told {_words(first[1])}, and asked again {_words(told)}"
            findings.add(Promise.OUTCOME, sentence, at_ns)
        elif _is_told_again(first[1][0], told[0]) and told[0].timestamp != first[1][0].timestamp:
            findings.add(Promise.TIME, f"{payment} was told two times of booking", at_ns)


def _is_told_again(first: Told, later: Told) -> bool:
    """Whether both must have one time. Of refusals it is kept with what was booked: two groups may have one each."""
    if later.outcome == POSTED:
        return True
    is_kept = later.outcome != ABORTED and not later.outcome.startswith(REUSED)
    return is_kept and later.replayed and later.group == first.group


def _outcomes(told: list[Told]) -> list[str]:
    """What must be told again. Of an id that is taken nothing is kept, so that another field may be named."""
    outcomes = [one.outcome for one in told]
    return [REUSED] if any(one.startswith(REUSED) for one in outcomes) else outcomes


def _has_reason(facts: Facts, payment: Payment, told: list[Told], findings: Findings) -> None:
    """Look for what makes a refusal true. Whether money was there, `funds` judges, and `holds` what expired."""
    reasons = [(leg, one.outcome) for leg, one in zip(payment.legs, told, strict=True) if one.outcome != "CHAIN_FAILED"]
    if not reasons:
        findings.add(Promise.REFUSAL, f"{payment} was refused, and no leg says why", payment.known_ns)
    for leg, outcome in reasons:
        if outcome in (POSTED, ABORTED) or outcome in SHUT or _is_true(facts, payment, leg, outcome):
            continue
        findings.add(Promise.REFUSAL, f"{payment} was refused as {outcome}, which was not so", payment.known_ns)


def _shut(facts: Facts, findings: Findings) -> None:
    """Say whose accounts somebody froze, closed or limited, as it was told. When, the history does not know."""
    found = Counter(
        (getattr(leg, SHUT[told.outcome]), told.outcome)
        for payment in facts.payments
        for leg, told in zip(payment.legs, payment.told or (), strict=False)
        if told.outcome in SHUT and not is_by_day_max(facts, leg, told)
    )
    for (account, outcome), times in found.items():
        words = f"somebody changed the run's accounts: {account} refused {times} payments as {outcome}"
        findings.unseen.append(f"{words}, and whether it was so at that moment, no caller can tell")
    if limited := sorted(name for name in facts.overdrafts if facts.history.accounts[name].is_limited):
        words = f"somebody changed the run's accounts: {limited[0]} may go below zero"
        findings.unseen.append(f"{words}, and whether it kept to what it had before, no caller can tell")


def _is_true(facts: Facts, payment: Payment, leg: Leg, outcome: str) -> bool:
    if outcome.startswith(REUSED):
        return any(one is not payment and one.asked_ns < payment.known_ns for one in facts.by_id[leg.id])
    if outcome == "INSUFFICIENT_FUNDS":
        return leg.kind in ("POST", "RESERVE") and facts.history.accounts[leg.debit].is_limited  # else it is held
    if outcome == "FOLLOWED_MISSING":
        holds = facts.by_id.get(leg.of, [])
        return bool(leg.of) and not any(one.took_effect and one.known_ns < payment.asked_ns for one in holds)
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
"""What makes a refusal true, by the hold, who was refused, and what else may have used the hold by then."""


def _others(facts: Facts, payment: Payment, leg: Leg) -> list[Leg]:
    return [
        one
        for other, one in facts.followers.get(leg.of, ())
        if other is not payment and other.may_have and other.asked_ns < payment.known_ns
    ]


def _words(told: list[Told]) -> str:
    return " and ".join(one.outcome for one in told)


# What was sent after another payment had been answered stands behind it in the journal of its group.
#
# Only answers count that came with the booking: who asks again may be told by another group, which has it elsewhere.


def judge_order(facts: Facts, findings: Findings) -> None:
    """In the order of each journal: nobody may have been answered before one in front of him was even sent."""
    journals: dict[int, list[tuple[int, Payment]]] = {}
    for payment in facts.payments:
        if payment.took_effect and payment.told:
            first = payment.told[0]
            if first.position is not None and not first.replayed:
                journals.setdefault(first.group, []).append((first.position, payment))
    for group, booked in journals.items():
        booked.sort(key=lambda one: one[0])
        latest = booked[0][1]
        for (_, before), (_, one) in pairwise(booked):
            if one.booked_ns < before.booked_ns:
                words = f"{one} stands behind {before} in the journal of group {group}, at an earlier time"
                findings.add(Promise.ORDER, words, one.known_ns)
            if one.known_ns < latest.asked_ns:
                words = f"{latest} was sent after {one} had been answered, and group {group} booked it before"
                findings.add(Promise.ORDER, words, latest.known_ns)
            if one.asked_ns > latest.asked_ns:
                latest = one
