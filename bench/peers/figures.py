"""Builds the metrics that the comparison benchmark prints as one line of JSON. They are medians over all rounds, per
workload and ledger system.
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeAlias

from bench.peers.measuring import MeasurementResult, RampStep

ENGINE_NAME: Final = "posting-engine"
DIGITS: Final = 3

Runs: TypeAlias = Mapping[str, Mapping[str, Sequence[MeasurementResult]]]
"""The measurement from each benchmark round, keyed by workload name and then by the name of the compared ledger
system.
"""


def build_metrics(runs: Runs) -> dict[str, object]:
    """Return all metrics, including the number of wrong balances."""
    return {
        "mixes": {mix: _mix_metrics(runs_by_system) for mix, runs_by_system in runs.items()},
        "differences": count_wrong_balances(runs),
    }


def count_wrong_balances(runs: Runs) -> int:
    """Count the wrong balances over all runs."""
    return sum(
        run.differences
        for runs_by_system in runs.values()
        for system_runs in runs_by_system.values()
        for run in system_runs
    )


def _mix_metrics(runs_by_system: Mapping[str, Sequence[MeasurementResult]]) -> dict[str, object]:
    metrics: dict[str, object] = {name: system_metrics(runs) for name, runs in runs_by_system.items()}
    if ENGINE_NAME in runs_by_system:
        engine_per_s = median(runs_by_system[ENGINE_NAME], lambda run: run.per_s)
        metrics["ratios"] = {
            name: _round_significant(engine_per_s / median(runs, lambda run: run.per_s))
            for name, runs in runs_by_system.items()
            if name != ENGINE_NAME
        }
    return metrics


def system_metrics(runs: Sequence[MeasurementResult]) -> dict[str, object]:
    """Return the throughput, latency and resource metrics of one workload on one of the compared ledger systems."""
    metrics: dict[str, object] = {
        "transfers_per_s": round(median(runs, lambda run: run.per_s)),
        "transfers_per_s_each": [round(run.per_s) for run in runs],
        "call_ms_p50": latency_ms(runs, 50),
        "call_ms_p99": latency_ms(runs, 99),
        "cpu_us_per_transfer": _median_by_process(runs, lambda run: run.cpu_us),
    }
    if has_usage(runs):
        metrics |= {
            "memory_mb": _median_by_process(runs, lambda run: run.memory_mb),
            "written_bytes_per_transfer": _median_by_process(runs, lambda run: run.written_bytes),
            "bytes_on_disk_per_transfer": _round_significant(median(runs, lambda run: run.disk_bytes or 0.0)),
        }
    ramps = [run.ramp for run in runs if run.ramp]
    if ramps:
        metrics["kept_transfers_per_s"] = round(statistics.median(sustained_per_s(ramp) for ramp in ramps))
        metrics["ramp"] = [_ramp_step_metrics(rung) for rung in ramps[-1]]
    return metrics


def has_usage(runs: Sequence[MeasurementResult]) -> bool:
    """Return whether resource usage was measured, which requires that the benchmark started the servers."""
    return all(run.disk_bytes is not None for run in runs)


def sustained_per_s(ramp: Sequence[RampStep]) -> float:
    """Return the highest target rate, in transfers per second, that the system sustained in a series of rising fixed
    rates.
    """
    return max((rung.target_per_s for rung in ramp if rung.is_sustained), default=0.0)


def latency_ms(runs: Sequence[MeasurementResult], percent: float) -> float:
    """Return the median over all runs of a latency percentile, in milliseconds."""
    return _round_significant(median(runs, lambda run: run.latencies.get_value_at_percentile(percent) / 1e3))


def median(runs: Sequence[MeasurementResult], figure: Callable[[MeasurementResult], float]) -> float:
    """Return the median of a metric over all runs."""
    return statistics.median(map(figure, runs))


def _median_by_process(
    runs: Sequence[MeasurementResult], figures: Callable[[MeasurementResult], Mapping[str, float]]
) -> dict[str, float]:
    run_metrics = [figures(run) for run in runs]
    return {
        name: _round_significant(statistics.median(metrics[name] for metrics in run_metrics)) for name in run_metrics[0]
    }


def _ramp_step_metrics(rung: RampStep) -> dict[str, float]:
    percentiles = {"ms_p50": 50.0, "ms_p99": 99.0, "ms_p99_9": 99.9}
    return {"due_per_s": round(rung.target_per_s), "per_s": round(rung.per_s)} | {
        name: _round_significant(rung.latencies.get_value_at_percentile(percent) / 1e3)
        for name, percent in percentiles.items()
    }


def _round_significant(value: float) -> float:
    """Round to three significant digits, because further digits are noise on a shared machine."""
    return float(f"{value:.{DIGITS}g}")
