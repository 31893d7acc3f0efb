"""Searches transfers by account or by reference, ordered by booking time and then by position.

Each run and the tail list their transfers in that order. The other filters are applied to the journal rows, and a page
reads a bounded number of rows. A page may therefore be short and still return a cursor. Transfers that are booked
between two requests sort after all earlier ones, so they do not shift the pages.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.id_tables import hashes_of
from engine.core.kernel.arrays import RESERVATION_HIGH
from engine.core.kernel.reservations import OPEN, POSITION, RESERVED_AT, ROWS
from engine.core.kernel.u128 import ONE
from engine.core.ledger_state import Book
from engine.core.record_objects import NO_ID
from engine.core.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    ID,
    LAST,
    LEDGER,
    RECORD_WORDS,
    REFERENCE,
    TIMESTAMP,
    Kind,
    Words,
    codes_of,
    kinds_of,
    outcomes_of,
)
from engine.core.records import FOLLOWED as FOLLOWED_ID
from engine.storage.jit import HALF, LAST_EFFECTIVE, SHIFT_32
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows, empty_rows
from engine.storage.journal.texts import StoredTexts
from engine.storage.read_ahead import fetched
from engine.storage.views.query_types import TIME_MAX, Covered, Seen
from engine.storage.views.run import BOOKED, JOURNAL, Section, U64Array, entries_of
from engine.storage.views.run_store import MENTIONS_VERSION, RunInfo, RunReader
from engine.storage.views.search_index import (
    ACCOUNT_REFERENCES,
    ACCOUNTS,
    FOLLOWED,
    REFERENCES,
    UPPER,
    hashed,
    ranges,
    stretch_of,
)

ROWS_MAX: Final = 8192
"""Approximate limit on the journal rows examined for one page."""
AMOUNT_MAX: Final = (1 << 128) - 1
TRANSFER_KINDS: Final = frozenset((Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE))

Key: TypeAlias = tuple[int, int]
"""The sort key of search results: (booking time, position)."""

_MASK_64: Final = (1 << 64) - 1
_MENTIONS: Final = Section.MENTIONS


class Wanted(NamedTuple):
    """The filter of a transfer search. An account or a reference is required, and an empty set matches everything."""

    account: bytes | None = None
    reference: bytes | None = None
    """The reference to match.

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
    """The largest amount to match.

    Every RELEASE passes the amount filter, because its row has no amount. The caller filters it after reading the
    reservation.
    """
    with_refusals: bool = False
    open_holds: bool = False
    """If true, match only the account's open reservations. Some may end during the search."""
    in_place_of: frozenset[int] = frozenset()
    """If any groups are listed, a search by reference also returns transfers that other groups decided.

    The caller selects those of the listed groups.
    """

    reference_forms: tuple[bytes, ...] = ()
    """Other references that are equivalent to `reference`."""

    @property
    def is_by_reference(self) -> bool:
        """Whether the search walks the reference's index entries rather than the account's entries."""
        return self.reference is not None and not self.open_holds


class Stretch(NamedTuple):
    """Selects one page of search results by direction, size and cursor."""

    newest_first: bool
    limit: int
    behind: Key | None = None
    """The sort key at which the previous page ended, or None for the first page."""


class Found(NamedTuple):
    """One page of n transfers from a search, in the requested order."""

    rows: Words
    """Shape (n, 16): the rows that ended the transfers in this group, with booking times and the callers' own
    references.
    """
    stored: StoredRows
    """The same rows as the journal stores them, except that the timestamps are booking times."""
    positions: U64Array
    """Shape (n,): the journal position of each row."""
    behind: Key | None
    """The cursor for the next page, or None if this is the last page."""
    covered: Covered


class _List(NamedTuple):
    """Candidate transfers from one run or from the tail, in ascending sort order."""

    positions: U64Array
    times: U64Array | None
    """The booking times, or None if they equal the rows' timestamps."""

    def part(self, first: int, end: int) -> "_List":
        """Return the candidates from index `first` up to `end`."""
        return _List(self.positions[first:end], None if self.times is None else self.times[first:end])


_NOTHING: Final = _List(np.empty(0, np.uint64), None)


