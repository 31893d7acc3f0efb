"""Rolls the ledger state forward over a STEPS journal block, repeating its prepares and decisions without
validation.
"""

from typing import Final

import numpy as np

from engine.core.batch_io import Ended
from engine.core.jit import entry, helper, outlined
from engine.core.kernel.arrays import (
    FIRST_POSITION,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    RULES,
    RULES_3,
    STEPS_TYPE,
    TABLES_TYPE,
    WORK_TYPE,
    Steps,
    Tables,
    Work,
)
from engine.core.kernel.constants import (
    OUTCOME_POSTED,
    OUTCOME_SECURED,
    STEP_ABORT,
    STEP_COMMIT,
    STEP_DECIDE,
    STEP_EXPIRE,
    STEP_HOLD,
    STEP_RELEASE,
    STEP_RESERVE,
)
from engine.core.kernel.open_transactions import (
    ACCOUNTS,
    SECURED,
    body_kept,
    close_chain,
    decider_of,
    find_chain,
    first_row_of,
    is_by_need,
    is_of_digest,
    legs_of,
    note_holds,
    open_chain,
    pack_rows,
    row_count_of,
    step_of,
)
from engine.core.kernel.prepare import count_freed, secure_needs, secure_one
from engine.core.kernel.reservations import OPEN, obey
from engine.core.kernel.step_effects import (
    count_decided,
    count_secured,
    lacks_transit,
    make_transits,
    place_leg,
    run_leg,
)
from engine.core.kernel.stored_records import kind_of, outcome_of
from engine.core.kernel.tables import find_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO
from engine.core.records import AMOUNT, ID, LAST, STEP_SHIFT, TIMESTAMP

_EXPIRED: Final = np.uint64(Ended.EXPIRED)


@outlined
def _redo_step(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64) -> bool:
    """Replay one stored step, and return False if it contradicts the ledger state."""
    step, outcome = step_of(steps.steps, number), outcome_of(work.batch[first, LAST])
    if step == STEP_ABORT:
        return True
    if step == STEP_EXPIRE:
        return _redo_expiry(tables, work, steps, first)
    for record_index in range(first, first + count):
        place_leg(tables, work, record_index, False)
        if (step == STEP_RESERVE or step == STEP_DECIDE) and lacks_transit(tables, work, record_index):
            make_transits(tables, work, record_index, first)
    if step == STEP_RESERVE:
        if outcome == OUTCOME_SECURED:
            _redo_secure(tables, work, steps, number, first, count)
        return True
    if step == STEP_DECIDE:
        return outcome != OUTCOME_POSTED or _redo_run(
            tables, work, steps, number, first, count, work.batch[first, TIMESTAMP]
        )
    return _redo_end(tables, work, steps, number, first, count)


@helper
def _redo_secure(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64) -> None:
    """Replay an accepted RESERVE step: reserve its funds, and open its transaction."""
    low, high, packed_accounts, field_hash = work.batch[first, AMOUNT], work.batch[first, AMOUNT + 1], ZERO, ZERO
    if count == 1:
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        secure_one(tables, kind_of(work.batch[first, LAST]), debit, credit, low, high, True)
        packed_accounts, field_hash = pack_rows(debit, credit), body_kept(tables, work, first)
    else:
        low = high = ZERO
        uses_peak_need = work.counts[RULES] >= RULES_3
        secure_needs(tables, work, steps, first, first, count, decider_of(steps.steps, number), True, uses_peak_need)
    count_secured(tables, work, first, first, count)
    position, rules = work.counts[FIRST_POSITION] + np.uint64(first), work.counts[RULES]
    transaction_row = open_chain(
        tables,
        steps.steps,
        number,
        low,
        high,
        packed_accounts,
        field_hash,
        work.batch[first, TIMESTAMP],
        position,
        rules,
    )
    if field_hash == ZERO and rules >= RULES_3:
        note_holds(tables, work, transaction_row, first, first, count)


@outlined
def _redo_run(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64, since_ns: U64) -> bool:
    for record_index in range(first, first + count):
        if work.debit_rows[record_index] == -1 or work.credit_rows[record_index] == -1:
            return False
        run_leg(tables, work, steps, record_index, record_index, decider_of(steps.steps, number), since_ns)
    return True


@helper
def _redo_end(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64) -> bool:
    """Replay a COMMIT, HOLD or RELEASE step, and return False if it does not match an open transaction."""
    transaction_row, step = (
        find_chain(tables, steps.steps[number, 0], steps.steps[number, 1]),
        step_of(steps.steps, number),
    )
    is_decision = step == STEP_COMMIT or step == STEP_HOLD or step == STEP_RELEASE
    if not is_decision or transaction_row < 0 or not is_of_digest(tables, transaction_row, steps.steps, number):
        return False
    if legs_of(steps.steps, number) == 1:
        low, high = tables.chains[transaction_row, SECURED], tables.chains[transaction_row, SECURED + 1]
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        if pack_rows(debit, credit) != tables.chains[transaction_row, ACCOUNTS]:
            return False
        secure_one(tables, kind_of(work.batch[first, LAST]), debit, credit, low, high, False)
        count_freed(tables, work, first, debit, credit, low, high)
    else:
        uses_peak_need = is_by_need(tables, transaction_row)
        secure_needs(tables, work, steps, first, first, count, decider_of(steps.steps, number), False, uses_peak_need)
    count_decided(tables, work, first, first, count, transaction_row, legs_of(steps.steps, number) == 1)
    close_chain(tables, transaction_row)
    return step == STEP_RELEASE or _redo_run(tables, work, steps, number, first, count, steps.steps[number, 4])


@outlined
def _redo_expiry(tables: Tables, work: Work, steps: Steps, at: I64) -> bool:
    reservation_row = find_reservation(tables, work.batch[at, ID], work.batch[at, ID + 1])
    if reservation_row < 0 or tables.reservations[reservation_row, OPEN] != ONE:
        return False
    obey(tables, reservation_row, ZERO, ZERO, work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1], _EXPIRED, False)
    return True


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def replay_step_rows(tables: Tables, work: Work, steps: Steps) -> I64:
    """Replay the steps of a journal block, and return how many succeeded.

    A lower count means that the data is damaged.
    """
    for step_index in range(np.int64(len(steps.steps))):
        first_record, leg_count = first_row_of(steps.steps, step_index), row_count_of(steps.steps, step_index)
        for row_index in range(first_record, first_record + leg_count):
            if work.batch[row_index, TIMESTAMP] <= tables.counters[LAST_TIMESTAMP]:
                return np.int64(step_index)
            if work.batch[row_index, LAST] >> STEP_SHIFT != step_of(steps.steps, step_index):
                return np.int64(step_index)
            tables.counters[LAST_TIMESTAMP] = work.batch[row_index, TIMESTAMP]
            tables.counters[NEXT_POSITION] += ONE
        if not _redo_step(tables, work, steps, step_index, first_record, leg_count):
            return np.int64(step_index)
    return np.int64(len(steps.steps))
