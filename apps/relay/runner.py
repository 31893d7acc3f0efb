"""The relay's main loop, which reads the engine's events from the saved cursor on and writes them to a sink (a
destination such as Kafka or PostgreSQL). It retries if either is unavailable.

The relay reads events only as fast as the sink accepts them. A slow or unavailable sink therefore costs the engine
nothing, and the events stay in the journal.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Mapping
from contextlib import closing
from time import monotonic, sleep
from typing import Final, Protocol, Unpack

import click

from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from engine.redaction import redact_urls
from operations.common.cursor_binding import CursorBinding
from operations.common.envelope import encode_envelope
from operations.common.event_stream import (
    ANNOTATION_EVENT_KINDS,
    build_binding_error,
    is_from_lost_history,
    read_batches_until,
    select_scope,
)
from postingengine import Client, Event, EventBatch, EventKind, Fault, Ledger, Outcome
from postingengine.backoff import Backoff
from postingengine.events import Place, cursor_of, places_of
from postingengine.following import Begin, Wanted
from postingengine.subscriptions import DIFFERS, TAKEN

BACKOFF_S_MIN: Final = 0.25
BACKOFF_S_MAX: Final = 15.0
START_AGAIN_ADVICE: Final = "; to start again, use a new schema, folder, state file or subscription"
"""Advice appended to an error if the engine does not recognize the relay's cursor, for example after a restore."""
INCOMPLETE_RUN_MESSAGE: Final = "not all events were relayed, and the next run resumes where this one stopped"
SUBSCRIPTION_RELEASE_S: Final = 12.0
"""Time after which the engine has released the subscription of a relay that was killed."""
IDLE_CHECKPOINT_INTERVAL_S: Final = 10.0
"""Interval at which an idle sink receives an empty batch, so that it can save the cursor."""
RECOVERY_S: Final = 3.0
"""Time for which a stream without events must run before an earlier failure counts as over."""
NOT_STARTED: Final = "it is still connecting, or it stands by for another relay"
RELAYED_KINDS: Final = (*(kind for kind in EventKind if kind not in ANNOTATION_EVENT_KINDS), EventKind.REDACT)
"""The kinds that a relay requests unless its filter names kinds or entries. REDACT tells the target what to clear."""


class SinkUnavailable(Exception):
    """The sink cannot accept events now, and the relay will retry. The message gives the reason and the next step."""

    def __init__(self, message: str, retry_after_s: float = 0.0) -> None:
        """Create the error. `retry_after_s` is the minimum delay before a retry that the sink requested."""
        super().__init__(redact_urls(message))  # A library's error may quote a URL.
        self.retry_after_s = retry_after_s


class EventRejected(SinkUnavailable):
    """The sink is reachable but rejected an event. The sink itself decides when to stop retrying that event."""


class StreamOutdated(Exception):
    """The sink needs the events after its stored cursor again, so the relay must open the sink and the stream again."""


class EventSource:
    """The cluster that a relay reads, as far as its messages describe that cluster."""

    def __init__(self, cluster_id: str = "", fetch_ledgers: Callable[[], Mapping[int, Ledger]] = dict) -> None:
        self.cluster_id, self._fetch_ledgers = cluster_id, fetch_ledgers
        self._ledgers: Mapping[int, Ledger] = {}

    def encode(self, event: Event) -> bytes:
        """Return the message for an event. Raises `Fault`, or `SinkUnavailable` if its ledger is not listed yet."""
        has_ledger = event.ledger and event.kind is not EventKind.SETTINGS
        if not has_ledger or event.outcome is Outcome.LEDGER_UNKNOWN:
            return encode_envelope(event, self.cluster_id, None)
        if event.ledger not in self._ledgers:
            self._ledgers = self._fetch_ledgers()
        if event.ledger not in self._ledgers and event.posted:
            raise SinkUnavailable(f"the engine does not list the new ledger {event.ledger} yet")
        return encode_envelope(event, self.cluster_id, self._ledgers.get(event.ledger))


