"""The scenario of a seed, and the cluster that it needs."""

import random

from chaos.generator.additions import ADDED_FEATURES, add_operations
from chaos.generator.features import Feature, FeatureSet, add_controls, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.operations import Crash, Depose, Grow, MoveHistory, Opening, legs_of
from chaos.generator.transfers import TransferGenerator, draw_accounts
from tests.checker.lifecycle.deployment import Shape
from tests.checker.limits import draw_limits
from tests.checker.model import LedgerModel
from tests.checker.scenario import Operation, Scenario
from tests.equality.cluster import Layout

FEATURES = frozenset(Feature) - {Feature.MISTAKES, Feature.SLOW_GROUPS, Feature.CHANGES_BETWEEN_PAGES}
"""The supported features. `tests.checker.placements.comparing` has the others."""
FLOWS = 6


def choose_shape(scenario: Scenario) -> Shape:
    """Return the cluster that a scenario needs."""
    commands = list(scenario.commands())
    kinds = set(map(type, commands))
    openings = [operation for operation in commands if isinstance(operation, Opening)]
    homes = tuple((opening.name, opening.home) for opening in openings if opening.home is not None)
    # A slot with a split account never moves, so each group needs other slots that it can give away.
    spares = tuple((f"spare{group}-{index}", group) for group in range(1, scenario.groups) for index in range(8))
    additions = enumerate((operation for operation in commands if isinstance(operation, Grow)), scenario.groups)
    sources = tuple(int(addition.of) % group for group, addition in additions)
    return Shape(
        Layout(scenario.groups, homes + spares, sources, scenario.unique_ids, scenario.limits),
        replicas=("a", "b") if kinds & {Depose, Crash} else ("a",),
        has_cold_history=MoveHistory in kinds,
        is_large=any(len(legs_of(operation)) > 30 for operation in commands),
    )


def draw_seed_features(seed: int) -> FeatureSet:
    """Return the features of a seed."""
    enabled, focus = draw_features(random.Random(f"features {seed}"), FEATURES - ADDED_FEATURES, chance=0.45)
    enabled |= draw_features(random.Random(f"added features {seed}"), ADDED_FEATURES, chance=0.2).enabled
    if Feature.SPLITS in enabled:  # Each bucket overflows by itself, as the manual says.
        enabled -= {Feature.HUGE_AMOUNTS}
    if Feature.VELOCITY_LIMITS in enabled:  # The model lacks the calendar, which would move the limits' periods.
        enabled -= {Feature.CLOSED_DAYS}
    return add_controls(FeatureSet(enabled, focus), seed)


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng, features, model = random.Random(seed), draw_seed_features(seed), LedgerModel()
    groups = rng.choice((1, 2, 2) if Feature.GROWTH in features.enabled else (2, 2, 3))
    generator = FlowGenerator(TransferGenerator(rng, features, draw_accounts(rng, features, groups), model), groups)
    operations = []
    for operation in generator.generate_history(2 if Feature.LARGE_REQUESTS in features.enabled else FLOWS):
        model.predict(operation)
        operations.append(operation)
    operations = add_operations(operations, features.enabled, random.Random(f"additions {seed}"))
    # A subscription has no deadline of its own, so it cannot start if the default is shorter than a round trip.
    limits = tuple(limit for limit in draw_limits(seed) if limit != ("read_deadline_ms_default", 1))
    return Scenario(groups, tuple(map(Operation, operations)), Feature.UNIQUE_IDS in features.enabled, limits)
