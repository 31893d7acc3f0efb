"""The measurements of a scale-out benchmark, and their medians relative to one group."""

import statistics
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from bench.harness.flows.mix import parse_mix

HOST_BUSY_MAX: Final = 0.9
"""If the computer is busier than this, clients and machines wait for a processor."""
MACHINE_BUSY_MIN: Final = 0.9
"""If the busiest machine used less of its core, something other than the servers' CPU limited the rate."""


class CpuUse(Struct):
    """The CPU seconds of a measurement, by the role of the process."""

    routers: float
    leaders: float
    followers: float
    busiest_machine: float
    leader_changes: int


class Measurement(Struct):
    """One round of one load on one cluster. Times and rates are by the emulated machines' clocks.

    For a mix, `posted` and every figure per transfer count flows.
    """

    groups: int
    replicas: int
    is_base: bool
    load: str
    mix: str
    batch: int
    posted: int
    measured_s: float
    cpu_s: CpuUse
    cross_share: float
    """The share of the new transfers that were part of a cross-group transaction."""
    latency_ms: dict[str, float]
    records_per_1000: float
    requests_per_1000: float | None
    """The requests that leaders received. None if their release does not count them."""
    split_accounts: int
    host_busy: float
    """The part of this computer's processors that was in use."""
    layout: str
    warm_up_s: float
    client_busy: float
    """The part of a real core that the busiest client used."""


class ScaleOutRow(Struct):
    """The medians of all rounds of one load on one cluster. CPU times are microseconds per transfer or flow."""

    groups: int
    replicas: int
    is_base: bool
    load: str
    mix: str
    batch: int
    cross_share: float
    transfers_per_s: float
    transfers_per_s_range: tuple[float, float]
    p50_ms: float
    p99_ms: float
    routers_us: float
    leaders_us: float
    followers_us: float
    total_us: float
    total_us_range: tuple[float, float]
    busiest_machine_us: float
    records_per_1000: float
    requests_per_1000: float | None
    split_accounts: int
    layout: str
    scale_out: float | None = None
    """The measured throughput relative to the base. None if the machines were not limited, or the base is missing."""
    projected_scale_out: float | None = None
    """The relative throughput if the busiest machine of both clusters used its whole core."""


class MixingCost(Struct):
    """The servers' CPU microseconds per flow of a mix on one cluster, and the weighted sum of its flows alone."""

    groups: int
    replicas: int
    is_base: bool
    load: str
    mixed_us: float
    separate_us: float


def compare_with_single_flows(rows: Sequence[ScaleOutRow]) -> list[MixingCost]:
    """Return the cost of each mix of several flows, if all of them were also measured alone."""
    costs_us = {(row.layout, row.groups, row.replicas, row.is_base, row.mix): row.total_us for row in rows}
    costs = []
    for row in rows:
        cluster, shares = (row.groups, row.replicas, row.is_base), parse_mix(row.mix).shares if row.mix else {}
        if len(shares) > 1 and all((row.layout, *cluster, flow) in costs_us for flow in shares):
            separate_us = sum(costs_us[row.layout, *cluster, flow] * share for flow, share in shares.items())
            costs.append(MixingCost(*cluster, row.load, row.total_us, round(separate_us, 3)))
    return costs


def compare_with_bases(measurements: Sequence[Measurement], *, is_measured: bool) -> list[ScaleOutRow]:
    """Return one row per load and cluster. Every measurement must have completed at least one transfer or flow."""
    rounds_by_load = defaultdict[str, dict[tuple[int, int, bool], list[Measurement]]](dict)
    for run in measurements:
        rounds_by_load[run.load].setdefault((run.groups, run.replicas, run.is_base), []).append(run)
    rows = [_summarize_rounds(rounds) for by_cluster in rounds_by_load.values() for rounds in by_cluster.values()]
    bases = {(row.load, row.replicas): row for row in rows if row.is_base}
    for row in rows:
        if (base := bases.get((row.load, row.replicas))) is not None:
            row.scale_out = round(row.transfers_per_s / base.transfers_per_s, 2) if is_measured else None
            row.projected_scale_out = round(base.busiest_machine_us / row.busiest_machine_us, 2)
    return rows


def _summarize_rounds(rounds: Sequence[Measurement]) -> ScaleOutRow:
    def median(select: Callable[[Measurement], float]) -> float:
        return round(statistics.median(map(select, rounds)), 3)

    def median_us(select_s: Callable[[CpuUse], float]) -> float:
        return median(lambda run: select_s(run.cpu_s) / run.posted * 1e6)

    first, rates = rounds[0], [round(run.posted / run.measured_s, 1) for run in rounds]
    totals_us = [
        round((run.cpu_s.routers + run.cpu_s.leaders + run.cpu_s.followers) / run.posted * 1e6, 3) for run in rounds
    ]
    return ScaleOutRow(
        first.groups,
        first.replicas,
        first.is_base,
        first.load,
        first.mix,
        first.batch,
        median(lambda run: run.cross_share),
        statistics.median(rates),
        (min(rates), max(rates)),
        median(lambda run: run.latency_ms["p50"]),
        median(lambda run: run.latency_ms["p99"]),
        median_us(lambda use: use.routers),
        median_us(lambda use: use.leaders),
        median_us(lambda use: use.followers),
        statistics.median(totals_us),
        (min(totals_us), max(totals_us)),
        median_us(lambda use: use.busiest_machine),
        median(lambda run: run.records_per_1000),
        None if first.requests_per_1000 is None else median(lambda run: run.requests_per_1000 or 0),
        rounds[-1].split_accounts,
        first.layout,
    )


def find_warnings(measurement: Measurement, *, is_measured: bool) -> list[str]:
    """Return the reasons to distrust a measurement."""
    problems = []
    if measurement.cpu_s.leader_changes:
        problems.append("a leader changed during the load, so one machine may have run two leaders")
    if is_measured and measurement.host_busy > HOST_BUSY_MAX:
        problems.append("this computer was fully busy, so the rate is too low: stop other work, or lower --cpu-share")
    if is_measured and (busy := measurement.cpu_s.busiest_machine / measurement.measured_s) < MACHINE_BUSY_MIN:
        problems.append(
            f"the busiest machine used only {busy:.0%} of its core and the busiest client "
            f"{measurement.client_busy:.0%} of a real core, so the rate is not the servers' limit: raise "
            "--concurrency, or lower --cpu-share"
        )
    if is_measured and measurement.latency_ms["p99"] > 1000 * min(measurement.warm_up_s, measurement.measured_s):
        problems.append("slow flows outlast the warm-up or the measured time: raise --warm-up and --duration")
    return [f"{measurement.groups}x{measurement.replicas}, {measurement.load}: {problem}." for problem in problems]
