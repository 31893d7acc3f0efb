"""Tests that the cache returns exactly what the rules return."""

import random

from engine.core.cross_group.driver import ROUTER_CONTEXT, next_steps, reportable_decision
from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction
from engine.core.cross_group.rule_cache import RuleCache
from engine.core.cross_group.states import ReservationState, State, TransactionState
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from tests.support.core.protocol_rows import linked, row

KINDS = (Kind.POST, Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE)
PARTICIPANT_STATES = (State.RESERVED,) * 4 + (
    State.REFUSED,
    State.COMMITTED,
    State.HELD,
    State.RELEASED,
    State.TOMBSTONE,
)
COORDINATOR_STATES = (State.POSTED, State.HELD, State.REFUSED, State.TOMBSTONE, State.WITHDRAWN)
SAMPLES = 5000


def draw_transaction(rng):
    sides = tuple(LegGroups(*rng.sample(range(3), 2)) for _ in range(rng.randint(1, 2)))
    rows = [
        row(f"t{leg}", debit=f"a{debit}", credit=f"a{credit}", amount=rng.randint(1, 9), kind=rng.choice(KINDS))
        for leg, (debit, credit) in enumerate(sides)
    ]
    return build_transaction(linked(*rows), TransactionPlan(sides, 2), rng.choice((None, None, 1)))


def draw_state(rng, own, group):
    state = rng.choice(COORDINATOR_STATES if group == own.coordinator else PARTICIPANT_STATES)
    amounts = tuple(rng.randint(1, 9) for _ in own.plan.sides)
    reservations = tuple(ReservationState(rng.choice((State.HELD, State.EXPIRED)), 1, 2) for _ in own.reservation_legs)
    reason = rng.choice((Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_ACCOUNT_FROZEN))
    return TransactionState(
        own, state, amounts, rng.choice(((), (), amounts)), reason, 0, reservations, 0, rng.randint(1, 9)
    )


def test_cached_two_phase_commit_decisions_equal_the_uncached_ones():
    rng, cache = random.Random(1), RuleCache()
    for _ in range(SAMPLES):
        own = draw_transaction(rng)
        states = {group: draw_state(rng, own, group) for group in own.groups if rng.random() < 0.5}
        decision, commands = cache.choose(own, states, ROUTER_CONTEXT)
        assert (decision, tuple(commands)) == (reportable_decision(own, states), next_steps(own, states))
    assert 0 < len(cache._choices) < SAMPLES / 3
