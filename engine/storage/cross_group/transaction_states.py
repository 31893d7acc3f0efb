"""Reconstructs this group's state for a cross-group transaction (`engine.core.cross_group.states`) from stored data.

The rows of the first step (RESERVE, DECIDE or ABORT) hold the transfer fields, and their block holds the plan. The
ledger state shows whether the transaction is still open. The rows of a COMMIT, HOLD or RELEASE, found under the
transaction id, show how a prepared transaction ended. Use this module only on the apply thread.

The rows of a withdrawn attempt stay in the journal, but no longer own their ids (`engine.core.cross_group.withdrawal`).
An id then belongs to its first row after the block that withdrew the attempt. If that attempt was a prepare, only a row
of the same chain and coordinator counts.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import ReservationEnd
from engine.core.cross_group.kernel.open_transactions import CHAIN_ATTEMPT_WORD, PLAN, POSITION, SINGLE_ATTEMPT_WORD
from engine.core.cross_group.plan import (
    LegGroups,
    PlannedTransaction,
    ResolvedLeg,
    TransactionPlan,
    build_transaction,
    rows_as_requested,
)
from engine.core.cross_group.states import ReservationState, State, Step, TransactionState
from engine.core.cross_group.step_record import StepRecord, read_resolved_legs
from engine.core.cross_group.step_responses import STEP_RESERVATION
from engine.core.formats.log_record import STORED_PAYMENT_RULES, read_parts
from engine.core.formats.records import (
    AMOUNT,
    ID,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    LINKED_BIT,
    OPEN,
    STEP_SHIFT,
    TIMESTAMP,
    Kind,
    Words,
    extract_kinds,
    extract_outcomes,
)
from engine.core.formats.words import LOW_16_MASK
from engine.core.kernel.constants import STEP_RESERVE
from engine.core.kernel.reservations import REMAINING
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.core.reshard_history import ReshardView
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.cold.id_matches import narrow_by_id_checks, narrow_to_ends, narrow_to_first_rows
from engine.storage.cross_group.held_chains import HeldChainCache, StateSpan
from engine.storage.cross_group.state_loops import (
    States,
    choose_endings,
    derive_states,
    locate_first_rows,
    match_rows,
    number_positions,
)
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.block import Block
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.journal import Journal
from engine.storage.journal.row_reader import Mask, RowBuffers
from engine.storage.journal.rows import has_next_leg
from engine.storage.journal.step_rows import (
    ALL_ROWS,
    IS_LATER_STEP,
    StepRows,
    decode_block_steps,
    describe_steps,
    ids_to_words,
    mask_withdrawable_rows,
    read_row_steps,
)

_AMOUNT_BITS: Final = 64
_CACHED_BLOCKS_MAX: Final = 4
_ENDED_STATES: Final = {
    ReservationEnd.OPEN: State.HELD,
    ReservationEnd.COMMITTED: State.COMMITTED,
    ReservationEnd.RELEASED: State.RELEASED,
    ReservationEnd.EXPIRED: State.EXPIRED,
}
_STATE_BY_ENDED: Final = np.zeros(1 + max(_ENDED_STATES), np.uint8)
_STATE_BY_ENDED[list(_ENDED_STATES)] = list(_ENDED_STATES.values())
_STATE_BY_LATER_STEP: Final = np.zeros(len(Step), np.uint8)
_STATE_BY_LATER_STEP[Step.COMMIT], _STATE_BY_LATER_STEP[Step.HOLD] = State.COMMITTED, State.HELD
_STATE_BY_LATER_STEP[Step.RELEASE] = State.RELEASED
_MISSING_OUTCOME_MESSAGE: Final = (
    "the store has no outcome for the cross-group transaction at position {}: restore or replace this replica"
)
_DIGEST_MISMATCH_MESSAGE: Final = (
    "the cross-group transaction at position {} does not match the digest in its block: restore or replace this replica"
)


class _StoredStep(NamedTuple):
    """One two-phase commit step as recorded in a journal block, with one row for each of its `k` legs."""

    first_position: int
    rows: Words
    """The stored journal rows of this two-phase commit step, one for each of its `k` legs. Shape (k, 16)."""
    requested: Words
    """The amount that each of the `k` legs requested, as low and high 64-bit words. Shape (k, 2)."""
    released_amount: Words
    sides: npt.NDArray[np.uint16]
    coordinator: int
    transaction_id: Words
    """The id of the cross-group transaction, as two 64-bit words. Shape (1, 2)."""
    digest: bytes | None
    """The digest that the block stores for the step, or None if the step was part of a run."""
    resolved: tuple[ResolvedLeg, ...]
    """The step's resolved legs, numbered by their index in `rows`."""


