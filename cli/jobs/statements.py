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
from apps.common.output import json_option, print_json, print_line, print_table, report_progress
from apps.common.values import id_text
from apps.matching.statement_ledger import is_statement_ledger
from apps.statements.camt import render_camt, require_currency
from apps.statements.monthly_statement import (
    MonthlyStatement,
    MonthType,
    StatementPeriod,
    ValueDates,
    add_account_names,
    build_closed_period,
    load_days_before_first_close,
    load_interest_accounts,
    load_ledgers_at,
    read_statement,
)
from apps.statements.pdf_workers import PdfWorkerPool, write_atomically
from apps.statements.spreadsheet import render_statement_csv
from cli.cluster.kernels import count_usable_cpus
from cli.jobs.runner import UNSERVED_SHOWN_MAX, with_client
from cli.ledger.submit import CODE_MAX
from cli.options import ID, with_router
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from engine.storage.files import sync_folder
from postingengine import AccountFlag, AsyncClient, Ledger
from postingengine.accounts import AccountState
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

CONCURRENT_STATEMENTS_MAX: Final = 32
CAMT: Final = "camt.053"
EXTENSION_BY_FORMAT: Final = {CAMT: "xml", "csv": "csv", "pdf": "pdf"}
INTERNAL_ACCOUNT_FLAGS: Final = AccountFlag.TRANSIT | AccountFlag.SHARE

StatementWriter = Callable[[Path, MonthlyStatement], None]
"""A function that writes a statement durably to a file. It blocks, so it must not run on the event loop."""


class AccountSelection(NamedTuple):
    """The accounts for which statements are written."""

    accounts: tuple[bytes, ...]
    """The ids of the accounts that the user named. If there are none, `ledger` and `codes` select the accounts."""
    ledger: int
    codes: tuple[int, ...]


class OutputOptions(NamedTuple):
    """The output folder, format and rendering options for statements."""

    folder: Path
    file_format: str
    write: StatementWriter
    value_dates: ValueDates
    has_names: bool


class StatementResults(NamedTuple):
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
    "--format",
    "form",
    type=click.Choice(list(EXTENSION_BY_FORMAT)),
    required=True,
    help="The file format of the statements.",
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
    days = server.call(server.admin.ReadDays, ReadDaysRequest()).days
    period = build_closed_period(month, days)
    has_first = month <= date.fromisoformat(days.closed[0].date)
    value_dates = ValueDates(days, load_days_before_first_close(server, days) if has_first else ())
    selection = AccountSelection(accounts, server.ledger(ledger).number if ledger else 0, codes)
    ledgers = load_ledgers_at(server, period.until_ns)
    try:
        to.mkdir(parents=True, exist_ok=True)
        with _open_writer(form) as write:
            output = OutputOptions(to, form, write, value_dates, not no_names)
            results: StatementResults = with_client(
                server, lambda client: _write_all(client, period, selection, output, ledgers)
            )
    except OSError as error:
        raise EngineStopped(ExitCode.USAGE, f"{to} cannot be written: {error.strerror}") from error
    if as_json:
        print_json({"month": period.month, "folder": str(to), **results._asdict()})
    else:
        empty_note = f"; {results.empty} accounts had nothing and moved nothing" if results.empty else ""
        print_line(f"{results.written} statements of {period.month} are in {to}{empty_note}")
        if results.failed:
            print_table(["account", "reason"], list(results.failed.items())[:UNSERVED_SHOWN_MAX])
    if results.failed:
        raise EngineStopped(ExitCode.REFUSED, f"{len(results.failed)} accounts have no statement")


