"""The table of cross-group transactions that this group has prepared and that await their coordinator's decision.

`engine.core.ledger_state` describes the row layout. This module also reads the fields of encoded steps.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import entry, helper, outlined
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEDGER,
    OPEN,
    REFERENCE,
    Flag,
    Words,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32, SHIFT_48
from engine.core.kernel.arrays import (
    FAR_TIME_RULES,
    FREE_TRANSACTION_COUNT,
    HASH_SEED,
    PEAK_NEED_RULES,
    TABLES_TYPE,
    TRANSACTION_COUNT,
    TRANSACTION_HIGH_WATER,
    WORDS_TYPE,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.constants import KIND_POST, STEP_COMMIT, STEP_RELEASE
from engine.core.kernel.stored_records import COMMIT, RELEASE, extract_flag_bits, extract_kind
from engine.core.kernel.tables import (
    delete_entry,
    find_hashed,
    hash_id_at,
    insert_entry,
    prefetch_matching_row,
    prefetch_slot,
)
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO
from engine.core.placement import hash_id, legacy_hash

DIGEST: Final = 2
PREPARED_AMOUNT: Final = 4
POSITION: Final = 6
PLAN: Final = 7
ABORT_AT: Final = 8
PREPARED_AT: Final = 9
ACCOUNTS: Final = 10
FIELD_HASH: Final = 11
_RESERVATION_HASHES: Final = 12
"""The offset, in an open transaction's row, of three 64-bit hashes of the reservation ids that it commits or
releases.
"""
_ANY_RESERVATION: Final = ALL_ONES
"""A wildcard that matches every reservation id.

