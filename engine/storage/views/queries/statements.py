"""Computes account statements and past balances from the statement index and the journal.

The index consists of immutable segments on disk, called *runs*, and an in-memory part for the newest rows. A statement
page costs one lookup per run, because a complete run contributes a single stored sum to a balance. The page's lines are
read from the journal. If the time of a balance falls inside a run, at most 255 more journal rows are read for that run.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.conditions import mask_conditions
from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.records import AMOUNT, EFFECTIVE_AT, LAST_WORD, TIMESTAMP, Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.storage.jit import entry
from engine.storage.journal.journal import Journal
from engine.storage.views.index.entry_loops import U32Array, U64Array
from engine.storage.views.index.run import (
    BOOKED_ORDER,
    ENTRIES_PER_SUM,
    JOURNAL_ORDER,
    VALUE_ORDER,
    AccountEntries,
    RunSections,
    add_to_side,
    compute_booking_times,
    find_account_entries,
    find_booked_entries,
)
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_store import ViewRunReader
from engine.storage.views.index.tail import Movements
from engine.storage.views.queries.entry_ranges import EntryRangeReader, SortKey, count_entries_before
from engine.storage.views.queries.query_types import (
    TIME_MAX,
    SideTotals,
    StatementBasis,
    StatementCursor,
    StatementPage,
    StatementQuery,
    ViewsProgress,
    ViewsSnapshot,
    decode_side_totals,
    encode_side_totals,
)

PENDING_LISTS_MAX: Final = 1024
"""Number of entry lists after which a balance reads their journal rows, so that its memory is bounded."""
SKIPPED_CONDITIONS_MAX: Final = 1 << 15
"""The most conditions that one page passes over. The index lists a condition like any other transfer of zero."""

# Statement lines, stored as columns.


class StatementLines(NamedTuple):
    """A set of n statement lines as parallel arrays. `query_types.StatementPage` describes the columns."""

    rows: Words
    positions: U64Array
    debited: npt.NDArray[np.bool_]
    times: U64Array
    """The time by which each of the `n` statement lines is ordered: its booking time or its value time. Shape (n,)."""

    def concatenate(self, other: StatementLines) -> StatementLines:
        """Return these lines with `other` appended."""
        return StatementLines._make(np.concatenate(pair) for pair in zip(self, other, strict=True))

    def select(self, indexes: npt.NDArray[np.int64]) -> StatementLines:
        """Return the lines at `indexes`."""
        return StatementLines._make(values[indexes] for values in self)

    def sorted_by_time(self, *, newest_first: bool) -> StatementLines:
        """Return the lines sorted by time and then by position."""
        order = np.lexsort((self.positions, self.times))[:: -1 if newest_first else 1]
        return StatementLines._make(values[order] for values in self)


@entry("void(u8[::1], u8[:, ::1], b1[::1], u8[:, ::1])")
def fill_running_totals(total: U64Array, rows: Words, is_debit: npt.NDArray[np.bool_], sums: Words) -> None:
    """Fill `sums`, shape (n, 4), with an account's total debits and credits after each of `n` statement lines.

    `total` holds the opening totals.
    """
    for line in range(len(rows)):
        add_to_side(total, 0 if is_debit[line] else 1, rows[line, AMOUNT], rows[line, AMOUNT + 1])
        for word in range(4):
            sums[line, word] = total[word]


def fill_page_totals(
    total: U64Array, rows: Words, is_debit: npt.NDArray[np.bool_], sums: Words, *, newest_first: bool
) -> None:
    """Do the work of `fill_running_totals` for a page in either direction, and advance `total` to the next page.

    If the newest line comes first, `total` holds the closing totals.
    """
    if not newest_first:
        fill_running_totals(total, rows, is_debit, sums)
        return
    later_totals = np.zeros((len(rows) + 1, 4), np.uint64)
    fill_running_totals(np.zeros(4, np.uint64), rows, is_debit, later_totals[1:])
    totals = subtract_amounts(total[None], later_totals)
    sums[:], total[:] = totals[:-1], totals[-1]


def read_lines(journal: Journal, first_position: int, entries: U32Array, basis: StatementBasis) -> StatementLines:
    """Read from the journal the statement lines that an account's index `entries` point to.

    The entries hold row offsets from the journal position `first_position`.
    """
    positions = (entries >> np.uint32(1)).astype(np.uint64) + np.uint64(first_position)
    rows = journal.rows_with_booking_times(positions)
    times = rows[:, TIMESTAMP].copy()
    if basis is StatementBasis.VALUE:
        times = np.where(rows[:, EFFECTIVE_AT] != 0, rows[:, EFFECTIVE_AT], times)
    return StatementLines(rows, positions, (entries & np.uint32(1)).astype(np.bool_), times)


# An account's totals combine stored sums, amounts in the tail and journal rows.


class BalanceAccumulator:
    """Accumulates an account's debits and credits. The journal rows that it needs are read in batches."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._posted = [0, 0]
        self._positions: list[U64Array] = []
        self._debited: list[npt.NDArray[np.bool_]] = []

    def add_first(self, run: ViewRunInfo, account_entries: AccountEntries, count: int) -> None:
        """Add the first `count` of an account's entries in one statement index run to its totals.

        A precomputed running sum is used for as many of them as possible.
        """
        if not count:
            return
        begin = 0
        if count == len(account_entries.entries) and len(account_entries.sums):
            begin = self._add_sum(account_entries.sums[-1], count)
        elif count >= ENTRIES_PER_SUM:
            full_sums = count // ENTRIES_PER_SUM
            begin = self._add_sum(account_entries.sums[full_sums - 1], full_sums * ENTRIES_PER_SUM)
        self.add_entries(run, account_entries.entries[begin:count])

    def add_last(self, run: ViewRunInfo, account_entries: AccountEntries, first: int) -> None:
        """Add an account's entries in one run from index `first` on, without reading any earlier entry's row."""
        entries, sums = account_entries.entries, account_entries.sums
        full_sums = -(-first // ENTRIES_PER_SUM)
        if len(sums) and full_sums * ENTRIES_PER_SUM < len(entries):
            entries = entries[: full_sums * ENTRIES_PER_SUM]
            self._add_sum(sums[-1], 0)
            if full_sums:
                earlier = decode_side_totals(sums[full_sums - 1])
                self._posted = [self._posted[0] - earlier.debits, self._posted[1] - earlier.credits]
        self.add_entries(run, entries[first:])

    def add_entries(self, run: ViewRunInfo, entries: U32Array) -> None:
        """Add some of an account's entries in one statement index run to its totals, by reading their journal rows."""
        self._positions.append((entries >> np.uint32(1)).astype(np.uint64) + np.uint64(run.first_position))
        self._debited.append((entries & np.uint32(1)).astype(np.bool_))
        if len(self._positions) >= PENDING_LISTS_MAX:
            self._add_pending_rows()

    def add_amounts(self, amounts: Words, side: int) -> None:
        """Add `amounts`, shape (n, 2), to the debits (side 0) or the credits (side 1)."""
        for word in range(2):
            halves = int((amounts[:, word] & LOW_32_MASK).sum()), int((amounts[:, word] >> SHIFT_32).sum())
            self._posted[side] += (halves[0] + (halves[1] << 32)) << (64 * word)

    def total(self) -> SideTotals:
        """Read the pending journal rows, and return the total debits and credits."""
        self._add_pending_rows()
        return SideTotals(*self._posted)

    def _add_pending_rows(self) -> None:
        if self._positions:
            is_debit = np.concatenate(self._debited)
            amounts = self._journal.rows_at(np.concatenate(self._positions))[:, AMOUNT : AMOUNT + 2]
            self.add_amounts(amounts[is_debit], 0)
            self.add_amounts(amounts[~is_debit], 1)
            self._positions, self._debited = [], []

    def _add_sum(self, words: U64Array, count: int) -> int:
        totals = decode_side_totals(words)
        self._posted[0] += totals.debits
        self._posted[1] += totals.credits
        return count


__all__ = [
    "TIME_MAX",
    "SideTotals",
    "StatementBasis",
    "StatementCursor",
    "StatementPage",
    "StatementReader",
    "ViewsProgress",
]


class _TimeBasis(NamedTuple):
    """Selects whether a statement is read from the index by booking time or by value date."""

    orders: tuple[int, ...]
    """The sort orders in which to look for an account's entries in an index run, most specific first.

    Journal order is the fallback.
    """

    def bounds(self, run: ViewRunInfo) -> tuple[int, int]:
        """Return the earliest and the latest time in a statement index run: booking or value times, as this object
        selects.
        """
        if self is _BY_VALUE:
            return run.first_value_ns, run.last_value_ns
        return run.first_booked_ns, run.last_booked_ns

    def times(self, tail: Movements) -> U64Array:
        """Return the booking times or the value times, as this object selects, of the transfers indexed in memory."""
        return tail.value_ns if self is _BY_VALUE else tail.booked_ns


_BY_VALUE: Final = _TimeBasis((VALUE_ORDER, BOOKED_ORDER))
_TIME_BASES: Final = {StatementBasis.BOOKED: _TimeBasis((BOOKED_ORDER,)), StatementBasis.VALUE: _BY_VALUE}


class StatementReader:
    """Answers statement and balance queries from one snapshot of the index. Create one per request, on any thread."""

    def __init__(self, snapshot: ViewsSnapshot, reader: ViewRunReader, journal: Journal) -> None:
        """Read from a snapshot of the statement index. The LMDB read transaction of `reader` must stay open."""
        self._snapshot, self._reader, self._journal = snapshot, reader, journal
        self._ranges = EntryRangeReader(snapshot, reader, journal)

    def balance_before(self, account: int, basis: StatementBasis, time_ns: int) -> SideTotals:
        """Return an account's total posted debits and credits before `time_ns`, by booking time or by value date."""
        accumulator, time_basis = BalanceAccumulator(self._journal), _TIME_BASES[basis]
        carried_position, excess = self._choose_carried_position(time_ns), BalanceAccumulator(self._journal)

        def affects_balance(run: ViewRunInfo) -> bool:
            first_ns, last_ns = time_basis.bounds(run)
            may_add = run.end_position > carried_position and first_ns < time_ns
            return may_add or (run.first_position < carried_position and last_ns >= time_ns)

        for run in self._snapshot.runs.select(affects_balance):
            if run.end_position > carried_position:
                self._add_run(accumulator, run, account, time_basis, time_ns)
            else:
                self._add_later_entries(excess, run, account, time_basis, time_ns)
        if time_basis is _BY_VALUE or time_ns > self._snapshot.tail_first_ns:
            tail, indexes = self._snapshot.tail, self._snapshot.find_movements(account)
            indexes = indexes[time_basis.times(tail)[indexes] < np.uint64(time_ns)]
            for side, accounts in enumerate((tail.debited, tail.credited)):
                accumulator.add_amounts(tail.amounts[indexes[accounts[indexes] == account]], side)
        totals = accumulator.total()
        if not carried_position or account >= len(carried := self._reader.read_totals(carried_position)):
            return totals
        sides = zip(totals, decode_side_totals(carried[account]), excess.total(), strict=True)
        return SideTotals(*(added + (base - later) % (1 << 128) for added, base, later in sides))

    def _choose_carried_position(self, time_ns: int) -> int:
        """Return the position of the carried totals from which to compute a balance, or 0 to start from nothing.

        If the totals before `time_ns` lie in cold history, the next ones are preferred, because the rows between
        `time_ns` and those may all be hot.
        """
        runs = self._snapshot.runs
        if not self._journal.may_drop_blocks or not runs or runs.first_index or not time_ns:
            return 0
        index = runs.count_before(lambda run: run.last_ns >= time_ns)
        earlier, later = self._reader.find_totals_around(runs[index - 1].end_position if index else 0)
        return later if earlier < self._journal.hot_start.position and 0 < later <= runs[-1].end_position else earlier

    def read_page(self, query: StatementQuery) -> StatementPage:
        """Return one page of an account's statement, with running totals."""
        cursor = query.cursor
        opening_totals = cursor.posted if cursor else self.balance_before(query.account, query.basis, query.from_ns)
        end_position = self._snapshot.covered.position
        if cursor and query.basis is StatementBasis.VALUE:
            end_position = min(end_position, cursor.end_position)
        start = (cursor.time_ns, cursor.position + 1) if cursor else (query.from_ns, -1)
        return self._build_page(query, start, (query.to_ns, -1), opening_totals, end_position, newest_first=False)

    def read_page_backwards(self, query: StatementQuery) -> StatementPage:
        """Return one page of an account's statement with the newest line first, and with running totals.

        The first page starts from the closing totals, so later pages must omit the rows that it did not cover.
        """
        cursor, end_position = query.cursor, self._snapshot.covered.position
        closing = cursor.posted if cursor else self.balance_before(query.account, query.basis, query.to_ns)
        end_position = min(end_position, cursor.end_position) if cursor else end_position
        end = (cursor.time_ns, cursor.position) if cursor else (query.to_ns, -1)
        return self._build_page(query, (query.from_ns, -1), end, closing, end_position, newest_first=True)

    def _build_page(
        self,
        query: StatementQuery,
        start: SortKey,
        end: SortKey,
        totals: SideTotals,
        end_position: int,
        *,
        newest_first: bool,
    ) -> StatementPage:
        """Return the first lines between two keys. The page is short if it meets very many conditions."""
        depth = query.limit
        while True:
            lines = self._collect_lines(
                query._replace(limit=depth), start, end, end_position, newest_first=newest_first
            )
            indexes = np.flatnonzero(~mask_conditions(lines.rows[: depth + 1, LAST_WORD]))
            if len(indexes) > query.limit or len(lines.rows) <= depth or depth >= query.limit + SKIPPED_CONDITIONS_MAX:
                break
            depth = min(4 * depth, query.limit + SKIPPED_CONDITIONS_MAX)
        rows, positions, debited, _ = lines.select(indexes[: query.limit])
        sums, total, next_cursor = np.empty((len(rows), 4), np.uint64), encode_side_totals(totals), None
        fill_page_totals(total, rows, debited, sums, newest_first=newest_first)
        if len(indexes) > query.limit or len(lines.rows) > depth:
            last = indexes[query.limit - 1] if len(indexes) > query.limit else depth
            time_ns, position = int(lines.times[last]), int(lines.positions[last])
            next_cursor = StatementCursor(time_ns, position, end_position, decode_side_totals(total))
        return StatementPage(rows, positions, debited, sums, next_cursor, self._snapshot.covered)

    def _find_timed_entries(self, sections: RunSections, account: int, time_basis: _TimeBasis) -> AccountEntries | None:
        """Return an account's entries in one statement index run, sorted by booking or value time, with those times.

        Returns None if the run stores the account's entries only in journal order.
        """
        for order in time_basis.orders:
            account_entries = find_account_entries(sections, account, order)
            if len(account_entries.entries):
                return account_entries
        return None

    # Balances.

    def _add_run(
        self, sums: BalanceAccumulator, run: ViewRunInfo, account: int, time_basis: _TimeBasis, time_ns: int
    ) -> None:
        first_ns, last_ns = time_basis.bounds(run)
        if first_ns >= time_ns:
            return
        sections = self._reader.read_account_sections(run, account)
        account_entries = self._find_timed_entries(sections, account, time_basis) if last_ns >= time_ns else None
        if account_entries is not None:
            sums.add_first(run, account_entries, int(np.searchsorted(account_entries.times, np.uint64(time_ns))))
            return
        account_entries = find_account_entries(sections, account, JOURNAL_ORDER)
        entries = account_entries.entries
        if last_ns < time_ns:
            count = len(entries)
        elif (times := compute_booking_times(sections, account, entries)) is None:
            count = count_entries_before(entries, self._ranges.find_position(time_ns) - run.first_position)
        else:
            is_earlier = times < np.uint64(time_ns)
            count = len(entries) if is_earlier.all() else int(is_earlier.argmin())
            sums.add_entries(run, entries[count:][is_earlier[count:]])  # This group learned of these decisions later.
        sums.add_first(run, account_entries, count)

    def _add_later_entries(
        self, sums: BalanceAccumulator, run: ViewRunInfo, account: int, time_basis: _TimeBasis, time_ns: int
    ) -> None:
        """Add the entries of a run that `_add_run` would leave out."""
        sections = self._reader.read_account_sections(run, account, time_ns)
        account_entries = find_account_entries(sections, account, JOURNAL_ORDER)
        if time_basis.bounds(run)[0] >= time_ns or not len(account_entries.entries):
            sums.add_last(run, account_entries, 0)
            return
        timed_entries = self._find_timed_entries(sections, account, time_basis) or find_booked_entries(
            sections, account
        )
        if len(timed_entries.entries):
            sums.add_last(run, timed_entries, int(np.searchsorted(timed_entries.times, np.uint64(time_ns))))
        else:
            first = count_entries_before(
                account_entries.entries, self._ranges.find_position(time_ns) - run.first_position
            )
            sums.add_last(run, account_entries, first)

    # Statement lines.

    def _collect_lines(
        self, query: StatementQuery, start: SortKey, end: SortKey, end_position: int, *, newest_first: bool
    ) -> StatementLines:
        """Return at least the first `limit` + 1 lines between two keys, without the rows from `end_position` on."""
        bounds = _TIME_BASES[query.basis].bounds

        def read_segment(run: ViewRunInfo | None) -> StatementLines:
            first_position, entries, _ = self._ranges.read(run, query.account, query.basis, start, end)
            if run is None or run.end_position > end_position:
                entries = entries[entries >> np.uint32(1) < max(0, end_position - first_position)]
            entries = entries[-query.limit - 1 :] if newest_first else entries[: query.limit + 1]
            return read_lines(self._journal, first_position, entries, query.basis)

        def may_have_lines(run: ViewRunInfo) -> bool:
            first_ns, last_ns = bounds(run)  # Both are 0 if the run has no posted transfers.
            return last_ns >= max(1, start[0]) and (first_ns, -1) < end and run.first_position < end_position

        lines = read_segment(None)
        for run in self._snapshot.runs.select_sorted(
            may_have_lines, lambda run: -bounds(run)[1] if newest_first else bounds(run)[0]
        ):
            first_ns, last_ns = bounds(run)
            if np.count_nonzero(lines.times > last_ns if newest_first else lines.times < first_ns) > query.limit:
                break
            lines = lines.concatenate(read_segment(run))
        return lines.sorted_by_time(newest_first=newest_first)
