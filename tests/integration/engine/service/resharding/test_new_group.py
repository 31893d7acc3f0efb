"""Tests the behavior of a new group's replica before the cutover gives the group any accounts."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock
from unittest.mock import AsyncMock

import msgspec
import numpy as np
import pytest

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig, initial_settings
from engine.core.settings import Settings, SlotCutover
from engine.core.settings_change import (
    AwaitCutover,
    BecomeCluster,
    MoveSlots,
    PendingCutover,
    SettingsChange,
    decode_change,
    encode_change,
    update_pending_cutover,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest
from engine.process.process import ProcessLifetime
from engine.replication.new_group_log import first_index
from engine.rpc.faults import UNAVAILABLE, CallFailed, Fault, Reason, unavailable
from engine.service.api.ledgers import change_ledgers
from engine.service.node import serve_node
from engine.service.pipeline.cross_group_pause import PAUSE_S_MAX, CrossGroupPause
from engine.service.replica_identity import ReplicaIdentity
from engine.service.resharding import source_snapshot
from engine.service.resharding.cutover_participant import StalledCutoverMonitor, log_attempt_abandoned
from engine.service.resharding.journal_copy import JournalCopier
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import open_state_machine
from postingengine.v1.admin_service_pb2 import AddLedgerRequest, DescribeClusterRequest, ReadDaysRequest
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse
from router.subscriptions import SubscribeHandler
from tests.support.clusters.running_cluster import routing, two_groups, until
from tests.support.clusters.running_node import Node, channel_to, identity, running_node
from tests.support.fake_time import let_pass
from tests.support.ports import free_address
from tests.support.storage.histories import GENESIS_NS, apply_all, change_record, opened, settings_record


def splitting(tmp_path: Path, splits: int | None) -> ClusterConfig:
    """Two groups, of which the second is to split the first; or does not say so."""
    config = two_groups(tmp_path)
    new = msgspec.structs.replace(config.groups[1], splits=splits)
    return msgspec.structs.replace(config, groups=(config.groups[0], new))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("began_as_copy", [True, False])
async def test_node_refuses_to_start_if_its_configured_resharding_source_contradicts_its_data(
    tmp_path: Path, began_as_copy: bool
) -> None:
    config = splitting(tmp_path, None if began_as_copy else 0)
    place = ReplicaIdentity(config, 1, config.groups[1].replicas[0])
    with open_folder(Path(place.replica.folder), FolderIdentity(config.cluster_id, 1, "a")) as folder:
        machine, _ = open_state_machine(folder, 1, source=0 if began_as_copy else None)
        machine.apply(1, 1, settings_record(initial_settings(config)))
        machine.close()
    with pytest.raises(EngineStopped, match=r"splits.* restore the original setting") as refused:
        await serve_node(place, ProcessLifetime())
    assert refused.value.code == ExitCode.CONFIG_INVALID


async def test_settings_changes_are_rejected_for_ten_seconds_after_a_cutover(tmp_path: Path) -> None:
    with opened(tmp_path / "data") as machine:
        made_ns = GENESIS_NS + 60 * 10**9
        apply_all(machine, [settings_record(), change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))), made_ns)])
        applier = cast(Any, Idle())
        made, elected = (CrossGroupPause(machine, applier, two_groups(tmp_path), ()) for _ in range(2))
        made.end(1, is_cutover=True)
        for pause, now_ns in ((made, made_ns + 11 * 10**9), (elected, made_ns + 9 * 10**9)):
            with pytest.raises(CallFailed, match="retry in 10 s"):
                await pause.require_no_recent_cutover(now_ns)
        await elected.require_no_recent_cutover(made_ns + 11 * 10**9)


class Idle:
    """An apply thread, a book in which nothing is open, and a log that takes every change at once."""

    open_transaction_count = group = 0
    settings: Settings | None = None
    pending_cutover: PendingCutover | None = None
    placement_epoch, logged = 2, 0

    def group_has_slots(self, _: int) -> bool:
        return False

    def check_all_balances(self) -> None:
        """Pass, because there are no accounts."""

    async def log_change(self, extra: bytes, _: str, *, frees: bool = False) -> None:
        change = decode_change(extra)
        assert isinstance(change, AwaitCutover) and frees is change.is_over, "others wait for that"
        self.logged += 1
        self.pending_cutover = update_pending_cutover(self.pending_cutover, change, self.logged)

    @property
    def ledger_state(self) -> Idle:
        return self

    async def run[T](self, job: Callable[[], T]) -> T:
        return job()


async def wait_until_allowed(pause: CrossGroupPause, write: Any) -> None:
    await pause.wait_until_resumed(write)
    with mock.patch.object(pause, "_require_current_placement"):
        pause.require_allowed(write)


async def test_new_cross_group_transfers_wait_until_the_cutover_pause_ends(tmp_path: Path) -> None:
    idle = cast(Any, Idle())
    pause = CrossGroupPause(idle, idle, two_groups(tmp_path), ())
    loop = asyncio.get_running_loop()

    def submission(**kind: bool) -> Any:
        return SimpleNamespace(caller=SimpleNamespace(epoch=1, never_waits=False), deadline_s=loop.time() + 60, **kind)

    await pause.pause_and_drain(1)
    await wait_until_allowed(pause, submission(frees=True, can_be_paused=False))  # another group has it on record
    with pytest.raises(CallFailed, match="about to move"):  # another group may have to wait for it
        await wait_until_allowed(pause, submission(frees=False, can_be_paused=False))
    begun = asyncio.create_task(wait_until_allowed(pause, submission(frees=False, can_be_paused=True)))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert pause.is_active and not begun.done()
    pause.end(1)
    await begun
    assert not pause.is_active


@pytest.mark.long
def test_pending_cutover_state_survives_a_restart(tmp_path: Path) -> None:
    folder, moment_ns = tmp_path / "data", GENESIS_NS + 60 * 10**9
    cut = MoveSlots(SlotCutover(0, 1, ((2048, 4095),)))
    with opened(folder) as machine:
        apply_all(machine, [settings_record(), change_record(AwaitCutover(1, source=0), moment_ns)])
        awaited = machine.ledger_state.pending_cutover
        assert awaited == PendingCutover(1, 0, moment_ns)
        machine.close()
    for change, left in (
        (AwaitCutover(2, is_over=True), awaited),
        (AwaitCutover(1, is_over=True), None),
        (AwaitCutover(1, source=0), PendingCutover(1, 0, moment_ns + 3)),
        (BecomeCluster("1" * 32), None),
        (AwaitCutover(1, source=0), PendingCutover(1, 0, moment_ns + 5)),
        (cut, None),
        (AwaitCutover(1, source=0), None),
    ):
        moment_ns += 1
        with opened(folder) as machine:
            apply_all(machine, [change_record(change, moment_ns)])
            assert machine.ledger_state.pending_cutover == left
            machine.close()
        with opened(folder) as machine:
            assert machine.ledger_state.pending_cutover == left


def splitting_both(tmp_path: Path) -> ClusterConfig:
    """Two groups, and two more that are to split them."""
    config = two_groups(tmp_path)
    new = (msgspec.structs.replace(one, group=one.group + 2, splits=one.group) for one in config.groups)
    return msgspec.structs.replace(config, groups=(*config.groups, *new))


async def test_transfers_to_a_cutover_source_wait_until_the_attempt_is_resolved(
    tmp_path: Path,
) -> None:
    idle: Any = Idle()
    idle.settings = msgspec.structs.replace(initial_settings(two_groups(tmp_path)), placement_epoch=2)
    idle.group = 1
    pause = CrossGroupPause(idle, idle, splitting_both(tmp_path), ())

    def begins(other: int, epoch: int) -> Any:
        record = SimpleNamespace(sides=np.array([[1, other]], np.uint16))
        caller = SimpleNamespace(epoch=epoch)
        return wait_until_allowed(
            pause,
            cast(
                Any,
                SimpleNamespace(caller=caller, frees=False, can_be_paused=False, items=SimpleNamespace(record=record)),
            ),
        )

    await begins(0, 2)
    idle.pending_cutover = PendingCutover(2, 0, 5)  # as its log says
    with pytest.raises(CallFailed, match="about to move"):
        await begins(0, 2)
    await begins(3, 2)
    await begins(0, 3)  # by a router that knows more
    asked, unasked = (
        list[tuple[int, SettingsChange]](),
        unavailable(Reason.GROUP_UNKNOWN, "the own cluster.yml lacks it"),
    )
    says = [unavailable(Reason.NOT_READY, "accounts are just moving"), unasked, None]

    async def ask(group: int, change: SettingsChange) -> Fault | None:
        asked.append((group, change))
        return says.pop(0)

    replica: Any = SimpleNamespace(
        cross_group_pause=pause, identity=SimpleNamespace(group=1), machine=idle, pipeline=idle
    )
    for is_over in (False, False, True):
        await StalledCutoverMonitor(replica, ask).resolve_attempt(PendingCutover(2, 0, 5))
        assert (idle.pending_cutover is None) is is_over
    assert asked == [(0, AwaitCutover(2, is_over=True, source=0))] * 3
    await begins(0, 2)
    idle.pending_cutover = PendingCutover(2, 0, 6)  # announced anew since it was asked
    await log_attempt_abandoned(replica, PendingCutover(2, 0, 5), "")
    assert idle.pending_cutover == PendingCutover(2, 0, 6)
    pause.restart_overdue_timer(60.0)
    pause.restart_overdue_timer()  # it leads again, and the patience of an earlier attempt counts no more
    assert pause.overdue_attempt() is None
    let_pass(PAUSE_S_MAX)
    assert pause.overdue_attempt() == PendingCutover(2, 0, 6)


async def test_only_one_cutover_can_be_pending_at_a_time(tmp_path: Path) -> None:
    idle: Any = Idle()
    config = splitting_both(tmp_path)
    pause, place = CrossGroupPause(idle, idle, config, ()), SimpleNamespace(config=config, group=0)
    leader: Any = SimpleNamespace(
        is_leader=True, cross_group_pause=pause, identity=place, barrier=AsyncMock(), applier=idle, placement_epoch=2
    )
    leader.machine = leader.pipeline = idle
    leader.require_leader = lambda: None

    async def told(change: AwaitCutover, epoch: int | None) -> int:
        request = ChangeLedgersRequest(change=encode_change(change))
        return (await change_ledgers(leader, request, "", 0.0, epoch)).as_of

    with pytest.raises(CallFailed, match="not all groups know of the previously added group"):
        await told(AwaitCutover(2), 1)
    assert await told(AwaitCutover(2), 2) == 1, "the name of the attempt"
    with pytest.raises(CallFailed, match="accounts are moving to group 2"):
        await told(AwaitCutover(3), 2)
    await told(AwaitCutover(3, is_over=True), None)
    assert idle.pending_cutover == PendingCutover(2, 0, 1)
    await told(AwaitCutover(2, is_over=True), 2)
    assert await told(AwaitCutover(3), 2) == 3


async def test_subscribing_to_a_group_unknown_to_the_router_is_a_retryable_error(tmp_path: Path) -> None:
    config = splitting(tmp_path, 0)
    directory = cast(Any, SimpleNamespace(groups=[0], added_groups={1}, ensure_current=AsyncMock()))
    context = cast(Any, SimpleNamespace(time_remaining=lambda: None, invocation_metadata=tuple, peer=str))
    with pytest.raises(CallFailed) as refused:
        await SubscribeHandler(directory, config.limits).stream_events(SubscribeRequest(groups=[1]), context)
    assert refused.value.fault.code == UNAVAILABLE
    assert refused.value.fault.retry_after_ms is not None


@pytest.mark.long
async def test_settings_calls_do_not_wait_for_a_group_that_has_no_accounts_yet(tmp_path: Path) -> None:
    config = splitting(tmp_path, 0)
    async with running_node(msgspec.structs.replace(config, groups=config.groups[:1])), routing(config) as cluster:
        added = await cluster.node.admin.AddLedger(AddLedgerRequest(code="GBP", scale=2), timeout=60)
        assert (added.in_use, list(added.unreachable)) == (True, [])
        assert not (await cluster.node.admin.ReadDays(ReadDaysRequest(), timeout=60)).days.unreachable


class Told:
    """A group's client, and the stream of its only replica: one answer, then silence."""

    addresses = ("it",)
    leader = "it"

    def __init__(self, group: int, answered: Callable[[], None]) -> None:
        self.group, self._answered, self._is_told = group, answered, False

    def next_address(self, address: str) -> str:
        return address

    def probe_timeout_s(self, _: str, minimum_s: float) -> float:
        return minimum_s

    async def describe(self, *_: object) -> None:
        """It is of this cluster."""

    def stream(self, *_: object) -> Told:
        return self

    def cancel(self) -> None:
        """Nobody reads on."""

    async def read(self) -> bytes:
        if self._is_told:
            await asyncio.Event().wait()
        self._is_told = True
        self._answered()
        return SubscribeResponse(group=self.group, next=[GroupPosition(group=self.group)]).SerializeToString()