class Sink(Protocol):
    """A destination for events, which may also store the relay's cursor."""

    source: EventSource = EventSource()
    """The source cluster. The relay sets it before the first write."""

    target: str = ""
    """Tells this destination from all others that could be given the same cursor. It is valid after `open`."""

    limits_attempts: bool = False
    """Whether the sink gives up on a rejected event so soon that a run with `once` should wait for that."""

    delivered_count: int = 0
    """Number of events that the destination has handled and that will not be sent again.

    If it grows during a batch that later fails, the relay resets its backoff.
    """

    has_buffered_events: bool = False
    """Whether the sink is buffering events until it receives another batch, even an empty one."""

    may_be_ahead_of_cursor: bool = False
    """Whether the destination may already have received events that the engine will send again, because the engine
    saves the subscription's cursor late.

    False only on the very first start.
    """

    stored_cursor: str | None = None
    """The cursor up to which nothing is left to deliver, if the sink stores cursors. Any thread may read it."""

    def count_dead_letters(self) -> int:
        """Return the number of events that the sink has given up on. Any thread may call it. Raises `EngineStopped`."""
        return 0

    def open(self) -> str | None:
        """Connect and return the cursor to resume from. Raises `SinkUnavailable`.

        Return None if there is no cursor yet, or if the engine stores it.
        """

    def bind(self, binding: CursorBinding) -> None:
        """Check that the cursor which `open` returned belongs to `binding`, and store that binding with the cursor.

        Raises `EngineStopped` if it belongs to another, or `SinkUnavailable`. The engine checks a subscription itself.
        """
        return

    def write(self, batch: EventBatch) -> None:
        """Write a batch of events, which may be empty, and record its cursor. Raises `SinkUnavailable`.

        Events that were written without their cursor are redelivered.
        """

    def finish(self) -> None:
        """Flush buffered events, because no more are expected soon. Raises `SinkUnavailable`."""
        return

    def close(self) -> None:
        """Release all resources. This is safe after a failure, and if the sink was never opened."""


