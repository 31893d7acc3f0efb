"""Applies the BUCKET command, which creates one group's bucket (its portion) of an account split across groups.

A bucket consists of a head account, which books callers' transfers, and an internal share account, which books money
moved to and from other buckets.

A command with an amount only gives an existing bucket its *rank*, which is the account's number in the directory of
split accounts (`engine.core.kernel.routes`). A share account is never updated, so its version holds one plus the rank.
"""

from typing import Final

import numpy as np

from engine.core.accounts.controls import COPIED_BLOCK_SHIFT
from engine.core.compiler.barriers import store_release
from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import AMOUNT, DEBIT, FLAGS_WORD, LAST_WORD, LEDGER, LEDGER_WORD, TIMESTAMP, Words
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32
from engine.core.kernel.accounts import (
    ACCEPTED,
    BUCKET,
    CLOSED,
    CREDIT_LIMITED,
    DEBIT_LIMITED,
    PAUSED,
    SHARE,
    detach_velocity_rows,
    has_velocity_limits,
    is_ledger_known,
    mark_account_dirty,
)
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ACCOUNT_NOT_FOUND,
    ACCOUNT_REMOTE,
    FIRST_POSITION,
    GROUP,
    HASH_SEED,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.constants import (
    OUTCOME_ACCOUNT_CLOSED,
    OUTCOME_ACCOUNT_HAS_LIMITS,
    OUTCOME_ACCOUNT_IS_INTERNAL,
    OUTCOME_ACCOUNT_UNKNOWN,
    OUTCOME_BUCKET_MADE,
    OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_LEDGER_UNKNOWN,
)
from engine.core.kernel.controls import BUCKET_BLOCK_SHIFT, has_controls, remove_controls
from engine.core.kernel.stored_records import extract_flag_bits, store_row, write_result, write_unstored_result
from engine.core.kernel.tables import delete_entry, find_account_anywhere, insert_entry, is_home_group
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO
from engine.core.outcomes import ResultFlag
from engine.core.placement import hash_id
from engine.core.split.buckets import BUCKET_COPIED_FLAGS, PAUSING_FLAG, RESUMING_FLAG

_SHARE_KIND: Final = np.uint64(2)
_LIMITS: Final = DEBIT_LIMITED | CREDIT_LIMITED
_COPIED_FLAGS: Final = np.uint64(BUCKET_COPIED_FLAGS)
_COPIED_BLOCK_SHIFT: Final = np.uint64(COPIED_BLOCK_SHIFT)
_PAUSE: Final = np.uint64(PAUSING_FLAG)
_RESUME: Final = np.uint64(RESUMING_FLAG)
_REPLAYED: Final = np.uint64(ResultFlag.REPLAYED << 16)


@outlined
def apply_bucket(tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64) -> I64:
    """Create this group's bucket of a split account or update its flags, and return the index of the next journal row.

    The command needs no id, because a refused or redundant command stores nothing.
    """
    group, account_row = tables.counters[GROUP], work.debit_rows[record_index]
    refusal = _check_bucket(tables, work, record_index, account_row)
    if refusal != ACCEPTED:
        write_unstored_result(work, record_index, refusal, group)
        return row_index
    has_bucket = account_row >= 0 and tables.accounts[account_row, FLAGS_WORD] & BUCKET != ZERO
    if not has_bucket and work.batch[record_index, AMOUNT] != ZERO:
        write_unstored_result(work, record_index, OUTCOME_ACCOUNT_UNKNOWN, group)
        return row_index
    if has_bucket and not _changes_bucket(tables, work, record_index, account_row):
        share = tables.accounts[find_partner_row(tables, account_row)]
        write_result(work, record_index, share[15], share[12], OUTCOME_BUCKET_MADE | _REPLAYED, group)
        return row_index
    store_row(tables, work, record_index, row_index, OUTCOME_BUCKET_MADE, ZERO, group)
    create_bucket(tables, work.batch, row_index, work.counts[FIRST_POSITION] + np.uint64(row_index))
    return row_index + 1


@outlined
def _check_bucket(tables: LedgerTables, work: WorkArrays, record_index: I64, account_row: I64) -> U64:
    """Return the first reason to refuse creating this group's bucket of a split account, or `ACCEPTED`."""
    ledger = work.batch[record_index, LEDGER] & LOW_32_MASK
    if not is_ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    if work.batch[record_index, DEBIT] == ALL_ONES:
        return OUTCOME_ACCOUNT_IS_INTERNAL
    if account_row == ACCOUNT_REMOTE:
        return ACCEPTED
    if account_row == ACCOUNT_NOT_FOUND:
        return OUTCOME_ACCOUNT_UNKNOWN
    if tables.accounts[account_row, LEDGER_WORD] & LOW_32_MASK != ledger:
        return OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
    if tables.accounts[account_row, FLAGS_WORD] & (CLOSED | BUCKET) == CLOSED:
        return OUTCOME_ACCOUNT_CLOSED
    has_limits = has_velocity_limits(tables, account_row) or has_controls(tables.accounts, account_row)
    return OUTCOME_ACCOUNT_HAS_LIMITS if has_limits else ACCEPTED


@outlined
def _changes_bucket(tables: LedgerTables, work: WorkArrays, record_index: I64, head: I64) -> bool:
    """Return whether a BUCKET command has a newer version than this group's bucket, or pauses, resumes or ranks it.

    In the account's home group, only a first rank changes the bucket.
    """
    if work.batch[record_index, AMOUNT] != ZERO:
        return bool(read_rank(tables, head) == ZERO)
    if is_home_group(tables, work.batch[record_index, DEBIT], work.batch[record_index, DEBIT + 1]):
        return False
    old_version = tables.accounts[head, LEDGER_WORD] >> SHIFT_32
    new_version = work.batch[record_index, LEDGER] >> SHIFT_32
    if old_version != new_version:
        return bool(old_version < new_version)
    command = _RESUME if tables.accounts[head, FLAGS_WORD] & PAUSED != ZERO else _PAUSE
    return bool(extract_flag_bits(work.batch[record_index, LAST_WORD]) & command != ZERO)


