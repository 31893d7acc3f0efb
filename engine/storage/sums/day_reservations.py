"""Finds the reservations that were open at the end of a business day.

A reservation made before the cutoff can have been open then only if it is still open, or if it was committed, released
or expired since. The result comes from the journal, so it never changes.
"""

from contextlib import closing
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS
from engine.core.formats.records import (
    FOLLOWED,
    ID,
    LAST_WORD,
    OPEN,
    TIMESTAMP,
    Kind,
    Words,
    extract_kinds,
    extract_outcomes,
)
from engine.core.kernel.arrays import RESERVATION_HIGH_WATER
from engine.core.kernel.reservations import POSITION, RESERVED_AT
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.core.scheme_options import mask_forced_commits
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.sums.day_totals import DECIDED_STEPS

AGE_RANGE_DAYS: Final = (0, 2, 8, 31)
"""The lower bounds, in days, of the age ranges in a report of open reservations."""
RESERVATIONS_PER_SCAN: Final = 1 << 15
"""Number of reservation rows that one call scans on the apply thread, while payments wait."""
ROWS_PER_SCAN: Final = 1 << 16
"""Approximate number of journal rows that one scan for ended reservations reads."""
_ENDING_KINDS: Final = np.array([Kind.COMMIT, Kind.RELEASE, Kind.EXPIRE], np.uint8)


class SettledReservations(NamedTuple):
    """The reservations that were committed, released or expired in one piece of the journal."""

    ids: Words
    """The distinct ids of the `n` reservations that were committed, released or expired. Shape (n, 2)."""
    forced_ids: Words
    """The same for forced commits, which `ids` omits. Such a commit may come long after its reservation expired."""
    end: int
    """The journal position up to which the scan for ended reservations has read."""


def scan_open_reservations(
    ledger_state: LedgerState, until_ns: int, first: int = 0
) -> tuple[npt.NDArray[np.uint64], bool]:
    """Return the positions of open reservations made at or before `until_ns`, and whether the scan is finished.

    One call scans `RESERVATIONS_PER_SCAN` table rows from row `first` on. Call it on the apply thread.
    """
    row_count = int(ledger_state.tables.counters[RESERVATION_HIGH_WATER])
    # A view, because the table may have millions of rows.
    rows = ledger_state.tables.reservations[first : min(first + RESERVATIONS_PER_SCAN, row_count)]
    positions = rows[(rows[:, RESERVED_AT] <= np.uint64(until_ns)) & (rows[:, OPEN] != 0), POSITION]
    return positions, first + RESERVATIONS_PER_SCAN >= row_count


def scan_settled_reservations(
    journal: Journal, previous: SettledReservations | None, first: int, end: int
) -> SettledReservations | None:
    """Scan the next piece of the journal between positions `first` and `end` for commits, releases and expiries.

    `previous` is the result of the previous call. Returns None at the end. Any thread that may read the store can call
    this.
    """
    id_arrays, position, count = list[Words](), first if previous is None else previous.end, 0
    forced_arrays = list[Words]()
    with closing(journal.spans_from(position, end, needs_hashes=False)) as spans:
        for span in spans:
            position = span.end_position
            # The day may end in the middle of the first block.
            rows = span.rows[max(0, first - span.first_position) :]
            rows = rows[
                np.isin(extract_kinds(rows[:, LAST_WORD]), _ENDING_KINDS)
                & (extract_outcomes(rows[:, LAST_WORD]) <= EFFECTIVE_OUTCOME_MAX)
            ]
            is_forced = mask_forced_commits(rows)
            forced_arrays.append(rows[is_forced, FOLLOWED : FOLLOWED + 2])
            rows = rows[~is_forced]
            is_expiry = (extract_kinds(rows[:, LAST_WORD]) == Kind.EXPIRE)[:, None]
            id_arrays.append(np.where(is_expiry, rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2]))
            count += len(span.rows)
            if count >= ROWS_PER_SCAN:
                break
    if not count:
        return None
    ids, forced_ids = (np.unique(np.concatenate(arrays), axis=0) for arrays in (id_arrays, forced_arrays))
    return SettledReservations(ids, forced_ids, position)


def count_reservations_by_age(
    journal: Journal, ledger_state: LedgerState, positions: npt.NDArray[np.uint64], cutoff_ns: int
) -> list[int]:
    """Count the reservations at `positions` that this group coordinated, by their age range at the day's cutoff."""
    positions = np.unique(positions)
    rows = journal.rows_at(positions)
    is_own = np.fromiter(map(ledger_state.is_own_row, positions.tolist()), np.bool_, len(positions))
    reserved_ns = rows[
        is_own & np.isin(read_row_steps(rows), DECIDED_STEPS) & (extract_kinds(rows[:, LAST_WORD]) == Kind.RESERVE),
        TIMESTAMP,
    ]
    return count_by_age(reserved_ns, cutoff_ns)


def count_by_age(reserved_ns: npt.NDArray[np.uint64], cutoff_ns: int) -> list[int]:
    """Count reservation times by their age in whole days at `cutoff_ns`, in the ranges of `AGE_RANGE_DAYS`."""
    days = (np.uint64(cutoff_ns) - reserved_ns) // np.uint64(DAY_NS)
    counts: list[int] = np.bincount(
        np.searchsorted(AGE_RANGE_DAYS, days, side="right") - 1, minlength=len(AGE_RANGE_DAYS)
    ).tolist()
    return counts