@contextmanager
def _open_writer(form: str) -> Iterator[StatementWriter]:
    """Yield the function that writes a statement in this format.

    PDFs are rendered by one process per processor. An up-to-date PDF is not rendered again, so an interrupted run
    resumes quickly.
    """
    if form != "pdf":
        render = render_camt if form == CAMT else render_statement_csv
        yield lambda path, statement: write_atomically(path, render(statement))
        return
    import_extra("apps.statements.pdf", "pdf")
    from apps.statements import pdf

    workers = PdfWorkerPool(count_usable_cpus())
    fonts, missing_by_path = pdf.find_font_files(), dict[Path, set[str]]()
    letters = cache(lambda: pdf.load_code_points(fonts))

    def write(path: Path, statement: MonthlyStatement) -> None:
        if not pdf.is_rendered(path, pdf.compute_fingerprint(statement, fonts)):
            workers.write(path, statement)
        if missing_characters := pdf.find_missing_characters(statement, letters()):
            missing_by_path[path] = missing_characters

    try:
        yield write
    finally:
        workers.close()
    if missing_by_path:
        examples = " ".join(sorted(set[str]().union(*missing_by_path.values()))[:UNSERVED_SHOWN_MAX])
        message = (
            f"{len(missing_by_path)} statements, such as {min(missing_by_path)}, "
            f"show a mark for letters that no font has ({examples})"
        )
        advice = f"name a font that has them in {pdf.FONTS_VARIABLE}" if fonts else "install fonts-dejavu-core"
        click.echo(escape_for_terminal(f"{message}: {advice}, and run the same again"), err=True)


async def _write_all(
    client: AsyncClient,
    period: StatementPeriod,
    selection: AccountSelection,
    output: OutputOptions,
    ledgers: Mapping[int, Ledger],
) -> StatementResults:
    """Read and write the monthly statements of the selected accounts, several at a time.

    `ledgers` holds the ledgers as they were at the end of the period.
    """
    folder, form, write, value_dates, has_names = output
    permits, interest_accounts = asyncio.Semaphore(CONCURRENT_STATEMENTS_MAX), dict[tuple[int, int], bytes]()
    written_flags, errors_by_account, names = list[bool](), dict[str, str](), dict[bytes, str]()

    async def make(account: AccountState) -> None:
        async with permits:
            try:
                if form == CAMT:
                    require_currency(ledgers[account.ledger])
                payer = interest_accounts.get((account.ledger, account.code))
                statement = await read_statement(client, account, ledgers[account.ledger], period, value_dates, payer)
                is_wanted = bool(selection.accounts) or not statement.is_empty
                if is_wanted:
                    statement = await add_account_names(client, statement, names) if has_names else statement
                    path = folder / f"{period.month}_{id_text(account.id)}.{EXTENSION_BY_FORMAT[form]}"
                    await asyncio.to_thread(write, path, statement)
                written_flags.append(is_wanted)
            except EngineStopped as error:
                errors_by_account[id_text(account.id)] = str(error)
        advance(1)

    with report_progress("statements", None, "accounts") as advance:
        async for page in _read_account_pages(client, period, selection, ledgers):
            interest_accounts |= await load_interest_accounts(
                client, {(state.ledger, state.code) for state in page} - {*interest_accounts}
            )
            await asyncio.gather(*map(make, page))
    sync_folder(folder)
    return StatementResults(sum(written_flags), written_flags.count(False), errors_by_account)


async def _read_account_pages(
    client: AsyncClient, period: StatementPeriod, selection: AccountSelection, ledgers: Mapping[int, Ledger]
) -> AsyncIterator[list[AccountState]]:
    """Yield pages of the selected accounts that existed at the end of the statement period.

    The internal accounts in which the `match` command stores bank statements are included only if their ledger is
    selected explicitly.
    """
    if not selection.accounts:
        excluded_ledgers = {
            ledger_number for ledger_number, ledger in ledgers.items() if is_statement_ledger(ledger.code)
        } - {selection.ledger}
        async for page in client.account_pages(
            ledger=selection.ledger, codes=selection.codes, with_kept=bool(selection.ledger)
        ):
            existing_accounts = (
                state
                for state in page
                if state.created_at <= period.until_ns and not state.flags & INTERNAL_ACCOUNT_FLAGS
            )
            yield [state for state in existing_accounts if state.ledger not in excluded_ledgers]
        return
    states = await client.accounts(selection.accounts)
    for id, account in zip(selection.accounts, states, strict=True):
        if account is None:
            raise EngineStopped(ExitCode.USAGE, f"there is no account {id_text(id)}")
    yield [state for state in states if state]
