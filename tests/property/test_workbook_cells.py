"""Compares the cells that we read from random workbooks with the cells that LibreOffice shows for them."""

import csv
import random
import re
import shutil
import subprocess
from datetime import date
from pathlib import Path
from typing import Any, NamedTuple

import openpyxl
import pytest
import xlsxwriter

from operations.files.amounts import ROUNDED_MARK
from operations.files.decoding import decode_file, split_into_lines
from operations.files.errors import MatchingError
from operations.files.input_files import read_input_file
from tests.support.seeds import seeds

pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("soffice"), reason="needs libreoffice-calc")]

WORKBOOKS_PER_SEED = 60
ORDINARY_FORMATS = (
    *("General", "0", "0.00", "#,##0", "#,##0.00", "0.000", "0.0#", "000000", "0.00%", "#,##0.00;(#,##0.00)"),
    *(
        "0.00;[Red]-0.00",
        "#,##0.00\\ [$€-409]",
        "[$zł-409]\\ 0.00",
        '"US$"#,##0.00',
        '0.00" Dr";0.00" Cr"',
        "0.00;0.00-",
    ),
    *('_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)', '"INV-"0000', '0.00;-0.00;"nil"', "\\-0.00"),
)
ODD_FORMATS = (
    "#,##0,",
    "0.00E+00",
    "# ?/?",
    ";;;",
    "0.00;[Red]0.00",
    "0.00;;",
    '[>100]"high";0.00',
    '"paid"',
    "00-00-00",
)
TEXTS = ("Ann Berg", "a\nb", "a\r\nb", 'say "so"', "a\tb", "Zażółć 𝄞", "007", " x ", "1,5")


class Cell(NamedTuple):
    value: Any
    number_format: str = "General"
    result: float = 0
    """The stored result of a formula."""


def generate_rows(generator: random.Random, *, is_odd: bool, has_formulas: bool) -> list[list[Cell]]:
    rows = []
    for line in range(1, 7):
        first, second = (
            generator.choice((0, 1, 1, 1, -1)) * generator.randint(1, 10**7) / generator.choice((1, 100, 100, 1000))
            for _ in "ab"
        )
        # Spreadsheets disagree about a half that a calculation has narrowly missed. We round the exact result.
        exact = round(first - second, 3)
        second = 0 if exact != first - second and str(exact).endswith("5") else second
        formats = generator.choices(ORDINARY_FORMATS + ODD_FORMATS * (is_odd and line == 3), k=3)
        # LibreOffice gives a formula with the format General the format of its inputs, and Excel does not.
        formats[2] = formats[2].replace("General", "0.00") if has_formulas else formats[2]
        result = generator.choice((0, first)) if is_odd and line == 5 else first - second
        row = [
            Cell(first, formats[0]),
            Cell(second, formats[1]),
            Cell(generator.choice(TEXTS), generator.choice(("General", "@", *['"to "@'] * is_odd))),
        ]
        row.append(Cell(date(2026, generator.randint(1, 12), generator.randint(1, 28)), "yyyy-mm-dd"))
        rows.append([*row, Cell(f"=A{line}-B{line}" if has_formulas else first - second, formats[2], result)])
    return rows


def write_with_openpyxl(path: Path, rows: list[list[Cell]]) -> None:
    workbook = openpyxl.Workbook()
    for line, row in enumerate(rows, 1):
        for column, cell in enumerate(row, 1):
            workbook.active.cell(line, column, cell.value).number_format = cell.number_format
    workbook.save(path)


def write_with_xlsxwriter(path: Path, rows: list[list[Cell]], *, has_1904_dates: bool) -> None:
    with xlsxwriter.Workbook(path, {"date_1904": has_1904_dates}) as workbook:
        sheet = workbook.add_worksheet()
        for index, row in enumerate(rows):
            for column, cell in enumerate(row):
                result = [cell.result] * str(cell.value).startswith("=")
                sheet.write(index, column, cell.value, workbook.add_format({"num_format": cell.number_format}), *result)


def interpret(cell: str) -> tuple[object, ...]:
    """Return the number in a cell with its sign and its other characters, or the words of a text."""
    cell = cell.replace(ROUNDED_MARK, "")
    if len(numbers := re.findall(r"[0-9][0-9,]*(?:\.[0-9]+)?", cell)) != 1:
        if not cell:  # No generated cell is empty, so its format hides it. Only a zero may be read in spite of that.
            return 0.0, False, ""
        return (0.0, False, "$") if re.fullmatch(r"\s*\$\s*-\s*", cell) else tuple(cell.split())
    # LibreOffice shows the error of a calculation in the format General, such as 78.2169999999996 for 78.217.
    number, others = round(float(numbers[0].replace(",", "")), 9), cell.replace(numbers[0], "")
    return number, bool(number and re.search("[-(]", others)), re.sub(r"[-()\s]", "", others)


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_workbook_is_read_as_libreoffice_shows_it_or_is_refused_with_its_cell(tmp_path: Path, seed: int) -> None:
    generator, odd_paths = random.Random(seed), set()
    paths = [tmp_path / f"{number}.xlsx" for number in range(WORKBOOKS_PER_SEED)]
    for path in paths:
        is_odd, uses_openpyxl = generator.random() < 0.4, generator.random() < 0.5
        rows = generate_rows(
            generator, is_odd=is_odd, has_formulas=not uses_openpyxl or (is_odd and generator.random() < 0.3)
        )
        odd_paths.update([path] * is_odd)
        if uses_openpyxl:
            write_with_openpyxl(path, rows)
        else:
            write_with_xlsxwriter(path, rows, has_1904_dates=generator.random() < 0.3)
    # By default, LibreOffice shows stored results that Excel would calculate again.
    (tmp_path / "profile/user").mkdir(parents=True)
    (tmp_path / "profile/user/registrymodifications.xcu").write_text(
        '<oor:items xmlns:oor="http://openoffice.org/2001/registry"><item oor:path="/org.openoffice.Office.Calc/'
        'Formula/Load"><prop oor:name="OOXMLRecalcMode"><value>0</value></prop></item></oor:items>'
    )
    command = ["soffice", f"-env:UserInstallation={(tmp_path / 'profile').as_uri()}", "--headless", "--convert-to"]
    command += ["csv:Text - txt - csv (StarCalc):44,34,76,1,,1033,false,true,true", "--outdir", tmp_path, *paths]
    subprocess.run(command, check=True, capture_output=True, timeout=200)
    refusals = {}
    for path in paths:
        try:
            ours = list(csv.reader(split_into_lines(decode_file(read_input_file(path))), delimiter="\t"))
        except MatchingError as error:
            refusals[path] = str(error)
            continue
        with path.with_suffix(".csv").open(newline="", encoding="utf-8") as file:
            shown = list(csv.reader(file))
        assert [list(map(interpret, row)) for row in ours] == [list(map(interpret, row)) for row in shown], (
            ours,
            shown,
        )
    assert refusals and refusals.keys() <= odd_paths, refusals
    assert all(re.match("the cell [A-E][1-6] ", message) for message in refusals.values())
