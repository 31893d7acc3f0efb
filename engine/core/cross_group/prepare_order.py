"""Orders the groups of a chain that spends in several of them, so that two such chains cannot deadlock.

A group makes a step wait if its result depends on money that an open transaction has reserved. Suppose that two chains
each pay from an account in group 0 and an account in group 1, and that both accounts have enough for only one chain. If
each chain prepared a different group first, each would wait for the other.

Such a chain therefore visits its groups in ascending order. It waits for money in a group only while it has prepared
lower groups, and the transaction that it waits for has passed that group. The waits thus lead to ever higher groups,
and cannot form a cycle. The coordinator comes last, so `router.posting.coordinator_choice` makes it the highest
group unless the chain spends nothing there.

A chain that spends in only one group prepares its participants concurrently, which saves a round trip.
"""

from collections.abc import Sequence

from engine.core.cross_group.bounded_legs import is_variable
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.required_funds import LegAmounts, required_reservations
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind


def find_spending_groups(transaction: PlannedTransaction) -> set[int]:
    """Return the groups in which a chain depends on a balance, beyond the money that its own earlier legs bring."""
    groups, movements = set[int](), []
    for event, side in zip(unpack(transaction.rows), transaction.plan.sides, strict=True):
        ends = [(event.debit, side.debit), (event.credit, side.credit)]
        debited, credited = ends[::-1] if event.kind == Kind.REVERSE else ends
        if is_variable(event) or (event.kind == Kind.REVERSE and event.amount == AMOUNT_ALL):
            groups.update((debited[1], credited[1]) if event.flags & Flag.BALANCING_CREDIT else (debited[1],))
        else:
            movements.append((LegAmounts(event.kind, event.amount, 0), debited, credited))
    return groups | {group for (_, group), (debits, _) in required_reservations(movements, each=True).items() if debits}


def is_ordered(transaction: PlannedTransaction) -> bool:
    """Return whether a transaction's participants prepare in ascending order."""
    return transaction.leg_count > 1 and len(find_spending_groups(transaction)) > 1


def select_next_groups(transaction: PlannedTransaction, unprepared_groups: Sequence[int]) -> Sequence[int]:
    """Return those of a transaction's unprepared participants, in ascending order, that may prepare now."""
    if len(unprepared_groups) <= 1 or not is_ordered(transaction):
        return unprepared_groups
    last_group = min(find_spending_groups(transaction).intersection(unprepared_groups), default=unprepared_groups[-1])
    return [group for group in unprepared_groups if group <= last_group]
