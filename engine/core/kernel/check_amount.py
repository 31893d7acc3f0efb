"""Judging how much a transfer moves in the compiled kernel: by limits, by what accounts hold at all, and, of one that
balances or reverses all that is left, by what there is."""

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
"""Set beside a reason that only this group's bucket has: others may suffice."""
_SECURED_MAX_HIGH: Final = np.uint64(1 << 46)
"""2^110, its upper word: secured on an account without a limit, where more is asked for than an account can hold."""


@helper
def reverses_rest(work: Work, i: I64) -> bool:
    """Whether record `i`, a REVERSE, gives back all that is left."""
    if work.counts[RULES] < RULES_2:
        return False
    low, high = _asked(work, i)
    return bool(low & high == FULL)


@helper
def _asked(work: Work, i: I64) -> tuple[U64, U64]:
    """Return the amount that record `i` asks for; that in the batch may be what another group has secured of it."""
    if len(work.sides) == 0:
        return work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    return work.asked[i, 0], work.asked[i, 1]


@outlined
def judge_open_amount(tables: Tables, work: Work, i: I64, decides: bool, low: U64, high: U64) -> tuple[U64, U64, U64]:
    """Judge what moves as much as it can: a balancing transfer, or a REVERSE of all that is left (low, high).

    Over two groups, only one of them can say how much that is. The other one secures as much as it can, which must then
    suffice. Returns (refusal, amount).
    """
    meta, debit, credit = work.batch[i, LAST], work.debit_rows[i], work.credit_rows[i]
    told_low, told_high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    reverses, runs = kind_of(meta) == REVERSE, debit != NOT_RUN
    far_debit = runs and tables.accounts[debit, FLAGS_WORD] & TRANSIT != ZERO
    far_credit = runs and tables.accounts[credit, FLAGS_WORD] & TRANSIT != ZERO
    by_credit = flags_of(meta) & BALANCING == FLAG_BALANCING_CREDIT and work.counts[RULES] >= RULES_2
    if runs and not decides and (reverses or (by_credit and far_credit)):
        refusal = _doubt_securing(tables, work, i, low, high)
        low, high = _securable(tables, work, i, low, high)
        return refusal, low, high
    measures = by_credit and far_debit and (decides or work.counts[RULES] < RULES_5)
    finds = (reverses and decides) or measures
    if measures:
        low, high = _asked(work, i)
    refusal = ACCEPTED
    if runs and not reverses:
        refusal, low, high = _balanced(tables, work, i, low, high)
    if runs and refusal == ACCEPTED and (low | high != ZERO or work.counts[RULES] < RULES_2):
        refusal = refuse_amount(tables, work, i, low, high)
    if (
        finds
        and less(told_low, told_high, low, high)
        and (refusal == ACCEPTED or refusal == OUTCOME_CREDIT_LIMIT_EXCEEDED)
    ):
        debited_here = runs and not (far_credit if reverses else far_debit)
        refusal = OUTCOME_CREDIT_LIMIT_EXCEEDED if debited_here else OUTCOME_INSUFFICIENT_FUNDS
    return refusal, low, high


