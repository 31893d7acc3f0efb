"""Rolls the ledger state forward over journal rows that include two-phase commit steps.

The prepares and decisions are repeated without validation.
"""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.compiler.jit import entry, helper, outlined
from engine.core.cross_group.kernel.open_transactions import (
    ACCOUNTS,
    PREPARED_AMOUNT,
    STEP_TIME,
    choose_timeout_start,
    close_transaction,
    find_transaction,
    has_same_digest,
    pack_account_rows,
    read_coordinator,
    read_first_record,
    read_leg_count,
    read_prepare_version,
    read_record_count,
    read_step_kind,
)
from engine.core.cross_group.kernel.prepare import adjust_prepared_leg, adjust_prepared_needs, refund_unused_amount
from engine.core.cross_group.kernel.resolved_legs import set_original_locks
from engine.core.cross_group.kernel.step_effects import (
    create_leg_transit,
    execute_leg,
    find_leg_accounts,
    is_transit_missing,
    prepare_transaction,
    settle_prepared_usage,
)
from engine.core.formats.records import AMOUNT, ID, LAST_WORD, OPEN, STEP_SHIFT, TIMESTAMP
from engine.core.kernel.adjustments import end_prepared_adjustment
from engine.core.kernel.arrays import (
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    NOW,
    RECORD_TIME,
    RULES_VERSION,
    STEPS_TYPE,
    TABLES_TYPE,
    U64_TYPE,
    WORK_TYPE,
    LedgerTables,
    StepArrays,
    U64Array,
    WorkArrays,
)
from engine.core.kernel.constants import (
    KIND_ADJUST,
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
from engine.core.kernel.replay import replay_local_row
from engine.core.kernel.reservations import apply_remote_settlement
from engine.core.kernel.scheme_options import extract_funding_kind
from engine.core.kernel.stored_records import extract_kind, extract_outcome
from engine.core.kernel.tables import find_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO

_EXPIRED: Final = np.uint64(ReservationEnd.EXPIRED)


@outlined
def _replay_step(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, first_record: I64, leg_count: I64
) -> bool:
    """Replay one two-phase commit step from the journal, and return False if it contradicts the ledger state."""
    step, outcome = read_step_kind(steps.steps, step_index), extract_outcome(work.batch[first_record, LAST_WORD])
    if step == STEP_ABORT:
        return True
    if step == STEP_EXPIRE:
        return _replay_expiry(tables, work, steps, first_record)
    for record_index in range(first_record, first_record + leg_count):
        find_leg_accounts(tables, work, record_index, False)
        if (step == STEP_RESERVE or step == STEP_DECIDE) and is_transit_missing(tables, work, record_index):
            create_leg_transit(tables, work, record_index, first_record)
    if step == STEP_RESERVE:
        if outcome == OUTCOME_SECURED:
            prepare_transaction(tables, work, steps, step_index, first_record, first_record, leg_count)
        return True
    if step == STEP_DECIDE:
        return outcome != OUTCOME_POSTED or _replay_legs(
            tables, work, steps, step_index, first_record, leg_count, work.batch[first_record, TIMESTAMP]
        )
    return _replay_decision(tables, work, steps, step_index, first_record, leg_count)


@outlined
def _replay_legs(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    step_index: I64,
    first_record: I64,
    leg_count: I64,
    since_ns: U64,
) -> bool:
    for record_index in range(first_record, first_record + leg_count):
        if work.debit_rows[record_index] == -1 or work.credit_rows[record_index] == -1:
            return False
        execute_leg(
            tables, work, steps, record_index, record_index, read_coordinator(steps.steps, step_index), since_ns
        )
    return True


@helper
def _replay_decision(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, first_record: I64, leg_count: I64
) -> bool:
    """Replay a coordinator's decision (COMMIT, HOLD or RELEASE), and return False if it matches no prepared
    transaction.
    """
    transaction_row, step = (
        find_transaction(tables, steps.steps[step_index, 0], steps.steps[step_index, 1]),
        read_step_kind(steps.steps, step_index),
    )
    is_decision = step == STEP_COMMIT or step == STEP_HOLD or step == STEP_RELEASE
    if not is_decision or transaction_row < 0 or not has_same_digest(tables, transaction_row, steps.steps, step_index):
        return False
    if read_leg_count(steps.steps, step_index) == 1:
        low, high = (
            tables.transactions[transaction_row, PREPARED_AMOUNT],
            tables.transactions[transaction_row, PREPARED_AMOUNT + 1],
        )
        debit, credit = work.debit_rows[first_record], work.credit_rows[first_record]
        if pack_account_rows(debit, credit) != tables.transactions[transaction_row, ACCOUNTS]:
            return False
        adjust_prepared_leg(
            tables, extract_funding_kind(work.batch[first_record, LAST_WORD]), debit, credit, low, high, False
        )
        refund_unused_amount(tables, work, first_record, debit, credit, low, high)
        if extract_kind(work.batch[first_record, LAST_WORD]) == KIND_ADJUST:
            end_prepared_adjustment(tables, work.batch, first_record, transaction_row)
    else:
        adjust_prepared_needs(
            tables,
            work,
            steps,
            first_record,
            first_record,
            leg_count,
            read_coordinator(steps.steps, step_index),
            False,
            read_prepare_version(tables, transaction_row),
        )
        set_original_locks(tables, work, steps, first_record, first_record, leg_count, False)
    settle_prepared_usage(
        tables,
        work,
        steps,
        first_record,
        first_record,
        leg_count,
        transaction_row,
        read_leg_count(steps.steps, step_index) == 1,
    )
    decided_ns, row_ns = steps.steps[step_index, STEP_TIME], work.batch[first_record, TIMESTAMP]
    since_ns = choose_timeout_start(tables, transaction_row, decided_ns, row_ns, work.counts[RULES_VERSION])
    close_transaction(tables, transaction_row)
    return step == STEP_RELEASE or _replay_legs(tables, work, steps, step_index, first_record, leg_count, since_ns)


@outlined
def _replay_expiry(tables: LedgerTables, work: WorkArrays, steps: StepArrays, row_index: I64) -> bool:
    reservation_row = find_reservation(tables, work.batch[row_index, ID], work.batch[row_index, ID + 1])
    if reservation_row < 0 or tables.reservations[reservation_row, OPEN] != ONE:
        return False
    apply_remote_settlement(
        tables,
        reservation_row,
        ZERO,
        ZERO,
        work.batch[row_index, AMOUNT],
        work.batch[row_index, AMOUNT + 1],
        _EXPIRED,
        False,
    )
    return True


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE, U64_TYPE, U64_TYPE))
def replay_step_rows(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, record_times: U64Array, versions: U64Array
) -> I64:
    """Replay journal rows, and return how many succeeded. A lower count than their number means damaged data.

    Each local row has a step of kind NONE. `record_times` and `versions` describe the log record of each row.
    """
    work.counts[FIRST_POSITION] = tables.counters[NEXT_POSITION]
    for step_index in range(np.int64(len(steps.steps))):
        first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
        step, record_ns = read_step_kind(steps.steps, step_index), record_times[first_record]
        if step == ZERO:
            origin_ns = work.origins[first_record]
            if leg_count != 1 or not replay_local_row(tables, work.batch, first_record, origin_ns, record_ns):
                return first_record
            continue
        for row_index in range(first_record, first_record + leg_count):
            timestamp_ns = work.batch[row_index, TIMESTAMP]
            if timestamp_ns <= tables.counters[LAST_TIMESTAMP] or timestamp_ns < record_ns:
                return first_record
            if work.batch[row_index, LAST_WORD] >> STEP_SHIFT != step:
                return first_record
            tables.counters[LAST_TIMESTAMP] = timestamp_ns
            tables.counters[NEXT_POSITION] += ONE
        tables.counters[NOW] = work.counts[RECORD_TIME] = record_ns
        work.counts[RULES_VERSION] = versions[first_record]
        # The kernel computes a row's timestamp from its index, as if all rows came from one log record.
        work.counts[FIRST_TIMESTAMP] = work.batch[first_record, TIMESTAMP] - np.uint64(first_record)
        if not _replay_step(tables, work, steps, step_index, first_record, leg_count):
            return first_record
    return np.int64(len(work.batch))
