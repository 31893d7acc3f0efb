"""Arranges generated operations as small scenarios, by choosing their routers, interruptions and rivals."""

import random
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from chaos.generator.features import Feature, FeatureSet, add_lending, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.operations import Expire, Read, Transfer, Update, Wait, build_request, legs_of
from chaos.generator.transfers import TransferGenerator, draw_accounts
from postingengine import Kind
from tests.checker.limits import draw_limits
from tests.checker.model import LedgerModel
from tests.checker.scenario import Action, Command, Interruption, Operation, Scenario, Until
from tests.equality.cluster import OTHER_ROUTER, ROUTER

FEATURES: Final = frozenset(
    {
        Feature.RESERVATIONS,
        Feature.ADJUSTMENTS,
        Feature.REVERSALS,
        Feature.CHAINS,
        Feature.BATCHES,
        Feature.BALANCING,
        Feature.SOURCES,
        Feature.FORCE,
        Feature.REUSED_IDS,
        Feature.UPDATES,
        Feature.EXPIRY,
        Feature.TEXTS,
        Feature.VALUE_DATES,
        Feature.VELOCITY_LIMITS,
        Feature.LEDGERS,
        Feature.MERGES,
        Feature.GROWTH,
    }
)
"""The features that a seed may turn on. The others are too expensive to repeat for each call."""
ACTIONS: Final = {
    Action.STOP: 5,
    Action.DELAY: 3,
    Action.KILL: 6,
    Action.RESTART: 1,
    Action.LOSE_REQUEST: 1,
    Action.LOSE_RESPONSE: 1,
    Action.DELIVER_LATE: 1,
    Action.STORM: 1,
}
"""The weight of each action."""
ROUND_S: Final = 15.0
"""The interval of the servers' maintenance. All maps of split accounts are also fresh after this time."""


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. Its interruptions have no position yet."""
    return replace(_ScenarioBuilder(seed).build(), limits=draw_limits(seed))


class _ScenarioBuilder:
    """The state of the generation of one scenario."""

    def __init__(self, seed: int) -> None:
        self._random = rng = random.Random(seed)
        enabled, focus = draw_features(rng, FEATURES, chance=0.2)
        if rng.random() < (0.85 if Feature.REUSED_IDS in enabled else 0.1):
            enabled |= {Feature.UNIQUE_IDS}
        self._has_rounds = Feature.EXPIRY not in enabled and rng.random() < (0.6 if focus is Feature.UPDATES else 0.2)
        features = add_lending(FeatureSet(enabled, focus), seed)
        self._groups, self._model = rng.choice((2, 2, 3)), LedgerModel()
        self._transfers = TransferGenerator(rng, features, draw_accounts(rng, features, self._groups), self._model)
        self._flows, self._uses = FlowGenerator(self._transfers, self._groups), self._transfers.uses
        self._operations: list[Operation] = []
        self._rounds, self._has_grown = 0, False

    def build(self) -> Scenario:
        """Fund the hot accounts, split them, move money on their buckets, and end with interrupted operations."""
        rng, transfers = self._random, self._transfers
        self._add_all(transfers.accounts.values(), ROUTER)
        self._add_all(build_request(transfers.deposit(name)) for name in transfers.hot)
        for _ in range(rng.choice((0, 1, 1))):
            self._add(self._draw_preparation())
        # One router keeps its old map if it gets no request between the splits and the last operations.
        keeps_old_map = not self._has_rounds and rng.random() < 0.55
        early_router, late_router = (OTHER_ROUTER, ROUTER) if keeps_old_map else ("", "")
        for name in transfers.hot:
            if rng.random() < 0.95:
                self._add_all(self._flows.split(name), early_router, 0.0 if keeps_old_map else 0.2)
        if rng.random() < (0.4 if len(transfers.hot) > 1 else 0.8):
            self._add(build_request(transfers.deposit(rng.choice(transfers.hot))), early_router)
        if self._has_rounds:
            self._wait_for_round(is_just_before=False)
        for _ in range(rng.choice((0, 1, 1, 2)) or self._uses(Feature.RESERVATIONS)):
            self._add(self._draw_preparation(), early_router, 0.0 if keeps_old_map else 0.2)
        self._add_last_operations(late_router)
        if self._uses(Feature.EXPIRY):
            self._add(Expire(rng.randint(1, 3)))
        operations = tuple(map(self._vary_interruption, self._operations))
        return Scenario(self._groups, operations, self._uses(Feature.UNIQUE_IDS))

    def _add_last_operations(self, router: str) -> None:
        rng = self._random
        if self._uses(Feature.UPDATES, 0.5):
            if rng.random() < 0.4:
                self._add(self._draw_command(), router, 1.0)
            for command in self._flows.close_account(rng.choice(self._transfers.hot)):
                is_closing = isinstance(command, Update) and command.closed
                if is_closing and self._has_rounds:
                    self._wait_for_round(is_just_before=True)
                self._add(command, interruption_chance=1.0 if is_closing else 0.3)
        elif rng.random() < 0.35:
            self._add_all(self._flows.draw_flow(), router, 0.7)
        else:
            for _ in range(2):
                if self._has_rounds and rng.random() < 0.5:
                    self._wait_for_round(is_just_before=rng.random() < 0.5)
                self._add(self._draw_command(), router, 1.0)

    def _vary_interruption(self, operation: Operation) -> Operation:
        """Sometimes replace an interruption by a crash that the caller follows with an immediate retry."""
        if operation.interruption is None or self._random.random() > 0.2:
            return operation
        return replace(operation, interruption=Interruption(Action.KILL))

    def _add_all(self, commands: Iterable[Command], router: str = "", interruption_chance: float = 0.0) -> None:
        for command in commands:
            self._add(command, router, 0.0 if isinstance(command, Expire) else interruption_chance)

    def _add(self, command: Command, router: str = "", interruption_chance: float = 0.0) -> None:
        """Append an operation, and possibly an interruption with rivals."""
        rng = self._random
        router = router or rng.choice((ROUTER, OTHER_ROUTER))
        follows_pause = bool(self._operations) and self._is_just_before_round(self._operations[-1].command)
        interruption = None
        if follows_pause or rng.random() < interruption_chance:
            (action,) = rng.choices(list(ACTIONS), list(ACTIONS.values()))
            rivals = [self._draw_rival(command, router, action) for _ in range(rng.choice((1, 1, 2)))]
            if follows_pause:
                action, rivals = rng.choice((Action.STOP, action)), [Operation(Wait(1.0)), *rivals[1:]]
            if action is Action.KILL and legs_of(command):  # A caller often looks a transfer up before it retries.
                rivals.insert(0, Operation(Transfer(legs_of(command)[-1].id), rng.choice((ROUTER, OTHER_ROUTER))))
            interruption = Interruption(action, None, tuple(rivals))
        self._operations.append(Operation(command, router, interruption))
        for applied in (command, *(rival.command for rival in self._operations[-1].rivals)):
            self._model.predict(applied)
            self._transfers.note_sent(applied)

    @staticmethod
    def _is_just_before_round(command: Command) -> bool:
        return isinstance(command, Until) and command.time_s % ROUND_S > ROUND_S / 2

    def _wait_for_round(self, *, is_just_before: bool) -> None:
        self._rounds += 1
        time_s = self._rounds * ROUND_S + (-0.2 if is_just_before else 1.0)
        self._add(Until(time_s), ROUTER, interruption_chance=0.3 * (not is_just_before and self._rounds > 1))

    def _draw_preparation(self) -> Command:
        """Return an operation that changes the state on which the last operations work."""
        rng, transfers = self._random, self._transfers
        if self._rounds and rng.random() < 0.5:
            # Passing the latest money on leaves a bucket with demand but no money, which needs a recall.
            return build_request(transfers.forward(transfers.sent[-1][-1]))
        if rng.random() < 0.25:
            return self._draw_command()
        name, kind = rng.choice(transfers.hot), Kind.RESERVE if self._uses(Feature.RESERVATIONS, 0.7) else Kind.POST
        return build_request(
            transfers.spend(name, kind, spared=1) if rng.random() < 0.8 else transfers.deposit(name, kind)
        )

    def _draw_command(self) -> Command:
        rng, flows, name = self._random, self._flows, self._random.choice(self._transfers.hot)
        if name not in flows.split_accounts and rng.random() < 0.2:
            return next(flows.split(name))
        if not self._has_grown and self._uses(Feature.GROWTH, 0.4) and rng.random() < 0.6:
            self._has_grown = True
            return next(flows.add_group())
        if flows.split_accounts and self._uses(Feature.MERGES, 0.3) and rng.random() < 0.5:
            return next(flows.merge())
        if self._uses(Feature.UPDATES, 0.3) and rng.random() < 0.6:
            return flows.draw_update(name)
        if rng.random() < 0.08:
            return Read(rng.choice([name] * 3 + self._transfers.plain))
        return self._transfers.draw_batch()

    def _draw_rival(self, target: Command, target_router: str, action: Action) -> Operation:
        """Return an operation that competes with `target` or observes it."""
        rng, legs = self._random, legs_of(target)
        router = OTHER_ROUTER if target_router == ROUTER else ROUTER
        if action is not Action.STOP and rng.random() < 0.25:
            router = target_router
        if rng.random() < 0.05:
            return Operation(Wait(rng.choice((1.0, 4.0, 4.0, 4.0, 35.0))))
        if legs and rng.random() < 0.15:  # An impatient caller retries or looks before the first attempt has ended.
            return Operation(rng.choice((target, Transfer(rng.choice(legs).id))), router)
        return Operation(self._transfers.draw_conflicting(target) or self._draw_command(), router)
