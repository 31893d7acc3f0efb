"""Checks that a reservation lasts exactly until it is committed, released or expired, and that it ends only once."""

from typing import Final

from chaos.history import HOLDS, Call, HoldState, Leg
from chaos.judge.facts import POSTED, Facts, Payment
from chaos.judge.promises import Findings, Promise

NS_PER_S: Final = 10**9
LATE_S_MAX: Final = 60
"""How long after its expiry a reservation may still be reported as open, because its group may have been down."""
ENDED_BY: Final = {"COMMITTED": "COMMIT", "RELEASED": "RELEASE", "EXPIRED": ""}
"""Maps each final reservation state to the transfer kind that causes it. Expiry needs no transfer."""
PACE: Final = 2
"""Factor by which expiry may be slower than real time, because a group corrects its clock at half speed."""


def judge_holds(facts: Facts, findings: Findings) -> None:
    """Check when and how each reservation ended, and every read of its state."""
    for id, dependents in facts.followers.items():
        hold, payment = facts.leg(id), facts.effective(id)
        if hold is None or payment is None or payment.told is None or not hold.expires_s:
            continue
        until_ns = payment.told[payment.legs.index(hold)].timestamp + hold.expires_s * NS_PER_S
        for later_payment, leg in dependents:
            if later_payment.told is None:
                continue
            result = later_payment.told[later_payment.legs.index(leg)]
            after_s = (result.timestamp - until_ns) / NS_PER_S
            # Groups with skewed clocks may report either time, so require the run's own clock to agree.
            longest_ns, shortest_ns = (
                later_payment.known_ns - payment.asked_ns,
                later_payment.asked_ns - payment.known_ns,
            )
            if result.outcome == "RESERVATION_EXPIRED" and after_s < 0 and longest_ns < hold.expires_s * NS_PER_S:
                message = f"hold {id} was reported as expired {-after_s:.3f} s before its time"
                findings.add(Promise.HOLD, message, later_payment.known_ns)
            elif result.outcome == POSTED and after_s >= 0 and shortest_ns >= hold.expires_s * NS_PER_S:
                message = f"hold {id} was used {after_s:.3f} s after its time"
                findings.add(Promise.HOLD, message, later_payment.known_ns)
    _end(facts, findings)
    for id, dependents in facts.followers.items():
        _is_used_once(facts, id, [(dependent, leg) for dependent, leg in dependents if dependent.took_effect], findings)
    for call in facts.reads(HOLDS):
        for id, state in zip(call.names, call.told, strict=True):
            _has_rest(facts, id, state, call.answered_ns or 0, findings)
            _is_up_to_date(facts, id, state, call, findings)
            _has_its_end(facts, id, state, call.answered_ns or 0, findings)


def _is_used_once(facts: Facts, id: str, effective: list[tuple[Payment, Leg]], findings: Findings) -> None:
    """Check that no more was committed than was reserved, and that nothing succeeded after the reservation ended."""
    payment = facts.effective(id)
    hold = None if payment is None else next(leg for leg in payment.legs if leg.id == id)
    ends = sorted(
        ((dependent.known_ns, leg) for dependent, leg in effective if not leg.keep_rest), key=lambda end: end[0]
    )
    committed = sum(leg.amount for _, leg in effective if leg.kind == "COMMIT")
    if hold is not None and committed > hold.amount:
        last_ns = max(dependent.known_ns for dependent, _ in effective)
        findings.add(Promise.SUMS, f"hold {id} was for {hold.amount}, and {committed} of it was committed", last_ns)
    later = [
        dependent for dependent, leg in effective if ends and leg is not ends[0][1] and dependent.asked_ns > ends[0][0]
    ]
    if len(ends) > 1 or later:
        last_ns = max(dependent.known_ns for dependent, _ in effective)
        findings.add(Promise.HOLD, f"hold {id} was used after {ends[0][1].kind} {ends[0][1].id} had ended it", last_ns)


def _has_rest(facts: Facts, id: str, state: HoldState, answered_ns: int, findings: Findings) -> None:
    """Check a reservation's remaining amount against the commits that were sent. An ended one must have zero."""
    hold = facts.leg(id)
    if hold is None or len(facts.by_id[id]) > 1:  # a different payment reused this id
        return
    least = most = 0
    if state.state == "OPEN":
        sent = [
            leg.amount
            for dependent, leg in facts.followers.get(id, ())
            if dependent.may_have and dependent.asked_ns < answered_ns
        ]
        least, most = max(0, hold.amount - sum(sent)), hold.amount
    if not least <= state.remaining <= most:
        message = f"hold {id} was {state.state} with {state.remaining} left, which can have been {least} to {most}"
        findings.add(Promise.SUMS, message, answered_ns)


