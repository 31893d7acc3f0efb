"""Draws the scenario of a seed, and chooses the placements to compare."""

import random

from chaos.generator.features import Feature, FeatureSet, add_controls, add_lending, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.operations import Batch, Grow, Opening, Read, Receipt, Totals, Transfer, Update
from chaos.generator.transfers import TransferGenerator, draw_accounts
from tests.checker.model import LedgerModel
from tests.checker.scenario import Operation, Scenario, Start
from tests.equality.acts import Line
from tests.equality.cluster import Layout

CONCURRENT_FEATURES = frozenset(
    {
        Feature.RESERVATIONS,
        Feature.ADJUSTMENTS,
        Feature.REVERSALS,
        Feature.CHAINS,
        Feature.FORCE,
        Feature.UPDATES,
        Feature.EXPIRY,
        Feature.TEXTS,
        Feature.VALUE_DATES,
        Feature.VELOCITY_LIMITS,
        Feature.LEDGERS,
        Feature.REUSED_IDS,
        Feature.SPLITS,
    }
)
"""The features of histories with concurrent callers."""
FEATURES = CONCURRENT_FEATURES | {
    Feature.BALANCING,
    Feature.SOURCES,
    Feature.FIELD_LIMITS,
    Feature.HUGE_AMOUNTS,
    Feature.MISTAKES,
    Feature.GROWTH,
    Feature.CLOSED_DAYS,
    Feature.SLOW_GROUPS,
    Feature.CHANGES_BETWEEN_PAGES,
}
"""The features of the other histories. Batches are missing, because their booking order depends on the placement."""
FLOWS = 4
CALLERS_MAX = 3
GROUPS_MAX = 3


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. Every third seed has concurrent callers."""
    is_concurrent = seed % 3 == 0
    rng, model = random.Random(seed), LedgerModel()
    enabled, focus = draw_features(rng, CONCURRENT_FEATURES if is_concurrent else FEATURES, chance=0.5)
    if Feature.CHANGES_BETWEEN_PAGES in enabled:  # The reads then split accounts and add a group themselves.
        enabled -= {Feature.SPLITS, Feature.GROWTH}
    features = add_lending(add_controls(FeatureSet(enabled, focus), seed), seed)
    transfers = TransferGenerator(rng, features, draw_accounts(rng, features, GROUPS_MAX), model)
    operations, callers = list[Operation](), 0
    for operation in FlowGenerator(transfers, GROUPS_MAX).generate_history(FLOWS):
        model.predict(operation)
        may_overlap = is_concurrent and isinstance(operation, Batch | Update | Read)
        overlaps = may_overlap and 0 < callers < CALLERS_MAX and rng.random() < 0.7
        callers = callers + 1 if overlaps else int(may_overlap)
        if not isinstance(operation, Receipt | Totals):
            operations.append(Operation(operation, start=Start.NEW_CALLER if overlaps else Start.NEW_ROUND))
    operations += [Operation(Transfer(leg.id)) for leg in transfers.list_sent_legs()]
    return Scenario(GROUPS_MAX, tuple(operations))


def list_layouts(lines: list[Line]) -> list[Layout]:
    """Return the reference layout of one group, and layouts of two and three groups that can grow as needed."""
    openings = [line.act for line in lines if isinstance(line.act, Opening)]
    grows = (0,) if any(isinstance(line.act, Grow) or getattr(line.act, "then", "") == "grow" for line in lines) else ()
    return [
        Layout(groups, tuple((opening.name, opening.home % groups) for opening in openings), grows * (groups > 1))
        for groups in range(1, GROUPS_MAX + 1)
    ]
