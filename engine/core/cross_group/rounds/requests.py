"""Sorts the work that is due in a `RoundTable` by group, and builds the requests of one round.

A *send* is one claim, lookup, local transfer, step or transfer of a run. It has two columns: its transaction, and the
index of its row or role.
"""

from enum import IntEnum
from typing import Final

import numpy as np
from numba import types

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, cached_jit, helper
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.rounds.table import (
    CALL,
    CARRIER,
    CLAIM_GROUP,
    DIGEST,
    ENDED,
    GROUP,
    HAS_CLAIMS,
    HAS_RESERVATION,
    INTEGERS_TYPE,
    LEG_COUNT,
    MOVED,
    NEEDS_CLAIMS,
    NEEDS_ORIGINALS,
    PARTICIPANT_COUNT,
    PENDING,
    PHASE,
    POSITION,
    PREPARED_COUNT,
    PREPARES_FIRST,
    REFUSAL,
    RETURNED,
    TIMESTAMP,
    TRAITS,
    WORDS_TYPE,
    Carrier,
    Integers,
    Phase,
)
from engine.core.cross_group.runs.request import (
    RUN_TIME,
    SETTLEMENT_COUNT,
    SETTLEMENT_DECIDED_NS,
    SETTLEMENT_POSITION,
    SETTLEMENT_PREPARED_NS,
    SETTLEMENT_WORDS,
    build_run_words,
)
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_fields import DIGEST_WORD, ROWS_WORD, SIDES_TYPE, STEP_WORD, TIME_WORD
from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, Sides
from engine.core.formats.records import AMOUNT, ID, LAST_WORD, LEG_SHIFT, RECORD_WORDS, Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.tables import prefetch_row
from engine.core.kernel.u128 import ONE, ZERO


class RequestKind(IntEnum):
    """The contents of a request. Work that starts a transaction is divided by whether its ids are claimed."""

    SETTLEMENTS = 0
    FINAL_STEPS = 1
    """COMMIT steps for which no caller waits."""
    OPEN_STEPS = 2
    DECIDE_RUNS = 3
    LOCAL = 4
    CLAIMED_LOCAL = 5
    RESERVE_RUNS = 6
    CLAIMED_RESERVE_RUNS = 7
    FIRST_STEPS = 8
    CLAIMED_FIRST_STEPS = 9
    CLAIMS = 10
    ORIGINALS = 11


# The columns of `calls`.
URGENCY_RANK: Final = 0
"""A number that orders the calls by their deadlines."""
ABORT_NS: Final = 1

_SETTLEMENTS, _FINAL_STEPS, _OPEN_STEPS, _DECIDE_RUNS, _LOCALS, _, _RESERVE_RUNS, _, _FIRST_STEPS = map(
    int, tuple(RequestKind)[: RequestKind.CLAIMED_FIRST_STEPS]
)
_CLAIMS, _ORIGINALS = int(RequestKind.CLAIMS), int(RequestKind.ORIGINALS)
_LOCAL, _RUN, _STEPS, _ = map(int, Carrier)
_CLAIM, _START, _RESERVE, _DECIDE, _ABORT, _APPLY, _APPLY_LATER, _, _, _ = map(int, Phase)
_TRANSACTION, _INDEX, _REQUEST, _OTHER_GROUP = range(4)
_ATTEMPT_WORD: Final = 7
_STEP_WORDS: Final = STEP.itemsize // 8
_AMOUNT_WORDS: Final = STEP_AMOUNT.itemsize // 8
_BELOW_LEG_MASK: Final = np.uint64((1 << int(LEG_SHIFT)) - 1)
_PREFETCH_DISTANCE: Final = 8
_SENDS_PER_ROW_MAX: Final = 3
"""A claim and two lookups."""

# ---- Finding and sorting the due work ----


@helper
def _find_due_roles(entry: Integers, roles: Integers, first_role: int) -> tuple[int, int]:
    """Return the range of the roles to which a cross-group transaction must send something now."""
    coordinator_role = first_role + entry[PARTICIPANT_COUNT]
    if entry[PHASE] >= _APPLY:
        return first_role, coordinator_role
    if entry[PHASE] >= _DECIDE:
        return coordinator_role, coordinator_role + 1
    role = last_role = first_role + entry[PREPARED_COUNT]
    while last_role + 1 < coordinator_role and not roles[last_role, PREPARES_FIRST]:
        last_role += 1
    return role, last_role + 1