class _Part(NamedTuple):
    """A run, or the tail if `run` is None, with the bounds of its booking times."""

    run: RunInfo | None
    first_ns: int
    """A lower bound on the booking times of the segment's transfers."""
    last_ns: int
    """An upper bound on the booking times of the segment's transfers."""


class Finding:
    """Searches transfers in one snapshot of the views. Create one per request, on any thread."""

    def __init__(self, seen: Seen, reader: RunReader, journal: Journal, book: Book, texts: StoredTexts) -> None:
        """Use a snapshot of the views.

        The read transaction of `reader` must stay open. Only the account and reservation tables of the ledger state are
        read.
        """
        self._seen, self._reader, self._journal, self._book = seen, reader, journal, book
        self._texts = texts
        self._behind: dict[int, int] = {}

    def page(self, wanted: Wanted, account_row: int, stretch: Stretch) -> Found:
        """Return one page of the transfers that match `query`.

        `account_row` is used unless the search is by reference.
        """
        first, end = (wanted.from_ns, -1), (wanted.to_ns, -1)
        if stretch.behind is not None and stretch.newest_first:
            end = min(end, stretch.behind)
        elif stretch.behind is not None:
            first = max(first, (stretch.behind[0], stretch.behind[1] + 1))
        terms, salt = [wanted.account], ACCOUNTS
        if wanted.is_by_reference:
            terms, salt = [wanted.reference, *wanted.reference_forms], REFERENCES
        term_hashes = dict.fromkeys(hashed(term or NO_ID, salt, self._book.hash_seed) for term in terms)
        page = _Page(self._journal, self._texts, wanted, stretch, end if stretch.newest_first else first)
        if wanted.open_holds:
            reservations = open_holds(self._book, account_row, self._seen.covered.position)
            page.take(
                reservations.part(self._cut(reservations, first), self._cut(reservations, end)), stretch.limit + 1
            )
            return page.found(self._seen.covered)
        for segment in self._parts(newest_first=stretch.newest_first):
            if segment.last_ns < first[0] or segment.first_ns > end[0]:
                continue
            if page.is_full_before(segment):
                break
            candidate_lists = [
                candidates
                for term_hash in term_hashes
                for candidates in self._lists(segment, wanted, account_row, term_hash)
            ]
            candidate_lists = [candidates for candidates in candidate_lists if len(candidates.positions)]
            if candidate_lists:
                count = stretch.limit + 1 - page.count_before(segment)
                for candidates in candidate_lists:
                    page.take(candidates.part(self._cut(candidates, first), self._cut(candidates, end)), count)
        return page.found(self._seen.covered)

    def accounts(self, references: Iterable[bytes], behind: int, limit: int) -> tuple[U64Array, int | None]:
        """Return the positions of up to `limit` CREATE_ACCOUNT rows with any of the references, oldest first, and the
        next cursor.
        """
        segments = self._parts(newest_first=False)
        term_hashes = dict.fromkeys(
            hashed(reference, ACCOUNT_REFERENCES, self._book.hash_seed) for reference in references
        )
        positions = np.concatenate(
            [self._mentioned(segment, term_hash).positions for segment in segments for term_hash in term_hashes]
        )
        positions = np.sort(positions[positions.astype(np.int64) > behind])
        return positions[:limit], int(positions[limit - 1]) if len(positions) > limit else None

    def followers(self, transfer: bytes, most: int) -> tuple[Words, U64Array]:
        """Return up to `limit` rows, shape (n, 16), that depend on a transfer or expire it, and their ascending
        positions.
        """
        term_hash = hashed(transfer, FOLLOWED, self._book.hash_seed)
        position_arrays = [self._mentioned(segment, term_hash).positions for segment in self._parts(newest_first=False)]
        positions = np.sort(np.concatenate(position_arrays))[:most]
        rows = self._journal.rows_at(positions)
        expired = kinds_of(rows[:, LAST]) == Kind.EXPIRE
        matches = np.flatnonzero(np.where(expired, _is(rows, ID, transfer), _is(rows, FOLLOWED_ID, transfer)))
        return rows[matches], positions[matches]

    def mentioning(self, names: Sequence[bytes], role: int, to_ns: int, most: int) -> Words | None:
        """Return the rows, shape (n, 16), that are indexed under any of `terms` and booked before `to_ns`.

        Hash collisions may add other rows. Returns None if there are more than `limit`.
        """
        if not names:
            return np.empty((0, RECORD_WORDS), np.uint64)
        hashes = hashes_of(np.frombuffer(b"".join(names), np.uint64).reshape(-1, 2), self._book.hash_seed ^ role)
        hashes, position_arrays, count = np.unique(hashes & UPPER), list[U64Array](), 0
        for segment in self._parts(newest_first=False):
            if segment.first_ns >= to_ns:
                break
            if segment.run is None:
                first, (words, times) = self._seen.tail_position, self._seen.mentions
                selected = np.flatnonzero(np.isin(words & UPPER, hashes))
            else:
                first, sections = segment.run.first_position, self._reader.sections(segment.run)
                words, times = sections[_MENTIONS], sections[Section.MENTION_TIMES]
                selected = ranges(np.searchsorted(words, hashes), np.searchsorted(words, hashes | HALF, "right"))
            selected = selected[times[selected] < np.uint64(to_ns)]
            position_arrays.append(((words[selected] & HALF) >> ONE) + np.uint64(first))
            count += len(selected)
            if count > most:
                return None
        return (
            self._journal.rows_at(np.unique(np.concatenate(position_arrays)))
            if count
            else self.mentioning([], role, 0, 0)
        )

    # Candidate lists.

    def _parts(self, *, newest_first: bool) -> list[_Part]:
        """Return the runs and the tail, in the order in which the search reaches them."""
        segments = [_Part(run, _first_ns(run), run.last_ns) for run in self._seen.runs]
        segments.append(_Part(None, self._seen.tail_first_ns, TIME_MAX))
        return sorted(segments, key=lambda segment: -segment.last_ns if newest_first else segment.first_ns)

    def _lists(self, part: _Part, wanted: Wanted, account_row: int, name: np.uint64) -> list[_List]:
        if wanted.is_by_reference:
            return [self._mentioned(part, name, told_here=not wanted.in_place_of)]
        return [self._moves(part, account_row), self._mentioned(part, name)]

    def _moves(self, part: _Part, account_row: int) -> _List:
        """Return the transfers in one segment that posted money to or from an account."""
        if part.run is None:
            tail = self._seen.tail
            indexes = np.flatnonzero((tail.debited == account_row) | (tail.credited == account_row))
            indexes = indexes[np.argsort(tail.booked_ns[indexes], kind="stable")]
            return _List(tail.offsets[indexes] + np.uint64(self._seen.tail_position), tail.booked_ns[indexes])
        sections = self._reader.sections(part.run)
        account_entries, times = entries_of(sections, account_row, BOOKED), None
        if len(account_entries.entries):
            times = account_entries.times
        else:
            account_entries = entries_of(sections, account_row, JOURNAL)
        return _List((fetched(account_entries.entries) >> np.uint32(1)) + np.uint64(part.run.first_position), times)

    def _mentioned(self, part: _Part, name: np.uint64, *, told_here: bool = False) -> _List:
        if part.run is None:
            first, (words, times) = self._seen.tail_position, self._seen.mentions.picked(name)
        else:
            sections, first = self._reader.sections(part.run), part.run.first_position
            words = sections[_MENTIONS]
            term_slice = stretch_of(words, name)
            if term_slice.start == term_slice.stop:
                return _NOTHING
            words, times = words[term_slice], fetched(sections[Section.MENTION_TIMES][term_slice])
        if told_here:
            selected = words & ONE != 0
            words, times = words[selected], times[selected]
        return _List(((words & HALF) >> ONE) + np.uint64(first), times)

    def _cut(self, one: _List, key: Key) -> int:
        """Return how many of the candidates sort before `key`."""
        time_ns, position = key
        if one.times is None:
            first = self._position_at(time_ns)
            if position > first:  # At most one row has exactly this time.
                first = min(position, self._position_at(time_ns + 1))
            return int(one.positions.searchsorted(np.uint64(first)))
        equal_start, equal_end = (
            int(np.searchsorted(one.times, np.uint64(time_ns), side)) for side in ("left", "right")
        )
        return equal_start + int(np.searchsorted(one.positions[equal_start:equal_end], np.uint64(max(0, position))))

    def _position_at(self, time_ns: int) -> int:
        """Return the position after all indexed rows whose timestamp is before `time_ns`."""
        if time_ns > self._seen.covered.timestamp_ns:
            return self._seen.covered.position
        if time_ns not in self._behind:
            self._behind[time_ns] = self._journal.position_behind(time_ns - 1) if time_ns else 0
        return self._behind[time_ns]


