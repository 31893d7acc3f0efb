"""The result of `posting-engine bench flows`, and its report."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from bench.harness.flows.measurement import PERCENTILES, FlowMetrics, Measurement
from bench.harness.report import CLOSED_LOOP_NOTE, Report, Table
from bench.harness.summary import MoneyCheck
from engine.exit_codes import ExitCode


class FlowsResult(msgspec.Struct):
    """The measurements of one run, in the form of its JSON output."""

    settings: dict[str, Any]
    machine: dict[str, Any]
    mixes: list[Measurement]
    payer: list[Measurement]
    """With `--payer`, the single payer alone and then during each of `mixes`."""
    stopped_early: bool
    check: MoneyCheck

    def find_problem(self) -> tuple[ExitCode, str] | None:
        """Return the exit code and message of the worst problem, or None if the run succeeded."""
        if self.check.status == "failed":
            return ExitCode.CHECK_FAILED, "a response or a balance is wrong: keep the cluster's data, and run `audit`"
        if self.check.status == "unknown":
            return ExitCode.INCOMPLETE, "the balances could not be checked"
        if self.stopped_early:
            return ExitCode.INCOMPLETE, "the load was stopped early"
        if failed := sum(sum(measurement.failures.values()) for measurement in self.mixes + self.payer):
            return ExitCode.REFUSED, f"{failed:,} flows failed with an error"
        return None


def build_flows_report(result: FlowsResult, description: Sequence[str], workload: str = "flows") -> Report:
    """Build the report, with one table per mix."""
    columns = ("per s", *(f"{name} ms" for name in PERCENTILES))
    tables = []
    for measurement in result.mixes:
        flows = measurement.flows | ({"total": measurement.total} if len(measurement.flows) > 1 else {})
        rows = [_format_row(name, metrics) for name, metrics in flows.items()]
        tables.append(Table(f"Mix {measurement.mix}", ("flow", *columns), rows))
    if result.payer:
        loads = ["none", *(measurement.mix for measurement in result.mixes)]
        rows = [_format_row(load, payer.total) for load, payer in zip(loads, result.payer, strict=True)]
        tables.append(Table("Single payer", ("other load", *columns), rows))
    rows = [[mix.mix, format_cell(mix.server_cpu_us, 0), format_cell(mix.caller_cpu_us, 0)] for mix in result.mixes]
    tables.append(Table("CPU time per flow", ("mix", "servers µs", "callers µs"), rows))
    if rows := [_format_work(mix) for mix in result.mixes if mix.records_per_1000 or mix.refused_share is not None]:
        tables.append(Table("Leaders' work", ("mix", "per 1,000", "requests", "log records", "refused"), rows))
    return Report(
        f"Benchmark: {workload}",
        description,
        tables,
        [CLOSED_LOOP_NOTE] if any(measurement.rate is None for measurement in result.mixes) else [],
        [warning for measurement in result.mixes + result.payer for warning in list_warnings(measurement)],
        result.check,
        [],
        {"Settings": result.settings, "Machine": result.machine},
        msgspec.to_builtins(result),
    )


def list_warnings(measurement: Measurement) -> Iterator[str]:
    """Yield one sentence per reason to distrust a measurement."""
    for reason, count in measurement.failures.items():
        yield f"{count:,} flows failed ({reason})."
    if not measurement.is_sustained:
        yield (
            f"The rate was not sustained: {measurement.mix} reached {measurement.total.per_s:,g} of "
            f"{measurement.rate:,g} flows per second. The latencies omit the flows that were never sent."
        )


def format_cell(value: float | None, decimals: int) -> str:
    """Format a number for a table, or a dash if it was not measured."""
    return "-" if value is None else f"{value:,.{decimals}f}"


def _format_work(mix: Measurement) -> list[str]:
    counts = format_cell(mix.requests_per_1000, 1), format_cell(mix.records_per_1000, 1)
    if mix.refused_share is None:
        return [mix.mix, "flows", *counts, "-"]
    return [mix.mix, "payments", *counts, f"{mix.refused_share:.1%}"]


def _format_row(label: str, metrics: FlowMetrics) -> list[str]:
    latencies = (format_cell(metrics.latency_ms.get(name), 2) for name in PERCENTILES)
    return [label, format_cell(metrics.per_s, 1), *latencies]
