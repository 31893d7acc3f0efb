"""Validates the resolved legs of a cross-group transaction, and locks their original transfers.

`engine.core.cross_group.resolved_plan` explains the protocol. A resolved leg's planned amount is in its row of the
batch, and the amount that it returns from its reservation is in `StepArrays.returned`.
"""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.step_rows import find_row_original
from engine.core.formats.records import AMOUNT, FOLLOWED, LAST_WORD
from engine.core.kernel.accounts import ACCEPTED
from engine.core.kernel.arrays import (
    GROUP,
    LEG_REMOTE,
    REPLANNING_RULES,
    RULES_VERSION,
    LedgerTables,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.check_transfer import LOCKED, check_transfer
from engine.core.kernel.constants import (
    OUTCOME_AMOUNT_EXCEEDS_ORIGINAL,
    OUTCOME_AMOUNT_EXCEEDS_RESERVATION,
    OUTCOME_CHAIN_ABORTED,
)
from engine.core.kernel.reservations import compute_returned_amount, mark_ended, set_reservation_lock
from engine.core.kernel.scheme_options import is_forced_commit
from engine.core.kernel.stored_records import REVERSE, extract_kind
from engine.core.kernel.tables import find_reservation
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO, is_less

_UNLOCKED: Final = np.uint8(ReservationEnd.OPEN)


@helper
def is_resolved(steps: StepArrays, record_index: I64) -> bool:
    """Return whether a transfer is a commit, release or reversal whose amounts are part of its transaction's plan."""
    return bool(len(steps.original_coordinators) > 0 and steps.original_coordinators[record_index] != ZERO)


@helper
def read_original_coordinator(steps: StepArrays, record_index: I64, coordinator: U64) -> U64:
    """Return the group that the plan names as the coordinator of a transfer's original.

    That is `coordinator`, the transaction's own coordinator, unless the transfer is resolved.
    """
    return steps.original_coordinators[record_index] - ONE if is_resolved(steps, record_index) else coordinator


@outlined
def check_resolved_leg(tables: LedgerTables, work: WorkArrays, steps: StepArrays, record_index: I64) -> tuple[U64, I64]:
    """Validate a resolved leg, and return the refusal reason or `ACCEPTED`, and the `target` of `check_transfer`.

    The original's coordinator validates the transfer as the caller sent it, and then compares the result with the plan.
    Every other group validates a transfer of the planned amount.
    """
    last_word, low, high = (
        work.batch[record_index, LAST_WORD],
        work.batch[record_index, AMOUNT],
        work.batch[record_index, AMOUNT + 1],
    )
    requested_low, requested_high = work.requested[record_index, 0], work.requested[record_index, 1]
    takes_all, is_reversal = requested_low & requested_high == ALL_ONES, extract_kind(last_word) == REVERSE
    coordinates_original = steps.original_coordinators[record_index] - ONE == tables.counters[GROUP]
    if coordinates_original:
        work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = requested_low, requested_high
    elif takes_all and is_reversal and low | high == ZERO:
        return OUTCOME_AMOUNT_EXCEEDS_ORIGINAL, np.int64(-1)
    else:
        work.requested[record_index, 0], work.requested[record_index, 1] = low, high
    refusal, actual_low, actual_high, target = check_transfer(tables, work, record_index, coordinates_original)
    work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = low, high
    work.requested[record_index, 0], work.requested[record_index, 1] = requested_low, requested_high
    if takes_all and refusal == OUTCOME_AMOUNT_EXCEEDS_RESERVATION:
        return OUTCOME_CHAIN_ABORTED, target
    if refusal != ACCEPTED:
        return refusal, target
    is_outdated = actual_low != low or actual_high != high
    if not is_reversal and target >= 0:
        returned_low, returned_high = steps.returned[record_index, 0], steps.returned[record_index, 1]
        left_low, left_high = compute_returned_amount(tables, target, low, high, last_word)
        # Another group can have more left than the original's coordinator, because a decision may be in transit.
        is_outdated |= is_less(left_low, left_high, returned_low, returned_high)
        is_outdated |= coordinates_original and is_less(returned_low, returned_high, left_low, left_high)
    elif is_forced_commit(last_word) and (coordinates_original or work.debit_rows[record_index] != LEG_REMOTE):
        is_outdated |= steps.returned[record_index, 0] | steps.returned[record_index, 1] != ZERO
    return OUTCOME_CHAIN_ABORTED if is_outdated else ACCEPTED, target


@outlined
def can_be_planned_again(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, first_record: I64, leg_count: I64
) -> bool:
    """Return whether this participant coordinates all originals of a resolved plan, and therefore prepares first."""
    if work.counts[RULES_VERSION] < REPLANNING_RULES:
        return False
    own_number = tables.counters[GROUP] + ONE
    for record_index in range(first_record, first_record + leg_count):
        if is_resolved(steps, record_index) and steps.original_coordinators[record_index] != own_number:
            return False
    return True


@outlined
def set_original_locks(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    first_record: I64,
    first_row: I64,
    leg_count: I64,
    is_locked: bool,
) -> None:
    """Lock or unlock the originals that this participant coordinates, for the resolved legs of one stored step.

    A reservation's lock is part of the ledger state. The lock of a reversed transfer is set here only for the rest of
    the log record, and storage derives it from the open transactions for later records.
    """
    for leg in range(leg_count):
        record_index, row_index = first_record + leg, first_row + leg
        if not is_resolved(steps, record_index):
            continue
        if steps.original_coordinators[record_index] - ONE != tables.counters[GROUP]:
            continue
        if extract_kind(work.batch[row_index, LAST_WORD]) == REVERSE:
            stored_index = find_row_original(tables, work, record_index, row_index)
            if stored_index >= 0:
                mark_ended(work, stored_index, LOCKED if is_locked else _UNLOCKED)
        else:
            reservation_row = find_reservation(
                tables, work.batch[row_index, FOLLOWED], work.batch[row_index, FOLLOWED + 1]
            )
            if reservation_row >= 0:
                set_reservation_lock(tables, reservation_row, is_locked)
