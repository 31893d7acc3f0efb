"""Responds to two-phase commit requests from stored transaction state, without logging or changing anything.

Responses for single-leg transactions are built as arrays for a whole batch. All others are built one at a time.

Three rules keep many steps that meet one long chain from each receiving a copy of it:

1. A step that needs only one leg receives an excerpt (`engine.core.cross_group.excerpts`).
2. An EXPIRE receives no state, and a reservation query only its own legs (`engine.core.cross_group.chain_expiries`).
3. After `LONG_CHAIN_LEGS_PER_CALL_MAX`, a step that would receive more legs than it has is reported as in doubt.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import NO_POSITION
from engine.core.bounds import CHAIN_LEGS_MAX
from engine.core.code_sets import is_one_of
from engine.core.cross_group.chain_expiries import RESERVATION_QUERY_ATTEMPT
from engine.core.cross_group.excerpts import PROBE_ATTEMPT, SHORT_CHAIN_LEGS_MAX, build_excerpt
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, sparse_amounts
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
    merge_responses,
)
from engine.core.formats.records import Words, extract_outcomes
from engine.core.outcomes import Outcome
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, StepRows, ids_to_words

_FIRST_STEPS: Final = tuple(sorted(FIRST_STEPS))
_REFUSED_STATES: Final = (State.REFUSED, State.TOMBSTONE)
_ASK: Final = int(Step.ASK)
_NO_POSITION: Final = np.uint64(NO_POSITION)
LONG_CHAIN_LEGS_PER_CALL_MAX: Final = 2 * CHAIN_LEGS_MAX
"""The most legs of long chains that one set of responses reports beyond the legs of the steps' own transactions."""


def are_responses_complete(has_changed: npt.NDArray[np.bool_], kinds: frozenset[int]) -> bool:
    """Return whether the kernel's responses to a batch of two-phase commit steps are final without reading the store.

    They are final if each of the `s` steps changed its transaction's state (`has_changed`, shape (s,)) and `kinds`
    has no EXPIRE. The response to an EXPIRE reports what remains of a reservation.
    """
    return Step.EXPIRE not in kinds and bool(has_changed.all())


