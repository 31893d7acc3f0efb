"""The kernel's main loop, which validates, stores and executes the records of one EVENTS batch in order."""

from typing import Final

import numpy as np

from engine.core.jit import entry, helper, outlined
from engine.core.kernel.accounts import ACCEPTED, NAMING_LIMITS, allowance_of, create_account, refuse_create
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ALLOWANCE_COUNT,
    FIRST_POSITION,
    GROUP,
    INCONSISTENT,
    LINE_END,
    TABLES_TYPE,
    WORDS_TYPE,
    WORK_TYPE,
    Tables,
    Work,
)
from engine.core.kernel.buckets import apply_bucket
from engine.core.kernel.chain import (
    answer_known,
    answer_unit_elsewhere,
    apply_new,
    decider_elsewhere,
    look_for_ids,
    unit_end,
)
from engine.core.kernel.constants import (
    FLAG_LINKED,
    KIND_BUCKET,
    KIND_COMMIT,
    KIND_CREATE_ACCOUNT,
    KIND_POST,
    KIND_RELEASE,
    KIND_RESERVE,
    KIND_REVERSE,
    OUTCOME_ACCOUNT_CREATED,
)
from engine.core.kernel.in_doubt import waits_in_line
from engine.core.kernel.stored_records import answer_replayed, answer_unstored, conflict, flags_of, kind_of, store_row
from engine.core.kernel.tables import (
    find_account,
    find_home,
    hash_at,
    prefetch_row,
    want_neighbour,
    want_row,
    want_slot,
)
from engine.core.kernel.u128 import I64, ONE, ZERO
from engine.core.records import CREDIT, DEBIT, FOLLOWED, ID, LAST, Words

_POSITION_WORD: Final = 15
_BLOCK: Final = 128
"""The number of records whose accounts and reservations are looked up together before they are validated.

Their cache misses overlap, and the block is small enough that the fetched rows are still cached when they are used.
"""


@entry((WORDS_TYPE,))
def scan_batch(batch: Words) -> tuple[I64, I64, I64, I64, I64]:
    """Scan a batch for the sizes that the tables and work arrays need.

    Returns the number of records of an unknown kind, upper bounds on the new accounts, reservations and velocity limit
    rows, and the length of the longest chain.
    """
    unknown_count = accounts_max = reservations_max = velocity_rows_max = legs_max = leg_count = 0
    for record_index in range(len(batch)):
        last_word = batch[record_index, LAST]
        kind = kind_of(last_word)
        accounts_max += kind == KIND_CREATE_ACCOUNT
        accounts_max += 2 * (kind == KIND_BUCKET)
        reservations_max += kind == KIND_RESERVE
        velocity_rows_max += 2 * (last_word & NAMING_LIMITS != ZERO)
        unknown_count += not (KIND_POST <= kind <= KIND_REVERSE or KIND_CREATE_ACCOUNT <= kind <= KIND_BUCKET)
        leg_count = leg_count + 1
        legs_max = max(legs_max, leg_count)
        if flags_of(last_word) & FLAG_LINKED == ZERO or kind > KIND_REVERSE:
            leg_count = 0
    return unknown_count, accounts_max, reservations_max, velocity_rows_max, legs_max


