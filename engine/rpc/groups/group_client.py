"""The client for one group: finds the leader, sends requests and retries them until the deadline.

A retry is always safe, because every request carries its ids and each id has one permanent outcome. The client's idea
of the leader is only a guess, which responses correct.
"""

import asyncio
import logging
import math
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Final, NamedTuple

import grpc

from engine.config import ClusterConfig, GroupConfig, resolve_wildcard
from engine.host.eager_tasks import enter_task
from engine.pacing.backoff import Backoff
from engine.pacing.waits import ADAPTIVE_TIMEOUT_S_MAX, STALL_ROUNDS, AdaptiveTimeout, RoundTime, create_load_time
from engine.process.logs import REFUSED_CONNECTIONS
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Logged, Reason
from engine.rpc.groups.channels import ReplicaChannels
from engine.rpc.groups.cut_off import CutOffDetector
from engine.rpc.groups.near_replicas import NearReplicas, accepts_follower, is_linearizable
from engine.rpc.groups.outages import SHORT_DEADLINE_S_MAX, SHORT_PROBE_S, OutageDetector, ProbeResult
from engine.rpc.groups.read_sender import ReadSender
from engine.rpc.read_batches.queue import Read
from engine.rpc.tcp_transport.client import FailedCall, ReplicaConnectionPool, StartedCall, TransportCallFailed
from engine.rpc.tcp_transport.frames import (
    FRAME_BYTES_MAX,
    READ_FRAME,
    READ_METHODS,
    STEP,
    MessageParts,
    Metadata,
    count_bytes,
    encode_greeting,
    join_parts,
)
from engine.rpc.tls.certificates import Security
from postingengine.common import read_frames
from postingengine.common.wire import GET_TRANSFERS, POST_TRANSFERS
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse, ServedAt
from postingengine.v1.posting_service_pb2 import GetTransfersRequest

LINK_REQUEST_BYTES_MAX: Final = FRAME_BYTES_MAX - 192
"""A larger request goes by gRPC, because it does not fit into a frame of the binary transport with a usual header."""
_READS: Final = frozenset(READ_METHODS)
_NO_RESULTS: Final = read_frames.encode_results((), ())
_RESPONSE_TOO_LARGE: Final = (Reason.VALUE_OUT_OF_RANGE, "page_size")
_ADMIN_SERVICE: Final = "/postingengine.v1.AdminService/"
_POSTING_METHODS: Final = (STEP, POST_TRANSFERS)
_PROBE: Final = GetTransfersRequest(ids=[bytes(15) + b"\1"]).SerializeToString()

# Detecting an unresponsive leader.
#
# A leader that crashes resets its connections, so waiting calls retry on another replica at once. A leader that is
# paused, or whose machine is gone, just stops responding. The client then asks the other replicas for their leader. If
# they have elected a new leader, the calls that wait for the old leader are abandoned. Their outcome is unknown, and
# retrying them is safe.

REPLICA_UNRESPONSIVE_S: Final = 0.25
"""If calls wait and a replica has sent no response for this long, the client asks the other replicas for their leader.

This is longer than nearly all responses take, and about as long as an election.
"""
LEADER_CHECK_INTERVAL_S: Final = 0.1
"""Interval between checks for an unresponsive replica while calls are waiting."""
LEADER_QUERY_TIMEOUT_S: Final = 0.5
"""Minimum timeout for asking a replica which replica leads its group."""


class LeaderClaim(NamedTuple):
    """One replica's view of its group's leader. If two claims differ, the claim with the higher term wins."""

    term: int
    address: str
    """The leader's API address, or an empty string if the replica knows no leader."""


