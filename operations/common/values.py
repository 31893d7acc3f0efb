"""Converts ids, amounts and times between the text that users write and the engine's representation."""

import re
import uuid
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from typing import Final, NamedTuple

from engine.core.formats.records import AMOUNT_ALL
from engine.formatting import EARLY_DATE_ORDINAL_MAX, EPOCH, NS_PER_S, NS_PER_US, format_amount, format_timestamp
from postingengine.common import ids
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.ids import NAMED_PREFIXES
from postingengine.common.spelling import AMOUNT_MAX, TIME_NS_MAX

ID_MAX: Final = (1 << 128) - 1
_HEXADECIMAL: Final = re.compile(r"[0-9a-fA-F]{32}")
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_DECIMAL: Final = re.compile(r"[0-9]{1,39}")


def parse_id(text: str) -> bytes:
    """Parse a 16-byte id. Raises ValueError if the text is not an id.

    Exactly 32 digits are read as hexadecimal. Any other number of digits is read as a decimal number and stored
    big-endian. `name:TEXT` or `key:KEY~TEXT` gives a permanent id that depends only on the text.
    """
    if text.startswith(NAMED_PREFIXES):
        return ids.parse_named_id(text).bytes
    if _UUID.fullmatch(text) or _HEXADECIMAL.fullmatch(text):
        return _require_nonzero(bytes.fromhex(text.replace("-", "")))
    if _DECIMAL.fullmatch(text) and int(text) <= ID_MAX:
        return _require_nonzero(int(text).to_bytes(ID_BYTES, "big"))
    raise ValueError(
        f"{text!r} is not an id: write a UUID, 32 hexadecimal digits, a decimal number, name:TEXT or key:KEY~TEXT"
    )


def id_of_name(name: str) -> bytes:
    """Derive an id from a name in the same way as the client. Raises ValueError for an invalid name."""
    return ids.id_of_name(name).bytes


def id_text(value: bytes) -> str:
    """Format an id as a UUID."""
    return str(uuid.UUID(bytes=value))


def _require_nonzero(value: bytes) -> bytes:
    if not any(value):
        raise ValueError("an id must not be all zeros: choose another id")
    return value


# Exact conversion between decimal amounts and integer minor units.

AMOUNT_DIGITS_MAX: Final = len(str(AMOUNT_MAX))
QUOTED_CHARACTERS_MAX: Final = 50


def minor_units(number: Decimal, scale: int) -> int:
    """Convert a decimal amount to the minor units of a ledger with `scale` decimal places.

    The conversion works on the digits, because Decimal arithmetic rounds to 28 digits by default. A huge amount such as
    1e10000000 is rejected without being expanded. Raises ValueError if the amount is too large or has too many decimal
    places.
    """
    sign, digits, exponent = number.as_tuple()
    if not isinstance(exponent, int):
        raise ValueError(f"{number} is not a number")
    text = "".join(map(str, digits)).lstrip("0")
    if not text:
        return 0
    shift = exponent + scale
    integer_digits, fraction_digits = (text[:shift], text[shift:]) if shift < 0 else (text, "")
    if fraction_digits.strip("0"):
        raise ValueError(f"{_abbreviate(number)} has more than the {scale} decimal places of its ledger: round it")
    too_long = len(integer_digits) + max(shift, 0) > AMOUNT_DIGITS_MAX
    units = 0 if too_long else int(integer_digits + "0" * shift or 0)
    if too_long or units > AMOUNT_MAX:
        raise ValueError(f"{_abbreviate(number)} is more than an account can hold: use a smaller amount")
    return -units if sign else units


def _abbreviate(number: Decimal) -> str:
    text = str(number)
    return text if len(text) <= QUOTED_CHARACTERS_MAX else f"{text[:QUOTED_CHARACTERS_MAX]}..."


def parse_amount(text: str, scale: int) -> int:
    """Parse a positive decimal amount into minor units. Raises ValueError if the amount is invalid."""
    try:
        units = minor_units(Decimal(text), scale)
    except InvalidOperation as error:
        raise ValueError(f"{text!r} is not an amount: write a decimal number such as 12.50") from error
    if units <= 0:
        raise ValueError(f"the amount {text} must be above zero")
    return units


