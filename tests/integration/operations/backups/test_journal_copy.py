"""Tests copying the journals of a cluster whose replicas are lost, replaced or still bootstrapping."""

import asyncio
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from itertools import chain, islice, repeat
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.core.reshard_history import LOG_INDEX_SHIFT
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.tail import TailRecord, read_record_time, read_tail
from engine.storage.archive.verify import verify_archive
from engine.storage.archive.writer import ArchiveWriter, open_archive
from engine.storage.journal.pages import JournalCopyCursor
from engine.storage.verify.verify import verify
from operations.backups import backup
from operations.backups import journal_copy as backing_up
from operations.backups import source as backup_source
from operations.backups.journal_copy import MARK_TIME, READ_JOURNAL, BackupResult, JournalCopier
from operations.common.output import print_timestamped
from operations.local_cluster.security import secure_cluster
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    LoggedRecord,
    MarkTimeResponse,
    ReadJournalRequest,
    ReadJournalResponse,
    ReplicaDescription,
    SlotRange,
)
from tests.support.clusters.running_cluster import two_groups
from tests.support.clusters.running_node import write_cluster
from tests.support.storage.archives import CLUSTER, PAGE_BYTES, page_of
from tests.support.storage.histories import ROOMY, apply_all, change_record, make_records, opened
from tests.support.storage.journal_scans import read_stored_blocks

RECORDS = make_records(8, 40)


class Replica:
    """One that has applied so many records, and logged more."""

    def __init__(self, machine: StateMachine, logged: int, *, leads: bool = False) -> None:
        self.machine, self.logged, self.leads = machine, logged, leads

    def read_journal(self, request: ReadJournalRequest) -> ReadJournalResponse:
        if not request.logged:
            place = JournalCopyCursor(request.after_log_index, request.position, request.skip_bytes)
            return ReadJournalResponse(blocks=page_of(self.machine, place, PAGE_BYTES))
        kept = range(max(request.after_log_index, self.machine.applied_index), self.logged)  # the log begins there
        return ReadJournalResponse(records=[LoggedRecord(log_index=at + 1, term=1, record=RECORDS[at]) for at in kept])


def described(*addresses: str, **others: str) -> DescribeClusterResponse:
    """Group 0, and others of one replica each, by their names: `group_1`."""
    groups = {0: addresses} | {int(name.removeprefix("group_")): (address,) for name, address in others.items()}
    return DescribeClusterResponse(
        cluster_id=CLUSTER,
        groups=[
            GroupDescription(
                group=group,
                slots=[SlotRange(first=0, last=4095)],
                replicas=[ReplicaDescription(address=address) for address in replicas],
            )
            for group, replicas in groups.items()
        ],
    )


@pytest.fixture
def replicas(monkeypatch: pytest.MonkeyPatch) -> dict[str, Replica]:
    """Those that run, by address."""
    running: dict[str, Replica] = {}

    class Client:
        def __init__(self, group: int, addresses: Sequence[str], **_: object) -> None:
            self.addresses = addresses

        async def call(self, method: str, *_: object) -> bytes:
            assert method == MARK_TIME
            for address in self.addresses:
                if address in running and running[address].leads:
                    return MarkTimeResponse(log_index=running[address].machine.applied_index).SerializeToString()
            raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "nobody leads"))

        async def call_replica(self, address: str, method: str, request: bytes, _: float) -> bytes:
            if address not in running or method != READ_JOURNAL:
                raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "")
            return running[address].read_journal(ReadJournalRequest.FromString(request)).SerializeToString()

        async def close(self) -> None:
            pass

    monkeypatch.setattr(backing_up, "GroupClient", Client)
    return running


@pytest.fixture
def machine_at(tmp_path: Path) -> Iterator[Callable[[int], StateMachine]]:
    with ExitStack() as stack:

        def make(records: int) -> StateMachine:
            machine = stack.enter_context(opened(tmp_path / f"data-{records}", ROOMY))
            apply_all(machine, RECORDS[:records])
            machine.save()
            return machine

        yield make


async def test_backup_of_a_leaderless_group_copies_the_most_advanced_replica(
    replicas: dict[str, Replica], machine_at: Callable[[int], StateMachine], tmp_path: Path
) -> None:
    replicas |= {"behind:1": Replica(machine_at(10), 12), "ahead:1": Replica(machine_at(30), len(RECORDS))}
    cluster = described("behind:1", "lost:1", "ahead:1")
    with open_archive(tmp_path / "archive", CLUSTER) as archive:
        copied = await JournalCopier(cluster, lambda: cluster, 1.0).copy(archive)
    assert list(copied.without_leader) == [0]
    (group,) = read_manifest(tmp_path / "archive").groups
    tail = read_tail(tmp_path / "archive", group) or ()
    assert (group.log_index, [one.log_index for one in tail]) == (30, list(range(31, len(RECORDS) + 1)))


