"""The newest movements of money, in memory, as the journal has them: searched by scanning, until a run is made of them.

A *movement* is a journal row that posted money: a POST, COMMIT or REVERSE that took effect. It has two entries, one
for the account debited and one for the account credited; a REVERSE names the accounts as its original does and moves
the other way. Accounts are named by their row in the account table, which is for ever.

Of a cross-group transaction, the rows of its DECIDE, COMMIT and HOLD are movements, where this group runs a side of the
leg; the side that another group runs is the transit account with that group."""

from typing import Any, Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.cross_group.step_record import Sides
from engine.core.kernel.constants import KIND_COMMIT, KIND_POST, KIND_REVERSE, STEP_RESERVE
from engine.core.kernel.prepare import transit_high
from engine.core.kernel.tables import find_hashed, want_id, want_slot
from engine.core.kernel.u128 import FULL, ZERO
from engine.core.ledger_state import Book
from engine.core.placement import hash_id
from engine.core.records import KIND_SHIFT, OUTCOME_SHIFT, STEP_SHIFT, Words
from engine.storage.jit import BYTE, LAST_EFFECTIVE, SIXTEEN_BITS, entry, helper
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import booked_times, sides_of_block
from engine.storage.views.search_index import NEVER_NS, Mentions, MentionTail

RUN_ROWS: Final = 1 << 19
"""Journal rows of one run; the tail takes 12 MiB when full."""

_LEDGER_MASK: Final = np.uint64(0xFFFFFFFF)
_AHEAD: Final = 32
"""Journal rows whose accounts are fetched together: what the cache lacks for them is on its way for all at once."""


class Movements(NamedTuple):
    """n movements in the order of the journal."""

    offsets: npt.NDArray[np.uint32]
    """Shape (n,): journal positions, less the first position of the tail or run."""
    debited: npt.NDArray[np.uint32]
    """Shape (n,): account rows."""
    credited: npt.NDArray[np.uint32]
    amounts: Words
    """Shape (n, 2), minor units."""
    value_ns: npt.NDArray[np.uint64]
    """Shape (n,): `effective_at`, or when it is booked where that is none."""
    booked_ns: npt.NDArray[np.uint64]
    """Shape (n,): in the order of the journal, but for what other groups decided earlier."""
    dated: npt.NDArray[np.bool_]
    """Shape (n,): whether the caller gave an `effective_at`."""
    late: npt.NDArray[np.bool_]
    """Shape (n,): whether it is booked at another time than its row's."""

    def first(self, count: int) -> "Movements":
        """Return the first `count` of them, as views."""
        return Movements._make(values[:count] for values in self)


def room_for(rows: int) -> Movements:
    """Return unfilled arrays for the movements of so many journal rows."""
    return Movements(
        np.empty(rows, np.uint32),
        np.empty(rows, np.uint32),
        np.empty(rows, np.uint32),
        np.empty((rows, 2), np.uint64),
        np.empty(rows, np.uint64),
        np.empty(rows, np.uint64),
        np.empty(rows, np.bool_),
        np.empty(rows, np.bool_),
    )


@helper
def _account(
    slots: npt.NDArray[np.uint64],
    accounts: Words,
    seed: np.uint64,
    row: npt.NDArray[np.uint64],
    word: int,
    side: np.uint64,
    group: np.uint64,
) -> int:
    """Return the row of the account at `word`, or of the transit account with the group that has it."""
    low, high = row[word], row[word + 1]
    if side != group:
        low, high = FULL, transit_high(side, row[14] & _LEDGER_MASK)
    return int(find_hashed(slots, accounts, hash_id(low, high, seed), low, high))


@helper
def _is_movement(meta: np.uint64) -> bool:
    kind, outcome = (meta >> KIND_SHIFT) & BYTE, (meta >> OUTCOME_SHIFT) & SIXTEEN_BITS
    moves = kind in (KIND_POST, KIND_COMMIT, KIND_REVERSE) and meta >> STEP_SHIFT != STEP_RESERVE
    return bool(moves and ZERO < outcome <= LAST_EFFECTIVE)


@helper
def _fetch_accounts(
    slots: npt.NDArray[np.uint64], accounts: Words, seed: np.uint64, rows: Words, first: int, end: int
) -> None:
    """Fetch what `find_hashed` will look at for the accounts that some rows name."""
    for at in range(first, end):
        if _is_movement(rows[at, 15]):
            want_slot(slots, hash_id(rows[at, 2], rows[at, 3], seed))
            want_slot(slots, hash_id(rows[at, 4], rows[at, 5], seed))
    for at in range(first, end):
        if _is_movement(rows[at, 15]):
            for word in (2, 4):
                want_id(slots, accounts, hash_id(rows[at, word], rows[at, word + 1], seed))


