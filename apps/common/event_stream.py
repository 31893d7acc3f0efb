"""Reads the event stream for commands and relays, and manages named subscriptions."""

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from time import monotonic
from typing import Final

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import Server, fault_behind
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Client, Event, EventBatch, EventKind, Fault
from postingengine.events import Place, places_of
from postingengine.following import Begin, Wanted
from postingengine.ids import new_id
from postingengine.subscriptions import TAKEN
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, UnreachableGroup
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscriptionAction


def in_time(batches: Iterable[EventBatch], end: Mapping[int, int]) -> Iterator[Event]:
    """Yield what happened up to a position in each group, as soon as no group can tell of anything earlier.

    Each event's cursor goes on behind it in this order.
    """
    groups = dict[int, _Group]()
    for batch in batches:
        for group, place in batch.places.items():
            groups.setdefault(group, _Group(place, end.get(group, 0)))
        if batch.group in groups:
            groups[batch.group].take(batch)
        while True:
            waiting = [one for one in groups.values() if one.next is not None]
            first = min(waiting, key=lambda one: one.next_ns, default=None)
            if first is None or any(one.may_tell_before(first.next_ns) for one in groups.values()):
                break
            event = first.pop()
            event.before = {group: one.place for group, one in groups.items()}
            yield event
        if all(one.is_told for one in groups.values()):
            return


class _Group:
    """What one group has told, and is not yielded yet: packed, but for the next event."""

    def __init__(self, place: Place, end: int) -> None:
        self.place = place
        """Behind all that was yielded."""
        self._told, self._end, self._until_ns = place, end, 0
        self._batches = deque[EventBatch]()
        self._events: Iterator[Event] = iter(())
        self.next: Event | None = None
        self.next_ns = 0
        """When it was booked; no earlier than those before it, whose order is that of the group."""

    @property
    def is_told(self) -> bool:
        """Whether nothing more is to come up to the end."""
        return self._told.position >= self._end

    def may_tell_before(self, time_ns: int) -> bool:
        """Whether something earlier than this may be still to come."""
        return self.next is None and not self.is_told and self._until_ns < time_ns

    def take(self, batch: EventBatch) -> None:
        """Hold a batch."""
        self._told, self._until_ns = batch.places[batch.group], max(self._until_ns, batch.as_of)
        self._batches.append(batch)
        if self.next is None:
            self._step()

    def pop(self) -> Event:
        """Return the next event, and step on."""
        event = self.next
        if event is None:
            raise IndexError("no event is held")
        self.place = Place(event.position + 1, event.timestamp)
        self._step()
        return event

    def _step(self) -> None:
        self.next = next(self._events, None)
        while self.next is None and self._batches:
            batch = self._batches.popleft()
            self._events = (event for event in batch if event.position < self._end)
            self.next = next(self._events, None)
            if self.next is None and batch.places[batch.group].position <= self._end:
                self.place = batch.places[batch.group]
        if self.next is not None:
            self.next_ns = max(self.next_ns, self.next.timestamp)


ACCOUNTS: Final = frozenset({EventKind.CREATE_ACCOUNT, EventKind.UPDATE_ACCOUNT})
"""The kinds of event that are of an account, and of no transfer."""


def missing_subscription(server: Server, name: str) -> str:
    """Return a sentence that says that there is no subscription of that name, and which there are; empty if it is
    there. Raises `EngineStopped`."""
    answer = server.ask(server.admin.DescribeCluster, DescribeClusterRequest())
    known = sorted({one.subscription for group in answer.groups for one in group.subscriptions})
    if name in known:
        return ""
    return f"the cluster has no subscription {name}; it has {', '.join(known) or 'none'}"


def forget_subscription(server: Server, name: str) -> str:
    """End a named subscription for good; one that there is not changes nothing. Return what to say where somebody
    follows under it, and makes it anew. Raises `EngineStopped`."""
    instance = new_id().bytes

    def ask(action: SubscriptionAction) -> None:
        server.ask(server.posting.KeepPlace, KeepPlaceRequest(subscription=name, action=action, instance=instance))

    ask(SubscriptionAction.SUBSCRIPTION_ACTION_FORGET)
    try:
        ask(SubscriptionAction.SUBSCRIPTION_ACTION_TAKE)
        ask(SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE)
    except EngineStopped as stopped:
        fault = fault_behind(stopped)
        if fault is not None and fault.reason == TAKEN:
            words = f"An instance follows under {name}, or did a moment ago, and makes it anew"
            return f"{words}: stop that, and forget it again."
    return ""


def client_of(server: Server) -> Client:
    """Return a client of the same server, which takes over certificates that change while it follows."""
    return Client(server.address, credentials=server.shown, timeout_s=server.deadline_s)


def until(
    batches: Iterable[EventBatch], end: Mapping[int, int], patience_s: float, else_said: str
) -> Iterator[EventBatch]:
    """Yield batches until each group has told all up to a position. Raises `EngineStopped`, whose sentence begins with
    `else_said`, where one that has not tells nothing more for so long."""
    waited_s, before, asked_s = 0.0, dict[int, int](), monotonic()
    for batch in batches:
        waited_s += monotonic() - asked_s
        behind = {group: at.position for group, at in batch.places.items() if at.position < end.get(group, 0)}
        if behind != before:
            waited_s, before = 0.0, behind
        yield batch
        if not behind:
            return
        if waited_s > patience_s:
            raise EngineStopped(ExitCode.UNREACHABLE, f"{else_said}: group {min(behind)} tells no more events")
        asked_s = monotonic()


@contextmanager
def explained(server: Server) -> Iterator[None]:
    """Turn what a client raises who follows events into `EngineStopped`."""
    try:
        yield
    except Fault as fault:
        code = ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED
        raise EngineStopped(code, f"{server.address} tells no events: {fault}") from fault


def events_until_now(
    client: Client, cluster: ClusterReader, begin: Begin, wanted: Wanted, away: list[UnreachableGroup]
) -> Generator[Event, None, None]:
    """Yield events by time, up to those of this moment; before the first, `away` gets the groups that are missing.
    Raises `EngineStopped` where one falls silent meanwhile, for as long as the cluster's deadline."""

    def ends(*groups: int) -> dict[int, Place]:
        ledgers = wanted.get("ledgers", ())  # the caller may read no others
        with closing(client.event_batches(groups=groups, ledgers=ledgers)) as batches:
            return dict(next(batches).places)

    places, patience_s = ends(), cluster.deadline_s
    for group in [group for group, place in places.items() if place.was_away]:
        if all(one.group != group for one in cluster.lacking):  # it is only late: asked alone, it is waited for
            with suppress(Fault):
                places |= ends(group)
    away += [UnreachableGroup(group=group) for group, place in places.items() if place.was_away]
    end = {group: place.position for group, place in places.items()}
    for group, (position, _) in places_of(begin).items() if isinstance(begin, str) else ():
        if position > end.get(group, position):
            sentence = f"position {position} is past the end of group {group}, which is at {end[group]}"
            raise EngineStopped(ExitCode.REFUSED, f"{sentence}; the cursor is of another cluster")
    with closing(client.event_batches(begin, **Wanted(**wanted, wait_s=patience_s))) as batches:
        yield from in_time(until(batches, end, patience_s, "not all is shown"), end)
