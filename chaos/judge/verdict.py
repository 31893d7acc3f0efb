"""Runs all checks on a history and derives the verdict: passed, broken or unknown."""

from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from chaos.history import BALANCES, EVENTS, HOLDS, OWN, PAST, POST, STALE, STATEMENT, History
from chaos.judge.books import judge_books
from chaos.judge.events import judge_events, judge_marks, judge_places
from chaos.judge.facts import Facts
from chaos.judge.funds import judge_funds
from chaos.judge.holds import judge_holds
from chaos.judge.outcomes import judge_answers, judge_order, judge_outcomes
from chaos.judge.promises import Finding, Findings, Promise
from chaos.judge.reads import judge_reads

Check = Callable[[Facts, Findings], None]
"""A function that examines a history and adds the violations that it finds."""

PROMISES_BY_CHECK: Final[dict[Check, tuple[Promise, ...]]] = {
    judge_answers: (Promise.ONCE, Promise.OUTCOME, Promise.WHOLE, Promise.TIME),
    judge_outcomes: (Promise.ONCE, Promise.OUTCOME, Promise.WHOLE, Promise.TIME, Promise.REFUSAL),
    judge_books: (Promise.KEPT, Promise.MONEY, Promise.LIMIT, Promise.PAST),
    judge_order: (Promise.ORDER,),
    judge_places: (Promise.PLACE,),
    judge_marks: (Promise.MARK,),
    judge_events: (Promise.TOLD,),
    judge_reads: (Promise.READ, Promise.SUMS),
    judge_funds: (Promise.REFUSAL,),
    judge_holds: (Promise.HOLD,),
}
"""The promises that count as checked after each check has run."""

OPERATIONS_BY_PROMISE: Final = {
    Promise.KEPT: (STATEMENT,),
    Promise.MONEY: (STATEMENT,),
    Promise.LIMIT: (STATEMENT, BALANCES),
    Promise.SUMS: (BALANCES, HOLDS),
    Promise.HOLD: (HOLDS,),
    Promise.READ: (BALANCES, OWN, STALE),
    Promise.PAST: (PAST,),
    Promise.TOLD: (EVENTS,),
}
"""A promise counts as checked only if one of these operations was answered. The other promises need a post."""


class Verdict(StrEnum):
    """The overall result of a run. The values are stable, so that scripts can match them."""

    PASSED = "PASSED"
    BROKEN = "BROKEN"
    UNKNOWN = "UNKNOWN"


class Judgement(NamedTuple):
    """The verdict on a history, with the evidence for it."""

    verdict: Verdict
    broken: dict[Promise, int]
    """The number of violations per promise, most serious promise first."""
    samples: list[Finding]
    """Example violations of each broken promise, in chronological order."""
    unseen: list[str]
    """One sentence for each condition that could not be verified and therefore prevents a pass."""
    facts: Facts
    checked: set[Promise]
    """The promises whose check ran and had responses to examine."""

    def promise_status(self, promise: Promise) -> str:
        """Return a promise's status for the report. It is "kept" only if nothing in the run was left unverified."""
        if promise in self.broken:
            return "broken"
        if promise not in self.checked:
            return "not checked"
        return "partly checked" if self.unseen else "kept"


def judge(history: History) -> Judgement:
    """Check a history against the promises. If the history is incomplete, only the checks that remain valid run."""
    facts, findings = Facts(history), Findings()
    checks = [judge_outcomes, judge_books, judge_order, judge_places, judge_marks, judge_events]
    if not history.is_whole:
        findings.unseen += _lost(history)
        checks = [judge_answers, judge_books]
    elif facts.lacking:
        message = f"the history was cut off, and lacks {len(facts.lacking)} transfers that the books have"
        findings.unseen.append(f"{message}: balances, funds and reservations could not be checked")
    else:
        checks += [judge_reads, judge_funds, judge_holds]
    for check in checks:
        check(facts, findings)
    unknown = [payment for payment in facts.payments if payment.took_effect is None]
    if unknown:
        message = f"{len(unknown)} payments were never answered, {unknown[0]} for example"
        findings.unseen.insert(0, message)
    if not any(payment.took_effect for payment in facts.payments):
        findings.unseen.append("no payment was ever acknowledged as posted, so nothing was tested")
    verdict = Verdict.BROKEN if findings.broken else Verdict.UNKNOWN if findings.unseen else Verdict.PASSED
    samples = sorted(findings.samples, key=lambda violation: violation.at_ns)
    broken = {promise: findings.broken[promise] for promise in Promise if promise in findings.broken}
    return Judgement(verdict, broken, samples, findings.unseen, facts, _find_checked_promises(facts, checks))


def _find_checked_promises(facts: Facts, checks: Iterable[Check]) -> set[Promise]:
    """Return the promises that `checks` cover and for which the history contains evidence."""
    answered = {call.do for call in facts.history.calls if call.told is not None}
    return {
        promise
        for check in checks
        for promise in PROMISES_BY_CHECK[check]
        if answered.intersection(OPERATIONS_BY_PROMISE.get(promise, (POST,)))
    }


def _lost(history: History) -> Iterator[str]:
    """Describe the missing and corrupt lines of a history. They make the verdict unknown but are not violations."""
    calls = sum(numbers.stop - numbers.start for numbers in history.lost)
    if calls:
        first = f"call {history.lost[0].start}"
        yield f"the history lacks {first if calls == 1 else f'{calls} calls, {first} for example'}"
    damaged = [line.line for line in history.strays if line.is_of_run]
    if damaged:
        yield f"the history is damaged in {len(damaged)} lines, line {damaged[0]} for example"
