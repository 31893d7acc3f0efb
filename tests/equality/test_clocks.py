"""Tests whole clusters whose groups have wrong clocks. The checker's `clocks-` modes cover the order of transfers."""

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace

import grpc
import pytest

from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from engine.rpc.faults import CallFailed
from engine.service.clock_exchange import EXCHANGE_CLOCKS, IDLE_INTERVAL_S
from engine.service.subscriptions.feed import JournalFeed
from engine.service.subscriptions.publisher import EventPublisher
from postingengine.v1.admin_service_pb2 import AcceptTimeRequest, AcceptTimeResponse
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
)
from postingengine.v1.totals_pb2 import GetTotalsRequest, GetTotalsResponse
from postingengine.v1.types_pb2 import BASIS_BOOKED, BASIS_VALUE
from tests.equality.cluster import Layout, cluster
from tests.equality.play import id_of
from tests.simulation.groups.node import Node
from tests.simulation.groups.virtual_time import BEGIN_NS
from tests.simulation.groups.wire import failed
from tests.support.router.split_cluster import SplitCluster

YEAR_S = 365 * 86_400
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


async def stop_all(running: SplitCluster, errors_s: tuple[float, ...]) -> None:
    """Stop every node, and set the wall clock with which it will start."""
    for node, error_s in zip(running.simulated.nodes, errors_s, strict=True):
        node.replica.machine.save()
        node.crash()
        node.skew_s = error_s
    await asyncio.sleep(0.01)


def read_lead_s(node: Node) -> float:
    """Return how far a node's last record is ahead of the simulation's true time."""
    return (node.replica.machine.ledger_state.last_timestamp_ns - BEGIN_NS) / 1e9 - node.loop.time()


async def set_group_apart(running: SplitCluster) -> None:
    """Let group 0 log a time that is a year ahead, and then start all groups with correct clocks."""
    first = running.simulated.nodes[0]
    await stop_all(running, (YEAR_S, 0, 0))
    first.shares_time = False
    await first.start()
    assert await running.send_with_retries("post ann eve 1 id=ahead") == "POSTED"
    first.replica.machine.save()
    first.crash()
    first.shares_time, first.skew_s = True, 0
    await asyncio.sleep(0.01)
    for node in running.simulated.nodes:
        await node.start()
    await asyncio.sleep(15)


@pytest.mark.parametrize("downtime_s", [0, 8 * 3600])
def test_first_group_up_with_a_wrong_clock_expires_nothing_and_then_takes_the_right_time(downtime_s: int) -> None:
    async def story(running: SplitCluster) -> None:
        first, *others = running.simulated.nodes
        assert await running.send("reserve ann eve 5 id=hold timeout=604800") == "POSTED"
        await stop_all(running, (YEAR_S, downtime_s, downtime_s))
        await first.start()
        await asyncio.sleep(15)
        assert await running.send_with_retries("post ann eve 1 id=alone") == "POSTED"
        assert read_lead_s(first) < 10
        assert "posting-engine accept-time" in first.replica.clock_monitor.warning
        for node in others:
            await node.start()
        await asyncio.sleep(5)
        assert await running.send_with_retries("post ann bob 1 id=across") == "POSTED"
        assert [read_lead_s(node) for node in (first, others[0])] == pytest.approx([downtime_s] * 2, abs=10)
        assert await running.send("commit ann eve 5 id=capture of=hold") == "POSTED"

    play((0, 0, 0), story)


