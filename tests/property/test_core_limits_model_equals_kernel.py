"""Tests that the kernel, the model and a replayed ledger state agree on velocity limits over years of simulated days.

The counted usage must equal the sum of the history.
"""

from collections import Counter
from datetime import UTC, datetime
from random import Random

import msgspec
import pytest

from engine.core.accounts.velocity_limits import with_limits
from engine.core.business_days import Calendar, CloseDay, ClosedDay, DayEnds, SetCalendar
from engine.core.cross_group.model.steps import StepModel
from engine.core.formats.record_objects import Event
from engine.core.formats.records import COUNTER_MODULUS, Flag, Kind
from engine.core.outcomes import Outcome, took_effect
from tests.support.core.cutover_histories import run_cut_history
from tests.support.core.histories import HERE, OF_LIMITS, SECOND, settings
from tests.support.core.model_and_kernel import Twins
from tests.support.core.step_histories import HistoryOfLives, check_balanced
from tests.support.core.velocity_limit_histories import Limited
from tests.support.seeds import AT_LENGTH, extra_seed_ranges, play, require_all, seeds

SEEDS = (3, 5, 16, 19, 30, 191, 684)
"""These seeds together reach `EVERYTHING`."""
ENDS_AS_DAY_BEGINS = "an earlier day's reservation ends in the record that begins a new day"
RECORDS = 24
EVERYTHING = (
    *(outcome.name for outcome in OF_LIMITS),
    *(f"{step} said {side}_DAY_MAX_EXCEEDED" for step in ("RESERVE", "DECIDE") for side in ("DEBIT", "CREDIT")),
    *("REVERSE by COMMIT", "REVERSE by DECIDE", "EXPIRE by EXPIRE", "RESERVE in doubt"),
    *("in doubt of DEBIT_DAY_MAX_EXCEEDED", "in doubt of CREDIT_MONTH_MAX_EXCEEDED", "held since the day before"),
    ENDS_AS_DAY_BEGINS,
)


class LimitedLives(Limited, HistoryOfLives):
    """And chains live within one record."""


def check_counted(model: StepModel) -> None:
    """Recompute the usage of each day and month from a history within one group.

    A payment that is not exempt counts with its reserved and posted amounts, less its reversals.
    """
    net = Counter[bytes]()
    effective = {name: record for name, record in model.history.items() if took_effect(record.outcome)}
    for name, record in effective.items():
        if record.event.kind in (Kind.POST, Kind.COMMIT):
            net[name if record.event.kind == Kind.POST else record.event.followed] += record.moved - record.reversed
        net[name] += record.remaining
    counted = [record for record in effective.values() if not record.event.flags & Flag.LIMIT_EXEMPT]
    for name, account in model.accounts.items():
        for side, limit in enumerate(account.velocity_limits):
            payments = [record for record in counted if (record.event.debit, record.event.credit)[side] == name]
            for period in () if limit is None else (limit.day, limit.month):
                usage = sum(net[payment.event.id] for payment in payments if payment.timestamp >= period.since_ns)
                assert period.spent == usage % COUNTER_MODULUS


def starts_new_day(model: StepModel, accounts: tuple[bytes, bytes] | None) -> bool:
    """Return whether the last record began a new day for the limits of this debit account or credit account."""
    limits = (model.accounts[account].velocity_limits[side] for side, account in enumerate(accounts or ()))
    return any(limit is not None and limit.day.since_ns == model.time for limit in limits)


def history(random: Random) -> set[str]:
    """Play one on both sides, and tell what it came upon."""
    twins, steps_in = Twins(), random.choice((0, 1.4, 1.4))
    drawn = random.choice((Limited, Limited, LimitedLives))(random, twins.model)
    twins.settings(settings(), drawn.next_time())
    twins.apply(drawn.opening(), drawn.next_time())
    situations = set[str]()
    for number in range(RECORDS):
        open_before = [record for record in twins.model.history.values() if record.is_open]
        if steps_in and drawn.chance(steps_in):
            twins.apply_steps(drawn.steps(), drawn.next_time())
        else:
            twins.apply(drawn.batch(), drawn.next_time())
        (check_balanced if steps_in else check_counted)(twins.model)
        if any(not record.is_open and starts_new_day(twins.model, record.accounts) for record in open_before):
            situations.add(ENDS_AS_DAY_BEGINS)
        if drawn.chance(20):
            twins.settings(drawn.settings(number + 1), drawn.next_time())
        if drawn.chance(30):
            twins.change(DayEnds(((0, random.randrange(-12, 36) * 3600),)), drawn.next_time())
        if drawn.chance(8):
            twins.restore()
    far = [
        one
        for one in twins.model.history.values()
        if one.reservation_start and one.reservation_start.position != one.position
    ]
    late = ["held since the day before" for one in far if one.reservation_start.timestamp == one.timestamp]
    return {*twins.events, *(Outcome(one).name for one in twins.outcomes), *late, *situations}


