"""Tests that another process resumes a named subscription after the subscriber and the leader are killed."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from postingengine import Account, AsyncClient
from tests.support.clusters.event_subscriber import WAIT_S_MAX, Load
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.long

EVENTS_BETWEEN = 300


class Follower:
    """`posting-engine events --follow --subscription books` in a process of its own."""

    def __init__(self, cluster: Cluster, output: Path) -> None:
        self._output = output
        command = [sys.executable, "-m", "cli", "events", "--server", cluster.router, "--json", "--follow"]
        command += ["--from", "2000-01-01", "--subscription", "books"]
        with output.open("wb") as file:
            self.process = subprocess.Popen(command, stdout=file)

    def positions(self) -> list[int]:
        lines = self._output.read_text().split("\n")[:-1]  # the last one may be cut short
        return [int(json.loads(line)["position"]) for line in lines]

    async def reaches(self, count: int) -> None:
        """Return once it has told so many events."""
        while self._output.read_bytes().count(b"\n") < count:
            assert self.process.poll() is None
            await asyncio.sleep(0.05)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(WAIT_S_MAX)


async def test_replacement_subscriber_resumes_without_missing_events(cluster: Cluster, tmp_path: Path) -> None:
    with ExitStack() as ended:
        async with asyncio.timeout(3 * WAIT_S_MAX), AsyncClient(cluster.router, timeout_s=WAIT_S_MAX) as client:
            load = Load(client)
            await client.create_accounts([Account(one, 1) for one in load.accounts])
            posting = asyncio.create_task(load.run())
            first = Follower(cluster, tmp_path / "first")
            ended.callback(first.kill)
            await first.reaches(EVENTS_BETWEEN)
            leader = await asyncio.to_thread(cluster.leader)
            await asyncio.to_thread(cluster.kill, leader)
            await first.reaches(len(first.positions()) + EVENTS_BETWEEN)
            await asyncio.sleep(2.0)  # some of it is kept by now
            first.kill()
            second = Follower(cluster, tmp_path / "second")
            ended.callback(second.kill)
            await second.reaches(EVENTS_BETWEEN)
            load.is_over = True
            await posting
            end = max(load.posted.values())
            while second.positions()[-1] < end:
                await asyncio.sleep(0.05)
        before, after = first.positions(), second.positions()
    assert before == list(range(len(before)))
    assert after == list(range(after[0], after[-1] + 1))
    assert 0 < after[0] <= len(before), "it goes on where the engine knew the first one to be"
