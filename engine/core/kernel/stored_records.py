"""Reads stored records, writes a batch's journal rows and results, and detects id conflicts.

A stored record is either preloaded from storage or was written earlier in this batch. `WorkArrays` explains the stored
index that identifies both.
"""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import M16, M32, SHIFT_32
from engine.core.kernel.arrays import ASKED_OTHERWISE, FIRST_POSITION, FIRST_TIMESTAMP, Tables, Work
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
from engine.core.kernel.u128 import FULL, I64, ONE, U8, U64, ZERO
from engine.core.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST,
    LEDGER,
    LEG_SHIFT,
    LIMIT_EXEMPT_BIT,
    OUTCOME_SHIFT,
    REFERENCE,
    TIMESTAMP,
    Kind,
)

_M8: Final = np.uint64(0xFF)
_SHIFT_16: Final = np.uint64(16)
_SHIFT_24: Final = np.uint64(24)
_SHIFT_48: Final = np.uint64(48)
_LEG_MASK: Final = np.uint64(0x1FFF)
_U32_ONE: Final = np.uint32(1)
POST: Final = np.uint64(Kind.POST)
RESERVE: Final = np.uint64(Kind.RESERVE)
COMMIT: Final = np.uint64(Kind.COMMIT)
RELEASE: Final = np.uint64(Kind.RELEASE)
REVERSE: Final = np.uint64(Kind.REVERSE)
UPDATE_ACCOUNT: Final = np.uint64(Kind.UPDATE_ACCOUNT)


@helper
def kind_of(meta: U64) -> U64:
    """Extract the kind from a record's last word."""
    return (meta >> KIND_SHIFT) & _M8


@helper
def flags_of(meta: U64) -> U64:
    """Extract the flags from a record's last word."""
    return (meta >> FLAGS_SHIFT) & _M8


@helper
def is_exempt(meta: U64) -> bool:
    """Return whether a transfer's last word has the LIMIT_EXEMPT flag."""
    return bool(meta & LIMIT_EXEMPT_BIT != ZERO)


@helper
def is_payment(meta: U64) -> bool:
    """Return whether velocity limits check and count the transfer with this last word."""
    return bool(kind_of(meta) <= RESERVE and not is_exempt(meta))


@helper
def outcome_of(meta: U64) -> U64:
    """Extract the outcome from a stored record's last word."""
    return (meta >> OUTCOME_SHIFT) & M16


@helper
def leg_of(meta: U64) -> U64:
    """Extract the leg number from a stored record's last word."""
    return (meta >> LEG_SHIFT) & _LEG_MASK


@helper
def stored_meta(work: Work, stored: I64) -> U64:
    """Return the last word of a stored record, which holds its kind, flags, outcome and leg."""
    preloaded_count = len(work.known_rows)
    return work.known_rows[stored, LAST] if stored < preloaded_count else work.batch[stored - preloaded_count, LAST]


@helper
def stored_position(work: Work, stored: I64) -> U64:
    """Return the journal position of a stored record."""
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        return work.known_positions[stored]
    return work.counts[FIRST_POSITION] + np.uint64(stored - preloaded_count)


@helper
def stored_state(work: Work, stored: I64) -> U8:
    """Return the `State` of a stored record's cross-group transaction, or NONE if the record is local."""
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        return work.known_state[stored]
    return work.row_state[stored - preloaded_count] if len(work.row_state) else STATE_NONE


@helper
def stored_asked(work: Work, stored: I64) -> tuple[U64, U64]:
    """Return the amount that the caller requested for a stored record."""
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        return work.known_requested[stored, 0], work.known_requested[stored, 1]
    return work.asked[stored - preloaded_count, 0], work.asked[stored - preloaded_count, 1]


@helper
def ends_chain(work: Work, stored: I64, at: I64) -> bool:
    """Return whether a stored record is the last leg of its chain. `row_count` is the number of rows stored so far."""
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        return bool(work.known_last[stored])
    next_row = stored - preloaded_count + 1
    return bool(next_row == at or leg_of(work.batch[next_row, LAST]) == ZERO)


