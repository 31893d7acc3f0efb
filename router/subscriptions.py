"""Subscribe through the router: the events of all groups, or of chosen ones, as they come.

Each group is followed at one of its replicas, a follower where there is one, and at another from the same place on when
that one falls silent. Of each group at most one answer waits for a caller that is slow.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Coroutine, Iterable, Sequence
from typing import Final, TypeVar

import grpc
import xxhash

from engine.config import LimitsConfig
from engine.rpc import faults
from engine.rpc.adaptive_timeout import Lateness
from engine.rpc.faults import CallFailed, Fault, Reason, invalid
from engine.rpc.group_client import GroupClient
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from postingengine.v1.event_pb2 import (
    GroupPosition,
    KeepPlaceRequest,
    KeepPlaceResponse,
    SubscribeRequest,
    SubscribeResponse,
    SubscriptionAction,
)
from router.directory import Directory
from router.fan_out import AWAY, POSTING, answers_of
from router.reads import HOW_LATE, Reading
from router.replicas import now_s
from router.request_context import ServerContext, caller_of, deadline_of, parsed

# KeepPlace through the router: the first group says who has the subscription, each group keeps its own place.
#
# A subscription that there is begins while other groups are silent: what these have kept is looked up once they are
# back. Its callers are told a place that stands for that, with position 0 and a time soon after 1970, made of the name.
# Whoever does not know this begins there with the first event, and misses none.

NAMED_NS: Final = 1 << 40
"""Nothing was booked so early, 18 minutes after 1970."""


class KeptPlaces:
    """Asks the groups of a cluster about places."""

    def __init__(self, directory: Directory, reading: Reading) -> None:
        self._directory, self._reading = directory, reading

    async def keep(self, request: bytes, context: ServerContext) -> bytes:
        """Serve one call; raises `CallFailed`."""
        whole = parsed(KeepPlaceRequest, request)
        places = {one.group: one for one in whole.places}
        if not places.keys() <= set(self._directory.groups):
            await self._directory.refresh()  # one may just have been added
        groups = self._directory.groups
        if len(places) < len(whole.places) or not places.keys() <= set(groups):
            message = (
                f"places names a group twice, or one that this cluster lacks; it has {', '.join(map(str, groups))}"
            )
            raise CallFailed(invalid(Reason.GROUP_UNKNOWN, message, field="places"))
        ask = self._reading.asker(context)

        async def of_group(group: int) -> KeepPlaceResponse:
            part = KeepPlaceRequest()
            part.CopyFrom(whole)
            del part.places[:]
            part.places.extend([places[group]] if group in places else [])
            answer: KeepPlaceResponse = await ask("KeepPlace", group, part, KeepPlaceResponse)
            return answer

        if whole.action == SubscriptionAction.SUBSCRIPTION_ACTION_FORGET:
            # The first group last: who follows learns it there, and then keeps the places of all anew.
            for one in (await answers_of({group: of_group(group) for group in groups[1:]}, None)).values():
                if isinstance(one, Fault):
                    raise CallFailed(one)
            return (await of_group(groups[0])).SerializeToString()
        first = await of_group(groups[0])
        takes = whole.action == SubscriptionAction.SUBSCRIPTION_ACTION_TAKE
        others = {group: of_group(group) for group in groups[1:] if group in places or takes}
        is_begun = takes and bool(first.places)
        told: list[GroupPosition] = list(first.places)
        for group, one in (await answers_of(others, (lambda _: True) if is_begun else None)).items():
            if not isinstance(one, Fault):
                told += one.places
            elif one.code not in AWAY:
                raise CallFailed(one)
            elif is_begun:
                told.append(GroupPosition(group=group, time=_stands_for(whole.subscription)))
            elif group in places:  # it is kept with the next one
                told.append(places[group])
        return KeepPlaceResponse(places=told).SerializeToString()


def kept_place(place: GroupPosition, said: DescribeClusterResponse) -> GroupPosition:
    """Return what a place stands for, by what a replica of its group says."""
    if not _is_named(place):
        return place
    kept = (one for group in said.groups if group.group == place.group for one in group.subscriptions)
    found = (one for one in kept if _stands_for(one.subscription) == place.time)
    return next((GroupPosition(group=place.group, position=one.position, time=one.time) for one in found), place)


def _is_named(place: GroupPosition) -> bool:
    return not place.position and 0 < place.time < NAMED_NS


def _stands_for(subscription: str) -> int:
    return 1 + int(xxhash.xxh3_64_intdigest(subscription.encode())) % (NAMED_NS - 1)


SUBSCRIBE: Final = "/postingengine.v1.PostingService/Subscribe"
SILENT_S_MAX: Final = 3.0
"""A replica tells at least a mark every second. One that does not may be late: the next time it has more,"""
SLOW_S_MAX: Final = 12.0
"""up to this, or what its round trip takes."""
AWAY_S_MAX: Final = 1.0
"""A group that does not say within this where to begin does not keep the others waiting."""
CLOCKS_APART_NS: Final = 1_000_000_000
"""Such a group begins by its own time, which may be so far behind this machine's."""
LOOK_FOR_NEW_S: Final = 0.5
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5

