"""Tests that single posts go directly to a responsive leader and otherwise fall back to a router."""

import asyncio
import threading
import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from engine.rpc import faults
from engine.rpc.faults import Reason
from engine.rpc.grpc.server import wrap_stream_handler
from engine.rpc.tcp_transport.caller_connections import (
    ClientTransportServer,
    build_transport_metadata,
)
from postingengine import AsyncClient, Client, Fault, Transfer, new_id
from postingengine.sending import direct
from postingengine.sending.connection_policy import POSTS_BEFORE_UPGRADE
from postingengine.sending.leader_links import LEADERS_STEADY_S, SearchSchedule
from postingengine.sending.link import BinaryConnection
from postingengine.sending.routes import ONLY_GROUP, Routes
from tests.support.clients.fake_server import WAIT_S_MAX, Served, until
from tests.support.ports import free_address

A, B = bytes([1]) * 16, bytes([2]) * 16
CLUSTER = "0a" * 16


class There:
    """A fake router with a port for links, and two replicas of which the second one leads."""

    def __init__(self, served: Served, router: str, replicas: list[str]) -> None:
        self.served, self.fake = served, served.fake
        self.leads = True
        handler = grpc.stream_stream_rpc_method_handler(wrap_stream_handler(served.server.StreamTransfers))
        self.router = ClientTransportServer(router, CLUSTER, handler, None)
        self.follower = ClientTransportServer(replicas[0], CLUSTER, handler, None, lambda: False)
        self.leader = ClientTransportServer(replicas[1], CLUSTER, handler, None, lambda: self.leads)

    @property
    def links(self) -> tuple[ClientTransportServer, ...]:
        return self.router, self.follower, self.leader

    def step_down(self) -> None:
        """Let callers go, as a leader does that leads no longer."""
        self.leads = False
        self.served.call(self.leader.drain)
        until(lambda: not self.leader.links)


@pytest.fixture
def there() -> Iterator[There]:
    router, replicas = free_address(), [free_address(), free_address()]
    with Served(build_transport_metadata(router, CLUSTER, replicas)) as served:
        made = There(served, router, replicas)
        for one in made.links:
            served.run(one.start())
        try:
            yield made
        finally:
            for one in made.links:
                served.run(one.stop(0))


def post(client: Client, **options: Any) -> None:
    assert client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX, **options).posted


def way_of(client: Client) -> str:
    if client._direct._leaders.links:
        return "leader"
    return "router" if isinstance(client._direct._call, BinaryConnection) else "stream"


def post_until(client: Client, way: str) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while way_of(client) != way:
        assert time.monotonic() < deadline_s, way_of(client)
        post(client)


@pytest.mark.parametrize("spread_load", [True, False])
def test_single_posts_go_directly_to_the_leader_and_are_sent_once(there: There, spread_load: bool) -> None:
    with Client(there.served.address, spread_load=spread_load) as client:
        post_until(client, "leader")
        client._direct._disconnect_router()
        ids = [new_id() for _ in range(10)]
        assert [client.post(A, B, 5, ledger=1, id=id).id for id in ids] == ids
        assert all(result.posted for result in client.post_chain([Transfer(A, B, 5, ledger=1) for _ in range(2)]))
        assert client._direct._call is None  # No post needed the router.
        assert (len(there.leader.links), len(there.follower.links)) == (1, 0)
        assert client._running_loop is None and set(there.fake.attempts) == {1}
    until(lambda: not there.leader.links)


def test_posts_use_the_router_until_a_new_leader_is_found(there: There, monkeypatch: pytest.MonkeyPatch) -> None:
    there.leads = False
    monkeypatch.setattr("postingengine.sending.leader_links.LEADERS_PAUSE_FIRST_S", 10 * WAIT_S_MAX)
    with Client(there.served.address) as client:
        post_until(client, "router")
        leaders = client._direct._leaders
        until(lambda: post(client) or leaders._schedules[ONLY_GROUP].has_failed)
        for _ in range(2 * POSTS_BEFORE_UPGRADE):
            post(client)
        assert way_of(client) == "router" and leaders._search is None  # The search is not repeated at once.
        there.leads = True
        leaders._schedules[ONLY_GROUP].resume_s = 0.0
        post_until(client, "leader")
        assert set(there.fake.attempts) == {1}