class _Page:
    """Collects matching transfers from several segments until the contents of one page are certain."""

    def __init__(self, journal: Journal, texts: StoredTexts, wanted: Wanted, stretch: Stretch, begin: Key) -> None:
        self._journal, self._texts, self._begin = journal, texts, begin
        self._wanted, self._limit, self._newest_first = wanted, stretch.limit, stretch.newest_first
        self._rows, self._stored = np.empty((0, RECORD_WORDS), np.uint64), empty_rows(0)
        self._positions = np.empty(0, np.uint64)
        self._looked = 0
        self._seen_to: Key | None = None
        """The key at which the scan stopped early. Transfers beyond it belong to a later page."""

    def is_full_before(self, part: _Part) -> bool:
        """Return whether the page is finished, so that this segment and all later ones can be skipped."""
        if not self._looked:
            return False
        scan_limit, border = self._seen_to, (part.first_ns, -1)
        if self._newest_first:
            border = (part.last_ns + 1, -1)
            has_advanced, is_past_limit = border < self._begin, scan_limit is not None and scan_limit >= border
        else:
            has_advanced, is_past_limit = border > self._begin, scan_limit is not None and scan_limit <= border
        if is_past_limit:
            return True
        # Stop only after passing the cursor, or paging would never advance.
        if self._looked >= ROWS_MAX and has_advanced:
            self._end_at(border)
            return True
        return len(self._rows) > self._limit and self.count_before(part) > self._limit

    def count_before(self, part: _Part) -> int:
        """Return how many of the collected transfers sort before every transfer of a segment."""
        times = self._rows[:, TIMESTAMP]
        return int((times > part.last_ns if self._newest_first else times < part.first_ns).sum())

    def take(self, one: _List, count: int) -> None:
        """Scan a candidate list in search order until `count` rows match, or until the limit on examined rows is
        reached.
        """
        examined, size, total = 0, count, len(one.positions)
        matched = 0
        while examined < total and matched < count:
            if examined >= ROWS_MAX:
                return
            size = min(size, total - examined)
            batch = (
                one.part(total - examined - size, total - examined)
                if self._newest_first
                else one.part(examined, examined + size)
            )
            stored = self._journal.stored_at(batch.positions)
            if batch.times is not None:
                stored.rows[:, TIMESTAMP] = batch.times
            rows = self._texts.as_found(stored.rows)
            selected = np.flatnonzero(_passes(rows, self._wanted))
            self._rows = np.concatenate((self._rows, rows[selected]))
            self._stored = self._stored.followed_by(stored.chosen(selected))
            self._positions = np.concatenate((self._positions, batch.positions[selected]))
            examined, matched, self._looked = examined + size, matched + len(selected), self._looked + size
            last_index = 0 if self._newest_first else -1
            if examined >= ROWS_MAX and examined < total:
                self._end_at((int(rows[last_index, TIMESTAMP]), int(batch.positions[last_index])))
            size = min(4 * size, ROWS_MAX)

    def found(self, covered: Covered) -> Found:
        """Sort the collected transfers, and return the page and its cursor."""
        order = np.lexsort((self._positions, self._rows[:, TIMESTAMP]))
        if self._newest_first:
            order = order[::-1]
        rows, positions = self._rows[order], self._positions[order]
        keys = list(zip(rows[:, TIMESTAMP].tolist(), positions.tolist(), strict=True))
        count, cursor = len(keys), self._seen_to
        if cursor is not None:
            count = sum(self._is_seen(key) for key in keys)
        if count > self._limit:
            count, cursor = self._limit, keys[self._limit - 1]
        return Found(rows[:count], self._stored.chosen(order[:count]), positions[:count], cursor, covered)

    def _end_at(self, key: Key) -> None:
        if self._seen_to is None or self._is_seen(key):
            self._seen_to = key

    def _is_seen(self, key: Key) -> bool:
        scan_limit = self._seen_to or key
        return key >= scan_limit if self._newest_first else key <= scan_limit


