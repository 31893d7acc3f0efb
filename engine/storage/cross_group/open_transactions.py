"""What is open across groups, for recovery workers, operators and auditors: chains that wait for their coordinator, and
holds."""

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import ChainState
from engine.core.kernel.arrays import CHAIN_HIGH, FAR_DEADLINE_COUNT, RESERVATION_HIGH
from engine.core.ledger_state import Book
from engine.core.log_record import RULES_3
from engine.core.records import Words
from engine.storage.cross_group.transaction_states import StateReader
from engine.storage.jit import HALF, SHIFT_32, SIXTEEN_BITS, entry, helper
from engine.storage.journal.journal import Journal

TOLD_MAX: Final = 1 << 14
"""Chains that are kept as they were told, some 25 MB."""
_SECURED_AT: Final = 6
"""Word of an open chain's row: its position."""
# Words of an open reservation (`engine.core.ledger_state`).
_RESERVED_AT: Final = 11
_POSITION: Final = 12
_ROWS: Final = 13
_LEDGER: Final = 14
_OPEN: Final = 15


class OpenChain(NamedTuple):
    """A chain that this group has an open state for."""

    logged: ChainState
    """With the chain as it is on record, and the position and time of its first row."""
    deadline_ns: int
    """RESERVED: when this group's recovery worker may abort. HELD: the earliest deadline of its holds. 0: never."""
    position: int
    """Where the next page begins: behind it."""
    by_need: bool = True
    """RESERVED: it has secured what it needs after each of its legs (`engine.core.cross_group.required_funds`)."""


def ages_of(book: Book) -> Words:
    """Return journal position and time of reservation, ns, of each chain that waits for its coordinator, shape (n, 2),
    in any order: of tens of thousands, quicker than their rows."""
    tables = book.tables
    high = int(tables.counters[CHAIN_HIGH])
    ages = np.empty((high, 2), np.uint64)
    return ages[: _list_ages(tables.chains, high, ages)]


@entry("i8(u8[:, ::1], i8, u8[:, ::1])")
def _list_ages(rows: Words, high: int, ages: Words) -> int:
    """Fill `ages`, shape (high, 2), from the open ones among the first `high` rows of the table; return how many."""
    count = 0
    for row in range(high):
        if rows[row, 15] != np.uint64(0):
            ages[count, 0], ages[count, 1] = rows[row, 6], rows[row, 9]
            count += 1
    return count


OpenAt = npt.NDArray[np.int64]
"""What waits for another group, by where it is, shape (n, 4): row in the book's table of chains, journal position, the
group that decides it, and since when it is reserved, ns. Of an overdue hold the row is -1 less its row in the table of
reservations. Row and position together never mean anything else, whatever took the row since."""
OPEN_AT_WORDS: Final = 4
POSITION: Final = 1
DECIDER: Final = 2
RESERVED_NS: Final = 3
_KNOWN_WORDS: Final = 3


def reserved_until(book: Book, moment_ns: int) -> OpenAt:
    """Return the chains that wait for their coordinator since a moment or longer. On the apply thread."""
    high = int(book.tables.counters[CHAIN_HIGH])
    found = np.empty((high, OPEN_AT_WORDS), np.int64)
    return found[: _list_waiting(book.tables.chains, high, np.uint64(moment_ns), found)]


@helper
def _note_open(rows: Words, row: int, found: OpenAt, at: int) -> None:
    """Let `found` say where an open chain is."""
    found[at, 0], found[at, 1] = row, np.int64(rows[row, 6])
    found[at, 2] = np.int64((rows[row, 7] >> np.uint64(16)) & SIXTEEN_BITS)
    found[at, 3] = np.int64(rows[row, 9])


@entry("i8(u8[:, ::1], i8, u8, i8[:, ::1])")
def _list_waiting(rows: Words, high: int, moment_ns: np.uint64, found: OpenAt) -> int:
    """Fill `found`, shape (high, 4), with the chains reserved until a moment, ascending; return how many."""
    count = 0
    for row in range(high):
        if rows[row, 15] != np.uint64(0) and rows[row, 9] <= moment_ns:
            _note_open(rows, row, found, count)
            count += 1
    return count


