"""Values as people write them and as the engine counts them: ids, amounts, times."""

import re
import uuid
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from typing import Final

from engine.core.records import AMOUNT_ALL
from engine.formatting import EARLY_DAYS, EPOCH, NS_PER_S, NS_PER_US, amount_text, time_text
from postingengine import ids
from postingengine.ids import ID_BYTES, NAME_PREFIX

ID_MAX: Final = (1 << 128) - 1
_HEXADECIMAL: Final = re.compile(r"[0-9a-fA-F]{32}")
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_DECIMAL: Final = re.compile(r"[0-9]{1,39}")


def parse_id(text: str) -> bytes:
    """Return the 16 bytes that `text` means; raises ValueError with one sentence.

    32 digits are hexadecimal; a shorter or longer run of digits is a decimal number, big-endian in the id. The id of
    `name:TEXT` is derived from the text alone, the same everywhere and for ever.
    """
    if text.startswith(NAME_PREFIX):
        return id_of_name(text.removeprefix(NAME_PREFIX))
    if _UUID.fullmatch(text) or _HEXADECIMAL.fullmatch(text):
        return _checked(bytes.fromhex(text.replace("-", "")))
    if _DECIMAL.fullmatch(text) and int(text) <= ID_MAX:
        return _checked(int(text).to_bytes(ID_BYTES, "big"))
    raise ValueError(f"{text!r} is not an id: write a UUID, 32 hexadecimal digits, a decimal number, or name:TEXT")


def id_of_name(name: str) -> bytes:
    """Derive an id from a name, as the client does; ValueError if it is none."""
    return ids.id_of_name(name).bytes


def id_text(value: bytes) -> str:
    """Write an id as people read it: a UUID."""
    return str(uuid.UUID(bytes=value))


def _checked(value: bytes) -> bytes:
    if not any(value):
        raise ValueError("the id of all zeros means none: choose another one")
    return value


# Amounts as people write them, decimal units of a ledger, and as the engine counts them, whole minor units. Exact.

AMOUNT_MAX: Final = (1 << 127) - 1
"""Minor units: what one side of an account can hold."""
AMOUNT_DIGITS_MAX: Final = len(str(AMOUNT_MAX))
SHOWN_CHARACTERS_MAX: Final = 50


def minor_units(number: Decimal, scale: int) -> int:
    """Return `number` units as minor units of a ledger of `scale` decimal places; ValueError if it is not whole.

    Computed on the digits, so no context rounds: Decimal's own arithmetic keeps 28 of them by default. None is computed
    for an amount that is too large anyway, such as 1e10000000.
    """
    sign, digits, exponent = number.as_tuple()
    if not isinstance(exponent, int):
        raise ValueError(f"{number} is not a number")
    text = "".join(map(str, digits)).lstrip("0")
    if not text:
        return 0
    shift = exponent + scale
    whole, rest = (text[:shift], text[shift:]) if shift < 0 else (text, "")
    if rest.strip("0"):
        raise ValueError(f"{_shortened(number)} has more than the {scale} decimal places of its ledger")
    too_long = len(whole) + max(shift, 0) > AMOUNT_DIGITS_MAX
    units = 0 if too_long else int(whole + "0" * shift or 0)
    if too_long or units > AMOUNT_MAX:
        raise ValueError(f"{_shortened(number)} is more than an account can hold")
    return -units if sign else units


def _shortened(number: Decimal) -> str:
    text = str(number)
    return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}..."


def parse_amount(text: str, scale: int) -> int:
    """Return the minor units that `text` means, above zero; raises ValueError with one sentence."""
    try:
        units = minor_units(Decimal(text), scale)
    except InvalidOperation as error:
        raise ValueError(f"{text!r} is not an amount: write a decimal number such as 12.50") from error
    if units <= 0:
        raise ValueError(f"the amount {text} must be above zero")
    return units


def amount_or_all(units: int, scale: int) -> str:
    """Write the same of what was asked for, which may be all that is left."""
    return "all" if units == AMOUNT_ALL else amount_text(units, scale)


def decimal_places(number: Decimal) -> int:
    """Return how many decimal places a ledger needs to hold `number` exactly: 0 for 100, 1 for 0.50."""
    _, digits, exponent = number.as_tuple()
    if not isinstance(exponent, int):
        raise ValueError(f"{number} is not a number")
    zeros = len(digits)
    for index, digit in enumerate(reversed(digits)):
        if digit != 0:
            zeros = index
            break
    return 0 if zeros == len(digits) else max(-exponent - zeros, 0)


# Times as people write them, ISO 8601 in UTC, and as the engine counts them, nanoseconds since 1970.

__all__ = ["EARLY_DAYS", "EPOCH", "NS_PER_S", "NS_PER_US", "amount_text", "day_start_ns", "parse_time", "time_text"]

TIME_NS_MAX: Final = (1 << 63) - 1


def day_start_ns(day: date) -> int:
    """Return midnight UTC; of a date up to 1970-01-01, its number."""
    if day.toordinal() <= EARLY_DAYS:
        return day.toordinal()
    return (datetime(day.year, day.month, day.day, tzinfo=UTC) - EPOCH) // timedelta(microseconds=1) * NS_PER_US


def parse_time(text: str) -> int:
    """Read a date (its midnight) or a time; without an offset it is UTC. Raises ValueError with one sentence."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not a time: write 2026-01-31 or 2026-01-31T12:00:00") from error
    if moment.tzinfo is None:
        if moment.time() == time.min and moment.toordinal() <= EARLY_DAYS:
            return day_start_ns(moment.date())
        moment = moment.replace(tzinfo=UTC)
    time_ns = (moment - EPOCH) // timedelta(microseconds=1) * NS_PER_US
    if not 0 < time_ns <= TIME_NS_MAX:
        raise ValueError(f"the time {text} is not between 1970 and 2262")
    return time_ns


def restored_text(until_ns: int, *, beyond: bool) -> str:
    """Say what a cluster has that was made of an archive: all of a moment, and beyond it (`archive.beyond`)."""
    later = ", and of what each group has logged since all that needs nothing lost" if beyond else ""
    return f"all that was there at {time_text(until_ns)}{later}"
