"""Tests how `up` handles an already running cluster, a configuration reload and a disk that it cannot write to."""

import asyncio
import errno
import json
import os
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from cli.cluster import preflight
from cli.cluster import supervisor as mending
from cli.cluster import supervisor as supervising
from cli.cluster import up as up_module
from cli.cluster.children import SupervisedProcess
from cli.cluster.supervisor import Supervisor
from cli.cluster.up import _require_no_omitted_members
from cli.main import posting_engine
from engine.config import ClusterConfig, GroupConfig, ReplicaConfig, RouterConfig, load_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.boot import ReplicaPlacement, prepare_replacement
from engine.replication.raft.identity import IDENTITY_FILE, encode_identity, make_identity
from engine.rpc.grpc.server import LEADS
from operations.local_cluster import up_state as sole
from operations.local_cluster.security import secure_cluster
from operations.local_cluster.up_state import (
    PROCESSES_FILE,
    ReloadState,
    find_supervisor_pid,
    hold_supervisor_lock,
    wait_until_reloaded,
    write_reload_state,
)
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from tests.support.cli.scripted_admin import serving
from tests.support.clusters.running_cluster import running, two_groups, until
from tests.support.clusters.running_node import cluster, running_node, write_cluster
from tests.support.ports import free_address


def test_starting_an_already_running_cluster_fails_before_launching_any_process(tmp_path: Path) -> None:
    write_cluster(cluster(tmp_path), tmp_path)
    with hold_supervisor_lock(tmp_path / "logs", "127.0.0.1:7000"):
        done = CliRunner().invoke(posting_engine, ["up", "--folder", str(tmp_path)], standalone_mode=False)
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code == ExitCode.FOLDER_IN_USE
    assert "is running already at 127.0.0.1:7000, by process" in str(done.exception)
    assert [one.name for one in (tmp_path / "logs").iterdir()] == ["up.lock"]


def test_cluster_startup_refuses_an_address_in_use_before_launching_any_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sole, "PORT_FREE_TIMEOUT_S", 0.0)
    config = cluster(tmp_path)
    write_cluster(config, tmp_path)
    address = config.groups[0].replicas[0].grpc
    ready_file = tmp_path / "ready.json"
    ready_file.write_text("of an earlier run")
    asked = ["up", "--folder", str(tmp_path), "--ready-file", str(ready_file)]
    with socket.create_server(split_address(address)):
        done = CliRunner().invoke(posting_engine, asked, standalone_mode=False)
    assert not ready_file.exists()
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code == ExitCode.ADDRESS_IN_USE
    assert f"{address} is in use" in str(done.exception)
    assert [one.name for one in (tmp_path / "logs").iterdir()] == ["up.lock"]


@pytest.mark.long
def test_reload_requested_during_compilation_runs_after_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = list[str]()

    async def run(supervisor: Supervisor, _: object, greet: Callable[[], None]) -> bool:
        monkeypatch.setattr(supervisor, "reload_soon", lambda: done.append("reloaded"))
        greet()
        return True

    monkeypatch.setattr(up_module, "compile_once", lambda _: os.kill(os.getpid(), supervising.RELOAD))
    monkeypatch.setattr(up_module, "run_supervisor", run)
    write_cluster(cluster(tmp_path), tmp_path)
    before = signal.getsignal(supervising.RELOAD)
    said = CliRunner().invoke(posting_engine, ["up", "--folder", str(tmp_path)], standalone_mode=False)
    signal.signal(supervising.RELOAD, before)
    assert (done, "Stopped clean." in said.output) == (["reloaded"], True)


async def test_up_does_not_report_serving_because_a_copy_of_the_cluster_has_taken_its_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SupervisedProcess, "start", lambda *_: None)
    config = cluster(tmp_path)
    path = write_cluster(config, tmp_path)
    owner, copy = (
        Supervisor(config, file, tmp_path / "logs", lambda _: None) for file in (path, tmp_path / "copy/cluster.yml")
    )
    async with running_node(config, config_path=path):
        copy.start()
        copy_is_ready = asyncio.create_task(copy.wait_until_ready())
        owner.start()
        assert await owner.wait_until_ready()
        assert not (await asyncio.wait({copy_is_ready}, timeout=0.5))[0]
        copy.nodes[0].gave_up = ExitCode.ADDRESS_IN_USE
        copy.request_stop()
        assert not await copy_is_ready


