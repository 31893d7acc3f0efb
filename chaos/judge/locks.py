"""Finds the locks that cover a payment's value dates, and checks that locked days refuse payments."""

from typing import Final

from chaos.history import LOCK, RecordedCall, RecordedLeg
from chaos.judge.facts import HistoryFacts
from chaos.judge.promises import CheckFindings, Promise

PERIOD_LOCKED: Final = "PERIOD_LOCKED"


def list_locks(facts: HistoryFacts) -> list[RecordedCall]:
    """Return the run's requests to lock a period, including those without a response."""
    return [call for call in facts.history.calls if call.operation == LOCK]


def is_covered(leg: RecordedLeg, lock: RecordedCall) -> bool:
    """Return whether a leg's value date lies in the days of a lock."""
    return 0 < leg.effective_at < lock.time


def check_locks(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that no payment changes a day after its lock, and that only a lock causes PERIOD_LOCKED."""
    locks, unexplained_count = list_locks(facts), 0
    for payment in facts.payments:
        for leg, result in payment.leg_results:
            if not leg.effective_at and result.outcome != PERIOD_LOCKED:
                continue
            own_locks, at_ns = [lock for lock in locks if is_covered(leg, lock)], payment.first_response_ns
            finished_ns = (lock.responded_ns or 0 for lock in own_locks if lock.result is not None)
            if payment.took_effect and any(time_ns < payment.first_sent_ns for time_ns in finished_ns):
                findings.add(Promise.LIMIT, f"{payment} was posted into a locked period", at_ns)
            elif result.outcome == PERIOD_LOCKED and not any(lock.sent_ns < at_ns for lock in own_locks):
                if locks or not leg.effective_at:
                    findings.add(Promise.REFUSAL, f"{payment} was refused as {PERIOD_LOCKED} without a lock", at_ns)
                else:
                    unexplained_count += 1
    if unexplained_count:
        findings.unverified.append(
            f"a period was locked outside the run: {unexplained_count} payments were refused as {PERIOD_LOCKED}, and "
            "the history cannot show whether that was correct at the time"
        )
