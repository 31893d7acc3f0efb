"""Reads the event stream of one group from any of its replicas, and resolves placeholder cursors for it."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from typing import Final

import grpc
import xxhash

from engine.pacing.backoff import Backoff
from engine.pacing.waits import AdaptiveTimeout
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.stream_budget import StreamBudget, StreamShare
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from postingengine.v1.event_pb2 import (
    GroupPosition,
    SubscribeRequest,
    SubscribeResponse,
)
from router.admin.replicas import add_private_cursors, find_group, now_s
from router.reading.fan_out import (
    POSTING_METHOD_PREFIX,
)
from router.reading.reads import READ_BARRIER_REQUEST

SUBSCRIBE: Final = "/postingengine.v1.PostingService/Subscribe"
STREAM_TIMEOUT_S: Final = 3.0
"""The initial timeout for a replica's next message. A healthy replica sends at least a heartbeat every second."""
STREAM_TIMEOUT_S_MAX: Final = 12.0
"""The limit to which the stream timeout grows for a slow replica, unless its round trip needs more."""
CLOCK_SKEW_NS: Final = 1_000_000_000
"""The allowance for clock skew when a subscription starts an unavailable group at the current time."""
CUTOVER_POLL_S: Final = 0.05
SHARE_TOLERANCE: Final = 2
"""The factor by which a stream's share of memory may change before the stream requests responses of another size."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
PLACEHOLDER_TIME_NS_MAX: Final = 1 << 40
"""The upper bound on the time in a placeholder cursor, which stands in for an unavailable group's stored cursor.

