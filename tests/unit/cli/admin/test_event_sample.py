"""Tests which journal rows and chains a sample of a period contains."""

from itertools import pairwise
from types import SimpleNamespace

import pytest

from cli.admin.event_sample import WINDOWS, Window, plan_windows, sample_events, select_chains
from postingengine.events import Place, places_of


def test_short_period_is_read_completely() -> None:
    periods = {0: range(5, 50), 1: range(9, 9), 2: range(55)}
    assert plan_windows(periods, 100) == [Window(0, range(5, 50)), Window(2, range(55))]


@pytest.mark.parametrize("scale", [1, 7, 10**9])
def test_windows_cover_each_tenth_of_each_group_in_proportion_to_its_rows(scale: int) -> None:
    periods = {0: range(17, 17 + 30_000 * scale), 1: range(70_000 * scale)}
    windows = plan_windows(periods, 10_000)
    assert len(windows) == WINDOWS
    for group, rows_per_tenth in ((0, 300), (1, 700)):
        period, parts = periods[group], [window.positions for window in windows if window.group == group]
        assert all(earlier.stop <= later.start for earlier, later in pairwise(parts))
        tenths = [(position - period.start) * 10 // len(period) for part in parts for position in part]
        assert [tenths.count(tenth) for tenth in range(10)] == [rows_per_tenth] * 10


def test_windows_do_not_fall_into_step_with_a_periodic_job() -> None:
    positions = [position for window in plan_windows({0: range(10**6)}, 10_000) for position in window.positions]
    assert 0.15 < sum(position % 10_000 < 3000 for position in positions) / len(positions) < 0.45


@pytest.mark.parametrize("rows_max", [1, 99, 1000])
def test_windows_never_exceed_the_limit_or_the_period(rows_max: int) -> None:
    positions = [position for window in plan_windows({0: range(1001)}, rows_max) for position in window.positions]
    assert 0.9 * rows_max <= len(set(positions)) == len(positions) <= rows_max
    assert set(positions) <= set(range(1001))


class Batch(list):
    """The events of one group from a position until the end of a journal of 1,000 rows."""

    def __init__(self, group: int, position: int) -> None:
        super().__init__(SimpleNamespace(group=group, position=row, leg=0) for row in range(position, 1000))
        self.group, self.places = group, {group: Place(1000, 1)}


def stream_like_a_router(begin, *, groups, **_):
    """Stream from a cluster whose group 1 was added later, and whose group 2 is unavailable."""
    if not isinstance(begin, str):
        place = Place(1000, 1) if begin is None else Place(0, 0)
        yield SimpleNamespace(places={0: place, 1: place, 2: Place(0, 1)})
        return
    ((group, place),) = places_of(begin).items()
    if groups == [0]:
        added_batch = Batch(1, 0)
        added_batch.places[0] = place
        yield added_batch
    yield Batch(group, place.position)


def test_sample_has_only_the_events_of_its_windows_and_names_the_unavailable_groups() -> None:
    cluster = SimpleNamespace(undescribed_groups=[SimpleNamespace(group=2)], deadline_s=60)
    sample = sample_events(SimpleNamespace(event_batches=stream_like_a_router), cluster, 1, [], 200)
    rows = [(group, position) for group, positions in sample.windows for position in positions]
    assert [(event.group, event.position) for event in sample.events] == rows
    assert (len(rows), sample.period_rows, [group.group for group in sample.unavailable]) == (200, 2000, [2])


def test_chain_belongs_completely_to_the_window_with_its_first_leg() -> None:
    events = [SimpleNamespace(position=position, leg=leg) for position, leg in enumerate([1, 2, 0, 0, 1, 2, 0], 10)]
    assert [event.position for event in select_chains(events, range(10, 14))] == [12, 13, 14, 15]
