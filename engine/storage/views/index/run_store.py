"""Stores the statement and search indexes in their own LMDB environment, as immutable runs listed in a manifest."""

import logging
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import lmdb
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.environment import (
    DATA_FILE,
    LOCK_FILE,
    CopyEnvironment,
    open_environment,
    seal,
    translate_storage_errors,
    unseal,
    write_transaction,
)
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.journal import Journal
from engine.storage.read_ahead import ValuePrefetcher
from engine.storage.views.index.cold_runs import EMPTY_SLICE, LOCAL_SECTIONS, SECTION_DTYPES, ColdRun, unpack_slice
from engine.storage.views.index.entry_loops import U32Array, U64Array
from engine.storage.views.index.run import RunSection, RunSections
from engine.storage.views.index.run_list import RunPage, RunPageInfo, ViewRunInfo, ViewsManifest, page_out

LOG: Final = logging.getLogger(__name__)

DATABASE: Final = b"entries"
STATE_DATABASE: Final = b"state"
MANIFEST_KEY: Final = b"manifest"
_COLD_RUN_SECTION: Final = 0
"""The number that takes the place of a `RunSection` in the key of a `ColdRun`."""
_UPDATES_SECTION: Final = 255
"""The number that takes the place of a `RunSection` in the key of a run's account updates, which never become cold."""
OWN_TRANSACTION_BYTES_MIN: Final = 1 << 20
"""An array of the statement index that is larger than this is written in its own LMDB transaction.

Transactions are kept small because a sync of the Raft log on the same disk waits for earlier writes.
"""


_PAGE_PREFIX: Final = b"\xfe"
"""The first byte of the keys of the run list's pages. They share the runs' database, so that they are dropped too."""
_TOTALS_PREFIX: Final = b"\xff"
"""The first byte of the keys of carried totals (`carried_totals`), which sort after the keys of all runs."""
CACHED_SECTIONS_MAX: Final = 1 << 14
CACHED_PAGES_MAX: Final = 64
CACHED_RUNS_MAX: Final = 64
"""Number of runs whose `RunLists` are cached. Only their small arrays take memory."""

SectionCache: TypeAlias = dict[tuple[int, RunSection], npt.NDArray[Any]]
"""Cache of the statement index's large memory-mapped arrays, keyed by their run's first position and `RunSection`.

The addresses stay valid (`engine.storage.jit`), because each array is written once. The addresses of arrays that have
moved to cold storage are not used again, because a later transaction finds the run's `ColdRun` first. A search touches
only the few pages that it needs.
"""


class RunLists(NamedTuple):
    """The arrays of a run that list accounts' transfers in booking order. Each is named after its `RunSection`."""

    accounts: U32Array
    starts: U32Array
    entries: U32Array
    booked_accounts: U32Array
    booked_starts: U32Array
    booked_entries: U32Array
    booked_times: U64Array
    booked_range_starts: U32Array
    booked_range_times: U64Array
    mentions: U64Array
    mention_times: U64Array


