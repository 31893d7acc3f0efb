"""What all sinks share: reads events from where the sink is, hands them over, and waits while either side is away.

Nothing is read that the sink has not room for: a sink that is away or slow costs the engine nothing, and the events
stay in its journal.
"""

import math
import signal
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from time import monotonic, sleep
from typing import Final, Protocol, Unpack

import click

from apps.common.event_stream import until
from apps.relay.redaction import redact_urls
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from postingengine import Client, Event, EventBatch, Fault
from postingengine.events import Place, cursor_of, places_of
from postingengine.following import Begin, Wanted
from postingengine.subscriptions import TAKEN

PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 15.0
ANEW: Final = "; a relay begins anew with another schema, folder, state file or subscription"
"""Said where its place means nothing to the engine, as after a restore."""
NOT_ALL: Final = "not all was carried, and the next run goes on there"
FREE_S: Final = 12.0
"""The subscription of a relay that was killed is free by then."""
MARK_S: Final = 10.0
"""How often a sink is told where to go on while it gets no events."""

TWICE_S_MAX: Final = 2.0
"""Signals so close to each other are one wish to end."""


class SinkAway(Exception):
    """The sink takes nothing at the moment; the text says why, and what to do. It is asked again."""

    def __init__(self, words: str, retry_after_s: float = 0.0) -> None:
        """`retry_after_s`: how long it wants to be left alone."""
        super().__init__(redact_urls(words))  # A library's error may quote a URL.
        self.retry_after_s = retry_after_s


class SinkRefuses(SinkAway):
    """The sink is there, and did not take an event; it says itself when that was often enough."""


class Sink(Protocol):
    """Takes events, and remembers how far it is."""

    cluster: str = ""
    """The id of the cluster that events are of, known before the first comes."""

    taken: int = 0
    """Grows with what it has taken for good of a batch that fails later on: who takes some is asked again soon."""

    awaits_mark: bool = False
    """Whether it holds events back until more come, or an empty batch says that none do."""

    may_have_more: bool = False
    """Whether it may have taken events behind the place that the engine keeps: this is no first start."""

    def open(self) -> str | None:
        """Connect, and return the cursor behind which to go on; None if there is none, or the engine keeps the place.

        Raises `SinkAway`.
        """

    def write(self, batch: EventBatch) -> None:
        """Take the events of a batch, which may be none, and remember its cursor. Raises `SinkAway`.

        What was taken without its cursor comes again.
        """

    def finish(self) -> None:
        """Keep what was only taken so far: nothing comes for long. Raises `SinkAway`."""

    def close(self) -> None:
        """Let go of everything; also after a failure, and when it was never open."""


