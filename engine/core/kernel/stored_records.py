"""Reads stored records, writes a batch's journal rows and results, and detects id conflicts.

A stored record is either preloaded from storage or was written earlier in this batch. A *stored index* identifies
either kind. It counts the preloaded journal rows first, and then the rows that this batch has written.
"""

from typing import Final

import numpy as np

from engine.core.accounts.velocity_limits import SETS_LIMITS_FLAG
from engine.core.compiler.jit import helper, outlined
from engine.core.conditions import CONDITION_FLAGS
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    LEG_MASK,
    LEG_SHIFT,
    LIMIT_EXEMPT_BIT,
    OUTCOME_SHIFT,
    REFERENCE,
    TIMESTAMP,
    Kind,
)
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32
from engine.core.kernel.arrays import FIRST_POSITION, FIRST_TIMESTAMP, HAS_AMOUNT_DIFFERENCES, LedgerTables, WorkArrays
from engine.core.kernel.constants import (
    FLAG_LINKED,
    KIND_CREATE_ACCOUNT,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_AMOUNT,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CODE,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_FLAGS,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_KIND,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_LEDGER,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_REFERENCE,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_TIMEOUT,
    RESULT_FLAG_DECIDED_ELSEWHERE,
    RESULT_FLAG_IN_DOUBT,
    RESULT_FLAG_REPLAYED,
    RESULT_FLAG_SHORT,
    STATE_NONE,
)
from engine.core.kernel.scheme_options import extract_funding_kind
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U8, U64, ZERO

POST: Final = np.uint64(Kind.POST)
RESERVE: Final = np.uint64(Kind.RESERVE)
COMMIT: Final = np.uint64(Kind.COMMIT)
RELEASE: Final = np.uint64(Kind.RELEASE)
REVERSE: Final = np.uint64(Kind.REVERSE)
UPDATE_ACCOUNT: Final = np.uint64(Kind.UPDATE_ACCOUNT)
_SETS_LIMITS: Final = np.uint64(SETS_LIMITS_FLAG)
_CONDITION_FLAGS: Final = np.uint64(CONDITION_FLAGS)


@helper
def extract_kind(last_word: U64) -> U64:
    """Extract a record's operation type (`Kind`) from the final 64-bit word of its 128-byte row."""
    return (last_word >> KIND_SHIFT) & BYTE_MASK


@helper
def extract_flag_bits(last_word: U64) -> U64:
    """Extract a record's flags from the final 64-bit word of its 128-byte row."""
    return (last_word >> FLAGS_SHIFT) & BYTE_MASK


@helper
def is_exempt(last_word: U64) -> bool:
    """Return whether a transfer is exempt from velocity limits, given the 64-bit word of its row that holds the
    flags.
    """
    return bool(last_word & LIMIT_EXEMPT_BIT != ZERO)


@helper
def is_payment(last_word: U64) -> bool:
    """Return whether velocity limits apply to a transfer, given the 64-bit word of its row that holds its kind and
    flags.
    """
    return bool(extract_funding_kind(last_word) <= RESERVE and not is_exempt(last_word))


@helper
def extract_outcome(last_word: U64) -> U64:
    """Extract a stored record's outcome code from the final 64-bit word of its 128-byte row."""
    return (last_word >> OUTCOME_SHIFT) & LOW_16_MASK


@helper
def extract_leg(last_word: U64) -> U64:
    """Extract a stored transfer's index within its linked chain from the final 64-bit word of its 128-byte row."""
    return (last_word >> LEG_SHIFT) & LEG_MASK


@helper
def read_stored_last_word(work: WorkArrays, stored_index: I64) -> U64:
    """Return the final 64-bit word of a stored record's row, which packs its kind, flags, outcome and leg number."""
    preloaded_count = len(work.preloaded_rows)
    return (
        work.preloaded_rows[stored_index, LAST_WORD]
        if stored_index < preloaded_count
        else work.batch[stored_index - preloaded_count, LAST_WORD]
    )


@helper
def read_stored_position(work: WorkArrays, stored_index: I64) -> U64:
    """Return the journal position of a stored record."""
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return work.preloaded_positions[stored_index]
    return work.counts[FIRST_POSITION] + np.uint64(stored_index - preloaded_count)


@helper
def read_stored_state(work: WorkArrays, stored_index: I64) -> U8:
    """Return the `State` of a stored record's cross-group transaction, or NONE if the record is local."""
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return work.preloaded_state[stored_index]
    return work.row_state[stored_index - preloaded_count] if len(work.row_state) else STATE_NONE


@helper
def read_stored_requested(work: WorkArrays, stored_index: I64) -> tuple[U64, U64]:
    """Return the amount that the caller requested for a stored record."""
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return work.preloaded_requested[stored_index, 0], work.preloaded_requested[stored_index, 1]
    return work.requested[stored_index - preloaded_count, 0], work.requested[stored_index - preloaded_count, 1]


