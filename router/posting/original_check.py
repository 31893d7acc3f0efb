"""Confirms in bulk that dependent transfers name the accounts of their originals, for callers limited to owners."""

import asyncio
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.commit_driver.items import Origin, OriginalArrayItem, OriginalsItem
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.sender import PART_SIZE_MAX
from engine.commit_driver.steps import StepRequestOptions
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, Words
from router.directory import Placement
from router.posting.network import SMALL_CALL_ROWS_MAX

_ENTRY: Final = np.dtype([("status", "<u2"), ("groups", "<u2", 3), ("accounts", "<u8", 4)])
"""The layout of `OriginalsItem.entry`."""


async def confirm_originals(
    lanes: Lanes, placement: Placement, transfers: Words, deadline_s: float
) -> npt.NDArray[np.bool_]:
    """Return which transfers, shape (n, 16), have an original with the same accounts in the home of either account.

    False only means that the original needs a search of all groups.
    """
    origin = Origin(StepRequestOptions((), placement.epoch), deadline_s)
    origin.is_bulk = len(transfers) > SMALL_CALL_ROWS_MAX
    is_confirmed = np.zeros(len(transfers), np.bool_)
    for word in (CREDIT, DEBIT):
        (remaining,) = (~is_confirmed).nonzero()
        homes, lookups = placement.groups_of_words(np.ascontiguousarray(transfers[remaining, word : word + 2])), []
        for group in np.unique(homes).tolist():
            items = remaining[homes == group]
            for part in np.split(items, range(PART_SIZE_MAX, len(items), PART_SIZE_MAX)):
                lanes[group].put(lookup := OriginalArrayItem(origin, transfers[part, FOLLOWED : FOLLOWED + 2]))
                lookups.append((part, lookup))
        for (part, _), words in zip(lookups, await asyncio.gather(*(item.ended for _, item in lookups)), strict=True):
            if isinstance(words, np.ndarray):
                entries = words.view(_ENTRY)[:, 0]
                has_same_accounts = (entries["accounts"] == transfers[part, DEBIT:AMOUNT]).all(axis=1)
                is_confirmed[part] = has_same_accounts & (entries["status"] == OriginalsItem.FOUND)
        if is_confirmed.all():
            break
    return is_confirmed
