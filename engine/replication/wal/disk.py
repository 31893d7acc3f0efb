"""The file system calls that the log makes, with each failure converted to a fatal `EngineStopped`.

All writes go through one `Disk`, so that a simulation can substitute a disk that loses unsynced bytes and tears writes.
The methods block, and may be called from the event loop or the log's worker thread. A failed sync is never retried,
because the kernel may have dropped the dirty pages and would report success the next time.
"""

import errno
import os
import secrets
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from engine.host.files import has_durable_data_sync, preallocate, sync_file
from engine.host.paths import is_dir
from engine.host.unix import fcntl
from engine.process.metrics import Histogram

BytesLike = bytes | bytearray | memoryview

BUFFERS_PER_WRITE_MAX: Final = 1024
"""The most buffers that one `pwritev` call accepts (IOV_MAX on Linux)."""
_DISK_FULL_ERRNOS: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
_HAS_DURABLE_DATA_SYNC: Final = has_durable_data_sync()


class Disk:
    """Access to the real file system. A simulated disk overrides every system call and issues its own descriptors."""

    def make_folder(self, folder: Path) -> None:
        """Create the folder and any missing parents, and sync them so that they survive a power failure."""
        if is_dir(folder):
            return
        self.make_folder(folder.parent)
        try:
            folder.mkdir(mode=0o700)
        except OSError as error:
            raise _build_fatal_error(error, f"cannot create the folder {folder}") from error
        self.sync_folder(folder.parent)

    def list_names(self, folder: Path) -> list[str]:
        """Return the sorted names of the entries in the folder."""
        try:
            return sorted(path.name for path in folder.iterdir())
        except OSError as error:
            raise _build_fatal_error(error, f"cannot list the folder {folder}") from error

    def lock(self, path: Path) -> int:
        """Lock the file exclusively until the returned descriptor is closed. Raises FOLDER_IN_USE if it is locked."""
        descriptor = self.open(path, create=True)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            raise EngineStopped(
                ExitCode.FOLDER_IN_USE,
                f"another process has the log in {path.parent} open; stop that process, or give this replica another "
                "folder",
            ) from error
        return descriptor

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open a file for reading and writing, and return its descriptor."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        try:
            return os.open(path, flags, 0o600)
        except OSError as error:
            raise _build_fatal_error(error, f"cannot open {path}") from error

    def close(self, descriptor: int) -> None:
        """Close a descriptor without syncing it."""
        os.close(descriptor)

    def size(self, descriptor: int) -> int:
        """Return the file's size in bytes."""
        return os.fstat(descriptor).st_size

    def allocate(self, descriptor: int, length: int) -> None:
        """Preallocate the first `length` bytes, so that later writes need no new space and do not change the size."""
        try:
            preallocate(descriptor, length)
        except OSError as error:
            raise _build_fatal_error(error, f"cannot reserve {length} bytes for the log") from error

    def pread(self, descriptor: int, length: int, offset: int) -> bytes:
        """Read `length` bytes at `offset`, or fewer at the end of the file."""
        chunks: list[bytes] = []
        try:
            while length > 0 and (chunk := os.pread(descriptor, length, offset)):
                chunks.append(chunk)
                length, offset = length - len(chunk), offset + len(chunk)
        except OSError as error:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED, f"the disk cannot read the log ({error.strerror}); replace this replica's disk"
            ) from error
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def pwrite(self, descriptor: int, buffers: Sequence[BytesLike], offset: int) -> None:
        """Write all buffers consecutively, starting at `offset`."""
        try:
            if len(buffers) == 1:
                _write_buffer(descriptor, buffers[0], offset)
                return
            for start_index in range(0, len(buffers), BUFFERS_PER_WRITE_MAX):
                buffer_slice = buffers[start_index : start_index + BUFFERS_PER_WRITE_MAX]
                expected_bytes = sum(map(len, buffer_slice))
                written_bytes = os.pwritev(descriptor, buffer_slice, offset)
                if written_bytes != expected_bytes:
                    _write_buffer(descriptor, b"".join(buffer_slice)[written_bytes:], offset + written_bytes)
                offset += expected_bytes
        except OSError as error:
            raise _build_fatal_error(error, "the disk refused a write to the log") from error

    def sync(self, descriptor: int) -> None:
        """Make the file's contents and size durable. Raises SYNC_FAILED on any error."""
        try:
            if _HAS_DURABLE_DATA_SYNC:
                os.fdatasync(descriptor)
            else:
                sync_file(descriptor)
        except OSError as error:
            raise _build_sync_error(error) from error

    def write_and_sync(self, descriptor: int, data: bytes, offset: int) -> None:
        """Write `data` at `offset`, and make it durable."""
        self.pwrite(descriptor, (data,), offset)
        self.sync(descriptor)

    def sync_folder(self, folder: Path) -> None:
        """Make the folder's entries durable."""
        try:
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                sync_file(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            raise _build_sync_error(error) from error

    def rename(self, old: Path, new_path: Path) -> None:
        """Rename a file, replacing any file that has the new name."""
        try:
            old.rename(new_path)
        except OSError as error:
            raise _build_fatal_error(error, f"cannot rename {old} to {new_path.name}") from error

    def remove(self, path: Path) -> None:
        """Delete a file."""
        try:
            path.unlink()
        except OSError as error:
            raise _build_fatal_error(error, f"cannot remove {path}") from error

    def random_u32(self) -> int:
        """Return an unpredictable 32-bit number, which salts the checksums of the log's records (see
        `segment_format`).
        """
        return secrets.randbits(32)


def _write_buffer(descriptor: int, remaining: BytesLike, offset: int) -> None:
    """Write one buffer completely, continuing after any short write."""
    while remaining:
        written_bytes = os.pwrite(descriptor, remaining, offset)
        remaining, offset = remaining[written_bytes:], offset + written_bytes


def _build_fatal_error(error: OSError, action: str) -> EngineStopped:
    if error.errno in _DISK_FULL_ERRNOS:
        return EngineStopped(ExitCode.DISK_FULL, f"{action}: the disk is full; free space and start again")
    if error.errno == errno.EIO:
        return _build_sync_error(error)
    return EngineStopped(
        ExitCode.FAILED, f"{action}: {error.strerror}; give this user access to the log's folder and start again"
    )


def _build_sync_error(error: OSError) -> EngineStopped:
    return EngineStopped(
        ExitCode.SYNC_FAILED,
        f"a write or sync of the log failed ({error.strerror}); check the disk's health, then start again",
    )


class TimedDisk(Disk):
    """The real disk, with a histogram (`sync_times`) of how long each sync of a log segment took."""

    def __init__(self) -> None:
        self.sync_times = Histogram()

    def sync(self, descriptor: int) -> None:
        """Sync a file to disk and record the duration."""
        started_s = time.perf_counter()
        super().sync(descriptor)
        self.sync_times.observe(time.perf_counter() - started_s)
