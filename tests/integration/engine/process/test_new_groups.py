"""Tests that running processes pick up a group added to cluster.yml and ignore other changes to the file."""

import asyncio
import logging
import os
from pathlib import Path

import msgspec
import pytest

from engine.config import ClusterConfig, LimitsConfig
from engine.process.new_groups import RELOAD_SIGNAL, groups_health_name, only_adds_groups
from engine.process.process import ProcessLifetime
from engine.service.node import serve_node
from engine.service.replica_identity import ReplicaIdentity
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from tests.support.clusters.joining_group import has_joined, joining
from tests.support.clusters.running_cluster import routing, two_groups
from tests.support.clusters.running_node import WAIT_S_MAX, identity, transfer, write_cluster

replace = msgspec.structs.replace
DESCRIBE = DescribeClusterRequest()


def with_one_more(tmp_path: Path) -> tuple[ClusterConfig, ClusterConfig]:
    """A cluster of one group, and the same with another that is to split it."""
    config = two_groups(tmp_path)
    first, second = config.groups
    return replace(config, groups=(first,)), replace(config, groups=(first, replace(second, splits=0)))


def test_live_config_reload_accepts_only_added_groups(tmp_path: Path) -> None:
    one, two = with_one_more(tmp_path)
    assert only_adds_groups(one, two)
    assert only_adds_groups(one, replace(two, begun=True))
    own, other = two.groups
    elsewhere = replace(own, replicas=(replace(own.replicas[0], grpc="127.0.0.1:1"),))
    for before, after in (
        (one, one),
        (two, one),
        (one, replace(two, groups=(own, replace(other, splits=None)))),
        (one, replace(two, groups=(elsewhere, other))),
        (one, replace(two, limits=LimitsConfig(calls_max=17))),
    ):
        assert not only_adds_groups(before, after)
    assert (
        len(
            {
                groups_health_name(one),
                groups_health_name(two),
                groups_health_name(replace(two, groups=(elsewhere, other))),
            }
        )
        == 3
    )


@pytest.mark.long
async def test_running_node_moves_accounts_to_a_group_added_after_its_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    before, after = with_one_more(tmp_path)
    path, lifetime = write_cluster(before, tmp_path), ProcessLifetime()
    place = ReplicaIdentity(before, 0, before.groups[0].replicas[0], config_path=path)
    serving = asyncio.create_task(serve_node(place, lifetime))
    try:
        async with routing(before) as cluster:
            accounts = [identity(number) for number in range(1, 17)]
            await cluster.node.make_accounts(*accounts)
            path.write_bytes(b"groups: [")
            os.kill(os.getpid(), RELOAD_SIGNAL)
            while "keeps its previous configuration" not in caplog.text:
                await asyncio.sleep(0.01)
            write_cluster(after, tmp_path)
            os.kill(os.getpid(), RELOAD_SIGNAL)
            await cluster.router._new_groups.reload(path)
            async with joining(after), asyncio.timeout(WAIT_S_MAX):
                while not await has_joined(cluster):
                    await asyncio.sleep(0.01)
                paid = [transfer(100 + at, accounts[at], accounts[at - 1]) for at in range(len(accounts))]
                assert {result.outcome for result in await cluster.node.post(*paid)} == {1}
                held = [one.accounts for one in (await cluster.node.admin.DescribeCluster(DESCRIBE)).groups]
                assert len(held) == 2 and all(held)
    finally:
        lifetime.end()
        await serving
