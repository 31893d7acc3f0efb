"""Kernel functions for account rows: counters, balance limits, account commands and velocity limits.

Functions that work on either side of an account take word offsets. `posted` and `reserved` are that side's counters,
`opposite_word` is the other side's posted counter, and `limit_flag` is the flag that limits the side.
"""

from typing import Final

import numpy as np

from engine.core.accounts.limit_zones import SELECT_BUSINESS_DAYS, ZONE_BITS
from engine.core.accounts.velocity_limits import (
    DAY_USAGE,
    LIMIT_BITS,
    LIMIT_WORDS,
    MONTH_USAGE,
    NO_LIMIT_CODE,
    PERIOD_END,
    PERIOD_START,
    SETS_LIMITS_FLAG,
    SHORT_LIMIT_BITS,
    SHORT_SPILL_BITS,
    SHORT_WORD_COUNT,
    SHORT_ZONE_BIT,
    SPILL_BITS,
    UNDECIDED_USAGE,
    VELOCITY_FLAGS,
    ZONE_BIT,
    ZONE_FLAGS,
    ZONE_SHIFT,
)
from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import (
    AMOUNT,
    CREDITS_POSTED,
    CREDITS_RESERVED,
    DEBIT,
    DEBITS_POSTED,
    DEBITS_RESERVED,
    FLAGS_SHIFT,
    FLAGS_WORD,
    ID,
    LAST_WORD,
    LEDGER,
    LEDGER_WORD,
    OVERDRAFT,
    SHARE_NETTING_THRESHOLD,
    TIMESTAMP,
    AccountFlag,
    Words,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_8, SHIFT_16, SHIFT_32
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ACCOUNT_NOT_FOUND,
    ACCOUNT_REMOTE,
    DAY_END_NS,
    DEFAULT_ZONE,
    HASH_SEED,
    IN_DOUBT_RULES,
    ISOLATION_RULES,
    MONTH_END_NS,
    NOW,
    RULES_VERSION,
    VELOCITY_ROW_COUNT,
    LedgerTables,
    U64Array,
    WorkArrays,
)
from engine.core.kernel.constants import (
    OUTCOME_ACCOUNT_CLOSED,
    OUTCOME_ACCOUNT_ID_RESERVED,
    OUTCOME_ACCOUNT_IN_ANOTHER_GROUP,
    OUTCOME_ACCOUNT_IS_SPLIT,
    OUTCOME_ACCOUNT_LIMITS_CONFLICT,
    OUTCOME_ACCOUNT_NOT_EMPTY,
    OUTCOME_ACCOUNT_UNKNOWN,
    OUTCOME_ACCOUNT_VERSION_DIFFERS,
    OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_LEDGER_UNKNOWN,
    OUTCOME_LIMIT_BELOW_USE,
)
from engine.core.kernel.controls import (
    REDACTS,
    SETS_BLOCKS,
    SETS_LIMITS_BIT,
    adds_controls,
    decode_limit,
    extract_added_limit,
    read_control_word,
    set_controls,
    will_have_balance_max,
)
from engine.core.kernel.tables import insert_entry, is_home_group
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO, add, is_less, subtract
from engine.core.placement import hash_id
from engine.core.split.buckets import PAUSED_FLAG

DEBIT_LIMITED: Final = np.uint64(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS << 16)
CREDIT_LIMITED: Final = np.uint64(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS << 16)
FROZEN: Final = np.uint64(AccountFlag.FROZEN << 16)
CLOSED: Final = np.uint64(AccountFlag.CLOSED << 16)
TRANSIT: Final = np.uint64(AccountFlag.TRANSIT << 16)
BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
SHARE: Final = np.uint64(AccountFlag.SHARE << 16)
PAUSED: Final = np.uint64(PAUSED_FLAG << 16)
_BUCKET_OR_SHARE: Final = np.uint64((AccountFlag.BUCKET | AccountFlag.SHARE) << 16)
_STATUS_FLAGS: Final = np.uint64((AccountFlag.FROZEN | AccountFlag.CLOSED) << 16)
_NON_STATUS_MASK: Final = np.uint64(0xFFFFFFFFFFFFFFFF ^ ((AccountFlag.FROZEN | AccountFlag.CLOSED) << 16))

_ACCOUNT_FLAGS_MASK: Final = np.uint64(0xFF ^ SETS_LIMITS_FLAG)
_NETTING_THRESHOLD_HIGH: Final = np.uint64(SHARE_NETTING_THRESHOLD >> 64)
CHUNK_SHIFT: Final = 12
"""The right shift that converts a table row's index to the index of its chunk.

A chunk is 4096 rows (512 KiB), and is checkpointed as a unit.
"""

ACCEPTED: Final = np.uint64(0)


