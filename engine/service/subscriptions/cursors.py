"""KeepPlace, as a node serves it: how far named subscriptions are in the events of its group, kept in its log.

One instance at a time has a subscription. The leader of the first group remembers which, in memory: another one may
take it once that was silent for `HELD_S`. A new leader remembers nobody, and lets whoever has it come back first. Where
two have it for a moment nonetheless, events are told twice, and none is missed."""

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
"""Between two records of one subscription."""
TAKE, KEEP = SubscriptionAction.SUBSCRIPTION_ACTION_TAKE, SubscriptionAction.SUBSCRIPTION_ACTION_KEEP
LEAVE, FORGET = SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE, SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
_ACTIONS: Final = (TAKE, KEEP, LEAVE, FORGET)


class _Holder(NamedTuple):
    instance: bytes
    until_s: float


class _Move:
    """How one subscription moves on."""

    def __init__(self) -> None:
        self.logging = asyncio.Lock()
        self.logged_s = -math.inf
        self.wanted: KeptPlace | None = None


class Places:
    """The places of subscriptions in one group. On the event loop's thread."""

    def __init__(self, replica: Replica) -> None:
        """Nothing is remembered of earlier leaders but what they logged."""
        self._replica = replica
        self._holders: dict[str, _Holder] = {}
        self._moves: dict[str, _Move] = {}
        self._leads_since_s = 0.0

    async def keep(self, request: KeepPlaceRequest, identity: str, deadline_s: float) -> KeepPlaceResponse:
        """Do what is asked for; `identity` asks. Raises `CallFailed`."""
        replica, name = self._replica, request.subscription
        fault = _fault_in(request, replica.place.group)
        if fault is not None:
            raise CallFailed(fault)
        if not replica.is_leader:
            raise CallFailed(replica.not_leading())
        if request.action != FORGET and replica.place.group == min(one.group for one in replica.settings().slots):
            self._hold(request)
        try:
            async with asyncio.timeout_at(deadline_s):
                if request.action == FORGET:
                    await replica.read(Consistency(), deadline_s, lambda: None)  # an earlier leader may have logged it
                    if self._kept(name) is not None:
                        await self._log(ForgetPlace(name), identity)
                elif request.places:
                    await self._require_reached(request.places[0], deadline_s)
                    await self._move(name, request.places[0], identity, at_once=request.action == LEAVE)
                elif request.action == TAKE:
                    await replica.read(Consistency(), deadline_s, lambda: None)
        except TimeoutError:
            raise CallFailed(deadline_passed("the place was not logged before the deadline; keep it again")) from None
        kept = self._kept(name)
        if kept is None:
            return KeepPlaceResponse()
        place = GroupPosition(group=replica.place.group, position=kept.position, time=kept.before_ns)
        return KeepPlaceResponse(places=[place])

    # -- within

    def _hold(self, request: KeepPlaceRequest) -> None:
        """Let an instance have the subscription; raises `CallFailed` while another one has it."""
        now_s = asyncio.get_running_loop().time()
        if self._leads_since_s != self._replica.role_since_s:
            self._leads_since_s = self._replica.role_since_s
            self._holders.clear()
        name, holder = request.subscription, self._holders.get(request.subscription)
        if holder is not None and holder.until_s > now_s and holder.instance != request.instance:
            raise CallFailed(_taken(name, holder.until_s - now_s))
        back_s = self._leads_since_s + HELD_S
        if holder is None and request.action == TAKE and back_s > now_s and self._kept(name) is not None:
            raise CallFailed(_taken(name, back_s - now_s))
        if holder is None and self._kept(name) is None:
            if request.action == LEAVE:
                return
            if back_s <= now_s:
                self._holders = {one: held for one, held in self._holders.items() if held.until_s > now_s}
            if len(self._holders.keys() | self._names()) >= SUBSCRIPTIONS_MAX:
                raise CallFailed(_full())
        left_s = 0.0 if request.action == LEAVE else HELD_S
        self._holders[name] = _Holder(request.instance, now_s + left_s)

    async def _require_reached(self, to: GroupPosition, deadline_s: float) -> None:
        """Return once this leader has applied all before a place; raises `CallFailed` where that is nothing it has.

        Followers tell events too, and may be a little ahead: they apply what is committed when they hear of it."""
        machine = self._replica.machine
        if to.position <= machine.head.next_position:
            return
        end = await self._replica.read(Consistency(), deadline_s, lambda: machine.head.next_position)
        if to.position > end:
            message = f"position {to.position} is past the end of group {to.group}, which is at {end}"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="places"))

    async def _move(self, name: str, to: GroupPosition, identity: str, *, at_once: bool) -> None:
        """Log a place, with whatever newer one comes until that is due."""
        move = self._move_of(name)
        move.wanted = KeptPlace(name, to.position, to.time)
        loop = asyncio.get_running_loop()
        async with move.logging:
            wait_s = move.logged_s + LOGGED_S_MIN - loop.time()
            if wait_s > 0 and not at_once and self._kept(name) != move.wanted:
                await asyncio.sleep(wait_s)
            wanted = move.wanted
            if self._kept(name) == wanted:
                return
            await self._log(KeepPlace(wanted), identity)
            move.logged_s = loop.time()
        if self._kept(name) is None:
            raise CallFailed(_full())

    def _move_of(self, name: str) -> _Move:
        """Return how a subscription moves; raises `CallFailed` if there is no room for a new one."""
        kept = self._names()
        if name not in kept and len(kept) >= SUBSCRIPTIONS_MAX:
            raise CallFailed(_full())
        if name not in self._moves:
            self._moves = {one: move for one, move in self._moves.items() if one in kept or move.logging.locked()}
            self._moves[name] = _Move()
        return self._moves[name]

    async def _log(self, change: Change, identity: str) -> None:
        await self._replica.batcher.change(encode_change(change), identity)

    def _names(self) -> set[str]:
        return {one.subscription for one in self._replica.machine.book.places}

    def _kept(self, name: str) -> KeptPlace | None:
        places = self._replica.machine.book.places
        return next((one for one in places if one.subscription == name), None)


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
    if len(request.places) > 1 or any(one.group != group for one in request.places):
        return invalid(Reason.GROUP_UNKNOWN, f"this node keeps places of group {group}; ask a router", field="places")
    return None
