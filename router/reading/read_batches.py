"""The steps that the router's batch handlers share: queueing, parsing, and sending a batch's requests to the groups."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError, Message

from engine.config import LimitsConfig
from engine.rpc.faults import CallFailed, Fault, Reason, unreadable
from engine.rpc.groups.group_client import epoch_metadata
from engine.rpc.grpc.server import Context
from engine.rpc.read_batches.queue import SCANS, QueueLimits, Read, ReadQueue, ReadResult, await_read, serve_each
from engine.rpc.tcp_transport.frames import Metadata
from router.directory import ClusterDirectory, Placement
from router.reading.fan_out import POSTING_METHOD_PREFIX, CallerContext
from router.request_context import Handler, caller_metadata

GroupRequest: TypeAlias = tuple[Read, bytes, Any]
"""A caller's read, a serialized request that it needs a group to serve, and any state for the handler of the result."""
OnResult: TypeAlias = Callable[[Read, Any, ReadResult], None]
"""A function that receives a caller's read, the state from its `GroupRequest`, and the group's result."""

BATCH_SCALE_MAX: Final = 4
"""Batches stop growing at this many groups, because payments wait while the event loop routes a batch of reads."""


def compute_batch_scale(directory: ClusterDirectory) -> int:
    """Return the factor by which batches of reads must grow, so that each group's share stays a full batch."""
    return min(len(directory.placement.groups), BATCH_SCALE_MAX)


class BatchRouter:
    """Builds the router's read queues, and calls the groups for their batches without a task per read."""

    def __init__(self, directory: ClusterDirectory, limits: LimitsConfig) -> None:
        self._directory, self._timeout_s = directory, limits.read_deadline_ms_default / 1000

    def build_queue[Request: Message](
        self, request_type: type[Request], route: Callable[[list[Read], list[Request]], None], limits: QueueLimits
    ) -> ReadQueue:
        """Return a queue that passes each batch and its parsed requests to `route`, after the placement is known.

        The `limits` apply per group.
        """
        scaled_for: Placement | None = None

        async def handle(reads: list[Read]) -> None:
            nonlocal scaled_for
            if scaled_for is not self._directory.placement:
                scaled_for, scale = self._directory.placement, compute_batch_scale(self._directory)
                queue.limits = QueueLimits(limits.batch_reads_max * scale, limits.running_max * scale)
            valid_reads, requests = [], []
            for read in reads:
                try:
                    requests.append(request_type.FromString(read.request))
                    valid_reads.append(read)
                except DecodeError:
                    read.finish(unreadable(request_type.DESCRIPTOR.name))
            if not self._directory.loaded.is_set():
                for read, request in zip(valid_reads, requests, strict=True):
                    read.continue_with(route_when_loaded(read, request))
            elif valid_reads:
                route(valid_reads, requests)

        async def route_when_loaded(read: Read, request: Request) -> bytes:
            await self._directory.wait_until_loaded(read.deadline_s)
            return await await_read(
                read.request, read.deadline_s, read.metadata, read.context, lambda reads: route(reads, [request])
            )

        # Each call to a group keeps its read's deadline, and its fault names the group that was late.
        queue = ReadQueue(handle, limits, self._timeout_s, _select_trace, expires_started=False)
        return queue

    def queue_each(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Put handlers that serve each read in its own task behind queues. Their calls to a group share frames."""
        return {rpc: ReadQueue(serve_each(handler), SCANS, self._timeout_s) for rpc, handler in handlers.items()}

    def send(
        self,
        rpc: str,
        group: int,
        requests: Sequence[GroupRequest],
        on_result: OnResult,
        metadata: Metadata | None = None,
    ) -> list[Read]:
        """Send requests of one batch to a group's leader, with retries, and pass each result to `on_result`.

        Requests that are sent in one event loop iteration share a frame. `metadata` defaults to the current placement
        epoch. `on_result` is called only while the caller's read is pending, and may raise `CallFailed` to fail it.
        Returns the calls, so that the handler can cancel those that it no longer needs.
        """
        metadata = epoch_metadata(self._directory.placement.epoch) if metadata is None else metadata
        metadata, reply = (*requests[0][0].metadata, *metadata), partial(_deliver, self._directory, group, on_result)
        calls = [request[0].add_subread(request[1], metadata, reply, request) for request in requests]
        try:
            self._directory.client(group).reads.submit(POSTING_METHOD_PREFIX + rpc, calls)
        except CallFailed as error:
            for call in calls:
                call.finish(error.fault)
        return calls

    def send_to_homes(self, rpc: str, requests: Sequence[tuple[bytes, GroupRequest]], on_result: OnResult) -> None:
        """Send each request to the home group of the account that it is paired with, as `send` does."""
        placement, requests_by_group = self._directory.placement, defaultdict[int, list[GroupRequest]](list)
        homes = placement.groups * len(requests)
        if requests and placement.single_group is None:
            homes = placement.groups_of_ids([account for account, _ in requests]).tolist()
        for home, (_, request) in zip(homes, requests, strict=True):
            requests_by_group[home].append(request)
        for group, group_requests in requests_by_group.items():
            self.send(rpc, group, group_requests, on_result)

    def continue_alone(self, read: Read, work: Callable[[CallerContext], Awaitable[Message | bytes]]) -> None:
        """Let a read leave its batch and finish with the result of `work`, which is repeated if accounts move."""

        async def run() -> bytes:
            caller = CallerContext(read.deadline_s, read.metadata)
            response = await self._directory.run_with_placement(partial(work, caller), read.deadline_s)
            return response if isinstance(response, bytes) else response.SerializeToString()

        read.continue_with(run())


def _deliver(directory: ClusterDirectory, group: int, on_result: OnResult, call: Read, result: ReadResult) -> None:
    read, _, state = call.tag
    if not read.is_pending:
        return
    if isinstance(result, Fault) and result.reason == Reason.FATE_UNKNOWN:  # A read has no outcome to be unknown.
        result = directory.client(group).build_timeout_fault()
    try:
        on_result(read, state, result)
    except Exception as error:
        read.fail(error)


def _select_trace(context: Context) -> Metadata:
    return caller_metadata(context)[1:]
