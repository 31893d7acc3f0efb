"""This group's states for cross-group transactions, read from its journal and its book
(`engine.core.cross_group.states`).

The first rows of a chain (RESERVE, DECIDE or ABORT) hold its bodies, their block its plan; the book has what is open;
the rows of COMMIT, HOLD or RELEASE, found by the chain's id, say how a secured chain went on. Used on the apply thread.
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
_LOST: Final = "the store does not know what became of the chain at position {}: restore or replace this replica"
_OTHER_DIGEST: Final = (
    "the chain at position {} has not the digest that its block says: restore or replace this replica"
)


class _Step(NamedTuple):
    """One step as a block has it."""

    first_position: int
    rows: Words
    """Shape (k, 16), as stored."""
    asked: Words
    """Shape (k, 2)."""
    given_back: Words
    sides: npt.NDArray[np.uint16]
    decider: int
    chain_id: Words
    """Shape (1, 2)."""
    digest: bytes


class StateReader:
    """See the module's docstring."""

    def __init__(self, book: Book, ids: IdempotencyIndex, journal: Journal) -> None:
        """Read what these have; all are changed elsewhere, between calls."""
        self._book, self._ids, self._journal = book, ids, journal
        self._read: list[tuple[Block, StepRecord | None]] = []
        """Blocks that were read last, the newest first: a chain is in two or three, those around it in the same."""

    @property
    def _group(self) -> int:
        return self._book.group  # a copy of another group's book becomes a new group's

    @property
    def is_relaid(self) -> bool:
        """Whether accounts have moved, so that old chains are read otherwise than they were logged."""
        return self._book.relaid is not None

    # -- many at once

    def step_rows(self, rows: Words, positions: npt.NDArray[np.uint64]) -> StepRows:
        """Return what is to be said of the stored `rows`, shape (m, 16), at `positions`, ascending."""
        found = local_rows(rows, positions, self._group)
        which = np.flatnonzero(rows[:, 15] >> STEP_SHIFT)
        if len(which):
            self._journal.fill_steps(positions[which], which, found)
        return found if self._book.relaid is None else self._relaid(self._book.relaid, rows, positions, found)

    def _relaid(self, relaid: Relaid, rows: Words, positions: npt.NDArray[np.uint64], found: StepRows) -> StepRows:
        """Return the same as it is since accounts went to new groups: what is said of the accounts' own commands stays,
        as each goes to where its account is."""
        local = np.flatnonzero((found.step == Step.NONE) & (kinds_of(rows[:, 15]) < Kind.CREATE_ACCOUNT))
        groups = relaid.groups_at(positions[local])
        found.decider[local], found.sides[local] = groups, groups[:, None]
        which = np.flatnonzero(kinds_of(rows[:, 15]) < Kind.CREATE_ACCOUNT)
        found.sides[which] = relaid.sides(rows[which], positions[which], found.sides[which])
        return found

    def states(self, rows: Words, steps: StepRows) -> npt.NDArray[np.uint8]:
        """Return this group's state of the chain of each row, which is one of its first; NONE for local rows."""
        outcomes = outcomes_of(rows[:, 15])
        states = np.zeros(len(rows), np.uint8)
        states[steps.step == Step.ABORT] = State.TOMBSTONE
        decided = steps.step == Step.DECIDE
        states[decided] = np.where(steps.holds[decided], State.HELD, State.POSTED)
        states[(decided & (outcomes != Outcome.POSTED)) | (steps.step == Step.RESERVE)] = State.REFUSED
        secured = np.flatnonzero((steps.step == Step.RESERVE) & (outcomes == Outcome.SECURED))
        if len(secured):
            states[secured] = self._secured_states(steps.chain_id[secured], steps.first[secured])
        return states if self._book.relaid is None else self._relaid_states(rows, steps, states)

    def _relaid_states(self, rows: Words, steps: StepRows, states: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
        """Give local rows a state too that are over groups by now; a new group has obeyed what it has on record."""
        group, outcomes = np.uint16(self._group), outcomes_of(rows[:, 15])
        elsewhere = steps.decider != group
        apart = (steps.step == Step.NONE) & (elsewhere | (steps.sides != group).any(axis=1))
        states[apart] = np.where(kinds_of(rows[apart, 15]) == Kind.RESERVE, State.HELD, State.POSTED)
        states[apart & (outcomes > EFFECT_MAX)] = State.REFUSED
        states[elsewhere & (states == State.POSTED)] = State.COMMITTED
        return states

    def _secured_states(self, chain_ids: Words, first: npt.NDArray[np.int64]) -> npt.NDArray[np.uint8]:
        states = np.full(len(chain_ids), State.RESERVED, np.uint8)
        ended = np.flatnonzero(self._book.find_chains(chain_ids) < 0)
        if len(ended):
            later = self.later_positions(chain_ids[ended])
            lost = np.flatnonzero(later < 0)
            require(not len(lost), ExitCode.APPLY_FAILED, _LOST.format(first[ended[lost[:1]]]))
            rows = self._journal.stored_at(later.astype(np.uint64)).rows
            states[ended] = _LATER_STATES[steps_of_rows(rows)]
        return states

    def later_positions(self, chain_ids: Words) -> npt.NDArray[np.int64]:
        """Return where the COMMIT, HOLD or RELEASE of each chain, ids of shape (n, 2), begins; -1 if there is none."""
        found = self._ids.find_ids(np.ascontiguousarray(chain_ids))
        positions, index = np.unique(found.entries[:, 1], return_inverse=True)
        rows = self._journal.stored_at(positions).rows
        steps = self.step_rows(rows, positions)
        same = IS_LATER[steps.step][index] & (steps.chain_id[index] == chain_ids[found.numbers]).all(axis=1)
        later = np.full(len(chain_ids), -1, np.int64)
        later[found.numbers[same]] = positions[index[same]].astype(np.int64)
        return later

    def first_positions(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return where the first row with each id, shape (n, 2), is stored, shape (n,); -1 for those that are not."""
        found = self._ids.find_ids(np.ascontiguousarray(ids))
        positions, index = np.unique(found.entries[:, 1], return_inverse=True)
        named = rows_named(ids, found.numbers, self._journal.stored_at(positions).rows, index)
        known = named >= 0
        named[known] = positions[named[known]].astype(np.int64)
        return named

    # -- one by one

    def state_at(self, position: int) -> ChainState:
        """Return the state for the chain of which a row stands at `position`; a local record is a chain of this group
        alone."""
        block, record, number = self._row_at(position)
        if record is None or not block.rows[number, 15] >> STEP_SHIFT:
            return self._local_state(block, number)
        step = _step_at(block, record, number)
        if Step(int(step.rows[0, 15] >> STEP_SHIFT)) in _NOT_FIRST:
            return self.state_at(int(self.first_positions(step.chain_id)[0]))
        return self._whole_state(step)

    def secured_at(self, position: int) -> ChainState:
        """Return the state of a chain that is open here, by the position of its first row."""
        return self._whole_state(self._step_from(position), State.RESERVED)

    def _row_at(self, position: int) -> tuple[Block, StepRecord | None, int]:
        for block, record in self._read:
            if block.header.first_position <= position < block.header.end_position:
                return block, record, position - block.header.first_position
        found = self._journal.block_at(position)
        if found is None:
            raise AssertionError(f"position {position} is behind the journal's end")
        self._read = [(found, steps_of_block(found)), *self._read[: _BLOCKS_KEPT - 1]]
        return (*self._read[0], position - found.header.first_position)

    def _step_from(self, position: int) -> _Step:
        block, record, number = self._row_at(position)
        if record is None:
            raise AssertionError(f"position {position} is not of a step")
        return _step_at(block, record, number)

    def _whole_state(self, step: _Step, state: State | None = None) -> ChainState:
        """Return the state of the chain that a step began. state: if it is known."""
        chain = _chain_of(step)
        require(chain.digest == step.digest, ExitCode.DATA_DAMAGED, _OTHER_DIGEST.format(step.first_position))
        if self._book.relaid is not None:
            chain = self._relaid_chain(self._book.relaid, step.rows, step.first_position, chain)
        position, timestamp_ns = step.first_position, int(step.rows[0, 13])
        later = None
        if state is None and outcomes_of(step.rows[:1, 15])[0] == Outcome.SECURED:
            later = self._ended_by(step)
            state = State.RESERVED if later is None else State(_LATER_STATES[steps_of_rows(later.rows[:1])[0]])
        elif state is None:
            state = State(self._state_of(step))
        if state in (State.REFUSED, State.TOMBSTONE):
            reason, leg = _refusal(step.rows)
            return ChainState(chain, state, reason=reason, leg=leg, position=position, timestamp_ns=timestamp_ns)
        amounts, back = _numbers(step.rows[:, 6:8]), _numbers(step.given_back)
        if later is not None and state in (State.COMMITTED, State.HELD):
            _overlay(later, amounts, back)
        logged = ChainState(chain, state, tuple(amounts), tuple(back) if any(back) else ())
        logged = logged._replace(position=position, timestamp_ns=timestamp_ns)
        return logged._replace(holds=self._holds(chain)) if state is State.HELD else logged

    def _relaid_chain(self, relaid: Relaid, rows: Words, position: int, chain: Chain) -> Chain:
        """Return the plan of an old chain as all groups read it since accounts went to new ones."""
        positions = np.arange(position, position + len(rows), dtype=np.uint64)
        before = np.array(chain.plan.sides, np.uint16)
        sides = relaid.sides(rows, positions, before)
        if (sides == before).all():
            return chain
        return chain_of(chain.rows, Plan(tuple(Side(*side) for side in sides.tolist()), chain.decider))

    def _state_of(self, step: _Step) -> int:
        """Return the state of the chain that a step began. What its block says is at hand: of a block of thousands it
        would take a millisecond to look that up again, and there may be as many chains open."""
        first, positions = step.rows[:1], np.array([step.first_position], np.uint64)
        said = StepRows(
            steps_of_rows(first),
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
            said = self._relaid(self._book.relaid, first, positions, said)
        return int(self.states(first, said)[0])

    def _ended_by(self, step: _Step) -> _Step | None:
        """Return the COMMIT, HOLD or RELEASE of a chain that was secured by a step; None while it is open."""
        if self._book.find_chains(step.chain_id)[0] >= 0:
            return None
        for position in self._ids.find_ids(step.chain_id).entries[:, 1].tolist():
            block, record, number = self._row_at(position)
            if record is not None and IS_LATER[steps_of_rows(block.rows[number : number + 1])[0]]:
                later = _step_at(block, record, number)
                if (later.chain_id == step.chain_id).all():
                    return later
        raise EngineStopped(ExitCode.APPLY_FAILED, _LOST.format(step.first_position))

    def _holds(self, chain: Chain) -> tuple[Hold, ...]:
        ids = np.frombuffer(chain.rows, np.uint64).reshape(-1, 16)[list(chain.holds), 0:2]
        places, followed = self._book.find_reservations(ids), self._ids.followed(np.ascontiguousarray(ids))
        decides, holds = chain.decider == self._group, []
        for number, leg in enumerate(chain.holds):
            if not decides and self._group not in chain.plan.sides[leg]:
                holds.append(Hold(State.NONE, 0))
                continue
            ended, rest = int(followed.ended[number]), 0
            if places[number] >= 0:
                row = self._book.tables.reservations[places[number]]
                ended, rest = int(row[15]) - 1, _number(row[6:8])
            expired = _number(followed.expired[number]) if ended == Ended.EXPIRED else 0
            holds.append(Hold(_ENDED_STATES[ended], rest, expired))
        return tuple(holds)

    def holds_of(self, rows: Words) -> npt.NDArray[np.void]:
        """Return the holds that RESERVEs between two groups made, dtype `STEP_HOLD`, by their rows, shape (n, 16): each
        is the only leg of its chain, and this group runs a side of it."""
        ids = np.ascontiguousarray(rows[:, 0:2])
        places, followed = self._book.find_reservations(ids), self._ids.followed(ids)
        found, ended = np.zeros(len(rows), STEP_HOLD), followed.ended.copy()
        is_open = places >= 0
        opened = self._book.tables.reservations[places[is_open]]
        ended[is_open] = opened[:, 15] - np.uint64(1)
        found["rest_low"][is_open], found["rest_high"][is_open] = opened[:, 6], opened[:, 7]
        expired = ended == Ended.EXPIRED
        found["expired_low"][expired], found["expired_high"][expired] = followed.expired[expired].T
        found["state"] = _STATES_OF_HOLDS[ended]
        return found

    def _local_state(self, block: Block, number: int) -> ChainState:
        first = number - int((block.rows[number, 15] >> LEG_SHIFT) & LEG_MASK)
        end = first + 1
        while end < len(block.rows) and goes_on(block.rows[end - 1 : end, 15], block.rows[end : end + 1, 15])[0]:
            end += 1
        rows, asked = block.rows[first:end], _asked(block, first, end)
        position = block.header.first_position + first
        is_part = bool(rows[-1, 15] & LINKED_BIT)  # the new legs of one that met a known id: nobody has the others
        group = self._group if is_part else self._book.group_at(position)
        chain = chain_of(_bodies(rows, asked), Plan((Side(group, group),) * len(rows), group))
        if self._book.relaid is not None and not is_part:
            chain = self._relaid_chain(self._book.relaid, rows, position, chain)
        logged = ChainState(chain, State.REFUSED, position=position, timestamp_ns=int(rows[0, 13]))
        reason, leg = _refusal(rows)
        if reason not in (Outcome.POSTED, Outcome.ACCOUNT_UPDATED):
            return logged._replace(reason=reason, leg=leg)
        state = State.POSTED if chain.decider == self._group else State.COMMITTED
        logged = logged._replace(state=state, amounts=tuple(_numbers(rows[:, 6:8])))
        return logged._replace(state=State.HELD, holds=self._holds(chain)) if chain.holds else logged


_NOT_FIRST: Final = frozenset({Step.COMMIT, Step.HOLD, Step.RELEASE, Step.EXPIRE})


def rows_named(
    ids: Words, numbers: npt.NDArray[np.int64], rows: Words, index: npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return for each id, shape (n, 2), the first row that has it, of those found (`index`, for the ids `numbers`); or
    -1. Rows of COMMIT, HOLD and RELEASE are never the first: their ids are on record."""
    named = np.full(len(ids), -1, np.int64)
    same = (rows[index, 0] == ids[numbers, 0]) & (rows[index, 1] == ids[numbers, 1])
    steps = steps_of_rows(rows)
    if steps.any():
        same &= ~IS_LATER[steps][index]
    numbers, found = numbers[same], index[same]
    if (numbers[1:] <= numbers[:-1]).any():
        order = np.argsort(-found, kind="stable")  # the first of several is assigned last
        numbers, found = numbers[order], found[order]
    named[numbers] = found
    return named


def _step_at(block: Block, record: StepRecord, number: int) -> _Step:
    behind = len(block.rows) - len(record.rows)
    steps = record.steps
    which = int(np.searchsorted(steps["first_row"], number - behind, side="right")) - 1
    first = int(steps[which]["first_row"])
    end = first + int(steps[which]["rows"])
    rows, back = record.rows[first:end], np.zeros((end - first, 2), np.uint64)
    if len(record.amounts):
        low, high = np.searchsorted(record.amounts["row"], (first, end))
        for amount in record.amounts[low:high]:
            back[int(amount["row"]) - first] = amount["given_back_low"], amount["given_back_high"]
    return _Step(
        block.header.first_position + behind + first,
        rows,
        _asked(block, behind + first, behind + end),
        back,
        record.sides[first:end],
        int(steps[which]["decider"]),
        words_of_ids(steps["chain_id"][which : which + 1]),
        steps[which]["digest"].tobytes(),
    )


def _overlay(later: _Step, amounts: list[int], back: list[int]) -> None:
    """Put what was decided over what was secured, for this group's legs."""
    legs = ((later.rows[:, 15] >> LEG_SHIFT) & LEG_MASK).tolist()
    decided = zip(legs, _numbers(later.rows[:, 6:8]), _numbers(later.given_back), strict=True)
    for leg, amount, given_back in decided:
        amounts[leg], back[leg] = amount, given_back


def _asked(block: Block, first: int, end: int) -> Words:
    """Return the amounts asked for in some rows of a block, shape (end - first, 2)."""
    asked = block.rows[first:end, 6:8].copy()
    if len(block.requested_index):
        low, high = np.searchsorted(block.requested_index, (first, end))
        asked[block.requested_index[low:high].astype(np.int64) - first] = block.requested_amount[low:high]
    return asked


def _chain_of(step: _Step) -> Chain:
    sides = tuple(Side(debit, credit) for debit, credit in step.sides.tolist())
    return chain_of(_bodies(step.rows, step.asked), Plan(sides, step.decider))


def _bodies(rows: Words, asked: Words) -> bytes:
    sent = rows.copy()
    sent[:, 6:8] = asked
    return bodies(sent)


def _refusal(rows: Words) -> tuple[int, int]:
    """Return the outcome of the leg that says how the chain ended, and its number."""
    outcomes = outcomes_of(rows[:, 15]).tolist()
    said = [(outcome, leg) for leg, outcome in enumerate(outcomes) if outcome != Outcome.CHAIN_FAILED]
    return said[0] if said else (int(Outcome.CHAIN_FAILED), 0)


def _number(words: npt.NDArray[np.uint64]) -> int:
    return int(words[0]) | int(words[1]) << _AMOUNT_BITS


def _numbers(words: Words) -> list[int]:
    return [low | high << _AMOUNT_BITS for low, high in words.tolist()]
