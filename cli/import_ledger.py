"""`posting-engine import`: bring a ledger from another program."""

import asyncio
import re
from pathlib import Path
from typing import Final

import click

from apps.beancount.changes import Book, Changes, Gone
from apps.beancount.importer import Import, Report, missing_scales
from apps.beancount.plan import needed_scales
from apps.beancount.posting import Pace, connect
from apps.beancount.source import Source, read_source
from apps.common.connection import LedgerInfo, Server
from apps.common.output import json_option, print_json, print_table, progress_bar
from apps.common.values import amount_text, id_text, time_text
from cli.admin.ledgers import add_request, require_in_use
from cli.options import with_server
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.settings import Ledger
from engine.formatting import as_text

Reversals = list[dict[str, str]]
BOOK_NAME: Final = re.compile(r"[\w.-]{1,64}")


def _book_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if value and not BOOK_NAME.fullmatch(value):
        raise click.BadParameter(f"{value!r} is not letters, digits, '-', '_' or '.'", ctx=ctx, param=param)
    return value


@click.group(name="import")
def import_ledger() -> None:
    """Bring a ledger from another program."""


@import_ledger.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--batch",
    type=click.IntRange(1, BATCH_TRANSFERS_MAX),
    default=Pace().batch_transfers,
    show_default=True,
    help="Transfers a batch.",
)
@click.option(
    "--in-flight",
    type=click.IntRange(1, 256),
    default=Pace().in_flight_batches,
    show_default=True,
    help="Batches that may wait for their answers at a time.",
)
@click.option("--rate", type=float, default=0.0, help="Transfers a second at most; 0: as fast as answers come.")
@click.option(
    "--book", default="", callback=_book_name, help="Keeps this ledger apart: its accounts are BOOK/ACCOUNT:COMMODITY."
)
@click.option(
    "--gone",
    type=click.Choice([one.value for one in Gone]),
    help="What to do about transactions of earlier imports that FILE no longer has. Default: reverse them if FILE is "
    "recognisably the ledger that was imported before, else refuse.",
)
@click.option(
    "--add-ledgers",
    is_flag=True,
    help="Add the commodities that the cluster lacks, with as many decimal places as FILE shows or the currency has.",
)
@click.option(
    "--late", is_flag=True, help="Post what is new even where its date lies in a business day that is closed."
)
@click.option("--dry-run", is_flag=True, help="Only say what would be added, posted and reversed.")
@json_option
@with_server
def beancount(
    server: Server,
    file: Path,
    batch: int,
    in_flight: int,
    rate: float,
    book: str,
    gone: str | None,
    add_ledgers: bool,
    late: bool,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Import the Beancount ledger FILE.

    Each commodity is a ledger of that code. Transactions become chains of transfers on accounts named
    ACCOUNT:COMMODITY (look at one with `balance name:Assets:Cash:USD`); what is exchanged for another commodity passes
    through Trading:COMMODITY. The date is the business date. Balance assertions are checked at their dates, and all
    balances against Beancount's, which have the other sign: a balance here is credits less debits.

    Ids come from the content, so an import that is repeated, or was interrupted, posts only what is missing. What was
    imported before and is no longer in FILE is shown, and reversed at its own date.

    Beancount runs as a program of its own, which `make beancount` installs in a checkout, and elsewhere
    `pip install 'posting-engine[beancount]'`.
    """
    source = read_source(file)
    pace = Pace(batch_transfers=batch, in_flight_batches=in_flight, transfers_per_s=rate)
    wanted = Book(book, None if gone is None else Gone(gone), late)
    new = _new_ledgers(server, source, dry_run=dry_run) if add_ledgers else []
    report = asyncio.run(_import(server, file, source, wanted, None if dry_run else pace, new))
    if isinstance(report, list):
        if as_json:
            print_json(report)
        return
    if as_json:
        print_json(_json(report))
    else:
        print_table(["", "count"], [(name.replace("_", " "), str(count)) for name, count in _counts(report).items()])
    report.require_clean()


@import_ledger.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def beancount_ledgers(file: Path) -> None:
    """Print the --ledger options with which `init` or `up` makes a cluster that holds the Beancount ledger FILE."""
    click.echo(" ".join(f"--ledger {code}:{scale}" for code, scale in needed_scales(read_source(file)).items()))


def _new_ledgers(server: Server, source: Source, *, dry_run: bool) -> list[LedgerInfo]:
    """Add the ledgers that the file needs, and say so; of a dry run return them as they would be."""
    missing = missing_scales(source, list(server.ledgers.values()))
    for code, scale in missing.items():
        click.echo(as_text(f"new ledger: {code}:{scale}"), err=True)
        if not dry_run:
            require_in_use(server.ask(server.admin.AddLedger, add_request(Ledger(0, code, scale))))
    if not dry_run:
        server.forget_ledgers()
        return []
    first = max(server.ledgers) + 1
    return [LedgerInfo(number, code, scale) for number, (code, scale) in enumerate(missing.items(), first)]


async def _import(
    server: Server, file: Path, source: Source, book: Book, pace: Pace | None, new: list[LedgerInfo]
) -> Report | Reversals:
    """Say what will be reversed, and do it all; without a pace only return what would be.

    new: ledgers that the cluster would have by then.
    """
    async with connect(server.address, server.credentials) as channel:
        work = Import(source, file, channel, [*server.ledgers.values(), *new], book)
        changes = await work.prepare()
        reversals = _reversals(server, work, changes)
        click.echo(f"new transactions: {changes.new}; to be reversed: {len(changes.reversals)}", err=True)
        for one in reversals:
            click.echo(
                as_text("  reversing {date}: {amount} {commodity} from {credit} to {debit}".format(**one)), err=True
            )
        if changes.apart:
            words = f"{changes.apart} transactions stay that {file} had before, on accounts that it no longer has"
            click.echo(f"{words}: --gone reverse reverses them", err=True)
        if pace is None:
            return reversals
        with progress_bar("posting") as bar:
            task = bar.add_task("posting", total=sum(map(len, changes.plan.chains)))
            return await work.run(changes, pace, lambda tally: bar.update(task, completed=tally.acknowledged))


def _reversals(server: Server, work: Import, changes: Changes) -> Reversals:
    """Return what each transfer moved that is to be reversed; accounts that the file no longer has by their ids."""
    names = {one.id: one.key.account for one in work.plan.accounts}
    return [
        {
            "date": time_text(one.effective_at_ns),
            "amount": amount_text(one.amount, server.ledger(one.commodity).scale),
            "commodity": one.commodity,
            "credit": names.get(one.credit) or id_text(one.credit),
            "debit": names.get(one.debit) or id_text(one.debit),
        }
        for chain in changes.reversals
        for one in chain
    ]


def _counts(report: Report) -> dict[str, int]:
    """Return the report's numbers; a list counts its members."""
    counts = {name: len(value) if isinstance(value, list) else value for name, value in report._asdict().items()}
    return {name: value for name, value in counts.items() if isinstance(value, int) and name != "refusals"}


def _json(report: Report) -> dict[str, object]:
    return report._asdict() | {"assertions_failed": [one._asdict() for one in report.assertions_failed]}
