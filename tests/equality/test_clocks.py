"""Tests whole clusters whose groups have wrong clocks. The checker's `clocks-` modes cover the order of transfers."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

import grpc
import pytest

from engine.service.cross_group.clock_exchange import EXCHANGE_CLOCKS, IDLE_INTERVAL_S
from postingengine.v1.posting_service_pb2 import GetBalanceAtRequest, GetBalanceAtResponse
from tests.equality.cluster import Layout, cluster
from tests.equality.play import id_of
from tests.simulation.groups.virtual_time import BEGIN_NS
from tests.simulation.groups.wire import failed
from tests.support.router.split_cluster import SplitCluster

LAYOUT = Layout(3, (("ann", 0), ("eve", 0), ("bob", 1), ("cy", 2)))


def play(errors_s: tuple[float, ...], story: Callable[[SplitCluster], Awaitable[None]]) -> None:
    with cluster(1, LAYOUT) as simulated:
        for node, error_s in zip(simulated.nodes, errors_s, strict=True):
            node.shares_time, node.skew_s = True, error_s
        running = SplitCluster(simulated)
        simulated.loop.run_until_complete(running.start("account ann\naccount eve\naccount bob\naccount cy"))
        simulated.loop.run_until_complete(story(running))
        assert not simulated.raised
        simulated.judge_again()


def count_exchanges(running: SplitCluster, old_address: str = "") -> Counter[str]:
    """Count the exchanges by receiver from now on. The node at `old_address` knows no such call."""
    wire, counts = running.simulated.wire, Counter[str]()
    deliver = wire.call

    async def intercept(caller: str, address: str, method: str, *arguments: object) -> bytes:
        counts[address] += method == EXCHANGE_CLOCKS
        if method == EXCHANGE_CLOCKS and old_address in (caller, address):
            raise failed(grpc.StatusCode.UNIMPLEMENTED, "unknown method")
        return await deliver(caller, address, method, *arguments)

    wire.call = intercept
    return counts


def list_warnings(running: SplitCluster) -> list[str]:
    return [node.replica.clock_monitor.warning for node in running.simulated.nodes]


def test_warning_names_the_groups_and_ends_after_the_correction() -> None:
    async def story(running: SplitCluster) -> None:
        await asyncio.sleep(5)
        assert "group 1's leader is 0.3 s ahead of the clock of group 0's" in list_warnings(running)[0]
        running.simulated.nodes[1].skew_s = 0.05
        await asyncio.sleep(3)
        assert list_warnings(running) == ["", "", ""]

    play((0, 0.3, 0), story)


@pytest.mark.parametrize("has_old_leader", [False, True])
def test_idle_leaders_rarely_exchange_clocks(has_old_leader: bool) -> None:
    async def story(running: SplitCluster) -> None:
        counts = count_exchanges(running, running.simulated.nodes[1].address * has_old_leader)
        running.simulated.nodes[0].skew_s = 0.05
        assert await running.send("post ann bob 1 id=across") == "POSTED"
        await asyncio.sleep(3 * IDLE_INTERVAL_S)
        counts.clear()
        await asyncio.sleep(3 * IDLE_INTERVAL_S)
        assert 0 < counts.total() <= 3 * 6
        assert list_warnings(running) == ["", "", ""]

    play((0, 0, 0), story)


def test_restarted_group_books_nothing_by_its_own_wrong_clock() -> None:
    async def story(running: SplitCluster) -> None:
        node = running.simulated.nodes[0]
        await running.send("post ann eve 1 id=before")
        node.replica.machine.save()
        node.crash()
        node.skew_s = 86_400
        await asyncio.sleep(0.01)
        await node.start()
        assert await running.send_with_retries("post ann bob 1 id=after") == "POSTED"
        assert node.replica.machine.ledger_state.last_timestamp_ns < BEGIN_NS + 10 * 10**9

    play((0, 0, 0), story)


def test_split_balance_fails_at_a_time_that_only_the_routers_clock_has_passed() -> None:
    async def story(running: SplitCluster) -> None:
        await running.send("split ann")
        request = GetBalanceAtRequest(account=id_of("ann"), time=BEGIN_NS)
        with pytest.raises(grpc.aio.AioRpcError, match="correct the wrong clock"):
            await running.simulated.call("GetBalanceAt", request, GetBalanceAtResponse, 5)

    play((-30, -30, -30), story)
