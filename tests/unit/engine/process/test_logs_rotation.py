"""Tests that log rotation under `up` bounds the size and number of files without losing lines between files."""

import asyncio
import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.cluster.fork_server.client import ForkServer, fork
from engine.process import logs as log_file
from engine.process.logs import OLD_FILES_MAX, LogFile, LogHandler, open_log

WAITS_S_MAX = 60
LINE = b"x" * 59 + b"\n"


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(log_file, "LOG_FILE_BYTES_MAX", 600)
    return tmp_path / "node.log"


@pytest.fixture
def kept(path: Path) -> Iterator[tuple[LogFile, int]]:
    """The log file of a process, and a descriptor that writes to it."""
    one, descriptor = LogFile(), open_log(path)
    one.enable_rotation(path)
    yield one, descriptor
    os.close(descriptor)


def write(kept: tuple[LogFile, int], line: bytes) -> None:
    one, descriptor = kept
    one.rotate_if_needed(descriptor)
    os.write(descriptor, line)


def files(path: Path) -> list[Path]:
    """The oldest first."""
    return [*sorted(path.parent.glob("node.log.*"), reverse=True), path]


def test_rotation_loses_no_lines_until_the_file_limit_is_reached(path: Path, kept: tuple[LogFile, int]) -> None:
    lines = [b"%059d\n" % number for number in range(100)]
    for line in lines[:55]:
        write(kept, line)
    assert b"".join(one.read_bytes() for one in files(path)) == b"".join(lines[:55])
    for line in lines[55:]:
        write(kept, line)
    assert len(files(path)) == OLD_FILES_MAX + 1
    assert b"".join(one.read_bytes() for one in files(path)) == b"".join(lines[40:])


def test_two_writers_share_the_new_file_after_rotation(path: Path, kept: tuple[LogFile, int]) -> None:
    other = LogFile(), open_log(path)
    other[0].enable_rotation(path)
    for number in range(12):
        write(kept if number < 11 else other, LINE)
    assert [one.stat().st_size for one in files(path)] == [10 * len(LINE), 2 * len(LINE)]
    os.close(other[1])


def test_externally_renamed_or_deleted_log_file_is_recreated(path: Path, kept: tuple[LogFile, int]) -> None:
    write(kept, LINE)
    path.rename(path.with_name("kept.by.hand"))
    write(kept, LINE)
    path.unlink()
    write(kept, LINE)
    assert path.read_bytes() == LINE


def test_logging_continues_if_rotation_fails(path: Path, kept: tuple[LogFile, int]) -> None:
    path.with_name("node.log.4").touch()
    path.with_name("node.log.5").mkdir()
    for _ in range(12):
        write(kept, LINE)
    assert path.read_bytes() == LINE * 12


def test_python_log_handler_writes_to_the_new_file_after_rotation(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_file, "PROCESS_LOG_FILE", LogFile())
    log_file.PROCESS_LOG_FILE.enable_rotation(path)
    with os.fdopen(open_log(path), "w") as stream:
        handler = LogHandler(stream)
        for number in range(11):
            handler.emit(logging.makeLogRecord({"msg": f"{number:059}"}))
    assert path.read_text() == f"{10:059}\n"


@pytest.mark.long
async def test_full_log_file_is_rotated_at_process_start(tmp_path: Path) -> None:
    server, output = ForkServer(tmp_path / "fork-server.log"), tmp_path / "node.log"
    with output.open("wb") as full:
        full.truncate(log_file.LOG_FILE_BYTES_MAX)
    async with asyncio.timeout(WAITS_S_MAX):
        await (await fork(server, ["--version"], output)).wait()
    server.close()
    assert "version" in output.read_text()
    assert output.with_name("node.log.1").stat().st_size == log_file.LOG_FILE_BYTES_MAX
