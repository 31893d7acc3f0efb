"""Rolls the ledger state forward over journal rows, executing each row that took effect without validating it."""

from typing import Final

import numpy as np

from engine.core.compiler.jit import entry, outlined
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, STEP_SHIFT, TIMESTAMP, Words
from engine.core.kernel.accounts import (
    add_velocity_usage,
    create_account,
    post_amount,
    refund_velocity_usage,
    update_account,
)
from engine.core.kernel.adjustments import apply_adjustment
from engine.core.kernel.arrays import (
    LAST_TIMESTAMP,
    NEXT_POSITION,
    NOW,
    TABLES_TYPE,
    U64_TYPE,
    WORDS_TYPE,
    LedgerTables,
    U64Array,
)
from engine.core.kernel.constants import (
    KIND_ADJUST,
    KIND_BUCKET,
    KIND_CREATE_ACCOUNT,
    KIND_EXPIRE,
    KIND_SETTINGS,
)
from engine.core.kernel.reservations import commit_reservation, release_reservation, reserve
from engine.core.kernel.scheme_options import is_forced_commit
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    UPDATE_ACCOUNT,
    extract_kind,
    extract_outcome,
    is_payment,
)
from engine.core.kernel.tables import find_account_anywhere, find_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO
from engine.core.split.kernel.buckets import create_bucket

_EFFECTIVE_OUTCOME_MAX: Final = np.uint64(9)


@outlined
def _find_account(tables: LedgerTables, low: U64, high: U64) -> I64:
    """Find an account's table index without checking which group owns it, because that may have changed since the
    journal row was written.
    """
    return find_account_anywhere(tables, low, high)


@outlined
def _replay_settlement(tables: LedgerTables, rows: Words, row_index: I64, kind: U64) -> bool:
    """Replay a COMMIT, RELEASE or EXPIRE row, and return False if its reservation must be open but is not."""
    reservation_row = find_reservation(tables, rows[row_index, FOLLOWED], rows[row_index, FOLLOWED + 1])
    if reservation_row < 0:
        return is_forced_commit(rows[row_index, LAST_WORD])
    if kind == COMMIT:
        commit_reservation(
            tables,
            reservation_row,
            rows[row_index, AMOUNT],
            rows[row_index, AMOUNT + 1],
            rows[row_index, LAST_WORD],
        )
    elif kind == RELEASE or kind == KIND_EXPIRE:
        release_reservation(tables, reservation_row)
    else:
        return False
    return True


@outlined
def _replay_row(tables: LedgerTables, rows: Words, row_index: I64, origin_ns: U64) -> bool:
    """Execute one journal row that took effect, and return False if it contradicts the ledger state."""
    kind = extract_kind(rows[row_index, LAST_WORD])
    if kind == KIND_SETTINGS:
        return True
    if kind == KIND_CREATE_ACCOUNT:
        if _find_account(tables, rows[row_index, ID], rows[row_index, ID + 1]) >= 0:
            return False
        create_account(tables, rows, row_index, tables.counters[NEXT_POSITION])
        return True
    if kind == KIND_BUCKET:
        create_bucket(tables, rows, row_index, tables.counters[NEXT_POSITION])
        return True
    if kind == KIND_EXPIRE:
        return _replay_settlement(
            tables, rows, row_index, kind
        )  # The reservation's accounts may belong to other groups.
    debit = _find_account(tables, rows[row_index, DEBIT], rows[row_index, DEBIT + 1])
    if kind == UPDATE_ACCOUNT:
        if debit >= 0:
            update_account(tables, rows, row_index, debit)
        return bool(debit >= 0)
    credit = _find_account(tables, rows[row_index, CREDIT], rows[row_index, CREDIT + 1])
    if debit < 0 or credit < 0:
        return False
    if is_payment(rows[row_index, LAST_WORD]):
        add_velocity_usage(tables, debit, credit, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1], False)
    if kind == POST:
        post_amount(tables, debit, credit, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1])
    elif kind == REVERSE:
        post_amount(tables, credit, debit, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1])
        refund_velocity_usage(tables, debit, credit, origin_ns, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1])
    elif kind == RESERVE:
        reserve(
            tables, rows, row_index, debit, credit, tables.counters[NEXT_POSITION], rows[row_index, TIMESTAMP], ZERO
        )
    elif kind == KIND_ADJUST:
        return apply_adjustment(tables, rows, row_index, rows[row_index, TIMESTAMP])
    else:
        if is_forced_commit(rows[row_index, LAST_WORD]):
            post_amount(tables, debit, credit, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1])
        return _replay_settlement(tables, rows, row_index, kind)
    return True


@outlined
def replay_local_row(tables: LedgerTables, rows: Words, row_index: I64, origin_ns: U64, record_ns: U64) -> bool:
    """Replay a row that no two-phase commit step stored, and return False if it contradicts the ledger state."""
    counters, timestamp_ns, last_word = tables.counters, rows[row_index, TIMESTAMP], rows[row_index, LAST_WORD]
    if timestamp_ns <= counters[LAST_TIMESTAMP] or timestamp_ns < record_ns or last_word >> STEP_SHIFT != ZERO:
        return False
    counters[NOW] = record_ns
    if extract_outcome(last_word) <= _EFFECTIVE_OUTCOME_MAX and not _replay_row(tables, rows, row_index, origin_ns):
        return False
    counters[LAST_TIMESTAMP] = timestamp_ns
    counters[NEXT_POSITION] += ONE
    return True


@entry((TABLES_TYPE, WORDS_TYPE, U64_TYPE, U64_TYPE))
def replay_event_rows(tables: LedgerTables, rows: Words, origins: U64Array, record_times: U64Array) -> I64:
    """Replay journal rows, and return how many succeeded. A count below `len(rows)` means that the data is damaged.

    `origins`, shape (n,), holds for each REVERSE the time at which velocity limits counted its original.
    `record_times`, shape (n,), holds the time of each row's log record.
    """
    for row_index in range(len(rows)):
        if not replay_local_row(tables, rows, row_index, origins[row_index], record_times[row_index]):
            return row_index
    return len(rows)
