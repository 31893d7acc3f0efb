"""Rolls the ledger state forward over journal rows, executing each row that took effect without validating it."""

from typing import Final

import numpy as np

from engine.core.jit import entry, outlined
from engine.core.kernel.accounts import count, create_account, move, uncount, update_account
from engine.core.kernel.arrays import (
    LAST_TIMESTAMP,
    NEXT_POSITION,
    TABLES_TYPE,
    U64_TYPE,
    WORDS_TYPE,
    Tables,
    U64Array,
)
from engine.core.kernel.buckets import make_bucket
from engine.core.kernel.constants import FLAG_KEEP_REST, KIND_BUCKET, KIND_CREATE_ACCOUNT, KIND_EXPIRE, KIND_SETTINGS
from engine.core.kernel.reservations import commit, release, reserve
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    UPDATE_ACCOUNT,
    flags_of,
    is_payment,
    kind_of,
    outcome_of,
)
from engine.core.kernel.tables import find_account_anywhere, find_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO
from engine.core.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, ID, LAST, TIMESTAMP, Words

_LAST_EFFECTIVE: Final = np.uint64(9)


@outlined
def _find_account(tables: Tables, low: U64, high: U64) -> I64:
    """Find an account's row without consulting the slot map, which may have changed since the row was written."""
    return find_account_anywhere(tables, low, high)


@outlined
def _redo_followed(tables: Tables, rows: Words, at: I64, kind: U64) -> bool:
    """Replay a COMMIT, RELEASE or EXPIRE row, and return False if its reservation is not open."""
    reservation_row = find_reservation(tables, rows[at, FOLLOWED], rows[at, FOLLOWED + 1])
    if reservation_row < 0:
        return False
    if kind == COMMIT:
        commit(
            tables,
            reservation_row,
            rows[at, AMOUNT],
            rows[at, AMOUNT + 1],
            flags_of(rows[at, LAST]) & FLAG_KEEP_REST != ZERO,
        )
    elif kind == RELEASE or kind == KIND_EXPIRE:
        release(tables, reservation_row)
    else:
        return False
    return True


@outlined
def _redo(tables: Tables, rows: Words, at: I64, origin_ns: U64) -> bool:
    """Execute one journal row that took effect, and return False if it contradicts the ledger state."""
    kind = kind_of(rows[at, LAST])
    if kind == KIND_SETTINGS:
        return True
    if kind == KIND_CREATE_ACCOUNT:
        if _find_account(tables, rows[at, ID], rows[at, ID + 1]) >= 0:
            return False
        create_account(tables, rows, at, tables.counters[NEXT_POSITION])
        return True
    if kind == KIND_BUCKET:
        make_bucket(tables, rows, at, tables.counters[NEXT_POSITION])
        return True
    if kind == KIND_EXPIRE:
        return _redo_followed(tables, rows, at, kind)  # The reservation's accounts may belong to other groups.
    debit = _find_account(tables, rows[at, DEBIT], rows[at, DEBIT + 1])
    if kind == UPDATE_ACCOUNT:
        if debit >= 0:
            update_account(tables, rows, at, debit)
        return bool(debit >= 0)
    credit = _find_account(tables, rows[at, CREDIT], rows[at, CREDIT + 1])
    if debit < 0 or credit < 0:
        return False
    if is_payment(rows[at, LAST]):
        count(tables, debit, credit, rows[at, AMOUNT], rows[at, AMOUNT + 1], False)
    if kind == POST:
        move(tables, debit, credit, rows[at, AMOUNT], rows[at, AMOUNT + 1])
    elif kind == REVERSE:
        move(tables, credit, debit, rows[at, AMOUNT], rows[at, AMOUNT + 1])
        uncount(tables, debit, credit, origin_ns, rows[at, AMOUNT], rows[at, AMOUNT + 1])
    elif kind == RESERVE:
        reserve(tables, rows, at, debit, credit, tables.counters[NEXT_POSITION], rows[at, TIMESTAMP], ZERO)
    else:
        return _redo_followed(tables, rows, at, kind)
    return True


@entry((TABLES_TYPE, WORDS_TYPE, U64_TYPE))
def replay(tables: Tables, rows: Words, origins: U64Array) -> I64:
    """Replay journal rows, and return how many succeeded. A count below `len(rows)` means that the data is damaged.

    `origins`, shape (n,), holds for each REVERSE the time at which velocity limits counted its original.
    """
    counters = tables.counters
    for row_index in range(len(rows)):
        if rows[row_index, TIMESTAMP] <= counters[LAST_TIMESTAMP]:
            return row_index
        if outcome_of(rows[row_index, LAST]) <= _LAST_EFFECTIVE and not _redo(
            tables, rows, row_index, origins[row_index]
        ):
            return row_index
        counters[LAST_TIMESTAMP] = rows[row_index, TIMESTAMP]
        counters[NEXT_POSITION] += ONE
    return len(rows)
