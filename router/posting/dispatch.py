"""Sends each transfer of a batch along its posting path, and collects the results in the order of the batch.

The paths (local, single transfer, vectorized and general) run concurrently. The package docstring describes them.
`batch_order` decides which transfers must wait for earlier ones.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.batch_routing import locate_plain_posts, partition_unlinked
from engine.core.bounds import LEGACY_CHAIN_LEGS_MAX
from engine.core.cross_group.driver import leg_outcomes
from engine.core.cross_group.move_legs import has_same_transfers, list_caller_legs
from engine.core.cross_group.plan import LegGroups, PlanFault, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import TransactionState
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import Words, as_words
from engine.core.id_tables import RecentIds
from engine.core.outcomes import Outcome
from engine.core.variable_legs import find_variable_legs, has_variable_leg
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, outcome_unknown, unavailable
from engine.rpc.responses import Results
from engine.rpc.steps import StepRequestOptions
from router.posting.background_work import (
    BackgroundRow,
    BackgroundWork,
    PostingWork,
    start_parts,
)
from router.posting.batch_order import DeferredPoster, plan_tentative_pass
from router.posting.batch_results import BatchResults
from router.posting.bucket_chains import drive_on_buckets
from router.posting.chain_window import ChainWindow
from router.posting.claims import IdClaim, IdClaimRegistry, find_id_conflicts, record_unused_ids
from router.posting.classify import (
    ClassifiedBatch,
    RowIndexes,
    classify_batch,
    confine_internal_accounts,
    exclude_rows,
    expand_to_chains,
    find_balancing_rows,
    find_full_reversals,
    list_accounts,
    split_by_group_pair,
)
from router.posting.coordinator_choice import choose_coordinator
from router.posting.general_driver import (
    ENTANGLED_AMOUNTS,
    PLAN_FAULT_MESSAGES,
    VARIABLE_LEGS_UNSUPPORTED,
    GeneralDriver,
    OriginalElsewhere,
    PlanWithdrawn,
    StepReply,
    TransactionPlanner,
    query_group,
)
from router.posting.local_driver import LocalDriver
from router.posting.merge_queue import MergeQueue, build_merge_key, is_bulk_call
from router.posting.merged_batch import VECTORIZED_ROWS_MAX, BatchPart
from router.posting.merged_posts import LocalPart, MergedPostSender
from router.posting.network import (
    COMMIT_INTERVAL_S,
    RESERVATION_INTERVAL_S,
    BatchContext,
    GroupNetwork,
)
from router.posting.single_transfer import SenderPair, SingleTransferDriver
from router.posting.vectorized_driver import VectorizedDriver

FEW_ROWS_MAX: Final = 8
"""A batch with at most this many unlinked cross-group transfers is divided by pair of groups.

A transfer that is alone in its pair can then take the single-transfer path, which is cheaper than the vectorized path.
"""
PLAN_ATTEMPTS_MAX: Final = 8
"""The maximum number of attempts to assign a transaction's legs to groups.

Another attempt is needed if an original transfer ran elsewhere, or if a concurrent request has changed its remainder.
"""
NS_PER_S: Final = 1_000_000_000
CONFLICT_POLL_S_MIN: Final = 0.005
CONFLICT_POLL_S_MAX: Final = 0.1
"""The longest pause between checks of whether a conflicting transfer with the same id has ended."""
_NO_ROWS: Final = np.empty(0, np.int64)
ORIGINAL_CHANGING: Final = outcome_unknown(
    "the original transfer of this chain is being changed by another request; retry with the same ids"
)
_ID_IN_PROGRESS: Final = unavailable(
    Reason.DEADLINE_PASSED,
    "another transfer with this id is in progress and its outcome is not known yet; this transfer was "
    "not posted; retry shortly",
)

PartialResultsCallback: TypeAlias = Callable[[BatchResults, RowIndexes], None]
ABORT_DELAY_S_MIN: Final = 30.0
"""The minimum time before recovery workers may abort a transaction, even if the request's deadline is shorter.

A patient caller retries with requests of a few seconds each. An earlier abort would refuse a payment that has the
funds.
"""

GroupsToCheck: TypeAlias = dict[int, set[int]]
"""Maps a transfer's index in the batch to the groups that may have logged its id for a different transfer."""


@dataclass(frozen=True, slots=True)
class PostingState:
    """The state that all batches and single posts of one router share."""

    recent: RecentIds | None = None
    """Caches the groups of recent ids."""
    claims: IdClaimRegistry = field(default_factory=IdClaimRegistry)
    unfinished: BackgroundWork = field(default_factory=lambda: BackgroundWork(lambda _: False))
    merge_queue: MergeQueue = field(default_factory=MergeQueue)


