"""In-memory hash tables that hold the newest id index entries until they become a sorted run.

A key's top bits select its home slot, and probing never wraps around. The table is therefore almost sorted, and making
a run takes one pass. Use this module only on the apply thread.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.compiler.prefetch import prefetch
from engine.core.formats.records import Words
from engine.core.kernel.u128 import ONE, ZERO
from engine.storage.ids.entries import ENTRY_WORDS, RANGE_WORDS, EntryFamily
from engine.storage.jit import copy_row, entry, helper, outlined

MEMTABLE_ENTRIES: Final = 1 << 17
"""Number of id index entries that a memtable holds before it is flushed as a sorted run (2 MiB of id entries)."""
_PREFETCH_DISTANCE: Final = 16
"""Number of entries that the hash table's insert loop looks ahead to prefetch their slots into the CPU cache."""
_OVERFLOW_SLOTS: Final = 4096
"""Extra slots at the end of the hash table for colliding entries, because linear probing never wraps around."""

_INDEX_WORDS: Final = 2
"""The width of an entry that holds a key and a number, as `Memtable.insert_ids` writes it."""

_WORDS_TYPE: Final = "u8[:, ::1]"
_ENDED_MASK: Final = np.uint64(0xFF)


@helper
def raise_greatest_id(entry: npt.NDArray[np.uint64], high: np.uint64, low: np.uint64) -> None:
    """Replace the id in words 1 and 2 of a `RANGES` entry if the given id is greater."""
    if high > entry[1] or (high == entry[1] and low > entry[2]):
        entry[1], entry[2] = high, low


@outlined
def combine_entries(target_entry: npt.NDArray[np.uint64], entry: npt.NDArray[np.uint64]) -> None:
    """Merge `entry` into `target_entry`, which describes the same range of ids or the same original transfer.

    An original transfer receives the sum of the amounts and the greater `ReservationEnd` value. The two amounts always
    mean the same thing, because a reservation is never reversed and a POST can only be reversed.
    """
    if len(entry) == RANGE_WORDS:
        raise_greatest_id(target_entry, entry[1], entry[2])
        target_entry[3] = min(target_entry[3], entry[3])
        return
    low = target_entry[3] + entry[3]
    carry = ONE if low < entry[3] else ZERO
    target_entry[3], target_entry[4] = low, target_entry[4] + entry[4] + carry
    end_state = max(target_entry[5] & _ENDED_MASK, entry[5] & _ENDED_MASK)
    target_entry[5] = max(target_entry[5] & ~_ENDED_MASK, entry[5] & ~_ENDED_MASK) | end_state


@outlined
def can_combine(a: npt.NDArray[np.uint64], b: npt.NDArray[np.uint64]) -> bool:
    """Return whether two entries describe the same range of ids or the same original transfer.

    Two ranges with the same key count as the same, because a ceiling that is too high only costs a search.
    """
    return bool(a[0] == b[0] and (len(a) == RANGE_WORDS or (a[1] == b[1] and a[2] == b[2])))


@entry("void(u8[:, ::1], i8[::1], u8[:, ::1], u8[:, ::1])")
def sum_dependent_entries(ids: Words, key_indexes: npt.NDArray[np.int64], entries: Words, totals: Words) -> None:
    """Add up the index entries for commits, releases, reversals and expiries into one total per original transfer.

    Entries of other ids that have the same hash are skipped.
    """
    for match in range(len(key_indexes)):
        id_index = key_indexes[match]
        if entries[match, 1] == ids[id_index, 0] and entries[match, 2] == ids[id_index, 1]:
            combine_entries(totals[id_index], entries[match])


