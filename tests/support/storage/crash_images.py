"""Builds the possible contents of a disk after a power failure from a trace of writes, syncs and renames.

The model assumes only what POSIX guarantees. An operation is *certain* at the crash time if a sync that covers it began
after the operation ended, and finished before the crash. Every other operation that had begun is *open*: it may be
present or absent, and a write may be partly present, in whole sectors. Open operations are kept or dropped
independently, in any combination.

Syncing a file covers its bytes and its size, but not its name. Syncing a folder covers the names in the folder.

Traces come from `tests.support.replication.memory_disk.MemoryDisk` (in process) and from
`tests.support.processes.recorded_writes` (a real process).
"""

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

SECTOR_BYTES: Final = 512
"""The size that a disk writes atomically."""
SPARSE_BYTES: Final = 64 << 10
KEEP_CHANCES: Final = (0.0, 0.1, 0.5, 0.9, 1.0)
"""Probabilities of keeping an unsynced operation. Each random image uses one, from losing all to losing none."""


class Write(NamedTuple):
    """A write at a file offset. `durable` is set if the file was opened with O_DSYNC."""

    file: int
    offset: int
    data: bytes
    durable: bool = False


class Resize(NamedTuple):
    """A change of file length, by allocation or, if `shrink` is set, by truncation."""

    file: int
    length: int
    shrink: bool = False


class Name(NamedTuple):
    """The creation of a file at a path, or its rename from `old`."""

    file: int
    path: Path
    old: Path | None = None


class Remove(NamedTuple):
    """The removal of a file name."""

    path: Path


class Sync(NamedTuple):
    """fdatasync or fsync of a file."""

    file: int


class SyncFolder(NamedTuple):
    """fsync of a folder."""

    folder: Path


Operation = Write | Resize | Name | Remove | Sync | SyncFolder


class Event(NamedTuple):
    """An operation with its start and end times, in any increasing unit. An unfinished operation has no end time."""

    began: int
    ended: int | None
    operation: Operation


Chooser = Callable[[Event], bool]
"""A function that decides whether an unsynced operation survives the crash."""


@dataclass
class Image:
    """One state of the disk, as file contents keyed by path."""

    files: dict[Path, bytes] = field(default_factory=dict)

    def write_below(self, folder: Path, original: Path) -> None:
        """Write the image's files under `original` into `folder`, as sparse files."""
        for path, content in self.files.items():
            if path.is_relative_to(original):
                target = folder / path.relative_to(original)
                target.parent.mkdir(parents=True, exist_ok=True)
                _write_sparse(target, content)


class Trace:
    """Disk events ordered by start time, and the image they started from. File `n` is that image's n-th path."""

    def __init__(self, base: Image | None = None) -> None:
        self.base = base or Image()
        self.events: list[Event] = []

    @property
    def now(self) -> int:
        """The time at which the last operation recorded by `add` ended."""
        return 2 * len(self.events)

    def add(self, operation: Operation) -> None:
        """Record an operation that ends before the next one begins. It spans two ticks, so a crash can interrupt it."""
        self.events.append(Event(self.now, self.now + 2, operation))

    def image(self, cut: int, choose: Chooser, tear: random.Random | None = None) -> Image:
        """Return the disk contents after a crash at time `cut`.

        The image holds all certain operations and the open operations that `choose` keeps. If `tear` is given, open
        writes may be torn.
        """
        begun = [event for event in self.events if event.began < cut]
        disk = _Contents(self.base)
        for event, certain in zip(begun, _certain(begun, cut), strict=True):
            if certain:
                disk.apply(event.operation)
            elif choose(event):
                for piece in _pieces(event.operation, tear):
                    disk.apply(piece)
        return disk.image()

    def random_image(self, cut: int, seed: int) -> Image:
        """Return the disk contents after a crash at time `cut`, with losses chosen by the seed."""
        source = random.Random(seed)
        chance = source.choice(KEEP_CHANCES)
        tear = source if source.random() < 0.5 else None
        return self.image(cut, lambda _: source.random() < chance, tear)


class _Contents:
    """The file names and contents of a disk while a trace is replayed."""

    def __init__(self, base: Image) -> None:
        self._names = {path: file for file, path in enumerate(base.files)}
        self._bytes = {file: bytearray(content) for file, content in enumerate(base.files.values())}

    def apply(self, operation: Operation) -> None:
        match operation:
            case Write(file, offset, data):
                self._write(file, offset, data)
            case Resize(file, length, shrink):
                self._resize(file, length, shrink)
            case Name(file, path, old):
                if old is not None and self._names.get(old) == file:
                    del self._names[old]
                self._names[path] = file
            case Remove(path):
                self._names.pop(path, None)

    def image(self) -> Image:
        return Image({path: bytes(self._bytes.get(file, b"")) for path, file in self._names.items()})

    def _write(self, file: int, offset: int, data: bytes) -> None:
        content = self._bytes.setdefault(file, bytearray())
        if len(content) < offset + len(data):
            content.extend(bytes(offset + len(data) - len(content)))
        content[offset : offset + len(data)] = data

    def _resize(self, file: int, length: int, shrink: bool) -> None:
        content = self._bytes.setdefault(file, bytearray())
        if shrink:
            del content[length:]
        content.extend(bytes(max(0, length - len(content))))


def _certain(begun: list[Event], cut: int) -> Iterator[bool]:
    """Yield, for each event, whether a sync made it durable before the crash."""
    files: dict[int, int] = {}
    folders: dict[Path, int] = {}
    for event in begun:
        over = event.ended is not None and event.ended <= cut
        match event.operation:
            case Sync(file) if over:
                files[file] = event.began
            case SyncFolder(folder) if over:
                folders[folder] = event.began
    for event in begun:
        yield event.ended is not None and _covered(event.operation, event.ended, cut, files, folders)


def _covered(operation: Operation, ended: int, cut: int, files: dict[int, int], folders: dict[Path, int]) -> bool:
    match operation:
        case Write(file=file, durable=durable):
            return files.get(file, -1) >= ended or (durable and ended <= cut)
        case Resize(file=file):
            return files.get(file, -1) >= ended
        case Name(path=path, old=old):
            # A rename needs both folders synced. If only one was synced, the old name may still exist.
            return all(folders.get(at.parent, -1) >= ended for at in (path, old) if at is not None)
        case Remove(path=path):
            return folders.get(path.parent, -1) >= ended
    return False


def _pieces(operation: Operation, tear: random.Random | None) -> Iterable[Operation]:
    """Return the whole operation, or a torn write that keeps a prefix or a random subset of its sectors."""
    if not isinstance(operation, Write) or tear is None or tear.random() < 0.5:
        return [operation]
    sectors = list(_sectors(operation))
    if tear.random() < 0.5:
        return sectors[: tear.randrange(len(sectors) + 1)]
    return [sector for sector in sectors if tear.random() < 0.5]


def _sectors(write: Write) -> Iterator[Write]:
    at, end = write.offset, write.offset + len(write.data)
    while at < end:
        following = min(end, (at // SECTOR_BYTES + 1) * SECTOR_BYTES)
        yield Write(write.file, at, write.data[at - write.offset : following - write.offset])
        at = following


def _write_sparse(path: Path, content: bytes) -> None:
    with path.open("wb") as file:
        for at in range(0, len(content), SPARSE_BYTES):
            piece = content[at : at + SPARSE_BYTES]
            if piece.strip(b"\0"):
                file.seek(at)
                file.write(piece)
        file.truncate(len(content))
