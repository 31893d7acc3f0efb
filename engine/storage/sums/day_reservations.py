"""Reservations that were open when a business day ended, out of the journal: the same for ever.

They are those that are open still, and those that something was committed, released or expired of since.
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
"""Days from which on an age is told apart."""
HOLDS_AT_ONCE: Final = 1 << 15
"""Looked at while posts wait."""
NAMES: Final = 1 << 16
"""Looked for at a time, about."""
_ENDING: Final = np.array([Kind.COMMIT, Kind.RELEASE, Kind.EXPIRE], np.uint8)


class Followed(NamedTuple):
    """What a piece of the journal says of reservations."""

    names: Words
    """Ids of those that something became of, shape (n, 2), each once."""
    end: int
    """The position up to which it was read, and"""
    log_index: int
    """the log record there."""


def still_open(book: Book, until_ns: int, first: int = 0) -> tuple[npt.NDArray[np.uint64], bool]:
    """Return the positions of reservations that were made until then and are open, among some rows of the table from
    `first` on, and whether these are the last ones. On the apply thread."""
    high = int(book.tables.counters[RESERVATION_HIGH])
    rows = book.tables.reservations[first : min(first + HOLDS_AT_ONCE, high)]  # no copy of what may be millions
    made = rows[(rows[:, RESERVED_AT] <= np.uint64(until_ns)) & (rows[:, OPEN] != 0), POSITION]
    return made, first + HOLDS_AT_ONCE >= high


def followed_after(journal: Journal, after: Followed | None, first: int, end: int) -> Followed | None:
    """Read the next piece of the journal from position `first` to `end`; None behind the last. Any thread that may read
    the store."""
    found, last, count = [np.empty((0, 2), np.uint64)], None, 0
    blocks = journal.blocks_from(first) if after is None else journal.blocks_after(after.end, after.log_index)
    with closing(blocks):
        for block in islice(blocks, BLOCKS_AT_ONCE):
            if block.header.first_position >= end or count >= NAMES:
                break
            last = block.header
            rows = block.rows[max(0, first - last.first_position) :]  # a day may end within the first one
            rows = rows[np.isin(kinds_of(rows[:, LAST]), _ENDING) & (outcomes_of(rows[:, LAST]) <= EFFECT_MAX)]
            expired = (kinds_of(rows[:, LAST]) == Kind.EXPIRE)[:, None]
            found.append(np.where(expired, rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2]))
            count += len(rows)
    return (
        None if last is None else Followed(np.unique(np.concatenate(found), axis=0), last.end_position, last.log_index)
    )


def ages_at(journal: Journal, book: Book, positions: npt.NDArray[np.uint64], cut_ns: int) -> list[int]:
    """Count the reservations at these positions that this group decided, by their age at a cut, as `AGES` has them."""
    positions = np.unique(positions)
    rows = journal.rows_at(positions)
    own = np.fromiter(map(book.tells, positions.tolist()), np.bool_, len(positions))
    made = rows[own & np.isin(steps_of_rows(rows), DECIDED) & (kinds_of(rows[:, LAST]) == Kind.RESERVE), TIMESTAMP]
    return by_age(made, cut_ns)


def by_age(made_ns: npt.NDArray[np.uint64], cut_ns: int) -> list[int]:
    """Count times by their whole days before a cut, as `AGES` has them."""
    days = (np.uint64(cut_ns) - made_ns) // np.uint64(DAY_NS)
    counts: list[int] = np.bincount(np.searchsorted(AGES, days, side="right") - 1, minlength=len(AGES)).tolist()
    return counts


# What the events lack that end a reservation: an EXPIRE's row has neither code nor reference, a RELEASE's no amount.
#
# The RESERVE's own row has them. It stands earlier in the same journal and never changes, nor does what was committed
# of a reservation that has ended, so that both are told the same each time.

COMMITS_COUNTED: Final = 2
"""From this version of log records on, what is committed of a reservation is counted (`engine.storage.ids.entries`)."""
_ENDED_BY_ENGINE: Final = (Kind.EXPIRE, Kind.RELEASE)
_NONE: Final = np.empty(0, np.int64)


def ended_in(found: Events) -> npt.NDArray[np.int64]:
    """Return which events end a reservation without posting it."""
    if found.kinds.isdisjoint(_ENDED_BY_ENGINE):
        return _NONE
    meta = as_words(found.packed)[:, LAST]
    kinds = kinds_of(meta)
    return np.flatnonzero((kinds == Kind.EXPIRE) | ((kinds == Kind.RELEASE) & (outcomes_of(meta) <= LAST_EFFECTIVE)))


def reserved_by(loader: Loader, found: Events, ended: npt.NDArray[np.int64]) -> Words:
    """Return the rows of the RESERVEs that these events ended, shape (k, 16), each with what a RELEASE of it gives back
    as its amount. On the apply thread."""
    rows = as_words(found.packed)[ended]
    expired = (kinds_of(rows[:, LAST]) == Kind.EXPIRE)[:, None]
    names = np.where(expired, rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2])
    at = loader.positions_of(names)
    holds, known = np.zeros((len(ended), LAST + 1), np.uint64), at >= 0
    positions, index = np.unique(at[known].astype(np.uint64), return_inverse=True)
    holds[known] = loader.stored_at(positions).rows[index]
    amounts = _less(holds[:, AMOUNT : AMOUNT + 2], loader.ids.committed(names))
    is_counted = np.zeros(len(ended), np.bool_)
    is_counted[known] = (loader.versions_at(positions) >= COMMITS_COUNTED)[index]
    holds[:, AMOUNT : AMOUNT + 2] = np.where(is_counted[:, None], amounts, np.uint64(0))
    return holds


def with_holds(found: Events, ended: npt.NDArray[np.int64], holds: Words, codes: frozenset[int]) -> Events:
    """Return events whose EXPIREs have code and reference of their reservations, and whose RELEASEs have the amounts;
    of EXPIREs only those of `codes`, if any are asked for."""
    rows = as_words(found.packed).copy()
    is_expiry = kinds_of(rows[ended, LAST]) == Kind.EXPIRE
    released, freed = ended[~is_expiry], holds[~is_expiry]
    rows[released, AMOUNT : AMOUNT + 2] = freed[:, AMOUNT : AMOUNT + 2]
    expired, holds = ended[is_expiry], holds[is_expiry]
    of_holds = codes_of(holds[:, LAST])
    rows[expired, REFERENCE : REFERENCE + 2] = holds[:, REFERENCE : REFERENCE + 2]
    rows[expired, LAST] |= of_holds
    wanted = np.ones(len(rows), np.bool_)
    if codes:
        wanted[expired] = np.isin(of_holds, list(codes))
    number = np.cumsum(wanted) - 1
    return found._replace(
        packed=rows[wanted].tobytes(),
        positions=found.positions[wanted],
        asked_by=found.asked_by[wanted],
        requested=tuple((int(number[at]), low, high) for at, low, high in found.requested if wanted[at]),
    )


def _less(amounts: Words, others: Words) -> Words:
    """Subtract numbers of two words, low and high, shape (k, 2) both."""
    low = amounts[:, 0] - others[:, 0]
    high = amounts[:, 1] - others[:, 1] - (amounts[:, 0] < others[:, 0])
    return np.stack((low, high), axis=1)
