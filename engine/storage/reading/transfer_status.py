"""Computes the current status of stored transfers in compiled loops, for `engine.storage.reading.transfer_lookup`.

`engine.core.formats.status_columns` describes a status.

Each loop also records in `NEEDS` which further data a transfer needs, so that a batch skips the stages that none of
its transfers needs.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.compiler.jit import entry, helper
from engine.core.cross_group.states import Step
from engine.core.formats.records import AMOUNT, ID, LAST_WORD, TIMESTAMP, VARIABLE_FLAGS, Kind, Words
from engine.core.formats.status_columns import (
    ENDING_POSITION,
    ENDING_ROW_COUNT,
    KNOWN,
    KNOWS_MOVED,
    KNOWS_REVERSED,
    LEG,
    MOVED,
    NEEDS,
    NEEDS_CALLER_LEG,
    NEEDS_DECIDED_AMOUNT,
    NEEDS_ENDING,
    NEEDS_OWNER,
    NEEDS_RELEASED_AMOUNT,
    NEEDS_RESERVATION,
    NEEDS_REVERSED,
    OUTCOME,
)
from engine.core.kernel.scheme_options import has_two_totals
from engine.core.kernel.u128 import ALL_ONES, ZERO
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.row_reader import (
    BOOKED_NS,
    COORDINATOR,
    RELEASED_AMOUNT,
    SIDES,
    STEP_ROW_COUNT,
    TRANSACTION_ID,
    extract_bits,
)

COMMITTED_TOTALS_VERSION: Final = 2
"""The first log record version for which the id index stores each reservation's total committed amount.

