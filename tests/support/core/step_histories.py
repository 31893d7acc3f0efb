"""Random histories for one group that mix cross-group transaction steps with EVENTS records.

Most steps are valid. The others are late, repeated, reordered or wrong.
"""

import pickle
from random import Random
from typing import Final

import numpy as np

from engine.core.checks.validation import faults_of
from engine.core.cross_group.model.steps import StepModel
from engine.core.cross_group.plan import (
    LegGroups,
    OriginalPlacement,
    PlanFault,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    check_plan,
    original_ids,
    originals_within_chain,
)
from engine.core.cross_group.resolved_plan import plan_resolved
from engine.core.cross_group.states import (
    STEPS_WITH_ALL_LEGS,
    ReservationState,
    State,
    Step,
    StepCommand,
    TransactionState,
)
from engine.core.cross_group.step_record import StepRecord, build_steps, join_steps, legs_carried
from engine.core.formats.log_record import FORMAT_VERSION, PAYMENT_RULES
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import AMOUNT_ALL, DEPENDENT_KINDS, AccountFlag, Flag, Kind, as_words
from engine.core.model.state import StoredRecord
from engine.core.outcomes import Outcome, took_effect
from engine.core.scheme_options import compute_returned_amount, is_forced_commit
from engine.core.split.buckets import share_id
from tests.support.core.buckets import group_of_share
from tests.support.core.histories import BALANCING, HERE, SECOND, History, name, settings
from tests.support.core.model_and_kernel import Given, Twins, check_books

OURS: Final = 0
FAR: Final = (1, 2, 3)
OTHERS_MAX: Final = 40
STEPS_A_RECORD_MAX: Final = 14
TRIES: Final = 4
FAR_ACCOUNTS: Final = tuple(name(77_000_000 + number) for number in range(3))
SIDES: Final = ((0, 1), (0, 1), (1, 0), (1, 0), (0, 2), (2, 0), (1, 2), (0, 0))
"""Possible (debit group, credit group) pairs. 0 is the group under test, and 1 and 2 are the first two remote
groups.
"""
FOLLOWERS_IN_ORDER: Final = (Kind.COMMIT, Kind.RELEASE, Kind.REVERSE)
ENDS: Final = (Step.COMMIT, Step.HOLD, Step.RELEASE)


