"""The business calendar, and the business days that have been closed.

A day's *cutoff* is its last nanosecond. A transfer booked at or before the cutoff belongs to that day in every group,
because a cross-group transfer has the same booking time in all its groups. A group closes a day only after its own time
has passed the cutoff, so that it never books into a closed day.

Callers date a transfer with either a time or a date. A date is encoded as midnight UTC, and means the business day of
that name regardless of the calendar's time zone.
"""

from bisect import bisect_left, bisect_right
from datetime import date
from typing import Final

import msgspec

DAY_NS: Final = 86_400 * 10**9
_EPOCH: Final = date(1970, 1, 1).toordinal()
HOLIDAYS_MAX: Final = 2_000
ZONE_CHARACTERS_MAX: Final = 64
MIDNIGHT_MINUTES: Final = 24 * 60
"""The end of a calendar day, in minutes after its start."""
WEEKDAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")


class Calendar(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Defines when business days end. Weekends and holidays belong to the next business day."""

    version: int = 0
    """The number of times that the business calendar has changed. The calendar with the highest version wins."""
    zone: str = "UTC"
    """The name of the time zone in the IANA database."""
    ends: int = MIDNIGHT_MINUTES
    """The time at which a business day ends, in minutes after local midnight."""
    weekend: tuple[int, ...] = ()
    """The ISO weekdays that are not business days, in ascending order. Saturday is 6."""
    holidays: tuple[int, ...] = ()
    """The holidays as `date.toordinal` numbers, in ascending order."""
    earlier: tuple[tuple[int, Calendar], ...] | msgspec.UnsetType = msgspec.UNSET
    """The replaced calendars that still apply to locked days, oldest first, each after the last of its days.

    The field is unset if there are none, because it needs log record version 23.
    """

    def find_rules(self, day: int) -> Calendar:
        """Return the calendar that applies to the day with this ordinal."""
        return next((rules for last_day, rules in self.earlier or () if day <= last_day), self)

    def is_business_day(self, day: int) -> bool:
        """Return whether the day with this ordinal is a business day."""
        rules = self.find_rules(day)
        return day not in rules.holidays and (day - 1) % 7 + 1 not in rules.weekend


def keep_locked_days(before: Calendar, after: Calendar, locked_day: int) -> Calendar:
    """Return the calendar `after`, except that the days up to the ordinal `locked_day` keep their ends in `before`."""

    def restrict(rules: Calendar, days: range) -> Calendar:
        return Calendar(0, rules.zone, rules.ends, rules.weekend, tuple(day for day in rules.holidays if day in days))

    spans = list[tuple[range, Calendar]]()
    for last_day, rules in (*(before.earlier or ()), (locked_day, before)):
        if days := range(spans[-1][0].stop if spans else 1, min(last_day, locked_day) + 1):
            spans.append((days, restrict(rules, days)))
    while spans and spans[-1][1] == restrict(after, spans[-1][0]):
        spans.pop()
    earlier = list[tuple[int, Calendar]]()
    for days, rules in spans:  # Calendars that differ only in their holidays are joined, which keeps the list short.
        is_joined = earlier and restrict(earlier[-1][1], range(0)) == restrict(rules, range(0))
        holidays = (*earlier.pop()[1].holidays, *rules.holidays) if is_joined else rules.holidays
        earlier.append((days[-1], msgspec.structs.replace(rules, holidays=holidays)))
    return msgspec.structs.replace(after, earlier=tuple(earlier) or msgspec.UNSET)


class ClosedDay(msgspec.Struct, frozen=True, array_like=True):
    """A business day that has been closed, with its cutoff time."""

    day: int
    """The date as a `date.toordinal` number."""
    cut_ns: int
    """The day's cutoff: its last nanosecond, in UTC."""

    @property
    def date_ns(self) -> int:
        """The day's date as callers encode it: midnight UTC, in nanoseconds."""
        return max(0, self.day - _EPOCH) * DAY_NS

    @property
    def bounds(self) -> tuple[int, int]:
        """The day's last nanosecond and its date (midnight UTC), both as nanosecond timestamps, in the order in which
        the kernel stores them.
        """
        return self.cut_ns, self.date_ns

    def covers(self, effective_ns: int) -> bool:
        """Return whether a transfer with this effective date or time belongs to this day or an earlier one."""
        return effective_ns <= (self.cut_ns if effective_ns % DAY_NS else self.date_ns)


NO_CLOSED_DAY: Final = ClosedDay(0, 0)


class CalendarState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A cluster's business calendar and closed days. Every group logs its own copy."""

    calendar: Calendar = Calendar()
    closed: tuple[ClosedDay, ...] = ()
    """The closed days, in ascending order."""

    @property
    def last_closed(self) -> ClosedDay:
        """The most recently closed day, or `NO_CLOSED_DAY` if no day has been closed."""
        return self.closed[-1] if self.closed else NO_CLOSED_DAY


class CloseDay(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="close day"):
    """A logged change that closes a business day."""

    closed: ClosedDay


class CloseDays(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="close days"):
    """A logged change that closes several business days, in ascending order. It needs format level 9."""

    closed: tuple[ClosedDay, ...]


class SetCalendar(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set calendar"):
    """A logged change that replaces the business calendar if the new calendar has a higher version."""

    calendar: Calendar


class DayEnds(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set day ends"):
    """A logged change with the end times of business days, which the leader computed from its time zone database.

    The times are logged because applying a record must not read a host's time zone database. The leader logs them only
    if the group has velocity limits, and the change writes no journal row. Until the times are logged, days end in UTC.
    """

    shifts: tuple[tuple[int, int], ...]
    """The end times of business days, as ascending pairs (day ordinal, seconds).

    Each pair applies from its day onward. A day ends the pair's number of seconds after 00:00 UTC of that day's date.
    """


def find_period_ends(days: CalendarState, day_ends: DayEnds | None, time_ns: int) -> tuple[int, int]:
    """Return the last nanosecond of the business day that is open at `time_ns`, and of that month's last
    business day.
    """
    calendar = days.calendar
    shifts = day_ends.shifts if day_ends is not None and day_ends.shifts else ((0, calendar.ends * 60),)

    def cut_ns(day: int) -> int:
        _, seconds = shifts[max(0, bisect_right(shifts, day, key=lambda shift: shift[0]) - 1)]
        return (day - _EPOCH) * DAY_NS + seconds * 10**9 - 1

    day = time_ns // DAY_NS + _EPOCH - 2  # No time zone is two days behind UTC.
    if days.last_closed.cut_ns < time_ns:  # A closed day stays closed, even if a newer calendar would end it later.
        day = max(day, days.last_closed.day + 1)
    while cut_ns(day) < time_ns or not calendar.is_business_day(day):
        day += 1
    month = date.fromordinal(day).month
    remaining_days = (ordinal for ordinal in range(day, day + 31) if date.fromordinal(ordinal).month == month)
    return cut_ns(day), cut_ns(max(filter(calendar.is_business_day, remaining_days)))


def find_day_start(days: CalendarState, day_ends: DayEnds | None, time_ns: int) -> int:
    """Return the first nanosecond of the business day that is open at `time_ns`.

    Returns `time_ns` itself if the calendar is not in UTC and its day ends have not been logged yet.
    """
    if day_ends is None and days.calendar.zone != "UTC":
        return time_ns
    until_ns, _ = find_period_ends(days, day_ends, time_ns)
    first_ns = days.last_closed.cut_ns + 1
    return bisect_left(range(time_ns), until_ns, first_ns, key=lambda at_ns: find_period_ends(days, day_ends, at_ns)[0])


def find_month_end(days: CalendarState, day_ends: DayEnds | None, until_ns: int) -> int:
    """Return the new end of a business month after the calendar has changed.

    `until_ns` is the month's end under the earlier calendar. The month is identified by its middle, on which both
    calendars agree.
    """
    if until_ns <= days.last_closed.cut_ns:
        return until_ns
    return find_period_ends(days, day_ends, max(0, until_ns - 15 * DAY_NS))[1]


def apply_days_change(days: CalendarState, change: CloseDay | CloseDays | SetCalendar, time_ns: int) -> CalendarState:
    """Return the calendar state after closing days or replacing the calendar at `time_ns`.

    Days that are already closed are skipped. If any day has not ended, no day is closed, because readers of the
    settings' history repeat a change without its time.
    """
    replace = msgspec.structs.replace
    if isinstance(change, SetCalendar):
        return replace(days, calendar=change.calendar) if change.calendar.version > days.calendar.version else days
    closed = list(days.closed)
    for day in change.closed if isinstance(change, CloseDays) else (change.closed,):
        if not 0 < day.cut_ns < time_ns:
            return days
        if not closed or (day.day > closed[-1].day and day.cut_ns > closed[-1].cut_ns):
            closed.append(day)
    return replace(days, closed=tuple(closed))


def encode_days(days: CalendarState) -> bytes:
    """Encode the calendar and closed days as msgpack for other nodes and routers.

    The default value encodes as no bytes.
    """
    return b"" if days == CalendarState() else msgspec.msgpack.encode(days)


def decode_days(data: bytes) -> CalendarState:
    """Decode the business calendar and closed days from msgpack.

    Empty input, which older engines also send, gives the default value.
    """
    return msgspec.msgpack.decode(data, type=CalendarState) if data else CalendarState()


def describe_days(days: CalendarState) -> dict[str, str]:
    """Return the calendar and the last closed day as text, keyed by setting name. Unset values are omitted."""
    descriptions = {}
    if days.calendar.version:
        descriptions["business days"] = _describe_calendar(days.calendar)
    for last_day, rules in days.calendar.earlier or ():
        descriptions[f"business days through {format_day_ordinal(last_day)}"] = _describe_calendar(rules)
    if days.closed:
        descriptions["closed through"] = format_day_ordinal(days.closed[-1].day)
    return descriptions


def _describe_calendar(calendar: Calendar) -> str:
    days_off = [*(WEEKDAYS[weekday - 1] for weekday in calendar.weekend), *map(format_day_ordinal, calendar.holidays)]
    exceptions_text = f", without {', '.join(days_off)}" if days_off else ""
    return f"until {calendar.ends // 60:02}:{calendar.ends % 60:02} {calendar.zone}{exceptions_text}"


def format_day_ordinal(day: int) -> str:
    """Format a day's ordinal as an ISO date, such as 2026-12-17."""
    return date.fromordinal(day).isoformat()
