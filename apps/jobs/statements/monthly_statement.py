"""Reads the balances and entries of a customer's account for one closed month."""

import calendar
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from itertools import takewhile
from typing import Any, Final, NamedTuple

import click
import msgspec

from apps.jobs.products import InterestProduct, decode_note, derive_note_id
from apps.jobs.transfers import read_all
from engine.core.business_days import DAY_NS, WEEKDAYS, Calendar, ClosedDay
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import EARLY_DATE_ORDINAL_MAX, EPOCH
from engine.settings.days import business_day_at, business_day_from, day_message, days_before, read_days_message
from operations.common.connection import Server, is_permission_denied
from operations.common.report_calendar import ReportCalendar, format_instant
from operations.common.values import id_text
from operations.options.common import ParsedParamType
from postingengine import AsyncClient, Entry, Kind, Ledger, Side, Transfer, as_id
from postingengine.accounts import AccountState
from postingengine.v1.admin_service_pb2 import BusinessDay, BusinessDays, ReadSettingsRequest, SettingChange

# A month is made up of closed business days, so nothing more can be posted into it.


class StatementPeriod(NamedTuple):
    """The closed business days of one month, with their cutoff times."""

    first: date
    """The first calendar day of the month. Neither it nor `last` has to be a business day."""
    last: date
    after_ns: int
    """The last nanosecond before the period, or 0 if no earlier day was closed."""
    days: list[date]
    cutoffs_ns: list[int]
    """The last nanosecond of each business day in `days`."""

    @property
    def until_ns(self) -> int:
        """The last nanosecond of the period."""
        return self.cutoffs_ns[-1]

    @property
    def month(self) -> str:
        """The month as text, such as 2026-12."""
        return f"{self.first:%Y-%m}"

    def describe_cutoffs(self) -> str:
        """Return the booking times that the period covers, as a phrase for people."""
        start = f"from {format_instant(self.after_ns + 1)} " if self.after_ns else ""
        return f"business days, booked {start}until {format_instant(self.until_ns + 1)}"

    def find_business_day(self, booked_ns: int) -> date:
        """Return the business day that contains a posting time."""
        return self.days[bisect_left(self.cutoffs_ns, booked_ns)]


def _parse_month(text: str) -> date:
    try:
        return date.fromisoformat(f"{text}-01")
    except ValueError:
        raise ValueError(f"{text!r} is not a month: write it as in 2026-12") from None


month_option: Final = click.option(
    "--month",
    type=ParsedParamType("month", _parse_month),
    required=True,
    help="The month, such as 2026-12. Its business days must be closed.",
)
"""The option whose value is the first day of a month."""


def month_end(day: date) -> date:
    """Return the last day of the month that contains the day."""
    return day.replace(day=calendar.monthrange(day.year, day.month)[1])


def build_closed_period(
    first: date, business_days: BusinessDays, earlier_days: Sequence[BusinessDay] = ()
) -> StatementPeriod:
    """Return the statement period (business days and cutoff times) of the month that starts on `first`. Raise
    `EngineStopped` unless all of the month's business days are closed.

    `earlier_days` holds the business days before the first day that was ever closed. If they are omitted, all earlier
    postings belong to the month of that first closed day.
    """
    last_day = month_end(first)
    if date.fromisoformat(business_days.next.date) <= last_day:
        message = f"{first:%Y-%m} is not over: its business day {business_days.next.date} is open"
        raise EngineStopped(
            ExitCode.REFUSED, f"{message}; `posting-engine day close {business_days.next.date}` closes it"
        )
    cutoffs = {
        date.fromisoformat(business_day.date): business_day.cut
        for business_day in (*earlier_days, *business_days.closed)
    }
    days_in_month = [day for day in cutoffs if first <= day <= last_day]
    if not days_in_month:
        raise EngineStopped(
            ExitCode.REFUSED, f"{first:%Y-%m} has no closed business day: see `posting-engine day list`"
        )
    has_earlier_days = min(cutoffs) < first
    previous_cutoff_ns = ReportCalendar(business_days, earlier_days).resolve_date(first) - 1 if has_earlier_days else 0
    return StatementPeriod(first, last_day, previous_cutoff_ns, days_in_month, [cutoffs[day] for day in days_in_month])


