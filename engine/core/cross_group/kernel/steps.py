"""The kernel's main loop for STEPS log records, which applies each two-phase commit step to its cross-group
transaction.

`engine.core.cross_group.states` defines the allowed transitions. Any other step is ignored, and its response points at
a stored row of the transaction. As in `engine.core.kernel.apply`, the batch is overwritten with the journal rows.

The response IN_DOUBT with the reason ACCOUNT_IS_SPLIT means that the step was routed by an outdated map of split
accounts (`_has_outdated_route`). It uses that flag because routers of earlier releases retry such a step, and their
callers then get a retryable fault until the map is refreshed. An unclaimed step whose id has a claim gets the same
response, because every router then claims the ids and starts again (`engine.core.cross_group.id_claims`).
"""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.compiler.jit import entry, helper, outlined
from engine.core.compiler.prefetch import prefetch
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT
from engine.core.cross_group.kernel.locks import check_locks, count_leg_locks
from engine.core.cross_group.kernel.open_transactions import (
    ACCOUNTS,
    FIELD_HASH,
    POSITION,
    PREPARED_AMOUNT,
    STEP_TIME,
    TENTATIVE_BIT,
    choose_timeout_start,
    close_transaction,
    find_transaction,
    has_prepared_peak_need,
    has_same_digest,
    has_transaction_id,
    hash_leg_fields,
    read_attempt_time,
    read_coordinator,
    read_first_record,
    read_leg_count,
    read_prepare_version,
    read_record_count,
    read_step_attempt,
    read_step_kind,
    read_step_leg,
    read_step_reason,
)
from engine.core.cross_group.kernel.prepare import (
    adjust_prepared_leg,
    adjust_prepared_needs,
    can_use_return,
    refund_unused_amount,
)
from engine.core.cross_group.kernel.resolved_legs import is_resolved, read_original_coordinator, set_original_locks
from engine.core.cross_group.kernel.step_effects import (
    create_leg_transit,
    execute_leg,
    find_leg_accounts,
    find_local_sides,
    find_remote_sides,
    is_transit_missing,
    prepare_transaction,
    remove_new_transits,
    settle_prepared_usage,
)
from engine.core.cross_group.kernel.step_rows import (
    belongs_to_transaction,
    find_row_original,
    find_stored_by_id,
    flag_amount_difference,
    matches_stored_leg,
    set_all_leg_states,
    set_leg_state,
    store_step_row,
    write_changed_response,
    write_ignored_response,
    write_provisional_response,
)
from engine.core.cross_group.kernel.step_scratch import check_legs
from engine.core.cross_group.kernel.variable_legs import follows_leg, is_exact_leg, is_variable
from engine.core.formats.records import (
    AMOUNT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_WORD,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEDGER,
    OPEN,
    REFERENCE,
    TIMESTAMP,
    Kind,
)
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.accounts import ACCEPTED, BUCKET
from engine.core.kernel.adjustments import (
    end_prepared_adjustment,
    is_being_adjusted,
    is_decided_difference,
)
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    BUCKET_RULES,
    CONTROL_RULES,
    FAR_TIME_RULES,
    GROUP,
    IN_DOUBT_RULES,
    ISOLATION_RULES,
    MARK_RULES,
    MEASURED_STEP_RULES,
    RULES_VERSION,
    STEPS_TYPE,
    TABLES_TYPE,
    VARIABLE_LEG_RULES,
    WITHDRAWAL_RULES,
    WORK_TYPE,
    LedgerTables,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.chain import add_reversed, meets_claim, save_commit_origin, save_reversal_origin
from engine.core.kernel.check_amount import BALANCING, check_bucket_covers, read_requested_amount
from engine.core.kernel.check_transfer import check_transfer, find_original
from engine.core.kernel.constants import (
    KIND_ADJUST,
    OUTCOME_ACCOUNT_IN_ANOTHER_GROUP,
    OUTCOME_ACCOUNT_IS_SPLIT,
    OUTCOME_AMOUNT_ALREADY_COMMITTED,
    OUTCOME_CHAIN_ABORTED,
    OUTCOME_CHAIN_FAILED,
    OUTCOME_CREDITS_BLOCKED,
    OUTCOME_DEBITS_BLOCKED,
    OUTCOME_FOLLOWED_MISSING,
    OUTCOME_POSTED,
    OUTCOME_SECURED,
    OUTCOME_WITHDRAWN,
    STATE_COMMITTED,
    STATE_HELD,
    STATE_NONE,
    STATE_POSTED,
    STATE_REFUSED,
    STATE_RELEASED,
    STATE_RESERVED,
    STATE_TOMBSTONE,
    STEP_ABORT,
    STEP_COMMIT,
    STEP_DECIDE,
    STEP_EXPIRE,
    STEP_HOLD,
    STEP_RELEASE,
    STEP_RESERVE,
)
from engine.core.kernel.preventions import index_prevention
from engine.core.kernel.replanning import is_outdated
from engine.core.kernel.reservations import (
    REMAINING,
    apply_remote_settlement,
    compute_covered_amount,
    is_coordinated_here,
    mark_ended,
)
from engine.core.kernel.scheme_options import extract_funding_kind, is_forced_commit
from engine.core.kernel.stored_records import (
    COMMIT,
    RELEASE,
    RESERVE,
    REVERSE,
    extract_flag_bits,
    extract_kind,
    extract_leg,
    extract_outcome,
    read_stored_last_word,
    read_stored_requested,
    read_stored_state,
)
from engine.core.kernel.tables import (
    find_reservation,
    hash_id_at,
    prefetch_matching_row,
    prefetch_next_entry,
    prefetch_row,
    prefetch_slot,
)
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U8, U64, ZERO, add, is_less, subtract
from engine.core.outcomes import build_precedence_ranks
from engine.core.split.kernel.marks import UNDERFUNDED_BIT

# ---- Checking a coordinator's decision ----


