"""Bloom filters of 64-bit keys, and the fixed-size filter that rules out new ids among the recent ones.

A segment is a split block Bloom filter (Putze, Sanders, Singler: Cache-, Hash- and Space-Efficient Bloom Filters,
2007). Each key maps to one 512-bit cache line and sets one bit in each of its 64-bit words, so a lookup costs one cache
miss per segment. At four bytes per key, a full segment has a false positive rate of 0.002%.
"""

import mmap
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.extending import intrinsic

from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.compiler.prefetch import prefetch
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.u128 import ONE
from engine.storage.jit import entry, helper

KEYS_PER_BLOCK: Final = 16
SEGMENT_KEYS: Final = 1 << 21
"""Number of ids that fit in each of the two segments of a `RecentIdFilter`. A segment takes 8 MiB."""

WORDS_PER_BLOCK: Final = 8
_MIX_MULTIPLIER: Final = np.uint64(0x9FB21C651E98DF25)
_BITS_PER_WORD_INDEX: Final = np.uint64(6)
_BIT_MASK: Final = np.uint64(63)
_DISCARDED_LOW_BITS: Final = np.uint64(16)
_ZERO: Final = np.uint64(0)
_PREFETCH_DISTANCE: Final = 24
"""Number of keys that a loop looks ahead to prefetch their blocks into the CPU cache."""
_WORD_BYTES: Final = 8
_HUGE_PAGE_BYTES: Final = 2 << 20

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
def select_bit(key: np.uint64, word: int) -> np.uint64:
    """Return the bit that a key sets in one word of its block."""
    return ONE << (
        (key * _MIX_MULTIPLIER) >> (_DISCARDED_LOW_BITS + np.uint64(word) * _BITS_PER_WORD_INDEX) & _BIT_MASK
    )


