"""Serves the Subscribe RPC on a node: streams the group's events from the local journal, on a leader or a follower.

The node keeps only a cursor per subscriber. It reads each page after sending the previous one, so a slow subscriber
holds one page, whose size `engine.rpc.stream_budget` limits. Every applied record was committed by a majority, whether
or not it is saved here, so no later leader reports different events.
"""

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from engine.core.accounts.amounts import VELOCITY_LIMIT_NAMES
from engine.core.accounts.velocity_limits import sets_controls
from engine.core.bounds import ID_BYTES
from engine.core.formats.records import LAST_WORD, Kind, as_words, extract_kinds
from engine.core.formats.tagged_settings import NO_SETTINGS
from engine.core.formats.texts import NO_BLOCK_REASONS, ResolvedReference
from engine.messages.account_codec import build_control_changes, decode_command_settings, write_settings
from engine.reading.redacted_texts import hide_account_texts
from engine.reading.subscriptions import PROGRESS_MARK_INTERVAL_S
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, unavailable
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.grpc.server import Context
from engine.rpc.stream_budget import SHARE_BYTES_MAX, StreamBudget, StreamShare
from engine.rpc.wire.journal import encode_events
from engine.service.callers import build_router_fault
from engine.service.reading.annotations import build_revision
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.payment_ids import read_follow_up_ids
from engine.service.replica import Replica
from engine.service.subscriptions.feed import RESERVATION_LOOKUP_TIMEOUT_S, JournalFeed
from engine.service.subscriptions.redactions import EventRedactions
from engine.storage.reading.entries import ENTRY_KINDS, EntryReader, find_expiry_sides
from engine.storage.reading.event_origins import ClusterOrigin
from engine.storage.reading.events import (
    EVENT_KINDS,
    PUBLISHED_KINDS,
    EventReader,
    JournalEventCursor,
    JournalEventFilter,
    JournalEvents,
)
from postingengine.common.amounts import int128
from postingengine.v1.event_pb2 import (
    AdjustedAmount,
    BookingTime,
    EventAnnotation,
    EventControls,
    EventLimits,
    EventOrigin,
    EventOwner,
    EventPayment,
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

CPU_SAMPLE_INTERVAL_S: Final = 0.5
"""Interval between CPU samples. It is long enough to include the gaps between bursts of posts."""
SAMPLE_EXPIRY_S: Final = 2.0
"""Time without posts after which the machine counts as idle and earlier CPU samples are discarded."""
OWN_CPU_SHARE_MIN: Final = 0.1
"""Share of total CPU time that this replica must use before it throttles events.

Below that, other processes cause the load.
"""
IDLE_SHARE_MIN: Final = 0.15
"""Average fraction of idle CPU time below which the CPUs count as saturated and event streams are throttled."""
SATURATION_WINDOW_SAMPLES: Final = 8
"""Number of CPU samples averaged to detect saturation.

The window is longer than a burst of background work, which can fill the CPUs for two seconds even at half the posting
load.
"""
RECOVERY_IDLE_SHARE_MIN: Final = 0.25
"""Fraction of idle CPU time at which the throttling of event streams ends.

It is averaged over only the last two samples, so that a lower load is noticed within a second.
"""
LOADED_RATE_SHARE: Final = 0.8
"""Fraction of the recent peak posting rate below which the machine has spare capacity, regardless of other CPU use."""
PEAK_RATE_DECAY: Final = 0.999
"""Decay of the remembered peak posting rate per sample, which halves it in six minutes."""
THROTTLED_BYTES_PER_S: Final = 6 << 20
"""Event rate per subscriber while throttled: about 50,000 events per second, or 2% of two CPUs."""
_PROC_STAT: Final = Path("/proc/stat")
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


class CpuThrottle:
    """Detects whether posting saturates the CPUs, and computes the delay for event streams.

    It samples even without subscribers, so that one who arrives under full load is throttled immediately.
    """

    def __init__(self, count_rows: Callable[[], int] = lambda: 0) -> None:
        """Start unthrottled. `count_rows` returns the total number of journal rows so far."""
        self._count_rows, self._rows, self._peak_rows_per_s = count_rows, 0, 0.0
        self._sampled_s = -SAMPLE_EXPIRY_S
        self._idle_ticks = self._total_ticks = 0
        self._own_s = 0.0
        self._idle_shares, self._is_saturated = deque[float](maxlen=SATURATION_WINDOW_SAMPLES), False

    def on_rows(self, *_: object) -> None:
        """Note that the journal has new rows, and take a CPU sample if one is due.

        Any thread may call this, but only one at a time.
        """
        if time.monotonic() - self._sampled_s >= CPU_SAMPLE_INTERVAL_S:
            self._sample_cpu()

    def pause_s(self, sent_bytes: int) -> float:
        """Return the delay after sending `sent_bytes` of events, or 0 if there is spare CPU. Any thread may
        call this.
        """
        is_posting = time.monotonic() - self._sampled_s < SAMPLE_EXPIRY_S
        return sent_bytes / THROTTLED_BYTES_PER_S if self._is_saturated and is_posting else 0.0

    def _sample_cpu(self) -> None:
        """Sample the machine's CPU times from /proc/stat (see proc(5)), and update the saturation state."""
        now_s = time.monotonic()
        passed_s = now_s - self._sampled_s
        is_new, self._sampled_s = passed_s < SAMPLE_EXPIRY_S, now_s
        headroom = self._measure_headroom(passed_s)
        try:
            ticks = [int(word) for word in _PROC_STAT.read_text().split(maxsplit=9)[1:9]]
        except OSError, ValueError:  # some containers have no such file
            return
        idle, total_ticks, own_s = ticks[3] + ticks[4], sum(ticks), time.process_time()
        if total_ticks > self._total_ticks:
            if is_new:
                elapsed_ticks = total_ticks - self._total_ticks
                is_major_user = (own_s - self._own_s) * _TICKS_PER_S >= OWN_CPU_SHARE_MIN * elapsed_ticks
                self._add_sample(max(headroom, (idle - self._idle_ticks) / elapsed_ticks) if is_major_user else 1.0)
            else:
                self._reset()
        self._idle_ticks, self._total_ticks, self._own_s = idle, total_ticks, own_s

    def _measure_headroom(self, passed_s: float) -> float:
        """Estimate the spare posting capacity, as a fraction of the recent peak rate of journal rows.

        The result is `LOADED_RATE_SHARE` minus the ratio of the current rate to the peak rate.
        """
        rows, self._rows = self._rows, self._count_rows()
        per_s = (self._rows - rows) / passed_s if rows and passed_s else 0.0
        self._peak_rows_per_s = max(per_s, PEAK_RATE_DECAY * self._peak_rows_per_s)
        return LOADED_RATE_SHARE - per_s / self._peak_rows_per_s if per_s else 0.0

    def _add_sample(self, idle_share: float) -> None:
        shares = self._idle_shares
        shares.append(idle_share)
        if not self._is_saturated:
            self._is_saturated = (
                len(shares) == SATURATION_WINDOW_SAMPLES and sum(shares) < IDLE_SHARE_MIN * SATURATION_WINDOW_SAMPLES
            )
        elif shares[-1] + shares[-2] >= 2 * RECOVERY_IDLE_SHARE_MIN:
            self._reset()

    def _reset(self) -> None:
        self._idle_shares.clear()
        self._is_saturated = False


FILTER_ITEMS_MAX: Final = 1024
"""Maximum number of ledgers, accounts or codes in one subscription's event filter."""
START_TIMEOUT_S: Final = 5.0
"""Timeout for finding the current end of the journal when a subscription starts."""
START_TIME_AHEAD_NS_MAX: Final = 10_000_000_000
"""How far in the future a start time may be, to allow for a subscriber's fast clock."""
POSITION_CHECK_INTERVAL_S: Final = 0.1
POSITION_CHECKS_MAX: Final = 10
"""Number of times that a follower checks whether it has reached a subscription's start position."""
CATCH_UP_S_MAX: Final = 0.3
"""How long a follower waits to learn the leader's current commit index. It covers a few heartbeats."""
STALE_S_MAX: Final = 3.0
"""Time without contact with a leader after which a follower sends its subscribers to another replica."""
READ_INTERVAL_S_MIN: Final = 0.01
"""Minimum interval between journal reads. An idle group's events go out immediately, and a busy group's are batched."""
CODE_MAX: Final = 0xFFFF
POSITION_MAX: Final = (1 << 63) - 1


class _ParsedSubscription(NamedTuple):
    """A validated Subscribe request: its filter, and its start position or start time."""

    event_filter: JournalEventFilter
    start: GroupPosition | None
    from_ns: int | None


class EventPublisher:
    """Streams the events of one replica's group to subscribers. Use it only on the event loop."""

    def __init__(self, replica: Replica, feed: JournalFeed, get_client: Callable[[int], GroupClient]) -> None:
        """Publish the events that `feed` reads. `get_client` returns the client for another group."""
        self._replica, self._feed, self._budget = replica, feed, StreamBudget()
        self._redactions = EventRedactions(replica, feed, get_client)
        self._throttle = CpuThrottle(lambda: replica.machine.ledger_state.next_position)
        replica.machine.on_rows.append(self._throttle.on_rows)

    async def publish(self, request: SubscribeRequest, context: Context) -> None:
        """Serve one subscription until it is cancelled. Raises `CallFailed`."""
        if request.owners:
            raise CallFailed(build_router_fault(self._replica))
        subscription = self._convert_start_time(request, _parse_request(request, self._replica.identity.group))
        if self._replica.machine.ledger_state.is_source_copy:  # the journal still holds only the source group's events
            self._replica.settings()  # raises
        with self._feed.track_subscriber(), closing(StreamShare(self._budget)) as share:
            cursor = await self._skip_copied_events(await self._find_start(subscription))
            # check first, because a subscriber that received anything reconnects immediately
            self._require_fresh()
            first_response = SubscribeResponse(
                group=self._replica.identity.group, next=[self._to_group_position(cursor)], entries=request.entries
            )
            if (reshard_view := self._replica.machine.ledger_state.reshard_view) is not None:
                first_response.cutovers.extend(
                    GroupPosition(group=era.group, position=era.end) for era in reshard_view.eras[:-1]
                )
            await context.write(first_response.SerializeToString())
            reader_type = EntryReader if request.entries else EventReader
            reader = reader_type(self._replica.identity.group, subscription.event_filter)
            await self._stream_events(reader, cursor, context, share, request)

    async def _stream_events(
        self,
        reader: EventReader,
        cursor: JournalEventCursor,
        context: Context,
        share: StreamShare,
        request: SubscribeRequest,
    ) -> None:
        loop, as_of_ns = asyncio.get_running_loop(), 0
        sent_s, start_position = loop.time(), cursor.position
        knows_redactions = False
        """Whether this replica has caught up since the subscription started, and so knows every earlier redaction."""
        is_at_end = False
        """Whether the subscriber has been notified that it reached the end of the journal, which lets a reader of past
        events stop.
        """
        while True:
            applied_count, read_s = self._feed.applied.count, loop.time()
            events = await self._feed.read(
                reader, cursor, min(request.response_bytes_max or SHARE_BYTES_MAX, share.bytes_max)
            )
            if (events.texts or events.annotations) and not knows_redactions:
                self._require_fresh()
                await self._catch_up()
                knows_redactions = True
                continue  # Read the page again, because its texts may predate a redaction that is applied by now.
            cursor, as_of_ns = events.cursor, events.as_of_ns or as_of_ns
            reached_end = events.is_end and not is_at_end and cursor.position > start_position
            is_end, packed_bytes = events.is_end, len(events.packed)
            is_at_end |= is_end
            if events.packed or reached_end or loop.time() - sent_s >= PROGRESS_MARK_INTERVAL_S:
                self._require_fresh()
                response = await self._encode_page(reader, events, as_of_ns, request.with_payments)
                del events  # A stalled subscriber must hold only the bytes that the budget counts.
                with share.hold(len(response)):
                    await context.write(response)
                del response
                sent_s = loop.time()
                await asyncio.sleep(self._throttle.pause_s(packed_bytes))
            if is_end:
                await self._feed.applied.wait_for_change(
                    applied_count, max(0.0, sent_s + PROGRESS_MARK_INTERVAL_S - loop.time())
                )
                await asyncio.sleep(max(0.0, read_s + READ_INTERVAL_S_MIN - loop.time()))

    async def _encode_page(
        self, reader: EventReader, events: JournalEvents, as_of_ns: int, with_payments: bool
    ) -> bytes:
        sides = await self._read_sides(reader, events) if isinstance(reader, EntryReader) else None
        origins = await self._feed.read_origins() if events.packed else []
        response = self._build_response(events, as_of_ns, sides, origins)
        if with_payments:
            deadline_s = asyncio.get_running_loop().time() + RESERVATION_LOOKUP_TIMEOUT_S
            ids = await read_follow_up_ids(self._replica, as_words(events.packed), events.positions, deadline_s)
            response.payments.extend(EventPayment(event=index, **found._asdict()) for index, found in ids.items())
        _hide_account_events(response, events, await self._redactions.find_account_events(events))
        return _serialize_response(response, events)

    async def _read_sides(self, reader: EntryReader, events: JournalEvents) -> bytes:
        replica, sides = self._replica, reader.select_sides(events)
        if Kind.EXPIRE in events.kinds:
            deadline_s = asyncio.get_running_loop().time() + RESERVATION_LOOKUP_TIMEOUT_S
            sides &= await replica.read(CURRENT_STATE, deadline_s, lambda: find_expiry_sides(replica.machine, events))
        return sides.tobytes()

    def _convert_start_time(self, request: SubscribeRequest, subscription: _ParsedSubscription) -> _ParsedSubscription:
        """Move a start time that comes from a wall clock back by this group's lag, so that no later event is skipped.

        Such a time is that of a cursor without a position, or one that the group has not reached. Raises `CallFailed`
        if the wall clocks have not reached it either.
        """
        from_ns, now_ns, clock = subscription.from_ns, self._replica.now_ns(), self._replica.clock
        if from_ns is None or (from_ns <= now_ns and not request.begin):
            return subscription
        if from_ns > max(now_ns, clock.agreed_wall_ns) + START_TIME_AHEAD_NS_MAX:
            message = "the start time is in the future: omit it to receive new events as they happen"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="from_time"))
        from_ns = clock.find_earliest_stamp(from_ns)
        return subscription._replace(event_filter=subscription.event_filter._replace(from_ns=from_ns), from_ns=from_ns)

    async def _find_start(self, subscription: _ParsedSubscription) -> JournalEventCursor:
        """Return the cursor at which a subscription starts.

        Raises `CallFailed` for a position past the end, and on a follower if only the leader can tell where the end is.
        """
        if subscription.start is None and subscription.from_ns is not None:
            self._require_fresh()
            if self._replica.machine.ledger_state.last_timestamp_ns < subscription.from_ns:
                await self._catch_up()
            return await self._feed.cursor_at_time(subscription.from_ns)
        if subscription.start is not None and await self._wait_for_position(subscription.start.position):
            return await self._verify_cursor(subscription.start)
        deadline_s = asyncio.get_running_loop().time() + START_TIMEOUT_S
        end = await self._replica.read(Consistency(), deadline_s, lambda: self._replica.machine.head.next_position)
        if subscription.start is None:
            return await self._feed.cursor_at_position(end)
        if subscription.start.position > end:
            problem = f"position {subscription.start.position} is past the end of group {self._replica.identity.group}"
            message = f"{problem}, which is at {end}; start at or before that position"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return await self._verify_cursor(subscription.start)

    async def _catch_up(self) -> None:
        """Apply all committed records before a start time is converted to a cursor, or redactions are looked up.

        The wait for the leader's commit index is brief, so events that predate the start time may still arrive later.
        The current Subscribe call filters them out. A subscriber that resumes from its first cursor in a new call would
        receive them.
        """
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        while (waited_s := loop.time() - started_s) < CATCH_UP_S_MAX:
            if (self._replica.log.staleness_s() or 0.0) <= waited_s:
                break
            await asyncio.sleep(READ_INTERVAL_S_MIN)
        await self._replica.read(CURRENT_STATE, started_s + START_TIMEOUT_S, lambda: None)

    async def _skip_copied_events(self, cursor: JournalEventCursor) -> JournalEventCursor:
        """Move a cursor forward to this group's first own event, past any journal that it copied during resharding."""
        first_own_position = self._replica.machine.ledger_state.first_own_position
        return (
            cursor if cursor.position >= first_own_position else await self._feed.cursor_at_position(first_own_position)
        )

    async def _verify_cursor(self, requested: GroupPosition) -> JournalEventCursor:
        """Return the cursor for the journal position at which a subscriber wants to resume.

        Raises `CallFailed` if the subscriber's timestamp for that position differs from the journal's, as it can after
        a restore.
        """
        cursor = await self._feed.cursor_at_position(requested.position)
        if requested.time and requested.time != cursor.before_ns:
            message = (
                f"the cursor does not match the history of group {self._replica.identity.group} before position "
                f"{requested.position}: the group was restored from a backup, or the cursor belongs to another "
                "cluster; start from a time instead"
            )
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return cursor

    async def _wait_for_position(self, position: int) -> bool:
        """Return whether this replica has applied every journal row before `position`.

        A follower gets a moment to catch up.
        """
        checks_left = 1 if self._replica.is_leader else POSITION_CHECKS_MAX
        while position > self._replica.machine.head.next_position:
            checks_left -= 1
            if not checks_left:
                return False
            await self._feed.applied.wait_for_change(self._feed.applied.count, POSITION_CHECK_INTERVAL_S)
        return True

    def _build_response(
        self, events: JournalEvents, as_of_ns: int, sides: bytes | None, origins: list[ClusterOrigin]
    ) -> SubscribeResponse:
        """Return a response without its large fields. `sides` is None unless the subscriber requested entries."""
        limits, controls = _build_event_settings(events)
        return SubscribeResponse(
            group=self._replica.identity.group,
            callers=events.callers,
            asked_by=events.caller_numbers.astype("<u2").tobytes(),
            requested=[
                RequestedAmount(event=event_index, amount=Uint128(low=low, high=high))
                for event_index, low, high in events.requested
            ],
            adjusted=[AdjustedAmount(event=index, change=int128(change)) for index, change in events.adjusted],
            booked=[BookingTime(event=index, time=time_ns) for index, time_ns in events.booked],
            next=[self._to_group_position(events.cursor)],
            as_of=as_of_ns,
            texts=[
                _build_event_texts(index, texts, is_redacted=index in events.redacted)
                for index, texts in sorted(events.texts.items())
            ],
            limits=limits,
            controls=controls,
            annotations=[
                EventAnnotation(event=index, change=build_revision(revision)) for index, revision in events.annotations
            ],
            owners=[EventOwner(event=index, owner=owner) for index, owner in events.owners],
            entries=sides is not None,
            sides=sides,
            origins=[EventOrigin(position=position, cluster_id=cluster_id) for position, cluster_id in origins],
        )

    def _to_group_position(self, cursor: JournalEventCursor) -> GroupPosition:
        return GroupPosition(group=self._replica.identity.group, position=cursor.position, time=cursor.before_ns)

    def _require_fresh(self) -> None:
        stale_s = self._replica.log.staleness_s()
        if stale_s is None or stale_s > STALE_S_MAX:
            message = "this replica has lost contact with its group's leader; retry on another replica"
            raise CallFailed(unavailable(Reason.NOT_READY, message))


