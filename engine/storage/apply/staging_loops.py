"""The compiled passes that stage a log record in reused arrays (`engine.storage.apply.record_stager`).

A `reset_` function gives the work arrays the contents that `allocate_work_arrays` would give them, and fills in
`RecordIds`. No function changes the ledger state.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import TupleByAddress
from engine.core.cross_group.kernel.open_transactions import (
    DIGEST,
    FIELD_HASH,
    POSITION,
    find_transaction,
    has_same_digest,
    read_first_record,
    read_leg_count,
    read_prepared_coordinator,
    read_record_count,
    read_step_kind,
    was_prepared_by_run,
)
from engine.core.cross_group.states import State
from engine.core.formats.records import (
    AMOUNT,
    ID,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    LINKED_BIT,
    RECORD_WORDS,
    STEP_SHIFT,
    Words,
)
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    FIRST_POSITION,
    HAS_AMOUNT_DIFFERENCES,
    I64_NUMBER,
    STEPS_TYPE,
    TABLES_TYPE,
    U64_TYPE,
    WORDS_TYPE,
    WORK_TYPE,
    LedgerTables,
    StepArrays,
    U64Array,
    WorkArrays,
)
from engine.core.kernel.constants import (
    KIND_ADJUST,
    KIND_POST,
    STEP_ABORT,
    STEP_COMMIT,
    STEP_DECIDE,
    STEP_HOLD,
    STEP_RELEASE,
    STEP_RESERVE,
)
from engine.core.kernel.stored_records import extract_kind
from engine.core.kernel.u128 import I64, ONE, U64, ZERO
from engine.storage.ids.entries import fingerprint
from engine.storage.jit import copy_row, entry, helper

PREPARED_ROWS_MAX: Final = 1 << 11
"""The slots in the ring of prepared rows, a power of two. A row's journal position selects its slot."""
_SLOT_MASK: Final = np.uint64(PREPARED_ROWS_MAX - 1)
_END_POSITION: Final = RECORD_WORDS
_SIDES: Final = _END_POSITION + 1
_REQUESTED: Final = _SIDES + 2
_RETURNED: Final = _REQUESTED + 2
PREPARED_WORDS: Final = _RETURNED + 2
"""A slot holds the journal row and its position plus 1.

Unless a run prepared the row, its debit and credit group, requested amount and expected return follow.
"""
_RESERVED: Final = np.uint8(State.RESERVED)


class RecordIds(NamedTuple):
    """The input of the id index for a small record of `n` rows, if all are stored. It is empty for a large record."""

    ids: Words
    """The id under which each row is indexed, shape (n, 2). For a final step, that is the transaction's id."""
    keys: U64Array
    """The hash of each id, or 0 if the row gets no entry."""
    new_keys: U64Array
    """The hash of each id that must not be in the index yet, or else 0."""
    scopes: npt.NDArray[np.uint8]
    seed: U64Array
    """The seed of the index's hash, shape (1,)."""


_IDS_TYPE: Final = TupleByAddress([WORDS_TYPE, U64_TYPE, U64_TYPE, types.uint8[::1], U64_TYPE], RecordIds)


@helper
def _set_id(ids: RecordIds, row: I64, low: U64, high: U64) -> None:
    ids.ids[row, 0], ids.ids[row, 1], ids.keys[row] = low, high, fingerprint(low, high, ids.seed[0])


