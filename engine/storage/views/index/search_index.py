"""The search index of the views, which finds transfers by reference, by original transfer, or by account if they moved
no money.

An index entry is one u64 and a booking time. From the top, the word holds 32 bits of the hash of the search term, the
row's offset from the run's first position, and a bit that is 1 if this group reports the transfer in a search of all
groups. In a run, entries are sorted by hash and then by time. In the tail, they are in journal order.

These terms are indexed, each kind under its own hash seed:

- the reference of a transfer;
- the reference of an account;
- the id of a dependent transfer's original;
- both accounts of a transfer that posted nothing, such as a reservation, a release or a refusal.

Posted transfers are found through the accounts' entries, so a plain transfer without a reference has no index entry.

For a cross-group transaction, each group indexes only the step that ends it there, and the coordinator reports it. The
original transfer's id is indexed for every step.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    OUTCOME_SHIFT,
    REFERENCE,
    STEP_SHIFT,
    TIMESTAMP,
    Words,
)
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.constants import (
    KIND_ADJUST,
    KIND_COMMIT,
    KIND_CREATE_ACCOUNT,
    KIND_EXPIRE,
    KIND_POST,
    KIND_REVERSE,
    OUTCOME_SECURED,
    OUTCOME_WITHDRAWN,
    STEP_RESERVE,
)
from engine.core.kernel.u128 import ALL_ONES, ONE, ZERO
from engine.core.ledger_state import LedgerState
from engine.core.placement import hash_id
from engine.core.routing.id_tables import hash_ids
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME, entry, helper
from engine.storage.views.index.block_rows import BlockRows
from engine.storage.views.index.entry_loops import U64Array

REFERENCE_SALT: Final = 0x7265666572656E63
ACCOUNT_REFERENCE_SALT: Final = 0x6163636F756E7473
ACCOUNT_SALT: Final = 0x6E616D6564206279
ORIGINAL_SALT: Final = 0x666F6C6C6F776564
"""Hash salt for indexing a commit, release or reversal under the id of the transfer that it refers to.

Each of the four kinds of search term has its own salt, so that they can share one index.
"""
ENTRIES_PER_ROW_MAX: Final = 4
NEVER_NS: Final = (1 << 63) - 1
"""A timestamp later than any real one, used as the earliest booking time if there are no search index entries."""

_CONFLICT_MIN: Final = np.uint64(10)
_CONFLICT_MAX: Final = np.uint64(39)
HASH_MASK: Final = np.uint64(0xFFFFFFFF00000000)
_REFERENCE_SALT_U64: Final = np.uint64(REFERENCE_SALT)
_ACCOUNT_REFERENCE_SALT_U64: Final = np.uint64(ACCOUNT_REFERENCE_SALT)
_ACCOUNT_SALT_U64: Final = np.uint64(ACCOUNT_SALT)
_ORIGINAL_SALT_U64: Final = np.uint64(ORIGINAL_SALT)

_PAGE_WORDS: Final = 512
_PAGE_HEADER_WORDS: Final = 2
"""Size of LMDB's page header in 64-bit words. It precedes the first search index entry."""
_INTERPOLATION_STEPS_MAX: Final = 4

_NO_SIDES: Final[Sides] = np.empty((0, 2), np.uint16)
_NO_TIMES: Final = np.empty(0, np.uint64)
_NO_REPORTED_FLAGS: Final = np.empty(0, np.bool_)


@helper
def _append_entry(
    entries: U64Array,
    entry_times: U64Array,
    count: int,
    term: U64Array,
    seed: np.uint64,
    entry_word: np.uint64,
    booked_ns: np.uint64,
) -> int:
    """Append an index entry for the 128-bit search term `term`, shape (2,), and return the new count."""
    entries[count] = (hash_id(term[0], term[1], seed) & HASH_MASK) | entry_word
    entry_times[count] = booked_ns
    return count + 1


