"""Arithmetic over the buckets of a split account: what they can spend, which moves fund a bucket, and refusal proofs.

The functions are pure and work on *readings*. A reading holds every group's report of its bucket. The groups respond at
different moments while money moves, so a reading is not a snapshot. However, each bucket's total inflow and total
outflow only grow. Two consecutive readings therefore give a bound on what the account could spend between them.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple

from engine.core.records import AccountFlag

PULLED_ONE_IN: Final = 2
"""A move that funds a bucket adds up to 1/N of the source's surplus to the missing amount, so that moves are rare."""


class Counters(NamedTuple):
    """The posted and reserved totals of one account row, in minor units."""

    debits_posted: int = 0
    credits_posted: int = 0
    debits_reserved: int = 0
    credits_reserved: int = 0


class Bucket(NamedTuple):
    """One bucket of a split account, as its group reported it."""

    group: int
    flags: int
    """The `AccountFlag` bits of the bucket's head."""
    head: Counters
    """The totals of callers' transfers. Moves between buckets are not included."""
    share: Counters = Counters()
    """The totals of moves between buckets."""
    overdraft: int = 0
    given_back: int = 0
    """The total that ended reservations on the head have returned, on both sides together."""


Collection = Sequence[Bucket]
"""One reading of a split account: its buckets, with each group at most once."""


class Side(Enum):
    """The side of an account that a transfer draws on."""

    DEBIT = "debit"
    CREDIT = "credit"


def limited_side(flags: int) -> Side | None:
    """Return the side of an account that has a balance limit, or None if neither side has one."""
    if flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
        return Side.DEBIT
    return Side.CREDIT if flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS else None


def pool_of(bucket: Bucket, side: Side) -> int:
    """Return the amount that a bucket can spend on one side, in minor units.

    On a limited side the amount is negative only after a FORCE transfer.
    """
    return sum(_got(counters, side) - _out(counters, side) for counters in (bucket.head, bucket.share)) + _overdraft(
        bucket, side
    )


def held_of(bucket: Bucket, side: Side) -> int:
    """Return the amount that open reservations and unfinished moves reserve on one side of a bucket."""
    return sum(_held(counters, side) for counters in (bucket.head, bucket.share))


def sum_of(collection: Collection, side: Side) -> int:
    """Return the amount that all buckets can spend together, excluding money in transit between them."""
    return sum(pool_of(bucket, side) for bucket in collection)


def can_gather(collection: Collection, side: Side, group: int, amount: int) -> bool:
    """Return whether moves can give the bucket in `group` the `amount` on one side and leave no bucket negative there.

    If the account has its limit on the opposite side, an amount on this side is a debt. A debt needs an overdraft,
    which only the home bucket has.
    """

    def spendable_max(one: Bucket) -> int:
        return max(pool_of(one, side), one.overdraft - one.head.debits_reserved - one.head.credits_reserved)

    bounded = (bucket for bucket in collection if limited_side(bucket.flags) not in (None, side))
    return all(spendable_max(bucket) >= (amount if bucket.group == group else 0) for bucket in bounded)


def bound_of(first: Collection, second: Collection, side: Side) -> int:
    """Return an upper bound on what the whole account could spend at some moment between two readings.

    `second` must have started after `first` ended. The inflow in `second` is at least the inflow at any moment in
    between, and the outflow in `first` is at most the outflow at that moment. Only heads are counted, so moves between
    buckets do not affect the bound.
    """
    overdraft = max(sum(_overdraft(bucket, side) for bucket in reading) for reading in (first, second))
    inflow = sum(_got(bucket.head, side) + bucket.given_back for bucket in second)
    return inflow + overdraft - sum(given_of(bucket, side) for bucket in first)


def given_of(bucket: Bucket, side: Side) -> int:
    """Return the total that callers have ever spent or reserved on one side of a bucket. The total never decreases."""
    return _out(bucket.head, side) + bucket.given_back


def agree(first: Collection, second: Collection) -> bool:
    """Return whether no caller's transfer changed any bucket between two readings, which makes them a true snapshot."""
    return _external(first) == _external(second)


def only_got(first: Collection, second: Collection, side: Side) -> bool:
    """Return whether, between two readings, nothing was spent, reserved or returned on one side and no overdraft
    changed.
    """
    before, after = (
        sorted((bucket.group, _out(bucket.head, side), bucket.given_back, bucket.overdraft) for bucket in reading)
        for reading in (first, second)
    )
    return before == after


class Pull(NamedTuple):
    """One move of money between two buckets."""

    giver: int
    taker: int
    amount: int
    """The amount to move in minor units, greater than 0."""


