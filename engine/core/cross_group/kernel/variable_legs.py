"""Determines and validates the amounts of a chain's variable legs, which have a BALANCING flag or the flag REMAINDER.

A variable leg first gets its amount, and is then validated like a leg of that fixed amount. The *wanted* amount is the
requested amount, but for a REMAINDER leg at most the part of the payment that the preceding legs left unpaid.
`engine.core.cross_group.bounded_legs` explains how such a chain runs across groups.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT
from engine.core.formats.records import AMOUNT, LAST_WORD, VARIABLE_FLAGS
from engine.core.kernel.accounts import ACCEPTED, has_velocity_rows
from engine.core.kernel.arrays import GROUP, LEG_REMOTE, LedgerTables, StepArrays, WorkArrays
from engine.core.kernel.check_amount import (
    cap_balancing_amount,
    check_balance_limits,
    check_velocity_limits,
    read_requested_amount,
)
from engine.core.kernel.check_transfer import check_without_amount
from engine.core.kernel.conditions import check_condition
from engine.core.kernel.constants import (
    FLAG_BALANCING_CREDIT,
    FLAG_BALANCING_DEBIT,
    FLAG_REMAINDER,
    OUTCOME_CREDIT_ACCOUNT_OVERFLOW,
    OUTCOME_DEBIT_ACCOUNT_OVERFLOW,
)
from engine.core.kernel.stored_records import (
    RESERVE,
    extract_flag_bits,
    extract_kind,
    extract_leg,
    is_condition,
    is_payment,
)
from engine.core.kernel.u128 import I64, ONE, U64, ZERO, add, is_less, subtract
from engine.core.outcomes import build_precedence_ranks
from engine.core.split.kernel.marks import UNDERFUNDED_BIT

_VARIABLE_FLAGS: Final = np.uint64(VARIABLE_FLAGS)
_PROVISIONAL: Final = UNDERFUNDED_BIT | IN_DOUBT_BIT
_RANKS: Final = build_precedence_ranks()
_RANK_COUNT: Final = np.uint64(len(_RANKS))
_SHIFT_63: Final = np.uint64(63)
_BOUND_MAX_HIGH: Final = np.uint64(1 << 46)
"""The upper 64 bits of 2^110. That is the bound of a leg that only overflow limits, which leaves room for others."""


@helper
def is_variable(last_word: U64) -> bool:
    """Return whether the amount of a leg of a chain depends on balances."""
    return bool(extract_flag_bits(last_word) & _VARIABLE_FLAGS != ZERO and extract_kind(last_word) <= RESERVE)


@helper
def is_remainder(last_word: U64) -> bool:
    """Return whether a variable leg pays what the preceding leg left unpaid."""
    return bool(extract_flag_bits(last_word) & FLAG_REMAINDER != ZERO)


@helper
def cap_wanted_amount(work: WorkArrays, record_index: I64, unpaid_low: U64, unpaid_high: U64) -> tuple[U64, U64]:
    """Return the smaller of a variable leg's requested amount and the unpaid part of its payment."""
    low, high = read_requested_amount(work, record_index)
    return (low, high) if is_less(low, high, unpaid_low, unpaid_high) else (unpaid_low, unpaid_high)


@outlined
def is_exact_leg(tables: LedgerTables, work: WorkArrays, row_index: I64, follows_exact_leg: bool) -> bool:
    """Return whether a leg of a cross-group chain is variable, and this group can determine its amount alone."""
    last_word, group = work.batch[row_index, LAST_WORD], tables.counters[GROUP]
    flags = extract_flag_bits(last_word)
    is_debit_local, is_credit_local = work.sides[row_index, 0] == group, work.sides[row_index, 1] == group
    if not is_variable(last_word) or (flags & FLAG_REMAINDER != ZERO and not follows_exact_leg):
        return False
    if flags & FLAG_BALANCING_DEBIT != ZERO and not is_debit_local:
        return False
    return bool(is_credit_local or (is_debit_local and flags & FLAG_BALANCING_CREDIT == ZERO))


@helper
def follows_leg(work: WorkArrays, row_index: I64, first_row: I64) -> bool:
    """Return whether a numbered row of a step holds the leg right after that of the previous row."""
    if row_index == first_row:
        return False
    return bool(
        extract_leg(work.batch[row_index, LAST_WORD]) == extract_leg(work.batch[row_index - 1, LAST_WORD]) + ONE
    )


@outlined
def _measure(tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64) -> tuple[U64, U64, U64]:
    """Check all but a leg's amount, cap the amount by this group's balancing sides, and return (refusal, low, high)."""
    refusal = check_without_amount(tables, work, record_index)
    if refusal != ACCEPTED or work.debit_rows[record_index] == LEG_REMOTE:
        return refusal, low, high
    if is_condition(work.batch[record_index, LAST_WORD]):
        return check_condition(tables, work, record_index), ZERO, ZERO
    return cap_balancing_amount(tables, work, record_index, low, high)


