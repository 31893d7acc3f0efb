"""Closes business days and changes the business calendar in every group of a running cluster.

The first group coordinates, as it does for ledgers and roles. Its log orders concurrent requests from operators, and
the other groups copy its result. A group accepts a close only after its own clock has passed the day's cutoff, so every
transfer that it decides afterwards belongs to a later day. A transfer that another group decides is booked at that
group's time.

A new calendar leaves the locked days as they are (`keep_locked_days`), because their reports must never change.

An unavailable group catches up when an operator repeats the request or closes the next day.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, tzinfo
from datetime import time as time_of_day
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

import msgspec

from engine.core.accounts.limit_zones import ZONE_NUMBERS
from engine.core.books import decode_books
from engine.core.business_days import (
    DAY_NS,
    HOLIDAYS_MAX,
    MIDNIGHT_MINUTES,
    ZONE_CHARACTERS_MAX,
    Calendar,
    CalendarState,
    CloseDay,
    CloseDays,
    ClosedDay,
    DayEnds,
    SetCalendar,
    decode_days,
    format_day_ordinal,
    keep_locked_days,
)
from engine.core.settings_change import SettingsChange
from engine.formatting import EPOCH, NS_PER_US, format_timestamp
from engine.rpc.faults import (
    DEADLINE_EXCEEDED,
    UNAVAILABLE,
    CallFailed,
    Fault,
    Reason,
    fault_to_status,
    invalid,
    overloaded,
    refused,
)
from engine.settings.ledgers import ROUNDS_MAX, SendSettingsRequest, SettingsCoordinator
from postingengine.v1.admin_service_pb2 import (
    BusinessCalendar,
    BusinessDay,
    BusinessDays,
    ChangeCalendarRequest,
    CloseDayRequest,
    EarlierCalendar,
)

# Computes when business days end. This is the only code that uses time zone rules. Its results are written to the log,
# so replicas do not need identical time zone databases.

FIRST_DAY: Final = date(1970, 1, 2).toordinal()
LAST_DAY: Final = date(2261, 12, 31).toordinal()
"""The last supported date. Later dates overflow a signed 64-bit count of nanoseconds since 1970."""
DAYS_OF_WEEK: Final = 7
YEARS_AHEAD: Final = 30
"""Number of years for which day ends are computed and logged in advance. Later days keep the last computed offset."""


def parse_calendar(requested: BusinessCalendar, version: int) -> Calendar:
    """Validate a calendar message and convert it. Raises `CallFailed` if it is invalid."""
    if not 1 <= requested.ends <= MIDNIGHT_MINUTES:
        message = f"a business day must end 1 to {MIDNIGHT_MINUTES} minutes after midnight, not {requested.ends}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="ends"))
    weekend = tuple(sorted(set(requested.weekend)))
    if len(weekend) >= DAYS_OF_WEEK or not all(1 <= weekday <= DAYS_OF_WEEK for weekday in weekend):
        message = "weekend must list ISO weekdays, 1 to 7, and leave at least one business day"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="weekend"))
    if len(requested.holidays) > HOLIDAYS_MAX:
        message = (
            f"a calendar can have at most {HOLIDAYS_MAX} holidays, not {len(requested.holidays)}: leave out past ones"
        )
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="holidays"))
    _load_zone(requested.time_zone)
    holidays = tuple(sorted({parse_day(holiday, "holidays") for holiday in requested.holidays}))
    return Calendar(version, requested.time_zone, requested.ends, weekend, holidays)


def calendar_message(calendar: Calendar) -> BusinessCalendar:
    """Convert a calendar to its protobuf message."""
    return BusinessCalendar(
        time_zone=calendar.zone,
        ends=calendar.ends,
        weekend=calendar.weekend,
        holidays=[format_day_ordinal(holiday) for holiday in calendar.holidays],
    )


def day_message(closed: ClosedDay) -> BusinessDay:
    """Convert a business day and its cutoff time to a protobuf message."""
    return BusinessDay(date=format_day_ordinal(closed.day), cut=closed.cut_ns)


def days_message(days: CalendarState) -> BusinessDays:
    """Convert the calendars and the closed days to a protobuf message, which has no next day."""
    return BusinessDays(
        calendar=calendar_message(days.calendar),
        closed=map(day_message, days.closed),
        earlier_calendars=[
            EarlierCalendar(through=format_day_ordinal(last_day), calendar=calendar_message(rules))
            for last_day, rules in days.calendar.earlier or ()
        ],
    )


def read_days_message(days: BusinessDays) -> CalendarState:
    """Convert a server's message back to the calendar and the closed days. The calendar has no version."""

    def convert(rules: BusinessCalendar) -> Calendar:
        holidays = tuple(parse_day(holiday, "holidays") for holiday in rules.holidays)
        return Calendar(0, rules.time_zone, rules.ends, tuple(rules.weekend), holidays)

    earlier = tuple((parse_day(part.through, "through"), convert(part.calendar)) for part in days.earlier_calendars)
    return CalendarState(
        msgspec.structs.replace(convert(days.calendar), earlier=earlier or msgspec.UNSET),
        tuple(ClosedDay(parse_day(day.date, "date"), day.cut) for day in days.closed),
    )


