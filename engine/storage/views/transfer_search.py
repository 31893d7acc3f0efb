"""Transfers found again: those of an account, those with a reference; by time, and by position where that is the same.

Each run and the tail has lists of them in that order. What else is asked for is looked up in the rows, of which a page
reads a bounded number: it may have fewer lines than it could, and say where to go on. What is booked between two pages
is booked later, or earlier in a list that begins with the newest, so that it moves nothing."""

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
"""Looked at for one page, about."""
AMOUNT_MAX: Final = (1 << 128) - 1
TRANSFER_KINDS: Final = frozenset((Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE))

Key: TypeAlias = tuple[int, int]
"""(time of booking, position): the order of all that is found."""

_MASK_64: Final = (1 << 64) - 1
_MENTIONS: Final = Section.MENTIONS


class Wanted(NamedTuple):
    """Which transfers; an empty set asks for all. At least an account or a reference is given."""

    account: bytes | None = None
    reference: bytes | None = None
    """Then a group tells only what it decides, so that all groups together tell each transfer once;"""
    ledger: int = 0
    """0: any."""
    debited: bool | None = None
    """Whether the account is debited; a REVERSE debits the account that its original credited."""
    kinds: frozenset[int] = TRANSFER_KINDS
    codes: frozenset[int] = frozenset()
    from_ns: int = 0
    to_ns: int = TIME_MAX
    """The first time no longer wanted."""
    amount_min: int = 0
    amount_max: int = AMOUNT_MAX
    """But any RELEASE is found: its row does not say what it gave back, and whoever reads its reservation picks."""
    with_refusals: bool = False
    open_holds: bool = False
    """Only reservations of the account that are open; some may end meanwhile."""
    in_place_of: frozenset[int] = frozenset()
    """or also what others decide, if any groups are named here: whoever asks picks theirs."""

    reference_forms: tuple[bytes, ...] = ()
    """References that are as good as the one given."""

    @property
    def is_by_reference(self) -> bool:
        """Whether the list of the reference is gone through, not that of the account."""
        return self.reference is not None and not self.open_holds


class Stretch(NamedTuple):
    """Which part of all that is found."""

    newest_first: bool
    limit: int
    behind: Key | None = None
    """Where the page before ended."""


class Found(NamedTuple):
    """n transfers, in the order asked for."""

    rows: Words
    """Shape (n, 16): by which this group ended them, each with the time at which it is booked, and the reference by
    which it is found."""
    stored: StoredRows
    """The same as the journal has them, but for the time."""
    positions: U64Array
    """Shape (n,): where these stand."""
    behind: Key | None
    """Where the next page begins; None at the end."""
    covered: Covered


class _List(NamedTuple):
    """Some transfers of a run or the tail, ascending by key."""

    positions: U64Array
    times: U64Array | None
    """None: those of the rows themselves."""

    def part(self, first: int, end: int) -> "_List":
        """Return a stretch of it."""
        return _List(self.positions[first:end], None if self.times is None else self.times[first:end])


_NOTHING: Final = _List(np.empty(0, np.uint64), None)


class _Part(NamedTuple):
    """A run, or the tail."""

    run: RunInfo | None
    first_ns: int
    """None of its transfers is booked earlier,"""
    last_ns: int
    """or later."""


