"""Tests that a `posting-engine chaos` run passes validation when the leader is killed under load."""

import signal
from pathlib import Path

import pytest

from tests.chaos.waits import SETTLE_S, until_answered
from tests.support.processes.cluster import STOP_S_MAX, Cluster, run, started

pytestmark = pytest.mark.long

POSTS = 50
"""Answered before the leader dies, and again after that."""
CLUSTER = {"routers": 2}


def test_chaos_run_passes_validation_when_the_leader_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    leader, history = cluster.leader(), tmp_path / "history.jsonl"
    routers = [one["grpc"] for one in cluster.config["routers"]]
    command = [
        "chaos",
        "--yes",
        "--server",
        routers[0],
        "--also",
        routers[1],
        "--history",
        str(history),
        "--rate",
        "100",
    ]
    command += ["--settle", str(SETTLE_S)]
    load = started(command, tmp_path / "said", {})
    try:
        posts = until_answered(history, POSTS)
        cluster.kill(leader)
        until_answered(history, posts + POSTS)
        cluster.start(leader)
        load.send_signal(signal.SIGINT)
        ended = load.wait(STOP_S_MAX)
    finally:
        load.kill()
    said = (tmp_path / "said").read_text()
    assert ended == 0, said
    assert said.splitlines()[-1] == "PASSED"
    again = run("chaos", "judge", str(history))
    assert again.returncode == 0
    assert again.stdout.splitlines()[-1] == "PASSED"