class Relay:
    """Delivers the engine's events to one sink."""

    def __init__(
        self,
        client: Client,
        fetch_cluster_id: Callable[[bool], str],
        sink: Sink,
        begin: Begin,
        report: Callable[[str], None],
        **options: Unpack[Wanted],
    ) -> None:
        """Set up the relay, which starts at `begin` if the sink has no cursor yet.

        `fetch_cluster_id` returns the cluster's id, or raises `EngineStopped`. Its argument says whether the relay
        would start with new events only, should the engine have no stored cursor. `report` prints a status line for the
        operator. With the option `rebind`, the relay takes over a cursor of another target or filter.
        """
        self._fetch_cluster_id, self._rebinds = fetch_cluster_id, options.pop("rebind", False)
        self._client, self._sink, self._begin, self._report, self._event_options = client, sink, begin, report, options
        self._backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self._reported_reason = ""
        self._timeout_s, self._last_progress_s = math.inf, monotonic()
        """How long a run with `once` waits for an unavailable engine or destination, and the monotonic time of the last
        progress.
        """
        self._has_reported_start = False
        """Whether the relay has reached both the engine and the destination, and has told the operator that it is
        running.
        """
        self._adds_redactions = not (options.get("kinds") or options.get("entries"))
        self.problem = NOT_STARTED
        """The reason that the relay is not delivering events, or "". Any thread may read it."""
        self._start_cursor = ""

    @property
    def delivered_cursor(self) -> str:
        """The cursor of a sink that stores its own, or "" until the engine has sent a batch. Any thread may read it."""
        return self._start_cursor and (self._sink.stored_cursor or self._start_cursor)

    def count_dead_letters(self) -> int:
        """Return `Sink.count_dead_letters`."""
        return self._sink.count_dead_letters()

    def run(self, *, once: bool = False, timeout_s: float = math.inf) -> None:
        """Relay events indefinitely or, with `once`, up to the current end of the journal.

        Raises `EngineStopped` if a retry cannot help. With `once`, also raises it if the sink or a group is unavailable
        for `timeout_s`.
        """
        self._timeout_s, self._last_progress_s = timeout_s if once else math.inf, monotonic()
        while True:
            try:
                with closing(self._sink):
                    self._relay_events(once=once)
                    return
            except StreamOutdated as notice:
                self._report(str(notice))
                self._last_progress_s = monotonic()
            except SinkUnavailable as error:
                if isinstance(error, EventRejected) and self._sink.limits_attempts:
                    self._last_progress_s = monotonic()
                self._back_off(str(error), self._check_retry_deadline(str(error)), error.retry_after_s)
            except Fault as fault:
                if fault.reason == TAKEN:
                    raise EngineStopped(
                        ExitCode.UNREACHABLE, f"{INCOMPLETE_RUN_MESSAGE}: {fault.told.message}"
                    ) from fault
                if fault.reason == DIFFERS:
                    raise build_binding_error(fault) from fault
                if not fault.told.is_transient:
                    raise _build_refusal_error(fault) from fault
                reason = f"cannot read events from the engine: {fault}"
                self._back_off(reason, self._check_retry_deadline(reason))

    def _relay_events(self, *, once: bool) -> None:
        """Relay one stream of events."""
        cursor = self._open_sink()
        if not self._sink.source.cluster_id:
            cluster_id = self._resolve_cluster_id(begins_now=cursor is None and self._begin is None)
            self._sink.source = EventSource(cluster_id, self._client.ledgers)
        binding = CursorBinding.resolve(self._client, self._sink.target, self._event_options, rebinds=self._rebinds)
        self._sink.bind(binding)
        scope = select_scope(self._event_options)
        end_places = _fetch_end_places(self._client, self._timeout_s, "no events were relayed", **scope) if once else {}
        _require_cursor_within_journal(cursor, end_places)
        end = {group: place.position for group, place in end_places.items()}
        last_write_s = -math.inf if cursor is None else monotonic()
        options = self._event_options | binding.subscription_options
        options["payments"] = True
        if once:
            options["wait_s"] = max(self._timeout_s, SUBSCRIPTION_RELEASE_S)
        if self._adds_redactions:
            options["kinds"] = RELAYED_KINDS
        opened_s = monotonic()
        with closing(self._client.event_batches(self._begin if cursor is None else cursor, **options)) as batches:
            for batch in read_batches_until(batches, end, self._timeout_s, INCOMPLETE_RUN_MESSAGE) if once else batches:
                self._start_cursor = self._start_cursor or cursor_of(batch.before if batch else batch.places)
                if not (once or self._has_reported_start):
                    self._has_reported_start = True
                    self._report("relaying events; press Ctrl-C to stop")
                is_end = once and all(place.position >= end.get(group, 0) for group, place in batch.places.items())
                if (
                    batch
                    or is_end
                    or self._sink.has_buffered_events
                    or monotonic() - last_write_s >= IDLE_CHECKPOINT_INTERVAL_S
                ):
                    self._write(batch)
                    last_write_s = monotonic()
                    if batch.worked_on is not None:  # The engine stores the cursor.
                        batch.worked_on(batch)
                    if batch or cursor is not None:  # An empty first batch does not show that the sink works.
                        self._record_progress()
                if batch or is_end or self.problem == NOT_STARTED or monotonic() - opened_s > RECOVERY_S:
                    self.problem = ""
                if is_end:
                    self._sink.finish()
                    break

    def _write(self, batch: EventBatch) -> None:
        delivered_before = self._sink.delivered_count
        try:
            self._sink.write(batch)
        except SinkUnavailable:
            if self._sink.delivered_count > delivered_before:
                self._backoff.reset()
                self._last_progress_s = monotonic()
            raise
        finally:
            self._sink.may_be_ahead_of_cursor |= bool(batch)

    def _resolve_cluster_id(self, *, begins_now: bool) -> str:
        try:
            return self._fetch_cluster_id(begins_now)
        except EngineStopped as error:
            if error.code is not ExitCode.UNREACHABLE:
                raise
            raise SinkUnavailable(f"cannot read events from the engine: {error}") from error

    def _open_sink(self) -> str | None:
        """Open the sink and return its cursor, retrying until the timeout."""
        deadline_s = monotonic() + self._timeout_s
        while True:
            try:
                return self._sink.open()
            except SinkUnavailable as error:
                self._sink.close()
                if monotonic() >= deadline_s:
                    raise EngineStopped(ExitCode.UNREACHABLE, f"no events were relayed: {error}") from error
                self._back_off(str(error), deadline_s)

    def _check_retry_deadline(self, reason: str) -> float:
        """Return the monotonic deadline for retrying an unavailable engine or destination.

        Raises `EngineStopped` if it has passed.
        """
        deadline_s = self._last_progress_s + self._timeout_s
        if monotonic() >= deadline_s:
            raise EngineStopped(ExitCode.UNREACHABLE, f"{INCOMPLETE_RUN_MESSAGE}: {reason}")
        return deadline_s

    def _record_progress(self) -> None:
        self._backoff.reset()
        self._last_progress_s = monotonic()
        if self._reported_reason:
            self._reported_reason = ""
            self._report("resumed")

    def _back_off(self, reason: str, deadline_s: float = math.inf, delay_s_min: float = 0.0) -> None:
        """Report `reason` if it is new, then sleep with exponential backoff for at least `delay_s_min`, but not past
        `deadline_s`.
        """
        self.problem = reason
        if reason != self._reported_reason:
            self._reported_reason = reason
            self._report(f"{reason}; retrying")
        pause_s = max(self._backoff.next_pause_s(), delay_s_min)
        sleep(max(0.0, min(pause_s, deadline_s - monotonic())))


