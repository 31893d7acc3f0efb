"""Lists unresolved cross-group work for recovery workers, operators and auditors.

That work is the prepared transactions that await their coordinator's decision, and the reservations that another group
must end.
"""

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
"""Maximum number of transaction states in each cache, which takes about 25 MB."""
_SECURED_AT: Final = 6
"""Index of the word in an open transaction's row that holds its journal position."""
# Word indexes in an open reservation's row (`engine.core.ledger_state`).
_RESERVED_AT: Final = 11
_POSITION: Final = 12
_ROWS: Final = 13
_LEDGER: Final = 14
_OPEN: Final = 15


class OpenChain(NamedTuple):
    """A cross-group transaction that is prepared in this group or still has an open reservation here."""

    logged: ChainState
    """The stored state, including the transaction's legs and the position and time of its first row."""
    deadline_ns: int
    """For RESERVED, the time at which this group's recovery worker may abort.

    For HELD, the earliest deadline of its reservations. 0 means no deadline.
    """
    position: int
    """The journal position to use as a page cursor. The next page starts after it."""
    by_need: bool = True
    """For RESERVED, whether the prepared amount is the peak needed after any leg
    (`engine.core.cross_group.required_funds`), rather than the amount under the older rules.
    """


def ages_of(book: Book) -> Words:
    """Return the journal position and prepare time in ns of each open transaction, shape (n, 2), in any order.

    This is faster than copying the rows when tens of thousands are open.
    """
    tables = book.tables
    row_count = int(tables.counters[CHAIN_HIGH])
    ages = np.empty((row_count, 2), np.uint64)
    return ages[: _list_ages(tables.chains, row_count, ages)]


@entry("i8(u8[:, ::1], i8, u8[:, ::1])")
def _list_ages(rows: Words, high: int, ages: Words) -> int:
    """Fill `ages` from the open transactions among the table's first `row_count` rows, and return their count."""
    count = 0
    for row in range(high):
        if rows[row, 15] != np.uint64(0):
            ages[count, 0], ages[count, 1] = rows[row, 6], rows[row, 9]
            count += 1
    return count


OpenAt = npt.NDArray[np.int64]
"""References to n open transactions or overdue reservations, shape (n, 4).

The columns are the table row, the journal position, the coordinator and the prepare time in ns. For a reservation, the
first column is -1 minus its row in the reservation table. Row and position together stay unambiguous after the row is
reused.
"""
OPEN_AT_WORDS: Final = 4
POSITION: Final = 1
DECIDER: Final = 2
RESERVED_NS: Final = 3
_KNOWN_WORDS: Final = 3


def reserved_until(book: Book, moment_ns: int) -> OpenAt:
    """Return references to the open transactions prepared at or before `moment_ns`. Call it on the apply thread."""
    row_count = int(book.tables.counters[CHAIN_HIGH])
    references = np.empty((row_count, OPEN_AT_WORDS), np.int64)
    return references[: _list_waiting(book.tables.chains, row_count, np.uint64(moment_ns), references)]


@helper
def _note_open(rows: Words, row: int, found: OpenAt, at: int) -> None:
    """Write the reference to the open transaction in table row `row` into `references` at `index`."""
    found[at, 0], found[at, 1] = row, np.int64(rows[row, 6])
    found[at, 2] = np.int64((rows[row, 7] >> np.uint64(16)) & SIXTEEN_BITS)
    found[at, 3] = np.int64(rows[row, 9])


@entry("i8(u8[:, ::1], i8, u8, i8[:, ::1])")
def _list_waiting(rows: Words, high: int, moment_ns: np.uint64, found: OpenAt) -> int:
    """Fill `references` with the open transactions prepared at or before `moment_ns`, and return their count."""
    count = 0
    for row in range(high):
        if rows[row, 15] != np.uint64(0) and rows[row, 9] <= moment_ns:
            _note_open(rows, row, found, count)
            count += 1
    return count


