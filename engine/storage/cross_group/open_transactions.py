"""Lists unresolved cross-group work for recovery workers, operators and auditors.

That work is the prepared transactions that await their coordinator's decision, and the reservations that another group
must end.
"""

from collections.abc import Callable, Mapping
from functools import cache
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.excerpts import is_long_held_chain
from engine.core.cross_group.kernel.open_transactions import ABORT_AT, ACCOUNTS, PLAN, PREPARED_AT
from engine.core.cross_group.kernel.open_transactions import POSITION as PREPARED_POSITION
from engine.core.cross_group.states import TransactionState
from engine.core.cross_group.suspended_deadlines import SUSPENDED_DEADLINE_NS
from engine.core.formats.log_record import PEAK_NEED_RULES
from engine.core.formats.records import CREDIT, DEBIT, ID, LEDGER, OPEN, Words
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.arrays import REMOTE_DEADLINE_COUNT, RESERVATION_HIGH_WATER, TRANSACTION_HIGH_WATER
from engine.core.kernel.reservations import DEADLINE, POSITION, RESERVED_AT, ROWS
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.storage.cross_group.held_chains import StateSpan
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.jit import entry, helper
from engine.storage.journal.journal import Journal

CACHED_STATES_MAX: Final = 1 << 14
"""Maximum number of transaction states in each cache, which takes about 25 MB."""
SCANNED_RESERVATIONS_MAX: Final = 1 << 17
"""Maximum number of rows that one call of `find_unpredictable` examines."""


class OpenTransaction(NamedTuple):
    """A cross-group transaction that is prepared in this group or still has an open reservation here."""

    stored_state: TransactionState
    """The stored state, including the transaction's legs and the position and time of its first row."""
    deadline_ns: int
    """The transaction's deadline in ns, or 0 if it has none.

    If the transaction is prepared (RESERVED), this group's recovery worker may abort it at that time. If it holds
    reservations (HELD), this is their earliest deadline.
    """
    position: int
    """The journal position to use as a page cursor. The next page starts after it."""
    reserves_peak_amount: bool = True
    """Whether a prepared transaction set aside the highest amount that an account needs after any of its legs.

    If false, the amount was computed under the older rules. See `engine.core.cross_group.required_funds`.
    """
    overdue_legs: tuple[int, ...] = ()
    """The legs of a long chain whose reservations are overdue. `stored_state` then has no reservations."""
    caller: str = ""
    """The caller that has sent a prepared transaction. It is set only for a recovery worker, if it is known."""
    plan_flags: int = 0
    """For a recovery worker, the flags of `engine.core.replanning` that any caller in the prepare's log record has."""


def list_open_transaction_ages(ledger_state: LedgerState) -> Words:
    """Return the journal position and prepare time in ns of each open transaction, shape (n, 2), in any order.

    This is faster than copying the rows when tens of thousands are open.
    """
    tables = ledger_state.tables
    row_count = int(tables.counters[TRANSACTION_HIGH_WATER])
    ages = np.empty((row_count, 2), np.uint64)
    return ages[: _list_ages(tables.transactions, row_count, ages)]


@entry("i8(u8[:, ::1], i8, u8[:, ::1])")
def _list_ages(rows: Words, row_count: int, ages: Words) -> int:
    """Write the journal position and prepare time of each open transaction into `ages`, and return their count.

    Only the first `row_count` rows of the transaction table are scanned.
    """
    count = 0
    for row in range(row_count):
        if rows[row, OPEN] != np.uint64(0):
            ages[count, 0], ages[count, 1] = rows[row, PREPARED_POSITION], rows[row, PREPARED_AT]
            count += 1
    return count


OpenReferences = npt.NDArray[np.int64]
"""References to n open transactions or overdue reservations, shape (n, 4).

The columns are the table row, the journal position, the coordinator and the prepare time in ns. For a reservation, the
first column is -1 minus its row in the reservation table. Row and position together stay unambiguous after the row is
reused.
"""
REFERENCE_COLUMNS: Final = 4
POSITION_COLUMN: Final = 1
COORDINATOR_COLUMN: Final = 2
RESERVED_NS_COLUMN: Final = 3
_SPAN_COLUMNS: Final = 3
_LAST_WANTED, _FIRST_PREPARED = 0, 1
_NO_TIMES: Final = np.empty(0, np.uint64)


