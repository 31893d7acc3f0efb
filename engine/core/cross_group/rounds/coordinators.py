"""Chooses the coordinator of a short chain, and the order of its participants, from the chain's rows alone.

This is the compiled version of `router.cross_group.coordinator_choice`, which explains the rules, and of
`engine.core.cross_group.prepare_order`. A chain has the rows `start` up to `end`, and the ascending roles from
`2 * start` through `last_role`.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper
from engine.core.cross_group.rounds.table import GROUP, PREPARES_FIRST, Integers
from engine.core.cross_group.step_fields import read_kind_and_flags
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import AMOUNT, DEBIT, LAST_WORD, VARIABLE_FLAGS, Flag, Kind, Words
from engine.core.kernel.stored_records import is_condition
from engine.core.kernel.u128 import ZERO, add, is_less

NO_COORDINATOR: Final = -1
_BALANCING: Final = (int(Flag.BALANCING_DEBIT), int(Flag.BALANCING_CREDIT))


@helper
def has_same_id(rows: Words, row: int, word: int, other_row: int, other_word: int) -> bool:
    """Return whether two rows have the same 128-bit id at the given words."""
    return bool(
        rows[row, word] == rows[other_row, other_word] and rows[row, word + 1] == rows[other_row, other_word + 1]
    )


@helper
def find_paying_side(rows: Words, row: int) -> int:
    """Return 0 if a leg takes money from its debit account, or 1 for a reversal, which keeps its original's order."""
    return int(read_kind_and_flags(rows, row)[0] == Kind.REVERSE)


@helper
def _spends(rows: Words, sides: Sides, start: int, payer_row: int) -> bool:
    """Return whether a leg may take more from its payer than the fixed legs since `start` have left there."""
    if read_kind_and_flags(rows, payer_row)[1] & VARIABLE_FLAGS:
        return True
    out_low = out_high = in_low = in_high = ZERO
    payer_side = find_paying_side(rows, payer_row)
    for row in range(start, payer_row + 1):
        kind, flags = read_kind_and_flags(rows, row)
        low, high = rows[row, AMOUNT], rows[row, AMOUNT + 1]
        for side in range(0 if flags & VARIABLE_FLAGS else 2):
            is_payer = has_same_id(rows, row, DEBIT + 2 * side, payer_row, DEBIT + 2 * payer_side)
            is_payer &= sides[row, side] == sides[payer_row, payer_side]
            if is_payer and side == find_paying_side(rows, row):
                out_low, out_high = add(out_low, out_high, low, high)
            elif is_payer and kind != Kind.RESERVE:
                in_low, in_high = add(in_low, in_high, low, high)
    return is_less(in_low, in_high, out_low, out_high)


@helper
def order_roles(rows: Words, sides: Sides, start: int, end: int, roles: Integers, last_role: int) -> bool:
    """Set `PREPARES_FIRST` in a chain's roles, and return whether its usual coordinator keeps their order."""
    for row in range(start, end):
        if _spends(rows, sides, start, row):
            fills_payee = read_kind_and_flags(rows, row)[1] & _BALANCING[1] != 0
            for role in range(2 * start, last_role + 1):
                roles[role, PREPARES_FIRST] |= roles[role, GROUP] == sides[row, find_paying_side(rows, row)]
                roles[role, PREPARES_FIRST] |= fills_payee and roles[role, GROUP] == sides[row, 1]
    spending_count, follows_usual, keeps_order = 0, False, True
    for role in range(2 * start, last_role + 1):
        if roles[role, PREPARES_FIRST]:
            spending_count += 1
            keeps_order &= not follows_usual
            follows_usual |= roles[role, GROUP] == sides[end - 1, 1]
    for role in range(2 * start, last_role + 1):
        roles[role, PREPARES_FIRST] &= spending_count > 1
    return bool(keeps_order)


@helper
def _has_variable_amount(rows: Words, row: int) -> bool:
    return bool(read_kind_and_flags(rows, row)[1] & VARIABLE_FLAGS != 0 and not is_condition(rows[row, LAST_WORD]))


@helper
def _has_spread_account(rows: Words, sides: Sides, start: int, end: int) -> bool:
    """Return whether a variable leg has a split account that the chain uses in several buckets."""
    is_spread = False
    for row in range(start, end):
        for side in range(2 if _has_variable_amount(rows, row) else 0):
            for other in range(2 * start, 2 * end):
                is_same = has_same_id(rows, row, DEBIT + 2 * side, other // 2, DEBIT + 2 * (other % 2))
                is_spread |= is_same and sides[row, side] != sides[other // 2, other % 2]
    return bool(is_spread)


@helper
def _may_misjudge(rows: Words, sides: Sides, start: int, end: int, group: int) -> bool:
    """Return whether a participant must check a leg against an account that an earlier bounded leg has used.

    `engine.core.cross_group.bounded_legs` defines those legs.
    """
    is_exact, bounded_ends = False, 0  # This has one bit for each of the legs' accounts.
    for row in range(start, end):
        flags = read_kind_and_flags(rows, row)[1]
        is_exact = _has_variable_amount(rows, row) and (is_exact or not flags & Flag.REMAINDER.value)
        is_exact &= sides[row, 0] == group or sides[row, 1] == group
        for side in range(2):
            is_exact &= sides[row, side] == group or not flags & _BALANCING[side]
        for side in range(2):
            if sides[row, side] != group:
                continue
            is_checked = flags & _BALANCING[side] != 0 or not flags & Flag.FORCE.value
            for earlier in range(2 * start, 2 * row + side if is_checked else 0):
                is_same = has_same_id(rows, row, DEBIT + 2 * side, earlier // 2, DEBIT + 2 * (earlier % 2))
                if is_same and bounded_ends >> (earlier - 2 * start) & 1:
                    return True
            bounded_ends |= int(_has_variable_amount(rows, row) and not is_exact) << (2 * (row - start) + side)
    return False


@helper
def choose_coordinator(rows: Words, sides: Sides, start: int, end: int, roles: Integers, last_role: int) -> int:
    """Order the roles of a chain of posts and reservations, and return its coordinator.

    The result is `NO_COORDINATOR` if the choice depends on the accounts' limits, which only a driver reads.
    """
    usual_group = int(np.int64(sides[end - 1, 1]))
    best_group = usual_group if order_roles(rows, sides, start, end, roles, last_role) else roles[last_role, GROUP]
    tested_group, has_variable_amount = NO_COORDINATOR, False
    for row in range(start, end):
        has_variable_amount |= _has_variable_amount(rows, row)
        if is_condition(rows[row, LAST_WORD]):
            tested_group = max(tested_group, int(np.int64(sides[row, 0])))
    first_group = best_group if tested_group == NO_COORDINATOR else tested_group
    if not has_variable_amount:
        return int(first_group)
    # A participant that could misjudge a leg must coordinate instead, so a chain can have only one such group.
    coordinator, misjudging_count = first_group, 0
    for role in range(2 * start, last_role + 1):
        if _may_misjudge(rows, sides, start, end, roles[role, GROUP]):
            coordinator, misjudging_count = roles[role, GROUP], misjudging_count + 1
    return NO_COORDINATOR if misjudging_count > 1 or _has_spread_account(rows, sides, start, end) else int(coordinator)
