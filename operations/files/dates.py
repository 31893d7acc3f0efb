"""Parses the dates and times of CSV files, and detects the order of day, month and year."""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Final

DATE_ORDERS: Final = ("dmy", "mdy", "ymd")
_FIRST_FIELDS: Final = {"dmy": "day", "mdy": "month", "ymd": "year"}
EPOCH: Final = "epoch"
"""The value of `--dates` that reads every number as seconds or milliseconds since 1970."""
DATE_CACHE_SIZE: Final = 1000
"""Size of the cache of parsed dates. Most rows of a file share a few dates."""
_REST: Final = r"(?P<rest>(?:[ ,T:Z]|[+-][0-9]{2}:).*)?"
_YEAR_FIRST: Final = re.compile(r"([0-9]{4})([-/.]|(?=[0-9]{4}))([0-9]{1,2})\2([0-9]{1,2})" + _REST, re.ASCII)
_NUMERIC: Final = re.compile(r"([0-9]{1,2})([-/.])([0-9]{1,2})\2([0-9]{4}|[0-9]{1,2})" + _REST, re.ASCII)
_DOTTED: Final = re.compile(r"([0-9]{1,4})(?:\. ?|年)([0-9]{1,2})(?:\. ?|月)([0-9]{1,4})[.日]?", re.ASCII)
"""Matches dates such as `13. 1. 2027` and `2027.01.13.`."""
_DAY_THEN_MONTH_NAME: Final = re.compile(r"([0-9]{1,2})[- ./]*([A-Za-z]{3,9})[- .,/]*([0-9]{4}|[0-9]{2})" + _REST)
_MONTH_FIRST: Final = re.compile(r"([A-Za-z]{3,9})[- .]+([0-9]{1,2}),? +([0-9]{4})" + _REST, re.ASCII)
_TIME_OF_DAY: Final = re.compile(
    r"[ ,T:]+(?P<hour>[0-9]{1,2})(?:(?P<mark>[:.])(?P<minute>[0-9]{2})(?:(?P=mark)(?P<second>[0-9]{2})"
    r"(?:[.,](?P<fraction>[0-9]+))?)?)? ?(?P<half>[AP]M)? ?(?:(?P<utc>Z|UTC|GMT)|(?P<offset>[+-][0-9:]{2,8}))?",
    re.ASCII,
)
_SERIAL_NUMBER: Final = re.compile(r"[0-9]{5}(?:[.,][0-9]+)?")
_EPOCH_TIME: Final = re.compile(r"(?:[0-9]{9,10}|[0-9]{13})(?:[.,][0-9]+)?")
"""Matches seconds or milliseconds since 1970. Twelve digits are left out, because they also spell a date and a time."""
_NUMBER: Final = re.compile(r"[0-9]{1,13}(?:[.,][0-9]+)?")
_MILLISECONDS_MIN: Final = 10**11
"""The smallest number that counts as milliseconds. It means 1973, and would mean the year 5138 in seconds."""
_DAY_AND_HOUR: Final = "(?:0[1-9]|1[0-2])(?:0[1-9]|[12][0-9]|3[01])(?:[01][0-9]|2[0-3])"
_COMPACT_TIME: Final = re.compile(rf"[0-9]{{2}}{_DAY_AND_HOUR}[0-5][0-9]|(?:19|20)[0-9]{{2}}{_DAY_AND_HOUR}")
"""Matches the ten digits of yymmddHHMM or yyyymmddHH."""
_MONTH_NAMES: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_FIRST_SHORT_YEAR: Final = 1969
"""The earliest year that two digits can mean, as in POSIX."""
_FUTURE_MAX: Final = timedelta(days=366)


@lru_cache(DATE_CACHE_SIZE)
def parse_day(text: str, order: str = "dmy") -> date:
    """Parse a date, or the date part of a timestamp. Raises `ValueError` with a message for the user."""
    return (_parse_epoch_time(text, order) or datetime.combine(_split_day(text, order)[0], time.min)).date()


