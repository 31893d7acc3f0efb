"""Tests that a running `up` starts a replaced replica, even at new addresses, without being restarted."""

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.support.clusters.supervised_cluster import Up
from tests.support.manual.runbook import advised
from tests.support.ports import free_address
from tests.support.processes.cluster import run

pytestmark = pytest.mark.long


def test_running_supervisor_starts_a_replaced_replica_at_its_new_address(tmp_path: Path) -> None:
    up = Up(tmp_path, replicas=3)
    try:
        state = up.state()
        server = ["--server", state["router"], "--deadline", "60"]
        assert run("accounts", "create", "name:a", "--ledger", "EUR", *server).returncode == 0
        lost = state["nodes"][1]
        shutil.rmtree(lost["folder"])
        with contextlib.suppress(ProcessLookupError):  # it ends by itself, too
            os.kill(lost["pid"], signal.SIGKILL)
        up.wait_for(lambda: "it stays down until the cause is fixed" in up.output.read_text())
        assert run("accounts", "create", "name:b", "--ledger", "EUR", *server).returncode == 0

        shutil.rmtree(lost["folder"], ignore_errors=True)
        path, moved = tmp_path / "c" / "cluster.yml", free_address()
        path.write_text(path.read_text().replace(lost["address"], moved).replace(lost["peer"], free_address()))
        replaced = run(*advised("ProcessDown", "DataDamaged"), "--folder", str(path.parent))
        assert replaced.returncode == 0, replaced.stderr
        up.wait_for(lambda: "node-0-b is started again: its folder was replaced" in up.output.read_text())
        up.wait_for(lambda: _levels(server) == 3)  # the router has found it, too
        assert up.state()["nodes"][1]["address"] == moved
        led = run(*advised("ReplicaBehind", "SlowDisk"), *server)
        assert led.returncode == 0, led.stderr
        assert json.loads(run("describe", "--json", *server).stdout)["groups"][0]["leader"] == "b"
        up.process.send_signal(signal.SIGTERM)
        assert up.process.wait(60) == 0, up.output.read_text()
    finally:
        up.process.kill()
        up.process.wait()


def _levels(server: list[str]) -> int:
    """Return how many replicas have applied the furthest record."""
    described = run("describe", "--json", *server)
    replicas = json.loads(described.stdout)["groups"][0]["replicas"] if described.returncode == 0 else []
    applied = [one["applied_index"] for one in replicas if one["applied_index"]]
    return applied.count(max(applied, default=0))
