"""Writing an archive: blocks are added as they come, each checked against the one before it, and count once the
manifest says so. Whatever ends a backup, the archive is what it was when the manifest was last written.
"""

import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Final

import msgspec

from engine.core.log_record import kind_of
from engine.core.reshard_history import path_to
from engine.core.settings import Cut
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import (
    MANIFEST_FILE,
    SECURE_FILE,
    ArchivedGroup,
    Manifest,
    Part,
    folder_of,
    is_archive,
    is_secure,
    joined,
    read_manifest,
    write_manifest,
)
from engine.storage.archive.reader import follows, read_blocks
from engine.storage.archive.tail import Logged, cut_by, write_tail
from engine.storage.files import folder_contents, sync_descriptor, sync_folder, sync_parent, write_durably
from engine.storage.journal.block import (
    HEADER_BYTES,
    BlockDamaged,
    BlockHeader,
    decode_block,
    hash_of,
    peek_header,
    peek_length,
)
from engine.storage.journal.journal import Head
from engine.storage.journal.pages import Place
from engine.storage.journal.step_rows import steps_of_block, times_brought

# A file that only grows, written past the kernel's cache where the file system allows that.
#
# Nobody reads soon what a backup writes, and filling pages of the cache costs more processor time than all else that a
# backup does: those who post meanwhile would miss it.

BUFFER_BYTES: Final = 1 << 20
SECTOR_BYTES: Final = 4096
"""Whole ones are written, from whole pages of memory: all that disks ask for."""


class GrowingFile:
    """Not for several threads at a time."""

    def __init__(self, path: Path, size: int) -> None:
        """Go on behind the first `size` bytes; what else is there is dropped."""
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
        os.truncate(self._descriptor, size)
        self._buffer = memoryview(mmap.mmap(-1, BUFFER_BYTES))
        self._filled = size % SECTOR_BYTES
        self._at = size - self._filled
        """Where the buffer belongs in the file."""
        os.preadv(self._descriptor, [self._buffer[: self._filled]], self._at)
        self._go_past_cache(os.O_DIRECT)

    def write(self, data: memoryview) -> None:
        """Add bytes; raises `OSError`."""
        while data:
            part = data[: BUFFER_BYTES - self._filled]
            self._buffer[self._filled : self._filled + len(part)] = part
            self._filled += len(part)
            data = data[len(part) :]
            if self._filled == BUFFER_BYTES:
                self._put(BUFFER_BYTES)
                self._at, self._filled = self._at + BUFFER_BYTES, 0

    def flush(self) -> int:
        """Hand everything to the disk; return the descriptor, to be synced. Raises `OSError`."""
        begun = self._filled % SECTOR_BYTES
        whole = self._filled - begun
        self._put(whole + (SECTOR_BYTES if begun else 0))
        os.truncate(self._descriptor, self._at + self._filled)
        self._buffer[:begun] = bytes(self._buffer[whole : self._filled])
        self._at, self._filled = self._at + whole, begun
        return self._descriptor

    def close(self) -> None:
        """Close it; what was not flushed is lost. Raises `OSError`."""
        os.close(self._descriptor)

    def _put(self, size: int) -> None:
        """Write the first `size` bytes of the buffer."""
        done = 0
        while done < size:
            try:
                done += os.pwrite(self._descriptor, self._buffer[done:size], self._at + done)
            except OSError as error:
                if error.errno != errno.EINVAL or not self._go_past_cache(0):
                    raise
            if done % SECTOR_BYTES:  # the disk is full, or a limit is reached: the next write says which
                self._go_past_cache(0)

    def _go_past_cache(self, direct: int) -> bool:
        """Write so from now on, with `O_DIRECT`, or no longer, with 0; return whether that is a change."""
        before = fcntl.fcntl(self._descriptor, fcntl.F_GETFL)
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, before & ~os.O_DIRECT | direct)
        except OSError:  # not on this file system
            return False
        return before & os.O_DIRECT != direct


