"""Rows and answers of steps in the compiled kernel: what is stored, found again, and told."""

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
    """Return the first stored record with the id of record `i`, or -1."""
    if work.id_row[i] >= 0:
        return work.id_row[i]
    return find_in_batch(work, work.hashes[i], work.batch[i, ID], work.batch[i, ID + 1])


@helper
def is_of_chain(work: Work, steps: Steps, number: I64, stored: I64) -> bool:
    """Whether a stored record is of the very chain that a step is for."""
    known = len(work.known_rows)
    if stored < known:
        low, high = work.known_digest[stored, 0], work.known_digest[stored, 1]
    else:
        by_step = work.row_step[stored - known]
        low, high = steps.steps[by_step, STEP_DIGEST], steps.steps[by_step, STEP_DIGEST + 1]
    differs = (low ^ steps.steps[number, STEP_DIGEST]) | (high ^ steps.steps[number, STEP_DIGEST + 1])
    return bool(differs == ZERO)


@helper
def is_on_record(work: Work, steps: Steps, number: I64, i: I64) -> bool:
    """Whether record `i` is the very leg of the step's chain that registered its id, body and sides."""
    stored, known = stored_of_id(work, i), len(work.known_rows)
    if stored < 0 or not is_of_chain(work, steps, number, stored):
        return False
    low, high = stored_asked(work, stored)
    differs = (work.asked[i, 0] ^ low) | (work.asked[i, 1] ^ high)
    row = work.known_rows[stored] if stored < known else work.batch[stored - known]
    sides = work.known_sides[stored] if stored < known else work.sides[stored - known]
    for word in range(2, 15):
        if word < 6 or (word > 7 and word != 13):
            differs |= row[word] ^ work.batch[i, word]
    differs |= (row[LAST] ^ work.batch[i, LAST]) & (M32 | (_LEG_MASK << LEG_SHIFT))
    return bool(differs == ZERO and sides[0] == work.sides[i, 0] and sides[1] == work.sides[i, 1])


@helper
def store_step(
    work: Work, steps: Steps, number: I64, i: I64, at: I64, outcome: U64, leg: I64, state: U8, gives_back: bool
) -> None:
    """Make record `i` the journal row `at` of the block, stored by a step; leg: its number in the whole chain;
    gives_back: what is given back of a hold stays beside it."""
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
    """Note whether row `at` moves another amount than was asked for, or gives something back."""
    differs = (work.batch[at, AMOUNT] ^ work.asked[at, 0]) | (work.batch[at, AMOUNT + 1] ^ work.asked[at, 1])
    if differs | steps.given_back[at, 0] | steps.given_back[at, 1] != ZERO:
        work.counts[ASKED_OTHERWISE] = ONE


@helper
def answer_changed(work: Work, steps: Steps, number: I64, at: I64, state: U8, reason: U64, leg: I64) -> None:
    """Answer with the new state, stored from row `at` on."""
    answers = steps.answers
    answers[number, 0] = np.uint64(state) | (reason << _SHIFT_16) | (np.uint64(leg) << SHIFT_32)
    answers[number, 1] = work.counts[FIRST_POSITION] + np.uint64(at)
    answers[number, 2] = work.batch[at, TIMESTAMP]
    answers[number, 3] = steps.steps[number, STEP_DIGEST]
    answers[number, 4] = steps.steps[number, STEP_DIGEST + 1]
    answers[number, 5] = ZERO
    steps.changed[number] = True


@outlined
def answer_unsettled_step(steps: Steps, number: I64, reason: U64, leg: I64, in_doubt: bool) -> None:
    """Answer that nothing is stored, as a leg is in doubt, or this group's bucket is short for it."""
    answers = steps.answers
    for word in range(6):
        answers[number, word] = ZERO
    flag = _IN_DOUBT if in_doubt else _SHORT
    answers[number, 0] = (flag << _SHIFT_8) | (reason << _SHIFT_16) | (np.uint64(leg) << SHIFT_32)
    answers[number, 1] = FULL
    steps.changed[number] = False


@outlined
def answer_ignored(work: Work, steps: Steps, number: I64, met: I64) -> None:
    """Answer that nothing changed; `met` is a stored record of the chain whose state is the answer, or -1."""
    answers = steps.answers
    for word in range(6):
        answers[number, word] = ZERO
    answers[number, 0] = _ON_RECORD << _SHIFT_8
    answers[number, 1] = stored_position(work, met) if met >= 0 else FULL
    steps.changed[number] = False


@helper
def set_state(work: Work, i: I64, state: U8) -> None:
    """Note the chain's new state beside the row that registered this leg's id."""
    stored, known = stored_of_id(work, i), len(work.known_rows)
    if stored >= known:
        work.row_state[stored - known] = state
    elif stored >= 0:
        work.known_state[stored] = state


@outlined
def set_far_states(work: Work, steps: Steps, number: I64, stored: I64, state: U8) -> None:
    """Note it beside the rows of the other groups' legs too: a later leg may follow one of them."""
    low, high = steps.steps[number, STEP_DIGEST], steps.steps[number, STEP_DIGEST + 1]
    for known in range(len(work.known_rows)):
        if work.known_digest[known, 0] == low and work.known_digest[known, 1] == high:
            work.known_state[known] = state
    for row in range(stored):
        of_step = steps.steps[work.row_step[row]]
        if work.row_state[row] != STATE_NONE and of_step[STEP_DIGEST] == low and of_step[STEP_DIGEST + 1] == high:
            work.row_state[row] = state
