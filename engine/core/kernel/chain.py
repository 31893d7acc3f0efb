"""Applies one chain of linked transfers atomically, and responds to its retries.

An unlinked transfer is treated as a chain of one.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT, activate_wait_table, check_wait_table, is_tentative
from engine.core.cross_group.kernel.locks import check_locks
from engine.core.cross_group.kernel.variable_legs import cap_wanted_amount, check_exact_leg, is_remainder, is_variable
from engine.core.formats.records import AMOUNT, FOLLOWED, ID, LAST_WORD, TIMESTAMP
from engine.core.kernel.accounts import (
    ACCEPTED,
    add_velocity_usage,
    has_velocity_rows,
    post_amount,
    refund_velocity_usage,
    update_account,
)
from engine.core.kernel.adjustments import apply_adjustment
from engine.core.kernel.arrays import (
    BUCKET_RULES,
    FIRST_POSITION,
    GROUP,
    HAS_ORIGINS,
    ID_CLAIMED,
    INCONSISTENT,
    NOW,
    RULES_VERSION,
    UNDO_COUNT,
    VELOCITY_ROW_COUNT,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.chain_totals import clear_chain_totals, set_chain_totals
from engine.core.kernel.check_transfer import check_transfer
from engine.core.kernel.constants import (
    FLAG_LINKED,
    KIND_ADJUST,
    KIND_CREATE_ACCOUNT,
    OUTCOME_ACCOUNT_UPDATED,
    OUTCOME_CHAIN_FAILED,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
    OUTCOME_WITHDRAWN,
    STATE_NONE,
    STATE_RELEASED,
)
from engine.core.kernel.preventions import index_prevention
from engine.core.kernel.replanning import is_outdated
from engine.core.kernel.reservations import (
    COMMITTED,
    POSITION,
    RELEASED,
    RESERVED_AT,
    commit_reservation,
    mark_ended,
    release_reservation,
    reserve,
)
from engine.core.kernel.scheme_options import extract_funding_kind, is_forced_commit
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    extract_flag_bits,
    extract_kind,
    extract_leg,
    extract_outcome,
    find_id_conflict,
    find_in_batch,
    is_exempt,
    is_last_leg,
    is_payment,
    read_stored_last_word,
    read_stored_position,
    remove_from_id_table,
    rewrite_as_refused,
    set_moved_amount,
    store_and_index_row,
    write_provisional_result,
    write_replayed_result,
    write_unstored_result,
)
from engine.core.kernel.tables import find_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO, add, subtract
from engine.core.kernel.undo import (
    log_reservation_ended,
    log_reservation_opened,
    roll_back,
    save_accounts,
    save_remaining_amount,
    save_reversed_total,
)
from engine.core.outcomes import Outcome
from engine.core.split.kernel.marks import UNDERFUNDED_BIT

POSTED: Final = np.uint64(Outcome.POSTED)
_PROVISIONAL: Final = UNDERFUNDED_BIT | IN_DOUBT_BIT
"""The bits that mark a refusal as provisional, so that it must not be stored."""
_EFFECTIVE_OUTCOME_MAX: Final = np.uint64(9)


@helper
def is_linked_to_next(work: WorkArrays, record_index: I64) -> bool:
    """Return whether a record is a transfer that is linked to the next record."""
    last_word = work.batch[record_index, LAST_WORD]
    return bool(extract_flag_bits(last_word) & FLAG_LINKED != ZERO and extract_kind(last_word) < KIND_CREATE_ACCOUNT)


@helper
def find_chain_end(work: WorkArrays, start: I64) -> I64:
    """Return the batch index after the last transfer of the linked chain that begins at `start`.

    Account commands are never part of a chain.
    """
    end = start + 1
    while (
        end < len(work.batch)
        and is_linked_to_next(work, end - 1)
        and extract_kind(work.batch[end, LAST_WORD]) < KIND_CREATE_ACCOUNT
    ):
        end += 1
    return end


@helper
def apply_new_chain(tables: LedgerTables, work: WorkArrays, start: I64, end: I64, row_index: I64) -> I64:
    """Validate, store and execute the linked transfers start..end-1 of a batch, whose ids are all new.

    Return the index of the next journal row.
    """
    group, in_chain = tables.counters[GROUP], end > start + 1
    work.counts[UNDO_COUNT] = unpaid_low = unpaid_high = ZERO
    for record_index in range(start, end):
        leg_row, leg = row_index + record_index - start, np.uint64(record_index - start)
        if record_index > start:
            set_chain_totals(tables, work, start, row_index, record_index)
        if in_chain and is_variable(work.batch[record_index, LAST_WORD]):
            if not is_remainder(work.batch[record_index, LAST_WORD]):
                unpaid_low, unpaid_high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
            low, high = cap_wanted_amount(work, record_index, unpaid_low, unpaid_high)
            refusal, low, high = check_exact_leg(tables, work, record_index, low, high)
            unpaid_low, unpaid_high = subtract(unpaid_low, unpaid_high, low, high)
            target = np.int64(-1)
        else:
            refusal, low, high, target = check_transfer(tables, work, record_index, True)
        if record_index > start:
            clear_chain_totals(work)
        refusal = check_locks(tables, work, record_index, refusal, low, high)
        if refusal != ACCEPTED:
            if refusal & _PROVISIONAL == ZERO and is_tentative(work, start):
                refusal |= IN_DOUBT_BIT
            if refusal & _PROVISIONAL == ZERO and is_outdated(work, record_index, refusal, False):
                refusal = OUTCOME_WITHDRAWN
            if refusal & _PROVISIONAL != ZERO or refusal == OUTCOME_WITHDRAWN:
                _discard_chain(tables, work, start, end, row_index, record_index, refusal)
                return row_index
            store_and_index_row(tables, work, record_index, leg_row, refusal, leg, group)
            index_prevention(tables, work, leg_row)
            if in_chain:
                _fail_chain(tables, work, start, end, row_index, record_index)
            break
        is_update = extract_kind(work.batch[record_index, LAST_WORD]) >= KIND_CREATE_ACCOUNT
        store_and_index_row(
            tables, work, record_index, leg_row, OUTCOME_ACCOUNT_UPDATED if is_update else POSTED, leg, group
        )
        set_moved_amount(work, leg_row, low, high)
        _execute(tables, work, record_index, leg_row, target, in_chain)
    return row_index + end - start


@helper
def look_up_chain_ids(work: WorkArrays, start: I64, end: I64) -> bool:
    """Look up the existing journal row for each id in a chain of linked transfers, and return whether any was found."""
    has_known_id = False
    for record_index in range(start, end):
        stored_index = work.id_row[record_index]
        if stored_index < 0:
            stored_index = find_in_batch(
                work, work.hashes[record_index], work.batch[record_index, ID], work.batch[record_index, ID + 1]
            )
        work.stored_indices[record_index] = stored_index
        has_known_id |= stored_index >= 0
    return has_known_id


@helper
def meets_claim(work: WorkArrays, start: I64, end: I64) -> bool:
    """Return whether one of the transfers start..end-1 would take a claimed id, although its sender has no claim."""
    batch, is_claimed = work.batch, False
    for record_index in range(start, end):
        if work.id_row[record_index] == ID_CLAIMED:
            is_claimed |= (
                find_in_batch(work, work.hashes[record_index], batch[record_index, ID], batch[record_index, ID + 1]) < 0
            )
    return is_claimed


@helper
def find_remote_coordinator(tables: LedgerTables, work: WorkArrays, start: I64, end: I64, has_known_id: bool) -> I64:
    """Return the coordinator group to which a chain of linked transfers must be redirected, or -1 if it can be applied
    here.

    A chain is redirected if another group coordinates one of its ids, or if it commits, releases or reverses a
    cross-group transfer.
    """
    group = tables.counters[GROUP]
    for record_index in range(start, end):
        stored_index = work.stored_indices[record_index] if has_known_id else work.original_row[record_index]
        if 0 <= stored_index < len(work.preloaded_rows) and work.preloaded_state[stored_index] != STATE_NONE:
            if has_known_id and work.preloaded_coordinator[stored_index] != group:
                return np.int64(work.preloaded_coordinator[stored_index])
            if not has_known_id and _is_cross_group_original(work, stored_index, group):
                return np.int64(work.preloaded_coordinator[stored_index])
    return np.int64(-1)


@helper
def _is_cross_group_original(work: WorkArrays, stored_index: I64, group: U64) -> bool:
    """Return whether a preloaded transfer took effect and involves another group."""
    if (
        extract_outcome(work.preloaded_rows[stored_index, LAST_WORD]) > _EFFECTIVE_OUTCOME_MAX
        or work.preloaded_state[stored_index] == STATE_RELEASED
    ):
        return False
    sides = work.preloaded_sides[stored_index]
    return bool(sides[0] != group or sides[1] != group or work.preloaded_coordinator[stored_index] != group)


@outlined
def _fail_chain(
    tables: LedgerTables, work: WorkArrays, start: I64, end: I64, row_index: I64, failed_index: I64
) -> None:
    """Roll back the linked transfers before the one that was refused, and store all except that one as CHAIN_FAILED."""
    group = tables.counters[GROUP]
    roll_back(tables, work)
    for record_index in range(start, failed_index):
        rewrite_as_refused(work, record_index, row_index + record_index - start, OUTCOME_CHAIN_FAILED, group)
    for record_index in range(failed_index + 1, end):
        store_and_index_row(
            tables,
            work,
            record_index,
            row_index + record_index - start,
            OUTCOME_CHAIN_FAILED,
            np.uint64(record_index - start),
            group,
        )


@outlined
def _discard_chain(
    tables: LedgerTables, work: WorkArrays, start: I64, end: I64, row_index: I64, failed_index: I64, refusal: U64
) -> None:
    """Roll back a chain of linked transfers without storing it, so that its ids stay unused for a retry.

    This applies if the failed transfer depends on an undecided cross-group transaction, or if this group's bucket of a
    split account is underfunded. A chain with an outdated plan gets the `refusal` WITHDRAWN as its result.
    """
    roll_back(tables, work)
    for record_index in range(failed_index - 1, start - 1, -1):
        remove_from_id_table(work, work.hashes[record_index], row_index + record_index - start)
    if refusal == OUTCOME_WITHDRAWN:
        for record_index in range(start, end):
            write_unstored_result(work, record_index, refusal, tables.counters[GROUP])
        return
    in_doubt = refusal & IN_DOUBT_BIT != ZERO
    is_waiting = (in_doubt or work.counts[RULES_VERSION] >= BUCKET_RULES) and activate_wait_table(work, start)
    for record_index in range(start, end):
        write_provisional_result(
            work, record_index, failed_index - start, refusal & ~_PROVISIONAL, in_doubt, tables.counters[GROUP]
        )
        if is_waiting:
            check_wait_table(
                tables,
                work,
                record_index,
                row_index + record_index - start if record_index < failed_index else record_index,
                is_waiting,
            )


@helper
def _execute(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, target: I64, in_chain: bool
) -> None:
    """Apply an accepted record, already stored at `row_index`, to the accounts."""
    kind, debit, credit = (
        extract_kind(work.batch[row_index, LAST_WORD]),
        work.debit_rows[record_index],
        work.credit_rows[record_index],
    )
    if in_chain:
        save_accounts(tables, work, debit, credit)
    if has_velocity_rows(tables.accounts, debit, credit) and is_payment(work.batch[row_index, LAST_WORD]):
        add_velocity_usage(
            tables, debit, credit, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1], False
        )
    if kind == POST:
        post_amount(tables, debit, credit, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1])
    else:
        _execute_non_post(tables, work, record_index, row_index, target, in_chain)


@outlined
def _execute_non_post(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, target: I64, in_chain: bool
) -> None:
    """Execute an accepted record of any kind but POST. It is kept out of line so that the POST path stays small."""
    kind, debit, credit = (
        extract_kind(work.batch[row_index, LAST_WORD]),
        work.debit_rows[record_index],
        work.credit_rows[record_index],
    )
    if kind == RESERVE:
        position = work.counts[FIRST_POSITION] + np.uint64(row_index)
        reservation_row = reserve(
            tables, work.batch, row_index, debit, credit, position, work.batch[row_index, TIMESTAMP], ZERO
        )
        if in_chain:
            log_reservation_opened(work, reservation_row)
    elif kind == COMMIT or kind == RELEASE:
        save_commit_origin(tables, work, row_index)
        if is_forced_commit(work.batch[row_index, LAST_WORD]):
            post_amount(tables, debit, credit, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1])
        if target >= 0:
            _settle_original(tables, work, record_index, row_index, target, in_chain)
    elif kind == REVERSE:
        add_reversed(work, target, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1], in_chain)
        post_amount(tables, credit, debit, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1])
        time_ns = save_reversal_origin(tables, work, record_index, row_index, target)
        refund_velocity_usage(
            tables, debit, credit, time_ns, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1]
        )
    elif kind == KIND_ADJUST:
        apply_adjustment(tables, work.batch, row_index, work.batch[row_index, TIMESTAMP])
    else:
        update_account(tables, work.batch, row_index, debit)


@outlined
def _settle_original(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, target: I64, in_chain: bool
) -> None:
    """Commit or release the open reservation at index `target` of the reservation table."""
    original = _find_stored_reserve(tables, work, record_index, target)
    if in_chain:
        save_remaining_amount(tables, work, target)
    last_word = work.batch[row_index, LAST_WORD]
    if extract_kind(last_word) == RELEASE:
        release_reservation(tables, target)
        mark_ended(work, original, RELEASED)
    elif commit_reservation(
        tables, target, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1], last_word
    ):
        mark_ended(work, original, COMMITTED)
    else:
        return
    if in_chain:
        log_reservation_ended(tables, work, target, original)


@helper
def _find_stored_reserve(tables: LedgerTables, work: WorkArrays, record_index: I64, target: I64) -> I64:
    """Find the journal row of the RESERVE that opened a reservation.

    The returned index counts the preloaded journal rows first, and then the rows that this batch has written.
    """
    position = tables.reservations[target, POSITION]
    if position >= work.counts[FIRST_POSITION]:
        return np.int64(position - work.counts[FIRST_POSITION]) + len(work.preloaded_rows)
    if work.original_row[record_index] < 0:
        work.counts[INCONSISTENT] = ONE
        return np.int64(len(work.preloaded_rows))
    return work.original_row[record_index]


@helper
def save_commit_origin(tables: LedgerTables, work: WorkArrays, row_index: I64) -> None:
    """Save the time at which velocity limits counted a COMMIT's reservation, in case a later record reverses the
    COMMIT.

    Call this before executing the COMMIT, which may free the reservation's row.
    """
    if tables.counters[VELOCITY_ROW_COUNT] != ZERO and extract_kind(work.batch[row_index, LAST_WORD]) == COMMIT:
        _save_reservation_time(tables, work, row_index)


@outlined
def _save_reservation_time(tables: LedgerTables, work: WorkArrays, row_index: I64) -> None:
    reservation_row = find_reservation(tables, work.batch[row_index, FOLLOWED], work.batch[row_index, FOLLOWED + 1])
    # A reservation that is not open yet is an earlier leg of the same chain.
    work.origins[len(work.preloaded_rows) + row_index] = (
        tables.reservations[reservation_row, RESERVED_AT] if reservation_row >= 0 else tables.counters[NOW]
    )


@outlined
def save_reversal_origin(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, stored_index: I64
) -> U64:
    """Return the time at which velocity limits counted the transfer that a REVERSE reverses, or 0 if they did not.

    The time is also saved for the journal, because replay needs it.
    """
    preloaded_count = len(work.preloaded_rows)
    time_ns: U64 = ZERO
    was_counted = stored_index >= 0 and not is_exempt(read_stored_last_word(work, stored_index))
    if (
        was_counted
        and work.debit_rows[record_index] >= 0
        and has_velocity_rows(tables.accounts, work.debit_rows[record_index], work.credit_rows[record_index])
    ):
        work.counts[HAS_ORIGINS] = ONE
        time_ns = (
            work.preloaded_rows[stored_index, TIMESTAMP]
            if stored_index < preloaded_count
            else work.batch[stored_index - preloaded_count, TIMESTAMP]
        )
        if extract_funding_kind(read_stored_last_word(work, stored_index)) == COMMIT:
            time_ns = work.origins[stored_index]
        elif time_ns == ZERO:  # The original is an earlier leg of a chain that is being executed tentatively.
            time_ns = tables.counters[NOW]
    work.origins[preloaded_count + row_index] = time_ns
    return time_ns


@outlined
def add_reversed(work: WorkArrays, stored_index: I64, low: U64, high: U64, in_chain: bool) -> None:
    """Add a reversal's amount to the running total that has been reversed of its original transfer."""
    if in_chain:
        save_reversed_total(work, stored_index)
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        sums, sum_index = work.preloaded_reversed, stored_index
    else:
        sums, sum_index = work.reversed, stored_index - preloaded_count
    sums[sum_index, 0], sums[sum_index, 1] = add(sums[sum_index, 0], sums[sum_index, 1], low, high)


