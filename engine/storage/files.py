"""Files that must survive a power cut: written whole beside their place, synced, renamed, and their folder synced."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode

LOST_AND_FOUND: Final = "lost+found"
"""The folder that `mkfs` creates at the root of a new ext4 file system."""


def folder_contents(folder: Path) -> list[Path]:
    """Return the entries of a folder, without `lost+found`, so that a new disk counts as empty.

    A folder that does not exist has no entries.
    """
    try:
        return sorted(entry for entry in folder.iterdir() if entry.name != LOST_AND_FOUND)
    except FileNotFoundError:
        return []


def sync_parent(folder: Path) -> None:
    """Make the name of a newly created folder durable.

    A parent that this process may not read is skipped, because an administrator created the folder in that case.
    """
    with suppress(PermissionError):
        sync_folder(folder.parent)


def sync_folder(folder: Path) -> None:
    """Make the names in `folder` durable: a rename is on disk only when its folder is."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_descriptor(descriptor, folder)
    finally:
        os.close(descriptor)


def sync_descriptor(descriptor: int, path: Path) -> None:
    """Fsync, once: after a failure the kernel may have dropped the pages, so nothing is retried."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        raise EngineStopped(
            ExitCode.SYNC_FAILED, f"{path} could not be synced ({error.strerror}): check the disk, then start again"
        ) from error


def write_durably(path: Path, content: bytes) -> None:
    """Put `content` at `path`: either the old file or the whole new one is there after a crash, never a part. Where the
    disk is full, nothing is left beside it."""
    write_whole(path, content, path.with_name(path.name + ".new"))
    sync_folder(path.parent)


def write_whole(path: Path, content: bytes, beside: Path) -> None:
    """The same for one of many files, written at `beside` first: after a crash it may be missing until whoever writes
    them has synced their folder."""
    try:
        with beside.open("wb") as file:
            file.write(content)
            file.flush()
            sync_descriptor(file.fileno(), beside)
        beside.replace(path)
    except BaseException:
        with suppress(OSError):
            beside.unlink()
        raise
