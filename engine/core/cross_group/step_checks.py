"""Checks two-phase commit steps before they are logged: they must be complete, for this group, and match their digests.

One compiled pass checks the structure of all steps, and encodes each transaction that a step carries in full
(`engine.core.cross_group.plan`). The leader hashes those encodings, so that replicas need not do so during apply.

Further passes summarize valid steps, and check their routes. All passes are compiled, because a leader runs them for
every request of a router, and array operations would cost ten times as much.
"""

import hashlib
from enum import IntEnum
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.bounds import CHAIN_LEGS_MAX, GROUPS_MAX, TRANSACTION_GROUPS_MAX
from engine.core.checks.validation import faults_of
from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, entry, helper
from engine.core.conditions import CONDITION_FLAGS
from engine.core.cross_group.digests import HEAD_WORDS, digest_encodings
from engine.core.cross_group.kernel.step_payload import is_single_transfer_step
from engine.core.cross_group.plan import DIGEST_BYTES, DIGEST_PERSON, PLAN_VERSION, RESOLVED_PLAN_VERSION
from engine.core.cross_group.states import STEPS_WITH_ALL_LEGS, Step
from engine.core.cross_group.step_fields import (
    DIGEST_WORD,
    ROWS_WORD,
    SIDES_TYPE,
    STEP_WORD,
    TIME_WORD,
    read_kind_and_flags,
    read_row_range,
    read_step,
)
from engine.core.cross_group.step_record import STEP, Sides, StepRecord, step_words, view_step_arrays
from engine.core.formats.records import (
    AMOUNT,
    DEBIT,
    DEPENDENT_KINDS,
    FLAGS_SHIFT,
    FLAGS_WORD,
    FOLLOWED,
    ID,
    LAST_WORD,
    RECORD_WORDS,
    Flag,
    Kind,
    Words,
)
from engine.core.kernel.accounts import BUCKET
from engine.core.kernel.arrays import TABLES_TYPE, LedgerTables
from engine.core.kernel.tables import find_account
from engine.core.kernel.u128 import ALL_ONES, ZERO

Halves = npt.NDArray[np.uint32]
Indexes = npt.NDArray[np.int64]

_COMPLETE_STEPS: Final = sum(1 << step for step in STEPS_WITH_ALL_LEGS)
_IS_DEPENDENT: Final = np.isin(np.arange(256), list(DEPENDENT_KINDS))
_LAST_STEP: Final = int(max(Step))
_LINKED: Final = int(Flag.LINKED)
_BALANCING: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_WITHOUT_REMAINDER: Final = ~(np.uint64(Flag.REMAINDER) << FLAGS_SHIFT)
_WITHOUT_KEEP_REST: Final = ~(np.uint64(Flag.KEEP_REST) << FLAGS_SHIFT)
_ALL_ONES: Final = ~np.uint64(0)
_HALF_BITS: Final = np.uint64(32)
_HASH_MULTIPLIER: Final = np.uint64(0x9E37_79B9_7F4A_7C15)
_AMOUNT_HALVES: Final = 10
"""The size of a `STEP_AMOUNT` in 32-bit halves of words. It starts with the row and the original's coordinator."""
_SINGLE_LEG_HALVES: Final = 2 * (HEAD_WORDS + RECORD_WORDS)
_LEG_HALVES_MAX: Final = _SINGLE_LEG_HALVES + _AMOUNT_HALVES
_VECTOR_HASH_STEPS_MIN: Final = 12
_EMPTY_HASH: Final = hashlib.blake2b(digest_size=DIGEST_BYTES, person=DIGEST_PERSON)


class StepError(IntEnum):
    """The reason why a group must not log a two-phase commit step."""

    NONE = 0
    UNKNOWN_STEP = 1
    INVALID_GROUP = 2
    WRONG_GROUP = 3
    INVALID_LEG = 4
    INVALID_REASON = 5
    TOO_MANY_LEGS = 6
    INCOMPLETE_CHAIN = 7
    TOO_MANY_GROUPS = 8
    INVALID_RESOLVED_LEG = 9
    UNRESOLVED_LEG = 10
    UNRESOLVED_REVERSAL = 11
    MISPLACED_LEG = 12
    INVALID_TRANSFER = 13
    WRONG_DIGEST = 14


