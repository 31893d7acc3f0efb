"""Background maintenance of split accounts: finishing interrupted splits and updates, and splitting hot accounts.

Every router runs these rounds and keeps no state that it cannot lose. The leaders advise which accounts to split.
A round lists buckets only in the sections whose digests differ between groups, so idle accounts are not listed.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence, Set
from itertools import batched
from typing import Final

import numpy as np

from engine.config import HotAccountsPolicy
from engine.core.split.bucket_digests import SECTIONS, find_differing_sections, find_sections, hash_buckets
from engine.reading.split_advice import withdraw_advice_for_tested_codes
from engine.rpc.faults import CallFailed, Reason
from postingengine.v1.admin_service_pb2 import GroupHeat, HotAccount, ReportHeatRequest, ReportHeatResponse
from router.directory import ClusterDirectory
from router.split.buckets import BUCKETS_PER_REQUEST_MAX, CALLER, BucketManager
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
LISTING_WAIT_S: Final = 0.25
"""How long a group's digests or buckets wait for those of other groups, which may show newer account versions."""
ADVISED_ACCOUNTS_MAX: Final = 100
"""The most accounts per group that one round splits."""
CONCURRENT_SPLITS_MAX: Final = 32
"""This many splits share their requests and log records."""
REPORT_HEAT: Final = "/postingengine.v1.AdminService/ReportHeat"

logger = logging.getLogger(__name__)