@helper
def find_in_batch(work: Work, digest: U64, low: U64, high: U64) -> I64:
    """Return the stored index of the row that this batch has stored under an id, or -1 if there is none."""
    mask = np.uint64(len(work.id_slots) - 1)
    slot = digest & mask
    while work.id_slots[slot] != 0:
        row_index = np.int64(work.id_slots[slot]) - 1
        if work.batch[row_index, ID] == low and work.batch[row_index, ID + 1] == high:
            return row_index + len(work.known_rows)
        slot = (slot + ONE) & mask
    return np.int64(-1)


@helper
def list_in_batch(work: Work, digest: U64, at: I64) -> None:
    """Add a journal row to the batch's id table. If the id is already there, lookups keep finding the earlier row."""
    mask = np.uint64(len(work.id_slots) - 1)
    slot = digest & mask
    while work.id_slots[slot] != 0:
        slot = (slot + ONE) & mask
    work.id_slots[slot] = np.uint32(at + 1)


@helper
def answer(work: Work, i: I64, position: U64, timestamp_ns: U64, outcome: U64, group: U64) -> None:
    """Write a record's result. Bits 16 and up of `outcome` hold the result flags."""
    work.results[i, 0] = position
    work.results[i, 1] = timestamp_ns
    work.results[i, 2] = outcome | (group << SHIFT_32)


@helper
def answer_replayed(work: Work, i: I64, stored: I64, group: U64) -> None:
    """Write a retry's result, which is the stored outcome with the REPLAYED flag."""
    preloaded_count = len(work.known_rows)
    timestamp_ns = (
        work.known_rows[stored, TIMESTAMP]
        if stored < preloaded_count
        else work.batch[stored - preloaded_count, TIMESTAMP]
    )
    outcome = outcome_of(stored_meta(work, stored)) | (RESULT_FLAG_REPLAYED << _SHIFT_16)
    answer(work, i, stored_position(work, stored), timestamp_ns, outcome, group)


@helper
def answer_unstored(work: Work, i: I64, outcome: U64, group: U64) -> None:
    """Write the result of a record that stores no row, such as an id conflict or a refused CREATE_ACCOUNT."""
    answer(work, i, FULL, ZERO, outcome, group)


@helper
def answer_elsewhere(work: Work, i: I64, decider: I64) -> None:
    """Write a DECIDED_ELSEWHERE result, which redirects the record to the coordinator and stores nothing."""
    answer(work, i, FULL, ZERO, RESULT_FLAG_DECIDED_ELSEWHERE << _SHIFT_16, np.uint64(decider))


@helper
def unlist_in_batch(work: Work, digest: U64, at: I64) -> None:
    """Remove the most recently added row from the batch's id table. Removing an older row would break probing."""
    mask = np.uint64(len(work.id_slots) - 1)
    slot = digest & mask
    while work.id_slots[slot] != np.uint32(at + 1):
        slot = (slot + ONE) & mask
    work.id_slots[slot] = np.uint32(0)


@helper
def answer_unsettled(work: Work, i: I64, leg: I64, reason: U64, in_doubt: bool, group: U64) -> None:
    """Write an IN_DOUBT or SHORT result with the failing leg's number and its reason. Nothing is stored."""
    answer(
        work, i, np.uint64(leg), reason, (RESULT_FLAG_IN_DOUBT if in_doubt else RESULT_FLAG_SHORT) << _SHIFT_16, group
    )


@helper
def store(tables: Tables, work: Work, i: I64, at: I64, outcome: U64, leg: U64, group: U64) -> None:
    """Store a record as the journal row at `row_index`, write its result, and add it to the batch's id table."""
    store_row(tables, work, i, at, outcome, leg, group)
    list_in_batch(work, work.hashes[i], at)


