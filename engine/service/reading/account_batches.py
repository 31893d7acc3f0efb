"""Serves a batch of GetAccounts requests with one leadership confirmation and one job."""

from functools import partial
from itertools import pairwise

from engine.core.formats.records import AccountFlag
from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.rpc.read_batches.queue import LOOKUPS, DivideBatch, Read, ReadQueue
from engine.rpc.wire.accounts import AccountSnapshot, encode_accounts
from engine.service.reading.accounts import (
    BATCH_IDS_MAX,
    SHORT_IDS_MAX,
    copy_accounts,
    encode_response,
    locate_accounts,
    read_accounts,
    require_ids,
)
from engine.service.reading.atomic_reads import CURRENT_STATE, find_undecided_by_read
from engine.service.reading.batches import get_snapshot_ns, parse_batches, run_shared_job
from engine.service.reading.plain_balances import PlainBalanceReader, PlainBalances
from engine.service.reading.snapshot_reads import accounts_at, read_latest_snapshot
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenReferences
from postingengine.v1.posting_service_pb2 import GetAccountsRequest


class AccountBatchReader:
    """Reads the accounts of many requests together. Use it only on the event loop.

    A read whose accounts have open transactions waits for them alone. It then joins a batch of other reads that have
    finished waiting.

    Newer transactions may be open by then, and their callers may have received POSTED. The current balance could
    then omit such a payment and include a later one (`test_balance_never_shows_a_payment_without_an_earlier_one`).
    Waiting again could starve a hot account, so the read instead returns a snapshot as of that time.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self._plain = replica, PlainBalanceReader(replica)
        self.handler = parse_batches(GetAccountsRequest, _check, partial(self._serve, has_waited=False))
        after_wait = parse_batches(GetAccountsRequest, _check, partial(self._serve, has_waited=True))
        self._after_wait = ReadQueue(after_wait, LOOKUPS)

    async def _serve(self, reads: list[Read], requests: list[GetAccountsRequest], *, has_waited: bool) -> None:
        replica, snapshot_ns = self._replica, get_snapshot_ns(reads[0])
        batch: list[tuple[Read, GetAccountsRequest]] = []
        ids: list[bytes] = []
        item_numbers: list[int] = []
        bucket_items: list[int] = []
        bounds, with_texts = [0], False
        for read, request in zip(reads, requests, strict=True):
            own_ids = request.ids[:]
            if snapshot_ns or len(own_ids) > SHORT_IDS_MAX:
                read.continue_with(self._read_in_steps(request, snapshot_ns, read.deadline_s))
                continue
            if request.with_buckets:
                bucket_items += range(len(ids), len(ids) + len(own_ids))
            batch.append((read, request))
            ids += own_ids
            bounds.append(len(ids))
            with_texts |= not request.only_balances
            item_numbers += range(len(own_ids))
        if len(ids) > BATCH_IDS_MAX:
            raise DivideBatch
        if not batch:
            return
        consistency = CURRENT_STATE if has_waited else requests[0].consistency
        is_stale = consistency.HasField("stale")

        def copy() -> PlainBalances | tuple[dict[int, OpenReferences], AccountSnapshot]:
            if not (with_texts or is_stale) and (plain_results := self._plain.read(ids)) is not None:
                return plain_results
            rows = locate_accounts(replica, ids, bucket_items)
            undecided = {} if is_stale else find_undecided_by_read(replica, rows, bounds)
            return undecided, copy_accounts(replica, rows, is_stale=is_stale, with_texts=with_texts)

        copied = await run_shared_job(replica, [read for read, _ in batch], consistency, copy)
        if isinstance(copied, PlainBalances):
            for index, (read, _) in enumerate(batch):
                read.is_complete = not copied.has_bucket
                read.finish(b"".join(copied.results[bounds[index] : bounds[index + 1]]))
            return
        undecided, snapshot = copied
        results = encode_accounts(snapshot, 0, item_numbers)
        busy_reads: dict[bytes, list[Read]] = {}
        for index, (start, end) in enumerate(pairwise(bounds)):
            read, request = batch[index]
            if index in undecided and not has_waited:
                read.continue_with(self._read_after(read, undecided[index]))
            elif index in undecided and _needs_snapshot(request, snapshot, slice(start, end)):
                busy_reads.setdefault(bytes(read.request), []).append(read)
            else:
                read.finish(b"".join(results[start:end]))
        for equal_reads in busy_reads.values():
            self._share_snapshot(equal_reads)

    def _share_snapshot(self, reads: list[Read]) -> None:
        """Serve equal requests with one snapshot, because many callers read the same hot account."""
        request, deadline_s = GetAccountsRequest.FromString(reads[0].request), max(read.deadline_s for read in reads)
        task = start_shared_task(read_latest_snapshot(self._replica, request, deadline_s))
        for read in reads:
            read.continue_with(join_shared_task(task))

    async def _read_after(self, read: Read, transactions: OpenReferences) -> bytes:
        await self._replica.transaction_waiter.require_finished(transactions, read.deadline_s)
        return await self._after_wait.call(read.request, read.deadline_s)

    async def _read_in_steps(self, request: GetAccountsRequest, snapshot_ns: int, deadline_s: float) -> bytes:
        """Serve a request that needs several jobs, because it is large or names a point in time."""
        if snapshot_ns:
            return (await accounts_at(self._replica, request, snapshot_ns, deadline_s)).SerializeToString()
        snapshot = await read_accounts(self._replica, request, deadline_s)
        if snapshot.has_open_transactions and _needs_snapshot(request, snapshot, slice(None)):
            return await read_latest_snapshot(self._replica, request, deadline_s)
        return await encode_response(self._replica, snapshot, deadline_s)


def _needs_snapshot(request: GetAccountsRequest, copied: AccountSnapshot, items: slice) -> bool:
    """Return whether a read of busy accounts needs a snapshot. The router takes its own if any account is split."""
    row_indexes = copied.row_indexes[items]
    has_bucket = (copied.rows["flags"][row_indexes[row_indexes >= 0]] & AccountFlag.BUCKET).any()
    return request.consistency.WhichOneof("level") in (None, "linearizable") and not has_bucket


def _check(request: GetAccountsRequest) -> None:
    require_ids(request.ids[:])
