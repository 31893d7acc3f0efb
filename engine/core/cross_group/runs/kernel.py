"""The compiled loop that reserves, decides and settles plain posts.

It validates a transfer with the same function as the other loops, and has the same effects as
`engine.core.cross_group.kernel.steps`. The batch holds the rows of the runs, followed by copies of the journal rows
that the settlements name. As in the other loops, it is overwritten with the new journal rows.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.compiler.jit import entry, helper
from engine.core.compiler.prefetch import prefetch
from engine.core.cross_group.kernel.locks import check_locks
from engine.core.cross_group.kernel.open_transactions import (
    ACCOUNTS,
    POSITION,
    PREPARED_AMOUNT,
    PREPARED_AT,
    STEP_META,
    STEP_ROWS,
    STEP_TIME,
    close_transaction,
    open_transaction,
    pack_account_rows,
    read_prepared_coordinator,
    was_prepared_by_run,
)
from engine.core.cross_group.kernel.prepare import adjust_prepared_leg, find_transit_account
from engine.core.cross_group.kernel.step_payload import append_to_runs
from engine.core.cross_group.runs.jit import MASK_TYPE, READ_ONLY_WORDS_TYPE
from engine.core.cross_group.runs.request import (
    RUN_TIME,
    SETTLEMENT_DECIDED_NS,
    SETTLEMENT_POSITION,
    SETTLEMENT_PREPARED_NS,
    build_run_words,
    read_run,
    read_settlement,
)
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    ID,
    LAST_WORD,
    LEDGER,
    OUTCOME_SHIFT,
    RECORD_WORDS,
    STEP_SHIFT,
    TIMESTAMP,
    Words,
)
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.accounts import (
    ACCEPTED,
    add_velocity_usage,
    has_velocity_rows,
    post_via_transit,
    settle_velocity_usage,
)
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    FREE_TRANSACTION_COUNT,
    GROUP,
    I64_NUMBER,
    INCONSISTENT,
    RULES_VERSION,
    TABLES_TYPE,
    WORDS_TYPE,
    WORK_TYPE,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.check_transfer import check_transfer
from engine.core.kernel.constants import (
    KIND_POST,
    OUTCOME_POSTED,
    OUTCOME_SECURED,
    STEP_COMMIT,
    STEP_DECIDE,
)
from engine.core.kernel.stored_records import is_payment
from engine.core.kernel.tables import (
    find_account,
    find_hashed,
    hash_id_at,
    prefetch_matching_row,
    prefetch_row,
    prefetch_slot,
)
from engine.core.kernel.u128 import I64, ONE, U64, ZERO

Mask = npt.NDArray[np.bool_]

_STAGE_ROWS: Final = np.int64(6)
"""The number of transfers by which each stage of prefetching runs ahead of the next stage.

