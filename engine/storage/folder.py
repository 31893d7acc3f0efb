"""Opens a replica's data folder, checks its identity, and locks it against other processes.

The folder holds `identity` (JSON, written once), `lock` (held with flock(2) while a process runs), `store/` (the
journal and the data derived from it), `views/` (read models that can be rebuilt) and the files of the Raft log.
"""

import faulthandler
import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final

import msgspec

from engine.exit_codes import EngineStopped, ExitCode
from engine.host.files import make_private
from engine.host.paths import exists, is_dir
from engine.host.unix import fcntl
from engine.storage.environment import check_pages, translate_storage_errors
from engine.storage.files import sync_parent, write_durably

IDENTITY_VERSION: Final = 1
IDENTITY_FILE: Final = "identity"
LOCK_FILE: Final = "lock"
STORE_FOLDER: Final = "store"
VIEWS_FOLDER: Final = "views"
FINDINGS_FILE: Final = "reused-ids"
"""Name of the file in the data folder that stores the reused ids and the search progress.

If it is removed, the whole journal is searched again.
"""
STANDBY_FILE: Final = "standby"
"""Name of the marker file in a standby replica's folder, which has no Raft log."""


class FolderIdentity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The cluster, group and replica that own a data folder."""

    cluster_id: str
    group: int
    replica: str
    version: int = IDENTITY_VERSION


class DataFolder:
    """An open, locked data folder. Use as a context manager, or call `close`."""

    def __init__(self, path: Path, identity: FolderIdentity | None, lock_file: IO[bytes]) -> None:
        self.path = path
        self.identity = identity
        self._lock_file = lock_file

    @property
    def store(self) -> Path:
        """The path of the LMDB environment that holds the journal."""
        return self.path / STORE_FOLDER

    @property
    def views(self) -> Path:
        """The path of the LMDB environment that holds the read models."""
        return self.path / VIEWS_FOLDER

    def close(self) -> None:
        """Release the lock, so that another process can open the folder."""
        self._lock_file.close()

    def __enter__(self) -> DataFolder:
        """Return this folder, which is already open."""
        return self

    def __exit__(self, *_: object) -> None:
        """Release the folder's lock."""
        self.close()


def open_folder(path: Path, identity: FolderIdentity) -> DataFolder:
    """Lock a data folder and check that it belongs to `identity`. A new folder is created and assigned that identity.

    Raises `EngineStopped` with CONFIG_INVALID if the folder cannot be created, or with FOLDER_IN_USE, CLUSTER_MISMATCH
    or DATA_DAMAGED.
    """
    try:
        with translate_storage_errors(path):
            path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        message = f"the data folder {path} cannot be created ({error.strerror}): correct `folder` in cluster.yml"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{message}, or the folder's permissions") from error
    sync_parent(path)
    lock_file = _lock_folder(path)
    try:
        _claim_folder(path, identity)
        make_private(path)
    except BaseException:
        lock_file.close()
        raise
    return DataFolder(path, identity, lock_file)


def open_existing(path: Path) -> DataFolder:
    """Lock an existing data folder without checking its owner, for offline tools. Its `identity` may be None."""
    if not is_dir(path):
        raise EngineStopped(ExitCode.DATA_MISSING, f"there is no data folder {path}: check the path")
    lock_file = _lock_folder(path)
    try:
        return DataFolder(path, read_identity(path), lock_file)
    except BaseException:
        lock_file.close()
        raise


def reassign_folder(path: Path, identity: FolderIdentity) -> None:
    """Assign a data folder to another replica, as promoting a standby does. No process may have the folder open."""
    with open_existing(path):
        write_durably(path / IDENTITY_FILE, msgspec.json.encode(identity))


def read_identity(path: Path) -> FolderIdentity | None:
    """Return the identity stored in a data folder, or None if it has none yet."""
    file = path / IDENTITY_FILE
    if not exists(file):
        return None
    try:
        return msgspec.json.decode(file.read_bytes(), type=FolderIdentity)
    except msgspec.DecodeError as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED, f"{file} is damaged ({error}): replace this replica or restore its folder"
        ) from error


def _claim_folder(path: Path, identity: FolderIdentity) -> None:
    """Write `identity` to a new folder, or check that an existing folder has that identity."""
    stored_identity = read_identity(path)
    if stored_identity is None:
        if exists(path / STORE_FOLDER):
            raise EngineStopped(
                ExitCode.DATA_DAMAGED, f"{path} holds a store but no {IDENTITY_FILE} file: restore the complete folder"
            )
        write_durably(path / IDENTITY_FILE, msgspec.json.encode(identity))
        return
    if stored_identity != identity:
        raise EngineStopped(
            ExitCode.CLUSTER_MISMATCH,
            f"{path} belongs to {_format_identity(stored_identity)}, not to {_format_identity(identity)}: give "
            "this replica its own folder",
        )


def _format_identity(identity: FolderIdentity) -> str:
    return f"replica {identity.replica} of group {identity.group} of cluster {identity.cluster_id}"


def _lock_folder(path: Path) -> IO[bytes]:
    file = (path / LOCK_FILE).open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        file.close()
        raise EngineStopped(
            ExitCode.FOLDER_IN_USE, f"another process has {path} open: stop that process, or use another folder"
        ) from error
    return file


# A fatal signal, such as one caused by reading a damaged page, leaves a stack trace in this file. The next startup sees
# the file and verifies the store before LMDB reads it.

FATAL_ERROR_FILE: Final = "fatal-error.txt"
LOG: Final = logging.getLogger(__name__)


@contextmanager
def record_fatal_errors(folder: DataFolder) -> Iterator[None]:
    """Record fatal signals in the data folder. Wrap the whole use of an open folder in this context.

    If the previous process died from a fatal signal, the store is verified first. A damaged store raises
    `EngineStopped(DATA_DAMAGED)` on every start until it is replaced.
    """
    path = folder.path / FATAL_ERROR_FILE
    if _is_nonempty_file(path):
        LOG.warning("the previous process ended with a fatal error (see %s), so the store is checked first", path)
        if is_dir(folder.store):
            check_pages(folder.store)
        path.replace(path.with_suffix(".before.txt"))
    with ExitStack() as stack:
        if not faulthandler.is_enabled():  # Leave a handler that another component installed in place.
            with suppress(OSError):  # On a full disk, run without recording fatal errors.
                file = stack.enter_context(path.open("ab"))
                faulthandler.enable(file)
                stack.callback(faulthandler.disable)
        yield


def _is_nonempty_file(path: Path) -> bool:
    try:
        return path.stat().st_size > 0
    except FileNotFoundError:
        return False
