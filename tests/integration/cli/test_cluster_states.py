"""Tests that each operator command either works or explains its refusal in every cluster state."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import msgspec
import pytest
from click.testing import CliRunner, Result

from cli.main import posting_engine
from engine.config import ClusterConfig, GroupConfig, PlainTextMode, ReplicaConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.process import ProcessLifetime
from engine.rpc.faults import CallFailed
from engine.service.api.admin import VERSION
from engine.service.health import disk_monitor
from engine.service.metrics import exposition
from engine.service.node import serve_node
from engine.service.pipeline.leader import RECORD_WAIT_S_MAX
from engine.service.replica import Replica
from engine.service.replica_identity import ReplicaIdentity
from operations.common.credentials import load_operator_credentials
from operations.local_cluster.security import secure_cluster
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, GroupDescription
from tests.support.cli.cluster_states import COMMANDS, arguments_of
from tests.support.clusters.metrics_scrape import figures
from tests.support.clusters.running_cluster import CALL_S, Running, routing, running, two_groups, until
from tests.support.clusters.running_node import identity, running_node, transfer, write_cluster
from tests.support.clusters.unresponsive_group import without
from tests.support.manual.runbook import advised
from tests.support.ports import free_address
from tests.support.storage.disk_damage import BATCH, BATCHES, MARKED, flip

pytestmark = pytest.mark.long

CRASHED = frozenset({ExitCode.FAILED, ExitCode.APPLY_FAILED})
STATES = (
    *("nothing there", "stopped", "a group is silent", "running", "half added", "secure", "half switched"),
    *("b is behind", "b is full", "b is new", "b is away", "no majority"),
)
REFUSED_AT_ONCE = {
    "b is full": dict.fromkeys(("lead b", "replicas b", "replicas a b"), "is nearly full"),
    "b is away": {"lead b": "cannot reach it"},
    "b is new": {"lead b": "has no vote"},
    "no majority": dict.fromkeys(("lead a", "replicas a"), "start the replicas that are down"),
    "half added": {"lead a --group 1": "start the replicas that are down"},
}
"""By state: commands that would make it worse, or wait in vain, and what they say."""
ALICE, BOB = identity(1), identity(2)


class Three:
    """One group of three replicas in this process, behind a router."""

    cluster: Running

    def __init__(self, folder: Path) -> None:
        base = two_groups(folder, reread_bytes_per_s=1 << 30)
        self.sections = {name: _section(name, folder) for name in "abc"}
        self.config = msgspec.structs.replace(
            base, groups=(GroupConfig(group=0, replicas=tuple(self.sections.values())),)
        )
        self.folder = folder
        self.replicas: dict[str, Replica] = {}
        self._serving: dict[str, tuple[ProcessLifetime, asyncio.Task[None]]] = {}

    def start(self, name: str) -> None:
        lifetime, place = (
            ProcessLifetime(),
            ReplicaIdentity(self.config, 0, self.sections[name]),
        )
        self._serving[name] = lifetime, asyncio.create_task(serve_node(place, lifetime))

    async def stop(self, *names: str) -> None:
        """Those that are named, or all."""
        ending = [self._serving.pop(name) for name in names or list(self._serving)]
        for lifetime, _ in ending:
            lifetime.end()
        await asyncio.wait_for(asyncio.gather(*(task for _, task in ending)), CALL_S)

    async def do(self, *words: str) -> str:
        """Run a command that must end well."""
        return await self.cluster.command(*words, "--deadline", str(CALL_S))

    async def until(self, holds: Callable[[GroupDescription], object]) -> None:
        async with asyncio.timeout(CALL_S):
            request = DescribeClusterRequest(return_partial_success=True)
            while not holds((await self.cluster.node.admin.DescribeCluster(request)).groups[0]):
                await asyncio.sleep(0.05)

    async def until_figure(self, name: str, holds: Callable[[dict[str, float]], object]) -> None:
        """Wait for what an alarm looks at."""
        async with asyncio.timeout(CALL_S):
            while True:
                with suppress(ValueError):  # no figures this time: Prometheus, too, asks again
                    told = await figures(self.sections[name].metrics or "")
                    if holds({" ".join(key).removeprefix("posting_engine_"): value for key, value in told.items()}):
                        return
                await asyncio.sleep(0.05)

    async def pay(self) -> None:
        assert await self.cluster.post(self.cluster.pay(ALICE, BOB)) == [1]

    def leave_room(self, name: str, wanted_bytes: int) -> None:
        """Let one replica want so much of its disk to be free."""
        place = self.replicas[name].identity
        limits = msgspec.structs.replace(place.config.limits, disk_free_bytes_min=wanted_bytes)
        self.replicas[name].identity = place._replace(config=msgspec.structs.replace(place.config, limits=limits))

    def is_known_as_full(self, name: str, leader: str) -> bool:
        """Return whether the leader knows of a full disk. A follower reports it only with its next response."""
        peers = self.replicas[leader].log.status().peers if leader not in ("", name) else ()
        return any(peer.replica == name and peer.trouble.is_full for peer in peers)

    @contextmanager
    def not_applying(self, name: str) -> Iterator[threading.Event]:
        """Hold up what is logged from now on, until the block ends or the event is set."""
        over = threading.Event()
        self.replicas[name].applier._backlog.release()
        self.replicas[name].applier._enqueue(partial(over.wait, 10 * CALL_S))
        try:
            yield over
        finally:
            over.set()


def _section(name: str, folder: Path) -> ReplicaConfig:
    peer, grpc, link, metrics = (free_address() for _ in range(4))
    return ReplicaConfig(id=name, peer=peer, grpc=grpc, link=link, metrics=metrics, folder=str(folder / name))


@asynccontextmanager
async def three(folder: Path) -> AsyncIterator[Three]:
    """Replica a leads, and there are two accounts."""
    group, begin = Three(folder), Replica.__init__

    def noted(replica: Replica, *arguments: Any, **options: Any) -> None:
        begin(replica, *arguments, **options)
        group.replicas[replica.identity.replica.id] = replica

    async with AsyncExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(Replica, "__init__", noted)
        stack.push_async_callback(group.stop)
        for name in group.sections:
            group.start(name)
        group.cluster = await stack.enter_async_context(routing(group.config))
        await group.until(is_level)
        assert (await group.cluster.node.admin.DescribeCluster(DescribeClusterRequest())).router_version == VERSION
        await group.do("lead", "a")
        await group.cluster.node.make_accounts(ALICE, BOB)
        write_cluster(group.config, folder)
        yield group


def is_level(group: GroupDescription) -> bool:
    applied = {one.applied_index for one in group.replicas}
    return bool(group.leader) and len(applied) == 1 and 0 not in applied


@asynccontextmanager
async def in_state(state: str, folder: Path) -> AsyncIterator[ClusterConfig | None]:
    """A cluster, and what its folder says of it."""
    config = two_groups(folder)
    if state == "nothing there":
        yield None
    elif state == "stopped":
        yield config
    elif state == "a group is silent":
        async with without(config, 1) as (cluster, _, __):
            yield cluster.config
    elif state == "half added":
        config = msgspec.structs.replace(
            config, groups=(config.groups[0], msgspec.structs.replace(config.groups[1], splits=0))
        )
        async with running_node(config), routing(config):
            yield config
    elif state in {"running", "secure", "half switched"}:
        if state != "running":
            plain = PlainTextMode.REFUSED if state == "secure" else PlainTextMode.ACCEPTED
            config = msgspec.structs.replace(config, security=SecurityConfig(plain=plain))
            config = secure_cluster(write_cluster(config, folder))
        async with running(config, load_operator_credentials(config)):
            yield config
    else:
        async with three(folder) as group, AsyncExitStack() as stack:
            if state == "b is behind":
                stack.enter_context(group.not_applying("b"))
                await group.pay()
            elif state == "b is full":
                group.leave_room("b", 1 << 60)
                await group.until(
                    lambda status: status.replicas[1].shortage and group.is_known_as_full("b", status.leader)
                )
            elif state == "b is new":
                await group.do("replicas", "a", "c")
            else:
                await group.stop(*("b" if state == "b is away" else "bc"))
                await group.until(lambda told: state == "b is away" or not told.leader)
            yield group.config
            if state != "no majority":
                await group.pay()


def offered(words: str, folder: Path, deadline_s: float = 1) -> Result:
    return CliRunner().invoke(posting_engine, arguments_of(words, folder, deadline_s), standalone_mode=False)


@pytest.mark.parametrize("state", STATES)
async def test_each_command_succeeds_or_explains_its_refusal_in_every_cluster_state(tmp_path: Path, state: str) -> None:
    async with in_state(state, tmp_path) as config:
        if config is not None:
            write_cluster(config, tmp_path)
        for words, why in REFUSED_AT_ONCE.get(state, {}).items():
            async with asyncio.timeout(60):
                assert why in str((await asyncio.to_thread(offered, words, tmp_path, 90)).exception), words
        wrong = {}
        for words in COMMANDS:
            async with asyncio.timeout(60):
                done = await asyncio.to_thread(offered, words, tmp_path)
            error = done.exception
            is_told = isinstance(error, EngineStopped) and error.code not in CRASHED and len(str(error)) > 20
            if not (error is None or is_told or isinstance(error, click.ClickException)):
                wrong[words] = repr(error)
        assert not wrong
        if state == "half switched":
            await asyncio.to_thread(offered, "roles grant me admin", tmp_path, CALL_S)
            enforced = await asyncio.to_thread(offered, "roles policy enforced", tmp_path, CALL_S)
            assert "plain text would bypass the roles" in str(enforced.exception)


async def test_restore_of_a_cluster_migrating_to_tls_warns_that_it_needs_new_certificates(tmp_path: Path) -> None:
    config = msgspec.structs.replace(two_groups(tmp_path), security=SecurityConfig(plain=PlainTextMode.PREFERRED))
    async with running(secure_cluster(write_cluster(config, tmp_path)), None):
        assert (await asyncio.to_thread(offered, "backup FOLDER/archive", tmp_path, CALL_S)).exception is None
    restored = await asyncio.to_thread(offered, "restore FOLDER/archive --to FOLDER/restored", tmp_path)
    assert "nobody gets in" in restored.output


async def test_stalled_or_full_leader_steps_down_and_its_callers_get_responses(tmp_path: Path) -> None:
    async with three(tmp_path) as group:
        with group.not_applying("a"):
            batch = transfer(99, ALICE, BOB)
            at_leader = asyncio.ensure_future(group.replicas["a"].pipeline.advance_time(0))
            assert await group.cluster.post(batch) == [1]
            assert not group.replicas["a"].is_leader
            with pytest.raises(CallFailed, match="same ids"):
                await asyncio.wait_for(at_leader, RECORD_WAIT_S_MAX / 2)
        await group.do("lead", "a")
        group.leave_room("a", 1 << 60)
        await group.until(lambda told: told.leader in {"b", "c"})
        await group.pay()


async def test_runbook_steps_repair_a_full_disk_and_a_damaged_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_monitor, "SCRUB_PASS_INTERVAL_S", 0.05)
    async with three(tmp_path) as group:
        group.leave_room("c", 1 << 60)
        await group.until_figure("c", lambda told: told["disk_nearly_full"])
        assert f"the disk of {tmp_path / 'c'}" in await group.do(*advised("DiskFull", "DiskFilling"))
        group.leave_room("c", 0)
        await group.until_figure("c", lambda told: not told["disk_nearly_full"])
        assert "the disk of" not in await group.do("describe")

        with monkeypatch.context() as patch:
            patch.setattr(
                group.replicas["c"].log._wal.segmented_log._worker, "_watchdog", SimpleNamespace(stall_s=12.0)
            )
            await group.until_figure("c", lambda metrics: metrics["sync_stall_seconds"] == 12)
            assert "replica c of group 0: its disk has not finished a sync" in await group.do(*advised("DiskStalled"))

        async with _far_behind(group, "c"):
            await group.do(*advised("ReplicaBehind"))
            await group.until(lambda told: told.leader == "b")
            await group.pay()

        await group.do("lead", "a")
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", _slow_in(tmp_path / "a"))
            await group.pay()
            await group.until_figure("a", lambda told: told["sync_seconds_count"] > told["sync_seconds_bucket 0.05"])
            await group.do(*advised("SlowDisk"))
            await group.until(lambda told: told.leader == "b")
            await group.pay()

        await group.do("lead", "a")
        for batch in range(1, BATCHES + 1):
            marks = {"reference": MARKED} if batch == 1 else {}
            await group.cluster.post(*(transfer(batch * BATCH + one, ALICE, BOB, **marks) for one in range(BATCH)))
        await until(lambda: MARKED in (tmp_path / "b/store/data.mdb").read_bytes(), "b has saved it")
        flip(tmp_path / "b/store/data.mdb")
        await group.until_figure("b", lambda told: told["damage_found"])
        await group.stop("b")
        group.sections["b"] = msgspec.structs.replace(group.sections["b"], folder=str(tmp_path / "empty"))
        group.config = msgspec.structs.replace(
            group.config, groups=(GroupConfig(group=0, replicas=tuple(group.sections.values())),)
        )
        words = " ".join((*advised("DataDamaged"), "--config", str(write_cluster(group.config, tmp_path))))
        assert (await asyncio.to_thread(offered, words, tmp_path)).exception is None
        group.start("b")
        await group.until(lambda told: is_level(told) and not told.replicas[1].damage)


@asynccontextmanager
async def _far_behind(group: Three, name: str) -> AsyncIterator[None]:
    """While a follower is asked for its metrics it applies one record, and does not get to the next; they say so."""
    replica, holds = group.replicas[name], list[threading.Event]()

    async def go_on(_: object) -> None:
        if left := [one for one in holds[:-1] if not one.is_set()]:
            left[0].set()

    with ExitStack() as stack:
        for _ in range(6):  # a look may come between two records, and find nothing applied
            holds.append(stack.enter_context(group.not_applying(name)))
            await group.pay()
            await replica.applier.wait_until_delivered(group.replicas["a"].machine.applied_index)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(exposition, "wait_for_account_count", go_on)
            patch.setattr(exposition, "LEDGER_READ_TIMEOUT_S", 1.0)
            await group.until_figure(name, lambda told: told["commit_index"] > told["applied_index"])
        yield


def _slow_in(folder: Path) -> Callable[[int], None]:
    sync = os.fdatasync

    def slow(descriptor: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(folder):
            time.sleep(0.1)
        sync(descriptor)

    return slow
