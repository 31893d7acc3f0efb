"""Parses the fields of the console's forms, and builds the links that keep those fields."""

import re
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import urlencode

from postingengine.common.metadata import metadata_fault

PAIR_SEPARATOR: Final = " & "
"""Separates the pairs of metadata or annotations that a visitor types."""
_GROUPED_AMOUNT: Final = re.compile(r"-?[1-9][0-9]{0,2}(,[0-9]{3})+(\.[0-9]+)?")


def build_link(path: str, fields: Mapping[str, object], **changes: object) -> str:
    """Return the URL of `path` with a form's fields and the given changes. Empty fields are left out."""
    parameters = {name: value for name, value in {**fields, **changes}.items() if value != ""}
    return f"{path}?{urlencode(parameters)}" if parameters else path


def split_pairs(text: str) -> list[str]:
    """Split typed pairs at `PAIR_SEPARATOR`. A part without "=" continues a value, as in "shop=Marks & Spencer"."""
    pairs = list[str]()
    for part in text.split(PAIR_SEPARATOR) if text else ():
        pairs.append(part if "=" in part or not pairs else pairs.pop() + PAIR_SEPARATOR + part)
    return pairs


def strip_pair(text: str) -> str:
    """Remove the spaces around the key and the value of a typed pair."""
    return "".join(part.strip() for part in text.partition("="))


def normalize_amount(text: str, ledger_code: str) -> str:
    """Remove the thousands separators and the ledger's code with which pages print an amount."""
    number = text.removesuffix(f" {ledger_code}")
    return number.replace(",", "") if _GROUPED_AMOUNT.fullmatch(number) else number


def parse_pairs(texts: Iterable[str]) -> dict[str, str]:
    """Parse metadata or annotations from texts of the form `key=value`. Raises ValueError."""
    pairs = dict[str, str]()
    for text in texts:
        key, separator, value = text.partition("=")
        if not separator or pairs.setdefault(key, value) != value:
            raise ValueError(f"write each pair as key=value, with one value per key; got {text!r}")
    if (fault := metadata_fault(pairs)) is not None:
        raise ValueError(fault)
    return pairs


def parse_choice(text: str, name: str, choices: tuple[str, ...]) -> str:
    """Return the chosen text, or the first choice if the text is empty. Raises ValueError for any other text."""
    if text not in ("", *choices):
        raise ValueError(f"the {name} must be {' or '.join(choices)}; got {text!r}")
    return text or choices[0]


def parse_number(text: str, noun: str, largest: int) -> int:
    """Parse a form's number from 0 to `largest`. Raises ValueError, which calls the expected number `noun`."""
    if not text.isdecimal() or len(text) > len(str(largest)) or int(text) > largest:
        raise ValueError(f"{text!r} is not {noun}: write a number up to {largest}")
    return int(text)
