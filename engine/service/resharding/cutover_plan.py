"""Chooses the slots that a cutover moves to a new group, and the split accounts that stay behind."""

from fractions import Fraction

import msgspec
import numpy as np

from engine.config import count_share
from engine.core.apply.cutover import list_split_accounts
from engine.core.formats.words import Mask
from engine.core.ledger_state import LedgerState
from engine.core.settings import SlotCutover, list_slot_owners


def plan_cutover(ledger_state: LedgerState, group: int, share: Fraction) -> SlotCutover:
    """Return a cutover that gives `group` a share of the source's slots, and pins the split accounts of those slots.

    `ledger_state` is the new group's copy of the source group's state. Call this on the apply thread.
    """
    if ledger_state.settings is None:
        raise AssertionError("a cutover needs settings")
    source_slots = np.array(list_slot_owners(ledger_state.settings)) == ledger_state.group
    cutover = SlotCutover(ledger_state.group, group, _mask_to_ranges(select_share(source_slots, share)))
    if split_accounts := list_split_accounts(ledger_state, cutover):
        cutover = msgspec.structs.replace(cutover, pinned_accounts=b"".join(split_accounts))
    return cutover


def select_share(source_slots: Mask, share: Fraction) -> Mask:
    """Return a mask of the highest slots that make up `share` of a group's slots."""
    selected = np.zeros_like(source_slots)
    selected[np.flatnonzero(source_slots)[::-1][: count_share(int(source_slots.sum()), share)]] = True
    return selected


def _mask_to_ranges(slots: Mask) -> tuple[tuple[int, int], ...]:
    """Convert a boolean mask of slots to inclusive (first, last) ranges."""
    edges: list[int] = np.flatnonzero(np.diff(slots, prepend=False, append=False)).tolist()
    return tuple((first_slot, end - 1) for first_slot, end in zip(edges[::2], edges[1::2], strict=True))
