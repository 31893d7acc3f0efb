"""Chooses the background moves that keep each bucket of a split account in proportion to its group's demand.

A bucket's *target* is its share of the total demand, applied to the total funds. Three rules keep moves rare and stop
them from undoing each other. A bucket takes part in at most one move per minute. Only a bucket below half of its target
receives money, and only from buckets above their targets. A move never takes either bucket past its target. Under a
steady load, money therefore flows in one direction only. The router funds urgent shortfalls separately. The functions
are pure.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from engine.core.bounds import CHAIN_GROUPS_MAX

MOVE_EVERY_NS: Final = 60 * 10**9
"""The minimum time between two moves that involve the same bucket."""
SHORT_ONE_IN: Final = 2
"""A bucket receives money only if it has less than 1/N of its target."""
AMOUNT_ONE_IN_MAX: Final = 8
"""A move must bring at least 1/N of the receiver's target, because a smaller move is not worth the minute's pause."""
SHARES_MAX: Final = CHAIN_GROUPS_MAX - 1
"""The maximum number of buckets that receive money from one source, so that the move fits in one chain."""
DEMAND_KEPT_OF_4: Final = 3
"""The weight of the previous value, in quarters, when the demand is smoothed after a round."""
RUNWAY_BITS: Final = 64


class Bucket(NamedTuple):
    """The funds and demand of one bucket, as input to the rebalancer."""

    group: int
    funds: int
    """The amount that the bucket can spend within its limit, in minor units and at least 0."""
    demand: int
    """The smoothed demand on the bucket's limited side, in minor units per round and at least 0."""
    moved_at_ns: int | None = None
    """The time of the last move that involved this bucket, or None if there was none."""


class Share(NamedTuple):
    """The amount that one bucket receives in a rebalancing move."""

    group: int
    amount: int
    """The amount in minor units, greater than 0."""


class Move(NamedTuple):
    """The amounts that one bucket sends to other buckets in a rebalancing round."""

    source: int
    """The group whose bucket sends the money."""
    shares: tuple[Share, ...]


class _Giver(NamedTuple):
    """A bucket that has more than its target, with the amounts that it is already planned to send."""

    group: int
    surplus: int
    shares: tuple[Share, ...] = ()


def smoothed(before: int, latest: int) -> int:
    """Return the new smoothed demand: three quarters of the previous value plus one quarter of the latest round's."""
    return (DEMAND_KEPT_OF_4 * before + (4 - DEMAND_KEPT_OF_4) * latest) // 4


def next_moves(buckets: Sequence[Bucket], now_ns: int) -> tuple[Move, ...]:
    """Return the moves to start now, ordered by source group. `buckets` lists each group of one account once.

    The result does not depend on the order of `buckets`. It is empty if there is no demand or no money.
    """
    funds, demand = sum(bucket.funds for bucket in buckets), sum(bucket.demand for bucket in buckets)
    if not funds or not demand:
        return ()
    targets = {bucket.group: funds * bucket.demand // demand for bucket in buckets}
    eligible = [
        bucket for bucket in buckets if bucket.moved_at_ns is None or now_ns - bucket.moved_at_ns >= MOVE_EVERY_NS
    ]
    donors = [
        _Giver(bucket.group, bucket.funds - targets[bucket.group])
        for bucket in eligible
        if bucket.funds > targets[bucket.group]
    ]
    underfunded = [bucket for bucket in eligible if bucket.funds * SHORT_ONE_IN < targets[bucket.group]]
    for receiver in sorted(underfunded, key=_runway):
        donors = _served(donors, receiver, targets[receiver.group])
    return tuple(Move(donor.group, donor.shares) for donor in sorted(donors) if donor.shares)


def _runway(bucket: Bucket) -> tuple[int, int]:
    """Return a sort key for how long a bucket's funds will last.

    An underfunded bucket has a positive target, so its demand is never zero.
    """
    return (bucket.funds << RUNWAY_BITS) // bucket.demand, bucket.group


def _served(givers: list[_Giver], taker: Bucket, part: int) -> list[_Giver]:
    """Let the donor with the largest surplus fill `receiver` up to its target, and return the updated donors."""
    available = [candidate for candidate in givers if len(candidate.shares) < SHARES_MAX]
    if not available:
        return givers
    donor = max(available, key=lambda candidate: (candidate.surplus, -candidate.group))
    amount = min(part - taker.funds, donor.surplus)
    if amount * AMOUNT_ONE_IN_MAX < part:
        return givers
    updated_donor = _Giver(donor.group, donor.surplus - amount, (*donor.shares, Share(taker.group, amount)))
    return [updated_donor if candidate is donor else candidate for candidate in givers]