@helper
def _choose_kind(entry: Integers) -> int:
    phase, carrier = entry[PHASE], entry[CARRIER]
    if phase == _START:
        kind = _LOCALS if carrier == _LOCAL else _RESERVE_RUNS if carrier == _RUN else _FIRST_STEPS
        return kind + int(entry[TRAITS] & HAS_CLAIMS != 0)
    if carrier == _RUN:
        return _DECIDE_RUNS if phase == _DECIDE else _SETTLEMENTS
    return _FINAL_STEPS if phase == _APPLY_LATER else _OPEN_STEPS


@helper
def _write_send(send: Integers, transaction: int, index: int, request: int, other_group: int) -> None:
    send[_TRANSACTION], send[_INDEX], send[_REQUEST], send[_OTHER_GROUP] = transaction, index, request, other_group


@helper
def _list_claims_and_lookups(sides: Sides, entries: Integers, start: int, group_count: int, sends: Integers) -> int:
    """Write the sends that precede a transaction's start, and return their number."""
    count, traits = 0, entries[start, TRAITS]
    for row in range(start, start + entries[start, LEG_COUNT]):
        if traits & NEEDS_CLAIMS:
            _write_send(sends[count], start, row, _CLAIMS * group_count + entries[row, CLAIM_GROUP], 0)
            count += 1
        for side in range(1 + (sides[row, 0] != sides[row, 1]) if traits & NEEDS_ORIGINALS else 0):
            _write_send(sends[count], start, row, _ORIGINALS * group_count + sides[row, side], 0)
            count += 1
    return count


@helper
def _list_sends(
    sides: Sides,
    entries: Integers,
    roles: Integers,
    start: int,
    end: int,
    group_count: int,
    step_rows_max: int,
    sends: Integers,
) -> int:
    """Write the due sends with their requests and other groups, mark them as pending, and return their number."""
    count = step_rows = 0
    while start < end:
        entry, transaction = entries[start], start
        start += entry[LEG_COUNT]
        has_steps = entry[CARRIER] == _STEPS and entry[PHASE] != _CLAIM
        if entry[PENDING] or entry[PHASE] > _APPLY_LATER or (has_steps and step_rows >= step_rows_max):
            continue
        if entry[PHASE] == _CLAIM:
            entry[PENDING] = _list_claims_and_lookups(sides, entries, transaction, group_count, sends[count:])
            count += entry[PENDING]
            continue
        kind, is_local = _choose_kind(entry), entry[CARRIER] == _LOCAL
        first, last = (transaction, start) if is_local else _find_due_roles(entry, roles, 2 * transaction)
        for index in range(first, last):
            group = int(np.int64(sides[transaction, 0])) if is_local else roles[index, GROUP]
            other_group = roles[index ^ 1, GROUP] if entry[CARRIER] == _RUN else 0
            _write_send(sends[count], transaction, index, kind * group_count + group, other_group)
            count += 1
        entry[PENDING] = last - first
        step_rows += has_steps * entry[LEG_COUNT]
    return count


@helper
def _sort_by(sends: Integers, order: Integers, column: int, ends: Integers, sorted_order: Integers) -> None:
    """Sort indexes into `sends` by a column, with a stable sort. `ends` turns from zeros into each key's end."""
    for index in order:
        ends[sends[index, column]] += 1
    start = 0
    for key in range(len(ends)):
        ends[key], start = start, start + ends[key]
    for index in order:
        key = sends[index, column]
        sorted_order[ends[key]] = index
        ends[key] += 1


@cached_jit(
    (SIDES_TYPE, INTEGERS_TYPE, INTEGERS_TYPE, INTEGERS_TYPE, types.int64, types.int64, types.int64, types.int64)
)
def sort_due_work(
    sides: Sides,
    entries: Integers,
    roles: Integers,
    calls: Integers,
    start: int,
    end: int,
    group_count: int,
    step_rows_max: int,
) -> tuple[Integers, Integers]:
    """Return the requests and the sends of the transactions in a range of rows that wait for no response.

    A request has its `RequestKind`, its group, the end of its sends, and the call with the earliest deadline. Its
    transactions keep their order, except that runs are sorted by their other group. Transactions with ordinary steps
    wait for a later round after `step_rows_max` of their rows. Each request must be packed before the next response is
    recorded.
    """
    due = np.empty((_SENDS_PER_ROW_MAX * (end - start), 4), np.int64)
    count = _list_sends(sides, entries, roles, start, end, group_count, step_rows_max, due)
    order, by_other_group = np.arange(count), np.empty(count, np.int64)
    ends = np.zeros((_ORIGINALS + 1) * group_count, np.int64)
    _sort_by(due, order, _OTHER_GROUP, np.zeros(group_count, np.int64), by_other_group)
    _sort_by(due, by_other_group, _REQUEST, ends, order)
    requests, sends = np.empty((min(count, len(ends)), 4), np.int64), np.empty((count, 2), np.int64)
    request_count = first = 0
    for key in range(len(ends)):
        if ends[key] > first:
            earliest_call = entries[due[order[first], _TRANSACTION], CALL]
            for index in range(first, ends[key]):
                sends[index, 0], sends[index, 1] = due[order[index], _TRANSACTION], due[order[index], _INDEX]
                call = entries[sends[index, 0], CALL]
                if calls[call, URGENCY_RANK] < calls[earliest_call, URGENCY_RANK]:
                    earliest_call = call
            request, first = requests[request_count], ends[key]
            request[0], request[1], request[2], request[3] = key // group_count, key % group_count, first, earliest_call
            request_count += 1
    return requests[:request_count], sends


