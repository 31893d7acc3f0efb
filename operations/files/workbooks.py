"""Converts a sheet of an .xlsx workbook to CSV text, so that the readers of CSV files can check it like any other.

Each row of the sheet becomes the line with the same number. A workbook can also show something other than its values.
Hidden rows, crossed-out cells, errors and formulas without a result are therefore refused, and a currency in a cell's
format is written next to its number.
"""

import csv
import io
import re
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, time
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final
from xml.etree.ElementTree import iterparse

from operations.files.amounts import CURRENCIES, CURRENCIES_BY_SYMBOL, INEXACT_MARK, THOUSAND_DIGITS
from operations.files.errors import MatchingError
from operations.files.input_files import CHUNK_BYTES, InputFile

UNPACKED_BYTES_MAX: Final = 256 << 20
ROWS_MAX: Final = 1 << 20
"""The number of rows in a sheet of Excel."""
CELLS_MAX: Final = 20_000_000
"""The limit for a sheet's rows times its columns, because a small file can describe a huge, almost empty sheet."""
EXACT_DIGITS: Final = 15
"""The number of digits that a spreadsheet keeps. Each decimal number of this length has a float of its own."""
_FORMAT_CURRENCY: Final = re.compile(r'\[\$([^-\]]*)[^\]]*\]|"([^"]*)"|([$€£¥])')


def is_workbook(start: bytes) -> bool:
    """Return whether a file starts as a ZIP archive with the parts of an .xlsx workbook."""
    return start.startswith(b"PK\x03\x04") and re.search(rb"xl/(?:workbook|worksheets/\w+)\.xml", start) is not None


def convert_workbook(data: InputFile, sheet_name: str | None) -> InputFile:
    """Return a sheet as UTF-8 text with tabs. Raises `MatchingError` if it is damaged, too large or ambiguous."""
    import openpyxl  # noqa: PLC0415 - The import takes 0.2 s, which other files need not wait for.

    packed = io.BytesIO()
    for chunk in data:
        _require_size(packed.tell() + packed.write(chunk))
    try:
        with zipfile.ZipFile(packed) as archive:
            _require_size(sum(member.file_size for member in archive.infolist()))
        # The library warns about parts that it drops, such as drawings.
        with (
            warnings.catch_warnings(action="ignore"),
            closing(openpyxl.load_workbook(packed, read_only=True, data_only=True, keep_links=False)) as workbook,
        ):
            sheet = _choose_sheet(workbook, sheet_name)
            _require_visible_values(sheet)
            text = _format_sheet(sheet)
    except MatchingError:
        raise
    except Exception as error:  # The library reports a damaged part with whatever its parsers raise.
        raise MatchingError(f"the file cannot be read as a workbook ({error}): save it again, or as CSV") from error
    return InputFile(text[start : start + CHUNK_BYTES] for start in range(0, len(text), CHUNK_BYTES))


def _require_size(size: int) -> None:
    if size > UNPACKED_BYTES_MAX:
        raise MatchingError(f"the workbook unpacks to more than {UNPACKED_BYTES_MAX >> 20} MiB: save it as CSV")


def _choose_sheet(workbook: Any, name: str | None) -> Any:
    sheets = [
        sheet
        for sheet in workbook.worksheets
        if any(cell.value is not None for row in _read_rows(sheet) for cell in row)
    ]
    chosen = [sheet for sheet in sheets if (sheet.title == name if name else sheet.sheet_state == "visible")]
    if not sheets:
        raise MatchingError("the workbook is empty: download or export it again")
    if len(chosen) != 1:
        names = ", ".join(repr(sheet.title) for sheet in sheets)
        raise MatchingError(f"the workbook has contents in the sheets {names}: name one of them with --sheet")
    return chosen[0]


def _read_rows(sheet: Any) -> Iterator[Any]:
    sheet.reset_dimensions()  # Some programs state too small a size, which would hide the last rows.
    width = 0
    for number, row in enumerate(sheet.iter_rows(), 1):
        width = max(width, len(row))
        if number > ROWS_MAX or number * width > CELLS_MAX:
            raise MatchingError(f"the sheet has more than {ROWS_MAX} rows or {CELLS_MAX} cells: save it as CSV")
        yield row


def _require_visible_values(sheet: Any) -> None:
    """Refuse hidden rows and formulas without a result, which the library does not report while it streams a sheet."""
    with sheet._get_source() as source:
        for _, element in iterparse(source):
            if not element.tag.endswith("}row"):
                continue
            if element.get("hidden") in ("1", "true") and any(map(len, element)):
                raise MatchingError(
                    f"line {element.get('r')} is hidden or filtered out, so it may not be meant to count: show the "
                    "row, or delete it"
                )
            for cell in element:
                if cell.find("{*}f") is not None and not cell.findtext("{*}v") and cell.get("t") != "str":
                    raise MatchingError(
                        f"the cell {cell.get('r')} has a formula without a result: open the workbook in a spreadsheet "
                        "program, and save it again"
                    )
            element.clear()


def _format_sheet(sheet: Any) -> bytes:
    lines, output = list[tuple[str, int]](), io.StringIO()
    writer = csv.writer(output, delimiter="\t", lineterminator="")
    for row in _read_rows(sheet):
        cells = [_format_cell(cell) for cell in row]
        while cells and not cells[-1]:
            cells.pop()
        output.seek(0)
        output.truncate()
        writer.writerow(cells)
        lines.append((output.getvalue(), len(cells)))
    width = max(count for _, count in lines)
    return "".join(line + "\t" * (width - max(count, 1)) + "\n" for line, count in lines).encode()


def _format_cell(cell: Any) -> str:
    if (value := cell.value) is None:
        return ""
    if cell.data_type == "e":
        raise MatchingError(f"the cell {cell.coordinate} has the error {value}: correct it, or empty it")
    if cell.font.strike:
        raise MatchingError(
            f"the cell {cell.coordinate} is crossed out, so its row may not be meant to count: delete the row, or "
            "remove that format"
        )
    if isinstance(value, datetime):
        return str(value.date() if value.time() == time.min else value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        return _format_number(value, cell.number_format)
    return " ".join(str(value).splitlines())


def _format_number(value: float, number_format: str) -> str:
    """Write a number so that it has only one reading, and mark it if it may have lost digits."""
    number = Decimal(repr(value)).normalize()
    if number.adjusted() >= EXACT_DIGITS:
        return f"{value:.5E}"  # All readers refuse this notation, to which spreadsheets shorten long numbers.
    text = f"{number:f}"
    if len(number.as_tuple().digits) > EXACT_DIGITS:
        return INEXACT_MARK + text
    if len(text.partition(".")[2]) == THOUSAND_DIGITS:
        text += "0"  # Otherwise the point could be a thousands separator.
    if not number_format.strip("0"):
        return text.zfill(len(number_format))
    return f"{text} {_find_currency(number_format)}".rstrip()


@lru_cache(256)
def _find_currency(number_format: str) -> str:
    marks = ("".join(groups).strip() for groups in _FORMAT_CURRENCY.findall(number_format))
    return next((mark for mark in marks if mark in CURRENCIES or mark in CURRENCIES_BY_SYMBOL), "")
