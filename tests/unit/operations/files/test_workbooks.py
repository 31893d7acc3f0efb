"""Tests that a workbook is read as it is shown, or is refused."""

import io
import subprocess
import sys
import zipfile
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import openpyxl
import pytest
import xlsxwriter
from openpyxl.cell.rich_text import CellRichText, TextBlock
from openpyxl.cell.text import InlineFont
from openpyxl.comments import Comment
from openpyxl.formatting.rule import FormulaRule
from openpyxl.styles import Border, Font, Side

from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.runs.payroll import read_payroll_file
from operations.common.values import parse_id
from operations.files.amounts import AccountCurrency
from operations.files.errors import MatchingError, list_details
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
        (set_cell("B4", value=1 / 3), "line 4, amount: .*2 decimal places"),
        (set_cell("B4", value=1e15), "may be rounded"),
        (set_cell("C4", value=1234567890123456789), "shortened the reference"),
        (set_cell("B4", number_format='"$"#,##0.00'), r"is in \$, but the account is in EUR"),
        (set_cell("B4", number_format="[$CHF-807] 0.00"), "is in CHF"),
        (set_cell("B4", value="=B5*2"), "B4 has a formula without a result"),
        (set_cell("C4", value="#REF!"), "C4 has the error #REF!"),
        (set_cell("A5", font=Font(strike=True)), "A5 is crossed out"),
        (lambda sheet: setattr(sheet.row_dimensions[5], "hidden", True), "line 5 is hidden"),
        (set_cell("B4", number_format="0.00\\ [$zł-415]"), "is in zł"),
        (set_cell("B4", number_format='"US$"0.00'), r"is in US\$"),
        (set_cell("B4", number_format='0.00" Dr"'), "Dr' is not an amount"),
        (set_cell("B4", number_format="#,##0"), "shows 1235, which is rounded"),
        (set_cell("B4", number_format="0.00%"), "is not an amount"),
        (set_cell("B4", number_format="#,##0.00,"), "B4 has the format"),
        (set_cell("B4", number_format="[>5]0.00;0"), "B4 has the format"),
        (set_cell("A4", number_format=";;;"), "A4 has the format"),
        (set_cell("A4", font=Font(color="FFFFFF")), "A4 has the color of its background"),
        (set_cell("A4", border=Border(diagonal=Side("thin"), diagonalUp=True)), "A4 is crossed out"),
        (set_cell("A4", value=CellRichText(TextBlock(InlineFont(strike=True), "name:a"))), "A4 is crossed out"),
        (set_cell("B5", comment=Comment("Paid in cash", "Bo")), "B5 has a comment"),
        (
            lambda sheet: sheet.conditional_formatting.add("A5:C9", FormulaRule(["1"], font=Font(strike=True))),
            "A5 has a conditional",
        ),
        (lambda sheet: setattr(sheet.column_dimensions["C"], "hidden", True), "C3 is in a hidden column"),
        (lambda sheet: sheet.merge_cells("B4:B5"), "B5 shares a merged number"),
        (set_cell("XFD9999", value=1), "exceed 64 Mi characters"),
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


def write_formulas(cells: dict[str, tuple[str, float]], repeated_text: str = "") -> bytes:
    """Write a payroll whose stored results the workbook marks as not calculated."""
    with xlsxwriter.Workbook(output := io.BytesIO(), {"in_memory": True}) as workbook:
        sheet = workbook.add_worksheet()
        for index, row in enumerate((["account", "gross", "tax", "amount"], ["name:a", 2100.15, 410.1], ["Total"])):
            sheet.write_row(index, 0, row)
        for name, (formula, result) in cells.items():
            sheet.write_formula(name, formula, None, result)
        for index in range(3, 2000) if repeated_text else ():
            sheet.write_row(index, 0, [repeated_text] * 15)
    return output.getvalue()


