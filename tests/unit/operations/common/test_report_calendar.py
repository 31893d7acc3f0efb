"""Tests that the dates of a report start where the business days, or UTC days, start."""

import random
from datetime import date, timedelta
from itertools import product

import msgspec
import pytest

from engine.core.business_days import Calendar, CalendarState, ClosedDay, keep_locked_days
from engine.settings.days import business_day_at, calendar_message, compute_cutoff, day_message, days_message
from operations.common.report_calendar import ReportCalendar
from operations.common.values import day_start_ns, parse_time
from postingengine.common.spelling import TIME_NS_MAX
from postingengine.days import decode_days
from postingengine.v1.admin_service_pb2 import BusinessDay, BusinessDays

BERLIN = Calendar(1, "Europe/Berlin", 18 * 60, (6, 7), (date(2026, 4, 3).toordinal(),))
ZONES = ("UTC", "Europe/Berlin", "America/New_York", "Pacific/Auckland", "Asia/Kolkata")


def build_days(calendar: Calendar, *closed: ClosedDay) -> BusinessDays:
    return BusinessDays(calendar=calendar_message(calendar), closed=map(day_message, closed), next=BusinessDay())


@pytest.mark.parametrize(
    ("day", "start"),
    [
        ("2026-03-27", "2026-03-26T17:00Z"),
        ("2026-03-28", "2026-03-27T17:00Z"),
        ("2026-03-30", "2026-03-27T17:00Z"),
        ("2026-03-31", "2026-03-30T16:00Z"),
        ("2026-04-06", "2026-04-02T16:00Z"),
    ],
    ids=["winter", "Saturday", "Monday", "summer", "after a holiday"],
)
def test_business_date_starts_after_the_cutoff_of_the_previous_business_day(day: str, start: str) -> None:
    days = build_days(BERLIN)
    for calendar in (ReportCalendar(days), ReportCalendar.from_client_days(decode_days(days))):
        assert calendar.resolve_date(date.fromisoformat(day)) == parse_time(start)
        assert calendar.describe().endswith(f"{day} starts at {start[:-1]}:00Z")
    assert ReportCalendar().resolve_date(date.fromisoformat(day)) == parse_time(day)


def test_closed_day_keeps_its_cutoff_after_the_calendar_has_changed() -> None:
    saturday = date(2026, 3, 28)
    closed = [compute_cutoff(Calendar(), saturday.toordinal() + offset) for offset in (-1, 0)]
    calendar = ReportCalendar(build_days(BERLIN, *closed))
    starts = [calendar.resolve_date(saturday + timedelta(offset)) for offset in range(-1, 4)]
    expected = ["2026-03-26T17:00Z", "2026-03-28", "2026-03-29", "2026-03-29", "2026-03-30T16:00Z"]
    assert starts == [*map(parse_time, expected)]


@pytest.mark.parametrize("zone", ZONES)
def test_dates_divide_bookings_and_value_dates_as_closing_the_days_does(zone: str) -> None:
    rng = random.Random(zone)
    for _ in range(100):
        rules = Calendar(1, zone, rng.choice((60, 9 * 60, 17 * 60, 24 * 60)), rng.choice(((), (6, 7))))
        calendar, day = ReportCalendar(build_days(rules)), date(2026, 1, 1) + timedelta(rng.randrange(365))
        start_ns = calendar.resolve_date(day)
        assert business_day_at(rules, start_ns - 1) < day.toordinal() <= business_day_at(rules, start_ns)
        previous = compute_cutoff(rules, business_day_at(rules, start_ns - 1))
        value_dates = [day_start_ns(day + timedelta(offset)) for offset in range(-5, 3)]
        if all(previous.covers(value_ns) == (value_ns < start_ns) for value_ns in value_dates):
            assert calendar.resolve_date(day, "value") == start_ns
        else:
            start_ns = calendar.resolve_date(day, "value")
            assert all(previous.covers(value_ns) == (value_ns < start_ns) for value_ns in value_dates)
            assert calendar.describe().endswith("do not separate value dates")


@pytest.mark.parametrize("seed", range(20))
def test_locked_days_keep_their_starts_through_any_changes_of_the_calendar(seed: int) -> None:
    rng, first, calendar = random.Random(seed), date(2026, 1, 1), Calendar()
    locked_count, starts = 0, dict[tuple[date, str], int]()
    for _ in range(8):
        holidays = tuple(sorted(rng.sample(range(first.toordinal(), first.toordinal() + 60), 8)))
        rules = Calendar(1, rng.choice(ZONES[:2]), rng.choice((1080, 1440)), rng.choice(((), (6, 7))), holidays)
        locked_day = first.toordinal() + locked_count - 1
        calendar = keep_locked_days(calendar, rules, locked_day)
        assert keep_locked_days(calendar, rules, locked_day) == calendar, "a repeated change has no effect"
        assert all(calendar.find_rules(locked_day + offset) is calendar for offset in (1, 30))
        locked_count += rng.randrange(8)
        report_calendar = ReportCalendar.from_client_days(decode_days(days_message(CalendarState(calendar))))
        for key in product((first + timedelta(offset) for offset in range(locked_count + 1)), ("booked", "value")):
            assert starts.setdefault(key, report_calendar.resolve_date(*key)) == report_calendar.resolve_date(*key)


def test_calendar_that_agrees_on_the_locked_days_keeps_the_format_of_the_previous_release() -> None:
    later = msgspec.structs.replace(BERLIN, holidays=(*BERLIN.holidays, date(2026, 12, 25).toordinal()))
    assert b"earlier" not in msgspec.msgpack.encode(keep_locked_days(BERLIN, later, date(2026, 11, 30).toordinal()))


@pytest.mark.parametrize(
    ("last", "start"),
    [
        ("2026-03-31", "2025-12-31T17:00Z"),
        ("2025-12-31T17:00Z", "2025-12-31T17:00Z"),
        ("2025-12-31T16:59Z", "2024-12-31T17:00Z"),
    ],
)
def test_year_starts_after_the_last_cutoff_of_the_previous_year(last: str, start: str) -> None:
    assert ReportCalendar(build_days(BERLIN)).resolve_year_start(parse_time(last), "booked") == parse_time(start)


def test_extreme_dates_stay_within_the_times_that_the_engine_accepts() -> None:
    calendar = ReportCalendar(build_days(Calendar(1, "America/New_York")))
    for day in (date(1900, 1, 1), date(1970, 1, 2)):
        assert calendar.resolve_date(day) == day_start_ns(day)
    assert calendar.resolve_date(date(2262, 4, 12)) == TIME_NS_MAX


def test_unknown_time_zone_is_reported_with_a_remedy() -> None:
    with pytest.raises(ValueError, match="'Mars/Olympus': update tzdata"):
        ReportCalendar(build_days(Calendar(1, "Mars/Olympus"))).resolve_date(date(2026, 1, 1))
