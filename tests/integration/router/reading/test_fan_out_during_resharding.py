"""Tests that reads across all groups neither repeat nor omit data during resharding."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import msgspec
import pytest

from engine.config import RouterConfig
from engine.service.pipeline import cross_group_pause
from postingengine.v1.admin_service_pb2 import AddLedgerRequest, AuditRequest, DescribeClusterRequest
from postingengine.v1.event_pb2 import SubscribeRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from router import directory
from router.admin.cluster_status import ClusterStatusReader
from router.admin.replicas import PlacementSummary, now_s
from router.admin.settings import ClusterSettingsHandlers
from router.reading.fan_out import CallerContext
from router.server import Router
from tests.support.clusters.joining_group import has_joined, joining
from tests.support.clusters.running_cluster import Running, routing, two_groups
from tests.support.clusters.running_node import WAIT_S_MAX, Node, channel_to, identity, running_node, transfer
from tests.support.ports import free_address

ACCOUNTS, PAGE = 64, 20
ROUNDS_AFTER = 5
REFERENCE = b"invoice-00000042"
IDS = [identity(number) for number in range(1, ACCOUNTS + 1)]
PAID = [identity(1000 + number) for number in range(ACCOUNTS)]


@asynccontextmanager
async def before_joining(tmp_path: Path) -> AsyncIterator[Running]:
    """A group with accounts and transfers, half of which a second one is to take over."""
    config = two_groups(tmp_path)
    new = msgspec.structs.replace(config.groups[1], splits=0)
    config = msgspec.structs.replace(config, groups=(config.groups[0], new))
    async with running_node(config), routing(config) as cluster:
        await cluster.node.make_accounts(*IDS)
        pairs = zip(IDS, reversed(IDS), strict=True)
        await cluster.node.post(*(transfer(1000 + at, *pair, reference=REFERENCE) for at, pair in enumerate(pairs)))
        yield cluster


async def accounts_audited(cluster: Running) -> int:
    answer = await cluster.node.admin.Audit(AuditRequest(return_partial_success=True), timeout=WAIT_S_MAX)
    assert not answer.unreachable, "a group that has no accounts yet lacks nowhere"
    return sum(one.accounts for group in answer.groups for one in group.trial_balances)


async def accounts_listed(cluster: Running) -> int:
    answer = await cluster.node.posting.ListAccounts(ListAccountsRequest(), timeout=WAIT_S_MAX)
    assert {one.state.account.id for one in answer.accounts} == set(IDS)
    return len(answer.accounts)


async def transfers_listed(cluster: Running) -> int:
    request = ListTransfersRequest(reference=REFERENCE)
    return len((await cluster.node.posting.ListTransfers(request, timeout=WAIT_S_MAX)).transfers)


async def transfers_read(cluster: Running) -> int:
    answer = await cluster.node.posting.GetTransfers(GetTransfersRequest(ids=PAID), timeout=WAIT_S_MAX)
    return sum(one.HasField("stored") for one in answer.transfers)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("count", [accounts_audited, accounts_listed, transfers_listed, transfers_read])
async def test_cluster_wide_reads_count_each_item_once_during_resharding(
    tmp_path: Path, count: Callable[[Running], Awaitable[int]]
) -> None:
    async with before_joining(tmp_path) as cluster, joining(cluster.config):
        left = ROUNDS_AFTER
        while left:
            left -= await has_joined(cluster)
            assert await asyncio.gather(*(count(cluster) for _ in range(4))) == [ACCOUNTS] * 4


@pytest.mark.long
@pytest.mark.money
async def test_settings_change_is_refused_if_its_sender_missed_the_new_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new group would lack a ledger that all others use."""
    monkeypatch.setattr(cross_group_pause, "SETTINGS_FREEZE_S", 0.0)
    request = AddLedgerRequest(code="GBP", scale=2)
    async with before_joining(tmp_path) as cluster, joining(cluster.config):
        while not await has_joined(cluster):
            pass
        directory = cluster.router._directory
        survey = ClusterStatusReader(directory.clients, directory.replicas)
        before = ClusterSettingsHandlers(survey, cluster.config, lambda: PlacementSummary(1, frozenset({0})))
        refused = await before.AddLedger(request, CallerContext(now_s() + WAIT_S_MAX))
        assert [(one.group, "just been added" in one.fault.message) for one in refused.unreachable] == [(0, True)]
        added = await cluster.node.admin.AddLedger(request, timeout=WAIT_S_MAX)
        assert (added.in_use, list(added.unreachable)) == (True, [])


