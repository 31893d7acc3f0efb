"""Tests that a leader serves clients directly only if they route by its placement of accounts."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import msgspec
import pytest
from prometheus_client.metrics_core import Metric

from engine.config import ClusterConfig, RouterConfig, split_address
from engine.replication.interface import Role
from engine.rpc.grpc.server import wrap_stream_handler
from engine.rpc.tcp_transport.caller_connections import CLIENT_GREETING_GROUP
from engine.rpc.tcp_transport.frames import encode_greeting
from engine.service.node import DirectPostListener
from engine.service.replica import Replica
from engine.telemetry.requests import RequestMetrics, TransferCounters
from postingengine import Client
from postingengine.common.wire import leader_greeting_number
from postingengine.sending import direct
from tests.support.clusters.running_cluster import routing, running, two_groups
from tests.support.clusters.running_node import cluster, identity, running_node
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured, shop

WAIT_S_MAX = 30.0
ALICE, BOB = identity(1), identity(2)


def with_port(config: ClusterConfig) -> ClusterConfig:
    """Give the first replica a port for callers."""
    first, *others = config.groups
    replica = msgspec.structs.replace(first.replicas[0], callers=free_address())
    return msgspec.structs.replace(config, groups=(msgspec.structs.replace(first, replicas=(replica,)), *others))


def figure(metrics: dict[str, Metric], name: str, **labels: str) -> float:
    samples = metrics[f"posting_engine_{name}"].samples
    return sum(one.value for one in samples if one.name.endswith("_total") and one.labels == labels)


def is_at_leader(client: Client) -> bool:
    return bool(client._direct._leaders.links)


@pytest.mark.long
@pytest.mark.parametrize("is_secure", [False, True])
async def test_single_posts_go_directly_to_the_leader_of_a_one_group_cluster(
    tmp_path: Path, is_secure: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    router = RouterConfig(grpc=free_address(), link=free_address())
    config = msgspec.structs.replace(with_port(cluster(tmp_path)), routers=(router,))
    shown, credentials = {}, None
    if is_secure:
        config = secured(config, tmp_path)
        known = shop(config)
        shown, credentials = {"ca": known.ca, "cert": known.cert, "key": known.key}, known.credentials
    figures, posted = RequestMetrics(TransferCounters()), 0
    client = Client(router.grpc, **shown)  # type: ignore[arg-type]
    monkeypatch.setattr(direct, "LEADER_RESPONSE_S_MAX", WAIT_S_MAX)  # a busy machine is no silent leader
    async with running_node(config, credentials=credentials, caller_figures=figures) as node:
        await node.make_accounts(ALICE, BOB)
        async with routing(config, credentials), asyncio.timeout(WAIT_S_MAX):
            while not is_at_leader(client):
                posted += (await asyncio.to_thread(client.post, ALICE, BOB, 1, ledger=1)).posted
            for _ in range(10):
                posted += (await asyncio.to_thread(client.post, ALICE, BOB, 1, ledger=1)).posted
            assert (await asyncio.to_thread(client.balance, BOB)).posted == posted
            assert is_at_leader(client)
            told = {one.name: one for one in figures.metrics()}
            assert figure(told, "router_transfers", outcome="posted") == 10
            assert figure(told, "router_requests", method="StreamTransfers", outcome="answered") == 10
    await asyncio.to_thread(client.close)  # the node has stopped clean before, with the caller still there


@pytest.mark.long
async def test_group_leader_disconnects_a_direct_client_that_lacks_the_current_group_map(tmp_path: Path) -> None:
    config = with_port(two_groups(tmp_path))
    async with running(config), asyncio.timeout(WAIT_S_MAX):
        for number in (CLIENT_GREETING_GROUP, leader_greeting_number(1, 1), leader_greeting_number(0, 2)):
            reader, writer = await asyncio.open_connection(*split_address(str(config.groups[0].replicas[0].callers)))
            writer.write(encode_greeting(config.cluster_id, number))
            assert await reader.read() == encode_greeting(config.cluster_id, leader_greeting_number(0, 1))
            writer.close()


class ScriptedReplica:
    """One that leads, or not, as the test says."""

    def __init__(self, config: ClusterConfig) -> None:
        self.identity = SimpleNamespace(config=config, group=0, replica=config.groups[0].replicas[0], security=None)
        self.machine = SimpleNamespace(ledger_state=SimpleNamespace(settings=SimpleNamespace(only_group=0)))
        self.log, self.is_leader, self.capacity_sources = self, True, []

    def on_role_change(self, changed: Any) -> None:
        self.changed = changed


async def test_former_leader_closes_direct_connections_and_refuses_new_ones(tmp_path: Path) -> None:
    config = with_port(cluster(tmp_path))
    replica, greets = ScriptedReplica(config), encode_greeting(config.cluster_id, CLIENT_GREETING_GROUP)

    async def read_to_the_end(context: Any) -> None:
        assert await context.read() is grpc.aio.EOF

    handler: Any = grpc.stream_stream_rpc_method_handler(wrap_stream_handler(read_to_the_end))
    callers = DirectPostListener(cast(Replica, replica), handler)
    await callers.start()
    async with asyncio.timeout(WAIT_S_MAX):
        address = split_address(str(config.groups[0].replicas[0].callers))
        reader, writer = await asyncio.open_connection(*address)
        writer.write(greets)
        assert await reader.readexactly(len(greets)) == greets
        while not any(connection.tasks for connection in callers._connections.links):
            await asyncio.sleep(0)
        replica.is_leader = False
        replica.changed(Role.FOLLOWER, 2)
        assert await reader.read() == b""
        late, other = await asyncio.open_connection(*address)
        assert await late.read() == b""
        for one in (writer, other):
            one.close()
        await callers.stop(0)
