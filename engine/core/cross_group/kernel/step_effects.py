"""Finds the accounts of cross-group transfers (legs), prepares them, and executes them after the decision.

A transit account stands in for an account of another group. A leg with two remote sides has no accounts here
(`LEG_REMOTE`). Applying and replaying two-phase commit steps both use this module, so that they cannot diverge.
`engine.core.cross_group.kernel.prepare` handles the time before the decision.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.open_transactions import (
    PREPARED_AMOUNT,
    PREPARED_AT,
    compute_stored_field_hash,
    open_transaction,
    pack_account_rows,
    read_coordinator,
    track_reservations,
)
from engine.core.cross_group.kernel.prepare import (
    adjust_prepared_leg,
    adjust_prepared_needs,
    ensure_transit_account,
    find_transit_account,
)
from engine.core.cross_group.kernel.resolved_legs import read_original_coordinator, set_original_locks
from engine.core.cross_group.kernel.variable_legs import is_variable
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, LAST_WORD, LEDGER, STEP_SHIFT, TIMESTAMP
from engine.core.formats.words import LOW_32_MASK, SHIFT_16
from engine.core.kernel.accounts import add_velocity_usage as count_payment
from engine.core.kernel.accounts import (
    has_day_ended,
    has_velocity_rows,
    post_via_transit,
    refund_velocity_usage,
    settle_velocity_usage,
)
from engine.core.kernel.adjustments import apply_adjustment, prepare_adjustment
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    GROUP,
    LEG_REMOTE,
    PEAK_NEED_RULES,
    RULES_VERSION,
    VELOCITY_ROW_COUNT,
    LedgerTables,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.constants import KIND_ADJUST, STEP_RELEASE
from engine.core.kernel.reservations import (
    COMMITTED,
    RELEASED,
    REMAINING,
    RESERVED_AT,
    apply_remote_settlement,
    commit_reservation,
    compute_covered_amount,
    compute_returned_amount,
    is_reservation_empty,
    release_reservation,
    reserve,
)
from engine.core.kernel.scheme_options import extract_funding_kind, is_forced_commit, keeps_rest
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RESERVE,
    REVERSE,
    extract_kind,
    extract_leg,
    is_payment,
)
from engine.core.kernel.tables import find_account, find_account_anywhere, find_reservation
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO, add, subtract
from engine.core.split.kernel.buckets import truncate_accounts

_SHARE_KIND: Final = np.uint64(2)

# ---- Finding a leg's accounts ----


@helper
def is_transit_missing(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Return whether a cross-group transfer still lacks the transit account that stands in for its remote account."""
    group = tables.counters[GROUP]
    is_debit_missing = work.debit_rows[record_index] == ACCOUNT_NOT_FOUND and work.sides[record_index, 0] != group
    return bool(
        is_debit_missing
        or (work.credit_rows[record_index] == ACCOUNT_NOT_FOUND and work.sides[record_index, 1] != group)
    )


@helper
def find_leg_accounts(tables: LedgerTables, work: WorkArrays, record_index: I64, use_slot_map: bool) -> bool:
    """Look up a cross-group transfer's debit and credit accounts, and return whether a needed transit account is
    missing.

    Set `use_slot_map`, which checks that this group owns the accounts, only to validate a new transfer. A decided
    transfer must use the accounts that it was prepared on, even if their placement has changed.
    """
    is_missing = find_remote_sides(tables, work, record_index)
    find_local_sides(tables, work, record_index, use_slot_map)
    return is_missing


