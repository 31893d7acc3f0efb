"""Finds a row in a file of accounts that may be a footer, because any text would be a valid account."""

import re
from pathlib import Path
from typing import Final

from operations.files.cell_kinds import SUBTOTAL_LABEL
from operations.history_import.problems import format_location
from operations.history_import.tables import Chunk
from postingengine.ids import NAMED_PREFIXES

_DECORATION: Final = re.compile(r"[-=_*+|\s]+$|#|--|\(?[0-9]+ (?:rows?|records?)\b")
"""Matches the rules, comments and row counts that database clients print."""


class FooterFinder:
    """Examines the accounts of one file."""

    def __init__(self, path: Path) -> None:
        self._path, self._row_count, self._spaced_count = path, 0, 0
        self._suspect: tuple[int, str] | None = None
        self._last_row: tuple[int, str, list[str]] = (0, "", [])

    def add(self, chunk: Chunk) -> None:
        """Examine the next rows."""
        titles = chunk.layout.sources["id"].titles
        ids = chunk.columns[titles[-1]] if titles else chunk.read("id")
        self._row_count, self._spaced_count = (
            self._row_count + len(ids),
            self._spaced_count + sum(" " in id for id in ids),
        )
        self._last_row = chunk.lines[-1], ids[-1], [cells[-1] for cells in chunk.columns.values()]
        if self._suspect is None and (id := next(filter(_DECORATION.match, ids), None)):
            self._suspect = chunk.lines[ids.index(id)], id

    def find_problem(self) -> tuple[str, str] | None:
        """Return the location and the description of a doubtful row, after all rows were added.

        The last row is doubtful if it has a label such as "Total", or if only its id has a space.
        """
        line, id, cells = self._last_row
        is_unusual = any(map(SUBTOTAL_LABEL.fullmatch, cells)) or (" " in id and self._spaced_count == 1)
        is_explicit = id.startswith(NAMED_PREFIXES)
        suspect = self._suspect or ((line, id) if is_unusual and self._row_count > 1 and not is_explicit else None)
        return suspect and (
            format_location(self._path, suspect[0]),
            f"the row with the id {suspect[1]!r} could be an account, or a footer or comment: remove the row, or skip "
            "it in --mapping; if it is an account, move it up, or write its id with the prefix name:",
        )