def _serialize_response(response: SubscribeResponse, events: JournalEvents) -> bytes:
    """Serialize a response with the rows and positions of its events.

    Those large fields are encoded by hand, because protobuf would copy them twice, which costs more than the rest of
    publishing.
    """
    if not events.packed:
        return response.SerializeToString()
    return encode_events(events.packed, events.positions.astype("<u8").tobytes(), response.SerializeToString())


def _hide_account_events(response: SubscribeResponse, events: JournalEvents, indexes: set[int]) -> None:
    """Hide the texts of the account events at `indexes`."""
    if not indexes:
        return
    kinds = extract_kinds(as_words(events.packed)[:, LAST_WORD])
    for texts in response.texts:
        if texts.event in indexes:
            description_field = "description" if kinds[texts.event] == Kind.CREATE_ACCOUNT else "new_description"
            hide_account_texts(texts, (description_field, "metadata"))
            texts.redacted = True
    for controls in response.controls:
        if controls.event in indexes:
            hide_account_texts(controls.changes)


def _build_event_texts(event_index: int, texts: ResolvedReference, *, is_redacted: bool) -> EventTexts:
    return EventTexts(
        event=event_index,
        reference_text=texts.reference_text,
        description=texts.description,
        metadata=dict(texts.metadata) if texts.metadata else None,
        replaces_metadata=texts.replaces_metadata,
        new_description=texts.new_description,
        redacted=is_redacted,
    )


