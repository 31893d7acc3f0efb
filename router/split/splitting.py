"""SplitAccount and MergeAccount: logged at the account's home first, then in the directory, then elsewhere.

Both run under load and may be repeated. A split that stops half way is no harm: an account whose home alone has a
bucket is routed as before, and any later split goes on from there.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import compress
from typing import Final

from engine.config import LimitsConfig
from engine.core.outcomes import Outcome
from engine.core.records import AccountFlag
from engine.core.split.buckets import Presence, is_internal_id
from engine.core.split.pools import Side, drains_to, held_of, limited_side, pool_of
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason, fate_unknown
from engine.rpc.message_codec import ID_BYTES
from postingengine.amounts import uint128, unsigned
from postingengine.v1.account_pb2 import AccountResult, AccountUpdate
from postingengine.v1.admin_service_pb2 import (
    MergeAccountRequest,
    MergeAccountResponse,
    SplitAccountRequest,
    SplitAccountResponse,
)
from router.directory import Directory
from router.request_context import Handler, ServerContext, deadline_of, parsed
from router.split.buckets import DIRECTORY_GROUP, NONCE_BYTES, Buckets, Held, row_of
from router.split.closing import Closing
from router.split.funds import Need, SplitState, Verdict, Want

SPLITS_MAX: Final = 4096
"""Accounts ever split in one cluster: every router keeps them in memory."""
MERGE_S_MAX: Final = 60.0
MERGE_PAUSE_S: Final = 0.1


class Splitting:
    """Splits and merges accounts."""

    def __init__(self, directory: Directory, limits: LimitsConfig, buckets: Buckets) -> None:
        """Act on the groups of `directory`."""
        self._directory, self._limits, self._buckets = directory, limits, buckets

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers by rpc name."""
        return {"SplitAccount": self.split_account, "MergeAccount": self.merge_account}

    async def split_account(self, request: bytes, context: ServerContext) -> bytes:
        """Serve SplitAccount."""
        asked = parsed(SplitAccountRequest, request)
        deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
        self._check_id(asked.account)
        if asked.buckets != len(self._directory.groups):
            await self._directory.refresh()  # one may just have been added
        self._check_number(asked.buckets)
        split = partial(self.split, bytes(asked.account), deadline_s)
        return (await self._directory.placed(split, deadline_s)).SerializeToString()

    async def merge_account(self, request: bytes, context: ServerContext) -> bytes:
        """Serve MergeAccount."""
        asked = parsed(MergeAccountRequest, request)
        deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
        self._check_id(asked.account)
        until_s = min(deadline_s, asyncio.get_running_loop().time() + MERGE_S_MAX)
        return (await self.merge(bytes(asked.account), until_s)).SerializeToString()

    # ---- splitting ----

    async def split(self, account: bytes, deadline_s: float) -> SplitAccountResponse:
        """Split an account; `deadline_s` is on the loop's clock. Raises `CallFailed`."""
        home, placed_by = self._buckets.home_of(account), self._directory.placement.epoch
        held, in_directory = await asyncio.gather(
            self._buckets.held(home, [account], deadline_s),
            self._buckets.held(DIRECTORY_GROUP, [account], deadline_s),
        )
        at_home, known = held[0][0], in_directory[0][0]
        self._check_home(at_home, known)
        epoch = await self._made(home, row_of(account, at_home), deadline_s, placed_by)  # now it moves no more
        again = partial(self._buckets.at_home, [account], deadline_s)  # an update until now was told to no other group
        try:
            row = row_of(account, (await self._directory.placed(again, deadline_s))[account])
            if home != DIRECTORY_GROUP:
                epoch = await self._made(DIRECTORY_GROUP, row, deadline_s)
        except CallFailed as failed:  # routers finish what is half done
            raise CallFailed(faults.after_unknown(failed.fault)) from failed
        others = sorted(set(self._directory.groups) - {home, DIRECTORY_GROUP})
        reached = await asyncio.gather(
            *(self._made(group, row, deadline_s) for group in others), return_exceptions=True
        )
        await self._buckets.refresh(deadline_s)
        made = [group for group, one in zip(others, reached, strict=True) if not isinstance(one, BaseException)]
        return SplitAccountResponse(epoch=epoch, home=home, groups=sorted({home, DIRECTORY_GROUP, *made}))

    def _check_home(self, home: Held, known: Held) -> None:
        if home.presence is Presence.ABSENT:
            message = "no account of that id; create it before it is split"
            raise CallFailed(faults.Fault(faults.NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, message))
        if home.presence is Presence.INTERNAL:
            raise CallFailed(_internal())
        if home.bucket.flags & AccountFlag.CLOSED:
            raise CallFailed(faults.refused(Reason.ACCOUNT_CLOSED, "the account is closed: nothing is posted to it"))
        if known.presence is Presence.BUCKET and home.presence is Presence.BUCKET:
            message = (
                "the account is split already, and a split is for ever: a merge brings its money home and keeps its"
                " buckets, which fill again as they are paid in or asked for; there is nothing to split again"
            )
            raise CallFailed(faults.refused(Reason.ACCOUNT_SPLIT_ALREADY, message))
        if len(self._buckets.map) >= SPLITS_MAX:
            message = f"{SPLITS_MAX} accounts are split already, which is the most"
            raise CallFailed(faults.refused(Reason.BUCKETS_INVALID, message))

    async def _made(self, group: int, row: bytes, deadline_s: float, epoch: int | None = None) -> int:
        ((outcome, position),) = await self._buckets.send_rows(group, [row], deadline_s, epoch)
        if outcome is not Outcome.BUCKET_MADE:
            raise CallFailed(_refused_by(outcome, group))
        return position

    def _check_id(self, account: bytes) -> None:
        if len(account) != ID_BYTES or account == bytes(ID_BYTES):
            message = f"account has {len(account)} bytes; an id has {ID_BYTES}, not all zeros"
            raise CallFailed(faults.invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
        if is_internal_id(account):
            raise CallFailed(_internal())

    def _check_number(self, buckets: int) -> None:
        groups = len(self._directory.groups)
        if groups == 1:
            message = "the cluster has one group, in which a hot account costs nothing extra: there is nothing to split"
            raise CallFailed(faults.invalid(Reason.BUCKETS_INVALID, message, field="buckets"))
        if buckets != groups:
            message = f"an account is split into one bucket for each group: ask for {groups}, not {buckets}"
            raise CallFailed(faults.invalid(Reason.BUCKETS_INVALID, message, field="buckets"))

    # ---- merging ----

    async def merge(self, account: bytes, deadline_s: float) -> MergeAccountResponse:
        """Bring an account's money home; raises `CallFailed`."""
        held, _ = await self._buckets.held(DIRECTORY_GROUP, [account], deadline_s)
        if held[0].presence is not Presence.BUCKET:
            message = "the account was never split: there is nothing to merge"
            raise CallFailed(faults.refused(Reason.ACCOUNT_NOT_SPLIT, message))
        merging = _Merging(self._buckets)
        while not await self._directory.placed(partial(merging.round, account, deadline_s), deadline_s):
            if asyncio.get_running_loop().time() + MERGE_PAUSE_S >= deadline_s:
                raise CallFailed(faults.unavailable(Reason.MERGE_UNFINISHED, merging.unfinished()))
            await asyncio.sleep(MERGE_PAUSE_S)
        home = self._buckets.home_of(account)
        return MergeAccountResponse(home=home, moved=uint128(merging.moved), moves=merging.moves)


class _Merging:
    """One merge: a bucket is done once nothing was held there, and what could be spent there then was brought home."""

    def __init__(self, buckets: Buckets) -> None:
        self._buckets = buckets
        self._done: set[int] = set()
        self._holding: list[int] = []
        self.moved = self.moves = 0

    async def round(self, account: bytes, deadline_s: float) -> bool:
        """Move what there is; return whether every bucket is done."""
        state = await self._buckets.collect(account, deadline_s)
        flags = next((one.flags for one in state.buckets), 0)
        side = limited_side(flags)
        pulls, nonce = drains_to(state.home, state.buckets), secrets.token_bytes(NONCE_BYTES)
        posted = await asyncio.gather(
            *(self._buckets.moved(state, side or Side.DEBIT, pull, nonce, deadline_s) for pull in pulls)
        )
        failed = set[int]()
        for pull, is_posted in zip(pulls, posted, strict=True):
            if is_posted:
                self.moved, self.moves = self.moved + pull.amount, self.moves + 1
            else:
                failed.add(pull.giver if pull.taker == state.home else pull.taker)
        self._holding = _holding(state, side)
        others = {one.group for one in state.buckets} - {state.home}
        self._done |= others - failed - set(self._holding)
        return others <= self._done

    def unfinished(self) -> str:
        """Say what it waited for."""
        where = f"reservations are open in group {self._holding[0]}" if self._holding else "other callers were quicker"
        return f"not everything could be brought home in time, as {where}; ask again later"


def _holding(state: SplitState, side: Side | None) -> list[int]:
    """Return the groups, other than home, whose bucket has something reserved."""
    sides = (Side.DEBIT, Side.CREDIT) if side is None else (side,)
    return [one.group for one in state.buckets if one.group != state.home and any(held_of(one, side) for side in sides)]


def _refused_by(outcome: Outcome, group: int) -> faults.Fault:
    if outcome is Outcome.ACCOUNT_CLOSED:
        return faults.refused(Reason.ACCOUNT_CLOSED, "the account is closed: nothing is posted to it")
    if outcome is Outcome.ACCOUNT_IS_INTERNAL:
        return _internal()
    if outcome is Outcome.ACCOUNT_HAS_LIMITS:
        message = "the account has limits over time, which one group must judge: take them off before it is split"
        return faults.refused(Reason.BUCKETS_INVALID, message)
    message = f"group {group} refused the bucket: {outcome.name}"
    return faults.refused(Reason.BUCKETS_INVALID, message)


def _internal() -> faults.Fault:
    message = "this is one of the engine's own accounts; only callers' accounts are split"
    return faults.invalid(Reason.ACCOUNT_IS_INTERNAL, message, field="account")


# UpdateAccounts of split accounts: home first, then the other buckets are brought up to what home says.
#
# Freezing takes effect bucket by bucket, and is answered once all have it. `router.split.closing` describes closing.


Send = Callable[[Sequence[AccountUpdate]], Awaitable[Sequence[AccountResult]]]
"""Has a home judge updates; raises `CallFailed`."""


class SplitUpdates:
    """What a router does before and after updates of accounts that may be split."""

    def __init__(self, directory: Directory, buckets: Buckets) -> None:
        """Reach the groups of `directory`."""
        self._directory, self._buckets = directory, buckets

    async def update(
        self, updates: Sequence[AccountUpdate], send: Send, deadline_s: float
    ) -> list[AccountResult | Fault]:
        """Update accounts of one home; raises `CallFailed`."""
        if self._directory.placement.single is not None or not updates:
            return list(await send(updates))
        split, ticket = await self._split(updates, deadline_s), self._buckets.funds.ticket()
        closing = Closing(self._buckets)
        try:
            prepared = (self._prepared(one, split.get(one.account), ticket, closing, deadline_s) for one in updates)
            kept_back = await asyncio.gather(*prepared)
            sent = [one for one, fault in zip(updates, kept_back, strict=True) if fault is None]
            results = await send(sent) if sent else []
        finally:
            for account in split:
                self._buckets.funds.done(account, ticket)
        spread, _ = await asyncio.gather(self._spread(sent, results, deadline_s), closing.release_guards(deadline_s))
        told = iter(spread)
        return [fault or next(told) for fault in kept_back]

    async def _split(self, updates: Sequence[AccountUpdate], deadline_s: float) -> dict[bytes, Held]:
        """Return what their home has of those accounts that are split; raises `CallFailed`."""
        held = await self._buckets.at_home([one.account for one in updates if len(one.account) == ID_BYTES], deadline_s)
        return {account: one for account, one in held.items() if one.presence is Presence.BUCKET}

    async def _prepared(
        self, update: AccountUpdate, held: Held | None, ticket: int, closing: Closing, deadline_s: float
    ) -> Fault | None:
        """Enable the home of a split account to judge an update for all buckets; return the fault if that fails."""
        if held is None or update.expected_version < held.version:  # its home has the answer, or refuses it
            return None
        if update.closed:
            work = partial(closing.prepare, update.account, deadline_s)
        else:
            work = partial(self._covered, update, held, ticket, deadline_s)
        try:
            await self._directory.placed(work, deadline_s)
        except CallFailed as failed:
            return failed.fault
        return None

    async def _covered(self, update: AccountUpdate, held: Held, ticket: int, deadline_s: float) -> None:
        """Bring home as much as an overdraft is lowered by, unless the whole account has less."""
        side, home = limited_side(held.bucket.flags), held.bucket.group
        while side is not None and held.version <= update.expected_version:
            lowered = held.bucket.overdraft - unsigned(update.overdraft_limit)
            if lowered <= max(0, pool_of(held.bucket, side)):
                break
            need = Need(update.account, side, home, (Want(lowered),), ticket)
            self._buckets.funds.done(update.account, ticket)
            if (await self._buckets.funds.relieve(need, deadline_s))[0].verdict is Verdict.REFUSE:
                break
            (held,), _ = await self._buckets.held(home, [update.account], deadline_s)

    async def _spread(
        self, updates: Sequence[AccountUpdate], results: Sequence[AccountResult], deadline_s: float
    ) -> list[AccountResult | Fault]:
        """Bring the other buckets of what was updated up to date; return the results, or why that is not known yet."""
        is_done = [int(one.outcome) == Outcome.ACCOUNT_UPDATED for one in results]
        updated = list(compress(updates, is_done))
        try:
            split = await self._directory.placed(partial(self._split, updated, deadline_s), deadline_s)
        except CallFailed as failed:
            unknown = dict.fromkeys((one.account for one in updated), _not_everywhere(failed))
        else:
            found = await asyncio.gather(*(self._levelled(account, deadline_s) for account in split))
            unknown = {account: fault for account, fault in zip(split, found, strict=True) if fault is not None}
        told = zip(updates, results, is_done, strict=True)
        return [unknown.get(update.account, result) if done else result for update, result, done in told]

    async def _levelled(self, account: bytes, deadline_s: float) -> Fault | None:
        async def make() -> None:
            others = sorted(set(self._directory.groups) - {self._buckets.home_of(account)})
            await asyncio.gather(*(self._buckets.make(group, [account], deadline_s) for group in others))

        try:
            await self._directory.placed(make, deadline_s)
        except CallFailed as failed:
            return _not_everywhere(failed)
        return None


def _not_everywhere(failed: CallFailed) -> Fault:
    again = "the home of the account has the update; ask again with the same id until all its buckets have it"
    return fate_unknown(f"{failed.fault.message} ({again})")
