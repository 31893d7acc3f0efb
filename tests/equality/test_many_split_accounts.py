"""Tests that split accounts share the cost of their reads, and that idle ones cost no background traffic."""

import asyncio

import pytest

from engine.peer.v1.peer_service_pb2 import ReadBucketsResponse
from engine.service.in_doubt import resolver as in_doubt
from engine.service.recall import needs, waits
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from router.reading.reads import ReadHandlers
from router.split.balance_batches import SHARED_S_MAX
from router.split.maintenance import ROUND_INTERVAL_S
from tests.equality.cluster import ROUTER
from tests.equality.play import id_of, signed
from tests.support.router.split_cluster import Call, SplitCluster, run_scenario

SHOPS = [f"shop{number}" for number in range(6)]
HOMES = {"a": 0, "b": 1, **dict.fromkeys(SHOPS, 0)}
HISTORY = "account a\naccount b\n" + "".join(
    f"account {shop} limit=debits\nsplit {shop}\npost a {shop} {number} id=a{shop}\npost b {shop} 10 id=b{shop}\n"
    for number, shop in enumerate(SHOPS, 1)
)
BALANCES = [11, 12, 13, 14, 15, 16]


def record_responses(cluster: SplitCluster, method: str) -> list[bytes]:
    responses, deliver = [], cluster.simulated.wire.call

    async def call(*arguments):
        response = await deliver(*arguments)
        if Call(*arguments[:4]).is_method(method):
            responses.append(response)
        return response

    cluster.simulated.wire.call = call
    return responses


def start_reads(cluster: SplitCluster, names: list[str]) -> list[asyncio.Task[int]]:
    """Start reads that reach a router's queue in one event loop iteration."""
    router, buckets = cluster.simulated.routers[0], cluster.buckets(ROUTER)
    queue = ReadHandlers(buckets._directory, router.config.limits, buckets).handlers()["GetAccounts"]

    async def read(name: str) -> int:
        data = await queue.call(GetAccountsRequest(ids=[id_of(name)]).SerializeToString(), cluster.deadline_s())
        (account,) = GetAccountsResponse.FromString(data).accounts
        assert account.state.account.id == id_of(name), account.fault
        return signed(account.state.balances.balance)

    return [asyncio.create_task(read(name)) for name in names]


def test_concurrent_reads_share_their_calls_even_if_the_first_caller_leaves() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        responses = record_responses(cluster, "GetAccounts")
        leaving, *reads = start_reads(cluster, [SHOPS[0], *SHOPS * 10])

        async def leave() -> None:
            leaving.cancel()

        cluster.before(lambda call: call.is_method("GetAccounts"), leave)
        assert await asyncio.gather(*reads) == BALANCES * 10
        assert len(responses) == 2 * (len(SHOPS) + 1)  # Each group gets one request per account, and one snapshot.

    run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_shared_read_never_shows_a_payment_without_the_earlier_payment_in_another_group() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        async def pay_twice() -> None:
            await asyncio.sleep(0.05)
            assert await cluster.send("post a shop0 100 id=first") == "POSTED"
            assert await cluster.send("post b shop0 1000 id=second") == "POSTED"

        address = cluster.simulated.nodes[1].address
        cluster.before(lambda call: call.is_method("GetAccounts") and call.address == address, pay_twice)
        assert await asyncio.gather(*start_reads(cluster, ["shop0"] * 2)) == [1111] * 2

    run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_stalled_account_delays_no_other_read_and_is_then_read_alone() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        cluster.before(
            lambda call: call.is_method("GetAccounts") and id_of("shop0") in call.request, lambda: asyncio.sleep(60)
        )
        reads = start_reads(cluster, SHOPS)
        _, pending = await asyncio.wait(reads, timeout=SHARED_S_MAX / 2)
        assert pending == {reads[0]}
        assert await asyncio.gather(*reads) == BALANCES

    run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_maintenance_lists_no_idle_buckets_even_after_a_group_is_added() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        await cluster.simulated.grow()
        await cluster.buckets().refresh()
        responses = record_responses(cluster, "ReadBuckets")
        await asyncio.sleep(2 * ROUND_INTERVAL_S)
        pages = [ReadBucketsResponse.FromString(response) for response in responses]
        assert len({page.digests for page in pages if page.digests}) == 1
        assert not any(page.buckets for page in pages if not page.digests)

    run_scenario(HOMES, HISTORY, scenario, grows=(0,))


@pytest.mark.long
def test_batch_that_draws_on_more_buckets_than_one_recall_covers_is_funded_in_parts(monkeypatch) -> None:
    sizes, retry = [], waits.RecallWait.retry
    monkeypatch.setattr(waits.RecallWait, "retry", lambda *call: sizes.append(len(call[1])) or retry(*call))
    for module in (needs, in_doubt):
        monkeypatch.setattr(module, "RECALL_ACCOUNTS_MAX", 2)

    async def scenario(cluster: SplitCluster) -> None:
        response = await cluster.send(" ; ".join(f"post {shop} b 14 id=out{shop}" for shop in SHOPS))
        assert response.split(", ") == ["INSUFFICIENT_FUNDS"] * 3 + ["POSTED"] * 3
        assert max(sizes) == 2

    run_scenario(HOMES, HISTORY, scenario)