def test_supervisor_lock_can_be_reacquired_after_release(tmp_path: Path) -> None:
    for _ in range(2):
        with hold_supervisor_lock(tmp_path / "logs", "127.0.0.1:7000"):
            pass


def test_supervisor_pid_is_found_only_while_the_lock_is_held(tmp_path: Path) -> None:
    assert find_supervisor_pid(tmp_path / "logs") is None
    with hold_supervisor_lock(tmp_path / "logs", "127.0.0.1:7000"):
        assert find_supervisor_pid(tmp_path / "logs") == os.getpid()
    assert find_supervisor_pid(tmp_path / "logs") is None


async def test_failed_ready_file_write_is_retried_without_stopping_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervising, "PUBLISH_RETRY_S", 0.01)
    said: list[str] = []
    told: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    failures = [OSError(errno.ENOSPC, "No space left on device")] * 3

    def tell(text: str) -> None:
        if failures:
            raise failures.pop()
        told.set_result(text)

    one = Supervisor(cluster(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", said.append)
    one.start_publishing(tell)
    assert "cluster_id" in await asyncio.wait_for(told, 20)
    assert said == [
        "the ready file cannot be written (No space left on device): the cluster keeps running, and the write will be "
        "retried"
    ]


def two_groups_of_three(folder: Path) -> ClusterConfig:
    one = cluster(folder)
    groups = tuple(
        GroupConfig(
            group=number,
            replicas=tuple(
                ReplicaConfig(id=name, peer=free_address(), grpc=free_address(), folder=str(folder / f"{number}{name}"))
                for name in "abc"
            ),
        )
        for number in range(2)
    )
    return msgspec.structs.replace(one, groups=groups, routers=(RouterConfig(grpc=free_address()),))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("silent", "is_ready"),
    [
        ({"node-0-a", "node-1-c"}, True),
        ({"node-0-a", "node-0-b"}, False),
        ({"router-0"}, False),
    ],
)
async def test_startup_proceeds_after_its_timeout_only_if_groups_have_majorities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, silent: set[str], is_ready: bool
) -> None:
    async def settled(child: SupervisedProcess, _: object) -> bool:
        await asyncio.sleep(60 if child.name in silent else 0)
        return True

    monkeypatch.setattr(supervising, "READY_S_MAX", 0.2)
    monkeypatch.setattr(supervising, "wait_until_settled", settled)
    one = Supervisor(two_groups_of_three(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)
    if is_ready:
        assert await one.wait_until_ready()
        assert {child.name for child in one.unavailable_children} == silent
        return
    with pytest.raises(EngineStopped) as stopped:
        await one.wait_until_ready()
    assert stopped.value.code is ExitCode.UNREACHABLE


async def test_startup_timeout_is_extended_while_a_node_loads_its_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said, has_loaded = list[str](), asyncio.Event()

    async def settled(*_: object) -> bool:
        await has_loaded.wait()
        return True

    def announce(sentence: str) -> None:
        said.append(sentence)
        if len(said) == 3:
            has_loaded.set()

    monkeypatch.setattr(supervising, "READY_S_MAX", 0.01)
    monkeypatch.setattr(supervising, "wait_until_settled", settled)
    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    one = Supervisor(two_groups_of_three(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", announce)
    assert await one.wait_until_ready()
    assert not one.unavailable_children
    assert "a large store takes minutes: node-0-a, node-0-b" in said[0]
    one._serving.clear()
    has_loaded.clear()
    asyncio.get_running_loop().call_later(0.05, has_loaded.set)
    await one._wait_for_start(one.nodes[0])
    assert one.nodes[0] in one._serving, "as after a reload"


async def test_startup_times_out_if_a_node_listens_but_never_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervising, "READY_S_MAX", 0.01)
    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    config = cluster(tmp_path)
    one = Supervisor(config, tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)
    with (
        socket.create_server(split_address(config.groups[0].replicas[0].grpc)),
        pytest.raises(EngineStopped) as stopped,
    ):
        await one.wait_until_ready()
    assert stopped.value.code is ExitCode.UNREACHABLE


async def test_failed_router_or_new_group_does_not_stop_a_serving_cluster(tmp_path: Path) -> None:
    said: list[str] = []
    one = Supervisor(two_groups_of_three(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", said.append)
    (router,) = one.routers
    router.gave_up = ExitCode.CONFIG_INVALID
    one.start_publishing(lambda _: None)
    one._handle_crash(router, ExitCode.CONFIG_INVALID)
    assert not one._stop_requested.is_set()
    assert "router-0 ended with 64 (CONFIG_INVALID)" in said[0]
    one._serving.update(one.nodes[:3])
    for node in one.nodes[3:]:
        node.gave_up = ExitCode.CONFIG_INVALID
        one._handle_crash(node, ExitCode.CONFIG_INVALID)
        assert not one._stop_requested.is_set()
    for node in one.nodes[:3]:
        node.gave_up = ExitCode.DATA_DAMAGED
        one._handle_crash(node, ExitCode.DATA_DAMAGED)
        assert one._stop_requested.is_set() == (node is one.nodes[2])


async def test_full_disks_in_a_group_stop_the_cluster_only_during_startup(tmp_path: Path) -> None:
    """They are started again once there is room."""
    one = Supervisor(two_groups_of_three(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)
    for has_served in (True, False):
        if has_served:
            one.start_publishing(lambda _: None)
            one._serving.update(one.nodes)
        else:
            one._publish = None
        for node in one.nodes[:3]:
            node.gave_up = ExitCode.DISK_FULL
            one._handle_crash(node, ExitCode.DISK_FULL)
        assert one._stop_requested.is_set() is not has_served


async def test_supervisor_detects_that_a_failed_replica_was_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mending, "REPAIR_POLL_INTERVAL_S", 0.01)
    config = two_groups_of_three(tmp_path)
    place = mending.ReplicaLocator(write_cluster(config, tmp_path), 0, "b")
    folder = tmp_path / "0b" / "log"
    folder.mkdir(parents=True)
    waiting = asyncio.create_task(mending.wait_until_repaired(place, ExitCode.DATA_MISSING))
    await asyncio.sleep(0.1)
    own = make_identity(config.cluster_id, 0, "b", now_ns=1)  # what a start in an emptied folder leaves
    (folder / IDENTITY_FILE).write_bytes(encode_identity(own))
    await asyncio.sleep(0.1)
    assert not waiting.done()
    (folder / IDENTITY_FILE).unlink()
    prepare_replacement(ReplicaPlacement(config.cluster_id, 0, "b", ("a", "b", "c")), folder)
    assert await asyncio.wait_for(waiting, 20) == "its folder was replaced"
    assert await mending.wait_until_repaired(place, ExitCode.APPLY_FAILED) is None


async def test_briefly_full_disk_counts_as_repaired_once_space_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mending, "REPAIR_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(mending, "disk_bytes_free", lambda _: 1 << 40)
    place = mending.ReplicaLocator(write_cluster(two_groups_of_three(tmp_path), tmp_path), 0, "b")
    mended = mending.wait_until_repaired(place, ExitCode.DISK_FULL)
    assert await asyncio.wait_for(mended, 20) == "there is room again"


async def test_reload_requested_during_another_reload_runs_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, logs = write_cluster(two_groups_of_three(tmp_path), tmp_path), tmp_path / "logs"
    one = Supervisor(load_config(path), path, logs, lambda _: None)
    one.init_reload_state()
    seen: list[int] = []
    goes_on = asyncio.Event()

    async def go_by(config: ClusterConfig) -> None:
        seen.append(len(config.groups))
        await goes_on.wait()
        one._serving.update(one.children)

    monkeypatch.setattr(one, "_apply_config", go_by)
    one.reload_soon()
    await asyncio.sleep(0)
    write_cluster(msgspec.structs.replace(one.config, groups=one.config.groups[:1]), tmp_path)
    asked_ns = time.monotonic_ns()
    one.reload_soon()
    goes_on.set()
    with hold_supervisor_lock(logs, "127.0.0.1:7000"):
        await asyncio.to_thread(wait_until_reloaded, logs, os.getpid(), asked_ns, 20)
    assert seen == [2, 1]


async def test_reload_health_checks_use_the_current_tls_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else one that takes plain text no longer would seem not to serve."""
    path = write_cluster(two_groups(tmp_path), tmp_path)
    one = Supervisor(load_config(path), path, tmp_path / "logs", lambda _: None)
    asked = list[bool]()

    async def go_by(_: ClusterConfig) -> None:
        asked.append(one.credentials is not None)

    monkeypatch.setattr(one, "_apply_config", go_by)
    for change in (lambda _: None, secure_cluster):
        change(path)
        one.reload_soon()
        assert one._reloading is not None
        await one._reloading
    assert asked == [False, True]


async def test_reload_starts_new_nodes_one_by_one_after_the_restarted_router_is_serving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, did = two_groups_of_three(tmp_path), list[str]()
    before = msgspec.structs.replace(config, groups=config.groups[:1])

    async def stop(child: SupervisedProcess, _: float) -> None:
        did.append(f"stop {child.name}")

    async def settled(child: SupervisedProcess, _: object) -> bool:
        did.append(f"{child.name} serves")
        return False

    monkeypatch.setattr(SupervisedProcess, "start", lambda child, *_: did.append(child.name))
    monkeypatch.setattr(SupervisedProcess, "stop", stop)
    monkeypatch.setattr(supervising, "wait_until_settled", settled)
    one = Supervisor(before, tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)
    await one._apply_config(config)
    assert did[:3] == ["stop router-0", "router-0", "router-0 serves"]
    assert did[3:7] == ["node-1-a", "node-1-a serves", "node-1-b", "node-1-b serves"], "one after another"
    assert [child.name for child in one.nodes] == [f"node-{group}-{name}" for group in range(2) for name in "abc"]


async def test_reload_overlaps_old_and_new_routers_but_stops_nodes_before_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, did = two_groups_of_three(tmp_path), list[str]()

    async def stop(child: SupervisedProcess, _: float) -> None:
        did.append(f"stop {child.name}")

    async def followed(child: SupervisedProcess, successor: SupervisedProcess, _: float) -> bool:
        assert successor is not child
        did.append(f"{child.name} is followed")
        return True

    async def settled(*_: object) -> bool:
        return True

    def start(child: SupervisedProcess, *_: object, after: int | None = None) -> None:
        did.append(f"{child.name} after {after}")

    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    monkeypatch.setattr(SupervisedProcess, "start", start)
    monkeypatch.setattr(SupervisedProcess, "stop", stop)
    monkeypatch.setattr(SupervisedProcess, "wait_for_successor", followed)
    for name in ("wait_until_settled", "wait_until_serving"):
        monkeypatch.setattr(supervising, name, settled)
    await Supervisor(config, tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)._apply_config(config)
    assert did[:3] == ["router-0 after 7", "router-0 is followed", "stop router-0"]
    assert did[3:5] == ["stop node-0-a", "node-0-a after None"]


async def test_old_router_keeps_serving_if_its_replacement_crashes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = msgspec.structs.replace(cluster(tmp_path), routers=(RouterConfig(grpc=free_address()),))

    class Runs:
        pid, returncode = 7, None

        def __init__(self) -> None:
            self.ended = asyncio.Event()

        async def wait(self) -> int:
            await self.ended.wait()
            return 0

        def send_signal(self, _: int) -> None:
            self.ended.set()

    async def launch(command: list[str], _: Path) -> Runs:
        if "--after" in command:
            raise OSError("its port is in use")
        return Runs()

    one = Supervisor(config, tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)
    (before,) = one.routers
    monkeypatch.setattr(supervising.ForkServers, "get_launcher", lambda *_: launch)
    before._launch = launch  # type: ignore[assignment]
    before.start(one._handle_crash)
    while before.pid is None:
        await asyncio.sleep(0.01)
    failed = await one._apply_config(config)
    assert failed is not None
    assert (failed is not before, failed.name) == (True, "router-0")
    assert one.routers == [before]
    assert isinstance(before._process, Runs)
    assert (before._stopping.is_set(), before._process.ended.is_set()) == (False, False)
    assert await before.stop(20)


async def test_reload_restarts_lagging_replicas_first_and_leaders_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, did = two_groups_of_three(tmp_path), list[str]()
    leading = {config.groups[0].replicas[0].grpc, config.groups[1].replicas[1].grpc}

    async def holds(address: str, _: object, what: str) -> bool:
        return address in leading if what == LEADS else not (what and address == config.groups[0].replicas[2].grpc)

    async def nothing(*_: object) -> bool:
        return True

    def start(child: SupervisedProcess, *_: object, after: int | None = None) -> None:
        did.append(child.name)

    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    monkeypatch.setattr(SupervisedProcess, "start", start)
    for name in ("stop", "wait_for_successor"):
        monkeypatch.setattr(SupervisedProcess, name, nothing)
    for name in ("wait_until_settled", "wait_until_serving"):
        monkeypatch.setattr(supervising, name, nothing)
    monkeypatch.setattr(supervising, "check_health", holds)
    await Supervisor(config, tmp_path / "cluster.yml", tmp_path / "logs", lambda _: None)._apply_config(config)
    assert did[1:] == ["node-0-c", "node-0-b", "node-1-a", "node-1-c", "node-0-a", "node-1-b"]


async def test_reload_stops_at_the_first_node_that_fails_with_the_new_config(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, did = two_groups_of_three(tmp_path), list[str]()

    async def nothing(*_: object) -> bool:
        return True

    async def settled(child: SupervisedProcess, _: object) -> bool:
        return child.name != "node-0-b"

    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    monkeypatch.setattr(SupervisedProcess, "start", lambda child, *_, after=None: did.append(child.name))
    for name in ("stop", "wait_for_successor"):
        monkeypatch.setattr(SupervisedProcess, name, nothing)
    for name, instead in (("wait_until_settled", settled), ("wait_until_serving", nothing), ("check_health", nothing)):
        monkeypatch.setattr(supervising, name, instead)
    path, said = write_cluster(config, tmp_path), list[str]()
    one = Supervisor(config, path, tmp_path / "logs", said.append)
    one._serving.update(one.children)
    one.reload_soon()
    while not said:
        await asyncio.sleep(0.01)
    assert did == ["router-0", "node-0-a", "node-0-b"]
    assert "node-0-b failed to start with" in said[0]
    assert "the remaining processes were not restarted" in said[0]
    assert len(one.nodes) == 6


async def reloaded(
    folder: Path, monkeypatch: pytest.MonkeyPatch, *, frozen: str = "", lost: str = "", moved: str = ""
) -> tuple[list[str], str]:
    """Reload a cluster with faults in group 0, by its replicas' names; return who was started, and what was said."""
    config, did, said = two_groups_of_three(folder), list[str](), list[str]()
    silent = {one.grpc for one in config.groups[0].replicas if one.id in frozen + lost}

    async def nothing(*_: object) -> bool:
        return True

    async def holds(address: str, _: object, what: str = "") -> bool:
        return address not in silent and not what

    async def until_serving(address: str, *_: object) -> None:
        await asyncio.sleep(60 if address in silent else 0)

    def start(child: SupervisedProcess, *_: object, after: int | None = None) -> None:
        did.append(child.name)
        if child.name == f"node-0-{frozen}":
            silent.clear()

    monkeypatch.setattr(SupervisedProcess, "pid", property(lambda child: None if child.name == f"node-0-{lost}" else 7))
    monkeypatch.setattr(SupervisedProcess, "start", start)
    for name in ("stop", "wait_for_successor"):
        monkeypatch.setattr(SupervisedProcess, name, nothing)
    monkeypatch.setattr(supervising, "wait_until_settled", lambda child, _: holds(child.address, None))
    monkeypatch.setattr(supervising, "wait_until_serving", until_serving)
    monkeypatch.setattr(supervising, "check_health", holds)
    path = write_cluster(config, folder)
    one = Supervisor(config, path, folder / "logs", said.append)
    one._serving.update(one.children)
    for replica in config.groups[0].replicas:
        if replica.id in moved:
            path.write_text(path.read_text().replace(replica.peer, free_address()))
    one.reload_soon()
    assert one._reloading is not None
    await one._reloading
    return did, said[0]


@pytest.mark.long
async def test_reload_restarts_a_frozen_replica_before_the_healthy_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    did, said = await reloaded(tmp_path, monkeypatch, frozen="c")
    assert (did[:4], len(did)) == (["router-0", "node-0-c", "node-0-a", "node-0-b"], 7)
    assert said.startswith("all processes use")


async def test_reload_does_not_restart_a_replica_that_the_leader_needs_for_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def holds(_: str, __: object, what: str) -> bool:
        return what == "needs/b"

    monkeypatch.setattr(preflight, "check_health", holds)
    monkeypatch.setattr(supervising, "SPARE_REPLICA_TIMEOUT_S", 0.0)
    did, said = await reloaded(tmp_path, monkeypatch)
    assert (did, said.split(",")[0]) == (["router-0", "node-0-a"], "group 0 would stop without replica b")


async def test_a_reload_that_is_interrupted_restarts_no_further_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def caught_up(_: Supervisor, child: SupervisedProcess) -> None:
        if child.name == "node-0-a":
            (tmp_path / "logs" / sole.HALT_FILE).touch()

    monkeypatch.setattr(Supervisor, "_wait_until_caught_up", caught_up)
    did, said = await reloaded(tmp_path, monkeypatch)
    assert (did, said.split(":")[0]) == (["router-0", "node-0-a"], "interrupted before node-0-b")
    assert not (tmp_path / "logs" / sole.HALT_FILE).exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_ctrl_c_halts_a_reload_and_waits_for_its_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def wait(logs: Path, *_: object) -> None:
        if (logs / sole.HALT_FILE).exists():
            raise EngineStopped(ExitCode.INCOMPLETE, "halted")
        if number == signal.SIGINT or signal.getsignal(number) is signal.default_int_handler:
            raise KeyboardInterrupt

    write_cluster(cluster(tmp_path), tmp_path)
    monkeypatch.setattr(os, "kill", lambda *_: None)
    monkeypatch.setattr(up_module, "wait_until_reloaded", wait)
    with hold_supervisor_lock(tmp_path / "logs", "127.0.0.1:7000"):
        write_reload_state(tmp_path / "logs", ReloadState(os.getpid(), begun_ns=0))
        done = CliRunner().invoke(posting_engine, ["up", "--reload", "--folder", str(tmp_path)])
    assert str(done.exception) == "halted"


async def test_reload_leaves_healthy_replicas_running_if_a_down_replica_cannot_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    did, said = await reloaded(tmp_path, monkeypatch, lost="c")
    assert did == ["router-0", "node-0-c"]
    assert said.startswith("node-0-c failed to start with")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("folder", "started"), [("1b", 0), ("elsewhere", 7)])
async def test_reload_restarts_nothing_while_a_replicas_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, started: int
) -> None:
    (tmp_path / folder).mkdir()
    monkeypatch.setattr(preflight, "disk_bytes_free", lambda path: 3 << 20 if path.name == folder else 1 << 40)
    did, said = await reloaded(tmp_path, monkeypatch)
    assert len(did) == started
    assert ("cluster is unchanged: replica b of group 1 has 3 MiB left" in said) == (not started)


async def test_frozen_process_fails_health_checks_immediately_and_can_be_stopped(tmp_path: Path) -> None:
    one = Supervisor(cluster(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", print)
    child = SupervisedProcess("frozen", ["sleep", "600"], group=0, address=free_address(), log=tmp_path / "log")
    child.start(print)
    await until(lambda: child.pid, "it runs")
    assert not child.is_frozen
    child._signal(signal.SIGSTOP)
    await until(lambda: child.is_frozen, "it is frozen")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("check_health", "wait_until_serving"):
            patch.setattr(supervising, name, None)
        assert not await one._check_health(child)
        assert not await one._wait_for_health(child)
    assert await child.stop(30), "it was killed at the deadline"


@pytest.mark.parametrize(("moved", "started"), [("b", 7), ("ab", 0), ("abc", 0)])
async def test_reload_refuses_address_changes_that_would_disconnect_replicas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moved: str, started: int
) -> None:
    did, said = await reloaded(tmp_path, monkeypatch, moved=moved)
    assert len(did) == started
    assert ("change one replica's addresses per reload" in said) == (not started)
    if not started:
        with pytest.raises(EngineStopped) as refused:
            wait_until_reloaded(tmp_path / "logs", os.getpid(), 0, 20)
        assert refused.value.code is ExitCode.REFUSED


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "after", "lost", "why"),
    [
        ("", "{plain: preferred}", "", ""),
        ("{plain: accepted}", "{}", "", ""),
        ("{}", "{plain: accepted}", "", ""),
        ("", "{plain: preferred}", "node-1-b.pem", "node-1-b.pem cannot be read"),
        ("", "{}", "", "first reload with `security: {plain: preferred}`"),
        ("{plain: preferred}", "{}", "", "first reload with `security: {plain: accepted}`"),
        ("{}", "", "", "first reload with `security: {plain: accepted}`"),
    ],
)
async def test_reload_to_tls_requires_each_step_in_order_and_all_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, before: str, after: str, lost: str, why: str
) -> None:
    path, said, gone_by = write_cluster(two_groups_of_three(tmp_path), tmp_path), list[str](), list[ClusterConfig]()
    plain = path.read_text()
    secure_cluster(path)

    async def go_by(config: ClusterConfig) -> None:
        gone_by.append(config)

    path.write_text(plain + f"\nsecurity: {before}\n" * bool(before))
    one = Supervisor(load_config(path), path, tmp_path / "logs", said.append)
    one._serving.update(one.children)
    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    monkeypatch.setattr(one, "_apply_config", go_by)
    path.write_text(plain + f"\nsecurity: {after}\n" * bool(after))
    if lost:
        (tmp_path / "certificates" / lost).unlink()
    one.reload_soon()
    assert one._reloading is not None
    await one._reloading
    assert (bool(gone_by), why in said[0]) == (not why, True)


