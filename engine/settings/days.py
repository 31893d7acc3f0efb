"""Closing business days, and changing their calendar, in every group of a running cluster.

The first group decides, as for ledgers and roles: its log has one order of what several operators ask for, and the
others get what it has. A group takes a close over once its own time is past the day's cut; so whatever it decides from
then on belongs to a later day, and what another group decides is booked at that group's time.

A group that is away gets what it lacks when somebody repeats the request, or closes the next day.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta, tzinfo
from datetime import time as time_of_day
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

import msgspec

from engine.core.business_days import (
    DAY_NS,
    HOLIDAYS_MAX,
    MIDNIGHT,
    ZONE_CHARACTERS_MAX,
    Calendar,
    CloseDay,
    ClosedDay,
    DayEnds,
    Days,
    SetCalendar,
    day_text,
    decode_days,
)
from engine.core.limit_zones import ZONE_NUMBERS
from engine.formatting import EPOCH, NS_PER_US, time_text
from engine.rpc.faults import (
    DEADLINE_EXCEEDED,
    UNAVAILABLE,
    CallFailed,
    Fault,
    Reason,
    invalid,
    overloaded,
    refused,
    status_of,
)
from engine.settings.ledgers import ROUNDS_MAX, Ask, Changes
from postingengine.v1.admin_service_pb2 import (
    BusinessCalendar,
    BusinessDay,
    BusinessDays,
    ChangeCalendarRequest,
    CloseDayRequest,
    UnreachableGroup,
)

# When business days end, by a calendar: the only place that knows of time zones. What it finds goes into the log, so
# that no replica needs to find the same.

FIRST: Final = date(1970, 1, 2).toordinal()
LAST: Final = date(2261, 12, 31).toordinal()
"""Nanoseconds since 1970 go no further."""
DAYS_OF_WEEK: Final = 7
YEARS_AHEAD: Final = 30
"""For so long the log is told when days end; behind that they end as the last one did."""


def calendar_of(asked: BusinessCalendar, version: int) -> Calendar:
    """Read a calendar; raises `CallFailed` for one that no cluster can have."""
    if not 1 <= asked.ends <= MIDNIGHT:
        message = f"a business day ends 1 to {MIDNIGHT} minutes behind midnight, not {asked.ends}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="ends"))
    weekend = tuple(sorted(set(asked.weekend)))
    if len(weekend) >= DAYS_OF_WEEK or not all(1 <= one <= DAYS_OF_WEEK for one in weekend):
        message = "a weekend has ISO weekdays, 1 to 7, and leaves at least one of them for business"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="weekend"))
    if len(asked.holidays) > HOLIDAYS_MAX:
        message = f"a calendar has at most {HOLIDAYS_MAX} holidays, not {len(asked.holidays)}: leave out past ones"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="holidays"))
    _zone(asked.time_zone)
    holidays = tuple(sorted({day_of(one, "holidays") for one in asked.holidays}))
    return Calendar(version, asked.time_zone, asked.ends, weekend, holidays)


def calendar_message(calendar: Calendar) -> BusinessCalendar:
    """Return a calendar as the contract has it."""
    return BusinessCalendar(
        time_zone=calendar.zone,
        ends=calendar.ends,
        weekend=calendar.weekend,
        holidays=[day_text(one) for one in calendar.holidays],
    )


def day_message(closed: ClosedDay) -> BusinessDay:
    """Return a day as the contract has it."""
    return BusinessDay(date=day_text(closed.day), cut=closed.cut_ns)


def day_of(text: str, field: str) -> int:
    """Read a date; raises `CallFailed` unless it is one."""
    try:
        day = date.fromisoformat(text).toordinal()
    except ValueError:
        day = 0
    if not FIRST <= day <= LAST:
        message = f"{text[:40]!r} is no date that a business day can have: write it as in 2026-12-17"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field=field))
    return day


def ending(calendar: Calendar, day: int) -> ClosedDay:
    """Return a day with its cut: the last nanosecond before the clocks of the zone show when it ends.

    A time that they show twice counts when they show it first; one that they leave out, by the clocks before.
    """
    local = datetime.combine(date.fromordinal(day), time_of_day.min) + timedelta(minutes=calendar.ends)
    since = local.replace(tzinfo=_zone(calendar.zone)) - EPOCH
    return ClosedDay(day, since // timedelta(microseconds=1) * NS_PER_US - 1)


@lru_cache(maxsize=2 * ZONE_NUMBERS)
def day_ends(calendar: Calendar, year: int) -> DayEnds:
    """Return when days end from the year before one on; raises `CallFailed` for a zone that is not known here."""

    def seconds(day: int) -> int:
        return (ending(calendar, day).cut_ns + 1 - (day - EPOCH.toordinal()) * DAY_NS) // 10**9

    first = max(FIRST, date(year - 1, 1, 1).toordinal())
    shifts = [(first, seconds(first))]
    for week in range(first, date(year + YEARS_AHEAD, 1, 1).toordinal(), DAYS_OF_WEEK):
        if seconds(week + DAYS_OF_WEEK) != shifts[-1][1]:  # no zone sets its clocks to and fro within a week
            days = range(week + 1, week + DAYS_OF_WEEK + 1)
            shifts += [(day, seconds(day)) for day in days if seconds(day) != seconds(day - 1)]
    return DayEnds(tuple(shifts))


@lru_cache(maxsize=1)
def days_before(calendar: Calendar, first: ClosedDay) -> Sequence[ClosedDay]:
    """Return the business days before the first one that was closed, as if they had been closed in their order."""
    days = (ending(calendar, day) for day in range(FIRST, first.day) if calendar.has_business(day))
    return tuple(one for one in days if one.cut_ns < first.cut_ns)


def business_day_from(calendar: Calendar, day: int) -> int:
    """Return this day, or the first business day behind it."""
    while not calendar.has_business(day):
        day += 1
    return day


def business_day_at(calendar: Calendar, time_ns: int) -> int:
    """Return the business day that is open at a time."""
    day = time_ns // NS_PER_US // 86_400_000_000 + EPOCH.toordinal() - 2  # no zone is two days behind
    while ending(calendar, day := business_day_from(calendar, day)).cut_ns < time_ns:
        day += 1
    return day


def is_known_zone(name: str) -> bool:
    """Return whether this host's time zone database, or the tzdata package, has a zone."""
    try:
        _zone(name)
    except CallFailed:
        return False
    return True