class Finding:
    """Answers from one moment's view. For one call; any thread."""

    def __init__(self, seen: Seen, reader: RunReader, journal: Journal, book: Book, texts: StoredTexts) -> None:
        """`reader` is within its transaction; of the book only the tables of accounts and holds are read."""
        self._seen, self._reader, self._journal, self._book = seen, reader, journal, book
        self._texts = texts
        self._behind: dict[int, int] = {}

    def page(self, wanted: Wanted, account_row: int, stretch: Stretch) -> Found:
        """Return some of the transfers wanted. `account_row`: of the account, where it is not found by reference."""
        first, end = (wanted.from_ns, -1), (wanted.to_ns, -1)
        if stretch.behind is not None and stretch.newest_first:
            end = min(end, stretch.behind)
        elif stretch.behind is not None:
            first = max(first, (stretch.behind[0], stretch.behind[1] + 1))
        named, role = [wanted.account], ACCOUNTS
        if wanted.is_by_reference:
            named, role = [wanted.reference, *wanted.reference_forms], REFERENCES
        names = dict.fromkeys(hashed(one or NO_ID, role, self._book.hash_seed) for one in named)
        page = _Page(self._journal, self._texts, wanted, stretch, end if stretch.newest_first else first)
        if wanted.open_holds:
            holds = open_holds(self._book, account_row, self._seen.covered.position)
            page.take(holds.part(self._cut(holds, first), self._cut(holds, end)), stretch.limit + 1)
            return page.found(self._seen.covered)
        for part in self._parts(newest_first=stretch.newest_first):
            if part.last_ns < first[0] or part.first_ns > end[0]:
                continue
            if page.is_full_before(part):
                break
            lists = [one for name in names for one in self._lists(part, wanted, account_row, name)]
            lists = [one for one in lists if len(one.positions)]
            if lists:
                count = stretch.limit + 1 - page.count_before(part)
                for one in lists:
                    page.take(one.part(self._cut(one, first), self._cut(one, end)), count)
        return page.found(self._seen.covered)

    def accounts(self, references: Iterable[bytes], behind: int, limit: int) -> tuple[U64Array, int | None]:
        """Return the positions of up to `limit` CREATE_ACCOUNTs with any of these references, oldest first, and where
        to go on."""
        parts = self._parts(newest_first=False)
        names = dict.fromkeys(hashed(one, ACCOUNT_REFERENCES, self._book.hash_seed) for one in references)
        found = np.concatenate([self._mentioned(part, name).positions for part in parts for name in names])
        found = np.sort(found[found.astype(np.int64) > behind])
        return found[:limit], int(found[limit - 1]) if len(found) > limit else None

    def followers(self, transfer: bytes, most: int) -> tuple[Words, U64Array]:
        """Return the rows, shape (n, 16), by which others followed a transfer here, or it expired, and their positions,
        ascending: the first ones, at most so many."""
        name = hashed(transfer, FOLLOWED, self._book.hash_seed)
        found = [self._mentioned(part, name).positions for part in self._parts(newest_first=False)]
        positions = np.sort(np.concatenate(found))[:most]
        rows = self._journal.rows_at(positions)
        expired = kinds_of(rows[:, LAST]) == Kind.EXPIRE
        followers = np.flatnonzero(np.where(expired, _is(rows, ID, transfer), _is(rows, FOLLOWED_ID, transfer)))
        return rows[followers], positions[followers]

    def mentioning(self, names: Sequence[bytes], role: int, to_ns: int, most: int) -> Words | None:
        """Return the rows, shape (n, 16), that mention any of these in a role, and are booked before a time; a hash may
        have led to others. None if there are more than `most`."""
        if not names:
            return np.empty((0, RECORD_WORDS), np.uint64)
        hashes = hashes_of(np.frombuffer(b"".join(names), np.uint64).reshape(-1, 2), self._book.hash_seed ^ role)
        hashes, found, count = np.unique(hashes & UPPER), list[U64Array](), 0
        for part in self._parts(newest_first=False):
            if part.first_ns >= to_ns:
                break
            if part.run is None:
                first, (words, times) = self._seen.tail_position, self._seen.mentions
                chosen = np.flatnonzero(np.isin(words & UPPER, hashes))
            else:
                first, sections = part.run.first_position, self._reader.sections(part.run)
                words, times = sections[_MENTIONS], sections[Section.MENTION_TIMES]
                chosen = ranges(np.searchsorted(words, hashes), np.searchsorted(words, hashes | HALF, "right"))
            chosen = chosen[times[chosen] < np.uint64(to_ns)]
            found.append(((words[chosen] & HALF) >> ONE) + np.uint64(first))
            count += len(chosen)
            if count > most:
                return None
        return self._journal.rows_at(np.unique(np.concatenate(found))) if count else self.mentioning([], role, 0, 0)

    # -- lists

    def _parts(self, *, newest_first: bool) -> list[_Part]:
        """Return the runs and the tail, in the order in which their first transfers come."""
        parts = [_Part(run, _first_ns(run), run.last_ns) for run in self._seen.runs]
        parts.append(_Part(None, self._seen.tail_first_ns, TIME_MAX))
        return sorted(parts, key=lambda part: -part.last_ns if newest_first else part.first_ns)

    def _lists(self, part: _Part, wanted: Wanted, account_row: int, name: np.uint64) -> list[_List]:
        if wanted.is_by_reference:
            return [self._mentioned(part, name, told_here=not wanted.in_place_of)]
        return [self._moves(part, account_row), self._mentioned(part, name)]

    def _moves(self, part: _Part, account_row: int) -> _List:
        """Return by what an account's money moved."""
        if part.run is None:
            tail = self._seen.tail
            numbers = np.flatnonzero((tail.debited == account_row) | (tail.credited == account_row))
            numbers = numbers[np.argsort(tail.booked_ns[numbers], kind="stable")]
            return _List(tail.offsets[numbers] + np.uint64(self._seen.tail_position), tail.booked_ns[numbers])
        sections = self._reader.sections(part.run)
        listed, times = entries_of(sections, account_row, BOOKED), None
        if len(listed.entries):
            times = listed.times
        else:
            listed = entries_of(sections, account_row, JOURNAL)
        return _List((fetched(listed.entries) >> np.uint32(1)) + np.uint64(part.run.first_position), times)

    def _mentioned(self, part: _Part, name: np.uint64, *, told_here: bool = False) -> _List:
        if part.run is None:
            first, (words, times) = self._seen.tail_position, self._seen.mentions.picked(name)
        else:
            sections, first = self._reader.sections(part.run), part.run.first_position
            words = sections[_MENTIONS]
            there = stretch_of(words, name)
            if there.start == there.stop:
                return _NOTHING
            words, times = words[there], fetched(sections[Section.MENTION_TIMES][there])
        if told_here:
            chosen = words & ONE != 0
            words, times = words[chosen], times[chosen]
        return _List(((words & HALF) >> ONE) + np.uint64(first), times)

    def _cut(self, one: _List, key: Key) -> int:
        """Return how many of a list come before a key."""
        time_ns, position = key
        if one.times is None:
            first = self._position_at(time_ns)
            if position > first:  # one row at most is between
                first = min(position, self._position_at(time_ns + 1))
            return int(one.positions.searchsorted(np.uint64(first)))
        same, later = (int(np.searchsorted(one.times, np.uint64(time_ns), side)) for side in ("left", "right"))
        return same + int(np.searchsorted(one.positions[same:later], np.uint64(max(0, position))))

    def _position_at(self, time_ns: int) -> int:
        """Return the position behind all rows that were stored before `time_ns`."""
        if time_ns > self._seen.covered.timestamp_ns:
            return self._seen.covered.position
        if time_ns not in self._behind:
            self._behind[time_ns] = self._journal.position_behind(time_ns - 1) if time_ns else 0
        return self._behind[time_ns]


