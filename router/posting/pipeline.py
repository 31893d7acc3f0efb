"""Takes each batch of a router from admission to response. The methods of `Pipeline` follow the order of the stages.

**The problem.** The rows of a batch need different groups, and a group can reject a route, miss a claim or be down. A
row must then return to an earlier stage without losing its place in the batch, and without delaying the other rows.

**The steps.**

1. **Plan** turns whole payments into rows (`engine.payments`). Transfers skip this stage.
2. **Gather** joins the small concurrent calls of one caller into a shared batch (`gathered_calls`).
3. **Admit** checks the form of each row and its caller's rights. A cluster of one group skips the stages from here on,
   because its router forwards the batch to the leader (`router.post_handlers`).
4. **Route** gives each row its groups under the router's current placement.
5. **Claim** reserves the ids that those groups cannot check, or leaves that to the rounds.
6. **Order** holds back the rows that depend on earlier rows of their batch.
7. **Carry** sends the rows in shared rounds, or with one driver per group or transaction.
8. **Respond** collects the outcomes and the amounts moved. Only the RPC handler encodes them.

A carrier that cannot finish a row reports an event, and `transitions` gives that row its next stage. Another carrier
starts at once (`Pipeline._continue`). Rows for steps 4 and 5 wait until the other rows have ended or have moved to the
background, and then repeat the steps together (`Pipeline._take_back`).

**The invariant.** Each row ends with an outcome or a fault. After a group may have logged a row, no fault of that row
says "not logged" (`Posting.mark_logged`).

**After a crash.** A router stores nothing. The caller's retry gets the stored outcomes, and the recovery workers of the
groups finish any open transaction.

**Example.** A payment is routed to group 0 after its accounts have moved to group 2. Group 0 logs nothing and reports a
stale route. The row waits in the state STALE while the router fetches the new placement, and then goes to group 2.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.access.callers import denied_transfers, get_owner_scope, get_payment_scope, may_post_anything
from engine.access.owner_scope import OwnerScope
from engine.commit_driver.items import Origin
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.steps import ANY_PLACEMENT, StepRequestOptions
from engine.config import LimitsConfig
from engine.core.bounds import TRANSACTION_GROUPS_MAX
from engine.core.cross_group.rounds.planning import NO_CLAIM
from engine.core.cross_group.rounds.table import Integers
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import LAST_WORD, LINKED_BIT, Words
from engine.core.outcomes import Outcome
from engine.core.replanning import PlanFlag
from engine.core.roles import Role
from engine.core.routing.batch_routing import HAS_INTERNAL_ACCOUNT
from engine.core.routing.row_copies import mask_undecided
from engine.core.settings import ChainRouting
from engine.messages.batch import SHARED_BATCH_GRACE_S, Batch, find_item_faults, refuse_commands, spread_over_chains
from engine.messages.moved_amounts import mask_open_amounts, start_moved_amounts
from engine.messages.opaque_keys import mask_doubtful
from engine.messages.responses import BatchResponse
from engine.rpc.faults import CallFailed, Fault, Reason, needs_explicit_claims, unavailable
from engine.rpc.groups.group_client import IDS_CLAIMED, plan_metadata
from engine.telemetry.requests import TransferCounters
from router.cross_group.claims import IdClaim
from router.cross_group.id_claims import IdClaimer
from router.cross_group.stored_outcomes import report_stored_outcomes
from router.cross_group.transactions import TransactionPoster, split_by_groups
from router.directory import ClusterDirectory
from router.posting.background_work import (
    GRACE_FACTOR,
    STILL_IN_PROGRESS,
    BackgroundRow,
    PostingWork,
    RunningPart,
    run_concurrently,
    start_parts,
)
from router.posting.batch import BatchContext, Handover, Posting, RoundClaims, RoundProgress
from router.posting.batch_order import DeferredPoster, mask_cross_group_posts, plan_tentative_pass
from router.posting.classify import (
    NO_ROWS,
    RowIndexes,
    classify_batch,
    confine_internal_accounts,
    list_chains,
    locate_homes,
    locate_needed_claims,
    split_by_group_pair,
    split_by_key,
)
from router.posting.contested_ids import post_contested
from router.posting.gathered_calls import CallGatherer
from router.posting.local_driver import LocalDriver
from router.posting.local_posts import post_local
from router.posting.moved_amounts import look_up_moved_amounts
from router.posting.network import SMALL_CALL_ROWS_MAX, GroupNetwork, SplitAccountServices
from router.posting.original_check import confirm_originals
from router.posting.round_call import RoundCall
from router.posting.rounds import TABLE_ROWS_MAX
from router.posting.state import PostingState
from router.posting.strict_order import post_in_strict_order
from router.posting.text_keys import TextKeys
from router.posting.transitions import Event, RowState, Stage
from router.reading.fan_out import GroupFanOut
from router.reading.transfer_callers import read_possible_callers
from router.request_context import AnonymousCaller, FailureLog, Handler, ServerContext, caller_metadata
from router.split.split_map import SplitMap

STALE_PAUSE_S: Final = 0.02
BULK_MARGIN_FRACTION: Final = 0.15
BULK_MARGIN_S_MAX: Final = 1.0
FEW_TRANSACTIONS_MAX: Final = 8
"""Up to this many single transfers and chains are cheaper with drivers than in rounds."""
EARLY_SHARE_MIN: Final = 0.75
"""A shared batch gets a partial response after this share of its unreported transfers has finished.

