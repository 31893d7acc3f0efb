"""Sums over the entries of many accounts, by account or by date: out of the journal, and so the same for ever.

An entry counts for a *cell*: that of its account, of its date, or of the day in which it was booked and its date. What
it adds there is its amount, credits above zero and debits below, times the *weight* of its date. Sums have 192 bits, as
an amount may take 127 of them and a weight 63.

Its date is that of the business day it belongs to: a date without business means the next business day. What an
account of interest pays counts from its date on, whichever day that is: it is earned by what the others hold then.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.kernel.u128 import FULL, I64, ONE, TOP_BIT, U64, ZERO
from engine.core.ledger_state import Book
from engine.core.records import CREDIT, DEBIT, AccountFlag, Words
from engine.exit_codes import ExitCode, require
from engine.formatting import EARLY_DAYS
from engine.storage.jit import HALF, SHIFT_32, entry, helper
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import booked_times, sides_of_block
from engine.storage.views.tail import Movements, collect, room_for

SUM_WORDS: Final = 3
WEIGHT_MAX: Final = (1 << 63) - 1
_DAY: Final = np.uint64(DAY_NS)
_EARLY: Final = np.uint64(EARLY_DAYS)
_LABEL: Final = np.uint64(0xFFFF | (AccountFlag.TRANSIT | AccountFlag.SHARE) << 16)
"""An account's code, and the flags of the engine's own ones, which have none of a caller's entries."""
_ROWS: Final = 1 << 13
_TOO_LARGE: Final = -1

Cells = npt.NDArray[np.int64]
Flags = npt.NDArray[np.bool_]


class SumsTooLarge(Exception):
    """A sum is more than 192 bits hold."""


class Calendar(NamedTuple):
    """Closed days, ascending; the last one is the day until whose end entries count."""

    cuts_ns: npt.NDArray[np.uint64]
    """Shape (n,)."""
    dates: Cells
    """Shape (n,): days since 1970."""


class Weighing(NamedTuple):
    """What entries count for, and where."""

    first_date: int
    """Days since 1970: what is dated before counts as if dated then."""
    weights: npt.NDArray[np.uint64]
    """Shape (m,), of one date after the other."""
    of_dates: Cells
    """Shape (m,): the cells of these dates."""
    of_days: Cells
    """Shape (n,): what is added to the cell, by the closed day of booking."""
    of_accounts: Cells
    """Shape (accounts,): likewise by account; negative for those that do not count."""
    paid_by: npt.NDArray[np.uint64]
    """Shape (2,): an account whose transfers are told by themselves, and keep their date; zeros: none."""


class Sums(NamedTuple):
    """By cell, each shape (cells, 3), little-endian words of signed numbers."""

    weighed: Words
    paid: Words
    """Unweighted, and however late it was booked: what came from `paid_by`, less what went there."""
    held: Words = np.empty((0, SUM_WORDS), np.uint64)
    """By account: what `weighed` has, unweighted. Shape (0, 3) where nobody asks for that."""


def calendar_of(days: Sequence[ClosedDay], epoch: int) -> Calendar:
    """Return closed days as the loop has them; epoch: the ordinal of 1970-01-01."""
    return Calendar(
        np.array([one.cut_ns for one in days], np.uint64), np.array([one.day - epoch for one in days], np.int64)
    )


def accounts_of_code(book: Book, count: int, ledger: int, code: int) -> Cells:
    """Return the rows of a ledger's accounts with this code, among the first `count`. Any thread: what is looked at is
    for ever."""
    rows = book.tables.accounts[:count]
    return np.flatnonzero((rows[:, 13] & HALF == np.uint64(ledger)) & (rows[:, 14] & _LABEL == np.uint64(code)))


def sum_entries(
    journal: Journal, book: Book, stretch: tuple[int, int], cells: int, calendar: Calendar, weighing: Weighing
) -> Sums:
    """Add up what the journal has of the group's own in a stretch of positions: from the first until before the second,
    by which all is decided that was booked until the calendar's end. Any thread that may read the store. Raises
    `SumsTooLarge`."""
    sums = no_sums(cells)
    add_stretch(journal, book, stretch, calendar, weighing, sums)
    return sums


def no_sums(cells: int) -> Sums:
    """Return sums to add to."""
    return Sums(np.zeros((cells, SUM_WORDS), np.uint64), np.zeros((cells, SUM_WORDS), np.uint64))


