"""Kernel functions for account rows: counters, balance limits, account commands and velocity limits.

Functions that work on either side of an account take word offsets. `posted` and `reserved` are that side's counters,
`opposite` is the other side's posted counter, and `limited` is the flag that limits the side.
"""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ALLOWANCE_COUNT,
    DAY_UNTIL,
    DEFAULT_ZONE,
    ELSEWHERE,
    HASH_SEED,
    MONTH_UNTIL,
    NOW,
    RULES_2,
    UNKNOWN,
    Tables,
    U64Array,
    Work,
)
from engine.core.kernel.constants import (
    OUTCOME_ACCOUNT_CLOSED,
    OUTCOME_ACCOUNT_ID_RESERVED,
    OUTCOME_ACCOUNT_IN_ANOTHER_GROUP,
    OUTCOME_ACCOUNT_IS_SPLIT,
    OUTCOME_ACCOUNT_NOT_EMPTY,
    OUTCOME_ACCOUNT_UNKNOWN,
    OUTCOME_ACCOUNT_VERSION_DIFFERS,
    OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_LEDGER_UNKNOWN,
    OUTCOME_LIMIT_BELOW_USE,
)
from engine.core.kernel.tables import insert, is_ours
from engine.core.kernel.u128 import FULL, I64, ONE, TOP_BIT, U64, ZERO, add, less, subtract
from engine.core.limit_zones import SELECT_BUSINESS_DAYS, ZONE_BITS
from engine.core.placement import hash_id
from engine.core.records import AMOUNT, DEBIT, EASED_FROM, FLAGS_SHIFT, ID, LAST, LEDGER, TIMESTAMP, AccountFlag, Words
from engine.core.velocity_limits import (
    COUNTED,
    DAY,
    LIMIT_BITS,
    LIMIT_WORDS,
    MONTH,
    NAMES_LIMITS,
    NONE,
    REST_BITS,
    SINCE,
    UNDECIDED,
    UNTIL,
    ZEROS_BITS,
    ZONE_BIT,
    ZONE_FLAGS,
    ZONE_SHIFT,
)

DEBITS_POSTED: Final = 2
CREDITS_POSTED: Final = 4
DEBITS_RESERVED: Final = 6
CREDITS_RESERVED: Final = 8
OVERDRAFT: Final = 10
LEDGER_WORD: Final = 13
FLAGS_WORD: Final = 14

DEBIT_LIMITED: Final = np.uint64(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS << 16)
CREDIT_LIMITED: Final = np.uint64(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS << 16)
FROZEN: Final = np.uint64(AccountFlag.FROZEN << 16)
CLOSED: Final = np.uint64(AccountFlag.CLOSED << 16)
TRANSIT: Final = np.uint64(AccountFlag.TRANSIT << 16)
BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
SHARE: Final = np.uint64(AccountFlag.SHARE << 16)
_POOLED: Final = np.uint64((AccountFlag.BUCKET | AccountFlag.SHARE) << 16)
_LIFE: Final = np.uint64((AccountFlag.FROZEN | AccountFlag.CLOSED) << 16)
_KEPT_FLAGS: Final = np.uint64(0xFFFFFFFFFFFFFFFF ^ ((AccountFlag.FROZEN | AccountFlag.CLOSED) << 16))

M16: Final = np.uint64(0xFFFF)
M32: Final = np.uint64(0xFFFFFFFF)
_OWN_FLAGS: Final = np.uint64(0xFF ^ NAMES_LIMITS)
_SHIFT_8: Final = np.uint64(8)
_SHIFT_16: Final = np.uint64(16)
_SHIFT_24: Final = np.uint64(24)
SHIFT_32: Final = np.uint64(32)
_EASED_HIGH: Final = np.uint64(EASED_FROM >> 64)
CHUNK_SHIFT: Final = 12
"""The shift from a row number to its chunk number. A chunk is 4096 rows (512 KiB), and is saved as a unit."""

ACCEPTED: Final = np.uint64(0)


@helper
def raise_counter(accounts: Words, row: I64, word: I64, low: U64, high: U64) -> None:
    """Add an amount to the 128-bit counter that starts at `word` of a row."""
    accounts[row, word], accounts[row, word + 1] = add(accounts[row, word], accounts[row, word + 1], low, high)


