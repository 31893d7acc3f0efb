"""Writes an account's entries as CSV for spreadsheets, which never evaluate the users' texts as formulas."""

import csv
import io
import json
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from operations.common.chart import SideName, on_side
from operations.common.references import format_reference
from operations.common.values import format_amount, format_timestamp, id_text
from operations.files.spreadsheet import escape_cell
from postingengine.common import amounts
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Ledger

COLUMNS: Final = (
    "booked (UTC)",
    "out",
    "in",
    "balance",
    "ledger",
    "other account",
    "transfer",
    "code",
    "reference",
    "description",
)
_DEBIT_COLUMNS: Final = {"out": "debit", "in": "credit", "balance": "debit balance"}


class StatementPeriod(NamedTuple):
    """The rows that frame the entries of a period."""

    opening: int
    """Credits minus debits before the period, in minor units."""
    closing_label: str


def render_entries_csv(
    entries: Sequence[Entry],
    ledger: Ledger,
    *,
    side: SideName = "credit",
    names: Mapping[bytes, str] | None = None,
    period: StatementPeriod | None = None,
) -> str:
    """Render entries as CSV, oldest first, with amounts in major units and balances that are positive on `side`.

    If any entry has metadata, a further column holds the metadata as a JSON object. If any entry has a value date other
    than its booking time, a further column holds the value dates. `period` adds a first and a last row with only a
    balance, and a column with the payment that each reversal refunds. `names` adds a last column for the other account.
    """
    further_columns = {
        "metadata": any(entry.metadata for entry in entries),
        "value date": any(entry.effective_at not in (0, entry.timestamp) for entry in entries),
        "refund of": period is not None,
        "other account name": names is not None,
    }
    columns = [*COLUMNS, *(column for column, is_used in further_columns.items() if is_used)]
    buffer = io.StringIO(newline="")
    writer = csv.DictWriter(buffer, columns, extrasaction="ignore")
    writer.writerow({column: column for column in columns} | (_DEBIT_COLUMNS if side == "debit" else {}))

    def write_row(balance: int, cells: Mapping[str, object]) -> None:
        balance_text = format_amount(on_side(balance, side), ledger.scale)
        writer.writerow({"balance": balance_text, "ledger": escape_cell(ledger.code), **cells})

    if period is not None:
        write_row(period.opening, {"description": "opening balance"})
    for entry in entries:
        amount_column = "out" if entry.side == EntrySide.ENTRY_SIDE_DEBIT else "in"
        cells = {
            "booked (UTC)": format_timestamp(entry.timestamp),
            amount_column: format_amount(amounts.unsigned(entry.amount), ledger.scale),
            "other account": id_text(entry.counter_account),
            "transfer": id_text(entry.transfer_id),
            "code": entry.code or "",
            "reference": escape_cell(format_reference(entry)),
            "description": escape_cell(entry.description),
            "metadata": _format_metadata_cell(entry.metadata),
            "value date": format_timestamp(entry.effective_at or entry.timestamp),
            "refund of": _format_refunded_id(entry),
            "other account name": escape_cell((names or {}).get(entry.counter_account, "")),
        }
        write_row(amounts.signed(entry.running_balance), cells)
    if period is not None:
        closing = amounts.signed(entries[-1].running_balance) if entries else period.opening
        write_row(closing, {"description": period.closing_label})
    return buffer.getvalue()


def _format_refunded_id(entry: Entry) -> str:
    return id_text(entry.followed) if entry.kind == TransferKind.TRANSFER_KIND_REVERSE else ""


def _format_metadata_cell(metadata: Mapping[str, str]) -> str:
    return escape_cell(json.dumps(dict(metadata), ensure_ascii=False, sort_keys=True)) if metadata else ""
