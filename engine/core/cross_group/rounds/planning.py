"""Enters the transfers and chains of a call into a `RoundTable`, and chooses the carrier of each.

A cross-group transaction travels as ordinary steps if its plan follows from its rows alone, or if it is a chain of
reversals, which first looks up its originals (`originals`). `router.cross_group.planning` gives it the same plan.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.bounds import GROUPS_MAX, TRANSACTION_GROUPS_MAX
from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, cached_jit, helper
from engine.core.cross_group.rounds.coordinators import (
    choose_coordinator,
    find_paying_side,
    has_same_id,
    order_roles,
)
from engine.core.cross_group.rounds.table import (
    AWAITS_FINAL_STEPS,
    CALL,
    CARRIER,
    CLAIM_GROUP,
    GROUP,
    HAS_RESERVATION,
    INTEGERS_TYPE,
    LEFT,
    LEG_COUNT,
    MOVED,
    NEEDS_CLAIMS,
    NEEDS_ORIGINALS,
    PARTICIPANT_COUNT,
    PENDING,
    PHASE,
    PREPARED_COUNT,
    PREPARES_FIRST,
    RETURNED,
    TRAITS,
    WORDS_TYPE,
    Carrier,
    Integers,
    Phase,
)
from engine.core.cross_group.runs.request import is_plain_post
from engine.core.cross_group.step_fields import SIDES_TYPE, read_kind_and_flags
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import (
    AMOUNT,
    FOLLOWED,
    ID,
    LAST_WORD,
    VARIABLE_FLAGS,
    Kind,
    Words,
)
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.u128 import ALL_ONES, ZERO
from engine.core.routing.batch_routing import find_chain_end

LEGS_MAX: Final = TRANSACTION_GROUPS_MAX // 2
"""A chain of this many legs cannot touch too many groups."""
NO_CLAIM: Final = -1

_LOCAL, _RUN, _STEPS, _DRIVER = map(int, Carrier)
_CLAIM, _START = int(Phase.CLAIM), int(Phase.START)
_AMOUNT_HIGH_MAX: Final = np.uint64((1 << 63) // LEGS_MAX)
"""Below this upper word, the amounts of a chain add up without overflow."""
_HASH_MULTIPLIER: Final = np.uint64(0x9E37_79B9_7F4A_7C15)


@helper
def _is_simple_transfer(rows: Words, row: int) -> bool:
    kind, flags = read_kind_and_flags(rows, row)
    reverses_all = kind == Kind.REVERSE and rows[row, AMOUNT + 1] == ALL_ONES
    return bool(kind <= Kind.REVERSE and not flags & VARIABLE_FLAGS and not reverses_all)


@helper
def _is_payment_chain(rows: Words, start: int, end: int) -> bool:
    """Return whether a short chain has only posts and reservations, whose amounts add up without overflow."""
    is_payment = True
    for row in range(start, end):
        is_payment &= read_kind_and_flags(rows, row)[0] <= Kind.RESERVE and rows[row, AMOUNT + 1] < _AMOUNT_HIGH_MAX
    return bool(is_payment)


@helper
def _is_reversal_chain(rows: Words, start: int, end: int) -> bool:
    """Return whether a short chain only reverses fixed amounts of transfers outside itself."""
    is_reversal = True
    for row in range(start, end):
        kind, flags = read_kind_and_flags(rows, row)
        is_reversal &= kind == Kind.REVERSE and not flags & VARIABLE_FLAGS and rows[row, AMOUNT + 1] < _AMOUNT_HIGH_MAX
        for earlier_row in range(start, row):
            is_reversal &= not has_same_id(rows, row, FOLLOWED, earlier_row, ID)
    return bool(is_reversal)


@helper
def _list_roles(sides: Sides, start: int, end: int, roles: Integers) -> int:
    """Write a cross-group transaction's groups as its roles, in ascending order, and return their number."""
    first_role, count = 2 * start, 0
    for row in range(start, end):
        for side in range(2):
            group, is_listed = sides[row, side], False
            for role in range(first_role, first_role + count):
                is_listed |= roles[role, GROUP] == group
            if not is_listed:
                role = first_role + count
                while role > first_role and roles[role - 1, GROUP] > group:
                    roles[role, GROUP], role = roles[role - 1, GROUP], role - 1
                roles[role, GROUP], roles[first_role + count, PREPARES_FIRST] = group, 0
                count += 1
    return count