class Damaged(Replica):
    """Its journal has a wrong byte."""

    def read_journal(self, request: ReadJournalRequest) -> ReadJournalResponse:
        answer = super().read_journal(request)
        place = JournalCopyCursor(request.after_log_index, request.position, request.skip_bytes)
        whole, rest = (len(page_of(self.machine, one, 1 << 30)) for one in (JournalCopyCursor(), place))
        at = whole // 2 - (whole - rest)
        if 0 <= at < len(answer.blocks):
            answer.blocks = answer.blocks[:at] + bytes([answer.blocks[at] ^ 1]) + answer.blocks[at + 1 :]
        return answer


async def test_damaged_journal_block_is_copied_from_another_replica(
    replicas: dict[str, Replica], machine_at: Callable[[int], StateMachine], tmp_path: Path
) -> None:
    machine, cluster = machine_at(30), described("damaged:1", "sound:1")
    replicas |= {"damaged:1": Damaged(machine, 30), "sound:1": Replica(machine, 30, leads=True)}
    with open_archive(tmp_path / "archive", CLUSTER) as archive:
        assert (await JournalCopier(cluster, lambda: cluster, 1.0).copy(archive)).manifest.groups[0].log_index == 30
    replicas["sound:1"] = Damaged(machine, 30, leads=True)
    with open_archive(tmp_path / "other", CLUSTER) as archive, pytest.raises(EngineStopped) as stopped:
        await JournalCopier(cluster, lambda: cluster, 60.0).copy(archive)
    assert stopped.value.code is ExitCode.DATA_DAMAGED
    assert "group 0 sent a damaged journal block" in str(stopped.value)


async def test_backup_finds_new_addresses_after_all_replicas_are_replaced(
    replicas: dict[str, Replica], machine_at: Callable[[int], StateMachine], tmp_path: Path
) -> None:
    replicas |= {"new:1": Replica(machine_at(20), 20, leads=True)}
    copier = JournalCopier(described("old:1"), lambda: described("new:1"), 0.01)
    with open_archive(tmp_path / "archive", CLUSTER) as archive:
        with pytest.raises(EngineStopped) as stopped:
            await copier.copy(archive)
        assert stopped.value.code is ExitCode.UNREACHABLE
        await copier.refresh_addresses()
        assert (await copier.copy(archive)).manifest.groups[0].log_index == 20


async def test_address_refresh_uses_the_renewed_client_certificate(
    replicas: dict[str, Replica], monkeypatch: pytest.MonkeyPatch
) -> None:
    made, shown = backing_up.GroupClient, list[str]()
    monkeypatch.setattr(
        backing_up, "GroupClient", lambda *given, credentials: (shown.append(credentials), made(*given))[1]
    )
    files = iter(("before", "renewed"))
    copier = JournalCopier(described("old:1"), lambda: described("old:1"), 1.0, lambda: next(files))  # type: ignore[arg-type, return-value]
    await copier.refresh_addresses()
    assert shown == ["before", "renewed"]


async def test_bootstrapping_cluster_is_reported_as_unreachable_not_empty() -> None:
    begins = DescribeClusterResponse(cluster_id=CLUSTER, groups=[GroupDescription(group=0)])
    with pytest.raises(EngineStopped) as stopped:
        JournalCopier(begins, lambda: begins, 1.0)
    assert stopped.value.code is ExitCode.UNREACHABLE