@helper
def lower_counter(accounts: Words, row: I64, word: I64, low: U64, high: U64) -> None:
    """Subtract an amount from the 128-bit counter that starts at `word` of a row."""
    accounts[row, word], accounts[row, word + 1] = subtract(accounts[row, word], accounts[row, word + 1], low, high)


@helper
def touch_account(tables: Tables, row: I64) -> None:
    """Mark the chunk that holds this account as changed since the last checkpoint."""
    tables.dirty_accounts[row >> CHUNK_SHIFT] = 1


@helper
def move(tables: Tables, debited: I64, credited: I64, low: U64, high: U64) -> None:
    """Post an amount as a debit on one account and a credit on another."""
    raise_counter(tables.accounts, debited, DEBITS_POSTED, low, high)
    raise_counter(tables.accounts, credited, CREDITS_POSTED, low, high)
    touch_account(tables, debited)
    touch_account(tables, credited)


@helper
def move_between_groups(tables: Tables, debited: I64, credited: I64, low: U64, high: U64) -> None:
    """Post an amount between a local account and a transit account.

    If the local account is a share account, its counters are netted before they can overflow. This is safe because
    callers see only its balance.
    """
    move(tables, debited, credited, low, high)
    _ease(tables.accounts, debited)
    _ease(tables.accounts, credited)


@helper
def _ease(accounts: Words, row: I64) -> None:
    if accounts[row, DEBITS_POSTED + 1] >= _EASED_HIGH and accounts[row, CREDITS_POSTED + 1] >= _EASED_HIGH:
        _ease_share(accounts, row)


@outlined
def _ease_share(accounts: Words, row: I64) -> None:
    """Subtract the smaller of a share account's two posted counters from both."""
    if accounts[row, FLAGS_WORD] & SHARE == ZERO:
        return
    low, high = accounts[row, DEBITS_POSTED], accounts[row, DEBITS_POSTED + 1]
    if less(accounts[row, CREDITS_POSTED], accounts[row, CREDITS_POSTED + 1], low, high):
        low, high = accounts[row, CREDITS_POSTED], accounts[row, CREDITS_POSTED + 1]
    lower_counter(accounts, row, DEBITS_POSTED, low, high)
    lower_counter(accounts, row, CREDITS_POSTED, low, high)


@helper
def used(accounts: Words, row: I64, posted: I64, reserved: I64) -> tuple[U64, U64]:
    """Return the posted plus the reserved amount on one side of an account."""
    return add(accounts[row, posted], accounts[row, posted + 1], accounts[row, reserved], accounts[row, reserved + 1])


@helper
def overflows(accounts: Words, row: I64, posted: I64, reserved: I64, low: U64, high: U64, rules: U64) -> bool:
    """Return whether adding an amount would raise an account side to 2^127 or more.

    From format version 2 on, transit accounts never overflow, because their counters wrap around.
    """
    used_low, used_high = used(accounts, row, posted, reserved)
    _, sum_high = add(used_low, used_high, low, high)
    if high < TOP_BIT and sum_high < TOP_BIT:
        return False
    return bool(rules < RULES_2 or accounts[row, FLAGS_WORD] & TRANSIT == ZERO)


@helper
def backing(accounts: Words, row: I64, opposite: I64, limited: U64) -> tuple[U64, U64]:
    """Return the total that a side may use: the other side's posted amount, plus the overdraft limit if limited."""
    low, high = accounts[row, opposite], accounts[row, opposite + 1]
    if accounts[row, FLAGS_WORD] & limited != ZERO:
        low, high = add(low, high, accounts[row, OVERDRAFT], accounts[row, OVERDRAFT + 1])
    return low, high


@helper
def available(accounts: Words, row: I64, posted: I64, reserved: I64, opposite: I64, limited: U64) -> tuple[U64, U64]:
    """Return the available amount on one side of an account, or 0 if the side is overdrawn."""
    if accounts[row, FLAGS_WORD] & _POOLED != ZERO:
        _, low, high = _pool(accounts, row, posted, reserved, opposite, limited)
        return low, high
    low, high = backing(accounts, row, opposite, limited)
    used_low, used_high = used(accounts, row, posted, reserved)
    if less(low, high, used_low, used_high):
        return ZERO, ZERO
    return subtract(low, high, used_low, used_high)


