"""A Bloom filter of all the fingerprints that a leader checks, which uses a bounded amount of process memory.

The filter grows by segments, each twice as large as the last. Only a small first segment is in process memory. Every
other segment is a mapped temporary file in the data folder, so the operating system can evict its pages. The files have
no names, and disappear with the filter or the process.
"""

import mmap
import os
import tempfile
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.records import Words
from engine.storage.ids.filter import KEYS_PER_BLOCK, WORDS_PER_BLOCK, allocate_segment, probe_segments

MEMORY_KEYS_MAX: Final = 1 << 22
"""Capacity of the largest segment that is kept in process memory, which takes 16 MiB."""
SEGMENT_KEYS_MAX: Final = KEYS_PER_BLOCK << 32
"""Capacity of the largest possible segment, because 32 bits of a key select its block."""


class FingerprintFilter:
    """A growable Bloom filter of nonzero u64 keys. Every method raises `OSError` if the disk is full."""

    def __init__(self, folder: Path, expected_keys: int = 0, memory_keys_max: int = MEMORY_KEYS_MAX) -> None:
        """Create an empty filter with room for 1.5 times `expected_keys`, whose files will be in `folder`."""
        self._folder, self._memory_keys_max = folder, memory_keys_max
        self._segments: list[Words] = []
        self._add_segment(max(memory_keys_max, expected_keys + expected_keys // 2))

    @property
    def segment_count(self) -> int:
        """The number of segments, which is also the number of pages that the lookup of one key reads."""
        return len(self._segments)

    def find_and_insert(self, keys: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Insert `keys`, shape (n,), and return the indexes of those that may have been in the filter already."""
        if self._free_keys <= 0:
            self._add_segment(2 * KEYS_PER_BLOCK * len(self._segments[-1]))
        hits, new_keys = np.empty(len(keys), np.uint8), keys.copy()
        for segment in self._segments:
            probe_segments(segment, segment, new_keys, hits, segment is self._segments[-1])
            new_keys[hits.view(np.bool_)] = 0
        repeated_indexes = np.flatnonzero(new_keys != keys)
        self._free_keys -= len(keys) - len(repeated_indexes)
        return repeated_indexes

    def _add_segment(self, capacity: int) -> None:
        capacity = min(capacity, SEGMENT_KEYS_MAX)
        is_small = capacity <= self._memory_keys_max
        self._segments.append(allocate_segment(capacity) if is_small else _map_segment(self._folder, capacity))
        self._free_keys: int = capacity


def _map_segment(folder: Path, capacity: int) -> Words:
    size = -(-capacity // KEYS_PER_BLOCK) * WORDS_PER_BLOCK * 8
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(size)
        if hasattr(os, "posix_fallocate"):  # On a full disk, a write to a sparse mapped file raises SIGBUS.
            os.posix_fallocate(file.fileno(), 0, size)
        memory = mmap.mmap(file.fileno(), size)
    memory.madvise(mmap.MADV_RANDOM)
    return np.frombuffer(memory, np.uint64).reshape(-1, WORDS_PER_BLOCK)
