"""The `statement` command, which lists an account's entries with the running balance."""

from collections.abc import Iterator
from typing import Final

import click

from apps.common.connection import Listing, Server, keep_read_at, name_of, pages, say_age, say_if_nothing_fits, say_more
from apps.common.output import json_option, print_json_list, print_table
from apps.common.references import reference_of
from apps.common.values import amount_text, id_text, time_text
from cli.ledger.accounts import ledger_of
from cli.options import BASES, ID, TIME, basis_option, stale_option, with_server_to_read
from cli.texts import texts_json, with_descriptions
from postingengine.amounts import signed, unsigned
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint

COLUMNS: Final = ("debit", "credit", "balance", "other account", "kind", "transfer", "reference")


@click.command()
@click.argument("account", type=ID)
@basis_option
@click.option(
    "--from", "from_ns", type=TIME, default=0, help="Start of the period (inclusive), as a date or time in UTC."
)
@click.option("--to", "to_ns", type=TIME, default=0, help="End of the period (exclusive), as a date or time in UTC.")
@click.option(
    "--limit", type=click.IntRange(1), default=1000, show_default=True, help="Maximum number of entries to show."
)
@stale_option
@json_option
@with_server_to_read
def statement(
    server: Server,
    account: bytes,
    basis: str,
    from_ns: int,
    to_ns: int,
    limit: int,
    consistency: Consistency | None,
    as_json: bool,
) -> None:
    """Show an account's entries and running balance.

    Entries are listed oldest first. The balance is credits minus debits.

    Example: `posting-engine statement name:alice --from 2026-12-01`
    """
    request = ListEntriesRequest(
        account=account,
        basis=BASES[basis],
        from_time=from_ns,
        to_time=to_ns,
        consistency=consistency,
    )
    say_if_nothing_fits(from_ns, to_ns)
    read_at = dict[int, ReadPoint]()

    def iter_entries() -> Iterator[Entry]:
        for page in pages(server, server.posting.ListEntries, request, limit):
            keep_read_at(read_at, page.read_at)
            yield from page.entries

    listing = Listing(limit, iter_entries())
    if as_json:
        print_json_list(listing.told(_json, read_at.values()))
    else:
        columns, widths = ["date" if basis == "value" else "booked", *COLUMNS], dict[str, int]()
        scale: int | None = None
        for entries in listing.parts():
            if scale is None:
                scale = server.scale(ledger_of(server, account))
            table = with_descriptions(columns, [_row(entry, scale, basis) for entry in entries], entries)
            print_table(*table, numbers=["debit", "credit", "balance"], above=widths)
        say_age(read_at.values())
    if listing.more_follow:
        say_more(limit)


def _row(entry: Entry, scale: int, basis: str) -> list[str]:
    amount = amount_text(unsigned(entry.amount), scale)
    is_debit = entry.side == EntrySide.ENTRY_SIDE_DEBIT
    return [
        time_text(entry.effective_at if basis == "value" else entry.timestamp),
        amount if is_debit else "",
        "" if is_debit else amount,
        amount_text(signed(entry.running_balance), scale),
        id_text(entry.counter_account),
        name_of(TransferKind, entry.kind),
        id_text(entry.transfer_id),
        reference_of(entry),
    ]


def _json(entry: Entry) -> dict[str, object]:
    return {
        "transfer": id_text(entry.transfer_id),
        "kind": name_of(TransferKind, entry.kind),
        "side": name_of(EntrySide, entry.side),
        "amount": unsigned(entry.amount),
        "running_balance": signed(entry.running_balance),
        "counter_account": id_text(entry.counter_account),
        "ledger": entry.ledger,
        "code": entry.code,
        **texts_json(entry),
        "followed": entry.followed.hex(),
        "timestamp": time_text(entry.timestamp),
        "effective_at": time_text(entry.effective_at),
        "group": entry.group,
        "position": entry.position,
    }
