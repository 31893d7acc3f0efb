"""Arithmetic over the buckets of a split account: what they can spend, and which moves fund a bucket.

The functions are pure and work on *readings*. A reading holds every group's report of its bucket. The groups respond at
different moments while money moves, so a reading is not a snapshot. However, each bucket's total inflow and total
outflow only grow. Two consecutive readings therefore give a bound on what the account could spend between them.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple

from engine.core.formats.records import AccountFlag

SURPLUS_DIVISOR: Final = 2
"""Determines how much extra money a move adds when it funds an underfunded bucket.

The extra amount is the source bucket's surplus divided by this number. It makes further moves rare.
"""
UNDECIDED_UNKNOWN: Final = (1 << 128) - 1
"""The value of `BucketBalances.undecided` if the amount has no known bound. The account then gets no mark."""


class AccountCounters(NamedTuple):
    """The posted and reserved totals of one account in one group, in minor units."""

    debits_posted: int = 0
    credits_posted: int = 0
    debits_reserved: int = 0
    credits_reserved: int = 0


class BucketBalances(NamedTuple):
    """One bucket of a split account, as its group reported it."""

    group: int
    flags: int
    """The `AccountFlag` bits of the split account, as this bucket has them."""
    head: AccountCounters
    """The bucket's totals from callers' transfers. Moves between buckets are not included."""
    share: AccountCounters = AccountCounters()
    """The bucket's totals from moves of money between the buckets of the split account."""
    overdraft: int = 0
    given_back: int = 0
    """The total amount that callers' reservations returned to this bucket when they ended.

    Debit and credit reservations are added together.
    """
    undecided: int = 0
    """The head's reserved debits and credits that other groups may still post or return. Only a recall reads it."""


BucketReading = Sequence[BucketBalances]
"""The balances of a split account's buckets from one round of reads, with each group at most once."""


class AccountSide(Enum):
    """The side of an account, debit or credit, that a transfer draws on."""

    DEBIT = "debit"
    CREDIT = "credit"


def limited_side(flags: int) -> AccountSide | None:
    """Return the side of an account that has a balance limit, or None if neither side has one."""
    if flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
        return AccountSide.DEBIT
    return AccountSide.CREDIT if flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS else None


def spendable_amount(bucket: BucketBalances, side: AccountSide) -> int:
    """Return the amount that one bucket of a split account can spend on the debit or credit side, in minor units.

    On a side with a balance limit, the amount is negative only after a transfer with the FORCE flag.
    """
    return head_available(bucket, side) + _inflow(bucket.share, side) - _outflow(bucket.share, side)


def is_in_debt(bucket: BucketBalances) -> bool:
    """Return whether a bucket is negative on the side with a balance limit."""
    side = limited_side(bucket.flags)
    return side is not None and spendable_amount(bucket, side) < 0


def head_available(bucket: BucketBalances, side: AccountSide) -> int:
    """Return one bucket's part of what the whole account can spend, which moves between buckets do not change."""
    return _inflow(bucket.head, side) - _outflow(bucket.head, side) + _overdraft(bucket, side)


def reserved_in_bucket(bucket: BucketBalances, side: AccountSide) -> int:
    """Return the amount that open reservations and unfinished moves reserve on one side of a bucket."""
    return sum(_reserved(counters, side) for counters in (bucket.head, bucket.share))


def total_spendable(buckets: BucketReading, side: AccountSide) -> int:
    """Return the amount that all buckets can spend together, excluding money in transit between them."""
    return sum(spendable_amount(bucket, side) for bucket in buckets)


def spendable_upper_bound(first: BucketReading, second_reading: BucketReading, side: AccountSide) -> int:
    """Return an upper bound on what a whole split account could spend at some time between two reads of its buckets.

    `second_reading` must have started after `first` ended. The inflow in `second_reading` is at least the inflow at any
    moment in between, and the outflow in `first` is at most the outflow at that moment. Only callers' transfers are
    counted, so moves between buckets do not affect the bound.
    """
    overdraft = max(sum(_overdraft(bucket, side) for bucket in buckets) for buckets in (first, second_reading))
    inflow = sum(cumulative_inflow(bucket, side) for bucket in second_reading)
    return inflow + overdraft - sum(cumulative_outflow(bucket, side) for bucket in first)


def cumulative_inflow(bucket: BucketBalances, side: AccountSide) -> int:
    """Return the total that callers have ever paid in or returned for one side of a bucket. It never decreases."""
    return _inflow(bucket.head, side) + bucket.given_back


def cumulative_outflow(bucket: BucketBalances, side: AccountSide) -> int:
    """Return the total that callers have ever spent or reserved on one side of a bucket. The total never decreases."""
    return _outflow(bucket.head, side) + bucket.given_back