@helper
def increase_counter(table: Words, row: I64, word: I64, low: U64, high: U64) -> None:
    """Add an amount to a 128-bit counter in a table row. `word` is the counter's offset in 64-bit words."""
    table[row, word], table[row, word + 1] = add(table[row, word], table[row, word + 1], low, high)


@helper
def decrease_counter(table: Words, row: I64, word: I64, low: U64, high: U64) -> None:
    """Subtract an amount from a 128-bit counter in a table row. `word` is the counter's offset in 64-bit words."""
    table[row, word], table[row, word + 1] = subtract(table[row, word], table[row, word + 1], low, high)


@helper
def mark_account_dirty(tables: LedgerTables, account_row: I64) -> None:
    """Mark the chunk that holds this account as changed since the last checkpoint."""
    tables.dirty_accounts[account_row >> CHUNK_SHIFT] = 1


@helper
def post_amount(tables: LedgerTables, debited_row: I64, credited_row: I64, low: U64, high: U64) -> None:
    """Post an amount as a debit on one account and a credit on another."""
    increase_counter(tables.accounts, debited_row, DEBITS_POSTED, low, high)
    increase_counter(tables.accounts, credited_row, CREDITS_POSTED, low, high)
    mark_account_dirty(tables, debited_row)
    mark_account_dirty(tables, credited_row)


@helper
def post_via_transit(tables: LedgerTables, debited_row: I64, credited_row: I64, low: U64, high: U64) -> None:
    """Post an amount between a local account and a transit account.

    If the local account is a share account, its counters are netted before they can overflow. This is safe because
    callers see only its balance.
    """
    post_amount(tables, debited_row, credited_row, low, high)
    _net_if_near_overflow(tables.accounts, debited_row)
    _net_if_near_overflow(tables.accounts, credited_row)


@helper
def _net_if_near_overflow(accounts: Words, account_row: I64) -> None:
    if (
        accounts[account_row, DEBITS_POSTED + 1] >= _NETTING_THRESHOLD_HIGH
        and accounts[account_row, CREDITS_POSTED + 1] >= _NETTING_THRESHOLD_HIGH
    ):
        _net_share_counters(accounts, account_row)


@outlined
def _net_share_counters(accounts: Words, account_row: I64) -> None:
    """Subtract the smaller of posted debits and posted credits from both, to keep the counters from overflowing.

    This applies only to a share account, which books the money moved between the buckets of a split account.
    """
    if accounts[account_row, FLAGS_WORD] & SHARE == ZERO:
        return
    low, high = accounts[account_row, DEBITS_POSTED], accounts[account_row, DEBITS_POSTED + 1]
    if is_less(accounts[account_row, CREDITS_POSTED], accounts[account_row, CREDITS_POSTED + 1], low, high):
        low, high = accounts[account_row, CREDITS_POSTED], accounts[account_row, CREDITS_POSTED + 1]
    decrease_counter(accounts, account_row, DEBITS_POSTED, low, high)
    decrease_counter(accounts, account_row, CREDITS_POSTED, low, high)


@helper
def sum_used(accounts: Words, account_row: I64, posted: I64, reserved: I64) -> tuple[U64, U64]:
    """Return the posted plus the reserved amount on the debit or credit side of an account."""
    return add(
        accounts[account_row, posted],
        accounts[account_row, posted + 1],
        accounts[account_row, reserved],
        accounts[account_row, reserved + 1],
    )


@helper
def overflows(accounts: Words, account_row: I64, posted: I64, reserved: I64, low: U64, high: U64, rules: U64) -> bool:
    """Return whether adding an amount would raise an account's posted plus reserved debits (or credits) to 2^127 or
    more.

    From log format version 2 on, transit accounts never overflow, because their counters wrap around.
    """
    used_low, used_high = sum_used(accounts, account_row, posted, reserved)
    _, sum_high = add(used_low, used_high, low, high)
    if high < TOP_BIT and sum_high < TOP_BIT:
        return False
    return bool(rules < IN_DOUBT_RULES or accounts[account_row, FLAGS_WORD] & TRANSIT == ZERO)


@helper
def compute_spending_cap(accounts: Words, account_row: I64, opposite_word: I64, limit_flag: U64) -> tuple[U64, U64]:
    """Return the most that an account's debits (or credits) may total.

    The cap is the amount posted on the opposite side, plus the overdraft limit if this side has a balance limit.
    """
    low, high = accounts[account_row, opposite_word], accounts[account_row, opposite_word + 1]
    if accounts[account_row, FLAGS_WORD] & limit_flag != ZERO:
        low, high = add(low, high, accounts[account_row, OVERDRAFT], accounts[account_row, OVERDRAFT + 1])
    return low, high


