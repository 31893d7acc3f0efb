"""Tests the transfer of a source group's snapshot to a new group, without a network."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import EngineStopped, ExitCode
from engine.peer.v1.peer_service_pb2 import ReadSnapshotRequest, ReadSnapshotResponse
from engine.rpc.faults import CallFailed
from engine.service import snapshots
from engine.service.resharding import source_snapshot
from engine.service.resharding.source_snapshot import SnapshotExporter, SourceSnapshotCopier
from engine.service.snapshots import StoreSnapshots
from engine.storage.folder import open_folder
from engine.storage.journal.journal import DATABASE
from engine.storage.recovery import open_state_machine
from engine.storage.snapshot import SnapshotInfo
from tests.support.clusters.running_cluster import two_groups, until
from tests.support.storage.histories import IDENTITY, ROOMY, apply_all, change_record, make_records

CUTOVER = change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))))


class Site:
    """A source replica, and the parts of a new replica that receive its snapshot."""

    def __init__(self, folder: Path, machine: Any, store_snapshots: StoreSnapshots) -> None:
        self.machine, self.installed = machine, list[tuple[SnapshotInfo, tuple[int, ...]]]()
        self.group = 0
        """The group of the replica that serves snapshots. Any other replica refuses."""
        self.faults: dict[int, str] = {}
        """What happens to the piece with each number."""
        self._piece_count, self._folder, self.copy_progress = 0, folder, ""
        self.log = SimpleNamespace(commit_index=0, durable_index=0)
        source: Any = SimpleNamespace(machine=machine, settings=lambda: machine.ledger_state.settings, identity=self)
        self.exporter = SnapshotExporter(source, store_snapshots)
        replica: Any = SimpleNamespace(
            identity=SimpleNamespace(config=two_groups(folder), group=1, replica=SimpleNamespace(grpc="here:1")),
            machine=SimpleNamespace(head=SimpleNamespace(log_index=0)),
        )
        parts: Any = self
        self.copier = SourceSnapshotCopier(replica, parts, parts, parts, 0)

    def client(self, _: int) -> Site:
        return self

    def status(self) -> SimpleNamespace:
        return self.log

    async def call_replica(self, _: str, __: str, data: bytes, ___: float) -> bytes:
        if ReadSnapshotRequest.FromString(data).group != self.group:
            return ReadSnapshotResponse(refusal="the cutover has already happened").SerializeToString()
        try:
            response = await self.exporter.read(ReadSnapshotRequest.FromString(data))
        except CallFailed as error:
            no_metadata = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(error.fault.code, no_metadata, no_metadata, error.fault.message) from error
        self._piece_count += bool(response.piece)
        fault = self.faults.pop(self._piece_count, "")
        if fault == "damaged":
            response.piece = bytes(byte ^ 1 for byte in response.piece)
        elif fault == "restart":
            await self.exporter.stop()
            apply_all(self.machine, make_records(2, 3)[2:])
            self.machine.save()
            self.exporter.start()
        elif fault:
            raise grpc.aio.AioRpcError(grpc.StatusCode[fault], grpc.aio.Metadata(), grpc.aio.Metadata(), "")
        return response.SerializeToString()

    def source_path(self) -> Path:
        return self._folder / "received"

    def explain_missing_space(self, _: int) -> str:
        return ""

    async def install_source(self, info: SnapshotInfo, lineage: tuple[int, ...]) -> None:
        self.installed.append((info, lineage))

    async def read_when_written(self) -> ReadSnapshotResponse:
        async with asyncio.timeout(60):
            while not (response := await self.exporter.read(ReadSnapshotRequest(new_group=1))).ByteSize():
                await asyncio.sleep(0.01)
        return response


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(source_snapshot, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(source_snapshot, "PIECE_BYTES", 8192)
    with open_folder(tmp_path / "source", IDENTITY) as folder:
        machine, _ = open_state_machine(folder, 0, ROOMY)
        apply_all(machine, make_records(1, 10))
        site = Site(tmp_path, machine, StoreSnapshots(folder, IDENTITY, machine, ROOMY, 1))
        machine.save()
        site.exporter.start()
        yield site
        await site.exporter.stop()
        machine.close()


async def test_resharding_snapshot_transfer_survives_a_lost_chunk_and_a_source_restart(site: Site) -> None:
    site.faults = {2: "UNAVAILABLE", 4: "restart"}
    await site.copier.copy()
    assert [(info.head, lineage) for info, lineage in site.installed] == [(site.machine.head, (0, 1))]
    assert not site.faults and not site.source_path().exists()


async def test_corrupt_resharding_snapshot_is_not_installed_and_the_next_attempt_succeeds(site: Site) -> None:
    site.faults = {2: "damaged"}
    with pytest.raises(EngineStopped) as failure:
        await site.copier.copy()
    assert failure.value.code is ExitCode.DATA_DAMAGED and not site.installed
    await site.copier.copy()
    assert site.installed


async def test_snapshot_of_a_replica_with_a_damaged_journal_is_not_installed(site: Site) -> None:
    environment = site.machine.store.environment
    with environment.begin(db=environment.open_db(DATABASE), write=True) as transaction:
        key, value = list(transaction.cursor())[3]
        transaction.put(key, value[:-1] + bytes([value[-1] ^ 1]))
    with pytest.raises(EngineStopped, match="damaged at log index 4 ") as failure:
        await site.copier.copy()
    assert failure.value.code is ExitCode.DATA_DAMAGED and not site.installed and not site.source_path().exists()


async def test_source_group_serves_a_resharding_snapshot_only_if_it_predates_the_cutover(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.read_when_written()
    apply_all(site.machine, [CUTOVER])
    site.machine.save()
    assert (await site.read_when_written()).piece
    monkeypatch.setattr(source_snapshot, "IDLE_S_MAX", 0)
    await until(lambda: not list(site.machine.store.folder.parent.glob("snapshots/*")), "the snapshot is deleted")
    monkeypatch.setattr(source_snapshot, "IDLE_S_MAX", 60)
    assert "cutover" in (await site.read_when_written()).refusal
    async with asyncio.timeout(60):  # Another new group makes the replica write a later snapshot.
        while not (await site.exporter.read(ReadSnapshotRequest(new_group=2))).piece:
            await asyncio.sleep(0.01)
    assert "cutover" in (await site.read_when_written()).refusal


@pytest.mark.parametrize(("first", "second"), [("commit_index", "durable_index"), ("durable_index", "commit_index")])
async def test_late_replica_installs_a_snapshot_of_its_own_group_after_its_log_has_caught_up(
    site: Site, first: str, second: str
) -> None:
    apply_all(site.machine, [CUTOVER])
    site.machine.save()
    site.group = 1
    setattr(site.log, first, site.machine.applied_index)
    copy = asyncio.create_task(site.copier.copy())
    await until(lambda: copy.done() or "waits for the log" in site.copy_progress, "the snapshot has arrived")
    assert not site.installed
    setattr(site.log, second, site.machine.applied_index)
    await asyncio.wait_for(copy, 60)
    assert [(info.head, lineage) for info, lineage in site.installed] == [(site.machine.head, ())]


async def test_late_replica_copies_the_journal_if_the_only_snapshot_of_its_group_is_damaged(site: Site) -> None:
    site.group, site.faults = 1, {2: "damaged"}
    with pytest.raises(EngineStopped):
        await site.copier.copy()
    await asyncio.wait_for(site.copier.copy(), 60)
    assert not site.installed


async def test_new_group_waits_until_the_source_has_room_for_a_snapshot(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "disk_bytes_free", lambda _: 0)
    monkeypatch.setattr(source_snapshot, "WRITE_RETRY_DELAY_S", 0.2)
    copy = asyncio.create_task(site.copier.copy())
    await until(lambda: "MB on the disk" in site.copy_progress, "the operator sees the reason")
    monkeypatch.setattr(snapshots, "disk_bytes_free", lambda _: 1 << 40)
    await asyncio.wait_for(copy, 60)
    assert site.installed and site.copy_progress.endswith("0 MB are left, for about 0 s")
