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
from apps.common.values import amount_text, id_text, parse_id
from apps.jobs.input_fingerprint import LIST, REPLACED, end, replace_list, require_refused
from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.transfers import Job
from apps.jobs.unfinished_payrolls import (
    Payment,
    Record,
    begun_as,
    continued,
    give_up,
    has_posted,
    paid_since,
    paid_today,
    record_of,
    told_of,
    unfinished,
)
from apps.matching.amounts import SIGNS
from apps.matching.decoding import Text, text_of
from apps.matching.formats import wrong_format
from apps.matching.input_files import NotRead, read_given, require_short
from apps.matching.lines import Refused, Wanted
from cli.jobs.dry_run import DryRunClient, preview_list
from cli.jobs.runner import (
    Chosen,
    Fixed,
    List,
    day_fault,
    name_option,
    one_sentence,
    paying,
    require_day,
    run_list,
    with_client,
)
from cli.ledger.accounts import ledger_of
from cli.ledger.post import CODE_MAX
from cli.options import ID, DateType, with_router
from cli.texts import description_option
from engine.formatting import as_text
from engine.settings.days import FIRST, LAST
from postingengine import AsyncClient


class PayDayType(DateType):
    """A command-line parameter for a date within the range that transfers support. Its value is a `date`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the date, or fail with a usage error."""
        day = date.fromisoformat(super().convert(value, param, ctx))
        if not FIRST <= day.toordinal() <= LAST:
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
@click.option("--decimal", type=click.Choice(SIGNS), help="Decimal separator, if the file is ambiguous.")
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
@paying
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
    chosen: Chosen,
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
    ledger = ledger_of(server, payer)
    with one_sentence(server):
        account_currency = Wanted(server.code(ledger), server.scale(ledger))
        payroll = _read(
            file,
            encoding,
            lambda text: read_payroll(text, account_currency, parse_id, decimal, description, repeated=repeated),
        )
    if payroll.refused is None and chosen.unserved and chosen.unserved.exists() and chosen.unserved.samefile(file):
        raise click.UsageError(f"--unserved would overwrite the list {file}: name another file")
    _tell_unread(file, payroll)
    job = Job("payroll", day, ledger, name)
    total = f"{amount_text(sum(payroll.amounts), server.scale(ledger))} {server.code(ledger)}"
    lines = [(account.tobytes(), amount) for account, amount in zip(payroll.accounts, payroll.amounts, strict=True)]
    postings = List(payroll.rows(job, payer, code), payroll.accounts, payroll.told, payroll.texts, payroll.spelled)
    job_input = None
    if (refused := payroll.refused) is not None:
        request(lambda client: require_refused(client, job, refused, payroll.accounts))
    elif corrected:
        record = request(lambda client: _record(client, job, payer, len(lines)))
        for id, (account, amount) in continued(job, postings.rows, lines, record):
            paid = f"{id_text(account)} was paid {amount_text(amount, server.scale(ledger))} {server.code(ledger)}"
            advice = f"if that was wrong, reverse {id_text(id)} and run this again, which pays what the list says"
            click.echo(as_text(f"{paid}, which no line says now: {advice}"), err=True)
    else:
        job_input = Fixed(told_of(len(lines), total, payer), [postings.rows.tobytes(), *payroll.texts])
        ignore_earlier = late and not day_fault(server, job)
        request(lambda client: _require_own(client, job, payer))
        if not anyway:
            request(lambda client: _require_unpaid(client, job, payer, lines, but_earlier=ignore_earlier))
    if not anyway:
        request(lambda client: _require_owed(client, job, payer, lines))
    if not late:
        require_day(server, job)
    if dry_run:
        preview_list(server, job, payer, postings, job_input, as_json=chosen.as_json)
        return
    if corrected and refused is None:
        request(lambda client: replace_list(client, job))
    if anyway and job_input:
        request(lambda client: give_up(client, job, payer, lines))
    run_list(server, job, postings, chosen, job_input)
    if refused is None:
        request(lambda client: end(client, job))


