"""Advances the transactions of a `RoundTable` by a group's response to one request. See `requests` for `sends`."""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, cached_jit, helper
from engine.core.cross_group.rounds.table import (
    AWAITS_FINAL_STEPS,
    CARRIER,
    ENDED,
    GROUP,
    HAS_CLAIMS,
    HAS_RESERVATION,
    INTEGERS_TYPE,
    LEFT,
    LEG_COUNT,
    MOVED,
    NEEDS_CLAIMS,
    PARTICIPANT_COUNT,
    PENDING,
    PHASE,
    POSITION,
    PREPARED_COUNT,
    REFUSAL,
    RETURNED,
    TIMESTAMP,
    TRAITS,
    WORDS_TYPE,
    Carrier,
    Integers,
    Phase,
)
from engine.core.cross_group.states import State
from engine.core.cross_group.step_responses import ON_RECORD
from engine.core.formats.records import AMOUNT, Words
from engine.core.formats.words import LOW_32_MASK
from engine.core.kernel.u128 import ZERO, is_less
from engine.core.outcomes import FIRST_CONFLICT, LAST_CONFLICT, Outcome, build_precedence_ranks

_CLAIM, _START, _RESERVE, _DECIDE, _ABORT, _APPLY, _APPLY_LATER, *_ = map(int, Phase)
_DRIVER: Final = int(Carrier.DRIVER)
_POSTED, _CHAIN_FAILED = int(Outcome.POSTED), int(Outcome.CHAIN_FAILED)
_RESPONSE_AMOUNTS_WORD: Final = 5
_OUTCOME_RANKS: Final = build_precedence_ranks()
_NEEDS_DRIVER: Final = np.zeros(1 << 8, np.bool_)
"""Whether a refusal's reason may mean that the transaction has the wrong route, or that one of its ids is taken."""
_NEEDS_DRIVER[[0, Outcome.FOLLOWED_MISSING, Outcome.ACCOUNT_IS_SPLIT, Outcome.CHAIN_FAILED, Outcome.CHAIN_ABORTED]] = (
    True
)
_NEEDS_DRIVER[FIRST_CONFLICT : LAST_CONFLICT + 1] = True


@helper
def count_passed(entry: Integers) -> None:
    """Count the response to a claim, lookup or local transfer, and start the next phase after the last of them."""
    entry[PENDING] -= 1
    if not entry[PENDING] and entry[PHASE] == _CLAIM:
        entry[PHASE] = LEFT if entry[CARRIER] == _DRIVER else _START
        entry[TRAITS] |= HAS_CLAIMS * (entry[TRAITS] & NEEDS_CLAIMS != 0)
    elif not entry[PENDING] and entry[PHASE] == _START:
        entry[PHASE] = ENDED


@cached_jit((INTEGERS_TYPE, INTEGERS_TYPE, types.Array(types.boolean, 1, "C", readonly=True)))
def record_passed(entries: Integers, sends: Integers, has_failed: npt.NDArray[np.bool_]) -> None:
    """Record the results of claims or local transfers, or that any request has failed.

    `has_failed` has one entry per send, or is empty if none has failed.
    """
    for index in range(len(sends)):
        entry = entries[sends[index, 0]]
        if len(has_failed) and has_failed[index]:
            entry[PHASE] = LEFT
        count_passed(entry)


@helper
def _store_result(results: Words, row: int, position: int, time_ns: int, outcome: int, coordinator: int) -> None:
    results[row, 0], results[row, 1], results[row, 2] = position, time_ns, outcome | coordinator << 32


@cached_jit((INTEGERS_TYPE, INTEGERS_TYPE, WORDS_TYPE, INTEGERS_TYPE, types.int64, types.int64, types.int64[::1]))
def record_runs(
    entries: Integers, roles: Integers, results: Words, sends: Integers, position: int, time_ns: int, skipped: Integers
) -> None:
    """Record the fields of `RunResults`. A skipped transfer leaves."""
    skipped_count = 0
    for index in range(len(sends)):
        transaction, offset = sends[index, 0], index - skipped_count
        entry, role = entries[transaction], roles[sends[index, 1]]
        entry[PENDING] = 0
        if skipped_count < len(skipped) and skipped[skipped_count] == index:
            entry[PHASE] = LEFT
            skipped_count += 1
            continue
        role[POSITION], role[TIMESTAMP] = position + offset, time_ns + offset
        if entry[PHASE] == _START:
            entry[PHASE], entry[PREPARED_COUNT] = _DECIDE, 1
        else:
            entry[PHASE] = _APPLY_LATER
            _store_result(results, transaction, position + offset, time_ns + offset, _POSTED, role[GROUP])


@helper
def _is_lower_bound(amounts: Words, row: int, low: np.uint64, high: np.uint64, reason: np.uint64) -> bool:
    """Return whether a participant's bound for a leg precedes the stored one (`bounded_legs.choose_bound_reason`)."""
    if low != amounts[row, MOVED] or high != amounts[row, MOVED + 1]:
        return is_less(low, high, amounts[row, MOVED], amounts[row, MOVED + 1])
    stored_reason, reason_max = amounts[row, RETURNED], np.uint64(len(_OUTCOME_RANKS) - 1)
    if not (reason and stored_reason):
        return bool(not reason)
    return bool(_OUTCOME_RANKS[min(reason, reason_max)] < _OUTCOME_RANKS[min(stored_reason, reason_max)])


