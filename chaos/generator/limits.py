"""The documented limits of requests. They are repeated here so that a changed limit in the engine fails a check."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from chaos.generator.operations import Leg, parse_metadata

REQUEST_ITEMS_MAX: Final = 8190
"""The limit on the transfers of a batch, the ids of a read and the items of a page."""
UPGRADING_CHAIN_LEGS_MAX: Final = 7596
"""The limit on a cross-group chain while a replica runs an earlier release."""
RECEIPTS_MAX: Final = 1000
LIVE_BATCH_TRANSFERS_MAX: Final = 256
ORDERED_BATCH_TRANSFERS_MAX: Final = 8
AMOUNT_LIMITS: Final = ((1 << 64) - 1, 1 << 126, (1 << 127) - 1)
"""Amounts near the end of a machine word, half of an account's range, and all of that range."""


class FieldLimit(NamedTuple):
    """The limit on one field of a transfer."""

    size_max: int
    resize: Callable[[Leg, int], Leg]
    measure: Callable[[Leg], int]


FIELD_LIMITS: Final = {
    "code": FieldLimit(65535, lambda leg, size: replace(leg, code=size), lambda leg: leg.code),
    "reference": FieldLimit(
        64, lambda leg, size: replace(leg, ref="", ref_text="r" * size), lambda leg: len(leg.ref_text)
    ),
    "description": FieldLimit(
        256,
        lambda leg, size: replace(leg, description="é" + "d" * (size - 2)),
        lambda leg: len(leg.description.encode()),
    ),
    "metadata pairs": FieldLimit(
        20,
        lambda leg, size: replace(leg, meta=",".join(f"k{index}:v" for index in range(size))),
        lambda leg: len(parse_metadata(leg.meta)),
    ),
    "metadata key": FieldLimit(
        40,
        lambda leg, size: replace(leg, meta="k" * size + ":v"),
        lambda leg: max(map(len, parse_metadata(leg.meta)), default=0),
    ),
    "metadata value": FieldLimit(
        500,
        lambda leg, size: replace(leg, meta="k:" + "v" * size),
        lambda leg: max(map(len, parse_metadata(leg.meta).values()), default=0),
    ),
    "metadata bytes": FieldLimit(
        1024,
        lambda leg, size: replace(leg, meta=f"a:{'v' * 399},b:{'v' * 399},c:{'v' * (size - 801)}"),
        lambda leg: sum(len(key + value) for key, value in parse_metadata(leg.meta).items()),
    ),
}


def draw_size(rng: random.Random, *limits: int) -> int:
    """Return a size at one of the limits, or just beyond it."""
    return rng.choice(limits) + rng.randrange(2)


def exceeds_field_limit(leg: Leg) -> bool:
    """Return whether a transfer must be rejected for the size of a field."""
    return any(limit.measure(leg) > limit.size_max for limit in FIELD_LIMITS.values())
