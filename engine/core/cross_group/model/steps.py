"""The reference model of applying STEPS records, which carry the steps of cross-group transactions.

It follows the state tables in `engine.core.cross_group.states`, and is the specification that
`engine.core.cross_group.kernel.steps` must match.
"""

from typing import Final, NamedTuple

import numpy as np

from engine.core.accounts.velocity_limits import is_payment
from engine.core.apply.batch_io import NO_POSITION
from engine.core.cross_group.balance_locks import list_locks
from engine.core.cross_group.bounded_legs import is_variable
from engine.core.cross_group.model.legs import StepLeg, is_share_transfer
from engine.core.cross_group.model.variable_legs import VariableLegRules
from engine.core.cross_group.plan import (
    LegGroups,
    PlannedTransaction,
    ResolvedLeg,
    TransactionPlan,
    build_transaction,
    leg_ids,
)
from engine.core.cross_group.required_funds import find_usable_returns
from engine.core.cross_group.states import (
    STEPS_WITH_ALL_LEGS,
    VALIDATED_STEPS,
    LegValidation,
    State,
    Step,
    StepCommand,
    TransactionState,
    is_accepted,
    next_state,
)
from engine.core.cross_group.step_record import (
    StepRecord,
    dense_amounts,
    encode_steps,
    overlay_refused_bounds,
    overlay_resolved_legs,
    read_resolved_legs,
    select_steps,
    sparse_amounts,
    split_into_words,
)
from engine.core.cross_group.step_responses import IN_DOUBT, SHORT, ReportedState
from engine.core.formats.log_record import (
    CONTROL_RULES,
    FAR_TIME_RULES,
    IN_DOUBT_RULES,
    ISOLATION_RULES,
    MEASURED_STEP_RULES,
    PEAK_NEED_RULES,
    REPLANNING_RULES,
    STORED_PAYMENT_RULES,
    VARIABLE_LEG_RULES,
    WITHDRAWAL_RULES,
)
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import AMOUNT, DEPENDENT_KINDS, Flag, Kind, as_words
from engine.core.model.model import Model
from engine.core.model.prepared_legs import check_waits, defer_stop_refusal, is_control
from engine.core.model.rules import InDoubt, Refusal, Underfunded
from engine.core.model.state import RecordedChain as StoredChain
from engine.core.model.state import StoredRecord
from engine.core.outcomes import BLOCK_OUTCOMES, PRECEDENCE, Outcome, took_effect
from engine.core.scheme_options import compute_returned_amount, is_forced_commit

# ---- Decoding a STEPS record ----


class DecodedStep(NamedTuple):
    """One two-phase commit step of a cross-group transaction, decoded from a log record into Python values."""

    step: Step
    transaction_id: bytes
    digest: bytes
    time_ns: int
    coordinator: int
    reason: int
    leg: int
    legs: list[StepLeg]
    is_chain: bool = False
    """Whether the transaction has several legs, even if the step carries only one of them."""
    attempt: int = 0
    """The step's `attempt` field, without `named_attempt_ns`."""
    named_attempt_ns: int = 0
    """For a RESERVE that follows a fence, the earliest attempt time of its prepare."""


def decode_model_steps(record: StepRecord, rules: int) -> list[DecodedStep]:
    """Decode the two-phase commit steps of a log record into Python values. `rules` is the record's format version."""
    amounts, returned_amounts = dense_amounts(record.rows[:, AMOUNT : AMOUNT + 2], record.amounts)
    steps = []
    coordinator_by_row = {
        resolved.leg: resolved.coordinator for resolved in read_resolved_legs(record.amounts, 0, len(record.rows))
    }
    for entry in record.steps:
        step, first_row = Step(int(entry["step"])), int(entry["first_row"])
        is_measured = step is Step.RESERVE and entry["reason"] != 0 and rules >= MEASURED_STEP_RULES
        legs = []
        for row_index in range(first_row, first_row + int(entry["rows"])):
            event = next(unpack(record.rows[row_index].tobytes()))
            leg_number = row_index - first_row if step in STEPS_WITH_ALL_LEGS else event.leg
            has_own_amount = (
                step in (Step.DECIDE, Step.COMMIT, Step.HOLD) or is_measured or row_index in coordinator_by_row
            )
            amount = _words_to_int(amounts[row_index]) if has_own_amount else event.amount
            side = LegGroups(int(record.sides[row_index, 0]), int(record.sides[row_index, 1]))
            returned, original_coordinator = (
                _words_to_int(returned_amounts[row_index]),
                coordinator_by_row.get(row_index),
            )
            legs.append(StepLeg(event._replace(leg=0), side, leg_number, amount, returned, original_coordinator))
        for index, group in sorted(find_usable_returns([(leg.event, leg.side) for leg in legs])):
            legs[index] = legs[index]._replace(groups_using_return=(*legs[index].groups_using_return, group))
        attempt = int(entry["attempt"])
        named_attempt_ns = attempt & ~1 if step is Step.RESERVE and rules >= FAR_TIME_RULES else 0
        steps.append(
            DecodedStep(
                step,
                entry["chain_id"].tobytes(),
                entry["digest"].tobytes(),
                int(entry["time"]),
                int(entry["decider"]),
                int(entry["reason"]),
                int(entry["leg"]),
                legs,
                bool(entry["legs"] > 1),
                attempt - named_attempt_ns,
                named_attempt_ns,
            )
        )
    return steps


def _words_to_int(words: np.ndarray[tuple[int], np.dtype[np.uint64]]) -> int:
    return int(words[0]) | int(words[1]) << 64


_STEP_SHIFT: Final = 13
_ENDING_KINDS: Final = (Kind.COMMIT, Kind.RELEASE)
TRACKED_RESERVATIONS_MAX: Final = 3


class ModelStepResult(NamedTuple):
    """The reference model's result of applying a log record of two-phase commit steps (see
    `batch_io.StepBatchResult`).
    """

    rows: list[bytes]
    requested_amounts: dict[int, int]
    extra: bytes
    responses: list[ReportedState]
    """One response per two-phase commit step. The response to an ignored step has no transaction state."""
    positions: list[int]
    """For each ignored two-phase commit step, the journal position at which to look up the transaction state to
    report.
    """
    timestamp_ns: int