class ViewStore:
    """The LMDB environment that stores the statement and search indexes. Any thread may read or move a run."""

    def __init__(
        self, folder: Path, *, map_bytes_max: int, readonly: bool = False, cold_storage: ColdStorage | None = None
    ) -> None:
        """Open or create the environment in `folder`. Offline tools pass `readonly`. Raises `EngineStopped`."""
        self._folder, self._cold_storage = folder, cold_storage
        self._environment = open_environment(folder, map_bytes_max=map_bytes_max, readonly=readonly)
        self._prefetcher = ValuePrefetcher(self._environment)
        self._section_cache: SectionCache = {}
        self._list_cache: dict[int, RunLists] = {}
        self.is_damaged = False
        """Whether a write to the statement index's LMDB file failed because of damage, or a `RunPage` is damaged."""
        self.read_page = lru_cache(CACHED_PAGES_MAX)(self._read_page)
        """Returns a page of the run list through a cache. Raises `EngineStopped`."""
        with translate_storage_errors(folder):
            self._runs = self._environment.open_db(DATABASE, create=not readonly)
            self._state = self._environment.open_db(STATE_DATABASE, create=not readonly)

    def close(self) -> None:
        """Close the environment. No thread may still be reading."""
        self._section_cache.clear()
        self._list_cache.clear()
        self.read_page.cache_clear()
        self._environment.close()

    def read_manifest(self) -> ViewsManifest:
        """Return the last committed list of the statement index's runs, or an empty list if none was stored."""
        with self._environment.begin(db=self._state) as transaction:
            sealed_manifest = transaction.get(MANIFEST_KEY)
        return ViewsManifest() if sealed_manifest is None else unseal(sealed_manifest, ViewsManifest, self._folder)

    def _read_page(self, info: RunPageInfo) -> RunPage:
        with (
            self._record_damage(),
            translate_storage_errors(self._folder),
            self._environment.begin(db=self._runs) as transaction,
        ):
            return unseal(transaction.get(_page_key(info)) or b"", RunPage, self._folder)

    @contextmanager
    def _record_damage(self) -> Iterator[None]:
        try:
            yield
        except EngineStopped as error:
            if error.code is ExitCode.DATA_DAMAGED:
                self.is_damaged = True
            raise

    def load_manifest_for(self, journal: Journal) -> ViewsManifest:
        """Return the list of the statement index's stored runs if they were built from this journal.

        Otherwise delete all runs and return an empty manifest.
        """
        manifest = self.read_manifest()
        if not manifest.runs:
            return manifest
        try:
            block = journal.block_for_log_index(manifest.log_index)
        except ColdStorageFailed:  # The runs lag behind the hot journal, and the replica must start without them.
            block = None
        expected_end = manifest.block_hash, manifest.end_position
        if block is not None and (block.header.hash, block.header.end_position) == expected_end:
            return manifest
        with write_transaction(self._environment, self._folder) as transaction:
            transaction.drop(self._runs, delete=False)
            transaction.delete(MANIFEST_KEY, db=self._state)
        return ViewsManifest()

    def write_run(
        self, manifest: ViewsManifest, sections: RunSections, pause: Callable[[], None] = lambda: None
    ) -> ViewsManifest:
        """Write the arrays of a manifest's last run, and then the manifest. Return the manifest after `page_out`.

        `pause` is called between transactions. Arrays from an interrupted write are ignored and later overwritten.
        Raises `EngineStopped`.
        """
        first_position = manifest.runs[-1].first_position
        manifest, new_pages = page_out(manifest)
        large_sections = {
            section: words for section, words in sections.items() if words.nbytes > OWN_TRANSACTION_BYTES_MIN
        }
        for section, words in large_sections.items():
            with self._record_damage(), write_transaction(self._environment, self._folder) as transaction:
                self._put(transaction, first_position, section, words)
            pause()
        with self._record_damage(), write_transaction(self._environment, self._folder) as transaction:
            for section in sections.keys() - large_sections.keys():
                self._put(transaction, first_position, section, sections[section])
            for info, page in new_pages.items():
                transaction.put(_page_key(info), seal(page), db=self._runs)
            transaction.put(MANIFEST_KEY, seal(manifest), db=self._state)
        return manifest

    def write_account_updates(self, run: ViewRunInfo, words: Words) -> None:
        """Store a run's array of account updates (`account_updates`). Raises `EngineStopped`."""
        with self._record_damage(), write_transaction(self._environment, self._folder) as transaction:
            transaction.put(_section_key(run.first_position, _UPDATES_SECTION), words.tobytes(), db=self._runs)

    def write_totals(self, position: int, totals: Words, replaced_position: int) -> None:
        """Store the carried totals at `position`, and delete those at `replaced_position`. Raises `EngineStopped`."""
        with write_transaction(self._environment, self._folder) as transaction:
            transaction.delete(_totals_key(replaced_position), db=self._runs)
            transaction.put(_totals_key(position), totals.reshape(-1).view(np.uint8).data, db=self._runs)

    def write_cold_run(self, first_position: int, cold_run: ColdRun) -> None:
        """Replace a run's entries with their description, after their object was read back. Raises `EngineStopped`."""
        with write_transaction(self._environment, self._folder) as transaction:
            for section in set(RunSection) - LOCAL_SECTIONS:
                transaction.delete(_section_key(first_position, section), db=self._runs)
            transaction.put(_section_key(first_position, _COLD_RUN_SECTION), seal(cold_run), db=self._runs)

    def _put(
        self, transaction: lmdb.Transaction, first_position: int, section: RunSection, words: npt.NDArray[Any]
    ) -> None:
        transaction.put(
            _section_key(first_position, section), words.data.cast("B") if len(words) else b"", db=self._runs
        )

    @contextmanager
    def open_copy(self) -> Iterator[CopyEnvironment]:
        """Yield a function that copies the indexes as they are stored now. Call it only inside the `with` block."""
        with self._environment.begin() as transaction:
            yield partial(self._environment.copyfd, compact=True, txn=transaction)

    @contextmanager
    def open_reader(self) -> Iterator[ViewRunReader]:
        """Open an LMDB read transaction on the statement index. Its arrays are valid only inside the `with` block."""
        with self._environment.begin(db=self._runs, buffers=True) as transaction:
            yield ViewRunReader(
                transaction, self._prefetcher, self._section_cache, self._list_cache, self._folder, self._cold_storage
            )


