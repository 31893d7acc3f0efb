"""Keeps a transfer from being refused for lack of something that an earlier transfer of its batch supplies.

**The problem.** The posting paths of a batch run concurrently, so a payment can reach its group before the top-up that
precedes it. A refusal is permanent. Waiting for every possible supplier would be slow, because the router knows no
balances, and most accounts have enough money without the batch's credits.

**The steps.**

1. The router sends the batch *tentatively*, which means that a group may accept a transfer but must not refuse it. Runs
   always work that way, and local transfers are marked as tentative (`engine.core.cross_group.kernel.in_doubt`). A
   transfer that is not accepted is *deferred*.
2. Other cross-group transfers and chains cannot be tentative, because a recovery worker could have them refused as soon
   as one group has prepared them. If they have a supplier in the batch, they are deferred without being sent, and so
   are the later transfers that could take their money. So is a transfer that could end a reservation ahead of an
   earlier capture of that reservation, or that could break the condition of an earlier chain.
3. The router divides the deferred transfers into stages (`engine.core.routing.batch_dependencies`), and sends one stage
   after another in the usual way.

**The invariant.** The router lets a group refuse a transfer only after all of its suppliers have outcomes, or behind
them in the same request. If a supplier has a retryable fault, the transfer gets that fault too.

**Small batches** keep their order exactly. A transfer is deferred without being sent if it competes with an earlier one
for an account's funds or credit limit, because it could otherwise take the money first. If the earlier transfer is
slow, the later one goes ahead as soon as the earlier one has reserved its funds, or the account proves to have no
limit.

The invariant has an exception, because thousands of transfers among a few accounts would otherwise run one by one. If
more than `STRICT_STAGES_MAX` stages remain, the router relies on the balances that it reads. An account with enough for
all remaining transfers then needs no supplier, and a transfer that must fail is no supplier. A transfer can be refused
too early if another request changes those balances in the meantime.

**After a crash.** Nothing is stored for a deferred transfer. A retry through any router takes the same steps, in which
the finished transfers return their stored outcomes. If a large batch would need many stages, the router first asks
which cross-group posts are decided. It sends those together, because their order can no longer change an outcome.

**Example.** Alice has nothing. A batch pays her 100 from another group, and then pays 100 from her to a shop in her own
group. Her group reports that it would refuse the payment. The router waits for the top-up, and sends the payment again.
"""

import asyncio
from collections.abc import Callable, Coroutine, Set
from contextlib import suppress
from typing import Any, Final

import numpy as np

from engine.core.cross_group.plan import chain_starts
from engine.core.cross_group.runs.request import mask_plain_posts
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import LAST_WORD, LINKED_BIT, Kind, Words, extract_kinds
from engine.core.formats.words import Mask
from engine.core.routing.batch_dependencies import BLOCKED, BatchDependencies, Integers
from engine.core.routing.row_copies import mask_undecided
from engine.core.split.pools import AccountSide
from engine.rpc.faults import FAILED_PRECONDITION, INVALID_ARGUMENT, CallFailed, Fault, Reason
from router.cross_group.claims import find_decided_rows, find_known_rows
from router.posting.batch import BatchContext
from router.posting.classify import (
    NO_ROWS,
    RowIndexes,
    classify_batch,
    expand_to_chains,
    find_balancing_rows,
    list_accounts,
    locate_homes,
    split_by_group_pair,
    split_by_key,
)
from router.posting.transitions import Event, RowState

