"""The kernel's main loop, which validates, stores and executes the records of one EVENTS batch in order."""

from typing import Final

import numpy as np

from engine.core.compiler.jit import entry, helper, outlined
from engine.core.cross_group.kernel.in_doubt import defer_if_dependent
from engine.core.formats.records import CREATION_POSITION, CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, Words
from engine.core.kernel.accounts import (
    ACCEPTED,
    check_account_creation,
    create_account,
    find_velocity_row,
)
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    FIRST_POSITION,
    GROUP,
    INCONSISTENT,
    ROUTE_RULES,
    RULES_VERSION,
    TABLES_TYPE,
    VELOCITY_ROW_COUNT,
    WAIT_RANGE_END,
    WORDS_TYPE,
    WORK_TYPE,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.chain import (
    apply_new_chain,
    find_chain_end,
    find_remote_coordinator,
    look_up_chain_ids,
    meets_claim,
    respond_to_known_ids,
)
from engine.core.kernel.constants import (
    FLAG_LINKED,
    KIND_ADJUST,
    KIND_BUCKET,
    KIND_COMMIT,
    KIND_CREATE_ACCOUNT,
    KIND_POST,
    KIND_RELEASE,
    KIND_RESERVE,
    OUTCOME_ACCOUNT_CREATED,
)
from engine.core.kernel.controls import SETS_LIMITS_BIT
from engine.core.kernel.routes import OFF_ROUTE, ON_ROUTE, find_redirect, write_redirects
from engine.core.kernel.stored_records import (
    extract_flag_bits,
    extract_kind,
    find_id_conflict,
    store_row,
    write_replayed_result,
    write_unstored_result,
)
from engine.core.kernel.tables import (
    find_account,
    find_home_account,
    hash_id_at,
    prefetch_matching_row,
    prefetch_next_entry,
    prefetch_row,
    prefetch_slot,
)
from engine.core.kernel.u128 import I64, ONE, ZERO
from engine.core.split.kernel.buckets import apply_bucket

_LOOKUP_BLOCK_RECORDS: Final = 128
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
        last_word = batch[record_index, LAST_WORD]
        kind = extract_kind(last_word)
        accounts_max += kind == KIND_CREATE_ACCOUNT
        accounts_max += 2 * (kind == KIND_BUCKET)
        reservations_max += kind == KIND_RESERVE or kind == KIND_ADJUST  # A new deadline needs a heap entry.
        velocity_rows_max += 2 * (last_word & SETS_LIMITS_BIT != ZERO)
        unknown_count += not (KIND_POST <= kind <= KIND_ADJUST or KIND_CREATE_ACCOUNT <= kind <= KIND_BUCKET)
        leg_count = leg_count + 1
        legs_max = max(legs_max, leg_count)
        if extract_flag_bits(last_word) & FLAG_LINKED == ZERO or kind > KIND_ADJUST:
            leg_count = 0
    return unknown_count, accounts_max, reservations_max, velocity_rows_max, legs_max


