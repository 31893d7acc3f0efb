"""Tests that one command upgrades a cluster under load when a supervisor other than `up` runs its processes."""

import asyncio
from pathlib import Path

import pytest

from postingengine import AsyncClient, Outcome
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import Load

CLUSTER = {"replicas": 3}
RESTART = '#!/bin/sh\necho "$@" >> "$(dirname "$0")/asked"\n'


@pytest.mark.long
async def test_upgrade_command_restarts_followers_then_the_leader_then_routers(
    cluster: Cluster, tmp_path: Path
) -> None:
    command, asked = tmp_path / "restart", tmp_path / "asked"
    command.write_text(RESTART)
    command.chmod(0o755)
    asked.touch()
    leader = await asyncio.to_thread(cluster.leader)
    async with AsyncClient(cluster.address_of("router")) as client:
        load = Load(client)
        await load.begin()
        words = ("upgrade", "--folder", str(cluster.folder), "--restart", str(command))
        upgrading = asyncio.create_task(asyncio.to_thread(run, *words, timeout_s=300))
        restarted = list[str]()
        while not upgrading.done():
            for line in asked.read_text().splitlines()[len(restarted) :]:
                kind, *place, _ = line.split()
                name = place[-1] if kind == "node" else "router"
                await asyncio.to_thread(cluster.stop, name)
                cluster.start(name)
                restarted.append(name)
            await asyncio.sleep(0.05)
        done = upgrading.result()
        assert done.returncode == 0, done.stderr + cluster.outputs()
        await load.go_on()
        await load.end()
    assert sorted(restarted[:3]) == ["a", "b", "c"]
    assert restarted[2:] == [leader, "router"]
    assert {result.outcome for result in load.results} == {Outcome.POSTED}