@outlined
def find_partner_row(tables: LedgerTables, account_row: I64) -> I64:
    """Given one of the two accounts that form a bucket of a split account, return the table index of the other.

    The two are the head account, which books callers' transfers, and the internal share account.
    """
    return np.int64(tables.accounts[account_row, FLAGS_WORD] >> SHIFT_32) - 1


@helper
def read_rank(tables: LedgerTables, head: I64) -> U64:
    """Return the rank of a bucket, which counts from 1, or 0 if the group has not received it."""
    return (tables.accounts[find_partner_row(tables, head), LEDGER_WORD] >> SHIFT_32) - ONE


@outlined
def create_bucket(tables: LedgerTables, rows: Words, row_index: I64, position: U64) -> None:
    """Create this group's bucket of a split account from a stored BUCKET command, or update an existing
    bucket's flags or rank.
    """
    low, high, timestamp_ns = rows[row_index, DEBIT], rows[row_index, DEBIT + 1], rows[row_index, TIMESTAMP]
    ledger, code = rows[row_index, LEDGER] & LOW_32_MASK, rows[row_index, LAST_WORD] & LOW_16_MASK
    row_flags = extract_flag_bits(rows[row_index, LAST_WORD])
    flags = (row_flags & _COPIED_FLAGS) << SHIFT_16 | (PAUSED if row_flags & _PAUSE != ZERO else ZERO)
    blocks = (row_flags >> _COPIED_BLOCK_SHIFT) << BUCKET_BLOCK_SHIFT
    head = find_account_anywhere(tables, low, high)
    if head >= 0 and rows[row_index, AMOUNT] != ZERO:
        share = find_partner_row(tables, head)
        tables.accounts[share, LEDGER_WORD] = ledger | ((rows[row_index, AMOUNT] + ONE) << SHIFT_32)
        mark_account_dirty(tables, share)
        return
    if head >= 0 and tables.accounts[head, FLAGS_WORD] & BUCKET != ZERO:
        other_bits = tables.accounts[head, FLAGS_WORD] & ~(LOW_16_MASK << SHIFT_16)
        tables.accounts[head, FLAGS_WORD] = other_bits | flags | blocks | BUCKET
        tables.accounts[head, LEDGER_WORD] = ledger | (rows[row_index, LEDGER] & ~LOW_32_MASK)
        mark_account_dirty(tables, head)
        return
    if head < 0:
        head = _append_account(tables, low, high, timestamp_ns, position)
        tables.accounts[head, LEDGER_WORD], tables.accounts[head, FLAGS_WORD] = rows[row_index, LEDGER], code | flags
    elif tables.accounts[head, LEDGER_WORD] >> SHIFT_32 == ZERO:
        # Resharding left this copy behind. Since then, the account may have lost its controls and gained a limit.
        remove_controls(tables, head)
        if tables.accounts[head, FLAGS_WORD] & _LIMITS == ZERO:
            tables.accounts[head, FLAGS_WORD] |= flags & _LIMITS
    detach_velocity_rows(tables, head)
    group, share_row = tables.counters[GROUP], tables.counters[ACCOUNT_COUNT]
    share = _append_account(
        tables, ALL_ONES, _SHARE_KIND | (group << SHIFT_16) | (share_row << SHIFT_32), timestamp_ns, position
    )
    limits = tables.accounts[head, FLAGS_WORD] & (_LIMITS | LOW_16_MASK)
    tables.accounts[share, LEDGER_WORD] = (tables.accounts[head, LEDGER_WORD] & LOW_32_MASK) | (ONE << SHIFT_32)
    tables.accounts[share, FLAGS_WORD] = limits | SHARE | ((np.uint64(head) + ONE) << SHIFT_32)
    # This flag lets other threads find the bucket, so they must see its ledger and its share first.
    head_flags = tables.accounts[head, FLAGS_WORD] | BUCKET | blocks | ((np.uint64(share) + ONE) << SHIFT_32)
    store_release(tables.accounts[head], FLAGS_WORD, head_flags)
    mark_account_dirty(tables, head)


@outlined
def _append_account(tables: LedgerTables, low: U64, high: U64, timestamp_ns: U64, position: U64) -> I64:
    """Append an account with the given id and zero balances to the account table, and return its index."""
    account_row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[account_row]
    account[:] = ZERO
    account[0], account[1], account[12], account[15] = low, high, timestamp_ns, position
    insert_entry(tables.account_slots, hash_id(low, high, tables.counters[HASH_SEED]), account_row)
    mark_account_dirty(tables, account_row)
    return account_row


@outlined
def truncate_accounts(tables: LedgerTables, account_count: I64) -> None:
    """Remove the newest accounts from the account table until `account_count` remain.

    A two-phase commit step that stores no journal row must create no accounts, because replay would not create them.
    """
    while np.int64(tables.counters[ACCOUNT_COUNT]) > account_count:
        tables.counters[ACCOUNT_COUNT] -= ONE
        account_row = np.int64(tables.counters[ACCOUNT_COUNT])
        delete_entry(tables.account_slots, tables.accounts, account_row, tables.counters[HASH_SEED])
        tables.accounts[account_row, :] = ZERO
