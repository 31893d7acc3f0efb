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
"""Selects business days in an account command, where 0 means that the command names no zone."""
ZONES_MAX: Final = ZONE_NUMBERS - 2
BUSINESS_DAYS: Final = "business"
"""The name by which callers select business days instead of a time zone."""


class LimitZone(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set limit zone"):
    """Adds a time zone to a group, or updates its midnights. The change leaves no journal row."""

    name: str
    midnights: DayEnds
    is_default: bool = False
    """Whether an account gets this zone if the command that sets its first limit names none."""


LimitZones: TypeAlias = tuple[LimitZone, ...]


def zone_number(zones: LimitZones, name: str) -> int:
    """Return the number of a zone, or 0 if the group does not have it."""
    return next((number for number, zone in enumerate(zones, 1) if zone.name == name), 0)


def default_zone(zones: LimitZones) -> int:
    """Return the number of the default zone, or 0 if new limits count business days."""
    return next((number for number, zone in enumerate(zones, 1) if zone.is_default), 0)


def with_zone(zones: LimitZones, change: LimitZone) -> LimitZones:
    """Return the zones after a change. They stay as they are if the zone is new and the list is full."""
    number = zone_number(zones, change.name) or len(zones) + 1
    if number > ZONES_MAX:
        return zones
    default = number if change.is_default else default_zone(zones)
    updated_zones = (*zones[: number - 1], change, *zones[number:])
    return tuple(
        msgspec.structs.replace(zone, is_default=position == default) for position, zone in enumerate(updated_zones, 1)
    )


def find_zone_period_ends(zone: LimitZone, time_ns: int) -> tuple[int, int]:
    """Return the last nanosecond of the zone's calendar day at a time, and of its calendar month."""
    return find_period_ends(CalendarState(), zone.midnights, time_ns)
