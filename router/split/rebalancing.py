"""Background maintenance of split accounts: rebalancing buckets, splitting hot accounts and finishing interrupted work.

Every router runs these rounds and keeps no state that it cannot lose. Two rules stop several routers from making the
same move. A move's id is derived from the account, the minute and both groups. A bucket whose share account changed
since the last round is left alone for a minute.

`engine.core.split.rebalancer` chooses the moves, and the groups' leaders advise which accounts to split.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence, Set
from functools import partial
from typing import Final

from engine.config import HotAccountsPolicy
from engine.core.records import AccountFlag
from engine.core.split.pools import (
    AccountCounters,
    AccountSide,
    BucketMove,
    combine_moves,
    cumulative_outflow,
    limited_side,
    plan_debt_moves,
    spendable_amount,
)
from engine.core.split.rebalancer import BucketDemand, plan_rebalance_moves, smooth_demand
from engine.rpc.faults import CallFailed
from postingengine.v1.admin_service_pb2 import HotAccount, ReportHeatRequest, ReportHeatResponse
from router.directory import ClusterDirectory
from router.funding.funds import Late, SplitState
from router.split.buckets import CALLER, DIRECTORY_GROUP, BucketManager
from router.split.splitting import AccountSplitter

ROUND_INTERVAL_S: Final = 15.0
ROUND_TIMEOUT_S: Final = 10.0
"""How long a maintenance round waits for a group, and the initial timeout for finishing an interrupted account
split.
"""
TIMEOUT_DOUBLINGS_MAX: Final = 3
BUCKET_BACKFILL_S_MAX: Final = 300.0
"""How long a group has to list its split-account buckets and receive the missing ones.

