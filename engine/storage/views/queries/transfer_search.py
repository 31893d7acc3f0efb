"""Searches transfers by account, reference or metadata, ordered by booking time and then by journal position.

Each segment of the index, on disk or in memory, lists its transfers in that order. The other filters are applied to the
journal rows, and a page reads a bounded number of rows. A page may therefore be short and still return a cursor.
Transfers that are booked between two requests sort after all earlier ones, so they do not shift the pages.

A search by reference also returns the dependent transfers that may inherit it
(`engine.storage.views.queries.dependents`).

Each pair of a metadata filter has its own list in the index. The lists are intersected before any row is read, so a
common pair is cheap in combination with a rare pair or an account.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import (
    AMOUNT,
    DEPENDENT_KINDS,
    ID,
    LAST_WORD,
    LEDGER,
    OPEN,
    RECORD_WORDS,
    REFERENCE,
    TIMESTAMP,
    Kind,
    Words,
    extract_codes,
    extract_kinds,
)
from engine.core.formats.records import FOLLOWED as FOLLOWED_ID
from engine.core.formats.texts import extract_encoded_pairs
from engine.core.formats.words import LOW_32_MASK, LOW_64_BITS
from engine.core.kernel.arrays import RESERVATION_HIGH_WATER
from engine.core.kernel.reservations import POSITION, RESERVED_AT, ROWS
from engine.core.kernel.u128 import ONE
from engine.core.ledger_state import LedgerState
from engine.core.routing.id_tables import hash_ids
from engine.core.scheme_options import extract_named_flags
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.journal.texts import StoredTexts, restore_references
from engine.storage.read_ahead import preload_if_small
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.run import RunSection
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_store import ViewRunReader
from engine.storage.views.index.search_index import (
    ACCOUNT_REFERENCE_SALT,
    ACCOUNT_SALT,
    HASH_MASK,
    ORIGINAL_SALT,
    REFERENCE_SALT,
    find_term_slice,
    hash_search_term,
)
from engine.storage.views.queries.dependents import NO_DEPENDENTS, DependentFinder, Dependents
from engine.storage.views.queries.entry_ranges import EntryRangeReader, SortKey
from engine.storage.views.queries.query_types import TIME_MAX, StatementBasis, ViewsProgress, ViewsSnapshot
from engine.storage.views.queries.row_filter import EITHER, match_common_filters

EXAMINED_ROWS_MAX: Final = 8192
"""Approximate limit on the journal rows examined for one page."""
INDEX_ENTRIES_PER_EXAMINED_ROW: Final = 256
"""Number of index entries whose scan counts as much toward that limit as reading one journal row."""
AMOUNT_MAX: Final = (1 << 128) - 1
TRANSFER_KINDS: Final = frozenset((Kind.POST, Kind.RESERVE, *DEPENDENT_KINDS))

_RowSelector: TypeAlias = Callable[[Words, U64Array], npt.NDArray[np.bool_]]
"""A function that selects among journal rows, shape (n, 16), given the rows and their positions."""

_NO_ROWS: Final = np.empty((0, RECORD_WORDS), np.uint64)


class TransferSearchQuery(NamedTuple):
    """The filter of a transfer search. An empty set matches everything."""

    account: bytes | None = None
    reference: bytes | None = None
    """The caller-supplied transfer reference to search for.

    Each group then returns only the transfers that it decided, so that a search of all groups returns each transfer
    once.
    """
    ledger: int = 0
    """The ledger to match, or 0 for any ledger."""
    debited: bool | None = None
    """True for debits of the account, False for credits, None for both.

    A REVERSE debits the account that its original credited.
    """
    kinds: frozenset[int] = TRANSFER_KINDS
    codes: frozenset[int] = frozenset()
    from_ns: int = 0
    to_ns: int = TIME_MAX
    """The exclusive upper bound on the booking time."""
    amount_min: int = 0
    amount_max: int = AMOUNT_MAX
    """The largest transfer amount that the search matches.

    Every RELEASE passes the amount filter, because its row has no amount. The caller filters it after reading the
    reservation.
    """
    with_refusals: bool = False
    only_open_reservations: bool = False
    """If true, match only the account's open reservations. Some may end during the search."""
    substituted_groups: frozenset[int] = frozenset()
    """Other groups on whose behalf this group also answers a search by reference.

    If any are listed, the search also returns transfers that other groups decided, and the caller selects those of the
    listed groups.
    """

    reference_forms: tuple[bytes, ...] = ()
    """Other 16-byte values that the search treats as equivalent to the transfer reference `reference`."""
    with_dependents: bool = False
    """Whether a search by reference also returns dependent transfers that have no reference and may inherit this one.

    The caller must check their originals.
    """
    metadata: frozenset[bytes] = frozenset()
    """The pairs, each as `key=value` in UTF-8, that a transfer's own metadata must contain.

    Without an account, each group returns only the transfers that it decided, as in a search by reference.
    """
    visible_ledgers: frozenset[int] = frozenset()
    """The ledgers that the caller may read, or empty for all."""
    only_refusals: bool = False
    """If true, match only refused transfers. It requires `with_refusals`."""
    annotations: frozenset[bytes] = frozenset()
    """The pairs that a transfer's current annotations must contain. They have their own index (`annotation_search`)."""
    flags: int = 0
    """The flag bits of which a transfer must have at least one, or 0 for any transfer."""
    caller: str = ""
    """The caller whose transfers to match. Rows do not hold their callers, so `match_rows` ignores this filter."""

    @property
    def is_audit(self) -> bool:
        """Whether the search is by flag or caller, so that its results name their callers."""
        return bool(self.flags or self.caller)

    @property
    def references(self) -> tuple[bytes, ...]:
        """All 16-byte values that match the reference filter, or none if there is no such filter."""
        return () if self.reference is None else (self.reference, *self.reference_forms)

    @property
    def is_by_reference(self) -> bool:
        """Whether the search finds transfers through the index of references rather than through an account's
        entries.
        """
        return self.reference is not None and not self.only_open_reservations


