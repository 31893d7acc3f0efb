"""`posting-engine job run payroll`: one account pays many, as a file says."""

from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any

import click

from cli.books.accounts import ledger_of
from cli.books.post import CODE_MAX
from cli.jobs.paying import Chosen, Fixed, List, name_option, one_sentence, paying, require_day, run_list, with_client
from cli.options import ID, DateType, with_router
from cli.server import Server
from cli.texts import description_option
from cli.values import amount_text, parse_id
from engine.exit_codes import EngineStopped, ExitCode
from engine.settings.days import FIRST, LAST
from engine.shown import as_text
from jobs.fixing import require_refused, stopped_before
from jobs.payroll import Payroll, read_payroll
from jobs.transfers import Ids, Job
from matching.decoding import text_of
from matching.given import NotRead, read_given, require_short
from matching.lines import Refused, Wanted
from matching.numbers import SIGNS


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
@click.option(
    "--late", is_flag=True, help="Begin although --day is closed, or far away, or an earlier day's was stopped."
)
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
    chosen: Chosen,
) -> None:
    """Pay everybody in FILE, a CSV file with the columns account and amount, and, if you like, reference, description
    and currency.

    Titles may be in another language (Konto, Montant), and name the currency: Amount (EUR). A last line Total must be
    the sum of the others.

    A line that cannot be read refuses the whole file, as does one that stands twice. Stopped anywhere and started
    again, it pays everybody once. The list is fixed at the first start: another one of the same --day needs a --name.
    What was begun goes on after its day was closed.

    Whom it could not serve is listed. Mend their accounts and run the same again; or write them to a file with
    --unserved, mend that, and run it with the same options.
    """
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
    if found.unread:
        click.echo(as_text(f"{file}: not read: {', '.join(found.unread)}"), err=True)
    if found.total:
        click.echo(as_text(f"{file}: line {found.total} is the total of the others, and is not paid"), err=True)
    job = Job("payroll", day, ledger, name)
    total = f"{amount_text(sum(found.amounts), server.scale(ledger))} {server.code(ledger)}"
    told = f"{len(found.lines)} payments of {total}"
    if (refused := found.refused) is not None:
        with_client(server, lambda client: require_refused(client, job, refused, found.accounts))
    if not late:
        require_day(server, job)
        if found.refused is None:
            _require_none_stopped(server, job, told, found.accounts)
    wanted = List(found.rows(job, payer, code), found.accounts, found.told, found.texts, found.spelled)
    fixed = Fixed(told, [wanted.rows.tobytes(), *found.texts])
    run_list(server, job, wanted, chosen, fixed if found.refused is None else None)


def _require_none_stopped(server: Server, job: Job, told: str, accounts: Ids) -> None:
    """Refuse to begin a list that was stopped half-way under an earlier day; raises `EngineStopped`."""
    found = with_client(server, lambda client: stopped_before(client, job, told, accounts))
    if found is not None:
        before, known = found
        words = f"the {before} has the same {told}, and was stopped when {known} were posted"
        how = f"go on with it by --day {before.day}, or add --late if these are others"
        raise EngineStopped(ExitCode.REFUSED, f"{words}; nothing was posted: {how}")


def _read(file: Path, encoding: str | None, read: Callable[[str], Payroll]) -> Payroll:
    try:
        data = read_given(file)
        require_short(data, b"\n" if b"\n" in data else b"\r")
        return read(text_of(data, encoding))
    except (Refused, NotRead) as refused:
        raise Refused(f"{file}: {refused}; nothing was posted") from refused
