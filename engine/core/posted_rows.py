"""Finds the journal rows of the transfers that a group itself decided and posted, and hashes their ids."""

from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit
from engine.core.compiler.prefetch import prefetch
from engine.core.cross_group.states import Step
from engine.core.formats.records import (
    CALLER_TRANSFER_KINDS,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    OUTCOME_SHIFT,
    STEP_SHIFT,
    Words,
)
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK
from engine.core.outcomes import FIRST_CONFLICT
from engine.core.placement import hash_id

_KIND_MIN: Final = np.uint64(min(CALLER_TRANSFER_KINDS))
_KIND_MAX: Final = np.uint64(max(CALLER_TRANSFER_KINDS))
_NO_OUTCOME: Final = np.uint64(0)
_FIRST_CONFLICT: Final = np.uint64(FIRST_CONFLICT)
_LOCAL_STEP: Final = np.uint64(Step.NONE)
_DECIDE_STEP: Final = np.uint64(Step.DECIDE)
_PREFETCH_DISTANCE: Final = 16
_ROWS_TYPE: Final = types.Array(types.uint64, 2, "C", readonly=True, aligned=False)


@cached_jit(
    (_ROWS_TYPE, types.int64, types.uint64, types.int64[::1], types.uint64[:, ::1], types.uint64[::1]), nogil=True
)
def _list_posted_rows(
    rows: Words,
    first_position: int,
    seed: np.uint64,
    positions: npt.NDArray[np.int64],
    ids: Words,
    fingerprints: npt.NDArray[np.uint64],
) -> int:
    count = 0
    for row_index in range(len(rows)):
        if row_index + _PREFETCH_DISTANCE < len(rows):
            prefetch(rows, row_index + _PREFETCH_DISTANCE, ID)
            prefetch(rows, row_index + _PREFETCH_DISTANCE, LAST_WORD)
        last_word, low, high = rows[row_index, LAST_WORD], rows[row_index, ID], rows[row_index, ID + 1]
        kind, outcome = (last_word >> KIND_SHIFT) & BYTE_MASK, (last_word >> OUTCOME_SHIFT) & LOW_16_MASK
        is_own_decision = last_word >> STEP_SHIFT in (_LOCAL_STEP, _DECIDE_STEP)
        if is_own_decision and _KIND_MIN <= kind <= _KIND_MAX and _NO_OUTCOME < outcome < _FIRST_CONFLICT:
            positions[count], fingerprints[count] = first_position + row_index, hash_id(low, high, seed)
            ids[count, 0], ids[count, 1] = low, high
            count += 1
    return count


@cached_jit((types.uint64[::1], types.uint16[::1], types.uint32[::1], types.uint32[::1]), nogil=True)
def _sort_by_owner(
    fingerprints: npt.NDArray[np.uint64],
    slot_owners: npt.NDArray[np.uint16],
    starts: npt.NDArray[np.uint32],
    order: npt.NDArray[np.uint32],
) -> None:
    """Run a stable counting sort. `starts` has a zero for each owner, and two more zeros."""
    slot_mask, cursors, counts = np.uint64(len(slot_owners) - 1), starts[1:], starts[2:]
    for fingerprint in fingerprints:
        counts[slot_owners[fingerprint & slot_mask]] += 1
    for owner in range(len(counts)):
        counts[owner] += cursors[owner]
    for index in range(len(fingerprints)):
        owner = slot_owners[fingerprints[index] & slot_mask]
        order[cursors[owner]] = index
        cursors[owner] += 1


class PostedRows:
    """The `n` transfers among some journal rows that this group decided and posted.

    A participant's rows of a cross-group transfer are not listed, because the transfer's coordinator lists it.
    """

    def __init__(self, rows_max: int, seed: int = 0) -> None:
        """Make room for the transfers among `rows_max` journal rows. `seed` is the seed of the fingerprints."""
        self._positions, self._ids = np.empty(rows_max, np.int64), np.empty((rows_max, 2), np.uint64)
        self._fingerprints, self._seed, self._count = np.empty(rows_max, np.uint64), np.uint64(seed), 0

    def add(self, rows: Words, first_position: int) -> None:
        """List the posted transfers among consecutive journal rows, shape (k, 16). Raises `ValueError` if full."""
        start = self._count
        if start + len(rows) > len(self._positions):
            raise ValueError(
                f"the buffer of posted transfers has room for {len(self._positions) - start} more journal rows, but "
                f"got {len(rows)}: report this as a bug"
            )
        outputs = self._positions[start:], self._ids[start:], self._fingerprints[start:]
        self._count += _list_posted_rows(rows, first_position, self._seed, *outputs)

    def divide_by_owner(self, slot_owners: npt.NDArray[np.uint16]) -> dict[int, npt.NDArray[np.uint32]]:
        """Return the ascending indexes of the transfers for each group whose slots their fingerprints select.

        `slot_owners` holds the group of each slot, and its length is a power of two.
        """
        starts, order = np.zeros(int(slot_owners.max()) + 3, np.uint32), np.empty(self._count, np.uint32)
        _sort_by_owner(self.fingerprints, slot_owners, starts, order)
        return {owner: order[start:end] for owner, (start, end) in enumerate(pairwise(starts.tolist())) if start < end}

    @property
    def positions(self) -> npt.NDArray[np.int64]:
        """The journal position of each transfer. Shape (n,)."""
        return self._positions[: self._count]

    @property
    def ids(self) -> Words:
        """The id of each transfer, as two 64-bit words. Shape (n, 2)."""
        return self._ids[: self._count]

    @property
    def fingerprints(self) -> npt.NDArray[np.uint64]:
        """The seeded hash of each transfer's id. Shape (n,)."""
        return self._fingerprints[: self._count]