@helper
def find_remote_sides(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Look up the transit account that stands in for a transfer's account in another group, and return whether it is
    missing.
    """
    group = tables.counters[GROUP]
    debit_here, credit_here = work.sides[record_index, 0] == group, work.sides[record_index, 1] == group
    if not debit_here and not credit_here:
        work.debit_rows[record_index] = work.credit_rows[record_index] = LEG_REMOTE
        return False
    if not debit_here:
        work.debit_rows[record_index] = _find_side_transit(tables, work, record_index, 0)
    if not credit_here:
        work.credit_rows[record_index] = _find_side_transit(tables, work, record_index, 1)
    return is_transit_missing(tables, work, record_index)


@helper
def find_local_sides(tables: LedgerTables, work: WorkArrays, record_index: I64, use_slot_map: bool) -> None:
    """Look up a transfer's debit and credit accounts in the account table, skipping any that another group owns."""
    group = tables.counters[GROUP]
    if work.sides[record_index, 0] == group:
        work.debit_rows[record_index] = _find_local_account(tables, work, record_index, 2, use_slot_map)
    if work.sides[record_index, 1] == group:
        work.credit_rows[record_index] = _find_local_account(tables, work, record_index, 4, use_slot_map)


@helper
def _find_local_account(
    tables: LedgerTables, work: WorkArrays, record_index: I64, word: I64, use_slot_map: bool
) -> I64:
    low, high = work.batch[record_index, word], work.batch[record_index, word + 1]
    if not use_slot_map or (low == ALL_ONES and is_share_transfer(work, record_index)):
        return find_account_anywhere(tables, low, high)
    return find_account(tables, low, high)


@outlined
def is_share_transfer(work: WorkArrays, record_index: I64) -> bool:
    """Return whether a transfer moves money between two groups' buckets of a split account.

    Such a transfer is between two internal share accounts. The group in each account's id must match the group given
    for that side of the transfer.
    """
    debit, credit = (
        work.batch[record_index, DEBIT + 1] & LOW_32_MASK,
        work.batch[record_index, CREDIT + 1] & LOW_32_MASK,
    )
    is_debit_share = debit == _SHARE_KIND | (np.uint64(work.sides[record_index, 0]) << SHIFT_16)
    is_credit_share = credit == _SHARE_KIND | (np.uint64(work.sides[record_index, 1]) << SHIFT_16)
    return bool(
        work.batch[record_index, DEBIT] & work.batch[record_index, CREDIT] == ALL_ONES
        and is_debit_share
        and is_credit_share
        and debit != credit
    )


@helper
def _find_side_transit(tables: LedgerTables, work: WorkArrays, record_index: I64, side: I64) -> I64:
    """Look up the transit account that stands in for a transfer's debit or credit account in another group.

    The previous transfer's result is reused if it has the same group and ledger.
    """
    other_group, ledger = np.uint64(work.sides[record_index, side]), work.batch[record_index, LEDGER]
    if (
        record_index > 0
        and work.sides[record_index - 1, side] == work.sides[record_index, side]
        and (work.batch[record_index - 1, LEDGER] ^ ledger) & LOW_32_MASK == ZERO
    ):
        transit_row = work.debit_rows[record_index - 1] if side == 0 else work.credit_rows[record_index - 1]
        if transit_row >= 0:
            return transit_row
    return find_transit_account(tables, other_group, ledger)


@outlined
def create_leg_transit(tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64) -> None:
    """Create the transit account that stands in for a transfer's account in another group.

    The new account gets the time and position of journal row `row_index`.
    """
    group, ledger = tables.counters[GROUP], work.batch[record_index, LEDGER]
    timestamp_ns = work.counts[FIRST_TIMESTAMP] + np.uint64(row_index)
    position = work.counts[FIRST_POSITION] + np.uint64(row_index)
    if work.sides[record_index, 0] != group:
        work.debit_rows[record_index] = ensure_transit_account(
            tables, np.uint64(work.sides[record_index, 0]), ledger, timestamp_ns, position
        )
    else:
        work.credit_rows[record_index] = ensure_transit_account(
            tables, np.uint64(work.sides[record_index, 1]), ledger, timestamp_ns, position
        )


@outlined
def remove_new_transits(
    tables: LedgerTables, work: WorkArrays, first_record: I64, leg_count: I64, account_count: I64
) -> None:
    """Remove the transit accounts that were created for a two-phase commit step, and reset its transfers' references to
    them.

    `account_count` is the number of accounts before the step. The accounts must go because replay would not create
    them.
    """
    truncate_accounts(tables, account_count)
    for record_index in range(first_record, first_record + leg_count):
        if work.debit_rows[record_index] >= account_count:
            work.debit_rows[record_index] = ACCOUNT_NOT_FOUND
        if work.credit_rows[record_index] >= account_count:
            work.credit_rows[record_index] = ACCOUNT_NOT_FOUND


# ---- Velocity limits, which count a payment from the time that it is prepared ----


@helper
def add_prepared_usage(
    tables: LedgerTables, work: WorkArrays, first_record: I64, first_row: I64, leg_count: I64
) -> None:
    """Count a prepared transaction's payments against velocity limits, as undecided usage."""
    if tables.counters[VELOCITY_ROW_COUNT] != ZERO:
        for leg in range(leg_count):
            debit, credit, row_index = (
                work.debit_rows[first_record + leg],
                work.credit_rows[first_record + leg],
                first_row + leg,
            )
            if debit >= 0 and is_payment(work.batch[row_index, LAST_WORD]):
                count_payment(
                    tables, debit, credit, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1], True
                )