class ChainsOnAccounts:
    """Finds the open chains that given accounts have a side in. On the apply thread, where all who post wait for it:
    while a group is down, tens of thousands that it decides may be open."""

    def __init__(self, book: Book, journal: Journal) -> None:
        """Look into these; both are changed elsewhere, between calls."""
        self._book, self._journal = book, journal
        self._known = np.zeros((0, _KNOWN_WORDS), np.int64)
        """By row of the book's table, of the last chain of several legs that was seen there: its position and 1, and
        where the rows of its legs' accounts begin and end, among"""
        self._sides, self._end = np.empty(0, np.int64), 0
        """these, and behind the last one."""

    def on(self, accounts: npt.NDArray[np.int64]) -> OpenAt:
        """Return what is open on accounts, by their rows in the book, in any order; negative ones are none."""
        chains, high = self._book.tables.chains, int(self._book.tables.counters[CHAIN_HIGH])
        wanted = np.unique(accounts[accounts >= 0])
        if not self._book.open_chain_count or not len(wanted):
            return _NOTHING_OPEN
        self._learn(chains, high)
        found = np.empty((high, OPEN_AT_WORDS), np.int64)
        return found[: _list_on(chains, high, self._known, self._sides, wanted, found)].copy()

    def _learn(self, chains: Words, high: int) -> None:
        """Read whose accounts the legs of chains have, once while they are open."""
        if len(self._known) < high:
            grown = np.zeros((len(chains), _KNOWN_WORDS), np.int64)
            grown[: len(self._known)] = self._known
            self._known = grown
        rows = np.empty(high, np.int64)
        rows = rows[: _list_unknown(chains, high, self._known, rows)]
        if not len(rows):
            return
        rows = rows[np.argsort(chains[rows, 6])]
        positions, legs = chains[rows, 6].astype(np.int64), (chains[rows, 7] & SIXTEEN_BITS).astype(np.int64)
        stored = self._journal.stored_at(_numbers_from(positions, legs).astype(np.uint64)).rows
        sides = self._book.find_accounts(stored[:, 2:6].reshape(-1, 2))
        if self._end + len(sides) > len(self._sides):
            self._make_room(chains[:high], len(sides))
        ends = self._end + 2 * np.cumsum(legs)
        self._known[rows] = np.stack((positions + 1, ends - 2 * legs, ends), axis=1)
        self._sides[self._end : self._end + len(sides)] = sides
        self._end += len(sides)

    def _make_room(self, chains: Words, more: int) -> None:
        """Forget what is open no more, and have room for as much again."""
        known = self._known[: len(chains)]
        is_open = (chains[:, 15] != 0) & (known[:, 0] == chains[:, 6].astype(np.int64) + 1)
        known[~is_open] = 0
        lengths = known[:, 2] - known[:, 1]
        kept = self._sides[_numbers_from(known[:, 1], lengths)]
        self._sides, self._end = np.empty(2 * (len(kept) + more), np.int64), len(kept)
        self._sides[: len(kept)] = kept
        known[:, 2] = np.cumsum(lengths)
        known[:, 1] = known[:, 2] - lengths