@helper
def exceeds_limit(
    accounts: Words,
    account_row: I64,
    posted: I64,
    reserved: I64,
    opposite_word: I64,
    limit_flag: U64,
    low: U64,
    high: U64,
) -> bool:
    """Return whether debiting (or crediting) an amount would break the account's balance limit, if it has one.

    Call `overflows` first, because this function assumes that the sums stay below 2^127.
    """
    flags = accounts[account_row, FLAGS_WORD]
    if flags & limit_flag == ZERO:
        return False
    if flags & _BUCKET_OR_SHARE != ZERO:
        return _exceeds_bucket_limit(accounts, account_row, posted, reserved, opposite_word, limit_flag, low, high)
    backing_low, backing_high = compute_spending_cap(accounts, account_row, opposite_word, limit_flag)
    used_low, used_high = sum_used(accounts, account_row, posted, reserved)
    needed_low, needed_high = add(used_low, used_high, low, high)
    return is_less(backing_low, backing_high, needed_low, needed_high)


@outlined
def compute_bucket_available(
    accounts: Words, account_row: I64, posted: I64, reserved: I64, opposite_word: I64, limit_flag: U64
) -> tuple[bool, U64, U64]:
    """Return the amount available in this group's bucket of a split account, as (is negative, low, high).

    A bucket consists of a head account, which books callers' transfers, and a share account, which books money moved
    between buckets. The amount is 0 if it is negative. Each account's balance is computed first and may itself be
    negative, because adding the raw counters could overflow.
    """
    head, share = account_row, np.int64(accounts[account_row, FLAGS_WORD] >> SHIFT_32) - 1
    if accounts[account_row, FLAGS_WORD] & SHARE != ZERO:
        head, share = share, head
    low, high = compute_spending_cap(accounts, head, opposite_word, limit_flag)
    used_low, used_high = sum_used(accounts, head, posted, reserved)
    share_low, share_high = accounts[share, opposite_word], accounts[share, opposite_word + 1]
    spent_low, spent_high = sum_used(accounts, share, posted, reserved)
    is_head_negative, is_share_negative = (
        is_less(low, high, used_low, used_high),
        is_less(share_low, share_high, spent_low, spent_high),
    )
    if is_head_negative:
        low, high = subtract(used_low, used_high, low, high)
    else:
        low, high = subtract(low, high, used_low, used_high)
    if is_share_negative:
        share_low, share_high = subtract(spent_low, spent_high, share_low, share_high)
    else:
        share_low, share_high = subtract(share_low, share_high, spent_low, spent_high)
    return add_signed(is_head_negative, low, high, is_share_negative, share_low, share_high)


@outlined
def add_signed(
    a_is_negative: bool, a_low: U64, a_high: U64, b_is_negative: bool, b_low: U64, b_high: U64
) -> tuple[bool, U64, U64]:
    """Add two amounts given as sign and magnitude. Returns (is negative, low, high), clamped to 0..2^128 - 1."""
    if a_is_negative == b_is_negative:
        low, high = add(a_low, a_high, b_low, b_high)
        if is_less(low, high, a_low, a_high):
            low, high = ALL_ONES, ALL_ONES
        return a_is_negative and low | high != ZERO, ZERO if a_is_negative else low, ZERO if a_is_negative else high
    if a_is_negative:
        a_low, a_high, b_low, b_high = b_low, b_high, a_low, a_high
    if is_less(a_low, a_high, b_low, b_high):
        return True, ZERO, ZERO
    low, high = subtract(a_low, a_high, b_low, b_high)
    return False, low, high


@outlined
def _exceeds_bucket_limit(
    accounts: Words,
    account_row: I64,
    posted: I64,
    reserved: I64,
    opposite_word: I64,
    limit_flag: U64,
    low: U64,
    high: U64,
) -> bool:
    is_negative, available_low, available_high = compute_bucket_available(
        accounts, account_row, posted, reserved, opposite_word, limit_flag
    )
    return bool(is_negative or is_less(available_low, available_high, low, high))


@outlined
def _add_to_returned_total(accounts: Words, head: I64, low: U64, high: U64) -> None:
    share = np.int64(accounts[head, FLAGS_WORD] >> SHIFT_32) - 1
    increase_counter(accounts, share, OVERDRAFT, low, high)


@helper
def add_returned_amount(tables: LedgerTables, account_row: I64, low: U64, high: U64) -> None:
    """Add to a split account's running total, in this group, of amounts that were reserved and then returned.

    This does nothing unless the account is the head (main account) of a bucket.
    """
    if tables.accounts[account_row, FLAGS_WORD] & BUCKET != ZERO:
        _add_to_returned_total(tables.accounts, account_row, low, high)
        mark_account_dirty(tables, np.int64(tables.accounts[account_row, FLAGS_WORD] >> SHIFT_32) - 1)


@outlined
def is_ledger_known(tables: LedgerTables, ledger: U64) -> bool:
    """Return whether the settings list this ledger."""
    low, high = 0, len(tables.ledgers)
    while low < high:
        middle = (low + high) // 2
        if tables.ledgers[middle] < ledger:
            low = middle + 1
        else:
            high = middle
    return bool(low < len(tables.ledgers) and tables.ledgers[low] == ledger)