class Relay:
    """Carries events into one sink."""

    def __init__(
        self,
        client: Client,
        cluster_of: Callable[[bool], str],
        sink: Sink,
        begin: Begin,
        say: Callable[[str], None],
        **wanted: Unpack[Wanted],
    ) -> None:
        """Begin at `begin` where the sink has no place of its own yet. `cluster_of`: asks for the cluster's id, and is
        told whether this begins now, if the engine keeps no place either; raises `EngineStopped`."""
        self._cluster_of = cluster_of
        self._client, self._sink, self._begin, self._say, self._wanted = client, sink, begin, say, wanted
        self._failures = 0
        self._told = ""
        self._patience_s, self._progress_s = math.inf, monotonic()
        """What `once` waits for a side that is away, since when something was carried."""
        self._is_at_work = False
        """Whether both sides were there once, and the operator knows."""

    def run(self, *, once: bool = False, patience_s: float = math.inf) -> None:
        """Carry on without end; `once`: up to what has happened by now. Raises `EngineStopped` where no wait helps, and
        with `once` where the sink takes nothing, or a group does not answer, for `patience_s`."""
        self._patience_s, self._progress_s = patience_s if once else math.inf, monotonic()
        while True:
            try:
                with closing(self._sink):
                    self._carry(once=once)
                return
            except SinkRefuses as refuses:
                self._progress_s = monotonic()
                self._wait(str(refuses), least_s=min(refuses.retry_after_s, self._patience_s))
            except SinkAway as away:
                self._wait(str(away), self._patient_until_s(str(away)), away.retry_after_s)
            except Fault as fault:
                if fault.reason == TAKEN:
                    raise EngineStopped(ExitCode.UNREACHABLE, f"{NOT_ALL}: {fault.told.message}") from fault
                if not fault.told.is_transient:
                    raise _refused(fault) from fault
                silent = f"the engine tells no events: {fault}"
                self._wait(silent, self._patient_until_s(silent))

    def _carry(self, *, once: bool) -> None:
        cursor = self._opened()
        self._sink.cluster = self._cluster(begins_now=cursor is None and self._begin is None)
        end = end_of(self._client, self._patience_s, "nothing was carried") if once else {}
        _require_reached(cursor, end)
        written_s = -math.inf if cursor is None else monotonic()
        wanted = Wanted(**self._wanted, wait_s=max(self._patience_s, FREE_S)) if once else self._wanted
        with closing(self._client.event_batches(self._begin if cursor is None else cursor, **wanted)) as batches:
            for batch in until(batches, end, self._patience_s, NOT_ALL) if once else batches:
                if not (once or self._is_at_work):
                    self._is_at_work = True
                    self._say("carries events, until Ctrl-C")
                is_end = once and all(place.position >= end.get(group, 0) for group, place in batch.places.items())
                if batch or is_end or self._sink.awaits_mark or monotonic() - written_s >= MARK_S:
                    self._write(batch)
                    written_s = monotonic()
                    if batch.worked_on is not None:  # the engine keeps the place
                        batch.worked_on(batch)
                    if batch or cursor is not None:  # else it was asked for nothing
                        self._goes_on()
                if is_end:
                    self._sink.finish()
                    return

    def _write(self, batch: EventBatch) -> None:
        before = self._sink.taken
        try:
            self._sink.write(batch)
        except SinkAway:
            if self._sink.taken > before:
                self._failures, self._progress_s = 0, monotonic()
            raise
        finally:
            self._sink.may_have_more |= bool(batch)

    def _cluster(self, *, begins_now: bool) -> str:
        try:
            return self._sink.cluster or self._cluster_of(begins_now)
        except EngineStopped as stopped:
            if stopped.code is not ExitCode.UNREACHABLE:
                raise
            raise SinkAway(f"the engine tells no events: {stopped}") from stopped

    def _opened(self) -> str | None:
        """Open the sink, once it can be."""
        until_s = monotonic() + self._patience_s
        while True:
            try:
                return self._sink.open()
            except SinkAway as away:
                self._sink.close()
                if monotonic() >= until_s:
                    raise EngineStopped(ExitCode.UNREACHABLE, f"nothing was carried: {away}") from away
                self._wait(str(away), until_s)

    def _patient_until_s(self, why: str) -> float:
        """Return until when to wait for a side that is away; raises `EngineStopped` once that is over."""
        until_s = self._progress_s + self._patience_s
        if monotonic() >= until_s:
            raise EngineStopped(ExitCode.UNREACHABLE, f"{NOT_ALL}: {why}")
        return until_s

    def _goes_on(self) -> None:
        self._failures, self._progress_s = 0, monotonic()
        if self._told:
            self._told = ""
            self._say("goes on")

    def _wait(self, why: str, until_s: float = math.inf, least_s: float = 0.0) -> None:
        """Say why, once, and wait: longer each time, at least so long, but not past `until_s`."""
        if why != self._told:
            self._told = why
            self._say(f"{why}; waits")
        pause_s = max(min(PAUSE_S_MIN * 2**self._failures, PAUSE_S_MAX), least_s)
        sleep(max(0.0, min(pause_s, until_s - monotonic())))
        self._failures = min(self._failures + 1, 30)


def say_on_stderr(line: str) -> None:
    """Tell the operator what the relay does."""
    click.echo(f"posting-engine relay: {as_text(line)}", err=True)


def _require_reached(cursor: str | None, end: dict[int, int]) -> None:
    """Raise `EngineStopped` if a group's events end before what was carried: by `end` alone, all would seem done."""
    for group, place in ({} if cursor is None else places_of(cursor)).items():
        if place.position > end.get(group, place.position):
            past = f"position {place.position} was carried, and group {group} ends at {end[group]}"
            raise EngineStopped(ExitCode.REFUSED, f"{past}: it was restored from a backup{ANEW}")


def _refused(fault: Fault) -> EngineStopped:
    words = f"the engine refuses to tell events: {fault}{ANEW if fault.field == 'begin' else ''}"
    return EngineStopped(ExitCode.REFUSED, words)


