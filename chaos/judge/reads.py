"""Checks that a read includes every write acknowledged before it, and no write sent after it returned.

An account's debit and credit totals only grow, so bounds are enough and concurrent calls need not be ordered. Each
total must be at least the amount acknowledged before the read was sent, and at most the amount sent before the read
returned. It must also be at least the total in any read that had already returned.
"""

from collections.abc import Iterable
from typing import Final

from chaos.history import BALANCES, OWN, POST, STALE, Call, Held, Leg
from chaos.judge.facts import NEVER, POSTED, Facts, Sums, moves
from chaos.judge.promises import Findings, Promise

SIDES: Final = ("debit", "credit")
NS_PER_MS: Final = 10**6


class Posted:
    """Lower (`certain`) and upper (`possible`) bounds over time for one account's debit or credit total."""

    def __init__(self, sent: Iterable[tuple[int, int, int]]) -> None:
        """`sent` yields (time sent, time acknowledged, amount) for each transfer that may have been posted."""
        dated = list(sent)
        self.certain = Sums((known_ns, amount) for _, known_ns, amount in dated if known_ns < NEVER)
        self.possible = Sums((asked_ns, amount) for asked_ns, _, amount in dated)


def posted(facts: Facts) -> dict[tuple[str, str], Posted]:
    """Return the bounds on the posted total for each (account, side)."""
    sent: dict[tuple[str, str], list[tuple[int, int, int]]] = {
        (name, side): [] for name in facts.history.accounts for side in SIDES
    }
    for payment in facts.payments:
        if payment.may_have:
            for leg in filter(moves, payment.legs):
                entry = (payment.asked_ns, payment.known_ns, leg.amount)
                sent[leg.debit, "debit"].append(entry)
                sent[leg.credit, "credit"].append(entry)
    return {account_side: Posted(entries) for account_side, entries in sent.items()}


def judge_reads(facts: Facts, findings: Findings) -> None:
    """Check every balance read against the bounds that the payments imply."""
    sums = posted(facts)
    seen: dict[str, list[tuple[int, int, Held]]] = {name: [] for name in facts.history.accounts}
    for call in facts.reads(BALANCES):
        answered_ns = call.answered_ns or 0
        for name, balance in zip(call.names, call.told, strict=True):
            seen[name].append((call.asked_ns, answered_ns, balance))
            if facts.history.accounts[name].is_limited and balance.available < 0:
                findings.add(Promise.LIMIT, f"{name} had {balance.available} available", answered_ns)
            _adds_up(name, balance, answered_ns, findings)
            for side, total in zip(SIDES, balance[:2], strict=True):
                least = sums[name, side].certain.before(call.asked_ns)
                most = sums[name, side].possible.before(answered_ns)
                if total < least:
                    message = (
                        f"a read of {name} had {total} on its {side} side, but {least} had been acknowledged before it"
                    )
                    findings.add(Promise.READ, message, answered_ns)
                elif total > most:
                    message = f"a read of {name} had {total} on its {side} side, but no more than {most} was ever sent"
                    findings.add(Promise.MONEY, message, answered_ns)
    for name, reads in seen.items():
        _only_grow(name, reads, findings)
    _judge_older(facts, sums, findings)


def _judge_older(facts: Facts, sums: dict[tuple[str, str], Posted], findings: Findings) -> None:
    """Check the reads with weaker consistency levels.

    An own-writes read must include the posts acknowledged to the same client. A stale read must include the credits
    that are older than its reported age. Debits are exempt from that, because another group may learn of them later.
    """
    own = _own(facts)
    for call in (*facts.reads(OWN), *facts.reads(STALE)):
        answered_ns = call.answered_ns or 0
        for name, balance in zip(call.names, call.told, strict=True):
            if name in facts.spread:
                continue
            for side, total in zip(SIDES, balance[:2], strict=True):
                least = 0
                if call.do == OWN:
                    least = (
                        own[call.through, name, side].before(call.asked_ns) if (call.through, name, side) in own else 0
                    )
                elif side == "credit" and balance.stale_ms is not None:
                    since_ns = call.asked_ns - (balance.stale_ms + 1) * NS_PER_MS
                    least = sums[name, side].certain.before(since_ns)
                most = sums[name, side].possible.before(answered_ns)
                if not least <= total <= most:
                    message = (
                        f"a read ({call.do}) of {name} had {total} on its {side} side, outside the possible "
                        f"range {least} to {most}"
                    )
                    findings.add(Promise.READ, message, answered_ns)


def _own(facts: Facts) -> dict[tuple[int, str, str], Sums]:
    """Return the acknowledged totals for each (client number, account, side)."""
    first: dict[tuple[int, tuple[Leg, ...]], Call] = {}
    for call in sorted(facts.reads(POST), key=lambda call: call.answered_ns or 0):
        if call.told[0].outcome == POSTED:
            first.setdefault((call.through, call.legs), call)
    amounts: dict[tuple[int, str, str], list[tuple[int, int]]] = {}
    for (through, legs), call in first.items():
        for leg in filter(moves, legs):
            for name, side in ((leg.debit, "debit"), (leg.credit, "credit")):
                amounts.setdefault((through, name, side), []).append((call.answered_ns or 0, leg.amount))
    return {key: Sums(dated) for key, dated in amounts.items()}


def _adds_up(name: str, held: Held, answered_ns: int, findings: Findings) -> None:
    """Check that a read's available amount follows from the totals in the same read."""
    if held.overdraft is None:
        return
    available = held.credits - held.debits - held.debits_reserved + held.overdraft
    if held.available != available:
        message = f"a read of {name} had {held.available} available, and its sums make that {available}"
        findings.add(Promise.SUMS, message, answered_ns)


def _only_grow(name: str, reads: list[tuple[int, int, Held]], findings: Findings) -> None:
    """Check that no read has lower totals than a read that returned before it was sent."""
    ended = sorted(reads, key=lambda read: read[1])
    most, index = [0, 0], 0
    for asked_ns, answered_ns, balance in sorted(reads, key=lambda read: read[0]):
        while ended[index][1] < asked_ns:
            earlier = ended[index][2]
            most = [max(most[0], earlier.debits), max(most[1], earlier.credits)]
            index += 1
        for side, total, least in zip(SIDES, balance[:2], most, strict=True):
            if total < least:
                message = f"a read of {name} had {total} on its {side} side, but an earlier read had {least}"
                findings.add(Promise.READ, message, answered_ns)
