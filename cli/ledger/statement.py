"""The `statement` command, which lists an account's entries with the running balance."""

from collections.abc import Iterator
from datetime import date
from typing import Final

import click

from operations.common.account_reads import fetch_account_ledger
from operations.common.connection import (
    LimitedListing,
    Server,
    enum_value_name,
    print_staleness,
    read_pages,
    record_stalest_read,
    warn_if_range_empty,
    warn_truncated,
)
from operations.common.output import json_option, print_json_list, print_table
from operations.common.references import format_reference
from operations.common.report_calendar import CalendarName
from operations.common.values import format_amount, format_timestamp, id_text
from operations.options.common import BASIS_BY_NAME, ID, basis_option, limit_option, stale_option, with_server_to_read
from operations.options.dates import PERIOD_BOUND, DateOptions, calendar_option
from operations.options.texts import add_description_column, text_fields_to_json
from postingengine.common.amounts import signed, unsigned
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint

COLUMNS: Final = ("debit", "credit", "balance", "other account", "kind", "transfer", "reference")


@click.command()
@click.argument("account", type=ID)
@basis_option
@click.option(
    "--from", "start", type=PERIOD_BOUND, default=0, help="Start of the period (inclusive), as a date or a time in UTC."
)
@click.option(
    "--to", "end", type=PERIOD_BOUND, default=0, help="End of the period (exclusive), as a date or a time in UTC."
)
@calendar_option
@click.option("--newest", is_flag=True, help="List the newest entries first.")
@click.option("--omit-zero", is_flag=True, help="Leave out the legs that moved nothing.")
@limit_option("entries")
@stale_option
@json_option
@with_server_to_read
def statement(
    server: Server,
    account: bytes,
    basis: str,
    start: date | int,
    end: date | int,
    calendar: CalendarName | None,
    newest: bool,
    omit_zero: bool,
    limit: int,
    consistency: Consistency | None,
    as_json: bool,
) -> None:
    """Show an account's entries and running balance.

    Entries are listed oldest first by default. The balance is credits minus debits.

    Example: `posting-engine statement name:alice --from 2026-12-01`
    """
    dates = DateOptions.from_server(calendar, server, basis)
    from_ns, to_ns = dates.resolve_bound(start), dates.resolve_bound(end)
    request = ListEntriesRequest(
        account=account,
        basis=BASIS_BY_NAME[basis],
        from_time=from_ns,
        to_time=to_ns,
        newest_first=newest,
        consistency=consistency,
    )
    warn_if_range_empty(from_ns, to_ns)
    read_at = dict[int, ReadPoint]()

    def iter_entries() -> Iterator[Entry]:
        for page in read_pages(server, server.posting.ListEntries, request, limit):
            record_stalest_read(read_at, page.read_at)
            yield from (entry for entry in page.entries if not omit_zero or unsigned(entry.amount))

    listing = LimitedListing(limit, iter_entries())
    if as_json:
        print_json_list(listing.json_entries(_entry_to_json, read_at.values()))
    else:
        columns, widths = ["date" if basis == "value" else "booked", *COLUMNS], dict[str, int]()
        scale: int | None = None
        for entries in listing.chunks():
            if scale is None:
                scale = server.scale(fetch_account_ledger(server, account))
            table = add_description_column(
                columns, [_format_entry_row(entry, scale, basis) for entry in entries], entries
            )
            print_table(*table, numbers=["debit", "credit", "balance"], previous_widths=widths)
        print_staleness(read_at.values())
    dates.print_calendar(is_for_programs=as_json)
    if listing.more_follow:
        warn_truncated(limit)


def _format_entry_row(entry: Entry, scale: int, basis: str) -> list[str]:
    amount = format_amount(unsigned(entry.amount), scale)
    is_debit = entry.side == EntrySide.ENTRY_SIDE_DEBIT
    return [
        format_timestamp(entry.effective_at if basis == "value" else entry.timestamp),
        amount if is_debit else "",
        "" if is_debit else amount,
        format_amount(signed(entry.running_balance), scale),
        id_text(entry.counter_account),
        enum_value_name(TransferKind, entry.kind),
        id_text(entry.transfer_id),
        format_reference(entry),
    ]


def _entry_to_json(entry: Entry) -> dict[str, object]:
    return {
        "transfer": id_text(entry.transfer_id),
        "kind": enum_value_name(TransferKind, entry.kind),
        "side": enum_value_name(EntrySide, entry.side),
        "amount": unsigned(entry.amount),
        "running_balance": signed(entry.running_balance),
        "counter_account": id_text(entry.counter_account),
        "ledger": entry.ledger,
        "code": entry.code,
        **text_fields_to_json(entry),
        "followed": entry.followed.hex(),
        "timestamp": format_timestamp(entry.timestamp),
        "effective_at": format_timestamp(entry.effective_at),
        "group": entry.group,
        "position": entry.position,
    }
