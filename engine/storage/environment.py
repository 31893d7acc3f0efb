"""Opens LMDB environments, translates their errors, and adds checksums to stored values.

LMDB's writable memory map is not used, because it turns a full disk into SIGBUS instead of an error. Every commit is
synced, so a transaction survives a power failure once its `with` block ends without an exception.
"""

import errno
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import lmdb
import msgspec
import xxhash
from blake3 import blake3
from lmdb.verify import VerifyError, verify

from engine.exit_codes import DerivedDataDamaged, EngineStopped, ExitCode
from engine.host.unix import resource
from engine.storage.files import sync_folder

if TYPE_CHECKING:
    from lmdb import _Database

DATABASES_MAX: Final = 16
READERS_MAX: Final = 256
DISK_FULL_THRESHOLD_BYTES: Final = 16 << 20
"""If less disk space than this is free, an I/O error on a write is reported as a full disk rather than a broken one."""
STATE_DATABASE: Final = b"state"
DATA_FILE: Final = "data.mdb"
LOCK_FILE: Final = "lock.mdb"

CopyEnvironment: TypeAlias = Callable[[int], None]
"""A function that writes a consistent copy of an environment's data file to a file descriptor."""

_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_CORRUPTION_ERRORS: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.PanicError,
)


def open_environment(
    folder: Path, *, map_bytes_max: int, readonly: bool = False, reads_ahead: bool = True
) -> lmdb.Environment:
    """Open or create the LMDB environment in `folder`. Raises `EngineStopped`.

    If `reads_ahead` is false, the operating system's read-ahead is disabled, and code that reads large values must
    request it (`engine.storage.read_ahead`).
    """
    if readonly:
        map_bytes_max = 1  # LMDB rounds this up to the pages in use, and a read-only file does not grow.
    else:
        folder.mkdir(parents=True, exist_ok=True)
    with translate_storage_errors(folder), _translate_mapping_failure(folder, map_bytes_max):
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
        try:
            _check_file_length(environment, folder, readonly=readonly)
        except BaseException:
            environment.close()
            raise
        if not readonly:  # LMDB syncs the file's contents, but not the new file's directory entry.
            sync_folder(folder)
            sync_folder(folder.parent)
        return environment


def _check_file_length(environment: lmdb.Environment, folder: Path, *, readonly: bool) -> None:
    """Keep a truncated data file from raising SIGBUS when LMDB reads it. Raises `EngineStopped(DATA_DAMAGED)`.

    A short file is not refused outright, because an intact file may omit its last free pages.
    """
    if data_file_bytes(folder) < (used_bytes := (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]):
        check_pages(folder)
        if not readonly:  # The check skips the end of a large value. Its checksum fails if that end becomes zeros.
            os.truncate(folder / DATA_FILE, used_bytes)


def address_space_bytes_max() -> int | None:
    """Return this process's limit on address space (`ulimit -v`, `LimitAS`), or None if there is no limit."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return None if soft_limit == resource.RLIM_INFINITY else soft_limit


@contextmanager
def _translate_mapping_failure(folder: Path, map_bytes: int) -> Iterator[None]:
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
    except FileNotFoundError, NotADirectoryError:
        return 0


@contextmanager
def translate_storage_errors(folder: Path) -> Iterator[None]:
    """Convert LMDB errors and a full disk into `EngineStopped`, because the process cannot continue after any
    of them.
    """
    try:
        yield
    except lmdb.Error as error:
        raise _translate_lmdb_error(error, folder) from error
    except OSError as error:
        if error.errno in _DISK_FULL_ERRNOS:
            raise _build_disk_full_error(folder) from error
        raise


@contextmanager
def write_transaction(environment: lmdb.Environment, folder: Path) -> Iterator[lmdb.Transaction]:
    """Open a write transaction that is committed and synced atomically when the block ends. Raises `EngineStopped`."""
    with translate_storage_errors(folder), environment.begin(write=True) as transaction:
        yield transaction


def disk_bytes_free(folder: Path) -> int:
    """Return the number of bytes that this process may still write to the folder's file system."""
    stats = os.statvfs(folder)
    return stats.f_bavail * stats.f_frsize