@helper
def is_valid_decision(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, step: U64, transaction_row: I64
) -> bool:
    """Return whether a correct coordinator could have sent this two-phase commit decision (COMMIT, HOLD or RELEASE).

    Each transfer must match its stored version, and its amount must not exceed the prepared or reserved amount.
    """
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    if np.int64(read_leg_count(steps.steps, step_index)) < leg_count:
        return False
    needs_requested_amount = (
        read_leg_count(steps.steps, step_index) > 1 and work.counts[RULES_VERSION] >= IN_DOUBT_RULES
    )
    is_exact = False
    for record_index in range(first_record, first_record + leg_count):
        if not _is_prepared_leg(tables, work, steps, step_index, record_index, transaction_row):
            return False
        kind = extract_kind(work.batch[record_index, LAST_WORD])
        has_variable_amount = is_variable(work.batch[record_index, LAST_WORD])
        is_exact = has_variable_amount and is_exact_leg(
            tables, work, record_index, is_exact and follows_leg(work, record_index, first_record)
        )
        if is_resolved(steps, record_index):
            if not _is_valid_resolved_decision(tables, work, steps, step_index, step, record_index):
                return False
            continue
        if step == STEP_RELEASE:
            continue
        if kind == COMMIT or kind == RELEASE:
            is_nonzero_release = (
                kind == RELEASE and work.batch[record_index, AMOUNT] | work.batch[record_index, AMOUNT + 1] != ZERO
            )
            is_amount_different = (
                work.batch[record_index, AMOUNT] != work.requested[record_index, 0]
                or work.batch[record_index, AMOUNT + 1] != work.requested[record_index, 1]
            )
            if (
                is_nonzero_release
                or (
                    is_amount_different
                    and (needs_requested_amount or is_forced_commit(work.batch[record_index, LAST_WORD]))
                )
                or not _is_covered_by_reservation(tables, work, steps, step_index, record_index)
            ):
                return False
            if (
                has_prepared_peak_need(tables, transaction_row)
                and read_leg_count(steps.steps, step_index) > 1
                and (
                    read_prepare_version(tables, transaction_row) < VARIABLE_LEG_RULES
                    or can_use_return(tables, work, steps, record_index, record_index)
                )
            ):
                low, high = read_expected_return(work, steps, record_index)
                if steps.returned[record_index, 0] != low or steps.returned[record_index, 1] != high:
                    return False
        elif kind == KIND_ADJUST:
            total_low, total_high = read_requested_amount(work, record_index)
            if not is_decided_difference(tables, work.batch, record_index, total_low, total_high):
                return False
        elif kind == RESERVE and step != STEP_HOLD:
            return False
        elif has_variable_amount and read_leg_count(steps.steps, step_index) > 1:
            low, high = _read_prepared_amount(work, record_index)
            decided_low, decided_high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
            if is_less(low, high, decided_low, decided_high) or (
                is_exact and is_less(decided_low, decided_high, low, high)
            ):
                return False
        elif (kind == RESERVE and not has_variable_amount) or read_leg_count(steps.steps, step_index) > 1:
            if (
                work.batch[record_index, AMOUNT] != work.requested[record_index, 0]
                or work.batch[record_index, AMOUNT + 1] != work.requested[record_index, 1]
            ):
                return False
        elif is_less(
            tables.transactions[transaction_row, PREPARED_AMOUNT],
            tables.transactions[transaction_row, PREPARED_AMOUNT + 1],
            work.batch[record_index, AMOUNT],
            work.batch[record_index, AMOUNT + 1],
        ):
            return False
    return True


@outlined
def _read_prepared_amount(work: WorkArrays, record_index: I64) -> tuple[U64, U64]:
    """Return the amount or the bound that this group prepared for a leg of a decision."""
    stored_index, preloaded_count = find_stored_by_id(work, record_index), len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return work.preloaded_rows[stored_index, AMOUNT], work.preloaded_rows[stored_index, AMOUNT + 1]
    return work.batch[stored_index - preloaded_count, AMOUNT], work.batch[stored_index - preloaded_count, AMOUNT + 1]


@outlined
def _record_unused_amounts(work: WorkArrays, steps: StepArrays, first_record: I64, leg_count: I64, step: U64) -> None:
    """Make the amount and the returned amount of each variable leg of a decision add up to the prepared amount."""
    for record_index in range(first_record, first_record + leg_count):
        if is_variable(work.batch[record_index, LAST_WORD]):
            low, high = _read_prepared_amount(work, record_index)
            if step == STEP_RELEASE:
                work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = low, high
            steps.returned[record_index, 0], steps.returned[record_index, 1] = subtract(
                low, high, work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
            )


@outlined
def _is_valid_resolved_decision(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, step: U64, record_index: I64
) -> bool:
    """Return whether a decision carries exactly the prepared amounts of a resolved leg, and can still move them."""
    stored_index, preloaded_count = find_stored_by_id(work, record_index), len(work.preloaded_rows)
    stored_row = (
        work.preloaded_rows[stored_index]
        if stored_index < preloaded_count
        else work.batch[stored_index - preloaded_count]
    )
    returned_low, returned_high = read_expected_return(work, steps, record_index)
    if (
        stored_row[AMOUNT] != work.batch[record_index, AMOUNT]
        or stored_row[AMOUNT + 1] != work.batch[record_index, AMOUNT + 1]
        or steps.returned[record_index, 0] != returned_low
        or steps.returned[record_index, 1] != returned_high
    ):
        return False
    if step == STEP_RELEASE or extract_kind(stored_row[LAST_WORD]) == REVERSE:
        return True
    return _is_covered_by_reservation(tables, work, steps, step_index, record_index)


@helper
def _is_prepared_leg(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, record_index: I64, transaction_row: I64
) -> bool:
    """Return whether a transfer in a coordinator's decision matches the transfer that this group prepared.

    If the open transaction keeps a hash of the transfer's fields, only the hashes are compared.
    """
    if tables.transactions[transaction_row, FIELD_HASH] == ZERO:
        return matches_stored_leg(work, steps, step_index, record_index)
    return bool(
        read_leg_count(steps.steps, step_index) == 1
        and hash_leg_fields(tables, work, record_index) == tables.transactions[transaction_row, FIELD_HASH]
    )