class LeaderWatch:
    """Tracks the pending calls to one group, and interrupts calls to an unresponsive replica after another replica
    becomes leader.
    """

    def __init__(
        self,
        query_leader: Callable[[str], Awaitable[LeaderClaim | None]],
        addresses: Iterable[str],
        on_new_leader: Callable[[str], None],
        round_time: RoundTime,
    ) -> None:
        """Create a watch over the replicas at `addresses`.

        `query_leader` returns the claim of the replica at an address, or None if it does not respond. `on_new_leader`
        is called with the new leader's address, which is always in `addresses`.
        """
        self._query_leader, self.addresses, self._on_new_leader = query_leader, tuple(addresses), on_new_leader
        self._round_time = round_time
        self.on_unresponsive_leader: Callable[[str], None] = lambda _: None
        """Called with the address of an unresponsive replica that the other replicas still follow."""
        self.on_silence: Callable[[], None] = lambda: None
        """Called repeatedly while calls wait for an unresponsive replica."""
        self._waiting: dict[asyncio.Timeout, tuple[str, float]] = {}
        self._last_response_s: dict[str, float] = {}
        self._check_timer: asyncio.TimerHandle | None = None
        self._query_task: asyncio.Task[None] | None = None

    async def wait_for_response(self, address: str, pending_response: Awaitable[bytes]) -> bytes:
        """Wait for a replica's response.

        Raises TimeoutError if the call is interrupted, for example because another replica has become leader.
        """
        await enter_task()
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(None) as timeout:
            self._waiting[timeout] = (address, loop.time())
            if self._check_timer is None:
                self._check_timer = loop.call_later(LEADER_CHECK_INTERVAL_S, self._check_replicas)
            try:
                response = await pending_response
            finally:
                self._waiting.pop(timeout, None)
            self._last_response_s[address] = loop.time()
        return response

    def close(self) -> None:
        """Stop checking for unresponsive replicas."""
        if self._check_timer is not None:
            self._check_timer.cancel()
        if self._query_task is not None:
            self._query_task.cancel()

    def _check_replicas(self) -> None:
        loop = asyncio.get_running_loop()
        self._check_timer = loop.call_later(LEADER_CHECK_INTERVAL_S, self._check_replicas) if self._waiting else None
        silence_s_max = REPLICA_UNRESPONSIVE_S + STALL_ROUNDS * self._round_time.usual_s
        unresponsive_addresses = self._find_unresponsive(loop.time() - silence_s_max)
        if unresponsive_addresses:
            self.on_silence()
        if unresponsive_addresses and (self._query_task is None or self._query_task.done()):
            self._query_task = loop.create_task(self._switch_to_new_leader(unresponsive_addresses))

    def _find_unresponsive(self, since_s: float) -> set[str]:
        return {
            address
            for address, sent_s in self._waiting.values()
            if sent_s <= since_s and self._last_response_s.get(address, 0.0) <= since_s
        }

    async def _switch_to_new_leader(self, unresponsive: set[str]) -> None:
        leader = await self.find_leader(unresponsive)
        if leader in unresponsive:
            self.on_unresponsive_leader(leader)
        elif leader in self.addresses:
            self._on_new_leader(leader)
            self.interrupt(unresponsive)

    async def find_leader(self, unresponsive: set[str]) -> str:
        """Return the address of the leader according to the other replicas, or an empty string."""
        claims = [claim for claim in await self._collect_claims(unresponsive) if claim.address]
        return max(claims).address if claims else ""

    def record_response(self, address: str) -> None:
        """Record a replica's response to a call that this watch did not track."""
        self._last_response_s[address] = asyncio.get_running_loop().time()

    def has_responded(self, address: str, since_s: float) -> bool:
        """Return whether a replica has responded to a call after the event loop time `since_s`."""
        return self._last_response_s.get(address, 0.0) > since_s

    def interrupt(self, unresponsive: set[str]) -> None:
        """Make the pending calls to these replicas raise TimeoutError."""
        for timeout in [
            pending_timeout for pending_timeout, (address, _) in self._waiting.items() if address in unresponsive
        ]:
            del self._waiting[timeout]
            timeout.reschedule(0.0)

    async def _collect_claims(self, unresponsive: set[str]) -> list[LeaderClaim]:
        """Ask the responsive replicas which replica leads the group, and return their responses.

        Slow replicas are awaited only until the first response arrives.
        """
        queries = [
            asyncio.ensure_future(self._query_leader(address))
            for address in self.addresses
            if address not in unresponsive
        ]
        try:
            pending_queries = (await asyncio.wait(queries, timeout=LEADER_QUERY_TIMEOUT_S))[1] if queries else set()
            while (
                not (claims := [claim for query in queries if query.done() and (claim := query.result())])
                and pending_queries
            ):
                _, pending_queries = await asyncio.wait(pending_queries, return_when=asyncio.FIRST_COMPLETED)
            return claims
        finally:
            for query in queries:
                query.cancel()


def extract_leader_claim(description: DescribeClusterResponse, group: int, address: str) -> LeaderClaim | None:
    """Return the term and leader that the replica at `address` reports in its DescribeCluster response."""
    for section in description.groups:
        if section.group == group:
            addresses = {replica.replica: replica.address for replica in section.replicas}
            terms = [replica.term for replica in section.replicas if replica.address == address]
            return LeaderClaim(max(terms, default=0), addresses.get(section.leader, ""))
    return None


# Logs one warning when a group becomes unresponsive, and one when it recovers.

LOG: Final = logging.getLogger(__name__)

UNRESPONSIVE_WARNING_S_MIN: Final = 1.0
"""Minimum time without a response before a group is logged as unresponsive.

A caller's shorter deadline does not trigger the warning.
"""


class ResponsivenessTracker:
    """Tracks whether one group responds to this process, and logs when that changes."""

    def __init__(self, group: int, timeout_s: Callable[[float], float] = lambda least_s: least_s) -> None:
        """Track whether `group` responds. `timeout_s(minimum)` returns a timeout, which is longer for a slow group."""
        self._group, self._timeout_s = group, timeout_s
        self._since_s: float | None = None
        """Monotonic time at which the first unanswered request was sent, or None if the latest request got a
        response.
        """
        self._has_warned = self._has_unanswered_calls = False
        self.on_warning: Callable[[], None] = lambda: None
        """Called when the group is logged as unresponsive."""

    @property
    def is_suspected(self) -> bool:
        """Whether a request went unanswered and no response has arrived since."""
        return self._since_s is not None

    @property
    def silence_s(self) -> float:
        """The time since the first of the latest unanswered requests was sent, or 0."""
        return 0.0 if self._since_s is None else time.monotonic() - self._since_s

    def record_timeout(self, since_s: float, *, is_call: bool = True) -> None:
        """Record that a request sent at `since_s` got no response. `is_call` is False for a status probe."""
        if self._since_s is None:
            self._since_s = since_s
        self._has_unanswered_calls = self._has_unanswered_calls or is_call
        if not self._has_warned and time.monotonic() - self._since_s >= self._timeout_s(UNRESPONSIVE_WARNING_S_MIN):
            self._has_warned = True
            LOG.warning("group %d does not answer", self._group, extra={"silent_group": self._group})
            self.on_warning()

    def record_response(self, *, is_call: bool = True) -> None:
        """Record a response.

        A response to a status probe does not clear unanswered calls, because a group can report its status and still
        fail to serve calls.
        """
        if self._since_s is None or (self._has_unanswered_calls and not is_call):
            return
        if self._has_warned:
            unresponsive_s = round(time.monotonic() - self._since_s, 1)
            message = "group %d answers again after %.1f s"
            LOG.warning(
                message, self._group, unresponsive_s, extra={"silent_group": self._group, "seconds": unresponsive_s}
            )
        self._since_s, self._has_warned, self._has_unanswered_calls = None, False, False


