"""Past faults of controls, each of which can be planted again to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final

import numpy as np

from engine.core.formats.log_record import ROUTE_RULES
from router.cross_group import coordinator_choice


async def _choose_by_current_limits(transaction, read_flags, *, is_fixed, **_):
    """Take the first coordinator that suits the limits which the accounts have now."""
    for group in [transaction.coordinator] if is_fixed else coordinator_choice._rank_coordinators(transaction):
        candidate = coordinator_choice._assign_coordinator(transaction, group)
        if chosen := await coordinator_choice.choose_coordinator(candidate, read_flags, is_fixed=True):
            return chosen
    return None


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "new-maximum-refuses-several-sources": {
        "router.cross_group.planning.choose_coordinator": _choose_by_current_limits
    },
    "controls-overtake-prepared-legs": {
        "engine.service.pipeline.leader.Pipeline._choose_version": lambda *_, **__: ROUTE_RULES - 1
    },
    "update-shows-a-pending-freeze": {
        "engine.service.api.posting.mask_stopped": lambda _, rows: np.zeros_like(rows, bool)
    },
}
"""The replacements that revert each fix, by the dotted name of their target."""