@pytest.mark.parametrize("errors_s", [(YEAR_S, 0, 0), (0, 0, YEAR_S), (0, -YEAR_S, 0)])
def test_new_cluster_ignores_one_wrong_clock(errors_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        await asyncio.sleep(15)
        assert await running.send("post ann bob 1 id=first ; post bob cy 1 id=second") == "POSTED, POSTED"
        assert [read_lead_s(node) for node in running.simulated.nodes] == pytest.approx([0] * 3, abs=10)

    play(errors_s, story)


def test_serving_groups_jump_together_after_a_second_clock_has_confirmed_the_time() -> None:
    """A group that jumped without notice would run ahead of the others until its delayed reading has arrived."""

    async def story(running: SplitCluster) -> None:
        wire, nodes = running.simulated.wire, running.simulated.nodes
        deliver = wire.call
        await asyncio.sleep(15)
        slow_until_s = running.simulated.loop.time() + 1.5

        async def delay_readings(caller: str, address: str, method: str, *arguments: object) -> bytes:
            delay_s = 0.05 * (method == EXCHANGE_CLOCKS and running.simulated.loop.time() < slow_until_s)
            await asyncio.sleep(delay_s)
            response = await deliver(caller, address, method, *arguments)
            await asyncio.sleep(delay_s)
            return response

        wire.call, nodes[2].skew_s = delay_readings, 1
        assert not any(node.replica.clock.is_confirmed for node in nodes)
        for _ in range(500):
            latest_ns = max(node.replica.clock.stamp_ns() for node in nodes)
            await asyncio.sleep(0.01)
            assert min(node.replica.clock.stamp_ns() for node in nodes) > latest_ns
        assert await running.send("post ann bob 1 id=across") == "POSTED"
        assert [read_lead_s(node) for node in nodes[:2]] == pytest.approx([0, 0], abs=2)

    play((0, -20, -40), story)


def test_operator_accepts_a_step_of_all_clocks_only_with_a_clock_that_agrees() -> None:
    async def accept(running: SplitCluster, lead_s: float) -> float:
        node = running.simulated.nodes[1]
        request = AcceptTimeRequest(group=1, time=BEGIN_NS + int((node.loop.time() + lead_s) * 1e9))
        method = "/postingengine.v1.AdminService/AcceptTime"
        response = await running.simulated.wire.call(
            "operator", node.address, method, request.SerializeToString(), 5, ()
        )
        return AcceptTimeResponse.FromString(response).step / 1e9

    async def story(running: SplitCluster) -> None:
        for node in running.simulated.nodes:
            node.skew_s = 8 * 3600
        await asyncio.sleep(30)
        assert all("posting-engine accept-time" in warning for warning in list_warnings(running))
        with pytest.raises(grpc.aio.AioRpcError, match="correct the wrong clock first"):
            await accept(running, 0)
        assert await accept(running, 8 * 3600) == pytest.approx(8 * 3600, abs=10)
        await asyncio.sleep(5)
        assert await running.send("post ann bob 1 id=first ; post bob cy 1 id=second") == "POSTED, POSTED"
        assert [read_lead_s(node) for node in running.simulated.nodes] == pytest.approx([8 * 3600] * 3, abs=10)
        assert list_warnings(running) == ["", "", ""]
        assert await accept(running, 8 * 3600) == 0

    play((0, 0, 0), story)


def test_one_wrong_clock_moves_no_other_group_although_an_operator_confirms_it() -> None:
    async def story(running: SplitCluster) -> None:
        first = running.simulated.nodes[0]
        first.skew_s = YEAR_S
        await asyncio.sleep(5)
        assert first.replica.clock.find_clock_near(first.clock_ns()) is None
        first.replica.clock.accept_step(first.clock_ns())  # The group's own replicas could all be wrong.
        await asyncio.sleep(10)
        assert await running.send("post ann bob 1 id=first ; post bob cy 1 id=second") == "POSTED, POSTED"
        assert [read_lead_s(node) for node in running.simulated.nodes] == pytest.approx([YEAR_S, 0, 0], abs=20)
        assert re.match(r"the time of group 1 is 36[45] days, .* behind the time of group 0", list_warnings(running)[1])

    play((0, 0, 0), story)


def test_groups_that_are_apart_keep_their_times_and_mark_reads_of_busy_accounts_as_unordered() -> None:
    async def pay(running: SplitCluster) -> None:
        for number in range(200):
            assert await running.send(f"post ann bob 1 id=p{number}") == "POSTED"

    async def read_marks(running: SplitCluster) -> set[bool]:
        request = GetAccountsRequest(ids=[id_of("ann"), id_of("bob")])
        response = await running.simulated.call("GetAccounts", request, GetAccountsResponse, 5)
        assert all(account.HasField("state") for account in response.accounts)
        return {account.read_at.is_unordered for account in response.accounts}

    async def story(running: SplitCluster) -> None:
        assert await read_marks(running) == {False}
        await set_group_apart(running)
        assert all("reads of several groups are unordered" in warning for warning in list_warnings(running))
        payments = asyncio.ensure_future(pay(running))
        while not payments.done():
            assert await read_marks(running) == {True}
        await payments
        leads_s = [read_lead_s(node) for node in running.simulated.nodes[:2]]
        assert leads_s == pytest.approx([YEAR_S, 0], abs=60)

    play((0, 0, 0), story)


@pytest.mark.parametrize("with_accounts", [False, True])
@pytest.mark.parametrize("basis", [BASIS_BOOKED, BASIS_VALUE])
def test_totals_of_groups_that_are_apart_are_complete_and_marked(basis: int, with_accounts: bool) -> None:
    async def read_totals(running: SplitCluster) -> tuple[bool, str, str]:
        request = GetTotalsRequest(basis=basis, with_accounts=with_accounts)
        totals = await running.simulated.call("GetTotals", request, GetTotalsResponse, 5)
        return totals.is_unordered, totals.ledgers[0].debits, totals.ledgers[0].credits

    async def story(running: SplitCluster) -> None:
        assert await running.send("post ann bob 10 id=before") == "POSTED"
        assert await read_totals(running) == (False, "10", "10")
        await set_group_apart(running)
        assert await running.send("post ann bob 100 id=there ; post cy ann 1000 id=back") == "POSTED, POSTED"
        await asyncio.sleep(1)
        assert await read_totals(running) == (True, "1111", "1111")

    play((0, 0, 0), story)


def test_split_balance_fails_at_a_time_that_only_the_routers_clock_has_passed() -> None:
    async def story(running: SplitCluster) -> None:
        await running.send("split ann")
        request = GetBalanceAtRequest(account=id_of("ann"), time=BEGIN_NS)
        with pytest.raises(grpc.aio.AioRpcError, match="correct the wrong clock"):
            await running.simulated.call("GetBalanceAt", request, GetBalanceAtResponse, 5)

    play((-30, -30, -30), story)


async def read_posted_ids(node: Node, request: SubscribeRequest) -> list[bytes]:
    """Return the ids of the posts that a subscription receives from a node within a second."""
    ids = list[bytes]()

    async def write(data: bytes) -> None:
        ids.extend(event.id for event in unpack(SubscribeResponse.FromString(data).packed) if event.kind == Kind.POST)

    publisher = EventPublisher(node.replica, JournalFeed(node.replica), node.group_clients.client)
    with suppress(TimeoutError):
        await asyncio.wait_for(publisher.publish(request, SimpleNamespace(write=write)), 1)
    return ids


@pytest.mark.parametrize(
    ("lag_s", "start"),
    [(0, "cursor"), (8 * 3600, "cursor"), (8 * 3600, "cursor before a jump"), (8 * 3600, "from_time")],
)
def test_subscription_from_a_wall_clock_time_skips_no_event_of_a_group_that_is_behind(lag_s: int, start: str) -> None:
    async def story(running: SplitCluster) -> None:
        node = running.simulated.nodes[0]
        assert await running.send("post ann eve 1 id=old") == "POSTED"
        for other in running.simulated.nodes:
            other.skew_s = lag_s
        await asyncio.sleep(300)
        wall_ns = node.clock_ns() - 10**9
        assert await running.send("post ann eve 1 id=new") == "POSTED"
        await asyncio.sleep(100)
        if start == "cursor before a jump":
            assert node.replica.clock.accept_step(node.clock_ns())
            await asyncio.sleep(30)
        request = SubscribeRequest(begin=[GroupPosition(time=wall_ns)])
        request = SubscribeRequest(from_time=wall_ns) if start == "from_time" else request
        assert await read_posted_ids(node, request) == [id_of("new")]
        with pytest.raises(CallFailed, match="the start time is in the future"):
            await read_posted_ids(node, SubscribeRequest(from_time=node.clock_ns() + 60 * 10**9))

    play((0, 0, 0), story)
