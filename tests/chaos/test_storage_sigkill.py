"""Tests that a store killed during a save keeps all data that it reported as saved, and reaches the same state."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.seeds import seeds

KILLS = 15
DEADLINE_S = 300


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 2, first=1))
def test_store_killed_during_a_checkpoint_loses_no_data_and_passes_verification(tmp_path: Path, seed: int) -> None:
    command = [sys.executable, "-m", "tests.support.processes.storage_kills", str(tmp_path), str(seed), str(KILLS)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout.splitlines()[-1])
    assert result["killed"] >= 5
    assert (result["lost"], result["same"]) == (0, 1)
