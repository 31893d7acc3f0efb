"""Tests that `upgrade` reports every obstacle before it restarts any process."""

import json
import os
import queue
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from click.testing import CliRunner

from cli.cluster import upgrade
from cli.cluster.up import _require_no_omitted_members
from cli.cluster.upgrade import (
    check_upgrade,
    choose_next_leader,
    find_unrestarted_replicas,
    require_router_version,
    require_version,
)
from cli.main import posting_engine
from engine.config import GroupConfig, ReplicaConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.process import process
from engine.upgrade_gate.levels import PREVIOUS_LEVEL
from operations.common.target import ClusterTarget
from operations.local_cluster.up_state import PROCESSES_FILE, ReloadState, hold_supervisor_lock, write_reload_state
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupDescription, ReplicaDescription
from tests.support.cli.scripted_admin import serving
from tests.support.clusters.running_node import cluster, write_cluster
from tests.support.ports import free_address


def group(*replicas: dict[str, Any], leader: str = "a") -> DescribeClusterResponse:
    """A group whose replicas run version 1.2, but for what is said of each."""
    told = [
        ReplicaDescription(**({"replica": "abcde"[place], "version": "1.2", "format_level": PREVIOUS_LEVEL} | one))
        for place, one in enumerate(replicas)
    ]
    return DescribeClusterResponse(groups=[GroupDescription(group=0, leader=leader, replicas=told)])


SILENT: dict[str, Any] = {"version": ""}


@pytest.mark.parametrize(
    ("described", "sentence"),
    [
        (group({}, {}, {}), ""),
        (group({}), ""),
        (group({}, {}), ""),
        (group({}, {}, {}, {}, SILENT), ""),
        (
            group({}, {}, SILENT),
            "would stop with one more replica down, because c is silent: start the missing replicas first",
        ),
        (group({}, SILENT, SILENT, leader=""), "has no majority, because b and c are silent"),
        (group({}, {}, {}, leader=""), "group 0 has no leader"),
        (group({}, {"damage": "a block is damaged"}, {}), "`posting-engine replace --group 0 --replica b`"),
        (group(*[{"standby": {}}] * 3, leader=""), ""),
        (group({}, *[{**SILENT, "replica": "", "address": f"h:{port}"} for port in (1, 2)]), "h:1 and h:2 are silent"),
        (group({"voters": "abc"}, {}, SILENT, {}, {}), "because c is silent"),
        (group({}, {"shortage": "free 1 MB"}, {}), "replica b of group 0 is low on storage: free 1 MB"),
        (group(*[{"shortage": "the map of /a is nearly full: raise `store_map_bytes_max` and restart"}] * 3), ""),
        (group({"copying": "copies group 1"}, {}, {}), "wait until the new group has its accounts"),
        (group({}, {"version": "1.10"}, {}), "runs version 1.10, but the installed version 1.3"),
    ],
)
def test_upgrade_precheck_reports_each_obstacle_with_its_reason(
    described: DescribeClusterResponse, sentence: str
) -> None:
    refused, notes = check_upgrade(described, "1.3")
    assert len(refused) == bool(sentence), refused
    assert sentence in "".join(refused)
    assert ["callers wait" in one for one in notes] == [True] * (len(described.groups[0].replicas) < 3)


