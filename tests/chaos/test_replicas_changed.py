"""Tests that no call fails while a group grows from one replica to three and then replaces a replica."""

import asyncio

import pytest

from engine.exit_codes import ExitCode
from postingengine import AsyncClient, Outcome
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import Load

pytestmark = pytest.mark.long
CLUSTER = {"replicas": 1, "routers": 2}


def restart(cluster: Cluster, *names: str) -> None:
    """One after the other, as the manual says."""
    for name in names:
        assert cluster.stop(name) == [0], cluster.outputs()
        cluster.start(name)
        cluster.until_serving(name)


def choose(cluster: Cluster, *replicas: str) -> None:
    chosen = run("replicas", *replicas, "--server", cluster.router)
    assert chosen.returncode == 0, f"{chosen.stderr}\n{cluster.outputs()}"
    assert chosen.stdout.splitlines()[-1] == f"group 0 is decided by {', '.join(replicas)}"


async def test_group_grows_to_three_replicas_and_replaces_one_under_load(cluster: Cluster) -> None:
    async with AsyncClient([cluster.address_of(one) for one in cluster.routers]) as client:
        load = Load(client)
        await load.begin()
        await load.go_on()
        cluster.name_replicas("a", "b", "c")
        cluster.start("b", "c")
        await asyncio.to_thread(restart, cluster, *cluster.routers, "a")
        await load.go_on()
        await asyncio.to_thread(choose, cluster, "a", "b", "c")
        cluster.kill("a")
        await load.go_on()  # two of three go on

        cluster.name_replicas("b", "c", "d")
        cluster.start("d")
        await asyncio.to_thread(restart, cluster, *cluster.routers, "b", "c")
        await load.go_on()
        await asyncio.to_thread(choose, cluster, "b", "c", "d")
        cluster.kill("b")
        await load.go_on()
        refused = await asyncio.to_thread(run, "replicas", "b", "c", "--server", cluster.router)
        assert refused.returncode == ExitCode.REFUSED
        assert "the group would stop" in refused.stderr
        await load.end()
        balance = await client.balance(load.credit)
    assert {result.outcome for result in load.results} == {Outcome.POSTED}
    assert balance.posted == len(load.results)
    assert cluster.stop(*cluster.routers, "c", "d") == [0] * 4, cluster.outputs()
    assert cluster.verify(["a", "d"]) == []
