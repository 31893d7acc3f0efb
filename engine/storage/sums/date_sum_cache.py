"""Caches sums by account code, booking day and value date in a file, so that reports need not reread years of journal.

Closed days never change. Each replica therefore sums the journal up to the last closed day once, and later queries read
only what was added since.
"""

import logging
import threading
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS
from engine.core.formats.records import CREDIT, DEBIT, FLAGS_WORD, LEDGER_WORD, AccountFlag
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_16
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped
from engine.formatting import EARLY_DATE_ORDINAL_MAX
from engine.storage.environment import seal, unseal
from engine.storage.files import write_durably
from engine.storage.journal.journal import Journal
from engine.storage.sums.day_totals import MovementBatcher, sum_by_key
from engine.storage.sums.entry_sums import (
    SUM_WORDS,
    ClosedDayArrays,
    EntryWeighting,
    MovementExtractor,
    read_closed_blocks,
)
from engine.storage.views.index.block_rows import BlockRows
from engine.storage.views.index.tail import Movements

# Shared code for the files that cache sums of the journal.
#
# Nothing else is derived from such a file, and it may be deleted at any time. A file that is missing, damaged or from
# another journal is rebuilt.

LOG: Final = logging.getLogger(__name__)


class SumCacheFile(msgspec.Struct, frozen=True):
    """The fields that every sum cache file starts with, which say how much of the journal it covers."""

    end: int
    """The first journal position that the file does not cover."""
    hash: bytes
    """The hash of the block that ends at `end`, which ties the file to one journal."""


def read_cache_file[CacheFileT: SumCacheFile](
    path: Path, file_type: type[CacheFileT], journal: Journal
) -> CacheFileT | None:
    """Read a sum cache file. Return None if it is missing, damaged or was computed from another journal."""
    try:
        cache_file = unseal(path.read_bytes(), file_type, path.parent)
    except OSError, EngineStopped:
        return None
    last_block = journal.block_at(cache_file.end - 1)
    is_same = last_block is not None and (last_block.header.hash, last_block.header.end_position) == (
        cache_file.hash,
        cache_file.end,
    )
    return cache_file if is_same else None


def write_cache_file(path: Path, stored: SumCacheFile) -> None:
    """Write a sum cache file. A failure is only logged, because the cache is optional."""
    try:
        write_durably(path, seal(stored))
    except (OSError, EngineStopped) as error:
        LOG.warning(
            "%s cannot be written (%s), so the next report must read the same journal blocks again: check the "
            "folder's permissions and free space",
            path,
            error,
        )


CACHE_FILE: Final = "dated-sums"
"""Name of the file in the data folder that caches totals by account code, booking day and value date."""
CACHE_VERSION: Final = 2
"""Format version of the cache file. Version 1 assigned everything before the first closed day to that day."""
_SUM_BYTES: Final = 8 * SUM_WORDS
_DATE_LIMIT: Final = np.uint64(1 << 20)
"""Threshold that tells dates from timestamps in the keys of cached sums.

A smaller value is a date in days since 1970. Any other value is a time in ns whose business day was not closed yet.
"""
_DATE_BITS: Final = np.uint64(20)
_SYSTEM_ACCOUNT_BITS: Final = np.uint64((AccountFlag.TRANSIT | AccountFlag.SHARE) << 16)

U64s = npt.NDArray[np.uint64]


class DateSumKey(NamedTuple):
    """Identifies one cached sum by ledger, account code, booking day and value date."""

    label: int
    """The ledger and account code, packed as `ledger << 16 | code`."""
    booked: int
    """The booking day in days since 1970, or the time in ns if its business day was not closed yet."""
    dated: int
    """The value date in days since 1970, or the time in ns if its business day was not closed yet.

    A date that the caller gave is kept even if it is not a business day.
    """


class _DateSumFile(SumCacheFile, frozen=True):
    """The contents of the file that caches totals by account code, booking day and value date."""

    keys: bytes
    """The key of each cached sum as three 64-bit words: ledger with account code, booking day and value date."""
    sums: bytes
    """The sum of credits minus debits for each key in the cache file, each a signed 192-bit integer."""
    version: int = CACHE_VERSION


