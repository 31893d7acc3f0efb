"""Samples the transfers of a period for `groups add --check` and `groups advise`.

Every group's journal rows of the period are divided into equal parts, and one window of rows is read at a random
position in each part. Every row thus has the same chance, so a busy minute or group weighs more than a quiet one. The
cost does not grow with the period. A chain belongs to the window that has its first leg.
"""

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain, dropwhile, takewhile
from typing import Final, NamedTuple

from engine.core.bounds import CHAIN_LEGS_MAX
from operations.common.cluster_reader import ClusterReader
from operations.common.event_stream import find_cursors, read_batches_until
from operations.common.values import format_timestamp
from postingengine import Client, Event, EventKind
from postingengine.events import Place, cursor_of
from postingengine.following import Wanted
from postingengine.v1.admin_service_pb2 import UnreachableGroup

WINDOWS: Final = 100
"""The windows of all groups together. Each costs one event stream."""


class Window(NamedTuple):
    """Consecutive rows of one group's journal."""

    group: int
    positions: range


class EventSample(NamedTuple):
    """The transfers that were read, and the part of the period that they cover."""

    events: list[Event]
    """The legs of each chain follow each other."""
    begin_ns: int
    period_rows: int
    windows: list[Window]
    unavailable: list[UnreachableGroup]
    """The groups whose rows are missing from the sample and from `period_rows`."""

    @property
    def read_rows(self) -> int:
        """The number of journal rows in the windows."""
        return sum(len(window.positions) for window in self.windows)

    def to_json(self) -> dict[str, object]:
        """Return the description of the sample for `--json`."""
        first, last = self._format_time_range()
        return {
            "from": format_timestamp(self.begin_ns),
            "period_rows": self.period_rows,
            "read_rows": self.read_rows,
            "windows": len(self.windows),
            "transfers": len(self.events),
            "first": first,
            "last": last,
        }

    def describe(self) -> str:
        """Return a sentence that says which rows were read."""
        rows = f"{self.period_rows} journal rows since {format_timestamp(self.begin_ns) or 'the first row'}"
        if self.read_rows < self.period_rows:
            rows = f"{self.read_rows} of the {rows}, in {len(self.windows)} windows across that period"
        else:
            rows = f"all {rows}"
        first, last = self._format_time_range()
        return f"read {rows}: {len(self.events)} transfers" + (f", booked from {first} to {last}" if first else "")

    def _format_time_range(self) -> tuple[str | None, str | None]:
        times_ns = [event.timestamp for event in self.events]
        return (format_timestamp(min(times_ns)), format_timestamp(max(times_ns))) if times_ns else (None, None)


def plan_windows(periods: Mapping[int, range], rows_max: int) -> list[Window]:
    """Return windows of about `rows_max` rows in all, within each group's journal positions in `periods`."""
    period_rows = sum(map(len, periods.values()))
    if period_rows <= rows_max:
        return [Window(group, positions) for group, positions in periods.items() if positions]
    # Windows at equal distances could always hit, or always miss, a job that runs every minute.
    windows, rng = list[Window](), random.Random(0)
    for group, positions in periods.items():
        rows = len(positions) * rows_max // period_rows
        count = min(rows, max(1, WINDOWS * len(positions) // period_rows))
        for index in range(count):
            part = positions[len(positions) * index // count : len(positions) * (index + 1) // count]
            size = min(len(part), rows * (index + 1) // count - rows * index // count)
            offset = rng.randint(0, len(part) - size)
            windows.append(Window(group, part[offset : offset + size]))
    return windows


def select_chains(events: Iterable[Event], positions: range) -> Iterator[Event]:
    """Yield the transfers and whole chains that begin in a window. `events` must start at its first position."""
    from_first_leg = dropwhile(lambda event: event.leg, events)
    return takewhile(lambda event: event.leg or event.position < positions.stop, from_first_leg)


def sample_events(
    client: Client, cluster: ClusterReader, begin_ns: int, kinds: Sequence[EventKind], rows_max: int
) -> EventSample:
    """Sample the events of these kinds from `begin_ns` until now. Raises `Fault` or `EngineStopped`."""
    begins, ends = (find_cursors(client, cluster, begin, Wanted()) for begin in (begin_ns, None))
    periods = {
        group: range(begins[group].position, end.position)
        for group, end in ends.items()
        if group in begins and not (begins[group].was_away or end.was_away)
    }
    windows, events = plan_windows(periods, rows_max), list[Event]()
    for group, positions in windows:
        cursor = cursor_of({group: Place(positions.start, 0)})
        end = {group: min(positions.stop + CHAIN_LEGS_MAX, periods[group].stop)}
        with closing(client.event_batches(cursor, groups=[group], kinds=kinds, wait_s=cluster.deadline_s)) as stream:
            batches = read_batches_until(stream, end, cluster.deadline_s, "the sample is incomplete")
            # A subscription to the cluster's first group also receives the events of the groups that were added later.
            own_batches = (batch for batch in batches if batch.group == group)
            events += select_chains(chain.from_iterable(own_batches), positions)
    unavailable = [UnreachableGroup(group=group) for group in ends if group not in periods]
    return EventSample(events, begin_ns, sum(map(len, periods.values())), windows, unavailable)