class InvalidStep(NamedTuple):
    """A step that failed a check, with the `engine.core.checks.validation.Fault` of its transfer for
    INVALID_TRANSFER.
    """

    error: StepError
    step_index: int
    transfer_fault: int = 0


def find_invalid_step(record: StepRecord, group: int) -> InvalidStep | None:
    """Return a step that `group` must not log, or None. The record must come from `decode_steps` or `build_steps`."""
    steps, rows, sides = step_words(record.steps), np.ascontiguousarray(record.rows), np.ascontiguousarray(record.sides)
    amounts = np.frombuffer(record.amounts.tobytes(), np.uint32).reshape(-1, _AMOUNT_HALVES)
    scratch = np.zeros(GROUPS_MAX + 3 * len(rows), np.uint32)
    error, index = _check_steps(steps, rows, sides, amounts, group, CHAIN_LEGS_MAX, scratch)
    if error:
        return InvalidStep(StepError(error), index)
    transfers, encodings, ends, claimed_digests = _encode_complete_steps(steps, rows, sides, amounts)
    if not len(transfers):
        return None
    if np.count_nonzero(faults := faults_of(transfers)):
        row, indexes = np.flatnonzero(faults)[0], _list_complete_steps(record)
        return InvalidStep(
            StepError.INVALID_TRANSFER, indexes.repeat(record.steps["rows"][indexes]).item(row), faults.item(row)
        )
    digests = _hash_encodings(encodings, ends)
    if digests == claimed_digests.tobytes():
        return None
    is_wrong = (np.frombuffer(digests, np.uint64).reshape(-1, 2) != claimed_digests).any(axis=1)
    return InvalidStep(StepError.WRONG_DIGEST, _list_complete_steps(record)[is_wrong].item(0))


def encode_transactions(
    rows: Words, sides: Sides, leg_counts: Indexes, coordinators: npt.NDArray[np.uint16]
) -> tuple[Halves, Indexes, bytes]:
    """Encode consecutive transactions without resolved legs, and return the encodings, their lengths and digests."""
    steps = np.zeros(len(leg_counts), STEP)
    steps["step"], steps["decider"] = Step.ASK, coordinators
    steps["first_row"], steps["rows"] = leg_counts.cumsum() - leg_counts, leg_counts
    no_amounts = np.empty((0, _AMOUNT_HALVES), np.uint32)
    _, encodings, ends, _ = _encode_complete_steps(step_words(steps), rows, np.ascontiguousarray(sides), no_amounts)
    return encodings, np.diff(ends), _hash_encodings(encodings, ends)


def _encode_complete_steps(
    steps: Words, rows: Words, sides: Sides, amounts: Halves
) -> tuple[Words, Halves, Indexes, Words]:
    """For the steps that carry all legs, return their transfers, encodings, the encodings' bounds and their digests."""
    transfers, claimed_digests = np.empty(rows.shape, np.uint64), np.empty((len(steps), 2), np.uint64)
    encodings, ends = np.empty(_LEG_HALVES_MAX * len(rows), np.uint32), np.zeros(len(steps) + 1, np.int64)
    count, row_count = _encode_transactions(steps, rows, sides, amounts, transfers, encodings, ends, claimed_digests)
    return transfers[:row_count], encodings[: ends.item(count)], ends[: count + 1], claimed_digests[:count]


def _list_complete_steps(record: StepRecord) -> Indexes:
    return np.flatnonzero(np.isin(record.steps["step"], list(STEPS_WITH_ALL_LEGS)))


def _hash_encodings(encodings: Halves, ends: Indexes) -> bytes:
    """Return the concatenated digests of the encoded transactions between consecutive `ends`."""
    if len(ends) > _VECTOR_HASH_STEPS_MIN:
        digest_words = np.empty((len(ends) - 1, 2), np.uint64)
        if digest_encodings(encodings, ends, digest_words):
            return digest_words.tobytes()
    view, digests = encodings.data, []
    for start, end in pairwise(ends.tolist()):
        hasher = _EMPTY_HASH.copy()
        hasher.update(view[start:end])
        digests.append(hasher.digest())
    return b"".join(digests)


