"""Tests the changes of the chart of accounts and the period lock, and their repair after a restore."""

from datetime import date, datetime

import msgspec
import pytest

from engine.core.books import (
    Books,
    Chart,
    ChartCode,
    CodeDetails,
    PeriodLock,
    SetChart,
    SetPeriodLock,
    build_chart,
    complete_chart,
)
from engine.core.business_days import Calendar, CalendarState, ClosedDay
from engine.core.settings import decode_settings, encode_settings
from engine.core.settings_change import apply_settings_change, decode_change, encode_change, find_earliest_time_ns
from engine.settings.books import compute_lock_end
from engine.storage.archive.rebuild import plan_settings_changes
from tests.support.core.histories import settings

LOCK = PeriodLock(2, ClosedDay(date(2025, 11, 30).toordinal(), 1000))
CHART = Chart(3, complete_chart([ChartCode(1, "Cash", "asset")]))


def test_group_locks_only_a_day_that_has_ended_by_its_own_time():
    assert apply_settings_change(settings(), SetPeriodLock(LOCK), 1000) is None
    assert apply_settings_change(settings(), SetPeriodLock(LOCK), 1001).books.lock == LOCK


@pytest.mark.parametrize(
    "change",
    [SetPeriodLock(PeriodLock(2)), SetChart(Chart(3)), SetChart(Chart(4, (ChartCode(1, "", "", "credit", 1),)))],
)
def test_outdated_or_invalid_change_has_no_effect(change):
    assert apply_settings_change(msgspec.structs.replace(settings(), books=Books(CHART, LOCK)), change) is None


def test_settings_without_books_keep_the_format_of_the_previous_release():
    assert b"books" not in encode_settings(settings()) + msgspec.msgpack.encode(
        decode_settings(encode_settings(settings()))
    )


def test_chart_without_account_numbers_keeps_the_format_of_the_previous_release():
    chart = build_chart(3, CHART.codes, [CodeDetails(1, "1")])
    assert msgspec.to_builtins(chart) == {"version": 3, "codes": ([1, "Cash", "asset", "debit", None],)}


def test_restore_gives_every_group_the_newest_chart_and_lock():
    copies = [msgspec.structs.replace(settings(), books=books) for books in (Books(CHART), Books(lock=LOCK), Books())]
    for restored in copies:
        result = restored
        for change in plan_settings_changes("f" * 32, restored, copies):
            result = apply_settings_change(result, decode_change(encode_change(change)), find_earliest_time_ns(change))
        assert result.books == Books(CHART, LOCK)


@pytest.mark.parametrize(
    ("zone", "end"), [("Europe/Berlin", "2025-12-01T00:00Z"), ("America/New_York", "2025-12-01T05:00Z")]
)
def test_lock_covers_the_day_in_both_calendars(zone, end):
    through = compute_lock_end(CalendarState(Calendar(1, zone)), date(2025, 11, 30).toordinal())
    assert through.cut_ns + 1 == int(datetime.fromisoformat(end).timestamp()) * 10**9
    assert not through.covers(ClosedDay(through.day + 1, 0).date_ns)
