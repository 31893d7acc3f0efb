"""Links the entries of the views' tail by account and by search term, so that no query scans the whole tail.

Each entry points to the previous entry in its slot of a hash table. The links are built when a query first needs them,
so they cost nothing on a replica that only posts. Links never change after they are written, so a query needs the lock
only to copy its lists' heads. A short walk holds the lock instead.
"""

import threading
from typing import Final, NamedTuple

import numpy as np

from engine.core.formats.records import Words
from engine.storage.views.index.entry_loops import LINK_WORDS, I64Array, U32Array, U64Array, link_entries, list_linked

SLOT_BITS_MAX: Final = 20
ROWS_PER_STEP: Final = 1 << 14
"""Number of rows that are linked under the lock at a time, which takes well under a millisecond."""
_FIRST_LIST_LENGTH: Final = 4096


class EntryLinks:
    """The links of one growing array of movements or search entries. Any thread may use it."""

    def __init__(self, expected_rows: int) -> None:
        self._slot_count = 1 << min(SLOT_BITS_MAX, expected_rows.bit_length())
        self.lock = threading.Lock()
        """Held while `heads` or `links` changes."""
        self.heads, self.links = np.zeros(1, np.uint32), np.empty((0, LINK_WORDS), np.uint64)
        self.row_count = 0
        """The number of movements or search entries that are linked."""

    def extend(self, key_columns: tuple[U32Array, ...], times: U64Array) -> None:
        """Link the rows that are not linked yet. Each row has one entry per column of keys."""
        width = len(key_columns)
        while self.row_count < len(times):
            with self.lock:
                start, count = self.row_count, width * self.row_count
                if not count:
                    self.heads = np.zeros(self._slot_count, np.uint32)
                if width * len(times) > len(self.links):
                    links = np.empty((width * max(self._slot_count, 2 * len(times)), LINK_WORDS), np.uint64)
                    links[:count] = self.links[:count]
                    self.links = links
                end = max(start, min(start + ROWS_PER_STEP, len(times)))
                link_entries(key_columns[0], key_columns[-1], width, times, start, end, self.heads, self.links)
                self.row_count = end

    def find_heads(self, keys: U64Array) -> tuple[U32Array, Words]:
        """Return the number of the newest entry in each key's slot, and the links."""
        with self.lock:
            return self.heads.take(keys & (len(self.heads) - 1)), self.links


class LinkedEntries(NamedTuple):
    """The movements or search entries of one snapshot, with links that may also cover later rows."""

    links: EntryLinks
    key_columns: tuple[U32Array, ...]
    times: U64Array

    @property
    def unlinked_count(self) -> int:
        """The number of rows that the next query must link first."""
        return max(0, len(self.times) - self.links.row_count)

    def link(self) -> None:
        """Link all rows of the snapshot."""
        self.links.extend(self.key_columns, self.times)

    def find_heads(self, keys: U64Array) -> tuple[U32Array, Words]:
        """Return the arguments `heads` and `links` of the loops in `entry_loops`."""
        if self.links.row_count < len(self.times):
            self.link()
        return self.links.find_heads(keys)

    def select(self, keys: U64Array, from_ns: int = 0) -> I64Array:
        """Return the indexes of the rows with any of the distinct `keys`, ascending for each key.

        Rows that were booked before `from_ns` may be omitted.
        """
        arguments, indexes = (keys, np.uint64(from_ns), *self.find_heads(keys)), np.empty(_FIRST_LIST_LENGTH, np.int64)
        while (count := list_linked(*arguments, indexes)) > len(indexes):
            indexes = np.empty(count, np.int64)
        rows = indexes[:count][::-1] // len(self.key_columns)
        return rows[rows < len(self.times)]
