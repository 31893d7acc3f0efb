"""Builds Prometheus metrics, and renders them as text."""

import time
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.openmetrics.exposition import generate_latest as open_metrics
from prometheus_client.registry import Collector
from prometheus_client.samples import Exemplar

PREFIX: Final = "posting_engine_"


def gauge(name: str, help_text: str, value: float) -> Metric:
    """Build a gauge metric with a single value."""
    return GaugeMetricFamily(PREFIX + name, help_text, value=value)


def counter(name: str, help_text: str, value: float) -> Metric:
    """Build a counter metric with a single value, counted since the process started."""
    return CounterMetricFamily(PREFIX + name, help_text, value=value)


def labelled_gauge(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return a gauge with one sample per entry of `values`, whose keys are the values of `label`."""
    metric = GaugeMetricFamily(PREFIX + name, help_text, labels=(label,))
    for label_value, value in values.items():
        metric.add_metric((label_value,), value)
    return metric


def render_metrics(metrics: Iterable[Metric], *, with_traces: bool = False, with_process: bool = True) -> bytes:
    """Render metrics in Prometheus's text format. `with_process` adds the process's memory, CPU time and open files.

    If `with_traces` is true, the format is OpenMetrics, in which histograms carry trace ids as exemplars.
    """
    registry = CollectorRegistry()
    if with_process:
        ProcessCollector(registry=registry)
    registry.register(_StaticCollector(list(metrics)))
    if not with_traces:
        return generate_latest(registry)
    metrics_text: bytes = open_metrics(registry)  # type: ignore[no-untyped-call]
    return metrics_text


class _StaticCollector(Collector):
    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self._metrics


# A histogram of durations, written by one thread and read by any.

BOUNDS_S: Final = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
"""Upper bounds of the histogram buckets. Longer durations fall into a final `+Inf` bucket."""
_BOUNDS: Final = (*map(str, BOUNDS_S), "+Inf")


class Histogram:
    """Counts of durations by bucket, since the process started."""

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0
        self._exemplars: dict[str, Exemplar] = {}

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self._counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds

    def set_exemplar(self, seconds: float, trace_id: str) -> None:
        """Store a trace as the exemplar of the bucket for `seconds`, replacing the previous exemplar."""
        upper_bound = _BOUNDS[bisect_left(BOUNDS_S, seconds)]
        self._exemplars[upper_bound] = Exemplar({"trace_id": trace_id}, seconds, time.time())

    def cumulative(self) -> list[tuple[str, float]]:
        """Return (upper bound, cumulative count) pairs in ascending order, as Prometheus expects."""
        return list(zip(_BOUNDS, map(float, accumulate(self._counts)), strict=True))

    def buckets(self) -> list[tuple[str, float] | tuple[str, float, Exemplar]]:
        """Return the cumulative buckets, each with its exemplar if it has one."""
        return [
            (upper_bound, count, self._exemplars[upper_bound])
            if upper_bound in self._exemplars
            else (upper_bound, count)
            for upper_bound, count in self.cumulative()
        ]


def histogram_metric(name: str, help_text: str, histograms: Mapping[str, Histogram], *, label: str = "") -> Metric:
    """Combine histograms, keyed by label value, into one metric. Without `label`, pass a single histogram."""
    metric = HistogramMetricFamily(name, help_text, labels=[label] if label else [])
    for value, histogram in histograms.items():
        metric.add_metric([value] if label else [], buckets=histogram.buckets(), sum_value=histogram.sum_s)
    return metric
