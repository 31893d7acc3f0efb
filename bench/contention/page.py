"""Renders the contention report as a self-contained HTML page with metrics, plots and options."""

import math
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from bench.contention.payroll import PHASES, LatencySample, PayrollResult, latency_percentile
from bench.contention.ratios import MixRates
from chaos.report.page import render_document, render_key_value_table
from chaos.report.plots import Axes, PlotSeries, ShadedBand, plot

QUANTILES: Final = (0.0, 50.0, 75.0, 90.0, 95.0, 97.5, 99.0, 99.5, 99.9, 99.95)


def render_page(
    figures: Mapping[str, object], options: Mapping[str, object], ratios: MixRates | None, payroll: PayrollResult | None
) -> str:
    """Return the report as an HTML document."""
    is_valid = figures["differences"] == 0 and figures["books_balanced"]
    summary = (
        "Every balance matches the posted transfers, and every group passed its audit."
        if is_valid
        else "The balances do not match the posted transfers, so these results are invalid."
    )
    html_parts = [
        *(_render_ratios(ratios) if ratios else ()),
        *(_render_payroll(payroll) if payroll else ()),
        "<h2>Figures</h2>",
        render_key_value_table(figures),
        "<h2>Options</h2>",
        render_key_value_table(options),
    ]
    return render_document("What contention costs", summary, html_parts, sound=bool(is_valid))


def _render_ratios(ratios: MixRates) -> list[str]:
    rates = [
        PlotSeries(mix, [(round_number, rate) for round_number, rate in enumerate(per_s, 1)])
        for mix, per_s in ratios.per_s.items()
    ]
    quotients = [
        PlotSeries(mix, [(round_number, ratio) for round_number, ratio in enumerate(ratios.ratios_per_round(mix), 1)])
        for mix in ratios.per_s
    ]
    return [
        "<h2>Rates of the mixes</h2><p>Each round has one slice of every mix, in another order each time.</p>",
        plot(rates, Axes("round", "transfers per second")),
        "<p>The same as ratios to the uniform mix of the same round; the figures are their medians.</p>",
        plot(quotients, Axes("round", "rate / uniform rate")),
    ]


def _render_payroll(payroll: PayrollResult) -> list[str]:
    samples = [sample for phase in PHASES for sample in payroll.samples[phase]]
    seconds = [
        PlotSeries(name, _percentile_per_second(samples, percent))
        for name, percent in (("p50", 50), ("p99", 99), ("highest", 100))
    ]
    quantiles = [PlotSeries(phase, _quantiles(payroll.samples[phase])) for phase in PHASES]
    band = ShadedBand("payrolls", *payroll.bounds_s)
    return [
        "<h2>Live payments during payrolls</h2><p>Latency from each payment's scheduled start, by second.</p>",
        plot(seconds, Axes("seconds", "milliseconds", log_y=True, bands=[band])),
        "<p>Its distribution in each phase: at 1 nine, 90 % of the payments were faster; at 2 nines, 99 %.</p>",
        plot(quantiles, Axes("nines", "milliseconds", log_y=True)),
    ]


def _percentile_per_second(samples: Sequence[LatencySample], percent: float) -> list[tuple[float, float]]:
    due_times_s, latency = (
        np.array([sample.due_s for sample in samples]),
        np.array([sample.latency_ms for sample in samples]),
    )
    seconds = np.floor(due_times_s)
    return [(float(second), latency_percentile(latency[seconds == second], percent)) for second in np.unique(seconds)]


def _quantiles(samples: Sequence[LatencySample]) -> list[tuple[float, float]]:
    latency = [sample.latency_ms for sample in samples]
    return [(-math.log10(1 - percent / 100), latency_percentile(latency, percent)) for percent in QUANTILES]
