"""Chooses the background moves that keep each bucket of a split account in proportion to its group's demand.

A bucket's *target* is its share of the total demand, applied to the total funds. Three rules keep moves rare and stop
them from undoing each other. A bucket takes part in at most one move per minute. Only a bucket below half of its target
receives money, and only from buckets above their targets. A move never takes either bucket past its target. Under a
steady load, money therefore flows in one direction only. The router funds urgent shortfalls separately. The functions
are pure.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from engine.core.bounds import TRANSACTION_GROUPS_MAX

MOVE_INTERVAL_NS_MIN: Final = 60 * 10**9
"""The minimum time between two moves that involve the same bucket."""
UNDERFUNDED_DIVISOR: Final = 2
"""Rebalancing gives a bucket money only if it has less than its target amount divided by this number."""
SMALLEST_MOVE_DIVISOR: Final = 8
"""Sets the smallest rebalancing move: the receiving bucket's target amount divided by this number.

A bucket's target is its part of the account's funds, in proportion to its demand. A smaller move is not worth the
minute for which both buckets are then excluded from further moves.
"""
RECEIVERS_MAX: Final = TRANSACTION_GROUPS_MAX - 1
"""The maximum number of buckets that receive money from one source, so that the move fits in one chain."""
OLD_DEMAND_QUARTERS: Final = 3
"""The weight of a bucket's previous demand, in quarters, in the moving average that each rebalancing round updates."""
RUNWAY_BITS: Final = 64


class BucketDemand(NamedTuple):
    """The funds and demand of one bucket, as input to the rebalancer."""

    group: int
    funds: int
    """The amount that the bucket can spend within its limit, in minor units and at least 0."""
    demand: int
    """The moving average of the amount that callers spend from the bucket per rebalancing round.

    It is measured on the side with the balance limit, in minor units, and is at least 0.
    """
    moved_at_ns: int | None = None
    """The time of the last move that involved this bucket, or None if there was none."""


class Allocation(NamedTuple):
    """The amount that one bucket receives in a rebalancing move."""

    group: int
    amount: int
    """The amount in minor units, greater than 0."""


class RebalanceMove(NamedTuple):
    """The amounts that one bucket sends to other buckets in a rebalancing round."""

    source: int
    """The group whose bucket sends the money."""
    allocations: tuple[Allocation, ...]


class _Donor(NamedTuple):
    """A bucket that has surplus money, with the amounts that it is planned to send to other buckets.

    The surplus is the money above the bucket's target, which is proportional to its demand.
    """

    group: int
    surplus: int
    allocations: tuple[Allocation, ...] = ()


def smooth_demand(before: int, latest_demand: int) -> int:
    """Return the new smoothed demand: three quarters of the previous value plus one quarter of the latest round's."""
    return (OLD_DEMAND_QUARTERS * before + (4 - OLD_DEMAND_QUARTERS) * latest_demand) // 4


def plan_rebalance_moves(buckets: Sequence[BucketDemand], now_ns: int) -> tuple[RebalanceMove, ...]:
    """Return the moves that bring a split account's buckets in line with demand, ordered by source group.

    `buckets` lists each group of one account once, and its order does not affect the result. The result is empty if
    there is no demand or no money.
    """
    funds, demand = sum(bucket.funds for bucket in buckets), sum(bucket.demand for bucket in buckets)
    if not funds or not demand:
        return ()
    targets = {bucket.group: funds * bucket.demand // demand for bucket in buckets}
    eligible_buckets = [
        bucket
        for bucket in buckets
        if bucket.moved_at_ns is None or now_ns - bucket.moved_at_ns >= MOVE_INTERVAL_NS_MIN
    ]
    donors = [
        _Donor(bucket.group, bucket.funds - targets[bucket.group])
        for bucket in eligible_buckets
        if bucket.funds > targets[bucket.group]
    ]
    underfunded_buckets = [
        bucket for bucket in eligible_buckets if bucket.funds * UNDERFUNDED_DIVISOR < targets[bucket.group]
    ]
    for receiver in sorted(underfunded_buckets, key=_runway):
        donors = _allocate_to_receiver(donors, receiver, targets[receiver.group])
    return tuple(RebalanceMove(donor.group, donor.allocations) for donor in sorted(donors) if donor.allocations)


def _runway(bucket: BucketDemand) -> tuple[int, int]:
    """Return a sort key for how long a bucket's funds will last.

    An underfunded bucket has a positive target, so its demand is never zero.
    """
    return (bucket.funds << RUNWAY_BITS) // bucket.demand, bucket.group


def _allocate_to_receiver(donors: list[_Donor], receiver: BucketDemand, target: int) -> list[_Donor]:
    """Plan a move that fills the `receiver` bucket up to `target`, as far as one other bucket can pay.

    The money comes from the bucket in `donors` with the largest surplus. Returns the updated list of buckets with a
    surplus.
    """
    available_donors = [candidate for candidate in donors if len(candidate.allocations) < RECEIVERS_MAX]
    if not available_donors:
        return donors
    donor = max(available_donors, key=lambda candidate: (candidate.surplus, -candidate.group))
    amount = min(target - receiver.funds, donor.surplus)
    if amount * SMALLEST_MOVE_DIVISOR < target:
        return donors
    updated_donor = _Donor(
        donor.group, donor.surplus - amount, (*donor.allocations, Allocation(receiver.group, amount))
    )
    return [updated_donor if candidate is donor else candidate for candidate in donors]