@outlined
def check_account_creation(tables: LedgerTables, work: WorkArrays, record_index: I64, account_row: I64) -> U64:
    """Return the first reason to refuse a CREATE_ACCOUNT for an account that does not exist yet, or `ACCEPTED`."""
    if not is_ledger_known(tables, work.batch[record_index, LEDGER] & LOW_32_MASK):
        return OUTCOME_LEDGER_UNKNOWN
    if account_row == ACCOUNT_REMOTE:
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP
    return OUTCOME_ACCOUNT_ID_RESERVED if work.batch[record_index, ID] == ALL_ONES else ACCEPTED


@outlined
def create_account(tables: LedgerTables, rows: Words, row_index: I64, position: U64) -> None:
    """Append the account that the stored CREATE_ACCOUNT row describes to the account table."""
    account_row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[account_row]
    account[:] = ZERO
    account[0], account[1] = rows[row_index, ID], rows[row_index, ID + 1]
    account[OVERDRAFT], account[OVERDRAFT + 1] = rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
    account[12] = rows[row_index, TIMESTAMP]
    account[LEDGER_WORD] = (rows[row_index, LEDGER] & LOW_32_MASK) | (ONE << SHIFT_32)
    account[FLAGS_WORD] = (rows[row_index, LAST_WORD] & LOW_16_MASK) | (
        ((rows[row_index, LAST_WORD] >> FLAGS_SHIFT) & _ACCOUNT_FLAGS_MASK) << SHIFT_16
    )
    account[15] = position
    insert_entry(tables.account_slots, hash_id(account[0], account[1], tables.counters[HASH_SEED]), account_row)
    _set_limits(tables, rows, row_index, account_row)
    mark_account_dirty(tables, account_row)


@outlined
def check_account_update(tables: LedgerTables, work: WorkArrays, record_index: I64, account_row: I64) -> U64:
    """Return the first reason to refuse an UPDATE_ACCOUNT, or `ACCEPTED`."""
    ledger = work.batch[record_index, LEDGER] & LOW_32_MASK
    if not is_ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    if account_row == ACCOUNT_REMOTE or (
        account_row >= 0
        and not is_home_group(tables, work.batch[record_index, DEBIT], work.batch[record_index, DEBIT + 1])
    ):
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP  # Only the home group updates a split account.
    if account_row == ACCOUNT_NOT_FOUND:
        return OUTCOME_ACCOUNT_ID_RESERVED if work.batch[record_index, DEBIT] == ALL_ONES else OUTCOME_ACCOUNT_UNKNOWN
    accounts, low, high = tables.accounts, work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    if accounts[account_row, LEDGER_WORD] & LOW_32_MASK != ledger:
        return OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
    if accounts[account_row, LEDGER_WORD] >> SHIFT_32 != work.batch[record_index, LEDGER] >> SHIFT_32:
        return OUTCOME_ACCOUNT_VERSION_DIFFERS
    flags, control_word = accounts[account_row, FLAGS_WORD], read_control_word(work.batch, record_index)
    closes = (work.batch[record_index, LAST_WORD] >> SHIFT_8) & CLOSED != ZERO
    if flags & CLOSED != ZERO and not (closes and control_word & REDACTS != ZERO):
        return OUTCOME_ACCOUNT_CLOSED
    new_flags = flags | extract_added_limit(control_word)
    if (
        control_word != ZERO
        and new_flags & CREDIT_LIMITED != ZERO
        and (new_flags & DEBIT_LIMITED != ZERO or will_have_balance_max(tables, account_row, control_word))
    ):
        return OUTCOME_ACCOUNT_LIMITS_CONFLICT
    if closes and flags & CLOSED == ZERO and _has_funds(accounts, account_row):
        return OUTCOME_ACCOUNT_NOT_EMPTY
    is_lowered = is_less(low, high, accounts[account_row, OVERDRAFT], accounts[account_row, OVERDRAFT + 1])
    if is_lowered and flags & CLOSED == ZERO and _is_limit_below_use(accounts, account_row, low, high):
        return OUTCOME_LIMIT_BELOW_USE
    if flags & BUCKET != ZERO:
        return check_split_settings(accounts, work, record_index, account_row)
    if new_flags != flags and _breaks_new_limit(accounts, account_row, new_flags ^ flags, low, high):
        return OUTCOME_LIMIT_BELOW_USE
    return ACCEPTED


@outlined
def check_split_settings(accounts: Words, work: WorkArrays, row_index: I64, head: I64) -> U64:
    """Refuse an update that would give a split account a rule that a single group must enforce."""
    control_word = read_control_word(work.batch, row_index)
    if work.counts[RULES_VERSION] >= ISOLATION_RULES:
        control_word &= ~SETS_BLOCKS
    if sets_velocity_limits(work.batch, row_index) or adds_controls(accounts, head, control_word):
        return OUTCOME_ACCOUNT_IS_SPLIT
    return ACCEPTED


