"""The rates, latencies and CPU times of one measured mix."""

from collections import Counter
from typing import Final

from msgspec import Struct

from bench.harness.flows.callers import Tally
from bench.harness.flows.mix import Mix
from bench.harness.histograms import build_histogram, percentiles_ms, record_latency
from bench.harness.local_cluster import LeaderWork

PERCENTILES: Final = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "max": 100.0}
SUSTAINED_SHARE_MIN: Final = 0.95


class FlowMetrics(Struct):
    """The rate and latency of one flow, or of a whole mix."""

    completed: int
    per_s: float
    latency_ms: dict[str, float]
    """The latency at each of `PERCENTILES`. It is empty if no flow ended after the warm-up."""
    ended: int = 0
    """The flows that ended after the warm-up, including those that failed or outlasted the measured time."""


class Measurement(Struct):
    """The result of running one mix."""

    mix: str
    rate: float | None
    """The requested flows per second, or None for full speed."""
    measured_s: float
    total: FlowMetrics
    flows: dict[str, FlowMetrics]
    failures: dict[str, int]
    """The number of flows that ended with an error, by flow and reason."""
    server_cpu_us: float | None
    """CPU time of all servers per flow, including their idle use. None if it cannot be attributed to this mix."""
    caller_cpu_us: float | None
    requests_per_1000: float | None = None
    records_per_1000: float | None = None
    """The leaders' requests and log records per 1,000 flows, or per 1,000 payments if `refused_share` is known."""
    refused_share: float | None = None
    completed_by_second: list[int] = []
    """The flows that succeeded in each complete second of the measured time."""

    @property
    def is_sustained(self) -> bool:
        """Whether the requested rate was reached. One flow may be missing, because the measured time cuts it off."""
        return self.rate is None or self.total.completed + 1 >= SUSTAINED_SHARE_MIN * self.rate * self.measured_s


def summarize_tally(
    tally: Tally,
    mix: Mix,
    rate: float | None,
    measured_s: float,
    server_cpu_s: float | None,
    caller_cpu_s: float,
    work: LeaderWork | None = None,
) -> Measurement:
    """Compute a measurement from the counts of all processes. `work` includes the warm-up."""
    completed, payments = tally.completed.total(), tally.outcomes.total()
    thousands = (payments or tally.total) / 1000
    return Measurement(
        mix.name,
        rate,
        round(measured_s, 3),
        _summarize(completed, sum(tally.latencies_us.values(), Counter[int]()), measured_s),
        {flow: _summarize(tally.completed[flow], tally.latencies_us[flow], measured_s) for flow in mix.shares},
        dict(tally.failures),
        round(server_cpu_s / completed * 1e6, 1) if completed and server_cpu_s is not None else None,
        round(caller_cpu_s / completed * 1e6, 1) if completed else None,
        round(work.requests / thousands, 1) if work and thousands else None,
        round(work.records / thousands, 1) if work and thousands else None,
        round(tally.outcomes["refused"] / payments, 3) if payments else None,
        [tally.by_second[second] for second in range(int(measured_s))],
    )


def _summarize(completed: int, latencies_us: Counter[int], measured_s: float) -> FlowMetrics:
    if not latencies_us or not measured_s:
        return FlowMetrics(completed, 0.0, {})
    histogram = build_histogram()
    for latency_us, count in latencies_us.items():
        record_latency(histogram, latency_us / 1e6, count)
    latencies_ms = percentiles_ms(histogram, list(PERCENTILES.values()))
    percentiles = dict(zip(PERCENTILES, latencies_ms, strict=True))
    return FlowMetrics(completed, round(completed / measured_s, 1), percentiles, latencies_us.total())