Its callers then return to the next rounds, which would otherwise carry only a few slow transactions.
"""
CLEAN_BATCHES_MIN: Final = 4
"""A shared batch with fewer plain posts uses runs only after this many batches in which runs would skip nothing."""
ABORT_DELAY_S_MIN: Final = 30.0
"""The minimum time before recovery workers may withdraw a transaction, even if the request's deadline is shorter.

A patient caller retries with requests of a few seconds each. An earlier withdrawal would make each retry start
again.
"""
ACCOUNTS_MOVING: Final = unavailable(
    Reason.PLACEMENT_STALE, "an account of this transfer is moving to another group; retry with the same ids"
)
"""The error for the stale rows of a shared batch. It is returned early, so that the other callers do not wait."""
_ROUTER_PLACEMENT_STALE: Final = unavailable(
    Reason.PLACEMENT_STALE,
    "the router's map of accounts to groups is outdated, and no node has sent the new map yet; try again shortly",
)

OnPartial: TypeAlias = Callable[[BatchResponse, Words | None], None]
"""A function that receives early results, with the amounts moved if the rows do not state them all."""
_Work: TypeAlias = Coroutine[Any, Any, None]
_PostLocal: TypeAlias = Callable[[LocalDriver, int, RowIndexes], Awaitable[list[Handover]]]


class SplitAccounts(Protocol):
    """The router's knowledge of split accounts (`router.split.buckets.BucketManager`)."""

    map: SplitMap

    def posting_services(self) -> SplitAccountServices:
        """Return the current map, with the operations on its accounts."""

    async def refresh(self) -> None:
        """Fetch the newest map."""


class Admission(NamedTuple):
    """An admitted batch, with the facts that only its response needs."""

    posting: Posting
    owners: OwnerScope | None
    is_open: npt.NDArray[np.bool_] | None
    """A mask of the rows that may move another amount than they state, or None if there are none."""