# In the functions below, `resolvers` holds `STEP_AMOUNT`'s `original_coordinator` for every row: 1 plus the coordinator
# of a resolved leg's original, or else 0.


@helper
def _check_role(steps: Words, rows: Words, sides: Sides, resolvers: Halves, index: int, group: int) -> StepError:
    """Check that a step names valid groups, and that `group` has the role that the step requires."""
    (step, _, _, leg_count), (first_row, end_row, coordinator) = read_step(steps, index), read_row_range(steps, index)
    local_count = 0
    for row in range(first_row, end_row):
        kind = read_kind_and_flags(rows, row)[0]
        is_resolvable = _IS_DEPENDENT[kind] and kind != Kind.ADJUST and leg_count > 1
        if resolvers[row] and not (is_resolvable and resolvers[row] <= GROUPS_MAX):
            return StepError.INVALID_RESOLVED_LEG
        if max(sides[row, 0], sides[row, 1]) >= GROUPS_MAX or coordinator >= GROUPS_MAX:
            return StepError.INVALID_GROUP
        local_count += sides[row, 0] == group or sides[row, 1] == group or resolvers[row] == group + 1
    is_complete = _COMPLETE_STEPS >> step & 1 != 0
    if coordinator == group:
        has_role = is_complete and step != Step.RESERVE
    else:
        has_role = step != Step.DECIDE and local_count >= (1 if is_complete else end_row - first_row)
    return StepError.NONE if has_role else StepError.WRONG_GROUP


@helper
def _check_fields(steps: Words, rows: Words, index: int, legs_max: int) -> StepError:
    """Check a step's leg and reason, and that a step with all legs carries exactly the chain that it names."""
    (step, reason, leg, leg_count), (first_row, end_row, _) = read_step(steps, index), read_row_range(steps, index)
    if leg >= leg_count:
        return StepError.INVALID_LEG
    kind, flags = read_kind_and_flags(rows, first_row)
    may_be_measured = flags & _BALANCING != 0 or (step == Step.RESERVE and kind == Kind.REVERSE)
    if (reason != 0) != (step == Step.ABORT) and not (step <= Step.DECIDE and may_be_measured):
        return StepError.INVALID_REASON
    if not _COMPLETE_STEPS >> step & 1:
        return StepError.NONE
    if end_row - first_row > legs_max:
        return StepError.TOO_MANY_LEGS
    is_complete = rows[first_row, ID] == steps[index, 0] and rows[first_row, ID + 1] == steps[index, 1]
    for row in range(first_row, end_row):
        is_complete &= (read_kind_and_flags(rows, row)[1] & _LINKED != 0) == (row + 1 < end_row)
    return StepError.NONE if is_complete and leg_count == end_row - first_row else StepError.INCOMPLETE_CHAIN


@helper
def _count_groups(steps: Words, sides: Sides, resolvers: Halves, index: int, last_users: Halves) -> int:
    """Count a transaction's groups. `last_users` holds, for each group, 1 plus the last step that counted it."""
    first_row, end_row, coordinator = read_row_range(steps, index)
    last_users[coordinator], count = index + 1, 1
    for row in range(first_row, end_row):
        for group in (np.int64(sides[row, 0]), np.int64(sides[row, 1]), np.int64(resolvers[row]) - 1):
            if group >= 0 and last_users[group] != index + 1:
                last_users[group], count = index + 1, count + 1
    return count


@helper
def _find_slot(slots: Halves, rows: Words, row: int, word: int) -> int:
    """Return the slot for the id at a row's `word`, in a hash table that holds 1 plus the row of each earlier leg."""
    low, high = rows[row, word], rows[row, word + 1]
    slot = int(np.int64((low * _HASH_MULTIPLIER + high) * _HASH_MULTIPLIER >> _HALF_BITS)) % len(slots)
    while slots[slot] and (rows[slots[slot] - 1, ID] != low or rows[slots[slot] - 1, ID + 1] != high):
        slot = (slot + 1) % len(slots)
    return slot


