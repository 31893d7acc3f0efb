"""Creates, writes and recycles the segment files of one log.

In the log folder, `segment-<number>` holds records, `scrap-<number>` is an old segment that is waiting to be reused,
and `new` is a segment being created. A file is renamed to `segment-<number>` only after its header and size are
durable. An invalid segment header therefore always indicates corruption and cannot result from a crash.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.disk import Bytes, Disk
from engine.replication.wal.segment_format import (
    FORMAT_VERSION,
    SEGMENT_HEADER_BYTES,
    SEGMENT_NUMBER_MAX,
    Identity,
    SegmentHeader,
    encode_segment_header,
    seed_of,
)

SEGMENT_BYTES_DEFAULT: Final = 64 << 20
SCRAPS_MAX: Final = 1
"""Number of old segment files kept for reuse. Syncing is cheaper in blocks that have been written before.

Together with the spare segment, one file is enough to avoid all allocation while the store keeps up.
"""
JOIN_BYTES_MAX: Final = 4096
"""Buffers whose average size is below this are concatenated before a write. Larger ones are not copied."""
BRIEF_WRITE_BYTES_MAX: Final = 64 << 10
"""Largest write that may run on the event loop. Up to this size, the write takes less time than its sync."""

_SEGMENT: Final = "segment-"
_SCRAP: Final = "scrap-"
_NEW: Final = "new"


class Write(NamedTuple):
    """Buffers to write consecutively at one offset of one segment."""

    number: int
    offset: int
    buffers: list[Bytes]


class SegmentFiles:
    """The open segment files of one log.

    Writes run through the log's worker, and `read` also runs on the event loop.
    """

    def __init__(self, disk: Disk, folder: Path, identity: Identity, segment_bytes: int) -> None:
        """`segment_bytes` is the size of newly created segments. No file is opened yet."""
        self.disk, self.folder, self.identity, self.segment_bytes = disk, folder, identity, segment_bytes
        self.salt = 0
        self.descriptors: dict[int, int] = {}
        self._scraps: list[str] = []

    def open_all(self) -> list[int]:
        """Open all segments, delete any half-created one, and return the segment numbers in ascending order."""
        for name in self.disk.names(self.folder):
            if name.startswith(_SEGMENT) and name[len(_SEGMENT) :].isdigit():
                self.descriptors[int(name[len(_SEGMENT) :])] = self.disk.open(self.folder / name)
            elif name.startswith(_SCRAP):
                self._scraps.append(name)
            elif name == _NEW:
                self.disk.remove(self.folder / name)
        return sorted(self.descriptors)

    def seed_of(self, number: int) -> int:
        """Return the initial CRC value for the record headers in a segment."""
        return seed_of(self.salt, number)

    def size(self, number: int) -> int:
        """Return the size of a segment's file, which may differ from the current `segment_bytes` setting."""
        return self.disk.size(self.descriptors[number])

    def path_of(self, number: int) -> Path:
        """Return the path of a segment's file."""
        return self.folder / f"{_SEGMENT}{number:010d}"

    def ensure(self, number: int) -> None:
        """Create the segment unless it exists. Its header, size and name are durable when this returns."""
        if number in self.descriptors:
            return
        if number > SEGMENT_NUMBER_MAX:
            raise EngineStopped(ExitCode.FAILED, "the log has used up its segment numbers; replace this replica")
        new = self.folder / _NEW
        descriptor = self._scrap_as(new) or self._allocated(new)
        header = SegmentHeader(FORMAT_VERSION, self.identity, number, self.salt, self.segment_bytes)
        self.disk.pwrite(descriptor, [encode_segment_header(header)], 0)
        self.disk.sync(descriptor)
        self.disk.rename(new, self.path_of(number))
        self.disk.sync_folder(self.folder)
        self.descriptors[number] = descriptor

    def write(self, writes: Sequence[Write]) -> None:
        """Write and sync one batch. All of it is durable when this returns."""
        written: dict[int, None] = {}  # used as an ordered set
        for number, offset, buffers in writes:
            self.ensure(number)
            self.disk.pwrite(self.descriptors[number], _joined(buffers), offset)
            written[number] = None
        for number in written:
            self.disk.sync(self.descriptors[number])

    def writes_briefly(self, writes: Sequence[Write]) -> bool:
        """Return whether a batch is a single small write to an existing segment."""
        first = writes[0]
        return (
            len(writes) == 1
            and first.number in self.descriptors
            and sum(map(len, first.buffers)) <= BRIEF_WRITE_BYTES_MAX
        )

    def read(self, number: int, offset: int, length: int) -> bytes:
        """Read from a segment. Raises DATA_MISSING if its file does not exist."""
        descriptor = self.descriptors.get(number)
        if descriptor is None:
            raise EngineStopped(
                ExitCode.DATA_MISSING, f"{self.path_of(number)} is missing; restore it, or replace this replica"
            )
        return self.disk.pread(descriptor, length, offset)

    def recycle(self, numbers: Iterable[int]) -> None:
        """Remove segments from the log, keeping up to `RECYCLED_FILES_MAX` files for reuse and deleting the others."""
        existing = [number for number in numbers if number in self.descriptors]
        for number in existing:
            self.disk.close(self.descriptors.pop(number))
            if len(self._scraps) < SCRAPS_MAX:
                scrap = f"{_SCRAP}{number:010d}"
                self.disk.rename(self.path_of(number), self.folder / scrap)
                self._scraps.append(scrap)
            else:
                self.disk.remove(self.path_of(number))
        if existing:
            # The rename must be durable before the file gets a new header, or a crash could leave that header under the
            # old name.
            self.disk.sync_folder(self.folder)

    def close(self) -> None:
        """Close all descriptors without syncing them."""
        for descriptor in self.descriptors.values():
            self.disk.close(descriptor)
        self.descriptors.clear()

    def _scrap_as(self, new: Path) -> int | None:
        """Rename a recycled file of the right size to `new` and return its descriptor, or None if there is none."""
        while self._scraps:
            path = self.folder / self._scraps.pop()
            descriptor = self.disk.open(path)
            if self.disk.size(descriptor) == self.segment_bytes:
                self.disk.rename(path, new)
                return descriptor
            self.disk.close(descriptor)
            self.disk.remove(path)
        return None

    def _allocated(self, new: Path) -> int:
        descriptor = self.disk.open(new, create=True)
        try:
            self.disk.allocate(descriptor, self.segment_bytes)
        except EngineStopped:
            self.disk.close(descriptor)
            self.disk.remove(new)
            raise
        return descriptor


def room_of(segment_bytes: int) -> int:
    """Return the bytes available for records in a segment of the given size."""
    return segment_bytes - SEGMENT_HEADER_BYTES


def _joined(buffers: list[Bytes]) -> list[Bytes]:
    if len(buffers) > 1 and sum(map(len, buffers)) < len(buffers) * JOIN_BYTES_MAX:
        return [b"".join(buffers)]
    return buffers