@entry(
    types.int64(
        types.Array(types.uint64, 2, "C", readonly=True),
        *(types.uint64[::1], types.uint16[:, ::1], types.boolean[::1]),
        *(types.uint64, types.uint64, types.uint64),
        *(types.uint64[::1], types.uint64[::1], types.int64),
    )
)
def _collect_entries(
    rows: Words,
    times: U64Array,
    sides: Sides,
    is_reported: npt.NDArray[np.bool_],
    group: np.uint64,
    first_offset: np.uint64,
    seed: np.uint64,
    entries: U64Array,
    entry_times: U64Array,
    count: int,
) -> int:
    """Append the search index entries for a journal block's rows after the first `count`, and return the new count.

    `times` holds the booking times, or is empty if they equal the timestamps. `sides` and `is_reported` describe the
    block's last rows, which belong to cross-group transactions: the groups that own their accounts, and whether this
    group returns them in searches.
    """
    local_row_count = len(rows) - len(sides)
    for row in range(len(rows)):
        last_word = rows[row, LAST_WORD]
        kind, outcome = (last_word >> KIND_SHIFT) & BYTE_MASK, (last_word >> OUTCOME_SHIFT) & LOW_16_MASK
        took_effect = outcome != ZERO and outcome <= LAST_EFFECTIVE_OUTCOME
        offset_bits = (first_offset + np.uint64(row)) << ONE
        booked_ns = times[row] if len(times) else rows[row, TIMESTAMP]
        has_reference = rows[row, REFERENCE] | rows[row, REFERENCE + 1] != ZERO
        if kind == KIND_CREATE_ACCOUNT:
            if has_reference and took_effect:
                salted_seed = seed ^ _ACCOUNT_REFERENCE_SALT_U64
                count = _append_entry(
                    entries,
                    entry_times,
                    count,
                    rows[row, REFERENCE : REFERENCE + 2],
                    salted_seed,
                    offset_bits | ONE,
                    booked_ns,
                )
            continue
        if kind == KIND_EXPIRE:  # An EXPIRE row carries its reservation's id.
            count = _append_entry(
                entries, entry_times, count, rows[row, ID : ID + 2], seed ^ _ORIGINAL_SALT_U64, offset_bits, booked_ns
            )
            continue
        is_id_conflict = _CONFLICT_MIN <= outcome <= _CONFLICT_MAX  # The id belongs to another transfer.
        if kind == ZERO or kind > KIND_ADJUST or is_id_conflict or ALL_ONES in (rows[row, DEBIT], rows[row, CREDIT]):
            continue
        if outcome == OUTCOME_WITHDRAWN:
            continue  # The chain has not ended, because it can run again.
        if kind >= KIND_COMMIT:
            count = _append_entry(
                entries,
                entry_times,
                count,
                rows[row, FOLLOWED : FOLLOWED + 2],
                seed ^ _ORIGINAL_SALT_U64,
                offset_bits,
                booked_ns,
            )
        if last_word >> STEP_SHIFT == STEP_RESERVE and outcome == OUTCOME_SECURED:
            continue  # A later step ends this transaction and is indexed instead.
        if has_reference:
            entry_word = offset_bits | (ONE if row < local_row_count or is_reported[row - local_row_count] else ZERO)
            salted_seed = seed ^ _REFERENCE_SALT_U64
            count = _append_entry(
                entries, entry_times, count, rows[row, REFERENCE : REFERENCE + 2], salted_seed, entry_word, booked_ns
            )
        if took_effect and kind in (KIND_POST, KIND_COMMIT, KIND_REVERSE):
            continue
        for side in range(2):
            if row < local_row_count or np.uint64(sides[row - local_row_count, side]) == group:
                account_id = rows[row, 2 + 2 * side : 4 + 2 * side]
                count = _append_entry(
                    entries, entry_times, count, account_id, seed ^ _ACCOUNT_SALT_U64, offset_bits, booked_ns
                )
    return count


class SearchEntries(NamedTuple):
    """A set of n search index entries with their booking times."""

    words: U64Array
    """The `n` search index entries, each packed into 64 bits. Shape (n,).

    An entry holds the search term's hash, the journal row's offset, and a bit that says whether this group returns the
    transfer in a search of all groups.
    """
    times: U64Array
    """The booking time of the transfer that each of the `n` search index entries points to. Shape (n,)."""

    def first_ns(self) -> int:
        """Return the earliest booking time, or `NEVER_NS` if there are no entries."""
        return int(self.times.min(initial=np.uint64(NEVER_NS)))

    def sorted_by_hash(self) -> SearchEntries:
        """Return the search index entries sorted by search term hash, then booking time, then journal position."""
        words = np.sort(self.words)
        times = np.empty(1 + int(_row_offsets(words).max(initial=0)), np.uint64)
        times[_row_offsets(self.words)] = self.times  # All entries of one row share its time.
        return SearchEntries(words, times[_row_offsets(words)])._sort_by_time()

    def select(self, indexes: npt.NDArray[np.int64]) -> SearchEntries:
        """Return the entries of one term, given their `indexes` in journal order, sorted by time."""
        return SearchEntries(self.words[indexes], self.times[indexes])._sort_by_time()

    def _sort_by_time(self) -> SearchEntries:
        """Reorder search index entries that share a term hash by booking time instead of journal position.

        The two orders differ only for cross-group transfers that another group decided earlier.
        """
        words, times = self
        if not ((times[1:] < times[:-1]) & (words[1:] >> SHIFT_32 == words[:-1] >> SHIFT_32)).any():
            return self
        order = np.lexsort((words & LOW_32_MASK, times, words >> SHIFT_32))
        return SearchEntries(words[order], times[order])


def _row_offsets(words: U64Array) -> U64Array:
    return (words & LOW_32_MASK) >> ONE


