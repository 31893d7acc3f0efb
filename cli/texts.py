"""References and descriptions as people write and read them."""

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
    """Read an id, or else a text."""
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
"""A reference to look for: what could be an id or a text may have been given as either."""
DESCRIPTION: Final = Parsed("text", lambda typed: _checked(typed, "the description", DESCRIPTION_BYTES_MAX))
NAME: Final = Parsed("text", lambda typed: _checked(typed.removeprefix(NAME_PREFIX), "the name", NAME_BYTES_MAX))


def is_same_text(one: str, other: str) -> bool:
    """Whether two texts read the same, whatever their Unicode forms."""
    return normalize("NFC", one) == normalize("NFC", other)


def reference_option(what: str) -> Callable[[Command], Command]:
    """Give a command `--reference`; `what`: what its help says of it."""
    help = f"{what}: an id, or a text; text:2024 where it could be either."
    return click.option("--reference", type=REFERENCE, default=NO_REFERENCE, help=help)


def sought_option(what: str) -> Callable[[Command], Command]:
    """Give a command that searches `--reference`, which may mean several; `what`: what its help says of it."""
    help = f"{what}: an id, or a text. 2024 finds both; text:2024 only the text."
    return click.option("--reference", "references", type=SOUGHT, default=(NO_REFERENCE,), help=help)


description_option = click.option(
    "--description", type=DESCRIPTION, default="", help="For people to read: payee, purpose."
)


def texts_json(one: Worded) -> dict[str, object]:
    """Return reference and description for programs."""
    return {
        "reference": one.reference.hex(),
        "reference_text": one.reference_text,
        "description": one.description,
    }


def with_descriptions(
    columns: Sequence[str], rows: Iterable[Sequence[str]], worded: Iterable[Worded]
) -> tuple[list[str], list[list[str]]]:
    """Return a table with a column of descriptions, if any of its rows has one."""
    told, found = [list(row) for row in rows], [one.description for one in worded]
    if not any(found):
        return list(columns), told
    return [*columns, "description"], [[*row, text] for row, text in zip(told, found, strict=True)]
