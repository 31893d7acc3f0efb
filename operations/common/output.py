"""Command output: tables and text for people, JSON for programs, and progress on standard error."""

import ast
import inspect
import itertools
import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

import click
from rich.cells import cell_len

from engine.formatting import escape_for_terminal, escape_json_for_terminal
from engine.process.logs import format_utc_time
from operations.common.account_names import with_names
from postingengine.v1.outcomes import Outcome

if TYPE_CHECKING:  # Rich is imported on first use, because servers and JSON output need none of its megabytes.
    from rich.console import Console
    from rich.progress import Progress


LINE_CHARACTERS_MAX: Final = 100_000
"""Line width used to measure a table, large enough that nothing wraps."""


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON for programs, not a table.")

JSON_SAFE_INTEGER_LIMIT: Final = 1 << 53
"""Magnitude from which jq 1.6 and JavaScript silently round integers."""


def print_json(value: object) -> None:
    """Print one JSON document, with amounts as exact integers.

    A number that some parsers would round also gets a string field, such as `balance_text` for `balance`.
    """
    click.echo(escape_json_for_terminal(json.dumps(add_large_number_strings(value), indent=2, ensure_ascii=False)))


def print_json_list(entries: Iterable[object]) -> None:
    """Print a list in the format of `print_json`, writing each entry as soon as it is available."""
    separator = "["
    for entry in entries:
        text = json.dumps(add_large_number_strings(entry), indent=2, ensure_ascii=False).replace("\n", "\n  ")
        click.echo(f"{separator}\n  {escape_json_for_terminal(text)}", nl=False)
        separator = ","
    click.echo("[]" if separator == "[" else "\n]")


def add_large_number_strings(value: Any) -> Any:
    """Return a copy of a JSON value in which each large integer field has an additional `<name>_text` string."""
    if isinstance(value, list | tuple):
        return [add_large_number_strings(item) for item in value]
    if not isinstance(value, dict):
        return value
    result: dict[Any, Any] = {}
    for name, field in value.items():
        result[name] = add_large_number_strings(field)
        if isinstance(field, int) and abs(field) >= JSON_SAFE_INTEGER_LIMIT:
            result.setdefault(f"{name}_text", str(field))
    return result


def print_line(line: str) -> None:
    """Print one line of text."""
    click.echo(escape_for_terminal(line))


def print_note(line: str) -> None:
    """Print one line of progress or a warning on standard error, which keeps standard output free for results."""
    click.echo(escape_for_terminal(line), err=True)


def print_timestamped(line: str) -> None:
    """Print one line with a UTC timestamp, for long-running commands."""
    print_line(f"{format_utc_time(time.time())} {line}")


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    numbers: Sequence[str] = (),
    previous_widths: dict[str, int] | None = None,
) -> None:
    """Print a table. The columns named in `numbers` are right-aligned.

    To print a long table in chunks, pass the same dictionary, initially empty, as `previous_widths` each time. Output
    to a file then repeats the header only if the columns change.

    On a narrow terminal only prose cells wrap, because a wrapped id cannot be copied. If the table still does not fit,
    each cell is printed on its own line.
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    cells = [[escape_for_terminal(cell) for cell in row] for row in with_names(columns, list(rows))]
    console = Console(highlight=False)
    if not console.is_terminal:
        _print_lines(columns, cells, numbers, {} if previous_widths is None else previous_widths)
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column_index, column in enumerate(columns):
        is_prose = any(" " in row[column_index] for row in cells)
        table.add_column(
            column, justify="right" if column in numbers else "left", overflow="fold", no_wrap=not is_prose
        )
    for row in cells:
        table.add_row(*map(Text, row))
    if console.measure(table, options=console.options.update_width(LINE_CHARACTERS_MAX)).minimum > console.width:
        _print_vertically(console, columns, cells)
    else:
        console.print(table)


def add_optional_columns(
    columns: Sequence[str], rows: Iterable[Sequence[str]], cells_by_column: Mapping[str, Sequence[str]]
) -> tuple[list[str], list[list[str]]]:
    """Return a table's columns and rows, with each further column in which any cell has a text."""
    added = {column: cells for column, cells in cells_by_column.items() if any(cells)}
    return [*columns, *added], [[*row, *cells] for row, *cells in zip(rows, *added.values(), strict=True)]


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, adding an "s" unless the count is 1."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _print_lines(
    columns: Sequence[str], rows: list[list[str]], numbers: Sequence[str], previous_widths: dict[str, int]
) -> None:
    """Print one line per row, for files and pipes. This avoids Rich, which needs a second per 2000 rows."""
    if list(previous_widths) != list(columns):
        previous_widths.clear()
        rows = [list(columns), *rows]
    widths = [
        max([previous_widths.get(name, 0), *(cell_len(row[index]) for row in rows)])
        for index, name in enumerate(columns)
    ]
    previous_widths |= zip(columns, widths, strict=True)

    def padded(name: str, width: int, cell: str) -> str:
        padding = " " * (width - cell_len(cell))
        return padding + cell if name in numbers else cell + padding

    click.echo("".join("  ".join(map(padded, columns, widths, row, strict=True)) + "\n" for row in rows), nl=False)


