"""Subscribe, as a node serves it: the events of its group, from its own journal, whether it leads or not.

Nothing is kept for a subscriber but its place. Each answer is read when the one before is on its way, so that who is
slow reads late, and costs no memory. What a replica has applied was committed by a majority, saved here or not: no
later leader tells anything else.
"""

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from engine.core.record_objects import Event
from engine.core.velocity_limits import limits_in
from engine.rpc.batch import encode_varint
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, unavailable
from engine.rpc.message_codec import ID_BYTES
from engine.rpc.server import Context
from engine.rpc.subscriptions import MARK_S
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.replica import Replica
from engine.service.subscriptions.feed import Feed
from engine.storage.events import KINDS, Events, Filter, Place, Reader
from postingengine.amounts import uint128
from postingengine.v1.account_pb2 import Limits
from postingengine.v1.event_pb2 import (
    EventLimits,
    EventTexts,
    GroupPosition,
    RequestedAmount,
    SubscribeRequest,
    SubscribeResponse,
)
from postingengine.v1.types_pb2 import Consistency, Uint128

# Whether this machine has processors to spare: telling events takes what posting leaves.
#
# A gigabyte of events costs seconds of processor time, here, in the router and where they are read. While somebody
# posts and nothing is idle, that would be missing from what is posted, so events are told more slowly then, and in full
# as soon as there is room again: they are in the journal.

LOOK_S: Final = 0.5
"""Who posts in bursts leaves room within as long."""
OLD_S: Final = 2.0
"""Who has posted nothing for so long leaves room, and what was seen before says nothing of now."""
OWN_SHARE_MIN: Final = 0.1
"""A replica that takes less of all processors does not fill them, whoever does: it tells all that it posts."""
IDLE_SHARE_MIN: Final = 0.15
"""With less, all processors are at work, but for waits between them: on average over"""
LOOKS: Final = 8
"""so many looks. What replicas do in the background now and then takes all of them for two seconds, at half the load
too, and then nobody who follows need wait."""
ROOM_SHARE_MIN: Final = 0.25
"""Once they were at work, there is room again where the last two looks found so much idle: a load that ended, or became
less, is noticed within a second."""
LOADED_SHARE: Final = 0.8
"""Of the most that was posted lately: who posts less leaves room, whatever else takes the processors."""
FADES: Final = 0.999
"""At each look, what is known of the most that was posted: by half in six minutes."""
FULL_BYTES_PER_S: Final = 6 << 20
"""What one subscriber is told meanwhile: some 50,000 events a second, for a fiftieth of two processors."""
_STAT: Final = Path("/proc/stat")
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


