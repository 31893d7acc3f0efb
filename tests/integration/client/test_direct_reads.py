"""Tests that both clients read from a leader what one group can serve, with TLS and enforced roles."""

import asyncio
import inspect
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import pytest_asyncio
from msgspec.structs import replace

from engine.commit_driver import background
from engine.pacing.waits import RoundTime
from engine.reading.streams import ReadStreams
from engine.rpc.tls.certificates import client_name, spiffe_uri
from engine.service.api import direct_reads
from engine.service.api.direct_reads import DirectReads
from engine.service.in_doubt import transaction_waiters
from engine.service.pipeline.leader import Pipeline
from engine.service.reading import account_batches
from engine.telemetry.requests import RequestMetrics, TransferCounters
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import AsyncClient, Client, Consistency, Fault, Flag, NotFound, Transfer
from postingengine.sending import direct, leader_links, stream
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from tests.support.clusters.running_cluster import CALL_S, GROUPS, routing, two_groups
from tests.support.clusters.running_node import running_node
from tests.support.ports import free_address
from tests.support.security.secure_cluster import DAYS, secured, shown_by

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.parametrize("client_type", [Client, AsyncClient])]


@pytest.fixture(autouse=True)
def patient_clients(monkeypatch):
    """Keep a busy machine from looking like an unresponsive leader, and reach the leaders after few requests."""
    set_leader_timeout(monkeypatch, CALL_S)
    monkeypatch.setattr(leader_links, "POSTS_BEFORE_UPGRADE", 2)
    monkeypatch.setattr(leader_links, "LEADERS_PAUSE_FIRST_S", 0.01)


def set_leader_timeout(monkeypatch, timeout_s):
    for module in direct, stream:
        monkeypatch.setattr(module, "LEADER_RESPONSE_S_MAX", timeout_s)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder, metrics = tmp_path_factory.mktemp("cluster"), RequestMetrics(TransferCounters())
    config = two_groups(folder, courier_grace_ms=600_000)
    groups = [replace(group, replicas=(replace(group.replicas[0], callers=free_address()),)) for group in config.groups]
    config = secured(replace(config, groups=tuple(groups)), folder)
    issue_certificates(folder / "certificates", config.cluster_id, build_client_specs(["admin"]), DAYS)
    credentials = shown_by(config, client_name("admin")).credentials
    async with AsyncExitStack() as stack:
        for group in range(GROUPS):
            await stack.enter_async_context(
                running_node(config, group=group, credentials=credentials, caller_figures=metrics)
            )
        cluster = await stack.enter_async_context(routing(config, credentials))
        cluster.bank, cluster.dollars, cluster.unknown, *cluster.wallets = cluster.accounts(0, 20)
        (cluster.abroad,), cluster.metrics = cluster.accounts(1, 1), metrics
        await cluster.node.make_accounts(cluster.bank, cluster.abroad, *cluster.wallets)
        await cluster.node.make_accounts(cluster.dollars, ledger=2)
        admin, shop = (spiffe_uri(config.cluster_id, client_name(name)) for name in ("admin", "shop"))
        grants = [RoleGrant(name=admin, role=role) for role in ("admin", "operate", "read", "post")]
        request = ChangeRolesRequest(grant=[*grants, RoleGrant(name=shop, role="read", ledger=1)], policy="enforced")
        await cluster.node.admin.ChangeRoles(request, timeout=CALL_S)
        await cluster.router._directory.refresh()
        yield cluster


class Caller:
    """A client of either type, which notes the methods that leaders served directly during its last call."""

    def __init__(self, cluster, client):
        self.client, self._counts, self.direct = client, cluster.metrics._outcomes, set()

    async def __call__(self, method, *arguments, **options):
        """Return the result of a method, or its first page."""
        before = Counter(self._counts)
        result = await asyncio.to_thread(getattr(self.client, method), *arguments, **options)
        if inspect.isgenerator(result):
            result = await asyncio.to_thread(next, result)
        elif isinstance(self.client, AsyncClient):
            result = await (anext(result) if inspect.isasyncgen(result) else result)
        self.direct = {rpc for rpc, _ in self._counts - before}
        return result

    async def repeat_until_direct(self, *arguments, **options):
        self.direct = set()
        while not self.direct:
            await self(*arguments, **options)


