"""Hash tables with which a router detects that one transfer id is being sent to different groups.

`ClaimedIds` tracks the ids that are in flight. `RecentIds` remembers the groups of recently posted ids.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.bounds import GROUPS_MAX
from engine.core.compiler.jit import REQUEST_ROWS_TYPE, cached_jit
from engine.core.compiler.prefetch import prefetch
from engine.core.formats.records import ID, Words
from engine.core.placement import hash_id

CLAIM_SLOTS_MIN: Final = 1 << 12
SLOTS_PER_CLAIM_MIN: Final = 3
"""The minimum number of hash table slots per in-flight transfer id, which keeps nearly every id in the first slot that
is probed.
"""
CLAIM_REFUSED: Final = np.uint64(1)
"""The bit that marks a hashed transfer id as refused, because the same id is already in flight to other groups."""
_EMPTY: Final = np.uint64(0)
_ONE: Final = np.uint64(1)
_ONE_CLAIM: Final = np.uint32(1)
_NO_CLAIMS: Final = np.uint32(0)
_DEBIT_GROUP_SHIFT: Final = np.uint64(10)
_HAS_EXTRA_CLAIMS: Final = np.uint64(1 << 20)
_HAS_MIXED_GROUPS: Final = np.uint64(1 << 21)
_PREFETCH_DISTANCE: Final = 16
_ID_SHIFT: Final = np.uint64(22)
_ID_HASH_MIN: Final = np.uint64(1 << 22)
_ID_MASK: Final = np.uint64((1 << 64) - (1 << 22))
_SIDES_TYPE: Final = types.uint16[:, :]
_HASHES_TYPE: Final = types.uint64[::1]

if GROUPS_MAX > 1 << 10:
    raise AssertionError("the number of a group needs more than 10 bits")


@cached_jit("void(u8[::1], u8[::1], i8)", inline="always")
def _prefetch_later_slot(table: npt.NDArray[np.uint64], hashes: npt.NDArray[np.uint64], index: int) -> None:
    """Prefetch the slot of an id that comes after `index`, because a busy router's table exceeds the CPU cache."""
    later_hash = hashes[min(index + _PREFETCH_DISTANCE, len(hashes) - 1)]
    prefetch(table, np.int64((later_hash >> _ID_SHIFT) & np.uint64(len(table) - 1)), 0)


@cached_jit(
    (REQUEST_ROWS_TYPE, _SIDES_TYPE, types.uint64, types.boolean, _HASHES_TYPE, types.uint32[::1], _HASHES_TYPE),
    nogil=True,
)
def _claim_ids(
    rows: Words,
    sides: npt.NDArray[np.uint16],
    seed: np.uint64,
    force: bool,
    table: npt.NDArray[np.uint64],
    extra_claims: npt.NDArray[np.uint32],
    claimed_hashes: npt.NDArray[np.uint64],
) -> int:
    """Register each transfer's id as in flight to its groups, and return the number of ids that were refused.

    The hashed ids are written to `claimed_hashes`. An id that is already in flight to other groups gets the
    `CLAIM_REFUSED` bit. The hash table must have a free slot.
    """
    slot_mask, refused_count = np.uint64(len(table) - 1), 0
    for row_index in range(len(rows)):
        claimed_hashes[row_index] = max(
            hash_id(rows[row_index, ID], rows[row_index, ID + 1], seed) & _ID_MASK, _ID_HASH_MIN
        )
    for row_index in range(len(rows)):
        _prefetch_later_slot(table, claimed_hashes, row_index)
        id_hash = claimed_hashes[row_index]
        new_entry = id_hash | np.uint64(sides[row_index, 0]) << _DEBIT_GROUP_SHIFT | np.uint64(sides[row_index, 1])
        slot = (id_hash >> _ID_SHIFT) & slot_mask
        while table[slot] != _EMPTY and (table[slot] ^ id_hash) & _ID_MASK != _EMPTY:
            slot = (slot + _ONE) & slot_mask
        if table[slot] == _EMPTY:
            table[slot] = new_entry
        elif force or table[slot] & ~_HAS_EXTRA_CLAIMS == new_entry:
            table[slot] |= (
                _HAS_EXTRA_CLAIMS
                if table[slot] & ~_HAS_EXTRA_CLAIMS == new_entry
                else _HAS_EXTRA_CLAIMS | _HAS_MIXED_GROUPS
            )
            extra_claims[slot] += _ONE_CLAIM
        else:
            claimed_hashes[row_index] |= CLAIM_REFUSED
            refused_count += 1
    return refused_count


