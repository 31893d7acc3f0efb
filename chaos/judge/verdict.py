"""Runs all checks on a history and derives the verdict: passed, broken or unknown."""

from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from chaos.history import BALANCES, EVENTS, HOLDS, LOOKUPS, OWN, PAST, POST, STALE, STATEMENT, History
from chaos.judge.amounts import check_amounts
from chaos.judge.books import check_statements
from chaos.judge.controls import check_controls
from chaos.judge.events import check_events, check_positions, check_replayed_flags
from chaos.judge.facts import HistoryFacts
from chaos.judge.funds import check_funds
from chaos.judge.holds import check_reservations
from chaos.judge.locks import check_locks
from chaos.judge.orders import check_orders
from chaos.judge.outcomes import check_journal_order, check_outcomes, check_responses_agree
from chaos.judge.promises import CheckFindings, Promise, SerialCoverage, Violation
from chaos.judge.reads import check_reads
from chaos.judge.rejections import check_rejections
from chaos.judge.serializability.check import check_serial_order

Check = Callable[[HistoryFacts, CheckFindings], None]
"""A function that examines a history and adds the violations that it finds."""

PROMISES_BY_CHECK: Final[dict[Check, tuple[Promise, ...]]] = {
    check_responses_agree: (Promise.ONCE, Promise.OUTCOME, Promise.WHOLE, Promise.TIME),
    check_outcomes: (Promise.ONCE, Promise.OUTCOME, Promise.WHOLE, Promise.TIME, Promise.REFUSAL),
    check_statements: (Promise.KEPT, Promise.MONEY, Promise.LIMIT, Promise.PAST),
    check_journal_order: (Promise.ORDER,),
    check_positions: (Promise.PLACE,),
    check_replayed_flags: (Promise.MARK,),
    check_events: (Promise.TOLD,),
    check_reads: (Promise.READ, Promise.SUMS),
    check_amounts: (Promise.SUMS,),
    check_controls: (Promise.LIMIT, Promise.REFUSAL, Promise.READ),
    check_locks: (Promise.LIMIT, Promise.REFUSAL),
    check_funds: (Promise.REFUSAL,),
    check_reservations: (Promise.HOLD,),
    check_orders: (Promise.OUTCOME, Promise.REFUSAL, Promise.SUMS, Promise.MONEY),
    check_rejections: (Promise.REJECTED,),
    check_serial_order: (Promise.SERIAL,),
}
"""For each check function, the ledger guarantees that the report counts as checked after that function has run."""

OPERATIONS_BY_PROMISE: Final = {
    Promise.KEPT: (STATEMENT,),
    Promise.REJECTED: (LOOKUPS, STATEMENT, EVENTS),
    Promise.MONEY: (STATEMENT,),
    Promise.LIMIT: (STATEMENT, BALANCES),
    Promise.SUMS: (BALANCES, HOLDS),
    Promise.HOLD: (HOLDS,),
    Promise.READ: (BALANCES, OWN, STALE),
    Promise.PAST: (PAST,),
    Promise.TOLD: (EVENTS,),
}
"""Maps a ledger guarantee to the read operations that test it.

The guarantee counts as checked only if at least one of those operations received a response. Guarantees that are not
listed need a response to a post.
"""


class Verdict(StrEnum):
    """The overall result of a run. The values are stable, so that scripts can match them."""

    PASSED = "PASSED"
    BROKEN = "BROKEN"
    UNKNOWN = "UNKNOWN"


class CheckResult(NamedTuple):
    """The verdict on a history, with the evidence for it."""

    verdict: Verdict
    broken: dict[Promise, int]
    """The number of violations per ledger guarantee, most serious guarantee first."""
    samples: list[Violation]
    """Example violations of each broken ledger guarantee, in chronological order."""
    unverified: list[str]
    """One sentence for each condition that could not be verified and therefore prevents a pass."""
    facts: HistoryFacts
    checked: set[Promise]
    """The ledger guarantees whose check ran and had responses to examine."""
    serial_coverage: SerialCoverage

    def promise_status(self, promise: Promise) -> str:
        """Return a ledger guarantee's status: "broken", "not checked", "inconclusive", "partly checked" or "kept".

        It is "kept" only if nothing in the run was left unverified.
        """
        if promise in self.broken:
            return "broken"
        if promise not in self.checked:
            return "not checked"
        if promise is Promise.SERIAL and self.serial_coverage.ordered < self.serial_coverage.operations:
            return "inconclusive"
        return "partly checked" if self.unverified else "kept"


def judge(history: History) -> CheckResult:
    """Check a chaos run's recorded history against the ledger guarantees.

    If the history is incomplete, only the checks that remain valid run.
    """
    facts, findings = HistoryFacts(history), CheckFindings()
    checks = [
        check_outcomes,
        check_statements,
        check_journal_order,
        check_positions,
        check_replayed_flags,
        check_events,
    ]
    if not history.is_complete:
        findings.unverified += _describe_missing_lines(history)
        checks = [check_responses_agree, check_statements]
    elif facts.unrecorded_ids:
        message = f"the history was cut off, and is missing {len(facts.unrecorded_ids)} transfers that the ledger has"
        findings.unverified.append(f"{message}: balances, funds and reservations could not be checked")
    else:
        checks += [check_reads, check_amounts, check_controls, check_funds, check_reservations]
        checks += [check_locks, check_orders, check_rejections, check_serial_order]
    for check in checks:
        check(facts, findings)
    unanswered_payments = [payment for payment in facts.payments if payment.took_effect is None]
    if unanswered_payments:
        message = f"{len(unanswered_payments)} payments were never answered, {unanswered_payments[0]} for example"
        findings.unverified.insert(0, message)
    if not any(payment.took_effect for payment in facts.payments):
        findings.unverified.append("no payment was ever acknowledged as posted, so nothing was tested")
    verdict = Verdict.BROKEN if findings.broken else Verdict.UNKNOWN if findings.unverified else Verdict.PASSED
    samples = sorted(findings.samples, key=lambda violation: violation.at_ns)
    violation_counts = {promise: findings.broken[promise] for promise in Promise if promise in findings.broken}
    return CheckResult(
        verdict,
        violation_counts,
        samples,
        findings.unverified,
        facts,
        _find_checked_promises(facts, checks),
        findings.serial_coverage,
    )


def _find_checked_promises(facts: HistoryFacts, checks: Iterable[Check]) -> set[Promise]:
    """Return the ledger guarantees that `checks` cover and for which the history contains responses to examine."""
    answered_operations = {call.operation for call in facts.history.calls if call.result is not None}
    return {
        promise
        for check in checks
        for promise in PROMISES_BY_CHECK[check]
        if answered_operations.intersection(OPERATIONS_BY_PROMISE.get(promise, (POST,)))
    }


def _describe_missing_lines(history: History) -> Iterator[str]:
    """Describe the missing and corrupt lines of a history. They make the verdict unknown but are not violations."""
    calls = sum(numbers.stop - numbers.start for numbers in history.missing_calls)
    if calls:
        first_call = f"call {history.missing_calls[0].start}"
        yield f"the history lacks {first_call if calls == 1 else f'{calls} calls, {first_call} for example'}"
    damaged_lines = [line.line for line in history.skipped_lines if line.is_of_run]
    if damaged_lines:
        yield f"the history is damaged in {len(damaged_lines)} lines, line {damaged_lines[0]} for example"