def next_pulls(pools: Mapping[int, int], wanted: Mapping[int, int]) -> list[Pull]:
    """Return the moves that let each group spend its required amount, as far as the other buckets can spare it.

    `spendable` maps each group to the amount that its bucket can spend, and `required` to the amount that its callers
    are waiting for. The missing amounts come from the fullest buckets. Those buckets then add half of their remaining
    surplus, so that a busy group rarely needs another move.
    """
    spare = {group: pool - wanted.get(group, 0) for group, pool in pools.items()}
    moves: dict[tuple[int, int], int] = {}
    for destination in sorted(wanted):
        _serve(spare, destination, moves)
    _round_up(spare, moves)
    return [Pull(source, destination, amount) for (source, destination), amount in sorted(moves.items()) if amount > 0]


def debts_paid(pools: Mapping[int, int]) -> list[Pull]:
    """Return the moves that bring buckets back to zero after FORCE made them negative, as far as the others can pay."""
    spare, moves = dict(pools), dict[tuple[int, int], int]()
    for destination in sorted(pools):
        _serve(spare, destination, moves)
    return [Pull(source, destination, amount) for (source, destination), amount in sorted(moves.items())]


def united(pulls: Iterable[Pull]) -> list[Pull]:
    """Merge moves that have the same source and destination.

    Two such moves in one round would get the same id, and the second would be treated as a retry.
    """
    amounts = dict[tuple[int, int], int]()
    for move in pulls:
        amounts[move.giver, move.taker] = amounts.get((move.giver, move.taker), 0) + move.amount
    return [Pull(source, destination, amount) for (source, destination), amount in sorted(amounts.items())]


def _serve(spare: dict[int, int], taker: int, pulls: dict[tuple[int, int], int]) -> None:
    """Add moves to `moves` that cover one bucket's deficit, drawing on the fullest buckets first. Updates `spare`."""
    while spare.get(taker, 0) < 0:
        source = max(spare, key=lambda group: (spare[group], -group))
        amount = min(spare[source], -spare[taker])
        if amount <= 0:
            return
        spare[source] -= amount
        spare[taker] += amount
        pulls[source, taker] = pulls.get((source, taker), 0) + amount


def _round_up(spare: dict[int, int], pulls: dict[tuple[int, int], int]) -> None:
    moves_per_source: dict[int, int] = {}
    for source, _ in pulls:
        moves_per_source[source] = moves_per_source.get(source, 0) + 1
    for source, destination in pulls:
        pulls[source, destination] += max(0, spare[source]) // (PULLED_ONE_IN * moves_per_source[source])


def drains_to(home: int, collection: Collection) -> list[Pull]:
    """Return the moves that transfer the other buckets' money to the home bucket.

    A bucket can be negative if the account has no limit or FORCE was used. The home bucket then pays that debt as far
    as its own limit allows.
    """
    moves = []
    spare = sum(
        max(0, pool_of(bucket, side))
        for bucket in collection
        if bucket.group == home and (side := limited_side(bucket.flags))
    )
    for bucket in collection:
        side = limited_side(bucket.flags)
        remaining = _posted(bucket) if side is None else pool_of(bucket, side)
        owed = max(0, -remaining) if side is None else min(max(0, -remaining), spare)
        if bucket.group != home and remaining > 0:
            moves.append(Pull(bucket.group, home, remaining))
        elif bucket.group != home and owed:
            moves.append(Pull(home, bucket.group, owed))
            spare -= owed
    return moves


def balance_of(bucket: Bucket) -> int:
    """Return a bucket's posted credits minus its posted debits, including moves between buckets."""
    return _posted(bucket)


def _posted(bucket: Bucket) -> int:
    return sum(counters.credits_posted - counters.debits_posted for counters in (bucket.head, bucket.share))


def _external(collection: Collection) -> list[tuple[int, Counters, int]]:
    return sorted((bucket.group, bucket.head, bucket.given_back) for bucket in collection)


def _overdraft(bucket: Bucket, side: Side) -> int:
    """Return the bucket's overdraft if `side` is the limited side, and otherwise 0."""
    return bucket.overdraft if limited_side(bucket.flags) is side else 0


def _got(counters: Counters, side: Side) -> int:
    """Return the posted total that adds to what `side` can spend, which is the total of the opposite side."""
    return counters.credits_posted if side is Side.DEBIT else counters.debits_posted


def _out(counters: Counters, side: Side) -> int:
    """Return the posted and reserved total on one side."""
    return _held(counters, side) + (counters.debits_posted if side is Side.DEBIT else counters.credits_posted)


def _held(counters: Counters, side: Side) -> int:
    return counters.debits_reserved if side is Side.DEBIT else counters.credits_reserved