The prefetches are spread over the loop, because a processor drops most prefetches of a large burst.
"""
_ONE_LEG: Final = np.uint64(1 << 32)
_COORDINATOR_SHIFT: Final = np.uint64(48)


@helper
def _store_row(work: WorkArrays, record_index: I64, row_index: I64, step: U64, outcome: U64) -> None:
    """Turn a transfer of the batch into the journal row at `row_index`."""
    batch = work.batch
    if record_index != row_index:
        for word in range(RECORD_WORDS):
            batch[row_index, word] = batch[record_index, word]
    batch[row_index, TIMESTAMP] = work.counts[FIRST_TIMESTAMP] + np.uint64(row_index)
    batch[row_index, LAST_WORD] = (
        (batch[row_index, LAST_WORD] & LOW_32_MASK) | (outcome << OUTCOME_SHIFT) | (step << STEP_SHIFT)
    )


# ---- Reserving and deciding ----


@helper
def _skip_known_ids(tables: LedgerTables, work: WorkArrays, row_count: I64, is_skipped: Mask) -> None:
    """Skip each transfer whose id is stored or claimed, or occurs earlier among the first `row_count` rows.

    A repeated id is skipped even if its first occurrence is skipped too. Otherwise the later transfer would take the id
    from an earlier one that is about to be refused.
    """
    batch, slots, mask = work.batch, work.id_slots, np.uint64(len(work.id_slots) - 1)
    for record_index in range(row_count):
        work.hashes[record_index] = hash_id_at(tables, batch, record_index, ID)
    for record_index in range(row_count):
        prefetch_slot(slots, work.hashes[min(record_index + 2 * _STAGE_ROWS, row_count - 1)])
        slot, is_repeated = work.hashes[record_index] & mask, False
        while slots[slot] != 0 and not is_repeated:
            earlier_index = np.int64(slots[slot]) - 1
            is_repeated = (
                batch[earlier_index, ID] == batch[record_index, ID]
                and batch[earlier_index, ID + 1] == batch[record_index, ID + 1]
            )
            slot = (slot + ONE) & mask
        if not is_repeated:
            slots[slot] = np.uint32(record_index + 1)
        is_skipped[record_index] = is_repeated or work.id_row[record_index] != -1


@helper
def _prefetch_slots(tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool) -> None:
    """Prefetch the hash table slots that this group's side of a transfer will use."""
    prefetch_slot(
        tables.account_slots, hash_id_at(tables, work.batch, record_index, CREDIT if is_coordinator else DEBIT)
    )
    if not is_coordinator:
        prefetch_slot(tables.transaction_slots, work.hashes[record_index])


@helper
def _prefetch_rows(tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool) -> None:
    """Prefetch the table rows that this group's side of a transfer will use, after its slots have been prefetched."""
    account_hash = hash_id_at(tables, work.batch, record_index, CREDIT if is_coordinator else DEBIT)
    account_row = prefetch_matching_row(tables.account_slots, tables.accounts, account_hash)
    if account_row >= 0 and not is_coordinator:
        prefetch(tables.in_doubt, account_row, 0)
        free_index = np.int64(tables.counters[FREE_TRANSACTION_COUNT]) - _STAGE_ROWS
        if free_index >= 0:
            prefetch_row(tables.transactions, np.int64(tables.free_transactions[free_index]))


@helper
def _accepts(tables: LedgerTables, work: WorkArrays, record_index: I64, transit_row: I64, is_coordinator: bool) -> bool:
    """Look up this group's account of a transfer, and return whether the ledger rules accept the transfer."""
    word = CREDIT if is_coordinator else DEBIT
    account_row = find_account(tables, work.batch[record_index, word], work.batch[record_index, word + 1])
    if account_row < 0 or transit_row < 0:
        return False
    work.debit_rows[record_index] = transit_row if is_coordinator else account_row
    work.credit_rows[record_index] = account_row if is_coordinator else transit_row
    refusal, low, high, _ = check_transfer(tables, work, record_index, is_coordinator)
    return bool(check_locks(tables, work, record_index, refusal, low, high) == ACCEPTED)


@helper
def _execute(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, is_coordinator: bool, step_entry: Words
) -> None:
    """Post an accepted transfer in its coordinator, or reserve it and open its transaction in its participant."""
    row, debit, credit = work.batch[row_index], work.debit_rows[record_index], work.credit_rows[record_index]
    low, high = row[AMOUNT], row[AMOUNT + 1]
    if has_velocity_rows(tables.accounts, debit, credit) and is_payment(row[LAST_WORD]):
        add_velocity_usage(tables, debit, credit, low, high, not is_coordinator)
    if is_coordinator:
        post_via_transit(tables, debit, credit, low, high)
        return
    adjust_prepared_leg(tables, KIND_POST, debit, credit, low, high, True)
    step_entry[0, ID], step_entry[0, ID + 1] = row[ID], row[ID + 1]
    position = work.counts[FIRST_POSITION] + np.uint64(row_index)
    accounts, rules = pack_account_rows(debit, credit), work.counts[RULES_VERSION]
    open_transaction(tables, step_entry, np.int64(0), low, high, accounts, ZERO, row[TIMESTAMP], position, rules)