class Processors:
    """Looks now and then, whether anybody follows or not: who begins to under full load is told slowly at once."""

    def __init__(self, posted: Callable[[], int] = lambda: 0) -> None:
        """Nothing is known yet. posted: returns how many rows were ever."""
        self._posted, self._rows, self._most_per_s = posted, 0, 0.0
        self._looked_s = -OLD_S
        self._idle = self._all = 0
        self._own_s = 0.0
        self._idle_shares, self._are_full = deque[float](maxlen=LOOKS), False

    def posted(self) -> None:
        """Something was posted. Any thread, one at a time."""
        if time.monotonic() - self._looked_s >= LOOK_S:
            self._look()

    def pause_s(self, told_bytes: int) -> float:
        """Return how long to wait once so many bytes of events were told; 0 while there is room. Any thread."""
        is_posting = time.monotonic() - self._looked_s < OLD_S
        return told_bytes / FULL_BYTES_PER_S if self._are_full and is_posting else 0.0

    def _look(self) -> None:
        """Add up the time of all processors (proc(5)): user, nice, system, idle, waiting for disks, and others."""
        now_s = time.monotonic()
        passed_s = now_s - self._looked_s
        is_new, self._looked_s = passed_s < OLD_S, now_s
        lacks = self._lacking(passed_s)
        try:
            ticks = [int(word) for word in _STAT.read_text().split(maxsplit=9)[1:9]]
        except (OSError, ValueError):  # no such file, as in some containers
            return
        idle, whole, own_s = ticks[3] + ticks[4], sum(ticks), time.process_time()
        if whole > self._all:
            if is_new:
                passed = whole - self._all
                fills = (own_s - self._own_s) * _TICKS_PER_S >= OWN_SHARE_MIN * passed
                self._note(max(lacks, (idle - self._idle) / passed) if fills else 1.0)
            else:
                self._forget()
        self._idle, self._all, self._own_s = idle, whole, own_s

    def _lacking(self, passed_s: float) -> float:
        """Return how much less is posted than could be, as a share of the most that was."""
        rows, self._rows = self._rows, self._posted()
        per_s = (self._rows - rows) / passed_s if rows and passed_s else 0.0
        self._most_per_s = max(per_s, FADES * self._most_per_s)
        return LOADED_SHARE - per_s / self._most_per_s if per_s else 0.0

    def _note(self, idle_share: float) -> None:
        shares = self._idle_shares
        shares.append(idle_share)
        if not self._are_full:
            self._are_full = len(shares) == LOOKS and sum(shares) < IDLE_SHARE_MIN * LOOKS
        elif shares[-1] + shares[-2] >= 2 * ROOM_SHARE_MIN:
            self._forget()

    def _forget(self) -> None:
        self._idle_shares.clear()
        self._are_full = False


NAMED_MAX: Final = 1024
"""Ledgers, accounts or codes of one filter."""
BEGIN_S_MAX: Final = 5.0
"""For finding out where "now" is."""
AHEAD_NS_MAX: Final = 10_000_000_000
"""How far a caller's clock may be ahead, who asks for what happens from now on."""
BEHIND_S: Final = 0.1
BEHIND_LOOKS_MAX: Final = 10
"""A follower that is behind the place where to begin may have reached it the next time it looks."""
CATCH_UP_S_MAX: Final = 0.3
"""For hearing from a leader what was committed by now: some heartbeats."""
STALE_S_MAX: Final = 3.0
"""A follower that has not heard from a leader for so long may know nothing of what happens: another one is asked."""
APART_S: Final = 0.01
"""Between two looks at what is new: what happens at rest is told at once, and under load several things together."""
CODE_MAX: Final = 0xFFFF
POSITION_MAX: Final = (1 << 63) - 1


_PACKED_TAG: Final = b"\x12"
_POSITIONS_TAG: Final = b"\x1a"
"""Of SubscribeResponse, before the lengths of these fields."""


class _Asked(NamedTuple):
    """A request, read and found sound."""

    wanted: Filter
    place: GroupPosition | None
    from_ns: int | None