def require_same_history(client: Client, cursor: str, patience_s: float, else_said: str) -> None:
    """Raise `EngineStopped` where the engine has other events before a cursor than were carried, as after a restore;
    also where a group does not answer. Groups that the engine lacks, or the cursor, are not looked at."""
    until_s, end = monotonic() + patience_s, end_of(client, patience_s, else_said)
    _require_reached(cursor, end)
    places = {group: place for group, place in places_of(cursor).items() if group in end}
    if not places:
        return
    try:
        with closing(client.event_batches(cursor_of(places), wait_s=patience_s)) as batches:
            next(batches)  # by which a router only repeats the places
            unheard = set(places)
            while unheard and monotonic() < until_s:
                unheard.discard(next(batches).group)
    except Fault as fault:
        if fault.told.is_transient:
            raise
        raise _refused(fault) from fault


def end_of(client: Client, patience_s: float, else_said: str) -> dict[int, int]:
    """Return the position that each group has reached, once all of them answer. Raises `EngineStopped`, whose sentence
    begins with `else_said`."""
    until_s = monotonic() + patience_s
    while True:
        with closing(client.event_batches(None)) as batches:
            places = next(batches).places
        if not any(place.was_away for place in places.values()):
            return {group: place.position for group, place in places.items()}
        if monotonic() >= until_s:
            away = " and ".join(f"group {group}" for group, place in places.items() if place.was_away)
            words = f"{else_said}: how far {away} got cannot be told, as nobody answers there"
            raise EngineStopped(ExitCode.UNREACHABLE, words)
        sleep(PAUSE_S_MIN)


@contextmanager
def stopped_by_sigterm() -> Iterator[None]:
    """End clean at SIGTERM, as at Ctrl-C: what is under way is undone, and comes again. What comes twice at once, as
    from `timeout`, counts once: the second would cut that off."""
    first_s: float | None = None

    def stop(number: int, _frame: object) -> None:
        nonlocal first_s
        if first_s is not None and monotonic() - first_s < TWICE_S_MAX:
            return
        first_s = monotonic()
        raise (
            KeyboardInterrupt if number == signal.SIGINT else SystemExit(ExitCode.OK)
        )  # which nobody takes for a fault

    ends_by_ctrl_c = signal.getsignal(signal.SIGINT) is signal.default_int_handler  # else it is somebody else's affair
    numbers = (signal.SIGTERM, signal.SIGINT) if ends_by_ctrl_c else (signal.SIGTERM,)
    before = [(number, signal.signal(number, stop)) for number in numbers]
    try:
        yield
    finally:
        for number, handler in before:
            signal.signal(number, handler)


# Events of several groups, put in the order of booking while many come: as far as all groups have been told.
#
# What is held back is in memory alone. The cursor of what was taken says so, and it is told again after a failure.

MANY: Final = 4096
"""Events of one batch: so many come at once while more follow, but for bulk."""
BATCHES: Final = 8
"""So many such batches are merged at a time."""
HELD_MAX: Final = 32_768
"""Events of groups that are ahead of another one."""


class Merger:
    """Holds batches until they are taken."""

    def __init__(self) -> None:
        """Hold nothing."""
        self._held = list[Event]()
        self._last: EventBatch | None = None
        self._batches = 0
        self._is_calm = True

    def __bool__(self) -> bool:
        """Say whether events are held."""
        return bool(self._held)

    def add(self, batch: EventBatch) -> bool:
        """Hold a batch; return whether it is time to take some."""
        self._held += batch
        self._last, self._batches, self._is_calm = batch, self._batches + 1, len(batch) < MANY
        return self._is_calm or self._batches >= BATCHES

    def take(self, *, all_of_them: bool = False) -> tuple[list[Event], str | None]:
        """Return events in order, and the cursor behind them; None if nothing has come."""
        if self._last is None:
            return [], None
        events, self._batches = sorted(self._held, key=_time), 0
        newest = {event.group: event.timestamp for event in events}
        count = len(events)
        if not (self._is_calm or all_of_them):
            count = bisect_right(events, min(newest.values()), key=_time)
        if len(events) - count > HELD_MAX:
            count = len(events)
        taken, self._held = events[:count], events[count:]
        places = dict(self._last.places)
        for event in reversed(self._held):
            places[event.group] = event.before[event.group]
        ahead = {event.group for event in self._held}
        for event in taken:
            if event.group in ahead and event.position >= places[event.group].position:
                places[event.group] = Place(event.position + 1, event.timestamp)
        return taken, cursor_of(places)


def _time(event: Event) -> int:
    return event.timestamp
