"""The documented limits of requests. They are repeated here so that a changed limit in the engine fails a check."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from chaos.generator.operations import Leg, Opening, parse_metadata

REQUEST_ITEMS_MAX: Final = 8190
"""The limit on the transfers of a batch, the ids of a read and the items of a page."""
UPGRADING_CHAIN_LEGS_MAX: Final = 7596
"""The limit on a cross-group chain while a replica runs an earlier release."""
RECEIPTS_MAX: Final = 1000
NEAR_IDS_MAX: Final = 1000
FILTER_CODES_MAX: Final = 1024
SUBSCRIPTION_NAME_MAX: Final = 64
LIVE_BATCH_TRANSFERS_MAX: Final = 256
ORDERED_BATCH_TRANSFERS_MAX: Final = 8
AMOUNT_LIMITS: Final = ((1 << 64) - 1, 1 << 126, (1 << 127) - 1)
"""Amounts near the end of a machine word, half of an account's range, and all of that range."""


class FieldLimit[Item: (Leg, Opening)](NamedTuple):
    """The limit on one field of a transfer or an account."""

    size_max: int
    resize: Callable[[Item, int], Item]
    measure: Callable[[Item], int]


def _build_text_limits[Item: (Leg, Opening)](_: type[Item]) -> dict[str, FieldLimit[Item]]:
    return {
        "description": FieldLimit(
            256,
            lambda item, size: replace(item, description="é" + "d" * (size - 2)),
            lambda item: len(item.description.encode()),
        ),
        "metadata pairs": FieldLimit(
            20,
            lambda item, size: replace(item, meta=",".join(f"k{index}:v" for index in range(size))),
            lambda item: len(parse_metadata(item.meta)),
        ),
        "metadata key": FieldLimit(
            40,
            lambda item, size: replace(item, meta="k" * size + ":v"),
            lambda item: max(map(len, parse_metadata(item.meta)), default=0),
        ),
        "metadata value": FieldLimit(
            500,
            lambda item, size: replace(item, meta="k:" + "v" * size),
            lambda item: max(map(len, parse_metadata(item.meta).values()), default=0),
        ),
        "metadata bytes": FieldLimit(
            1024,
            lambda item, size: replace(item, meta=f"a:{'v' * 399},b:{'v' * 399},c:{'v' * (size - 801)}"),
            lambda item: sum(len(key + value) for key, value in parse_metadata(item.meta).items()),
        ),
    }


FIELD_LIMITS: Final[dict[str, FieldLimit[Leg]]] = {
    "code": FieldLimit(65535, lambda leg, size: replace(leg, code=size), lambda leg: leg.code),
    "reference": FieldLimit(
        64, lambda leg, size: replace(leg, ref="", ref_text="r" * size), lambda leg: len(leg.ref_text)
    ),
    **_build_text_limits(Leg),
}
ACCOUNT_FIELD_LIMITS: Final[dict[str, FieldLimit[Opening]]] = {
    "name": FieldLimit(
        256, lambda opening, size: replace(opening, label="n" * size), lambda opening: len(opening.label)
    ),
    **_build_text_limits(Opening),
}


def draw_size(rng: random.Random, *limits: int) -> int:
    """Return a size at one of the limits, or just beyond it."""
    return rng.choice(limits) + rng.randrange(2)


def exceeds_field_limit(item: Leg | Opening) -> bool:
    """Return whether a transfer or a new account must be rejected for the size of a field."""
    if isinstance(item, Opening):
        return any(limit.measure(item) > limit.size_max for limit in ACCOUNT_FIELD_LIMITS.values())
    return any(limit.measure(item) > limit.size_max for limit in FIELD_LIMITS.values())