def check_pages(folder: Path) -> None:
    """Verify the structure of LMDB's data file in pure Python. Raises `EngineStopped(DATA_DAMAGED)`.

    LMDB itself would follow pointers in a damaged page and could free pages that are in use. No process may write
    during the check.
    """
    path = folder / DATA_FILE
    try:
        problems: list[str] = verify(str(folder), subdir=True)  # type: ignore[no-untyped-call]
    except VerifyError as error:
        raise build_damaged_error(f"{path} is not an LMDB file ({error})") from error
    if problems:
        raise build_damaged_error(f"{path} is damaged ({problems[0]}; {len(problems) - 1} more)")


def build_damaged_error(problem: str) -> EngineStopped:
    """Build the `DATA_DAMAGED` error for stored bytes that have been corrupted."""
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{problem}: restore or replace this replica")


def _translate_lmdb_error(error: lmdb.Error, folder: Path) -> EngineStopped:
    if isinstance(error, lmdb.MapFullError):
        return EngineStopped(
            ExitCode.MAP_FULL,
            f"{folder} has reached its size limit, and freeing disk space does not help: raise `store_map_bytes_max` "
            "under `limits` in cluster.yml if it is set, lift any limit on address space (`ulimit -v`, systemd's "
            "`LimitAS`), and start again",
        )
    # LMDB reports a write that a full disk cut short as EIO, and a write that failed entirely as ENOSPC.
    if error.code in _DISK_FULL_ERRNOS or (
        error.code == errno.EIO and disk_bytes_free(folder) < DISK_FULL_THRESHOLD_BYTES
    ):
        return _build_disk_full_error(folder)
    if error.code == errno.EIO:
        return EngineStopped(
            ExitCode.SYNC_FAILED,
            f"the disk refused to store data in {folder} ({error}): check the disk, then start again",
        )
    if isinstance(error, _CORRUPTION_ERRORS):
        return EngineStopped(
            ExitCode.DATA_DAMAGED, f"{folder} is damaged ({error}): replace this replica or restore its folder"
        )
    return EngineStopped(ExitCode.FAILED, f"the database in {folder} failed ({error}): report this with the log")


def _build_disk_full_error(folder: Path) -> EngineStopped:
    return EngineStopped(ExitCode.DISK_FULL, f"no space is left for {folder}: free disk space and start again")


def open_optional_database(environment: lmdb.Environment, name: bytes) -> _Database | None:
    """Open a database that a store may not have yet. Return None if it is missing from a read-only store."""
    with suppress(lmdb.NotFoundError, lmdb.ReadonlyError):
        return environment.open_db(name, create=not environment.flags()["readonly"])
    return None