@helper
def _is_misplaced(rows: Words, sides: Sides, row: int, original: int) -> bool:
    """Return whether a leg has the accounts of its original transfer, but other groups.

    A leg that names other accounts is refused, and moves with those accounts in a cutover.
    """
    has_same_accounts = True
    for word in range(DEBIT, AMOUNT):
        has_same_accounts &= rows[row, word] == rows[original, word]
    return bool(has_same_accounts and (sides[row, 0] != sides[original, 0] or sides[row, 1] != sides[original, 1]))


@helper
def _check_dependent_legs(
    steps: Words, rows: Words, sides: Sides, resolvers: Halves, index: int, all_slots: Halves
) -> StepError:
    """Check the plan of a chain's commits, releases and reversals."""
    step, (first_row, end_row, coordinator) = read_step(steps, index)[0], read_row_range(steps, index)
    slots, is_resolved = all_slots[2 * first_row : 2 * end_row], False
    for row in range(first_row, end_row):
        is_resolved |= resolvers[row] != 0
    for row in range(first_row, end_row):
        kind = read_kind_and_flags(rows, row)[0]
        if _IS_DEPENDENT[kind]:
            original = int(np.int64(slots[_find_slot(slots, rows, row, FOLLOWED)])) - 1
            if original >= 0 and _is_misplaced(rows, sides, row, original):
                return StepError.MISPLACED_LEG
            if is_resolved and (resolvers[row] == 0 or (original >= 0 and resolvers[row] != coordinator + 1)):
                return StepError.UNRESOLVED_LEG
            # The group would reserve the amount that it finds, but the decision repeats only the requested amount.
            reverses_all = kind == Kind.REVERSE and rows[row, AMOUNT] & rows[row, AMOUNT + 1] == _ALL_ONES
            if reverses_all and step == Step.RESERVE and not is_resolved:
                return StepError.UNRESOLVED_REVERSAL
        slots[_find_slot(slots, rows, row, ID)] = row + 1
    return StepError.NONE


_RECORD_TYPES: Final = (
    CONTIGUOUS_REQUEST_ROWS_TYPE,
    CONTIGUOUS_REQUEST_ROWS_TYPE,
    SIDES_TYPE,
    types.Array(types.uint32, 2, "C", readonly=True),
)


@entry((*_RECORD_TYPES, types.int64, types.int64, types.uint32[::1]))
def _check_steps(
    steps: Words, rows: Words, sides: Sides, amounts: Halves, group: int, legs_max: int, scratch: Halves
) -> tuple[int, int]:
    """Return the first `StepError` and the index of its step. `scratch` holds one zero per group and three per row."""
    resolvers, slots, last_users = scratch[: len(rows)], scratch[len(rows) : 3 * len(rows)], scratch[3 * len(rows) :]
    for index in range(len(amounts)):
        resolvers[amounts[index, 0]] = amounts[index, 1]
    for index in range(len(steps)):
        (step, _, _, leg_count), error = read_step(steps, index), StepError.UNKNOWN_STEP
        if 0 < step <= _LAST_STEP:
            error = _check_role(steps, rows, sides, resolvers, index, group)
        if error == StepError.NONE:
            error = _check_fields(steps, rows, index, legs_max)
        if error == StepError.NONE and leg_count > 1 and _COMPLETE_STEPS >> step & 1:
            error = _check_dependent_legs(steps, rows, sides, resolvers, index, slots)
            # A stored chain may span more groups after a cutover, and its outcome must still be available.
            if (
                step <= Step.DECIDE
                and _count_groups(steps, sides, resolvers, index, last_users) > TRANSACTION_GROUPS_MAX
            ):
                error = StepError.TOO_MANY_GROUPS
        if error != StepError.NONE:
            return error.value, index
    return 0, 0


@helper
def _encode_legs(rows: Words, sides: Sides, first_row: int, end_row: int, encodings: Halves, start: int) -> int:
    """Write the sides, the padding and the rows of a transaction at `start`, and return their end."""
    leg_count = end_row - first_row
    encodings[start + leg_count], end = 0, start + leg_count + leg_count % 2
    for row in range(first_row, end_row):
        encodings[start + row - first_row] = np.int64(sides[row, 0]) | np.int64(sides[row, 1]) << 16
        for word in range(RECORD_WORDS):
            encodings[end], encodings[end + 1] = np.uint32(rows[row, word]), np.uint32(rows[row, word] >> _HALF_BITS)
            end += 2
    return end


