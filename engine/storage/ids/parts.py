"""Encodes and searches the parts of the id index's runs. A part is one LMDB value and a static hash table.

A run divides the key space evenly among its parts, and a part divides its share evenly among its buckets. A key's part
and bucket are therefore computed, and no directory of keys is needed in memory. A part consists of u64 words:

=========  ==============  =========================================================================================
section    words           contents
=========  ==============  =========================================================================================
header     6               the part's salt, its number of entries, and zeros that align the buckets to cache lines
buckets    8 per bucket    0-5: a Bloom filter of the bucket's keys
                           6: the index of the bucket's first entry << 32 | its number of entries
                           7: the checksum of the bucket << 32 | the checksum of its entries
entries    by family       all entries, sorted by key
padding    0 or more       zeros, so that LMDB gives a small part its own page
trailer    1               the xxh3-64 checksum of everything before it
=========  ==============  =========================================================================================

A search verifies each bucket and each entry that it relies on. The checksums start from a value that differs for every
bucket of every run, so a page of zeros or an intact page in the wrong place also fails the check.
"""

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt
import xxhash

from engine.core.formats.records import Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.u128 import ONE, ZERO
from engine.storage.environment import has_valid_checksum
from engine.storage.ids.filter import probe_block, select_bit
from engine.storage.ids.memtable import can_combine, combine_entries
from engine.storage.jit import copy_row, entry, helper, load_word, prefetch_address

EncodedPart: TypeAlias = npt.NDArray[np.uint64]

ENTRIES_PER_BUCKET: Final = 24
"""Average number of entries in a bucket. A bucket then costs 2.7 bytes per entry, and has 16 filter bits for each."""
HEADER_WORDS: Final = 6
BUCKET_WORDS: Final = 8
_FILTER_WORDS: Final = 6
_EXTENT_WORD: Final = 6
_CHECKSUMS_WORD: Final = 7

_PLACEMENT_BITS: Final = np.uint64(37)
"""Number of leading bits of a key that select its part and bucket. A run can have 2^27 parts."""
_UNUSED_BITS: Final = np.uint64(64) - _PLACEMENT_BITS
_PLACEMENT_MASK: Final = (ONE << _PLACEMENT_BITS) - ONE
_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)
_PREFETCH_DISTANCE: Final = 16

RECENT: Final = 1
"""Scope bit for the entries whose keys the Bloom filter in memory still covers. It equals a hit of that filter."""
OLD: Final = 2
"""Scope bit for all earlier entries."""

# The columns of a directory, which has one row per run. `engine.storage.ids.runs` explains them.
DIRECTORY_WORDS: Final = 8
_SALT, _PARTS, _BUCKETS, _FIRST_KEY, _WRITTEN_PARTS, _SCOPE, _ADDRESSES, _SLOT_MASK = range(DIRECTORY_WORDS)

# The results of `search_runs`.
FINISHED, NEEDS_ADDRESS, DAMAGED = range(3)