async def test_subscription_started_during_a_cutover_includes_the_new_group(tmp_path: Path) -> None:
    directory = cast(Any, SimpleNamespace(groups=[0], added_groups={1}, ensure_current=AsyncMock()))
    told = asyncio.Event()
    clients = [Told(0, lambda: directory.groups.append(1)), Told(1, told.set)]
    directory.client = clients.__getitem__
    context = cast(Any, SimpleNamespace(write=AsyncMock(), time_remaining=lambda: None, invocation_metadata=tuple))
    context.peer = str
    telling = asyncio.create_task(
        SubscribeHandler(directory, splitting(tmp_path, 0).limits).stream_events(SubscribeRequest(), context)
    )
    async with asyncio.timeout(20):
        await told.wait()
    telling.cancel()
    await asyncio.wait((telling,))


@pytest.mark.long
async def test_new_group_reports_copying_and_owns_no_slots_before_the_cutover(tmp_path: Path) -> None:
    config = splitting(tmp_path, 0)
    new, lifetime = config.groups[1].replicas[0], ProcessLifetime()
    async with running_node(msgspec.structs.replace(config, groups=config.groups[:1])) as old:
        await old.make_accounts(identity(1), identity(2))
        serving = asyncio.create_task(serve_node(ReplicaIdentity(config, 1, new), lifetime))
        async with channel_to(new.grpc) as channel, asyncio.timeout(60):
            told = None
            while told is None or "journal: 0 log records are left" not in told.replicas[0].copying:
                described = await Node(new.grpc, channel).admin.DescribeCluster(
                    DescribeClusterRequest(), wait_for_ready=True
                )
                told = next(one for one in described.groups if one.group == 1)
                await asyncio.sleep(0.01)
        assert (told.accounts, list(told.slots)) == (0, [])
        assert told.replicas[0].copying.startswith("copies group 0's journal")
        lifetime.end()
        await serving


