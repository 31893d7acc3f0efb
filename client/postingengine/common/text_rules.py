"""The rule for valid text, which descriptions, names, references and metadata share."""

import unicodedata
from typing import Final

FORBIDDEN_CATEGORIES: Final = frozenset(("Cc", "Zl", "Zp"))
"""Unicode categories of control characters and line separators, which descriptions, names and references must not
contain.
"""


def fault_in(text: str, field: str, bytes_max: int) -> str | None:
    """Return an error message if a description, name or reference is too long or has invalid characters, or None if it
    is valid.
    """
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        return f"{field} has an unpaired surrogate at index {error.start}, which UTF-8 cannot encode: remove it"
    if size > bytes_max:
        return f"{field} has {size} bytes as UTF-8, more than {bytes_max}: shorten it"
    if text.isprintable():
        return None
    for index, character in enumerate(text):
        if unicodedata.category(character) in FORBIDDEN_CATEGORIES:
            return (
                f"{field} has the control character {character!r} at index {index}: replace it with a space, or "
                "remove it"
            )
    return None
