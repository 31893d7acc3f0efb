"""Sorted runs: immutable, ordered arrays of entries in parts of bounded size, searched where they lie.

A part is one LMDB value, so that no single write stalls the hot path. Keys are hashes, evenly spread, so a search
guesses where its key lies (interpolation) and mostly looks at one or two cache lines of a part.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.kernel.u128 import ONE, ZERO
from engine.core.records import Words
from engine.storage.ids.entries import WIDTH, Family
from engine.storage.jit import SHIFT_16, SHIFT_32, SHIFT_48, MappedWords, entry, helper, outlined, state_at

# What is kept in memory of each part of a run that lies in LMDB: of every 4 KiB the first key, and a sum.
#
# So a search reads one page of a part, wherever else that is damaged. And who misses an id that the filter knows can
# tell whether the disk has altered what was read: such an id would be posted again.

BLOCK_WORDS: Final = 512
_ODD: Final = np.uint64(0x9E3779B97F4A7C15)


@helper
def sum_of(address: np.uint64, width: int, first: int, end: int) -> np.uint64:
    """Sum up the entries `first` to `end`: if one word is altered the sum is another, if several are all but surely."""
    even, odd = _ODD, _ODD
    for word in range(first * width, end * width, 2):  # two sums, as neither waits for the other
        even = (even ^ state_at(address, word)) * _ODD
        odd = (odd ^ state_at(address, word + 1)) * _ODD
        even ^= even >> SHIFT_32
        odd ^= odd >> SHIFT_32
    return even ^ (odd * _ODD)


@helper
def share_of(span: int, part: np.uint64, whole: np.uint64) -> int:
    """Return about span x part / whole, never above `span`; span is below 2^31."""
    if whole >> SHIFT_48 != ZERO:
        part, whole = part >> SHIFT_32, whole >> SHIFT_32
    elif whole >> SHIFT_32 != ZERO:
        part, whole = part >> SHIFT_16, whole >> SHIFT_16
    return int((part * np.uint64(span)) // (whole + ONE))


@helper
def block_with(outline: np.uint64, blocks: int, key: np.uint64) -> int:
    """Return the block that may have the first entry with `key`: the last that begins below it, or the first."""
    first, last = state_at(outline, 0), state_at(outline, 2 * (blocks - 1))
    if key <= first:
        return 0
    if key > last:
        return blocks - 1
    block = int(np.int64(share_of(blocks - 1, key - first, last - first)))  # or one beside it, as keys are spread
    while state_at(outline, 2 * block) >= key:
        block -= 1
    while state_at(outline, 2 * (block + 1)) < key:
        block += 1
    return block


@entry("void(u8, i8, i8, u8[:, ::1])")
def _outline(address: np.uint64, width: int, entries: int, outline: Words) -> None:
    size = BLOCK_WORDS // width
    for block in range(len(outline)):
        outline[block, 0] = state_at(address, block * size * width)
        outline[block, 1] = sum_of(address, width, block * size, min((block + 1) * size, entries))


def with_outline(part: MappedWords, width: int) -> MappedWords:
    """Return a part, of so many words an entry, with its outline, if it lies in LMDB."""
    if part.owner is not None:
        return part
    outline = np.empty((-(-part.entries // (BLOCK_WORDS // width)), 2), np.uint64)
    _outline(np.uint64(part.address), width, part.entries, outline)
    return part._replace(outline=outline)


PART_BYTES: Final = 512 << 10

_U64: Final = "u8[::1]"
_I64: Final = "i8[::1]"
_GUESS_SPAN: Final = 8
_GUESSES_MAX: Final = 6


class Run(NamedTuple):
    """One sorted run."""

    number: int
    """Its number among its family's, for ever; in keys and in the manifest."""
    level: int
    """How often its entries were merged."""
    parts: tuple[MappedWords, ...]

    @property
    def entries(self) -> int:
        """Entries of all parts."""
        return sum(part.entries for part in self.parts)


