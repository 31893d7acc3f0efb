"""Defines `posting-engine job run fees`, which charges accounts their monthly fees."""

import asyncio
import re
from collections.abc import Sequence
from datetime import date
from typing import Final, NamedTuple

import click

from apps.common.connection import LedgerInfo, Server
from apps.common.values import amount_text, id_text, parse_amount
from apps.jobs.input_fingerprint import LIST, is_note
from apps.jobs.transfers import Job, as_amounts, as_ids, transfers
from apps.statements.monthly_statement import (
    PAGE_ENTRIES,
    MonthType,
    Period,
    closed_month,
    earlier_days,
    interest_accounts,
    month_end,
)
from cli.jobs.exemption import exempted
from cli.jobs.runner import Chosen, Fixed, List, name_option, paying, run_list, with_client
from cli.ledger.accounts import ledger_of
from cli.ledger.post import CODE_MAX
from cli.options import ID, with_router
from cli.texts import DESCRIPTION
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountFlag, AsyncClient, Kind, Side
from postingengine.ids import NO_ID
from postingengine.texts import with_texts
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

COUNTED_AT_ONCE: Final = 32
FREE: Final = AccountFlag.CLOSED | AccountFlag.TRANSIT | AccountFlag.SHARE
PAYMENTS: Final = frozenset({Kind.POST, Kind.COMMIT})
_WITH_EARLIER: Final = re.compile(r"([\d.]+) a payment, to ")
"""Matches the input note of older versions, which charged all earlier payments together with those of the first closed
month.
"""


class Terms(NamedTuple):
    """The account that receives the fees, the account codes that pay them, and the prices in minor units."""

    to: bytes
    codes: tuple[int, ...]
    flat: int
    per_payment: int


@click.command(name="fees")
@click.option(
    "--month", type=MonthType(), required=True, help="The month, such as 2026-12. Its business days must be closed."
)
@click.option("--ledger", required=True, help="The accounts' ledger, by code.")
@click.option(
    "--code",
    "codes",
    type=click.IntRange(0, CODE_MAX),
    multiple=True,
    required=True,
    help="The accounts' code; repeatable.",
)
@click.option("--amount", help="The flat fee per account, such as 2.50.")
@click.option("--per-payment", help="The fee per transfer that an account paid in the month, such as 0.10.")
@click.option("--to", type=ID, required=True, help="The account that gets the fees.")
@click.option("--description", type=DESCRIPTION, help="The fees' description.  [default: fees of the month]")
@name_option
@paying
@with_router
def command(
    server: Server,
    month: date,
    ledger: str,
    codes: tuple[int, ...],
    amount: str | None,
    per_payment: str | None,
    to: bytes,
    description: str | None,
    name: str,
    chosen: Chosen,
) -> None:
    """Charge accounts their fees for a month.

    Charges each account of the ledger and codes that existed at the end of the month and is not closed. The terms are
    fixed at the first start.

    Accounts that cannot pay are listed. Running the same command again charges them once they can pay, and charges no
    account twice. Payment, day and month limits neither refuse nor count a fee.
    """
    if not (amount or per_payment):
        raise click.UsageError("Say how much: --amount, --per-payment, or both.")
    days = server.ask(server.admin.ReadDays, ReadDaysRequest()).days
    first = date.fromisoformat(days.closed[0].date) if days.closed else date.min
    period = closed_month(month, days, earlier_days(server, days) if month <= first else ())
    ledger_info = server.ledger(ledger)
    if (other := ledger_of(server, to)) != ledger_info.number:  # Check before the terms are stored.
        raise EngineStopped(
            ExitCode.REFUSED, f"the account --to is in {server.code(other)}, and fees in {ledger_info.code}"
        )
    terms = Terms(
        to,
        tuple(sorted(codes)),
        _units(amount, "--amount", ledger_info),
        _units(per_payment, "--per-payment", ledger_info),
    )
    fees: dict[bytes, int] = with_client(server, lambda client: _fees(client, ledger_info, period, terms))
    accounts, job = as_ids(fees), Job("fees", period.last, ledger_info.number, name, period.month)
    reference, text = with_texts(NO_ID, f"fees of {period.month}" if description is None else description)
    (credit,), (reference_words,) = as_ids([to]), as_ids([reference])
    rows = transfers(
        job, accounts, accounts, credit, as_amounts(fees.values()), reference=reference_words, is_dated=False
    )
    flat, per_payment_text = (amount_text(price, ledger_info.scale) for price in (terms.flat, terms.per_payment))
    job_input = Fixed(
        f"{flat} {ledger_info.code}, {per_payment_text} a payment of the month, to {id_text(to)}",
        [to, reference, *(str(price).encode() for price in (terms.flat, terms.per_payment))],
        # Each code has its own terms. An account pays once, whichever other codes are given with its own.
        [job._replace(name=f"{code} {name}".rstrip()) for code in terms.codes],
    )
    if terms.per_payment and period.last < first:
        first_month_jobs = [code_job._replace(day=month_end(first)) for code_job in job_input.jobs]
        with_client(server, lambda client: _require_uncharged(client, first_month_jobs, period.month))
    postings = List(rows, accounts, texts={reference: text} if text else None)
    run_list(server, job, exempted(server, postings), chosen, job_input)


async def _require_uncharged(client: AsyncClient, of_first: Sequence[Job], month: str) -> None:
    """Raise `EngineStopped` if an older version already charged this month's payments together with the first closed
    month.
    """
    for note in await client.accounts([job.key(LIST) for job in of_first]):
        match = _WITH_EARLIER.search(note.description) if note else None
        if match and match[1].strip("0."):
            message = f"its payments were charged with those of {of_first[0].day:%Y-%m}, by an older version"
            raise EngineStopped(ExitCode.REFUSED, f"{month} is paid for: {message}")


def _units(text: str | None, option: str, ledger: LedgerInfo) -> int:
    try:
        return 0 if text is None else parse_amount(text, ledger.scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from error


async def _fees(client: AsyncClient, ledger: LedgerInfo, period: Period, terms: Terms) -> dict[bytes, int]:
    """Return each account's fee in minor units, omitting accounts that owe nothing."""
    permits, fees = asyncio.Semaphore(COUNTED_AT_ONCE), dict[bytes, int]()
    labels = [(ledger.number, code) for code in terms.codes] if terms.per_payment else []
    interest = frozenset((await interest_accounts(client, labels)).values())

    async def fee(account: bytes) -> int:
        if not terms.per_payment or account in interest:
            return terms.flat
        async with permits:
            return terms.flat + terms.per_payment * await _payments(client, account, period, interest | {terms.to})

    async for page in client.account_pages(ledger=ledger.number, codes=terms.codes):
        charged = [
            bytes(state.id)
            for state in page
            if state.created_at <= period.until_ns
            and not state.flags & FREE
            and state.id != terms.to
            and not is_note(state)
        ]
        fees |= zip(charged, await asyncio.gather(*map(fee, charged)), strict=True)
    return {account: units for account, units in fees.items() if units}


async def _payments(client: AsyncClient, account: bytes, period: Period, but_to: frozenset[bytes]) -> int:
    """Count the account's outgoing payments in the period, except those to the `excluded` fee and interest accounts."""
    entries = client.statement(
        account, from_time=period.after_ns + 1, to_time=period.until_ns + 1, page_entries=PAGE_ENTRIES
    )
    return sum(
        [
            entry.side is Side.DEBIT and entry.kind in PAYMENTS and entry.counter_account not in but_to
            async for entry in entries
        ]
    )
