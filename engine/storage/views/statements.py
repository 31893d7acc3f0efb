"""Statements and as-of balances, from runs, tail and journal.

A page costs a look into each run (a whole run's part of a balance is one stored sum), at most 255 rows of the journal
per list that is cut, and its own lines.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.records import RECORD_WORDS, Words
from engine.storage.jit import HALF, SHIFT_32, entry
from engine.storage.journal.journal import Journal
from engine.storage.views.query_types import TIME_MAX, Asked, Basis, Covered, Page, Posted, Resume, Seen, posted_of
from engine.storage.views.run import (
    BOOKED,
    ENTRIES_PER_SUM,
    JOURNAL,
    VALUE,
    AccountEntries,
    Sections,
    U32Array,
    U64Array,
    add_to,
    entries_of,
)
from engine.storage.views.run_store import RunInfo, RunReader
from engine.storage.views.tail import Movements

# Lines of a statement, as columns.


class Lines(NamedTuple):
    """n lines; see `answers.Page`."""

    rows: Words
    positions: U64Array
    debited: npt.NDArray[np.bool_]
    times: U64Array
    """Shape (n,): on the clock of the statement's basis."""

    @classmethod
    def none(cls) -> "Lines":
        """Return no lines."""
        return cls(
            np.empty((0, RECORD_WORDS), np.uint64),
            np.empty(0, np.uint64),
            np.empty(0, np.bool_),
            np.empty(0, np.uint64),
        )

    def plus(self, other: "Lines") -> "Lines":
        """Return these, then the others."""
        return Lines._make(np.concatenate(pair) for pair in zip(self, other, strict=True))

    def first(self, count: int) -> "Lines":
        """Return at most the first `count`."""
        return Lines._make(values[:count] for values in self)

    def in_order(self) -> "Lines":
        """Return them by time, then by position."""
        order = np.lexsort((self.positions, self.times))
        return Lines._make(values[order] for values in self)

    def behind(self, after: tuple[int, int]) -> "Lines":
        """Return those behind a (time, position)."""
        time_ns, position = np.uint64(after[0]), after[1]
        chosen = (self.times > time_ns) | ((self.times == time_ns) & (self.positions.astype(np.int64) > position))
        return Lines._make(values[chosen] for values in self)


@entry("void(u8[::1], u8[:, ::1], b1[::1], u8[:, ::1])")
def run_up(total: U64Array, rows: Words, debited: npt.NDArray[np.bool_], sums: Words) -> None:
    """Fill `sums`, shape (n, 4), with what was posted after each line; `total` is what was before."""
    for at in range(len(rows)):
        add_to(total, 0 if debited[at] else 1, rows[at, 6], rows[at, 7])
        for word in range(4):
            sums[at, word] = total[word]


def fetch(journal: Journal, first_position: int, entries: U32Array, basis: Basis) -> Lines:
    """Read the rows of some entries of a run, or of a tail, that begins at `first_position`."""
    positions = (entries >> np.uint32(1)).astype(np.uint64) + np.uint64(first_position)
    rows = journal.booked_at(positions)
    times = rows[:, 13].copy()
    if basis is Basis.VALUE:
        times = np.where(rows[:, 12] != 0, rows[:, 12], times)
    return Lines(rows, positions, (entries & np.uint32(1)).astype(np.bool_), times)


# Adding up one account's entries: stored sums, amounts, and rows of the journal.


class Sums:
    """Adds up stored sums, amounts, and journal rows, which are fetched together at the end."""

    def __init__(self) -> None:
        self._posted = [0, 0]
        self._positions: list[U64Array] = []
        self._debited: list[npt.NDArray[np.bool_]] = []

    def add_first(self, run: RunInfo, listed: AccountEntries, count: int) -> None:
        """Add an account's first `count` entries of a run, in one order."""
        if not count:
            return
        begin = 0
        if count == len(listed.entries) and len(listed.sums):
            begin = self._add_sum(listed.sums[-1], count)
        elif count >= ENTRIES_PER_SUM:
            number = count // ENTRIES_PER_SUM
            begin = self._add_sum(listed.sums[number - 1], number * ENTRIES_PER_SUM)
        entries = listed.entries[begin:count]
        self._positions.append((entries >> np.uint32(1)).astype(np.uint64) + np.uint64(run.first_position))
        self._debited.append((entries & np.uint32(1)).astype(np.bool_))

    def add_amounts(self, amounts: Words, side: int) -> None:
        """Add amounts, shape (n, 2), to debits (0) or credits (1)."""
        for word in range(2):
            halves = int((amounts[:, word] & HALF).sum()), int((amounts[:, word] >> SHIFT_32).sum())
            self._posted[side] += (halves[0] + (halves[1] << 32)) << (64 * word)

    def total(self, journal: Journal) -> Posted:
        """Fetch what is missing, and return the sums."""
        if self._positions:
            debited = np.concatenate(self._debited)
            amounts = journal.rows_at(np.concatenate(self._positions))[:, 6:8]
            self.add_amounts(amounts[debited], 0)
            self.add_amounts(amounts[~debited], 1)
        return Posted(*self._posted)

    def _add_sum(self, words: U64Array, count: int) -> int:
        posted = posted_of(words)
        self._posted[0] += posted.debits
        self._posted[1] += posted.credits
        return count