@helper
def is_last_leg(work: WorkArrays, stored_index: I64, row_count: I64) -> bool:
    """Return whether a stored transfer is the last of its linked chain.

    `row_count` is the number of journal rows that the batch has written so far.
    """
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return bool(work.preloaded_is_last_leg[stored_index])
    next_row = stored_index - preloaded_count + 1
    return bool(next_row == row_count or extract_leg(work.batch[next_row, LAST_WORD]) == ZERO)


@helper
def find_in_batch(work: WorkArrays, id_hash: U64, low: U64, high: U64) -> I64:
    """Find the journal row that the current batch has already written for an id, or return -1 if there is none.

    The returned index is offset by the number of preloaded journal rows.
    """
    mask = np.uint64(len(work.id_slots) - 1)
    slot = id_hash & mask
    while work.id_slots[slot] != 0:
        row_index = np.int64(work.id_slots[slot]) - 1
        if work.batch[row_index, ID] == low and work.batch[row_index, ID + 1] == high:
            return row_index + len(work.preloaded_rows)
        slot = (slot + ONE) & mask
    return np.int64(-1)


@helper
def add_to_id_table(work: WorkArrays, id_hash: U64, row_index: I64) -> None:
    """Add a new journal row to the hash table of ids written by this batch.

    If the id is already there, lookups keep finding the earlier row.
    """
    mask = np.uint64(len(work.id_slots) - 1)
    slot = id_hash & mask
    while work.id_slots[slot] != 0:
        slot = (slot + ONE) & mask
    work.id_slots[slot] = np.uint32(row_index + 1)


@helper
def write_result(
    work: WorkArrays, record_index: I64, position: U64, timestamp_ns: U64, outcome: U64, group: U64
) -> None:
    """Write the result that the caller receives for one transfer or account command.

    Bits 16 and up of `outcome` hold the result flags.
    """
    work.results[record_index, 0] = position
    work.results[record_index, 1] = timestamp_ns
    work.results[record_index, 2] = outcome | (group << SHIFT_32)


@helper
def write_replayed_result(work: WorkArrays, record_index: I64, stored_index: I64, group: U64) -> None:
    """Write a retry's result, which is the stored outcome with the REPLAYED flag."""
    preloaded_count = len(work.preloaded_rows)
    timestamp_ns = (
        work.preloaded_rows[stored_index, TIMESTAMP]
        if stored_index < preloaded_count
        else work.batch[stored_index - preloaded_count, TIMESTAMP]
    )
    outcome = extract_outcome(read_stored_last_word(work, stored_index)) | (RESULT_FLAG_REPLAYED << SHIFT_16)
    write_result(work, record_index, read_stored_position(work, stored_index), timestamp_ns, outcome, group)


@helper
def write_unstored_result(work: WorkArrays, record_index: I64, outcome: U64, group: U64) -> None:
    """Write the result of a record that stores no row, such as an id conflict or a refused CREATE_ACCOUNT."""
    write_result(work, record_index, ALL_ONES, ZERO, outcome, group)


@helper
def write_redirect_result(work: WorkArrays, record_index: I64, coordinator: I64) -> None:
    """Write a DECIDED_ELSEWHERE result, which redirects the record to the coordinator and stores nothing."""
    write_result(work, record_index, ALL_ONES, ZERO, RESULT_FLAG_DECIDED_ELSEWHERE << SHIFT_16, np.uint64(coordinator))


@helper
def remove_from_id_table(work: WorkArrays, id_hash: U64, row_index: I64) -> None:
    """Remove the most recently added journal row from the hash table of ids written by this batch.

    Removing an older row would break linear probing.
    """
    mask = np.uint64(len(work.id_slots) - 1)
    slot = id_hash & mask
    while work.id_slots[slot] != np.uint32(row_index + 1):
        slot = (slot + ONE) & mask
    work.id_slots[slot] = np.uint32(0)


@helper
def write_provisional_result(
    work: WorkArrays, record_index: I64, leg: I64, reason: U64, in_doubt: bool, group: U64
) -> None:
    """Write a result that reports a transfer as not stored and retryable, with the failing leg's number and its reason.

    The result is flagged IN_DOUBT if it depends on an undecided cross-group transaction, or SHORT if a split account's
    local bucket is underfunded.
    """
    write_result(
        work,
        record_index,
        np.uint64(leg),
        reason,
        (RESULT_FLAG_IN_DOUBT if in_doubt else RESULT_FLAG_SHORT) << SHIFT_16,
        group,
    )


@helper
def store_and_index_row(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, outcome: U64, leg: U64, group: U64
) -> None:
    """Store a record as the journal row at `row_index`, write its result, and add it to the batch's id table."""
    store_row(tables, work, record_index, row_index, outcome, leg, group)
    add_to_id_table(work, work.hashes[record_index], row_index)


