"""Tables of ids outside of the kernel: which are claimed for groups at this moment, and where recent ones went."""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import GROUPS_MAX
from engine.core.jit import kept
from engine.core.placement import hash_id
from engine.core.records import Words

PLACES_MIN: Final = 1 << 12
PLACES_A_ROW: Final = 3
"""At least: so nearly every id lies where it is looked for first."""
REFUSED: Final = np.uint64(1)
"""Set in a hashed id that is not claimed."""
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
    """Fill `claimed` with the hashed id of each row, `REFUSED` where that is claimed for other groups; return how many
    are. The table must have a free place left."""
    last, refused = np.uint64(len(table) - 1), 0
    for row in range(len(words)):
        hashed = hash_id(words[row, 0], words[row, 1], seed) & _ID_PART
        if hashed == _NOTHING:
            hashed = _FIRST_ID
        wanted = hashed | np.uint64(sides[row, 0]) << _DEBIT | np.uint64(sides[row, 1])
        at = (hashed >> _ID) & last
        while table[at] != _NOTHING and (table[at] ^ hashed) & _ID_PART != _NOTHING:
            at = (at + _ONE) & last
        claimed[row] = hashed
        if table[at] == _NOTHING:
            table[at] = wanted
        elif anyway or table[at] & ~_MORE == wanted:
            table[at] |= _MORE if table[at] & ~_MORE == wanted else _MORE | _SEVERAL
            more[at] += _ONCE
        else:
            claimed[row] |= REFUSED
            refused += 1
    return refused


@kept("i8(u8[::1], u8[::1], u4[::1])", nogil=True)
def _give_back(claimed: npt.NDArray[np.uint64], table: npt.NDArray[np.uint64], more: npt.NDArray[np.uint32]) -> int:
    """Take claims out of the table, and return how many; what lies behind an id that is gone moves up, so that it is
    found."""
    last, count = np.uint64(len(table) - 1), 0
    for row in range(len(claimed)):
        hashed = claimed[row]
        if hashed & REFUSED != _NOTHING:
            continue
        gap = (hashed >> _ID) & last
        while table[gap] != _NOTHING and (table[gap] ^ hashed) & _ID_PART != _NOTHING:
            gap = (gap + _ONE) & last
        if table[gap] == _NOTHING:
            continue  # it was given back before
        count += 1
        if table[gap] & _MORE != _NOTHING:
            more[gap] -= _ONCE
            if more[gap] == _NOT_ONCE:
                table[gap] &= ~_MORE
            continue
        at = (gap + _ONE) & last
        while table[at] != _NOTHING:
            if (at - (table[at] >> _ID)) & last >= (at - gap) & last:
                table[gap] = table[at]
                if table[at] & _MORE != _NOTHING:
                    more[gap], more[at] = more[at], _NOT_ONCE
                gap = at
            at = (at + _ONE) & last
        table[gap] = _NOTHING
    return count


@kept("void(u8[::1], u4[::1], u8[::1], u4[::1])", nogil=True)
def _move(
    table: npt.NDArray[np.uint64],
    more: npt.NDArray[np.uint32],
    new_table: npt.NDArray[np.uint64],
    new_more: npt.NDArray[np.uint32],
) -> None:
    last = np.uint64(len(new_table) - 1)
    for old in range(len(table)):
        if table[old] != _NOTHING:
            at = (table[old] >> _ID) & last
            while new_table[at] != _NOTHING:
                at = (at + _ONE) & last
            new_table[at], new_more[at] = table[old], more[old]


class ClaimedIds:
    """The table. Each claim is given back."""

    def __init__(self, seed: int = 0) -> None:
        """`seed`: of 64 bits, unknown to callers, whose ids could else make one long chain."""
        self.rows = 0
        """How many claims there are."""
        self._seed = np.uint64(seed)
        self._table, self._more = np.zeros(PLACES_MIN, np.uint64), np.zeros(PLACES_MIN, np.uint32)

    def claim(
        self, words: Words, sides: npt.NDArray[np.uint16], *, anyway: bool = False
    ) -> tuple[npt.NDArray[np.uint64], int]:
        """Claim the ids of rows, shape (n, 16), for the groups of their accounts, shape (n, 2).

        Return the hashed ids, shape (n,), to give back, with `REFUSED` where one is claimed for other groups, and how
        many are. anyway: claims those, too.
        """
        self._make_room(self.rows + len(words))
        claimed = np.empty(len(words), np.uint64)
        writable = words if words.flags.writeable else words.copy()  # the compiled loop is typed for writable arrays
        sides = np.ascontiguousarray(sides)
        refused = _claim(writable, sides, self._seed, anyway, self._table, self._more, claimed)
        self.rows += len(words) - refused
        return claimed, refused

    def give_back(self, claimed: npt.NDArray[np.uint64]) -> None:
        """Give claims back, as `claim` returned them."""
        self.rows -= _give_back(claimed, self._table, self._more)

    def _make_room(self, rows: int) -> None:
        places = len(self._table)
        while places < PLACES_A_ROW * rows:
            places *= 2
        if places > len(self._table):
            table, more = np.zeros(places, np.uint64), np.zeros(places, np.uint32)
            _move(self._table, self._more, table, more)
            self._table, self._more = table, more


