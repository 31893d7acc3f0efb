"""Business days: until when each one that is closed went, and the calendar that says when they end.

A day's *cut* is its last nanosecond. What is booked at or before it belongs to the day, in every group: a transfer
between groups is booked at one time in all of them. Groups take over a close only once their time is past the cut, so
that none books anything into a closed day.

Callers date a transfer by a time, or by a date, which is midnight UTC. A date means the business day of that name,
wherever its zone has its midnight.
"""

from bisect import bisect_left, bisect_right
from datetime import date
from typing import Final

import msgspec

DAY_NS: Final = 86_400 * 10**9
_EPOCH: Final = date(1970, 1, 1).toordinal()
HOLIDAYS_MAX: Final = 2_000
ZONE_CHARACTERS_MAX: Final = 64
MIDNIGHT: Final = 24 * 60
"""The end of a day, in minutes."""
WEEKDAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")


class Calendar(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """When business days end. Days without business belong to the next business day."""

    version: int = 0
    """How often it was changed: the greatest one holds."""
    zone: str = "UTC"
    """A name of the time zone database."""
    ends: int = MIDNIGHT
    """Minutes behind midnight, by the clocks of the zone."""
    weekend: tuple[int, ...] = ()
    """ISO weekdays without business, ascending: 6 is Saturday."""
    holidays: tuple[int, ...] = ()
    """Days without business, as `date.toordinal` counts them, ascending."""

    def has_business(self, day: int) -> bool:
        """Whether a day, by its ordinal, is a business day."""
        return day not in self.holidays and (day - 1) % 7 + 1 not in self.weekend


class ClosedDay(msgspec.Struct, frozen=True, array_like=True):
    """A business day whose books nobody changes any more."""

    day: int
    """As `date.toordinal` counts."""
    cut_ns: int
    """Its last nanosecond, UTC."""

    @property
    def date_ns(self) -> int:
        """How callers write its date."""
        return max(0, self.day - _EPOCH) * DAY_NS

    @property
    def bounds(self) -> tuple[int, int]:
        """The latest time, and the latest date, that belong to it, in ns: as the kernel has them."""
        return self.cut_ns, self.date_ns

    def has(self, effective_ns: int) -> bool:
        """Whether a transfer of that date or time belongs to this day, or an earlier one."""
        return effective_ns <= (self.cut_ns if effective_ns % DAY_NS else self.date_ns)


NEVER: Final = ClosedDay(0, 0)


class Days(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The calendar and the closed days of a cluster, the same in every group's log once a change has reached all."""

    calendar: Calendar = Calendar()
    closed: tuple[ClosedDay, ...] = ()
    """Ascending."""

    @property
    def last(self) -> ClosedDay:
        """The last closed day; if none was closed, one before all transfers."""
        return self.closed[-1] if self.closed else NEVER


class CloseDay(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="close day"):
    """Closes a business day."""

    closed: ClosedDay


class SetCalendar(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set calendar"):
    """Takes over a calendar that is newer than the group's own."""

    calendar: Calendar


class DayEnds(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set day ends"):
    """When the days of the calendar end, as a leader's time zone database had it: apply looks into none. Logged where
    there are limits over time, and leaves no row. Until then days end by UTC."""

    shifts: tuple[tuple[int, int], ...]
    """(day, seconds), ascending: from that day on, each ends so long behind the midnight UTC that begins its date."""


def periods_at(days: Days, ends: DayEnds | None, time_ns: int) -> tuple[int, int]:
    """Return the last nanosecond of the business day that is open at a time, and of the last one of its month."""
    calendar = days.calendar
    shifts = ends.shifts if ends is not None and ends.shifts else ((0, calendar.ends * 60),)

    def cut_ns(day: int) -> int:
        _, seconds = shifts[max(0, bisect_right(shifts, day, key=lambda one: one[0]) - 1)]
        return (day - _EPOCH) * DAY_NS + seconds * 10**9 - 1

    day = time_ns // DAY_NS + _EPOCH - 2  # no zone is two days behind
    if days.last.cut_ns < time_ns:  # a closed day is over, though a later calendar may say otherwise
        day = max(day, days.last.day + 1)
    while cut_ns(day) < time_ns or not calendar.has_business(day):
        day += 1
    month = date.fromordinal(day).month
    rest = (one for one in range(day, day + 31) if date.fromordinal(one).month == month)
    return cut_ns(day), cut_ns(max(filter(calendar.has_business, rest)))


def day_begins(days: Days, ends: DayEnds | None, time_ns: int) -> int:
    """Return the first nanosecond of the business day that is open at a time; that time, until a zone's are logged."""
    if ends is None and days.calendar.zone != "UTC":
        return time_ns
    until_ns, _ = periods_at(days, ends, time_ns)
    first_ns = days.last.cut_ns + 1
    return bisect_left(range(time_ns), until_ns, first_ns, key=lambda at_ns: periods_at(days, ends, at_ns)[0])


def month_ends(days: Days, ends: DayEnds | None, until_ns: int) -> int:
    """Return the last nanosecond of the month that by another calendar lasts until a time: both share its middle."""
    if until_ns <= days.last.cut_ns:
        return until_ns
    return periods_at(days, ends, max(0, until_ns - 15 * DAY_NS))[1]


def days_behind(days: Days, change: CloseDay | SetCalendar, time_ns: int) -> Days:
    """Return the days behind a change at a group's time; as they were if it is not to be, or not yet."""
    replace = msgspec.structs.replace
    if isinstance(change, SetCalendar):
        return replace(days, calendar=change.calendar) if change.calendar.version > days.calendar.version else days
    day, cut_ns = change.closed.day, change.closed.cut_ns
    follows = not days.closed or (day > days.closed[-1].day and cut_ns > days.closed[-1].cut_ns)
    return replace(days, closed=(*days.closed, change.closed)) if follows and 0 < cut_ns < time_ns else days


def encode_days(days: Days) -> bytes:
    """Msgpack, as nodes tell them to each other and to routers; nothing where there is nothing to tell."""
    return b"" if days == Days() else msgspec.msgpack.encode(days)


def decode_days(data: bytes) -> Days:
    """Inverse of `encode_days`; those who know of no days say nothing."""
    return msgspec.msgpack.decode(data, type=Days) if data else Days()


def described_days(days: Days) -> dict[str, str]:
    """Return the calendar and the last closed day by the name of the setting, as text; nothing where there is none."""
    told = {}
    if days.calendar.version:
        one = days.calendar
        free = [WEEKDAYS[weekday - 1] for weekday in one.weekend] + [day_text(day) for day in one.holidays]
        without = f", without {', '.join(free)}" if free else ""
        told["business days"] = f"until {one.ends // 60:02}:{one.ends % 60:02} {one.zone}{without}"
    if days.closed:
        told["closed through"] = day_text(days.closed[-1].day)
    return told


def day_text(day: int) -> str:
    """Return a day, by its ordinal, as in 2026-12-17."""
    return date.fromordinal(day).isoformat()
