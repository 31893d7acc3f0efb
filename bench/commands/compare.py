"""`posting-engine bench compare`: shows the figures of two saved results side by side, with their spread."""

import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import msgspec

from bench.harness.flows.report import FlowsResult, format_cell
from bench.harness.report import build_timeline
from bench.harness.results import RunResult, read_result
from bench.harness.summary import summarize
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.output import json_option, print_json, print_line, print_table

PERCENTILES: Final = ("p50", "p99")
FLOW_COSTS: Final = {
    "server_cpu_us": "servers' CPU µs",
    "requests_per_1000": "leader requests per 1,000",
    "records_per_1000": "log records per 1,000",
}
UNCOMPARED_SETTINGS: Final = ("run", "start_at")
RESULT_PATH: Final = click.Path(exists=True, path_type=Path)

Figures = Iterator[tuple[str, Sequence[float | None]]]
"""The name and the values of each figure of one run."""


class Side(NamedTuple):
    """One or several runs of a benchmark."""

    figures: dict[str, list[float]]
    settings: dict[str, set[str]]
    """The values that each setting had in the runs."""
    warnings: list[str]


@click.command()
@click.argument("before", type=RESULT_PATH)
@click.argument("after", type=RESULT_PATH)
@json_option
def compare(before: Path, after: Path, as_json: bool) -> None:
    """Show two saved results side by side.

    BEFORE and AFTER are each a file that --output has written, or a folder of such files from repeated runs. The table
    gives each figure's median and range. A single run has a range only for its rate by second, so repeat the runs to
    see the spread of the other figures.

    Example: `posting-engine bench compare before.json after.json`
    """
    first, second = _read_side(before), _read_side(after)
    rows = [
        _compare_figure(name, values, second.figures[name])
        for name, values in first.figures.items()
        if name in second.figures
    ]
    if not rows:
        message = f"{before} and {after} have no figure in common: compare runs of the same workload and mix"
        raise EngineStopped(ExitCode.USAGE, message)
    warnings = first.warnings + second.warnings
    for name, values in first.settings.items():
        if len(values | (others := second.settings.get(name, set()))) > 1:
            warnings.append(
                f"The runs differ in {name}: {', '.join(sorted(values))} before, {', '.join(sorted(others))} after."
            )
    if as_json:
        print_json({"figures": rows, "warnings": warnings})
        return
    columns = ["figure", "before", "range before", "after", "range after", "after / before", "ranges overlap"]
    print_table(columns, list(map(_format_row, rows)), numbers=columns[1:-1])
    for warning in warnings:
        print_line(f"Warning: {warning}")


def _read_side(path: Path) -> Side:
    side = Side(defaultdict(list), defaultdict(set), [])
    for file in sorted(path.glob("*.json")) if path.is_dir() else [path]:
        try:
            document = msgspec.json.decode(file.read_bytes(), type=dict[str, Any])
            if "mixes" in document:
                flows = msgspec.convert(document, FlowsResult)
                figures, settings, problem = list(_list_flow_figures(flows)), flows.settings, flows.find_problem()
            else:
                load = read_result(file)
                figures, settings = list(_list_load_figures(load)), msgspec.to_builtins(load.plan)
                settings["cluster"], problem = load.generators[0].cluster, summarize(load).find_problem()
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            message = f"{file} cannot be compared ({error}): pass a file that a workload's --output has written"
            raise EngineStopped(ExitCode.USAGE, message) from error
        for name, values in figures:
            if known_values := [value for value in values if value is not None]:
                side.figures[name] += known_values
        for name in sorted(settings.keys() - UNCOMPARED_SETTINGS):
            side.settings[name].add(str(settings[name]))
        if problem:
            side.warnings.append(f"In {file}, {problem[1]}.")
    return side


def _list_flow_figures(result: FlowsResult) -> Figures:
    for mix in result.mixes:
        yield f"{mix.mix}: per s", [mix.total.per_s]
        yield f"{mix.mix}: per s, by second", mix.completed_by_second
        yield from ((f"{mix.mix}: {name} ms", [mix.total.latency_ms.get(name)]) for name in PERCENTILES)
        yield from ((f"{mix.mix}: {title}", [getattr(mix, name)]) for name, title in FLOW_COSTS.items())


def _list_load_figures(result: RunResult) -> Figures:
    summary = summarize(result)
    for index, stream in enumerate(summary.streams):
        for phase in stream.phases:
            label = stream.stream if len(result.plan.phases) == 1 else f"{stream.stream}, {phase.phase}"
            yield f"{label}: per s", [phase.transfers_per_s]
            yield from ((f"{label}: {name} ms", [phase.latency_ms.get(name)]) for name in PERCENTILES)
        rates = dict(build_timeline(result, index, summary)[0])["posted"]
        yield f"{stream.stream}: per s, by interval", [rate for time_s, rate in rates if time_s > 0]


def _compare_figure(name: str, before: Sequence[float], after: Sequence[float]) -> dict[str, Any]:
    first, second = (
        {"median": statistics.median(values), "min": min(values), "max": max(values), "count": len(values)}
        for values in (before, after)
    )
    overlaps = max(min(before), min(after)) <= min(max(before), max(after))
    return {
        "figure": name,
        "before": first,
        "after": second,
        "ratio": round(second["median"] / first["median"], 3) if first["median"] else None,
        "ranges_overlap": overlaps if len(before) > 1 and len(after) > 1 else None,
    }


def _format_row(row: dict[str, Any]) -> list[str]:
    cells, style = [row["figure"]], ",.2f" if row["figure"].endswith(" ms") else ",.0f"
    for side in (row["before"], row["after"]):
        spread = f"{side['min']:{style}} to {side['max']:{style}}" if side["count"] > 1 else "-"
        cells += [f"{side['median']:{style}}", spread]
    return [*cells, format_cell(row["ratio"], 2), {True: "yes", False: "no", None: "-"}[row["ranges_overlap"]]]
