"""Time series of cluster throughput and latency for plots, with one point per poll.

None marks a gap where a process was unresponsive.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from operations.cluster_watch.metrics import (
    ScrapedMetrics,
    are_comparable,
    combined_quantile,
    counter_rate,
    counter_rates_by_label,
    histogram_counts,
    quantile,
)
from operations.cluster_watch.snapshot import ClusterSnapshot

POINTS_MAX: Final = 600
OUTCOME_WINDOW_S: Final = 300
"""Length of the window over which transfer outcomes are counted."""
LATENCY_WINDOW_POLLS: Final = 5
"""Number of polls over which latency is computed, because a single interval may contain few requests."""
PLOT_LINES_MAX: Final = 8
"""Maximum number of groups with their own plot line. More lines would be indistinguishable."""
MS_PER_S: Final = 1000
TRANSFER_KINDS: Final = ("post", "reserve", "commit", "release", "reverse")
DECIDING_STEPS: Final = ("local", "decide")
"""The values of the journal metric's `step` label that count transfers whose outcome the reporting group decided.

Other values count transfers in which the group participates while another group decides the outcome.
"""
POSTING_METHODS: Final = ("PostTransfers", "StreamTransfers")

MetricsPair = tuple[ScrapedMetrics, ScrapedMetrics]


class PlotPoint(NamedTuple):
    """The rates and latencies measured at one poll. The field names are JSON keys that console.js reads."""

    at_s: float
    """Time of the poll, in seconds since 1970."""
    transfers: list[float | None]
    """Transfers decided per second, for each group."""
    refused: list[float | None]
    """Transfers refused per second, across the cluster."""
    waited: list[float | None]
    """Median and 99th percentile of request latency, in milliseconds."""


class MetricsHistory:
    """The plot points of about the last 15 minutes, with recent outcome counts and disk sync latencies."""

    def __init__(self) -> None:
        self.points: deque[PlotPoint] = deque(maxlen=POINTS_MAX)
        self._snapshots: deque[ClusterSnapshot] = deque(maxlen=LATENCY_WINDOW_POLLS)
        self._outcomes: deque[tuple[float, Counter[str]]] = deque()
        self.outcome_window_s: float = 0
        """The number of seconds that `outcome_counts` covers.

        It is less than `OUTCOME_WINDOW_S` just after polling starts.
        """

    def add(self, now: ClusterSnapshot) -> PlotPoint:
        """Record a new snapshot of the cluster, and return the throughput and latency to plot for it."""
        previous_snapshot = self._snapshots[-1] if self._snapshots else None
        pairs = list(_pair_metrics(previous_snapshot, now))
        self._outcomes.append((now.at_s, _count_outcomes(pairs)))
        self.outcome_window_s = min(
            OUTCOME_WINDOW_S, self.outcome_window_s + (now.at_s - previous_snapshot.at_s if previous_snapshot else 0)
        )
        while self._outcomes[0][0] < now.at_s - OUTCOME_WINDOW_S:
            self._outcomes.popleft()
        latencies = [
            histogram_counts(earlier_metrics, metrics, "router_request_seconds", method=method)
            for earlier_metrics, metrics in _pair_metrics(self._snapshots[0] if self._snapshots else None, now)
            for method in POSTING_METHODS
        ]
        point = PlotPoint(
            now.at_s,
            [
                _decided_per_s(previous_snapshot, now, group_index)
                for group_index in range(min(PLOT_LINES_MAX, len(now.groups)))
            ],
            [_refused_per_s(pairs)],
            [_to_ms(combined_quantile(latencies, share)) for share in (0.5, 0.99)],
        )
        self._snapshots.append(now)
        self.points.append(point)
        return point

    @property
    def sync_p99_ms(self) -> dict[str, float | None]:
        """The recent 99th percentile of disk sync latency for each replica, in milliseconds."""
        if not self._snapshots:
            return {}
        earlier_metrics = {process.name: process.figures for process in self._snapshots[0].processes}
        replicas = (replica for group in self._snapshots[-1].groups for replica in group.replicas)
        return {
            replica.name: _to_ms(quantile(earlier_metrics.get(replica.name), replica.figures, "sync_seconds", 0.99))
            for replica in replicas
        }

    @property
    def outcome_counts(self) -> list[tuple[str, int]]:
        """Recent transfer counts by outcome, most frequent first.

        Transfers that received no outcome are counted by fault reason. Each retry is counted separately.
        """
        total: Counter[str] = sum((counts for _, counts in self._outcomes), Counter())
        return total.most_common()


def _decided_per_s(before: ClusterSnapshot | None, now: ClusterSnapshot, number: int) -> float | None:
    """Return the transfers that a group decided per second, or None unless both polls have its leader's metrics."""
    group = now.groups[number]
    if before is None or group.figures is None or number >= len(before.groups):
        return None
    earlier_metrics = next(
        (replica.figures for replica in before.groups[number].replicas if replica.name == group.leader_name), None
    )
    if not are_comparable(earlier_metrics, group.figures):
        return None
    label_pairs = [(kind, step) for kind in TRANSFER_KINDS for step in DECIDING_STEPS]
    return sum(
        counter_rate(earlier_metrics, group.figures, "journal_rows_total", kind=kind, step=step) or 0.0
        for kind, step in label_pairs
    )


def _pair_metrics(before: ClusterSnapshot | None, now: ClusterSnapshot) -> Iterator[MetricsPair]:
    """Yield the earlier and current metrics of each process that responded to both polls.

    Replicas are included, because a leader reports the `router_` metrics of the posts that clients send to it directly.
    """
    previous = {} if before is None else _index_metrics(before)
    for address, metrics in _index_metrics(now).items():
        if address in previous:
            yield previous[address], metrics


def _index_metrics(snapshot: ClusterSnapshot) -> dict[str, ScrapedMetrics]:
    """Return the metrics by address, so that a replica which the user named as the server appears once."""
    return {process.address: process.figures for process in snapshot.processes if process.figures is not None}


def _count_outcomes(pairs: Iterable[MetricsPair]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for earlier_metrics, now in pairs:
        for outcome, rate in counter_rates_by_label(earlier_metrics, now, "router_transfers_total", "outcome").items():
            counts[outcome] += round(rate * (now.at_s - earlier_metrics.at_s))
        for reason, rate in counter_rates_by_label(
            earlier_metrics, now, "router_transfers_unanswered_total", "reason"
        ).items():
            counts[f"unanswered: {reason}"] += round(rate * (now.at_s - earlier_metrics.at_s))
    return counts


def _refused_per_s(pairs: Sequence[MetricsPair]) -> float | None:
    """Return the transfers refused per second, or None if no process responded to both polls."""
    rates = [
        counter_rates_by_label(earlier_metrics, now, "router_transfers_total", "outcome")
        for earlier_metrics, now in pairs
    ]
    return (
        sum(rate for by_outcome in rates for outcome, rate in by_outcome.items() if outcome != "posted")
        if rates
        else None
    )


def _to_ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * MS_PER_S, 2)