def _tell_unread(file: Path, found: Payroll) -> None:
    if found.unread:
        click.echo(as_text(f"{file}: not read: {', '.join(found.unread)}"), err=True)
    if found.total:
        click.echo(as_text(f"{file}: line {found.total} is the total of the others, and is not paid"), err=True)


async def _require_unpaid(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment], *, but_earlier: bool
) -> None:
    """Raise `MatchingError` if a new list shares lines with an unfinished payroll, or most lines with a payroll of the
    same day.

    `ignore_earlier` skips unfinished payrolls with the same name and an earlier day. It is set if --late is given
    although the day does not need it.
    """
    if await has_posted(client, job, lines):
        return
    async with aclosing(unfinished(client, job, payer, lines)) as payrolls:
        async for other, record in payrolls:
            if but_earlier and other.job.name == job.name and other.job.day < job.day:
                continue
            ended = f"could not serve {len(record.refused)}" if record.refused else "was stopped"
            message = f"the {other.job} has lines of this list, and {ended} when {len(record.paid)} were posted"
            name_option_text = (
                f" --name {shlex.quote(other.job.name)}" if other.job.name else " without --name" * bool(job.name)
            )
            advice = (
                f"continue it with --day {other.job.day}{name_option_text} (and --corrected, if the file was changed)"
            )
            anyway = "if its rest was paid otherwise, or these lines are to be paid once more, add --anyway"
            raise Refused(f"{message}; nothing was posted: {advice}; {anyway}")
    if overlap := await paid_today(client, job, payer, lines):
        message = f"the {overlap[0]} has paid {overlap[1]} of these {len(lines)} lines, and nothing was posted"
        name_option_text = f"--name {shlex.quote(overlap[0].name)}" if overlap[0].name else "no --name"
        advice = f"with {name_option_text} and --corrected only the others are paid; with --anyway all, those once more"
        raise Refused(f"{message}: {advice}")


async def _require_own(client: AsyncClient, job: Job, payer: bytes) -> None:
    """Raise `MatchingError` if this day and name belong to another payer's payroll, or to a payroll whose list was
    replaced.
    """
    note, replaced = await client.accounts([job.key(LIST), job.key(REPLACED)])
    if (begun := note and begun_as(job, note)) and not begun.is_by(payer):
        message = f"the {job} is that of another payer, {begun.payer}, and nothing was posted"
        raise Refused(f"{message}: give this one a --name of its own, or correct --from")
    if replaced:
        message = f"the list of the {job} was replaced, and nothing was posted"
        raise Refused(f"{message}: continue with the current list, and --corrected")


async def _require_owed(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> None:
    """Raise `MatchingError` if another payroll has paid the remaining lines of this one."""
    if overlap := await paid_since(client, job, payer, lines):
        message = f"the {overlap[0]} has paid {overlap[1]} of the lines that this one has not, and nothing was posted"
        raise Refused(f"{message}: remove those and pass --corrected, or add --anyway if they are to be paid once more")


async def _record(client: AsyncClient, job: Job, payer: bytes, lines: int) -> Record:
    """Load the results of the payroll whose list is being replaced.

    Raise `MatchingError` unless this payer started it.
    """
    (note,) = await client.accounts([job.key(LIST)])
    begun = note and begun_as(job, note)
    if not begun:
        raise Refused(f"the {job} was not begun, and nothing was posted: give --day and --name of the one that was")
    record = await record_of(client, job, payer, begun.payments + lines)
    if not (begun.is_by(payer) and (begun.payer or record.paid or record.refused)):
        raise Refused(f"the {job} was not begun from this account, and nothing was posted: correct --from")
    return record


def _read(file: Path, encoding: str | None, read: Callable[[Text], Payroll]) -> Payroll:
    start = b""
    try:
        data = read_given(file)
        start = data.start
        require_short(data, data.line_end)
        return read(text_of(data, encoding))
    except (Refused, NotRead) as refused:
        reason = wrong_format(start, "CSV with the columns account and amount", str(refused)) or refused
        raise Refused(f"{file}: {reason}; nothing was posted") from refused
