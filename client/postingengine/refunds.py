"""Builds the chain that refunds part of an earlier chain, in proportion to its legs.

The refund follows the money. Each leg takes its amount from a *pool*: first from what its debit account received in
earlier legs, and then from the money that entered the chain from outside. A leg that takes a share of a pool also takes
that share of the pool's refund, and passes both on to its credit account's pool. An account that passed on everything
it received, such as an escrow account, therefore ends the refund at exactly zero.

For example, a buyer pays 100 into escrow, escrow pays 60 to Ann and 40 to Ben, and Ann pays a fee of 6. A refund of 50
reverses 3, 20, 30 and 50.

The legs are first put in the order in which the money flows, so that a fee that is listed before its sale does not
count as money from outside.

No leg's refund shrinks as the total refund grows. The legs of a later refund are therefore the differences between two
totals, and partial refunds that add up to the whole order reverse every leg exactly.
"""

import uuid
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, replace

from postingengine.amounts import AMOUNT_ALL, Amount, whole_units
from postingengine.faults import invalid
from postingengine.ids import Id, as_id
from postingengine.shares import leg_id, to_minor_units
from postingengine.statements import StoredTransfer
from postingengine.transfers import Flag, Kind, Transfer
from postingengine.v1.outcomes import Outcome


def refund_in_proportion(
    legs: Sequence[Transfer | StoredTransfer],
    amount: Amount,
    *,
    id: Id,
    refunded_before: Amount = 0,
    scale: int | None = None,
) -> list[Transfer]:
    """Return the reversals that refund `amount` of a posted chain, for `post_chain`. Nothing is posted yet.

    `legs` are the chain's posts and commits, as you sent them or as `chain` returns them. They may come from several
    chains, such as an order's capture and its later split. Releases are skipped. `amount` is part of the money that
    entered the chain, and every leg is reversed in that proportion. Keep the legs in their original order, because the
    order decides the rounding, and decides where the money entered if it flows in a cycle.

    The first reversal has `id`, and the other ids derive from it. A retry with the same arguments therefore refunds
    once, another refund under this id is a conflict, and `chain(id)` finds the refund.

    Pass the sum of the chain's earlier refunds as `refunded_before`, so that rounding differences do not add up.
    `Decimal` amounts need the ledger's number of decimal places as `scale`. Raises `InvalidItem`.

    Each reversal has the reference of its original. To add metadata or flags, use `dataclasses.replace` on it.
    """
    originals = [original for leg in legs if (original := _read_original(leg, scale))]
    if len({original.ledger for original, _ in originals}) != 1:
        raise invalid("legs must be one or more posts and commits of a single ledger", "legs")
    if len({as_id(original.id) for original, _ in originals}) < len(originals):
        raise invalid("legs must not contain a transfer twice", "legs")
    originals = _sort_by_money_flow(originals)
    before, refund = to_minor_units(refunded_before, scale), to_minor_units(amount, scale)
    from_outside = _list_amounts_from_outside(originals)
    refundable = max(sum(from_outside) - before, 0)
    if not 0 < refund <= refundable:
        limit = f"{refundable} minor units" if scale is None else whole_units(refundable, scale)
        value = refund if scale is None else whole_units(refund, scale)
        raise invalid(f"amount must be above zero and at most {limit}; got {value}", "amount")
    earlier_totals, new_totals = (_distribute(originals, from_outside, total) for total in (before, before + refund))
    reversals = [
        replace(
            original.reverse(new_total - earlier_total, id=leg_id(id, str(uuid.UUID(bytes=as_id(original.id))))),
            reference=original.reference,
        )
        for (original, _), earlier_total, new_total in zip(originals, earlier_totals, new_totals, strict=True)
        if new_total > earlier_total
    ]
    reversals.reverse()  # An account gets its fee back before it returns the sale.
    # Two small refunds may reverse different legs. Without a common id, both would post under one refund id.
    return [replace(reversals[0], id=id), *reversals[1:]]


def _read_original(leg: Transfer | StoredTransfer, scale: int | None) -> tuple[Transfer, int] | None:
    """Return a leg's transfer and the minor units that it moved, or None for a release, which paid nothing."""
    transfer = leg.transfer if isinstance(leg, StoredTransfer) else leg
    if not isinstance(transfer, Transfer):
        problem = f"legs must be transfers or stored transfers; got a {type(leg).__name__}"
        raise invalid(f"{problem}. Pass the result of `chain` or `transfers`", "legs")
    if transfer.kind == Kind.RELEASE:
        return None
    name = f"the leg {uuid.UUID(bytes=as_id(transfer.id))}"
    if transfer.kind not in (Kind.POST, Kind.COMMIT):
        problem = f"only posts and commits can be refunded, but {name} has the kind {Kind(transfer.kind).name}"
        advice = ". Refund the commit that captured the reservation" if transfer.kind == Kind.RESERVE else ""
        raise invalid(problem + advice, "legs")
    if isinstance(leg, StoredTransfer):
        if leg.outcome is not Outcome.POSTED:
            raise invalid(f"only posted transfers can be refunded, but {name} has not taken effect", "legs")
        return transfer, leg.moved
    if transfer.amount == AMOUNT_ALL or transfer.flags & (
        Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT | Flag.REMAINDER
    ):
        raise invalid("a leg does not state the amount that it moved; pass the result of `transfers` instead", "legs")
    return transfer, to_minor_units(transfer.amount, scale)


def _sort_by_money_flow(originals: Sequence[tuple[Transfer, int]]) -> list[tuple[Transfer, int]]:
    """Move each leg after the legs that credit its payer. In a cycle, the earliest waiting leg goes first."""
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


def _list_amounts_from_outside(originals: Sequence[tuple[Transfer, int]]) -> list[int]:
    """Return the part of each leg that its debit account had not received from earlier legs."""
    received, from_outside = defaultdict[bytes, int](int), []
    for original, moved in originals:
        passed_on = min(moved, received[as_id(original.debit)])
        received[as_id(original.debit)] -= passed_on
        received[as_id(original.credit)] += moved
        from_outside.append(moved - passed_on)
    return from_outside


@dataclass
class _Pool:
    """Money that later legs may take, and the part of it that is refunded."""

    amount: int = 0
    refund: int = 0

    def take(self, amount: int) -> int:
        """Remove an amount, and return its share of the refund, rounded half up."""
        share = (2 * self.refund * amount + self.amount) // (2 * self.amount) if amount else 0
        self.amount, self.refund = self.amount - amount, self.refund - share
        return share


def _distribute(originals: Sequence[tuple[Transfer, int]], from_outside: Sequence[int], refund: int) -> list[int]:
    """Return how much of each leg is reversed after `refund` has been refunded in total."""
    outside, pools, shares = _Pool(sum(from_outside), refund), defaultdict[bytes, _Pool](_Pool), []
    for (original, moved), outside_amount in zip(originals, from_outside, strict=True):
        share = outside.take(outside_amount) + pools[as_id(original.debit)].take(moved - outside_amount)
        credit_pool = pools[as_id(original.credit)]
        credit_pool.amount, credit_pool.refund = credit_pool.amount + moved, credit_pool.refund + share
        shares.append(share)
    return shares
