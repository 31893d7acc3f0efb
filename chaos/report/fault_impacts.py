"""Measures how long each fault of a chaos run lasted, and how long payments waited during it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from chaos.history import RECOVERED, REMARK, UNDONE, UNREPAIRED, HistoryNote
from chaos.judge.facts import NEVER, NS_PER_S, HistoryFacts, ObservedPayment
from chaos.report.availability import Availability, measure_availability

LATENCY_DIGITS: Final = 4
INSTANT_S_MAX: Final = 0.05
"""A fault that takes at most this long, such as a kill, is labelled only with its recovery time."""


@dataclass(frozen=True)
class FaultImpact:
    """One injected or manually noted fault, and its effect on the payments around it."""

    at_s: float
    note: str
    kind: str
    under_way: int
    """The number of payments in flight at the time of the fault.

    If a tester noted the fault by hand, the payments are also counted one second later, and the higher count is used.
    """
    longest_wait_s: float | None
    """The longest wait after the fault's start, among the payments in flight before the cluster had recovered.

    That period is at least a second long. The value is None if one of those payments never received a response.
    """
    duration_s: float | None
    """The time until the fault was undone, or None if the history does not say."""
    recovery_s: float | None
    """The further time until all affected processes were healthy, or None if the history does not say."""
    details: str
    availability: Availability

    @property
    def end_s(self) -> float:
        """The time at which the cluster had recovered, as far as that is known."""
        return self.at_s + (self.duration_s or 0.0) + (self.recovery_s or 0.0)

    def __str__(self) -> str:
        """Return the fault's label, with its duration and the longest wait."""
        parts = []
        if self.duration_s is not None:
            parts += [f"lasted {self.duration_s:.1f} s"] if self.duration_s > INSTANT_S_MAX else []
            parts.append("not recovered" if self.recovery_s is None else f"recovery {self.recovery_s:.1f} s")
        wait_s = self.longest_wait_s
        parts.append("a payment was never answered" if wait_s is None else f"longest wait {wait_s:.2f} s")
        return f"{self.note}{self.details and f' ({self.details})'}: {', '.join(parts)}"


def measure_fault_impacts(facts: HistoryFacts) -> list[FaultImpact]:
    """Return the impact of each fault in a history, in the order of their starts."""
    faults = list[tuple[HistoryNote, dict[str, int]]]()
    for note in facts.history.notes:
        if note.kind not in (REMARK, UNREPAIRED):
            faults.append((note, {}))
        elif note.kind == REMARK:
            for start, remark_times in reversed(faults):
                if note.text.startswith(prefix := f"{start.text}: "):
                    remark_times[note.text.removeprefix(prefix)] = note.at_ns
                    break
    # A payment that was rejected without being logged does not wait for a response.
    payments = [payment for payment in facts.payments if payment.responses or payment.took_effect is None]
    return [_measure_impact(facts, start, remark_times, payments) for start, remark_times in faults]


def _measure_impact(
    facts: HistoryFacts, note: HistoryNote, remark_times: Mapping[str, int], payments: Sequence[ObservedPayment]
) -> FaultImpact:
    start_ns, end_ns = note.at_ns, max([note.at_ns + NS_PER_S, *remark_times.values()])
    affected = [
        payment for payment in payments if payment.first_response_ns > start_ns and payment.first_sent_ns < end_ns
    ]
    under_way = sum(payment.first_sent_ns < start_ns for payment in affected)
    if note.kind is None:  # A note that was written by hand may be slightly early or late.
        under_way = max(under_way, sum(payment.first_response_ns > end_ns for payment in affected))
    waits_ns = [payment.first_response_ns - max(payment.first_sent_ns, start_ns) for payment in affected]
    are_answered = all(payment.first_response_ns < NEVER for payment in affected)
    undone_ns, recovered_ns = remark_times.get(UNDONE), remark_times.get(RECOVERED)
    return FaultImpact(
        at_s=_to_seconds(start_ns),
        note=note.text,
        kind=note.kind or note.text,
        under_way=under_way,
        longest_wait_s=_to_seconds(max(waits_ns, default=0)) if are_answered else None,
        duration_s=None if undone_ns is None else _to_seconds(undone_ns - start_ns),
        recovery_s=None if undone_ns is None or recovered_ns is None else _to_seconds(recovered_ns - undone_ns),
        details=", ".join(remark for remark in remark_times if remark not in (UNDONE, RECOVERED)),
        availability=measure_availability(facts, note, end_ns),
    )


def _to_seconds(time_ns: int) -> float:
    return round(time_ns / NS_PER_S, LATENCY_DIGITS)