def _is_up_to_date(facts: Facts, id: str, state: HoldState, call: Call, findings: Findings) -> None:
    """Check that a read of an open reservation reflects every commit and release acknowledged before the read.

    The remaining amount is not checked after the expiry time. The read may then come from a group that has not yet
    learned of the expiry or of a partial commit.
    """
    payment = facts.effective(id)
    if state.state != "OPEN" or payment is None or sum(dependent.may_have for dependent in facts.by_id[id]) > 1:
        return
    hold, answered_ns = next(leg for leg in payment.legs if leg.id == id), call.answered_ns or 0
    acknowledged = [
        leg
        for dependent, leg in facts.followers.get(id, ())
        if dependent.took_effect and dependent.known_ns < call.asked_ns
    ]
    most = hold.amount - sum(leg.amount for leg in acknowledged if leg.kind == "COMMIT")
    is_past = 0 < hold.expires_s * NS_PER_S <= answered_ns - payment.asked_ns
    if any(end_it(hold, kind, acknowledged) for kind in ("COMMIT", "RELEASE")):
        message = f"a read of hold {id} had it OPEN, although its end had already been acknowledged"
        findings.add(Promise.READ, message, answered_ns)
    elif state.remaining > most and not is_past:
        message = f"a read of hold {id} had {state.remaining} left, and all but {most} had been committed before"
        findings.add(Promise.READ, message, answered_ns)


def _has_its_end(facts: Facts, id: str, state: HoldState, answered_ns: int, findings: Findings) -> None:
    """Check that a reservation's final state matches the commit, release or expiry that could have ended it.

    A transfer with an unknown outcome allows either state. Partial commits end a reservation once nothing remains.
    """
    payment = facts.effective(id)
    if payment is None or state.state not in ENDED_BY:
        return
    hold = next(leg for leg in payment.legs if leg.id == id)
    followers = facts.followers.get(id, ())
    for end, kind in ENDED_BY.items():
        if end != state.state and end_it(hold, kind, [leg for dependent, leg in followers if dependent.took_effect]):
            message = f"hold {id} was reported as {state.state}, but a {kind} that ended it was acknowledged"
            findings.add(Promise.SUMS, message, answered_ns)
            return
    sent = [leg for dependent, leg in followers if dependent.may_have and dependent.asked_ns < answered_ns]
    kind = ENDED_BY[state.state]
    if not (end_it(hold, kind, sent) if kind else hold.expires_s):
        message = f"no {kind} can have ended it" if kind else "it had no expiry time"
        findings.add(Promise.SUMS, f"hold {id} was reported as {state.state}, but {message}", answered_ns)


def end_it(hold: Leg, kind: str, followers: list[Leg]) -> bool:
    """Return whether the dependent legs of the given kind would end the reservation if they all took effect."""
    ending = [leg for leg in followers if leg.kind == kind]
    return any(not leg.keep_rest for leg in ending) or 0 < hold.amount <= sum(leg.amount for leg in ending)


def _end(facts: Facts, findings: Findings) -> None:
    """Check the last read of each reservation: it must have ended, have no expiry, or have expired only recently."""
    still_open = list[str]()
    unseen = _never_seen(facts)
    if unseen:
        message = f"{len(unseen)} holds were never read after they had been acknowledged, {unseen[0]} for example"
        findings.unseen.append(message)
    last = {id: (call, state) for call in facts.reads(HOLDS) for id, state in zip(call.names, call.told, strict=True)}
    for id, (call, state) in last.items():
        hold, payment = facts.leg(id), facts.effective(id)
        if hold is None or payment is None:
            denied = [attempt for attempt in facts.by_id.get(id, ()) if not attempt.may_have]
            if state.state != "NONE" and denied == facts.by_id.get(id):
                message = f"{denied[0]} was answered with {denied[0].said}, but is {state.state}"
                findings.add(Promise.OUTCOME, message, call.answered_ns or 0)
            continue
        if state.state == "NONE":
            findings.add(Promise.KEPT, f"hold {id} was acknowledged, but does not exist", call.answered_ns or 0)
        elif state.state == "OPEN" and hold.expires_s:
            late_s = (call.asked_ns - payment.known_ns) / NS_PER_S - PACE * hold.expires_s
            if late_s > LATE_S_MAX:
                message = f"hold {id} is still open {late_s:.0f} s after it should have expired"
                findings.add(Promise.HOLD, message, call.answered_ns or 0)
            else:
                still_open.append(id)
    if still_open:
        message = f"holds still open when the run ended, {still_open[0]} for example; they may yet end in time"
        findings.unseen.append(f"{len(still_open)} {message}")


def _never_seen(facts: Facts) -> list[str]:
    """Return the ids of acknowledged reservations whose existence no later read, commit or release confirmed."""
    seen = {id: call.asked_ns for call in facts.reads(HOLDS) for id in call.names}
    return [
        leg.id
        for payment in facts.payments
        for leg in payment.legs
        if leg.kind == "RESERVE" and payment.took_effect and seen.get(leg.id, -1) < payment.known_ns
        if not any(follower.took_effect for follower, _ in facts.followers.get(leg.id, ()))
    ]
