"""Collects new keys in memory, so that they reach a Bloom filter on disk one range of pages at a time.

The highest bits of a key select its block in a filter segment, and also its *partition* in this buffer. The keys of a
full partition therefore change only one small range of the segment.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.compiler.prefetch import prefetch
from engine.core.formats.records import Words
from engine.core.formats.words import SHIFT_32
from engine.storage.jit import entry, helper

PARTITIONS: Final = 256
_PARTITION_SHIFT: Final = np.uint64(56)
_SLOT_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)
_PREFETCH_DISTANCE: Final = 24
_NO_KEY: Final = np.uint64(0)

Keys = npt.NDArray[np.uint64]


class KeyBuffer:
    """A set of nonzero u64 keys, with one hash table per partition. It takes 16 bytes per key of its capacity."""

    def __init__(self, capacity: int) -> None:
        """Create an empty buffer for about `capacity` keys."""
        self._partition_keys_max = max(capacity // PARTITIONS, 1)
        self._tables = np.zeros((PARTITIONS, 2 * self._partition_keys_max), np.uint64)
        # The partitions start with different amounts of room, because they would otherwise all fill at the same time.
        self._free_counts = 1 + np.arange(PARTITIONS, dtype=np.int64) * self._partition_keys_max // PARTITIONS

    def add(self, keys: Keys, drain: Callable[[Keys], None]) -> None:
        """Add `keys`, shape (n,), and overwrite those that the buffer already holds with 0. Keys of 0 are ignored.

        The keys of each partition that fills up are passed to `drain`, and leave the buffer unless it raises an error.
        """
        index = 0
        while (index := _insert_until_full(self._tables, self._free_counts, keys, index)) < len(keys):
            partition = int(keys[index] >> _PARTITION_SHIFT)
            table, later_keys = self._tables[partition], keys[index:]
            drain(table.compress(table != _NO_KEY))
            _clear_known_keys(self._tables, partition, later_keys)
            table[:], self._free_counts[partition] = _NO_KEY, self._partition_keys_max


@helper
def _find_first_slot(tables: Words, key: np.uint64) -> np.int64:
    return np.int64((((key * _SLOT_MULTIPLIER) >> SHIFT_32) * np.uint64(tables.shape[1])) >> SHIFT_32)


@helper
def _find_slot(tables: Words, partition: np.int64, key: np.uint64) -> np.int64:
    """Return the slot that holds `key`, or the empty slot for it. One exists, because a table is at most half full."""
    slot = _find_first_slot(tables, key)
    while tables[partition, slot] != key and tables[partition, slot] != _NO_KEY:
        slot = slot + 1 if slot + 1 < tables.shape[1] else np.int64(0)
    return slot


@entry("i8(u8[:, ::1], i8[::1], u8[::1], i8)")
def _insert_until_full(tables: Words, free_counts: npt.NDArray[np.int64], keys: Keys, start: int) -> int:
    """Insert the keys from index `start` on. Return the index of the first whose partition is full, or `len(keys)`."""
    for index in range(start, len(keys)):
        key, later_key = keys[index], keys[min(index + _PREFETCH_DISTANCE, len(keys) - 1)]
        prefetch(tables, np.int64(later_key >> _PARTITION_SHIFT), int(_find_first_slot(tables, later_key)))
        partition = np.int64(key >> _PARTITION_SHIFT)
        slot = _find_slot(tables, partition, key)
        if tables[partition, slot] == key:
            keys[index] = _NO_KEY
        elif free_counts[partition]:
            tables[partition, slot] = key
            free_counts[partition] -= 1
        else:
            return index
    return len(keys)


@entry("void(u8[:, ::1], i8, u8[::1])")
def _clear_known_keys(tables: Words, partition: int, keys: Keys) -> None:
    """Overwrite the keys that one partition holds with 0, because they cannot be recognized after it is drained."""
    for index in range(len(keys)):
        key, key_partition = keys[index], np.int64(keys[index] >> _PARTITION_SHIFT)
        if key_partition == partition and tables[partition, _find_slot(tables, key_partition, key)] == key:
            keys[index] = _NO_KEY
