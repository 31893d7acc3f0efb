"""Computes and charges the monthly fees of accounts."""

import asyncio
import re
from collections.abc import Sequence
from datetime import date
from typing import Final, NamedTuple

from apps.jobs.input_fingerprint import INPUT_NOTE, is_note
from apps.jobs.runs.client import with_client
from apps.jobs.runs.exemption import apply_limit_exemption
from apps.jobs.runs.runner import JobInput, JobPostings, RunOptions, run_postings
from apps.jobs.runs.value_dates import move_to_open_period
from apps.jobs.statements.monthly_statement import (
    PAGE_ENTRIES,
    StatementPeriod,
    build_closed_period,
    load_days_before_first_close,
    load_interest_accounts,
    month_end,
)
from apps.jobs.transfers import Job, as_amounts, as_ids, build_transfer_rows
from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.formats.records import EFFECTIVE_AT
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_reads import fetch_account_ledger
from operations.common.connection import LedgerInfo, Server
from operations.common.values import format_amount, id_text
from postingengine import AccountFlag, AccountState, AsyncClient, Kind, Side
from postingengine.common.ids import NO_ID
from postingengine.common.texts import with_texts
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

CONCURRENT_COUNTS_MAX: Final = 32
FEE_EXEMPT_FLAGS: Final = AccountFlag.CLOSED | AccountFlag.TRANSIT | AccountFlag.SHARE
PAYMENT_KINDS: Final = frozenset({Kind.POST, Kind.COMMIT})
_LEGACY_NOTE_PATTERN: Final = re.compile(r"([\d.]+) a payment, to ")
"""Matches the stored summary of a fee job's input in its legacy form.

A job with such a summary has charged for all earlier payments together with those of the first closed month.
"""


class FeeTerms(NamedTuple):
    """The account that receives the fees, the account codes that pay them, and the prices in minor units."""

    to: bytes
    codes: tuple[int, ...]
    flat: int
    per_payment: int


def charge_fees(
    server: Server,
    ledger_info: LedgerInfo,
    month: date,
    terms: FeeTerms,
    options: RunOptions,
    *,
    name: str,
    description: str | None,
) -> None:
    """Charge each account its fees for a closed month. Raise `EngineStopped` if a check fails or a fee is refused."""
    to = terms.to
    days = server.call(server.admin.ReadDays, ReadDaysRequest()).days
    first_closed_day = date.fromisoformat(days.closed[0].date) if days.closed else date.min
    period = build_closed_period(
        month, days, load_days_before_first_close(server, days) if month <= first_closed_day else ()
    )
    if (payee_ledger := fetch_account_ledger(server, to)) != ledger_info.number:  # Check before the terms are stored.
        raise EngineStopped(
            ExitCode.REFUSED,
            f"the --to account is in {server.code(payee_ledger)}, but the fees are in {ledger_info.code}: choose "
            "an account in that ledger",
        )
    fees: dict[bytes, int] = with_client(server, lambda client: _compute_fees(client, ledger_info, period, terms))
    accounts, job = as_ids(fees), Job("fees", period.last, ledger_info.number, name, period.month)
    reference, text = with_texts(NO_ID, f"fees of {period.month}" if description is None else description)
    (credit,), (reference_words,) = as_ids([to]), as_ids([reference])
    rows = build_transfer_rows(job, accounts, accounts, credit, as_amounts(fees.values()), reference=reference_words)
    # A weekend at the end of the month belongs to the next month's reports.
    rows[:, EFFECTIVE_AT] = ClosedDay(period.days[-1].toordinal(), 0).date_ns
    flat, per_payment_text = (format_amount(price, ledger_info.scale) for price in (terms.flat, terms.per_payment))
    job_input = JobInput(
        f"{flat} {ledger_info.code}, {per_payment_text} a payment of the month, to {id_text(to)}",
        [to, reference, *(str(price).encode() for price in (terms.flat, terms.per_payment))],
        # Each code has its own terms. An account pays once, whichever other codes are given with its own.
        [job._replace(name=f"{code} {name}".rstrip()) for code in terms.codes],
    )
    if terms.per_payment and period.last < first_closed_day:
        first_month_jobs = [code_job._replace(day=month_end(first_closed_day)) for code_job in job_input.jobs]
        with_client(server, lambda client: _require_uncharged(client, first_month_jobs, period.month))
    postings = move_to_open_period(server, JobPostings(rows, accounts, texts={reference: text} if text else None))
    run_postings(server, job, apply_limit_exemption(server, postings), options, job_input)


async def _require_uncharged(client: AsyncClient, first_month_jobs: Sequence[Job], month: str) -> None:
    """Raise `EngineStopped` if the per-payment fees for `month` were already charged by a legacy job.

    A job whose summary matches `_LEGACY_NOTE_PATTERN` billed the first closed month, and also charged for all earlier
    payments.
    """
    for note in await client.accounts([job.derive_note_id(INPUT_NOTE) for job in first_month_jobs]):
        match = _LEGACY_NOTE_PATTERN.search(note.description) if note else None
        if match and match[1].strip("0."):
            message = (
                f"an older version charged its payments together with those of {first_month_jobs[0].day:%Y-%m}, so "
                "choose another month"
            )
            raise EngineStopped(ExitCode.REFUSED, f"{month} was already billed: {message}")


async def _compute_fees(
    client: AsyncClient, ledger: LedgerInfo, period: StatementPeriod, terms: FeeTerms
) -> dict[bytes, int]:
    """Return each account's fee in minor units, omitting accounts that owe nothing."""
    permits, fees = asyncio.Semaphore(CONCURRENT_COUNTS_MAX), dict[bytes, int]()
    labels = [(ledger.number, code) for code in terms.codes] if terms.per_payment else []
    interest_accounts = frozenset((await load_interest_accounts(client, labels)).values())

    async def fee(account: AccountState) -> int:
        if not terms.per_payment or bytes(account.id) in interest_accounts:
            return terms.flat
        async with permits:
            return terms.flat + terms.per_payment * await _count_payments(
                client, account, period, interest_accounts | {terms.to}
            )

    async for page in client.account_pages(ledger=ledger.number, codes=terms.codes):
        charged_accounts = [
            state
            for state in page
            if state.created_at <= period.until_ns
            and not state.flags & FEE_EXEMPT_FLAGS
            and state.id != terms.to
            and not is_note(state)
        ]
        amounts = await asyncio.gather(*map(fee, charged_accounts))
        fees |= zip((bytes(state.id) for state in charged_accounts), amounts, strict=True)
    return {account: units for account, units in fees.items() if units}


async def _count_payments(
    client: AsyncClient, account: AccountState, period: StatementPeriod, excluded_accounts: frozenset[bytes]
) -> int:
    """Count the account's outgoing payments in the period, except those to `excluded_accounts` (fees and interest).

    A leg that moved nothing, such as an unused source of a payment, is not a payment. Neither is a transfer with a
    value date before the day on which the account was created, because it comes from an earlier ledger.
    """
    opening_day_ns = account.created_at // DAY_NS * DAY_NS
    entries = client.statement(
        account.id, from_time=period.after_ns + 1, to_time=period.until_ns + 1, page_entries=PAGE_ENTRIES
    )
    return sum(
        [
            entry.side is Side.DEBIT and entry.kind in PAYMENT_KINDS and entry.counter_account not in excluded_accounts
            async for entry in entries
            if entry.amount and entry.effective_at >= opening_day_ns
        ]
    )
