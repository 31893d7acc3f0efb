"""Plans a chain whose originals have different coordinators, or that commits or reverses all that is left of one.

An ordinary plan runs under the coordinator of its original transfers, which alone knows how much is left of them. That
fails if there are several such groups, or if the participants need the remaining amount in order to prepare. A
*resolved* plan therefore states, for each commit, release and reversal, the coordinator of its original, the amount
that it moves and the amount that it returns from its reservation. These values are part of the digest.

A chain in which a participant spends what a commit or release returns gets a resolved plan too. Under an ordinary plan,
a concurrent partial commit could take that money after the participant has prepared, which would abort the chain.

1. The router reads the remaining amounts from the originals' coordinators, and computes the plan. It then sends the
   plan to every group as a query, which finds an earlier attempt and any group that is not upgraded yet.
2. Each original's coordinator takes part in the transaction, even if it books no leg. It validates the leg as a single
   group would. If the planned amounts are out of date, it logs nothing and reports the step as in doubt. The router
   then withdraws the chain (`engine.core.cross_group.withdrawal`) and plans again.
3. If that group is a participant, it also *locks* the original while it is prepared. A locked reservation does not
   expire, and other commits, releases and reversals of a locked original are in doubt.
4. Every other group treats the leg as a transfer of the planned amounts.
5. The decision unlocks the original. If the transaction is posted, the same log record applies the leg to the original.

If all originals have one coordinator, that group prepares first and another group decides. Its lock then precedes every
other record of the transaction, so a plan that is out of date leaves nothing to withdraw. Before log record version 17,
only such a chain could be planned again, and any other was refused with CHAIN_ABORTED.

The invariant is that the log of an original's coordinator still orders everything that happens to the original. A lock
belongs to a prepared transaction, so the recovery worker ends it after a router crashes.

For example, Alice in group 0 has reserved 100 for Bob in group 0, and 50 for Carol in group 1. A chain commits 80 to
Bob and all that is left to Carol. The plan moves 80 and returns 20 under group 0, and moves 50 under group 1. Group 0
prepares and locks Bob's reservation, group 1 posts 50 to Carol as the coordinator, and group 0 then commits both legs.

`tests/model` checks these rules with the switches `originals_locked`, `locks_delay_expiry` and
`resolved_amounts_checked`.
"""

from collections.abc import Mapping, Sequence

from engine.core.cross_group.bounded_legs import is_variable
from engine.core.cross_group.plan import (
    LEG_SUMMARY,
    LegGroups,
    OriginalPlacement,
    PlanFault,
    PlannedTransaction,
    ResolvedLeg,
    TransactionPlan,
    build_transaction,
    check_plan,
)
from engine.core.cross_group.required_funds import find_usable_returns
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import AMOUNT_ALL, DEPENDENT_KINDS, Flag, Kind
from engine.core.scheme_options import compute_returned_amount, is_forced_commit


def plan_resolved(
    rows: bytes,
    sides: Sequence[LegGroups],
    originals: Mapping[int, OriginalPlacement],
    remaining_amounts: Mapping[bytes, int],
) -> PlannedTransaction | PlanFault:
    """Build the resolved plan of a chain, or return the reason why that is impossible.

    `rows` holds 128 bytes per leg, and `sides` holds the groups that run each leg. `originals` has the placement of
    every original outside the chain, by the index of the dependent leg. `remaining_amounts` is keyed by their ids.

    The coordinator is the highest of the originals' coordinators, so that two chains lock the same originals in the
    same order. If there is only one, another group coordinates. The choice must not depend on the remaining amounts,
    because a withdrawn chain can run again only under the same coordinator.
    """
    left, amounts_by_leg = dict(remaining_amounts), dict[int, tuple[int, int]]()
    for leg, event in enumerate(unpack(rows)):
        amount = event.amount
        if event.kind in DEPENDENT_KINDS:
            remaining = left.get(event.followed, 0)
            amount = remaining if amount == AMOUNT_ALL else amount
            returned = 0 if event.kind == Kind.REVERSE else max(compute_returned_amount(event, amount, remaining), 0)
            amounts_by_leg[leg] = amount, returned
            left[event.followed] = max(remaining - returned - (0 if is_forced_commit(event) else amount), 0)
        left[event.id] = amount
    highest_group = max((original.coordinator for original in originals.values()), default=sides[-1].credit)
    coordinator, first_group = highest_group, sides[-1].credit
    has_one_coordinator = all(
        leg in originals and originals[leg].coordinator == highest_group for leg in amounts_by_leg
    )
    other_groups = [group for side in sides for group in side if group != highest_group]
    if has_one_coordinator and other_groups:
        # The group that would refuse a missing original still acts first or decides (rule 3 in `driver`).
        coordinator, first_group = other_groups[-1], highest_group
    resolved = tuple(
        ResolvedLeg(leg, originals[leg].coordinator if leg in originals else coordinator, *amounts)
        for leg, amounts in amounts_by_leg.items()
    )
    plan = TransactionPlan(tuple(sides), coordinator, resolved)
    return check_plan(rows, plan) or build_transaction(rows, plan, first_group if originals else None)


def relies_on_returned_amount(transaction: PlannedTransaction) -> bool:
    """Return whether a participant of a chain of fixed legs can use the amount that a commit or release returns.

    The result is false for a chain that uses a split account in several buckets, which has its own checks.
    """
    if {Kind.COMMIT, Kind.RELEASE}.isdisjoint(kind for _, _, kind, _ in LEG_SUMMARY.iter_unpack(transaction.rows)):
        return False
    legs = list(zip(unpack(transaction.rows), transaction.plan.sides, strict=True))
    ends = {end for event, side in legs for end in zip((event.debit, event.credit), side, strict=True)}
    if any(is_variable(event) for event, _ in legs) or len(ends) > len({account for account, _ in ends}):
        return False
    return any(
        group != transaction.coordinator and (is_forced_commit(legs[leg][0]) or not legs[leg][0].flags & Flag.KEEP_REST)
        for leg, group in find_usable_returns(legs)
    )
