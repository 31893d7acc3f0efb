"""The features of generated histories, and the subset that one seed turns on.

A seed uses only some features, because a short history with all of them would rarely let the same two meet.
"""

import random
from collections.abc import Set
from enum import StrEnum, auto
from typing import Final, NamedTuple


class Feature(StrEnum):
    """A part of the public API, or a kind of change to the cluster. Plain payments and reads are always on."""

    RESERVATIONS = auto()
    ADJUSTMENTS = auto()
    REVERSALS = auto()
    CHAINS = auto()
    BATCHES = auto()
    BULK = auto()
    """Batches of independent plain posts, which routers send as runs."""
    BALANCING = auto()
    BALANCING_IN_CHAINS = auto()
    """Balancing legs anywhere in a chain, which several groups may reject."""
    SOURCES = auto()
    """Payments and reservations from several sources."""
    FORCE = auto()
    REUSED_IDS = auto()
    UPDATES = auto()
    EXPIRY = auto()
    TEXTS = auto()
    """References, descriptions, metadata and codes."""
    VALUE_DATES = auto()
    VELOCITY_LIMITS = auto()
    LEDGERS = auto()
    FIELD_LIMITS = auto()
    LARGE_REQUESTS = auto()
    HUGE_AMOUNTS = auto()
    MISTAKES = auto()
    """Requests with wrong accounts, kinds or original transfers."""
    UNIQUE_IDS = auto()
    SPLITS = auto()
    MERGES = auto()
    GROWTH = auto()
    CLOSED_DAYS = auto()
    OUTAGES = auto()
    SLOW_GROUPS = auto()
    LEADER_CHANGES = auto()
    COLD_HISTORY = auto()
    RESTORES = auto()
    PROMOTIONS = auto()
    CHANGES_BETWEEN_PAGES = auto()
    NAMES = auto()
    """The display names of accounts, and searches and totals by name."""
    SUBSCRIPTIONS = auto()
    NEAR_IDS = auto()
    CONTROLS = auto()
    """Blocks, maximum balances, added balance limits and redaction. Only `add_controls` turns them on."""
    ANNOTATIONS = auto()
    """Annotations and redactions of transfers. `draw_features` never turns them on."""
    DESTINATIONS = auto()
    """Payments to several destinations, and their backward refunds. Only `add_lending` turns them on."""
    CONDITIONS = auto()
    """Conditions on the balances of accounts. Only `add_lending` turns them on."""
    SCHEMES = auto()
    """Forced commits, expected totals, preventions, recalls and capped remainders, from `FIRST_SCHEME_SEED` on."""


_CHANCES: Final = {Feature.SPLITS: 0.65, Feature.TEXTS: 0.6, Feature.LARGE_REQUESTS: 0.04, Feature.UNIQUE_IDS: 0.15}
"""The probabilities of the features that are especially productive or expensive."""
_PREREQUISITES: Final = {
    Feature.ADJUSTMENTS: Feature.RESERVATIONS,
    Feature.BALANCING_IN_CHAINS: Feature.CHAINS,
    Feature.EXPIRY: Feature.RESERVATIONS,
    Feature.MERGES: Feature.SPLITS,
    Feature.CLOSED_DAYS: Feature.VALUE_DATES,
}
FIRST_CONTROL_SEED: Final = 10_000
"""The first seed with account controls. Lower seeds have none, because tests rely on their histories."""
FIRST_LENDING_SEED: Final = 60_000
"""The first seed with the features of `_LENDING`, for the same reason."""
FIRST_LOCK_SEED: Final = 80_000
"""The first seed that also locks and unlocks periods."""
FIRST_SCHEME_SEED: Final = 100_000
"""The first seed that also has the options of payment schemes."""
_LENDING: Final = (Feature.DESTINATIONS, Feature.CONDITIONS)
FOCUS_CHANCE: Final = 0.85
"""The probability that the generator uses the focus feature wherever it has the choice."""


class FeatureSet(NamedTuple):
    """The features of one seed, and the feature that it uses most."""

    enabled: frozenset[Feature]
    focus: Feature


def draw_features(rng: random.Random, supported: Set[Feature], chance: float = 0.35) -> FeatureSet:
    """Draw a focus and further features from those that a checker supports. `chance` applies to each feature."""
    candidates = sorted(supported - {Feature.CONTROLS, Feature.ANNOTATIONS, Feature.SCHEMES, *_LENDING})
    focus = rng.choice(candidates)
    enabled = {focus, *(feature for feature in candidates if rng.random() < _CHANCES.get(feature, chance))}
    enabled |= {_PREREQUISITES[feature] for feature in enabled & _PREREQUISITES.keys()}
    return FeatureSet(frozenset(enabled), focus)


def add_controls(features: FeatureSet, seed: int) -> FeatureSet:
    """Turn on account controls from `FIRST_CONTROL_SEED` on, and make them the focus of every other such seed."""
    if seed < FIRST_CONTROL_SEED:
        return features
    # The reads of `CHANGES_BETWEEN_PAGES` split any account, which fails for an account with controls.
    enabled = features.enabled - {Feature.CHANGES_BETWEEN_PAGES} | {Feature.CONTROLS}
    return FeatureSet(enabled, Feature.CONTROLS if seed % 2 else features.focus)


def add_lending(features: FeatureSet, seed: int, turn: int | None = None) -> FeatureSet:
    """Turn on the features of `_LENDING` from `FIRST_LENDING_SEED` on, and make one the focus of every third `turn`.

    By default, each seed is a turn. From `FIRST_SCHEME_SEED` on, the next turn has the focus `Feature.SCHEMES`.
    """
    if seed < FIRST_LENDING_SEED:
        return features
    turn = seed if turn is None else turn
    focus = features.focus if turn % 3 else _LENDING[turn // 3 % len(_LENDING)]
    if seed < FIRST_SCHEME_SEED:
        return FeatureSet(features.enabled | {*_LENDING}, focus)
    enabled = features.enabled | {*_LENDING, Feature.SCHEMES, Feature.RESERVATIONS, Feature.REVERSALS}
    return FeatureSet(enabled, Feature.SCHEMES if turn % 3 == 1 else focus)
