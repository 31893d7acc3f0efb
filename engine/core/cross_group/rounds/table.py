"""The arrays in which a router follows many transactions. Each transaction is named by the index of its first row.

A *transaction* here is any transfer or chain, including one that runs in a single group.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit
from engine.core.cross_group.id_claims import CLAIM_WORDS
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import Words

Integers: TypeAlias = npt.NDArray[np.int64]


class Carrier(IntEnum):
    """The form in which a transaction travels to its groups."""

    LOCAL = 0
    """The transfers themselves, because one group has all of their accounts."""
    RUN = 1
    """Runs and a settlement (`engine.core.cross_group.runs`)."""
    STEPS = 2
    DRIVER = 3
    """None, because the transaction needs a driver after its ids are claimed."""


class Phase(IntEnum):
    """The work that a transaction sends next or is waiting for, or the way in which it ends."""

    CLAIM = 0
    """The claims of the ids, and the lookups of the originals."""
    START = 1
    """The local transfers, or the first RESERVE steps."""
    RESERVE = 2
    """The later RESERVE steps of a chain whose groups prepare in order."""
    DECIDE = 3
    ABORT = 4
    APPLY = 5
    APPLY_LATER = 6
    """COMMIT steps or a settlement, for which the caller does not wait."""
    ENDED = 7
    LEFT = 8
    COLLECTED = 9


# The columns of `RoundTable.entries`.
PHASE: Final = 0
PENDING: Final = 1
"""The number of claims, lookups, rows or steps that have no response yet."""
LEG_COUNT: Final = 2
CARRIER: Final = 3
PARTICIPANT_COUNT: Final = 4
PREPARED_COUNT: Final = 5
TRAITS: Final = 6
CALL: Final = 7
"""The transaction's index in the `calls` that `requests.sort_due_work` takes."""
REFUSAL: Final = 8
"""The participant's reason for a refusal, and the refused leg from bit 16 on."""
CLAIM_GROUP: Final = 9
"""The claim group of a row's id. Unlike the other columns, it is valid for every leg."""
_ENTRY_COLUMNS: Final = 10

# The bits of `TRAITS`.
NEEDS_CLAIMS: Final = 1
HAS_CLAIMS: Final = 2
HAS_RESERVATION: Final = 4
AWAITS_FINAL_STEPS: Final = 8
NEEDS_ORIGINALS: Final = 16
HAS_COORDINATOR: Final = 32
"""Set after the first lookup of a transaction with `NEEDS_ORIGINALS`. Its roles are provisional until then."""

# The columns of `RoundTable.roles`.
GROUP: Final = 0
TIMESTAMP: Final = 1
POSITION: Final = 2
"""With `TIMESTAMP`, this describes the group's RESERVE or DECIDE row."""
PREPARES_FIRST: Final = 3
"""Whether the later participants must wait for this one (`engine.core.cross_group.prepare_order`)."""
_ROLE_COLUMNS: Final = 4

# The offsets of the 128-bit values in `RoundTable.amounts`.
MOVED: Final = 0
RETURNED: Final = 2
DIGEST: Final = 4
_AMOUNT_COLUMNS: Final = 6

INTEGERS_TYPE: Final = types.int64[:, ::1]
WORDS_TYPE: Final = types.uint64[:, ::1]
ENDED, LEFT, COLLECTED = int(Phase.ENDED), int(Phase.LEFT), int(Phase.COLLECTED)


class RoundTable(NamedTuple):
    """Room for `n` rows, which calls fill from the start. A row is never reused, so its index is permanent."""

    rows: Words
    """The transfers as their callers sent them, shape (n, 16)."""
    sides: Sides
    entries: Integers
    """Each transaction's progress, at the index of its first row."""
    roles: Integers
    """Each cross-group transaction's groups, from twice its index on: the participants in the order in which they
    prepare, then the coordinator.
    """
    amounts: Words
    """Each leg's prepared or decided amounts, and at a first leg the digest. Only ordinary steps use them."""
    results: Words
    """Each leg's result as three words, which is final after its transaction has ended."""
    claims: Words


def allocate_table(rows: Words, sides: Sides) -> RoundTable:
    """Return a table that has room for exactly these transfers, shape (n, 16), and does not copy them."""
    count = len(rows)
    return RoundTable(
        rows,
        sides,
        np.empty((count, _ENTRY_COLUMNS), np.int64),
        np.empty((2 * count, _ROLE_COLUMNS), np.int64),
        np.empty((count, _AMOUNT_COLUMNS), np.uint64),
        np.empty((count, 3), np.uint64),
        np.empty((count, CLAIM_WORDS), np.uint64),
    )


def grow_table(table: RoundTable, row_count: int) -> RoundTable:
    """Return a writable copy of a table with room for `row_count` rows."""
    grown = allocate_table(np.empty((row_count, table.rows.shape[1]), np.uint64), np.empty((row_count, 2), np.uint16))
    arrays: Iterable[tuple[Any, Any]] = zip(table, grown, strict=True)
    for array, grown_array in arrays:
        grown_array[: len(array)] = array
    return grown


def get_coordinators(table: RoundTable, transactions: Integers) -> Integers:
    """Return the coordinator of each of some cross-group transactions."""
    coordinators: Integers = table.roles[2 * transactions + table.entries[transactions, PARTICIPANT_COUNT], GROUP]
    return coordinators


@cached_jit((INTEGERS_TYPE, types.int64, types.int64))
def collect_ended(entries: Integers, start: int, end: int) -> tuple[Integers, Integers]:
    """Return the rows that have newly got their results, and the transactions that have newly left, in a range of rows.

    A transaction leaves only after all of its responses have arrived.
    """
    ended_rows, left = np.empty(end - start, np.int64), np.empty(end - start, np.int64)
    ended_count = left_count = 0
    while start < end:
        entry = entries[start]
        if entry[PHASE] == ENDED:
            for row in range(start, start + entry[LEG_COUNT]):
                ended_rows[ended_count] = row
                ended_count += 1
            entry[PHASE] = COLLECTED
        elif entry[PHASE] == LEFT and not entry[PENDING]:
            left[left_count], entry[PHASE] = start, COLLECTED
            left_count += 1
        start += entry[LEG_COUNT]
    return ended_rows[:ended_count], left[:left_count]


@cached_jit((INTEGERS_TYPE, types.int64[::1]))
def list_legs(entries: Integers, transactions: Integers) -> Integers:
    """Return the rows of some transactions."""
    count = 0
    for transaction in transactions:
        count += entries[transaction, LEG_COUNT]
    rows, count = np.empty(count, np.int64), 0
    for transaction in transactions:
        for row in range(transaction, transaction + entries[transaction, LEG_COUNT]):
            rows[count] = row
            count += 1
    return rows
