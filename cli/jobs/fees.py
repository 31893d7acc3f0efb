"""`posting-engine job run fees`: what accounts cost their holders in a month."""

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
"""What older versions noted: they charged all earlier payments with those of the first closed month."""


class Terms(NamedTuple):
    """Who pays how much: minor units."""

    to: bytes
    codes: tuple[int, ...]
    flat: int
    per_payment: int


@click.command(name="fees")
@click.option("--month", type=MonthType(), required=True, help="Such as 2026-12; its business days must be closed.")
@click.option("--ledger", required=True, help="Of the accounts, by code.")
@click.option(
    "--code", "codes", type=click.IntRange(0, CODE_MAX), multiple=True, required=True, help="Of the accounts."
)
@click.option("--amount", help="For each account, such as 2.50.")
@click.option("--per-payment", help="For each transfer that an account paid in the month, such as 0.10.")
@click.option("--to", type=ID, required=True, help="The account that gets the fees.")
@click.option("--description", type=DESCRIPTION, help="For people to read.  [default: fees of the month]")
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
    """Charge each account of a ledger and a code that there was at the month's end, and is not closed: once.

    The terms are fixed at the first start. Accounts that cannot pay are listed; the same command charges them once they
    can, and nobody else again. Payment, day and month limits neither refuse nor count a fee.
    """
    if not (amount or per_payment):
        raise click.UsageError("Say how much: --amount, --per-payment, or both.")
    days = server.ask(server.admin.ReadDays, ReadDaysRequest()).days
    first = date.fromisoformat(days.closed[0].date) if days.closed else date.min
    period = closed_month(month, days, earlier_days(server, days) if month <= first else ())
    known = server.ledger(ledger)
    if (other := ledger_of(server, to)) != known.number:  # before the terms are fixed with it
        raise EngineStopped(ExitCode.REFUSED, f"the account --to is in {server.code(other)}, and fees in {known.code}")
    terms = Terms(
        to, tuple(sorted(codes)), _units(amount, "--amount", known), _units(per_payment, "--per-payment", known)
    )
    fees: dict[bytes, int] = with_client(server, lambda client: _fees(client, known, period, terms))
    accounts, job = as_ids(fees), Job("fees", period.last, known.number, name, period.month)
    reference, text = with_texts(NO_ID, f"fees of {period.month}" if description is None else description)
    (credit,), (named,) = as_ids([to]), as_ids([reference])
    rows = transfers(job, accounts, accounts, credit, as_amounts(fees.values()), reference=named, is_dated=False)
    flat, per = (amount_text(one, known.scale) for one in (terms.flat, terms.per_payment))
    fixed = Fixed(
        f"{flat} {known.code}, {per} a payment of the month, to {id_text(to)}",
        [to, reference, *(str(one).encode() for one in (terms.flat, terms.per_payment))],
        # Each code has terms of its own; an account pays once, whichever codes are named beside its own.
        [job._replace(name=f"{code} {name}".rstrip()) for code in terms.codes],
    )
    if terms.per_payment and period.last < first:
        of_first = [one._replace(day=month_end(first)) for one in fixed.jobs]
        with_client(server, lambda client: _require_uncharged(client, of_first, period.month))
    postings = List(rows, accounts, texts={reference: text} if text else None)
    run_list(server, job, exempted(server, postings), chosen, fixed)


async def _require_uncharged(client: AsyncClient, of_first: Sequence[Job], month: str) -> None:
    """Refuse a month whose payments an older version charged with those of the first closed one; raises
    `EngineStopped`."""
    for note in await client.accounts([one.key(LIST) for one in of_first]):
        found = _WITH_EARLIER.search(note.description) if note else None
        if found and found[1].strip("0."):
            words = f"its payments were charged with those of {of_first[0].day:%Y-%m}, by an older version"
            raise EngineStopped(ExitCode.REFUSED, f"{month} is paid for: {words}")


def _units(text: str | None, option: str, ledger: LedgerInfo) -> int:
    try:
        return 0 if text is None else parse_amount(text, ledger.scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from error


async def _fees(client: AsyncClient, ledger: LedgerInfo, period: Period, terms: Terms) -> dict[bytes, int]:
    """Return what each account is to pay, in minor units, without those that pay nothing."""
    turns, found = asyncio.Semaphore(COUNTED_AT_ONCE), dict[bytes, int]()
    labels = [(ledger.number, code) for code in terms.codes] if terms.per_payment else []
    interest = frozenset((await interest_accounts(client, labels)).values())

    async def fee(account: bytes) -> int:
        if not terms.per_payment or account in interest:
            return terms.flat
        async with turns:
            return terms.flat + terms.per_payment * await _payments(client, account, period, interest | {terms.to})

    async for page in client.account_pages(ledger=ledger.number, codes=terms.codes):
        charged = [
            bytes(one.id)
            for one in page
            if one.created_at <= period.until_ns and not one.flags & FREE and one.id != terms.to and not is_note(one)
        ]
        found |= zip(charged, await asyncio.gather(*map(fee, charged)), strict=True)
    return {account: units for account, units in found.items() if units}


async def _payments(client: AsyncClient, account: bytes, period: Period, but_to: frozenset[bytes]) -> int:
    """Count what an account paid in a month, but fees and interest."""
    entries = client.statement(
        account, from_time=period.after_ns + 1, to_time=period.until_ns + 1, page_entries=PAGE_ENTRIES
    )
    return sum(
        [one.side is Side.DEBIT and one.kind in PAYMENTS and one.counter_account not in but_to async for one in entries]
    )