class Teller:
    """Tells what happens in the group of one replica. On the event loop's thread."""

    def __init__(self, replica: Replica, feed: Feed) -> None:
        """Tell what `feed` has."""
        self._replica, self._feed = replica, feed
        self._processors = Processors(lambda: replica.machine.book.next_position)
        replica.applier.on_apply.append(lambda *_: self._processors.posted())

    async def tell(self, request: SubscribeRequest, context: Context) -> None:
        """Answer one subscription until it is cancelled; raises `CallFailed`."""
        asked = _read_request(request, self._replica.place.group)
        if self._replica.machine.book.is_copied:  # it has no events of its own yet, and another group's
            self._replica.settings()  # raises
        with self._feed.followed():
            place = await self._own(await self._begin(asked))
            self._require_fresh()  # before anything is told: who was told something comes back at once
            first = SubscribeResponse(group=self._replica.place.group, next=[self._next(place)])
            await context.write(first.SerializeToString())
            await self._go_on(Reader(self._replica.place.group, asked.wanted), place, context)

    async def _go_on(self, reader: Reader, place: Place, context: Context) -> None:
        loop, as_of_ns = asyncio.get_running_loop(), 0
        sent_s, begin = loop.time(), place.position
        is_at_end = False
        """Whether it was told that it has heard all that had happened: who reads the past waits for no more."""
        while True:
            applied, read_s = self._feed.applied.count, loop.time()
            found = await self._feed.read(reader, place)
            place, as_of_ns = found.place, found.as_of_ns or as_of_ns
            ends_past = found.is_end and not is_at_end and place.position > begin
            is_at_end |= found.is_end
            if found.packed or ends_past or loop.time() - sent_s >= MARK_S:
                self._require_fresh()
                await context.write(self._response(found, as_of_ns))
                sent_s = loop.time()
                await asyncio.sleep(self._processors.pause_s(len(found.packed)))
            if found.is_end:
                await self._feed.applied.behind(applied, max(0.0, sent_s + MARK_S - loop.time()))
                await asyncio.sleep(max(0.0, read_s + APART_S - loop.time()))

    async def _begin(self, asked: _Asked) -> Place:
        """Return where to begin; raises `CallFailed`, for a position past the end and where only the leader knows."""
        if asked.place is None and asked.from_ns is not None:
            if asked.from_ns > self._replica.now_ns() + AHEAD_NS_MAX:
                message = "begin is a time to come: events are told as they happen, so leave it out"
                raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="from_time"))
            self._require_fresh()
            if self._replica.machine.book.last_timestamp_ns < asked.from_ns:
                await self._catch_up()
            return await self._feed.place_at(asked.from_ns)
        if asked.place is not None and await self._reached(asked.place.position):
            return await self._compared(asked.place)
        until_s = asyncio.get_running_loop().time() + BEGIN_S_MAX
        end = await self._replica.read(Consistency(), until_s, lambda: self._replica.machine.head.next_position)
        if asked.place is None:
            return await self._feed.place_of(end)
        if asked.place.position > end:
            past = f"position {asked.place.position} is past the end of group {self._replica.place.group}"
            message = f"{past}, which is at {end}; begin at most there"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return await self._compared(asked.place)

    async def _catch_up(self) -> None:
        """Apply what is committed by now, if a leader says soon how much that is. Whatever comes later and was booked
        before the time to begin at is left out; but whoever goes on from the first place, in another call, hears it."""
        loop = asyncio.get_running_loop()
        asked_s = loop.time()
        while (waited_s := loop.time() - asked_s) < CATCH_UP_S_MAX:
            if (self._replica.log.staleness_s() or 0.0) <= waited_s:
                break
            await asyncio.sleep(APART_S)
        await self._replica.read(AS_IT_IS, asked_s + BEGIN_S_MAX, lambda: None)

    async def _own(self, place: Place) -> Place:
        """Return where this group's own events begin, if that is later: of a new one, behind what it has copied."""
        first = self._replica.machine.book.first_own_position
        return place if place.position >= first else await self._feed.place_of(first)

    async def _compared(self, asked: GroupPosition) -> Place:
        """Return the place asked for; raises `CallFailed` if another history stands before it."""
        place = await self._feed.place_of(asked.position)
        if asked.time and asked.time != place.before_ns:
            message = (
                f"group {self._replica.place.group} has another history before position {asked.position} than was told:"
                " it was restored from a backup, or is another cluster's; begin at a time"
            )
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return place

    async def _reached(self, position: int) -> bool:
        """Tell whether this replica has applied all before a position; a follower may take a moment."""
        looks = 1 if self._replica.is_leader else BEHIND_LOOKS_MAX
        while position > self._replica.machine.head.next_position:
            looks -= 1
            if not looks:
                return False
            await self._feed.applied.behind(self._feed.applied.count, BEHIND_S)
        return True

    def _response(self, found: Events, as_of_ns: int) -> bytes:
        """Return a SubscribeResponse. Its long fields are put before the others as they are: protobuf would copy them
        twice, into new memory each time, which takes longer than all else that is done to tell them."""
        rest = SubscribeResponse(
            group=self._replica.place.group,
            callers=found.callers,
            asked_by=found.asked_by.astype("<u2").tobytes(),
            requested=[
                RequestedAmount(event=at, amount=Uint128(low=low, high=high)) for at, low, high in found.requested
            ],
            next=[self._next(found.place)],
            as_of=as_of_ns,
            texts=[
                EventTexts(event=at, reference_text=reference, description=description)
                for at, reference, description in found.texts
            ],
            limits=[_limits_named(at, command) for at, command in found.limiting],
        ).SerializeToString()
        if not found.packed:
            return rest
        positions = found.positions.astype("<u8").tobytes()
        packed = (_PACKED_TAG, encode_varint(len(found.packed)), found.packed)
        return b"".join((*packed, _POSITIONS_TAG, encode_varint(len(positions)), positions, rest))

    def _next(self, place: Place) -> GroupPosition:
        return GroupPosition(group=self._replica.place.group, position=place.position, time=place.before_ns)

    def _require_fresh(self) -> None:
        stale_s = self._replica.log.staleness_s()
        if stale_s is None or stale_s > STALE_S_MAX:
            message = "this replica has not heard from its group's leader for some time; ask another one"
            raise CallFailed(unavailable(Reason.NOT_READY, message))


