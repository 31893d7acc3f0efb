"""Writes and installs snapshots, which copy a whole store to another replica as one checksummed file.

A snapshot is a consistent copy of LMDB's data file, taken while writes continue. A 256-byte trailer holds the cluster,
the group, the journal head and the BLAKE3 digest of the data. Installing is atomic. All functions here are slow, so
call them in a thread.
"""

import contextlib
import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final, NamedTuple

import lmdb
from blake3 import blake3

from engine import threads
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.environment import DATA_FILE, DATABASES_MAX, STATE_DATABASE, translate_storage_errors
from engine.storage.files import sync_descriptor, sync_folder
from engine.storage.folder import DataFolder, FolderIdentity, open_existing
from engine.storage.journal.journal import JournalHead, read_head
from engine.storage.store import Store

SNAPSHOT_FOLDER: Final = "snapshots"
MAGIC: Final = b"pe-snap\n"
FORMAT_VERSION: Final = 1
TRAILER: Final = struct.Struct("<8sHHIQQQQ32s32s32s80x32s")
TRAILER_BYTES: Final = 256
_DIGEST_BYTES: Final = 32
_READ_CHUNK_BYTES: Final = 1 << 20

if TRAILER.size != TRAILER_BYTES:
    raise AssertionError("a snapshot's trailer is 256 bytes")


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

    @property
    def file_bytes(self) -> int:
        """The length of the snapshot file, including the trailer."""
        return self.data_bytes + TRAILER_BYTES


def write_snapshot(
    store: Store, identity: FolderIdentity, path: Path, is_wanted: Callable[[], bool] = lambda: True
) -> SnapshotInfo:
    """Write a durable, consistent copy of the store to `path` while writes continue.

    A crash leaves at most a temporary file, never a partial snapshot at `path`. Raises `EngineStopped` with DISK_FULL,
    SYNC_FAILED, or FAILED once `is_wanted` returns false, and then leaves no file.
    """
    temporary_path = path.with_name(path.name + ".new")
    try:
        return _write_file(store, identity, path, temporary_path, is_wanted)
    except BaseException:
        temporary_path.unlink(missing_ok=True)
        raise


def _write_file(
    store: Store, identity: FolderIdentity, path: Path, temporary_path: Path, is_wanted: Callable[[], bool]
) -> SnapshotInfo:
    with translate_storage_errors(path), temporary_path.open("wb") as file:
        digest, data_bytes = _copy_and_hash(store, file, is_wanted)
        file.flush()
        head = _read_copied_head(temporary_path)
        trailer = _pack_trailer(identity, head, data_bytes, digest.digest())
        file.write(trailer)
        file.flush()
        sync_descriptor(file.fileno(), temporary_path)
    temporary_path.replace(path)
    sync_folder(path.parent)
    data_digest = digest.digest()
    return SnapshotInfo(
        identity.cluster_id, identity.group, head, data_bytes, data_digest, digest.update(trailer).digest()
    )


def read_snapshot(path: Path) -> SnapshotInfo:
    """Read and verify a snapshot's trailer without reading its data. Raises `EngineStopped(DATA_DAMAGED)`."""
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        require(size > TRAILER_BYTES, ExitCode.DATA_DAMAGED, _DAMAGED_MESSAGE.format(path))
        file.seek(size - TRAILER_BYTES)
        trailer = file.read(TRAILER_BYTES)
    magic, version, _, group, data_bytes, log_index, term, position, state_hash, cluster, digest, trailer_digest = (
        TRAILER.unpack(trailer)
    )
    is_intact = (
        magic == MAGIC and trailer_digest == _digest(trailer[:-_DIGEST_BYTES]) and data_bytes + TRAILER_BYTES == size
    )
    require(is_intact, ExitCode.DATA_DAMAGED, _DAMAGED_MESSAGE.format(path))
    require(version == FORMAT_VERSION, ExitCode.DATA_DAMAGED, f"snapshot {path} has format {version}: upgrade first")
    head = JournalHead(log_index, term, position, state_hash)
    return SnapshotInfo(cluster.decode(), group, head, data_bytes, digest, b"")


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