@helper
def store_row(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, outcome: U64, leg: U64, group: U64
) -> None:
    """Store a record as the journal row at `row_index` and write its result, without adding it to the id table."""
    batch = work.batch
    if record_index != row_index:
        for word in range(16):
            batch[row_index, word] = batch[record_index, word]
    work.requested[row_index, 0], work.requested[row_index, 1] = batch[row_index, AMOUNT], batch[row_index, AMOUNT + 1]
    timestamp_ns = work.counts[FIRST_TIMESTAMP] + np.uint64(row_index)
    batch[row_index, TIMESTAMP] = timestamp_ns
    batch[row_index, LAST_WORD] = (
        (batch[row_index, LAST_WORD] & LOW_32_MASK) | (outcome << OUTCOME_SHIFT) | (leg << LEG_SHIFT)
    )
    write_result(work, record_index, work.counts[FIRST_POSITION] + np.uint64(row_index), timestamp_ns, outcome, group)


@helper
def set_moved_amount(work: WorkArrays, row_index: I64, low: U64, high: U64) -> None:
    """Set a journal row's amount to the amount that moved, and flag the batch if that differs from the request."""
    if work.batch[row_index, AMOUNT] != low or work.batch[row_index, AMOUNT + 1] != high:
        work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1] = low, high
        work.counts[HAS_AMOUNT_DIFFERENCES] = ONE


@outlined
def rewrite_as_refused(work: WorkArrays, record_index: I64, row_index: I64, outcome: U64, group: U64) -> None:
    """Rewrite a transfer's new journal row and result as a refusal, after its chain of linked transfers was rolled
    back.
    """
    work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1] = (
        work.requested[row_index, 0],
        work.requested[row_index, 1],
    )
    work.batch[row_index, LAST_WORD] = (work.batch[row_index, LAST_WORD] & ~(LOW_16_MASK << OUTCOME_SHIFT)) | (
        outcome << OUTCOME_SHIFT
    )
    work.results[record_index, 2] = outcome | (group << SHIFT_32)


@outlined
def find_id_conflict(work: WorkArrays, record_index: I64, stored_index: I64) -> U64:
    """Compare a request with the stored record that has the same id, and return an outcome naming the first differing
    field.

    Returns 0 if they match. Fields are compared in the order of the model's `CONFLICT_FIELDS`. The only property of the
    chain compared here is the LINKED flag.
    """
    record, preloaded_count = work.batch[record_index], len(work.preloaded_rows)
    stored_record = (
        work.preloaded_rows[stored_index]
        if stored_index < preloaded_count
        else work.batch[stored_index - preloaded_count]
    )
    last_word, stored_last_word = record[LAST_WORD], stored_record[LAST_WORD]
    ledger_timeout = record[LEDGER] ^ stored_record[LEDGER]
    flags = extract_flag_bits(last_word) ^ extract_flag_bits(stored_last_word)
    requested_low, requested_high = read_stored_requested(work, stored_index)
    if extract_kind(last_word) != extract_kind(stored_last_word):
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_KIND
    if ledger_timeout & LOW_32_MASK != ZERO:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_LEDGER
    if record[DEBIT] != stored_record[DEBIT] or record[DEBIT + 1] != stored_record[DEBIT + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT
    if record[CREDIT] != stored_record[CREDIT] or record[CREDIT + 1] != stored_record[CREDIT + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT
    if record[AMOUNT] != requested_low or record[AMOUNT + 1] != requested_high:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_AMOUNT
    if record[FOLLOWED] != stored_record[FOLLOWED] or record[FOLLOWED + 1] != stored_record[FOLLOWED + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID
    if extract_kind(last_word) == KIND_CREATE_ACCOUNT and flags == _SETS_LIMITS:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_AMOUNT  # Only one of the creations has limits. The flag is internal.
    is_transfer = extract_kind(last_word) < KIND_CREATE_ACCOUNT
    if flags & ~FLAG_LINKED != ZERO or (flags != ZERO and not is_transfer):
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_FLAGS
    if ledger_timeout != ZERO:
        return (
            OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION
            if extract_kind(last_word) == UPDATE_ACCOUNT
            else OUTCOME_ID_REUSED_WITH_DIFFERENT_TIMEOUT
        )
    if (last_word ^ stored_last_word) & LOW_16_MASK != ZERO:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_CODE
    if record[REFERENCE] != stored_record[REFERENCE] or record[REFERENCE + 1] != stored_record[REFERENCE + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_REFERENCE
    if record[EFFECTIVE_AT] != stored_record[EFFECTIVE_AT]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT
    return OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN if flags != ZERO else ZERO


@helper
def is_condition(last_word: U64) -> bool:
    """Return whether a valid transfer is a condition (`engine.core.conditions`)."""
    return bool(extract_flag_bits(last_word) & _CONDITION_FLAGS == _CONDITION_FLAGS)