@helper
def _want_slots(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Hash the ids of records start..end-1, and prefetch the hash table slots of their ids, accounts and
    reservations.
    """
    for record_index in range(start, end):
        work.hashes[record_index] = hash_at(tables, work.batch, record_index, ID)
        want_slot(work.id_slots, work.hashes[record_index])
        want_slot(tables.account_slots, hash_at(tables, work.batch, record_index, DEBIT))
        want_slot(tables.account_slots, hash_at(tables, work.batch, record_index, CREDIT))
        kind = kind_of(work.batch[record_index, LAST])
        if kind == KIND_RESERVE:
            want_slot(tables.reservation_slots, work.hashes[record_index])
        elif KIND_COMMIT <= kind <= KIND_RELEASE:
            want_slot(tables.reservation_slots, hash_at(tables, work.batch, record_index, FOLLOWED))


@helper
def _want_rows(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Prefetch the account and reservation rows of records start..end-1, after their slots were prefetched."""
    for record_index in range(start, end):
        want_row(tables.account_slots, tables.accounts, hash_at(tables, work.batch, record_index, DEBIT))
        want_row(tables.account_slots, tables.accounts, hash_at(tables, work.batch, record_index, CREDIT))
        if KIND_COMMIT <= kind_of(work.batch[record_index, LAST]) <= KIND_RELEASE:
            original_hash = hash_at(tables, work.batch, record_index, FOLLOWED)
            want_row(tables.reservation_slots, tables.reservations, original_hash)
            want_neighbour(tables.reservation_slots, tables.reservations, original_hash)


@outlined
def _look_up(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Find the account rows of records start..end-1, and hash their ids."""
    _want_slots(tables, work, start, end)
    _want_rows(tables, work, start, end)
    batch = work.batch
    for record_index in range(start, end):
        kind = kind_of(batch[record_index, LAST])
        if kind == KIND_CREATE_ACCOUNT:
            work.debit_rows[record_index] = find_home(tables, batch[record_index, ID], batch[record_index, ID + 1])
            continue
        work.debit_rows[record_index] = find_account(tables, batch[record_index, DEBIT], batch[record_index, DEBIT + 1])
        if kind < KIND_CREATE_ACCOUNT:
            work.credit_rows[record_index] = find_account(
                tables, batch[record_index, CREDIT], batch[record_index, CREDIT + 1]
            )


@outlined
def _want_allowances(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Prefetch the velocity limit rows of the accounts of records start..end-1."""
    for record_index in range(start, end):
        debit, credit = work.debit_rows[record_index], work.credit_rows[record_index]
        if debit | credit >= 0:
            _want_whole(tables.allowances, allowance_of(tables.accounts, debit, np.int64(0)))
            _want_whole(tables.allowances, allowance_of(tables.accounts, credit, np.int64(1)))


@helper
def _want_whole(rows: Words, row: I64) -> None:
    if row >= 0:
        prefetch_row(rows, row)


@outlined
def _look_up_new(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Repeat the account lookups of records start..end-1, because this batch has created accounts since."""
    batch = work.batch
    for record_index in range(start, end):
        kind = kind_of(batch[record_index, LAST])
        if kind == KIND_CREATE_ACCOUNT:
            work.debit_rows[record_index] = find_home(tables, batch[record_index, ID], batch[record_index, ID + 1])
        elif work.debit_rows[record_index] < 0:
            work.debit_rows[record_index] = find_account(
                tables, batch[record_index, DEBIT], batch[record_index, DEBIT + 1]
            )
        if kind < KIND_CREATE_ACCOUNT and work.credit_rows[record_index] < 0:
            work.credit_rows[record_index] = find_account(
                tables, batch[record_index, CREDIT], batch[record_index, CREDIT + 1]
            )


@outlined
def _apply_create(tables: Tables, work: Work, i: I64, at: I64) -> I64:
    """Apply a CREATE_ACCOUNT, or respond to its retry, and return the next row index. A refusal stores nothing."""
    group, account_row = tables.counters[GROUP], work.debit_rows[i]
    if account_row < 0:
        refusal = refuse_create(tables, work, i, account_row)
        if refusal != ACCEPTED:
            answer_unstored(work, i, refusal, group)
            return at
        store_row(tables, work, i, at, OUTCOME_ACCOUNT_CREATED, ZERO, group)
        create_account(tables, work.batch, at, work.counts[FIRST_POSITION] + np.uint64(at))
        return at + 1
    stored_index = _stored_create(tables, work, i, account_row)
    conflict_outcome = conflict(work, i, stored_index)
    if conflict_outcome != ZERO:
        answer_unstored(work, i, conflict_outcome, group)
    else:
        answer_replayed(work, i, stored_index, group)
    return at


@helper
def _stored_create(tables: Tables, work: Work, i: I64, account: I64) -> I64:
    """Return the stored index of the CREATE_ACCOUNT that created an existing account."""
    position = tables.accounts[account, _POSITION_WORD]
    if position >= work.counts[FIRST_POSITION]:
        return np.int64(position - work.counts[FIRST_POSITION]) + len(work.known_rows)
    if work.id_row[i] < 0:
        work.counts[INCONSISTENT] = ONE
        return np.int64(0)
    return work.id_row[i]


@entry((TABLES_TYPE, WORK_TYPE))
def apply_batch(tables: Tables, work: Work) -> I64:
    """Apply a batch in place, and return the number of its leading rows that are now journal rows."""
    # A literal 0 would make Numba compile each helper a second time.
    record_index = row_index = lookup_end = np.int64(0)
    record_count = np.int64(len(work.batch))
    accounts_before = tables.counters[ACCOUNT_COUNT]
    while record_index < record_count and work.counts[INCONSISTENT] == ZERO:
        end = unit_end(work, record_index)
        if end > lookup_end:
            lookup_start, lookup_end = lookup_end, min(max(end, lookup_end + _BLOCK), record_count)
            _look_up(tables, work, lookup_start, lookup_end)
            if tables.counters[ALLOWANCE_COUNT] != ZERO:
                _want_allowances(tables, work, lookup_start, lookup_end)
        if tables.counters[ACCOUNT_COUNT] != accounts_before:
            _look_up_new(tables, work, record_index, end)
        if kind_of(work.batch[record_index, LAST]) == KIND_CREATE_ACCOUNT:
            row_index = _apply_create(tables, work, record_index, row_index)
        elif kind_of(work.batch[record_index, LAST]) == KIND_BUCKET:
            row_index = apply_bucket(tables, work, record_index, row_index)
        else:
            has_known_id = look_for_ids(work, record_index, end)
            coordinator = decider_elsewhere(tables, work, record_index, end, has_known_id)
            if coordinator >= 0:
                answer_unit_elsewhere(work, record_index, end, coordinator)
            elif has_known_id:
                row_index = answer_known(tables, work, record_index, end, row_index)
            elif np.uint64(record_index) >= work.counts[LINE_END] or not waits_in_line(tables, work, record_index, end):
                row_index = apply_new(tables, work, record_index, end, row_index)
        record_index = end
    return row_index