def readings_agree(first: BucketReading, second_reading: BucketReading) -> bool:
    """Return whether two reads of a split account's buckets show the same totals from callers' transfers.

    If so, no caller's transfer changed any bucket in between, and the reads form a true snapshot.
    """
    return _caller_totals(first) == _caller_totals(second_reading)


class BucketMove(NamedTuple):
    """One move of money between two buckets of a split account, each given by its group."""

    source: int
    destination: int
    amount: int
    """The amount to move in minor units, greater than 0."""


def plan_funding_moves(spendable: Mapping[int, int], required: Mapping[int, int]) -> list[BucketMove]:
    """Return the moves that let each group spend its required amount, as far as the other buckets can spare it.

    `spendable` maps each group to the amount that its bucket can spend, and `required` to the amount that its callers
    are waiting for. The missing amounts come from the fullest buckets. Those buckets then add half of their remaining
    surplus, so that a busy group rarely needs another move.
    """
    spare_by_group = {
        group: spendable_in_group - required.get(group, 0) for group, spendable_in_group in spendable.items()
    }
    moves: dict[tuple[int, int], int] = {}
    for destination in sorted(required):
        _cover_deficit(spare_by_group, destination, moves)
    _add_surplus(spare_by_group, moves)
    return [
        BucketMove(source, destination, amount) for (source, destination), amount in sorted(moves.items()) if amount > 0
    ]


def _cover_deficit(spare: dict[int, int], destination: int, moves: dict[tuple[int, int], int]) -> None:
    """Add moves to `moves` that cover one bucket's deficit, drawing on the fullest buckets first. Updates `spare`."""
    while spare.get(destination, 0) < 0:
        source = max(spare, key=lambda group: (spare[group], -group))
        amount = min(spare[source], -spare[destination])
        if amount <= 0:
            return
        spare[source] -= amount
        spare[destination] += amount
        moves[source, destination] = moves.get((source, destination), 0) + amount


def _add_surplus(spare: dict[int, int], moves: dict[tuple[int, int], int]) -> None:
    moves_per_source: dict[int, int] = {}
    for source, _ in moves:
        moves_per_source[source] = moves_per_source.get(source, 0) + 1
    for source, destination in moves:
        moves[source, destination] += max(0, spare[source]) // (SURPLUS_DIVISOR * moves_per_source[source])


def plan_moves_to_home(home: int, buckets: BucketReading) -> list[BucketMove]:
    """Return the moves that transfer the other buckets' money to the home bucket.

    A bucket can be negative if the account has no limit or FORCE was used. The home bucket then pays that debt as far
    as its own limit allows.
    """
    moves = []
    home_funds = sum(
        max(0, spendable_amount(bucket, side))
        for bucket in buckets
        if bucket.group == home and (side := limited_side(bucket.flags))
    )
    for bucket in buckets:
        side = limited_side(bucket.flags)
        bucket_funds = bucket_balance(bucket) if side is None else spendable_amount(bucket, side)
        debt_payment = max(0, -bucket_funds) if side is None else min(max(0, -bucket_funds), home_funds)
        if bucket.group != home and bucket_funds > 0:
            moves.append(BucketMove(bucket.group, home, bucket_funds))
        elif bucket.group != home and debt_payment:
            moves.append(BucketMove(home, bucket.group, debt_payment))
            home_funds -= debt_payment
    return moves


def bucket_balance(bucket: BucketBalances) -> int:
    """Return a bucket's posted credits minus its posted debits, including moves between buckets."""
    return sum(counters.credits_posted - counters.debits_posted for counters in (bucket.head, bucket.share))


def _caller_totals(buckets: BucketReading) -> list[tuple[int, AccountCounters, int, int]]:
    return sorted((bucket.group, bucket.head, bucket.given_back, bucket.overdraft) for bucket in buckets)


def _overdraft(bucket: BucketBalances, side: AccountSide) -> int:
    """Return the bucket's overdraft limit if `side` is the side with a balance limit, and otherwise 0."""
    return bucket.overdraft if limited_side(bucket.flags) is side else 0


def _inflow(counters: AccountCounters, side: AccountSide) -> int:
    """Return the posted total that adds to what `side` can spend, which is the total of the opposite side."""
    return counters.credits_posted if side is AccountSide.DEBIT else counters.debits_posted


def _outflow(counters: AccountCounters, side: AccountSide) -> int:
    """Return the posted total plus the reserved total on the debit or credit side."""
    return _reserved(counters, side) + (
        counters.debits_posted if side is AccountSide.DEBIT else counters.credits_posted
    )


def _reserved(counters: AccountCounters, side: AccountSide) -> int:
    return counters.debits_reserved if side is AccountSide.DEBIT else counters.credits_reserved
