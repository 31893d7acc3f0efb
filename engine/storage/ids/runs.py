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
from engine.storage.ids.entries import WIDTH, Family
from engine.storage.jit import SHIFT_16, SHIFT_32, SHIFT_48, MappedWords, entry, helper, outlined, state_at

# Each run part in LMDB has a sparse index in memory, with the first key and a checksum of every 4 KiB block.
#
# A search therefore reads only one block of a part, and damage elsewhere in the part cannot mislead it. If a search
# misses an id that passed the filter, the checksum shows whether the block was damaged, which would let that id be
# posted twice.

BLOCK_WORDS: Final = 512
_ODD: Final = np.uint64(0x9E3779B97F4A7C15)


@helper
def sum_of(address: np.uint64, width: int, first: int, end: int) -> np.uint64:
    """Return a checksum of the entries from `first` up to `end`.

    Changing one word always changes the checksum, and changing several almost certainly does.
    """
    even, odd = _ODD, _ODD
    for word in range(first * width, end * width, 2):  # Two independent sums run in parallel in the processor.
        even = (even ^ state_at(address, word)) * _ODD
        odd = (odd ^ state_at(address, word + 1)) * _ODD
        even ^= even >> SHIFT_32
        odd ^= odd >> SHIFT_32
    return even ^ (odd * _ODD)