@helper
def _reset(work: WorkArrays, ids: RecordIds, new_count: I64) -> I64:
    kinds, row_count = np.int64(0), len(work.batch)
    # Local names let the compiler clear each array in one sweep.
    id_slots, credit_rows, ended, reversed_amounts = work.id_slots, work.credit_rows, work.ended, work.reversed
    for slot in range(len(id_slots)):
        id_slots[slot] = 0
    for word in range(len(work.counts)):
        work.counts[word] = ZERO
    for stored_index in range(len(work.preloaded_rows) + len(ids.keys)):
        work.origins[stored_index] = ZERO
    for row in range(row_count):
        credit_rows[row], ended[row] = 0, 0
    for row in range(row_count):
        reversed_amounts[row, 0] = reversed_amounts[row, 1] = ZERO
    for row in range(len(ids.keys)):
        work.id_row[row], work.original_row[row], kind = -1, -1, extract_kind(work.batch[row, LAST_WORD])
        kinds |= 1 << np.int64(kind if kind <= KIND_ADJUST else ZERO)
        _set_id(ids, row, work.batch[row, ID], work.batch[row, ID + 1])
        ids.new_keys[row] = ids.keys[row] if row < new_count else ZERO
    return kinds


@entry((WORK_TYPE, _IDS_TYPE, I64_NUMBER))
def reset_transfers(work: WorkArrays, ids: RecordIds, new_count: I64) -> I64:
    """Clear the values of the previous record, and hash all ids. The first `new_count` ids must be new.

    Returns the bit `1 << kind` of each kind of row in a small record. Bit 0 stands for all kinds that are no transfers.
    """
    return _reset(work, ids, new_count)


@entry((WORK_TYPE, STEPS_TYPE, _IDS_TYPE))
def reset_steps(work: WorkArrays, arrays: StepArrays, ids: RecordIds) -> I64:
    """Do the work of `reset_transfers` for ordinary steps. Returns -1 unless the steps cover all rows in order."""
    steps, row_count, end = arrays.steps, len(work.batch), np.int64(0)
    kinds = _reset(work, ids, np.int64(row_count))
    for row in range(row_count):
        work.debit_rows[row] = work.credit_rows[row] = ACCOUNT_NOT_FOUND
        work.row_state[row], work.row_step[row] = 0, 0
        for word in range(2):
            work.requested[row, word], arrays.returned[row, word] = work.batch[row, AMOUNT + word], ZERO
    for index in range(len(steps)):
        start, end = end, end + read_record_count(steps, index)
        if read_first_record(steps, index) != start or end == start:
            return np.int64(-1)
        arrays.changed[index] = False
    return kinds if end == row_count else np.int64(-1)


@helper
def _find_slot(prepared: Words, position: U64) -> I64:
    """Return the slot of the prepared row at a journal position, or -1 if the ring does not have that row."""
    slot = np.int64(position & _SLOT_MASK)
    return slot if prepared[slot, _END_POSITION] == position + ONE else np.int64(-1)


@entry((WORDS_TYPE, WORDS_TYPE, WORDS_TYPE))
def copy_prepared_rows(prepared: Words, ranges: Words, target: Words) -> bool:
    """Copy the rows in ranges of (first position, count) from the ring, and return whether it has all of them."""
    row = 0
    for index in range(len(ranges)):
        for offset in range(np.int64(ranges[index, 1])):
            slot = _find_slot(prepared, ranges[index, 0] + np.uint64(offset))
            if slot < 0:
                return False
            copy_row(target, row, prepared, slot)
            row += 1
    return True


@helper
def _preload_leg(tables: LedgerTables, work: WorkArrays, row: I64, transaction_row: I64, prepared: Words) -> bool:
    """Preload the RESERVE row of one leg of an open transaction, as `BatchLoader` would read it from the journal."""
    leg = (work.batch[row, LAST_WORD] >> LEG_SHIFT) & LEG_MASK
    position = tables.transactions[transaction_row, POSITION] + leg
    slot = _find_slot(prepared, position)
    if slot < 0 or (prepared[slot, LAST_WORD] >> LEG_SHIFT) & LEG_MASK != leg:
        return False
    if prepared[slot, ID] != work.batch[row, ID] or prepared[slot, ID + 1] != work.batch[row, ID + 1]:
        return False
    copy_row(work.preloaded_rows, row, prepared, slot)
    work.id_row[row], work.preloaded_positions[row], work.preloaded_state[row] = row, position, _RESERVED
    work.preloaded_is_last_leg[row], work.preloaded_ended[row] = prepared[slot, LAST_WORD] & LINKED_BIT == ZERO, 0
    work.preloaded_coordinator[row] = read_prepared_coordinator(tables, transaction_row)
    for word in range(2):
        work.preloaded_requested[row, word] = prepared[slot, _REQUESTED + word]
        work.preloaded_sides[row, word] = prepared[slot, _SIDES + word]
        work.preloaded_digest[row, word] = tables.transactions[transaction_row, DIGEST + word]
        work.preloaded_expected_return[row, word] = prepared[slot, _RETURNED + word]
        work.preloaded_reversed[row, word] = ZERO
    return True