@pytest.mark.long
async def test_late_replica_of_a_new_group_copies_no_journal_and_survives_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = splitting(tmp_path, 0)
    members = tuple(
        ReplicaConfig(id=name, peer=free_address(), grpc=free_address(), folder=str(tmp_path / name)) for name in "abc"
    )
    config = msgspec.structs.replace(
        config, groups=(config.groups[0], GroupConfig(group=1, replicas=members, splits=0))
    )
    copiers, start = list[JournalCopier](), JournalCopier.start
    monkeypatch.setattr(JournalCopier, "start", lambda copier: copiers.append(copier) or start(copier))
    monkeypatch.setattr(source_snapshot, "IDLE_S_MAX", 2.0)

    @asynccontextmanager
    async def serving(member: ReplicaConfig) -> AsyncIterator[None]:
        lifetime, count = ProcessLifetime(), len(copiers)
        task = asyncio.create_task(serve_node(ReplicaIdentity(config, 1, member), lifetime))
        try:
            await until(lambda: len(copiers) > count, "the replica has started")
            yield
        finally:
            lifetime.end()
            await task

    def are_equal() -> bool:
        return copiers[-1].is_done and copiers[-1]._replica.machine.head == copiers[0]._replica.machine.head

    async with running_node(config), serving(members[0]), serving(members[1]):
        with monkeypatch.context() as patch:
            patch.setattr(JournalCopier, "start", lambda copier: copiers.append(copier))  # noqa: PLW0108
            async with serving(members[2]):  # The first election needs all replicas.
                await until(lambda: copiers[2]._log.status().commit_index > first_index(1), "a leader is elected")
        await until(lambda: copiers[0].is_done and copiers[1].is_done, "the cutover has happened")
        await until(lambda: not list(tmp_path.glob("data/snapshots/*")), "the source has deleted its snapshot")
        monkeypatch.delattr(JournalCopier, "_copy_next_page")
        async with routing(config) as cluster:
            for first in (100, 200):
                await cluster.node.make_accounts(*map(identity, range(first, first + 20)))
                await until(
                    lambda: all(c._replica.machine.synced_log_index > first_index(1) for c in copiers[:2]),
                    "the new group has saved its own records",
                )
                async with serving(members[2]):
                    await cluster.node.make_accounts(*map(identity, range(first + 20, first + 40)))
                    await until(are_equal, "the late replica has caught up")