def install_snapshot(path: Path, folder: DataFolder, identity: FolderIdentity) -> SnapshotInfo:
    """Replace a data folder's store with a snapshot, consuming the file. The store must be closed.

    The snapshot is verified first and installed by one rename, so a crash leaves either the old store or the new one.
    `path` must be on the folder's file system. Raises `EngineStopped` with DATA_DAMAGED or CLUSTER_MISMATCH.
    """
    info = check_snapshot(path)
    require(
        (info.cluster_id, info.group) == (identity.cluster_id, identity.group),
        ExitCode.CLUSTER_MISMATCH,
        f"snapshot {path} belongs to group {info.group} of cluster {info.cluster_id}, not to this "
        "replica's group: discard it",
    )
    with path.open("r+b") as file:
        file.truncate(info.data_bytes)
        sync_descriptor(file.fileno(), path)
    folder.store.mkdir(exist_ok=True)
    sync_folder(folder.path)
    path.replace(folder.store / DATA_FILE)
    sync_folder(path.parent)
    sync_folder(folder.store)
    return info


def shrink_store(path: Path) -> tuple[int, int]:
    """Replace a stopped replica's store with its own snapshot, and return the store's sizes before and after.

    Raises `EngineStopped`.
    """
    with open_existing(path) as folder:
        if folder.identity is None or not (folder.store / DATA_FILE).exists():
            raise EngineStopped(ExitCode.DATA_MISSING, f"{path} holds no store: name the data folder of one replica")
        old_file, copy = (folder.store / DATA_FILE).stat(), path / SNAPSHOT_FOLDER / "shrunk"
        with Store(folder.store, readonly=True) as store:
            message = f"no history has left {path} for cold storage yet, so there is no space to free"
            require(store.cold.hot_start.position > 0, ExitCode.REFUSED, message)
            copy.parent.mkdir(exist_ok=True)
            write_snapshot(store, folder.identity, copy)
        copy.chmod(old_file.st_mode)
        if not os.geteuid():  # The replica could not open a file that belongs to root.
            os.chown(copy, old_file.st_uid, old_file.st_gid)
        return old_file.st_size, install_snapshot(copy, folder, folder.identity).data_bytes


_DAMAGED_MESSAGE: Final = "snapshot {} is damaged: discard it and fetch another"


def _copy_and_hash(store: Store, file: IO[bytes], is_wanted: Callable[[], bool]) -> "tuple[blake3, int]":
    """Copy the data file through a pipe, so that it can be hashed on the way and the copy can be cancelled."""
    reader, writer = os.pipe()
    failures: list[Exception] = []

    def feed() -> None:
        try:
            with contextlib.closing(os.fdopen(writer, "wb", buffering=0)):
                # Compacting omits the pages that cold history has freed.
                store.environment.copyfd(writer, compact=store.cold.hot_start.position > 0)
        except Exception as error:  # Re-raised on the caller's thread.
            failures.append(error)

    thread = threads.create_thread("snapshot", feed)
    thread.start()
    digest, size = blake3(), 0
    with os.fdopen(reader, "rb", buffering=0) as pipe:
        while piece := pipe.read(_READ_CHUNK_BYTES):
            require(is_wanted(), ExitCode.FAILED, "the snapshot was cancelled because it is no longer needed")
            digest.update(piece)
            size += file.write(piece)
    thread.join()
    if failures:
        raise failures[0]
    return digest, size


def _read_copied_head(data_file: Path) -> JournalHead:
    """Read where the journal ends in a copied LMDB data file, because the live store may have advanced since
    the copy.
    """
    with (
        lmdb.open(str(data_file), subdir=False, readonly=True, lock=False, max_dbs=DATABASES_MAX) as environment,
        environment.begin() as transaction,
    ):
        return read_head(transaction, environment.open_db(STATE_DATABASE, txn=transaction, create=False))


def _pack_trailer(identity: FolderIdentity, head: JournalHead, data_bytes: int, digest: bytes) -> bytes:
    fields = (MAGIC, FORMAT_VERSION, 0, identity.group, data_bytes, head.log_index, head.term, head.next_position)
    cluster = identity.cluster_id.encode()
    trailer_without_digest = TRAILER.pack(*fields, head.hash, cluster, digest, bytes(_DIGEST_BYTES))[:-_DIGEST_BYTES]
    return trailer_without_digest + _digest(trailer_without_digest)


def _digest(data: bytes) -> bytes:
    return blake3(data).digest()
