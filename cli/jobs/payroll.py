"""`posting-engine job run payroll`: one account pays many, as a file says."""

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
    """A date that transfers can have; the value is a `date`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Read the text, or fail with its sentence."""
        day = date.fromisoformat(super().convert(value, param, ctx))
        if not FIRST <= day.toordinal() <= LAST:
            self.fail(f"{day} is not between 1970 and 2262", param, ctx)
        return day


@click.command(name="payroll")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--from", "payer", type=ID, required=True, help="The account that pays.")
@click.option("--day", type=PayDayType(), required=True, help="The date of the payments, and of this payroll.")
@name_option
@click.option("--code", type=click.IntRange(0, CODE_MAX), default=0, help="The reason, as you define it.")
@description_option
@click.option("--decimal", type=click.Choice(SIGNS), help="What precedes decimals, where the file is unclear.")
@click.option("--encoding", help="Of a file that is not UTF-8, such as cp1252.")
@click.option("--repeated", is_flag=True, help="Pay also lines with the account, amount and reference of another one.")
@click.option("--late", is_flag=True, help="Begin although --day is closed, or far away.")
@click.option("--corrected", is_flag=True, help="FILE replaces all of the list that was begun: pay whom that has not.")
@click.option("--anyway", is_flag=True, help="Pay although another payroll has paid lines of it.")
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
    """Pay everybody in FILE, a CSV file with the columns account and amount, and, if you like, reference, description
    and currency.

    Titles may be in another language (Konto, Montant), and name the currency: Amount (EUR). A last line Total must be
    the sum of the others.

    A line that cannot be read refuses the whole file, as does one that stands twice. Stopped anywhere and started
    again, it pays everybody once. The list is fixed at the first start: another one of the same --day needs a --name.
    What was begun goes on after its day was closed. Until it is finished, a list of the same payer that has lines which
    it paid or owes is refused under any other day and name; after that, one of the same day that has most of them.

    Whom it could not serve is listed. Mend their accounts and run the same again; or write them to a file with
    --unserved, mend that, and run it with the same options.

    --dry-run makes the same checks, and lists the payments that an unknown, closed or frozen account or the payer's
    balance would stop. It does not check account limits, and does not write the --unserved file.
    """
    request = partial(with_client, server, client_type=DryRunClient if dry_run else AsyncClient)
    ledger = ledger_of(server, payer)
    with one_sentence(server):
        wanted_in = Wanted(server.code(ledger), server.scale(ledger))
        found = _read(
            file,
            encoding,
            lambda text: read_payroll(text, wanted_in, parse_id, decimal, description, repeated=repeated),
        )
    if found.refused is None and chosen.unserved and chosen.unserved.exists() and chosen.unserved.samefile(file):
        raise click.UsageError(f"--unserved would overwrite the list {file}: name another file")
    _tell_unread(file, found)
    job = Job("payroll", day, ledger, name)
    total = f"{amount_text(sum(found.amounts), server.scale(ledger))} {server.code(ledger)}"
    lines = [(account.tobytes(), amount) for account, amount in zip(found.accounts, found.amounts, strict=True)]
    wanted = List(found.rows(job, payer, code), found.accounts, found.told, found.texts, found.spelled)
    fixed = None
    if (refused := found.refused) is not None:
        request(lambda client: require_refused(client, job, refused, found.accounts))
    elif corrected:
        record = request(lambda client: _record(client, job, payer, len(lines)))
        for id, (account, amount) in continued(job, wanted.rows, lines, record):
            paid = f"{id_text(account)} was paid {amount_text(amount, server.scale(ledger))} {server.code(ledger)}"
            how = f"if that was wrong, reverse {id_text(id)} and run this again, which pays what the list says"
            click.echo(as_text(f"{paid}, which no line says now: {how}"), err=True)
    else:
        fixed = Fixed(told_of(len(lines), total, payer), [wanted.rows.tobytes(), *found.texts])
        is_told = late and not day_fault(server, job)
        request(lambda client: _require_own(client, job, payer))
        if not anyway:
            request(lambda client: _require_unpaid(client, job, payer, lines, but_earlier=is_told))
    if not anyway:
        request(lambda client: _require_owed(client, job, payer, lines))
    if not late:
        require_day(server, job)
    if dry_run:
        preview_list(server, job, payer, wanted, fixed, as_json=chosen.as_json)
        return
    if corrected and refused is None:
        request(lambda client: replace_list(client, job))
    if anyway and fixed:
        request(lambda client: give_up(client, job, payer, lines))
    run_list(server, job, wanted, chosen, fixed)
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
    """Refuse to begin a list of which a payroll that is not finished has paid lines, or one of its day most; raises
    `Refused`.

    but_earlier: not for one of its name and an earlier day, which --late says where the day needs none.
    """
    if await has_posted(client, job, lines):
        return
    async with aclosing(unfinished(client, job, payer, lines)) as found:
        async for other, record in found:
            if but_earlier and other.job.name == job.name and other.job.day < job.day:
                continue
            ended = f"could not serve {len(record.refused)}" if record.refused else "was stopped"
            words = f"the {other.job} has lines of this list, and {ended} when {len(record.paid)} were posted"
            named = f" --name {shlex.quote(other.job.name)}" if other.job.name else " without --name" * bool(job.name)
            how = f"go on with it by --day {other.job.day}{named} (and --corrected, if the file was changed)"
            anyway = "if its rest was paid otherwise, or these lines are to be paid once more, add --anyway"
            raise Refused(f"{words}; nothing was posted: {how}; {anyway}")
    if same := await paid_today(client, job, payer, lines):
        words = f"the {same[0]} has paid {same[1]} of these {len(lines)} lines, and nothing was posted"
        named = f"--name {shlex.quote(same[0].name)}" if same[0].name else "no --name"
        how = f"with {named} and --corrected only the others are paid; with --anyway all, those once more"
        raise Refused(f"{words}: {how}")


async def _require_own(client: AsyncClient, job: Job, payer: bytes) -> None:
    """Refuse the day and name of another payer's payroll, or of one whose list was replaced; raises `Refused`."""
    note, replaced = await client.accounts([job.key(LIST), job.key(REPLACED)])
    if (begun := note and begun_as(job, note)) and not begun.is_by(payer):
        words = f"the {job} is that of another payer, {begun.payer}, and nothing was posted"
        raise Refused(f"{words}: give this one a --name of its own, or correct --from")
    if replaced:
        words = f"the list of the {job} was replaced, and nothing was posted"
        raise Refused(f"{words}: go on with the one that holds now, and --corrected")


async def _require_owed(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> None:
    """Refuse to go on with a payroll whose rest another one has paid; raises `Refused`."""
    if same := await paid_since(client, job, payer, lines):
        words = f"the {same[0]} has paid {same[1]} of the lines that this one has not, and nothing was posted"
        raise Refused(f"{words}: take those out and say --corrected, or add --anyway if they are to be paid once more")


async def _record(client: AsyncClient, job: Job, payer: bytes, lines: int) -> Record:
    """Return what a payroll has done whose list is replaced; raises `Refused` unless this payer began it."""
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