@helper
def settle_prepared_usage(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    first_record: I64,
    first_row: I64,
    leg_count: I64,
    transaction_row: I64,
    is_single_leg: bool,
) -> None:
    """Settle a transaction's undecided velocity limit usage, refunding any amount that will not move.

    Call this before executing the decided legs.
    """
    if tables.counters[VELOCITY_ROW_COUNT] != ZERO:
        for leg in range(leg_count):
            _settle_leg_usage(tables, work, steps, first_record + leg, first_row + leg, transaction_row, is_single_leg)


@outlined
def _settle_leg_usage(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    row_index: I64,
    transaction_row: I64,
    is_single_leg: bool,
) -> None:
    debit, credit, last_word = (
        work.debit_rows[record_index],
        work.credit_rows[record_index],
        work.batch[row_index, LAST_WORD],
    )
    if debit < 0 or credit < 0 or not is_payment(last_word):
        return
    low, high = work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1]
    prepared_amount = (
        (
            tables.transactions[transaction_row, PREPARED_AMOUNT],
            tables.transactions[transaction_row, PREPARED_AMOUNT + 1],
        )
        if is_single_leg
        else (low, high)
    )
    if not is_single_leg and is_variable(last_word):
        prepared_amount = add(low, high, steps.returned[row_index, 0], steps.returned[row_index, 1])
    low, high = (
        prepared_amount
        if last_word >> STEP_SHIFT == STEP_RELEASE
        else subtract(prepared_amount[0], prepared_amount[1], low, high)
    )
    time_ns = work.origins[len(work.preloaded_rows) + row_index] = tables.transactions[
        transaction_row, PREPARED_AT
    ] + extract_leg(last_word)
    settle_velocity_usage(tables, debit, credit, time_ns, low, high, prepared_amount[0], prepared_amount[1])


# ---- Executing decided legs ----


@helper
def pack_reservation_groups(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, coordinator: U64
) -> U64:
    """Pack a cross-group reservation's coordinator group and counterparty group into 32 bits, for its table row.

    Each group number is stored plus one. The result goes in the upper half of the row's 64-bit word 14.
    """
    other_group = (
        work.sides[row_index, 1] if work.sides[row_index, 0] == tables.counters[GROUP] else work.sides[row_index, 0]
    )
    return (coordinator + ONE) | ((np.uint64(other_group) + ONE) << SHIFT_16)


@helper
def execute_leg(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    row_index: I64,
    coordinator: U64,
    since_ns: U64,
) -> tuple[bool, np.uint8]:
    """Apply one transfer of a decided cross-group transaction to this group's accounts.

    Returns whether the transfer ended the reservation that it commits or releases, and the `ReservationEnd` code. In
    that reservation's coordinator, this also writes the amount returned from it to `steps.returned`.
    """
    kind, debit, credit = (
        extract_kind(work.batch[row_index, LAST_WORD]),
        work.debit_rows[record_index],
        work.credit_rows[record_index],
    )
    low, high = work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1]
    is_coordinator = coordinator == tables.counters[GROUP]
    if is_coordinator and debit >= 0 and is_payment(work.batch[row_index, LAST_WORD]):
        count_payment(tables, debit, credit, low, high, False)
    if kind == POST:
        if debit >= 0:
            post_via_transit(tables, debit, credit, low, high)
    elif kind == REVERSE:
        if debit >= 0:
            post_via_transit(tables, credit, debit, low, high)
            refund_velocity_usage(tables, debit, credit, work.origins[len(work.preloaded_rows) + row_index], low, high)
    elif kind == RESERVE:
        if debit >= 0 or is_coordinator:
            position, groups = (
                work.counts[FIRST_POSITION] + np.uint64(row_index),
                pack_reservation_groups(tables, work, record_index, row_index, coordinator),
            )
            reservation_row = reserve(tables, work.batch, row_index, debit, credit, position, since_ns, groups)
            if not is_coordinator and has_velocity_rows(tables.accounts, debit, credit):
                prepared_ns = work.origins[len(work.preloaded_rows) + row_index]
                # It was counted on an earlier day, so any refund belongs to that day.
                if has_day_ended(tables, debit, credit, prepared_ns):
                    tables.reservations[reservation_row, RESERVED_AT] = prepared_ns
    elif kind == KIND_ADJUST:
        apply_adjustment(tables, work.batch, row_index, since_ns)
    else:
        coordinates_original = read_original_coordinator(steps, record_index, coordinator) == tables.counters[GROUP]
        if debit >= 0 and is_forced_commit(work.batch[row_index, LAST_WORD]):
            post_via_transit(tables, debit, credit, low, high)
        if debit >= 0 or coordinates_original:
            return _settle_original(tables, work, steps, row_index, coordinates_original)
    return False, COMMITTED


