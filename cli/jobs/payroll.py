"""Defines `posting-engine job run payroll`, which pays many accounts from one account as listed in a CSV file."""

import shlex
from collections.abc import Callable, Sequence
from contextlib import aclosing
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import click

from apps.common.connection import Server
from apps.common.values import format_amount, id_text, parse_id
from apps.jobs.input_fingerprint import (
    INPUT_NOTE,
    REPLACED_NOTE,
    mark_ended,
    mark_list_replaced,
    require_refused_payments,
)
from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.transfers import Job
from apps.jobs.unfinished_payrolls import (
    Payment,
    PayrollResults,
    abandon_replaced_payrolls,
    assign_corrected_ids,
    find_follow_up_payroll,
    find_same_day_payroll,
    find_unfinished_payrolls,
    format_input_summary,
    has_posted,
    load_payroll_results,
    parse_input_note,
)
from apps.matching.amounts import DECIMAL_SEPARATORS
from apps.matching.decoding import FileText, decode_file
from apps.matching.formats import explain_wrong_format
from apps.matching.input_files import InputFileError, read_input_file, require_short_lines
from apps.matching.lines import AccountCurrency, MatchingError
from cli.jobs.dry_run import DryRunClient, preview_postings
from cli.jobs.runner import (
    JobInput,
    JobOptions,
    JobPostings,
    explain_unusual_job_day,
    job_options,
    name_option,
    require_day,
    run_postings,
    translate_job_errors,
    with_client,
)
from cli.ledger.accounts import fetch_account_ledger
from cli.ledger.submit import CODE_MAX
from cli.options import ID, DateType, with_router
from cli.texts import description_option
from engine.formatting import escape_for_terminal
from engine.settings.days import FIRST_DAY, LAST_DAY
from postingengine import AsyncClient


class PayDayType(DateType):
    """A command-line parameter for a date within the range that transfers support. Its value is a `date`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the date, or fail with a usage error."""
        day = date.fromisoformat(super().convert(value, param, ctx))
        if not FIRST_DAY <= day.toordinal() <= LAST_DAY:
            self.fail(f"{day} is not between 1970 and 2262", param, ctx)
        return day


