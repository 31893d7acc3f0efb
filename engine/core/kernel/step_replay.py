"""Rolling a book forward over the rows of a STEPS block, compiled: what was secured or decided is done again."""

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
    step, outcome = step_of(steps.steps, number), outcome_of(work.batch[first, LAST])
    if step == STEP_ABORT:
        return True
    if step == STEP_EXPIRE:
        return _redo_expiry(tables, work, steps, first)
    for i in range(first, first + count):
        place_leg(tables, work, i, False)
        if (step == STEP_RESERVE or step == STEP_DECIDE) and lacks_transit(tables, work, i):
            make_transits(tables, work, i, first)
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
    low, high, accounts, body = work.batch[first, AMOUNT], work.batch[first, AMOUNT + 1], ZERO, ZERO
    if count == 1:
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        secure_one(tables, kind_of(work.batch[first, LAST]), debit, credit, low, high, True)
        accounts, body = pack_rows(debit, credit), body_kept(tables, work, first)
    else:
        low = high = ZERO
        by_need = work.counts[RULES] >= RULES_3
        secure_needs(tables, work, steps, first, first, count, decider_of(steps.steps, number), True, by_need)
    count_secured(tables, work, first, first, count)
    position, rules = work.counts[FIRST_POSITION] + np.uint64(first), work.counts[RULES]
    chain = open_chain(
        tables, steps.steps, number, low, high, accounts, body, work.batch[first, TIMESTAMP], position, rules
    )
    if body == ZERO and rules >= RULES_3:
        note_holds(tables, work, chain, first, first, count)


@outlined
def _redo_run(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64, since_ns: U64) -> bool:
    for i in range(first, first + count):
        if work.debit_rows[i] == -1 or work.credit_rows[i] == -1:
            return False
        run_leg(tables, work, steps, i, i, decider_of(steps.steps, number), since_ns)
    return True


@helper
def _redo_end(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64) -> bool:
    chain, step = find_chain(tables, steps.steps[number, 0], steps.steps[number, 1]), step_of(steps.steps, number)
    ends = step == STEP_COMMIT or step == STEP_HOLD or step == STEP_RELEASE
    if not ends or chain < 0 or not is_of_digest(tables, chain, steps.steps, number):
        return False
    if legs_of(steps.steps, number) == 1:
        low, high = tables.chains[chain, SECURED], tables.chains[chain, SECURED + 1]
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        if pack_rows(debit, credit) != tables.chains[chain, ACCOUNTS]:
            return False
        secure_one(tables, kind_of(work.batch[first, LAST]), debit, credit, low, high, False)
        count_freed(tables, work, first, debit, credit, low, high)
    else:
        by_need = is_by_need(tables, chain)
        secure_needs(tables, work, steps, first, first, count, decider_of(steps.steps, number), False, by_need)
    count_decided(tables, work, first, first, count, chain, legs_of(steps.steps, number) == 1)
    close_chain(tables, chain)
    return step == STEP_RELEASE or _redo_run(tables, work, steps, number, first, count, steps.steps[number, 4])


@outlined
def _redo_expiry(tables: Tables, work: Work, steps: Steps, at: I64) -> bool:
    row = find_reservation(tables, work.batch[at, ID], work.batch[at, ID + 1])
    if row < 0 or tables.reservations[row, OPEN] != ONE:
        return False
    obey(tables, row, ZERO, ZERO, work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1], _EXPIRED, False)
    return True


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def replay_step_rows(tables: Tables, work: Work, steps: Steps) -> I64:
    """Roll forward; return how many steps fitted: fewer than all if one does not, which damage alone explains."""
    for number in range(np.int64(len(steps.steps))):
        first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
        for at in range(first, first + count):
            if work.batch[at, TIMESTAMP] <= tables.counters[LAST_TIMESTAMP]:
                return np.int64(number)
            if work.batch[at, LAST] >> STEP_SHIFT != step_of(steps.steps, number):
                return np.int64(number)
            tables.counters[LAST_TIMESTAMP] = work.batch[at, TIMESTAMP]
            tables.counters[NEXT_POSITION] += ONE
        if not _redo_step(tables, work, steps, number, first, count):
            return np.int64(number)
    return np.int64(len(steps.steps))
