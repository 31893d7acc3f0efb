"""The table of cross-group transactions that this group has prepared and that await their coordinator's decision.

`engine.core.ledger_state` describes the row layout. This module also reads the fields of encoded steps.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.jit import entry, helper, outlined
from engine.core.kernel.accounts import M32, SHIFT_32
from engine.core.kernel.arrays import (
    CHAIN_COUNT,
    CHAIN_FREE_COUNT,
    CHAIN_HIGH,
    HASH_SEED,
    RULES_3,
    TABLES_TYPE,
    WORDS_TYPE,
    Tables,
    Work,
)
from engine.core.kernel.constants import KIND_POST, STEP_COMMIT, STEP_RELEASE
from engine.core.kernel.stored_records import COMMIT, RELEASE, flags_of, kind_of
from engine.core.kernel.tables import delete, find_hashed, hash_at, insert, want_row, want_slot
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO
from engine.core.placement import first_hash, hash_id
from engine.core.records import CREDIT, DEBIT, EFFECTIVE_AT, FOLLOWED, ID, LAST, LEDGER, REFERENCE, Flag, Words

DIGEST: Final = 2
SECURED: Final = 4
POSITION: Final = 6
_PLAN: Final = 7
_DEADLINE: Final = 8
SECURED_AT: Final = 9
ACCOUNTS: Final = 10
BODY: Final = 11
_FOLLOWS: Final = 12
"""The first of three words that hold the hashed ids of the reservations that the transaction commits or releases."""
_OPEN: Final = 15
_ALL: Final = FULL
"""The value of the last reservation word if the transaction has more than three. It matches every reservation."""

# Word offsets in an encoded step (`cross_group.step_record`).
STEP_DIGEST: Final = 2
STEP_TIME: Final = 4
STEP_ROWS: Final = 5
STEP_META: Final = 6
_M16: Final = np.uint64(0xFFFF)
_SHIFT_16: Final = np.uint64(16)
_SHIFT_48: Final = np.uint64(48)
_LEG: Final = np.uint64(0x1FFF << 48)
_BALANCING: Final = np.uint64(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_AHEAD: Final = 16
"""The number of steps between prefetching a slot, prefetching its transaction's row, and using that row."""


@helper
def first_row_of(steps: Words, number: I64) -> I64:
    """Return the index of a step's first record in the batch."""
    return np.int64(steps[number, STEP_ROWS] & np.uint64(0xFFFFFFFF))


@helper
def row_count_of(steps: Words, number: I64) -> I64:
    """Return the number of records that a step carries."""
    return np.int64((steps[number, STEP_ROWS] >> SHIFT_32) & _M16)


@helper
def decider_of(steps: Words, number: I64) -> U64:
    """Return the coordinator group of a step's transaction."""
    return steps[number, STEP_ROWS] >> _SHIFT_48


@helper
def reason_of(steps: Words, number: I64) -> U64:
    """Return the refusal reason in an ABORT step or a measured step, or 0 if the step has none."""
    return steps[number, STEP_META] & _M16


@helper
def step_leg_of(steps: Words, number: I64) -> I64:
    """Return the number of the leg that an ABORT or EXPIRE step refers to."""
    return np.int64((steps[number, STEP_META] >> _SHIFT_16) & _M16)


@helper
def legs_of(steps: Words, number: I64) -> U64:
    """Return the number of legs in a step's whole transaction, including those of other groups."""
    return (steps[number, STEP_META] >> SHIFT_32) & _M16


@helper
def step_of(steps: Words, number: I64) -> U64:
    """Return the `Step` code of an encoded step."""
    return (steps[number, STEP_META] >> _SHIFT_48) & np.uint64(0xFF)


@helper
def find_chain(tables: Tables, low: U64, high: U64) -> I64:
    """Return the row of the open transaction with this id, or -1 if there is none."""
    id_hash = hash_id(low, high, tables.counters[HASH_SEED])
    return find_hashed(tables.chain_slots, tables.chains, id_hash, low, high)


