"""Makes a control take effect after the transactions that were prepared on its account. Applies from log record 21 on.

**The problem.** A participant validates a transaction when it prepares it, but other groups show the transaction only
from its decision on. If a control made the prepared leg invalid in between, a caller could see the control, then see
the payee unpaid, and then see the payment. One group never behaves like that.

**The rules.** While an account has *prepared legs*, these requests are reported as in doubt:

1. A refusal because the account is frozen or blocked. The freeze or block itself is applied at once, because it must
   stop new payments during an outage too. Its response and the reads of the account wait in the leader.
2. An update that sets a velocity limit or a maximum balance, or that relaxes something while it leaves the account
   blocked. A transfer that such an update lets through would prove that the block is in force.
3. A transfer with FORCE that takes the account beyond a limit. A bucket of a split account never waits, because its own
   balance says nothing about the account's limit.

A lowered overdraft limit and an added balance limit need no rule, because they are refused unless the prepared amounts
fit. `engine.core.model.prepared_legs` specifies the same rules.

**The invariant.** No response depends on a control until the earlier transactions on its account are decided.

**After a crash.** Nothing needs recovery, because the rules read only the undecided amounts and the locks.

**Example.** Ann's payment to a shop in another group is prepared, and Ann is frozen. Her next payment waits. After the
shop has its money, that payment is refused with DEBIT_ACCOUNT_FROZEN.
"""

from typing import Final

import numpy as np

from engine.core.accounts.controls import LIFT_SHIFT
from engine.core.accounts.velocity_limits import DAY_LIMIT_WORD, DAY_USAGE, MONTH_LIMIT_WORD, MONTH_USAGE, NO_LIMIT_CODE
from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT
from engine.core.formats.records import AMOUNT, FLAGS_WORD, LAST_WORD, OVERDRAFT
from engine.core.formats.words import SHIFT_8
from engine.core.kernel.accounts import ACCEPTED, BUCKET, FROZEN, find_velocity_row, sets_velocity_limits
from engine.core.kernel.arrays import LOCK_COLUMNS, SETTLING, LedgerTables, WorkArrays
from engine.core.kernel.constants import (
    KIND_ADJUST,
    OUTCOME_CREDIT_ACCOUNT_FROZEN,
    OUTCOME_CREDITS_BLOCKED,
    OUTCOME_DEBIT_ACCOUNT_FROZEN,
    OUTCOME_DEBITS_BLOCKED,
)
from engine.core.kernel.controls import SETS_BLOCKS, read_blocks, read_control_word
from engine.core.kernel.room import compute_room, is_side_limited
from engine.core.kernel.scheme_options import extract_funding_kind
from engine.core.kernel.stored_records import COMMIT, RELEASE, REVERSE, UPDATE_ACCOUNT, extract_kind
from engine.core.kernel.u128 import I64, TOP_BIT, U64, ZERO, is_less, subtract

_NO_LIMIT_CODE: Final = np.uint64(NO_LIMIT_CODE)
_LIFT_SHIFT: Final = np.uint64(LIFT_SHIFT)
# These reasons are never stored. They only show the leader which of a request's accounts has the prepared legs.
_DEBIT_ACCOUNT_BUSY: Final = OUTCOME_DEBIT_ACCOUNT_FROZEN | IN_DOUBT_BIT
_CREDIT_ACCOUNT_BUSY: Final = OUTCOME_CREDIT_ACCOUNT_FROZEN | IN_DOUBT_BIT


@outlined
def has_prepared_legs(tables: LedgerTables, account_row: I64) -> bool:
    """Return whether an undecided transaction has reserved an amount on an account, or has locked it."""
    has_legs = False
    for word in range(4):
        has_legs |= tables.in_doubt[account_row, word] != ZERO
    for column in range(LOCK_COLUMNS):
        has_legs |= tables.locks[account_row, column] != 0
    return has_legs


@outlined
def defer_stop_refusal(tables: LedgerTables, work: WorkArrays, record_index: I64, refusal: U64) -> U64:
    """Return a transfer's `refusal`, or a provisional one if rule 1 applies."""
    if refusal == OUTCOME_DEBIT_ACCOUNT_FROZEN or refusal == OUTCOME_CREDIT_ACCOUNT_FROZEN:
        is_credit_field = refusal == OUTCOME_CREDIT_ACCOUNT_FROZEN
    elif refusal == OUTCOME_DEBITS_BLOCKED or refusal == OUTCOME_CREDITS_BLOCKED:
        is_reversal = extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE
        is_credit_field = (refusal == OUTCOME_CREDITS_BLOCKED) != is_reversal
    else:
        return refusal
    if is_credit_field:
        return _CREDIT_ACCOUNT_BUSY if has_prepared_legs(tables, work.credit_rows[record_index]) else refusal
    return _DEBIT_ACCOUNT_BUSY if has_prepared_legs(tables, work.debit_rows[record_index]) else refusal


