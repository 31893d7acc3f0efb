"""Sums by account code, day of booking and date: kept in a file, so that no question reads the journal of years again.

Closed days never change. So what the journal has until the last one is added up once by each replica, and every later
question reads only what came since.
"""

import logging
import threading
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS
from engine.core.ledger_state import Book
from engine.core.records import CREDIT, DEBIT, TIMESTAMP, AccountFlag
from engine.exit_codes import EngineStopped
from engine.formatting import EARLY_DAYS
from engine.storage.environment import seal, unseal
from engine.storage.files import write_durably
from engine.storage.jit import HALF, SHIFT_16, SHIFT_32
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.sums.day_totals import Gathering
from engine.storage.sums.entry_sums import SUM_WORDS, Calendar, Entries, Weighing
from engine.storage.views.tail import Movements

# What is added up out of a journal and kept in a file, so that nobody reads the journal of years again.
#
# Nothing else is made from such a file, and it may be removed at any time: what is missing, damaged or of another
# journal is made again.

LOG: Final = logging.getLogger(__name__)


class Kept(msgspec.Struct, frozen=True):
    """How far a file is."""

    end: int
    """The first position that is not in it."""
    hash: bytes
    """Of the block before it."""


K = TypeVar("K", bound=Kept)


def read_kept(path: Path, kind: type[K], journal: Journal) -> K | None:
    """Read a file; None where there is none that is of this journal."""
    try:
        stored = unseal(path.read_bytes(), kind, path.parent)
    except (OSError, EngineStopped):
        return None
    with closing(journal.blocks_from(stored.end - 1)) as blocks:
        last = next(blocks, None)
    is_same = last is not None and (last.header.hash, last.header.end_position) == (stored.hash, stored.end)
    return stored if is_same else None


def write_kept(path: Path, stored: Kept) -> None:
    """Write a file, if that is possible."""
    try:
        write_durably(path, seal(stored))
    except (OSError, EngineStopped) as error:
        LOG.warning("%s cannot be written (%s): the next question reads as much again", path, error)


FILE: Final = "dated-sums"
"""In the data folder."""
VERSION: Final = 2
"""In 1, what came before the first closed day belonged to that one."""
_BYTES: Final = 8 * SUM_WORDS
_DATES: Final = np.uint64(1 << 20)
"""More than there are dates: a greater number is a time, ns, whose business day was not closed yet."""
_BITS: Final = np.uint64(20)
_CODE: Final = np.uint64(0xFFFF)
_OWN: Final = np.uint64((AccountFlag.TRANSIT | AccountFlag.SHARE) << 16)

U64s = npt.NDArray[np.uint64]


class Key(NamedTuple):
    """What is added up together."""

    label: int
    """Ledger << 16 | account code."""
    booked: int
    """Days since 1970; or a time, where that belonged to no closed day yet."""
    dated: int
    """Likewise; a date that a caller gave is kept as it is, also without business."""


class _Stored(Kept, frozen=True):
    """The file."""

    keys: bytes
    """n x 3 words."""
    sums: bytes
    """n x 3 words: credits less debits."""
    version: int = VERSION


class KeptSums:
    """Of one replica. Any thread that may read the store."""

    def __init__(self, folder: Path, paid_by: U64s | None = None) -> None:
        """folder: the replica's data; paid_by: only of transfers that name this account, shape (2,)."""
        name = FILE if paid_by is None else f"{FILE}-{paid_by.tobytes().hex()}"
        self._path, self._paid_by, self._lock = folder / name, paid_by, threading.Lock()

    def until(
        self, journal: Journal, book: Book, accounts: int, end: int, calendar: Calendar
    ) -> tuple[dict[Key, int], int]:
        """Return the sums of what is booked in these days, and the position from which on there may be more.

        calendar: all closed days. Only what came since the last time is read, of the first `accounts` and before `end`.
        """
        with self._lock:
            stored = self._load(journal)
            adding = _Adding(book, accounts, calendar, stored, self._paid_by)
            if adding.read(journal, max(stored.end, book.first_own_position), end):
                write_kept(self._path, adding.stored())
            return adding.sums, adding.end

    def _load(self, journal: Journal) -> _Stored:
        stored = read_kept(self._path, _Stored, journal)
        return _Stored(0, b"", b"", b"") if stored is None or stored.version != VERSION else stored


