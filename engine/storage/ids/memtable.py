"""In-memory hash tables that hold the newest id index entries until they become a sorted run.

A key's top bits select its home slot, and probing never wraps around. The table is therefore almost sorted, and making
a run takes one pass. Use this module only on the apply thread.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.kernel.tables import prefetch
from engine.core.kernel.u128 import ONE, ZERO
from engine.core.records import Words
from engine.storage.ids.entries import WIDTH, Family
from engine.storage.jit import copy_row, entry, outlined

NEWEST_ENTRIES: Final = 1 << 17
"""Entries in a memtable before it becomes a sorted run, which is 2 MiB of `IDS` entries."""
_AHEAD: Final = 16
"""Number of entries by which the prefetch of a slot runs ahead of the insert."""
_SLACK_SLOTS: Final = 4096
"""Extra slots after the last home slot, needed because probing never wraps around."""

_WORDS: Final = "u8[:, ::1]"
_ENDED: Final = np.uint64(0xFF)


@outlined
def combine(into: npt.NDArray[np.uint64], entry: npt.NDArray[np.uint64]) -> None:
    """Merge a `FOLLOWED` entry into another entry for the same id, adding the amounts and keeping the greater `Ended`.

    The two amounts always mean the same thing, because a reservation is never reversed and a POST can only be reversed.
    """
    low = into[3] + entry[3]
    carry = ONE if low < entry[3] else ZERO
    into[3], into[4] = low, into[4] + entry[4] + carry
    ended = max(into[5] & _ENDED, entry[5] & _ENDED)
    into[5] = max(into[5] & ~_ENDED, entry[5] & ~_ENDED) | ended


@outlined
def same_followed(a: npt.NDArray[np.uint64], b: npt.NDArray[np.uint64]) -> bool:
    """Return whether two `FOLLOWED` entries belong to the same original transfer."""
    return bool(a[0] == b[0] and a[1] == b[1] and a[2] == b[2])


@entry(f"i8({_WORDS}, u8, {_WORDS}, i8)")
def _insert(slots: Words, shift: np.uint64, entries: Words, count: int) -> int:
    """Insert the first `count` entries into the hash table, and return how many new slots they used."""
    width, slots_used = slots.shape[1], 0
    for index in range(count):
        if index + _AHEAD < count:
            prefetch_slot = np.int64(entries[index + _AHEAD, 0] >> shift)
            prefetch(slots, prefetch_slot, 0)
            prefetch(slots, prefetch_slot, width - 1)
        slot = entries[index, 0] >> shift
        while slots[slot, 0] != ZERO and not (width > 2 and same_followed(slots[slot], entries[index])):
            slot += ONE
        if slots[slot, 0] != ZERO:
            combine(slots[slot], entries[index])
            continue
        copy_row(slots, slot, entries, index)
        slots_used += 1
    return slots_used


@entry(f"i8({_WORDS}, u8, u8[::1], u8)")
def _insert_ids(slots: Words, shift: np.uint64, keys: npt.NDArray[np.uint64], first_position: np.uint64) -> int:
    """Insert `IDS` entries for consecutive journal positions, skipping keys that are 0. Return the number inserted."""
    slots_used = 0
    for index in range(len(keys)):
        if index + _AHEAD < len(keys):
            prefetch(slots, np.int64(keys[index + _AHEAD] >> shift), 0)
        key = keys[index]
        if key == ZERO:
            continue
        slot = key >> shift
        while slots[slot, 0] != ZERO:
            slot += ONE
        slots[slot, 0], slots[slot, 1] = key, first_position + np.uint64(index)
        slots_used += 1
    return slots_used


@entry(f"i8({_WORDS}, u8, u8[::1], i8[::1], {_WORDS}, i8)")
def _find(
    slots: Words, shift: np.uint64, keys: npt.NDArray[np.uint64], numbers: npt.NDArray[np.int64], found: Words, at: int
) -> int:
    """Append each entry that matches one of `keys` to `matches`, and its key's index to `key_indexes`.

    Writing starts at `match_count`, and the new count is returned. Counting continues after `matches` is full, so that
    the caller can retry with a larger array.
    """
    for index in range(len(keys)):
        slot = keys[index] >> shift
        while slots[slot, 0] != ZERO:
            if slots[slot, 0] == keys[index]:
                if at < len(found):
                    numbers[at] = index
                    copy_row(found, at, slots, slot)
                at += 1
            slot += ONE
    return at


@entry(f"void({_WORDS}, {_WORDS})")
def _extract(slots: Words, entries: Words) -> None:
    """Copy the table's entries into `entries`, sorted by key. `entries` must have one spare row.

    Every slot is copied and only the used ones are counted, because the processor cannot predict a branch on whether a
    slot is used. Insertion sort finishes the job, because the entries are almost in order.
    """
    width, count = slots.shape[1], 0
    for slot in range(len(slots)):
        copy_row(entries, count, slots, slot)
        count += int(slots[slot, 0] != ZERO)
    for index in range(1, count):
        target = index
        while target > 0 and entries[target - 1, 0] > entries[target, 0]:
            for word in range(width):
                swapped = entries[target, word]
                entries[target, word] = entries[target - 1, word]
                entries[target - 1, word] = swapped
            target -= 1


class NewestEntries:
    """A hash table that holds the newest id index entries of one family until they become a sorted run."""

    def __init__(self, family: Family, entries_max: int = NEWEST_ENTRIES) -> None:
        """Allocate room for `entries_max` entries, a power of two. The table grows if a single block needs more."""
        self.entries_max = entries_max
        self.count = 0
        self._width = WIDTH[family]
        self._home_slots = 2 * entries_max
        self._slots = self._empty()

    def insert(self, entries: Words, count: int) -> None:
        """Add the first `count` rows of `entries`, shape (>= count, width), to the table."""
        self._ensure_room(count)
        self.count += _insert(self._slots, self._shift, entries, count)

    def insert_ids(self, keys: npt.NDArray[np.uint64], first_position: int) -> None:
        """Add an `IDS` entry for each nonzero key, shape (n,).

        The keys belong to consecutive rows from `first_position`.
        """
        self._ensure_room(len(keys))
        self.count += _insert_ids(self._slots, self._shift, keys, np.uint64(first_position))

    def find(self, keys: npt.NDArray[np.uint64], numbers: npt.NDArray[np.int64], found: Words, at: int) -> int:
        """Append the entries that match `keys` to `matches`, with the same contract as `runs.find_entries`."""
        return int(_find(self._slots, self._shift, keys, numbers, found, at))

    def take(self) -> Words:
        """Empty the table and return its entries sorted by key, shape (count, width)."""
        if not self.count:
            return np.empty((0, self._width), np.uint64)
        entries = self._in_order()
        self._home_slots = 2 * self.entries_max
        if len(self._slots) == self._home_slots + _SLACK_SLOTS:
            self._slots.fill(0)
        else:
            self._slots = self._empty()
        self.count = 0
        return entries

    @property
    def _shift(self) -> np.uint64:
        return np.uint64(64 - (self._home_slots.bit_length() - 1))

    def _empty(self) -> Words:
        return np.zeros((self._home_slots + _SLACK_SLOTS, self._width), np.uint64)

    def _in_order(self) -> Words:
        entries = np.empty((self.count + 1, self._width), np.uint64)
        _extract(self._slots, entries)
        return entries[: self.count]

    def _ensure_room(self, count: int) -> None:
        while (self.count + count) * 4 > self._home_slots * 3:
            self._grow()

    def _grow(self) -> None:
        entries = self._in_order()
        self._home_slots *= 2
        self._slots = self._empty()
        _insert(self._slots, self._shift, entries, len(entries))
