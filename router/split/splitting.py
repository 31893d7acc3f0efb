"""Serves SplitAccount and MergeAccount, and applies account updates to all buckets of a split account.

A split is logged in the account's home group first, then in the directory, and then in the other groups. Splits and
merges run under load and can be retried. An interrupted split does no harm, because an account that is not yet in the
directory is routed as before, and a later split continues from there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import compress
from typing import Final

from engine.config import LimitsConfig
from engine.core.bounds import ID_BYTES
from engine.core.formats.records import AccountFlag
from engine.core.outcomes import Outcome
from engine.core.split.buckets import AccountPresence, BucketReport, is_internal_id
from engine.peer.v1.peer_service_pb2 import MergeBucketsRequest, MergeBucketsResponse
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason, outcome_unknown
from postingengine.common.amounts import uint128, unsigned
from postingengine.v1.account_pb2 import AccountResult, AccountUpdate
from postingengine.v1.admin_service_pb2 import (
    MergeAccountRequest,
    MergeAccountResponse,
    SplitAccountRequest,
    SplitAccountResponse,
)
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext, result_or_fault
from router.request_context import (
    Handler,
    MessageHandler,
    build_handlers,
)
from router.split.buckets import CALLER, DIRECTORY_GROUP, BucketManager

SPLITS_MAX: Final = 65_536
"""The maximum number of accounts that one cluster can ever split, because every router keeps them in memory."""
MERGE_BUCKETS: Final = "/engine.peer.v1.PeerService/MergeBuckets"
MERGE_S_MAX: Final = 60.0
MERGE_PAUSE_S: Final = 0.1
_SPLIT_REFUSALS: Final = {
    Outcome.ACCOUNT_CLOSED: faults.refused(Reason.ACCOUNT_CLOSED, "the account is closed and cannot be split"),
    Outcome.ACCOUNT_IS_INTERNAL: faults.invalid(
        Reason.ACCOUNT_IS_INTERNAL,
        "this account is system-owned; only accounts that callers created can be split",
        field="account",
    ),
    Outcome.ACCOUNT_HAS_LIMITS: faults.refused(
        Reason.BUCKETS_INVALID,
        "the account has velocity limits, a block or a maximum balance, which a single group must enforce; remove "
        "them before splitting it",
    ),
}


class AccountSplitter:
    """Splits accounts into buckets, and merges their money back into the home bucket."""

    def __init__(self, directory: ClusterDirectory, limits: LimitsConfig, buckets: BucketManager) -> None:
        """Create the handlers for the groups in `directory`."""
        self._directory, self._limits, self._buckets = directory, limits, buckets

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        by_name: dict[str, MessageHandler] = {"SplitAccount": self.split_account, "MergeAccount": self.merge}
        return build_handlers(by_name, self._limits, self._directory)

    async def split_account(self, query: SplitAccountRequest, caller: CallerContext) -> SplitAccountResponse:
        """Validate a SplitAccount request and split the account."""
        self._check_id(query.account)
        if query.buckets != len(self._directory.groups):
            await self._directory.refresh()  # A group may have just been added.
        self._check_bucket_count(query.buckets)
        split = partial(self.split, query.account, caller.deadline_s)
        return await self._directory.run_with_placement(split, caller.deadline_s)

    # ---- Splitting ----

    async def split(self, account: bytes, deadline_s: float) -> SplitAccountResponse:
        """Create an account's bucket in every reachable group.

        `deadline_s` is on the event loop's clock. Raises `CallFailed`.
        """
        home, placement_epoch = self._buckets.home_group(account), self._directory.placement.epoch
        (home_report,), (directory_report,) = await asyncio.gather(
            self._buckets.read_group(home, [account], deadline_s),
            self._buckets.read_group(DIRECTORY_GROUP, [account], deadline_s),
        )
        self._check_splittable(home_report, directory_report)
        # After this record is logged, the account can no longer move to another group.
        epoch = await self._create_bucket(home, home_report.build_row(account), deadline_s, placement_epoch)
        # Read again, to include any update made meanwhile.
        read_home = partial(self._buckets.read_at_home, [account], deadline_s)
        try:
            row = (await self._directory.run_with_placement(read_home, deadline_s))[account].build_row(account)
            if home != DIRECTORY_GROUP:
                epoch = await self._create_bucket(DIRECTORY_GROUP, row, deadline_s)
        except CallFailed as error:  # A background round will finish the split.
            raise CallFailed(faults.after_unknown(error.fault)) from error
        other_groups = sorted(set(self._directory.groups) - {home, DIRECTORY_GROUP})
        results = await asyncio.gather(
            *(self._create_bucket(group, row, deadline_s) for group in other_groups), return_exceptions=True
        )
        await self._buckets.refresh(deadline_s)
        created_groups = [
            group for group, result in zip(other_groups, results, strict=True) if not isinstance(result, BaseException)
        ]
        return SplitAccountResponse(epoch=epoch, home=home, groups=sorted({home, DIRECTORY_GROUP, *created_groups}))

    def _check_splittable(self, home: BucketReport, directory_report: BucketReport) -> None:
        if home.presence is AccountPresence.ABSENT:
            message = "the account does not exist; create it before splitting it"
            raise CallFailed(faults.Fault(faults.NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, message))
        if home.presence is AccountPresence.INTERNAL:
            raise CallFailed(_SPLIT_REFUSALS[Outcome.ACCOUNT_IS_INTERNAL])
        if home.bucket.flags & AccountFlag.CLOSED:
            raise CallFailed(_SPLIT_REFUSALS[Outcome.ACCOUNT_CLOSED])
        if directory_report.presence is AccountPresence.BUCKET and home.presence is AccountPresence.BUCKET:
            message = "the account is split already, and cannot be split again, even after a merge"
            raise CallFailed(faults.refused(Reason.ACCOUNT_SPLIT_ALREADY, message))
        if len(self._buckets.map) >= SPLITS_MAX:
            message = (
                f"cannot split the account because the cluster has reached its limit of {SPLITS_MAX} split accounts"
            )
            raise CallFailed(faults.refused(Reason.BUCKETS_INVALID, message))

    async def _create_bucket(self, group: int, row: bytes, deadline_s: float, epoch: int | None = None) -> int:
        ((outcome, position),) = await self._buckets.send_rows(group, [row], deadline_s, epoch)
        if outcome is not Outcome.BUCKET_MADE:
            other_refusal = faults.refused(
                Reason.BUCKETS_INVALID,
                f"the split is incomplete, because group {group} refused to create its bucket of the account: "
                f"{outcome.name}; `posting-engine errors` explains that outcome",
            )
            raise CallFailed(_SPLIT_REFUSALS.get(outcome, other_refusal))
        return position

    def _check_id(self, account: bytes) -> None:
        if len(account) != ID_BYTES or account == bytes(ID_BYTES):
            message = f"account must be {ID_BYTES} bytes and not all zeros; got {len(account)} bytes"
            raise CallFailed(faults.invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
        if is_internal_id(account):
            raise CallFailed(_SPLIT_REFUSALS[Outcome.ACCOUNT_IS_INTERNAL])

    def _check_bucket_count(self, buckets: int) -> None:
        groups = len(self._directory.groups)
        if groups == 1:
            message = "the cluster has one group, in which a hot account costs nothing extra: there is nothing to split"
            raise CallFailed(faults.invalid(Reason.BUCKETS_INVALID, message, field="buckets"))
        if buckets != groups:
            message = f"an account is split into one bucket per group, so buckets must be {groups}; got {buckets}"
            raise CallFailed(faults.invalid(Reason.BUCKETS_INVALID, message, field="buckets"))

    # ---- Merging ----

    async def merge(self, query: MergeAccountRequest, caller: CallerContext) -> MergeAccountResponse:
        """Move the money of all other buckets to the account's home bucket. Raises `CallFailed`."""
        account, deadline_s = query.account, min(caller.deadline_s, asyncio.get_running_loop().time() + MERGE_S_MAX)
        self._check_id(account)
        reports = await self._buckets.read_group(DIRECTORY_GROUP, [account], deadline_s)
        if reports[0].presence is not AccountPresence.BUCKET:
            message = "the account was never split: there is nothing to merge"
            raise CallFailed(faults.refused(Reason.ACCOUNT_NOT_SPLIT, message))
        home, moved, moves = self._buckets.home_group(account), 0, 0
        request = MergeBucketsRequest(cluster_id=self._directory.config.cluster_id, group=home, account=account)
        client, open_groups = self._directory.client(home), set(self._directory.groups)
        while True:  # A bucket is done after it was emptied at a time when it had no open reservations.
            response = MergeBucketsResponse.FromString(
                await client.call(MERGE_BUCKETS, request.SerializeToString(), deadline_s, CALLER)
            )
            moved, moves = moved + unsigned(response.moved), moves + response.moves
            if not (open_groups := open_groups & {*response.unfinished_groups, *response.reserving_groups}):
                return MergeAccountResponse(home=home, moved=uint128(moved), moves=moves)
            if asyncio.get_running_loop().time() + 2 * MERGE_PAUSE_S >= deadline_s:
                cause = (
                    f"reservations are open in group {response.reserving_groups[0]}"
                    if response.reserving_groups
                    else f"the bucket in group {min(open_groups)} is unavailable or keeps changing"
                )
                message = f"the merge did not finish in time because {cause}; retry later"
                raise CallFailed(faults.unavailable(Reason.MERGE_UNFINISHED, message))
            await asyncio.sleep(MERGE_PAUSE_S)