class ViewRunReader:
    """Reads the arrays of the statement index's stored runs within one LMDB read transaction."""

    def __init__(
        self,
        transaction: lmdb.Transaction,
        prefetcher: ValuePrefetcher,
        cache: SectionCache,
        list_cache: dict[int, RunLists],
        folder: Path,
        cold_storage: ColdStorage | None,
    ) -> None:
        """Read from an LMDB `transaction` on the statement index. `cache` holds the large arrays mapped earlier."""
        self._transaction, self._prefetcher, self._section_cache = transaction, prefetcher, cache
        self._list_cache, self._folder, self._cold_storage = list_cache, folder, cold_storage

    def read_lists(self, run: ViewRunInfo) -> RunLists:
        """Return the lists of a run that is not cold."""
        lists = self._list_cache.get(run.first_position)
        if lists is None:
            if len(self._list_cache) >= CACHED_RUNS_MAX:
                self._list_cache.clear()
            sections = self.sections(run)
            lists = RunLists._make(sections[RunSection[name.upper()]] for name in RunLists._fields)
            self._list_cache[run.first_position] = lists
        return lists

    def sections(self, run: ViewRunInfo) -> RunSections:
        """Return the read-only arrays of one statement index run. Each is loaded when it is first accessed.

        If the run is cold, only its `LOCAL_SECTIONS` may be accessed.
        """
        return _LazySections(self._transaction.cursor(), self._prefetcher, run.first_position, self._section_cache)

    def read_account_sections(self, run: ViewRunInfo, account: int, from_ns: int = 0) -> RunSections:
        """Return a run's arrays with at least one account's entries, hot or cold. Raises `ColdStorageFailed`.

        The entries may be omitted if all of their booking and value times precede `from_ns`. One transfer with a
        future value date therefore does not make the current statements of other accounts fetch its run.
        """
        sections = self.sections(run)
        if self._cold_storage is None or not self.is_cold(run):
            return sections
        accounts = sections[RunSection.VALUE_ACCOUNTS if run.last_booked_ns < from_ns else RunSection.ACCOUNTS]
        index = int(accounts.searchsorted(np.uint32(account)))
        if index == len(accounts) or accounts[index] != account:
            sections.update(EMPTY_SLICE)
            return sections
        cold_run = self.read_cold_run(run)
        (frame,) = self._cold_storage.fetch([cold_run.chunks[bisect_right(cold_run.first_accounts, account) - 1]])
        sections.update(unpack_slice(frame))
        return sections

    def read_account_updates(self, run: ViewRunInfo) -> Words:
        """Return a run's array of account updates, or an empty array if it is missing."""
        return np.frombuffer(self._transaction.get(_section_key(run.first_position, _UPDATES_SECTION), b""), np.uint64)

    def is_cold(self, run: ViewRunInfo) -> bool:
        """Return whether a run's entries have moved to cold storage. Runs move in journal order."""
        return self._transaction.cursor().set_key(_section_key(run.first_position, _COLD_RUN_SECTION))

    def read_cold_run(self, run: ViewRunInfo) -> ColdRun:
        """Return the description of a cold run's slices. Raises `DerivedDataDamaged`."""
        sealed = self._transaction.get(_section_key(run.first_position, _COLD_RUN_SECTION))
        return unseal(bytes(sealed or b""), ColdRun, self._folder)

    def find_totals_around(self, position: int) -> tuple[int, int]:
        """Return the positions of the last carried totals up to `position` and of the next ones. 0 means none."""
        cursor = self._transaction.cursor()
        later = int.from_bytes(cursor.key()[1:], "big") if cursor.set_range(_totals_key(position + 1)) else 0
        has_earlier = (cursor.prev() if later else cursor.last()) and cursor.key()[:1] == _TOTALS_PREFIX
        return int.from_bytes(cursor.key()[1:], "big") if has_earlier else 0, later

    def read_totals(self, position: int) -> Words:
        """Return the carried totals at `position`, shape (accounts, 4). Later accounts had no entries by then."""
        cursor = self._transaction.cursor()
        value = self._prefetcher.lazy_value(cursor) if cursor.set_key(_totals_key(position)) else b""
        return np.frombuffer(value, np.uint64).reshape(-1, 4)


