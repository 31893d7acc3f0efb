"""Checks that a read includes every write acknowledged before it, and no write sent after it returned.

An account's debit and credit totals only grow, so bounds are enough and concurrent calls need not be ordered. Each
total must be at least the amount acknowledged before the read was sent, and at most the amount sent before the read
returned. It must also be at least the total in any read that had already returned.
"""

from collections.abc import Iterable
from typing import Final

from chaos.history import BALANCES, OWN, POST, STALE, ObservedBalance, RecordedCall, RecordedLeg
from chaos.judge.facts import NEVER, POSTED, SIDES, HistoryFacts, RunningTotal, moves_money, resolve_legs
from chaos.judge.promises import CheckFindings, Promise

NS_PER_MS: Final = 10**6


class PostedBounds:
    """Lower (`certain`) and upper (`possible`) bounds over time for one account's debit or credit total."""

    def __init__(self, sent: Iterable[tuple[int, int, int]]) -> None:
        """Build the bounds from `sent`, which yields (time sent, time acknowledged, amount) for each transfer that may
        have been posted.
        """
        sent_amounts = list(sent)
        self.certain = RunningTotal((known_ns, amount) for _, known_ns, amount in sent_amounts if known_ns < NEVER)
        self.possible = RunningTotal((asked_ns, amount) for asked_ns, _, amount in sent_amounts)


def compute_posted_bounds(facts: HistoryFacts) -> dict[tuple[str, str], PostedBounds]:
    """Return lower and upper bounds over time on each account's posted debits and credits, keyed by (account, "debit"
    or "credit").
    """
    sent_amounts: dict[tuple[str, str], list[tuple[int, int, int]]] = {
        (name, side): [] for name in facts.history.accounts for side in SIDES
    }
    for payment in facts.payments:
        if payment.may_have_posted:
            for leg in filter(moves_money, payment.legs):
                entry = (payment.first_sent_ns, payment.first_response_ns, leg.amount)
                sent_amounts[leg.debit, "debit"].append(entry)
                sent_amounts[leg.credit, "credit"].append(entry)
    return {account_side: PostedBounds(entries) for account_side, entries in sent_amounts.items()}


def check_reads(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check every balance read against the bounds that the payments imply."""
    sums = compute_posted_bounds(facts)
    reads_by_account: dict[str, list[tuple[int, int, ObservedBalance]]] = {name: [] for name in facts.history.accounts}
    for call, name, balance in facts.iter_read_results(BALANCES):
        answered_ns = call.responded_ns or 0
        reads_by_account[name].append((call.sent_ns, answered_ns, balance))
        if facts.history.accounts[name].is_limited and balance.available < 0 and name not in facts.forced_accounts:
            findings.add(
                Promise.LIMIT,
                f"{name} exceeded its balance limit: it had {balance.available} available",
                answered_ns,
            )
        _check_available_amount(name, balance, answered_ns, findings)
        for side, total in zip(SIDES, balance[:2], strict=True):
            total_min = sums[name, side].certain.before(call.sent_ns)
            total_max = sums[name, side].possible.before(answered_ns)
            if total < total_min:
                message = (
                    f"a read of {name} had {total} on its {side} side, but {total_min} had been acknowledged before it"
                )
                findings.add(Promise.READ, message, answered_ns)
            elif total > total_max:
                message = f"a read of {name} had {total} on its {side} side, but no more than {total_max} was ever sent"
                findings.add(Promise.MONEY, message, answered_ns)
    for name, reads in reads_by_account.items():
        _check_monotonic_reads(name, reads, findings)
    _check_weaker_reads(facts, sums, findings)


def _check_weaker_reads(
    facts: HistoryFacts, sums: dict[tuple[str, str], PostedBounds], findings: CheckFindings
) -> None:
    """Check the reads with weaker consistency levels.

    An own-writes read must include the posts acknowledged to the same client. A stale read must include the credits
    that are older than its reported age. Debits are exempt from that, because another group may learn of them later.
    """
    own_totals = _sum_own_writes(facts)
    for call, name, balance in facts.iter_read_results(OWN, STALE):
        answered_ns = call.responded_ns or 0
        if name in facts.multi_group_accounts:
            continue
        for side, total in zip(SIDES, balance[:2], strict=True):
            total_min = 0
            if call.operation == OWN:
                if own_total := own_totals.get((call.server_number, name, side)):
                    total_min = own_total.before(call.sent_ns)
            elif side == "credit" and balance.stale_ms is not None:
                since_ns = call.sent_ns - (balance.stale_ms + 1) * NS_PER_MS
                total_min = sums[name, side].certain.before(since_ns)
            total_max = sums[name, side].possible.before(answered_ns)
            if not total_min <= total <= total_max:
                message = (
                    f"a read ({call.operation}) of {name} had {total} on its {side} side, outside the possible "
                    f"range {total_min} to {total_max}"
                )
                findings.add(Promise.READ, message, answered_ns)


def _sum_own_writes(facts: HistoryFacts) -> dict[tuple[int, str, str], RunningTotal]:
    """Return running totals of the amounts that were acknowledged to each client, keyed by (client number, account,
    "debit" or "credit").
    """
    first_calls: dict[tuple[int, tuple[RecordedLeg, ...]], RecordedCall] = {}
    for call in sorted(facts.answered_calls(POST), key=lambda call: call.responded_ns or 0):
        if call.result[0].outcome == POSTED:
            first_calls.setdefault((call.server_number, call.legs), call)
    amounts: dict[tuple[int, str, str], list[tuple[int, int]]] = {}
    for (client_number, legs), call in first_calls.items():
        for leg in filter(moves_money, resolve_legs(legs, call.result)):
            for name, side in ((leg.debit, "debit"), (leg.credit, "credit")):
                amounts.setdefault((client_number, name, side), []).append((call.responded_ns or 0, leg.amount))
    return {key: RunningTotal(dated_amounts) for key, dated_amounts in amounts.items()}


def _check_available_amount(name: str, balance: ObservedBalance, answered_ns: int, findings: CheckFindings) -> None:
    """Check that a read's available amount follows from the totals in the same read."""
    if balance.overdraft is None:
        return
    available = balance.credits - balance.debits - balance.debits_reserved + balance.overdraft
    if balance.available != available:
        message = (
            f"a read of {name} had {balance.available} available, but the totals in the same read give {available}"
        )
        findings.add(Promise.SUMS, message, answered_ns)


def _check_monotonic_reads(name: str, reads: list[tuple[int, int, ObservedBalance]], findings: CheckFindings) -> None:
    """Check that no read has lower totals than a read that returned before it was sent."""
    reads_by_end = sorted(reads, key=lambda balance_read: balance_read[1])
    highest_totals, index = [0, 0], 0
    for asked_ns, answered_ns, balance in sorted(reads, key=lambda balance_read: balance_read[0]):
        while reads_by_end[index][1] < asked_ns:
            earlier_balance = reads_by_end[index][2]
            highest_totals = [
                max(highest_totals[0], earlier_balance.debits),
                max(highest_totals[1], earlier_balance.credits),
            ]
            index += 1
        for side, total, total_min in zip(SIDES, balance[:2], highest_totals, strict=True):
            if total < total_min:
                message = f"a read of {name} had {total} on its {side} side, but an earlier read had {total_min}"
                findings.add(Promise.READ, message, answered_ns)
