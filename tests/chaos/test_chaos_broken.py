"""Tests that a cluster passes validation after `chaos --start` injects every fault that it must survive.

Set `AT_LENGTH` for a ten-minute run. The command skips faults that it cannot inject on this machine.
"""

import os
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster, run

pytestmark = pytest.mark.long

LOAD_S = 600 if os.environ.get("AT_LENGTH") else 15
SEED = os.environ.get("SEED", "1")
SETTLE_S = 300
"""It ends as soon as everything is answered."""
RUN_S_MAX = LOAD_S + 2 * SETTLE_S


def test_cluster_passes_validation_after_chaos_injects_every_failure_type(tmp_path: Path) -> None:
    folder, history = tmp_path / "cluster", tmp_path / "history.jsonl"
    words = {"--start": folder, "--history": history, "--for": LOAD_S, "--settle": SETTLE_S, "--seed": SEED}
    done = run(
        "chaos", *(str(word) for pair in words.items() for word in pair), "--fault-every", "2", timeout_s=RUN_S_MAX
    )
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] == "PASSED"
    cluster = Cluster.of(folder)
    assert cluster.verify(cluster.nodes) == []