@outlined
def _breaks_new_limit(accounts: Words, account_row: I64, limit_flag: U64, low: U64, high: U64) -> bool:
    """Return whether an account already breaks a balance limit that has the overdraft limit (low, high)."""
    posted, reserved, opposite_word = DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED
    if limit_flag == CREDIT_LIMITED:
        posted, reserved, opposite_word = CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED
    cap_low, cap_high = add(accounts[account_row, opposite_word], accounts[account_row, opposite_word + 1], low, high)
    used_low, used_high = sum_used(accounts, account_row, posted, reserved)
    return is_less(cap_low, cap_high, used_low, used_high)


@outlined
def _bucket_has_funds(accounts: Words, head: I64) -> bool:
    """Return whether this group's bucket of a split account has a balance or a reserved amount.

    The bucket's head account and internal share account are counted together.
    """
    share = np.int64(accounts[head, FLAGS_WORD] >> SHIFT_32) - 1
    reserved_bits = ZERO
    for word in range(DEBITS_RESERVED, OVERDRAFT):
        reserved_bits |= accounts[head, word] | accounts[share, word]
    # Both sums wrap modulo 2^128, which preserves equality.
    debit_low, debit_high = add(
        accounts[head, DEBITS_POSTED],
        accounts[head, DEBITS_POSTED + 1],
        accounts[share, DEBITS_POSTED],
        accounts[share, DEBITS_POSTED + 1],
    )
    credit_low, credit_high = add(
        accounts[head, CREDITS_POSTED],
        accounts[head, CREDITS_POSTED + 1],
        accounts[share, CREDITS_POSTED],
        accounts[share, CREDITS_POSTED + 1],
    )
    return bool(reserved_bits | (debit_low ^ credit_low) | (debit_high ^ credit_high) != ZERO)


@helper
def _has_funds(accounts: Words, account_row: I64) -> bool:
    if accounts[account_row, FLAGS_WORD] & BUCKET != ZERO:
        return _bucket_has_funds(accounts, account_row)
    reserved_bits = (
        accounts[account_row, DEBITS_RESERVED]
        | accounts[account_row, DEBITS_RESERVED + 1]
        | accounts[account_row, CREDITS_RESERVED]
        | accounts[account_row, CREDITS_RESERVED + 1]
    )
    balance_difference_bits = (accounts[account_row, DEBITS_POSTED] ^ accounts[account_row, CREDITS_POSTED]) | (
        accounts[account_row, DEBITS_POSTED + 1] ^ accounts[account_row, CREDITS_POSTED + 1]
    )
    return bool(reserved_bits | balance_difference_bits != ZERO)


@outlined
def _is_limit_below_use(accounts: Words, account_row: I64, low: U64, high: U64) -> bool:
    """Return whether an account would exceed its overdraft limit if the limit were lowered to the given amount."""
    flags, limit_flag = accounts[account_row, FLAGS_WORD], DEBIT_LIMITED
    if flags & (DEBIT_LIMITED | CREDIT_LIMITED) == ZERO:
        return False
    posted_word, reserved_word, opposite_word = DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED
    if flags & CREDIT_LIMITED != ZERO:
        posted_word, reserved_word, opposite_word, limit_flag = (
            CREDITS_POSTED,
            CREDITS_RESERVED,
            DEBITS_POSTED,
            CREDIT_LIMITED,
        )
    lowered_low, lowered_high = subtract(
        accounts[account_row, OVERDRAFT], accounts[account_row, OVERDRAFT + 1], low, high
    )
    return exceeds_limit(
        accounts, account_row, posted_word, reserved_word, opposite_word, limit_flag, lowered_low, lowered_high
    )


@outlined
def update_account(tables: LedgerTables, rows: Words, row_index: I64, account_row: I64) -> None:
    """Apply an accepted UPDATE_ACCOUNT row to its account."""
    account = tables.accounts[account_row]
    account[OVERDRAFT], account[OVERDRAFT + 1] = rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
    account[LEDGER_WORD] += ONE << SHIFT_32
    account[FLAGS_WORD] = (account[FLAGS_WORD] & _NON_STATUS_MASK) | (
        (rows[row_index, LAST_WORD] >> SHIFT_8) & _STATUS_FLAGS
    )
    _set_limits(tables, rows, row_index, account_row)
    mark_account_dirty(tables, account_row)


# Velocity limits (`engine.core.accounts.velocity_limits`). Their rows change and are saved together with their
# account's row.

