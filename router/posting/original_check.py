"""Confirms in bulk that dependent transfers name the accounts of their originals, for callers limited to owners."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

from engine.commit_driver.items import STEP_LOAD, AwaitedItem, Buffers, Origin, OriginalsItem
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.sender import PART_SIZE_MAX
from engine.commit_driver.steps import StepRequestOptions
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, Words
from engine.rpc.faults import Fault
from router.directory import Placement
from router.posting.network import SMALL_CALL_ROWS_MAX

_ENTRY: Final = np.dtype([("status", "<u2"), ("groups", "<u2", 3), ("accounts", "<u8", 4)])
"""The layout of `OriginalsItem.entry`."""


class _OriginalArrayItem(AwaitedItem[npt.NDArray[np.void] | None]):
    """Does the work of `OriginalsItem` without a Python object per id."""

    part_kind, has_own_request = OriginalsItem.part_kind, False

    def __init__(self, origin: Origin, ids: Words) -> None:
        super().__init__(origin, 0, STEP_LOAD + len(ids))
        self.ids, self.size = ids, len(ids)

    @classmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        return [], {"payload": b"".join([item.ids.tobytes() for item in items])}

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[npt.NDArray[np.void]]:
        entries, ends = np.frombuffer(answers, _ENTRY), np.cumsum([item.size for item in items])
        if len(entries) != ends[-1]:
            raise ValueError(f"a group's response has {len(entries)} results, but the request had {ends[-1]} items")
        return np.split(entries, ends[:-1])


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
                lanes[group].put(lookup := _OriginalArrayItem(origin, transfers[part, FOLLOWED : FOLLOWED + 2]))
                lookups.append((part, lookup))
        for (part, _), entries in zip(lookups, await asyncio.gather(*(item.ended for _, item in lookups)), strict=True):
            if entries is not None and not isinstance(entries, Fault):
                has_same_accounts = (entries["accounts"] == transfers[part, DEBIT:AMOUNT]).all(axis=1)
                is_confirmed[part] = has_same_accounts & (entries["status"] == OriginalsItem.FOUND)
        if is_confirmed.all():
            break
    return is_confirmed
