"""Computes account statements and past balances from the statement index and the journal.

The index consists of immutable segments on disk, called *runs*, and an in-memory part for the newest rows. A statement
page costs one lookup per run, because a complete run contributes a single stored sum to a balance. The page's lines are
read from the journal. If the time of a balance falls inside a run, at most 255 more journal rows are read for that run.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import AMOUNT, EFFECTIVE_AT, RECORD_WORDS, TIMESTAMP, Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.storage.jit import entry
from engine.storage.journal.journal import Journal
from engine.storage.views.query_types import (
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
from engine.storage.views.run import (
    BOOKED_ORDER,
    ENTRIES_PER_SUM,
    JOURNAL_ORDER,
    VALUE_ORDER,
    AccountEntries,
    RunSections,
    U32Array,
    U64Array,
    add_to_side,
    compute_booking_times,
    find_account_entries,
    find_booked_entries,
)
from engine.storage.views.run_list import ViewRunInfo
from engine.storage.views.run_store import ViewRunReader
from engine.storage.views.tail import Movements

PENDING_LISTS_MAX: Final = 1024
"""Number of entry lists after which a balance reads their journal rows, so that its memory is bounded."""

# Statement lines, stored as columns.


class StatementLines(NamedTuple):
    """A set of n statement lines as parallel arrays. `query_types.StatementPage` describes the columns."""

    rows: Words
    positions: U64Array
    debited: npt.NDArray[np.bool_]
    times: U64Array
    """The time by which each of the `n` statement lines is ordered: its booking time or its value time. Shape (n,)."""

    @classmethod
    def empty(cls) -> "StatementLines":
        """Return an empty set of lines."""
        return cls(
            np.empty((0, RECORD_WORDS), np.uint64),
            np.empty(0, np.uint64),
            np.empty(0, np.bool_),
            np.empty(0, np.uint64),
        )

    def concatenate(self, other: "StatementLines") -> "StatementLines":
        """Return these lines with `other` appended."""
        return StatementLines._make(np.concatenate(pair) for pair in zip(self, other, strict=True))

    def first(self, count: int) -> "StatementLines":
        """Return at most the first `count` lines."""
        return StatementLines._make(values[:count] for values in self)

    def last(self, count: int) -> "StatementLines":
        """Return at most the last `count` lines. `count` must be positive."""
        return StatementLines._make(values[-count:] for values in self)

    def sorted_by_time(self) -> "StatementLines":
        """Return the lines sorted by time and then by position."""
        order = np.lexsort((self.positions, self.times))
        return StatementLines._make(values[order] for values in self)

    def after(self, after: tuple[int, int]) -> "StatementLines":
        """Return the lines that sort after a (time, position) pair."""
        time_ns, position = np.uint64(after[0]), after[1]
        is_after = (self.times > time_ns) | ((self.times == time_ns) & (self.positions.astype(np.int64) > position))
        return StatementLines._make(values[is_after] for values in self)

    def before(self, before: tuple[int, int]) -> "StatementLines":
        """Return the lines that sort before a (time, position) pair."""
        time_ns, position = np.uint64(before[0]), np.uint64(before[1])
        is_before = (self.times < time_ns) | ((self.times == time_ns) & (self.positions < position))
        return StatementLines._make(values[is_before] for values in self)


@entry("void(u8[::1], u8[:, ::1], b1[::1], u8[:, ::1])")
def fill_running_totals(total: U64Array, rows: Words, is_debit: npt.NDArray[np.bool_], sums: Words) -> None:
    """Fill `sums`, shape (n, 4), with an account's total debits and credits after each of `n` statement lines.

    `total` holds the opening totals.
    """
    for line in range(len(rows)):
        add_to_side(total, 0 if is_debit[line] else 1, rows[line, AMOUNT], rows[line, AMOUNT + 1])
        for word in range(4):
            sums[line, word] = total[word]


def subtract_amounts(minuends: Words, subtrahends: Words) -> Words:
    """Subtract 128-bit amounts modulo 2^128. Each pair of columns holds a low and a high word."""
    differences = minuends - subtrahends
    differences[:, 1::2] -= minuends[:, ::2] < subtrahends[:, ::2]
    return differences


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
        self._position_cache: dict[int, int] = {}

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
        start_key = (cursor.time_ns, cursor.position) if cursor else (query.from_ns, -1)
        lines = self._collect_lines(query, _TIME_BASES[query.basis], start_key, end_position)
        return self._build_page(query.limit, lines, opening_totals, end_position, newest_first=False)

    def read_page_backwards(self, query: StatementQuery) -> StatementPage:
        """Return one page of an account's statement with the newest line first, and with running totals.

        The first page starts from the closing totals, so later pages must omit the rows that it did not cover.
        """
        cursor, end_position = query.cursor, self._snapshot.covered.position
        closing = cursor.posted if cursor else self.balance_before(query.account, query.basis, query.to_ns)
        end_position = min(end_position, cursor.end_position) if cursor else end_position
        end_key = (cursor.time_ns, cursor.position) if cursor else (query.to_ns, 0)
        lines = self._collect_earlier_lines(query, _TIME_BASES[query.basis], end_key, end_position)
        lines = StatementLines._make(values[::-1].copy() for values in lines)
        return self._build_page(query.limit, lines, closing, end_position, newest_first=True)

    def _build_page(
        self, limit: int, lines: StatementLines, start: SideTotals, end_position: int, *, newest_first: bool
    ) -> StatementPage:
        (rows, positions, debited, times), total, next_cursor = lines.first(limit), encode_side_totals(start), None
        sums = np.empty((len(rows), 4), np.uint64)
        fill_page_totals(total, rows, debited, sums, newest_first=newest_first)
        if len(lines.rows) > limit:
            next_cursor = StatementCursor(int(times[-1]), int(positions[-1]), end_position, decode_side_totals(total))
        return StatementPage(rows, positions, debited, sums, next_cursor, self._snapshot.covered)

    def _position_at(self, time_ns: int) -> int:
        """Return the journal position after all indexed rows whose timestamp is before `time_ns`."""
        if time_ns > self._snapshot.covered.timestamp_ns:
            return self._snapshot.covered.position
        if time_ns not in self._position_cache:
            self._position_cache[time_ns] = self._journal.position_after_time(time_ns - 1) if time_ns else 0
        return self._position_cache[time_ns]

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
            count = _count_entries_before(entries, run, self._position_at(time_ns))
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
            first = _count_entries_before(account_entries.entries, run, self._position_at(time_ns))
            sums.add_last(run, account_entries, first)

    # Statement lines.

    def _collect_lines(
        self, query: StatementQuery, time_basis: _TimeBasis, after: tuple[int, int], end_position: int
    ) -> StatementLines:
        """Return up to `limit` + 1 statement lines that sort after the (time, journal position) pair `after`."""
        lines = self._tail_lines(query, time_basis, after, end_position)

        def may_have_lines(run: ViewRunInfo) -> bool:
            first_ns, last_ns = time_basis.bounds(run)  # Both are 0 if the run has no posted transfers.
            return last_ns >= max(1, after[0]) and first_ns < query.to_ns and run.first_position < end_position

        for run in self._snapshot.runs.select_sorted(may_have_lines, lambda run: time_basis.bounds(run)[0]):
            if int((lines.times < np.uint64(time_basis.bounds(run)[0])).sum()) > query.limit:
                break
            lines = lines.concatenate(self._run_lines(query, time_basis, run, after, end_position))
        return lines.sorted_by_time().first(query.limit + 1)

    def _run_lines(
        self, query: StatementQuery, time_basis: _TimeBasis, run: ViewRunInfo, after: tuple[int, int], end_position: int
    ) -> StatementLines:
        """Return up to `limit` + 1 statement lines from one stored index run that sort after the cursor `after`.

        `after` is a (time, journal position) pair.
        """
        sections = self._reader.read_account_sections(run, query.account, after[0])
        account_entries = self._find_timed_entries(sections, query.account, time_basis)
        if account_entries is None:
            account_entries = find_booked_entries(sections, query.account)
        if not len(account_entries.entries):
            entries = find_account_entries(sections, query.account, JOURNAL_ORDER).entries
            start, end = self._position_at(after[0]), min(self._position_at(query.to_ns), end_position)
            # A row at exactly the cursor's time may precede the cursor, so read one extra row and then filter.
            page_entries = entries[
                _count_entries_before(entries, run, start) : _count_entries_before(entries, run, end)
            ][: query.limit + 2]
            return (
                read_lines(self._journal, run.first_position, page_entries, query.basis)
                .after(after)
                .first(query.limit + 1)
            )
        equal_start, equal_end = (
            np.searchsorted(account_entries.times, np.uint64(after[0])),
            np.searchsorted(account_entries.times, np.uint64(after[0]), side="right"),
        )
        start = int(equal_start) + _count_entries_before(
            account_entries.entries[equal_start:equal_end], run, after[1] + 1
        )
        page_entries = account_entries.entries[
            start : int(np.searchsorted(account_entries.times, np.uint64(query.to_ns)))
        ]
        if run.end_position > end_position:
            page_entries = page_entries[page_entries >> np.uint32(1) < end_position - run.first_position]
        return read_lines(self._journal, run.first_position, page_entries[: query.limit + 1], query.basis)

    def _tail_lines(
        self, query: StatementQuery, time_basis: _TimeBasis, after: tuple[int, int], end_position: int
    ) -> StatementLines:
        tail, tail_position = self._snapshot.tail, self._snapshot.tail_position
        indexes = self._snapshot.find_movements(query.account, 0 if time_basis is _BY_VALUE else after[0])
        times, offsets = time_basis.times(tail)[indexes], tail.offsets[indexes].astype(np.int64)
        is_selected = offsets < end_position - tail_position
        is_tied_after = (times == np.uint64(after[0])) & (offsets > after[1] - tail_position)
        is_selected &= ((times > np.uint64(after[0])) | is_tied_after) & (times < np.uint64(query.to_ns))
        indexes = indexes[is_selected][np.argsort(times[is_selected], kind="stable")][: query.limit + 1]
        debit_bits = (tail.debited[indexes] == query.account).astype(np.uint32)
        return read_lines(self._journal, tail_position, tail.offsets[indexes] << np.uint32(1) | debit_bits, query.basis)

    # Statement lines, from the newest backwards.

    def _collect_earlier_lines(
        self, query: StatementQuery, time_basis: _TimeBasis, before: tuple[int, int], end_position: int
    ) -> StatementLines:
        """Return, in ascending order, the last `limit` + 1 lines before the (time, position) pair `before`."""
        lines = self._earlier_tail_lines(query, time_basis, before, end_position)

        def may_have_lines(run: ViewRunInfo) -> bool:
            first_ns, last_ns = time_basis.bounds(run)
            return last_ns >= max(1, query.from_ns) and first_ns <= before[0] and run.first_position < end_position

        for run in self._snapshot.runs.select_sorted(may_have_lines, lambda run: -time_basis.bounds(run)[1]):
            if int((lines.times > np.uint64(time_basis.bounds(run)[1])).sum()) > query.limit:
                break
            lines = lines.concatenate(self._earlier_run_lines(query, time_basis, run, before, end_position))
        return lines.sorted_by_time().last(query.limit + 1)

    def _earlier_run_lines(
        self,
        query: StatementQuery,
        time_basis: _TimeBasis,
        run: ViewRunInfo,
        before: tuple[int, int],
        end_position: int,
    ) -> StatementLines:
        sections = self._reader.read_account_sections(run, query.account, query.from_ns)
        timed_entries = self._find_timed_entries(sections, query.account, time_basis) or find_booked_entries(
            sections, query.account
        )
        if len(timed_entries.entries):
            entries, times = timed_entries.entries, timed_entries.times
            start, equal_start = times.searchsorted(np.array([query.from_ns, before[0]], np.uint64)).tolist()
            equal_entries = entries[equal_start : times.searchsorted(np.uint64(before[0]), "right")]
            entries = entries[start : equal_start + _count_entries_before(equal_entries, run, before[1])]
            if run.end_position > end_position:
                entries = entries[entries >> np.uint32(1) < end_position - run.first_position]
        else:
            entries = find_account_entries(sections, query.account, JOURNAL_ORDER).entries
            start, end = self._position_at(query.from_ns), min(self._position_at(before[0] + 1), end_position)
            entries = entries[_count_entries_before(entries, run, start) : _count_entries_before(entries, run, end)]
        # A row at exactly the cursor's time may follow the cursor, so read one extra row and then filter.
        return read_lines(self._journal, run.first_position, entries[-query.limit - 2 :], query.basis).before(before)

    def _earlier_tail_lines(
        self, query: StatementQuery, time_basis: _TimeBasis, before: tuple[int, int], end_position: int
    ) -> StatementLines:
        tail, tail_position = self._snapshot.tail, self._snapshot.tail_position
        indexes = self._snapshot.find_movements(query.account, 0 if time_basis is _BY_VALUE else query.from_ns)
        times, positions = time_basis.times(tail)[indexes], tail.offsets[indexes] + np.uint64(tail_position)
        is_selected = (times < np.uint64(before[0])) | ((times == np.uint64(before[0])) & (positions < before[1]))
        is_selected &= (times >= np.uint64(query.from_ns)) & (positions < end_position)
        indexes = indexes[is_selected][np.argsort(times[is_selected], kind="stable")][-query.limit - 1 :]
        debit_bits = (tail.debited[indexes] == query.account).astype(np.uint32)
        return read_lines(self._journal, tail_position, tail.offsets[indexes] << np.uint32(1) | debit_bits, query.basis)


def _count_entries_before(entries: U32Array, run: ViewRunInfo, position: int) -> int:
    """Return how many of an account's entries in a statement index run are before the journal position `position`.

    The entries must be in journal order.
    """
    offset = min(max(0, position - run.first_position), 1 << 31)
    return int(np.searchsorted(entries, np.uint64(offset << 1)))
