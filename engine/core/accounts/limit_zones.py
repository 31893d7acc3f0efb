"""The time zones in which velocity limits count calendar days and months.

Applying a log record must not depend on a host's time zone database. The leader therefore logs when a zone's days end
(`LimitZone`) before it logs an account command that refers to the zone. A zone's number is its position in the group's
list, counted from 1. Zones are never removed, so a number keeps its meaning. Number 0 stands for business days.
"""

from typing import Final, TypeAlias

import msgspec

from engine.core.business_days import CalendarState, DayEnds, find_period_ends

ZONE_BITS: Final = 6
ZONE_NUMBERS: Final = 1 << ZONE_BITS
SELECT_BUSINESS_DAYS: Final = ZONE_NUMBERS - 1
"""The time zone number with which an account command makes velocity limits count business days.

It cannot be 0, because 0 in a command means that no zone is named.
"""
ZONES_MAX: Final = ZONE_NUMBERS - 2
BUSINESS_DAYS: Final = "business"
"""The name that callers pass instead of a time zone, to make velocity limits count business days."""


class LimitZone(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set limit zone"):
    """A logged change that adds a time zone for velocity limits, or updates the times at which its days end.

    It writes no journal row.
    """

    name: str
    midnights: DayEnds
    is_default: bool = False
    """Whether this time zone applies to an account whose first velocity limit is set without naming a zone."""


LimitZones: TypeAlias = tuple[LimitZone, ...]


def zone_number(zones: LimitZones, name: str) -> int:
    """Return the 1-based number of the named time zone in the group's list, or 0 if the zone is not listed."""
    return next((listed_number for listed_number, zone in enumerate(zones, 1) if zone.name == name), 0)


def default_zone(zones: LimitZones) -> int:
    """Return the number of the default time zone for new velocity limits, or 0 if they count business days."""
    return next((listed_number for listed_number, zone in enumerate(zones, 1) if zone.is_default), 0)


def with_zone(zones: LimitZones, change: LimitZone) -> LimitZones:
    """Return the list of time zones with one zone added or updated. A new zone is ignored if the list is full."""
    changed_number = zone_number(zones, change.name) or len(zones) + 1
    if changed_number > ZONES_MAX:
        return zones
    default = changed_number if change.is_default else default_zone(zones)
    updated_zones = (*zones[: changed_number - 1], change, *zones[changed_number:])
    return tuple(
        msgspec.structs.replace(zone, is_default=position == default) for position, zone in enumerate(updated_zones, 1)
    )


def find_zone_period_ends(zone: LimitZone, time_ns: int) -> tuple[int, int]:
    """Return the last nanosecond of the calendar day and of the calendar month that contain `time_ns` in a time
    zone.
    """
    return find_period_ends(CalendarState(), zone.midnights, time_ns)
