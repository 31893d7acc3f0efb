"""Computes the statistics of a chaos run, and formats them with the verdict as text or JSON."""

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from chaos.fault_injection.kinds import GRACEFUL_RESTART
from chaos.history import UNREPAIRED, History
from chaos.judge import CheckResult, Promise, Verdict
from chaos.judge.facts import NS_PER_S, ObservedPayment
from chaos.report.explanations import explain_fault, explain_refusal
from chaos.report.fault_impacts import LATENCY_DIGITS, FaultImpact, measure_fault_impacts

SKIPPED_LINES_SHOWN_MAX: Final = 5


@dataclass(frozen=True)
class FaultKindSummary:
    """Statistics for all faults of one kind."""

    kind: str
    times: int
    hit: int
    """The number of faults that occurred while payments were in flight."""
    median_wait_s: float
    """The median, over all faults of this kind, of the longest time that a payment waited after the fault.

    A payment that never got a response counts as an infinite wait.
    """
    worst_wait_s: float


@dataclass(frozen=True)
class RunSummary:
    """The statistics of one run, with times in seconds. The field names are the keys of the JSON report."""

    run: str
    began_at: str
    lasted_s: float
    calls: int
    payments: int
    """The number of distinct transfers and chains, not counting retries."""
    posted: int
    refused: int
    refusals: dict[str, int]
    """The number of refused payments per outcome, most frequent first."""
    not_logged: int
    """The number of payments that moved no money because every attempt was rejected before it reached the
    engine's log.
    """
    unanswered: int
    once_unknown: int
    """The number of payments for which at least one attempt ended with an unknown outcome."""
    once_unknown_posted: int
    median_s: float
    """The median time from a payment's first request to its first response, including retries."""
    p99_s: float
    worst_s: float
    longest_gap_s: float
    """The longest period under load in which requests were waiting and none received a response."""
    longest_gap_at_s: float
    faults: list[FaultImpact]
    not_injected: list[str]
    """The kinds of fault that were selected, but whose turn did not come before the load ended."""
    unmended: list[str]
    """Descriptions of the faults that could not be injected, or from which the cluster did not recover in time."""
    skipped: list[str]
    """Descriptions of the history lines that could not be parsed."""

    @property
    def caveat(self) -> str:
        """The reason why a pass says nothing about failures, or an empty string."""
        if any(fault.kind != GRACEFUL_RESTART for fault in self.faults):
            return ""
        if self.faults:
            return "the only fault was a graceful restart"
        return "no fault was injected" if self.not_injected else ""

    @property
    def kinds(self) -> list[FaultKindSummary]:
        """The fault statistics per kind, most frequent kind first."""
        kind_counts = Counter(fault.kind for fault in self.faults)
        return [
            _summarize_faults(kind, [fault for fault in self.faults if fault.kind == kind])
            for kind, _ in kind_counts.most_common()
        ]