T = TypeVar("T")


class Following:
    """Tells callers what the groups of a cluster tell."""

    def __init__(self, directory: Directory, limits: LimitsConfig) -> None:
        """Ask the groups of `directory`."""
        self._directory, self._limits = directory, limits

    async def tell(self, request: SubscribeRequest, context: ServerContext) -> None:
        """Answer one subscription until it is cancelled; raises `CallFailed`."""
        deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
        await self._directory.up_to_now(deadline_s)
        sources = [
            _Source(self._directory.client(group), request, caller_of(context)) for group in self._groups_of(request)
        ]
        if context.time_remaining() is None:  # a deadline of the caller's would end the subscription
            deadline_s += max(source.begins_s for source in sources)
        added = self._directory.added
        if request.begin and not request.HasField("from_time"):
            for source in sources:  # whoever goes on has missed all of a group that was added meanwhile
                if source.group in added:
                    source.begin_at_first()
        turn = asyncio.Lock()

        async def pass_on(source: _Source) -> None:
            while True:
                answer = await source.next()
                async with turn:  # gRPC takes one write at a time
                    await context.write(answer)

        async def join_new() -> None:
            """Follow whatever group comes, once it has accounts, from its first own event."""
            while not (new := set(self._groups_of(request)) - {source.group for source in sources}):
                await asyncio.sleep(LOOK_FOR_NEW_S)
            source = _Source(self._directory.client(min(new)), request, caller_of(context))
            source.begin_at_first()
            sources.append(source)
            await _all([pass_on(source), join_new()])

        try:
            await _begin(sources, deadline_s)
            places = [source.place for source in sources if source.place is not None]
            await context.write(SubscribeResponse(next=places).SerializeToString())
            await _all([*(pass_on(source) for source in sources), join_new()])
        finally:
            for source in sources:
                source.close()

    def _groups_of(self, request: SubscribeRequest) -> list[int]:
        """Return the groups to follow; raises `CallFailed` if the request names others."""
        known = self._directory.groups
        chosen = sorted(set(request.groups)) or known
        if request.begin and set(known) - self._directory.added <= set(chosen):
            chosen = known  # a cursor names all groups that there were, and those that were added later belong to them
        named = [one.group for one in request.begin]
        for group in (*chosen, *named):
            if group in self._directory.added - set(known):  # no other group may have told this router of it yet
                message = f"group {group} has no accounts yet, or this router has not heard of them; ask again shortly"
                raise CallFailed(faults.unavailable(Reason.NOT_READY, message))
            if group not in known:
                message = f"this cluster has no group {group}, only {', '.join(map(str, known))}"
                raise CallFailed(faults.invalid(Reason.GROUP_UNKNOWN, message, field="groups"))
        if len(set(named)) < len(named) or not set(named) <= set(chosen):
            message = "begin names a group twice, or one that is not followed"
            raise CallFailed(faults.invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return chosen


class _Source:
    """One group, followed at whichever replica tells."""

    def __init__(self, client: GroupClient, request: SubscribeRequest, caller: Metadata) -> None:
        self.group = client.group
        self._place = next((one for one in request.begin if one.group == client.group), None)
        self._last: bytes | None = None
        """The newest answer, while nobody asked where it ends: most go on as they came, unread."""
        self._client, self._caller = client, caller
        self._request = SubscribeRequest()
        self._request.CopyFrom(request)
        del self._request.groups[:], self._request.begin[:]
        self._call: grpc.aio.UnaryStreamCall[bytes, bytes] | None = None
        self._pause_s, self._lateness = PAUSE_S_MIN, defaultdict[str, Lateness](Lateness)
        self._fault: Fault | None = None
        needs_leader = self.place is None and not request.HasField("from_time")
        self._address = client.leader if needs_leader else client.behind(client.leader)

    @property
    def place(self) -> GroupPosition | None:
        """Where to go on; None until the group has said where it begins."""
        if self._last is not None:
            self._place, self._last = SubscribeResponse.FromString(self._last).next[0], None
        return self._place

    @property
    def begins_s(self) -> float:
        """What lateness adds to finding out where to begin: two round trips each, at a follower and the leader."""
        return 2 * max(self._client.patience_s(one, 0.0) for one in self._client.addresses)

    def begin_at_first(self) -> None:
        """Begin at the group's first own event, unless the request says where."""
        self._place = self.place or GroupPosition(group=self.group)

    def begin_when_back(self, now_ns: int) -> None:
        """Begin at a time, unless the group has said where."""
        if self.place is None:
            self.close()
            from_ns = self._request.from_time if self._request.HasField("from_time") else now_ns - CLOCKS_APART_NS
            self._place = GroupPosition(group=self.group, time=from_ns)

    async def begin(self) -> None:
        """Find out where to begin; raises `CallFailed`."""
        if self.place is not None:
            return
        await self.next()
        is_of_now = not self._request.HasField("from_time")  # else it has to leave out what was booked before
        if is_of_now and self._address == self._client.leader and len(self._client.addresses) > 1:
            self.close()  # it knew what "now" is, and has better things to do
            self._address = self._client.behind(self._address)

    @property
    def silence(self) -> Fault:
        """Why there is no answer."""
        message = f"group {self.group} does not say where its events begin; try again shortly"
        return self._fault or faults.unavailable(Reason.GROUP_UNREACHABLE, message)

    async def next(self) -> bytes:
        """Return the next answer, of whichever replica, as soon as there is one; raises `CallFailed` where none ever
        will be."""
        while True:
            answer = await self._read()
            if answer is not None:
                self._pause_s = PAUSE_S_MIN
                return answer
            await asyncio.sleep(self._pause_s)
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)

    def close(self) -> None:
        """Leave the replica."""
        if self._call is not None:
            self._call.cancel()
            self._call = None

    async def _read(self) -> bytes | None:
        """Return the next answer of the replica that is followed; None if it gave none, and another is to be asked."""
        fault, began_s, is_first = None, now_s(), self._call is None
        lateness = self._lateness[self._address]
        patience_s = self._client.patience_s(self._address, lateness.patience_s(SILENT_S_MAX, SLOW_S_MAX))
        try:
            if self._call is None:
                if self.place is not None and _is_named(self.place):  # one that is behind may lack what was kept
                    how_late = POSTING + "GetTransfers", HOW_LATE.SerializeToString()
                    await self._client.call_replica(self._address, *how_late, patience_s, self._caller)
                # Raises for a replica of another cluster that got the port: its events are none of these.
                said = await self._client.describe(self._address, patience_s)
                asked = SubscribeRequest(begin=[] if self.place is None else [kept_place(self.place, said)])
                asked.MergeFrom(self._request)
                self._call = self._client.stream(self._address, SUBSCRIBE, asked.SerializeToString(), self._caller)
            data = await asyncio.wait_for(self._call.read(), patience_s)
            if isinstance(data, bytes):  # else gRPC's mark of the end
                self._last = data
                if not is_first:  # that has no events, which take longer
                    lateness.answered(now_s() - began_s)
                return data
        except grpc.aio.AioRpcError as error:
            fault = faults.fault_of_error(error)
        except TimeoutError:
            pass
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # else gRPC says so of a call whose channel was closed here, as for new certificates
        lateness.missed(now_s() - began_s)
        self._leave(fault)
        return None

    def _leave(self, fault: Fault | None) -> None:
        """Ask another replica next; raises `CallFailed` if none could serve the request."""
        self.close()
        if fault is not None and fault.code == faults.INVALID_ARGUMENT:
            raise CallFailed(fault)
        self._fault = fault or self._fault
        named = fault is not None and fault.leader in self._client.addresses and fault.leader != self._address
        self._address = fault.leader if fault is not None and named else self._client.behind(self._address)


async def _begin(sources: Sequence[_Source], deadline_s: float) -> None:
    """Find out where groups begin. None waits long for another, but the first to say so has all of the caller's time.
    Raises `CallFailed`."""
    now_ns, asked = time.time_ns(), [asyncio.ensure_future(source.begin()) for source in sources]
    try:
        left_s = max(0.0, deadline_s - now_s())
        done, _ = await asyncio.wait(asked, timeout=min(AWAY_S_MAX, left_s), return_when=asyncio.FIRST_EXCEPTION)
        if not done:
            left_s = max(0.0, deadline_s - now_s())
            done, _ = await asyncio.wait(asked, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            raise CallFailed(sources[0].silence)
        for task in done:
            task.result()
    finally:
        for task in asked:
            task.cancel()
    await asyncio.wait(asked)
    for source in sources:
        source.begin_when_back(now_ns)


async def _all(work: "Iterable[Coroutine[None, None, T]]") -> list[T]:
    """Do all of it at once, until one fails."""
    tasks = [asyncio.ensure_future(one) for one in work]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