@intrinsic
def _probe_block_intrinsic(typing_context: Any, address: Any, key: Any, should_insert: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        word_type = ir.IntType(64)
        block_type, first_lane = ir.VectorType(word_type, WORDS_PER_BLOCK), ir.IntType(32)(0)
        mixed_key = builder.mul(arguments[1], word_type(int(_MIX_MULTIPLIER)))
        lanes = builder.insert_element(block_type(None), mixed_key, first_lane)
        lanes = builder.shuffle_vector(lanes, lanes, ir.VectorType(first_lane.type, WORDS_PER_BLOCK)(None))
        shifts = [int(_DISCARDED_LOW_BITS) + word * int(_BITS_PER_WORD_INDEX) for word in range(WORDS_PER_BLOCK)]
        bit_mask = block_type(int(_BIT_MASK))
        bits = builder.shl(block_type(1), builder.and_(builder.lshr(lanes, block_type(shifts)), bit_mask))
        pointer = builder.inttoptr(arguments[0], block_type.as_pointer())
        block = builder.load(pointer, align=_WORD_BYTES)
        updated_block = builder.or_(block, bits)
        with builder.if_then(arguments[2]):
            builder.store(updated_block, pointer, align=_WORD_BYTES)
        changed_words = builder.bitcast(builder.icmp_unsigned("!=", block, updated_block), ir.IntType(WORDS_PER_BLOCK))
        return builder.icmp_unsigned("==", changed_words, changed_words.type(0))

    return types.boolean(types.uint64, types.uint64, types.boolean), generate


probe_block: Final[Callable[[np.uint64, np.uint64, bool], bool]] = cast(Any, _probe_block_intrinsic)
"""Return whether the block at an address has the `select_bit` of a key in every word, and optionally set those bits.

It uses vector instructions, because Numba compiles a loop over the eight words to much slower scalar code.
"""


@helper
def probe_key(segment: npt.NDArray[np.uint64], key: np.uint64, should_insert: bool) -> bool:
    """Return whether a key may be in a segment, and optionally add it."""
    address = np.uint64(segment.ctypes.data) + _find_block(segment, key) * np.uint64(WORDS_PER_BLOCK * _WORD_BYTES)
    return probe_block(address, key, should_insert)


@entry(f"void({_SEGMENT_TYPE}, {_KEYS_TYPE})")
def insert_keys(segment: npt.NDArray[np.uint64], keys: npt.NDArray[np.uint64]) -> None:
    """Add `keys`, shape (n,), to a segment, shape (blocks, 8)."""
    for index in range(len(keys)):
        _prefetch_later_block(segment, keys, index)
        probe_key(segment, keys[index], True)


@entry(f"void({_SEGMENT_TYPE}, {_SEGMENT_TYPE}, {_KEYS_TYPE}, u1[::1], b1)")
def probe_segments(
    current: npt.NDArray[np.uint64],
    previous: npt.NDArray[np.uint64],
    keys: npt.NDArray[np.uint64],
    hits: npt.NDArray[np.uint8],
    should_insert: bool,
) -> None:
    """Set `hits` to 1 for each key that may be in either segment, and to 0 for the others and for the key 0.

    If `should_insert` is true, each key is added to `current` in the same pass. The segments may be the same array.
    """
    for index in range(len(keys)):
        _prefetch_later_block(current, keys, index)
        _prefetch_later_block(previous, keys, index)
        key = keys[index]
        if key == _ZERO:
            hits[index] = 0
            continue
        # `previous` comes first, because it would contain the inserted key if it is the same array.
        hits[index] = probe_key(previous, key, False) | probe_key(current, key, should_insert)


_probe_segments: Final = skip_type_checks(probe_segments)
_insert_keys: Final = skip_type_checks(insert_keys)


class RecentIdFilter:
    """A Bloom filter of the nonzero u64 keys that were inserted since the second to last `rotate`."""

    def __init__(self, segment_keys: int = SEGMENT_KEYS) -> None:
        """Allocate two empty segments with room for `segment_keys` keys each."""
        self._current = self._previous = allocate_segment(segment_keys)
        self._next = allocate_segment(segment_keys)
        for segment in (self._current, self._next):
            segment.fill(0)  # Paging it in later would stall all replicas at once, for at least 2 ms per MiB.

    def rotate(self) -> None:
        """Forget the keys of the older segment, and insert further keys there."""
        self._next.fill(0)
        self._current, self._previous, self._next = self._next, self._current, self._current

    def insert(self, keys: npt.NDArray[np.uint64]) -> None:
        """Add `keys`, a C-contiguous uint64 array of shape (n,), to the filter."""
        _insert_keys(self._current, keys)

    def probe(self, keys: npt.NDArray[np.uint64], *, should_insert: bool = False) -> npt.NDArray[np.uint8]:
        """Return 1 for each of `keys`, shape (n,), that may be in the filter, and 0 for the others."""
        hits = np.empty(len(keys), np.uint8)
        probe_segments(self._current, self._previous, keys, hits, should_insert)
        return hits

    def probe_into(self, keys: npt.NDArray[np.uint64], hits: npt.NDArray[np.uint8]) -> None:
        """Write the result of `probe` for a C-contiguous uint64 array into a uint8 array of that shape."""
        _probe_segments(self._current, self._previous, keys, hits, False)


def allocate_segment(key_capacity: int) -> npt.NDArray[np.uint64]:
    """Allocate an empty filter segment, in huge pages if it is large enough.

    Keys are spread over all pages, so with small pages nearly every probe walks the page tables and takes twice as
    long. A virtual machine walks two sets of page tables.
    """
    word_count = -(-key_capacity // KEYS_PER_BLOCK) * WORDS_PER_BLOCK
    memory = mmap.mmap(-1, word_count * _WORD_BYTES + _HUGE_PAGE_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE") and word_count * _WORD_BYTES >= _HUGE_PAGE_BYTES:
        with suppress(OSError):  # A kernel without transparent huge pages rejects the hint with EINVAL.
            memory.madvise(mmap.MADV_HUGEPAGE)
    all_words: npt.NDArray[np.uint64] = np.frombuffer(memory, np.uint64)
    aligned_start = -int(all_words.ctypes.data) % _HUGE_PAGE_BYTES // _WORD_BYTES
    return all_words[aligned_start : aligned_start + word_count].reshape(-1, WORDS_PER_BLOCK)
