"""Finds short pages of many accounts' transfers at once, with one compiled call per segment and one journal read.

An account has two lists in the tail and in each run: its movements, and its search entries, which are the transfers
that moved nothing. A search at *depth* d works as follows:

1. Take up to d entries from both lists in each segment, starting with the segment that comes first on the page.
2. Stop for an account after d entries of either list are known to precede all remaining segments.
3. Read the candidates' rows, because a run stores no booking times for an account whose entries are in journal order.
4. Sort the candidates, and cut them off after the d-th entry of either list. No entry is missing before that cut.

The work per account is bounded, because a batch may run on the event loop. An account that needs more work, or needs
cold history, is *abandoned*. A slow read then uses `TransferSearcher` or `StatementReader`.
"""

from bisect import bisect_right
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import DEBIT, LAST_WORD, TIMESTAMP, Kind, Words, extract_kinds
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel import reservations
from engine.core.kernel.u128 import ALL_ONES, ZERO
from engine.core.ledger_state import LedgerState
from engine.storage.journal.journal import Journal
from engine.storage.journal.row_reader import RowBuffers
from engine.storage.views.index import run as run_format
from engine.storage.views.index.entry_loops import (
    CANDIDATE_WORDS,
    IS_SERVED,
    LIST,
    MOVEMENTS,
    POSITION,
    QUERY_WORDS,
    SEARCH_ENTRIES,
    TIME,
    I64Array,
    U64Array,
    collect_from_run,
    collect_from_tail,
    count_wanted,
    fill_queries,
    order_candidates,
)
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_store import CACHED_RUNS_MAX, ViewRunReader
from engine.storage.views.index.search_index import ACCOUNT_SALT
from engine.storage.views.queries.entry_ranges import SortKey
from engine.storage.views.queries.query_types import ViewsProgress, ViewsSnapshot
from engine.storage.views.queries.transfer_search import (
    TransferSearchQuery,
    iterate_segments,
    list_open_reservations,
    match_rows,
)

Mask = npt.NDArray[np.bool_]
PageSlices: TypeAlias = dict[int, tuple[slice, SortKey | None]]
"""The rows of each query's page by the query's index, and the sort key after which any further page starts."""

FIRST_DEPTH_MAX: Final = 64
"""The depth at which a long page is tried first, because most accounts have fewer entries than a page holds."""
DEPTH_MAX: Final = 256
WALKED_LINKS_MAX: Final = 1 << 12
"""Maximum number of the tail's links that are followed for one list."""
UNCLIPPED_ENTRIES_MAX: Final = 128
"""The longest list without booking times whose rows are all read to find where a time range starts or ends."""
_NO_CANDIDATES: Final = np.empty((0, CANDIDATE_WORDS), np.uint64)


class RowSource(Enum):
    """Selects which of an account's journal rows are listed."""

    TRANSFERS = auto()
    MOVEMENTS = auto()
    WITHOUT_MOVEMENTS = auto()
    OPEN_RESERVATIONS = auto()
    """These come from one scan of the reservation table. Reservations that open or end meanwhile may be included."""


class AccountRanges(NamedTuple):
    """The accounts of n queries, and the part of each account's history to read."""

    ids: Words
    rows: I64Array
    """Each account's row in the account table."""
    bounds: Words
    """The booking time and position at which each range starts, and those before which it ends. Shape (n, 4)."""


