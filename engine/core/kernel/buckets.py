"""Applies the BUCKET command, which creates a group's head and share account for a split account."""

from typing import Final

import numpy as np

from engine.core.jit import outlined
from engine.core.kernel.accounts import (
    ACCEPTED,
    BUCKET,
    CLOSED,
    CREDIT_LIMITED,
    DEBIT_LIMITED,
    FLAGS_WORD,
    LEDGER_WORD,
    M16,
    M32,
    SHARE,
    SHIFT_32,
    drop_allowances,
    has_limits,
    ledger_known,
    touch_account,
)
from engine.core.kernel.arrays import ACCOUNT_COUNT, ELSEWHERE, FIRST_POSITION, GROUP, HASH_SEED, UNKNOWN, Tables, Work
from engine.core.kernel.constants import (
    OUTCOME_ACCOUNT_CLOSED,
    OUTCOME_ACCOUNT_HAS_LIMITS,
    OUTCOME_ACCOUNT_IS_INTERNAL,
    OUTCOME_ACCOUNT_UNKNOWN,
    OUTCOME_BUCKET_MADE,
    OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_LEDGER_UNKNOWN,
)
from engine.core.kernel.stored_records import answer, answer_unstored, flags_of, store_row
from engine.core.kernel.tables import delete, find_account_anywhere, insert, is_ours
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO
from engine.core.outcomes import ResultFlag
from engine.core.placement import hash_id
from engine.core.records import DEBIT, LAST, LEDGER, TIMESTAMP, Words

_SHIFT_16: Final = np.uint64(16)
_SHARE_KIND: Final = np.uint64(2)
_LIMITS: Final = DEBIT_LIMITED | CREDIT_LIMITED
_REPLAYED: Final = np.uint64(ResultFlag.REPLAYED << 16)


@outlined
def apply_bucket(tables: Tables, work: Work, i: I64, at: I64) -> I64:
    """Create a bucket or update its flags, and return the next row index.

    The command needs no id, because a refused or redundant command stores nothing.
    """
    group, account_row = tables.counters[GROUP], work.debit_rows[i]
    refusal = _refuse(tables, work, i, account_row)
    if refusal != ACCEPTED:
        answer_unstored(work, i, refusal, group)
        return at
    if (
        account_row >= 0
        and tables.accounts[account_row, FLAGS_WORD] & BUCKET != ZERO
        and not _is_newer(tables, work, i, account_row)
    ):
        share = tables.accounts[partner_of(tables, account_row)]
        answer(work, i, share[15], share[12], OUTCOME_BUCKET_MADE | _REPLAYED, group)
        return at
    store_row(tables, work, i, at, OUTCOME_BUCKET_MADE, ZERO, group)
    make_bucket(tables, work.batch, at, work.counts[FIRST_POSITION] + np.uint64(at))
    return at + 1


@outlined
def _refuse(tables: Tables, work: Work, i: I64, account: I64) -> U64:
    """Return the first reason to refuse a BUCKET command, or `ACCEPTED`."""
    ledger = work.batch[i, LEDGER] & M32
    if not ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    if work.batch[i, DEBIT] == FULL:
        return OUTCOME_ACCOUNT_IS_INTERNAL
    if account == ELSEWHERE:
        return ACCEPTED
    if account == UNKNOWN:
        return OUTCOME_ACCOUNT_UNKNOWN
    if tables.accounts[account, LEDGER_WORD] & M32 != ledger:
        return OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
    if tables.accounts[account, FLAGS_WORD] & (CLOSED | BUCKET) == CLOSED:
        return OUTCOME_ACCOUNT_CLOSED
    return OUTCOME_ACCOUNT_HAS_LIMITS if has_limits(tables, account) else ACCEPTED


@outlined
def _is_newer(tables: Tables, work: Work, i: I64, head: I64) -> bool:
    """Return whether a BUCKET command has a newer version than an existing head outside the account's home group."""
    version = tables.accounts[head, LEDGER_WORD] >> SHIFT_32
    return bool(
        not is_ours(tables, work.batch[i, DEBIT], work.batch[i, DEBIT + 1])
        and version < work.batch[i, LEDGER] >> SHIFT_32
    )


@outlined
def partner_of(tables: Tables, row: I64) -> I64:
    """Return the row of a head's share account, or of a share account's head."""
    return np.int64(tables.accounts[row, FLAGS_WORD] >> SHIFT_32) - 1


@outlined
def make_bucket(tables: Tables, rows: Words, at: I64, position: U64) -> None:
    """Execute a stored BUCKET row: create the bucket's accounts, or update the flags of an existing head."""
    low, high, timestamp_ns = rows[at, DEBIT], rows[at, DEBIT + 1], rows[at, TIMESTAMP]
    ledger, code = rows[at, LEDGER] & M32, rows[at, LAST] & M16
    flags = flags_of(rows[at, LAST]) << _SHIFT_16
    head = find_account_anywhere(tables, low, high)
    if head >= 0 and tables.accounts[head, FLAGS_WORD] & BUCKET != ZERO:
        other_bits = tables.accounts[head, FLAGS_WORD] & ~(M16 << _SHIFT_16)
        tables.accounts[head, FLAGS_WORD] = other_bits | flags | BUCKET
        tables.accounts[head, LEDGER_WORD] = ledger | (rows[at, LEDGER] & ~M32)
        touch_account(tables, head)
        return
    if head < 0:
        head = _append(tables, low, high, timestamp_ns, position)
        tables.accounts[head, LEDGER_WORD], tables.accounts[head, FLAGS_WORD] = rows[at, LEDGER], code | flags
    drop_allowances(tables, head)
    group, share_row = tables.counters[GROUP], tables.counters[ACCOUNT_COUNT]
    share = _append(tables, FULL, _SHARE_KIND | (group << _SHIFT_16) | (share_row << SHIFT_32), timestamp_ns, position)
    limits = tables.accounts[head, FLAGS_WORD] & (_LIMITS | M16)
    tables.accounts[share, LEDGER_WORD] = (tables.accounts[head, LEDGER_WORD] & M32) | (ONE << SHIFT_32)
    tables.accounts[share, FLAGS_WORD] = limits | SHARE | ((np.uint64(head) + ONE) << SHIFT_32)
    tables.accounts[head, FLAGS_WORD] |= BUCKET | ((np.uint64(share) + ONE) << SHIFT_32)
    touch_account(tables, head)


@outlined
def _append(tables: Tables, low: U64, high: U64, timestamp_ns: U64, position: U64) -> I64:
    """Append an account with the given id and zero balances, and return its row."""
    account_row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[account_row]
    account[:] = ZERO
    account[0], account[1], account[12], account[15] = low, high, timestamp_ns, position
    insert(tables.account_slots, hash_id(low, high, tables.counters[HASH_SEED]), account_row)
    touch_account(tables, account_row)
    return account_row


@outlined
def drop_accounts(tables: Tables, kept: I64) -> None:
    """Remove the newest accounts until `account_count` remain.

    A step that stores no journal row must create no accounts, because replay would not create them.
    """
    while np.int64(tables.counters[ACCOUNT_COUNT]) > kept:
        tables.counters[ACCOUNT_COUNT] -= ONE
        account_row = np.int64(tables.counters[ACCOUNT_COUNT])
        delete(tables.account_slots, tables.accounts, account_row, tables.counters[HASH_SEED])
        tables.accounts[account_row, :] = ZERO
