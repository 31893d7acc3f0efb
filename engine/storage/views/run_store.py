"""Stores the views' runs in their own LMDB environment, with the manifest that lists them."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeAlias

import lmdb
import msgspec
import numpy as np
import numpy.typing as npt

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import DATA_FILE, LOCK_FILE, explained, open_environment, seal, unseal, writing
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.block import GENESIS_HASH
from engine.storage.journal.journal import Journal
from engine.storage.read_ahead import ValuesAhead
from engine.storage.views.run import Section, Sections

LOG: Final = logging.getLogger(__name__)

DATABASE: Final = b"entries"
STATE: Final = b"state"
MANIFEST_KEY: Final = b"manifest"
MANIFEST_VERSION: Final = 1
MENTIONS_VERSION: Final = 2
"""Current version of a run's search index, which fixes the indexed fields and the hash. Older indexes are rebuilt."""
_WIDE: Final = frozenset(section for section in Section if section.name.endswith(("SUMS", "TIMES", "MENTIONS")))
"""The sections whose elements are u64. All others are u32."""
ALONE_BYTES_MIN: Final = 1 << 20
"""A section larger than this is written in its own transaction, because a sync of the Raft log on the same disk waits
for earlier writes.
"""


NOT_NOTED: Final = -1

Kept: TypeAlias = dict[tuple[int, Section], npt.NDArray[Any]]
"""Cache of large sections in LMDB's memory map, keyed by their run's first position and the section.

The addresses stay valid (`engine.storage.jit`), because a section is written once. An outdated search index is not read
until it has been rebuilt. A search touches only the few pages that it needs.
"""


class RunInfo(msgspec.Struct, frozen=True):
    """The manifest's description of one view run."""

    first_position: int
    end_position: int
    first_value_ns: int
    """The earliest value time of the run's movements. It and `last_value_ns` are 0 if there are no movements."""
    last_value_ns: int
    last_ns: int
    """The timestamp of the run's last row."""
    first_booked_ns: int = NOT_NOTED
    """The earliest booking time of the run's movements.

    It is `NOT_RECORDED` in runs from old releases, where booking times increase with positions.
    """
    last_booked_ns: int = NOT_NOTED
    mentions: int = 0
    """The version of the run's search index, or 0 if an old release wrote the run without one."""
    first_mentioned_ns: int = 0
    """The earliest booking time of any transfer in the run's search index."""


class Manifest(msgspec.Struct, frozen=True):
    """The stored list of view runs, which cover the journal in order and without gaps from position 0."""

    runs: tuple[RunInfo, ...] = ()
    log_index: int = 0
    """The log index of the last block that the runs cover."""
    hash: bytes = GENESIS_HASH
    """The hash of the last block that the runs cover. Runs that were built from another journal are dropped."""
    version: int = MANIFEST_VERSION

    @property
    def end_position(self) -> int:
        """The first journal position that no run covers."""
        return self.runs[-1].end_position if self.runs else 0


def noted(runs: tuple[RunInfo, ...]) -> tuple[RunInfo, ...]:
    """Return the runs with their booking time bounds filled in where an old release did not record them."""
    completed: list[RunInfo] = []
    for run in runs:
        first_ns, last_ns = run.first_booked_ns, run.last_booked_ns
        if first_ns == NOT_NOTED:
            first_ns, last_ns = completed[-1].last_ns if completed else 0, run.last_ns
        completed.append(msgspec.structs.replace(run, first_booked_ns=first_ns, last_booked_ns=last_ns))
    return tuple(completed)


