"""Reads the event stream for commands and relays, and manages named subscriptions."""

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from time import monotonic
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import Server, underlying_fault
from operations.common.cursor_binding import REBIND_ADVICE
from postingengine import Client, Event, EventBatch, EventKind, Fault, IdBytes, NotAllowed
from postingengine.events import Place, places_of
from postingengine.following import Begin, Wanted
from postingengine.ids import new_id
from postingengine.subscriptions import DIFFERS, TAKEN
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, UnreachableGroup
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscriptionAction

NAMES_SHOWN_MAX: Final = 100


def merge_by_time(batches: Iterable[EventBatch], end: Mapping[int, int]) -> Iterator[Event]:
    """Merge the groups' events in time order, up to each group's journal position in `end`.

    An event is yielded as soon as no group can still deliver an earlier event. A consumer can use any event's cursor to
    resume the merged stream after that event.

    Each group's own order is kept, so an event that was booked before its `journal_time` can follow later bookings.
    """
    groups = dict[int, _GroupEventBuffer]()
    for batch in batches:
        for group, cursor in batch.places.items():
            groups.setdefault(group, _GroupEventBuffer(cursor, end.get(group, 0)))
        if batch.group in groups:
            groups[batch.group].add_batch(batch)
        while True:
            nonempty_buffers = [buffer for buffer in groups.values() if buffer.next is not None]
            earliest_buffer = min(nonempty_buffers, key=lambda buffer: buffer.next_ns, default=None)
            if earliest_buffer is None or any(
                buffer.may_deliver_before(earliest_buffer.next_ns) for buffer in groups.values()
            ):
                break
            event = earliest_buffer.pop()
            event.before = {group: buffer.cursor for group, buffer in groups.items()}
            yield event
        if all(buffer.is_complete for buffer in groups.values()):
            return


class _GroupEventBuffer:
    """Buffers one group's events until they are yielded. Only the next event is unpacked."""

    def __init__(self, cursor: Place, end: int) -> None:
        self.cursor = cursor
        """The cursor after the last yielded event."""
        self._received_cursor, self._end, self._until_ns = cursor, end, 0
        self._batches = deque[EventBatch]()
        self._events: Iterator[Event] = iter(())
        self.next: Event | None = None
        self.next_ns = 0
        """Booking time of the next event. It never decreases, so that the group's own order is kept."""

    @property
    def is_complete(self) -> bool:
        """Whether all of the group's events have been received, up to the journal position at which reading ends."""
        return self._received_cursor.position >= self._end

    def may_deliver_before(self, time_ns: int) -> bool:
        """Return whether the group may still deliver an event earlier than `time_ns`."""
        return self.next is None and not self.is_complete and self._until_ns < time_ns

    def add_batch(self, batch: EventBatch) -> None:
        """Add a received batch of events to the buffer."""
        self._received_cursor, self._until_ns = batch.places[batch.group], max(self._until_ns, batch.as_of)
        self._batches.append(batch)
        if self.next is None:
            self._advance()

    def pop(self) -> Event:
        """Remove and return the next event."""
        event = self.next
        if event is None:
            raise IndexError("an event was requested after the end of the event stream: report this as a bug")
        self.cursor = Place(event.position + 1, event.journal_time)
        self._advance()
        return event

    def _advance(self) -> None:
        self.next = next(self._events, None)
        while self.next is None and self._batches:
            batch = self._batches.popleft()
            self._events = (event for event in batch if event.position < self._end)
            self.next = next(self._events, None)
            if self.next is None and batch.places[batch.group].position <= self._end:
                self.cursor = batch.places[batch.group]
        if self.next is not None:
            self.next_ns = max(self.next_ns, self.next.timestamp)


ACCOUNT_EVENT_KINDS: Final = frozenset({EventKind.CREATE_ACCOUNT, EventKind.UPDATE_ACCOUNT})
"""The event kinds that describe an account rather than a transfer."""
ANNOTATION_EVENT_KINDS: Final = frozenset({EventKind.ANNOTATE, EventKind.REDACT})
"""The event kinds that change the stored transfer `followed`. The engine sends them only if a filter names them."""


def get_event_subject(event: Event) -> IdBytes:
    """Return the id of the account or the transfer that an event concerns."""
    if event.kind in ANNOTATION_EVENT_KINDS:
        return event.followed
    return event.account if event.kind in ACCOUNT_EVENT_KINDS else event.id


def is_redaction(event: Event) -> bool:
    """Return whether an event reports that its subject, which is an account or a transfer, was redacted."""
    return event.kind is EventKind.REDACT or (event.controls is not None and event.controls.redacted and event.posted)


def describe_missing_subscription(server: Server, name: str) -> str:
    """Return an error message that lists the existing subscriptions if `name` is not among them, or "" if it is.

    Raises `EngineStopped`.
    """
    response = server.call(server.admin.DescribeCluster, DescribeClusterRequest(private_suffix=""))
    names = sorted({cursor.subscription for group in response.groups for cursor in group.subscriptions})
    if name in names:
        return ""
    return f"the cluster has no subscription {name}; it has {', '.join(names[:NAMES_SHOWN_MAX]) or 'none'}"