@helper
def store_row(tables: Tables, work: Work, i: I64, at: I64, outcome: U64, leg: U64, group: U64) -> None:
    """Store a record as the journal row at `row_index` and write its result, without adding it to the id table."""
    batch = work.batch
    if i != at:
        for word in range(16):
            batch[at, word] = batch[i, word]
    work.asked[at, 0], work.asked[at, 1] = batch[at, AMOUNT], batch[at, AMOUNT + 1]
    timestamp_ns = work.counts[FIRST_TIMESTAMP] + np.uint64(at)
    batch[at, TIMESTAMP] = timestamp_ns
    batch[at, LAST] = (batch[at, LAST] & M32) | (outcome << OUTCOME_SHIFT) | (leg << LEG_SHIFT)
    answer(work, i, work.counts[FIRST_POSITION] + np.uint64(at), timestamp_ns, outcome, group)


@helper
def set_moved(work: Work, at: I64, low: U64, high: U64) -> None:
    """Set a journal row's amount to the amount that moved, and flag the batch if that differs from the request."""
    if work.batch[at, AMOUNT] != low or work.batch[at, AMOUNT + 1] != high:
        work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1] = low, high
        work.counts[ASKED_OTHERWISE] = ONE


@outlined
def refuse_stored(work: Work, i: I64, at: I64, outcome: U64, group: U64) -> None:
    """Rewrite a stored journal row and its result as a refusal, after its chain was rolled back."""
    work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1] = work.asked[at, 0], work.asked[at, 1]
    work.batch[at, LAST] = (work.batch[at, LAST] & ~(M16 << OUTCOME_SHIFT)) | (outcome << OUTCOME_SHIFT)
    work.results[i, 2] = outcome | (group << SHIFT_32)


@outlined
def conflict(work: Work, i: I64, stored: I64) -> U64:
    """Compare a record with the stored record of the same id, and return the first conflict outcome, or 0 if they
    match.

    Fields are compared in the order of the model's `CONFLICT_FIELDS`. The only property of the chain compared here is
    the LINKED flag.
    """
    record, preloaded_count = work.batch[i], len(work.known_rows)
    stored_record = work.known_rows[stored] if stored < preloaded_count else work.batch[stored - preloaded_count]
    last_word, stored_last_word = record[LAST], stored_record[LAST]
    ledger_timeout = record[LEDGER] ^ stored_record[LEDGER]
    flags = flags_of(last_word) ^ flags_of(stored_last_word)
    requested_low, requested_high = stored_asked(work, stored)
    if kind_of(last_word) != kind_of(stored_last_word):
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_KIND
    if ledger_timeout & M32 != ZERO:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_LEDGER
    if record[DEBIT] != stored_record[DEBIT] or record[DEBIT + 1] != stored_record[DEBIT + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT
    if record[CREDIT] != stored_record[CREDIT] or record[CREDIT + 1] != stored_record[CREDIT + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT
    if record[AMOUNT] != requested_low or record[AMOUNT + 1] != requested_high:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_AMOUNT
    if record[FOLLOWED] != stored_record[FOLLOWED] or record[FOLLOWED + 1] != stored_record[FOLLOWED + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID
    is_transfer = kind_of(last_word) < KIND_CREATE_ACCOUNT
    if flags & ~FLAG_LINKED != ZERO or (flags != ZERO and not is_transfer):
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_FLAGS
    if ledger_timeout != ZERO:
        return (
            OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION
            if kind_of(last_word) == UPDATE_ACCOUNT
            else OUTCOME_ID_REUSED_WITH_DIFFERENT_TIMEOUT
        )
    if (last_word ^ stored_last_word) & M16 != ZERO:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_CODE
    if record[REFERENCE] != stored_record[REFERENCE] or record[REFERENCE + 1] != stored_record[REFERENCE + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_REFERENCE
    if record[EFFECTIVE_AT] != stored_record[EFFECTIVE_AT]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT
    return OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN if flags != ZERO else ZERO