class SplitMaintenance:
    """Runs one router's periodic maintenance of split accounts."""

    def __init__(self, directory: ClusterDirectory, buckets: BucketManager, splitter: AccountSplitter) -> None:
        """Store the dependencies. No round runs until `run` is called."""
        self._directory, self._buckets, self._splitting = directory, buckets, splitter
        self._digests = dict[int, bytes]()
        """The latest digests of each group's buckets."""
        self._versions = [dict[bytes, int]() for _ in range(SECTIONS)]
        """The newest version that any group has listed for each split account, by section."""
        self._backfill_tasks = dict[int, asyncio.Task[Set[bytes]]]()
        """The running task that creates each group's missing buckets."""
        self._failed_split_attempts = dict[bytes, int]()
        """The number of failed attempts to finish each interrupted split. The timeout doubles with each attempt."""
        self.splits = 0

    async def run(self) -> None:
        """Run maintenance rounds until cancelled. With automatic splits, there is at least one round per window."""
        policy = self._directory.config.hot_accounts
        window_s = policy.window_s if policy.policy is HotAccountsPolicy.AUTOMATIC else ROUND_INTERVAL_S
        try:
            while True:
                await asyncio.sleep(min(window_s, ROUND_INTERVAL_S))
                if self._directory.placement.single_group is None:
                    await self._run_and_log_errors(self.finish_splits)
                    await self._run_and_log_errors(self._split_hot_accounts)
        finally:  # Stop the background reads before the channels close.
            for backfill_task in self._backfill_tasks.values():
                backfill_task.cancel()

    async def _run_and_log_errors(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except CallFailed as error:
            logger.info("the maintenance of split accounts is postponed: %s", error)
        except Exception:
            logger.exception(
                "the maintenance of split accounts failed unexpectedly, which may delay interrupted splits and "
                "updates; if this repeats, report it as a bug"
            )

    # ---- Interrupted splits ----

    async def finish_splits(self) -> None:
        """Finish the account splits that a home group has logged but group 0's directory has not, after a router crash.

        This also sends each group the buckets and account updates that it missed while it was unavailable.
        """
        for group in self._directory.groups:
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
        interrupted_accounts = {account for account in interrupted_accounts if account not in self._buckets.map}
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
        """Create or update the buckets that are missing or outdated in `group`, and return the listed accounts.

        The result is empty if the group is unavailable.
        """
        deadline_s, versions = asyncio.get_running_loop().time() + BUCKET_BACKFILL_S_MAX, dict[bytes, int]()
        try:
            self._digests[group] = await self._buckets.read_digests(group, deadline_s)
            await asyncio.sleep(LISTING_WAIT_S)
            if not (sections := find_differing_sections(self._digests.values())):
                return set()
            versions = await self._list_versions(group, sections, deadline_s)
            await asyncio.sleep(LISTING_WAIT_S)
            outdated_accounts = [
                account
                for section in sections
                for account, newest_version in self._versions[section].items()
                if versions.get(account, 0) < newest_version and account in self._buckets.map
            ]
            for accounts in batched(outdated_accounts, BUCKETS_PER_REQUEST_MAX, strict=False):
                await self._buckets.sync_buckets({group: accounts}, deadline_s)
        except CallFailed as error:
            logger.info("could not create the missing buckets of group %d in this round: %s", group, error)
        return versions.keys()

    async def _list_versions(self, group: int, sections: bytes, deadline_s: float) -> dict[bytes, int]:
        """Return the versions of a group's buckets in some sections, and record the newest. Raises `CallFailed`."""
        states = await self._buckets.list_buckets(group, deadline_s, sections=sections)
        ids, entries = states["id"].copy().view(np.uint64).reshape(-1, 2), states[["id", "version"]].tolist()
        hashes = hash_buckets(ids, self._directory.placement.hash_seed)
        for (account, version), section in zip(entries, find_sections(hashes).tolist(), strict=True):
            self._versions[section][account] = max(version, self._versions[section].get(account, 0))
        return dict(entries)

    # ---- Automatic splitting ----

    async def _split_hot_accounts(self) -> None:
        """Split the accounts that the groups' leaders advise splitting, if the policy is `automatic`."""
        hot_accounts_config = self._directory.config.hot_accounts
        if hot_accounts_config.policy is not HotAccountsPolicy.AUTOMATIC:
            return
        candidates = await self._fetch_split_advice()
        await self._buckets.refresh()  # A router with an outdated map sends a split account's payments across groups.
        while candidates := [candidate for candidate in candidates if candidate.account not in self._buckets.map]:
            if (room := hot_accounts_config.accounts_max - len(self._buckets.map)) <= 0:
                logger.info(
                    "%d accounts are split, the most that hot_accounts allows", hot_accounts_config.accounts_max
                )
                return
            count = min(room, CONCURRENT_SPLITS_MAX)
            await asyncio.gather(*map(self._split, candidates[:count]))
            candidates = candidates[count:]

    async def _split(self, candidate: HotAccount) -> None:
        deadline_s = asyncio.get_running_loop().time() + ROUND_TIMEOUT_S
        try:
            await self._splitting.split(bytes(candidate.account), deadline_s)
        except CallFailed as error:
            if error.fault.reason != Reason.ACCOUNT_SPLIT_ALREADY:  # Every router follows the same advice.
                logger.warning("account %s is hot, but could not be split: %s", candidate.account.hex(), error)
        else:
            self.splits += 1
            logger.warning(
                "account %s is split by policy (`hot_accounts` in cluster.yml): %s",
                candidate.account.hex(),
                candidate.reason,
            )

    async def _fetch_split_advice(self) -> Sequence[HotAccount]:
        deadline_s = asyncio.get_running_loop().time() + ROUND_TIMEOUT_S
        reports = list[GroupHeat]()
        for group in self._directory.groups:
            query = ReportHeatRequest(groups=[group], accounts_per_group=ADVISED_ACCOUNTS_MAX, only_unsplit=True)
            request, client = query.SerializeToString(), self._directory.client(group)
            reports += ReportHeatResponse.FromString(await client.call(REPORT_HEAT, request, deadline_s, CALLER)).groups
        withdraw_advice_for_tested_codes(reports)
        advised_accounts = (account for report in reports for account in report.accounts if account.split_advised)
        distinct_accounts = {candidate.account: candidate for candidate in advised_accounts}.values()
        return sorted(distinct_accounts, key=lambda candidate: (-candidate.transfers_per_s, candidate.account))
