"""Converts ids, amounts, references and times to and from the strings of the HTTP API and of payments in gRPC.

Nothing is rounded. Each parser takes the name of the field, and raises `MisspelledField` if the text is invalid.
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Final, Protocol

from postingengine.common.ids import KEY_PREFIX, KEY_SEPARATOR, NAME_PREFIX, NAMED_PREFIXES, NO_ID, parse_named_id

ALL: Final = "all"
"""The amount that commits or reverses everything that remains."""
NAME_CHARACTERS_MAX: Final = 256
UUID_PATTERN: Final = "[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}"
AMOUNT_DIGITS_MAX: Final = 39
AMOUNT_PATTERN: Final = rf"[0-9]{{1,{AMOUNT_DIGITS_MAX}}}(\.[0-9]{{1,{AMOUNT_DIGITS_MAX}}})?"
AMOUNT_MAX: Final = (1 << 127) - 1
"""The most minor units that an account can hold. Larger numbers are rejected, because one of them means "all"."""
NS_PER_S: Final = 10**9
TIME_NS_MIN: Final = 86_400 * NS_PER_S
"""The earliest accepted time, because the engine gives smaller numbers other meanings."""
TIME_NS_MAX: Final = (1 << 63) - 1
TEXT_PREFIX: Final = "text:"
QUOTED_CHARACTERS_MAX: Final = 80

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MIDNIGHT: Final = "T00:00:00.000000000Z"
_EPOCH_ORDINAL: Final = _EPOCH.toordinal()
_UUID: Final = re.compile(UUID_PATTERN)
_AMOUNT: Final = re.compile(AMOUNT_PATTERN)
_DECIMAL: Final = re.compile(r"[0-9]+(\.[0-9]+)?")
_DATE_CHARACTERS: Final = len("2026-01-31")
_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)[Tt ](\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?([Zz]|[+-]\d\d:[0-5]\d)",
    re.ASCII,
)


class ScaledLedger(Protocol):
    """The fields that the client's `Ledger` and the API's `Ledger` message both have."""

    @property
    def code(self) -> str:
        """The ledger's code, such as "EUR"."""

    @property
    def scale(self) -> int:
        """The number of decimal places."""


class MisspelledField(ValueError):
    """Raised for an invalid text. `detail` continues a sentence that starts with the field's name."""

    def __init__(self, field: str, detail: str, reason: str = "FIELD_INVALID") -> None:
        super().__init__(f"{field} {detail}")
        self.field, self.detail, self.reason = field, detail, reason


def quote_value(text: str) -> str:
    """Quote a caller's value for an error message, shortened if it is long."""
    return repr(text if len(text) <= QUOTED_CHARACTERS_MAX else f"{text[:QUOTED_CHARACTERS_MAX]}...")


def parse_id(text: str, field: str) -> bytes:
    """Parse a UUID, `name:TEXT` or `key:KEY~TEXT` into 16 bytes."""
    if text.startswith(NAMED_PREFIXES):
        prefix, _, name = text.partition(":")
        if len(name) > NAME_CHARACTERS_MAX:
            raise MisspelledField(field, f"must have at most {NAME_CHARACTERS_MAX} characters after `{prefix}:`")
        try:
            return parse_named_id(text).bytes
        except ValueError as error:
            raise MisspelledField(field, f"is not a valid name: {error}") from None
    if _UUID.fullmatch(text) is None:
        raise MisspelledField(field, f'must be a UUID or a name such as "name:alice"; got {quote_value(text)}')
    id = bytes.fromhex(text.replace("-", ""))
    if id == NO_ID:
        raise MisspelledField(field, "must not be all zeros")
    return id


def extract_name(text: str) -> str:
    """Return the name in `name:TEXT` or `key:KEY~TEXT`, which a new account with that id gets. A UUID has none."""
    if text.startswith(KEY_PREFIX):
        return text.partition(KEY_SEPARATOR)[2]
    return text.removeprefix(NAME_PREFIX) if text.startswith(NAME_PREFIX) else ""


def format_id(id: bytes) -> str:
    """Format 16 bytes as a UUID."""
    digits = id.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def _require_decimal(text: str, field: str) -> None:
    if _AMOUNT.fullmatch(text) is None:
        if _DECIMAL.fullmatch(text):
            message = f"must have at most {AMOUNT_DIGITS_MAX} digits on each side of the point; got {quote_value(text)}"
            raise MisspelledField(field, message)
        message = f'must be a decimal string without a sign, such as "12.50"; got {quote_value(text)}'
        raise MisspelledField(field, message)


def parse_decimal(text: str, field: str, *, is_signed: bool = False) -> Decimal:
    """Parse an amount whose ledger is not known yet, or a weight or a percentage."""
    _require_decimal(text.removeprefix("-") if is_signed else text, field)
    return Decimal(text)


