"""What a customer's account held and moved in a month."""

import calendar
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from typing import Any, Final, NamedTuple

import click

from apps.common.connection import Server, is_denied
from apps.common.values import id_text
from apps.jobs.products import Product, note_id, read_note
from apps.jobs.transfers import read_all
from engine.core.business_days import DAY_NS, WEEKDAYS, Calendar, ClosedDay
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import EARLY_DAYS, EPOCH
from engine.settings.days import business_day_at, business_day_from, calendar_of, day_message, days_before
from postingengine import AsyncClient, Entry, Kind, Ledger, Side, Transfer, as_id
from postingengine.accounts import AccountState
from postingengine.v1.admin_service_pb2 import BusinessDay, BusinessDays, ReadSettingsRequest, SettingChange

# A month as the closed business days have it: nothing is booked into it any more.


class Period(NamedTuple):
    """The business days of a month."""

    first: date
    """Of the month, as the last one: not all need to be business days."""
    last: date
    after_ns: int
    """The last nanosecond before it; 0 if no day was closed before."""
    days: list[date]
    cuts_ns: list[int]
    """The last nanosecond of each."""

    @property
    def until_ns(self) -> int:
        """Its own last nanosecond."""
        return self.cuts_ns[-1]

    @property
    def month(self) -> str:
        """As in 2026-12."""
        return f"{self.first:%Y-%m}"

    def day_of(self, booked_ns: int) -> date:
        """Return the business day in which something was booked."""
        return self.days[bisect_left(self.cuts_ns, booked_ns)]


class MonthType(click.ParamType[date]):
    """A month on the command line; the value is its first day."""

    name = "month"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> date:
        """Read the text, or fail with its sentence."""
        if isinstance(value, date):
            return value
        try:
            return date.fromisoformat(f"{value}-01")
        except ValueError:
            self.fail(f"{value!r} is no month: write it as in 2026-12", param, ctx)


def month_end(day: date) -> date:
    """Return the last day of a day's month."""
    return day.replace(day=calendar.monthrange(day.year, day.month)[1])


def closed_month(first: date, found: BusinessDays, earlier: Sequence[BusinessDay] = ()) -> Period:
    """Return a month; raises `EngineStopped` unless all of its business days are closed.

    earlier: those before the first closed one, where they count as well. Without them, all that was booked before is
    of that one's month.
    """
    last = month_end(first)
    if date.fromisoformat(found.next.date) <= last:
        words = f"{first:%Y-%m} is not over: its business day {found.next.date} is open"
        raise EngineStopped(ExitCode.REFUSED, f"{words}; `posting-engine day close {found.next.date}` closes it")
    cuts = {date.fromisoformat(one.date): one.cut for one in (*earlier, *found.closed)}
    within = [day for day in cuts if first <= day <= last]
    if not within:
        raise EngineStopped(
            ExitCode.REFUSED, f"{first:%Y-%m} has no closed business day: see `posting-engine day list`"
        )
    before = max((cut for day, cut in cuts.items() if day < first), default=0)
    return Period(first, last, before, within, [cuts[day] for day in within])


# Business days that nobody closed, as they were over before the first one that was: jobs serve them, too.

CALENDAR: Final = "business days"
CLOSED: Final = "closed through"
"""Names of settings, as `engine.core.business_days.described_days` has them."""
_TOLD: Final = re.compile(r"until (\d\d):(\d\d) (\S+?)(?:, without (.+))?")


def earlier_days(server: Server, found: BusinessDays) -> list[BusinessDay]:
    """Return them, ascending, by the calendar of the first close: a later one changes nothing about them."""
    if not found.closed:
        return []
    first = found.closed[0]
    try:
        calendar = first_calendar(server.ask(server.admin.ReadSettings, ReadSettingsRequest()).history)
    except EngineStopped as stopped:
        if not is_denied(stopped):
            raise
        words = f"days before {first.date} end by the calendar of today: who has the role audit gets that of then"
        click.echo(words, err=True)
        calendar = calendar_of(found.calendar, 0)
    return [day_message(one) for one in days_before(calendar, ClosedDay(_ordinal(first.date), first.cut))]


