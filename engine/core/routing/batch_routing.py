"""Compiled loops with which a router finds the groups of a batch's transfers and divides the batch by group.

Each loop replaces a dozen NumPy calls, whose overhead would otherwise dominate the cost of a small batch.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import REQUEST_ROWS_TYPE, cached_jit, helper
from engine.core.cross_group.step_fields import read_kind_and_flags
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, ID, LAST_WORD, LINKED_BIT, Flag, Kind, Words
from engine.core.kernel.stored_records import is_condition
from engine.core.placement import hash_id, slot_from_hash

# The traits of a batch, which are bits.
HAS_OTHER_TRANSFER: Final = 1
"""A transfer has flags, or is not a POST."""
HAS_OPEN_AMOUNT: Final = 2
"""A transfer has a balancing flag, or requests all that is left of its original."""
HAS_INTERNAL_ACCOUNT: Final = 4

_ALL_ONES: Final = ~np.uint64(0)
_TOP_BYTE: Final = np.uint64(0xFF << 56)
_BALANCING_BITS: Final = np.uint64((Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) << 24)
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


@cached_jit((REQUEST_ROWS_TYPE,))
def has_account_commands(rows: Words) -> bool:
    """Return whether one of the rows, shape (n, 16), is not a transfer."""
    kind_max = 0
    for row_index in range(len(rows)):
        kind_max = max(kind_max, read_kind_and_flags(rows, row_index)[0])
    return kind_max >= Kind.CREATE_ACCOUNT


@cached_jit((REQUEST_ROWS_TYPE, types.boolean[::1], types.int64, types.boolean[::1]))
def mark_open_amounts(
    rows: Words, is_open_kind: npt.NDArray[np.bool_], open_flags: int, is_open: npt.NDArray[np.bool_]
) -> bool:
    """Write `engine.messages.moved_amounts.has_open_amount` of each row to `is_open`, and return whether any is
    true.
    """
    has_open = False
    for row_index in range(len(rows)):
        kind, flags = read_kind_and_flags(rows, row_index)
        may_move_all = kind != Kind.POST and rows[row_index, AMOUNT + 1] >= _TOP_BYTE
        is_open[row_index] = is_open_kind[kind] or flags & open_flags != 0 or may_move_all
        has_open |= is_open[row_index]
    return has_open


@helper
def find_chain_end(rows: Words, start: int) -> int:
    """Return the index after the last leg of the chain or single transfer that starts at `start`."""
    end = start + 1
    while end < len(rows) and rows[end - 1, LAST_WORD] & LINKED_BIT:
        end += 1
    return end


@cached_jit((REQUEST_ROWS_TYPE, _SLOT_GROUPS_TYPE, types.uint64, types.uint64, types.uint16[:, ::1]), nogil=True)
def locate_transfers(
    rows: Words,
    group_of_slot: npt.NDArray[np.uint16],
    seed: np.uint64,
    version: np.uint64,
    homes: npt.NDArray[np.uint16],
) -> int:
    """Write the home groups of each transfer's two accounts to `homes`, shape (n, 2), and return the batch's traits.

    The traits are 0 if `rows`, shape (n, 16), holds only *plain posts*: POST transfers that have no flags and name no
    system-owned account. The other arguments come from the cluster's placement.
    """
    traits = 0
    for row_index in range(len(rows)):
        last_word = rows[row_index, LAST_WORD]
        if last_word & _KIND_AND_FLAGS_MASK != _PLAIN_POST:
            is_open = last_word & _BALANCING_BITS != 0 or rows[row_index, AMOUNT + 1] == _ALL_ONES
            traits |= HAS_OTHER_TRANSFER | HAS_OPEN_AMOUNT * is_open
        for side, word in enumerate((DEBIT, CREDIT)):
            low, high = rows[row_index, word], rows[row_index, word + 1]
            traits |= HAS_INTERNAL_ACCOUNT * (low == _INTERNAL_ID)
            homes[row_index, side] = group_of_slot[slot_from_hash(hash_id(low, high, seed), low, high, seed, version)]
    return traits


@cached_jit(
    (REQUEST_ROWS_TYPE, _SIDES_TYPE, _SLOT_GROUPS_TYPE, types.uint64, types.uint64, types.boolean[::1]), nogil=True
)
def mark_needed_claims(
    rows: Words,
    sides: npt.NDArray[np.uint16],
    group_of_slot: npt.NDArray[np.uint16],
    seed: np.uint64,
    version: np.uint64,
    needs_claim: npt.NDArray[np.bool_],
) -> int:
    """Set `needs_claim` for each leg of the chains whose ids need claims, and return the number of those legs.

    A chain needs none if all its ids belong to the group of its first debit, and its only other group is that of its
    last credit, which decides. That group does not decide a chain with a condition, whose first debit is tested.
    `sides` has the groups that run each transfer, shape (n, 2).
    """
    start = count = 0
    while start < len(rows):
        end = find_chain_end(rows, start)
        first_group, coordinator, is_needed = sides[start, 0], sides[end - 1, 1], False
        if is_condition(rows[start, LAST_WORD]):
            coordinator = first_group
        for leg in range(start, end):
            low, high = rows[leg, ID], rows[leg, ID + 1]
            is_needed |= (
                group_of_slot[slot_from_hash(hash_id(low, high, seed), low, high, seed, version)] != first_group
            )
            for side in range(2):
                is_needed |= sides[leg, side] != first_group and sides[leg, side] != coordinator
        for leg in range(start, end):
            needs_claim[leg] = is_needed
        start, count = end, count + (end - start) * is_needed
    return count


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


@cached_jit((REQUEST_ROWS_TYPE, _SIDES_TYPE), nogil=True)
def find_cross_group_chains(
    rows: Words, sides: npt.NDArray[np.uint16]
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the start and end of each chain of several legs that spans groups, and the indexes of all other rows."""
    chains, other_rows = np.empty((len(rows) // 2, 2), np.int64), np.empty(len(rows), np.int64)
    end = chain_count = other_count = 0
    while end < len(rows):
        start, end, crosses = end, find_chain_end(rows, end), False
        for row in range(start, end):
            crosses |= sides[row, 0] != sides[start, 0] or sides[row, 1] != sides[start, 0]
            other_rows[other_count + row - start] = row
        if crosses and end - start > 1:
            chains[chain_count, 0], chains[chain_count, 1] = start, end
            chain_count += 1
        else:
            other_count += end - start
    return chains[:chain_count], other_rows[:other_count]
