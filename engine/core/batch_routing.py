"""Compiled loops with which a router finds the groups of a batch's transfers and divides the batch by group.

Each loop replaces a dozen NumPy calls, whose overhead would otherwise dominate the cost of a small batch.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.compiler.jit import REQUEST_ROWS_TYPE, cached_jit
from engine.core.formats.records import CREDIT, DEBIT, LAST_WORD, RECORD_WORDS, Kind, Words
from engine.core.placement import hash_id, slot_from_hash

_KIND_AND_FLAGS_MASK: Final = np.uint64(0xFFFF << 16)
_PLAIN_POST: Final = np.uint64(Kind.POST << 16)
_INTERNAL_ID: Final = np.uint64((1 << 64) - 1)
"""The first 64-bit word of the id of every system-owned account."""
_SLOT_GROUPS_TYPE: Final = types.Array(types.uint16, 1, "A", readonly=True)
_SIDES_TYPE: Final = types.Array(types.uint16, 2, "A", readonly=True)


class RowPartition(NamedTuple):
    """The indexes of a batch's unlinked transfers, divided by the groups in which they run. All indexes ascend."""

    local: dict[int, npt.NDArray[np.int64]]
    """Maps each group to the indexes of the transfers that have both sides in that group."""
    cross_group: npt.NDArray[np.int64]
    groups: frozenset[int]
    """The groups that any of the transfers touches."""


@cached_jit((REQUEST_ROWS_TYPE,))
def are_unflagged_posts(rows: Words) -> bool:
    """Return whether every row, shape (n, 16), is a POST without flags.

    Most batches are, so this one pass spares them a separate pass for each optional feature.
    """
    differences = np.uint64(0)
    for row_index in range(len(rows)):
        differences |= rows[row_index, LAST_WORD] ^ _PLAIN_POST
    return not differences & _KIND_AND_FLAGS_MASK


@cached_jit((REQUEST_ROWS_TYPE, _SLOT_GROUPS_TYPE, types.uint64, types.uint64, types.uint16[:, ::1]), nogil=True)
def _locate_plain_posts(
    rows: Words,
    group_of_slot: npt.NDArray[np.uint16],
    seed: np.uint64,
    version: np.uint64,
    homes: npt.NDArray[np.uint16],
) -> bool:
    for row_index in range(len(rows)):
        if rows[row_index, LAST_WORD] & _KIND_AND_FLAGS_MASK != _PLAIN_POST:
            return False
        for side, word in enumerate((DEBIT, CREDIT)):
            low, high = rows[row_index, word], rows[row_index, word + 1]
            if low == _INTERNAL_ID:
                return False
            homes[row_index, side] = group_of_slot[slot_from_hash(hash_id(low, high, seed), low, high, seed, version)]
    return True


def locate_plain_posts(
    rows: Words, group_of_slot: npt.NDArray[np.uint16], seed: int, placement_hash: int
) -> npt.NDArray[np.uint16] | None:
    """Return the home groups of each transfer's debit and credit account, shape (n, 2), if all are plain posts.

    A *plain post* is a POST transfer that has no flags and names no system-owned account. Returns None if `rows`, shape
    (n, 16), holds any other transfer. The other arguments come from the cluster's placement.
    """
    homes = np.empty((len(rows), 2), np.uint16)
    is_plain = _locate_plain_posts(rows, group_of_slot, np.uint64(seed), np.uint64(placement_hash), homes)
    return homes if is_plain else None


class AccountPairLocator:
    """Finds the home groups of one transfer's accounts, in arrays that are allocated once. Use it on one thread."""

    def __init__(self) -> None:
        self._row, self._homes = np.zeros((1, RECORD_WORDS), np.uint64), np.zeros((1, 2), np.uint16)
        self._row[0, LAST_WORD] = _PLAIN_POST
        self._accounts, self._groups = self._row[0, DEBIT : CREDIT + 2].data.cast("B"), self._homes[0].data
        self._locate: Callable[..., bool] = skip_type_checks(_locate_plain_posts)  # Converts the Python integers.

    def locate(
        self, accounts: bytes, group_of_slot: npt.NDArray[np.uint16], seed: int, placement_hash: int
    ) -> list[int] | None:
        """Return the groups of a debit and a credit account, given as 32 bytes, or None if one is system-owned."""
        self._accounts[:] = accounts
        is_plain = self._locate(self._row, group_of_slot, seed, placement_hash, self._homes)
        return self._groups.tolist() if is_plain else None


@cached_jit((_SIDES_TYPE,), nogil=True)
def _sort_by_group(
    sides: npt.NDArray[np.uint16],
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Sort transfer indexes by group with a stable counting sort, and put the cross-group transfers last.

    Returns the sorted indexes, the end of each group's range in them, and the groups that the transfers touch.
    """
    group_count = 0
    for row_index in range(len(sides)):
        group_count = max(group_count, max(sides[row_index, 0], sides[row_index, 1]) + 1)
    offsets, is_touched = np.zeros(group_count + 2, np.int64), np.zeros(group_count, np.bool_)
    keys, counts = np.empty(len(sides), np.uint16), offsets[1:]
    for row_index in range(len(sides)):
        debit, credit = sides[row_index, 0], sides[row_index, 1]
        is_touched[debit] = is_touched[credit] = True
        # The key is computed without a branch, because the processor cannot predict which transfers are local.
        keys[row_index] = max(debit, (debit != credit) * group_count)
        counts[keys[row_index]] += 1
    for group in range(group_count):
        offsets[group + 1] += offsets[group]
    order = np.empty(len(sides), np.int64)
    for row_index in range(len(sides)):
        offset = offsets[keys[row_index]]
        offsets[keys[row_index]], order[np.uint64(offset)] = offset + 1, row_index
    return order, offsets[:group_count], np.flatnonzero(is_touched)


def partition_unlinked(sides: npt.NDArray[np.uint16]) -> RowPartition:
    """Divide unlinked transfers by their debit group and credit group, which `sides`, shape (n, 2), holds."""
    order, ends, groups = _sort_by_group(sides)
    local, start = {}, 0
    for group, end in enumerate(ends.tolist()):
        if start < end:
            local[group], start = order[start:end], end
    return RowPartition(local, order[start:], frozenset(groups.tolist()))
