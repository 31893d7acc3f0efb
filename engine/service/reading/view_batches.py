"""The path of every list of transfers, statement and past balance on a replica.

1. One leadership confirmation and one job find the reads whose times are final (`finality`).
2. The views index the applied blocks that they are missing.
3. The final reads are served together, in jobs of about a millisecond.
4. The other reads wait together for their open transactions, and then repeat these steps without a confirmation.

A read is *slow* if that wait is long, or if it needs much work or cold history. It takes the same steps as a batch of
one, which waits until its deadline and runs its jobs on a reader thread. For example, an account with a transfer to an
unavailable group delays the other waiting reads by `SHARED_WAIT_S_MAX`, and only its own read fails at its deadline.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Iterator
from typing import Final

from engine.core.formats.record_objects import NO_ID
from engine.core.kernel.u128 import ALL_ONES
from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.read_batches.queue import Read, ReadResult
from engine.rpc.wire.accounts import placed_elsewhere_fault
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.batches import get_snapshot_ns, parse_batches
from engine.service.reading.finality import Attempt, FinalAccounts, ReadScope, read_final_accounts
from engine.service.reading.statements import StatementReader, account_not_found_fault
from engine.service.replica import Replica
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.posting_service_pb2 import GetBalanceAtRequest, ListEntriesRequest
from postingengine.v1.types_pb2 import Consistency

SHARED_WAIT_S_MAX: Final = 0.1
JOB_ROWS_MAX: Final = 768
"""Approximate number of journal rows that one job reads or encodes."""


class HistoryQuery(ReadScope, kw_only=True):
    """A validated request for history."""

    is_slow: bool
    """Whether the request itself shows that the read is slow."""
    visible_ledgers: frozenset[int] = frozenset()
    """The ledgers whose accounts exist for the caller, or empty for all."""


class ViewBatchReader[Request: (ListTransfersRequest, ListEntriesRequest, GetBalanceAtRequest), Query: HistoryQuery](
    ABC
):
    """The steps that the batch handlers of the views share. Use it only on the event loop."""

    def __init__(self, replica: Replica, statements: StatementReader, request_type: type[Request]) -> None:
        self._replica, self._statements = replica, statements
        self.handler = parse_batches(request_type, lambda _: None, self._serve)

    @abstractmethod
    def _parse(self, request: Request, snapshot_ns: int) -> Query:
        """Return the query of a request, which this may change. Raises `CallFailed` if the request is invalid."""

    @abstractmethod
    async def _read(self, queries: list[Query], accounts: FinalAccounts, attempt: Attempt) -> dict[int, bytes]:
        """Return the responses for existing accounts with final times, by index. Raises `CallFailed`.

        Either all queries have an account, or none has. Only an attempt that is not slow may omit responses.
        """

    async def _cover(self, queries: list[Query], accounts: FinalAccounts, attempt: Attempt) -> bool:
        """Extend the views as far as the queries need, and return whether the attempt can go on."""
        return await self._statements.cover(accounts, attempt)

    async def _serve(self, reads: list[Read], requests: list[Request]) -> None:
        snapshot_ns, consistency = get_snapshot_ns(reads[0]), requests[0].consistency
        by_account: dict[Read, Query] = {}
        searches: dict[Read, Query] = {}
        for read, request in zip(reads, requests, strict=True):
            try:
                query = self._parse(request, snapshot_ns)
            except CallFailed as error:
                read.finish(error.fault)
                continue
            if query.is_slow:
                read.continue_with(self._read_slowly(query, consistency, read.deadline_s))
            else:
                (searches if query.account == NO_ID else by_account)[read] = query
        if by_account and searches:  # A search visits every run, and must not delay the accounts' pages.
            await asyncio.gather(self._serve_batch(by_account, consistency), self._serve_batch(searches, consistency))
        elif by_account or searches:
            await self._serve_batch(by_account or searches, consistency)

    async def _serve_batch(self, batch: dict[Read, Query], consistency: Consistency) -> None:
        reads, queries = [*batch], [*batch.values()]
        attempt = Attempt(consistency, max([read.deadline_s for read in reads]))
        results, waiting = await self._read_final(queries, attempt)
        if waiting:
            self._serve_after_wait([reads[item] for item in waiting], [queries[item] for item in waiting], consistency)
        for item, read in enumerate(reads):
            if item in results:
                read.finish(results[item])
            elif read.is_pending:
                read.continue_with(self._read_slowly(queries[item], consistency, read.deadline_s))

    def _serve_after_wait(self, reads: list[Read], queries: list[Query], consistency: Consistency) -> None:
        now_s, deadline_s = asyncio.get_running_loop().time(), min(read.deadline_s for read in reads)
        attempt = Attempt(CURRENT_STATE, deadline_s, now_s + min(SHARED_WAIT_S_MAX, (deadline_s - now_s) / 4))
        results = dict[int, ReadResult]()

        async def read_all() -> None:
            results.update((await self._read_final(queries, attempt))[0])

        task = start_shared_task(read_all())

        async def finish(item: int) -> bytes:
            try:
                await join_shared_task(task)
            except CallFailed:  # The cause may be another read, or its deadline.
                results.clear()
            if isinstance(result := results.get(item), bytes):
                return result
            return await self._read_slowly(queries[item], consistency, reads[item].deadline_s)

        for item, read in enumerate(reads):
            read.continue_with(finish(item))

    async def _read_slowly(self, query: Query, consistency: Consistency, deadline_s: float) -> bytes:
        with self._statements.admit_slow_read():
            results, _ = await self._read_final([query], Attempt(consistency, deadline_s, is_slow=True))
        if isinstance(result := results[0], Fault):
            raise CallFailed(result)
        return result

    async def _read_final(self, queries: list[Query], attempt: Attempt) -> tuple[dict[int, ReadResult], list[int]]:
        """Return the results by index, and the indexes of the queries whose times are not final."""
        replica = self._replica
        accounts = await read_final_accounts(replica, queries, attempt)
        results = self._find_missing_accounts(queries, accounts)
        waiting = [item for item in accounts.waiting if item not in results]
        items = [item for item in range(len(queries)) if item not in results and item not in waiting]
        if items and await self._cover(queries, accounts, attempt):
            responses = await self._read([queries[item] for item in items], accounts.select(items), attempt)
            for index, response in responses.items():
                results[items[index]] = response
            if replica.machine.ledger_state.reshard_view is not None:
                # A cutover during the read may have hidden the entries of an account that it moved.
                rows = replica.machine.ledger_state.locate_accounts(accounts.ids)
                accounts.rows[rows < -1] = -2
                results |= self._find_missing_accounts(queries, accounts)
        return results, waiting

    def _find_missing_accounts(self, queries: list[Query], accounts: FinalAccounts) -> dict[int, ReadResult]:
        """Return a fault for each query whose account is unknown, hidden from the caller, or in another group."""
        faults: dict[int, ReadResult] = {}
        for item, row in enumerate(accounts.rows.tolist()):
            account, ledgers = queries[item].account, queries[item].visible_ledgers
            is_hidden = ledgers and (accounts.get_ledger(item) not in ledgers or accounts.ids[item, 0] == ALL_ONES)
            if account == NO_ID or (row >= 0 and not is_hidden):
                continue
            state = self._replica.machine.ledger_state
            # A bucket of a hidden account must look like any other id that this group does not own.
            is_home = state.mask_home_accounts(accounts.ids)[item] if ledgers else row == -1
            faults[item] = (
                account_not_found_fault(account) if is_home else placed_elsewhere_fault(state.group, "account")
            )
        return faults


def plan_jobs[Key: Hashable](items: Iterable[tuple[int, int, Key]]) -> Iterator[tuple[list[int], int, Key]]:
    """Group (index, rows to read, key) triples by their last two values, into jobs of about `JOB_ROWS_MAX` rows."""
    indexes_by_kind: dict[tuple[int, Key], list[int]] = {}
    for index, depth, key in items:
        indexes_by_kind.setdefault((depth, key), []).append(index)
    for (depth, key), indexes in indexes_by_kind.items():
        count = max(1, JOB_ROWS_MAX // depth)
        for first in range(0, len(indexes), count):
            yield indexes[first : first + count], depth, key
