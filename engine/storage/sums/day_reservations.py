"""Finds the reservations that were open at the end of a business day, and completes the events that end reservations.

A reservation made before the cutoff can have been open then only if it is still open, or if it was committed, released
or expired since. The result comes from the journal, so it never changes.
"""

from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS
from engine.core.kernel.arrays import RESERVATION_HIGH
from engine.core.kernel.reservations import OPEN, POSITION, RESERVED_AT
from engine.core.ledger_state import Book
from engine.core.outcomes import EFFECT_MAX
from engine.core.records import (
    AMOUNT,
    FOLLOWED,
    ID,
    LAST,
    REFERENCE,
    TIMESTAMP,
    Kind,
    Words,
    as_words,
    codes_of,
    kinds_of,
    outcomes_of,
)
from engine.storage.batch_loader import Loader
from engine.storage.events import Events
from engine.storage.jit import LAST_EFFECTIVE
from engine.storage.journal.journal import BLOCKS_AT_ONCE, Journal
from engine.storage.journal.step_rows import steps_of_rows
from engine.storage.sums.day_totals import DECIDED

AGES: Final = (0, 2, 8, 31)
"""The lower bounds, in days, of the age ranges in a report of open reservations."""
HOLDS_AT_ONCE: Final = 1 << 15
"""Number of reservation rows that one call scans on the apply thread, while payments wait."""
NAMES: Final = 1 << 16
"""Approximate number of reservation ids that one scan of the journal collects."""
_ENDING: Final = np.array([Kind.COMMIT, Kind.RELEASE, Kind.EXPIRE], np.uint8)


class Followed(NamedTuple):
    """The reservations that were committed, released or expired in one piece of the journal."""

    names: Words
    """Shape (n, 2): the distinct ids of those reservations."""
    end: int
    """The position up to which the journal was read."""
    log_index: int
    """The log index of the last block that was read."""


def still_open(book: Book, until_ns: int, first: int = 0) -> tuple[npt.NDArray[np.uint64], bool]:
    """Return the positions of open reservations made at or before `until_ns`, and whether the scan is finished.

    One call scans `RESERVATIONS_PER_SCAN` table rows from row `first` on. Call it on the apply thread.
    """
    row_count = int(book.tables.counters[RESERVATION_HIGH])
    # A view, because the table may have millions of rows.
    rows = book.tables.reservations[first : min(first + HOLDS_AT_ONCE, row_count)]
    positions = rows[(rows[:, RESERVED_AT] <= np.uint64(until_ns)) & (rows[:, OPEN] != 0), POSITION]
    return positions, first + HOLDS_AT_ONCE >= row_count


def followed_after(journal: Journal, after: Followed | None, first: int, end: int) -> Followed | None:
    """Scan the next piece of the journal between positions `first` and `end` for commits, releases and expiries.

    `previous` is the result of the previous call. Returns None at the end. Any thread that may read the store can call
    this.
    """
    id_arrays, last_header, count = [np.empty((0, 2), np.uint64)], None, 0
    blocks = journal.blocks_from(first) if after is None else journal.blocks_after(after.end, after.log_index)
    with closing(blocks):
        for block in islice(blocks, BLOCKS_AT_ONCE):
            if block.header.first_position >= end or count >= NAMES:
                break
            last_header = block.header
            # The day may end in the middle of the first block.
            rows = block.rows[max(0, first - last_header.first_position) :]
            rows = rows[np.isin(kinds_of(rows[:, LAST]), _ENDING) & (outcomes_of(rows[:, LAST]) <= EFFECT_MAX)]
            expired = (kinds_of(rows[:, LAST]) == Kind.EXPIRE)[:, None]
            id_arrays.append(np.where(expired, rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2]))
            count += len(rows)
    return (
        None
        if last_header is None
        else Followed(np.unique(np.concatenate(id_arrays), axis=0), last_header.end_position, last_header.log_index)
    )


def ages_at(journal: Journal, book: Book, positions: npt.NDArray[np.uint64], cut_ns: int) -> list[int]:
    """Count the reservations at `positions` that this group coordinated, by their age range at the day's cutoff."""
    positions = np.unique(positions)
    rows = journal.rows_at(positions)
    is_own = np.fromiter(map(book.tells, positions.tolist()), np.bool_, len(positions))
    reserved_ns = rows[
        is_own & np.isin(steps_of_rows(rows), DECIDED) & (kinds_of(rows[:, LAST]) == Kind.RESERVE), TIMESTAMP
    ]
    return by_age(reserved_ns, cut_ns)