This work continues between maintenance rounds.
"""
BUCKETS_PER_REQUEST_MAX: Final = 1024
"""The maximum number of buckets that one request creates."""
MINUTE_NS: Final = 60 * 10**9
REPORT_HEAT: Final = "/postingengine.v1.AdminService/ReportHeat"

logger = logging.getLogger(__name__)


class BucketHistory:
    """The rebalancer's record of one bucket of a split account.

    It holds the bucket's totals from the previous maintenance round, its smoothed outflow per round (`demand`), and the
    time at which a move of money to or from another bucket was last seen.
    """

    def __init__(self, outflow: int, share: AccountCounters) -> None:
        self.outflow, self.share = outflow, share
        self.demand = 0
        self.moved_at_ns: int | None = None

    def update(self, outflow: int, share: AccountCounters, now_ns: int) -> None:
        """Update the bucket's smoothed outflow from its current totals, and record the time if it was part of a
        move.
        """
        self.demand = smooth_demand(self.demand, max(0, outflow - self.outflow))
        if share != self.share:
            self.moved_at_ns = now_ns
        self.outflow, self.share = outflow, share


class Rebalancer:
    """Runs one router's periodic maintenance of split accounts."""

    def __init__(self, directory: ClusterDirectory, buckets: BucketManager, splitter: AccountSplitter) -> None:
        """Create the rebalancer. No round runs until `run` is called."""
        self._directory, self._buckets, self._splitting = directory, buckets, splitter
        self._history: dict[tuple[bytes, int], BucketHistory] = {}
        self._pending_reads = dict[bytes, Late]()
        """The unfinished bucket reads of each split account, so that a slow group's response counts in the next
        round.
        """
        self._backfill_tasks = dict[int, asyncio.Task[Set[bytes]]]()
        """The running task that creates each group's missing buckets."""
        self._failed_split_attempts = dict[bytes, int]()
        """The number of failed attempts to finish each interrupted split. The timeout doubles with each attempt."""
        self.moves = self.splits = 0

    async def run(self) -> None:
        """Run a maintenance round every `ROUND_INTERVAL_S` until cancelled."""
        try:
            while True:
                await asyncio.sleep(ROUND_INTERVAL_S)
                if self._directory.placement.single_group is None:
                    await self._run_and_log_errors(self.finish_splits)
                    await self._run_and_log_errors(self._split_hot_accounts)
                    await self._run_and_log_errors(self._rebalance_all)
        finally:  # Stop the background reads before the channels close.
            for backfill_task in self._backfill_tasks.values():
                backfill_task.cancel()
            for pending_reads in self._pending_reads.values():
                pending_reads.drop()

    async def _run_and_log_errors(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except CallFailed as error:
            logger.info("the split accounts are not rebalanced this time: %s", error)
        except Exception:
            logger.exception("rebalancing the split accounts failed")

    # ---- Rebalancing ----

    async def _rebalance_all(self) -> None:
        for split in self._buckets.map.splits:
            await self._run_and_log_errors(partial(self._maintain_account, split.account))

    async def _maintain_account(self, account: bytes) -> None:
        deadline_s = asyncio.get_running_loop().time() + ROUND_TIMEOUT_S
        state = await self._buckets.read_all_buckets(
            account, deadline_s, late=self._pending_reads.setdefault(account, Late())
        )
        await self.rebalance(state, time.time_ns(), deadline_s)
        for group, version in state.versions.items():
            if version < state.versions.get(state.home, 0):  # The bucket missed an update that was not retried.
                await self._buckets.sync_buckets(group, [account], deadline_s)

    async def rebalance(self, state: SplitState, now_ns: int, deadline_s: float) -> None:
        """Move money between a split account's buckets to match their recent outflows. Failed moves are only logged."""
        side = limited_side(next(bucket.flags for bucket in state.buckets))
        if side is None:
            return  # Without a limit, no bucket is ever underfunded.
        if any(bucket.flags & (AccountFlag.FROZEN | AccountFlag.CLOSED) for bucket in state.buckets):
            return  # Nothing can be spent, and moving the overdraft would make the home refuse a valid closing.
        moves = self._plan_moves(state, side, now_ns)
        nonce = (now_ns // MINUTE_NS).to_bytes(8, "little")
        posted_flags = await asyncio.gather(
            *(self._buckets.post_move(state, side, move, nonce, deadline_s) for move in moves)
        )
        self.moves += sum(posted_flags)

    def _plan_moves(self, state: SplitState, side: AccountSide, now_ns: int) -> list[BucketMove]:
        spendable = {bucket.group: spendable_amount(bucket, side) for bucket in state.buckets}
        debt_moves = plan_debt_moves(spendable)  # Otherwise other buckets could spend again what FORCE already took.
        demands = []
        for bucket in state.buckets:
            key, outflow = (state.account, bucket.group), cumulative_outflow(bucket, side)
            history = self._history.setdefault(key, BucketHistory(outflow, bucket.share))
            history.update(outflow, bucket.share, now_ns)
            debt_change = sum(_net_change(bucket_move, bucket.group) for bucket_move in debt_moves)
            # A bucket that takes part in a debt payment anyway is also rebalanced in the same round.
            last_move_ns = None if debt_change else history.moved_at_ns
            demands.append(
                BucketDemand(bucket.group, max(0, spendable[bucket.group] + debt_change), history.demand, last_move_ns)
            )
        moves = plan_rebalance_moves(demands, now_ns)
        bucket_moves = combine_moves(
            debt_moves
            + [
                BucketMove(planned_move.source, allocation.group, allocation.amount)
                for planned_move in moves
                for allocation in planned_move.allocations
            ]
        )
        for group in {group for bucket_move in bucket_moves for group in (bucket_move.source, bucket_move.destination)}:
            self._history[state.account, group].moved_at_ns = now_ns
        return bucket_moves

    # ---- Interrupted splits ----

    async def finish_splits(self) -> None:
        """Finish the account splits that a home group has logged but group 0's directory has not, after a router crash.

        Until then the account has only its home bucket, which no other group can fund. This also creates the buckets
        that a group missed while it was unavailable.
        """
        groups = [group for group in self._directory.groups if group != DIRECTORY_GROUP]
        for group in groups:
            if group not in self._backfill_tasks:
                self._backfill_tasks[group] = asyncio.create_task(self._backfill_buckets(group))
        finished_tasks, _ = await asyncio.wait(self._backfill_tasks.values(), timeout=ROUND_TIMEOUT_S)
        self._backfill_tasks = {
            group: task for group, task in self._backfill_tasks.items() if task not in finished_tasks
        }
        interrupted_accounts = {
            account for task in finished_tasks for account in task.result() if account not in self._buckets.map
        }
        if interrupted_accounts:
            await self._buckets.refresh()  # Another router may have finished them.
        interrupted_accounts -= {split.account for split in self._buckets.map.splits}
        self._failed_split_attempts = {
            account: tries for account, tries in self._failed_split_attempts.items() if account in interrupted_accounts
        }
        for account in sorted(interrupted_accounts):
            tries = self._failed_split_attempts.get(account, 0)
            timeout_s = ROUND_TIMEOUT_S * (1 << min(tries, TIMEOUT_DOUBLINGS_MAX))
            try:
                await self._splitting.split(account, asyncio.get_running_loop().time() + timeout_s)
            except CallFailed as error:  # For example a closed account. Go on with the others.
                self._failed_split_attempts[account] = tries + 1
                if not tries:
                    logger.warning(
                        "the interrupted split of account %s could not be finished; only its home group has "
                        "a bucket: %s",
                        account.hex(),
                        error,
                    )
            else:
                logger.warning("finished the interrupted split of account %s", account.hex())

    async def _backfill_buckets(self, group: int) -> Set[bytes]:
        """Create the buckets that `group` is missing, and return the accounts that already had a bucket there.

        The result is empty if the group is unavailable.
        """
        deadline_s = asyncio.get_running_loop().time() + BUCKET_BACKFILL_S_MAX
        present_accounts = set[bytes]()
        try:
            present_accounts.update(await self._buckets.list_split_accounts(group, deadline_s))
            missing_accounts = [
                split.account for split in self._buckets.map.splits if split.account not in present_accounts
            ]
            for start_index in range(0, len(missing_accounts), BUCKETS_PER_REQUEST_MAX):
                await self._buckets.sync_buckets(
                    group, missing_accounts[start_index : start_index + BUCKETS_PER_REQUEST_MAX], deadline_s
                )
        except CallFailed as error:
            logger.info("could not create the missing buckets of group %d in this round: %s", group, error)
        return present_accounts

    # ---- Automatic splitting ----

    async def _split_hot_accounts(self) -> None:
        """Split the accounts that the groups' leaders advise splitting, if the policy is `automatic`."""
        hot_accounts_config = self._directory.config.hot_accounts
        if hot_accounts_config.policy is not HotAccountsPolicy.AUTOMATIC:
            return
        for candidate in await self._fetch_split_advice():
            if len(self._buckets.map) >= hot_accounts_config.accounts_max:
                logger.info(
                    "%d accounts are split, the most that hot_accounts allows", hot_accounts_config.accounts_max
                )
                return
            if candidate.account not in self._buckets.map:
                await self._split(candidate)

    async def _split(self, candidate: HotAccount) -> None:
        deadline_s = asyncio.get_running_loop().time() + ROUND_TIMEOUT_S
        try:
            await self._splitting.split(bytes(candidate.account), deadline_s)
        except CallFailed as error:
            logger.warning("account %s is hot and was not split: %s", candidate.account.hex(), error)
        else:
            self.splits += 1
            logger.warning("account %s is split by policy: %s", candidate.account.hex(), candidate.reason)

    async def _fetch_split_advice(self) -> Sequence[HotAccount]:
        deadline_s = asyncio.get_running_loop().time() + ROUND_TIMEOUT_S
        advised_accounts = list[HotAccount]()
        for group in self._directory.groups:
            request, client = ReportHeatRequest(groups=[group]).SerializeToString(), self._directory.client(group)
            response = ReportHeatResponse.FromString(await client.call(REPORT_HEAT, request, deadline_s, CALLER))
            advised_accounts += [
                candidate
                for group_report in response.groups
                for candidate in group_report.accounts
                if candidate.split_advised
            ]
        return sorted(advised_accounts, key=lambda candidate: (-candidate.transfers_per_s, candidate.account))


def _net_change(move: BucketMove, group: int) -> int:
    """Return the amount by which a move changes the bucket of `group`, which is negative for the source."""
    return move.amount * ((group == move.destination) - (group == move.source))
