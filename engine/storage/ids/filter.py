"""An in-memory Bloom filter that rules out new ids without searching the id index.

The filter uses four bytes per id and grows by adding segments, each twice the size of the last. It is a split block
Bloom filter (Putze, Sanders, Singler: Cache-, Hash- and Space-Efficient Bloom Filters, 2007). Each key maps to one
512-bit cache line and sets one bit in each of its 64-bit words, so a lookup costs one cache miss per segment.

At 16 keys per block, a full segment has a false positive rate of 0.002%. Each false positive costs a search of every
run, which reads the disk if memory is scarce. Startup rebuilds the filter from the id runs.
"""

import mmap
from contextlib import suppress
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.direct_calls import skip_type_checks
from engine.core.kernel.u128 import ONE
from engine.core.prefetch import prefetch
from engine.storage.jit import SHIFT_32, entry, helper

KEYS_PER_BLOCK: Final = 16
FIRST_SEGMENT_KEYS: Final = 1 << 22
"""Number of ids that fit in the Bloom filter's first segment, which takes 16 MiB.

The first few thousand ids make all of it resident. Each later segment is twice as large, so five hold 130 million ids.
"""

_WORDS_PER_BLOCK: Final = 8
_MIX_MULTIPLIER: Final = np.uint64(0x9FB21C651E98DF25)
_BITS_PER_WORD_INDEX: Final = np.uint64(6)
_BIT_MASK: Final = np.uint64(63)
_DISCARDED_LOW_BITS: Final = np.uint64(16)
_ZERO: Final = np.uint64(0)
_PREFETCH_DISTANCE: Final = 24
"""Number of keys that a loop looks ahead to prefetch their blocks into the CPU cache."""
_WORD_BYTES: Final = 8
_HUGE_PAGE_BYTES: Final = 2 << 20

_BLOCKS_PER_PAGE: Final = mmap.PAGESIZE // (_WORDS_PER_BLOCK * _WORD_BYTES)
_PREFAULT_FREE_DIVISOR: Final = 8
"""The Bloom filter starts to page in its next segment once less than 1/8 of the current segment is free.

Otherwise the first log record to use the new segment would stall all replicas at once, for 2 ms per MiB.
"""

_SEGMENT_TYPE: Final = "u8[:, ::1]"
_KEYS_TYPE: Final = "u8[::1]"


@helper
def _find_block(segment: npt.NDArray[np.uint64], key: np.uint64) -> np.uint64:
    return ((key >> SHIFT_32) * np.uint64(len(segment))) >> SHIFT_32


@helper
def _prefetch_later_block(segment: npt.NDArray[np.uint64], keys: npt.NDArray[np.uint64], index: int) -> None:
    if index + _PREFETCH_DISTANCE < len(keys):
        prefetch(segment, np.int64(_find_block(segment, keys[index + _PREFETCH_DISTANCE])), 0)


@helper
def _select_bit(key: np.uint64, word: int) -> np.uint64:
    """Return the bit that a key sets in one word of its block."""
    return ONE << (
        (key * _MIX_MULTIPLIER) >> (_DISCARDED_LOW_BITS + np.uint64(word) * _BITS_PER_WORD_INDEX) & _BIT_MASK
    )


@entry(f"void({_SEGMENT_TYPE}, {_KEYS_TYPE})")
def _insert(segment: npt.NDArray[np.uint64], keys: npt.NDArray[np.uint64]) -> None:
    for index in range(len(keys)):
        _prefetch_later_block(segment, keys, index)
        key = keys[index]
        block = _find_block(segment, key)
        for word in range(_WORDS_PER_BLOCK):
            segment[block, word] |= _select_bit(key, word)


@entry(f"void({_SEGMENT_TYPE}, {_KEYS_TYPE}, b1[::1])")
def _probe(segment: npt.NDArray[np.uint64], keys: npt.NDArray[np.uint64], may_contain: npt.NDArray[np.bool_]) -> None:
    for index in range(len(keys)):
        _prefetch_later_block(segment, keys, index)
        key = keys[index]
        block, missing_bits = _find_block(segment, key), _ZERO
        for word in range(_WORDS_PER_BLOCK):
            missing_bits |= ~segment[block, word] & _select_bit(key, word)
        may_contain[index] |= (missing_bits == _ZERO) & (key != _ZERO)


@entry(f"i8({_SEGMENT_TYPE}, {_KEYS_TYPE}, b1[::1])")
def _probe_and_insert(
    segment: npt.NDArray[np.uint64], keys: npt.NDArray[np.uint64], may_contain: npt.NDArray[np.bool_]
) -> int:
    """Mark the keys that may already be in a Bloom filter segment, and insert all keys in the same pass.

    Return how many keys were new.
    """
    inserted_count = 0
    for index in range(len(keys)):
        _prefetch_later_block(segment, keys, index)
        key = keys[index]
        if key == _ZERO:
            continue
        block, missing_bits = _find_block(segment, key), _ZERO
        for word in range(_WORDS_PER_BLOCK):
            missing_bits |= ~segment[block, word] & _select_bit(key, word)
            segment[block, word] |= _select_bit(key, word)
        inserted_count += int(missing_bits != _ZERO and not may_contain[index])
        may_contain[index] |= missing_bits == _ZERO
    return inserted_count


