"""A leader's summary of the claims on time-ordered ids, which proves without the id index that an id has no claim.

The filter tracks a few ranges of ids (`engine.storage.ids.ranges`). For each range, every claimed id is either at or
below the range's *floor*, or in a Bloom filter. A full Bloom filter is emptied after the floors have been raised over
its ids. `engine.service.cross_group.writing.implicit_claims` explains why a leader needs this proof.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.byte_order import swap_bytes
from engine.core.compiler.jit import REQUEST_ROWS_TYPE
from engine.core.formats.records import Words
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.u128 import ALL_ONES, ONE, ZERO
from engine.core.placement import hash_id
from engine.storage.ids.filter import allocate_segment, probe_key
from engine.storage.ids.memtable import raise_greatest_id
from engine.storage.jit import entry, helper

TRACKED_RANGES: Final = 64
"""The number of rows in the direct-mapped table of ranges, a power of two."""
CLAIMS_MAX: Final = 1 << 20
"""The number of claims after which the Bloom filter is emptied. It takes four bytes per claim."""

_ROW_MASK: Final = np.uint64(TRACKED_RANGES - 1)
_SEED: Final = np.uint64(0x452821E638D01377)
_WORDS: Final = types.uint64[:, ::1]


@helper
def _hash(rows: Words, row: int) -> np.uint64:
    return hash_id(rows[row, 0], rows[row, 1], _SEED)


@entry(types.int64(REQUEST_ROWS_TYPE, _WORDS, _WORDS, _WORDS))
def _record_claims(claims: Words, floors: Words, greatest_ids: Words, segment: Words) -> int:
    count = 0
    for row in range(len(claims)):
        high, low = swap_bytes(claims[row, 0]), swap_bytes(claims[row, 1])
        slot = (high >> SHIFT_32) & _ROW_MASK
        if floors[slot, 0] == (high >> SHIFT_32) + ONE:
            raise_greatest_id(greatest_ids[slot], high, low)
            probe_key(segment, _hash(claims, row), True)
            count += 1
    return count


@entry(types.int64(REQUEST_ROWS_TYPE, _WORDS, _WORDS, types.boolean))
def _find_doubtful_id(rows: Words, floors: Words, segment: Words, has_claims: bool) -> int:
    for row in range(len(rows)):
        high, low = swap_bytes(rows[row, 0]), swap_bytes(rows[row, 1])
        floor = floors[(high >> SHIFT_32) & _ROW_MASK]
        if floor[0] != (high >> SHIFT_32) + ONE or high < floor[1] or (high == floor[1] and low <= floor[2]):
            return row
        if has_claims and probe_key(segment, _hash(rows, row), False):
            return row
    return -1


class ClaimFilter:
    """The floors and the Bloom filter. Use it from one thread. The methods take arrays whose rows start with an id."""

    def __init__(self, claims_max: int = CLAIMS_MAX) -> None:
        self._floors: Words = np.zeros((TRACKED_RANGES, 3), np.uint64)
        """Each used row has a range's number plus 1, and the high and low word of its floor."""
        self._greatest_ids: Words = np.zeros_like(self._floors)
        """The greatest claimed id of each range since the range was added, in the same columns."""
        self._segment: npt.NDArray[np.uint64] = allocate_segment(claims_max)
        self._claim_count, self._claims_max = 0, claims_max

    def has_range(self, number: int) -> bool:
        """Return whether the range of the ids that start with the 32-bit `number` is tracked."""
        return bool(self._floors.item(number % TRACKED_RANGES, 0) == number + 1)

    def add_range(self, number: int) -> None:
        """Start recording the claims in a range. All of its ids stay doubtful until `set_floor`."""
        self._floors[number % TRACKED_RANGES] = number + 1, ALL_ONES, ALL_ONES
        self._greatest_ids[number % TRACKED_RANGES] = ZERO

    def remove_range(self, number: int) -> None:
        """Stop tracking a range."""
        if self.has_range(number):
            self._floors[number % TRACKED_RANGES] = ZERO

    def set_floor(self, number: int, floor: int) -> None:
        """Set a range's floor, as a big-endian number. It must cover all claims from before `add_range`."""
        if self.has_range(number):
            self._floors[number % TRACKED_RANGES, 1:] = divmod(floor, 1 << 64)
            self._raise_floor(number % TRACKED_RANGES)

    def record_claims(self, claims: Words) -> None:
        """Record the claims that lie in a tracked range."""
        if self._claim_count >= self._claims_max:
            for slot in range(TRACKED_RANGES):
                self._raise_floor(slot)
            self._segment.fill(0)
            self._claim_count = 0
        self._claim_count += _record_claims(claims, self._floors, self._greatest_ids, self._segment)

    def find_doubtful_id(self, rows: Words) -> int:
        """Return the index of the first row whose id may have a claim, or -1."""
        return int(_find_doubtful_id(rows, self._floors, self._segment, self._claim_count > 0))

    def _raise_floor(self, slot: int) -> None:
        self._floors[slot, 1:] = max(self._floors[slot, 1:].tolist(), self._greatest_ids[slot, 1:].tolist())
