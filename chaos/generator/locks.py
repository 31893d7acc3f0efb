"""Adds changes of the period lock to a history. They have their own random generator."""

import random
from collections.abc import Iterable, Iterator
from typing import Final

from chaos.generator.operations import Away, Back, Batch, Lock

LOCK_CHANCE: Final = 0.15
"""The probability of a change after a request. The first request is always followed by one."""


def add_locks[Step](history: Iterable[Step], rng: random.Random, start: Step | None = None) -> Iterator[Step | Lock]:
    """Yield a history with changes of the lock, except before the operation `start` and during an outage."""
    is_blocked, chance = start is not None, 1.0
    for operation in history:
        yield operation
        if isinstance(operation, Away | Back) or operation == start:
            is_blocked = isinstance(operation, Away)
        elif isinstance(operation, Batch) and not is_blocked and rng.random() < chance:
            chance = LOCK_CHANCE
            yield draw_lock(rng)


def draw_lock(rng: random.Random) -> Lock:
    """Return a change after which usually all, but sometimes only some or none of the past value dates are locked."""
    return Lock(rng.choice((1, 1, 1, 2, 5, 12, 0)))