@outlined
def _balanced(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> tuple[U64, U64, U64]:
    """Cut the amount of a balancing transfer down to what is available: (refusal, amount).

    A transit account is balanced by nothing: that account's own group does it. A bucket that covers a part is short:
    other groups may have the rest.
    """
    flags, accounts, reason = flags_of(work.batch[i, LAST]), tables.accounts, ACCEPTED
    debit, credit = work.debit_rows[i], work.credit_rows[i]
    least = debit
    by_debit = flags & FLAG_BALANCING_DEBIT != ZERO and accounts[debit, FLAGS_WORD] & TRANSIT == ZERO
    by_credit = flags & FLAG_BALANCING_CREDIT != ZERO and accounts[credit, FLAGS_WORD] & TRANSIT == ZERO
    if by_debit:
        most = available(accounts, debit, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED)
        if less(most[0], most[1], low, high):
            low, high, least, reason = most[0], most[1], debit, OUTCOME_INSUFFICIENT_FUNDS
    if by_credit:
        most = available(accounts, credit, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED)
        if less(most[0], most[1], low, high):
            low, high, least, reason = most[0], most[1], credit, OUTCOME_CREDIT_LIMIT_EXCEEDED
    if reason != ACCEPTED and accounts[least, FLAGS_WORD] & BUCKET != ZERO:
        return reason | SHORT, low, high
    if reason != ACCEPTED and has_open(tables, work, least):
        return reason | IN_DOUBT, low, high
    if work.counts[RULES] >= RULES_2:
        if by_debit:
            low, high = _fitting(accounts, debit, DEBITS_POSTED, DEBITS_RESERVED, low, high)
        if by_credit:
            low, high = _fitting(accounts, credit, CREDITS_POSTED, CREDITS_RESERVED, low, high)
    return ACCEPTED, low, high


@outlined
def judge_left(tables: Tables, work: Work, i: I64, reason: U64, low: U64, high: U64) -> U64:
    """Judge a measured transfer by the bucket that `reason` names: it must have so much, for what moves and for what
    other buckets owe."""
    accounts, by_credit = tables.accounts, reason == OUTCOME_CREDIT_LIMIT_EXCEEDED
    row = work.credit_rows[i] if by_credit else work.debit_rows[i]
    if work.counts[RULES] < RULES_5 or row < 0 or accounts[row, FLAGS_WORD] & BUCKET == ZERO:
        return ACCEPTED
    most_low, most_high = _at_most_available(accounts, row, np.int64(by_credit), low, high)
    return reason | SHORT if less(most_low, most_high, low, high) else ACCEPTED


@helper
def _fitting(accounts: Words, row: I64, posted: I64, reserved: I64, low: U64, high: U64) -> tuple[U64, U64]:
    """Cut an amount down to what this side can hold at all."""
    used_low, used_high = used(accounts, row, posted, reserved)
    room_low, room_high = subtract(FULL, TOP_BIT - ONE, used_low, used_high)
    return (room_low, room_high) if less(room_low, room_high, low, high) else (low, high)


@outlined
def _doubt_securing(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> U64:
    """Return why it is in doubt how much this group can secure; `ACCEPTED` if it is certain."""
    accounts, debited, credited = tables.accounts, work.debit_rows[i], work.credit_rows[i]
    if flags_of(work.batch[i, LAST]) & FLAG_FORCE != ZERO:
        return ACCEPTED
    if kind_of(work.batch[i, LAST]) == REVERSE:
        debited, credited = credited, debited
    if accounts[debited, FLAGS_WORD] & DEBIT_LIMITED != ZERO and has_open(tables, work, debited):
        most = available(accounts, debited, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED)
        if less(most[0], most[1], low, high):
            return OUTCOME_INSUFFICIENT_FUNDS | IN_DOUBT
    if accounts[credited, FLAGS_WORD] & CREDIT_LIMITED != ZERO and has_open(tables, work, credited):
        most = available(accounts, credited, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED)
        if less(most[0], most[1], low, high):
            return OUTCOME_CREDIT_LIMIT_EXCEEDED | IN_DOUBT
    return ACCEPTED


@outlined
def _securable(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> tuple[U64, U64]:
    """Return how much of an amount this group can secure: a limit is no reason to refuse what may move less."""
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
        most = available(accounts, row, posted, reserved, opposite, limited)
        if less(most[0], most[1], low, high):
            low, high = most
        return _fitting(accounts, row, posted, reserved, low, high)
    fits_low, fits_high = _fitting(accounts, row, posted, reserved, low, high)
    if (fits_low != low or fits_high != high) and fits_high >= _SECURED_MAX_HIGH:
        return ZERO, _SECURED_MAX_HIGH  # so that many of these can be under way on one account
    return fits_low, fits_high


@helper
def _debit_overflows(accounts: Words, row: I64, low: U64, high: U64, rules: U64) -> bool:
    return overflows(accounts, row, DEBITS_POSTED, DEBITS_RESERVED, low, high, rules)


@helper
def _credit_overflows(accounts: Words, row: I64, low: U64, high: U64, rules: U64) -> bool:
    return overflows(accounts, row, CREDITS_POSTED, CREDITS_RESERVED, low, high, rules)


@helper
def refuse_amount(tables: Tables, work: Work, i: I64, low: U64, high: U64) -> U64:
    """Judge bounds and limits. A REVERSE debits its credit account, and credits its debit account."""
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


# Limits over time (`engine.core.velocity_limits`).


@helper
def refuse_allowances(tables: Tables, work: Work, i: I64) -> U64:
    """Judge a POST or RESERVE by the allowances of its accounts."""
    low, high = _asked(work, i)
    debits = allowance_of(tables.accounts, work.debit_rows[i], np.int64(0))
    credits = allowance_of(tables.accounts, work.credit_rows[i], np.int64(1))
    if _has_room(tables.allowances, debits, low, high) and _has_room(tables.allowances, credits, low, high):
        return ACCEPTED
    return _refuse_by_allowances(tables, work, i)


@helper
def _has_room(allowances: Words, at: I64, low: U64, high: U64) -> bool:
    """Whether an amount passes for certain, as most do: even if what counts is of a day that is over."""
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
    """The month is told before the day."""
    flags, accounts, allowances = flags_of(work.batch[i, LAST]), tables.accounts, tables.allowances
    if flags & FLAG_FORCE != ZERO:
        return ACCEPTED
    for side in range(2):
        row = work.credit_rows[i] if side else work.debit_rows[i]
        at = allowance_of(accounts, row, side)
        if at < 0:
            continue
        low, high = _asked(work, i)
        if flags & (FLAG_BALANCING_CREDIT if side else FLAG_BALANCING_DEBIT) != ZERO:
            low, high = _at_most_available(accounts, row, side, low, high)
        # The outcomes of a side follow each other as its limits do.
        reason = OUTCOME_CREDIT_PAYMENT_MAX_EXCEEDED if side else OUTCOME_DEBIT_PAYMENT_MAX_EXCEEDED
        if less(allowances[at, PAYMENT_MAX], allowances[at, PAYMENT_MAX + 1], low, high):
            return reason
        if _exceeds(tables, at, MONTH_MAX, MONTH, low, high, ZERO, ZERO):
            return (reason + ONE + ONE) | _doubt(tables, row, side, MONTH_MAX, MONTH, low, high)
        if _exceeds(tables, at, DAY_MAX, DAY, low, high, ZERO, ZERO):
            return (reason + ONE) | _doubt(tables, row, side, DAY_MAX, DAY, low, high)
    return ACCEPTED


@outlined
def _at_most_available(accounts: Words, row: I64, side: I64, low: U64, high: U64) -> tuple[U64, U64]:
    if side:
        most = available(accounts, row, CREDITS_POSTED, CREDITS_RESERVED, DEBITS_POSTED, CREDIT_LIMITED)
    else:
        most = available(accounts, row, DEBITS_POSTED, DEBITS_RESERVED, CREDITS_POSTED, DEBIT_LIMITED)
    return most if less(most[0], most[1], low, high) else (low, high)


@helper
def _exceeds(
    tables: Tables, at: I64, limit: I64, period: I64, low: U64, high: U64, back_low: U64, back_high: U64
) -> bool:
    """Whether the first amount is more than a period has left, were the second one given back."""
    allowances = tables.allowances
    most_low, most_high = allowances[at, limit], allowances[at, limit + 1]
    if most_low & most_high != FULL and tables.counters[NOW] <= allowances[at, period + UNTIL]:
        spent_low, spent_high = left_of(allowances[at, period], allowances[at, period + 1], back_low, back_high)
        most_low, most_high = left_of(most_low, most_high, spent_low, spent_high)
    return less(most_low, most_high, low, high)


@outlined
def _doubt(tables: Tables, row: I64, side: I64, limit: I64, period: I64, low: U64, high: U64) -> U64:
    """Return `IN_DOUBT` if a period would have enough left, should other groups give back all that they may."""
    at = allowance_of(tables.accounts, row, side)
    back_low, back_high = overdue(tables, tables.counters[NOW], row, SHIFT_32 if side else ZERO)
    back_low, back_high = add(
        back_low, back_high, tables.allowances[at, UNDECIDED], tables.allowances[at, UNDECIDED + 1]
    )
    return ZERO if _exceeds(tables, at, limit, period, low, high, back_low, back_high) else IN_DOUBT
