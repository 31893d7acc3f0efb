"""Logs the times at which days end, so that velocity limits never depend on a replica's own time zone database."""

import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from engine.core.accounts.limit_zones import (
    BUSINESS_DAYS,
    SELECT_BUSINESS_DAYS,
    ZONES_MAX,
    LimitZone,
    with_zone,
    zone_number,
)
from engine.core.business_days import Calendar, DayEnds
from engine.core.settings_change import encode_change
from engine.formatting import EPOCH
from engine.rpc.faults import Fault, Reason, fail_at, invalid, outcome_unknown
from engine.service.replica import Replica
from engine.settings.days import day_ends, is_known_zone
from postingengine.v1.account_pb2 import Account, AccountUpdate

LOG: Final = logging.getLogger(__name__)
_UNCONFIRMED: Final = outcome_unknown(
    "the day boundaries that velocity limits need were not logged before the deadline; retry"
)


async def ensure_day_ends_logged(replica: Replica, identity: str, deadline_s: float) -> None:
    """Log the end times of the business days, unless the log already has them. Raises `CallFailed` at the deadline.

    If this host does not know the business calendar's time zone, the logged times stay in force and only a warning is
    logged. An unknown zone must not fail an unrelated request, such as revoking a role.
    """
    calendar, ledger_state = replica.settings().days.calendar, replica.machine.ledger_state
    if calendar.zone == "UTC" and ledger_state.day_ends is None:
        return
    if not is_known_zone(calendar.zone):
        LOG.warning("this host does not know the time zone %s of the calendar: update tzdata", calendar.zone)
    elif (ends := _compute_day_ends(replica, calendar)) != ledger_state.day_ends:
        await _log_change(replica, ends, identity, deadline_s)


async def ensure_default_zone_logged(replica: Replica, identity: str, deadline_s: float) -> None:
    """Make the business calendar's time zone the default for new velocity limits.

    This does nothing unless a calendar was set and this host knows its zone.
    """
    calendar = replica.settings().days.calendar
    if calendar.version and is_known_zone(calendar.zone):
        await _ensure_zone_logged(replica, calendar.zone, identity, deadline_s, is_default=True)


async def resolve_zone_numbers(
    replica: Replica, commands: Sequence[Account] | Sequence[AccountUpdate], identity: str, deadline_s: float
) -> dict[str, int | Fault]:
    """Log the time zones that account commands name. Return each zone's number, or the fault that refuses it.

    Raises `CallFailed` at the deadline.
    """
    numbers: dict[str, int | Fault] = {}
    for name in dict.fromkeys(command.limits_time_zone for command in commands if command.limits_time_zone):
        numbers[name] = await _resolve_zone(replica, name, identity, deadline_s)
    return numbers


async def _resolve_zone(replica: Replica, name: str, identity: str, deadline_s: float) -> int | Fault:
    if name == BUSINESS_DAYS:
        return SELECT_BUSINESS_DAYS
    if is_known_zone(name):
        await _ensure_zone_logged(replica, name, identity, deadline_s, is_default=False)
        problem = f"the group has {ZONES_MAX} time zones, the most allowed: use one of them instead of {name!r}"
    else:
        problem = f"the time zone {name[:64]!r} is unknown: write a name such as Europe/Berlin, or {BUSINESS_DAYS!r}"
    return zone_number(replica.machine.ledger_state.zones, name) or invalid(Reason.VALUE_OUT_OF_RANGE, problem)


async def _ensure_zone_logged(
    replica: Replica, name: str, identity: str, deadline_s: float, *, is_default: bool
) -> None:
    change = LimitZone(name, _compute_day_ends(replica, Calendar(zone=name)), is_default)
    zones = replica.machine.ledger_state.zones
    if with_zone(zones, change) != zones:
        await _log_change(replica, change, identity, deadline_s)


def _compute_day_ends(replica: Replica, calendar: Calendar) -> DayEnds:
    return day_ends(calendar, (EPOCH + timedelta(microseconds=replica.now_ns() // 1000)).year)


async def _log_change(replica: Replica, change: DayEnds | LimitZone, identity: str, deadline_s: float) -> None:
    async with fail_at(deadline_s, _UNCONFIRMED):
        await replica.pipeline.log_change(encode_change(change), identity)
