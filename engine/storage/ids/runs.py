"""Searches sorted runs, which are immutable arrays of id index entries, in place in LMDB's memory map.

A run is split into parts of bounded size, each one LMDB value, so that no single write stalls payments. Keys are
uniformly distributed hashes, so an interpolation search usually reads only one or two cache lines of a part.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.kernel.u128 import ONE, ZERO
from engine.core.records import Words
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.jit import SHIFT_16, SHIFT_32, SHIFT_48, MappedWords, entry, helper, load_word, outlined

# Each run part in LMDB has a sparse index in memory, with the first key and a checksum of every 4 KiB block.
#
# A search therefore reads only one block of a part, and damage elsewhere in the part cannot mislead it. If a search
# misses an id that passed the filter, the checksum shows whether the block was damaged, which would let that id be
# posted twice.

BLOCK_WORDS: Final = 512
_CHECKSUM_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)


@helper
def checksum_entries(address: np.uint64, width: int, first: int, end: int) -> np.uint64:
    """Return a checksum of the id index entries from index `first` up to `end` in the array at `address`.

    Changing one 64-bit word always changes the checksum, and changing several almost certainly does.
    """
    even, odd = _CHECKSUM_MULTIPLIER, _CHECKSUM_MULTIPLIER
    for word in range(first * width, end * width, 2):  # Two independent sums run in parallel in the processor.
        even = (even ^ load_word(address, word)) * _CHECKSUM_MULTIPLIER
        odd = (odd ^ load_word(address, word + 1)) * _CHECKSUM_MULTIPLIER
        even ^= even >> SHIFT_32
        odd ^= odd >> SHIFT_32
    return even ^ (odd * _CHECKSUM_MULTIPLIER)


@helper
def scale_span(span: int, part: np.uint64, total: np.uint64) -> int:
    """Return approximately `span * part / total`, and never more than `span`. `span` must be below 2^31."""
    if total >> SHIFT_48 != ZERO:
        part, total = part >> SHIFT_32, total >> SHIFT_32
    elif total >> SHIFT_32 != ZERO:
        part, total = part >> SHIFT_16, total >> SHIFT_16
    return int((part * np.uint64(span)) // (total + ONE))


@helper
def find_start_block(sparse_index: np.uint64, blocks: int, key: np.uint64) -> int:
    """Return the 4 KiB block of a sorted array at which a search for `key` starts, using the array's sparse index.

    That is the last block whose first key is smaller than `key`, or block 0.
    """
    first_key, last_key = load_word(sparse_index, 0), load_word(sparse_index, 2 * (blocks - 1))
    if key <= first_key:
        return 0
    if key > last_key:
        return blocks - 1
    # Keys are uniform, so this guess is at most a block or so off.
    block = int(np.int64(scale_span(blocks - 1, key - first_key, last_key - first_key)))
    while load_word(sparse_index, 2 * block) >= key:
        block -= 1
    while load_word(sparse_index, 2 * (block + 1)) < key:
        block += 1
    return block


@entry("void(u8, i8, i8, u8[:, ::1])")
def _build_sparse_index(address: np.uint64, width: int, entries: int, sparse_index: Words) -> None:
    block_entries = BLOCK_WORDS // width
    for block in range(len(sparse_index)):
        sparse_index[block, 0] = load_word(address, block * block_entries * width)
        sparse_index[block, 1] = checksum_entries(
            address, width, block * block_entries, min((block + 1) * block_entries, entries)
        )


def add_sparse_index(part: MappedWords, width: int) -> MappedWords:
    """Attach a sparse index to one part of a sorted run, with the first key and a checksum of every 4 KiB block.

    A part that was copied into memory needs none and is returned unchanged.
    """
    if part.owner is not None:
        return part
    sparse_index = np.empty((-(-part.entries // (BLOCK_WORDS // width)), 2), np.uint64)
    _build_sparse_index(np.uint64(part.address), width, part.entries, sparse_index)
    return part._replace(sparse_index=sparse_index)


PART_BYTES: Final = 512 << 10

_U64: Final = "u8[::1]"
_I64: Final = "i8[::1]"
_INTERPOLATION_SPAN_MIN: Final = 8
_INTERPOLATION_STEPS_MAX: Final = 6


class IdRun(NamedTuple):
    """A sorted run: an immutable, sorted sequence of id index entries, stored in parts of bounded size."""

    number: int
    """The number that identifies this sorted run among those with the same kind of entry, in LMDB and in the
    manifest.
    """
    level: int
    """The LSM level of this sorted run, which is the number of merges that its entries have been through."""
    parts: tuple[MappedWords, ...]

    @property
    def entry_count(self) -> int:
        """The total number of id index entries in this sorted run."""
        return sum(run_part.entries for run_part in self.parts)


class RunDirectory(NamedTuple):
    """The memory addresses and first keys of all parts of several sorted runs, as flat arrays for compiled searches."""

    run_starts: npt.NDArray[np.int64]
    """For each sorted run, the index at which its parts start in the directory's other arrays. Shape (runs + 1,).

    The last element is the total number of parts.
    """
    first_keys: npt.NDArray[np.uint64]
    addresses: npt.NDArray[np.uint64]
    entries: npt.NDArray[np.int64]
    sparse_indexes: npt.NDArray[np.uint64]
    """For each part of the sorted runs, the memory address of its sparse index, or 0 if it is an in-memory copy."""


def build_directory(runs: Sequence[IdRun]) -> RunDirectory:
    """Build flat arrays with the memory addresses and first keys of all parts of the sorted `runs`, in order."""
    run_parts = [run_part for run in runs for run_part in run.parts]
    return RunDirectory(
        np.cumsum([0, *(len(run.parts) for run in runs)], dtype=np.int64),
        np.array([run_part.first_key for run_part in run_parts], np.uint64),
        np.array([run_part.address for run_part in run_parts], np.uint64),
        np.array([run_part.entries for run_part in run_parts], np.int64),
        np.array(
            [0 if run_part.sparse_index is None else run_part.sparse_index.ctypes.data for run_part in run_parts],
            np.uint64,
        ),
    )


@helper
def _find_start_part(first_keys: npt.NDArray[np.uint64], start: int, end: int, key: np.uint64) -> int:
    """Return the index of the part of a sorted run at which a search for `key` starts.

    That is the last part whose first key is smaller than `key`, or `start` if there is none.
    """
    low, high = start, end
    while high - low > 1:
        middle = (low + high) // 2
        if first_keys[middle] < key:
            low = middle
        else:
            high = middle
    return low


@outlined
def _lower_bound(address: np.uint64, width: int, low: int, high: int, key: np.uint64) -> int:
    """Return the index of the first entry between `low` and `high` whose key is at least `key`, or `high`."""
    guesses = 0
    while high - low > _INTERPOLATION_SPAN_MIN and guesses < _INTERPOLATION_STEPS_MAX:
        first_key, last_key = load_word(address, low * width), load_word(address, (high - 1) * width)
        if key <= first_key:
            return low
        if key > last_key:
            return high
        guess = low + scale_span(high - 1 - low, key - first_key, last_key - first_key)
        # The guess is off by about the square root of the span, so probe that far to each side of it.
        margin = 1
        while margin * margin < high - low:
            margin *= 2
        below, above = max(low, guess - margin), min(high - 1, guess + margin)
        if load_word(address, below * width) >= key:
            high = below
        elif load_word(address, above * width) >= key:
            low, high = below + 1, above
        else:
            low = above + 1
        guesses += 1
    while low < high:
        middle = (low + high) // 2
        if load_word(address, middle * width) < key:
            low = middle + 1
        else:
            high = middle
    return low


@entry(f"i8({_I64}, {_U64}, {_U64}, {_I64}, {_U64}, {_U64}, {_I64}, u8[:, ::1], i8)")
def _find(
    run_starts: npt.NDArray[np.int64],
    first_keys: npt.NDArray[np.uint64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    sparse_indexes: npt.NDArray[np.uint64],
    keys: npt.NDArray[np.uint64],
    key_indexes: npt.NDArray[np.int64],
    matches: Words,
    match_count: int,
) -> int:
    width = matches.shape[1]
    block_entries = BLOCK_WORDS // width
    for run in range(len(run_starts) - 1):
        end = run_starts[run + 1]
        for index in range(len(keys)):
            part_index = _find_start_part(first_keys, run_starts[run], end, keys[index])
            entry = -1
            while part_index < end:
                address, count = addresses[part_index], entries[part_index]
                if entry < 0:
                    low, high = 0, count
                    if sparse_indexes[part_index] != ZERO:
                        low = block_entries * find_start_block(
                            sparse_indexes[part_index], (count + block_entries - 1) // block_entries, keys[index]
                        )
                        high = min(low + block_entries, count)
                    entry = _lower_bound(address, width, low, high, keys[index])
                while entry < count and load_word(address, entry * width) == keys[index]:
                    if match_count < len(matches):
                        key_indexes[match_count] = index
                        for word in range(width):
                            matches[match_count, word] = load_word(address, entry * width + word)
                    match_count += 1
                    entry += 1
                if entry < count:
                    break
                part_index, entry = part_index + 1, 0
    return match_count


def find_entries(
    directory: RunDirectory,
    keys: npt.NDArray[np.uint64],
    key_indexes: npt.NDArray[np.int64],
    matches: Words,
    match_count: int,
) -> int:
    """Search the id index's sorted runs for `keys`, shape (k,), and append the matching entries to `matches`.

    `matches` has shape (r, width), and each key's index goes to `key_indexes`, shape (r,). Writing starts at
    `match_count`, and the new count is returned. Counting continues past r, so that the caller can retry with larger
    arrays.
    """
    if not len(directory.entries):
        return match_count
    return int(_find(*directory, keys, key_indexes, matches, match_count))


@entry(f"b1({_I64}, {_U64}, {_U64}, {_I64}, {_U64}, {_U64}, i8)")
def _has_damaged_block(
    run_starts: npt.NDArray[np.int64],
    first_keys: npt.NDArray[np.uint64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    sparse_indexes: npt.NDArray[np.uint64],
    keys: npt.NDArray[np.uint64],
    width: int,
) -> bool:
    block_entries = BLOCK_WORDS // width
    for run in range(len(run_starts) - 1):
        for key in keys:
            part_index = _find_start_part(first_keys, run_starts[run], run_starts[run + 1], key)
            while part_index < run_starts[run + 1] and first_keys[part_index] <= key:
                sparse_index, count = sparse_indexes[part_index], entries[part_index]
                blocks = (count + block_entries - 1) // block_entries if sparse_index != ZERO else 0
                block = find_start_block(sparse_index, blocks, key) if blocks else 0
                while block < blocks and load_word(sparse_index, 2 * block) <= key:
                    end = min((block + 1) * block_entries, count)
                    if checksum_entries(addresses[part_index], width, block * block_entries, end) != load_word(
                        sparse_index, 2 * block + 1
                    ):
                        return True
                    block += 1
                part_index += 1
    return False


def is_search_path_damaged(directory: RunDirectory, keys: npt.NDArray[np.uint64], family: EntryFamily) -> bool:
    """Return whether a search of the sorted runs for `keys`, shape (k,), reads a 4 KiB block with a wrong checksum."""
    return len(directory.entries) > 0 and bool(_has_damaged_block(*directory, keys, ENTRY_WORDS[family]))


@entry("void(u8, i8, u8[::1])")
def _copy_keys(address: np.uint64, width: int, keys: npt.NDArray[np.uint64]) -> None:
    for index in range(len(keys)):
        keys[index] = load_word(address, index * width)


def read_part_keys(part: MappedWords, family: EntryFamily = EntryFamily.IDS) -> npt.NDArray[np.uint64]:
    """Return a copy of the transfer id hashes in one stored part of a sorted run."""
    keys = np.empty(part.entries, np.uint64)
    _copy_keys(np.uint64(part.address), ENTRY_WORDS[family], keys)
    return keys


def entries_per_part(family: EntryFamily, part_bytes: int = PART_BYTES) -> int:
    """Return how many id index entries of the given kind fit in one stored part of a sorted run."""
    return max(1, part_bytes // (8 * ENTRY_WORDS[family]))