def first_calendar(history: Sequence[SettingChange]) -> Calendar:
    """Return the calendar by which the first day was closed, out of all changes of settings."""
    told = ""
    for one in history:
        if one.name == CLOSED:
            break
        if one.name == CALENDAR:
            told = one.after
    parts = _TOLD.fullmatch(told)
    if parts is None:
        return Calendar()
    hours, minutes, zone, without = parts.groups()
    free = (without or "").split(", ") if without else []
    weekend = tuple(WEEKDAYS.index(one) + 1 for one in free if one in WEEKDAYS)
    holidays = tuple(_ordinal(one) for one in free if one not in WEEKDAYS)
    return Calendar(1, zone, int(hours) * 60 + int(minutes), weekend, holidays)


def _ordinal(text: str) -> int:
    return date.fromisoformat(text).toordinal()


# Ledgers as they were: a statement of a past month has the codes of then, whatever they are renamed to.

SETTING: Final = "ledger "
"""Before a ledger's number: the name of its setting, whose value is `CODE:SCALE`."""


def ledgers_at(server: Server, until_ns: int) -> dict[int, Ledger]:
    """Return the ledgers with the codes that they had at a time; raises `EngineStopped`."""
    found = {number: Ledger(*one) for number, one in server.ledgers.items()}
    try:
        history = server.ask(server.admin.ReadSettings, ReadSettingsRequest()).history
    except EngineStopped as stopped:
        if not is_denied(stopped):
            raise
        click.echo("ledgers have the codes of today: who has the role audit gets those of then", err=True)
        return found
    for one in reversed(history):
        number = one.name.removeprefix(SETTING)
        if one.timestamp <= until_ns:
            break
        if one.name.startswith(SETTING) and number.isdecimal() and int(number) in found:
            code = (one.before or one.after).partition(":")[0]
            found[int(number)] = found[int(number)]._replace(code=code)
    return found


# Which accounts pay customers their interest, and how such a payment is told from others.


def credit_text(until: date) -> str:
    """Return the description of interest that is credited until the end of a day, and dated on the day after."""
    return f"interest until {until}"


async def interest_accounts(client: AsyncClient, labels: Iterable[tuple[int, int]]) -> dict[tuple[int, int], bytes]:
    """Return the account that credits interest to those of a ledger and a code; codes that earn none are left out."""
    asked = [Product(*one) for one in labels]
    notes = await client.accounts([note_id(one, 0) for one in asked]) if asked else []
    return {
        (one.ledger, one.code): one._replace(notes=(read_note(note.description),)).accrued
        for one, note in zip(asked, notes, strict=True)
        if note is not None
    }


# From which day on an entry counts for interest, as `engine.storage.sums.entry_sums` has it: its value date.

_EPOCH = EPOCH.toordinal()


class ValueDates:
    """Of all entries, by the closed days, and by the calendar behind them."""

    def __init__(self, found: BusinessDays, earlier: Sequence[BusinessDay] = ()) -> None:
        """earlier: days before the first closed one. Without them, what is dated then has the date that was given."""
        closed = [*earlier, *found.closed]
        self._days = [date.fromisoformat(one.date).toordinal() for one in closed]
        self._cuts_ns = [one.cut for one in closed]
        self._next, self._calendar = date.fromisoformat(found.next.date).toordinal(), calendar_of(found.calendar, 0)

    def dated(self, entry: Entry, accrued: bytes | None) -> Entry:
        """Return an entry with its value date as `effective_at`. accrued: who credits interest to the account: that
        earns from its date on, also without business."""
        at_ns = entry.effective_at
        is_date = at_ns % DAY_NS == 0 and at_ns != entry.timestamp
        if at_ns <= EARLY_DAYS:
            return entry
        given = at_ns // DAY_NS + _EPOCH
        if is_date and (
            entry.counter_account == accrued
            or entry.description == credit_text(date.fromordinal(given - 1))  # in the payer's own statement
        ):
            return entry
        place = bisect_left(self._days, given) if is_date else bisect_left(self._cuts_ns, at_ns)
        if place == 0:
            return entry
        if place < len(self._days):
            day = self._days[place]
        else:
            calendar = self._calendar
            day = max(self._next, business_day_from(calendar, given) if is_date else business_day_at(calendar, at_ns))
        if day == given:
            return entry
        found = entry._replace(effective_at=(day - _EPOCH) * DAY_NS)
        found.description = entry.description
        return found


