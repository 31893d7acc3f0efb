"""Reconstructs this group's state for a cross-group transaction (`engine.core.cross_group.states`) from stored data.

The rows of the first step (RESERVE, DECIDE or ABORT) hold the transfer fields, and their block holds the plan. The
ledger state shows whether the transaction is still open. The rows of a COMMIT, HOLD or RELEASE, found under the
transaction id, show how a prepared transaction ended. Use this module only on the apply thread.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import Ended
from engine.core.cross_group.plan import Chain, Plan, Side, bodies, chain_of
from engine.core.cross_group.states import ChainState, Hold, State, Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import STEP_HOLD
from engine.core.ledger_state import Book
from engine.core.outcomes import EFFECT_MAX, Outcome
from engine.core.records import LEG_SHIFT, LINKED_BIT, STEP_SHIFT, Kind, Words, kinds_of, outcomes_of
from engine.core.reshard_history import Relaid
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import goes_on
from engine.storage.journal.step_rows import (
    IS_LATER,
    LEG_MASK,
    StepRows,
    local_rows,
    steps_of_block,
    steps_of_rows,
    words_of_ids,
)

_AMOUNT_BITS: Final = 64
_BLOCKS_KEPT: Final = 4
_ENDED_STATES: Final = {
    Ended.OPEN: State.HELD,
    Ended.COMMITTED: State.COMMITTED,
    Ended.RELEASED: State.RELEASED,
    Ended.EXPIRED: State.EXPIRED,
}
_STATES_OF_HOLDS: Final = np.zeros(1 + max(_ENDED_STATES), np.uint8)
_STATES_OF_HOLDS[list(_ENDED_STATES)] = list(_ENDED_STATES.values())
_LATER_STATES: Final = np.zeros(len(Step), np.uint8)
_LATER_STATES[Step.COMMIT], _LATER_STATES[Step.HOLD] = State.COMMITTED, State.HELD
_LATER_STATES[Step.RELEASE] = State.RELEASED
_LOST: Final = (
    "the store has no outcome for the cross-group transaction at position {}: restore or replace this replica"
)
_OTHER_DIGEST: Final = (
    "the cross-group transaction at position {} does not match the digest in its block: restore or replace this replica"
)


class _Step(NamedTuple):
    """One cross-group step of k rows, as recorded in a journal block."""

    first_position: int
    rows: Words
    """Shape (k, 16): the step's rows as stored."""
    asked: Words
    """Shape (k, 2): the amount that each row requested."""
    given_back: Words
    sides: npt.NDArray[np.uint16]
    decider: int
    chain_id: Words
    """Shape (1, 2): the id of the step's transaction."""
    digest: bytes


