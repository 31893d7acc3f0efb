"""Compares the cells that we read from random workbooks with the cells that LibreOffice shows for them."""

import csv
import random
import re
import shutil
import subprocess
from datetime import date, datetime
from decimal import ROUND_HALF_UP, Decimal
from pathlib import Path
from typing import Any, NamedTuple

import openpyxl
import pytest
import xlsxwriter

from operations.files.amounts import ROUNDED_MARK
from operations.files.decoding import decode_file, split_into_lines
from operations.files.errors import MatchingError
from operations.files.input_files import read_input_file
from operations.files.number_formats import format_number
from tests.support.seeds import seeds

EPOCH = datetime(1899, 12, 30)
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


def narrowly_misses_a_half(difference: float) -> bool:
    """Return whether the exact difference of two generated numbers ends in 5, and the float is not that number."""
    exact = round(difference, 3)
    return exact != difference and str(exact).endswith("5")


def generate_rows(generator: random.Random, *, is_odd: bool, has_formulas: bool) -> list[list[Cell]]:
    rows = []
    for line in range(1, 7):
        first, second = (
            generator.choice((0, 1, 1, 1, -1)) * generator.randint(1, 10**7) / generator.choice((1, 100, 100, 1000))
            for _ in "ab"
        )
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
        value, result = (f"=A{line}-B{line}", result) if has_formulas else (first - second, first - second)
        rows.append([*row, Cell(value, formats[2], result)])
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
        return (0.0, False, "$") if re.fullmatch(r"\s*\$\s*-\s*", cell) else tuple(cell.split())
    # LibreOffice shows the error of a calculation in the format General, such as 78.2169999999996 for 78.217.
    number, others = round(float(numbers[0].replace(",", "")), 9), cell.replace(numbers[0], "")
    return number, bool(number and re.search("[-(]", others)), re.sub(r"[-()\s]", "", others)


def agrees_with_libreoffice(ours: str, shown: str, cell: Cell) -> bool:
    """Return whether we read a cell as LibreOffice shows it, apart from two deliberate differences."""
    if not shown:  # No generated cell is empty, so its format hides it. Only a zero may be read in spite of that.
        return ours == "0"
    if (our_parts := interpret(ours)) == (shown_parts := interpret(shown)):
        return True
    if not narrowly_misses_a_half(cell.result):
        return False
    # We round the exact half away from zero, whereas LibreOffice can round the float toward zero.
    half = abs(Decimal(str(round(cell.result, 3))))
    distance = Decimal(5).scaleb(half.as_tuple().exponent)
    expected = (float(half + distance), float(half - distance), shown_parts[1:])
    return (our_parts[0], shown_parts[0], our_parts[1:]) == expected


@pytest.mark.parametrize(
    ("value", "number_format", "expected"),
    [
        *((0.0, number_format, "0") for number_format in ("General", "0.00", "0.00;;", ";;;")),
        (8275.415 - 80850.62, "0.00", "-≈72575.21"),
        (4847.227 - 4769.01, "General", "78.2170"),
    ],
)
def test_hidden_zero_and_calculated_number_are_read_exactly(value: float, number_format: str, expected: str) -> None:
    assert format_number(value, number_format, EPOCH) == expected


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_half_that_a_calculation_has_narrowly_missed_is_rounded_away_from_zero(seed: int) -> None:
    generator = random.Random(seed)
    rows = [row for _ in range(200) for row in generate_rows(generator, is_odd=False, has_formulas=True)]
    halves = [row for row in rows if narrowly_misses_a_half(row[-1].result) and abs(row[-1].result) < 10**6]
    assert halves
    for first, second, *_, difference in halves:
        exact = (Decimal(str(first.value)) - Decimal(str(second.value))).quantize(Decimal("0.01"), ROUND_HALF_UP)
        assert Decimal(format_number(difference.result, "0.00", EPOCH).replace(ROUNDED_MARK, "")) == exact


@pytest.mark.parametrize(
    ("ours", "shown", "result", "agrees"),
    [
        ("0", "", 0, True),
        ("", "0.00", 0, False),
        ("", "", 0, False),
        ("-≈72575.21", "-72575.20", 8275.415 - 80850.62, True),
        ("-≈72575.20", "-72575.21", 8275.415 - 80850.62, False),
        ("≈72575.21", "-72575.20", 8275.415 - 80850.62, False),
        ("-≈72575.21", "-72575.20", -72575.205, False),
    ],
)
def test_comparison_excuses_only_libreoffices_side(ours: str, shown: str, result: float, agrees: bool) -> None:
    assert agrees_with_libreoffice(ours, shown, Cell("=A1-B1", "0.00", result)) is agrees


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("soffice"), reason="needs libreoffice-calc")
@pytest.mark.parametrize("seed", seeds(2, 10))
def test_workbook_is_read_as_libreoffice_shows_it_or_is_refused_with_its_cell(tmp_path: Path, seed: int) -> None:
    generator, odd_paths, rows_by_path = random.Random(seed), set(), {}
    paths = [tmp_path / f"{number}.xlsx" for number in range(WORKBOOKS_PER_SEED)]
    for path in paths:
        is_odd, uses_openpyxl = generator.random() < 0.4, generator.random() < 0.5
        rows = rows_by_path[path] = generate_rows(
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
        for row in zip(ours, shown, rows_by_path[path], strict=True):
            assert all(map(agrees_with_libreoffice, *row, strict=True)), row
    assert refusals and refusals.keys() <= odd_paths, refusals
    assert all(re.match("the cell [A-E][1-6] ", message) for message in refusals.values())
