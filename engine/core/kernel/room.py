"""Computes an account's *room*: the amount that it can still be debited (side 0) or credited (side 1).

This is the only kernel module that knows which settings limit a balance. A maximum balance acts like a balance limit on
credits, and an account never has both. A bucket of a split account can have only a balance limit.
"""

import numpy as np

from engine.core.accounts.controls import BALANCE_MAX_WORD
from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, DEBITS_RESERVED, FLAGS_WORD
from engine.core.kernel.accounts import (
    BUCKET,
    CREDIT_LIMITED,
    DEBIT_LIMITED,
    SHARE,
    compute_bucket_available,
    compute_spending_cap,
    sum_used,
)
from engine.core.kernel.arrays import LedgerTables
from engine.core.kernel.controls import has_balance_max
from engine.core.kernel.u128 import I64, U64, ZERO, add, is_less, saturating_subtract


@helper
def describe_side(side: I64) -> tuple[I64, I64, I64, U64]:
    """Return the counter offsets and the limit flag of a side, as `engine.core.kernel.accounts` expects them."""
    if side:
        return np.int64(CREDITS_POSTED), np.int64(CREDITS_RESERVED), np.int64(DEBITS_POSTED), CREDIT_LIMITED
    return np.int64(DEBITS_POSTED), np.int64(DEBITS_RESERVED), np.int64(CREDITS_POSTED), DEBIT_LIMITED


@helper
def is_side_limited(tables: LedgerTables, account_row: I64, side: I64) -> bool:
    """Return whether a transfer without FORCE must fit in the room of an account side."""
    has_limit = tables.accounts[account_row, FLAGS_WORD] & (CREDIT_LIMITED if side else DEBIT_LIMITED) != ZERO
    return bool(has_limit or (side != 0 and has_balance_max(tables, account_row)))


@helper
def compute_side_cap(tables: LedgerTables, account_row: I64, side: I64) -> tuple[U64, U64]:
    """Return the most that the posted and reserved amounts of an account side may total."""
    _, _, opposite_word, limit_flag = describe_side(side)
    low, high = compute_spending_cap(tables.accounts, account_row, opposite_word, limit_flag)
    if side and has_balance_max(tables, account_row):
        controls = tables.controls
        return add(low, high, controls[account_row, BALANCE_MAX_WORD], controls[account_row, BALANCE_MAX_WORD + 1])
    return low, high


@outlined
def compute_room(tables: LedgerTables, account_row: I64, side: I64) -> tuple[bool, U64, U64]:
    """Return this group's room on an account side, as (is negative, low, high). The amount is 0 if it is negative.

    On a side without a limit, the room is the amount that brings the balance to zero.
    """
    posted, reserved, opposite_word, limit_flag = describe_side(side)
    if tables.accounts[account_row, FLAGS_WORD] & (BUCKET | SHARE) != ZERO:
        return compute_bucket_available(tables.accounts, account_row, posted, reserved, opposite_word, limit_flag)
    cap_low, cap_high = compute_side_cap(tables, account_row, side)
    used_low, used_high = sum_used(tables.accounts, account_row, posted, reserved)
    low, high = saturating_subtract(cap_low, cap_high, used_low, used_high)
    return is_less(cap_low, cap_high, used_low, used_high), low, high


@helper
def cap_at_available(tables: LedgerTables, account_row: I64, side: I64, low: U64, high: U64) -> tuple[U64, U64]:
    """Cap an amount at this group's room on an account side."""
    _, room_low, room_high = compute_room(tables, account_row, side)
    return (room_low, room_high) if is_less(room_low, room_high, low, high) else (low, high)


@helper
def exceeds_room(tables: LedgerTables, account_row: I64, side: I64, low: U64, high: U64) -> bool:
    """Return whether an account side is limited, and an amount does not fit in this group's room on that side."""
    if not is_side_limited(tables, account_row, side):
        return False
    is_negative, room_low, room_high = compute_room(tables, account_row, side)
    return bool(is_negative or is_less(room_low, room_high, low, high))