def test_leader_step_down_moves_posts_to_the_router_without_resending(there: There) -> None:
    with Client(there.served.address) as client:
        post_until(client, "leader")
        there.step_down()
        time.sleep(2 * direct.POLL_AFTER_IDLE_S)
        post(client)
        assert way_of(client) != "leader"
        post_until(client, "router")
        assert set(there.fake.attempts) == {1}


def test_post_falls_back_to_the_router_if_the_leader_is_unresponsive(
    there: There, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "ATTEMPT_S_MAX", WAIT_S_MAX)
    with Client(there.served.address) as client:
        post_until(client, "leader")

        async def frozen() -> None:
            there.fake.gate = None  # of the next post
            await asyncio.Event().wait()

        there.fake.gate = frozen
        payment, posted = new_id(), len(there.fake.stored)
        post(client, id=payment)
        assert len(there.fake.stored) == posted + 1 and there.fake.attempts[-1] == 2
        assert way_of(client) != "leader"
        until(client._direct.try_acquire)
        client._direct.release()
        post_until(client, "router")  # the leader is left alone for a while


def test_not_leader_fault_closes_the_leader_connection(there: There) -> None:
    with Client(there.served.address) as client:
        post_until(client, "leader")
        there.fake.call_faults.append(faults.unavailable(Reason.NOT_LEADER, "this replica does not lead"))
        post(client)
        until(lambda: not there.leader.links)
        assert way_of(client) != "leader"


def used_by(client: AsyncClient) -> str:
    assert client._loop_state is not None
    stream = client._loop_state.endpoints.current.stream
    if stream is None:
        return "stream"
    if any(leader_stream.is_ready for leader_stream in stream.leaders.links.values()):
        return "leader"
    return "router" if stream._upgrader._active and stream._upgrader._active.is_ready else "stream"


async def post_at_once(client: AsyncClient, count: int) -> None:
    results = await asyncio.gather(*(client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX) for _ in range(count)))
    assert all(result.posted for result in results)


async def post_until_used(client: AsyncClient, way: str) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        await post_at_once(client, 1)
        while used_by(client) != way:
            await post_at_once(client, 1)


async def test_async_posts_go_directly_to_the_leader_and_are_sent_once(there: There) -> None:
    async with AsyncClient(there.served.address) as client:
        await post_until_used(client, "leader")
        leader_stream = client._loop_state.endpoints.current.stream.leaders.links[ONLY_GROUP]
        requests_before = len(there.fake.attempts) - leader_stream._batch_number
        await post_at_once(client, 300)
        assert used_by(client) == "leader" and len(there.leader.links) == 1
        assert leader_stream._batch_number == len(there.fake.attempts) - requests_before
        assert set(there.fake.attempts) == {1}
    until(lambda: not there.leader.links)


@pytest.mark.long
async def test_async_client_falls_back_to_the_router_after_the_leader_steps_down(there: There) -> None:
    async with AsyncClient(there.served.address) as client:
        await post_until_used(client, "leader")
        await asyncio.to_thread(there.step_down)
        await post_until_used(client, "router")
        await post_at_once(client, 30)
        assert used_by(client) == "router"
        there.leads = True
        await post_until_used(client, "leader")


