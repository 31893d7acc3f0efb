"""Finds short pages of many accounts' transfers at once, with compiled steps around one journal read.

An account has two lists in the tail and in each run: its movements, and its search entries, which are the transfers
that moved nothing. A search at *depth* d works as follows:

1. Take up to d entries from both lists in each segment, starting with the segment that comes first on the page.
2. Stop for an account after d entries of either list are known to precede all remaining segments.
3. Read the candidates' rows, because a run stores no booking times for an account whose entries are in journal order.
4. Sort the candidates, and cut them off after the d-th entry of either list. No entry is missing before that cut.
5. Fill each page with the candidates before the cut that pass the filter (`match_rows`).

The work per account is bounded, because a batch may run on the event loop. An account that needs more work, or needs
cold history, is *abandoned*. A slow read then uses `TransferSearcher` or `StatementReader`.
"""

from enum import Enum, auto
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.conditions import mask_conditions
from engine.core.formats.records import DEBIT, LAST_WORD, TIMESTAMP, Kind, Words, extract_kinds
from engine.core.formats.words import LOW_32_MASK, SHIFT_32, Mask
from engine.core.kernel import reservations
from engine.core.kernel.u128 import ALL_ONES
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
    TIME,
    I64Array,
    U64Array,
)
from engine.storage.views.index.run_store import CACHED_RUNS_MAX, ViewRunReader
from engine.storage.views.index.search_index import ACCOUNT_SALT
from engine.storage.views.queries import page_loops
from engine.storage.views.queries.entry_ranges import SortKey
from engine.storage.views.queries.query_types import TIME_MAX, ViewsProgress, ViewsSnapshot
from engine.storage.views.queries.transfer_search import (
    TransferSearchQuery,
    iterate_segments,
    list_open_reservations,
    match_rows,
)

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
_fill_queries: Final = skip_type_checks(page_loops.fill_queries)
_search_tail: Final = skip_type_checks(page_loops.search_tail)
_search_run: Final = skip_type_checks(page_loops.search_run)
_list_candidates: Final = skip_type_checks(page_loops.list_candidates)
_cut_pages: Final = skip_type_checks(page_loops.cut_pages)


class RowSource(Enum):
    """Selects which of an account's journal rows are listed."""

    TRANSFERS = auto()
    MOVEMENTS = auto()
    WITHOUT_MOVEMENTS = auto()
    OPEN_RESERVATIONS = auto()
    """These come from one scan of the reservation table. Reservations that open or end meanwhile may be included."""


class AccountRanges(NamedTuple):
    """The accounts of n queries, and the part of each account's history to read. The arrays must be contiguous."""

    ids: Words
    rows: I64Array
    """Each account's row in the account table."""
    bounds: Words
    """Six words per query: the booking time and position at which its range starts, those before which the range ends,
    the most rows on its page, and the journal position from which rows are left out.
    """


