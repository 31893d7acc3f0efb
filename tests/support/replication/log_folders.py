"""Builds small write-ahead logs on an in-memory disk for tests."""

from pathlib import Path
from typing import Final

from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import LogOwner
from engine.replication.wal.segmented_log import SegmentedLog
from engine.replication.worker import Worker
from tests.support.replication.memory_disk import MemoryDisk
from tests.support.storage.crash_images import Image

FOLDER: Final = Path("/log")
OWNER: Final = LogOwner("ab" * 16, 3, "node-a")
SEGMENT_BYTES: Final = 4096
CACHE_BYTES: Final = 1000


def open_log(disk: MemoryDisk, worker: Worker | None = None) -> SegmentedLog:
    """Open the write-ahead log on the given in-memory disk."""
    return open_segmented_log(
        FOLDER, OWNER, disk=disk, worker=worker, segment_bytes=SEGMENT_BYTES, cache_bytes=CACHE_BYTES
    )


def record_of(number: int, size: int = 100) -> bytes:
    """Return record contents that are unique to `number`."""
    return number.to_bytes(8, "little") * (size // 8)


def append_records(log: SegmentedLog, count: int, term: int = 1) -> None:
    """Append `count` records, each of which encodes its own index."""
    for _ in range(count):
        log.append(term, record_of(log.last_index + 1))


def records_of(log: SegmentedLog) -> list[bytes]:
    """Return every record in the log."""
    return [bytes(log.entry_at(index).record) for index in range(log.first_index, log.last_index + 1)]


def segment_path(number: int) -> Path:
    """Return the path of a segment file."""
    return FOLDER / f"segment-{number:010d}"


def segment_numbers(disk: MemoryDisk) -> list[int]:
    """Return the numbers of the segment files on the disk."""
    return [int(name.removeprefix("segment-")) for name in disk.list_names(FOLDER) if name.startswith("segment-")]


def closed_log(records: int, salt: int = 1) -> Image:
    """Return the disk image of a cleanly closed log in which each record was synced separately."""
    disk = MemoryDisk(salt=salt)
    log = open_log(disk)
    log.save_vote(1, "node-a")
    for _ in range(records):
        append_records(log, 1)
        log.start_sync()
    log.close()
    return disk.image()
