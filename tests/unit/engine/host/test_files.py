"""Tests the file operations with the system calls of Linux, and with only those of macOS."""

import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped
from engine.host.files import has_durable_data_sync, preallocate, sync_file
from engine.replication.wal import disk

FULL_SYNC = 51
"""The value of `F_FULLFSYNC` on macOS."""


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    calls: list[str] = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _, name=name: calls.append(name))
    return calls


def test_linux_syncs_data_with_fdatasync_and_metadata_with_fsync(syncs: list[str]) -> None:
    disk.Disk().sync(3)
    sync_file(3)
    assert syncs == ["fdatasync", "fsync"]


@pytest.mark.parametrize(("sync", "error"), [(disk.Disk().sync, EngineStopped), (sync_file, OSError)])
def test_macos_flushes_the_disk_cache_and_never_settles_for_a_weaker_sync(
    sync: Callable[[int], None], error: type[Exception], syncs: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int, command: int) -> None:
        syncs.append(f"fcntl {descriptor} {command}")
        raise OSError(errno.ENOTSUP, "not supported")

    with monkeypatch.context() as macos:
        macos.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
        macos.setattr(fcntl, "fcntl", refuse)
        macos.setattr(disk, "_HAS_DURABLE_DATA_SYNC", has_durable_data_sync())
        with pytest.raises(error, match="not supported"):
            sync(3)
    assert syncs == [f"fcntl 3 {FULL_SYNC}"]


def test_preallocation_without_fallocate_extends_a_file_but_never_shortens_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    with (tmp_path / "log").open("wb", buffering=0) as file:
        file.write(b"record")
        preallocate(file.fileno(), 10)
        preallocate(file.fileno(), 2)
    assert (tmp_path / "log").read_bytes() == b"record\0\0\0\0"
