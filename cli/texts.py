"""Parsing and display of references, descriptions and account names on the command line."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final
from unicodedata import normalize

import click

from apps.common.references import TEXT_PREFIX, Reference, either_of
from apps.common.values import parse_id
from cli.options import Command, Parsed
from engine.rpc.texts import Worded
from postingengine.ids import NAME_PREFIX
from postingengine.texts import DESCRIPTION_BYTES_MAX, NAME_BYTES_MAX, REFERENCE_BYTES_MAX, fault_in

NO_REFERENCE: Final = Reference()


def _reference(typed: str) -> Reference:
    """Parse a reference as an id if possible, otherwise as text. The prefix `text:` forces text."""
    if not typed.startswith(TEXT_PREFIX):
        with suppress(ValueError):
            return Reference(parse_id(typed))
    text = _checked(typed.removeprefix(TEXT_PREFIX), "the reference", REFERENCE_BYTES_MAX)
    if not text:
        raise ValueError("the reference is empty")
    if text == typed != text.strip():
        raise ValueError(
            f"{text!r} has blanks around it: leave them out, or write text: before it if they belong to it"
        )
    return Reference(reference_text=text)


def _checked(text: str, what: str, bytes_max: int) -> str:
    if fault := fault_in(text, what, bytes_max):
        raise ValueError(fault)
    return text


REFERENCE: Final = Parsed("id|text", _reference)
SOUGHT: Final = Parsed("id|text", lambda typed: either_of(_reference(typed), typed))
"""Parameter type for a reference to search for. A value that is valid as both an id and a text matches either form."""
DESCRIPTION: Final = Parsed("text", lambda typed: _checked(typed, "the description", DESCRIPTION_BYTES_MAX))
NAME: Final = Parsed("text", lambda typed: _checked(typed.removeprefix(NAME_PREFIX), "the name", NAME_BYTES_MAX))


def is_same_text(one: str, other: str) -> bool:
    """Return whether two strings are equal after Unicode normalization."""
    return normalize("NFC", one) == normalize("NFC", other)


def reference_option(what: str) -> Callable[[Command], Command]:
    """Build the `--reference` option of a command that stores a reference. `help_prefix` starts its help text."""
    help = f"{what}, as an id or a text. Write text:2024 for a text that looks like an id."
    return click.option("--reference", type=REFERENCE, default=NO_REFERENCE, help=help)


def sought_option(what: str) -> Callable[[Command], Command]:
    """Build the `--reference` option of a search command. `help_prefix` starts its help text."""
    help = f"{what}, as an id or a text. 2024 matches both forms; text:2024 matches only the text."
    return click.option("--reference", "references", type=SOUGHT, default=(NO_REFERENCE,), help=help)


description_option = click.option(
    "--description", type=DESCRIPTION, default="", help="Free text for people to read, such as the payee or purpose."
)


def texts_json(one: Worded) -> dict[str, object]:
    """Return the reference and description fields of a record's JSON output."""
    return {
        "reference": one.reference.hex(),
        "reference_text": one.reference_text,
        "description": one.description,
    }


def with_descriptions(
    columns: Sequence[str], rows: Iterable[Sequence[str]], worded: Iterable[Worded]
) -> tuple[list[str], list[list[str]]]:
    """Return a table's columns and rows, with a description column added if any record has a description."""
    table, descriptions = [list(row) for row in rows], [record.description for record in worded]
    if not any(descriptions):
        return list(columns), table
    return [*columns, "description"], [[*row, text] for row, text in zip(table, descriptions, strict=True)]