class Pipeline:
    """The stages of all batches of one router. Use it only on the event loop. Deadlines are on the monotonic clock."""

    planner: Handler
    gatherer: CallGatherer
    """The first two stages. The router sets them after it has created the pipeline, to which they pass their rows."""

    def __init__(
        self,
        directory: ClusterDirectory,
        limits: LimitsConfig,
        splits: SplitAccounts,
        lanes: Lanes,
        state: PostingState,
        failures: FailureLog,
    ) -> None:
        """Create the pipeline. Transfers that get no outcome are logged to `failures`."""
        self._directory, self._limits, self._splits, self._lanes, self._state = directory, limits, splits, lanes, state
        self._services, self._failures, self.counters = splits.posting_services(), failures, TransferCounters()
        self._id_claimer, self._text_keys = IdClaimer(directory), TextKeys(directory, lanes)
        self._fan_out = GroupFanOut(directory.client, directory.replicas)

    # ---- 1. Plan, and 2. Gather ----

    def plan(self, request: bytes, caller: ServerContext) -> Awaitable[bytes]:
        """Serve PostPayments. The planner hands each payment's rows to the gatherer."""
        return self.planner(request, caller)

    def gather(self, request: bytes, deadline_s: float, caller: ServerContext) -> Awaitable[bytes]:
        """Serve PostTransfers. The gatherer passes the request on alone, or its rows as part of a shared batch."""
        return self.gatherer.post(request, deadline_s, caller)

    async def post(
        self, batch: Batch, deadline_s: float, caller: ServerContext, on_partial: OnPartial | None = None
    ) -> tuple[BatchResponse, Words | None]:
        """Take a batch through the remaining stages, and return the result of `respond`. Raises `CallFailed`."""
        admission = await self.admit(batch, deadline_s, caller, on_partial)
        posting, context = admission.posting, None
        rows = posting.admitted_rows
        while len(rows):
            context = await self.claim(self.route(posting, rows, context))
            await self.order(context)
            rows = await self._take_back(context) if posting.has_events or posting.faults or posting.sent else NO_ROWS
        return await self.respond(admission, deadline_s, caller)

    # ---- 3. Admit ----

    async def admit(
        self, batch: Batch, deadline_s: float, caller: ServerContext, on_partial: OnPartial | None
    ) -> Admission:
        """Reject the rows that are invalid or that the caller may not post, and choose the keys of the texts."""
        is_open = owners = None
        if not batch.is_in_place:  # Posts without flags need neither of these passes.
            refuse_commands(batch.words)
            is_open = mask_open_amounts(batch.words)
        rejections = find_item_faults(batch.words, batch.faults)
        if not self._directory.loaded.is_set():
            await self._directory.wait_until_loaded(deadline_s)
        if isinstance(caller, AnonymousCaller):
            metadata = caller.metadata
        else:
            metadata, owners = caller_metadata(caller), get_owner_scope(caller, Role.POST, deadline_s)
            rejections = await self._add_denials(batch, rejections, caller, owners)
        sent = batch
        if batch.texts or self._text_keys.probe:
            batch = await self._text_keys.choose(batch)
        if len(batch.words) > SMALL_CALL_ROWS_MAX:
            # A bulk call may need thousands of faults, and the usual margin is too short to encode them.
            deadline_s -= min(BULK_MARGIN_FRACTION * max(deadline_s - time.monotonic(), 0.0), BULK_MARGIN_S_MAX)
        posting = Posting(batch, deadline_s, metadata + plan_metadata(batch.plan_flags), rejections)
        posting.sent = sent if sent.texts else None
        if on_partial is not None and batch.is_packed and not rejections and owners is None:
            posting.on_partial = partial(_send_partial_response, on_partial, is_open)
        return Admission(posting, owners, is_open)

    async def find_faults(self, batch: Batch, caller: ServerContext, deadline_s: float) -> list[Fault]:
        """Return the faults that `admit` would give the legs of a payment. Raises `CallFailed`."""
        invalid = find_item_faults(batch.words, batch.faults)
        if invalid or may_post_anything(caller):
            return invalid
        # The independent payments of a shared batch must not add up against a threshold.
        owners = (
            get_owner_scope(caller, Role.POST, deadline_s) if batch.is_shared else get_payment_scope(caller, deadline_s)
        )
        return await self._add_denials(batch, invalid, caller, owners)

    async def _add_denials(
        self, batch: Batch, invalid: list[Fault], caller: ServerContext, owners: OwnerScope | None
    ) -> list[Fault]:
        """Return the faults of the transfers that are invalid or that the caller may not post, in batch order."""
        if owners is None:
            denied = denied_transfers(caller, batch.words)
        else:
            confirm = partial(confirm_originals, self._lanes, self._directory.placement)
            read_callers = partial(read_possible_callers, self._directory, self._fan_out)
            denied = await owners.find_denied_transfers(
                batch.words, invalid, confirm, read_callers, is_shared=batch.is_shared
            )
        return sorted({fault.item: fault for fault in denied + invalid}.values(), key=lambda fault: fault.item or 0)

    # ---- 4. Route ----

    def route(self, posting: Posting, rows: RowIndexes, earlier: BatchContext | None = None) -> BatchContext:
        """Find the groups of some complete chains without sending anything. `earlier` has the routes of stale rows."""
        batch, count = posting.batch, len(posting.transfers)
        sent_as = self._build_options(posting, is_claimed=posting.is_claimed)
        network = self._build_network(posting, sent_as)
        transfers = posting.transfers if len(rows) == count else posting.transfers.take(rows, axis=0)
        (sides, traits), by_map = locate_homes(transfers, network.placement), None
        if traits & HAS_INTERNAL_ACCOUNT:
            sides = confine_internal_accounts(transfers, sides)
        if network.splits.map.splits:
            # A leader of 0.5.0 rejects the home route, and withholds no refusal.
            stays_home = batch.plan_flags & PlanFlag.HOME_ROUTE and self._text_keys.may_be_opaque
            routes_chains = network.chain_routing is ChainRouting.ON and not stays_home
            sides, by_map = network.splits.map.route_batch(transfers, sides, routes_chains=routes_chains)
        if earlier is not None and (recent := self._state.recent) and posting.states[rows[0]] == RowState.STALE:
            # An id that another transfer has used since the earlier attempt stays assigned to that transfer.
            own = np.delete(np.arange(len(rows)), list(recent.check_and_record(transfers, earlier.sides[rows])))
            recent.overwrite(transfers[own], sides[own])
        if len(rows) < count:
            sides, by_map = _spread(sides, rows, count, 0), None if by_map is None else _spread(by_map, rows, count, 0)
        posting.groups_to_check = {}
        return BatchContext(
            posting,
            rows,
            posting.transfers,
            sides,
            by_map,
            network,
            _create_origin(posting, len(rows), sent_as, network),
            posting.deadline_s,
            routed_s=time.monotonic(),
            is_plain=not traits,
            is_shared=batch.is_shared,
            expects_replays=batch.attempt > 1,
        )

    def _build_options(self, posting: Posting, *, is_claimed: bool) -> StepRequestOptions:
        metadata = *posting.caller, *[IDS_CLAIMED] * is_claimed, *self._directory.routing_metadata
        return StepRequestOptions(metadata, self._directory.placement.epoch, posting.batch.attempt)

    def _build_network(self, posting: Posting, sent_as: StepRequestOptions) -> GroupNetwork:
        directory, unqueried_groups_max = self._directory, TRANSACTION_GROUPS_MAX
        if directory.unique_ids and directory.ids_always_unique:
            self._state.recent = None  # The groups find every reuse, and the setting is permanent.
        if self._services.map is not self._splits.map:
            self._services = self._splits.posting_services()
        if directory.placement.epoch > 1 and (posting.has_retried_chain or not directory.unique_ids):
            # Without claims, any chain may be a retry. With two groups, its only participant reports that.
            unqueried_groups_max = 1 if posting.has_retried_chain else 2
        return GroupNetwork(
            self._lanes,
            partial(post_local, directory.client, sent_as, posting.batch, posting.texts),
            directory.placement,
            self._services,
            self._limits.live_batch_transfers_max,
            directory.chain_routing,
            unqueried_groups_max,
            self._read_version(),
        )

    def _read_version(self) -> tuple[int, int, int]:
        return self._directory.placement.epoch, self._splits.map.epoch, self._directory.chain_routing

    # ---- 5. Claim ----

    @property
    def needs_claims(self) -> bool:
        """Whether ids must be claimed in their home groups before their transfers are posted."""
        return self._directory.unique_ids and self._directory.placement.single_group is None

    async def claim(self, context: BatchContext) -> BatchContext:
        """Claim the ids that the rows' groups cannot check, and return the context of the rows that may be posted.

        One claim makes all rows of a single caller wait, because they may depend on each other.
        """
        posting, rows, lane_origin = context.posting, context.rows, None
        state, posting.states[rows] = posting.states.item(rows.item(0)), RowState.FIRM.value
        if state != RowState.UNCLAIMED:
            if state == RowState.STALE or posting.is_claimed or not self.needs_claims:
                return context
            compact = context.compact()
            if (groups := locate_needed_claims(compact.transfers, compact.sides, context.network.placement)) is None:
                return context
            # A round would keep waiting for an unresponsive group, so it could not report that nothing was logged.
            if self._can_claim_in_rounds(context) and not self._id_claimer.needs_unresponsive_group(groups):
                if context.is_shared:
                    return self._leave_claims_to_rounds(context, _spread(groups, rows, len(context.sides), NO_CLAIM))
                lane_origin = context.origin
        rows = await self._claim_ids(posting, rows, lane_origin)
        posting.is_claimed, posting.reroute_limit = True, None
        return self.route(posting, rows) if len(rows) else context._replace(rows=rows)

    async def claim_only(self, batch: Batch, deadline_s: float, caller: ServerContext) -> bool:
        """Claim the ids of a chain without posting it, and return whether it holds them all. Raises `CallFailed`."""
        posting = (await self.admit(batch, deadline_s, caller, None)).posting
        rows = (
            await self._claim_ids(posting, posting.admitted_rows, None) if self.needs_claims else posting.admitted_rows
        )
        for fault in posting.faults.values():
            raise CallFailed(fault._replace(item=None))
        return len(rows) == len(batch.words)

    def _claim_ids(self, posting: Posting, rows: RowIndexes, lane_origin: Origin | None) -> Awaitable[RowIndexes]:
        origin = Origin(StepRequestOptions(posting.caller, ANY_PLACEMENT), posting.deadline_s, texts=posting.texts)
        return self._id_claimer.claim(posting, rows, self._lanes, origin, self._splits.map, lane_origin=lane_origin)

    def _can_claim_in_rounds(self, context: BatchContext) -> bool:
        return _is_worth_rounds(context, context.rows) and context.origin.can_combine and self._lanes.take_claims

    def _leave_claims_to_rounds(self, context: BatchContext, groups: Integers) -> BatchContext:
        sent_as = self._build_options(posting := context.posting, is_claimed=True)
        network = self._build_network(posting, sent_as)
        origin = _create_origin(posting, len(context.rows), sent_as, network)
        origin.abort_ns = context.origin.abort_ns
        return context._replace(claims=RoundClaims(groups, context._replace(network=network, origin=origin)))

    # ---- 6. Order ----

    async def order(self, context: BatchContext) -> None:
        """Carry the rows so that none is refused before the earlier rows that it depends on (`batch_order`)."""
        if not len(context.rows):
            return
        if context.is_shared:  # The rows of different callers have no order.
            await self.carry(context)
        elif context.posting.batch.has_strict_order:
            await post_in_strict_order(context, partial(self._carry_next, context))
        elif len(context.rows) == 1 or (unsent_rows := plan_tentative_pass(context)) is None:
            await self.carry(context)
        else:
            context.posting.states[context.rows] = RowState.TENTATIVE.value
            poster = DeferredPoster(context, partial(self._carry_next, context))
            await poster.run(self.carry(context._replace(is_tentative=True), unsent_rows))

    def _carry_next(self, context: BatchContext, rows: RowIndexes, is_tentative: bool, expects_replays: bool) -> _Work:
        """Carry some of a context's rows after their turn has come. Implements `PostRows`."""
        network = context.network
        is_plain = context.is_plain or not locate_homes(context.transfers.take(rows, axis=0), network.placement)[1]
        origin = _create_origin(context.posting, len(rows), context.origin.sent_as, network)
        return self.carry(
            context._replace(
                rows=rows, origin=origin, is_plain=is_plain, is_tentative=is_tentative, expects_replays=expects_replays
            )
        )

    # ---- 7. Carry ----

    async def carry(self, context: BatchContext, unsent_rows: RowIndexes = NO_ROWS) -> None:
        """Send all rows at once, except for the `unsent_rows` of a tentative pass.

        A row that an earlier request has left running is not sent again, and gets the result of that work. A shared
        batch does not wait for a slow group. Its slow rows get a retryable fault, and continue in the background.
        """
        posting, rows, unfinished = context.posting, context.rows, self._state.unfinished
        attempt = context.origin.sent_as.attempt
        running_rows = unfinished.find_running(context.transfers, rows, attempt) if unfinished.rows_by_id else {}
        if running_rows and context.is_tentative:
            posting.report(Event.NOT_ACCEPTED, rows)
            return
        claim, rows, contested = self._mark_ids_in_use(context, running_rows)
        if len(unsent_rows):
            posting.report(Event.NOT_ACCEPTED, np.intersect1d(rows, unsent_rows))
            rows = np.setdiff1d(rows, unsent_rows)
        if context.is_shared or running_rows:
            await self._carry_in_parts(context, rows, claim, contested, running_rows)
            return
        try:
            await self._run_carriers(context, rows)
        except asyncio.CancelledError:
            context.origin.is_cancelled = True
            raise
        finally:
            claim.release(None, posting.find_in_doubt(context.rows))
        if contested:  # These rows go last, because the conflicting transfer may be in this same batch.
            await self._run_handovers(context, contested)

    def _mark_ids_in_use(
        self, context: BatchContext, running_rows: Iterable[int]
    ) -> tuple[IdClaim, RowIndexes, list[Handover]]:
        """Mark the rows' ids as in use in this router. Return that claim, the rows to send, and the contested rows."""
        posting, rows, recent = context.posting, context.rows, self._state.recent
        compact = context if len(rows) == len(context.transfers) else context.compact()
        earlier_groups = recent.check_and_record(compact.transfers, compact.sides) if recent else {}
        claim, conflicts = self._state.claims.claim(compact.transfers, compact.sides)
        if not (earlier_groups or conflicts or running_rows or posting.groups_to_check):
            return claim, rows, []
        for position in {*earlier_groups, *conflicts}:
            groups = posting.groups_to_check.setdefault(rows.item(position), set())
            groups.update(earlier_groups.get(position, ()), conflicts.get(position, ()))
        is_running = np.isin(rows, list(running_rows))
        is_contested = np.fromiter(map(posting.groups_to_check.__contains__, rows.tolist()), np.bool_) & ~is_running
        is_contested = spread_over_chains(compact.transfers, is_contested)
        if (is_excluded := is_running | is_contested).any():
            claim.release(np.flatnonzero(is_excluded))
        return claim, rows[~is_excluded], posting.report(Event.ID_CONTESTED, rows[is_contested])

    async def _carry_in_parts(
        self,
        context: BatchContext,
        rows: RowIndexes,
        claim: IdClaim,
        contested: list[Handover],
        running_rows: dict[int, BackgroundRow],
    ) -> None:
        """Run each carrier as a task that can outlive the request."""
        posting = context.posting

        def release(own_rows: RowIndexes, _: object) -> None:
            positions = context.rows.searchsorted(own_rows)
            claim.release(positions, positions[posting.find_in_doubt(own_rows)])

        def release_after_each(parts: list[RunningPart]) -> None:
            for part in parts:
                part.task.add_done_callback(partial(release, part.rows))

        parts = start_parts(self._choose_carriers(context, rows))
        # The parts of a shared batch usually end together, and one release is cheaper than a release per part.
        if releases_early := bool(contested) or not context.is_shared:
            release_after_each(parts)
        for handover in contested:
            groups = _find_groups(context.sides[handover.rows]).union(*posting.groups_to_check.values())
            parts += start_parts(PostingWork(handover.rows, groups, run) for run in self._continue(context, handover))
        try:
            until_s = None if context.is_shared else context.deadline_s
            await self._state.unfinished.wait_for_parts(posting, context.rows, parts, running_rows, until_s=until_s)
        finally:
            posting.on_partial = None
            if not releases_early and all(part.task.done() for part in parts):
                claim.release(None, posting.find_in_doubt(context.rows))
            elif not releases_early:
                release_after_each(parts)
        if context.is_shared:
            between_groups = posting.results[context.sides[:, 0] != context.sides[:, 1]]
            has_skips = ((between_groups["outcome"] != Outcome.POSTED.value) | (between_groups["flags"] != 0)).any()
            self._state.clean_batches = 0 if has_skips else self._state.clean_batches + 1

    def _run_carriers(self, context: BatchContext, rows: RowIndexes) -> _Work:
        return run_concurrently([work.run for work in self._choose_carriers(context, rows)])

    def _choose_carriers(self, context: BatchContext, rows: RowIndexes) -> list[PostingWork]:
        """Return the coroutines that post some complete chains: one for rounds, or else one per set of groups."""
        if not len(rows):
            return []
        sides, claims = context.sides if len(rows) == len(context.sides) else context.sides[rows], context.claims
        # Local transfers that fill a table alone would share nothing in it.
        is_local_bulk = len(rows) > TABLE_ROWS_MAX and np.array_equal(sides[:, 0], sides[:, 1])
        uses_rounds = claims is not None or (_is_worth_rounds(context, rows) and not is_local_bulk)
        # Only runs can be tentative between groups.
        if not (uses_rounds or (context.is_tentative and mask_cross_group_posts(context)[rows].any())):
            return self._choose_drivers(context, rows)
        groups = _find_groups(sides)
        if claims is not None:
            groups |= _find_groups(claims.groups[claims.groups != NO_CLAIM])
        return [PostingWork(rows, groups, self._post_in_rounds(context, rows, groups))]

    def _choose_drivers(self, context: BatchContext, rows: RowIndexes) -> list[PostingWork]:
        transfers, sides = context.transfers, context.sides
        arrays = (transfers, sides) if len(rows) == len(transfers) else (transfers[rows], sides[rows])
        local_indexes, unlinked_indexes, bounds = classify_batch(*arrays)
        work = [
            PostingWork(rows[indexes], {group}, self._post_local(LocalDriver.post, context, group, rows[indexes]))
            for group, indexes in local_indexes.items()
        ]
        chains = [range(rows.item(start), rows.item(end - 1) + 1) for start, end in bounds.tolist()]
        chains += [range(row, row + 1) for row in rows[unlinked_indexes].tolist()]
        chains.sort(key=lambda legs: legs.start)
        for groups, ranges in split_by_groups(chains, sides).items() if chains else ():
            own_rows = np.array([row for legs in ranges for row in legs], np.int64)
            work.append(PostingWork(own_rows, groups, self._post_transactions(context, ranges)))
        return work

    async def _post_in_rounds(self, context: BatchContext, rows: RowIndexes, groups: set[int]) -> None:
        def hand_over(own_context: BatchContext, handovers: list[Handover]) -> None:
            for handover in handovers:
                for work in self._continue(own_context, handover):
                    tasks.create_task(work)

        prefers_runs = self._state.clean_batches >= CLEAN_BATCHES_MIN or (context.is_plain and not context.is_shared)
        async with asyncio.TaskGroup() as tasks:
            call = RoundCall(context, rows, hand_over, partial(self._report_progress, context.posting, groups))
            await self._state.rounds.post(call, prefers_runs=prefers_runs)

    async def _post_local(self, post: _PostLocal, context: BatchContext, group: int, rows: RowIndexes) -> None:
        if handovers := await post(LocalDriver(context), group, rows):
            await self._run_handovers(context, handovers)

    async def _post_transactions(self, context: BatchContext, chains: list[range], *, replans: bool = False) -> None:
        if context.expects_replays or replans:
            rows = np.array([legs.start for legs in chains if len(legs) == 1], np.int64)
            open_rows = set((await report_stored_outcomes(context, rows)).tolist())
            chains = [legs for legs in chains if len(legs) > 1 or legs.start in open_rows]
        await TransactionPoster(context, self._state.recent, is_redirected=replans).post(chains)

    async def _look_up(self, context: BatchContext, rows: RowIndexes, progress: RoundProgress) -> None:
        """Report the stored outcomes of plain posts between two groups, except for those that a run has prepared."""
        prepared_rows = np.intersect1d(rows, progress.prepared_rows)
        open_rows = np.union1d(await report_stored_outcomes(context, np.setdiff1d(rows, prepared_rows)), prepared_rows)
        progress = progress._replace(prepared_rows=prepared_rows)
        await self._run_handovers(context, context.posting.report(Event.NOT_ACCEPTED, open_rows, progress))

    # ---- The rows that a carrier has not finished ----

    def _run_handovers(self, context: BatchContext, handovers: list[Handover]) -> _Work:
        return run_concurrently([work for handover in handovers for work in self._continue(context, handover)])

    def _continue(self, context: BatchContext, handover: Handover) -> list[_Work]:
        """Return the coroutines of a stage that starts at once."""
        (stage, rows, progress), sides = handover, context.sides
        match stage:
            case Stage.CHECK_IDS:
                known = context.posting.groups_to_check
                groups_to_check = {row: set(known[row]) for row in rows.tolist() if row in known}
                post = partial(self._run_carriers, context)
                return [post_contested(context, self._state, rows, groups_to_check, post)]
            case Stage.POST_ALONE:
                shares = split_by_key(rows, sides[rows, 0])
                return [self._post_local(LocalDriver.post_alone, context, sides.item(own[0], 0), own) for own in shares]
            case Stage.LOOK_UP:
                return [self._look_up(context, own, progress) for own in split_by_group_pair(rows, sides)]
            case Stage.START_DRIVER:
                return [work.run for work in self._choose_drivers(context, rows)]
            case Stage.RESUME_DRIVER:
                all_chains = split_by_groups(list_chains(context.transfers, rows), sides).values()
                return [TransactionPoster(context, self._state.recent, progress).post(own) for own in all_chains]
            case Stage.REPLAN_DRIVER:
                return [self._post_transactions(context, list_chains(context.transfers, rows), replans=True)]
        raise AssertionError(f"rows must wait for the stage {stage.name}")

    async def _take_back(self, context: BatchContext) -> RowIndexes:
        """Return the next rows that must be routed again, which all have the same state.

        An earlier attempt of these rows may have been logged, but the repeat is as safe as a caller's own retry.
        """
        posting = context.posting
        posting.on_partial = None
        if len(rows := np.flatnonzero(posting.mask(RowState.STALE))) and await self._refresh(context, rows):
            return rows
        if not posting.is_claimed:
            rows_in_doubt = [row for row, fault in posting.collect_faults().items() if needs_explicit_claims(fault)]
            posting.report(Event.CLAIM_NEEDED, np.array(sorted(rows_in_doubt), np.int64))
            if len(rows := np.flatnonzero(posting.mask(RowState.UNCLAIMED))):
                return rows
        if (sent := posting.sent) is not None:
            posting.sent = None
            await self._text_keys.compare(posting, sent)
        return np.flatnonzero(posting.mask(RowState.UNROUTED))

    async def _refresh(self, context: BatchContext, rows: RowIndexes) -> bool:
        """Fetch a newer routing for stale rows. Return False if they need claims instead, or have run out of time."""
        posting, now_s = context.posting, time.monotonic()
        if posting.reroute_limit is None:
            posting.reroute_limit = until_s, _ = posting.deadline_s - STALE_PAUSE_S, _ROUTER_PLACEMENT_STALE
            if context.is_shared and len(rows) < len(context.rows):  # Do not delay callers whose rows are finished.
                grace_s = max(SHARED_BATCH_GRACE_S, GRACE_FACTOR * (now_s - context.routed_s))
                posting.reroute_limit = min(until_s, now_s + grace_s), ACCOUNTS_MOVING
        until_s, fault = posting.reroute_limit
        if posting.is_claimed or not self.needs_claims:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until_s):
                    await asyncio.gather(self._directory.refresh_shared(), self._splits.refresh())
        # A group also rejects the route of a row whose id it cannot check.
        if self.needs_claims and not posting.is_claimed:
            posting.report(Event.CLAIM_NEEDED, rows)
            return False
        if self._read_version() == context.network.version:
            if time.monotonic() >= until_s:
                posting.give_up(rows, fault)
                return False
            await asyncio.sleep(STALE_PAUSE_S)
        return True

    # ---- 8. Respond ----

    def _report_progress(self, posting: Posting, groups: set[int]) -> None:
        """Send a partial response if most transfers have finished, or if the others may need a slow group."""
        if posting.on_partial is None:
            return
        is_undecided = mask_undecided(posting.results)
        if not (open_count := int(np.count_nonzero(is_undecided))):
            return
        is_mostly_finished = open_count <= (1 - EARLY_SHARE_MIN) * (len(is_undecided) - posting.reported_count)
        if is_mostly_finished or any(map(self._state.unfinished.is_slow, groups)):
            posting.reported_count = len(is_undecided) - open_count
            posting.on_partial(posting, np.flatnonzero(~is_undecided))

    async def respond(
        self, admission: Admission, deadline_s: float, caller: ServerContext
    ) -> tuple[BatchResponse, Words | None]:
        """Return the results, and the amounts moved, shape (n, 2), unless a packed batch states all of its amounts.

        Raises `CallFailed` if a single caller's batch has the same fault for every row.
        """
        posting, owners, is_open = admission
        batch, response, reportable_faults = posting.batch, posting.build_response(), list[Fault]()
        if response.faults:
            faults = [fault._replace(item=None) for fault in response.faults]
            has_one_fault = len(faults) == len(batch.words) and len(set(faults)) == 1
            if has_one_fault and not (batch.is_shared or posting.rejections or posting.has_doubtful_texts):
                self.counters.count_failed_batch(faults[0], len(faults))
                raise CallFailed(faults[0])
            is_reportable = [fault not in (STILL_IN_PROGRESS, ACCOUNTS_MOVING) for fault in faults]
            if reportable_faults := list(compress(response.faults, is_reportable)):
                self._failures.log_transfers(batch.words, reportable_faults, caller)
        self.counters.count_results(response.results, reportable_faults)
        if owners is not None:
            response = BatchResponse(response.results.copy(), response.faults, response.log_indexes)
            await owners.hide_conflicts(batch.words, response.results)
        if is_open is None:
            return response, None if batch.is_packed else start_moved_amounts(batch.words, response.results, None)[0]
        amounts, is_known = posting.collect_moved(response.results)
        moved = await look_up_moved_amounts(self._fan_out, batch.words, response, is_open & ~is_known, deadline_s)
        np.copyto(moved, amounts, where=(is_open & is_known)[:, None])
        return response, moved