def find_term_slice(words: U64Array, term_hash: np.uint64) -> slice:
    """Return the slice of sorted index entries that match a hashed term."""
    start_index = _lower_bound(words, term_hash)
    if start_index == len(words) or words[start_index] & HASH_MASK != term_hash:
        return slice(0, 0)
    end, step = start_index, _PAGE_WORDS
    while end < len(words):  # Usually one iteration, because few terms have many entries.
        match_count = int(words[end : end + step].searchsorted(term_hash | LOW_32_MASK, "right"))
        end += match_count
        if match_count < step:
            break
        step *= 2
    return slice(start_index, end)


def _lower_bound(words: U64Array, term_hash: np.uint64) -> int:
    """Return the index of the first entry whose hash is at least `term_hash`.

    Hashes are uniform, so an interpolated guess reads a page or two. Binary search would read about ten, each possibly
    from disk.
    """
    low, high = 0, len(words)
    guess = int(term_hash) * high >> 64
    for _ in range(_INTERPOLATION_STEPS_MAX):
        page = (guess + _PAGE_HEADER_WORDS) // _PAGE_WORDS * _PAGE_WORDS - _PAGE_HEADER_WORDS
        start_index, end = max(low, page), min(high, page + _PAGE_WORDS)
        index_in_page = int(words[start_index:end].searchsorted(term_hash))
        if 0 < index_in_page < end - start_index:
            return start_index + index_in_page
        if index_in_page:
            low = guess = end
        else:
            high, guess = start_index, start_index - 1
        if low >= high:
            return low
    return low + int(words[low:high].searchsorted(term_hash))


def concatenate_ranges(starts: npt.NDArray[np.int64], ends: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the concatenation of the half-open integer ranges from each start to its end."""
    is_nonempty = ends > starts
    return np.concatenate(
        [np.empty(0, np.int64), *map(np.arange, starts[is_nonempty].tolist(), ends[is_nonempty].tolist(), strict=True)]
    )


def hash_search_term(term: bytes, salt: int, seed: int) -> np.uint64:
    """Hash a search term with the salt of its kind. Terms can collide, so the caller must check the matching rows."""
    term_hash: np.uint64 = hash_ids(np.frombuffer(term, np.uint64).reshape(1, 2), seed ^ salt)[0] & HASH_MASK
    return term_hash


class SearchIndexTail:
    """The in-memory search index entries of the newest journal rows, which are not in a stored index run yet.

    One thread at a time appends, and other threads read snapshots.
    """

    def __init__(self) -> None:
        """Start empty. The arrays grow with the entries, because a plain post without a reference has none."""
        self._entries = SearchEntries(np.empty(0, np.uint64), np.empty(0, np.uint64))
        self._count = 0

    def append(self, block: BlockRows, offset: int, ledger_state: LedgerState) -> None:
        """Append the search index entries of journal rows that start `offset` rows after the first indexed row."""
        rows, sides, times, group = block.rows, block.sides, block.times, block.group
        self._ensure_capacity(ENTRIES_PER_ROW_MAX * len(rows))
        is_reported = _NO_REPORTED_FLAGS if block.is_reported is None else block.is_reported
        if not ledger_state.is_own_row(block.header.first_position):
            step_row_count = 0 if sides is None else len(sides)
            local_sides = np.full((len(rows) - step_row_count, 2), group, np.uint16)
            sides = local_sides if sides is None else np.concatenate((local_sides, sides))
            is_reported = np.zeros(len(rows), np.bool_)
        self._count = _collect_entries(
            rows if rows.flags.aligned else np.array(rows),
            _NO_TIMES if times is None else times,
            _NO_SIDES if sides is None else sides,
            is_reported,
            np.uint64(group),
            np.uint64(offset),
            np.uint64(ledger_state.hash_seed),
            *self._entries,
            self._count,
        )

    def snapshot(self) -> SearchEntries:
        """Return the current entries as views that later appends do not change."""
        entries, count = self._entries, self._count
        return SearchEntries(entries.words[:count], entries.times[:count])

    def drop_first(self, count: int, row_count: int) -> None:
        """Drop the first `count` entries, which belong to the first `row_count` rows. Snapshots stay valid."""
        words, times = self.snapshot()
        self._entries = SearchEntries(words[count:] - np.uint64(row_count << 1), times[count:].copy())
        self._count -= count

    def _ensure_capacity(self, extra_count: int) -> None:
        capacity = len(self._entries.words)
        if self._count + extra_count <= capacity:
            return
        grown_entries = SearchEntries(
            *(np.empty(max(2 * capacity, self._count + extra_count), np.uint64) for _ in range(2))
        )
        for old_column, new_column in zip(self._entries, grown_entries, strict=True):
            new_column[: self._count] = old_column[: self._count]
        self._entries = grown_entries