async def test_reload_is_refused_for_an_empty_data_folder_or_an_address_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups_of_three(tmp_path)
    path, folder, address = write_cluster(config, tmp_path), config.groups[0].replicas[1].folder, free_address()
    one, text = Supervisor(config, path, tmp_path / "logs", print), path.read_text()
    monkeypatch.setattr(SupervisedProcess, "pid", 7)
    monkeypatch.setattr(preflight, "has_data", lambda asked: asked == Path(folder))
    with socket.create_server(split_address(address)), socket.create_server(split_address(config.routers[0].grpc)):
        await one._validate_new_config(config)
        one.init_reload_state()
        for old, new, why in (
            (folder, f"{folder}x", "correct its folder"),
            (config.routers[0].grpc, address, "listen"),
        ):
            path.write_text(text.replace(old, new))
            with pytest.raises(EngineStopped, match=why):
                await one._validate_new_config(load_config(path))
            with (
                serving({"DescribeCluster": DescribeClusterResponse()}) as asked,
                hold_supervisor_lock(tmp_path / "logs", ""),
            ):
                words = ["upgrade", "--check", "--server", asked, "--folder", str(tmp_path)]
                assert why in str(CliRunner().invoke(posting_engine, words).exception)


@pytest.mark.parametrize("why", ["stays down", "is frozen", "is halted"])
async def test_reload_stops_waiting_for_a_replica_that_cannot_catch_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    async def leads(*_: object) -> bool:
        return True

    one = Supervisor(two_groups_of_three(tmp_path), tmp_path / "cluster.yml", tmp_path / "logs", print)
    monkeypatch.setattr(one, "_check_health", leads)
    one._serving.update(one.children)
    one.nodes[1].gave_up = ExitCode.DATA_MISSING if why == "stays down" else None
    monkeypatch.setattr(SupervisedProcess, "is_frozen", why == "is frozen")
    monkeypatch.setattr(supervising, "LEADERLESS_S_MAX", 0.01 if why == "is frozen" else 60)
    if why == "is halted":
        (tmp_path / "logs" / sole.HALT_FILE).touch()
    await asyncio.wait_for(one._wait_until_caught_up(one.nodes[1]), 20)


