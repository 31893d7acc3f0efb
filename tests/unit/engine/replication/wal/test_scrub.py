"""Tests that scrubbing rereads the finished segments of a running log and reports corruption."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.scrub import scrub_segments
from engine.replication.wal.segment_format import SEGMENT_HEADER_BYTES, LogOwner
from engine.replication.wal.segmented_log import SegmentedLog

SEGMENT_BYTES = 4096
RECORD_BYTES = 500


@pytest.fixture
def log(tmp_path: Path) -> Iterator[SegmentedLog]:
    """Three segments and the beginning of a fourth."""
    made = open_segmented_log(tmp_path, LogOwner("ab" * 16, 0, "a"), segment_bytes=SEGMENT_BYTES)
    while len(list(tmp_path.glob("segment-*"))) < 4:
        made.append(1, bytes(RECORD_BYTES))
        made.sync_now()
    yield made
    made.close()


def test_scrub_reads_only_finished_segments(log: SegmentedLog, tmp_path: Path) -> None:
    left = sum(scrub_segments(tmp_path))
    assert 2 * (SEGMENT_BYTES - SEGMENT_HEADER_BYTES - 2 * RECORD_BYTES) < left <= 3 * SEGMENT_BYTES
    newest = max(tmp_path.glob("segment-*"))
    newest.write_bytes(bytes(SEGMENT_BYTES))  # the log says itself what became of the segment in which it writes
    assert sum(scrub_segments(tmp_path)) >= 2 * (SEGMENT_BYTES - SEGMENT_HEADER_BYTES - 2 * RECORD_BYTES)


@pytest.mark.parametrize("offset", [SEGMENT_HEADER_BYTES, 1000, 2500])
def test_scrub_reports_the_segment_with_a_flipped_byte(log: SegmentedLog, tmp_path: Path, offset: int) -> None:
    path = sorted(tmp_path.glob("segment-*"))[1]
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    with pytest.raises(EngineStopped) as stopped:
        sum(scrub_segments(tmp_path))
    assert stopped.value.code is ExitCode.DATA_DAMAGED
    assert str(path) in str(stopped.value)


def test_scrub_reports_a_read_error_as_corruption(
    log: SegmentedLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = os.pread

    def fails_behind_the_header(descriptor: int, size: int, offset: int) -> bytes:
        if offset == SEGMENT_HEADER_BYTES:
            raise OSError(errno.EIO, "Input/output error")
        return read(descriptor, size, offset)

    monkeypatch.setattr(os, "pread", fails_behind_the_header)
    with pytest.raises(EngineStopped, match=r"segment-0000000001 cannot be read \(Input/output error\)") as stopped:
        sum(scrub_segments(tmp_path))
    monkeypatch.undo()
    assert stopped.value.code is ExitCode.DATA_DAMAGED


def test_segment_discarded_during_a_scrub_is_not_an_error(log: SegmentedLog, tmp_path: Path) -> None:
    first = min(tmp_path.glob("segment-*"))
    reading = scrub_segments(tmp_path)
    first.unlink()
    log.discard_through(log.last_index)
    log.sync_now()
    assert sum(reading) <= 3 * SEGMENT_BYTES