class DateSumCache:
    """Computes sums by account code and date using one replica's cache file.

    Any thread that may read the store can use it.
    """

    def __init__(self, folder: Path, paid_by: U64s | None = None) -> None:
        """Keep the cache file in `folder`, the replica's data folder.

        If the account id `paid_by`, shape (2,), is given, only that account's transfers are summed.
        """
        name = CACHE_FILE if paid_by is None else f"{CACHE_FILE}-{paid_by.tobytes().hex()}"
        self._path, self._paid_by, self._lock = folder / name, paid_by, threading.Lock()

    def compute_sums(
        self, journal: Journal, ledger_state: LedgerState, account_count: int, end: int, calendar: ClosedDayArrays
    ) -> tuple[dict[DateSumKey, int], int]:
        """Return the net totals by account code and date for all closed days, and the first journal position not
        summed.

        The journal may hold further entries from that position on. `calendar` must list all closed days. Only blocks
        that are not cached yet are read, up to position `end`. Only the first `account_count` accounts are summed.
        """
        with self._lock:
            cache_file = read_cache_file(self._path, _DateSumFile, journal)
            if cache_file is None or cache_file.version != CACHE_VERSION:
                cache_file = _DateSumFile(0, b"", b"", b"")
            accumulator = _DateSumAccumulator(ledger_state, account_count, calendar, cache_file, self._paid_by)
            if accumulator.add_blocks(journal, max(cache_file.end, ledger_state.first_own_position), end):
                write_cache_file(self._path, accumulator.to_cache_file())
            return accumulator.sums, accumulator.end


class _DateSumAccumulator:
    """Adds newer journal blocks to the cached totals by account code, booking day and value date."""

    def __init__(
        self,
        ledger_state: LedgerState,
        account_count: int,
        calendar: ClosedDayArrays,
        stored: _DateSumFile,
        paid_by: U64s | None,
    ) -> None:
        self._ledger_state, self._calendar, self._paid_by = ledger_state, calendar, paid_by
        self.end, self._hash = stored.end, stored.hash
        keys = np.frombuffer(stored.keys, np.uint64).reshape(-1, len(DateSumKey._fields)).tolist()
        packed_sums = (stored.sums[offset : offset + _SUM_BYTES] for offset in range(0, len(stored.sums), _SUM_BYTES))
        self.sums = {
            DateSumKey(*key): int.from_bytes(piece, "little", signed=True)
            for key, piece in zip(keys, packed_sums, strict=True)
        }
        rows = ledger_state.tables.accounts[:account_count]
        labels = (rows[:, LEDGER_WORD] & LOW_32_MASK) << SHIFT_16 | rows[:, FLAGS_WORD] & LOW_16_MASK
        # System-owned accounts have no customer entries. No ledger is 0, so label 0 is free.
        labels[rows[:, FLAGS_WORD] & _SYSTEM_ACCOUNT_BITS != 0] = 0
        self._labels, label_indexes = np.unique(labels, return_inverse=True)
        self._label_indexes = label_indexes.reshape(-1).astype(np.uint64)

    def add_blocks(self, journal: Journal, first: int, end: int) -> bool:
        """Add to the totals each journal block from position `first` on that lies entirely within closed business days.

        Return whether there were any.
        """
        batcher = MovementBatcher(self._ledger_state, self._add_movements)
        extractor, previous_end = MovementExtractor(self._ledger_state), self.end
        last_ns = int(self._calendar.cutoffs_ns[-1])
        for block in read_closed_blocks(journal, self._ledger_state, first, end, last_ns):
            if self._paid_by is None:
                batcher.add(block)
            else:
                self._add_paid(block, extractor, self._paid_by)
            self.end, self._hash = block.header.end_position, block.header.hash
        batcher.finish()
        return self.end > previous_end

    def to_cache_file(self) -> _DateSumFile:
        """Return the sums in the form of the cache file."""
        sums = b"".join(total.to_bytes(_SUM_BYTES, "little", signed=True) for total in self.sums.values())
        return _DateSumFile(self.end, self._hash, np.array([*self.sums], np.uint64).tobytes(), sums)

    def _add_paid(self, block: BlockRows, entries: MovementExtractor, paid_by: U64s) -> None:
        """Add to the totals those transfers in journal blocks that debit or credit the interest-paying account
        `paid_by`.
        """
        side_matches = [(block.rows[:, side : side + 2] == paid_by).all(axis=1) for side in (DEBIT, CREDIT)]
        if (is_paid := side_matches[0] | side_matches[1]).any():
            movements = entries.extract(block)
            is_selected = is_paid[movements.offsets]
            self._add_movements(Movements._make(values[is_selected] for values in movements), 0)

    def _add_movements(self, movements: Movements, _first: int) -> None:
        booking_days = self._map_to_business_days(movements.booked_ns)
        value_dates = self._map_to_business_days(movements.value_ns)
        is_date = movements.dated & (movements.value_ns % np.uint64(DAY_NS) == 0)
        value_dates[is_date] = movements.value_ns[is_date] // np.uint64(DAY_NS)
        value_dates[movements.value_ns <= np.uint64(EARLY_DATE_ORDINAL_MAX)] = 0
        is_in_closed_days = (booking_days < _DATE_LIMIT) & (value_dates < _DATE_LIMIT)
        for rows, sign in ((movements.debited, -1), (movements.credited, 1)):
            label_indexes = self._label_indexes[rows]
            keys, key_indexes = np.unique(
                (label_indexes << _DATE_BITS | booking_days)[is_in_closed_days] << _DATE_BITS
                | value_dates[is_in_closed_days],
                return_inverse=True,
            )
            totals = sum_by_key(movements.amounts[is_in_closed_days], key_indexes, len(keys)).tolist()
            for key, total in zip(keys.tolist(), totals, strict=True):
                self._add_to_key(key >> 40, key >> 20 & 0xFFFFF, key & 0xFFFFF, sign * total)
            for index in np.flatnonzero(~is_in_closed_days).tolist():
                low, high = movements.amounts[index].tolist()
                self._add_to_key(
                    int(label_indexes[index]),
                    int(booking_days[index]),
                    int(value_dates[index]),
                    sign * (low | high << 64),
                )

    def _add_to_key(self, label_index: int, booked: int, dated: int, amount: int) -> None:
        label = int(self._labels[label_index])
        if label:
            key = DateSumKey(label, booked, dated)
            self.sums[key] = self.sums.get(key, 0) + amount

    def _map_to_business_days(self, times_ns: U64s) -> U64s:
        """Map each time to the date of its closed business day.

        A time whose day is not closed yet is returned unchanged.
        """
        day_indexes = np.searchsorted(self._calendar.cutoffs_ns, times_ns)
        dates = np.append(self._calendar.dates, 0).astype(np.uint64)
        return np.where(day_indexes < len(self._calendar.dates), dates[day_indexes], times_ns)


