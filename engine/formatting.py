"""Times and JSON as people and their terminals are shown them: UTC, and no character that a terminal would obey."""

import json
import re
import unicodedata
from datetime import UTC, date, datetime, timedelta
from typing import Final

NS_PER_S: Final = 1_000_000_000
NS_PER_US: Final = 1_000
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
EARLY_DAYS: Final = EPOCH.date().toordinal()
"""The engine knows no time before 1970, and zero means none. So a date up to 1970-01-01 is kept as its number, counted
from the year 1, in nanoseconds: the last is 0.7 ms past the epoch, where nothing else ever was."""


def amount_text(units: int, scale: int) -> str:
    """Write minor units as a decimal number with all `scale` places."""
    digits = str(abs(units)).rjust(scale + 1, "0")
    sign = "-" if units < 0 else ""
    return f"{sign}{digits[:-scale]}.{digits[-scale:]}" if scale else sign + digits


def time_text(time_ns: int) -> str:
    """Write a time in UTC to the microsecond, a midnight as its date; nothing for 0."""
    if time_ns == 0:
        return ""
    if time_ns <= EARLY_DAYS:
        return date.fromordinal(time_ns).isoformat()
    moment = EPOCH + timedelta(microseconds=time_ns // NS_PER_US)
    at_midnight = time_ns % (86_400 * NS_PER_S) == 0
    return moment.date().isoformat() if at_midnight else moment.replace(tzinfo=None).isoformat() + "Z"


# JSON that may go to a terminal: what that would obey, or read from the right, is written as an escape, and means the
# same to programs.

_NOT_ASCII: Final = re.compile("[\x7f-\U0010ffff]")


def plain_json(document: str) -> str:
    """Return the same document, in which every character is one that can be seen."""
    return document if document.isascii() and "\x7f" not in document else _NOT_ASCII.sub(_escaped, document)


def _escaped(found: re.Match[str]) -> str:
    return found[0] if found[0].isprintable() else "\\u007f" if found[0] == "\x7f" else json.dumps(found[0])[1:-1]


def as_text(text: str) -> str:
    """Write what a terminal would obey as Python writes it: names are their owners' words, not commands."""
    return "".join(one if _is_spelling(one) else one.encode("unicode_escape").decode() for one in text)


def _is_spelling(character: str) -> bool:
    """Also blanks of other widths, and the two joiners, without which Persian and Sinhala are spelt wrongly."""
    return character.isprintable() or character in "\u200c\u200d" or unicodedata.category(character) == "Zs"
