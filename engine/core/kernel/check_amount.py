"""Checks a transfer's amount against balance limits, maximum balances, counter overflow and velocity limits.

This module also determines the amount of a balancing transfer and of a full reversal.
"""

from typing import Final

import numpy as np

from engine.core.accounts.velocity_limits import (
    DAY_LIMIT_WORD,
    DAY_USAGE,
    MONTH_LIMIT_WORD,
    MONTH_USAGE,
    PAYMENT_LIMIT_WORD,
    PERIOD_END,
    UNDECIDED_USAGE,
)
from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import (
    IN_DOUBT_BIT,
    build_limit_refusal,
    build_overflow_refusal,
    has_undecided,
    sum_overdue,
)
from engine.core.formats.records import (
    AMOUNT,
    CREDITS_POSTED,
    CREDITS_RESERVED,
    DEBITS_POSTED,
    DEBITS_RESERVED,
    FLAGS_WORD,
    LAST_WORD,
    Flag,
    Words,
)
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.accounts import (
    ACCEPTED,
    BUCKET,
    CREDIT_LIMITED,
    DEBIT_LIMITED,
    TRANSIT,
    exceeds_limit,
    find_velocity_row,
    overflows,
    sum_used,
)
from engine.core.kernel.arrays import (
    BUCKET_RULES,
    CHAIN_TOTALS,
    IN_DOUBT_RULES,
    LEG_REMOTE,
    MARK_RULES,
    MEASURED_STEP_RULES,
    NOW,
    ROUTE_RULES,
    RULES_VERSION,
    SETTLING,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.chain_totals import has_chain_totals
from engine.core.kernel.constants import (
    FLAG_BALANCING_CREDIT,
    FLAG_BALANCING_DEBIT,
    FLAG_FORCE,
    OUTCOME_CREDIT_ACCOUNT_OVERFLOW,
    OUTCOME_CREDIT_LIMIT_EXCEEDED,
    OUTCOME_CREDIT_PAYMENT_MAX_EXCEEDED,
    OUTCOME_DEBIT_ACCOUNT_OVERFLOW,
    OUTCOME_DEBIT_PAYMENT_MAX_EXCEEDED,
    OUTCOME_INSUFFICIENT_FUNDS,
)
from engine.core.kernel.room import (
    cap_at_available,
    compute_room,
    describe_side,
    exceeds_room,
    is_side_limited,
)
from engine.core.kernel.scheme_options import has_two_totals, is_recall
from engine.core.kernel.stored_records import REVERSE, extract_flag_bits, extract_kind
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO, add, is_less, saturating_subtract, subtract
from engine.core.split.kernel.marks import (
    UNDERFUNDED_BIT,
    cap_at_whole_available,
    check_marked_limit,
    compute_balancing_cap,
)

BALANCING: Final = np.uint64(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_PREPARED_MAX_HIGH: Final = np.uint64(1 << 46)
"""The upper 64 bits of 2^110, the fallback amount that two-phase commit reserves on an account without a balance limit.

The fallback applies if reserving the requested amount would overflow the account's counters.
"""


@helper
def is_full_reversal(work: WorkArrays, record_index: I64) -> bool:
    """Return whether a REVERSE record requests the whole remaining amount of its original."""
    if work.counts[RULES_VERSION] < IN_DOUBT_RULES:
        return False
    low, high = read_requested_amount(work, record_index)
    return bool(low & high == ALL_ONES)


@helper
def read_requested_amount(work: WorkArrays, record_index: I64) -> tuple[U64, U64]:
    """Return the amount that the caller requested for a transfer.

    In a two-phase commit step, the transfer's own amount field may hold a prepared amount instead.
    """
    low, high = read_requested_words(work, record_index)
    return low, ZERO if has_two_totals(work.batch[record_index, LAST_WORD]) else high


@helper
def read_requested_words(work: WorkArrays, record_index: I64) -> tuple[U64, U64]:
    """Return a transfer's amount field as the caller sent it."""
    if len(work.sides) == 0:
        return work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    return work.requested[record_index, 0], work.requested[record_index, 1]


@outlined
def check_variable_amount(
    tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool, low: U64, high: U64
) -> tuple[U64, U64, U64]:
    """Validate a balancing transfer, recall or full reversal of at most (low, high), and return (refusal, low, high).

    If the transfer spans two groups, only one of them can determine the amount. The other group prepares as much as it
    can, and the transfer is refused if that is not enough.
    """
    last_word, debit, credit = (
        work.batch[record_index, LAST_WORD],
        work.debit_rows[record_index],
        work.credit_rows[record_index],
    )
    prepared_low, prepared_high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    is_reversal, has_local_side = extract_kind(last_word) == REVERSE, debit != LEG_REMOTE
    if is_recall(last_word):
        return _measure_recall(tables, work, record_index, low, high) if has_local_side else (ACCEPTED, low, high)
    is_debit_remote = has_local_side and tables.accounts[debit, FLAGS_WORD] & TRANSIT != ZERO
    is_credit_remote = has_local_side and tables.accounts[credit, FLAGS_WORD] & TRANSIT != ZERO
    by_credit = (
        extract_flag_bits(last_word) & BALANCING == FLAG_BALANCING_CREDIT
        and work.counts[RULES_VERSION] >= IN_DOUBT_RULES
    )
    if has_local_side and not is_coordinator and (is_reversal or (by_credit and is_credit_remote)):
        must_cover = is_reversal and work.counts[RULES_VERSION] >= BUCKET_RULES
        if must_cover and is_less(prepared_low, prepared_high, low, high):
            low, high = prepared_low, prepared_high  # The router read the remaining amount from the coordinator.
        refusal, capped_low, capped_high = ACCEPTED, low, high
        if must_cover or work.counts[RULES_VERSION] >= MARK_RULES:
            refusal, capped_low, capped_high = _check_buckets_can_prepare(tables, work, record_index, low, high)
        if refusal == ACCEPTED:
            refusal = _check_prepare_in_doubt(tables, work, record_index, low, high)
        low, high = _compute_preparable_amount(tables, work, record_index, capped_low, capped_high)
        return refusal, low, high
    caps_by_credit = (
        by_credit and is_debit_remote and (is_coordinator or work.counts[RULES_VERSION] < MEASURED_STEP_RULES)
    )
    determines_amount = (is_reversal and is_coordinator) or caps_by_credit
    if caps_by_credit:
        low, high = read_requested_amount(work, record_index)
    refusal = ACCEPTED
    if has_local_side and not is_reversal:
        refusal, low, high = cap_balancing_amount(tables, work, record_index, low, high)
    if has_local_side and refusal == ACCEPTED and (low | high != ZERO or work.counts[RULES_VERSION] < IN_DOUBT_RULES):
        refusal = check_balance_limits(tables, work, record_index, low, high)
    if (
        determines_amount
        and is_less(prepared_low, prepared_high, low, high)
        and (refusal == ACCEPTED or refusal == OUTCOME_CREDIT_LIMIT_EXCEEDED)
    ):
        debited_here = has_local_side and not (is_credit_remote if is_reversal else is_debit_remote)
        refusal = OUTCOME_CREDIT_LIMIT_EXCEEDED if debited_here else OUTCOME_INSUFFICIENT_FUNDS
    return refusal, low, high


@outlined
def _measure_recall(
    tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64
) -> tuple[U64, U64, U64]:
    """Cap a recall at what this group's accounts allow, and return (refusal, low, high)."""
    is_forced = extract_flag_bits(work.batch[record_index, LAST_WORD]) & FLAG_FORCE != ZERO
    for side in range(np.int64(0), np.int64(2)):
        account_row = work.debit_rows[record_index] if side else work.credit_rows[record_index]
        if tables.accounts[account_row, FLAGS_WORD] & TRANSIT != ZERO:
            continue
        if side == 0 or (is_side_limited(tables, account_row, side) and not is_forced):
            is_complete, cap_low, cap_high = compute_balancing_cap(tables, work, account_row, side)
            if is_less(cap_low, cap_high, low, high):
                reason = OUTCOME_CREDIT_LIMIT_EXCEEDED if side else OUTCOME_INSUFFICIENT_FUNDS
                if not is_complete:
                    return reason | UNDERFUNDED_BIT, low, high
                if has_undecided(tables, work, account_row):
                    return reason | IN_DOUBT_BIT, low, high
                low, high = cap_low, cap_high
        posted, reserved, _, _ = describe_side(side)
        low, high = _cap_at_overflow(tables.accounts, account_row, posted, reserved, low, high)
    return check_balance_limits(tables, work, record_index, low, high) if low | high != ZERO else ACCEPTED, low, high


@outlined
def cap_balancing_amount(
    tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64
) -> tuple[U64, U64, U64]:
    """Cap a balancing transfer's amount at the available balance, and return (refusal, low, high).

    An account in another group is skipped, because its own group checks it. If only a split account's local bucket
    caps the amount, the bucket is reported as underfunded, because other buckets may have the remainder.
    """
    flags, accounts, reason = extract_flag_bits(work.batch[record_index, LAST_WORD]), tables.accounts, ACCEPTED
    debit, credit = work.debit_rows[record_index], work.credit_rows[record_index]
    tightest_row, is_tightest_complete = debit, True
    by_debit = flags & FLAG_BALANCING_DEBIT != ZERO and accounts[debit, FLAGS_WORD] & TRANSIT == ZERO
    by_credit = flags & FLAG_BALANCING_CREDIT != ZERO and accounts[credit, FLAGS_WORD] & TRANSIT == ZERO
    for side in range(np.int64(not by_debit), np.int64(by_credit) + 1):
        account_row = credit if side else debit
        is_complete, cap_low, cap_high = compute_balancing_cap(tables, work, account_row, side)
        if is_less(cap_low, cap_high, low, high):
            low, high, tightest_row, is_tightest_complete = cap_low, cap_high, account_row, is_complete
            reason = OUTCOME_CREDIT_LIMIT_EXCEEDED if side else OUTCOME_INSUFFICIENT_FUNDS
    if not is_tightest_complete:
        return reason | UNDERFUNDED_BIT, low, high
    if reason != ACCEPTED and has_undecided(tables, work, tightest_row):
        return reason | IN_DOUBT_BIT, low, high
    if work.counts[RULES_VERSION] >= IN_DOUBT_RULES:
        if by_debit:
            low, high = _cap_at_overflow(accounts, debit, DEBITS_POSTED, DEBITS_RESERVED, low, high)
        if by_credit:
            low, high = _cap_at_overflow(accounts, credit, CREDITS_POSTED, CREDITS_RESERVED, low, high)
    return ACCEPTED, low, high


@outlined
def check_bucket_covers(
    tables: LedgerTables, work: WorkArrays, record_index: I64, reason: U64, low: U64, high: U64
) -> U64:
    """Check that this group's bucket of a split account covers a transfer plus any deficits of the other buckets.

    This applies to a transfer whose amount a router of an earlier release determined from the buckets' balances.
    `reason` selects the debit or the credit side, and (low, high) is the total to cover.
    """
    accounts, by_credit = tables.accounts, reason == OUTCOME_CREDIT_LIMIT_EXCEEDED
    account_row = work.credit_rows[record_index] if by_credit else work.debit_rows[record_index]
    if (
        work.counts[RULES_VERSION] < MEASURED_STEP_RULES
        or account_row < 0
        or accounts[account_row, FLAGS_WORD] & BUCKET == ZERO
    ):
        return ACCEPTED
    if work.counts[RULES_VERSION] >= BUCKET_RULES and extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE:
        return ACCEPTED  # `_check_buckets_can_prepare` has checked it.
    available_low, available_high = cap_at_available(tables, account_row, np.int64(by_credit), low, high)
    return reason | UNDERFUNDED_BIT if is_less(available_low, available_high, low, high) else ACCEPTED


@outlined
def _check_buckets_can_prepare(
    tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64
) -> tuple[U64, U64, U64]:
    """Check that a participant's limited buckets cover a transfer whose amount the coordinator determines.

    A bucket must not prepare only a part, because the coordinator would then refuse the transfer permanently although
    other buckets may have the money. It need not cover more than a marked account has. Returns (refusal, low, high),
    with the amount to prepare.
    """
    last_word = work.batch[record_index, LAST_WORD]
    if extract_flag_bits(last_word) & FLAG_FORCE != ZERO:
        return ACCEPTED, low, high
    is_reversal = extract_kind(last_word) == REVERSE
    for side in range(np.int64(0), np.int64(2)):
        account_row = work.debit_rows[record_index] if (side == 1) == is_reversal else work.credit_rows[record_index]
        limited_bucket = BUCKET | (CREDIT_LIMITED if side else DEBIT_LIMITED)
        if tables.accounts[account_row, FLAGS_WORD] & limited_bucket == limited_bucket:
            low, high = cap_at_whole_available(tables, work, account_row, side, low, high)
            available_low, available_high = cap_at_available(tables, account_row, side, low, high)
            if is_less(available_low, available_high, low, high):
                reason = OUTCOME_CREDIT_LIMIT_EXCEEDED if side else OUTCOME_INSUFFICIENT_FUNDS
                return reason | UNDERFUNDED_BIT, low, high
    return ACCEPTED, low, high


@helper
def _cap_at_overflow(
    accounts: Words, account_row: I64, posted: I64, reserved: I64, low: U64, high: U64
) -> tuple[U64, U64]:
    """Cap an amount at the largest value that does not overflow an account's debit (or credit) counters."""
    used_low, used_high = sum_used(accounts, account_row, posted, reserved)
    room_low, room_high = subtract(ALL_ONES, TOP_BIT - ONE, used_low, used_high)
    return (room_low, room_high) if is_less(room_low, room_high, low, high) else (low, high)


@outlined
def _check_prepare_in_doubt(tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64) -> U64:
    """Check whether undecided cross-group transactions could change how much this group can reserve for a transfer.

    If they could, return a refusal reason marked with `IN_DOUBT_BIT`. Otherwise return `ACCEPTED`.
    """
    debited_row, credited_row = work.debit_rows[record_index], work.credit_rows[record_index]
    if extract_flag_bits(work.batch[record_index, LAST_WORD]) & FLAG_FORCE != ZERO:
        return ACCEPTED
    if extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE:
        debited_row, credited_row = credited_row, debited_row
    for side in range(2):
        account_row = credited_row if side else debited_row
        if is_side_limited(tables, account_row, side) and has_undecided(tables, work, account_row):
            _, room_low, room_high = compute_room(tables, account_row, side)
            if is_less(room_low, room_high, low, high):
                return (OUTCOME_CREDIT_LIMIT_EXCEEDED if side else OUTCOME_INSUFFICIENT_FUNDS) | IN_DOUBT_BIT
    return ACCEPTED


@outlined
def _compute_preparable_amount(
    tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64
) -> tuple[U64, U64]:
    """Return how much of a cross-group transfer's amount this group can reserve in the prepare phase.

    A balance limit caps the amount instead of refusing the transfer.
    """
    debited_row, credited_row = work.debit_rows[record_index], work.credit_rows[record_index]
    is_forced = extract_flag_bits(work.batch[record_index, LAST_WORD]) & FLAG_FORCE != ZERO
    if extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE:
        debited_row, credited_row = credited_row, debited_row
    low, high = _compute_preparable_on_side(tables, debited_row, np.int64(0), is_forced, low, high)
    return _compute_preparable_on_side(tables, credited_row, np.int64(1), is_forced, low, high)


@outlined
def _compute_preparable_on_side(
    tables: LedgerTables, account_row: I64, side: I64, is_forced: bool, low: U64, high: U64
) -> tuple[U64, U64]:
    accounts = tables.accounts
    posted, reserved, _, _ = describe_side(side)
    if accounts[account_row, FLAGS_WORD] & TRANSIT != ZERO:
        return low, high
    if is_side_limited(tables, account_row, side) and not is_forced:
        low, high = cap_at_available(tables, account_row, side, low, high)
        return _cap_at_overflow(accounts, account_row, posted, reserved, low, high)
    capped_low, capped_high = _cap_at_overflow(accounts, account_row, posted, reserved, low, high)
    if (capped_low != low or capped_high != high) and capped_high >= _PREPARED_MAX_HIGH:
        return ZERO, _PREPARED_MAX_HIGH  # This leaves room for many such transactions on one account.
    return capped_low, capped_high


@helper
def _debit_overflows(accounts: Words, account_row: I64, low: U64, high: U64, rules: U64) -> bool:
    return overflows(accounts, account_row, DEBITS_POSTED, DEBITS_RESERVED, low, high, rules)


@helper
def _credit_overflows(accounts: Words, account_row: I64, low: U64, high: U64, rules: U64) -> bool:
    return overflows(accounts, account_row, CREDITS_POSTED, CREDITS_RESERVED, low, high, rules)


@helper
def check_balance_limits(tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64) -> U64:
    """Check an amount against counter overflow and both accounts' balance limits. A REVERSE swaps the accounts."""
    accounts, rules = tables.accounts, work.counts[RULES_VERSION]
    if extract_kind(work.batch[record_index, LAST_WORD]) != REVERSE:
        debited_row, credited_row = work.debit_rows[record_index], work.credit_rows[record_index]
        if _debit_overflows(accounts, debited_row, low, high, rules):
            return build_overflow_refusal(
                tables, work, debited_row, DEBITS_POSTED, DEBITS_RESERVED, low, high, OUTCOME_DEBIT_ACCOUNT_OVERFLOW
            )
        if _credit_overflows(accounts, credited_row, low, high, rules):
            return build_overflow_refusal(
                tables, work, credited_row, CREDITS_POSTED, CREDITS_RESERVED, low, high, OUTCOME_CREDIT_ACCOUNT_OVERFLOW
            )
    else:
        debited_row, credited_row = work.credit_rows[record_index], work.debit_rows[record_index]
        if _credit_overflows(accounts, credited_row, low, high, rules):
            return build_overflow_refusal(
                tables, work, credited_row, CREDITS_POSTED, CREDITS_RESERVED, low, high, OUTCOME_DEBIT_ACCOUNT_OVERFLOW
            )
        if _debit_overflows(accounts, debited_row, low, high, rules):
            return build_overflow_refusal(
                tables, work, debited_row, DEBITS_POSTED, DEBITS_RESERVED, low, high, OUTCOME_CREDIT_ACCOUNT_OVERFLOW
            )
    if extract_flag_bits(work.batch[record_index, LAST_WORD]) & FLAG_FORCE != ZERO:
        return ACCEPTED
    if len(work.marks) != 0:
        refusal = check_marked_limit(tables, work, debited_row, np.int64(0), low, high)
        if refusal == ACCEPTED:
            refusal = check_marked_limit(tables, work, credited_row, np.int64(1), low, high)
        return refusal
    # Most transfers debit a limited account, so this side uses the inlined check in place of `exceeds_room`.
    if exceeds_limit(accounts, debited_row, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED, low, high):
        refusal = build_limit_refusal(tables, work, debited_row, np.int64(0), low, high)
        return _mark_underfunded_if_bucket(accounts, debited_row, refusal)
    if exceeds_room(tables, credited_row, np.int64(1), low, high):
        refusal = build_limit_refusal(tables, work, credited_row, np.int64(1), low, high)
        return _mark_underfunded_if_bucket(accounts, credited_row, refusal)
    return ACCEPTED


@outlined
def _mark_underfunded_if_bucket(accounts: Words, account_row: I64, reason: U64) -> U64:
    return reason | UNDERFUNDED_BIT if accounts[account_row, FLAGS_WORD] & BUCKET != ZERO else reason


# Velocity limits (`engine.core.accounts.velocity_limits`).


@helper
def check_velocity_limits(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Check a POST or RESERVE against the velocity limits of both accounts."""
    low, high = read_requested_amount(work, record_index)
    debit_velocity_row = find_velocity_row(tables.accounts, work.debit_rows[record_index], np.int64(0))
    credit_velocity_row = find_velocity_row(tables.accounts, work.credit_rows[record_index], np.int64(1))
    if (
        not has_chain_totals(work)
        and _is_clearly_within_limits(tables.velocity_rows, debit_velocity_row, low, high)
        and _is_clearly_within_limits(tables.velocity_rows, credit_velocity_row, low, high)
    ):
        return ACCEPTED
    return check_velocity_in_full(tables, work, record_index, ZERO, ZERO)


@helper
def _is_clearly_within_limits(velocity_rows: Words, velocity_row: I64, low: U64, high: U64) -> bool:
    """Return whether an amount certainly fits the velocity limits of one account side.

    This fast path counts the recorded usage even if its day or month has already ended.
    """
    if velocity_row < 0:
        return True
    day_low, day_high = add(
        velocity_rows[velocity_row, DAY_USAGE], velocity_rows[velocity_row, DAY_USAGE + 1], low, high
    )
    month_low, month_high = add(
        velocity_rows[velocity_row, MONTH_USAGE], velocity_rows[velocity_row, MONTH_USAGE + 1], low, high
    )
    return not (
        (high | velocity_rows[velocity_row, DAY_USAGE + 1] | velocity_rows[velocity_row, MONTH_USAGE + 1]) >= TOP_BIT
        or is_less(
            velocity_rows[velocity_row, PAYMENT_LIMIT_WORD],
            velocity_rows[velocity_row, PAYMENT_LIMIT_WORD + 1],
            low,
            high,
        )
        or is_less(
            velocity_rows[velocity_row, DAY_LIMIT_WORD],
            velocity_rows[velocity_row, DAY_LIMIT_WORD + 1],
            day_low,
            day_high,
        )
        or is_less(
            velocity_rows[velocity_row, MONTH_LIMIT_WORD],
            velocity_rows[velocity_row, MONTH_LIMIT_WORD + 1],
            month_low,
            month_high,
        )
    )


@outlined
def check_velocity_in_full(
    tables: LedgerTables, work: WorkArrays, record_index: I64, counted_low: U64, counted_high: U64
) -> U64:
    """Run the full velocity limit check. The monthly limit is reported before the daily limit.

    (counted_low, counted_high) is the part of the requested amount that only the limit per payment checks, because it
    was counted before. It is the old total of a reservation that is being raised.
    """
    flags, accounts, velocity_rows = (
        extract_flag_bits(work.batch[record_index, LAST_WORD]),
        tables.accounts,
        tables.velocity_rows,
    )
    if flags & FLAG_FORCE != ZERO:
        return ACCEPTED
    for side in range(2):
        account_row = work.credit_rows[record_index] if side else work.debit_rows[record_index]
        velocity_row = find_velocity_row(accounts, account_row, side)
        if velocity_row < 0:
            continue
        low, high = read_requested_amount(work, record_index)
        if flags & (FLAG_BALANCING_CREDIT if side else FLAG_BALANCING_DEBIT) != ZERO:
            low, high = cap_at_available(tables, account_row, side, low, high)
        # A side's outcomes are numbered consecutively: payment, day, month.
        reason = OUTCOME_CREDIT_PAYMENT_MAX_EXCEEDED if side else OUTCOME_DEBIT_PAYMENT_MAX_EXCEEDED
        left_low, left_high = saturating_subtract(
            velocity_rows[velocity_row, PAYMENT_LIMIT_WORD],
            velocity_rows[velocity_row, PAYMENT_LIMIT_WORD + 1],
            work.counts[CHAIN_TOTALS + 2 * side],
            work.counts[CHAIN_TOTALS + 2 * side + 1],
        )
        if is_less(left_low, left_high, low, high):
            return reason
        low, high = subtract(low, high, counted_low, counted_high)
        if _exceeds_period_limit(tables, velocity_row, MONTH_LIMIT_WORD, MONTH_USAGE, low, high, ZERO, ZERO):
            return (reason + ONE + ONE) | _check_period_in_doubt(
                tables, work, account_row, side, MONTH_LIMIT_WORD, MONTH_USAGE, low, high
            )
        if _exceeds_period_limit(tables, velocity_row, DAY_LIMIT_WORD, DAY_USAGE, low, high, ZERO, ZERO):
            return (reason + ONE) | _check_period_in_doubt(
                tables, work, account_row, side, DAY_LIMIT_WORD, DAY_USAGE, low, high
            )
    return ACCEPTED


@helper
def _exceeds_period_limit(
    tables: LedgerTables,
    velocity_row: I64,
    limit: I64,
    period: I64,
    low: U64,
    high: U64,
    refund_low: U64,
    refund_high: U64,
) -> bool:
    """Return whether an amount exceeds what remains of a daily or monthly velocity limit.

    The amount (`refund_low`, `refund_high`) is first subtracted from the period's usage.
    """
    velocity_rows = tables.velocity_rows
    available_low, available_high = velocity_rows[velocity_row, limit], velocity_rows[velocity_row, limit + 1]
    if (
        available_low & available_high != ALL_ONES
        and tables.counters[NOW] <= velocity_rows[velocity_row, period + PERIOD_END]
    ):
        spent_low, spent_high = saturating_subtract(
            velocity_rows[velocity_row, period], velocity_rows[velocity_row, period + 1], refund_low, refund_high
        )
        available_low, available_high = saturating_subtract(available_low, available_high, spent_low, spent_high)
    return is_less(available_low, available_high, low, high)


@outlined
def _check_period_in_doubt(
    tables: LedgerTables, work: WorkArrays, account_row: I64, side: I64, limit: I64, period: I64, low: U64, high: U64
) -> U64:
    """Check whether an amount would fit a daily or monthly velocity limit if all undecided cross-group amounts were
    refunded.

    Returns `IN_DOUBT_BIT` if it would, and 0 otherwise. From version 21 on, the amounts that are prepared on the
    opposite side count too, because they may be reversals.
    """
    velocity_row = find_velocity_row(tables.accounts, account_row, side)
    if tables.locks[account_row, SETTLING + side] != 0:
        reserved = CREDITS_RESERVED if side else DEBITS_RESERVED
        refund_low, refund_high = tables.accounts[account_row, reserved], tables.accounts[account_row, reserved + 1]
    else:
        refund_low, refund_high = sum_overdue(tables, tables.counters[NOW], account_row, SHIFT_32 if side else ZERO)
    refund_low, refund_high = add(
        refund_low,
        refund_high,
        tables.velocity_rows[velocity_row, UNDECIDED_USAGE],
        tables.velocity_rows[velocity_row, UNDECIDED_USAGE + 1],
    )
    if work.counts[RULES_VERSION] >= ROUTE_RULES:
        prepared = tables.in_doubt[account_row]
        refund_low, refund_high = add(refund_low, refund_high, prepared[2 - 2 * side], prepared[3 - 2 * side])
    return (
        ZERO
        if _exceeds_period_limit(tables, velocity_row, limit, period, low, high, refund_low, refund_high)
        else IN_DOUBT_BIT
    )
