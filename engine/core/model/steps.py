"""Cross-group transactions in plain Python: what steps do to one group, by the lifecycles of `chains.states`.

As `engine.core.model.model` is for EVENTS: the specification that the compiled loop is held equal to, with its whole
history inside.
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

# A STEPS record taken apart into its steps, for the plain model.


class Received(NamedTuple):
    """One step as it came."""

    step: Step
    chain_id: bytes
    digest: bytes
    time_ns: int
    decider: int
    reason: int
    leg: int
    legs: list[Leg]


def received_of(record: StepRecord, rules: int) -> list[Received]:
    """Take a record of that version apart."""
    amounts, backs = dense_amounts(record.rows[:, 6:8], record.amounts)
    found = []
    for entry in record.steps:
        step, first = Step(int(entry["step"])), int(entry["first_row"])
        is_measured = step is Step.RESERVE and entry["reason"] != 0 and rules >= RULES_5
        legs = []
        for at in range(first, first + int(entry["rows"])):
            event = next(unpack(record.rows[at].tobytes()))
            number = at - first if step in WHOLE else event.leg
            is_given = step in (Step.DECIDE, Step.COMMIT, Step.HOLD) or is_measured
            amount = _number(amounts[at]) if is_given else event.amount
            side = Side(int(record.sides[at, 0]), int(record.sides[at, 1]))
            legs.append(Leg(event._replace(leg=0), side, number, amount, _number(backs[at])))
        found.append(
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
    return found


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
    """What a STEPS record did, as `known.AppliedSteps`."""

    rows: list[bytes]
    asked: dict[int, int]
    extra: bytes
    answers: list[AnsweredState]
    """Of an ignored step, without a state."""
    positions: list[int]
    """Of an ignored step, where a row stands whose chain's state is the answer."""
    timestamp_ns: int


