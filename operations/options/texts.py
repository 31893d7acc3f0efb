"""Parsing and display of references, descriptions, metadata and account names on the command line."""

import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol
from unicodedata import normalize

import click

from operations.common.output import add_optional_columns
from operations.common.references import Reference, candidate_references
from operations.common.values import parse_id
from operations.options.common import ParsedParamType
from postingengine.common.ids import NAME_PREFIX
from postingengine.common.metadata import metadata_fault
from postingengine.common.spelling import TEXT_PREFIX
from postingengine.common.text_rules import fault_in
from postingengine.common.texts import DESCRIPTION_BYTES_MAX, NAME_BYTES_MAX, REFERENCE_BYTES_MAX

NO_REFERENCE: Final = Reference()


class MessageWithTexts(Protocol):
    """A transfer, account or statement entry with the texts that commands display."""

    reference: bytes
    reference_text: str
    description: str

    @property
    def metadata(self) -> Mapping[str, str]:
        """The caller's own pairs."""


def _parse_reference(input_text: str) -> Reference:
    """Parse a reference as an id if possible, otherwise as text. The prefix `text:` forces text."""
    if not input_text.startswith(TEXT_PREFIX):
        with suppress(ValueError):
            return Reference(parse_id(input_text))
    text = _validate_text(input_text.removeprefix(TEXT_PREFIX), "the reference", REFERENCE_BYTES_MAX)
    if not text:
        raise ValueError("the reference is empty: give a text or an id, or leave the option out")
    if text == input_text != text.strip():
        raise ValueError(f"{text!r} has leading or trailing spaces: remove them, or add the prefix text: to keep them")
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


def reference_option[Command: Callable[..., Any]](help_prefix: str) -> Callable[[Command], Command]:
    """Build the `--reference` option of a command that stores a reference. `help_prefix` starts its help text."""
    help = f"{help_prefix}, as an id or a text. Write text:2024 for a text that looks like an id."
    return click.option("--reference", type=REFERENCE, default=NO_REFERENCE, help=help)


def search_reference_option[Command: Callable[..., Any]](help_prefix: str) -> Callable[[Command], Command]:
    """Build the `--reference` option of a search command. `help_prefix` starts its help text."""
    help = f"{help_prefix}, as an id or a text. 2024 matches both forms; text:2024 matches only the text."
    return click.option("--reference", "references", type=SEARCH_REFERENCE, default=(NO_REFERENCE,), help=help)


description_option = click.option(
    "--description",
    type=DESCRIPTION,
    default="",
    help="Free text, such as the purpose. Only a redaction removes it.",
)


def _parse_metadata(ctx: click.Context, param: click.Parameter, pairs: tuple[str, ...]) -> dict[str, str]:
    metadata = dict[str, str]()
    for pair in pairs:
        key, separator, value = pair.partition("=")
        if not separator:
            raise click.BadParameter(f"{pair!r} has no value: write KEY=VALUE, such as order=17", ctx, param)
        if metadata.setdefault(key, value) != value:
            raise click.BadParameter(f"the key {key!r} has two values: keep one of them", ctx, param)
    if fault := metadata_fault(metadata, "metadata" if param.name == "metadata" else "annotations"):
        raise click.BadParameter(fault, ctx, param)
    return metadata


def build_pairs_option[Command: Callable[..., Any]](
    flag: str, name: str, help_text: str
) -> Callable[[Command], Command]:
    """Build a `KEY=VALUE` option that may be repeated. The command receives the pairs as the dictionary `name`."""
    return click.option(flag, name, metavar="KEY=VALUE", multiple=True, callback=_parse_metadata, help=help_text)


def build_metadata_option[Command: Callable[..., Any]](help_text: str) -> Callable[[Command], Command]:
    """Build the `--metadata` option."""
    return build_pairs_option("--metadata", "metadata", help_text)


metadata_option = build_metadata_option("Searchable pair of your own, such as order=17. May be repeated.")


def format_metadata(metadata: Mapping[str, str]) -> str:
    """Format metadata as `key=value` pairs in the order of their keys, quoted where a shell would need it."""
    return " ".join(shlex.quote(f"{key}={value}") for key, value in sorted(metadata.items()))


def text_fields_to_json(record: MessageWithTexts) -> dict[str, object]:
    """Return the reference, description and metadata fields of a record's JSON output."""
    return {
        "reference": record.reference.hex(),
        "reference_text": record.reference_text,
        "description": record.description,
        "metadata": dict(sorted(record.metadata.items())),
    }


def add_description_column(
    columns: Sequence[str], rows: Iterable[Sequence[str]], records: Iterable[MessageWithTexts]
) -> tuple[list[str], list[list[str]]]:
    """Return a table's columns and rows, with columns for descriptions and metadata if any record has them."""
    texts = [(record.description, format_metadata(record.metadata)) for record in records]
    return add_optional_columns(
        columns, rows, dict(zip(("description", "metadata"), zip(*texts, strict=True), strict=False))
    )
