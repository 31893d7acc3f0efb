"""`posting-engine job run statements`: what each customer's account held and moved in a month."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import date
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import click

from apps.common.connection import Server
from apps.common.extras import import_extra
from apps.common.output import json_option, print_json, print_table, progress_told, say
from apps.common.values import id_text
from apps.matching.statement_ledger import is_of_statements
from apps.statements.camt import camt_of, require_currency
from apps.statements.monthly_statement import (
    MonthType,
    Period,
    Statement,
    ValueDates,
    closed_month,
    earlier_days,
    interest_accounts,
    ledgers_at,
    read_statement,
    with_names,
)
from apps.statements.pdf_workers import Printers, write_unseen
from apps.statements.spreadsheet import csv_of
from cli.cluster.kernels import processors
from cli.jobs.runner import SHOWN_MAX, with_client
from cli.ledger.post import CODE_MAX
from cli.options import ID, with_router
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from engine.storage.files import sync_folder
from postingengine import AccountFlag, AsyncClient, Ledger
from postingengine.accounts import AccountState
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

AT_ONCE: Final = 32
CAMT: Final = "camt.053"
ENDINGS: Final = {CAMT: "xml", "csv": "csv", "pdf": "pdf"}
INTERNAL: Final = AccountFlag.TRANSIT | AccountFlag.SHARE

Write = Callable[[Path, Statement], None]
"""Puts a statement into a file, durably; not on the event loop."""


class Wanted(NamedTuple):
    """Whose statements."""

    accounts: tuple[bytes, ...]
    """None: all of these:"""
    ledger: int
    codes: tuple[int, ...]


class How(NamedTuple):
    """What statements are like."""

    folder: Path
    form: str
    write: Write
    values: ValueDates
    has_names: bool


class Made(NamedTuple):
    """What became of the accounts."""

    written: int
    empty: int
    """Had nothing, and moved nothing."""
    failed: dict[str, str]
    """By id: why."""


@click.command(name="statements")
@click.option("--month", type=MonthType(), required=True, help="Such as 2026-12; its business days must be closed.")
@click.option(
    "--to",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="The folder for them: a file for each account, named by month and account.",
)
@click.option("--format", "form", type=click.Choice(list(ENDINGS)), required=True, help="For programs, or for people.")
@click.option("--ledger", help="Only accounts of this ledger, by code; without it, all but what `match` keeps.")
@click.option("--code", "codes", type=click.IntRange(0, CODE_MAX), multiple=True, help="Only of this code; repeatable.")
@click.option("--account", "accounts", type=ID, multiple=True, help="Only this account; repeat it for more.")
@click.option("--no-names", is_flag=True, help="Leave accounts' names out, which are those of today.")
@json_option
@with_router
def command(
    server: Server,
    month: date,
    to: Path,
    form: str,
    ledger: str | None,
    codes: tuple[int, ...],
    accounts: tuple[bytes, ...],
    no_names: bool,
    as_json: bool,
) -> None:
    """Write a statement of each account for a month: opening balance, what was booked, closing balance.

    The same command writes the same bytes until an account is renamed; with --no-names for ever. Accounts that had
    nothing and moved nothing get none, unless --account names them. An account whose reference is an IBAN has that in
    camt.053.
    """
    if accounts and (ledger or codes):
        raise click.UsageError("--account goes without --ledger and --code")
    days = server.ask(server.admin.ReadDays, ReadDaysRequest()).days
    period = closed_month(month, days)
    has_first = month <= date.fromisoformat(days.closed[0].date)
    values = ValueDates(days, earlier_days(server, days) if has_first else ())
    wanted = Wanted(accounts, server.ledger(ledger).number if ledger else 0, codes)
    ledgers = ledgers_at(server, period.until_ns)
    try:
        to.mkdir(parents=True, exist_ok=True)
        with _writer(form) as write:
            how = How(to, form, write, values, not no_names)
            made: Made = with_client(server, lambda client: _write_all(client, period, wanted, how, ledgers))
    except OSError as error:
        raise EngineStopped(ExitCode.USAGE, f"{to} cannot be written: {error.strerror}") from error
    if as_json:
        print_json({"month": period.month, "folder": str(to), **made._asdict()})
    else:
        nothing = f"; {made.empty} accounts had nothing and moved nothing" if made.empty else ""
        say(f"{made.written} statements of {period.month} are in {to}{nothing}")
        if made.failed:
            print_table(["account", "reason"], list(made.failed.items())[:SHOWN_MAX])
    if made.failed:
        raise EngineStopped(ExitCode.REFUSED, f"{len(made.failed)} accounts have no statement")


@contextmanager
def _writer(form: str) -> Iterator[Write]:
    """Yield what writes a statement. PDF is drawn by a process for each processor, and not again where it is there:
    whoever was stopped goes on."""
    if form != "pdf":
        told = camt_of if form == CAMT else csv_of
        yield lambda path, statement: write_unseen(path, told(statement))
        return
    page, printers = import_extra("apps.statements.pdf", "pdf"), Printers(processors())
    fonts, marked = page.font_files(), dict[Path, set[str]]()
    letters = cache(lambda: page.letters_of(fonts))

    def write(path: Path, statement: Statement) -> None:
        if not page.is_drawn(path, page.identity_of(statement, fonts)):
            printers.write(path, statement)
        if lacking := page.lacking(statement, letters()):
            marked[path] = lacking

    try:
        yield write
    finally:
        printers.close()
    if marked:
        some = " ".join(sorted(set[str]().union(*marked.values()))[:SHOWN_MAX])
        words = f"{len(marked)} statements, such as {min(marked)}, show a mark for letters that no font has ({some})"
        how = f"name a font that has them in {page.FONTS_VARIABLE}" if fonts else "install fonts-dejavu-core"
        click.echo(as_text(f"{words}: {how}, and run the same again"), err=True)


async def _write_all(
    client: AsyncClient,
    period: Period,
    wanted: Wanted,
    how: How,
    ledgers: Mapping[int, Ledger],
) -> Made:
    """Read and write statements, several at a time. ledgers: as they were then."""
    folder, form, write, values, has_names = how
    turns, accrued = asyncio.Semaphore(AT_ONCE), dict[tuple[int, int], bytes]()
    written, failed, names = list[bool](), dict[str, str](), dict[bytes, str]()

    async def make(account: AccountState) -> None:
        async with turns:
            try:
                if form == CAMT:
                    require_currency(ledgers[account.ledger])
                payer = accrued.get((account.ledger, account.code))
                statement = await read_statement(client, account, ledgers[account.ledger], period, values, payer)
                is_wanted = bool(wanted.accounts) or not statement.is_empty
                if is_wanted:
                    statement = await with_names(client, statement, names) if has_names else statement
                    path = folder / f"{period.month}_{id_text(account.id)}.{ENDINGS[form]}"
                    await asyncio.to_thread(write, path, statement)
                written.append(is_wanted)
            except EngineStopped as stopped:
                failed[id_text(account.id)] = str(stopped)
        advance(1)

    with progress_told("statements", None, "accounts") as advance:
        async for page in _pages(client, period, wanted, ledgers):
            accrued |= await interest_accounts(client, {(one.ledger, one.code) for one in page} - {*accrued})
            await asyncio.gather(*map(make, page))
    sync_folder(folder)
    return Made(sum(written), written.count(False), failed)


async def _pages(
    client: AsyncClient, period: Period, wanted: Wanted, ledgers: Mapping[int, Ledger]
) -> AsyncIterator[list[AccountState]]:
    """Yield the accounts that there were at the period's end; those that `match` made only where their ledger is
    wanted."""
    if not wanted.accounts:
        left_out = {one for one, ledger in ledgers.items() if is_of_statements(ledger.code)} - {wanted.ledger}
        async for page in client.account_pages(ledger=wanted.ledger, codes=wanted.codes, with_kept=bool(wanted.ledger)):
            there = (one for one in page if one.created_at <= period.until_ns and not one.flags & INTERNAL)
            yield [one for one in there if one.ledger not in left_out]
        return
    found = await client.accounts(wanted.accounts)
    for id, account in zip(wanted.accounts, found, strict=True):
        if account is None:
            raise EngineStopped(ExitCode.USAGE, f"there is no account {id_text(id)}")
    yield [one for one in found if one]
