"""Tests that a single-replica log converts to a Raft log safely, even if the machine crashes during the conversion."""

from pathlib import Path
from typing import Any

import pytest

from engine.replication.inspection import inspect_log
from engine.replication.interface import NotProposed
from engine.replication.raft.boot import (
    ReplicaPlacement,
    convert_to_raft_log,
    open_log,
    real_environment,
)
from engine.replication.raft.log import RaftLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.wal.disk import Disk
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import LogOwner
from tests.support.replication.log_folders import append_records, records_of

OWNER = LogOwner("ab" * 16, 3, "a")
PLACEMENT = ReplicaPlacement(*OWNER, members=("a", "b", "c"))
SEGMENT_BYTES = 1 << 16
RECORDS = 5


class Dies(Exception):
    """The process does, at this moment."""


class DyingDisk(Disk):
    """Dies before a change of the folder's names."""

    def __init__(self, changes: int) -> None:
        self.changes = changes

    def rename(self, old: Path, new: Path) -> None:
        self._count_change()
        super().rename(old, new)

    def remove(self, path: Path) -> None:
        self._count_change()
        super().remove(path)

    def _count_change(self) -> None:
        self.changes -= 1
        if self.changes < 0:
            raise Dies


@pytest.mark.parametrize("deaths", [(), (0,), (1,), (2,), (3,), (4,), (1, 0, 1, 0)])
async def test_single_node_log_converted_to_raft_keeps_all_records_and_has_one_voter(
    tmp_path: Path, deaths: tuple[int, ...]
) -> None:
    (tmp_path / "log-disk").mkdir()
    (folder := tmp_path / "log").symlink_to("log-disk")
    log = open_segmented_log(folder, OWNER, segment_bytes=SEGMENT_BYTES)
    log.save_vote(4, "a")
    append_records(log, RECORDS, term=4)
    held = records_of(log)
    log.close()
    for changes in deaths:
        with pytest.raises(Dies):
            convert_to_raft_log(PLACEMENT, folder, DyingDisk(changes))
        assert inspect_log(folder, RECORDS).last_index == RECORDS
    for _ in range(2):
        convert_to_raft_log(PLACEMENT, folder, Disk())
    assert not any(folder.glob("segment-*"))
    machine = real_environment()._replace(segment_bytes=SEGMENT_BYTES)
    booted = open_log(PLACEMENT, folder, 0, settings=RaftSettings(), machine=machine, stop=pytest.fail)
    try:
        assert booted.voters is not None
        assert booted.voters.members == ("a",)
        assert booted.membership.voter
        assert [bytes(booted.wal.entry_at(at).record) for at in range(1, RECORDS + 1)] == held
    finally:
        booted.wal.close()


def test_conversion_syncs_each_rename_before_the_next_so_that_a_power_failure_equals_a_crash(tmp_path: Path) -> None:
    unsynced_folders = set[Path]()

    class OrderCheckingDisk(Disk):
        def rename(self, old: Path, new: Path) -> None:
            assert not unsynced_folders
            unsynced_folders.update((old.parent, new.parent))
            super().rename(old, new)

        def remove(self, path: Path) -> None:
            assert not unsynced_folders
            super().remove(path)

        def sync_folder(self, folder: Path) -> None:
            unsynced_folders.discard(folder)

    open_segmented_log(tmp_path / "log", OWNER, segment_bytes=SEGMENT_BYTES).close()
    convert_to_raft_log(PLACEMENT, tmp_path / "log", OrderCheckingDisk())
    assert any(tmp_path.glob("log/records/segment-*")) and not unsynced_folders


@pytest.mark.parametrize("is_staged", [False, True], ids=["rolled-back", "earlier-conversion"])
def test_interrupted_conversion_keeps_the_records_of_an_earlier_release(tmp_path: Path, is_staged: bool) -> None:
    folder = tmp_path / "log"
    if not is_staged:
        open_segmented_log(folder, OWNER, segment_bytes=SEGMENT_BYTES).close()
        with pytest.raises(Dies):
            convert_to_raft_log(PLACEMENT, folder, DyingDisk(1))
    log = open_segmented_log(tmp_path / "log-alone" if is_staged else folder, OWNER, segment_bytes=SEGMENT_BYTES)
    log.save_vote(4, "a")
    append_records(log, RECORDS, term=4)
    log.close()
    convert_to_raft_log(PLACEMENT, folder, Disk())
    assert inspect_log(folder / "records", RECORDS).last_index == RECORDS
    assert (folder / "identity").exists()


def test_unopened_raft_log_reports_no_state_and_rejects_read_barriers(tmp_path: Path) -> None:
    """A node listens before its log is open, which may take long."""
    nobody: Any = None
    log = RaftLog(PLACEMENT, tmp_path, nobody, nobody, stop_process=print)
    assert (log.staleness_s(), log.records_after(0, 1), log.status().leader) == (None, [], None)
    with pytest.raises(NotProposed):
        log.barrier(print)


def test_conversion_to_a_raft_log_does_nothing_in_an_empty_data_folder(tmp_path: Path) -> None:
    convert_to_raft_log(PLACEMENT, tmp_path / "log", Disk())
    assert not any(tmp_path.iterdir())
