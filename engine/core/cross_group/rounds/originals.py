"""Completes the plan of a chain of reversals from the lookups of its original transfers.

A reversal runs in the groups of its original, under that original's coordinator. Each group of each leg is therefore
asked for the leg's original, in the round that claims the ids. The chain stays in its table if every response shows the
leg's own groups and accounts, and if all name the same one of the chain's groups as the coordinator. A
`router.cross_group.planner.TransactionPlanner` would build the same plan from those responses. Any other chain gets a
driver after its claims, and that driver repeats the lookups.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, cached_jit, helper
from engine.core.cross_group.rounds.planning import move_role, start_steps
from engine.core.cross_group.rounds.responses import count_passed
from engine.core.cross_group.rounds.table import (
    CARRIER,
    GROUP,
    HAS_COORDINATOR,
    INTEGERS_TYPE,
    LEG_COUNT,
    PARTICIPANT_COUNT,
    PREPARES_FIRST,
    TRAITS,
    WORDS_TYPE,
    Carrier,
    Integers,
)
from engine.core.cross_group.step_fields import SIDES_TYPE
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import DEBIT, Words

ORIGINAL_WORDS: Final = 5
"""The words of a lookup's entry. The first has the status, both groups and the coordinator, and the accounts follow."""
_FOUND: Final = 1
_DRIVER: Final = int(Carrier.DRIVER)


@helper
def _matches_leg(rows: Words, sides: Sides, row: int, original: Words) -> bool:
    expected = _FOUND | np.int64(sides[row, 0]) << 16 | np.int64(sides[row, 1]) << 32
    is_same = np.int64(original[0]) & 0xFFFF_FFFF_FFFF == expected
    for word in range(1, ORIGINAL_WORDS):
        is_same &= original[word] == rows[row, DEBIT + word - 1]
    return bool(is_same)


@helper
def _assign_roles(sides: Sides, entry: Integers, roles: Integers, start: int, coordinator: int) -> bool:
    """Order a chain's ascending roles for its coordinator, and return False if that group is not among them."""
    first_role, last_role = 2 * start, 2 * start + entry[PARTICIPANT_COUNT]
    if not move_role(roles, first_role, last_role, coordinator, last_role):
        return False
    # This is rule 3 of `engine.core.cross_group.driver`.
    first_group = int(np.int64(sides[start + entry[LEG_COUNT] - 1, 1]))
    if move_role(roles, first_role, last_role - 1, first_group, first_role):
        roles[first_role, PREPARES_FIRST] = 1
    return True


@cached_jit(
    (
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        SIDES_TYPE,
        INTEGERS_TYPE,
        INTEGERS_TYPE,
        WORDS_TYPE,
        INTEGERS_TYPE,
        CONTIGUOUS_REQUEST_ROWS_TYPE,
    )
)
def record_originals(
    rows: Words, sides: Sides, entries: Integers, roles: Integers, amounts: Words, sends: Integers, originals: Words
) -> Integers:
    """Record a group's response to lookups, and return the transactions that need their digests now.

    `originals` has shape (n, 5) for `n` sends. Pass zeros if the request has failed.
    """
    planned, count = np.empty(len(sends), np.int64), 0
    for index in range(len(sends)):
        start, coordinator = sends[index, 0], int(np.int64(originals[index, 0])) >> 48 & 0xFFFF
        entry, is_usual = entries[start], _matches_leg(rows, sides, sends[index, 1], originals[index])
        if entry[TRAITS] & HAS_COORDINATOR:
            is_usual &= coordinator == roles[2 * start + entry[PARTICIPANT_COUNT], GROUP]
        elif is_usual and _assign_roles(sides, entry, roles, start, coordinator):
            entry[TRAITS] |= HAS_COORDINATOR
            start_steps(rows, sides, entry, roles, amounts, start)
            planned[count] = start
            count += 1
        else:
            is_usual = False
        if not is_usual:
            entry[CARRIER] = _DRIVER
        count_passed(entry)
    return planned[:count]
