"""Responds to cross-group steps from stored state, without logging or changing anything.

Responses for single-leg transactions are built as arrays for a whole batch. All others are built one at a time.
"""

from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import NO_POSITION
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import sparse_amounts
from engine.core.cross_group.step_responses import (
    ANSWER,
    IN_DOUBT,
    ON_RECORD,
    SHORT,
    STEP_HOLD,
    AnsweredState,
    StepAnswers,
    answers_of,
    blank_answers,
)
from engine.core.outcomes import Outcome
from engine.core.records import Words, outcomes_of
from engine.storage.cross_group.transaction_states import StateReader
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, StepRows, words_of_ids

_FIRST_STEPS: Final = np.array(sorted(FIRST_STEPS), np.uint8)
_REFUSED: Final = np.array([State.REFUSED, State.TOMBSTONE], np.uint8)
_NOWHERE: Final = np.uint64(NO_POSITION)
Entries: TypeAlias = npt.NDArray[Any]


def are_complete(changed: npt.NDArray[np.bool_], kinds: frozenset[int]) -> bool:
    """Return whether the kernel's responses are final, so that no stored state must be read.

    That holds if every step `changed` state, shape (s,), and `kinds` has no EXPIRE, whose response reports what remains
    of a reservation.
    """
    return Step.EXPIRE not in kinds and bool(changed.all())


