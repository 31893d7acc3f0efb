"""Before anything is restarted, `upgrade` says what stands in the way."""

from pathlib import Path
from typing import Any

import pytest

from cli.cluster.upgrade import heir_of, look_over, not_restarted, require_router_version, require_version
from cli.options import Target
from engine.exit_codes import EngineStopped
from engine.rpc.process import process
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupDescription, ReplicaDescription
from tests.scripted_admin import serving


def group(*replicas: dict[str, Any], leader: str = "a") -> DescribeClusterResponse:
    """A group whose replicas run version 1.2, but for what is said of each."""
    told = [
        ReplicaDescription(**({"replica": "abcde"[place], "version": "1.2"} | one))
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
        (group({}, {}, SILENT), "would stop with one more replica down, as c is silent: start that first"),
        (group({}, SILENT, SILENT, leader=""), "has no majority, as b and c are silent"),
        (group({}, {}, {}, leader=""), "nobody leads group 0"),
        (group({}, {"damage": "a block is damaged"}, {}), "`posting-engine replace --group 0 --replica b`"),
        (group(*[{"standby": {}}] * 3, leader=""), ""),
        (group({}, *[{**SILENT, "replica": "", "address": f"h:{port}"} for port in (1, 2)]), "h:1 and h:2 are silent"),
        (group({"voters": "abc"}, {}, SILENT, {}, {}), "as c is silent"),
        (group({}, {"shortage": "free 1 MB"}, {}), "replica b of group 0 lacks room: free 1 MB"),
        (group({"copying": "copies group 1"}, {}, {}), "wait until the new group has its accounts"),
        (group({}, {"version": "1.10"}, {}), "runs version 1.10, and 1.3 is installed here"),
    ],
)
def test_what_would_be_refused_is_said_with_its_reason(described: DescribeClusterResponse, sentence: str) -> None:
    refused, notes = look_over(described, "1.3")
    assert len(refused) == bool(sentence), refused
    assert sentence in "".join(refused)
    assert ["callers wait" in one for one in notes] == [True] * (len(described.groups[0].replicas) < 3)


@pytest.mark.parametrize(("runs", "said"), [("1.2", "runs version 1.2, and this"), ("", "runs an older version")])
def test_a_router_with_other_code_is_named(tmp_path: Path, runs: str, said: str) -> None:
    target = Target(None, tmp_path, 0.3, None, None, None, None)
    with serving({"DescribeCluster": DescribeClusterResponse(router_version=runs)}) as address:
        require_router_version(address, target._replace(deadline=60), runs)
        with pytest.raises(EngineStopped, match=said):
            require_router_version(address, target, "1.3")


def test_an_upgrade_asks_for_no_leader_that_would_be_refused() -> None:
    (told,) = group({"voters": "abc"}, {}, {"clock_warning": "set it"}, {}).groups
    assert (heir_of(told, ["b", "c", "d"]), heir_of(told, ["c", "d"])) == ("b", "")


def test_who_runs_for_longer_than_the_upgrade_took_was_not_restarted() -> None:
    described = group({"uptime_ms": 4_000}, {"uptime_ms": 6_000}, SILENT)
    assert not_restarted(described, 5.0) == ["replica b of group 0"]


def test_who_was_restarted_with_other_code_of_the_same_number_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "__file__", str(tmp_path / "engine/rpc/process/process.py"))
    (tmp_path / "router").mkdir()
    running = ReplicaDescription(replica="b", version=process.installed_version())
    require_version(running, 1, process.installed_version())
    (tmp_path / "router" / "new.py").write_text("pass")
    with pytest.raises(EngineStopped, match="replica b of group 1 was restarted with version"):
        require_version(running, 1, process.installed_version())