@outlined
def _is_covered_by_reservation(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, record_index: I64
) -> bool:
    """Return whether a reservation covers the amount that a commit or release posts, plus the amount that it frees.

    The reservation may also be an earlier transfer of the same transaction, which is not open yet.
    """
    returned_low, returned_high = steps.returned[record_index, 0], steps.returned[record_index, 1]
    last_word = work.batch[record_index, LAST_WORD]
    if is_forced_commit(last_word) and returned_low | returned_high == ZERO:
        return True
    low, high = compute_covered_amount(
        work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1], last_word
    )
    low, high = add(low, high, returned_low, returned_high)
    if is_less(low, high, returned_low, returned_high):
        return False
    reservation_row = find_reservation(
        tables, work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1]
    )
    if reservation_row >= 0:
        return not is_less(
            tables.reservations[reservation_row, REMAINING],
            tables.reservations[reservation_row, REMAINING + 1],
            low,
            high,
        )
    stored_index = find_original(tables, work, record_index)
    if (
        stored_index < 0
        or extract_kind(read_stored_last_word(work, stored_index)) != RESERVE
        or not belongs_to_transaction(work, steps, step_index, stored_index)
    ):
        return False
    requested_low, requested_high = read_stored_requested(work, stored_index)
    return not is_less(requested_low, requested_high, low, high)


@outlined
def read_expected_return(work: WorkArrays, steps: StepArrays, record_index: I64) -> tuple[U64, U64]:
    """Return the amount that a commit or release was expected to free from its reservation when it was prepared."""
    stored_index, preloaded_count = find_stored_by_id(work, record_index), len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return work.preloaded_expected_return[stored_index, 0], work.preloaded_expected_return[stored_index, 1]
    return steps.returned[stored_index - preloaded_count, 0], steps.returned[stored_index - preloaded_count, 1]


# If several groups refuse a transaction, the caller gets the refusal that a single group would have found first.

_RANKS: Final = build_precedence_ranks()


@outlined
def choose_first_refusal(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    step_index: I64,
    row_index: I64,
    reason: U64,
    failed_leg: I64,
) -> tuple[U64, I64]:
    """Choose the refusal to report for an aborted transaction: the participant's, or the one that the coordinator
    finds.

    Returns the (reason, leg number) that takes precedence. The ABORT step's transfers are about to be stored as refused
    from `row_index` on.
    """
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    if work.counts[RULES_VERSION] < IN_DOUBT_RULES or _RANKS[reason] == 0:
        return reason, failed_leg
    if OUTCOME_DEBITS_BLOCKED <= reason <= OUTCOME_CREDITS_BLOCKED and work.counts[RULES_VERSION] < CONTROL_RULES:
        return reason, failed_leg  # A leader of an earlier release logged the step, and gave this reason no rank.
    account_count = np.int64(tables.counters[ACCOUNT_COUNT])
    for record_index in range(first_record, first_record + leg_count):
        if find_leg_accounts(tables, work, record_index, True) and is_transit_missing(tables, work, record_index):
            create_leg_transit(tables, work, record_index, row_index)
    if leg_count > 1:
        own_refusal, leg = check_legs(tables, work, steps, step_index, True)
    else:
        own_refusal, _, _, _ = check_transfer(tables, work, first_record, True)
        leg = np.int64(0)
    remove_new_transits(tables, work, first_record, leg_count, account_count)
    is_adjustment = extract_kind(work.batch[first_record, LAST_WORD]) == KIND_ADJUST
    is_about_accounts = own_refusal < len(_RANKS) and _RANKS[own_refusal] > _RANKS[OUTCOME_AMOUNT_ALREADY_COMMITTED]
    if is_adjustment and is_about_accounts and reason == OUTCOME_FOLLOWED_MISSING:
        return reason, failed_leg  # The reservation is still in flight, so the participant's account was not checked.
    return (own_refusal, leg) if _takes_precedence(own_refusal, leg, reason, failed_leg) else (reason, failed_leg)


@helper
def _takes_precedence(own_refusal: U64, leg: I64, reason: U64, failed_leg: I64) -> bool:
    """Return whether the coordinator's own reason to refuse a transaction takes precedence over the participant's.

    A provisional refusal never does, and neither does ACCOUNT_IN_ANOTHER_GROUP.
    """
    if own_refusal == ACCEPTED or own_refusal >= len(_RANKS) or own_refusal == OUTCOME_ACCOUNT_IN_ANOTHER_GROUP:
        return False
    if leg == failed_leg and reason == OUTCOME_FOLLOWED_MISSING:
        return True  # The coordinator has the original that the participant is missing.
    return bool(
        _RANKS[own_refusal] == 0 or leg < failed_leg or (leg == failed_leg and _RANKS[own_refusal] < _RANKS[reason])
    )


# ---- EXPIRE: a reservation expired in the group that coordinates it ----

_EXPIRED: Final = np.uint8(ReservationEnd.EXPIRED)
_EXPIRE_KIND_BITS: Final = np.uint64(Kind.EXPIRE << 16)