def print_relay_status(line: str) -> None:
    """Print a status line for the operator on stderr."""
    click.echo(f"posting-engine relay: {escape_for_terminal(line)}", err=True)


def _require_cursor_within_journal(cursor: str | None, end: Mapping[int, Place]) -> None:
    """Raise `EngineStopped` if the relay's saved cursor is past the end of a group's journal, or at the end of another
    history, as after a restore from backup.

    The relay would otherwise seem to be caught up.
    """
    for group, place in ({} if cursor is None else places_of(cursor)).items():
        if group in end and is_from_lost_history(place, end[group]):
            message = f"the relay reached position {place.position}, but group {group} ends at {end[group].position}"
            message += " with other events" * (place.position == end[group].position)
            raise EngineStopped(ExitCode.REFUSED, f"{message}: it was restored from a backup{START_AGAIN_ADVICE}")


def _build_refusal_error(fault: Fault) -> EngineStopped:
    message = f"the engine refused to send events: {fault}{START_AGAIN_ADVICE if fault.field == 'begin' else ''}"
    return EngineStopped(ExitCode.REFUSED, message)


def require_same_history(client: Client, cursor: str, timeout_s: float, error_prefix: str) -> None:
    """Raise `EngineStopped` if the engine's events before `cursor` are not the ones that were relayed, for example
    after a restore from backup.

    Also raises it if a group does not respond. Only groups that are in both the engine and the cursor are checked.
    """
    deadline_s, end = monotonic() + timeout_s, _fetch_end_places(client, timeout_s, error_prefix)
    _require_cursor_within_journal(cursor, end)
    places = {group: place for group, place in places_of(cursor).items() if group in end}
    if not places:
        return
    try:
        with closing(client.event_batches(cursor_of(places), wait_s=timeout_s)) as batches:
            next(batches)  # The router's first batch only echoes the cursor.
            unconfirmed_groups = set(places)
            while unconfirmed_groups and monotonic() < deadline_s:
                unconfirmed_groups.discard(next(batches).group)
    except Fault as fault:
        if fault.told.is_transient:
            raise
        raise _build_refusal_error(fault) from fault