@helper
def _prefetch_slots(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> None:
    """Hash the ids of records start..end-1, and prefetch the hash table slots of their ids, accounts and
    reservations.
    """
    for record_index in range(start, end):
        work.hashes[record_index] = hash_id_at(tables, work.batch, record_index, ID)
        prefetch_slot(work.id_slots, work.hashes[record_index])
        prefetch_slot(tables.account_slots, hash_id_at(tables, work.batch, record_index, DEBIT))
        prefetch_slot(tables.account_slots, hash_id_at(tables, work.batch, record_index, CREDIT))
        kind = extract_kind(work.batch[record_index, LAST_WORD])
        if kind == KIND_RESERVE:
            prefetch_slot(tables.reservation_slots, work.hashes[record_index])
        elif KIND_COMMIT <= kind <= KIND_RELEASE:
            prefetch_slot(tables.reservation_slots, hash_id_at(tables, work.batch, record_index, FOLLOWED))


@helper
def _prefetch_rows(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> None:
    """Prefetch into the CPU cache the accounts and reservations that batch records start..end-1 refer to.

    Call this after their hash table slots have been prefetched.
    """
    for record_index in range(start, end):
        prefetch_matching_row(
            tables.account_slots, tables.accounts, hash_id_at(tables, work.batch, record_index, DEBIT)
        )
        prefetch_matching_row(
            tables.account_slots, tables.accounts, hash_id_at(tables, work.batch, record_index, CREDIT)
        )
        if KIND_COMMIT <= extract_kind(work.batch[record_index, LAST_WORD]) <= KIND_RELEASE:
            original_hash = hash_id_at(tables, work.batch, record_index, FOLLOWED)
            prefetch_matching_row(tables.reservation_slots, tables.reservations, original_hash)
            prefetch_next_entry(tables.reservation_slots, tables.reservations, original_hash)


@outlined
def _look_up_accounts(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> None:
    """Look up the accounts of batch records start..end-1 in the account table, and hash the records' ids."""
    _prefetch_slots(tables, work, start, end)
    _prefetch_rows(tables, work, start, end)
    batch = work.batch
    for record_index in range(start, end):
        kind = extract_kind(batch[record_index, LAST_WORD])
        if kind == KIND_CREATE_ACCOUNT:
            work.debit_rows[record_index] = find_home_account(
                tables, batch[record_index, ID], batch[record_index, ID + 1]
            )
            continue
        work.debit_rows[record_index] = find_account(tables, batch[record_index, DEBIT], batch[record_index, DEBIT + 1])
        if kind < KIND_CREATE_ACCOUNT:
            work.credit_rows[record_index] = find_account(
                tables, batch[record_index, CREDIT], batch[record_index, CREDIT + 1]
            )


@outlined
def _prefetch_velocity_rows(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> None:
    """Prefetch into the CPU cache the velocity limits of the accounts that batch records start..end-1 refer to."""
    for record_index in range(start, end):
        debit, credit = work.debit_rows[record_index], work.credit_rows[record_index]
        if debit | credit >= 0:
            _prefetch_if_present(tables.velocity_rows, find_velocity_row(tables.accounts, debit, np.int64(0)))
            _prefetch_if_present(tables.velocity_rows, find_velocity_row(tables.accounts, credit, np.int64(1)))


@helper
def _prefetch_if_present(rows: Words, row: I64) -> None:
    if row >= 0:
        prefetch_row(rows, row)


@outlined
def _look_up_new_accounts(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> None:
    """Repeat the account lookups of records start..end-1, because this batch has created accounts since."""
    batch = work.batch
    for record_index in range(start, end):
        kind = extract_kind(batch[record_index, LAST_WORD])
        if kind == KIND_CREATE_ACCOUNT:
            work.debit_rows[record_index] = find_home_account(
                tables, batch[record_index, ID], batch[record_index, ID + 1]
            )
        elif work.debit_rows[record_index] < 0:
            work.debit_rows[record_index] = find_account(
                tables, batch[record_index, DEBIT], batch[record_index, DEBIT + 1]
            )
        if kind < KIND_CREATE_ACCOUNT and work.credit_rows[record_index] < 0:
            work.credit_rows[record_index] = find_account(
                tables, batch[record_index, CREDIT], batch[record_index, CREDIT + 1]
            )


@outlined
def _apply_create_account(tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64) -> I64:
    """Create an account, or respond to a retry of its creation, and return the index of the batch's next journal row.

    A refusal stores nothing.
    """
    group, account_row = tables.counters[GROUP], work.debit_rows[record_index]
    if account_row < 0:
        refusal = check_account_creation(tables, work, record_index, account_row)
        if refusal != ACCEPTED:
            write_unstored_result(work, record_index, refusal, group)
            return row_index
        store_row(tables, work, record_index, row_index, OUTCOME_ACCOUNT_CREATED, ZERO, group)
        create_account(tables, work.batch, row_index, work.counts[FIRST_POSITION] + np.uint64(row_index))
        return row_index + 1
    stored_index = _find_stored_creation(tables, work, record_index, account_row)
    conflict_outcome = find_id_conflict(work, record_index, stored_index)
    if conflict_outcome != ZERO:
        write_unstored_result(work, record_index, conflict_outcome, group)
    else:
        write_replayed_result(work, record_index, stored_index, group)
    return row_index


@helper
def _find_stored_creation(tables: LedgerTables, work: WorkArrays, record_index: I64, account_row: I64) -> I64:
    """Find the journal row that created an existing account.

    The returned index counts the preloaded journal rows first, and then the rows that this batch has written.
    """
    position = tables.accounts[account_row, CREATION_POSITION]
    if position >= work.counts[FIRST_POSITION]:
        return np.int64(position - work.counts[FIRST_POSITION]) + len(work.preloaded_rows)
    if work.id_row[record_index] < 0:
        work.counts[INCONSISTENT] = ONE
        return np.int64(0)
    return work.id_row[record_index]


@entry((TABLES_TYPE, WORK_TYPE))
def apply_batch(tables: LedgerTables, work: WorkArrays) -> I64:
    """Apply a batch of transfers and account commands, and return the number of journal rows that it produced.

    The journal rows overwrite the start of the batch.
    """
    record_index = row_index = lookup_end = np.int64(0)
    record_count = np.int64(len(work.batch))
    accounts_before, checks_routes = tables.counters[ACCOUNT_COUNT], work.counts[RULES_VERSION] >= ROUTE_RULES
    while record_index < record_count and work.counts[INCONSISTENT] == ZERO:
        end = find_chain_end(work, record_index)
        if end > lookup_end:
            lookup_start, lookup_end = lookup_end, min(max(end, lookup_end + _LOOKUP_BLOCK_RECORDS), record_count)
            _look_up_accounts(tables, work, lookup_start, lookup_end)
            if tables.counters[VELOCITY_ROW_COUNT] != ZERO:
                _prefetch_velocity_rows(tables, work, lookup_start, lookup_end)
        if tables.counters[ACCOUNT_COUNT] != accounts_before:
            _look_up_new_accounts(tables, work, record_index, end)
        kind, has_known_id, redirect = extract_kind(work.batch[record_index, LAST_WORD]), False, ON_ROUTE
        if kind != KIND_CREATE_ACCOUNT and kind != KIND_BUCKET:
            has_known_id = look_up_chain_ids(work, record_index, end)
            if not checks_routes:
                redirect = find_remote_coordinator(tables, work, record_index, end, has_known_id)
        if checks_routes and kind != KIND_BUCKET:
            redirect = find_redirect(tables, work, record_index, end, has_known_id)
        if meets_claim(work, record_index, end):
            redirect = OFF_ROUTE
        if redirect != ON_ROUTE:
            end = write_redirects(tables, work, record_index, end, redirect)
            lookup_end = max(lookup_end, end)
        elif kind == KIND_CREATE_ACCOUNT:
            row_index = _apply_create_account(tables, work, record_index, row_index)
        elif kind == KIND_BUCKET:
            row_index = apply_bucket(tables, work, record_index, row_index)
        elif has_known_id:
            row_index = respond_to_known_ids(tables, work, record_index, end, row_index)
        elif np.uint64(record_index) >= work.counts[WAIT_RANGE_END] or not defer_if_dependent(
            tables, work, record_index, end
        ):
            row_index = apply_new_chain(tables, work, record_index, end, row_index)
        record_index = end
    return row_index
