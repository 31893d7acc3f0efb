"""Builds the HTML report of a chaos run, with the verdict, the metrics and a timeline of responses and faults."""

from collections import Counter
from html import escape
from typing import Final

from chaos.history import POST, History
from chaos.judge import CheckResult, Verdict
from chaos.judge.facts import NS_PER_S
from chaos.report.summary import RunSummary, format_report_lines, format_verdict
from operations.files.html_report import render_document, render_key_value_table
from operations.files.plots import Axes, PlotSeries, ShadedBand, TimelineBar, plot, plot_bars

TIMELINE_BUCKETS_MAX: Final = 240
"""Maximum number of time buckets in the timeline."""
TIMELINE_BUCKET_S_MIN: Final = 0.25
FAULT_MARKER_WIDTH: Final = 1 / 400
"""Minimum width of a fault's marker, as a fraction of the timeline."""
NUMBERED_BANDS_MAX: Final = 30
"""The most faults whose numbers fit into a plot."""
FAULTS_HEADING: Final = (
    "<h2>Faults</h2><p>A bar is dark while its fault lasts, and light until the cluster has recovered. "
    "A wait includes retries, and counts for every fault that it overlaps.</p>"
)


def render_report_page(history: History, summary: RunSummary, judgement: CheckResult) -> str:
    """Return the HTML report of a run."""
    verdict, is_sound = format_verdict(summary, judgement), judgement.verdict is Verdict.PASSED and not summary.caveat
    text_report = "\n".join(format_report_lines(summary, judgement))
    metrics = {
        name.replace("_", " "): value
        for name, value in vars(summary).items()
        if name not in ("faults", "not_injected", "refusals", "unmended", "skipped")
    }
    html_parts = [
        "<h2>Timeline</h2>",
        *_render_timeline(history, summary),
        "<h2>Metrics</h2>",
        render_key_value_table(metrics),
        "<h2>Text report</h2>",
        f"<pre>{escape(text_report)}</pre>",
    ]
    return render_document(f"Chaos run {history.run}", verdict, html_parts, sound=is_sound)


def _render_timeline(history: History, summary: RunSummary) -> list[str]:
    """Return plots over time of the responses per second, of the slowest response, and of the faults."""
    step_s = max(TIMELINE_BUCKET_S_MIN, summary.lasted_s / TIMELINE_BUCKETS_MAX)
    answers, slowest_s, failures = Counter[int](), dict[int, float](), Counter[int]()
    for call in history.calls:
        if call.operation == POST and call.responded_ns is not None:
            step = int(call.responded_ns / NS_PER_S / step_s)
            if call.result is None:
                failures[step] += 1
            else:
                answers[step] += 1
                slowest_s[step] = max(slowest_s.get(step, 0.0), (call.responded_ns - call.sent_ns) / NS_PER_S)
    fault_ends = (int(fault.end_s / step_s) + 1 for fault in summary.faults)
    steps = range(max([*answers, *failures, *fault_ends], default=0) + 1)
    width_s = summary.lasted_s * FAULT_MARKER_WIDTH
    bands, bars = [], []
    for number, fault in enumerate(summary.faults, 1):
        name = str(number) if len(summary.faults) <= NUMBERED_BANDS_MAX else ""
        bands.append(ShadedBand(name, fault.at_s, max(fault.end_s, fault.at_s + width_s), (number - 1) % 3))
        bars.append(TimelineBar(f"{number}. {fault}", fault.at_s, fault.at_s + (fault.duration_s or 0), fault.end_s))
    rates = [
        PlotSeries("answered", [(step * step_s, answers[step] / step_s) for step in steps]),
        PlotSeries("without answer", [(step * step_s, failures[step] / step_s) for step in steps]),
    ]
    waits = [PlotSeries("slowest answer", [(step * step_s, slowest_s.get(step, 0.0)) for step in steps])]
    return [
        plot(rates, Axes("seconds since the start", "posts a second", bands=bands)),
        plot(waits, Axes("seconds since the start", "seconds", bands=bands)),
        *([FAULTS_HEADING, plot_bars(bars, steps[-1] * step_s, "faults")] if bars else []),
    ]