def _build_event_settings(events: JournalEvents) -> tuple[list[EventLimits], list[EventControls]]:
    limits, controls = list[EventLimits](), list[EventControls]()
    for index, command in events.limit_commands:
        reasons = events.texts[index].block_reasons if index in events.texts else NO_BLOCK_REASONS
        settings = decode_command_settings(command, reasons, events.tagged_settings.get(command.timestamp, NO_SETTINGS))
        if not (sets_controls(command) and settings.keys().isdisjoint(VELOCITY_LIMIT_NAMES)):
            limits.append(write_settings(EventLimits(event=index), settings))
        if sets_controls(command):
            controls.append(EventControls(event=index, changes=build_control_changes(command, settings)))
    return limits, controls


def _parse_request(request: SubscribeRequest, group: int) -> _ParsedSubscription:
    """Validate and parse a Subscribe request for `group`. Raises `CallFailed` (INVALID_ARGUMENT)."""
    fault = _find_request_fault(request, group)
    if fault is not None:
        raise CallFailed(fault)
    kinds = frozenset(request.kinds)
    event_filter = JournalEventFilter(
        frozenset(request.ledgers),
        frozenset(request.accounts),
        kinds or EVENT_KINDS,
        frozenset(request.codes),
        request.with_refusals,
    )
    cursor = next(iter(request.begin), None)
    if cursor is not None and (cursor.position or not cursor.time):
        return _ParsedSubscription(event_filter, cursor, None)
    if cursor is None and not request.HasField("from_time"):
        return _ParsedSubscription(event_filter, None, None)
    from_ns = request.from_time if cursor is None else cursor.time
    return _ParsedSubscription(event_filter._replace(from_ns=from_ns), None, from_ns)


