"""Tests that health checks report whether a replica has caught up and whether it is the leader."""

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from cli.cluster.preflight import wait_until_spare
from engine.replication.interface import ReplicaStatus, Role
from engine.rpc.grpc.server import CAUGHT_UP, LEADS, Server
from engine.service import node as standing
from engine.service import replica as replica_module
from engine.service.replica import Replica
from tests.support.clusters.running_node import WAIT_S_MAX
from tests.support.ports import free_address


class Behind:
    """A replica whose log, and whose state, is as far behind as the test says."""

    def __init__(self) -> None:
        self.log, self.seconds, self.role = self, float("inf"), Role.FOLLOWER
        self.applier, self.commit_index, self.delivered_index, self.applied = self, 9, 9, 9
        self.voters = tuple("abc")
        self.peers = [ReplicaStatus(one, Role.FOLLOWER, 9, 9.0 if one == "c" else 0.0) for one in self.voters]

    def status(self) -> Behind:
        return self

    def applied_through(self, handed_index: int) -> int:
        return min(handed_index, self.applied)

    def staleness_s(self) -> float | None:
        return None if self.seconds == float("inf") else self.seconds


@pytest.mark.long
async def test_replica_reports_ready_after_catching_up_with_its_leader(monkeypatch: Any) -> None:
    monkeypatch.setattr(standing, "READINESS_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(standing, "CAUGHT_UP_LAG_S_MAX", 0.15)
    replica: Any = Behind()
    server = Server(address := free_address(), {})
    await server.start()
    telling = standing.ReadinessReporter(replica, server)
    telling.start()
    async with grpc.aio.insecure_channel(address) as channel:
        check: Any = health_pb2_grpc.HealthStub(channel).Check

        async def until_status(service: str, expected: str) -> None:
            request, status = (
                health_pb2.HealthCheckRequest(service=service),
                health_pb2.HealthCheckResponse.ServingStatus,
            )
            async with asyncio.timeout(WAIT_S_MAX):
                while status.Name((await check(request)).status) != expected:
                    await asyncio.sleep(0.01)

        await asyncio.sleep(0.3)  # Gives a wrong status the time to appear.
        initial = await check(health_pb2.HealthCheckRequest(service=CAUGHT_UP))
        assert initial.status == health_pb2.HealthCheckResponse.NOT_SERVING
        # Each state changes the status, so the previous status cannot satisfy the wait.
        states = ((0.1, 9, "SERVING"), (30.0, 9, "NOT_SERVING"), (0.1, 9, "SERVING"), (0.1, 8, "NOT_SERVING"))
        for seconds, applied, expected in states:
            replica.seconds, replica.applied = seconds, applied
            await until_status(CAUGHT_UP, expected)
        replica.role = Role.LEADER
        await until_status(LEADS, "SERVING")
        assert not await wait_until_spare(0, "c", [address], None, 0.0)
        assert "group 0 would stop without replica b" in await wait_until_spare(0, "b", [address], None, 0.0)
        replica.role = Role.CANDIDATE
        await until_status(LEADS, "NOT_SERVING")
    await telling.stop()
    await server.stop(0)


@pytest.mark.parametrize(
    ("voters", "unheard", "behind", "needed"),
    [
        ("abc", "de", "", ""),
        ("abc", "c", "", "ab"),
        ("abc", "", "b", "ac"),
        ("abcde", "e", "", ""),
        ("abcde", "e", "d", "abc"),
        ("ab", "", "", ""),
    ],
)
def test_leader_identifies_the_voters_needed_for_quorum(voters: str, unheard: str, behind: str, needed: str) -> None:
    peers = [ReplicaStatus(one, Role.FOLLOWER, 3 if one in behind else 9, 2.0 * (one in unheard)) for one in "abcde"]
    status: Any = SimpleNamespace(role=Role.LEADER, voters=tuple(voters), peers=peers)
    assert standing.find_indispensable_voters(status, 8) == set(needed)
    status.role = Role.FOLLOWER
    assert not standing.find_indispensable_voters(status, 8)


async def test_leadership_transfer_gives_up_early_if_no_peer_is_up(monkeypatch: Any) -> None:
    monkeypatch.setattr(replica_module, "NO_PEER_TIMEOUT_S", 0.02)
    one: Any = SimpleNamespace(
        _loop=asyncio.get_running_loop(),
        leads_log=True,
        members=SimpleNamespace(peers={"a": 1, "b": 2}),
        identity=SimpleNamespace(replica=SimpleNamespace(id="a")),
        _has_responsive_peer=lambda: Replica._has_responsive_peer(one),
    )
    peers = [SimpleNamespace(replica="a", since_contact_s=0.0), SimpleNamespace(replica="b", since_contact_s=9.0)]
    one.log = SimpleNamespace(
        transfer_leadership=lambda *_: "replica b to be up", status=lambda: SimpleNamespace(peers=peers)
    )
    async with asyncio.timeout(30):
        assert await Replica.transfer_leadership(one, within_s=3600) == "replica b to be up"
        peers[1].since_contact_s = 0.0
        assert await Replica.transfer_leadership(one, within_s=0.1) == "replica b to be up"