@cached_jit("i8(u8[::1], u8[::1], u4[::1])", nogil=True)
def _release_claims(
    claimed_hashes: npt.NDArray[np.uint64], table: npt.NDArray[np.uint64], extra_claims: npt.NDArray[np.uint32]
) -> int:
    """Remove claims on in-flight transfer ids from the hash table, and return how many were removed.

    Later entries shift back into a freed slot, so that linear probing still finds them.
    """
    slot_mask, count = np.uint64(len(table) - 1), 0
    for row_index in range(len(claimed_hashes)):
        _prefetch_later_slot(table, claimed_hashes, row_index)
        id_hash = claimed_hashes[row_index]
        if id_hash & CLAIM_REFUSED != _EMPTY:
            continue
        gap = (id_hash >> _ID_SHIFT) & slot_mask
        while table[gap] != _EMPTY and (table[gap] ^ id_hash) & _ID_MASK != _EMPTY:
            gap = (gap + _ONE) & slot_mask
        if table[gap] == _EMPTY:
            continue  # The claim was already released.
        count += 1
        if table[gap] & _HAS_EXTRA_CLAIMS != _EMPTY:
            extra_claims[gap] -= _ONE_CLAIM
            if extra_claims[gap] == _NO_CLAIMS:
                table[gap] &= ~_HAS_EXTRA_CLAIMS
            continue
        slot = (gap + _ONE) & slot_mask
        while table[slot] != _EMPTY:
            if (slot - (table[slot] >> _ID_SHIFT)) & slot_mask >= (slot - gap) & slot_mask:
                table[gap] = table[slot]
                if table[slot] & _HAS_EXTRA_CLAIMS != _EMPTY:
                    extra_claims[gap], extra_claims[slot] = extra_claims[slot], _NO_CLAIMS
                gap = slot
            slot = (slot + _ONE) & slot_mask
        table[gap] = _EMPTY
    return count


@cached_jit("void(u8[::1], u4[::1], u8[::1], u4[::1])", nogil=True)
def _rehash_claims(
    table: npt.NDArray[np.uint64],
    extra_claims: npt.NDArray[np.uint32],
    new_table: npt.NDArray[np.uint64],
    new_extra_claims: npt.NDArray[np.uint32],
) -> None:
    """Copy all entries for in-flight transfer ids into a larger, empty hash table."""
    slot_mask = np.uint64(len(new_table) - 1)
    for old_slot in range(len(table)):
        if table[old_slot] != _EMPTY:
            slot = (table[old_slot] >> _ID_SHIFT) & slot_mask
            while new_table[slot] != _EMPTY:
                slot = (slot + _ONE) & slot_mask
            new_table[slot], new_extra_claims[slot] = table[old_slot], extra_claims[old_slot]


class ClaimedIds:
    """Tracks the transfer ids in flight, and the groups to which each was sent. Every claim must be released."""

    def __init__(self, seed: int = 0) -> None:
        """Create an empty table. Keep the 64-bit `seed` secret, so that callers cannot craft ids that collide."""
        self.claim_count = 0
        """The number of claims on in-flight transfer ids that have not been released yet."""
        self._seed = np.uint64(seed)
        self._table, self._extra_claims = np.zeros(CLAIM_SLOTS_MIN, np.uint64), np.zeros(CLAIM_SLOTS_MIN, np.uint32)

    def claim(
        self, rows: Words, sides: npt.NDArray[np.uint16], *, force: bool = False
    ) -> tuple[npt.NDArray[np.uint64], int]:
        """Register transfer ids as in flight to the groups that own the transfers' accounts.

        `rows`, shape (n, 16), holds the transfers, and `sides`, shape (n, 2), their groups. Returns the hashed ids,
        shape (n,), to pass to `release`, and the number of refused claims. An id that is already claimed for other
        groups has the `CLAIM_REFUSED` bit, unless `force` is set.
        """
        self._ensure_capacity(self.claim_count + len(rows))
        claimed_hashes = np.empty(len(rows), np.uint64)
        sides = np.ascontiguousarray(sides)
        refused_count = _claim_ids(rows, sides, self._seed, force, self._table, self._extra_claims, claimed_hashes)
        self.claim_count += len(rows) - refused_count
        return claimed_hashes, refused_count

    def release(self, claimed_hashes: npt.NDArray[np.uint64]) -> None:
        """Mark transfer ids as no longer in flight. `claimed_hashes` holds the hashed ids that `claim` returned."""
        self.claim_count -= _release_claims(claimed_hashes, self._table, self._extra_claims)

    def _ensure_capacity(self, claim_count: int) -> None:
        slot_count = len(self._table)
        while slot_count < SLOTS_PER_CLAIM_MIN * claim_count:
            slot_count *= 2
        if slot_count > len(self._table):
            table, extra_claims = np.zeros(slot_count, np.uint64), np.zeros(slot_count, np.uint32)
            _rehash_claims(self._table, self._extra_claims, table, extra_claims)
            self._table, self._extra_claims = table, extra_claims


# Bulk hashing of ids, for tables outside the kernel.


