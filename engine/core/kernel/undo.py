"""The undo log that rolls back a chain of linked transfers.

Old values are saved before each change and restored in reverse.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import FLAGS_WORD, OVERDRAFT
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.accounts import BUCKET, find_velocity_row, has_velocity_rows
from engine.core.kernel.arrays import UNDO_COUNT, LedgerTables, WorkArrays
from engine.core.kernel.reservations import REMAINING, mark_reservation_dirty, relist_reservation, unlist_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO

UNDO_PER_LEG: Final = 7
UNDO_WORDS: Final = 18

_ACCOUNT: Final = np.uint64(1)
_REMAINING: Final = np.uint64(2)
_LISTED: Final = np.uint64(3)
_UNLISTED: Final = np.uint64(4)
_ENDED: Final = np.uint64(5)
_REVERSED: Final = np.uint64(6)
_VELOCITY_ROW: Final = np.uint64(7)


@outlined
def _append_entry(work: WorkArrays, entry_kind: U64, target: I64) -> U64:
    """Append an entry of the given kind to the undo log, and return its index."""
    undo_index = work.counts[UNDO_COUNT]
    work.counts[UNDO_COUNT] += ONE
    work.undo[undo_index, 0], work.undo[undo_index, 1] = entry_kind, np.uint64(target)
    return undo_index


@helper
def save_accounts(tables: LedgerTables, work: WorkArrays, debit: I64, credit: I64) -> None:
    """Save a transfer's two accounts and their velocity limit usage in the undo log. Call this before changing them."""
    _save_account(tables, work, debit)
    _save_account(tables, work, credit)
    if has_velocity_rows(tables.accounts, debit, credit):
        _save_velocity_rows(tables, work, debit, credit)


@outlined
def _save_velocity_rows(tables: LedgerTables, work: WorkArrays, debit: I64, credit: I64) -> None:
    for side in range(2):
        velocity_row = find_velocity_row(tables.accounts, credit if side else debit, side)
        if velocity_row >= 0:
            undo_index = _append_entry(work, _VELOCITY_ROW, velocity_row)
            for word in range(16):
                work.undo[undo_index, word + 2] = tables.velocity_rows[velocity_row, word]


@outlined
def _save_account(tables: LedgerTables, work: WorkArrays, account_row: I64) -> None:
    """Save an account's posted and reserved totals in the undo log.

    For a bucket of a split account, also save its running total of reserved amounts that were returned.
    """
    undo_index = _append_entry(work, _ACCOUNT, account_row)
    for word in range(8):
        work.undo[undo_index, word + 2] = tables.accounts[account_row, word + 2]
    if tables.accounts[account_row, FLAGS_WORD] & BUCKET != ZERO:
        share = np.int64(tables.accounts[account_row, FLAGS_WORD] >> SHIFT_32) - 1
        work.undo[undo_index, 10], work.undo[undo_index, 11] = (
            tables.accounts[share, OVERDRAFT],
            tables.accounts[share, OVERDRAFT + 1],
        )


@outlined
def save_remaining_amount(tables: LedgerTables, work: WorkArrays, reservation_row: I64) -> None:
    """Save a reservation's remaining amount in the undo log. Call this before committing or releasing it."""
    undo_index = _append_entry(work, _REMAINING, reservation_row)
    work.undo[undo_index, 2] = tables.reservations[reservation_row, REMAINING]
    work.undo[undo_index, 3] = tables.reservations[reservation_row, REMAINING + 1]


@outlined
def log_reservation_opened(work: WorkArrays, reservation_row: I64) -> None:
    """Record in the undo log that a reservation was opened."""
    _append_entry(work, _LISTED, reservation_row)


@outlined
def log_reservation_ended(tables: LedgerTables, work: WorkArrays, reservation_row: I64, stored_index: I64) -> None:
    """Record in the undo log that a reservation ended. `stored_index` identifies its RESERVE.

    The whole row is saved, because a later leg may reuse the row for a new reservation.
    """
    undo_index = _append_entry(work, _UNLISTED, reservation_row)
    for word in range(16):
        work.undo[undo_index, word + 2] = tables.reservations[reservation_row, word]
    _append_entry(work, _ENDED, stored_index)


@outlined
def save_reversed_total(work: WorkArrays, stored_index: I64) -> None:
    """Save in the undo log how much of a transfer has been reversed so far. Call this before increasing that total."""
    undo_index, preloaded_count = _append_entry(work, _REVERSED, stored_index), len(work.preloaded_rows)
    for word in range(2):
        if stored_index < preloaded_count:
            work.undo[undo_index, word + 2] = work.preloaded_reversed[stored_index, word]
        else:
            work.undo[undo_index, word + 2] = work.reversed[stored_index - preloaded_count, word]


@outlined
def roll_back(tables: LedgerTables, work: WorkArrays) -> None:
    """Restore every value in the undo log, newest first, and empty the log."""
    while work.counts[UNDO_COUNT] != ZERO:
        work.counts[UNDO_COUNT] -= ONE
        undo_index = work.counts[UNDO_COUNT]
        entry_kind, target = work.undo[undo_index, 0], np.int64(work.undo[undo_index, 1])
        if entry_kind == _ACCOUNT:
            for word in range(8):
                tables.accounts[target, word + 2] = work.undo[undo_index, word + 2]
            if tables.accounts[target, FLAGS_WORD] & BUCKET != ZERO:
                share = np.int64(tables.accounts[target, FLAGS_WORD] >> SHIFT_32) - 1
                tables.accounts[share, OVERDRAFT] = work.undo[undo_index, 10]
                tables.accounts[share, OVERDRAFT + 1] = work.undo[undo_index, 11]
        elif entry_kind == _VELOCITY_ROW:
            for word in range(16):
                tables.velocity_rows[target, word] = work.undo[undo_index, word + 2]
        elif entry_kind == _REMAINING:
            tables.reservations[target, REMAINING] = work.undo[undo_index, 2]
            tables.reservations[target, REMAINING + 1] = work.undo[undo_index, 3]
            mark_reservation_dirty(tables, target)
        elif entry_kind == _LISTED:
            unlist_reservation(tables, target)
        elif entry_kind == _UNLISTED:
            for word in range(16):
                tables.reservations[target, word] = work.undo[undo_index, word + 2]
            relist_reservation(tables, target)
        else:
            _restore_stored_record(work, undo_index, entry_kind, target)


@outlined
def _restore_stored_record(work: WorkArrays, undo_index: U64, entry_kind: U64, target: I64) -> None:
    """Undo the marking of a reservation as ended, or an increase of a transfer's reversed total, from an undo log
    entry.
    """
    preloaded_count = len(work.preloaded_rows)
    if entry_kind == _ENDED:
        if target < preloaded_count:
            work.preloaded_ended[target] = 0
        else:
            work.ended[target - preloaded_count] = 0
        return
    for word in range(2):
        if target < preloaded_count:
            work.preloaded_reversed[target, word] = work.undo[undo_index, word + 2]
        else:
            work.reversed[target - preloaded_count, word] = work.undo[undo_index, word + 2]
