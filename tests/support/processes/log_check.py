"""Checks the log and the store that `log_process` leaves behind after any kind of exit."""

from collections.abc import Iterable
from pathlib import Path

from engine.replication.raft.boot import LOG_FOLDER
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segmented_log import SegmentedLog
from tests.support.processes.log_process import OWNER, SEGMENT_BYTES, Answer, Store


def check(folder: Path, answers: Iterable[Answer]) -> None:
    """Check that every acknowledged record is in the log or the store, and that the store is within the log's range."""
    store = Store(folder / "store")
    log = open_segmented_log(folder / "log" / LOG_FOLDER, OWNER, segment_bytes=SEGMENT_BYTES)
    try:
        assert log.base_index <= store.applied_index <= log.last_index
        for answer in answers:
            assert checksums(log, store, answer.log_index) == {answer.checksum}, answer
    finally:
        log.close()
        store.close()


def checksums(log: SegmentedLog, store: Store, log_index: int) -> set[int]:
    """Return the checksums that the log and the store hold for a record. More than one means that they disagree."""
    found = set()
    if log.base_index < log_index <= log.last_index:
        found.add(log.entry_at(log_index).crc)
    if log_index <= store.applied_index:
        found.add(store.checksum(log_index) or 0)
    return found