def test_reload_refuses_to_switch_from_plaintext_to_tls_in_one_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_cluster(cluster(tmp_path), tmp_path)
    plain = path.read_text()
    monkeypatch.setattr(os, "kill", None)
    with hold_supervisor_lock(tmp_path / "logs", "127.0.0.1:7000"), pytest.raises(EngineStopped, match="three steps"):
        up_module.reload_cluster(tmp_path, secure=True)
    assert path.read_text() == plain


def test_repair_probe_detects_a_restored_replica_certificate(tmp_path: Path) -> None:
    path = write_cluster(two_groups(tmp_path), tmp_path)
    config = secure_cluster(path)
    (tmp_path / "certificates" / "node-0-a.pem").unlink()
    before = mending._run_probe(
        mending.REPAIR_CHECKS[ExitCode.CONFIG_INVALID].probe, mending.ReplicaLocator(path, 0, "a")
    )
    assert secure_cluster(path) == config
    assert mending._run_probe(
        mending.REPAIR_CHECKS[ExitCode.CONFIG_INVALID].probe, mending.ReplicaLocator(path, 0, "a")
    ) not in (None, before)


def test_reload_state_has_the_field_that_a_rollback_requires(tmp_path: Path) -> None:
    Supervisor(cluster(tmp_path), tmp_path / "cluster.yml", tmp_path, lambda _: None).init_reload_state()
    assert json.loads((tmp_path / sole.RELOADED_FILE).read_text())["knows_insecure"] is True