class StepModel(Legs, Model):
    """One group's state by the rules, EVENTS and STEPS."""

    def __init__(self, group: int, **bounds: int) -> None:
        """Start an empty group without settings."""
        super().__init__(group, **bounds)
        self.states: dict[bytes, ChainState] = {}
        self.worker_may_abort: dict[bytes, int] = {}
        """When, by chain id, in ns; 0: never."""
        self.secured_by: dict[bytes, int] = {}
        """By chain id, the rules of the record that secured it."""
        self._moved: list[tuple[int, int]] = []

    # One log record ---------------------------------------------------------------------------------------------------

    def apply_steps(self, record: StepRecord, timestamp_ns: int) -> StepAnswer:
        """Apply one STEPS record whose header bears `timestamp_ns`."""
        self._begin(timestamp_ns)
        self._expire_due()
        expired, answers, positions, changed = len(self._rows), [], [], []
        self._moved = []
        for received in received_of(record, self.rules):
            rows = len(self._rows)
            answered = self._take(received)
            changed.append(len(self._rows) > rows)
            positions.append(answered if isinstance(answered, int) else NO_POSITION)
            answers.append(_answer(answered))
        extra = self._extra(record, np.array(changed, np.bool_), expired)
        applied = self._finish([])
        return StepAnswer(applied.rows, applied.asked, extra, answers, positions, applied.timestamp_ns)

    def _extra(self, record: StepRecord, changed: "np.ndarray[tuple[int], np.dtype[np.bool_]]", expired: int) -> bytes:
        """The payload of the steps that changed something, with the amounts as they became."""
        if not changed.any():
            return b""
        rows = [next(unpack(row)).amount for row in self._rows[expired:]]
        asked = [self._asked.get(expired + at, amount) for at, amount in enumerate(rows)]
        amounts = sparse_amounts(pairs(asked), pairs(rows), pairs([back for _, back in self._moved]))
        return encode_steps(take_steps(record, changed)._replace(amounts=amounts))

    def _take(self, received: Received) -> ChainState | int | AnsweredState:
        """Return the new state; or, of an ignored step, the position of a row whose chain's state is the answer; or
        that a bucket is short."""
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
        """Return the state for a chain's id, with its holds as they are now."""
        logged = self.states.get(chain_id)
        if logged is None or logged.state is not State.HELD:
            return logged
        ids = [logged.chain.rows[leg * 128 : leg * 128 + 16] for leg in logged.chain.holds]
        return logged._replace(holds=tuple(self._hold_here(self.history[name]) for name in ids))

    def _hold_here(self, stored: Stored) -> Hold:
        return Hold(State.NONE, 0) if stored.held is None else Hold(_HOW[stored.ended], stored.remaining)

    def _write_row(self, step: Step, leg: Leg, outcome: int, amount: int, back: int = 0) -> None:
        """Append a journal row: it says which step stored it."""
        if amount != leg.event.amount:
            self._asked[len(self._rows)] = leg.event.amount
        event = leg.event._replace(amount=amount, timestamp=self.time + len(self._rows), outcome=outcome)
        self._rows.append(pack(event._replace(leg=leg.number | step << _STEP_SHIFT)))
        self._moved.append((amount, back))

    @property
    def _position(self) -> int:
        """Of the next row."""
        return self.next_position + len(self._rows)

    # The first state --------------------------------------------------------------------------------------------------

    def _begin_chain(self, received: Received) -> ChainState | int | AnsweredState:
        legs, judged = received.legs, Judged()
        met = self._position_of(legs[0].event.id)
        if met == NO_POSITION and received.step in JUDGED:
            met = self._laid_out_otherwise(received)
        decides = received.decider == self.group
        burns = received.step is Step.ABORT and self.rules >= RULES_2
        if met != NO_POSITION or (decides == (received.step is Step.RESERVE) and not burns):
            return met
        if burns and decides:
            received = self._first_refusal(received)
        position, since_ns = self._position, self.time + len(self._rows)
        if received.step in JUDGED:
            accounts = len(self.accounts)
            self._make_transits(legs, position)
            found = self._judge(received)
            if isinstance(found, AnsweredState):
                for name in list(self.accounts)[accounts:]:
                    del self.accounts[name]  # nothing is stored that could make them again
                return found
            judged = found
            legs = [leg._replace(amount=amount) for leg, amount in zip(legs, judged.amounts, strict=False)] or legs
        stored = self._register(received, legs, judged)
        if received.step is Step.DECIDE and not judged.reason:
            backs = tuple(self._run_stored(leg, one, since_ns) for leg, one in zip(legs, stored, strict=True))
            judged = judged._replace(given_back=backs if any(backs) else ())
        logged = next_state(None, self._order(received), judged)._replace(position=position, timestamp_ns=since_ns)
        logged = self.states[received.chain_id] = logged._replace(holds=())
        if logged.state is State.RESERVED:
            self.worker_may_abort[received.chain_id] = received.time_ns
            self.secured_by[received.chain_id] = self.rules
            backs = judged.given_back or (0,) * len(legs)
            secured = [leg._replace(given_back=back) for leg, back in zip(legs, backs, strict=True)]
            self.secure(secured, received.decider, +1, position, by_need=self.rules >= RULES_3)
            for leg in legs:
                if is_payment(leg.event):
                    self.count(self.accounts_of(leg.event, leg.side), leg.amount, undecided=leg.amount)
        self._write_first(received.step, logged, legs)
        return logged

    def _first_refusal(self, received: Received) -> Received:
        """Return an ABORT with the refusal that comes first: the one that another group carries here, or the own."""
        otherwise = len(received.legs) > 1 and self._laid_out_otherwise(received) != NO_POSITION  # it cannot be tried
        if received.reason not in PRECEDENCE or otherwise:
            return received
        accounts = len(self.accounts)
        self._make_transits(received.legs, self._position)
        judged = self._judge(received)
        for name in list(self.accounts)[accounts:]:
            del self.accounts[name]
        if not isinstance(judged, Judged) or judged.reason in (0, Outcome.ACCOUNT_IN_ANOTHER_GROUP):
            return received  # not certain, or not for this group to tell
        carried, own = (received.leg, rank_of(received.reason)), (judged.leg, rank_of(judged.reason))
        finds = judged.leg == received.leg and received.reason == Outcome.FOLLOWED_MISSING
        if finds or not own[1] or own < carried:
            return received._replace(reason=judged.reason, leg=judged.leg)
        return received

    def _laid_out_otherwise(self, received: Received) -> int:
        """Return the position of an original that is there under another plan than the step's."""
        for leg in received.legs:
            original = self.history.get(leg.event.followed)
            is_there = leg.event.kind in FOLLOWERS and original is not None and self._took_effect(original)
            if original and is_there and self._layout_of(original) != (leg.side, received.decider):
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
            for other in leg.side if self.group in leg.side else ():
                if other != self.group:
                    self.make_transit(other, leg.event.ledger, position)

    def _judge(self, received: Received) -> Judged | AnsweredState:
        """Judge the legs in order, each upon what the earlier ones leave; all of that is taken back."""
        amounts, backs, decides = [], [], received.step is not Step.RESERVE
        with self.scratch(received.legs):
            for leg in received.legs:
                if leg.number and leg.event.id in self.history:
                    return Judged(Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, leg.number)
                refusal, amount = self.judge_leg(leg, decides)
                if refusal is None and received.reason and received.step in JUDGED and len(received.legs) == 1:
                    refusal = self.judge_left(leg._replace(amount=amount), Outcome(received.reason))
                if isinstance(refusal, Short | Doubt):
                    flag = SHORT if isinstance(refusal, Short) else IN_DOUBT
                    return AnsweredState(None, flag, reason=refusal.reason, leg=leg.number)
                if refusal is not None:
                    return Judged(refusal, leg.number)
                back = self._counts_on(leg._replace(amount=amount), decides) if len(received.legs) > 1 else 0
                if back is None and decides:
                    return Judged(Outcome.CHAIN_ABORTED, leg.number)
                if back is None:
                    return AnsweredState(None, IN_DOUBT, reason=Outcome.AMOUNT_EXCEEDS_RESERVATION, leg=leg.number)
                amounts.append(amount)
                backs.append(back)
                if len(received.legs) > 1:
                    self.try_leg(leg._replace(amount=amount), received.chain_id, received.decider)
        return Judged(0, 0, tuple(amounts), tuple(backs) if any(backs) else ())

    def _counts_on(self, leg: Leg, decides: bool) -> int | None:
        """Return what another group than the coordinator counts on that a leg frees of its hold; None if that is not
        certain: something else is under way to the hold here, or the coordinator has less to free than was counted
        on."""
        event, accounts = leg.event, self.accounts_of(leg.event, leg.side)
        if self.rules < RULES_3 or event.kind not in _ENDING or (accounts is None and not decides):
            return 0
        keeps = event.kind == Kind.COMMIT and event.flags & Flag.KEEP_REST
        moved = leg.amount if event.kind == Kind.COMMIT else 0
        back = 0 if keeps else self.history[event.followed].remaining - moved
        if decides:
            return None if back < leg.given_back else 0
        return None if back and self._is_followed(event.followed) else back

    def _is_followed(self, name: bytes) -> bool:
        """Whether an open chain may take something of this hold. The book notes three holds for each; of one with more
        of them it may be any."""
        for state in self.states.values():
            if state.state is State.RESERVED and self.secured_by[state.chain.chain_id] >= RULES_3:
                held = self.holds_taken(state.chain)
                if name in held[:HOLDS_NOTED] or len(held) > HOLDS_NOTED:
                    return True
        return False

    def holds_taken(self, chain: Chain) -> list[bytes]:
        """Return the holds that a chain's own legs commit or release, leg by leg."""
        legs = zip(unpack(chain.rows), chain.plan.sides, strict=True)
        return [event.followed for event, side in legs if event.kind in _ENDING and self.group in side]

    def _register(self, received: Received, legs: list[Leg], judged: Judged) -> list[Stored]:
        """Put every leg's id on record, unless it is already."""
        reason, failed = judged.reason, judged.leg
        if received.step is Step.ABORT:
            reason, failed = received.reason, received.leg
        effect = Outcome.SECURED if received.step is Step.RESERVE else Outcome.POSTED
        chain, stored = StoredChain(), []
        for leg in legs:
            row = len(self._rows) + leg.number
            outcome = effect if not reason else reason if leg.number == failed else Outcome.CHAIN_FAILED
            place = self.place_of(leg, received.chain_id, received.decider)
            moved = leg.event.amount if reason else leg.amount
            one = Stored(
                leg.event, Outcome(outcome), self.next_position + row, self.time + row, chain, moved, place=place
            )
            stored.append(one)
            chain.legs.append(one)
            self.history.setdefault(leg.event.id, one)
        return stored

    def _run_stored(self, leg: Leg, stored: Stored, since_ns: int) -> int:
        held = self.held_since(leg, stored.position, stored.timestamp, since_ns)
        return self.run_leg(leg, stored, stored.place, held) if stored.place else 0

    def _write_first(self, step: Step, logged: ChainState, legs: list[Leg]) -> None:
        backs = logged.given_back or (0,) * len(legs)
        outcomes = {State.RESERVED: Outcome.SECURED, State.POSTED: Outcome.POSTED, State.HELD: Outcome.POSTED}
        for leg, back in zip(legs, backs, strict=True):
            if logged.state in outcomes:
                self._write_row(step, leg, outcomes[logged.state], leg.amount, back)
            else:
                reason = logged.reason if leg.number == logged.leg else Outcome.CHAIN_FAILED
                self._write_row(step, leg, reason, leg.event.amount)

    def _order(self, received: Received, known: Chain | None = None) -> Order:
        """The order that a step is, for the chain that it carries or the one on record."""
        legs, back = received.legs, tuple(leg.given_back for leg in received.legs)
        chain = known
        if chain is None:
            plan = Plan(tuple(leg.side for leg in legs), received.decider)
            chain = chain_of(b"".join(pack(leg.event) for leg in legs), plan)
        amounts = [asked_amount(chain, leg) for leg in range(chain.legs)]
        backs = [0] * chain.legs
        for leg in legs:
            amounts[leg.number], backs[leg.number] = leg.amount, leg.given_back
        given_back = back if received.step is Step.EXPIRE else tuple(backs) if any(backs) else ()
        return Order(received.step, self.group, chain, tuple(amounts), given_back, received.reason, received.leg)

    # The coordinator's decision ---------------------------------------------------------------------------------------

    def _end_chain(self, received: Received) -> ChainState | int:
        logged, legs = self.states.get(received.chain_id), received.legs
        if logged is None or logged.state is not State.RESERVED:
            return self._position_of(legs[0].event.id)
        if logged.chain.digest != received.digest:
            return logged.position
        if not all(self._fits(received, leg, logged) for leg in legs):
            return self._position_of(legs[0].event.id)
        order = self._order(received, logged.chain)
        if not is_accepted(logged, order):
            return self._position_of(legs[0].event.id)
        position, timestamp_ns = self._position, self.time + len(self._rows)
        self._count_freed(received, logged)
        secured, by_need = self._secured(legs, logged), self.secured_by[received.chain_id] >= RULES_3
        self.secure(secured, received.decider, -1, position, by_need=by_need)
        after = next_state(logged, order, Judged())._replace(position=position, timestamp_ns=timestamp_ns, holds=())
        self.states[received.chain_id] = after
        for leg in legs:
            if after.state is State.RELEASED:
                back = self._secured([leg], logged)[0].given_back
                self._write_row(received.step, leg, Outcome.CHAIN_FAILED, leg.event.amount, back)
            else:
                self._run_given(leg, received.time_ns)
                self._write_row(received.step, leg, Outcome.POSTED, leg.amount, leg.given_back)
        return after

    def _count_freed(self, received: Received, logged: ChainState) -> None:
        """What was secured and comes to nothing is given back."""
        legs = self._secured(received.legs, logged)
        for leg, told in zip(legs, received.legs, strict=True):
            if is_payment(leg.event):
                payment, moved = self.history[leg.event.id], 0 if received.step is Step.RELEASE else told.amount
                self.uncount(payment.accounts, payment, leg.amount - moved, decided=leg.amount)
        if received.step is Step.RELEASE:
            by_need = self.secured_by[received.chain_id] >= RULES_3
            for name, amounts in self.needs_of(legs, by_need).items():
                self.give_back([name], sum(amounts))
        elif logged.chain.legs == 1 and legs[0].event.kind not in (Kind.COMMIT, Kind.RELEASE):
            given = received.legs[0].amount
            self.give_back(self.accounts_of(legs[0].event, legs[0].side), logged.amounts[0] - given)

    def _secured(self, legs: list[Leg], logged: ChainState) -> list[Leg]:
        """Return legs with what was secured for them, and counted on."""
        backs = logged.given_back or (0,) * logged.chain.legs
        return [leg._replace(amount=logged.amounts[leg.number], given_back=backs[leg.number]) for leg in legs]

    def _run_given(self, leg: Leg, since_ns: int) -> None:
        stored = self.history[leg.event.id]
        held = self.held_since(leg, self._position, self.time + len(self._rows), since_ns)
        if stored.place is not None:
            self.run_leg(leg, stored, stored.place, held)

    def _fits(self, received: Received, leg: Leg, logged: ChainState) -> bool:
        """Whether a coordinator that keeps to the protocol can have said this: of the legs on record, no more than what
        is secured, or held."""
        kind, stored = leg.event.kind, self.history.get(leg.event.id)
        if stored is None or stored.place is None or (stored.event, stored.place.side) != (leg.event, leg.side):
            return False
        if logged.chain.rows[leg.number * 128 :][:16] != leg.event.id:
            return False
        if received.step is Step.RELEASE:
            return True
        if kind in (Kind.COMMIT, Kind.RELEASE):
            enough = leg.amount + leg.given_back <= self._rest_of(leg.event.followed, logged)
            as_asked = leg.amount == leg.event.amount or logged.chain.legs == 1 or self.rules < RULES_2
            by_need = logged.chain.legs > 1 and self.secured_by[received.chain_id] >= RULES_3
            as_counted_on = not by_need or leg.given_back == self._secured([leg], logged)[0].given_back
            return enough and as_asked and as_counted_on and (kind == Kind.COMMIT or leg.amount == 0)
        if kind == Kind.RESERVE and received.step is not Step.HOLD:
            return False
        whole = kind == Kind.RESERVE or logged.chain.legs > 1
        return leg.amount == leg.event.amount if whole else leg.amount <= logged.amounts[0]

    def _rest_of(self, name: bytes, logged: ChainState) -> int:
        """Return what is left of a hold; of one that an earlier leg of this very chain will be, all. Else -1."""
        original = self.history.get(name)
        if original is None or original.event.kind != Kind.RESERVE:
            return -1
        if original.is_open:
            return original.remaining
        place = original.place
        return original.event.amount if place is not None and place.chain_id == logged.chain.chain_id else -1

    # Holds ------------------------------------------------------------------------------------------------------------

    def _expire_elsewhere(self, received: Received) -> ChainState | int:
        """A hold met its deadline at its coordinator, which says what it gave back."""
        (leg,) = received.legs
        stored = self.history.get(leg.event.id)
        if stored is None or stored.place is None or stored.held is None or stored.place.decider == self.group:
            return self._position_of(leg.event.id)
        logged = self.logged(stored.place.chain_id)
        if logged is None or stored.ended is not None or logged.chain.digest != received.digest:
            return stored.position
        leg = leg._replace(number=stored.chain.legs.index(stored))
        order = self._order(received._replace(leg=leg.number, legs=[leg]), logged.chain)
        if not is_accepted(logged, order) or leg.given_back > stored.remaining:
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
        return logged._replace(position=position, timestamp_ns=timestamp_ns, holds=())

    # EVENTS that meet cross-group transactions ------------------------------------------------------------------------

    def _apply_unit(self, unit: list[Event]) -> list[Result]:
        by_itself = unit[0].kind in (Kind.CREATE_ACCOUNT, Kind.BUCKET)
        decider = None if by_itself else self._decider_elsewhere(unit)
        if decider is None:
            return super()._apply_unit(unit)
        return [Result(NO_POSITION, 0, 0, ResultFlag.DECIDED_ELSEWHERE, decider)] * len(unit)

    def _decider_elsewhere(self, unit: list[Event]) -> int | None:
        """Return the other group that decides what a unit is on record in; or what it follows, unless that is laid out
        on this group alone."""
        known = [self.history[event.id] for event in unit if event.id in self.history]
        deciders = [old.place.decider for old in known if old.place is not None and old.place.decider != self.group]
        if known:
            return deciders[0] if deciders else None
        for event in unit:
            original = self.history.get(event.followed)
            if event.kind in FOLLOWERS and original is not None and self._took_effect(original):
                side, decider = self._layout_of(original)
                if (side, decider) != (Side(self.group, self.group), self.group):
                    return decider
        return None


def rank_of(reason: int) -> int:
    """Return a reason's place in `PRECEDENCE`, from 1; 0 for what is told before all of these."""
    return PRECEDENCE.index(Outcome(reason)) + 1 if reason in PRECEDENCE else 0


def _answer(answered: ChainState | int | AnsweredState) -> AnsweredState:
    if isinstance(answered, AnsweredState):
        return answered
    return AnsweredState(None) if isinstance(answered, int) else AnsweredState(answered, 0)
