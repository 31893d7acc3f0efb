"""Parses the names of accounting periods, such as "2026-11", "2026-Q4" and "2026"."""

import re
from datetime import date, timedelta
from typing import Final

YEAR_MIN: Final = 1971
YEAR_MAX: Final = 2261
_PERIOD: Final = re.compile(r"(?P<year>[0-9]{4})(-(?P<month>0[1-9]|1[0-2])|-Q(?P<quarter>[1-4]))?")


def parse_period(text: str) -> tuple[date, date]:
    """Return the first and the last day of a month, quarter or year. Raises ValueError for any other text."""
    parts = _PERIOD.fullmatch(text)
    if parts is None or not YEAR_MIN <= int(parts["year"]) <= YEAR_MAX:
        raise ValueError(
            f"{text[:40]!r} is not a period from {YEAR_MIN} to {YEAR_MAX}: write a month as 2026-11, a quarter as "
            "2026-Q4, or a year as 2026"
        )
    year, last_month = int(parts["year"]), int(parts["month"] or 3 * int(parts["quarter"] or 4))
    month_count = 1 if parts["month"] else 3 if parts["quarter"] else 12
    next_start = date(year + last_month // 12, last_month % 12 + 1, 1)
    return date(year, last_month - month_count + 1, 1), next_start - timedelta(days=1)
