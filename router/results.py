"""Adds balances to the results of a batch, and serves receipts and totals."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final, cast

from google.protobuf.message import Message

from engine.config import LimitsConfig
from engine.core.business_days import decode_days
from engine.peer.v1.peer_service_pb2 import (
    ChangeLedgersRequest,
    ChangeLedgersResponse,
    SumAccountsRequest,
    SumAccountsResponse,
)
from engine.reading.totals import TotalsHandler
from engine.reading.transfer_balances import add_visible_balances
from engine.rpc.faults import parse_request
from engine.rpc.read_batches.internal_reads import InternalContext
from engine.rpc.read_batches.queue import LOOKUPS
from engine.settings.ledgers import CHANGE_LEDGERS
from engine.settings.report_days import resolve_period
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.totals_pb2 import GetTotalsRequest
from router.admin.merge_responses import to_group_record
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext, GroupFanOut, gather_or_cancel, gather_responses, require_all
from router.reading.read_batches import BatchRouter
from router.reading.receipts import ReceiptRouter
from router.request_context import Handler, ServerContext, request_deadline_s

SUM_ACCOUNTS: Final = "/engine.peer.v1.PeerService/SumAccounts"


class DerivedReads:
    """Serves the reads that a router computes from its other reads: balances after transfers, and totals."""

    def __init__(self, handlers: Mapping[str, Handler], directory: ClusterDirectory, limits: LimitsConfig) -> None:
        """Create the reads on top of the router's read `handlers`, by RPC name."""
        self._handlers, self._directory, self._limits = handlers, directory, limits
        self._fan_out, self._batches = GroupFanOut(directory.client, directory.replicas), BatchRouter(directory, limits)
        self._totals = TotalsHandler(self.read, self._sum_groups, self._resolve_period)

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        route = ReceiptRouter(self._directory, self._batches, self.read, self._look_up).route
        receipts = self._batches.build_queue(api.GetTransferBalancesRequest, route, LOOKUPS)
        return {"GetTransferBalances": receipts, "GetTotals": self.get_totals}

    async def add_balances(self, request: bytes, response: bytes, deadline_s: float, context: ServerContext) -> bytes:
        """Add the balances to the serialized response of a PostTransfers request that has `with_balances`."""
        return await add_visible_balances(request, response, self.read, deadline_s, context)

    async def get_totals(self, request: bytes, context: ServerContext) -> bytes:
        """Serve GetTotals."""
        deadline_s = request_deadline_s(context, self._limits.read_deadline_ms_default)
        return (await self._totals.get_totals(parse_request(GetTotalsRequest, request), deadline_s)).SerializeToString()

    async def _resolve_period(self, query: GetTotalsRequest, deadline_s: float) -> tuple[int, int]:
        """Resolve a period by the calendar of the first group, which orders its changes. Implements `ResolvePeriod`."""
        group = min(self._directory.placement.groups)
        request = ChangeLedgersRequest(cluster_id=self._directory.config.cluster_id, group=group, omits_roles=True)
        data = await self._fan_out.call_leader(
            group, CHANGE_LEDGERS, request.SerializeToString(), CallerContext(deadline_s)
        )
        return resolve_period(decode_days(ChangeLedgersResponse.FromString(data).days), query)

    async def _sum_groups(self, request: SumAccountsRequest, deadline_s: float) -> list[SumAccountsResponse]:
        """Return the sums of all groups, read under one placement. Implements `SumGroups`."""

        async def call(group: int, caller: CallerContext) -> SumAccountsResponse:
            request.cluster_id, request.group = self._directory.config.cluster_id, group
            data = await self._fan_out.call_leader(group, SUM_ACCOUNTS, request.SerializeToString(), caller)
            return SumAccountsResponse.FromString(data)

        async def call_all() -> list[SumAccountsResponse]:
            placement = self._directory.placement
            caller = CallerContext(deadline_s).with_placement_epoch(placement.epoch)
            return list(await gather_or_cancel(*(call(group, caller) for group in placement.groups)))

        return await self._directory.run_with_placement(call_all, deadline_s)

    async def _look_up(self, query: api.GetTransferBalancesRequest, deadline_s: float) -> list[api.TransferAnswer]:
        """Read each transfer from the group that the caller named, or from all groups if that group has no outcome."""
        call_group = self._fan_out.bind_caller(CallerContext(deadline_s))
        items_by_group = defaultdict[int, list[int]](list)
        for item, group in enumerate(query.groups):
            items_by_group[group].append(item)
        calls = {
            group: call_group(
                "GetTransfers",
                group,
                api.GetTransfersRequest(ids=[query.ids[item] for item in items]),
                api.GetTransfersResponse,
            )
            for group, items in items_by_group.items()
        }
        lookups: dict[int, api.TransferAnswer] = {
            item: lookup
            for group, group_response in require_all(await gather_responses(calls)).items()
            for item, lookup in zip(items_by_group[group], group_response.transfers, strict=True)
            if to_group_record(lookup.stored).is_final
        }
        if items := [item for item in range(len(query.ids)) if item not in lookups]:
            request = api.GetTransfersRequest(ids=[query.ids[item] for item in items])
            response = await self.read("GetTransfers", request, api.GetTransfersResponse, deadline_s)
            lookups.update(zip(items, response.transfers, strict=True))
        return [lookups[item] for item in range(len(query.ids))]

    async def read[Response: Message](
        self, rpc: str, request: Message, response_type: type[Response], deadline_s: float, /
    ) -> Response:
        """Serve a read for this router itself. Implements `ReadRpc`."""
        context = cast(ServerContext, InternalContext(deadline_s))
        return response_type.FromString(await self._handlers[rpc](request.SerializeToString(), context))
