"""The contents of a benchmark's report, which are printed as text, as JSON or as a self-contained HTML page."""

import math
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from html import escape
from typing import Any, Final, NamedTuple

import msgspec

from bench.harness.histograms import merge_histograms, percentiles_ms
from bench.harness.plan import Plan, Stream
from bench.harness.recorder import TIMELINE_DIGITS
from bench.harness.results import FORMAT, RunResult
from bench.harness.summary import PERCENTILES, MoneyCheck, Summary, list_stream_results
from operations.files.html_report import render_document, render_key_value_table, render_table
from operations.files.plots import Axes, PlotSeries, ShadedBand, format_number, plot

TIMELINE_PERCENTILES: Final = {"max": 100.0, "p99": 99.0, "p50": 50.0}
STEPS_PER_NINE: Final = 8
LINEAR_RANGE_MAX: Final = 20
"""Latencies that differ by a larger factor are plotted on a logarithmic axis."""
NINES_AXIS: Final = "percentile in nines: 1 is p90, 2 is p99, 3 is p99.9"
STYLE: Final = (
    "<style>th + th { text-align: right; } td, th { padding-right: 1.1rem; } table { margin: 1rem 0; } "
    "tr + tr { border-top: 1px solid #e5e7eb; } td.number { white-space: nowrap; } "
    ".warning { background: #fef3c7; padding: .4rem .7rem; }</style>"
)
CLOSED_LOOP_NOTE: Final = (
    "Without --rate, each call waits for an earlier one to end, so the latency understates what independent callers "
    "would see during a stall."
)


class Table(NamedTuple):
    """A table whose first column holds labels and whose other columns hold numbers."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


class Chart(NamedTuple):
    """A line chart."""

    title: str
    series: Sequence[PlotSeries]
    axes: Axes


class Report(NamedTuple):
    """Everything that is shown about a benchmark. All text is plain, and is escaped when the page is rendered."""

    title: str
    description: Sequence[str]
    tables: Sequence[Table]
    notes: Sequence[str]
    warnings: Sequence[str]
    check: MoneyCheck
    charts: Sequence[Chart]
    details: Mapping[str, Mapping[str, object]]
    """Named lists of settings, which only the page shows."""
    document: Mapping[str, Any]
    """The JSON form."""


def render_html(report: Report) -> str:
    """Return the report as one HTML page that has no scripts and loads nothing."""
    parts = [STYLE, *(f"<p class='warning'>{escape(warning)}</p>" for warning in report.warnings)]
    parts += [f"<p>{'<br>'.join(map(escape, report.description))}</p>"]
    parts += [f"<h2>{escape(table.title)}</h2>{render_table(table.columns, table.rows)}" for table in report.tables]
    parts += [f"<p>{escape(note)}</p>" for note in report.notes]
    parts += [f"<h2>{escape(chart.title)}</h2>{plot(chart.series, chart.axes)}" for chart in report.charts]
    parts += [f"<h2>{escape(title)}</h2>{render_key_value_table(rows)}" for title, rows in report.details.items()]
    return render_document(
        report.title, report.check.message, parts, sound=report.check.status in ("passed", "partial")
    )


def describe_stream(stream: Stream) -> str:
    """Describe a stream's load in one line."""
    pace = "at full speed" if stream.rate is None else f"{format_number(stream.rate)} per second"
    hot = f", {stream.hot_share:.0%} {stream.hot_side} the hot account" if stream.hot_share else ""
    return f"{stream.name}: {pace}, {stream.batch:,} per call, up to {stream.concurrency} calls per process{hot}"


# The report of a load.


def build_load_report(result: RunResult, summary: Summary) -> Report:
    """Build the report of a uniform, hot-account or payroll run. Raises ValueError if a histogram is damaged."""
    plan, first = result.plan, result.generators[0]
    started = datetime.fromtimestamp(first.started_at, UTC)
    description = [
        f"cluster: {first.cluster}",
        f"run: started {started:%Y-%m-%d %H:%M:%S} UTC, {plan.warm_up_s:g} s of warm-up, {summary.measured_s:g} s "
        f"measured, {plan.accounts:,} accounts, seed {plan.seed}",
        *map(describe_stream, plan.streams),
    ]
    if plan.generators > 1:
        numbers = ", ".join(str(generator.generator) for generator in result.generators)
        description.append(f"generators in this report: {len(result.generators)} of {plan.generators} (no. {numbers})")
    is_closed_loop = any(stream.rate is None for stream in plan.streams)
    notes = [CLOSED_LOOP_NOTE if is_closed_loop else "Latency counts from the time at which each call was due."]
    details: dict[str, Mapping[str, object]] = {
        f"Generator {generator.generator}": {
            **generator.machine,
            "load processes": len(generator.processes),
            "busiest load process, share of a core": max(process.cpu_share for process in generator.processes),
        }
        for generator in result.generators
    }
    document = {"format": FORMAT, "workload": plan.workload, "summary": summary, **msgspec.structs.asdict(result)}
    return Report(
        f"Benchmark {plan.run}: {plan.workload}",
        description,
        [table for table in _build_load_tables(plan, summary) if table.rows],
        notes,
        summary.warnings,
        summary.check,
        list(_build_load_charts(result, summary)),
        details,
        msgspec.to_builtins(document),
    )


def _label(plan: Plan, stream: str, phase: str) -> str:
    return stream if len(plan.phases) == 1 else f"{stream}, {phase}"


def _format_latencies(latencies_ms: Mapping[str, float]) -> list[str]:
    return [f"{latencies_ms[name]:,.2f}" if latencies_ms else "-" for name in PERCENTILES]


