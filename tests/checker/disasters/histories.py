"""Draws a seed's history: the generator's requests, with random faults between them.

A history has a few *episodes*. In each episode, faults accumulate while requests arrive, and most faults strike the
same group. An episode ends with a probe, with a recovery from a backup, or with the loss of that group's majority.
"""

import random
from collections.abc import Iterator
from enum import Enum, auto
from typing import Final

from chaos.generator.features import Feature, FeatureSet, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.operations import Batch, Expire, Grow, Opening, Reading, Wait, legs_of
from chaos.generator.transfers import TransferGenerator, draw_accounts
from tests.checker.disasters.events import (
    Archive,
    Damage,
    Harm,
    Lose,
    Probe,
    Recover,
    Recovery,
    Repair,
    Replicas,
    Skew,
    Standby,
    Storm,
    Suspend,
    Trap,
)
from tests.checker.limits import draw_limits
from tests.checker.model import LedgerModel
from tests.checker.scenario import Command, Operation, RouteChains, Scenario

FEATURES: Final = frozenset(
    {
        *(Feature.RESERVATIONS, Feature.ADJUSTMENTS, Feature.EXPIRY, Feature.REVERSALS, Feature.CHAINS),
        *(Feature.BATCHES, Feature.BULK, Feature.BALANCING, Feature.SOURCES, Feature.FORCE, Feature.UPDATES),
        *(Feature.TEXTS, Feature.VELOCITY_LIMITS, Feature.LEDGERS, Feature.UNIQUE_IDS, Feature.SPLITS, Feature.MERGES),
    }
)
FLOWS: Final = 7
FIRST_EXTREME_SEED: Final = 2_000
"""From this seed on, histories also have huge amounts, mistaken requests and unusual limits."""
YEAR_S: Final = 365 * 86_400
CLOCK_ERRORS_S: Final = (0.001, 0.2, 4, 30, 90, 3600, 3600, 86_400, YEAR_S, YEAR_S)
"""The sizes of clock errors. Each is drawn in both directions, and shortened by up to a fifth."""
ELECTION_TIMEOUTS_MS: Final = (150, 150, 400, 800)
"""A longer timeout lets a deposed leader log for longer."""
ADDED_GROUPS_MAX: Final = 2