def first_key_of_part(part: int, parts: int) -> int:
    """Return the smallest key that belongs to a part of a run, or 2^64 if `part` equals `parts`."""
    return -(-(part << int(_PLACEMENT_BITS)) // parts) << int(_UNUSED_BITS)


def part_of_key(key: int, parts: int) -> int:
    """Return the index of the part that holds `key` in a run of `parts` parts."""
    return (key >> int(_UNUSED_BITS)) * parts >> int(_PLACEMENT_BITS)


@helper
def _find_part(key: np.uint64, parts: np.uint64) -> np.uint64:
    return ((key >> _UNUSED_BITS) * parts) >> _PLACEMENT_BITS


@helper
def _find_bucket(key: np.uint64, parts: np.uint64, buckets: np.uint64) -> np.int64:
    return np.int64(((((key >> _UNUSED_BITS) * parts) & _PLACEMENT_MASK) * buckets) >> _PLACEMENT_BITS)


@helper
def _count_entries_before(entries: Words, part: int, parts: int) -> int:
    low, high = 0, len(entries)
    while low < high:
        middle = (low + high) >> 1
        if _find_part(entries[middle, 0], np.uint64(parts)) < np.uint64(part):
            low = middle + 1
        else:
            high = middle
    return low


@entry("UniTuple(i8, 2)(u8[:, ::1], i8, i8)")
def find_part_bounds(entries: Words, part: int, parts: int) -> tuple[int, int]:
    """Return the start and end of those sorted `entries` that belong to one part of a run with `parts` parts."""
    return _count_entries_before(entries, part, parts), _count_entries_before(entries, part + 1, parts)


@helper
def _mix(state: np.uint64, word: np.uint64) -> np.uint64:
    product = (state ^ word) * _MULTIPLIER
    return product ^ (product >> SHIFT_32)


@helper
def _checksum(address: np.uint64, first_word: int, word_count: int, even: np.uint64, odd: np.uint64) -> np.uint64:
    """Return a 32-bit checksum of an even number of words. Its two lanes start from `even` and `odd`."""
    for pair in range(word_count // 2):
        even = _mix(even, load_word(address, first_word + 2 * pair))
        odd = _mix(odd, load_word(address, first_word + 2 * pair + 1))
    return _mix(even, odd * _MULTIPLIER) >> SHIFT_32


@helper
def _checksum_bucket(address: np.uint64, start: int, salt: np.uint64) -> np.uint64:
    """Return the checksum of the bucket that begins `start` words into the part at `address`."""
    even = _mix(salt * _MULTIPLIER, load_word(address, start + _EXTENT_WORD))
    odd = _mix(np.uint64(start) << SHIFT_32, load_word(address, start + _CHECKSUMS_WORD) & LOW_32_MASK)
    return _checksum(address, start, _FILTER_WORDS, even, odd)


@entry("void(u8[::1], u8, u8[:, ::1], u8, u4[::1])")
def _fill_buckets(
    value: EncodedPart, address: np.uint64, entries: Words, parts: np.uint64, ends: npt.NDArray[np.uint32]
) -> None:
    """Fill the zeroed buckets of the part `value`, which is at `address` and already has its header and entries.

    `ends` is zeroed scratch space with one element per bucket.
    """
    for index in range(len(entries)):
        bucket = int(_find_bucket(entries[index, 0], parts, np.uint64(len(ends))))
        # This also sets bits in the two words after the filter, which the next loop overwrites.
        probe_block(address + np.uint64(8 * (HEADER_WORDS + BUCKET_WORDS * bucket)), entries[index, 0], True)
        ends[bucket] = index + 1
    salt, width, end = value[0], entries.shape[1], 0
    entries_start = HEADER_WORDS + BUCKET_WORDS * len(ends)
    for bucket in range(len(ends)):
        start, first, end = HEADER_WORDS + BUCKET_WORDS * bucket, end, max(end, int(np.int64(ends[bucket])))
        value[start + _EXTENT_WORD] = np.uint64(first) << SHIFT_32 | np.uint64(end - first)
        value[start + _CHECKSUMS_WORD] = _checksum(
            address, entries_start + first * width, (end - first) * width, salt, salt
        )
        value[start + _CHECKSUMS_WORD] |= _checksum_bucket(address, start, salt) << SHIFT_32


def encode_part(entries: Words, salt: int, parts: int, buckets: int) -> EncodedPart:
    """Encode the sorted entries, shape (n, width), of one part of a run that has `parts` parts."""
    entries_start = HEADER_WORDS + BUCKET_WORDS * buckets
    value = np.zeros(entries_start + entries.size + 1, np.uint64)
    value[0], value[1] = salt, len(entries)
    value[entries_start : entries_start + entries.size] = entries.reshape(-1)
    _fill_buckets(value, np.uint64(value.ctypes.data), entries, np.uint64(parts), np.zeros(buckets, np.uint32))
    return _add_trailer(value)


def pad_part(value: EncodedPart, bytes_min: int) -> EncodedPart:
    """Return a part with at least `bytes_min` bytes, which must be a multiple of 8."""
    if value.nbytes >= bytes_min:
        return value
    padded_value = np.zeros(bytes_min // 8, np.uint64)
    padded_value[: len(value) - 1] = value[:-1]
    return _add_trailer(padded_value)


def _add_trailer(value: EncodedPart) -> EncodedPart:
    value[-1:] = np.frombuffer(xxhash.xxh3_64_digest(value[:-1].data), np.uint64)
    return value


def decode_part(value: bytes | memoryview, salt: int, buckets: int, width: int) -> Words | None:
    """Return a copy of a part's entries, shape (n, width), or None if the value is damaged or is another part."""
    if not has_valid_checksum(value) or (words := np.frombuffer(value, np.uint64)).item(0) != salt:
        return None
    return words[HEADER_WORDS + BUCKET_WORDS * buckets :][: words.item(1) * width].reshape(-1, width).copy()


@helper
def _sort_by_key(entries: Words, parts: np.uint64, offsets: npt.NDArray[np.uint32], output: Words, width: int) -> None:
    """Sort by distributing the entries over more slots than entries, which leaves little for an insertion sort."""
    slots = np.uint64(len(offsets) - 1)
    for index in range(len(entries)):
        offsets[_find_bucket(entries[index, 0], parts, slots) + 1] += 1
    total = 0
    for index in range(len(offsets)):
        total += offsets[index]
        offsets[index] = total
    for index in range(len(entries)):
        slot = _find_bucket(entries[index, 0], parts, slots)
        for word in range(width):
            output[offsets[slot], word] = entries[index, word]
        offsets[slot] += 1
    for index in range(1, len(output)):
        target = index
        while target > 0 and output[target - 1, 0] > output[target, 0]:
            for word in range(width):
                output[target, word], output[target - 1, word] = output[target - 1, word], output[target, word]
            target -= 1


@entry("i8(u8[:, ::1], u8, u4[::1], u8[:, ::1])")
def _sort_and_combine(entries: Words, parts: np.uint64, offsets: npt.NDArray[np.uint32], output: Words) -> int:
    if entries.shape[1] == 2:  # Most entries have this width, and a constant lets the compiler unroll the copies.
        _sort_by_key(entries, parts, offsets, output, 2)
        return len(output)
    _sort_by_key(entries, parts, offsets, output, entries.shape[1])
    count = 0
    for index in range(len(output)):
        earlier = count - 1
        while earlier >= 0 and output[earlier, 0] == output[index, 0]:
            if can_combine(output[earlier], output[index]):
                combine_entries(output[earlier], output[index])
                break
            earlier -= 1
        else:
            copy_row(output, count, output, index)
            count += 1
    return count


def sort_and_combine(entries: Words, parts: int) -> Words:
    """Sort the entries of one part of a run with `parts` parts, and combine those that `can_combine`."""
    output, offsets = np.empty_like(entries), np.zeros(2 * len(entries) + 2, np.uint32)
    return output[: _sort_and_combine(entries, np.uint64(parts), offsets, output)]


@helper
def _find_address(run: npt.NDArray[np.uint64], part: np.uint64) -> np.uint64:
    """Return the address of a part from its run's address cache, or 0 if it is not cached."""
    slot = 2 * int(np.int64(part & run[_SLOT_MASK]))
    return load_word(run[_ADDRESSES], slot + 1) if load_word(run[_ADDRESSES], slot) == part else ZERO


@helper
def _find_bucket_start(run: npt.NDArray[np.uint64], key: np.uint64) -> int:
    return HEADER_WORDS + BUCKET_WORDS * int(_find_bucket(key, run[_PARTS], run[_BUCKETS]))


@helper
def _search_part(
    run: npt.NDArray[np.uint64], part: np.uint64, address: np.uint64, key: np.uint64, matches: Words, match_count: int
) -> int:
    """Append a part's entries with `key` to `matches`. Return the new count, or -1 if a checksum is wrong."""
    start, salt, width = _find_bucket_start(run, key), run[_SALT] + part, matches.shape[1]
    checksums, missing_bits = load_word(address, start + _CHECKSUMS_WORD), ZERO
    if _checksum_bucket(address, start, salt) != checksums >> SHIFT_32:
        return -1
    for word in range(_FILTER_WORDS):
        missing_bits |= ~load_word(address, start + word) & select_bit(key, word)
    if missing_bits != ZERO:
        return match_count
    extent = load_word(address, start + _EXTENT_WORD)
    first_word = int(HEADER_WORDS + BUCKET_WORDS * np.int64(run[_BUCKETS]) + width * np.int64(extent >> SHIFT_32))
    entry_count = int(np.int64(extent & LOW_32_MASK))
    if _checksum(address, first_word, entry_count * width, salt, salt) != checksums & LOW_32_MASK:
        return -1
    for index in range(entry_count):
        if load_word(address, first_word + index * width) == key:
            if match_count < len(matches):
                for word in range(width):
                    matches[match_count, word] = load_word(address, first_word + index * width + word)
            match_count += 1
    return match_count


@entry("UniTuple(i8, 4)(u8[:, ::1], u8[::1], u1[::1], i8[::1], u8[:, ::1], i8, i8, i8)")
def search_runs(
    directory: Words,
    keys: npt.NDArray[np.uint64],
    scopes: npt.NDArray[np.uint8],
    key_indexes: npt.NDArray[np.int64],
    matches: Words,
    first_run: int,
    first_index: int,
    match_count: int,
) -> tuple[int, int, int, int]:
    """Search each run for the keys that share a scope bit with it, and append the entries found to `matches`.

    Returns the result, and the run, key index and match count at which the search stopped. After `NEEDS_ADDRESS`, the
    caller caches the address of that key's part and passes the three numbers back. Counting continues after `matches`
    is full, so that the caller can retry with larger arrays.

    A key that is found gains the scope `RECENT`, because the step that ends an old cross-group transaction adds an
    entry without adding its key to the Bloom filter. The oldest runs must therefore come first.
    """
    for run_index in range(first_run, len(directory)):
        run = directory[run_index]
        for index in range(first_index if run_index == first_run else 0, len(keys)):
            if not scopes[index] & run[_SCOPE]:
                continue
            later_key = keys[min(index + _PREFETCH_DISTANCE, len(keys) - 1)]
            later_offset = np.uint64(8 * _find_bucket_start(run, later_key))
            prefetch_address(_find_address(run, _find_part(later_key, run[_PARTS])) + later_offset)
            part = _find_part(keys[index], run[_PARTS])
            if keys[index] < run[_FIRST_KEY] or part >= run[_WRITTEN_PARTS]:
                continue
            address = _find_address(run, part)
            if address == ZERO:
                return NEEDS_ADDRESS, run_index, index, match_count
            new_count = _search_part(run, part, address, keys[index], matches, match_count)
            if new_count < 0:
                return DAMAGED, run_index, index, match_count
            for match in range(match_count, min(new_count, len(matches))):
                key_indexes[match] = index
                scopes[index] |= RECENT
            match_count = new_count
    return FINISHED, 0, 0, match_count
