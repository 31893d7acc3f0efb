"""Writes files so that they survive a power failure: write a temporary file, sync it, rename it and sync the folder."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from engine.host.files import sync_file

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
    """Sync a folder, which makes the files created in it or renamed into it durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_descriptor(descriptor, folder)
    finally:
        os.close(descriptor)


def sync_descriptor(descriptor: int, path: Path) -> None:
    """Sync a file once, and raise `EngineStopped` if that fails.

    There is no retry, because the operating system may have dropped the unwritten pages.
    """
    try:
        sync_file(descriptor)
    except OSError as error:
        raise EngineStopped(
            ExitCode.SYNC_FAILED, f"{path} could not be synced ({error.strerror}): check the disk, then start again"
        ) from error


def write_durably(path: Path, content: bytes) -> None:
    """Replace the file at `path` atomically and durably.

    A crash leaves either the old file or the complete new one, and a full disk leaves no temporary file.
    """
    write_and_rename(path, content, path.with_name(path.name + ".new"))
    sync_folder(path.parent)


def write_and_rename(path: Path, content: bytes, temporary_path: Path) -> None:
    """Write `content` to `temporary_path`, sync it and rename it to `path`, without syncing the folder.

    Use this to write many files and then call `sync_folder` once. Until then, a crash may undo the rename.
    """
    try:
        with temporary_path.open("wb") as file:
            file.write(content)
            file.flush()
            sync_descriptor(file.fileno(), temporary_path)
        temporary_path.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary_path.unlink()
        raise


def copy_durably(source: Path, target: Path) -> None:
    """Copy a file, and sync the copy, its folder and the folder above. A missing folder is created."""
    target.parent.mkdir(exist_ok=True)
    shutil.copyfile(source, target)
    with target.open("rb") as file:
        sync_descriptor(file.fileno(), target)
    sync_folder(target.parent)
    sync_folder(target.parent.parent)
