"""The compiled rule of conditions. `engine.core.conditions` has their format."""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.conditions import AT_MOST, AVAILABLE, NEGATIVE
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT, sum_undecided
from engine.core.formats.records import CREDITS_POSTED, DEBITS_POSTED, DEBITS_RESERVED, FLAGS_WORD, LAST_WORD
from engine.core.kernel.accounts import ACCEPTED, BUCKET, TRANSIT, sum_used
from engine.core.kernel.arrays import PAYMENT_RULES, RULES_VERSION, LedgerTables, WorkArrays
from engine.core.kernel.check_amount import read_requested_amount
from engine.core.kernel.constants import (
    OUTCOME_CONDITION_FAILED,
    OUTCOME_CONDITION_ON_SPLIT_ACCOUNT,
    OUTCOME_INSUFFICIENT_FUNDS,
)
from engine.core.kernel.room import compute_side_cap
from engine.core.kernel.u128 import ALL_ONES, I64, U64, ZERO, add, is_less, subtract

_AT_MOST: Final = np.uint64(AT_MOST)
_AVAILABLE: Final = np.uint64(AVAILABLE)
_NEGATIVE: Final = np.uint64(NEGATIVE)
_IN_DOUBT: Final = OUTCOME_INSUFFICIENT_FUNDS | IN_DOUBT_BIT
"""This reason is never stored. It shows the leader that the leg waits on its debit account."""


@outlined
def check_condition(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Return `ACCEPTED`, or a condition's refusal. An account in another group is skipped, as that group tests it."""
    account_row = work.debit_rows[record_index]
    flags = tables.accounts[account_row, FLAGS_WORD]
    if flags & TRANSIT != ZERO:
        return ACCEPTED
    if flags & BUCKET != ZERO:
        return OUTCOME_CONDITION_ON_SPLIT_ACCOUNT
    debits_low, debits_high, credits_low, credits_high = sum_undecided(tables, work, account_row)
    if work.counts[RULES_VERSION] < PAYMENT_RULES and debits_low | debits_high | credits_low | credits_high != ZERO:
        return _IN_DOUBT
    code, account = work.batch[record_index, LAST_WORD], tables.accounts[account_row]
    in_low, in_high = account[CREDITS_POSTED], account[CREDITS_POSTED + 1]
    out_low, out_high = add(account[DEBITS_POSTED], account[DEBITS_POSTED + 1], debits_low, debits_high)
    if code & _AVAILABLE != ZERO:
        in_low, in_high = compute_side_cap(tables, account_row, np.int64(0))
        out_low, out_high = sum_used(tables.accounts, account_row, np.int64(DEBITS_POSTED), np.int64(DEBITS_RESERVED))
    bound_low, bound_high = read_requested_amount(work, record_index)
    is_met_at_lowest = _is_met(code, in_low, in_high, out_low, out_high, bound_low, bound_high)
    in_low, in_high = _add_saturating(in_low, in_high, credits_low, credits_high)
    out_low, out_high = subtract(out_low, out_high, debits_low, debits_high)
    if is_met_at_lowest != _is_met(code, in_low, in_high, out_low, out_high, bound_low, bound_high):
        return _IN_DOUBT
    return ACCEPTED if is_met_at_lowest else OUTCOME_CONDITION_FAILED


@helper
def _is_met(code: U64, in_low: U64, in_high: U64, out_low: U64, out_high: U64, bound_low: U64, bound_high: U64) -> bool:
    """Test the balance `in` minus `out`, after adding the bound to the side that keeps both amounts unsigned."""
    if code & _NEGATIVE == ZERO:
        out_low, out_high = add(out_low, out_high, bound_low, bound_high)
    else:
        in_low, in_high = _add_saturating(in_low, in_high, bound_low, bound_high)
    if code & _AT_MOST != ZERO:
        return not is_less(out_low, out_high, in_low, in_high)
    return not is_less(in_low, in_high, out_low, out_high)


@helper
def _add_saturating(low: U64, high: U64, added_low: U64, added_high: U64) -> tuple[U64, U64]:
    """Add to an account's credits, which a huge overdraft limit can bring close to overflow."""
    sum_low, sum_high = add(low, high, added_low, added_high)
    return (ALL_ONES, ALL_ONES) if is_less(sum_low, sum_high, low, high) else (sum_low, sum_high)
