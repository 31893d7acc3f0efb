"""Sorted runs in LMDB: their parts, and the manifest that says which of them count.

A run counts from the transaction that names it in the manifest; parts that no manifest names were left by a process
that ended in between, and are swept at the next start.

The first engines made fingerprints by another hash (`engine.core.placement.first_hash`), and named their manifest
otherwise: so a store of theirs has no runs for this engine, which makes them anew from the journal, and one of ours has
none for them.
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
from engine.exit_codes import DerivedDamaged
from engine.storage.environment import CHECKSUM_BYTES, has_checksum, seal, unseal, with_checksum, writing
from engine.storage.ids.entries import WIDTH, Family
from engine.storage.ids.runs import Run, with_outline
from engine.storage.jit import MappedWords, mapped
from engine.storage.read_ahead import ValuesAhead

if TYPE_CHECKING:
    from lmdb import _Database

DATABASE: Final = b"runs"
KEY: Final = struct.Struct(">BQI")
MANIFEST_KEY: Final = b"runs of ids"
FORMER_MANIFEST_KEY: Final = b"id runs"
MANIFEST_VERSION: Final = 1


PARTS_AHEAD: Final = 16
"""Told to the system before they are read: 8 MiB."""

RunKey = tuple[int, int]
"""Family and number of a run."""
Read = Callable[[int, MappedWords], None]
"""Takes a part of a run of some family."""


class RunEntry(msgspec.Struct, frozen=True):
    """A run as the manifest names it."""

    family: int
    number: int
    level: int
    parts: int


class Manifest(msgspec.Struct, frozen=True):
    """Which runs count, and how far in the journal they reach."""

    seed: int
    """Of the fingerprints: this store's own, drawn when it was made, so that no caller can know it."""
    covered_position: int = 0
    """All rows below have their entries in the runs."""
    runs: tuple[RunEntry, ...] = ()
    version: int = MANIFEST_VERSION


class RunStore:
    """The stored runs of both families."""

    def __init__(self, environment: lmdb.Environment, state: "_Database", folder: Path) -> None:
        """Open the database of parts; `state` is the handle of the store's small values, where the manifest is."""
        self._environment, self._folder = environment, folder
        self._state = state
        self._database = environment.open_db(DATABASE, create=not environment.flags()["readonly"])
        self._ahead = ValuesAhead(environment)
        self._written: list[tuple[RunKey, int]] = []
        """Parts that a transaction has just written."""
        self._mapped: dict[RunKey, list[MappedWords]] = {}
        """Those of runs that do not count yet."""

    def manifest(self) -> Manifest:
        """Return the manifest as last committed; a new one for a new store."""
        with self._environment.begin() as transaction:
            found = transaction.get(MANIFEST_KEY, db=self._state)
        return _new_manifest() if found is None else unseal(found, Manifest, self._folder)

    def parts_of(self, family: Family) -> int:
        """Return how many parts the saved runs of a family have."""
        return sum(entry.parts for entry in self.manifest().runs if entry.family == family)

    def put_manifest(self, transaction: lmdb.Transaction, manifest: Manifest) -> None:
        """Write the manifest: from this transaction on its runs count, and no others."""
        transaction.put(MANIFEST_KEY, seal(manifest), db=self._state)

    @property
    def is_readonly(self) -> bool:
        """Whether an offline tool reads it, which writes nothing."""
        return bool(self._environment.flags()["readonly"])

    def writing(self) -> AbstractContextManager[lmdb.Transaction]:
        """A transaction for runs alone."""
        return writing(self._environment, self._folder)

    def put_part(self, transaction: lmdb.Transaction, family: Family, number: int, part: int, entries: Words) -> None:
        """Write one part of a run that does not count yet."""
        transaction.put(KEY.pack(family, number, part), with_checksum(entries.tobytes()), db=self._database)
        self._written.append(((family, number), part))

    def map_written(self) -> None:
        """Map the parts that the last transaction wrote, behind its commit.

        LMDB reads each value that it is asked for from its first page to its last. Now they are in memory; once a merge
        of gigabytes ends they may not be, and whoever posts would wait for the disk.
        """
        written, self._written = self._written, []
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            for (family, number), part in written:
                value = transaction.get(KEY.pack(family, number, part))
                self._mapped.setdefault((family, number), []).append(_without_checksum(value or b"", family))

    def delete(self, transaction: lmdb.Transaction, entry: RunEntry) -> None:
        """Delete a run's parts. Its addresses must not be used after the commit."""
        for part in range(entry.parts):
            transaction.delete(KEY.pack(entry.family, entry.number, part), db=self._database)

    def load(self, entry: RunEntry, read: Read) -> Run:
        """Return a committed run; what was there when this was opened is checked first, and each part given to `read`
        then, as the next ones may take its place in memory. Raises `DerivedDamaged`."""
        parts = self._mapped.pop((entry.family, entry.number), None)
        if parts is None:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                parts = list(self._checked(transaction, entry, read))
        return Run(entry.number, entry.level, tuple(parts))

    def _checked(self, transaction: lmdb.Transaction, entry: RunEntry, read: Read) -> Iterator[MappedWords]:
        keys = [KEY.pack(entry.family, entry.number, part) for part in range(entry.parts)]
        cursor, told = transaction.cursor(), 0
        for part, key in enumerate(keys):
            for near in keys[told : part + PARTS_AHEAD]:
                if cursor.set_key(near):
                    self._ahead.read(cursor)
                told += 1
            found = transaction.get(key)
            if found is None or not has_checksum(found):
                raise DerivedDamaged(f"part {part} of id run {entry.number} in {self._folder} is damaged")
            words = _without_checksum(found, entry.family)
            read(entry.family, words)
            yield words

    def forget(self) -> None:
        """Drop all runs: whoever opens the index next makes them anew."""
        manifest = _new_manifest()
        with self.writing() as transaction:
            self.sweep(transaction, manifest)
        with self.writing() as transaction:  # behind it, what was freed can be written while the journal is read
            self.put_manifest(transaction, manifest)

    def sweep(self, transaction: lmdb.Transaction, manifest: Manifest) -> None:
        """Delete the parts of runs that the manifest does not name, and the former one with the last of its own."""
        transaction.delete(FORMER_MANIFEST_KEY, db=self._state)
        named = {(entry.family, entry.number) for entry in manifest.runs}
        cursor = transaction.cursor(db=self._database)
        stale = [key for key in cursor.iternext(values=False) if KEY.unpack(key)[:2] not in named]
        for key in stale:
            transaction.delete(key, db=self._database)


def _new_manifest() -> Manifest:
    return Manifest(int.from_bytes(os.urandom(8), "little"))


def _without_checksum(value: "memoryview | bytes", family: int) -> MappedWords:
    width = WIDTH[Family(family)]
    return with_outline(mapped(memoryview(value)[:-CHECKSUM_BYTES], width), width)
