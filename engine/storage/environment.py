"""LMDB environments: how they are opened, what an error of theirs means for the process, and how values are kept.

No writemap: a full disk would then be a SIGBUS, not an error. Commits are synced (the default): when a transaction's
`with` block ends without an exception, it survives a power cut.
"""

import errno
import os
import resource
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import lmdb
import msgspec
import xxhash
from blake3 import blake3
from lmdb.verify import VerifyError, verify

from engine.exit_codes import DerivedDamaged, EngineStopped, ExitCode
from engine.storage.files import sync_folder

if TYPE_CHECKING:
    from lmdb import _Database

DATABASES_MAX: Final = 16
READERS_MAX: Final = 256
DISK_BYTES_FULL: Final = 16 << 20
"""Below this, a write that came back short is put down to a full disk, not to a broken one."""
DATA_FILE: Final = "data.mdb"
LOCK_FILE: Final = "lock.mdb"

_DISK_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_DAMAGED: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.PanicError,
)


def open_environment(
    folder: Path, *, map_bytes_max: int, readonly: bool = False, reads_ahead: bool = True
) -> lmdb.Environment:
    """Open, or create, the environment in `folder`. reads_ahead: let the system decide how much it reads; else whoever
    reads much says so (`engine.storage.read_ahead`). Raises `EngineStopped`."""
    if readonly:
        map_bytes_max = 1  # LMDB rounds this up to the pages in use, and a read-only file does not grow.
    else:
        folder.mkdir(parents=True, exist_ok=True)
    with explained(folder), _mapping_failure_explained(folder, map_bytes_max):
        environment = lmdb.open(
            str(folder),
            map_size=map_bytes_max,
            readonly=readonly,
            create=not readonly,
            max_dbs=DATABASES_MAX,
            max_readers=READERS_MAX,
            lock=not readonly,
            readahead=reads_ahead,
        )
        if not readonly:  # LMDB syncs what it writes, never the name of its new file
            sync_folder(folder)
            sync_folder(folder.parent)
        return environment


def address_space_bytes_max() -> int | None:
    """Return this process's limit on address space (`ulimit -v`, `LimitAS`), or None if there is no limit."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return None if soft_limit == resource.RLIM_INFINITY else soft_limit


@contextmanager
def _mapping_failure_explained(folder: Path, map_bytes: int) -> Iterator[None]:
    """Report a memory map that does not fit as a configuration error, because a restart would fail the same way."""
    try:
        yield
    except lmdb.MemoryError as error:
        raise EngineStopped(
            ExitCode.CONFIG_INVALID,
            f"there is not enough address space to map {folder} ({max(map_bytes, data_file_bytes(folder))} bytes): "
            "raise the limit on address space (`ulimit -v`, systemd's `LimitAS`), or lower `store_map_bytes_max` "
            "under `limits` in cluster.yml",
        ) from error


def data_file_bytes(folder: Path) -> int:
    """Return the size of an environment's data file, which counts against its map size; 0 if there is no file."""
    try:
        return (folder / DATA_FILE).stat().st_size
    except (FileNotFoundError, NotADirectoryError):
        return 0


@contextmanager
def explained(folder: Path) -> Iterator[None]:
    """Turn LMDB's errors into `EngineStopped`: none of them is a refusal, each ends the process."""
    try:
        yield
    except lmdb.Error as error:
        raise _stopped(error, folder) from error
    except OSError as error:
        if error.errno in _DISK_FULL:
            raise _disk_full(folder) from error
        raise


@contextmanager
def writing(environment: lmdb.Environment, folder: Path) -> Iterator[lmdb.Transaction]:
    """One synced write transaction: all of it is durable after the block, or none is. Raises `EngineStopped`."""
    with explained(folder), environment.begin(write=True) as transaction:
        yield transaction


def disk_bytes_free(folder: Path) -> int:
    """Bytes that this process may still write on the folder's file system."""
    found = os.statvfs(folder)
    return found.f_bavail * found.f_frsize


def check_pages(folder: Path) -> None:
    """Check LMDB's own structure in plain Python: LMDB itself would follow a damaged page anywhere, and free others'
    pages by what stands in it. Nobody may write meanwhile. Raises `EngineStopped(DATA_DAMAGED)`."""
    path = folder / DATA_FILE
    try:
        problems: list[str] = verify(str(folder), subdir=True)  # type: ignore[no-untyped-call]
    except VerifyError as error:
        raise damaged(f"{path} is no LMDB file ({error})") from error
    if problems:
        raise damaged(f"{path} is damaged ({problems[0]}; {len(problems) - 1} more)")


def damaged(what: str) -> EngineStopped:
    """Bytes are not what they were."""
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{what}: restore or replace this replica")


