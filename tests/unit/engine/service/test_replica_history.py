"""Tests that a replica's history survives a restart, and never stops the replica."""

from pathlib import Path

from engine.service.replica_history import HISTORY_FILE, ReplicaHistory
from postingengine.v1.admin_service_pb2 import REPLICA_EVENT_KIND_CRASHED, REPLICA_EVENT_KIND_RESTARTED


async def start(folder: Path) -> ReplicaHistory:
    await (history := ReplicaHistory(folder)).note_start()
    return history


async def test_a_start_tells_a_crash_from_an_orderly_stop_and_keeps_the_backups_time(tmp_path: Path) -> None:
    await (await start(tmp_path)).note_backup(10**18)
    await (await start(tmp_path)).note_stop()
    history = await start(tmp_path)
    assert [event.kind for event in history.list_events()] == [REPLICA_EVENT_KIND_CRASHED, REPLICA_EVENT_KIND_RESTARTED]
    assert history.backed_up_ns == 10**18


async def test_a_damaged_file_or_a_missing_folder_only_loses_the_history(tmp_path: Path) -> None:
    (tmp_path / HISTORY_FILE).write_text("{")
    for folder in (tmp_path, tmp_path / "missing"):
        history = await start(folder)
        assert (history.list_events(), history.backed_up_ns) == ([], 0)
