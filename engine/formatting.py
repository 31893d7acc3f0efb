"""Formats amounts, times and JSON for display. Times are in UTC, and terminal control characters are escaped."""

import json
import re
import unicodedata
from datetime import UTC, date, datetime, timedelta
from typing import Final

NS_PER_S: Final = 1_000_000_000
NS_PER_US: Final = 1_000
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
EARLY_DATE_ORDINAL_MAX: Final = EPOCH.date().toordinal()
"""Timestamps up to this value encode a date on or before 1970-01-01.

Timestamps cannot be negative, and zero means "not set". An early date is therefore stored as its day ordinal, counted
from the year 1, in the nanosecond field. The largest such value is 0.7 ms after the epoch, so it cannot collide with a
real timestamp.
"""


def format_amount(units: int, scale: int) -> str:
    """Format an amount in minor units as a decimal number with exactly `scale` decimal places."""
    digits = str(abs(units)).rjust(scale + 1, "0")
    sign = "-" if units < 0 else ""
    return f"{sign}{digits[:-scale]}.{digits[-scale:]}" if scale else sign + digits


def format_timestamp(time_ns: int) -> str:
    """Format a timestamp in UTC with microsecond precision. Midnight is shown as a date, and 0 as an empty string."""
    if time_ns == 0:
        return ""
    if time_ns <= EARLY_DATE_ORDINAL_MAX:
        return date.fromordinal(time_ns).isoformat()
    utc_time = EPOCH + timedelta(microseconds=time_ns // NS_PER_US)
    at_midnight = time_ns % (86_400 * NS_PER_S) == 0
    return utc_time.date().isoformat() if at_midnight else utc_time.replace(tzinfo=None).isoformat() + "Z"


# JSON may be printed to a terminal, so control characters and right-to-left overrides are written as escapes. Programs
# that parse the JSON get the same values.

_NOT_ASCII: Final = re.compile("[\x7f-\U0010ffff]")


def escape_json_for_terminal(document: str) -> str:
    """Return an equivalent JSON document in which every non-printable character is escaped."""
    return (
        document if document.isascii() and "\x7f" not in document else _NOT_ASCII.sub(_escape_json_character, document)
    )


def _escape_json_character(match: re.Match[str]) -> str:
    return match[0] if match[0].isprintable() else "\\u007f" if match[0] == "\x7f" else json.dumps(match[0])[1:-1]


def escape_for_terminal(text: str) -> str:
    """Escape terminal control characters in Python notation, so that user-supplied text cannot send commands to a
    terminal.
    """
    return "".join(
        character if _is_safe_to_print(character) else character.encode("unicode_escape").decode() for character in text
    )


def _is_safe_to_print(character: str) -> bool:
    """Return whether a character is safe to print.

    This includes spaces of any width and the two zero-width joiners, which Persian and Sinhala spelling needs.
    """
    return character.isprintable() or character in "\u200c\u200d" or unicodedata.category(character) == "Zs"
