"""Exchanges clock readings between the leaders of all groups (`engine.service.clocks.shared_time`).

One call carries a reading in each direction. The calls need no task or timer of their own, because the replica's
maintenance starts them. They bypass the group clients' retries, so that a failed call marks no group as down.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import grpc

from engine.peer.v1 import peer_service_pb2 as peer
from engine.rpc.faults import CallFailed, Reason, fault_from_rpc_error, invalid, refused
from engine.rpc.groups.group_client import GroupClient
from engine.service.activity import Activity
from engine.service.background_tasks import start_background_task
from engine.service.clocks.shared_time import Course, LeaderReading, Plan, SharedTime
from engine.service.replica_core import ReplicaCore

EXCHANGE_CLOCKS: Final = "/engine.peer.v1.PeerService/ExchangeClocks"
CHANGING_INTERVAL_S: Final = 0.25
BUSY_INTERVAL_S: Final = 1.0
IDLE_INTERVAL_S: Final = 10.0
"""The intervals between exchanges while a plan changes, while the group logs records, and otherwise.

The last one also applies to a group that keeps failing.
"""
CALLS_PER_S_MAX: Final = 20
"""Lengthens the intervals of a leader in a cluster with very many groups."""
BUSY_CALLS_PER_S_MAX: Final = 4
"""Lengthens the interval of a busy leader with more than four other groups, because each call costs a millisecond."""
CALL_TIMEOUT_S: Final = 2.0
JOINING_S_MAX: Final = 1.0
"""How long a restarted group's writes wait for a running group's time, if the group can also start without it."""
_HAS_NO_CLOCK: Final = refused(Reason.CALL_UNKNOWN, "this node has a test clock, and does not share its time")


@dataclass(slots=True)
class _Contact:
    """The last exchange that this leader started with one group."""

    started_s: float = 0.0
    revision: int = -1
    activity_count: int = 0
    pause_s: float = 0.0
    """The shortest interval, which grows with each failure."""
    address: str = ""
    task: asyncio.Task[None] | None = None


class ClockExchange:
    """Keeps the readings of the other groups fresh while this replica leads. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, activity: Activity) -> None:
        """Do nothing until `connect` is called."""
        self._replica, self._activity, self._loop = replica, activity, asyncio.get_running_loop()
        self._get_client: Callable[[int], GroupClient] | None = None
        self._contacts = dict[int, _Contact]()
        self._joining_timer: asyncio.TimerHandle | None = None

    def connect(self, get_client: Callable[[int], GroupClient]) -> None:
        """Share the time from the next election on, unless the replica has a test clock."""
        if self._replica.clock.can_share:
            self._get_client = get_client
            self._replica.clock.list_other_groups = lambda: self._replica.identity.other_groups
            self._replica.clock.list_witness_groups = lambda: self._replica.identity.witness_groups

    def stop(self) -> None:
        """Cancel all calls, because a term has ended."""
        if self._joining_timer is not None:
            self._joining_timer.cancel()
        for contact in self._contacts.values():
            if contact.task is not None:
                contact.task.cancel()
        self._contacts, self._joining_timer = {}, None

    def check(self) -> None:
        """Start the exchanges that are due."""
        replica, now_s = self._replica, self._loop.time()
        if not replica.leads_log or replica.is_stopping or not (groups := replica.clock.list_other_groups()):
            return
        shared = replica.clock.start_sharing()
        if replica.clock.is_joining and self._joining_timer is None:
            self._joining_timer = self._loop.call_later(JOINING_S_MAX, self._stop_awaiting_groups)
        for group in groups:
            contact = self._contacts.setdefault(group, _Contact(started_s=now_s))
            interval_s = max(contact.pause_s, self._choose_interval(shared, contact, len(groups)))
            if contact.task is None and now_s >= contact.started_s + interval_s:
                contact.started_s, contact.activity_count = now_s, self._activity.count
                contact.task = start_background_task(self._exchange(shared, group, contact), "exchanging clocks")

    def respond(self, request: peer.ExchangeClocksRequest) -> peer.ExchangeClocksResponse:
        """Record another leader's reading, and return this leader's. Raises `CallFailed`."""
        replica = self._replica
        if self._get_client is None:
            raise CallFailed(_HAS_NO_CLOCK)
        if not replica.leads_log:
            raise CallFailed(replica.not_leader_fault())
        if request.sender_group == replica.identity.group or not request.reading.time:
            message = "a clock reading must have a time, and come from another group: compare the cluster.yml of both"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="reading"))
        replica.clock.record_group_reading(request.sender_group, _decode_reading(request.reading))
        if (contact := self._contacts.get(request.sender_group)) is not None:
            contact.pause_s = min(contact.pause_s, BUSY_INTERVAL_S)
        self.check()
        return peer.ExchangeClocksResponse(reading=self._encode_own_reading())

    def _choose_interval(self, shared: SharedTime, contact: _Contact, group_count: int) -> float:
        if contact.revision != shared.revision:
            return 0.0
        is_busy = contact.activity_count != self._activity.count
        busy_s = min(max(BUSY_INTERVAL_S, group_count / BUSY_CALLS_PER_S_MAX), IDLE_INTERVAL_S)
        interval_s = CHANGING_INTERVAL_S if shared.is_changing else busy_s if is_busy else IDLE_INTERVAL_S
        return max(interval_s, group_count / CALLS_PER_S_MAX)

    def _stop_awaiting_groups(self) -> None:
        self._replica.clock.stop_awaiting_groups()
        self.check()

    async def _exchange(self, shared: SharedTime, group: int, contact: _Contact) -> None:
        revision, reading = shared.revision, await self._call_leader(group, contact)
        contact.task = None
        if reading is None:
            contact.pause_s = min(max(CHANGING_INTERVAL_S, 2 * contact.pause_s), IDLE_INTERVAL_S)
        else:
            contact.revision, contact.pause_s = revision, 0.0
            self._replica.clock.record_group_reading(group, reading)
        if all(other.pause_s or other.revision >= 0 for other in self._contacts.values()):
            self._replica.clock.stop_awaiting_groups()
        self.check()

    async def _call_leader(self, group: int, contact: _Contact) -> LeaderReading | None:
        """Try each replica of a group once, the probable leader first. Return None if none responds as the leader."""
        if self._get_client is None:
            return None
        client, identity = self._get_client(group), self._replica.identity
        untried, address = dict.fromkeys(client.addresses), contact.address or client.leader
        while untried:
            address = address if address in untried else next(iter(untried))
            del untried[address]
            request = peer.ExchangeClocksRequest(
                cluster_id=identity.config.cluster_id,
                group=group,
                sender_group=identity.group,
                reading=self._encode_own_reading(),
            )
            try:
                data = await client.call_replica(address, EXCHANGE_CLOCKS, request.SerializeToString(), CALL_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                address = fault.leader if (fault := fault_from_rpc_error(error)) else ""
            except asyncio.CancelledError:  # gRPC raises this too, if the channel was closed to renew a certificate.
                if contact.task is None or contact.task.cancelling():
                    raise
            else:
                contact.address = address
                return _decode_reading(peer.ExchangeClocksResponse.FromString(data).reading)
        contact.address = ""
        return None

    def _encode_own_reading(self) -> peer.ClockReading:
        reading = self._replica.clock.build_group_reading(self._replica.log.status().term)
        current, announced = (
            peer.ClockCourse(start=course.start_ns, offset=course.offset_ns, target_offset=course.target_offset_ns)
            for course in reading.plan
        )
        return peer.ClockReading(
            term=reading.term,
            monotonic=reading.steady_ns,
            wall=reading.wall_ns,
            time=reading.time_ns,
            current=current,
            announced=announced,
            is_joining=reading.is_joining,
            is_confirmed=reading.is_confirmed,
        )


def _decode_reading(message: peer.ClockReading) -> LeaderReading:
    plan = Plan(*(Course(part.start, part.offset, part.target_offset) for part in (message.current, message.announced)))
    times_ns = message.monotonic, message.wall, message.time
    return LeaderReading(message.term, *times_ns, plan, message.is_joining, message.is_confirmed)