class IdOwner(NamedTuple):
    """The journal rows that count for an id of which an attempt was withdrawn. A position is -1 if there is no row."""

    position: int
    """The position of the row that owns the id."""
    fence_position: int = -1
    """The position of the latest fence of a chain with this id, if the id is neither owned nor bound."""
    binding_position: int = -1
    """The position of the latest withdrawn prepare, if no row owns the id. It binds the id to its transaction."""
    single_fence_position: int = -1
    """Like `fence_position`, for a single transfer. It is separate because a chain's fence covers only chains."""


class TransactionStateReader:
    """Reads this group's state for cross-group transactions from the journal, the id index and the ledger state.

    Use it only on the apply thread.
    """

    def __init__(self, ledger_state: LedgerState, ids: IdempotencyIndex, journal: Journal) -> None:
        """Keep references to the ledger state, the id index and the journal, which change only between calls."""
        self._ledger_state, self._ids, self._journal = ledger_state, ids, journal
        self._cached_blocks: list[tuple[Block, StepRecord | None]] = []
        """The most recently read journal blocks, newest first.

        A cross-group transaction is spread over two or three blocks, which also hold the transactions logged around it.
        """
        self._held_chains, self._held_chains_view = HeldChainCache(), ledger_state.reshard_view

    @property
    def group(self) -> int:
        """The number of this group."""
        # Not cached, because a cutover turns a copy of the source group's state into the new group's.
        return self._ledger_state.group

    @property
    def is_resharded(self) -> bool:
        """Whether resharding has moved accounts, so that the groups recorded in old transactions must be updated."""
        return self._ledger_state.reshard_view is not None

    # Vectorized reads of many transactions.

    def read_step_details(self, rows: Words, positions: npt.NDArray[np.uint64]) -> StepRows:
        """Return the two-phase commit details, such as transaction id and coordinator, of stored journal rows.

        `rows` has shape (m, 16), and `positions` holds their journal positions.
        """
        steps, history = self._journal.read_steps(positions, self.group), self._ledger_state.reshard_view
        return steps if history is None else self._apply_reshard_history(history, rows, positions, steps)

    def describe_rows(
        self, stored: RowBuffers, positions: npt.NDArray[np.uint64], needs_digest: Mask = ALL_ROWS
    ) -> StepRows:
        """Do the work of `read_step_details` for rows that have been read with their details. See `describe_steps`."""
        steps, history = describe_steps(stored, positions, self.group, needs_digest), self._ledger_state.reshard_view
        return steps if history is None else self._apply_reshard_history(history, stored.rows, positions, steps)

    def match_first_rows(
        self, ids: Words, id_indexes: Indexes, row_indexes: Indexes, stored: RowBuffers, end_states: States
    ) -> tuple[Indexes, bool]:
        """Return the index in `stored` of each id's first row or -1, and the result of `state_loops.match_rows`."""
        first_rows, end_rows = np.empty(len(ids), np.int64), np.empty(len(end_states), np.int64)
        cold_end = self._journal.cold_catalog.dropping_end
        return first_rows, match_rows(
            ids, id_indexes, row_indexes, stored.rows, stored.details, cold_end, first_rows, end_rows, end_states
        )

    def _apply_reshard_history(
        self, reshard_history: ReshardView, rows: Words, positions: npt.NDArray[np.uint64], details: StepRows
    ) -> StepRows:
        """Update the groups recorded for stored transfers to reflect the accounts that resharding has moved since.

        Account commands are left unchanged, because each is routed to wherever its account is now.
        """
        local_indexes = np.flatnonzero(
            (details.step == Step.NONE) & (extract_kinds(rows[:, LAST_WORD]) < Kind.CREATE_ACCOUNT)
        )
        groups = reshard_history.groups_at(positions[local_indexes])
        details.coordinator[local_indexes], details.sides[local_indexes] = groups, groups[:, None]
        transfer_rows = np.flatnonzero(extract_kinds(rows[:, LAST_WORD]) < Kind.CREATE_ACCOUNT)
        details.sides[transfer_rows] = reshard_history.remap_sides(
            rows[transfer_rows], positions[transfer_rows], details.sides[transfer_rows]
        )
        return details

    def read_states(
        self, rows: Words, steps: StepRows, is_wanted: Mask = ALL_ROWS, end_states: States | None = None
    ) -> npt.NDArray[np.uint8]:
        """Return this group's state for the cross-group transaction of each journal row, or NONE for a local transfer.

        A cross-group row must come from the step that started its transaction here: RESERVE, DECIDE or ABORT. Only the
        states that `is_wanted` selects are valid. `end_states` comes from `match_first_rows`, and saves searches.
        """
        states = np.zeros(len(rows), np.uint8) if end_states is None else end_states.copy()
        ids, first_positions, unknown = steps.transaction_id, steps.first_position, np.empty(len(rows), np.int64)
        tables = self._ledger_state.tables
        open_table = tables.transaction_slots, tables.transactions, self._ledger_state.hash_seed
        if count := derive_states(
            rows, ids, first_positions, steps.has_reservation, is_wanted, *open_table, states, unknown
        ):
            unknown = unknown[:count]
            states[unknown] = found_states = self._find_endings(ids.take(unknown, 0), first_positions[unknown])[1]
            if (missing := found_states.tobytes().find(0)) >= 0:
                message = _MISSING_OUTCOME_MESSAGE.format(first_positions[unknown[missing]])
                raise EngineStopped(ExitCode.APPLY_FAILED, message)
        return (
            states
            if self._ledger_state.reshard_view is None
            else self._adjust_states_for_resharding(rows, steps, states)
        )

    def _adjust_states_for_resharding(
        self, rows: Words, steps: StepRows, states: npt.NDArray[np.uint8]
    ) -> npt.NDArray[np.uint8]:
        """Assign cross-group transaction states to once-local transfers whose accounts resharding has since moved.

        A transaction that another group now coordinates counts as committed rather than posted.
        """
        group, outcomes = np.uint16(self.group), extract_outcomes(rows[:, LAST_WORD])
        has_remote_coordinator = steps.coordinator != group
        is_now_cross_group = (steps.step == Step.NONE) & (has_remote_coordinator | (steps.sides != group).any(axis=1))
        states[is_now_cross_group] = np.where(
            extract_kinds(rows[is_now_cross_group, LAST_WORD]) == Kind.RESERVE, State.HELD, State.POSTED
        )
        states[is_now_cross_group & (outcomes > EFFECTIVE_OUTCOME_MAX)] = State.REFUSED
        states[has_remote_coordinator & (states == State.POSTED)] = State.COMMITTED
        return states

    def _mask_ended(self, transaction_ids: Words, first_positions: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return which of the prepares at `first_positions` are no longer open. A later attempt may be open."""
        table_rows = self._ledger_state.find_transactions(transaction_ids)
        open_positions = self._ledger_state.tables.transactions[table_rows, POSITION].astype(np.int64)
        is_ended: npt.NDArray[np.bool_] = (table_rows < 0) | (open_positions > first_positions)
        return is_ended

    def find_ending_positions(self, steps: StepRows, indexes: npt.NDArray[np.int64]) -> dict[int, int]:
        """Map the first position of each ended prepare among the `steps` at `indexes` to that of its ending step."""
        prepares = indexes[steps.step[indexes] == Step.RESERVE]
        if not len(prepares):
            return {}
        ids, first_positions = steps.transaction_id[prepares], steps.first_position[prepares]
        ending_positions = self.find_later_step_positions(ids, first_positions)
        is_ended = self._mask_ended(ids, first_positions) & (ending_positions >= 0)
        return dict(zip(first_positions[is_ended].tolist(), ending_positions[is_ended].tolist(), strict=True))

    def find_later_step_positions(
        self, transaction_ids: Words, first_positions: npt.NDArray[np.int64]
    ) -> npt.NDArray[np.int64]:
        """Return the journal position at which each prepared transaction was committed or aborted, or -1.

        That is the first COMMIT, HOLD or RELEASE step after its entry in `first_positions`. The ids have shape (n, 2).
        """
        return self._find_endings(transaction_ids, first_positions)[0]

    def _find_endings(self, transaction_ids: Words, first_positions: Indexes) -> tuple[Indexes, States]:
        """Return the result of `find_later_step_positions`, and the state that each of those steps left, or NONE."""
        matches = self._ids.find_ids(np.ascontiguousarray(transaction_ids))
        matches = matches.select(matches.entries[:, 1].astype(np.int64) > first_positions[matches.key_indexes])
        matches = narrow_to_ends(self._journal, transaction_ids, matches)
        stored = self._journal.read(matches.entries[:, 1], with_details=True)
        positions, states = np.empty(len(transaction_ids), np.int64), np.empty(len(transaction_ids), np.uint8)
        choose_endings(transaction_ids, *matches, stored.rows, stored.details, positions, states)
        return positions, states

    def find_first_positions(self, ids: Words, *, include_withdrawn: bool = False) -> npt.NDArray[np.int64]:
        """Return the position of the journal row that owns each of `ids`, shape (n, 2), or -1 if there is none.

        With `include_withdrawn`, an id without an owner gets the position of its withdrawn prepare or its fence.
        """
        matches = narrow_to_first_rows(self._journal, ids, self._ids.find_ids(np.ascontiguousarray(ids)))
        if not len(matches.key_indexes):
            return np.full(len(ids), -1, np.int64)
        positions, index = number_positions(matches.entries[:, 1])
        stored, end_states = self._journal.read(positions, with_details=True), np.zeros(len(positions), np.uint8)
        first_rows, _ = self.match_first_rows(ids, matches.key_indexes, index, stored, end_states)
        first_positions, suspects = np.empty(len(ids), np.int64), np.empty(len(ids), np.int64)
        if count := locate_first_rows(first_rows, stored.rows, positions, end_states, first_positions, suspects):
            suspect_rows = first_rows[suspects[:count]]
            withdrawals = self._find_withdrawals(stored.rows.take(suspect_rows, 0), positions[suspect_rows])
            if len(withdrawn := suspects[:count][withdrawals >= 0]):
                owners = self.find_owners(ids[withdrawn])
                first_positions[withdrawn] = [max(owner) if include_withdrawn else owner.position for owner in owners]
        return first_positions

    def _find_withdrawals(self, rows: Words, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the position of the step that withdrew each of the `rows` at `positions`, or -1."""
        withdrawals, indexes = np.full(len(rows), -1, np.int64), np.flatnonzero(mask_withdrawable_rows(rows))
        if len(indexes):
            steps = self.read_step_details(rows[indexes], positions[indexes])
            is_prepare = steps.step == STEP_RESERVE
            withdrawals[indexes] = np.where(is_prepare, -1, steps.first_position)
            if len(ended := (is_prepare & self._mask_ended(steps.transaction_id, steps.first_position)).nonzero()[0]):
                ends, states = self._find_endings(steps.transaction_id[ended], steps.first_position[ended])
                withdrawals[indexes[ended]] = np.where(states == State.WITHDRAWN.value, ends, -1)
        return withdrawals

    def find_owners(self, ids: Words) -> list[IdOwner]:
        """Return the rows that count for each of `ids`, shape (n, 2). Use this only after a withdrawal.

        Each pass reads the next row that could own an id, and no later row. This replica may have indexed others that
        its leader has not, and the leader would not have thawed those.
        """
        matches = narrow_by_id_checks(self._journal, ids, self._ids.find_ids(np.ascontiguousarray(ids)))
        order = np.argsort(matches.entries[:, 1])
        id_indexes, candidates = matches.key_indexes[order], matches.entries[order, 1].astype(np.int64)
        (owners, bindings, unused_from), fences = np.full((3, len(ids)), -1), np.full((len(ids), 2), -1)
        while (is_left := (owners[id_indexes] < 0) & (candidates >= unused_from[id_indexes])).any():
            earliest = np.sort(np.unique(id_indexes[is_left], return_index=True)[1])
            indexes, positions = id_indexes[is_left][earliest], candidates[is_left][earliest]
            unused_from[indexes] = positions + 1
            rows = self._journal.stored_rows_at(positions.astype(np.uint64)).rows
            may_own = (rows[:, ID : ID + 2] == ids[indexes]).all(axis=1) & ~IS_LATER_STEP[read_row_steps(rows)]
            for bound in np.flatnonzero(may_own & (bindings[indexes] >= 0)).tolist():
                may_own[bound] = self._is_next_attempt(int(bindings[indexes[bound]]), int(positions[bound]))
            indexes, positions = indexes[may_own], positions[may_own]
            withdrawals = self._find_withdrawals(rows[may_own], positions.astype(np.uint64))
            for index, position, withdrawal in np.stack((indexes, positions, withdrawals), axis=1).tolist():
                if withdrawal < 0:
                    owners[index], fences[index], bindings[index] = position, -1, -1
                    continue
                unused_from[index] = self.locate_row(withdrawal)[0].header.end_position
                if withdrawal > position:
                    fences[index], bindings[index] = -1, position
                elif withdrawal == position:  # A fence is its own withdrawal, and covers only its first id.
                    fences[index, int(len(self._read_step(position).rows) == 1)] = position
        return list(
            map(IdOwner, owners.tolist(), fences[:, 0].tolist(), bindings.tolist(), fences[:, 1].tolist(), strict=True)
        )

    def _is_next_attempt(self, binding_position: int, position: int) -> bool:
        """Return whether the row at `position` may take the id that the prepare at `binding_position` has bound."""
        step = self._find_step_at(position)
        return step is not None and self.is_same_chain(binding_position, step)

    def _find_step_at(self, position: int) -> np.void | None:
        """Return the step, of dtype `STEP`, that stored the row at `position`, or None for a local transfer."""
        block, record, row_index = self.locate_row(position)
        if record is None or not block.rows[row_index, LAST_WORD] >> STEP_SHIFT:
            return None
        return find_step_of_row(record, row_index - len(block.rows) + len(record.rows))

    def is_same_chain(self, position: int, step: np.void) -> bool:
        """Return whether a step, of dtype `STEP`, has the id and the coordinator of the row at `position`.

        Before log record 24, either both must belong to chains, or both to single transfers.
        """
        stored = self._find_step_at(position)
        if stored is None or stored["chain_id"].tobytes() != step["chain_id"].tobytes():
            return False
        has_any_shape = read_parts(self.locate_row(position)[0].preamble)[1] >= STORED_PAYMENT_RULES
        has_same_shape = (stored["legs"] > 1) == (step["legs"] > 1)
        return bool(stored["decider"] == step["decider"] and (has_any_shape or has_same_shape))

    def read_fence_ns(self, position: int, step: np.void) -> int:
        """Return the fence that the withdrawn row at a journal position sets for a step's transaction, or 0."""
        fence = self._find_step_at(position)
        if fence is None or fence["step"] != Step.ABORT or fence["chain_id"].tobytes() != step["chain_id"].tobytes():
            return 0
        return int(fence["attempt"]) if (fence["legs"] > 1) == (step["legs"] > 1) else 0

    def read_named_attempts(self, transaction_ids: Words) -> npt.NDArray[np.uint64]:
        """Return the attempt time that the RESERVE of each open transaction has named, or 0. The ids are (n, 2)."""
        table_rows = self._ledger_state.find_transactions(transaction_ids)
        rows = self._ledger_state.tables.transactions[table_rows]
        times_ns = np.where(rows[:, PLAN] & LOW_16_MASK == 1, rows[:, SINGLE_ATTEMPT_WORD], rows[:, CHAIN_ATTEMPT_WORD])
        return np.where(table_rows >= 0, times_ns, np.uint64(0))

    # Reads of one transaction at a time.

    def state_at(self, position: int) -> TransactionState:
        """Return the state of the transaction that has a row at `position`.

        A local transfer or chain is reported as a transaction that involves only this group, and a withdrawn prepare
        as RELEASED.
        """
        return self.add_reservations(self.read_span(position).state)

    def add_reservations(self, state: TransactionState) -> TransactionState:
        """Return a span's state with the current states of its reservations, if it has opened any."""
        if state.state is not State.HELD:
            return state
        return state._replace(reservations=self._read_transaction_reservations(state.transaction))

    def read_spans(
        self, positions: Iterable[int], ending_positions: Mapping[int, int] | None = None
    ) -> Iterator[StateSpan]:
        """Yield `read_span` of each position. Pass ascending positions, so that each chain is read only once.

        Pass the result of `find_ending_positions` to save a search per transaction.
        """
        span = None
        for position in positions:
            if span is None or position not in span.positions:
                span = self.read_span(position, ending_positions)
            yield span

    def read_span(self, position: int, ending_positions: Mapping[int, int] | None = None) -> StateSpan:
        """Return the result of `state_at` without reservations, and the neighboring positions with the same result."""
        return self._find_held_chain(position) or self._held_chains.add(self._decode_span(position, ending_positions))

    def _find_held_chain(self, position: int) -> StateSpan | None:
        if self._held_chains_view is not self._ledger_state.reshard_view:
            self._held_chains, self._held_chains_view = HeldChainCache(), self._ledger_state.reshard_view
        return self._held_chains.find(position)

    def _decode_span(self, position: int, ending_positions: Mapping[int, int] | None) -> StateSpan:
        block, record, row_index = self.locate_row(position)
        if record is None or not block.rows[row_index, LAST_WORD] >> STEP_SHIFT:
            state = self._local_state(block, row_index)
            return StateSpan(state, range(state.position, state.position + state.transaction.leg_count))
        step = _extract_step(block, record, row_index)
        if Step(int(step.rows[0, LAST_WORD] >> STEP_SHIFT)) in _NON_FIRST_STEPS:
            state = self.read_span(int(self.find_first_positions(step.transaction_id, include_withdrawn=True)[0])).state
        else:
            state = self._build_state(step, ending_position=(ending_positions or {}).get(step.first_position))
        return StateSpan(state, range(step.first_position, step.first_position + len(step.rows)))

    def read_reservation_span(self, position: int, first_position: int) -> StateSpan:
        """Return `read_span` of an open reservation without any search, given the position that owns its id."""
        if span := self._find_held_chain(position):
            return span
        step = self._find_step_at(position)
        if step is None or step["step"] != Step.HOLD:  # This group took the reservation over in a cutover.
            return self.read_span(position)
        hold = self._read_step(position)
        state = self._build_state(self._read_step(first_position), ending_position=position)
        return self._held_chains.add(StateSpan(state, range(hold.first_position, hold.first_position + len(hold.rows))))

    def prepared_state_at(self, position: int) -> TransactionState:
        """Return the state of the transaction that starts at a journal position. It must be prepared and still open."""
        return self._build_state(self._read_step(position), State.RESERVED)

    def locate_row(self, position: int) -> tuple[Block, StepRecord | None, int]:
        """Return the block of a journal position, its step record if it has one, and the index of the row."""
        for block, record in self._cached_blocks:
            if block.header.first_position <= position < block.header.end_position:
                return block, record, position - block.header.first_position
        loaded_block = self._journal.block_at(position)
        if loaded_block is None:
            raise AssertionError(f"position {position} is past the end of the journal")
        self._cached_blocks = [
            (loaded_block, decode_block_steps(loaded_block)),
            *self._cached_blocks[: _CACHED_BLOCKS_MAX - 1],
        ]
        return (*self._cached_blocks[0], position - loaded_block.header.first_position)

    def _read_step(self, position: int) -> _StoredStep:
        block, record, row_index = self.locate_row(position)
        if record is None:
            raise AssertionError(f"the row at position {position} does not belong to a cross-group step")
        return _extract_step(block, record, row_index)

    def _build_state(
        self, step: _StoredStep, state: State | None = None, ending_position: int | None = None
    ) -> TransactionState:
        """Return a cross-group transaction's state without reservations, given its first step in this group.

        Pass `state`, or the position of the step that ended a prepared transaction, if it is already known.
        """
        transaction = _build_transaction(step)
        require(
            step.digest in (None, transaction.digest),
            ExitCode.DATA_DAMAGED,
            _DIGEST_MISMATCH_MESSAGE.format(step.first_position),
        )
        if self._ledger_state.reshard_view is not None:
            transaction = self._replan_after_resharding(
                self._ledger_state.reshard_view, step.rows, step.first_position, transaction
            )
        position, timestamp_ns = step.first_position, int(step.rows[0, TIMESTAMP])
        later_step = None
        if state is None and extract_outcomes(step.rows[:1, LAST_WORD])[0] == Outcome.SECURED:
            later_step = self._find_ending_step(step) if ending_position is None else self._read_step(ending_position)
            state = (
                State.RESERVED
                if later_step is None
                else State(_STATE_BY_LATER_STEP[read_row_steps(later_step.rows[:1])[0]])
            )
        elif state is None:
            state = State(self._read_state_value(step))
        if state in (State.REFUSED, State.TOMBSTONE):
            reason, leg = _find_deciding_outcome(step.rows)
            return TransactionState(
                transaction, state, reason=reason, leg=leg, position=position, timestamp_ns=timestamp_ns
            )
        amounts, released_amounts = (
            _words_to_amounts(step.rows[:, AMOUNT : AMOUNT + 2]),
            _words_to_amounts(step.released_amount),
        )
        if later_step is not None and state in (State.COMMITTED, State.HELD):
            _overlay_decided_amounts(later_step, amounts, released_amounts)
        stored_state = TransactionState(
            transaction, state, tuple(amounts), tuple(released_amounts) if any(released_amounts) else ()
        )
        return stored_state._replace(position=position, timestamp_ns=timestamp_ns)

    def _replan_after_resharding(
        self, reshard_history: ReshardView, rows: Words, position: int, transaction: PlannedTransaction
    ) -> PlannedTransaction:
        """Return a stored transaction with each leg assigned to the groups that own its accounts after resharding."""
        positions = np.arange(position, position + len(rows), dtype=np.uint64)
        stored_sides = np.array(transaction.plan.sides, np.uint16)
        sides = reshard_history.remap_sides(rows, positions, stored_sides)
        if (sides == stored_sides).all():
            return transaction
        return build_transaction(
            transaction.rows,
            transaction.plan._replace(sides=tuple(LegGroups(*side) for side in sides.tolist())),
        )

    def _read_state_value(self, step: _StoredStep) -> int:
        """Return the numeric `State` of a cross-group transaction, given its first two-phase commit step in this group.

        This uses the already decoded step, because looking it up again in a large block takes a millisecond and
        thousands of transactions may be open.
        """
        first_row, positions = step.rows[:1], np.array([step.first_position], np.uint64)
        details = StepRows(
            read_row_steps(first_row),
            positions.astype(np.int64),
            step.transaction_id,
            np.zeros((1, 2), np.uint64),  # The state does not depend on the digest.
            step.sides[:1].copy(),
            np.array([step.coordinator], np.uint16),
            np.array([len(step.rows)], np.uint16),
            np.array([(extract_kinds(step.rows[:, LAST_WORD]) == Kind.RESERVE).any()]),
            step.released_amount[:1],
        )
        if self._ledger_state.reshard_view is not None:
            details = self._apply_reshard_history(self._ledger_state.reshard_view, first_row, positions, details)
        return int(self.read_states(first_row, details)[0])

    def _find_ending_step(self, step: _StoredStep) -> _StoredStep | None:
        """Given a transaction's prepare step, return the stored step that committed or aborted it, or None if it is
        open.

        The result is a COMMIT, HOLD or RELEASE step.
        """
        first_positions = np.array([step.first_position])
        if not self._mask_ended(step.transaction_id, first_positions)[0]:
            return None
        position = self.find_later_step_positions(step.transaction_id, first_positions).item()
        require(position >= 0, ExitCode.APPLY_FAILED, _MISSING_OUTCOME_MESSAGE.format(step.first_position))
        return self._read_step(position)

    def _read_transaction_reservations(self, transaction: PlannedTransaction) -> tuple[ReservationState, ...]:
        ids = np.frombuffer(transaction.rows, np.uint64).reshape(-1, 16)[list(transaction.reservation_legs), 0:2]
        table_rows, totals = (
            self._ledger_state.find_reservations(ids),
            self._ids.read_dependent_totals(np.ascontiguousarray(ids)),
        )
        is_coordinator, reservations = transaction.coordinator == self.group, []
        for index, leg in enumerate(transaction.reservation_legs):
            if not is_coordinator and self.group not in transaction.plan.sides[leg]:
                reservations.append(ReservationState(State.NONE, 0))
                continue
            end_state, remaining_amount = int(totals.ended[index]), 0
            if table_rows[index] >= 0:
                row = self._ledger_state.tables.reservations[table_rows[index]]
                end_state, remaining_amount = int(row[15]) - 1, _words_to_amount(row[6:8])
            expired_amount = _words_to_amount(totals.expired[index]) if end_state == ReservationEnd.EXPIRED else 0
            reservations.append(ReservationState(_ENDED_STATES[end_state], remaining_amount, expired_amount))
        return tuple(reservations)

    def read_reservation_states(self, rows: Words) -> npt.NDArray[np.void]:
        """Return the current states, dtype `STEP_RESERVATION`, of cross-group reservations, given their journal rows.

        `rows` has shape (n, 16). This group must coordinate each reservation, or own one of its accounts.
        """
        ids = np.ascontiguousarray(rows[:, ID : ID + 2])
        table_rows, totals = self._ledger_state.find_reservations(ids), self._ids.read_dependent_totals(ids)
        reservations, end_states = np.zeros(len(rows), STEP_RESERVATION), totals.ended.copy()
        is_open = table_rows >= 0
        open_rows = self._ledger_state.tables.reservations[table_rows[is_open]]
        end_states[is_open] = open_rows[:, OPEN] - np.uint64(1)
        reservations["rest_low"][is_open], reservations["rest_high"][is_open] = (
            open_rows[:, REMAINING],
            open_rows[:, REMAINING + 1],
        )
        is_expired = end_states == ReservationEnd.EXPIRED
        reservations["expired_low"][is_expired], reservations["expired_high"][is_expired] = totals.expired[is_expired].T
        reservations["state"] = _STATE_BY_ENDED[end_states]
        return reservations

    def _local_state(self, block: Block, row_index: int) -> TransactionState:
        first_row = row_index - int((block.rows[row_index, LAST_WORD] >> LEG_SHIFT) & LEG_MASK)
        end = _find_chain_end(block.rows[:, LAST_WORD], first_row)
        rows, requested_amounts = block.rows[first_row:end], _read_requested_amounts(block, first_row, end)
        position = block.header.first_position + first_row
        # These are the new legs of a chain that reused a stored id. Its other legs were not stored.
        is_partial_chain = bool(rows[-1, LAST_WORD] & LINKED_BIT)
        group = self.group if is_partial_chain else self._ledger_state.group_at(position)
        transaction = build_transaction(
            _encode_transfer_fields(rows, requested_amounts),
            TransactionPlan((LegGroups(group, group),) * len(rows), group),
        )
        if self._ledger_state.reshard_view is not None and not is_partial_chain:
            transaction = self._replan_after_resharding(self._ledger_state.reshard_view, rows, position, transaction)
        stored_state = TransactionState(
            transaction, State.REFUSED, position=position, timestamp_ns=int(rows[0, TIMESTAMP])
        )
        reason, leg = _find_deciding_outcome(rows)
        if reason not in (Outcome.POSTED, Outcome.ACCOUNT_UPDATED):
            return stored_state._replace(reason=reason, leg=leg)
        state = State.POSTED if transaction.coordinator == self.group else State.COMMITTED
        state = State.HELD if transaction.reservation_legs else state
        return stored_state._replace(state=state, amounts=tuple(_words_to_amounts(rows[:, AMOUNT : AMOUNT + 2])))


_NON_FIRST_STEPS: Final = frozenset({Step.COMMIT, Step.HOLD, Step.RELEASE, Step.EXPIRE})


def _find_chain_end(last_words: npt.NDArray[np.uint64], first_row: int) -> int:
    """Return the index after a local chain's last row. `last_words` holds the final word of each row of its block."""
    end = first_row + 1
    while end < len(last_words):
        window = last_words[end - 1 : end + 4 * (end - first_row)]
        continues = has_next_leg(window[:-1], window[1:])
        if not continues.all():
            return end + int(continues.argmin())
        end += len(continues)
    return end


def find_step_of_row(record: StepRecord, row: int) -> np.void:
    """Return the step, of dtype `STEP`, that carries one of a record's rows."""
    step: np.void = record.steps[_find_step_index(record, row)]
    return step


def _find_step_index(record: StepRecord, row: int) -> int:
    # `np.searchsorted` would first convert the whole column, which has thousands of entries in a bulk block.
    return row if len(record.steps) == len(record.rows) else bisect_right(record.steps["first_row"], row) - 1


def _extract_step(block: Block, record: StepRecord, row_index: int) -> _StoredStep:
    local_row_count = len(block.rows) - len(record.rows)
    steps = record.steps
    step_index = _find_step_index(record, row_index - local_row_count)
    first_row = int(steps[step_index]["first_row"])
    end = first_row + int(steps[step_index]["rows"])
    rows, released_amounts = record.rows[first_row:end], np.zeros((end - first_row, 2), np.uint64)
    if len(record.amounts):
        low, high = np.searchsorted(record.amounts["row"], (first_row, end))
        amounts = record.amounts[low:high]
        for word, field in enumerate(("given_back_low", "given_back_high")):
            released_amounts[amounts["row"] - first_row, word] = amounts[field]
    return _StoredStep(
        block.header.first_position + local_row_count + first_row,
        rows,
        _read_requested_amounts(block, local_row_count + first_row, local_row_count + end),
        released_amounts,
        record.sides[first_row:end],
        int(steps[step_index]["decider"]),
        ids_to_words(steps["chain_id"][step_index : step_index + 1]),
        steps[step_index]["digest"].tobytes() if record.stores_digests else None,
        read_resolved_legs(record.amounts, first_row, end),
    )


def _overlay_decided_amounts(later_step: _StoredStep, amounts: list[int], released_amounts: list[int]) -> None:
    """Overwrite the prepared amounts of this group's legs with the amounts that the coordinator decided."""
    legs = ((later_step.rows[:, LAST_WORD] >> LEG_SHIFT) & LEG_MASK).tolist()
    decided_amounts = zip(
        legs,
        _words_to_amounts(later_step.rows[:, AMOUNT : AMOUNT + 2]),
        _words_to_amounts(later_step.released_amount),
        strict=True,
    )
    for leg, amount, released_amount in decided_amounts:
        amounts[leg], released_amounts[leg] = amount, released_amount


def _read_requested_amounts(block: Block, first: int, end: int) -> Words:
    """Return the amounts originally requested by the transfers in rows `first` up to `end` of a journal block.

    The result has shape (end - first, 2).
    """
    requested_amounts = block.rows[first:end, AMOUNT : AMOUNT + 2].copy()
    if len(block.requested_index):
        low, high = np.searchsorted(block.requested_index, (first, end))
        requested_amounts[block.requested_index[low:high].astype(np.int64) - first] = block.requested_amount[low:high]
    return requested_amounts


def _build_transaction(step: _StoredStep) -> PlannedTransaction:
    sides = tuple(LegGroups(debit, credit) for debit, credit in step.sides.tolist())
    return build_transaction(
        _encode_transfer_fields(step.rows, step.requested), TransactionPlan(sides, step.coordinator, step.resolved)
    )


def _encode_transfer_fields(rows: Words, requested: Words) -> bytes:
    request_rows = rows.copy()
    request_rows[:, AMOUNT : AMOUNT + 2] = requested
    return rows_as_requested(request_rows)


def _find_deciding_outcome(rows: Words) -> tuple[int, int]:
    """Return the outcome that explains how a transaction ended, and the index of the leg that has it."""
    outcomes = extract_outcomes(rows[:, LAST_WORD]).tolist()
    specific_outcomes = [(outcome, leg) for leg, outcome in enumerate(outcomes) if outcome != Outcome.CHAIN_FAILED]
    return specific_outcomes[0] if specific_outcomes else (int(Outcome.CHAIN_FAILED), 0)


def _words_to_amount(words: npt.NDArray[np.uint64]) -> int:
    return int(words[0]) | int(words[1]) << _AMOUNT_BITS


def _words_to_amounts(words: Words) -> list[int]:
    return [low | high << _AMOUNT_BITS for low, high in words.tolist()]