@pytest.mark.parametrize("formula", ["=B2-C2", "=ROUND(-$C$2+B2*2/2,2)", "=SUM(A2:B2,C2)-2*C2"])
def test_stored_result_counts_only_if_it_follows_from_the_cells(tmp_path: Path, formula: str) -> None:
    total = {"D3": ("=SUM(D1:D2)", net := 2100.15 - 410.1)}
    assert read(tmp_path, write_formulas(total | {"D2": (formula, net)})).amounts == [169005]
    for stale in ((formula, 0), (formula, 1690.06), ("=MAX(B2-C2,0)", net)):
        with pytest.raises(MatchingError, match="D2 has a formula whose stored result may be outdated"):
            read(tmp_path, write_formulas(total | {"D2": stale}))


def test_amount_is_read_as_its_format_rounds_and_names_it(tmp_path: Path) -> None:
    data = write_workbook(SALARIES, set_cell("B4", value=1234.565, number_format="#,##0.00\\ [$zł-415]"))
    (tmp_path / "pay.xlsx").write_bytes(data)
    payroll = read_payroll_file(
        tmp_path / "pay.xlsx", None, lambda text: read_payroll(text, AccountCurrency("PLN", 2), parse_id)
    )
    assert payroll.amounts == [123457, 200000]


def test_merged_note_applies_to_all_of_its_rows(tmp_path: Path) -> None:
    rows = (["account", "amount", "note"], ["name:a", 1.5], ["name:b", 2.5, "On hold"], ["name:c", 3.5])
    with pytest.raises(MatchingError) as raised:
        read(tmp_path, write_workbook(rows, lambda sheet: sheet.merge_cells("C3:C4")))
    assert "'On hold'  2 rows, sum 6.00" in "".join(list_details(raised.value))


def test_escaped_line_break_is_a_space(tmp_path: Path) -> None:
    data = write_workbook((["account", "amount", "description"], ["name:a", 1.5, "May_x000D_\npay"]))
    assert read(tmp_path, data).describe_line(0)["description"] == "May pay"


def test_sheet_of_notes_needs_no_option(tmp_path: Path) -> None:
    data = write_workbook(SALARIES, lambda sheet: sheet.parent["Empty"].append(["Prepared on", datetime(2026, 5, 4)]))
    assert read(tmp_path, data).amounts == [123456, 200000]


@pytest.mark.parametrize("names", [("Accounts", "Transfers"), ("Konten", "Buchungen")])
def test_each_file_of_an_import_has_its_own_sheet(tmp_path: Path, names: tuple[str, str]) -> None:
    def add_accounts(sheet: Any) -> None:
        sheet.parent["Empty"].title, sheet.title = names
        for cell in ("id", "bank", "ann"):
            sheet.parent[names[0]].append([cell])

    data = write_workbook(
        (["id", "date", "debit", "credit", "amount"], [1, "2024-03-04", "bank", "ann", 2.5]), add_accounts
    )
    mapping = '[accounts]\nsheet = "Konten"' * ("Konten" in names)
    import_books(tmp_path / "data", accounts=data, transfers=data, mapping=mapping)
    assert [post.amount for post in read_rows(tmp_path / "data")] == [250]


CAPPED_READER = """
import pathlib, resource, sys, openpyxl
from operations.files.decoding import decode_file
from operations.files.input_files import read_input_file
limit = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize() + (400 << 20)
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
decode_file(read_input_file(pathlib.Path(sys.argv[1])))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit on the address space")
@pytest.mark.parametrize(("elements", "message"), [(0, "exceed 64 Mi characters"), (20 << 20, "over 8 MiB")])
def test_small_workbook_that_expands_is_refused_under_a_memory_cap(tmp_path: Path, elements: int, message: str) -> None:
    source = zipfile.ZipFile(io.BytesIO(write_formulas({}, "" if elements else "x" * 32_000)))
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        for name in source.namelist():
            archive.writestr(name, source.read(name).replace(b"</sheetData>", b"</sheetData>" + b"<a/>" * elements))
    done = subprocess.run(
        [sys.executable, "-c", CAPPED_READER, tmp_path / "a.xlsx"], capture_output=True, text=True, check=False
    )
    assert message in done.stderr
