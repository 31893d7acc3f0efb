"""Converts the optional values, dates and filters that only HTTP has. `spelling` converts all others, also for gRPC."""

import re
from contextlib import suppress
from datetime import date
from typing import Final, cast

from apps.gateway.problems import invalid_field
from apps.gateway.schema_types import DATE_PATTERN, KindName
from postingengine import Flag, IdBytes, Kind
from postingengine.common.spelling import format_amount, format_id, quote_value

NAME_PREFIX: Final = "name:"
NAMED_PREFIXES: Final = (NAME_PREFIX, "key:")
NO_ID: Final = bytes(16)
KIND_NAMES: Final = {kind: cast(KindName, kind.name.lower()) for kind in Kind}

_DATE: Final = re.compile(DATE_PATTERN)


def format_optional_id(id: bytes | None) -> str | None:
    """Format 16 bytes as a UUID, or return None if they are missing or all zeros."""
    return format_id(id) if id and id.strip(b"\0") else None


def format_optional_amount(minor_units: int | None, scale: int) -> str | None:
    """Format minor units like `format_amount`, or return None if there is no amount."""
    return None if minor_units is None else format_amount(minor_units, scale)


def format_reference(reference: IdBytes) -> str | None:
    """Format a business key that was read from the engine, or return None if there is none."""
    return reference.text or format_optional_id(reference)


def parse_metadata_filter(parameters: list[str], field: str = "metadata") -> dict[str, str]:
    """Parse the `KEY=VALUE` pairs of a search."""
    pairs: dict[str, str] = {}
    for parameter in parameters:
        key, separator, value = parameter.partition("=")
        if not separator or key in pairs:
            raise invalid_field(field, f"must be KEY=VALUE, with each key once; got {quote_value(parameter)}")
        pairs[key] = value
    return pairs


def parse_date(text: str, field: str) -> str:
    """Check that a text is a date such as 2026-12-17, and return it."""
    with suppress(ValueError):
        if _DATE.fullmatch(text):
            return date.fromisoformat(text).isoformat()
    raise invalid_field(field, f'must be a date such as "2026-12-17"; got {quote_value(text)}')


def format_flags(flags: Flag) -> list[str]:
    """Return the names of a transfer's flags, as requests spell them."""
    return [str(flag.name).lower() for flag in flags]