HAS_DEBIT_VELOCITY: Final = np.uint64(VELOCITY_FLAGS[0] << 16)
HAS_CREDIT_VELOCITY: Final = np.uint64(VELOCITY_FLAGS[1] << 16)
_LIMIT_BITS: Final = np.uint64(LIMIT_BITS)
_LIMIT_MASK: Final = np.uint64((1 << LIMIT_BITS) - 1)
_SHORT_LIMIT_BITS: Final = np.uint64(SHORT_LIMIT_BITS)
_SHORT_SPILL_BITS: Final = np.uint64(SHORT_SPILL_BITS)
_SHORT_ZONE_BIT: Final = np.uint64(SHORT_ZONE_BIT)
_BELOW_SHORT_ZONE_BIT: Final = np.uint64((1 << SHORT_ZONE_BIT) - 1)
_NO_LIMIT_CODE: Final = np.uint64(NO_LIMIT_CODE)
_ZONE_BIT: Final = np.uint64(ZONE_BIT)
_ZONE_FLAGS: Final = np.uint64(ZONE_FLAGS << 16)
_ZONE_SHIFT: Final = np.uint64(ZONE_SHIFT + 16)
_SELECT_BUSINESS_DAYS: Final = np.uint64(SELECT_BUSINESS_DAYS)


@helper
def has_velocity_rows(accounts: Words, debit: I64, credit: I64) -> bool:
    """Return whether velocity limits track the debit account's debits or the credit account's credits."""
    velocity_flags = (accounts[debit, FLAGS_WORD] & HAS_DEBIT_VELOCITY) | (
        accounts[credit, FLAGS_WORD] & HAS_CREDIT_VELOCITY
    )
    return bool(velocity_flags != ZERO)


@helper
def find_velocity_row(accounts: Words, account_row: I64, side: I64) -> I64:
    """Return the index in the velocity limit table for an account's debits (side 0) or credits (side 1), or -1
    if none.
    """
    flags = accounts[account_row, FLAGS_WORD]
    if flags & (HAS_DEBIT_VELOCITY << np.uint64(side)) == ZERO:
        return np.int64(-1)
    return 2 * np.int64(flags >> SHIFT_32) - 2 + side


@helper
def add_velocity_usage(tables: LedgerTables, debit: I64, credit: I64, low: U64, high: U64, undecided: bool) -> None:
    """Count a payment against its accounts' velocity limits, starting a new day or month if the last has ended."""
    _add_side_usage(tables, debit, np.int64(0), low, high, undecided)
    _add_side_usage(tables, credit, np.int64(1), low, high, undecided)


@helper
def _zone_offset(accounts: Words, account_row: I64) -> I64:
    """Return the offset to add to the counter indices `DAY_END_NS` and `MONTH_END_NS` to select an account's
    time zone.
    """
    return 2 * np.int64((accounts[account_row, FLAGS_WORD] & _ZONE_FLAGS) >> _ZONE_SHIFT)


@helper
def _add_side_usage(tables: LedgerTables, account_row: I64, side: I64, low: U64, high: U64, undecided: bool) -> None:
    velocity_row = find_velocity_row(tables.accounts, account_row, side)
    if velocity_row < 0:
        return
    velocity_rows = tables.velocity_rows
    if tables.counters[NOW] > velocity_rows[velocity_row, DAY_USAGE + PERIOD_END]:
        _start_day(velocity_rows, velocity_row, tables.counters, _zone_offset(tables.accounts, account_row))
    increase_counter(velocity_rows, velocity_row, DAY_USAGE, low, high)
    increase_counter(velocity_rows, velocity_row, MONTH_USAGE, low, high)
    if undecided:
        increase_counter(velocity_rows, velocity_row, UNDECIDED_USAGE, low, high)


@outlined
def _start_day(velocity_rows: Words, velocity_row: I64, counters: U64Array, zone_offset: I64) -> None:
    """Reset the daily velocity limit usage of one account side, and also its monthly usage if the month has ended."""
    _start_period(velocity_rows, velocity_row, DAY_USAGE, counters[NOW], counters[DAY_END_NS + zone_offset])
    if counters[NOW] > velocity_rows[velocity_row, MONTH_USAGE + PERIOD_END]:
        _start_period(velocity_rows, velocity_row, MONTH_USAGE, counters[NOW], counters[MONTH_END_NS + zone_offset])
        velocity_rows[velocity_row, UNDECIDED_USAGE] = velocity_rows[velocity_row, UNDECIDED_USAGE + 1] = ZERO


@helper
def _start_period(velocity_rows: Words, velocity_row: I64, period: I64, since_ns: U64, until_ns: U64) -> None:
    velocity_rows[velocity_row, period] = velocity_rows[velocity_row, period + 1] = ZERO
    velocity_rows[velocity_row, period + PERIOD_START], velocity_rows[velocity_row, period + PERIOD_END] = (
        since_ns,
        until_ns,
    )


