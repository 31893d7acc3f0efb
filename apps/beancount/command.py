"""Defines `posting-engine import beancount` and `import beancount-ledgers`."""

import asyncio
import re
from pathlib import Path
from typing import Final

import click

from apps.beancount.changes import BookOptions, ImportChanges, RemovalPolicy
from apps.beancount.connection import connect
from apps.beancount.importer import BeancountImport, ImportReport, find_missing_ledgers
from apps.beancount.plan import compute_required_scales
from apps.beancount.posting import PostingPace
from apps.beancount.source import BeancountFile, read_source
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.settings import Ledger
from operations.common.connection import LedgerInfo, Server
from operations.common.output import json_option, print_json, print_note, print_table, progress_bar
from operations.common.settings_changes import build_add_ledger_request, require_in_use
from operations.common.values import format_amount, format_timestamp, id_text
from operations.options.common import with_server

Reversals = list[dict[str, str]]
BOOK_NAME: Final = re.compile(r"[\w.-]{1,64}")


def _validate_book_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if value and not BOOK_NAME.fullmatch(value):
        raise click.BadParameter(
            f"{value!r} may contain only letters, digits, '-', '_' and '.', up to 64 characters", ctx=ctx, param=param
        )
    return value


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--batch",
    type=click.IntRange(1, BATCH_TRANSFERS_MAX),
    default=PostingPace().batch_transfers,
    show_default=True,
    help="Transfers per batch.",
)
@click.option(
    "--in-flight",
    type=click.IntRange(1, 256),
    default=PostingPace().in_flight_batches,
    show_default=True,
    help="Most batches awaiting a response at a time.",
)
@click.option("--rate", type=float, default=0.0, help="Most transfers per second; 0 means no limit.")
@click.option(
    "--book",
    default="",
    callback=_validate_book_name,
    help="Import as a separate book, with accounts BOOK/ACCOUNT:COMMODITY.",
)
@click.option(
    "--gone",
    type=click.Choice([policy.value for policy in RemovalPolicy]),
    help="What to do with previously imported transactions that FILE no longer contains. By default they are "
    "reversed if FILE is recognizably the ledger that was imported before, and otherwise the import is "
    "refused.",
)
@click.option(
    "--add-ledgers",
    is_flag=True,
    help="Add missing commodities as ledgers, with the decimal places that FILE uses or that the currency has.",
)
@click.option("--late", is_flag=True, help="Post new transactions even into closed business days.")
@click.option("--dry-run", is_flag=True, help="Only show what would be added, posted and reversed.")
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

    Each commodity is a ledger with that code. Each transaction becomes a chain of transfers between accounts named
    ACCOUNT:COMMODITY, such as `name:Assets:Cash:USD`. An exchange of one commodity for another passes through
    Trading:COMMODITY. The transaction's date is the business date. Balance assertions are checked at their dates, and
    all final balances are compared with Beancount's. The signs are opposite, because a balance here is credits minus
    debits.

    Ids are derived from the contents, so a repeated or interrupted import posts only the missing transactions.
    Transactions that were imported before and are no longer in FILE are listed, and reversed at their own dates.

    Beancount runs as a separate program. Install it with `make beancount` in a checkout, or elsewhere with `pip install
    'posting-engine[beancount]'`.
    """
    source = read_source(file)
    pace = PostingPace(batch_transfers=batch, in_flight_batches=in_flight, transfers_per_s=rate)
    book_options = BookOptions(book, None if gone is None else RemovalPolicy(gone), late)
    new_ledgers = _add_missing_ledgers(server, source, dry_run=dry_run) if add_ledgers else []
    report = asyncio.run(_run_import(server, file, source, book_options, None if dry_run else pace, new_ledgers))
    if isinstance(report, list):
        if as_json:
            print_json(report)
        return
    if as_json:
        print_json(_report_to_json(report))
    else:
        print_table(
            ["", "count"], [(name.replace("_", " "), str(count)) for name, count in _summarize_report(report).items()]
        )
    report.require_clean()


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def beancount_ledgers(file: Path) -> None:
    """Print the --ledger options that FILE needs.

    Pass them to `init` or `up` to create a cluster that can hold the Beancount ledger FILE.
    """
    click.echo(
        " ".join(f"--ledger {code}:{scale}" for code, scale in compute_required_scales(read_source(file)).items())
    )


def _add_missing_ledgers(server: Server, source: BeancountFile, *, dry_run: bool) -> list[LedgerInfo]:
    """Add and announce the ledgers that the file needs. In a dry run, return them instead of adding them."""
    missing_ledgers = find_missing_ledgers(source, list(server.ledgers.values()))
    for code, scale in missing_ledgers.items():
        print_note(f"new ledger: {code}:{scale}")
        if not dry_run:
            require_in_use(server.call(server.admin.AddLedger, build_add_ledger_request(Ledger(0, code, scale))))
    if not dry_run:
        server.forget_ledgers()
        return []
    first_number = max(server.ledgers) + 1
    return [
        LedgerInfo(ledger_number, code, scale)
        for ledger_number, (code, scale) in enumerate(missing_ledgers.items(), first_number)
    ]


async def _run_import(
    server: Server,
    file: Path,
    source: BeancountFile,
    book: BookOptions,
    pace: PostingPace | None,
    new_ledgers: list[LedgerInfo],
) -> ImportReport | Reversals:
    """Print the previously imported transfers that will be reversed, and run the Beancount import. If `pace` is None (a
    dry run), only return those reversals.

    `new_ledgers` are the ledgers that a dry run would have added.
    """
    async with connect(server.address, server.identity) as endpoints:
        importer = BeancountImport(source, file, endpoints, [*server.ledgers.values(), *new_ledgers], book)
        changes = await importer.prepare()
        reversals = _describe_reversals(server, importer, changes)
        click.echo(f"new transactions: {changes.new_count}; to be reversed: {len(changes.reversals)}", err=True)
        for reversal in reversals:
            print_note("  reversing {date}: {amount} {commodity} from {credit} to {debit}".format(**reversal))
        if changes.disconnected_count:
            message = (
                f"{changes.disconnected_count} transactions from an earlier import of {file} remain posted on "
                "accounts that the file no longer has"
            )
            click.echo(f"{message}: pass --gone reverse to reverse them", err=True)
        if pace is None:
            return reversals
        with progress_bar("posting") as bar:
            task = bar.add_task("posting", total=sum(map(len, changes.plan.chains)))
            return await importer.run(changes, pace, lambda tally: bar.update(task, completed=tally.acknowledged))


def _describe_reversals(server: Server, importer: BeancountImport, changes: ImportChanges) -> Reversals:
    """Describe each transfer that will be reversed. Accounts that the file no longer has are shown by id."""
    names = {account.id: account.key.account for account in importer.plan.accounts}
    return [
        {
            "date": format_timestamp(transfer.effective_at_ns),
            "amount": format_amount(transfer.amount, server.ledger(transfer.commodity).scale),
            "commodity": transfer.commodity,
            "credit": names.get(transfer.credit) or id_text(transfer.credit),
            "debit": names.get(transfer.debit) or id_text(transfer.debit),
        }
        for chain in changes.reversals
        for transfer in chain
    ]


def _summarize_report(report: ImportReport) -> dict[str, int]:
    """Return the report's counts by field name, replacing each list with its length."""
    counts = {name: len(value) if isinstance(value, list) else value for name, value in report._asdict().items()}
    return {name: value for name, value in counts.items() if isinstance(value, int) and name != "refusals"}


def _report_to_json(report: ImportReport) -> dict[str, object]:
    return report._asdict() | {"assertions_failed": [failure._asdict() for failure in report.assertions_failed]}