class AccountPages(NamedTuple):
    """The m journal rows on the pages of n queries, one page after another."""

    pages: PageSlices
    """A query has no page if it was abandoned, or if its candidates neither exceed its limit nor complete its range."""
    items: I64Array
    """The index of each row's query. Shape (m,)."""
    rows: Words
    """The rows as stored, except that the timestamps are booking times. Shape (m, 16)."""
    positions: U64Array
    covered: ViewsProgress
    stored: RowBuffers
    """All candidates as the journal stores them. They have their details unless the source is `MOVEMENTS`."""
    stored_indexes: I64Array
    """The index of each row in `stored`. Shape (m,)."""

    def mask_debits(self, account_ids: Words) -> Mask:
        """Return which movements debit their query's account."""
        names_debit = (self.rows[:, DEBIT : DEBIT + 2] == account_ids[self.items]).all(axis=1)
        is_debit: Mask = names_debit != (extract_kinds(self.rows[:, LAST_WORD]) == Kind.REVERSE.value)
        return is_debit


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

    def read(
        self,
        ranges: AccountRanges,
        depth: int,
        source: RowSource,
        criteria: TransferSearchQuery | None = None,
        *,
        newest_first: bool,
    ) -> AccountPages:
        """Return the pages that lie within the first `depth` entries of their ranges.

        `criteria` is a filter without a reference or metadata, and applies to each query's own account.
        """
        (ids, _, bounds), ledger_state, flip = ranges, self._ledger_state, TIME_MAX if newest_first else 0
        queries = np.empty((len(ids), QUERY_WORDS), np.uint64)
        first_ns, last_ns = _fill_queries(*ranges, np.uint64(ledger_state.hash_seed ^ ACCOUNT_SALT), queries)
        if ledger_state.reshard_view is not None:
            queries[:, IS_SERVED] = have_plain_history(ledger_state, ids)
        if source is RowSource.WITHOUT_MOVEMENTS:
            queries[:, MOVEMENTS] = LOW_32_MASK  # No account has this row.
        if source is RowSource.OPEN_RESERVATIONS:
            count = len(candidates := self._collect_reservations(queries, flip))
        else:
            candidates, count = self._collect(queries, first_ns, last_ns, depth, flip, source)
        positions, accounts = np.empty(count, np.uint64), np.empty((count, 2), np.uint64)
        _list_candidates(ids, candidates, flip, positions, accounts)
        stored = self._journal.read(positions, with_details=source is not RowSource.MOVEMENTS)
        matches = (
            ~mask_conditions(stored.rows[:, LAST_WORD])
            if criteria is None
            else match_rows(stored.rows, criteria, accounts)
        )
        scratch, ends = np.empty(len(ids) + count, np.int64), np.empty((len(ids), 2), np.int64)
        items, rows, indexes = np.empty(count, np.int64), np.empty_like(stored.rows), np.empty(count, np.int64)
        output = items, rows, positions, indexes, ends
        count = _cut_pages(queries, bounds, flip, depth, candidates, stored.rows, matches, scratch, *output)
        pages: PageSlices = {}
        start = 0
        for item, (end, state) in enumerate(ends.tolist()):
            if state == page_loops.HAS_NEXT_PAGE:
                pages[item] = slice(start, end), (rows.item(end - 1, TIMESTAMP), positions.item(end - 1))
            elif state == page_loops.LAST_PAGE:
                pages[item] = slice(start, end), None
            start = end
        covered = self._snapshot.covered
        return AccountPages(pages, items[:count], rows[:count], positions[:count], covered, stored, indexes[:count])

    def _collect_reservations(self, queries: Words, flip: int) -> Words:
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
        self, queries: Words, from_ns: int, until_ns: int, depth: int, flip: int, source: RowSource
    ) -> tuple[Words, int]:
        """Return the candidates of all queries, whose ranges lie between `from_ns` and `until_ns`, and their number."""
        search = queries, np.empty((len(queries), 2), np.int64), flip, depth, source is not RowSource.MOVEMENTS
        snapshot, candidates, count = self._snapshot, _NO_CANDIDATES, 0
        segments = iterate_segments(snapshot, from_ns, until_ns, newest_first=bool(flip))
        for segment_count, segment in enumerate(segments):
            run, first_ns, last_ns = segment
            if is_exhausted := segment_count >= CACHED_RUNS_MAX:  # Treat all remaining segments as one.
                first_ns, last_ns = (0, last_ns) if flip else (first_ns, TIME_MAX)
            if is_exhausted or (run is not None and run.first_position < self._journal.hot_start.position):
                if not page_loops.abandon_in_segment(*search, candidates, count, first_ns, last_ns):
                    break
                continue
            room = len(queries) * (2 * depth + (0 if run is None else UNCLIPPED_ENTRIES_MAX))
            if count + room > len(candidates):
                earlier, candidates = candidates, np.empty((2 * count + room, CANDIDATE_WORDS), np.uint64)
                if count:
                    candidates[:count] = earlier[:count]
            if run is None:
                new_count = self._search_tail(*search, candidates, count, first_ns, last_ns)
            else:
                arguments: tuple[Any, ...] = (
                    *(*search, candidates, count, first_ns, last_ns),
                    *(run.first_position, run.first_booked_ns, run.last_booked_ns, *self._reader.read_lists(run)),
                    *(run_format.COMPUTED_ENTRIES_MAX, UNCLIPPED_ENTRIES_MAX),
                )
                new_count = _search_run(*arguments)
            if new_count == page_loops.FINISHED:
                break
            count = new_count
        return candidates, count

    def _search_tail(self, *arguments: Any) -> int:
        """Call `page_loops.search_tail`, given its arguments up to the segment's times."""
        snapshot = self._snapshot
        (movements, terms), tail, (words, times) = snapshot.links, snapshot.tail, snapshot.search_entries
        if snapshot.unlinked_count:
            snapshot.by_account.link()
            snapshot.by_term.link()
        with movements.lock, terms.lock:
            arguments += (snapshot.tail_position, movements.heads, movements.links, tail.offsets, tail.booked_ns)
            arguments += (terms.heads, terms.links, words, times, WALKED_LINKS_MAX)
            return _search_tail(*arguments)
