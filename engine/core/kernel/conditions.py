"""The compiled rule of conditions. `engine.core.conditions` has their format."""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.conditions import AT_MOST, AVAILABLE, NEGATIVE
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT, has_undecided
from engine.core.formats.records import CREDITS_POSTED, DEBITS_POSTED, DEBITS_RESERVED, FLAGS_WORD, LAST_WORD
from engine.core.kernel.accounts import ACCEPTED, BUCKET, TRANSIT, sum_used
from engine.core.kernel.arrays import LedgerTables, WorkArrays
from engine.core.kernel.check_amount import read_requested_amount
from engine.core.kernel.constants import (
    OUTCOME_CONDITION_FAILED,
    OUTCOME_CONDITION_ON_SPLIT_ACCOUNT,
    OUTCOME_INSUFFICIENT_FUNDS,
)
from engine.core.kernel.room import compute_side_cap
from engine.core.kernel.u128 import I64, U64, ZERO, add, is_less

_AT_MOST: Final = np.uint64(AT_MOST)
_AVAILABLE: Final = np.uint64(AVAILABLE)
_NEGATIVE: Final = np.uint64(NEGATIVE)


@outlined
def check_condition(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Return `ACCEPTED`, or a condition's refusal. An account in another group is skipped, as that group tests it."""
    account_row = work.debit_rows[record_index]
    flags = tables.accounts[account_row, FLAGS_WORD]
    if flags & TRANSIT != ZERO:
        return ACCEPTED
    if flags & BUCKET != ZERO:
        return OUTCOME_CONDITION_ON_SPLIT_ACCOUNT
    if has_undecided(tables, work, account_row):
        return OUTCOME_INSUFFICIENT_FUNDS | IN_DOUBT_BIT  # This reason is never stored. It names the debit account.
    bound_low, bound_high = read_requested_amount(work, record_index)
    is_met = _is_met(tables, account_row, work.batch[record_index, LAST_WORD], bound_low, bound_high)
    return ACCEPTED if is_met else OUTCOME_CONDITION_FAILED


@helper
def _is_met(tables: LedgerTables, account_row: I64, code: U64, bound_low: U64, bound_high: U64) -> bool:
    """Compare credits with debits, after adding the bound to the side that keeps both amounts unsigned."""
    account = tables.accounts[account_row]
    credits_low, credits_high = account[CREDITS_POSTED], account[CREDITS_POSTED + 1]
    debits_low, debits_high = account[DEBITS_POSTED], account[DEBITS_POSTED + 1]
    if code & _AVAILABLE != ZERO:
        credits_low, credits_high = compute_side_cap(tables, account_row, np.int64(0))
        debits_low, debits_high = sum_used(
            tables.accounts, account_row, np.int64(DEBITS_POSTED), np.int64(DEBITS_RESERVED)
        )
    if code & _NEGATIVE == ZERO:
        debits_low, debits_high = add(debits_low, debits_high, bound_low, bound_high)
    else:
        credits_low, credits_high = add(credits_low, credits_high, bound_low, bound_high)
        if is_less(credits_low, credits_high, bound_low, bound_high):  # A huge overdraft limit overflowed the sum.
            return bool(code & _AT_MOST == ZERO)
    if code & _AT_MOST != ZERO:
        return not is_less(debits_low, debits_high, credits_low, credits_high)
    return not is_less(credits_low, credits_high, debits_low, debits_high)
