"""Runs of entries in LMDB, and how far they reach."""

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
"""Of runs that mention what they do now, by the hash of now."""
_WIDE: Final = frozenset(one for one in Section if one.name.endswith(("SUMS", "TIMES", "MENTIONS")))
"""Sections of u64; the others are of u32."""
ALONE_BYTES_MIN: Final = 1 << 20
"""A larger section goes to the disk by itself: whoever syncs a log there waits for what was written before."""


NOT_NOTED: Final = -1

Kept: TypeAlias = dict[tuple[int, Section], npt.NDArray[Any]]
"""Large sections, by the first position of their run, where they lie in LMDB's map. They stay there
(`engine.storage.jit`), since a run's sections are written once: those that an older engine made are read only
when they were made anew. A search needs a few of their pages, and reads no others."""


class RunInfo(msgspec.Struct, frozen=True):
    """One run, as the manifest names it."""

    first_position: int
    end_position: int
    first_value_ns: int
    """The earliest and the latest value time of its movements; both 0 if it has none."""
    last_value_ns: int
    last_ns: int
    """Timestamp of its last row."""
    first_booked_ns: int = NOT_NOTED
    """As for value times, of when they are booked. Not noted by older engines, in whose runs that rises with
    positions."""
    last_booked_ns: int = NOT_NOTED
    mentions: int = 0
    """`MENTIONS_VERSION` when they were made; 0: an older engine made the run, without any."""
    first_mentioned_ns: int = 0
    """The earliest time at which a transfer that it mentions is booked."""


class Manifest(msgspec.Struct, frozen=True):
    """The runs, in order, without gaps from position 0 on."""

    runs: tuple[RunInfo, ...] = ()
    log_index: int = 0
    """Of the last block in them."""
    hash: bytes = GENESIS_HASH
    """Of that block: runs that were made of another journal are dropped."""
    version: int = MANIFEST_VERSION

    @property
    def end_position(self) -> int:
        """The first position that is in no run."""
        return self.runs[-1].end_position if self.runs else 0


def noted(runs: tuple[RunInfo, ...]) -> tuple[RunInfo, ...]:
    """Return runs, in order, with bounds of their booked times where those are not noted."""
    found: list[RunInfo] = []
    for run in runs:
        first_ns, last_ns = run.first_booked_ns, run.last_booked_ns
        if first_ns == NOT_NOTED:
            first_ns, last_ns = found[-1].last_ns if found else 0, run.last_ns
        found.append(msgspec.structs.replace(run, first_booked_ns=first_ns, last_booked_ns=last_ns))
    return tuple(found)


class ViewStore:
    """The views' environment. Written by one thread, read by any."""

    def __init__(self, folder: Path, *, map_bytes_max: int, readonly: bool = False) -> None:
        """Open or create it; an offline tool opens it read-only. Raises `EngineStopped`."""
        self._folder = folder
        self._environment = open_environment(folder, map_bytes_max=map_bytes_max, readonly=readonly)
        self._ahead = ValuesAhead(self._environment)
        self._kept: Kept = {}
        self.is_damaged = False
        """Whether a write met pages that cannot be read."""
        with explained(folder):
            self._runs = self._environment.open_db(DATABASE, create=not readonly)
            self._state = self._environment.open_db(STATE, create=not readonly)

    def close(self) -> None:
        """Close the environment, once nobody reads."""
        self._kept.clear()
        self._environment.close()

    def manifest(self) -> Manifest:
        """Return the manifest as last committed."""
        with self._environment.begin(db=self._state) as transaction:
            found = transaction.get(MANIFEST_KEY)
        return Manifest() if found is None else unseal(found, Manifest, self._folder)

    def manifest_for(self, journal: Journal) -> Manifest:
        """Return the manifest if its runs were made of this journal; else drop them all."""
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
        """Write sections of the last run of `manifest`, or of another one, and let them count. Between two transactions
        it may `rest`. What a write that was interrupted left of them counts for nothing, and is written again. Raises
        `EngineStopped`."""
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
        """Read runs within one block; what it gave is void behind it."""
        with self._environment.begin(db=self._runs, buffers=True) as transaction:
            yield RunReader(transaction, self._ahead, self._kept)


class RunReader:
    """Maps sections within one read transaction."""

    def __init__(self, transaction: lmdb.Transaction, ahead: ValuesAhead, kept: Kept) -> None:
        """Read in `transaction`, of the database of runs. `kept`: what was mapped before."""
        self._transaction, self._ahead, self._kept = transaction, ahead, kept

    def sections(self, run: RunInfo) -> Sections:
        """Map a run's sections, read-only, each when it is first asked for."""
        return _Mapped(self._transaction.cursor(), self._ahead, run.first_position, self._kept)


class _Mapped(dict[Section, npt.NDArray[Any]]):
    def __init__(self, cursor: lmdb.Cursor, ahead: ValuesAhead, first_position: int, kept: Kept) -> None:
        super().__init__()
        self._cursor, self._ahead, self._first_position, self._kept = cursor, ahead, first_position, kept

    def __missing__(self, section: Section) -> npt.NDArray[Any]:
        kept = self._first_position, section
        words = self._kept.get(kept)
        if words is None:
            is_there = self._cursor.set_key(_key(self._first_position, section))
            found = self._ahead.value(self._cursor) if is_there else b""
            kind = np.uint64 if section in _WIDE else np.uint32
            if len(found) <= COPIED_BYTES_MAX:  # it may lie at any even address
                words = np.frombuffer(bytes(found), kind)
            else:
                words = self._kept[kept] = np.frombuffer(found, kind)
        self[section] = words
        return words


def open_views(folder: Path, journal: Journal, map_bytes_max: int) -> tuple[ViewStore, Manifest]:
    """Open or create the views of a journal. What is damaged is dropped: all of it can be made again. Raises
    `EngineStopped`."""
    try:
        return _opened(folder, journal, map_bytes_max)
    except EngineStopped as stopped:
        if stopped.code is not ExitCode.DATA_DAMAGED:
            raise
        LOG.warning("%s is damaged (%s): its read models are made anew from the journal", folder, stopped.__cause__)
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
    """Delete the views in a folder that nobody has open."""
    for name in (DATA_FILE, LOCK_FILE):
        (folder / name).unlink(missing_ok=True)


def _key(first_position: int, section: Section) -> bytes:
    return first_position.to_bytes(8, "big") + section.to_bytes(1, "big")