def open_holds(book: Book, account_row: int, end_position: int) -> _List:
    """Return an account's open reservations that were made before `end_position`.

    Any thread may call this. Reservations that open or end during the call may or may not be included.
    """
    tables = book.tables  # Read this once, because the apply thread replaces the whole object when a table grows.
    rows = tables.reservations[: int(tables.counters[RESERVATION_HIGH])]
    accounts = rows[:, ROWS]
    is_on_account = (accounts & HALF == account_row) | (accounts >> SHIFT_32 == account_row)
    reservations = rows[np.flatnonzero(is_on_account & (rows[:, OPEN] != 0))]
    reservations = reservations[reservations[:, POSITION] < np.uint64(end_position)]
    reservations = reservations[np.lexsort((reservations[:, POSITION], reservations[:, RESERVED_AT]))]
    return _List(reservations[:, POSITION].copy(), reservations[:, RESERVED_AT].copy())


def is_listed(run: RunInfo) -> bool:
    """Return whether a run has a search index of the current version."""
    return run.mentions == MENTIONS_VERSION


def _first_ns(run: RunInfo) -> int:
    """Return the earliest booking time of any transfer in a run."""
    has_moves = run.last_booked_ns != 0
    return min(run.first_booked_ns, run.first_mentioned_ns) if has_moves else run.first_mentioned_ns


