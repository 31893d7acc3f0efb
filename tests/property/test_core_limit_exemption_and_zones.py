"""LIMIT_EXEMPT transfers and limits by calendar days: the model, the kernel and a replayed ledger state agree."""

from datetime import UTC, datetime
from random import Random

import pytest

from engine.core.accounts.limit_zones import (
    SELECT_BUSINESS_DAYS,
    ZONES_MAX,
    LimitZone,
    LimitZones,
    default_zone,
    with_zone,
)
from engine.core.accounts.velocity_limits import NO_LIMIT, decode_limits, decode_zone_number, with_limits
from engine.core.business_days import Calendar, DayEnds, SetCalendar
from engine.core.formats.record_objects import Event
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.outcomes import Outcome, took_effect
from engine.settings.days import day_ends
from tests.support.core.histories import HERE, SECOND, name, settings
from tests.support.core.model_and_kernel import Twins
from tests.support.core.step_histories import HistoryOfLives, check_balanced
from tests.support.core.velocity_limit_histories import Limited
from tests.support.seeds import seeds

CARD, SHOP = HERE[3:5]
BUSINESS_CALENDAR = Calendar(1, "Europe/Berlin", 18 * 60, (6, 7))
BERLIN, NEW_YORK = 1, 2
DAY_LIMIT, MONTH_LIMIT = (None, 10, None), (None, None, 10)


def time_ns(text: str) -> int:
    return int(datetime.fromisoformat(f"2027-{text}").replace(tzinfo=UTC).timestamp()) * SECOND


def zone(zone_name: str, *, is_default: bool = False) -> LimitZone:
    return LimitZone(zone_name, day_ends(Calendar(zone=zone_name), 2027), is_default)


