"""Tests that offline inspection classifies a log as intact, damaged or incomplete without modifying the log."""

from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.inspection import inspect_log
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import LogOwner

OWNER = LogOwner("ab" * 16, 3, "node-a")
RECORDS = 20


@pytest.fixture(params=["", "records"])
def log(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A log in the layout of an earlier release's single replica, or in the Raft layout."""
    made = open_segmented_log(tmp_path / request.param, OWNER, segment_bytes=4096)
    made.save_vote(2, "node-a")
    for number in range(RECORDS):
        made.append(2, bytes([number]) * 300)
        made.sync_now()
    made.close()
    return tmp_path


def everything(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def segments(folder: Path) -> list[Path]:
    return sorted(folder.rglob("segment-*"))


def test_intact_log_is_summarized_without_modification(log: Path) -> None:
    before = everything(log)
    assert inspect_log(log, RECORDS - 3) == (1, RECORDS, 2)
    assert everything(log) == before


def test_corrupt_record_is_reported_by_segment_without_modifying_the_log(log: Path) -> None:
    first = segments(log)[0]
    data = bytearray(first.read_bytes())
    data[len(data) // 2] ^= 1
    first.write_bytes(data)
    before = everything(log)
    with pytest.raises(EngineStopped, match=first.name) as stopped:
        inspect_log(log, 1)
    assert stopped.value.code == ExitCode.DATA_DAMAGED
    assert everything(log) == before


@pytest.mark.parametrize("applied_index", [RECORDS + 1, RECORDS + 1000])
def test_log_inspection_reports_missing_data_if_the_log_ends_before_the_applied_index(
    log: Path, applied_index: int
) -> None:
    with pytest.raises(EngineStopped, match=f"the log ends at {RECORDS}") as stopped:
        inspect_log(log, applied_index)
    assert stopped.value.code == ExitCode.DATA_MISSING


def test_absent_log_is_an_error_unless_no_record_was_ever_applied(tmp_path: Path) -> None:
    assert inspect_log(tmp_path, 0).last_index == 0
    with pytest.raises(EngineStopped, match="holds no segment") as stopped:
        inspect_log(tmp_path, 1)
    assert stopped.value.code == ExitCode.DATA_MISSING