class AccountRows(NamedTuple):
    """The first m journal rows in the ranges of n queries, ordered by query and then as on a page."""

    items: I64Array
    """The index of each row's query. Shape (m,)."""
    rows: Words
    """The rows as stored, except that the timestamps are booking times. Shape (m, 16)."""
    positions: U64Array
    is_complete: Mask
    """Whether each query's range has no further row. An abandoned query is incomplete and has no rows. Shape (n,)."""
    covered: ViewsProgress
    stored: RowBuffers
    """All candidates as the journal stores them. They have their details unless the source is `MOVEMENTS`."""
    stored_indexes: I64Array
    """The index of each row in `stored`. Shape (m,)."""

    def copy_stored(self, part: slice) -> RowBuffers:
        """Return a copy of some rows with their details, so that a lookup need not read the journal again."""
        indexes = self.stored_indexes[part]
        return RowBuffers._make([column.take(indexes, 0) for column in self.stored])

    def select(self, is_kept: Mask) -> "AccountRows":
        """Return the rows that a mask keeps."""
        columns = self.items[is_kept], self.rows.compress(is_kept, axis=0), self.positions[is_kept]
        return AccountRows(*columns, self.is_complete, self.covered, self.stored, self.stored_indexes[is_kept])

    def filter(self, query: TransferSearchQuery, account_ids: Words) -> "AccountRows":
        """Return the rows that match a filter without a reference or metadata, given each query's account."""
        matches = match_rows(self.rows, query, account_ids.take(self.items, axis=0))
        return self.select(matches) if 0 in matches.tobytes() else self

    def mask_debits(self, account_ids: Words) -> Mask:
        """Return which movements debit their query's account."""
        names_debit = (self.rows[:, DEBIT : DEBIT + 2] == account_ids[self.items]).all(axis=1)
        is_debit: Mask = names_debit != (extract_kinds(self.rows[:, LAST_WORD]) == Kind.REVERSE.value)
        return is_debit

    def cut_pages(self, limits: Sequence[int]) -> tuple[PageSlices, "AccountRows"]:
        """Return the queries' pages, and the rows of all those pages.

        A query has no page if the rows neither exceed its limit nor complete its range.
        """
        pages: PageSlices = {}
        items, dropped, end, kept_count = self.items.data, [], 0, 0
        for item, (limit, is_complete) in enumerate(zip(limits, self.is_complete.tolist(), strict=True)):
            start, end, length = end, bisect_right(items, item, end), 0
            if end - start > limit:
                length, last = limit, start + limit - 1
                cursor = self.rows.item(last, TIMESTAMP), self.positions.item(last)
                pages[item] = slice(kept_count, kept_count + length), cursor
            elif is_complete:
                length = end - start
                pages[item] = slice(kept_count, kept_count + length), None
            dropped += [*range(start + length, end)]
            kept_count += length
        if not dropped:
            return pages, self
        is_kept = np.ones(end, np.bool_)
        is_kept[dropped] = False
        return pages, self.select(is_kept)


def have_plain_history(ledger_state: LedgerState, ids: Words) -> Mask:
    """Return which accounts belong to callers, and have no entries that resharding has left to another group."""
    is_plain: Mask = ids[:, 0] != ALL_ONES
    if (reshard_history := ledger_state.reshard_view) is not None:
        is_plain &= reshard_history.first_reported_positions(ids) == 0
    return is_plain


