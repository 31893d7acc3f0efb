"""Keeps the first claim of each id (`engine.core.cross_group.id_claims`) in the id index.

An entry holds the whole claim, so a lookup never reads the journal. Use this module only on the apply thread.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.id_claims import find_conflicts
from engine.core.formats.records import Words
from engine.storage.journal.compact_block import Indexes


class ClaimDecision(NamedTuple):
    """The decision on the `n` claims of one log record."""

    is_first: npt.NDArray[np.bool_]
    """Whether each claim is the first of its id, and must therefore be stored. Shape (n,)."""
    conflicts: npt.NDArray[np.uint8]
    """See `ClaimResults.conflicts`."""


def decide_claims(
    claims: Words, keys: npt.NDArray[np.uint64], key_indexes: Indexes, matches: Words, *, may_repeat: bool
) -> ClaimDecision:
    """Decide claims, shape (n, 7), in order, given the stored entries with the same keys.

    Each row of `matches` has the key at the same place in `key_indexes`. `may_repeat` must be true if two of the claims
    have the same id.
    """
    is_first, conflicts = np.ones(len(claims), np.bool_), np.zeros(len(claims), np.uint8)
    repeated = _find_repeated(claims, keys) if may_repeat else (key_indexes[:0], claims[:0])
    for rows, holders in (repeated, _select_same_ids(claims, key_indexes, matches[:, 1:])):
        if len(rows):  # A stored claim comes last, so that it overrules the first claim of this record.
            is_first[rows], conflicts[rows] = False, find_conflicts(claims[rows], holders)
    return ClaimDecision(is_first, conflicts)


def _select_same_ids(claims: Words, key_indexes: Indexes, holders: Words) -> tuple[Indexes, Words]:
    """Drop the stored claims of other ids that have the same key."""
    if not len(key_indexes):
        return key_indexes, holders
    is_same_id = (claims[key_indexes, 0] == holders[:, 0]) & (claims[key_indexes, 1] == holders[:, 1])
    return key_indexes[is_same_id], holders[is_same_id]


def _find_repeated(claims: Words, keys: npt.NDArray[np.uint64]) -> tuple[Indexes, Words]:
    """Return the indexes of the claims whose id occurs earlier in `claims`, and the first claim of each such id."""
    keys = np.sort(keys)
    if not (keys[1:] == keys[:-1]).any():
        return np.empty(0, np.int64), claims[:0]
    ids = np.ascontiguousarray(claims[:, :2]).view("V16").reshape(-1)
    _, first_rows, id_numbers = np.unique(ids, return_index=True, return_inverse=True)
    rows = np.flatnonzero(first_rows[id_numbers] != np.arange(len(claims)))
    return rows, claims[first_rows[id_numbers[rows]]]