_probe_one: Final = skip_type_checks(_probe)
_insert_one: Final = skip_type_checks(_insert)


class IdFilter:
    """A growable Bloom filter of nonzero u64 keys. It has occasional false positives and no false negatives."""

    def __init__(self, expected_keys: int = 0, first_segment_keys: int = FIRST_SEGMENT_KEYS) -> None:
        """Allocate an empty Bloom filter with room for at least 1.5 times `expected_keys`."""
        self._capacity = max(first_segment_keys, expected_keys + expected_keys // 2)
        self._segments = [_new_segment(self._capacity)]
        self._free_keys = self._capacity
        self._next_segment: npt.NDArray[np.uint64] | None = None
        self._prefaulted_blocks = 0
        """Number of 512-bit blocks of the Bloom filter's next segment that have already been paged into memory."""
        self._single_result = np.zeros(1, np.bool_)
        self._single_result_view = self._single_result.view(np.uint8).data

    @property
    def segment_count(self) -> int:
        """The number of segments in the filter, which is also the number of cache misses per lookup."""
        return len(self._segments)

    def insert(self, keys: npt.NDArray[np.uint64]) -> None:
        """Add `keys`, shape (n,), to the filter, and grow the filter if it is full."""
        while len(keys) > self._free_keys:
            _insert(self._segments[-1], keys[: self._free_keys])
            keys = keys[self._free_keys :]
            self._segments.append(self._ensure_next_segment())
            self._capacity *= 2
            self._free_keys, self._next_segment, self._prefaulted_blocks = self._capacity, None, 0
        _insert(self._segments[-1], keys)
        self._consume_capacity(len(keys))

    def find_candidates(self, keys: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the indexes of the `keys`, shape (n,), that may be in the filter. The key 0 never matches."""
        may_contain = np.zeros(len(keys), np.bool_)
        for segment in self._segments:
            _probe(segment, keys, may_contain)
        return may_contain.nonzero()[0]

    def may_contain_single(self, keys: npt.NDArray[np.uint64]) -> bool:
        """Return whether the key in a uint64 array of shape (1,) may be in the filter. Not thread-safe."""
        self._single_result_view[0] = 0
        for segment in self._segments:
            _probe_one(segment, keys, self._single_result)
        return bool(self._single_result_view[0])

    def insert_single(self, keys: npt.NDArray[np.uint64]) -> None:
        """Add the key in a uint64 array of shape (1,) to the filter."""
        if self._free_keys <= self._capacity // _PREFAULT_FREE_DIVISOR:
            self.insert(keys)
        else:
            _insert_one(self._segments[-1], keys)
            self._free_keys -= 1

    def find_and_insert(self, keys: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the indexes of the keys that may already be in the filter, and insert the other keys in the
        same pass.
        """
        if len(keys) > self._free_keys:
            candidates = self.find_candidates(keys)
            new_keys = np.delete(keys, candidates)
            self.insert(new_keys[new_keys != _ZERO])
            return candidates
        may_contain = np.zeros(len(keys), np.bool_)
        for segment in self._segments[:-1]:
            _probe(segment, keys, may_contain)
        self._consume_capacity(_probe_and_insert(self._segments[-1], keys, may_contain))
        return may_contain.nonzero()[0]

    def _consume_capacity(self, key_count: int) -> None:
        """Count newly inserted keys, and page in some of the Bloom filter's next segment if the current one is nearly
        full.
        """
        self._free_keys -= key_count
        if self._free_keys < (prefault_threshold := self._capacity // _PREFAULT_FREE_DIVISOR):
            next_segment = self._ensure_next_segment()
            blocks_due = len(next_segment) * (prefault_threshold - self._free_keys) // prefault_threshold
            if blocks_due > self._prefaulted_blocks:
                pages = next_segment[self._prefaulted_blocks : blocks_due : _BLOCKS_PER_PAGE, 0]
                pages[:] = _ZERO
                self._prefaulted_blocks += len(pages) * _BLOCKS_PER_PAGE

    def _ensure_next_segment(self) -> npt.NDArray[np.uint64]:
        if self._next_segment is None:
            self._next_segment = _new_segment(2 * self._capacity)
        return self._next_segment


def _new_segment(key_capacity: int) -> npt.NDArray[np.uint64]:
    """Allocate an empty filter segment, in huge pages if it is large enough.

    Keys are spread over all pages, so with small pages nearly every probe walks the page tables and takes twice as
    long. A virtual machine walks two sets of page tables.
    """
    word_count = -(-key_capacity // KEYS_PER_BLOCK) * _WORDS_PER_BLOCK
    memory = mmap.mmap(-1, word_count * _WORD_BYTES + _HUGE_PAGE_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE") and word_count * _WORD_BYTES >= _HUGE_PAGE_BYTES:
        with suppress(OSError):  # A kernel without transparent huge pages rejects the hint with EINVAL.
            memory.madvise(mmap.MADV_HUGEPAGE)
    all_words: npt.NDArray[np.uint64] = np.frombuffer(memory, np.uint64)
    aligned_start = -int(all_words.ctypes.data) % _HUGE_PAGE_BYTES // _WORD_BYTES
    return all_words[aligned_start : aligned_start + word_count].reshape(-1, _WORDS_PER_BLOCK)
