"""Serves the KeepPlace RPC on a node: stores the cursors of named subscriptions in the group's log.

One subscriber instance at a time holds a subscription's lease. The leader of the lowest-numbered group tracks the
leases in memory, and a lease expires after `LEASE_S` without renewal. A new leader knows no leases, so it gives the
previous holder time to return first. If two instances briefly overlap, events are delivered twice but none is missed.
"""

import asyncio
import math
from typing import Final, NamedTuple

from engine.core.settings_change import (
    NAME_CHARACTERS_MAX,
    SUBSCRIPTIONS_MAX,
    Change,
    ForgetPlace,
    KeepPlace,
    KeptPlace,
    encode_change,
)
from engine.rpc.faults import (
    FAILED_PRECONDITION,
    CallFailed,
    Fault,
    Reason,
    deadline_passed,
    invalid,
    overloaded,
)
from engine.rpc.message_codec import ID_BYTES
from engine.service.replica import Replica
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, KeepPlaceResponse, SubscriptionAction
from postingengine.v1.types_pb2 import Consistency

HELD_S: Final = 10.0
LOGGED_S_MIN: Final = 1.0
"""Minimum interval between two log records for one subscription's cursor."""
TAKE, KEEP = SubscriptionAction.SUBSCRIPTION_ACTION_TAKE, SubscriptionAction.SUBSCRIPTION_ACTION_KEEP
LEAVE, FORGET = SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE, SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
_ACTIONS: Final = (TAKE, KEEP, LEAVE, FORGET)


class _Holder(NamedTuple):
    """The subscriber instance that holds a subscription, and the event loop time at which its lease expires."""

    instance: bytes
    until_s: float


class _Move:
    """The newest cursor waiting to be logged for one subscription, and the state that rate-limits its logging."""

    def __init__(self) -> None:
        self.logging = asyncio.Lock()
        self.logged_s = -math.inf
        self.wanted: KeptPlace | None = None