@outlined
def _check_amount(tables: LedgerTables, work: WorkArrays, record_index: I64, low: U64, high: U64) -> U64:
    """Check the amount of a variable leg against the velocity and balance limits of its accounts in this group."""
    debit, credit, row = work.debit_rows[record_index], work.credit_rows[record_index], work.batch[record_index]
    if low | high == ZERO or debit == LEG_REMOTE:
        return ACCEPTED
    if has_velocity_rows(tables.accounts, debit, credit) and is_payment(row[LAST_WORD]):
        # The velocity check reads the requested amount, which a step keeps outside the row.
        requested = row[AMOUNT:] if len(work.sides) == 0 else work.requested[record_index]
        requested_low, requested_high = requested[0], requested[1]
        requested[0], requested[1] = low, high
        refusal = check_velocity_limits(tables, work, record_index)
        requested[0], requested[1] = requested_low, requested_high
        if refusal != ACCEPTED:
            return refusal
    return check_balance_limits(tables, work, record_index, low, high)


@outlined
def check_exact_leg(
    tables: LedgerTables, work: WorkArrays, record_index: I64, wanted_low: U64, wanted_high: U64
) -> tuple[U64, U64, U64]:
    """Validate a variable leg whose amount depends only on this group's accounts, and return (refusal, low, high)."""
    refusal, low, high = _measure(tables, work, record_index, wanted_low, wanted_high)
    return refusal if refusal != ACCEPTED else _check_amount(tables, work, record_index, low, high), low, high


@outlined
def check_bounded_leg(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, record_index: I64, wanted_low: U64, wanted_high: U64
) -> tuple[U64, U64, U64]:
    """Find the most that this participant accepts of a leg whose amount it cannot know. Returns (refusal, low, high).

    If a larger amount would be refused, the reason is written to `steps.returned`. A binary search finds the bound,
    because every check that passes an amount passes all smaller amounts.
    """
    refusal, refused_low, refused_high = _measure(tables, work, record_index, wanted_low, wanted_high)
    if refusal != ACCEPTED or work.debit_rows[record_index] == LEG_REMOTE:
        return refusal, work.requested[record_index, 0], work.requested[record_index, 1]
    refusal = _check_amount(tables, work, record_index, refused_low, refused_high)
    if refusal == ACCEPTED:
        return ACCEPTED, refused_low, refused_high
    low = high = ZERO
    while True:
        gap_low, gap_high = subtract(refused_low, refused_high, low, high)
        if gap_high == ZERO and gap_low <= ONE:
            break
        middle_low, middle_high = add(low, high, (gap_low >> ONE) | (gap_high << _SHIFT_63), gap_high >> ONE)
        middle_refusal = _check_amount(tables, work, record_index, middle_low, middle_high)
        if middle_refusal == ACCEPTED:
            low, high = middle_low, middle_high
        else:
            refusal, refused_low, refused_high = middle_refusal, middle_low, middle_high
    reason = refusal & ~_PROVISIONAL
    is_overflow = reason == OUTCOME_DEBIT_ACCOUNT_OVERFLOW or reason == OUTCOME_CREDIT_ACCOUNT_OVERFLOW
    if is_overflow and high >= _BOUND_MAX_HIGH:
        low, high = ZERO, _BOUND_MAX_HIGH
    elif refusal != reason:
        return refusal, low, high
    steps.returned[record_index, 0] = reason
    return ACCEPTED, low, high


@outlined
def check_decided_leg(
    tables: LedgerTables, work: WorkArrays, record_index: I64, bound_reason: U64, wanted_low: U64, wanted_high: U64
) -> tuple[U64, U64, U64]:
    """Determine and validate a variable leg as the coordinator, and return (refusal, low, high).

    The leg's row holds the participants' lowest bound. `bound_reason` refuses a larger amount, and is 0 for a cap.
    """
    if bound_reason >= _RANK_COUNT or _RANKS[bound_reason] == 0:
        bound_reason = ZERO
    bound_low, bound_high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    if bound_reason == ZERO and is_less(bound_low, bound_high, wanted_low, wanted_high):
        wanted_low, wanted_high = bound_low, bound_high
    refusal, low, high = _measure(tables, work, record_index, wanted_low, wanted_high)
    if refusal != ACCEPTED:
        return refusal, low, high
    refusal = _check_amount(tables, work, record_index, low, high)
    if is_less(bound_low, bound_high, low, high):
        is_final = refusal != ACCEPTED and refusal & _PROVISIONAL == ZERO
        if not is_final or _RANKS[refusal] >= _RANKS[bound_reason]:
            refusal = bound_reason
    return refusal, low, high
