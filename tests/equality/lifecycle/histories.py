"""The history of a seed, and its form as a script."""

import random
from typing import NamedTuple

from chaos.generator.additions import ADDED_FEATURES, add_operations
from chaos.generator.features import Feature, FeatureSet, add_controls, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.operations import Act, Crash, Depose, Grow, MoveHistory, Opening, legs_of
from chaos.generator.transfers import TransferGenerator, draw_accounts
from tests.equality.acts import read_lines, text_of
from tests.equality.cluster import Layout
from tests.equality.ledger_model import LedgerModel
from tests.equality.lifecycle.deployment import Shape

FEATURES = frozenset(Feature) - {Feature.MISTAKES, Feature.SLOW_GROUPS, Feature.CHANGES_BETWEEN_PAGES}
"""The supported features. `tests.equality.comparing` has the others."""
FLOWS = 6
UNIQUE_IDS = "unique-ids"


class History(NamedTuple):
    """The settings of a new cluster, and the operations on it."""

    groups: int
    unique_ids: bool
    operations: tuple[Act, ...]

    @property
    def shape(self) -> Shape:
        kinds = set(map(type, self.operations))
        openings = [operation for operation in self.operations if isinstance(operation, Opening)]
        homes = tuple((opening.name, opening.home) for opening in openings if opening.home is not None)
        # A slot with a split account never moves, so each group needs other slots that it can give away.
        spares = tuple((f"spare{group}-{index}", group) for group in range(1, self.groups) for index in range(8))
        additions = enumerate((operation for operation in self.operations if isinstance(operation, Grow)), self.groups)
        sources = tuple(int(addition.of) % group for group, addition in additions)
        return Shape(
            Layout(self.groups, homes + spares, sources, self.unique_ids),
            replicas=("a", "b") if kinds & {Depose, Crash} else ("a",),
            has_cold_history=MoveHistory in kinds,
            is_large=any(len(legs_of(operation)) > 30 for operation in self.operations),
        )

    def __str__(self) -> str:
        return "\n".join([f"groups {self.groups}" + f" {UNIQUE_IDS}" * self.unique_ids, *map(text_of, self.operations)])


def parse_history(script: str) -> History:
    """Parse a script whose first line, apart from comments, is `groups N` or `groups N unique-ids`."""
    header, *lines = (line for line in script.splitlines() if line.partition("#")[0].strip())
    operations = tuple(line.act for line in read_lines("\n".join(lines)))
    return History(int(header.split()[1]), UNIQUE_IDS in header, operations)


def draw_seed_features(seed: int) -> FeatureSet:
    """Return the features of a seed."""
    enabled, focus = draw_features(random.Random(f"features {seed}"), FEATURES - ADDED_FEATURES, chance=0.45)
    enabled |= draw_features(random.Random(f"added features {seed}"), ADDED_FEATURES, chance=0.2).enabled
    if Feature.SPLITS in enabled:  # Each bucket overflows by itself, as the manual says.
        enabled -= {Feature.HUGE_AMOUNTS}
    if Feature.VELOCITY_LIMITS in enabled:  # The model lacks the calendar, which would move the limits' periods.
        enabled -= {Feature.CLOSED_DAYS}
    return add_controls(FeatureSet(enabled, focus), seed)


def generate_history(seed: int) -> History:
    """Return the history of a seed."""
    rng, features, model = random.Random(seed), draw_seed_features(seed), LedgerModel()
    groups = rng.choice((1, 2, 2) if Feature.GROWTH in features.enabled else (2, 2, 3))
    generator = FlowGenerator(TransferGenerator(rng, features, draw_accounts(rng, features, groups), model), groups)
    operations = []
    for operation in generator.generate_history(2 if Feature.LARGE_REQUESTS in features.enabled else FLOWS):
        model.predict(operation)
        operations.append(operation)
    operations = add_operations(operations, features.enabled, random.Random(f"additions {seed}"))
    return History(groups, Feature.UNIQUE_IDS in features.enabled, tuple(operations))
