"""Stores the id index's sorted runs in LMDB, together with the manifest that lists the live runs.

A run becomes live in the transaction that adds it to the manifest. Parts that the manifest does not list were left by a
crash, and the next startup deletes them.

The first release computed fingerprints with another hash (`engine.core.placement.legacy_hash`) and used another
manifest key. Each side therefore sees no runs in a store that the other side wrote, and rebuilds them from the journal.
"""

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import lmdb
import msgspec

from engine.core.records import Words
from engine.exit_codes import DerivedDataDamaged
from engine.storage.environment import (
    CHECKSUM_BYTES,
    has_valid_checksum,
    seal,
    unseal,
    with_checksum,
    write_transaction,
)
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.runs import IdRun, add_sparse_index
from engine.storage.jit import MappedWords, pin_words
from engine.storage.read_ahead import ValuePrefetcher

if TYPE_CHECKING:
    from lmdb import _Database

DATABASE: Final = b"runs"
KEY: Final = struct.Struct(">BQI")
MANIFEST_KEY: Final = b"runs of ids"
FORMER_MANIFEST_KEY: Final = b"id runs"
MANIFEST_VERSION: Final = 1


READ_AHEAD_PARTS: Final = 16
"""Number of run parts that the operating system is asked to read ahead during startup, which is 8 MiB."""

RunKey = tuple[int, int]
"""Identifies a run by its entry family and its number."""
PartCallback = Callable[[int, MappedWords], None]
"""A callback that receives the entry family and the contents of one run part."""


class RunEntry(msgspec.Struct, frozen=True):
    """The manifest's description of one sorted run."""

    family: int
    number: int
    level: int
    parts: int


class IdRunManifest(msgspec.Struct, frozen=True):
    """The stored list of live id runs, and the journal position that they cover."""

    seed: int
    """Seed of the fingerprint hash. It is drawn at random for each store, so that callers cannot craft collisions."""
    covered_position: int = 0
    """Every journal row below this position has its entries in the listed runs."""
    runs: tuple[RunEntry, ...] = ()
    version: int = MANIFEST_VERSION


