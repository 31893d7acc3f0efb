"""File operations that Linux provides directly, with fallbacks for macOS, and the permissions of ledger data.

Each function looks up the system call when it runs, so that tests can intercept or hide that call.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from engine.host.unix import IS_UNIX, fcntl

_PROC_DESCRIPTORS: Final = Path("/proc/self/fd")
_DEV_DESCRIPTORS: Final = Path("/dev/fd")
_NOT_OWNER: Final = stat.S_IRWXG | stat.S_IRWXO


def make_new_files_private() -> None:
    """Make all files and folders that this process and its children create accessible only to their owner.

    A umask that already excludes other users stays, because an operator grants a group access with a umask such as 027.
    """
    inherited_umask = os.umask(_NOT_OWNER)
    if inherited_umask & stat.S_IRWXO == stat.S_IRWXO:
        os.umask(inherited_umask)


def make_private(path: Path) -> None:
    """Restrict a file or folder to its owner if every user has access to it.

    If a folder belongs to another user, as a mounted volume can, its entries are restricted instead. A missing path and
    a file system without permissions are ignored.
    """
    with suppress(OSError):
        if (mode := stat.S_IMODE(path.stat().st_mode)) & stat.S_IRWXO:
            try:
                path.chmod(mode & ~_NOT_OWNER)
            except PermissionError:
                for entry in path.iterdir():
                    if not entry.is_symlink():
                        make_private(entry)


def sync_file(descriptor: int) -> None:
    """Make the contents and metadata of a file or folder survive a power failure. Raises `OSError`.

    On macOS, `fsync` leaves the data in the disk's cache, and only `F_FULLFSYNC` flushes that cache. If a file system
    refuses `F_FULLFSYNC`, the error is raised, because a weaker sync could lose acknowledged writes.
    """
    if IS_UNIX and (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        fcntl.fcntl(descriptor, full_sync)
    else:
        os.fsync(descriptor)


def has_durable_data_sync() -> bool:
    """Return whether `os.fdatasync` makes a file's contents and size survive a power failure, as on Linux."""
    return hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC")


def preallocate(descriptor: int, length: int) -> None:
    """Extend a file with zeros to at least `length` bytes. Raises `OSError`.

    Linux also reserves the disk space. On other systems, a full disk is reported only by a later write.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, length)
    elif os.fstat(descriptor).st_size < length:
        os.ftruncate(descriptor, length)


def set_direct_io(descriptor: int, *, is_direct: bool) -> bool:
    """Make a file's reads and writes bypass the page cache, or use it again. Return whether the setting changed."""
    direct_flag = getattr(os, "O_DIRECT", 0)
    previous_flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    flags = previous_flags | direct_flag if is_direct else previous_flags & ~direct_flag
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
    except OSError:  # The file system does not support direct I/O.
        return False
    return flags != previous_flags


def open_unnamed_file(folder: Path) -> int | None:
    """Open a new file without a name for writing. Return None if the system or the file system has no such files."""
    if not hasattr(os, "O_TMPFILE") or not _PROC_DESCRIPTORS.is_dir():
        return None
    try:
        return os.open(folder, os.O_TMPFILE | os.O_WRONLY, 0o666)
    except OSError:  # For example, NFS does not support O_TMPFILE.
        return None


def link_unnamed_file(descriptor: int, path: Path) -> None:
    """Give a name to a file from `open_unnamed_file`. Raises `FileExistsError` if the name is taken."""
    # With any `src_dir_fd`, Python calls linkat(2), which follows the symbolic link in /proc.
    os.link(_PROC_DESCRIPTORS / str(descriptor), path, src_dir_fd=descriptor)


def list_open_descriptors() -> list[int]:
    """Return this process's open file descriptors, without trying each number up to a limit that can be a billion."""
    folder = _PROC_DESCRIPTORS if _PROC_DESCRIPTORS.is_dir() else _DEV_DESCRIPTORS
    return [int(path.name) for path in folder.iterdir()]