@helper
def exceeds_limit(
    accounts: Words, row: I64, posted: I64, reserved: I64, opposite: I64, limited: U64, low: U64, high: U64
) -> bool:
    """Return whether a side is limited and its available amount is below the given amount.

    Call `overflows` first, because this function assumes that the sums stay below 2^127.
    """
    flags = accounts[row, FLAGS_WORD]
    if flags & limited == ZERO:
        return False
    if flags & _POOLED != ZERO:
        return _exceeds_pool(accounts, row, posted, reserved, opposite, limited, low, high)
    backing_low, backing_high = backing(accounts, row, opposite, limited)
    used_low, used_high = used(accounts, row, posted, reserved)
    needed_low, needed_high = add(used_low, used_high, low, high)
    return less(backing_low, backing_high, needed_low, needed_high)


@outlined
def _pool(accounts: Words, row: I64, posted: I64, reserved: I64, opposite: I64, limited: U64) -> tuple[bool, U64, U64]:
    """Return the combined available amount of a bucket's head and share account, as (is negative, low, high).

    The amount is 0 if it is negative. Each account's balance is computed first and may itself be negative, because
    adding the raw counters could overflow.
    """
    head, share = row, np.int64(accounts[row, FLAGS_WORD] >> SHIFT_32) - 1
    if accounts[row, FLAGS_WORD] & SHARE != ZERO:
        head, share = share, head
    low, high = backing(accounts, head, opposite, limited)
    used_low, used_high = used(accounts, head, posted, reserved)
    share_low, share_high = accounts[share, opposite], accounts[share, opposite + 1]
    spent_low, spent_high = used(accounts, share, posted, reserved)
    is_head_negative, is_share_negative = (
        less(low, high, used_low, used_high),
        less(share_low, share_high, spent_low, spent_high),
    )
    if is_head_negative:
        low, high = subtract(used_low, used_high, low, high)
    else:
        low, high = subtract(low, high, used_low, used_high)
    if is_share_negative:
        share_low, share_high = subtract(spent_low, spent_high, share_low, share_high)
    else:
        share_low, share_high = subtract(share_low, share_high, spent_low, spent_high)
    return _sum(is_head_negative, low, high, is_share_negative, share_low, share_high)


@outlined
def _sum(a_lacks: bool, a_low: U64, a_high: U64, b_lacks: bool, b_low: U64, b_high: U64) -> tuple[bool, U64, U64]:
    """Add two amounts given as sign and magnitude. Returns (is negative, low, high), clamped to 0..2^128 - 1."""
    if a_lacks == b_lacks:
        low, high = add(a_low, a_high, b_low, b_high)
        if less(low, high, a_low, a_high):
            low, high = FULL, FULL
        return a_lacks and low | high != ZERO, ZERO if a_lacks else low, ZERO if a_lacks else high
    if a_lacks:
        a_low, a_high, b_low, b_high = b_low, b_high, a_low, a_high
    if less(a_low, a_high, b_low, b_high):
        return True, ZERO, ZERO
    low, high = subtract(a_low, a_high, b_low, b_high)
    return False, low, high


@outlined
def _exceeds_pool(
    accounts: Words, row: I64, posted: I64, reserved: I64, opposite: I64, limited: U64, low: U64, high: U64
) -> bool:
    is_negative, available_low, available_high = _pool(accounts, row, posted, reserved, opposite, limited)
    return bool(is_negative or less(available_low, available_high, low, high))


@outlined
def _count(accounts: Words, head: I64, low: U64, high: U64) -> None:
    share = np.int64(accounts[head, FLAGS_WORD] >> SHIFT_32) - 1
    raise_counter(accounts, share, OVERDRAFT, low, high)


@helper
def count_given_back(tables: Tables, row: I64, low: U64, high: U64) -> None:
    """If the account is a bucket's head, add to its running total of amounts that were reserved and then returned."""
    if tables.accounts[row, FLAGS_WORD] & BUCKET != ZERO:
        _count(tables.accounts, row, low, high)
        touch_account(tables, np.int64(tables.accounts[row, FLAGS_WORD] >> SHIFT_32) - 1)


@outlined
def ledger_known(tables: Tables, ledger: U64) -> bool:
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
def refuse_create(tables: Tables, work: Work, at: I64, place: I64) -> U64:
    """Return the first reason to refuse a CREATE_ACCOUNT for an account that does not exist yet, or `ACCEPTED`."""
    if not ledger_known(tables, work.batch[at, LEDGER] & M32):
        return OUTCOME_LEDGER_UNKNOWN
    if place == ELSEWHERE:
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP
    return OUTCOME_ACCOUNT_ID_RESERVED if work.batch[at, ID] == FULL else ACCEPTED


