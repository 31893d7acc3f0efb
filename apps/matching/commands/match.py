"""Defines `posting-engine match` and its subcommands `files`, `repair` and `accept`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from apps.matching.commands.change_reporter import ChangeReporter
from apps.matching.commands.output import (
    balance_gap_to_json,
    describe_balance_gap,
    item_to_json,
    print_reconciliation,
    statement_gap_to_json,
)
from apps.matching.matcher import GRACE_DAYS
from apps.matching.reader import ReadOptions
from apps.matching.session.folder_watch import watch_folder
from apps.matching.session.metrics import OpenItemMetrics, serve_metrics
from apps.matching.session.reconciliation import compare_balances, count_by_state, summarize_payouts
from apps.matching.session.session import MatchingSession, MatchOptions, translate_errors
from apps.matching.settlement import (
    BUILT_IN_MAPPINGS,
    COLUMN_KEYS_HELP,
    ColumnMapping,
    FormatHints,
    load_built_in_mapping,
    read_mapping,
)
from apps.matching.statement_ledger import find_open_item, has_line_or_entry
from engine.config import LOOPBACK, split_address
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.output import format_count, json_option, print_json, print_line
from operations.common.signals import stop_on_sigterm
from operations.common.values import id_text
from operations.files.amounts import DECIMAL_SEPARATORS, AccountCurrency, parse_units
from operations.files.csv_tables import CsvDialect
from operations.files.dates import DATE_ORDERS, EPOCH
from operations.options.common import ID, reporting_bad_value, with_router
from operations.options.tables import null_option, quotes_option, sheet_option
from postingengine import Side, as_id

SIDE_BY_OPTION: Final = {"debits": Side.DEBIT, "credits": Side.CREDIT}
ITEMS_DEFAULT: Final = 50
ALARM_DAYS: Final = 7
DEFAULT_SUBCOMMAND: Final = "files"


class _DefaultToFilesGroup(click.Group):
    """A command group that runs `files` if the first argument is not a subcommand."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert the `files` subcommand if none is given."""
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = [DEFAULT_SUBCOMMAND, *args]
        return super().parse_args(ctx, args)


@click.group(cls=_DefaultToFilesGroup)
def match() -> None:
    """Reconcile an account with bank statements.

    Example: `match FILE --account name:nostro`. See `match files --help` for the supported formats and the matching
    rules.
    """


account_option = click.option("--account", type=ID, required=True, help="The ledger account to reconcile.")
money_in_option = click.option(
    "--money-in",
    type=click.Choice(list(SIDE_BY_OPTION)),
    help="The side of the account on which money comes in.  [default: the side stored at the first import, or debits]",
)