DESCRIBE_CLUSTER: Final = "/postingengine.v1.AdminService/DescribeCluster"
ATTEMPT_S_MAX: Final = 5.0
"""Timeout of a write's first attempt, unless the group is known to be slow.

It keeps a paused replica from using up the whole deadline. Reads get the whole deadline, because a retry would restart
them from scratch.
"""
FOLLOWER_READ_S_MAX: Final = 1.0
"""Time after which a stale read that went to a follower is sent to the leader instead."""
PAUSE_S_MIN: Final = 0.01
PAUSE_S_MAX: Final = 0.2
DOWN_PAUSE_S: Final = 3.0
"""The pause between attempts while the group is down. It ends as soon as a probe finds a leader."""
GROUP_UNRESPONSIVE_S: Final = 0.4
"""A group counts as unresponsive if it leaves normally fast requests unanswered for this long.

The value must exceed `SHARED_BATCH_WAIT_S`.
"""
_NOT_SENT: Final = re.compile("failed to connect to all addresses.*(Connection refused|unix(-abstract)?:)", re.DOTALL)
"""Matches gRPC's error for a call that was never sent because the connection was refused, or its tunnel failed."""
ATTEMPT_S_MIN: Final = 0.01
"""No new attempt starts with less time left than this, because the attempt would only make the outcome unknown."""
RETRY_ELSEWHERE_REASONS: Final = frozenset({Reason.NOT_LEADER, Reason.NOT_READY, Reason.STOPPING})
"""Fault reasons which guarantee that the replica wrote nothing to its log.

The request may succeed later or on another replica.
"""


class LeaderResponse(NamedTuple):
    """A serialized response from a group's leader."""

    data: bytes
    follows_lost_attempt: bool
    """Whether an earlier attempt at this request got no definite response and may have been logged.

    This holds regardless of what this response says about the request's items.
    """


