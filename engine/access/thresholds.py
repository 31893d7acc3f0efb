"""Finds the transfers that need approval, because their request exceeds a threshold of its caller.

The check uses only stated amounts, because it must stay true until the request is logged. A stated amount is the most
that a transfer can move: a balancing transfer counts in full, an adjustment with its new total, and a commit or a
reversal of "everything" exceeds every threshold. The amounts of one request add up per ledger. A shared batch consists
of independent requests, so each of its chains counts by itself.
"""

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.access.authorization import UNLIMITED_AMOUNT
from engine.core.conditions import mask_conditions
from engine.core.formats.records import AMOUNT, FLAGS_SHIFT, ID, LAST_WORD, LEDGER, Flag, Kind, Words, extract_kinds
from engine.core.formats.words import LOW_32_MASK, Mask

Amounts: TypeAlias = npt.NDArray[np.uint64]
AllowedAmounts: TypeAlias = dict[int, dict[bytes, int]]
"""The amounts that the earlier checks of one call have allowed, by ledger and transfer id."""

_HALF_WORD: Final = np.uint64(32)
_LINKED: Final = np.uint64(Flag.LINKED) << FLAGS_SHIFT


def mask_excess(transfers: Words, thresholds: Amounts, *, is_shared: bool, allowed: AllowedAmounts | None) -> Mask:
    """Return which of n valid transfers need approval, given the threshold of each, which is 0 if it has none.

    A call that checks its transfers in several parts passes `allowed`, to which each allowed part is added.
    """
    amounts, ledgers = _find_amounts(transfers), transfers[:, LEDGER] & LOW_32_MASK
    is_limited, is_excess = thresholds != UNLIMITED_AMOUNT, np.zeros(len(transfers), np.bool_)
    requests = np.zeros(len(transfers), np.int64)
    if is_shared:
        requests[1:] = np.cumsum(transfers[:-1, LAST_WORD] & _LINKED == 0)
    updated: AllowedAmounts = {}
    for ledger in np.unique(ledgers[is_limited]).tolist():
        (items,) = (is_limited & (ledgers == ledger)).nonzero()
        if allowed is None:
            totals = _sum_by_request(amounts[items], requests[items])
        else:  # A payment that is planned again repeats its ids.
            ids = np.ascontiguousarray(transfers[items, ID : ID + 2]).view("V16").reshape(-1).tolist()
            updated[ledger] = allowed.get(ledger, {}) | dict(zip(ids, amounts[items].tolist(), strict=True))
            totals = np.full(len(items), min(sum(updated[ledger].values()), UNLIMITED_AMOUNT), np.uint64)
        is_excess[items] = (totals > thresholds[items]) | (thresholds[items] == 0)
    if allowed is not None and not is_excess.any():
        allowed.update(updated)
    return is_excess


def _find_amounts(transfers: Words) -> Amounts:
    """Return the most that each transfer can move or reserve, capped at `UNLIMITED_AMOUNT`."""
    last_words = transfers[:, LAST_WORD]
    # An adjustment with this flag has its expected total in the upper half of its amount.
    has_expected_total = (extract_kinds(last_words) == Kind.ADJUST) & (
        last_words & np.uint64(Flag.KEEP_REST) << FLAGS_SHIFT != 0
    )
    amounts: Amounts = transfers[:, AMOUNT].copy()
    amounts[(transfers[:, AMOUNT + 1] != 0) & ~has_expected_total] = UNLIMITED_AMOUNT
    amounts[mask_conditions(last_words)] = 0
    return amounts


def _sum_by_request(amounts: Amounts, requests: npt.NDArray[np.int64]) -> Amounts:
    """Return, for each amount, the capped sum of all amounts of its request. Sums of half words cannot wrap."""
    low, high = np.zeros((2, requests[-1] + 1), np.uint64)
    np.add.at(low, requests, amounts & LOW_32_MASK)
    np.add.at(high, requests, amounts >> _HALF_WORD)
    high += low >> _HALF_WORD
    totals: Amounts = high << _HALF_WORD | low & LOW_32_MASK
    totals[high >> _HALF_WORD != 0] = UNLIMITED_AMOUNT
    return totals[requests]
