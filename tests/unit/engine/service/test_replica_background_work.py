"""Tests a replica's periodic maintenance during snapshot installation, low disk space and shutdown."""

import asyncio
import threading
from pathlib import Path
from unittest import mock

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.service import snapshots
from engine.service.activity import Activity
from engine.service.background_tasks import cancel_and_wait, start_background_task
from engine.service.maintenance import Maintenance
from engine.service.snapshots import StoreSnapshots
from engine.storage import snapshot
from engine.storage.folder import open_folder
from engine.storage.recovery import open_state_machine
from engine.storage.snapshot import write_snapshot
from tests.support.storage.histories import IDENTITY, ROOMY, apply_all, make_records, opened

SPARE = 1 << 20


def test_store_being_replaced_still_reports_its_last_space_usage(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(5, 3))
        machine.save()
        before = machine.space(0)
        machine.abandon()
        assert machine.space(0).map_bytes_used == before.map_bytes_used > 0


async def test_maintenance_failure_stops_the_replica() -> None:
    stopped: list[EngineStopped] = []

    replica = mock.MagicMock(fail=stopped.append)
    replica.identity.config.limits.tick_ms = 0
    replica.clock_monitor.check.side_effect = KeyError("what nobody thought of")
    maintenance = Maintenance(replica, lambda: None, Activity())
    maintenance.start()
    await asyncio.wait({maintenance._task})
    await asyncio.sleep(0)
    assert [one.code for one in stopped] == [ExitCode.FAILED]
    assert "what nobody thought of" in str(stopped[0])


async def test_snapshot_is_not_created_or_received_if_it_would_fill_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = [snapshots.START_HEADROOM_MULTIPLIER * SPARE]
    monkeypatch.setattr(snapshots, "disk_bytes_free", lambda _: free[0])
    left = tmp_path / "snapshots" / "outgoing.new"
    left.parent.mkdir()
    left.write_bytes(b"of a process that ended")
    with open_folder(tmp_path, IDENTITY) as folder:
        machine, _ = open_state_machine(folder, 0, ROOMY)
        apply_all(machine, make_records(5, 3))
        machine.save()
        store = StoreSnapshots(folder, IDENTITY, machine, ROOMY, SPARE)
        assert not left.exists()
        assert store.explain_missing_space(4 * SPARE).startswith("free 5 MB on the disk of ")
        store.incoming_path().write_bytes(bytes(4 * SPARE))  # it goes when the next one comes
        assert not store.explain_missing_space(4 * SPARE)
        with pytest.raises(EngineStopped, match="MB on the disk of") as stopped:
            await store.make()
        assert stopped.value.code == ExitCode.DISK_FULL
        assert not store.explain_required_cleanup()
        free[0] = snapshots.KEEP_HEADROOM_MULTIPLIER * SPARE - 1
        assert store.explain_required_cleanup().startswith("free 1 MB on the disk of ")
        free[0] = 1 << 40
        assert (await store.make()).path.exists()
        with pytest.raises(EngineStopped, match="no longer needed"):
            write_snapshot(machine.store, IDENTITY, tmp_path / "other", lambda: False)
        assert not list(tmp_path.glob("other*"))
        machine.close()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_copied", [False, True])
async def test_cancelled_snapshot_leaves_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_copied: bool
) -> None:
    """Its leader steps down before it is copied, or while it is synced, which takes long on a busy disk."""
    is_syncing, goes_on = threading.Event(), threading.Event()

    def sync(*_: object) -> None:
        is_syncing.set()
        assert goes_on.wait(60)

    monkeypatch.setattr(snapshot, "sync_descriptor", sync)
    with open_folder(tmp_path, IDENTITY) as folder:
        machine, _ = open_state_machine(folder, 0, ROOMY)
        apply_all(machine, make_records(5, 3))
        machine.save()
        store = StoreSnapshots(folder, IDENTITY, machine, ROOMY, 0)
        making = asyncio.create_task(store.make())
        await (asyncio.to_thread(is_syncing.wait, 60) if is_copied else asyncio.sleep(0))
        making.cancel()
        await asyncio.wait((making,))
        goes_on.set()
        await asyncio.get_running_loop().shutdown_default_executor()
        assert not list((tmp_path / "snapshots").iterdir())
        machine.close()


async def test_background_task_failure_is_logged_and_does_not_block_shutdown(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail() -> None:
        raise KeyError("what nobody thought of")

    task = start_background_task(fail(), "looking around")
    await asyncio.wait((task,))
    await cancel_and_wait(task)
    assert '"looking around" failed' in caplog.text
    assert "what nobody thought of" in caplog.text
    await cancel_and_wait(start_background_task(asyncio.sleep(60), "sleeping"))
    await cancel_and_wait(None)
    assert caplog.text.count("failed and will not run") == 1