@helper
def move_role(roles: Integers, first_role: int, last_role: int, group: int, target_role: int) -> bool:
    """Move a group to the first or last of some roles, and keep the order of the others. Return whether it is there."""
    for found_role in range(first_role, last_role + 1):
        if roles[found_role, GROUP] == group:
            prepares_first, direction = roles[found_role, PREPARES_FIRST], 1 if target_role > found_role else -1
            for role in range(found_role, target_role, direction):
                roles[role, GROUP] = roles[role + direction, GROUP]
                roles[role, PREPARES_FIRST] = roles[role + direction, PREPARES_FIRST]
            roles[target_role, GROUP], roles[target_role, PREPARES_FIRST] = group, prepares_first
            return True
    return False


@helper
def _choose_carrier(
    rows: Words, sides: Sides, start: int, end: int, entry: Integers, roles: Integers, chain_groups_max: int
) -> int:
    """Return the cheapest carrier that a transaction allows, and write its roles if it crosses groups."""
    is_local = True
    for row in range(start, end):
        is_local &= sides[row, 0] == sides[start, 0] and sides[row, 1] == sides[start, 0]
    if is_local:
        return _LOCAL
    if end - start > LEGS_MAX:
        return _DRIVER
    entry[PARTICIPANT_COUNT] = count = _list_roles(sides, start, end, roles) - 1
    last_role, coordinator, carrier = 2 * start + count, int(np.int64(sides[end - 1, 1])), _STEPS
    if end - start == 1:
        is_plain = is_plain_post(rows[start, LAST_WORD])
        carrier = _RUN if is_plain else _STEPS if _is_simple_transfer(rows, start) else _DRIVER
    elif count >= chain_groups_max:
        return _DRIVER
    elif _is_payment_chain(rows, start, end):
        coordinator = choose_coordinator(rows, sides, start, end, roles, last_role)
    elif _is_reversal_chain(rows, start, end):
        order_roles(rows, sides, start, end, roles, last_role)
        entry[TRAITS] |= NEEDS_ORIGINALS
        return _STEPS
    else:
        return _DRIVER
    return carrier if move_role(roles, 2 * start, last_role, coordinator, last_role) else _DRIVER


@helper
def _exclude_repeated_id(rows: Words, entries: Integers, transaction: int, owners: Integers) -> None:
    """Leave transactions with the same id to drivers, because they must run one after the other."""
    mixed = (rows[transaction, ID] * _HASH_MULTIPLIER + rows[transaction, ID + 1]) * _HASH_MULTIPLIER
    slot = np.int64(mixed >> SHIFT_32) % len(owners)
    while owners[slot] >= 0:
        if has_same_id(rows, owners[slot], ID, transaction, ID):
            entries[transaction, CARRIER] = entries[owners[slot], CARRIER] = _DRIVER
            break
        slot = (slot + 1) % len(owners)
    owners[slot] = transaction


@helper
def start_steps(rows: Words, sides: Sides, entry: Integers, roles: Integers, amounts: Words, start: int) -> None:
    """Set the traits and the requested amounts of a transaction that travels as ordinary steps, and has its roles."""
    coordinator = roles[2 * start + entry[PARTICIPANT_COUNT], GROUP]
    for row in range(start, start + entry[LEG_COUNT]):
        kind = read_kind_and_flags(rows, row)[0]
        entry[TRAITS] |= HAS_RESERVATION * (kind == Kind.RESERVE)
        # This is rule 12 of `engine.core.cross_group.driver`.
        credits_participant = sides[row, 1 - find_paying_side(rows, row)] != coordinator
        concerns_reservation = Kind.RESERVE <= kind <= Kind.RELEASE
        entry[TRAITS] |= AWAITS_FINAL_STEPS * (credits_participant or concerns_reservation)
        for word in range(2):
            amounts[row, MOVED + word], amounts[row, RETURNED + word] = rows[row, AMOUNT + word], ZERO


