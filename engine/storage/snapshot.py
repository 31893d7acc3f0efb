"""Writes and installs snapshots, which copy a whole store to another replica as one checksummed file.

A snapshot is a consistent copy of LMDB's data file, taken while writes continue. A 256-byte trailer holds the cluster,
the group, the journal head and the BLAKE3 digest of the data. Installing is atomic. All functions here are slow, so
call them in a thread.

If history is cold, a copy of the read models follows the store, because rebuilding them would fetch all of that
history. The trailer gives their length in bytes that were zero before. A release that ignores this field installs them
as unused pages at the end of the store, so the format's version is unchanged.
"""

import contextlib
import logging
import os
import struct
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Final, NamedTuple

import lmdb
from blake3 import blake3

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host import threads
from engine.host.paths import exists
from engine.storage.cold.catalog import delete_thawed_chunks
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.environment import (
    DATA_FILE,
    DATABASES_MAX,
    STATE_DATABASE,
    CopyEnvironment,
    data_file_bytes,
    translate_storage_errors,
)
from engine.storage.files import sync_descriptor, sync_folder
from engine.storage.folder import DataFolder, FolderIdentity, open_existing
from engine.storage.journal.journal import Journal, JournalHead, StoreOrigin, read_head, write_origin
from engine.storage.journal.pages import ScrubCursor, scrub_journal
from engine.storage.store import MAP_BYTES_SPARE, Store
from engine.storage.views.index.run_store import ViewStore

LOG: Final = logging.getLogger(__name__)

SNAPSHOT_FOLDER: Final = "snapshots"
MAGIC: Final = b"pe-snap\n"
FORMAT_VERSION: Final = 1
TRAILER: Final = struct.Struct("<8sHHIQQQQ32s32s32sQ72x32s")
TRAILER_BYTES: Final = 256
_DIGEST_BYTES: Final = 32
_READ_CHUNK_BYTES: Final = 1 << 20

if TRAILER.size != TRAILER_BYTES:
    raise AssertionError("a snapshot's trailer must be 256 bytes")


class SnapshotInfo(NamedTuple):
    """The contents of a snapshot file's trailer."""

    cluster_id: str
    group: int
    head: JournalHead
    data_bytes: int
    """The length of the LMDB data that precedes the trailer."""
    data_digest: bytes
    file_digest: bytes
    """The BLAKE3 digest of the whole file including the trailer, or empty if only the trailer was read."""
    views_bytes: int = 0
    """The length of the read models, which are the last part of the data."""

    @property
    def file_bytes(self) -> int:
        """The length of the snapshot file, including the trailer."""
        return self.data_bytes + TRAILER_BYTES


def write_snapshot(
    store: Store,
    identity: FolderIdentity,
    path: Path,
    is_wanted: Callable[[], bool] = lambda: True,
    copy_views: CopyEnvironment | None = None,
) -> SnapshotInfo:
    """Write a durable, consistent copy of the store to `path` while writes continue.

    `copy_views` must copy the read models as of a time before this call, so that they are not ahead of the store.

    A crash leaves at most a temporary file, never a partial snapshot at `path`. Raises `EngineStopped` with DISK_FULL,
    SYNC_FAILED, or FAILED once `is_wanted` returns false, and then leaves no file.
    """
    temporary_path = path.with_name(path.name + ".new")
    # Compacting omits the pages that cold history has freed.
    copy_store = partial(store.environment.copyfd, compact=store.cold.hot_start.position > 0)
    try:
        with translate_storage_errors(path), temporary_path.open("wb") as file:
            digest = _copy_and_hash(copy_store, file, blake3(), is_wanted)
            store_bytes = file.tell()
            if copy_views is not None:
                try:
                    digest = _copy_and_hash(copy_views, file, digest.copy(), is_wanted)
                except lmdb.Error as error:
                    LOG.warning(
                        "the snapshot has no read models for statements and searches (%s), so its receiver will "
                        "rebuild them",
                        error,
                    )
                    file.truncate(file.seek(store_bytes))
            file.flush()
            data_bytes, views_bytes = file.tell(), file.tell() - store_bytes
            head = _read_copied_head(temporary_path)
            trailer = _pack_trailer(identity, head, data_bytes, digest.digest(), views_bytes)
            file.write(trailer)
            file.flush()
            sync_descriptor(file.fileno(), temporary_path)
        temporary_path.replace(path)
        sync_folder(path.parent)
    except BaseException:
        temporary_path.unlink(missing_ok=True)
        raise
    data_digest = digest.digest()
    return SnapshotInfo(
        identity.cluster_id, identity.group, head, data_bytes, data_digest, digest.update(trailer).digest(), views_bytes
    )


