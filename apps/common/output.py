"""What commands print: tables and sentences for people, JSON for programs, failures on standard error."""

import ast
import inspect
import itertools
import json
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from typing import Any, Final, TypeVar

import click
from rich.cells import cell_len
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from apps.common.account_names import with_names
from engine.formatting import as_text, plain_json
from engine.rpc.process.logs import utc_text

Command = TypeVar("Command", bound=Callable[..., Any])

LINE_CHARACTERS_MAX: Final = 100_000
"""Room in which a table is measured."""


def json_option(command: Command) -> Command:
    """Add `--json` to a command that reads."""
    return click.option("--json", "as_json", is_flag=True, help="Print JSON for programs, not a table.")(command)


EXACT_MAX: Final = 1 << 53
"""From here on jq 1.6 and JavaScript change whole numbers without a word."""


def print_json(value: object) -> None:
    """Print one JSON document; numbers of minor units stay whole, however large: those that some readers would change
    stand as text beside, as `balance_text`."""
    click.echo(plain_json(json.dumps(with_texts(value), indent=2, ensure_ascii=False)))


def print_json_list(entries: Iterable[object]) -> None:
    """Print a list as `print_json` does, each entry as soon as it is there."""
    before = "["
    for entry in entries:
        told = json.dumps(with_texts(entry), indent=2, ensure_ascii=False).replace("\n", "\n  ")
        click.echo(f"{before}\n  {plain_json(told)}", nl=False)
        before = ","
    click.echo("[]" if before == "[" else "\n]")


def with_texts(value: Any) -> Any:
    """Return the same with a text beside each large number that has a name."""
    if isinstance(value, list | tuple):
        return [with_texts(one) for one in value]
    if not isinstance(value, dict):
        return value
    found: dict[Any, Any] = {}
    for name, one in value.items():
        found[name] = with_texts(one)
        if isinstance(one, int) and abs(one) >= EXACT_MAX:
            found.setdefault(f"{name}_text", str(one))
    return found


def say(line: str) -> None:
    """Print one line of text."""
    click.echo(as_text(line))


def say_now(line: str) -> None:
    """Print one line of a command that runs on for days: when it was said matters."""
    say(f"{utc_text(time.time())} {line}")


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    numbers: Sequence[str] = (),
    above: dict[str, int] | None = None,
) -> None:
    """Print rows under their columns; those named in `numbers` are set flush right.

    above: the columns' widths in the part of a long table that stands above this one, empty at first. In a file the
    columns are named once, unless they change.

    On a narrow terminal sentences are folded, and nothing else: an id that is cut in two cannot be copied. Where that
    is not enough, each cell gets a line of its own.
    """
    cells = [[as_text(cell) for cell in row] for row in with_names(columns, list(rows))]
    console = Console(highlight=False)
    if not console.is_terminal:
        _print_lines(columns, cells, numbers, {} if above is None else above)
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, column in enumerate(columns):
        is_prose = any(" " in row[number] for row in cells)
        table.add_column(
            column, justify="right" if column in numbers else "left", overflow="fold", no_wrap=not is_prose
        )
    for row in cells:
        table.add_row(*map(Text, row))
    if console.measure(table, options=console.options.update_width(LINE_CHARACTERS_MAX)).minimum > console.width:
        _print_rows(console, columns, cells)
    else:
        console.print(table)


def _print_lines(columns: Sequence[str], rows: list[list[str]], numbers: Sequence[str], above: dict[str, int]) -> None:
    """Print each row in one line, for whoever reads by lines; without the library, which takes a second for 2000."""
    if list(above) != list(columns):
        above.clear()
        rows = [list(columns), *rows]
    widths = [max([above.get(name, 0), *(cell_len(row[at]) for row in rows)]) for at, name in enumerate(columns)]
    above |= zip(columns, widths, strict=True)

    def padded(name: str, width: int, cell: str) -> str:
        room = " " * (width - cell_len(cell))
        return room + cell if name in numbers else cell + room

    click.echo("".join("  ".join(map(padded, columns, widths, row)) + "\n" for row in rows), nl=False)


def _print_rows(console: Console, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print each cell that is not empty in a line of its own."""
    width = max(map(len, columns))
    for number, row in enumerate(rows):
        if number:
            console.out("")
        for column, cell in zip(columns, row, strict=True):
            if cell:
                console.out(f"{column:{width}}  {cell}")


# How far a long command is, for people who watch it, or read its log later.

LINE_EVERY_S: Final = 10.0


def progress_bar(words: str, what: str = "transfers") -> Progress:
    """Return a progress bar on standard error; only a terminal shows it. what: is counted."""
    columns = (TextColumn(words), BarColumn(), MofNCompleteColumn(), TextColumn(what), TimeElapsedColumn())
    console = Console(stderr=True)
    return Progress(*columns, console=console, transient=True, disable=not console.is_terminal)


@contextmanager
def progress_told(words: str, total: int | None, what: str = "transfers") -> Iterator[Callable[[int], None]]:
    """Show a progress bar, or write a line now and then where there is no terminal; yields what to call with how many
    more are done. total: None if nobody knows."""
    done, told_s = 0, time.monotonic()

    def advance(more: int) -> None:
        nonlocal done, told_s
        done += more
        bar.advance(task, more)
        if bar.disable and time.monotonic() - told_s >= LINE_EVERY_S:
            told_s = time.monotonic()
            click.echo(f"{words}: {done}{'' if total is None else f' of {total}'} {what}", err=True)

    with progress_bar(words, what) as bar:
        task = bar.add_task("", total=total)
        yield advance


# What outcomes, faults and exit codes mean: the sentences that stand below them in the source.


def member_sentences(members: type[Enum]) -> dict[str, str]:
    """Return the sentences that stand below members in the source, by name: the one place where they are written."""
    (definition,) = ast.parse(inspect.getsource(members)).body
    body = definition.body if isinstance(definition, ast.ClassDef) else []
    sentences = {}
    for member, below in itertools.pairwise(body):
        match member, below:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                sentences[name] = " ".join(text.split())
    return sentences