@entry(f"i8({_WORDS_TYPE}, u8, {_WORDS_TYPE}, i8)")
def _insert(slots: Words, shift: np.uint64, entries: Words, count: int) -> int:
    """Insert the first `count` entries into the hash table, and return how many new slots they used."""
    width, slots_used = slots.shape[1], 0
    for index in range(count):
        if index + _PREFETCH_DISTANCE < count:
            prefetch_slot = np.int64(entries[index + _PREFETCH_DISTANCE, 0] >> shift)
            prefetch(slots, prefetch_slot, 0)
            prefetch(slots, prefetch_slot, width - 1)
        slot = entries[index, 0] >> shift
        while slots[slot, 0] != ZERO and not (width > 2 and can_combine(slots[slot], entries[index])):
            slot += ONE
        if slots[slot, 0] != ZERO:
            combine_entries(slots[slot], entries[index])
            continue
        copy_row(slots, slot, entries, index)
        slots_used += 1
    return slots_used


@entry(f"i8({_WORDS_TYPE}, u8, u8[::1], u8)")
def _insert_ids(slots: Words, shift: np.uint64, keys: npt.NDArray[np.uint64], first_position: np.uint64) -> int:
    """Insert an (id hash, journal position) entry for each nonzero key, and return the number inserted.

    The keys belong to consecutive journal rows from `first_position`.
    """
    slots_used = 0
    for index in range(len(keys)):
        if index + _PREFETCH_DISTANCE < len(keys):
            prefetch(slots, np.int64(keys[index + _PREFETCH_DISTANCE] >> shift), 0)
        key = keys[index]
        if key == ZERO:
            continue
        slot = key >> shift
        while slots[slot, 0] != ZERO:
            slot += ONE
        slots[slot, 0], slots[slot, 1] = key, first_position + np.uint64(index)
        slots_used += 1
    return slots_used


@entry(f"i8({_WORDS_TYPE}, u8, u8[::1], i8[::1], {_WORDS_TYPE}, i8)")
def _find(
    slots: Words,
    shift: np.uint64,
    keys: npt.NDArray[np.uint64],
    key_indexes: npt.NDArray[np.int64],
    matches: Words,
    match_count: int,
) -> int:
    """Append each entry that matches one of `keys` to `matches`, and its key's index to `key_indexes`.

    Writing starts at `match_count`, and the new count is returned. Counting continues after `matches` is full, so that
    the caller can retry with a larger array.
    """
    for index in range(len(keys)):
        slot = keys[index] >> shift
        while slots[slot, 0] != ZERO:
            if slots[slot, 0] == keys[index]:
                if match_count < len(matches):
                    key_indexes[match_count] = index
                    copy_row(matches, match_count, slots, slot)
                match_count += 1
            slot += ONE
    return match_count


@entry(f"void({_WORDS_TYPE}, {_WORDS_TYPE})")
def _extract_sorted(slots: Words, entries: Words) -> None:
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
                swapped_word = entries[target, word]
                entries[target, word] = entries[target - 1, word]
                entries[target - 1, word] = swapped_word
            target -= 1


_insert_ids_unchecked: Final = skip_type_checks(_insert_ids)


