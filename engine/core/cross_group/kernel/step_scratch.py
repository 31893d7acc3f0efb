"""Validates the legs of a cross-group transaction in order, by executing them tentatively and then rolling back."""

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT
from engine.core.cross_group.kernel.locks import check_locks
from engine.core.cross_group.kernel.open_transactions import (
    TENTATIVE_BIT,
    is_reservation_in_use,
    read_coordinator,
    read_first_record,
    read_record_count,
    read_step_attempt,
    read_step_kind,
)
from engine.core.cross_group.kernel.prepare import can_use_return
from engine.core.cross_group.kernel.resolved_legs import (
    can_be_planned_again,
    check_resolved_leg,
    is_resolved,
)
from engine.core.cross_group.kernel.step_effects import is_share_transfer, pack_reservation_groups
from engine.core.cross_group.kernel.step_rows import find_stored_by_id
from engine.core.cross_group.kernel.variable_legs import (
    cap_wanted_amount,
    check_bounded_leg,
    check_decided_leg,
    check_exact_leg,
    is_exact_leg,
    is_remainder,
    is_variable,
)
from engine.core.formats.records import AMOUNT, CREDITS_RESERVED, DEBITS_RESERVED, LAST_WORD
from engine.core.kernel.accounts import ACCEPTED, increase_counter, post_amount, refund_velocity_usage
from engine.core.kernel.accounts import add_velocity_usage as count_payment
from engine.core.kernel.arrays import (
    FAR_TIME_RULES,
    GROUP,
    IN_DOUBT_RULES,
    INCONSISTENT,
    PEAK_NEED_RULES,
    RECORD_TIME,
    RULES_VERSION,
    UNDO_COUNT,
    VARIABLE_LEG_RULES,
    WITHDRAWAL_RULES,
    LedgerTables,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.chain import add_reversed, save_commit_origin, save_reversal_origin
from engine.core.kernel.chain_totals import clear_chain_totals, set_chain_totals
from engine.core.kernel.check_transfer import check_transfer, check_without_amount, find_original
from engine.core.kernel.constants import (
    OUTCOME_AMOUNT_EXCEEDS_RESERVATION,
    OUTCOME_CHAIN_ABORTED,
    OUTCOME_CREDIT_MONTH_MAX_EXCEEDED,
    OUTCOME_DEBIT_ACCOUNT_OVERFLOW,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
    STEP_ABORT,
    STEP_DECIDE,
    STEP_RESERVE,
)
from engine.core.kernel.reservations import (
    COMMITTED,
    RELEASED,
    RESERVED_AT,
    commit_reservation,
    compute_covered_amount,
    compute_returned_amount,
    is_reservation_empty,
    mark_ended,
    open_reservation,
    release_reservation,
    settle_reservation,
    unlist_reservation,
)
from engine.core.kernel.scheme_options import is_forced_commit, keeps_rest
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    add_to_id_table,
    extract_kind,
    is_payment,
    remove_from_id_table,
)
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO, is_less, subtract
from engine.core.kernel.undo import (
    log_reservation_ended,
    log_reservation_opened,
    roll_back,
    save_accounts,
    save_remaining_amount,
)
from engine.core.split.kernel.marks import UNDERFUNDED_BIT