# Business days that ended before the first close were never closed themselves, but jobs cover them too.

CALENDAR_SETTING: Final = "business days"
LAST_CLOSE_SETTING: Final = "closed through"
"""The names under which the cluster's settings history records changes to the business day calendar and the closing of
days.

`engine.core.business_days` writes them.
"""
EARLIER_CALENDAR_PREFIX: Final = "business days through "
"""Starts the name of a calendar that locked days keep. The last of those days follows it."""
_CALENDAR_DESCRIPTION: Final = re.compile(r"until (\d\d):(\d\d) (\S+?)(?:, without (.+))?")


def _read_settings_history(server: Server) -> Any:
    """Return the changes of the cluster's settings, or None if the caller may not read them."""
    if server.is_tenant:
        return None
    try:
        return server.call(server.admin.ReadSettings, ReadSettingsRequest()).history
    except EngineStopped as error:
        if not is_permission_denied(error):
            raise
        return None


def load_days_before_first_close(server: Server, business_days: BusinessDays) -> list[BusinessDay]:
    """Return the business days that ended before the first day that was ever closed, in ascending order.

    They follow the calendar in force at that first close, so later calendar changes do not affect them. Raises
    `EngineStopped` if the caller may not read that calendar, except for a tenant, which cannot be given that role.
    """
    if not business_days.closed:
        return []
    first_closed_day = business_days.closed[0]
    if (history := _read_settings_history(server)) is not None:
        calendar = find_first_calendar(history)
    elif not server.is_tenant:
        message = f"the calendar of the days before {first_closed_day.date} can be read only with the role audit"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: grant it for this month's run")
    else:
        message = (
            f"days before {first_closed_day.date} use the current calendar's cutoff time, because reading the earlier "
            "calendar needs the role audit"
        )
        click.echo(message, err=True)
        calendar = read_days_message(business_days).calendar
    return [
        day_message(day)
        for day in days_before(calendar, ClosedDay(_ordinal(first_closed_day.date), first_closed_day.cut))
    ]


def find_first_calendar(history: Sequence[SettingChange]) -> Calendar:
    """Return the business day calendar that was in force when a day was closed for the first time, given the full
    settings history.
    """
    descriptions = dict[str, str]()
    for change in takewhile(lambda change: change.name != LAST_CLOSE_SETTING, history):
        descriptions[change.name] = change.after
    earlier = tuple(
        (_ordinal(name.removeprefix(EARLIER_CALENDAR_PREFIX)), _parse_calendar_setting(description))
        for name, description in sorted(descriptions.items())
        if name.startswith(EARLIER_CALENDAR_PREFIX) and description
    )
    calendar = _parse_calendar_setting(descriptions.get(CALENDAR_SETTING, ""))
    return msgspec.structs.replace(calendar, earlier=earlier or msgspec.UNSET)


def _parse_calendar_setting(description: str) -> Calendar:
    calendar_match = _CALENDAR_DESCRIPTION.fullmatch(description)
    if calendar_match is None:
        return Calendar()
    hours, minutes, zone, without = calendar_match.groups()
    days_off = (without or "").split(", ") if without else []
    weekend = tuple(WEEKDAYS.index(item) + 1 for item in days_off if item in WEEKDAYS)
    holidays = tuple(_ordinal(item) for item in days_off if item not in WEEKDAYS)
    return Calendar(1, zone, int(hours) * 60 + int(minutes), weekend, holidays)


def _ordinal(text: str) -> int:
    return date.fromisoformat(text).toordinal()


# A statement for a past month uses the ledger codes of that time, even if a ledger was renamed since.

LEDGER_SETTING_PREFIX: Final = "ledger "
"""The prefix of the name under which the cluster's settings history records a ledger. The ledger number follows it.

The setting's value is `CODE:SCALE`.
"""


