"""Tests the log's real disk operations and the exit code for each kind of disk failure."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.disk import BUFFERS_PER_WRITE_MAX, Disk
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import LogOwner

OWNER = LogOwner("ab" * 16, 3, "node-a")


def failing(code: int) -> Callable[..., int]:
    def fail(*_: object) -> int:
        raise OSError(code, os.strerror(code))

    return fail


@pytest.fixture
def file(tmp_path: Path) -> int:
    return Disk().open(tmp_path / "file", create=True)


def test_pwrite_writes_buffers_contiguously(file: int) -> None:
    Disk().pwrite(file, [b"ab", bytearray(b"cd"), memoryview(b"ef")], 3)
    assert Disk().pread(file, 100, 0) == b"\0\0\0abcdef"
    assert Disk().size(file) == 9


def test_pwrite_handles_more_buffers_than_one_system_call_allows(file: int) -> None:
    buffers = [number.to_bytes(2, "little") for number in range(3 * BUFFERS_PER_WRITE_MAX + 5)]
    Disk().pwrite(file, buffers, 0)
    assert Disk().pread(file, 1 << 20, 0) == b"".join(buffers)


def test_pwrite_of_several_buffers_continues_after_a_short_write(file: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwritev", lambda fd, buffers, offset: os.pwrite(fd, b"".join(buffers)[:3], offset))
    Disk().pwrite(file, [b"abc", b"defg", b"hi"], 2)
    assert Disk().pread(file, 100, 2) == b"abcdefghi"


def test_short_read_continues_until_the_length_or_end_of_file(file: int, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk().pwrite(file, [b"abcdefghi"], 0)
    whole = os.pread
    monkeypatch.setattr(os, "pread", lambda fd, length, offset: whole(fd, min(length, 4), offset))
    assert Disk().pread(file, 8, 0) == b"abcdefgh"
    assert Disk().pread(file, 100, 0) == b"abcdefghi"


def test_preallocated_file_space_reads_as_zeros(file: int) -> None:
    Disk().allocate(file, 8192)
    assert Disk().pread(file, 8192, 0) == bytes(8192)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_failed_fdatasync_raises_sync_failed_without_a_retry(
    file: int, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    calls: list[int] = []

    def refuse(descriptor: int) -> None:
        calls.append(descriptor)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fdatasync", refuse)
    with pytest.raises(EngineStopped, match="check the disk's health") as stopped:
        Disk().sync(file)
    assert stopped.value.code is ExitCode.SYNC_FAILED
    assert len(calls) == 1


def test_failed_directory_sync_raises_sync_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", failing(errno.EIO))
    with pytest.raises(EngineStopped) as stopped:
        Disk().sync_folder(tmp_path)
    assert stopped.value.code is ExitCode.SYNC_FAILED


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("buffers", [[b"a"], [b"a", b"b"]])
def test_out_of_space_errors_raise_disk_full(
    buffers: list[bytes], file: int, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    monkeypatch.setattr(os, "posix_fallocate", failing(code))
    monkeypatch.setattr(os, "pwrite", failing(code))
    monkeypatch.setattr(os, "pwritev", failing(code))
    calls: list[Callable[[], None]] = [
        lambda: Disk().allocate(file, 4096),
        lambda: Disk().pwrite(file, buffers, 0),
    ]
    for call in calls:
        with pytest.raises(EngineStopped, match="free space") as stopped:
            call()
        assert stopped.value.code is ExitCode.DISK_FULL


@pytest.mark.parametrize("buffers", [[b"a"], [b"a", b"b"]])
def test_write_io_error_raises_sync_failed(buffers: list[bytes], file: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwrite", failing(errno.EIO))
    monkeypatch.setattr(os, "pwritev", failing(errno.EIO))
    with pytest.raises(EngineStopped) as stopped:
        Disk().pwrite(file, buffers, 0)
    assert stopped.value.code is ExitCode.SYNC_FAILED


def test_read_io_error_raises_data_damaged(file: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pread", failing(errno.EIO))
    with pytest.raises(EngineStopped) as stopped:
        Disk().pread(file, 1, 0)
    assert stopped.value.code is ExitCode.DATA_DAMAGED


def test_open_error_names_the_file(tmp_path: Path) -> None:
    with pytest.raises(EngineStopped, match="missing"):
        Disk().open(tmp_path / "missing")


def test_rename_replaces_the_target_and_remove_deletes_it(tmp_path: Path) -> None:
    disk = Disk()
    disk.close(disk.open(tmp_path / "a", create=True))
    disk.close(disk.open(tmp_path / "b", create=True))
    disk.rename(tmp_path / "a", tmp_path / "b")
    assert disk.list_names(tmp_path) == ["b"]
    disk.remove(tmp_path / "b")
    assert disk.list_names(tmp_path) == []


def test_make_folder_creates_parents_and_is_idempotent(tmp_path: Path) -> None:
    Disk().make_folder(tmp_path / "a" / "b")
    Disk().make_folder(tmp_path / "a" / "b")
    assert (tmp_path / "a" / "b").is_dir()


def test_folder_lock_cannot_be_acquired_again_until_it_is_released(tmp_path: Path) -> None:
    disk = Disk()
    held = disk.lock(tmp_path / "lock")
    with pytest.raises(EngineStopped, match="another process") as stopped:
        disk.lock(tmp_path / "lock")
    assert stopped.value.code is ExitCode.FOLDER_IN_USE
    disk.close(held)
    disk.close(disk.lock(tmp_path / "lock"))


def test_log_on_a_real_disk_keeps_its_records_after_reopening(tmp_path: Path) -> None:
    log = open_segmented_log(tmp_path / "log", OWNER, segment_bytes=1 << 16)
    records = [bytes([number]) * 5000 for number in range(60)]
    for record in records:
        log.append(1, record)
    log.close()
    log = open_segmented_log(tmp_path / "log", OWNER, segment_bytes=1 << 16)
    assert [log.entry_at(index).record for index in range(1, 61)] == records
    log.close()


def test_random_salts_are_not_constant(tmp_path: Path) -> None:
    assert len({Disk().random_u32() for _ in range(8)}) > 1


def test_a_short_write_of_one_buffer_is_continued(file, monkeypatch):
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:2], offset))
    Disk().pwrite(file, [b"abcdefghi"], 2)
    assert Disk().pread(file, 100, 2) == b"abcdefghi"
