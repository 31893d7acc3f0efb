"""Checks that a reservation lasts exactly until it is committed, released or expired, and that it ends only once."""

from typing import Final

from chaos.history import HOLDS, ObservedReservation, RecordedCall, RecordedLeg
from chaos.judge.facts import NS_PER_S, POSTED, HistoryFacts, ObservedPayment, is_variable
from chaos.judge.promises import CheckFindings, Promise

EXPIRY_DELAY_S_MAX: Final = 60
"""How long after its expiry a reservation may still be reported as open, because its group may have been down."""
ENDED_BY: Final = {"COMMITTED": "COMMIT", "RELEASED": "RELEASE", "EXPIRED": ""}
"""Maps each final reservation state to the transfer kind that causes it. Expiry needs no transfer."""
CLOCK_SLOWDOWN_FACTOR: Final = 2
"""A reservation may take up to this many times its nominal lifetime to expire, because a group's clock runs at half
speed while it is being corrected.
"""


def check_reservations(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check when and how each reservation ended, and every read of its state."""
    for id, dependents in facts.dependent_legs.items():
        for later_payment, leg in dependents:
            source = _find_deadline_source(facts, id, later_payment)
            if source is None or later_payment.first_results is None:
                continue
            payment, hold = source
            source_result = (payment.first_results or [])[payment.legs.index(hold)]
            result = later_payment.first_results[later_payment.legs.index(leg)]
            if len(later_payment.legs) > 1 and result.group != source_result.group:
                continue  # The reservation's group checked the deadline, but another group's clock dated the chain.
            after_s = (result.timestamp - source_result.timestamp) / NS_PER_S - hold.expires_s
            # Groups with skewed clocks may report either time, so require the run's own clock to agree.
            longest_ns, shortest_ns = (
                later_payment.first_response_ns - payment.first_sent_ns,
                later_payment.first_sent_ns - payment.first_response_ns,
            )
            if result.outcome == "RESERVATION_EXPIRED" and after_s < 0 and longest_ns < hold.expires_s * NS_PER_S:
                message = f"hold {id} was reported as expired {-after_s:.3f} s before its deadline"
                findings.add(Promise.HOLD, message, later_payment.first_response_ns)
            elif result.outcome == POSTED and after_s >= 0 and shortest_ns >= hold.expires_s * NS_PER_S:
                message = f"hold {id} was used {after_s:.3f} s after its deadline"
                findings.add(Promise.HOLD, message, later_payment.first_response_ns)
    _check_final_reads(facts, findings)
    for id, dependents in facts.dependent_legs.items():
        _check_used_once(
            facts, id, [(dependent, leg) for dependent, leg in dependents if dependent.took_effect], findings
        )
    for call, id, state in facts.iter_read_results(HOLDS):
        _check_remaining_amount(facts, id, state, call, findings)
        _check_read_is_current(facts, id, state, call, findings)
        _check_end_state(facts, id, state, call.responded_ns or 0, findings)


def _find_deadline_source(
    facts: HistoryFacts, id: str, dependent: ObservedPayment
) -> tuple[ObservedPayment, RecordedLeg] | None:
    """Return the reservation or adjustment whose timeout applied to a commit or release, or None if that is unknown."""
    hold, payment = facts.find_leg(id), facts.find_posted_payment(id)
    if hold is None or payment is None or hold not in payment.legs or not hold.expires_s:
        return None
    adjustments = [pair for pair in facts.list_new_timeouts(id) if pair[0].first_sent_ns < dependent.first_response_ns]
    if any(adjustment.first_response_ns > dependent.first_sent_ns for adjustment, _ in adjustments):
        return None
    return max(adjustments, key=lambda pair: pair[0].booked_ns, default=(payment, hold))


def _check_used_once(
    facts: HistoryFacts, id: str, effective: list[tuple[ObservedPayment, RecordedLeg]], findings: CheckFindings
) -> None:
    """Check that a reservation's commits do not exceed its amount, and that no commit or release succeeded after the
    reservation ended.
    """
    payment = facts.find_posted_payment(id)
    hold = None if payment is None else next(leg for leg in payment.legs if leg.id == id)
    ends = sorted(
        ((dependent.first_response_ns, leg) for dependent, leg in effective if not leg.keep_rest),
        key=lambda end: end[0],
    )
    committed_amount = sum(leg.amount for _, leg in effective if leg.kind == "COMMIT")
    last_ns = max((dependent.first_response_ns for dependent, _ in effective), default=0)
    if hold is not None and committed_amount > (total := max(facts.list_totals(hold))):
        findings.add(Promise.SUMS, f"hold {id} was for {total}, but {committed_amount} of it was committed", last_ns)
    later_payments = [
        dependent
        for dependent, leg in effective
        if ends and leg is not ends[0][1] and dependent.first_sent_ns > ends[0][0]
    ]
    if len(ends) > 1 or later_payments:
        findings.add(Promise.HOLD, f"hold {id} was used after {ends[0][1].kind} {ends[0][1].id} had ended it", last_ns)


def _check_remaining_amount(
    facts: HistoryFacts, id: str, state: ObservedReservation, call: RecordedCall, findings: CheckFindings
) -> None:
    """Check a reservation's remaining amount against the commits that were sent. An ended one must have zero."""
    hold, answered_ns = facts.find_leg(id), call.responded_ns or 0
    if hold is None or len(facts.by_id[id]) > 1:  # a different payment reused this id
        return
    low = high = 0
    if state.state == "OPEN":
        sent_amounts = [
            leg.amount
            for dependent, leg in facts.dependent_legs.get(id, ())
            if dependent.may_have_posted and dependent.first_sent_ns < answered_ns
        ]
        totals = facts.list_totals(hold, call.sent_ns, answered_ns)
        is_amount_unknown = is_variable(hold) and facts.find_posted_payment(id) is None
        low, high = 0 if is_amount_unknown else max(0, min(totals) - sum(sent_amounts)), max(totals)
    if not low <= state.remaining <= high:
        message = f"hold {id} was {state.state} with {state.remaining} left, outside the possible range {low} to {high}"
        findings.add(Promise.SUMS, message, answered_ns)


def _check_read_is_current(
    facts: HistoryFacts, id: str, state: ObservedReservation, call: RecordedCall, findings: CheckFindings
) -> None:
    """Check that a read of an open reservation reflects every commit and release acknowledged before the read.

    The remaining amount is not checked after the expiry time. The read may then come from a group that has not yet
    learned of the expiry or of a partial commit.
    """
    payment = facts.find_posted_payment(id)
    if state.state != "OPEN" or payment is None or sum(dependent.may_have_posted for dependent in facts.by_id[id]) > 1:
        return
    hold, answered_ns = next(leg for leg in payment.legs if leg.id == id), call.responded_ns or 0
    acknowledged_legs = [
        leg
        for dependent, leg in facts.dependent_legs.get(id, ())
        if dependent.took_effect and dependent.first_response_ns < call.sent_ns
    ]
    total_max = max(facts.list_totals(hold, call.sent_ns, answered_ns))
    remaining_max = total_max - sum(leg.amount for leg in acknowledged_legs if leg.kind == "COMMIT")
    timeouts = [(payment, hold), *facts.list_new_timeouts(id)]
    is_past = any(0 < leg.expires_s * NS_PER_S <= answered_ns - sent.first_sent_ns for sent, leg in timeouts)
    if any(would_end_reservation(total_max, kind, acknowledged_legs) for kind in ("COMMIT", "RELEASE")):
        message = f"a read of hold {id} had it OPEN, although its end had already been acknowledged"
        findings.add(Promise.READ, message, answered_ns)
    elif state.remaining > remaining_max and not is_past:
        message = (
            f"a read of hold {id} had {state.remaining} left, but earlier commits had left at most {remaining_max}"
        )
        findings.add(Promise.READ, message, answered_ns)


def _check_end_state(
    facts: HistoryFacts, id: str, state: ObservedReservation, answered_ns: int, findings: CheckFindings
) -> None:
    """Check that a reservation's final state matches the commit, release or expiry that could have ended it.

    A transfer with an unknown outcome allows either state. Partial commits end a reservation once nothing remains.
    """
    payment = facts.find_posted_payment(id)
    if payment is None or state.state not in ENDED_BY:
        return
    hold = next(leg for leg in payment.legs if leg.id == id)
    dependents = facts.dependent_legs.get(id, ())
    for end, kind in ENDED_BY.items():
        if end != state.state and would_end_reservation(
            max(facts.list_totals(hold)), kind, [leg for dependent, leg in dependents if dependent.took_effect]
        ):
            message = f"hold {id} was reported as {state.state}, but a {kind} that ended it was acknowledged"
            findings.add(Promise.SUMS, message, answered_ns)
            return
    sent_legs = [
        leg for dependent, leg in dependents if dependent.may_have_posted and dependent.first_sent_ns < answered_ns
    ]
    kind = ENDED_BY[state.state]
    if not (would_end_reservation(min(facts.list_totals(hold)), kind, sent_legs) if kind else hold.expires_s):
        message = f"no {kind} can have ended it" if kind else "it had no expiry time"
        findings.add(Promise.SUMS, f"hold {id} was reported as {state.state}, but {message}", answered_ns)


def would_end_reservation(total: int, kind: str, followers: list[RecordedLeg]) -> bool:
    """Return whether a reservation would end if all its transfers of one `kind` (commit or release) took effect.

    `total` is the reservation's amount, and `followers` holds the transfers that refer to the reservation.
    """
    ending_legs = [leg for leg in followers if leg.kind == kind]
    return any(not leg.keep_rest for leg in ending_legs) or (
        bool(ending_legs) and total <= sum(leg.amount for leg in ending_legs)
    )


def _check_final_reads(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check the last read of each reservation: it must have ended, have no expiry, or have expired only recently."""
    open_ids = list[str]()
    unseen = _find_unconfirmed_reservations(facts)
    if unseen:
        message = f"{len(unseen)} holds were never read after they had been acknowledged, {unseen[0]} for example"
        findings.unverified.append(message)
    last_reads = {id: (call, state) for call, id, state in facts.iter_read_results(HOLDS)}
    for id, (call, state) in last_reads.items():
        hold, payment = facts.find_leg(id), facts.find_posted_payment(id)
        if hold is None or payment is None:
            refusals = [attempt for attempt in facts.by_id.get(id, ()) if not attempt.may_have_posted]
            if state.state != "NONE" and refusals == facts.by_id.get(id):
                message = f"{refusals[0]} was answered with {refusals[0].outcome_text}, but is {state.state}"
                findings.add(Promise.OUTCOME, message, call.responded_ns or 0)
            continue
        if state.state == "NONE" and call.sent_ns >= payment.first_response_ns:
            findings.add(Promise.KEPT, f"hold {id} was acknowledged, but does not exist", call.responded_ns or 0)
        elif state.state == "OPEN" and hold.expires_s:
            late_s = (call.sent_ns - payment.first_response_ns) / NS_PER_S - CLOCK_SLOWDOWN_FACTOR * hold.expires_s
            if late_s > EXPIRY_DELAY_S_MAX:
                message = f"hold {id} is still open {late_s:.0f} s after it should have expired"
                findings.add(Promise.HOLD, message, call.responded_ns or 0)
            else:
                open_ids.append(id)
    if open_ids:
        message = f"holds still open when the run ended, {open_ids[0]} for example; they may yet end in time"
        findings.unverified.append(f"{len(open_ids)} {message}")


def _find_unconfirmed_reservations(facts: HistoryFacts) -> list[str]:
    """Return the ids of acknowledged reservations whose existence no later read, commit or release confirmed."""
    last_read_ns = {id: call.sent_ns for call in facts.answered_calls(HOLDS) for id in call.names}
    return [
        leg.id
        for payment in facts.payments
        for leg in payment.legs
        if leg.kind == "RESERVE" and payment.took_effect and last_read_ns.get(leg.id, -1) < payment.first_response_ns
        if not any(follower.took_effect for follower, _ in facts.dependent_legs.get(leg.id, ()))
    ]
