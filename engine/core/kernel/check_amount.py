"""Checks a transfer's amount against balance limits, counter overflow and velocity limits.

This module also determines the amount of a balancing transfer and of a full reversal.
"""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import (
    ACCEPTED,
    BUCKET,
    CREDIT_LIMITED,
    CREDITS_POSTED,
    CREDITS_RESERVED,
    DEBIT_LIMITED,
    DEBITS_POSTED,
    DEBITS_RESERVED,
    FLAGS_WORD,
    SHIFT_32,
    TRANSIT,
    allowance_of,
    available,
    exceeds_limit,
    overflows,
    used,
)
from engine.core.kernel.arrays import NOT_RUN, NOW, RULES, RULES_2, RULES_5, Tables, Work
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
from engine.core.kernel.in_doubt import IN_DOUBT, has_open, may_fit, may_suffice, overdue
from engine.core.kernel.stored_records import REVERSE, flags_of, kind_of
from engine.core.kernel.u128 import FULL, I64, ONE, TOP_BIT, U64, ZERO, add, left_of, less, subtract
from engine.core.records import AMOUNT, LAST, Flag, Words
from engine.core.velocity_limits import DAY, DAY_MAX, MONTH, MONTH_MAX, PAYMENT_MAX, UNDECIDED, UNTIL

