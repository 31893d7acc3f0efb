"""The compiled loop that routes each transfer or chain to the group of its anchors (`router.split.split_map`)."""

from typing import Final

import numpy as np
from numba import types

from engine.core.compiler.jit import REQUEST_ROWS_TYPE, entry, helper
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import CREDIT, DEBIT, Words
from engine.core.formats.words import Mask
from engine.core.kernel.arrays import U64_NUMBER, U64_TYPE, WORDS_TYPE, U64Array
from engine.core.kernel.u128 import ALL_ONES, U64, ZERO
from engine.core.placement import hash_id
from engine.core.reshard_history import INTERNAL_ID_PREFIX
from engine.core.routing.batch_routing import find_chain_end

FILTER_BITS: Final = 16
FILTER_SHIFT: Final = np.uint64(64 - FILTER_BITS)
_NEVER_SPLIT: Final = ALL_ONES
"""The split epoch of an account that was never split. It sorts after every journal position."""
_MASK_TYPE: Final = types.boolean[::1]
_INDEX_TYPES: Final = U64_NUMBER, _MASK_TYPE, U64_TYPE, WORDS_TYPE, U64_TYPE


@helper
def _find_key(keys: U64Array, key: U64) -> int:
    """Return the index of the first sorted key that is not below `key`, or else of the last key."""
    start, end = 0, len(keys) - 1
    while start < end:
        middle = (start + end) // 2
        start, end = (middle + 1, end) if keys[middle] < key else (start, middle)
    return start


@entry((REQUEST_ROWS_TYPE, types.boolean, *_INDEX_TYPES, types.uint16[:, ::1], _MASK_TYPE))
def route_to_anchors(
    rows: Words,
    routes_chains: bool,
    seed: U64,
    key_filter: Mask,
    keys: U64Array,
    ids: Words,
    epochs: U64Array,
    sides: Sides,
    is_routed: Mask,
) -> bool:
    """Replace the home groups in `sides` wherever a split decides the route, and return whether that is the case.

    `keys` holds the sorted hashes of the split accounts, and `ids` and `epochs` have the same order. `key_filter` marks
    the top `FILTER_BITS` of those hashes. `is_routed` must be all false, and receives the affected rows.
    """
    end, has_routed = 0, False
    while end < len(rows):
        start, end = end, find_chain_end(rows, end)
        anchor_epoch, group = ZERO, sides[start, 0]
        has_split = has_two_groups = has_internal_account = False
        for row in range(start, end):
            for side, word in enumerate((DEBIT, CREDIT)):
                low, high, epoch = rows[row, word], rows[row, word + 1], _NEVER_SPLIT
                key = hash_id(low, high, seed)
                if key_filter[key >> FILTER_SHIFT]:
                    index = _find_key(keys, key)
                    if ids[index, 0] == low and ids[index, 1] == high:
                        epoch, has_split = epochs[index], True
                if epoch >= anchor_epoch:
                    has_two_groups = epoch == anchor_epoch and (has_two_groups or sides[row, side] != group)
                    anchor_epoch, group = epoch, sides[row, side]
                has_internal_account |= low == INTERNAL_ID_PREFIX
        # A chain that names a system-owned account is refused in a group that need not have its other accounts.
        if has_split and (end - start == 1 or (routes_chains and not has_two_groups and not has_internal_account)):
            for row in range(start, end):
                sides[row, 0] = sides[row, 1] = group
                is_routed[row] = has_routed = True
    return has_routed
