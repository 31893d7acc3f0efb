"""Lists one account's movements between two sort keys, in one run or in the tail.

Slow statements and searches share this walk, which also covers value dates and cold runs.
"""

from typing import Final, NamedTuple, TypeAlias

import numpy as np

from engine.storage.journal.journal import Journal
from engine.storage.views.index.entry_loops import U32Array, U64Array
from engine.storage.views.index.run import JOURNAL_ORDER, VALUE_ORDER, find_account_entries, find_booked_entries
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_store import ViewRunReader
from engine.storage.views.queries.query_types import StatementBasis, ViewsSnapshot

SortKey: TypeAlias = tuple[int, int]
"""A booking or value time, and a journal position that orders equal times. Position -1 precedes every row."""

_ONE: Final = np.uint32(1)


class EntryRange(NamedTuple):
    """Some of an account's entries in one run or in the tail, in ascending order of their sort keys."""

    first_position: int
    entries: U32Array
    """Each row's offset from `first_position` << 1, plus 1 if the row debits the account."""
    times: U64Array | None
    """The entries' times, or None if those are the timestamps of their rows."""


class EntryRangeReader:
    """Reads ranges of entries from one snapshot of the views. Create one per request, on any thread."""

    def __init__(self, snapshot: ViewsSnapshot, reader: ViewRunReader, journal: Journal) -> None:
        """Read from `snapshot`. The LMDB read transaction of `reader` must stay open."""
        self._snapshot, self._reader, self._journal = snapshot, reader, journal
        self._positions: dict[int, int] = {}

    def read(
        self, run: ViewRunInfo | None, account: int, basis: StatementBasis, start: SortKey, end: SortKey
    ) -> EntryRange:
        """Return an account's entries from `start` up to but excluding `end`, in a run or else in the tail."""
        listed = (
            self._list_tail(account, basis, start[0]) if run is None else self._list_run(run, account, basis, start[0])
        )
        if not len(listed.entries):
            return listed
        part = slice(self._count_before(listed, start), self._count_before(listed, end))
        return EntryRange(
            listed.first_position, listed.entries[part], None if listed.times is None else listed.times[part]
        )

    def find_position(self, time_ns: int) -> int:
        """Return the journal position after all rows of the runs whose timestamp is before `time_ns`."""
        if time_ns > self._snapshot.covered.timestamp_ns:
            return self._snapshot.covered.position
        if time_ns not in self._positions:
            self._positions[time_ns] = self._journal.position_after_time(time_ns - 1) if time_ns else 0
        return self._positions[time_ns]

    def _list_tail(self, account: int, basis: StatementBasis, from_ns: int) -> EntryRange:
        tail, is_by_value = self._snapshot.tail, basis is StatementBasis.VALUE
        indexes = self._snapshot.find_movements(account, 0 if is_by_value else from_ns)
        times = tail.value_ns if is_by_value else tail.booked_ns
        indexes = indexes[times[indexes].argsort(kind="stable")]
        entries = tail.offsets[indexes] << _ONE | (tail.debited[indexes] == account)
        return EntryRange(self._snapshot.tail_position, entries, times[indexes])

    def _list_run(self, run: ViewRunInfo, account: int, basis: StatementBasis, from_ns: int) -> EntryRange:
        sections = self._reader.read_account_sections(run, account, from_ns)
        timed = find_account_entries(sections, account, VALUE_ORDER) if basis is StatementBasis.VALUE else None
        if timed is None or not len(timed.entries):
            timed = find_booked_entries(sections, account)
        if len(timed.entries):
            return EntryRange(run.first_position, timed.entries, timed.times)
        return EntryRange(run.first_position, find_account_entries(sections, account, JOURNAL_ORDER).entries, None)

    def _count_before(self, listed: EntryRange, key: SortKey) -> int:
        (first_position, entries, times), (time_ns, position) = listed, key
        if times is None:
            key_position = self.find_position(time_ns)
            if position > key_position:  # At most one row has exactly this time.
                key_position = min(position, self.find_position(time_ns + 1))
            return count_entries_before(entries, key_position - first_position)
        start, end = times.searchsorted(np.uint64(time_ns)), times.searchsorted(np.uint64(time_ns), "right")
        return int(start) + count_entries_before(entries[start:end], position - first_position)


def count_entries_before(entries: U32Array, offset: int) -> int:
    """Return how many of some entries, which must be in journal order, precede the row at `offset`."""
    return int(entries.searchsorted(np.uint32(min(max(0, offset), (1 << 31) - 1) << 1)))
