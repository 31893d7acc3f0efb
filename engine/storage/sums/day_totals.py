"""What a group booked in a business day, by ledger and account code: out of the journal, and so the same for ever.

The journal's rows are read from the day's beginning to its present end. What is booked later is taken off today's
balances; what is left is how the books stood when the day ended. So a report costs what was posted since then.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.cross_group.states import Step
from engine.core.kernel.u128 import FULL
from engine.core.ledger_state import Book
from engine.core.log_record import RecordKind, duplicates_of, kind_of
from engine.core.records import (
    CREDIT,
    DEBIT,
    LAST,
    LEDGER,
    TIMESTAMP,
    TURN,
    AccountFlag,
    Kind,
    Words,
    kinds_of,
    outcomes_of,
    signed,
)
from engine.exit_codes import ExitCode, require
from engine.storage.jit import HALF, SHIFT_32
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import booked_times, sides_of_block, steps_of_block, steps_of_rows
from engine.storage.views.tail import Movements, collect, room_for

# How many transfers came again in a business day: as leaders said with their log records, which the journal keeps.

_OF_CALLERS: Final = (RecordKind.EVENTS, RecordKind.STEPS)


class Duplicates(NamedTuple):
    """Of one group."""

    transfers: int | None
    """None: nobody counted them."""
    is_partial: bool
    """Whether there may have been more: a leader that falls takes along what it had not said yet, and one of an older
    version counts none."""


class DuplicatesOfDay:
    """Adds blocks up."""

    def __init__(self, begin_ns: int, cut_ns: int) -> None:
        """From behind `begin_ns` until `cut_ns`."""
        self._begin_ns, self._cut_ns = begin_ns, cut_ns
        self._count = 0
        self._is_counted = self._is_uncounted = False
        self._term: int | None = None
        """Of the leader of the last block."""

    def add(self, block: Block) -> None:
        """Add what the record says that a block was made of: the next ones have what the last ones answered."""
        if block.header.timestamp_ns <= self._begin_ns:
            return
        told = duplicates_of(block.preamble)
        if told is not None and self._begin_ns < told.since_ns <= self._cut_ns:
            self._count += told.transfers
        if block.header.timestamp_ns <= self._cut_ns and kind_of(block.preamble) in _OF_CALLERS:
            if (kinds_of(block.rows[:, LAST]) != Kind.EXPIRE).any():  # these nobody asked for
                self._is_counted |= told is not None
                self._is_uncounted |= told is None
            self._is_uncounted |= self._term not in (None, block.header.term)
            self._term = block.header.term

    def total(self) -> Duplicates:
        """Return what was added."""
        is_known = self._is_counted or self._count > 0 or not self._is_uncounted
        return Duplicates(self._count if is_known else None, is_known and self._is_uncounted)


# Movements of many blocks, handed on many at a time: to add up arrays costs little, and each block by itself much.

CHUNK_ROWS: Final = 1 << 16
"""Movements handed on at a time."""


class Gathering:
    """Give it blocks in order, then `finish`."""

    def __init__(self, book: Book, take: Callable[[Movements, int], None]) -> None:
        """`take` gets movements, which are its own until it returns, and the position that their offsets count from.
        `book` is asked for rows of accounts alone, so any thread may do this."""
        self._book, self._take = book, take
        self._movements, self._count, self._first = room_for(2 * CHUNK_ROWS), 0, 0

    def add(self, block: Block) -> None:
        """Add a block's movements."""
        rows, position = block.rows, block.header.first_position
        if self._count >= CHUNK_ROWS or self._count + len(rows) > len(self._movements.offsets):
            self.finish()
        if len(rows) > len(self._movements.offsets):
            self._movements = room_for(len(rows))
        if not self._count:
            self._first = position
        times, sides, offset = booked_times(block), sides_of_block(block), position - self._first
        self._count = collect(rows, times, sides, offset, self._book, self._movements, self._count)
        require(self._count >= 0, ExitCode.DATA_DAMAGED, f"the block at position {position} names unknown accounts")

    def finish(self) -> None:
        """Hand on what is left."""
        found, self._count = self._movements.first(self._count), 0
        self._take(found, self._first)


ACCOUNTS_AT_ONCE: Final = 1 << 15
"""Copied while posts wait."""
ITEMS_MAX: Final = 10_000
"""Late transfers that are named; the sums have all."""
_CODE: Final = np.uint64(0xFFFF)
_FLAGS_SHIFT: Final = np.uint64(16)
_OWN: Final = np.uint64(AccountFlag.TRANSIT | AccountFlag.SHARE)
_TRANSIT: Final = np.uint64(AccountFlag.TRANSIT)
_IN_TRANSIT: Final = np.uint64(1 << 16)
"""Beside a ledger, in place of an account's code."""
_LEDGER_SHIFT: Final = np.uint64(17)
_KIND_BITS: Final = np.uint64(8)
_KIND_MASK: Final = 0xFF
_OUTCOME_MASK: Final = 0xFFFF
_NO_POSITIONS: Final = np.empty(0, np.uint64)
DECIDED: Final = np.array([Step.NONE, Step.DECIDE], np.uint8)
"""Steps whose rows stand for a transfer in one group alone."""
_IS_DECIDED: Final = np.isin(np.arange(256), DECIDED)
"""The same by step: to ask `isin` for each block takes as long as to read it."""