def _numbers_from(firsts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return so many numbers from each first one on."""
    before = np.cumsum(counts) - counts
    return np.repeat(firsts - before, counts) + np.arange(int(counts.sum()))


@helper
def _is_among(accounts: npt.NDArray[np.int64], account: np.int64) -> bool:
    at = np.searchsorted(accounts, account)
    return bool(at < len(accounts) and accounts[at] == account)


@entry("i8(u8[:, ::1], i8, i8[:, ::1], i8[::1])")
def _list_unknown(rows: Words, high: int, known: npt.NDArray[np.int64], found: npt.NDArray[np.int64]) -> int:
    """Fill `found`, shape (high,), with the rows of open chains of several legs that are not `known`; return how
    many."""
    count = 0
    for row in range(high):
        is_open = rows[row, 15] != np.uint64(0) and rows[row, 7] & SIXTEEN_BITS != np.uint64(1)
        if is_open and known[row, 0] != np.int64(rows[row, 6]) + 1:
            found[count] = row
            count += 1
    return count


@entry("i8(u8[:, ::1], i8, i8[:, ::1], i8[::1], i8[::1], i8[:, ::1])")
def _list_on(
    rows: Words,
    high: int,
    known: npt.NDArray[np.int64],
    sides: npt.NDArray[np.int64],
    accounts: npt.NDArray[np.int64],
    found: OpenAt,
) -> int:
    """Fill `found`, shape (high, 4), with the open chains that touch one of `accounts`, ascending; return how many."""
    count = 0
    for row in range(high):
        if rows[row, 15] == np.uint64(0):
            continue
        touches = False
        if rows[row, 7] & SIXTEEN_BITS == np.uint64(1):
            touches = _is_among(accounts, np.int64(rows[row, 10] & HALF)) or _is_among(
                accounts, np.int64(rows[row, 10] >> SHIFT_32)
            )
        else:
            for at in range(known[row, 1], known[row, 2]):
                touches = touches or _is_among(accounts, sides[at])
        if touches:
            _note_open(rows, row, found, count)
            count += 1
    return count


_NOTHING_OPEN: Final[OpenAt] = np.empty((0, OPEN_AT_WORDS), np.int64)


def overdue_on(book: Book, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenAt:
    """Return the holds on accounts, by their rows in the book, that another group decides and whose deadline is
    past."""
    rows = _overdue(book, now_ns)
    if not len(rows):  # as mostly
        return _NOTHING_OPEN
    sides = book.tables.reservations[rows, _ROWS]
    on = np.isin(np.stack((sides & HALF, sides >> SHIFT_32)).astype(np.int64), accounts).any(axis=0)
    return _holds_at(book, rows[on])


def _holds_at(book: Book, rows: npt.NDArray[np.int64]) -> OpenAt:
    held = book.tables.reservations[rows]
    deciders = (held[:, _LEDGER] >> SHIFT_32 & SIXTEEN_BITS) - np.uint64(1)
    words = held[:, _POSITION], deciders, held[:, _RESERVED_AT]
    return np.stack((-1 - rows, *(one.astype(np.int64) for one in words)), axis=1)


def _overdue(book: Book, now_ns: int) -> npt.NDArray[np.int64]:
    """Return the rows, ascending, of the holds that another group ends and whose deadline is past. That costs what
    these are, however many are open: each read of an account asks."""
    tables = book.tables
    count = int(tables.counters[FAR_DEADLINE_COUNT])
    found = np.empty(count, np.int64)
    return np.sort(found[: _list_overdue(tables.far_deadlines, count, tables.reservations, np.uint64(now_ns), found)])


@entry("i8(u8[:, ::1], i8, u8[:, ::1], u8, i8[::1])")
def _list_overdue(heap: Words, count: int, rows: Words, now_ns: np.uint64, found: npt.NDArray[np.int64]) -> int:
    """Fill `found`, shape (count,), with the reservations that a heap (`engine.core.kernel.reservations`) has as due;
    return how many. Behind an entry that is not due, none is."""
    at = listed = 0
    while True:
        if at < count and heap[at, 0] <= now_ns:
            row = heap[at, 2]
            if rows[row, 15] != np.uint64(0) and rows[row, 12] == heap[at, 1] and rows[row, 10] == heap[at, 0]:
                found[listed] = np.int64(row)
                listed += 1
            at = 2 * at + 1
            continue
        while at > 0 and at % 2 == 0:  # a right child: its parent's subtree is done
            at = (at - 1) // 2
        if at == 0:
            return listed
        at += 1


def still_open(book: Book, found: OpenAt) -> npt.NDArray[np.bool_]:
    """Tell what of this, shape (n, 4), is open still."""
    chains, holds = book.tables.chains, book.tables.reservations
    is_hold = found[:, 0] < 0
    rows = np.where(is_hold, -1 - found[:, 0], found[:, 0])
    of_chains, of_holds = chains[rows % len(chains)][:, [15, 6]], holds[rows % len(holds)][:, [15, 12]]
    now = np.where(is_hold[:, None], of_holds, of_chains)
    opened: npt.NDArray[np.bool_] = (now[:, 0] != 0) & (now[:, 1].astype(np.int64) == found[:, 1])
    return opened


def opened_at(book: Book, words: StateReader, found: OpenAt, count: int) -> list[OpenChain]:
    """Return the chains of what of this, shape (n, 4), is open still, at most `count`, the longest open first."""
    left = found[still_open(book, found)]
    oldest = left[np.argsort(left[:, RESERVED_NS], kind="stable")][:count]
    chains, holds = book.tables.chains, book.tables.reservations
    deadlines = [int(chains[row, 8] if row >= 0 else holds[-1 - row, 10]) for row in oldest[:, 0].tolist()]
    return [
        OpenChain(words.state_at(position), deadline_ns, position)
        for position, deadline_ns in zip(oldest[:, 1].tolist(), deadlines, strict=True)
    ]


def open_chains(book: Book, words: StateReader, after_position: int, count: int) -> list[OpenChain]:
    """Return the chains secured here that wait for their coordinator, in order of position, at most `count` behind
    `after_position`."""
    return OpenChains(book, words).secured(after_position, count)


class _Told:
    """States as they were told, by the position of what is open, as long as that stands as it did."""

    def __init__(self) -> None:
        self._states: dict[int, tuple[int, ChainState]] = {}

    def __len__(self) -> int:
        return len(self._states)

    def state(self, position: int, rest: int, read: Callable[[int], ChainState]) -> ChainState:
        """Return the state, read anew only if `rest` is another than then."""
        known = self._states.get(position)
        if known is not None and known[0] == rest:
            return known[1]
        state = read(position)
        if len(state.chain.holds) < 2 and (known is not None or len(self._states) < TOLD_MAX):
            self._states[position] = rest, state  # else it tells of others, too
        return state

    def forget(self, opened: npt.NDArray[np.int64]) -> None:
        """Keep those alone whose positions are `opened`, if many others are there."""
        if len(self._states) >= min(TOLD_MAX, 2 * len(opened)):
            left = set(opened.tolist())
            self._states = {position: one for position, one in self._states.items() if position in left}


class OpenChains:
    """Tells the same again and again, as recovery workers ask while a group is down. On the apply thread."""

    def __init__(self, book: Book, words: StateReader) -> None:
        """Look into these; both are changed elsewhere, between calls."""
        self._book, self._words = book, words
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._relaid, self._secured, self._held = self._book.relaid, _Told(), _Told()

    def secured(self, after_position: int, count: int) -> list[OpenChain]:
        """See `open_chains`."""
        self._keep_up()
        table = self._book.tables.chains[: int(self._book.tables.counters[CHAIN_HIGH])]
        if after_position < 0:
            self._secured.forget(table[table[:, _OPEN] != 0, _SECURED_AT].astype(np.int64))
        return self._of_chains(_behind(table, _SECURED_AT, after_position, count))

    def waiting(self, moment_ns: int) -> OpenAt:
        """Return what waits for its coordinator since a moment or longer, in order of position: there may be a hundred
        thousand, whose chains `told` reads some at a time."""
        found = _in_order(reserved_until(self._book, moment_ns))
        self._secured.forget(found[:, POSITION])
        return found

    def overdue(self, now_ns: int) -> OpenAt:
        """Return the same of holds that other groups decide, and whose deadline is past."""
        found = _in_order(_holds_at(self._book, _overdue(self._book, now_ns)))
        self._held.forget(found[:, POSITION])
        return found

    def told(self, found: OpenAt) -> list[OpenChain]:
        """Return the chains of what of this, shape (n, 4), is open still, in its order."""
        self._keep_up()
        rows, tables = found[still_open(self._book, found), 0], self._book.tables
        return self._of_chains(tables.chains[rows[rows >= 0]]) + self._of_holds(
            tables.reservations[-1 - rows[rows < 0]]
        )

    def _keep_up(self) -> None:
        if self._relaid is not self._book.relaid:  # accounts have moved, and chains are laid out otherwise
            self._begin_anew()

    def _of_chains(self, rows: Words) -> list[OpenChain]:
        return [
            OpenChain(self._secured.state(at, 0, self._words.secured_at), deadline_ns, at, rules >= RULES_3)
            for at, deadline_ns, rules in rows[:, [_SECURED_AT, 8, _OPEN]].tolist()
        ]

    def _of_holds(self, rows: Words) -> list[OpenChain]:
        """Tell each chain once, with the position of its last hold."""
        found: dict[bytes, OpenChain] = {}
        for row in rows.tolist():
            position, deadline_ns = row[_POSITION], row[10]
            rest = row[6] | row[7] << 64 | row[_OPEN] << 128
            logged = self._held.state(position, rest, self._words.state_at)
            before = found.get(logged.chain.chain_id)
            deadline_ns = deadline_ns if before is None else min(before.deadline_ns, deadline_ns)
            found[logged.chain.chain_id] = OpenChain(logged, deadline_ns, position)
        return list(found.values())


def _in_order(found: OpenAt) -> OpenAt:
    return found[np.argsort(found[:, POSITION], kind="stable")]


def holds_behind(book: Book, after_position: int, count: int) -> Words:
    """Return up to `count` open reservations behind a position, shape (n, 16), in order of their positions. On the
    apply thread: of what may be millions, no more is copied."""
    return _behind(
        book.tables.reservations[: int(book.tables.counters[RESERVATION_HIGH])], _POSITION, after_position, count
    )


def _behind(table: Words, position_word: int, after_position: int, count: int) -> Words:
    """Return up to `count` open rows of a table behind a position, in order of their positions."""
    which = np.flatnonzero((table[:, position_word] >= np.uint64(after_position + 1)) & (table[:, _OPEN] != 0))
    if len(which) > count:
        which = which[np.argpartition(table[which, position_word], count)[:count]]
    chosen: Words = table[which[np.argsort(table[which, position_word], kind="stable")]]
    return chosen