@outlined
def check_legs(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, is_coordinator: bool
) -> tuple[U64, I64]:
    """Validate the transfers (legs) of a new cross-group transaction in order, each against the effects of the earlier
    ones.

    Returns the refusal reason or `ACCEPTED`, and the refused leg's number. Each accepted record's amount is replaced
    with the amount that it will move.

    An ABORT step carries no bounds, so from its first bounded leg on only the checks without an amount are made.
    """
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    coordinator, can_be_original = (
        read_coordinator(steps.steps, step_index),
        work.counts[RULES_VERSION] >= IN_DOUBT_RULES,
    )
    work.counts[UNDO_COUNT] = unpaid_low = unpaid_high = ZERO
    refusal, failed_leg, listed_end, step = ACCEPTED, np.int64(0), first_record, read_step_kind(steps.steps, step_index)
    is_exact = lacks_amounts = False
    for leg in range(leg_count):
        record_index = first_record + leg
        failed_leg = np.int64(leg)
        if leg > 0 and find_stored_by_id(work, record_index) >= 0:
            refusal = OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN
            break
        last_word = work.batch[record_index, LAST_WORD]
        is_exact = is_variable(last_word) and is_exact_leg(tables, work, record_index, is_exact)
        is_bounded = is_variable(last_word) and not is_exact and (step == STEP_ABORT or not is_coordinator)
        lacks_amounts |= is_bounded and step == STEP_ABORT
        if lacks_amounts:
            refusal = (
                check_without_amount(tables, work, record_index) if extract_kind(last_word) <= RESERVE else ACCEPTED
            )
            if refusal != ACCEPTED:
                break
            continue
        set_chain_totals(tables, work, first_record, first_record, record_index)
        if is_variable(last_word):
            if not is_remainder(last_word):
                unpaid_low, unpaid_high = work.requested[record_index, 0], work.requested[record_index, 1]
            low, high = cap_wanted_amount(work, record_index, unpaid_low, unpaid_high)
            refusal, target = (
                _check_variable_leg(tables, work, steps, record_index, step, is_bounded, low, high),
                np.int64(-1),
            )
            if not is_bounded:
                unpaid_low, unpaid_high = subtract(
                    unpaid_low, unpaid_high, work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
                )
        elif is_resolved(steps, record_index):
            refusal, target = check_resolved_leg(tables, work, steps, record_index)
            is_outdated = refusal == OUTCOME_CHAIN_ABORTED and not is_coordinator
            if is_outdated and can_be_planned_again(tables, work, steps, first_record, leg_count):
                refusal |= IN_DOUBT_BIT
        else:
            refusal, target = _check_fixed_leg(tables, work, steps, record_index, is_coordinator)
        clear_chain_totals(work)
        if step != STEP_ABORT:
            low, high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
            refusal = check_locks(tables, work, record_index, refusal, low, high)
        if refusal != ACCEPTED:
            break
        _execute_tentatively(tables, work, steps, record_index, target, coordinator, can_be_original, is_bounded)
        if can_be_original:
            add_to_id_table(work, work.hashes[record_index], record_index)
            listed_end = record_index + 1
    while listed_end > first_record:
        listed_end -= 1
        remove_from_id_table(work, work.hashes[listed_end], listed_end)
    roll_back(tables, work)
    if _doubts_plan(work.counts[RULES_VERSION], step, read_step_attempt(steps.steps, step_index), refusal):
        refusal = OUTCOME_CHAIN_ABORTED | IN_DOUBT_BIT
    return refusal, failed_leg if refusal != ACCEPTED else np.int64(0)


@helper
def _check_fixed_leg(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, record_index: I64, is_coordinator: bool
) -> tuple[U64, I64]:
    """Validate a leg that is neither variable nor resolved, and return the refusal and target of `check_transfer`."""
    refusal, low, high, target = check_transfer(tables, work, record_index, is_coordinator)
    if refusal != ACCEPTED and is_share_transfer(work, record_index):
        refusal = refusal & ~IN_DOUBT_BIT | UNDERFUNDED_BIT  # A move leg never refuses the caller's chain.
    if refusal == ACCEPTED and work.counts[RULES_VERSION] >= PEAK_NEED_RULES:
        refusal = _check_expected_return(tables, work, steps, record_index, target, low, high, is_coordinator)
    if refusal == ACCEPTED and extract_kind(work.batch[record_index, LAST_WORD]) != RELEASE:
        work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = low, high
    return refusal, target


@helper
def _doubts_plan(rules: U64, step: U64, attempt: U64, refusal: U64) -> bool:
    """Return whether a chain's refusal must not be stored, because its plan is or may be out of date."""
    if rules < WITHDRAWAL_RULES:
        return False
    if step == STEP_RESERVE and rules >= FAR_TIME_RULES:
        attempt &= TENTATIVE_BIT
    if refusal == OUTCOME_CHAIN_ABORTED:  # A driver of an earlier release names no attempt, and cannot withdraw one.
        return bool(step != STEP_DECIDE or attempt != ZERO)
    depends_on_amounts = OUTCOME_DEBIT_ACCOUNT_OVERFLOW <= refusal <= OUTCOME_CREDIT_MONTH_MAX_EXCEEDED
    return bool(depends_on_amounts and step == STEP_RESERVE and attempt != ZERO)


@outlined
def _check_variable_leg(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    step: U64,
    is_bounded: bool,
    wanted_low: U64,
    wanted_high: U64,
) -> U64:
    """Validate a variable leg, and write its amount or its bound to its row."""
    bound_reason = steps.returned[record_index, 0]
    steps.returned[record_index, 0] = steps.returned[record_index, 1] = ZERO
    if step == STEP_DECIDE:
        refusal, low, high = check_decided_leg(tables, work, record_index, bound_reason, wanted_low, wanted_high)
    elif is_bounded:
        refusal, low, high = check_bounded_leg(tables, work, steps, record_index, wanted_low, wanted_high)
    else:
        refusal, low, high = check_exact_leg(tables, work, record_index, wanted_low, wanted_high)
    work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = low, high
    return refusal