class Answering:
    """Builds responses to cross-group steps from stored transaction states. Use it only on the apply thread."""

    def __init__(self, chain_states: StateReader, journal: Journal) -> None:
        """Keep references to the transaction state reader and the journal."""
        self._chain_states, self._journal = chain_states, journal

    def asked(self, steps: npt.NDArray[np.void]) -> StepAnswers:
        """Respond to each of `steps`, shape (s,), dtype `STEP`, with the state stored under its transaction id."""
        return self.on_record(steps, self._first(steps))

    def _first(self, steps: npt.NDArray[np.void]) -> npt.NDArray[np.uint64]:
        """Return the position of the first row stored under each step's transaction id."""
        # -1 becomes NO_POSITION.
        return self._chain_states.first_positions(words_of_ids(steps["chain_id"])).astype(np.uint64)

    def complete(
        self,
        steps: npt.NDArray[np.void],
        answers: StepAnswers,
        changed: npt.NDArray[np.bool_],
        kinds: frozenset[int],
    ) -> StepAnswers:
        """Replace the responses of EXPIRE steps and of steps that changed nothing with responses from stored state.

        `changed` has shape (s,), and `kinds` is the set of steps in the record. The kernel's response to such a step
        holds the position of a row of the transaction to report.
        """
        if are_complete(changed, kinds):
            return answers
        # These responses are final, whatever is stored.
        is_final = (answers.answers["flags"] & (SHORT | IN_DOUBT)) != 0
        incomplete = np.flatnonzero(~(changed | is_final) | (steps["step"] == Step.EXPIRE))
        if not len(incomplete):
            return answers
        positions = answers.answers["position"][incomplete].copy()
        # A step in the same record may have closed the transaction.
        unlocated = np.flatnonzero(positions == _NOWHERE)
        if len(unlocated):
            positions[unlocated] = self._first(steps[incomplete[unlocated]])
        recorded = self.on_record(steps[incomplete], positions)
        recorded.answers["flags"] &= ~np.where(changed[incomplete], np.uint8(ON_RECORD), np.uint8(0))
        return merge_answers(answers, incomplete, recorded)

    def on_record(self, steps: npt.NDArray[np.void], positions: npt.NDArray[np.uint64]) -> StepAnswers:
        """Respond to each of `steps`, shape (s,), with the state of the transaction that has a row at its position."""
        blank = blank_answers(len(steps))
        blank.answers["flags"] = ON_RECORD
        located = np.flatnonzero(positions != _NOWHERE)
        if not len(located):
            return blank
        distinct_positions, index = np.unique(positions[located], return_inverse=True)
        stored = self._journal.stored_at(distinct_positions)
        step_details = self._chain_states.step_rows(stored.rows, distinct_positions)
        is_single_leg = np.isin(step_details.step, _FIRST_STEPS) & (step_details.legs == 1)
        states = self._chain_states.states(stored.rows, step_details)
        if self._chain_states.is_relaid:  # Resharding may have changed a reservation's plan.
            is_single_leg &= states != State.HELD
        is_same_digest = (step_details.digest[index] == words_of_ids(steps["digest"][located])).all(axis=1)
        is_vectorized = is_single_leg[index] & is_same_digest
        responses = merge_answers(
            blank,
            located[is_vectorized],
            self._batched(stored, step_details, states, distinct_positions, index[is_vectorized])
            if is_vectorized.any()
            else blank,
        )
        individual_states = [
            AnsweredState(
                self._chain_states.state_at(int(positions[step_index])),
                ON_RECORD,
                steps["digest"][step_index].tobytes(),
            )
            for step_index in located[~is_vectorized]
        ]
        return (
            merge_answers(responses, located[~is_vectorized], answers_of(individual_states))
            if individual_states
            else responses
        )

    def _batched(
        self,
        stored: StoredRows,
        found: StepRows,
        states: npt.NDArray[np.uint8],
        places: npt.NDArray[np.uint64],
        which: npt.NDArray[np.int64],
    ) -> StepAnswers:
        """Build the responses for the single-leg transactions at `indexes`, shape (k,), of the stored rows."""
        state = states[which]
        responses = np.zeros(len(which), ANSWER)
        responses["state"], responses["flags"] = state, ON_RECORD
        refused = np.isin(state, _REFUSED)
        outcomes = outcomes_of(stored.rows[which, 15])
        responses["reason"] = np.where(refused, outcomes, int(Outcome.UNSPECIFIED))
        responses["position"], responses["timestamp"] = places[which], stored.rows[which, 13]
        responses["digest"] = np.ascontiguousarray(found.digest[which]).view("V16").reshape(-1)
        moved, released = stored.rows[which, 6:8].copy(), found.given_back[which].copy()
        is_held = state == State.HELD
        responses["holds"][is_held] = 1
        reservations = (
            self._chain_states.holds_of(stored.rows[which[is_held]]) if is_held.any() else np.empty(0, STEP_HOLD)
        )
        has_decision_row = (state == State.COMMITTED) | is_held
        has_decision_row &= (
            found.step[which] == Step.RESERVE
        )  # Otherwise this group decided it, possibly before a cutover.
        self._overlay(found.chain_id[which], np.flatnonzero(has_decision_row), moved, released)
        requested = stored.requested[which]
        moved_nothing = refused | (state == State.RELEASED)
        moved[moved_nothing], released[moved_nothing] = requested[moved_nothing], np.uint64(0)
        amounts = sparse_amounts(requested, moved, released)
        np.add.at(responses["amounts"], amounts["row"], 1)
        amounts["row"] = 0
        return StepAnswers(responses, amounts, reservations, b"")

    def _overlay(self, chain_ids: Words, committed: npt.NDArray[np.int64], moved: Words, back: Words) -> None:
        """Overwrite the prepared amounts in `moved` and `released` with the amounts that the coordinator decided."""
        if not len(committed):
            return
        decision_positions = self._chain_states.later_positions(chain_ids[committed])
        distinct_positions, index = np.unique(decision_positions.astype(np.uint64), return_inverse=True)
        rows = self._journal.stored_at(distinct_positions).rows
        step_details = self._chain_states.step_rows(rows, distinct_positions)
        moved[committed], back[committed] = rows[index, 6:8], step_details.given_back[index]


def merge_answers(answers: StepAnswers, which: npt.NDArray[np.int64], others: StepAnswers) -> StepAnswers:
    """Return `responses` with the k entries at the ascending `indexes` replaced by the k `replacements`."""
    if not len(which):
        return answers
    merged = answers.answers.copy()
    merged[which] = others.answers
    is_replaced = np.zeros(len(merged), np.bool_)
    is_replaced[which] = True

    def interleaved(field: str, mine: Entries, other: Entries) -> Entries:
        is_replacement = np.repeat(is_replaced, merged[field])
        entries = np.empty(len(is_replacement), mine.dtype)
        entries[is_replacement] = other
        entries[~is_replacement] = mine[np.repeat(~is_replaced, answers.answers[field])]
        return entries

    encoded_transactions = interleaved(
        "chain_bytes", *(np.frombuffer(source.chains, np.uint8) for source in (answers, others))
    )
    return StepAnswers(
        merged,
        interleaved("amounts", answers.amounts, others.amounts),
        interleaved("holds", answers.holds, others.holds),
        encoded_transactions.tobytes(),
    )