@cached_jit(
    (
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        SIDES_TYPE,
        INTEGERS_TYPE,
        INTEGERS_TYPE,
        types.int64,
        types.int64[::1],
        types.int64,
        types.int64,
    )
)
def plan_transactions(
    rows: Words,
    sides: Sides,
    entries: Integers,
    roles: Integers,
    start: int,
    claim_groups: Integers,
    call: int,
    chain_groups_max: int,
) -> tuple[int, int, Integers]:
    """Write the entries and roles of complete chains from the row `start` on. `start_transactions` must follow.

    `claim_groups` has one entry per row, which is `NO_CLAIM` for all legs of a chain or for none. Returns the number of
    plain posts between groups, the number of other cross-group transactions, and all groups that the call needs.
    """
    first_row, table_end, counts = start, start + len(claim_groups), np.zeros(_DRIVER + 1, np.int64)
    is_needed, call_rows = np.zeros(GROUPS_MAX + 1, np.bool_), rows[:table_end]
    while start < table_end:
        end, entry = find_chain_end(call_rows, start), entries[start]
        entry[PENDING] = entry[PARTICIPANT_COUNT] = entry[PREPARED_COUNT] = 0
        entry[LEG_COUNT], entry[CALL] = end - start, call
        entry[TRAITS] = NEEDS_CLAIMS * (claim_groups[start - first_row] != NO_CLAIM)
        entry[CARRIER] = _choose_carrier(rows, sides, start, end, entry, roles, chain_groups_max)
        counts[entry[CARRIER]] += 1
        for row in range(start, end):
            entries[row, CLAIM_GROUP] = claim_group = claim_groups[row - first_row]
            is_needed[sides[row, 0]] = is_needed[sides[row, 1]] = is_needed[claim_group] = True
        start = end
    return counts[_RUN], counts[_STEPS] + counts[_DRIVER], np.flatnonzero(is_needed[:GROUPS_MAX])


@cached_jit(
    (
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        SIDES_TYPE,
        INTEGERS_TYPE,
        INTEGERS_TYPE,
        WORDS_TYPE,
        types.int64,
        types.int64,
        types.boolean,
        types.boolean,
    )
)
def start_transactions(
    rows: Words,
    sides: Sides,
    entries: Integers,
    roles: Integers,
    amounts: Words,
    start: int,
    end: int,
    uses_runs: bool,
    uses_steps: bool,
) -> Integers:
    """Give the planned transactions in a range of rows their first phases, and return those that need digests now."""
    owners, with_steps, count = np.empty(0, np.int64), np.empty(end - start, np.int64), 0
    transaction = start
    while transaction < end:
        entry = entries[transaction]
        if entry[CARRIER] == _STEPS or (entry[CARRIER] == _RUN and not uses_runs):
            if not len(owners):
                owners = np.full(2 * (end - start) + 1, -1, np.int64)
            entry[CARRIER] = _STEPS if uses_steps else _DRIVER
            _exclude_repeated_id(rows, entries, transaction, owners)
        transaction += entry[LEG_COUNT]
    while start < end:
        entry = entries[start]
        entry[PHASE] = _CLAIM if entry[TRAITS] & NEEDS_CLAIMS else LEFT if entry[CARRIER] == _DRIVER else _START
        if entry[CARRIER] != _STEPS:
            entry[TRAITS] &= ~NEEDS_ORIGINALS
        elif entry[TRAITS] & NEEDS_ORIGINALS:
            entry[PHASE] = _CLAIM
        else:
            start_steps(rows, sides, entry, roles, amounts, start)
            with_steps[count] = start
            count += 1
        start += entry[LEG_COUNT]
    return with_steps[:count]


@cached_jit((SIDES_TYPE, INTEGERS_TYPE, types.int64, types.int64, types.boolean[::1]))
def leave_unstarted(sides: Sides, entries: Integers, start: int, end: int, is_excluded: npt.NDArray[np.bool_]) -> None:
    """Make the transactions in a range of rows leave if they have not started, and need a group that a mask selects."""
    while start < end:
        entry = entries[start]
        if entry[PHASE] <= _START and not entry[PENDING]:
            for row in range(start, start + entry[LEG_COUNT]):
                needs_claim_group = entry[PHASE] == _CLAIM and is_excluded[entries[row, CLAIM_GROUP]]
                if needs_claim_group or is_excluded[sides[row, 0]] or is_excluded[sides[row, 1]]:
                    entry[PHASE] = LEFT
        start += entry[LEG_COUNT]