@outlined
def _check_expected_return(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    target: I64,
    low: U64,
    high: U64,
    is_coordinator: bool,
) -> U64:
    """Check how much a commit or release frees from its reservation, because later transfers of the transaction may
    spend it.

    `target` is the reservation's table index. A participant records the amount, but reports the transfer as in doubt
    while another open transaction uses the reservation. The coordinator aborts the transaction if less remains than the
    participant expected, which happens if part of the reservation was committed in the meantime. A
    participant expects nothing if no later leg can use the amount.
    """
    expected_low, expected_high = steps.returned[record_index, 0], steps.returned[record_index, 1]
    steps.returned[record_index, 0] = steps.returned[record_index, 1] = ZERO
    kind, returned_low, returned_high = extract_kind(work.batch[record_index, LAST_WORD]), ZERO, ZERO
    if (kind == COMMIT or kind == RELEASE) and target >= 0:
        if kind == RELEASE:
            low = high = ZERO
        last_word = work.batch[record_index, LAST_WORD]
        returned_low, returned_high = compute_returned_amount(tables, target, low, high, last_word)
    if is_coordinator:
        return OUTCOME_CHAIN_ABORTED if is_less(returned_low, returned_high, expected_low, expected_high) else ACCEPTED
    if returned_low | returned_high == ZERO:
        return ACCEPTED
    if work.counts[RULES_VERSION] >= VARIABLE_LEG_RULES and not can_use_return(
        tables, work, steps, record_index, record_index
    ):
        return ACCEPTED
    if is_reservation_in_use(tables, work, record_index):
        return OUTCOME_AMOUNT_EXCEEDS_RESERVATION | IN_DOUBT_BIT
    steps.returned[record_index, 0], steps.returned[record_index, 1] = returned_low, returned_high
    return ACCEPTED


@helper
def _execute_tentatively(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    target: I64,
    coordinator: U64,
    can_be_original: bool,
    is_bounded: bool,
) -> None:
    """Execute one transfer of a transaction with undo logging, so that later transfers are validated against its
    effects.

    If `can_be_original` is set, later transfers can also commit or release the reservation that this transfer opens.
    A bounded POST only reserves its amount, because it may bring less.
    """
    kind, debit, credit = (
        extract_kind(work.batch[record_index, LAST_WORD]),
        work.debit_rows[record_index],
        work.credit_rows[record_index],
    )
    low, high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    if debit >= 0:
        save_accounts(tables, work, debit, credit)
        if is_payment(work.batch[record_index, LAST_WORD]):
            count_payment(tables, debit, credit, low, high, False)
    save_commit_origin(tables, work, record_index)
    if debit >= 0 and is_forced_commit(work.batch[record_index, LAST_WORD]):
        post_amount(tables, debit, credit, low, high)
    if kind == POST and debit >= 0 and not is_bounded:
        post_amount(tables, debit, credit, low, high)
    elif kind == RESERVE and can_be_original:
        if debit >= 0 or coordinator == tables.counters[GROUP]:
            groups = pack_reservation_groups(tables, work, record_index, record_index, coordinator)
            reservation_row = open_reservation(
                tables, work.batch, record_index, debit, credit, ZERO, work.counts[RECORD_TIME], groups
            )
            tables.reservations[reservation_row, RESERVED_AT] = work.counts[RECORD_TIME]
            log_reservation_opened(work, reservation_row)
    elif kind <= RESERVE and debit >= 0:
        increase_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        increase_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    elif kind == REVERSE:
        stored_index = find_original(tables, work, record_index)
        if debit >= 0:
            post_amount(tables, credit, debit, low, high)
            refund_velocity_usage(
                tables,
                debit,
                credit,
                save_reversal_origin(tables, work, record_index, record_index, stored_index),
                low,
                high,
            )
        if stored_index >= 0:
            add_reversed(work, stored_index, low, high, True)
    elif target >= 0:
        _settle_tentatively(tables, work, steps, record_index, target)


@outlined
def _settle_tentatively(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, record_index: I64, target: I64
) -> None:
    """Commit or release the reservation at table index `target` as its coordinator would, with undo logging for
    rollback.
    """
    original, last_word, end_code = (
        find_original(tables, work, record_index),
        work.batch[record_index, LAST_WORD],
        RELEASED,
    )
    if original < 0:
        work.counts[INCONSISTENT] = ONE
        return
    low, high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    save_remaining_amount(tables, work, target)
    if is_resolved(steps, record_index):
        # Only the planned amounts are certain to be freed, although this group may have more left.
        low, high = compute_covered_amount(low, high, last_word)
        settle_reservation(tables, target, low, high, steps.returned[record_index, 0], steps.returned[record_index, 1])
        if keeps_rest(last_word) and not is_reservation_empty(tables, target):
            return
        unlist_reservation(tables, target)
        end_code = COMMITTED if extract_kind(last_word) == COMMIT else RELEASED
    elif extract_kind(last_word) == COMMIT and low & high != ALL_ONES:
        end_code = COMMITTED
        if not commit_reservation(tables, target, low, high, last_word):
            return
    else:
        release_reservation(tables, target)
    mark_ended(work, original, end_code)
    log_reservation_ended(tables, work, target, original)