SendUpdates = Callable[[Sequence[AccountUpdate]], Awaitable[Sequence[AccountResult]]]
"""A function that sends account updates to their home group and returns the results. It raises `CallFailed`."""


class SplitAccountUpdater:
    """Sends account updates to their home group, and copies those of split accounts to the other buckets."""

    def __init__(self, directory: ClusterDirectory, buckets: BucketManager) -> None:
        """Create the updater for the groups in `directory`."""
        self._directory, self._buckets = directory, buckets

    async def update(
        self, updates: Sequence[AccountUpdate], send: SendUpdates, deadline_s: float
    ) -> list[AccountResult | Fault]:
        """Apply updates to accounts that share a home group, including their buckets. Raises `CallFailed`."""
        if self._directory.placement.single_group is not None or not updates:
            return list(await send(updates))
        return await self._propagate_updates(updates, await send(updates), deadline_s)

    async def _read_split_accounts(
        self, updates: Sequence[AccountUpdate], deadline_s: float
    ) -> dict[bytes, BucketReport]:
        """Return the home group's report for each updated account that is split. Raises `CallFailed`."""
        reports = await self._buckets.read_at_home(
            [update.account for update in updates if len(update.account) == ID_BYTES], deadline_s
        )
        return {account: report for account, report in reports.items() if report.presence is AccountPresence.BUCKET}

    async def _propagate_updates(
        self, updates: Sequence[AccountUpdate], results: Sequence[AccountResult], deadline_s: float
    ) -> list[AccountResult | Fault]:
        """Copy successful updates to the other buckets, and return the results.

        An update that may not have reached every bucket gets an "outcome unknown" fault instead of its result.
        """
        is_done = [int(result.outcome) == Outcome.ACCOUNT_UPDATED for result in results]
        applied_updates, run = list(compress(updates, is_done)), self._directory.run_with_placement
        reports = await result_or_fault(
            run(partial(self._read_split_accounts, applied_updates, deadline_s), deadline_s)
        )
        if isinstance(reports, Fault):
            fault_by_account: dict[bytes, Fault | None] = {update.account: reports for update in applied_updates}
        else:
            sync = partial(self._sync_other_buckets, list(reports), deadline_s)
            fault_by_account = dict.fromkeys(reports, await result_or_fault(run(sync, deadline_s))) if reports else {}
        return [
            _partial_update_fault(fault) if is_applied and (fault := fault_by_account.get(update.account)) else result
            for update, result, is_applied in zip(updates, results, is_done, strict=True)
        ]

    async def _sync_other_buckets(self, accounts: Sequence[bytes], deadline_s: float) -> None:
        homes = {account: self._buckets.home_group(account) for account in accounts}
        accounts_by_group = {
            group: [account for account in accounts if homes[account] != group] for group in self._directory.groups
        }
        await self._buckets.sync_buckets(accounts_by_group, deadline_s)


def _partial_update_fault(fault: Fault) -> Fault:
    advice = "the update has not reached all buckets of the split account yet; retry with the same id until it succeeds"
    return outcome_unknown(f"{fault.message} ({advice})")
