"""Sends the posts of concurrent callers in shared batches, and gives each caller its earliest response."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final
from unittest import mock

import grpc
import numpy as np

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.messages.batch import batch_from_request
from engine.messages.responses import BatchResponse, transfer_results
from engine.rpc.faults import fault_from_status
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED, TRANSFER_KIND_POST, Transfer, TransferResult
from router.post_handlers import PostHandlers
from router.request_context import request_deadline_s
from tests.checker.violations import Violation
from tests.equality.cluster import ROUTER, Cluster

GATHER_S: Final = 0.004
CALL_WAIT_S_MAX: Final = 0.05
"""The longest time for which a batch waits for the first response to the previous batch."""
CHAIN_LEGS_MAX: Final = 32
THRESHOLDS: Final = {
    "router.posting.pipeline.CLEAN_BATCHES_MIN": 0,
}
"""Lets a dozen callers take the paths that would otherwise need hundreds of callers and no refusals."""


@contextmanager
def share_batches(cluster: Cluster) -> Iterator[None]:
    """Gather the single posts and chains of posts inside the block. The routers must start inside it too."""
    client = _SharingClient(cluster)

    def serve(handlers: PostHandlers, request: bytes, context: Any) -> Awaitable[bytes]:
        name = next((router.name for router in cluster.routers if router.posting is handlers), "")
        return handlers.post(request, request_deadline_s(context, 0), context, client.receivers.get((name, request)))

    with ExitStack() as patches:
        for target, value in THRESHOLDS.items():
            patches.enter_context(mock.patch(target, value))
        patches.enter_context(mock.patch.object(PostHandlers, "post_transfers", serve))
        patches.enter_context(mock.patch.object(cluster, "call", client.call))
        yield
    for task in client.tasks:
        if task.done():
            task.result()


class _SharedBatch:
    """The transfers of one call, and the futures of their callers."""

    def __init__(self) -> None:
        self.transfers, self.waiters = list[Transfer](), list[asyncio.Future[TransferResult]]()
        self.responded = asyncio.Event()

    def receive_part(self, data: bytes) -> None:
        for waiter, result in self._decode(PostTransfersResponse.FromString(data)):
            if result.outcome and not waiter.done():
                waiter.set_result(result)
        self.responded.set()

    def finish(self, response: PostTransfersResponse) -> None:
        results = list(self._decode(response))
        for waiter, result in results:
            if not waiter.done():
                waiter.set_result(result)
        for waiter, result in results:
            if not waiter.cancelled() and waiter.result().outcome != result.outcome:
                raise Violation("outcome changed", f"a partial response had {waiter.result()}, and the last {result}")

    def _decode(self, response: PostTransfersResponse) -> Iterator[tuple[asyncio.Future[Any], TransferResult]]:
        faults = [fault_from_status(fault.status)._replace(item=fault.index) for fault in response.faults]
        results = BatchResponse(np.frombuffer(response.packed_results, RESULT_DTYPE), faults, ())
        moved = np.array([(transfer.amount.low, transfer.amount.high) for transfer in self.transfers], np.uint64)
        return zip(self.waiters, transfer_results(results, moved), strict=True)


class _SharingClient:
    """Forms one batch at a time for each router and attempt number."""

    def __init__(self, cluster: Cluster) -> None:
        self._loop, self._call_router = cluster.loop, cluster.call
        self._queued: dict[tuple[str, int], _SharedBatch] = {}
        self._sent: dict[tuple[str, int], _SharedBatch] = {}
        self.receivers: dict[tuple[str, bytes], Callable[[bytes], None]] = {}
        """The receivers of partial responses by router and request, because the simulated network has no streams."""
        self.tasks = list[asyncio.Task[None]]()

    async def call(self, rpc: str, request: Any, response_type: Any, timeout_s: float, router: str = ROUTER) -> Any:
        transfers = getattr(request, "transfers", ())
        chain = [(TRANSFER_KIND_POST, [TRANSFER_FLAG_LINKED])] * (len(transfers) - 1) + [(TRANSFER_KIND_POST, [])]
        has_texts = any(transfer.description or transfer.metadata or transfer.reference_text for transfer in transfers)
        is_short_chain = len(chain) <= CHAIN_LEGS_MAX and [(leg.kind, leg.flags) for leg in transfers] == chain
        if has_texts or not is_short_chain:
            return await self._call_router(rpc, request, response_type, timeout_s, router)
        if (key := (router, request.attempt)) not in self._queued:
            self._queued[key] = _SharedBatch()
            self.tasks.append(self._loop.create_task(self._send(router, request.attempt, timeout_s)))
        self._queued[key].transfers += transfers
        self._queued[key].waiters += (waiters := [self._loop.create_future() for _ in transfers])
        return PostTransfersResponse(results=await asyncio.gather(*waiters))

    async def _send(self, router: str, attempt: int, timeout_s: float) -> None:
        if previous := self._sent.get((router, attempt)):
            with suppress(TimeoutError):
                await asyncio.wait_for(previous.responded.wait(), CALL_WAIT_S_MAX)
        await asyncio.sleep(GATHER_S)
        batch = self._sent[router, attempt] = self._queued.pop((router, attempt))
        rows = batch_from_request(PostTransfersRequest(transfers=batch.transfers)).words
        request = PostTransfersRequest(packed=rows.tobytes(), attempt=attempt, shared=True)
        self.receivers[router, request.SerializeToString()] = batch.receive_part
        try:
            batch.finish(await self._call_router("PostTransfers", request, PostTransfersResponse, timeout_s, router))
        except grpc.aio.AioRpcError as error:
            for waiter in batch.waiters:
                if not waiter.done():
                    waiter.set_exception(error)
        batch.responded.set()
