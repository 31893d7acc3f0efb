"""Recognizes what a cell of a table holds, such as a date, a marker for null, a total's label or a failed status."""

import re
from enum import IntEnum
from typing import Final

from operations.files.dates import looks_like_date

NULL_MARKER: Final = "\\N"
"""The marker that MySQL and PostgreSQL's text format write for an empty cell. It is never meant as text."""
NULL_WORDS: Final = frozenset(
    {"NULL", "null", "(null)", "<null>", "[NULL]", "None", "nan", "NaN", "NaT", "NA", "<NA>", "#N/A"}
)
"""The words that some programs write for an empty cell, but that could also be text."""
TOTAL_LABEL: Final = re.compile(
    r"(?:grand )?(?:totale?|totaal|totalt|sum|summe|summa|suma|somme|soma|gesamt|gesamtsumme|razem|итого|合计|合計)"
    r"(?: général| general| geral| generale)? ?:?",
    re.IGNORECASE,
)
SUBTOTAL_LABEL: Final = re.compile(rf"(?:sub-? ?|zwischen|sous-)?{TOTAL_LABEL.pattern}s?(?!\w)", re.IGNORECASE)
"""Matches the start of a cell that labels a total or a subtotal."""
STATUS_TITLE: Final = re.compile(r"(?:(?:transaction|payment|buchungs)[ _]?)?(?:status|state|statut|état|estado|stato)")
FAILED_STATUS: Final = re.compile(
    "revert|declin|fail|cancel|reject|denied|void|storn|abgelehnt|fehlgeschl|annul|refus|rejet|rechaz|rifiut",
    re.IGNORECASE,
)
"""Matches the values of a status column that mean that the payment failed."""
_DECIMAL: Final = re.compile(r"[-+(]?[0-9][0-9.,'’ ]*[.,][0-9]+[-)]?")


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


def classify_cell(cell: str) -> CellKind:
    """Return the form of a cell."""
    if not (cell := cell.strip()):
        return CellKind.EMPTY
    if looks_like_date(cell):
        return CellKind.DATE
    if cell.removeprefix("-").isdecimal():
        return CellKind.INTEGER
    return CellKind.DECIMAL if _DECIMAL.fullmatch(cell[:64]) else CellKind.TEXT
