"""Dates as files spell them, and asked about where day and month could be either."""

import re
from collections.abc import Iterable
from datetime import date
from functools import lru_cache
from typing import Final

ORDERS: Final = ("dmy", "mdy")
DAYS_KEPT: Final = 1000
"""Most lines of a file have the same few."""
_ISO: Final = re.compile(r"([0-9]{4})([-/.]?)([0-9]{1,2})\2([0-9]{1,2})(?:[ T].*|Z|[+-][0-9]{2}:[0-9]{2})?", re.ASCII)
"""In XML a date may have a time zone."""
_LATE_YEAR: Final = re.compile(r"([0-9]{1,2})([-/.])([0-9]{1,2})\2([0-9]{4}|[0-9]{2})(?:[ ,T].*)?", re.ASCII)
_DOTTED: Final = re.compile(r"([0-9]{1,4})(?:\. ?|年)([0-9]{1,2})(?:\. ?|月)([0-9]{1,4})[.日]?", re.ASCII)
"""Such as `13. 1. 2027` and `2027.01.13.`."""
_NAMED: Final = re.compile(r"([0-9]{1,2})[- .]+([A-Za-z]{3,9})[- .,]+([0-9]{4}|[0-9]{2})(?:[ ,T].*)?", re.ASCII)
_MONTH_FIRST: Final = re.compile(r"([A-Za-z]{3,9})[- .]+([0-9]{1,2}),? +([0-9]{4})(?:[ ,T].*)?", re.ASCII)
_NAMES: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTHS: Final = len(_NAMES)
_CENTURY: Final = 2000


@lru_cache(DAYS_KEPT)
def day_of(text: str, order: str = "dmy") -> date:
    """Return the day of a date or time; raises ValueError with one sentence."""
    bare = _bare(text)
    if iso := _ISO.fullmatch(bare):
        year, month, day = int(iso[1]), int(iso[3]), int(iso[4])
    elif late := _LATE_YEAR.fullmatch(bare):
        first, second, year = int(late[1]), int(late[3]), _year(late[4])
        is_month_first = order == "mdy" and late[2] != "."
        month, day = (first, second) if is_month_first else (second, first)
    elif named := _NAMED.fullmatch(bare) or _MONTH_FIRST.fullmatch(bare):
        number, name = (named[1], named[2]) if named[1].isdigit() else (named[2], named[1])
        month, day, year = _month(name, text), int(number), _year(named[3])
    else:
        raise ValueError(f"{text!r} is not a date")
    try:
        return date(year, month, day)
    except ValueError as error:
        raise ValueError(f"{text!r} is not a date: {error}") from error


def _bare(text: str) -> str:
    dotted = _DOTTED.match(text := text.strip())
    return ".".join(dotted.groups()) + text[dotted.end() :] if dotted else text


def _year(text: str) -> int:
    return int(text) + (_CENTURY if len(text) == 2 else 0)


def _month(name: str, text: str) -> int:
    if name[:3].lower() not in _NAMES:
        raise ValueError(f"{text!r} has the month {name}: only numbers and English names are known")
    return _NAMES.index(name[:3].lower()) + 1


def day_order(texts: Iterable[str]) -> str | None:
    """Return whether day or month comes first in the dates of one file; None if they leave that open.

    With dots between them the day always does. Raises ValueError where two dates disagree.
    """
    found: dict[str, str] = {}
    is_open = False
    for text in texts:
        late = _LATE_YEAR.fullmatch(_bare(text))
        if late is None or late[2] == ".":
            continue
        first, second = int(late[1]), int(late[3])
        if first > _MONTHS:
            found.setdefault("dmy", text)
        elif second > _MONTHS:
            found.setdefault("mdy", text)
        else:
            is_open |= first != second
    if len(found) > 1:
        raise ValueError(f"{found['dmy']!r} and {found['mdy']!r} cannot both be dates of one file")
    return next(iter(found), None if is_open else "dmy")
