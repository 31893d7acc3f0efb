"""Serves AnnotateTransfers: finds each transfer, checks the caller's rights, and calls the transfer's coordinator.

The coordinator does everything else (`engine.core.annotations`), so a router's crash leaves no work behind.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from engine.access.callers import require_annotatable
from engine.config import LimitsConfig
from engine.messages.annotations import build_unknown_transfer_fault, require_valid_changes
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, after_unknown, fault_from_status, parse_request
from postingengine.common.wire import ANNOTATE_TRANSFERS
from postingengine.v1.annotation_pb2 import (
    AnnotateTransfersRequest,
    AnnotateTransfersResponse,
    AnnotationChange,
    AnnotationResult,
)
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext
from router.reading.reads import ReadHandlers
from router.request_context import ServerContext, caller_metadata, request_deadline_s


class AnnotationRouter:
    """Routes the changes of stored transfers. Use it only on the event loop."""

    def __init__(self, directory: ClusterDirectory, limits: LimitsConfig, reading: ReadHandlers) -> None:
        self._directory, self._limits, self._reading = directory, limits, reading

    async def serve(self, data: bytes, context: ServerContext) -> bytes:
        """Serve one serialized request. Raises `CallFailed`."""
        request = parse_request(AnnotateTransfersRequest, data)
        require_valid_changes(request)
        changes, deadline_s = request.changes[:], request_deadline_s(context, self._limits.post_deadline_ms_default)
        caller = CallerContext(deadline_s, caller_metadata(context))
        transfers = await self._directory.run_with_placement(partial(self._look_up, changes, caller), deadline_s)
        require_annotatable(context, (stored.transfer for stored in transfers))
        items_by_group = defaultdict[int, list[int]](list)
        for item, stored in enumerate(transfers):
            items_by_group[stored.coordinator].append(item)
        calls = (
            self._send(group, [changes[item] for item in items], caller) for group, items in items_by_group.items()
        )
        return _merge(list(items_by_group.values()), await asyncio.gather(*calls)).SerializeToString()

    async def _look_up(self, changes: Sequence[AnnotationChange], caller: CallerContext) -> list[StoredTransfer]:
        query = GetTransfersRequest(ids=[change.transfer for change in changes])
        results = (await self._reading.read_transfers(query, self._reading.bind_caller(caller))).transfers[:]
        for item, result in enumerate(results):
            if not result.HasField("stored"):
                fault = fault_from_status(result.fault)
                if fault is None or fault.reason == Reason.TRANSFER_NOT_FOUND:
                    fault = build_unknown_transfer_fault(changes[item].transfer, item)
                raise CallFailed(fault)
        return [result.stored for result in results]

    async def _send(
        self, group: int, changes: Sequence[AnnotationChange], caller: CallerContext
    ) -> AnnotateTransfersResponse | Fault:
        request = AnnotateTransfersRequest(changes=changes).SerializeToString()
        try:
            client = self._directory.client(group)
            data = await client.call(ANNOTATE_TRANSFERS, request, caller.deadline_s, caller.metadata)
        except CallFailed as error:
            return error.fault._replace(item=None)
        return AnnotateTransfersResponse.FromString(data)


def _merge(
    item_lists: Sequence[Sequence[int]], responses: Sequence[AnnotateTransfersResponse | Fault]
) -> AnnotateTransfersResponse:
    """Return the groups' results in the order of the request. Raises `CallFailed` if any group has failed."""
    results, log_indexes = dict[int, AnnotationResult](), dict[int, int]()
    for items, response in zip(item_lists, responses, strict=True):
        if isinstance(response, Fault):
            is_unlogged = all(isinstance(other, Fault) and other.logged is Logged.NO for other in responses)
            raise CallFailed(response if is_unlogged else after_unknown(response))
        results.update(zip(items, response.results, strict=True))
        for index in response.log_indexes:
            log_indexes[index.group] = max(index.log_index, log_indexes.get(index.group, 0))
    merged = AnnotateTransfersResponse(results=[results[item] for item in range(len(results))])
    for group, log_index in sorted(log_indexes.items()):
        merged.log_indexes.add(group=group, log_index=log_index)
    return merged
