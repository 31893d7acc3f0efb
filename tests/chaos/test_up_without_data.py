"""Tests that `up` refuses to bootstrap a group again after the group has lost all of its data."""

import contextlib
import os
import signal
from pathlib import Path

import pytest

from engine.exit_codes import ExitCode
from tests.support.clusters.supervised_cluster import WAIT_S_MAX, Up
from tests.support.processes.cluster import run

pytestmark = pytest.mark.long


@pytest.mark.parametrize("is_running", [False, True])
def test_up_refuses_to_bootstrap_a_group_that_lost_all_its_data(tmp_path: Path, *, is_running: bool) -> None:
    up = Up(tmp_path)
    data = up.folder / "c" / "group-0"
    try:
        state = up.state()
        if is_running:
            data.rename(tmp_path / "elsewhere")
            with contextlib.suppress(ProcessLookupError):  # it ends by itself, too
                os.kill(state["nodes"][0]["pid"], signal.SIGKILL)
            assert up.process.wait(WAIT_S_MAX) == ExitCode.DATA_MISSING, up.output.read_text()
        else:
            up.process.send_signal(signal.SIGTERM)
            assert up.process.wait(WAIT_S_MAX) == 0, up.output.read_text()
            data.rename(tmp_path / "elsewhere")
    finally:
        up.process.kill()
        up.process.wait()
    again = run("up", "--folder", str(up.folder / "c"), timeout_s=WAIT_S_MAX)
    assert again.returncode == ExitCode.DATA_MISSING, again.stderr
    assert "all data of group 0 is missing" in again.stderr
    assert not data.exists()


def test_other_groups_keep_serving_when_one_group_loses_its_data(tmp_path: Path) -> None:
    up = Up(tmp_path, groups=2)
    try:
        state = up.state()
        lost = next(node for node in state["nodes"] if node["group"] == 1)
        (up.folder / "c" / "group-1").rename(tmp_path / "elsewhere")
        with contextlib.suppress(ProcessLookupError):
            os.kill(lost["pid"], signal.SIGKILL)
        up.wait_for(lambda: "it stays down until" in up.output.read_text())
        asked = ("describe", "--server", state["router"], "--json")
        told = run(*asked, timeout_s=WAIT_S_MAX)
        assert told.returncode == ExitCode.INCOMPLETE, told.stderr
        assert "group 1 is missing" in told.stderr
        assert up.process.poll() is None
    finally:
        up.process.kill()
        up.process.wait()