@click.command(name="payroll")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--from", "payer", type=ID, required=True, help="The account that pays.")
@click.option("--day", type=PayDayType(), required=True, help="The date of the payments, and of this payroll.")
@name_option
@click.option(
    "--code", type=click.IntRange(0, CODE_MAX), default=0, help="The transfers' code, with a meaning that you define."
)
@description_option
@click.option("--decimal", type=click.Choice(DECIMAL_SEPARATORS), help="Decimal separator, if the file is ambiguous.")
@click.option("--encoding", help="Encoding of a file that is not UTF-8, such as cp1252.")
@click.option(
    "--repeated",
    is_flag=True,
    help="Skip the check for lines with the same account, amount and reference. A line that was copied by mistake "
    "is then paid twice.",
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
    decimal: str | None,
    encoding: str | None,
    repeated: bool,
    late: bool,
    corrected: bool,
    anyway: bool,
    dry_run: bool,
    chosen: JobOptions,
) -> None:
    """Pay the accounts listed in a CSV file.

    FILE needs the columns account and amount, and may have reference, description and currency. Titles may be in
    another language (Konto, Montant) and may name the currency: Amount (EUR). A last line labelled Total must equal the
    sum of the others. The whole file is refused if a line is invalid or appears twice.

    If the job is stopped and started again, it pays each line once, even if its day has been closed since. The list is
    fixed at the first start, so another list for the same --day needs a --name. Until the payroll is finished, a list
    of the same payer is refused under any other day or name if it has lines that this payroll paid or owes. After that,
    a list of the same day is refused if it has most of those lines.

    Payments that were refused are listed. Fix their accounts and run the same command again. Alternatively, write them
    to a file with --unserved, correct that file, and run it with the same options.

    --dry-run makes the same checks, and lists the payments that an unknown, closed or frozen account or the payer's
    balance would stop. It does not check account limits, and does not write the --unserved file.
    """
    request = partial(with_client, server, client_type=DryRunClient if dry_run else AsyncClient)
    ledger = fetch_account_ledger(server, payer)
    with translate_job_errors(server):
        account_currency = AccountCurrency(server.code(ledger), server.scale(ledger))
        payroll = _read_payroll_file(
            file,
            encoding,
            lambda text: read_payroll(text, account_currency, parse_id, decimal, description, repeated=repeated),
        )
    if payroll.refused_ids is None and chosen.unserved and chosen.unserved.exists() and chosen.unserved.samefile(file):
        raise click.UsageError(f"--unserved would overwrite the list {file}: name another file")
    _report_ignored(file, payroll)
    job = Job("payroll", day, ledger, name)
    total = f"{format_amount(sum(payroll.amounts), server.scale(ledger))} {server.code(ledger)}"
    lines = [(account.tobytes(), amount) for account, amount in zip(payroll.accounts, payroll.amounts, strict=True)]
    postings = JobPostings(
        payroll.build_rows(job, payer, code),
        payroll.accounts,
        payroll.describe_line,
        payroll.texts,
        payroll.format_amount,
    )
    job_input = None
    if (refused_ids := payroll.refused_ids) is not None:
        request(lambda client: require_refused_payments(client, job, refused_ids, payroll.accounts))
    elif corrected:
        record = request(lambda client: _load_replaced_results(client, job, payer, len(lines)))
        for id, (account, amount) in assign_corrected_ids(job, postings.rows, lines, record):
            paid_text = (
                f"{id_text(account)} was paid {format_amount(amount, server.scale(ledger))} {server.code(ledger)}"
            )
            advice = f"if that was wrong, reverse {id_text(id)} and run this again, which pays what the list says"
            click.echo(escape_for_terminal(f"{paid_text}, which no line says now: {advice}"), err=True)
    else:
        job_input = JobInput(format_input_summary(len(lines), total, payer), [postings.rows.tobytes(), *payroll.texts])
        ignore_earlier = late and not explain_unusual_job_day(server, job)
        request(lambda client: _require_same_payer(client, job, payer))
        if not anyway:
            request(lambda client: _require_unpaid(client, job, payer, lines, ignore_earlier=ignore_earlier))
    if not anyway:
        request(lambda client: _require_no_follow_up(client, job, payer, lines))
    if not late:
        require_day(server, job)
    if dry_run:
        preview_postings(server, job, payer, postings, job_input, as_json=chosen.as_json)
        return
    if corrected and refused_ids is None:
        request(lambda client: mark_list_replaced(client, job))
    if anyway and job_input:
        request(lambda client: abandon_replaced_payrolls(client, job, payer, lines))
    run_postings(server, job, postings, chosen, job_input)
    if refused_ids is None:
        request(lambda client: mark_ended(client, job))


def _report_ignored(file: Path, payroll: Payroll) -> None:
    if payroll.ignored_titles:
        click.echo(escape_for_terminal(f"{file}: not read: {', '.join(payroll.ignored_titles)}"), err=True)
    if payroll.total_line:
        click.echo(
            escape_for_terminal(f"{file}: line {payroll.total_line} is the total of the others, and is not paid"),
            err=True,
        )