PART_BYTES: Final = 256 << 20
"""A file of blocks grows no longer once it has so many."""
LOCK_FILE: Final = "lock"
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class GroupWriter:
    """Adds to the journal of one group."""

    def __init__(self, archive: Path, start: ArchivedGroup, part_bytes: int) -> None:
        """Go on behind what counts; what else is there is dropped."""
        self.archived = start
        self.folder, self._part_bytes = folder_of(archive, start.group), part_bytes
        self._rest = b""
        """The beginning of a block that has not come whole."""
        self._file: GrowingFile | None = None
        self.cuts: list[Cut] = []
        """Those in what was added: of a new group's journal, which is added at once up to its own, all."""

    @property
    def place(self) -> Place:
        """What is there; what comes next must follow."""
        return Place(self.archived.log_index, self.archived.position, len(self._rest))

    def add(self, data: bytes | memoryview) -> None:
        """Add a part of the journal, which may end within a block. Raises `EngineStopped`, also if it does not
        follow."""
        view = memoryview(b"".join((self._rest, data)) if self._rest else data)
        with explained(self.folder):
            while (size := self._size_of(view)) <= len(view):
                self._add_block(view[:size])
                view = view[size:]
        self._rest = bytes(view)

    def forget_rest(self) -> None:
        """Drop the beginning of a block: what comes next is that block whole."""
        self._rest = b""

    def sync(self) -> None:
        """Make all whole blocks durable."""
        if self._file is not None:
            sync_descriptor(self._file.flush(), self.folder)
            sync_folder(self.folder)

    def close(self) -> None:
        """Close the file that grows; what was not synced may be lost."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None

    def _size_of(self, view: memoryview) -> int:
        """Return the length of the block that comes first; one that is surely too much if that is not known yet."""
        try:
            return peek_length(view) if len(view) >= HEADER_BYTES else HEADER_BYTES
        except BlockDamaged as error:
            message = f"group {self.archived.group} sent no journal block behind log index {self.archived.log_index}"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{message} ({error}): run `verify` on that replica") from error

    def _add_block(self, data: memoryview) -> None:
        old = self.archived
        header = _followed(data, old)
        self._open_part().write(data)
        *before, last = self.archived.parts
        self.archived = msgspec.structs.replace(
            self.archived,
            parts=(*before, Part(last.name, last.bytes + len(data))),
            log_index=header.log_index,
            term=header.term,
            position=header.end_position,
            hash=header.hash.hex(),
            first_ns=old.first_ns or header.timestamp_ns,
            last_ns=header.timestamp_ns,
            ahead=joined(old.ahead, _span_ahead(data, header)),
        )
        cut = _cut_in(data, header)
        if cut is not None:
            self.cuts.append(cut)
        if cut is not None and cut.group == old.group:
            path = path_to(self.cuts, old.group)
            self.archived = msgspec.structs.replace(self.archived, path=path, own_ns=header.timestamp_ns)

    def _open_part(self) -> GrowingFile:
        """Return the file that grows: the last one as far as it counts, or a new one."""
        parts = self.archived.parts
        if parts and parts[-1].bytes < self._part_bytes:
            if self._file is None:
                self._file = GrowingFile(self.folder / parts[-1].name, parts[-1].bytes)
            return self._file
        if self._file is not None:
            self.sync()
            self.close()
        name = f"blocks-{len(parts) + 1:06}"
        self.folder.mkdir(exist_ok=True)
        sync_folder(self.folder.parent)
        self._file = GrowingFile(self.folder / name, 0)
        self.archived = msgspec.structs.replace(self.archived, parts=(*parts, Part(name, 0)))
        return self._file


def _followed(data: memoryview, archived: ArchivedGroup) -> BlockHeader:
    """Check that a block that was sent is whole, and the next one; raises `EngineStopped`."""
    group, at = archived.group, archived.log_index
    before = Head(at, archived.term, archived.position, bytes.fromhex(archived.hash))
    try:
        return follows(data, before, f"what group {group} sent")
    except EngineStopped as damaged:
        if hash_of(data) == peek_header(data).hash:
            raise set_back(
                f"group {group} has logged something else behind log index {at} than its archive"
            ) from damaged
        words = f"group {group} sent a damaged journal block behind log index {at}: `verify` that replica's folder"
        raise EngineStopped(ExitCode.DATA_DAMAGED, words) from damaged


def set_back(words: str) -> EngineStopped:
    """Return how a backup ends into an archive that has what is not in the cluster's past."""
    message = f"{words}: the cluster was set back, begin a new archive in another folder"
    return EngineStopped(ExitCode.CLUSTER_MISMATCH, message)