class SearchPageRequest(NamedTuple):
    """Selects one page of search results by direction, size and cursor."""

    newest_first: bool
    limit: int
    cursor: SortKey | None = None
    """The sort key at which the previous page ended, or None for the first page."""

    def clip(self, from_ns: int, to_ns: int) -> tuple[SortKey, SortKey]:
        """Return the inclusive start and exclusive end of the part of a time range that lies beyond the cursor."""
        start_key, end_key = (from_ns, -1), (to_ns, -1)
        if self.cursor is None:
            return start_key, end_key
        if self.newest_first:
            return start_key, min(end_key, self.cursor)
        return max(start_key, (self.cursor[0], self.cursor[1] + 1)), end_key


class TransferSearchPage(NamedTuple):
    """One page of n transfers from a search, in the requested order."""

    rows: Words
    """The journal row with the final outcome in this group of each of the `n` transfers. Shape (n, 16).

    Timestamps are booking times, and references are the values that the callers sent.
    """
    positions: U64Array
    """The journal position of each of the page's `n` transfers. Shape (n,)."""
    next_cursor: SortKey | None
    """The cursor for the next page, or None if this is the last page."""
    covered: ViewsProgress
    may_miss_undecided: bool = False
    """Whether the page may be missing a dependent transfer that this group has prepared and another group decides."""


class _CandidateList(NamedTuple):
    """Transfers from one index segment that may match a search, sorted by booking time and then journal position."""

    positions: U64Array
    times: U64Array | None
    """The booking times of the candidate transfers, or None if they equal the timestamps of their journal rows."""

    def sublist(self, first: int, end: int) -> _CandidateList:
        """Return the candidates from index `first` up to `end`."""
        return _CandidateList(self.positions[first:end], None if self.times is None else self.times[first:end])

    def clip(self, start: SortKey, end: SortKey) -> _CandidateList:
        """Return the candidates that sort from `start` up to but excluding `end`. The list must have times."""
        if self.times is None or not len(self.times):
            return self
        bounds = []
        for time_ns, position in (start, end):
            first, last = (int(self.times.searchsorted(np.uint64(time_ns), side)) for side in ("left", "right"))
            bounds.append(first + int(self.positions[first:last].searchsorted(np.uint64(max(0, position)))))
        return self.sublist(*bounds)

    def intersect(self, other: _CandidateList) -> _CandidateList:
        """Return the candidates that are also in `other`."""
        is_shared = np.isin(self.positions, other.positions)
        return _CandidateList(self.positions[is_shared], None if self.times is None else self.times[is_shared])


_NO_CANDIDATES: Final = _CandidateList(np.empty(0, np.uint64), None)


