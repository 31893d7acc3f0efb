"""Draws one request that depends on an account's balance, and a load on that account that outlasts its time limit.

The recorder reports a request that takes longer than `HEALTHY_S_MAX`. Other modes cannot show a starved request in that
way, because their callers stop after a few payments.

The load pays from `pool` to another group, so that some amount is always undecided. Each payment comes back within the
group, so the balance stays near `BALANCE`, and a request about that balance depends on the undecided amounts.
"""

import random
from dataclasses import replace
from enum import StrEnum, auto
from itertools import count
from typing import Final

from chaos.generator.conditions import CONDITION_FLAGS, encode_condition
from chaos.generator.operations import Chain, Leg, Opening, Wait, build_request
from postingengine import Condition, Flag, Kind
from tests.checker.scenario import Operation, Scenario, Start
from tests.equality.cluster import OTHER_ROUTER, ROUTER

BALANCE: Final = 100
LOAD_CALLERS: Final = 4
PAYMENTS_PER_CALLER: Final = 36
JITTER_MS: Final = 30
WAITER_ID: Final = "waiter"


class Waiter(StrEnum):
    """The kinds of request that can depend on undecided amounts."""

    DISTANT_BOUND = auto()
    CLOSE_BOUND = auto()
    SWEEP = auto()
    LARGE_PAYMENT = auto()


def get_waiter(seed: int) -> Waiter:
    """Return the kind of a seed's request. Consecutive seeds take the kinds in turn."""
    return list(Waiter)[seed % len(Waiter)]


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng, waiter, ids = random.Random(seed), get_waiter(seed), (f"t{number}" for number in count())
    home = rng.randrange(2)
    openings = [Opening(name, home) for name in ("bank", "near")] + [Opening("far", 1 - home)]
    openings.append(Opening("pool", home, "debits" * (waiter is Waiter.LARGE_PAYMENT)))

    def pay(debit: str, credit: str, amount: int, start: Start, router: str = ROUTER) -> Operation:
        return Operation(build_request(Leg(Kind.POST, debit, credit, amount, next(ids))), router, start=start)

    operations = [*map(Operation, openings), pay("bank", "pool", BALANCE, Start.NEW_ROUND)]
    request = Operation(build_request(*_draw_request(rng, waiter)), rng.choice((ROUTER, OTHER_ROUTER)))
    operations += [Operation(Wait(rng.randint(100, 200) / 1000)), replace(request, start=Start.SAME_CALLER)]
    for _ in range(LOAD_CALLERS):
        router = rng.choice((ROUTER, OTHER_ROUTER))
        for index in range(PAYMENTS_PER_CALLER):
            operations.append(pay("bank", "pool", 1, Start.SAME_CALLER if index else Start.NEW_CALLER, router))
            operations.append(pay("pool", "far", 1, Start.SAME_CALLER, router))
    return Scenario(2, tuple(operations), unique_ids=rng.random() < 0.3, jitter_ms=JITTER_MS)


def _draw_request(rng: random.Random, waiter: Waiter) -> Chain:
    payment = Leg(Kind.POST, "pool", rng.choice(("near", "far")), BALANCE + LOAD_CALLERS, WAITER_ID)
    if waiter is Waiter.LARGE_PAYMENT:
        return (payment,)
    if waiter is Waiter.SWEEP:
        return (replace(payment, amount=10 * BALANCE, flags=Flag.BALANCING_DEBIT),)
    bound = 1 if waiter is Waiter.DISTANT_BOUND else BALANCE + LOAD_CALLERS
    bounds = rng.choice(({"at_least": bound}, {"at_most": bound - 1}))
    amount, code = encode_condition(Condition(1, **bounds, available=rng.random() < 0.5))
    condition = replace(payment, amount=amount, id="condition", flags=CONDITION_FLAGS, code=code)
    return condition, replace(payment, amount=5)