# Hashes of many ids at once, for tables outside of the kernel.


@kept("u8[:](u8[:, :], u8)", nogil=True)
def _hashes(ids: npt.NDArray[np.uint64], seed: np.uint64) -> npt.NDArray[np.uint64]:
    hashes = np.empty(len(ids), np.uint64)
    for row in range(len(ids)):
        hashes[row] = hash_id(ids[row, 0], ids[row, 1], seed)
    return hashes


def hashes_of(ids: npt.NDArray[np.uint64], seed: int) -> npt.NDArray[np.uint64]:
    """Return the `hash_id` of each id, shape (n,), for ids of shape (n, 2)."""
    writable = ids if ids.flags.writeable else ids.copy()  # the compiled loop is typed for writable arrays
    found: npt.NDArray[np.uint64] = _hashes(writable, np.uint64(seed))
    return found


# Where recent ids went: a table of fixed size in which newer ids take the place of older ones.
#
# A router asks it before it posts: an id that went to other groups than those of its transfer now may be used twice.

PLACES: Final = 1 << 16
"""Half a megabyte: it stays in the processor's cache, and bulk loads are through it in a moment."""
_MASK: Final = np.uint64(PLACES - 1)
_GROUP: Final = np.uint64(0x3FF)
_SEED: Final = np.uint64(0)


@kept("i8(u8[:, :], u2[:, :], u8[::1], i8[::1])", nogil=True)
def _note(
    words: Words, sides: npt.NDArray[np.uint16], places: npt.NDArray[np.uint64], found: npt.NDArray[np.int64]
) -> int:
    """Note where each row goes, unless its id went somewhere before; fill `found` with the rows that do not go there
    now, and return how many."""
    count = 0
    for row in range(len(words)):
        hashed = hash_id(words[row, 0], words[row, 1], _SEED)
        at = np.int64(hashed & _MASK)
        known, group = places[at], np.uint64(sides[row, 1])
        if (known ^ hashed) & _ID_PART != _NOTHING:
            places[at] = hashed & _ID_PART | np.uint64(sides[row, 0]) << _DEBIT | group
        elif known & _GROUP != group and known & _GROUP != np.uint64(sides[row, 0]):
            found[count] = row
            count += 1
    return count


class RecentIds:
    """The groups of recent transfers, by id."""

    def __init__(self) -> None:
        """Nothing went anywhere yet."""
        self._places = np.zeros(PLACES, np.uint64)

    def note(self, words: Words, sides: npt.NDArray[np.uint16]) -> dict[int, set[int]]:
        """Note where rows, shape (n, 16), go; return, by row, the groups that an id went to first and does not now,
        unless it goes to the one that decided then.

        sides: shape (n, 2), the groups of each row's accounts.
        """
        found = np.empty(len(words), np.int64)
        writable = words if words.flags.writeable else words.copy()  # the compiled loop is typed for writable arrays
        count = _note(writable, np.ascontiguousarray(sides), self._places, found)
        return {row: self._groups_of(words[row]).difference(sides[row].tolist()) for row in found[:count].tolist()}

    def move(self, words: Words, sides: npt.NDArray[np.uint16]) -> None:
        """Note where rows go, wherever their ids went before."""
        hashed = hashes_of(words[:, :2], 0)
        self._places[(hashed & _MASK).astype(np.int64)] = (
            hashed & _ID_PART | sides[:, 0].astype(np.uint64) << _DEBIT | sides[:, 1]
        )

    def _groups_of(self, row: npt.NDArray[np.uint64]) -> set[int]:
        known = self._places[int(hash_id(row[0], row[1], _SEED)) & (PLACES - 1)]
        return {int(known & _GROUP), int(known >> _DEBIT & _GROUP)}
