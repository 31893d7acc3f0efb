"""Writes an account's entries as CSV for spreadsheets, which never evaluate the users' texts as formulas."""

import csv
import io
import json
from collections.abc import Mapping, Sequence
from typing import Final

from engine.formatting import escape_for_terminal
from operations.common.references import format_reference
from operations.common.values import format_amount, format_timestamp, id_text
from operations.files.formulas import escape_formulas
from postingengine import amounts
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


def render_entries_csv(entries: Sequence[Entry], ledger: Ledger, *, names_refunds: bool = False) -> str:
    """Render entries as CSV in the given order, with amounts in the ledger's major units.

    If any entry has metadata, a further column holds the metadata as a JSON object. If any entry has a value date other
    than its booking time, a further column holds the value dates. `names_refunds` adds a last column with the id of
    the payment that each reversal refunds.
    """
    has_value_dates = any(entry.effective_at not in (0, entry.timestamp) for entry in entries)
    has_metadata = any(entry.metadata for entry in entries)
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)
    writer.writerow(
        (*COLUMNS, *["metadata"] * has_metadata, *["value date"] * has_value_dates, *["refund of"] * names_refunds)
    )
    for entry in entries:
        amount = format_amount(amounts.unsigned(entry.amount), ledger.scale)
        is_debit = entry.side == EntrySide.ENTRY_SIDE_DEBIT
        writer.writerow(
            (
                format_timestamp(entry.timestamp),
                amount if is_debit else "",
                "" if is_debit else amount,
                format_amount(amounts.signed(entry.running_balance), ledger.scale),
                escape_cell(ledger.code),
                id_text(entry.counter_account),
                id_text(entry.transfer_id),
                entry.code or "",
                escape_cell(format_reference(entry)),
                escape_cell(entry.description),
                *([_format_metadata_cell(entry.metadata)] if has_metadata else []),
                *([format_timestamp(entry.effective_at or entry.timestamp)] if has_value_dates else []),
                *([_format_refunded_id(entry)] if names_refunds else []),
            )
        )
    return buffer.getvalue()


def _format_refunded_id(entry: Entry) -> str:
    return id_text(entry.followed) if entry.kind == TransferKind.TRANSFER_KIND_REVERSE else ""


def _format_metadata_cell(metadata: Mapping[str, str]) -> str:
    return escape_cell(json.dumps(dict(metadata), ensure_ascii=False, sort_keys=True)) if metadata else ""


def escape_cell(text: str) -> str:
    """Escape a text so that a spreadsheet displays it instead of evaluating it."""
    return escape_formulas(escape_for_terminal(text))
