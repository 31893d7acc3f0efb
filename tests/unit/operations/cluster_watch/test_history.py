"""Tests the counting of recent transfer results over successive polls of the routers and replicas."""

from operations.cluster_watch.history import OUTCOME_WINDOW_S, MetricsHistory
from operations.cluster_watch.metrics import ScrapedMetrics
from operations.cluster_watch.snapshot import ClusterSnapshot, GroupStatus, ProcessStatus
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse


def seen(at_s: float, posted: int, unknown: int) -> ClusterSnapshot:
    """A look at one router, which had answered so many transfers, and left so many without an outcome."""
    text = f'posting_engine_router_transfers_total{{outcome="posted"}} {posted}\n'
    if unknown:
        text += f'posting_engine_router_transfers_unanswered_total{{reason="fate_unknown"}} {unknown}\n'
    figures = ScrapedMetrics(at_s, text)
    router = ProcessStatus("router 0", "h:1", "", 0, None, figures)
    return ClusterSnapshot(at_s, DescribeClusterResponse(), (), (router,))


def test_monitoring_history_counts_transfer_outcomes_and_unanswered_transfers() -> None:
    history = MetricsHistory()
    for look in (seen(1, 100, 0), seen(2, 190, 11), seen(3, 199, 12)):
        history.add(look)
    assert history.outcome_counts == [("posted", 99), ("unanswered: fate_unknown", 12)]


def test_monitoring_window_for_outcome_counts_grows_with_uptime_up_to_its_maximum() -> None:
    history = MetricsHistory()
    spans = []
    for at_s in (10, 12, 60, 200, 400, 600):
        history.add(seen(at_s, 0, 0))
        spans.append(history.outcome_window_s)
    assert spans == [0, 2, 50, 190, OUTCOME_WINDOW_S, OUTCOME_WINDOW_S]


def with_direct_refusals(snapshot: ClusterSnapshot, count: int) -> ClusterSnapshot:
    """Add a leader that has refused so many direct posts, each within a millisecond."""
    text = f'posting_engine_router_transfers_total{{outcome="insufficient_funds"}} {count}\n'
    for bound in ("0.001", "+Inf"):
        text += f'posting_engine_router_request_seconds_bucket{{le="{bound}",method="StreamTransfers"}} {count}\n'
    leader = ProcessStatus("replica 0/a", "h:2", "", 0, None, ScrapedMetrics(snapshot.at_s, text))
    return snapshot._replace(groups=(GroupStatus(0, "a", "", 0, 0, 0, (leader,)),))


def test_outcomes_refusals_and_latency_include_the_posts_that_bypass_the_routers() -> None:
    history = MetricsHistory()
    history.add(with_direct_refusals(seen(1, 100, 0), 5))
    point = history.add(with_direct_refusals(seen(2, 110, 0), 45))
    assert history.outcome_counts == [("insufficient_funds", 40), ("posted", 10)]
    assert point.refused == [40]
    assert all(latency_ms is not None and 0 < latency_ms <= 1 for latency_ms in point.waited)


def test_a_replica_that_the_user_named_as_the_server_is_counted_once() -> None:
    history = MetricsHistory()
    for at_s, count in ((1, 5), (2, 45)):
        snapshot = with_direct_refusals(seen(at_s, 0, 0), count)
        history.add(snapshot._replace(routers=(snapshot.groups[0].replicas[0]._replace(name="router 0"),)))
    assert history.outcome_counts == [("insufficient_funds", 40)]