def parse_time(text: str, order: str) -> datetime:
    """Parse a date with an optional time of day and UTC offset. Raises `ValueError` if any part is not understood."""
    if epoch_time := _parse_epoch_time(text, order):
        return epoch_time
    day, rest = _split_day(" ".join(text.split()), order)
    if not rest:
        return datetime.combine(day, time.min)
    match = _TIME_OF_DAY.fullmatch(rest.upper())
    # `time.fromisoformat` reads 24:00 as 00:00, which would move the time back by a whole day.
    if match is None or int(match["hour"]) > 23 or (match["half"] and not 1 <= int(match["hour"]) <= 12):
        raise ValueError(
            f"{text!r} has an unknown time of day or zone: write it as in 14:30:00+02:00, or pass a pattern as --dates"
        )
    hour = int(match["hour"]) % 12 + 12 * (match["half"] == "PM") if match["half"] else int(match["hour"])
    clock = f"{hour:02}:{match['minute'] or '00'}:{match['second'] or '00'}.{match['fraction'] or '0'}"
    try:
        return datetime.combine(day, time.fromisoformat(clock + ("Z" if match["utc"] else match["offset"] or "")))
    except ValueError as error:
        raise ValueError(f"{text!r} is not a time: {error}") from error


def _parse_epoch_time(text: str, order: str) -> datetime | None:
    """Return the UTC time for a number of seconds or milliseconds since 1970, or None for any other text."""
    if not (_NUMBER if order == EPOCH else _EPOCH_TIME).fullmatch(text):
        return None
    number = Decimal(text.replace(",", "."))
    microseconds = int(number * (1000 if number >= _MILLISECONDS_MIN else 1_000_000))
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=microseconds)


def is_epoch_time(text: str) -> bool:
    """Return whether a text has the form of seconds or milliseconds since 1970."""
    return _EPOCH_TIME.fullmatch(text) is not None


def require_no_compact_times(cells: Iterable[tuple[int, str]]) -> None:
    """Raise `ValueError` if all numbers of a column could be both seconds since 1970 and digits of a date and time."""
    example = ""
    for line, text in cells:
        if text and not _COMPACT_TIME.fullmatch(text):
            return
        example = example or (text and f"line {line}: {text!r}")
    if example:
        raise ValueError(
            f"{example} could be seconds since 1970, or the digits of a date and a time: pass --dates {EPOCH} for "
            "seconds, or write the times as in 2026-12-17 14:30"
        )


def looks_like_date(text: str) -> bool:
    """Return whether a text has the form of a date in any known spelling."""
    if (bare := _normalize_dotted(text)).isdecimal():
        return len(bare) == len("yyyymmdd") and bare.startswith(("19", "20"))
    return any(form.fullmatch(bare) for form in (_YEAR_FIRST, _NUMERIC, _DAY_THEN_MONTH_NAME, _MONTH_FIRST))


def has_ambiguous_order(text: str) -> bool:
    """Return whether a date consists of numbers without a leading four-digit year, so that its order matters."""
    return _NUMERIC.fullmatch(_normalize_dotted(text)) is not None


