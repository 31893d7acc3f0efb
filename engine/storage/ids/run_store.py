"""Stores the id index's runs in LMDB, together with the manifest that lists the live runs.

A part becomes live in the transaction whose manifest lists it. Startup deletes all other parts.

Each format of the runs has its own manifest key. A release therefore sees no runs in a store that a release with
another format wrote, deletes their parts as unlisted, and rebuilds the index from the journal.
"""

import logging
import secrets
import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import lmdb
import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.exit_codes import DerivedDataDamaged, EngineStopped, ExitCode
from engine.host.paths import exists
from engine.storage.environment import seal, translate_storage_errors, unseal, write_transaction
from engine.storage.ids.entries import ENTRY_WORDS
from engine.storage.ids.parts import BUCKET_WORDS, HEADER_WORDS, EncodedPart, decode_part, pad_part
from engine.storage.ids.runs import CACHED_ADDRESSES_MAX, IdRun, PartDamagedError, count_keys_below
from engine.storage.read_ahead import ValuePrefetcher, read_ahead

if TYPE_CHECKING:
    from lmdb import _Database

LOG: Final = logging.getLogger(__name__)

DATABASE: Final = b"runs"
KEY: Final = struct.Struct(">BQI")
"""The key of a part: its family, run number and index."""
MANIFEST_KEY: Final = b"id index"
FORMER_MANIFEST_KEYS: Final = (b"id runs", b"runs of ids")
MANIFEST_VERSION: Final = 3
"""Version 3 adds the family `SETTLED`. A manifest of version 2 is read unchanged."""
REBUILD_FILE: Final = "rebuild-id-index"
"""If a file of this name is in the store's folder, the next startup rebuilds the id index."""


class IdRunManifest(msgspec.Struct, frozen=True):
    """The stored list of the id index's live runs, and the journal position up to which they index the ids."""

    seed: int
    """Seed for hashing transfer ids. It is drawn at random for each store, so that callers cannot craft collisions."""
    covered_position: int = 0
    """The journal position below which every row's id is indexed in the runs that this manifest lists."""
    runs: tuple[IdRun, ...] = ()
    version: int = MANIFEST_VERSION


