"""No CSV export contains a formula, whichever separator the spreadsheet uses to open it."""

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from apps.console.statement_csv import render_entries_csv
from apps.jobs.commands.output import write_unserved
from apps.jobs.payroll import read_payroll
from cli.day.report import format_report_csv
from operations.common.values import parse_id
from operations.files.amounts import AccountCurrency
from operations.files.formulas import escape_formulas, unescape_formulas
from operations.files.spreadsheet import escape_cell
from postingengine import TrialBalanceLine
from postingengine.v1.statement_pb2 import Entry
from postingengine.v1.types_pb2 import Ledger
from tests.support.apps.spreadsheet_formulas import TEXTS, formulas_in


def unserved_file(folder: Path, text: str) -> str:
    line = {"account": "7", "amount": "1.00", "reference": text, "description": text, "transfer": "9", "reason": "x"}
    write_unserved(folder / "unserved.csv", [line])
    return (folder / "unserved.csv").read_text("utf-8-sig")


@pytest.mark.parametrize("text", TEXTS)
def test_csv_exports_contain_no_spreadsheet_formula_under_any_field_separator(text: str, tmp_path: Path) -> None:
    ledger = Ledger(ledger=1, code=text, scale=2)
    entry = Entry(transfer_id=b"t" * 16, counter_account=b"c" * 16, reference_text=text, description=text)
    entry.metadata.update({text: text, "note": text})
    report = SimpleNamespace(
        date="2026-01-05", known_at="2026-01-05", duplicates=0, lines=[TrialBalanceLine(ledger, 1, *[0] * 5)]
    )
    assert formulas_in(render_entries_csv([entry], ledger)) == []
    assert formulas_in(format_report_csv(cast(Any, report))) == []
    assert formulas_in(unserved_file(tmp_path, text)) == []


@pytest.mark.parametrize("text", ["Rent - March", "tel:+49 30 1234", "a = b", "anna@bank.example", "a; b, c"])
def test_csv_formula_escaping_leaves_ordinary_text_unchanged(text: str) -> None:
    assert escape_cell(text) == text


@pytest.mark.parametrize("text", ["a;=1", "a;'=1", "=a, -5", " =1"])
def test_exported_unpaid_payroll_lines_parse_back_with_their_original_texts(text: str, tmp_path: Path) -> None:
    payroll = read_payroll(unserved_file(tmp_path, text), AccountCurrency("EUR", 2), parse_id)
    assert payroll.describe_line(0) == {"account": "7", "reference": text, "description": text}


def test_payroll_reader_keeps_apostrophes_that_are_not_formula_escapes() -> None:
    payroll = read_payroll("account,amount,description\n7,1.00,size|'-5'\n", AccountCurrency("EUR", 2), parse_id)
    assert payroll.describe_line(0)["description"] == "size|'-5'"


def test_csv_formula_escaping_round_trips() -> None:
    generator = random.Random(1)
    for _ in range(5000):
        text = generator.choice("a=; ") + "".join(generator.choices("a;,| :'\"=-(", k=8))
        assert unescape_formulas(escape_formulas(text)) == text


@pytest.mark.parametrize("text", [" =1", "  +1", " -1", " @a", "\N{NO-BREAK SPACE}=1"])
def test_csv_escaping_neutralizes_a_formula_character_after_leading_spaces(text: str) -> None:
    assert escape_cell(text).strip()[0] not in "=+-@"