@helper
def share_of(span: int, part: np.uint64, whole: np.uint64) -> int:
    """Return approximately `span * part / total`, and never more than `span`. `span` must be below 2^31."""
    if whole >> SHIFT_48 != ZERO:
        part, whole = part >> SHIFT_32, whole >> SHIFT_32
    elif whole >> SHIFT_32 != ZERO:
        part, whole = part >> SHIFT_16, whole >> SHIFT_16
    return int((part * np.uint64(span)) // (whole + ONE))


@helper
def block_with(outline: np.uint64, blocks: int, key: np.uint64) -> int:
    """Return the block where a search for `key` starts: the last block whose first key is smaller, or block 0."""
    first, last = state_at(outline, 0), state_at(outline, 2 * (blocks - 1))
    if key <= first:
        return 0
    if key > last:
        return blocks - 1
    # Keys are uniform, so this guess is at most a block or so off.
    block = int(np.int64(share_of(blocks - 1, key - first, last - first)))
    while state_at(outline, 2 * block) >= key:
        block -= 1
    while state_at(outline, 2 * (block + 1)) < key:
        block += 1
    return block


@entry("void(u8, i8, i8, u8[:, ::1])")
def _outline(address: np.uint64, width: int, entries: int, outline: Words) -> None:
    block_entries = BLOCK_WORDS // width
    for block in range(len(outline)):
        outline[block, 0] = state_at(address, block * block_entries * width)
        outline[block, 1] = sum_of(address, width, block * block_entries, min((block + 1) * block_entries, entries))


def with_outline(part: MappedWords, width: int) -> MappedWords:
    """Return the run part with its sparse index attached. A part that was copied into memory needs none."""
    if part.owner is not None:
        return part
    sparse_index = np.empty((-(-part.entries // (BLOCK_WORDS // width)), 2), np.uint64)
    _outline(np.uint64(part.address), width, part.entries, sparse_index)
    return part._replace(outline=sparse_index)


PART_BYTES: Final = 512 << 10

_U64: Final = "u8[::1]"
_I64: Final = "i8[::1]"
_GUESS_SPAN: Final = 8
_GUESSES_MAX: Final = 6


class Run(NamedTuple):
    """An immutable, sorted sequence of id index entries, split into parts."""

    number: int
    """The number that identifies the run within its family, in LMDB keys and in the manifest."""
    level: int
    """The number of merges that the run's entries have been through."""
    parts: tuple[MappedWords, ...]

    @property
    def entries(self) -> int:
        """The total number of entries in the run."""
        return sum(part.entries for part in self.parts)


class Directory(NamedTuple):
    """The addresses and first keys of all parts of several runs, as flat arrays for compiled loops."""

    run_starts: npt.NDArray[np.int64]
    """Shape (runs + 1,): the index of each run's first part, followed by the total number of parts."""
    first_keys: npt.NDArray[np.uint64]
    addresses: npt.NDArray[np.uint64]
    entries: npt.NDArray[np.int64]
    outlines: npt.NDArray[np.uint64]
    """The address of each part's sparse index, or 0 for a part that was copied into memory."""


def directory_of(runs: Sequence[Run]) -> Directory:
    """Build the directory that lists the parts of `runs` in order."""
    parts = [part for run in runs for part in run.parts]
    return Directory(
        np.cumsum([0, *(len(run.parts) for run in runs)], dtype=np.int64),
        np.array([part.first_key for part in parts], np.uint64),
        np.array([part.address for part in parts], np.uint64),
        np.array([part.entries for part in parts], np.int64),
        np.array([0 if part.outline is None else part.outline.ctypes.data for part in parts], np.uint64),
    )


@helper
def _part_of(first_keys: npt.NDArray[np.uint64], start: int, end: int, key: np.uint64) -> int:
    """Return the part where a search for `key` starts: the last part whose first key is smaller, or `start`."""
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
    while high - low > _GUESS_SPAN and guesses < _GUESSES_MAX:
        first, last = state_at(address, low * width), state_at(address, (high - 1) * width)
        if key <= first:
            return low
        if key > last:
            return high
        guess = low + share_of(high - 1 - low, key - first, last - first)
        # The guess is off by about the square root of the span, so probe that far to each side of it.
        margin = 1
        while margin * margin < high - low:
            margin *= 2
        below, above = max(low, guess - margin), min(high - 1, guess + margin)
        if state_at(address, below * width) >= key:
            high = below
        elif state_at(address, above * width) >= key:
            low, high = below + 1, above
        else:
            low = above + 1
        guesses += 1
    while low < high:
        middle = (low + high) // 2
        if state_at(address, middle * width) < key:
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
    outlines: npt.NDArray[np.uint64],
    keys: npt.NDArray[np.uint64],
    numbers: npt.NDArray[np.int64],
    found: Words,
    at: int,
) -> int:
    width = found.shape[1]
    block_entries = BLOCK_WORDS // width
    for run in range(len(run_starts) - 1):
        end = run_starts[run + 1]
        for index in range(len(keys)):
            part = _part_of(first_keys, run_starts[run], end, keys[index])
            entry = -1
            while part < end:
                address, count = addresses[part], entries[part]
                if entry < 0:
                    low, high = 0, count
                    if outlines[part] != ZERO:
                        low = block_entries * block_with(
                            outlines[part], (count + block_entries - 1) // block_entries, keys[index]
                        )
                        high = min(low + block_entries, count)
                    entry = _lower_bound(address, width, low, high, keys[index])
                while entry < count and state_at(address, entry * width) == keys[index]:
                    if at < len(found):
                        numbers[at] = index
                        for word in range(width):
                            found[at, word] = state_at(address, entry * width + word)
                    at += 1
                    entry += 1
                if entry < count:
                    break
                part, entry = part + 1, 0
    return at


def find_entries(
    directory: Directory, keys: npt.NDArray[np.uint64], numbers: npt.NDArray[np.int64], found: Words, at: int
) -> int:
    """Append each run entry that matches one of `keys`, shape (k,), to `matches`, shape (r, width).

    The key's index goes to `key_indexes`, shape (r,). Writing starts at `match_count`, and the new count is returned.
    Counting continues past r, so that the caller can retry with larger arrays.
    """
    if not len(directory.entries):
        return at
    return int(_find(*directory, keys, numbers, found, at))


@entry(f"b1({_I64}, {_U64}, {_U64}, {_I64}, {_U64}, {_U64}, i8)")
def _altered(
    run_starts: npt.NDArray[np.int64],
    first_keys: npt.NDArray[np.uint64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    outlines: npt.NDArray[np.uint64],
    keys: npt.NDArray[np.uint64],
    width: int,
) -> bool:
    block_entries = BLOCK_WORDS // width
    for run in range(len(run_starts) - 1):
        for key in keys:
            part = _part_of(first_keys, run_starts[run], run_starts[run + 1], key)
            while part < run_starts[run + 1] and first_keys[part] <= key:
                sparse_index, count = outlines[part], entries[part]
                blocks = (count + block_entries - 1) // block_entries if sparse_index != ZERO else 0
                block = block_with(sparse_index, blocks, key) if blocks else 0
                while block < blocks and state_at(sparse_index, 2 * block) <= key:
                    end = min((block + 1) * block_entries, count)
                    if sum_of(addresses[part], width, block * block_entries, end) != state_at(
                        sparse_index, 2 * block + 1
                    ):
                        return True
                    block += 1
                part += 1
    return False


def is_altered(directory: Directory, keys: npt.NDArray[np.uint64], family: Family) -> bool:
    """Return whether any block that a search for `keys`, shape (k,), reads has failed its checksum."""
    return len(directory.entries) > 0 and bool(_altered(*directory, keys, WIDTH[family]))


@entry("void(u8, i8, u8[::1])")
def _copy_keys(address: np.uint64, width: int, keys: npt.NDArray[np.uint64]) -> None:
    for index in range(len(keys)):
        keys[index] = state_at(address, index * width)


def keys_in(part: MappedWords) -> npt.NDArray[np.uint64]:
    """Return a copy of the keys in one part of an `IDS` run."""
    keys = np.empty(part.entries, np.uint64)
    _copy_keys(np.uint64(part.address), WIDTH[Family.IDS], keys)
    return keys


def part_entries(family: Family, part_bytes: int = PART_BYTES) -> int:
    """Return the number of entries in a full run part."""
    return max(1, part_bytes // (8 * WIDTH[family]))
