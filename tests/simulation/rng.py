"""Draws the per-seed action weights that all simulations use."""

import random
from collections.abc import Mapping

FOCUS_WEIGHT = 60.0
"""Added to the weight of the one action on which a run may focus."""


def obsessions(rng: random.Random, actions: Mapping[str, int], focus: str | None = None) -> tuple[float, ...]:
    """Scale each action's weight by a random factor, so that every seed emphasizes different actions."""
    return tuple(
        weight * rng.choice((0.0, 0.3, 1.0, 1.0, 4.0)) + (FOCUS_WEIGHT if action == focus else 0.0)
        for action, weight in actions.items()
    )
