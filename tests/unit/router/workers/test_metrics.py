"""Tests how the metrics of several workers are added up."""

from unittest import mock

from prometheus_client.metrics_core import Metric

from engine.process.metrics import PREFIX, Histogram, counter, gauge, histogram_metric, render_metrics
from router.workers.metrics import CombinedMetrics, _Snapshot, sum_metrics
from router.workers.shared_state import SharedState


def build_metrics(calls: int, split_accounts: int, durations_s: dict[str, list[float]]) -> list[Metric]:
    histograms = {method: Histogram() for method in durations_s}
    for method, histogram in histograms.items():
        for seconds in durations_s[method]:
            histogram.observe(seconds)
    return [
        counter("router_calls_refused", "Refused.", calls),
        gauge("router_calls", "Running.", calls),
        gauge("router_split_accounts", "Split.", split_accounts),
        histogram_metric(PREFIX + "router_request_seconds", "Durations.", histograms, label="method"),
    ]


def test_summed_router_worker_metrics_equal_those_of_one_process_doing_all_the_work() -> None:
    workers = [*build_metrics(1, 4, {"Post": [0.5]}), *build_metrics(2, 5, {"Post": [2.0], "Get": [0.25]})]
    single = build_metrics(3, 5, {"Post": [0.5, 2.0], "Get": [0.25]})
    assert render_metrics(sum_metrics(workers), with_process=False) == render_metrics(single, with_process=False)


async def test_combined_metrics_keep_a_dead_workers_counters_and_drop_its_gauges_but_not_a_slow_workers() -> None:
    shared, channel = SharedState(1), mock.AsyncMock()
    combined = CombinedMetrics([channel], shared)

    async def scrape(snapshot: _Snapshot | None, *, is_listening: bool = True) -> tuple[float, float]:
        channel.fetch.return_value, shared.is_listening[0] = snapshot, is_listening
        values = {sample.name: sample.value for metric in await combined.collect() for sample in metric.samples}
        return values[PREFIX + "router_calls_refused_total"], values.get(PREFIX + "router_calls", 0)

    assert await scrape(_Snapshot(100, build_metrics(5, 0, {}))) == (5, 5)
    assert await scrape(None) == (5, 5)
    assert await scrape(None, is_listening=False) == (5, 0)
    assert await scrape(_Snapshot(101, build_metrics(1, 0, {}))) == (6, 1)
    assert await scrape(_Snapshot(101, build_metrics(2, 0, {}))) == (7, 2)
