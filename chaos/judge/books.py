"""Checks that each successful payment appears once in the final statements of its debit and credit accounts, and that
the statements contain nothing else.

The check needs a statement for every account, read after all payments were answered. The last statement of each account
is used. Historical reads made during the run must agree with these statements.
"""

from bisect import bisect_right
from itertools import accumulate

from chaos.history import BALANCES, OWN, PAST, STALE, STATEMENT, RecordedCall, RecordedLeg, RecordedStatementLine
from chaos.judge.facts import HistoryFacts, ObservedPayment, moves_money
from chaos.judge.promises import CheckFindings, Promise


def check_statements(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check every account's final statement against the payments, balance reads and historical reads."""
    last_statement_calls = {call.names[0]: call for call in facts.answered_calls(STATEMENT)}
    missing_accounts = sorted(facts.history.accounts.keys() - last_statement_calls.keys())
    if missing_accounts:
        findings.unverified.append(
            f"{len(missing_accounts)} accounts have no statement, {missing_accounts[0]} for example"
        )
    statements = {name: _Statement(name, call) for name, call in last_statement_calls.items()}
    for statement in statements.values():
        _check_lines(facts, statement, findings)
        _check_never_overdrawn(facts, statement, findings)
    _check_balance_reads(facts, statements, findings)
    posted_legs = [
        (payment, leg)
        for payment in facts.payments
        for leg in payment.legs
        if payment.took_effect and moves_money(leg) and not leg.is_condition
    ]
    for payment, leg in posted_legs:
        _check_leg_is_booked(payment, leg, statements, findings)
    late_legs = [
        leg
        for payment, leg in posted_legs
        if any(
            payment.first_response_ns >= statements[name].asked_ns
            for name in statements.keys() & {leg.debit, leg.credit}
        )
    ]
    if late_legs:
        message = (
            f"{len(late_legs)} transfers were answered after the statements had been read, "
            f"{late_legs[0].id} for example"
        )
        findings.unverified.append(f"{message}: their durability could not be checked")
    _check_historical_reads(facts, statements, findings)


class _Statement:
    """One account's final statement, indexed by transfer id."""

    def __init__(self, name: str, call: RecordedCall) -> None:
        self.name, self.asked_ns, self.answered_ns = name, call.sent_ns, call.responded_ns or 0
        self.lines: list[RecordedStatementLine] = call.result
        self.by_id: dict[str, RecordedStatementLine] = {line.id: line for line in self.lines}
        self.lines_by_time = sorted(self.lines, key=lambda line: line.timestamp)
        self.totals_by_time = _accumulate_totals(self.lines_by_time)

    def running_totals(self) -> list[tuple[int, int]]:
        """Return the (debits, credits) totals before the first line and after each line, in journal order.

        A statement is sorted by timestamp, but the account changed in journal order. The result is meaningless for an
        account whose lines come from several groups.
        """
        return _accumulate_totals(sorted(self.lines, key=lambda line: line.position))


def _check_lines(facts: HistoryFacts, statement: _Statement, findings: CheckFindings) -> None:
    """Check that each line of an account's statement is a unique transfer that may have taken effect, and that the
    running balance adds up.
    """
    balance, seen_ids = 0, set[str]()
    for line in statement.lines:
        if line.id in seen_ids:
            findings.add(Promise.ONCE, f"{statement.name} has {line.id} twice in its statement", statement.answered_ns)
        seen_ids.add(line.id)
        balance += line.amount if line.side == "CREDIT" else -line.amount
        if balance != line.balance:
            message = (
                f"the statement of {statement.name} has {line.balance} after {line.id}, but its lines add up to "
                f"{balance}"
            )
            findings.add(Promise.MONEY, message, statement.answered_ns)
            balance = line.balance
        _check_line_was_requested(facts, statement, line, findings)


def _check_never_overdrawn(facts: HistoryFacts, statement: _Statement, findings: CheckFindings) -> None:
    """Check that an account whose balance must not be negative was never overdrawn, unless it was given an overdraft
    during the run.
    """
    is_limited = (
        facts.history.accounts[statement.name].is_limited
        and statement.name not in facts.multi_group_accounts | facts.overdrafts | facts.forced_accounts
    )
    for debits, credits in statement.running_totals() if is_limited else ():
        if debits > credits:
            findings.add(
                Promise.LIMIT,
                f"{statement.name} exceeded its balance limit: its balance reached {credits - debits}",
                statement.answered_ns,
            )


def _check_balance_reads(facts: HistoryFacts, lines: dict[str, _Statement], findings: CheckFindings) -> None:
    """Check that every balance that was read during the run equals the account's totals at some point in its final
    statement.

    A read normally shows a point in the account's journal. A linearizable read may instead show one booking
    time. The two orders differ if a cross-group debit is committed after a later transfer.
    """
    valid_totals = {
        name: set(statement.running_totals())
        for name, statement in lines.items()
        if name not in facts.multi_group_accounts
    }
    snapshot_totals = {name: set(lines[name].totals_by_time) for name in valid_totals}
    for call, name, balance in facts.iter_read_results(BALANCES, OWN, STALE):
        may_be_snapshot = call.operation == BALANCES
        if name not in valid_totals or (call.responded_ns or 0) > lines[name].asked_ns:
            continue
        totals = balance.debits, balance.credits
        if totals not in valid_totals[name] and not (may_be_snapshot and totals in snapshot_totals[name]):
            message = (
                f"a read of {name} returned credits {balance.credits} and debits {balance.debits}, which it never had"
            )
            findings.add(Promise.READ, message, call.responded_ns or 0)


def _check_line_was_requested(
    facts: HistoryFacts, statement: _Statement, line: RecordedStatementLine, findings: CheckFindings
) -> None:
    payments = facts.by_id.get(line.id)
    if line.id in facts.unrecorded_ids or not facts.history.is_complete:
        return
    if not payments:
        findings.add(
            Promise.MONEY,
            f"the statement of {statement.name} has transfer {line.id}, which was never sent",
            statement.answered_ns,
        )
    elif not any(_line_matches_leg(leg, statement.name, line) for payment in payments for leg in payment.legs):
        message = (
            f"the statement of {statement.name} has transfer {line.id} as {line.side}, but that transfer was sent to "
            "other accounts"
        )
        findings.add(Promise.MONEY, message, statement.answered_ns)
    elif not any(payment.may_have_posted for payment in payments):
        message = (
            f"{payments[0]} was answered with {payments[0].outcome_text}, but appears in the statement of "
            f"{statement.name}"
        )
        findings.add(Promise.OUTCOME, message, statement.answered_ns)


def _line_matches_leg(leg: RecordedLeg, account: str, line: RecordedStatementLine) -> bool:
    """Return whether a statement line of `account` could have been produced by the transfer `leg`."""
    return leg.id == line.id and moves_money(leg) and account == (leg.debit if line.side == "DEBIT" else leg.credit)


def _check_leg_is_booked(
    payment: ObservedPayment, leg: RecordedLeg, lines: dict[str, _Statement], findings: CheckFindings
) -> None:
    """Check that a posted transfer is in both accounts' statements, with the right amount and the reported
    timestamp.
    """
    result = (payment.first_results or [])[payment.legs.index(leg)]
    statements = [(lines[name], side) for name, side in ((leg.debit, "DEBIT"), (leg.credit, "CREDIT")) if name in lines]
    statements = [(statement, side) for statement, side in statements if statement.asked_ns > payment.first_response_ns]
    incomplete_statements = [statement for statement, _ in statements if leg.id not in statement.by_id]
    if incomplete_statements:
        promise = Promise.KEPT if len(incomplete_statements) == len(statements) else Promise.WHOLE
        names = " and ".join(statement.name for statement in incomplete_statements)
        findings.add(
            promise,
            f"{payment} was acknowledged, but {leg.id} is missing from the statement of {names}",
            incomplete_statements[0].answered_ns,
        )
    for statement, side in statements:
        line = statement.by_id.get(leg.id)
        if line is not None and (line.side, line.amount) != (side, leg.amount):
            message = f"{payment} was acknowledged, but {statement.name} has {line.amount} of {leg.id} as {line.side}"
            findings.add(Promise.MONEY, message, statement.answered_ns)
        elif line is not None and line.timestamp != result.timestamp:
            message = (
                f"{leg.id} was booked at {result.timestamp}, but the statement of {statement.name} has it at "
                f"{line.timestamp}"
            )
            findings.add(Promise.TIME, message, statement.answered_ns)


def _check_historical_reads(facts: HistoryFacts, lines: dict[str, _Statement], findings: CheckFindings) -> None:
    """Check that each historical read matches the final statement at the requested time."""
    for call, name, balance in facts.iter_read_results(PAST):
        if name not in lines or balance.as_of < call.time:
            continue
        index = bisect_right(lines[name].lines_by_time, call.time, key=lambda line: line.timestamp)
        debits, credits = lines[name].totals_by_time[index]
        if (balance.debits, balance.credits) != (debits, credits):
            message = (
                f"a read of {name} at time {call.time} returned credits {balance.credits} and debits "
                f"{balance.debits}, but the statement now has {credits} and {debits} at that time"
            )
            findings.add(Promise.PAST, message, call.responded_ns or 0)


def _accumulate_totals(lines: list[RecordedStatementLine]) -> list[tuple[int, int]]:
    """Return the debits and credits before the first line and after each line."""
    debits = accumulate((line.amount * (line.side == "DEBIT") for line in lines), initial=0)
    credits = accumulate((line.amount * (line.side == "CREDIT") for line in lines), initial=0)
    return list(zip(debits, credits, strict=True))