SMALL_BATCH_CHAINS_MAX: Final = 8
"""A batch of at most this many single transfers and chains has exactly the outcomes of its order.

In a larger batch, a later transfer can be accepted tentatively, and take the money that an earlier transfer needs. A
retry prevents that for transfers with suppliers.
"""
STRICT_STAGES_MAX: Final = 16
"""Deferred transfers keep their exact order if that takes at most this many stages.

Otherwise they wait only for their suppliers.
"""
UNCHECKED_STAGES_MAX: Final = 3
"""Before it sends more stages than this, the router reads which accounts have limits, because only those matter."""
LIMIT_READS_MAX: Final = 4096
"""The maximum number of accounts whose limits are read at once. The other accounts are assumed to have limits."""
READ_TIMEOUT_S: Final = 1.0
"""The timeout for reads that only save time, so that an unresponsive group does not delay other transfers."""
SLOW_STAGE_S: Final = 0.25
"""How long deferred transfers wait for a stage or for the tentative pass, unless it contains one of their suppliers."""
SLOW_STAGE_S_PER_ROW: Final = 0.0001
"""The additional wait per transfer of the batch, because a large batch is slow even if every group responds."""
_LINKED: Final = int(LINKED_BIT)
UNORDERED_SIDES: Final = np.array([0, 1], np.uint16)
"""The groups of a transfer whose order no single group keeps."""

AccountLimits = dict[bytes, tuple[bool, bool]]
"""For each account id, whether the account's funds and its room for credits are limited."""
PostRows = Callable[[RowIndexes, bool, bool], Coroutine[Any, Any, None]]
"""A function that posts the transfers at some batch indexes, and stores their results.

Its other arguments are `is_tentative` and `expects_replays` (see `BatchContext`).
"""


def plan_tentative_pass(context: BatchContext) -> RowIndexes | None:
    """Return the rows to defer without sending them, or None if the context's rows need not be tentative.

    The first attempt of a large batch of plain posts is not analyzed, because being tentative costs it nothing.
    """
    positions = _find_unsent_positions(context.compact())
    return None if positions is None else context.rows[positions]


def _find_unsent_positions(context: BatchContext) -> RowIndexes | None:
    transfers, sides, is_plain = context.transfers, context.sides, context.is_plain
    if is_plain and context.routed_by_map is None and sides[:, 0].tobytes() == sides[:, 1].tobytes():
        return None  # Each account is used in one group only, and that group keeps the order.
    if _is_small(transfers):
        dependencies = _analyze(transfers, _list_ordering_sides(context), _list_known_limits(context))
        unsent_rows = np.flatnonzero(dependencies.assign_stages(is_strict=True))
        return unsent_rows if len(unsent_rows) else None
    is_retry = context.origin.sent_as.attempt > 1
    if is_plain and not is_retry:
        return NO_ROWS
    dependencies = BatchDependencies(transfers, _list_ordering_sides(context))
    stages = dependencies.assign_stages()
    if not stages.any():
        return None
    is_deferred = (stages > 0) & ~_can_be_tentative(context)
    if len(
        overtaking_rows := np.flatnonzero(dependencies.mask_overtaking() | dependencies.mask_guarded() & (stages > 0))
    ):
        is_deferred[expand_to_chains(transfers, overtaking_rows)] = True
    if is_retry:
        first = _find_first_dependent(context)
        is_deferred[first:] |= BatchDependencies(transfers[first:], sides[first:]).assign_stages(is_strict=True) > 0
    return np.flatnonzero(dependencies.assign_stages(is_strict=True, is_blocked=is_deferred) >= BLOCKED)


def is_retried(fault: Fault) -> bool:
    """Return whether a transfer with this fault may still get an outcome."""
    return fault.code not in (INVALID_ARGUMENT, FAILED_PRECONDITION) or fault.reason == Reason.BUCKET_MISSING


def _is_small(transfers: Words) -> bool:
    if len(transfers) <= SMALL_BATCH_CHAINS_MAX:
        return True
    # The first test keeps a batch of unlinked transfers from being scanned.
    has_links = any(word & _LINKED for word in transfers[:SMALL_BATCH_CHAINS_MAX, LAST_WORD].tolist())
    return has_links and len(chain_starts(transfers)) <= SMALL_BATCH_CHAINS_MAX