@outlined
def apply_remote_expiry(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, row_index: I64
) -> I64:
    """Expire a reservation as its coordinator group reported in an EXPIRE step, freeing the amount that the step gives.

    Return the index of the next journal row.
    """
    record_index = read_first_record(steps.steps, step_index)
    stored_index = find_stored_by_id(work, record_index)
    reservation_row = find_reservation(tables, work.batch[record_index, ID], work.batch[record_index, ID + 1])
    if (
        stored_index < 0
        or reservation_row < 0
        or not _is_valid_expiry(tables, work, steps, step_index, record_index, stored_index, reservation_row)
    ):
        write_ignored_response(work, steps, step_index, stored_index)
        return row_index
    returned_low, returned_high = steps.returned[record_index, 0], steps.returned[record_index, 1]
    for word in range(2, 6):
        work.batch[record_index, word] = tables.reservations[reservation_row, word]
    work.batch[record_index, LEDGER] = tables.reservations[reservation_row, LEDGER] & LOW_32_MASK
    apply_remote_settlement(
        tables, reservation_row, ZERO, ZERO, returned_low, returned_high, np.uint64(_EXPIRED), False
    )
    mark_ended(work, stored_index, _EXPIRED)
    work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = returned_low, returned_high
    work.requested[record_index, 0], work.requested[record_index, 1] = returned_low, returned_high
    work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1] = (
        work.batch[record_index, ID],
        work.batch[record_index, ID + 1],
    )
    work.batch[record_index, REFERENCE] = work.batch[record_index, REFERENCE + 1] = work.batch[
        record_index, EFFECTIVE_AT
    ] = ZERO
    work.batch[record_index, LAST_WORD] = _EXPIRE_KIND_BITS
    store_step_row(
        work,
        steps,
        step_index,
        record_index,
        row_index,
        OUTCOME_POSTED,
        read_step_leg(steps.steps, step_index),
        STATE_HELD,
        False,
    )
    steps.returned[row_index, 0], steps.returned[row_index, 1] = returned_low, returned_high
    flag_amount_difference(work, steps, row_index)
    write_changed_response(work, steps, step_index, row_index, STATE_HELD, ZERO, np.int64(0))
    return row_index + 1


@outlined
def _is_valid_expiry(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    step_index: I64,
    record_index: I64,
    stored_index: I64,
    reservation_row: I64,
) -> bool:
    """Return whether a coordinator's report that a reservation expired can be applied in this group.

    The reservation must be open, be coordinated by another group, belong to the step's transaction, and cover the
    amount to free. A prepared adjustment of it must be decided first.
    """
    if tables.reservations[reservation_row, OPEN] != ONE or is_coordinated_here(tables, reservation_row):
        return False
    if is_being_adjusted(tables, reservation_row) or not belongs_to_transaction(work, steps, step_index, stored_index):
        return False
    reservation = tables.reservations[reservation_row]
    return not is_less(
        reservation[REMAINING],
        reservation[REMAINING + 1],
        steps.returned[record_index, 0],
        steps.returned[record_index, 1],
    )


_EFFECTIVE_OUTCOME_MAX: Final = np.uint64(9)
_PROVISIONAL: Final = UNDERFUNDED_BIT | IN_DOUBT_BIT

_LOOKUP_BLOCK_STEPS: Final = np.int64(64)
"""The number of two-phase commit steps whose accounts and open transactions are looked up together.

The rows of this many steps stay in the L1 cache until they are used, whereas those of a whole log record would not.
"""


@helper
def _is_validating_step(step: U64) -> bool:
    return bool(step == STEP_RESERVE or step == STEP_DECIDE)


@helper
def _is_decision_step(step: U64) -> bool:
    return bool(step == STEP_COMMIT or step == STEP_HOLD or step == STEP_RELEASE)


# ---- RESERVE, DECIDE and ABORT: a transaction's first step in this group ----


@helper
def _apply_first_step(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, step: U64, row_index: I64
) -> I64:
    """Validate a new cross-group transaction, store it as accepted or refused, and return the index of the next journal
    row.

    The step is either a participant's prepare (RESERVE) or the coordinator's decision (DECIDE).
    """
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    existing_index = find_stored_by_id(work, first_record)
    if existing_index < 0:
        existing_index = _find_plan_mismatch(tables, work, steps, step_index, first_record, leg_count)
    if existing_index >= 0 or not _fits_group_role(tables, steps, step_index, step):
        write_ignored_response(work, steps, step_index, existing_index)
        return row_index
    account_count = np.int64(tables.counters[ACCOUNT_COUNT])
    for record_index in range(first_record, first_record + leg_count):
        if is_transit_missing(tables, work, record_index):
            create_leg_transit(tables, work, record_index, row_index)
    is_coordinator = step == STEP_DECIDE
    if leg_count > 1:
        refusal, failed_leg = check_legs(tables, work, steps, step_index, is_coordinator)
    else:
        failed_leg = np.int64(0)
        refusal, low, high, _ = check_transfer(tables, work, first_record, is_coordinator)
        if refusal == ACCEPTED and read_step_reason(steps.steps, step_index) != ZERO:
            needs_low, needs_high = add(low, high, steps.returned[first_record, 0], steps.returned[first_record, 1])
            refusal = check_bucket_covers(
                tables, work, first_record, read_step_reason(steps.steps, step_index), needs_low, needs_high
            )
        refusal = check_locks(tables, work, first_record, refusal, low, high)
        if refusal == ACCEPTED:
            work.batch[first_record, AMOUNT], work.batch[first_record, AMOUNT + 1] = low, high
    if refusal != ACCEPTED:
        is_final = refusal & _PROVISIONAL == ZERO
        if is_final and not is_coordinator and leg_count == 1 and _has_outdated_route(tables, work, first_record):
            refusal = OUTCOME_ACCOUNT_IS_SPLIT | IN_DOUBT_BIT
        elif is_final and is_outdated(work, first_record + failed_leg, refusal, not is_coordinator):
            refusal = OUTCOME_CHAIN_ABORTED | IN_DOUBT_BIT
        if refusal & _PROVISIONAL != ZERO:
            remove_new_transits(tables, work, first_record, leg_count, account_count)
            write_provisional_response(
                steps, step_index, refusal & ~_PROVISIONAL, failed_leg, refusal & IN_DOUBT_BIT != ZERO
            )
            return row_index
        return _refuse_transaction(tables, work, steps, step_index, row_index, STATE_REFUSED, refusal, failed_leg)
    return _accept_transaction(tables, work, steps, step_index, step, row_index)