@helper
def is_chain(tables: Tables, row: I64, steps: Words, number: I64) -> bool:
    """Return whether a row holds an open transaction with the same id as a step's transaction."""
    transaction = tables.chains[row]
    differs = (transaction[0] ^ steps[number, 0]) | (transaction[1] ^ steps[number, 1])
    return bool(differs == ZERO and transaction[_OPEN] != ZERO)


@helper
def is_of_digest(tables: Tables, row: I64, steps: Words, number: I64) -> bool:
    """Return whether an open transaction has the same digest as a step's transaction."""
    transaction = tables.chains[row]
    differs = (transaction[DIGEST] ^ steps[number, STEP_DIGEST]) | (
        transaction[DIGEST + 1] ^ steps[number, STEP_DIGEST + 1]
    )
    return bool(differs == ZERO)


@helper
def _fold(hashed: U64, low: U64, high: U64) -> U64:
    return first_hash(low, high, hashed)  # This hash must never change, because checkpoints store its results.


@helper
def body_of(tables: Tables, work: Work, i: I64) -> U64:
    """Return a nonzero hash of a POST's requested fields, groups and leg number.

    These values must be the same in every step of a single-leg transaction.
    """
    record = work.batch[i]
    hashed = _fold(tables.counters[HASH_SEED], record[ID], record[ID + 1])
    hashed = _fold(hashed, record[DEBIT], record[DEBIT + 1])
    hashed = _fold(hashed, record[CREDIT], record[CREDIT + 1])
    hashed = _fold(hashed, work.asked[i, 0], work.asked[i, 1])
    hashed = _fold(hashed, record[FOLLOWED], record[FOLLOWED + 1])
    hashed = _fold(hashed, record[REFERENCE], record[REFERENCE + 1])
    hashed = _fold(hashed, record[EFFECTIVE_AT], record[LEDGER])
    sides = np.uint64(work.sides[i, 0]) | (np.uint64(work.sides[i, 1]) << _SHIFT_16)
    hashed = _fold(hashed, record[LAST] & (M32 | _LEG), sides)
    return hashed if hashed != ZERO else ONE


@helper
def body_kept(tables: Tables, work: Work, i: I64) -> U64:
    """Return the field hash that an open transaction keeps of its only leg, or 0 unless that is a non-balancing POST.

    Other legs are excluded because replay must compute the same hash from the journal row, which holds the moved
    amount.
    """
    last_word = work.batch[i, LAST]
    if kind_of(last_word) != KIND_POST or flags_of(last_word) & _BALANCING != ZERO:
        return ZERO
    return body_of(tables, work, i)


@outlined
def open_chain(
    tables: Tables,
    steps: Words,
    number: I64,
    low: U64,
    high: U64,
    accounts: U64,
    body: U64,
    timestamp_ns: U64,
    position: U64,
    rules: U64,
) -> I64:
    """Add the transaction that a RESERVE step prepared to the table, and return its row.

    (low, high), `packed_accounts` and `field_hash` are set only for a single-leg transaction. `rules` is the log
    record's format version.
    """
    counters = tables.counters
    if counters[CHAIN_FREE_COUNT] != ZERO:
        counters[CHAIN_FREE_COUNT] -= ONE
        transaction_row = np.int64(tables.free_chains[counters[CHAIN_FREE_COUNT]])
    else:
        transaction_row = np.int64(counters[CHAIN_HIGH])
        counters[CHAIN_HIGH] += ONE
    transaction = tables.chains[transaction_row]
    for word in range(4):
        transaction[word] = steps[number, word]
    transaction[SECURED], transaction[SECURED + 1], transaction[POSITION] = low, high, position
    transaction[_PLAN] = legs_of(steps, number) | (decider_of(steps, number) << _SHIFT_16)
    transaction[_DEADLINE], transaction[SECURED_AT], transaction[ACCOUNTS] = (
        steps[number, STEP_TIME],
        timestamp_ns,
        accounts,
    )
    transaction[BODY] = body
    for word in range(BODY + 1, _OPEN):
        transaction[word] = ZERO
    transaction[_OPEN] = rules if rules >= RULES_3 else ONE
    insert(tables.chain_slots, hash_id(transaction[0], transaction[1], counters[HASH_SEED]), transaction_row)
    counters[CHAIN_COUNT] += ONE
    return transaction_row


