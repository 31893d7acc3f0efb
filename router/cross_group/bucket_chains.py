"""Drives a chain that uses one split account in several buckets, because its original transfers ran in them.

Each group validates only its own legs, so no group can say what the whole chain needs from the account. Before any
group has the ids, the router therefore compares the account's balance with the chain. It refuses the chain if the
account has too little. It returns a fault if the account has enough only with money that another bucket frees.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import TransactionState
from engine.core.outcomes import Outcome
from engine.core.record_objects import unpack
from engine.core.records import CREDIT, DEBIT, RECORD_BYTES, Flag, Kind
from engine.core.split.pools import AccountSide
from engine.rpc.faults import CallFailed, Reason, refused
from router.cross_group.general_driver import BucketUnderfunded, GeneralDriver, TransactionPlanner
from router.cross_group.network import SplitAccountServices

IN_ANOTHER_BUCKET: Final = refused(
    Reason.FUNDS_IN_ANOTHER_BUCKET,
    "this chain needs in one bucket of a split account what it frees or pays in at another, so nothing was posted: "
    "post the transfers that bring the money first, and then those that spend it",
)
_REFUSALS: Final = {AccountSide.DEBIT: Outcome.INSUFFICIENT_FUNDS, AccountSide.CREDIT: Outcome.CREDIT_LIMIT_EXCEEDED}


async def drive_on_buckets(
    driver: GeneralDriver,
    planner: TransactionPlanner,
    splits: SplitAccountServices,
    is_known: Callable[[], Awaitable[bool]],
    deadline_s: float,
) -> TransactionState:
    """Drive any transaction to its decision. Raises `CallFailed` or `OriginalElsewhere`.

    `is_known` reports whether a group has logged one of the transaction's ids.
    """
    if (accounts := _list_spread_accounts(driver.own)) and not driver.states:
        await _check_balances(driver, planner, splits, accounts, is_known, deadline_s)
    try:
        return await driver.drive_to_decision(deadline_s)
    except BucketUnderfunded as error:
        transaction = error.transaction
        if not error.has_leg or not _list_spread_accounts(transaction):
            raise
    await splits.require_recalls(_list_account_ids(transaction), deadline_s)
    if not driver.may_be_on_record:
        raise CallFailed(IN_ANOTHER_BUCKET)
    await driver.refuse(transaction, Outcome.CHAIN_ABORTED, 0, deadline_s)
    return await driver.drive_to_decision(deadline_s)


async def _check_balances(
    driver: GeneralDriver,
    planner: TransactionPlanner,
    splits: SplitAccountServices,
    accounts: list[bytes],
    is_known: Callable[[], Awaitable[bool]],
    deadline_s: float,
) -> None:
    """Refuse a new chain for which one of `accounts` has too little, or raise `CallFailed` if no bucket could pay."""
    split_map = await splits.fetch_map(accounts, deadline_s)
    sides = {account: side for account in accounts if (side := split_map.limited_side(account))}
    chain = await planner.resolve(splits.read_remaining, deadline_s) if sides else None
    if not isinstance(chain, PlannedTransaction) or not chain.plan.resolved:
        return
    refusals, is_out_of_reach = list[tuple[int, int]](), False
    for account, side in sides.items():
        needs, peak_by_group = list(_list_needs(chain, account, side)), Counter[int]()
        for _, _, group, group_need in needs:
            peak_by_group[group] = max(peak_by_group[group], group_need)
        if not peak_by_group.total() or await is_known():
            continue
        available = await splits.read_available(account, side, deadline_s)
        refusals += [(leg, _REFUSALS[side]) for leg, need, _, _ in needs if need > available]
        is_out_of_reach |= peak_by_group.total() > available
    # What is left of an original only shrinks, so equal amounts were also true while the balance was read.
    if refusals and isinstance(again := await planner.resolve(splits.read_remaining, deadline_s), PlannedTransaction):
        if again.digest == chain.digest:
            await driver.refuse_after_preparing(*min(refusals), deadline_s)
    elif is_out_of_reach:
        raise CallFailed(IN_ANOTHER_BUCKET)


def _list_needs(chain: PlannedTransaction, account: bytes, side: AccountSide) -> Iterator[tuple[int, int, int, int]]:
    """Yield (leg, need, group, need in that group) for each leg of a resolved chain that the account's limit checks.

    A need is what the legs so far have spent, less what they have paid in or freed.
    """
    resolved_legs, need_by_group = {resolved.leg: resolved for resolved in chain.plan.resolved}, Counter[int]()
    for leg, (event, groups) in enumerate(zip(unpack(chain.rows), chain.plan.sides, strict=True)):
        amount, returned = resolved_legs[leg][2:] if leg in resolved_legs else (event.amount, 0)
        ends = [(event.debit, groups.debit), (event.credit, groups.credit)]
        is_swapped = (side is AccountSide.CREDIT) != (event.kind == Kind.REVERSE)
        (spender, spender_group), (payee, payee_group) = ends[::-1] if is_swapped else ends
        if payee == account and event.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
            need_by_group[payee_group] -= amount
        elif spender == account and event.kind in (Kind.COMMIT, Kind.RELEASE):
            need_by_group[spender_group] -= returned
        elif spender == account:
            need_by_group[spender_group] += amount
            if not event.flags & Flag.FORCE:
                yield leg, need_by_group.total(), spender_group, need_by_group[spender_group]


def _list_account_ids(chain: PlannedTransaction) -> list[bytes]:
    offsets = (start + field for start in range(0, len(chain.rows), RECORD_BYTES) for field in (8 * DEBIT, 8 * CREDIT))
    return [chain.rows[offset : offset + 16] for offset in offsets]


def _list_spread_accounts(chain: PlannedTransaction) -> list[bytes]:
    """Return the accounts that a transaction uses in several groups."""
    if chain.leg_count == 1:
        return []
    placements = set(
        zip(_list_account_ids(chain), (group for groups in chain.plan.sides for group in groups), strict=True)
    )
    return sorted(account for account, count in Counter(account for account, _ in placements).items() if count > 1)
