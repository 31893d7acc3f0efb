"""Runs all checks on a history and derives the verdict: passed, broken or unknown."""

from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from chaos.history import History
from chaos.judge.books import judge_books
from chaos.judge.events import judge_events, judge_marks, judge_places
from chaos.judge.facts import Facts
from chaos.judge.funds import judge_funds
from chaos.judge.holds import judge_holds
from chaos.judge.outcomes import judge_answers, judge_order, judge_outcomes
from chaos.judge.promises import Finding, Findings, Promise
from chaos.judge.reads import judge_reads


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
    return Judgement(verdict, broken, samples, findings.unseen, facts)


def _lost(history: History) -> Iterator[str]:
    """Describe the missing and corrupt lines of a history. They make the verdict unknown but are not violations."""
    calls = sum(numbers.stop - numbers.start for numbers in history.lost)
    if calls:
        first = f"call {history.lost[0].start}"
        yield f"the history lacks {first if calls == 1 else f'{calls} calls, {first} for example'}"
    damaged = [line.line for line in history.strays if line.is_of_run]
    if damaged:
        yield f"the history is damaged in {len(damaged)} lines, line {damaged[0]} for example"