def _list_ordering_sides(context: BatchContext) -> Sides:
    """Return the groups that can keep the order of a batch's transfers.

    A bucket's group cannot do so for a transfer that another group coordinated before the split. A router with an older
    map may have prepared the transfer on that route, and the group would then redirect it and go on with the later
    transfers. The attempt number does not rule this out, because a restarted caller counts from 1 again. The scripts
    `tests/checker/interleavings/regressions/*-old-route.txt` cover this race.
    """
    if context.routed_by_map is None:
        return context.sides
    has_other_coordinator = locate_homes(context.transfers, context.network.placement)[0][:, 1] != context.sides[:, 1]
    is_dependent = extract_kinds(context.transfers[:, LAST_WORD]) > Kind.RESERVE
    may_be_redirected = context.routed_by_map & (has_other_coordinator | is_dependent)
    return np.where(may_be_redirected[:, None], UNORDERED_SIDES, context.sides)


def _list_known_limits(context: BatchContext) -> AccountLimits:
    """Return the limits of a small batch's split accounts, so that credits to a hot account need not take turns."""
    if context.routed_by_map is None or not _is_small(context.transfers):
        return {}
    splits = context.network.splits.map
    accounts = list_accounts(context.transfers[context.routed_by_map])
    sides = {account: splits.limited_side(account) for account in accounts if account in splits}
    return {account: (side is AccountSide.DEBIT, side is AccountSide.CREDIT) for account, side in sides.items()}


def _analyze(transfers: Words, sides: Sides, limits: AccountLimits) -> BatchDependencies:
    """Return the dependencies of transfers. An account that is missing from `limits` counts as having both limits."""
    dependencies = BatchDependencies(transfers, sides)
    if limits:
        accounts = dependencies.find_repeated_accounts(LIMIT_READS_MAX)
        has_limits = [limits.get(account.tobytes(), (True, True)) for account in accounts.ids]
        dependencies.set_limits(accounts.keys, np.array(has_limits, np.bool_).reshape(-1, 2))
    return dependencies


def _find_first_dependent(context: BatchContext) -> int:
    """Return the index of the first transfer that has a supplier, even if the same group runs both."""
    unordered_sides = np.tile(UNORDERED_SIDES, (len(context.sides), 1))
    return int(BatchDependencies(context.transfers, unordered_sides).assign_stages().nonzero()[0][0])


def mask_cross_group_posts(context: BatchContext) -> Mask:
    """Return a mask of the unlinked posts between two groups that runs can carry."""
    is_post: Mask = mask_plain_posts(context.transfers) & (context.sides[:, 0] != context.sides[:, 1])
    is_post[1:] &= context.transfers[:-1, LAST_WORD] & LINKED_BIT == 0
    return is_post


def _can_be_tentative(context: BatchContext) -> Mask:
    """Return a mask of the local transfers and chains, and of the cross-group transfers that runs can carry.

    Balancing transfers are left out, because a group would accept them with too small an amount.
    """
    can_be_tentative = mask_cross_group_posts(context)
    for rows in classify_batch(context.transfers, context.sides).local.values():
        can_be_tentative[rows] = True
    if len(balancing_rows := find_balancing_rows(context.transfers)):
        can_be_tentative[expand_to_chains(context.transfers, balancing_rows)] = False
    return can_be_tentative