class _Segment(NamedTuple):
    """One segment of the transfer index, with bounds on its booking times.

    It is a stored run, or the in-memory index of the newest rows if `run` is None.
    """

    run: ViewRunInfo | None
    first_ns: int
    """A lower bound on the booking times of the segment's transfers."""
    last_ns: int
    """An upper bound on the booking times of the segment's transfers."""


class TransferSearcher:
    """Searches transfers in one snapshot of the statement and search indexes. Create one per request, on any thread."""

    def __init__(
        self,
        snapshot: ViewsSnapshot,
        reader: ViewRunReader,
        journal: Journal,
        ledger_state: LedgerState,
        texts: StoredTexts,
    ) -> None:
        """Search in a snapshot of the statement and search indexes.

        The LMDB read transaction of `reader` must stay open. Only the account and reservation tables of the ledger
        state are read.
        """
        self._snapshot, self._reader, self._journal, self._ledger_state = snapshot, reader, journal, ledger_state
        self._texts = texts
        self._dependent_finder = DependentFinder(snapshot, reader, journal, ledger_state)
        self._ranges = EntryRangeReader(snapshot, reader, journal)

    def search_page(
        self, query: TransferSearchQuery, account_row: int, page_request: SearchPageRequest
    ) -> TransferSearchPage:
        """Return one page of the transfers that match `query`.

        `account_row` is used only if the search is by account.
        """
        start_key, end = page_request.clip(query.from_ns, query.to_ns)
        terms, salt = (query.references, REFERENCE_SALT) if query.is_by_reference else ((query.account,), ACCOUNT_SALT)
        term_hashes = dict.fromkeys(
            hash_search_term(term or NO_ID, salt, self._ledger_state.hash_seed) for term in terms
        )
        pair_terms = self._texts.find_pair_terms(sorted(query.metadata), self._ledger_state.hash_seed)
        if query.account is None and not query.is_by_reference:
            term_hashes = dict.fromkeys(pair_terms.pop(0))
        page = _PageCollector(
            self._journal, self._texts, query, page_request, end if page_request.newest_first else start_key
        )
        if query.only_open_reservations:
            account_rows = np.array([account_row], np.uint64)
            table = list_open_reservations(self._ledger_state, account_rows, self._snapshot.covered.position)
            order = np.lexsort((table[:, POSITION], table[:, RESERVED_AT]))
            reservations = _CandidateList(table[order, POSITION], table[order, RESERVED_AT])
            page.scan(reservations.clip(start_key, end), page_request.limit + 1)
            return page.build_page(self._snapshot.covered)
        dependents = self._walk_to_dependents(query, term_hashes)
        select_dependents = partial(self._select_dependents, query)
        if dependents.rows is not None and len(dependents.rows.positions):
            candidates = _CandidateList(*dependents.rows).clip(start_key, end)
            page.scan(candidates, page_request.limit + 1, select_dependents)
        is_by_account = query.account is not None and not query.is_by_reference
        only_reported_here = not (is_by_account or query.substituted_groups)
        for segment in iterate_segments(self._snapshot, start_key[0], end[0], newest_first=page_request.newest_first):
            if page.is_full_before(segment):
                break
            candidate_lists = [
                self._list_indexed(segment.run, term_hash, only_reported_here=only_reported_here).clip(start_key, end)
                for term_hash in term_hashes
            ]
            if is_by_account and not query.only_refusals:  # A refusal moves no money.
                candidate_lists.append(self._list_movements(segment, account_row, start_key, end))
            candidate_lists = self._narrow_by_pairs(candidate_lists, segment, pair_terms, page)
            if not candidate_lists and dependents.rows is not None:
                continue
            count = page_request.limit + 1 - page.count_before(segment)
            for candidates in candidate_lists:
                page.scan(candidates, count)
            if dependents.rows is None:
                rows, entry_count = self._dependent_finder.list_possible_dependents(segment.run, start_key[0], end[0])
                page.add_examined_rows(entry_count // INDEX_ENTRIES_PER_EXAMINED_ROW)
                page.scan(_CandidateList(*rows).clip(start_key, end), count, select_dependents)
        return page.build_page(self._snapshot.covered)._replace(may_miss_undecided=dependents.may_have_undecided)

    def _narrow_by_pairs(
        self, candidate_lists: list[_CandidateList], segment: _Segment, pair_terms: list[U64Array], page: _PageCollector
    ) -> list[_CandidateList]:
        """Keep the candidates that the index also lists under each pair of metadata, and drop the empty lists."""
        for terms in pair_terms:
            candidate_count = sum(len(candidates.positions) for candidates in candidate_lists)
            if not candidate_count:
                break
            positions = [self._list_indexed(segment.run, term).positions for term in terms]
            with_pair = _CandidateList(np.concatenate(positions), None)
            page.add_examined_rows((candidate_count + len(with_pair.positions)) // INDEX_ENTRIES_PER_EXAMINED_ROW)
            candidate_lists = [candidates.intersect(with_pair) for candidates in candidate_lists]
        return [candidates for candidates in candidate_lists if len(candidates.positions)]

    def _walk_to_dependents(self, query: TransferSearchQuery, term_hashes: Collection[np.uint64]) -> Dependents:
        """Return the dependent transfers that may inherit the query's reference, if the query can match any."""
        is_wanted = (
            query.with_dependents
            and query.is_by_reference
            and not DEPENDENT_KINDS.isdisjoint(query.kinds or TRANSFER_KINDS)
        )
        return self._dependent_finder.walk(term_hashes) if is_wanted else NO_DEPENDENTS

    def _select_dependents(self, query: TransferSearchQuery, rows: Words, positions: U64Array) -> npt.NDArray[np.bool_]:
        """Return which rows are dependent transfers that would match the query if they inherited its reference."""
        matches = match_rows(rows, query._replace(reference=None))
        matches[matches] = self._dependent_finder.select_reported(
            rows[matches], positions[matches], query.substituted_groups
        )
        return matches

    def find_accounts(
        self, references: Iterable[bytes], after_position: int, limit: int
    ) -> tuple[U64Array, int | None]:
        """Find up to `limit` accounts that were created with any of the `references`, oldest first.

        Returns the journal positions of their CREATE_ACCOUNT rows, and the cursor for the next page.
        """
        term_hashes = dict.fromkeys(
            hash_search_term(reference, ACCOUNT_REFERENCE_SALT, self._ledger_state.hash_seed)
            for reference in references
        )
        positions = self._find_first_positions(term_hashes, after_position, limit + 1)
        return positions[:limit], int(positions[limit - 1]) if len(positions) > limit else None

    def find_dependents(self, transfer_id: bytes, limit: int) -> tuple[Words, U64Array]:
        """Return up to `limit` commits, releases, reversals and expiries of a transfer, and their journal positions.

        The rows have shape (n, 16), and the positions are ascending.
        """
        term_hash = hash_search_term(transfer_id, ORIGINAL_SALT, self._ledger_state.hash_seed)
        positions = self._find_first_positions([term_hash], -1, limit)
        rows = self._journal.rows_at(positions)
        is_expiry = extract_kinds(rows[:, LAST_WORD]) == Kind.EXPIRE
        matches = np.flatnonzero(
            np.where(is_expiry, _field_equals(rows, ID, transfer_id), _field_equals(rows, FOLLOWED_ID, transfer_id))
        )
        return rows[matches], positions[matches]

    def find_indexed_rows(self, terms: Sequence[bytes], salt: int, to_ns: int, limit: int) -> Words | None:
        """Return the journal rows, shape (n, 16), that the search index lists under any of `terms` before `to_ns`.

        `to_ns` bounds the booking time. Hash collisions may add other rows. Returns None if there are more than
        `limit`.
        """
        if not terms:
            return _NO_ROWS
        hashes = hash_ids(np.frombuffer(b"".join(terms), np.uint64).reshape(-1, 2), self._ledger_state.hash_seed ^ salt)
        hashes, position_arrays, count = np.unique(hashes & HASH_MASK), list[U64Array](), 0
        for segment in iterate_segments(self._snapshot, 0, to_ns - 1, newest_first=False):
            positions, times = self._dependent_finder.find_rows(segment.run, hashes)
            position_arrays.append(positions[times < np.uint64(to_ns)])
            count += len(position_arrays[-1])
            if count > limit:
                return None
        return self._journal.rows_at(np.unique(np.concatenate(position_arrays))) if count else _NO_ROWS

    # Candidate lists.

    def _find_first_positions(self, term_hashes: Collection[np.uint64], after_position: int, limit: int) -> U64Array:
        """Return the lowest `limit` positions after `after_position` that the index lists under any of the terms."""
        positions = _NO_CANDIDATES.positions
        for run in chain(self._snapshot.runs, [None]):
            for term_hash in term_hashes:
                if len(listed := self._list_indexed(run, term_hash).positions):
                    positions = np.concatenate((positions, listed[listed.astype(np.int64) > after_position]))
            if len(positions) >= limit:
                break
        return np.sort(positions)[:limit]

    def _list_movements(self, segment: _Segment, account_row: int, start: SortKey, end: SortKey) -> _CandidateList:
        """Return the transfers in one segment of the index that posted money to or from an account."""
        first_position, entries, times = self._ranges.read(segment.run, account_row, StatementBasis.BOOKED, start, end)
        return _CandidateList((preload_if_small(entries) >> np.uint32(1)) + np.uint64(first_position), times)

    def _list_indexed(
        self, run: ViewRunInfo | None, term_hash: np.uint64, *, only_reported_here: bool = False
    ) -> _CandidateList:
        if run is None:
            first_position = self._snapshot.tail_position
            words, times = self._snapshot.search_entries.select(
                self._snapshot.find_search_entries(np.array([term_hash]))
            )
        else:
            sections, first_position = self._reader.sections(run), run.first_position
            words = sections[RunSection.MENTIONS]
            term_slice = find_term_slice(words, term_hash)
            if term_slice.start == term_slice.stop:
                return _NO_CANDIDATES
            words, times = words[term_slice], preload_if_small(sections[RunSection.MENTION_TIMES][term_slice])
        positions = ((words & LOW_32_MASK) >> ONE) + np.uint64(first_position)
        if only_reported_here:
            # Runs from the source group's snapshot mark the transfers that the source group reports.
            is_reported = (words & ONE != 0) & (positions >= np.uint64(self._ledger_state.first_own_position))
            positions, times = positions[is_reported], times[is_reported]
        return _CandidateList(positions, times)


class _PageCollector:
    """Collects matching transfers from several index segments until no further segment can change the page of
    results.
    """

    def __init__(
        self,
        journal: Journal,
        texts: StoredTexts,
        query: TransferSearchQuery,
        page_request: SearchPageRequest,
        begin: SortKey,
    ) -> None:
        self._journal, self._texts, self._begin = journal, texts, begin
        self._query, self._limit, self._newest_first = query, page_request.limit, page_request.newest_first
        self._rows = np.empty((0, RECORD_WORDS), np.uint64)
        self._positions = np.empty(0, np.uint64)
        self._examined_rows = 0
        self._scan_limit: SortKey | None = None
        """The (booking time, position) at which the search stopped early.

        Transfers beyond it belong to a later page.
        """

    def is_full_before(self, segment: _Segment) -> bool:
        """Return whether the page of results is finished, so that this index segment and all later ones can be
        skipped.
        """
        if not self._examined_rows:
            return False
        scan_limit, border = self._scan_limit, (segment.first_ns, -1)
        if self._newest_first:
            border = (segment.last_ns + 1, -1)
            has_advanced, is_past_limit = border < self._begin, scan_limit is not None and scan_limit >= border
        else:
            has_advanced, is_past_limit = border > self._begin, scan_limit is not None and scan_limit <= border
        if is_past_limit:
            return True
        # Stop only after passing the cursor, or paging would never advance.
        if self._examined_rows >= EXAMINED_ROWS_MAX and has_advanced:
            self._limit_scan(border)
            return True
        return len(self._rows) > self._limit and self.count_before(segment) > self._limit

    def count_before(self, segment: _Segment) -> int:
        """Return how many of the collected transfers sort before every transfer in an index segment."""
        times = self._rows[:, TIMESTAMP]
        return int((times > segment.last_ns if self._newest_first else times < segment.first_ns).sum())

    def add_examined_rows(self, count: int) -> None:
        """Count work that was done outside `scan` toward the page's limit on examined rows."""
        self._examined_rows += count

    def scan(self, candidates: _CandidateList, count: int, select: _RowSelector | None = None) -> None:
        """Read candidate transfers from the journal in search order, and collect those that match the filter.

        Stops after `count` matches, or at the limit on examined rows. If `select` is given, it replaces the filter.
        """
        examined_count, size, total = 0, count, len(candidates.positions)
        matched_count = 0
        while examined_count < min(total, EXAMINED_ROWS_MAX) and matched_count < count:
            size = min(size, total - examined_count)
            first = total - examined_count - size if self._newest_first else examined_count
            batch = candidates.sublist(first, first + size)
            stored_rows = self._texts.hide_redacted(self._journal.rows_at(batch.positions))
            if batch.times is not None:
                stored_rows[:, TIMESTAMP] = batch.times
            texts = (
                self._texts.open_row_values(stored_rows)
                if self._query.metadata
                else self._texts.read_row_values(stored_rows)
            )
            rows = restore_references(stored_rows, texts)
            matches = match_rows(rows, self._query) if select is None else select(rows, batch.positions)
            if self._query.metadata:
                matches &= match_metadata(texts, len(rows), self._query.metadata)
            selected_indexes = np.flatnonzero(matches)
            self._rows = np.concatenate((self._rows, rows[selected_indexes]))
            self._positions = np.concatenate((self._positions, batch.positions[selected_indexes]))
            examined_count += size
            matched_count += len(selected_indexes)
            self._examined_rows += size
            last_index = 0 if self._newest_first else -1
            if examined_count >= EXAMINED_ROWS_MAX and examined_count < total:
                self._limit_scan((int(rows[last_index, TIMESTAMP]), int(batch.positions[last_index])))
            size = min(4 * size, EXAMINED_ROWS_MAX)

    def build_page(self, views_progress: ViewsProgress) -> TransferSearchPage:
        """Sort the collected transfers, and return the page and its cursor."""
        order = np.lexsort((self._positions, self._rows[:, TIMESTAMP]))
        if self._newest_first:
            order = order[::-1]
        rows, positions = self._rows[order], self._positions[order]
        keys = list(zip(rows[:, TIMESTAMP].tolist(), positions.tolist(), strict=True))
        count, cursor = len(keys), self._scan_limit
        if cursor is not None:
            count = sum(self._is_within_scan(key) for key in keys)
        if count > self._limit:
            count, cursor = self._limit, keys[self._limit - 1]
        return TransferSearchPage(rows[:count], positions[:count], cursor, views_progress)

    def _limit_scan(self, key: SortKey) -> None:
        if self._scan_limit is None or self._is_within_scan(key):
            self._scan_limit = key

    def _is_within_scan(self, key: SortKey) -> bool:
        scan_limit = self._scan_limit or key
        return key >= scan_limit if self._newest_first else key <= scan_limit


RESERVATIONS_PER_LOCK: Final = 1 << 14
"""The number of rows of the reservation table that a scan examines while no kernel may run."""


def list_open_reservations(ledger_state: LedgerState, account_rows: U64Array, end_position: int) -> Words:
    """Return the table rows of the accounts' open reservations that were made before `end_position`.

    Any thread may call this. Reservations that open or end during the call may or may not be included.
    """
    is_wanted = np.zeros(int(account_rows.max()) + 2, np.bool_)
    is_wanted[account_rows] = True
    parts, layout = list[Words](), ledger_state.reservation_layout
    while True:
        # A kernel frees the row of a reservation that a chain ends, and opens it again if the chain then fails. A scan
        # in between would omit an open reservation (test_shared_tables.py).
        with ledger_state.kernel_lock:
            if layout != ledger_state.reservation_layout:
                parts, layout = [], ledger_state.reservation_layout
            first, row_count = len(parts) * RESERVATIONS_PER_LOCK, ledger_state.counter_words[RESERVATION_HIGH_WATER]
            rows = ledger_state.tables.reservations[first : min(first + RESERVATIONS_PER_LOCK, row_count)]
            is_side_wanted = is_wanted.take(rows[:, ROWS].copy().view(np.uint32), mode="clip")
            parts.append(rows[is_side_wanted[::2] | is_side_wanted[1::2]])
        if first + RESERVATIONS_PER_LOCK >= row_count:
            break
    table = np.concatenate(parts)
    reservations: Words = table[(table[:, OPEN] != 0) & (table[:, POSITION] < end_position)]
    return reservations


def iterate_segments(snapshot: ViewsSnapshot, from_ns: int, until_ns: int, *, newest_first: bool) -> Iterator[_Segment]:
    """Yield the segments that overlap an inclusive range of booking times, in the order of the search."""
    runs = snapshot.runs.select_sorted(
        lambda run: run.last_ns >= from_ns and _first_ns(run) <= until_ns,
        lambda run: -run.last_ns if newest_first else _first_ns(run),
    )
    tail = _Segment(None, snapshot.tail_first_ns, TIME_MAX) if snapshot.tail_first_ns <= until_ns else None
    if tail and newest_first:
        yield tail
        tail = None
    for run in runs:
        if tail and tail.first_ns < _first_ns(run):
            yield tail
            tail = None
        yield _Segment(run, _first_ns(run), run.last_ns)
    if tail:
        yield tail


def _first_ns(run: ViewRunInfo) -> int:
    """Return the earliest booking time of any transfer in a stored run of the statement and search indexes."""
    has_moves = run.last_booked_ns != 0
    return min(run.first_booked_ns, run.first_mentioned_ns) if has_moves else run.first_mentioned_ns


def match_rows(rows: Words, query: TransferSearchQuery, accounts: Words | None = None) -> npt.NDArray[np.bool_]:
    """Return which contiguous journal rows, shape (n, 16), match the filter. This also removes hash collisions.

    `accounts`, shape (n, 2), gives each row its own account to match, if the filter has none.
    """
    if accounts is None:
        accounts = np.frombuffer(bytearray(query.account or b""), np.uint64).reshape(-1, 2)
    refused = EITHER if query.with_refusals and not query.only_refusals else int(query.only_refusals)
    debited, matches = EITHER if query.debited is None else int(query.debited), np.empty(len(rows), np.bool_)
    match_common_filters(rows, _build_kind_table(query.kinds or TRANSFER_KINDS), refused, accounts, debited, matches)
    if query.ledger:
        matches &= rows[:, LEDGER] & LOW_32_MASK == query.ledger
    if query.visible_ledgers:
        matches &= np.isin(rows[:, LEDGER] & LOW_32_MASK, list(query.visible_ledgers))
    if query.codes:
        matches &= np.isin(extract_codes(rows[:, LAST_WORD]), list(query.codes))
    if query.flags:
        matches &= extract_named_flags(rows) & np.uint64(query.flags) != 0
    if query.reference is not None:
        matches &= field_matches_any(rows, REFERENCE, query.references)
    if (query.amount_min, query.amount_max) != (0, AMOUNT_MAX):
        is_within = ~_is_amount_below(rows, query.amount_min) & (_is_amount_below(rows, query.amount_max + 1))
        # The reader checks the amounts of these rows. A prepared reservation's row has only an upper bound.
        is_within |= (read_row_steps(rows) == Step.RESERVE) & query.only_open_reservations
        kinds = extract_kinds(rows[:, LAST_WORD])
        matches &= is_within | (kinds == Kind.RELEASE) | (kinds == Kind.ADJUST)
    return matches


def match_metadata(texts: Mapping[int, bytes], row_count: int, pairs: frozenset[bytes]) -> npt.NDArray[np.bool_]:
    """Return which rows have all `pairs` in their metadata, given the rows' encoded texts by row index."""
    matches = np.zeros(row_count, np.bool_)
    matches[[row for row, value in texts.items() if pairs.issubset(extract_encoded_pairs(value))]] = True
    return matches


@cache
def _build_kind_table(kinds: frozenset[int]) -> npt.NDArray[np.bool_]:
    """Return a Boolean table, shape (256,), that says whether each transfer kind is in `kinds`.

    It is cached, because few such sets exist.
    """
    return np.isin(np.arange(256), list(kinds))


def _field_equals(rows: Words, word: int, value: bytes) -> npt.NDArray[np.bool_]:
    low, high = np.frombuffer(value, np.uint64)
    is_equal: npt.NDArray[np.bool_] = (rows[:, word] == low) & (rows[:, word + 1] == high)
    return is_equal


def field_matches_any(rows: Words, word: int, values: Iterable[bytes]) -> npt.NDArray[np.bool_]:
    """Return which journal rows, shape (n, 16), have one of `values` in the 16-byte field that starts at column
    `word`.
    """
    matches = np.zeros(len(rows), np.bool_)
    for value in values:
        matches |= _field_equals(rows, word, value)
    return matches


def _is_amount_below(rows: Words, amount: int) -> npt.NDArray[np.bool_]:
    """Return which transfer rows have an amount below `amount`, which may be as large as 2^128."""
    if amount > AMOUNT_MAX:
        return np.ones(len(rows), np.bool_)
    low, high = np.uint64(amount & LOW_64_BITS), np.uint64(amount >> 64)
    is_below: npt.NDArray[np.bool_] = (rows[:, AMOUNT + 1] < high) | (
        (rows[:, AMOUNT + 1] == high) & (rows[:, AMOUNT] < low)
    )
    return is_below
