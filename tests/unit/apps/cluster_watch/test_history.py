"""Tests the counting of recent transfer results over successive polls of the routers."""

from apps.cluster_watch.history import ENDS_S, History
from apps.cluster_watch.metrics import Figures
from apps.cluster_watch.snapshot import Process, Snapshot
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse


def seen(at_s: float, posted: int, unknown: int) -> Snapshot:
    """A look at one router, which had answered so many transfers, and left so many without an outcome."""
    text = f'posting_engine_router_transfers_total{{outcome="posted"}} {posted}\n'
    if unknown:
        text += f'posting_engine_router_transfers_unanswered_total{{reason="fate_unknown"}} {unknown}\n'
    figures = Figures(at_s, text)
    router = Process("router 0", "h:1", "", 0, 0, None, figures)
    return Snapshot(at_s, DescribeClusterResponse(), (), (router,))


def test_transfers_without_an_answer_are_counted_beside_those_with_an_outcome() -> None:
    history = History()
    for look in (seen(1, 100, 0), seen(2, 190, 11), seen(3, 199, 12)):
        history.add(look)
    assert history.ends == [("posted", 99), ("unanswered: fate_unknown", 12)]


def test_it_is_known_over_how_long_they_were_counted() -> None:
    history = History()
    spans = []
    for at_s in (10, 12, 60, 200, 400, 600):
        history.add(seen(at_s, 0, 0))
        spans.append(history.ends_s)
    assert spans == [0, 2, 50, 190, ENDS_S, ENDS_S]
