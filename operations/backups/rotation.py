"""Rotates the archives in one folder by age, for `backup --keep`."""

import shutil
import time
from pathlib import Path

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.folder_target import is_being_written
from engine.storage.archive.manifest import (
    ARCHIVE_NAME_FORMAT,
    MANIFEST_FILE,
    is_archive,
    list_archives,
    newest_archive,
    read_manifest,
)
from engine.storage.archive.paths import DELETING_SUFFIX, ArchivePath, delete_folder
from engine.storage.archive.writer import (
    translate_archive_errors,
)
from operations.common.values import NS_PER_S


def choose_archive(folder: ArchivePath, keep_ns: int, now_ns: int) -> ArchivePath:
    """Return the newest archive, or the path for a new one if the newest was started at least `keep_ns` ago."""
    message = (
        f"{folder} is a single archive, but --keep needs a parent folder for several archives: name another folder"
    )
    require(not is_archive(folder), ExitCode.REFUSED, message)
    newest_path, started_ns = next(reversed(list_archives(folder).items()), (None, 0))
    if newest_path is not None and now_ns - started_ns < keep_ns:
        return newest_path
    return folder / time.strftime(ARCHIVE_NAME_FORMAT, time.gmtime(now_ns // NS_PER_S))


def fall_back_to_previous_archive(folder: ArchivePath, archive: ArchivePath) -> ArchivePath | None:
    """Delete a new archive that could not be completed, and return the newest complete archive to extend instead.

    Returns None, and deletes nothing, if there is no other archive. Raises `EngineStopped`.
    """
    complete_archive = newest_archive(folder)
    if complete_archive in (folder, archive):
        return None
    with translate_archive_errors(folder):
        delete_folder(archive, MANIFEST_FILE)
    return complete_archive


def remove_expired_archives(folder: ArchivePath, keep_ns: int, now_ns: int) -> list[ArchivePath]:
    """Delete the archives that ended at least `keep_ns` ago, and return their paths.

    The newest complete archive is always kept. Raises `EngineStopped`.
    """
    with translate_archive_errors(folder):
        for leftover in folder.glob(f"*{DELETING_SUFFIX}") if isinstance(folder, Path) else ():
            shutil.rmtree(leftover)
        newest_path, removed_paths = newest_archive(folder), []
        for path in list_archives(folder):
            if newest_path != folder and path.name < newest_path.name and _read_end_time_ns(path) <= now_ns - keep_ns:
                delete_folder(path, MANIFEST_FILE)
                removed_paths.append(path)
    return removed_paths


def _read_end_time_ns(archive: ArchivePath) -> int:
    """Return the time at which an archive ends.

    An unreadable archive gets a far-future time, so it is kept for inspection.
    """
    try:
        return read_manifest(archive).last_ns
    except EngineStopped:
        return 1 << 62


def require_no_other_backup(folder: ArchivePath, *, is_rotated: bool) -> None:
    """Raise `EngineStopped` if another backup is writing to an archive, or to any archive in a rotated folder."""
    for path in list_archives(folder) if is_rotated else (folder,):
        message = f"another backup is writing to {path}: wait for it to finish, or name another folder"
        require(not (isinstance(path, Path) and is_being_written(path)), ExitCode.FOLDER_IN_USE, message)
