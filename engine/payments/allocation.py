"""Divides the money of a payment, a commit, an adjustment or a refund. Every function here is pure.

`allocate` divides an amount among destinations or sources, for payments and commits alike. A commit is divided as a
payment of all commits so far would be, so several commits end like one. A refund follows the money back through the
legs (`postingengine.common.money_flow`). All amounts are in minor units.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from engine.payments.history import Commit, CommitTotals
from engine.payments.stored_legs import Leg
from engine.payments.terms import Terms
from postingengine.common.amounts import AMOUNT_ALL
from postingengine.common.faults import invalid
from postingengine.common.money_flow import FlowLeg, MoneyFlow, sort_by_money_flow
from postingengine.common.rows import Kind

_NO_COMMITS: Final = CommitTotals(0, 0, 0, [])


def allocate(
    amount: int, rooms: Sequence[int], weights: Sequence[int] | None = None, earlier: Sequence[int] | None = None
) -> list[int]:
    """Divide an amount among recipients, of which each takes at most its room. An excess is left out.

    Without `weights`, the recipients are filled in order. Otherwise the parts bring the `earlier` amounts to the
    proportion of the weights. Rounding or a lack of room can make that impossible, and the others then share the
    difference.
    """
    if weights is None:
        parts = list[int]()
        for room in rooms:
            parts.append(min(amount, room))
            amount -= parts[-1]
        return parts
    earlier = earlier or [0] * len(rooms)
    targets = _divide_in_proportion(amount + sum(earlier), weights)
    parts = [min(max(target - paid, 0), room) for target, paid, room in zip(targets, earlier, rooms, strict=True)]
    if not (difference := min(amount, sum(rooms)) - sum(parts)):
        return parts
    spare = [room - part for room, part in zip(rooms, parts, strict=True)] if difference > 0 else parts
    corrections, sign = _divide_in_proportion(abs(difference), spare), 1 if difference > 0 else -1
    return [part + sign * correction for part, correction in zip(parts, corrections, strict=True)]


def _divide_in_proportion(amount: int, weights: Sequence[int]) -> list[int]:
    """Round each part down, and give the remaining units to the parts that lost the most, or to the earlier part."""
    total = sum(weights)
    parts = [amount * weight // total for weight in weights]
    by_loss = sorted(range(len(weights)), key=lambda index: -(amount * weights[index] % total))
    for index in by_loss[: amount - sum(parts)]:
        parts[index] += 1
    return parts


def allocate_commit(terms: Terms, hold: Sequence[Leg], amount: int, *, is_forced: bool) -> list[int]:
    """Return the amount to commit of each reservation.

    A reservation whose money has expired or was released keeps its part, so that the ledger refuses the commit instead
    of charging another source. The last reservation with money gets any excess, for the same reason. With `is_forced`,
    the ledger accepts an excess, which is then divided like the rest and paid by the last source. Raises `InvalidItem`
    if a part of it is due to a destination without a reservation.
    """
    legs_by_destination = [list[int]() for _ in terms.destinations]
    for index, destination in enumerate(terms.leg_destinations):
        legs_by_destination[destination].append(index)

    def find_last(indexes: Sequence[int]) -> int:
        return next((index for index in reversed(indexes) if is_forced or hold[index].total), indexes[0])

    last_leg = find_last([index for indexes in legs_by_destination for index in indexes])
    if amount == AMOUNT_ALL:
        # A reservation without a state was refused. It must not be taken for an empty one.
        parts = [AMOUNT_ALL if leg.uncommitted or not leg.state else 0 for leg in hold]
        parts[last_leg] = parts[last_leg] if any(parts) else AMOUNT_ALL
        return parts
    rooms = [sum(hold[index].uncommitted for index in indexes) for indexes in legs_by_destination]
    committed = [sum(hold[index].committed for index in indexes) for indexes in legs_by_destination]
    if is_forced and amount > sum(rooms):
        rooms = _widen_rooms(terms, amount, rooms, committed)
    parts = [0] * len(hold)
    for indexes, share in zip(legs_by_destination, allocate(amount, rooms, terms.weights, committed), strict=True):
        if share and not indexes:
            problem = "amount exceeds the reservation, and would pay a destination for which nothing is reserved"
            raise invalid(f'{problem}: commit "all", and send the excess as a new payment', "amount")
        if share:
            for index, part in zip(
                indexes, allocate(share, [hold[index].uncommitted for index in indexes]), strict=True
            ):
                parts[index] = part
            parts[find_last(indexes)] += share - sum(parts[index] for index in indexes)
    parts[last_leg] += amount - sum(parts)
    return parts


def _widen_rooms(terms: Terms, amount: int, rooms: Sequence[int], committed: Sequence[int]) -> list[int]:
    """Return what each destination may receive from a forced commit above the reservation. A debt does not grow."""
    if terms.weights is not None:
        return [amount] * len(rooms)
    destinations = zip(terms.destinations, rooms, committed, strict=True)
    widened = [max(room, int(payee.cap or 0) - paid) for payee, room, paid in destinations]
    return [*widened[:-1], amount]


def choose_adjusted_leg(hold: Sequence[Leg], total: int) -> Leg:
    """Return the reservation that takes the difference if a hold gets a new total.

    A reservation whose money is gone is chosen first, so that the ledger refuses the adjustment instead of confirming a
    total that is no longer reserved. A last source that has reserved nothing expires despite an extension, and the last
    source with money then takes its place.
    """
    if lost_legs := [leg for leg in hold if leg.has_ended and leg.uncommitted]:
        return lost_legs[-1]
    is_extension = total == sum(leg.total for leg in hold)
    needs_open_leg = is_extension or (hold[-1].has_ended and not hold[-1].total)
    open_legs = [leg for leg in hold if needs_open_leg and leg.remaining]
    # The ledger can refuse the extension of an ended hold only for a leg with money, because a total must not be zero.
    return (open_legs or [leg for leg in hold if is_extension and leg.total] or hold)[-1]


class PaidLeg(NamedTuple):
    """The money that has moved between two accounts: through a post, a commit, or all commits of a reservation."""

    debit: bytes
    credit: bytes
    flags: int
    totals: CommitTotals


def list_paid_legs(legs: Sequence[Leg], commits: Sequence[CommitTotals | None]) -> list[PaidLeg]:
    """Return the legs that have moved money, in the order in which the money flows.

    `commits` has the commits of each leg. A commit is left out if its reservation is among the legs.
    """
    reservation_ids, paid_legs = {leg.id for leg in legs if leg.kind == Kind.RESERVE}, list[PaidLeg]()
    for leg, leg_commits in zip(legs, commits, strict=True):
        totals = leg_commits or _NO_COMMITS
        if leg.kind == Kind.POST or (leg.kind == Kind.COMMIT and leg.followed not in reservation_ids):
            totals = CommitTotals(leg.moved, leg.reversed or 0, 1, [Commit.from_leg(leg)])
        if totals.count:
            paid_legs.append(PaidLeg(leg.debit, leg.credit, leg.flags, totals))
    return [leg for leg, _ in sort_by_money_flow([(leg, 0) for leg in paid_legs])]


def trace_money(legs: Sequence[FlowLeg], amounts: Sequence[int]) -> MoneyFlow:
    """Return the flow of the amounts of some legs, which must be in the order in which the money flows."""
    return MoneyFlow(legs, amounts, amounts)


def measure_refunds(legs: Sequence[PaidLeg]) -> tuple[int, int]:
    """Return the amount that has entered the legs, and the part of it that is not refunded yet."""
    flow = trace_money(legs, [leg.totals.moved for leg in legs])
    return flow.total, flow.trace_remaining([leg.totals.left for leg in legs]).total


def allocate_refund(legs: Sequence[PaidLeg], amount: int, *, is_backward: bool) -> list[int]:
    """Return the amount to reverse of each leg. The amount must not exceed what `measure_refunds` says is left."""
    flow = trace_money(legs, [leg.totals.moved for leg in legs])
    remaining = [leg.totals.left for leg in legs]
    if not is_backward and any(leg.totals.count > 1 for leg in legs):
        # A commit after an earlier refund has changed the proportions, so this refund makes up the difference.
        targets = flow.distribute(flow.total - flow.trace_remaining(remaining).total + amount, False)
        parts = [target - leg.totals.reversed for target, leg in zip(targets, legs, strict=True)]
        if min(parts) >= 0 and trace_money(legs, parts).total == amount:
            return parts
    return flow.distribute_next(remaining, amount, is_backward)


def keeps_money(legs: Sequence[PaidLeg]) -> bool:
    """Return whether an account has passed on some, but not all, of the money that it has received."""
    received, passed_on = Counter[bytes](), Counter[bytes]()
    for leg in legs:
        received[leg.credit] += leg.totals.moved
        passed_on[leg.debit] += leg.totals.moved
    return any(0 < passed_on[account] < amount for account, amount in received.items())