async def _require_unpaid(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment], *, ignore_earlier: bool
) -> None:
    """Raise `MatchingError` if a new payroll file could pay someone twice.

    That is the case if the file shares any payment with an unfinished payroll, or most of its payments with a payroll
    of the same day.

    `ignore_earlier` skips unfinished payrolls with the same name and an earlier day. It is set if the user passes
    --late for a day that does not require that option.
    """
    if await has_posted(client, job, lines):
        return
    async with aclosing(find_unfinished_payrolls(client, job, payer, lines)) as payrolls:
        async for payroll, record in payrolls:
            if ignore_earlier and payroll.job.name == job.name and payroll.job.day < job.day:
                continue
            end_text = f"could not serve {len(record.refused)}" if record.refused else "was stopped"
            message = f"the {payroll.job} has lines of this list, and {end_text} when {len(record.paid)} were posted"
            name_option_text = (
                f" --name {shlex.quote(payroll.job.name)}" if payroll.job.name else " without --name" * bool(job.name)
            )
            advice = (
                f"continue it with --day {payroll.job.day}{name_option_text} (and --corrected, if the file was changed)"
            )
            anyway_advice = "if its rest was paid otherwise, or these lines are to be paid once more, add --anyway"
            raise MatchingError(f"{message}; nothing was posted: {advice}; {anyway_advice}")
    if overlap := await find_same_day_payroll(client, job, payer, lines):
        message = f"the {overlap[0]} has paid {overlap[1]} of these {len(lines)} lines, and nothing was posted"
        name_option_text = f"--name {shlex.quote(overlap[0].name)}" if overlap[0].name else "no --name"
        advice = f"with {name_option_text} and --corrected only the others are paid; with --anyway all, those once more"
        raise MatchingError(f"{message}: {advice}")


async def _require_same_payer(client: AsyncClient, job: Job, payer: bytes) -> None:
    """Raise `MatchingError` if the payroll with this day and name belongs to another payer, or if its payment list was
    replaced with --corrected.
    """
    note, replaced_note = await client.accounts([job.derive_key(INPUT_NOTE), job.derive_key(REPLACED_NOTE)])
    if (started_payroll := note and parse_input_note(job, note)) and not started_payroll.may_have_payer(payer):
        message = f"the {job} is that of another payer, {started_payroll.payer}, and nothing was posted"
        raise MatchingError(f"{message}: give this one a --name of its own, or correct --from")
    if replaced_note:
        message = f"the list of the {job} was replaced, and nothing was posted"
        raise MatchingError(f"{message}: continue with the current list, and --corrected")


async def _require_no_follow_up(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> None:
    """Raise `MatchingError` if another payroll has already made payments that this payroll still has outstanding."""
    if overlap := await find_follow_up_payroll(client, job, payer, lines):
        message = f"the {overlap[0]} has paid {overlap[1]} of the lines that this one has not, and nothing was posted"
        raise MatchingError(
            f"{message}: remove those and pass --corrected, or add --anyway if they are to be paid once more"
        )


async def _load_replaced_results(client: AsyncClient, job: Job, payer: bytes, lines: int) -> PayrollResults:
    """Load the paid and refused payments of a payroll whose payment list is being replaced with --corrected.

    Raise `MatchingError` unless this payer started that payroll.
    """
    (note,) = await client.accounts([job.derive_key(INPUT_NOTE)])
    started_payroll = note and parse_input_note(job, note)
    if not started_payroll:
        raise MatchingError(
            f"the {job} was not begun, and nothing was posted: give --day and --name of the one that was"
        )
    record = await load_payroll_results(client, job, payer, started_payroll.payments + lines)
    if not (started_payroll.may_have_payer(payer) and (started_payroll.payer or record.paid or record.refused)):
        raise MatchingError(f"the {job} was not begun from this account, and nothing was posted: correct --from")
    return record


def _read_payroll_file(file: Path, encoding: str | None, read: Callable[[FileText], Payroll]) -> Payroll:
    start = b""
    try:
        data = read_input_file(file)
        start = data.first_chunk
        require_short_lines(data, data.line_end)
        return read(decode_file(data, encoding))
    except (MatchingError, InputFileError) as error:
        reason = explain_wrong_format(start, "CSV with the columns account and amount", str(error)) or error
        raise MatchingError(f"{file}: {reason}; nothing was posted") from error