def read_prefixed_items(transaction: lmdb.Transaction, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the LMDB key-value pairs whose keys start with `prefix`, in key order."""
    cursor = transaction.cursor()
    if not cursor.set_range(prefix):
        return  # An unpositioned cursor would iterate from the first key.
    for key, value in cursor:
        if key[: len(prefix)] != prefix:
            return
        yield bytes(key), bytes(value)


def delete_keys_before(cursor: lmdb.Cursor, key: bytes) -> None:
    """Delete the keys that sort before `key` in the database of a write transaction's cursor."""
    while cursor.first() and bytes(cursor.key()) < key:
        cursor.delete()


class RecordPayloadStore[Value]:
    """Base class for stores of extra data in log records, such as transfer descriptions and account metadata.

    The data has its own key-value database, which is written in the transaction that appends the records' journal
    blocks. Values that are applied but not yet saved are in memory. Any thread may read.
    """

    def __init__(self, environment: lmdb.Environment, name: bytes, folder: Path) -> None:
        self._environment, self._folder, self._database = environment, folder, open_optional_database(environment, name)
        self._unsaved: dict[bytes, Value] = {}
        self._saving: dict[bytes, Value] = {}
        """The values that the background write to disk is currently storing, by key."""
        with environment.begin() as transaction:
            self.has_any = self._database is not None and transaction.stat(self._database)["entries"] > 0
            """Whether this store holds any value. If it is empty, lookups are skipped."""

    @property
    def has_unsaved(self) -> bool:
        """Whether any value is only in memory."""
        return bool(self._unsaved or self._saving)

    def begin_save(self) -> None:
        """Mark all values added so far as part of the background write to disk that is about to start."""
        if self._unsaved:
            # Assign this first, so that a concurrent reader finds each value in one of the two dictionaries.
            self._saving = self._unsaved
            self._unsaved = {}

    def end_save(self) -> None:
        """Drop the in-memory copies of the values that the finished background write stored on disk."""
        if self._saving:
            self._saving = {}

    def list_unsaved(self) -> list[tuple[bytes, Value]]:
        """Return the items that are only in memory. Read the saved items afterwards, so that none is missed."""
        return [*self._unsaved.copy().items(), *self._saving.items()]

    def scan_saved(self, first_key: bytes, count: int, prefix: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Return up to `count` saved items whose keys start with `prefix`, from a key on."""
        if self._database is None:
            return []
        with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
            items = islice(cursor, count) if cursor.set_range(max(first_key, prefix)) else ()
            return [item for item in items if item[0].startswith(prefix)]

    def _look_up(
        self, keys: Collection[bytes], prefix: bytes = b""
    ) -> tuple[dict[bytes, Value], list[tuple[bytes, bytes]]]:
        """Look up `keys`, and return the values found in memory and the key-value pairs found in the database.

        Only keys that are not in memory are read from the database, where they are stored under `prefix`.
        """
        in_memory = dict[bytes, Value]()
        # Check memory first, because a value leaves memory only after it is in the database.
        for pending_values in (self._unsaved, self._saving):
            in_memory |= {key: pending_values[key] for key in keys if key in pending_values and key not in in_memory}
        missing_keys = [prefix + key for key in keys if key not in in_memory]
        if not missing_keys or self._database is None:
            return in_memory, []
        with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
            return in_memory, cursor.getmulti(missing_keys)


class RecordTableStore(RecordPayloadStore[bytes | None]):
    """Base class for a table whose entries log records set and delete. An unsaved value of None is a deletion."""

    def read_value(self, key: bytes) -> bytes | None:
        """Return the current value of a key, or None if the key does not exist."""
        # Check memory first, because a value leaves memory only after it is in the database.
        for pending_values in (self._unsaved, self._saving):
            if key in pending_values:
                return pending_values[key]
        if self._database is None:
            return None
        with self._environment.begin(db=self._database) as transaction:
            value = transaction.get(key)
            return None if value is None else bytes(value)

    def save(self, transaction: lmdb.Transaction) -> None:
        """Write the changes up to the last `begin_save`, within the caller's LMDB transaction."""
        for key in sorted(self._saving):
            if (value := self._saving[key]) is None:
                transaction.delete(key, db=self._database)
            else:
                transaction.put(key, value, db=self._database)

    def read_saved_items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield every saved key and value, in key order."""
        if self._database is not None:
            with self._environment.begin(db=self._database) as transaction:
                yield from read_prefixed_items(transaction, b"")


# Small values are stored after a digest and large values before a checksum, so that reads detect damage.


DIGEST_BYTES: Final = 16
CHECKSUM_BYTES: Final = 8


def seal(manifest: msgspec.Struct) -> bytes:
    """Encode a struct as msgpack, preceded by the first 16 bytes of its BLAKE3 digest."""
    data = msgspec.msgpack.encode(manifest)
    return _digest(data) + data


def unseal[Manifest: msgspec.Struct](sealed_value: bytes, struct_type: type[Manifest], folder: Path) -> Manifest:
    """Verify the leading digest of a stored value and decode the msgpack struct after it.

    Raises `DerivedDataDamaged`.
    """
    data = sealed_value[DIGEST_BYTES:]
    try:
        if sealed_value[:DIGEST_BYTES] != _digest(data):
            raise ValueError("the manifest's digest does not match its contents")
        return msgspec.msgpack.decode(data, type=struct_type)
    except ValueError as error:  # msgspec's errors are subclasses of ValueError.
        raise DerivedDataDamaged(f"a manifest of {folder} is damaged ({error})") from error


def with_checksum(data: bytes) -> bytes:
    """Return `data` with its xxh3-64 checksum appended."""
    return data + xxhash.xxh3_64_digest(data)


def has_valid_checksum(value: bytes | memoryview) -> bool:
    """Return whether `value` ends with the correct checksum of its preceding bytes."""
    view = memoryview(value)
    return xxhash.xxh3_64_digest(view[:-CHECKSUM_BYTES]) == view[-CHECKSUM_BYTES:]


def _digest(data: bytes) -> bytes:
    return blake3(data).digest(DIGEST_BYTES)