def add_cached_sums(
    sums: dict[DateSumKey, int],
    label: int,
    calendar: ClosedDayArrays,
    weighing: EntryWeighting,
    weighted_sums: U64s,
    *,
    keeps_dates: bool = False,
) -> None:
    """Add one account code's cached totals to the report totals in `weighted_sums`, by booking day and value date.

    `weighted_sums` has one 192-bit total per report cell, shape (cells, 3). The result is as if `entry_sums` had summed
    the entries with all weights 1. If `keeps_dates` is true, a non-business date is not moved to the next business day.
    """
    day_count = len(calendar.dates)
    for key, total in sums.items():
        if key.label != label:
            continue
        day = _find_day_index(key.booked, calendar)
        date = key.dated
        if date >= _DATE_LIMIT or (date and not keeps_dates):
            day_index = _find_day_index(date, calendar)
            if day_index == day_count:
                continue
            date = int(calendar.dates[day_index])
        column = max(date - weighing.first_date, 0)
        if day < day_count and column < len(weighing.weights):
            cell = weighing.date_cells[column] + weighing.day_cells[day]
            cell_total = int.from_bytes(weighted_sums[cell].tobytes(), "little", signed=True) + total
            weighted_sums[cell] = np.frombuffer(cell_total.to_bytes(_SUM_BYTES, "little", signed=True), np.uint64)


def _find_day_index(booked: int, calendar: ClosedDayArrays) -> int:
    """Return the index of the closed day that a date or time belongs to, or the number of days if it is after all of
    them.
    """
    if booked < _DATE_LIMIT:
        return int(np.searchsorted(calendar.dates, booked))
    return int(np.searchsorted(calendar.cutoffs_ns, np.uint64(booked)))