@entry((TABLES_TYPE, WORK_TYPE, READ_ONLY_WORDS_TYPE, WORDS_TYPE, MASK_TYPE, WORDS_TYPE))
def apply_runs(
    tables: LedgerTables, work: WorkArrays, runs: Words, step_entry: Words, is_skipped: Mask, stored_runs: Words
) -> tuple[I64, I64]:
    """Reserve or decide the transfers of valid runs, and return the numbers of journal rows and of stored runs.

    `step_entry`, shape (1, 8), is zeroed scratch space. `is_skipped` receives a flag per transfer. `stored_runs`
    receives the runs that describe the journal rows, and must have room for one per transfer.
    """
    record_count = row_index = run_count = end = np.int64(0)
    for run_index in range(np.int64(len(runs))):
        record_count += read_run(runs, run_index)[0]
    _skip_known_ids(tables, work, record_count, is_skipped)
    for run_index in range(np.int64(len(runs))):
        count, step, debit_group, credit_group = read_run(runs, run_index)
        is_coordinator, time_ns = step == STEP_DECIDE, runs[run_index, RUN_TIME]
        first_word, second_word = build_run_words(step, debit_group, credit_group)
        step_entry[0, STEP_TIME], step_entry[0, STEP_META] = time_ns, _ONE_LEG
        step_entry[0, STEP_ROWS] = credit_group << _COORDINATOR_SHIFT
        start, end, transit_row, transit_ledger = end, end + count, ACCOUNT_NOT_FOUND, ZERO
        for record_index in range(start - 2 * _STAGE_ROWS, end):
            if record_index + 2 * _STAGE_ROWS < end:
                _prefetch_slots(tables, work, record_index + 2 * _STAGE_ROWS, is_coordinator)
            if start <= record_index + _STAGE_ROWS < end:
                _prefetch_rows(tables, work, record_index + _STAGE_ROWS, is_coordinator)
            if record_index < start:
                continue
            ledger = work.batch[record_index, LEDGER] & LOW_32_MASK
            if transit_row < 0 or ledger != transit_ledger:
                other_group = debit_group if is_coordinator else credit_group
                transit_row, transit_ledger = find_transit_account(tables, other_group, ledger), ledger
            if is_skipped[record_index] or not _accepts(tables, work, record_index, transit_row, is_coordinator):
                is_skipped[record_index] = True
                continue
            _store_row(work, record_index, row_index, step, OUTCOME_POSTED if is_coordinator else OUTCOME_SECURED)
            _execute(tables, work, record_index, row_index, is_coordinator, step_entry)
            run_count = append_to_runs(stored_runs, run_count, first_word, second_word, time_ns)
            row_index += 1
    return row_index, run_count


# ---- Settling ----


@helper
def _prefetch_transactions(tables: LedgerTables, id_hash: U64) -> None:
    """Prefetch the open transactions from a hash's slot to the next empty slot, because closing one reads them."""
    slots = tables.transaction_slots
    slot = id_hash & np.uint64(len(slots) - 1)
    while slots[slot] != ZERO:
        prefetch_row(tables.transactions, np.int64((slots[slot] & LOW_32_MASK) - ONE))
        slot = (slot + ONE) & np.uint64(len(slots) - 1)


@helper
def _find_transaction(tables: LedgerTables, work: WorkArrays, record_index: I64) -> None:
    """Look up a row's open transaction into `work.stored_indices`, and prefetch its account."""
    low, high = work.batch[record_index, ID], work.batch[record_index, ID + 1]
    transaction_row = find_hashed(tables.transaction_slots, tables.transactions, work.hashes[record_index], low, high)
    work.stored_indices[record_index] = transaction_row
    if transaction_row >= 0 and was_prepared_by_run(tables, transaction_row):
        debit = np.int64(tables.transactions[transaction_row, ACCOUNTS] & LOW_32_MASK)
        prefetch_row(tables.accounts, debit)
        prefetch(tables.in_doubt, debit, 0)


