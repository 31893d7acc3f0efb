"""Formats results as tables that are readable in a terminal and can be pasted into the manual."""

from collections.abc import Sequence


def format_markdown_table(columns: Sequence[str], rows: Sequence[Sequence[str]], label_count: int) -> str:
    """Return a table whose first `label_count` columns are aligned left, and whose other columns are aligned right."""
    padded_columns = []
    for index, (title, *cells) in enumerate(zip(columns, *rows, strict=True)):
        width = max(map(len, (title, *cells)))
        pad, rule = (str.ljust, "-" * width) if index < label_count else (str.rjust, ":".rjust(width, "-"))
        padded_columns.append([pad(cell, width) for cell in (title, rule, *cells)])
    return "\n".join(f"| {' | '.join(line)} |" for line in zip(*padded_columns, strict=True))
