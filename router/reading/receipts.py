"""Routes batches of GetTransferBalances, which read the balances right after transfers.

A cluster's only group reads both sides of a transfer itself. Otherwise a batch takes two stages:

1. Each transfer is looked up in the group that its result named.
2. Each account's home group reports its balance at the transfer's entry.

A read leaves its batch if it meets a split account, a moved account, a refusal or a group of an earlier release.
`engine.rpc.transfer_balances` then serves it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from engine.core.outcomes import took_effect
from engine.rpc.faults import Reason
from engine.rpc.reads.queue import Read, ReadResult
from engine.rpc.security.callers import may_read_all_ledgers
from engine.rpc.transfer_balances import has_entries, set_fault
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.transfer_pb2 import TransferBalances
from postingengine.v1.types_pb2 import Consistency, Int128
from router.directory import ClusterDirectory
from router.merge_responses import to_group_record
from router.reading.fan_out import UNAVAILABLE_CODES
from router.reading.read_batches import BatchRouter, GroupRequest

BATCHED_IDS_MAX: Final = 16
"""A request with more ids continues alone, where the number of its concurrent reads is limited."""
_CURRENT_STATE: Final = Consistency(at_least=Consistency.AtLeast())
"""A decision never changes, so its lookup needs no leadership confirmation."""


@dataclass(slots=True)
class _Receipt:
    """A response whose balances are being filled in."""

    query: api.GetTransferBalancesRequest
    response: api.GetTransferBalancesResponse
    missing_count: int


class ReceiptRouter:
    """Serves batches of GetTransferBalances without a task per read."""

    def __init__(
        self,
        directory: ClusterDirectory,
        batches: BatchRouter,
        read_alone: Callable[[api.GetTransferBalancesRequest, Read], Coroutine[Any, Any, bytes]],
    ) -> None:
        self._directory, self._batches, self._read_alone = directory, batches, read_alone
        self._points: list[tuple[bytes, GroupRequest]] = []

    def route(self, reads: list[Read], queries: list[api.GetTransferBalancesRequest]) -> None:
        """Start the first stage of a batch."""
        only_group = self._directory.placement.single_group
        # A group that accepts frames also has this method, which the first releases did not.
        can_forward = only_group is not None and self._directory.client(only_group).can_send_frames(reads[0].metadata)
        forwarded, lookups = list[GroupRequest](), defaultdict[int, list[GroupRequest]](list)
        for read, query in zip(reads, queries, strict=True):
            groups, is_allowed = set(query.groups[:]), may_read_all_ledgers(read.context)
            if is_allowed and can_forward and groups <= {only_group}:
                forwarded.append((read, read.request, query))
            elif (
                is_allowed
                and len(groups) == 1
                and len(query.groups) == len(query.ids) <= BATCHED_IDS_MAX
                and not read.metadata
            ):
                lookup = api.GetTransfersRequest(ids=query.ids[:], consistency=_CURRENT_STATE)
                lookups[groups.pop()].append((read, lookup.SerializeToString(), query))
            else:
                read.continue_with(self._read_alone(query, read))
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
            read.continue_with(self._read_alone(query, read))

    def _receive_transfers(self, read: Read, query: api.GetTransferBalancesRequest, result: ReadResult) -> None:
        if not isinstance(result, bytes) and result.code in UNAVAILABLE_CODES:
            read.finish(result)
            return
        lookups = api.GetTransfersResponse.FromString(result).transfers[:] if isinstance(result, bytes) else []
        transfers = [lookup.stored for lookup in lookups]
        if not transfers or not all(
            took_effect(stored.outcome) and to_group_record(stored).is_final for stored in transfers
        ):
            read.continue_with(self._read_alone(query, read))
            return
        if not self._points:
            asyncio.get_running_loop().call_soon(self._send_points)
        receipt = _Receipt(query, api.GetTransferBalancesResponse(), 2 * len(transfers))
        for stored in transfers:
            transfer, output = stored.transfer, receipt.response.balances.add()
            has_entry = has_entries(transfer, stored.moved)
            request = api.GetBalanceAtRequest(time=stored.timestamp, after_transfer=transfer.id if has_entry else b"")
            for account, balance in (
                (transfer.debit_account, output.debit_balance),
                (transfer.credit_account, output.credit_balance),
            ):
                request.account = account
                self._points.append(
                    (account, (read, request.SerializeToString(), (receipt, has_entry, output, balance)))
                )

    def _send_points(self) -> None:
        points, self._points = self._points, []
        self._batches.send_to_homes("GetBalanceAt", points, self._receive_balance)

    def _receive_balance(
        self, read: Read, state: tuple[_Receipt, bool, TransferBalances, Int128], result: ReadResult
    ) -> None:
        receipt, has_entry, output, balance = state
        response = api.GetBalanceAtResponse.FromString(result if isinstance(result, bytes) else b"")
        if not isinstance(result, bytes) and result.code in UNAVAILABLE_CODES:
            output.ClearField("debit_balance")
            output.ClearField("credit_balance")
            set_fault(output, result)
        elif not response.HasField("is_split") or response.is_split or response.has_entry != has_entry:
            read.continue_with(self._read_alone(receipt.query, read))
            return
        elif not output.HasField("fault"):
            balance.CopyFrom(response.balance.balance)
        receipt.missing_count -= 1
        if not receipt.missing_count:
            read.finish(receipt.response.SerializeToString())