def add_stretch(
    journal: Journal, book: Book, stretch: tuple[int, int], calendar: Calendar, weighing: Weighing, sums: Sums
) -> None:
    """Add a stretch of positions to sums that are there, as `sum_entries` does."""
    entries = Entries(book)
    for block in own_blocks(journal, book, *stretch):
        found = entries.of(block)
        add_entries(block.rows, found, calendar, weighing, sums)


def own_blocks(journal: Journal, book: Book, position: int, end: int) -> Iterator[Block]:
    """Yield the blocks with rows of the group's own from a position until before another one."""
    first = max(position, book.first_own_position)
    for block in journal.blocks_within(first, end):
        if block.header.end_position > first:
            yield block


class Entries:
    """Finds the entries in blocks, one after another."""

    def __init__(self, book: Book) -> None:
        self._book, self._room = book, room_for(_ROWS)

    def of(self, block: Block) -> Movements:
        """Return those of a block, until the next one is asked for."""
        if len(block.rows) > len(self._room.offsets):
            self._room = room_for(len(block.rows))
        count = collect(block.rows, booked_times(block), sides_of_block(block), 0, self._book, self._room, 0)
        where = block.header.first_position
        require(count >= 0, ExitCode.DATA_DAMAGED, f"the block at position {where} names unknown accounts")
        return self._room.first(count)


def add_entries(
    rows: Words, found: Movements, calendar: Calendar, weighing: Weighing, sums: Sums, *, is_final: bool = True
) -> Flags:
    """Add entries, which `rows` have at their offsets, to sums. Raises `SumsTooLarge`.

    is_final: else what counts in full only for a later day is left out, and the answer says where that is.
    """
    later = np.zeros(0 if is_final else len(found.offsets), np.bool_)
    if not len(found.offsets):
        return later
    entries = (found.offsets, found.debited, found.credited, found.amounts)
    times = (found.value_ns, found.booked_ns, found.dated)
    how: tuple[Any, ...] = (*calendar, *weighing, *sums, later)
    if _add(rows if rows.flags.aligned else np.array(rows), *entries, *times, len(found.offsets), *how) < 0:
        raise SumsTooLarge
    return later


def weigh_more(sums: Sums, more: int) -> None:
    """Let each entry in the sums weigh so much more. Raises `SumsTooLarge`."""
    if more and _weigh_more(sums.held, np.uint64(more), sums.weighed) < 0:
        raise SumsTooLarge


@helper
def _product(a: U64, b: U64) -> tuple[U64, U64]:
    """Return a x b, low and high."""
    low, high = (a & HALF) * (b & HALF), (a >> SHIFT_32) * (b >> SHIFT_32)
    one, other = (a >> SHIFT_32) * (b & HALF), (a & HALF) * (b >> SHIFT_32)
    middle = (low >> SHIFT_32) + (one & HALF) + (other & HALF)
    return (middle << SHIFT_32) | (low & HALF), high + (one >> SHIFT_32) + (other >> SHIFT_32) + (middle >> SHIFT_32)


@helper
def _times(low: U64, high: U64, weight: U64) -> tuple[U64, U64, U64]:
    """Return an amount times a weight."""
    first, second = _product(low, weight)
    if high == ZERO:
        return first, second, ZERO
    more, third = _product(high, weight)
    second += more
    return first, second, third + (ONE if second < more else ZERO)


@helper
def _grow(sums: Words, cell: I64, low: U64, middle: U64, high: U64, is_debit: bool) -> bool:
    """Add a number below 2^191 to a sum, or take it off; return whether the sum can hold it."""
    carry = ZERO
    if is_debit:
        low, middle, high, carry = low ^ FULL, middle ^ FULL, high ^ FULL, ONE
    sign = sums[cell, 2] & TOP_BIT
    for word, more in enumerate((low, middle, high)):
        before = sums[cell, word]
        after = before + more
        next_carry = ONE if after < before else ZERO
        after += carry
        if after < carry:
            next_carry = ONE
        sums[cell, word], carry = after, next_carry
    return bool(sign != high & TOP_BIT or sign == sums[cell, 2] & TOP_BIT)


@helper
def _both(sums: Words, cell: I64, debit: I64, credit: I64, low: U64, middle: U64, high: U64) -> bool:
    """Take a number off the debited account's sum and add it to the credited one's, where these count; return whether
    the sums can hold it."""
    fits = debit < 0 or _grow(sums, cell + debit, low, middle, high, True)
    return (credit < 0 or _grow(sums, cell + credit, low, middle, high, False)) and fits


@helper
def _names(row: npt.NDArray[np.uint64], account: npt.NDArray[np.uint64]) -> bool:
    """Whether a row is about an account."""
    debits = row[DEBIT] == account[0] and row[DEBIT + 1] == account[1]
    return bool(debits or (row[CREDIT] == account[0] and row[CREDIT + 1] == account[1]))


