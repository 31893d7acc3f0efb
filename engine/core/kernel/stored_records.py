"""Stored records in the compiled kernel: those of the store (`Known`) and those that this batch has stored so far."""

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
    """Return the kind in word 15 of a record."""
    return (meta >> KIND_SHIFT) & _M8


@helper
def flags_of(meta: U64) -> U64:
    """Return the flags in word 15 of a record."""
    return (meta >> FLAGS_SHIFT) & _M8


@helper
def is_exempt(meta: U64) -> bool:
    """Return whether word 15 of a transfer has the LIMIT_EXEMPT flag."""
    return bool(meta & LIMIT_EXEMPT_BIT != ZERO)


@helper
def is_payment(meta: U64) -> bool:
    """Return whether limits over time check and count the transfer with this word 15."""
    return bool(kind_of(meta) <= RESERVE and not is_exempt(meta))


@helper
def outcome_of(meta: U64) -> U64:
    """Return the outcome in word 15 of a stored record."""
    return (meta >> OUTCOME_SHIFT) & M16


@helper
def leg_of(meta: U64) -> U64:
    """Return the leg in word 15 of a stored record."""
    return (meta >> LEG_SHIFT) & _LEG_MASK


@helper
def stored_meta(work: Work, stored: I64) -> U64:
    """Return word 15 of a stored record."""
    known = len(work.known_rows)
    return work.known_rows[stored, LAST] if stored < known else work.batch[stored - known, LAST]


@helper
def stored_position(work: Work, stored: I64) -> U64:
    """Return the journal position of a stored record."""
    known = len(work.known_rows)
    if stored < known:
        return work.known_positions[stored]
    return work.counts[FIRST_POSITION] + np.uint64(stored - known)


@helper
def stored_state(work: Work, stored: I64) -> U8:
    """Return the `State` of the word for the chain of a stored record; NONE if it is local."""
    known = len(work.known_rows)
    if stored < known:
        return work.known_state[stored]
    return work.row_state[stored - known] if len(work.row_state) else STATE_NONE


@helper
def stored_asked(work: Work, stored: I64) -> tuple[U64, U64]:
    """Return the amount that a stored record asked for."""
    known = len(work.known_rows)
    if stored < known:
        return work.known_requested[stored, 0], work.known_requested[stored, 1]
    return work.asked[stored - known, 0], work.asked[stored - known, 1]


@helper
def ends_chain(work: Work, stored: I64, at: I64) -> bool:
    """Whether a stored record is its chain's last leg, or alone; `at` rows of this batch are stored."""
    known = len(work.known_rows)
    if stored < known:
        return bool(work.known_last[stored])
    following = stored - known + 1
    return bool(following == at or leg_of(work.batch[following, LAST]) == ZERO)


@helper
def find_in_batch(work: Work, digest: U64, low: U64, high: U64) -> I64:
    """Return the record that this batch has stored under the id, or -1."""
    mask = np.uint64(len(work.id_slots) - 1)
    slot = digest & mask
    while work.id_slots[slot] != 0:
        row = np.int64(work.id_slots[slot]) - 1
        if work.batch[row, ID] == low and work.batch[row, ID + 1] == high:
            return row + len(work.known_rows)
        slot = (slot + ONE) & mask
    return np.int64(-1)


@helper
def list_in_batch(work: Work, digest: U64, at: I64) -> None:
    """Let `find_in_batch` find row `at`, unless it has one of that id already."""
    mask = np.uint64(len(work.id_slots) - 1)
    slot = digest & mask
    while work.id_slots[slot] != 0:
        slot = (slot + ONE) & mask
    work.id_slots[slot] = np.uint32(at + 1)


@helper
def answer(work: Work, i: I64, position: U64, timestamp_ns: U64, outcome: U64, group: U64) -> None:
    """Fill the result of record `i`; `outcome` carries the result's flags from bit 16 on."""
    work.results[i, 0] = position
    work.results[i, 1] = timestamp_ns
    work.results[i, 2] = outcome | (group << SHIFT_32)


@helper
def answer_replayed(work: Work, i: I64, stored: I64, group: U64) -> None:
    """Give the stored answer again."""
    known = len(work.known_rows)
    timestamp_ns = work.known_rows[stored, TIMESTAMP] if stored < known else work.batch[stored - known, TIMESTAMP]
    outcome = outcome_of(stored_meta(work, stored)) | (RESULT_FLAG_REPLAYED << _SHIFT_16)
    answer(work, i, stored_position(work, stored), timestamp_ns, outcome, group)