@outlined
def _has_outdated_route(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Return whether a single transfer reached this participant only because its router does not know of a split.

    A router that knows of the split runs the transfer in one group, unless it follows an original transfer that ran
    here. The participant must not store a refusal for such a step, because a retry on the new route may never come
    here. The id would then be refused in this group and posted in the other. See
    `test_capture_interrupted_by_a_router_crash_is_not_read_as_refused_and_posts_on_retry`.
    Before format version 12, balancing transfers were exempt.
    """
    last_word, debit, credit = (
        work.batch[record_index, LAST_WORD],
        work.debit_rows[record_index],
        work.credit_rows[record_index],
    )
    if work.counts[RULES_VERSION] < (MARK_RULES if extract_flag_bits(last_word) & BALANCING != ZERO else BUCKET_RULES):
        return False
    has_bucket = (debit >= 0 and tables.accounts[debit, FLAGS_WORD] & BUCKET != ZERO) or (
        credit >= 0 and tables.accounts[credit, FLAGS_WORD] & BUCKET != ZERO
    )
    return bool(has_bucket and (extract_kind(last_word) <= RESERVE or find_original(tables, work, record_index) < 0))


@helper
def _fits_group_role(tables: LedgerTables, steps: StepArrays, step_index: I64, step: U64) -> bool:
    """Return whether a two-phase commit step fits this group's role in the transaction.

    Only participants take RESERVE (prepare) steps, and only the coordinator decides.
    """
    return bool((read_coordinator(steps.steps, step_index) == tables.counters[GROUP]) == (step != STEP_RESERVE))


@helper
def _find_plan_mismatch(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, first_record: I64, leg_count: I64
) -> I64:
    """Find a commit, release or reversal that was routed to different groups than its original transfer was.

    Returns the index of that original among the preloaded and newly written journal rows, or -1 if there is none.
    """
    for record_index in range(first_record, first_record + leg_count):
        if extract_kind(work.batch[record_index, LAST_WORD]) > RESERVE:
            stored_index = find_original(tables, work, record_index)
            if stored_index >= 0 and not _has_same_plan(tables, work, steps, step_index, record_index, stored_index):
                return stored_index
    return np.int64(-1)


@outlined
def _has_same_plan(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, record_index: I64, stored_index: I64
) -> bool:
    if (
        extract_outcome(read_stored_last_word(work, stored_index)) > _EFFECTIVE_OUTCOME_MAX
        or read_stored_state(work, stored_index) == STATE_RELEASED
    ):
        return True  # The original never took effect, so validation will refuse the leg.
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        sides, coordinator = work.preloaded_sides[stored_index], np.uint64(work.preloaded_coordinator[stored_index])
    else:
        sides = work.sides[stored_index - preloaded_count]
        coordinator = read_coordinator(steps.steps, work.row_step[stored_index - preloaded_count])
    has_same_sides = sides[0] == work.sides[record_index, 0] and sides[1] == work.sides[record_index, 1]
    planned_coordinator = read_original_coordinator(steps, record_index, read_coordinator(steps.steps, step_index))
    return bool(has_same_sides and coordinator == planned_coordinator)


@helper
def _accept_transaction(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, step: U64, row_index: I64
) -> I64:
    """Store an accepted cross-group transaction, and return the index of the next journal row.

    A participant (RESERVE step) then reserves the funds. The coordinator (DECIDE step) executes the transfers.
    """
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    is_coordinator, has_reserve_leg = step == STEP_DECIDE, False
    for leg in range(leg_count):
        has_reserve_leg |= extract_kind(work.batch[first_record + leg, LAST_WORD]) == RESERVE
    state = STATE_RESERVED
    if is_coordinator:
        state = STATE_HELD if has_reserve_leg else STATE_POSTED
    outcome = OUTCOME_POSTED if is_coordinator else OUTCOME_SECURED
    if not is_coordinator and work.counts[RULES_VERSION] >= ISOLATION_RULES:
        for record_index in range(first_record, first_record + leg_count):
            low, high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
            count_leg_locks(
                tables, work, record_index, low, high, steps.returned[record_index, 0], leg_count, np.int64(1)
            )
    for leg in range(leg_count):
        store_step_row(
            work,
            steps,
            step_index,
            first_record + leg,
            row_index + leg,
            outcome,
            leg,
            state,
            (not is_coordinator and leg_count > 1) or is_resolved(steps, first_record + leg),
        )
        save_commit_origin(tables, work, row_index + leg)
    write_changed_response(work, steps, step_index, row_index, state, ZERO, np.int64(0))
    if is_coordinator:
        for leg in range(leg_count):
            _execute_decided_leg(
                tables, work, steps, first_record + leg, row_index + leg, step_index, work.batch[row_index, TIMESTAMP]
            )
    else:
        prepare_transaction(tables, work, steps, step_index, first_record, row_index, leg_count)
        if work.counts[RULES_VERSION] >= FAR_TIME_RULES:
            attempt_ns = read_step_attempt(steps.steps, step_index) & ~TENTATIVE_BIT
            steps.responses[step_index, 2] = max(steps.responses[step_index, 2], attempt_ns)
    return row_index + leg_count


@helper
def _execute_decided_leg(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    row_index: I64,
    step_index: I64,
    since_ns: U64,
) -> None:
    """Execute one transfer of a decided cross-group transaction.

    If the transfer ends a reservation or reverses a transfer, that is also recorded for the original.
    """
    coordinator = read_coordinator(steps.steps, step_index)
    kind = extract_kind(work.batch[row_index, LAST_WORD])
    if kind == REVERSE:
        save_reversal_origin(
            tables, work, record_index, row_index, find_row_original(tables, work, record_index, row_index)
        )
    has_ended, end_code = execute_leg(tables, work, steps, record_index, row_index, coordinator, since_ns)
    flag_amount_difference(work, steps, row_index)
    if kind > RESERVE:
        coordinates_original = read_original_coordinator(steps, record_index, coordinator) == tables.counters[GROUP]
        _update_original(tables, work, record_index, row_index, has_ended, end_code, coordinates_original)


@outlined
def _update_original(
    tables: LedgerTables,
    work: WorkArrays,
    record_index: I64,
    row_index: I64,
    has_ended: bool,
    end_code: U8,
    coordinates_original: bool,
) -> None:
    stored_index = find_row_original(tables, work, record_index, row_index)
    if stored_index < 0:
        return
    if has_ended:
        mark_ended(work, stored_index, end_code)
    if coordinates_original and extract_kind(work.batch[row_index, LAST_WORD]) == REVERSE:
        add_reversed(work, stored_index, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1], False)


@outlined
def _refuse_transaction(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    step_index: I64,
    row_index: I64,
    state: U8,
    reason: U64,
    failed_leg: I64,
) -> I64:
    """Store all transfers of a cross-group transaction as permanently refused, and return the index of the next journal
    row.
    """
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    for leg in range(leg_count):
        record_index = first_record + leg
        work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = (
            work.requested[record_index, 0],
            work.requested[record_index, 1],
        )
        store_step_row(
            work,
            steps,
            step_index,
            record_index,
            row_index + leg,
            reason if leg == failed_leg or reason == OUTCOME_WITHDRAWN else OUTCOME_CHAIN_FAILED,
            leg,
            state,
            False,
        )
        index_prevention(tables, work, row_index + leg)
    write_changed_response(work, steps, step_index, row_index, state, reason, failed_leg)
    return row_index + leg_count


@outlined
def _apply_abort(tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, row_index: I64) -> I64:
    """Abort a cross-group transaction that this group has not seen, by storing a tombstone for it.

    The coordinator thereby refuses the transaction. A participant records that refusal, so that the ids stay refused
    there. Returns the index of the next journal row.
    """
    existing_index = find_stored_by_id(work, read_first_record(steps.steps, step_index))
    failed_leg = read_step_leg(steps.steps, step_index)
    is_coordinator = _fits_group_role(tables, steps, step_index, STEP_ABORT)
    if existing_index >= 0 or (not is_coordinator and work.counts[RULES_VERSION] < IN_DOUBT_RULES):
        write_ignored_response(work, steps, step_index, existing_index)
        return row_index
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    if is_coordinator and _withdraws(work, steps, step_index):
        return _set_fence(tables, work, steps, step_index, row_index)
    reason = read_step_reason(steps.steps, step_index)
    if is_coordinator and (
        leg_count == 1 or _find_plan_mismatch(tables, work, steps, step_index, first_record, leg_count) < 0
    ):
        reason, failed_leg = choose_first_refusal(tables, work, steps, step_index, row_index, reason, failed_leg)
    return _refuse_transaction(tables, work, steps, step_index, row_index, STATE_TOMBSTONE, reason, failed_leg)


@helper
def _withdraws(work: WorkArrays, steps: StepArrays, step_index: I64) -> bool:
    """Return whether an ABORT or RELEASE only withdraws an attempt (`engine.core.cross_group.withdrawal`).

    The ids stay taken until the end of the log record. Storage then hides the rows from the next attempt.
    """
    rules = WITHDRAWAL_RULES if read_leg_count(steps.steps, step_index) > 1 else ISOLATION_RULES
    return bool(read_step_attempt(steps.steps, step_index) != ZERO and work.counts[RULES_VERSION] >= rules)


@outlined
def _set_fence(tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, row_index: I64) -> I64:
    """Store a transaction's fence, and return the index of the next journal row.

    Storage enforces the fence, because it loads these rows as the id's owner for the steps that the fence covers.
    """
    end = _refuse_transaction(
        tables, work, steps, step_index, row_index, STATE_TOMBSTONE, OUTCOME_WITHDRAWN, np.int64(0)
    )
    write_changed_response(work, steps, step_index, row_index, STATE_NONE, OUTCOME_WITHDRAWN, np.int64(0))
    steps.responses[step_index, 2] = read_step_attempt(steps.steps, step_index)
    return end


# ---- COMMIT, HOLD and RELEASE: the coordinator's decision ----


@helper
def _apply_decision(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, step: U64, row_index: I64
) -> I64:
    """Apply the coordinator's decision to a prepared transaction, and return the index of the next journal row."""
    first_record, leg_count = read_first_record(steps.steps, step_index), read_record_count(steps.steps, step_index)
    transaction_row = _find_step_transaction(tables, work, steps, step_index, first_record)
    if (
        transaction_row < 0
        or not has_same_digest(tables, transaction_row, steps.steps, step_index)
        # A late withdrawal must not free the next prepare. This holds in every version, because a new leader may log
        # an earlier one until it has heard from all replicas.
        or (
            step == STEP_RELEASE
            and ZERO < read_step_attempt(steps.steps, step_index) < read_attempt_time(tables, transaction_row)
        )
    ):
        write_ignored_response(work, steps, step_index, find_stored_by_id(work, first_record))
        if transaction_row >= 0:
            steps.responses[step_index, 1] = tables.transactions[transaction_row, POSITION]
        return row_index
    if not is_valid_decision(tables, work, steps, step_index, step, transaction_row):
        existing_index = find_stored_by_id(work, first_record)
        write_ignored_response(work, steps, step_index, existing_index)
        if existing_index < 0:  # Storage did not load the row, because the transaction is open.
            steps.responses[step_index, 1] = tables.transactions[transaction_row, POSITION]
        return row_index
    outcome, state = OUTCOME_POSTED, STATE_COMMITTED
    if step != STEP_COMMIT:
        outcome, state = (OUTCOME_POSTED, STATE_HELD) if step == STEP_HOLD else (OUTCOME_CHAIN_FAILED, STATE_RELEASED)
        if step == STEP_RELEASE and _withdraws(work, steps, step_index):
            outcome = OUTCOME_WITHDRAWN
    is_single_leg = read_leg_count(steps.steps, step_index) == 1
    if is_single_leg:
        _free_single_leg(tables, work, first_record, transaction_row)
    else:
        _find_new_transits(tables, work, first_record, leg_count)
        if step == STEP_RELEASE:
            for record_index in range(first_record, first_record + leg_count):
                steps.returned[record_index, 0], steps.returned[record_index, 1] = read_expected_return(
                    work, steps, record_index
                )
        _record_unused_amounts(work, steps, first_record, leg_count, step)
    _free_locks(tables, work, steps, step_index, transaction_row)
    for record_index in range(first_record, first_record + leg_count):
        set_leg_state(work, record_index, state)
        leg = np.int64(extract_leg(work.batch[record_index, LAST_WORD]))
        store_step_row(
            work,
            steps,
            step_index,
            record_index,
            row_index + record_index - first_record,
            outcome,
            leg,
            state,
            step != STEP_RELEASE or not is_single_leg,
        )
    if is_single_leg:
        debit, credit = work.debit_rows[first_record], work.credit_rows[first_record]
        refund_unused_amount(
            tables,
            work,
            row_index,
            debit,
            credit,
            tables.transactions[transaction_row, PREPARED_AMOUNT],
            tables.transactions[transaction_row, PREPARED_AMOUNT + 1],
        )
        if extract_kind(work.batch[row_index, LAST_WORD]) == KIND_ADJUST:
            end_prepared_adjustment(tables, work.batch, row_index, transaction_row)
    if np.int64(read_leg_count(steps.steps, step_index)) > leg_count:
        set_all_leg_states(work, steps, step_index, row_index, state)
    if not is_single_leg:
        adjust_prepared_needs(
            tables,
            work,
            steps,
            first_record,
            row_index,
            leg_count,
            read_coordinator(steps.steps, step_index),
            False,
            read_prepare_version(tables, transaction_row),
        )
        set_original_locks(tables, work, steps, first_record, row_index, leg_count, False)
    settle_prepared_usage(tables, work, steps, first_record, row_index, leg_count, transaction_row, is_single_leg)
    if step != STEP_RELEASE:
        decided_ns, row_ns = steps.steps[step_index, STEP_TIME], work.batch[row_index, TIMESTAMP]
        since_ns = choose_timeout_start(tables, transaction_row, decided_ns, row_ns, work.counts[RULES_VERSION])
        for record_index in range(first_record, first_record + leg_count):
            _execute_decided_leg(
                tables, work, steps, record_index, row_index + record_index - first_record, step_index, since_ns
            )
    close_transaction(tables, transaction_row)
    reported_state = STATE_NONE if outcome == OUTCOME_WITHDRAWN else state
    write_changed_response(work, steps, step_index, row_index, reported_state, ZERO, np.int64(0))
    return row_index + leg_count


@outlined
def _free_locks(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, transaction_row: I64
) -> None:
    """Free the locks of a prepared transaction, before the rows of its decision are stored."""
    if read_prepare_version(tables, transaction_row) < ISOLATION_RULES:
        return
    first_record, leg_count = (
        read_first_record(steps.steps, step_index),
        np.int64(read_leg_count(steps.steps, step_index)),
    )
    transaction = tables.transactions[transaction_row]
    low, high, bound_reason = transaction[PREPARED_AMOUNT], transaction[PREPARED_AMOUNT + 1], ZERO
    for record_index in range(first_record, first_record + read_record_count(steps.steps, step_index)):
        if leg_count > 1:
            low, high = _read_prepared_amount(work, record_index)
            bound_reason, _ = read_expected_return(work, steps, record_index)
        count_leg_locks(tables, work, record_index, low, high, bound_reason, leg_count, np.int64(-1))


@helper
def _find_step_transaction(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, first_record: I64
) -> I64:
    """Return the table index of the prepared transaction that a two-phase commit step refers to, or -1 if there is
    none.

    An earlier lookup is reused if it is still valid.
    """
    transaction_row = work.stored_indices[first_record]
    if transaction_row >= 0 and has_transaction_id(tables, transaction_row, steps.steps, step_index):
        return transaction_row
    return find_transaction(tables, steps.steps[step_index, 0], steps.steps[step_index, 1])


@helper
def _find_new_transits(tables: LedgerTables, work: WorkArrays, first_record: I64, leg_count: I64) -> None:
    """Repeat the lookup of missing transit accounts, which an earlier step of the same log record may have created."""
    for record_index in range(first_record, first_record + leg_count):
        if is_transit_missing(tables, work, record_index):
            find_leg_accounts(tables, work, record_index, False)


@helper
def _free_single_leg(tables: LedgerTables, work: WorkArrays, first_record: I64, transaction_row: I64) -> None:
    """Free the funds reserved for a prepared one-transfer transaction, on the accounts recorded when it was
    prepared.
    """
    packed_accounts, kind = (
        tables.transactions[transaction_row, ACCOUNTS],
        extract_funding_kind(work.batch[first_record, LAST_WORD]),
    )
    debit, credit = np.int64(packed_accounts & LOW_32_MASK), np.int64(packed_accounts >> SHIFT_32)
    work.debit_rows[first_record], work.credit_rows[first_record] = debit, credit
    adjust_prepared_leg(
        tables,
        kind,
        debit,
        credit,
        tables.transactions[transaction_row, PREPARED_AMOUNT],
        tables.transactions[transaction_row, PREPARED_AMOUNT + 1],
        False,
    )


# ---- Entry points and prefetching ----


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def scan_steps(tables: LedgerTables, work: WorkArrays, steps: StepArrays) -> tuple[I64, I64, I64]:
    """Scan a log record of two-phase commit steps, and return how much room the in-memory tables need for it.

    The result holds upper bounds on the new transit accounts, reservations and open transactions. The scan also looks
    up the transfers' transit accounts.
    """
    transits_max = reservations_max = transactions_max = np.int64(0)
    for step_index in range(len(steps.steps)):
        step, first_record = read_step_kind(steps.steps, step_index), read_first_record(steps.steps, step_index)
        leg_count = read_record_count(steps.steps, step_index)
        transactions_max += np.int64(step == STEP_RESERVE)
        if step == STEP_RESERVE and leg_count > 1:
            transits_max += leg_count
        is_measured = (
            step == STEP_RESERVE
            and read_step_reason(steps.steps, step_index) != ZERO
            and work.counts[RULES_VERSION] >= MEASURED_STEP_RULES
        )
        for record_index in range(first_record, first_record + leg_count):
            if is_resolved(steps, record_index):
                reservations_max += 1  # Unlocking a reservation adds an entry to the expiry heap.
            elif step != STEP_DECIDE and step != STEP_COMMIT and step != STEP_HOLD and not is_measured:
                work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = (
                    work.requested[record_index, 0],
                    work.requested[record_index, 1],
                )
            if _is_validating_step(step) or step == STEP_ABORT:
                transits_max += np.int64(find_remote_sides(tables, work, record_index))
            elif _is_decision_step(step) and read_leg_count(steps.steps, step_index) > 1:
                find_leg_accounts(tables, work, record_index, False)
            kind = extract_kind(work.batch[record_index, LAST_WORD])
            reservations_max += np.int64(kind == RESERVE or kind == KIND_ADJUST)
    return transits_max, reservations_max, transactions_max


@helper
def _prefetch_slots(tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64) -> None:
    """Hash the transfer ids of a two-phase commit step, and prefetch the hash table slots that applying it will
    read.
    """
    step, first_record = read_step_kind(steps.steps, step_index), read_first_record(steps.steps, step_index)
    for record_index in range(first_record, first_record + read_record_count(steps.steps, step_index)):
        work.hashes[record_index] = hash_id_at(tables, work.batch, record_index, ID)
        prefetch_slot(work.id_slots, work.hashes[record_index])
        for side in range(2):
            if _is_validating_step(step) and work.sides[record_index, side] == tables.counters[GROUP]:
                prefetch_slot(tables.account_slots, hash_id_at(tables, work.batch, record_index, DEBIT + 2 * side))
    if step != STEP_DECIDE:
        prefetch_slot(tables.transaction_slots, hash_id_at(tables, steps.steps, step_index, ID))


@helper
def _prefetch_rows(tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64) -> None:
    """Prefetch into the CPU cache the accounts or the open transaction that a two-phase commit step will use.

    Call this after their hash table slots have been prefetched.
    """
    step, first_record = read_step_kind(steps.steps, step_index), read_first_record(steps.steps, step_index)
    if _is_decision_step(step):
        transaction_hash = hash_id_at(tables, steps.steps, step_index, ID)
        prefetch_matching_row(tables.transaction_slots, tables.transactions, transaction_hash)
        prefetch_next_entry(tables.transaction_slots, tables.transactions, transaction_hash)
    elif _is_validating_step(step):
        for record_index in range(first_record, first_record + read_record_count(steps.steps, step_index)):
            for side in range(2):
                if work.sides[record_index, side] == tables.counters[GROUP]:
                    account_hash = hash_id_at(tables, work.batch, record_index, DEBIT + 2 * side)
                    account_row = prefetch_matching_row(tables.account_slots, tables.accounts, account_hash)
                    if account_row >= 0 and step == STEP_RESERVE:
                        prefetch(tables.in_doubt, account_row, 0)


@helper
def _look_up_step(tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64) -> None:
    """Look up the accounts of a two-phase commit step's transfers in the account table.

    For a coordinator's decision, look up the prepared transaction instead, and prefetch its accounts.
    """
    step, first_record = read_step_kind(steps.steps, step_index), read_first_record(steps.steps, step_index)
    if _is_validating_step(step):
        for record_index in range(first_record, first_record + read_record_count(steps.steps, step_index)):
            find_local_sides(tables, work, record_index, True)
    elif _is_decision_step(step):
        transaction_row = work.stored_indices[first_record] = find_transaction(
            tables, steps.steps[step_index, 0], steps.steps[step_index, 1]
        )
        if transaction_row >= 0 and tables.transactions[transaction_row, ACCOUNTS] != ALL_ONES:
            packed_accounts = tables.transactions[transaction_row, ACCOUNTS]
            for account_row in (np.int64(packed_accounts & LOW_32_MASK), np.int64(packed_accounts >> SHIFT_32)):
                prefetch_row(tables.accounts, account_row)
                prefetch(tables.in_doubt, account_row, 0)


@helper
def _apply_step(tables: LedgerTables, work: WorkArrays, steps: StepArrays, step_index: I64, row_index: I64) -> I64:
    step, first_record = read_step_kind(steps.steps, step_index), read_first_record(steps.steps, step_index)
    if (
        (_is_validating_step(step) or step == STEP_ABORT)
        and meets_claim(work, first_record, first_record + read_record_count(steps.steps, step_index))
        and find_stored_by_id(work, first_record) < 0
    ):
        write_provisional_response(steps, step_index, OUTCOME_ACCOUNT_IS_SPLIT, np.int64(0), True)
        return row_index
    if _is_validating_step(step):
        return _apply_first_step(tables, work, steps, step_index, step, row_index)
    if _is_decision_step(step):
        return _apply_decision(tables, work, steps, step_index, step, row_index)
    if step == STEP_ABORT:
        return _apply_abort(tables, work, steps, step_index, row_index)
    if step == STEP_EXPIRE:
        return apply_remote_expiry(tables, work, steps, step_index, row_index)
    write_ignored_response(work, steps, step_index, find_stored_by_id(work, first_record))
    return row_index


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def apply_step_batch(tables: LedgerTables, work: WorkArrays, steps: StepArrays) -> I64:
    """Apply the two-phase commit steps of a log record, and return the number of journal rows that they produced.

    The journal rows overwrite the start of the batch.
    """
    row_index, step_count = np.int64(0), np.int64(len(steps.steps))
    for start in range(np.int64(0), step_count, _LOOKUP_BLOCK_STEPS):
        end = min(start + _LOOKUP_BLOCK_STEPS, step_count)
        for step_index in range(start, end):
            _prefetch_slots(tables, work, steps, step_index)
        for step_index in range(start, end):
            _prefetch_rows(tables, work, steps, step_index)
        for step_index in range(start, end):
            _look_up_step(tables, work, steps, step_index)
        for step_index in range(start, end):
            row_index = _apply_step(tables, work, steps, step_index, row_index)
    return row_index