def _find_request_fault(request: SubscribeRequest, group: int) -> Fault | None:
    starts = request.begin
    other_groups = sorted({*request.groups, *(start.group for start in starts)} - {group})
    if other_groups:
        message = (
            f"this node has no events of group {other_groups[0]}, only of group {group}; subscribe through a router"
        )
        return invalid(Reason.GROUP_UNKNOWN, message, field="groups")
    if len(starts) > 1:
        return invalid(
            Reason.VALUE_OUT_OF_RANGE,
            f"the subscription's `begin` names group {group} twice; name it once",
            field="begin",
        )
    if starts and starts[0].position > POSITION_MAX:
        message = f"position {starts[0].position} is past the end of any group; begin at a position taken from an event"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin")
    if request.entries and (request.with_refusals or not ENTRY_KINDS.issuperset(request.kinds)):
        message = "refusals and changes of accounts or settings have no entries: read them from a stream of events"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="entries")
    return _find_filter_fault(request)


def _find_filter_fault(request: SubscribeRequest) -> Fault | None:
    for name in ("ledgers", "accounts", "codes"):
        if len(getattr(request, name)) > FILTER_ITEMS_MAX:
            message = (
                f"{name} has more than {FILTER_ITEMS_MAX} items; subscribe to all events, and filter them in your "
                "application"
            )
            return invalid(Reason.VALUE_OUT_OF_RANGE, message, field=name)
    if any(len(account) != ID_BYTES for account in request.accounts):
        return invalid(
            Reason.ID_LENGTH_INVALID,
            f"an account id must be {ID_BYTES} bytes: correct the event filter",
            field="accounts",
        )
    if any(int(kind) not in PUBLISHED_KINDS for kind in request.kinds):
        return invalid(
            Reason.VALUE_OUT_OF_RANGE,
            "the event filter has a kind that this release does not know: remove it, or upgrade the engine",
            field="kinds",
        )
    if any(code > CODE_MAX for code in request.codes):
        return invalid(
            Reason.VALUE_OUT_OF_RANGE, f"each code in the event filter must be from 0 to {CODE_MAX}", field="codes"
        )
    return None
