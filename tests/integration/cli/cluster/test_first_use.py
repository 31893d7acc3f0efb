"""Tests that a started cluster and its clients have nothing left to load, because a load pauses every request."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.clusters.supervised_cluster import WAIT_S_MAX, Up

WATCHED_FOLDER = Path(processes.__file__).with_name("watched")


@pytest.mark.long
@pytest.mark.parametrize(("groups", "replicas"), [(1, 3), (2, 1)])
def test_first_posts_and_reads_import_no_module_and_load_no_kernel(tmp_path, monkeypatch, groups, replicas):
    log = tmp_path / "first-use.txt"
    monkeypatch.setenv("FIRST_USE_LOG", str(log))
    monkeypatch.setenv("PYTHONPATH", str(WATCHED_FOLDER), prepend=os.pathsep)
    up = Up(tmp_path, groups=groups, replicas=replicas)
    try:
        command = [sys.executable, WATCHED_FOLDER / "first_requests.py", up.state()["router"]]
        subprocess.run(command, check=True, timeout=WAIT_S_MAX)
        at_startup, loads = log.read_text().split("first request\n")
    finally:
        up.process.terminate()
        up.process.wait(WAIT_S_MAX)
    assert "import router.server" in at_startup and ".nbi" in at_startup
    assert not loads, loads