def _split_day(text: str, order: str) -> tuple[date, str]:
    """Return the date at the start of a text, and the remaining text."""
    bare = _normalize_dotted(text)
    year, month, day = "", 0, ""
    if match := _YEAR_FIRST.fullmatch(bare):
        year, month, day = match[1], int(match[3]), match[4]
    elif match := _NUMERIC.fullmatch(bare):
        if order == EPOCH:
            raise ValueError(f"{text!r} is not a time since 1970: correct it, or omit --dates {EPOCH}")
        fields = dict(zip(order, match.group(1, 3, 4), strict=True))
        year, month, day = fields["y"], int(fields["m"]), fields["d"]
    elif match := _DAY_THEN_MONTH_NAME.fullmatch(bare):
        day, year = match.group(3, 1) if order == "ymd" else match.group(1, 3)
        month = _parse_month(match[2], text)
    elif match := _MONTH_FIRST.fullmatch(bare):
        month, day, year = _parse_month(match[1], text), match[2], match[3]
    if _SERIAL_NUMBER.fullmatch(bare):
        raise ValueError(f"{text!r} is not a date, but may be a spreadsheet's day number: format that column as a date")
    if match is None or len(year) < 2 or len(day) > 2:
        raise ValueError(f"{text!r} is not a date: expected a date such as 2026-12-17")
    full_year = _FIRST_SHORT_YEAR + (int(year) - _FIRST_SHORT_YEAR) % 100 if len(year) == 2 else int(year)
    try:
        return date(full_year, month, int(day)), match["rest"] or ""
    except ValueError as error:
        raise ValueError(f"{text!r} is not a date: {error}") from error


def _normalize_dotted(text: str) -> str:
    return ".".join(match.groups()) + text[match.end() :] if (match := _DOTTED.match(text := text.strip())) else text


def _parse_month(name: str, text: str) -> int:
    if name[:3].lower() not in _MONTH_NAMES:
        advice = "only numbers and English names are known, so export the file with numeric dates"
        raise ValueError(f"{text!r} has the month {name}: {advice}")
    return _MONTH_NAMES.index(name[:3].lower()) + 1


def detect_date_order(cells: Iterable[tuple[int, str]], *, is_recent: bool = False) -> str:
    """Return the one of `DATE_ORDERS` that fits all dates of a column, given as pairs of line number and text.

    Raise `ValueError` with the line and its readings if no order fits, or if several do and give different dates. A
    date with dots never starts with the month. If the file `is_recent`, as a bank statement is, a two-digit year comes
    first only if that brings the dates closer to today.
    """
    today, orders, seen = datetime.now(UTC).date(), list(DATE_ORDERS), set[str]()
    examples, distances = dict[tuple[str, str], str](), dict.fromkeys(DATE_ORDERS, timedelta())
    narrowing = ""
    for line, text in cells:
        match = _NUMERIC.fullmatch(bare := _normalize_dotted(text))
        if match is None or (day_text := bare[: match.end(4)]) in seen:
            continue
        seen.add(day_text)
        readings = _list_readings(day_text, today, is_recent=is_recent)
        if not (fitting := [order for order in orders if order in readings]) and readings:
            reason = f"{narrowing} and {text!r} (line {line}) put the day and the month in different orders"
            raise ValueError(f"{reason}: use one date format")
        if readings and fitting != orders:
            orders, narrowing = fitting, f"{text!r} (line {line})"
        for order in fitting:
            distances[order] = max(distances[order], abs(readings[order] - today))
            for other in (other for other in fitting if readings[order] != readings[other]):
                reason = f"could begin with the {_FIRST_FIELDS[order]} or the {_FIRST_FIELDS[other]}"
                advice = f"pass --dates {order} for {readings[order]}, or --dates {other} for {readings[other]}"
                examples.setdefault((order, other), f"line {line}: {text!r} {reason}: {advice}")
    may_start_with_year = is_recent and orders[1:] and orders[-1] == "ymd"
    if may_start_with_year and distances["ymd"] >= min(map(distances.__getitem__, orders[:-1])):
        orders.pop()
    if example := next((examples[orders[0], other] for other in orders if (orders[0], other) in examples), None):
        raise ValueError(example)
    return orders[0]


def _list_readings(text: str, today: date, *, is_recent: bool) -> dict[str, date]:
    """Return the date that a numeric date without a time means in each plausible order."""
    readings = dict[str, date]()
    for order in (("dmy",) if is_recent else ("dmy", "ymd")) if "." in text else DATE_ORDERS:
        with suppress(ValueError):
            readings[order] = parse_day(text, order)
    if len(readings) > 1 and readings.get("ymd", today) > today + _FUTURE_MAX:
        del readings["ymd"]
    return readings