BALANCING: Final = np.uint64(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
SHORT: Final = np.uint64(1 << 16)
"""The bit added to a refusal reason if this group's bucket is underfunded, but other buckets may cover the amount."""
_SECURED_MAX_HIGH: Final = np.uint64(1 << 46)
"""The high word of 2^110, the amount prepared on an account without a limit if the request would overflow it."""


@helper
def reverses_rest(work: Work, i: I64) -> bool:
    """Return whether a REVERSE record requests the whole remaining amount of its original."""
    if work.counts[RULES] < RULES_2:
        return False
    low, high = _asked(work, i)
    return bool(low & high == FULL)


@helper
def _asked(work: Work, i: I64) -> tuple[U64, U64]:
    """Return the amount that the caller requested. In a step, the batch may hold a prepared amount instead."""
    if len(work.sides) == 0:
        return work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    return work.asked[i, 0], work.asked[i, 1]


@outlined
def judge_open_amount(tables: Tables, work: Work, i: I64, decides: bool, low: U64, high: U64) -> tuple[U64, U64, U64]:
    """Validate a balancing transfer or a full reversal of at most (low, high), and return (refusal, low, high).

    If the transfer spans two groups, only one of them can determine the amount. The other group prepares as much as it
    can, and the transfer is refused if that is not enough.
    """
    last_word, debit, credit = work.batch[i, LAST], work.debit_rows[i], work.credit_rows[i]
    prepared_low, prepared_high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    is_reversal, has_local_side = kind_of(last_word) == REVERSE, debit != NOT_RUN
    is_debit_remote = has_local_side and tables.accounts[debit, FLAGS_WORD] & TRANSIT != ZERO
    is_credit_remote = has_local_side and tables.accounts[credit, FLAGS_WORD] & TRANSIT != ZERO
    by_credit = flags_of(last_word) & BALANCING == FLAG_BALANCING_CREDIT and work.counts[RULES] >= RULES_2
    if has_local_side and not decides and (is_reversal or (by_credit and is_credit_remote)):
        refusal = _doubt_securing(tables, work, i, low, high)
        low, high = _securable(tables, work, i, low, high)
        return refusal, low, high
    caps_by_credit = by_credit and is_debit_remote and (decides or work.counts[RULES] < RULES_5)
    determines_amount = (is_reversal and decides) or caps_by_credit
    if caps_by_credit:
        low, high = _asked(work, i)
    refusal = ACCEPTED
    if has_local_side and not is_reversal:
        refusal, low, high = _balanced(tables, work, i, low, high)
    if has_local_side and refusal == ACCEPTED and (low | high != ZERO or work.counts[RULES] < RULES_2):
        refusal = refuse_amount(tables, work, i, low, high)
    if (
        determines_amount
        and less(prepared_low, prepared_high, low, high)
        and (refusal == ACCEPTED or refusal == OUTCOME_CREDIT_LIMIT_EXCEEDED)
    ):
        debited_here = has_local_side and not (is_credit_remote if is_reversal else is_debit_remote)
        refusal = OUTCOME_CREDIT_LIMIT_EXCEEDED if debited_here else OUTCOME_INSUFFICIENT_FUNDS
    return refusal, low, high


@outlined
def _balanced(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> tuple[U64, U64, U64]:
    """Cap a balancing transfer's amount at the available balance, and return (refusal, low, high).

    A remote side is skipped, because its own group checks it. A bucket that covers only part of the amount is reported
    as underfunded, because other buckets may have the remainder.
    """
    flags, accounts, reason = flags_of(work.batch[i, LAST]), tables.accounts, ACCEPTED
    debit, credit = work.debit_rows[i], work.credit_rows[i]
    tightest_row = debit
    by_debit = flags & FLAG_BALANCING_DEBIT != ZERO and accounts[debit, FLAGS_WORD] & TRANSIT == ZERO
    by_credit = flags & FLAG_BALANCING_CREDIT != ZERO and accounts[credit, FLAGS_WORD] & TRANSIT == ZERO
    if by_debit:
        available_amount = available(accounts, debit, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED)
        if less(available_amount[0], available_amount[1], low, high):
            low, high, tightest_row, reason = (
                available_amount[0],
                available_amount[1],
                debit,
                OUTCOME_INSUFFICIENT_FUNDS,
            )
    if by_credit:
        available_amount = available(accounts, credit, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED)
        if less(available_amount[0], available_amount[1], low, high):
            low, high, tightest_row, reason = (
                available_amount[0],
                available_amount[1],
                credit,
                OUTCOME_CREDIT_LIMIT_EXCEEDED,
            )
    if reason != ACCEPTED and accounts[tightest_row, FLAGS_WORD] & BUCKET != ZERO:
        return reason | SHORT, low, high
    if reason != ACCEPTED and has_open(tables, work, tightest_row):
        return reason | IN_DOUBT, low, high
    if work.counts[RULES] >= RULES_2:
        if by_debit:
            low, high = _fitting(accounts, debit, DEBITS_POSTED, DEBITS_RESERVED, low, high)
        if by_credit:
            low, high = _fitting(accounts, credit, CREDITS_POSTED, CREDITS_RESERVED, low, high)
    return ACCEPTED, low, high


@outlined
def judge_left(tables: Tables, work: Work, i: I64, reason: U64, low: U64, high: U64) -> U64:
    """Check that a bucket covers a measured transfer's amount plus the deficits of the account's other buckets.

    `reason` selects the debit or the credit side, and (low, high) is the total to cover.
    """
    accounts, by_credit = tables.accounts, reason == OUTCOME_CREDIT_LIMIT_EXCEEDED
    account_row = work.credit_rows[i] if by_credit else work.debit_rows[i]
    if work.counts[RULES] < RULES_5 or account_row < 0 or accounts[account_row, FLAGS_WORD] & BUCKET == ZERO:
        return ACCEPTED
    available_low, available_high = _at_most_available(accounts, account_row, np.int64(by_credit), low, high)
    return reason | SHORT if less(available_low, available_high, low, high) else ACCEPTED


@helper
def _fitting(accounts: Words, row: I64, posted: I64, reserved: I64, low: U64, high: U64) -> tuple[U64, U64]:
    """Cap an amount at the largest value that does not overflow this side of the account."""
    used_low, used_high = used(accounts, row, posted, reserved)
    room_low, room_high = subtract(FULL, TOP_BIT - ONE, used_low, used_high)
    return (room_low, room_high) if less(room_low, room_high, low, high) else (low, high)


@outlined
def _doubt_securing(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> U64:
    """Return an in-doubt refusal if undecided amounts could change how much this group can prepare, or `ACCEPTED`."""
    accounts, debited, credited = tables.accounts, work.debit_rows[i], work.credit_rows[i]
    if flags_of(work.batch[i, LAST]) & FLAG_FORCE != ZERO:
        return ACCEPTED
    if kind_of(work.batch[i, LAST]) == REVERSE:
        debited, credited = credited, debited
    if accounts[debited, FLAGS_WORD] & DEBIT_LIMITED != ZERO and has_open(tables, work, debited):
        available_amount = available(accounts, debited, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED)
        if less(available_amount[0], available_amount[1], low, high):
            return OUTCOME_INSUFFICIENT_FUNDS | IN_DOUBT
    if accounts[credited, FLAGS_WORD] & CREDIT_LIMITED != ZERO and has_open(tables, work, credited):
        available_amount = available(
            accounts, credited, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED
        )
        if less(available_amount[0], available_amount[1], low, high):
            return OUTCOME_CREDIT_LIMIT_EXCEEDED | IN_DOUBT
    return ACCEPTED


@outlined
def _securable(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> tuple[U64, U64]:
    """Return how much of an amount this group can prepare. A limit caps the amount instead of refusing the leg."""
    accounts, debited, credited = tables.accounts, work.debit_rows[i], work.credit_rows[i]
    forced = flags_of(work.batch[i, LAST]) & FLAG_FORCE != ZERO
    if kind_of(work.batch[i, LAST]) == REVERSE:
        debited, credited = credited, debited
    low, high = _securable_on(
        accounts, debited, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED, forced, low, high
    )
    return _securable_on(
        accounts, credited, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED, forced, low, high
    )


@outlined
def _securable_on(
    accounts: Words,
    row: I64,
    posted: I64,
    reserved: I64,
    opposite: I64,
    limited: U64,
    forced: bool,
    low: U64,
    high: U64,
) -> tuple[U64, U64]:
    flags = accounts[row, FLAGS_WORD]
    if flags & TRANSIT != ZERO:
        return low, high
    if flags & limited != ZERO and not forced:
        available_amount = available(accounts, row, posted, reserved, opposite, limited)
        if less(available_amount[0], available_amount[1], low, high):
            low, high = available_amount
        return _fitting(accounts, row, posted, reserved, low, high)
    capped_low, capped_high = _fitting(accounts, row, posted, reserved, low, high)
    if (capped_low != low or capped_high != high) and capped_high >= _SECURED_MAX_HIGH:
        return ZERO, _SECURED_MAX_HIGH  # This leaves room for many such transactions on one account.
    return capped_low, capped_high


@helper
def _debit_overflows(accounts: Words, row: I64, low: U64, high: U64, rules: U64) -> bool:
    return overflows(accounts, row, DEBITS_POSTED, DEBITS_RESERVED, low, high, rules)


@helper
def _credit_overflows(accounts: Words, row: I64, low: U64, high: U64, rules: U64) -> bool:
    return overflows(accounts, row, CREDITS_POSTED, CREDITS_RESERVED, low, high, rules)


@helper
def refuse_amount(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> U64:
    """Check an amount against counter overflow and both accounts' balance limits. A REVERSE swaps the accounts."""
    accounts, rules = tables.accounts, work.counts[RULES]
    if kind_of(work.batch[i, LAST]) != REVERSE:
        debited, credited = work.debit_rows[i], work.credit_rows[i]
        if _debit_overflows(accounts, debited, low, high, rules):
            return may_fit(
                tables, work, debited, DEBITS_POSTED, DEBITS_RESERVED, low, high, OUTCOME_DEBIT_ACCOUNT_OVERFLOW
            )
        if _credit_overflows(accounts, credited, low, high, rules):
            return may_fit(
                tables, work, credited, CREDITS_POSTED, CREDITS_RESERVED, low, high, OUTCOME_CREDIT_ACCOUNT_OVERFLOW
            )
    else:
        debited, credited = work.credit_rows[i], work.debit_rows[i]
        if _credit_overflows(accounts, credited, low, high, rules):
            return may_fit(
                tables, work, credited, CREDITS_POSTED, CREDITS_RESERVED, low, high, OUTCOME_DEBIT_ACCOUNT_OVERFLOW
            )
        if _debit_overflows(accounts, debited, low, high, rules):
            return may_fit(
                tables, work, debited, DEBITS_POSTED, DEBITS_RESERVED, low, high, OUTCOME_CREDIT_ACCOUNT_OVERFLOW
            )
    if flags_of(work.batch[i, LAST]) & FLAG_FORCE != ZERO:
        return ACCEPTED
    if exceeds_limit(accounts, debited, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED, low, high):
        limit = DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED
        refusal = may_suffice(tables, work, debited, *limit, low, high, OUTCOME_INSUFFICIENT_FUNDS)
        return _short_if_bucket(accounts, debited, refusal)
    if exceeds_limit(accounts, credited, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED, low, high):
        limit = CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED
        refusal = may_suffice(tables, work, credited, *limit, low, high, OUTCOME_CREDIT_LIMIT_EXCEEDED)
        return _short_if_bucket(accounts, credited, refusal)
    return ACCEPTED


@outlined
def _short_if_bucket(accounts: Words, row: I64, reason: U64) -> U64:
    return reason | SHORT if accounts[row, FLAGS_WORD] & BUCKET != ZERO else reason


# Velocity limits (`engine.core.velocity_limits`).


@helper
def refuse_allowances(tables: Tables, work: Work, i: I64) -> U64:
    """Check a POST or RESERVE against the velocity limits of both accounts."""
    low, high = _asked(work, i)
    debit_velocity_row = allowance_of(tables.accounts, work.debit_rows[i], np.int64(0))
    credit_velocity_row = allowance_of(tables.accounts, work.credit_rows[i], np.int64(1))
    if _has_room(tables.allowances, debit_velocity_row, low, high) and _has_room(
        tables.allowances, credit_velocity_row, low, high
    ):
        return ACCEPTED
    return _refuse_by_allowances(tables, work, i)


@helper
def _has_room(allowances: Words, at: I64, low: U64, high: U64) -> bool:
    """Return whether an amount certainly passes a row's velocity limits. This fast path ignores the ends of periods."""
    if at < 0:
        return True
    day_low, day_high = add(allowances[at, DAY], allowances[at, DAY + 1], low, high)
    month_low, month_high = add(allowances[at, MONTH], allowances[at, MONTH + 1], low, high)
    return not (
        (high | allowances[at, DAY + 1] | allowances[at, MONTH + 1]) >= TOP_BIT
        or less(allowances[at, PAYMENT_MAX], allowances[at, PAYMENT_MAX + 1], low, high)
        or less(allowances[at, DAY_MAX], allowances[at, DAY_MAX + 1], day_low, day_high)
        or less(allowances[at, MONTH_MAX], allowances[at, MONTH_MAX + 1], month_low, month_high)
    )


@outlined
def _refuse_by_allowances(tables: Tables, work: Work, i: I64) -> U64:
    """Run the full velocity limit check. The monthly limit is reported before the daily limit."""
    flags, accounts, velocity_rows = flags_of(work.batch[i, LAST]), tables.accounts, tables.allowances
    if flags & FLAG_FORCE != ZERO:
        return ACCEPTED
    for side in range(2):
        account_row = work.credit_rows[i] if side else work.debit_rows[i]
        velocity_row = allowance_of(accounts, account_row, side)
        if velocity_row < 0:
            continue
        low, high = _asked(work, i)
        if flags & (FLAG_BALANCING_CREDIT if side else FLAG_BALANCING_DEBIT) != ZERO:
            low, high = _at_most_available(accounts, account_row, side, low, high)
        # A side's outcomes are numbered consecutively: payment, day, month.
        reason = OUTCOME_CREDIT_PAYMENT_MAX_EXCEEDED if side else OUTCOME_DEBIT_PAYMENT_MAX_EXCEEDED
        if less(velocity_rows[velocity_row, PAYMENT_MAX], velocity_rows[velocity_row, PAYMENT_MAX + 1], low, high):
            return reason
        if _exceeds(tables, velocity_row, MONTH_MAX, MONTH, low, high, ZERO, ZERO):
            return (reason + ONE + ONE) | _doubt(tables, account_row, side, MONTH_MAX, MONTH, low, high)
        if _exceeds(tables, velocity_row, DAY_MAX, DAY, low, high, ZERO, ZERO):
            return (reason + ONE) | _doubt(tables, account_row, side, DAY_MAX, DAY, low, high)
    return ACCEPTED


@outlined
def _at_most_available(accounts: Words, row: I64, side: I64, low: U64, high: U64) -> tuple[U64, U64]:
    if side:
        available_amount = available(accounts, row, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED)
    else:
        available_amount = available(accounts, row, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED)
    return available_amount if less(available_amount[0], available_amount[1], low, high) else (low, high)


@helper
def _exceeds(
    tables: Tables, at: I64, limit: I64, period: I64, low: U64, high: U64, back_low: U64, back_high: U64
) -> bool:
    """Return whether an amount exceeds a period's remaining limit, after the given refund is taken off its usage."""
    velocity_rows = tables.allowances
    available_low, available_high = velocity_rows[at, limit], velocity_rows[at, limit + 1]
    if available_low & available_high != FULL and tables.counters[NOW] <= velocity_rows[at, period + UNTIL]:
        spent_low, spent_high = left_of(velocity_rows[at, period], velocity_rows[at, period + 1], back_low, back_high)
        available_low, available_high = left_of(available_low, available_high, spent_low, spent_high)
    return less(available_low, available_high, low, high)


@outlined
def _doubt(tables: Tables, row: I64, side: I64, limit: I64, period: I64, low: U64, high: U64) -> U64:
    """Return `IN_DOUBT_BIT` if the amount would fit a period's limit after all undecided amounts were refunded,
    or 0.
    """
    velocity_row = allowance_of(tables.accounts, row, side)
    refund_low, refund_high = overdue(tables, tables.counters[NOW], row, SHIFT_32 if side else ZERO)
    refund_low, refund_high = add(
        refund_low,
        refund_high,
        tables.allowances[velocity_row, UNDECIDED],
        tables.allowances[velocity_row, UNDECIDED + 1],
    )
    return ZERO if _exceeds(tables, velocity_row, limit, period, low, high, refund_low, refund_high) else IN_DOUBT