@asynccontextmanager
async def connect(cluster, client_type, name="admin", **options):
    files = shown_by(cluster.config, client_name(name))._asdict()
    call = Caller(cluster, client_type(cluster.node.address, timeout_s=CALL_S, **files, **options))
    try:
        async with asyncio.timeout(2 * CALL_S):
            yield call
    finally:
        await call("close")


@pytest.mark.quick_cases(1)
async def test_connection_for_posts_carries_chains_and_reads_with_a_routers_results(cluster, client_type):
    wallet = cluster.wallets.pop()
    async with connect(cluster, client_type) as call, connect(cluster, client_type, spread_load=False) as routed:
        await call.repeat_until_direct("post", cluster.bank, wallet, 1, ledger=1)
        legs = await call("post_chain", [Transfer(cluster.bank, wallet, 9, 1), Transfer(wallet, cluster.bank, 2, 1)])
        assert all(leg.posted for leg in legs) and call.direct == {"StreamTransfers"}
        assert (await call("balance", wallet)).posted == (await routed("balance", wallet)).posted
        assert call.direct == {"GetAccounts"}
        assert (await call("transfers", [legs[0].id], account=wallet))[0].moved == 9 and call.direct
        for method, size in ("transfer_pages", {"page_transfers": 2}), ("statement_pages", {"page_entries": 2}):
            cursor = ""
            for _ in range(2):
                page, expected = [await one(method, account=wallet, cursor=cursor, **size) for one in (call, routed)]
                assert (list(page), page.next_cursor) == (list(expected), expected.next_cursor)
                assert call.direct and not routed.direct
                cursor = page.next_cursor
        assert await call("balance", wallet, consistency=Consistency.STALE) and not call.direct
        assert all(await call("balances", [wallet, cluster.abroad])) and not call.direct


async def test_short_chains_need_no_task_and_keep_their_faults_replays_and_amounts(cluster, client_type, monkeypatch):
    bank, wallet, wake_for, leg_counts = cluster.bank, cluster.wallets.pop(), Pipeline.wake_for, []
    monkeypatch.setattr(Pipeline, "wake_for", lambda *a: leg_counts.append(a[1].count) or wake_for(*a))
    async with connect(cluster, client_type) as call:
        await call.repeat_until_direct("post", bank, cluster.dollars, 1, ledger=1)
        await call("post", bank, cluster.dollars, 1, ledger=1, description="A group's first text waits for its key.")
        leg_counts.clear()
        sale = [Transfer(bank, wallet, 9, 1, description="sale"), Transfer(wallet, bank, 2, 1)]
        first, retry = [await call("post_chain", sale) for _ in range(2)]
        assert [leg.posted and not leg.replayed for leg in first] == [leg.replayed for leg in retry] == [True, True]
        sweep = [Transfer(bank, wallet, 1, 1), Transfer(wallet, bank, 50, 1, flags=Flag.BALANCING_DEBIT)]
        assert [leg.moved for leg in await call("post_chain", sweep)] == [1, 8]
        refused = await call("post_chain", [Transfer(bank, wallet, 1, 1), Transfer(bank, cluster.unknown, 1, 1)])
        assert not any(leg.posted for leg in refused)
        with pytest.raises(Fault):
            await call("post_chain", [twice := Transfer(bank, wallet, 1, 1), twice])
        assert all(leg.posted for leg in await call("post_chain", [Transfer(bank, wallet, 1, 1) for _ in range(13)]))
        assert leg_counts == [2] * 4 + [13]
        assert (await call("balance", wallet)).posted == 13
        assert (await call("transfers", [sale[0].id]))[0].transfer.description == "sale"


@pytest.mark.long
async def test_caller_who_may_only_read_one_ledger_reads_directly_within_its_role(cluster, client_type):
    async with connect(cluster, client_type, "shop") as call:
        await call.repeat_until_direct("balance", cluster.bank)
        for method in "balance", "statement_pages", "account_history_pages":
            with pytest.raises(Fault, match="role read"):
                await call(method, cluster.dollars)
        with pytest.raises(NotFound):
            await call("balance", cluster.unknown)
        with pytest.raises(Fault, match="role post") as denial:
            await call("post", cluster.bank, cluster.wallets[0], 1, ledger=1)
        assert not denial.value.outcome_unknown