@outlined
def create_account(tables: Tables, rows: Words, at: I64, position: U64) -> None:
    """Append the account that the stored CREATE_ACCOUNT row describes to the account table."""
    account_row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[account_row]
    account[:] = ZERO
    account[0], account[1] = rows[at, ID], rows[at, ID + 1]
    account[OVERDRAFT], account[OVERDRAFT + 1] = rows[at, AMOUNT], rows[at, AMOUNT + 1]
    account[12] = rows[at, TIMESTAMP]
    account[LEDGER_WORD] = (rows[at, LEDGER] & M32) | (ONE << SHIFT_32)
    account[FLAGS_WORD] = (rows[at, LAST] & M16) | (((rows[at, LAST] >> FLAGS_SHIFT) & _OWN_FLAGS) << _SHIFT_16)
    account[15] = position
    insert(tables.account_slots, hash_id(account[0], account[1], tables.counters[HASH_SEED]), account_row)
    _set_limits(tables, rows, at, account_row)
    touch_account(tables, account_row)


@outlined
def refuse_update(tables: Tables, work: Work, i: I64, row: I64) -> U64:
    """Return the first reason to refuse an UPDATE_ACCOUNT, or `ACCEPTED`."""
    ledger = work.batch[i, LEDGER] & M32
    if not ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    if row == ELSEWHERE or (row >= 0 and not is_ours(tables, work.batch[i, DEBIT], work.batch[i, DEBIT + 1])):
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP  # Only the home group updates a split account.
    if row == UNKNOWN:
        return OUTCOME_ACCOUNT_ID_RESERVED if work.batch[i, DEBIT] == FULL else OUTCOME_ACCOUNT_UNKNOWN
    accounts, low, high = tables.accounts, work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    if accounts[row, LEDGER_WORD] & M32 != ledger:
        return OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
    if accounts[row, LEDGER_WORD] >> SHIFT_32 != work.batch[i, LEDGER] >> SHIFT_32:
        return OUTCOME_ACCOUNT_VERSION_DIFFERS
    if accounts[row, FLAGS_WORD] & CLOSED != ZERO:
        return OUTCOME_ACCOUNT_CLOSED
    if (work.batch[i, LAST] >> _SHIFT_8) & CLOSED != ZERO and _holds_something(accounts, row):
        return OUTCOME_ACCOUNT_NOT_EMPTY
    is_lowered = less(low, high, accounts[row, OVERDRAFT], accounts[row, OVERDRAFT + 1])
    if is_lowered and _limit_below_use(accounts, row, low, high):
        return OUTCOME_LIMIT_BELOW_USE
    sets_limits = _names_limit(work.batch, i, np.int64(0)) or _names_limit(work.batch, i, np.int64(1))
    return OUTCOME_ACCOUNT_IS_SPLIT if sets_limits and accounts[row, FLAGS_WORD] & BUCKET != ZERO else ACCEPTED


@outlined
def _pool_holds_something(accounts: Words, head: I64) -> bool:
    """Return whether a bucket's head and share account together have a balance or a reserved amount."""
    share = np.int64(accounts[head, FLAGS_WORD] >> SHIFT_32) - 1
    reserved = ZERO
    for word in range(DEBITS_RESERVED, OVERDRAFT):
        reserved |= accounts[head, word] | accounts[share, word]
    # Both sums wrap modulo 2^128, which preserves equality.
    debit_low, debit_high = add(accounts[head, 2], accounts[head, 3], accounts[share, 2], accounts[share, 3])
    credit_low, credit_high = add(accounts[head, 4], accounts[head, 5], accounts[share, 4], accounts[share, 5])
    return bool(reserved | (debit_low ^ credit_low) | (debit_high ^ credit_high) != ZERO)


@helper
def _holds_something(accounts: Words, row: I64) -> bool:
    if accounts[row, FLAGS_WORD] & BUCKET != ZERO:
        return _pool_holds_something(accounts, row)
    reserved = accounts[row, 6] | accounts[row, 7] | accounts[row, 8] | accounts[row, 9]
    unequal = (accounts[row, 2] ^ accounts[row, 4]) | (accounts[row, 3] ^ accounts[row, 5])
    return bool(reserved | unequal != ZERO)