def parse_day(text: str, field: str) -> int:
    """Parse an ISO date to its day ordinal. Raises `CallFailed` if the date is malformed or out of range."""
    try:
        day = date.fromisoformat(text).toordinal()
    except ValueError:
        day = 0
    if not FIRST_DAY <= day <= LAST_DAY:
        message = f"{text[:40]!r} is not a valid business date: write it as in 2026-12-17, from 1970 to 2261"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field=field))
    return day


def compute_cutoff(calendar: Calendar, day: int) -> ClosedDay:
    """Return a day with its cutoff, the last nanosecond before the local time at which the day ends.

    If a daylight saving change repeats that local time, the first occurrence counts. If a change skips it, the offset
    from before the change is used.
    """
    rules = calendar.find_rules(day)
    local_end = datetime.combine(date.fromordinal(day), time_of_day.min) + timedelta(minutes=rules.ends)
    since_epoch = local_end.replace(tzinfo=_load_zone(rules.zone)) - EPOCH
    return ClosedDay(day, since_epoch // timedelta(microseconds=1) * NS_PER_US - 1)


@lru_cache(maxsize=2 * ZONE_NUMBERS)
def day_ends(calendar: Calendar, year: int) -> DayEnds:
    """Return the offsets from midnight UTC at which business days end, with the dates on which the offset changes.

    The result covers the year before `year` until `YEARS_AHEAD` years after it. Raises `CallFailed` if this host does
    not know the time zone.
    """
    calendar = msgspec.structs.replace(calendar, earlier=msgspec.UNSET)  # No velocity limit counts a locked day.

    def seconds(day: int) -> int:
        return (compute_cutoff(calendar, day).cut_ns + 1 - (day - EPOCH.toordinal()) * DAY_NS) // 10**9

    first_day = max(FIRST_DAY, date(year - 1, 1, 1).toordinal())
    shifts = [(first_day, seconds(first_day))]
    for week in range(first_day, date(year + YEARS_AHEAD, 1, 1).toordinal(), DAYS_OF_WEEK):
        # No time zone changes its offset and changes it back within one week.
        if seconds(week + DAYS_OF_WEEK) != shifts[-1][1]:
            days = range(week + 1, week + DAYS_OF_WEEK + 1)
            shifts += [(day, seconds(day)) for day in days if seconds(day) != seconds(day - 1)]
    return DayEnds(tuple(shifts))


@lru_cache(maxsize=1)
def days_before(calendar: Calendar, first: ClosedDay) -> Sequence[ClosedDay]:
    """Return the business days before the first closed day, with the cutoffs that closing them would have used."""
    earlier_days = (
        compute_cutoff(calendar, day) for day in range(FIRST_DAY, first.day) if calendar.is_business_day(day)
    )
    return tuple(earlier_day for earlier_day in earlier_days if earlier_day.cut_ns < first.cut_ns)


def business_day_from(calendar: Calendar, day: int) -> int:
    """Return `day` if it is a business day, otherwise the next business day."""
    while not calendar.is_business_day(day):
        day += 1
    return day


def business_day_at(calendar: Calendar, time_ns: int) -> int:
    """Return the business day that is open at `time_ns`."""
    # Start two days early, which is more than any time zone offset.
    day = time_ns // NS_PER_US // 86_400_000_000 + EPOCH.toordinal() - 2
    while compute_cutoff(calendar, day := business_day_from(calendar, day)).cut_ns < time_ns:
        day += 1
    return day


def is_known_zone(name: str) -> bool:
    """Return whether this host's time zone database, or the tzdata package, has the named time zone."""
    try:
        _load_zone(name)
    except CallFailed:
        return False
    return True


def _load_zone(name: str) -> tzinfo:
    """Look up a time zone by name. Raises `CallFailed` if this host does not know it."""
    if name == "UTC":
        return UTC  # UTC must work even without a time zone database.
    try:
        return ZoneInfo(name if 0 < len(name) <= ZONE_CHARACTERS_MAX else "")
    except ValueError, OSError, KeyError:  # ZoneInfoNotFoundError is a KeyError
        message = (
            f"time zone {name[:40]!r} is unknown on this server: use a name such as Europe/Berlin, or update tzdata"
        )
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="time_zone")) from None