class ChainsOnAccounts:
    """Finds the open cross-group transactions that debit or credit given accounts.

    It runs on the apply thread and must be fast, because tens of thousands of transactions may be open while their
    coordinator is down.
    """

    def __init__(self, book: Book, journal: Journal) -> None:
        """Keep references to the ledger state and the journal, which their owners modify only between calls."""
        self._book, self._journal = book, journal
        self._known = np.zeros((0, _KNOWN_WORDS), np.int64)
        """For each table row, the last multi-leg transaction seen there: its position plus 1, and the start and end of
        its accounts in `_leg_accounts`.
        """
        self._sides, self._end = np.empty(0, np.int64), 0
        """The account rows of all cached legs, and the index after the last used element."""

    def on(self, accounts: npt.NDArray[np.int64]) -> OpenAt:
        """Return references, in any order, to the open transactions on `accounts`.

        Negative account rows are ignored.
        """
        transactions, row_count = self._book.tables.chains, int(self._book.tables.counters[CHAIN_HIGH])
        wanted = np.unique(accounts[accounts >= 0])
        if not self._book.open_chain_count or not len(wanted):
            return _NOTHING_OPEN
        self._learn(transactions, row_count)
        references = np.empty((row_count, OPEN_AT_WORDS), np.int64)
        return references[: _list_on(transactions, row_count, self._known, self._sides, wanted, references)].copy()

    def _learn(self, chains: Words, high: int) -> None:
        """Read and cache the accounts of each open multi-leg transaction that is not cached yet."""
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
        leg_accounts = self._book.find_accounts(stored[:, 2:6].reshape(-1, 2))
        if self._end + len(leg_accounts) > len(self._sides):
            self._make_room(chains[:high], len(leg_accounts))
        ends = self._end + 2 * np.cumsum(legs)
        self._known[rows] = np.stack((positions + 1, ends - 2 * legs, ends), axis=1)
        self._sides[self._end : self._end + len(leg_accounts)] = leg_accounts
        self._end += len(leg_accounts)

    def _make_room(self, chains: Words, more: int) -> None:
        """Drop the cached accounts of transactions that have ended, and allocate twice the space that is needed."""
        spans = self._known[: len(chains)]
        is_open = (chains[:, 15] != 0) & (spans[:, 0] == chains[:, 6].astype(np.int64) + 1)
        spans[~is_open] = 0
        lengths = spans[:, 2] - spans[:, 1]
        live_accounts = self._sides[_numbers_from(spans[:, 1], lengths)]
        self._sides, self._end = np.empty(2 * (len(live_accounts) + more), np.int64), len(live_accounts)
        self._sides[: len(live_accounts)] = live_accounts
        spans[:, 2] = np.cumsum(lengths)
        spans[:, 1] = spans[:, 2] - lengths


