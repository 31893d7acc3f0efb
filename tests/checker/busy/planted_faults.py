"""Past faults that starved a request, each of which can be planted again to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final

from engine.core.formats.log_record import TENANT_RULES

_NEVER_OVERDUE: Final = {"engine.service.in_doubt.prepare_gate.OVERDUE_NS": 1 << 62}

PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "new-prepares-starve-a-request": _NEVER_OVERDUE,
    "condition-waits-for-any-amount": {
        **_NEVER_OVERDUE,
        "engine.service.pipeline.leader.Pipeline._choose_version": lambda *_: TENANT_RULES,
    },
}
"""The replacements that revert each fix, by the dotted name of their target."""
