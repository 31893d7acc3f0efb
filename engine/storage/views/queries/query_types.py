"""The request and response types of the read models for statements, past balances and transfer searches."""

import struct
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.run_list import RunList
from engine.storage.views.index.search_index import SearchEntries
from engine.storage.views.index.tail import Movements
from engine.storage.views.index.tail_links import EntryLinks, LinkedEntries

TIME_MAX: Final = (1 << 64) - 1


class StatementBasis(IntEnum):
    """Selects the time that orders and bounds a statement. The values match the protobuf API."""

    BOOKED = 1
    """Order by `timestamp`, the time of booking. For a cross-group transfer, that is the time of the decision."""
    VALUE = 2
    """Order by `effective_at`, the value date, or by `timestamp` for a transfer without one."""


class ViewsProgress(NamedTuple):
    """Marks how much of the journal the read models for statements and searches have indexed."""

    log_index: int = 0
    position: int = 0
    """The journal position below which the read models have indexed every row."""
    timestamp_ns: int = 0
    """The timestamp of the last journal row that the read models have indexed."""


class SideTotals(NamedTuple):
    """An account's total debits and credits, in minor units."""

    debits: int = 0
    credits: int = 0


class StatementCursor(NamedTuple):
    """The cursor for a statement's next page: the last line returned and the running totals after it.

    Pages have no gaps or repeats, whatever is booked between two requests. If the newest lines come first, the totals
    are those before that line.
    """

    time_ns: int
    position: int
    end_position: int
    """The journal position from which transfers are omitted in a statement that is ordered by value date.

    Those transfers were booked after the first page was read, and might sort before it.
    """
    posted: SideTotals

    def pack(self) -> bytes:
        """Encode the cursor for a page token, which the service seals."""
        sums = (self.posted.debits.to_bytes(16, "little"), self.posted.credits.to_bytes(16, "little"))
        return _CURSOR_STRUCT.pack(self.time_ns, self.position, self.end_position, *sums)

    @classmethod
    def unpack(cls, data: bytes) -> StatementCursor:
        """Decode a cursor that `pack` encoded. Raises `ValueError` if the length is wrong."""
        if len(data) != _CURSOR_STRUCT.size:
            raise ValueError(
                f"a statement cursor must have {_CURSOR_STRUCT.size} bytes; got {len(data)}: start again from the "
                "first page"
            )
        time_ns, position, end, debits, credits_ = _CURSOR_STRUCT.unpack(data)
        return cls(
            time_ns, position, end, SideTotals(int.from_bytes(debits, "little"), int.from_bytes(credits_, "little"))
        )


class StatementPage(NamedTuple):
    """One page of an account statement, with `n` lines ordered by booking or value time and then by journal
    position.
    """

    rows: Words
    """The journal row of each of the `n` statement lines, with its booking time as the timestamp. Shape (n, 16)."""
    positions: U64Array
    """The journal position of each of the `n` statement lines. Shape (n,)."""
    debited: npt.NDArray[np.bool_]
    """For each of the `n` statement lines, whether it debits the account. Shape (n,).

    A REVERSE debits the account that its original credited.
    """
    posted: Words
    """The account's running totals of debits and credits after each of the `n` statement lines. Shape (n, 4).

    Each total is a low and a high 64-bit word.
    """
    next_cursor: StatementCursor | None
    """The cursor for the next page, or None if this is the last page."""
    covered: ViewsProgress


class ViewsSnapshot(NamedTuple):
    """A consistent snapshot of the statement and search indexes, on disk and in memory, for answering one query."""

    runs: RunList
    tail: Movements
    search_entries: SearchEntries
    """The search index entries of the newest journal rows, which are indexed only in memory."""
    tail_position: int
    tail_first_ns: int
    """A lower bound on the booking times of the newest transfers, which are indexed only in memory."""
    covered: ViewsProgress
    links: tuple[EntryLinks, EntryLinks]
    account_updates: Words
    """The account's row and the journal position of each account update in the tail. Shape (n, 2)."""

    @property
    def by_account(self) -> LinkedEntries:
        """The tail's movements, keyed by the account table rows of their debited and credited accounts."""
        return LinkedEntries(self.links[0], (self.tail.debited, self.tail.credited), self.tail.booked_ns)

    @property
    def by_term(self) -> LinkedEntries:
        """The tail's search entries, keyed by the high 32 bits of their terms' hashes."""
        words, times = self.search_entries
        return LinkedEntries(self.links[1], (words.view("<u4")[1::2],), times)

    @property
    def unlinked_count(self) -> int:
        """The number of movements or of search entries that the next query must link first, whichever is greater."""
        movements, terms = self.links
        return max(0, len(self.tail.offsets) - movements.row_count, len(self.search_entries.words) - terms.row_count)

    def find_movements(self, account: int, from_ns: int = 0) -> npt.NDArray[np.int64]:
        """Return the ascending indexes of an account's movements in `tail`. Those before `from_ns` may be omitted."""
        return self.by_account.select(np.array([account], np.uint64), from_ns)

    def find_search_entries(self, term_hashes: U64Array) -> npt.NDArray[np.int64]:
        """Return the indexes in `search_entries` of the distinct hashed terms, ascending for each term."""
        return self.by_term.select(term_hashes >> np.uint64(32))

    def from_position(self, position: int) -> ViewsSnapshot:
        """Return a snapshot without the journal rows before `position`, which must be that of a resharding cutover.

        No stored index run spans a cutover, and neither does the in-memory index once indexing has passed the cutover.
        """
        runs = self.runs.from_position(position)
        if self.tail_position >= position:
            return self._replace(runs=runs)
        no_search_entries = SearchEntries._make(column[:0] for column in self.search_entries)
        return self._replace(runs=runs, tail=self.tail.first(0), search_entries=no_search_entries)


class StatementQuery(NamedTuple):
    """A request for one page of an account's statement, covering times from `from_ns` up to but excluding `to_ns`."""

    account: int
    """The account's row in the account table."""
    basis: StatementBasis
    from_ns: int
    to_ns: int
    limit: int
    cursor: StatementCursor | None


_CURSOR_STRUCT: Final = struct.Struct("<QQQ16s16s")


def decode_side_totals(words: U64Array) -> SideTotals:
    """Decode an account's total debits and credits from four 64-bit words, with the low word of each total first."""
    low, high, credits_low, credits_high = (int(word) for word in words)
    return SideTotals(low + (high << 64), credits_low + (credits_high << 64))


def encode_side_totals(totals: SideTotals) -> U64Array:
    """Encode an account's total debits and credits as the four words that `decode_side_totals` reads."""
    return np.array([word for total in totals for word in (total & ((1 << 64) - 1), total >> 64)], np.uint64)
