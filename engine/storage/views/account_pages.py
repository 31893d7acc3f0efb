"""Finds short pages of many accounts' transfers at once, with one compiled call per segment and one journal read.

An account has two lists in the tail and in each run: its movements, and its search entries, which are the transfers
that moved nothing. A search at *depth* d works as follows:

1. Take up to d entries from both lists in each segment, starting with the segment that comes first on the page.
2. Stop for an account after d entries of either list are known to precede all remaining segments.
3. Read the candidates' rows, because a run stores no booking times for an account whose entries are in journal order.
4. Sort the candidates, and cut them off after the d-th entry of either list. No entry is missing before that cut.

The work per account is bounded, because a batch may run on the event loop. An account that needs more work, or needs
cold history, is *abandoned*. The caller then reads it alone with `TransferSearcher` or `StatementReader`.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.id_tables import hash_ids
from engine.core.kernel.u128 import ALL_ONES, ZERO
from engine.core.ledger_state import LedgerState
from engine.core.records import TIMESTAMP, Words
from engine.storage.jit import SHIFT_32
from engine.storage.journal.journal import Journal
from engine.storage.views import run as run_format
from engine.storage.views.entry_loops import (
    ABANDONED,
    CANDIDATE_WORDS,
    END_NS,
    IS_BOUND,
    LIST,
    MOVEMENTS,
    POSITION,
    QUERY_WORDS,
    SEARCH_ENTRIES,
    START_NS,
    TIME,
    I64Array,
    U64Array,
    collect_from_run,
    collect_from_tail,
)
from engine.storage.views.query_types import ViewsSnapshot
from engine.storage.views.run_list import ViewRunInfo
from engine.storage.views.run_store import CACHED_RUNS_MAX, ViewRunReader
from engine.storage.views.search_index import ACCOUNT_SALT
from engine.storage.views.transfer_search import TransferSearchQuery, iterate_segments, match_rows

Mask = npt.NDArray[np.bool_]

DEPTH_MAX: Final = 256
WALKED_LINKS_MAX: Final = 1 << 12
"""Maximum number of the tail's links that are followed for one list."""
UNCLIPPED_ENTRIES_MAX: Final = 128
"""The longest list without booking times whose rows are all read to find where a time range starts or ends."""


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

    def filter(self, query: TransferSearchQuery, account_ids: Words) -> "AccountRows":
        """Return the rows that match a filter without a reference or metadata, given each query's account."""
        matches = match_rows(self.rows, query, account_ids[self.items])
        if matches.all():
            return self
        return AccountRows(self.items[matches], self.rows[matches], self.positions[matches], self.is_complete)

    def cut_pages(self, limits: Sequence[int]) -> list[tuple[slice, bool] | None]:
        """Return each query's page of up to `limit` rows and whether more rows follow, or None if that is not known."""
        starts = self.items.searchsorted(np.arange(len(limits) + 1)).tolist()
        return [
            (slice(start, min(end, start + limit)), end - start > limit) if is_complete or end - start > limit else None
            for start, end, limit, is_complete in zip(
                starts, starts[1:], limits, self.is_complete.tolist(), strict=False
            )
        ]


def have_plain_history(book: LedgerState, ids: Words) -> Mask:
    """Return which accounts belong to callers, and have no entries that resharding has left to another group."""
    is_plain: Mask = ids[:, 0] != ALL_ONES
    if (reshard_history := book.reshard_view) is not None:
        is_plain &= reshard_history.first_reported_positions(ids) == 0
    return is_plain