@pytest.mark.long
async def test_pagination_continues_across_a_cutover_without_gaps_or_duplicates(tmp_path: Path) -> None:
    requests = [
        ("ListAccounts", ListAccountsRequest(page_size=PAGE)),
        ("ListTransfers", ListTransfersRequest(page_size=PAGE, reference=REFERENCE)),
        ("ListTransfers", ListTransfersRequest(page_size=PAGE, reference=REFERENCE, newest_first=True)),
        *(("ListTransfers", ListTransfersRequest(page_size=1, account=one)) for one in IDS[:8]),
    ]
    async with before_joining(tmp_path) as cluster:
        found: list[list[bytes]] = [[] for _ in requests]

        async def next_page(at: int) -> bool:
            rpc, request = requests[at]
            answer = await getattr(cluster.node.posting, rpc)(request, timeout=WAIT_S_MAX)
            listed = answer.accounts if rpc == "ListAccounts" else answer.transfers
            found[at] += [one.state.account.id if rpc == "ListAccounts" else one.transfer.id for one in listed]
            request.page_token = answer.next_page_token
            return bool(request.page_token)

        assert all([await next_page(at) for at in range(len(requests))])
        async with joining(cluster.config):
            while not await has_joined(cluster):
                pass
            for at in range(len(requests)):
                while await next_page(at):
                    pass
    assert [len(one) for one in found] == [ACCOUNTS] * 3 + [2] * 8
    assert [len(set(one)) for one in found] == [ACCOUNTS] * 3 + [2] * 8


async def followed_from_now_on(node: Node) -> dict[int, int]:
    """By group, the position at which events begin."""
    call = node.posting.Subscribe(SubscribeRequest())
    first = await asyncio.wait_for(call.read(), WAIT_S_MAX)
    call.cancel()
    return {one.group: one.position for one in first.next}


@pytest.mark.long
async def test_new_subscription_includes_a_group_the_router_had_not_yet_discovered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`relay --once` and `events` end where all groups are told up to this moment."""
    monkeypatch.setattr(directory, "PLACEMENT_REFRESH_S", 3600.0)
    async with before_joining(tmp_path) as cluster, joining(cluster.config):
        while not await has_joined(cluster):
            pass
        assert cluster.router._directory.groups == [0]
        assert (await followed_from_now_on(cluster.node)).keys() == {0, 1}


@pytest.mark.long
async def test_subscription_from_now_on_a_just_started_router_skips_past_events(
    tmp_path: Path,
) -> None:
    async with before_joining(tmp_path) as cluster, joining(cluster.config):
        while not await has_joined(cluster):
            pass
        section = RouterConfig(grpc=free_address())
        router, is_wanted = Router(cluster.config, section), asyncio.Event()
        knows, heard, refresh = router._directory, router._directory.wait_until_loaded, router._directory.refresh

        async def when_wanted() -> None:
            await is_wanted.wait()
            await refresh()

        async def wanted(deadline_s: float) -> None:
            is_wanted.set()
            await heard(deadline_s)

        knows.wait_until_loaded, knows.refresh = wanted, when_wanted  # type: ignore[method-assign]
        await router.start()
        try:
            async with channel_to(section.grpc) as channel:
                begins = await followed_from_now_on(Node(section.grpc, channel))
        finally:
            is_wanted.set()
            await router.stop()
        assert begins.keys() == {0, 1}
        assert begins[1] > ACCOUNTS


@pytest.mark.long
async def test_router_reports_an_error_if_its_config_is_missing_the_new_group(tmp_path: Path) -> None:
    """Half of a list would look whole, and so would events."""
    async with before_joining(tmp_path) as cluster, joining(cluster.config):
        old = msgspec.structs.replace(
            cluster.config, groups=cluster.config.groups[:1], routers=(RouterConfig(grpc=free_address()),)
        )
        async with routing(old) as other:
            follower = other.node.posting.Subscribe(SubscribeRequest(from_time=0))
            await asyncio.wait_for(follower.read(), WAIT_S_MAX)
            while not await has_joined(cluster):
                pass
            with pytest.raises(grpc.aio.AioRpcError, match="is missing group 1"):
                async with asyncio.timeout(WAIT_S_MAX):
                    while True:
                        await follower.read()
            told = await other.node.admin.DescribeCluster(DescribeClusterRequest(), timeout=WAIT_S_MAX)
            assert [(one.group, "is missing group 1" in one.fault.message) for one in told.unreachable] == [(1, True)]
            for listed in (accounts_listed, transfers_listed):
                with pytest.raises(grpc.aio.AioRpcError, match="is missing group 1"):
                    await listed(other)