@helper
def is_by_need(tables: Tables, row: I64) -> bool:
    """Return whether an open transaction prepared its peak need per account (`engine.core.kernel.prepare`)."""
    return bool(tables.chains[row, _OPEN] >= RULES_3)


@outlined
def note_holds(tables: Tables, work: Work, chain: I64, first: I64, at: I64, count: I64) -> None:
    """Save in an open transaction's row the reservations that its legs in this group commit or release."""
    next_word = _FOLLOWS
    for leg in range(count):
        kind = kind_of(work.batch[at + leg, LAST])
        if work.debit_rows[first + leg] < 0 or (kind != COMMIT and kind != RELEASE):
            continue
        if next_word == _OPEN:
            tables.chains[chain, _OPEN - 1] = _ALL
            return
        tables.chains[chain, next_word] = _hold_of(tables, work, at + leg)
        next_word += 1


@helper
def _hold_of(tables: Tables, work: Work, i: I64) -> U64:
    hashed = hash_id(work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1], tables.counters[HASH_SEED])
    return hashed if hashed != ZERO else ONE


@outlined
def is_followed(tables: Tables, work: Work, i: I64) -> bool:
    """Return whether any open transaction may commit or release the reservation that this record refers to."""
    reservation_hash = _hold_of(tables, work, i)
    for transaction_row in range(np.int64(tables.counters[CHAIN_HIGH])):
        transaction = tables.chains[transaction_row]
        if transaction[_OPEN] != ZERO and (
            transaction[_FOLLOWS] == reservation_hash
            or transaction[_FOLLOWS + 1] == reservation_hash
            or transaction[_OPEN - 1] == reservation_hash
            or transaction[_OPEN - 1] == _ALL
        ):
            return True
    return False


@outlined
def close_chain(tables: Tables, row: I64) -> None:
    """Remove a transaction from the table after its coordinator's decision has been applied."""
    delete(tables.chain_slots, tables.chains, row, tables.counters[HASH_SEED])
    tables.chains[row, _OPEN] = ZERO
    tables.free_chains[tables.counters[CHAIN_FREE_COUNT]] = np.uint64(row)
    tables.counters[CHAIN_FREE_COUNT] += ONE
    tables.counters[CHAIN_COUNT] -= ONE


@helper
def pack_rows(debit: I64, credit: I64) -> U64:
    """Pack the debit and credit account rows into one word, which is all ones if both sides are remote."""
    return np.uint64(debit) | (np.uint64(credit) << SHIFT_32) if debit >= 0 else FULL


@entry((TABLES_TYPE, WORDS_TYPE, WORDS_TYPE, types.Array(types.boolean, 1, "C")))
def know_bodies(tables: Tables, steps: Words, rows: Words, known: npt.NDArray[np.bool_]) -> None:
    """Mark the COMMIT and RELEASE rows that can be verified against their open transaction's field hash.

    Storage does not need to load the journal rows of these ids. `steps` has shape (s, 8), `rows` (n, 16) and
    `is_verifiable` (n,).
    """
    for step_index in range(np.int64(len(steps))):
        if step_index + 2 * _AHEAD < len(steps):
            want_slot(tables.chain_slots, hash_at(tables, steps, step_index + 2 * _AHEAD, ID))
            want_row(tables.chain_slots, tables.chains, hash_at(tables, steps, step_index + _AHEAD, ID))
        step = step_of(steps, step_index)
        if (step == STEP_COMMIT or step == STEP_RELEASE) and legs_of(steps, step_index) == ONE:
            transaction_row, first_record = (
                find_chain(tables, steps[step_index, 0], steps[step_index, 1]),
                first_row_of(steps, step_index),
            )
            if (
                transaction_row >= 0
                and is_of_digest(tables, transaction_row, steps, step_index)
                and tables.chains[transaction_row, BODY] != ZERO
            ):
                has_same_id = (rows[first_record, ID] ^ steps[step_index, 0]) | (
                    rows[first_record, ID + 1] ^ steps[step_index, 1]
                ) == ZERO
                known[first_record] = has_same_id and kind_of(rows[first_record, LAST]) == KIND_POST
