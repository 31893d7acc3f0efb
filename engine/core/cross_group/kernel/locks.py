"""Counts the locks of prepared legs, and makes conflicting requests wait. `engine.core.cross_group.balance_locks` has
the rules.
"""

from typing import Final

import numpy as np

from engine.core.accounts.velocity_limits import NO_LIMIT_CODE
from engine.core.compiler.jit import helper, outlined
from engine.core.conditions import AT_MOST
from engine.core.cross_group.balance_locks import CREDIT_BOUNDS, DEBIT_BOUNDS, UNLIMITED_AMOUNT_MIN
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT
from engine.core.cross_group.kernel.prepared_legs import check_control, defer_stop_refusal
from engine.core.formats.records import AMOUNT, FLAGS_WORD, LAST_WORD, OVERDRAFT, VARIABLE_FLAGS
from engine.core.kernel.accounts import ACCEPTED, SHARE
from engine.core.kernel.arrays import (
    BALANCE_LOCK_COUNT,
    CEILING,
    FLOOR,
    GROUP,
    PAYMENT_RULES,
    ROUTE_RULES,
    RULES_VERSION,
    SETTLING,
    TESTED,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.constants import (
    FLAG_BALANCING_CREDIT,
    FLAG_BALANCING_DEBIT,
    FLAG_FORCE,
    KIND_ADJUST,
    OUTCOME_CREDIT_ACCOUNT_OVERFLOW,
    OUTCOME_DEBIT_ACCOUNT_OVERFLOW,
)
from engine.core.kernel.controls import read_control_word
from engine.core.kernel.room import cap_at_available
from engine.core.kernel.scheme_options import is_forced_commit, is_recall
from engine.core.kernel.stored_records import (
    COMMIT,
    RELEASE,
    RESERVE,
    REVERSE,
    UPDATE_ACCOUNT,
    extract_flag_bits,
    extract_kind,
    is_condition,
)
from engine.core.kernel.u128 import I64, TOP_BIT, U64, ZERO, is_less

_VARIABLE_FLAGS: Final = np.uint64(VARIABLE_FLAGS)
_AT_MOST: Final = np.uint64(AT_MOST)
_UNLIMITED_HIGH: Final = np.uint64(UNLIMITED_AMOUNT_MIN >> 64)
_BOUNDS: Final = np.array([DEBIT_BOUNDS, CREDIT_BOUNDS], np.uint64)
_SETS_BALANCE_MAX: Final = np.uint64(NO_LIMIT_CODE)
# These reasons are never stored. They only show the leader which of a request's accounts is locked.
_DEBIT_ACCOUNT_LOCKED: Final = OUTCOME_DEBIT_ACCOUNT_OVERFLOW | IN_DOUBT_BIT
_CREDIT_ACCOUNT_LOCKED: Final = OUTCOME_CREDIT_ACCOUNT_OVERFLOW | IN_DOUBT_BIT


@outlined
def count_leg_locks(
    tables: LedgerTables,
    work: WorkArrays,
    record_index: I64,
    low: U64,
    high: U64,
    bound_reason: U64,
    leg_count: I64,
    change: I64,
) -> None:
    """Add `change`, 1 or -1, to the locks of a leg that is not stored yet. (low, high) is its prepared amount."""
    last_word = work.batch[record_index, LAST_WORD]
    kind, flags = extract_kind(last_word), extract_flag_bits(last_word)
    requested_low, requested_high = work.requested[record_index, 0], work.requested[record_index, 1]
    is_cut_short = high < _UNLIMITED_HIGH and is_less(low, high, requested_low, requested_high)
    for side in range(2):
        account_row = work.credit_rows[record_index] if side else work.debit_rows[record_index]
        if work.sides[record_index, side] != tables.counters[GROUP] or account_row < 0:
            continue
        if kind == COMMIT or kind == RELEASE or (kind == KIND_ADJUST and low | high == ZERO):
            tables.locks[account_row, SETTLING + side] += change
        elif is_condition(last_word):
            if not side:
                _count_balance_lock(tables, account_row, TESTED + int(last_word & _AT_MOST != ZERO), change)
        elif is_recall(last_word):
            if side:
                _count_balance_lock(tables, account_row, FLOOR, change)
            if is_cut_short:
                _count_balance_lock(tables, account_row, CEILING + 1 - side, change)
        elif kind <= RESERVE and flags & _VARIABLE_FLAGS != ZERO:
            is_balancing, is_bound = (
                flags & (FLAG_BALANCING_CREDIT if side else FLAG_BALANCING_DEBIT) != ZERO,
                leg_count == 1,
            )
            for index in range(_BOUNDS.shape[1]):
                is_bound |= bound_reason == _BOUNDS[side, index]
            if is_balancing:
                _count_balance_lock(tables, account_row, FLOOR + side, change)
            if is_cut_short and (is_balancing or is_bound):
                _count_balance_lock(tables, account_row, CEILING + side, change)


@helper
def _count_balance_lock(tables: LedgerTables, account_row: I64, column: int, change: I64) -> None:
    tables.locks[account_row, column] += change
    tables.counters[BALANCE_LOCK_COUNT] = np.uint64(np.int64(tables.counters[BALANCE_LOCK_COUNT]) + change)


@helper
def check_locks(tables: LedgerTables, work: WorkArrays, record_index: I64, refusal: U64, low: U64, high: U64) -> U64:
    """Return a request's `refusal`, or a provisional one if the request must wait for an undecided transaction.

    (low, high) is the amount that the request would move. This also applies the rules for controls
    (`engine.core.cross_group.kernel.prepared_legs`).
    """
    if refusal != ACCEPTED:
        is_recent = work.counts[RULES_VERSION] >= ROUTE_RULES
        return defer_stop_refusal(tables, work, record_index, refusal) if is_recent else refusal
    last_word = work.batch[record_index, LAST_WORD]
    is_control = extract_flag_bits(last_word) & FLAG_FORCE != ZERO or extract_kind(last_word) == UPDATE_ACCOUNT
    if is_control and work.counts[RULES_VERSION] >= ROUTE_RULES:
        refusal = check_control(tables, work, record_index, low, high)
    if tables.counters[BALANCE_LOCK_COUNT] == ZERO or refusal != ACCEPTED:
        return refusal
    return _find_conflict(tables, work, record_index, low, high)


@outlined
def _find_conflict(tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64) -> U64:
    kind = extract_kind(work.batch[record_index, LAST_WORD])
    if kind == UPDATE_ACCOUNT:
        return _DEBIT_ACCOUNT_LOCKED if _changes_locked_limit(tables, work, record_index) else ACCEPTED
    debit, credit = work.debit_rows[record_index], work.credit_rows[record_index]
    if debit < 0 or (kind <= RESERVE and low | high == ZERO):
        return ACCEPTED
    if (tables.accounts[debit, FLAGS_WORD] | tables.accounts[credit, FLAGS_WORD]) & SHARE != ZERO:
        return ACCEPTED
    is_settling = kind == COMMIT or kind == RELEASE or (kind == KIND_ADJUST and (low | high == ZERO or high >= TOP_BIT))
    takes_funds = not is_settling or is_forced_commit(work.batch[record_index, LAST_WORD])
    for field in range(2):
        account_row, side = credit if field else debit, np.int64((field == 1) != (kind == REVERSE))
        is_locked = tables.locks[account_row, CEILING + 1 - side] != 0 or tables.locks[account_row, TESTED + side] != 0
        if work.counts[RULES_VERSION] < PAYMENT_RULES or (is_settling and side == 0):
            is_locked |= tables.locks[account_row, TESTED + 1 - side] != 0
        if is_settling:
            is_locked |= tables.locks[account_row, CEILING + side] != 0
        if takes_funds and tables.locks[account_row, FLOOR + side] != 0:
            available_low, available_high = cap_at_available(tables, account_row, side, low, high)
            is_locked |= is_less(available_low, available_high, low, high)
        if is_locked:
            return _CREDIT_ACCOUNT_LOCKED if field else _DEBIT_ACCOUNT_LOCKED
    return ACCEPTED


@helper
def _changes_locked_limit(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Return whether an update changes the overdraft limit, or sets the maximum balance, of a locked account."""
    account_row, is_locked = work.debit_rows[record_index], False
    for column in range(SETTLING):
        is_locked |= tables.locks[account_row, column] != 0
    changed_bits = read_control_word(work.batch, record_index) & _SETS_BALANCE_MAX
    for word in range(2):
        changed_bits |= work.batch[record_index, AMOUNT + word] ^ tables.accounts[account_row, OVERDRAFT + word]
    return bool(is_locked and changed_bits != ZERO)