class AccountPageReader:
    """Reads the first rows of many accounts' ranges from one snapshot of the views, on any thread."""

    def __init__(
        self, snapshot: ViewsSnapshot, reader: ViewRunReader, journal: Journal, ledger_state: LedgerState
    ) -> None:
        """Read from `snapshot`. The LMDB read transaction of `reader` must stay open."""
        self._snapshot, self._reader, self._journal, self._ledger_state = snapshot, reader, journal, ledger_state

    def read(self, ranges: AccountRanges, depth: int, source: RowSource, *, newest_first: bool) -> AccountRows:
        """Return at least the first `depth` rows of each range that has so many, unless its query is abandoned."""
        queries, flip = np.empty((len(ranges.rows), QUERY_WORDS), np.uint64), ALL_ONES if newest_first else ZERO
        is_served, seed = (
            have_plain_history(self._ledger_state, ranges.ids),
            np.uint64(self._ledger_state.hash_seed ^ ACCOUNT_SALT),
        )
        if self._snapshot.runs.unindexed:
            is_served[:] = False
        first_ns, last_ns = fill_queries(*ranges, is_served, seed, queries)
        if source is RowSource.WITHOUT_MOVEMENTS:
            queries[:, MOVEMENTS] = LOW_32_MASK  # No account has this row.
        if source is RowSource.OPEN_RESERVATIONS:
            candidates = self._collect_reservations(queries, flip)
        else:
            candidates = self._collect(queries, int(first_ns), int(last_ns), depth, flip, source)
        positions, is_complete = candidates[:, POSITION] ^ flip, np.empty(len(queries), np.bool_)
        stored = self._journal.read(positions, with_details=source is not RowSource.MOVEMENTS)
        rows, (scratch, order, items) = stored.rows.copy(), np.empty((3, len(queries) + len(positions)), np.int64)
        count = order_candidates(queries, candidates, rows, flip, depth, scratch, order, items, is_complete)
        order = order[:count]
        columns = items[:count], rows.take(order, 0), positions.take(order)
        return AccountRows(*columns, is_complete, self._snapshot.covered, stored, order)

    def _collect_reservations(self, queries: Words, flip: np.uint64) -> Words:
        """Do the work of `_collect` for all open reservations of the accounts."""
        accounts = queries[:, MOVEMENTS]
        table = list_open_reservations(self._ledger_state, accounts, self._snapshot.covered.position)
        sides = table[:, reservations.ROWS]
        is_on_account = (sides & LOW_32_MASK == accounts[:, None]) | (sides >> SHIFT_32 == accounts[:, None])
        queries[is_on_account.sum(axis=1) > UNCLIPPED_ENTRIES_MAX, IS_SERVED] = False
        items, indexes = (is_on_account & (queries[:, IS_SERVED, None] != 0)).nonzero()
        candidates = np.zeros((len(items), CANDIDATE_WORDS), np.uint64)
        candidates[:, TIME], candidates[:, LIST] = table[indexes, reservations.RESERVED_AT] ^ flip, 2 * items
        candidates[:, POSITION] = table[indexes, reservations.POSITION] ^ flip
        return candidates

    def _collect(
        self, queries: Words, from_ns: int, until_ns: int, depth: int, flip: np.uint64, source: RowSource
    ) -> Words:
        """Return the candidates of all queries, whose ranges lie between `from_ns` and `until_ns`."""
        candidates, wanted_counts = _NO_CANDIDATES, np.empty((len(queries), 2), np.int64)
        segments = iterate_segments(self._snapshot, from_ns, until_ns, newest_first=bool(flip))
        for segment_count, (run, first_ns, last_ns) in enumerate(segments):
            times = np.uint64(first_ns), np.uint64(last_ns)
            if is_exhausted := segment_count >= CACHED_RUNS_MAX:  # Treat all remaining segments as one.
                times = (ZERO, times[1]) if flip else (times[0], ALL_ONES)
            if not count_wanted(
                queries, candidates, flip, *times, depth, source is not RowSource.MOVEMENTS, wanted_counts
            ):
                break
            if is_exhausted or (run is not None and run.first_position < self._journal.hot_start.position):
                queries[wanted_counts[:, MOVEMENTS] > 0, IS_SERVED] = False
            elif len(added := self._collect_segment(run, queries, wanted_counts, depth, flip)):
                candidates = np.concatenate((candidates, added)) if len(candidates) else added
        return candidates

    def _collect_segment(
        self, run: ViewRunInfo | None, queries: Words, wanted_counts: I64Array, depth: int, flip: np.uint64
    ) -> Words:
        capacity = len(queries) * (2 * depth + (0 if run is None else UNCLIPPED_ENTRIES_MAX))
        candidates, snapshot, count = np.empty((capacity, CANDIDATE_WORDS), np.uint64), self._snapshot, 0
        if run is not None:
            first_position, first_ns, last_ns = map(
                np.uint64, (run.first_position, run.first_booked_ns, run.last_booked_ns)
            )
            count = collect_from_run(
                queries,
                wanted_counts,
                flip,
                first_position,
                first_ns,
                last_ns,
                *self._reader.read_lists(run),
                run_format.COMPUTED_ENTRIES_MAX,
                UNCLIPPED_ENTRIES_MAX,
                candidates,
            )
            return candidates[:count]
        for kind, entries, offsets in (
            (MOVEMENTS, snapshot.by_account, snapshot.tail.offsets),
            (SEARCH_ENTRIES, snapshot.by_term, snapshot.search_entries.words.view("<u4")[::2]),
        ):
            count += collect_from_tail(
                queries,
                wanted_counts,
                flip,
                np.uint64(snapshot.tail_position),
                kind,
                *entries.find_heads(queries[:, kind]),
                offsets,
                entries.times,
                WALKED_LINKS_MAX,
                candidates[count:],
            )
        return candidates[:count]
