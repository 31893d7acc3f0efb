"""Validates the legs of a cross-group transaction in order, by executing them tentatively and then rolling back."""

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import ACCEPTED, CREDITS_RESERVED, DEBITS_RESERVED, move, raise_counter, uncount
from engine.core.kernel.accounts import count as count_payment
from engine.core.kernel.arrays import (
    GROUP,
    INCONSISTENT,
    RECORD_TIME,
    RULES,
    RULES_2,
    RULES_3,
    UNDO_COUNT,
    Steps,
    Tables,
    Work,
)
from engine.core.kernel.chain import add_reversed, note_committed, note_origin
from engine.core.kernel.check_transfer import find_followed, judge
from engine.core.kernel.constants import (
    FLAG_KEEP_REST,
    OUTCOME_AMOUNT_EXCEEDS_RESERVATION,
    OUTCOME_CHAIN_ABORTED,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
)
from engine.core.kernel.in_doubt import IN_DOUBT
from engine.core.kernel.open_transactions import decider_of, first_row_of, is_followed, row_count_of
from engine.core.kernel.reservations import (
    COMMITTED,
    RELEASED,
    RESERVED_AT,
    commit,
    mark_ended,
    open_reservation,
    release,
    rest_after,
)
from engine.core.kernel.step_effects import groups_of
from engine.core.kernel.step_rows import stored_of_id
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    flags_of,
    is_payment,
    kind_of,
    list_in_batch,
    unlist_in_batch,
)
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO, less
from engine.core.kernel.undo import note_accounts, note_listed, note_remaining, note_unlisted, roll_back
from engine.core.records import AMOUNT, LAST


@outlined
def judge_on_scratch(tables: Tables, work: Work, steps: Steps, number: I64, decides: bool) -> tuple[U64, I64]:
    """Validate the legs of a new transaction, and return (the refusal or `ACCEPTED`, the refused leg's number).

    Each accepted record's amount is replaced with the amount that it will move.
    """
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    coordinator, can_be_original = decider_of(steps.steps, number), work.counts[RULES] >= RULES_2
    uses_peak_need = work.counts[RULES] >= RULES_3
    work.counts[UNDO_COUNT] = ZERO
    refusal, failed_leg, listed_end = ACCEPTED, np.int64(0), first_record
    for leg in range(leg_count):
        record_index = first_record + leg
        failed_leg = np.int64(leg)
        if leg > 0 and stored_of_id(work, record_index) >= 0:
            refusal = OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN
            break
        refusal, low, high, target = judge(tables, work, record_index, decides)
        if refusal == ACCEPTED and uses_peak_need:
            refusal = _count_on(tables, work, steps, record_index, target, low, high, decides)
        if refusal != ACCEPTED:
            break
        if kind_of(work.batch[record_index, LAST]) != RELEASE:
            work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = low, high
        _try(tables, work, record_index, target, coordinator, can_be_original)
        if can_be_original:
            list_in_batch(work, work.hashes[record_index], record_index)
            listed_end = record_index + 1
    while listed_end > first_record:
        listed_end -= 1
        unlist_in_batch(work, work.hashes[listed_end], listed_end)
    roll_back(tables, work)
    return refusal, failed_leg if refusal != ACCEPTED else np.int64(0)


@outlined
def _count_on(tables: Tables, work: Work, steps: Steps, i: I64, target: I64, low: U64, high: U64, decides: bool) -> U64:
    """Check the amount that a leg returns from the reservation in row `target`, because later legs may spend it.

    A participant records the amount, but reports the leg as in doubt while another open transaction uses the
    reservation. The coordinator aborts the transaction if less remains than the participant expected, which happens if
    part of the reservation was committed in the meantime.
    """
    expected_low, expected_high = steps.given_back[i, 0], steps.given_back[i, 1]
    steps.given_back[i, 0] = steps.given_back[i, 1] = ZERO
    kind, returned_low, returned_high = kind_of(work.batch[i, LAST]), ZERO, ZERO
    if (kind == COMMIT or kind == RELEASE) and target >= 0:
        if kind == RELEASE:
            low = high = ZERO
        keeps_remaining = kind == COMMIT and flags_of(work.batch[i, LAST]) & FLAG_KEEP_REST != ZERO
        returned_low, returned_high = rest_after(tables, target, low, high, keeps_remaining)
    if decides:
        return OUTCOME_CHAIN_ABORTED if less(returned_low, returned_high, expected_low, expected_high) else ACCEPTED
    if returned_low | returned_high == ZERO:
        return ACCEPTED
    if is_followed(tables, work, i):
        return OUTCOME_AMOUNT_EXCEEDS_RESERVATION | IN_DOUBT
    steps.given_back[i, 0], steps.given_back[i, 1] = returned_low, returned_high
    return ACCEPTED


@helper
def _try(tables: Tables, work: Work, i: I64, target: I64, decider: U64, can_follow: bool) -> None:
    """Execute a leg with undo logging, so that later legs are validated against its effects.

    If `can_be_original` is set, later legs can also commit or release the reservation that this leg opens.
    """
    kind, debit, credit = kind_of(work.batch[i, LAST]), work.debit_rows[i], work.credit_rows[i]
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    if debit >= 0:
        note_accounts(tables, work, debit, credit)
        if is_payment(work.batch[i, LAST]):
            count_payment(tables, debit, credit, low, high, False)
    note_committed(tables, work, i)
    if kind == POST and debit >= 0:
        move(tables, debit, credit, low, high)
    elif kind == RESERVE and can_follow:
        if debit >= 0 or decider == tables.counters[GROUP]:
            groups = groups_of(tables, work, i, i, decider)
            reservation_row = open_reservation(
                tables, work.batch, i, debit, credit, ZERO, work.counts[RECORD_TIME], groups
            )
            tables.reservations[reservation_row, RESERVED_AT] = work.counts[RECORD_TIME]
            note_listed(work, reservation_row)
    elif kind == RESERVE and debit >= 0:
        raise_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        raise_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    elif kind == REVERSE:
        stored_index = find_followed(tables, work, i)
        if debit >= 0:
            move(tables, credit, debit, low, high)
            uncount(tables, debit, credit, note_origin(tables, work, i, i, stored_index), low, high)
        if stored_index >= 0:
            add_reversed(work, stored_index, low, high, True)
    elif target >= 0:
        _try_ending(tables, work, i, target)


@outlined
def _try_ending(tables: Tables, work: Work, i: I64, target: I64) -> None:
    """Tentatively commit or release the reservation in row `target`, as its coordinator would."""
    original, last_word, end_code = find_followed(tables, work, i), work.batch[i, LAST], RELEASED
    if original < 0:
        work.counts[INCONSISTENT] = ONE
        return
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    note_remaining(tables, work, target)
    if kind_of(last_word) == COMMIT and low & high != FULL:
        end_code = COMMITTED
        if not commit(tables, target, low, high, flags_of(last_word) & FLAG_KEEP_REST != ZERO):
            return
    else:
        release(tables, target)
    mark_ended(work, original, end_code)
    note_unlisted(tables, work, target, original)
