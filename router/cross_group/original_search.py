"""Finds the original of a commit, release, adjustment or reversal between two split accounts.

**The problem.** With chain routing, a leg between two split accounts runs in the group of its chain's anchors
(`router.split.split_map`). Its own accounts do not reveal that group. A refund of only that leg therefore starts in a
group that may not have the original, and a refusal would be permanent.

**The steps.**

1. The transaction goes to its own anchor group. If that group knows neither the transaction nor the original, it logs
   nothing and redirects the transaction (`engine.core.kernel.routes`).
2. The router asks every group for the original. A group rejects a router that has missed a cutover.
3. If all accounts of the transaction are split, its plan may omit the anchor group. The router therefore logs the
   result of its search there, as a claim (`engine.core.cross_group.id_claims`). Every attempt follows the first claim.
   If that claim is "missing" and the chain has several originals, further claims record which of them are missing.
4. The router posts the transaction in the groups of its originals, or has it refused.

**The invariant.** No attempt is refused for a missing original while another attempt is posted or
refused differently. `tests/model/original_search.py` checks this.

**After a crash.** A claim needs no recovery. The caller's retry takes the same steps, and follows that claim.

**Example.** A sale in group 2 includes a commission from a shop to the fee account, which was split last and has its
home in group 0. Group 0 redirects the refund of that commission. The router finds the commission in group 2, claims
"found" in group 0, and posts the refund in group 2. A slower attempt that searched before the sale loses its claim of
"missing", searches again, and receives the stored outcome from group 2.
"""

import asyncio
import hashlib
from collections.abc import Mapping
from typing import Final

from engine.commit_driver.items import Origin, SearchClaimsItem
from engine.core.cross_group.id_claims import CLAIM_BYTES
from engine.core.formats.records import Words
from engine.rpc.faults import CallFailed, stale_placement
from router.cross_group.lookups import start_lookups
from router.cross_group.planner import TransactionPlanner
from router.posting.batch import BatchContext
from router.posting.classify import list_accounts, locate_homes

ROUTE_OUTDATED: Final = stale_placement("an account of this transfer was split; retry with the same ids")
_CLAIM_LOST: Final = stale_placement("a leader changed during the search for an original; retry with the same ids")
_CLAIM_PERSON: Final = b"original search"
"""The BLAKE2b personalization of a claim's id. Claims are stored, so it must never change."""


async def search_originals(context: BatchContext, transfers: Words, planner: TransactionPlanner) -> None:
    """Give a planner the originals that it has not found in their usual groups. Raises `CallFailed`.

    `transfers` holds the transaction's legs, shape (n, 16).
    """
    splits = context.network.splits
    if accounts := [account for account in planner.list_unexplained_accounts() if account not in splits.map]:
        newest_map = await splits.fetch_map(accounts, context.deadline_s)
        if not newest_map.has_none_of(accounts):
            raise CallFailed(ROUTE_OUTDATED)
    await _ask_all_groups(context, planner)
    if not all(account in splits.map for account in list_accounts(transfers)):
        return
    homes = locate_homes(transfers, context.network.placement)[0]
    anchor_group = splits.map.route_batch(transfers, homes, routes_chains=True).sides.item(0)
    outside_legs = planner.list_originals_outside(anchor_group)
    if (is_found := planner.has_all_originals) and not outside_legs:
        return
    (has_won,) = await _claim_results(context, anchor_group, {_hash_search(planner.rows): is_found})
    if is_found == has_won:  # The first attempt found every original.
        if not is_found:
            await _ask_all_groups(context, planner)
        return
    missing_legs = set(outside_legs if is_found else planner.list_missing_legs())
    if len(planner.original_ids) > 1:
        missing_legs = await _agree_on_missing_legs(context, anchor_group, planner, missing_legs)
    planner.forget_originals(missing_legs)


async def _agree_on_missing_legs(
    context: BatchContext, group: int, planner: TransactionPlanner, own_missing_legs: set[int]
) -> set[int]:
    """Claim for each leg of a refused chain whether its original is missing, and return the legs for which that holds.

    The originals that were found determine the plan, and so the coordinator and the leg of the refusal.
    """
    legs, chain_hash = sorted(planner.original_ids), _hash_search(planner.rows)
    claims = {_hash_search(chain_hash + leg.to_bytes(2, "little")): leg not in own_missing_legs for leg in legs}
    has_won = await _claim_results(context, group, claims)
    missing_legs = {leg for leg, is_own in zip(legs, has_won, strict=True) if (leg in own_missing_legs) == is_own}
    if not missing_legs.issuperset(planner.list_missing_legs()):
        await planner.look_up_originals(context)
        await _ask_all_groups(context, planner)
    return missing_legs


async def _ask_all_groups(context: BatchContext, planner: TransactionPlanner) -> None:
    """Look up the originals between split accounts. An unavailable group matters only if an original stays missing."""
    splits = context.network.splits.map
    if not (legs := planner.list_legs_to_search(splits)):
        return
    lookups = [
        asyncio.create_task(planner.look_up_in_groups(context, [(leg, group) for leg in legs]))
        for group in context.network.placement.groups
    ]
    failure = None
    try:
        for lookup in asyncio.as_completed(lookups):
            try:
                await lookup
            except CallFailed as error:
                failure = error.fault
            if not planner.list_legs_to_search(splits):
                return
    finally:
        for task in lookups:
            task.cancel()
    if failure is not None:
        raise CallFailed(failure)


def _hash_search(data: bytes) -> bytes:
    """Return the id of the claim for some packed transfers, or for the hash of a chain with the index of a leg."""
    return hashlib.blake2b(data, digest_size=16, person=_CLAIM_PERSON).digest()


async def _claim_results(context: BatchContext, group: int, is_found_by_id: Mapping[bytes, bool]) -> list[bool]:
    """Log the results of searches, and return for each whether the first logged result is the same."""
    claims = [(claim_id + bytes([is_found])).ljust(CLAIM_BYTES, b"\0") for claim_id, is_found in is_found_by_id.items()]
    # Only combined requests carry these claims, and those requests cannot carry a trace context.
    origin = Origin(context.origin.sent_as._replace(caller=()), context.deadline_s)
    has_won = list[bool]()
    for _, item in start_lookups(
        context._replace(origin=origin), SearchClaimsItem, [(claim, group) for claim in claims]
    ):
        if (conflicts := await item.wait()) is None:
            raise CallFailed(_CLAIM_LOST)
        has_won += [not conflict for (conflict,) in conflicts]
    return has_won
