"""Serves concurrent reads of split accounts from shared snapshots, because each snapshot needs every group twice.

1. Each distinct account is requested from every group. These requests share frames but stay separate, so that an
   account with an open transaction delays no other account.
2. The accounts share the second step of `router.split.reads`. They wait for each other for at most `GATHER_S_MAX`.

No read joins a step that has started, so each read is linearizable. If a shared step fails or is slow, the read also
runs alone, and takes the first result. It thereby keeps its own deadline and error.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

from engine.rpc.faults import Fault
from engine.rpc.read_batches.queue import Read, ReadResult
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext, GroupFanOut
from router.reading.read_batches import BatchRouter
from router.split.reads import BucketReading, SplitAccountReader

GATHER_S_MAX: Final = 0.005
SHARED_S_MAX: Final = 1.0
"""The longest time for which a read relies on the shared steps. It also uses at most half of its timeout for them."""

ReadAlone: TypeAlias = Callable[[GetAccountsRequest, CallerContext], Awaitable[GetAccountsResponse]]


def can_share_snapshot(query: GetAccountsRequest) -> bool:
    """Return whether a request is a linearizable read of one account's total."""
    is_linearizable = query.consistency.WhichOneof("level") in (None, "linearizable")
    return is_linearizable and len(query.ids) == 1 and not query.with_buckets


class SplitBalanceBatch:
    """Reads of one split account each, with equal metadata. Use it only on the event loop."""

    def __init__(
        self, directory: ClusterDirectory, batches: BatchRouter, reader: SplitAccountReader, read_alone: ReadAlone
    ) -> None:
        self._directory, self._batches, self._reader, self._read_alone = directory, batches, reader, read_alone
        self._placement, self._groups, self._loop = directory.placement, directory.groups, asyncio.get_running_loop()
        self._reads = defaultdict[bytes, list[tuple[Read, asyncio.TimerHandle]]](list)
        self._buckets = defaultdict[bytes, dict[int, AccountAnswer]](dict)
        self._ready_accounts = list[bytes]()

    def start(self, reads: Sequence[tuple[Read, bytes]]) -> None:
        """Start the reads, each of which is paired with its account."""
        if len(reads) == 1:
            self._continue_alone(*reads[0])
            return
        now_s = self._loop.time()
        for read, account in reads:
            wait_s = min(SHARED_S_MAX, (read.deadline_s - now_s) / 2)
            self._reads[account].append((read, self._loop.call_later(wait_s, self._continue_alone, read, account)))
        self._caller = CallerContext(max(read.deadline_s for read, _ in reads), reads[0][0].metadata)
        requests = [
            (self._create_shared_read([account]), GetAccountsRequest(ids=[account]).SerializeToString(), account)
            for account in self._reads
        ]
        for group in self._groups:
            self._batches.send("GetAccounts", group, requests, partial(self._add_bucket, group))

    def _create_shared_read(self, accounts: list[bytes]) -> Read:
        """Return a read that belongs to no caller, so that a caller who leaves cancels nothing that others need."""
        return Read(b"", self._caller.deadline_s, self._caller.metadata, self._end_shared_read, accounts)

    def _add_bucket(self, group: int, shared: Read, account: bytes, result: ReadResult) -> None:
        if isinstance(result, Fault):
            shared.finish(result)
            return
        buckets = self._buckets[account]
        (buckets[group],) = GetAccountsResponse.FromString(result).accounts
        if not buckets[group].HasField("state"):
            shared.cancel()
        elif len(buckets) == len(self._groups):
            shared.finish(b"")
            if not self._ready_accounts:
                self._gather_timer = self._loop.call_later(GATHER_S_MAX, self._start_snapshot)
            self._ready_accounts.append(account)
            if len(self._ready_accounts) == len(self._reads):
                self._gather_timer.cancel()
                self._start_snapshot()

    def _start_snapshot(self) -> None:
        accounts, self._ready_accounts = self._ready_accounts, []
        shared = self._create_shared_read(accounts)
        if self._directory.placement is self._placement:
            shared.continue_with(self._read_snapshot(accounts))
        else:  # The first step may have missed the bucket of a new group.
            shared.cancel()

    async def _read_snapshot(self, accounts: list[bytes]) -> bytes:
        first_step: asyncio.Future[BucketReading] = self._loop.create_future()
        first_step.set_result(BucketReading(self._buckets, {}))
        homes = self._placement.groups_of_ids(accounts).tolist()
        fan_out = GroupFanOut(self._directory.client, self._directory.replicas)
        totals = await self._reader.read_accounts(
            GetAccountsRequest(ids=accounts),
            [self._buckets[account][home] for account, home in zip(accounts, homes, strict=True)],
            fan_out.bind_caller(self._caller.with_placement_epoch(self._placement.epoch)),
            self._caller.deadline_s,
            first_step,
        )
        for account, total in zip(accounts, totals, strict=True):
            self._finish(account, GetAccountsResponse(accounts=[total]) if total.HasField("state") else None)
        return b""

    def _end_shared_read(self, shared: Read, result: ReadResult) -> None:
        for account in shared.tag if isinstance(result, Fault) else ():
            self._finish(account, None)

    def _finish(self, account: bytes, response: GetAccountsResponse | None) -> None:
        """Give an account's reads their response, or let each continue alone if there is none."""
        for read, timer in self._reads.pop(account, ()):
            timer.cancel()
            if response is None:
                self._continue_alone(read, account)
            else:
                read.finish(response.SerializeToString())
                read.cancel()  # The read may also be running alone.

    def _continue_alone(self, read: Read, account: bytes) -> None:
        self._batches.continue_alone(read, partial(self._read_alone, GetAccountsRequest(ids=[account])))