@entry((*_RECORD_TYPES, types.uint64[:, ::1], types.uint32[::1], types.int64[::1], types.uint64[:, ::1]))
def _encode_transactions(
    steps: Words,
    rows: Words,
    sides: Sides,
    amounts: Halves,
    transfers: Words,
    encodings: Halves,
    ends: Indexes,
    claimed_digests: Words,
) -> tuple[int, int]:
    """Fill the last four arrays for the steps that carry all legs, and return the numbers of such steps and legs."""
    count = row_count = amount_index = 0
    for index in range(len(steps)):
        step, (first_row, end_row, coordinator) = read_step(steps, index)[0], read_row_range(steps, index)
        if not _COMPLETE_STEPS >> step & 1:
            continue
        for row in range(first_row, end_row):
            for word in range(RECORD_WORDS):
                transfers[row_count, word] = rows[row, word]
            if step > Step.DECIDE:  # A refusal may list only a chain's unused ids, without the leg before a REMAINDER.
                transfers[row_count, LAST_WORD] &= _WITHOUT_REMAINDER
                if read_kind_and_flags(rows, row)[1] & CONDITION_FLAGS == CONDITION_FLAGS:
                    # A refusal or a query may also list a condition without its chain. It is checked like a payment.
                    transfers[row_count, LAST_WORD] &= _WITHOUT_KEEP_REST
                    transfers[row_count, AMOUNT] |= np.uint64(1)
            row_count += 1
        start, resolved_count = ends[count], 0
        end = _encode_legs(rows, sides, first_row, end_row, encodings, start + 2)
        while amount_index < len(amounts) and amounts[amount_index, 0] < end_row:
            leg, resolver = np.int64(amounts[amount_index, 0]) - first_row, np.int64(amounts[amount_index, 1])
            if leg >= 0 and resolver:
                encodings[end] = leg | (resolver - 1) << 16
                for half in range(2, _AMOUNT_HALVES):
                    encodings[end + half - 1] = amounts[amount_index, half]
                end, resolved_count = end + _AMOUNT_HALVES - 1, resolved_count + 1
            amount_index += 1
        encodings[start] = (RESOLVED_PLAN_VERSION if resolved_count else PLAN_VERSION) | coordinator << 16
        encodings[start + 1] = end_row - first_row | resolved_count << 16
        for word in range(2):
            claimed_digests[count, word] = steps[index, DIGEST_WORD + word]
        count += 1
        ends[count] = end
    return count, row_count


# What a leader must know to pack valid steps into a log record.


class StepScan(NamedTuple):
    """A summary of some two-phase commit steps."""

    kinds: int
    """The bit `1 << step` of each `Step` that occurs."""
    remote_ns: int
    """The latest timestamp that the steps carry from another group, or 0."""
    break_count: int
    """The number of steps whose kind, groups, reason or time does not continue the steps before them."""
    are_single: bool
    """Whether each step's transaction is one transfer, so that the steps fit the compact format."""
    has_dependents: bool
    """Whether any transfer has an original."""


@entry((CONTIGUOUS_REQUEST_ROWS_TYPE, CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE))
def _scan_steps(steps: Words, rows: Words, sides: Sides) -> tuple[int, np.uint64, int, bool, bool]:
    kinds = break_count = 0
    are_single, has_dependents = True, False
    remote_ns = increment_ns = np.uint64(0)
    for index in range(len(steps)):
        (step, _, _, leg_count), (first_row, end_row, _) = read_step(steps, index), read_row_range(steps, index)
        kinds |= 1 << (step & 31)
        are_single = are_single and is_single_transfer_step(steps, rows, np.int64(index))
        for row in range(first_row, end_row):
            has_dependents |= _IS_DEPENDENT[read_kind_and_flags(rows, row)[0]]
        time_ns = steps[index, TIME_WORD]
        if step == Step.DECIDE:
            remote_ns = max(remote_ns, time_ns)
        elif time_ns and (step == Step.COMMIT or step == Step.HOLD):  # noqa: PLR1714
            remote_ns = max(remote_ns, time_ns + np.uint64(leg_count - 1))
        if index:
            previous_increment_ns, increment_ns = increment_ns, time_ns - steps[index - 1, TIME_WORD]
            break_count += (
                increment_ns > np.uint64(1)
                or (index > 1 and increment_ns != previous_increment_ns)
                or steps[index, STEP_WORD] != steps[index - 1, STEP_WORD]
                or steps[index, ROWS_WORD] != steps[index - 1, ROWS_WORD] + np.uint64(1)
                or sides[first_row, 0] != sides[first_row - 1, 0]
                or sides[first_row, 1] != sides[first_row - 1, 1]
            )
    return kinds, remote_ns, break_count, are_single, has_dependents


