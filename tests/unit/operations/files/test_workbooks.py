"""Tests that a workbook is read as it is shown, or is refused."""

import io
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import openpyxl
import pytest
from openpyxl.styles import Font

from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.runs.payroll import read_payroll_file
from operations.common.values import parse_id
from operations.files.errors import MatchingError
from tests.support.apps.old_books import import_books, read_rows
from tests.support.apps.statement_files import EURO

SALARIES = (["Salaries"], [], ["Account", "Amount", "Reference"], ["name:a", 1234.56, 7], ["name:b", 2000, None])


def write_workbook(rows: Any, edit: Callable[[Any], object] = id) -> bytes:
    workbook, output = openpyxl.Workbook(), io.BytesIO()
    for row in rows:
        workbook.active.append(row)
    workbook.create_sheet("Empty")
    edit(workbook.active)
    workbook.save(output)
    return output.getvalue()


def read(folder: Path, data: bytes, sheet: str | None = None) -> Payroll:
    (folder / "pay.xlsx").write_bytes(data)
    return read_payroll_file(folder / "pay.xlsx", None, lambda text: read_payroll(text, EURO, parse_id), sheet)


def set_cell(name: str, **fields: object) -> Callable[[Any], object]:
    return lambda sheet: [setattr(sheet[name], field, value) for field, value in fields.items()]


@pytest.mark.parametrize("number_format", ["General", "#,##0.00\\ [$€-407]", "[$-409]#,##0.00", '0.00 "EUR"'])
def test_payroll_keeps_its_amounts_and_row_numbers(tmp_path: Path, number_format: str) -> None:
    payroll = read(tmp_path, write_workbook(SALARIES, set_cell("B4", number_format=number_format)))
    assert (payroll.amounts, [line.number for line in payroll.lines]) == ([123456, 200000], [4, 5])


def test_leading_zeros_of_a_format_are_kept(tmp_path: Path) -> None:
    payroll = read(tmp_path, write_workbook(SALARIES, set_cell("C4", number_format="0000")))
    assert payroll.describe_line(0)["reference"] == "0007"


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (set_cell("B4", value=1.234), "line 4, amount: .*2 decimal places"),
        (set_cell("B4", value=1 / 3), "line 4, amount: 0.3333333333333333 is a floating-point number"),
        (set_cell("B4", value=1e15), "may be rounded"),
        (set_cell("C4", value=1234567890123456789), "shortened the reference"),
        (set_cell("B4", number_format='"$"#,##0.00'), r"is in \$, but the account is in EUR"),
        (set_cell("B4", number_format="[$CHF-807] 0.00"), "is in CHF"),
        (set_cell("B4", value="=B5*2"), "B4 has a formula without a result"),
        (set_cell("C4", value="#REF!"), "C4 has the error #REF!"),
        (set_cell("A5", font=Font(strike=True)), "A5 is crossed out"),
        (lambda sheet: setattr(sheet.row_dimensions[5], "hidden", True), "line 5 is hidden"),
        (set_cell("XFD9999", value=1), "more than .* cells"),
    ],
)
def test_doubtful_cell_is_refused(tmp_path: Path, edit: Callable[[Any], object], message: str) -> None:
    with pytest.raises(MatchingError, match=message):
        read(tmp_path, write_workbook(SALARIES, edit))


def test_one_of_several_sheets_must_be_named(tmp_path: Path) -> None:
    data = write_workbook(SALARIES, lambda sheet: [*map(sheet.parent["Empty"].append, [SALARIES[2], ["name:c", 1]])])
    with pytest.raises(MatchingError, match=r"'Sheet', 'Empty'.*--sheet"):
        read(tmp_path, data)
    assert read(tmp_path, data, "Empty").amounts == [100]


def test_truncated_workbook_is_refused(tmp_path: Path) -> None:
    with pytest.raises(MatchingError, match="cannot be read as a workbook"):
        read(tmp_path, write_workbook(SALARIES)[:-100])


def test_import_reads_the_times_of_a_workbook(tmp_path: Path) -> None:
    rows = (["id", "date", "debit", "credit", "amount"], [1, datetime(2024, 3, 4, 10, 30), "bank", "ann", 0.1])
    import_books(tmp_path / "data", accounts="id\nbank\nann\n", transfers=write_workbook(rows))
    assert [(post.timestamp, post.amount) for post in read_rows(tmp_path / "data")] == [(1709548200 * 10**9, 10)]
