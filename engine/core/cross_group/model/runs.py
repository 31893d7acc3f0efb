"""The reference model of applying a record of runs and settlements (`engine.core.cross_group.runs`).

It has no ledger rules of its own. It turns each transfer into the ordinary step that it stands for, and applies that
step under these conditions, which `engine.core.cross_group.runs.kernel` must match:

1. A transfer of a run is accepted if its id is not stored, its id has not occurred earlier in the record, its transit
   account exists, it does not fund a bucket, and the ordinary step would accept it. Otherwise it is skipped and changes
   nothing.
2. A position of a settlement is committed if an earlier record's run reserved a transfer there, that transaction is
   still open, and its prepare time and coordinator are those that the settlement names. Otherwise nothing changes.
"""

import struct
from collections.abc import Iterator
from enum import Enum
from itertools import islice
from typing import Final, NamedTuple

from engine.core.cross_group.model.legs import StepLeg, build_transit_id
from engine.core.cross_group.model.steps import DecodedStep, StepModel
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import build_steps, encode_steps
from engine.core.cross_group.step_responses import SHORT, ReportedState
from engine.core.formats.log_record import RUN_RULES
from engine.core.formats.record_objects import pack, unpack
from engine.core.model.rules import is_internal_account
from engine.core.outcomes import Outcome

_RUN: Final = struct.Struct("<IBxxxHHxxxxQ")
"""A run's number of transfers, step, debit group, credit group and time."""
_SETTLEMENT: Final = struct.Struct("<QQQII")
"""A settlement's first position, first prepare time, first decision time, number of transfers and coordinator."""


class SkipReason(Enum):
    """Why a transfer of a run or a position of a settlement left no journal row, other than a refusal."""

    ID_STORED = "the id is stored"
    ID_CLAIMED = "the id has a claim, and the sender has not claimed it"
    ID_REPEATED = "the id occurred earlier in the record"
    NO_TRANSIT_ACCOUNT = "the group has no transit account for the other group and the ledger"
    INTERNAL_ACCOUNT = "the transfer moves money between the share accounts of two buckets"
    UNDERFUNDED = "this group's bucket of a split account is underfunded"
    IN_DOUBT = "the outcome depends on an undecided transaction"
    NOT_OPEN = "no open transaction was prepared at the position before this record"
    NOT_FROM_RUN = "an ordinary step prepared the transaction"
    OTHER_TIME = "the transaction was prepared at another time"
    OTHER_COORDINATOR = "another group coordinates the transaction"


class ModelRunResult(NamedTuple):
    """The reference model's result of applying a record of runs and settlements (see `runs.apply.AppliedRuns`)."""

    rows: list[bytes]
    extra: bytes
    first_position: int
    """The journal position of the first row after the reservation expiries."""
    skip_reasons: list[SkipReason | Outcome | None]
    """For each transfer of the runs and then of the settlements, why it left no row, or None if it left one."""
    settled_positions: list[int]
    """The positions of the RESERVE rows that were committed, in order."""
    timestamp_ns: int