@outlined
def _settle_original(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, row_index: I64, coordinates_original: bool
) -> tuple[bool, np.uint8]:
    """Commit or release the reservation that a cross-group transfer refers to, and return whether it ended and how."""
    reservation_row = find_reservation(tables, work.batch[row_index, FOLLOWED], work.batch[row_index, FOLLOWED + 1])
    if reservation_row < 0:
        return False, COMMITTED
    last_word, low, high = (
        work.batch[row_index, LAST_WORD],
        work.batch[row_index, AMOUNT],
        work.batch[row_index, AMOUNT + 1],
    )
    is_commit = extract_kind(last_word) == COMMIT
    end_code = COMMITTED if is_commit else RELEASED
    if not coordinates_original:
        returned_low, returned_high = steps.returned[row_index, 0], steps.returned[row_index, 1]
        low, high = compute_covered_amount(low, high, last_word)
        takes_nothing = low | high | returned_low | returned_high == ZERO
        if is_forced_commit(last_word) and takes_nothing and not is_reservation_empty(tables, reservation_row):
            return False, end_code  # The coordinator has expired the reservation, and its report is still to come.
        return apply_remote_settlement(
            tables,
            reservation_row,
            low,
            high,
            returned_low,
            returned_high,
            np.uint64(end_code),
            keeps_rest(last_word),
        ), end_code
    if is_commit:
        steps.returned[row_index, 0], steps.returned[row_index, 1] = compute_returned_amount(
            tables, reservation_row, low, high, last_word
        )
        return commit_reservation(tables, reservation_row, low, high, last_word), end_code
    reservation = tables.reservations[reservation_row]
    steps.returned[row_index, 0], steps.returned[row_index, 1] = reservation[REMAINING], reservation[REMAINING + 1]
    release_reservation(tables, reservation_row)
    return True, end_code


@helper
def prepare_transaction(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    step_index: I64,
    first_record: I64,
    row_index: I64,
    leg_count: I64,
) -> None:
    """Reserve the funds for a cross-group transaction that this participant accepted, and add it to the open
    transactions.
    """
    low = high = packed_accounts = field_hash = ZERO
    if leg_count == 1:
        low, high = work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1]
        debit, credit = work.debit_rows[first_record], work.credit_rows[first_record]
        adjust_prepared_leg(
            tables, extract_funding_kind(work.batch[row_index, LAST_WORD]), debit, credit, low, high, True
        )
        if extract_kind(work.batch[row_index, LAST_WORD]) == KIND_ADJUST:
            prepare_adjustment(tables, work.batch, row_index)
        packed_accounts, field_hash = (
            pack_account_rows(debit, credit),
            compute_stored_field_hash(tables, work, row_index),
        )
    else:
        adjust_prepared_needs(
            tables,
            work,
            steps,
            first_record,
            row_index,
            leg_count,
            read_coordinator(steps.steps, step_index),
            True,
            work.counts[RULES_VERSION],
        )
        set_original_locks(tables, work, steps, first_record, row_index, leg_count, True)
    add_prepared_usage(tables, work, first_record, row_index, leg_count)
    position, rules = work.counts[FIRST_POSITION] + np.uint64(row_index), work.counts[RULES_VERSION]
    transaction_row = open_transaction(
        tables,
        steps.steps,
        step_index,
        low,
        high,
        packed_accounts,
        field_hash,
        work.batch[row_index, TIMESTAMP],
        position,
        rules,
    )
    if field_hash == ZERO and rules >= PEAK_NEED_RULES:
        track_reservations(tables, work, transaction_row, first_record, row_index, leg_count)
