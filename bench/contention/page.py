"""Renders the contention report as a self-contained HTML page with metrics, plots and options."""

from collections.abc import Mapping

from bench.contention.ratios import MixRates
from operations.files.html_report import render_document, render_key_value_table
from operations.files.plots import Axes, PlotSeries, plot


def render_page(figures: Mapping[str, object], options: Mapping[str, object], ratios: MixRates | None) -> str:
    """Return the report as an HTML document."""
    is_valid = figures["differences"] == 0 and figures["books_balanced"]
    summary = (
        "Every balance matches the posted transfers, and every group passed its audit."
        if is_valid
        else "The balances do not match the posted transfers, so these results are invalid."
    )
    html_parts = [
        *(_render_ratios(ratios) if ratios else ()),
        "<h2>Figures</h2>",
        render_key_value_table(figures),
        "<h2>Options</h2>",
        render_key_value_table(options),
    ]
    return render_document("What contention costs", summary, html_parts, sound=bool(is_valid))


def _render_ratios(ratios: MixRates) -> list[str]:
    rates = [PlotSeries(mix, list(enumerate(per_s, 1))) for mix, per_s in ratios.per_s.items()]
    quotients = [PlotSeries(mix, list(enumerate(ratios.ratios_per_round(mix), 1))) for mix in ratios.per_s]
    return [
        "<h2>Rates of the mixes</h2><p>Each round has one slice of every mix, in another order each time.</p>",
        plot(rates, Axes("round", "transfers per second")),
        "<p>The same as ratios to the uniform mix of the same round; the figures are their medians.</p>",
        plot(quotients, Axes("round", "rate / uniform rate")),
    ]
