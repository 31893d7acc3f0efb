"""The scenario of a seed, and the cluster that it needs."""

import random

from chaos.generator.additions import ADDED_FEATURES, add_operations
from chaos.generator.annotations import add_annotations
from chaos.generator.features import FIRST_LOCK_SEED, Feature, FeatureSet, add_controls, add_lending, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.locks import add_locks
from chaos.generator.operations import Crash, Depose, Grow, MoveHistory, Opening, legs_of
from chaos.generator.transfers import TransferGenerator, draw_accounts
from tests.checker.lifecycle.deployment import Shape
from tests.checker.lifecycle.imports import ImportingGenerator
from tests.checker.limits import draw_limits
from tests.checker.model import LedgerModel
from tests.checker.scenario import Import, Operation, Scenario
from tests.equality.cluster import Layout

FEATURES = frozenset(Feature) - {Feature.MISTAKES, Feature.SLOW_GROUPS, Feature.CHANGES_BETWEEN_PAGES}
"""The supported features. `tests.checker.placements.comparing` has the others."""
FLOWS = 6
FIRST_IMPORT_SEED = 20_000
"""From this seed on, two of three histories start from an import. Tests rely on the histories of lower seeds."""
FIRST_ANNOTATION_SEED = 40_000
"""From this seed on, histories also annotate and redact transfers."""


def choose_shape(scenario: Scenario) -> Shape:
    """Return the cluster that a scenario needs."""
    commands = list(scenario.commands())
    kinds = set(map(type, commands))
    openings = [operation for operation in commands if isinstance(operation, Opening)]
    homes = tuple((opening.name, opening.home) for opening in openings if opening.home is not None)
    # A group may own only the slots of its named accounts, so each gets more that it can give away.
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
    if seed >= FIRST_ANNOTATION_SEED:
        enabled |= {Feature.ANNOTATIONS, Feature.TEXTS}
    if seed >= FIRST_LOCK_SEED:
        enabled |= {Feature.VALUE_DATES}
    return add_lending(add_controls(FeatureSet(enabled, focus), seed), seed)


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng, features, model = random.Random(seed), draw_seed_features(seed), LedgerModel()
    groups = rng.choice((1, 2, 2) if Feature.GROWTH in features.enabled else (2, 2, 3))
    generator_type = ImportingGenerator if seed >= FIRST_IMPORT_SEED and seed % 3 else FlowGenerator
    generator = generator_type(TransferGenerator(rng, features, draw_accounts(rng, features, groups), model), groups)
    operations = []
    history = generator.generate_history(2 if Feature.LARGE_REQUESTS in features.enabled else FLOWS)
    if seed >= FIRST_LOCK_SEED:
        history = add_locks(
            history, random.Random(f"locks {seed}"), Import() if generator_type is ImportingGenerator else None
        )
    for operation in history:
        model.predict(operation)
        operations.append(operation)
    operations = add_operations(operations, features.enabled, random.Random(f"additions {seed}"))
    if Feature.ANNOTATIONS in features.enabled:
        operations = add_annotations(operations, random.Random(f"annotations {seed}"))
    # A subscription has no deadline of its own, so it cannot start if the default is shorter than a round trip.
    too_short = {("read_deadline_ms_default", deadline_ms) for deadline_ms in ((1, 50) if groups == 1 else (1,))}
    limits = tuple(limit for limit in draw_limits(seed) if limit not in too_short)
    return Scenario(groups, tuple(map(Operation, operations)), Feature.UNIQUE_IDS in features.enabled, limits)