def forget_subscription(server: Server, name: str) -> str:
    """Delete a named subscription. Deleting an unknown subscription has no effect.

    Returns a warning if an active consumer will recreate the subscription, and otherwise "". Raises `EngineStopped`.
    """
    instance = new_id().bytes

    def ask(action: SubscriptionAction) -> None:
        server.call(server.posting.KeepPlace, KeepPlaceRequest(subscription=name, action=action, instance=instance))

    ask(SubscriptionAction.SUBSCRIPTION_ACTION_FORGET)
    try:
        ask(SubscriptionAction.SUBSCRIPTION_ACTION_TAKE)
        ask(SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE)
    except EngineStopped as error:
        fault = underlying_fault(error)
        if fault is not None and fault.reason == TAKEN:
            warning = f"A consumer is using subscription {name}, or was a moment ago, and will recreate it"
            return f"{warning}: stop the consumer, then forget the subscription again."
    return ""


def is_from_lost_history(place: Place, end: Place) -> bool:
    """Return whether a cursor is past the end of its group's journal, or at that end but after another event.

    A reader that stops at the end must check this itself, because it stops before the group has seen the cursor.
    """
    if place.position == end.position:
        return bool(place.position and place.time) and place.time != end.time
    return place.position > end.position


def read_batches_until(
    batches: Iterable[EventBatch], end: Mapping[int, int], timeout_s: float, error_prefix: str
) -> Iterator[EventBatch]:
    """Yield event batches until every group has reached its journal position in `end`.

    Raises `EngineStopped`, with a message that starts with `error_prefix`, if the remaining groups make no progress for
    `timeout_s`.
    """
    waited_s, previous_positions, requested_s = 0.0, dict[int, int](), monotonic()
    for batch in batches:
        waited_s += monotonic() - requested_s
        unfinished_positions = {
            group: cursor.position for group, cursor in batch.places.items() if cursor.position < end.get(group, 0)
        }
        if unfinished_positions != previous_positions:
            waited_s, previous_positions = 0.0, unfinished_positions
        yield batch
        if not unfinished_positions:
            return
        if waited_s > timeout_s:
            problem = f"{error_prefix}: group {min(unfinished_positions)} stopped sending events"
            advice = "`posting-engine describe` shows whether the group or its cold storage is unavailable"
            raise EngineStopped(ExitCode.UNREACHABLE, f"{problem}; {advice}")
        requested_s = monotonic()


def build_binding_error(fault: Fault) -> EngineStopped:
    """Return the error for a subscription whose cursor belongs to another target or filter."""
    return EngineStopped(ExitCode.REFUSED, f"{fault.told.message} with --subscription, {REBIND_ADVICE}")


@contextmanager
def translate_stream_faults(server: Server) -> Iterator[None]:
    """Convert a client `Fault` that is raised while reading events into `EngineStopped`."""
    try:
        yield
    except Fault as fault:
        if fault.reason == DIFFERS:
            raise build_binding_error(fault) from fault
        code = ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED
        advice = "" if isinstance(fault, NotAllowed) else "; check the cluster with `posting-engine describe`"
        raise EngineStopped(code, f"cannot read events from {server.address}: {fault}{advice}") from fault


def select_scope(filters: Wanted) -> Wanted:
    """Return the filters that a limited caller needs for any stream, even if it only reads the end of the journal."""
    return Wanted(
        ledgers=filters.get("ledgers", ()), accounts=filters.get("accounts", ()), owners=filters.get("owners", ())
    )


def find_cursors(client: Client, cluster: ClusterReader, time_ns: int | None, filters: Wanted) -> dict[int, Place]:
    """Return each group's cursor at a time, or at the end of its journal. An unavailable group's has `was_away`."""

    def read(*groups: int) -> dict[int, Place]:
        with closing(client.event_batches(time_ns, **select_scope(filters) | Wanted(groups=groups))) as batches:
            return dict(next(batches).places)

    cursors, undescribed = read(), {group.group for group in cluster.undescribed_groups}
    for group in [group for group, cursor in cursors.items() if cursor.was_away and group not in undescribed]:
        with suppress(Fault):  # The group is only slow, so wait for it alone.
            cursors |= read(group)
    return cursors


def events_until_now(
    client: Client, cluster: ClusterReader, begin: Begin, filters: Wanted, unavailable: list[UnreachableGroup]
) -> Generator[Event]:
    """Yield events in time order, up to the current end of each group's journal.

    Unavailable groups are appended to `unavailable` before the first event is yielded. Raises `EngineStopped` if a
    group then stops responding for the length of the cluster's deadline.
    """
    cursors, timeout_s = find_cursors(client, cluster, None, filters), cluster.deadline_s
    unavailable += [UnreachableGroup(group=group) for group, cursor in cursors.items() if cursor.was_away]
    end = {group: cursor.position for group, cursor in cursors.items()}
    for group, place in places_of(begin).items() if isinstance(begin, str) else ():
        if group in cursors and is_from_lost_history(place, cursors[group]):
            problem = "is past the end" if place.position > end[group] else "does not match the end"
            message = f"position {place.position} {problem} of group {group}, which is at {end[group]}"
            advice = "the cursor belongs to another cluster, or a restore has lost its events: start from a time"
            raise EngineStopped(ExitCode.REFUSED, f"{message}; {advice}")
    with closing(client.event_batches(begin, **Wanted(**filters, wait_s=timeout_s))) as batches:
        yield from merge_by_time(read_batches_until(batches, end, timeout_s, "the output is incomplete"), end)
