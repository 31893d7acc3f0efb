"""Tests that replicas can return at new addresses without a failed call or a restart of other processes."""

import asyncio
import json
import shutil

import pytest

from postingengine import AsyncClient, Outcome
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import Load

pytestmark = pytest.mark.long

WAIT_S_MAX = 120


def come_back_elsewhere(cluster: Cluster, replica: str) -> None:
    cluster.kill(replica)
    shutil.rmtree(cluster.data_folder(replica))
    cluster.move(replica)
    replaced = run("replace", "--config", str(cluster.path), "--replica", replica)
    assert replaced.returncode == 0, replaced.stderr
    cluster.start(replica)


def served_at(cluster: Cluster) -> set[str]:
    asked = run("describe", "--server", cluster.router, "--json")
    replicas = json.loads(asked.stdout)["groups"][0]["replicas"]
    return {one["address"] for one in replicas if not one["fault"]}


async def until_found(cluster: Cluster, replica: str) -> None:
    """Wait until the router, which knows the old address, has the new one."""
    async with asyncio.timeout(WAIT_S_MAX):
        while cluster.address_of(replica) not in await asyncio.to_thread(served_at, cluster):
            await asyncio.sleep(0.1)


async def lead(cluster: Cluster, replica: str) -> None:
    """Let a replica lead, as soon as it has all that it must have."""
    async with asyncio.timeout(WAIT_S_MAX):
        while (await asyncio.to_thread(run, "lead", replica, "--group", "0", "--server", cluster.router)).returncode:
            await asyncio.sleep(0.1)


async def test_replicas_restarted_at_new_addresses_rejoin_under_load(cluster: Cluster) -> None:
    async with AsyncClient(cluster.router) as client:
        load = Load(client)
        await load.begin()
        for replica in ("b", "a"):
            await load.go_on()
            await asyncio.to_thread(come_back_elsewhere, cluster, replica)
            await until_found(cluster, replica)
            await lead(cluster, replica)
        cluster.kill("c")  # who is left was not known there when the router started
        await load.go_on()
        await load.end()
        balance = await client.balance(load.credit)
    assert {result.outcome for result in load.results} == {Outcome.POSTED}
    assert balance.posted == len(load.results)
    assert served_at(cluster) == {cluster.address_of(one) for one in ("a", "b")}
    assert cluster.stop("router", "a", "b") == [0] * 3, cluster.outputs()
    assert cluster.verify(["b"]) == []
