"""The store of one replica: one LMDB environment, and what it holds.

==============  =======================================================================================================
database        contents
==============  =======================================================================================================
`journal`       blocks, the truth (`journal.py`)
`runs`          parts of the sorted runs of the idempotency index (`ids/run_store.py`)
`texts`         what references stand for (`texts.py`)
`beside`        what stands beside accounts: names (`beside.py`)
`checkpoint`    chunks of the account table, open reservations (`checkpoint.py`)
`state`         head, manifest of the runs, manifest of the checkpoint
==============  =======================================================================================================
"""

import mmap
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import lmdb
import numpy as np
import numpy.typing as npt

from engine.core.records import Words
from engine.core.settings import Settings
from engine.exit_codes import ExitCode, require
from engine.storage.account_metadata import StoredBeside
from engine.storage.environment import disk_bytes_free, explained, open_environment, writing
from engine.storage.ids.run_store import RunStore
from engine.storage.journal.journal import Begun, Head, Journal, read_begun, read_head, write_begun
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.texts import StoredTexts
from engine.storage.read_ahead import advise, mapped_at

# Which pages of a data file count as this process's memory.
#
# LMDB reads through a map. A page that was read once stays with the process until the system wants it back, so a
# replica whose index is searched and merged seems to grow by all that was ever read. Pages that are given back stay in
# the system's cache, and come back when they are touched; any thread may be reading meanwhile.

RESIDENT_BYTES_MAX: Final = 256 << 20
_COUNTS: Final = Path("/proc/self/statm")
_SHARED: Final = 2
"""Place of the count of all resident pages of files among `_COUNTS`."""


class ResidentPages:
    """The pages of one environment's data file, kept below a bound where the system can tell and take them back."""

    def __init__(self, folder: Path, bytes_max: int = RESIDENT_BYTES_MAX) -> None:
        """Begin with whatever was read so far."""
        self._folder, self._bytes_max = folder, bytes_max
        self._others_bytes = 0
        """Of other files: what was left when these pages were given back."""

    def bound(self) -> None:
        """Give all back if there are too many: cheap enough for every save."""
        if _resident_bytes() - self._others_bytes > self._bytes_max:
            self.give_back()

    def give_back(self) -> None:
        """Give all back."""
        first, end = mapped_at(self._folder)
        if end:
            advise(first, end - first, mmap.MADV_DONTNEED)
        self._others_bytes = _resident_bytes()


def _resident_bytes() -> int:
    """Return the resident pages of all files in this process, in bytes; 0 where the system does not tell."""
    try:
        return int(_COUNTS.read_text().split()[_SHARED]) * mmap.PAGESIZE
    except OSError:
        return 0


MAP_BYTES_MAX: Final = 64 << 30
"""Address space, not disk."""
MAP_BYTES_SPARE: Final = 256 << 20
"""A store refuses writes early while this much of its map is left: what is logged must still be saved, merges and
checkpoints too. A sixteenth of a smaller map."""
DISK_BYTES_SPARE: Final = 256 << 20
_SPARE_SHARE: Final = 16
STATE: Final = b"state"


class Role(NamedTuple):
    """Whose book a store has."""

    group: int
    becomes: tuple[int, ...] = ()
    """The new group that has a copy of that book until its cut, behind those that the copied one becomes itself."""


class Space(NamedTuple):
    """What room there is."""

    map_bytes_used: int
    map_bytes_max: int
    disk_bytes_free: int
    nearly_full: str | None
    """Why writes should be refused, one sentence; None if there is room."""


