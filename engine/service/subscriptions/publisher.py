"""Serves the Subscribe RPC on a node: streams the group's events from the local journal, on a leader or a follower.

The node keeps only a cursor per subscriber. It reads each page after sending the previous one, so a slow subscriber
uses no extra memory. Every applied record was committed by a majority, whether or not it is saved here, so no later
leader reports different events.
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

# Throttling: event streams get the CPU time that posting leaves.
#
# A gigabyte of events costs seconds of CPU time in the node, the router and the subscriber. While posting saturates the
# CPUs, events are therefore sent more slowly. Nothing is lost, because they are in the journal, and full speed returns
# with spare capacity.

LOOK_S: Final = 0.5
"""Interval between CPU samples. It is long enough to include the gaps between bursts of posts."""
OLD_S: Final = 2.0
"""Time without posts after which the machine counts as idle and earlier CPU samples are discarded."""
OWN_SHARE_MIN: Final = 0.1
"""Share of total CPU time that this replica must use before it throttles events.

Below that, other processes cause the load.
"""
IDLE_SHARE_MIN: Final = 0.15
"""Average idle share below which the CPUs count as saturated."""
LOOKS: Final = 8
"""Number of CPU samples averaged to detect saturation.

The window outlasts background work that fills the CPUs for two seconds even at half load.
"""
ROOM_SHARE_MIN: Final = 0.25
"""Average idle share over the last two samples at which throttling ends, so that a lower load is noticed within a
second.
"""
LOADED_SHARE: Final = 0.8
"""Fraction of the recent peak posting rate below which the machine has spare capacity, regardless of other CPU use."""
FADES: Final = 0.999
"""Decay of the remembered peak posting rate per sample, which halves it in six minutes."""
FULL_BYTES_PER_S: Final = 6 << 20
"""Event rate per subscriber while throttled: about 50,000 events per second, or 2% of two CPUs."""
_STAT: Final = Path("/proc/stat")
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


class Processors:
    """Detects whether posting saturates the CPUs, and computes the delay for event streams.

    It samples even without subscribers, so that one who arrives under full load is throttled immediately.
    """

    def __init__(self, posted: Callable[[], int] = lambda: 0) -> None:
        """Start unthrottled. `count_rows` returns the total number of journal rows so far."""
        self._posted, self._rows, self._most_per_s = posted, 0, 0.0
        self._looked_s = -OLD_S
        self._idle = self._all = 0
        self._own_s = 0.0
        self._idle_shares, self._are_full = deque[float](maxlen=LOOKS), False

    def posted(self) -> None:
        """Note that a record was applied, and take a CPU sample if one is due.

        Any thread may call this, but only one at a time.
        """
        if time.monotonic() - self._looked_s >= LOOK_S:
            self._look()

    def pause_s(self, told_bytes: int) -> float:
        """Return the delay after sending `sent_bytes` of events, or 0 if there is spare CPU. Any thread may
        call this.
        """
        is_posting = time.monotonic() - self._looked_s < OLD_S
        return told_bytes / FULL_BYTES_PER_S if self._are_full and is_posting else 0.0

    def _look(self) -> None:
        """Sample the machine's CPU times from /proc/stat (see proc(5)), and update the saturation state."""
        now_s = time.monotonic()
        passed_s = now_s - self._looked_s
        is_new, self._looked_s = passed_s < OLD_S, now_s
        headroom = self._lacking(passed_s)
        try:
            ticks = [int(word) for word in _STAT.read_text().split(maxsplit=9)[1:9]]
        except (OSError, ValueError):  # some containers have no such file
            return
        idle, total_ticks, own_s = ticks[3] + ticks[4], sum(ticks), time.process_time()
        if total_ticks > self._all:
            if is_new:
                elapsed_ticks = total_ticks - self._all
                is_major_user = (own_s - self._own_s) * _TICKS_PER_S >= OWN_SHARE_MIN * elapsed_ticks
                self._note(max(headroom, (idle - self._idle) / elapsed_ticks) if is_major_user else 1.0)
            else:
                self._forget()
        self._idle, self._all, self._own_s = idle, total_ticks, own_s

    def _lacking(self, passed_s: float) -> float:
        """Return how far the posting rate is below `LOADED_RATE_SHARE` of its recent peak, as a fraction of
        that peak.
        """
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
"""Maximum number of ledgers, accounts or codes in one filter."""
BEGIN_S_MAX: Final = 5.0
"""Timeout for finding the current end of the journal when a subscription starts."""
AHEAD_NS_MAX: Final = 10_000_000_000
"""How far in the future a start time may be, to allow for a subscriber's fast clock."""
BEHIND_S: Final = 0.1
BEHIND_LOOKS_MAX: Final = 10
"""Number of times that a follower checks whether it has reached a subscription's start position."""
CATCH_UP_S_MAX: Final = 0.3
"""How long a follower waits to learn the leader's current commit index. It covers a few heartbeats."""
STALE_S_MAX: Final = 3.0
"""Time without contact with a leader after which a follower sends its subscribers to another replica."""
APART_S: Final = 0.01
"""Minimum interval between journal reads. An idle group's events go out immediately, and a busy group's are batched."""
CODE_MAX: Final = 0xFFFF
POSITION_MAX: Final = (1 << 63) - 1


