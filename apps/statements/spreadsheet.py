"""A statement as CSV, for spreadsheets: its balances are the first and the last line."""

import csv
import io
from collections.abc import Iterable
from datetime import date
from typing import Final

from apps.common.references import reference_of
from apps.common.values import amount_text, id_text, time_text
from apps.matching.formulas import escape_formulas
from apps.statements.monthly_statement import Statement, signed
from engine.formatting import as_text
from postingengine import amounts
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.types_pb2 import Ledger

# A statement as CSV, for spreadsheets: users' text stays text there, too, and is never a formula.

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


def statement_csv(lines: Iterable[Entry], ledger: Ledger) -> str:
    """Write lines as they are given; amounts in units of their ledger."""
    written = io.StringIO(newline="")
    rows = csv.writer(written)
    rows.writerow(COLUMNS)
    for one in lines:
        amount, is_debit = (
            amount_text(amounts.unsigned(one.amount), ledger.scale),
            one.side == EntrySide.ENTRY_SIDE_DEBIT,
        )
        rows.writerow(
            (
                time_text(one.timestamp),
                amount if is_debit else "",
                "" if is_debit else amount,
                amount_text(amounts.signed(one.running_balance), ledger.scale),
                as_cell(ledger.code),
                id_text(one.counter_account),
                id_text(one.transfer_id),
                one.code or "",
                as_cell(reference_of(one)),
                as_cell(one.description),
            )
        )
    return written.getvalue()


def as_cell(text: str) -> str:
    """Return a text that a spreadsheet shows and does not calculate."""
    return escape_formulas(as_text(text))


STATEMENT_COLUMNS: Final = (
    "booked", "value date", "out", "in", "balance", "currency", "reference", "description", "other account", "transfer",
)  # fmt: skip


def csv_of(statement: Statement) -> bytes:
    """Return the file; with a mark by which spreadsheets know its encoding. Where there are names, a last column has
    that of the other account, and beside the balances the account's own."""
    written, scale, currency = io.StringIO(newline=""), statement.ledger.scale, as_cell(statement.ledger.code)
    rows, period = csv.writer(written), statement.period

    def named(account: bytes) -> list[str]:
        return [as_cell(statement.names.get(account, ""))] if statement.names else []

    def write_balance(day: date, amount: int, words: str) -> None:
        own = ["", "", *named(statement.account.id)] if statement.names else []
        rows.writerow([day, "", "", "", amount_text(amount, scale), currency, "", words, *own])

    rows.writerow([*STATEMENT_COLUMNS, *(["name"] if statement.names else [])])
    write_balance(period.first, statement.opening, "opening balance")
    balance = statement.opening
    for entry in statement.entries:
        balance += signed(entry)
        amount = amount_text(entry.amount, scale)
        rows.writerow(
            (
                period.day_of(entry.timestamp),
                time_text(entry.effective_at)[:10],
                amount if signed(entry) < 0 else "",
                "" if signed(entry) < 0 else amount,
                amount_text(balance, scale),
                currency,
                as_cell(entry.reference.text or (id_text(entry.reference) if any(entry.reference) else "")),
                as_cell(entry.description),
                id_text(entry.counter_account),
                id_text(entry.transfer_id),
                *named(entry.counter_account),
            )
        )
    write_balance(period.last, statement.closing, "closing balance")
    return written.getvalue().encode("utf-8-sig")