@pytest.mark.long
async def test_unavailable_group_does_not_block_incremental_backup_of_other_groups(
    replicas: dict[str, Replica], machine_at: Callable[[int], StateMachine], tmp_path: Path
) -> None:
    replicas |= {"a:1": Replica(machine_at(10), 10, leads=True), "b:1": Replica(machine_at(20), 20, leads=True)}
    cluster = described("a:1", group_1="b:1")
    copier = JournalCopier(cluster, lambda: cluster, 0.1)
    with open_archive(tmp_path / "archive", CLUSTER) as archive:
        assert not (await copier.copy(archive)).without_leader
        del replicas["b:1"]
        replicas["a:1"] = Replica(machine_at(30), 30, leads=True)
        copied = await copier.copy(archive)
    assert "no replica of group 1 could send its journal" in copied.without_leader[1]
    assert [one.log_index for one in read_manifest(tmp_path / "archive").groups] == [30, 20]
    with open_archive(tmp_path / "other", CLUSTER) as archive, pytest.raises(EngineStopped, match="group 1"):
        await copier.copy(archive)  # which would hold no moment of the whole cluster


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_told", [False, True])
@pytest.mark.parametrize("is_new", [False, True])
async def test_backup_builds_a_new_groups_archive_from_the_source_group_if_the_new_group_is_down(
    replicas: dict[str, Replica], tmp_path: Path, is_told: bool, is_new: bool
) -> None:
    archive, path = tmp_path / "archive", tmp_path / "new"
    with opened(tmp_path / "data", ROOMY) as machine:
        apply_all(machine, RECORDS[:30])
        machine.save()
        replicas["a:1"] = Replica(machine, 0, leads=True)
        if not is_new:
            with open_archive(archive, CLUSTER) as writer:
                await JournalCopier(described("a:1"), lambda: described("a:1"), 0.1).copy(writer)
        cut_ns = read_record_time(TailRecord(30, 1, RECORDS[29])) + 10**9
        apply_all(machine, [change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))), cut_ns), *RECORDS[30:]])
        machine.save()
        replicas["a:1"].leads = False  # its majority is lost
        cluster = described("a:1", group_1="b:1") if is_told else described("a:1")
        with open_archive(archive, CLUSTER) as writer:
            assert set((await JournalCopier(cluster, lambda: cluster, 0.1).copy(writer)).without_leader) == {0, 1}
        source, added = read_manifest(archive).groups
        assert (source.log_index, added.log_index) == (len(RECORDS) + 1, 31)
        assert (added.path, added.own_ns, added.last_ns) == ((0, 1), cut_ns, cut_ns)
        assert [one.rows for one in verify_archive(archive)] == [source.position, added.position]
        command = ["restore", str(archive), "--to", str(path), "--replicas", "1"]
        assert (await asyncio.to_thread(CliRunner().invoke, posting_engine, command)).exit_code == 0
        for group in (0, 1):
            verify(path / f"group-{group}" / "a")
        with opened(tmp_path / "added", ROOMY) as later:  # its replicas have copied all, and go on
            later.set_origin((0, 1))
            for block in islice(read_stored_blocks(machine.store.journal), 31):
                later.replay_blocks([bytes(block[1])])
            later.apply((1 << LOG_INDEX_SHIFT) + 1, 1, RECORDS[31])
            later.save()
            replicas |= {"a:1": Replica(machine, 0, leads=True), "b:1": Replica(later, 0, leads=True)}
            cluster = described("a:1", group_1="b:1")
            with open_archive(archive, CLUSTER) as writer:
                copied = await JournalCopier(cluster, lambda: cluster, 0.1).copy(writer)
            assert not copied.without_leader
            assert copied.manifest.groups[1].hash == later.state_hash.hex()
            verify_archive(archive)


