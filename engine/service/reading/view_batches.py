"""Serves batches of the reads that each cover the history of one account: lists, statements and past balances.

1. One leadership confirmation and one job find the accounts whose bookings are final (`final_accounts`).
2. The views index the applied blocks that they are missing.
3. The reads of the final accounts are served together, in jobs of about a millisecond.
4. The other reads wait together for their open transactions, and then repeat these steps without a confirmation.

A read leaves its batch if that wait is long, if the read needs much work or cold history, or if it will fail. It is
then served on a reader thread. For example, an account with a transfer to an unavailable group delays the other waiting
reads by `SHARED_WAIT_S_MAX`, and only its own read fails at its deadline.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from typing import Final, Generic, Protocol, TypeVar

import numpy as np
from google.protobuf.message import Message

from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.rpc.faults import CallFailed
from engine.rpc.message_codec import ids_to_words
from engine.rpc.reads.queue import Read
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.batches import get_snapshot_ns, parse_batches
from engine.service.reading.final_accounts import FinalAccounts, read_final_accounts
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.posting_service_pb2 import GetBalanceAtRequest, ListEntriesRequest
from postingengine.v1.types_pb2 import Consistency

SHARED_WAIT_S_MAX: Final = 0.1
JOB_ROWS_MAX: Final = 768
"""Approximate number of journal rows that one job reads or encodes."""


class AccountQuery(Protocol):
    """A validated request for the history of one account."""

    @property
    def account(self) -> bytes:
        """The account's id."""

    @property
    def until_ns(self) -> int:
        """The inclusive end of the requested booking times, which may be in the future."""


Request = TypeVar("Request", ListTransfersRequest, ListEntriesRequest, GetBalanceAtRequest)
Query = TypeVar("Query", bound=AccountQuery)
Key = TypeVar("Key", bound=Hashable)


class ViewBatchReader(ABC, Generic[Request, Query]):
    """The steps that the batch handlers of the views share. Use it only on the event loop."""

    def __init__(self, replica: Replica, statements: StatementReader, request_type: type[Request]) -> None:
        self._replica, self._statements = replica, statements
        self.handler = parse_batches(request_type, lambda _: None, self._serve)

    @abstractmethod
    def _parse(self, request: Request, snapshot_ns: int) -> Query | None:
        """Return the query, or None if the request cannot share a batch. Raises `CallFailed` if it is invalid."""

    @abstractmethod
    async def _read_together(
        self, queries: list[Query], accounts: FinalAccounts, consistency: Consistency, deadline_s: float
    ) -> dict[int, bytes]:
        """Return the responses for existing accounts with final times, by index. Omitted reads leave the batch."""

    @abstractmethod
    async def _read_alone(self, request: Request, deadline_s: float, snapshot_ns: int) -> Message:
        """Serve a request that may take long. Raises `CallFailed`."""

    async def _serve(self, reads: list[Read], requests: list[Request]) -> None:
        snapshot_ns, consistency = get_snapshot_ns(reads[0]), requests[0].consistency
        batch, queries = list[tuple[Read, Request]](), list[Query]()
        for read, request in zip(reads, requests, strict=True):
            try:
                query = self._parse(request, snapshot_ns)
            except CallFailed as error:
                read.finish(error.fault)
                continue
            if query is None:
                read.continue_with(self._leave(read, request))
            else:
                batch.append((read, request))
                queries.append(query)
        if not batch:
            return
        responses, waiting = await self._read_final(queries, consistency, max(read.deadline_s for read in reads), 0.0)
        if waiting:
            self._serve_after_wait([batch[index] for index in waiting], [queries[index] for index in waiting])
        for index, (read, request) in enumerate(batch):
            if index in responses:
                read.finish(responses[index])
            elif read.is_pending:
                read.continue_with(self._leave(read, request))

    def _serve_after_wait(self, batch: list[tuple[Read, Request]], queries: list[Query]) -> None:
        now_s, deadline_s = asyncio.get_running_loop().time(), min(read.deadline_s for read, _ in batch)
        wait_until_s, responses = now_s + min(SHARED_WAIT_S_MAX, (deadline_s - now_s) / 4), dict[int, bytes]()

        async def read_all() -> None:
            responses.update((await self._read_final(queries, CURRENT_STATE, deadline_s, wait_until_s))[0])

        task = start_shared_task(read_all())

        async def finish(index: int) -> bytes:
            try:
                await join_shared_task(task)
            except CallFailed:  # The cause may be another read, or its deadline.
                responses.clear()
            return responses.get(index) or await self._leave(*batch[index])

        for index, (read, _) in enumerate(batch):
            read.continue_with(finish(index))

    async def _read_final(
        self, queries: list[Query], consistency: Consistency, deadline_s: float, wait_until_s: float
    ) -> tuple[dict[int, bytes], list[int]]:
        """Return the responses by index, and the indexes of the queries whose times are not final."""
        ids, epoch = ids_to_words([query.account for query in queries]), self._replica.placement_epoch
        until_ns = np.array([query.until_ns for query in queries], np.uint64)
        accounts = await read_final_accounts(self._replica, ids, until_ns, consistency, deadline_s, wait_until_s)
        is_final = accounts.is_final.tolist()
        indexes = [index for index, row in enumerate(accounts.known.rows.tolist()) if row >= 0 and is_final[index]]
        waiting = [index for index in range(len(queries)) if not is_final[index]]
        if not indexes or not await self._statements.catch_up(accounts.log_index):
            return {}, waiting
        if len(indexes) < len(queries):
            queries, accounts = [queries[index] for index in indexes], accounts.select(np.array(indexes))
        responses = await self._read_together(queries, accounts, consistency, deadline_s)
        if self._replica.placement_epoch != epoch:  # A cutover during the read may have left responses incomplete.
            return {}, []
        return {indexes[item]: response for item, response in responses.items()}, waiting

    async def _leave(self, read: Read, request: Request) -> bytes:
        return (await self._read_alone(request, read.deadline_s, get_snapshot_ns(read))).SerializeToString()


def plan_jobs(items: Iterable[tuple[int, int, Key]]) -> Iterator[tuple[list[int], int, Key]]:
    """Group (index, rows to read, key) triples by their last two values, into jobs of about `JOB_ROWS_MAX` rows."""
    indexes_by_kind = defaultdict[tuple[int, Key], list[int]](list)
    for index, depth, key in items:
        indexes_by_kind[depth, key].append(index)
    for (depth, key), indexes in indexes_by_kind.items():
        count = max(1, JOB_ROWS_MAX // depth)
        for first in range(0, len(indexes), count):
            yield indexes[first : first + count], depth, key