@helper
def _store_amounts(rows: Words, amounts: Words, start: int, end: int, reported: Words, keeps_lowest: bool) -> bool:
    """Store the amounts of a response with the entries `reported`, and return whether any leg returns money."""
    index, has_returns = 0, False
    for row in range(start, end):
        low, high, returned_low, returned_high = rows[row, AMOUNT], rows[row, AMOUNT + 1], ZERO, ZERO
        if index < len(reported) and np.int64(reported[index, 0] & LOW_32_MASK) == row - start:
            low, high = reported[index, 1], reported[index, 2]
            returned_low, returned_high = reported[index, 3], reported[index, 4]
            index += 1
        if not keeps_lowest or _is_lower_bound(amounts, row, low, high, returned_low):
            amounts[row, MOVED], amounts[row, MOVED + 1] = low, high
            amounts[row, RETURNED], amounts[row, RETURNED + 1] = returned_low, returned_high
        has_returns |= returned_low | returned_high != ZERO
    return has_returns


@helper
def _choose_next_phase(entry: Integers, status: int) -> int:
    """Return the phase that a response calls for, given its first word, if the phase's other steps succeed too."""
    state, flags, reason, phase = status & 0xFF, status >> 8 & 0xFF, status >> 16 & 0xFFFF, entry[PHASE]
    holds = entry[TRAITS] & HAS_RESERVATION != 0
    if phase == _APPLY:  # A recovery worker may have applied the decision first.
        is_applied = state == (State.HELD.value if holds else State.COMMITTED.value) and not flags & ~ON_RECORD
        return ENDED if is_applied else LEFT
    if flags or phase == LEFT:
        return LEFT
    if phase == _DECIDE:
        return _APPLY if state == (State.HELD.value if holds else State.POSTED.value) else LEFT
    if phase != _ABORT and state == State.RESERVED:
        return _DECIDE if entry[PREPARED_COUNT] + 1 == entry[PARTICIPANT_COUNT] else _RESERVE
    is_usual = reason < len(_NEEDS_DRIVER) and not _NEEDS_DRIVER[reason] and status >> 32 & 0xFFFF < entry[LEG_COUNT]
    if phase == _ABORT:
        return ENDED if is_usual and state == State.TOMBSTONE else LEFT
    return _ABORT if is_usual and state == State.REFUSED and entry[PARTICIPANT_COUNT] == 1 else LEFT


@cached_jit(
    (
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        INTEGERS_TYPE,
        INTEGERS_TYPE,
        WORDS_TYPE,
        WORDS_TYPE,
        INTEGERS_TYPE,
        CONTIGUOUS_REQUEST_ROWS_TYPE,
        CONTIGUOUS_REQUEST_ROWS_TYPE,
    )
)
def record_steps(
    rows: Words,
    entries: Integers,
    roles: Integers,
    amounts: Words,
    results: Words,
    sends: Integers,
    replies: Words,
    amount_entries: Words,
) -> None:
    """Record the words of valid `StepResponses`, which have one reply per send."""
    end_entry = 0
    for index in range(len(sends)):
        start, role, reply, first_entry = sends[index, 0], roles[sends[index, 1]], replies[index], end_entry
        entry, status = entries[start], int(np.int64(reply[0]))
        end, phase, next_phase = start + entry[LEG_COUNT], entry[PHASE], _choose_next_phase(entry, status)
        end_entry += int(np.int64(reply[_RESPONSE_AMOUNTS_WORD] & LOW_32_MASK))
        entry[PENDING] -= 1
        if next_phase != LEFT and phase != _APPLY:
            role[POSITION], role[TIMESTAMP] = reply[1], reply[2]
            keeps_lowest = phase <= _RESERVE and entry[PREPARED_COUNT] > 0
            has_returns = _store_amounts(rows, amounts, start, end, amount_entries[first_entry:end_entry], keeps_lowest)
            if phase <= _RESERVE:
                entry[PREPARED_COUNT] += 1
                entry[REFUSAL] = status >> 16 & 0xFFFF_FFFF
            else:
                for leg in range(end - start):
                    refusal = status >> 16 & 0xFFFF if leg == status >> 32 & 0xFFFF else _CHAIN_FAILED
                    position, time_ns = role[POSITION] + leg, role[TIMESTAMP] + leg
                    outcome = _POSTED if phase == _DECIDE else refusal
                    _store_result(results, start + leg, position, time_ns, outcome, role[GROUP])
            if next_phase == _APPLY and not (has_returns or entry[TRAITS] & AWAITS_FINAL_STEPS):
                next_phase = _APPLY_LATER
        if next_phase == LEFT or not entry[PENDING]:
            entry[PHASE] = next_phase
