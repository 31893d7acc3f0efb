"""The split accounts whose home group is not the owner of their slot.

A split account's home must never change, because it decides the route of some transfers, and a retry must meet its
first attempt. A resharding cutover therefore lists the split accounts of the slots that it moves
(`SlotCutover.pinned_accounts`). Each of them is *pinned* to the source group of the first cutover that lists it.

The pins are part of the placement, and not of the directory of split accounts. A sender with the current placement
epoch therefore computes the right homes, even if its directory is out of date.

Every group that owns the slot of a pinned account has a bucket of it, because that group's journal began as a copy of
the home's. The kernel therefore finds the account's row by the usual rule, and needs the pins only to tell the home.
"""

from collections.abc import Iterable, Mapping
from typing import Final, Self

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.bounds import ID_BYTES
from engine.core.compiler.jit import REQUEST_ROWS_TYPE, entry, helper
from engine.core.formats.records import Words
from engine.core.settings import SlotCutover

Groups = npt.NDArray[np.uint16]


@helper
def find_sorted_id(sorted_ids: Words, low: np.uint64, high: np.uint64) -> int:
    """Return the index of an id in `sorted_ids`, shape (n, 2), which ascend by their first word and then by their
    second. Return -1 if the id is missing.
    """
    start, end = 0, len(sorted_ids)
    while start < end:
        middle = (start + end) // 2
        if sorted_ids[middle, 0] < low or (sorted_ids[middle, 0] == low and sorted_ids[middle, 1] < high):
            start = middle + 1
        else:
            end = middle
    return start if start < len(sorted_ids) and sorted_ids[start, 0] == low and sorted_ids[start, 1] == high else -1


@entry((types.uint64[:, ::1], REQUEST_ROWS_TYPE, types.int64[::1]))
def _find_sorted_ids(sorted_ids: Words, ids: Words, indexes: npt.NDArray[np.int64]) -> None:
    for row in range(len(ids)):
        indexes[row] = find_sorted_id(sorted_ids, ids[row, 0], ids[row, 1])


def find_sorted_ids(sorted_ids: Words, ids: Words) -> npt.NDArray[np.int64]:
    """Return `find_sorted_id` for each of `ids`, shape (n, 2)."""
    indexes = np.full(len(ids), -1, np.int64)
    if len(sorted_ids):
        _find_sorted_ids(sorted_ids, ids, indexes)
    return indexes


def unpack_ids(packed_ids: bytes) -> list[bytes]:
    """Split concatenated 16-byte ids."""
    return [packed_ids[offset : offset + ID_BYTES] for offset in range(0, len(packed_ids), ID_BYTES)]


class PinnedAccounts:
    """An immutable table of pinned accounts and their home groups."""

    def __init__(self, homes: Mapping[bytes, int]) -> None:
        """Index the home group of each 16-byte account id."""
        self.homes = homes
        ids = np.frombuffer(b"".join(homes), np.uint64).reshape(-1, 2)
        order = np.lexsort((ids[:, 1], ids[:, 0]))
        self.ids: Words = np.ascontiguousarray(ids[order])
        """The accounts in the order of `find_sorted_id`, shape (n, 2)."""
        self.groups: Groups = np.array(list(homes.values()), np.uint16)[order]
        """The home group of each of `ids`."""

    @classmethod
    def from_cutovers(cls, cutovers: Iterable[SlotCutover]) -> Self:
        """Return the accounts that cutovers, oldest first, have pinned."""
        homes = dict[bytes, int]()
        for cutover in cutovers:
            homes = dict.fromkeys(unpack_ids(cutover.pinned_accounts or b""), cutover.source) | homes
        return cls(homes)

    def correct_homes(self, ids: Words, homes: Groups) -> Groups:
        """Turn the slot owners of accounts, shape (n,), into their home groups in place, and return that array."""
        if self.homes:
            indexes = find_sorted_ids(self.ids, ids)
            np.copyto(homes, self.groups[indexes], where=indexes >= 0)
        return homes


NO_PINNED_ACCOUNTS: Final = PinnedAccounts({})