@helper
def refund_velocity_usage(tables: LedgerTables, debit: I64, credit: I64, time_ns: U64, low: U64, high: U64) -> None:
    """Subtract an amount from the daily and monthly velocity limit usage of a payment's two accounts.

    The payment was counted at `time_ns`. A period's usage is left alone if a later period has replaced it.
    """
    if has_velocity_rows(tables.accounts, debit, credit):
        settle_velocity_usage(tables, debit, credit, time_ns, low, high, ZERO, ZERO)


@outlined
def settle_velocity_usage(
    tables: LedgerTables,
    debit: I64,
    credit: I64,
    time_ns: U64,
    low: U64,
    high: U64,
    decided_low: U64,
    decided_high: U64,
) -> None:
    """Update the velocity limit usage of two accounts after a payment counted at `time_ns` is decided or refunded.

    The amount (`low`, `high`) is refunded as in `refund_velocity_usage`. The amount (`decided_low`, `decided_high`) is
    removed from the usage that awaits another group's decision.
    """
    velocity_rows = tables.velocity_rows
    for side in range(2):
        velocity_row = find_velocity_row(tables.accounts, credit if side else debit, side)
        if velocity_row >= 0 and time_ns >= velocity_rows[velocity_row, DAY_USAGE + PERIOD_START]:
            decrease_counter(velocity_rows, velocity_row, DAY_USAGE, low, high)
        if velocity_row >= 0 and time_ns >= velocity_rows[velocity_row, MONTH_USAGE + PERIOD_START]:
            decrease_counter(velocity_rows, velocity_row, MONTH_USAGE, low, high)
            decrease_counter(velocity_rows, velocity_row, UNDECIDED_USAGE, decided_low, decided_high)


@outlined
def has_day_ended(tables: LedgerTables, debit: I64, credit: I64, time_ns: U64) -> bool:
    """Return whether the velocity limit day that contains `time_ns` has ended for either account."""
    velocity_rows = tables.velocity_rows
    for side in range(2):
        velocity_row = find_velocity_row(tables.accounts, credit if side else debit, side)
        if velocity_row >= 0 and (
            time_ns < velocity_rows[velocity_row, DAY_USAGE + PERIOD_START]
            or tables.counters[NOW] > velocity_rows[velocity_row, DAY_USAGE + PERIOD_END]
        ):
            return True
    return False


@outlined
def has_velocity_limits(tables: LedgerTables, account_row: I64) -> bool:
    """Return whether any velocity limit is currently set on an account."""
    for side in range(2):
        velocity_row = find_velocity_row(tables.accounts, account_row, side)
        for word in range(DAY_USAGE):
            if velocity_row >= 0 and tables.velocity_rows[velocity_row, word] != ALL_ONES:
                return True
    return False


@outlined
def detach_velocity_rows(tables: LedgerTables, account_row: I64) -> None:
    """Remove an account's velocity limit tracking before the account is split across groups.

    The two features share the account's `partner` field. It either locates the velocity limit rows, or links the two
    accounts that form a split account's bucket.
    """
    for side in range(2):
        velocity_row = find_velocity_row(tables.accounts, account_row, side)
        if velocity_row >= 0:
            tables.velocity_rows[velocity_row, :] = ZERO
    tables.accounts[account_row, FLAGS_WORD] &= LOW_32_MASK ^ HAS_DEBIT_VELOCITY ^ HAS_CREDIT_VELOCITY ^ _ZONE_FLAGS


@helper
def _read_short_limit_bits(rows: Words, row_index: I64, limit_index: I64) -> U64:
    """Do the work of `_read_limit_bits` for a command that also sets controls."""
    if limit_index < SHORT_WORD_COUNT:
        bits = rows[row_index, LIMIT_WORDS[limit_index]]
    else:
        word = LIMIT_WORDS[2 * (limit_index - SHORT_WORD_COUNT)]
        low_half, high_half = rows[row_index, word] >> _SHORT_LIMIT_BITS, rows[row_index, word + 1] >> _SHORT_LIMIT_BITS
        bits = low_half | (high_half << _SHORT_SPILL_BITS)
    return (bits & _BELOW_SHORT_ZONE_BIT) | (((bits >> _SHORT_ZONE_BIT) & ONE) << _ZONE_BIT)


@outlined
def _read_limit_bits(rows: Words, row_index: I64, limit_index: I64) -> U64:
    """Return the encoded bits of one of the six velocity limits that an account command can carry."""
    if rows[row_index, LAST_WORD] & SETS_LIMITS_BIT == ZERO:
        return ZERO
    if read_control_word(rows, row_index) != ZERO:
        return _read_short_limit_bits(rows, row_index, limit_index)
    if limit_index < len(LIMIT_WORDS):
        return rows[row_index, LIMIT_WORDS[limit_index]] & _LIMIT_MASK
    bits = ZERO
    for word_index in range(len(LIMIT_WORDS)):
        bits |= (rows[row_index, LIMIT_WORDS[word_index]] >> _LIMIT_BITS) << np.uint64(SPILL_BITS * word_index)
    return bits & _LIMIT_MASK