class _Page:
    """Collects what passes, until it is known what comes first."""

    def __init__(self, journal: Journal, texts: StoredTexts, wanted: Wanted, stretch: Stretch, begin: Key) -> None:
        self._journal, self._texts, self._begin = journal, texts, begin
        self._wanted, self._limit, self._newest_first = wanted, stretch.limit, stretch.newest_first
        self._rows, self._stored = np.empty((0, RECORD_WORDS), np.uint64), empty_rows(0)
        self._positions = np.empty(0, np.uint64)
        self._looked = 0
        self._seen_to: Key | None = None
        """Where looking ended early; what comes behind is for another page."""

    def is_full_before(self, part: _Part) -> bool:
        """Whether nothing of a part, or of those behind it, comes on this page."""
        if not self._looked:
            return False
        seen_to, border = self._seen_to, (part.first_ns, -1)
        if self._newest_first:
            border = (part.last_ns + 1, -1)
            goes_on, is_behind = border < self._begin, seen_to is not None and seen_to >= border
        else:
            goes_on, is_behind = border > self._begin, seen_to is not None and seen_to <= border
        if is_behind:
            return True
        if self._looked >= ROWS_MAX and goes_on:  # else no page would ever get further
            self._end_at(border)
            return True
        return len(self._rows) > self._limit and self.count_before(part) > self._limit

    def count_before(self, part: _Part) -> int:
        """Return how many were found that come before all of a part."""
        times = self._rows[:, TIMESTAMP]
        return int((times > part.last_ns if self._newest_first else times < part.first_ns).sum())

    def take(self, one: _List, count: int) -> None:
        """Look through a list, from its end if the newest come first, until it has given so many: what is found of a
        page, and whether more follow."""
        taken, size, total = 0, count, len(one.positions)
        passed = 0
        while taken < total and passed < count:
            if taken >= ROWS_MAX:
                return
            size = min(size, total - taken)
            some = (
                one.part(total - taken - size, total - taken) if self._newest_first else one.part(taken, taken + size)
            )
            stored = self._journal.stored_at(some.positions)
            if some.times is not None:
                stored.rows[:, TIMESTAMP] = some.times
            rows = self._texts.as_found(stored.rows)
            chosen = np.flatnonzero(_passes(rows, self._wanted))
            self._rows = np.concatenate((self._rows, rows[chosen]))
            self._stored = self._stored.followed_by(stored.chosen(chosen))
            self._positions = np.concatenate((self._positions, some.positions[chosen]))
            taken, passed, self._looked = taken + size, passed + len(chosen), self._looked + size
            at = 0 if self._newest_first else -1
            if taken >= ROWS_MAX and taken < total:
                self._end_at((int(rows[at, TIMESTAMP]), int(some.positions[at])))
            size = min(4 * size, ROWS_MAX)

    def found(self, covered: Covered) -> Found:
        """Return the page."""
        order = np.lexsort((self._positions, self._rows[:, TIMESTAMP]))
        if self._newest_first:
            order = order[::-1]
        rows, positions = self._rows[order], self._positions[order]
        keys = list(zip(rows[:, TIMESTAMP].tolist(), positions.tolist(), strict=True))
        count, behind = len(keys), self._seen_to
        if behind is not None:
            count = sum(self._is_seen(key) for key in keys)
        if count > self._limit:
            count, behind = self._limit, keys[self._limit - 1]
        return Found(rows[:count], self._stored.chosen(order[:count]), positions[:count], behind, covered)

    def _end_at(self, key: Key) -> None:
        if self._seen_to is None or self._is_seen(key):
            self._seen_to = key

    def _is_seen(self, key: Key) -> bool:
        seen_to = self._seen_to or key
        return key >= seen_to if self._newest_first else key <= seen_to