class AccountPageReader:
    """Reads the first rows of many accounts' ranges from one snapshot of the views, on any thread."""

    def __init__(self, snapshot: ViewsSnapshot, reader: ViewRunReader, journal: Journal, book: LedgerState) -> None:
        """Read from `snapshot`. The LMDB read transaction of `reader` must stay open."""
        self._snapshot, self._reader, self._journal, self._book = snapshot, reader, journal, book

    def read(self, ranges: AccountRanges, depth: int, *, newest_first: bool, only_movements: bool) -> AccountRows:
        """Return at least the first `depth` rows of each range that has so many, unless its query is abandoned."""
        queries, flip = np.empty((len(ranges.rows), QUERY_WORDS), np.uint64), ALL_ONES if newest_first else ZERO
        queries[:, MOVEMENTS], queries[:, START_NS:] = ranges.rows, ranges.bounds
        queries[:, SEARCH_ENTRIES] = hash_ids(ranges.ids, self._book.hash_seed ^ ACCOUNT_SALT) >> SHIFT_32
        is_served = have_plain_history(self._book, ranges.ids) & (not self._snapshot.runs.unindexed)
        candidates = self._collect(queries, is_served, depth, flip, only_movements=only_movements)
        items, kinds = np.divmod(candidates[:, LIST].astype(np.int64), 2)
        positions = candidates[:, POSITION] ^ flip
        rows = self._journal.rows_at(positions)
        times = rows[:, TIMESTAMP] = np.where(candidates[:, IS_BOUND], rows[:, TIMESTAMP], candidates[:, TIME] ^ flip)
        order = np.lexsort((candidates[:, POSITION], times ^ flip, items))
        if (candidates[:, TIME] == ALL_ONES).any():  # Some lists could not be clipped without their rows.
            bounds = ranges.bounds[items]
            is_inside = _precede(times, positions, bounds[:, 2:]) & ~_precede(times, positions, bounds[:, :2])
            order = order[is_inside[order]]
        items, kinds = items[order], kinds[order]
        firsts, search_counts = items.searchsorted(np.arange(len(queries)))[items], kinds.cumsum() - kinds
        search_ranks = search_counts - search_counts[firsts]
        is_before_cut = np.maximum(search_ranks, np.arange(len(items)) - firsts - search_ranks) < depth
        is_complete = is_served & (_count_by_list(2 * items + kinds, len(queries)).max(axis=1) < depth)
        order = order[is_before_cut]
        return AccountRows(items[is_before_cut], rows[order], positions[order], is_complete)

    def _collect(self, queries: Words, is_served: Mask, depth: int, flip: np.uint64, *, only_movements: bool) -> Words:
        """Return the candidates of all queries, and clear `is_served` for the queries that are abandoned."""
        candidates, start_ns, end_ns = np.empty((0, CANDIDATE_WORDS), np.uint64), *queries[:, [START_NS, END_NS]].T
        segments = iterate_segments(self._snapshot, int(start_ns.min()), int(end_ns.max()), newest_first=bool(flip))
        for segment_count, (run, first_ns, last_ns) in enumerate(segments):
            is_settled = candidates[:, TIME] < np.uint64(last_ns if flip else first_ns) ^ flip
            wanted_counts = depth - _count_by_list(candidates[:, LIST][is_settled].astype(np.int64), len(queries))
            is_open = (
                is_served & (wanted_counts.min(axis=1) > 0) & (start_ns <= last_ns if flip else end_ns >= first_ns)
            )
            if not is_open.any():
                break
            if segment_count >= CACHED_RUNS_MAX:
                is_served &= ~is_open
                break
            is_open &= end_ns >= first_ns if flip else start_ns <= last_ns
            if run is not None and run.first_position < self._journal.hot_start.position:
                is_served &= ~is_open
                continue
            wanted_counts *= is_open[:, None]
            if only_movements:
                wanted_counts[:, SEARCH_ENTRIES] = 0
            candidates = np.concatenate((candidates, self._collect_segment(run, queries, wanted_counts, flip)))
            is_served &= wanted_counts.min(axis=1) != ABANDONED
        return candidates if is_served.all() else candidates[is_served[candidates[:, LIST] // 2]]

    def _collect_segment(
        self, run: ViewRunInfo | None, queries: Words, wanted_counts: I64Array, flip: np.uint64
    ) -> Words:
        capacity = int(wanted_counts.sum()) + (0 if run is None else UNCLIPPED_ENTRIES_MAX * len(queries))
        candidates, snapshot, count = np.empty((capacity, CANDIDATE_WORDS), np.uint64), self._snapshot, 0
        if run is not None:
            extent = np.uint64(run.first_position), np.uint64(run.first_booked_ns), np.uint64(run.last_booked_ns)
            lists, limits = self._reader.read_lists(run), (run_format.COMPUTED_ENTRIES_MAX, UNCLIPPED_ENTRIES_MAX)
            return candidates[: collect_from_run(queries, wanted_counts, flip, *extent, *lists, *limits, candidates)]
        for kind, entries, offsets in (
            (MOVEMENTS, snapshot.by_account, snapshot.tail.offsets),
            (SEARCH_ENTRIES, snapshot.by_term, snapshot.search_entries.words.view("<u4")[::2]),
        ):
            count += collect_from_tail(
                *(queries, wanted_counts, flip, np.uint64(snapshot.tail_position), kind),
                *entries.find_heads(queries[:, kind]),
                *(offsets, entries.times, WALKED_LINKS_MAX, candidates[count:]),
            )
        return candidates[:count]


def _count_by_list(list_numbers: I64Array, query_count: int) -> I64Array:
    return np.bincount(list_numbers, minlength=2 * query_count).reshape(-1, 2)


def _precede(times: U64Array, positions: U64Array, keys: Words) -> Mask:
    precedes: Mask = (times < keys[:, 0]) | (times == keys[:, 0]) & (positions < keys[:, 1])
    return precedes