See `engine.storage.ids.entries`.
"""

_POST, _RESERVE, _COMMIT = int(Kind.POST), int(Kind.RESERVE), int(Kind.COMMIT)
_RELEASE, _ADJUST = int(Kind.RELEASE), int(Kind.ADJUST)
_POSTED, _CHAIN_FAILED = int(Outcome.POSTED), int(Outcome.CHAIN_FAILED)
_SECURED, _WITHDRAWN, _EFFECT_MAX = int(Outcome.SECURED), int(Outcome.WITHDRAWN), int(EFFECTIVE_OUTCOME_MAX)
_RELEASE_STEP: Final = int(Step.RELEASE)
_LATER_STEPS: Final = (int(Step.COMMIT), int(Step.HOLD), _RELEASE_STEP)


@helper
def _are_equal(words: Words, column: int, other_words: Words, other_column: int) -> bool:
    return bool(words[column] == other_words[other_column] and words[column + 1] == other_words[other_column + 1])


@helper
def _set_moved(status: Words, words: Words, column: int) -> None:
    status[MOVED], status[MOVED + 1] = words[column], words[column + 1]


@helper
def _set_decided_amount(status: Words, row: Words, requested: Words, details: Words) -> int:
    """Set the moved amount of a posted transfer from the row of its decision, and return its further needs."""
    kind = extract_bits(row[LAST_WORD], 16, 8)
    status[KNOWN] |= KNOWS_MOVED
    if kind == _RELEASE:  # The row stores no amount, and a local release has no step that could store it.
        _set_moved(status, details, RELEASED_AMOUNT)
        return NEEDS_RELEASED_AMOUNT if status[MOVED] | status[MOVED + 1] == ZERO else 0
    if kind == _ADJUST:  # The row stores the change, but callers get the new total.
        _set_moved(status, requested, 0)
        if has_two_totals(row[LAST_WORD]):
            status[MOVED + 1] = ZERO
    else:
        _set_moved(status, row, AMOUNT)
    return 0


@entry("i8(u8[:, ::1], u8[:, ::1], u8[:, ::1], u8[:, ::1], u2[::1], u8, u8[:, ::1])")
def start_statuses(
    ids: Words,
    rows: Words,
    requested: Words,
    all_details: Words,
    origin_groups: npt.NDArray[np.uint16],
    group: int,
    statuses: Words,
) -> int:
    """Fill in the zeroed `statuses` from the transfers' first rows, and return the union of their needs.

    The details of a local row receive its group from `origin_groups`, or `group` if that array is empty.
    """
    all_needs = 0
    for index in range(len(rows)):
        row, details, status, last_word = rows[index], all_details[index], statuses[index], rows[index, LAST_WORD]
        kind, outcome = extract_bits(last_word, 16, 8), extract_bits(last_word, 32, 16)
        leg, step = extract_bits(last_word, 48, 13), extract_bits(last_word, 61, 3)
        if not step:
            origin = np.uint64(origin_groups[index] if len(origin_groups) else group)
            details[COORDINATOR] = details[SIDES] = details[SIDES + 1] = origin
        is_coordinator, is_reversible = details[COORDINATOR] == group, kind in (_POST, _COMMIT)
        needs = NEEDS_CALLER_LEG if step and leg else 0
        status[LEG], status[KNOWN] = leg, KNOWS_MOVED
        if is_coordinator or not is_reversible or outcome > _EFFECT_MAX:
            status[KNOWN] |= KNOWS_REVERSED
        if outcome == _WITHDRAWN or step in _LATER_STEPS or not _are_equal(row, ID, ids[index], 0):
            needs = NEEDS_OWNER
        elif outcome == _SECURED:
            needs |= NEEDS_ENDING
        elif outcome > _EFFECT_MAX:
            status[OUTCOME] = outcome if is_coordinator else _CHAIN_FAILED
        else:
            status[OUTCOME] = outcome
            needs |= _set_decided_amount(status, row, requested[index], details)
            needs |= NEEDS_RESERVATION if kind == _RESERVE else NEEDS_REVERSED * (is_coordinator and is_reversible)
        status[NEEDS] = needs
        all_needs |= needs
    return all_needs


@helper
def _has_fixed_amount(row: Words, requested: Words) -> bool:
    is_variable = extract_bits(row[LAST_WORD], 24, 8) & VARIABLE_FLAGS != 0 or requested[0] & requested[1] == ALL_ONES
    return not is_variable and extract_bits(row[LAST_WORD], 16, 8) != _RELEASE


@entry("i8(u8[:, ::1], u8[:, ::1], u8[:, ::1], u8[:, ::1], i8[::1], u8[:], u8[:, ::1], u8[:, ::1])")
def apply_endings(
    rows: Words,
    requested: Words,
    details: Words,
    statuses: Words,
    indexes: Indexes,
    ending_positions: Words,
    ending_rows: Words,
    ending_details: Words,
) -> int:
    """Give prepared transfers the outcome and booking time of their decisions, and return the union of their needs.

    Candidate i is a later row that may start the ending step of the transfer at `indexes[i]`. The first valid candidate
    counts, because a later one ends another attempt.
    """
    all_needs = 0
    for candidate, index in enumerate(indexes):
        is_ending = extract_bits(ending_rows[candidate, LAST_WORD], 61, 3) in _LATER_STEPS
        is_first = not ZERO < statuses[index, ENDING_POSITION] < ending_positions[candidate]
        if (
            is_ending
            and is_first
            and _are_equal(details[index], TRANSACTION_ID, ending_details[candidate], TRANSACTION_ID)
        ):
            statuses[index, ENDING_POSITION] = ending_positions[candidate]
    for candidate, index in enumerate(indexes):
        row, status, ending, needs = rows[index], statuses[index], ending_rows[candidate], 0
        if status[ENDING_POSITION] != ending_positions[candidate]:
            continue
        if extract_bits(ending[LAST_WORD], 61, 3) == _RELEASE_STEP:
            needs = NEEDS_OWNER if extract_bits(ending[LAST_WORD], 32, 16) == _WITHDRAWN else 0
            status[OUTCOME], status[KNOWN] = _CHAIN_FAILED, KNOWS_MOVED | KNOWS_REVERSED
        else:
            status[OUTCOME], status[ENDING_ROW_COUNT] = _POSTED, ending_details[candidate, STEP_ROW_COUNT]
            ending_leg = np.uint64(extract_bits(ending[LAST_WORD], 48, 13))
            row[TIMESTAMP] = ending_details[candidate, BOOKED_NS] + status[LEG] - ending_leg
            if status[LEG] == ending_leg:
                needs = _set_decided_amount(status, ending, requested[index], ending_details[candidate])
            elif _has_fixed_amount(row, requested[index]):
                _set_moved(status, requested[index], 0)
            else:
                needs, status[KNOWN] = NEEDS_DECIDED_AMOUNT, status[KNOWN] & ~KNOWS_MOVED
            needs |= NEEDS_RESERVATION if extract_bits(row[LAST_WORD], 16, 8) == _RESERVE else 0
        status[NEEDS] |= np.uint64(needs)
        all_needs |= needs
    return all_needs


@entry("void(u8[:, ::1], u8[:, ::1], i8[::1], i8[::1], u8[:, ::1], u8[:, ::1])")
def apply_decided_amounts(
    requested: Words, statuses: Words, indexes: Indexes, starts: Indexes, ending_rows: Words, ending_details: Words
) -> None:
    """Give the legs at `indexes` their amounts from their ending steps, which begin at `starts` in `ending_rows`.

    An ending step holds only the legs that this group runs, in order. The amount of any other leg stays unknown.
    """
    for number, index in enumerate(indexes):
        status, low = statuses[index], starts[number]
        leg, high = extract_bits(status[LEG], 0, 13), low + extract_bits(status[ENDING_ROW_COUNT], 0, 16) - 1
        while low < high:
            middle = (low + high) // 2
            if extract_bits(ending_rows[middle, LAST_WORD], 48, 13) < leg:
                low = middle + 1
            else:
                high = middle
        if extract_bits(ending_rows[low, LAST_WORD], 48, 13) == leg:
            _set_decided_amount(status, ending_rows[low], requested[index], ending_details[low])