def open_holds(book: Book, account_row: int, end_position: int) -> _List:
    """Return an account's open reservations from before a position. Any thread: those that open or end meanwhile may be
    among them or not."""
    tables = book.tables  # once: the apply thread replaces it as a whole when tables grow
    rows = tables.reservations[: int(tables.counters[RESERVATION_HIGH])]
    accounts = rows[:, ROWS]
    ours = (accounts & HALF == account_row) | (accounts >> SHIFT_32 == account_row)
    found = rows[np.flatnonzero(ours & (rows[:, OPEN] != 0))]
    found = found[found[:, POSITION] < np.uint64(end_position)]
    found = found[np.lexsort((found[:, POSITION], found[:, RESERVED_AT]))]
    return _List(found[:, POSITION].copy(), found[:, RESERVED_AT].copy())


def is_listed(run: RunInfo) -> bool:
    """Whether a run says what it mentions: those of older engines do not."""
    return run.mentions == MENTIONS_VERSION


def _first_ns(run: RunInfo) -> int:
    """Return the earliest time at which a transfer of a run is booked."""
    has_moves = run.last_booked_ns != 0
    return min(run.first_booked_ns, run.first_mentioned_ns) if has_moves else run.first_mentioned_ns


def _passes(rows: Words, wanted: Wanted) -> npt.NDArray[np.bool_]:
    """Tell which rows, shape (n, 16), are wanted. A hash may have led to others."""
    meta = rows[:, LAST]
    kinds = kinds_of(meta)
    passes: npt.NDArray[np.bool_] = _among(wanted.kinds or TRANSFER_KINDS)[kinds]
    if not wanted.with_refusals:
        passes &= outcomes_of(meta) <= LAST_EFFECTIVE
    if wanted.ledger:
        passes &= rows[:, LEDGER] & HALF == wanted.ledger
    if wanted.codes:
        passes &= np.isin(codes_of(meta), list(wanted.codes))
    if wanted.reference is not None:
        passes &= is_any(rows, REFERENCE, (wanted.reference, *wanted.reference_forms))
    if wanted.account is not None:
        debits, credits = _is(rows, DEBIT, wanted.account), _is(rows, CREDIT, wanted.account)
        passes &= debits | credits
        if wanted.debited is not None:
            passes &= (debits != (kinds == Kind.REVERSE)) == wanted.debited
    if (wanted.amount_min, wanted.amount_max) != (0, AMOUNT_MAX):
        is_within = ~_is_less(rows, wanted.amount_min) & (_is_less(rows, wanted.amount_max + 1))
        passes &= is_within | (kinds == Kind.RELEASE)
    return passes


@cache
def _among(kinds: frozenset[int]) -> npt.NDArray[np.bool_]:
    """Tell of each kind, shape (256,), whether it is one of these; there are few sets of them."""
    return np.isin(np.arange(256), list(kinds))


def _is(rows: Words, word: int, name: bytes) -> npt.NDArray[np.bool_]:
    low, high = np.frombuffer(name, np.uint64)
    found: npt.NDArray[np.bool_] = (rows[:, word] == low) & (rows[:, word + 1] == high)
    return found


def is_any(rows: Words, word: int, names: Iterable[bytes]) -> npt.NDArray[np.bool_]:
    """Tell which rows, shape (n, 16), have one of some names in two words."""
    found = np.zeros(len(rows), np.bool_)
    for name in names:
        found |= _is(rows, word, name)
    return found


def _is_less(rows: Words, amount: int) -> npt.NDArray[np.bool_]:
    """Tell whose amount is below a number of up to 2^128."""
    if amount > AMOUNT_MAX:
        return np.ones(len(rows), np.bool_)
    low, high = np.uint64(amount & _MASK_64), np.uint64(amount >> 64)
    found: npt.NDArray[np.bool_] = (rows[:, AMOUNT + 1] < high) | (
        (rows[:, AMOUNT + 1] == high) & (rows[:, AMOUNT] < low)
    )
    return found