class DeferredPoster:
    """Posts the deferred transfers of one batch after their suppliers."""

    def __init__(self, context: BatchContext, post: PostRows) -> None:
        """Create the poster. It takes the rows in the state `RowState.DEFERRED`."""
        self._context, self._posting, self._post = context, context.posting, post
        self._posting.redirected, self._posting.prepared, compact = [], [], context.compact()
        self._stages_per_plan = 1
        """How many stages of a long sequence are sent before the remaining transfers are planned again."""
        self._is_looked_up = np.zeros(len(context.transfers), np.bool_)
        """For each transfer, whether its groups were queried for its id."""
        self._is_decision_checked = np.zeros(len(context.transfers), np.bool_)
        """For each transfer, whether `_post_decided` has considered it."""
        self._is_replay = np.full(len(context.transfers), context.expects_replays)
        """For each transfer, whether it probably has an outcome from an earlier attempt. This affects only the cost."""
        self._is_small, self._has_limits = _is_small(compact.transfers), _list_known_limits(compact)
        self._has_funds = np.zeros(len(context.transfers), np.bool_)
        """For each transfer, whether its payer's group is known to have reserved or refused the amount."""
        self._was_tried = np.zeros(len(context.transfers), np.bool_)
        """For each transfer, whether it was sent tentatively because its supplier was slow."""
        self._tasks = set[asyncio.Task[None]]()
        """The tentative pass and the stages that have not ended yet."""
        self._slow_stage_s = SLOW_STAGE_S + SLOW_STAGE_S_PER_ROW * len(context.rows)
        self._half_time_s = (asyncio.get_running_loop().time() + context.deadline_s) / 2

    async def run(self, tentative_pass: Coroutine[Any, Any, None]) -> None:
        """Run the tentative pass, and then give each deferred transfer an outcome, a fault or a stale mark."""
        self._tasks.add(asyncio.create_task(tentative_pass))
        try:
            while self._tasks:
                ended_tasks, self._tasks = await asyncio.wait(
                    self._tasks, timeout=self._slow_stage_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task in ended_tasks:
                    task.result()
                await self._post_unblocked()
        finally:
            for task in self._tasks:
                task.cancel()
        if self._posting.has_events:
            self._end_blocked()
        self._posting.states[self._posting.states == RowState.TENTATIVE.value] = RowState.FIRM.value

    def _mask_deferred(self) -> Mask:
        return self._posting.mask(RowState.DEFERRED)

    def _analyze(self, rows: RowIndexes) -> BatchDependencies:
        # A large batch would need too many stages if it allowed for redirects that no group has reported.
        sides = (_list_ordering_sides(self._context) if self._is_small else self._context.sides).take(rows, axis=0)
        if self._posting.redirected:
            sides[np.isin(rows, self._posting.redirected)] = UNORDERED_SIDES
        dependencies = _analyze(self._context.transfers.take(rows, axis=0), sides, self._has_limits)
        dependencies.ignore_funds(self._has_funds[rows])
        return dependencies

    def _find_blockers(self) -> Mask:
        """Return a mask of the transfers that were sent, have no outcome, and may still get one."""
        posting, rows = self._posting, self._context.rows
        is_blocker = np.zeros(len(posting.states), np.bool_)
        is_blocker[rows] = (mask_undecided(posting.results) & ~self._mask_deferred())[rows]
        for row, fault in posting.faults.items():
            if not is_retried(fault):
                is_blocker[row] = False
        return is_blocker

    def _find_blocked(self, is_waiting: Mask, is_blocker: Mask, *, is_strict: bool) -> Mask:
        """Return a mask of the waiting transfers that depend on a blocker, directly or through other waiting ones.

        With `is_strict`, a transfer also depends on the earlier transfers that compete with it.
        """
        is_blocked = np.zeros(len(is_waiting), np.bool_)
        if is_blocker.any():
            rows = np.flatnonzero(is_waiting | is_blocker)
            is_blocked[rows] = (
                self._analyze(rows).assign_stages(is_strict=is_strict, is_blocked=is_blocker[rows]) >= BLOCKED
            )
        return is_blocked & is_waiting

    async def _post_unblocked(self) -> None:
        """Post deferred transfers until only those remain that depend on a transfer without an outcome."""
        while self._posting.has_events and self._mask_deferred().any():
            if self._is_small and not len(self._find_unblocked(is_strict=True)):
                await self._check_competition(self._find_uncontested(is_strict=False))
                if not len(self._find_unblocked(is_strict=True)) and await self._try_without_suppliers():
                    continue
            is_deferred, rows = self._mask_deferred(), self._find_unblocked(is_strict=self._is_small)
            if not len(rows):  # A blocked transfer still gets the outcome that an earlier attempt gave it.
                if self._may_be_unblocked() or not len(rows := np.flatnonzero(is_deferred & ~self._is_looked_up)):
                    return
                await self._post_known(rows, self._read_deadline_s())
                continue
            if not self._is_small and await self._post_decided(rows):
                continue
            stages = split_by_key(rows, await self._plan_stages(rows))
            if len(stages) <= STRICT_STAGES_MAX:
                await self._post_stages(stages)
            elif not self._is_looked_up[rows].all():  # Otherwise each retry would repeat the finished stages.
                await self._post_known(rows, self._context.deadline_s)
            else:  # The first stages often fund all others, so plan again after them.
                await self._post_stages(stages[: self._stages_per_plan])
                self._stages_per_plan *= 2

    def _find_unblocked(self, *, is_strict: bool) -> RowIndexes:
        is_deferred = self._mask_deferred()
        return np.flatnonzero(
            is_deferred & ~self._find_blocked(is_deferred, self._find_blockers(), is_strict=is_strict)
        )

    def _find_uncontested(self, *, is_strict: bool) -> RowIndexes:
        """Return the deferred transfers that could be sent first if they needed nothing that a blocker brings."""
        is_deferred, is_blocker = self._mask_deferred(), self._find_blockers()
        rows = np.flatnonzero(is_deferred | is_blocker)
        dependencies = self._analyze(rows)
        dependencies.ignore_supplies(is_blocker[rows])
        stages = dependencies.assign_stages(is_strict=is_strict, is_blocked=is_blocker[rows])
        first_rows: RowIndexes = rows[(stages == 0) & is_deferred[rows]]
        return first_rows

    async def _try_without_suppliers(self) -> bool:
        """Send the transfers that wait only for slow suppliers tentatively, once each. Return whether any did."""
        rows = self._find_uncontested(is_strict=True)
        rows = rows[(_can_be_tentative(self._context) & ~self._was_tried)[rows]]
        if len(rows):
            self._was_tried[rows] = True
            await self._post_stages([rows], is_tentative=True)
        return bool(len(rows))

    async def _check_competition(self, rows: RowIndexes) -> None:
        """Find out whether these deferred transfers really compete with the slow or failed transfers before them.

        Only their own groups are queried, so that a transfer for an unavailable group delays no others.
        """
        context, blockers = self._context._replace(deadline_s=self._read_deadline_s()), self._find_blockers()
        accounts = set(list_accounts(context.transfers[rows])).intersection(list_accounts(context.transfers[blockers]))
        is_payment = extract_kinds(context.transfers[:, LAST_WORD]) <= Kind.RESERVE
        payments = np.flatnonzero(
            blockers & is_payment & ~self._has_funds & np.isin(context.sides[:, 0], context.sides[rows])
        )

        async def read_limits(account: bytes) -> None:
            with suppress(CallFailed):
                ((funds, room),) = await context.network.splits.read_headroom([account], b"", context.deadline_s)
                self._has_limits[account] = funds < np.inf, room < np.inf

        async def look_up(pair_rows: RowIndexes) -> None:
            with suppress(CallFailed):
                self._has_funds[await find_known_rows(context, pair_rows, is_debit_only=True)] = True

        await asyncio.gather(
            *map(read_limits, sorted(accounts - self._has_limits.keys())),
            *map(look_up, split_by_group_pair(payments, context.sides)),
        )

    def _may_be_unblocked(self) -> bool:
        """Return whether blocked transfers should keep waiting for a running stage before their ids are looked up.

        The lookup helps only if that stage fails, and it would further slow down a cluster that is merely busy.
        """
        return asyncio.get_running_loop().time() < self._half_time_s and not all(task.done() for task in self._tasks)

    async def _post_stages(self, stages: list[RowIndexes], *, is_tentative: bool = False) -> None:
        """Post stages in order, until one is slow or leaves a transfer without an outcome."""
        for rows in stages:
            self._posting.states[rows] = RowState.TENTATIVE if is_tentative else RowState.FIRM
            expects_replays = bool(self._is_replay[rows].all())
            self._tasks.add(task := asyncio.create_task(self._post(rows, is_tentative, expects_replays)))
            await asyncio.wait({task}, timeout=self._slow_stage_s)
            if mask_undecided(self._posting.results[rows]).any():
                return

    async def _post_decided(self, rows: RowIndexes) -> bool:
        """If the deferred `rows` need many stages, post at once those that were decided in an earlier attempt.

        Returns whether the groups were queried. Local transfers need no query, because their group keeps their order.
        """
        unchecked_rows = rows[~self._is_decision_checked[rows]]
        if not len(unchecked_rows):
            return False
        self._is_decision_checked[rows] = True
        context = self._context._replace(deadline_s=self._read_deadline_s())
        posts = unchecked_rows[mask_cross_group_posts(context)[unchecked_rows]]
        if not len(posts) or self._analyze(rows).assign_stages(is_strict=True).max() < UNCHECKED_STAGES_MAX:
            return False
        is_decided = np.zeros(len(context.transfers), np.bool_)

        async def look_up(pair_rows: RowIndexes) -> None:
            with suppress(CallFailed):
                is_decided[await find_decided_rows(context, pair_rows)] = True
                self._is_replay[pair_rows] = is_decided[pair_rows]

        await asyncio.gather(*map(look_up, split_by_group_pair(posts, context.sides)))
        if is_decided.any():
            await self._post_stages([np.flatnonzero(is_decided)])
        return True

    async def _post_known(self, rows: RowIndexes, deadline_s: float) -> None:
        """Post at once those of the deferred `rows` whose ids a group has logged, because they need no supplier."""
        context = self._context._replace(deadline_s=deadline_s)

        async def look_up(pair_rows: RowIndexes) -> Set[int]:
            try:
                return set((await find_known_rows(context, pair_rows)).tolist())
            except CallFailed:
                return set()

        self._is_looked_up[rows] = True
        lookups = await asyncio.gather(*map(look_up, split_by_group_pair(rows, context.sides)))
        if known_rows := set[int]().union(*lookups).difference(self._posting.prepared):
            await self._post_stages([expand_to_chains(context.transfers, np.array(sorted(known_rows)))])

    def _read_deadline_s(self) -> float:
        return min(self._context.deadline_s, asyncio.get_running_loop().time() + READ_TIMEOUT_S)

    async def _plan_stages(self, rows: RowIndexes) -> Integers:
        """Return the stage of each of these deferred transfers. If there are many, read the accounts to find fewer."""
        dependencies, is_prepared = self._analyze(rows), np.isin(rows, self._posting.prepared)
        stages = _choose_stages(dependencies, is_prepared)
        if stages.max() < UNCHECKED_STAGES_MAX:
            return stages
        accounts = dependencies.find_repeated_accounts(LIMIT_READS_MAX)
        ids = [account.tobytes() for account in accounts.ids]
        try:
            amounts = await self._context.network.splits.read_headroom(ids, b"", self._read_deadline_s())
        except CallFailed:
            return stages
        headroom = np.array(amounts, np.float64).reshape(-1, 2)
        dependencies.set_limits(accounts.keys, np.isfinite(headroom))
        stages = _choose_stages(dependencies, is_prepared)
        if stages.max() < STRICT_STAGES_MAX:
            return stages
        dependencies.assume_headroom(accounts.keys, headroom)
        return _choose_stages(dependencies, is_prepared)

    def _end_blocked(self) -> None:
        """Give a fault to the transfers that depend on a failed one, and report the other deferred ones as stale.

        Those depend on stale transfers. A stale transfer can get a fault too, because it is sent again without its
        failed supplier.
        """
        posting = self._posting
        if not (is_waiting := self._mask_deferred() | posting.mask(RowState.STALE)).any():
            return
        is_failed = self._find_blockers() & ~is_waiting
        if len(blocked_rows := np.flatnonzero(self._find_blocked(is_waiting, is_failed, is_strict=self._is_small))):
            posting.give_up(blocked_rows, posting.collect_faults()[int(is_failed.argmax())])
        posting.report(Event.STALE_ROUTE, np.flatnonzero(self._mask_deferred()))


def _choose_stages(dependencies: BatchDependencies, is_prepared: Mask) -> Integers:
    """Return the strict stages if there are few enough, and otherwise those that follow only from suppliers.

    A prepared transfer must not wait for others that need its funds, because those are in doubt until it is decided.
    """
    dependencies.ignore_funds(is_prepared)
    stages = dependencies.assign_stages(is_strict=True)
    return stages if stages.max() < STRICT_STAGES_MAX else dependencies.assign_stages()