def _stopped(error: lmdb.Error, folder: Path) -> EngineStopped:
    if isinstance(error, lmdb.MapFullError):
        return EngineStopped(
            ExitCode.MAP_FULL,
            f"{folder} has reached its size limit, and freeing disk space does not help: raise `store_map_bytes_max` "
            "under `limits` in cluster.yml and start again",
        )
    # A write cut short by a full disk comes back as EIO, a bare one as ENOSPC.
    if error.code in _DISK_FULL or (error.code == errno.EIO and disk_bytes_free(folder) < DISK_BYTES_FULL):
        return _disk_full(folder)
    if error.code == errno.EIO:
        return EngineStopped(
            ExitCode.SYNC_FAILED, f"the disk refused to store {folder} ({error}): check the disk, then start again"
        )
    if isinstance(error, _DAMAGED):
        return EngineStopped(
            ExitCode.DATA_DAMAGED, f"{folder} is damaged ({error}): replace this replica or restore its folder"
        )
    return EngineStopped(ExitCode.FAILED, f"{folder} failed ({error}): report this with the log")


def _disk_full(folder: Path) -> EngineStopped:
    return EngineStopped(ExitCode.DISK_FULL, f"no space is left for {folder}: free some and start again")


def database_if_any(environment: lmdb.Environment, name: bytes) -> "_Database | None":
    """Open a database that earlier engines did not make: where nothing may be written, there may be none."""
    with suppress(lmdb.NotFoundError, lmdb.ReadonlyError):
        return environment.open_db(name, create=not environment.flags()["readonly"])
    return None


Value = TypeVar("Value")


class Brought(Generic[Value]):
    """What log records brought beside their rows, by key, in a database of its own. Whoever appends their blocks writes
    it in the same transaction; what is applied and not saved yet is in memory. Any thread may read."""

    def __init__(self, environment: lmdb.Environment, name: bytes, folder: Path) -> None:
        self._environment, self._folder, self._database = environment, folder, database_if_any(environment, name)
        self._unsaved: dict[bytes, Value] = {}
        self._leaving: dict[bytes, Value] = {}
        """Being saved."""
        with environment.begin() as transaction:
            self.has_any = self._database is not None and transaction.stat(self._database)["entries"] > 0
            """Else nobody pays for looking."""

    def begin_save(self) -> None:
        """Everything taken so far is about to be saved."""
        if self._unsaved:
            self._leaving = self._unsaved  # first: whoever finds nothing in the one looks into the other
            self._unsaved = {}

    def saved(self) -> None:
        """Everything taken before `begin_save` is saved."""
        if self._leaving:
            self._leaving = {}

    def _look_up(
        self, keys: Collection[bytes], prefix: bytes = b""
    ) -> tuple[dict[bytes, Value], list[tuple[bytes, bytes]]]:
        """Return what memory has of these keys, and the items of the others as they are saved, behind a prefix."""
        found = dict[bytes, Value]()
        for kept in (self._unsaved, self._leaving):  # before the database: what leaves them is there by then
            found |= {key: kept[key] for key in keys if key in kept and key not in found}
        missing = [prefix + key for key in keys if key not in found]
        if not missing or self._database is None:
            return found, []
        with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
            return found, cursor.getmulti(missing)


# Small values with a digest before them, and large ones with a checksum behind: damage is found when they are read.

Manifest = TypeVar("Manifest", bound=msgspec.Struct)

DIGEST_BYTES: Final = 16
CHECKSUM_BYTES: Final = 8


def seal(manifest: msgspec.Struct) -> bytes:
    """Return the first 16 bytes of the BLAKE3 digest of the msgpack, then the msgpack."""
    data = msgspec.msgpack.encode(manifest)
    return _digest(data) + data


def unseal(sealed: bytes, kind: type[Manifest], folder: Path) -> Manifest:
    """Inverse of `seal`; raises `DerivedDamaged` on anything else."""
    data = sealed[DIGEST_BYTES:]
    try:
        if sealed[:DIGEST_BYTES] != _digest(data):
            raise ValueError("its digest does not fit")
        return msgspec.msgpack.decode(data, type=kind)
    except ValueError as error:  # msgspec's errors are ValueErrors
        raise DerivedDamaged(f"a manifest of {folder} is damaged ({error})") from error


def with_checksum(data: bytes) -> bytes:
    """Return the data with their xxh3-64 behind them."""
    return data + xxhash.xxh3_64_digest(data)


def has_checksum(value: bytes | memoryview) -> bool:
    """Whether the value ends in the checksum of what is before."""
    view = memoryview(value)
    return xxhash.xxh3_64_digest(view[:-CHECKSUM_BYTES]) == view[-CHECKSUM_BYTES:]


def _digest(data: bytes) -> bytes:
    return blake3(data).digest(DIGEST_BYTES)
