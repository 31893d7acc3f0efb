"""The compiled loops with which a router takes many simple transactions through their steps, without a driver for each.

**The problem.** A driver with its plan, commands and replies costs a router as much as its steps cost the leaders.
Nearly every transaction succeeds in each step, and its next step then follows from its rows alone.

**The steps.** A transaction is *simple* if it needs no lookup, and if its participants may prepare concurrently
(`mask_simple`). Its coordinator is the group of its last credit account.

1. `pack_steps` builds a RESERVE step for each participant.
2. After `record_responses` has seen every participant prepare, `pack_steps` builds the DECIDE step.
3. After the coordinator has posted, it builds the COMMIT or HOLD steps. The caller waits for them unless they only
   debit plain posts (rule 12 of `engine.core.cross_group.driver`).
4. `collect_ended` returns the outcomes.

**The invariant.** Each step has exactly the bytes that a driver would have sent, so the groups have no rules for
arrays. An array handles only success. After any other response, the whole transaction *leaves* the array, and a driver
continues from the responses so far. Refusals, retries, conflicts and withdrawals thus have a single implementation.

**After a crash.** Recovery workers finish the open transactions, as they do for a driver.

**Example.** A buyer in group 0 pays a shop in group 1, which pays a fee to group 2. Groups 0 and 1 prepare, group 2
decides, and the caller receives POSTED after both have committed. If group 0 refuses, a driver takes over with that
refusal and group 1's prepare. It has group 2 log the refusal, and group 1 release.
"""

from enum import IntEnum
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.bounds import TRANSACTION_GROUPS_MAX
from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, REQUEST_ROWS_TYPE, cached_jit, helper
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_fields import (
    DIGEST_WORD,
    ROWS_WORD,
    SIDES_TYPE,
    STEP_WORD,
    TIME_WORD,
    read_kind_and_flags,
)
from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, Sides
from engine.core.cross_group.step_responses import ON_RECORD
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    ID,
    LAST_WORD,
    LEG_SHIFT,
    RECORD_WORDS,
    VARIABLE_FLAGS,
    Kind,
    Words,
)
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.u128 import ALL_ONES, ZERO, add, is_less
from engine.core.outcomes import Outcome

Integers: TypeAlias = npt.NDArray[np.int64]
Mask: TypeAlias = npt.NDArray[np.bool_]

LEGS_MAX: Final = TRANSACTION_GROUPS_MAX // 2
"""A chain of this many legs cannot touch too many groups."""


class Phase(IntEnum):
    """The steps that a transaction sends next or is waiting for, or the way in which it ends."""

    RESERVE = 0
    DECIDE = 1
    APPLY = 2
    APPLY_LATER = 3
    """COMMIT steps for which the caller does not wait."""
    POSTED = 4
    LEFT = 5
    COLLECTED = 6


# The columns of an array's table of transactions.
PHASE: Final = 0
PENDING: Final = 1
"""The number of steps that have no response yet."""
FIRST_ROW: Final = 2
LEG_COUNT: Final = 3
COORDINATOR: Final = 4
_FIRST_ROLE: Final = 5
_COORDINATOR_ROLE: Final = 6
_FINAL_STEP: Final = 7
_FINAL_PHASE: Final = 8
_POSITION: Final = 9
_TRANSACTION_COLUMNS: Final = 10

# The columns of an array's table of *roles*. A transaction has one role per group, and its coordinator's is the last.
TRANSACTION: Final = 0
GROUP: Final = 1
_TIMESTAMP: Final = 2
"""The time of the group's RESERVE or DECIDE row."""
_ROLE_COLUMNS: Final = 3