def _zone(name: str) -> tzinfo:
    """Return a time zone; raises `CallFailed` for one that is not known here."""
    if name == "UTC":
        return UTC  # also where there is no database
    try:
        return ZoneInfo(name if 0 < len(name) <= ZONE_CHARACTERS_MAX else "")
    except (ValueError, OSError, KeyError):  # ZoneInfoNotFoundError is a KeyError
        message = f"no time zone {name[:40]!r} is known here: write one as in Europe/Berlin, or update tzdata"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="time_zone")) from None


BEHIND_S_MAX: Final = 10.0
"""So long a group's time is waited for: clocks further apart do not agree (`engine.service.writing.clock`)."""
PAUSE_S: Final = 0.02
ANSWERING_S: Final = 1.0
"""A group that answered within this is not away: it is the caller's deadline that has passed."""


class DayChanges(Changes):
    """Changes business days."""

    def __init__(
        self,
        cluster_id: str,
        groups: Sequence[int],
        ask: Ask,
        changed_by: str = "",
        *,
        now_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        """See `Changes`."""
        super().__init__(cluster_id, groups, ask, changed_by)
        self._now_ns = now_ns
        self._begun_ns = 0
        """When the first group's log began, once that is known and matters."""
        self._has_limits = False
        """Whether any group that answered has limits over time."""
        self._supports_limit_exempt = True
        """Whether every group that answered accepts LIMIT_EXEMPT transfers."""

    async def read(self) -> BusinessDays:
        """Return the days, and the groups that do not answer, or lack some of them."""
        known = await self._known()
        days = self._joined(known)
        lacking = {group: one if isinstance(one, Fault) else _BEHIND for group, one in known.items() if one != days}
        return self._answer(days, lacking)

    async def close(self, request: CloseDayRequest) -> BusinessDays:
        """Close a day, or finish closing it; raises `CallFailed` for one that cannot be closed now."""
        day = day_of(request.date, "date")
        for _ in range(ROUNDS_MAX):
            known = await self._known()
            days = self._joined(known)
            if day not in {one.day for one in days.closed}:
                days = msgspec.structs.replace(days, closed=(*days.closed, self._closable(days, day)))
            found = await self._spread(days, known)
            if request.date in {one.date for one in found.closed}:  # nobody closed another one first
                return found
        raise CallFailed(overloaded("others are closing days at this moment; ask again shortly"))

    async def change_calendar(self, request: ChangeCalendarRequest) -> BusinessDays:
        """Take another calendar over, or finish doing so; raises `CallFailed` for one that cannot be."""
        for _ in range(ROUNDS_MAX):
            known = await self._known()
            days = self._joined(known)
            calendar = calendar_of(request.calendar, days.calendar.version)
            if calendar != days.calendar:
                calendar = msgspec.structs.replace(calendar, version=calendar.version + 1)
                if is_known_zone(days.calendar.zone):  # replacing an unknown zone must stay possible
                    self._require_closable_still(days, msgspec.structs.replace(days, calendar=calendar))
                    self._require_counted_still(days.calendar, calendar)
            found = await self._spread(msgspec.structs.replace(days, calendar=calendar), known)
            if found.calendar == calendar_message(calendar):
                return found
        raise CallFailed(overloaded("others are changing the calendar at this moment; ask again shortly"))

    def _require_closable_still(self, before: Days, days: Days) -> None:
        """Raise `CallFailed` for a calendar by which the next day could not be closed any more."""
        following, last_ns = self._next(days), days.last.cut_ns
        if days.closed and following.cut_ns <= last_ns < self._next(before).cut_ns:
            words = f"{day_text(following.day)} would end by it at {time_text(following.cut_ns + 1)}"
            message = f"{words}, before the day that was closed last did: choose a later end"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _require_counted_still(self, before: Calendar, calendar: Calendar) -> None:
        """Raise `CallFailed` for a calendar by which limits over time would be free twice: an account keeps the sums of
        one day and one month, so that neither may be left before its end, nor come back behind it."""
        if not self._has_limits:
            return
        now_ns = self._now_ns()
        was, would = (business_day_at(one, now_ns) for one in (before, calendar))
        comes_back = would < was and before.has_business(would)
        if comes_back or date.fromordinal(was).replace(day=1) != date.fromordinal(would).replace(day=1):
            words = f"by that calendar it would be {day_text(would)} now, while limits over time count {day_text(was)}"
            message = f"{words}: change it at a time at which both calendars have the same business day"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _closable(self, days: Days, day: int) -> ClosedDay:
        """Return a day with its cut; raises `CallFailed` unless it can be closed now."""
        calendar, text = days.calendar, day_text(day)
        if not calendar.has_business(day):
            belongs = day_text(business_day_from(calendar, day))
            raise CallFailed(_not_next(f"{text} is no business day: what is booked then belongs to {belongs}"))
        if days.closed and day < days.closed[-1].day:
            raise CallFailed(_not_next(f"{text} was over before {day_text(days.closed[-1].day)}, which is closed"))
        if days.closed and (following := self._next(days).day) < day:
            raise CallFailed(_not_next(f"first close {day_text(following)}: days are closed in their order"))
        closed = ending(calendar, day)
        if closed.cut_ns >= self._now_ns():
            raise CallFailed(_not_next(f"{text} goes on until {time_text(closed.cut_ns + 1)}: close it then"))
        if closed.cut_ns <= days.last.cut_ns:
            message = f"by today's calendar {text} would end before the day that was closed last: change the calendar"
            raise CallFailed(_not_next(message))
        return closed

    async def _spread(self, days: Days, known: Mapping[int, Days | Fault]) -> BusinessDays:
        """Bring the first group to these days, then all others to what it has; raises `CallFailed` if it cannot be."""
        first = await self._brought(self._first, known[self._first], days)
        if isinstance(first, Fault):
            raise CallFailed(first)
        found = await asyncio.gather(*(self._brought(group, known[group], first) for group in self._others))
        return self._answer(first, {group: one for group, one in zip(self._others, found, strict=True) if one != first})

    async def _brought(self, group: int, known: Days | Fault, days: Days) -> Days | Fault:
        """Let a group have these days, one change after another; return what it has then."""
        if isinstance(known, Fault):
            return known
        if known.calendar.version < days.calendar.version:
            known = await self._changed(group, SetCalendar(days.calendar))
        until_s, behind_s = time.monotonic() + BEHIND_S_MAX, -math.inf
        behind = overloaded(f"the time of group {group} is behind the day's end: see `posting-engine describe`")
        while not isinstance(known, Fault) and len(known.closed) < len(days.closed):
            before = len(known.closed)
            known = await self._changed(group, CloseDay(days.closed[before]))
            if isinstance(known, Fault):
                is_late = known.code in (UNAVAILABLE, DEADLINE_EXCEEDED) and time.monotonic() < behind_s + ANSWERING_S
                return behind if is_late else known
            if len(known.closed) == before:  # its time is not past the cut yet
                if (behind_s := time.monotonic()) > until_s:
                    return behind
                await asyncio.sleep(PAUSE_S)
        return known

    async def _known(self) -> dict[int, Days | Fault]:
        found = await asyncio.gather(*(self._changed(group, None) for group in self._groups))
        return dict(zip(self._groups, found, strict=True))

    def _joined(self, known: Mapping[int, Days | Fault]) -> Days:
        """Return the days of the first group, which must answer, and what a restored one may lack of them."""
        first = known[self._first]
        if isinstance(first, Fault):
            raise CallFailed(first)
        all_days = [one for one in known.values() if isinstance(one, Days)]
        longest = max(all_days, key=lambda one: len(one.closed))
        closed = (*first.closed, *longest.closed[len(first.closed) :])
        return Days(max((one.calendar for one in all_days), key=lambda one: one.version), closed)

    async def _changed(self, group: int, change: CloseDay | SetCalendar | None) -> Days | Fault:
        found = await self._logged(group, change)
        if isinstance(found, Fault):
            return found
        self._has_limits |= found.has_limits
        self._supports_limit_exempt &= found.supports_limit_exempt
        if group == self._first:
            self._begun_ns = found.begun
        return decode_days(found.days)

    def _next(self, days: Days) -> ClosedDay:
        """Return the day to close next; where none was closed, the one in which the cluster began."""
        calendar = days.calendar
        if not days.closed:
            now_ns = self._now_ns()
            return ending(calendar, business_day_at(calendar, min(self._begun_ns or now_ns, now_ns)))
        return ending(calendar, business_day_from(calendar, days.closed[-1].day + 1))

    def _next_message(self, days: Days) -> BusinessDay:
        """Return the day to close next, without its cutoff if this host does not know the calendar's zone.

        Reading the days must work then, too, because the command that replaces the zone reads them first.
        """
        if is_known_zone(days.calendar.zone):
            return day_message(self._next(days))
        in_utc = msgspec.structs.replace(days, calendar=msgspec.structs.replace(days.calendar, zone="UTC"))
        return BusinessDay(date=day_text(self._next(in_utc).day))

    def _answer(self, days: Days, lacking: Mapping[int, Days | Fault]) -> BusinessDays:
        faults = {group: one if isinstance(one, Fault) else _BEHIND for group, one in lacking.items()}
        return BusinessDays(
            calendar=calendar_message(days.calendar),
            closed=[day_message(one) for one in days.closed],
            next=self._next_message(days),
            unreachable=[UnreachableGroup(group=group, fault=status_of(one)) for group, one in faults.items()],
            supports_limit_exempt=self._supports_limit_exempt,
        )


_BEHIND: Final = overloaded("it lacks a part of the calendar or a closed day; ask again to finish that")


def _not_next(message: str) -> Fault:
    return refused(Reason.DAY_NOT_NEXT, message)