@outlined
def respond_to_known_ids(tables: LedgerTables, work: WorkArrays, start: I64, end: I64, row_index: I64) -> I64:
    """Write the results for a chain of linked transfers in which at least one id was used before.

    An exact retry gets its stored outcomes. Otherwise the known ids are conflicts, and the new ids are stored as
    CHAIN_FAILED. Returns the index of the next journal row. This function overwrites the chain's entries in
    `work.stored_indices`.
    """
    group, next_row = tables.counters[GROUP], row_index
    is_retry = _is_exact_retry(work, start, end, row_index)
    for record_index in range(start, end):
        stored_index = work.stored_indices[record_index]
        if stored_index == -1:
            store_and_index_row(
                tables, work, record_index, next_row, OUTCOME_CHAIN_FAILED, np.uint64(next_row - row_index), group
            )
            next_row += 1
        elif is_retry and stored_index >= 0:
            write_replayed_result(work, record_index, stored_index, group)
        else:
            if stored_index < 0:
                stored_index = -2 - stored_index
            conflict_outcome = find_id_conflict(work, record_index, stored_index)
            write_unstored_result(
                work,
                record_index,
                conflict_outcome if conflict_outcome != ZERO else OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
                group,
            )
    return next_row


@outlined
def _is_exact_retry(work: WorkArrays, start: I64, end: I64, row_index: I64) -> bool:
    """Return whether a chain is an exact retry of a stored chain.

    Each leg that is not part of that stored chain gets the mark -2 - index in `work.stored_indices`.

    A chain is stored after any id that it conflicted with. Its own legs therefore have the highest positions,
    consecutively from leg 0. If the chain was validated, all its legs are stored, and at least one has an outcome other
    than CHAIN_FAILED. If it had a conflict, only its new legs are stored, all as CHAIN_FAILED.
    """
    newest_position = ZERO
    for record_index in range(start, end):
        if work.stored_indices[record_index] < 0:
            return False
        newest_position = max(newest_position, read_stored_position(work, work.stored_indices[record_index]))
    expected_position, matched_count, was_validated, is_complete = newest_position, 0, False, False
    for record_index in range(end - 1, start - 1, -1):
        stored_index = work.stored_indices[record_index]
        is_match = (
            not is_complete
            and read_stored_position(work, stored_index) == expected_position
            and find_id_conflict(work, record_index, stored_index) == ZERO
        )
        if not is_match or (matched_count == 0 and not is_last_leg(work, stored_index, row_index)):
            work.stored_indices[record_index] = -2 - stored_index
            continue
        last_word = read_stored_last_word(work, stored_index)
        matched_count += 1
        expected_position -= ONE
        was_validated |= extract_outcome(last_word) != OUTCOME_CHAIN_FAILED
        is_complete = extract_leg(last_word) == ZERO
    return is_complete and (matched_count == end - start) == was_validated
