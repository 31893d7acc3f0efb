"""Reads the monthly statements of many accounts and writes each to a file."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import date
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from apps.jobs.runs.client import with_client
from apps.jobs.statements.camt import render_camt, require_currency
from apps.jobs.statements.monthly_statement import (
    MonthlyStatement,
    StatementPeriod,
    ValueDates,
    add_account_names,
    build_closed_period,
    load_days_before_first_close,
    load_interest_accounts,
    load_ledgers_at,
    read_statement,
)
from apps.jobs.statements.pdf_workers import PdfWorkerPool, write_atomically
from apps.jobs.statements.spreadsheet import render_statement_csv
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import sync_folder
from operations.common.account_reads import is_statement_ledger
from operations.common.connection import Server
from operations.common.extras import import_extra
from operations.common.output import print_note, report_progress
from operations.common.values import id_text
from postingengine import AccountFlag, AsyncClient, Ledger
from postingengine.accounts import AccountState
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

CONCURRENT_STATEMENTS_MAX: Final = 32
LETTERS_SHOWN_MAX: Final = 20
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


def write_statements(
    server: Server,
    month: date,
    selection: AccountSelection,
    folder: Path,
    form: str,
    *,
    has_names: bool,
    pdf_processes: int,
) -> tuple[StatementPeriod, StatementResults]:
    """Write the selected accounts' statements for a closed month. `form` is a key of `EXTENSION_BY_FORMAT`."""
    days = server.call(server.admin.ReadDays, ReadDaysRequest()).days
    period = build_closed_period(month, days)
    has_first = month <= date.fromisoformat(days.closed[0].date)
    value_dates = ValueDates(days, load_days_before_first_close(server, days) if has_first else ())
    ledgers = load_ledgers_at(server, period.until_ns)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with _open_writer(form, pdf_processes) as write:
            output = OutputOptions(folder, form, write, value_dates, has_names)
            results: StatementResults = with_client(
                server, lambda client: _write_all(client, period, selection, output, ledgers)
            )
    except OSError as error:
        raise EngineStopped(
            ExitCode.USAGE,
            f"{folder} cannot be written: {error.strerror}; check the folder's permissions and free space",
        ) from error
    return period, results


@contextmanager
def _open_writer(form: str, pdf_processes: int) -> Iterator[StatementWriter]:
    """Yield the function that writes a statement in this format.

    PDFs are rendered by several processes. An up-to-date PDF is not rendered again, so an interrupted run
    resumes quickly.
    """
    if form != "pdf":
        render = render_camt if form == CAMT else render_statement_csv
        yield lambda path, statement: write_atomically(path, render(statement))
        return
    import_extra("apps.jobs.statements.pdf", "pdf")
    from apps.jobs.statements import pdf  # noqa: PLC0415 (it needs an optional package)

    workers = PdfWorkerPool(pdf_processes)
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
        examples = " ".join(sorted(set[str]().union(*missing_by_path.values()))[:LETTERS_SHOWN_MAX])
        message = (
            f"{len(missing_by_path)} statements, such as {min(missing_by_path)}, show a placeholder for characters "
            f"that no font has ({examples})"
        )
        advice = f"name a font that has them in {pdf.FONTS_VARIABLE}" if fonts else "install fonts-dejavu-core"
        print_note(f"{message}: {advice}, and run the same again")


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
            raise EngineStopped(ExitCode.USAGE, f"there is no account {id_text(id)}: correct --account")
    yield [state for state in states if state]
