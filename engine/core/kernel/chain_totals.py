"""Adds up what the earlier legs of a chain have paid from or to an account, for the account's limit per payment."""

import numpy as np

from engine.core.accounts.velocity_limits import PAYMENT_LIMIT_WORD
from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import AMOUNT, LAST_WORD
from engine.core.kernel.accounts import find_velocity_row, has_velocity_rows
from engine.core.kernel.arrays import CHAIN_TOTALS, PAYMENT_RULES, RULES_VERSION, LedgerTables, WorkArrays
from engine.core.kernel.stored_records import is_payment
from engine.core.kernel.u128 import ALL_ONES, I64, TOP_BIT, ZERO, add


@helper
def set_chain_totals(
    tables: LedgerTables, work: WorkArrays, first_record: I64, first_row: I64, record_index: I64
) -> None:
    """Write `CHAIN_TOTALS` for a leg that is validated next. Call `clear_chain_totals` after the validation.

    The earlier legs start at the batch index `first_record`, and the rows with their amounts start at `first_row`.
    """
    debit, credit = work.debit_rows[record_index], work.credit_rows[record_index]
    if debit >= 0 and credit >= 0 and has_velocity_rows(tables.accounts, debit, credit):
        _add_up_earlier_legs(tables, work, first_record, first_row, record_index)


@helper
def clear_chain_totals(work: WorkArrays) -> None:
    """Reset `CHAIN_TOTALS`, so that they do not count against a transfer of another chain."""
    work.counts[CHAIN_TOTALS] = work.counts[CHAIN_TOTALS + 1] = ZERO
    work.counts[CHAIN_TOTALS + 2] = work.counts[CHAIN_TOTALS + 3] = ZERO


@helper
def has_chain_totals(work: WorkArrays) -> bool:
    """Return whether earlier legs count against the limit per payment of either account."""
    debit_bits = work.counts[CHAIN_TOTALS] | work.counts[CHAIN_TOTALS + 1]
    return bool(debit_bits | work.counts[CHAIN_TOTALS + 2] | work.counts[CHAIN_TOTALS + 3] != ZERO)


@outlined
def _add_up_earlier_legs(
    tables: LedgerTables, work: WorkArrays, first_record: I64, first_row: I64, record_index: I64
) -> None:
    if work.counts[RULES_VERSION] < PAYMENT_RULES:
        return
    for side in range(np.int64(0), np.int64(2)):
        account_rows = work.credit_rows if side else work.debit_rows
        velocity_row = find_velocity_row(tables.accounts, account_rows[record_index], side)
        if velocity_row < 0 or tables.velocity_rows[velocity_row, PAYMENT_LIMIT_WORD + 1] == ALL_ONES:
            continue
        low = high = ZERO
        for leg in range(record_index - first_record):
            is_same_account = account_rows[first_record + leg] == account_rows[record_index]
            # A total of 2^127 exceeds every limit, so the sum stops there instead of wrapping around.
            if is_same_account and is_payment(work.batch[first_row + leg, LAST_WORD]) and high < TOP_BIT:
                low, high = add(low, high, work.batch[first_row + leg, AMOUNT], work.batch[first_row + leg, AMOUNT + 1])
        work.counts[CHAIN_TOTALS + 2 * side], work.counts[CHAIN_TOTALS + 2 * side + 1] = low, high