def _send_partial_response(
    send: OnPartial, is_open: npt.NDArray[np.bool_] | None, posting: Posting, rows: RowIndexes
) -> None:
    """Send the outcomes of finished rows.

    A row with an open amount waits for the final response, unless its group has reported the amount moved. So does a
    chain whose texts must be compared with stored ones.
    """
    transfers, results, moved = posting.transfers, posting.results, None
    if posting.sent is not None:
        rows = rows[~spread_over_chains(transfers, mask_doubtful(posting.sent, transfers, results))[rows]]
    if is_open is not None:
        amounts, is_known = posting.collect_moved(results)
        moved, _ = start_moved_amounts(transfers, results, is_open)
        np.copyto(moved, amounts, where=(is_open & is_known)[:, None])
        rows = rows[(is_known | ~is_open)[rows]]
    send(posting.build_partial_response(rows), moved)


def _create_origin(posting: Posting, row_count: int, sent_as: StepRequestOptions, network: GroupNetwork) -> Origin:
    abort_delay_s = max(posting.deadline_s - asyncio.get_running_loop().time(), ABORT_DELAY_S_MIN)
    origin = Origin(sent_as, posting.deadline_s, time.time_ns() + int(abort_delay_s * 1e9), posting.texts)
    origin.is_bulk = row_count > SMALL_CALL_ROWS_MAX * (max(1, len(network.lanes)) if posting.batch.is_shared else 1)
    origin.hurries_final_steps = posting.batch.with_balances
    return origin


def _is_worth_rounds(context: BatchContext, rows: RowIndexes) -> bool:
    if len(rows) <= FEW_TRANSACTIONS_MAX or context.expects_replays:
        return False
    link_count = 0 if context.is_plain else np.count_nonzero(context.transfers[rows, LAST_WORD] & LINKED_BIT)
    return len(rows) - int(link_count) > FEW_TRANSACTIONS_MAX


def _spread[T: np.generic](values: npt.NDArray[T], rows: RowIndexes, count: int, default: int) -> npt.NDArray[T]:
    """Return an array with an entry for each of a batch's `count` rows, given the entries of `rows`."""
    if len(rows) == count:
        return values
    spread_values = np.full((count, *values.shape[1:]), default, values.dtype)
    spread_values[rows] = values
    return spread_values


def _find_groups(groups: Sides | Integers) -> set[int]:
    return set(np.bincount(groups.reshape(-1)).nonzero()[0].tolist())