@helper
def answer_unstored(work: Work, i: I64, outcome: U64, group: U64) -> None:
    """Answer a conflict, or a refused CREATE_ACCOUNT: nothing is stored."""
    answer(work, i, FULL, ZERO, outcome, group)


@helper
def answer_elsewhere(work: Work, i: I64, decider: I64) -> None:
    """Say which group decides; nothing is stored."""
    answer(work, i, FULL, ZERO, RESULT_FLAG_DECIDED_ELSEWHERE << _SHIFT_16, np.uint64(decider))


@helper
def unlist_in_batch(work: Work, digest: U64, at: I64) -> None:
    """Take back the latest `list_in_batch`, of row `at`: nothing was put behind it."""
    mask = np.uint64(len(work.id_slots) - 1)
    slot = digest & mask
    while work.id_slots[slot] != np.uint32(at + 1):
        slot = (slot + ONE) & mask
    work.id_slots[slot] = np.uint32(0)


@helper
def answer_unsettled(work: Work, i: I64, leg: I64, reason: U64, in_doubt: bool, group: U64) -> None:
    """Say which leg of its unit a bucket is short for, or is in doubt, and why; nothing is stored."""
    answer(
        work, i, np.uint64(leg), reason, (RESULT_FLAG_IN_DOUBT if in_doubt else RESULT_FLAG_SHORT) << _SHIFT_16, group
    )


@helper
def store(tables: Tables, work: Work, i: I64, at: I64, outcome: U64, leg: U64, group: U64) -> None:
    """Make record `i` the journal row `at` of the block, to be found by its id, and its answer."""
    store_row(tables, work, i, at, outcome, leg, group)
    list_in_batch(work, work.hashes[i], at)


@helper
def store_row(tables: Tables, work: Work, i: I64, at: I64, outcome: U64, leg: U64, group: U64) -> None:
    """As `store`, but not to be found by its id."""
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
    """Let row `at` say what moved."""
    if work.batch[at, AMOUNT] != low or work.batch[at, AMOUNT + 1] != high:
        work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1] = low, high
        work.counts[ASKED_OTHERWISE] = ONE


@outlined
def refuse_stored(work: Work, i: I64, at: I64, outcome: U64, group: U64) -> None:
    """Turn the stored row `at` of record `i` into a refusal: its chain was rolled back."""
    work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1] = work.asked[at, 0], work.asked[at, 1]
    work.batch[at, LAST] = (work.batch[at, LAST] & ~(M16 << OUTCOME_SHIFT)) | (outcome << OUTCOME_SHIFT)
    work.results[i, 2] = outcome | (group << SHIFT_32)


@outlined
def conflict(work: Work, i: I64, stored: I64) -> U64:
    """Compare record `i` with the stored record of its id: the first field that differs, as an outcome; 0 if none does.

    Fields in the order of the outcomes' numbers; of the chain only LINKED is seen here.
    """
    row, known = work.batch[i], len(work.known_rows)
    old = work.known_rows[stored] if stored < known else work.batch[stored - known]
    meta, old_meta = row[LAST], old[LAST]
    ledger_timeout = row[LEDGER] ^ old[LEDGER]
    flags = flags_of(meta) ^ flags_of(old_meta)
    asked_low, asked_high = stored_asked(work, stored)
    if kind_of(meta) != kind_of(old_meta):
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_KIND
    if ledger_timeout & M32 != ZERO:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_LEDGER
    if row[DEBIT] != old[DEBIT] or row[DEBIT + 1] != old[DEBIT + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT
    if row[CREDIT] != old[CREDIT] or row[CREDIT + 1] != old[CREDIT + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT
    if row[AMOUNT] != asked_low or row[AMOUNT + 1] != asked_high:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_AMOUNT
    if row[FOLLOWED] != old[FOLLOWED] or row[FOLLOWED + 1] != old[FOLLOWED + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID
    is_transfer = kind_of(meta) < KIND_CREATE_ACCOUNT
    if flags & ~FLAG_LINKED != ZERO or (flags != ZERO and not is_transfer):
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_FLAGS
    if ledger_timeout != ZERO:
        return (
            OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION
            if kind_of(meta) == UPDATE_ACCOUNT
            else OUTCOME_ID_REUSED_WITH_DIFFERENT_TIMEOUT
        )
    if (meta ^ old_meta) & M16 != ZERO:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_CODE
    if row[REFERENCE] != old[REFERENCE] or row[REFERENCE + 1] != old[REFERENCE + 1]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_REFERENCE
    if row[EFFECTIVE_AT] != old[EFFECTIVE_AT]:
        return OUTCOME_ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT
    return OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN if flags != ZERO else ZERO