@outlined
def _limit_below_use(accounts: Words, row: I64, low: U64, high: U64) -> bool:
    """Return whether an account's limited side would be overdrawn under the given, lower overdraft limit."""
    flags, limited = accounts[row, FLAGS_WORD], DEBIT_LIMITED
    if flags & (DEBIT_LIMITED | CREDIT_LIMITED) == ZERO:
        return False
    posted, reserved, opposite = DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED
    if flags & CREDIT_LIMITED != ZERO:
        posted, reserved, opposite, limited = CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED
    lowered_low, lowered_high = subtract(accounts[row, OVERDRAFT], accounts[row, OVERDRAFT + 1], low, high)
    return exceeds_limit(accounts, row, posted, reserved, opposite, limited, lowered_low, lowered_high)


@outlined
def update_account(tables: Tables, rows: Words, at: I64, row: I64) -> None:
    """Apply an accepted UPDATE_ACCOUNT row to its account."""
    account = tables.accounts[row]
    account[OVERDRAFT], account[OVERDRAFT + 1] = rows[at, AMOUNT], rows[at, AMOUNT + 1]
    account[LEDGER_WORD] += ONE << SHIFT_32
    account[FLAGS_WORD] = (account[FLAGS_WORD] & _KEPT_FLAGS) | ((rows[at, LAST] >> _SHIFT_8) & _LIFE)
    _set_limits(tables, rows, at, row)
    touch_account(tables, row)


# Velocity limits (`engine.core.velocity_limits`). Their rows change and are saved together with their account's row.

DEBITS_COUNTED: Final = np.uint64(COUNTED[0] << 16)
CREDITS_COUNTED: Final = np.uint64(COUNTED[1] << 16)
NAMING_LIMITS: Final = np.uint64(NAMES_LIMITS << 24)
"""`SETS_LIMITS_FLAG` at its position in the last word of an account command."""
_LIMIT_BITS: Final = np.uint64(LIMIT_BITS)
_LIMIT_MASK: Final = np.uint64((1 << LIMIT_BITS) - 1)
_ZEROS_BITS: Final = np.uint64(ZEROS_BITS)
_NONE: Final = np.uint64(NONE)
_ZONE_BIT: Final = np.uint64(ZONE_BIT)
_BELOW_ZONE_BIT: Final = np.uint64((1 << ZONE_BIT) - 1)
_ZONE_FLAGS: Final = np.uint64(ZONE_FLAGS << 16)
_ZONE_SHIFT: Final = np.uint64(ZONE_SHIFT + 16)
_SELECT_BUSINESS_DAYS: Final = np.uint64(SELECT_BUSINESS_DAYS)


@helper
def is_counted(accounts: Words, debit: I64, credit: I64) -> bool:
    """Return whether the debit account's debits or the credit account's credits have a velocity limit row."""
    counted = (accounts[debit, FLAGS_WORD] & DEBITS_COUNTED) | (accounts[credit, FLAGS_WORD] & CREDITS_COUNTED)
    return bool(counted != ZERO)


@helper
def allowance_of(accounts: Words, row: I64, side: I64) -> I64:
    """Return the velocity limit row of an account's debit side (0) or credit side (1), or -1 if it has none."""
    flags = accounts[row, FLAGS_WORD]
    if flags & (DEBITS_COUNTED << np.uint64(side)) == ZERO:
        return np.int64(-1)
    return 2 * np.int64(flags >> SHIFT_32) - 2 + side


@helper
def count(tables: Tables, debit: I64, credit: I64, low: U64, high: U64, undecided: bool) -> None:
    """Count a payment against its accounts' velocity limits, starting a new day or month if the last has ended."""
    _count_in(tables, debit, np.int64(0), low, high, undecided)
    _count_in(tables, credit, np.int64(1), low, high, undecided)


@helper
def _zone_offset(accounts: Words, row: I64) -> I64:
    """Return the offset of an account's time zone from the `DAY_END_NS` and `MONTH_END_NS` counters."""
    return 2 * np.int64((accounts[row, FLAGS_WORD] & _ZONE_FLAGS) >> _ZONE_SHIFT)