def find_prepared_until(ledger_state: LedgerState, moment_ns: int) -> OpenReferences:
    """Return references to the open transactions prepared at or before `moment_ns`. Call it on the apply thread."""
    row_count = int(ledger_state.tables.counters[TRANSACTION_HIGH_WATER])
    references = np.empty((row_count, REFERENCE_COLUMNS), np.int64)
    return references[: _list_waiting(ledger_state.tables.transactions, row_count, np.uint64(moment_ns), references)]


@helper
def _write_reference(rows: Words, row: int, references: OpenReferences, index: int) -> None:
    """Write the reference to the open transaction in table row `row` into `references` at `index`."""
    references[index, 0], references[index, 1] = row, np.int64(rows[row, PREPARED_POSITION])
    references[index, 2] = np.int64((rows[row, PLAN] >> np.uint64(16)) & LOW_16_MASK)
    references[index, 3] = np.int64(rows[row, PREPARED_AT])


@entry("i8(u8[:, ::1], i8, u8, i8[:, ::1])")
def _list_waiting(rows: Words, row_count: int, moment_ns: np.uint64, references: OpenReferences) -> int:
    """Fill `references` with the open transactions prepared at or before `moment_ns`, and return their count."""
    count = 0
    for row in range(row_count):
        if rows[row, OPEN] != np.uint64(0) and rows[row, PREPARED_AT] <= moment_ns:
            _write_reference(rows, row, references, count)
            count += 1
    return count


class AccountTransactionFinder:
    """Finds the open cross-group transactions that debit or credit given accounts.

    It runs on the apply thread and must be fast, because tens of thousands of transactions may be open while their
    coordinator is down.
    """

    def __init__(self, ledger_state: LedgerState, journal: Journal) -> None:
        """Keep references to the ledger state and the journal, which change only between calls."""
        self._ledger_state, self._journal = ledger_state, journal
        self._spans = np.zeros((0, _SPAN_COLUMNS), np.int64)
        """Locates the cached accounts of each open multi-leg transaction, with one row per row of the transaction
        table.

        The first column is the journal position, plus 1, of the transaction last seen in that row. The other two are
        the start and end of that transaction's accounts in `_leg_accounts`.
        """
        self._leg_accounts, self._leg_accounts_end = np.empty(0, np.int64), 0
        """The account table indexes of the cached transactions' legs, and the number of array elements in use."""

    def find(self, accounts: npt.NDArray[np.int64]) -> OpenReferences:
        """Return references, in any order, to the open cross-group transactions that debit or credit `accounts`.

        `accounts` holds indexes into the account table. Negative indexes are ignored.
        """
        return self.match(accounts)[0]

    def match(
        self, accounts: npt.NDArray[np.int64], until_ns: npt.NDArray[np.uint64] = _NO_TIMES
    ) -> tuple[OpenReferences, npt.NDArray[np.bool_]]:
        """Return the result of `find`, and a mask of the `accounts` that have such a transaction.

        `until_ns` may give each of the `accounts` a time. A transaction that was prepared later does not count for it.
        """
        tables, is_matched = self._ledger_state.tables, np.zeros(len(accounts), np.bool_)
        if not self._ledger_state.open_transaction_count or not len(accounts):
            return _NOTHING_OPEN, is_matched
        row_count = tables.counters.item(TRANSACTION_HIGH_WATER)
        self._cache_leg_accounts(tables.transactions, row_count)
        references, times = np.empty((row_count, REFERENCE_COLUMNS), np.int64), np.zeros((len(accounts), 2), np.uint64)
        table = tables.transactions, row_count, self._spans, self._leg_accounts
        count = _list_on_accounts(*table, accounts.copy(), until_ns, np.sort(accounts), times, references, is_matched)
        return references[:count].copy(), is_matched

    def _cache_leg_accounts(self, transactions: Words, row_count: int) -> None:
        """Read and cache the accounts of each open multi-leg transaction that is not cached yet."""
        if len(self._spans) < row_count:
            grown_spans = np.zeros((len(transactions), _SPAN_COLUMNS), np.int64)
            grown_spans[: len(self._spans)] = self._spans
            self._spans = grown_spans
        rows = np.empty(row_count, np.int64)
        rows = rows[: _list_uncached(transactions, row_count, self._spans, rows)]
        if not len(rows):
            return
        rows = rows[np.argsort(transactions[rows, PREPARED_POSITION])]
        positions, legs = (
            transactions[rows, PREPARED_POSITION].astype(np.int64),
            (transactions[rows, PLAN] & LOW_16_MASK).astype(np.int64),
        )
        stored_legs = self._journal.stored_rows_at(_concatenate_ranges(positions, legs).astype(np.uint64)).rows
        leg_accounts = self._ledger_state.find_accounts(stored_legs[:, DEBIT : CREDIT + 2].reshape(-1, 2))
        if self._leg_accounts_end + len(leg_accounts) > len(self._leg_accounts):
            self._compact_cache(transactions[:row_count], len(leg_accounts))
        ends = self._leg_accounts_end + 2 * np.cumsum(legs)
        self._spans[rows] = np.stack((positions + 1, ends - 2 * legs, ends), axis=1)
        self._leg_accounts[self._leg_accounts_end : self._leg_accounts_end + len(leg_accounts)] = leg_accounts
        self._leg_accounts_end += len(leg_accounts)

    def _compact_cache(self, transactions: Words, extra_count: int) -> None:
        """Drop the cached accounts of transactions that have ended, and allocate twice the space that is needed."""
        spans = self._spans[: len(transactions)]
        is_open = (transactions[:, OPEN] != 0) & (
            spans[:, 0] == transactions[:, PREPARED_POSITION].astype(np.int64) + 1
        )
        spans[~is_open] = 0
        lengths = spans[:, 2] - spans[:, 1]
        live_accounts = self._leg_accounts[_concatenate_ranges(spans[:, 1], lengths)]
        self._leg_accounts, self._leg_accounts_end = (
            np.empty(2 * (len(live_accounts) + extra_count), np.int64),
            len(live_accounts),
        )
        self._leg_accounts[: len(live_accounts)] = live_accounts
        spans[:, 2] = np.cumsum(lengths)
        spans[:, 1] = spans[:, 2] - lengths