class GroupClient:
    """Sends requests to the leader of one group, and retries them after a leader change.

    `addresses` holds the host:port of at least one replica's gRPC port. A request uses the binary transport if the
    method supports it and a connection is ready, and gRPC otherwise.
    """

    known_placement_epoch = (1 << 64) - 1
    """Descriptions list the pinned accounts of any later placement. Only a router needs them, and lowers this."""
    known_roles_version = (1 << 63) - 1
    """Descriptions hold the roles of any later version. Only a router needs them, and lowers this."""
    cluster_id = ""
    """The expected cluster id, if known. No requests are sent to a server that has reported another cluster id."""
    _pending_count, _served_s = 0, 0.0
    """The number of pending requests that should be answered quickly, and when the group last made progress on them.

    The time is when the latest `expect_prompt_response` block finished or the first one started.
    """

    def __init__(
        self,
        group: int,
        addresses: Sequence[str],
        links: ReplicaConnectionPool | None = None,
        credentials: grpc.ChannelCredentials | None = None,
    ) -> None:
        """Open one channel per replica, without sending anything. Without credentials the channels use plain text."""
        self.group, self.responsiveness = group, ResponsivenessTracker(group, self._adapt_timeout_s)
        self.outage = OutageDetector(group, lambda: self.addresses, self._probe, self._adapt_timeout_s)
        self._withholds_requests = False
        self._call_timeout = AdaptiveTimeout()
        """Adaptive timeout for calls to the leader, which may have to wait for replication or for other groups."""
        self._round_trips = defaultdict[str, AdaptiveTimeout](AdaptiveTimeout)
        """Adaptive timeout per address for requests that a replica answers immediately."""
        self._probe_tasks = dict[str, asyncio.Task[None]]()
        self._links = links
        self.addresses = tuple(addresses)
        self._channels = ReplicaChannels(self.addresses, credentials)
        self._stream_channels = ReplicaChannels((), credentials, for_streams=True)
        self._leader = self.addresses[0]
        self.round_time = create_load_time(time.monotonic)
        """The time that the requests of a round spend at the leader, as the leader reports it while it is loaded."""
        self._watch = LeaderWatch(self._query_leader, self.addresses, self._set_leader, self.round_time)
        self._foreign_addresses: set[str] = set()
        """Addresses at which a server of another cluster has responded."""
        self._endpoints: dict[str, ServedAt] = {}
        """The addresses on which each replica serves, by replica id."""
        self._refresh_task: asyncio.Task[None] | None = None
        self._near_replicas: NearReplicas | None = None
        self._cut_off = CutOffDetector(self._is_reachable, self._is_followed, self._on_cut_off)
        self._watch.on_silence = self.responsiveness.on_warning = self._suspect_outage

    def detect_outages(self, *, withholds_requests: bool) -> None:
        """Keep `outage` up to date. With `withholds_requests`, also apply its rules to this client's requests."""
        self.outage.is_enabled, self._withholds_requests = True, withholds_requests

    def configure_for_router(self, *, has_other_routers: bool) -> None:
        """Send stale reads to a near replica. With other routers, fail quickly while cut off from the leader."""
        self._near_replicas = NearReplicas(self._query_leader)
        self.detect_outages(withholds_requests=True)
        if has_other_routers:
            self._watch.on_unresponsive_leader = self._cut_off.suspect

    def reconnect(self, credentials: grpc.ChannelCredentials) -> None:
        """Open new channels with new credentials. Calls in flight may finish on the old channels."""
        self._channels.reopen(self.addresses, credentials)
        self._stream_channels.reopen((), credentials)

    async def close(self) -> None:
        """Close every channel."""
        self._watch.close()
        self._cut_off.close()
        self.outage.is_enabled = False
        self.outage.end()
        if self._near_replicas is not None:
            self._near_replicas.close()
        if self._refresh_task is not None:
            self._refresh_task.cancel()
        for task in self._probe_tasks.values():
            task.cancel()
        if self._links is not None:
            await self._links.close()
        await asyncio.gather(self._channels.close(), self._stream_channels.close())

    def set_replica_addresses(self, replica: str, endpoints: ServedAt) -> None:
        """Record the addresses of a replica. They come from cluster.yml at first, and later from the replica itself."""
        previous_endpoints, self._endpoints[replica] = self._endpoints.get(replica), endpoints
        if self._links is not None:
            self._links.set_transport_address(endpoints.api, endpoints.link)
        if endpoints.api in self.addresses:
            return
        old_address = None if previous_endpoints is None else previous_endpoints.api
        new_addresses = [address for address in self.addresses if address != old_address]
        new_addresses.insert(
            self.addresses.index(old_address) if old_address in self.addresses else len(new_addresses), endpoints.api
        )
        self.addresses = tuple(new_addresses)
        self._watch.addresses = self.addresses
        if self._leader == old_address:
            self._leader = endpoints.api

    @property
    def direct_post_addresses(self) -> list[str]:
        """The addresses on which each replica, while it is the leader, accepts posts from clients without a router."""
        return [endpoints.callers for endpoints in self._endpoints.values() if endpoints.callers]

    def is_down_for(self, method: str, request: MessageParts) -> bool:
        """Return whether a request needs a part of the group that is down. Operators' requests are always tried."""
        if not (self.outage.is_down and self._withholds_requests) or method.startswith(_ADMIN_SERVICE):
            return False
        may_use_follower = self.outage.has_follower and is_read_only(method)
        return not may_use_follower or is_linearizable(method, join_parts(request))

    @property
    def is_unresponsive(self) -> bool:
        """Whether the group is down, or has answered none of its normally fast requests for `GROUP_UNRESPONSIVE_S`."""
        silence_s_max = GROUP_UNRESPONSIVE_S + STALL_ROUNDS * self.round_time.usual_s
        is_silent = self._pending_count > 0 and time.monotonic() - self._served_s >= silence_s_max
        return is_silent or self.outage.is_down

    def build_timeout_fault(self) -> Fault:
        """Return the fault of a request that has run out of time and has logged no transfer.

        A short deadline also passes in a healthy cluster, so the fault blames the group only if it is suspected.
        """
        if self.outage.is_suspected or self.is_unresponsive or self.responsiveness.silence_s >= REPLICA_UNRESPONSIVE_S:
            message = f"group {self.group} did not answer within the deadline; retry when it is back"
            return faults.unreachable_fault(self.group, message)
        message = f"the deadline passed, but group {self.group} is not known to be down; retry with a longer deadline"
        return faults.unavailable(Reason.DEADLINE_PASSED, message)

    @contextmanager
    def expect_prompt_response(self) -> Iterator[None]:
        """Wrap requests that a healthy group answers quickly, so that `is_unresponsive` can detect a delay.

        A healthy group answers such requests quickly even if it is waiting for other groups.
        """
        if not self._pending_count:
            self._served_s = time.monotonic()
        self._pending_count += 1
        try:
            yield
            self._served_s = time.monotonic()
        finally:
            self._pending_count -= 1

    async def call(self, method: str, request: MessageParts, deadline_s: float, metadata: Metadata = ()) -> bytes:
        """Send a request to the group's leader, retrying until the deadline, and return only the response bytes.

        A router's stale read may go to a nearer follower instead.
        """
        if isinstance(request, bytes) and self.is_leader_far and (follower := self.choose_follower(method, request)):
            return await self.read_from_follower(follower, method, request, deadline_s, metadata)
        if (
            method in read_frames.METHOD_NUMBERS
            and count_bytes(request) <= read_frames.REQUEST_BYTES_MAX
            and self.can_send_frames(metadata)
        ):
            # The reads of all callers share frames, because a group does not record who reads.
            metadata = tuple(entry for entry in metadata if entry[0] != CALLER_KEY)
            return await self.reads.get_queue(method).call(join_parts(request), deadline_s, metadata)
        return (await self.request(method, request, deadline_s, metadata)).data

    @property
    def is_leader_far(self) -> bool:
        """Whether `choose_follower` is worth calling."""
        return (
            self._near_replicas is not None and len(self.addresses) > 1 and self._near_replicas.seems_far(self._leader)
        )

    def choose_follower(self, method: str, request: bytes) -> str:
        """Return the address of a near follower that should serve this request, or an empty string."""
        if self._near_replicas is None or not accepts_follower(method, request):
            return ""
        address = self._near_replicas.choose(self.addresses, self._leader)
        return "" if address == self._leader else address

    async def read_from_follower(
        self, address: str, method: str, request: bytes, deadline_s: float, metadata: Metadata
    ) -> bytes:
        """Send a stale read to a follower, and to the leader after any failure. Raises `CallFailed`."""
        timeout_s = max(min(FOLLOWER_READ_S_MAX, (deadline_s - time.monotonic()) / 2), ATTEMPT_S_MIN)
        try:
            return await self._send(address, method, request, timeout_s, metadata)
        except grpc.aio.AioRpcError as error:
            fault = faults.fault_from_rpc_error(error)
        except TransportCallFailed as transport_error:
            fault = transport_error.fault
        is_unavailable = fault is None or fault.code in (faults.UNAVAILABLE, faults.DEADLINE_EXCEEDED)
        if is_unavailable and self._near_replicas is not None:
            self._near_replicas.record_failure(address)
        return (await self.request(method, request, deadline_s, metadata)).data

    @cached_property
    def reads(self) -> ReadSender:
        """The sender that combines concurrent reads into frames."""
        return ReadSender(self)

    def can_send_frames(self, metadata: Metadata) -> bool:
        """Return whether the presumed leader is connected and accepts frames of reads."""
        if self._links is None or self.outage.is_down:
            return False
        return self._links.get_ready_connection(self._leader, READ_FRAME) is not None

    async def send_frame(
        self, frame: bytes, timeout_s: float, metadata: Metadata, on_part: Callable[[bytes], None]
    ) -> bytes:
        """Send a frame of reads to the leader once, and return its last results. Raises `TransportCallFailed`."""
        connection = None if self._links is None else self._links.get_ready_connection(self._leader, READ_FRAME)
        if connection is None or timeout_s <= 0 or self._cut_off.address:
            return _NO_RESULTS
        timeout_s = min(timeout_s, read_frames.TIMEOUT_MS_MAX / 1000)
        call = connection.call_in_parts(READ_FRAME, frame, timeout_s, metadata, on_part)
        try:
            results = await self._watch.wait_for_response(self._leader, call)
        except TimeoutError:  # The replica is unresponsive, and another replica has become leader.
            return _NO_RESULTS
        if self.responsiveness.is_suspected and any(
            number < read_frames.FAILED for number, _ in read_frames.decode_results(results)
        ):
            self.responsiveness.record_response()
        return results

    async def repeat_read(self, method: str, read: Read, attempt: FailedCall | None) -> bytes:
        """Send a read as a separate call, after its `attempt` in a frame if it had one. Raises `CallFailed`."""
        return (await self.request(method, read.request, read.deadline_s, read.metadata, attempt)).data

    def start_request(
        self, method: str, request: MessageParts, deadline_s: float, metadata: Metadata
    ) -> StartedCall | None:
        """Send the first attempt of a write without waiting, or return None unless a healthy leader is connected.

        Unless the call gets a response promptly, its sender must pass it to `request`, which waits and retries.
        """
        if self._links is None or self.responsiveness.is_suspected or self.outage.is_suspected or self._cut_off.address:
            return None
        connection = self._links.get_ready_connection(self._leader, method)
        if connection is None or count_bytes(request) > LINK_REQUEST_BYTES_MAX:
            return None
        timeout_s = min(deadline_s - time.monotonic(), self._call_timeout.timeout_s(ATTEMPT_S_MAX, math.inf))
        return connection.start_call(method, request, timeout_s, metadata)

    async def request(
        self,
        method: str,
        request: MessageParts,
        deadline_s: float,
        metadata: Metadata = (),
        started: StartedCall | FailedCall | None = None,
    ) -> LeaderResponse:
        """Send a request to the leader, retrying until `deadline_s` on the monotonic clock, and return the response.

        Raises `CallFailed` with the group's fault if that fault is final. Otherwise it raises shortly before the
        deadline, with a fault that says whether anything may have been logged. `started` is the first attempt, if
        `start_request` has already sent it.
        """
        if started is not None or not self.is_down_for(method, request):
            return await self._send_with_retries(method, request, deadline_s, metadata, started)
        with self.outage.admit(deadline_s, self.outage.build_fault(is_write=not is_read_only(method))):
            return await self._send_with_retries(method, request, deadline_s, metadata, None)

    async def _send_with_retries(
        self,
        method: str,
        request: MessageParts,
        deadline_s: float,
        metadata: Metadata,
        started: StartedCall | FailedCall | None,
    ) -> LeaderResponse:
        may_be_logged, time_needed_s, started_s = False, 0.0, time.monotonic()
        is_read, backoff = is_read_only(method), Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        started_s = started.sent_s if is_read and started is not None else started_s
        attempt_s = math.inf if is_read else self._call_timeout.timeout_s(ATTEMPT_S_MAX, math.inf)
        deadline_fault: Fault | None = None
        while True:
            is_sent, sent_s = True, time.monotonic()
            left_s = deadline_s - sent_s
            if left_s <= time_needed_s and deadline_fault is not None:
                raise CallFailed(
                    self._group_deadline_fault(
                        faults.after_unknown(deadline_fault) if may_be_logged else deadline_fault, started_s
                    )
                )
            if left_s <= time_needed_s:
                raise CallFailed(self._record_no_response(started_s, deadline_s, may_be_logged or started is not None))
            self._require_not_cut_off(started, may_be_logged=may_be_logged)
            timeout_s = min(left_s, attempt_s)
            address, sent_s = (self._leader, sent_s) if started is None else (started.address, started.sent_s)
            pending_response, started = (
                (
                    self._send(address, method, request, timeout_s, metadata)
                    if started is None
                    else started.wait(timeout_s)
                ),
                None,
            )
            try:
                response = await self._watch.wait_for_response(address, pending_response)
                self._record_response(method, sent_s)
                return LeaderResponse(response, may_be_logged)
            except grpc.aio.AioRpcError as error:
                fault = faults.fault_from_rpc_error(error)
                is_sent = _NOT_SENT.match(error.details() or "") is None
            except TransportCallFailed as transport_error:
                fault = transport_error.fault
            except TimeoutError:  # The replica is unresponsive, and another replica has become leader.
                may_be_logged = True
                continue
            # This also lengthens the timeout if the caller retries.
            self._call_timeout.record_timeout(time.monotonic() - sent_s)
            attempt_s = self._call_timeout.timeout_s(attempt_s, math.inf)
            if may_be_logged and fault is not None:
                fault = _after_lost_attempt(fault, is_read=is_read)
            if fault is not None and fault.reason == Reason.DEADLINE_PASSED:
                if timeout_s == left_s or time.monotonic() - sent_s < timeout_s / 2:
                    raise CallFailed(self._group_deadline_fault(fault, started_s))
                deadline_fault = fault  # Only this attempt timed out. The caller still has time.
            elif fault is not None and not _is_retryable(fault):
                self.responsiveness.record_response()
                raise CallFailed(fault)
            may_be_logged = may_be_logged or (is_sent if fault is None else fault.logged is Logged.UNKNOWN)
            time_needed_s = 0.0 if may_be_logged else ATTEMPT_S_MIN
            if not self._choose_next_replica(address, fault):
                is_short = time.monotonic() + PAUSE_S_MAX < deadline_s <= started_s + SHORT_DEADLINE_S_MAX
                if is_short and self.is_down_for(method, request):
                    raise CallFailed(self.outage.build_fault(is_write=not is_read, may_be_logged=may_be_logged))
                await self._pause(method, request, backoff.take_s(), deadline_s)

    def _record_response(self, method: str, sent_s: float) -> None:
        self._call_timeout.record_response(time.monotonic() - sent_s)
        if self.responsiveness.is_suspected:
            self.responsiveness.record_response()
        if self.outage.is_suspected and method in _POSTING_METHODS:
            self.outage.end()

    async def _pause(self, method: str, request: MessageParts, pause_s: float, deadline_s: float) -> None:
        """Wait after a failed attempt, and suspect the group."""
        self._suspect_outage()
        if self.is_down_for(method, request):
            await self.outage.wait_for_change(min(deadline_s, time.monotonic() + DOWN_PAUSE_S))
        else:
            await asyncio.sleep(min(pause_s, max(0.0, deadline_s - time.monotonic())))

    async def call_replica(
        self, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata = ()
    ) -> bytes:
        """Send one gRPC request to one replica, without retrying. Raises `grpc.aio.AioRpcError`."""
        send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channels.choose(address).unary_unary(method)
        response: bytes = await send(request, timeout=timeout_s, metadata=tuple(metadata))
        return response

    def stream(
        self, address: str, method: str, request: bytes, metadata: Metadata = ()
    ) -> grpc.aio.UnaryStreamCall[bytes, bytes]:
        """Start a server-streaming gRPC call to one replica, without a deadline."""
        channel = self._stream_channels.choose(address)
        start_call: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(method)
        return start_call(request, metadata=tuple(metadata))

    @property
    def leader(self) -> str:
        """The address of the replica that is believed to be the leader."""
        return self._leader

    def probe_timeout_s(self, address: str, minimum_s: float) -> float:
        """Return the timeout for a request that the replica answers immediately.

        It is `minimum_s` unless the replica is known to be slow.
        """
        return self._round_trips[address].timeout_s(minimum_s)

    async def describe(self, address: str, timeout_s: float) -> DescribeClusterResponse:
        """Call DescribeCluster on one replica, and record the addresses that it reports.

        Raises `grpc.aio.AioRpcError` if the call fails or the server belongs to another cluster.
        """
        sent_s = time.monotonic()
        try:
            description = DescribeClusterResponse.FromString(await self._round_trip(address, timeout_s))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                self._probe_after_timeout(address, timeout_s)
            raise
        if self.cluster_id and description.cluster_id not in ("", self.cluster_id):
            self._foreign_addresses.add(address)
            message = f"the server at {address} belongs to another cluster and is ignored: check cluster.yml"
            REFUSED_CONNECTIONS.report(message)
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), message)
        self._foreign_addresses.discard(address)
        for section in description.groups:
            for replica in section.replicas if section.group == self.group else ():
                if replica.uptime_ms and self._near_replicas is not None:  # Only its own entry has an uptime.
                    self._near_replicas.record_report(address, replica, time.monotonic() - sent_s)
                if replica.HasField("served_at"):
                    self.set_replica_addresses(replica.replica, replica.served_at)
        return description

    async def refresh_addresses(self) -> None:
        """Refresh the addresses of all replicas from the first replica that responds."""
        for address in sorted(self.addresses, key=lambda candidate: candidate != self._leader):
            with suppress(grpc.aio.AioRpcError):
                await self.describe(address, self.probe_timeout_s(address, LEADER_QUERY_TIMEOUT_S))
                return

    async def _round_trip(self, address: str, timeout_s: float) -> bytes:
        sent_s = time.monotonic()
        request = DescribeClusterRequest(
            known_placement_epoch=self.known_placement_epoch,
            known_roles_version=self.known_roles_version,
            knows_approvals=True,
        ).SerializeToString()
        response = await self.call_replica(address, DESCRIBE_CLUSTER, request, timeout_s)
        self._round_trips[address].record_response(time.monotonic() - sent_s)
        return response

    def _probe_after_timeout(self, address: str, waited_s: float) -> None:
        """After a timeout, start a probe with a long timeout to learn whether the replica is slow or down.

        Until the probe returns, the replica is treated as down and gets the minimum timeout, so that it delays no
        caller.
        """
        if waited_s >= self.probe_timeout_s(address, 0.0):
            self._round_trips.pop(address)
        if address not in self._probe_tasks or self._probe_tasks[address].done():
            self._probe_tasks[address] = asyncio.get_running_loop().create_task(self._measure_round_trip(address))

    async def _measure_round_trip(self, address: str) -> None:
        with suppress(grpc.aio.AioRpcError):
            # Measure twice, because the first round trip may include connecting or the end of a stall.
            for _ in range(2):
                await self._round_trip(address, ADAPTIVE_TIMEOUT_S_MAX)

    def _send(
        self, address: str, method: str, request: MessageParts, timeout_s: float, metadata: Metadata
    ) -> Coroutine[None, None, bytes]:
        connection = None if self._links is None else self._links.get_ready_connection(address, method)
        if connection is None or count_bytes(request) > LINK_REQUEST_BYTES_MAX:
            return self._send_by_grpc(address, method, join_parts(request), timeout_s, metadata)
        call = connection.call(method, request, timeout_s, metadata)
        return self._finish_read(call, address, method, request, timeout_s, metadata) if method in _READS else call

    async def _finish_read(
        self,
        call: Awaitable[bytes],
        address: str,
        method: str,
        request: MessageParts,
        timeout_s: float,
        metadata: Metadata,
    ) -> bytes:
        """Await a read on the binary transport, and repeat it by gRPC if its response does not fit into a frame."""
        deadline_s = time.monotonic() + timeout_s
        try:
            return await call
        except TransportCallFailed as error:
            if error.fault is None or (error.fault.reason, error.fault.field) != _RESPONSE_TOO_LARGE:
                raise
        return await self._send_by_grpc(address, method, join_parts(request), deadline_s - time.monotonic(), metadata)

    async def _send_by_grpc(
        self, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
    ) -> bytes:
        if address in self._foreign_addresses:
            await self._verify_cluster(address, timeout_s)
        if method in read_frames.METHOD_NUMBERS:
            metadata = (*metadata, FROM_SERVER)
        try:
            return await self.call_replica(address, method, request, timeout_s, metadata)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # gRPC raises CancelledError if this process closed the channel to renew its certificate.
            raise TransportCallFailed(None) from None

    async def _verify_cluster(self, address: str, timeout_s: float) -> None:
        """Check that the server at `address` belongs to this cluster, after it earlier reported another cluster's id.

        A server of another cluster would book this cluster's transfers. Raises `TransportCallFailed` if the check
        fails. The request has not been sent in that case.
        """
        try:
            await self.describe(address, min(timeout_s, self.probe_timeout_s(address, LEADER_QUERY_TIMEOUT_S)))
        except grpc.aio.AioRpcError as error:
            message = (
                f"the server at {address} belongs to another cluster: correct that replica's address in cluster.yml"
            )
            raise TransportCallFailed(faults.unavailable(Reason.NOT_READY, message)) from error

    async def _query_leader(self, address: str) -> LeaderClaim | None:
        try:
            return extract_leader_claim(
                await self.describe(address, self.probe_timeout_s(address, LEADER_QUERY_TIMEOUT_S)), self.group, address
            )
        except grpc.aio.AioRpcError:
            return None

    def _adapt_timeout_s(self, minimum_s: float) -> float:
        return self.probe_timeout_s(self._leader, minimum_s)

    def _suspect_outage(self) -> None:
        if self._cut_off.address != self._leader:
            self.outage.suspect()

    def _on_cut_off(self, leader: str) -> None:
        self.outage.end()  # The group works, so its callers must try another router instead of waiting.
        self._watch.interrupt({leader})

    async def _probe(self, address: str, timeout_s: float) -> ProbeResult:
        """Send a linearizable read to one replica. A long probe uses gRPC, where no other timeout can abort it."""
        send = self._send if timeout_s <= SHORT_PROBE_S else self._send_by_grpc
        if self.outage.is_down:  # Rejected requests never time out, so they would not get the outage logged.
            self.responsiveness.record_timeout(time.monotonic() - UNRESPONSIVE_WARNING_S_MIN)
            self._watch.on_unresponsive_leader(self._leader)
        try:
            await send(address, GET_TRANSFERS, _PROBE, timeout_s, ())
            self._leader = address
        except (grpc.aio.AioRpcError, TransportCallFailed) as error:
            if isinstance(error, grpc.aio.AioRpcError) and _NOT_SENT.match(error.details() or ""):
                return ProbeResult.REFUSED
            fault = error.fault if isinstance(error, TransportCallFailed) else faults.fault_from_rpc_error(error)
            if fault is None:
                return ProbeResult.LOST
            if _is_retryable(fault) or fault.reason == Reason.DEADLINE_PASSED:
                self._refresh_if_unknown(fault.leader)
                return ProbeResult.FOLLOWS
        self._watch.record_response(address)
        if self.outage.is_down:
            self.responsiveness.record_response()
        return ProbeResult.LEADS

    async def _is_reachable(self, address: str) -> bool:
        """Probe a replica, and return whether it responded to the probe or to any call meanwhile."""
        sent_s = asyncio.get_running_loop().time()
        try:
            await self.describe(address, self.probe_timeout_s(address, LEADER_QUERY_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            is_lost = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            return not is_lost or self._watch.has_responded(address, sent_s)
        return True

    async def _is_followed(self, address: str) -> bool:
        return await self._watch.find_leader({address}) == address

    def _require_not_cut_off(self, started: StartedCall | FailedCall | None, *, may_be_logged: bool) -> None:
        """Raise the `CallFailed` that sends a caller to another router, if this router is cut off from the leader.

        The fault has no retry delay, so that this router does not retry the request itself.
        """
        if self._cut_off.address != self._leader:
            return
        if isinstance(started, StartedCall):
            started.abandon()
        message = (
            f"this router cannot reach the leader of group {self.group}; retry at another router with the same ids"
        )
        logged = Logged.UNKNOWN if may_be_logged or started is not None else Logged.NO
        raise CallFailed(Fault(faults.UNAVAILABLE, Reason.ROUTER_CUT_OFF, message, logged, group=self.group))

    def _set_leader(self, leader: str) -> None:
        self._leader = leader

    def update_leader_from_fault(self, fault: Fault) -> None:
        """Update which replica is believed to be the leader, using the fault returned for one item of a batch."""
        if fault.leader in self.addresses:
            self._leader = fault.leader
        elif fault.reason in RETRY_ELSEWHERE_REASONS:
            self._refresh_if_unknown(fault.leader)
            self._leader = self.next_address(self._leader)

    def next_address(self, address: str) -> str:
        """Return the address to try after `address`, in round-robin order."""
        index = self.addresses.index(address) if address in self.addresses else -1
        return self.addresses[(index + 1) % len(self.addresses)]

    def _choose_next_replica(self, tried_address: str, fault: Fault | None) -> bool:
        """Choose the replica for the next attempt.

        Return True if the fault named another replica as leader, so that the retry needs no pause.
        """
        if fault is not None and fault.leader in self.addresses and fault.leader != tried_address:
            self._leader = fault.leader
            return True
        if fault is None:  # A firewall may reject connections, so that no call waits for long.
            self._watch.on_unresponsive_leader(tried_address)
        self._refresh_if_unknown("" if fault is None else fault.leader)
        if self._leader == tried_address and (fault is None or fault.reason in RETRY_ELSEWHERE_REASONS):
            self._leader = self.next_address(tried_address)
        return False

    def _refresh_if_unknown(self, leader: str) -> None:
        """Refresh the replica addresses in the background if a replica named a leader whose address is unknown here."""
        if leader and leader not in self.addresses and (self._refresh_task is None or self._refresh_task.done()):
            self._refresh_task = asyncio.get_running_loop().create_task(self.refresh_addresses())

    def _group_deadline_fault(self, fault: Fault, started_s: float) -> Fault:
        """Return the fault to report after the group responded that the deadline passed."""
        message = f"group {self.group}: {fault.message}"
        if fault.group is not None:  # The group itself is responsive, and is waiting for another group.
            self.responsiveness.record_response()
            return fault._replace(message=message)
        self.responsiveness.record_timeout(started_s)
        return fault._replace(message=message, group=self.group)

    def _record_no_response(self, started_s: float, deadline_s: float, may_be_logged: bool) -> Fault:
        """Return the fault for a request that ran out of time, and suspect the group unless it was never called."""
        if started_s >= deadline_s and not may_be_logged:
            return self.build_timeout_fault()
        self.responsiveness.record_timeout(started_s)
        if may_be_logged:
            message = (
                f"group {self.group} did not answer within the deadline; a write may have taken effect, so retry with "
                "the same ids"
            )
            return faults.outcome_unknown(message)._replace(group=self.group)
        message = f"group {self.group} has no leader that can be reached; try again shortly"
        return faults.unreachable_fault(self.group, message)


def create_group_client(
    config: ClusterConfig,
    section: GroupConfig,
    security: Security | None = None,
    factory: Callable[..., GroupClient] | None = None,
) -> GroupClient:
    """Create a client for a group from the addresses in cluster.yml.

    `security` holds the credentials of the node or router that will use the client. `factory` replaces the
    `GroupClient` constructor.
    """
    factory = factory or GroupClient
    addresses = [replica.grpc for replica in section.replicas]
    handshake = encode_greeting(config.cluster_id, section.group)
    if security is None:
        client = factory(section.group, addresses, ReplicaConnectionPool(handshake, {}))
    else:
        connection_pool = ReplicaConnectionPool(handshake, {}, security.client_context)
        client = factory(section.group, addresses, connection_pool, security.channel_credentials)
        security.on_renewal.append(client.reconnect)
        security.on_renewal.append(lambda _: connection_pool.drop_revoked(security.is_revoked))
    client.cluster_id = config.cluster_id
    for replica in section.replicas:
        client.set_replica_addresses(
            replica.id,
            ServedAt(
                api=replica.grpc,
                link=resolve_wildcard(replica.link, replica),
                callers=resolve_wildcard(replica.callers, replica),
            ),
        )
    return client


def _after_lost_attempt(fault: Fault, *, is_read: bool) -> Fault:
    """Mark a retried request's fault as "outcome unknown", because an earlier attempt may have been logged.

    Raises `CallFailed` if a write was routed with outdated information or needs claims, because the same request would
    be rejected until its deadline. The caller must route its own retry again.
    """
    if fault.reason != Reason.PLACEMENT_STALE:
        return faults.after_unknown(fault)
    if not is_read:
        raise CallFailed(faults.after_unknown(fault)._replace(retry_after_ms=None))
    return fault


def _is_retryable(fault: Fault) -> bool:
    if faults.needs_explicit_claims(fault):  # A group adds "outcome unknown" to this fault if it began a recall.
        return False
    return fault.reason in RETRY_ELSEWHERE_REASONS or fault.reason == Reason.FATE_UNKNOWN


# Request metadata that tells a group how a request was routed, and the test for read-only methods.

CALLER_KEY: Final = "postingengine-caller"
"""The metadata key with which a router identifies its caller to a node. Nodes trust it only from peers."""
ROUTER_CALLER: Final = (CALLER_KEY, "router/buckets")
"""The metadata of the requests that a router of any release makes for its own planning."""
FROM_SERVER: Final = ("postingengine-from-server", "yes")
"""The metadata entry that marks a gRPC read as a server's, whose sender expects only one group's response."""
EPOCH_KEY: Final = "postingengine-placement-epoch"
"""gRPC metadata key for the version (epoch) of the account placement with which a router routed a request.

The value is in decimal digits, and is sent with posts and with reads across groups. A group with a newer epoch responds
with ABORTED and PLACEMENT_STALE.
"""
IDS_CLAIMED: Final = ("ids-claimed", "yes")
"""The metadata entry by which a router states that it has claimed a request's ids
(`engine.core.cross_group.id_claims`).
"""
PLAN_FLAGS_KEY: Final = "plan-flags"
"""The metadata key for the `engine.core.replanning.PlanFlag` bits of a request's transfers, in decimal digits."""
LIMITED_CALLER: Final = ("limited-caller", "yes")
"""Marks an event stream that a router opens for a caller who may not read all accounts."""
SEARCHES_ORIGINALS: Final = ("searches-originals", "yes")
"""The metadata entry by which a router states that it has learned that chain routing is on.

Leaders of every release reject a router without it, which would refuse a refund without searching for its original
(`router.cross_group.original_search`).
"""
ROW_CALLERS_KEY: Final = "postingengine-row-callers"
"""The metadata key with which a router names the caller of each transfer of a shared batch, separated by spaces."""
ROW_CALLERS_MAX: Final = 128
MERGED_CALLS: Final = ("merged-calls", "yes")
"""The gRPC metadata entry that marks a post in which a router has merged the transfers of several small calls.

The group treats the post as live traffic, and does not wait for undecided cross-group transactions. A transfer that
would have to wait is returned with the flag IN_DOUBT and no outcome.
"""
BULK_CALLS: Final = ("bulk-calls", "yes")
"""The gRPC metadata entry that accompanies `MERGED_CALLS` if the merged calls are bulk traffic, not live traffic."""
FINAL_TEXT_KEYS: Final = ("text-keys", "final")
"""The gRPC metadata entry by which a router says that it has chosen the keys of a batch's texts."""
RESENDS_WAITING: Final = ("resends-waiting", "yes")
"""The gRPC metadata entry by which a router asks a group to keep a batch in order behind an underfunded bucket.

The group then returns the later transfers that depend on the underfunded one with the flag IN_DOUBT and no outcome, and
the router sends them again.
"""
TENTATIVE_POST: Final = ("tentative", "yes")
"""The gRPC metadata entry by which a router asks a group to refuse none of a post's transfers.

The group responds at once. A transfer that it would refuse, and any later one that depends on it, has the flag IN_DOUBT
and no outcome.
"""
SNAPSHOT_TIME_KEY: Final = "postingengine-moment"
"""Metadata key for the point in time at which a router reads balances from several groups, in nanoseconds UTC as
decimal digits.
"""
_READ_METHOD_PREFIXES: Final = ("Audit", "Get", "List", "Read", "Report", "Sum")


def is_read_only(method: str) -> bool:
    """Return whether an RPC is read-only, judging by the prefix of its name."""
    return method.rpartition("/")[2].startswith(_READ_METHOD_PREFIXES)


def plan_metadata(plan_flags: int) -> Metadata:
    """Return the metadata that carries some bits of `engine.core.replanning.PlanFlag`."""
    return ((PLAN_FLAGS_KEY, str(plan_flags)),) if plan_flags else ()


def epoch_metadata(epoch: int) -> Metadata:
    """Return the request metadata that tells a group which version (epoch) of the account placement the router used."""
    return ((EPOCH_KEY, str(epoch)),)