def _span_ahead(data: memoryview, header: BlockHeader) -> tuple[int, int] | None:
    """Return from when to when another group had not logged yet what this block follows; None if it had, as ever where
    the groups' clocks are no more than seconds apart (`engine.service.writing.clock`)."""
    steps = steps_of_block(decode_block(data)) if header.extra_bytes else None
    brought_ns = 0 if steps is None else int(times_brought(steps).max(initial=0))
    return (header.timestamp_ns, brought_ns) if brought_ns > header.timestamp_ns else None


def _cut_in(data: memoryview, header: BlockHeader) -> Cut | None:
    """Return the cut that a block makes, if it does."""
    if header.rows != 1 or not header.extra_bytes:
        return None
    block = decode_block(data)
    return cut_by(kind_of(block.preamble), block.extra)


class ArchiveWriter:
    """An archive that one process at a time adds to. Use as a context manager."""

    def __init__(self, folder: Path, manifest: Manifest, lock: IO[bytes], part_bytes: int) -> None:
        """Use `open_archive`."""
        self.folder, self.manifest = folder, manifest
        self._lock, self._part_bytes = lock, part_bytes
        self._groups = {one.group: GroupWriter(folder, one, part_bytes) for one in manifest.groups}

    def group(self, number: int) -> GroupWriter:
        """Return what adds to a group's journal."""
        if number not in self._groups:
            self._groups[number] = GroupWriter(self.folder, ArchivedGroup(number), self._part_bytes)
        return self._groups[number]

    @property
    def groups(self) -> set[int]:
        """All groups that have accounts, as far as is known here: without one of them the archive is not whole."""
        return self._groups.keys() | self._cuts.keys()

    def has(self, group: int) -> bool:
        """Whether a group's journal is here up to some moment at which it had its accounts."""
        known = {one.group for one in self.manifest.groups}
        return group in known or (group in self._groups and self._groups[group].archived.own_ns > 0)

    def begin_added(self) -> Iterator[int]:
        """Begin the journals of groups to which accounts have gone, and that are not here; yield bytes.

        Such a one is that of the group that it splits, up to the record by which it got them: nobody need wait until
        its replicas have copied that."""
        for group, cut in self._cuts.items():
            source = self._groups.get(cut.source)
            # Else another group has heard of it first.
            if source is not None and not self.has(group) and any(one.group == group for one in source.cuts):
                yield from self._begin(group, source)

    def leave_out(self, group: int) -> None:
        """Drop what is here of a group that was added and does not count yet: it may lack its accounts."""
        if group in self._groups:
            self._groups.pop(group).close()

    def _begin(self, group: int, source: GroupWriter) -> Iterator[int]:
        source.sync()
        if group in self._groups:
            self._groups.pop(group).close()
        writer = GroupWriter(self.folder, ArchivedGroup(group), self._part_bytes)
        try:
            for _, data in read_blocks(self.folder, source.archived):
                writer.add(data)
                yield len(data)
                if writer.archived.own_ns:
                    self._groups[group] = writer
                    return
        finally:
            if group not in self._groups:
                writer.close()

    @property
    def _cuts(self) -> dict[int, Cut]:
        """By the group that got accounts."""
        return {cut.group: cut for one in self._groups.values() for cut in one.cuts}

    def commit(self, tails: Mapping[int, Sequence[Logged]] | None = None) -> Manifest:
        """Let everything added so far count, durably; `tails` has, by group, what was logged behind it by replicas that
        nobody leads. Raises `EngineStopped`."""
        groups = tuple(self._groups[number].archived for number in sorted(self._groups))
        with explained(self.folder):
            for one in self._groups.values():
                one.sync()
            self.manifest = Manifest(self.manifest.cluster_id, groups)
            write_manifest(self.folder, self.manifest)
            for group in groups:
                write_tail(self.folder, group, (tails or {}).get(group.group))
        return self.manifest

    def __enter__(self) -> "ArchiveWriter":
        """Open already; to be closed behind the block."""
        return self

    def __exit__(self, *_: object) -> None:
        """Let another process have it; what was not committed does not count."""
        for one in self._groups.values():
            one.close()
        self._lock.close()


