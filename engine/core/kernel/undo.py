"""The undo log with which a chain is rolled back. Old values are saved before each change and restored in reverse."""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import BUCKET, FLAGS_WORD, OVERDRAFT, SHIFT_32, allowance_of, is_counted
from engine.core.kernel.arrays import UNDO_COUNT, Tables, Work
from engine.core.kernel.reservations import REMAINING, relist_reservation, touch_reservation, unlist_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO

UNDO_PER_LEG: Final = 7
UNDO_WORDS: Final = 18

_ACCOUNT: Final = np.uint64(1)
_REMAINING: Final = np.uint64(2)
_LISTED: Final = np.uint64(3)
_UNLISTED: Final = np.uint64(4)
_ENDED: Final = np.uint64(5)
_REVERSED: Final = np.uint64(6)
_ALLOWANCE: Final = np.uint64(7)


@outlined
def _note(work: Work, what: U64, which: I64) -> U64:
    """Append an entry of the given kind to the undo log, and return its index."""
    undo_index = work.counts[UNDO_COUNT]
    work.counts[UNDO_COUNT] += ONE
    work.undo[undo_index, 0], work.undo[undo_index, 1] = what, np.uint64(which)
    return undo_index


@helper
def note_accounts(tables: Tables, work: Work, debit: I64, credit: I64) -> None:
    """Save a leg's two accounts and their velocity limit rows in the undo log. Call this before changing them."""
    _note_account(tables, work, debit)
    _note_account(tables, work, credit)
    if is_counted(tables.accounts, debit, credit):
        _note_allowances(tables, work, debit, credit)


@outlined
def _note_allowances(tables: Tables, work: Work, debit: I64, credit: I64) -> None:
    for side in range(2):
        velocity_row = allowance_of(tables.accounts, credit if side else debit, side)
        if velocity_row >= 0:
            undo_index = _note(work, _ALLOWANCE, velocity_row)
            for word in range(16):
                work.undo[undo_index, word + 2] = tables.allowances[velocity_row, word]


@outlined
def _note_account(tables: Tables, work: Work, row: I64) -> None:
    """Save an account's counters in the undo log, and for a bucket also its total of returned amounts."""
    undo_index = _note(work, _ACCOUNT, row)
    for word in range(8):
        work.undo[undo_index, word + 2] = tables.accounts[row, word + 2]
    if tables.accounts[row, FLAGS_WORD] & BUCKET != ZERO:
        share = np.int64(tables.accounts[row, FLAGS_WORD] >> SHIFT_32) - 1
        work.undo[undo_index, 10], work.undo[undo_index, 11] = (
            tables.accounts[share, OVERDRAFT],
            tables.accounts[share, OVERDRAFT + 1],
        )


@outlined
def note_remaining(tables: Tables, work: Work, row: I64) -> None:
    """Save a reservation's remaining amount in the undo log. Call this before committing or releasing it."""
    undo_index = _note(work, _REMAINING, row)
    work.undo[undo_index, 2] = tables.reservations[row, REMAINING]
    work.undo[undo_index, 3] = tables.reservations[row, REMAINING + 1]


@outlined
def note_listed(work: Work, row: I64) -> None:
    """Record in the undo log that a reservation was opened."""
    _note(work, _LISTED, row)


@outlined
def note_unlisted(tables: Tables, work: Work, row: I64, stored: I64) -> None:
    """Record in the undo log that a reservation ended. `stored_index` identifies its RESERVE.

    The whole row is saved, because a later leg may reuse the row for a new reservation.
    """
    undo_index = _note(work, _UNLISTED, row)
    for word in range(16):
        work.undo[undo_index, word + 2] = tables.reservations[row, word]
    _note(work, _ENDED, stored)


@outlined
def note_reversed(work: Work, stored: I64) -> None:
    """Save a stored transfer's reversed total in the undo log. Call this before increasing the total."""
    undo_index, preloaded_count = _note(work, _REVERSED, stored), len(work.known_rows)
    for word in range(2):
        if stored < preloaded_count:
            work.undo[undo_index, word + 2] = work.known_reversed[stored, word]
        else:
            work.undo[undo_index, word + 2] = work.reversed[stored - preloaded_count, word]


@outlined
def roll_back(tables: Tables, work: Work) -> None:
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
        elif entry_kind == _ALLOWANCE:
            for word in range(16):
                tables.allowances[target, word] = work.undo[undo_index, word + 2]
        elif entry_kind == _REMAINING:
            tables.reservations[target, REMAINING] = work.undo[undo_index, 2]
            tables.reservations[target, REMAINING + 1] = work.undo[undo_index, 3]
            touch_reservation(tables, target)
        elif entry_kind == _LISTED:
            unlist_reservation(tables, target)
        elif entry_kind == _UNLISTED:
            for word in range(16):
                tables.reservations[target, word] = work.undo[undo_index, word + 2]
            relist_reservation(tables, target)
        else:
            _restore_beside(work, undo_index, entry_kind, target)


@outlined
def _restore_beside(work: Work, at: U64, what: U64, which: I64) -> None:
    """Restore the end code or the reversed total of a stored record from an undo log entry."""
    preloaded_count = len(work.known_rows)
    if what == _ENDED:
        if which < preloaded_count:
            work.known_ended[which] = 0
        else:
            work.ended[which - preloaded_count] = 0
        return
    for word in range(2):
        if which < preloaded_count:
            work.known_reversed[which, word] = work.undo[at, word + 2]
        else:
            work.reversed[which - preloaded_count, word] = work.undo[at, word + 2]
