"""Fits external strings into descriptions, and collects the texts of packed transfers."""

import unicodedata
from collections.abc import Iterable
from typing import Final

from postingengine.common.text_rules import FORBIDDEN_CATEGORIES
from postingengine.common.texts import (
    DESCRIPTION_BYTES_MAX,
    Record,
    TextReference,  # noqa: F401 (pickles of 0.5.0 name this module)
)

_ELLIPSIS: Final = "…"


def fitted(text: str, bytes_max: int = DESCRIPTION_BYTES_MAX) -> str:
    """Make a string from an external source valid as a description or name, by collapsing it to one line and truncating
    it to `bytes_max`.
    """
    line = " ".join(
        "".join(
            " " if unicodedata.category(character) in FORBIDDEN_CATEGORIES else character for character in text
        ).split()
    )
    data = line.encode(errors="replace")
    if len(data) <= bytes_max:
        return data.decode()
    return data[: bytes_max - len(_ELLIPSIS.encode())].decode(errors="ignore") + _ELLIPSIS


def texts_of(records: Iterable[bytes | bytearray]) -> dict[bytes, None]:
    """Return the serialized descriptions and text references that are attached to packed transfers, in order and
    without duplicates.
    """
    return dict.fromkeys(record.texts for record in records if isinstance(record, Record))