__all__ = ["TIME_MAX", "Basis", "Covered", "Page", "Posted", "Resume", "Statements"]


class _Clock(NamedTuple):
    """How a basis orders entries: where runs and tail have its times."""

    orders: tuple[int, ...]
    """Lists of a run in which an account's entries may be; where it has none, they are in the order of the journal."""

    def bounds(self, run: RunInfo) -> tuple[int, int]:
        """Return the earliest and the latest time of a run."""
        if self is _BY_VALUE:
            return run.first_value_ns, run.last_value_ns
        return run.first_booked_ns, run.last_booked_ns

    def times(self, tail: Movements) -> U64Array:
        """Return the times of the tail's movements."""
        return tail.value_ns if self is _BY_VALUE else tail.booked_ns


_BY_VALUE: Final = _Clock((VALUE, BOOKED))
_CLOCKS: Final = {Basis.BOOKED: _Clock((BOOKED,)), Basis.VALUE: _BY_VALUE}


class Statements:
    """Answers from one moment's view. For one call; any thread."""

    def __init__(self, seen: Seen, reader: RunReader, journal: Journal) -> None:
        """`reader` is within its transaction."""
        self._seen, self._reader, self._journal = seen, reader, journal
        self._positions: dict[int, int] = {}

    def balance_before(self, account: int, basis: Basis, time_ns: int) -> Posted:
        """Return what was posted before `time_ns` on the basis's clock."""
        sums, clock = Sums(), _CLOCKS[basis]
        for run in self._seen.runs:
            self._add_run(sums, run, account, clock, time_ns)
        tail = self._seen.tail
        for side, accounts in enumerate((tail.debited, tail.credited)):
            chosen = np.flatnonzero((accounts == account) & (clock.times(tail) < np.uint64(time_ns)))
            sums.add_amounts(tail.amounts[chosen], side)
        return sums.total(self._journal)

    def page(self, asked: Asked) -> Page:
        """Return a page of a statement."""
        resume = asked.resume
        posted = resume.posted if resume else self.balance_before(asked.account, asked.basis, asked.from_ns)
        end_position = self._seen.covered.position
        if resume and asked.basis is Basis.VALUE:
            end_position = min(end_position, resume.end_position)
        after = (resume.time_ns, resume.position) if resume else (asked.from_ns, -1)
        lines = self._lines(asked, _CLOCKS[asked.basis], after, end_position)
        more = len(lines.positions) > asked.limit
        lines = lines.first(asked.limit)
        sums = np.empty((len(lines.positions), 4), np.uint64)
        opening = np.array(_words_of(posted.debits) + _words_of(posted.credits), np.uint64)
        run_up(opening, lines.rows, lines.debited, sums)
        following = None
        if more:
            following = Resume(int(lines.times[-1]), int(lines.positions[-1]), end_position, posted_of(sums[-1]))
        return Page(lines.rows, lines.positions, lines.debited, sums, following, self._seen.covered)

    def _position_at(self, time_ns: int) -> int:
        """Return the position behind all rows whose own timestamp is before `time_ns`."""
        if time_ns > self._seen.covered.timestamp_ns:
            return self._seen.covered.position
        if time_ns not in self._positions:
            self._positions[time_ns] = self._journal.position_behind(time_ns - 1) if time_ns else 0
        return self._positions[time_ns]

    def _listed(self, sections: Sections, account: int, clock: _Clock) -> AccountEntries | None:
        """Find one account's entries of a run in a list that has their times."""
        for order in clock.orders:
            listed = entries_of(sections, account, order)
            if len(listed.entries):
                return listed
        return None

    # -- sums

    def _add_run(self, sums: Sums, run: RunInfo, account: int, clock: _Clock, time_ns: int) -> None:
        first_ns, last_ns = clock.bounds(run)
        if first_ns >= time_ns:
            return
        sections = self._reader.sections(run)
        listed = self._listed(sections, account, clock) if last_ns >= time_ns else None
        if listed is not None:
            sums.add_first(run, listed, int(np.searchsorted(listed.times, np.uint64(time_ns))))
            return
        listed = entries_of(sections, account, JOURNAL)
        whole = last_ns < time_ns
        sums.add_first(
            run, listed, len(listed.entries) if whole else _cut(listed.entries, run, self._position_at(time_ns))
        )

    # -- lines

    def _lines(self, asked: Asked, clock: _Clock, after: tuple[int, int], end_position: int) -> Lines:
        """Return up to limit + 1 lines behind `after` (time, position)."""
        found = self._tail_lines(asked, clock, after, end_position)
        bounds = [(clock.bounds(run), run) for run in self._seen.runs]
        behind = [(first_ns, run) for (first_ns, last_ns), run in bounds if last_ns >= after[0]]
        for first_ns, run in sorted(behind, key=lambda one: one[0]):
            enough = int((found.times < np.uint64(first_ns)).sum()) > asked.limit
            if enough or first_ns >= asked.to_ns:
                break
            if run.first_position < end_position:
                found = found.plus(self._run_lines(asked, clock, run, after, end_position))
        return found.in_order().first(asked.limit + 1)

    def _run_lines(self, asked: Asked, clock: _Clock, run: RunInfo, after: tuple[int, int], end_position: int) -> Lines:
        """Return up to limit + 1 lines of one run, behind `after`."""
        sections = self._reader.sections(run)
        listed = self._listed(sections, asked.account, clock)
        if listed is None:
            entries = entries_of(sections, asked.account, JOURNAL).entries
            start, end = self._position_at(after[0]), min(self._position_at(asked.to_ns), end_position)
            # A row booked at the very time may stand before the line to go on behind: one more, then look.
            within = entries[_cut(entries, run, start) : _cut(entries, run, end)][: asked.limit + 2]
            return fetch(self._journal, run.first_position, within, asked.basis).behind(after).first(asked.limit + 1)
        same, later = (
            np.searchsorted(listed.times, np.uint64(after[0])),
            np.searchsorted(listed.times, np.uint64(after[0]), side="right"),
        )
        start = int(same) + _cut(listed.entries[same:later], run, after[1] + 1)
        within = listed.entries[start : int(np.searchsorted(listed.times, np.uint64(asked.to_ns)))]
        if run.end_position > end_position:
            within = within[within >> np.uint32(1) < end_position - run.first_position]
        return fetch(self._journal, run.first_position, within[: asked.limit + 1], asked.basis)

    def _tail_lines(self, asked: Asked, clock: _Clock, after: tuple[int, int], end_position: int) -> Lines:
        tail, first = self._seen.tail, self._seen.tail_position
        times, offsets = clock.times(tail), tail.offsets.astype(np.int64)
        chosen = (tail.debited == asked.account) | (tail.credited == asked.account)
        chosen &= offsets < end_position - first
        same = (times == np.uint64(after[0])) & (offsets > after[1] - first)
        chosen &= ((times > np.uint64(after[0])) | same) & (times < np.uint64(asked.to_ns))
        numbers = np.flatnonzero(chosen)
        numbers = numbers[np.argsort(times[numbers], kind="stable")][: asked.limit + 1]
        debited = (tail.debited[numbers] == asked.account).astype(np.uint32)
        return fetch(self._journal, first, tail.offsets[numbers] << np.uint32(1) | debited, asked.basis)


def _cut(entries: U32Array, run: RunInfo, position: int) -> int:
    """Return how many of a run's entries, in the order of the journal, are before `position`."""
    offset = min(max(0, position - run.first_position), 1 << 31)
    return int(np.searchsorted(entries, np.uint64(offset << 1)))


def _words_of(amount: int) -> list[int]:
    return [amount & 0xFFFFFFFFFFFFFFFF, amount >> 64]