def fetch_end_positions(client: Client, timeout_s: float, error_prefix: str) -> dict[int, int]:
    """Return each group's current journal position, waiting until all groups respond.

    After `timeout_s`, raises `EngineStopped` with a message that starts with `error_prefix`.
    """
    return {group: place.position for group, place in _fetch_end_places(client, timeout_s, error_prefix).items()}


def _fetch_end_places(
    client: Client, timeout_s: float, error_prefix: str, **scope: Unpack[Wanted]
) -> Mapping[int, Place]:
    deadline_s = monotonic() + timeout_s
    while True:
        with closing(client.event_batches(None, **scope)) as batches:
            places = next(batches).places
        if not any(place.was_away for place in places.values()):
            return places
        if monotonic() >= deadline_s:
            unavailable_groups = " and ".join(f"group {group}" for group, place in places.items() if place.was_away)
            message = (
                f"{error_prefix}: no response from {unavailable_groups}, so the end of the journal is unknown; check "
                "the cluster with `posting-engine describe`"
            )
            raise EngineStopped(ExitCode.UNREACHABLE, message)
        sleep(BACKOFF_S_MIN)


# Under load, events from several groups are merged into booking order, up to the time that all groups have reached.
#
# Buffered events exist only in memory. The returned cursor stops before them, so they are redelivered after a failure.

FULL_BATCH_EVENTS: Final = 4096
"""A batch with at least this many events suggests that more events are waiting."""
MERGED_BATCHES_MAX: Final = 8
"""Most full event batches that are buffered before their events are sorted into booking order and written."""
BUFFERED_EVENTS_MAX: Final = 32_768
"""Most events that are held back while waiting for a slower group to reach their journal time."""


class EventMerger:
    """Buffers batches from several groups and releases their events in the order of their journal times."""

    def __init__(self) -> None:
        """Start with an empty buffer."""
        self._buffered = list[Event]()
        self._last_batch: EventBatch | None = None
        self._batch_count = 0
        self._is_caught_up = True

    def __bool__(self) -> bool:
        """Return whether any events are buffered."""
        return bool(self._buffered)

    def add(self, batch: EventBatch) -> bool:
        """Buffer a batch of events, and return whether the caller should now call `take`."""
        self._buffered += batch
        self._last_batch = batch
        self._batch_count += 1
        self._is_caught_up = len(batch) < FULL_BATCH_EVENTS
        return self._is_caught_up or self._batch_count >= MERGED_BATCHES_MAX

    def take(self, *, flush_all: bool = False) -> tuple[list[Event], str | None]:
        """Remove and return the events that are ready, by journal time, with the cursor after them.

        Booking times can decrease within a group, so sorting by them could move the cursor past a buffered event.
        The cursor is None if no batch has been added yet.
        """
        if self._last_batch is None:
            return [], None
        events, self._batch_count = sorted(self._buffered, key=_get_journal_time), 0
        newest_ns_by_group = {event.group: event.journal_time for event in events}
        count = len(events)
        if not (self._is_caught_up or flush_all):
            count = bisect_right(events, min(newest_ns_by_group.values()), key=_get_journal_time)
        if len(events) - count > BUFFERED_EVENTS_MAX:
            count = len(events)
        ready_events, self._buffered = events[:count], events[count:]
        places = dict(self._last_batch.places)
        for event in reversed(self._buffered):
            places[event.group] = event.before[event.group]
        groups_ahead = {event.group for event in self._buffered}
        for event in ready_events:
            if event.group in groups_ahead and event.position >= places[event.group].position:
                places[event.group] = Place(event.position + 1, event.journal_time)
        return ready_events, cursor_of(places)


def _get_journal_time(event: Event) -> int:
    return event.journal_time
