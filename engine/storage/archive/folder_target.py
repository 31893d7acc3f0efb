"""Writes an archive to a local folder, which it locks against other backups.

Block files are written with direct I/O if the file system supports it. A backup's output is not read soon, and filling
the page cache would cost more processor time than the rest of the backup. Payments on the same machine need that time.
"""

import contextlib
import errno
import mmap
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.files import make_private, set_direct_io
from engine.host.paths import is_file
from engine.host.unix import fcntl
from engine.storage.archive.manifest import (
    MANIFEST_FILE,
    ArchiveManifest,
    BlockFile,
    is_archive,
    name_group_folder,
    read_manifest,
    write_manifest,
)
from engine.storage.files import folder_contents, sync_descriptor, sync_folder, sync_parent, write_durably

LOCK_FILE: Final = "lock"
BUFFER_BYTES: Final = 1 << 20
SECTOR_BYTES: Final = 4096
"""Alignment of the offsets, sizes and buffers of direct writes. It satisfies all disks."""


class DirectAppendFile:
    """An append-only file that bypasses the page cache if possible. It is not thread-safe."""

    is_finished = False

    def __init__(self, path: Path, size: int) -> None:
        """Open the file for appending after its first `size` bytes, and discard any bytes beyond them."""
        self._folder, self._descriptor = path.parent, os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
        os.truncate(self._descriptor, size)
        self._buffer = memoryview(mmap.mmap(-1, BUFFER_BYTES))
        self._buffered_bytes = size % SECTOR_BYTES
        self._buffer_offset = size - self._buffered_bytes
        """The file offset at which the buffer starts."""
        os.preadv(self._descriptor, [self._buffer[: self._buffered_bytes]], self._buffer_offset)
        set_direct_io(self._descriptor, is_direct=True)

    def write(self, data: memoryview) -> None:
        """Append bytes through the buffer. Raises `OSError`."""
        while data:
            piece = data[: BUFFER_BYTES - self._buffered_bytes]
            self._buffer[self._buffered_bytes : self._buffered_bytes + len(piece)] = piece
            self._buffered_bytes += len(piece)
            data = data[len(piece) :]
            if self._buffered_bytes == BUFFER_BYTES:
                self._write_buffer(BUFFER_BYTES)
                self._buffer_offset, self._buffered_bytes = self._buffer_offset + BUFFER_BYTES, 0

    def flush(self) -> int:
        """Write all buffered bytes, and return the descriptor for the caller to sync. Raises `OSError`."""
        partial_sector_bytes = self._buffered_bytes % SECTOR_BYTES
        full_sector_bytes = self._buffered_bytes - partial_sector_bytes
        self._write_buffer(full_sector_bytes + (SECTOR_BYTES if partial_sector_bytes else 0))
        os.truncate(self._descriptor, self._buffer_offset + self._buffered_bytes)
        self._buffer[:partial_sector_bytes] = bytes(self._buffer[full_sector_bytes : self._buffered_bytes])
        self._buffer_offset, self._buffered_bytes = self._buffer_offset + full_sector_bytes, partial_sector_bytes
        return self._descriptor

    def sync(self) -> None:
        """Make the file and its name durable. Raises `OSError` or `EngineStopped`."""
        sync_descriptor(self.flush(), self._folder)
        sync_folder(self._folder)

    def close(self) -> None:
        """Close the file, discarding bytes that were not flushed. Raises `OSError`."""
        os.close(self._descriptor)

    def _write_buffer(self, size: int) -> None:
        """Write the first `size` bytes of the buffer to the file."""
        written_bytes = 0
        while written_bytes < size:
            try:
                written_bytes += os.pwrite(
                    self._descriptor, self._buffer[written_bytes:size], self._buffer_offset + written_bytes
                )
            except OSError as error:
                if error.errno != errno.EINVAL or not set_direct_io(self._descriptor, is_direct=False):
                    raise
            # A short write means a full disk or a size limit. The next write reports which.
            if written_bytes % SECTOR_BYTES:
                set_direct_io(self._descriptor, is_direct=False)


class FolderTarget:
    """An archive in a folder that is open for writing. Implements `engine.storage.archive.writer.ArchiveTarget`."""

    file_bytes_max = 256 << 20

    def __init__(self, root: Path) -> None:
        """Create and lock the folder. Raises `OSError` or `EngineStopped`."""
        root.mkdir(parents=True, exist_ok=True)
        sync_parent(root)
        other_files = {entry.name for entry in folder_contents(root)} - {LOCK_FILE, f"{MANIFEST_FILE}.new"}
        message = f"{root} holds other files, and no archive: name a new or empty folder"
        require(is_archive(root) or not other_files, ExitCode.REFUSED, message)
        make_private(root)
        self._root, self._lock = root, _lock_archive(root)

    def read_manifest(self) -> ArchiveManifest | None:
        """Return the manifest, or None if the folder is empty. Raises `EngineStopped`."""
        return read_manifest(self._root) if is_archive(self._root) else None

    def measure_file(self, group: int, name: str) -> int:
        """Return the size of a block file, or -1 if it is missing."""
        path = self._root / name_group_folder(group) / name
        return path.stat().st_size if is_file(path) else -1

    def reopen_file(self, group: int, block_file: BlockFile, _file_count: int) -> DirectAppendFile:
        """Return a group's last file, without the bytes of an interrupted backup."""
        return DirectAppendFile(self._root / name_group_folder(group) / block_file.name, block_file.bytes)

    def create_file(self, group: int, name: str, _file_count: int) -> tuple[str, DirectAppendFile]:
        """Return a new file, after its name."""
        (folder := self._root / name_group_folder(group)).mkdir(exist_ok=True)
        sync_folder(self._root)
        return name, DirectAppendFile(folder / name, 0)

    def write_manifest(self, manifest: ArchiveManifest) -> None:
        """Replace the manifest."""
        write_manifest(self._root, manifest)

    def update_file(self, name: str, change: Callable[[bytes], bytes]) -> None:
        """Replace a file. The lock excludes other writers."""
        path = self._root / name
        write_durably(path, change(path.read_bytes() if is_file(path) else b""))

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()


def is_being_written(folder: Path) -> bool:
    """Return whether a backup currently has the archive open."""
    with contextlib.suppress(OSError), (folder / LOCK_FILE).open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _lock_archive(folder: Path) -> IO[bytes]:
    lock = (folder / LOCK_FILE).open("ab")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        lock.close()
        message = f"another backup is writing to {folder}: wait for it to finish, or name another folder"
        raise EngineStopped(ExitCode.FOLDER_IN_USE, message) from error
    except OSError:  # Some file systems do not support locks.
        pass
    return lock
