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
"""Number of stored parts of an id index run that the operating system reads ahead during startup (8 MiB)."""

RunKey = tuple[int, int]
"""Identifies a sorted run of the id index by the kind of its entries (`EntryFamily`) and its sequence number."""
PartCallback = Callable[[int, MappedWords], None]
"""A callback that receives one stored part of an id index run: the kind of its entries, and the entries."""


class RunEntry(msgspec.Struct, frozen=True):
    """Describes one sorted run of the id index in the stored list of live runs."""

    family: int
    number: int
    level: int
    parts: int


class IdRunManifest(msgspec.Struct, frozen=True):
    """The stored list of the id index's live sorted runs, and the journal position up to which they index the ids."""

    seed: int
    """Seed for hashing transfer ids. It is drawn at random for each store, so that callers cannot craft collisions."""
    covered_position: int = 0
    """The journal position below which every row's id is indexed in the sorted runs that this manifest lists."""
    runs: tuple[RunEntry, ...] = ()
    version: int = MANIFEST_VERSION


class IdRunStore:
    """Reads and writes the id index's sorted runs, and the manifest that lists them, in LMDB."""

    def __init__(self, environment: lmdb.Environment, state: "_Database", folder: Path) -> None:
        """Open the LMDB database of the id index's sorted runs. `state` is the database that holds their manifest."""
        self._environment, self._folder = environment, folder
        self._state = state
        self._database = environment.open_db(DATABASE, create=not environment.flags()["readonly"])
        self._prefetcher = ValuePrefetcher(environment)
        self._unmapped_parts: list[tuple[RunKey, int]] = []
        """The parts of sorted runs that the latest LMDB transaction wrote and whose memory addresses are not recorded
        yet.
        """
        self._pending_run_parts: dict[RunKey, list[MappedWords]] = {}
        """The memory-mapped parts of sorted runs that are written but not yet listed in the manifest, by run."""

    def read_manifest(self) -> IdRunManifest:
        """Return the stored list of the id index's sorted runs, or an empty one with a new hash seed for a new
        store.
        """
        with self._environment.begin() as transaction:
            sealed_manifest = transaction.get(MANIFEST_KEY, db=self._state)
        return _new_manifest() if sealed_manifest is None else unseal(sealed_manifest, IdRunManifest, self._folder)

    def count_parts(self, family: EntryFamily) -> int:
        """Return the total number of LMDB values that make up the saved sorted runs for one kind of id index entry."""
        return sum(entry.parts for entry in self.read_manifest().runs if entry.family == family)

    def put_manifest(self, transaction: lmdb.Transaction, manifest: IdRunManifest) -> None:
        """Write the list of the id index's sorted runs. After the commit, the index uses exactly the listed runs."""
        transaction.put(MANIFEST_KEY, seal(manifest), db=self._state)

    @property
    def is_readonly(self) -> bool:
        """Whether the store was opened read-only, as offline tools do."""
        return bool(self._environment.flags()["readonly"])

    def write_transaction(self) -> AbstractContextManager[lmdb.Transaction]:
        """Open an LMDB write transaction for saving the id index's sorted runs separately from journal blocks."""
        return write_transaction(self._environment, self._folder)

    def put_part(
        self, transaction: lmdb.Transaction, family: EntryFamily, number: int, part: int, entries: Words
    ) -> None:
        """Write one part of a sorted id index run as an LMDB value. The run is not used until the manifest lists it."""
        transaction.put(KEY.pack(family, number, part), with_checksum(entries.tobytes()), db=self._database)
        self._unmapped_parts.append(((family, number), part))

    def map_written(self) -> None:
        """Record the memory addresses of the sorted run parts that the last LMDB transaction wrote, after its commit.

        Getting a value from LMDB touches all its pages. The pages are cached now, but they may have been evicted by the
        end of a merge of several gigabytes, and payments would then wait for the disk.
        """
        written_parts, self._unmapped_parts = self._unmapped_parts, []
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            for (family, run_number), part_index in written_parts:
                value = transaction.get(KEY.pack(family, run_number, part_index))
                self._pending_run_parts.setdefault((family, run_number), []).append(_map_part(value or b"", family))

    def delete(self, transaction: lmdb.Transaction, entry: RunEntry) -> None:
        """Delete a sorted run of the id index from LMDB. Its memory-mapped parts must not be used after the commit."""
        for part_index in range(entry.parts):
            transaction.delete(KEY.pack(entry.family, entry.number, part_index), db=self._database)

    def load(self, entry: RunEntry, on_part: PartCallback) -> IdRun:
        """Return a saved sorted run of the id index, with its parts memory-mapped. Raises `DerivedDataDamaged`.

        If an earlier process wrote the run, each part's checksum is verified and the part is passed to `on_part` at
        once, because later parts may evict it from the page cache.
        """
        run_parts = self._pending_run_parts.pop((entry.family, entry.number), None)
        if run_parts is None:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                run_parts = list(self._read_verified_parts(transaction, entry, on_part))
        return IdRun(entry.number, entry.level, tuple(run_parts))

    def _read_verified_parts(
        self, transaction: lmdb.Transaction, entry: RunEntry, on_part: PartCallback
    ) -> Iterator[MappedWords]:
        keys = [KEY.pack(entry.family, entry.number, part_index) for part_index in range(entry.parts)]
        cursor, prefetched_count = transaction.cursor(), 0
        for part_index, key in enumerate(keys):
            for upcoming_key in keys[prefetched_count : part_index + READ_AHEAD_PARTS]:
                if cursor.set_key(upcoming_key):
                    self._prefetcher.prefetch(cursor)
                prefetched_count += 1
            value = transaction.get(key)
            if value is None or not has_valid_checksum(value):
                raise DerivedDataDamaged(f"part {part_index} of id run {entry.number} in {self._folder} is damaged")
            mapped_part = _map_part(value, entry.family)
            on_part(entry.family, mapped_part)
            yield mapped_part

    def delete_all(self) -> None:
        """Delete all sorted runs of the id index, so that it is rebuilt from the journal when it is next opened."""
        manifest = _new_manifest()
        with self.write_transaction() as transaction:
            self.delete_unlisted(transaction, manifest)
        # A second transaction lets LMDB reuse the freed pages while the rebuild holds a read transaction on the
        # journal.
        with self.write_transaction() as transaction:
            self.put_manifest(transaction, manifest)

    def delete_unlisted(self, transaction: lmdb.Transaction, manifest: IdRunManifest) -> None:
        """Delete the id index's sorted runs that the manifest does not list, and any manifest in the former format."""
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
