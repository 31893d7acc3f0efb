"""Divides a refund among the legs of a payment, for the servers and for the client's offline functions.

The refund follows the money. Each leg takes its amount from a *pool*: first from what its debit account received in
earlier legs, and then from the money that entered the chain from outside. A leg that takes a share of a pool also takes
that share of the pool's refund, and passes both on to its credit account's pool. An account that passed on everything
it received, such as an escrow account, therefore ends the refund at exactly zero.

For example, a buyer pays 100 into escrow, escrow pays 60 to Ann and 40 to Ben, and Ann pays a fee of 6. A refund of 50
reverses 3, 20, 30 and 50.

A backward refund differs only in how a leg takes its share: the refunded money is the last to leave each pool. The
chain then ends as if less money had entered it. In the example, a refund of 50 reverses 0, 40, 10 and 50.

The legs are first put in the order in which the money flows, so that a fee that is listed before its sale does not
count as money from outside.

No leg's refund shrinks as the total refund grows. The legs of a later refund are therefore the differences between two
totals, and partial refunds that add up to the whole order reverse every leg exactly.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from postingengine.common.ids import Id, as_id
from postingengine.common.rows import Flag

_REMAINDER: Final = int(Flag.REMAINDER)
_BALANCING_CREDIT: Final = int(Flag.BALANCING_CREDIT)
_BALANCING: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)


class FlowLeg(Protocol):
    """The fields of a leg that decide how money flows through it."""

    @property
    def debit(self) -> Id:
        """The account that pays."""

    @property
    def credit(self) -> Id:
        """The account that receives."""

    @property
    def flags(self) -> int:
        """The bits of `Flag`."""


def sort_by_destination[L: FlowLeg](originals: Sequence[tuple[L, int]]) -> list[tuple[L, int]]:
    """Put the tranches of a payment (`postingengine.common.destinations`) back in the order of its destinations.

    The legs of one debt come together. A tranche's last leg follows the debt before it, and later tranches go first.
    """
    first_indexes, keys, rank = dict[tuple[bytes, bytes], int](), list[tuple[int, int]](), 0
    for index, (leg, _) in enumerate(originals):
        is_rest = int(leg.flags) & (_REMAINDER | _BALANCING) == _REMAINDER
        ends_tranche = is_rest and bool(int(originals[index - 1][0].flags) & _BALANCING)
        if int(leg.flags) & _BALANCING_CREDIT:
            rank = first_indexes.setdefault((as_id(leg.debit), as_id(leg.credit)), index)
        elif not ends_tranche:
            rank = index
        keys.append((rank, len(originals) - index if ends_tranche else 0))
    return [originals[index] for index in sorted(range(len(originals)), key=keys.__getitem__)]


def sort_by_money_flow[L: FlowLeg](originals: Sequence[tuple[L, int]]) -> list[tuple[L, int]]:
    """Move each leg after the legs that credit its payer. In a cycle, the earliest waiting leg goes first."""
    if len(originals) < 2:
        return list(originals)
    credits_left = Counter(as_id(original.credit) for original, _ in originals)
    waiting, order = defaultdict[bytes, list[int]](list), dict[int, None]()

    def place(first: int) -> None:
        ready = deque([first])
        while ready:
            if (index := ready.popleft()) not in order:
                order[index], credit = None, as_id(originals[index][0].credit)
                credits_left[credit] -= 1
                if not credits_left[credit]:
                    ready.extend(waiting[credit])

    for index, (original, _) in enumerate(originals):
        if credits_left[debit := as_id(original.debit)]:
            waiting[debit].append(index)
        else:
            place(index)
    for index in range(len(originals)):
        place(index)
    return [originals[index] for index in order]


@dataclass
class _Pool:
    """Money that later legs may take, and the part of it that is refunded."""

    amount: int = 0
    refund: int = 0

    def take(self, amount: int, is_backward: bool) -> int:
        """Remove an amount, and return its share of the refund. A proportional share is rounded half up."""
        if is_backward:
            share = max(0, amount + self.refund - self.amount)
        else:
            share = (2 * self.refund * amount + self.amount) // (2 * self.amount) if amount else 0
        self.amount, self.refund = self.amount - amount, self.refund - share
        return share


class MoneyFlow:
    """Each leg's amount, divided into money that earlier legs brought and money from outside, in minor units."""

    def __init__(self, legs: Sequence[FlowLeg], amounts: Sequence[int], from_outside_max: Sequence[int]) -> None:
        """Trace the amounts. The bound keeps the fee of a reversed sale from counting as money from outside."""
        self.legs, self.passed_on, self.from_outside = legs, list[int](), list[int]()
        received = defaultdict[bytes, int](int)
        for leg, amount, bound in zip(legs, amounts, from_outside_max, strict=True):
            passed_on = min(amount, received[as_id(leg.debit)])
            from_outside = min(amount - passed_on, bound)
            received[as_id(leg.debit)] -= passed_on
            received[as_id(leg.credit)] += passed_on + from_outside
            self.passed_on.append(passed_on)
            self.from_outside.append(from_outside)
        self.total = sum(self.from_outside)

    def distribute(self, refund: int, is_backward: bool) -> list[int]:
        """Return how much of each leg is reversed after `refund` has been refunded in total."""
        outside, pools, shares = _Pool(self.total, refund), defaultdict[bytes, _Pool](_Pool), []
        for leg, passed_on, from_outside in zip(self.legs, self.passed_on, self.from_outside, strict=True):
            share = outside.take(from_outside, is_backward) + pools[as_id(leg.debit)].take(passed_on, is_backward)
            credit_pool = pools[as_id(leg.credit)]
            credit_pool.amount += passed_on + from_outside
            credit_pool.refund += share
            shares.append(share)
        return shares

    def distribute_further(self, before: int, refund: int, is_backward: bool) -> list[int]:
        """Return how much of each leg a refund reverses after earlier refunds with the sum `before`."""
        totals = zip(self.distribute(before + refund, is_backward), self.distribute(before, is_backward), strict=True)
        return [new - old for new, old in totals]

    def trace_remaining(self, remaining: Sequence[int]) -> MoneyFlow:
        """Return the flow of the amounts that earlier reversals have left. Its total can still be refunded."""
        return MoneyFlow(self.legs, remaining, self.from_outside)

    def distribute_next(self, remaining: list[int], refund: int, is_backward: bool) -> list[int]:
        """Return how much of each leg a refund reverses, given the amounts that are left, which must cover it."""
        remaining_flow = self.trace_remaining(remaining)
        if not is_backward:
            refunded = self.total - remaining_flow.total
            if self.distribute_further(refunded, remaining_flow.total, False) == remaining:
                return self.distribute_further(refunded, refund, False)  # All earlier reversals were in proportion.
            parts = self.distribute(refund, False)
            if all(part <= units for part, units in zip(parts, remaining, strict=True)):
                return parts
        return remaining_flow.distribute(refund, is_backward)
