"""Closes business days and changes the business calendar in every group of a running cluster.

The first group coordinates, as it does for ledgers and roles. Its log orders concurrent requests from operators, and
the other groups copy its result. A group accepts a close only after its own clock has passed the day's cutoff, so every
transfer that it decides afterwards belongs to a later day. A transfer that another group decides is booked at that
group's time.

An unavailable group catches up when an operator repeats the request or closes the next day.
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

# Computes when business days end. This is the only code that uses time zone rules. Its results are written to the log,
# so replicas do not need identical time zone databases.

FIRST: Final = date(1970, 1, 2).toordinal()
LAST: Final = date(2261, 12, 31).toordinal()
"""The last supported date. Later dates overflow a signed 64-bit count of nanoseconds since 1970."""
DAYS_OF_WEEK: Final = 7
YEARS_AHEAD: Final = 30
"""Number of years for which day ends are computed and logged in advance. Later days keep the last computed offset."""


def calendar_of(asked: BusinessCalendar, version: int) -> Calendar:
    """Validate a calendar message and convert it. Raises `CallFailed` if it is invalid."""
    if not 1 <= asked.ends <= MIDNIGHT:
        message = f"a business day ends 1 to {MIDNIGHT} minutes after midnight, not {asked.ends}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="ends"))
    weekend = tuple(sorted(set(asked.weekend)))
    if len(weekend) >= DAYS_OF_WEEK or not all(1 <= weekday <= DAYS_OF_WEEK for weekday in weekend):
        message = "weekend must list ISO weekdays, 1 to 7, and leave at least one business day"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="weekend"))
    if len(asked.holidays) > HOLIDAYS_MAX:
        message = f"a calendar has at most {HOLIDAYS_MAX} holidays, not {len(asked.holidays)}: leave out past ones"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="holidays"))
    _zone(asked.time_zone)
    holidays = tuple(sorted({day_of(holiday, "holidays") for holiday in asked.holidays}))
    return Calendar(version, asked.time_zone, asked.ends, weekend, holidays)


def calendar_message(calendar: Calendar) -> BusinessCalendar:
    """Convert a calendar to its protobuf message."""
    return BusinessCalendar(
        time_zone=calendar.zone,
        ends=calendar.ends,
        weekend=calendar.weekend,
        holidays=[day_text(holiday) for holiday in calendar.holidays],
    )


def day_message(closed: ClosedDay) -> BusinessDay:
    """Convert a day and its cutoff to a protobuf message."""
    return BusinessDay(date=day_text(closed.day), cut=closed.cut_ns)


def day_of(text: str, field: str) -> int:
    """Parse an ISO date to its day ordinal. Raises `CallFailed` if the date is malformed or out of range."""
    try:
        day = date.fromisoformat(text).toordinal()
    except ValueError:
        day = 0
    if not FIRST <= day <= LAST:
        message = f"{text[:40]!r} is not a valid business date: write it as in 2026-12-17"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field=field))
    return day


def ending(calendar: Calendar, day: int) -> ClosedDay:
    """Return a day with its cutoff, the last nanosecond before the local time at which the day ends.

    If a daylight saving change repeats that local time, the first occurrence counts. If a change skips it, the offset
    from before the change is used.
    """
    local_end = datetime.combine(date.fromordinal(day), time_of_day.min) + timedelta(minutes=calendar.ends)
    since_epoch = local_end.replace(tzinfo=_zone(calendar.zone)) - EPOCH
    return ClosedDay(day, since_epoch // timedelta(microseconds=1) * NS_PER_US - 1)


@lru_cache(maxsize=2 * ZONE_NUMBERS)
def day_ends(calendar: Calendar, year: int) -> DayEnds:
    """Return the day end offsets from the year before `year` until `YEARS_AHEAD` years after it.

    Raises `CallFailed` if this host does not know the time zone.
    """

    def seconds(day: int) -> int:
        return (ending(calendar, day).cut_ns + 1 - (day - EPOCH.toordinal()) * DAY_NS) // 10**9

    first = max(FIRST, date(year - 1, 1, 1).toordinal())
    shifts = [(first, seconds(first))]
    for week in range(first, date(year + YEARS_AHEAD, 1, 1).toordinal(), DAYS_OF_WEEK):
        # No time zone changes its offset and changes it back within one week.
        if seconds(week + DAYS_OF_WEEK) != shifts[-1][1]:
            days = range(week + 1, week + DAYS_OF_WEEK + 1)
            shifts += [(day, seconds(day)) for day in days if seconds(day) != seconds(day - 1)]
    return DayEnds(tuple(shifts))


@lru_cache(maxsize=1)
def days_before(calendar: Calendar, first: ClosedDay) -> Sequence[ClosedDay]:
    """Return the business days before the first closed day, with the cutoffs that closing them would have used."""
    days = (ending(calendar, day) for day in range(FIRST, first.day) if calendar.has_business(day))
    return tuple(earlier_day for earlier_day in days if earlier_day.cut_ns < first.cut_ns)


def business_day_from(calendar: Calendar, day: int) -> int:
    """Return `day` if it is a business day, otherwise the next business day."""
    while not calendar.has_business(day):
        day += 1
    return day


def business_day_at(calendar: Calendar, time_ns: int) -> int:
    """Return the business day that is open at `time_ns`."""
    # Start two days early, which is more than any time zone offset.
    day = time_ns // NS_PER_US // 86_400_000_000 + EPOCH.toordinal() - 2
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
    """Look up a time zone by name. Raises `CallFailed` if this host does not know it."""
    if name == "UTC":
        return UTC  # UTC must work even without a time zone database.
    try:
        return ZoneInfo(name if 0 < len(name) <= ZONE_CHARACTERS_MAX else "")
    except (ValueError, OSError, KeyError):  # ZoneInfoNotFoundError is a KeyError
        message = (
            f"time zone {name[:40]!r} is unknown on this server: use a name such as Europe/Berlin, or update tzdata"
        )
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="time_zone")) from None


BEHIND_S_MAX: Final = 10.0
"""Maximum wait for a group's clock to pass a cutoff.