@entry(
    types.int64(
        types.Array(types.uint64, 2, "C", readonly=True),
        types.uint64[::1],
        *(types.uint16[:, ::1], types.uint64, types.uint64),
        *(types.uint64[::1], types.uint64[:, ::1], types.uint64),
        *(types.uint32[::1], types.uint32[::1], types.uint32[::1]),
        *(types.uint64[:, ::1], types.uint64[::1], types.uint64[::1], types.boolean[::1], types.boolean[::1]),
        types.int64,
    )
)
def _collect(
    rows: Words,
    times: npt.NDArray[np.uint64],
    sides: Sides,
    group: np.uint64,
    first_offset: np.uint64,
    slots: npt.NDArray[np.uint64],
    accounts: Words,
    seed: np.uint64,
    offsets: npt.NDArray[np.uint32],
    debited: npt.NDArray[np.uint32],
    credited: npt.NDArray[np.uint32],
    amounts: Words,
    value_ns: npt.NDArray[np.uint64],
    booked_ns: npt.NDArray[np.uint64],
    dated: npt.NDArray[np.bool_],
    late: npt.NDArray[np.bool_],
    count: int,
) -> int:
    """Append the movements among a block's rows behind `count` others; return the new count, -1 if an account is
    unknown. `times`: when the rows are booked; none if that is their timestamps. `sides` are those of the last rows;
    the ones before are local."""
    local = len(rows) - len(sides)
    for at in range(len(rows)):
        if at % _AHEAD == 0:
            _fetch_accounts(slots, accounts, seed, rows, at, min(at + _AHEAD, len(rows)))
        if not _is_movement(rows[at, 15]):
            continue
        debit_side = np.uint64(sides[at - local, 0]) if at >= local else group
        credit_side = np.uint64(sides[at - local, 1]) if at >= local else group
        if group not in (debit_side, credit_side):
            continue
        debit = _account(slots, accounts, seed, rows[at], 2, debit_side, group)
        credit = _account(slots, accounts, seed, rows[at], 4, credit_side, group)
        if debit < 0 or credit < 0:
            return -1
        if (rows[at, 15] >> KIND_SHIFT) & BYTE == KIND_REVERSE:
            debit, credit = credit, debit
        offsets[count] = first_offset + np.uint64(at)
        debited[count], credited[count] = debit, credit
        amounts[count, 0], amounts[count, 1] = rows[at, 6], rows[at, 7]
        dated[count] = rows[at, 12] != ZERO
        booked_ns[count] = times[at] if len(times) else rows[at, 13]
        late[count] = booked_ns[count] != rows[at, 13]
        value_ns[count] = rows[at, 12] if dated[count] else booked_ns[count]
        count += 1
    return count


_NO_TIMES: Final = np.empty(0, np.uint64)
_NO_SIDES: Final[Sides] = np.empty((0, 2), np.uint16)


def collect(
    rows: Words,
    times: npt.NDArray[np.uint64] | None,
    sides: Sides | None,
    offset: int,
    book: Book,
    into: Movements,
    count: int,
    group: int | None = None,
) -> int:
    """Append the movements among a block's rows, the first of which has this offset, behind `count` others; return the
    new count, -1 if an account is not in the book yet. `times` and `sides`: as `journal.step_rows` has them;
    group: from whose log the rows come, if not the book's."""
    tables = book.tables  # once: the apply thread replaces it as a whole when tables grow
    return _collect(
        rows if rows.flags.aligned else np.array(rows),
        _NO_TIMES if times is None else times,
        _NO_SIDES if sides is None else sides,
        np.uint64(book.group if group is None else group),
        np.uint64(offset),
        tables.account_slots,
        tables.accounts,
        np.uint64(book.hash_seed),
        *into,
        count,
    )


class Tail:
    """Movements from `first_position` on. Appended to by one thread; others read what `seen` gave them."""

    def __init__(self, first_position: int, rows: int = RUN_ROWS) -> None:
        """Have room for the movements of `rows` journal rows, and of one block more."""
        self.first_position = first_position
        self.end_position = first_position
        self.first_ns = NEVER_NS
        """Nothing here is booked earlier."""
        self._movements = room_for(rows)
        self._mentions = MentionTail(rows)
        self._count = 0

    def append(self, block: Block, book: Book) -> bool:
        """Append one block's movements and mentions; False if an account is not in the book yet, and then nothing is
        appended."""
        rows, sides, times = block.rows, sides_of_block(block), booked_times(block)
        self._ensure_room(len(rows))
        if len(rows):  # before others see them
            self.first_ns = min(self.first_ns, int(rows[0, 13] if times is None else times.min()))
        offset = self.end_position - self.first_position
        group = book.group_at(block.header.first_position)
        count = collect(rows, times, sides, offset, book, self._movements, self._count, group)
        if count < 0:
            return False
        self._mentions.append(block, offset, book, sides, times)
        self._count = count
        self.end_position += len(rows)
        return True

    def seen(self) -> Movements:
        """Return what is there now; what is appended later does not change it."""
        return self._movements.first(self._count)

    def mentions(self) -> Mentions:
        """Return what is mentioned there now, likewise."""
        return self._mentions.seen()

    def _ensure_room(self, rows: int) -> None:
        have = len(self._movements.offsets)
        if self._count + rows <= have:
            return
        grown = room_for(max(2 * have, self._count + rows))
        columns = cast("tuple[npt.NDArray[Any], ...]", self.seen()), cast("tuple[npt.NDArray[Any], ...]", grown)
        for old, new in zip(*columns, strict=True):
            np.copyto(new[: self._count], old)
        self._movements = grown
