"""Tests batched reads from the Python clients to the leaders of two groups, with TLS and enforced roles."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio
from msgspec.structs import replace

from engine.commit_driver.background import BackgroundCommits
from engine.rpc.groups.read_sender import ReadSender
from engine.rpc.tls.certificates import client_name, spiffe_uri
from engine.service.consistent_reads import ConsistentReader
from engine.service.in_doubt import transaction_waiters
from engine.service.reading import accounts
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import Account, AsyncClient, Client, Consistency, Fault, NotFound
from postingengine.common.read_frames import SHARES_CONNECTIONS
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.read_batcher import ReadBatcher
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from tests.support.clusters.running_cluster import CALL_S, running, two_groups, until
from tests.support.clusters.running_node import identity
from tests.support.security.secure_cluster import DAYS, secured, shop, shown_by

pytestmark = pytest.mark.asyncio(loop_scope="module")
DOLLARS, UNKNOWN = identity(50_000), identity(50_001)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    config = secured(two_groups(folder, courier_grace_ms=60_000), folder)
    issue_certificates(folder / "certificates", config.cluster_id, build_client_specs(["admin"]), DAYS)
    async with running(config, shown_by(config, client_name("admin")).credentials) as cluster:
        (cluster.bank, *first), (cluster.payee, *second) = cluster.accounts(0, 21), cluster.accounts(1, 21)
        cluster.wallets = first + second
        await cluster.node.make_accounts(cluster.bank, cluster.payee, *cluster.wallets)
        await cluster.node.make_accounts(DOLLARS, ledger=2)
        await cluster.post(*(cluster.pay(cluster.bank, wallet, n) for n, wallet in enumerate(cluster.wallets, 1)))
        admin = spiffe_uri(config.cluster_id, client_name("admin"))
        grants = [RoleGrant(name=admin, role=role) for role in ("admin", "read", "post", "accounts")]
        await change_roles(cluster, grant=[*grants, shop_grant(cluster, 1)], policy="enforced")
        yield cluster


def shop_grant(cluster, ledger):
    return RoleGrant(name=spiffe_uri(cluster.config.cluster_id, client_name("shop")), role="read", ledger=ledger)


async def change_roles(cluster, **changes):
    await cluster.node.admin.ChangeRoles(ChangeRolesRequest(**changes), timeout=CALL_S)
    await cluster.router._directory.refresh()


@asynccontextmanager
async def streaming_client(cluster, name="admin", transport="binary"):
    """Yield a client after its reads have moved to a stream."""
    files = shown_by(cluster.config, client_name(name))
    options = files._asdict() if transport == "binary" else {"credentials": files.credentials}
    async with AsyncClient(cluster.node.address, timeout_s=CALL_S, **options) as client, asyncio.timeout(CALL_S):
        endpoint, groups = client._get_loop_state().endpoints.current, cluster.router._directory.clients.values()
        while not (
            endpoint.read_stream and endpoint.read_stream.is_ready and all(g.can_send_frames(()) for g in groups)
        ):
            await client.balance(cluster.bank)
        while transport == "binary" and endpoint.read_stream.choose_reads(None) is endpoint.read_stream.reads:
            await asyncio.sleep(0.01)
        assert (endpoint.read_stream._upgrader is not None) == (transport == "binary")
        yield client


@pytest.mark.parametrize("transport", ["binary", "grpc"])
@pytest.mark.parametrize("name", ["admin", "shop"])
async def test_concurrent_reads_share_leadership_checks_and_get_their_own_results(
    cluster, monkeypatch, name, transport
):
    confirmations, barrier = [], ConsistentReader.barrier
    async with streaming_client(cluster, name, transport) as client:
        monkeypatch.setattr(ConsistentReader, "barrier", lambda reader: confirmations.append(1) or barrier(reader))
        monkeypatch.delattr(Endpoint, "call")
        reads = map(client.balance, (UNKNOWN, DOLLARS, *cluster.wallets))
        unknown, dollars, *balances = await asyncio.gather(*reads, return_exceptions=True)
    assert [balance.posted for balance in balances] == list(range(1, 41))
    assert isinstance(unknown, NotFound)
    assert dollars.posted == 0 if name == "admin" else dollars.reason == "ROLE_MISSING"
    assert 2 <= len(confirmations) <= 10


@pytest.mark.parametrize(("caller_calls_max", "frame_sizes"), [(400, [32] * 4), (4000, [64] * 4)])
async def test_frames_and_concurrent_reads_grow_with_the_groups_within_the_callers_limit(
    cluster, monkeypatch, caller_calls_max, frame_sizes
):
    limits, sizes = replace(cluster.config.limits, caller_calls_max=caller_calls_max), []
    build = ReadBatcher._build_frame
    monkeypatch.setattr(cluster.router._directory, "config", replace(cluster.config, limits=limits))
    async with streaming_client(cluster) as client:
        monkeypatch.setattr(ReadBatcher, "_build_frame", lambda *call: sizes.append(len(call[2])) or build(*call))
        reads = asyncio.gather(*(client.balance(cluster.bank) for _ in range(320)))
        await asyncio.sleep(0)
        assert sizes == frame_sizes
        await reads


@pytest.mark.parametrize(("offer", "connection_count"), [(SHARES_CONNECTIONS, 1), ("1", 2)])
async def test_reads_use_the_connection_for_posts_unless_the_router_is_too_old(
    cluster, monkeypatch, offer, connection_count
):
    monkeypatch.setattr("router.server.SHARES_CONNECTIONS", offer)
    files, links = shown_by(cluster.config, client_name("admin"))._asdict(), cluster.router._links.links
    await until(lambda: not links, "earlier clients have disconnected")
    async with AsyncClient(cluster.node.address, timeout_s=CALL_S, **files) as client, asyncio.timeout(CALL_S):
        while not links:
            assert (await client.post(cluster.bank, cluster.payee, 1, ledger=1)).posted
        while sum(len(link.tasks) for link in links) < 2:
            assert (await client.balance(cluster.wallets[2], consistency=Consistency.STALE)).posted == 3
        assert len(links) == connection_count


async def test_a_revoked_role_applies_to_the_next_read_of_an_open_stream(cluster):
    await change_roles(cluster, grant=[shop_grant(cluster, 0)])
    async with streaming_client(cluster, "shop") as client:
        assert (await client.balance(DOLLARS)).posted == 0
        await change_roles(cluster, revoke=[shop_grant(cluster, 0)])
        await change_roles(cluster, grant=[shop_grant(cluster, 1)])
        with pytest.raises(Fault, match="role read"):
            await client.balance(DOLLARS)


async def test_balance_reads_no_texts_and_an_account_in_the_same_batch_keeps_them(cluster, monkeypatch):
    loads, load_texts, described = [], accounts._load_texts, identity(50_002)
    monkeypatch.setattr(accounts, "_load_texts", lambda *arguments: loads.append(1) or load_texts(*arguments))
    async with streaming_client(cluster) as client:
        (await client.create_accounts([Account(described, 1, description="Savings")])).results()
        loads.clear()
        assert ((await client.balance(described)).posted, loads) == (0, [])
        _, account = await asyncio.gather(client.balance(described), client.account(described))
        assert account.description == "Savings"


async def test_read_blocked_on_a_cross_group_commit_expedites_it_and_delays_no_other_read(cluster, monkeypatch):
    held_commits, hurries = [], []
    monkeypatch.setattr(BackgroundCommits, "schedule", lambda _, group, item, rows: held_commits.append((group, item)))
    monkeypatch.setattr(transaction_waiters, "FIRST_RECOVERY_AGE_NS", 10**12)
    monkeypatch.setattr(cluster.router._posting.background, "hurry", hurries.append)
    async with streaming_client(cluster) as client:
        before = [balance.posted for balance in await client.balances([cluster.bank, cluster.payee])]
        assert await cluster.post(cluster.pay(cluster.bank, cluster.payee, 5)) == [1]
        both_sides = asyncio.gather(client.balance(cluster.bank), client.balance(cluster.payee))
        stale_reads = (client.balance(side, consistency=Consistency.STALE) for side in (cluster.bank, cluster.payee))
        await asyncio.gather(*map(client.balance, cluster.wallets), *stale_reads)
        await until(lambda: hurries, "the leader reports the wait")
        assert not both_sides.done()
        for group, item in held_commits:
            cluster.router._posting.lanes[group].put(item)
        assert [balance.posted for balance in await both_sides] == [before[0] - 5, before[1] + 5]


async def test_streamed_reads_survive_losing_the_client_to_router_and_router_to_leader_connections(
    cluster, monkeypatch
):
    send = ReadSender._send

    async def disconnect_and_send(sender, method, reads):
        monkeypatch.undo()
        for connection in (*cluster.router._links.links, *sender._carrier._links._links.values()):
            asyncio.get_running_loop().call_soon(connection.abort)
        await send(sender, method, reads)

    async with streaming_client(cluster) as client:
        stream, queues = (
            client._get_loop_state().endpoints.current.read_stream._upgrader._active,
            cluster.router._directory.client(0).reads._queues,
        )
        monkeypatch.setattr(ReadSender, "_send", disconnect_and_send)
        queues.clear()
        reads = asyncio.gather(*map(client.balance, cluster.wallets))
        await until(lambda: not stream.is_ready, "the stream is lost")
        queues.clear()
        assert [balance.posted for balance in await reads] == list(range(1, 41))
    await until(lambda: cluster.router._calls.running == 0, "no read is counted as running")


async def test_sync_client_reads_over_an_open_stream_without_using_its_background_thread(cluster):
    def read():
        with Client(cluster.node.address, timeout_s=CALL_S, **shop(cluster.config)._asdict()) as client:
            for _ in range(5000):
                client.balance(cluster.bank)
                if client._direct._call is not None:
                    break
            client._call = None
            with pytest.raises(Fault, match="role read"):
                client.balance(DOLLARS)
            return client.balance(cluster.wallets[2]).posted, len(list(client.statement(cluster.wallets[2])))

    assert await asyncio.to_thread(read) == (3, 1)
