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
    IN_DOUBT,
    ON_RECORD,
    SHORT,
    STEP_RESERVATION,
    STEP_RESPONSE,
    ReportedState,
    StepResponses,
    blank_step_responses,
    build_step_responses,
)
from engine.core.outcomes import Outcome
from engine.core.records import Words, extract_outcomes
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, StepRows, ids_to_words

_FIRST_STEPS: Final = np.array(sorted(FIRST_STEPS), np.uint8)
_REFUSED_STATES: Final = np.array([State.REFUSED, State.TOMBSTONE], np.uint8)
_NO_POSITION: Final = np.uint64(NO_POSITION)
Entries: TypeAlias = npt.NDArray[Any]


def are_responses_complete(changed: npt.NDArray[np.bool_], kinds: frozenset[int]) -> bool:
    """Return whether the kernel's responses are final, so that no stored state must be read.

    That holds if every step `changed` state, shape (s,), and `kinds` has no EXPIRE, whose response reports what remains
    of a reservation.
    """
    return Step.EXPIRE not in kinds and bool(changed.all())


class StoredStateResponder:
    """Builds responses to cross-group steps from stored transaction states. Use it only on the apply thread."""

    def __init__(self, state_reader: TransactionStateReader, journal: Journal) -> None:
        """Keep references to the transaction state reader and the journal."""
        self._state_reader, self._journal = state_reader, journal

    def respond_by_id(self, steps: npt.NDArray[np.void]) -> StepResponses:
        """Respond to each of `steps`, shape (s,), dtype `STEP`, with the state stored under its transaction id."""
        return self.respond_by_position(steps, self._find_first_positions(steps))

    def _find_first_positions(self, steps: npt.NDArray[np.void]) -> npt.NDArray[np.uint64]:
        """Return the position of the first row stored under each step's transaction id."""
        # -1 becomes NO_POSITION.
        return self._state_reader.find_first_positions(ids_to_words(steps["chain_id"])).astype(np.uint64)

    def complete_responses(
        self,
        steps: npt.NDArray[np.void],
        responses: StepResponses,
        changed: npt.NDArray[np.bool_],
        kinds: frozenset[int],
    ) -> StepResponses:
        """Replace the responses of EXPIRE steps and of steps that changed nothing with responses from stored state.

        `changed` has shape (s,), and `kinds` is the set of steps in the record. The kernel's response to such a step
        holds the position of a row of the transaction to report.
        """
        if are_responses_complete(changed, kinds):
            return responses
        # These responses are final, whatever is stored.
        is_final = (responses.entries["flags"] & (SHORT | IN_DOUBT)) != 0
        incomplete = np.flatnonzero(~(changed | is_final) | (steps["step"] == Step.EXPIRE))
        if not len(incomplete):
            return responses
        positions = responses.entries["position"][incomplete].copy()
        # A step in the same record may have closed the transaction.
        unlocated = np.flatnonzero(positions == _NO_POSITION)
        if len(unlocated):
            positions[unlocated] = self._find_first_positions(steps[incomplete[unlocated]])
        recorded = self.respond_by_position(steps[incomplete], positions)
        recorded.entries["flags"] &= ~np.where(changed[incomplete], np.uint8(ON_RECORD), np.uint8(0))
        return merge_responses(responses, incomplete, recorded)

    def respond_by_position(self, steps: npt.NDArray[np.void], positions: npt.NDArray[np.uint64]) -> StepResponses:
        """Respond to each of `steps`, shape (s,), with the state of the transaction that has a row at its position."""
        blank = blank_step_responses(len(steps))
        blank.entries["flags"] = ON_RECORD
        located = np.flatnonzero(positions != _NO_POSITION)
        if not len(located):
            return blank
        distinct_positions, index = np.unique(positions[located], return_inverse=True)
        stored = self._journal.stored_rows_at(distinct_positions)
        step_details = self._state_reader.read_step_details(stored.rows, distinct_positions)
        is_single_leg = np.isin(step_details.step, _FIRST_STEPS) & (step_details.leg_count == 1)
        states = self._state_reader.read_states(stored.rows, step_details)
        if self._state_reader.is_resharded:  # Resharding may have changed a reservation's plan.
            is_single_leg &= states != State.HELD
        is_same_digest = (step_details.digest[index] == ids_to_words(steps["digest"][located])).all(axis=1)
        is_vectorized = is_single_leg[index] & is_same_digest
        responses = merge_responses(
            blank,
            located[is_vectorized],
            self._respond_single_leg(stored, step_details, states, distinct_positions, index[is_vectorized])
            if is_vectorized.any()
            else blank,
        )
        individual_states = [
            ReportedState(
                self._state_reader.state_at(int(positions[step_index])),
                ON_RECORD,
                steps["digest"][step_index].tobytes(),
            )
            for step_index in located[~is_vectorized]
        ]
        return (
            merge_responses(responses, located[~is_vectorized], build_step_responses(individual_states))
            if individual_states
            else responses
        )

    def _respond_single_leg(
        self,
        stored: StoredRows,
        step_details: StepRows,
        states: npt.NDArray[np.uint8],
        positions: npt.NDArray[np.uint64],
        indexes: npt.NDArray[np.int64],
    ) -> StepResponses:
        """Build the responses for the single-leg transactions at `indexes`, shape (k,), of the stored rows."""
        state = states[indexes]
        responses = np.zeros(len(indexes), STEP_RESPONSE)
        responses["state"], responses["flags"] = state, ON_RECORD
        refused = np.isin(state, _REFUSED_STATES)
        outcomes = extract_outcomes(stored.rows[indexes, 15])
        responses["reason"] = np.where(refused, outcomes, int(Outcome.UNSPECIFIED))
        responses["position"], responses["timestamp"] = positions[indexes], stored.rows[indexes, 13]
        responses["digest"] = np.ascontiguousarray(step_details.digest[indexes]).view("V16").reshape(-1)
        moved, released = stored.rows[indexes, 6:8].copy(), step_details.released_amount[indexes].copy()
        is_held = state == State.HELD
        responses["holds"][is_held] = 1
        reservations = (
            self._state_reader.read_reservation_states(stored.rows[indexes[is_held]])
            if is_held.any()
            else np.empty(0, STEP_RESERVATION)
        )
        has_decision_row = (state == State.COMMITTED) | is_held
        has_decision_row &= (
            step_details.step[indexes] == Step.RESERVE
        )  # Otherwise this group decided it, possibly before a cutover.
        self._overlay_decided_amounts(
            step_details.transaction_id[indexes], np.flatnonzero(has_decision_row), moved, released
        )
        requested = stored.requested[indexes]
        moved_nothing = refused | (state == State.RELEASED)
        moved[moved_nothing], released[moved_nothing] = requested[moved_nothing], np.uint64(0)
        amounts = sparse_amounts(requested, moved, released)
        np.add.at(responses["amounts"], amounts["row"], 1)
        amounts["row"] = 0
        return StepResponses(responses, amounts, reservations, b"")

    def _overlay_decided_amounts(
        self, transaction_ids: Words, committed: npt.NDArray[np.int64], moved: Words, released: Words
    ) -> None:
        """Overwrite the prepared amounts in `moved` and `released` with the amounts that the coordinator decided."""
        if not len(committed):
            return
        decision_positions = self._state_reader.find_later_step_positions(transaction_ids[committed])
        distinct_positions, index = np.unique(decision_positions.astype(np.uint64), return_inverse=True)
        rows = self._journal.stored_rows_at(distinct_positions).rows
        step_details = self._state_reader.read_step_details(rows, distinct_positions)
        moved[committed], released[committed] = rows[index, 6:8], step_details.released_amount[index]


def merge_responses(
    responses: StepResponses, indexes: npt.NDArray[np.int64], replacements: StepResponses
) -> StepResponses:
    """Return `responses` with the k entries at the ascending `indexes` replaced by the k `replacements`."""
    if not len(indexes):
        return responses
    merged = responses.entries.copy()
    merged[indexes] = replacements.entries
    is_replaced = np.zeros(len(merged), np.bool_)
    is_replaced[indexes] = True

    def interleaved(field: str, original_entries: Entries, replacement_entries: Entries) -> Entries:
        is_replacement = np.repeat(is_replaced, merged[field])
        entries = np.empty(len(is_replacement), original_entries.dtype)
        entries[is_replacement] = replacement_entries
        entries[~is_replacement] = original_entries[np.repeat(~is_replaced, responses.entries[field])]
        return entries

    encoded_transactions = interleaved(
        "chain_bytes", *(np.frombuffer(source.transactions, np.uint8) for source in (responses, replacements))
    )
    return StepResponses(
        merged,
        interleaved("amounts", responses.amounts, replacements.amounts),
        interleaved("holds", responses.reservations, replacements.reservations),
        encoded_transactions.tobytes(),
    )