@helper
def _is_named_by(tables: LedgerTables, transaction_row: I64, settlements: Words, index: I64, offset: U64) -> bool:
    """Return whether an open transaction is the one that a settlement names as its transfer number `offset`."""
    transaction = tables.transactions[transaction_row]
    return bool(
        was_prepared_by_run(tables, transaction_row)
        and transaction[POSITION] == settlements[index, SETTLEMENT_POSITION] + offset
        and transaction[PREPARED_AT] == settlements[index, SETTLEMENT_PREPARED_NS] + offset
        and read_prepared_coordinator(tables, transaction_row) == read_settlement(settlements, index)[1]
    )


@helper
def _commit(tables: LedgerTables, work: WorkArrays, row_index: I64, transaction_row: I64) -> None:
    """Post the amount that an open transaction reserved, and close the transaction."""
    transaction, row = tables.transactions[transaction_row], work.batch[row_index]
    debit, credit = np.int64(transaction[ACCOUNTS] & LOW_32_MASK), np.int64(transaction[ACCOUNTS] >> SHIFT_32)
    low, high = transaction[PREPARED_AMOUNT], transaction[PREPARED_AMOUNT + 1]
    if low != row[AMOUNT] or high != row[AMOUNT + 1]:
        work.counts[INCONSISTENT] = ONE
    adjust_prepared_leg(tables, KIND_POST, debit, credit, low, high, False)
    if has_velocity_rows(tables.accounts, debit, credit) and is_payment(row[LAST_WORD]):
        settle_velocity_usage(tables, debit, credit, transaction[PREPARED_AT], ZERO, ZERO, low, high)
    post_via_transit(tables, debit, credit, low, high)
    close_transaction(tables, transaction_row)


@entry((TABLES_TYPE, WORK_TYPE, READ_ONLY_WORDS_TYPE, I64_NUMBER, I64_NUMBER, I64_NUMBER, MASK_TYPE, WORDS_TYPE))
def apply_settlements(
    tables: LedgerTables,
    work: WorkArrays,
    settlements: Words,
    first_record: I64,
    row_index: I64,
    run_count: I64,
    is_skipped: Mask,
    stored_runs: Words,
) -> tuple[I64, I64]:
    """Commit the open transactions that valid settlements name, continuing after `apply_runs`.

    The copies of their journal rows start at index `first_record` of the batch. Returns the new numbers of journal rows
    and of stored runs.
    """
    end = first_record
    for index in range(np.int64(len(settlements))):
        count, coordinator = read_settlement(settlements, index)
        first_word, second_word = build_run_words(STEP_COMMIT, tables.counters[GROUP], coordinator)
        start, end = end, end + count
        for record_index in range(start - 3 * _STAGE_ROWS, end):
            later_index = record_index + 3 * _STAGE_ROWS
            if later_index < end:
                work.hashes[later_index] = hash_id_at(tables, work.batch, later_index, ID)
                prefetch_slot(tables.transaction_slots, work.hashes[later_index])
            if start <= record_index + 2 * _STAGE_ROWS < end:
                _prefetch_transactions(tables, work.hashes[record_index + 2 * _STAGE_ROWS])
            if start <= record_index + _STAGE_ROWS < end:
                _find_transaction(tables, work, record_index + _STAGE_ROWS)
            if record_index < start:
                continue
            # The lookup is still valid, because no other row of this settlement can close the same transaction.
            transaction_row, offset = work.stored_indices[record_index], np.uint64(record_index - start)
            is_open = transaction_row >= 0 and _is_named_by(tables, transaction_row, settlements, index, offset)
            is_skipped[record_index] = not is_open
            if is_open:
                _store_row(work, record_index, row_index, STEP_COMMIT, OUTCOME_POSTED)
                _commit(tables, work, row_index, transaction_row)
                decided_ns = settlements[index, SETTLEMENT_DECIDED_NS] + offset
                run_count = append_to_runs(stored_runs, run_count, first_word, second_word, decided_ns)
                row_index += 1
    return row_index, run_count