class StoredStateResponder:
    """Builds responses to two-phase commit requests from stored transaction states. Use it only on the apply thread."""

    def __init__(self, state_reader: TransactionStateReader, journal: Journal) -> None:
        """Keep references to the transaction state reader and the journal."""
        self._state_reader, self._journal = state_reader, journal

    def respond_by_id(self, record: StepRecord) -> StepResponses:
        """Respond to each two-phase commit step with the state stored under its transaction id."""
        steps, positions = record.steps, self._find_first_positions(record.steps)
        is_query = (steps["attempt"] == RESERVATION_QUERY_ATTEMPT) & (steps["step"] == _ASK)
        if not is_query.any():
            return self.respond_by_position(steps, positions)
        responses = self.respond_by_position(steps, np.where(is_query, _NO_POSITION, positions))
        reservations = self._state_reader.read_reservation_states(record.rows[np.repeat(is_query, steps["rows"])])
        reports = blank_step_responses(int(is_query.sum()))._replace(reservations=reservations)
        reports.entries["state"], reports.entries["flags"] = State.HELD, ON_RECORD
        reports.entries["holds"], reports.entries["digest"] = steps["rows"][is_query], steps["digest"][is_query]
        return merge_responses(responses, np.flatnonzero(is_query), reports)

    def _find_first_positions(self, steps: npt.NDArray[np.void]) -> npt.NDArray[np.uint64]:
        """For each two-phase commit step, return the position of the row that owns, binds or fences its id."""
        ids = ids_to_words(steps["chain_id"])
        return self._state_reader.find_first_positions(ids, include_withdrawn=True).astype(np.uint64)  # -1: NO_POSITION

    def complete_responses(
        self,
        steps: npt.NDArray[np.void],
        responses: StepResponses,
        has_changed: npt.NDArray[np.bool_],
        kinds: frozenset[int],
    ) -> StepResponses:
        """Fill in, from stored state, the responses to two-phase commit steps that changed nothing or that are EXPIREs.

        `has_changed` has one element per step, and `kinds` is the set of step kinds in the log record. The kernel's
        response to such a step holds the journal position of the transaction to report.
        """
        if are_responses_complete(has_changed, kinds):
            return responses
        # These responses are final, whatever is stored.
        is_final = (responses.entries["flags"] & (SHORT | IN_DOUBT)) != 0
        incomplete_indexes = np.flatnonzero(~(has_changed | is_final) | (steps["step"] == Step.EXPIRE))
        if not len(incomplete_indexes):
            return responses
        positions = responses.entries["position"][incomplete_indexes].copy()
        # A step in the same record may have closed the transaction, and an applied EXPIRE points at its own row.
        unlocated_indexes = np.flatnonzero((positions == _NO_POSITION) | has_changed[incomplete_indexes])
        if len(unlocated_indexes):
            positions[unlocated_indexes] = self._find_first_positions(steps[incomplete_indexes[unlocated_indexes]])
        stored_responses = self.respond_by_position(steps[incomplete_indexes], positions)
        stored_responses.entries["flags"] &= ~np.where(
            has_changed[incomplete_indexes], np.uint8(ON_RECORD), np.uint8(0)
        )
        return merge_responses(responses, incomplete_indexes, stored_responses)

    def respond_by_position(self, steps: npt.NDArray[np.void], positions: npt.NDArray[np.uint64]) -> StepResponses:
        """Respond to each two-phase commit step with the state of the transaction stored at its journal position.

        `steps` and `positions` have one element per step.
        """
        blank_responses = blank_step_responses(len(steps))
        blank_responses.entries["flags"] = ON_RECORD
        located_indexes = np.flatnonzero((positions != _NO_POSITION) & ~mask_long_chain_expiries(steps))
        if not len(located_indexes):
            return blank_responses
        distinct_positions, index = np.unique(positions[located_indexes], return_inverse=True)
        stored_rows = self._journal.stored_rows_at(distinct_positions)
        step_details = self._state_reader.read_step_details(stored_rows.rows, distinct_positions)
        is_single_leg = is_one_of(step_details.step, _FIRST_STEPS) & (step_details.leg_count == 1)
        states = self._state_reader.read_states(stored_rows.rows, step_details)
        if self._state_reader.is_resharded:  # Resharding may have changed a reservation's plan.
            is_single_leg &= states != State.HELD
        is_same_digest = (step_details.digest[index] == ids_to_words(steps["digest"][located_indexes])).all(axis=1)
        is_vectorized = is_single_leg[index] & is_same_digest
        responses = merge_responses(
            blank_responses,
            located_indexes[is_vectorized],
            self._respond_single_leg(stored_rows, step_details, states, distinct_positions, index[is_vectorized])
            if is_vectorized.any()
            else blank_responses,
        )
        is_withdrawn = states[index] == State.WITHDRAWN
        for located in np.flatnonzero(is_withdrawn & (step_details.step[index] == Step.RESERVE)).tolist():
            step_index = located_indexes[located]  # Other transactions see a withdrawn prepare as released.
            is_withdrawn[located] = self._state_reader.is_same_chain(int(positions[step_index]), steps[step_index])
        if is_withdrawn.any():
            withdrawn_indexes = located_indexes[is_withdrawn]
            fences = self._respond_withdrawn(steps[withdrawn_indexes], positions[withdrawn_indexes])
            responses = merge_responses(responses, withdrawn_indexes, fences)
        is_individual = ~is_vectorized & ~is_withdrawn
        individual_indexes = located_indexes[is_individual]
        ending_positions = self._state_reader.find_ending_positions(step_details, index[is_individual])
        individual_responses = self._respond_individually(
            steps[individual_indexes], positions[individual_indexes], ending_positions
        )
        return merge_responses(responses, individual_indexes, individual_responses)

    def _respond_individually(
        self, steps: npt.NDArray[np.void], positions: npt.NDArray[np.uint64], ending_positions: dict[int, int]
    ) -> StepResponses:
        """Respond to steps with the full state or an excerpt of the transaction at each one's journal position."""
        order, spare_legs = np.argsort(positions, kind="stable"), LONG_CHAIN_LEGS_PER_CALL_MAX
        states = [ReportedState(None, IN_DOUBT)] * len(steps)
        spans = self._state_reader.read_spans(positions[order].tolist(), ending_positions)
        for index, (logged, _) in zip(order.tolist(), spans, strict=True):
            step, leg_count = steps[index], logged.transaction.leg_count
            leg, is_long = int(positions[index]) - logged.position, leg_count > SHORT_CHAIN_LEGS_MAX
            is_probe = step["step"] == _ASK and step["attempt"] == PROBE_ATTEMPT
            is_other_id = step["chain_id"].tobytes() != logged.transaction.transaction_id
            if step["legs"] == 1 < leg_count and leg in range(leg_count) and (is_probe or (is_long and is_other_id)):
                states[index] = ReportedState(build_excerpt(logged, leg), ON_RECORD, step["digest"].tobytes())
            elif (extra_legs := max(0, leg_count - int(step["legs"])) if is_long else 0) <= spare_legs:
                spare_legs -= extra_legs
                states[index] = ReportedState(
                    self._state_reader.add_reservations(logged), ON_RECORD, step["digest"].tobytes()
                )
        return build_step_responses(states)

    def _respond_withdrawn(self, steps: npt.NDArray[np.void], positions: npt.NDArray[np.uint64]) -> StepResponses:
        """Respond to steps that met a row of a withdrawn attempt: with no state, and with their own chain's fence."""
        responses = blank_step_responses(len(steps))
        responses.entries["flags"] = ON_RECORD
        for index, position in enumerate(positions.tolist()):
            fence_ns = self._state_reader.read_fence_ns(position, steps["chain_id"][index].tobytes())
            if fence_ns and steps["legs"][index] > 1:
                responses.entries["reason"][index], responses.entries["timestamp"][index] = Outcome.WITHDRAWN, fence_ns
        return responses

    def _respond_single_leg(
        self,
        stored: StoredRows,
        step_details: StepRows,
        states: npt.NDArray[np.uint8],
        positions: npt.NDArray[np.uint64],
        indexes: npt.NDArray[np.int64],
    ) -> StepResponses:
        """Build two-phase commit responses for the single-leg transactions at `indexes`, shape (k,), in `stored`."""
        state = states[indexes]
        responses = np.zeros(len(indexes), STEP_RESPONSE)
        responses["state"], responses["flags"] = state, ON_RECORD
        is_refused = is_one_of(state, _REFUSED_STATES)
        outcomes = extract_outcomes(stored.rows[indexes, 15])
        responses["reason"] = np.where(is_refused, outcomes, int(Outcome.UNSPECIFIED))
        responses["position"], responses["timestamp"] = positions[indexes], stored.rows[indexes, 13]
        responses["digest"] = np.ascontiguousarray(step_details.digest[indexes]).view("V16").reshape(-1)
        moved_amounts, released_amounts = stored.rows[indexes, 6:8].copy(), step_details.released_amount[indexes].copy()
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
            step_details, indexes, np.flatnonzero(has_decision_row), moved_amounts, released_amounts
        )
        requested_amounts = stored.requested[indexes]
        moved_nothing = is_refused | (state == State.RELEASED)
        moved_amounts[moved_nothing], released_amounts[moved_nothing] = requested_amounts[moved_nothing], np.uint64(0)
        amounts = sparse_amounts(requested_amounts, moved_amounts, released_amounts)
        np.add.at(responses["amounts"], amounts["row"], 1)
        amounts["row"] = 0
        return StepResponses(responses, amounts, reservations, b"")

    def _overlay_decided_amounts(
        self,
        prepares: StepRows,
        indexes: npt.NDArray[np.int64],
        committed: npt.NDArray[np.int64],
        moved: Words,
        released_amounts: Words,
    ) -> None:
        """Overwrite the prepared amounts in `moved` and `released_amounts` with the coordinator's decided amounts."""
        if not len(committed):
            return
        decision_positions = self._state_reader.find_later_step_positions(
            prepares.transaction_id[indexes[committed]], prepares.first_position[indexes[committed]]
        )
        distinct_positions, index = np.unique(decision_positions.astype(np.uint64), return_inverse=True)
        rows = self._journal.stored_rows_at(distinct_positions).rows
        step_details = self._state_reader.read_step_details(rows, distinct_positions)
        moved[committed], released_amounts[committed] = rows[index, 6:8], step_details.released_amount[index]


def mask_long_chain_expiries(steps: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """Return which steps, of dtype `STEP`, expire a reservation of a long chain, and therefore receive no state."""
    is_expiry: npt.NDArray[np.bool_] = (steps["legs"] > SHORT_CHAIN_LEGS_MAX) & (steps["step"] == Step.EXPIRE)
    return is_expiry
