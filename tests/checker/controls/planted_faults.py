"""Past faults of controls, each of which can be planted again to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final

import numpy as np

PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "controls-overtake-prepared-legs": {"engine.rpc.upgrade_gate.log_gate.UpgradeGate.allows": lambda *_: False},
    "update-shows-a-pending-freeze": {
        "engine.service.api.posting.mask_stopped": lambda _, rows: np.zeros_like(rows, bool)
    },
}
"""The replacements that revert each fix, by the dotted name of their target."""
