"""Finds the interest and fee jobs that are still due for the days that an operator is about to lock."""

import re
from collections.abc import Iterator
from datetime import date
from typing import Final

from apps.jobs.input_fingerprint import JOB_NOTE_PREFIX, is_note
from apps.jobs.products import InterestProduct
from apps.jobs.runs.client import translate_job_errors, with_client
from apps.jobs.runs.interest import build_accruals, load_accruals, load_product
from apps.jobs.statements.monthly_statement import load_interest_accounts, month_end
from operations.common.chart import ChartOfAccounts
from operations.common.connection import Server
from postingengine import AsyncClient, BusinessDays

_FEE_NOTE: Final = re.compile(r"fees (?P<code>[0-9]+) ?(?P<name>.*?) of (?P<month>[0-9]{4}-[0-9]{2}): ")
"""Matches the note in which a fee job has stored its input for one account code."""


def list_due_jobs(server: Server, last_day: date) -> list[str]:
    """Describe each job that has yet to book for the unlocked days through `last_day`. Raises `EngineStopped`."""
    with translate_job_errors(server), server.build_client() as client:
        settings = client.book_settings()
        locked_day = date.fromisoformat(settings.locked_through) if settings.locked_through else date.min
        if last_day <= locked_day:
            return []
        chart, days = ChartOfAccounts.from_settings(settings), client.days()
        labels = [(line.total.ledger.ledger, line.code) for line in client.totals(by="code").codes]
        due_jobs = [
            f"job run {kind} --ledger {server.code(ledger)} --code {chart.format_code(code)} {remainder}"
            for ledger, code in with_client(server, lambda reader: load_interest_accounts(reader, labels))
            for kind, remainder in _list_due_interest(server, load_product(server, ledger, code), days, last_day)
        ]
    for (ledger, code, name), last_month in sorted(with_client(server, _read_last_fee_months).items()):
        # A fee that has been discontinued is reported only for the first month without it.
        if locked_day < (next_end := month_end(month_end(last_month) + date.resolution)) <= last_day:
            options = f"--ledger {server.code(ledger)} --code {chart.format_code(code)}{name and f' --name {name}'}"
            due_jobs.append(f"job run fees {options} --month {next_end:%Y-%m}")
    return due_jobs


def _list_due_interest(
    server: Server, product: InterestProduct, days: BusinessDays, last_day: date
) -> Iterator[tuple[str, str]]:
    """Yield the name and the remaining options of each of a product's jobs that is due."""
    closed_days = [date.fromisoformat(day.date) for day in days.closed]
    days_to_lock = [day for day in closed_days if day <= last_day]
    has_open_days = max(date.fromisoformat(days.next.date), product.terms[0].since) <= last_day
    if has_open_days and product.terms[-1].percent:
        yield "interest", f"for the days from {days.next.date}, which must be closed first"
    elif len(build_accruals(server, product, days_to_lock, load_accruals(server, product, closed_days)).rows):
        yield "interest", f"--day {days_to_lock[-1]}"
    if not product.is_capitalisation_finished and (product.last_capitalisation_day or last_day) < last_day:
        yield "capitalise", f"--day {product.last_capitalisation_day}"


async def _read_last_fee_months(client: AsyncClient) -> dict[tuple[int, int, str], date]:
    """Return the first day of the last month that was charged, by ledger, account code and name of the job."""
    months = dict[tuple[int, int, str], date]()
    async for page in client.account_pages(reference=f"{JOB_NOTE_PREFIX}fees"):
        for note in filter(is_note, page):
            if parts := _FEE_NOTE.match(note.description):
                key = (note.ledger, int(parts["code"]), parts["name"])
                month = date.fromisoformat(f"{parts['month']}-01")
                months[key] = max(month, months.get(key, month))
    return months