class ViewStore:
    """The LMDB environment of the views. One thread writes, and any thread may read."""

    def __init__(self, folder: Path, *, map_bytes_max: int, readonly: bool = False) -> None:
        """Open or create the environment in `folder`. Offline tools pass `readonly`. Raises `EngineStopped`."""
        self._folder = folder
        self._environment = open_environment(folder, map_bytes_max=map_bytes_max, readonly=readonly)
        self._ahead = ValuesAhead(self._environment)
        self._kept: Kept = {}
        self.is_damaged = False
        """Whether a write failed because of damaged pages."""
        with explained(folder):
            self._runs = self._environment.open_db(DATABASE, create=not readonly)
            self._state = self._environment.open_db(STATE, create=not readonly)

    def close(self) -> None:
        """Close the environment. No thread may still be reading."""
        self._kept.clear()
        self._environment.close()

    def manifest(self) -> Manifest:
        """Return the last committed manifest, or an empty one."""
        with self._environment.begin(db=self._state) as transaction:
            sealed = transaction.get(MANIFEST_KEY)
        return Manifest() if sealed is None else unseal(sealed, Manifest, self._folder)

    def manifest_for(self, journal: Journal) -> Manifest:
        """Return the manifest if its runs were built from this journal.

        Otherwise delete all runs and return an empty manifest.
        """
        manifest = self.manifest()
        if not manifest.runs:
            return manifest
        block = journal.block_of(manifest.log_index)
        if block is not None and (block.header.hash, block.header.end_position) == (
            manifest.hash,
            manifest.end_position,
        ):
            return manifest
        with writing(self._environment, self._folder) as transaction:
            transaction.drop(self._runs, delete=False)
            transaction.delete(MANIFEST_KEY, db=self._state)
        return Manifest()

    def add(
        self, manifest: Manifest, sections: Sections, number: int = -1, rest: Callable[[], None] = lambda: None
    ) -> None:
        """Write the sections of the run at `run_index` in `manifest`, by default the last, and then write the manifest.

        `pause` is called between transactions. Sections from an interrupted write are ignored and later overwritten.
        Raises `EngineStopped`.
        """
        try:
            self._add(manifest, sections, manifest.runs[number].first_position, rest)
        except EngineStopped as stopped:
            self.is_damaged |= stopped.code is ExitCode.DATA_DAMAGED
            raise

    def _add(self, manifest: Manifest, sections: Sections, first: int, rest: Callable[[], None]) -> None:
        large = {section: words for section, words in sections.items() if words.nbytes > ALONE_BYTES_MIN}
        for section, words in large.items():
            with writing(self._environment, self._folder) as transaction:
                self._put(transaction, first, section, words)
            rest()
        with writing(self._environment, self._folder) as transaction:
            for section in sections.keys() - large.keys():
                self._put(transaction, first, section, sections[section])
            transaction.put(MANIFEST_KEY, seal(manifest), db=self._state)

    def _put(self, transaction: lmdb.Transaction, first: int, section: Section, words: npt.NDArray[Any]) -> None:
        transaction.put(_key(first, section), words.data.cast("B") if len(words) else b"", db=self._runs)

    @contextmanager
    def reading(self) -> Iterator["RunReader"]:
        """Open a read transaction on the runs. The arrays that it returns are valid only inside the `with` block."""
        with self._environment.begin(db=self._runs, buffers=True) as transaction:
            yield RunReader(transaction, self._ahead, self._kept)


class RunReader:
    """Reads the sections of view runs within one read transaction."""

    def __init__(self, transaction: lmdb.Transaction, ahead: ValuesAhead, kept: Kept) -> None:
        """Read from `transaction`, which is on the runs database.

        `cache` holds the large sections that were mapped earlier.
        """
        self._transaction, self._ahead, self._kept = transaction, ahead, kept

    def sections(self, run: RunInfo) -> Sections:
        """Return a run's read-only sections. Each is mapped when it is first accessed."""
        return _Mapped(self._transaction.cursor(), self._ahead, run.first_position, self._kept)


class _Mapped(dict[Section, npt.NDArray[Any]]):
    """A dictionary of one run's sections that loads each section on first access."""

    def __init__(self, cursor: lmdb.Cursor, ahead: ValuesAhead, first_position: int, kept: Kept) -> None:
        super().__init__()
        self._cursor, self._ahead, self._first_position, self._kept = cursor, ahead, first_position, kept

    def __missing__(self, section: Section) -> npt.NDArray[Any]:
        cache_key = self._first_position, section
        words = self._kept.get(cache_key)
        if words is None:
            exists = self._cursor.set_key(_key(self._first_position, section))
            value = self._ahead.value(self._cursor) if exists else b""
            dtype = np.uint64 if section in _WIDE else np.uint32
            if len(value) <= COPIED_BYTES_MAX:  # Copy a small value, because it may move and may be unaligned.
                words = np.frombuffer(bytes(value), dtype)
            else:
                words = self._kept[cache_key] = np.frombuffer(value, dtype)
        self[section] = words
        return words


def open_views(folder: Path, journal: Journal, map_bytes_max: int) -> tuple[ViewStore, Manifest]:
    """Open or create the views of a journal.

    Damaged views are deleted, because they can be rebuilt. Raises `EngineStopped`.
    """
    try:
        return _opened(folder, journal, map_bytes_max)
    except EngineStopped as stopped:
        if stopped.code is not ExitCode.DATA_DAMAGED:
            raise
        LOG.warning("%s is damaged (%s): its read models are rebuilt from the journal", folder, stopped.__cause__)
    discard(folder)
    return _opened(folder, journal, map_bytes_max)


def _opened(folder: Path, journal: Journal, map_bytes_max: int) -> tuple[ViewStore, Manifest]:
    store = ViewStore(folder, map_bytes_max=map_bytes_max)
    try:
        return store, store.manifest_for(journal)
    except BaseException:
        store.close()
        raise


def discard(folder: Path) -> None:
    """Delete the views' files. No process may have them open."""
    for name in (DATA_FILE, LOCK_FILE):
        (folder / name).unlink(missing_ok=True)


def _key(first_position: int, section: Section) -> bytes:
    return first_position.to_bytes(8, "big") + section.to_bytes(1, "big")
