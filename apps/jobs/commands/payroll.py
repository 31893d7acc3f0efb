"""Defines `posting-engine job run payroll`, which pays many accounts from one account as listed in a CSV file."""

from datetime import date
from pathlib import Path
from typing import Final

import click

from apps.jobs.commands.options import PAY_DAY, JobOptions, job_options, name_option
from apps.jobs.commands.output import print_preview
from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.payroll_mapping import PayrollMapping, read_payroll_mapping
from apps.jobs.runs.client import translate_job_errors
from apps.jobs.runs.payroll import PayrollRun, pay_payroll, preview_payroll, read_payroll_file
from apps.jobs.transfers import Job
from engine.core.bounds import CODE_MAX
from engine.host.paths import exists
from operations.common.account_reads import fetch_account_ledger, fetch_tenant
from operations.common.connection import Server
from operations.common.output import print_note
from operations.common.values import parse_id
from operations.files.amounts import DECIMAL_SEPARATORS, AccountCurrency
from operations.files.csv_tables import CsvDialect
from operations.options.common import ID, with_router
from operations.options.tables import null_option, quotes_option, sheet_option
from operations.options.texts import description_option

SKIPPED_LINES_SHOWN_MAX: Final = 20


@click.command(name="payroll")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--from", "payer", type=ID, required=True, help="The account that pays.")
@click.option("--day", type=PAY_DAY, required=True, help="The date of the payments, and of this payroll.")
@name_option
@click.option(
    "--code", type=click.IntRange(0, CODE_MAX), default=0, help="The transfers' code, with a meaning that you define."
)
@description_option
@click.option(
    "--mapping",
    type=click.Path(dir_okay=False, path_type=Path),
    help="TOML file whose table [columns] names other columns, and the values of lines to skip or to keep.",
)
@click.option("--decimal", type=click.Choice(DECIMAL_SEPARATORS), help="Decimal separator, if the file is ambiguous.")
@click.option("--encoding", help="Encoding of a file that is not UTF-8, such as cp1252.")
@quotes_option
@null_option
@sheet_option
@click.option(
    "--repeated",
    is_flag=True,
    help="Skip the check for lines with the same account, amount and reference. A line that was copied by mistake "
    "is then paid twice.",
)
@click.option(
    "--unchecked-column",
    "unchecked_titles",
    metavar="TITLE",
    multiple=True,
    help="Skip the check that each value of this column is harmless. Lines that it marks as cancelled, as a debit or "
    "as a total are then paid. May be repeated.",
)
@click.option(
    "--late",
    is_flag=True,
    help="Skip the check that --day is open and within 31 days of today. The payments are dated --day even if it "
    "is mistyped.",
)
@click.option(
    "--corrected",
    is_flag=True,
    help="Skip the check that FILE equals the list that was started, and pay only the lines that are still "
    "unpaid. FILE must be the complete list. If you change the account of a paid line, both accounts are paid.",
)
@click.option(
    "--anyway",
    is_flag=True,
    help="Skip the check that no other payroll has paid lines of FILE. Such lines are then paid twice.",
)
@click.option("--dry-run", is_flag=True, help="Check FILE and report what would be paid, without writing anything.")
@job_options
@with_router
def command(
    server: Server,
    file: Path,
    payer: bytes,
    day: date,
    name: str,
    code: int,
    description: str,
    mapping: Path | None,
    decimal: str | None,
    encoding: str | None,
    quotes: str | None,
    nulls: tuple[str, ...],
    sheet: str | None,
    repeated: bool,
    unchecked_titles: tuple[str, ...],
    late: bool,
    corrected: bool,
    anyway: bool,
    dry_run: bool,
    chosen: JobOptions,
) -> None:
    """Pay the accounts listed in a CSV or .xlsx file.

    FILE needs the columns account and amount, and may have reference, description and currency. Titles may be in
    another language (Konto, Montant) and may name the currency: Amount (EUR). A last line labelled Total must equal the
    sum of the others. The whole file is refused if a line is invalid or appears twice.

    The file is also refused if another column, such as a status, has a value that is not known as harmless. The error
    prints the lines for --mapping that decide each value. A note that only some lines have needs such a decision too.

    If the job is stopped and started again, it pays each line once, even if its day has been closed since. The list is
    fixed at the first start, so another list for the same --day needs a --name, unless it is a corrected --unserved
    file or you pass --corrected. Until the payroll is finished, a list of the same payer is refused under any other day
    or name if it has lines that this payroll paid or owes. After that, a list of the same day is refused if it has most
    of those lines.

    Payments that were refused are listed. Fix their accounts and run the same command again. Alternatively, write them
    to a file with --unserved, correct that file, and run it with the same options.

    --dry-run makes the same checks, and lists the payments that an unknown, closed or frozen account or the payer's
    balance would stop. It does not check account limits, and does not write the --unserved file.
    """
    ledger = fetch_account_ledger(server, payer)
    with translate_job_errors(server):
        account_currency = AccountCurrency(server.code(ledger), server.scale(ledger))
        payroll_mapping = read_payroll_mapping(mapping) if mapping else PayrollMapping()
        payroll = read_payroll_file(
            file,
            encoding,
            lambda text: read_payroll(
                text,
                account_currency,
                parse_id,
                decimal,
                description,
                repeated=repeated,
                dialect=CsvDialect(quotes, nulls),
                unchecked_titles=unchecked_titles,
                mapping=payroll_mapping,
            ),
            sheet,
        )
    if payroll.refused_ids is None and chosen.unserved and exists(chosen.unserved) and chosen.unserved.samefile(file):
        raise click.UsageError(f"--unserved would overwrite the list {file}: name another file")
    _report_ignored(file, payroll)
    job = Job("payroll", day, ledger, name, owner=fetch_tenant(server, payer))
    run = PayrollRun(job, payer, code, payroll, late=late, corrected=corrected, anyway=anyway)
    if dry_run:
        print_preview(job, server.code(ledger), preview_payroll(server, run), as_json=chosen.as_json)
    else:
        pay_payroll(server, run, chosen.to_run_options(server))


def _report_ignored(file: Path, payroll: Payroll) -> None:
    if payroll.proposed_lines:
        print_note(f"{file}: read with this mapping, which you can save for --mapping:")
        for line in payroll.proposed_lines:
            print_note(f"  {line}")
    if skipped := payroll.skipped_lines:
        numbers = ", ".join(map(str, skipped[:SKIPPED_LINES_SHOWN_MAX])) + ", ..." * bool(
            skipped[SKIPPED_LINES_SHOWN_MAX:]
        )
        print_note(f"{file}: lines skipped by the mapping, and not paid ({len(skipped)}): {numbers}")
    if payroll.ignored_titles:
        print_note(f"{file}: not read: {', '.join(payroll.ignored_titles)}")
    if payroll.total_line:
        print_note(f"{file}: line {payroll.total_line} is the total of the others, and is not paid")