def _print_vertically(console: Console, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print each non-empty cell on its own line, labelled with its column name."""
    width = max(map(len, columns))
    for row_index, row in enumerate(rows):
        if row_index:
            console.out("")
        for column, cell in zip(columns, row, strict=True):
            if cell:
                console.out(f"{column:{width}}  {cell}")


# Progress of long-running commands, for terminals and for logs.

PROGRESS_LINE_INTERVAL_S: Final = 10.0


def progress_bar(label: str, unit: str = "transfers") -> Progress:
    """Return a progress bar on standard error that counts `unit`. The bar is shown only on a terminal."""
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        MofNCompleteColumn,
        Progress,
        TextColumn,
        TimeElapsedColumn,
        TimeRemainingColumn,
    )

    columns = (TextColumn(label), BarColumn(), MofNCompleteColumn(), TextColumn(unit), TimeElapsedColumn())
    console = Console(stderr=True)
    time_left = (TextColumn("elapsed,"), TimeRemainingColumn(), TextColumn("left"))
    return Progress(*columns, *time_left, console=console, transient=True, disable=not console.is_terminal)


@contextmanager
def report_progress(label: str, total: int | None, unit: str = "transfers") -> Iterator[Callable[[int], None]]:
    """Show a progress bar, or periodic progress lines if standard error is not a terminal, with the time left.

    Yields a function to call with the number of newly completed items. `total` is None if it is unknown.
    """
    done_count = 0
    began_s = reported_s = time.monotonic()

    def advance(more: int) -> None:
        nonlocal done_count, reported_s
        done_count += more
        bar.advance(task, more)
        if bar.disable and time.monotonic() - reported_s >= PROGRESS_LINE_INTERVAL_S:
            reported_s = time.monotonic()
            time_left = _format_time_left(done_count, total, reported_s - began_s)
            click.echo(f"{label}: {done_count}{'' if total is None else f' of {total}'} {unit}{time_left}", err=True)

    with progress_bar(label, unit) as bar:
        task = bar.add_task("", total=total)
        yield advance


def _format_time_left(done_count: int, total: int | None, elapsed_s: float) -> str:
    """Format the time left at the average rate so far, as the end of a line. Empty if unknown or under a second."""
    left_s = int(elapsed_s * (total - done_count) / done_count) if total and done_count else 0
    return f", about {timedelta(seconds=left_s)} left" if left_s > 0 else ""


# Descriptions of outcomes, faults and exit codes, which are read from their docstrings in the source.


def read_member_docstrings(members: type[Enum]) -> dict[str, str]:
    """Return the docstring of each enum member by name, parsed from the enum's source code."""
    (definition,) = ast.parse(inspect.getsource(members)).body
    body = definition.body if isinstance(definition, ast.ClassDef) else []
    docstrings = {}
    for member, next_statement in itertools.pairwise(body):
        match member, next_statement:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                docstrings[name] = " ".join(text.split())
    return docstrings


def explain_outcome(outcome: int) -> str:
    """Return the explanation of an outcome as a clause: lower case at the start and no final period."""
    explanation = (
        read_member_docstrings(Outcome).get(Outcome(outcome).name, "see `posting-engine errors outcomes`").rstrip(".")
    )
    return f"{explanation[:1].lower()}{explanation[1:]}"