class Directory(NamedTuple):
    """Where all parts of some runs are, for compiled loops."""

    run_starts: npt.NDArray[np.int64]
    """Shape (runs + 1,): the number of each run's first part; at last, of all parts."""
    first_keys: npt.NDArray[np.uint64]
    addresses: npt.NDArray[np.uint64]
    entries: npt.NDArray[np.int64]
    outlines: npt.NDArray[np.uint64]
    """Addresses of what is kept of the parts (`engine.storage.ids.runs`); 0 for those in memory."""


def directory_of(runs: Sequence[Run]) -> Directory:
    """Lay out the parts of `runs` in order."""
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
    """Return the first part of start..end that may hold `key`: the last that begins below it, or `start`."""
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
    """Return the first of a part's entries from `low` on whose key is not below `key`; `high` if there is none."""
    guesses = 0
    while high - low > _GUESS_SPAN and guesses < _GUESSES_MAX:
        first, last = state_at(address, low * width), state_at(address, (high - 1) * width)
        if key <= first:
            return low
        if key > last:
            return high
        guess = low + share_of(high - 1 - low, key - first, last - first)
        # Step to both sides of the guess by the spread to expect of it: the span shrinks to its root.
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
    size = BLOCK_WORDS // width
    for run in range(len(run_starts) - 1):
        end = run_starts[run + 1]
        for number in range(len(keys)):
            part = _part_of(first_keys, run_starts[run], end, keys[number])
            entry = -1
            while part < end:
                address, count = addresses[part], entries[part]
                if entry < 0:
                    low, high = 0, count
                    if outlines[part] != ZERO:
                        low = size * block_with(outlines[part], (count + size - 1) // size, keys[number])
                        high = min(low + size, count)
                    entry = _lower_bound(address, width, low, high, keys[number])
                while entry < count and state_at(address, entry * width) == keys[number]:
                    if at < len(found):
                        numbers[at] = number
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
    """Write every entry with one of `keys`, shape (k,), to `found`, shape (r, width), from `at` on, and the key's
    number to `numbers`, shape (r,); return the end. Counts on past r: the caller tries again with more room."""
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
    size = BLOCK_WORDS // width
    for run in range(len(run_starts) - 1):
        for key in keys:
            part = _part_of(first_keys, run_starts[run], run_starts[run + 1], key)
            while part < run_starts[run + 1] and first_keys[part] <= key:
                outline, count = outlines[part], entries[part]
                blocks = (count + size - 1) // size if outline != ZERO else 0
                block = block_with(outline, blocks, key) if blocks else 0
                while block < blocks and state_at(outline, 2 * block) <= key:
                    end = min((block + 1) * size, count)
                    if sum_of(addresses[part], width, block * size, end) != state_at(outline, 2 * block + 1):
                        return True
                    block += 1
                part += 1
    return False


def is_altered(directory: Directory, keys: npt.NDArray[np.uint64], family: Family) -> bool:
    """Tell whether the disk has altered what is read of a family's runs to find `keys`, shape (k,)."""
    return len(directory.entries) > 0 and bool(_altered(*directory, keys, WIDTH[family]))


@entry("void(u8, i8, u8[::1])")
def _copy_keys(address: np.uint64, width: int, keys: npt.NDArray[np.uint64]) -> None:
    for number in range(len(keys)):
        keys[number] = state_at(address, number * width)


def keys_in(part: MappedWords) -> npt.NDArray[np.uint64]:
    """Return the keys of one part of an `IDS` run."""
    keys = np.empty(part.entries, np.uint64)
    _copy_keys(np.uint64(part.address), WIDTH[Family.IDS], keys)
    return keys


def part_entries(family: Family, part_bytes: int = PART_BYTES) -> int:
    """Entries of a full part."""
    return max(1, part_bytes // (8 * WIDTH[family]))
