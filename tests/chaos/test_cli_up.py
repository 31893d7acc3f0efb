"""Tests that `posting-engine up` starts a cluster, restarts crashed processes and shuts down cleanly."""

import json
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlunsplit

import msgspec
import pytest

from engine.exit_codes import ExitCode
from tests.support.clusters.supervised_cluster import WAIT_S_MAX, Up
from tests.support.ports import free_address
from tests.support.processes.cluster import run


@pytest.fixture
def up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Up]:
    """Where the environment names a proxy for the web, as in many companies; it leads to no process of a cluster."""
    monkeypatch.setenv("http_proxy", urlunsplit(("http", free_address(), "", "", "")))
    monkeypatch.delenv("no_proxy", raising=False)
    started = Up(tmp_path)
    yield started
    started.process.kill()
    started.process.wait()


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.long
def test_up_restarts_a_killed_node_with_its_data_and_shuts_down_cleanly(up: Up) -> None:
    state = up.state()
    server = ["--server", state["router"], "--deadline", "60"]
    assert run("accounts", "create", "name:a", "--ledger", "EUR", *server).returncode == 0
    os.kill(state["nodes"][0]["pid"], signal.SIGKILL)
    up.wait_for(lambda: "started again" in up.output.read_text())
    assert re.search(r"^\d{4}-\d\d-\d\dT[\d:.]+Z node-.* started again$", up.output.read_text(), re.MULTILINE)
    up.wait_for(lambda: up.state()["nodes"][0]["pid"] not in (None, state["nodes"][0]["pid"]))
    again = up.state()["nodes"][0]
    assert (again["restarts"], again["replica"], again["folder"]) == (1, "a", str(up.folder / "c" / "group-0" / "a"))
    assert is_alive(again["pid"])
    shown = run("accounts", "show", "name:a", "--json", *server)
    assert shown.returncode == 0, shown.stderr
    assert json.loads(shown.stdout)[0]["ledger_code"] == "EUR"
    up.process.send_signal(signal.SIGTERM)
    assert up.process.wait(WAIT_S_MAX) == 0, up.output.read_text()
    assert "Stopped clean." in up.output.read_text()
    verified = run("verify", str(up.folder / "c" / "group-0" / "a"), "--json")
    assert verified.returncode == 0, verified.stderr
    told = json.loads(verified.stdout)
    assert told["accounts"] == 1
    assert told["log"]["last_index"] >= told["log_index"] > 1


@pytest.mark.long
def test_nodes_and_routers_exit_after_their_supervisor_is_killed(up: Up) -> None:
    state = up.state()
    pids = [one["pid"] for one in state["nodes"] + state["routers"]]
    up.process.kill()
    up.process.wait()
    deadline = time.monotonic() + WAIT_S_MAX
    while any(is_alive(pid) for pid in pids):
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.long
def test_up_reload_starts_replicas_that_were_added_to_cluster_yml(up: Up) -> None:
    state, path = up.state(), up.folder / "c" / "cluster.yml"
    server = ["--server", state["router"], "--deadline", "60"]
    config = msgspec.yaml.decode(path.read_bytes())
    replicas = config["groups"][0]["replicas"]
    for name in "bc":
        ports = {key: free_address() for key in ("peer", "grpc", "link")}
        replicas.append({"id": name, "folder": f"group-0/{name}", **ports})
    path.write_bytes(msgspec.yaml.encode(config))
    reloaded = run("up", "--reload", "--folder", str(up.folder / "c"))
    assert reloaded.returncode == 0, reloaded.stderr
    chosen = run("replicas", "a", "b", "c", *server)
    assert chosen.returncode == 0, chosen.stderr
    assert run("accounts", "create", "name:a", "--ledger", "EUR", *server).returncode == 0
    assert [one["replica"] for one in up.state()["nodes"]] == ["a", "b", "c"]
    up.process.send_signal(signal.SIGTERM)
    assert up.process.wait(WAIT_S_MAX) == 0, up.output.read_text()


@pytest.mark.long
def test_group_is_added_without_restarting_running_processes(up: Up) -> None:
    state, folder = up.state(), str(up.folder / "c")
    server = ["--server", state["router"], "--deadline", "60"]
    done = run("groups", "add", "--wait", "--folder", folder)
    assert done.returncode == 0, done.stderr
    assert "group 1 has taken over its accounts" in done.stdout

    def slots() -> list[int]:
        listed = run("groups", "list", "--json", *server)
        return [one["slots"] for one in json.loads(listed.stdout)] if listed.returncode == 0 else []

    up.wait_for(lambda: slots() == [2048, 2048])
    for kind in ("nodes", "routers"):
        before = {one["name"]: one["pid"] for one in state[kind]}
        assert before.items() <= {one["name"]: one["pid"] for one in up.state()[kind]}.items()


@pytest.mark.long
def test_up_reload_fails_if_the_supervisor_is_not_running(tmp_path: Path) -> None:
    refused = run("up", "--reload", "--folder", str(tmp_path))
    assert refused.returncode == ExitCode.UNREACHABLE
    assert "`posting-engine up` is not running" in refused.stderr
