"""Stores the journal rows of cross-group steps, looks up their stored legs, and writes their responses."""

from typing import Final

import numpy as np

from engine.core.cross_group.step_responses import IN_DOUBT, ON_RECORD, SHORT
from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import M32, SHIFT_32
from engine.core.kernel.arrays import ASKED_OTHERWISE, FIRST_POSITION, FIRST_TIMESTAMP, Steps, Work
from engine.core.kernel.constants import STATE_NONE, STEP_ABORT, STEP_DECIDE, STEP_RESERVE
from engine.core.kernel.open_transactions import STEP_DIGEST, step_of
from engine.core.kernel.stored_records import find_in_batch, list_in_batch, stored_asked, stored_position
from engine.core.kernel.u128 import FULL, I64, ONE, U8, U64, ZERO
from engine.core.records import AMOUNT, ID, LAST, LEG_SHIFT, OUTCOME_SHIFT, STEP_SHIFT, TIMESTAMP

_SHIFT_8: Final = np.uint64(8)
_SHIFT_16: Final = np.uint64(16)
_SHIFT_48: Final = np.uint64(48)
_LEG_MASK: Final = np.uint64(0x1FFF)
_ON_RECORD: Final = np.uint64(ON_RECORD)
_SHORT: Final = np.uint64(SHORT)
_IN_DOUBT: Final = np.uint64(IN_DOUBT)


@helper
def stored_of_id(work: Work, i: I64) -> I64:
    """Return the stored index of the first record with the same id as this record, or -1 if the id is new."""
    if work.id_row[i] >= 0:
        return work.id_row[i]
    return find_in_batch(work, work.hashes[i], work.batch[i, ID], work.batch[i, ID + 1])


@helper
def is_of_chain(work: Work, steps: Steps, number: I64, stored: I64) -> bool:
    """Return whether a stored record belongs to a step's transaction, by comparing digests."""
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        low, high = work.known_digest[stored, 0], work.known_digest[stored, 1]
    else:
        storing_step = work.row_step[stored - preloaded_count]
        low, high = steps.steps[storing_step, STEP_DIGEST], steps.steps[storing_step, STEP_DIGEST + 1]
    differs = (low ^ steps.steps[number, STEP_DIGEST]) | (high ^ steps.steps[number, STEP_DIGEST + 1])
    return bool(differs == ZERO)


@helper
def is_on_record(work: Work, steps: Steps, number: I64, i: I64) -> bool:
    """Return whether a record matches the stored leg of the step's transaction in id, fields and groups."""
    stored_index, preloaded_count = stored_of_id(work, i), len(work.known_rows)
    if stored_index < 0 or not is_of_chain(work, steps, number, stored_index):
        return False
    low, high = stored_asked(work, stored_index)
    differs = (work.asked[i, 0] ^ low) | (work.asked[i, 1] ^ high)
    stored_row = (
        work.known_rows[stored_index] if stored_index < preloaded_count else work.batch[stored_index - preloaded_count]
    )
    sides = (
        work.known_sides[stored_index] if stored_index < preloaded_count else work.sides[stored_index - preloaded_count]
    )
    for word in range(2, 15):
        if word < 6 or (word > 7 and word != 13):
            differs |= stored_row[word] ^ work.batch[i, word]
    differs |= (stored_row[LAST] ^ work.batch[i, LAST]) & (M32 | (_LEG_MASK << LEG_SHIFT))
    return bool(differs == ZERO and sides[0] == work.sides[i, 0] and sides[1] == work.sides[i, 1])


@helper
def store_step(
    work: Work, steps: Steps, number: I64, i: I64, at: I64, outcome: U64, leg: I64, state: U8, gives_back: bool
) -> None:
    """Store a step's record as the journal row at `row_index`.

    `leg` is its number in the whole transaction. The amount returned from a reservation is cleared unless
    `keeps_returned` is set.
    """
    batch, step = work.batch, step_of(steps.steps, number)
    if i != at:
        for word in range(16):
            batch[at, word] = batch[i, word]
        work.asked[at, 0], work.asked[at, 1] = work.asked[i, 0], work.asked[i, 1]
        work.sides[at, 0], work.sides[at, 1] = work.sides[i, 0], work.sides[i, 1]
        steps.given_back[at, 0], steps.given_back[at, 1] = steps.given_back[i, 0], steps.given_back[i, 1]
    if not gives_back:
        steps.given_back[at, 0] = steps.given_back[at, 1] = ZERO
    batch[at, TIMESTAMP] = work.counts[FIRST_TIMESTAMP] + np.uint64(at)
    batch[at, LAST] = (
        (batch[at, LAST] & M32) | (outcome << OUTCOME_SHIFT) | (np.uint64(leg) << LEG_SHIFT) | (step << STEP_SHIFT)
    )
    work.row_step[at] = number
    if step == STEP_RESERVE or step == STEP_DECIDE or step == STEP_ABORT:
        work.row_state[at] = state
        list_in_batch(work, work.hashes[i], at)
    set_step_amount(work, steps, at)