@pytest.mark.long
async def test_reload_refuses_a_config_that_omits_a_group_with_accounts(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    lacking = msgspec.structs.replace(config, groups=config.groups[:1])
    (tmp_path / PROCESSES_FILE).write_text(json.dumps({"router": config.routers[0].grpc}))
    async with running(config) as started:
        await started.log_records()
        await asyncio.to_thread(_require_no_omitted_members, config, tmp_path)
        with pytest.raises(
            EngineStopped, match="is missing group 1, which has accounts: put its section back"
        ) as refused:
            await asyncio.to_thread(_require_no_omitted_members, lacking, tmp_path)
    assert refused.value.code is ExitCode.REFUSED


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("voters", "is_led"), [("abc", True), ("abc", False), ("ab", True)])
async def test_reload_by_signal_refuses_to_drop_a_voter_even_without_a_router(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, voters: str, is_led: bool
) -> None:
    config, told, said = two_groups_of_three(tmp_path), DescribeClusterResponse(), list[str]()

    async def go_by(_: ClusterConfig) -> None:
        said.append("gone by")

    with serving({"DescribeCluster": told}) as address:
        a, b, c = config.groups[0].replicas
        replicas = (msgspec.structs.replace(a, grpc=address, link=None), b, c)
        config = msgspec.structs.replace(config, groups=(GroupConfig(group=0, replicas=replicas),))
        told.cluster_id, role = config.cluster_id, "REPLICA_ROLE_LEADER" if is_led else "REPLICA_ROLE_FOLLOWER"
        group = told.groups.add(leader="a" * is_led)
        group.replicas.add(replica="a", address=address, voters=voters, last_log_index=9, role=role, version="1")
        shorter = msgspec.structs.replace(config, groups=(GroupConfig(group=0, replicas=replicas[:2]),))
        one = Supervisor(config, write_cluster(shorter, tmp_path), tmp_path / "logs", said.append)
        monkeypatch.setattr(SupervisedProcess, "pid", 7)
        monkeypatch.setattr(one, "_apply_config", go_by)
        one._reload_again = True
        await one._reload()
    assert ("is missing replica c of group 0, which can still vote" if "c" in voters else "gone by") in said[0]


def test_waiting_for_a_reload_fails_if_the_cluster_has_stopped(tmp_path: Path) -> None:
    write_reload_state(tmp_path, ReloadState(os.getpid(), begun_ns=0))
    with pytest.raises(EngineStopped) as stopped:
        wait_until_reloaded(tmp_path, os.getpid(), 1, 20)
    assert stopped.value.code is ExitCode.UNREACHABLE
