"""Parses the fields of the console's forms, and builds the links that keep those fields."""

from collections.abc import Mapping
from urllib.parse import urlencode


def build_link(path: str, fields: Mapping[str, object], **changes: object) -> str:
    """Return the URL of `path` with a form's fields and the given changes. Empty fields are left out."""
    parameters = {name: value for name, value in {**fields, **changes}.items() if value != ""}
    return f"{path}?{urlencode(parameters)}" if parameters else path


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