_PACKED_TAG: Final = b"\x12"
_POSITIONS_TAG: Final = b"\x1a"
"""The protobuf tag of the `positions` field in SubscribeResponse."""


class _Asked(NamedTuple):
    """A validated Subscribe request: its filter, and its start position or start time."""

    wanted: Filter
    place: GroupPosition | None
    from_ns: int | None


class Teller:
    """Streams the events of one replica's group to subscribers. Use it only on the event loop."""

    def __init__(self, replica: Replica, feed: Feed) -> None:
        """Publish the events that `feed` reads."""
        self._replica, self._feed = replica, feed
        self._processors = Processors(lambda: replica.machine.book.next_position)
        replica.applier.on_apply.append(lambda *_: self._processors.posted())

    async def tell(self, request: SubscribeRequest, context: Context) -> None:
        """Serve one subscription until it is cancelled. Raises `CallFailed`."""
        subscription = _read_request(request, self._replica.place.group)
        if self._replica.machine.book.is_copied:  # the journal still holds only the source group's events
            self._replica.settings()  # raises
        with self._feed.followed():
            cursor = await self._own(await self._begin(subscription))
            # check first, because a subscriber that received anything reconnects immediately
            self._require_fresh()
            first = SubscribeResponse(group=self._replica.place.group, next=[self._next(cursor)])
            await context.write(first.SerializeToString())
            await self._go_on(Reader(self._replica.place.group, subscription.wanted), cursor, context)

    async def _go_on(self, reader: Reader, place: Place, context: Context) -> None:
        loop, as_of_ns = asyncio.get_running_loop(), 0
        sent_s, begin = loop.time(), place.position
        is_at_end = False
        """Whether the subscriber has been told that it reached the end, which lets a reader of past events stop."""
        while True:
            applied, read_s = self._feed.applied.count, loop.time()
            events = await self._feed.read(reader, place)
            place, as_of_ns = events.place, events.as_of_ns or as_of_ns
            reached_end = events.is_end and not is_at_end and place.position > begin
            is_at_end |= events.is_end
            if events.packed or reached_end or loop.time() - sent_s >= MARK_S:
                self._require_fresh()
                await context.write(self._response(events, as_of_ns))
                sent_s = loop.time()
                await asyncio.sleep(self._processors.pause_s(len(events.packed)))
            if events.is_end:
                await self._feed.applied.behind(applied, max(0.0, sent_s + MARK_S - loop.time()))
                await asyncio.sleep(max(0.0, read_s + APART_S - loop.time()))

    async def _begin(self, asked: _Asked) -> Place:
        """Return the cursor at which a subscription starts.

        Raises `CallFailed` for a position past the end, and on a follower if only the leader can tell where the end is.
        """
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
        deadline_s = asyncio.get_running_loop().time() + BEGIN_S_MAX
        end = await self._replica.read(Consistency(), deadline_s, lambda: self._replica.machine.head.next_position)
        if asked.place is None:
            return await self._feed.place_of(end)
        if asked.place.position > end:
            problem = f"position {asked.place.position} is past the end of group {self._replica.place.group}"
            message = f"{problem}, which is at {end}; begin at most there"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return await self._compared(asked.place)

    async def _catch_up(self) -> None:
        """Apply everything committed so far, if the leader reports its commit index soon.

        Events that arrive later but predate the start time are filtered out of this call. A subscriber that resumes
        from the first cursor in another call would receive them.
        """
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        while (waited_s := loop.time() - started_s) < CATCH_UP_S_MAX:
            if (self._replica.log.staleness_s() or 0.0) <= waited_s:
                break
            await asyncio.sleep(APART_S)
        await self._replica.read(AS_IT_IS, started_s + BEGIN_S_MAX, lambda: None)

    async def _own(self, place: Place) -> Place:
        """Move a cursor forward to this group's first own event, past any journal that it copied during resharding."""
        first = self._replica.machine.book.first_own_position
        return place if place.position >= first else await self._feed.place_of(first)

    async def _compared(self, asked: GroupPosition) -> Place:
        """Return the cursor for a requested position.

        Raises `CallFailed` if its timestamp shows a different history.
        """
        cursor = await self._feed.place_of(asked.position)
        if asked.time and asked.time != cursor.before_ns:
            message = (
                f"group {self._replica.place.group} has another history before position {asked.position} than was told:"
                " it was restored from a backup, or is another cluster's; begin at a time"
            )
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return cursor

    async def _reached(self, position: int) -> bool:
        """Return whether this replica has applied everything before a position, giving a follower a moment to
        catch up.
        """
        checks_left = 1 if self._replica.is_leader else BEHIND_LOOKS_MAX
        while position > self._replica.machine.head.next_position:
            checks_left -= 1
            if not checks_left:
                return False
            await self._feed.applied.behind(self._feed.applied.count, BEHIND_S)
        return True

    def _response(self, found: Events, as_of_ns: int) -> bytes:
        """Serialize a SubscribeResponse.

        The large fields are encoded by hand, because protobuf would copy them twice, which costs more than the rest of
        publishing.
        """
        other_fields = SubscribeResponse(
            group=self._replica.place.group,
            callers=found.callers,
            asked_by=found.asked_by.astype("<u2").tobytes(),
            requested=[
                RequestedAmount(event=event_index, amount=Uint128(low=low, high=high))
                for event_index, low, high in found.requested
            ],
            next=[self._next(found.place)],
            as_of=as_of_ns,
            texts=[
                EventTexts(event=event_index, reference_text=reference, description=description)
                for event_index, reference, description in found.texts
            ],
            limits=[_limits_named(event_index, command) for event_index, command in found.limiting],
        ).SerializeToString()
        if not found.packed:
            return other_fields
        positions = found.positions.astype("<u8").tobytes()
        packed = (_PACKED_TAG, encode_varint(len(found.packed)), found.packed)
        return b"".join((*packed, _POSITIONS_TAG, encode_varint(len(positions)), positions, other_fields))

    def _next(self, place: Place) -> GroupPosition:
        return GroupPosition(group=self._replica.place.group, position=place.position, time=place.before_ns)

    def _require_fresh(self) -> None:
        stale_s = self._replica.log.staleness_s()
        if stale_s is None or stale_s > STALE_S_MAX:
            message = "this replica has lost contact with its group's leader; retry on another replica"
            raise CallFailed(unavailable(Reason.NOT_READY, message))