_ATTEMPT_WORD: Final = 7
_STEP_WORDS: Final = STEP.itemsize // 8
_AMOUNT_WORDS: Final = STEP_AMOUNT.itemsize // 8
_RESPONSE_AMOUNTS_WORD: Final = 5
_RESERVE, _DECIDE, _APPLY, _APPLY_LATER, _POSTED, _LEFT, _COLLECTED = map(int, Phase)
_AMOUNT_HIGH_MAX: Final = np.uint64((1 << 63) // LEGS_MAX)
"""Below this upper word, the amounts of a chain add up without overflow."""
_BELOW_LEG_MASK: Final = np.uint64((1 << int(LEG_SHIFT)) - 1)
_POSTED_OUTCOME: Final = int(Outcome.POSTED)
_HASH_MULTIPLIER: Final = np.uint64(0x9E37_79B9_7F4A_7C15)
_ANY_SIDES_TYPE: Final = types.Array(types.uint16, 2, "A", readonly=True)
_TABLE_TYPE: Final = types.int64[:, ::1]
_WORDS_TYPE: Final = types.uint64[:, ::1]

# ---- Choosing and planning the transactions ----


@helper
def _is_simple_transfer(rows: Words, row: int) -> bool:
    kind, flags = read_kind_and_flags(rows, row)
    reverses_all = kind == Kind.REVERSE and rows[row, AMOUNT + 1] == ALL_ONES
    return bool(kind <= Kind.REVERSE and not flags & VARIABLE_FLAGS and not reverses_all)


@helper
def _is_same_account(rows: Words, sides: Sides, row: int, side: int, payer_row: int) -> bool:
    """Return whether a leg's debit (0) or credit (1) side is the debit account of another leg, in the same group."""
    word = CREDIT if side else DEBIT
    has_same_id = rows[row, word] == rows[payer_row, DEBIT] and rows[row, word + 1] == rows[payer_row, DEBIT + 1]
    return bool(has_same_id and sides[row, side] == sides[payer_row, 0])


@helper
def _spends(rows: Words, sides: Sides, start: int, payer_row: int) -> bool:
    """Return whether a leg takes more from its debit account than the legs since `start` have left there."""
    out_low = out_high = in_low = in_high = ZERO
    for row in range(start, payer_row + 1):
        low, high = rows[row, AMOUNT], rows[row, AMOUNT + 1]
        if _is_same_account(rows, sides, row, 0, payer_row):
            out_low, out_high = add(out_low, out_high, low, high)
        if _is_same_account(rows, sides, row, 1, payer_row) and read_kind_and_flags(rows, row)[0] == Kind.POST:
            in_low, in_high = add(in_low, in_high, low, high)
    return is_less(in_low, in_high, out_low, out_high)


@helper
def _is_simple_chain(rows: Words, sides: Sides, start: int, end: int) -> bool:
    """Return whether a short chain has only fixed posts and reservations, and is not `prepare_order.is_ordered`."""
    spending_group = -1
    for row in range(start, end):
        kind, flags = read_kind_and_flags(rows, row)
        if kind > Kind.RESERVE or flags & VARIABLE_FLAGS or rows[row, AMOUNT + 1] >= _AMOUNT_HIGH_MAX:
            return False
        if _spends(rows, sides, start, row):
            if 0 <= spending_group != sides[row, 0]:
                return False
            spending_group = sides[row, 0]
    return True


@helper
def _list_participants(sides: Sides, start: int, end: int, roles: Integers, first_role: int) -> int:
    """Write a transaction's distinct participants to the roles from `first_role` on, and return the end of those."""
    end_role = first_role
    for row in range(start, end):
        for side in range(2):
            is_listed = sides[row, side] == sides[end - 1, 1]
            for role in range(first_role, end_role):
                is_listed |= roles[role, GROUP] == sides[row, side]
            if not is_listed:
                roles[end_role, GROUP] = sides[row, side]
                end_role += 1
    return end_role


@cached_jit((REQUEST_ROWS_TYPE, _ANY_SIDES_TYPE, _TABLE_TYPE, types.int64))
def mask_simple(rows: Words, sides: Sides, bounds: Integers, chain_groups_max: int) -> Mask:
    """Return which cross-group transactions an array can carry. `bounds` has each one's start and end, shape (m, 2).

    Transactions that share their id are left out, because they must run one after the other.
    """
    is_simple, roles = np.empty(len(bounds), np.bool_), np.empty((2 * LEGS_MAX, _ROLE_COLUMNS), np.int64)
    owners = np.full(2 * len(bounds) + 1, -1, np.int64)
    for index in range(len(bounds)):
        start, end = bounds[index, 0], bounds[index, 1]
        if end - start == 1:
            is_simple[index] = _is_simple_transfer(rows, start)
        else:
            is_simple[index] = (
                end - start <= LEGS_MAX
                and _is_simple_chain(rows, sides, start, end)
                and _list_participants(sides, start, end, roles, 0) < chain_groups_max
            )
        low, high = rows[start, ID], rows[start, ID + 1]
        slot = np.int64((low * _HASH_MULTIPLIER + high) * _HASH_MULTIPLIER >> SHIFT_32) % len(owners)
        while owners[slot] >= 0:
            owner = owners[slot]
            if rows[bounds[owner, 0], ID] == low and rows[bounds[owner, 0], ID + 1] == high:
                is_simple[index] = is_simple[owner] = False
                break
            slot = (slot + 1) % len(owners)
        owners[slot] = index
    return is_simple


@cached_jit((_TABLE_TYPE,))
def list_rows(bounds: Integers) -> Integers:
    """Return every index from the start to the end of each entry of `bounds`, shape (m, 2)."""
    count = 0
    for index in range(len(bounds)):
        count += bounds[index, 1] - bounds[index, 0]
    rows, count = np.empty(count, np.int64), 0
    for index in range(len(bounds)):
        for row in range(bounds[index, 0], bounds[index, 1]):
            rows[count] = row
            count += 1
    return rows


@cached_jit((CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE, _TABLE_TYPE))
def plan_transactions(rows: Words, sides: Sides, bounds: Integers) -> tuple[Integers, Integers, Words]:
    """Return the tables of transactions, roles and amounts for simple transactions whose `rows` have no gaps.

    Only the lengths in `bounds` count. A transaction's amounts are those that its only leg moves and returns.
    """
    table, roles = (
        np.zeros((len(bounds), _TRANSACTION_COLUMNS), np.int64),
        np.zeros((2 * len(rows), _ROLE_COLUMNS), np.int64),
    )
    amounts, end, end_role = np.zeros((len(bounds), 4), np.uint64), 0, 0
    for index in range(len(bounds)):
        transaction, start, end, first_role = table[index], end, end + bounds[index, 1] - bounds[index, 0], end_role
        coordinator, end_role = sides[end - 1, 1], _list_participants(sides, start, end, roles, first_role) + 1
        roles[first_role:end_role, TRANSACTION], roles[end_role - 1, GROUP] = index, coordinator
        transaction[FIRST_ROW], transaction[LEG_COUNT], transaction[COORDINATOR] = start, end - start, coordinator
        transaction[_FIRST_ROLE], transaction[_COORDINATOR_ROLE] = first_role, end_role - 1
        transaction[_FINAL_STEP], transaction[_FINAL_PHASE] = Step.COMMIT.value, _APPLY_LATER
        amounts[index, 0], amounts[index, 1] = rows[start, AMOUNT], rows[start, AMOUNT + 1]
        for row in range(start, end):
            kind = read_kind_and_flags(rows, row)[0]
            if kind == Kind.RESERVE:
                transaction[_FINAL_STEP] = Step.HOLD.value
            if kind != Kind.POST or sides[row, 1] != coordinator:
                transaction[_FINAL_PHASE] = _APPLY
    return table, roles[:end_role], amounts


# ---- Building steps ----


@helper
def _find_due_roles(transaction: Integers) -> tuple[int, int]:
    """Return the range of the roles to which a transaction must send a step now."""
    if transaction[PENDING] or transaction[PHASE] > _APPLY_LATER:
        return 0, 0
    if transaction[PHASE] == _DECIDE:
        return transaction[_COORDINATOR_ROLE], transaction[_COORDINATOR_ROLE] + 1
    return transaction[_FIRST_ROLE], transaction[_COORDINATOR_ROLE]


@helper
def _is_carried(sides: Sides, row: int, phase: int, group: int) -> bool:
    return bool(phase <= _DECIDE or sides[row, 0] == group or sides[row, 1] == group)


@helper
def _needs_amount_entry(rows: Words, transaction: Integers, amounts: Words) -> bool:
    row = transaction[FIRST_ROW]
    return bool((amounts[0] ^ rows[row, AMOUNT]) | (amounts[1] ^ rows[row, AMOUNT + 1]) | amounts[2] | amounts[3])


@helper
def _describe_step(transaction: Integers, roles: Integers, role: int, abort_ns: int) -> tuple[int, int, int]:
    """Return the `Step`, the time and the attempt of a transaction's next step for one role (`step_record.STEP`)."""
    if transaction[PHASE] == _RESERVE:
        return Step.RESERVE.value, abort_ns, 0
    if transaction[PHASE] != _DECIDE:
        decided_ns = roles[transaction[_COORDINATOR_ROLE], _TIMESTAMP]
        return transaction[_FINAL_STEP], max(decided_ns, roles[role, _TIMESTAMP]), 0
    earliest_ns = latest_ns = roles[transaction[_FIRST_ROLE], _TIMESTAMP]
    for participant in range(transaction[_FIRST_ROLE], role):
        earliest_ns = min(earliest_ns, roles[participant, _TIMESTAMP])
        latest_ns = max(latest_ns, roles[participant, _TIMESTAMP])
    return Step.DECIDE.value, latest_ns, earliest_ns if transaction[LEG_COUNT] > 1 else 0


@helper
def _count_steps(rows: Words, sides: Sides, table: Integers, roles: Integers, amounts: Words, sizes: Integers) -> None:
    """Add the due steps, their rows and their amount entries to `sizes`, shape (phases, groups, 3)."""
    for index in range(len(table)):
        transaction, (first_role, end_role) = table[index], _find_due_roles(table[index])
        for role in range(first_role, end_role):
            size = sizes[transaction[PHASE], roles[role, GROUP]]
            size[0] += 1
            for row in range(transaction[FIRST_ROW], transaction[FIRST_ROW] + transaction[LEG_COUNT]):
                size[1] += _is_carried(sides, row, transaction[PHASE], roles[role, GROUP])
            size[2] += _needs_amount_entry(rows, transaction, amounts[index])


@helper
def _convert_sizes_to_offsets(sizes: Integers, requests: Integers) -> int:
    """Replace each size with its start, describe the requests that are not empty, and return their number."""
    count = 0
    for phase in range(sizes.shape[0]):
        for group in range(sizes.shape[1]):
            if sizes[phase, group, 0]:
                count += 1
                requests[count, 0], requests[count, 1] = phase, group
                for section in range(3):
                    requests[count, 2 + section] = requests[count - 1, 2 + section] + sizes[phase, group, section]
                    sizes[phase, group, section] = requests[count - 1, 2 + section]
    return count


@helper
def _copy_legs(
    rows: Words, sides: Sides, transaction: Integers, group: int, target: Words, target_sides: Sides, end: int
) -> int:
    """Append the legs that a transaction's next step carries to `group` (`step_record.legs_carried`)."""
    for leg in range(transaction[LEG_COUNT]):
        row = transaction[FIRST_ROW] + leg
        if _is_carried(sides, row, transaction[PHASE], group):
            for word in range(RECORD_WORDS):
                target[end, word] = rows[row, word]
            if transaction[PHASE] > _DECIDE:
                target[end, LAST_WORD] = rows[row, LAST_WORD] & _BELOW_LEG_MASK | np.uint64(leg) << LEG_SHIFT
            target_sides[end, 0], target_sides[end, 1] = sides[row, 0], sides[row, 1]
            end += 1
    return end


@cached_jit(
    (
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        SIDES_TYPE,
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        _TABLE_TYPE,
        _TABLE_TYPE,
        _WORDS_TYPE,
        types.int64,
    )
)
def pack_steps(
    rows: Words, sides: Sides, digests: Words, table: Integers, roles: Integers, amounts: Words, abort_ns: int
) -> tuple[Integers, Integers, Words, Words, Sides, Words]:
    """Build the next steps of all transactions that wait for no response, as one request per phase and group.

    Returns the requests, the role of each step, and the steps, rows, sides and amounts of all their `StepRecord`s. A
    request has its phase, its group, and the ends of its steps, rows and amounts. The transactions keep their order.
    """
    offsets = np.zeros((_APPLY_LATER + 1, roles[:, GROUP].max() + 1, 3), np.int64)
    requests = np.zeros((offsets.shape[0] * offsets.shape[1] + 1, 5), np.int64)
    _count_steps(rows, sides, table, roles, amounts, offsets)
    count = _convert_sizes_to_offsets(offsets, requests)
    starts, (_, _, step_count, row_count, entry_count) = offsets.copy(), requests[count]
    step_roles, steps = np.empty(step_count, np.int64), np.empty((step_count, _STEP_WORDS), np.uint64)
    legs, leg_sides = np.empty((row_count, RECORD_WORDS), np.uint64), np.empty((row_count, 2), np.uint16)
    entries = np.empty((entry_count, _AMOUNT_WORDS), np.uint64)
    for index in range(len(table)):
        transaction, (first_role, end_role) = table[index], _find_due_roles(table[index])
        for role in range(first_role, end_role):
            phase, group = transaction[PHASE], roles[role, GROUP]
            offset, first_row = offsets[phase, group], offsets[phase, group, 1] - starts[phase, group, 1]
            leg_count = _copy_legs(rows, sides, transaction, group, legs, leg_sides, offset[1]) - offset[1]
            step, (kind, time_ns, attempt_ns) = steps[offset[0]], _describe_step(transaction, roles, role, abort_ns)
            for word in range(2):
                step[word], step[DIGEST_WORD + word] = rows[transaction[FIRST_ROW], ID + word], digests[index, word]
            step[TIME_WORD], step[_ATTEMPT_WORD] = time_ns, attempt_ns
            step[ROWS_WORD] = first_row | leg_count << 32 | transaction[COORDINATOR] << 48
            step[STEP_WORD], step_roles[offset[0]] = transaction[LEG_COUNT] << 32 | kind << 48, role
            if _needs_amount_entry(rows, transaction, amounts[index]):
                entries[offset[2], 0] = first_row
                for word in range(4):
                    entries[offset[2], 1 + word] = amounts[index, word]
                offset[2] += 1
            offset[0], offset[1] = offset[0] + 1, offset[1] + leg_count
        if transaction[PHASE] == _APPLY_LATER:
            transaction[PHASE] = _POSTED
        else:
            transaction[PENDING] += end_role - first_role
    return requests[1 : count + 1], step_roles, steps, legs, leg_sides, entries


# ---- Reading responses ----


@helper
def _is_success(transaction: Integers, status: int, amount_count: int) -> bool:
    """Return whether a response, whose first word is `status`, reports that its step has had the usual effect."""
    state, flags, holds = status & 0xFF, status >> 8 & 0xFF, transaction[_FINAL_STEP] == Step.HOLD
    if transaction[PHASE] == _APPLY:  # A recovery worker may have applied the decision first.
        return bool(state == (State.HELD.value if holds else State.COMMITTED.value) and not flags & ~ON_RECORD)
    if flags or amount_count > (transaction[LEG_COUNT] == 1):
        return False
    if transaction[PHASE] == _DECIDE:
        return bool(state == (State.HELD.value if holds else State.POSTED.value))
    return bool(transaction[PHASE] == _RESERVE and state == State.RESERVED)


@cached_jit(
    (
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        _TABLE_TYPE,
        _TABLE_TYPE,
        _WORDS_TYPE,
        types.int64[::1],
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        CONTIGUOUS_REQUEST_ROWS_TYPE,
    )
)
def record_responses(
    rows: Words, table: Integers, roles: Integers, amounts: Words, step_roles: Integers, replies: Words, entries: Words
) -> None:
    """Advance the transactions of one request that have succeeded in all steps of their phase. The others leave.

    `replies` and `entries` are the words of valid `StepResponses` with one response per entry of `step_roles`.
    """
    end_entry = 0
    for step_index in range(len(step_roles)):
        role, reply = roles[step_roles[step_index]], replies[step_index]
        transaction, reported = table[role[TRANSACTION]], amounts[role[TRANSACTION]]
        phase, first_entry = transaction[PHASE], end_entry
        end_entry += int(np.int64(reply[_RESPONSE_AMOUNTS_WORD] & LOW_32_MASK))
        transaction[PENDING] -= 1
        if not _is_success(transaction, int(np.int64(reply[0])), end_entry - first_entry):
            transaction[PHASE] = _LEFT
            continue
        if phase != _APPLY:
            transaction[_POSITION], role[_TIMESTAMP] = reply[1], reply[2]
            for word in range(2):
                reported[word], reported[2 + word] = rows[transaction[FIRST_ROW], AMOUNT + word], ZERO
            for word in range(4 * (end_entry - first_entry)):
                reported[word] = entries[first_entry, 1 + word]
        if not transaction[PENDING]:
            next_phase = transaction[_FINAL_PHASE] if phase == _DECIDE else _POSTED
            transaction[PHASE] = _DECIDE if phase == _RESERVE else next_phase


@cached_jit((_TABLE_TYPE, _TABLE_TYPE, types.int64[::1]))
def collect_ended(table: Integers, roles: Integers, batch_rows: Integers) -> tuple[Integers, Words, Integers]:
    """Return the newly posted legs, the words of their results, and the transactions that have newly left.

    `batch_rows` has the index by which to name each leg. A transaction leaves only after all of its responses.
    """
    posted_rows, results = np.empty(len(batch_rows), np.int64), np.empty((len(batch_rows), 3), np.uint64)
    left, posted_count, left_count = np.empty(len(table), np.int64), 0, 0
    for index in range(len(table)):
        transaction = table[index]
        if transaction[PHASE] == _POSTED:
            for leg in range(transaction[LEG_COUNT]):
                posted_rows[posted_count], result = batch_rows[transaction[FIRST_ROW] + leg], results[posted_count]
                result[0] = transaction[_POSITION] + leg
                result[1] = roles[transaction[_COORDINATOR_ROLE], _TIMESTAMP] + leg
                result[2] = _POSTED_OUTCOME | transaction[COORDINATOR] << 32
                posted_count += 1
            transaction[PHASE] = _COLLECTED
        elif transaction[PHASE] == _LEFT and not transaction[PENDING]:
            left[left_count], transaction[PHASE] = index, _COLLECTED
            left_count += 1
    return posted_rows[:posted_count], results[:posted_count], left[:left_count]
