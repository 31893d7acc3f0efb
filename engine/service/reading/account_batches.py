"""Serves a batch of GetAccounts requests with one leadership confirmation and one job."""

from functools import partial
from itertools import accumulate, pairwise
from typing import Final

from engine.rpc.reads.queue import LOOKUPS, DivideBatch, Read, ReadQueue
from engine.service.reading.account_encoding import AccountSnapshot, encode_accounts
from engine.service.reading.accounts import (
    SHORT_IDS_MAX,
    copy_accounts,
    encode_response,
    locate_accounts,
    read_accounts,
    require_ids,
)
from engine.service.reading.atomic_reads import CURRENT_STATE, find_undecided_by_read
from engine.service.reading.batches import get_snapshot_ns, parse_batches, run_shared_job
from engine.service.reading.snapshot_reads import accounts_at
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenReferences
from postingengine.v1.posting_service_pb2 import GetAccountsRequest

BATCH_IDS_MAX: Final = 256
"""Maximum number of accounts in one job, so that the job delays payments by only about a millisecond."""


class AccountBatchReader:
    """Reads the accounts of many requests together. Use it only on the event loop.

    A read whose accounts have open transactions waits for them alone. It then joins a batch of other reads that have
    finished waiting. That batch waits for nothing, because newer transactions could otherwise starve a hot account.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.handler = parse_batches(GetAccountsRequest, _check, partial(self._serve, has_waited=False))
        after_wait = parse_batches(GetAccountsRequest, _check, partial(self._serve, has_waited=True))
        self._after_wait = ReadQueue(after_wait, LOOKUPS)

    async def _serve(self, reads: list[Read], requests: list[GetAccountsRequest], *, has_waited: bool) -> None:
        replica, snapshot_ns = self._replica, get_snapshot_ns(reads[0])
        batch, ids, item_numbers, counts, bucket_items = (
            list[Read](),
            list[bytes](),
            list[int](),
            list[int](),
            list[int](),
        )
        for read, request in zip(reads, requests, strict=True):
            own_ids = request.ids[:]
            if snapshot_ns or len(own_ids) > SHORT_IDS_MAX:
                read.continue_with(self._read_in_steps(request, snapshot_ns, read.deadline_s))
                continue
            if request.with_buckets:
                bucket_items += range(len(ids), len(ids) + len(own_ids))
            batch.append(read)
            counts.append(len(own_ids))
            ids += own_ids
            item_numbers += range(len(own_ids))
        if len(ids) > BATCH_IDS_MAX:
            raise DivideBatch
        if not batch:
            return
        consistency = CURRENT_STATE if has_waited else requests[0].consistency
        bounds, is_stale = [*accumulate(counts, initial=0)], consistency.HasField("stale")
        with_texts = not all(request.only_balances for request in requests)

        def copy() -> tuple[dict[int, OpenReferences], AccountSnapshot]:
            rows = locate_accounts(replica, ids, bucket_items)
            undecided = {} if is_stale or has_waited else find_undecided_by_read(replica, rows, bounds)
            return undecided, copy_accounts(replica, rows, is_stale=is_stale, with_texts=with_texts)

        undecided, snapshot = await run_shared_job(replica, batch, consistency, copy)
        results = encode_accounts(snapshot, 0, item_numbers)
        for index, (start, end) in enumerate(pairwise(bounds)):
            if index in undecided:
                batch[index].continue_with(self._read_after(batch[index], undecided[index]))
            else:
                batch[index].finish(b"".join(results[start:end]))

    async def _read_after(self, read: Read, transactions: OpenReferences) -> bytes:
        await self._replica.transaction_waiter.require_finished(transactions, read.deadline_s)
        return await self._after_wait.call(read.request, read.deadline_s)

    async def _read_in_steps(self, request: GetAccountsRequest, snapshot_ns: int, deadline_s: float) -> bytes:
        """Serve a request that needs several jobs, because it is large or names a point in time."""
        if snapshot_ns:
            return (await accounts_at(self._replica, request, snapshot_ns, deadline_s)).SerializeToString()
        return await encode_response(self._replica, await read_accounts(self._replica, request, deadline_s), deadline_s)


def _check(request: GetAccountsRequest) -> None:
    require_ids(request.ids[:])