def _passes(rows: Words, wanted: Wanted) -> npt.NDArray[np.bool_]:
    """Return which rows, shape (n, 16), match the search filter. This also removes hash collisions."""
    last_words = rows[:, LAST]
    kinds = kinds_of(last_words)
    matches: npt.NDArray[np.bool_] = _among(wanted.kinds or TRANSFER_KINDS)[kinds]
    if not wanted.with_refusals:
        matches &= outcomes_of(last_words) <= LAST_EFFECTIVE
    if wanted.ledger:
        matches &= rows[:, LEDGER] & HALF == wanted.ledger
    if wanted.codes:
        matches &= np.isin(codes_of(last_words), list(wanted.codes))
    if wanted.reference is not None:
        matches &= is_any(rows, REFERENCE, (wanted.reference, *wanted.reference_forms))
    if wanted.account is not None:
        debits, credits = _is(rows, DEBIT, wanted.account), _is(rows, CREDIT, wanted.account)
        matches &= debits | credits
        if wanted.debited is not None:
            matches &= (debits != (kinds == Kind.REVERSE)) == wanted.debited
    if (wanted.amount_min, wanted.amount_max) != (0, AMOUNT_MAX):
        is_within = ~_is_less(rows, wanted.amount_min) & (_is_less(rows, wanted.amount_max + 1))
        matches &= is_within | (kinds == Kind.RELEASE)
    return matches


@cache
def _among(kinds: frozenset[int]) -> npt.NDArray[np.bool_]:
    """Return a lookup table, shape (256,), for membership in `kinds`. It is cached, because few such sets exist."""
    return np.isin(np.arange(256), list(kinds))


def _is(rows: Words, word: int, name: bytes) -> npt.NDArray[np.bool_]:
    low, high = np.frombuffer(name, np.uint64)
    is_equal: npt.NDArray[np.bool_] = (rows[:, word] == low) & (rows[:, word + 1] == high)
    return is_equal


def is_any(rows: Words, word: int, names: Iterable[bytes]) -> npt.NDArray[np.bool_]:
    """Return which rows, shape (n, 16), hold one of the 16-byte `values` in the two words from `word`."""
    matches = np.zeros(len(rows), np.bool_)
    for value in names:
        matches |= _is(rows, word, value)
    return matches


def _is_less(rows: Words, amount: int) -> npt.NDArray[np.bool_]:
    """Return which rows have an amount below `amount`, which may be as large as 2^128."""
    if amount > AMOUNT_MAX:
        return np.ones(len(rows), np.bool_)
    low, high = np.uint64(amount & _MASK_64), np.uint64(amount >> 64)
    is_below: npt.NDArray[np.bool_] = (rows[:, AMOUNT + 1] < high) | (
        (rows[:, AMOUNT + 1] == high) & (rows[:, AMOUNT] < low)
    )
    return is_below