def parse_metrics_address(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Validate a --metrics value, turning a bare port into a loopback address."""
    if value is None:
        return None
    address = f"{LOOPBACK}:{value}" if value.isdecimal() else value
    with reporting_bad_value():
        split_address(address)
    return address


def account_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the --account, --money-in and --grace-days options to a command."""
    grace_days_option = click.option(
        "--grace-days",
        type=click.IntRange(0, 366),
        default=GRACE_DAYS,
        show_default=True,
        help="Days after an entry's date in which the bank may still report it.",
    )
    return account_option(money_in_option(grace_days_option(command)))


@match.command(name=DEFAULT_SUBCOMMAND)
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@account_options
@click.option(
    "--mapping",
    help=f"Column mapping for a CSV file: {', '.join(BUILT_IN_MAPPINGS)}, or your own TOML file. Its [columns] "
    f"table may have {COLUMN_KEYS_HELP}. `skip.TITLE` lists the values of rows to leave out, and `keep.TITLE` the "
    "harmless values.  [default: detected, or proposed from the file]",
)
@click.option("--decimal", type=click.Choice(DECIMAL_SEPARATORS), help="Decimal separator, if a CSV file is ambiguous.")
@click.option(
    "--dates",
    type=click.Choice((*DATE_ORDERS, EPOCH)),
    help="Order of day, month and year, or epoch for times since 1970, if a CSV file is ambiguous.",
)
@click.option("--encoding", help="Encoding of a text file that is not UTF-8, such as cp1252.")
@quotes_option
@null_option
@sheet_option
@click.option("--number", help="The bank account number to import, if a file covers several.")
@click.option(
    "--forget",
    is_flag=True,
    help="Withdraw FILES that were imported by mistake. Withdraw later files first. Lines that another file "
    "also contains are kept.",
)
@click.option("--change", is_flag=True, help="Replace the stored money-in side with --money-in.")
@click.option(
    "--tolerance", help="Repair differences up to this amount automatically if the references match.  [default: 0]"
)
@click.option("--differences", type=ID, help="With --tolerance: the account that takes the differences.")
@click.option(
    "--follow",
    "watched",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Keep running: import each file that arrives in this folder, and report items as they open, settle and age.",
)
@click.option(
    "--alarm-days",
    type=click.IntRange(0),
    default=ALARM_DAYS,
    show_default=True,
    help="With --follow: raise an alarm for items open longer than this many days.",
)
@click.option(
    "--metrics",
    callback=parse_metrics_address,
    help="With --follow: serve Prometheus metrics on this host:port or local port.",
)
@click.option(
    "--limit", type=click.IntRange(0), default=ITEMS_DEFAULT, show_default=True, help="Most open items to show."
)
@json_option
@with_router
def files(
    server: Server,
    files: tuple[Path, ...],
    account: bytes,
    money_in: str | None,
    grace_days: int,
    mapping: str | None,
    decimal: str | None,
    dates: str | None,
    encoding: str | None,
    quotes: str | None,
    nulls: tuple[str, ...],
    sheet: str | None,
    number: str | None,
    forget: bool,
    change: bool,
    tolerance: str | None,
    differences: bytes | None,
    watched: Path | None,
    alarm_days: int,
    metrics: str | None,
    limit: int,
    as_json: bool,
) -> None:
    """Import statements and show the open items.

    FILES are imported oldest first. Without FILES, only the open items are shown.

    Reads camt.053, MT940, BAI2, a bank's CSV or .xlsx file, Adyen's settlement details, Stripe's balance export and
    itemized reports, and PayPal's activity.

    Each line is imported once, even if files overlap or repeat it in another format or language. A file is
    refused as a whole if it does not add up, if it may only repeat another file, or if its opening balance shows that
    an earlier statement is missing. If only a CSV file's running balance or a BAI2 closing balance shows a gap, the
    file is imported, and the amount and days are reported as `missing`. `--forget` withdraws a wrong file.

    Only references match automatically. A line matches a transfer if the line's reference, or a word in its text with a
    digit and at least 5 characters, is the transfer's reference or id. An equal amount, a sum of open entries, an
    amount up to 3% short or a loosely spelled reference is only a suggestion (`perhaps`), which `match accept`
    confirms. A line is `not ruled out` if too many entries are open to try every sum, or if some sums fit by chance.

    \b
    Each line and each entry has one state:
      matched         one line and one entry, linked, with the same amount
      grouped         several linked lines and entries with the same total
      timing          an entry that the bank may still report
      earlier         the first opening balance, and entries from before it
      missing here    a line that no open entry or sum of entries explains
      missing there   an entry that the bank should have reported by now
      amount differs  linked lines and entries with different totals
      duplicate       the same reference and amount twice, on one side only
      ambiguous       not linked, but the other side may contain it
    """
    for is_wrong, message in (
        ((tolerance is None) != (differences is None), "--tolerance and --differences must be used together"),
        (tolerance and watched, "--tolerance cannot be used with --follow"),
        (metrics and not watched, "--metrics needs --follow"),
        (forget and (watched or not files), "--forget needs FILES, and cannot be used with --follow"),
        (change and not money_in, "--change needs --money-in"),
    ):
        if is_wrong:
            raise click.UsageError(message)
    with translate_errors(server), server.build_client(hidden_as_missing=True) as client:
        read_options = ReadOptions(
            encoding,
            FormatHints(decimal, dates, CsvDialect(quotes, nulls, sheet)),
            None if mapping is None else _load_mapping(mapping),
            number,
        )
        session = MatchingSession(
            server, client, MatchOptions(account, None if change else _parse_side(money_in), grace_days), read_options
        )
        if change and money_in:
            session.change_side(SIDE_BY_OPTION[money_in])
        if forget:
            session.withdraw_files(files)
        else:
            for error in session.import_files(files).values():
                raise error
        if watched is not None:
            open_item_metrics = OpenItemMetrics(account)
            with stop_on_sigterm(), serve_metrics(metrics, open_item_metrics):
                reporter = ChangeReporter(alarm_days, as_json=as_json, on_result=open_item_metrics.update)
                watch_folder(session, watched, reporter, on_current=open_item_metrics.mark_current)
        if tolerance is not None and differences is not None:
            session.book_differences(_parse_tolerance(tolerance, session.account_currency), differences)
        reconciliation = session.reconcile()
        items = list(reconciliation.decision.items())
        shown_items = items[:limit]
        if as_json:
            summary = {
                "states": count_by_state(reconciliation),
                "batches": summarize_payouts(reconciliation.lines, session.batches),
                "open": len(items),
            }
            summary["missing_statements"] = [statement_gap_to_json(gap) for gap in session.find_missing_statements()]
            summary["missing_lines"] = [balance_gap_to_json(balance_gap) for balance_gap in session.find_balance_gaps()]
            summary["balances"] = compare_balances(reconciliation)
            print_json(summary | {"items": [item_to_json(reconciliation, item) for item in shown_items]})
        else:
            print_reconciliation(reconciliation, session.batches, shown_items)
            for gap in (
                *session.find_missing_statements(),
                *(describe_balance_gap(reconciliation, balance_gap) for balance_gap in session.find_balance_gaps()),
            ):
                print_line(f"missing: {gap}")
    if items:
        shown_note = f", {len(shown_items)} of them shown" if len(shown_items) < len(items) else ""
        account_flag = f"--account {id_text(account)}"
        accept = f"`posting-engine match accept LINE ENTRY... {account_flag}` confirms a suggestion (`perhaps`), and "
        grace = f" --grace-days {grace_days}" if grace_days != GRACE_DAYS else ""
        repair = f"`posting-engine match repair ITEM --to ACCOUNT {account_flag}{grace}` posts a difference"
        accept_hint = accept if any(item.suggested or item.combination for item in items) else ""
        click.echo(f"{format_count(len(items), 'open item')}{shown_note}: {accept_hint}{repair}", err=True)


@match.command()
@click.argument("item", type=ID)
@account_options
@click.option(
    "--to", "other", type=ID, required=True, help="The account that takes the difference, such as fees or suspense."
)
@click.option(
    "--anyway",
    is_flag=True,
    help="Skip all checks for an entry, line or reservation that may be the same money as ITEM. If one is, the "
    "amount is booked twice.",
)
@click.option(
    "--checked",
    is_flag=True,
    help="Post even though ITEM could be part of a batched or split payment. Verify first that it is not, or it "
    "will be booked twice.",
)
@click.option(
    "--dated", is_flag=True, help="Use ITEM's date, even on a closed day. Interest then counts from that date."
)
@with_router
def repair(
    server: Server,
    item: bytes,
    account: bytes,
    money_in: str | None,
    grace_days: int,
    other: bytes,
    anyway: bool,
    checked: bool,
    dated: bool,
) -> None:
    """Post the difference of an open line or entry.

    The repair is an ordinary transfer on the account, with ITEM as its reference. It is dated today unless --dated is
    given. Repeating the command does not post it again.

    Without --anyway, nothing is posted if the money may already be booked. That is the case if `match` shows a
    suggestion for ITEM (`perhaps`), which `match accept` can confirm, or if an open reservation may be the same
    payment. It is also the case for a `duplicate` line, a line that both a CSV file and a statement contain, and an
    entry on days that are `missing`.

    --checked is required while the other side has open amounts that could make up half of ITEM or more, in parts, in a
    batch or with charges. All amounts in the same direction count, except those with another number of the same
    reference series, and those over 100 times the total of ITEM and similar items (over twice, if the bank labels ITEM
    as a fee or interest).
    """
    with translate_errors(server), server.build_client(hidden_as_missing=True) as client:
        session = MatchingSession(server, client, MatchOptions(account, _parse_side(money_in), grace_days))
        reconciliation = session.reconcile()
        lines, entries = reconciliation.lines, reconciliation.entries
        if not has_line_or_entry(lines, entries, item):
            raise EngineStopped(
                ExitCode.USAGE, f"{id_text(item)} is not a line or an entry of this account: check the id and --account"
            )
        open_item = find_open_item(reconciliation.decision, lines, entries, item)
        if open_item is None:
            print_line(f"{id_text(item)}: nothing is open, and nothing was posted")
            return
        transfer = session.repair(reconciliation, open_item, other, anyway=anyway, checked=checked, dated=dated)
    side = "debited" if transfer.debit == account else "credited"
    print_line(
        f"{id_text(as_id(transfer.id))}: the account is {side} with "
        f"{session.account_currency.format_amount(int(transfer.amount))}"
    )


@match.command()
@click.argument("line", type=ID)
@click.argument("entries", type=ID, nargs=-1, required=True)
@account_option
@money_in_option
@with_router
def accept(server: Server, line: bytes, entries: tuple[bytes, ...], account: bytes, money_in: str) -> None:
    """Record that a line and entries are the same payment.

    Use this if no reference links LINE to ENTRIES, which are transfers on the account. The decision replaces any
    earlier decision for LINE. It is refused if one of ENTRIES is settled with another line.

    Each decision is stored as a transfer in the statement ledger, and its id is printed. Reverse that transfer to undo
    the decision.
    """
    with translate_errors(server), server.build_client(hidden_as_missing=True) as client:
        session = MatchingSession(server, client, MatchOptions(account, _parse_side(money_in), GRACE_DAYS))
        decision_ids = session.accept(session.reconcile(), line, entries)
        result = session.reconcile()
    for entry, id in zip(entries, decision_ids, strict=True):
        print_line(f"{id_text(line)}: accepted as {id_text(entry)}, by transfer {id_text(id)}")
    for item_id in (line, *entries):
        if (open_item := find_open_item(result.decision, result.lines, result.entries, item_id)) is not None:
            message = (
                f"{id_text(item_id)} is open: {open_item.state.value}, by {result.format_amount(open_item.difference)}"
            )
            click.echo(
                f"{message}; run `match accept` with the remaining entries too, or post the difference with `match "
                "repair`",
                err=True,
            )
            return


def _parse_side(money_in: str | None) -> Side | None:
    return None if money_in is None else SIDE_BY_OPTION[money_in]


def _parse_tolerance(text: str, account_currency: AccountCurrency) -> int:
    with reporting_bad_value("--tolerance"):
        return parse_units(text, account_currency.scale)


def _load_mapping(name: str) -> ColumnMapping:
    return load_built_in_mapping(name) if name in BUILT_IN_MAPPINGS else read_mapping(Path(name))
