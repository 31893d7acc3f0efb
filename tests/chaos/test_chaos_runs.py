"""Tests that `posting-engine chaos` exercises runs and settlements, and that it finds a bug planted in them."""

import json
import signal
from pathlib import Path

import pytest

from chaos.history import ACCOUNT_UPDATED, Control, read_history
from engine.exit_codes import ExitCode
from tests.chaos.mixed_cluster import MixedCluster
from tests.chaos.runs import count_run_transfers
from tests.chaos.waits import SETTLE_S, until_answered
from tests.support.processes.cluster import STOP_S_MAX, run, started

pytestmark = pytest.mark.long

CLUSTER = {"groups": 2, "replicas": 1, "routers": 2}
POSTS = 300
"""The number of posts to answer before each fault, and after the last one."""


def restart_routers_with(cluster: MixedCluster, patch: str) -> None:
    cluster.kill(*cluster.routers)
    cluster.plant(patch, *cluster.routers)
    cluster.start(*cluster.routers)
    cluster.describe()


def run_chaos(cluster: MixedCluster, history: Path, *victims: str) -> int:
    """Run `chaos` while the named processes are killed and restarted in turn, and return its exit code."""
    servers = ["--server", cluster.router, "--also", cluster.address_of("router1")]
    options = ["--history", str(history), "--settle", str(SETTLE_S), "--seed", "1"]
    chaos = started(["chaos", "--yes", *servers, *options], cluster.folder / "chaos.txt", {})
    try:
        answered_count = until_answered(history, POSTS)
        for name in victims:
            cluster.kill(name)
            cluster.start(name)
            cluster.until_serving(name)
            answered_count = until_answered(history, answered_count + POSTS)
        chaos.send_signal(signal.SIGINT)
        return chaos.wait(STOP_S_MAX)
    finally:
        chaos.kill()


def test_chaos_validation_passes_when_cross_group_batches_are_interrupted(
    cluster: MixedCluster, tmp_path: Path
) -> None:
    assert run_chaos(cluster, tmp_path / "history.jsonl", "router", "1a") == ExitCode.OK, cluster.outputs()
    counts = count_run_transfers(cluster, tmp_path / "archive")
    print(f"transfers in runs: {dict(counts)}")
    assert min(counts["reserved"], counts["decided"], counts["skipped"], counts["settled"]) > 0
    updates = [call for call in read_history(tmp_path / "history.jsonl").calls if call.update and call.result]
    assert {call.update.control for call in updates if call.result[0].outcome == ACCOUNT_UPDATED} == set(Control)


def test_chaos_finds_a_credit_whose_debit_was_skipped(cluster: MixedCluster, tmp_path: Path) -> None:
    history = tmp_path / "history.jsonl"
    restart_routers_with(cluster, "skipped-transfer-decided")
    assert run_chaos(cluster, history) == ExitCode.CHECK_FAILED, cluster.outputs()
    report = json.loads(run("chaos", "judge", str(history), "--json").stdout)
    assert "WHOLE" in report["broken"], report
