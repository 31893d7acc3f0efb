"""A plain version of the routers' compiled search for home groups."""

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.core.placement import compute_account_slots
from engine.core.settings import LEGACY_HASH_VERSION


def locate_accounts(
    rows: Words, group_of_slot: npt.NDArray[np.uint16], seed: int, placement_hash: int = LEGACY_HASH_VERSION
) -> npt.NDArray[np.uint16]:
    """Return the debit group and credit group of each transfer under the current placement, shape (n, 2).

    `rows` has shape (n, 16) and `group_of_slot` has shape (4096,). `seed` and `placement_hash` come from the cluster's
    settings.
    """
    debit, credit = (compute_account_slots(rows, word, seed, placement_hash) for word in (2, 4))
    return np.stack((group_of_slot[debit], group_of_slot[credit]), axis=1)