class RunModel(StepModel):
    """The reference model of one group, extended to apply runs and settlements."""

    def apply_runs(self, request: RunRequest, timestamp_ns: int) -> ModelRunResult:
        """Apply a valid request as one log record, whose header has the time `timestamp_ns`."""
        previous_rules, self.rules = self.rules, RUN_RULES
        self._start_batch(timestamp_ns)
        self._expire_due()
        first_position, earlier_ids = self._next_row_position, set[bytes]()
        open_states = {state.position: state for state in self.states.values() if state.state is State.RESERVED}
        skip_reasons: list[SkipReason | Outcome | None] = []
        commands, times_ns, settled_positions = list[StepCommand](), list[int](), list[int]()

        def apply_step(step: Step, transaction: PlannedTransaction, time_ns: int) -> None:
            decoded_step = _build_step(step, transaction, time_ns)
            self._apply_step(decoded_step)
            amounts = () if step is Step.RESERVE else (decoded_step.legs[0].amount,)
            commands.append(StepCommand(step, self.group, transaction, amounts))
            times_ns.append(time_ns)

        for step, transaction, time_ns in _list_run_transfers(request):
            skip_reason = self._check_run_transfer(_build_step(step, transaction, time_ns), earlier_ids)
            if skip_reason is None and self.meets_claim(len(skip_reasons), [transaction.transaction_id]):
                skip_reason = SkipReason.ID_CLAIMED
            skip_reasons.append(skip_reason)
            earlier_ids.add(transaction.transaction_id)
            if skip_reasons[-1] is None:
                apply_step(step, transaction, time_ns)
        for position, prepared_ns, decided_ns, coordinator in _list_settled_transfers(request):
            skip_reasons.append(self._check_settlement(open_states.get(position), prepared_ns, coordinator))
            if skip_reasons[-1] is None:
                apply_step(Step.COMMIT, open_states.pop(position).transaction, decided_ns)
                settled_positions.append(position)
        steps = build_steps(commands, times_ns)._replace(compact=True, stores_digests=False)
        result = self._finish_batch([])
        self.rules, self._row_amounts = previous_rules, []
        extra = encode_steps(steps) if commands else b""
        return ModelRunResult(result.rows, extra, first_position, skip_reasons, settled_positions, result.timestamp_ns)

    def _check_run_transfer(self, step: DecodedStep, earlier_ids: set[bytes]) -> SkipReason | Outcome | None:
        """Return why a run skips the transfer of a RESERVE or DECIDE step, or None if it accepts the transfer."""
        (leg,) = step.legs
        other_group = leg.side.credit if step.step is Step.RESERVE else leg.side.debit
        if step.transaction_id in earlier_ids:
            return SkipReason.ID_REPEATED
        is_withdrawn = step.transaction_id in self.bound_ids or (step.transaction_id, False) in self.fences
        if is_withdrawn or step.transaction_id in self.history:
            return SkipReason.ID_STORED
        if build_transit_id(other_group, leg.event.ledger) not in self.accounts:
            return SkipReason.NO_TRANSIT_ACCOUNT
        validation = self._check_legs(step)
        if isinstance(validation, ReportedState):
            return SkipReason.UNDERFUNDED if validation.flags & SHORT else SkipReason.IN_DOUBT
        if validation.reason:
            return Outcome(validation.reason)
        own_account = leg.event.debit if step.step is Step.RESERVE else leg.event.credit
        return SkipReason.INTERNAL_ACCOUNT if is_internal_account(own_account) else None

    def _check_settlement(
        self, state: TransactionState | None, prepared_ns: int, coordinator: int
    ) -> SkipReason | None:
        """Return why a settlement does not commit the open transaction at one of its positions, or None if it does."""
        if state is None:
            return SkipReason.NOT_OPEN
        if self.prepare_versions[state.transaction.transaction_id] != RUN_RULES:
            return SkipReason.NOT_FROM_RUN
        if state.timestamp_ns != prepared_ns:
            return SkipReason.OTHER_TIME
        return SkipReason.OTHER_COORDINATOR if state.transaction.coordinator != coordinator else None


def _list_run_transfers(request: RunRequest) -> Iterator[tuple[Step, PlannedTransaction, int]]:
    """Yield the step, the transaction and the step's time for each transfer of a request's runs."""
    events = unpack(request.rows.tobytes())
    for count, step, debit_group, credit_group, time_ns in _RUN.iter_unpack(request.runs.tobytes()):
        plan = TransactionPlan((LegGroups(debit_group, credit_group),), credit_group)
        for event in islice(events, count):
            yield Step(step), build_transaction(pack(event), plan), time_ns


def _list_settled_transfers(request: RunRequest) -> Iterator[tuple[int, int, int, int]]:
    """Yield the position, prepare time, decision time and coordinator of each transfer that a request settles."""
    for position, prepared_ns, decided_ns, count, coordinator in _SETTLEMENT.iter_unpack(request.settlements.tobytes()):
        for offset in range(count):
            yield position + offset, prepared_ns + offset, decided_ns + offset, coordinator


def _build_step(step: Step, transaction: PlannedTransaction, time_ns: int) -> DecodedStep:
    """Return the ordinary step for a plain post, which moves the requested amount."""
    (event,) = unpack(transaction.rows)
    legs = [StepLeg(event, transaction.plan.sides[0], 0, event.amount)]
    return DecodedStep(step, event.id, transaction.digest, time_ns, transaction.coordinator, 0, 0, legs)
