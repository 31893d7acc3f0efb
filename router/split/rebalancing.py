"""Keeping the buckets of split accounts near the demand of their groups, and splitting hot accounts by policy.

Splits and updates that were left half done are finished here, too. All of it runs in every router, now and again, and
remembers nothing that matters. Ids of moves are derived from account, minute, giver and taker, and a bucket whose share
account changed since the last look rests for a minute: so several routers do not move twice. What to move is
`engine.core.split.rebalancer`'s; what to split is what the leaders advise (`hot`).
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
"""So long a round waits for a group, or tries to finish a split at first."""
DOUBLINGS_MAX: Final = 3
FILLED_S_MAX: Final = 300.0
"""A group has so long to say what it has, and to get what it lacks: behind the rounds."""
BUCKETS_TOGETHER: Final = 1024
"""Made by one request."""
MINUTE_NS: Final = 60 * 10**9
REPORT_HEAT: Final = "/postingengine.v1.AdminService/ReportHeat"

logger = logging.getLogger(__name__)


class Memory:
    """What is remembered of one bucket between two looks."""

    def __init__(self, given: int, share: Counters) -> None:
        self.given, self.share = given, share
        self.demand = 0
        self.moved_at_ns: int | None = None

    def look(self, given: int, share: Counters, now_ns: int) -> None:
        """Take over what is seen now."""
        self.demand = smoothed(self.demand, max(0, given - self.given))
        if share != self.share:
            self.moved_at_ns = now_ns
        self.given, self.share = given, share


class Rebalancing:
    """One router's rounds."""

    def __init__(self, directory: Directory, buckets: Buckets, splitting: Splitting) -> None:
        """Nothing runs yet."""
        self._directory, self._buckets, self._splitting = directory, buckets, splitting
        self._memory: dict[tuple[bytes, int], Memory] = {}
        self._late = dict[bytes, Late]()
        """By account: what a slow group answers counts in the next round."""
        self._filling = dict[int, asyncio.Task[Set[bytes]]]()
        """By group: it gets what it lacks."""
        self._unfinished = dict[bytes, int]()
        """Accounts whose split could not be finished, and how often that was tried: each try has twice as long."""
        self.moves = self.splits = 0

    async def keep_on(self) -> None:
        """Do a round now and again, until cancelled."""
        try:
            while True:
                await asyncio.sleep(ROUND_S)
                if self._directory.placement.single is None:
                    await self._guarded(self.finish_splits)
                    await self._guarded(self._split_hot_ones)
                    await self._guarded(self._round)
        finally:  # what goes on behind the rounds would find the channels closed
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

    # ---- shares ----

    async def _round(self) -> None:
        for split in self._buckets.map.splits:
            await self._guarded(partial(self._look_at, split.account))

    async def _look_at(self, account: bytes) -> None:
        deadline_s = asyncio.get_running_loop().time() + ROUND_S_MAX
        state = await self._buckets.collect(account, deadline_s, late=self._late.setdefault(account, Late()))
        await self.balance(state, time.time_ns(), deadline_s)
        for group, version in state.versions.items():
            if version < state.versions.get(state.home, 0):  # an update did not reach it, and nobody asked again
                await self._buckets.make(group, [account], deadline_s)

    async def balance(self, state: SplitState, now_ns: int, deadline_s: float) -> None:
        """Look at one account, and begin the moves that its groups' demand asks for. Raises nothing."""
        side = limited_side(next(one.flags for one in state.buckets))
        if side is None:
            return  # nothing is ever short
        if any(bucket.flags & (AccountFlag.FROZEN | AccountFlag.CLOSED) for bucket in state.buckets):
            return  # Nothing can be spent, and moving the overdraft would make the home refuse a valid closing.
        pulls = self._pulls(state, side, now_ns)
        nonce = (now_ns // MINUTE_NS).to_bytes(8, "little")
        posted = await asyncio.gather(*(self._buckets.moved(state, side, pull, nonce, deadline_s) for pull in pulls))
        self.moves += sum(posted)

    def _pulls(self, state: SplitState, side: Side, now_ns: int) -> list[Pull]:
        pools = {one.group: pool_of(one, side) for one in state.buckets}
        debts = debts_paid(pools)  # else others spend once more what FORCE took
        seen = []
        for one in state.buckets:
            key, given = (state.account, one.group), given_of(one, side)
            memory = self._memory.setdefault(key, Memory(given, one.share))
            memory.look(given, one.share, now_ns)
            brought = sum(_brought(pull, one.group) for pull in debts)
            rests_since_ns = None if brought else memory.moved_at_ns  # one that moves anyway moves all that it should
            seen.append(Bucket(one.group, max(0, pools[one.group] + brought), memory.demand, rests_since_ns))
        moves = next_moves(seen, now_ns)
        pulls = united(debts + [Pull(one.source, share.group, share.amount) for one in moves for share in one.shares])
        for group in {group for pull in pulls for group in (pull.giver, pull.taker)}:
            self._memory[state.account, group].moved_at_ns = now_ns
        return pulls

    # ---- splits that nobody finished ----

    async def finish_splits(self) -> None:
        """Bring to their end splits that their homes have logged and the directory has not: whoever began them died.

        Till then the account has one bucket, at home, whose shortness no other group can relieve. A group that was away
        meanwhile gets its buckets, too.
        """
        groups = [group for group in self._directory.groups if group != DIRECTORY_GROUP]
        for group in groups:
            if group not in self._filling:
                self._filling[group] = asyncio.create_task(self._filled(group))
        filled, _ = await asyncio.wait(self._filling.values(), timeout=ROUND_S_MAX)
        self._filling = {group: one for group, one in self._filling.items() if one not in filled}
        begun = {account for one in filled for account in one.result() if account not in self._buckets.map}
        if begun:
            await self._buckets.refresh()  # what was finished since is there
        begun -= {one.account for one in self._buckets.map.splits}
        self._unfinished = {account: tries for account, tries in self._unfinished.items() if account in begun}
        for account in sorted(begun):
            tries = self._unfinished.get(account, 0)
            patience_s = ROUND_S_MAX * (1 << min(tries, DOUBLINGS_MAX))
            try:
                await self._splitting.split(account, asyncio.get_running_loop().time() + patience_s)
            except CallFailed as failed:  # one that was closed since stays as it is, and others do not wait for it
                self._unfinished[account] = tries + 1
                if not tries:
                    logger.warning("account %s is split at its home only, and stays so: %s", account.hex(), failed)
            else:
                logger.warning("account %s was split at its home only: its split is finished", account.hex())

    async def _filled(self, group: int) -> Set[bytes]:
        """Return the accounts that a group has buckets of, and give it those that it lacks; none where it is away."""
        deadline_s = asyncio.get_running_loop().time() + FILLED_S_MAX
        has = set[bytes]()
        try:
            has.update(await self._buckets.listed(group, deadline_s))
            missing = [one.account for one in self._buckets.map.splits if one.account not in has]
            for first in range(0, len(missing), BUCKETS_TOGETHER):
                await self._buckets.make(group, missing[first : first + BUCKETS_TOGETHER], deadline_s)
        except CallFailed as failed:
            logger.info("group %d does not get its buckets this time: %s", group, failed)
        return has

    # ---- the policy ----

    async def _split_hot_ones(self) -> None:
        """Split what the groups' leaders advise to split, if the policy says so."""
        hot = self._directory.config.hot_accounts
        if hot.policy is not HotAccountsPolicy.AUTOMATIC:
            return
        for one in await self._advised():
            if len(self._buckets.map) >= hot.accounts_max:
                logger.info("%d accounts are split, the most that hot_accounts allows", hot.accounts_max)
                return
            if one.account not in self._buckets.map:
                await self._split(one)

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
        found = list[HotAccount]()
        for group in self._directory.groups:
            request, client = ReportHeatRequest(groups=[group]).SerializeToString(), self._directory.client(group)
            answer = ReportHeatResponse.FromString(await client.call(REPORT_HEAT, request, deadline_s, CALLER))
            found += [one for heat in answer.groups for one in heat.accounts if one.split_advised]
        return sorted(found, key=lambda one: (-one.transfers_per_s, one.account))


def _brought(pull: Pull, group: int) -> int:
    """Return what a group's bucket has more after a move, or less."""
    return pull.amount * ((group == pull.taker) - (group == pull.giver))
