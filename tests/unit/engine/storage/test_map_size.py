"""Tests that a store without a configured limit can grow with its disk, whichever command opens it."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lmdb
import pytest

from engine.config import LimitsConfig
from engine.service.backups.restore import restore
from engine.service.health.store_size import choose_map_bytes
from engine.storage.archive.restore_limits import GroupLimit, RestoreLimits
from engine.storage.views.views import Views
from tests.support.storage.archives import back_up
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened

DISK_BYTES = 200 << 30


@pytest.fixture
def map_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return the list that receives the size of every writable map, on a disk of `DISK_BYTES`."""
    sizes, open_lmdb = list[int](), lmdb.open

    def record_size(path: str, **options: Any) -> lmdb.Environment:
        if not options["readonly"]:
            sizes.append(options["map_size"])
        return open_lmdb(path, **options)

    monkeypatch.setattr(lmdb, "open", record_size)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=DISK_BYTES, free=DISK_BYTES))
    return sizes


def test_store_and_read_models_without_a_limit_get_the_map_of_a_replica(tmp_path: Path, map_sizes: list[int]) -> None:
    with opened(tmp_path / "data", ROOMY._replace(map_bytes_max=None)) as machine:
        Views(tmp_path / "views", machine.store, machine.ledger_state).stop()
    assert map_sizes == [2 << 40, 2 << 40]
    assert choose_map_bytes(LimitsConfig().store_map_bytes_max, tmp_path) == 2 << 40


def test_restore_sizes_its_maps_by_the_disk_and_not_by_the_archive(tmp_path: Path, map_sizes: list[int]) -> None:
    with opened(tmp_path / "data", ROOMY) as machine:
        apply_all(machine, make_records(3, 5))
        manifest = back_up(tmp_path / "archive", {0: machine})
    map_sizes.clear()
    limits = RestoreLimits({0: GroupLimit(1 << 62, 1 << 62, 0)})
    restore(tmp_path / "archive", manifest, limits, "ab" * 16, {0: {"a": tmp_path / "new"}}, print, {})
    assert set(map_sizes) == {2 << 40}
