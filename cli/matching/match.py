"""`posting-engine match`: what banks and payment providers say, beside an account of ours."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from apps.common.connection import Server
from apps.common.event_stream import client_of
from apps.common.output import json_option, print_json, say
from apps.common.values import id_text
from apps.matching.amounts import SIGNS, units_of
from apps.matching.dates import ORDERS
from apps.matching.lines import Wanted
from apps.matching.matcher import GRACE_DAYS
from apps.matching.reader import Told
from apps.matching.settlement import FOLDER, KEYS, READY, Mapping, Spelling, read_mapping, ready_mapping
from apps.matching.statement_ledger import item_of, knows
from apps.relay.runner import stopped_by_sigterm
from cli.matching.folder_watch import OpenItems, Reporter, follow, listening, served
from cli.matching.session import (
    Chosen,
    Session,
    balances_of,
    counts,
    faults_told,
    gap_json,
    hole_json,
    hole_line,
    item_json,
    number_of,
    payouts,
    print_matched,
)
from cli.options import ID, Command, with_router
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Side, as_id

SIDES: Final = {"debits": Side.DEBIT, "credits": Side.CREDIT}
ITEMS_DEFAULT: Final = 50
ALARM_DAYS: Final = 7
FILES: Final = "files"


class _FilesFirst(click.Group):
    """Takes for files what names no command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Put the command in that is left out."""
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = [FILES, *args]
        return super().parse_args(ctx, args)


@click.group(cls=_FilesFirst)
def match() -> None:
    """Match an account with the statements of its bank: `match FILE --account name:nostro`.

    `match files --help` says what is read, and how.
    """


account_option = click.option("--account", type=ID, required=True, help="Ours: its entries are matched with the lines.")
money_in_option = click.option(
    "--money-in",
    type=click.Choice(list(SIDES)),
    help="The side of the account on which money comes in.  [default: debits, then as its first statement was taken]",
)


def account_options(command: Command) -> Command:
    """Add what says which account is matched, and how."""
    options: tuple[Callable[[Any], Any], ...] = (
        account_option,
        money_in_option,
        click.option(
            "--grace-days",
            type=click.IntRange(0, 366),
            default=GRACE_DAYS,
            show_default=True,
            help="How long after its date the bank may still tell an entry.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command


@match.command(name=FILES)
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@account_options
@click.option(
    "--mapping",
    help=f"Of a CSV file: {', '.join(READY)}, or a TOML file of your own that says what its columns are, as"
    f" {FOLDER / 'adyen.toml'} does: [columns] may have {KEYS}; [skip] has, by title, the cells of rows to leave out."
    "  [default: found]",
)
@click.option("--decimal", type=click.Choice(SIGNS), help="What precedes decimals, where a CSV file is unclear.")
@click.option("--dates", type=click.Choice(ORDERS), help="Whether day or month comes first, likewise.")
@click.option("--encoding", help="Of a text file that is not UTF-8, such as cp1252.")
@click.option("--number", help="The bank's account number, where a file is about several.")
@click.option(
    "--forget",
    is_flag=True,
    help="Take FILES back, which were wrong; later ones go first. Lines that another file has too stay.",
)
@click.option("--change", is_flag=True, help="Keep --money-in from now on: the side that is kept was wrong.")
@click.option("--tolerance", help="Book differences up to this amount where references match.  [default: 0]")
@click.option("--differences", type=ID, help="With --tolerance: the account that takes them.")
@click.option(
    "--follow",
    "watched",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Go on: take each file that arrives in this folder, and tell what opens, settles and ages.",
)
@click.option(
    "--alarm-days",
    type=click.IntRange(0),
    default=ALARM_DAYS,
    show_default=True,
    help="With --follow: how old an open item may be before it is an alarm.",
)
@click.option(
    "--metrics",
    callback=listening,
    help="With --follow: host:port, or a local port, for Prometheus to ask what is open.",
)
@click.option("--limit", type=click.IntRange(0), default=ITEMS_DEFAULT, show_default=True, help="Open items shown.")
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
    """Take the statements in FILES, oldest first, and show what is open; without FILES only that.

    Reads camt.053, MT940, BAI2, Adyen's settlement details, Stripe's balance export and itemized reports, PayPal's
    activity. Each line is taken once, however files overlap, in another format or language too; a file that does not
    add up or may only repeat another one, and a statement whose balances say that one lacks before it, is refused
    whole. Where a CSV's running balance, or BAI2's closing one alone, says so, the file is taken, and the amount and
    the days are `missing` until their lines come. `--forget` takes back a wrong file.

    References decide: a line's own, or one within its text that has a digit and 5 characters or more, is the reference
    or the id of one of our transfers. An amount alone only suggests (`perhaps`), as does one that several open entries
    add up to, one that is up to 3 % short, or a text that names them otherwise: `match accept` decides then. Where
    too much is open to try each sum, or some fit by chance, a line is `not ruled out`.

    \b
    Each line, and each entry of ours, has one state:
      matched         one line and one entry, linked, of the same amount
      grouped         several that are linked, and add up to the same
      timing          an entry that the bank may still tell
      earlier         from before the first statement, as is its opening balance
      missing here    a line that no open entry explains, nor any sum of them
      missing there   an entry that the bank should have told by now
      amount differs  linked, and the sums are not the same
      duplicate       the same reference and amount again, on one side only
      ambiguous       no reference links it, but the other side may have it
    """
    for is_wrong, words in (
        ((tolerance is None) != (differences is None), "--tolerance and --differences go together"),
        (tolerance and watched, "--tolerance goes without --follow"),
        (metrics and not watched, "--metrics goes with --follow"),
        (forget and (watched or not files), "--forget needs FILES, and goes without --follow"),
        (change and not money_in, "--change goes with --money-in"),
    ):
        if is_wrong:
            raise click.UsageError(words)
    with faults_told(server), client_of(server) as client:
        told = Told(encoding, Spelling(decimal, dates), None if mapping is None else _mapping(mapping), number)
        session = Session(server, client, Chosen(account, None if change else _side(money_in), grace_days), told)
        if change and money_in:
            session.change_side(SIDES[money_in])
        if forget:
            session.forget(files)
        else:
            for why in session.take_all(files).values():
                raise why
        if watched is not None:
            told_open = OpenItems(account)
            with stopped_by_sigterm(), served(metrics, told_open):
                reporter = Reporter(alarm_days, as_json=as_json, hears=told_open.hear)
                follow(session, watched, reporter, holds=told_open.hold)
        if tolerance is not None and differences is not None:
            session.book_differences(_units(tolerance, session.wanted), differences)
        found = session.matched()
        items = list(found.decision.items())
        shown = items[:limit]
        if as_json:
            summary = {"states": counts(found), "batches": payouts(found.lines, session.batches), "open": len(items)}
            summary["missing_statements"] = [gap_json(one) for one in session.missing()]
            summary["missing_lines"] = [hole_json(one) for one in session.holes()]
            summary["balances"] = balances_of(found)
            print_json(summary | {"items": [item_json(found, one) for one in shown]})
        else:
            print_matched(found, session.batches, shown)
            for one in (*session.missing(), *(hole_line(found, hole) for hole in session.holes())):
                say(f"missing: {one}")
    if items:
        more = f", {len(shown)} of them shown" if len(shown) < len(items) else ""
        ours = f"--account {id_text(account)}"
        accept = f"`posting-engine match accept LINE ENTRY... {ours}` says what a line is (`perhaps`), and "
        grace = f" --grace-days {grace_days}" if grace_days != GRACE_DAYS else ""
        repair = f"`posting-engine match repair ITEM --to ACCOUNT {ours}{grace}` posts what one lacks"
        known = accept if any(one.suggested or one.together for one in items) else ""
        click.echo(f"{number_of(len(items), 'open item')}{more}: {known}{repair}", err=True)


@match.command()
@click.argument("item", type=ID)
@account_options
@click.option("--to", "other", type=ID, required=True, help="The account that takes the difference: fees, suspense.")
@click.option("--anyway", is_flag=True, help="Post even where open entries or lines may be what ITEM lacks.")
@click.option("--checked", is_flag=True, help="Post where a sum or a part is only not ruled out: ITEM is none.")
@click.option("--dated", is_flag=True, help="Give it ITEM's date, also of a closed day: interest counts from then.")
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
    """Post what ITEM lacks, an open line or entry, so that both sides are the same: once, however often it is asked.

    The transfer is an ordinary one on the account, and names ITEM as its reference. Where `match` shows what ITEM may
    be (`perhaps`), nothing is posted, or it could be booked twice: `match accept` says that they are the same. Nor
    while an open reservation may be it, nor for a line that is a `duplicate`, or that a CSV file and a statement both
    tell, nor for an entry of days that are `missing`. It is dated today, unless --dated.

    It needs --checked while the other side has open money that could be half of ITEM or more, in parts, in a batch or
    with charges: all that went the same way, but for other numbers of the same series of references, and amounts of
    over 100 times ITEM and its likes (twice, where the bank's code or text says fee or interest).
    """
    with faults_told(server), client_of(server) as client:
        session = Session(server, client, Chosen(account, _side(money_in), grace_days))
        matched = session.matched()
        lines, entries = matched.lines, matched.entries
        if not knows(lines, entries, item):
            raise EngineStopped(ExitCode.USAGE, f"{id_text(item)} is no line and no entry of this account")
        found = item_of(matched.decision, lines, entries, item)
        if found is None:
            say(f"{id_text(item)}: nothing is open, and nothing was posted")
            return
        transfer = session.repair(matched, found, other, anyway=anyway, checked=checked, dated=dated)
    side = "debited" if transfer.debit == account else "credited"
    say(f"{id_text(as_id(transfer.id))}: the account is {side} with {session.wanted.shown(int(transfer.amount))}")


@match.command()
@click.argument("line", type=ID)
@click.argument("entries", type=ID, nargs=-1, required=True)
@account_option
@money_in_option
@with_router
def accept(server: Server, line: bytes, entries: tuple[bytes, ...], account: bytes, money_in: str) -> None:
    """Say that LINE is ENTRIES, one or several transfers of ours: no reference does.

    It replaces what was accepted for LINE before, and is refused where another line has one of ENTRIES. Each is kept by
    a transfer in the ledger of statements, which is shown: reverse that to take it back.
    """
    with faults_told(server), client_of(server) as client:
        session = Session(server, client, Chosen(account, _side(money_in), GRACE_DAYS))
        kept = session.accept(session.matched(), line, entries)
        after = session.matched()
    for entry, id in zip(entries, kept, strict=True):
        say(f"{id_text(line)}: accepted as {id_text(entry)}, by transfer {id_text(id)}")
    for one in (line, *entries):
        if (left := item_of(after.decision, after.lines, after.entries, one)) is not None:
            words = f"{id_text(one)} is open: {left.state.value}, by {after.amount(left.difference)}"
            click.echo(f"{words}; accept what makes that up too, or repair it", err=True)
            return


def _side(money_in: str | None) -> Side | None:
    return None if money_in is None else SIDES[money_in]


def _units(text: str, wanted: Wanted) -> int:
    try:
        return units_of(text, wanted.scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--tolerance") from error


def _mapping(name: str) -> Mapping:
    return ready_mapping(name) if name in READY else read_mapping(Path(name))