def summarize_run(history: History, judgement: CheckResult) -> RunSummary:
    """Compute the statistics of a run from its history and check result."""
    payments = judgement.facts.payments
    ends = Counter(payment.took_effect if payment.responses else None for payment in payments)
    once_unknown_payments = [payment for payment in payments if payment.had_unknown_attempt]
    unanswered_count = sum(payment.took_effect is None for payment in payments)
    answered_payments = [payment for payment in payments if payment.responses]
    waits = sorted((payment.first_response_ns - payment.first_sent_ns) / NS_PER_S for payment in answered_payments) or [
        0.0
    ]
    gap_s, gap_at_s = _find_longest_gap(history)
    return RunSummary(
        run=history.run,
        began_at=history.began_at,
        lasted_s=round(history.ended_ns / NS_PER_S, 1),
        calls=len(history.calls),
        payments=len(payments),
        posted=ends[True],
        refused=ends[False],
        refusals=_count_refusals(payments),
        not_logged=ends[None] - unanswered_count,
        unanswered=unanswered_count,
        once_unknown=len(once_unknown_payments),
        once_unknown_posted=sum(payment.took_effect is True for payment in once_unknown_payments),
        median_s=round(statistics.median(waits), LATENCY_DIGITS),
        p99_s=round(waits[len(waits) * 99 // 100], LATENCY_DIGITS),
        worst_s=round(waits[-1], LATENCY_DIGITS),
        longest_gap_s=round(gap_s, LATENCY_DIGITS),
        longest_gap_at_s=round(gap_at_s, LATENCY_DIGITS),
        faults=measure_fault_impacts(judgement.facts),
        not_injected=[kind for kind in history.planned_faults if all(note.kind != kind for note in history.notes)],
        unmended=[note.text for note in history.notes if note.kind == UNREPAIRED],
        skipped=[f"line {line.line}, {line.text!r}" for line in history.skipped_lines],
    )


def format_report_lines(summary: RunSummary, judgement: CheckResult, page_path: Path | None = None) -> Iterator[str]:
    """Yield the lines of the text report. The last line is the verdict.

    `page_path` is the location of the HTML report, or None if there is none to mention.
    """
    yield from _format_statistics(summary)
    if (coverage := judgement.serial_coverage).operations:
        yield f"one serial order explains {coverage.ordered} of {coverage.operations} payments and reads"
    if coverage.unexplained:
        yield f"  {coverage.unexplained} fit no order that the bounded search tried"
    if coverage.skipped:
        yield f"  {coverage.skipped} were skipped, because they depend on an unknown outcome or on clocks that disagree"
    yield "promises:"
    for promise in Promise:
        yield f"  {judgement.promise_status(promise):<14}  {promise}"
    yield from _format_findings(judgement)
    if page_path is not None:
        yield f"report with a timeline: {page_path}"
    yield format_verdict(summary, judgement)


def format_verdict(summary: RunSummary, judgement: CheckResult) -> str:
    """Return the verdict, with a warning if the run passed without meeting a failure."""
    if judgement.verdict is Verdict.PASSED and summary.caveat:
        return f"{judgement.verdict}, but {summary.caveat}: use a longer --for or other --faults to test failures"
    return str(judgement.verdict)


def _format_statistics(summary: RunSummary) -> Iterator[str]:
    """Yield the report's lines about payments, refusals, latency, faults and skipped history lines."""
    yield f"{summary.payments} payments in {summary.lasted_s:g} s: {summary.posted} posted, {summary.refused} refused"
    for outcome, count in summary.refusals.items():
        yield f"  {outcome}: {count}. {explain_refusal(outcome)}"
    if summary.not_logged:
        yield f"{summary.not_logged} were rejected before being logged, so they moved no money"
    if summary.once_unknown:
        ends = f"retries showed that {summary.once_unknown_posted} were posted, {summary.unanswered} stayed unknown"
        yield f"{summary.once_unknown} had an attempt with an unknown outcome; {ends}"
    tail = f"{summary.p99_s:.3f} s (p99), {summary.worst_s:.3f} s (worst)"
    yield f"answered after {summary.median_s * 1000:.1f} ms (median), {tail}"
    gap = f"{summary.longest_gap_s:.3f} s, {summary.longest_gap_at_s:.0f} s after the start"
    yield f"longest time without any answer under load: {gap}"
    if summary.faults:
        all_faults = _summarize_faults("", summary.faults)
        waits = _format_waits(all_faults)
        counts = f"{all_faults.times} faults noted, {all_faults.hit} of them hit payments in flight"
        yield f"{counts}; longest wait after a fault: {waits}"
    for kind in summary.kinds:
        yield f"  {kind.kind}: {kind.times}, {kind.hit} hit; {_format_waits(kind)}"
        yield f"    {explain_fault(kind.kind)}"
    yield "faults in order:" if summary.faults else "no fault was noted in the history"
    for number, fault in enumerate(summary.faults, 1):
        yield f"  {number}. at {fault.at_s:.1f} s, {fault}"
        yield f"     {fault.availability}"
    if summary.not_injected:
        kinds = ", ".join(kind.removesuffix(" of") for kind in summary.not_injected)
        yield f"not injected before the load ended: {kinds}"
    for sentence in summary.unmended:
        yield f"not as planned: {sentence}"
    for sentence in summary.skipped[:SKIPPED_LINES_SHOWN_MAX]:
        yield f'skipped {sentence}: not a history line; write a note as {{"note": "killed a"}}'
    if len(summary.skipped) > SKIPPED_LINES_SHOWN_MAX:
        yield f"skipped {len(summary.skipped) - SKIPPED_LINES_SHOWN_MAX} more lines"


def _format_findings(judgement: CheckResult) -> Iterator[str]:
    """Yield the example violations of each broken ledger guarantee, then the conditions that could not be verified."""
    for promise, times in judgement.broken.items():
        yield f"BROKEN {times} times: {promise}"
        for finding in judgement.samples:
            if finding.promise is promise:
                yield from f"  {finding.at_ns / NS_PER_S:.3f} s: {finding.description}".split("\n")
    for sentence in judgement.unverified:
        yield f"unknown: {sentence}"


def build_json_report(summary: RunSummary, judgement: CheckResult) -> dict[str, object]:
    """Return the JSON report as a dictionary."""
    return {
        "verdict": judgement.verdict,
        "caveat": summary.caveat,
        "promises": {promise.name: judgement.promise_status(promise) for promise in Promise},
        "broken": {promise.name: times for promise, times in judgement.broken.items()},
        "examples": [
            {"promise": violation.promise.name, "at_s": violation.at_ns / NS_PER_S, "what": violation.description}
            for violation in judgement.samples
        ],
        "unknown": judgement.unverified,
        "serial_order": judgement.serial_coverage._asdict(),
        **asdict(summary),
    }


def _count_refusals(payments: Sequence[ObservedPayment]) -> dict[str, int]:
    """Count the refused payments by outcome. A chain counts once, under the leg that caused its refusal."""
    counts = Counter[str]()
    for payment in payments:
        if payment.first_results is not None and not payment.took_effect:
            causes = (result.outcome for result in payment.first_results if result.outcome != "CHAIN_FAILED")
            counts[next(causes, "CHAIN_FAILED")] += 1
    return dict(counts.most_common())


def _summarize_faults(kind: str, faults: Sequence[FaultImpact]) -> FaultKindSummary:
    waits = sorted(math.inf if fault.longest_wait_s is None else fault.longest_wait_s for fault in faults)
    return FaultKindSummary(
        kind, len(faults), sum(fault.under_way > 0 for fault in faults), statistics.median(waits), waits[-1]
    )


def _format_waits(kind: FaultKindSummary) -> str:
    median, worst = (
        "unanswered while the run lasted" if math.isinf(wait_s) else f"{wait_s:.3f} s"
        for wait_s in (kind.median_wait_s, kind.worst_wait_s)
    )
    return f"{median} (median), {worst} (worst)"


def _find_longest_gap(history: History) -> tuple[float, float]:
    """Return the length and start time, in seconds, of the longest period with waiting requests and no response."""
    over_ns = history.ended_ns if history.load_ended_ns is None else history.load_ended_ns
    moments = [(over_ns, True)]  # The end of the load closes the last gap.
    for call in history.calls:
        moments.append((call.sent_ns, False))
        if call.result is not None and call.responded_ns is not None:
            moments.append((call.responded_ns, True))
    longest_ns = at_ns = 0
    since_ns: int | None = None
    for moment_ns, is_answer in sorted(entry for entry in moments if entry[0] <= over_ns):
        if is_answer:
            if since_ns is not None and moment_ns - since_ns > longest_ns:
                longest_ns, at_ns = moment_ns - since_ns, since_ns
            since_ns = None
        elif since_ns is None:
            since_ns = moment_ns
    return longest_ns / NS_PER_S, at_ns / NS_PER_S