@helper
def _stage_final_step(
    tables: LedgerTables, work: WorkArrays, steps: Words, index: I64, ids: RecordIds, prepared: Words
) -> bool:
    """Stage a COMMIT, HOLD or RELEASE step, and return whether it ends an open transaction whose rows are known."""
    low, high, first_row = steps[index, 0], steps[index, 1], read_first_record(steps, index)
    transaction_row = find_transaction(tables, low, high)
    if transaction_row < 0 or was_prepared_by_run(tables, transaction_row):
        return False
    if not has_same_digest(tables, transaction_row, steps, index):
        return False
    is_verifiable = (  # See `mark_verifiable_rows`.
        read_step_kind(steps, index) != STEP_HOLD
        and read_leg_count(steps, index) == ONE
        and tables.transactions[transaction_row, FIELD_HASH] != ZERO
        and (work.batch[first_row, ID] ^ low) | (work.batch[first_row, ID + 1] ^ high) == ZERO
        and extract_kind(work.batch[first_row, LAST_WORD]) == KIND_POST
    )
    for row in range(first_row, first_row + read_record_count(steps, index)):
        ids.keys[row] = ids.new_keys[row] = ZERO
        if not (is_verifiable and row == first_row) and not _preload_leg(tables, work, row, transaction_row, prepared):
            return False
    _set_id(ids, first_row, low, high)
    return True


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE, _IDS_TYPE, WORDS_TYPE))
def preload_steps(tables: LedgerTables, work: WorkArrays, arrays: StepArrays, ids: RecordIds, prepared: Words) -> bool:
    """Preload the RESERVE rows of a small record's final steps, and return whether its other steps all open something.

    It also returns False if two rows share an id.
    """
    steps = arrays.steps
    for row in range(len(work.batch)):
        for earlier_row in range(row):
            if ids.keys[earlier_row] == ids.keys[row]:
                return False
    for index in range(len(steps)):
        step = read_step_kind(steps, index)
        if step in (STEP_COMMIT, STEP_HOLD, STEP_RELEASE):
            if not _stage_final_step(tables, work, steps, index, ids, prepared):
                return False
        elif step not in (STEP_RESERVE, STEP_DECIDE, STEP_ABORT):
            return False
    return True


@entry((WORK_TYPE, I64_NUMBER, WORDS_TYPE, WORDS_TYPE))
def remember_prepared_rows(work: WorkArrays, stored_count: I64, returned: Words, prepared: Words) -> None:
    """Copy the kernel's new RESERVE rows to the ring."""
    stores_returns = work.counts[HAS_AMOUNT_DIFFERENCES] != ZERO
    for row in range(stored_count):
        if work.batch[row, LAST_WORD] >> STEP_SHIFT == STEP_RESERVE:
            position = work.counts[FIRST_POSITION] + np.uint64(row)
            slot = position & _SLOT_MASK
            for word in range(RECORD_WORDS):
                prepared[slot, word] = work.batch[row, word]
            prepared[slot, _END_POSITION] = position + ONE
            if len(work.sides):
                for word in range(2):
                    prepared[slot, _SIDES + word] = work.sides[row, word]
                    prepared[slot, _REQUESTED + word] = work.requested[row, word]
                    prepared[slot, _RETURNED + word] = returned[row, word] if stores_returns else ZERO