def _limits_named(at: int, command: Event) -> EventLimits:
    named = [None if one is None else uint128(one) for one in limits_in(command)]
    debit, credit = (
        None if payment is day is month is None else Limits(payment_max=payment, day_max=day, month_max=month)
        for payment, day, month in (named[:3], named[3:])
    )
    return EventLimits(event=at, debit_limits=debit, credit_limits=credit)


def _read_request(request: SubscribeRequest, group: int) -> _Asked:
    """Read a request to a group; raises `CallFailed` (INVALID_ARGUMENT)."""
    fault = _fault_in(request, group)
    if fault is not None:
        raise CallFailed(fault)
    kinds = frozenset(request.kinds)
    wanted = Filter(
        frozenset(request.ledgers),
        frozenset(request.accounts),
        kinds or KINDS,
        frozenset(request.codes),
        request.with_refusals,
    )
    place = next(iter(request.begin), None)
    if place is not None and (place.position or not place.time):
        return _Asked(wanted, place, None)
    if place is None and not request.HasField("from_time"):
        return _Asked(wanted, None, None)
    from_ns = request.from_time if place is None else place.time
    return _Asked(wanted._replace(from_ns=from_ns), None, from_ns)


def _fault_in(request: SubscribeRequest, group: int) -> Fault | None:
    places = request.begin
    others = sorted({*request.groups, *(one.group for one in places)} - {group})
    if others:
        message = f"this node has no events of group {others[0]}, only of group {group}; ask a router"
        return invalid(Reason.GROUP_UNKNOWN, message, field="groups")
    if len(places) > 1:
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"begin names group {group} twice; name it once", field="begin")
    if places and places[0].position > POSITION_MAX:
        message = f"position {places[0].position} is past the end of any group; begin at one that an event told"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin")
    return _fault_in_filter(request)


def _fault_in_filter(request: SubscribeRequest) -> Fault | None:
    for name in ("ledgers", "accounts", "codes"):
        if len(getattr(request, name)) > NAMED_MAX:
            message = f"{name} has more than {NAMED_MAX} items; ask for all events, and choose among them"
            return invalid(Reason.VALUE_OUT_OF_RANGE, message, field=name)
    if any(len(one) != ID_BYTES for one in request.accounts):
        return invalid(Reason.ID_LENGTH_INVALID, f"an account's id has {ID_BYTES} bytes", field="accounts")
    if any(int(one) not in KINDS for one in request.kinds):
        return invalid(Reason.VALUE_OUT_OF_RANGE, "a kind is unknown to this engine", field="kinds")
    if any(one > CODE_MAX for one in request.codes):
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"a code may be 0 to {CODE_MAX}", field="codes")
    return None