CLOCK_LAG_S_MAX: Final = 10.0
"""Maximum wait for a group's clock to pass the cutoff time of a business day that is being closed.

A larger gap counts as clock skew (see `engine.service.clocks.clock`).
"""
DAYS_PER_CALL_MAX: Final = 2_000
"""The most days that one request or log record closes. Such a record has about 30 kB."""
CLOCK_POLL_INTERVAL_S: Final = 0.02
RECENT_RESPONSE_S: Final = 1.0
"""How recently a group must have responded for a timeout to be reported as clock lag rather than as an outage.

Clock lag means that the caller's deadline ran out while waiting for the group's clock to pass the day's cutoff.
"""


class DayChanges(SettingsCoordinator):
    """Reads and closes business days, and changes the calendar, in all groups on behalf of one caller."""

    def __init__(
        self,
        cluster_id: str,
        groups: Sequence[int],
        send_request: SendSettingsRequest,
        changed_by: str = "",
        *,
        now_ns: Callable[[], int] | None = None,
    ) -> None:
        """Take the cluster id, its groups, a request sender and the caller's name, plus a clock that tests can
        replace.
        """
        super().__init__(cluster_id, groups, send_request, changed_by)
        self._now_ns = now_ns or time.time_ns
        self._log_started_ns = 0
        """The time at which the first group's log began, or 0 if unknown. It determines the first day to close."""
        self._has_limits = False
        """Whether any group that responded has accounts with velocity limits."""
        self._locked_day = 0
        """The ordinal of the first group's last locked day, or 0. Only a change of the calendar reads it."""

    async def read(self) -> BusinessDays:
        """Return the calendar and the closed days, and list the groups that are unavailable or not up to date."""
        days_by_group = await self._read_all_groups()
        return self._build_response(self._merge_days(days_by_group), days_by_group)

    async def close(self, request: CloseDayRequest) -> BusinessDays:
        """Close a day, or finish an interrupted close. Raises `CallFailed` if the day cannot be closed now."""
        day = parse_day(request.date, "date")
        if request.through:
            return await self._close_through(day)
        for _ in range(ROUNDS_MAX):
            days_by_group = await self._read_all_groups()
            days = self._merge_days(days_by_group)
            if day not in {closed_day.day for closed_day in days.closed}:
                days = msgspec.structs.replace(days, closed=(*days.closed, self._require_closable(days, day)))
            response = await self._propagate(days, days_by_group)
            # No concurrent request closed a different day first.
            if request.date in {closed_day.date for closed_day in response.closed}:
                return response
        raise CallFailed(overloaded("other requests are closing days right now; retry shortly"))

    async def _close_through(self, last_day: int) -> BusinessDays:
        """Close the next `DAYS_PER_CALL_MAX` open days, but none after `last_day`."""
        days_by_group = await self._read_all_groups()
        days = self._merge_days(days_by_group)
        if last_day > days.last_closed.day:
            self._require_ended(compute_cutoff(days.calendar, last_day))
        if not days.closed and last_day < self._next_day_to_close(days).day:  # The first close covers all earlier time.
            while last_day > FIRST_DAY and not days.calendar.is_business_day(last_day):
                last_day -= 1
            days = msgspec.structs.replace(days, closed=(self._require_closable(days, last_day),))
        closed_days = list(days.closed)
        for _ in range(DAYS_PER_CALL_MAX):
            latest = CalendarState(days.calendar, tuple(closed_days[-1:]))
            if (day := self._next_day_to_close(latest).day) > last_day:
                break
            closed_days.append(self._require_closable(latest, day))
        return await self._propagate(CalendarState(days.calendar, tuple(closed_days)), days_by_group)

    def _require_ended(self, day: ClosedDay) -> None:
        if day.cut_ns >= self._now_ns():
            message = f"{format_day_ordinal(day.day)} is open until {format_timestamp(day.cut_ns + 1)}: close it then"
            raise _day_not_next_error(message)

    async def change_calendar(self, request: ChangeCalendarRequest) -> BusinessDays:
        """Replace the business calendar in all groups, or finish an interrupted replacement.

        Raises `CallFailed` if the calendar is not acceptable.
        """
        self._needs_books = True
        for _ in range(ROUNDS_MAX):
            days_by_group = await self._read_all_groups()
            days = self._merge_days(days_by_group)
            requested = parse_calendar(request.calendar, days.calendar.version)
            calendar = keep_locked_days(days.calendar, requested, self._locked_day)
            if calendar != days.calendar:
                calendar = msgspec.structs.replace(calendar, version=calendar.version + 1)
                if is_known_zone(days.calendar.zone):  # replacing an unknown zone must stay possible
                    self._require_next_day_closable(days, msgspec.structs.replace(days, calendar=calendar))
                    self._require_day_after_lock(calendar)
                    self._require_limit_periods_unchanged(days.calendar, calendar)
            response = await self._propagate(msgspec.structs.replace(days, calendar=calendar), days_by_group)
            if response.calendar == calendar_message(calendar):
                return response
        raise CallFailed(overloaded("other requests are changing the calendar right now; retry shortly"))

    def _require_next_day_closable(self, before: CalendarState, days: CalendarState) -> None:
        """Raise `CallFailed` if the new calendar would make the next day impossible to close."""
        next_day, last_ns = self._next_day_to_close(days), days.last_closed.cut_ns
        if days.closed and next_day.cut_ns <= last_ns < self._next_day_to_close(before).cut_ns:
            problem = (
                f"with this calendar {format_day_ordinal(next_day.day)} would end at "
                f"{format_timestamp(next_day.cut_ns + 1)}"
            )
            message = f"{problem}, before the last closed day ended: choose a later end of the business day"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _require_day_after_lock(self, calendar: Calendar) -> None:
        """Raise `CallFailed` if the first day of the new calendar would end before the last locked day."""
        if not calendar.earlier:
            return
        last_day = calendar.earlier[-1][0]
        last_business_day = next(filter(calendar.is_business_day, range(last_day, 0, -1)))
        next_day = compute_cutoff(calendar, business_day_from(calendar, last_day + 1))
        if next_day.cut_ns <= compute_cutoff(calendar, last_business_day).cut_ns:
            message = (
                f"with this calendar {format_day_ordinal(next_day.day)} would end at "
                f"{format_timestamp(next_day.cut_ns + 1)}, before the last locked day ended: choose a later end of the "
                "business day"
            )
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _require_limit_periods_unchanged(self, before: Calendar, calendar: Calendar) -> None:
        """Raise `CallFailed` if the new calendar would let accounts spend their velocity limits twice.

        An account keeps totals for only one day and one month. A calendar change must therefore neither switch the
        current month nor return to a day that has already ended.
        """
        if not self._has_limits:
            return
        now_ns = self._now_ns()
        old_day, new_day = (business_day_at(candidate, now_ns) for candidate in (before, calendar))
        reopens_day = new_day < old_day and before.is_business_day(new_day)
        if reopens_day or date.fromordinal(old_day).replace(day=1) != date.fromordinal(new_day).replace(day=1):
            problem = (
                f"with this calendar the current business day would be {format_day_ordinal(new_day)}, "
                f"but velocity limits are counting {format_day_ordinal(old_day)}"
            )
            message = f"{problem}: change the calendar at a time when both calendars have the same business day"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="calendar"))

    def _require_closable(self, days: CalendarState, day: int) -> ClosedDay:
        """Return a day with its cutoff. Raises `CallFailed` unless the day can be closed now."""
        calendar, text = days.calendar, format_day_ordinal(day)
        if not calendar.is_business_day(day):
            next_business_day = format_day_ordinal(business_day_from(calendar, day))
            message = f"{text} is not a business day: its bookings belong to {next_business_day}, so close that day"
            raise _day_not_next_error(message)
        if days.closed and day < days.closed[-1].day:
            last_day = format_day_ordinal(days.closed[-1].day)
            raise _day_not_next_error(f"{text} cannot be closed, because it ended before {last_day}, which is closed")
        if days.closed and (next_day := self._next_day_to_close(days).day) < day:
            message = f"first close {format_day_ordinal(next_day)}: days must be closed in order"
            raise _day_not_next_error(f"{message}, as `posting-engine day close --through {text}` does")
        closed_day = compute_cutoff(calendar, day)
        self._require_ended(closed_day)
        if closed_day.cut_ns <= days.last_closed.cut_ns:
            message = f"with the current calendar {text} would end before the last closed day: change the calendar"
            raise _day_not_next_error(message)
        return closed_day

    async def _propagate(self, days: CalendarState, days_by_group: Mapping[int, CalendarState | Fault]) -> BusinessDays:
        """Apply the calendar and closed days in `days` to the coordinating group, then copy its result to all others.

        Raises `CallFailed` if the coordinating group, which is the cluster's first, fails.
        """
        first_days = await self._bring_up_to_date(self._first_group, days_by_group[self._first_group], days)
        if isinstance(first_days, Fault):
            raise CallFailed(first_days)
        results = await asyncio.gather(
            *(self._bring_up_to_date(group, days_by_group[group], first_days) for group in self._other_groups)
        )
        return self._build_response(first_days, dict(zip(self._other_groups, results, strict=True)))

    async def _bring_up_to_date(
        self, group: int, current: CalendarState | Fault, days: CalendarState
    ) -> CalendarState | Fault:
        """Send one group the calendar and day closings that it is missing, and return its resulting state or a
        fault.
        """
        if isinstance(current, Fault):
            return current
        if current.calendar.version < days.calendar.version:
            current = await self._change_group(group, SetCalendar(days.calendar))
        until_s, last_lagging_s = time.monotonic() + CLOCK_LAG_S_MAX, -math.inf
        clock_fault = overloaded(f"the clock of group {group} is behind the day's end: see `posting-engine describe`")
        while not isinstance(current, Fault) and len(current.closed) < len(days.closed):
            closed_count = len(current.closed)
            current = await self._close_in_group(group, days.closed[closed_count : closed_count + DAYS_PER_CALL_MAX])
            if isinstance(current, Fault):
                is_late = (
                    current.code in (UNAVAILABLE, DEADLINE_EXCEEDED)
                    and time.monotonic() < last_lagging_s + RECENT_RESPONSE_S
                )
                return clock_fault if is_late else current
            if len(current.closed) == closed_count:  # The group's clock has not passed the cutoff yet.
                if (last_lagging_s := time.monotonic()) > until_s:
                    return clock_fault
                await asyncio.sleep(CLOCK_POLL_INTERVAL_S)
        return current

    async def _close_in_group(self, group: int, days: tuple[ClosedDay, ...]) -> CalendarState | Fault:
        """Close days in one log record."""
        return await self._change_group(group, CloseDays(days) if len(days) > 1 else CloseDay(days[0]))

    async def _read_all_groups(self) -> dict[int, CalendarState | Fault]:
        results = await asyncio.gather(*(self._change_group(group, None) for group in self._groups))
        return dict(zip(self._groups, results, strict=True))

    def _merge_days(self, days_by_group: Mapping[int, CalendarState | Fault]) -> CalendarState:
        """Return the coordinating group's calendar and closed days, completed from the other groups.

        Other groups may still have changes that the coordinating group lost in a restore. Raises `CallFailed` if the
        coordinating group did not respond.
        """
        coordinator_days = days_by_group[self._first_group]
        if isinstance(coordinator_days, Fault):
            raise CallFailed(coordinator_days)
        all_days = [days for days in days_by_group.values() if isinstance(days, CalendarState)]
        longest = max(all_days, key=lambda days: len(days.closed))
        closed_days = (*coordinator_days.closed, *longest.closed[len(coordinator_days.closed) :])
        return CalendarState(max((days.calendar for days in all_days), key=lambda days: days.version), closed_days)

    async def _change_group(self, group: int, change: SettingsChange | None) -> CalendarState | Fault:
        response = await self._send_change(group, change)
        if isinstance(response, Fault):
            return response
        self._has_limits |= response.has_limits
        if group == self._first_group:
            self._log_started_ns, self._locked_day = response.begun, decode_books(response.books).lock.through.day
        return decode_days(response.days)

    def _next_day_to_close(self, days: CalendarState) -> ClosedDay:
        """Return the next day to close. If no day is closed yet, this is the day on which the cluster started."""
        calendar = days.calendar
        if not days.closed:
            now_ns = self._now_ns()
            return compute_cutoff(calendar, business_day_at(calendar, min(self._log_started_ns or now_ns, now_ns)))
        return compute_cutoff(calendar, business_day_from(calendar, days.closed[-1].day + 1))

    def _next_message(self, days: CalendarState) -> BusinessDay:
        """Return the next business day to close, as a protobuf message.

        The cutoff time is omitted if this host does not know the calendar's time zone. Reading the days must still work
        then, because the command that replaces the time zone reads them first.
        """
        with suppress(CallFailed):
            return day_message(self._next_day_to_close(days))
        calendar = msgspec.structs.replace(days.calendar, zone="UTC", earlier=msgspec.UNSET)
        in_utc = msgspec.structs.replace(days, calendar=calendar)
        return BusinessDay(date=format_day_ordinal(self._next_day_to_close(in_utc).day))

    def _build_response(self, days: CalendarState, days_by_group: Mapping[int, CalendarState | Fault]) -> BusinessDays:
        response = days_message(days)
        response.next.CopyFrom(self._next_message(days))
        for group, group_days in days_by_group.items():
            if group_days != days:
                fault = group_days if isinstance(group_days, Fault) else _GROUP_OUT_OF_DATE
                response.unreachable.add(group=group, fault=fault_to_status(fault))
        return response


_GROUP_OUT_OF_DATE: Final = overloaded(
    "the group is missing a calendar change or a closed day that other groups have; repeat the request to bring it "
    "up to date"
)


def _day_not_next_error(message: str) -> CallFailed:
    return CallFailed(refused(Reason.DAY_NOT_NEXT, message))