@cached_jit((REQUEST_ROWS_TYPE, types.uint64), nogil=True)
def _hash_ids(ids: npt.NDArray[np.uint64], seed: np.uint64) -> npt.NDArray[np.uint64]:
    hashes = np.empty(len(ids), np.uint64)
    for row_index in range(len(ids)):
        hashes[row_index] = hash_id(ids[row_index, 0], ids[row_index, 1], seed)
    return hashes


def hash_ids(ids: npt.NDArray[np.uint64], seed: int) -> npt.NDArray[np.uint64]:
    """Return the seeded 64-bit hash (`hash_id`) of each 16-byte id. `ids` has shape (n, 2), and the result (n,)."""
    hashes: npt.NDArray[np.uint64] = _hash_ids(ids, np.uint64(seed))
    return hashes


# The groups of recent ids, in a fixed-size table where newer ids overwrite older ones.
#
# A router checks the table before it posts, because an id that previously went to other groups may be a reused id.

RECENT_ID_SLOTS: Final = 1 << 16
"""The number of slots in `RecentIds`. At 512 KiB the table stays in the CPU cache, so bulk loads are not slowed."""
_RECENT_SLOT_MASK: Final = np.uint64(RECENT_ID_SLOTS - 1)
_GROUP_MASK: Final = np.uint64(0x3FF)
_SEED: Final = np.uint64(0)


@cached_jit((REQUEST_ROWS_TYPE, _SIDES_TYPE, _HASHES_TYPE, types.int64[::1]), nogil=True)
def _record_groups(
    rows: Words, sides: npt.NDArray[np.uint16], table: npt.NDArray[np.uint64], suspect_rows: npt.NDArray[np.int64]
) -> int:
    """Cache the groups to which each new transfer id is sent, and return the number of ids that appear to be reused.

    An id appears reused if the credit group cached for it owns neither account of the new transfer. The index of each
    such transfer is written to `suspect_rows`.
    """
    count = 0
    for row_index in range(len(rows)):
        later_row = min(row_index + _PREFETCH_DISTANCE, len(rows) - 1)
        prefetch(table, np.int64(hash_id(rows[later_row, ID], rows[later_row, ID + 1], _SEED) & _RECENT_SLOT_MASK), 0)
        id_hash = hash_id(rows[row_index, ID], rows[row_index, ID + 1], _SEED)
        slot = np.int64(id_hash & _RECENT_SLOT_MASK)
        stored_entry, credit_group = table[slot], np.uint64(sides[row_index, 1])
        if (stored_entry ^ id_hash) & _ID_MASK != _EMPTY:
            table[slot] = id_hash & _ID_MASK | np.uint64(sides[row_index, 0]) << _DEBIT_GROUP_SHIFT | credit_group
        elif stored_entry & _GROUP_MASK != credit_group and stored_entry & _GROUP_MASK != np.uint64(
            sides[row_index, 0]
        ):
            suspect_rows[count] = row_index
            count += 1
    return count


class RecentIds:
    """A fixed-size cache of the groups to which recent transfer ids were sent."""

    def __init__(self) -> None:
        """Create an empty cache."""
        self._table = np.zeros(RECENT_ID_SLOTS, np.uint64)

    def check_and_record(self, rows: Words, sides: npt.NDArray[np.uint16]) -> dict[int, set[int]]:
        """Cache the groups to which new transfer ids are sent, and return the transfers whose id went to other groups
        before.

        `rows` has shape (n, 16), and `sides`, shape (n, 2), holds the groups of each transfer's accounts. The result
        maps a row index to the earlier groups that the transfer does not involve now. A transfer that still involves
        the earlier coordinator is omitted.
        """
        suspect_rows = np.empty(len(rows), np.int64)
        count = _record_groups(rows, np.ascontiguousarray(sides), self._table, suspect_rows)
        return {
            row_index: self._look_up_groups(rows[row_index]).difference(sides[row_index].tolist())
            for row_index in suspect_rows[:count].tolist()
        }

    def overwrite(self, rows: Words, sides: npt.NDArray[np.uint16]) -> None:
        """Cache the groups to which these transfers are sent, replacing any earlier entries for their ids."""
        id_hashes = hash_ids(rows[:, ID : ID + 2], 0)
        self._table[(id_hashes & _RECENT_SLOT_MASK).astype(np.int64)] = (
            id_hashes & _ID_MASK | sides[:, 0].astype(np.uint64) << _DEBIT_GROUP_SHIFT | sides[:, 1]
        )

    def _look_up_groups(self, record: npt.NDArray[np.uint64]) -> set[int]:
        stored_entry = self._table[int(hash_id(record[0], record[1], _SEED)) & (RECENT_ID_SLOTS - 1)]
        return {int(stored_entry & _GROUP_MASK), int(stored_entry >> _DEBIT_GROUP_SHIFT & _GROUP_MASK)}