A larger gap counts as clock skew (see `engine.service.writing.clock`).
"""
PAUSE_S: Final = 0.02
ANSWERING_S: Final = 1.0
"""If a group responded this recently, a failure is blamed on its lagging clock using up the caller's deadline, and not
on an outage.
"""


class DayChanges(Changes):
    """Reads and closes business days, and changes the calendar, in all groups on behalf of one caller."""

    def __init__(
        self,
        cluster_id: str,
        groups: Sequence[int],
        ask: Ask,
        changed_by: str = "",
        *,
        now_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        """Take the arguments of `SettingsCoordinator`, plus a clock that tests can replace."""
        super().__init__(cluster_id, groups, ask, changed_by)
        self._now_ns = now_ns
        self._begun_ns = 0
        """The time at which the first group's log began, or 0 if unknown. It determines the first day to close."""
        self._has_limits = False
        """Whether any group that responded has accounts with velocity limits."""
        self._supports_limit_exempt = True
        """Whether every group that answered accepts LIMIT_EXEMPT transfers."""

    async def read(self) -> BusinessDays:
        """Return the calendar and the closed days, and list the groups that are unavailable or not up to date."""
        days_by_group = await self._known()
        days = self._joined(days_by_group)
        lagging = {
            group: group_days if isinstance(group_days, Fault) else _BEHIND
            for group, group_days in days_by_group.items()
            if group_days != days
        }
        return self._answer(days, lagging)

    async def close(self, request: CloseDayRequest) -> BusinessDays:
        """Close a day, or finish an interrupted close. Raises `CallFailed` if the day cannot be closed now."""
        day = day_of(request.date, "date")
        for _ in range(ROUNDS_MAX):
            days_by_group = await self._known()
            days = self._joined(days_by_group)
            if day not in {closed_day.day for closed_day in days.closed}:
                days = msgspec.structs.replace(days, closed=(*days.closed, self._closable(days, day)))
            response = await self._spread(days, days_by_group)
            # No concurrent request closed a different day first.
            if request.date in {closed_day.date for closed_day in response.closed}:
                return response
        raise CallFailed(overloaded("other requests are closing days right now; retry shortly"))

    async def change_calendar(self, request: ChangeCalendarRequest) -> BusinessDays:
        """Replace the calendar, or finish an interrupted change.

        Raises `CallFailed` if the calendar is not acceptable.
        """
        for _ in range(ROUNDS_MAX):
            days_by_group = await self._known()
            days = self._joined(days_by_group)
            calendar = calendar_of(request.calendar, days.calendar.version)
            if calendar != days.calendar:
                calendar = msgspec.structs.replace(calendar, version=calendar.version + 1)
                if is_known_zone(days.calendar.zone):  # replacing an unknown zone must stay possible
                    self._require_closable_still(days, msgspec.structs.replace(days, calendar=calendar))
                    self._require_counted_still(days.calendar, calendar)
            response = await self._spread(msgspec.structs.replace(days, calendar=calendar), days_by_group)
            if response.calendar == calendar_message(calendar):
                return response
        raise CallFailed(overloaded("other requests are changing the calendar right now; retry shortly"))

    def _require_closable_still(self, before: Days, days: Days) -> None:
        """Raise `CallFailed` if the new calendar would make the next day impossible to close."""
        next_day, last_ns = self._next(days), days.last.cut_ns
        if days.closed and next_day.cut_ns <= last_ns < self._next(before).cut_ns:
            problem = f"with this calendar {day_text(next_day.day)} would end at {time_text(next_day.cut_ns + 1)}"
            message = f"{problem}, before the last closed day ended: choose a later end"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _require_counted_still(self, before: Calendar, calendar: Calendar) -> None:
        """Raise `CallFailed` if the new calendar would let accounts spend their velocity limits twice.

        An account keeps totals for only one day and one month. A calendar change must therefore neither switch the
        current month nor return to a day that has already ended.
        """
        if not self._has_limits:
            return
        now_ns = self._now_ns()
        old_day, new_day = (business_day_at(candidate, now_ns) for candidate in (before, calendar))
        reopens_day = new_day < old_day and before.has_business(new_day)
        if reopens_day or date.fromordinal(old_day).replace(day=1) != date.fromordinal(new_day).replace(day=1):
            problem = (
                f"with this calendar the current business day would be {day_text(new_day)}, but velocity limits "
                f"are counting {day_text(old_day)}"
            )
            message = f"{problem}: change it at a time when both calendars have the same business day"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _closable(self, days: Days, day: int) -> ClosedDay:
        """Return a day with its cutoff. Raises `CallFailed` unless the day can be closed now."""
        calendar, text = days.calendar, day_text(day)
        if not calendar.has_business(day):
            next_business_day = day_text(business_day_from(calendar, day))
            raise CallFailed(_not_next(f"{text} is not a business day: its bookings belong to {next_business_day}"))
        if days.closed and day < days.closed[-1].day:
            raise CallFailed(_not_next(f"{text} ended before {day_text(days.closed[-1].day)}, which is closed"))
        if days.closed and (next_day := self._next(days).day) < day:
            raise CallFailed(_not_next(f"first close {day_text(next_day)}: days must be closed in order"))
        closed = ending(calendar, day)
        if closed.cut_ns >= self._now_ns():
            raise CallFailed(_not_next(f"{text} is open until {time_text(closed.cut_ns + 1)}: close it then"))
        if closed.cut_ns <= days.last.cut_ns:
            message = f"with the current calendar {text} would end before the last closed day: change the calendar"
            raise CallFailed(_not_next(message))
        return closed

    async def _spread(self, days: Days, known: Mapping[int, Days | Fault]) -> BusinessDays:
        """Apply `days` to the first group, then copy that group's result to all other groups.

        Raises `CallFailed` if the first group fails.
        """
        first_days = await self._brought(self._first, known[self._first], days)
        if isinstance(first_days, Fault):
            raise CallFailed(first_days)
        results = await asyncio.gather(*(self._brought(group, known[group], first_days) for group in self._others))
        return self._answer(
            first_days,
            {
                group: group_days
                for group, group_days in zip(self._others, results, strict=True)
                if group_days != first_days
            },
        )

    async def _brought(self, group: int, known: Days | Fault, days: Days) -> Days | Fault:
        """Bring one group up to `days`, one change at a time, and return its resulting days or a fault."""
        if isinstance(known, Fault):
            return known
        if known.calendar.version < days.calendar.version:
            known = await self._changed(group, SetCalendar(days.calendar))
        until_s, last_lagging_s = time.monotonic() + BEHIND_S_MAX, -math.inf
        clock_fault = overloaded(f"the clock of group {group} is behind the day's end: see `posting-engine describe`")
        while not isinstance(known, Fault) and len(known.closed) < len(days.closed):
            closed_count = len(known.closed)
            known = await self._changed(group, CloseDay(days.closed[closed_count]))
            if isinstance(known, Fault):
                is_late = (
                    known.code in (UNAVAILABLE, DEADLINE_EXCEEDED) and time.monotonic() < last_lagging_s + ANSWERING_S
                )
                return clock_fault if is_late else known
            if len(known.closed) == closed_count:  # The group's clock has not passed the cutoff yet.
                if (last_lagging_s := time.monotonic()) > until_s:
                    return clock_fault
                await asyncio.sleep(PAUSE_S)
        return known

    async def _known(self) -> dict[int, Days | Fault]:
        results = await asyncio.gather(*(self._changed(group, None) for group in self._groups))
        return dict(zip(self._groups, results, strict=True))

    def _joined(self, known: Mapping[int, Days | Fault]) -> Days:
        """Return the first group's days, plus anything that it lost in a restore and other groups still have.

        Raises `CallFailed` if the first group did not respond.
        """
        first = known[self._first]
        if isinstance(first, Fault):
            raise CallFailed(first)
        all_days = [days for days in known.values() if isinstance(days, Days)]
        longest = max(all_days, key=lambda days: len(days.closed))
        closed = (*first.closed, *longest.closed[len(first.closed) :])
        return Days(max((days.calendar for days in all_days), key=lambda days: days.version), closed)

    async def _changed(self, group: int, change: CloseDay | SetCalendar | None) -> Days | Fault:
        response = await self._logged(group, change)
        if isinstance(response, Fault):
            return response
        self._has_limits |= response.has_limits
        self._supports_limit_exempt &= response.supports_limit_exempt
        if group == self._first:
            self._begun_ns = response.begun
        return decode_days(response.days)

    def _next(self, days: Days) -> ClosedDay:
        """Return the next day to close. If no day is closed yet, this is the day on which the cluster started."""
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
        faults = {group: state if isinstance(state, Fault) else _BEHIND for group, state in lacking.items()}
        return BusinessDays(
            calendar=calendar_message(days.calendar),
            closed=[day_message(closed_day) for closed_day in days.closed],
            next=self._next_message(days),
            unreachable=[UnreachableGroup(group=group, fault=status_of(fault)) for group, fault in faults.items()],
            supports_limit_exempt=self._supports_limit_exempt,
        )


_BEHIND: Final = overloaded("the group is missing a calendar change or a closed day; repeat the request to finish it")


def _not_next(message: str) -> Fault:
    return refused(Reason.DAY_NOT_NEXT, message)
