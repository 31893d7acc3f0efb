"""Tests that a cluster works without the interfaces that only Linux has. This is no substitute for a run on macOS."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from engine.core.compiler.machine_code import detect_cpu_level
from operations.local_cluster.up_state import find_supervisor_pid
from postingengine import Account
from postingengine.testing import START_S_MAX, Engine, executable
from tests.support.paths import ROOT


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.long
def test_secure_cluster_posts_backs_up_and_ends_with_its_supervisor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/without_linux"))
    monkeypatch.setenv("NUMBA_CPU_NAME", detect_cpu_level())  # Without /proc, the kernels would be compiled again.
    with Engine(secure=True) as engine:
        client = engine.client()
        client.create_accounts([Account(1, ledger=1), Account(2, ledger=1)])
        assert client.post(1, 2, 1250, ledger=1, id=3).posted
        assert client.balance(2).posted == 1250
        backup = [executable(), "backup", str(tmp_path / "archive"), "--folder", str(engine.folder)]
        subprocess.run(backup, check=True, timeout=START_S_MAX)
        assert not [log for log in (engine.folder / "logs").glob("*.log") if "Traceback" in log.read_text()]

        supervisor = find_supervisor_pid(engine.folder / "logs")
        assert supervisor is not None
        os.kill(supervisor, signal.SIGKILL)
        deadline_s = time.monotonic() + START_S_MAX
        while any(map(is_running, engine.node_process_ids)):
            assert time.monotonic() < deadline_s, "a node has outlived its supervisor"
            time.sleep(0.05)
