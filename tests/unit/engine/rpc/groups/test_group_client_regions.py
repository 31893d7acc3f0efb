"""Tests a router's group client with distant and unreachable replicas, in virtual time."""

import asyncio
import math
from functools import wraps
from types import SimpleNamespace
from unittest import mock

import grpc
import pytest

from engine.rpc import faults
from engine.rpc.faults import CallFailed, Logged, Reason
from engine.rpc.groups import group_client
from engine.rpc.groups.group_client import DESCRIBE_CLUSTER, GroupClient
from engine.rpc.groups.near_replicas import reading_from_leaders
from engine.rpc.read_batches.queue import await_read
from engine.rpc.tcp_transport.client import TransportCallFailed
from engine.rpc.tcp_transport.frames import POST_TRANSFERS
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from tests.simulation.virtual_loop import virtually

GET_ACCOUNTS = "/postingengine.v1.PostingService/GetAccounts"
STALE_READ = GetAccountsRequest(consistency={"stale": {}}).SerializeToString()
DROPPED, REJECTED = math.inf, -1


def now_s():
    return asyncio.get_running_loop().time()


def in_virtual_time(test):
    async def run_and_cancel_tasks(**arguments):
        await test(**arguments)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    @wraps(test)
    def run(**arguments):
        with mock.patch.object(group_client, "time", SimpleNamespace(monotonic=now_s)):
            virtually(run_and_cancel_tasks(**arguments), to_the_end=True)

    return run


class Group(GroupClient):
    """A client of the replicas a, b and c, each of which responds with its name after its round trip."""

    def __init__(self, *round_trips_s, has_other_routers=True):
        with mock.patch("engine.rpc.groups.channels.open_channel"):
            super().__init__(0, "abc")
        self.configure_for_router(has_other_routers=has_other_routers)
        self.round_trips_s, self.stale_ms = dict(zip("abc", round_trips_s, strict=True)), dict.fromkeys("abc", 100)
        self.elected, self.post_s = "a", 0.0

    async def call_replica(self, address, method, request, timeout_s, metadata=()):
        round_trip_s = self.round_trips_s[address]
        await asyncio.sleep(min(round_trip_s, timeout_s))
        if not 0 <= round_trip_s <= timeout_s:
            code = grpc.StatusCode.UNAVAILABLE if round_trip_s == REJECTED else grpc.StatusCode.DEADLINE_EXCEEDED
            raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "")
        if method == DESCRIBE_CLUSTER:
            status = {"uptime_ms": 60_000, "stale_ms": self.stale_ms[address]}
            replicas = [{"replica": name, "address": name, **(status if name == address else {})} for name in "abc"]
            return DescribeClusterResponse(groups=[{"leader": self.elected, "replicas": replicas}]).SerializeToString()
        if address != self.elected and request != STALE_READ:
            raise TransportCallFailed(faults.unavailable(Reason.NOT_LEADER, "not the leader", leader=self.elected))
        return await asyncio.sleep(self.post_s, address.encode())

    async def post(self):
        return await self.call(POST_TRANSFERS, b"", now_s() + 30)

    async def read(self, request=STALE_READ):
        return await self.call(GET_ACCOUNTS, request, now_s() + 30)

    async def measure_distances(self):
        await self.describe("a", 1.0)
        await self.read()
        await asyncio.sleep(2)


@pytest.mark.parametrize(
    ("round_trips_s", "replica"),
    [((0.07, 0.03, 0.001), b"c"), ((0.003, 0.001, 0.001), b"a"), ((0.07, 0.055, 0.09), b"a")],
)
@in_virtual_time
async def test_only_stale_reads_go_to_a_much_nearer_follower(round_trips_s, replica):
    group = Group(*round_trips_s)
    await group.measure_distances()
    assert await group.read() == replica
    batched_read = await_read(STALE_READ, now_s() + 30, (), None, lambda reads: group.reads.submit(GET_ACCOUNTS, reads))
    assert await batched_read == replica
    assert await group.read(b"") == await group.post() == b"a"
    with reading_from_leaders():
        assert await group.read() == b"a"


@in_virtual_time
async def test_stale_reads_avoid_a_follower_that_lags_or_fails():
    group = Group(0.07, 0.03, 0.001)
    group.stale_ms["c"] = 5000
    await group.measure_distances()
    assert await group.read() == b"b"
    group.round_trips_s["b"] = DROPPED
    await asyncio.sleep(0.1)
    assert await group.read() == b"a"
    assert not group.choose_follower(GET_ACCOUNTS, STALE_READ)


@pytest.mark.parametrize("partition", [DROPPED, REJECTED])
@pytest.mark.parametrize("next_leader", ["a", "b"])
@in_virtual_time
async def test_partitioned_router_fails_fast_until_it_can_reach_a_leader_again(partition, next_leader):
    group = Group(partition, 0.001, 0.001)
    for logged in (Logged.UNKNOWN, Logged.NO):
        with pytest.raises(CallFailed) as failure:
            await group.post()
        assert (failure.value.fault.reason, failure.value.fault.logged) == (Reason.ROUTER_CUT_OFF, logged)
    assert now_s() < 2
    group.elected, group.round_trips_s[next_leader] = next_leader, 0.001
    await asyncio.sleep(1)
    assert await group.post() == next_leader.encode()


@pytest.mark.parametrize("case", ["slow leader", "election", "only router"])
@in_virtual_time
async def test_router_keeps_waiting_for_the_leader_if_failing_over_to_another_router_would_not_help(case):
    group = Group(0.001 if case == "slow leader" else DROPPED, 0.001, 0.001, has_other_routers=case != "only router")
    group.elected, group.post_s = "" if case == "election" else "a", 4.0
    post = asyncio.create_task(group.post())
    await asyncio.sleep(3)
    group.elected, group.round_trips_s["a"] = "a", 0.001
    assert await post == b"a"
