"""Hash tables with which a router detects that one transfer id is being sent to different groups.

`ClaimedIds` tracks the ids that are in flight. `RecentIds` remembers the groups of recently posted ids.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import GROUPS_MAX
from engine.core.jit import kept
from engine.core.placement import hash_id
from engine.core.records import Words

PLACES_MIN: Final = 1 << 12
PLACES_A_ROW: Final = 3
"""The minimum number of table slots per claim, which keeps nearly every id in the first slot that is probed."""
REFUSED: Final = np.uint64(1)
"""The bit that marks a hashed id whose claim was refused."""
_NOTHING: Final = np.uint64(0)
_ONE: Final = np.uint64(1)
_ONCE: Final = np.uint32(1)
_NOT_ONCE: Final = np.uint32(0)
_DEBIT: Final = np.uint64(10)
_MORE: Final = np.uint64(1 << 20)
_SEVERAL: Final = np.uint64(1 << 21)
_ID: Final = np.uint64(22)
_FIRST_ID: Final = np.uint64(1 << 22)
_ID_PART: Final = np.uint64((1 << 64) - (1 << 22))

if GROUPS_MAX > 1 << 10:
    raise AssertionError("the number of a group needs more than 10 bits")


@kept("i8(u8[:, :], u2[:, :], u8, b1, u8[::1], u4[::1], u8[::1])", nogil=True)
def _claim(
    words: Words,
    sides: npt.NDArray[np.uint16],
    seed: np.uint64,
    anyway: bool,
    table: npt.NDArray[np.uint64],
    more: npt.NDArray[np.uint32],
    claimed: npt.NDArray[np.uint64],
) -> int:
    """Claim each row's id, write the hashed ids to `claimed`, and return the number of refused claims.

    An id that is already claimed for other groups gets the `CLAIM_REFUSED` bit. The table must have a free slot.
    """
    slot_mask, refused_count = np.uint64(len(table) - 1), 0
    for row_index in range(len(words)):
        hashed = hash_id(words[row_index, 0], words[row_index, 1], seed) & _ID_PART
        if hashed == _NOTHING:
            hashed = _FIRST_ID
        new_entry = hashed | np.uint64(sides[row_index, 0]) << _DEBIT | np.uint64(sides[row_index, 1])
        slot = (hashed >> _ID) & slot_mask
        while table[slot] != _NOTHING and (table[slot] ^ hashed) & _ID_PART != _NOTHING:
            slot = (slot + _ONE) & slot_mask
        claimed[row_index] = hashed
        if table[slot] == _NOTHING:
            table[slot] = new_entry
        elif anyway or table[slot] & ~_MORE == new_entry:
            table[slot] |= _MORE if table[slot] & ~_MORE == new_entry else _MORE | _SEVERAL
            more[slot] += _ONCE
        else:
            claimed[row_index] |= REFUSED
            refused_count += 1
    return refused_count


@kept("i8(u8[::1], u8[::1], u4[::1])", nogil=True)
def _give_back(claimed: npt.NDArray[np.uint64], table: npt.NDArray[np.uint64], more: npt.NDArray[np.uint32]) -> int:
    """Remove claims from the table, and return how many were removed.

    Later entries shift back into a freed slot, so that linear probing still finds them.
    """
    slot_mask, count = np.uint64(len(table) - 1), 0
    for row_index in range(len(claimed)):
        hashed = claimed[row_index]
        if hashed & REFUSED != _NOTHING:
            continue
        gap = (hashed >> _ID) & slot_mask
        while table[gap] != _NOTHING and (table[gap] ^ hashed) & _ID_PART != _NOTHING:
            gap = (gap + _ONE) & slot_mask
        if table[gap] == _NOTHING:
            continue  # The claim was already released.
        count += 1
        if table[gap] & _MORE != _NOTHING:
            more[gap] -= _ONCE
            if more[gap] == _NOT_ONCE:
                table[gap] &= ~_MORE
            continue
        slot = (gap + _ONE) & slot_mask
        while table[slot] != _NOTHING:
            if (slot - (table[slot] >> _ID)) & slot_mask >= (slot - gap) & slot_mask:
                table[gap] = table[slot]
                if table[slot] & _MORE != _NOTHING:
                    more[gap], more[slot] = more[slot], _NOT_ONCE
                gap = slot
            slot = (slot + _ONE) & slot_mask
        table[gap] = _NOTHING
    return count


@kept("void(u8[::1], u4[::1], u8[::1], u4[::1])", nogil=True)
def _move(
    table: npt.NDArray[np.uint64],
    more: npt.NDArray[np.uint32],
    new_table: npt.NDArray[np.uint64],
    new_more: npt.NDArray[np.uint32],
) -> None:
    """Copy all claims into a larger, empty table."""
    slot_mask = np.uint64(len(new_table) - 1)
    for old_slot in range(len(table)):
        if table[old_slot] != _NOTHING:
            slot = (table[old_slot] >> _ID) & slot_mask
            while new_table[slot] != _NOTHING:
                slot = (slot + _ONE) & slot_mask
            new_table[slot], new_more[slot] = table[old_slot], more[old_slot]


class ClaimedIds:
    """Tracks the transfer ids in flight, and the groups to which each was sent. Every claim must be released."""

    def __init__(self, seed: int = 0) -> None:
        """Create an empty table. Keep the 64-bit `seed` secret, so that callers cannot craft ids that collide."""
        self.rows = 0
        """The number of claims that are currently held."""
        self._seed = np.uint64(seed)
        self._table, self._more = np.zeros(PLACES_MIN, np.uint64), np.zeros(PLACES_MIN, np.uint32)

    def claim(
        self, words: Words, sides: npt.NDArray[np.uint16], *, anyway: bool = False
    ) -> tuple[npt.NDArray[np.uint64], int]:
        """Claim the ids of rows, shape (n, 16), for the groups of their accounts, shape (n, 2).

        Returns the hashed ids, shape (n,), to pass to `release`, and the number of refused claims. An id that is
        already claimed for other groups has the `CLAIM_REFUSED` bit, unless `force` is set.
        """
        self._make_room(self.rows + len(words))
        claimed = np.empty(len(words), np.uint64)
        # The compiled loop accepts only writable arrays.
        writable = words if words.flags.writeable else words.copy()
        sides = np.ascontiguousarray(sides)
        refused_count = _claim(writable, sides, self._seed, anyway, self._table, self._more, claimed)
        self.rows += len(words) - refused_count
        return claimed, refused_count

    def give_back(self, claimed: npt.NDArray[np.uint64]) -> None:
        """Release the claims that `claim` returned."""
        self.rows -= _give_back(claimed, self._table, self._more)

    def _make_room(self, rows: int) -> None:
        slot_count = len(self._table)
        while slot_count < PLACES_A_ROW * rows:
            slot_count *= 2
        if slot_count > len(self._table):
            table, extra_claims = np.zeros(slot_count, np.uint64), np.zeros(slot_count, np.uint32)
            _move(self._table, self._more, table, extra_claims)
            self._table, self._more = table, extra_claims


# Bulk hashing of ids, for tables outside the kernel.


@kept("u8[:](u8[:, :], u8)", nogil=True)
def _hashes(ids: npt.NDArray[np.uint64], seed: np.uint64) -> npt.NDArray[np.uint64]:
    hashes = np.empty(len(ids), np.uint64)
    for row_index in range(len(ids)):
        hashes[row_index] = hash_id(ids[row_index, 0], ids[row_index, 1], seed)
    return hashes


def hashes_of(ids: npt.NDArray[np.uint64], seed: int) -> npt.NDArray[np.uint64]:
    """Return the `hash_id` of each id, shape (n,), for ids of shape (n, 2)."""
    writable = ids if ids.flags.writeable else ids.copy()  # The compiled loop accepts only writable arrays.
    hashes: npt.NDArray[np.uint64] = _hashes(writable, np.uint64(seed))
    return hashes


# The groups of recent ids, in a fixed-size table where newer ids overwrite older ones.
#
# A router checks the table before it posts, because an id that previously went to other groups may be a reused id.

PLACES: Final = 1 << 16
"""The number of slots in `RecentIds`. At 512 KiB the table stays in the CPU cache, so bulk loads are not slowed."""
_MASK: Final = np.uint64(PLACES - 1)
_GROUP: Final = np.uint64(0x3FF)
_SEED: Final = np.uint64(0)


@kept("i8(u8[:, :], u2[:, :], u8[::1], i8[::1])", nogil=True)
def _note(
    words: Words, sides: npt.NDArray[np.uint16], places: npt.NDArray[np.uint64], found: npt.NDArray[np.int64]
) -> int:
    """Record the groups of each row whose id is not in the table, and return the number of suspected reuses.

    A row is suspect if it does not involve the credit group recorded for its id. Its index is written to
    `suspect_rows`.
    """
    count = 0
    for row_index in range(len(words)):
        hashed = hash_id(words[row_index, 0], words[row_index, 1], _SEED)
        slot = np.int64(hashed & _MASK)
        stored_entry, credit_group = places[slot], np.uint64(sides[row_index, 1])
        if (stored_entry ^ hashed) & _ID_PART != _NOTHING:
            places[slot] = hashed & _ID_PART | np.uint64(sides[row_index, 0]) << _DEBIT | credit_group
        elif stored_entry & _GROUP != credit_group and stored_entry & _GROUP != np.uint64(sides[row_index, 0]):
            found[count] = row_index
            count += 1
    return count


class RecentIds:
    """A fixed-size cache of the groups to which recent transfer ids were sent."""

    def __init__(self) -> None:
        """Create an empty cache."""
        self._places = np.zeros(PLACES, np.uint64)

    def note(self, words: Words, sides: npt.NDArray[np.uint16]) -> dict[int, set[int]]:
        """Record the groups of new ids, and return the rows whose id previously went to other groups.

        `rows` has shape (n, 16), and `sides`, shape (n, 2), holds the groups of each row's accounts. The result maps a
        row index to the earlier groups that the row does not involve now. A row that still involves the earlier
        coordinator is omitted.
        """
        suspect_rows = np.empty(len(words), np.int64)
        # The compiled loop accepts only writable arrays.
        writable = words if words.flags.writeable else words.copy()
        count = _note(writable, np.ascontiguousarray(sides), self._places, suspect_rows)
        return {
            row_index: self._groups_of(words[row_index]).difference(sides[row_index].tolist())
            for row_index in suspect_rows[:count].tolist()
        }

    def move(self, words: Words, sides: npt.NDArray[np.uint16]) -> None:
        """Record the groups of these rows, replacing any earlier entries for their ids."""
        hashed = hashes_of(words[:, :2], 0)
        self._places[(hashed & _MASK).astype(np.int64)] = (
            hashed & _ID_PART | sides[:, 0].astype(np.uint64) << _DEBIT | sides[:, 1]
        )

    def _groups_of(self, row: npt.NDArray[np.uint64]) -> set[int]:
        stored_entry = self._places[int(hash_id(row[0], row[1], _SEED)) & (PLACES - 1)]
        return {int(stored_entry & _GROUP), int(stored_entry >> _DEBIT & _GROUP)}