def load_ledgers_at(server: Server, until_ns: int) -> dict[int, Ledger]:
    """Return the ledgers with the codes that they had at a point in time.

    Raise `EngineStopped` if the request fails.
    """
    ledgers = {ledger_number: Ledger(*info) for ledger_number, info in server.ledgers.items()}
    if (history := _read_settings_history(server)) is None:
        click.echo("ledgers are shown with their current codes: reading earlier codes needs the role audit", err=True)
        return ledgers
    for change in reversed(history):
        ledger_number = change.name.removeprefix(LEDGER_SETTING_PREFIX)
        if change.timestamp <= until_ns:
            break
        if (
            change.name.startswith(LEDGER_SETTING_PREFIX)
            and ledger_number.isdecimal()
            and int(ledger_number) in ledgers
        ):
            code = (change.before or change.after).partition(":")[0]
            ledgers[int(ledger_number)] = ledgers[int(ledger_number)]._replace(code=code)
    return ledgers


# Recognizing interest payments, whose value dates are not moved to a business day.


def format_interest_description(last_day: date) -> str:
    """Return the description of an interest payment that covers the days through `last_day` and is dated on the
    next day.
    """
    return f"interest until {last_day}"


async def load_interest_accounts(
    client: AsyncClient, labels: Iterable[tuple[int, int]]
) -> dict[tuple[int, int], bytes]:
    """Return the id of the account that holds accrued interest for each (ledger, account code) pair.

    Pairs that earn no interest are omitted.
    """
    products = [InterestProduct(*label) for label in labels]
    notes = await client.accounts([derive_note_id(product, 0) for product in products]) if products else []
    return {
        (product.ledger, product.code): product._replace(notes=(decode_note(note.description),)).accrued
        for product, note in zip(products, notes, strict=True)
        if note is not None
    }


# An entry's value date is the day from which it counts for interest, as in `engine.storage.sums.entry_sums`.

_EPOCH = EPOCH.toordinal()


class ValueDates:
    """Computes the value dates of entries from the closed business days, and from the calendar for later days."""

    def __init__(self, business_days: BusinessDays, earlier_days: Sequence[BusinessDay] = ()) -> None:
        """Index the past business days and their cutoff times.

        `earlier_days` holds the business days before the first day that was ever closed. If they are omitted, the
        entries from those days keep their `effective_at` unchanged.
        """
        past_days = [*earlier_days, *business_days.closed]
        self._days = [date.fromisoformat(business_day.date).toordinal() for business_day in past_days]
        self._cutoffs_ns = [business_day.cut for business_day in past_days]
        self._next_open_day = date.fromisoformat(business_days.next.date).toordinal()
        self._calendar = read_days_message(business_days).calendar

    def apply(self, entry: Entry, interest_payer_id: bytes | None) -> Entry:
        """Return the entry with `effective_at` set to its value date.

        `interest_payer_id` is the account that pays interest to this account. An interest payment keeps its date even
        if that is not a business day.
        """
        effective_ns = entry.effective_at
        is_date = effective_ns % DAY_NS == 0 and effective_ns != entry.timestamp
        if effective_ns <= EARLY_DATE_ORDINAL_MAX:
            return entry
        given_day = effective_ns // DAY_NS + _EPOCH
        if is_date and (
            entry.counter_account == interest_payer_id
            or entry.description
            == format_interest_description(date.fromordinal(given_day - 1))  # As seen by the paying account.
        ):
            return entry
        index = bisect_left(self._days, given_day) if is_date else bisect_left(self._cutoffs_ns, effective_ns)
        if index == 0:
            return entry
        if index < len(self._days):
            day = self._days[index]
        else:
            calendar = self._calendar
            day = max(
                self._next_open_day,
                business_day_from(calendar, given_day) if is_date else business_day_at(calendar, effective_ns),
            )
        if day == given_day:
            return entry
        adjusted_entry = entry._replace(effective_at=(day - _EPOCH) * DAY_NS)
        adjusted_entry.description = entry.description
        return adjusted_entry


PAGE_ENTRIES: Final = 8190
CACHED_NAMES_MAX: Final = 1 << 17
"""Most account names that are cached from one statement to the next."""


