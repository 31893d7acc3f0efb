"""Builds the HTML report of a chaos run, with the verdict, the metrics and a timeline of responses and faults."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Final

from chaos.history import POST, History
from chaos.judge import CheckResult, Verdict
from chaos.report.fault_impacts import NS_PER_S
from chaos.report.plots import Axes, PlotSeries, ShadedBand, TimelineBar, format_number, plot, plot_bars
from chaos.report.summary import RunSummary, format_report_lines, format_verdict

# HTML helpers shared with the benchmark reports. Each page is self-contained and loads no external resources.

STYLE: Final = """
body { font: 15px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 62rem; padding: 0 1rem; color: #1f2937; }
svg { width: 100%; max-width: 800px; } svg text { font-size: 12px; fill: #374151; }
pre { white-space: pre-wrap; }
.grid { stroke: #e5e7eb; } .band { fill: #6b728014; stroke: #d1d5db; }
table { border-collapse: collapse; } td, th { padding: .15rem .8rem .15rem 0; text-align: left; }
td.number { text-align: right; font-variant-numeric: tabular-nums; } .void { color: #b91c1c; font-weight: bold; }
"""


def render_document(title: str, verdict: str, parts: Iterable[str], *, sound: bool) -> str:
    """Return a complete HTML document. The verdict is highlighted in red unless `sound` is true."""
    return "\n".join(
        (
            f"<!doctype html><html lang='en'><head><meta charset='utf-8'><title>{escape(title)}</title>",
            f"<style>{STYLE}</style></head><body><h1>{escape(title)}</h1>",
            f"<p class='{'sound' if sound else 'void'}'>{escape(verdict)}</p>",
            *parts,
            "</body></html>",
        )
    )


def render_key_value_table(rows: Mapping[str, object]) -> str:
    """Return a two-column HTML table of names and values."""
    return render_table((), [(name, value) for name, value in rows.items()])


def render_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return an HTML table with labels in the first column and right-aligned values in the others."""
    titles = "".join(f"<th>{escape(title)}</th>" for title in head)
    lines = (
        f"<tr><td>{escape(_format_cell(name))}</td>"
        + "".join(f"<td class='number'>{escape(_format_cell(value))}</td>" for value in values)
        + "</tr>"
        for name, *values in rows
    )
    return f"<table>{f'<tr>{titles}</tr>' if titles else ''}{''.join(lines)}</table>"


def _format_cell(value: object) -> str:
    if isinstance(value, float):
        return format_number(value)
    return f"{value:,}" if isinstance(value, int) and not isinstance(value, bool) else str(value)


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