def _concatenate_ranges(starts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the concatenation of the integer ranges with the given starts and lengths."""
    offsets = np.cumsum(counts) - counts
    ranges: npt.NDArray[np.int64] = np.repeat(starts - offsets, counts) + np.arange(int(counts.sum()))
    return ranges


@helper
def _find_slot(sorted_accounts: npt.NDArray[np.int64], account: np.int64) -> int:
    """Return the index of the first account that is not lower than `account`, or else the last index."""
    low, high = 0, len(sorted_accounts) - 1
    while low < high:
        middle = (low + high) >> 1
        low, high = (middle + 1, high) if sorted_accounts[middle] < account else (low, middle)
    return low


@entry("i8(u8[:, ::1], i8, i8[:, ::1], i8[::1])")
def _list_uncached(
    rows: Words, row_count: int, spans: npt.NDArray[np.int64], uncached_rows: npt.NDArray[np.int64]
) -> int:
    """List the open multi-leg transactions whose accounts are not cached in `spans` yet, and return their count.

    Their indexes in the transaction table are written into `uncached_rows`.
    """
    count = 0
    for row in range(row_count):
        is_open = rows[row, OPEN] != np.uint64(0) and rows[row, PLAN] & LOW_16_MASK != np.uint64(1)
        if is_open and spans[row, 0] != np.int64(rows[row, PREPARED_POSITION]) + 1:
            uncached_rows[count] = row
            count += 1
    return count


@entry("i8(u8[:, ::1], i8, i8[:, ::1], i8[::1], i8[::1], u8[::1], i8[::1], u8[:, ::1], i8[:, ::1], b1[::1])")
def _list_on_accounts(
    rows: Words,
    row_count: int,
    spans: npt.NDArray[np.int64],
    leg_accounts: npt.NDArray[np.int64],
    accounts: npt.NDArray[np.int64],
    until_ns: npt.NDArray[np.uint64],
    sorted_accounts: npt.NDArray[np.int64],
    times: Words,
    references: OpenReferences,
    is_matched: npt.NDArray[np.bool_],
) -> int:
    """Fill `references` and `is_matched` for `AccountTransactionFinder.match`, and return the number of references.

    `times` must be zeros. It receives the latest wanted time and the earliest prepare time of each sorted account.
    """
    for item in range(len(accounts)):
        slot = _find_slot(sorted_accounts, accounts[item])
        times[slot, _LAST_WANTED] = max(times[slot, _LAST_WANTED], until_ns[item] if len(until_ns) else ALL_ONES)
        times[slot, _FIRST_PREPARED] = ALL_ONES
    count = 0
    for row in range(row_count):
        if rows[row, OPEN] == np.uint64(0):
            continue
        is_single, is_wanted = rows[row, PLAN] & LOW_16_MASK == np.uint64(1), False
        for side in range(2 if is_single else spans[row, 2] - spans[row, 1]):
            if is_single:
                account = np.int64(rows[row, ACCOUNTS] >> SHIFT_32 if side else rows[row, ACCOUNTS] & LOW_32_MASK)
            else:
                account = leg_accounts[spans[row, 1] + side]
            slot, prepared_ns = _find_slot(sorted_accounts, account), rows[row, PREPARED_AT]
            if account >= 0 and sorted_accounts[slot] == account and prepared_ns <= times[slot, _LAST_WANTED]:
                times[slot, _FIRST_PREPARED], is_wanted = min(times[slot, _FIRST_PREPARED], prepared_ns), True
        if is_wanted:
            _write_reference(rows, row, references, count)
            count += 1
    for item in range(len(accounts)):
        prepared_ns = times[_find_slot(sorted_accounts, accounts[item]), _FIRST_PREPARED]
        is_matched[item] = prepared_ns != ALL_ONES and (not len(until_ns) or prepared_ns <= until_ns[item])
    return count


_NOTHING_OPEN: Final[OpenReferences] = np.empty((0, REFERENCE_COLUMNS), np.int64)


def find_overdue_on(ledger_state: LedgerState, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenReferences:
    """Return references to the overdue reservations on `accounts` that another group coordinates."""
    rows = _find_overdue_rows(ledger_state, now_ns)
    if not len(rows):  # The usual case.
        return _NOTHING_OPEN
    sides = ledger_state.tables.reservations[rows, ROWS]
    is_on_accounts = np.isin(np.stack((sides & LOW_32_MASK, sides >> SHIFT_32)).astype(np.int64), accounts).any(axis=0)
    return _build_reservation_references(ledger_state, rows[is_on_accounts])


def find_unpredictable(
    ledger_state: LedgerState, first_row: int, count: int, now_ns: int, apart_until_ns: Mapping[int, int]
) -> tuple[OpenReferences, int]:
    """Find up to `count` reservations that their coordinators may have expired although they are not overdue here.

    Such a reservation has a suspended deadline, or was open while its coordinator's time was apart, which
    `apart_until_ns` says by group. Returns references in journal order, and the row of the table at which to continue,
    or 0 at its end.
    """
    row_count = int(ledger_state.tables.counters[RESERVATION_HIGH_WATER])
    end = min(first_row + SCANNED_RESERVATIONS_MAX, row_count)
    table = ledger_state.tables.reservations[first_row:end]
    deadlines_ns, opened_ns = table[:, DEADLINE], table[:, RESERVED_AT]
    is_selected = deadlines_ns == SUSPENDED_DEADLINE_NS
    for group in apart_until_ns.keys() - {ledger_state.group}:
        is_apart = (table[:, LEDGER] >> SHIFT_32 & LOW_16_MASK == group + 1) & (opened_ns <= apart_until_ns[group])
        is_selected |= is_apart & (deadlines_ns > now_ns)
    rows = first_row + np.flatnonzero(is_selected & (table[:, OPEN] != 0))
    next_row = int(rows[count]) if len(rows) > count else end if end < row_count else 0
    return _sort_by_position(_build_reservation_references(ledger_state, rows[:count])), next_row


def mask_reserved_accounts(
    ledger_state: LedgerState, accounts: npt.NDArray[np.int64], reservations: OpenReferences
) -> npt.NDArray[np.bool_]:
    """Return which of the `accounts` are debited or credited by any of the referenced reservations."""
    return np.isin(accounts, ledger_state.tables.reservations[-1 - reservations[:, 0], ROWS].view(np.uint32))


def _build_reservation_references(ledger_state: LedgerState, rows: npt.NDArray[np.int64]) -> OpenReferences:
    reservations = ledger_state.tables.reservations[rows]
    coordinators = (reservations[:, LEDGER] >> SHIFT_32 & LOW_16_MASK) - np.uint64(1)
    columns = reservations[:, POSITION], coordinators, reservations[:, RESERVED_AT]
    return np.stack((-1 - rows, *(column.astype(np.int64) for column in columns)), axis=1)


def _find_overdue_rows(ledger_state: LedgerState, now_ns: int) -> npt.NDArray[np.int64]:
    """Return the ascending reservation table indexes of the overdue reservations that another group must end.

    The cost depends only on the number overdue, not the number open, because every account read calls this.
    """
    tables = ledger_state.tables
    count = int(tables.counters[REMOTE_DEADLINE_COUNT])
    heap, moves = tables.remote_deadlines, tables.deadline_moves
    if not count or heap.item(0) > now_ns:
        return _NOTHING_OPEN[:, 0]
    rows = np.empty(count, np.int64)
    return np.sort(rows[: _list_overdue(heap, count, tables.reservations, moves, np.uint64(now_ns), rows)])


@entry("i8(u8[:, ::1], i8, u8[:, ::1], u8[::1], u8, i8[::1])")
def _list_overdue(
    heap: Words, count: int, rows: Words, moves: Words, now_ns: np.uint64, overdue_rows: npt.NDArray[np.int64]
) -> int:
    """Fill `overdue_rows` with the reservations that are due in a deadline heap, and return their count.

    The heap is described in `engine.core.kernel.reservations`. The walk skips the subtree of any entry that is not due.
    """
    node = overdue_count = 0
    while True:
        if node < count and heap[node, 0] <= now_ns:
            row = heap[node, 2]
            is_current = rows[row, POSITION] + moves[row] == heap[node, 1] and rows[row, DEADLINE] == heap[node, 0]
            if rows[row, OPEN] != np.uint64(0) and is_current:
                overdue_rows[overdue_count] = np.int64(row)
                overdue_count += 1
            node = 2 * node + 1
            continue
        while node > 0 and node % 2 == 0:  # After a right child, the parent's subtree is finished.
            node = (node - 1) // 2
        if node == 0:
            return overdue_count
        node += 1


def check_still_open(
    ledger_state: LedgerState, references: OpenReferences, *, skips_suspended: bool = False
) -> npt.NDArray[np.bool_]:
    """Return which of the `references`, shape (n, 4), still point to an open transaction or reservation.

    With `skips_suspended`, a reservation whose deadline is suspended does not count, because no read waits for it.
    """
    tables, is_open = ledger_state.tables, np.empty(len(references), np.bool_)
    _mark_open(tables.transactions, tables.reservations, np.array(references, order="C"), skips_suspended, is_open)
    return is_open


@entry("void(u8[:, ::1], u8[:, ::1], i8[:, ::1], b1, b1[::1])")
def _mark_open(
    transactions: Words,
    reservations: Words,
    references: OpenReferences,
    skips_suspended: bool,
    is_open: npt.NDArray[np.bool_],
) -> None:
    for index in range(len(references)):
        row, position = references[index, 0], np.uint64(references[index, POSITION_COLUMN])
        if row >= 0:
            row %= len(transactions)  # An installed snapshot may have a smaller table.
            is_open[index] = (
                transactions[row, OPEN] != np.uint64(0) and transactions[row, PREPARED_POSITION] == position
            )
        else:
            row = (-1 - row) % len(reservations)
            is_skipped = skips_suspended and reservations[row, DEADLINE] == np.uint64(SUSPENDED_DEADLINE_NS)
            is_current = reservations[row, OPEN] != np.uint64(0) and reservations[row, POSITION] == position
            is_open[index] = is_current and not is_skipped


def describe_oldest_open(
    ledger_state: LedgerState, state_reader: TransactionStateReader, references: OpenReferences, count: int
) -> list[OpenTransaction]:
    """Return the details of up to `count` referenced transactions that are still open, oldest first."""
    open_references = references[check_still_open(ledger_state, references)]
    oldest_references = open_references[np.argsort(open_references[:, RESERVED_NS_COLUMN], kind="stable")][:count]
    transactions, reservations = ledger_state.tables.transactions, ledger_state.tables.reservations
    deadlines = [
        int(transactions[row, ABORT_AT] if row >= 0 else reservations[-1 - row, DEADLINE])
        for row in oldest_references[:, 0].tolist()
    ]
    positions = oldest_references[:, POSITION_COLUMN].tolist()
    spans = dict(zip(sorted(positions), state_reader.read_spans(sorted(positions)), strict=True))

    @cache
    def list_overdue_legs(positions: range, first_position: int) -> tuple[int, ...]:
        rows, row_positions = -1 - open_references[:, 0], open_references[:, POSITION_COLUMN]
        rows = rows[(row_positions >= positions.start) & (row_positions < positions.stop)]
        return tuple(
            np.unique(state_reader.find_first_positions(reservations[rows, ID : ID + 2]) - first_position).tolist()
        )

    def describe(position: int, deadline_ns: int) -> OpenTransaction:
        state, span_positions = spans[position]
        if not is_long_held_chain(state):
            return OpenTransaction(state_reader.add_reservations(state), deadline_ns, position)
        legs = list_overdue_legs(span_positions, state.position)
        return OpenTransaction(state, deadline_ns, position, overdue_legs=legs)

    return list(map(describe, positions, deadlines, strict=True))


def list_open_transactions(
    ledger_state: LedgerState, state_reader: TransactionStateReader, after_position: int, count: int
) -> list[OpenTransaction]:
    """Return up to `count` prepared transactions after `after_position` that await a decision, in order of position."""
    return OpenTransactionLister(ledger_state, state_reader).list_prepared(after_position, count)


class _StateCache:
    """Caches the states of open transactions by journal position, for as long as they do not change."""

    def __init__(self) -> None:
        self._states: dict[int, tuple[int, TransactionState]] = {}

    def __len__(self) -> int:
        return len(self._states)

    def get_or_read(self, position: int, change_key: int, read: Callable[[int], TransactionState]) -> TransactionState:
        """Return the state of the transaction at a journal position, from the cache if possible.

        `read` is called if the state is not cached, or if `change_key` differs from the value cached with the state.
        """
        cached_entry = self._states.get(position)
        if cached_entry is not None and cached_entry[0] == change_key:
            return cached_entry[1]
        state = read(position)
        if len(state.transaction.reservation_legs) < 2 and (
            cached_entry is not None or len(self._states) < CACHED_STATES_MAX
        ):
            # A state with several reservations is not cached, because the key covers only one of them.
            self._states[position] = change_key, state
        return state

    def evict_closed(self, open_positions: npt.NDArray[np.int64]) -> None:
        """Evict the cached states of transactions that are no longer open, if the cache is full or mostly stale.

        `open_positions` holds the journal positions of the transactions that are still open.
        """
        if len(self._states) >= min(CACHED_STATES_MAX, 2 * len(open_positions)):
            still_open_positions = set(open_positions.tolist())
            self._states = {
                position: cached_entry
                for position, cached_entry in self._states.items()
                if position in still_open_positions
            }


class OpenTransactionLister:
    """Lists open transactions and caches their states, because recovery workers poll repeatedly while a group is down.

    Use it only on the apply thread.
    """

    def __init__(self, ledger_state: LedgerState, state_reader: TransactionStateReader) -> None:
        """Keep references to the ledger state and the transaction state reader, which change only between calls."""
        self._ledger_state, self._state_reader = ledger_state, state_reader
        self._reset_caches()

    def _reset_caches(self) -> None:
        self._reshard_history, self._prepared_cache, self._reservation_cache = (
            self._ledger_state.reshard_view,
            _StateCache(),
            _StateCache(),
        )

    def list_prepared(self, after_position: int, count: int) -> list[OpenTransaction]:
        """Return up to `count` prepared transactions that await a decision, in journal order after `after_position`."""
        self._reset_after_cutover()
        table = self._ledger_state.tables.transactions[
            : int(self._ledger_state.tables.counters[TRANSACTION_HIGH_WATER])
        ]
        if after_position < 0:
            self._prepared_cache.evict_closed(table[table[:, OPEN] != 0, PREPARED_POSITION].astype(np.int64))
        return self._describe_prepared(_page_open_rows(table, PREPARED_POSITION, after_position, count))

    def find_waiting(self, moment_ns: int) -> OpenReferences:
        """Return references to the open transactions prepared at or before `moment_ns`, in order of position.

        There may be a hundred thousand, so pass them to `describe` a few at a time.
        """
        references = _sort_by_position(find_prepared_until(self._ledger_state, moment_ns))
        self._prepared_cache.evict_closed(references[:, POSITION_COLUMN])
        return references

    def find_overdue(self, now_ns: int) -> OpenReferences:
        """Return references to the overdue reservations that other groups coordinate, in journal order."""
        references = _sort_by_position(
            _build_reservation_references(self._ledger_state, _find_overdue_rows(self._ledger_state, now_ns))
        )
        self._reservation_cache.evict_closed(references[:, POSITION_COLUMN])
        return references

    def describe(self, references: OpenReferences) -> list[OpenTransaction]:
        """Return the details of the referenced transactions that are still open, with prepared ones before
        reservations.
        """
        self._reset_after_cutover()
        rows, tables = references[check_still_open(self._ledger_state, references), 0], self._ledger_state.tables
        return self._describe_prepared(tables.transactions[rows[rows >= 0]]) + self._describe_reservations(
            tables.reservations[-1 - rows[rows < 0]]
        )

    def _reset_after_cutover(self) -> None:
        # A cutover has moved accounts, so the cached plans are out of date.
        if self._reshard_history is not self._ledger_state.reshard_view:
            self._reset_caches()

    def _describe_prepared(self, rows: Words) -> list[OpenTransaction]:
        return [
            OpenTransaction(
                self._prepared_cache.get_or_read(position, 0, self._state_reader.prepared_state_at),
                deadline_ns,
                position,
                rules >= PEAK_NEED_RULES,
            )
            for position, deadline_ns, rules in rows[:, [PREPARED_POSITION, 8, OPEN]].tolist()
        ]

    def _describe_reservations(self, rows: Words) -> list[OpenTransaction]:
        """Return the cross-group transactions that the given open reservations belong to.

        Each transaction appears once, with the journal position of its last reservation.
        """
        transactions: dict[bytes, OpenTransaction] = {}
        span: StateSpan | None = None

        @cache
        def find_first_positions() -> dict[int, int]:
            first_positions = self._state_reader.find_first_positions(rows[:, ID : ID + 2])
            return dict(zip(rows[:, POSITION].tolist(), first_positions.tolist(), strict=True))

        def read_state(position: int) -> TransactionState:
            nonlocal span
            if span is None or position not in span.positions:
                span = self._state_reader.read_reservation_span(position, find_first_positions()[position])
                if not is_long_held_chain(span.state):
                    span = span._replace(state=self._state_reader.add_reservations(span.state))
            return span.state

        for row in rows.tolist():
            position, deadline_ns = row[POSITION], row[10]
            change_key = row[6] | row[7] << 64 | row[OPEN] << 128
            state = self._reservation_cache.get_or_read(position, change_key, read_state)
            legs: tuple[int, ...] = (
                (find_first_positions()[position] - state.position,) if is_long_held_chain(state) else ()
            )
            if previous := transactions.get(state.transaction.transaction_id):
                deadline_ns, legs = min(previous.deadline_ns, deadline_ns), previous.overdue_legs + legs
            transactions[state.transaction.transaction_id] = OpenTransaction(
                state, deadline_ns, position, overdue_legs=legs
            )
        return list(transactions.values())


def _sort_by_position(references: OpenReferences) -> OpenReferences:
    return references[np.argsort(references[:, POSITION_COLUMN], kind="stable")]


def list_reservations_after(ledger_state: LedgerState, after_position: int, count: int) -> Words:
    """Return up to `count` open reservations, shape (n, 16), in journal order after `after_position`.

    Call it on the apply thread. Only that page is copied, because millions may be open.
    """
    return _page_open_rows(
        ledger_state.tables.reservations[: int(ledger_state.tables.counters[RESERVATION_HIGH_WATER])],
        POSITION,
        after_position,
        count,
    )


def _page_open_rows(table: Words, position_word: int, after_position: int, count: int) -> Words:
    """Return up to `count` open entries of the transaction or reservation table, in journal order.

    Only entries whose journal position is after `after_position` are returned.
    """
    indexes = np.flatnonzero((table[:, position_word] >= np.uint64(after_position + 1)) & (table[:, OPEN] != 0))
    if len(indexes) > count:
        indexes = indexes[np.argpartition(table[indexes, position_word], count)[:count]]
    page: Words = table[indexes[np.argsort(table[indexes, position_word], kind="stable")]]
    return page
