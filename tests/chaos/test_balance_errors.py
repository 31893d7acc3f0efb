"""Tests that real replicas find an error of 1,000.00 in their memory, and that no cutover moves such an error."""

import asyncio
import json
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest

from engine.exit_codes import ExitCode
from engine.process.new_groups import RELOAD_SIGNAL
from engine.storage.balance_errors import BALANCE_ERRORS_FILE
from tests.chaos.mixed_cluster import MixedCluster
from tests.chaos.planted import TRIGGER_FILE
from tests.support.manual.runbook import advised
from tests.support.processes.caller import Caller
from tests.support.processes.cluster import START_S_MAX, run


def wait_until(is_met: Callable[[], object], cluster: MixedCluster) -> None:
    deadline_s = time.monotonic() + START_S_MAX
    while not is_met():
        assert time.monotonic() < deadline_s, cluster.outputs()
        time.sleep(0.05)


def describe(cluster: MixedCluster) -> subprocess.CompletedProcess[str]:
    return run(*advised("BalanceError"), "--server", cluster.router, "--json")


async def start_and_post(cluster: MixedCluster) -> Caller:
    cluster.start(*cluster.nodes, *cluster.routers)
    caller, stopped = Caller(cluster.router, seed=1), asyncio.Event()
    await caller.create_accounts()
    load = asyncio.create_task(caller.post_until(stopped, tasks=2))
    await caller.until_acknowledged(load, begun_s=time.monotonic())
    stopped.set()
    await load
    await caller.settle()
    cluster.until_level()
    return caller


@pytest.mark.parametrize("replicas", [1, pytest.param(3, marks=(pytest.mark.long, pytest.mark.money))])
async def test_leader_with_a_wrong_balance_stops_rebuilds_and_reports_it(tmp_path: Path, replicas: int) -> None:
    with closing(MixedCluster(tmp_path / "cluster", replicas=replicas)) as cluster:
        cluster.plant("wrong-balance", *cluster.nodes)
        caller = await start_and_post(cluster)
        leader = cluster.leader()
        metrics_address = cluster.described()[leader]["metrics_address"]
        (cluster.data_folder(leader) / TRIGGER_FILE).touch()
        assert cluster.running.pop(leader).wait(START_S_MAX) == ExitCode.BALANCES_DAMAGED, cluster.outputs()
        if replicas > 1:
            assert await caller.differences() == []

        cluster.start(leader)
        wait_until(lambda: describe(cluster).returncode == ExitCode.CHECK_FAILED, cluster)
        assert "debits minus credits are -100000 posted and 0 reserved" in describe(cluster).stderr
        with urlopen(f"http://{metrics_address}/metrics", timeout=START_S_MAX) as response:
            assert "\nposting_engine_balance_error 1.0\n" in response.read().decode()
        assert await caller.differences() == []

        (cluster.data_folder(leader) / BALANCE_ERRORS_FILE).unlink()
        wait_until(lambda: describe(cluster).returncode == ExitCode.OK, cluster)
        assert cluster.stop(leader) == [0]
        assert cluster.verify([leader]) == []


@pytest.mark.long
async def test_error_that_is_found_during_a_shutdown_is_reported_after_the_restart(tmp_path: Path) -> None:
    with closing(MixedCluster(tmp_path / "cluster", replicas=1)) as cluster:
        cluster.plant("wrong-balance", "a")
        caller = await start_and_post(cluster)
        (trigger := cluster.data_folder("a") / TRIGGER_FILE).touch()
        wait_until(lambda: not trigger.exists(), cluster)
        assert cluster.stop("a") == [ExitCode.BALANCES_DAMAGED]
        cluster.start("a")
        assert await caller.differences() == []
        assert describe(cluster).returncode == ExitCode.CHECK_FAILED


@pytest.mark.long
@pytest.mark.money
async def test_cutover_is_refused_until_the_transit_accounts_of_all_groups_agree(tmp_path: Path) -> None:
    with closing(MixedCluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster:
        cluster.plant("wrong-transit-balance", "1a")
        caller = await start_and_post(cluster)
        (trigger := cluster.data_folder("1a") / TRIGGER_FILE).touch()
        wait_until(lambda: not trigger.exists(), cluster)
        options = "groups", "add", "--split", "0", "--wait", "--folder", str(cluster.folder)
        adding = asyncio.create_task(asyncio.to_thread(run, *options))
        await asyncio.to_thread(wait_until, lambda: "splits" in cluster.path.read_text(), cluster)
        cluster.read()
        for process in cluster.running.values():
            process.send_signal(RELOAD_SIGNAL)
        cluster.start("2a")
        added = await adding
        assert added.returncode == ExitCode.CHECK_FAILED, added.stderr
        assert "the transit accounts of groups 0 and 1 differ by -100000 minor units" in added.stderr

        def list_slots() -> list[object]:
            return [group["slots"] for group in json.loads(describe(cluster).stdout)["groups"]]

        assert not list_slots()[2]
        cluster.kill("1a")  # No checkpoint has saved the error.
        cluster.start("1a")
        wait_until(lambda: describe(cluster).returncode == ExitCode.OK and list_slots()[2], cluster)
        assert await caller.differences() == []
