"""Tests how the metrics of several workers are added up."""

from prometheus_client.metrics_core import Metric

from engine.rpc.process.metrics import PREFIX, Histogram, counter, gauge, histogram_metric, render_metrics
from router.workers.metrics import sum_metrics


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


def test_the_sum_equals_the_metrics_of_one_process_that_did_all_the_work() -> None:
    workers = [*build_metrics(1, 4, {"Post": [0.5]}), *build_metrics(2, 5, {"Post": [2.0], "Get": [0.25]})]
    single = build_metrics(3, 5, {"Post": [0.5, 2.0], "Get": [0.25]})
    assert render_metrics(sum_metrics(workers), with_process=False) == render_metrics(single, with_process=False)
