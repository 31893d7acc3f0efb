"""Serves lookups of transfers from one or two groups instead of from all.

1. A lookup goes first to the home group of the account that it names. Without an account, it goes to its ids' claim
   group, if ids have always been unique in this cluster.
2. That group's response is final if the group has decided and posted every transfer (`home_records.is_final_lookup`).
3. Otherwise the response may name the coordinator, from a participant's record or from the id's claim. The lookup then
   goes to that group.
4. In every other case, and if a group is slow, the lookup goes to all groups.

Only a coordinator's posted record ends a lookup early, so a wrong account or an outdated claim costs only time. "Not
found" always needs every group, because a restore can lose a claim.

For example, id 7 belongs to group 2, and its transfer runs in group 0. Group 2 responds that it has only a claim, which
names group 0. Group 0 has posted the transfer, so groups 1 and 3 are never queried.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container
from functools import partial
from typing import Final

from engine.core.bounds import ID_BYTES
from engine.reading.home_records import find_named_coordinator, is_final_lookup
from engine.rpc.faults import Fault, Reason, invalid
from engine.rpc.read_batches.queue import Read, ReadResult
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from router.directory import ClusterDirectory
from router.reading.fan_out import SLOW_GROUP_WAIT_S
from router.reading.read_batches import BatchRouter, GroupRequest
from router.reading.transfer_batches import BATCHED_IDS_MAX

VISITS_MAX: Final = 2

SearchAll = Callable[[list[Read], list[GetTransfersRequest]], None]


class ShortLookups:
    """Routes one batch of GetTransfers requests. Use it only on the event loop."""

    def __init__(self, directory: ClusterDirectory, router: BatchRouter, search_all: SearchAll) -> None:
        """`search_all` serves reads from all groups."""
        self._directory, self._router, self._search_all = directory, router, search_all
        self._placement, self._loop = directory.placement, asyncio.get_running_loop()
        self._requests_by_group = defaultdict[int | None, list[GroupRequest]](list)
        """The reads that leave next. The key None stands for all groups."""
        self._calls: dict[Read, Read] = {}
        """The call to a group that each read is waiting for."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self, reads: list[Read], queries: list[GetTransfersRequest], split_accounts: Container[bytes]) -> None:
        """Send each read to its first group, or to all groups."""
        keys_by_read = [self._list_keys(query, split_accounts) for query in queries]
        all_keys, end = [key for keys in keys_by_read for key in keys], 0
        groups = self._placement.groups_of_ids(all_keys).tolist() if all_keys else []
        for read, query, keys in zip(reads, queries, keys_by_read, strict=True):
            start, end = end, end + len(keys)
            if len(account := query.account) not in (0, ID_BYTES):
                message = f"account must be {ID_BYTES} bytes, or omitted; got {len(account)} bytes"
                read.finish(invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
            else:
                self._queue(groups[start] if len(set(groups[start:end])) == 1 else None, read, query)
        self._flush(1)
        if self._calls:
            self._timer = self._loop.call_later(SLOW_GROUP_WAIT_S, self._stop_waiting)

    def _list_keys(self, query: GetTransfersRequest, split_accounts: Container[bytes]) -> list[bytes]:
        """Return the ids that must all hash to a read's first group, or nothing if the read needs all groups."""
        if self._placement.single_group is not None or len(query.ids) > BATCHED_IDS_MAX:
            return []
        if query.account and query.account not in split_accounts:
            return [query.account]
        return query.ids[:] if self._directory.ids_always_unique else []

    def _queue(self, group: int | None, read: Read, query: GetTransfersRequest) -> None:
        client = None if group is None else self._directory.clients.get(group)
        is_usable = client is not None and not (client.is_unresponsive or client.outage.is_down)
        self._requests_by_group[group if is_usable else None].append((read, read.request, query))

    def _flush(self, visit: int) -> None:
        requests_by_group, self._requests_by_group = self._requests_by_group, defaultdict(list)
        for group, requests in requests_by_group.items():
            if group is None:
                self._search_all([read for read, _, _ in requests], [query for _, _, query in requests])
                continue
            calls = self._router.send("GetTransfers", group, requests, partial(self._finish, group, visit))
            for call, (read, _, _) in zip(calls, requests, strict=True):
                if not call.is_finished:
                    self._calls[read] = call
        self._cancel_timer_if_idle()

    def _finish(self, group: int, visit: int, read: Read, query: GetTransfersRequest, result: ReadResult) -> None:
        self._calls.pop(read, None)
        coordinator = None
        if not isinstance(result, Fault):
            transfers = GetTransfersResponse.FromString(result).transfers[:]
            if is_final_lookup(transfers, query.account, ids_always_unique=self._directory.ids_always_unique):
                read.finish(result)
                self._cancel_timer_if_idle()
                return
            coordinator = find_named_coordinator(transfers, group) if visit < VISITS_MAX else None
        if not self._requests_by_group:
            self._loop.call_soon(self._flush, VISITS_MAX)
        self._queue(coordinator, read, query)

    def _stop_waiting(self) -> None:
        """Send the unfinished lookups to all groups, because they may not need the slow group."""
        self._timer = None
        for requests in [self._requests_by_group.pop(group) for group in list(self._requests_by_group)]:
            self._requests_by_group[None] += requests
        for call in list(self._calls.values()):
            call.cancel()  # Its fault sends the read to all groups.

    def _cancel_timer_if_idle(self) -> None:
        if self._timer is not None and not (self._calls or self._requests_by_group):
            self._timer.cancel()
            self._timer = None
