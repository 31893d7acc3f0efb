"""Works out the amount that each transfer of a batch moved, for the batch's response.

Most requests determine the amount: a transfer that took effect moved its `amount`, and a refused transfer moved
nothing. The amount is *open* for a balancing transfer, a release, and a commit or reversal of everything that is left.
Only the journal knows an open amount, so a server looks it up after the outcome. The journal never changes, so a retry
gets the same amount. A batch without open amounts needs no lookup.
"""

from collections.abc import Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import AMOUNT_ALL, KIND_BYTE, LAST_WORD, RECORD_BYTES, Flag, Kind, Words, extract_kinds
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.core.routing.batch_routing import mark_open_amounts
from engine.core.scheme_options import NamedFlag, extract_named_flags
from postingengine.v1.transfer_pb2 import StoredTransfer

ItemIndexes = npt.NDArray[np.intp]

UNKNOWN_AMOUNT: Final = AMOUNT_ALL
"""Stands for an amount that could not be looked up. No transfer can move this much."""
AMOUNT_WORDS: Final = slice(6, 8)
_ALL_ONES: Final = np.uint64(0xFFFF_FFFF_FFFF_FFFF)
_POST: Final = int(Kind.POST)
_FLAGS_OFFSET: Final = 123
_AMOUNT_TOP_OFFSET: Final = 63
_STATED_FLAGS: Final = int(Flag.LINKED | Flag.FORCE | Flag.KEEP_REST | Flag.LATE | Flag.LIMIT_EXEMPT)
"""The flags that have no influence on the amount."""
_STATED_KINDS: Final = (int(Kind.POST), int(Kind.RESERVE), int(Kind.COMMIT), int(Kind.REVERSE), int(Kind.ADJUST))
"""The kinds that move their stated amount, unless a flag or `AMOUNT_ALL` says otherwise."""
_IS_OPEN_KIND: Final = ~np.isin(np.arange(256), _STATED_KINDS)
_OPEN_FLAGS: Final = 0xFF & ~_STATED_FLAGS
_STATED_KIND_BYTES: Final = bytes(_STATED_KINDS)
_STATED_FLAG_BYTES: Final = bytes(flags for flags in range(256) if not flags & _OPEN_FLAGS)


def has_open_amount(packed: bytes) -> bool:
    """Return whether one of the packed transfers may move another amount than the amount that it states."""
    kinds = packed[KIND_BYTE::RECORD_BYTES]
    if kinds.strip(_STATED_KIND_BYTES) or packed[_FLAGS_OFFSET::RECORD_BYTES].strip(_STATED_FLAG_BYTES):
        return True
    amount_tops = packed[_AMOUNT_TOP_OFFSET::RECORD_BYTES]
    # A post of `AMOUNT_ALL` never takes effect.
    return 0xFF in amount_tops and any(
        top == 0xFF and kind != _POST for kind, top in zip(kinds, amount_tops, strict=True)
    )


def mask_open_amounts(rows: Words) -> npt.NDArray[np.bool_] | None:
    """Apply `has_open_amount` to each of `rows`, shape (n, 16). Return None if no amount is open."""
    is_open = np.empty(len(rows), np.bool_)
    return is_open if mark_open_amounts(rows, _IS_OPEN_KIND, _OPEN_FLAGS, is_open) else None


def start_moved_amounts(
    rows: Words, results: npt.NDArray[np.void], is_open: npt.NDArray[np.bool_] | None
) -> tuple[Words, ItemIndexes]:
    """Return the amounts moved, shape (n, 2), and the items whose amounts are `UNKNOWN_AMOUNT` until a lookup."""
    outcomes = results["outcome"]
    took_effect = (outcomes != 0) & (outcomes <= EFFECTIVE_OUTCOME_MAX)
    moved = rows[:, AMOUNT_WORDS] * took_effect[:, np.newaxis]
    if np.count_nonzero(moved[:, 1]):  # The upper word of an adjustment's amount may be the total that it expects.
        has_expectation = extract_named_flags(rows) & np.uint64(NamedFlag.EXPECTS_TOTAL) != 0
        moved[has_expectation & (extract_kinds(rows[:, LAST_WORD]) == Kind.ADJUST), 1] = 0
    if is_open is None:
        return moved, np.empty(0, np.intp)
    items = np.flatnonzero(is_open & took_effect)
    moved[items] = _ALL_ONES
    return moved, items


def copy_stored_amounts(
    moved: Words, results: npt.NDArray[np.void], items: ItemIndexes, transfers: Iterable[StoredTransfer | None]
) -> ItemIndexes:
    """Copy into `moved` the amounts of `transfers`, which were looked up for `items`. Return the items still unknown.

    A stored transfer counts only if it has the result's outcome, because a replica may not have applied it yet.
    """
    unknown_items = list[int]()
    for item, outcome, stored in zip(items.tolist(), results["outcome"][items].tolist(), transfers, strict=True):
        if stored is not None and stored.outcome == outcome and stored.HasField("moved"):
            moved[item] = stored.moved.low, stored.moved.high
        else:
            unknown_items.append(item)
    return np.array(unknown_items, np.intp)