def parse_balance(text: str, scale: int) -> int:
    """Parse a decimal balance, which may be zero or negative, into minor units. Raises ValueError if it is invalid."""
    try:
        return minor_units(Decimal(text), scale)
    except InvalidOperation as error:
        raise ValueError(f"{text!r} is not a balance: write a decimal number such as -12.50") from error


def format_requested_amount(units: int, scale: int) -> str:
    """Format a requested amount, or return "all" if the request is for the entire remaining amount."""
    return "all" if units == AMOUNT_ALL else format_amount(units, scale)


def decimal_places(number: Decimal) -> int:
    """Return how many decimal places a ledger needs to hold `number` exactly: 0 for 100, 1 for 0.50."""
    _, digits, exponent = number.as_tuple()
    if not isinstance(exponent, int):
        raise ValueError(f"{number} is not a number")
    trailing_zeros = len(digits) - len(bytes(digits).rstrip(b"\0"))
    return max(-exponent - trailing_zeros, 0) if number else 0


# Conversion between ISO 8601 times in UTC and nanoseconds since 1970.

__all__ = [
    "EARLY_DATE_ORDINAL_MAX",
    "EPOCH",
    "NS_PER_S",
    "NS_PER_US",
    "day_start_ns",
    "format_amount",
    "format_timestamp",
    "parse_time",
]

_NANOSECOND_DIGITS: Final = re.compile(r"[0-9][.,][0-9]{6}([0-9]{1,3})")
"""Finds the seventh to ninth decimal places of a time, which `datetime` drops."""


def day_start_ns(day: date) -> int:
    """Return a day's midnight UTC in nanoseconds since 1970.

    For a date up to 1970-01-01, return its `date.toordinal()` number instead.
    """
    if day.toordinal() <= EARLY_DATE_ORDINAL_MAX:
        return day.toordinal()
    return (datetime(day.year, day.month, day.day, tzinfo=UTC) - EPOCH) // timedelta(microseconds=1) * NS_PER_US


def parse_time(text: str) -> int:
    """Parse an ISO 8601 date or time into nanoseconds since 1970. Raises ValueError if the text is invalid.

    A date means its midnight, and a time without an offset is UTC.
    """
    try:
        parsed_time = datetime.fromisoformat(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not a time: write 2026-01-31 or 2026-01-31T12:00:00") from error
    if parsed_time.tzinfo is None:
        if parsed_time.time() == time.min and parsed_time.toordinal() <= EARLY_DATE_ORDINAL_MAX:
            return day_start_ns(parsed_time.date())
        parsed_time = parsed_time.replace(tzinfo=UTC)
    time_ns = (parsed_time - EPOCH) // timedelta(microseconds=1) * NS_PER_US
    if nanoseconds := _NANOSECOND_DIGITS.search(text):
        time_ns += int(nanoseconds[1].ljust(3, "0"))
    if not 0 < time_ns <= TIME_NS_MAX:
        raise ValueError(f"the time {text} is not between 1970 and 2262")
    return time_ns


class PointInTime(NamedTuple):
    """The value of an `--at` option, in nanoseconds since 1970."""

    written_ns: int
    """The time as the user wrote it, for output."""
    last_ns: int
    """The latest time that counts."""


def parse_date_or_time(text: str) -> date | int:
    """Parse a date, which a `ReportCalendar` must resolve, or a time in nanoseconds. Raises ValueError."""
    time_ns = parse_time(text)
    try:
        return date.fromisoformat(text)
    except ValueError:
        return time_ns


def parse_point_in_time(text: str) -> date | PointInTime:
    """Parse a date, or the time up to which transfers count. Raises ValueError if the text is invalid.

    A time is inclusive. Without digits for nanoseconds it covers its entire microsecond, because commands print booking
    times without those digits.
    """
    if isinstance(parsed := parse_date_or_time(text), date):
        return parsed
    is_exact = parsed <= EARLY_DATE_ORDINAL_MAX or _NANOSECOND_DIGITS.search(text)
    return PointInTime(parsed, parsed if is_exact else min(parsed + NS_PER_US - 1, TIME_NS_MAX))