@helper
def _end_unawaited(entry: Integers) -> None:
    """End a transaction after the last of the final steps for which its caller does not wait has been packed."""
    entry[PENDING] -= 1
    if not entry[PENDING]:
        entry[PHASE] = ENDED


# ---- Runs and settlements ----


@cached_jit((CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE, INTEGERS_TYPE, INTEGERS_TYPE, INTEGERS_TYPE, INTEGERS_TYPE))
def pack_runs(
    rows: Words, sides: Sides, entries: Integers, roles: Integers, calls: Integers, sends: Integers
) -> tuple[Words, Words]:
    """Return the rows and the runs of one request's sends."""
    packed_rows, runs = np.empty((len(sends), RECORD_WORDS), np.uint64), np.empty((len(sends), RUN_WORDS), np.uint64)
    run, is_prepare = -1, entries[sends[0, _TRANSACTION], PHASE] == _START
    step = np.uint64(Step.RESERVE.value if is_prepare else Step.DECIDE.value)
    for index in range(len(sends)):
        prefetch_row(rows, sends[min(index + _PREFETCH_DISTANCE, len(sends) - 1), _TRANSACTION])
        row = sends[index, _TRANSACTION]
        for word in range(RECORD_WORDS):
            packed_rows[index, word] = rows[row, word]
        first_word, second_word = build_run_words(step, np.uint64(sides[row, 0]), np.uint64(sides[row, 1]))
        if run < 0 or runs[run, 1] != second_word:
            run += 1
            runs[run, 0], runs[run, 1], runs[run, RUN_TIME] = first_word, second_word, ZERO
        time_ns = calls[entries[row, CALL], ABORT_NS] if is_prepare else roles[2 * row, TIMESTAMP]
        runs[run, 0], runs[run, RUN_TIME] = runs[run, 0] + ONE, max(runs[run, RUN_TIME], np.uint64(time_ns))
    return packed_rows, runs[: run + 1].copy()


@cached_jit((INTEGERS_TYPE, INTEGERS_TYPE, INTEGERS_TYPE))
def pack_settlements(entries: Integers, roles: Integers, sends: Integers) -> Words:
    """Describe the decided transfers of one request in as few settlements as possible, and end their transactions."""
    settlements, last = np.empty((len(sends), SETTLEMENT_WORDS), np.uint64), -1
    for index in range(len(sends)):
        _end_unawaited(entries[sends[index, _TRANSACTION]])
        participant, coordinator = roles[sends[index, _INDEX]], roles[sends[index, _INDEX] + 1]
        position, prepared_ns = np.uint64(participant[POSITION]), np.uint64(participant[TIMESTAMP])
        # A transfer is never booked before it was prepared, even if the groups' clocks differ.
        booked_ns, group = max(np.uint64(coordinator[TIMESTAMP]), prepared_ns), np.uint64(coordinator[GROUP])
        if last >= 0:
            count = settlements[last, SETTLEMENT_COUNT] & LOW_32_MASK
            if (
                settlements[last, SETTLEMENT_POSITION] + count == position
                and settlements[last, SETTLEMENT_PREPARED_NS] + count == prepared_ns
                and settlements[last, SETTLEMENT_DECIDED_NS] + count == booked_ns
                and settlements[last, SETTLEMENT_COUNT] >> SHIFT_32 == group
            ):
                settlements[last, SETTLEMENT_COUNT] += ONE
                continue
        last += 1
        settlements[last, SETTLEMENT_POSITION], settlements[last, SETTLEMENT_DECIDED_NS] = position, booked_ns
        settlements[last, SETTLEMENT_PREPARED_NS] = prepared_ns
        settlements[last, SETTLEMENT_COUNT] = ONE | group << SHIFT_32
    return settlements[: last + 1].copy()


