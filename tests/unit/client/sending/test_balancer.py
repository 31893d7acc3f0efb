"""Tests that clients spread their calls over routers, and only over servers that accept spread load."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count, product

import pytest
from grpc_health.v1 import health, health_pb2_grpc

from engine.rpc import faults
from postingengine import AsyncClient, Client, Transfer
from postingengine.common.wire import PROCESS_KEY
from postingengine.sending import balancer, direct
from router.posting.background_work import STILL_IN_PROGRESS
from tests.support.clients.fake_server import Served, until
from tests.support.clients.fakes import FakePosting, ServingStreams
from tests.support.ports import free_address

A, B = bytes([1]) * 16, bytes([2]) * 16
WAIT_S_MAX = 30.0
PROCESS_IDS = count()


@pytest.fixture(autouse=True)
def distances(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """Replace the measured round trips, which depend on load, with those in the returned dictionary, or with 1 ms."""
    seconds_by_address, record = dict[str, float](), balancer.RouterDistances.record
    monkeypatch.setattr(
        balancer.RouterDistances,
        "record",
        lambda self, address, _: record(self, address, seconds_by_address.get(address, 0.001)),
    )
    return seconds_by_address


def identity(cluster: str = "ours") -> tuple[tuple[str, str], ...]:
    return ((PROCESS_KEY, f"{cluster} 1 {next(PROCESS_IDS)}"),)


class IdentifiedHealth(health.aio.HealthServicer):
    """Sends a router's identity in the headers of each health check."""

    def __init__(self, metadata: tuple[tuple[str, str], ...]) -> None:
        super().__init__()
        self._metadata = metadata

    async def Check(self, request, context):  # noqa: N802
        await context.send_initial_metadata(self._metadata)
        return await super().Check(request, context)


@asynccontextmanager
async def router(metadata: tuple[tuple[str, str], ...]) -> AsyncIterator[tuple[str, FakePosting]]:
    server = ServingStreams(fake := FakePosting(), tells=metadata)
    health_pb2_grpc.add_HealthServicer_to_server(IdentifiedHealth(metadata), server.server)
    async with server:
        yield server.address, fake


async def post_concurrently(client: AsyncClient, calls: int = 4) -> None:
    for results in await asyncio.gather(*(client.post_batch([Transfer(A, B, 1, 1)]) for _ in range(calls))):
        assert results.results()[0].posted


async def post_until(client: AsyncClient, condition: Callable[[], object], calls: int = 4) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while not condition():
            await post_concurrently(client, calls)


async def test_client_balances_concurrent_calls_over_its_clusters_routers_and_skips_other_servers() -> None:
    async with (
        router(identity()) as (first, first_fake),
        router(()) as (node, node_fake),
        router(identity("theirs")) as (foreign, foreign_fake),
        router(identity()) as (last, last_fake),
        AsyncClient([first, node, free_address(), foreign, last]) as client,
    ):
        await post_until(client, lambda: min(len(first_fake.batches), len(last_fake.batches)) > 100)
    assert not node_fake.batches and not foreign_fake.batches
    assert set(first_fake.attempts + last_fake.attempts) == {1}, "a call was sent to the address that is down"


@pytest.mark.long
async def test_client_with_load_balancing_disabled_uses_only_the_first_router() -> None:
    async with (
        router(identity()) as (first, first_fake),
        router(identity()) as (second, second_fake),
        AsyncClient([first, second], spread_load=False) as client,
    ):
        await post_until(client, lambda: len(first_fake.batches) > 300)
    assert not second_fake.batches


async def test_sequential_client_switches_to_the_router_that_its_load_balancer_selects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        router(identity()) as (first, first_fake),
        router(identity()) as (second, second_fake),
        AsyncClient([first, second]) as client,
    ):
        healthy = client._get_loop_state().endpoints._near
        monkeypatch.setattr(balancer, "pick_index", lambda _: [endpoint.address for endpoint in healthy].index(second))
        await post_until(client, lambda: second_fake.batches, calls=1)
        calls_before = len(first_fake.batches)
        await post_until(client, lambda: len(second_fake.batches) > 50, calls=1)
        assert len(first_fake.batches) == calls_before


@pytest.mark.long
async def test_a_router_that_cannot_reach_a_group_is_avoided_and_later_used_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(balancer, "AVOID_FIRST_S", 0.2)
    async with (
        router(identity()) as (first, first_fake),
        router(identity()) as (second, second_fake),
        AsyncClient([first, second]) as client,
    ):
        await post_until(client, lambda: second_fake.batches)
        failing = first_fake if client._get_loop_state().endpoints.current.address == first else second_fake
        transfer = Transfer(A, B, 1, 1, id=bytes([7]) * 16)
        failing.item_faults[bytes([7]) * 16] = deque([faults.outcome_unknown("no leader")] * 1000)
        assert (await client.post_transfer(transfer)).posted
        calls_before = len(failing.batches)
        await post_until(client, lambda: len(failing.batches) > calls_before + 20)