class StateReader:
    """Reads this group's state for cross-group transactions from the journal, the id index and the ledger state.

    Use it only on the apply thread.
    """

    def __init__(self, book: Book, ids: IdempotencyIndex, journal: Journal) -> None:
        """Keep references to the three data sources, which their owners modify only between calls."""
        self._book, self._ids, self._journal = book, ids, journal
        self._read: list[tuple[Block, StepRecord | None]] = []
        """The most recently read blocks, newest first.

        A transaction spans two or three blocks, which its neighbors share.
        """

    @property
    def _group(self) -> int:
        # Not cached, because a cutover turns a copy of the source group's state into the new group's.
        return self._book.group

    @property
    def is_relaid(self) -> bool:
        """Whether resharding has moved accounts, so that the plans of old transactions must be translated."""
        return self._book.relaid is not None

    # Vectorized reads of many transactions.

    def step_rows(self, rows: Words, positions: npt.NDArray[np.uint64]) -> StepRows:
        """Return the cross-group details of the stored `rows`, shape (m, 16), which are at the ascending
        `positions`.
        """
        details = local_rows(rows, positions, self._group)
        step_indexes = np.flatnonzero(rows[:, 15] >> STEP_SHIFT)
        if len(step_indexes):
            self._journal.fill_steps(positions[step_indexes], step_indexes, details)
        return details if self._book.relaid is None else self._relaid(self._book.relaid, rows, positions, details)

    def _relaid(self, relaid: Relaid, rows: Words, positions: npt.NDArray[np.uint64], found: StepRows) -> StepRows:
        """Update the rows' groups to reflect the cutovers since they were stored.

        Account commands are left unchanged, because each is routed to wherever its account is now.
        """
        local = np.flatnonzero((found.step == Step.NONE) & (kinds_of(rows[:, 15]) < Kind.CREATE_ACCOUNT))
        groups = relaid.groups_at(positions[local])
        found.decider[local], found.sides[local] = groups, groups[:, None]
        transfer_rows = np.flatnonzero(kinds_of(rows[:, 15]) < Kind.CREATE_ACCOUNT)
        found.sides[transfer_rows] = relaid.sides(
            rows[transfer_rows], positions[transfer_rows], found.sides[transfer_rows]
        )
        return found

    def states(self, rows: Words, steps: StepRows) -> npt.NDArray[np.uint8]:
        """Return this group's state for each row's transaction, or NONE for a local row.

        Each row must be from a first step.
        """
        outcomes = outcomes_of(rows[:, 15])
        states = np.zeros(len(rows), np.uint8)
        states[steps.step == Step.ABORT] = State.TOMBSTONE
        decided = steps.step == Step.DECIDE
        states[decided] = np.where(steps.holds[decided], State.HELD, State.POSTED)
        states[(decided & (outcomes != Outcome.POSTED)) | (steps.step == Step.RESERVE)] = State.REFUSED
        prepared = np.flatnonzero((steps.step == Step.RESERVE) & (outcomes == Outcome.SECURED))
        if len(prepared):
            states[prepared] = self._secured_states(steps.chain_id[prepared], steps.first[prepared])
        return states if self._book.relaid is None else self._relaid_states(rows, steps, states)

    def _relaid_states(self, rows: Words, steps: StepRows, states: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
        """Assign states to local rows whose accounts resharding has since separated.

        A transaction that another group now coordinates counts as committed rather than posted.
        """
        group, outcomes = np.uint16(self._group), outcomes_of(rows[:, 15])
        has_remote_coordinator = steps.decider != group
        is_now_cross_group = (steps.step == Step.NONE) & (has_remote_coordinator | (steps.sides != group).any(axis=1))
        states[is_now_cross_group] = np.where(
            kinds_of(rows[is_now_cross_group, 15]) == Kind.RESERVE, State.HELD, State.POSTED
        )
        states[is_now_cross_group & (outcomes > EFFECT_MAX)] = State.REFUSED
        states[has_remote_coordinator & (states == State.POSTED)] = State.COMMITTED
        return states

    def _secured_states(self, chain_ids: Words, first: npt.NDArray[np.int64]) -> npt.NDArray[np.uint8]:
        states = np.full(len(chain_ids), State.RESERVED, np.uint8)
        ended = np.flatnonzero(self._book.find_chains(chain_ids) < 0)
        if len(ended):
            later_positions = self.later_positions(chain_ids[ended])
            lost = np.flatnonzero(later_positions < 0)
            require(not len(lost), ExitCode.APPLY_FAILED, _LOST.format(first[ended[lost[:1]]]))
            rows = self._journal.stored_at(later_positions.astype(np.uint64)).rows
            states[ended] = _LATER_STATES[steps_of_rows(rows)]
        return states

    def later_positions(self, chain_ids: Words) -> npt.NDArray[np.int64]:
        """Return the position of each transaction's COMMIT, HOLD or RELEASE step, or -1. The ids have shape (n, 2)."""
        matches = self._ids.find_ids(np.ascontiguousarray(chain_ids))
        positions, index = np.unique(matches.entries[:, 1], return_inverse=True)
        rows = self._journal.stored_at(positions).rows
        steps = self.step_rows(rows, positions)
        is_match = IS_LATER[steps.step][index] & (steps.chain_id[index] == chain_ids[matches.numbers]).all(axis=1)
        result_positions = np.full(len(chain_ids), -1, np.int64)
        result_positions[matches.numbers[is_match]] = positions[index[is_match]].astype(np.int64)
        return result_positions

    def first_positions(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the position of the first row stored under each of `ids`, shape (n, 2), or -1 if there is none."""
        matches = self._ids.find_ids(np.ascontiguousarray(ids))
        positions, index = np.unique(matches.entries[:, 1], return_inverse=True)
        result_positions = rows_named(ids, matches.numbers, self._journal.stored_at(positions).rows, index)
        is_stored = result_positions >= 0
        result_positions[is_stored] = positions[result_positions[is_stored]].astype(np.int64)
        return result_positions

    # Reads of one transaction at a time.

    def state_at(self, position: int) -> ChainState:
        """Return the state of the transaction that has a row at `position`.

        A local transfer or chain is reported as a transaction that involves only this group.
        """
        block, record, row_index = self._row_at(position)
        if record is None or not block.rows[row_index, 15] >> STEP_SHIFT:
            return self._local_state(block, row_index)
        step = _step_at(block, record, row_index)
        if Step(int(step.rows[0, 15] >> STEP_SHIFT)) in _NOT_FIRST:
            return self.state_at(int(self.first_positions(step.chain_id)[0]))
        return self._whole_state(step)

    def secured_at(self, position: int) -> ChainState:
        """Return the state of a transaction that is known to be prepared and open, given its first row's position."""
        return self._whole_state(self._step_from(position), State.RESERVED)

    def _row_at(self, position: int) -> tuple[Block, StepRecord | None, int]:
        for block, record in self._read:
            if block.header.first_position <= position < block.header.end_position:
                return block, record, position - block.header.first_position
        loaded_block = self._journal.block_at(position)
        if loaded_block is None:
            raise AssertionError(f"position {position} is past the end of the journal")
        self._read = [(loaded_block, steps_of_block(loaded_block)), *self._read[: _BLOCKS_KEPT - 1]]
        return (*self._read[0], position - loaded_block.header.first_position)

    def _step_from(self, position: int) -> _Step:
        block, record, row_index = self._row_at(position)
        if record is None:
            raise AssertionError(f"the row at position {position} does not belong to a cross-group step")
        return _step_at(block, record, row_index)

    def _whole_state(self, step: _Step, state: State | None = None) -> ChainState:
        """Return the full state of the transaction that `step` started. Pass `state` if it is already known."""
        transaction = _chain_of(step)
        require(transaction.digest == step.digest, ExitCode.DATA_DAMAGED, _OTHER_DIGEST.format(step.first_position))
        if self._book.relaid is not None:
            transaction = self._relaid_chain(self._book.relaid, step.rows, step.first_position, transaction)
        position, timestamp_ns = step.first_position, int(step.rows[0, 13])
        later_step = None
        if state is None and outcomes_of(step.rows[:1, 15])[0] == Outcome.SECURED:
            later_step = self._ended_by(step)
            state = (
                State.RESERVED if later_step is None else State(_LATER_STATES[steps_of_rows(later_step.rows[:1])[0]])
            )
        elif state is None:
            state = State(self._state_of(step))
        if state in (State.REFUSED, State.TOMBSTONE):
            reason, leg = _refusal(step.rows)
            return ChainState(transaction, state, reason=reason, leg=leg, position=position, timestamp_ns=timestamp_ns)
        amounts, released = _numbers(step.rows[:, 6:8]), _numbers(step.given_back)
        if later_step is not None and state in (State.COMMITTED, State.HELD):
            _overlay(later_step, amounts, released)
        stored_state = ChainState(transaction, state, tuple(amounts), tuple(released) if any(released) else ())
        stored_state = stored_state._replace(position=position, timestamp_ns=timestamp_ns)
        return stored_state._replace(holds=self._holds(transaction)) if state is State.HELD else stored_state

    def _relaid_chain(self, relaid: Relaid, rows: Words, position: int, chain: Chain) -> Chain:
        """Return an old transaction with its plan updated for the cutovers since, as every group now interprets it."""
        positions = np.arange(position, position + len(rows), dtype=np.uint64)
        stored_sides = np.array(chain.plan.sides, np.uint16)
        sides = relaid.sides(rows, positions, stored_sides)
        if (sides == stored_sides).all():
            return chain
        return chain_of(chain.rows, Plan(tuple(Side(*side) for side in sides.tolist()), chain.decider))

    def _state_of(self, step: _Step) -> int:
        """Return the `State` value of the transaction that `step` started.

        This uses the already decoded step, because looking it up again in a large block takes a millisecond and
        thousands of transactions may be open.
        """
        first_row, positions = step.rows[:1], np.array([step.first_position], np.uint64)
        details = StepRows(
            steps_of_rows(first_row),
            positions.astype(np.int64),
            step.chain_id,
            np.frombuffer(step.digest, np.uint64).reshape(1, 2),
            step.sides[:1].copy(),
            np.array([step.decider], np.uint16),
            np.array([len(step.rows)], np.uint16),
            np.array([(kinds_of(step.rows[:, 15]) == Kind.RESERVE).any()]),
            step.given_back[:1],
        )
        if self._book.relaid is not None:
            details = self._relaid(self._book.relaid, first_row, positions, details)
        return int(self.states(first_row, details)[0])

    def _ended_by(self, step: _Step) -> _Step | None:
        """Return the COMMIT, HOLD or RELEASE step of the transaction that `step` prepared, or None while it is open."""
        if self._book.find_chains(step.chain_id)[0] >= 0:
            return None
        for position in self._ids.find_ids(step.chain_id).entries[:, 1].tolist():
            block, record, row_index = self._row_at(position)
            if record is not None and IS_LATER[steps_of_rows(block.rows[row_index : row_index + 1])[0]]:
                later_step = _step_at(block, record, row_index)
                if (later_step.chain_id == step.chain_id).all():
                    return later_step
        raise EngineStopped(ExitCode.APPLY_FAILED, _LOST.format(step.first_position))

    def _holds(self, chain: Chain) -> tuple[Hold, ...]:
        ids = np.frombuffer(chain.rows, np.uint64).reshape(-1, 16)[list(chain.holds), 0:2]
        table_rows, totals = self._book.find_reservations(ids), self._ids.followed(np.ascontiguousarray(ids))
        is_coordinator, reservations = chain.decider == self._group, []
        for index, leg in enumerate(chain.holds):
            if not is_coordinator and self._group not in chain.plan.sides[leg]:
                reservations.append(Hold(State.NONE, 0))
                continue
            ended, remaining = int(totals.ended[index]), 0
            if table_rows[index] >= 0:
                row = self._book.tables.reservations[table_rows[index]]
                ended, remaining = int(row[15]) - 1, _number(row[6:8])
            expired = _number(totals.expired[index]) if ended == Ended.EXPIRED else 0
            reservations.append(Hold(_ENDED_STATES[ended], remaining, expired))
        return tuple(reservations)

    def holds_of(self, rows: Words) -> npt.NDArray[np.void]:
        """Return the states, dtype `STEP_HOLD`, of the cross-group reservations with the given rows, shape (n, 16).

        Each reservation must be its transaction's only leg, and this group must own one of its accounts.
        """
        ids = np.ascontiguousarray(rows[:, 0:2])
        table_rows, totals = self._book.find_reservations(ids), self._ids.followed(ids)
        reservations, ended = np.zeros(len(rows), STEP_HOLD), totals.ended.copy()
        is_open = table_rows >= 0
        open_rows = self._book.tables.reservations[table_rows[is_open]]
        ended[is_open] = open_rows[:, 15] - np.uint64(1)
        reservations["rest_low"][is_open], reservations["rest_high"][is_open] = open_rows[:, 6], open_rows[:, 7]
        expired = ended == Ended.EXPIRED
        reservations["expired_low"][expired], reservations["expired_high"][expired] = totals.expired[expired].T
        reservations["state"] = _STATES_OF_HOLDS[ended]
        return reservations

    def _local_state(self, block: Block, number: int) -> ChainState:
        first = number - int((block.rows[number, 15] >> LEG_SHIFT) & LEG_MASK)
        end = first + 1
        while end < len(block.rows) and goes_on(block.rows[end - 1 : end, 15], block.rows[end : end + 1, 15])[0]:
            end += 1
        rows, requested = block.rows[first:end], _asked(block, first, end)
        position = block.header.first_position + first
        # These are the new legs of a chain that reused a stored id. Its other legs were not stored.
        is_partial_chain = bool(rows[-1, 15] & LINKED_BIT)
        group = self._group if is_partial_chain else self._book.group_at(position)
        transaction = chain_of(_bodies(rows, requested), Plan((Side(group, group),) * len(rows), group))
        if self._book.relaid is not None and not is_partial_chain:
            transaction = self._relaid_chain(self._book.relaid, rows, position, transaction)
        stored_state = ChainState(transaction, State.REFUSED, position=position, timestamp_ns=int(rows[0, 13]))
        reason, leg = _refusal(rows)
        if reason not in (Outcome.POSTED, Outcome.ACCOUNT_UPDATED):
            return stored_state._replace(reason=reason, leg=leg)
        state = State.POSTED if transaction.decider == self._group else State.COMMITTED
        stored_state = stored_state._replace(state=state, amounts=tuple(_numbers(rows[:, 6:8])))
        return (
            stored_state._replace(state=State.HELD, holds=self._holds(transaction))
            if transaction.holds
            else stored_state
        )


_NOT_FIRST: Final = frozenset({Step.COMMIT, Step.HOLD, Step.RELEASE, Step.EXPIRE})


def rows_named(
    ids: Words, numbers: npt.NDArray[np.int64], rows: Words, index: npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return, for each of `ids`, shape (n, 2), the index of the first candidate row that has that id, or -1.

    Candidate i pairs the id at `id_indexes[i]` with the row at `row_indexes[i]`. Rows of COMMIT, HOLD and RELEASE steps
    are ignored, because an earlier row always has the same id.
    """
    first_rows = np.full(len(ids), -1, np.int64)
    is_match = (rows[index, 0] == ids[numbers, 0]) & (rows[index, 1] == ids[numbers, 1])
    steps = steps_of_rows(rows)
    if steps.any():
        is_match &= ~IS_LATER[steps][index]
    numbers, matched_rows = numbers[is_match], index[is_match]
    if (numbers[1:] <= numbers[:-1]).any():
        order = np.argsort(-matched_rows, kind="stable")  # Assign the earliest row last, so that it wins.
        numbers, matched_rows = numbers[order], matched_rows[order]
    first_rows[numbers] = matched_rows
    return first_rows


def _step_at(block: Block, record: StepRecord, number: int) -> _Step:
    local_row_count = len(block.rows) - len(record.rows)
    steps = record.steps
    step_index = int(np.searchsorted(steps["first_row"], number - local_row_count, side="right")) - 1
    first = int(steps[step_index]["first_row"])
    end = first + int(steps[step_index]["rows"])
    rows, released = record.rows[first:end], np.zeros((end - first, 2), np.uint64)
    if len(record.amounts):
        low, high = np.searchsorted(record.amounts["row"], (first, end))
        for amount in record.amounts[low:high]:
            released[int(amount["row"]) - first] = amount["given_back_low"], amount["given_back_high"]
    return _Step(
        block.header.first_position + local_row_count + first,
        rows,
        _asked(block, local_row_count + first, local_row_count + end),
        released,
        record.sides[first:end],
        int(steps[step_index]["decider"]),
        words_of_ids(steps["chain_id"][step_index : step_index + 1]),
        steps[step_index]["digest"].tobytes(),
    )


def _overlay(later: _Step, amounts: list[int], back: list[int]) -> None:
    """Overwrite the prepared amounts of this group's legs with the amounts that the coordinator decided."""
    legs = ((later.rows[:, 15] >> LEG_SHIFT) & LEG_MASK).tolist()
    decided = zip(legs, _numbers(later.rows[:, 6:8]), _numbers(later.given_back), strict=True)
    for leg, amount, given_back in decided:
        amounts[leg], back[leg] = amount, given_back


def _asked(block: Block, first: int, end: int) -> Words:
    """Return the amounts that a block's rows from `first` up to `end` requested, shape (end - first, 2)."""
    requested = block.rows[first:end, 6:8].copy()
    if len(block.requested_index):
        low, high = np.searchsorted(block.requested_index, (first, end))
        requested[block.requested_index[low:high].astype(np.int64) - first] = block.requested_amount[low:high]
    return requested


def _chain_of(step: _Step) -> Chain:
    sides = tuple(Side(debit, credit) for debit, credit in step.sides.tolist())
    return chain_of(_bodies(step.rows, step.asked), Plan(sides, step.decider))


def _bodies(rows: Words, asked: Words) -> bytes:
    sent = rows.copy()
    sent[:, 6:8] = asked
    return bodies(sent)


def _refusal(rows: Words) -> tuple[int, int]:
    """Return the outcome that explains how a transaction ended, and the index of the leg that has it."""
    outcomes = outcomes_of(rows[:, 15]).tolist()
    specific_outcomes = [(outcome, leg) for leg, outcome in enumerate(outcomes) if outcome != Outcome.CHAIN_FAILED]
    return specific_outcomes[0] if specific_outcomes else (int(Outcome.CHAIN_FAILED), 0)


def _number(words: npt.NDArray[np.uint64]) -> int:
    return int(words[0]) | int(words[1]) << _AMOUNT_BITS


def _numbers(words: Words) -> list[int]:
    return [low | high << _AMOUNT_BITS for low, high in words.tolist()]
