"""An explicit-state model of a recall's judging round, built around the engine's `build_mark` and `resolve_mark`.

The model has three buckets. The leader of the first reads all of them twice, each at any moment, and then logs a
payment with the mark. Meanwhile callers pay in and pay out, and a payment that another group decides may be returned.
The model has no seals, turns or moves, because a refusal must not depend on them.

The invariant is that the payment is refused only if the whole account had too little at some moment while it waited.
"""

from collections import deque
from collections.abc import Iterator
from itertools import product
from typing import Final, NamedTuple

from engine.core.formats.records import AccountFlag
from engine.core.split.marks import build_mark, resolve_mark
from engine.core.split.pools import AccountCounters, AccountSide, BucketBalances, head_available

REQUESTED_AMOUNT: Final = 2
GROUPS: Final = range(3)
LEADER: Final = 0
Buckets = tuple[BucketBalances, ...]


class RecallRules(NamedTuple):
    """The rules of the protocol. Turning one off injects a bug."""

    reads_twice: bool = True
    counts_undecided_amounts: bool = True
    ignores_later_local_payments: bool = True


class World(NamedTuple):
    """The buckets of one split account, the leader's readings so far, and the events that may still happen."""

    buckets: Buckets
    first: frozenset[BucketBalances] = frozenset()
    second: frozenset[BucketBalances] = frozenset()
    was_underfunded: bool = False
    deposits_left: int = 1
    payments_left: int = 1


class Exploration(NamedTuple):
    """The result of visiting every reachable state."""

    refusals: int
    false_refusal: World | None


def _build_bucket(group: int, funds: int, undecided: int = 0) -> BucketBalances:
    head = AccountCounters(credits_posted=funds + undecided, debits_reserved=undecided)
    return BucketBalances(group, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, head, undecided=undecided)


def _replace_bucket(world: World, bucket: BucketBalances) -> World:
    return world._replace(buckets=tuple(bucket if old.group == bucket.group else old for old in world.buckets))


def _list_successors(world: World) -> Iterator[World]:
    """Yield the states after a deposit, a payment, the return of an undecided amount, or one group's response."""
    for bucket in world.buckets:
        head = bucket.head
        if world.deposits_left:
            credited = bucket._replace(head=head._replace(credits_posted=head.credits_posted + 1))
            yield _replace_bucket(world, credited)._replace(deposits_left=world.deposits_left - 1)
        if world.payments_left and head_available(bucket, AccountSide.DEBIT):
            debited = bucket._replace(head=head._replace(debits_posted=head.debits_posted + 1))
            yield _replace_bucket(world, debited)._replace(payments_left=world.payments_left - 1)
        if bucket.undecided:
            yield _replace_bucket(
                world, bucket._replace(head=head._replace(debits_reserved=0), given_back=1, undecided=0)
            )
        is_first = len(world.first) < len(GROUPS)
        if all(reported.group != bucket.group for reported in (world.first if is_first else world.second)):
            yield (
                world._replace(first=world.first | {bucket})
                if is_first
                else world._replace(second=world.second | {bucket})
            )


def _is_refused(world: World, rules: RecallRules) -> bool:
    """Return whether the kernel would refuse the payment if the leader logged it now."""
    first, second, local = sorted(world.first), sorted(world.second), world.buckets[LEADER]
    if len(second) < len(GROUPS):
        return False
    if not rules.counts_undecided_amounts:
        second = [bucket._replace(undecided=0) for bucket in second]
    mark = build_mark(b"", LEADER, first if rules.reads_twice else second, second, is_exclusive=False)
    available = head_available(local, AccountSide.DEBIT) + resolve_mark(mark, local).elsewhere[0]
    if not rules.ignores_later_local_payments:
        available -= local.head.debits_posted - second[LEADER].head.debits_posted
    return available < REQUESTED_AMOUNT


def _observe(world: World) -> World:
    """Record whether the account has too little now. An undecided amount counts, because its refusal may be known."""
    available = sum(head_available(bucket, AccountSide.DEBIT) + bucket.undecided for bucket in world.buckets)
    return world._replace(was_underfunded=world.was_underfunded or available < REQUESTED_AMOUNT)


def explore_recall(rules: RecallRules) -> Exploration:
    """Visit every state that can follow from up to one minor unit in each bucket, and one undecided unit."""
    starts = [
        World((_build_bucket(0, own), _build_bucket(1, near), _build_bucket(2, far, undecided)))
        for own, near, far, undecided in product(range(2), repeat=4)
    ]
    queue, refusals = deque(map(_observe, starts)), 0
    seen = set(queue)
    while queue:
        world = queue.popleft()
        if _is_refused(world, rules):
            if not world.was_underfunded:
                return Exploration(refusals, world)
            refusals += 1
        for successor in map(_observe, _list_successors(world)):
            if successor not in seen:
                seen.add(successor)
                queue.append(successor)
    return Exploration(refusals, None)
