"""Adds the operations that move no money to a history: account names, subscriptions, new ids and long filters.

They have their own random generator, so that a seed keeps its transfers if this module changes.
"""

import random
from collections.abc import Iterable, Iterator, Set
from dataclasses import replace
from typing import Final

from chaos.generator import limits
from chaos.generator.features import Feature
from chaos.generator.limits import draw_size
from chaos.generator.operations import (
    Accounts,
    Act,
    Backup,
    Consume,
    Grow,
    List,
    MoveHistory,
    NearIds,
    Opening,
    Totals,
    Update,
)

ADDED_FEATURES: Final = frozenset({Feature.NAMES, Feature.SUBSCRIPTIONS, Feature.NEAR_IDS})
LABELS: Final = ("Assets:Cash", "Assets:Café", "assets:cash:EUR", "Income")
LABEL_SEARCHES: Final = ("Assets:Cash", "Assets:*", "assets:cafe", "Inc*")


def add_operations(history: Iterable[Act], enabled: Set[Feature], rng: random.Random) -> Iterator[Act]:
    """Yield a history with the operations of the enabled `ADDED_FEATURES`, and with their sizes at the limits."""
    tests_limits = Feature.FIELD_LIMITS in enabled
    subscription = "s" * draw_size(rng, limits.SUBSCRIPTION_NAME_MAX) if tests_limits else "mirror"
    if tests_limits:
        for index, limit in enumerate(rng.sample(list(limits.ACCOUNT_FIELD_LIMITS.values()), 2)):
            yield limit.resize(Opening(f"wide{index}"), draw_size(rng, limit.size_max))
    for operation in history:
        match operation:
            case Update(redact=True):
                yield operation
            case Opening() | Update() if Feature.NAMES in enabled and rng.random() < 0.7:
                yield replace(operation, label=rng.choice(LABELS))
            case Accounts(meta="") if Feature.NAMES in enabled:
                yield from (operation, *(replace(operation, label=label) for label in rng.sample(LABEL_SEARCHES, 2)))
            case Totals():
                yield operation
                if Feature.NAMES in enabled:
                    yield replace(operation, label=rng.choice(LABEL_SEARCHES))
                if Feature.NEAR_IDS in enabled:
                    yield NearIds("pool", draw_size(rng, limits.NEAR_IDS_MAX if tests_limits else 0))
            case List(code=code) if code and tests_limits:
                yield from (operation, replace(operation, copies=draw_size(rng, limits.FILTER_CODES_MAX)))
            case Grow() | Backup() | MoveHistory() if Feature.SUBSCRIPTIONS in enabled:
                yield from (Consume(subscription), operation)
            case _:
                yield operation