@outlined
def check_control(tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64) -> U64:
    """Return `ACCEPTED`, or a provisional refusal, for a valid update or a valid forced transfer of (low, high)."""
    kind, debit = extract_funding_kind(work.batch[record_index, LAST_WORD]), work.debit_rows[record_index]
    if kind == UPDATE_ACCOUNT:
        must_wait = has_prepared_legs(tables, debit) and _must_follow_legs(tables, work, record_index)
        return _DEBIT_ACCOUNT_BUSY if must_wait else ACCEPTED
    if (
        debit < 0
        or kind == COMMIT
        or kind == RELEASE
        or low | high == ZERO
        or (kind == KIND_ADJUST and high >= TOP_BIT)
    ):
        return ACCEPTED
    for field in range(2):
        account_row, side = (
            work.credit_rows[record_index] if field else debit,
            np.int64((field == 1) != (kind == REVERSE)),
        )
        if _crosses_limit(tables, account_row, side, low, high) and has_prepared_legs(tables, account_row):
            return _CREDIT_ACCOUNT_BUSY if field else _DEBIT_ACCOUNT_BUSY
    return ACCEPTED


@helper
def _must_follow_legs(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Return whether rule 2 names an update."""
    account_row, control_word = work.debit_rows[record_index], read_control_word(work.batch, record_index)
    if ZERO < control_word & _NO_LIMIT_CODE < _NO_LIMIT_CODE or sets_velocity_limits(work.batch, record_index):
        return True
    blocks = read_blocks(tables, account_row)
    lifted_blocks = blocks & (control_word >> _LIFT_SHIFT)
    if (work.batch[record_index, LAST_WORD] >> SHIFT_8) & FROZEN != ZERO or (
        blocks == lifted_blocks and control_word & SETS_BLOCKS == ZERO
    ):
        return False
    changed_bits = lifted_blocks | (tables.accounts[account_row, FLAGS_WORD] & FROZEN)
    for word in range(2):
        changed_bits |= work.batch[record_index, AMOUNT + word] ^ tables.accounts[account_row, OVERDRAFT + word]
    return bool(changed_bits != ZERO)


@outlined
def _crosses_limit(tables: LedgerTables, account_row: I64, side: I64, low: U64, high: U64) -> bool:
    """Return whether forcing an amount on an account side could make a prepared leg invalid.

    Beyond a limit, a leg is prepared only with FORCE, or after its own transaction has brought or returned money. Many
    forced transfers can therefore be prepared at once.
    """
    if tables.accounts[account_row, FLAGS_WORD] & BUCKET != ZERO:
        return False
    is_crossed = False
    if is_side_limited(tables, account_row, side):
        is_negative, room_low, room_high = compute_room(tables, account_row, side)
        if is_negative:
            is_crossed = _has_prepared_inflow(tables, account_row, side)
        else:
            is_crossed = is_less(room_low, room_high, low, high)
    velocity_row = find_velocity_row(tables.accounts, account_row, side)
    if velocity_row >= 0:
        is_crossed |= _crosses_period_limit(tables, velocity_row, DAY_LIMIT_WORD, DAY_USAGE, low, high)
        is_crossed |= _crosses_period_limit(tables, velocity_row, MONTH_LIMIT_WORD, MONTH_USAGE, low, high)
    return is_crossed


@helper
def _has_prepared_inflow(tables: LedgerTables, account_row: I64, side: I64) -> bool:
    """Return whether an undecided transaction may add to the room of an account side."""
    opposite_bits = tables.in_doubt[account_row, 2 - 2 * side] | tables.in_doubt[account_row, 3 - 2 * side]
    return bool(opposite_bits != ZERO or tables.locks[account_row, SETTLING + side] != 0)


@helper
def _crosses_period_limit(tables: LedgerTables, velocity_row: I64, limit: I64, usage: I64, low: U64, high: U64) -> bool:
    row = tables.velocity_rows[velocity_row]
    left_low, left_high = subtract(row[limit], row[limit + 1], row[usage], row[usage + 1])
    is_within = not is_less(row[limit], row[limit + 1], row[usage], row[usage + 1])
    return bool(is_within and is_less(left_low, left_high, low, high))