@helper
def _count_in(tables: Tables, row: I64, side: I64, low: U64, high: U64, undecided: bool) -> None:
    velocity_row = allowance_of(tables.accounts, row, side)
    if velocity_row < 0:
        return
    velocity_rows = tables.allowances
    if tables.counters[NOW] > velocity_rows[velocity_row, DAY + UNTIL]:
        _begin_day(velocity_rows, velocity_row, tables.counters, _zone_offset(tables.accounts, row))
    raise_counter(velocity_rows, velocity_row, DAY, low, high)
    raise_counter(velocity_rows, velocity_row, MONTH, low, high)
    if undecided:
        raise_counter(velocity_rows, velocity_row, UNDECIDED, low, high)


@outlined
def _begin_day(allowances: Words, at: I64, counters: U64Array, zone_offset: I64) -> None:
    """Start a new day in a velocity limit row, and also a new month if the month has ended."""
    _begin_period(allowances, at, DAY, counters[NOW], counters[DAY_UNTIL + zone_offset])
    if counters[NOW] > allowances[at, MONTH + UNTIL]:
        _begin_period(allowances, at, MONTH, counters[NOW], counters[MONTH_UNTIL + zone_offset])
        allowances[at, UNDECIDED] = allowances[at, UNDECIDED + 1] = ZERO


@helper
def _begin_period(allowances: Words, at: I64, period: I64, since_ns: U64, until_ns: U64) -> None:
    allowances[at, period] = allowances[at, period + 1] = ZERO
    allowances[at, period + SINCE], allowances[at, period + UNTIL] = since_ns, until_ns


@helper
def uncount(tables: Tables, debit: I64, credit: I64, time_ns: U64, low: U64, high: U64) -> None:
    """Refund part of a payment counted at `time_ns` to its day and month, if those periods are still current."""
    if is_counted(tables.accounts, debit, credit):
        settle_counted(tables, debit, credit, time_ns, low, high, ZERO, ZERO)


@outlined
def settle_counted(
    tables: Tables, debit: I64, credit: I64, time_ns: U64, low: U64, high: U64, decided_low: U64, decided_high: U64
) -> None:
    """Refund the first amount as `refund_velocity_usage` does, and remove the second from the undecided usage."""
    velocity_rows = tables.allowances
    for side in range(2):
        velocity_row = allowance_of(tables.accounts, credit if side else debit, side)
        if velocity_row >= 0 and time_ns >= velocity_rows[velocity_row, DAY + SINCE]:
            lower_counter(velocity_rows, velocity_row, DAY, low, high)
        if velocity_row >= 0 and time_ns >= velocity_rows[velocity_row, MONTH + SINCE]:
            lower_counter(velocity_rows, velocity_row, MONTH, low, high)
            lower_counter(velocity_rows, velocity_row, UNDECIDED, decided_low, decided_high)


@outlined
def has_new_day(tables: Tables, debit: I64, credit: I64, time_ns: U64) -> bool:
    """Return whether the velocity limit day that contains `time_ns` has ended for either account."""
    velocity_rows = tables.allowances
    for side in range(2):
        velocity_row = allowance_of(tables.accounts, credit if side else debit, side)
        if velocity_row >= 0 and (
            time_ns < velocity_rows[velocity_row, DAY + SINCE]
            or tables.counters[NOW] > velocity_rows[velocity_row, DAY + UNTIL]
        ):
            return True
    return False


@outlined
def has_limits(tables: Tables, row: I64) -> bool:
    """Return whether any velocity limit is currently set on an account."""
    for side in range(2):
        velocity_row = allowance_of(tables.accounts, row, side)
        for word in range(DAY):
            if velocity_row >= 0 and tables.allowances[velocity_row, word] != FULL:
                return True
    return False


@outlined
def drop_allowances(tables: Tables, row: I64) -> None:
    """Detach an account's velocity limit rows, because a bucket needs the `partner` field that locates them."""
    for side in range(2):
        velocity_row = allowance_of(tables.accounts, row, side)
        if velocity_row >= 0:
            tables.allowances[velocity_row, :] = ZERO
    tables.accounts[row, FLAGS_WORD] &= M32 ^ DEBITS_COUNTED ^ CREDITS_COUNTED ^ _ZONE_FLAGS


@outlined
def _named(rows: Words, at: I64, number: I64) -> U64:
    """Return the encoded bits of one of the six limits in an account command."""
    if rows[at, LAST] & NAMING_LIMITS == ZERO:
        return ZERO
    if number < len(LIMIT_WORDS):
        return rows[at, LIMIT_WORDS[number]] & _LIMIT_MASK
    bits = ZERO
    for part in range(len(LIMIT_WORDS)):
        bits |= (rows[at, LIMIT_WORDS[part]] >> _LIMIT_BITS) << np.uint64(REST_BITS * part)
    return bits & _LIMIT_MASK