def read_snapshot(path: Path) -> SnapshotInfo:
    """Read and verify a snapshot's trailer without reading its data. Raises `EngineStopped(DATA_DAMAGED)`."""
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        require(size > TRAILER_BYTES, ExitCode.DATA_DAMAGED, _DAMAGED_MESSAGE.format(path))
        file.seek(size - TRAILER_BYTES)
        trailer = file.read(TRAILER_BYTES)
    magic, version, _, group, data_bytes, *head, cluster, digest, views_bytes, trailer_digest = TRAILER.unpack(trailer)
    is_intact = (
        magic == MAGIC and trailer_digest == _digest(trailer[:-_DIGEST_BYTES]) and data_bytes + TRAILER_BYTES == size
    )
    require(is_intact, ExitCode.DATA_DAMAGED, _DAMAGED_MESSAGE.format(path))
    require(version == FORMAT_VERSION, ExitCode.DATA_DAMAGED, f"snapshot {path} has format {version}: upgrade first")
    return SnapshotInfo(cluster.decode(), group, JournalHead(*head), data_bytes, digest, b"", views_bytes)


def check_snapshot(path: Path) -> SnapshotInfo:
    """Read a whole snapshot and verify its digest. Raises `EngineStopped(DATA_DAMAGED)`."""
    info = read_snapshot(path)
    digest = blake3()
    with path.open("rb") as file:
        bytes_left = info.data_bytes
        while bytes_left:
            piece = file.read(min(bytes_left, _READ_CHUNK_BYTES))
            digest.update(piece)
            bytes_left -= len(piece)
        data_digest = digest.digest()
        digest.update(file.read(TRAILER_BYTES))
    require(data_digest == info.data_digest, ExitCode.DATA_DAMAGED, _DAMAGED_MESSAGE.format(path))
    return info._replace(file_digest=digest.digest())


def check_snapshot_journal(path: Path, is_wanted: Callable[[], bool] = lambda: True) -> None:
    """Verify the hot journal in a snapshot, because its digest does not reveal damage on the sender's disk.

    Call `check_snapshot` first. Stops once `is_wanted` returns false. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    with translate_storage_errors(path), _open_copy(path) as environment:
        journal, cursor = Journal(environment, path), ScrubCursor(0)
        try:
            while not cursor.is_end and is_wanted():
                cursor = scrub_journal(journal, path, cursor, _READ_CHUNK_BYTES)
        except ColdStorageFailed:
            LOG.warning(
                "the journal in %s is verified only up to position %d, because a later block refers to cold history",
                path,
                cursor.position,
            )


def install_snapshot(
    path: Path, folder: DataFolder, identity: FolderIdentity, lineage: tuple[int, ...] = ()
) -> SnapshotInfo:
    """Replace a data folder's store with a snapshot, consuming the file. The store and the views must be closed.

    The snapshot is verified first and installed by one rename, so a crash leaves either the old store or the new one.
    `path` must be on the folder's file system. Raises `EngineStopped` with DATA_DAMAGED or CLUSTER_MISMATCH.

    If a new group starts from a snapshot of its source group, `lineage` is the new group's `StoreOrigin.lineage`.
    """
    info = check_snapshot(path)
    require(
        (info.cluster_id, info.group) == (identity.cluster_id, lineage[-2] if lineage else identity.group),
        ExitCode.CLUSTER_MISMATCH,
        f"snapshot {path} belongs to group {info.group} of cluster {info.cluster_id}, not to this "
        "replica's group: discard it",
    )
    with path.open("r+b") as file:
        file.truncate(info.data_bytes)
        if info.views_bytes:
            _install_views(file, info, folder, path.with_name(path.name + ".views"))
        sync_descriptor(file.fileno(), path)
    if lineage:
        _assign_to_new_group(path, lineage)
    folder.store.mkdir(exist_ok=True)
    sync_folder(folder.path)
    path.replace(folder.store / DATA_FILE)
    sync_folder(path.parent)
    sync_folder(folder.store)
    return info


def _install_views(snapshot: IO[bytes], info: SnapshotInfo, folder: DataFolder, temporary_path: Path) -> None:
    """Move the read models from the end of a snapshot to their folder, back to front so that no space is used twice.

    If a crash follows, they may be ahead of the old store. They are then dropped at startup, as any foreign ones are.
    """
    store_bytes = info.data_bytes - info.views_bytes
    with translate_storage_errors(temporary_path), temporary_path.open("wb") as views:
        for offset in reversed(range(0, info.views_bytes, _READ_CHUNK_BYTES)):
            snapshot.seek(store_bytes + offset)
            views.seek(offset)
            views.write(snapshot.read())
            snapshot.truncate(store_bytes + offset)
        views.flush()
        _copy_ownership(os.fstat(snapshot.fileno()), temporary_path)
        sync_descriptor(views.fileno(), temporary_path)
    folder.views.mkdir(exist_ok=True)
    temporary_path.replace(folder.views / DATA_FILE)
    sync_folder(folder.views)


def _assign_to_new_group(data_file: Path, lineage: tuple[int, ...]) -> None:
    """Make a copy of the source group's store equal to one that the new group had built from the journal."""
    map_bytes = data_file.stat().st_size + MAP_BYTES_SPARE
    with (
        translate_storage_errors(data_file.parent),
        lmdb.open(str(data_file), map_size=map_bytes, subdir=False, lock=False, max_dbs=DATABASES_MAX) as environment,
        environment.begin(write=True) as transaction,
    ):
        state = environment.open_db(STATE_DATABASE, txn=transaction, create=False)
        write_origin(transaction, state, StoreOrigin(lineage, is_live_copy=True))
        # A leader would not log these chunks again, although its followers may have started from another snapshot.
        delete_thawed_chunks(transaction.cursor(state))


