"""Computes the posted totals of many accounts at points in booking order, each from the nearest known total.

For a point after the last run, that total is in the account table, and the tail has the amounts to subtract. An older
point with few later entries starts from the account table too, and reads those entries' rows. For any other point, the
nearest total is a sum that the runs store, and the account's statement leads on to its later points.
"""

from bisect import bisect_left, bisect_right
from typing import Final, NamedTuple

import numpy as np

from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.records import ID, TIMESTAMP, Words
from engine.core.formats.words import Mask
from engine.storage.journal.journal import Journal
from engine.storage.views.index.entry_loops import ABANDONED, I64Array, U64Array, sum_later_entries
from engine.storage.views.queries.account_pages import AccountPageReader, AccountRanges, RowSource
from engine.storage.views.queries.query_types import (
    TIME_MAX,
    StatementBasis,
    StatementCursor,
    StatementQuery,
    ViewsSnapshot,
    encode_side_totals,
)
from engine.storage.views.queries.statements import StatementReader, fill_running_totals

UNDONE_ENTRIES_MAX: Final = 1 << 14
"""Maximum number of one account's entries that a short job subtracts, in addition to one per point."""
LINES_PER_POINT: Final = 4
"""Statement lines read per old point, because other transfers may be booked between the points."""


class BalancePoints(NamedTuple):
    """A set of n points in the statements of accounts."""

    accounts: Words
    times_ns: U64Array
    """The booking time up to which entries count, inclusive."""
    transfer_ids: Words
    """The transfer after whose entry the count stops, because several entries can share a time, or zeros."""


class KnownTotals(NamedTuple):
    """The posted totals of the accounts of n points, as the account table had them at one journal position."""

    rows: I64Array
    """Each account's row in the account table. A point with a negative row is skipped."""
    totals: Words
    end_position: int


class PastTotals(NamedTuple):
    """The posted totals at n points."""

    totals: Words
    """The debits and the credits, each as a low and a high word. Shape (n, 4)."""
    has_entry: Mask
    """Whether the point's transfer has an entry at the point's time. If not, all entries at that time count."""
    is_computed: Mask

    @classmethod
    def allocate(cls, count: int) -> PastTotals:
        """Return the totals of `count` points, none of which is computed."""
        return cls(np.zeros((count, 4), np.uint64), np.zeros(count, np.bool_), np.zeros(count, np.bool_))


def compute_fresh_totals(
    snapshot: ViewsSnapshot, journal: Journal, points: BalancePoints, known: KnownTotals, steps_max: int
) -> PastTotals:
    """Compute the totals at the points whose later entries are all in the tail, unless they exceed `steps_max`."""
    result, tail = PastTotals.allocate(len(known.rows)), snapshot.tail
    if not snapshot.tail_position <= known.end_position <= snapshot.covered.position:
        return result
    last_run = snapshot.runs[-1] if snapshot.runs else None
    first_ns = 0 if last_run is None else max(last_run.last_ns, last_run.last_booked_ns) + 1
    items = np.flatnonzero((known.rows >= 0) & (points.times_ns >= first_ns))
    items = items[np.lexsort((points.times_ns[items], known.rows[items]))]
    accounts, sums = known.rows[items].astype(np.uint64), np.zeros((len(items), 4), np.uint64)
    tie_counts, tie_rows = np.zeros((2, len(items)), np.int64)
    known_count = tail.offsets.searchsorted(np.uint32(known.end_position - snapshot.tail_position))
    sum_later_entries(
        accounts,
        points.times_ns[items],
        *snapshot.by_account.find_heads(accounts),
        tail.booked_ns[:known_count],
        tail.amounts,
        steps_max,
        sums,
        tie_counts,
        tie_rows,
    )
    has_id = points.transfer_ids[items].any(axis=1)
    result.totals[items] = subtract_amounts(known.totals[items], sums)
    result.is_computed[items] = (tie_counts != ABANDONED) & ~(has_id & (tie_counts > 1))
    if (is_tied := has_id & (tie_counts == 1)).any():
        rows = journal.rows_at(tail.offsets[tie_rows[is_tied]] + np.uint64(snapshot.tail_position))
        result.has_entry[items[is_tied]] = (rows[:, ID : ID + 2] == points.transfer_ids[items[is_tied]]).all(axis=1)
    return result


def fill_from_later_rows(
    pages: AccountPageReader,
    depth: int,
    points: BalancePoints,
    known: KnownTotals,
    items: list[int],
    result: PastTotals,
) -> None:
    """Compute the totals at those of the points `items` that have fewer than `depth` entries from their time on."""
    ids, times = points.accounts[items], points.times_ns[items]
    bounds = np.array([(time_ns, 0, TIME_MAX, 0, depth, known.end_position) for time_ns in times.tolist()], np.uint64)
    later = pages.read(AccountRanges(ids, known.rows[items], bounds), depth, RowSource.MOVEMENTS, newest_first=True)
    if later.covered.position < known.end_position:
        return
    is_tied, is_debit = later.rows[:, TIMESTAMP] == times[later.items], later.mask_debits(ids)
    is_own = is_tied & (later.rows[:, ID : ID + 2] == points.transfer_ids[items][later.items]).all(axis=1)
    sums, running_totals = np.zeros((len(items), 4), np.uint64), np.empty((depth, 4), np.uint64)
    for index, (rows, _) in later.pages.items():
        has_entry = is_own[rows].any()
        undone = slice(rows.start, rows.start + is_own[rows].argmax() if has_entry else rows.stop - is_tied[rows].sum())
        fill_running_totals(sums[index], later.rows[undone], is_debit[undone], running_totals)
        result.has_entry[items[index]], result.is_computed[items[index]] = has_entry, True
    result.totals[items] = subtract_amounts(known.totals[items], sums)


def fill_from_statement(
    statements: StatementReader, account: int, points: BalancePoints, items: list[int], result: PastTotals
) -> None:
    """Compute the totals at one account's points, whose indexes `items` must be sorted by time."""
    times, basis, first, extra_lines = points.times_ns[items].tolist(), StatementBasis.BOOKED, 0, 0
    result.is_computed[items] = True
    while first < len(items):
        if times[first] == times[-1] and not points.transfer_ids[items[first:]].any():
            result.totals[items[first:]] = encode_side_totals(statements.balance_before(account, basis, times[-1] + 1))
            return
        cursor = StatementCursor(times[first], -1, 0, statements.balance_before(account, basis, times[first]))
        limit = LINES_PER_POINT * (len(items) - first) + extra_lines
        page = statements.read_page(StatementQuery(account, basis, times[first], times[-1] + 1, limit, cursor))
        line_times, line_ids = page.rows[:, TIMESTAMP].tolist(), page.rows[:, ID : ID + 2].tolist()
        totals = np.vstack((encode_side_totals(cursor.posted), page.posted))
        end = len(items) if page.next_cursor is None else bisect_left(times, page.next_cursor.time_ns)
        for item, time_ns in zip(items[first:end], times[first:end], strict=True):
            tie_start, line_count = bisect_left(line_times, time_ns), bisect_right(line_times, time_ns)
            if (transfer_id := points.transfer_ids[item].tolist()) in line_ids[tie_start:line_count]:
                result.has_entry[item], line_count = True, line_ids.index(transfer_id, tie_start) + 1
            result.totals[item] = totals[line_count]
        first, extra_lines = end, limit if end == first else 0  # All lines of a page may share the first time.
