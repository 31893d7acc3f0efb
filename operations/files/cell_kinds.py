"""Recognizes what a cell of a table holds, such as a date, a marker for null, a set flag or a total's label."""

import re
from collections.abc import Collection, Iterable
from enum import IntEnum
from typing import Final

from operations.files.dates import looks_like_date

NULL_MARKER: Final = "\\N"
"""The marker that MySQL and PostgreSQL's text format write for an empty cell. It is never meant as text."""
NULL_WORDS: Final = frozenset(
    {"NULL", "null", "(null)", "<null>", "[NULL]", "None", "nan", "NaN", "NaT", "NA", "<NA>", "#N/A"}
)
"""The words that some programs write for an empty cell, but that could also be text."""
_TOTAL_WORDS: Final = (
    "total|totale|totaal|totalt|sum|summe|summa|suma|somme|soma|gesamt|gesamtsumme|razem|итого|合计|合計"
)
TOTAL_LABEL: Final = re.compile(rf"(?:grand )?(?:{_TOTAL_WORDS})(?: général| generale?| geral)? ?:?", re.IGNORECASE)
TOTAL_LABELS: Final = frozenset(
    {*_TOTAL_WORDS.split("|"), "totals", "grand total", "total général", "total general", "subtotal", "zwischensumme"}
)
"""The usual labels of totals in lower case, for a search that must be fast enough for every cell."""
SUBTOTAL_LABEL: Final = re.compile(rf"(?:sub-? ?|zwischen|sous-)?{TOTAL_LABEL.pattern}s?(?!\w)", re.IGNORECASE)
"""Matches the start of a cell that labels a total or a subtotal."""
_BALANCE_LABELS_TEXT: Final = """
anfangssaldo, endsaldo, kontostand, alter kontostand, neuer kontostand, alter saldo, neuer saldo, opening balance,
closing balance, beginning balance, ending balance, balance brought forward, balance carried forward, solde initial,
solde final, ancien solde, nouveau solde, saldo iniziale, saldo finale, saldo inicial, saldo final, beginsaldo,
eindsaldo
"""
BALANCE_LABELS: Final = frozenset(map(str.strip, _BALANCE_LABELS_TEXT.split(",")))
"""The lower-case labels of a row that states a balance rather than a payment."""
_FALSE_WORDS: Final = frozenset({"f", "false", "n", "no", "0", "0.0", "0.00", "0,00", "nein", "falsch", "non", "faux"})
_TRUE_WORDS: Final = frozenset({"t", "true", "y", "yes", "1", "1.0", "j", "ja", "wahr", "oui", "vrai"})
_UNSET_WORDS: Final = _FALSE_WORDS | {"", "-", *map(str.lower, NULL_WORDS)}
_PLACEHOLDER_DATES: Final = ("0000-00-00", "0001-01-01", "1900-01-01", "1970-01-01", "9999-12-31")
ANY_SET_CELL: Final = "\0"
"""The member of a mapping's list of cells that stands for every cell for which `is_set` holds."""
_DECIMAL: Final = re.compile(r"[-+(]?≈?[0-9][0-9.,'’ ]*[.,][0-9]+[-)]?")
_AMOUNT: Final = re.compile(r"[^0-9]{0,6}[0-9][0-9.,'’\s]*[^0-9]{0,6}")


class CellKind(IntEnum):
    """The form of a cell, by which a line can be compared with the rows of a table."""

    EMPTY = 0
    TEXT = 1
    DATE = 2
    INTEGER = 3
    DECIMAL = 4

    @property
    def is_number(self) -> bool:
        """Whether the cell is an integer or a decimal."""
        return self >= CellKind.INTEGER


def is_set(cell: str) -> bool:
    """Return whether a cell is neither empty nor false, nor a date that databases use in place of null."""
    return cell.lower() not in _UNSET_WORDS and not cell.startswith(_PLACEHOLDER_DATES)


def list_unset(cells: Iterable[str]) -> list[str]:
    """Return the cells for which `is_set` does not hold, without a call per cell."""
    return [cell for cell in cells if cell.lower() in _UNSET_WORDS or cell.startswith(_PLACEHOLDER_DATES)]


def is_true(cell: str) -> bool:
    """Return whether a cell is a word for true."""
    return cell.lower() in _TRUE_WORDS


def is_false(cell: str) -> bool:
    """Return whether a cell is a word for false, or zero."""
    return cell.lower() in _FALSE_WORDS


def is_listed(cell: str, listed_cells: Collection[str]) -> bool:
    """Return whether a mapping's list of lower-case cells covers a cell."""
    return cell.lower() in listed_cells or (ANY_SET_CELL in listed_cells and is_set(cell))


def looks_like_amount(cell: str) -> bool:
    """Return whether a cell is a number, which may have a sign, a side or a currency."""
    return bool(_AMOUNT.fullmatch(cell[:64])) and (cell.isdecimal() or not looks_like_date(cell))


def classify_cell(cell: str) -> CellKind:
    """Return the form of a cell."""
    if not (cell := cell.strip()):
        return CellKind.EMPTY
    if looks_like_date(cell):
        return CellKind.DATE
    if cell.removeprefix("-").isdecimal():
        return CellKind.INTEGER
    return CellKind.DECIMAL if _DECIMAL.fullmatch(cell[:64]) else CellKind.TEXT


def count_figures(row: list[str]) -> int:
    """Return the number of a row's amounts, plus two per date. Titles and sentences have none."""
    return sum(looks_like_amount(cell) + 2 * (classify_cell(cell) is CellKind.DATE) for cell in row)