class Bank:
    """A card and a shop in a group whose business days end at 18:00 in Berlin and skip weekends."""

    def __init__(self, limits: tuple[int | None, ...], zone_number: int = 0, *, has_default: bool = False) -> None:
        self.twins, self.last_id, start_ns = Twins(), 10_000, time_ns("01-01")
        self.twins.settings(settings(), start_ns)
        for change in (
            SetCalendar(BUSINESS_CALENDAR),
            day_ends(BUSINESS_CALENDAR, 2027),
            zone("Europe/Berlin", is_default=has_default),
            zone("America/New_York"),
        ):
            self.twins.change(change, start_ns)
        card = Event(CARD, Kind.CREATE_ACCOUNT, amount=100, ledger=1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        shop = Event(SHOP, Kind.CREATE_ACCOUNT, ledger=1)
        self.twins.apply([with_limits(card, (*limits, None, None, None), zone_number), shop], start_ns)

    def post(self, time: str, amount: int, kind: Kind = Kind.POST, **fields: int | bytes) -> int:
        self.last_id += 1
        transfer = Event(name(self.last_id), kind, CARD, SHOP, amount, ledger=1, **fields)
        (outcome,) = self.twins.apply_unchecked([transfer], time_ns(time))
        return outcome

    def paid(self, *times: str) -> list[bool]:
        """Try to spend the whole limit at each time, and return which attempts were posted."""
        return [self.post(time, 10) == Outcome.POSTED for time in times]

    def update(self, time: str, limits: tuple[int | None, ...] = (None, None, None), zone_number: int = 0) -> None:
        self.last_id += 1
        version = self.twins.model.accounts[CARD].version
        update = Event(name(self.last_id), Kind.UPDATE_ACCOUNT, CARD, amount=100, ledger=1, timeout_or_version=version)
        command = with_limits(update, (*limits, None, None, None), zone_number)
        assert self.twins.apply_unchecked([command], time_ns(time)) == [Outcome.ACCOUNT_UPDATED]


def test_velocity_exempt_transfer_bypasses_limits_is_not_counted_but_still_needs_funds() -> None:
    bank = Bank((10, 10, 10))
    assert bank.post("01-05T10", 50, flags=Flag.LIMIT_EXEMPT) == Outcome.POSTED
    assert bank.paid("01-05T11", "01-05T12") == [True, False]
    assert bank.post("01-05T13", 41, flags=Flag.LIMIT_EXEMPT) == Outcome.INSUFFICIENT_FUNDS
    assert bank.post("01-05T14", 40, flags=Flag.LIMIT_EXEMPT) == Outcome.POSTED


def test_reversing_a_velocity_exempt_transfer_does_not_restore_the_daily_limit() -> None:
    bank = Bank(DAY_LIMIT)
    assert bank.paid("01-05T10") == [True]
    assert bank.post("01-05T11", 5, flags=Flag.LIMIT_EXEMPT) == Outcome.POSTED
    assert bank.post("01-05T12", 5, Kind.REVERSE, followed=name(bank.last_id)) == Outcome.POSTED
    assert bank.post("01-05T13", 1) == Outcome.DEBIT_DAY_MAX_EXCEEDED


@pytest.mark.parametrize(
    ("zone_number", "has_default", "counts_calendar_days"),
    [(BERLIN, False, True), (0, True, True), (0, False, False), (SELECT_BUSINESS_DAYS, True, False)],
)
def test_velocity_limit_periods_follow_the_accounts_time_zone_on_weekends_and_month_ends(
    zone_number: int, has_default: bool, counts_calendar_days: bool
) -> None:
    saturday, sunday = "01-23T10", "01-24T19"
    by_day = Bank(DAY_LIMIT, zone_number, has_default=has_default)
    assert by_day.paid(saturday, sunday) == [True, counts_calendar_days]
    by_month = Bank(MONTH_LIMIT, zone_number, has_default=has_default)
    assert by_month.paid(saturday, "01-29T17:30") == [True, not counts_calendar_days]


@pytest.mark.parametrize(
    ("limits", "zone_number", "times"),
    [
        (DAY_LIMIT, BERLIN, ("03-27T23:00", "03-28T21:59:59", "03-28T22:00")),
        (DAY_LIMIT, NEW_YORK, ("11-07T04:00", "11-08T04:59:59", "11-08T05:00")),
        (MONTH_LIMIT, NEW_YORK, ("02-01T05:00", "03-01T04:59:59", "03-01T05:00")),
    ],
    ids=["day of 23 hours", "day of 25 hours", "February"],
)
def test_velocity_limit_period_resets_at_local_midnight(
    limits: tuple[int | None, ...], zone_number: int, times: tuple[str, ...]
) -> None:
    assert Bank(limits, zone_number).paid(*times) == [True, False, True]


def test_existing_velocity_limit_keeps_business_days_after_a_default_time_zone_is_set() -> None:
    bank = Bank((None, 20, None))
    bank.twins.change(zone("Europe/Berlin", is_default=True), time_ns("01-02"))
    bank.update("01-03", DAY_LIMIT)
    assert bank.paid("01-23T10", "01-24T19") == [True, False]


def test_changing_the_velocity_limit_time_zone_keeps_the_usage_and_moves_the_daily_reset() -> None:
    bank = Bank(DAY_LIMIT)
    assert bank.paid("01-23T10") == [True]
    bank.update("01-23T11", zone_number=BERLIN)
    assert bank.paid("01-23T22:59", "01-23T23:00") == [False, True]


def test_business_calendar_change_does_not_affect_calendar_day_velocity_limits() -> None:
    bank = Bank(DAY_LIMIT, NEW_YORK)
    assert bank.paid("01-05T10") == [True]
    bank.twins.change(DayEnds(((0, 12 * 3600),)), time_ns("01-05T11"))
    assert bank.paid("01-05T13", "01-06T05") == [False, True]


def test_time_zone_table_keeps_its_indexes_stable_and_its_size_bounded() -> None:
    zones: LimitZones = ()
    for number in range(1, ZONES_MAX + 2):
        zones = with_zone(zones, LimitZone(str(number), DayEnds(()), is_default=number in (2, 5)))
    zones = with_zone(zones, LimitZone("5", DayEnds(((0, 1),))))
    assert [zone.name for zone in zones] == [str(number) for number in range(1, ZONES_MAX + 1)]
    assert (default_zone(zones), zones[4].midnights) == (5, DayEnds(((0, 1),)))


def test_account_command_round_trips_any_time_zone_index_with_the_largest_velocity_limits() -> None:
    limits = [10**14 - 1, NO_LIMIT, None, 0, 17 * 10**37, 10**14 - 1]
    for number in range(SELECT_BUSINESS_DAYS + 1):
        command = with_limits(Event(CARD, Kind.CREATE_ACCOUNT), limits, number)
        assert (decode_limits(command), decode_zone_number(command)) == (limits, number)


class ZonedHistory(Limited):
    """A random history in which commands name zones and many transfers are exempt."""

    def flags(self, kind: int) -> int:
        return super().flags(kind) | (Flag.LIMIT_EXEMPT if kind == Kind.POST and self.chance(2) else 0)

    def limited(self, command: Event) -> Event:
        zone_number = self.random.choice((0, 0, 1, 2, SELECT_BUSINESS_DAYS))
        limits = decode_limits(super().limited(command))
        return with_limits(command, limits, zone_number) if command.credit == bytes(16) else command


class ZonedLives(ZonedHistory, HistoryOfLives):
    """The same, with cross-group transactions that begin and end within one record."""


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", seeds(4, 60))
def test_kernel_matches_the_model_on_histories_with_limit_time_zones_and_exemptions(seed: int) -> None:
    random, twins = Random(seed), Twins()
    history = random.choice((ZonedHistory, ZonedLives))(random, twins.model)

    def set_zone(zone_name: str) -> None:
        midnights = DayEnds(((0, random.randrange(10, 36) * 3600),))
        twins.change(LimitZone(zone_name, midnights, history.chance(2)), history.next_time())

    twins.settings(settings(), history.next_time())
    set_zone("first")
    set_zone("second")
    twins.apply(history.opening(), history.next_time())
    for number in range(30):
        if history.chance(2):
            twins.apply_steps(history.steps(), history.next_time())
        else:
            twins.apply(history.batch(), history.next_time())
        check_balanced(twins.model)
        if history.chance(10):
            twins.settings(history.settings(number + 1), history.next_time())
        if history.chance(10):
            set_zone(random.choice(("first", "second", "third")))
        if history.chance(8):
            twins.restore()
    stored = twins.model.history.values()
    assert any(row.event.flags & Flag.LIMIT_EXEMPT for row in stored)
    assert any(took_effect(row.outcome) for row in stored)
