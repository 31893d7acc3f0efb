"""Proves that a time-ordered id has no old entry in the id index, so that its lookup can skip the old runs.

Ids are compared bytewise. A range is the set of ids that share their first four bytes, which is 65 seconds of version 7
UUIDs or ULIDs, or all integers below 2^96. For each range that a generation uses, the index stores the greatest id in a
`RANGES` entry. A range's ceiling is its greatest id in any old generation. An id above its ceiling has no old entry.

A single minimum and maximum per run would not work, because one random id would widen it over all future ids. Here, a
random id affects only its own range. Only ids whose first byte is below 4 have ranges, which includes timestamps until
the year 2109, because otherwise nearly every random id would need a `RANGES` entry of its own.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.compiler.byte_order import swap_bytes
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.formats.records import KIND_SHIFT, LAST_WORD, RECORD_WORDS, Words
from engine.core.formats.words import BYTE_MASK, SHIFT_32
from engine.core.kernel.u128 import ONE, ZERO
from engine.storage.ids.entries import RANGE_WORDS, fingerprint, has_own_id
from engine.storage.ids.memtable import Memtable, raise_greatest_id
from engine.storage.ids.parts import OLD
from engine.storage.jit import entry, helper

CACHED_CEILINGS: Final = 1 << 12
"""Number of slots in the direct-mapped cache of ceilings, a power of two."""
_SLOT_MASK: Final = np.uint64(CACHED_CEILINGS - 1)
_RANGE_COUNT: Final = np.uint64(1 << 26)


@helper
def _compute_key(prefix: np.uint64, seed: np.uint64) -> np.uint64:
    return fingerprint(prefix, ZERO, seed)


@entry("i8(u8[:, ::1], i8, u8, u8[:, ::1], i8)")
def _record(rows: Words, word: int, seed: np.uint64, entries: Words, count: int) -> int:
    """Cover the ids with the last of `count` entries or with further entries, and return the new count."""
    for row in range(len(rows)):
        high, low = swap_bytes(rows[row, word]), swap_bytes(rows[row, word + 1])
        if high >> SHIFT_32 >= _RANGE_COUNT:
            continue
        if rows.shape[1] == RECORD_WORDS and not has_own_id((rows[row, LAST_WORD] >> KIND_SHIFT) & BYTE_MASK):
            continue
        if count and entries[count - 1, 1] >> SHIFT_32 == high >> SHIFT_32:
            raise_greatest_id(entries[count - 1], high, low)
        else:
            entries[count, 0], entries[count, 1], entries[count, 2] = _compute_key(high >> SHIFT_32, seed), high, low
            count += 1
    return count


@entry("i8(u8[:, ::1], i8, u8[::1], u8[:, ::1], u1[::1], i8[::1])")
def _mark_old(
    rows: Words,
    word: int,
    keys: npt.NDArray[np.uint64],
    cache: Words,
    scopes: npt.NDArray[np.uint8],
    uncached_rows: npt.NDArray[np.int64],
) -> int:
    """Mark the ids that have no range or do not exceed a cached ceiling. List and count the cache misses."""
    uncached_count = 0
    for row in range(len(rows)):
        if keys[row] == ZERO:
            continue
        high, low = swap_bytes(rows[row, word]), swap_bytes(rows[row, word + 1])
        prefix = high >> SHIFT_32
        ceiling = cache[prefix & _SLOT_MASK]
        if prefix >= _RANGE_COUNT:
            scopes[row] |= OLD
        elif ceiling[0] != prefix + ONE:
            uncached_rows[uncached_count] = row
            uncached_count += 1
        elif high < ceiling[1] or (high == ceiling[1] and low <= ceiling[2]):
            scopes[row] |= OLD
    return uncached_count


@entry("void(u8[::1], u8, u8[::1])")
def _compute_keys(prefixes: npt.NDArray[np.uint64], seed: np.uint64, keys: npt.NDArray[np.uint64]) -> None:
    for index in range(len(prefixes)):
        keys[index] = _compute_key(prefixes[index], seed)


@entry("void(u8[:, ::1], i8[::1], u8[:, ::1])")
def _raise_ceilings(ceilings: Words, key_indexes: npt.NDArray[np.int64], entries: Words) -> None:
    for match in range(len(entries)):
        raise_greatest_id(ceilings[key_indexes[match]], entries[match, 1], entries[match, 2])


_record_unchecked: Final = skip_type_checks(_record)
_mark_single: Final = skip_type_checks(_mark_old)


class IdRanges:
    """Collects the current generation's `RANGES` entries, and caches ceilings. Use it only on the apply thread.

    The methods take ids as `rows`, a C-contiguous array of shape (n, width), and `word`, the id's offset in each row.
    """

    def __init__(
        self,
        seed: np.uint64,
        find_old_entries: Callable[[npt.NDArray[np.uint64]], tuple[npt.NDArray[np.int64], Words]],
    ) -> None:
        """Start empty. `find_old_entries` returns the key indexes and `RANGES` entries of old generations for keys."""
        self._seed, self._find_old_entries = seed, find_old_entries
        self._entries, self._count = np.empty((0, RANGE_WORDS), np.uint64), 0
        self._cache = np.zeros((CACHED_CEILINGS, 3), np.uint64)
        """Each used row has a range's first four bytes plus 1, and the high and low word of its ceiling."""
        self._single_index = np.empty(1, np.int64)

    def record(self, rows: Words, word: int = 0) -> None:
        """Note that the current generation has entries for these ids. Rows without a transfer id are skipped."""
        if self._count + len(rows) > len(self._entries):
            spare_entries = np.empty((self._count + 2 * len(rows), RANGE_WORDS), np.uint64)
            self._entries = np.concatenate((self._entries[: self._count], spare_entries))
        self._count = _record_unchecked(rows, word, self._seed, self._entries, self._count)

    def drain(self, generation: int) -> Words:
        """End the current generation, and return one entry per range that it used, sorted by key."""
        self._entries[: self._count, 3] = generation
        table = Memtable(RANGE_WORDS, 1 << self._count.bit_length())
        table.insert(self._entries, self._count)
        self._count = 0
        return table.drain()

    def forget_ceilings(self) -> None:
        """Empty the cache. Call this whenever more generations become old."""
        self._cache.fill(0)

    def mark_old(self, rows: Words, word: int, keys: npt.NDArray[np.uint64], scopes: npt.NDArray[np.uint8]) -> None:
        """Add `OLD` to the scope of each id that may have an old entry. An id whose key is 0 is skipped."""
        uncached_rows = np.empty(len(rows), np.int64)
        if count := _mark_old(rows, word, keys, self._cache, scopes, uncached_rows):
            uncached_rows = uncached_rows[:count]
            high, low = rows[uncached_rows, word].byteswap(), rows[uncached_rows, word + 1].byteswap()
            prefixes, prefix_indexes = np.unique(high >> SHIFT_32, return_inverse=True)
            _, ceiling_high, ceiling_low = self._load_ceilings(prefixes)[prefix_indexes].T
            scopes[uncached_rows[(high < ceiling_high) | ((high == ceiling_high) & (low <= ceiling_low))]] |= OLD

    def mark_old_single(self, rows: Words, keys: npt.NDArray[np.uint64], scopes: npt.NDArray[np.uint8]) -> None:
        """Do the work of `mark_old` for C-contiguous arrays of the shapes (1, 16), (1,) and (1,)."""
        if _mark_single(rows, 0, keys, self._cache, scopes, self._single_index):
            self.mark_old(rows, 0, keys, scopes)

    def _load_ceilings(self, prefixes: npt.NDArray[np.uint64]) -> Words:
        """Read the ceilings of ranges from the runs, cache them, and return them as rows of the cache."""
        keys, ceilings = np.empty_like(prefixes), np.zeros((len(prefixes), 3), np.uint64)
        _compute_keys(prefixes, self._seed, keys)
        _raise_ceilings(ceilings, *self._find_old_entries(keys))
        ceilings[:, 0] = prefixes + ONE
        slots, first_indexes = np.unique(prefixes & _SLOT_MASK, return_index=True)
        self._cache[slots] = ceilings[first_indexes]
        return ceilings