def shrink_store(path: Path) -> tuple[int, int]:
    """Replace a stopped replica's store and read models with their own snapshot, and return the old and new size.

    Raises `EngineStopped`.
    """
    with open_existing(path) as folder:
        if folder.identity is None or not exists(folder.store / DATA_FILE):
            raise EngineStopped(ExitCode.DATA_MISSING, f"{path} holds no store: name the data folder of one replica")
        old_file, copy = (folder.store / DATA_FILE).stat(), path / SNAPSHOT_FOLDER / "shrunk"
        with Store(folder.store, readonly=True) as store, _open_views_copy(folder.views) as copy_views:
            message = f"no history has left {path} for cold storage yet, so there is no space to free"
            require(store.cold.hot_start.position > 0, ExitCode.REFUSED, message)
            copy.parent.mkdir(exist_ok=True)
            write_snapshot(store, folder.identity, copy, copy_views=copy_views)
        _copy_ownership(old_file, copy)
        old_bytes = data_file_bytes(folder.store) + data_file_bytes(folder.views)
        install_snapshot(copy, folder, folder.identity)
        return old_bytes, data_file_bytes(folder.store) + data_file_bytes(folder.views)


@contextlib.contextmanager
def _open_views_copy(folder: Path) -> Iterator[CopyEnvironment | None]:
    if not (size := data_file_bytes(folder)):
        yield None
        return
    views = ViewStore(folder, map_bytes_max=size + MAP_BYTES_SPARE, readonly=True)
    with contextlib.closing(views), views.open_copy() as copy_views:
        yield copy_views


def _copy_ownership(original: os.stat_result, path: Path) -> None:
    path.chmod(original.st_mode)
    if not os.geteuid():  # The replica could not open a file that belongs to root.
        os.chown(path, original.st_uid, original.st_gid)


_DAMAGED_MESSAGE: Final = "snapshot {} is damaged: discard it and fetch another"


def _copy_and_hash(copy: CopyEnvironment, file: IO[bytes], digest: blake3, is_wanted: Callable[[], bool]) -> blake3:
    """Append a data file to `file` and to `digest`. It passes through a pipe, so that the copy can be cancelled."""
    reader, writer = os.pipe()
    failures: list[Exception] = []

    def feed() -> None:
        try:
            with contextlib.closing(os.fdopen(writer, "wb", buffering=0)):
                copy(writer)
        except Exception as error:  # Re-raised on the caller's thread.
            failures.append(error)

    thread = threads.create_thread("snapshot", feed)
    thread.start()
    try:
        with os.fdopen(reader, "rb", buffering=0) as pipe:
            while piece := pipe.read(_READ_CHUNK_BYTES):
                require(is_wanted(), ExitCode.FAILED, "the snapshot was cancelled because it is no longer needed")
                digest.update(piece)
                file.write(piece)
    finally:
        thread.join()  # The copy may use a transaction that the caller ends next.
    if failures:
        raise failures[0]
    return digest


def _open_copy(data_file: Path) -> lmdb.Environment:
    return lmdb.open(str(data_file), subdir=False, readonly=True, lock=False, max_dbs=DATABASES_MAX)


def _read_copied_head(data_file: Path) -> JournalHead:
    """Read where the journal ends in a copied LMDB data file, because the live store may have advanced since
    the copy.
    """
    with _open_copy(data_file) as environment, environment.begin() as transaction:
        return read_head(transaction, environment.open_db(STATE_DATABASE, txn=transaction, create=False))


def _pack_trailer(
    identity: FolderIdentity, head: JournalHead, data_bytes: int, digest: bytes, views_bytes: int
) -> bytes:
    fields = (MAGIC, FORMAT_VERSION, 0, identity.group, data_bytes, head.log_index, head.term, head.next_position)
    cluster = identity.cluster_id.encode()
    trailer_without_digest = TRAILER.pack(*fields, head.hash, cluster, digest, views_bytes, b"")[:-_DIGEST_BYTES]
    return trailer_without_digest + _digest(trailer_without_digest)


def _digest(data: bytes) -> bytes:
    return blake3(data).digest()
