"""Parsing and display of references, descriptions and account names on the command line."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final
from unicodedata import normalize

import click

from apps.common.references import TEXT_PREFIX, Reference, candidate_references
from apps.common.values import parse_id
from cli.options import Command, ParsedParamType
from engine.rpc.texts import MessageWithTexts
from postingengine.ids import NAME_PREFIX
from postingengine.texts import DESCRIPTION_BYTES_MAX, NAME_BYTES_MAX, REFERENCE_BYTES_MAX, fault_in

NO_REFERENCE: Final = Reference()


def _parse_reference(input_text: str) -> Reference:
    """Parse a reference as an id if possible, otherwise as text. The prefix `text:` forces text."""
    if not input_text.startswith(TEXT_PREFIX):
        with suppress(ValueError):
            return Reference(parse_id(input_text))
    text = _validate_text(input_text.removeprefix(TEXT_PREFIX), "the reference", REFERENCE_BYTES_MAX)
    if not text:
        raise ValueError("the reference is empty")
    if text == input_text != text.strip():
        raise ValueError(
            f"{text!r} has blanks around it: leave them out, or write text: before it if they belong to it"
        )
    return Reference(reference_text=text)


def _validate_text(text: str, field_name: str, bytes_max: int) -> str:
    if fault := fault_in(text, field_name, bytes_max):
        raise ValueError(fault)
    return text


REFERENCE: Final = ParsedParamType("id|text", _parse_reference)
SEARCH_REFERENCE: Final = ParsedParamType("id|text", lambda typed: candidate_references(_parse_reference(typed), typed))
"""Parameter type for a reference to search for. A value that is valid as both an id and a text matches either form."""
DESCRIPTION: Final = ParsedParamType(
    "text", lambda typed: _validate_text(typed, "the description", DESCRIPTION_BYTES_MAX)
)
NAME: Final = ParsedParamType(
    "text", lambda typed: _validate_text(typed.removeprefix(NAME_PREFIX), "the name", NAME_BYTES_MAX)
)


def is_same_text(first: str, second: str) -> bool:
    """Return whether two strings are equal after Unicode normalization."""
    return normalize("NFC", first) == normalize("NFC", second)


def reference_option(help_prefix: str) -> Callable[[Command], Command]:
    """Build the `--reference` option of a command that stores a reference. `help_prefix` starts its help text."""
    help = f"{help_prefix}, as an id or a text. Write text:2024 for a text that looks like an id."
    return click.option("--reference", type=REFERENCE, default=NO_REFERENCE, help=help)


def search_reference_option(help_prefix: str) -> Callable[[Command], Command]:
    """Build the `--reference` option of a search command. `help_prefix` starts its help text."""
    help = f"{help_prefix}, as an id or a text. 2024 matches both forms; text:2024 matches only the text."
    return click.option("--reference", "references", type=SEARCH_REFERENCE, default=(NO_REFERENCE,), help=help)


description_option = click.option(
    "--description", type=DESCRIPTION, default="", help="Free text for people to read, such as the payee or purpose."
)


def text_fields_to_json(record: MessageWithTexts) -> dict[str, object]:
    """Return the reference and description fields of a record's JSON output."""
    return {
        "reference": record.reference.hex(),
        "reference_text": record.reference_text,
        "description": record.description,
    }


def add_description_column(
    columns: Sequence[str], rows: Iterable[Sequence[str]], records: Iterable[MessageWithTexts]
) -> tuple[list[str], list[list[str]]]:
    """Return a table's columns and rows, with a description column added if any record has a description."""
    table, descriptions = [list(row) for row in rows], [record.description for record in records]
    if not any(descriptions):
        return list(columns), table
    return [*columns, "description"], [[*row, text] for row, text in zip(table, descriptions, strict=True)]