PAGE_ENTRIES: Final = 8190
NAMES_MAX: Final = 1 << 17
"""So many are kept from one statement to the next."""


class Statement(NamedTuple):
    """One account's month; amounts in minor units, above zero where they are the customer's."""

    account: AccountState
    ledger: Ledger
    period: Period
    opening: int
    entries: list[Entry]
    """Each with its value date."""
    closing: int
    names: Mapping[bytes, str] = {}
    """Of the account and of the other ones of its entries, those that have any, as they are today."""

    @property
    def is_empty(self) -> bool:
        """Whether there was nothing, and nothing was moved."""
        return not (self.entries or self.opening)


def signed(entry: Entry) -> int:
    """Return what an entry added to its account."""
    return entry.amount if entry.side is Side.CREDIT else -entry.amount


async def read_statement(
    client: AsyncClient,
    account: AccountState,
    ledger: Ledger,
    period: Period,
    values: ValueDates,
    accrued: bytes | None = None,
) -> Statement:
    """Read a statement; raises `EngineStopped` if it does not add up. accrued: who credits interest to the account."""
    entries = [
        values.dated(entry, accrued)
        async for entry in client.statement(
            account.id, from_time=period.after_ns + 1, to_time=period.until_ns + 1, page_entries=PAGE_ENTRIES
        )
    ]
    entries = await with_texts_of_holds(client, entries)
    closing = (await client.balance_at(account.id, period.until_ns)).posted
    opening = entries[0].running_balance - signed(entries[0]) if entries else closing
    if opening + sum(map(signed, entries)) != closing:
        words = f"the lines of {id_text(account.id)} do not add up to its balance"
        raise EngineStopped(ExitCode.CHECK_FAILED, f"{words}: run `posting-engine reconcile`")
    return Statement(account, ledger, period, opening, entries, closing)


async def with_names(client: AsyncClient, statement: Statement, known: dict[bytes, str]) -> Statement:
    """Give a statement its names. known: those that were read before, by account; some are added."""
    names: dict[bytes, str] = {statement.account.id: statement.account.name}
    others = list({one.counter_account for one in statement.entries if any(one.counter_account)})
    names |= {one: known[one] for one in others if one in known}
    asked = [one for one in others if one not in names]
    names |= {one.id: one.name for one in await read_all(client.accounts, asked) if one}
    if len(known) < NAMES_MAX:
        known |= names
    return statement._replace(names={bytes(id): name for id, name in names.items() if name})


async def with_texts_of_holds(client: AsyncClient, entries: list[Entry]) -> list[Entry]:
    """Give what commits a reservation the texts of that, where it has none: a card's capture names no shop."""
    bare = [one for one in entries if one.kind is Kind.COMMIT and not (one.description and any(one.reference))]
    holds = list(dict.fromkeys(one.followed for one in bare))
    told = {as_id(one.transfer.id): one.transfer for one in await read_all(client.transfers, holds) if one is not None}
    return [_told_by(one, told.get(one.followed)) if one.kind is Kind.COMMIT else one for one in entries]


def _told_by(entry: Entry, hold: Transfer | None) -> Entry:
    if hold is None:
        return entry
    reference = entry.reference if any(entry.reference) else hold.reference
    found = entry._replace(reference=reference)
    found.description = entry.description or hold.description
    return found