def by_age(made_ns: npt.NDArray[np.uint64], cut_ns: int) -> list[int]:
    """Count reservation times by their age in whole days at `cutoff_ns`, in the ranges of `AGE_RANGE_DAYS`."""
    days = (np.uint64(cut_ns) - made_ns) // np.uint64(DAY_NS)
    counts: list[int] = np.bincount(np.searchsorted(AGES, days, side="right") - 1, minlength=len(AGES)).tolist()
    return counts


# Events that end a reservation are incomplete: an EXPIRE row has no code or reference, and a RELEASE row has no amount.
#
# The missing values come from the RESERVE row earlier in the same journal. Neither that row nor an ended reservation's
# committed total ever changes, so the event is identical every time it is read.

COMMITS_COUNTED: Final = 2
"""The first log record version for which the id index has committed totals (`engine.storage.ids.entries`)."""
_ENDED_BY_ENGINE: Final = (Kind.EXPIRE, Kind.RELEASE)
_NONE: Final = np.empty(0, np.int64)


def ended_in(found: Events) -> npt.NDArray[np.int64]:
    """Return the indexes of the events that end a reservation by expiry or release."""
    if found.kinds.isdisjoint(_ENDED_BY_ENGINE):
        return _NONE
    last_words = as_words(found.packed)[:, LAST]
    kinds = kinds_of(last_words)
    return np.flatnonzero(
        (kinds == Kind.EXPIRE) | ((kinds == Kind.RELEASE) & (outcomes_of(last_words) <= LAST_EFFECTIVE))
    )


def reserved_by(loader: Loader, found: Events, ended: npt.NDArray[np.int64]) -> Words:
    """Return the RESERVE row, shape (k, 16), of each event in `ended`, with its amount set to the uncommitted
    remainder.

    The amount is 0 if the reservation predates committed totals. Call this on the apply thread.
    """
    rows = as_words(found.packed)[ended]
    expired = (kinds_of(rows[:, LAST]) == Kind.EXPIRE)[:, None]
    reservation_ids = np.where(expired, rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2])
    stored_positions = loader.positions_of(reservation_ids)
    reservations, is_stored = np.zeros((len(ended), LAST + 1), np.uint64), stored_positions >= 0
    positions, index = np.unique(stored_positions[is_stored].astype(np.uint64), return_inverse=True)
    reservations[is_stored] = loader.stored_at(positions).rows[index]
    amounts = _less(reservations[:, AMOUNT : AMOUNT + 2], loader.ids.committed(reservation_ids))
    is_counted = np.zeros(len(ended), np.bool_)
    is_counted[is_stored] = (loader.versions_at(positions) >= COMMITS_COUNTED)[index]
    reservations[:, AMOUNT : AMOUNT + 2] = np.where(is_counted[:, None], amounts, np.uint64(0))
    return reservations


def with_holds(found: Events, ended: npt.NDArray[np.int64], holds: Words, codes: frozenset[int]) -> Events:
    """Return the events with each EXPIRE's code and reference, and each RELEASE's amount, filled in from
    `reservations`.

    If `codes` is not empty, EXPIRE events with other codes are dropped.
    """
    rows = as_words(found.packed).copy()
    is_expiry = kinds_of(rows[ended, LAST]) == Kind.EXPIRE
    released, freed = ended[~is_expiry], holds[~is_expiry]
    rows[released, AMOUNT : AMOUNT + 2] = freed[:, AMOUNT : AMOUNT + 2]
    expired, holds = ended[is_expiry], holds[is_expiry]
    reservation_codes = codes_of(holds[:, LAST])
    rows[expired, REFERENCE : REFERENCE + 2] = holds[:, REFERENCE : REFERENCE + 2]
    rows[expired, LAST] |= reservation_codes
    is_wanted = np.ones(len(rows), np.bool_)
    if codes:
        is_wanted[expired] = np.isin(reservation_codes, list(codes))
    new_indexes = np.cumsum(is_wanted) - 1
    return found._replace(
        packed=rows[is_wanted].tobytes(),
        positions=found.positions[is_wanted],
        asked_by=found.asked_by[is_wanted],
        requested=tuple(
            (int(new_indexes[index]), low, high) for index, low, high in found.requested if is_wanted[index]
        ),
    )


def _less(amounts: Words, others: Words) -> Words:
    """Subtract two arrays of 128-bit amounts, each of shape (k, 2) with the low word first."""
    low = amounts[:, 0] - others[:, 0]
    high = amounts[:, 1] - others[:, 1] - (amounts[:, 0] < others[:, 0])
    return np.stack((low, high), axis=1)
