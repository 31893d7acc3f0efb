"""Checks that the final statements contain each successful payment once per side, and nothing else.

The check needs a statement for every account, read after all payments were answered. The last statement of each account
is used. Historical reads made during the run must agree with these statements.
"""

from bisect import bisect_right
from itertools import accumulate, chain

from chaos.history import BALANCES, OWN, PAST, STALE, STATEMENT, Call, Leg, Line
from chaos.judge.facts import Facts, Payment, moves
from chaos.judge.promises import Findings, Promise


def judge_books(facts: Facts, findings: Findings) -> None:
    """Check every account's final statement against the payments, balance reads and historical reads."""
    last = {call.names[0]: call for call in facts.reads(STATEMENT)}
    missing = sorted(facts.history.accounts.keys() - last.keys())
    if missing:
        findings.unseen.append(f"{len(missing)} accounts have no statement, {missing[0]} for example")
    lines = {name: _Lines(name, call) for name, call in last.items()}
    for statement in lines.values():
        _is_sound(facts, statement, findings)
        _was_within_limit(facts, statement, findings)
    _states(facts, lines, findings)
    moved = [(payment, leg) for payment in facts.payments if payment.took_effect for leg in filter(moves, payment.legs)]
    for payment, leg in moved:
        _is_booked(payment, leg, lines, findings)
    late = [
        leg
        for payment, leg in moved
        if any(payment.known_ns >= lines[name].asked_ns for name in lines.keys() & {leg.debit, leg.credit})
    ]
    if late:
        message = f"{len(late)} transfers were answered after the statements had been read, {late[0].id} for example"
        findings.unseen.append(f"{message}: whether they were kept could not be checked")
    _past(facts, lines, findings)


class _Lines:
    """One account's final statement, indexed by transfer id."""

    def __init__(self, name: str, call: Call) -> None:
        self.name, self.asked_ns, self.answered_ns = name, call.asked_ns, call.answered_ns or 0
        self.lines: list[Line] = call.told
        self.by_id: dict[str, Line] = {line.id: line for line in self.lines}

    def states(self) -> list[tuple[int, int]]:
        """Return the (debits, credits) totals before the first line and after each line, in journal order.

        A statement is sorted by timestamp, but the account changed in journal order. The result is meaningless for an
        account whose lines come from several groups.
        """
        ordered = sorted(self.lines, key=lambda line: line.position)
        debits = accumulate((line.amount * (line.side == "DEBIT") for line in ordered), initial=0)
        credits = accumulate((line.amount * (line.side == "CREDIT") for line in ordered), initial=0)
        return list(zip(debits, credits, strict=True))


def _is_sound(facts: Facts, one: _Lines, findings: Findings) -> None:
    """Check that each line is a unique transfer that may have taken effect, and that the running balance adds up."""
    balance, seen = 0, set[str]()
    for line in one.lines:
        if line.id in seen:
            findings.add(Promise.ONCE, f"{one.name} has {line.id} twice in its statement", one.answered_ns)
        seen.add(line.id)
        balance += line.amount if line.side == "CREDIT" else -line.amount
        if balance != line.balance:
            message = (
                f"the statement of {one.name} has {line.balance} after {line.id}, and its lines add up to {balance}"
            )
            findings.add(Promise.MONEY, message, one.answered_ns)
            balance = line.balance
        _was_asked(facts, one, line, findings)


def _was_within_limit(facts: Facts, one: _Lines, findings: Findings) -> None:
    """Check that a limited account was never overdrawn, unless it was given an overdraft during the run."""
    is_limited = facts.history.accounts[one.name].is_limited and one.name not in facts.spread | facts.overdrafts
    for debits, credits in one.states() if is_limited else ():
        if debits > credits:
            findings.add(Promise.LIMIT, f"{one.name} had {credits - debits} at some moment", one.answered_ns)


def _states(facts: Facts, lines: dict[str, _Lines], findings: Findings) -> None:
    """Check that every balance that was read is one that the account's statement passes through."""
    valid_totals = {name: set(statement.states()) for name, statement in lines.items() if name not in facts.spread}
    for call in chain.from_iterable(map(facts.reads, (BALANCES, OWN, STALE))):
        for name, balance in zip(call.names, call.told, strict=True):
            if name not in valid_totals or (call.answered_ns or 0) > lines[name].asked_ns:
                continue
            if (balance.debits, balance.credits) not in valid_totals[name]:
                message = (
                    f"a read of {name} returned credits {balance.credits} and debits {balance.debits}, which it "
                    "never had"
                )
                findings.add(Promise.READ, message, call.answered_ns or 0)


