"""Tests merging the events of several groups into one time-ordered stream that can resume after any event."""

import random
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from engine.exit_codes import EngineStopped
from operations.common.event_stream import merge_by_time, read_batches_until
from postingengine import EventBatch, EventKind
from postingengine.common.rows import EVENT_RECORD
from postingengine.events import Place, places_of
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse
from tests.support.seeds import seeds

GROUPS = 3


class Booked(NamedTuple):
    time: int
    group: int
    position: int


def journals(rng: random.Random) -> list[list[Booked]]:
    """What happened in each group; at times in several at once."""
    return [
        [Booked(time, group, at) for at, time in enumerate(sorted(rng.sample(range(1, 60), rng.randrange(30))))]
        for group in range(GROUPS)
    ]


def batch_of(before: dict[int, Place], events: list[Booked], to: Booked | None, group: int) -> EventBatch:
    packed = b"".join(
        EVENT_RECORD.pack(*(bytes(16),) * 3, 0, 0, bytes(16), bytes(16), 0, one.time, 1, 0, 0, EventKind.POST, 0, 1, 0)
        for one in events
    )
    place = before[group] if to is None else Place(to.position + 1, to.time)
    answer = SubscribeResponse(
        group=group,
        positions=b"".join(one.position.to_bytes(8, "little") for one in events),
        next=[GroupPosition(group=group, position=place.position, time=place.time)],
        as_of=0 if to is None else to.time,
    )
    return EventBatch(answer, packed, before)


def told(booked: list[list[Booked]], begin: dict[int, Place], rng: random.Random) -> Iterator[EventBatch]:
    """Tell the groups' events in parts, whichever group is quicker; the last one of each is not asked for."""
    places = dict(begin)
    yield batch_of(places, [], None, 0)
    while any(places[group].position < len(events) for group, events in enumerate(booked)):
        group = rng.choice([group for group in range(GROUPS) if places[group].position < len(booked[group])])
        part = booked[group][places[group].position :][: rng.randrange(1, 9)]
        batch = batch_of(places, [one for one in part if one.position % 5], part[-1], group)
        yield batch
        places = dict(batch.places)


@pytest.mark.parametrize("seed", seeds(10, 100))
def test_merged_events_are_time_ordered_and_resume_from_any_cursor(seed: int) -> None:
    rng = random.Random(seed)
    booked = journals(rng)
    end = {group: max(0, len(events) - rng.randrange(3)) for group, events in enumerate(booked)}
    begin = {group: Place(0, 0) for group in range(GROUPS)}
    wanted = sorted(one for of in booked for one in of if one.position % 5 and one.position < end[one.group])
    found = list(merge_by_time(told(booked, begin, rng), end))
    assert [(one.timestamp, one.group, one.position) for one in found] == wanted
    for number in rng.sample(range(len(found)), min(4, len(found))):
        rest = merge_by_time(told(booked, places_of(found[number].cursor), rng), end)
        assert [(one.timestamp, one.group, one.position) for one in rest] == wanted[number + 1 :]


def test_event_stream_fails_if_a_group_stops_sending_before_the_end() -> None:
    events = [[Booked(10 * at, group, at) for at in range(1, 9)] for group in range(2)]
    places = {0: Place(0, 0), 1: Place(0, 0)}
    batches = [batch_of(places, [], None, 0)]
    for group, at in ((0, 2), (1, 2), (0, 4), (0, 5), (0, 6), (1, 7)):
        batches.append(batch_of(dict(batches[-1].places), [], events[group][at], group))
    end = {0: 5, 1: 8}
    assert len(list(read_batches_until(batches, end, 3600.0, "not all"))) == len(batches)
    found = list[EventBatch]()
    with pytest.raises(EngineStopped, match="not all: group 1 stopped sending events"):
        found.extend(read_batches_until(batches, end, 0.0, "not all"))
    assert len(found) == 5, "the last mark of the other group came in vain"