def test_kernel_matches_the_model_on_every_velocity_limit_refusal() -> None:
    require_all(EVERYTHING, play(SEEDS, history))


@pytest.mark.long
@pytest.mark.parametrize("numbers", [pytest.param(AT_LENGTH, id="first"), *extra_seed_ranges()])
def test_kernel_matches_the_model_on_many_velocity_limit_histories(numbers: range) -> None:
    assert any(play(numbers, history).values())


@pytest.mark.parametrize(
    ("limits", "story"),
    [
        pytest.param((None, None, 10), "05-05T10 yes; 05-30T10 weekend; 06-10T10 yes; 06-30T10 no", id="ends sooner"),
        pytest.param((None, None, 10), "05-05T10 yes; 05-31T19 at18; 06-01T10 yes; 06-30T10 no", id="ends earlier"),
        pytest.param((None, None, 10), "05-05T09 at18; 05-05T10 yes; 05-31T19 at24; 05-31T20 no", id="ends later"),
        pytest.param((None, None, 10), "05-05T09 at18; 05-31T19 yes; 05-31T20 at24; 06-01T10 no", id="has begun"),
        pytest.param((None, 10, None), "05-05T09 at18; 05-06T10 yes; 05-06T19 at24; 05-06T20 no", id="day ends later"),
        pytest.param((None, 10, None), "05-05T10 yes; 05-06T10 at18; 05-06T11 yes; 05-06T12 no", id="day stays over"),
        pytest.param((None, 10, 10), "05-31T10 yes; 05-31T19 at18; 05-31T20 yes; 06-02T10 no", id="day with month"),
        pytest.param((None, 10, None), "05-05T20 yes; 05-06T10 tokyo; 05-06T10 told; 05-06T11 yes", id="zone"),
        pytest.param((None, 10, 10), "05-31T09 at18; 05-31T10 yes; 05-31T19 close; 05-31T20 at24; 05-31T21 yes"),
        pytest.param((None, 10, None), "05-05T09 at18; 05-05T19 close; 05-05T20 yes; 05-05T21 at24; 05-06T10 no"),
    ],
)
def test_calendar_change_neither_repeats_nor_skips_a_velocity_limit_period(
    limits: tuple[int | None, ...], story: str
) -> None:
    """story: when the calendar changes, and whether all that is allowed can be paid."""

    def ns(text: str) -> int:
        return int(datetime.fromisoformat(f"2026-{text}").replace(tzinfo=UTC).timestamp()) * SECOND

    calendars = {
        "weekend": Calendar(weekend=(6, 7)),
        "at18": Calendar(ends=18 * 60),
        "at24": Calendar(),
        "tokyo": Calendar(zone="Asia/Tokyo", ends=18 * 60),
    }
    twins, (card, shop) = Twins(), HERE[3:5]
    twins.settings(settings(), ns("04-01"))
    made = [Event(name, Kind.CREATE_ACCOUNT, ledger=1) for name in (card, shop)]
    twins.apply([with_limits(made[0], (*limits, None, None, None)), made[1]], ns("04-01"))
    for number, (time, word) in enumerate(map(str.split, story.split(";")), 1):
        if word in calendars:
            twins.change(SetCalendar(msgspec.structs.replace(calendars[word], version=number)), ns(time))
        elif word == "close":
            day = datetime.fromisoformat(f"2026-{time}").toordinal()
            twins.change(CloseDay(ClosedDay(day, ns(f"{time[:5]}T18") - 1)), ns(time))
        elif word == "told":
            twins.change(DayEnds(((0, 9 * 3600),)), ns(time))
        else:
            payment = Event(bytes([number]) * 16, Kind.POST, card, shop, 10, ledger=1)
            assert (twins.apply_unchecked([payment], ns(time)) == [Outcome.POSTED]) == (word == "yes"), time


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(2, 30))
def test_velocity_limits_move_with_their_accounts_to_a_new_group(seed: int) -> None:
    run_cut_history(Random(seed), 10, Limited)
