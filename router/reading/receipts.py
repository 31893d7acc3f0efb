"""Routes batches of GetTransferBalances, which read the balances right after transfers.

A cluster's only group reads both sides of a transfer itself. Otherwise a batch takes two stages:

1. Each transfer is looked up in the group that its result named.
2. Each account's home group reports its balance at the transfer's entry.

`Receipts` reads any balance that is still missing, because its account is split or has moved. A read that cannot take
the first stage looks up its transfers in its own task.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from engine.access.callers import denied_read, may_read_all_ledgers
from engine.reading.home_records import denies_split
from engine.reading.transfer_balances import (
    Point,
    Receipts,
    build_point_request,
    check_balances_request,
    get_transfer_balances,
)
from engine.rpc.faults import Reason
from engine.rpc.read_batches.internal_reads import ReadRpc
from engine.rpc.read_batches.queue import Read, ReadResult
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.types_pb2 import Consistency
from router.admin.merge_responses import to_group_record
from router.directory import ClusterDirectory
from router.reading.fan_out import MOVED_REASONS, UNAVAILABLE_CODES
from router.reading.read_batches import BatchRouter, GroupRequest

BATCHED_IDS_MAX: Final = 16
"""A request with more ids continues alone, where the number of its concurrent reads is limited."""
_CURRENT_STATE: Final = Consistency(at_least=Consistency.AtLeast())
"""A decision never changes, so its lookup needs no leadership confirmation."""


@dataclass(slots=True)
class _PendingReceipts:
    """The receipts of a read that waits for balances from the groups."""

    receipts: Receipts
    awaited_count: int


class ReceiptRouter:
    """Serves batches of GetTransferBalances without a task per read."""

    def __init__(
        self,
        directory: ClusterDirectory,
        batches: BatchRouter,
        read_rpc: ReadRpc,
        look_up: Callable[[api.GetTransferBalancesRequest, float], Awaitable[list[api.TransferAnswer]]],
    ) -> None:
        """Create the router. `look_up` finds a request's transfers in any group by a deadline."""
        self._directory, self._batches, self._read_rpc, self._look_up = directory, batches, read_rpc, look_up
        self._points: list[tuple[bytes, GroupRequest]] = []

    def route(self, reads: list[Read], queries: list[api.GetTransferBalancesRequest]) -> None:
        """Start the first stage of a batch."""
        only_group = self._directory.placement.single_group
        can_forward = only_group is not None and self._directory.client(only_group).can_send_frames(reads[0].metadata)
        forwarded, lookups = list[GroupRequest](), defaultdict[int, list[GroupRequest]](list)
        for read, query in zip(reads, queries, strict=True):
            groups = set(query.groups[:])
            if can_forward and groups <= {only_group} and may_read_all_ledgers(read.context):
                forwarded.append((read, read.request, query))
            elif len(groups) == 1 and len(query.groups) == len(query.ids) <= BATCHED_IDS_MAX and not read.metadata:
                lookup = api.GetTransfersRequest(ids=query.ids[:], consistency=_CURRENT_STATE)
                lookups[groups.pop()].append((read, lookup.SerializeToString(), query))
            else:
                read.continue_with(self._respond_after_lookup(query, read))
        if forwarded and only_group is not None:
            self._batches.send("GetTransferBalances", only_group, forwarded, self._receive_forwarded)
        for group, requests in lookups.items():
            if group in self._directory.clients:  # The second stage would wait for the transfers' final steps.
                self._directory.client(group).reads.on_wait()
            self._batches.send("GetTransfers", group, requests, self._receive_transfers)

    def _receive_forwarded(self, read: Read, query: api.GetTransferBalancesRequest, result: ReadResult) -> None:
        if isinstance(result, bytes) or result.reason not in (Reason.ROUTER_REQUIRED, Reason.PLACEMENT_STALE):
            read.finish(result)
        else:  # A group was added.
            read.continue_with(self._respond_after_lookup(query, read))

    def _receive_transfers(self, read: Read, query: api.GetTransferBalancesRequest, result: ReadResult) -> None:
        if not isinstance(result, bytes) and result.code in UNAVAILABLE_CODES:
            read.finish(result)
            return
        lookups = api.GetTransfersResponse.FromString(result).transfers[:] if isinstance(result, bytes) else []
        if not lookups or not all(
            lookup.stored.outcome and to_group_record(lookup.stored).is_final for lookup in lookups
        ):
            read.continue_with(self._respond_after_lookup(query, read))
            return
        receipts = Receipts(partial(denied_read, read.context))
        receipts.add_lookups(lookups)
        if not receipts.balances:
            receipts.finish(read, self._read_rpc)
        elif not self._points:
            asyncio.get_running_loop().call_soon(self._send_points)
        pending = _PendingReceipts(receipts, len(receipts.balances))
        for point in receipts.balances:
            self._points.append((point[0], (read, build_point_request(point).SerializeToString(), (pending, point))))

    def _send_points(self) -> None:
        points, self._points = self._points, []
        self._batches.send_to_homes("GetBalanceAt", points, self._receive_balance)

    def _receive_balance(self, read: Read, state: tuple[_PendingReceipts, Point], result: ReadResult) -> None:
        pending, point = state
        if isinstance(result, bytes):
            if denies_split(response := api.GetBalanceAtResponse.FromString(result)):
                pending.receipts.accept_response(point, response)
        elif result.code in UNAVAILABLE_CODES and result.reason not in MOVED_REASONS:
            pending.receipts.faults[point[0]] = result
        pending.awaited_count -= 1
        if not pending.awaited_count:
            pending.receipts.finish(read, self._read_rpc)

    async def _respond_after_lookup(self, query: api.GetTransferBalancesRequest, read: Read) -> bytes:
        check_balances_request(query)
        return await get_transfer_balances(await self._look_up(query, read.deadline_s), read, self._read_rpc)