def test_router_running_the_wrong_version_is_reported(tmp_path: Path) -> None:
    target = ClusterTarget(None, tmp_path, 0.3, None, None, None, None)
    with serving({"DescribeCluster": DescribeClusterResponse(router_version="1.2")}) as address:
        require_router_version(address, target._replace(deadline=60), "1.2")
        with pytest.raises(EngineStopped, match=r"runs version 1\.2, but this"):
            require_router_version(address, target, "1.3")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("voters", "in_file", "advice"),
    [("abcde", "abc", "a b c"), ("abc", "cde", "c d"), ("abc", "abc", ""), ("abc", "abcde", ""), ("", "a", "")],
)
def test_cluster_file_that_omits_a_voter_is_rejected(tmp_path: Path, voters: str, in_file: str, advice: str) -> None:
    replicas = tuple(
        ReplicaConfig(id=one, peer=free_address(), grpc=free_address(), folder=str(tmp_path / one)) for one in in_file
    )
    config = msgspec.structs.replace(cluster(tmp_path), groups=(GroupConfig(group=0, replicas=replicas),))
    write_cluster(config, tmp_path)
    described = group({"voters": voters, "version": "0"}, *[{"version": "0"}] * 3, SILENT)
    described.cluster_id = config.cluster_id
    with serving({"DescribeCluster": described}) as address, hold_supervisor_lock(tmp_path / "logs", address):
        write_reload_state(tmp_path / "logs", ReloadState(os.getpid(), begun_ns=0))
        (tmp_path / "logs" / PROCESSES_FILE).write_text(json.dumps({"router": address}))
        words = ["upgrade", "--check", "--server", address, "--folder", str(tmp_path)]
        checked = CliRunner().invoke(posting_engine, words, standalone_mode=False).exception
        if advice:
            assert f"`posting-engine replicas {advice} --group 0`" in str(checked)
            with pytest.raises(EngineStopped, match=f"`posting-engine replicas {advice} --group 0`"):
                _require_no_omitted_members(config, tmp_path / "logs")
        else:
            assert checked is None
            _require_no_omitted_members(config, tmp_path / "logs")


def test_upgrade_prints_which_replica_it_is_waiting_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said = queue.Queue[str]()

    def never_restarted(*_: object) -> None:
        raise EngineStopped(ExitCode.REFUSED, said.get(timeout=20))

    monkeypatch.setattr(upgrade.click, "echo", lambda words, err: said.put(words))
    monkeypatch.setattr(upgrade, "_describe_group", lambda *_: GroupDescription())
    monkeypatch.setattr(upgrade, "_wait_until_restarted", never_restarted)
    target = ClusterTarget(None, tmp_path, 0.0, None, None, None, None)
    with pytest.raises(EngineStopped, match="for replica a of group 0 to start again"):
        upgrade._restart_all(cast(Any, None), target, cluster(tmp_path), ["true"], "1.3")


def test_upgrade_does_not_restart_a_replica_needed_for_quorum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def holds(*_: object) -> bool:
        return True

    monkeypatch.setattr("cli.cluster.preflight.check_health", holds)
    monkeypatch.setattr(upgrade, "_describe_group", lambda *_: group({}).groups[0])
    monkeypatch.setattr(upgrade, "SPARE_LEADER_TIMEOUT_S", 0.0)
    write_cluster(cluster(tmp_path), tmp_path)
    with serving({"DescribeCluster": group(*[{"version": "0"}] * 3)}) as address:
        checked = CliRunner().invoke(
            posting_engine, ["upgrade", "--check", "--server", address, "--folder", str(tmp_path)]
        )
    assert "nothing is restarted: group 0 would stop without replica a" in str(checked.exception)
    target = ClusterTarget(None, tmp_path, 0.0, None, None, None, None)
    with pytest.raises(EngineStopped, match="would stop without replica a"):
        upgrade._restart_all(cast(Any, None), target, cluster(tmp_path), ["false"], "1.3")


def test_upgrade_never_picks_an_ineligible_replica_as_the_next_leader() -> None:
    (told,) = group({"voters": "abc"}, {}, {"clock_warning": "set it"}, {}).groups
    assert (choose_next_leader(told, ["b", "c", "d"]), choose_next_leader(told, ["c", "d"])) == ("b", "")


def test_replica_with_uptime_longer_than_the_upgrade_counts_as_not_restarted() -> None:
    described = group({"uptime_ms": 4_000}, {"uptime_ms": 6_000}, SILENT)
    assert find_unrestarted_replicas(described, 5.0) == ["replica b of group 0"]


def test_replica_with_the_same_version_number_but_different_code_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "__file__", str(tmp_path / "engine/process/process.py"))
    (tmp_path / "router").mkdir()
    running = ReplicaDescription(replica="b", version=process.installed_version())
    require_version(running, 1, process.installed_version())
    (tmp_path / "router" / "new.py").write_text("pass")
    with pytest.raises(EngineStopped, match="replica b of group 1 was restarted with version"):
        require_version(running, 1, process.installed_version())