def _numbers_from(firsts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the concatenation of the integer ranges with the given starts and lengths."""
    offsets = np.cumsum(counts) - counts
    return np.repeat(firsts - offsets, counts) + np.arange(int(counts.sum()))


@helper
def _is_among(accounts: npt.NDArray[np.int64], account: np.int64) -> bool:
    index = np.searchsorted(accounts, account)
    return bool(index < len(accounts) and accounts[index] == account)


@entry("i8(u8[:, ::1], i8, i8[:, ::1], i8[::1])")
def _list_unknown(rows: Words, high: int, known: npt.NDArray[np.int64], found: npt.NDArray[np.int64]) -> int:
    """Fill `uncached_rows` with the table rows of the open multi-leg transactions missing from `spans`.

    Return their count.
    """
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
    """Fill `references` with the open transactions that involve any of the sorted `accounts`, and return their
    count.
    """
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
            for index in range(known[row, 1], known[row, 2]):
                touches = touches or _is_among(accounts, sides[index])
        if touches:
            _note_open(rows, row, found, count)
            count += 1
    return count


_NOTHING_OPEN: Final[OpenAt] = np.empty((0, OPEN_AT_WORDS), np.int64)


def overdue_on(book: Book, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenAt:
    """Return references to the overdue reservations on `accounts` that another group coordinates."""
    rows = _overdue(book, now_ns)
    if not len(rows):  # The usual case.
        return _NOTHING_OPEN
    sides = book.tables.reservations[rows, _ROWS]
    is_on_accounts = np.isin(np.stack((sides & HALF, sides >> SHIFT_32)).astype(np.int64), accounts).any(axis=0)
    return _holds_at(book, rows[is_on_accounts])


def _holds_at(book: Book, rows: npt.NDArray[np.int64]) -> OpenAt:
    reservations = book.tables.reservations[rows]
    coordinators = (reservations[:, _LEDGER] >> SHIFT_32 & SIXTEEN_BITS) - np.uint64(1)
    columns = reservations[:, _POSITION], coordinators, reservations[:, _RESERVED_AT]
    return np.stack((-1 - rows, *(column.astype(np.int64) for column in columns)), axis=1)


def _overdue(book: Book, now_ns: int) -> npt.NDArray[np.int64]:
    """Return the ascending table rows of the overdue reservations that another group must end.

    The cost depends only on the number overdue, not the number open, because every account read calls this.
    """
    tables = book.tables
    count = int(tables.counters[FAR_DEADLINE_COUNT])
    rows = np.empty(count, np.int64)
    return np.sort(rows[: _list_overdue(tables.far_deadlines, count, tables.reservations, np.uint64(now_ns), rows)])


@entry("i8(u8[:, ::1], i8, u8[:, ::1], u8, i8[::1])")
def _list_overdue(heap: Words, count: int, rows: Words, now_ns: np.uint64, found: npt.NDArray[np.int64]) -> int:
    """Fill `overdue_rows` with the reservations that are due in a deadline heap, and return their count.

    The heap is described in `engine.core.kernel.reservations`. The walk skips the subtree of any entry that is not due.
    """
    node = overdue_count = 0
    while True:
        if node < count and heap[node, 0] <= now_ns:
            row = heap[node, 2]
            if rows[row, 15] != np.uint64(0) and rows[row, 12] == heap[node, 1] and rows[row, 10] == heap[node, 0]:
                found[overdue_count] = np.int64(row)
                overdue_count += 1
            node = 2 * node + 1
            continue
        while node > 0 and node % 2 == 0:  # After a right child, the parent's subtree is finished.
            node = (node - 1) // 2
        if node == 0:
            return overdue_count
        node += 1


def still_open(book: Book, found: OpenAt) -> npt.NDArray[np.bool_]:
    """Return which of the `references`, shape (n, 4), still point to an open transaction or reservation."""
    transactions, reservations = book.tables.chains, book.tables.reservations
    is_reservation = found[:, 0] < 0
    rows = np.where(is_reservation, -1 - found[:, 0], found[:, 0])
    transaction_words, reservation_words = (
        transactions[rows % len(transactions)][:, [15, 6]],
        reservations[rows % len(reservations)][:, [15, 12]],
    )
    current = np.where(is_reservation[:, None], reservation_words, transaction_words)
    is_open: npt.NDArray[np.bool_] = (current[:, 0] != 0) & (current[:, 1].astype(np.int64) == found[:, 1])
    return is_open


def opened_at(book: Book, words: StateReader, found: OpenAt, count: int) -> list[OpenChain]:
    """Return the details of up to `count` referenced transactions that are still open, oldest first."""
    open_references = found[still_open(book, found)]
    oldest = open_references[np.argsort(open_references[:, RESERVED_NS], kind="stable")][:count]
    transactions, reservations = book.tables.chains, book.tables.reservations
    deadlines = [int(transactions[row, 8] if row >= 0 else reservations[-1 - row, 10]) for row in oldest[:, 0].tolist()]
    return [
        OpenChain(words.state_at(position), deadline_ns, position)
        for position, deadline_ns in zip(oldest[:, 1].tolist(), deadlines, strict=True)
    ]


def open_chains(book: Book, words: StateReader, after_position: int, count: int) -> list[OpenChain]:
    """Return up to `count` prepared transactions after `after_position` that await a decision, in order of position."""
    return OpenChains(book, words).secured(after_position, count)


class _Told:
    """Caches the states of open transactions by journal position, for as long as they do not change."""

    def __init__(self) -> None:
        self._states: dict[int, tuple[int, ChainState]] = {}

    def __len__(self) -> int:
        return len(self._states)

    def state(self, position: int, rest: int, read: Callable[[int], ChainState]) -> ChainState:
        """Return the state at `position`, calling `read` only if it is not cached or its `change_key` has changed."""
        cached = self._states.get(position)
        if cached is not None and cached[0] == rest:
            return cached[1]
        state = read(position)
        if len(state.chain.holds) < 2 and (cached is not None or len(self._states) < TOLD_MAX):
            # A state with several reservations is not cached, because the key covers only one of them.
            self._states[position] = rest, state
        return state

    def forget(self, opened: npt.NDArray[np.int64]) -> None:
        """Evict the states that are not in `open_positions`, if the cache has grown well beyond that set."""
        if len(self._states) >= min(TOLD_MAX, 2 * len(opened)):
            still_open_positions = set(opened.tolist())
            self._states = {
                position: cached for position, cached in self._states.items() if position in still_open_positions
            }


class OpenChains:
    """Lists open transactions and caches their states, because recovery workers poll repeatedly while a group is down.

    Use it only on the apply thread.
    """

    def __init__(self, book: Book, words: StateReader) -> None:
        """Keep references to the ledger state and the state reader, which change only between calls."""
        self._book, self._words = book, words
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._relaid, self._secured, self._held = self._book.relaid, _Told(), _Told()

    def secured(self, after_position: int, count: int) -> list[OpenChain]:
        """Return up to `count` prepared transactions after `after_position` that await a decision, in order of
        position.
        """
        self._keep_up()
        table = self._book.tables.chains[: int(self._book.tables.counters[CHAIN_HIGH])]
        if after_position < 0:
            self._secured.forget(table[table[:, _OPEN] != 0, _SECURED_AT].astype(np.int64))
        return self._of_chains(_behind(table, _SECURED_AT, after_position, count))

    def waiting(self, moment_ns: int) -> OpenAt:
        """Return references to the open transactions prepared at or before `moment_ns`, in order of position.

        There may be a hundred thousand, so pass them to `describe` a few at a time.
        """
        references = _in_order(reserved_until(self._book, moment_ns))
        self._secured.forget(references[:, POSITION])
        return references

    def overdue(self, now_ns: int) -> OpenAt:
        """Return references to the overdue reservations that other groups coordinate, in order of position."""
        references = _in_order(_holds_at(self._book, _overdue(self._book, now_ns)))
        self._held.forget(references[:, POSITION])
        return references

    def told(self, found: OpenAt) -> list[OpenChain]:
        """Return the details of the referenced transactions that are still open, with prepared ones before
        reservations.
        """
        self._keep_up()
        rows, tables = found[still_open(self._book, found), 0], self._book.tables
        return self._of_chains(tables.chains[rows[rows >= 0]]) + self._of_holds(
            tables.reservations[-1 - rows[rows < 0]]
        )

    def _keep_up(self) -> None:
        # A cutover has moved accounts, so the cached plans are out of date.
        if self._relaid is not self._book.relaid:
            self._begin_anew()

    def _of_chains(self, rows: Words) -> list[OpenChain]:
        return [
            OpenChain(self._secured.state(position, 0, self._words.secured_at), deadline_ns, position, rules >= RULES_3)
            for position, deadline_ns, rules in rows[:, [_SECURED_AT, 8, _OPEN]].tolist()
        ]

    def _of_holds(self, rows: Words) -> list[OpenChain]:
        """Return the transaction of each reservation row.

        Each transaction appears once, with its last reservation's position.
        """
        transactions: dict[bytes, OpenChain] = {}
        for row in rows.tolist():
            position, deadline_ns = row[_POSITION], row[10]
            change_key = row[6] | row[7] << 64 | row[_OPEN] << 128
            state = self._held.state(position, change_key, self._words.state_at)
            previous = transactions.get(state.chain.chain_id)
            deadline_ns = deadline_ns if previous is None else min(previous.deadline_ns, deadline_ns)
            transactions[state.chain.chain_id] = OpenChain(state, deadline_ns, position)
        return list(transactions.values())


def _in_order(found: OpenAt) -> OpenAt:
    return found[np.argsort(found[:, POSITION], kind="stable")]


def holds_behind(book: Book, after_position: int, count: int) -> Words:
    """Return up to `count` open reservations after a position, shape (n, 16), in order of position.

    Call it on the apply thread. Only that page is copied, because millions may be open.
    """
    return _behind(
        book.tables.reservations[: int(book.tables.counters[RESERVATION_HIGH])], _POSITION, after_position, count
    )


def _behind(table: Words, position_word: int, after_position: int, count: int) -> Words:
    """Return up to `count` open rows of a table whose positions are after `after_position`, in order of position."""
    indexes = np.flatnonzero((table[:, position_word] >= np.uint64(after_position + 1)) & (table[:, _OPEN] != 0))
    if len(indexes) > count:
        indexes = indexes[np.argpartition(table[indexes, position_word], count)[:count]]
    page: Words = table[indexes[np.argsort(table[indexes, position_word], kind="stable")]]
    return page