class Hazard(Enum):
    """A family of faults. Each seed turns on a random subset, as it does for the generator's features."""

    CLOCKS = auto()
    DIVERGENCE = auto()
    OUTAGES = auto()
    GROWTH = auto()


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng, model = random.Random(f"disasters {seed}"), LedgerModel()
    enabled, focus = draw_features(rng, FEATURES, chance=0.45)
    enabled |= {Feature.RESERVATIONS, Feature.EXPIRY} if rng.random() < 0.6 else set()
    enabled |= {Feature.CONTROLS} if rng.random() < 0.2 else set()
    # Without this setting, two groups may each accept one use of an id.
    enabled |= {Feature.REUSED_IDS} if Feature.UNIQUE_IDS in enabled else set()
    additions_rng = random.Random(f"additions {seed}")
    if additions_rng.random() < 0.2:
        enabled |= {Feature.COLD_HISTORY}
    if additions_rng.random() < 0.2:
        enabled |= {Feature.CLOSED_DAYS, Feature.VALUE_DATES}
    limits = ()
    if seed >= FIRST_EXTREME_SEED:
        enabled |= {Feature.MISTAKES} if additions_rng.random() < 0.3 else set()
        if additions_rng.random() < 0.5 and Feature.SPLITS not in enabled:  # Each bucket overflows by itself.
            enabled |= {Feature.HUGE_AMOUNTS}
        limits = draw_limits(seed)
    features, groups = FeatureSet(enabled, focus), rng.choice((2, 2, 2, 3))
    generator = FlowGenerator(TransferGenerator(rng, features, draw_accounts(rng, features, groups), model), groups)
    requests = list[Command]()
    for operation in generator.generate_history(FLOWS):
        model.predict(operation)
        if not isinstance(operation, Reading):
            requests.append(operation)
    if additions_rng.random() < 0.15:
        requests.insert(additions_rng.randrange(len(requests) // 2, len(requests)), RouteChains())
    commands = _FaultGenerator(rng, groups).interleave(requests)
    limits += (("election_timeout_ms", rng.choice(ELECTION_TIMEOUTS_MS)),)
    return Scenario(groups, tuple(map(Operation, commands)), Feature.UNIQUE_IDS in enabled, limits)


class _FaultGenerator:
    """Draws the faults and recoveries of one history."""

    def __init__(self, rng: random.Random, groups: int) -> None:
        self._rng, self._initial_groups, self._groups = rng, groups, groups
        self._hazards = {rng.choice((Hazard.CLOCKS, Hazard.DIVERGENCE))}
        self._hazards |= {hazard for hazard in Hazard if rng.random() < 0.4}
        sizes = (1, 3, 3, 3, 3) if Hazard.DIVERGENCE in self._hazards else (1, 1, 3)
        self._sizes = [rng.choice(sizes) for _ in range(groups + ADDED_GROUPS_MAX)]
        self._homes = dict[str, int]()
        self._group = rng.randrange(groups)
        """The group that most faults of the current episode strike."""

    def interleave(self, requests: list[Command]) -> Iterator[Command]:
        """Yield the requests with faults between them."""
        rng = self._rng
        yield Replicas(",".join(map(str, self._sizes)))
        if Hazard.CLOCKS in self._hazards and rng.random() < 0.3:
            yield self._draw_skew()
        self._homes = {request.name: request.home for request in requests if isinstance(request, Opening)}
        first = next(index for index, request in enumerate(requests) if not isinstance(request, Opening))
        yield from requests[:first]
        remaining = requests[first:]
        while remaining:
            size = rng.randint(5, 14)
            episode, remaining = remaining[:size], remaining[size:]
            yield from self._run_episode(episode)

    def _run_episode(self, requests: list[Command]) -> Iterator[Command]:
        rng = self._rng
        self._group = rng.randrange(self._groups)
        if rng.random() < 0.6:
            yield Archive()
            yield from [Standby()] * (rng.random() < 0.3)
        loses_majority = rng.random() < (0.7 if Hazard.DIVERGENCE in self._hazards else 0.15)
        end = self._choose_critical_request(requests) if loses_majority else len(requests) - 1
        for request in requests[:end]:
            yield from self._draw_fault(request) if isinstance(request, Batch) and rng.random() < 0.3 else [request]
        if loses_majority:
            yield from self._lose_majority(requests[end:])
        elif rng.random() < 0.5:
            yield from [Repair("all"), Wait(2.0)] * (rng.random() < 0.8)
            yield from (requests[end], Archive(rng.choice(("wait", "wait", "background"))), self._draw_recovery())
        else:
            yield from (requests[end], *[Skew("all", 0.0)] * (rng.random() < 0.5), Probe())

    def _choose_critical_request(self, requests: list[Command]) -> int:
        """Return the index of a request, preferably of one that crosses groups or ends a reservation."""
        weights = [
            0.1 + (len(self._list_groups(request)) > 1) * (1 + 8 * any(leg.of for leg in legs_of(request)))
            for request in requests
        ]
        return self._rng.choices(range(len(requests)), weights)[0]

    def _list_groups(self, request: Command) -> list[int]:
        """Return the groups in which a request's accounts were created."""
        return sorted({self._homes.get(name, 0) for leg in legs_of(request) for name in (leg.debit, leg.credit)})

    def _lose_majority(self, requests: list[Command]) -> Iterator[Command]:
        """Usually depose a leader during the first request, and destroy its group before the last request."""
        rng = self._rng
        if Hazard.DIVERGENCE in self._hazards and rng.random() < 0.9:
            yield from (Repair("all"), Wait(1.0), *self._depose_leader(requests[0]))
            requests = requests[1:]
        yield from requests[:-1]
        yield Wait(rng.choice((0.0, 1.0, 3.0)))
        yield Lose(self._group, rng.choice(("victim",) * 12 + ("leader", "a", "b", "c", "none")))
        if rng.random() < 0.1:
            yield Lose(rng.randrange(self._groups), rng.choice("abc"))
        yield from (*requests[-1:], Repair("all"), Archive(), self._draw_recovery())

    def _draw_recovery(self) -> Recover:
        recovery = self._rng.choices(list(Recovery), (5, 1, 2, 1))[0]
        return Recover(recovery, 3 if self._rng.random() < (0.7 if Hazard.DIVERGENCE in self._hazards else 0.3) else 1)

    def _draw_fault(self, request: Command) -> Iterator[Command]:
        """Yield a request with a fault before it, and possibly with further events after it."""
        rng = self._rng
        if rng.random() < 0.1:
            yield Archive("background")
        faults = {
            Hazard.CLOCKS: self._break_clock,
            Hazard.DIVERGENCE: self._depose_leader,
            Hazard.OUTAGES: self._cause_outage,
            Hazard.GROWTH: self._add_group,
        }
        yield from faults[rng.choice([hazard for hazard in Hazard if hazard in self._hazards])](request)

    def _draw_target(self) -> str:
        rng = self._rng
        group = self._group if rng.random() < 0.6 else rng.randrange(self._groups)
        return rng.choice((f"{group}-leader", f"{group}-leader", f"{group}{rng.choice('abc')}", f"{group}", "all"))

    def _draw_skew(self, target: str = "") -> Skew:
        rng = self._rng
        error_s = rng.choice(CLOCK_ERRORS_S) * rng.uniform(0.8, 1.0) * rng.choice((1, 1, -1))
        return Skew(target or self._draw_target(), round(error_s, 4))

    def _break_clock(self, request: Command) -> Iterator[Command]:
        """Set a clock while its machine runs or is down, or let the host sleep."""
        rng, skew = self._rng, self._draw_skew()
        if rng.random() < 0.1:
            yield Suspend(abs(skew.ahead_s))
        elif rng.random() < 0.6:
            stopped = rng.choice(("all", "all", skew.target))
            first = rng.choice(("all", skew.target.partition("-")[0]))
            yield from (skew, Harm(stopped, Damage.KILL), Repair(first), Wait(rng.choice((0.0, 2.5))))
        else:
            yield from (skew, Wait(rng.choice((0.0, 4.0))))
        yield request
        yield from [Skew("all", 0.0)] * (rng.random() < 0.5)
        yield from [Repair("all")] * (rng.random() < 0.9)

    def _depose_leader(self, request: Command) -> Iterator[Command]:
        """Separate a leader from its followers, which may elect a successor at once or much later."""
        rng = self._rng
        group = self._group = rng.choice(self._list_groups(request) or [self._group])
        damage = rng.choice((Damage.ISOLATE, Damage.KILL, Damage.PAUSE, *(Damage.FREEZE, Damage.BLACKOUT) * 3))
        yield Trap(group, damage) if rng.random() < 0.7 else Harm(f"{group}-leader", damage)
        yield request
        yield from [Expire(3)] * (rng.random() < (0.8 if damage is Damage.BLACKOUT else 0.2))
        yield from (Repair(f"{group}-others"), Wait(rng.choice((0.0, 1.0, 2.5))))

    def _cause_outage(self, request: Command) -> Iterator[Command]:
        rng = self._rng
        target = "router" if rng.random() < 0.2 else self._draw_target()
        yield Storm(rng.choice((2, 10))) if rng.random() < 0.15 else Harm(target, rng.choice(list(Damage)))
        yield from (request, Wait(rng.choice((0.0, 0.5, 3.0))))
        yield from [Repair("all")] * (rng.random() < 0.7)

    def _add_group(self, request: Command) -> Iterator[Command]:
        rng = self._rng
        if self._groups < min(4, self._initial_groups + ADDED_GROUPS_MAX):
            if Hazard.CLOCKS in self._hazards and rng.random() < 0.6:
                yield self._draw_skew(f"{self._groups}{rng.choice(('', 'a'))}")
            yield from (Grow(str(rng.randrange(self._groups))), Wait(rng.choice((0.0, 0.5, 2.0))))
            self._groups += 1
        yield request