def _was_asked(facts: Facts, one: _Lines, line: Line, findings: Findings) -> None:
    payments = facts.by_id.get(line.id)
    if line.id in facts.lacking or not facts.history.is_whole:
        return
    if not payments:
        findings.add(Promise.MONEY, f"{one.name} has {line.id}, which was never sent", one.answered_ns)
    elif not any(_names(leg, one.name, line) for payment in payments for leg in payment.legs):
        message = f"{one.name} has {line.id} as {line.side}, which was sent to other accounts"
        findings.add(Promise.MONEY, message, one.answered_ns)
    elif not any(payment.may_have for payment in payments):
        message = f"{payments[0]} was answered with {payments[0].said}, but appears in the statement of {one.name}"
        findings.add(Promise.OUTCOME, message, one.answered_ns)


def _names(leg: Leg, account: str, line: Line) -> bool:
    """Return whether a statement line of `account` could have been produced by `leg`."""
    return leg.id == line.id and moves(leg) and account == (leg.debit if line.side == "DEBIT" else leg.credit)


def _is_booked(payment: Payment, leg: Leg, lines: dict[str, _Lines], findings: Findings) -> None:
    """Check that a posted leg is in both accounts' statements, with the right amount and the reported timestamp."""
    result = (payment.told or [])[payment.legs.index(leg)]
    statements = [(lines[name], side) for name, side in ((leg.debit, "DEBIT"), (leg.credit, "CREDIT")) if name in lines]
    statements = [(statement, side) for statement, side in statements if statement.asked_ns > payment.known_ns]
    incomplete = [statement for statement, _ in statements if leg.id not in statement.by_id]
    if incomplete:
        promise = Promise.KEPT if len(incomplete) == len(statements) else Promise.WHOLE
        names = " and ".join(statement.name for statement in incomplete)
        findings.add(
            promise,
            f"{payment} was acknowledged, but {leg.id} is missing from the statement of {names}",
            incomplete[0].answered_ns,
        )
    for statement, side in statements:
        line = statement.by_id.get(leg.id)
        if line is not None and (line.side, line.amount) != (side, leg.amount):
            message = f"{payment} was acknowledged, but {statement.name} has {line.amount} of {leg.id} as {line.side}"
            findings.add(Promise.MONEY, message, statement.answered_ns)
        elif line is not None and line.timestamp != result.timestamp:
            message = f"{leg.id} was booked at {result.timestamp}, and {statement.name} has it at {line.timestamp}"
            findings.add(Promise.TIME, message, statement.answered_ns)


def _past(facts: Facts, lines: dict[str, _Lines], findings: Findings) -> None:
    """Check that each historical read matches the final statement at the requested time."""
    sums = {name: _by_time(statement.lines) for name, statement in lines.items()}
    for call in facts.reads(PAST):
        for name, balance in zip(call.names, call.told, strict=True):
            if name not in sums or balance.as_of < call.time:
                continue
            times, debits, credits = sums[name]
            index = bisect_right(times, call.time)
            if (balance.debits, balance.credits) != (debits[index], credits[index]):
                message = (
                    f"a read of {name} at time {call.time} returned credits {balance.credits} and debits "
                    f"{balance.debits}, but the statement now has {credits[index]} and {debits[index]} at that time"
                )
                findings.add(Promise.PAST, message, call.answered_ns or 0)


def _by_time(lines: list[Line]) -> tuple[list[int], list[int], list[int]]:
    """Return a statement's sorted timestamps, and its debit and credit totals before each line and at the end."""
    ordered = sorted(lines, key=lambda line: line.timestamp)
    debits = accumulate((line.amount * (line.side == "DEBIT") for line in ordered), initial=0)
    credits = accumulate((line.amount * (line.side == "CREDIT") for line in ordered), initial=0)
    return [line.timestamp for line in ordered], list(debits), list(credits)
