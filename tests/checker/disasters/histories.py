"""Draws a seed's history: the generator's requests, with random faults between them.

A history has a few *episodes*. In each episode, faults accumulate while requests arrive, and most faults strike the
same group. An episode ends with a probe, with a recovery from a backup, or with the loss of that group's majority.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import Final

from chaos.generator.features import FIRST_LOCK_SEED, Feature, FeatureSet, add_lending, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.limits import LIVE_BATCH_TRANSFERS_MAX
from chaos.generator.locks import add_locks
from chaos.generator.operations import (
    Batch,
    Expire,
    Grow,
    Leg,
    MoveHistory,
    Opening,
    Reading,
    Split,
    Wait,
    build_request,
    legs_of,
)
from chaos.generator.transfers import TransferGenerator, draw_accounts
from postingengine import Kind
from tests.checker.disasters.events import (
    Archive,
    Backdate,
    CommandFault,
    Corrupt,
    Damage,
    Harm,
    LockDay,
    Lose,
    Mishap,
    PowerCut,
    Probe,
    Recalendar,
    Rechart,
    Recover,
    Recovery,
    Repair,
    Replace,
    Replicas,
    Skew,
    Standby,
    Storm,
    Suspend,
    Tasks,
    Trap,
    Voters,
)
from tests.checker.lifecycle.imports import ImportingGenerator
from tests.checker.limits import draw_limits
from tests.checker.model import LedgerModel
from tests.checker.scenario import Command, Import, Operation, RouteChains, Scenario, Start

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
FIRST_COMPLETE_SEED: Final = 3_000
"""From this seed on, histories also have the `STORAGE_HAZARDS`, all background tasks and every kind of caller."""
FIRST_PERIOD_SEED: Final = 90_000
"""From this seed on, days pass, and an accountant locks them and compares their statements (`periods.py`)."""
FIRST_DAMAGE_SEED: Final = 110_000
"""From this seed on, backups lose power, and cold objects get damaged. Only every third seed has the slow periods."""
DAY_PERIODS: Final = 87
"""The number of expiry periods in which a day passes."""
CALENDARS: Final = (
    ("UTC", 1440),
    ("UTC", 1080),
    ("Europe/Berlin", 1380),
    ("America/New_York", 1440),
    ("Asia/Tokyo", 900),
)
LARGE_EVERY: Final = 25
"""From `FIRST_COMPLETE_SEED` on, each seed that is a multiple of this number has requests of the largest size."""
LARGE_FLOWS: Final = 2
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
    MEMBERSHIP = auto()
    """Snapshots, replaced disks and changes of voters."""
    POWER = auto()
    MISHAPS = auto()
    STANDBY = auto()


STORAGE_HAZARDS: Final = (Hazard.MEMBERSHIP, Hazard.POWER, Hazard.MISHAPS, Hazard.STANDBY)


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
    is_complete, generator_type = seed >= FIRST_COMPLETE_SEED, FlowGenerator
    if is_complete:
        enabled |= {Feature.COLD_HISTORY, Feature.REVERSALS} if additions_rng.random() < 0.2 else set()
        enabled |= {Feature.LARGE_REQUESTS} if seed % LARGE_EVERY == 0 else set()
        generator_type = ImportingGenerator if additions_rng.random() < 0.25 else FlowGenerator
    enabled |= {Feature.COLD_HISTORY} if seed >= FIRST_DAMAGE_SEED and seed % 2 else set()
    enabled |= {Feature.VALUE_DATES} if seed >= FIRST_LOCK_SEED else set()
    features, groups = add_lending(FeatureSet(enabled, focus), seed), rng.choice((2, 2, 2, 3))
    transfers = TransferGenerator(rng, features, draw_accounts(rng, features, groups), model)
    transfers.tested = transfers.hot + transfers.plain  # No model predicts outcomes, so conditions may meet splits.
    flow_count, requests = LARGE_FLOWS if Feature.LARGE_REQUESTS in enabled else FLOWS, list[Command]()
    history = generator_type(transfers, groups).generate_history(flow_count)
    if FIRST_LOCK_SEED <= seed < FIRST_PERIOD_SEED:
        start = Import() if generator_type is ImportingGenerator else None
        history = add_locks(history, random.Random(f"locks {seed}"), start)
    for operation in history:
        model.predict(operation)
        if not isinstance(operation, Reading):
            requests.append(operation)
    if additions_rng.random() < 0.15:
        requests.insert(additions_rng.randrange(len(requests) // 2, len(requests)), RouteChains())
    has_periods = FIRST_PERIOD_SEED <= seed < FIRST_DAMAGE_SEED or (seed >= FIRST_DAMAGE_SEED and not seed % 3)
    faults = _FaultGenerator(rng, groups, is_complete=is_complete, has_periods=has_periods)
    commands = faults.interleave(requests)
    limits += (("election_timeout_ms", rng.choice(ELECTION_TIMEOUTS_MS)),)
    if Hazard.MEMBERSHIP in faults.hazards:
        limits += (("log_retained_bytes_min", 1), ("log_retained_bytes_max", rng.choice((1, 600, 2000))))
    scenario = Scenario(groups, tuple(map(Operation, commands)), Feature.UNIQUE_IDS in enabled, limits)
    if not is_complete:
        return scenario
    scenario = _vary_callers(scenario, additions_rng)
    if seed < FIRST_DAMAGE_SEED or additions_rng.random() < 0.3:  # An outage would often hide the damage.
        scenario = _add_cold_outages(scenario, additions_rng)
    return _add_storage_damage(scenario, additions_rng) if seed >= FIRST_DAMAGE_SEED else scenario


def _add_storage_damage(scenario: Scenario, rng: random.Random) -> Scenario:
    """Cut the power of backups before and after those of the history, and damage cold objects before retries."""
    operations, power_cut = list[Operation](), Operation(Archive("powercut"))
    for operation in scenario.operations:
        is_backup = isinstance(operation.command, Archive)
        operations += [power_cut] * (is_backup and rng.random() < 0.6)
        operations.append(operation)
        operations += [power_cut] * (is_backup and rng.random() < 0.4)
        if isinstance(operation.command, MoveHistory) and rng.random() < 0.8:
            batches = [earlier.command for earlier in operations if isinstance(earlier.command, Batch)]
            operations += map(Operation, (*[Archive()] * rng.randrange(2), Corrupt(), *rng.choices(batches, k=4)))
    return replace(scenario, operations=tuple(operations))


def _add_cold_outages(scenario: Scenario, rng: random.Random) -> Scenario:
    """After some moves to cold storage, make that storage unavailable and retry an earlier request."""
    operations = list[Operation]()
    for operation in scenario.operations:
        operations.append(operation)
        if isinstance(operation.command, MoveHistory) and rng.random() < 0.5:
            retry = rng.choice([earlier.command for earlier in operations if isinstance(earlier.command, Batch)])
            operations += map(Operation, (Harm("cold", Damage.KILL), retry))
    return replace(scenario, operations=tuple(operations))


def _vary_callers(scenario: Scenario, rng: random.Random) -> Scenario:
    """Let some callers cancel or give up, and send concurrent payments in shared batches with some requests."""
    is_shared, cancel_chance = rng.random() < 0.35, rng.choice((0.0, 0.3))
    operations, accounts = list[Operation](), list[str]()
    for operation in scenario.operations:
        command, callers = operation.command, [operation]
        if isinstance(command, Opening) and command.ledger == 1:
            accounts.append(command.name)
        if isinstance(command, Batch) and not _is_imported(scenario.operations, operation):
            follows_fault = isinstance(operations[-1].command, Trap | Harm | PowerCut)
            if is_shared and rng.random() < (0.8 if follows_fault else 0.15):
                payments = _draw_payments(rng, accounts, f"s{len(operations)}")
                callers += (Operation(payment, start=Start.NEW_CALLER) for payment in payments)
            callers = [
                replace(caller, cancel_ms=rng.choice((1, 2, 4, 7, 12, 30)), is_sent_once=rng.random() < 0.5)
                if rng.random() < cancel_chance
                else caller
                for caller in callers
            ]
        operations += callers
    return replace(scenario, operations=tuple(operations), is_shared=is_shared)


def _is_imported(operations: Sequence[Operation], operation: Operation) -> bool:
    return Operation(Import()) in operations[operations.index(operation) :]


def _draw_payments(rng: random.Random, accounts: Sequence[str], prefix: str) -> Iterator[Batch]:
    """Yield small payments, some of them with a fee."""
    for number in range(rng.randint(4, 10)):
        legs = [
            Leg(Kind.POST, *rng.sample(accounts, 2), rng.randint(1, 3), f"{prefix}-{number}-{index}")
            for index in range(rng.choice((1, 1, 1, 2)))
        ]
        yield build_request(*legs)


class _FaultGenerator:
    """Draws the faults and recoveries of one history."""

    def __init__(self, rng: random.Random, groups: int, *, is_complete: bool, has_periods: bool) -> None:
        self._rng, self._initial_groups, self._groups = rng, groups, groups
        self.hazards = {rng.choice((Hazard.CLOCKS, Hazard.DIVERGENCE))}
        self._is_complete, self._has_periods = is_complete, has_periods
        hazards = [hazard for hazard in Hazard if is_complete or hazard not in STORAGE_HAZARDS]
        self.hazards |= {hazard for hazard in hazards if rng.random() < 0.4}
        sizes = (1, 3, 3, 3, 3) if self.hazards & {Hazard.DIVERGENCE, Hazard.MEMBERSHIP} else (1, 1, 3)
        self._sizes = [rng.choice(sizes) for _ in range(groups + ADDED_GROUPS_MAX)]
        self._homes = dict[str, int]()
        self._group = rng.randrange(groups)
        """The group that most faults of the current episode strike."""

    def interleave(self, requests: list[Command]) -> Iterator[Command]:
        """Yield the requests with faults between them."""
        rng = self._rng
        yield Replicas(",".join(map(str, self._sizes)))
        yield from [Tasks()] * self._is_complete
        if Hazard.CLOCKS in self.hazards and rng.random() < 0.3:
            yield self._draw_skew()
        self._homes = {request.name: request.home or 0 for request in requests if isinstance(request, Opening)}
        first = next(index for index, request in enumerate(requests) if not isinstance(request, Opening))
        first = requests.index(Import()) + 1 if Import() in requests else first
        yield from requests[:first]
        remaining = requests[first:]
        while remaining:
            size = rng.randint(5, 14)
            size += sum(isinstance(request, Opening | Split) for request in remaining) * self._is_complete
            episode, remaining = remaining[:size], remaining[size:]
            yield from self._run_episode(episode)

    def _run_episode(self, requests: list[Command]) -> Iterator[Command]:
        rng = self._rng
        self._group = rng.randrange(self._groups)
        if Hazard.STANDBY in self.hazards:
            yield from (Archive(), Standby())
        elif rng.random() < 0.6:
            yield Archive()
            yield from [Standby()] * (rng.random() < 0.3)
        loses_majority = rng.random() < (0.7 if Hazard.DIVERGENCE in self.hazards else 0.15)
        end = self._choose_critical_request(requests) if loses_majority else len(requests) - 1
        chance = 0.45 if self._is_complete else 0.3
        for request in requests[:end]:
            yield from self._draw_accounting() if self._has_periods and isinstance(request, Batch) else ()
            yield from self._draw_fault(request) if isinstance(request, Batch) and rng.random() < chance else [request]
        if self._has_periods and rng.random() < 0.3:
            # The lost group's backup ends before the locked day does. A later payment with that group would make the
            # recovery drop the other groups' lock too.
            yield from (*requests[end:], Repair("all"), Wait(2.0), Archive(), Expire(2 * DAY_PERIODS), LockDay(1))
            yield from (Lose(self._group, "none"), Archive(), *self._recover(), Backdate(3), Probe())
        elif loses_majority:
            yield from self._lose_majority(requests[end:])
        elif rng.random() < 0.5:
            yield from [Repair("all"), Wait(2.0)] * (rng.random() < 0.8)
            yield from (requests[end], Archive(rng.choice(("wait", "wait", "background"))), *self._recover())
        else:
            yield from (requests[end], *[Skew("all", 0.0)] * (rng.random() < 0.5), Probe())

    def _draw_accounting(self) -> Iterator[Command]:
        """Yield the end of some days, a change that could alter locked days, or nothing."""
        rng = self._rng
        match rng.randrange(10):
            case 0 | 1:
                yield from self._end_days()
            case 2 | 3:
                yield Recalendar(*rng.choice(CALENDARS), rng.randrange(4))
            case 4:
                yield Backdate(rng.randint(1, 3))
            case 5:
                yield Rechart(rng.randrange(4))

    def _end_days(self) -> Iterator[Command]:
        """Let days or the rest of a month pass, post their last corrections, and lock them."""
        rng = self._rng
        days_ago = rng.choice((1, 1, 2))
        yield from (Expire(DAY_PERIODS * rng.choice((2, 2, 3, 17))), Backdate(days_ago), LockDay(days_ago))

    def _choose_critical_request(self, requests: list[Command]) -> int:
        """Return the index of a request, preferably of one that crosses groups or ends a reservation."""
        weights = [
            0.1
            + (len(self._list_groups(request)) > 1) * (1 + 8 * any(leg.of for leg in legs_of(request)))
            + len(legs_of(request)) // LIVE_BATCH_TRANSFERS_MAX * 100
            for request in requests
        ]
        return self._rng.choices(range(len(requests)), weights)[0]

    def _list_groups(self, request: Command) -> list[int]:
        """Return the groups in which a request's accounts were created."""
        return sorted({self._homes.get(name, 0) for leg in legs_of(request) for name in (leg.debit, leg.credit)})

    def _lose_majority(self, requests: list[Command]) -> Iterator[Command]:
        """Usually depose a leader during the first request, and destroy its group before the last request."""
        rng = self._rng
        if Hazard.DIVERGENCE in self.hazards and rng.random() < 0.9:
            yield from (Repair("all"), Wait(1.0), *self._depose_leader(requests[0]))
            requests = requests[1:]
        yield from requests[:-1]
        yield Wait(rng.choice((0.0, 1.0, 3.0)))
        yield Lose(self._group, rng.choice(("victim",) * 12 + ("leader", "a", "b", "c", "none")))
        if rng.random() < 0.1:
            yield Lose(rng.randrange(self._groups), rng.choice("abc"))
        yield from (*requests[-1:], Repair("all"), Archive(), *self._recover())

    def _recover(self) -> Iterator[Command]:
        rng, has_standby = self._rng, Hazard.STANDBY in self.hazards
        yield from [Wait(rng.choice((0.0, 1.1)))] if has_standby else ()  # The standby polls once per second.
        if has_mishaps := Hazard.MISHAPS in self.hazards:
            yield from map(Mishap, rng.choices(list(CommandFault), k=rng.randint(1, 3)))
        recovery = rng.choices(list(Recovery), (2, 1, 3, 3) if has_standby or has_mishaps else (5, 1, 2, 1))[0]
        needs_followers = self.hazards & {Hazard.DIVERGENCE, Hazard.MEMBERSHIP}
        yield Recover(recovery, 3 if rng.random() < (0.7 if needs_followers else 0.3) else 1)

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
            Hazard.MEMBERSHIP: self._change_members,
            Hazard.POWER: self._cut_power,
            Hazard.STANDBY: self._feed_standby,
        }
        yield from faults[rng.choice([hazard for hazard in faults if hazard in self.hazards])](request)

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
            if Hazard.CLOCKS in self.hazards and rng.random() < 0.6:
                yield self._draw_skew(f"{self._groups}{rng.choice(('', 'a'))}")
            yield from (Grow(str(rng.randrange(self._groups))), Wait(rng.choice((0.0, 0.5, 2.0))))
            self._groups += 1
        yield request

    def _change_members(self, request: Command) -> Iterator[Command]:
        """Replace a disk, change the voters, or let a replica fall behind, and then often make its group rely on it."""
        rng = self._rng
        group = self._group = rng.choice(self._list_groups(request) or [self._group])
        name = rng.choice("abc")
        if rng.random() < 0.15:  # The former voters must not elect a leader while the only voter commits alone.
            yield from (Repair("all"), Voters(group, name), Wait(1.0), Harm(f"{group}{name}", Damage.ISOLATE), request)
            yield from (Harm(f"{group}-others", Damage.KILL), Repair(f"{group}-others"), Wait(2.0), Repair("all"))
            yield Voters(group, "abc")
            return
        change = rng.choice((*(Replace(f"{group}{name}"),) * 2, Replace(f"{group}-leader"), None, None))
        if rng.random() < 0.4:
            yield from (Voters(group, rng.choice((name, "ab", "bc", "abc", "abc"))), Wait(rng.choice((0.0, 0.02, 0.5))))
        yield from (change, request) if change else (Harm(f"{group}{name}", Damage.KILL), request, Wait(0.5))
        yield from [Repair("all"), Wait(rng.choice((0.0, 0.1, 1.0)))] * (rng.random() < 0.8)
        if rng.random() < 0.4:
            yield from (Harm(f"{group}-leader", Damage.KILL), Wait(1.0), Repair("all"))

    def _cut_power(self, request: Command) -> Iterator[Command]:
        rng = self._rng
        yield from (PowerCut(rng.choice(("all", self._draw_target())), rng.randint(1, 7)), request)
        yield from (Repair("all"), Wait(rng.choice((0.0, 1.0))))

    def _feed_standby(self, request: Command) -> Iterator[Command]:
        """Back up during a request, as `backup --follow` does, and sometimes restart the standby."""
        yield from (Archive("background"), request, Wait(self._rng.choice((0.0, 1.1))))
        yield from [Standby()] * (self._rng.random() < 0.3)
