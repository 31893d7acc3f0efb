"""Checks that a payment is refused for insufficient funds only if the funds were missing at some point in the call.

For each refusal, the check computes the lowest amount that could have been available between the first request and the
response. Credits count once they were acknowledged. Debits and reservations count as soon as they were sent. A
reservation stops counting once its end was acknowledged. If even that lowest amount was sufficient, the refusal was
wrong.
"""

from collections import Counter
from typing import Final

from chaos.history import BALANCES, HOLDS, LegResult, RecordedLeg
from chaos.judge.facts import NEVER, HistoryFacts, RunningTotal, is_variable, moves_money
from chaos.judge.payment_limits import check_payment_limits
from chaos.judge.promises import CheckFindings, Promise
from chaos.judge.reads import compute_posted_bounds

INSUFFICIENT_FUNDS: Final = "INSUFFICIENT_FUNDS"
DAY_LIMIT_EXCEEDED: Final = "DEBIT_DAY_MAX_EXCEEDED"
DAY_NS: Final = 86_400 * 10**9


def check_funds(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check refusals for insufficient funds or velocity limits, and the reserved amounts in balance reads."""
    sums = compute_posted_bounds(facts)
    reserved_totals = sum_reservations(facts, "debit")
    released_totals = sum_ended_reservations(facts, "debit")
    for payment in facts.payments:
        sent_ns, responded_ns = payment.first_sent_ns, payment.first_response_ns
        for leg, result in payment.leg_results:
            if result.outcome != INSUFFICIENT_FUNDS and not is_day_limit_refusal(facts, leg, result):
                continue
            account = leg.debit
            spent_max = sums[account, "debit"].possible.before(responded_ns)
            spent_max += reserved_totals[account].before(responded_ns) - released_totals[account].before(sent_ns)
            required_amount = sum(other.amount for other in payment.legs if other.debit == account)
            refusal = f"{payment} was refused as {result.outcome}, but {account}"
            if result.outcome == INSUFFICIENT_FUNDS:
                available_min = sums[account, "credit"].certain.before(sent_ns) - spent_max
                if available_min >= required_amount:
                    message = f"{refusal} had at least {available_min} available all the time"
                    findings.add(Promise.REFUSAL, message, responded_ns)
            elif spent_max + required_amount <= facts.history.accounts[account].day_max:
                findings.add(Promise.REFUSAL, f"{refusal} had spent no more than {spent_max}", responded_ns)
    _check_day_limits(facts, findings)
    check_payment_limits(facts, findings)
    _check_reserved_upper_bound(facts, reserved_totals, released_totals, findings)
    _check_reserved_lower_bound(facts, findings)
    _check_reserved_credits(facts, findings)


def is_day_limit_refusal(facts: HistoryFacts, leg: RecordedLeg, result: LegResult) -> bool:
    """Return whether a leg was refused by the daily limit that the run itself set on the account."""
    return (
        result.outcome == DAY_LIMIT_EXCEEDED
        and leg.kind in ("POST", "RESERVE", "ADJUST")
        and facts.history.accounts[leg.debit].day_max > 0
    )


def _check_day_limits(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that no account exceeded its daily limit on the run's first day.

    Later days are skipped, because they can commit reservations that counted towards an earlier day.
    """
    posted_payments = sorted(
        (candidate for candidate in facts.payments if candidate.took_effect), key=lambda candidate: candidate.booked_ns
    )
    debit_totals = Counter[str]()
    for payment in posted_payments:
        if payment.booked_ns // DAY_NS > posted_payments[0].booked_ns // DAY_NS:
            return
        for leg in filter(moves_money, payment.legs):
            if leg.kind == "REVERSE":
                debit_totals[leg.credit] -= leg.amount
            if leg.kind == "REVERSE" or "LIMIT_EXEMPT" in leg.flags or leg.debit in facts.forced_accounts:
                continue
            debit_totals[leg.debit] += leg.amount
            if 0 < (limit := facts.history.accounts[leg.debit].day_max) < debit_totals[leg.debit]:
                message = (
                    f"with {payment}, {debit_totals[leg.debit]} has left {leg.debit} in a day, but the limit is {limit}"
                )
                findings.add(Promise.LIMIT, message, payment.first_response_ns)


def _check_reserved_upper_bound(
    facts: HistoryFacts,
    reserved: dict[str, RunningTotal],
    released_totals: dict[str, RunningTotal],
    findings: CheckFindings,
) -> None:
    """Check that no balance read shows a larger reserved amount than the total of the reservations that could still
    have been open.
    """
    for call, name, balance in facts.iter_read_results(BALANCES):
        answered_ns = call.responded_ns or 0
        reserved_max = reserved[name].before(answered_ns) - released_totals[name].before(call.sent_ns)
        if balance.debits_reserved > reserved_max and name not in facts.multi_group_accounts:
            message = (
                f"{name} had {balance.debits_reserved} reserved, "
                f"but its open reservations totalled at most {reserved_max}"
            )
            findings.add(Promise.HOLD, message, answered_ns)


def _check_reserved_lower_bound(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that an amount that was later committed stayed reserved until then, so that it could not be spent."""
    starts: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    ends: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    for id, dependents in facts.dependent_legs.items():
        hold = facts.find_posted_payment(id)
        for payment, leg in dependents:
            if hold is not None and payment.took_effect and leg.kind == "COMMIT":
                changes = [hold, *(adjustment for adjustment, _ in facts.adjustments.get(id, ()))]
                starts[leg.debit].append((max(change.first_response_ns for change in changes), leg.amount))
                ends[leg.debit].append((payment.first_sent_ns, leg.amount))
    sums = {name: (RunningTotal(starts[name]), RunningTotal(ends[name])) for name in starts}
    for call, name, balance in facts.iter_read_results(BALANCES):
        answered_ns = call.responded_ns or 0
        start_totals, end_totals = sums[name]
        reserved_min = start_totals.before(call.sent_ns) - end_totals.before(answered_ns + 1)
        if balance.debits_reserved < reserved_min and name not in facts.multi_group_accounts:
            message = (
                f"{name} had {balance.debits_reserved} reserved, but {reserved_min} of its reservations was "
                "committed later"
            )
            findings.add(Promise.HOLD, message, answered_ns)


def _check_reserved_credits(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that an account's incoming reserved amount never exceeds all reservations sent in its favor.

    Ended reservations still count, because the payee's group may learn of their end late.
    """
    reserved_totals = sum_reservations(facts, "credit")
    for call, name, balance in facts.iter_read_results(BALANCES):
        answered_ns = call.responded_ns or 0
        reserved_max = reserved_totals[name].before(answered_ns)
        if not 0 <= balance.credits_reserved <= reserved_max and name not in facts.multi_group_accounts:
            message = (
                f"{name} had {balance.credits_reserved} reserved for it, but all reservations for it "
                f"totalled {reserved_max}"
            )
            findings.add(Promise.SUMS, message, answered_ns)


def sum_reservations(facts: HistoryFacts, side: str) -> dict[str, RunningTotal]:
    """Return, per account, a running total of the amounts that may have been reserved on its debit or credit `side`.

    Each amount counts from the time its request was sent.
    """
    amounts: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    for payment in facts.payments:
        for leg in payment.legs:
            if leg.kind == "RESERVE" and payment.may_have_posted:
                amounts[getattr(leg, side)].append((payment.first_sent_ns, max(facts.list_totals(leg))))
        for leg in filter(
            is_variable, payment.sent_legs
        ):  # Until its response, such a leg may reserve all it requests.
            amounts[getattr(leg, side)].append((payment.first_sent_ns, leg.amount))
    return {name: RunningTotal(holds) for name, holds in amounts.items()}


def sum_ended_reservations(facts: HistoryFacts, side: str) -> dict[str, RunningTotal]:
    """Return, per account, a running total of the reservations on its debit or credit `side` that certainly ended.

    Each amount counts from the time the client learned of the end.
    """
    end_times_ns: dict[str, int] = {}
    for call, id, state in facts.iter_read_results(HOLDS):
        if state.state not in ("OPEN", "NONE"):
            end_times_ns[id] = min(end_times_ns.get(id, NEVER), call.responded_ns or NEVER)
    for id, dependents in facts.dependent_legs.items():
        for payment, leg in dependents:
            if payment.took_effect and not leg.keep_rest:
                end_times_ns[id] = min(end_times_ns.get(id, NEVER), payment.first_response_ns)
    amounts: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    for id, since_ns in end_times_ns.items():
        hold = facts.find_leg(id)
        if hold is not None:
            amounts[getattr(hold, side)].append((since_ns, max(facts.list_totals(hold))))
    for payment in facts.payments:
        for leg in filter(is_variable, payment.sent_legs):
            amounts[getattr(leg, side)].append((payment.first_response_ns, leg.amount))
    return {name: RunningTotal(holds) for name, holds in amounts.items()}