@pytest.mark.parametrize(("cluster", "moves"), [("ours", True), ("theirs", False)])
def test_sync_client_rebalances_single_posts_only_to_a_router_of_the_same_cluster(
    monkeypatch: pytest.MonkeyPatch, cluster: str, moves: bool
) -> None:
    monkeypatch.setattr(direct, "pick_index", lambda count: count - 1)
    with (
        Served(identity()) as first,
        Served(identity(cluster)) as second,
        Client([first.address, second.address]) as client,
    ):
        until(lambda: client.post(A, B, 1, ledger=1) and second.fake.streams_opened and not client._direct._next_stream)
        for _ in range(20):
            assert client.post(A, B, 1, ledger=1).posted
        assert len(second.fake.batches) == (20 if moves else 0)
        assert client._running_loop is None, "a post left the caller's thread"


async def test_client_prefers_low_latency_routers_and_uses_a_distant_one_only_if_they_fail(distances) -> None:
    async with router(identity()) as (far, far_fake), AsyncExitStack() as region:
        near_routers = dict([await region.enter_async_context(router(identity())) for _ in range(2)])
        distances[far] = 0.03
        async with AsyncClient([far, *near_routers]) as client:
            await post_until(client, lambda: client._get_loop_state().endpoints.current.address != far)
            far_count = len(far_fake.batches)
            await post_until(client, lambda: all(len(fake.batches) > 30 for fake in near_routers.values()))
            assert len(far_fake.batches) == far_count
            await region.aclose()
            await post_concurrently(client)
            assert len(far_fake.batches) > far_count


@pytest.mark.parametrize(
    ("first_s", "second_s", "moves"), [(0.001, 0.03, False), (0.03, 0.07, False), (0.07, 0.03, True)]
)
def test_sync_client_sends_single_posts_to_the_lowest_latency_router(
    monkeypatch, distances, first_s, second_s, moves
) -> None:
    monkeypatch.setattr(direct, "pick_index", lambda count: 0 if moves else count - 1)
    with Served(identity()) as first, Served(identity()) as second, Client([first.address, second.address]) as client:
        distances.update({first.address: first_s, second.address: second_s})
        until(lambda: client.post(A, B, 1, ledger=1) and second.fake.streams_opened and not client._direct._next_stream)
        assert client.post(A, B, 1, ledger=1).posted
        assert bool(second.fake.batches) is moves


@pytest.mark.parametrize("spread_load", [True, False])
def test_client_fails_over_after_one_attempt_if_a_router_reports_that_it_is_partitioned(spread_load) -> None:
    transfer_id, fault = bytes([7]) * 16, faults.Fault(faults.UNAVAILABLE, faults.Reason.ROUTER_CUT_OFF, "cut off")
    with (
        Served(identity()) as first,
        Served(identity()) as second,
        Client([first.address, second.address], spread_load=spread_load) as client,
    ):
        first.fake.item_faults[transfer_id] = deque([fault] * 1000)
        assert client.post_transfer(Transfer(A, B, 1, 1, id=transfer_id)).posted
        assert client.post(A, B, 1, ledger=1).posted
        assert (len(first.fake.batches), len(second.fake.batches)) == (1, 2)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_transfer_that_is_still_in_progress_is_retried_at_the_same_router(is_batch) -> None:
    async with (
        router(identity()) as (first, first_fake),
        router(identity()) as (second, second_fake),
        AsyncClient([first, second]) as client,
    ):
        await post_until(client, lambda: second_fake.batches)
        transfers = [Transfer(A, B, 1, 1, id=bytes([7, number]) * 8) for number in range(1, 9)]
        for fake, transfer in product((first_fake, second_fake), transfers):
            fake.item_faults[transfer.id] = deque([STILL_IN_PROGRESS] * 3)
        posts = []
        for transfer in transfers:  # Calls that overlap go to both routers.
            posts.append(
                asyncio.ensure_future(client.post_batch([transfer]) if is_batch else client.post_transfer(transfer))
            )
            await asyncio.sleep(0)
        await asyncio.gather(*posts)
    for transfer in transfers:
        assert sorted(len(fake.item_faults[transfer.id]) for fake in (first_fake, second_fake)) == [0, 3]
