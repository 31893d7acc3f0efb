"""Collects the bad rows of an import's files."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from operations.history_import.parquet import is_parquet

PROBLEMS_MAX: Final = 50
"""The check stops after this many problems, because a wrong mapping makes every row bad."""


class BadRows(EngineStopped):
    """Raised if the files cannot be imported. `problems` holds one message per bad row."""

    def __init__(self, problems: list[str], unchecked: str) -> None:
        count = f"{len(problems)} problem{'s' * (len(problems) > 1)}"
        extent = f" and stopped before {unchecked}" if unchecked else ""
        super().__init__(
            ExitCode.CHECK_FAILED,
            f"the check found {count}{extent}, so these files were not imported: correct them and retry",
        )
        self.problems = problems


def format_location(path: Path, line: int) -> str:
    """Name a line of a CSV file or a row of a Parquet file."""
    return f"{path}, {'row' if is_parquet(path) else 'line'} {line}"


def _format_problem(location: str, message: str, details: Iterable[str]) -> str:
    return "\n".join(map(escape_for_terminal, (f"{location}: {message}", *details)))


class Problems:
    """The problems that a check has found so far."""

    def __init__(self) -> None:
        self._messages: list[str] = []
        self._doubts: list[str] = []

    def __len__(self) -> int:
        """Return the number of problems."""
        return len(self._messages)

    def add(self, location: str, message: str, details: Iterable[str] = ()) -> None:
        """Record a problem, with further lines of `details`. Raises `BadRows` after `PROBLEMS_MAX` problems."""
        text = _format_problem(location, message, details)
        if text not in self._messages:  # The transfers of an entry share a line.
            self._messages.append(text)
        if len(self._messages) == PROBLEMS_MAX:
            self.require_none("the remaining rows")

    def add_doubt(self, location: str, message: str, details: Iterable[str]) -> None:
        """Record a problem that matching balances would refute. It is reported with any other problem."""
        self._doubts.append(_format_problem(location, message, details))

    def resolve_doubts(self, *, is_refuted: bool) -> None:
        """Forget the doubts if the balances have refuted them, and otherwise count them as problems."""
        if not is_refuted:
            self._messages[:0] = self._doubts
        self._doubts = []

    def require_none(self, unchecked: str = "") -> None:
        """Raise `BadRows` if a problem was recorded. `unchecked` names the checks that are then left out."""
        if self._messages:
            raise BadRows(self._doubts + self._messages, unchecked)