The bound is 18 minutes after the start of 1970, when no real event was booked.
"""


def resolve_placeholder(cursor: GroupPosition, description: DescribeClusterResponse) -> GroupPosition:
    """Replace a placeholder cursor, issued while a group was unavailable, with the cursor that the group has stored.

    The stored cursor comes from a replica's description of the cluster. Other cursors are returned unchanged.
    """
    if _is_placeholder(cursor) and (group := find_group(description, cursor.group)) is not None:
        for subscription in group.subscriptions:
            if compute_placeholder_time(subscription.subscription) == cursor.time:
                return GroupPosition(group=cursor.group, position=subscription.position, time=subscription.time)
    return cursor


def _is_placeholder(cursor: GroupPosition) -> bool:
    return not cursor.position and 0 < cursor.time < PLACEHOLDER_TIME_NS_MAX


def compute_placeholder_time(subscription: str) -> int:
    """Return the time in the placeholder cursors of a subscription."""
    return 1 + int(xxhash.xxh3_64_intdigest(subscription.encode())) % (PLACEHOLDER_TIME_NS_MAX - 1)


class GroupEventStream:
    """The event stream of one group, which fails over between the group's replicas."""

    def __init__(
        self, client: GroupClient, request: SubscribeRequest, caller: Metadata, budget: StreamBudget | None = None
    ) -> None:
        """Prepare the stream. Its responses fit its share of `budget`, if there is one. Call `end` later."""
        self.group, self.share = client.group, StreamShare(budget or StreamBudget())
        self._cursor = next((cursor for cursor in request.begin if cursor.group == client.group), None)
        self._last_response: bytes | None = None
        """The newest response, still serialized. It is parsed only if the cursor is needed, which is rare."""
        self._cutovers: dict[int, int] = {}
        """The position that the stream of each source group must reach before this stream continues."""
        self._client, self._caller = client, caller
        self._request = deepcopy(request)
        del self._request.groups[:], self._request.begin[:]
        self._call: grpc.aio.UnaryStreamCall[bytes, bytes] | None = None
        self._timeouts = defaultdict[str, AdaptiveTimeout](AdaptiveTimeout)
        self._fault: Fault | None = None
        needs_leader = self.cursor is None and not request.HasField("from_time")
        self._address = client.leader if needs_leader else client.next_address(client.leader)

    @property
    def cursor(self) -> GroupPosition | None:
        """The cursor at which the stream continues, or None until the group has reported its starting cursor."""
        if self._last_response is not None:
            self._cursor, self._last_response = SubscribeResponse.FromString(self._last_response).next[0], None
        return self._cursor

    @property
    def start_allowance_s(self) -> float:
        """The extra time that slow replicas may need to report the starting cursor.

        It is twice the longest probe timeout of the group's replicas, to allow for both a follower and the leader.
        """
        return 2 * max(self._client.probe_timeout_s(address, 0.0) for address in self._client.addresses)

    def begin_at_first(self) -> None:
        """Start at the first event that the group itself logged, unless the request has a cursor for the group."""
        self._cursor = self.cursor or GroupPosition(group=self.group)

    def begin_at_time(self, now_ns: int) -> None:
        """Start at the requested time or the current time, if the group has not reported a starting cursor."""
        if self.cursor is None:
            self.close()
            from_ns = self._request.from_time if self._request.HasField("from_time") else now_ns - CLOCK_SKEW_NS
            self._cursor = GroupPosition(group=self.group, time=from_ns)

    async def begin(self) -> None:
        """Obtain the starting cursor from the group, unless the request supplied one. Raises `CallFailed`."""
        if self.cursor is not None:
            return
        await self.next()
        # A stream with `from_time` stays on this replica, because it must still skip the events booked before that
        # time.
        starts_now = not self._request.HasField("from_time")
        if starts_now and self._address == self._client.leader and len(self._client.addresses) > 1:
            self.close()  # The leader was needed only to determine the current position.
            self._address = self._client.next_address(self._address)

    @property
    def start_fault(self) -> Fault:
        """The fault to report if the group has not supplied a starting cursor."""
        message = f"group {self.group} did not report the position at which this subscription starts; try again shortly"
        return self._fault or faults.unavailable(Reason.GROUP_UNREACHABLE, message)

    async def wait_for_cutovers(self, streams: Sequence[GroupEventStream]) -> None:
        """Wait until `streams` have returned all events of this group's accounts from before those accounts moved."""
        while self._cutovers and any(map(self._must_wait_for, streams)):
            await asyncio.sleep(CUTOVER_POLL_S)
        self._cutovers = {}

    def _must_wait_for(self, other: GroupEventStream) -> bool:
        if other.group not in self._cutovers or other.cursor is None or self.cursor is None:
            return False
        if other.cursor.time and not other.cursor.position:
            # The source group was unavailable at the start, so its position is unknown. A caller that is past this
            # group's first event needs nothing from before the cutover, and must not wait for the outage to end.
            return self.cursor.position <= max(self._cutovers.values()) + 1
        return other.cursor.position < self._cutovers[other.group]

    async def next(self) -> bytes:
        """Return the next serialized response, switching replicas as needed.

        Raises `CallFailed` if the request is invalid.
        """
        backoff = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        while (response := await self._read()) is None:
            await asyncio.sleep(backoff.take_s())
        return response

    def close(self) -> None:
        """Cancel the stream from the current replica."""
        if self._call is not None:
            self._call.cancel()
            self._call = None

    def continue_at(self, cursor: GroupPosition) -> None:
        """Cancel the stream from the current replica, and let the next read start at a later cursor."""
        self.close()
        self._cursor, self._last_response = cursor, None

    def end(self) -> None:
        """Close the stream permanently."""
        self.close()
        self.share.close()

    async def _read(self) -> bytes | None:
        """Return the current replica's next response, or switch to another replica and return None."""
        requested_bytes, share_bytes = self._request.response_bytes_max, self.share.bytes_max
        if not share_bytes <= SHARE_TOLERANCE * requested_bytes <= SHARE_TOLERANCE**2 * share_bytes:
            self.close()
        if self._call is None:
            self._request.response_bytes_max = share_bytes
        fault, started_s, is_first = None, now_s(), self._call is None
        adaptive_timeout = self._timeouts[self._address]
        timeout_s = self._client.probe_timeout_s(
            self._address, adaptive_timeout.timeout_s(STREAM_TIMEOUT_S, STREAM_TIMEOUT_S_MAX)
        )
        try:
            if self._call is None:
                # A lagging replica may lack the stored cursor.
                if self.cursor is not None and _is_placeholder(self.cursor):
                    barrier_call = POSTING_METHOD_PREFIX + "GetTransfers", READ_BARRIER_REQUEST.SerializeToString()
                    await self._client.call_replica(self._address, *barrier_call, timeout_s, self._caller)
                # This raises if a replica of another cluster has taken over the port.
                description = await self._client.describe(self._address, timeout_s)
                if self.cursor is not None and _is_placeholder(self.cursor):
                    await add_private_cursors(description, self._client, self._address, "", timeout_s)
                request = SubscribeRequest(
                    begin=[] if self.cursor is None else [resolve_placeholder(self.cursor, description)]
                )
                request.MergeFrom(self._request)
                self._call = self._client.stream(self._address, SUBSCRIBE, request.SerializeToString(), self._caller)
            async with asyncio.timeout(timeout_s):
                data = await self._call.read()
            if isinstance(data, bytes):  # Anything else is gRPC's end-of-stream marker.
                self._last_response = data
                if is_first:  # The first response has no events, so it is untypically fast.
                    cutovers = SubscribeResponse.FromString(data).cutovers
                    self._cutovers = {cutover.group: cutover.position for cutover in cutovers}
                else:
                    adaptive_timeout.record_response(now_s() - started_s)
                return data
        except grpc.aio.AioRpcError as error:
            fault = faults.fault_from_rpc_error(error)
        except TimeoutError:
            pass
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # Otherwise gRPC cancelled the call because its channel was closed here, for example to load new
            # certificates.
        adaptive_timeout.record_timeout(now_s() - started_s)
        self._switch_replica(fault)
        return None

    def _switch_replica(self, fault: Fault | None) -> None:
        """Choose the replica to try next.

        Raises `CallFailed` if the request is invalid, because no replica could serve it.
        """
        self.close()
        if fault is not None and fault.code == faults.INVALID_ARGUMENT:
            raise CallFailed(fault)
        self._fault = fault or self._fault
        if fault is not None and fault.leader in self._client.addresses and fault.leader != self._address:
            self._address = fault.leader
        else:
            self._address = self._client.next_address(self._address)