@outlined
def _sets_side_limit(rows: Words, row_index: I64, side: I64) -> bool:
    """Return whether an account command sets at least one finite velocity limit on debits (side 0) or credits
    (side 1).
    """
    sets_limit = False
    for limit_index in range(3 * side, 3 * side + 3):
        sets_limit |= ZERO < _read_limit_bits(rows, row_index, limit_index) & _NO_LIMIT_CODE < _NO_LIMIT_CODE
    return sets_limit


@outlined
def sets_velocity_limits(rows: Words, row_index: I64) -> bool:
    """Return whether an account command sets at least one finite velocity limit."""
    return _sets_side_limit(rows, row_index, np.int64(0)) or _sets_side_limit(rows, row_index, np.int64(1))


@outlined
def _set_zone(tables: LedgerTables, rows: Words, row_index: I64, account_row: I64) -> None:
    """Set the time zone of an account's velocity limits from a stored account command.

    If the command sets the account's first limit and names no zone, the default zone applies.
    """
    accounts, velocity_rows, counters = tables.accounts, tables.velocity_rows, tables.counters
    zone = ZERO
    for bit in range(ZONE_BITS):
        zone |= (_read_limit_bits(rows, row_index, np.int64(bit)) >> _ZONE_BIT) << np.uint64(bit)
    if not has_velocity_rows(accounts, account_row, account_row):
        if not sets_velocity_limits(rows, row_index):
            return
        if zone == ZERO:
            zone = counters[DEFAULT_ZONE]
    if zone == ZERO:
        return
    zone_flags = ZERO if zone == _SELECT_BUSINESS_DAYS else zone << _ZONE_SHIFT
    if accounts[account_row, FLAGS_WORD] & _ZONE_FLAGS == zone_flags:
        return
    accounts[account_row, FLAGS_WORD] = (accounts[account_row, FLAGS_WORD] & ~_ZONE_FLAGS) | zone_flags
    zone_offset = _zone_offset(accounts, account_row)
    for side in range(2):
        velocity_row = find_velocity_row(accounts, account_row, side)
        if velocity_row >= 0 and counters[NOW] <= velocity_rows[velocity_row, DAY_USAGE + PERIOD_END]:
            velocity_rows[velocity_row, DAY_USAGE + PERIOD_END] = counters[DAY_END_NS + zone_offset]
        if velocity_row >= 0 and counters[NOW] <= velocity_rows[velocity_row, MONTH_USAGE + PERIOD_END]:
            velocity_rows[velocity_row, MONTH_USAGE + PERIOD_END] = counters[MONTH_END_NS + zone_offset]


@outlined
def _set_limits(tables: LedgerTables, rows: Words, row_index: I64, account_row: I64) -> None:
    """Set an account's velocity limits and controls from a stored account command.

    After the debit or credit side gets its first limit, the usage of that side is always counted.
    """
    accounts, velocity_rows, counters = tables.accounts, tables.velocity_rows, tables.counters
    if rows[row_index, LAST_WORD] & SETS_LIMITS_BIT == ZERO:
        return
    set_controls(tables, account_row, read_control_word(rows, row_index))
    _set_zone(tables, rows, row_index, account_row)
    zone_offset = _zone_offset(accounts, account_row)
    for side in range(2):
        if find_velocity_row(accounts, account_row, side) < 0:
            if not _sets_side_limit(rows, row_index, side):
                continue
            if accounts[account_row, FLAGS_WORD] >> SHIFT_32 == ZERO:
                counters[VELOCITY_ROW_COUNT] += ONE + ONE
                accounts[account_row, FLAGS_WORD] |= (counters[VELOCITY_ROW_COUNT] >> ONE) << SHIFT_32
            accounts[account_row, FLAGS_WORD] |= HAS_DEBIT_VELOCITY << np.uint64(side)
            new_row = find_velocity_row(accounts, account_row, side)
            for word in range(DAY_USAGE):
                velocity_rows[new_row, word] = ALL_ONES
            _start_period(
                velocity_rows, new_row, DAY_USAGE, rows[row_index, TIMESTAMP], counters[DAY_END_NS + zone_offset]
            )
            _start_period(
                velocity_rows, new_row, MONTH_USAGE, rows[row_index, TIMESTAMP], counters[MONTH_END_NS + zone_offset]
            )
        velocity_row = velocity_rows[find_velocity_row(accounts, account_row, side)]
        for limit in range(3):
            bits = _read_limit_bits(rows, row_index, 3 * side + limit)
            if bits & _NO_LIMIT_CODE != ZERO:
                velocity_row[2 * limit], velocity_row[2 * limit + 1] = decode_limit(bits)
