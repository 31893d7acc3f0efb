"""Drives a chain that uses one split account in several buckets, because its original transfers ran in them.

Move legs make one bucket pay for the whole chain (`engine.core.cross_group.move_legs`). That bucket's leader can fund
the chain, but cannot refuse it, because a mark does not count the chain's legs in the other groups. If the bucket stays
underfunded after a recall has gathered all of the money, the router therefore proves the refusal from two readings.

A bucket also accepts legs that the chain's own inflow covers, although a debt in another bucket must be paid first. The
router therefore reads all buckets before it sends such a chain, and tries that proof at once if a bucket is negative.
The moves depend on those debts, so a chain that can be neither funded nor refused is withdrawn and planned again.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final

from engine.commit_driver.transaction import BucketUnderfunded, TransactionDriver
from engine.core.bounds import CHAIN_LEGS_MAX
from engine.core.cross_group.move_legs import (
    Effect,
    insert_move_legs,
    list_effects,
    plan_moves,
    spends_own_inflow,
    sum_bucket_needs,
)
from engine.core.cross_group.plan import LEG_SUMMARY, PlanFault, PlannedTransaction
from engine.core.cross_group.required_funds import legs_in_group, prepared_by_account
from engine.core.cross_group.states import State, TransactionState
from engine.core.outcomes import Outcome
from engine.core.split.pools import AccountSide
from engine.rpc.faults import FAILED_PRECONDITION, CallFailed, Fault
from router.cross_group.lookups import query_groups
from router.cross_group.planner import TransactionPlanner
from router.cross_group.refusals import refuse
from router.posting.network import SplitAccountServices

RECALLS_MAX: Final = 3
"""How often one plan is sent while the account has enough, but other payments take the recalled money first."""
_REFUSALS: Final = {AccountSide.DEBIT: Outcome.INSUFFICIENT_FUNDS, AccountSide.CREDIT: Outcome.CREDIT_LIMIT_EXCEEDED}
_NO_ROOM_FOR_MOVES: Final = Fault(
    FAILED_PRECONDITION,
    PlanFault.CHAIN_TOO_LONG,
    f"the chain needs more than {CHAIN_LEGS_MAX} legs, including those that move money between the buckets of a split "
    "account, so it was not posted; fund the account and retry, or send the same ids in shorter chains",
)


async def drive_on_buckets(
    driver: TransactionDriver, planner: TransactionPlanner, splits: SplitAccountServices, deadline_s: float
) -> TransactionState:
    """Drive any transaction to its decision. Raises the same exceptions as `drive_to_decision`."""
    if planner.original_ids and not driver.states and planner.mismatched_leg is None:
        await _plan_funding(driver, planner, splits, deadline_s)
    if driver.own.digest == planner.doubted_digest:
        driver.context = driver.context._replace(confirmed_digest=driver.own.digest)
    for _ in range(RECALLS_MAX):
        try:
            return await driver.drive_to_decision()
        except BucketUnderfunded as error:
            transaction = error.transaction
            if not error.has_leg or not (sides := await _find_spread_accounts(transaction, splits, deadline_s)):
                raise
        await _refuse_if_underfunded(driver, transaction, sides, planner, splits, deadline_s)
    driver.context = driver.context._replace(must_withdraw=True)
    return await driver.drive_to_decision()


async def _plan_funding(
    driver: TransactionDriver, planner: TransactionPlanner, splits: SplitAccountServices, deadline_s: float
) -> None:
    """Add the move legs that a new chain needs, and refuse it if debts leave too little.

    Raises `CallFailed`, also if the chain has no room for move legs and the buckets cannot pay without them.
    """
    if not (sides := await _find_spread_accounts(driver.own, splits, deadline_s)):
        return
    if (chain := await _resolve(driver.own, planner, splits, deadline_s)) is None:
        return
    effects = _list_effects(chain, sides)
    self_funded_accounts = [account for account in sides if spends_own_inflow(effects[account])]
    if self_funded_accounts and not driver.own.plan.resolved:  # The groups of a resolved plan were already queried.
        await query_groups(driver)
        if driver.states:
            return
    debts = defaultdict[bytes, dict[int, int]](dict)
    for account in self_funded_accounts:
        debts[account] = await splits.read_debts(account, deadline_s)
    move_counts = Counter(account for account in sides for _ in plan_moves(effects[account], debts[account]))
    is_too_long = False
    if chain.leg_count + move_counts.total() > CHAIN_LEGS_MAX:
        for account in move_counts:
            available = await splits.read_available(account, sides[account], chain.transaction_id, deadline_s)
            is_too_long |= available < sum_bucket_needs(effects[account])
    elif move_counts:
        accounts = [
            (await splits.read_limited_account(account, chain.groups, deadline_s))._replace(debts=debts[account])
            for account in move_counts
        ]
        driver.own = insert_move_legs(chain, accounts)
        await query_groups(driver)
    if not driver.states and (is_too_long or any(debts.values())):
        await _refuse_if_underfunded(driver, driver.own, sides, planner, splits, deadline_s)
    if is_too_long and not driver.states and not driver.context.must_withdraw:
        raise CallFailed(_NO_ROOM_FOR_MOVES)


async def _refuse_if_underfunded(
    driver: TransactionDriver,
    transaction: PlannedTransaction,
    sides: Mapping[bytes, AccountSide],
    planner: TransactionPlanner,
    splits: SplitAccountServices,
    deadline_s: float,
) -> None:
    """Have the coordinator refuse the first leg for which one of the accounts has too little, if there is one."""
    if (chain := await _resolve(transaction, planner, splits, deadline_s)) is None:
        return
    bounds = {
        account: await splits.read_available(account, side, chain.transaction_id, deadline_s)
        for account, side in sides.items()
    }
    was_new = not driver.states
    await query_groups(driver)  # Another driver may have prepared the chain during the readings.
    if was_new and any(state.transaction.digest != transaction.digest for state in driver.states.values()):
        return
    refusals = list[tuple[int, Outcome]]()
    effects, prepared = _list_effects(chain, sides), _sum_prepared(driver.states)
    for account, side in sides.items():
        available = bounds[account] + prepared[account, side]
        for effect in effects[account]:
            available += effect.amount
            refusals += [(effect.leg, _REFUSALS[side])] if effect.is_checked and available < 0 else []
    if refusals:
        # A remainder only shrinks, so equal amounts were also true during the readings.
        current = await planner.resolve(splits.read_remaining, deadline_s)
        if not isinstance(current, PlannedTransaction) or _list_amounts(current) != _list_amounts(chain):
            driver.context = driver.context._replace(must_withdraw=True)
            return
        leg, reason = min(refusals)
        await refuse(driver, transaction, reason, leg)
        if transaction.coordinator not in driver.states and was_new:  # The chain must not be sent without this proof.
            driver.context = driver.context._replace(must_withdraw=True)


def _list_effects(chain: PlannedTransaction, sides: Mapping[bytes, AccountSide]) -> dict[bytes, list[Effect]]:
    return list_effects(chain, {account: side is AccountSide.CREDIT for account, side in sides.items()})


def _sum_prepared(states: Mapping[int, TransactionState]) -> Counter[tuple[bytes | int, AccountSide]]:
    """Return the amounts that the chain itself has reserved, by account and side."""
    totals = Counter[tuple[bytes | int, AccountSide]]()
    for group, state in states.items():
        if state.state is State.RESERVED:
            legs = legs_in_group(state.transaction, state.amounts, group, state.given_back)
            for (_, account), (debits, credits) in prepared_by_account(legs, each=True).items():
                totals[account, AccountSide.DEBIT] += debits
                totals[account, AccountSide.CREDIT] += credits
    return totals


def _list_amounts(chain: PlannedTransaction) -> list[tuple[int, int]]:
    return [(resolved.amount, resolved.returned) for resolved in chain.plan.resolved]


async def _resolve(
    chain: PlannedTransaction, planner: TransactionPlanner, splits: SplitAccountServices, deadline_s: float
) -> PlannedTransaction | None:
    """Return a chain with the amounts of all legs, or None if one of its originals is missing."""
    resolved = chain if chain.plan.resolved else await planner.resolve(splits.read_remaining, deadline_s)
    return resolved if isinstance(resolved, PlannedTransaction) and resolved.plan.resolved else None


async def _find_spread_accounts(
    chain: PlannedTransaction, splits: SplitAccountServices, deadline_s: float
) -> dict[bytes, AccountSide]:
    """Return the limited side of each split account that a transaction uses in several groups."""
    groups_by_account: dict[bytes, set[int]] = {}
    for (debit, credit, _, _), side in zip(LEG_SUMMARY.iter_unpack(chain.rows), chain.plan.sides, strict=True):
        groups_by_account.setdefault(debit, set()).add(side.debit)
        groups_by_account.setdefault(credit, set()).add(side.credit)
    accounts = sorted([account for account, groups in groups_by_account.items() if len(groups) > 1])
    if not accounts or chain.leg_count == 1:
        return {}
    split_map = await splits.fetch_map(accounts, deadline_s)
    return {account: limited for account in accounts if (limited := split_map.limited_side(account))}