def note_secure(folder: Path) -> None:
    """The cluster of an archive has certificates. Raises `EngineStopped`."""
    with explained(folder):
        write_durably(folder / SECURE_FILE, b"")


def open_archive(folder: Path, cluster_id: str, part_bytes: int = PART_BYTES, *, secure: bool = False) -> ArchiveWriter:
    """Open the archive of a cluster, or begin one in a new or empty folder. secure: the cluster's ports speak TLS.
    Raises `EngineStopped`."""
    with explained(folder):
        folder.mkdir(parents=True, exist_ok=True)
        sync_parent(folder)
        others = [entry for entry in folder_contents(folder) if entry.name not in (LOCK_FILE, f"{MANIFEST_FILE}.new")]
        require(
            is_archive(folder) or not others,
            ExitCode.REFUSED,
            f"{folder} holds other files, and no archive: name a new or empty folder",
        )
        lock = _locked(folder)
        try:
            manifest = _manifest_for(folder, cluster_id)
            if secure and not is_secure(folder):
                note_secure(folder)
            return ArchiveWriter(folder, manifest, lock, part_bytes)
        except BaseException:
            lock.close()
            raise


def _manifest_for(folder: Path, cluster_id: str) -> Manifest:
    if not is_archive(folder):
        write_manifest(folder, Manifest(cluster_id))
    manifest = read_manifest(folder)
    require(
        manifest.cluster_id == cluster_id,
        ExitCode.CLUSTER_MISMATCH,
        f"{folder} is the archive of cluster {manifest.cluster_id}, not of {cluster_id}: name another folder",
    )
    for group in manifest.groups:
        for part in group.parts:
            path = folder_of(folder, group.group) / part.name
            whole = path.is_file() and path.stat().st_size >= part.bytes
            require(
                whole,
                ExitCode.DATA_DAMAGED,
                f"{path} is missing or too short: bring it back, or begin a new archive in another folder",
            )
    return manifest


def is_written(folder: Path) -> bool:
    """Whether a backup has an archive open at this moment."""
    with contextlib.suppress(OSError), (folder / LOCK_FILE).open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _locked(folder: Path) -> IO[bytes]:
    lock = (folder / LOCK_FILE).open("ab")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        lock.close()
        words = f"another backup writes to {folder}: let it end, or name another folder"
        raise EngineStopped(ExitCode.FOLDER_IN_USE, words) from error
    except OSError:  # a file system may have no locks
        pass
    return lock


@contextlib.contextmanager
def explained(folder: Path) -> Iterator[None]:
    """Turn what a disk does into `EngineStopped`."""
    try:
        yield
    except OSError as error:
        if error.errno in _FULL:
            words = f"no space is left for {folder}: free some, then start again; what counted before is whole"
            raise EngineStopped(ExitCode.DISK_FULL, words) from error
        words = f"{folder} cannot be written ({error.strerror or error}): bring it back, then start again"
        raise EngineStopped(ExitCode.FAILED, words) from error