async def test_async_client_abandons_an_unresponsive_leader(there: There, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postingengine.sending.coalescer.ATTEMPT_S_MAX", WAIT_S_MAX)
    async with AsyncClient(there.served.address) as client:
        await post_until_used(client, "leader")

        async def frozen() -> None:
            there.fake.gate = None  # of the next batch
            await asyncio.Event().wait()

        there.fake.gate = frozen
        posted = len(there.fake.stored)
        await post_at_once(client, 20)
        assert len(there.fake.stored) == posted + 20 and there.fake.attempts[-1] == 2
        assert used_by(client) != "leader"


def test_leader_discovery_backs_off_exponentially_until_a_leader_is_stable() -> None:
    pause, now_s, waited_s = SearchSchedule(), 1000.0, []
    for lasted_s in (0.0, 1.0, 1.0, LEADERS_STEADY_S, 1.0):
        pause.record_success(now_s)
        now_s += lasted_s
        pause.record_failure(now_s)
        began_s = now_s
        while now_s < pause.resume_s:
            now_s += 0.5
        waited_s.append(now_s - began_s)
    assert waited_s == [1, 2, 4, 1, 2]


@pytest.mark.parametrize("count", [1, 3, 9])
def test_routes_header_is_parsed_for_any_number_of_leaders(count: int) -> None:
    leaders = tuple(f"group-0-{number}.nodes.example:7301" for number in range(count))
    routes = Routes.from_headers(dict(build_transport_metadata("127.0.0.1:7001", CLUSTER, leaders)))
    assert routes.cluster_id == CLUSTER
    assert tuple(f"{host}:{port}" for host, port in routes.addresses[ONLY_GROUP]) == leaders


async def test_client_posts_to_a_leader_without_an_asyncio_task_and_batches_concurrent_posts(
    there: There, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postingengine.sending.stream.LEADER_RESPONSE_S_MAX", WAIT_S_MAX)
    async with AsyncClient(there.served.address) as client:
        while client._get_loop_state().endpoints.current.stream is None:
            await post_at_once(client, 1)
        await post_until_used(client, "leader")
        coalescer = client._get_loop_state().coalescer
        last_task, requests = coalescer._sender, len(there.fake.attempts)
        hold = await client.reserve(A, B, 5, ledger=1, description="fuel")
        assert (await client.commit(hold.id, A, B, ledger=1)).posted
        await post_at_once(client, 20)
        assert len(there.fake.attempts) == requests + 3 and coalescer._sender is last_task


async def test_posts_that_wait_in_the_lane_of_a_lost_leader_go_through_the_router(there, monkeypatch):
    monkeypatch.setattr("postingengine.sending.stream.LEADER_RESPONSE_S_MAX", WAIT_S_MAX)
    monkeypatch.setattr("postingengine.sending.round_trips.WAIT_S_MIN", WAIT_S_MAX)
    monkeypatch.setattr("postingengine.sending.round_trips.WAIT_S_MAX", WAIT_S_MAX)
    async with AsyncClient(there.served.address) as client, asyncio.timeout(WAIT_S_MAX):
        await post_until_used(client, "leader")
        leader_stream = client._loop_state.endpoints.current.stream.leaders.links[ONLY_GROUP]
        has_arrived = threading.Event()
        there.fake.gate = lambda: has_arrived.set() or asyncio.Event().wait()
        sent = asyncio.create_task(post_at_once(client, 8))
        await asyncio.to_thread(has_arrived.wait, WAIT_S_MAX)
        waiting = asyncio.create_task(post_at_once(client, 3))
        while not client._loop_state.coalescer._lane_batches:
            await asyncio.sleep(0)
        there.fake.gate = None
        leader_stream.end("it did not respond in time")
        await asyncio.gather(sent, waiting)
        assert sorted(there.fake.attempts[-2:]) == [1, 2] and client._loop_state.coalescer.is_empty


async def test_client_fast_path_post_times_out_at_its_deadline_with_an_unknown_outcome(there: There) -> None:
    async with AsyncClient(there.served.address) as client:
        await post_until_used(client, "leader")
        there.fake.gate = asyncio.Event().wait
        payment = new_id()
        with pytest.raises(Fault) as raised:
            await client.post(A, B, 5, ledger=1, id=payment, timeout_s=0.1)
        assert raised.value.outcome_unknown and list(raised.value.ids) == [payment]
        there.fake.gate = None
        await post_at_once(client, 1)


async def test_async_client_stops_posting_directly_to_a_leader_after_a_stale_placement_fault(there):
    async with AsyncClient(there.served.address) as client:
        await post_until_used(client, "leader")
        there.fake.call_faults.append(faults.stale_placement("this group has only some of the accounts"))
        await post_at_once(client, 3)
        assert used_by(client) != "leader"


def test_leader_closes_a_direct_client_connection_after_resharding_without_causing_a_retry(there):
    with Client(there.served.address) as client:
        post_until(client, "leader")
        there.leader.greeting_number = lambda: 1
        post(client)
        until(lambda: not there.leader.links)
        assert set(there.fake.attempts) == {1}


async def test_leader_that_cannot_check_ids_yet_keeps_its_connection_but_gets_no_posts_in_its_lane(there):
    async with AsyncClient(there.served.address) as client:
        await post_until_used(client, "leader")
        leader_stream = client._loop_state.endpoints.current.stream.leaders.links[ONLY_GROUP]
        there.fake.call_faults.append(faults.IDS_NOT_CLAIMED)
        await post_at_once(client, 3)
        assert leader_stream.is_ready and leader_stream.lane._refused_until_s and there.fake.attempts[-1] == 2
