"""Builds a new cluster's folder so that it never holds a cluster.yml without all of its data.

The cluster is built inside the target folder, because the target may be a mount point and its parent may be read-only.

1. Lock the staging folder `.restoring` inside the target, and remove what an interrupted run left behind.
2. Build the cluster in the staging folder.
3. Record the names of its entries in the staging folder.
4. Move the entries into the target, and move cluster.yml last. That rename commits the cluster.
5. Remove the staging folder.

After a crash before the commit, the target has no cluster.yml. The next run removes the entries recorded in step 3 and
refuses a target that holds anything else. For example, a crash in step 4 may leave the data folder of one replica in
the target; the next run finds its name in the record and deletes it.
"""

import fcntl
import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists, is_dir
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.writer import translate_archive_errors
from engine.storage.files import folder_contents, sync_folder, sync_parent, write_durably
from operations.common.cluster_file import FILE_NAME

STAGING_FOLDER: Final = ".restoring"
LOCK_FILE: Final = "restore.lock"
MOVED_NAMES_FILE: Final = "moved.json"
CLUSTER_FOLDER: Final = "cluster"


@contextmanager
def staged_cluster(target: Path, archive: ArchivePath) -> Iterator[Path]:
    """Yield a folder in which to build a cluster, and move its contents into `target` at the end of the block.

    A failure leaves `target` as it was. Raises `EngineStopped` if `target` is not empty or lies inside the archive.
    """
    require(
        archive.resolve() not in (target, *target.parents),
        ExitCode.REFUSED,
        f"{target} is within the archive, which must not be modified: name a folder elsewhere",
    )
    with translate_archive_errors(target):
        _require_empty(target)
        target_existed = exists(target)
        try:
            with _locked_staging_folder(target) as staging_folder:
                _require_empty(target)  # Another run may have finished before this one took the lock.
                try:
                    _discard_uncommitted(target)
                    (staging_folder / CLUSTER_FOLDER).mkdir()
                    yield staging_folder / CLUSTER_FOLDER
                    _commit(target)
                finally:
                    _discard_uncommitted(target)
        finally:
            if not target_existed:
                with suppress(OSError):  # This fails, as intended, if the target holds a cluster.
                    target.rmdir()


def _require_empty(target: Path) -> None:
    leftovers = {target / STAGING_FOLDER, *_list_uncommitted_entries(target)}
    if other_names := [entry.name for entry in folder_contents(target) if entry not in leftovers]:
        message = f"{target} is not empty (it holds {other_names[0]}), and nothing is overwritten: name a new folder"
        raise EngineStopped(ExitCode.REFUSED, message)


@contextmanager
def _locked_staging_folder(target: Path) -> Iterator[Path]:
    staging_folder = target / STAGING_FOLDER
    staging_folder.mkdir(parents=True, exist_ok=True)
    with (staging_folder / LOCK_FILE).open("ab") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            message = f"another restore is writing to {target}: wait for it to finish, or name another folder"
            raise EngineStopped(ExitCode.FOLDER_IN_USE, message) from error
        try:
            yield staging_folder
        finally:
            shutil.rmtree(staging_folder, ignore_errors=True)


def _commit(target: Path) -> None:
    staging_folder = target / STAGING_FOLDER
    cluster = staging_folder / CLUSTER_FOLDER
    names = [entry.name for entry in cluster.iterdir() if entry.name != FILE_NAME]
    write_durably(staging_folder / MOVED_NAMES_FILE, json.dumps(names).encode())
    for name in names:
        (cluster / name).rename(target / name)
    sync_folder(target)
    (cluster / FILE_NAME).rename(target / FILE_NAME)
    sync_folder(target)
    sync_parent(target)


def _list_uncommitted_entries(target: Path) -> list[Path]:
    """Return the files and folders that an interrupted restore moved into the target folder before it could move
    cluster.yml there.
    """
    staging_folder = target / STAGING_FOLDER
    is_uncommitted = exists(staging_folder / CLUSTER_FOLDER / FILE_NAME) and not exists(target / FILE_NAME)
    if not is_uncommitted or not exists(staging_folder / MOVED_NAMES_FILE):
        return []
    names = json.loads((staging_folder / MOVED_NAMES_FILE).read_bytes())
    return [entry for entry in folder_contents(target) if entry.name in names]


def _discard_uncommitted(target: Path) -> None:
    staging_folder = target / STAGING_FOLDER
    for entry in (
        *_list_uncommitted_entries(target),
        staging_folder / MOVED_NAMES_FILE,
        staging_folder / CLUSTER_FOLDER,
    ):
        if is_dir(entry):
            shutil.rmtree(entry)
        else:
            entry.unlink(missing_ok=True)