@helper
def _day_at(ends: npt.NDArray[np.uint64] | Cells, one: U64 | I64) -> int:
    """Return the number of the closed day that a time belongs to, by their cuts, or a date, by theirs; that of days
    where it is behind them all."""
    low, high = 0, len(ends)
    while low < high:
        middle = (low + high) >> 1
        if ends[middle] < one:
            low = middle + 1
        else:
            high = middle
    return low


@helper
def _date_of(value_ns: U64, is_dated: bool, keeps_date: bool, cuts_ns: npt.NDArray[np.uint64], dates: Cells) -> I64:
    """Return an entry's date, days since 1970; -1 where it is behind all closed days."""
    if value_ns <= _EARLY:
        return 0
    if is_dated and value_ns % _DAY == ZERO:
        date = np.int64(value_ns // _DAY)
        if keeps_date:
            return date
        day = _day_at(dates, date)
    else:
        day = _day_at(cuts_ns, value_ns)
    return dates[day] if day < len(dates) else -1


@entry(
    types.int64(
        types.Array(types.uint64, 2, "C", readonly=True),
        *(types.uint32[::1], types.uint32[::1], types.uint32[::1], types.uint64[:, ::1]),
        *(types.uint64[::1], types.uint64[::1], types.boolean[::1], types.int64),
        *(types.uint64[::1], types.int64[::1]),
        *(types.int64, types.uint64[::1], types.int64[::1], types.int64[::1], types.int64[::1], types.uint64[::1]),
        *(types.uint64[:, ::1], types.uint64[:, ::1], types.uint64[:, ::1], types.boolean[::1]),
    )
)
def _add(
    rows: Words,
    offsets: npt.NDArray[np.uint32],
    debited: npt.NDArray[np.uint32],
    credited: npt.NDArray[np.uint32],
    amounts: Words,
    value_ns: npt.NDArray[np.uint64],
    booked_ns: npt.NDArray[np.uint64],
    dated: npt.NDArray[np.bool_],
    count: int,
    cuts_ns: npt.NDArray[np.uint64],
    dates: Cells,
    first_date: int,
    weights: npt.NDArray[np.uint64],
    of_dates: Cells,
    of_days: Cells,
    of_accounts: Cells,
    paid_by: npt.NDArray[np.uint64],
    weighed: Words,
    paid: Words,
    held: Words,
    later: Flags,
) -> int:
    """Add movements, which `rows` have at `offsets`; return how many, or `_TOO_LARGE`. `later`: see `add_entries`."""
    pays = paid_by[0] != ZERO or paid_by[1] != ZERO
    for at in range(count):
        debit, credit = of_accounts[debited[at]], of_accounts[credited[at]]
        if debit < 0 and credit < 0:
            continue
        is_paid = pays and _names(rows[offsets[at]], paid_by)
        date = _date_of(value_ns[at], dated[at], is_paid, cuts_ns, dates)
        column, day = max(date - first_date, 0), _day_at(cuts_ns, booked_ns[at])
        is_behind = date < 0 or column >= len(weights)
        if len(later) and (is_behind or day >= len(cuts_ns)):
            later[at] = True
            continue
        if is_behind:
            continue
        low, high, fits = amounts[at, 0], amounts[at, 1], True
        if day < len(cuts_ns):
            cell = of_dates[column] + of_days[day]
            fits = _both(weighed, cell, debit, credit, *_times(low, high, weights[column]))
            if len(held):
                fits = _both(held, 0, debit, credit, low, high, ZERO) and fits
        if is_paid:
            fits = _both(paid, 0, debit, credit, low, high, ZERO) and fits
        if not fits:
            return _TOO_LARGE
    return count


@entry(types.int64(types.uint64[:, ::1], types.uint64, types.uint64[:, ::1]))
def _weigh_more(held: Words, more: U64, weighed: Words) -> int:
    """Add what is held, times a weight, to what is weighed; return the number of accounts, or `_TOO_LARGE`."""
    for at in range(len(held)):
        low, middle, high = held[at, 0], held[at, 1], held[at, 2]
        is_debit = high & TOP_BIT != ZERO
        if is_debit:
            low, middle, high = ~low + ONE, ~middle, ~high
            if low == ZERO:
                middle += ONE
                high += ONE if middle == ZERO else ZERO
        if high != ZERO or not _grow(weighed, at, *_times(low, middle, more), is_debit):
            return _TOO_LARGE
    return len(held)