class _LazySections(dict[RunSection, npt.NDArray[Any]]):
    """A dictionary of one statement index run's arrays that loads each array from LMDB on first access."""

    def __init__(
        self, cursor: lmdb.Cursor, prefetcher: ValuePrefetcher, first_position: int, cache: SectionCache
    ) -> None:
        super().__init__()
        self._cursor, self._prefetcher, self._first_position, self._section_cache = (
            cursor,
            prefetcher,
            first_position,
            cache,
        )

    def __missing__(self, section: RunSection) -> npt.NDArray[Any]:
        cache_key = self._first_position, section
        words = self._section_cache.get(cache_key)
        if words is None:
            exists = self._cursor.set_key(_section_key(self._first_position, section))
            value = self._prefetcher.lazy_value(self._cursor) if exists else b""
            dtype = SECTION_DTYPES[section]
            if len(value) <= COPIED_BYTES_MAX:  # Copy a small value, because it may move and may be unaligned.
                words = np.frombuffer(bytes(value), dtype)
            else:
                if len(self._section_cache) >= CACHED_SECTIONS_MAX:
                    self._section_cache.clear()
                words = self._section_cache[cache_key] = np.frombuffer(value, dtype)
        self[section] = words
        return words


def open_views(folder: Path, journal: Journal, map_bytes_max: int) -> tuple[ViewStore, ViewsManifest]:
    """Open or create the statement and search indexes of a journal.

    Damaged indexes are deleted, because they can be rebuilt. Raises `EngineStopped`.
    """
    try:
        return _open_and_validate(folder, journal, map_bytes_max)
    except EngineStopped as error:
        if error.code is not ExitCode.DATA_DAMAGED:
            raise
        cause = error.__cause__ or "its pages fail their check"
        LOG.warning("%s is damaged (%s): its read models are rebuilt from the journal", folder, cause)
    delete_views(folder)
    return _open_and_validate(folder, journal, map_bytes_max)


def _open_and_validate(folder: Path, journal: Journal, map_bytes_max: int) -> tuple[ViewStore, ViewsManifest]:
    store = ViewStore(folder, map_bytes_max=map_bytes_max, cold_storage=journal.cold_storage)
    try:
        return store, store.load_manifest_for(journal)
    except BaseException:
        store.close()
        raise


def delete_views(folder: Path) -> None:
    """Delete the LMDB files of the statement and search indexes. No process may have them open."""
    for name in (DATA_FILE, LOCK_FILE):
        (folder / name).unlink(missing_ok=True)


def _section_key(first_position: int, section: int) -> bytes:
    return first_position.to_bytes(8, "big") + section.to_bytes(1, "big")


def _page_key(info: RunPageInfo) -> bytes:
    return _PAGE_PREFIX + info.end_index.to_bytes(8, "big") + info.run_count.to_bytes(8, "big")


def _totals_key(position: int) -> bytes:
    return _TOTALS_PREFIX + position.to_bytes(8, "big")