class Places:
    """Manages the cursors and leases of a group's named subscriptions. Use it only on the event loop."""

    def __init__(self, replica: Replica) -> None:
        """Start with no leases. Only the logged cursors survive a leader change."""
        self._replica = replica
        self._holders: dict[str, _Holder] = {}
        self._moves: dict[str, _Move] = {}
        self._leads_since_s = 0.0

    async def keep(self, request: KeepPlaceRequest, identity: str, deadline_s: float) -> KeepPlaceResponse:
        """Take, renew, release or delete a subscription on behalf of `identity`, and return its stored cursor.

        Raises `CallFailed`.
        """
        replica, name = self._replica, request.subscription
        fault = _fault_in(request, replica.place.group)
        if fault is not None:
            raise CallFailed(fault)
        if not replica.is_leader:
            raise CallFailed(replica.not_leading())
        if request.action != FORGET and replica.place.group == min(
            slot_range.group for slot_range in replica.settings().slots
        ):
            self._hold(request)
        try:
            async with asyncio.timeout_at(deadline_s):
                if request.action == FORGET:
                    # an earlier leader may have logged a cursor
                    await replica.read(Consistency(), deadline_s, lambda: None)
                    if self._kept(name) is not None:
                        await self._log(ForgetPlace(name), identity)
                elif request.places:
                    await self._require_reached(request.places[0], deadline_s)
                    await self._move(name, request.places[0], identity, at_once=request.action == LEAVE)
                elif request.action == TAKE:
                    await replica.read(Consistency(), deadline_s, lambda: None)
        except TimeoutError:
            raise CallFailed(
                deadline_passed("the subscription's cursor was not logged before the deadline; retry")
            ) from None
        stored = self._kept(name)
        if stored is None:
            return KeepPlaceResponse()
        cursor = GroupPosition(group=replica.place.group, position=stored.position, time=stored.before_ns)
        return KeepPlaceResponse(places=[cursor])

    # Internal helpers.

    def _hold(self, request: KeepPlaceRequest) -> None:
        """Grant, renew or release an instance's lease. Raises `CallFailed` while another instance holds it."""
        now_s = asyncio.get_running_loop().time()
        if self._leads_since_s != self._replica.role_since_s:
            self._leads_since_s = self._replica.role_since_s
            self._holders.clear()
        name, holder = request.subscription, self._holders.get(request.subscription)
        if holder is not None and holder.until_s > now_s and holder.instance != request.instance:
            raise CallFailed(_taken(name, holder.until_s - now_s))
        reserved_until_s = self._leads_since_s + HELD_S
        if holder is None and request.action == TAKE and reserved_until_s > now_s and self._kept(name) is not None:
            raise CallFailed(_taken(name, reserved_until_s - now_s))
        if holder is None and self._kept(name) is None:
            if request.action == LEAVE:
                return
            if reserved_until_s <= now_s:
                self._holders = {
                    subscription: lease for subscription, lease in self._holders.items() if lease.until_s > now_s
                }
            if len(self._holders.keys() | self._names()) >= SUBSCRIPTIONS_MAX:
                raise CallFailed(_full())
        lease_s = 0.0 if request.action == LEAVE else HELD_S
        self._holders[name] = _Holder(request.instance, now_s + lease_s)

    async def _require_reached(self, to: GroupPosition, deadline_s: float) -> None:
        """Wait until this leader has applied everything before a cursor. Raises `CallFailed` if the cursor is past the
        end.

        A subscriber can be slightly ahead of the leader, because followers also publish events as soon as they apply
        them.
        """
        machine = self._replica.machine
        if to.position <= machine.head.next_position:
            return
        end = await self._replica.read(Consistency(), deadline_s, lambda: machine.head.next_position)
        if to.position > end:
            message = f"position {to.position} is past the end of group {to.group}, which is at {end}"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="places"))

    async def _move(self, name: str, to: GroupPosition, identity: str, *, at_once: bool) -> None:
        """Log a subscription's cursor after the rate limit allows it, using any newer cursor that arrives meanwhile."""
        update = self._move_of(name)
        update.wanted = KeptPlace(name, to.position, to.time)
        loop = asyncio.get_running_loop()
        async with update.logging:
            wait_s = update.logged_s + LOGGED_S_MIN - loop.time()
            if wait_s > 0 and not at_once and self._kept(name) != update.wanted:
                await asyncio.sleep(wait_s)
            wanted = update.wanted
            if self._kept(name) == wanted:
                return
            await self._log(KeepPlace(wanted), identity)
            update.logged_s = loop.time()
        if self._kept(name) is None:
            raise CallFailed(_full())

    def _move_of(self, name: str) -> _Move:
        """Return the pending-update state of a subscription.

        Raises `CallFailed` if there is no room for a new subscription.
        """
        stored_names = self._names()
        if name not in stored_names and len(stored_names) >= SUBSCRIPTIONS_MAX:
            raise CallFailed(_full())
        if name not in self._moves:
            self._moves = {
                subscription: update
                for subscription, update in self._moves.items()
                if subscription in stored_names or update.logging.locked()
            }
            self._moves[name] = _Move()
        return self._moves[name]

    async def _log(self, change: Change, identity: str) -> None:
        await self._replica.batcher.change(encode_change(change), identity)

    def _names(self) -> set[str]:
        return {cursor.subscription for cursor in self._replica.machine.book.places}

    def _kept(self, name: str) -> KeptPlace | None:
        cursors = self._replica.machine.book.places
        return next((cursor for cursor in cursors if cursor.subscription == name), None)


def _full() -> Fault:
    return overloaded(f"{SUBSCRIPTIONS_MAX} subscriptions have places, the most allowed: end one by `events --forget`")


def _taken(name: str, left_s: float) -> Fault:
    message = f"another instance has the subscription {name}; it is free {left_s:.0f} s after that was last heard of"
    return Fault(FAILED_PRECONDITION, Reason.SUBSCRIPTION_TAKEN, message, field="subscription")


def _fault_in(request: KeepPlaceRequest, group: int) -> Fault | None:
    name = request.subscription
    if not 1 <= len(name) <= NAME_CHARACTERS_MAX or not name.isprintable() or name != name.strip():
        message = f"{name[:40]!r} is no subscription's name: 1 to {NAME_CHARACTERS_MAX} printable characters"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="subscription")
    if request.action not in _ACTIONS:
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"action {request.action} is unknown", field="action")
    if len(request.instance) != ID_BYTES:
        return invalid(Reason.ID_LENGTH_INVALID, f"instance has {ID_BYTES} bytes of its own", field="instance")
    if len(request.places) > 1 or any(cursor.group != group for cursor in request.places):
        return invalid(Reason.GROUP_UNKNOWN, f"this node keeps places of group {group}; ask a router", field="places")
    return None