def _limits_named(at: int, command: Event) -> EventLimits:
    limits = [None if limit is None else uint128(limit) for limit in limits_in(command)]
    debit, credit = (
        None if payment is day is month is None else Limits(payment_max=payment, day_max=day, month_max=month)
        for payment, day, month in (limits[:3], limits[3:])
    )
    return EventLimits(event=at, debit_limits=debit, credit_limits=credit)


def _read_request(request: SubscribeRequest, group: int) -> _Asked:
    """Validate and parse a Subscribe request for `group`. Raises `CallFailed` (INVALID_ARGUMENT)."""
    fault = _fault_in(request, group)
    if fault is not None:
        raise CallFailed(fault)
    kinds = frozenset(request.kinds)
    event_filter = Filter(
        frozenset(request.ledgers),
        frozenset(request.accounts),
        kinds or KINDS,
        frozenset(request.codes),
        request.with_refusals,
    )
    cursor = next(iter(request.begin), None)
    if cursor is not None and (cursor.position or not cursor.time):
        return _Asked(event_filter, cursor, None)
    if cursor is None and not request.HasField("from_time"):
        return _Asked(event_filter, None, None)
    from_ns = request.from_time if cursor is None else cursor.time
    return _Asked(event_filter._replace(from_ns=from_ns), None, from_ns)


def _fault_in(request: SubscribeRequest, group: int) -> Fault | None:
    starts = request.begin
    others = sorted({*request.groups, *(start.group for start in starts)} - {group})
    if others:
        message = f"this node has no events of group {others[0]}, only of group {group}; ask a router"
        return invalid(Reason.GROUP_UNKNOWN, message, field="groups")
    if len(starts) > 1:
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"begin names group {group} twice; name it once", field="begin")
    if starts and starts[0].position > POSITION_MAX:
        message = f"position {starts[0].position} is past the end of any group; begin at a position taken from an event"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin")
    return _fault_in_filter(request)


def _fault_in_filter(request: SubscribeRequest) -> Fault | None:
    for name in ("ledgers", "accounts", "codes"):
        if len(getattr(request, name)) > NAMED_MAX:
            message = f"{name} has more than {NAMED_MAX} items; ask for all events, and choose among them"
            return invalid(Reason.VALUE_OUT_OF_RANGE, message, field=name)
    if any(len(account) != ID_BYTES for account in request.accounts):
        return invalid(Reason.ID_LENGTH_INVALID, f"an account id must be {ID_BYTES} bytes", field="accounts")
    if any(int(kind) not in KINDS for kind in request.kinds):
        return invalid(Reason.VALUE_OUT_OF_RANGE, "a kind is unknown to this engine", field="kinds")
    if any(code > CODE_MAX for code in request.codes):
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"a code may be 0 to {CODE_MAX}", field="codes")
    return None