@outlined
def _names_limit(rows: Words, at: I64, side: I64) -> bool:
    """Return whether an account command sets at least one finite limit on the given side."""
    sets_limit = False
    for limit_index in range(3 * side, 3 * side + 3):
        sets_limit |= ZERO < _named(rows, at, limit_index) & _NONE < _NONE
    return sets_limit


@outlined
def _set_zone(tables: Tables, rows: Words, at: I64, row: I64) -> None:
    """Apply the time zone that a stored account command names, or the default zone with an account's first limit."""
    accounts, velocity_rows, counters = tables.accounts, tables.allowances, tables.counters
    zone = ZERO
    for bit in range(ZONE_BITS):
        zone |= (_named(rows, at, np.int64(bit)) >> _ZONE_BIT) << np.uint64(bit)
    if not is_counted(accounts, row, row):
        if not (_names_limit(rows, at, np.int64(0)) or _names_limit(rows, at, np.int64(1))):
            return
        if zone == ZERO:
            zone = counters[DEFAULT_ZONE]
    if zone == ZERO:
        return
    zone_flags = ZERO if zone == _SELECT_BUSINESS_DAYS else zone << _ZONE_SHIFT
    if accounts[row, FLAGS_WORD] & _ZONE_FLAGS == zone_flags:
        return
    accounts[row, FLAGS_WORD] = (accounts[row, FLAGS_WORD] & ~_ZONE_FLAGS) | zone_flags
    zone_offset = _zone_offset(accounts, row)
    for side in range(2):
        velocity_row = allowance_of(accounts, row, side)
        if velocity_row >= 0 and counters[NOW] <= velocity_rows[velocity_row, DAY + UNTIL]:
            velocity_rows[velocity_row, DAY + UNTIL] = counters[DAY_UNTIL + zone_offset]
        if velocity_row >= 0 and counters[NOW] <= velocity_rows[velocity_row, MONTH + UNTIL]:
            velocity_rows[velocity_row, MONTH + UNTIL] = counters[MONTH_UNTIL + zone_offset]


@outlined
def _set_limits(tables: Tables, rows: Words, at: I64, row: I64) -> None:
    """Apply the velocity limits in a stored account command.

    After its first limit, a side's usage is always counted.
    """
    accounts, velocity_rows, counters = tables.accounts, tables.allowances, tables.counters
    if rows[at, LAST] & NAMING_LIMITS == ZERO:
        return
    _set_zone(tables, rows, at, row)
    zone_offset = _zone_offset(accounts, row)
    for side in range(2):
        if allowance_of(accounts, row, side) < 0:
            if not _names_limit(rows, at, side):
                continue
            if accounts[row, FLAGS_WORD] >> SHIFT_32 == ZERO:
                counters[ALLOWANCE_COUNT] += ONE + ONE
                accounts[row, FLAGS_WORD] |= (counters[ALLOWANCE_COUNT] >> ONE) << SHIFT_32
            accounts[row, FLAGS_WORD] |= DEBITS_COUNTED << np.uint64(side)
            new_row = allowance_of(accounts, row, side)
            for word in range(DAY):
                velocity_rows[new_row, word] = FULL
            _begin_period(velocity_rows, new_row, DAY, rows[at, TIMESTAMP], counters[DAY_UNTIL + zone_offset])
            _begin_period(velocity_rows, new_row, MONTH, rows[at, TIMESTAMP], counters[MONTH_UNTIL + zone_offset])
        velocity_row = velocity_rows[allowance_of(accounts, row, side)]
        for limit in range(3):
            bits = _named(rows, at, 3 * side + limit)
            if bits & _NONE != ZERO:
                velocity_row[2 * limit], velocity_row[2 * limit + 1] = _limit_in(bits)


@helper
def _limit_in(bits: U64) -> tuple[U64, U64]:
    """Decode the bits of a limit into its 128-bit amount."""
    if bits & _NONE == _NONE:
        return FULL, FULL
    low, high = (bits & _BELOW_ZONE_BIT) >> _ZEROS_BITS, ZERO
    for _ in range(np.int64(bits & _NONE) - 1):
        once_low, once_high = low, high
        for _ in range(9):
            low, high = add(low, high, once_low, once_high)
    return low, high