class IdRunStore:
    """Reads and writes the id index's run parts and manifest in LMDB."""

    def __init__(self, environment: lmdb.Environment, state: "_Database", folder: Path) -> None:
        """Open the database of run parts. `state` is the database of small values that holds the manifest."""
        self._environment, self._folder = environment, folder
        self._state = state
        self._database = environment.open_db(DATABASE, create=not environment.flags()["readonly"])
        self._prefetcher = ValuePrefetcher(environment)
        self._unmapped_parts: list[tuple[RunKey, int]] = []
        """Parts written by the latest transaction that have not been mapped yet."""
        self._pending_run_parts: dict[RunKey, list[MappedWords]] = {}
        """Mapped parts of runs that are not live yet."""

    def read_manifest(self) -> IdRunManifest:
        """Return the last committed manifest, or an empty manifest with a new seed for a new store."""
        with self._environment.begin() as transaction:
            sealed = transaction.get(MANIFEST_KEY, db=self._state)
        return _new_manifest() if sealed is None else unseal(sealed, IdRunManifest, self._folder)

    def count_parts(self, family: EntryFamily) -> int:
        """Return the total number of parts in a family's saved runs."""
        return sum(entry.parts for entry in self.read_manifest().runs if entry.family == family)

    def put_manifest(self, transaction: lmdb.Transaction, manifest: IdRunManifest) -> None:
        """Write the manifest. After the transaction commits, exactly the listed runs are live."""
        transaction.put(MANIFEST_KEY, seal(manifest), db=self._state)

    @property
    def is_readonly(self) -> bool:
        """Whether the store was opened read-only, as offline tools do."""
        return bool(self._environment.flags()["readonly"])

    def write_transaction(self) -> AbstractContextManager[lmdb.Transaction]:
        """Open a write transaction for saving runs outside the store's regular saves."""
        return write_transaction(self._environment, self._folder)

    def put_part(
        self, transaction: lmdb.Transaction, family: EntryFamily, number: int, part: int, entries: Words
    ) -> None:
        """Write one part of a run that is not live yet."""
        transaction.put(KEY.pack(family, number, part), with_checksum(entries.tobytes()), db=self._database)
        self._unmapped_parts.append(((family, number), part))

    def map_written(self) -> None:
        """Record the addresses of the parts that the last transaction wrote. Call this after the commit.

        Getting a value from LMDB touches all its pages. The pages are cached now, but they may have been evicted by the
        end of a merge of several gigabytes, and payments would then wait for the disk.
        """
        written, self._unmapped_parts = self._unmapped_parts, []
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            for (family, number), part in written:
                value = transaction.get(KEY.pack(family, number, part))
                self._pending_run_parts.setdefault((family, number), []).append(_map_part(value or b"", family))

    def delete(self, transaction: lmdb.Transaction, entry: RunEntry) -> None:
        """Delete a run's parts. Their addresses must not be used after the commit."""
        for part in range(entry.parts):
            transaction.delete(KEY.pack(entry.family, entry.number, part), db=self._database)

    def load(self, entry: RunEntry, on_part: PartCallback) -> IdRun:
        """Return a committed run with its parts mapped. Raises `DerivedDataDamaged`.

        If an earlier process wrote the run, each part's checksum is verified and the part is passed to `on_part` at
        once, because later parts may evict it from the page cache.
        """
        parts = self._pending_run_parts.pop((entry.family, entry.number), None)
        if parts is None:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                parts = list(self._read_verified_parts(transaction, entry, on_part))
        return IdRun(entry.number, entry.level, tuple(parts))

    def _read_verified_parts(
        self, transaction: lmdb.Transaction, entry: RunEntry, on_part: PartCallback
    ) -> Iterator[MappedWords]:
        keys = [KEY.pack(entry.family, entry.number, part) for part in range(entry.parts)]
        cursor, prefetched_count = transaction.cursor(), 0
        for part, key in enumerate(keys):
            for upcoming_key in keys[prefetched_count : part + READ_AHEAD_PARTS]:
                if cursor.set_key(upcoming_key):
                    self._prefetcher.prefetch(cursor)
                prefetched_count += 1
            value = transaction.get(key)
            if value is None or not has_valid_checksum(value):
                raise DerivedDataDamaged(f"part {part} of id run {entry.number} in {self._folder} is damaged")
            mapped_part = _map_part(value, entry.family)
            on_part(entry.family, mapped_part)
            yield mapped_part

    def delete_all(self) -> None:
        """Delete all runs, so that the index is rebuilt from the journal when it is next opened."""
        manifest = _new_manifest()
        with self.write_transaction() as transaction:
            self.delete_unlisted(transaction, manifest)
        # A second transaction lets LMDB reuse the freed pages while the rebuild holds a read transaction on the
        # journal.
        with self.write_transaction() as transaction:
            self.put_manifest(transaction, manifest)

    def delete_unlisted(self, transaction: lmdb.Transaction, manifest: IdRunManifest) -> None:
        """Delete the parts of runs that the manifest does not list, and any manifest in the former format."""
        transaction.delete(FORMER_MANIFEST_KEY, db=self._state)
        live_runs = {(entry.family, entry.number) for entry in manifest.runs}
        cursor = transaction.cursor(db=self._database)
        stale_keys = [key for key in cursor.iternext(values=False) if KEY.unpack(key)[:2] not in live_runs]
        for key in stale_keys:
            transaction.delete(key, db=self._database)


def _new_manifest() -> IdRunManifest:
    return IdRunManifest(int.from_bytes(os.urandom(8), "little"))


def _map_part(value: "memoryview | bytes", family: int) -> MappedWords:
    width = ENTRY_WORDS[EntryFamily(family)]
    return add_sparse_index(pin_words(memoryview(value)[:-CHECKSUM_BYTES], width), width)