@helper
def set_step_amount(work: Work, steps: Steps, at: I64) -> None:
    """Set `HAS_AMOUNT_DIFFERENCES` if a row moves a different amount than was requested, or returns an amount."""
    differs = (work.batch[at, AMOUNT] ^ work.asked[at, 0]) | (work.batch[at, AMOUNT + 1] ^ work.asked[at, 1])
    if differs | steps.given_back[at, 0] | steps.given_back[at, 1] != ZERO:
        work.counts[ASKED_OTHERWISE] = ONE


@helper
def answer_changed(work: Work, steps: Steps, number: I64, at: I64, state: U8, reason: U64, leg: I64) -> None:
    """Write the response to a step that changed its transaction's state and was stored from `row_index` on."""
    responses = steps.answers
    responses[number, 0] = np.uint64(state) | (reason << _SHIFT_16) | (np.uint64(leg) << SHIFT_32)
    responses[number, 1] = work.counts[FIRST_POSITION] + np.uint64(at)
    responses[number, 2] = work.batch[at, TIMESTAMP]
    responses[number, 3] = steps.steps[number, STEP_DIGEST]
    responses[number, 4] = steps.steps[number, STEP_DIGEST + 1]
    responses[number, 5] = ZERO
    steps.changed[number] = True


@outlined
def answer_unsettled_step(steps: Steps, number: I64, reason: U64, leg: I64, in_doubt: bool) -> None:
    """Write the response to a step that stored nothing because a leg is in doubt or its bucket is underfunded."""
    responses = steps.answers
    for word in range(6):
        responses[number, word] = ZERO
    flag = _IN_DOUBT if in_doubt else _SHORT
    responses[number, 0] = (flag << _SHIFT_8) | (reason << _SHIFT_16) | (np.uint64(leg) << SHIFT_32)
    responses[number, 1] = FULL
    steps.changed[number] = False


@outlined
def answer_ignored(work: Work, steps: Steps, number: I64, met: I64) -> None:
    """Write the response to an ignored step, which points at the stored record `existing_index` unless that is -1."""
    responses = steps.answers
    for word in range(6):
        responses[number, word] = ZERO
    responses[number, 0] = _ON_RECORD << _SHIFT_8
    responses[number, 1] = stored_position(work, met) if met >= 0 else FULL
    steps.changed[number] = False


@helper
def set_state(work: Work, i: I64, state: U8) -> None:
    """Set the transaction state on the stored record that first registered this leg's id."""
    stored_index, preloaded_count = stored_of_id(work, i), len(work.known_rows)
    if stored_index >= preloaded_count:
        work.row_state[stored_index - preloaded_count] = state
    elif stored_index >= 0:
        work.known_state[stored_index] = state


@outlined
def set_far_states(work: Work, steps: Steps, number: I64, stored: I64, state: U8) -> None:
    """Set the transaction state on all its stored legs, including other groups' legs, which a later leg may
    refer to.
    """
    low, high = steps.steps[number, STEP_DIGEST], steps.steps[number, STEP_DIGEST + 1]
    for preloaded_index in range(len(work.known_rows)):
        if work.known_digest[preloaded_index, 0] == low and work.known_digest[preloaded_index, 1] == high:
            work.known_state[preloaded_index] = state
    for row_index in range(stored):
        storing_step = steps.steps[work.row_step[row_index]]
        if (
            work.row_state[row_index] != STATE_NONE
            and storing_step[STEP_DIGEST] == low
            and storing_step[STEP_DIGEST + 1] == high
        ):
            work.row_state[row_index] = state