An open transaction stores it if it commits or releases more reservations than the three that its row can list.
"""
CHAIN_ATTEMPT_WORD: Final = PREPARED_AMOUNT
SINGLE_ATTEMPT_WORD: Final = _RESERVATION_HASHES + 1
"""The words that hold the attempt time from a RESERVE that named a fence. Each is otherwise unused for its shape."""

# Word offsets in an encoded step (`cross_group.step_record`).
STEP_DIGEST: Final = 2
STEP_TIME: Final = 4
STEP_ROWS: Final = 5
STEP_META: Final = 6
STEP_ATTEMPT: Final = 7
TENTATIVE_BIT: Final = np.uint64(1)
"""The bit of a RESERVE step's attempt that makes the step tentative. The other bits are the attempt time, or zero."""
_LEG_MASK: Final = np.uint64(0x1FFF << 48)
_BALANCING: Final = np.uint64(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_PREFETCH_DISTANCE: Final = 16
"""How many two-phase commit steps ahead an open transaction's row is prefetched into the CPU cache.

Its hash table slot is prefetched twice as far ahead.
"""


@helper
def read_first_record(steps: Words, step_index: I64) -> I64:
    """Return the batch index of the first transfer that a two-phase commit step carries."""
    return np.int64(steps[step_index, STEP_ROWS] & np.uint64(0xFFFFFFFF))


@helper
def read_record_count(steps: Words, step_index: I64) -> I64:
    """Return the number of transfers that a two-phase commit step carries."""
    return np.int64((steps[step_index, STEP_ROWS] >> SHIFT_32) & LOW_16_MASK)


@helper
def read_coordinator(steps: Words, step_index: I64) -> U64:
    """Return the group that coordinates the transaction of an encoded two-phase commit step."""
    return steps[step_index, STEP_ROWS] >> SHIFT_48


@helper
def read_step_reason(steps: Words, step_index: I64) -> U64:
    """Return the refusal reason in an encoded two-phase commit step, or 0 if it has none.

    Only ABORT steps, and steps whose amount the router determined for a split account, carry a reason.
    """
    return steps[step_index, STEP_META] & LOW_16_MASK


@helper
def read_step_leg(steps: Words, step_index: I64) -> I64:
    """Return which transfer of its transaction a two-phase commit ABORT or EXPIRE step refers to, as a leg number."""
    return np.int64((steps[step_index, STEP_META] >> SHIFT_16) & LOW_16_MASK)


@helper
def read_leg_count(steps: Words, step_index: I64) -> U64:
    """Return the number of transfers in a two-phase commit step's whole transaction, including those of other
    groups.
    """
    return (steps[step_index, STEP_META] >> SHIFT_32) & LOW_16_MASK


@helper
def read_step_kind(steps: Words, step_index: I64) -> U64:
    """Return the type (`Step`) of an encoded two-phase commit step, such as RESERVE or COMMIT."""
    return (steps[step_index, STEP_META] >> SHIFT_48) & np.uint64(0xFF)


@helper
def read_step_attempt(steps: Words, step_index: I64) -> U64:
    """Return the `attempt` field of an encoded step."""
    attempt: U64 = steps[step_index, STEP_ATTEMPT]
    return attempt


@helper
def _locate_attempt_word(tables: LedgerTables, transaction_row: I64) -> I64:
    is_single = tables.transactions[transaction_row, PLAN] & LOW_16_MASK == ONE
    return np.int64(SINGLE_ATTEMPT_WORD if is_single else CHAIN_ATTEMPT_WORD)


@helper
def read_attempt_time(tables: LedgerTables, transaction_row: I64) -> U64:
    """Return the time of an open transaction that fences are compared with (`engine.core.cross_group.withdrawal`)."""
    transaction = tables.transactions[transaction_row]
    attempt_ns: U64 = max(transaction[PREPARED_AT], transaction[_locate_attempt_word(tables, transaction_row)])
    return attempt_ns


@helper
def choose_timeout_start(tables: LedgerTables, transaction_row: I64, decided_ns: U64, row_ns: U64, rules: U64) -> U64:
    """Return the time from which a participant counts the timeouts of a decision whose first row has the time `row_ns`.

    A later decision time comes from a coordinator that is far ahead, and would delay the expiry by that lead.
    """
    prepared_ns: U64 = tables.transactions[transaction_row, PREPARED_AT]
    return prepared_ns if decided_ns > row_ns and rules >= FAR_TIME_RULES else decided_ns


@helper
def find_transaction(tables: LedgerTables, low: U64, high: U64) -> I64:
    """Return the table index of the prepared, undecided cross-group transaction with this id, or -1 if there is
    none.
    """
    id_hash = hash_id(low, high, tables.counters[HASH_SEED])
    return find_hashed(tables.transaction_slots, tables.transactions, id_hash, low, high)


@helper
def has_transaction_id(tables: LedgerTables, transaction_row: I64, steps: Words, step_index: I64) -> bool:
    """Return whether a row of the open transaction table holds the transaction that a two-phase commit step names by
    id.
    """
    transaction = tables.transactions[transaction_row]
    differing_bits = (transaction[0] ^ steps[step_index, 0]) | (transaction[1] ^ steps[step_index, 1])
    return bool(differing_bits == ZERO and transaction[OPEN] != ZERO)


@helper
def was_prepared_by_run(tables: LedgerTables, transaction_row: I64) -> bool:
    """Return whether an open transaction was prepared as part of a run (`engine.core.cross_group.runs`), which stores
    no digest.
    """
    return bool(tables.transactions[transaction_row, DIGEST] | tables.transactions[transaction_row, DIGEST + 1] == ZERO)


@helper
def read_prepared_coordinator(tables: LedgerTables, transaction_row: I64) -> U64:
    """Return the group that coordinates an open transaction."""
    return (tables.transactions[transaction_row, PLAN] >> SHIFT_16) & LOW_16_MASK


@helper
def has_same_digest(tables: LedgerTables, transaction_row: I64, steps: Words, step_index: I64) -> bool:
    """Return whether an open transaction and a two-phase commit step can have the same digest.

    A transaction that a run prepared has no digest in the table, so it matches every step here. It has no field hash
    either, and a decision for it is therefore compared with its journal row.
    """
    if was_prepared_by_run(tables, transaction_row):
        return True
    transaction = tables.transactions[transaction_row]
    differing_bits = (transaction[DIGEST] ^ steps[step_index, STEP_DIGEST]) | (
        transaction[DIGEST + 1] ^ steps[step_index, STEP_DIGEST + 1]
    )
    return bool(differing_bits == ZERO)


@helper
def _extend_hash(previous_hash: U64, low: U64, high: U64) -> U64:
    return legacy_hash(low, high, previous_hash)  # This hash must never change, because checkpoints store its results.


@helper
def hash_leg_fields(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Return a nonzero hash of a cross-group POST's requested fields, its accounts' groups and its leg number.

    These values must be the same in every two-phase commit step of a transaction that has one transfer.
    """
    record = work.batch[record_index]
    field_hash = _extend_hash(tables.counters[HASH_SEED], record[ID], record[ID + 1])
    field_hash = _extend_hash(field_hash, record[DEBIT], record[DEBIT + 1])
    field_hash = _extend_hash(field_hash, record[CREDIT], record[CREDIT + 1])
    field_hash = _extend_hash(field_hash, work.requested[record_index, 0], work.requested[record_index, 1])
    field_hash = _extend_hash(field_hash, record[FOLLOWED], record[FOLLOWED + 1])
    field_hash = _extend_hash(field_hash, record[REFERENCE], record[REFERENCE + 1])
    field_hash = _extend_hash(field_hash, record[EFFECTIVE_AT], record[LEDGER])
    sides = np.uint64(work.sides[record_index, 0]) | (np.uint64(work.sides[record_index, 1]) << SHIFT_16)
    field_hash = _extend_hash(field_hash, record[LAST_WORD] & (LOW_32_MASK | _LEG_MASK), sides)
    return field_hash if field_hash != ZERO else ONE


@helper
def compute_stored_field_hash(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Return the hash of a prepared transfer's fields, which its open transaction keeps to verify the later decision.

    The result is 0 unless the transfer is a non-balancing POST. Other transfers are excluded because replay must
    compute the same hash from the journal row, which holds the moved amount.
    """
    last_word = work.batch[record_index, LAST_WORD]
    if extract_kind(last_word) != KIND_POST or extract_flag_bits(last_word) & _BALANCING != ZERO:
        return ZERO
    return hash_leg_fields(tables, work, record_index)


@helper
def open_transaction(
    tables: LedgerTables,
    steps: Words,
    step_index: I64,
    low: U64,
    high: U64,
    packed_accounts: U64,
    field_hash: U64,
    timestamp_ns: U64,
    position: U64,
    rules: U64,
) -> I64:
    """Add a newly prepared cross-group transaction to the table of open transactions, and return its index.

    (low, high), `packed_accounts` and `field_hash` are set only for a single-leg transaction. `rules` is the log
    record's format version.
    """
    counters = tables.counters
    if counters[FREE_TRANSACTION_COUNT] != ZERO:
        counters[FREE_TRANSACTION_COUNT] -= ONE
        transaction_row = np.int64(tables.free_transactions[counters[FREE_TRANSACTION_COUNT]])
    else:
        transaction_row = np.int64(counters[TRANSACTION_HIGH_WATER])
        counters[TRANSACTION_HIGH_WATER] += ONE
    transaction = tables.transactions[transaction_row]
    for word in range(4):
        transaction[word] = steps[step_index, word]
    transaction[PREPARED_AMOUNT], transaction[PREPARED_AMOUNT + 1], transaction[POSITION] = low, high, position
    transaction[PLAN] = read_leg_count(steps, step_index) | (read_coordinator(steps, step_index) << SHIFT_16)
    transaction[ABORT_AT], transaction[PREPARED_AT], transaction[ACCOUNTS] = (
        steps[step_index, STEP_TIME],
        timestamp_ns,
        packed_accounts,
    )
    transaction[FIELD_HASH] = ZERO if was_prepared_by_run(tables, transaction_row) else field_hash
    for word in range(FIELD_HASH + 1, OPEN):
        transaction[word] = ZERO
    if rules >= FAR_TIME_RULES:
        attempt_ns = read_step_attempt(steps, step_index) & ~TENTATIVE_BIT
        transaction[_locate_attempt_word(tables, transaction_row)] = attempt_ns
    transaction[OPEN] = rules if rules >= PEAK_NEED_RULES else ONE
    insert_entry(
        tables.transaction_slots, hash_id(transaction[0], transaction[1], counters[HASH_SEED]), transaction_row
    )
    counters[TRANSACTION_COUNT] += ONE
    return transaction_row


@helper
def read_prepare_version(tables: LedgerTables, transaction_row: I64) -> U64:
    """Return the format version of the log record that prepared a transaction, or 1 if it is below 3."""
    version: U64 = tables.transactions[transaction_row, OPEN]
    return version


@helper
def has_prepared_peak_need(tables: LedgerTables, transaction_row: I64) -> bool:
    """Return whether a prepared transaction reserved the most that each account needs after any of its transfers.

    Before log format version 3, only the need after the last transfer was reserved
    (`engine.core.cross_group.kernel.prepare`).
    """
    return bool(tables.transactions[transaction_row, OPEN] >= PEAK_NEED_RULES)


@outlined
def track_reservations(
    tables: LedgerTables, work: WorkArrays, transaction_row: I64, first_record: I64, first_row: I64, leg_count: I64
) -> None:
    """Record which reservations a prepared cross-group transaction will commit or release in this group."""
    next_word = _RESERVATION_HASHES
    for leg in range(leg_count):
        kind = extract_kind(work.batch[first_row + leg, LAST_WORD])
        if work.debit_rows[first_record + leg] < 0 or (kind != COMMIT and kind != RELEASE):
            continue
        if next_word == OPEN:
            tables.transactions[transaction_row, OPEN - 1] = _ANY_RESERVATION
            return
        tables.transactions[transaction_row, next_word] = _hash_reservation_id(tables, work, first_row + leg)
        next_word += 1


@helper
def _hash_reservation_id(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    id_hash = hash_id(
        work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1], tables.counters[HASH_SEED]
    )
    return id_hash if id_hash != ZERO else ONE


@outlined
def is_reservation_in_use(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Return whether any open transaction may commit or release the reservation that this record refers to."""
    reservation_hash = _hash_reservation_id(tables, work, record_index)
    for transaction_row in range(np.int64(tables.counters[TRANSACTION_HIGH_WATER])):
        transaction = tables.transactions[transaction_row]
        if transaction[OPEN] != ZERO and (
            transaction[_RESERVATION_HASHES] == reservation_hash
            or transaction[_RESERVATION_HASHES + 1] == reservation_hash
            or transaction[OPEN - 1] == reservation_hash
            or transaction[OPEN - 1] == _ANY_RESERVATION
        ):
            return True
    return False


@helper
def close_transaction(tables: LedgerTables, transaction_row: I64) -> None:
    """Remove a transaction from the table after its coordinator's decision has been applied."""
    delete_entry(tables.transaction_slots, tables.transactions, transaction_row, tables.counters[HASH_SEED])
    tables.transactions[transaction_row, OPEN] = ZERO
    tables.free_transactions[tables.counters[FREE_TRANSACTION_COUNT]] = np.uint64(transaction_row)
    tables.counters[FREE_TRANSACTION_COUNT] += ONE
    tables.counters[TRANSACTION_COUNT] -= ONE


@helper
def pack_account_rows(debit: I64, credit: I64) -> U64:
    """Pack the table indices of a debit and a credit account into 64 bits, which are all ones if other groups
    own both.
    """
    return np.uint64(debit) | (np.uint64(credit) << SHIFT_32) if debit >= 0 else ALL_ONES


@entry((TABLES_TYPE, WORDS_TYPE, WORDS_TYPE, types.Array(types.boolean, 1, "C")))
def mark_verifiable_rows(tables: LedgerTables, steps: Words, rows: Words, is_verifiable: npt.NDArray[np.bool_]) -> None:
    """Mark the transfers whose two-phase COMMIT or RELEASE can be verified from a hash kept in memory since the
    prepare.

    Storage does not need to load the journal rows of these ids. For `s` steps and `n` transfers, `steps` has shape (s,
    8), `rows` (n, 16) and `is_verifiable` (n,).
    """
    for step_index in range(np.int64(len(steps))):
        if step_index + 2 * _PREFETCH_DISTANCE < len(steps):
            prefetch_slot(tables.transaction_slots, hash_id_at(tables, steps, step_index + 2 * _PREFETCH_DISTANCE, ID))
            prefetch_matching_row(
                tables.transaction_slots,
                tables.transactions,
                hash_id_at(tables, steps, step_index + _PREFETCH_DISTANCE, ID),
            )
        step = read_step_kind(steps, step_index)
        if (step == STEP_COMMIT or step == STEP_RELEASE) and read_leg_count(steps, step_index) == ONE:
            transaction_row, first_record = (
                find_transaction(tables, steps[step_index, 0], steps[step_index, 1]),
                read_first_record(steps, step_index),
            )
            if (
                transaction_row >= 0
                and has_same_digest(tables, transaction_row, steps, step_index)
                and tables.transactions[transaction_row, FIELD_HASH] != ZERO
            ):
                has_same_id = (rows[first_record, ID] ^ steps[step_index, 0]) | (
                    rows[first_record, ID + 1] ^ steps[step_index, 1]
                ) == ZERO
                is_verifiable[first_record] = has_same_id and extract_kind(rows[first_record, LAST_WORD]) == KIND_POST
