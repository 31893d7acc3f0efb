"""The reference model of applying STEPS records, which carry the steps of cross-group transactions.

It follows the state tables in `engine.core.cross_group.states`, and is the specification that
`engine.core.kernel.steps` must match.
"""

from typing import Final, NamedTuple

import numpy as np

from engine.core.batch_io import NO_POSITION
from engine.core.cross_group.plan import Chain, Plan, Side, chain_of
from engine.core.cross_group.states import (
    JUDGED,
    WHOLE,
    ChainState,
    Hold,
    Judged,
    Order,
    State,
    Step,
    is_accepted,
    next_state,
)
from engine.core.cross_group.step_record import (
    StepRecord,
    dense_amounts,
    encode_steps,
    pairs,
    sparse_amounts,
    take_steps,
)
from engine.core.cross_group.step_responses import IN_DOUBT, SHORT, AnsweredState, asked_amount
from engine.core.log_record import RULES_2, RULES_3, RULES_5
from engine.core.model.legs import Leg, Legs
from engine.core.model.model import Model, Result
from engine.core.model.rules import Doubt, Short
from engine.core.model.state import Chain as StoredChain
from engine.core.model.state import Stored
from engine.core.outcomes import PRECEDENCE, Outcome, ResultFlag, took_effect
from engine.core.record_objects import Event, pack, unpack
from engine.core.records import FOLLOWERS, Flag, Kind
from engine.core.velocity_limits import is_payment

# ---- Decoding a STEPS record ----


class Received(NamedTuple):
    """One step of a STEPS record, decoded into Python values."""

    step: Step
    chain_id: bytes
    digest: bytes
    time_ns: int
    decider: int
    reason: int
    leg: int
    legs: list[Leg]


def received_of(record: StepRecord, rules: int) -> list[Received]:
    """Decode the steps of a record that has the format version `rules`."""
    amounts, returned_amounts = dense_amounts(record.rows[:, 6:8], record.amounts)
    steps = []
    for entry in record.steps:
        step, first_row = Step(int(entry["step"])), int(entry["first_row"])
        is_measured = step is Step.RESERVE and entry["reason"] != 0 and rules >= RULES_5
        legs = []
        for row_index in range(first_row, first_row + int(entry["rows"])):
            event = next(unpack(record.rows[row_index].tobytes()))
            number = row_index - first_row if step in WHOLE else event.leg
            has_own_amount = step in (Step.DECIDE, Step.COMMIT, Step.HOLD) or is_measured
            amount = _number(amounts[row_index]) if has_own_amount else event.amount
            side = Side(int(record.sides[row_index, 0]), int(record.sides[row_index, 1]))
            legs.append(Leg(event._replace(leg=0), side, number, amount, _number(returned_amounts[row_index])))
        steps.append(
            Received(
                step,
                entry["chain_id"].tobytes(),
                entry["digest"].tobytes(),
                int(entry["time"]),
                int(entry["decider"]),
                int(entry["reason"]),
                int(entry["leg"]),
                legs,
            )
        )
    return steps


def _number(words: "np.ndarray[tuple[int], np.dtype[np.uint64]]") -> int:
    return int(words[0]) | int(words[1]) << 64


_STEP_SHIFT: Final = 13
_ENDING: Final = (Kind.COMMIT, Kind.RELEASE)
HOLDS_NOTED: Final = 3
_HOW: Final = {
    None: State.HELD,
    Outcome.RESERVATION_ALREADY_COMMITTED: State.COMMITTED,
    Outcome.RESERVATION_ALREADY_RELEASED: State.RELEASED,
    Outcome.RESERVATION_EXPIRED: State.EXPIRED,
}


class StepAnswer(NamedTuple):
    """The model's equivalent of `batch_io.StepBatchResult`."""

    rows: list[bytes]
    asked: dict[int, int]
    extra: bytes
    answers: list[AnsweredState]
    """One response per step. The response to an ignored step has no state."""
    positions: list[int]
    """For each ignored step, the position of a row of the transaction whose state must be returned."""
    timestamp_ns: int