@pytest.mark.long
async def test_leader_declines_split_accounts_and_reads_that_wait_for_a_routers_step(cluster, client_type, monkeypatch):
    wallet, fees = cluster.wallets.pop(), cluster.wallets.pop()
    await cluster.split(fees)
    monkeypatch.setattr(background, "DELAY_S", 10 * CALL_S)
    monkeypatch.setattr(transaction_waiters, "FIRST_RECOVERY_AGE_NS", 10**12)
    for module in "postingengine.sending.direct", "postingengine.reading":  # Only a decline ends the direct attempt.
        monkeypatch.setattr(f"{module}.ATTEMPT_S_MAX", 10 * CALL_S)
    async with connect(cluster, client_type) as call:
        await call.repeat_until_direct("balance", cluster.bank)
        await cluster.post(cluster.pay(cluster.abroad, fees, 7))
        assert (await call("balance", fees)).posted == 7 and not call.direct
        await cluster.post(cluster.pay(wallet, cluster.abroad, 5))
        assert (await call("balance", wallet)).posted == -5 and not call.direct
        await cluster.post(cluster.pay(wallet, cluster.abroad, 5))
        assert len(await call("transfer_pages", account=wallet)) == 2 and not call.direct


@pytest.mark.long
@pytest.mark.parametrize("is_step_late", [False, True])
async def test_loaded_leader_keeps_a_blocked_read_for_some_rounds(cluster, client_type, monkeypatch, is_step_late):
    wallet = cluster.wallets.pop()
    set_leader_timeout(monkeypatch, 10 * CALL_S)
    monkeypatch.setattr(background, "DELAY_S", 10 * CALL_S if is_step_late else 0.3)
    monkeypatch.setattr(transaction_waiters, "FIRST_RECOVERY_AGE_NS", 10**12)
    monkeypatch.setattr(direct_reads, "BLOCKED_ROUNDS_MAX", 5 if is_step_late else 10_000)
    monkeypatch.setattr(RoundTime, "usual_s", 0.02)
    for module in "postingengine.sending.direct", "postingengine.reading":
        monkeypatch.setattr(f"{module}.ATTEMPT_S_MAX", 10 * CALL_S)
    async with connect(cluster, client_type) as call:
        await call.repeat_until_direct("balance", cluster.bank)
        await cluster.post(cluster.pay(wallet, cluster.abroad, 5))
        assert (await call("balance", wallet)).posted == -5
        assert call.direct == (set() if is_step_late else {"GetAccounts"})


@pytest.mark.long
@pytest.mark.parametrize("is_responsive", [True, False])
async def test_slow_read_stays_with_a_leader_only_while_it_sends_heartbeats(
    cluster, client_type, is_responsive, monkeypatch
):
    set_leader_timeout(monkeypatch, 1.0)
    finish, loop = DirectReads._finish, asyncio.get_running_loop()
    delay_s = 1.3 if is_responsive else CALL_S
    for module in "postingengine.sending.direct", "postingengine.reading":
        monkeypatch.setattr(f"{module}.ATTEMPT_S_MAX", 10 * CALL_S)
    async with connect(cluster, client_type) as call:
        await call.repeat_until_direct("balance", cluster.bank)
        if not is_responsive:
            monkeypatch.setattr(ReadStreams, "send_heartbeats", lambda _: None)
        monkeypatch.setattr(DirectReads, "_finish", lambda *arguments: loop.call_later(delay_s, finish, *arguments))
        await call("balance", cluster.bank)
        assert bool(call.direct) == is_responsive


@pytest.mark.long
async def test_timeout_at_a_leader_counts_as_an_attempt_of_a_slow_read(cluster, client_type, monkeypatch):
    attempt_s, cut_off, run_job = 2.0, [], account_batches.run_shared_job

    async def run_slowly(replica, reads, *arguments):
        if reads[0].deadline_s - asyncio.get_running_loop().time() <= attempt_s:
            cut_off.extend(reads)
            await asyncio.sleep(attempt_s)
        return await run_job(replica, reads, *arguments)

    async with connect(cluster, client_type) as call:
        await call.repeat_until_direct("balance", cluster.bank)
        while client_type is Client and call.client._direct._call is None:
            await call("balances", [cluster.bank, cluster.abroad])
        for module in "sending.direct", "sending.retry", "reading":
            monkeypatch.setattr(f"postingengine.{module}.ATTEMPT_S_MAX", attempt_s)
        monkeypatch.setattr(account_batches, "run_shared_job", run_slowly)
        assert await call("balance", cluster.bank)
    assert len(cut_off) <= (2 if client_type is Client else 1)  # The calling thread makes an attempt of its own.