class BatchDispatcher:
    """Posts one batch of valid transfers, shape (n, 16), to their groups. The batch contains only complete chains."""

    def __init__(
        self,
        transfers: Words,
        network: GroupNetwork,
        sent_as: StepRequestOptions,
        deadline_s: float,
        state: PostingState,
        merged_sender: MergedPostSender | None = None,
    ) -> None:
        """Work out the groups of each transfer without sending anything.

        `deadline_s` is on the event loop's clock. Without `merged_sender`, the batch's local transfers are not merged.
        """
        remaining_s = deadline_s - asyncio.get_running_loop().time()
        self._deadline_s = deadline_s
        self._deadline_ns = time.time_ns() + int(max(remaining_s, ABORT_DELAY_S_MIN) * NS_PER_S)
        self._transfers, self._network, self._sent_as = transfers, network, sent_as
        self._state, self._recent, self._merged_sender, self._is_shared = state, state.recent, merged_sender, False
        homes = locate_plain_posts(transfers, network.group_of_slot, network.hash_seed, network.placement_hash)
        self._is_plain, self._variable_rows = homes is not None, _NO_ROWS
        if homes is None:
            homes = confine_internal_accounts(transfers, network.home_groups(transfers))
            self._variable_rows = np.concatenate((find_balancing_rows(transfers), find_full_reversals(transfers)))
        self.sides, by_map = network.splits.map.route_batch(transfers, homes)
        """The debit group and credit group of each of the batch's `n` transfers, shape (n, 2)."""
        self._context = BatchContext(
            transfers,
            self.sides,
            by_map,
            network,
            sent_as,
            deadline_s,
            self._deadline_ns,
            expects_replays=sent_as.attempt > 1,
        )
        self._results = BatchResults(len(transfers))
        self._windows: defaultdict[frozenset[int], ChainWindow] = defaultdict(ChainWindow)
        self._groups_to_check: GroupsToCheck = {}
        """The id conflicts that were detected before the transfers were deferred."""

    @property
    def _local(self) -> LocalDriver:
        """A driver for the local transfers. It is not stored, because a reference cycle would keep the batch alive."""
        return LocalDriver(self._context, self._results, self._redirect)

    def note_earlier_placement(self, sides: Sides) -> None:
        """Record that an earlier attempt sent these transfers to the groups in `sides`, under an outdated placement.

        An id that another transfer has used since then stays assigned to that transfer.
        """
        if self._recent:
            own_rows = np.delete(np.arange(len(sides)), list(self._recent.check_and_record(self._transfers, sides)))
            self._recent.overwrite(self._transfers[own_rows], self.sides[own_rows])

    async def run(self) -> BatchResults:
        """Post the batch of a single caller.

        Every transfer ends with an outcome or a fault, or is marked as routed by an outdated placement.
        """
        unsent_rows = plan_tentative_pass(self._context, is_plain=self._is_plain)
        if unsent_rows is None:
            return await self._run_at_once()
        await DeferredPoster(self._context, self._results, self._post_deferred).run(self._run_tentatively(unsent_rows))
        return self._results

    async def _run_tentatively(self, unsent_rows: RowIndexes) -> None:
        """Post the transfers that their groups accept at once, and defer all others, including `unsent_rows`."""
        if self._state.unfinished.find_running(self._transfers, self._sent_as.attempt):
            self._results.defer(np.arange(len(self._transfers)))  # Their stages attach to the running work.
            return
        self._context = self._context._replace(is_tentative=True)
        claim, self._groups_to_check, contested_rows = self._claim_ids(_NO_ROWS)
        if len(contested_rows):
            unsent_rows = np.union1d(unsent_rows, contested_rows)
        if len(unsent_rows):
            self._results.defer(unsent_rows)
        await self._post_claimed(claim, unsent_rows)

    async def _post_deferred(self, rows: RowIndexes, is_tentative: bool, expects_replays: bool) -> None:
        """Post deferred transfers through a separate dispatcher, and merge its results."""
        transfers = self._transfers.take(rows, axis=0)
        dispatcher = BatchDispatcher(transfers, self._network, self._sent_as, self._deadline_s, self._state)
        dispatcher._context = dispatcher._context._replace(expects_replays=expects_replays)
        if checks := self._groups_to_check:
            dispatcher._groups_to_check = {
                index: checks[row] for index, row in enumerate(rows.tolist()) if row in checks
            }
        if not is_tentative:
            self._results.merge_resent(rows, await dispatcher._run_at_once())
            return
        await dispatcher._run_tentatively(_NO_ROWS)
        self._results.merge_resent(rows, dispatcher._results)
        self._results.is_deferred[rows] = dispatcher._results.is_deferred

    async def _post_claimed(self, claim: IdClaim, excluded_rows: RowIndexes) -> None:
        """Post all transfers except `excluded_rows` concurrently, and then release the claim on their ids."""
        try:
            if self._is_plain and len(self._transfers) > FEW_ROWS_MAX and not len(excluded_rows):
                await self._post_plain()
            else:
                await self._post(exclude_rows(classify_batch(self._transfers, self.sides), excluded_rows))
        finally:
            claim.release(None, self._rows_in_doubt())

    async def _run_at_once(self) -> BatchResults:
        """Post transfers of which none must wait for another, and let the groups refuse them."""
        if running_rows := self._state.unfinished.find_running(self._transfers, self._sent_as.attempt):
            return await self._run_parts(running_rows, None, self._deadline_s)
        claim, groups_to_check, contested_rows = self._claim_ids(_NO_ROWS)
        await self._post_claimed(claim, contested_rows)
        if len(contested_rows):  # These rows go last, because the conflicting transfer may be in this same batch.
            await self._post_contested(classify_batch(self._transfers, self.sides), contested_rows, groups_to_check)
        return self._results

    async def run_shared(self, on_partial: PartialResultsCallback | None = None) -> BatchResults:
        """Post a batch that several callers share, and give slow transfers a retryable fault instead of waiting for
        them.

        If some transfers finish well before the others, `on_partial` is called with the results so far and their
        indexes.
        """
        self._is_shared = True
        running_rows = self._state.unfinished.find_running(self._transfers, self._sent_as.attempt)
        return await self._run_parts(running_rows, on_partial, None)

    async def _run_parts(
        self, earlier_rows: dict[int, BackgroundRow], on_partial: PartialResultsCallback | None, until_s: float | None
    ) -> BatchResults:
        """Post the batch's new transfers, and also wait for those that earlier requests started and left running.

        See `BackgroundWork.wait_for_parts` for the arguments.
        """
        already_running = np.array(list(earlier_rows), np.int64)
        classified_batch = exclude_rows(classify_batch(self._transfers, self.sides), already_running)
        claim, groups_to_check, contested_rows = self._claim_ids(already_running)
        running_parts = start_parts(self._plan_work(exclude_rows(classified_batch, contested_rows), by_pair=True))
        for running_part in running_parts:
            running_part.task.add_done_callback(partial(self._end_part, claim, running_part.rows))
        if len(contested_rows):
            groups = {*self.sides[contested_rows].flat}.union(*groups_to_check.values())
            posting = self._post_contested(classified_batch, contested_rows, groups_to_check)
            running_parts += start_parts([PostingWork(contested_rows, groups, posting)])
        report_partial = None if on_partial is None else partial(on_partial, self._results)
        return await self._state.unfinished.wait_for_parts(
            self._transfers, self._results, running_parts, earlier_rows, report_partial, until_s=until_s
        )

    async def _post(self, classified_batch: ClassifiedBatch) -> None:
        await _run_concurrently([work.run for work in self._plan_work(classified_batch)])

    async def _post_plain(self) -> None:
        """Post a batch of plain posts. If the batch can be merged with other calls, all of it is merged."""
        local_rows, cross_rows, groups = partition_unlinked(self.sides)
        sender, merge_key = self._merged_sender, build_merge_key(self._context, groups)
        if sender is None:
            send = None
        elif is_bulk_call(self._context):
            send = sender.send_bulk if len(groups) > 1 and len(_divide_part(cross_rows, self.sides)) == 1 else None
        else:
            send = sender.send if max(map(len, local_rows.values()), default=0) <= sender.call_rows_max else None
        if send is None or merge_key is None or self._find_unknown_groups(groups):
            await self._post(ClassifiedBatch(local_rows, cross_rows, []))
            return
        async with asyncio.TaskGroup() as handovers:
            local_part = LocalPart(
                send,
                self._local,
                local_rows,
                lambda group, rows: handovers.create_task(self._local.post(group, rows)),
            )
            await self._state.merge_queue.drive(self._build_batch_part(cross_rows, handovers, local_part), merge_key)

    # ---- Ids that other groups may have on record ----

    def _claim_ids(self, already_running: RowIndexes) -> tuple[IdClaim, GroupsToCheck, RowIndexes]:
        """Mark the batch's transfer ids as in use in this router, except for the indexes in `already_running`.

        Returns the claim, the groups that may have some of the ids for different transfers, and the indexes of the
        chains with such ids. The ids of those chains are left unclaimed.
        """
        earlier_groups = self._recent.check_and_record(self._transfers, self.sides) if self._recent else {}
        for row, groups in self._groups_to_check.items():
            earlier_groups[row] = groups.union(earlier_groups.get(row, ()))
        claim, conflicts = self._state.claims.claim(self._transfers, self.sides)
        if len(already_running):
            claim.release(already_running)
        if not earlier_groups and not conflicts:
            return claim, {}, _NO_ROWS
        groups_to_check = {
            row: {*conflicts.get(row, ()), *earlier_groups.get(row, ())}
            for row in {*earlier_groups, *conflicts}.difference(already_running.tolist())
        }
        contested_rows = expand_to_chains(self._transfers, np.array(sorted(groups_to_check), np.int64))
        claim.release(contested_rows)
        return claim, groups_to_check, contested_rows

    async def _post_contested(
        self, classified_batch: ClassifiedBatch, contested_rows: RowIndexes, groups_to_check: GroupsToCheck
    ) -> None:
        """Post the chains whose ids other groups may have logged for different transfers.

        Those groups are queried first, and again for as long as a conflicting transfer is in progress.
        """
        loop, pause_s = asyncio.get_running_loop(), CONFLICT_POLL_S_MIN
        while True:
            transfers, sides = self._transfers[contested_rows], self.sides[contested_rows]
            claim, conflicts = self._state.claims.claim(transfers, sides)
            earlier_groups = self._recent.check_and_record(transfers, sides) if self._recent else {}
            for index in {*earlier_groups, *conflicts}:
                groups_to_check.setdefault(int(contested_rows[index]), set()).update(
                    conflicts.get(index, ()), earlier_groups.get(index, ())
                )
            waiting_indexes = (
                expand_to_chains(transfers, np.array(sorted(conflicts), np.int64)) if conflicts else _NO_ROWS
            )
            claim.release(waiting_indexes)
            try:
                finished_rows, known_rows = await self._refuse_id_conflicts(
                    {row: groups_to_check[row] for row in contested_rows.tolist() if groups_to_check.get(row)}
                )
                claim.release(np.flatnonzero(np.isin(contested_rows, finished_rows)))
                postable_rows = np.setdiff1d(np.delete(contested_rows, waiting_indexes), finished_rows)
                if self._recent and len(new_rows := np.setdiff1d(postable_rows, known_rows)):
                    self._recent.overwrite(self._transfers[new_rows], self.sides[new_rows])
                if len(postable_rows):
                    other_rows = np.setdiff1d(np.arange(len(self._transfers)), postable_rows)
                    await self._post(exclude_rows(classified_batch, other_rows))
            finally:
                claim.release(None, self._rows_in_doubt(contested_rows))
            contested_rows = np.setdiff1d(contested_rows[waiting_indexes], finished_rows)
            if not len(contested_rows):
                return
            if loop.time() + pause_s >= self._deadline_s:
                self._results.fail(contested_rows, _ID_IN_PROGRESS)
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, CONFLICT_POLL_S_MAX)

    def _rows_in_doubt(self, rows: RowIndexes | None = None) -> RowIndexes:
        """Return the transfers that have no outcome but may still be logged.

        The result holds indexes into `rows`, or into the whole batch if `rows` is None.
        """
        outcomes = self._results.results["outcome"]
        if rows is not None:
            outcomes = outcomes[rows]
        if np.count_nonzero(outcomes) == len(outcomes):
            return _NO_ROWS
        without_outcome = np.flatnonzero(outcomes == 0)
        return without_outcome[self._results.mask_in_doubt(without_outcome if rows is None else rows[without_outcome])]

    def _end_part(self, claim: IdClaim, rows: RowIndexes, _: "asyncio.Task[None]") -> None:
        claim.release(rows, rows[self._rows_in_doubt(rows)])

    def _plan_work(self, classified_batch: ClassifiedBatch, *, by_pair: bool = False) -> list[PostingWork]:
        """Return the coroutines that post a batch: per group, per set of unlinked transfers and per cross-group chain.

        With `by_pair`, the unlinked transfers of each pair of groups get a coroutine that ends on its own, so that
        their results can be reported before those of a slow group. These coroutines still share one vectorized driver.
        """
        post = self._post_variable if len(self._variable_rows) else self._local.post
        posting_jobs = [PostingWork(rows, {group}, post(group, rows)) for group, rows in classified_batch.local.items()]
        unlinked_rows, general_chains = classified_batch.batched, classified_batch.general
        if len(self._variable_rows):  # Only the general path checks that both groups support a balancing reservation.
            is_general = find_variable_legs(self._transfers)[unlinked_rows]
            general_chains = [*general_chains, *unlinked_rows[is_general, None]]
            unlinked_rows = unlinked_rows[~is_general]
        if len(unlinked_rows):
            # `_exclude_unsupported` can wait for a slow group, and must not hold up the other pairs.
            by_pair |= len(unlinked_rows) <= FEW_ROWS_MAX or bool(len(self._variable_rows))
            for row_subset in split_by_group_pair(unlinked_rows, self.sides) if by_pair else [unlinked_rows]:
                for rows in _divide_part(row_subset, self.sides):
                    groups = set(
                        self.sides[rows[0]].tolist() if by_pair else _find_groups(self.sides.take(rows, axis=0))
                    )
                    posting_jobs.append(PostingWork(rows, groups, self._post_batched(rows, groups)))
        posting_jobs += [
            PostingWork(rows, {*self.sides[rows].flat}, self._post_general(rows)) for rows in general_chains
        ]
        return posting_jobs

    async def _refuse_id_conflicts(self, groups_to_check: GroupsToCheck) -> tuple[RowIndexes, RowIndexes]:
        """Refuse the chains whose ids other groups have logged for different transfers.

        Returns the indexes of the transfers that are finished, and those of all transfers whose ids those groups know.
        """
        if not groups_to_check:
            return _NO_ROWS, _NO_ROWS
        try:
            id_conflicts, known_rows = await find_id_conflicts(self._context, groups_to_check)
            for conflict in id_conflicts:
                sides = tuple(LegGroups(*side) for side in self.sides[conflict.rows].tolist())
                transaction = build_transaction(
                    self._transfers[conflict.rows].tobytes(), TransactionPlan(sides, sides[-1].credit)
                )
                driver = self._build_driver(transaction)
                self._results.store_general(conflict.rows, driver, conflict.logged, replayed=False)
                await self._refuse_unused_ids(conflict.rows, driver, conflict.logged)
        except CallFailed as error:  # The lookup or the refusal is incomplete, so post none of these.
            rows = expand_to_chains(self._transfers, np.array(sorted(groups_to_check)))
            self._results.fail(rows, error.fault)
            return rows, rows
        return np.concatenate([_NO_ROWS, *(conflict.rows for conflict in id_conflicts)]), np.array(
            sorted(known_rows), np.int64
        )

    async def _post_variable(self, group: int, rows: RowIndexes) -> None:
        """Post transfers that run entirely in one group, some of which may have variable amounts."""
        if len(rows := await self._exclude_unsupported(rows, in_order=not self._is_shared)):
            await self._local.post(group, rows)

    async def _exclude_unsupported(self, rows: RowIndexes, *, in_order: bool = False) -> RowIndexes:
        """Give a fault to the balancing transfers and full reversals that a group might validate by one bucket alone.

        Only a group of an earlier release does so. If `in_order`, all later transfers fail too. Returns the others.
        """
        checked_rows = np.intersect1d(rows, self._variable_rows)
        try:
            await self._network.splits.require_recalls(list_accounts(self._transfers[checked_rows]), self._deadline_s)
        except CallFailed as error:
            chains = expand_to_chains(self._transfers, checked_rows)
            self._results.fail(failed_rows := rows[rows >= chains[0]] if in_order else chains, error.fault)
            return np.setdiff1d(rows, failed_rows)
        return rows

    async def _redirect(self, chains: Sequence[RowIndexes]) -> None:
        await _run_concurrently([self._post_general(chain, redirected=True) for chain in chains])

    # ---- The single-transfer path and the vectorized path ----

    async def _post_batched(self, rows: RowIndexes, groups: Set[int]) -> None:
        """Post unlinked cross-group transfers, which together touch `groups`."""
        if len(self._variable_rows):
            rows = await self._exclude_unsupported(rows)
        for group, fault in self._find_unknown_groups(groups).items():  # Reserve no money for such a group.
            touches_group = (self.sides[rows] == group).any(axis=1)
            self._results.fail(rows[touches_group], fault)
            rows = rows[~touches_group]
        if len(rows) == 1 and not self._context.is_tentative:
            await self._post_single(rows)
        elif len(rows):
            async with asyncio.TaskGroup() as handovers:
                may_merge = self._is_plain and not self._is_shared and not is_bulk_call(self._context)
                merge_key = build_merge_key(self._context, groups) if may_merge else None
                await self._state.merge_queue.drive(self._build_batch_part(rows, handovers), merge_key)

    def _find_unknown_groups(self, groups: Set[int]) -> dict[int, Fault]:
        """Return a fault for each of `groups` that is missing from this router's cluster.yml."""
        faults = {}
        for group in groups:
            try:
                self._network.sender_of(group)
            except CallFailed as error:
                faults[group] = error.fault
        return faults

    def _build_batch_part(
        self, rows: RowIndexes, handovers: asyncio.TaskGroup, local_part: LocalPart | None = None
    ) -> BatchPart:
        store = partial(self._store_settled, rows, handovers)
        return BatchPart(
            self._context, rows, self.sides.take(rows, axis=0), self._find_rerouted_rows, store, local_part
        )

    async def _post_single(self, rows: RowIndexes) -> None:
        participant, coordinator = self.sides[rows[0]].tolist()
        senders = SenderPair(self._network.sender_of(participant), self._network.sender_of(coordinator))
        single_driver = SingleTransferDriver(
            self._transfers[rows], senders, self._sent_as, self._deadline_ns, self._find_rerouted_rows
        )
        if await single_driver.drive_to_decision(self._deadline_s):
            interval_s = RESERVATION_INTERVAL_S if single_driver.opens_reservation else COMMIT_INTERVAL_S
            self._network.background.schedule(single_driver.rows_left, single_driver.finish, interval_s)
            self._results.store_single(int(rows[0]), single_driver, coordinator)
            return
        driver = await single_driver.to_vectorized(self._deadline_s)
        await driver.drive_to_decision(
            self._deadline_s, partial(driver.schedule_final_steps, background=self._network.background)
        )
        async with asyncio.TaskGroup() as handovers:
            self._store_settled(rows, handovers, np.arange(1), driver, np.arange(1))

    def _store_settled(
        self,
        part_rows: RowIndexes,
        handovers: asyncio.TaskGroup,
        indexes: RowIndexes,
        driver: VectorizedDriver,
        driver_rows: RowIndexes,
        final_results: Results | None = None,
    ) -> None:
        """Store the results that a vectorized driver has reached, and start the general path for transfers that need
        it.

        `part_rows[indexes]` are the transfers' indexes in the batch, and `driver_rows` their indexes in the driver.
        `final_results` holds their outcomes if all of them are known to have one.
        """
        rows = part_rows[indexes]
        if final_results is not None:
            self._results.store_outcomes(rows, final_results)
            self._results.note_log_indexes(driver.log_indexes)
            return
        self._results.store_vectorized(rows, driver, driver_rows)
        for index in np.flatnonzero(driver.is_general[driver_rows]).tolist():
            is_replayed, begun = bool(driver.replayed[driver_rows[index]]), driver.is_begun(driver_rows[index])
            handovers.create_task(self._post_general(rows[index : index + 1], replayed=is_replayed, begun=begun))

    async def _find_rerouted_rows(self, transfers: Words) -> npt.NDArray[np.bool_]:
        """Return a mask of the transfers that run in one group under the newest map of split accounts.

        The mask is all false if this batch's own map is still the newest. Raises `CallFailed`.
        """
        newest_map = await self._network.splits.fetch_map(list_accounts(transfers), self._deadline_s)
        if newest_map is self._network.splits.map:
            return np.zeros(len(transfers), np.bool_)
        homes = self._network.home_groups(transfers)
        by_map = newest_map.route_batch(transfers, homes).routed_by_map
        return np.zeros(len(transfers), np.bool_) if by_map is None else by_map

    # ---- The general path ----

    async def _post_general(
        self, rows: RowIndexes, *, redirected: bool = False, replayed: bool = False, begun: bool = False
    ) -> None:
        try:
            async with self._windows[frozenset(self.sides[rows].ravel().tolist())].admit(self._deadline_s):
                await self._drive(rows, redirected, replayed, begun)
        except CallFailed as error:
            self._results.fail(rows, error.fault)

    async def _drive(self, rows: RowIndexes, redirected: bool, replayed: bool, begun: bool) -> None:
        """Assign a transaction's legs to groups and drive it to its outcome.

        The assignment is repeated whenever a group reveals that an original transfer ran somewhere else.
        """
        planner = TransactionPlanner(
            self._transfers[rows].tobytes(), [LegGroups(*side) for side in self.sides[rows].tolist()]
        )
        splits = self._network.splits
        if planner.original_ids and (redirected or planner.leg_count > 1):
            await planner.look_up_originals(self._query_group)
        for _ in range(PLAN_ATTEMPTS_MAX):
            await self._move_legs_to_original_buckets(rows, planner)
            driver = await self._create_driver(planner, redirected)
            driver.is_begun, driver.replayed = begun, False if begun and driver.replayed is None else driver.replayed
            if not driver.states and not driver.own.is_cross_group and not redirected:
                redirected = await self._local.post_chain(rows, driver.own)
                if not redirected:
                    return
                await planner.look_up_originals(self._query_group)
                continue
            try:
                if planner.original_ids and driver.own.is_cross_group:
                    groups = driver.own.groups if planner.moved_legs else driver.own.participants
                    await self._ensure_buckets(rows, driver.own, groups)
                driver.read_remaining, driver.read_headroom = splits.read_remaining, splits.read_headroom
                decision = await drive_on_buckets(driver, planner, splits, self._deadline_s)
            except OriginalElsewhere as elsewhere:
                planner.record_originals(elsewhere.transaction)
                continue
            except PlanWithdrawn:
                planner.doubted_digest = driver.own.digest
                continue
            except CallFailed as error:
                raise driver.mark_in_doubt(error) from error
            finally:
                self._results.recorded.update(rows.tolist() if driver.may_be_on_record else ())
            self._network.background.schedule(len(rows), driver.finish)
            self._results.store_general(rows, driver, decision, replayed=replayed)
            await self._refuse_unused_ids(rows, driver, decision)
            return
        raise CallFailed(ORIGINAL_CHANGING)

    async def _move_legs_to_original_buckets(self, rows: RowIndexes, planner: TransactionPlanner) -> None:
        """Move a chain's legs to the split-account buckets that its original transfers used.

        An original transfer is one that the chain commits, releases or reverses. The move can remove home groups from
        the transaction. If such a group already has one of the chain's ids, from another transfer or an earlier
        attempt, the legs stay in their home groups. Raises `CallFailed`.
        """
        planner.moved_legs, splits = {}, self._network.splits
        if accounts := planner.accounts_off_home():
            planner.moved_legs = planner.place_with_dependents(await splits.fetch_map(accounts, self._deadline_s))
        if not planner.moved_legs or isinstance(own_transaction := planner.build_plan(), PlanFault):
            return
        dropped_groups = set(self.sides[rows].reshape(-1).tolist()).difference(own_transaction.groups)
        if (await find_id_conflicts(self._context, dict.fromkeys(rows.tolist(), dropped_groups))).known_rows:
            planner.moved_legs = {}
        elif self._recent:
            self._recent.overwrite(self._transfers[rows], np.array(own_transaction.plan.sides, np.uint16))

    async def _ensure_buckets(self, rows: RowIndexes, own: PlannedTransaction, groups: Sequence[int]) -> None:
        """Create buckets in `groups` for the split accounts that this transaction uses outside their home groups.

        A dependent transfer can run on such a bucket because its original did. A group without its own bucket would
        conclude that the account has moved and that the plan is stale. Raises `CallFailed`.
        """
        is_off_home = np.array(own.plan.sides, np.uint16) != self.sides[rows]
        if not is_off_home.any():
            return
        accounts = {
            id_words.tobytes() for id_words in self._transfers[rows, 2:6].reshape(-1, 2)[is_off_home.reshape(-1)]
        }
        splits, until_s = self._network.splits, self._deadline_s
        newest_map = await splits.fetch_map(sorted(accounts), until_s)
        split_accounts = sorted(account for account in accounts if account in newest_map)
        await asyncio.gather(*(splits.ensure_buckets(group, split_accounts, until_s) for group in groups))

    async def _refuse_unused_ids(self, rows: RowIndexes, driver: GeneralDriver, decided: TransactionState) -> None:
        """Record the unused ids of a chain with an id conflict as refused, in every group that their legs touch."""
        if len(rows) == 1 or has_same_transfers(decided.transaction, driver.own):
            return
        unused_legs = [
            leg for leg, outcome in enumerate(leg_outcomes(driver.own, decided)) if outcome is Outcome.CHAIN_FAILED
        ]
        if unused_legs:
            planned_legs, rows = list_caller_legs(driver.own), rows[unused_legs]
            sides = [driver.own.plan.sides[planned_legs[leg]] for leg in unused_legs]
            sending = self._network.sender_of, self._sent_as, self._deadline_s
            await record_unused_ids(self._results, rows, self._transfers[rows], sides, *sending)

    async def _create_driver(self, planner: TransactionPlanner, redirected: bool) -> GeneralDriver:
        transaction, splits = planner.build_plan(), self._network.splits
        if isinstance(transaction, PlanFault):
            return await self._find_earlier_driver(planner, invalid(transaction, PLAN_FAULT_MESSAGES[transaction]))
        choose = partial(choose_coordinator, read_flags=splits.read_flags, deadline_s=self._deadline_s)
        if transaction.plan.resolved:
            await planner.read_remaining_amounts(splits.read_remaining, self._deadline_s)
            if isinstance(transaction := planner.build_plan(), PlanFault) or not transaction.plan.resolved:
                return await self._create_driver(planner, redirected)  # An original is missing after all.
            driver = self._build_driver(transaction)
            driver.mismatched_leg = planner.mismatched_leg
            planner.may_resolve = await driver.query_groups(self._deadline_s)
            if not planner.may_resolve:  # A group is not upgraded yet, so the next plan is not a resolved one.
                return await self._create_driver(planner, redirected)
            if not driver.states and await choose(driver.own, is_fixed=True) is None:
                raise CallFailed(ENTANGLED_AMOUNTS)
            return driver
        if transaction.is_cross_group and transaction.leg_count > 1 and planner.missing_leg is None:
            chosen_transaction = await choose(transaction, is_fixed=bool(planner.original_ids))
            if chosen_transaction is None:
                return await self._find_earlier_driver(planner, ENTANGLED_AMOUNTS)
            transaction = chosen_transaction
        driver = self._build_driver(transaction)
        driver.mismatched_leg = planner.mismatched_leg
        needs_new_groups = transaction.is_cross_group and (
            transaction.leg_count > LEGACY_CHAIN_LEGS_MAX or has_variable_leg(as_words(planner.rows))
        )
        if needs_new_groups and not await driver.query_groups(self._deadline_s):
            raise CallFailed(VARIABLE_LEGS_UNSUPPORTED)
        if planner.missing_leg is not None and (transaction.is_cross_group or redirected):
            if resolved := await planner.resolve_refusal(transaction.plan, splits.read_remaining, self._deadline_s):
                resolved_driver = self._build_driver(resolved)
                if await resolved_driver.query_groups(self._deadline_s):  # All of its groups are upgraded.
                    driver = resolved_driver
            await driver.refuse_after_preparing(planner.missing_leg, Outcome.FOLLOWED_MISSING, self._deadline_s)
        return driver

    async def _find_earlier_driver(self, planner: TransactionPlanner, fault: Fault) -> GeneralDriver:
        """Return a driver for an earlier attempt of a chain that cannot be planned now, or else raise `fault`.

        That attempt may have been planned when less was known, or before accounts moved or got limits.
        """
        if (attempt := await planner.find_earlier_attempt(self._query_group)) is None:
            raise CallFailed(fault)
        group, logged = attempt
        driver = self._build_driver(logged.transaction)
        driver.replayed, driver.states[group] = True, logged
        return driver

    def _build_driver(self, transaction: PlannedTransaction) -> GeneralDriver:
        return GeneralDriver(transaction, self._network.sender_of, self._sent_as, self._deadline_ns)

    async def _query_group(self, group: int, transaction: PlannedTransaction, attempt: int) -> StepReply:
        return await query_group(self._network.sender_of, self._sent_as, self._deadline_s, group, transaction, attempt)


def _find_groups(sides: Sides) -> list[int]:
    return [int(group) for group in np.flatnonzero(np.bincount(sides.reshape(-1)))]


def _divide_part(rows: RowIndexes, sides: Sides) -> list[RowIndexes]:
    """Divide transfer indexes equally if one request to a group would otherwise exceed `VECTORIZED_ROWS_MAX`."""
    if len(rows) <= VECTORIZED_ROWS_MAX or all(
        np.bincount(groups).max() <= VECTORIZED_ROWS_MAX for groups in sides.take(rows, axis=0).T
    ):
        return [rows]
    return np.array_split(rows, -(-len(rows) // VECTORIZED_ROWS_MAX))


async def _run_concurrently(work: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines concurrently. A single coroutine is awaited directly, which saves creating a task."""
    if len(work) == 1:
        await work[0]
    elif work:
        async with asyncio.TaskGroup() as group:
            for coroutine in work:
                group.create_task(coroutine)
