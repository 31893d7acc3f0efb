"""The router's RPCs for split accounts: reading the directory, and reading and creating buckets."""

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import chain
from typing import Final

import numpy as np
import numpy.typing as npt
from google.protobuf.message import Message

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.move_legs import LimitedAccount
from engine.core.outcomes import Outcome
from engine.core.split.buckets import (
    AccountPresence,
    BucketReport,
    parse_bucket_report,
    view_bucket_states,
)
from engine.core.split.headroom import compute_headroom, compute_local_headroom
from engine.core.split.pools import AccountSide, BucketBalances, limited_side, spendable_amount, spendable_upper_bound
from engine.peer.v1.peer_service_pb2 import (
    MakeBucketsRequest,
    MakeBucketsResponse,
    ReadBucketsRequest,
    ReadBucketsResponse,
)
from engine.rpc.faults import CallFailed, Reason, stale_placement, unavailable, unreachable_fault
from engine.rpc.groups.group_client import ROUTER_CALLER, epoch_metadata
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.common.amounts import unsigned
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from router.directory import ClusterDirectory
from router.posting.network import SplitAccountServices
from router.reading.fan_out import gather_responses, require_all
from router.split.split_map import SplitEntry, SplitMap

GET_TRANSFERS: Final = "/postingengine.v1.PostingService/GetTransfers"
READ_BUCKETS: Final = "/engine.peer.v1.PeerService/ReadBuckets"
MAKE_BUCKETS: Final = "/engine.peer.v1.PeerService/MakeBuckets"
DIRECTORY_GROUP: Final = 0
"""The group whose log holds the directory of split accounts."""
DIRECTORY_REFRESH_S: Final = 10.0
"""The interval between reads of the directory of split accounts.

It is long because each read costs group 0 an empty log record.
"""
REFRESH_WAIT_S_MAX: Final = 1.0
"""How long a caller without a deadline waits for a read of the directory of split accounts.

The read itself continues.
"""
BUCKETS_PER_REQUEST_MAX: Final = 1024
"""The maximum number of buckets that one request creates."""
READ_S_MAX: Final = 60.0
FIRST_READ_RETRY_S: Final = 0.1
"""The retry interval until the directory of split accounts has been read for the first time."""
CALLER: Final[Metadata] = (ROUTER_CALLER,)

_DIRECTORY_TIMEOUT_MESSAGE: Final = (
    f"group {DIRECTORY_GROUP} did not return the list of split accounts in time; try again shortly"
)

logger = logging.getLogger(__name__)