_CLAIM_MET: Final = ReportedState(None, IN_DOUBT, reason=Outcome.ACCOUNT_IS_SPLIT)


class StepModel(VariableLegRules, Model):
    """The reference model of one group, extended to apply the two-phase commit steps of cross-group transactions."""

    def __init__(self, group: int, **bounds: int) -> None:
        """Create an empty group without settings."""
        super().__init__(group, **bounds)
        self.states: dict[bytes, TransactionState] = {}
        self.abort_deadlines_ns: dict[bytes, int] = {}
        """The time (ns) after which the recovery worker may abort each transaction, by id. 0 means never."""
        self.prepare_versions: dict[bytes, int] = {}
        """The format version of the log record that prepared each transaction, by id."""
        self.named_attempts_ns: dict[bytes, int] = {}
        """The attempt time that the RESERVE step of each open transaction has named, or 0, by id."""
        self.fences: dict[tuple[bytes, bool], TransactionState] = {}
        """The latest fence that an earlier log record has set, by id and by whether it is for a chain."""
        self._row_amounts: list[tuple[int, int]] = []
        self._withdrawn_ids: list[bytes] = []
        """The ids of the chains that the current log record has withdrawn."""

    # ---- One log record ----

    def apply_steps(self, record: StepRecord, timestamp_ns: int) -> ModelStepResult:
        """Apply one log record of two-phase commit steps, whose header has the time `timestamp_ns`."""
        self._start_batch(timestamp_ns)
        self._expire_due()
        return self.continue_with_steps(record)

    def continue_with_steps(self, record: StepRecord) -> ModelStepResult:
        """Apply steps after the rows that the current log record has so far, and finish that record."""
        earlier_count, responses, positions, changed_flags = len(self._rows), [], [], []
        self._row_amounts = []
        first_rows = record.steps["first_row"].tolist()
        for first_row, decoded_step in zip(first_rows, decode_model_steps(record, self.rules), strict=True):
            row_count, self._first_row = len(self._rows), first_row
            response = _CLAIM_MET if self._step_meets_claim(first_row, decoded_step) else self._apply_step(decoded_step)
            changed_flags.append(len(self._rows) > row_count)
            positions.append(response if isinstance(response, int) else NO_POSITION)
            responses.append(_to_step_response(response))
        journal_payload = self._encode_journal_payload(record, np.array(changed_flags, np.bool_), earlier_count)
        self._forget_withdrawn()
        batch_result = self._finish_batch([])
        return ModelStepResult(
            batch_result.rows,
            batch_result.requested_amounts,
            journal_payload,
            responses,
            positions,
            batch_result.timestamp_ns,
        )

    def _forget_withdrawn(self) -> None:
        """Free the ids of the chains that this log record has withdrawn. Until its end, they stay taken.

        The ids of a withdrawn prepare stay bound to its chain and coordinator.
        """
        self.bound_ids = {leg_id: leg for leg_id, leg in self.bound_ids.items() if leg_id not in self.history}
        while self._withdrawn_ids:
            transaction_id = self._withdrawn_ids.pop()
            state, chain = self.states.pop(transaction_id), self.history[transaction_id].chain
            own_ids = [leg_id for leg_id in dict.fromkeys(leg_ids(state.transaction)) if leg_id in self.history]
            legs = {leg_id: self.history.pop(leg_id) for leg_id in own_ids if self.history[leg_id].chain is chain}
            if state.transaction.coordinator == self.group:
                self.fences[transaction_id, state.transaction.leg_count > 1] = state
            else:
                self.bound_ids |= legs

    def _encode_journal_payload(
        self, record: StepRecord, changed: np.ndarray[tuple[int], np.dtype[np.bool_]], expired_count: int
    ) -> bytes:
        """Encode, for the journal, the two-phase commit steps that changed a transaction's state, with their final
        amounts.
        """
        if not changed.any():
            return b""
        moved_amounts = [next(unpack(row)).amount for row in self._rows[expired_count:]]
        requested_amounts = [
            self._requested_amounts.get(expired_count + row_index, amount)
            for row_index, amount in enumerate(moved_amounts)
        ]
        amounts = sparse_amounts(
            split_into_words(requested_amounts),
            split_into_words(moved_amounts),
            split_into_words([returned_amount for _, returned_amount in self._row_amounts]),
        )
        changed_record = select_steps(record, changed)
        journal_rows = as_words(b"".join(self._rows[expired_count:]))
        amounts = overlay_refused_bounds(amounts, changed_record._replace(rows=journal_rows))
        return encode_steps(changed_record._replace(amounts=overlay_resolved_legs(amounts, changed_record.amounts)))

    def _step_meets_claim(self, first_row: int, decoded_step: DecodedStep) -> bool:
        """Return whether an unclaimed step would be its transaction's first in this group, and take a claimed id."""
        ids = [leg.event.id for leg in decoded_step.legs]
        unused_ids = (leg_id for leg_id in ids if self._find_id_holder(decoded_step, leg_id) is None)
        return (
            decoded_step.step in (Step.RESERVE, Step.DECIDE, Step.ABORT)
            and self.meets_claim(first_row, unused_ids)
            and self._find_fence(decoded_step) is None
            and self._find_id_holder(decoded_step, ids[0]) is None
        )

    def _apply_step(self, decoded_step: DecodedStep) -> TransactionState | int | ReportedState:
        """Apply one two-phase commit step, and return its transaction's new state.

        If the step is ignored, return a journal position instead. The row there belongs to the transaction whose state
        must be reported. If a leg depends on an undecided transaction or an underfunded bucket, return the response
        that says so.
        """
        if (fence := self._find_fence(decoded_step)) is not None:
            return fence.position
        if decoded_step.step in (Step.RESERVE, Step.DECIDE, Step.ABORT):
            is_unused = self._find_id_holder(decoded_step, decoded_step.transaction_id) is None
            sets_fence = is_unused and self._withdraws(decoded_step)
            return self._set_fence(decoded_step) if sets_fence else self._apply_first_step(decoded_step)
        if decoded_step.step in (Step.COMMIT, Step.HOLD, Step.RELEASE):
            return self._apply_decision(decoded_step)
        if decoded_step.step is Step.EXPIRE:
            return self._apply_remote_expiry(decoded_step)
        return self._find_position(decoded_step)

    def _find_fence(self, decoded_step: DecodedStep) -> TransactionState | None:
        """Return the fence that makes this group ignore a DECIDE or another fence, or None."""
        fence = self.fences.get((decoded_step.transaction_id, decoded_step.is_chain))
        stored = self.history.get(decoded_step.transaction_id)
        is_checked = decoded_step.step is Step.DECIDE or (decoded_step.step is Step.ABORT and decoded_step.attempt)
        was_unused = stored is None or stored.position >= self.next_position
        was_unused &= decoded_step.transaction_id not in self.bound_ids
        is_fenced = fence and was_unused and decoded_step.attempt <= fence.timestamp_ns
        return fence if is_checked and is_fenced else None

    def _withdraws(self, decoded_step: DecodedStep) -> bool:
        """Return whether a step only withdraws an attempt, although it is an ABORT or a RELEASE."""
        is_fence = decoded_step.step is Step.ABORT and decoded_step.coordinator == self.group
        return (
            bool(decoded_step.attempt)
            and self.rules >= (WITHDRAWAL_RULES if decoded_step.is_chain else ISOLATION_RULES)
            and (is_fence or decoded_step.step is Step.RELEASE)
        )

    def _find_id_holder(self, decoded_step: DecodedStep, leg_id: bytes) -> StoredRecord | None:
        """Return the record that keeps a step from using an id: its owner, or a withdrawn prepare of another chain."""
        if (bound := self.bound_ids.get(leg_id)) is not None and bound.placement is not None:
            has_same_id = bound.placement.transaction_id == decoded_step.transaction_id
            has_same_shape = (len(bound.chain.legs) > 1) == decoded_step.is_chain
            may_take_id = has_same_id and (has_same_shape or bound.chain.rules >= STORED_PAYMENT_RULES)
            if not (may_take_id and bound.placement.coordinator == decoded_step.coordinator):
                return bound
        return self.history.get(leg_id)

    def _find_position(self, decoded_step: DecodedStep) -> int:
        """Return the journal position of the record that holds the id of a step's first row, or `NO_POSITION`."""
        holder = self._find_id_holder(decoded_step, decoded_step.legs[0].event.id)
        return NO_POSITION if holder is None else holder.position

    def _write_row(self, step: Step, leg: StepLeg, outcome: int, amount: int, returned: int = 0) -> None:
        """Append a journal row for a cross-group transfer, tagged with the type of two-phase commit step that stored
        it.
        """
        if amount != leg.event.amount:
            self._requested_amounts[len(self._rows)] = leg.event.amount
        event = leg.event._replace(amount=amount, timestamp=self.time + len(self._rows), outcome=outcome)
        self._rows.append(pack(event._replace(leg=leg.number | step << _STEP_SHIFT)))
        self._row_amounts.append((amount, returned))

    @property
    def _next_row_position(self) -> int:
        """The journal position of the next row."""
        return self.next_position + len(self._rows)

    # ---- RESERVE, DECIDE and ABORT: a transaction's first step in this group ----

    def _apply_first_step(self, decoded_step: DecodedStep) -> TransactionState | int | ReportedState:
        if decoded_step.step is not Step.DECIDE and len(decoded_step.legs) > 1:
            decoded_step = decoded_step._replace(legs=self.mark_bounded_legs(decoded_step.legs))
        legs, validation = decoded_step.legs, LegValidation()
        existing_position = self._find_position(decoded_step)
        if existing_position == NO_POSITION and decoded_step.step in VALIDATED_STEPS:
            existing_position = self._find_plan_mismatch(decoded_step)
        is_coordinator = decoded_step.coordinator == self.group
        records_refusal = decoded_step.step is Step.ABORT and self.rules >= IN_DOUBT_RULES
        if existing_position != NO_POSITION or (
            is_coordinator == (decoded_step.step is Step.RESERVE) and not records_refusal
        ):
            return existing_position
        if records_refusal and is_coordinator:
            decoded_step = self._choose_first_refusal(decoded_step)
        position, since_ns = self._next_row_position, self.time + len(self._rows)
        if decoded_step.step in VALIDATED_STEPS:
            account_count = len(self.accounts)
            self._ensure_transit_accounts(legs, position)
            result = self._withhold(decoded_step, self._check_legs(decoded_step))
            if isinstance(result, ReportedState):
                for account_id in list(self.accounts)[account_count:]:
                    del self.accounts[account_id]  # No journal row is stored, so replay would not create this account.
                return result
            validation = result
            legs = [leg._replace(amount=amount) for leg, amount in zip(legs, validation.amounts, strict=False)] or legs
        records = self._store_legs(decoded_step, legs, validation)
        if decoded_step.step is Step.DECIDE and not validation.reason:
            returned_amounts = tuple(
                self._execute_decided_leg(leg, record, since_ns) for leg, record in zip(legs, records, strict=True)
            )
            validation = validation._replace(given_back=returned_amounts if any(returned_amounts) else ())
        transaction_state = next_state(None, self._build_command(decoded_step), validation)._replace(
            position=position, timestamp_ns=since_ns
        )
        transaction_state = self.states[decoded_step.transaction_id] = transaction_state._replace(reservations=())
        if transaction_state.state is State.RESERVED:
            self.abort_deadlines_ns[decoded_step.transaction_id] = decoded_step.time_ns
            self.named_attempts_ns[decoded_step.transaction_id] = decoded_step.named_attempt_ns
            self.prepare_versions[decoded_step.transaction_id] = self.rules
            returned_amounts = validation.given_back or (0,) * len(legs)
            prepared_legs = [
                leg._replace(returned=returned_amount)
                for leg, returned_amount in zip(legs, returned_amounts, strict=True)
            ]
            self.adjust_prepared_needs(
                prepared_legs, decoded_step.coordinator, +1, position, uses_peak_need=self.rules >= PEAK_NEED_RULES
            )
            self.set_original_locks(legs, is_locked=True)
            self._count_locks(transaction_state, +1)
            for leg in legs:
                if leg.event.kind == Kind.ADJUST:
                    self.history[leg.event.followed].is_being_adjusted = True
                if _is_counted(leg):
                    self.add_velocity_usage(
                        self.find_leg_accounts(leg.event, leg.side), leg.amount, undecided=leg.amount
                    )
        self._write_first_step_rows(decoded_step.step, transaction_state, legs)
        return transaction_state._replace(timestamp_ns=self.find_attempt_time(transaction_state))

    def _withhold(
        self, decoded_step: DecodedStep, result: LegValidation | ReportedState
    ) -> LegValidation | ReportedState:
        """Replace a refusal that may rest on an outdated plan with the response that has the attempt withdrawn."""
        if isinstance(result, ReportedState):
            return result
        event, is_participant = decoded_step.legs[result.leg].event, decoded_step.step is Step.RESERVE
        is_withheld = self.withholds(event, Outcome(result.reason), is_participant=is_participant)
        return ReportedState(None, IN_DOUBT, reason=Outcome.CHAIN_ABORTED, leg=result.leg) if is_withheld else result

    def find_attempt_time(self, prepared: TransactionState) -> int:
        """Return the time of an open prepare that fences are compared with."""
        return max(prepared.timestamp_ns, self.named_attempts_ns.get(prepared.transaction.transaction_id, 0))

    def _count_locks(self, prepared: TransactionState, change: int) -> None:
        """Take (+1) or free (-1) the locks of a prepared transaction."""
        if self.prepare_versions[prepared.transaction.transaction_id] >= ISOLATION_RULES:
            for lock in list_locks(prepared, self.group):
                self.locks[lock] += change
                if not self.locks[lock]:
                    del self.locks[lock]

    def _set_fence(self, decoded_step: DecodedStep) -> TransactionState:
        """Store the ABORT step that withdraws a chain's prepares up to the time that it names."""
        fence = self.states[decoded_step.transaction_id] = TransactionState(
            self._build_command(decoded_step).transaction,
            State.WITHDRAWN,
            reason=Outcome.WITHDRAWN,
            position=self._next_row_position,
            timestamp_ns=decoded_step.attempt,
        )
        self._store_legs(decoded_step, decoded_step.legs, LegValidation())
        for leg in decoded_step.legs:
            self._write_row(Step.ABORT, leg, Outcome.WITHDRAWN, leg.event.amount)
        self._withdrawn_ids.append(decoded_step.transaction_id)
        return fence

    def _choose_first_refusal(self, decoded_step: DecodedStep) -> DecodedStep:
        """Return an ABORT step with the refusal reason that takes precedence: the participant's or the coordinator's
        own.
        """
        # Legs with a mismatched plan cannot be validated.
        has_plan_mismatch = len(decoded_step.legs) > 1 and self._find_plan_mismatch(decoded_step) != NO_POSITION
        if decoded_step.reason not in PRECEDENCE or has_plan_mismatch:
            return decoded_step
        if decoded_step.reason in BLOCK_OUTCOMES and self.rules < CONTROL_RULES:
            return decoded_step  # A leader of an earlier release logged the step, and gave this reason no rank.
        account_count = len(self.accounts)
        self._ensure_transit_accounts(decoded_step.legs, self._next_row_position)
        validation = self._check_legs(decoded_step)
        for account_id in list(self.accounts)[account_count:]:
            del self.accounts[account_id]
        if not isinstance(validation, LegValidation) or validation.reason in (0, Outcome.ACCOUNT_IN_ANOTHER_GROUP):
            return decoded_step  # The refusal is provisional, or another group must decide it.
        carried_rank, own_rank = (
            (decoded_step.leg, find_precedence_rank(decoded_step.reason)),
            (validation.leg, find_precedence_rank(validation.reason)),
        )
        has_original = validation.leg == decoded_step.leg and decoded_step.reason == Outcome.FOLLOWED_MISSING
        is_about_accounts = own_rank[1] > find_precedence_rank(Outcome.AMOUNT_ALREADY_COMMITTED)
        if has_original and is_about_accounts and decoded_step.legs[0].event.kind == Kind.ADJUST:
            return decoded_step  # The reservation is still in flight, so the participant's account was not checked.
        if has_original or not own_rank[1] or own_rank < carried_rank:
            return decoded_step._replace(reason=validation.reason, leg=validation.leg)
        return decoded_step

    def _find_plan_mismatch(self, decoded_step: DecodedStep) -> int:
        """Find a commit, release or reversal that was routed to different groups than its original transfer was.

        Returns the journal position of that original, or `NO_POSITION` if there is none.
        """
        for leg in decoded_step.legs:
            original = self.history.get(leg.event.followed)
            is_usable = leg.event.kind in DEPENDENT_KINDS and original is not None and self._took_effect(original)
            coordinator = leg.original_coordinator if leg.is_resolved else decoded_step.coordinator
            if original and is_usable and self._find_original_plan(original) != (leg.side, coordinator):
                return original.position
        return NO_POSITION

    def _took_effect(self, original: StoredRecord) -> bool:
        state = None if original.placement is None else self.states[original.placement.transaction_id].state
        return took_effect(original.outcome) and state not in (State.RELEASED, State.WITHDRAWN)

    def _find_original_plan(self, original: StoredRecord) -> tuple[LegGroups, int]:
        if original.placement is None:
            return LegGroups(self.group, self.group), self.group
        return original.placement.side, original.placement.coordinator

    def _ensure_transit_accounts(self, legs: list[StepLeg], position: int) -> None:
        for leg in legs:
            for other_group in leg.side if self.group in leg.side else ():
                if other_group != self.group:
                    self.ensure_transit_account(other_group, leg.event.ledger, position)

    def _check_legs(self, decoded_step: DecodedStep) -> LegValidation | ReportedState:
        """Validate a cross-group transaction's transfers in order, each against the effects of the earlier ones.

        All effects are undone afterwards. An ABORT step carries no bounds, so from its first bounded leg on only the
        checks without an amount are made.
        """
        legs, is_abort = decoded_step.legs, decoded_step.step is Step.ABORT
        known_count = next((leg.number for leg in legs if leg.is_bounded and is_abort), len(legs))
        validation = self._check_first_legs(decoded_step, known_count)
        if isinstance(validation, LegValidation) and self._doubts_plan(decoded_step, validation.reason):
            return ReportedState(None, IN_DOUBT, reason=Outcome.CHAIN_ABORTED, leg=validation.leg)
        for leg in legs[known_count:] if isinstance(validation, LegValidation) and not validation.reason else ():
            if leg.number and self._find_id_holder(decoded_step, leg.event.id) is not None:
                return LegValidation(Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, leg.number)
            if leg.event.kind <= Kind.RESERVE and (reason := self.check_leg_without_amount(leg)):
                return LegValidation(reason, leg.number) if isinstance(reason, Outcome) else validation
        return validation

    def _doubts_plan(self, decoded_step: DecodedStep, reason: int) -> bool:
        """Return whether a chain's refusal must not be stored, because its plan is or may be out of date."""
        if self.rules < WITHDRAWAL_RULES or not decoded_step.is_chain:
            return False
        if reason == Outcome.CHAIN_ABORTED:  # A driver of an earlier release names no attempt, and cannot withdraw one.
            return decoded_step.step is not Step.DECIDE or decoded_step.attempt != 0
        depends_on_amounts = Outcome.DEBIT_ACCOUNT_OVERFLOW <= reason <= Outcome.CREDIT_MONTH_MAX_EXCEEDED
        return depends_on_amounts and decoded_step.step is Step.RESERVE and decoded_step.attempt != 0

    def _check_one_leg(
        self, decoded_step: DecodedStep, leg: StepLeg, wanted_amount: int
    ) -> tuple[Refusal | None, int, int]:
        """Validate one leg, and return its refusal or None, its amount, and for a bound the refusal of any more."""
        if len(decoded_step.legs) > 1 and is_variable(leg.event):
            if decoded_step.step is Step.DECIDE:
                return *self.decide_variable_leg(leg, wanted_amount), 0
            return self.prepare_variable_leg(leg, wanted_amount)
        if leg.is_resolved:
            return self.check_resolved_leg(leg), leg.amount, 0
        refusal, amount = self.check_leg(leg, decoded_step.step is not Step.RESERVE)
        is_measured = decoded_step.reason and decoded_step.step in VALIDATED_STEPS and len(decoded_step.legs) == 1
        if refusal is None and is_measured:
            refusal = self.check_bucket_covers(leg._replace(amount=amount), Outcome(decoded_step.reason))
        if refusal is not None and len(decoded_step.legs) > 1 and is_share_transfer(leg.event, leg.side):
            refusal = Underfunded(refusal if isinstance(refusal, Outcome) else refusal.reason)
        return refusal, amount, 0

    def _check_first_legs(self, decoded_step: DecodedStep, leg_count: int) -> LegValidation | ReportedState:
        amounts, returned_amounts, is_coordinator = [], [], decoded_step.step is not Step.RESERVE
        unpaid_amount = 0
        with self.tentatively(decoded_step.legs):
            for leg in decoded_step.legs[:leg_count]:
                if leg.number and self._find_id_holder(decoded_step, leg.event.id) is not None:
                    return LegValidation(Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, leg.number)
                if not leg.event.flags & Flag.REMAINDER:
                    unpaid_amount = leg.event.amount
                wanted_amount = min(leg.event.amount, unpaid_amount)
                refusal, amount, bound_reason = self._check_one_leg(decoded_step, leg, wanted_amount)
                unpaid_amount -= 0 if leg.is_bounded else amount
                may_wait = decoded_step.step is not Step.ABORT and self.group in leg.side
                if may_wait and refusal is not None:
                    refusal = defer_stop_refusal(self, leg.event, refusal)
                is_single_prepare = not is_coordinator and len(decoded_step.legs) == 1
                if isinstance(refusal, Outcome) and is_single_prepare and self.has_outdated_route(leg):
                    refusal = InDoubt(Outcome.ACCOUNT_IS_SPLIT)
                if refusal is Outcome.CHAIN_ABORTED and not is_coordinator and self._can_be_planned_again(decoded_step):
                    refusal = InDoubt(refusal)
                if isinstance(refusal, Underfunded | InDoubt):
                    flag = SHORT if isinstance(refusal, Underfunded) else IN_DOUBT
                    return ReportedState(None, flag, reason=refusal.reason, leg=leg.number)
                if refusal is not None:
                    return LegValidation(refusal, leg.number)
                returned_amount = (
                    self._compute_expected_return(leg._replace(amount=amount), is_coordinator)
                    if len(decoded_step.legs) > 1
                    else 0
                )
                if returned_amount is None and is_coordinator:
                    return LegValidation(Outcome.CHAIN_ABORTED, leg.number)
                wait = InDoubt(Outcome.AMOUNT_EXCEEDS_RESERVATION) if returned_amount is None else None
                if may_wait and (self.locks or is_control(self, leg.event)):
                    wait = wait or check_waits(self, self._localize(leg, amount), amount)
                if wait is not None:
                    return ReportedState(None, IN_DOUBT, reason=wait.reason, leg=leg.number)
                amounts.append(amount)
                returned_amounts.append(returned_amount or bound_reason)
                if len(decoded_step.legs) > 1:
                    self.execute_tentatively(
                        leg._replace(amount=amount), decoded_step.transaction_id, decoded_step.coordinator
                    )
        return LegValidation(0, 0, tuple(amounts), tuple(returned_amounts) if any(returned_amounts) else ())

    def _can_be_planned_again(self, decoded_step: DecodedStep) -> bool:
        """Return whether this participant coordinates all originals of a resolved plan, and so prepares first."""
        coordinators = {leg.original_coordinator for leg in decoded_step.legs if leg.is_resolved}
        return self.rules >= REPLANNING_RULES and coordinators == {self.group}

    def _compute_expected_return(self, leg: StepLeg, is_coordinator: bool) -> int | None:
        """Return the amount that a participant expects a commit or release to free, which later transfers may spend.

        Returns None if the amount is uncertain. In a participant, that happens if another open transaction may use the
        same reservation. In the coordinator, it happens if the transfer would free less than the participant expected.
        """
        if leg.is_resolved:
            return leg.returned
        event, accounts = leg.event, self.find_leg_accounts(leg.event, leg.side)
        if self.rules < PEAK_NEED_RULES or event.kind not in _ENDING_KINDS or (accounts is None and not is_coordinator):
            return 0
        moved_amount = leg.amount if event.kind == Kind.COMMIT else 0
        returned_amount = compute_returned_amount(event, moved_amount, self.history[event.followed].open_amount)
        if is_coordinator:
            return None if returned_amount < leg.returned else 0
        if not returned_amount or (self.rules >= VARIABLE_LEG_RULES and self.group not in leg.groups_using_return):
            return 0
        return None if self._is_reservation_in_use(event.followed) else returned_amount

    def _is_reservation_in_use(self, reservation_id: bytes) -> bool:
        """Return whether an open transaction may commit or release this reservation.

        The kernel tracks three reservations per transaction, so a transaction with more matches every reservation.
        """
        for state in self.states.values():
            if (
                state.state is State.RESERVED
                and self.prepare_versions[state.transaction.transaction_id] >= PEAK_NEED_RULES
            ):
                reservation_ids = self.list_settled_reservations(state.transaction)
                if (
                    reservation_id in reservation_ids[:TRACKED_RESERVATIONS_MAX]
                    or len(reservation_ids) > TRACKED_RESERVATIONS_MAX
                ):
                    return True
        return False

    def list_settled_reservations(self, chain: PlannedTransaction) -> list[bytes]:
        """Return the ids of the reservations that a transaction's legs in this group commit or release, in leg
        order.
        """
        legs = zip(unpack(chain.rows), chain.plan.sides, strict=True)
        return [event.followed for event, side in legs if event.kind in _ENDING_KINDS and self.group in side]

    def _store_legs(
        self, decoded_step: DecodedStep, legs: list[StepLeg], validation: LegValidation
    ) -> list[StoredRecord]:
        """Create a stored record for each transfer of a cross-group transaction, and add those with new ids to the
        history.
        """
        reason, failed_leg = validation.reason, validation.leg
        if decoded_step.step is Step.ABORT:
            reason, failed_leg = decoded_step.reason, decoded_step.leg
        success_outcome = Outcome.SECURED if decoded_step.step is Step.RESERVE else Outcome.POSTED
        chain, records = StoredChain(rules=self.rules), []
        for leg in legs:
            row = len(self._rows) + leg.number
            outcome = success_outcome if not reason else reason if leg.number == failed_leg else Outcome.CHAIN_FAILED
            placement = self.build_placement(leg, decoded_step.transaction_id, decoded_step.coordinator)
            moved_amount = leg.event.amount if reason else leg.amount
            record = StoredRecord(
                leg.event,
                Outcome(outcome),
                self.next_position + row,
                self.time + row,
                chain,
                moved_amount,
                placement=placement,
            )
            records.append(record)
            chain.legs.append(record)
            self.record_prevention(record)
            if self._find_id_holder(decoded_step, leg.event.id) is None:
                self.history[leg.event.id] = record
        return records

    def _execute_decided_leg(self, leg: StepLeg, stored: StoredRecord, since_ns: int) -> int:
        if leg.event.kind == Kind.ADJUST:
            self.apply_adjustment(leg.event, leg.amount, since_ns)
            return 0
        start = self.build_reservation_start(leg, stored.position, stored.timestamp, since_ns)
        return self.execute_leg(leg, stored, stored.placement, start) if stored.placement else 0

    def _write_first_step_rows(self, step: Step, transaction_state: TransactionState, legs: list[StepLeg]) -> None:
        returned_amounts = transaction_state.given_back or (0,) * len(legs)
        outcomes = {State.RESERVED: Outcome.SECURED, State.POSTED: Outcome.POSTED, State.HELD: Outcome.POSTED}
        for leg, returned_amount in zip(legs, returned_amounts, strict=True):
            if transaction_state.state in outcomes:
                self._write_row(step, leg, outcomes[transaction_state.state], leg.amount, returned_amount)
            else:
                reason = transaction_state.reason if leg.number == transaction_state.leg else Outcome.CHAIN_FAILED
                self._write_row(step, leg, reason, leg.event.amount)

    def _build_command(
        self, decoded_step: DecodedStep, stored_transaction: PlannedTransaction | None = None
    ) -> StepCommand:
        """Convert a decoded two-phase commit step into the `StepCommand` that the protocol's state machine takes.

        The command refers to `stored_transaction` if given, and otherwise to the transaction that the step carries.
        """
        legs, step_returns = decoded_step.legs, tuple(leg.returned for leg in decoded_step.legs)
        transaction = stored_transaction
        if transaction is None:
            resolved = tuple(
                ResolvedLeg(leg.number, leg.original_coordinator, leg.amount, leg.returned)
                for leg in legs
                if leg.original_coordinator is not None
            )
            plan = TransactionPlan(tuple(leg.side for leg in legs), decoded_step.coordinator, resolved)
            transaction = build_transaction(b"".join(pack(leg.event) for leg in legs), plan)
        amounts = list(transaction.requested_amounts)
        returned_amounts = [0] * transaction.leg_count
        for leg in legs:
            amounts[leg.number], returned_amounts[leg.number] = leg.amount, leg.returned
        given_back = (
            step_returns
            if decoded_step.step is Step.EXPIRE
            else tuple(returned_amounts)
            if any(returned_amounts)
            else ()
        )
        return StepCommand(
            decoded_step.step,
            self.group,
            transaction,
            tuple(amounts),
            given_back,
            decoded_step.reason,
            decoded_step.leg,
        )

    # ---- COMMIT, HOLD and RELEASE: the coordinator's decision ----

    def _apply_decision(self, decoded_step: DecodedStep) -> TransactionState | int:
        transaction_state, legs = self.states.get(decoded_step.transaction_id), decoded_step.legs
        if transaction_state is None or transaction_state.state is not State.RESERVED:
            return self._find_position(decoded_step)
        if transaction_state.transaction.digest != decoded_step.digest:
            return transaction_state.position
        if decoded_step.step is Step.RELEASE and 0 < decoded_step.attempt < self.find_attempt_time(transaction_state):
            return transaction_state.position  # This prepare is later than the fence.
        is_chain = transaction_state.transaction.leg_count > 1
        legs = self.mark_bounded_legs(legs) if is_chain else legs
        if not all(self._is_valid_decision(decoded_step, leg, transaction_state) for leg in legs):
            return self._find_position(decoded_step)
        if is_chain:
            legs = [self._record_unused_amount(decoded_step.step, leg, transaction_state) for leg in legs]
            decoded_step = decoded_step._replace(legs=legs)
        command = self._build_command(decoded_step, transaction_state.transaction)
        if not is_accepted(transaction_state, command):
            return self._find_position(decoded_step)
        position, timestamp_ns = self._next_row_position, self.time + len(self._rows)
        self._refund_unused_amounts(decoded_step, transaction_state)
        prepared_legs, uses_peak_need = (
            self._with_prepared_amounts(legs, transaction_state),
            self.prepare_versions[decoded_step.transaction_id] >= PEAK_NEED_RULES,
        )
        self.adjust_prepared_needs(prepared_legs, decoded_step.coordinator, -1, position, uses_peak_need=uses_peak_need)
        self.set_original_locks(legs, is_locked=False)
        self._count_locks(transaction_state, -1)
        new_state = next_state(transaction_state, command, LegValidation())._replace(
            position=position, timestamp_ns=timestamp_ns, reservations=()
        )
        if is_withdrawn := self._withdraws(decoded_step):
            new_state = new_state._replace(state=State.WITHDRAWN)
            self._withdrawn_ids.append(decoded_step.transaction_id)
        self.states[decoded_step.transaction_id] = new_state
        self.named_attempts_ns.pop(decoded_step.transaction_id, None)
        is_coordinator_ahead = decoded_step.time_ns > timestamp_ns and self.rules >= FAR_TIME_RULES
        since_ns = transaction_state.timestamp_ns if is_coordinator_ahead else decoded_step.time_ns
        for leg in legs:
            if leg.event.kind == Kind.ADJUST:
                self.history[leg.event.followed].is_being_adjusted = False
            if decoded_step.step is Step.RELEASE:
                prepared_leg = self._with_prepared_amounts([leg], transaction_state)[0]
                returned_amount = 0 if leg.is_bounded else prepared_leg.returned
                outcome = Outcome.WITHDRAWN if is_withdrawn else Outcome.CHAIN_FAILED
                self._write_row(decoded_step.step, leg, outcome, leg.amount, returned_amount)
            else:
                self._execute_committed_leg(leg, since_ns)
                self._write_row(decoded_step.step, leg, Outcome.POSTED, leg.amount, leg.returned)
        return new_state

    def _record_unused_amount(self, step: Step, leg: StepLeg, transaction_state: TransactionState) -> StepLeg:
        """Make the amount and the returned amount of a decision's variable leg add up to the prepared amount."""
        if not is_variable(leg.event):
            return leg
        prepared_amount = transaction_state.amounts[leg.number]
        amount = prepared_amount if step is Step.RELEASE else leg.amount
        return leg._replace(amount=amount, returned=prepared_amount - amount)

    def _refund_unused_amounts(self, decoded_step: DecodedStep, transaction_state: TransactionState) -> None:
        """Account for the amounts that a cross-group transaction reserved but will not move after its decision.

        They are subtracted from velocity limit usage, and added to the returned totals of split accounts' buckets.
        """
        legs = self._with_prepared_amounts(decoded_step.legs, transaction_state)
        for leg, decided_leg in zip(legs, decoded_step.legs, strict=True):
            if _is_counted(leg):
                payment, moved_amount = (
                    self.history[leg.event.id],
                    0 if decoded_step.step is Step.RELEASE else decided_leg.amount,
                )
                self.refund_velocity_usage(payment.accounts, payment, leg.amount - moved_amount, decided=leg.amount)
            if leg.is_bounded:
                self.add_returned_amount(self.find_leg_accounts(leg.event, leg.side), decided_leg.returned)
        is_chain = transaction_state.transaction.leg_count > 1
        if decoded_step.step is Step.RELEASE or (is_chain and self.has_move_leg(legs)):
            uses_peak_need = self.prepare_versions[decoded_step.transaction_id] >= PEAK_NEED_RULES
            for account_id, amounts in self.compute_required_funds(legs, uses_peak_need).items():
                self.add_returned_amount([account_id], sum(amounts))
        elif transaction_state.transaction.leg_count == 1 and legs[0].event.kind not in (*_ENDING_KINDS, Kind.ADJUST):
            decided_amount = decoded_step.legs[0].amount
            self.add_returned_amount(
                self.find_leg_accounts(legs[0].event, legs[0].side), transaction_state.amounts[0] - decided_amount
            )

    def _with_prepared_amounts(self, legs: list[StepLeg], transaction_state: TransactionState) -> list[StepLeg]:
        """Return a transaction's transfers with their amounts as they were prepared, including the amounts expected to
        be freed from reservations.
        """
        returned_amounts = transaction_state.given_back or (0,) * transaction_state.transaction.leg_count
        return [
            leg._replace(amount=transaction_state.amounts[leg.number], returned=returned_amounts[leg.number])
            for leg in legs
        ]

    def _execute_committed_leg(self, leg: StepLeg, since_ns: int) -> None:
        stored_record = self.history[leg.event.id]
        start = self.build_reservation_start(leg, self._next_row_position, self.time + len(self._rows), since_ns)
        if leg.event.kind == Kind.ADJUST:
            self.apply_adjustment(leg.event, leg.amount, since_ns)
        elif stored_record.placement is not None:
            self.execute_leg(leg, stored_record, stored_record.placement, start)

    def _is_valid_decision(self, decoded_step: DecodedStep, leg: StepLeg, transaction_state: TransactionState) -> bool:
        """Return whether a correct coordinator could have sent this two-phase commit decision for one transfer.

        The transfer must match its stored version, and its amount must not exceed the prepared or reserved amount.
        """
        kind, stored_record = leg.event.kind, self.history.get(leg.event.id)
        if (
            stored_record is None
            or stored_record.placement is None
            or (stored_record.event, stored_record.placement.side) != (leg.event, leg.side)
        ):
            return False
        if transaction_state.transaction.rows[leg.number * 128 :][:16] != leg.event.id or (
            leg.is_resolved and [leg] != self._with_prepared_amounts([leg], transaction_state)
        ):
            return False
        if decoded_step.step is Step.RELEASE or (leg.is_resolved and kind == Kind.REVERSE):
            return True
        if kind in (Kind.COMMIT, Kind.RELEASE):
            remaining_amount = self._find_remaining_amount(leg.event.followed, transaction_state)
            is_covered = leg.amount + leg.returned <= remaining_amount
            if is_forced_commit(leg.event):
                is_covered = leg.amount == leg.event.amount and leg.returned <= max(0, remaining_amount)
            is_requested_amount = (
                leg.amount == leg.event.amount
                or leg.is_resolved
                or transaction_state.transaction.leg_count == 1
                or self.rules < IN_DOUBT_RULES
            )
            uses_peak_need = (
                transaction_state.transaction.leg_count > 1
                and self.prepare_versions[decoded_step.transaction_id] >= PEAK_NEED_RULES
            )
            relies_on_return = uses_peak_need and (
                self.prepare_versions[decoded_step.transaction_id] < VARIABLE_LEG_RULES
                or self.group in leg.groups_using_return
            )
            is_expected_return = (
                not relies_on_return
                or leg.returned == self._with_prepared_amounts([leg], transaction_state)[0].returned
            )
            return (
                is_covered and is_requested_amount and is_expected_return and (kind == Kind.COMMIT or leg.amount == 0)
            )
        if kind == Kind.ADJUST:
            return self.history[leg.event.followed].is_open and leg.amount == self.amount_to_move(leg.event)
        is_chain, prepared_amount = transaction_state.transaction.leg_count > 1, transaction_state.amounts[leg.number]
        may_shrink = leg.is_bounded if is_chain else kind != Kind.RESERVE or is_variable(leg.event)
        full_amount = prepared_amount if is_variable(leg.event) else leg.event.amount
        is_covered = leg.amount <= prepared_amount if may_shrink else leg.amount == full_amount
        return is_covered and (kind != Kind.RESERVE or decoded_step.step is Step.HOLD)

    def _find_remaining_amount(self, reservation_id: bytes, transaction_state: TransactionState) -> int:
        """Return a reservation's remaining amount, or -1 if it is not open.

        If an earlier leg of the same transaction will open the reservation, return its full amount.
        """
        original = self.history.get(reservation_id)
        if original is None or original.event.kind != Kind.RESERVE:
            return -1
        if original.is_open:
            return original.remaining
        placement = original.placement
        return (
            original.event.amount
            if placement is not None and placement.transaction_id == transaction_state.transaction.transaction_id
            else -1
        )

    # ---- Expiry ----

    def _apply_remote_expiry(self, decoded_step: DecodedStep) -> TransactionState | int:
        """Apply an EXPIRE step, in which the coordinator reports the amount that an expired reservation returned."""
        (leg,) = decoded_step.legs
        stored_record = self._find_id_holder(decoded_step, leg.event.id)
        if (
            stored_record is None
            or stored_record.placement is None
            or stored_record.reservation_start is None
            or stored_record.placement.coordinator == self.group
        ):
            return self._find_position(decoded_step)
        transaction_state = self.states.get(stored_record.placement.transaction_id)
        if (
            transaction_state is None
            or transaction_state.state is not State.HELD
            or stored_record.ended is not None
            or stored_record.is_being_adjusted
            or transaction_state.transaction.digest != decoded_step.digest
        ):
            return stored_record.position
        if leg.returned > stored_record.remaining:
            return stored_record.position
        position, timestamp_ns = self._next_row_position, self.time + len(self._rows)
        self._adjust_reservation(stored_record, -leg.returned)
        self.add_returned_amount(stored_record.accounts, leg.returned)
        self.refund_velocity_usage(stored_record.accounts, stored_record, leg.returned)
        stored_record.ended = Outcome.RESERVATION_EXPIRED
        row = Event(
            id=leg.event.id,
            kind=Kind.EXPIRE,
            debit=stored_record.event.debit,
            credit=stored_record.event.credit,
            amount=leg.returned,
            followed=leg.event.id,
            ledger=stored_record.event.ledger,
        )
        self._write_row(
            Step.EXPIRE, StepLeg(row, leg.side, decoded_step.leg, 0), Outcome.POSTED, leg.returned, leg.returned
        )
        return transaction_state._replace(position=position, timestamp_ns=timestamp_ns, reservations=())

    # ---- EVENTS records that refer to cross-group transactions ----

    def find_remote_coordinator(self, events: list[Event]) -> int | None:
        """Return the coordinator group to which a chain of linked transfers must be redirected, or None if it can be
        applied here.

        A chain is redirected if another group coordinates one of its ids, or if it commits, releases or reverses a
        cross-group transfer.
        """
        holders = (self.bound_ids.get(event.id) or self.history.get(event.id) for event in events)
        stored_records = [record for record in holders if record is not None]
        coordinators = [
            record.placement.coordinator
            for record in stored_records
            if record.placement is not None and record.placement.coordinator != self.group
        ]
        if stored_records:
            return coordinators[0] if coordinators else None
        for event in events:
            original = self.history.get(event.followed)
            if event.kind in DEPENDENT_KINDS and original is not None and self._took_effect(original):
                side, coordinator = self._find_original_plan(original)
                if (side, coordinator) != (LegGroups(self.group, self.group), self.group):
                    return coordinator
        return None


def _is_counted(prepared_leg: StepLeg) -> bool:
    """Return whether velocity limits count a prepared leg, which is a payment or raises a reservation."""
    return is_payment(prepared_leg.event) or (prepared_leg.event.kind == Kind.ADJUST and prepared_leg.amount > 0)


def find_precedence_rank(reason: int) -> int:
    """Return a refusal reason's rank, from 1, in the order in which reasons are checked (`PRECEDENCE`).

    Reasons that are not listed get 0, and take precedence over all.
    """
    return PRECEDENCE.index(Outcome(reason)) + 1 if reason in PRECEDENCE else 0


def _to_step_response(response: TransactionState | int | ReportedState) -> ReportedState:
    if isinstance(response, ReportedState):
        return response
    return ReportedState(None) if isinstance(response, int) else ReportedState(response, 0)