def parse_amount(text: str, ledger: ScaledLedger, field: str) -> int:
    """Parse a decimal string into the minor units of a ledger."""
    _require_decimal(text, field)
    whole, _, fraction = text.partition(".")
    if fraction[ledger.scale :].strip("0"):
        message = f"must have at most {ledger.scale} decimal places in {ledger.code}; got {quote_value(text)}"
        raise MisspelledField(field, message, "AMOUNT_INEXACT")
    minor_units = int(whole + fraction[: ledger.scale].ljust(ledger.scale, "0"))
    if minor_units > AMOUNT_MAX:
        raise MisspelledField(field, f"is more than an account can hold; got {quote_value(text)}")
    return minor_units


def parse_balance(text: str, ledger: ScaledLedger, field: str) -> int:
    """Parse a decimal string that may have a minus sign into the minor units of a ledger."""
    if _DECIMAL.fullmatch(text.removeprefix("-")) is None:
        raise MisspelledField(field, f'must be a decimal string such as "-12.50"; got {quote_value(text)}')
    minor_units = parse_amount(text.removeprefix("-"), ledger, field)
    return -minor_units if text.startswith("-") else minor_units


def format_amount(minor_units: int, scale: int) -> str:
    """Format minor units as a decimal string with exactly `scale` decimal places."""
    digits = str(abs(minor_units)).rjust(scale + 1, "0")
    sign = "-" if minor_units < 0 else ""
    return f"{sign}{digits[:-scale]}.{digits[-scale:]}" if scale else sign + digits


def parse_reference(text: str | None) -> bytes | str:
    """Parse a business key. As on the command line, a UUID is stored as an id unless it has the prefix `text:`."""
    if not text:
        return NO_ID
    if _UUID.fullmatch(text):
        return parse_id(text, "reference")
    return text.removeprefix(TEXT_PREFIX) if _UUID.fullmatch(text.removeprefix(TEXT_PREFIX)) else text


def spell_reference(reference: bytes, text: str) -> str:
    """Return the text that `parse_reference` reads as a reference, from the result of `reference_fields`."""
    if _UUID.fullmatch(text):
        return TEXT_PREFIX + text
    return text or (format_id(reference) if reference else "")


def parse_time(text: str | None, field: str, *, is_lower_bound: bool = False) -> int:
    """Parse an RFC 3339 time into nanoseconds since 1970, or return 0 for None.

    A space may replace the `T`, as in the output of SQL databases and of Python's `str`. A lower bound
    before the earliest accepted time also gives 0, which the engine reads as "from the beginning".
    """
    if text is None:
        return 0
    parts = _TIME.fullmatch(text)
    try:
        moment = parts and datetime.fromisoformat(f"{parts[1]}T{parts[2]}{parts[4].upper()}")
    except ValueError:
        moment = None
    if parts is None or moment is None:
        hint = " (in a URL, write + as %2B)" if " " in text[_DATE_CHARACTERS + 1 :] else ""
        message = f'must be an RFC 3339 time such as "2026-01-31T12:00:00Z"; got {quote_value(text)}{hint}'
        raise MisspelledField(field, message)
    time_ns = (moment - _EPOCH) // timedelta(seconds=1) * NS_PER_S + int((parts[3] or "").ljust(9, "0"))
    if is_lower_bound and time_ns < TIME_NS_MIN:
        return 0
    if not TIME_NS_MIN <= time_ns <= TIME_NS_MAX:
        raise MisspelledField(field, f"must be between 1970-01-02 and 2262-04-11; got {quote_value(text)}")
    return time_ns


def parse_value_date(text: str | None, field: str) -> int:
    """Do the work of `parse_time`, and also accept a date before 1970 as `format_time` spells it."""
    if text is not None and text[_DATE_CHARACTERS:] == _MIDNIGHT:
        with suppress(ValueError):
            if (ordinal := date.fromisoformat(text[:_DATE_CHARACTERS]).toordinal()) <= _EPOCH_ORDINAL:
                return ordinal
    return parse_time(text, field)


def format_time(time_ns: int) -> str:
    """Format a time in RFC 3339, in UTC and with all nine decimal places, so that it can be sent back unchanged."""
    if 0 < time_ns <= _EPOCH_ORDINAL:  # The engine stores a value date before 1970 as its ordinal number.
        return f"{date.fromordinal(time_ns).isoformat()}{_MIDNIGHT}"
    seconds, nanoseconds = divmod(time_ns, NS_PER_S)
    return f"{_format_seconds(seconds)}.{nanoseconds:09}Z"


@lru_cache(1)
def _format_seconds(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat()[:19]
