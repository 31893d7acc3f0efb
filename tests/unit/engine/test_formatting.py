"""Tests that user-supplied text is escaped safely in JSON, logs and spreadsheets."""

import json
import logging

import pytest

from apps.console.statement_csv import COLUMNS, render_entries_csv
from engine.formatting import escape_json_for_terminal
from engine.process.logs import JsonFormatter
from operations.common.output import print_json
from operations.files.spreadsheet import escape_cell
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.types_pb2 import Int128, Ledger, Uint128

TURNS = "\u202eexe.knab\x9b2J\x7f\U000e0001 Käse 🧀"
"""Turns the direction, clears a terminal, and has what nobody sees; the rest is plain."""


def test_json_output_escapes_terminal_control_characters_losslessly(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({"description": TURNS})
    printed = capsys.readouterr().out
    assert json.loads(printed) == {"description": TURNS}
    assert all(one.isprintable() or one == "\n" for one in printed)
    assert "Käse 🧀" in printed
    assert escape_json_for_terminal('{"a": "b"}') == '{"a": "b"}'


def test_log_line_escapes_newlines_and_bidi_control_characters() -> None:
    record = logging.LogRecord("n", logging.WARNING, "", 0, "%s\nno", (TURNS,), None)
    record.caller = TURNS
    line = JsonFormatter({}).format(record)
    assert line.isprintable()
    assert json.loads(line)["caller"] == TURNS


@pytest.mark.parametrize("text", ["=1+2", "+1", "-1", "@SUM(A1)", "＝1"])
def test_spreadsheet_formulas_in_user_text_are_escaped(text: str) -> None:
    assert escape_cell(text) == f"'{text}"


def test_csv_cell_escapes_a_spreadsheet_formula_that_follows_a_leading_space() -> None:
    assert escape_cell(" =1") == "' '=1"


def test_csv_statement_uses_major_units_and_one_escaped_line_per_entry() -> None:
    entry = Entry(
        transfer_id=b"t" * 16,
        counter_account=b"c" * 16,
        amount=Uint128(low=1250),
        side=EntrySide.ENTRY_SIDE_DEBIT,
        running_balance=Int128(low=(1 << 64) - 5, high=(1 << 64) - 1),
        reference_text='=HYPERLINK("elsewhere","y")',
        description='Rent, "December"' + TURNS,
        timestamp=1,
    )
    head, line, end = render_entries_csv([entry], Ledger(ledger=1, code="EUR", scale=2)).split("\r\n")
    assert (head, end) == (",".join(COLUMNS), "")
    assert line.split(",")[1:5] == ["12.50", "", "-0.05", "EUR"]
    assert '"\'=HYPERLINK(""elsewhere"",""y"")"' in line
    assert '"Rent, ""December""\\u202eexe' in line and line.isprintable()


@pytest.mark.parametrize("name", ["山田\u3000花子", "علی\u200cرضا", "ශ්\u200dරී", "Jean\xa0Luc"])
def test_cell_escaping_leaves_ordinary_names_unchanged(name: str) -> None:
    assert escape_cell(name) == name
