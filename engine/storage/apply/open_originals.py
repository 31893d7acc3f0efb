"""Preloads the originals of a small record's dependent transfers from the table of open reservations.

Each entry function returns False if any original must be read from the journal, and `BatchLoader` then loads all of
them. Only the fields that a commit or release reads are meaningful. The originals of a record with `n` rows occupy the
last `n` preloaded rows.
"""

from typing import Final

import numpy as np

from engine.core.cross_group.kernel.open_transactions import read_coordinator, read_first_record, read_record_count
from engine.core.cross_group.states import State
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, LEDGER, OPEN, Words
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32, SHIFT_48
from engine.core.kernel.arrays import (
    GROUP,
    TABLES_TYPE,
    VELOCITY_ROW_COUNT,
    WORDS_TYPE,
    WORK_TYPE,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.constants import KIND_RESERVE, KIND_REVERSE
from engine.core.kernel.reservations import POSITION, ROWS
from engine.core.kernel.stored_records import extract_kind
from engine.core.kernel.tables import find_reservation
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO
from engine.storage.apply.loader_loops import copy_reservation
from engine.storage.jit import entry, helper

_HELD: Final = np.uint8(State.HELD)


@helper
def _preload_reservation(tables: LedgerTables, work: WorkArrays, row: I64) -> I64:
    """Preload the open reservation that a row commits or releases as a local one, and return its table row or -1."""
    table_row = find_reservation(tables, work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1])
    if table_row < 0 or extract_kind(work.batch[row, LAST_WORD]) == KIND_REVERSE:
        return np.int64(-1)
    target, position = row + len(work.preloaded_rows) - len(work.batch), tables.reservations[table_row, POSITION]
    for earlier_row in range(row):  # Transfers must share an original, because the kernel marks it as ended.
        if work.original_row[earlier_row] >= 0 and work.preloaded_positions[work.original_row[earlier_row]] == position:
            target = work.original_row[earlier_row]
    copy_reservation(tables.reservations, table_row, work.preloaded_rows, work.preloaded_requested, target)
    work.original_row[row], work.preloaded_positions[target] = target, position
    work.preloaded_state[target] = work.preloaded_ended[target] = 0
    work.preloaded_digest[target, 0] = work.preloaded_digest[target, 1] = ZERO
    return table_row


@entry((TABLES_TYPE, WORK_TYPE))
def preload_local_originals(tables: LedgerTables, work: WorkArrays) -> bool:
    """Preload the originals of local transfers, if all are open reservations of this group alone."""
    for row in range(len(work.batch)):
        if extract_kind(work.batch[row, LAST_WORD]) > KIND_RESERVE:
            table_row = _preload_reservation(tables, work, row)
            if table_row < 0 or tables.reservations[table_row, LEDGER] > LOW_32_MASK:
                return False
    return True


@helper
def _find_side_group(tables: LedgerTables, table_row: I64, id_word: int, account_row: U64) -> U64:
    """Return the group of one side of a cross-group reservation. A remote side is booked on a transit account."""
    reservation, account = tables.reservations[table_row], tables.accounts[account_row]
    is_local = account[ID] == reservation[id_word] and account[ID + 1] == reservation[id_word + 1]
    return np.uint64(tables.counters[GROUP] if is_local else (reservation[LEDGER] >> SHIFT_48) - ONE)


@helper
def _has_plan(tables: LedgerTables, work: WorkArrays, row: I64, table_row: I64, coordinator: U64) -> bool:
    """Return whether a reservation is booked in this group, and has a row's groups and coordinator."""
    reservation = tables.reservations[table_row]
    return bool(
        reservation[OPEN] == ONE
        and reservation[ROWS] != ALL_ONES
        and (reservation[LEDGER] >> SHIFT_32) & LOW_16_MASK == coordinator + ONE
        and _find_side_group(tables, table_row, DEBIT, reservation[ROWS] & LOW_32_MASK) == work.sides[row, 0]
        and _find_side_group(tables, table_row, CREDIT, reservation[ROWS] >> SHIFT_32) == work.sides[row, 1]
    )


@entry((TABLES_TYPE, WORK_TYPE, WORDS_TYPE))
def preload_step_originals(tables: LedgerTables, work: WorkArrays, steps: Words) -> bool:
    """Preload the originals of staged steps, if all are open reservations with the plan that their step expects.

    The final step of a reversal needs its original only for velocity limits. The group must not have been resharded.
    """
    for index in range(len(steps)):
        first_row, coordinator = read_first_record(steps, index), read_coordinator(steps, index)
        for row in range(first_row, first_row + read_record_count(steps, index)):
            kind = extract_kind(work.batch[row, LAST_WORD])
            is_prepared_reversal = kind == KIND_REVERSE and work.id_row[row] >= 0
            if kind <= KIND_RESERVE or (is_prepared_reversal and tables.counters[VELOCITY_ROW_COUNT] == ZERO):
                continue
            table_row = _preload_reservation(tables, work, row)
            if table_row < 0 or not _has_plan(tables, work, row, table_row, coordinator):
                return False
            target = work.original_row[row]
            work.preloaded_state[target], work.preloaded_coordinator[target] = _HELD, coordinator
            work.preloaded_sides[target, 0], work.preloaded_sides[target, 1] = work.sides[row, 0], work.sides[row, 1]
    return True
