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
from engine.core.split.pools import Counters, Pull, Side, debts_paid, given_of, limited_side, pool_of, united
from engine.core.split.rebalancer import Bucket, next_moves, smoothed
from engine.rpc.faults import CallFailed
from postingengine.v1.admin_service_pb2 import HotAccount, ReportHeatRequest, ReportHeatResponse
from router.directory import Directory
from router.split.buckets import CALLER, DIRECTORY_GROUP, Buckets
from router.split.funds import Late, SplitState
from router.split.splitting import Splitting

ROUND_S: Final = 15.0
ROUND_S_MAX: Final = 10.0
"""How long a round waits for a group, and the initial timeout for finishing an interrupted split."""
DOUBLINGS_MAX: Final = 3
FILLED_S_MAX: Final = 300.0
"""How long a group has to list its buckets and receive the missing ones. This work continues between rounds."""
BUCKETS_TOGETHER: Final = 1024
"""The maximum number of buckets that one request creates."""
MINUTE_NS: Final = 60 * 10**9
REPORT_HEAT: Final = "/postingengine.v1.AdminService/ReportHeat"

logger = logging.getLogger(__name__)


class Memory:
    """One bucket's totals from the previous round, its smoothed demand and the time of its last move."""

    def __init__(self, given: int, share: Counters) -> None:
        self.given, self.share = given, share
        self.demand = 0
        self.moved_at_ns: int | None = None

    def look(self, given: int, share: Counters, now_ns: int) -> None:
        """Update the demand and the time of the last move from the bucket's current totals."""
        self.demand = smoothed(self.demand, max(0, given - self.given))
        if share != self.share:
            self.moved_at_ns = now_ns
        self.given, self.share = given, share