class IdRunStore:
    """Reads and writes the id index's runs and their manifest in LMDB. Any thread may read."""

    def __init__(self, environment: lmdb.Environment, state: _Database, folder: Path) -> None:
        """Open the LMDB database of the runs. `state` is the database that holds their manifest."""
        self._environment, self._state, self._folder = environment, state, folder
        self._database = environment.open_db(DATABASE, create=not self.is_readonly)
        self._prefetcher = ValuePrefetcher(environment)
        self._fixed_bytes_min: int = environment.stat()["psize"] // 2
        """LMDB may move a smaller value. The page size is that of the machine that created the store."""
        self._copies: dict[tuple[int, int], npt.NDArray[np.uint8]] = {}
        """Copies of the smaller parts, by run number and index. A part may be padded for smaller pages."""
        self.searched_bytes = 0
        """The size of the live parts that searches have used. Only the apply thread writes it."""

    @property
    def is_readonly(self) -> bool:
        """Whether the store was opened read-only, as offline tools do."""
        return bool(self._environment.flags()["readonly"])

    def has_former_format(self) -> bool:
        """Return whether the runs have a former format. An outdated current manifest may remain with them."""
        with self._environment.begin(db=self._state) as transaction:
            return any(transaction.get(key) is not None for key in FORMER_MANIFEST_KEYS)

    def read_manifest(self) -> IdRunManifest:
        """Return the stored manifest, or an empty manifest with a new seed. Raises `DerivedDataDamaged`."""
        with self._environment.begin(db=self._state) as transaction:
            sealed_manifest = transaction.get(MANIFEST_KEY)
        if sealed_manifest is None or self.has_former_format():
            return IdRunManifest(secrets.randbits(64))
        return unseal(sealed_manifest, IdRunManifest, self._folder)

    def locate_part(self, run: IdRun, part: int) -> int:
        """Return the address of a part in LMDB's memory map without reading its entries. Raises `PartDamagedError`.

        The part's buckets are read ahead in one request, because later searches would fetch them page by page. That is
        skipped in a run whose addresses cannot all be cached, because most searches of such a run come here.
        """
        bucket_bytes = 8 * (HEADER_WORDS + BUCKET_WORDS * run.buckets)
        with self._seek(run, part) as cursor:
            value = np.frombuffer(self._prefetcher.lazy_value(cursor), np.uint8)
            if len(value) < self._fixed_bytes_min:
                value = self._copies[run.number, part] = value.copy()
        if len(value) <= bucket_bytes:
            raise PartDamagedError(run, part)
        if run.parts <= CACHED_ADDRESSES_MAX:
            read_ahead(value.ctypes.data, bucket_bytes)
        return value.ctypes.data

    def read_entries(self, run: IdRun, part: int) -> Words:
        """Verify a whole part and return a copy of its live entries, shape (n, width). Raises `PartDamagedError`."""
        with self._seek(run, part) as cursor:
            self._prefetcher.prefetch(cursor)
            entries = decode_part(cursor.value(), run.salt + part, run.buckets, ENTRY_WORDS[run.family])
        if entries is None:
            raise PartDamagedError(run, part)
        return entries[count_keys_below(entries, run.first_key) :]

    def check_parts(self, bytes_max: int | None = None) -> None:
        """Verify all parts, or the newest parts up to about `bytes_max`. Raises `DerivedDataDamaged`."""
        checked_bytes = 0
        try:
            for run in sorted(self.read_manifest().runs, key=lambda run: -run.last_generation):
                for part in run.live_parts:
                    if bytes_max is not None and checked_bytes >= bytes_max:
                        return
                    checked_bytes += self.read_entries(run, part).nbytes
        except PartDamagedError as error:
            raise DerivedDataDamaged(f"{error} in {self._folder}") from error

    def report_damage(self, damage: PartDamagedError) -> EngineStopped:
        """Request a rebuild at the next startup, and return the error that must stop the replica.

        The request is not synced. If it is lost, the next read of the damaged data stops the replica again.
        """
        if not self.is_readonly:
            try:
                (self._folder / REBUILD_FILE).touch()
            except OSError as error:
                LOG.warning("could not request a rebuild of the damaged id index at the next start: %s", error)
        message = f"{damage} in {self._folder}: restart this replica, which rebuilds the id index from the journal"
        return EngineStopped(ExitCode.INDEX_DAMAGED, message)

    def require_no_reported_damage(self) -> None:
        """Raise `DerivedDataDamaged` if an earlier process or an operator requested a rebuild."""
        if exists(self._folder / REBUILD_FILE):
            raise DerivedDataDamaged(f"the id index in {self._folder} was reported as damaged before the last restart")

    def write_transaction(self) -> AbstractContextManager[lmdb.Transaction]:
        """Open an LMDB write transaction for saving runs separately from journal blocks."""
        return write_transaction(self._environment, self._folder)

    def put_manifest(self, transaction: lmdb.Transaction, manifest: IdRunManifest) -> None:
        """Write the manifest. After the commit, the index consists of exactly the listed runs."""
        transaction.put(MANIFEST_KEY, seal(manifest), db=self._state)

    def put_part(self, transaction: lmdb.Transaction, run: IdRun, part: int, value: EncodedPart) -> None:
        """Write one part of a run."""
        value = pad_part(value, self._fixed_bytes_min)
        transaction.put(KEY.pack(run.family, run.number, part), value.data.cast("B"), db=self._database)

    def delete_part(self, transaction: lmdb.Transaction, run: IdRun, part: int) -> None:
        """Delete one part of a run. No search may use the part's address any more."""
        self._copies.pop((run.number, part), None)
        transaction.delete(KEY.pack(run.family, run.number, part), db=self._database)

    def delete_all(self) -> None:
        """Delete all runs, so that the index is rebuilt from the journal when it is next opened."""
        manifest = IdRunManifest(secrets.randbits(64))
        with self.write_transaction() as transaction:
            for key in (MANIFEST_KEY, *FORMER_MANIFEST_KEYS):
                transaction.delete(key, db=self._state)
            self.delete_unlisted(transaction, manifest)
        # A second transaction lets LMDB reuse the freed pages while the rebuild holds a read transaction on the
        # journal.
        with self.write_transaction() as transaction:
            self.put_manifest(transaction, manifest)
        (self._folder / REBUILD_FILE).unlink(missing_ok=True)

    def delete_unlisted(self, transaction: lmdb.Transaction, manifest: IdRunManifest) -> None:
        """Delete the parts that the manifest does not list. The live parts of each run are skipped in one step."""
        live_parts = {(run.family, run.number): run.live_parts for run in manifest.runs}
        cursor, next_key = transaction.cursor(db=self._database), KEY.pack(0, 0, 0)
        while cursor.set_range(next_key):
            if bytes(cursor.key()) < next_key:  # Without this check, a damaged key could make the loop endless.
                raise DerivedDataDamaged(f"the segments of the id index in {self._folder} are out of order")
            family, number, part = KEY.unpack(cursor.key())
            if part in (parts := live_parts.get((family, number), range(0))):
                next_key = KEY.pack(family, number, parts.stop)
            else:
                cursor.delete()

    @contextmanager
    def _seek(self, run: IdRun, part: int) -> Iterator[lmdb.Cursor]:
        with translate_storage_errors(self._folder), self._environment.begin(buffers=True) as transaction:
            cursor = transaction.cursor(db=self._database)
            if not cursor.set_key(KEY.pack(run.family, run.number, part)):
                raise PartDamagedError(run, part)
            yield cursor
