"""Creates, writes and recycles the segment files of one log.

In the log folder, `segment-<number>` holds records, `scrap-<number>` is an old segment that is waiting to be reused,
and the file `new` is a segment being created. A file is renamed to `segment-<number>` only after its header and size
are durable. An invalid segment header therefore always indicates corruption and cannot result from a crash.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.disk import BytesLike, Disk
from engine.replication.wal.segment_format import (
    FORMAT_VERSION,
    SEGMENT_HEADER_BYTES,
    SEGMENT_NUMBER_MAX,
    LogOwner,
    SegmentHeader,
    compute_crc_seed,
    encode_segment_header,
)

SEGMENT_BYTES_DEFAULT: Final = 8 << 20
"""Segments are small so that they are reused soon. A first write needs new disk blocks and new pages of cache."""
RECYCLED_FILES_MAX: Final = 4
RECYCLED_BYTES_MAX: Final = RECYCLED_FILES_MAX * SEGMENT_BYTES_DEFAULT
"""Limits on the old segment files that are kept for reuse. One file is kept whatever its size.

The limits cover the segments that one save of the store releases, so a log in steady use allocates nothing.
"""
JOIN_BYTES_MAX: Final = 4096
"""Buffers whose average size is below this are concatenated before a write. Larger ones are not copied."""
BRIEF_WRITE_BYTES_MAX: Final = 128 << 10
"""Largest write that may run on the event loop. Up to this size, the write takes about as long as its sync."""

_SEGMENT_PREFIX: Final = "segment-"
_RECYCLED_PREFIX: Final = "scrap-"
_NEW_SEGMENT_NAME: Final = "new"


class SegmentWrite(NamedTuple):
    """Buffers to write consecutively at one offset of one segment."""

    number: int
    offset: int
    buffers: list[BytesLike]


class SegmentFiles:
    """The open segment files of one log.

    Writes run through the log's worker, and `read` also runs on the event loop.
    """

    def __init__(self, disk: Disk, folder: Path, identity: LogOwner, segment_bytes: int) -> None:
        """Prepare to manage the segment files in `folder`, without opening any. New ones get `segment_bytes` bytes."""
        self.disk, self.folder, self.identity, self.segment_bytes = disk, folder, identity, segment_bytes
        self.salt = 0
        self.descriptors: dict[int, int] = {}
        self._recycled_names: list[str] = []

    def open_all(self) -> list[int]:
        """Open all segments, delete any half-created one, and return the segment numbers in ascending order."""
        for name in self.disk.list_names(self.folder):
            if name.startswith(_SEGMENT_PREFIX) and name[len(_SEGMENT_PREFIX) :].isdigit():
                self.descriptors[int(name[len(_SEGMENT_PREFIX) :])] = self.disk.open(self.folder / name)
            elif name.startswith(_RECYCLED_PREFIX):
                self._recycled_names.append(name)
            elif name == _NEW_SEGMENT_NAME:
                self.disk.remove(self.folder / name)
        return sorted(self.descriptors)

    def crc_seed(self, number: int) -> int:
        """Return the initial CRC value for the record headers in a segment."""
        return compute_crc_seed(self.salt, number)

    def size(self, number: int) -> int:
        """Return the size of a segment's file, which may differ from the current `segment_bytes` setting."""
        return self.disk.size(self.descriptors[number])

    def segment_path(self, number: int) -> Path:
        """Return the path of a segment's file."""
        return self.folder / f"{_SEGMENT_PREFIX}{number:010d}"

    def ensure_segment(self, number: int) -> None:
        """Create the segment unless it exists. Its header, size and name are durable when this returns."""
        if number in self.descriptors:
            return
        if number > SEGMENT_NUMBER_MAX:
            raise EngineStopped(ExitCode.FAILED, "the log has used up its segment numbers; replace this replica")
        temporary_path = self.folder / _NEW_SEGMENT_NAME
        descriptor = self._reuse_recycled_file(temporary_path) or self._allocate_file(temporary_path)
        header = SegmentHeader(FORMAT_VERSION, self.identity, number, self.salt, self.segment_bytes)
        self.disk.pwrite(descriptor, [encode_segment_header(header)], 0)
        self.disk.sync(descriptor)
        self.disk.rename(temporary_path, self.segment_path(number))
        self.disk.sync_folder(self.folder)
        self.descriptors[number] = descriptor

    def write(self, writes: Sequence[SegmentWrite]) -> None:
        """Write a batch of log records to their segment files and sync them. All are durable when this returns."""
        written_segments: dict[int, None] = {}  # used as an ordered set
        for segment_number, offset, buffers in writes:
            self.ensure_segment(segment_number)
            self.disk.pwrite(self.descriptors[segment_number], _join_small_buffers(buffers), offset)
            written_segments[segment_number] = None
        for segment_number in written_segments:
            self.disk.sync(self.descriptors[segment_number])

    def is_small_write(self, writes: Sequence[SegmentWrite]) -> bool:
        """Return whether a batch is a single small write to an existing segment."""
        first_write = writes[0]
        return (
            len(writes) == 1
            and first_write.number in self.descriptors
            and sum(map(len, first_write.buffers)) <= BRIEF_WRITE_BYTES_MAX
        )

    def read(self, number: int, offset: int, length: int) -> bytes:
        """Read from a segment. Raises DATA_MISSING if its file does not exist."""
        descriptor = self.descriptors.get(number)
        if descriptor is None:
            raise EngineStopped(
                ExitCode.DATA_MISSING, f"{self.segment_path(number)} is missing; restore it, or replace this replica"
            )
        return self.disk.pread(descriptor, length, offset)

    def recycle(self, numbers: Iterable[int]) -> None:
        """Remove segments from the log, keeping up to `RECYCLED_FILES_MAX` files for reuse and deleting the others."""
        existing_numbers = [segment_number for segment_number in numbers if segment_number in self.descriptors]
        for segment_number in existing_numbers:
            self.disk.close(self.descriptors.pop(segment_number))
            recycled_count = len(self._recycled_names)
            has_room = recycled_count < RECYCLED_FILES_MAX and recycled_count * self.segment_bytes < RECYCLED_BYTES_MAX
            recycled_name = f"{_RECYCLED_PREFIX}{segment_number:010d}"
            # The name can be taken, because a restart recycles the unused spare segment, whose number is used again.
            if has_room and recycled_name not in self._recycled_names:
                self.disk.rename(self.segment_path(segment_number), self.folder / recycled_name)
                self._recycled_names.append(recycled_name)
            else:
                self.disk.remove(self.segment_path(segment_number))
        if existing_numbers:
            # The rename must be durable before the file gets a new header, or a crash could leave that header under the
            # old name.
            self.disk.sync_folder(self.folder)

    def close(self) -> None:
        """Close all descriptors without syncing them."""
        for descriptor in self.descriptors.values():
            self.disk.close(descriptor)
        self.descriptors.clear()

    def _reuse_recycled_file(self, new_path: Path) -> int | None:
        """Rename a recycled file of the right size to `new_path` and return its descriptor, or None if none exists."""
        while self._recycled_names:
            path = self.folder / self._recycled_names.pop()
            descriptor = self.disk.open(path)
            if self.disk.size(descriptor) == self.segment_bytes:
                self.disk.rename(path, new_path)
                return descriptor
            self.disk.close(descriptor)
            self.disk.remove(path)
        return None

    def _allocate_file(self, new_path: Path) -> int:
        descriptor = self.disk.open(new_path, create=True)
        try:
            self.disk.allocate(descriptor, self.segment_bytes)
        except EngineStopped:
            self.disk.close(descriptor)
            self.disk.remove(new_path)
            raise
        return descriptor


def segment_capacity(segment_bytes: int) -> int:
    """Return the bytes available for records in a segment of the given size."""
    return segment_bytes - SEGMENT_HEADER_BYTES


def _join_small_buffers(buffers: list[BytesLike]) -> list[BytesLike]:
    if len(buffers) > 1 and sum(map(len, buffers)) < len(buffers) * JOIN_BYTES_MAX:
        return [b"".join(buffers)]
    return buffers