class Rebalancing:
    """Runs one router's periodic maintenance of split accounts."""

    def __init__(self, directory: Directory, buckets: Buckets, splitting: Splitting) -> None:
        """Create the rebalancer. No round runs until `run` is called."""
        self._directory, self._buckets, self._splitting = directory, buckets, splitting
        self._memory: dict[tuple[bytes, int], Memory] = {}
        self._late = dict[bytes, Late]()
        """The pending bucket reads of each account, so that a slow group's response counts in the next round."""
        self._filling = dict[int, asyncio.Task[Set[bytes]]]()
        """The running task that creates each group's missing buckets."""
        self._unfinished = dict[bytes, int]()
        """The number of failed attempts to finish each interrupted split. The timeout doubles with each attempt."""
        self.moves = self.splits = 0

    async def keep_on(self) -> None:
        """Run a maintenance round every `ROUND_INTERVAL_S` until cancelled."""
        try:
            while True:
                await asyncio.sleep(ROUND_S)
                if self._directory.placement.single is None:
                    await self._guarded(self.finish_splits)
                    await self._guarded(self._split_hot_ones)
                    await self._guarded(self._round)
        finally:  # Stop the background reads before the channels close.
            for filling in self._filling.values():
                filling.cancel()
            for late in self._late.values():
                late.drop()

    async def _guarded(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except CallFailed as failed:
            logger.info("the split accounts are not rebalanced this time: %s", failed)
        except Exception:
            logger.exception("rebalancing the split accounts failed")

    # ---- Rebalancing ----

    async def _round(self) -> None:
        for split in self._buckets.map.splits:
            await self._guarded(partial(self._look_at, split.account))

    async def _look_at(self, account: bytes) -> None:
        deadline_s = asyncio.get_running_loop().time() + ROUND_S_MAX
        state = await self._buckets.collect(account, deadline_s, late=self._late.setdefault(account, Late()))
        await self.balance(state, time.time_ns(), deadline_s)
        for group, version in state.versions.items():
            if version < state.versions.get(state.home, 0):  # The bucket missed an update that was not retried.
                await self._buckets.make(group, [account], deadline_s)

    async def balance(self, state: SplitState, now_ns: int, deadline_s: float) -> None:
        """Post the moves that bring one account's buckets in line with demand. Failed moves are only logged."""
        side = limited_side(next(bucket.flags for bucket in state.buckets))
        if side is None:
            return  # Without a limit, no bucket is ever underfunded.
        if any(bucket.flags & (AccountFlag.FROZEN | AccountFlag.CLOSED) for bucket in state.buckets):
            return  # Nothing can be spent, and moving the overdraft would make the home refuse a valid closing.
        moves = self._pulls(state, side, now_ns)
        nonce = (now_ns // MINUTE_NS).to_bytes(8, "little")
        posted = await asyncio.gather(*(self._buckets.moved(state, side, move, nonce, deadline_s) for move in moves))
        self.moves += sum(posted)

    def _pulls(self, state: SplitState, side: Side, now_ns: int) -> list[Pull]:
        spendable = {bucket.group: pool_of(bucket, side) for bucket in state.buckets}
        debts = debts_paid(spendable)  # Otherwise other buckets could spend again what FORCE already took.
        demands = []
        for bucket in state.buckets:
            key, outflow = (state.account, bucket.group), given_of(bucket, side)
            history = self._memory.setdefault(key, Memory(outflow, bucket.share))
            history.look(outflow, bucket.share, now_ns)
            debt_change = sum(_brought(bucket_move, bucket.group) for bucket_move in debts)
            # A bucket that takes part in a debt payment anyway is also rebalanced in the same round.
            last_move_ns = None if debt_change else history.moved_at_ns
            demands.append(
                Bucket(bucket.group, max(0, spendable[bucket.group] + debt_change), history.demand, last_move_ns)
            )
        moves = next_moves(demands, now_ns)
        bucket_moves = united(
            debts + [Pull(planned.source, share.group, share.amount) for planned in moves for share in planned.shares]
        )
        for group in {group for bucket_move in bucket_moves for group in (bucket_move.giver, bucket_move.taker)}:
            self._memory[state.account, group].moved_at_ns = now_ns
        return bucket_moves

    # ---- Interrupted splits ----

    async def finish_splits(self) -> None:
        """Finish the splits that a home group has logged but the directory has not, because their router crashed.

        Until then the account has only its home bucket, which no other group can fund. This also creates the buckets
        that a group missed while it was unavailable.
        """
        groups = [group for group in self._directory.groups if group != DIRECTORY_GROUP]
        for group in groups:
            if group not in self._filling:
                self._filling[group] = asyncio.create_task(self._filled(group))
        done, _ = await asyncio.wait(self._filling.values(), timeout=ROUND_S_MAX)
        self._filling = {group: task for group, task in self._filling.items() if task not in done}
        interrupted = {account for task in done for account in task.result() if account not in self._buckets.map}
        if interrupted:
            await self._buckets.refresh()  # Another router may have finished them.
        interrupted -= {split.account for split in self._buckets.map.splits}
        self._unfinished = {account: tries for account, tries in self._unfinished.items() if account in interrupted}
        for account in sorted(interrupted):
            tries = self._unfinished.get(account, 0)
            timeout_s = ROUND_S_MAX * (1 << min(tries, DOUBLINGS_MAX))
            try:
                await self._splitting.split(account, asyncio.get_running_loop().time() + timeout_s)
            except CallFailed as failed:  # For example a closed account. Go on with the others.
                self._unfinished[account] = tries + 1
                if not tries:
                    logger.warning(
                        "the interrupted split of account %s could not be finished; only its home group has "
                        "a bucket: %s",
                        account.hex(),
                        failed,
                    )
            else:
                logger.warning("finished the interrupted split of account %s", account.hex())

    async def _filled(self, group: int) -> Set[bytes]:
        """Create the buckets that `group` is missing, and return the accounts that already had a bucket there.

        The result is empty if the group is unavailable.
        """
        deadline_s = asyncio.get_running_loop().time() + FILLED_S_MAX
        present = set[bytes]()
        try:
            present.update(await self._buckets.listed(group, deadline_s))
            missing = [split.account for split in self._buckets.map.splits if split.account not in present]
            for first in range(0, len(missing), BUCKETS_TOGETHER):
                await self._buckets.make(group, missing[first : first + BUCKETS_TOGETHER], deadline_s)
        except CallFailed as failed:
            logger.info("could not create the missing buckets of group %d in this round: %s", group, failed)
        return present

    # ---- Automatic splitting ----

    async def _split_hot_ones(self) -> None:
        """Split the accounts that the groups' leaders advise splitting, if the policy is `automatic`."""
        hot = self._directory.config.hot_accounts
        if hot.policy is not HotAccountsPolicy.AUTOMATIC:
            return
        for candidate in await self._advised():
            if len(self._buckets.map) >= hot.accounts_max:
                logger.info("%d accounts are split, the most that hot_accounts allows", hot.accounts_max)
                return
            if candidate.account not in self._buckets.map:
                await self._split(candidate)

    async def _split(self, one: HotAccount) -> None:
        deadline_s = asyncio.get_running_loop().time() + ROUND_S_MAX
        try:
            await self._splitting.split(bytes(one.account), deadline_s)
        except CallFailed as failed:
            logger.warning("account %s is hot and was not split: %s", one.account.hex(), failed)
        else:
            self.splits += 1
            logger.warning("account %s is split by policy: %s", one.account.hex(), one.reason)

    async def _advised(self) -> Sequence[HotAccount]:
        deadline_s = asyncio.get_running_loop().time() + ROUND_S_MAX
        advised = list[HotAccount]()
        for group in self._directory.groups:
            request, client = ReportHeatRequest(groups=[group]).SerializeToString(), self._directory.client(group)
            response = ReportHeatResponse.FromString(await client.call(REPORT_HEAT, request, deadline_s, CALLER))
            advised += [candidate for heat in response.groups for candidate in heat.accounts if candidate.split_advised]
        return sorted(advised, key=lambda candidate: (-candidate.transfers_per_s, candidate.account))


def _brought(pull: Pull, group: int) -> int:
    """Return the amount by which a move changes the bucket of `group`, which is negative for the source."""
    return pull.amount * ((group == pull.taker) - (group == pull.giver))
