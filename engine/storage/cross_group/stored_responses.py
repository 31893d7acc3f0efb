"""Responds to two-phase commit requests from stored transaction state, without logging or changing anything.

Responses for single transfers and short chains are built as arrays (`short_transactions`), and others one at a time.

Three rules keep many steps that meet one long chain from each receiving a copy of it:

1. A step that needs only some legs receives an excerpt (`engine.core.cross_group.excerpts`).
2. An EXPIRE receives no state, and a reservation query only its own legs (`engine.core.cross_group.chain_expiries`).
3. After `LONG_CHAIN_LEGS_PER_CALL_MAX`, a step that would receive more legs than it has is reported as in doubt.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import NO_POSITION
from engine.core.bounds import CHAIN_LEGS_MAX
from engine.core.cross_group.chain_expiries import RESERVATION_QUERY_ATTEMPT
from engine.core.cross_group.excerpts import PROBE_ATTEMPT, SHORT_CHAIN_LEGS_MAX, build_excerpt, find_met_legs
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    ON_RECORD,
    SHORT,
    ReportedState,
    StepResponses,
    blank_step_responses,
    build_step_responses,
    merge_responses,
)
from engine.core.formats.records import Words
from engine.core.outcomes import Outcome
from engine.storage.cross_group.short_transactions import MatchedRows, ShortTransactionReader
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import ids_to_words

_ASK: Final = int(Step.ASK)
_NO_POSITION: Final = np.uint64(NO_POSITION)
LONG_CHAIN_LEGS_PER_CALL_MAX: Final = 2 * CHAIN_LEGS_MAX
"""The most legs of long chains that one set of responses reports beyond the legs of the steps' own transactions."""


