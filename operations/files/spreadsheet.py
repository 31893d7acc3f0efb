"""Escapes users' texts for the CSV files that people open in spreadsheets."""

from engine.formatting import escape_for_terminal
from operations.files.formulas import escape_formulas


def escape_cell(text: str) -> str:
    """Escape a text so that a spreadsheet displays it instead of evaluating it."""
    return escape_formulas(escape_for_terminal(text))