class BucketManager:
    """Holds one router's map of split accounts, and reads and creates their buckets in the groups."""

    def __init__(self, directory: ClusterDirectory) -> None:
        """Start with an empty map of split accounts. No request is sent yet."""
        self.map = SplitMap()
        self._directory = directory
        self._is_read = False
        self._seen_ns = 0
        """The latest timestamp that any group has reported in a response about buckets.

        New BUCKET records, which create or update a bucket, are stamped no earlier.
        """
        self._refresh_task: asyncio.Task[None] | None = None
        self._known_buckets = set[tuple[int, bytes]]()
        """The (group, account) pairs that are known to have a bucket. Buckets are never deleted."""

    def posting_services(self) -> SplitAccountServices:
        """Return the current map of split accounts together with the operations that posting a batch needs."""
        return SplitAccountServices(
            self.map,
            self.ensure_buckets,
            self.repair_buckets,
            self.fetch_map,
            self.read_remaining,
            self.read_headroom,
            self.read_debts,
            self.read_available,
            self.read_limited_account,
            self.read_flags,
        )

    # ---- The directory of split accounts ----

    async def refresh_periodically(self) -> None:
        """Read the directory of split accounts from group 0 periodically until cancelled."""
        try:
            while True:
                try:
                    await self.refresh()
                except Exception:
                    logger.exception(
                        "the directory of split accounts could not be read because of an unexpected error; if this "
                        "repeats, report it as a bug"
                    )
                has_one_group = self._directory.loaded.is_set() and self._directory.placement.single_group is not None
                await asyncio.sleep(DIRECTORY_REFRESH_S if self._is_read or has_one_group else FIRST_READ_RETRY_S)
        finally:
            if self._refresh_task is not None:  # Stop the read before the channels close.
                self._refresh_task.cancel()

    async def refresh(self, deadline_s: float | None = None) -> None:
        """Add newly split accounts from group 0's directory to this router's map. Concurrent callers share one read.

        If group 0 does not respond in time, the old map stays in use.
        """
        if self._directory.placement.single_group is not None:
            return
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = asyncio.create_task(self._refresh())
        now_s = asyncio.get_running_loop().time()
        left_s = REFRESH_WAIT_S_MAX if deadline_s is None else max(0.0, deadline_s - now_s)
        finished_tasks, _ = await asyncio.wait({self._refresh_task}, timeout=left_s)
        for refresh_task in finished_tasks:
            if not refresh_task.cancelled():
                refresh_task.result()

    async def fetch_map(self, accounts: Sequence[bytes], deadline_s: float) -> SplitMap:
        """Ask the accounts' home groups which accounts are split, and return a map that includes those accounts.

        An interrupted split is added to the directory on the way. Raises `CallFailed`.
        """
        reports = await self.read_at_home([account for account in accounts if account not in self.map], deadline_s)
        split_accounts = [account for account, report in reports.items() if report.presence is AccountPresence.BUCKET]
        if split_accounts:
            await self.refresh(deadline_s)
        unfinished_splits = [account for account in split_accounts if account not in self.map]
        if unfinished_splits:
            await self.sync_buckets({DIRECTORY_GROUP: unfinished_splits}, deadline_s)
            await self.refresh(deadline_s)
            # The refresh may have joined a read that started before the directory was written, so read again.
            if any(account not in self.map for account in unfinished_splits):
                await self.refresh(deadline_s)
            if any(account not in self.map for account in unfinished_splits):
                raise CallFailed(unreachable_fault(DIRECTORY_GROUP, _DIRECTORY_TIMEOUT_MESSAGE))
        return self.map

    async def _refresh(self) -> None:
        deadline_s = time.monotonic() + READ_S_MAX
        try:
            states = await self.list_buckets(DIRECTORY_GROUP, deadline_s, self.map.epoch + 1)
        except CallFailed as error:
            logger.info("the directory of split accounts could not be read: %s", error)
            return
        self._is_read = True
        if len(states):
            sides = map(cache(limited_side), states["flags"].tolist())
            self.map = self.map.with_splits(
                map(SplitEntry, states["id"].tolist(), states["epoch"].tolist(), sides, strict=True)
            )

    async def read_digests(self, group: int, deadline_s: float) -> bytes:
        """Return the digests of a group's buckets. Raises `CallFailed`."""
        request = ReadBucketsRequest(page_size=1, with_digests=True)
        return (await self._send_read(group, request, deadline_s)).digests

    async def list_buckets(
        self, group: int, deadline_s: float, from_epoch: int = 1, sections: bytes = b""
    ) -> npt.NDArray[np.void]:
        """Return the `BUCKET_STATE` of a group's buckets, or of those in some `sections`. Raises `CallFailed`."""
        pages = list[bytes]()
        while from_epoch:
            request = ReadBucketsRequest(from_epoch=from_epoch, sections=sections)
            response = await self._send_read(group, request, deadline_s)
            pages.append(response.buckets)
            from_epoch = response.next_epoch
        return view_bucket_states(b"".join(pages))

    # ---- Reading buckets ----

    async def read_group(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, waiter: bytes | None = None
    ) -> list[BucketReport]:
        """Return each account's settings and bucket balances in one group. Raises `CallFailed`.

        If `waiter` is given, the group first waits for the accounts' open transactions, except the one with that id.
        """
        response = await self._read(group, accounts, deadline_s, waiter=waiter)
        return [parse_bucket_report(entry) for entry in view_bucket_states(response.buckets)]

    async def read_at_home(self, accounts: Sequence[bytes], deadline_s: float) -> dict[bytes, BucketReport]:
        """Read each account's settings and balances from its home group. Raises `CallFailed`."""
        ordered_accounts, states = await self._read_home_states(accounts, deadline_s)
        return dict(zip(ordered_accounts, map(parse_bucket_report, states), strict=True))

    async def _read_home_states(
        self, accounts: Sequence[bytes], deadline_s: float
    ) -> tuple[list[bytes], npt.NDArray[np.void]]:
        """Return the distinct accounts in any order, and the `BUCKET_STATE` of each in its home group."""
        by_home, distinct_accounts = dict[int, list[bytes]](), list(dict.fromkeys(accounts))
        homes = self._directory.placement.groups_of_ids(distinct_accounts).tolist()
        for account, home in zip(distinct_accounts, homes, strict=True):
            by_home.setdefault(home, []).append(account)
        responses = await asyncio.gather(
            *(self._read(home, home_accounts, deadline_s) for home, home_accounts in by_home.items())
        )
        return list(chain(*by_home.values())), view_bucket_states(b"".join(response.buckets for response in responses))

    async def read_flags(self, accounts: Sequence[bytes], deadline_s: float) -> list[int]:
        """Read each account's flags from its home group. A missing account has none. Raises `CallFailed`."""
        reports = await self.read_at_home(accounts, deadline_s)
        return [reports[account].bucket.flags for account in accounts]

    async def read_headroom(
        self, accounts: Sequence[bytes], waiter: bytes, deadline_s: float
    ) -> list[tuple[float, float]]:
        """Read roughly how much each account can be debited and credited. Raises `CallFailed`.

        `engine.core.split.headroom` defines the amounts. A missing account has no limits. The read of a split account
        waits for its open transactions, except the one with the id `waiter`.
        """
        ordered_accounts, states = await self._read_home_states(accounts, deadline_s)
        headroom = dict(zip(ordered_accounts, compute_local_headroom(states), strict=True))
        for index in np.flatnonzero(states["presence"] == AccountPresence.BUCKET).tolist():
            account, flags = ordered_accounts[index], int(states["flags"][index])
            if limited_side(flags) is not None:
                headroom[account] = compute_headroom(flags, await self._read_balances(account, deadline_s, waiter))
        return [headroom[account] for account in accounts]

    async def read_all_buckets(
        self, account: bytes, deadline_s: float, waiter: bytes | None = None
    ) -> dict[int, BucketReport]:
        """Read a split account's buckets concurrently, by group. See `read_group` for `waiter`. Raises `CallFailed`."""
        placement = self._directory.placement
        reads = {group: self.read_group(group, [account], deadline_s, waiter) for group in self._directory.groups}
        responses = require_all(await gather_responses(reads))
        if self._directory.placement is not placement:  # A new group may have a bucket that was not read.
            raise CallFailed(stale_placement("a group was added while the account's buckets were being read; retry"))
        reports = {group: report for group, (report,) in responses.items() if report.presence is AccountPresence.BUCKET}
        if not reports:
            raise CallFailed(
                unavailable(
                    Reason.BUCKET_MISSING,
                    "the split account could not be read, because no group returned its part of the balance; retry",
                )
            )
        return reports

    async def _read_balances(self, account: bytes, deadline_s: float, waiter: bytes) -> list[BucketBalances]:
        return [report.bucket for report in (await self.read_all_buckets(account, deadline_s, waiter)).values()]

    async def read_debts(self, account: bytes, deadline_s: float) -> dict[int, int]:
        """Return the debt of each negative bucket of a split account, by group. Raises `CallFailed`."""
        return {
            group: -amount
            for group, report in (await self.read_all_buckets(account, deadline_s)).items()
            if (side := limited_side(report.bucket.flags)) and (amount := spendable_amount(report.bucket, side)) < 0
        }

    async def read_available(self, account: bytes, side: AccountSide, waiter: bytes, deadline_s: float) -> int:
        """Return an upper bound on what a split account could spend at some moment of the call. Raises `CallFailed`."""
        first_reading = await self._read_balances(account, deadline_s, waiter)
        return spendable_upper_bound(first_reading, await self._read_balances(account, deadline_s, waiter), side)

    async def read_limited_account(self, account: bytes, groups: Sequence[int], deadline_s: float) -> LimitedAccount:
        """Read a split account's settings and its share accounts in some groups. Raises `CallFailed`."""
        await asyncio.gather(*(self.ensure_buckets(group, [account], deadline_s) for group in groups))
        responses = await asyncio.gather(*(self.read_group(group, [account], deadline_s) for group in groups))
        share_ids = {group: report.share_id for group, (report,) in zip(groups, responses, strict=True)}
        (report,) = responses[0]
        limits_credits = limited_side(report.bucket.flags) is AccountSide.CREDIT
        return LimitedAccount(account, limits_credits, report.ledger, report.code, share_ids)

    def home_group(self, account: bytes) -> int:
        """Return the home group of an account."""
        return self._directory.placement.home_group(account)

    async def read_remaining(self, group: int, ids: Sequence[bytes], deadline_s: float) -> Mapping[bytes, int]:
        """Read from a group how much is left of reservations or reversible transfers. Raises `CallFailed`."""
        data = await self._call(group, GET_TRANSFERS, GetTransfersRequest(ids=ids), deadline_s)
        response = GetTransfersResponse.FromString(data)
        stored_transfers = (transfer.stored for transfer in response.transfers if transfer.HasField("stored"))
        return {transfer.transfer.id: _remaining_amount(transfer) for transfer in stored_transfers}

    async def _read(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, waiter: bytes | None = None
    ) -> ReadBucketsResponse:
        request = ReadBucketsRequest(
            ids=b"".join(accounts), whole=waiter is not None, asking=waiter, copies_blocks=True
        )
        return await self._send_read(group, request, deadline_s)

    async def _send_read(self, group: int, request: ReadBucketsRequest, deadline_s: float) -> ReadBucketsResponse:
        request.cluster_id, request.group = self._directory.config.cluster_id, group
        epoch = self._directory.placement.epoch if request.ids else None
        response = ReadBucketsResponse.FromString(await self._call(group, READ_BUCKETS, request, deadline_s, epoch))
        self._seen_ns = max(self._seen_ns, response.as_of)
        return response

    async def _call(self, group: int, method: str, request: Message, until_s: float, epoch: int | None = None) -> bytes:
        caller = CALLER if epoch is None else (*CALLER, *epoch_metadata(epoch))
        return await self._directory.client(group).call(method, request.SerializeToString(), until_s, caller)

    # ---- Creating buckets ----

    async def sync_buckets(self, accounts_by_group: Mapping[int, Sequence[bytes]], deadline_s: float) -> None:
        """Create or update the groups' buckets from the accounts' current settings in their home groups.

        Each group gets one call at a time, because a group that rejected some of many concurrent calls would reject
        them on every retry too. Raises `CallFailed`, also if a new group has copied the buckets in the meantime,
        because that copy would miss the update.
        """
        epoch = self._directory.placement.epoch
        reports = await self.read_at_home([*chain(*accounts_by_group.values())], deadline_s)
        row_by_account = {account: report.build_row(account) for account, report in reports.items() if report.ledger}

        async def send(group: int, accounts: Sequence[bytes]) -> None:
            rows = [row_by_account[account] for account in dict.fromkeys(accounts) if account in row_by_account]
            for start in range(0, len(rows), BUCKETS_PER_REQUEST_MAX):
                await self.send_rows(group, rows[start : start + BUCKETS_PER_REQUEST_MAX], deadline_s, epoch)

        await asyncio.gather(*(send(group, accounts) for group, accounts in accounts_by_group.items()))

    async def repair_buckets(self, group: int, accounts: Sequence[bytes], deadline_s: float) -> None:
        """Give a group the buckets and ranks of those accounts that are split, after it has reported BUCKET_MISSING.

        An account of the group itself may be missing from the map, because its split was interrupted. Such a split is
        finished first, because the group needs its rank. Raises `CallFailed`.
        """
        own_accounts = [account for account in accounts if self.home_group(account) == group]
        newest_map, epoch = await self.fetch_map(own_accounts, deadline_s), self._directory.placement.epoch
        reports = await self.read_at_home([account for account in accounts if account in newest_map], deadline_s)
        if rows := {account: report.build_row(account) for account, report in reports.items() if report.ledger}:
            await self.send_rows(group, [*rows.values()], deadline_s, epoch, ranks=map(newest_map.find_rank, rows))

    async def ensure_buckets(self, group: int, accounts: Sequence[bytes], deadline_s: float) -> None:
        """Create any of these accounts' buckets that `group` is missing. Raises `CallFailed`.

        The result is cached, so the group is queried only once per account.
        """
        unchecked_accounts = [account for account in accounts if (group, account) not in self._known_buckets]
        if not unchecked_accounts:
            return
        reports = await self.read_group(group, unchecked_accounts, deadline_s)
        missing_accounts = [
            account
            for account, report in zip(unchecked_accounts, reports, strict=True)
            if report.presence is not AccountPresence.BUCKET
        ]
        await self.sync_buckets({group: missing_accounts}, deadline_s)
        self._known_buckets.update((group, account) for account in unchecked_accounts)

    async def send_rows(
        self, group: int, rows: Sequence[bytes], deadline_s: float, epoch: int | None = None, ranks: Iterable[int] = ()
    ) -> list[tuple[Outcome, int]]:
        """Send BUCKET records, which create or update buckets, to a group, and return each outcome and journal
        position.

        Pass the placement `epoch` if the records must be logged before the group hands accounts to a new group. Raises
        `CallFailed`.
        """
        request = MakeBucketsRequest(
            cluster_id=self._directory.config.cluster_id,
            group=group,
            rows=b"".join(rows),
            attempt=1,
            not_before=self._seen_ns,
            ranks=ranks,
        )
        response = MakeBucketsResponse.FromString(await self._call(group, MAKE_BUCKETS, request, deadline_s, epoch))
        results = np.frombuffer(response.results, RESULT_DTYPE)
        self._seen_ns = max(self._seen_ns, int(results["timestamp"].max(initial=0)))
        return [(Outcome(int(result["outcome"])), int(result["position"])) for result in results]


def _remaining_amount(stored: StoredTransfer) -> int:
    if stored.transfer.kind == TransferKind.TRANSFER_KIND_RESERVE:
        return unsigned(stored.remaining)
    return unsigned(stored.moved) - unsigned(stored.reversed)