class StepModel(Legs, Model):
    """The reference model of one group, extended to apply STEPS records."""

    def __init__(self, group: int, **bounds: int) -> None:
        """Create an empty group without settings."""
        super().__init__(group, **bounds)
        self.states: dict[bytes, ChainState] = {}
        self.worker_may_abort: dict[bytes, int] = {}
        """The time (ns) after which the recovery worker may abort each transaction, by id. 0 means never."""
        self.secured_by: dict[bytes, int] = {}
        """The format version of the log record that prepared each transaction, by id."""
        self._moved: list[tuple[int, int]] = []

    # ---- One log record ----

    def apply_steps(self, record: StepRecord, timestamp_ns: int) -> StepAnswer:
        """Apply one STEPS record whose header has the time `timestamp_ns`."""
        self._begin(timestamp_ns)
        self._expire_due()
        expired_count, responses, positions, changed = len(self._rows), [], [], []
        self._moved = []
        for decoded_step in received_of(record, self.rules):
            row_count = len(self._rows)
            response = self._take(decoded_step)
            changed.append(len(self._rows) > row_count)
            positions.append(response if isinstance(response, int) else NO_POSITION)
            responses.append(_answer(response))
        extra = self._extra(record, np.array(changed, np.bool_), expired_count)
        applied = self._finish([])
        return StepAnswer(applied.rows, applied.asked, extra, responses, positions, applied.timestamp_ns)

    def _extra(self, record: StepRecord, changed: "np.ndarray[tuple[int], np.dtype[np.bool_]]", expired: int) -> bytes:
        """Encode the journal payload: the steps that changed the state, with their final amounts."""
        if not changed.any():
            return b""
        moved_amounts = [next(unpack(row)).amount for row in self._rows[expired:]]
        requested_amounts = [
            self._asked.get(expired + row_index, amount) for row_index, amount in enumerate(moved_amounts)
        ]
        amounts = sparse_amounts(
            pairs(requested_amounts), pairs(moved_amounts), pairs([returned for _, returned in self._moved])
        )
        return encode_steps(take_steps(record, changed)._replace(amounts=amounts))

    def _take(self, received: Received) -> ChainState | int | AnsweredState:
        """Apply one step, and return the transaction's new state.

        For an ignored step, return the position of a row of the transaction whose state applies. If a leg is in doubt
        or underfunded, return the response that says so.
        """
        if received.step in (Step.RESERVE, Step.DECIDE, Step.ABORT):
            return self._begin_chain(received)
        if received.step in (Step.COMMIT, Step.HOLD, Step.RELEASE):
            return self._end_chain(received)
        if received.step is Step.EXPIRE:
            return self._expire_elsewhere(received)
        return self._position_of(received.legs[0].event.id)

    def _position_of(self, name: bytes) -> int:
        return self.history[name].position if name in self.history else NO_POSITION

    def logged(self, chain_id: bytes) -> ChainState | None:
        """Return a transaction's state, with the current state of its reservations, or None if the id is unknown."""
        transaction_state = self.states.get(chain_id)
        if transaction_state is None or transaction_state.state is not State.HELD:
            return transaction_state
        ids = [transaction_state.chain.rows[leg * 128 : leg * 128 + 16] for leg in transaction_state.chain.holds]
        return transaction_state._replace(holds=tuple(self._hold_here(self.history[record_id]) for record_id in ids))

    def _hold_here(self, stored: Stored) -> Hold:
        return Hold(State.NONE, 0) if stored.held is None else Hold(_HOW[stored.ended], stored.remaining)

    def _write_row(self, step: Step, leg: Leg, outcome: int, amount: int, back: int = 0) -> None:
        """Append a journal row for a leg, tagged with the step that stored it."""
        if amount != leg.event.amount:
            self._asked[len(self._rows)] = leg.event.amount
        event = leg.event._replace(amount=amount, timestamp=self.time + len(self._rows), outcome=outcome)
        self._rows.append(pack(event._replace(leg=leg.number | step << _STEP_SHIFT)))
        self._moved.append((amount, back))

    @property
    def _position(self) -> int:
        """The journal position of the next row."""
        return self.next_position + len(self._rows)

    # ---- RESERVE, DECIDE and ABORT: a transaction's first step in this group ----

    def _begin_chain(self, received: Received) -> ChainState | int | AnsweredState:
        legs, validation = received.legs, Judged()
        existing_position = self._position_of(legs[0].event.id)
        if existing_position == NO_POSITION and received.step in JUDGED:
            existing_position = self._laid_out_otherwise(received)
        is_coordinator = received.decider == self.group
        records_refusal = received.step is Step.ABORT and self.rules >= RULES_2
        if existing_position != NO_POSITION or (
            is_coordinator == (received.step is Step.RESERVE) and not records_refusal
        ):
            return existing_position
        if records_refusal and is_coordinator:
            received = self._first_refusal(received)
        position, since_ns = self._position, self.time + len(self._rows)
        if received.step in JUDGED:
            account_count = len(self.accounts)
            self._make_transits(legs, position)
            result = self._judge(received)
            if isinstance(result, AnsweredState):
                for account_id in list(self.accounts)[account_count:]:
                    del self.accounts[account_id]  # No journal row is stored, so replay would not create this account.
                return result
            validation = result
            legs = [leg._replace(amount=amount) for leg, amount in zip(legs, validation.amounts, strict=False)] or legs
        records = self._register(received, legs, validation)
        if received.step is Step.DECIDE and not validation.reason:
            returned_amounts = tuple(
                self._run_stored(leg, record, since_ns) for leg, record in zip(legs, records, strict=True)
            )
            validation = validation._replace(given_back=returned_amounts if any(returned_amounts) else ())
        transaction_state = next_state(None, self._order(received), validation)._replace(
            position=position, timestamp_ns=since_ns
        )
        transaction_state = self.states[received.chain_id] = transaction_state._replace(holds=())
        if transaction_state.state is State.RESERVED:
            self.worker_may_abort[received.chain_id] = received.time_ns
            self.secured_by[received.chain_id] = self.rules
            returned_amounts = validation.given_back or (0,) * len(legs)
            prepared_legs = [
                leg._replace(given_back=returned) for leg, returned in zip(legs, returned_amounts, strict=True)
            ]
            self.secure(prepared_legs, received.decider, +1, position, by_need=self.rules >= RULES_3)
            for leg in legs:
                if is_payment(leg.event):
                    self.count(self.accounts_of(leg.event, leg.side), leg.amount, undecided=leg.amount)
        self._write_first(received.step, transaction_state, legs)
        return transaction_state

    def _first_refusal(self, received: Received) -> Received:
        """Return an ABORT step with whichever refusal takes precedence: the participant's or the coordinator's own."""
        # Legs with a mismatched plan cannot be validated.
        has_plan_mismatch = len(received.legs) > 1 and self._laid_out_otherwise(received) != NO_POSITION
        if received.reason not in PRECEDENCE or has_plan_mismatch:
            return received
        account_count = len(self.accounts)
        self._make_transits(received.legs, self._position)
        validation = self._judge(received)
        for account_id in list(self.accounts)[account_count:]:
            del self.accounts[account_id]
        if not isinstance(validation, Judged) or validation.reason in (0, Outcome.ACCOUNT_IN_ANOTHER_GROUP):
            return received  # The refusal is provisional, or another group must decide it.
        carried_rank, own_rank = (received.leg, rank_of(received.reason)), (validation.leg, rank_of(validation.reason))
        has_original = validation.leg == received.leg and received.reason == Outcome.FOLLOWED_MISSING
        if has_original or not own_rank[1] or own_rank < carried_rank:
            return received._replace(reason=validation.reason, leg=validation.leg)
        return received

    def _laid_out_otherwise(self, received: Received) -> int:
        """Return the position of an original transfer whose groups differ from the step's plan, or `NO_POSITION`."""
        for leg in received.legs:
            original = self.history.get(leg.event.followed)
            is_usable = leg.event.kind in FOLLOWERS and original is not None and self._took_effect(original)
            if original and is_usable and self._layout_of(original) != (leg.side, received.decider):
                return original.position
        return NO_POSITION

    def _took_effect(self, original: Stored) -> bool:
        released = original.place is not None and self.states[original.place.chain_id].state is State.RELEASED
        return took_effect(original.outcome) and not released

    def _layout_of(self, original: Stored) -> tuple[Side, int]:
        if original.place is None:
            return Side(self.group, self.group), self.group
        return original.place.side, original.place.decider

    def _make_transits(self, legs: list[Leg], position: int) -> None:
        for leg in legs:
            for other_group in leg.side if self.group in leg.side else ():
                if other_group != self.group:
                    self.make_transit(other_group, leg.event.ledger, position)

    def _judge(self, received: Received) -> Judged | AnsweredState:
        """Validate a step's legs in order, each against the effects of the earlier legs, and then undo those
        effects.
        """
        amounts, returned_amounts, is_coordinator = [], [], received.step is not Step.RESERVE
        with self.scratch(received.legs):
            for leg in received.legs:
                if leg.number and leg.event.id in self.history:
                    return Judged(Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, leg.number)
                refusal, amount = self.judge_leg(leg, is_coordinator)
                if refusal is None and received.reason and received.step in JUDGED and len(received.legs) == 1:
                    refusal = self.judge_left(leg._replace(amount=amount), Outcome(received.reason))
                if isinstance(refusal, Short | Doubt):
                    flag = SHORT if isinstance(refusal, Short) else IN_DOUBT
                    return AnsweredState(None, flag, reason=refusal.reason, leg=leg.number)
                if refusal is not None:
                    return Judged(refusal, leg.number)
                returned = self._counts_on(leg._replace(amount=amount), is_coordinator) if len(received.legs) > 1 else 0
                if returned is None and is_coordinator:
                    return Judged(Outcome.CHAIN_ABORTED, leg.number)
                if returned is None:
                    return AnsweredState(None, IN_DOUBT, reason=Outcome.AMOUNT_EXCEEDS_RESERVATION, leg=leg.number)
                amounts.append(amount)
                returned_amounts.append(returned)
                if len(received.legs) > 1:
                    self.try_leg(leg._replace(amount=amount), received.chain_id, received.decider)
        return Judged(0, 0, tuple(amounts), tuple(returned_amounts) if any(returned_amounts) else ())

    def _counts_on(self, leg: Leg, decides: bool) -> int | None:
        """Return the amount that a participant expects a leg to return from its reservation, for later legs to spend.

        Returns None if the amount is uncertain. In a participant, another open transaction may use the same
        reservation. In the coordinator, less may remain than the participant expected.
        """
        event, accounts = leg.event, self.accounts_of(leg.event, leg.side)
        if self.rules < RULES_3 or event.kind not in _ENDING or (accounts is None and not decides):
            return 0
        keeps_remaining = event.kind == Kind.COMMIT and event.flags & Flag.KEEP_REST
        moved = leg.amount if event.kind == Kind.COMMIT else 0
        returned = 0 if keeps_remaining else self.history[event.followed].remaining - moved
        if decides:
            return None if returned < leg.given_back else 0
        return None if returned and self._is_followed(event.followed) else returned

    def _is_followed(self, name: bytes) -> bool:
        """Return whether an open transaction may commit or release this reservation.

        The kernel tracks three reservations per transaction, so a transaction with more matches every reservation.
        """
        for state in self.states.values():
            if state.state is State.RESERVED and self.secured_by[state.chain.chain_id] >= RULES_3:
                reservation_ids = self.holds_taken(state.chain)
                if name in reservation_ids[:HOLDS_NOTED] or len(reservation_ids) > HOLDS_NOTED:
                    return True
        return False

    def holds_taken(self, chain: Chain) -> list[bytes]:
        """Return the ids of the reservations that a transaction's legs in this group commit or release, in leg
        order.
        """
        legs = zip(unpack(chain.rows), chain.plan.sides, strict=True)
        return [event.followed for event, side in legs if event.kind in _ENDING and self.group in side]

    def _register(self, received: Received, legs: list[Leg], judged: Judged) -> list[Stored]:
        """Create the stored record of each leg, and add it to the history unless its id is already there."""
        reason, failed_leg = judged.reason, judged.leg
        if received.step is Step.ABORT:
            reason, failed_leg = received.reason, received.leg
        success_outcome = Outcome.SECURED if received.step is Step.RESERVE else Outcome.POSTED
        chain, records = StoredChain(), []
        for leg in legs:
            row = len(self._rows) + leg.number
            outcome = success_outcome if not reason else reason if leg.number == failed_leg else Outcome.CHAIN_FAILED
            placement = self.place_of(leg, received.chain_id, received.decider)
            moved = leg.event.amount if reason else leg.amount
            record = Stored(
                leg.event, Outcome(outcome), self.next_position + row, self.time + row, chain, moved, place=placement
            )
            records.append(record)
            chain.legs.append(record)
            self.history.setdefault(leg.event.id, record)
        return records

    def _run_stored(self, leg: Leg, stored: Stored, since_ns: int) -> int:
        start = self.held_since(leg, stored.position, stored.timestamp, since_ns)
        return self.run_leg(leg, stored, stored.place, start) if stored.place else 0

    def _write_first(self, step: Step, logged: ChainState, legs: list[Leg]) -> None:
        returned_amounts = logged.given_back or (0,) * len(legs)
        outcomes = {State.RESERVED: Outcome.SECURED, State.POSTED: Outcome.POSTED, State.HELD: Outcome.POSTED}
        for leg, returned in zip(legs, returned_amounts, strict=True):
            if logged.state in outcomes:
                self._write_row(step, leg, outcomes[logged.state], leg.amount, returned)
            else:
                reason = logged.reason if leg.number == logged.leg else Outcome.CHAIN_FAILED
                self._write_row(step, leg, reason, leg.event.amount)

    def _order(self, received: Received, known: Chain | None = None) -> Order:
        """Build the protocol command for a step, for either the stored transaction or the one that the step carries."""
        legs, returned = received.legs, tuple(leg.given_back for leg in received.legs)
        transaction = known
        if transaction is None:
            plan = Plan(tuple(leg.side for leg in legs), received.decider)
            transaction = chain_of(b"".join(pack(leg.event) for leg in legs), plan)
        amounts = [asked_amount(transaction, leg) for leg in range(transaction.legs)]
        returned_amounts = [0] * transaction.legs
        for leg in legs:
            amounts[leg.number], returned_amounts[leg.number] = leg.amount, leg.given_back
        given_back = (
            returned if received.step is Step.EXPIRE else tuple(returned_amounts) if any(returned_amounts) else ()
        )
        return Order(received.step, self.group, transaction, tuple(amounts), given_back, received.reason, received.leg)

    # ---- COMMIT, HOLD and RELEASE: the coordinator's decision ----

    def _end_chain(self, received: Received) -> ChainState | int:
        transaction_state, legs = self.states.get(received.chain_id), received.legs
        if transaction_state is None or transaction_state.state is not State.RESERVED:
            return self._position_of(legs[0].event.id)
        if transaction_state.chain.digest != received.digest:
            return transaction_state.position
        if not all(self._fits(received, leg, transaction_state) for leg in legs):
            return self._position_of(legs[0].event.id)
        command = self._order(received, transaction_state.chain)
        if not is_accepted(transaction_state, command):
            return self._position_of(legs[0].event.id)
        position, timestamp_ns = self._position, self.time + len(self._rows)
        self._count_freed(received, transaction_state)
        prepared_legs, uses_peak_need = (
            self._secured(legs, transaction_state),
            self.secured_by[received.chain_id] >= RULES_3,
        )
        self.secure(prepared_legs, received.decider, -1, position, by_need=uses_peak_need)
        new_state = next_state(transaction_state, command, Judged())._replace(
            position=position, timestamp_ns=timestamp_ns, holds=()
        )
        self.states[received.chain_id] = new_state
        for leg in legs:
            if new_state.state is State.RELEASED:
                returned = self._secured([leg], transaction_state)[0].given_back
                self._write_row(received.step, leg, Outcome.CHAIN_FAILED, leg.event.amount, returned)
            else:
                self._run_given(leg, received.time_ns)
                self._write_row(received.step, leg, Outcome.POSTED, leg.amount, leg.given_back)
        return new_state

    def _count_freed(self, received: Received, logged: ChainState) -> None:
        """Refund the amounts that were prepared but will not move to velocity limits and to buckets' returned
        totals.
        """
        legs = self._secured(received.legs, logged)
        for leg, decided_leg in zip(legs, received.legs, strict=True):
            if is_payment(leg.event):
                payment, moved = self.history[leg.event.id], 0 if received.step is Step.RELEASE else decided_leg.amount
                self.uncount(payment.accounts, payment, leg.amount - moved, decided=leg.amount)
        if received.step is Step.RELEASE:
            uses_peak_need = self.secured_by[received.chain_id] >= RULES_3
            for account_id, amounts in self.needs_of(legs, uses_peak_need).items():
                self.give_back([account_id], sum(amounts))
        elif logged.chain.legs == 1 and legs[0].event.kind not in (Kind.COMMIT, Kind.RELEASE):
            decided_amount = received.legs[0].amount
            self.give_back(self.accounts_of(legs[0].event, legs[0].side), logged.amounts[0] - decided_amount)

    def _secured(self, legs: list[Leg], logged: ChainState) -> list[Leg]:
        """Return the legs with the amounts that were prepared, and the returns that were expected at that time."""
        returned_amounts = logged.given_back or (0,) * logged.chain.legs
        return [
            leg._replace(amount=logged.amounts[leg.number], given_back=returned_amounts[leg.number]) for leg in legs
        ]

    def _run_given(self, leg: Leg, since_ns: int) -> None:
        stored = self.history[leg.event.id]
        start = self.held_since(leg, self._position, self.time + len(self._rows), since_ns)
        if stored.place is not None:
            self.run_leg(leg, stored, stored.place, start)

    def _fits(self, received: Received, leg: Leg, logged: ChainState) -> bool:
        """Return whether a correct coordinator could have sent this decision for a leg.

        The leg must match the stored leg, and its amount must not exceed the prepared or reserved amount.
        """
        kind, stored = leg.event.kind, self.history.get(leg.event.id)
        if stored is None or stored.place is None or (stored.event, stored.place.side) != (leg.event, leg.side):
            return False
        if logged.chain.rows[leg.number * 128 :][:16] != leg.event.id:
            return False
        if received.step is Step.RELEASE:
            return True
        if kind in (Kind.COMMIT, Kind.RELEASE):
            is_covered = leg.amount + leg.given_back <= self._rest_of(leg.event.followed, logged)
            is_requested_amount = leg.amount == leg.event.amount or logged.chain.legs == 1 or self.rules < RULES_2
            uses_peak_need = logged.chain.legs > 1 and self.secured_by[received.chain_id] >= RULES_3
            is_expected_return = not uses_peak_need or leg.given_back == self._secured([leg], logged)[0].given_back
            return (
                is_covered and is_requested_amount and is_expected_return and (kind == Kind.COMMIT or leg.amount == 0)
            )
        if kind == Kind.RESERVE and received.step is not Step.HOLD:
            return False
        needs_full_amount = kind == Kind.RESERVE or logged.chain.legs > 1
        return leg.amount == leg.event.amount if needs_full_amount else leg.amount <= logged.amounts[0]

    def _rest_of(self, name: bytes, logged: ChainState) -> int:
        """Return a reservation's remaining amount, or -1 if it is not open.

        If an earlier leg of the same transaction will open the reservation, return its full amount.
        """
        original = self.history.get(name)
        if original is None or original.event.kind != Kind.RESERVE:
            return -1
        if original.is_open:
            return original.remaining
        placement = original.place
        return original.event.amount if placement is not None and placement.chain_id == logged.chain.chain_id else -1

    # ---- Expiry ----

    def _expire_elsewhere(self, received: Received) -> ChainState | int:
        """Apply an EXPIRE step, in which the coordinator reports the amount that an expired reservation returned."""
        (leg,) = received.legs
        stored = self.history.get(leg.event.id)
        if stored is None or stored.place is None or stored.held is None or stored.place.decider == self.group:
            return self._position_of(leg.event.id)
        transaction_state = self.logged(stored.place.chain_id)
        if transaction_state is None or stored.ended is not None or transaction_state.chain.digest != received.digest:
            return stored.position
        leg = leg._replace(number=stored.chain.legs.index(stored))
        command = self._order(received._replace(leg=leg.number, legs=[leg]), transaction_state.chain)
        if not is_accepted(transaction_state, command) or leg.given_back > stored.remaining:
            return stored.position
        position, timestamp_ns = self._position, self.time + len(self._rows)
        self._hold(stored, -leg.given_back)
        self.give_back(stored.accounts, leg.given_back)
        self.uncount(stored.accounts, stored, leg.given_back)
        stored.ended = Outcome.RESERVATION_EXPIRED
        row = Event(
            id=leg.event.id,
            kind=Kind.EXPIRE,
            debit=stored.event.debit,
            credit=stored.event.credit,
            amount=leg.given_back,
            followed=leg.event.id,
            ledger=stored.event.ledger,
        )
        self._write_row(
            Step.EXPIRE, Leg(row, leg.side, received.leg, 0), Outcome.POSTED, leg.given_back, leg.given_back
        )
        return transaction_state._replace(position=position, timestamp_ns=timestamp_ns, holds=())

    # ---- EVENTS records that refer to cross-group transactions ----

    def _apply_unit(self, unit: list[Event]) -> list[Result]:
        is_account_creation = unit[0].kind in (Kind.CREATE_ACCOUNT, Kind.BUCKET)
        coordinator = None if is_account_creation else self._decider_elsewhere(unit)
        if coordinator is None:
            return super()._apply_unit(unit)
        return [Result(NO_POSITION, 0, 0, ResultFlag.DECIDED_ELSEWHERE, coordinator)] * len(unit)

    def _decider_elsewhere(self, unit: list[Event]) -> int | None:
        """Return the coordinator to which a chain must be redirected, or None if this group can apply the chain.

        A chain is redirected if another group coordinates one of its ids, or if one of its originals is a cross-group
        transfer.
        """
        stored_records = [self.history[event.id] for event in unit if event.id in self.history]
        coordinators = [
            record.place.decider
            for record in stored_records
            if record.place is not None and record.place.decider != self.group
        ]
        if stored_records:
            return coordinators[0] if coordinators else None
        for event in unit:
            original = self.history.get(event.followed)
            if event.kind in FOLLOWERS and original is not None and self._took_effect(original):
                side, coordinator = self._layout_of(original)
                if (side, coordinator) != (Side(self.group, self.group), self.group):
                    return coordinator
        return None


def rank_of(reason: int) -> int:
    """Return a reason's rank in `PRECEDENCE`, from 1.

    Reasons that are not listed get 0, and take precedence over all.
    """
    return PRECEDENCE.index(Outcome(reason)) + 1 if reason in PRECEDENCE else 0


def _answer(answered: ChainState | int | AnsweredState) -> AnsweredState:
    if isinstance(answered, AnsweredState):
        return answered
    return AnsweredState(None) if isinstance(answered, int) else AnsweredState(answered, 0)