class MonthlyStatement(NamedTuple):
    """One account's statement for one month.

    Amounts are in minor units, and positive if they are in the customer's favour.
    """

    account: AccountState
    ledger: Ledger
    period: StatementPeriod
    opening: int
    entries: list[Entry]
    """The month's entries, each with its value date as `effective_at`."""
    closing: int
    names: Mapping[bytes, str] = {}
    """The current names of the account and its counterparties, by id. Accounts without a name are omitted."""

    @property
    def is_empty(self) -> bool:
        """Whether the opening balance is zero and the month has no entries."""
        return not (self.entries or self.opening)


def signed_amount(entry: Entry) -> int:
    """Return the entry's amount, positive for a credit and negative for a debit."""
    return entry.amount if entry.side is Side.CREDIT else -entry.amount


async def read_statement(
    client: AsyncClient,
    account: AccountState,
    ledger: Ledger,
    period: StatementPeriod,
    value_dates: ValueDates,
    interest_payer_id: bytes | None = None,
) -> MonthlyStatement:
    """Read an account's statement for a period. Raise `EngineStopped` if the entries do not add up to the closing
    balance.

    `interest_payer_id` is the account that pays interest to this account.
    """
    entries = [
        value_dates.apply(entry, interest_payer_id)
        async for entry in client.statement(
            account.id, from_time=period.after_ns + 1, to_time=period.until_ns + 1, page_entries=PAGE_ENTRIES
        )
    ]
    entries = await add_reservation_texts(client, entries)
    closing_balance = (await client.balance_at(account.id, period.until_ns)).posted
    opening_balance = entries[0].running_balance - signed_amount(entries[0]) if entries else closing_balance
    if opening_balance + sum(map(signed_amount, entries)) != closing_balance:
        message = f"the lines of {id_text(account.id)} do not add up to its balance"
        raise EngineStopped(ExitCode.CHECK_FAILED, f"{message}: run `posting-engine reconcile`")
    return MonthlyStatement(account, ledger, period, opening_balance, entries, closing_balance)


async def add_account_names(
    client: AsyncClient, statement: MonthlyStatement, name_cache: dict[bytes, str]
) -> MonthlyStatement:
    """Return the statement with its account names filled in.

    `name_cache` holds names that were read before, and is extended.
    """
    names: dict[bytes, str] = {statement.account.id: statement.account.name}
    counterparty_ids = list({entry.counter_account for entry in statement.entries if any(entry.counter_account)})
    names |= {account_id: name_cache[account_id] for account_id in counterparty_ids if account_id in name_cache}
    uncached_ids = [account_id for account_id in counterparty_ids if account_id not in names]
    names |= {account.id: account.name for account in await read_all(client.accounts, uncached_ids) if account}
    if len(name_cache) < CACHED_NAMES_MAX:
        name_cache |= names
    return statement._replace(names={bytes(id): name for id, name in names.items() if name})


async def add_reservation_texts(client: AsyncClient, entries: list[Entry]) -> list[Entry]:
    """Return the entries with each commit's missing description or reference copied from its reservation, because a
    card capture does not name the merchant.
    """
    commits = [
        entry for entry in entries if entry.kind is Kind.COMMIT and not (entry.description and any(entry.reference))
    ]
    reservation_ids = list(dict.fromkeys(entry.followed for entry in commits))
    reservations = {
        as_id(stored_transfer.transfer.id): stored_transfer.transfer
        for stored_transfer in await read_all(client.transfers, reservation_ids)
        if stored_transfer is not None
    }
    return [
        _copy_reservation_texts(entry, reservations.get(entry.followed)) if entry.kind is Kind.COMMIT else entry
        for entry in entries
    ]


def _copy_reservation_texts(entry: Entry, reservation: Transfer | None) -> Entry:
    if reservation is None:
        return entry
    reference = entry.reference if any(entry.reference) else reservation.reference
    completed_entry = entry._replace(reference=reference)
    completed_entry.description = entry.description or reservation.description
    return completed_entry
