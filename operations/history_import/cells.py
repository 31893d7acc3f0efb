"""Parses the ids and amounts of an exported file. A bad cell raises `ValueError` with a message for the user."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import repeat
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.settings import Ledger
from operations.common.values import parse_id
from operations.files.amounts import AmountParser
from operations.files.cell_kinds import SUBTOTAL_LABEL
from operations.files.decisions import format_rule
from operations.files.errors import MatchingError
from operations.history_import.mapping import ID_FIELDS, Column, FileKind, Source
from operations.history_import.tables import Chunk, FileFormats, Table
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.ids import NAME_PREFIX, NAMED_PREFIXES, parse_named_id

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}|[0-9a-fA-F]{32}")
_LITERAL_ID: Final = re.compile(f"[0-9]+|{_UUID.pattern}")
_FORMATTED_NUMBER: Final = re.compile(
    r"[0-9]{1,3}([.,'’\s][0-9]{3})+([.,]0+)?|[0-9]+[.,]0+|[0-9]([.,][0-9]+)?[eE]\+[0-9]+|['=]\"?[0-9]+\"?"
)
_DAMAGED_NUMBER: Final = re.compile(r"[0-9]+[.,]0+|[0-9]([.,][0-9]+)?[eE]\+[0-9]+")
_TOTAL_ID: Final = re.compile(rf"{SUBTOTAL_LABEL.pattern}(?:$|[\s(])", re.IGNORECASE)
_AMOUNT_DIGITS_MAX: Final = 38
_INT64_DIGITS: Final = 18


def is_decimal_id(text: str) -> bool:
    """Return whether an id is written as a decimal number. Exactly 32 digits are hexadecimal."""
    return text.isascii() and text.isdecimal() and len(text) != 2 * ID_BYTES


def parse_identity(text: str, field: str) -> tuple[bytes, str]:
    """Return the id in a cell, and the name that it derives from, if any. Text that is no id is taken as a name."""
    if _LITERAL_ID.fullmatch(text):
        return parse_id(text), ""
    if not text:
        raise ValueError(f"the {field} is empty: fill it in")
    if _FORMATTED_NUMBER.fullmatch(text):
        raise ValueError(
            f"the {field} {text!r} looks like a number that a spreadsheet formatted: export plain digits, or write "
            f"name:{text}"
        )
    named_id = parse_named_id(text if text.startswith(NAMED_PREFIXES) else NAME_PREFIX + text)
    return named_id.bytes, named_id.name


def _match_all(pattern: str, cells: Column) -> bool:
    """Return whether every cell matches a pattern, several times faster than by a match per cell."""
    text = "\n".join(cells) + "\n"
    return text.count("\n") == len(cells) and re.fullmatch(f"(?:(?:{pattern})\n)*", text) is not None


def parse_ids(cells: Column) -> bytes:
    """Return the concatenated ids of a column."""
    if _match_all(f"[0-9]{{1,{_INT64_DIGITS}}}", cells):
        ids = np.zeros((len(cells), 2), ">u8")
        ids[:, 1] = np.fromstring(" ".join(cells), np.int64, sep=" ")
        return ids.tobytes()
    if _match_all("[0-9]{1,31}", cells):
        return b"".join(map(int.to_bytes, map(int, cells), repeat(ID_BYTES)))
    if _match_all(_UUID.pattern, cells):
        return bytes.fromhex("".join(cells).replace("-", ""))
    return b"".join([parse_identity(cell, "id")[0] for cell in cells])


class AmountColumn:
    """Parses one column of amounts, which is in minor units if the file has the field with the suffix `_minor`."""

    def __init__(self, table: Table, field: str, formats: FileFormats) -> None:
        self._is_minor = f"{field}_minor" in table.layout.sources
        self._table, self.field = table, f"{field}_minor" if self._is_minor else field
        self._decimal = "." if table.has_typed_numbers(self.field) else formats.decimal
        self._exact_bound = table.find_exact_bound(self.field)

    def parse(self, text: str, ledger: Ledger) -> int:
        """Return a signed amount in minor units. Raises `MatchingError` if the decimal separator is ambiguous."""
        amount = self._parse(text, ledger)
        if self._exact_bound and abs(amount) >= self._exact_bound:
            raise ValueError(
                f"the {self.field} {text} is a floating-point number with too few digits to identify one amount: "
                "export that column from its source as decimals, integers or text"
            )
        return amount

    def _parse(self, text: str, ledger: Ledger) -> int:
        if self._decimal is None and ("." in text or "," in text):
            self._decimal = self._detect_decimal(text)
        scale, decimal = 0 if self._is_minor else ledger.scale, self._decimal or "."
        major, _, fraction = text.partition(decimal)
        digits = major + fraction.ljust(scale, "0")
        if major and len(fraction) <= scale and digits.isdecimal() and len(digits) <= _AMOUNT_DIGITS_MAX:
            return int(digits)
        if not text:
            raise ValueError(f"the {self.field} is empty: fill it in")
        return AmountParser((), ledger.code, scale, decimal).parse(text)

    def parse_plain(self, cells: Column, scales: npt.NDArray[np.int64]) -> list[int] | None:
        """Return what `parse` returns for each cell, or None unless all cells are short and have no digit grouping."""
        decimal, scales = self._decimal or ".", scales * (not self._is_minor)
        fraction = f"(?:{re.escape(decimal)}[0-9]{{1,{_INT64_DIGITS}}})?" if self._decimal else ""
        if not _match_all(f"-?[0-9]{{1,{_INT64_DIGITS}}}{fraction}", cells):
            return None
        texts = np.array(cells, np.bytes_)
        lengths, separators = np.char.str_len(texts), np.char.find(texts, decimal.encode())
        missing_zeros = scales - np.where(separators < 0, 0, lengths - separators - 1)
        if missing_zeros.min() < 0 or (lengths + missing_zeros).max() > _INT64_DIGITS:
            return None
        digits = np.fromstring(" ".join(cells).replace(decimal, ""), np.int64, sep=" ")
        amounts: list[int] = (digits * 10**missing_zeros).tolist()
        return None if self._exact_bound and max(map(abs, amounts)) >= self._exact_bound else amounts

    def _detect_decimal(self, text: str) -> str:
        with suppress(ValueError):
            return AmountParser([(0, text)], "", 0).decimal
        try:
            return AmountParser(self._table.read_column(self.field), "", 0).decimal
        except ValueError as error:
            raise MatchingError(str(error)) from error


def choose_values[T](choices: Mapping[str, T], cells: Column, field: str) -> list[T]:
    """Return the choice that each cell names in any case."""
    try:
        return list(map(choices.__getitem__, map(str.lower, cells)))
    except KeyError as error:
        raise ValueError(
            f"{field} is {error}: write one of {', '.join(filter(None, choices))}, or translate it with --mapping"
        ) from error


def _list_id_columns(chunk: Chunk) -> Iterator[tuple[Source, str]]:
    """Yield the source and the title of each column from which an id is taken or composed."""
    for field, source in chunk.layout.sources.items():
        is_amount = chunk.layout.kind is FileKind.ENTRIES and field in ("debit", "credit")
        if field in ID_FIELDS and not is_amount and source.values is None:
            yield from ((source, title) for title in source.titles)


def require_no_total(chunk: Chunk) -> None:
    """Refuse a row that has a label such as "Total" in place of a known account."""
    for _, title in _list_id_columns(chunk):
        for label in filter(_TOTAL_ID.match, chunk.columns[title]):
            if not chunk.layout.decisions.is_kept(title, label):
                raise ValueError(
                    f"{label!r} could be an id or the label of a total row: write "
                    f"{format_rule('skip', title, [label])} under [{chunk.layout.kind}] in --mapping to "
                    "leave the row out; if it is an account, add it to a file of accounts"
                )


def require_unformatted_ids(chunk: Chunk) -> None:
    """Refuse a number such as 1.2E+11 in the template of an id, where it would become part of a valid name."""
    for title in {title for source, title in _list_id_columns(chunk) if source.is_template}:
        text = "".join(cells := chunk.columns[title])
        if any(mark in text for mark in ".,+") and (cell := next(filter(_DAMAGED_NUMBER.fullmatch, cells), None)):
            raise ValueError(
                f"{cell!r} under {title!r} looks like a number that a spreadsheet formatted: export plain digits"
            )