def test_backup_continues_the_previous_archive_if_a_new_one_cannot_be_started(
    replicas: dict[str, Replica],
    machine_at: Callable[[int], StateMachine],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, kept = described("a:1", group_1="b:1"), tmp_path / "kept"
    reader = SimpleNamespace(description=cluster, unknown_groups=())
    monkeypatch.setattr(backup_source, "cluster_reader", lambda *_: nullcontext(reader))
    command = ["backup", str(kept), "--keep", "30", "--server", "a:1", "--deadline", "0.2"]
    replicas |= {"a:1": Replica(machine_at(10), 10, leads=True), "b:1": Replica(machine_at(20), 20, leads=True)}
    assert CliRunner().invoke(posting_engine, command).exit_code == 0
    (first,) = kept.iterdir()
    first = first.rename(kept / "2020-01-01T000000Z")
    del replicas["b:1"]
    replicas["a:1"] = Replica(machine_at(30), 30, leads=True)
    stopped = CliRunner().invoke(posting_engine, command).exception
    assert isinstance(stopped, EngineStopped)
    assert (stopped.code, "group 1" in str(stopped)) == (ExitCode.UNREACHABLE, True)
    assert list(kept.iterdir()) == [first]
    assert [one.log_index for one in read_manifest(first).groups] == [30, 20]


async def test_cutover_stalled_by_majority_loss_does_not_block_backup_of_other_groups(
    replicas: dict[str, Replica], machine_at: Callable[[int], StateMachine], tmp_path: Path
) -> None:
    """Group 0 gave them away, as group 1 has heard; but the replica that is left had not applied that yet."""
    cut_ns = read_record_time(TailRecord(20, 1, RECORDS[19])) + 10**9
    other = machine_at(20)
    replicas |= {"a:1": Replica(machine_at(10), 10, leads=True), "b:1": Replica(other, 0, leads=True)}
    archive = tmp_path / "archive"
    with open_archive(archive, CLUSTER) as writer:
        before = described("a:1", group_1="b:1")
        await JournalCopier(before, lambda: before, 0.1).copy(writer)
    replicas["a:1"].leads = False
    cluster = described("a:1", group_1="b:1", group_2="c:1")
    for made in ([change_record(MoveSlots(SlotCutover(0, 2, ((2048, 4095),))), cut_ns)], RECORDS[20:]):
        apply_all(other, made)
        other.save()
        with open_archive(archive, CLUSTER) as writer:  # by a process that has seen the cut, then by one that has not
            copied = await JournalCopier(cluster, lambda: cluster, 0.1).copy(writer)
        assert set(copied.without_leader) == {0, 2}
        assert [(one.group, one.log_index) for one in copied.manifest.groups] == [(0, 10), (1, other.applied_index)]


def test_backup_waits_for_the_cluster_to_finish_bootstrapping(
    replicas: dict[str, Replica],
    machine_at: Callable[[int], StateMachine],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begins = DescribeClusterResponse(cluster_id=CLUSTER, groups=[GroupDescription(group=0)])
    told = chain([begins] * 3, repeat(described("a:1")))
    monkeypatch.setattr(
        backup_source,
        "cluster_reader",
        lambda *_: nullcontext(SimpleNamespace(description=next(told), unknown_groups=())),
    )
    monkeypatch.setattr(backup_source, "STARTUP_POLL_INTERVAL_S", 0)
    replicas["a:1"] = Replica(machine_at(10), 10, leads=True)
    assert CliRunner().invoke(posting_engine, ["backup", str(tmp_path / "archive"), "--server", "a:1"]).exit_code == 0
    assert [one.log_index for one in read_manifest(tmp_path / "archive").groups] == [10]


def test_plaintext_backup_switches_to_tls_when_the_cluster_requires_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, shown = write_cluster(two_groups(tmp_path), tmp_path), list[bool]()

    def reader(_: object, __: Path, ___: float, credentials: object) -> object:
        shown.append(credentials is not None)
        if len(shown) > 1:
            raise EngineStopped(ExitCode.REFUSED, "enough")
        secure_cluster(path)
        return nullcontext(SimpleNamespace(description=DescribeClusterResponse(), unknown_groups=[]))

    monkeypatch.setattr(backup_source, "cluster_reader", reader)
    monkeypatch.setattr(backup_source, "STARTUP_POLL_INTERVAL_S", 0)
    CliRunner().invoke(posting_engine, ["backup", str(tmp_path / "archive"), "--follow", "--folder", str(tmp_path)])
    assert shown == [False, True]


async def test_continuous_backup_logs_with_timestamps_and_exits_on_a_full_disk(
    replicas: dict[str, Replica],
    machine_at: Callable[[int], StateMachine],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(backup, "FOLLOW_INTERVAL_S", 0)
    replicas |= {"a:1": Replica(machine_at(10), 10, leads=True)}
    cluster = described("a:1")
    silent, looks = EngineStopped(ExitCode.UNREACHABLE, "nobody answers"), iter([cluster])

    def describe() -> DescribeClusterResponse:
        if next(looks, None) is None:
            raise EngineStopped(ExitCode.UNREACHABLE, "it speaks TLS")
        return cluster

    copier = JournalCopier(cluster, describe, 0.1)
    ends = iter([silent, silent, EngineStopped(ExitCode.DISK_FULL, "full")])
    copies, copy = iter([copier.copy]), copier.copy

    async def once_then_fail(archive: ArchiveWriter) -> BackupResult:
        if next(copies, None) is None:
            raise next(ends)
        return await copy(archive)

    monkeypatch.setattr(copier, "copy", once_then_fail)
    with open_archive(tmp_path / "archive", CLUSTER) as writer, pytest.raises(EngineStopped) as stopped:
        await backup._copy_continuously(copier, writer, lambda: cluster, print_timestamped)
    assert stopped.value.code is ExitCode.DISK_FULL
    followed, failed, shut_out = capsys.readouterr().out.splitlines()
    assert "the archive is falling behind, because it speaks TLS" in shut_out
    moment = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
    assert re.fullmatch(rf"{moment} Following into .+", followed)
    assert re.fullmatch(rf"{moment} nobody answers; trying again", failed)


def test_second_backup_into_an_archive_in_use_is_refused_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_source, "cluster_reader", None)
    with open_archive(tmp_path / "archive", CLUSTER):
        stopped = CliRunner().invoke(posting_engine, ["backup", str(tmp_path / "archive"), "--server", "a:1"]).exception
    assert isinstance(stopped, EngineStopped) and stopped.code is ExitCode.FOLDER_IN_USE