Totals = npt.NDArray[np.object_]
"""Whole numbers of any size, by key."""


class Window(NamedTuple):
    """A business day, and until when later bookings are told."""

    before: ClosedDay
    """The day closed before; `NEVER` if there is none."""
    day: ClosedDay
    known: ClosedDay


class Accounts(NamedTuple):
    """What a book says of its accounts, which were copied part by part, `ACCOUNTS_AT_ONCE` each."""

    posted: Words
    """Shape (n, 4): debits and credits, low and high."""
    labels: Words
    """Shape (n, 2): ledger; code and flags."""
    positions: npt.NDArray[np.uint64]
    """Shape (parts,): where the journal ended when each part was copied, ascending."""

    @property
    def position(self) -> int:
        """Where it ended behind the last one."""
        return int(self.positions[-1])


class Line(NamedTuple):
    """One account code of a ledger, in minor units; balances are credits less debits."""

    ledger: int
    code: int | None
    """None: on its way between groups."""
    opening: int
    debits: int
    """Of callers' transfers; what only moves between buckets of an account is left out."""
    credits: int
    closing: int
    later: int
    """What was booked after the day and dated in it, or before."""


class DayBooks(NamedTuple):
    """A group's part of a day."""

    lines: list[Line]
    """Ascending, those in which nothing ever happened left out."""
    counts: Counter[tuple[int, int, int]]
    """By (kind, outcome, ledger): transfers that this group decided, and reservations that expired. Ledger 0: none that
    there was."""
    late: npt.NDArray[np.uint64]
    """Positions of what was booked in the day and dated before it."""
    later: npt.NDArray[np.uint64]
    """Of what was booked after it, and dated in it or before."""
    duplicates: Duplicates


def accounts_of(book: Book, first: int = 0) -> Accounts:
    """Copy what a report needs of the accounts from a row on: one part. On the apply thread: posts wait meanwhile."""
    rows = book.account_rows()[first : first + ACCOUNTS_AT_ONCE]
    return Accounts(rows[:, 2:6].copy(), rows[:, 13:15].copy(), np.array([book.next_position], np.uint64))


def joined_accounts(parts: Sequence[Accounts]) -> Accounts:
    """Return all accounts out of their parts, in order."""
    return Accounts(*map(np.concatenate, zip(*parts, strict=True)))


def day_books(
    journal: Journal, book: Book, accounts: Accounts, window: Window, ledgers: Sequence[int], own_from: int
) -> DayBooks:
    """Add a day up. `accounts` were copied once all of the day was booked; the journal has all until the last of them
    was. Any thread that may read the store; `book` is asked for rows of accounts alone.

    ledgers: those that there were, by number. What callers name else is counted as one, however much that is.
    own_from: the first position of the group's own rows. What it has copied before (`engine.core.reshard_history`),
    the group that
    it came out of adds up.
    """
    sums = _Sums(accounts, window, ledgers, book)
    first = journal.position_behind(window.before.cut_ns) if window.before.cut_ns else 0
    first = max(own_from, first, 1) - 1  # records without rows stand behind the last one
    for block in journal.blocks_within(first, accounts.position):
        if block.header.first_position >= own_from:
            sums.add(block)
    return sums.total()


