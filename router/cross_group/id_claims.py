"""Claims the ids of a batch in their claim groups before the batch is posted. See
`engine.core.cross_group.id_claims`.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.id_claims import add_coordinator_hints, build_claims, mask_time_ordered
from engine.core.cross_group.plan import LegGroups, chain_starts, locate_accounts
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import ID, LAST_WORD, LINKED_BIT, Words
from engine.core.outcomes import Outcome
from engine.core.placement import compute_account_slots
from engine.peer.v1.peer_service_pb2 import ClaimIdsRequest, ClaimIdsResponse
from engine.rpc.cross_group.lanes import Lanes
from engine.rpc.cross_group.origin import Origin
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, after_unknown, unavailable
from engine.rpc.messages.batch import SHARED_BATCH_WAIT_S
from engine.rpc.tcp_transport.frames import CLAIM_IDS, Metadata
from router.cross_group.claims import review_lost_claims
from router.cross_group.earlier_refusals import report_earlier_refusals
from router.cross_group.refusals import record_unused_ids
from router.directory import ClusterDirectory, Placement
from router.posting.background_work import UNRESPONSIVE_RETRY_MS
from router.posting.batch_results import BatchResults
from router.posting.classify import RowIndexes, expand_to_chains, split_by_key
from router.split.split_map import SplitMap

STALE_PAUSE_S: Final = 0.02

_ClaimTask = asyncio.Task[ClaimIdsResponse | Fault]


class IdClaimer:
    """Sends the id claims of all batches of one router."""

    def __init__(self, directory: ClusterDirectory, get_splits: Callable[[], SplitMap]) -> None:
        self._directory, self._get_splits = directory, get_splits
        self._requests = set[_ClaimTask]()
        """The requests in progress, including those for which a shared batch has stopped waiting."""

    async def claim(
        self, transfers: Words, lanes: Lanes, origin: Origin, splits: SplitMap, *, is_shared: bool
    ) -> tuple[RowIndexes, BatchResults]:
        """Claim the ids of valid transfers, shape (n, 16), which form complete chains.

        Returns the indexes of the transfers that may be posted, and results with a conflict or a fault for the others.
        """
        results = BatchResults(len(transfers))
        coordinators = _locate_coordinators(transfers, self._directory, self._get_splits())
        claims = add_coordinator_hints(build_claims(transfers), coordinators)
        conflicts, failures, stored_rows, retried_rows = await self._send_claims(
            claims, origin.sent_as.caller, origin.deadline_s, is_shared
        )
        retried_rows = retried_rows if splits.splits else retried_rows[:0]
        if not (failures or len(retried_rows) or conflicts.any()):
            return np.arange(len(transfers)), results
        is_blocked = np.zeros(len(transfers), np.bool_)

        def fail(rows: RowIndexes, fault: Fault) -> None:
            # A single caller's other transfers may need the money that these bring.
            rows = expand_to_chains(transfers, rows) if is_shared else np.arange(len(transfers))
            results.fail(rows[~is_blocked[rows]], fault)
            is_blocked[rows] = True

        for rows, fault in failures:
            fail(rows, fault)
        conflicts[is_blocked] = 0
        if conflicts.any():
            try:
                conflicts[await _find_retries(transfers, stored_rows, is_blocked, lanes, origin)] = 0
                is_blocked[await self._refuse(transfers, conflicts, results, lanes, origin)] = True
            except CallFailed as error:
                fail(np.flatnonzero(conflicts), error.fault)
        if len(retried_rows := retried_rows[~is_blocked[retried_rows]]):
            homes = _locate_homes(transfers, self._directory.placement)
            sides = splits.route_batch(transfers, homes, routes_chains=bool(self._directory.chain_routing)).sides
            try:
                is_blocked[
                    await report_earlier_refusals(transfers, retried_rows, homes, sides, results, lanes, origin)
                ] = True
            except CallFailed as error:
                fail(retried_rows, after_unknown(error.fault))
        return np.flatnonzero(~is_blocked), results

    async def _send_claims(
        self, claims: Words, caller: Metadata, deadline_s: float, is_shared: bool
    ) -> tuple[npt.NDArray[np.uint8], list[tuple[RowIndexes, Fault]], dict[int, int], RowIndexes]:
        """Return the conflict of each claim or 0, and the indexes of the claims that got a fault instead.

        The third result has the claim group of each claim whose only conflict is that the group has stored its id.
        The fourth has the indexes of all claims whose ids were used before.
        """
        conflicts, failures = np.zeros(len(claims), np.uint8), list[tuple[RowIndexes, Fault]]()
        rows, stored_rows = np.arange(len(claims)), dict[int, int]()
        is_first = np.ones(len(claims), np.bool_)
        while len(rows):
            placement, stale_rows = self._directory.placement, list[RowIndexes]()
            slots = compute_account_slots(claims, 0, placement.hash_seed, placement.placement_hash)
            groups = placement.group_of_slot[slots]
            parts = {int(groups[part[0]]): part for part in split_by_key(rows, groups[rows])}
            payloads = {group: claims.take(part, axis=0).tobytes() for group, part in parts.items()}
            for group, response in (await self._request_all(payloads, caller, deadline_s, is_shared)).items():
                if not isinstance(response, Fault):
                    conflicts[parts[group]] = np.frombuffer(response.conflicts, np.uint8)
                    if response.is_first:
                        is_first[parts[group]] = np.frombuffer(response.is_first, np.bool_)
                    if response.stored_indexes:
                        stored_rows |= dict.fromkeys(parts[group][response.stored_indexes[:]].tolist(), group)
                elif response.reason != Reason.PLACEMENT_STALE:
                    failures.append((parts[group], response))
                elif asyncio.get_running_loop().time() + STALE_PAUSE_S < deadline_s:
                    stale_rows.append(parts[group])
                else:
                    failures.append((parts[group], _CLAIMS_MOVING))
            if not stale_rows:
                break
            rows = np.sort(np.concatenate(stale_rows))
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    await self._directory.refresh_shared()
            if self._directory.placement is placement:
                await asyncio.sleep(STALE_PAUSE_S)
        is_first[list(stored_rows)] = False
        return conflicts, failures, stored_rows, np.flatnonzero(~is_first)

    async def _request_all(
        self, payloads: dict[int, bytes], caller: Metadata, deadline_s: float, is_shared: bool
    ) -> dict[int, ClaimIdsResponse | Fault]:
        """Send each group its claims. A shared batch does not wait for unresponsive groups after another responded."""
        if len(payloads) == 1:
            ((group, payload),) = payloads.items()
            return {group: await self._request(group, payload, caller, deadline_s)}
        tasks = {
            asyncio.create_task(self._request(group, payload, caller, deadline_s)): group
            for group, payload in payloads.items()
        }
        self._requests.update(tasks)
        for task in tasks:
            task.add_done_callback(self._requests.discard)
        _, pending = await asyncio.wait(
            tasks, return_when=asyncio.FIRST_COMPLETED if is_shared else asyncio.ALL_COMPLETED
        )
        while responsive := [task for task in pending if not self._is_unresponsive(tasks[task])]:
            pending -= (await asyncio.wait(responsive, timeout=SHARED_BATCH_WAIT_S))[0]
        return {group: task.result() if task.done() else _unresponsive_fault(group) for task, group in tasks.items()}

    def _is_unresponsive(self, group: int) -> bool:
        return group in self._directory.clients and self._directory.client(group).is_unresponsive

    async def _request(
        self, group: int, payload: bytes, caller: Metadata, deadline_s: float
    ) -> ClaimIdsResponse | Fault:
        request = ClaimIdsRequest(cluster_id=self._directory.config.cluster_id, group=group, claims=payload)
        try:
            client = self._directory.client(group)
            with client.expect_prompt_response():
                response = await client.call(CLAIM_IDS, request.SerializeToString(), deadline_s, caller)
        except CallFailed as error:  # Whatever happened to the claims, no transfer has been sent.
            is_unknown = error.fault.reason == Reason.FATE_UNKNOWN
            return _unresponsive_fault(group) if is_unknown else error.fault._replace(logged=Logged.NO)
        return ClaimIdsResponse.FromString(response)

    async def _refuse(
        self,
        transfers: Words,
        conflicts: npt.NDArray[np.uint8],
        results: BatchResults,
        lanes: Lanes,
        origin: Origin,
    ) -> RowIndexes:
        """Store the outcomes of the chains that lost a claim, and return their indexes. Raises `CallFailed`.

        A chain that a group has logged is left out. It was posted before claims were needed, so it is a retry and must
        get its stored outcome, although another transfer has claimed its id since. For the same reason, a conflict is
        named after the logged transfer instead of the claim.
        """
        if not conflicts.any():
            return np.empty(0, np.int64)
        rows = expand_to_chains(transfers, np.flatnonzero(conflicts))
        logged_rows, logged_conflicts = await review_lost_claims(
            transfers[rows], np.flatnonzero(conflicts[rows]).tolist(), self._directory.groups, lanes, origin
        )
        conflicts[rows[list(logged_conflicts)]] = list(logged_conflicts.values())
        rows = np.delete(rows, logged_rows)
        outcomes = np.where(conflicts[rows], conflicts[rows], Outcome.CHAIN_FAILED)
        unused_rows = rows[conflicts[rows] == 0]
        chain_numbers = np.searchsorted(chain_starts(transfers), unused_rows, side="right")
        placement = self._directory.placement

        async def record(legs: RowIndexes) -> None:
            sides = [LegGroups(*side) for side in _locate_homes(transfers[legs], placement).tolist()]
            results.store_refused_ids(legs, await record_unused_ids(lanes, origin, transfers[legs], sides))

        await asyncio.gather(*map(record, split_by_key(unused_rows, chain_numbers)))
        results.results["outcome"][rows] = outcomes
        return rows


async def _find_retries(
    transfers: Words, stored_rows: dict[int, int], is_blocked: npt.NDArray[np.bool_], lanes: Lanes, origin: Origin
) -> list[int]:
    """Return the `stored_rows` under whose ids their claim groups have no different transfer. Raises `CallFailed`."""
    if not (doubted_rows := sorted(row for row in stored_rows if not is_blocked[row])):
        return []
    rows, groups = expand_to_chains(transfers, np.array(doubted_rows)), sorted(set(stored_rows.values()))
    indexes = np.searchsorted(rows, doubted_rows).tolist()
    _, conflicts = await review_lost_claims(transfers[rows], indexes, groups, lanes, origin)
    return [row for row, index in zip(doubted_rows, indexes, strict=True) if index not in conflicts]


def expects_implicit_claims(transfers: Words, directory: ClusterDirectory, splits: SplitMap) -> bool:
    """Return whether the claim group of each id will probably be the first to store its transfer.

    That is the group of a chain's first debit, if the chain has no other group than its coordinator. The groups check
    this themselves (`engine.service.cross_group.writing.implicit_claims`).
    """
    if not mask_time_ordered(transfers).all():
        return False
    placement = directory.placement
    hash_arguments = placement.hash_seed, placement.placement_hash
    claim_groups = placement.group_of_slot.take(compute_account_slots(transfers, ID, *hash_arguments))
    homes = _locate_homes(transfers, placement)
    sides = splits.route_batch(transfers, homes, routes_chains=bool(directory.chain_routing)).sides
    if not (transfers[:, LAST_WORD] & LINKED_BIT).any():
        return bool((claim_groups == sides[:, 0]).all())
    starts = chain_starts(transfers)
    leg_counts = np.diff(starts, append=len(transfers))
    first_groups, coordinators = (
        sides[starts, 0].repeat(leg_counts),
        sides[starts + leg_counts - 1, 1].repeat(leg_counts),
    )
    is_known_group = (sides == first_groups[:, None]) | (sides == coordinators[:, None])
    return bool((claim_groups == first_groups).all() and is_known_group.all())


def _locate_homes(transfers: Words, placement: Placement) -> Sides:
    homes = locate_accounts(transfers, placement.group_of_slot, placement.hash_seed, placement.placement_hash)
    placement.pinned_accounts.correct_sides(transfers, homes)
    return homes


def _locate_coordinators(transfers: Words, directory: ClusterDirectory, splits: SplitMap) -> npt.NDArray[np.uint16]:
    """Return the group of each chain's last credit for all of its legs. That group usually decides the chain."""
    homes = _locate_homes(transfers, directory.placement)
    sides = splits.route_batch(transfers, homes, routes_chains=bool(directory.chain_routing)).sides
    starts = chain_starts(transfers)
    leg_counts = np.diff(starts, append=len(transfers))
    coordinators: npt.NDArray[np.uint16] = sides[starts + leg_counts - 1, 1].repeat(leg_counts)
    return coordinators


def _unresponsive_fault(group: int) -> Fault:
    message = f"group {group} must first check that this id is unique, but does not respond; retry with the same ids"
    return unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=group, retry_after_ms=UNRESPONSIVE_RETRY_MS)


_CLAIMS_MOVING: Final = unavailable(
    Reason.NOT_READY,
    "this id cannot be checked for uniqueness while accounts are moving to another group; retry with the same ids",
)
