"""Defines `posting-engine job run statements`, which writes each account's statement for a month."""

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
"""A function that writes a statement durably to a file. It blocks, so it must not run on the event loop."""


class Wanted(NamedTuple):
    """The accounts for which statements are written."""

    accounts: tuple[bytes, ...]
    """Specific account ids. If there are none, `ledger` and `codes` select the accounts."""
    ledger: int
    codes: tuple[int, ...]


class How(NamedTuple):
    """The output folder, format and rendering options for statements."""

    folder: Path
    form: str
    write: Write
    values: ValueDates
    has_names: bool


class Made(NamedTuple):
    """The counts of written and skipped statements, and the failures. `--json` prints these fields by name."""

    written: int
    empty: int
    """The number of accounts that were skipped because they had no balance and no entries."""
    failed: dict[str, str]
    """The error message for each account whose statement failed, by account id."""


@click.command(name="statements")
@click.option(
    "--month", type=MonthType(), required=True, help="The month, such as 2026-12. Its business days must be closed."
)
@click.option(
    "--to",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="The output folder. Each file is named after its month and account.",
)
@click.option(
    "--format", "form", type=click.Choice(list(ENDINGS)), required=True, help="The file format of the statements."
)
@click.option(
    "--ledger", help="Only accounts of this ledger, by code. By default, all except the statement ledgers of `match`."
)
@click.option("--code", "codes", type=click.IntRange(0, CODE_MAX), multiple=True, help="Only of this code; repeatable.")
@click.option("--account", "accounts", type=ID, multiple=True, help="Only this account; repeat it for more.")
@click.option("--no-names", is_flag=True, help="Omit account names, which are always the current ones.")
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
    """Write each account's statement for a month.

    A statement has the opening balance, the entries and the closing balance. The same command writes the same bytes
    until an account is renamed, and always does with --no-names. An account without a balance and without entries gets
    no statement, unless --account names it. If an account's reference is an IBAN, camt.053 identifies the account by
    it.
    """
    if accounts and (ledger or codes):
        raise click.UsageError("--account cannot be used with --ledger or --code")
    days = server.ask(server.admin.ReadDays, ReadDaysRequest()).days
    period = closed_month(month, days)
    has_first = month <= date.fromisoformat(days.closed[0].date)
    value_dates = ValueDates(days, earlier_days(server, days) if has_first else ())
    selection = Wanted(accounts, server.ledger(ledger).number if ledger else 0, codes)
    ledgers = ledgers_at(server, period.until_ns)
    try:
        to.mkdir(parents=True, exist_ok=True)
        with _writer(form) as write:
            output = How(to, form, write, value_dates, not no_names)
            results: Made = with_client(server, lambda client: _write_all(client, period, selection, output, ledgers))
    except OSError as error:
        raise EngineStopped(ExitCode.USAGE, f"{to} cannot be written: {error.strerror}") from error
    if as_json:
        print_json({"month": period.month, "folder": str(to), **results._asdict()})
    else:
        empty_note = f"; {results.empty} accounts had nothing and moved nothing" if results.empty else ""
        say(f"{results.written} statements of {period.month} are in {to}{empty_note}")
        if results.failed:
            print_table(["account", "reason"], list(results.failed.items())[:SHOWN_MAX])
    if results.failed:
        raise EngineStopped(ExitCode.REFUSED, f"{len(results.failed)} accounts have no statement")


@contextmanager
def _writer(form: str) -> Iterator[Write]:
    """Yield the function that writes a statement in this format.

    PDFs are rendered by one process per processor. An up-to-date PDF is not rendered again, so an interrupted run
    resumes quickly.
    """
    if form != "pdf":
        render = camt_of if form == CAMT else csv_of
        yield lambda path, statement: write_unseen(path, render(statement))
        return
    import_extra("apps.statements.pdf", "pdf")
    from apps.statements import pdf

    workers = Printers(processors())
    fonts, missing_by_path = pdf.font_files(), dict[Path, set[str]]()
    letters = cache(lambda: pdf.letters_of(fonts))

    def write(path: Path, statement: Statement) -> None:
        if not pdf.is_drawn(path, pdf.identity_of(statement, fonts)):
            workers.write(path, statement)
        if missing := pdf.lacking(statement, letters()):
            missing_by_path[path] = missing

    try:
        yield write
    finally:
        workers.close()
    if missing_by_path:
        examples = " ".join(sorted(set[str]().union(*missing_by_path.values()))[:SHOWN_MAX])
        message = (
            f"{len(missing_by_path)} statements, such as {min(missing_by_path)}, "
            f"show a mark for letters that no font has ({examples})"
        )
        advice = f"name a font that has them in {pdf.FONTS_VARIABLE}" if fonts else "install fonts-dejavu-core"
        click.echo(as_text(f"{message}: {advice}, and run the same again"), err=True)


async def _write_all(
    client: AsyncClient,
    period: Period,
    wanted: Wanted,
    how: How,
    ledgers: Mapping[int, Ledger],
) -> Made:
    """Read and write the statements, several at a time.

    `ledgers` holds the ledgers as they were at the end of the period.
    """
    folder, form, write, value_dates, has_names = how
    permits, accrued = asyncio.Semaphore(AT_ONCE), dict[tuple[int, int], bytes]()
    written, failed, names = list[bool](), dict[str, str](), dict[bytes, str]()

    async def make(account: AccountState) -> None:
        async with permits:
            try:
                if form == CAMT:
                    require_currency(ledgers[account.ledger])
                payer = accrued.get((account.ledger, account.code))
                statement = await read_statement(client, account, ledgers[account.ledger], period, value_dates, payer)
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
            accrued |= await interest_accounts(client, {(state.ledger, state.code) for state in page} - {*accrued})
            await asyncio.gather(*map(make, page))
    sync_folder(folder)
    return Made(sum(written), written.count(False), failed)


async def _pages(
    client: AsyncClient, period: Period, wanted: Wanted, ledgers: Mapping[int, Ledger]
) -> AsyncIterator[list[AccountState]]:
    """Yield pages of the selected accounts that existed at the end of the period.

    Accounts that `match` created are included only if their ledger is selected explicitly.
    """
    if not wanted.accounts:
        left_out = {number for number, ledger in ledgers.items() if is_of_statements(ledger.code)} - {wanted.ledger}
        async for page in client.account_pages(ledger=wanted.ledger, codes=wanted.codes, with_kept=bool(wanted.ledger)):
            existing = (state for state in page if state.created_at <= period.until_ns and not state.flags & INTERNAL)
            yield [state for state in existing if state.ledger not in left_out]
        return
    states = await client.accounts(wanted.accounts)
    for id, account in zip(wanted.accounts, states, strict=True):
        if account is None:
            raise EngineStopped(ExitCode.USAGE, f"there is no account {id_text(id)}")
    yield [state for state in states if state]
