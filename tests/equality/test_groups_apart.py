"""Tests writes between groups whose times are far apart, and through a router whose clock differs from all of them."""

from collections.abc import Awaitable, Callable

import pytest

from tests.equality.cluster import Layout, cluster
from tests.support.router.split_cluster import SplitCluster

YEAR_S = 365 * 86_400
LAYOUT = Layout(3, (("ann", 0), ("eve", 0), ("bob", 1), ("cy", 2)))


def play(leads_s: tuple[float, ...], story: Callable[[SplitCluster], Awaitable[None]]) -> None:
    """Run a story in groups whose times are ahead of the router's clock by `leads_s`."""
    with cluster(1, LAYOUT) as simulated:
        for node, lead_s in zip(simulated.nodes, leads_s, strict=True):
            node.shares_time, node.skew_s = False, lead_s
        running = SplitCluster(simulated)
        simulated.loop.run_until_complete(running.start("account ann\naccount eve\naccount bob\naccount cy"))
        simulated.loop.run_until_complete(story(running))
        assert not simulated.raised
        simulated.judge_again()
        for node, lead_s in zip(simulated.nodes, leads_s, strict=True):
            assert abs((node.replica.machine.ledger_state.last_timestamp_ns - simulated.now_ns()) / 1e9 - lead_s) < 3600


@pytest.mark.parametrize("leads_s", [(0, YEAR_S, 0), (YEAR_S, 0, -YEAR_S)])
def test_payments_post_in_both_directions(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send("post ann bob 1 id=across ; post bob ann 1 id=back") == "POSTED, POSTED"

    play(leads_s, story)