class _Sums:
    """Adds blocks up, many movements at a time."""

    def __init__(self, accounts: Accounts, window: Window, ledgers: Sequence[int], book: Book) -> None:
        self._window, self._group, self._copied_at = window, book.group, accounts.positions
        self._ledgers = np.array(ledgers, np.uint64)
        flags = accounts.labels[:, 1] >> _FLAGS_SHIFT & _CODE
        code = np.where(flags & _TRANSIT != 0, _IN_TRANSIT, accounts.labels[:, 1] & _CODE)
        keys, numbers = np.unique((accounts.labels[:, 0] & HALF) << _LEDGER_SHIFT | code, return_inverse=True)
        self._keys, self._numbers, self._is_own = keys, numbers.reshape(-1), flags & _OWN != 0
        self._balances = self._added(numbers, accounts.posted[:, 2:]) - self._added(numbers, accounts.posted[:, :2])
        self._after, self._within, self._later, self._debits, self._credits = (0 * self._balances for _ in range(5))
        self._gathering = Gathering(book, self._add_up)
        self._told: list[npt.NDArray[np.uint64]] = []
        self._counts = Counter[tuple[int, int, int]]()
        self._late_at: list[npt.NDArray[np.uint64]] = []
        self._later_at: list[npt.NDArray[np.uint64]] = []
        self._duplicates = DuplicatesOfDay(window.before.cut_ns, window.day.cut_ns)

    def add(self, block: Block) -> None:
        """Add a block's rows."""
        self._gathering.add(block)
        self._told.append(self._decided(block))
        self._duplicates.add(block)

    def total(self) -> DayBooks:
        """Return what was added."""
        self._gathering.finish()
        closing_ = self._balances - self._after
        lines = [
            Line(
                key >> int(_LEDGER_SHIFT),
                None if key & int(_IN_TRANSIT) else key & int(_CODE),
                signed(closing_[at] - self._within[at]),
                self._debits[at] % TURN,
                self._credits[at] % TURN,
                signed(closing_[at]),
                signed(self._later[at]),
            )
            for at, key in enumerate(self._keys.tolist())
        ]
        late, later = (np.concatenate([_NO_POSITIONS, *found]) for found in (self._late_at, self._later_at))
        return DayBooks([one for one in lines if any(one[2:])], self._counts, late, later, self._duplicates.total())

    def _decided(self, block: Block) -> npt.NDArray[np.uint64]:
        """Return kinds, outcomes and ledgers, in one number, of callers' transfers that this group decided in the day,
        and of the reservations that expired."""
        rows, window = block.rows, self._window
        begin, cut = np.uint64(window.before.cut_ns), np.uint64(window.day.cut_ns)
        within = (rows[:, TIMESTAMP] > begin) & (rows[:, TIMESTAMP] <= cut)
        if not within.any():
            return _NO_POSITIONS
        kinds, steps = kinds_of(rows[:, LAST]), steps_of_rows(rows)
        decided = _IS_DECIDED[steps] & ((kinds <= Kind.REVERSE) | (kinds == Kind.EXPIRE))
        aborted = np.flatnonzero(steps == Step.ABORT)
        record = steps_of_block(block) if len(aborted) else None
        if record is not None:
            deciders = np.repeat(record.steps["decider"], record.steps["rows"])
            decided[aborted] = deciders[aborted - (len(rows) - len(record.rows))] == self._group
        is_move = (rows[:, DEBIT] == FULL) & (rows[:, CREDIT] == FULL)  # between buckets: no caller knows of it
        chosen = decided & within & ~is_move
        told: npt.NDArray[np.uint64] = (
            rows[chosen, LEDGER] << SHIFT_32 | outcomes_of(rows[chosen, LAST]) << _KIND_BITS | kinds[chosen]
        )
        return told

    def _add_up(self, found: Movements, first: int) -> None:
        """Add up what was collected."""
        window = self._window
        booked, cut = found.booked_ns, np.uint64(window.day.cut_ns)
        within, after = (booked > np.uint64(window.before.cut_ns)) & (booked <= cut), booked > cut
        later = after & (booked <= np.uint64(window.known.cut_ns)) & _is_dated(found, window.day)
        positions = found.offsets.astype(np.uint64) + np.uint64(first)
        debited, credited = (  # what came behind its copy is not in an account's balance
            after & (positions < self._copied_at[side // ACCOUNTS_AT_ONCE]) for side in (found.debited, found.credited)
        )
        self._after += self._moved(found, debited, credited)
        self._within += self._moved(found, within, within)
        self._later += self._moved(found, later, later)
        shown = within & ~(self._is_own[found.debited] & self._is_own[found.credited])
        self._debits += self._added(self._numbers[found.debited[shown]], found.amounts[shown])
        self._credits += self._added(self._numbers[found.credited[shown]], found.amounts[shown])
        self._late_at.append(positions[within & _is_dated(found, window.before)])
        self._later_at.append(positions[later])
        told = np.concatenate([_NO_POSITIONS, *self._told])
        told[~np.isin(told >> SHIFT_32, self._ledgers)] &= HALF
        told, counts = np.unique(told, return_counts=True)
        for one, count in zip(told.tolist(), counts.tolist(), strict=True):
            self._counts[one & _KIND_MASK, one >> int(_KIND_BITS) & _OUTCOME_MASK, one >> int(SHIFT_32)] += count
        self._told = []

    def _moved(self, found: Movements, debited: npt.NDArray[np.bool_], credited: npt.NDArray[np.bool_]) -> Totals:
        """Return what movements change of balances, of which some count for the debited account, and some for the
        credited one."""
        added = self._added(self._numbers[found.credited[credited]], found.amounts[credited])
        moved: Totals = added - self._added(self._numbers[found.debited[debited]], found.amounts[debited])
        return moved

    def _added(self, numbers: npt.NDArray[np.int64], amounts: Words) -> Totals:
        """Return the sums of amounts, shape (n, 2), by the numbers of their keys: halves are added, and no carry is
        lost."""
        whole: Totals = np.zeros(len(self._keys), np.object_)
        for word in range(2):
            for half, values in enumerate((amounts[:, word] & HALF, amounts[:, word] >> SHIFT_32)):
                sums = np.zeros(len(self._keys), np.uint64)
                np.add.at(sums, numbers, values)
                whole += sums.astype(np.object_) * (1 << (64 * word + 32 * half))
        return whole


def _is_dated(found: Movements, day: ClosedDay) -> npt.NDArray[np.bool_]:
    """Return what callers dated in this day, or an earlier one, as `ClosedDay.has` says it."""
    last = np.where(found.value_ns % np.uint64(DAY_NS) == 0, np.uint64(day.date_ns), np.uint64(day.cut_ns))
    dated: npt.NDArray[np.bool_] = found.dated & (found.value_ns <= last)
    return dated