def _build_load_tables(plan: Plan, summary: Summary) -> Iterator[Table]:
    percentiles = [f"{name.replace('_', '.')} ms" for name in PERCENTILES]
    yield Table(
        "Throughput, and latency per call",
        ["stream", "posted/s", "calls", *percentiles],
        [
            [
                _label(plan, stream.stream, phase.phase),
                format_number(phase.transfers_per_s),
                f"{phase.calls:,}",
                *_format_latencies(phase.latency_ms),
            ]
            for stream in summary.streams
            for phase in stream.phases
        ],
    )
    yield Table(
        "Parts of the latency",
        ["part", *percentiles],
        [
            [f"{stream.stream}, {part}", *_format_latencies(latencies_ms)]
            for stream in summary.streams
            for part, latencies_ms in (
                ("send to response", stream.service_time_ms),
                ("generator lag", stream.send_lag_ms),
            )
            if stream.target_per_s is not None and latencies_ms
        ],
    )
    yield Table(
        "Transfers, including the warm-up",
        ["stream", "posted", "refused", "failed", "unsent", "cross-group"],
        [
            [
                stream.stream,
                f"{stream.posted:,}",
                f"{sum(stream.refused.values()):,}",
                f"{sum(stream.failed.values()):,}",
                f"{stream.unsent:,}",
                f"{stream.cross_share:.0%}",
            ]
            for stream in summary.streams
        ],
    )
    yield Table(
        "Refusals and errors",
        ["reason", "transfers"],
        [
            [f"{stream.stream}, {kind}: {reason}", f"{count:,}"]
            for stream in summary.streams
            for kind, counts in (("refused", stream.refused), ("failed", stream.failed))
            for reason, count in sorted(counts.items())
        ],
    )


def _build_load_charts(result: RunResult, summary: Summary) -> Iterator[Chart]:
    plan, distributions = result.plan, []
    bands = [ShadedBand("warm-up", -plan.warm_up_s, 0.0)] if plan.warm_up_s else []
    bands += [ShadedBand(stream.name, stream.begin_s, stream.end_s) for stream in plan.streams if stream.begin_s > 0]
    for index, stream in enumerate(plan.streams):
        rates, latencies = build_timeline(result, index, summary)
        own_bands = bands if stream.begin_s <= 0 else []
        yield Chart(f"Throughput: {stream.name}", rates, Axes("seconds", "transfers per second", bands=own_bands))
        yield _build_latency_chart(f"Latency: {stream.name}", latencies, "seconds", own_bands)
        for phase_index, phase in enumerate(plan.phases):
            histogram = merge_histograms(
                part.phases[phase_index].latency for part in list_stream_results(result, index)
            )
            if calls := histogram.get_total_count():
                # A percentile beyond one call in `calls` would only repeat the maximum.
                nines = [step / STEPS_PER_NINE for step in range(int(math.log10(calls) * STEPS_PER_NINE) + 1)]
                latencies_ms = percentiles_ms(histogram, [100 * (1 - 10**-nine) for nine in nines])
                label = _label(plan, stream.name, phase.name)
                distributions.append(PlotSeries(label, list(zip(nines, latencies_ms, strict=True))))
    yield _build_latency_chart("Latency distribution", distributions, NINES_AXIS, ())


def _build_latency_chart(title: str, series: Sequence[PlotSeries], x_label: str, bands: Sequence[ShadedBand]) -> Chart:
    latencies_ms = [latency_ms for line in series for _, latency_ms in line.points] or [0.0]
    is_wide = max(latencies_ms) > min(latencies_ms) * LINEAR_RANGE_MAX
    return Chart(title, series, Axes(x_label, "milliseconds", log_y=is_wide, bands=bands))


def build_timeline(result: RunResult, index: int, summary: Summary) -> tuple[list[PlotSeries], list[PlotSeries]]:
    """Return the throughput and the latency of one stream over time."""
    plan, stream, parts = result.plan, result.plan.streams[index], list_stream_results(result, index)
    rates: dict[str, list[tuple[float, float]]] = {"target": [], "posted": [], "refused or failed": []}
    latencies: dict[str, list[tuple[float, float]]] = {name: [] for name in TIMELINE_PERCENTILES}
    for position, number in enumerate(plan.intervals):
        begin_s = max(number * plan.interval_s, stream.begin_s)
        end_s = min((number + 1) * plan.interval_s, stream.end_s, summary.measured_s)
        if end_s - begin_s < plan.interval_s / 2:  # The rate of a sliver at either end would be noise.
            continue
        middle_s, periods = (begin_s + end_s) / 2, [part.intervals[position] for part in parts]
        rates["posted"].append((middle_s, sum(period.posted for period in periods) / (end_s - begin_s)))
        rates["refused or failed"].append((middle_s, sum(period.not_posted for period in periods) / (end_s - begin_s)))
        rates["target"].append((middle_s, summary.streams[index].target_per_s or 0.0))
        histogram = merge_histograms((period.latency for period in periods), TIMELINE_DIGITS)
        if histogram.get_total_count():
            values_ms = percentiles_ms(histogram, list(TIMELINE_PERCENTILES.values()))
            for points, latency_ms in zip(latencies.values(), values_ms, strict=True):
                points.append((middle_s, latency_ms))
    # In both orders the failures are red, and the target does not cover the posted transfers.
    names = ("target", "refused or failed", "posted") if stream.rate else ("posted", "refused or failed")
    return (
        [PlotSeries(name, rates[name]) for name in names],
        [PlotSeries(name, points) for name, points in latencies.items()],
    )