class Memtable:
    """A hash table that holds the newest id index entries of one kind until they are flushed as a sorted run."""

    def __init__(self, width: int, entries_max: int = MEMTABLE_ENTRIES) -> None:
        """Allocate room for `entries_max` entries of `width` words. The table grows if one journal block needs more.

        `entries_max` must be a power of two.
        """
        self.entries_max = entries_max
        self.count = 0
        self._width = width
        self._home_slots = 2 * entries_max
        self._slots = self._allocate_slots()

    def page_in(self) -> None:
        """Touch the memory of the empty table, so that the first inserts do not wait for page faults."""
        self._slots.fill(0)

    def insert(self, entries: Words, count: int) -> None:
        """Add the first `count` rows of `entries`, shape (>= count, width), to the table."""
        self._ensure_capacity(count)
        self.count += _insert(self._slots, self._shift, entries, count)

    def insert_ids(self, keys: npt.NDArray[np.uint64], first_position: int) -> None:
        """Add an (id hash, journal position) entry for each nonzero id hash in `keys`, shape (n,).

        `keys` must be a C-contiguous uint64 array. They belong to consecutive journal rows from `first_position`.
        """
        self._ensure_capacity(len(keys))
        self.count += _insert_ids_unchecked(self._slots, self._shift, keys, np.uint64(first_position))

    def find(
        self, keys: npt.NDArray[np.uint64], key_indexes: npt.NDArray[np.int64], matches: Words, match_count: int
    ) -> int:
        """Append the entries that match `keys` to `matches` and their keys' indexes to `key_indexes`.

        Writing starts at `match_count`, and the new count is returned. Counting continues after the arrays are full, so
        that the caller can retry with larger ones.
        """
        return int(_find(self._slots, self._shift, keys, key_indexes, matches, match_count))

    def drain(self) -> Words:
        """Empty the table and return its entries sorted by key, shape (count, width)."""
        if not self.count:
            return np.empty((0, self._width), np.uint64)
        entries = self._sorted_entries()
        self._home_slots = 2 * self.entries_max
        if len(self._slots) == self._home_slots + _OVERFLOW_SLOTS:
            self._slots.fill(0)
        else:
            self._slots = self._allocate_slots()
        self.count = 0
        return entries

    def _allocate_slots(self) -> Words:
        self._shift = np.uint64(65 - self._home_slots.bit_length())
        return np.zeros((self._home_slots + _OVERFLOW_SLOTS, self._width), np.uint64)

    def _sorted_entries(self) -> Words:
        entries = np.empty((self.count + 1, self._width), np.uint64)
        _extract_sorted(self._slots, entries)
        return entries[: self.count]

    def _ensure_capacity(self, count: int) -> None:
        while (self.count + count) * 4 > self._home_slots * 3:
            self._grow()

    def _grow(self) -> None:
        entries = self._sorted_entries()
        self._home_slots *= 2
        self._slots = self._allocate_slots()
        _insert(self._slots, self._shift, entries, len(entries))


class ClaimMemtable:
    """Holds the newest `CLAIMS` entries in the order of their arrival, behind a hash table of their keys and indexes.

    A hash table of whole entries would have four times the size, and each flush would scan and clear all of it.
    """

    def __init__(self, entries_max: int = MEMTABLE_ENTRIES) -> None:
        """Allocate room for `entries_max` entries, a power of two. The table grows if one journal block needs more."""
        self._indexes = Memtable(_INDEX_WORDS, entries_max)
        self._entries = np.empty((entries_max, ENTRY_WORDS[EntryFamily.CLAIMS]), np.uint64)

    @property
    def count(self) -> int:
        """The number of entries."""
        return self._indexes.count

    def append(self, keys: npt.NDArray[np.uint64], claims: Words) -> None:
        """Add claims, shape (n, 7), under their nonzero keys, which must be a C-contiguous array of shape (n,)."""
        start, end = self.count, self.count + len(keys)
        if end > len(self._entries):
            self._entries = np.resize(self._entries, (2 * end, self._entries.shape[1]))
        self._entries[start:end, 0], self._entries[start:end, 1:] = keys, claims
        self._indexes.insert_ids(keys, start)

    def find(
        self, keys: npt.NDArray[np.uint64], key_indexes: npt.NDArray[np.int64], matches: Words, match_count: int
    ) -> int:
        """Do the work of `Memtable.find`."""
        indexes = np.empty((len(matches), _INDEX_WORDS), np.uint64)
        end = self._indexes.find(keys, key_indexes, indexes, match_count)
        if end > match_count:
            matches[match_count:end] = self._gather(indexes[match_count:end])
        return end

    def drain(self) -> Words:
        """Empty the table and return its entries sorted by key, shape (count, 8)."""
        return self._gather(self._indexes.drain())

    def _gather(self, indexes: Words) -> Words:
        return self._entries.take(indexes[:, 1].view(np.int64), axis=0)