class StepHistory(History):
    """Generates STEPS records in addition to EVENTS records."""

    def __init__(self, random: Random, model: StepModel) -> None:
        super().__init__(random, model)
        self.steps_model = model
        self.chains: list[PlannedTransaction] = []
        self.sent: list[StepCommand] = []
        self.far: tuple[int, ...] = FAR

    # ---- cross-group transactions ----

    def chain(self) -> PlannedTransaction:
        """Return a well-formed cross-group transaction, which is usually new."""
        if self.chains and self.chance(4):
            return self.random.choice(self.chains)
        while True:
            legs = 1 if not self.chance(3) else self.random.randint(2, 4)
            drawn = [self.leg(alone=legs == 1) for _ in range(legs)]
            if legs > 1 and self.chance(4):
                drawn.append(self.follower_of(drawn[self.random.randrange(legs)]))
            events = [event for event, _, _ in drawn]
            linked = [event._replace(flags=event.flags | Flag.LINKED) for event in events[:-1]] + events[-1:]
            rows = b"".join(map(pack, linked))
            if not faults_of(as_words(rows)).any():
                break
        sides = tuple(side for _, side, _ in drawn)
        deciders = [decider for _, _, decider in drawn if decider is not None]
        decider = deciders[0] if deciders and not self.chance(12) else sides[-1].credit
        if self.chance(8):
            decider = self.random.choice((OURS, *self.far))
        chain = build_transaction(rows, TransactionPlan(sides, decider))
        if OURS not in chain.groups:
            return self.chain()
        self.chains.append(chain)
        self.units.append(linked)
        return chain

    def again_laid_out(self, chain: PlannedTransaction) -> PlannedTransaction:
        """Return a transaction with the same transfers but a newly drawn plan, if a leader would accept that plan."""
        sides, decider = chain.plan.sides, self.random.choice((OURS, *self.far))
        if self.chance(2):
            sides = tuple(self.side() for _ in chain.plan.sides)
            inner = originals_within_chain(chain.rows)
            sides = tuple(sides[inner.get(leg, leg)] for leg in range(len(sides)))  # Peers reject any other plan.
            decider = self.random.choice((chain.coordinator, sides[-1].credit))
        other = build_transaction(chain.rows, TransactionPlan(sides, decider))
        return other if OURS in other.groups and check_plan(other.rows, other.plan) is None else chain

    def side(self) -> LegGroups:
        debit, credit = self.random.choice(SIDES)
        groups = (OURS, *self.far)
        return LegGroups(groups[debit], groups[credit])

    def move(self) -> tuple[Event, LegGroups, int | None]:
        """Return a leg between two share accounts, usually planned in the groups that their ids encode."""
        own = [name for name, account in self.model.accounts.items() if account.flags & AccountFlag.SHARE]
        here, far = self.random.choice(own or [share_id(OURS, 1)]), share_id(self.random.choice(self.far), 7)
        side = LegGroups(OURS, group_of_share(far)) if self.chance(2) else LegGroups(group_of_share(far), OURS)
        both = (here, far) if side.debit == OURS else (far, here)
        event = Event(id=self.transfer_id(), kind=Kind.POST, debit=both[0], credit=both[1], amount=self.amount())
        event = event._replace(ledger=1, amount=max(1, event.amount))
        return event, self.side() if self.chance(6) else side, None

    def leg(self, alone: bool) -> tuple[Event, LegGroups, int | None]:
        """Return a leg, its debit and credit groups, and the coordinator of its original transfer, if any."""
        if self.splits and self.chance(5):
            return self.move()
        event = self.transfer()
        side, decider = self.side(), None
        if not alone and (event.flags & BALANCING or event.amount == AMOUNT_ALL):
            event = event._replace(flags=event.flags & ~BALANCING, amount=0 if event.kind == Kind.RELEASE else 3)
        if self.chance(4) and event.kind == Kind.POST:
            event = event._replace(flags=Flag.NONE)
        original = self.steps_model.history.get(event.followed)
        if event.kind in DEPENDENT_KINDS and original is not None:
            place = original.placement
            if not self.chance(12):
                side, decider = (place.side, place.coordinator) if place else (LegGroups(OURS, OURS), OURS)
            return event, side, decider
        far = self.random.choice(FAR_ACCOUNTS)
        event = event._replace(debit=event.debit if side.debit == OURS else far)
        return event._replace(credit=event.credit if side.credit == OURS else far[:-1] + b"c"), side, decider

    def follower_of(self, leg: tuple[Event, LegGroups, int | None]) -> tuple[Event, LegGroups, int | None]:
        """Return a leg that depends on an earlier leg of the same chain, usually with a kind that is allowed for it."""
        event, side, decider = leg
        kinds = (Kind.COMMIT, Kind.RELEASE) if event.kind == Kind.RESERVE else (Kind.REVERSE,)
        kind = self.random.choice(FOLLOWERS_IN_ORDER if self.chance(8) else kinds)
        amount = 0 if kind == Kind.RELEASE else self.random.choice((event.amount, 1, max(1, event.amount // 2)))
        flags = self.random.choice((Flag.NONE, Flag.KEEP_REST)) if kind == Kind.COMMIT else Flag.NONE
        if kind == Kind.COMMIT and self.model.rules >= PAYMENT_RULES and self.chance(4):
            flags, amount = flags | Flag.FORCE, self.random.choice((amount, self.amount()))
        follower = event._replace(id=self.transfer_id(), kind=kind, amount=amount, followed=event.id, flags=flags)
        return follower._replace(timeout_or_version=0), side, decider

    # ---- steps ----

    def steps(self) -> StepRecord:
        """Return the random steps of one log record."""
        found = [self.step() for _ in range(self.random.randint(0, 7))]
        return join_steps(found)._replace(compact=len(found) % 2 == 1)

    def step(self) -> StepRecord:
        """Return one step, which is a repeat, the natural next step of a transaction, or an arbitrary step."""
        if self.sent and self.chance(6):
            order = self.random.choice(self.sent)
        else:
            chain = self.open_chain() if self.chance(1.8) else self.chain()
            if self.chance(12):
                chain = self.again_laid_out(chain)
            order = self.order(chain)
        self.sent.append(order)
        logged = self.steps_model.states.get(order.transaction.transaction_id)
        times = self.time + self.random.randint(0, 5) * SECOND if logged or self.chance(2) else 0
        record = build_steps([order], [times])
        return self.spoiled_step(record) if order.step not in STEPS_WITH_ALL_LEGS and self.chance(20) else record

    def spoiled_step(self, record: StepRecord) -> StepRecord:
        """Corrupt a row of the step, so that its transfer fields, groups or leg number differ from the recorded
        ones.
        """
        rows, sides = record.rows.copy(), record.sides.copy()
        choice = self.random.randrange(4)
        if choice == 0:
            rows[0, 10] ^= np.uint64(1)
        elif choice == 1:
            rows[0, 2] ^= np.uint64(1 << 60)
        elif choice == 2:
            rows[-1, 15] ^= np.uint64(1 << 48)
        else:
            sides[-1] = sides[-1][::-1]
        return record._replace(rows=rows, sides=sides)

    def open_chain(self) -> PlannedTransaction:
        """Return an open cross-group transaction, or a random one if none is open."""
        under_way = (State.RESERVED, State.HELD)
        found = [logged.transaction for logged in self.steps_model.states.values() if logged.state in under_way]
        return self.random.choice(found) if found else self.chain()

    def order(self, chain: PlannedTransaction) -> StepCommand:
        model, logged = self.steps_model, self.steps_model.states.get(chain.transaction_id)
        if logged is not None and logged.state is State.HELD:
            ids = [logged.transaction.rows[leg * 128 : leg * 128 + 16] for leg in logged.transaction.reservation_legs]
            states = tuple(build_reservation_state(model.history[leg_id]) for leg_id in ids)
            logged = logged._replace(reservations=states)
        step = self.fitting_step(chain, logged)
        if self.chance(10):
            step = self.random.choice(tuple(Step)[1:])
        order = StepCommand(step, OURS, chain)
        if step in (*ENDS, Step.EXPIRE) and not legs_carried(order):
            step = Step.ASK
        asked = chain.requested_amounts
        if step is Step.DECIDE:
            return StepCommand(step, OURS, chain, self.decided(chain, asked))
        if step in (Step.COMMIT, Step.HOLD):
            amounts = self.decided(
                chain, logged.amounts if logged and len(logged.amounts) == chain.leg_count else asked
            )
            amounts = tuple(self.of_hold(chain, leg, amount) for leg, amount in enumerate(amounts))
            if self.chance(30):
                amounts = tuple(min(amount + 1, AMOUNT_ALL) for amount in amounts)
            return StepCommand(step, OURS, chain, amounts, self.given_back(chain, amounts))
        if step is Step.ABORT:
            reason = self.random.choice((Outcome.CHAIN_ABORTED, Outcome.INSUFFICIENT_FUNDS))
            return StepCommand(step, OURS, chain, reason=reason, leg=self.random.randrange(chain.leg_count))
        if step is Step.EXPIRE:
            return self.expiry(chain)
        return StepCommand(step, OURS, chain)

    def fitting_step(self, chain: PlannedTransaction, logged: TransactionState | None) -> Step:
        """Return a step that could plausibly come next in the transaction's current state."""
        if logged is None:
            first = Step.DECIDE if chain.coordinator == OURS else Step.RESERVE
            return Step.ABORT if chain.coordinator == OURS and self.chance(6) else first
        if logged.state is State.RESERVED:
            return Step.RELEASE if self.chance(4) else Step.HOLD if chain.reservation_legs else Step.COMMIT
        if logged.state is State.HELD and chain.coordinator != OURS:
            return Step.EXPIRE
        return self.random.choice(tuple(Step)[1:])

    def decided(self, chain: PlannedTransaction, amounts: tuple[int, ...]) -> tuple[int, ...]:
        """Return the amounts for a decision. A single balancing leg is sometimes given a smaller amount."""
        balancing = chain.leg_count == 1 and self.event_of(chain, 0).flags & BALANCING
        if balancing and self.chance(4) and amounts[0]:
            return (self.random.randint(0, min(amounts[0], 12)),)
        return amounts

    def of_hold(self, chain: PlannedTransaction, leg: int, amount: int) -> int:
        """Return a leg's amount, usually capped for a COMMIT at the reservation's remaining amount."""
        event = self.event_of(chain, leg)
        original = self.steps_model.history.get(event.followed)
        if event.kind != Kind.COMMIT or original is None or is_forced_commit(event) or self.chance(20):
            return amount
        return min(amount, original.remaining)

    def given_back(self, chain: PlannedTransaction, amounts: tuple[int, ...]) -> tuple[int, ...]:
        backs = []
        for leg, amount in enumerate(amounts):
            event = self.event_of(chain, leg)
            original = self.steps_model.history.get(event.followed)
            rest = original.remaining - amount if original and event.kind in (Kind.COMMIT, Kind.RELEASE) else 0
            keeps = event.kind == Kind.COMMIT and event.flags & Flag.KEEP_REST
            if original and is_forced_commit(event):
                rest, keeps = compute_returned_amount(event, amount, original.remaining), False
            back = 0 if keeps or rest <= 0 else self.random.choice((rest, rest, rest // 2))
            backs.append(back + (1 if self.chance(40) else 0))
        return tuple(backs)

    def expiry(self, chain: PlannedTransaction) -> StepCommand:
        legs = chain.reservation_legs or (0,)
        leg = self.random.choice(legs)
        stored = self.steps_model.history.get(self.event_of(chain, leg).id)
        rest = stored.remaining if stored else 1
        return StepCommand(
            Step.EXPIRE, OURS, chain, given_back=(self.random.choice((rest, rest // 2, rest + 1)),), leg=leg
        )

    def event_of(self, chain: PlannedTransaction, leg: int) -> Event:
        return next(unpack(chain.rows[leg * 128 : leg * 128 + 128]))


class HistoryOfLives(StepHistory):
    """Generates records that can contain a transaction's whole life cycle.

    Each step continues from the state that earlier steps of the same record leave. The remote groups are usually ones
    that this group has not dealt with before.
    """

    def steps(self) -> StepRecord:
        self.far = tuple(self.random.sample(range(1, OTHERS_MAX), len(FAR)))
        now = self.steps_model
        self.model = self.steps_model = pickle.loads(pickle.dumps(now))  # Five times faster than deepcopy.
        found = []
        for _ in range(self.random.randint(1, STEPS_A_RECORD_MAX)):
            found.append(self.step())
            self.steps_model.apply_steps(found[-1], self.time)
        self.model = self.steps_model = now
        return join_steps(found)._replace(compact=len(found) % 3 > 0)

    def transfer(self) -> Event:
        """Return a transfer that is likely to succeed, because a chain takes effect only if all of its legs do."""
        for _ in range(TRIES):
            event = super().transfer()
            follows = event.kind not in DEPENDENT_KINDS or event.followed in self.model.history
            if follows and event.debit in HERE and event.credit in HERE:
                break
        return event


class ResolvedHistory(HistoryOfLives):
    """Gives most chains with dependent legs a resolved plan, whose amounts are sometimes outdated."""

    def chain(self) -> PlannedTransaction:
        chain = super().chain()
        if chain.leg_count == 1 or chain.plan.resolved or not original_ids(chain.rows) or self.chance(6):
            return chain
        events, sides, originals, remaining_amounts = list(unpack(chain.rows)), list(chain.plan.sides), {}, {}
        for leg, original_id in original_ids(chain.rows).items():
            if events[leg].kind != Kind.RELEASE and not is_forced_commit(events[leg]) and self.chance(2):
                events[leg] = events[leg]._replace(amount=AMOUNT_ALL)
            if original := self.steps_model.history.get(original_id):
                originals[leg] = OriginalPlacement(*self.steps_model._find_original_plan(original))
                sides[leg], is_reservation = originals[leg].side, original.event.kind == Kind.RESERVE
                left = original.remaining if is_reservation else original.moved - original.reversed
                remaining_amounts[original_id] = (left + self.chance(10)) % (1 << 127) * took_effect(original.outcome)
        planned = plan_resolved(b"".join(map(pack, events)), sides, originals, remaining_amounts)
        if isinstance(planned, PlanFault):
            return chain
        coordinator = self.random.choice((OURS, planned.coordinator, self.far[0]))
        resolved = tuple(
            entry if entry.leg in originals else entry._replace(coordinator=coordinator)
            for entry in planned.plan.resolved
        )
        planned = build_transaction(planned.rows, planned.plan._replace(coordinator=coordinator, resolved=resolved))
        return planned if OURS in planned.groups else chain


def run_step_history(
    random: Random,
    records: int,
    drawn: type[StepHistory] = StepHistory,
    rules: int = FORMAT_VERSION,
    twins: Twins | None = None,
) -> Twins:
    """Run one random history of EVENTS and STEPS on model and kernel. Raises AssertionError if they differ."""
    twins = twins or Twins(expiries_per_record_max=random.choice((1, 2, 1 << 16)))
    twins.rules = rules
    history = drawn(random, twins.model)
    twins.settings(settings(), history.next_time())
    twins.apply(history.opening(), history.next_time())
    given = Given()
    for number in range(records):
        if history.chance(3):
            twins.apply(history.batch(), history.next_time())
        else:
            twins.apply_steps(history.steps(), history.next_time())
        check_balanced(twins.model)
        given.check(twins.model)
        if history.chance(60):
            twins.settings(history.settings(number), history.next_time())
        if history.chance(8):
            twins.restore()
    return twins


def check_balanced(model: StepModel) -> None:
    """Check that each ledger sums to zero, including transit accounts, and that no counter is negative."""
    check_books(model)
    counters = [side for account in model.accounts.values() for side in (account.debits, account.credits)]
    assert all(side.posted >= 0 and side.reserved >= 0 for side in counters)
    check_pools(model)


def check_pools(model: StepModel) -> None:
    """Check that no bucket's pool is negative (I5), except after a forced transfer or a plan that no router builds."""
    events = [old.event for old in model.history.values()]
    excepted = {end for event in events if event.flags & Flag.FORCE for end in (event.debit, event.credit)}
    excepted |= moved_and_posted(model)
    for account_id, account in model.accounts.items():
        headroom = model.headroom(account)
        if account.flags & AccountFlag.BUCKET and headroom is not None:
            assert {account_id, account.partner} & excepted or headroom >= 0


def moved_and_posted(model: StepModel) -> set[bytes]:
    """Return the split accounts for which one transaction has legs on both the head and the share account.

    Routers fund buckets in separate transactions. Within a single transaction, a later leg could spend from the head
    the money that an earlier leg brings to the share account. Each row's net amount is prepared separately, so the pool
    is missing that money until the transaction ends.
    """
    booked: dict[bytes, set[bytes]] = {}
    for old in model.history.values():
        if old.placement is not None:
            booked.setdefault(old.placement.transaction_id, set()).update(old.accounts or ())
    made = model.accounts.keys()
    return {name for names in booked.values() for name in names & made if model.accounts[name].partner in names}


_STATE_BY_END_OUTCOME = {
    None: State.HELD,
    Outcome.RESERVATION_ALREADY_COMMITTED: State.COMMITTED,
    Outcome.RESERVATION_ALREADY_RELEASED: State.RELEASED,
    Outcome.RESERVATION_EXPIRED: State.EXPIRED,
}


def build_reservation_state(stored: StoredRecord) -> ReservationState:
    return (
        ReservationState(State.NONE, 0)
        if stored.reservation_start is None
        else ReservationState(_STATE_BY_END_OUTCOME[stored.ended], stored.remaining)
    )