class Store:
    """An open store. Its methods may be called on any thread; writes belong to one."""

    def __init__(
        self,
        folder: Path,
        *,
        map_bytes_max: int = MAP_BYTES_MAX,
        resident_bytes_max: int = RESIDENT_BYTES_MAX,
        readonly: bool = False,
    ) -> None:
        """Open or create it; an offline tool opens it read-only. Raises `EngineStopped`."""
        require(not readonly or folder.is_dir(), ExitCode.DATA_MISSING, f"there is no store {folder}: check the path")
        self.folder = folder
        self.map_bytes_max = map_bytes_max
        self.environment = open_environment(folder, map_bytes_max=map_bytes_max, readonly=readonly, reads_ahead=False)
        self.resident = ResidentPages(folder, resident_bytes_max)
        self._map_bytes_spare = min(MAP_BYTES_SPARE, map_bytes_max // _SPARE_SHARE)
        self._page_bytes = self.environment.stat()["psize"]
        self._closing, self._is_closed, self._map_bytes_known = threading.Lock(), False, 0
        with explained(folder):
            self.state = self.environment.open_db(STATE, create=not readonly)
            self.journal = Journal(self.environment, folder)
            self.texts = StoredTexts(self.environment, folder)
            self.beside = StoredBeside(self.environment, folder)
            self.runs = RunStore(self.environment, self.state, folder)

    def head(self) -> Head:
        """Return the head as last saved."""
        with self.environment.begin() as transaction:
            return read_head(transaction, self.state)

    def role_in(self, settings: Settings | None, group: int) -> Role:
        """Return whose book `group` has in this store while these settings hold; None: before all."""
        begun = self.begun()
        path = (group,) if begun is None else begun.path
        done = 0 if settings is None else sum(cut.group in path for cut in settings.cuts)
        return Role(path[done], path[done + 1 :])

    def begun(self) -> Begun | None:
        """Return how a new group's store began; None: with its own journal."""
        with self.environment.begin() as transaction:
            return read_begun(transaction, self.state)

    def begin_as(self, begun: Begun) -> None:
        """Take another group's journal for the beginning of this store's, which is empty."""
        with writing(self.environment, self.folder) as transaction:
            write_begun(transaction, self.state, begun)

    def rows_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return journal rows, shape (m, 16), in the order asked, as searches know them (`StoredTexts.as_found`)."""
        return self.texts.as_found(self.journal.rows_at(positions))

    def append(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Append blocks in order, with what they bring beside their rows, within the caller's transaction."""
        self.journal.append(transaction, blocks)
        self.texts.save(transaction, blocks)
        self.beside.save(transaction, blocks)

    def sweep(self) -> None:
        """Delete what a process that ended left half-written and nothing refers to."""
        with writing(self.environment, self.folder) as transaction:
            self.runs.sweep(transaction, self.runs.manifest())

    def space(self, disk_bytes_spare: int = DISK_BYTES_SPARE) -> Space:
        """Tell what room is left, so that writes are refused while what is logged can still be saved.

        Pages that LMDB will use again count as used: this errs on the safe side. A store that was closed meanwhile, as
        a snapshot takes its place, has the room that it had.
        """
        used, free = self._map_bytes_used(), disk_bytes_free(self.folder)
        return Space(used, self.map_bytes_max, free, self._shortage(used, free, disk_bytes_spare))

    @property
    def is_map_short(self) -> bool:
        """Whether the rest of the map is kept for what is logged: nothing that may wait is written any more."""
        return self.map_bytes_max - self._map_bytes_used() < self._map_bytes_spare

    def close(self) -> None:
        """Close the environment; nothing read from it may be used any more."""
        with self._closing:
            self._is_closed = True
        self.environment.close()  # it waits for who copies it

    def __enter__(self) -> "Store":
        """Open already; to be closed behind the block."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close."""
        self.close()

    def _map_bytes_used(self) -> int:
        with self._closing:
            if not self._is_closed:
                self._map_bytes_known = (self.environment.info()["last_pgno"] + 1) * self._page_bytes
            return self._map_bytes_known

    def _shortage(self, used: int, free: int, disk_bytes_spare: int) -> str | None:
        if self.map_bytes_max - used < self._map_bytes_spare:
            return f"the map of {self.folder} is nearly full: raise `store_map_bytes_max` and restart"
        if free < disk_bytes_spare:
            return f"the disk of {self.folder} is nearly full: free some space"
        return None
