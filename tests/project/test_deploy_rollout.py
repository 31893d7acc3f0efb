"""deploy/kubernetes/rollout.sh restarts replicas only through evictions, one at a time."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT, TESTS

pytestmark = pytest.mark.long

SCRIPT: Final = ROOT / "deploy" / "kubernetes" / "rollout.sh"
FAKE_KUBECTL: Final = TESTS / "support" / "cli" / "fake_kubectl.py"


def roll_out(folder: Path, pods: list[str], *options: str, timeout_s: int = 60) -> tuple[int, list[int]]:
    """Run the script against pods in the given states. Return its exit code and the numbers of the evicted pods."""
    state_path, kubectl = folder / "state.json", folder / "kubectl"
    state_path.write_text(json.dumps({"pods": pods, "evicted": []}))
    kubectl.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S "{FAKE_KUBECTL}" "{state_path}" "$@"\n')
    kubectl.chmod(0o755)
    settings = {"PATH": f"{folder}:{os.environ['PATH']}", "TIMEOUT_S": str(timeout_s), "POLL_INTERVAL_S": "0"}
    settings["DNS_CACHE_S"] = "0"
    result = subprocess.run([SCRIPT, *options], env=os.environ | settings, timeout=120, check=False)
    return result.returncode, json.loads(state_path.read_text())["evicted"]


def test_kubernetes_rollout_restarts_only_outdated_replicas(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["old ready", "new ready", "old ready"]) == (0, [0, 2])


def test_kubernetes_rollout_with_the_all_flag_restarts_every_replica(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["new ready"] * 3, "--all") == (0, [0, 1, 2])


def test_kubernetes_rollout_first_restarts_an_outdated_replica_that_is_down(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["old ready", "old down", "old ready"]) == (0, [1, 0, 2])


def test_kubernetes_rollout_restarts_no_healthy_replica_while_another_stays_down(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["new down", "old ready", "old ready"], timeout_s=0) == (1, [])


def test_reversible_rollout_locks_the_old_data_formats_before_the_first_restart(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["old ready"] * 3, "--reversible") == (0, ["--reversible --no-restart", 0, 1, 2])


def test_reversible_rollout_restarts_nothing_if_locking_the_old_data_formats_fails(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["old ready", "old down"], "--reversible") == (1, [])


def test_finalizing_a_kubernetes_rollout_restarts_no_replica(tmp_path: Path) -> None:
    assert roll_out(tmp_path, ["old ready"] * 3, "--finalize") == (0, ["--finalize"])