class StoredStateResponder:
    """Builds responses to two-phase commit requests from stored transaction states. Use it only on the apply thread."""

    def __init__(self, state_reader: TransactionStateReader, journal: Journal) -> None:
        """Keep references to the transaction state reader and the journal."""
        self._state_reader, self._journal = state_reader, journal
        self._short_transactions = ShortTransactionReader(state_reader, journal)

    def respond_by_id(self, record: StepRecord) -> StepResponses:
        """Respond to each two-phase commit step with the state stored under its transaction id."""
        steps, positions = record.steps, self._find_first_positions(record.steps)
        is_query = (steps["attempt"] == RESERVATION_QUERY_ATTEMPT) & (steps["step"] == _ASK)
        if not is_query.any():
            return self.respond_by_position(steps, record.rows, positions)
        responses = self.respond_by_position(steps, record.rows, np.where(is_query, _NO_POSITION, positions))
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
        self, steps: npt.NDArray[np.void], rows: Words, responses: StepResponses, has_changed: npt.NDArray[np.bool_]
    ) -> StepResponses:
        """Fill in, from stored state, the responses to two-phase commit steps that changed nothing or that are EXPIREs.

        `has_changed` has one element per step. The kernel's response to such a step holds the journal position of the
        transaction to report. The response to an EXPIRE reports what remains of a reservation.
        """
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
        stored_responses = self.respond_by_position(steps[incomplete_indexes], rows, positions)
        stored_responses.entries["flags"] &= ~np.where(
            has_changed[incomplete_indexes], np.uint8(ON_RECORD), np.uint8(0)
        )
        return merge_responses(responses, incomplete_indexes, stored_responses)

    def respond_by_position(
        self, steps: npt.NDArray[np.void], rows: Words, positions: npt.NDArray[np.uint64]
    ) -> StepResponses:
        """Respond to each two-phase commit step with the state of the transaction stored at its journal position.

        `steps` and `positions` have one element per step. `rows` holds the transfers that the steps point to.
        """
        blank_responses = blank_step_responses(len(steps))
        blank_responses.entries["flags"] = ON_RECORD
        located_indexes = np.flatnonzero((positions != _NO_POSITION) & ~mask_long_chain_expiries(steps))
        if not len(located_indexes):
            return blank_responses
        positions = positions[located_indexes]
        stored = self._journal.stored_rows_at(positions)
        details = self._state_reader.read_step_details(stored.rows, positions)
        states = self._state_reader.read_states(stored.rows, details)
        matches = MatchedRows(steps.take(located_indexes), positions, stored, details, states)
        short_indexes, short_responses, is_valid = self._short_transactions.respond(matches)
        responses = merge_responses(blank_responses, located_indexes[short_indexes], short_responses)
        if np.count_nonzero(is_valid) < len(located_indexes):
            others = np.delete(np.arange(len(located_indexes)), short_indexes[is_valid])
            other_responses = self._respond_to_others(matches.select(others), rows)
            responses = merge_responses(responses, located_indexes[others], other_responses)
        if len(prepared := np.flatnonzero(states == int(State.RESERVED))):
            times_ns, indexes = responses.entries["timestamp"], located_indexes[prepared]
            named_ns = self._state_reader.read_named_attempts(details.transaction_id[prepared])
            times_ns[indexes] = np.maximum(times_ns[indexes], named_ns)
        return responses

    def _respond_to_others(self, matches: MatchedRows, rows: Words) -> StepResponses:
        """Respond to steps that met a long chain, a withdrawn attempt, or a different chain with a resolved plan."""
        steps, positions, _, details, states = matches
        is_withdrawn = states == State.WITHDRAWN
        # Other transactions see a withdrawn prepare as released.
        for index in np.flatnonzero(is_withdrawn & (details.step == Step.RESERVE)).tolist():
            is_withdrawn[index] = self._state_reader.is_same_chain(int(positions[index]), steps[index])
        fences = self._respond_withdrawn(steps[is_withdrawn], positions[is_withdrawn])
        responses = merge_responses(blank_step_responses(len(steps)), np.flatnonzero(is_withdrawn), fences)
        indexes = np.flatnonzero(~is_withdrawn)
        ending_positions = self._state_reader.find_ending_positions(details, indexes)
        return merge_responses(
            responses, indexes, self._respond_individually(steps[indexes], rows, positions[indexes], ending_positions)
        )

    def _respond_individually(
        self,
        steps: npt.NDArray[np.void],
        rows: Words,
        positions: npt.NDArray[np.uint64],
        ending_positions: dict[int, int],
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
                states[index] = ReportedState(build_excerpt(logged, [leg]), ON_RECORD, step["digest"].tobytes())
            elif is_long and is_other_id and step["rows"] == step["legs"] > 1:
                legs = find_met_legs(logged.transaction, rows[step["first_row"] :][: step["rows"]].tobytes())
                states[index] = ReportedState(build_excerpt(logged, legs), ON_RECORD, step["digest"].tobytes())
            elif (extra_legs := max(0, leg_count - int(step["legs"])) if is_long else 0) <= spare_legs:
                spare_legs -= extra_legs
                states[index] = ReportedState(
                    self._state_reader.add_reservations(logged), ON_RECORD, step["digest"].tobytes()
                )
        return build_step_responses(states)

    def _respond_withdrawn(self, steps: npt.NDArray[np.void], positions: npt.NDArray[np.uint64]) -> StepResponses:
        """Respond to steps that met a row of a withdrawn attempt: with no state, and with their own fence."""
        responses = blank_step_responses(len(steps))
        responses.entries["flags"] = ON_RECORD
        for index, position in enumerate(positions.tolist()):
            fence_ns = self._state_reader.read_fence_ns(position, steps[index])
            if fence_ns and (steps["legs"][index] > 1 or steps["step"][index] != _ASK):  # Id lookups expect no fence.
                responses.entries["reason"][index], responses.entries["timestamp"][index] = Outcome.WITHDRAWN, fence_ns
        return responses


def mask_long_chain_expiries(steps: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """Return which steps, of dtype `STEP`, expire a reservation of a long chain, and therefore receive no state."""
    is_expiry: npt.NDArray[np.bool_] = (steps["legs"] > SHORT_CHAIN_LEGS_MAX) & (steps["step"] == Step.EXPIRE)
    return is_expiry