class _Adding:
    """Adds to what is there."""

    def __init__(self, book: Book, accounts: int, calendar: Calendar, stored: _Stored, paid_by: U64s | None) -> None:
        self._book, self._calendar, self._paid_by = book, calendar, paid_by
        self.end, self._hash = stored.end, stored.hash
        keys = np.frombuffer(stored.keys, np.uint64).reshape(-1, len(Key._fields)).tolist()
        parts = (stored.sums[at : at + _BYTES] for at in range(0, len(stored.sums), _BYTES))
        self.sums = {
            Key(*key): int.from_bytes(part, "little", signed=True) for key, part in zip(keys, parts, strict=True)
        }
        rows = book.tables.accounts[:accounts]
        labels = (rows[:, 13] & HALF) << SHIFT_16 | rows[:, 14] & _CODE
        labels[rows[:, 14] & _OWN != 0] = 0  # the engine's own have none of a caller's entries; no ledger is 0
        self._labels, numbers = np.unique(labels, return_inverse=True)
        self._numbers = numbers.reshape(-1).astype(np.uint64)

    def read(self, journal: Journal, first: int, end: int) -> bool:
        """Add up the blocks from `first` on whose rows are all of closed days; return whether there were any."""
        gathering, entries, before = Gathering(self._book, self._add), Entries(self._book), self.end
        last_ns = int(self._calendar.cuts_ns[-1])
        with closing(journal.blocks_within(first, end)) as blocks:
            for block in blocks:
                if not len(block.rows) or block.header.end_position <= first:
                    continue  # that was the last one before
                if int(block.rows[-1, TIMESTAMP]) > last_ns:
                    break
                if self._paid_by is None:
                    gathering.add(block)
                else:
                    self._add_paid(block, entries, self._paid_by)
                self.end, self._hash = block.header.end_position, block.header.hash
        gathering.finish()
        return self.end > before

    def stored(self) -> _Stored:
        """Return what to keep."""
        sums = b"".join(total.to_bytes(_BYTES, "little", signed=True) for total in self.sums.values())
        return _Stored(self.end, self._hash, np.array([*self.sums], np.uint64).tobytes(), sums)

    def _add_paid(self, block: Block, entries: Entries, paid_by: U64s) -> None:
        """Add a block's transfers that name an account."""
        names = [(block.rows[:, side : side + 2] == paid_by).all(axis=1) for side in (DEBIT, CREDIT)]
        if (is_paid := names[0] | names[1]).any():
            found = entries.of(block)
            chosen = is_paid[found.offsets]
            self._add(Movements._make(values[chosen] for values in found), 0)

    def _add(self, found: Movements, _first: int) -> None:
        booked, dated = self._days(found.booked_ns), self._days(found.value_ns)
        is_date = found.dated & (found.value_ns % np.uint64(DAY_NS) == 0)
        dated[is_date] = found.value_ns[is_date] // np.uint64(DAY_NS)
        dated[found.value_ns <= np.uint64(EARLY_DAYS)] = 0
        is_plain = (booked < _DATES) & (dated < _DATES)
        for rows, sign in ((found.debited, -1), (found.credited, 1)):
            numbers = self._numbers[rows]
            keys, places = np.unique(
                (numbers << _BITS | booked)[is_plain] << _BITS | dated[is_plain], return_inverse=True
            )
            totals = _totals(found.amounts[is_plain], places.reshape(-1), len(keys))
            for key, total in zip(keys.tolist(), totals, strict=True):
                self._grow(key >> 40, key >> 20 & 0xFFFFF, key & 0xFFFFF, sign * total)
            for at in np.flatnonzero(~is_plain).tolist():
                low, high = found.amounts[at].tolist()
                self._grow(int(numbers[at]), int(booked[at]), int(dated[at]), sign * (low | high << 64))

    def _grow(self, number: int, booked: int, dated: int, amount: int) -> None:
        label = int(self._labels[number])
        if label:
            key = Key(label, booked, dated)
            self.sums[key] = self.sums.get(key, 0) + amount

    def _days(self, times_ns: U64s) -> U64s:
        """Return the dates of the closed days that times belong to; the times themselves where there are none yet."""
        at = np.searchsorted(self._calendar.cuts_ns, times_ns)
        dates = np.append(self._calendar.dates, 0).astype(np.uint64)
        return np.where(at < len(self._calendar.dates), dates[at], times_ns)


def _totals(amounts: U64s, places: npt.NDArray[np.intp], count: int) -> list[int]:
    """Add up amounts, shape (n, 2), by their places: as halves, whose sums a float has exactly."""
    halves = (amounts[:, 0] & HALF, amounts[:, 0] >> SHIFT_32, amounts[:, 1] & HALF, amounts[:, 1] >> SHIFT_32)
    sums = [np.bincount(places, half, count).astype(np.int64).tolist() for half in halves]
    return [sum(part << 32 * number for number, part in enumerate(parts)) for parts in zip(*sums, strict=True)]


def add_kept(
    sums: dict[Key, int],
    label: int,
    calendar: Calendar,
    weighing: Weighing,
    weighed: U64s,
    *,
    keeps_dates: bool = False,
) -> None:
    """Add the sums of one account code to cells, shape (cells, 3), as `entry_sums` weighs entries; each
    weight is 1. keeps_dates: also those without business."""
    last = len(calendar.dates)
    for key, total in sums.items():
        if key.label != label:
            continue
        day = _day_of(key.booked, calendar)
        date = key.dated
        if date >= _DATES or (date and not keeps_dates):
            at = _day_of(date, calendar)
            if at == last:
                continue
            date = int(calendar.dates[at])
        column = max(date - weighing.first_date, 0)
        if day < last and column < len(weighing.weights):
            cell = weighing.of_dates[column] + weighing.of_days[day]
            whole = int.from_bytes(weighed[cell].tobytes(), "little", signed=True) + total
            weighed[cell] = np.frombuffer(whole.to_bytes(_BYTES, "little", signed=True), np.uint64)


def _day_of(booked: int, calendar: Calendar) -> int:
    """Return the number of the closed day; that of days where it is behind them all."""
    if booked < _DATES:
        return int(np.searchsorted(calendar.dates, booked))
    return int(np.searchsorted(calendar.cuts_ns, np.uint64(booked)))