# ---- Ordinary steps ----


@helper
def _describe_step(entry: Integers, roles: Integers, first_role: int, role: int, abort_ns: int) -> tuple[int, int, int]:
    """Return the `Step`, the time and the attempt of a transaction's next step for one role (`step_record.STEP`)."""
    if entry[PHASE] <= _RESERVE:
        return Step.RESERVE.value, abort_ns, 0
    if entry[PHASE] == _ABORT:
        return Step.ABORT.value, 0, 0
    if entry[PHASE] != _DECIDE:
        step = Step.HOLD.value if entry[TRAITS] & HAS_RESERVATION else Step.COMMIT.value
        return step, max(roles[first_role + entry[PARTICIPANT_COUNT], TIMESTAMP], roles[role, TIMESTAMP]), 0
    earliest_ns = latest_ns = roles[first_role, TIMESTAMP]
    for participant in range(first_role, role):
        earliest_ns = min(earliest_ns, roles[participant, TIMESTAMP])
        latest_ns = max(latest_ns, roles[participant, TIMESTAMP])
    return Step.DECIDE.value, latest_ns, earliest_ns if entry[LEG_COUNT] > 1 else 0


@helper
def _needs_amount_entry(rows: Words, amounts: Words, row: int, phase: int) -> bool:
    difference = (amounts[row, MOVED] ^ rows[row, AMOUNT]) | (amounts[row, MOVED + 1] ^ rows[row, AMOUNT + 1])
    carries_amounts = phase == _DECIDE or phase >= _APPLY
    return carries_amounts and bool(difference | amounts[row, RETURNED] | amounts[row, RETURNED + 1])


@cached_jit(
    (CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE, INTEGERS_TYPE, INTEGERS_TYPE, WORDS_TYPE, INTEGERS_TYPE, INTEGERS_TYPE)
)
def pack_steps(
    rows: Words, sides: Sides, entries: Integers, roles: Integers, amounts: Words, calls: Integers, sends: Integers
) -> tuple[Words, Words, Sides, Words]:
    """Return the rows, steps, sides and amounts of the `StepRecord` of one request's sends."""
    rows_max = 0
    for index in range(len(sends)):
        rows_max += entries[sends[index, _TRANSACTION], LEG_COUNT]
    steps, amount_entries = (
        np.empty((len(sends), _STEP_WORDS), np.uint64),
        np.empty((rows_max, _AMOUNT_WORDS), np.uint64),
    )
    legs, leg_sides = np.empty((rows_max, RECORD_WORDS), np.uint64), np.empty((rows_max, 2), np.uint16)
    end = amount_count = 0
    for index in range(len(sends)):
        transaction, role, step, first_row = sends[index, _TRANSACTION], sends[index, _INDEX], steps[index], end
        entry, group = entries[transaction], roles[role, GROUP]
        is_final = entry[PHASE] >= _APPLY
        for leg in range(entry[LEG_COUNT]):
            row = transaction + leg
            if is_final and sides[row, 0] != group and sides[row, 1] != group:  # See `step_record.legs_carried`.
                continue
            for word in range(RECORD_WORDS):
                legs[end, word] = rows[row, word]
            if is_final:
                legs[end, LAST_WORD] = rows[row, LAST_WORD] & _BELOW_LEG_MASK | np.uint64(leg) << LEG_SHIFT
            leg_sides[end, 0], leg_sides[end, 1] = sides[row, 0], sides[row, 1]
            if _needs_amount_entry(rows, amounts, row, entry[PHASE]):
                amount_entries[amount_count, 0] = end
                for word in range(4):
                    amount_entries[amount_count, 1 + word] = amounts[row, MOVED + word]
                amount_count += 1
            end += 1
        kind, time_ns, attempt_ns = _describe_step(entry, roles, 2 * transaction, role, calls[entry[CALL], ABORT_NS])
        for word in range(2):
            step[word], step[DIGEST_WORD + word] = rows[transaction, ID + word], amounts[transaction, DIGEST + word]
        step[TIME_WORD], step[_ATTEMPT_WORD] = time_ns, attempt_ns
        coordinator = roles[2 * transaction + entry[PARTICIPANT_COUNT], GROUP]
        step[ROWS_WORD] = first_row | (end - first_row) << 32 | coordinator << 48
        step[STEP_WORD] = entry[REFUSAL] * (entry[PHASE] == _ABORT) | entry[LEG_COUNT] << 32 | kind << 48
        if entry[PHASE] == _APPLY_LATER:
            _end_unawaited(entry)
    return legs[:end], steps, leg_sides[:end], amount_entries[:amount_count]
