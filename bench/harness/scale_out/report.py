"""Builds the report of a scale-out benchmark, which says whether its ratios are measured or projected."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from bench.harness.report import Chart, Report, Table
from bench.harness.results import FORMAT
from bench.harness.scale_out.machines import CpuLimit
from bench.harness.scale_out.results import (
    Measurement,
    MixingCost,
    ScaleOutRow,
    compare_with_bases,
    compare_with_single_flows,
    find_warnings,
)
from bench.harness.summary import MoneyCheck
from operations.files.plots import Axes, PlotSeries, format_number

_METHOD_NOTES: Final = {
    "cores": "Each group's leader shared one core with one router, and each follower had a core of its own.",
    "quota": (
        "Each group's leader shared {limit.share:g} of a core with one router, and each follower had the same quota. "
        "All clocks were slowed to match, so rates and times are those of one core per machine."
    ),
    "projection": (
        "Scale-out is a projection from CPU cost, not a measurement, because {limit.reason}. It assumes that the "
        "busiest machine's CPU is the limit, if each group's leader shares a machine with one router."
    ),
}
_CHECK: Final = MoneyCheck("passed", "The money adds up: all balances matched on each cluster in this report.")


def build_scale_out_report(
    measurements: Sequence[Measurement],
    limit: CpuLimit,
    warnings: Sequence[str],
    options: Mapping[str, object],
    machine: Mapping[str, object],
) -> Report:
    """Build the report of measurements after which every balance was checked."""
    is_measured = limit.method != "projection"
    rows, note = compare_with_bases(measurements, is_measured=is_measured), _METHOD_NOTES[limit.method]
    note, ratio_name = note.format(limit=limit), "measured scale-out" if is_measured else "projected scale-out"
    run_warnings = (warning for run in measurements for warning in find_warnings(run, is_measured=is_measured))
    warnings = [*dict.fromkeys(run_warnings), *warnings]
    mixing_costs = compare_with_single_flows(rows)
    summary = {
        "rows": rows,
        "mixing_costs": mixing_costs,
        "method": limit.method,
        "note": note,
        "check": _CHECK,
        "warnings": warnings,
    }
    document = {
        "format": FORMAT,
        "workload": "scale-out",
        "summary": summary,
        "options": options,
        "machine": machine,
        "measurements": measurements,
    }
    rate_columns = ["load", "shape", ratio_name, "per second", "range", "p50 ms", "p99 ms", "cross-group", "split"]
    cost_columns = ["load", "shape", "requests", "records", "routers ms", "leaders ms", "followers ms", "busiest ms"]
    return Report(
        f"Benchmark: {ratio_name}",
        ["A shape is groups x replicas. Each figure is the median of the rounds."],
        [
            Table("Throughput", rate_columns, [*map(_format_rates, rows)]),
            Table("Leaders' requests, log records and CPU time per 1,000", cost_columns, [*map(_format_costs, rows)]),
            *([_build_mixing_table(mixing_costs)] if mixing_costs else []),
        ],
        [note],
        warnings,
        _CHECK,
        [_build_chart(rows, ratio_name)],
        {"Options": options, "Machine": machine},
        msgspec.to_builtins(document),
    )


def _select_ratio(row: ScaleOutRow) -> float | None:
    return row.projected_scale_out if row.scale_out is None else row.scale_out


def _label(row: ScaleOutRow | MixingCost) -> list[str]:
    return [row.load, f"{'base ' * row.is_base}{row.groups}x{row.replicas}"]


def _format_rates(row: ScaleOutRow) -> list[str]:
    return [
        *_label(row),
        "-" if (ratio := _select_ratio(row)) is None else f"{ratio:.2f}",
        format_number(round(row.transfers_per_s)),
        "-".join(format_number(round(rate)) for rate in row.transfers_per_s_range),
        f"{row.p50_ms:,.1f}",
        f"{row.p99_ms:,.1f}",
        f"{row.cross_share:.0%}",
        f"{row.split_accounts:,}",
    ]


def _format_costs(row: ScaleOutRow) -> list[str]:
    cpu_us = (row.routers_us, row.leaders_us, row.followers_us, row.busiest_machine_us)
    costs = (row.requests_per_1000, row.records_per_1000, *cpu_us)
    return [*_label(row), *("-" if cost is None else f"{cost:,.1f}" for cost in costs)]


def _build_mixing_table(costs: Sequence[MixingCost]) -> Table:
    rows = [[*_label(cost), f"{cost.mixed_us:,.1f}", f"{cost.separate_us:,.1f}"] for cost in costs]
    return Table("Servers' CPU time per 1,000 flows", ["load", "shape", "mixed ms", "each flow alone ms"], rows)


def _build_chart(rows: Sequence[ScaleOutRow], ratio_name: str) -> Chart:
    ratios_by_name = defaultdict[str, dict[float, float]](dict)
    for row in rows:
        if (ratio := _select_ratio(row)) is not None:
            ratios_by_name[f"Nx{row.replicas}, {row.load}"][row.groups] = ratio
    curves = [PlotSeries(name, list(ratios.items())) for name, ratios in ratios_by_name.items()]
    linear = PlotSeries("linear", [(groups, groups) for groups in sorted({row.groups for row in rows})])
    return Chart(ratio_name.capitalize(), [*curves, linear], Axes("groups", "throughput relative to one group"))