def scan_steps(record: StepRecord) -> StepScan:
    """Summarize two-phase commit steps whose row ranges are valid."""
    return StepScan._make(_scan_steps(*view_step_arrays(record)))


# Which groups the transactions of valid steps need.

NO_SINGLE_GROUP: Final = -1
_STEP_TYPES: Final = (CONTIGUOUS_REQUEST_ROWS_TYPE, CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE)


@entry((*_STEP_TYPES, types.int64, types.boolean, types.boolean[::1]))
def mark_opening_rows(
    steps: Words, rows: Words, sides: Sides, group: int, has_other_originals: bool, is_opening: npt.NDArray[np.bool_]
) -> bool:
    """Mark the callers' transfers that no other group has stored. Return False if another group may store one first.

    `has_other_originals` says that other groups take part as the coordinators of original transfers.
    """
    for index in range(len(steps)):
        step, (first_row, end_row, coordinator) = read_step(steps, index)[0], read_row_range(steps, index)
        has_third_group = is_from_caller = False
        for row in range(first_row, end_row):
            is_from_caller |= rows[row, DEBIT] != ALL_ONES  # The engine chooses the ids of moves between buckets.
            for side in range(2):
                has_third_group |= sides[row, side] != group and sides[row, side] != coordinator
        if is_from_caller and step == Step.RESERVE and (has_third_group or has_other_originals):
            return False
        is_first = step == Step.RESERVE or step == Step.ABORT or (step == Step.DECIDE and not has_third_group)  # noqa: PLR1714
        for row in range(first_row, end_row):
            is_opening[row] = is_from_caller and is_first
    return True


@entry((TABLES_TYPE, *_STEP_TYPES, types.boolean[:, ::1], types.int64[::1]))
def find_single_groups(
    tables: LedgerTables,
    steps: Words,
    rows: Words,
    sides: Sides,
    is_anchor: npt.NDArray[np.bool_],
    groups: npt.NDArray[np.int64],
) -> bool:
    """Find the chains in RESERVE steps that cross groups only because of split accounts, and return whether any does.

    `groups`, shape (s,), receives the group that could run each chain alone, or `NO_SINGLE_GROUP`. For the rows of all
    chains in RESERVE steps, `is_anchor`, shape (n, 2), receives whether this group has no bucket of each account.
    """
    has_any = False
    for index in range(len(steps)):
        (step, _, _, leg_count), (first_row, end_row, _) = read_step(steps, index), read_row_range(steps, index)
        groups[index] = NO_SINGLE_GROUP
        if step != Step.RESERVE or leg_count == 1:
            continue
        group, fixed_count, is_single = 0, 0, True
        for row in range(first_row, end_row):
            is_dependent = rows[row, FOLLOWED] | rows[row, FOLLOWED + 1] != ZERO
            for side in range(2):
                account = find_account(tables, rows[row, DEBIT + 2 * side], rows[row, DEBIT + 2 * side + 1])
                is_anchor[row, side] = account < 0 or tables.accounts[account, FLAGS_WORD] & BUCKET == ZERO
                if is_dependent or is_anchor[row, side]:
                    is_single &= fixed_count == 0 or group == sides[row, side]
                    group, fixed_count = int(sides[row, side]), fixed_count + 1
        if is_single:
            groups[index], has_any = group, True
    return has_any
