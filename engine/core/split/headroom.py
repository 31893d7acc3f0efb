"""Computes the *headroom* of accounts, which is how much each account can be debited and credited.

The amount is infinite on a side without a limit. It is `AMOUNT_ALL` on a side with only a velocity limit, because
transfers still compete for that side. Every finite amount is an exact integer.
"""

import math

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import has_controls
from engine.core.accounts.velocity_limits import VELOCITY_FLAGS
from engine.core.formats.records import AMOUNT_ALL
from engine.core.split.buckets import FIRST_AMOUNT_WORD, parse_bucket_balances
from engine.core.split.pools import AccountSide, BucketReading, limited_side, total_spendable


def compute_headroom(flags: int, buckets: BucketReading) -> tuple[float, float]:
    """Return the debit and credit headroom of an account with these flags and buckets."""
    funds, room = (AMOUNT_ALL if flags & flag else math.inf for flag in VELOCITY_FLAGS)
    if has_controls(flags):  # `BUCKET_STATE` explains where the maximum balance is.
        room = total_spendable(buckets, AccountSide.CREDIT) + buckets[0].given_back
    if (side := limited_side(flags)) is None:
        return funds, room
    amount = total_spendable(buckets, side)
    return (amount, room) if side is AccountSide.DEBIT else (funds, amount)


def compute_local_headroom(states: npt.NDArray[np.void]) -> list[tuple[float, float]]:
    """Return the headroom of each `BUCKET_STATE` entry, ignoring any buckets in other groups.

    Accounts with equal flags are computed together, by passing a column of Python integers in place of each amount.
    """
    words = states.view(np.uint64).reshape(len(states), states.itemsize // 8)[:, FIRST_AMOUNT_WORD:]
    funds, room = np.empty((2, len(states)), object)
    for flags in np.unique(states["flags"]).tolist():
        indexes = np.flatnonzero(states["flags"] == flags)
        columns = parse_bucket_balances(0, flags, list(words[indexes].T.astype(object)))
        funds[indexes], room[indexes] = compute_headroom(flags, [columns])
    return list(zip(funds.tolist(), room.tolist(), strict=True))
