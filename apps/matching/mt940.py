"""MT940: SWIFT's customer statement, as banks write it.

A reader of our own: the library mt-940 reads `25;00` as 25, ends at references longer than 16 characters, and names no
line.
"""

import re
from bisect import bisect_right
from calendar import monthrange
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date, timedelta
from itertools import chain, groupby
from typing import Final, NamedTuple

from apps.matching.amounts import units_of
from apps.matching.decoding import Text, lines_of_text, pieces_of, start_of
from apps.matching.lines import (
    FEE,
    INTEREST,
    Line,
    Lines,
    OtherCurrency,
    Refused,
    Statement,
    Wanted,
    clean,
    of_another,
    require_currency,
)
from apps.matching.remittance import NO_REFERENCE, NO_REFERENCE_BEFORE, read_before, read_remittance, width_of

_TAG: Final = re.compile(r"(?:(?:\{1:.*)?\{4:)?:([0-9]{2}[A-Z]?|6[02][fm]) ?:(.*)", re.ASCII)
_BALANCE: Final = re.compile(r"([CD]) *+([0-9]{6}|(?=[A-Z]{3})) *+([A-Z]{3})? *+([0-9,.]+)(?: *-}?)?", re.ASCII)
_BOOKING: Final = re.compile(
    r"(?P<value>[0-9]{6}) *+(?P<booked>[0-9]{4})? *+(?P<side>R? ?[CD]) *+(?P<funds>[A-Z]{3}|[A-Z])? *+"
    r"\+?(?P<amount>[0-9,.]++) *+"
    r"(?:(?P<type>(?!NONREF)[A-Z][A-Z0-9 ]{3}|(?=NONREF|//))(?P<ours>.*?)(?://(?P<theirs>.*))?)?",
    re.ASCII,
)
_GOES_ON: Final = re.compile(r"[0-9,]* *+[NFS][A-Z0-9]{3}", re.ASCII)
"""What is left of a booking whose line ended within its amount, or behind it."""
_UNTIDY: Final = re.compile(r"[0-9\s]*+R?\s?[CD][0-9\s]*+[A-Z]{0,3}[0-9,.\s]*+[A-Z]{0,4}", re.IGNORECASE)
"""A booking up to its references, or a balance: neither blanks nor small letters say anything there."""
_POINT: Final = re.compile(r"[0-9]+\.[0-9]{0,2}", re.ASCII)
"""An amount whose point can only be meant as the comma."""
_THOUSANDS: Final = re.compile(r"[0-9]{1,3}(?:\.[0-9]{3})+,[0-9]*", re.ASCII)
_HOUR: Final = re.compile(r"[ T][0-2][0-9]")
_MINUTES: Final = re.compile(r":[0-5][0-9]:[0-5][0-9](?![0-9A-Za-z/])")
"""A time that the end of a line cuts looks like a tag."""
_FRAMING: Final = " \t\0\x01\x02\x03\x1a\ufeff"
"""What may stand before a tag."""
NO_DAY: Final = "000000"
"""What banks write before the first statement of an account."""
_OPENS, _CLOSES = frozenset({"60", "60F", "60M"}), frozenset({"62", "62F", "62M"})
_INTERIM: Final = frozenset({"13", "13D", "34F", "90C", "90D"})
_NUMBER: Final = re.compile(r"([0-9]{1,9})(?:/.*)?", re.ASCII)
"""Of the statement; behind it that of the page."""
_OWN: Final = dict.fromkeys(("CHG", "COM", "805", "806", "807", "808", "809"), FEE) | {"INT": INTEREST, "814": INTEREST}
"""By a booking's type, or the number with which German banks begin its :86:."""
_BUSINESS: Final = re.compile(r"[0-9]{3}(?=\?)", re.ASCII)
_HALF_YEAR_MONTHS: Final = 6
_ABOUT: Final = timedelta(days=31)


class _Field(NamedTuple):
    tag: str
    text: str
    """Its lines, without their ends."""
    place: int
    """Of its first line in the file."""

    @property
    def first(self) -> str:
        """Its first line. What banks write below an account, a number or a balance says nothing of it."""
        return self.text.partition("\n")[0].strip()

    def matched(self, pattern: re.Pattern[str]) -> tuple[re.Match[str] | None, list[str]]:
        """Return its first line as a pattern reads it, or the first two where one ended too early; and the others."""
        lines = self.text.split("\n")
        first, second, *_ = [*map(str.strip, lines[:2]), ""]
        found = pattern.fullmatch(first)
        is_cut = found is None or (found.lastgroup == "amount" and _GOES_ON.match(second))
        if is_cut and (both := pattern.fullmatch(first + second)):
            return both, lines[1 + bool(second) :]
        if found or not (head := _UNTIDY.match(self.text)):
            return found, lines[1:]
        rest, *lines = self.text[head.end() :].split("\n")
        return pattern.fullmatch("".join(head[0].upper().split()) + rest.strip()), lines


def read_mt940(text: Text, wanted: Wanted) -> Iterator[Statement]:
    """Yield the statements of a file; raises `Refused`."""
    if "@@" in (start := start_of(text)) and "\n:" not in start:
        text = "".join(pieces_of(text)).replace("@@", "\n")  # as German banks once ended lines
    frames: list[list[_Field]] = []
    """Of each statement, all but its bookings: these are read once its balances, and the width of lines, are known."""
    width = width_of(_told_in(_fields(text), frames))
    if not frames:
        raise Refused("it has no statement")
    starts = [one[0].place for one in frames]
    for number, fields in groupby(_fields(text), lambda one: bisect_right(starts, one.place)):
        yield _statement(frames[number - 1], _bookings(fields), wanted, width)


def _told_in(fields: Iterable[_Field], frames: list[list[_Field]]) -> Iterator[str]:
    """Yield each :86:, and add to the frames what is neither that nor a booking."""
    for field in fields:
        if field.tag == "20" or not frames or (field.tag == "25" and any(one.tag == "25" for one in frames[-1])):
            frames.append([field])
        elif field.tag not in ("61", "86", "NS"):
            frames[-1].append(field)
        if field.tag == "86":
            yield field.text


def _fields(text: Text) -> Iterator[_Field]:
    tag, lines, place = "", list[str](), 0
    all_lines = lines_of_text(text)
    if all(line.endswith(" ") for line in lines_of_text(text) if line):  # padded; else a last blank parts two words
        all_lines = map(str.rstrip, all_lines)
    for number, line in enumerate(all_lines, 1):
        found = _TAG.match(line.lstrip(_FRAMING).removeprefix("-}{5:}").removeprefix("-}"))
        if tag == "86" and found and _MINUTES.match(line) and _HOUR.fullmatch(lines[-1][-3:]):
            found = None
        ends = line.startswith(("-}", "{1:")) or line.strip(_FRAMING) == "-"  # SWIFT's trailer may follow
        if not found and not ends:
            lines += [line] if line else []  # a file that was sent as text may have each end twice
            continue
        if tag:
            yield _Field(tag, "\n".join(lines).rstrip(), place)
        tag, lines, place = (found[1].upper(), [found[2]], number) if found else ("", [], number)
    if tag:
        yield _Field(tag, "\n".join(lines).rstrip(), place)


def _statement(
    fields: list[_Field], bookings: Iterable[tuple[_Field, list[str]]], wanted: Wanted, width: int
) -> Statement:
    """Read one statement. fields: its frame; width: of full lines in the file."""
    balances: dict[str, tuple[int, date | None]] = {}
    first = f"the statement at line {fields[0].place}"
    account, sequence = "", None
    for field in fields:
        if field.tag.startswith("25"):
            account = field.first
        elif field.tag in ("28", "28C") and (found := _NUMBER.fullmatch(field.first)):
            sequence = int(found[1])
        elif field.tag in _CLOSES or (field.tag in _OPENS and "opening" not in balances):  # pages may lack a :20:
            try:
                known = wanted.currency if balances else _currency_in(fields)
                balances["opening" if field.tag in _OPENS else "closing"] = _balance(field, wanted, known)
            except OtherCurrency as other:
                if balances:
                    raise
                return of_another(first, account, other)
    for which in ("opening", "closing"):
        if which not in balances and any(one.tag in _INTERIM for one in fields):
            raise Refused(f"{first} is an interim report, MT942: take the statement of the day, MT940")
        if which not in balances:
            raise Refused(f"{first} has no {which} balance: the file is torn")
    (opening, day), (closing, last_day) = balances["opening"], balances["closing"]
    days = day or last_day, last_day or day
    lines = Lines(_line(one, about, wanted, days, width) for one, about in bookings)
    told = {one.day for one in lines}
    last_day = last_day or max(chain(told, filter(None, [day])), default=None)
    day = day or min(chain(told, filter(None, [last_day])), default=None)
    is_over = day is not None and last_day is not None and day < last_day and all(one > day for one in told)
    return Statement(first, account, opening, closing, lines, day, last_day, sequence, is_over)


def _currency_in(frame: Iterable[_Field]) -> str:
    """Return the currency of a statement's closing balance."""
    found = (one.matched(_BALANCE)[0] for one in frame if one.tag in _CLOSES)
    return next((one[3] for one in found if one and one[3]), "")


def _bookings(fields: Iterable[_Field]) -> Iterator[tuple[_Field, list[str]]]:
    """Yield each booking with its :86:, of which some banks write one for each line."""
    booking, told = None, list[str]()
    for field in fields:
        if field.tag == "86":
            told.append(field.text)
            continue
        if booking:
            yield booking, told
        booking, told = field if field.tag == "61" else None, []
    if booking:
        yield booking, told


def _balance(field: _Field, wanted: Wanted, known: str) -> tuple[int, date | None]:
    """Return a balance and its day, where it has one. known: its currency, where another one of the statement named
    that."""
    where = f"line {field.place}"
    found, _ = field.matched(_BALANCE)
    if not found or not (found[3] or known):
        raise Refused(f"{where}: {field.first!r} is not a balance")
    require_currency(found[3] or known, wanted, where)
    day = None if found[2] in ("", NO_DAY) else _value_day(found[2], where)
    return (1 if found[1] == "C" else -1) * _units(found[4], wanted, where), day


def _line(
    field: _Field, told: Sequence[str], wanted: Wanted, between: tuple[date | None, date | None], width: int
) -> Line:
    """Return a booking. told: its :86:; between: the days of the balances; width: of full lines."""
    where = f"line {field.place}"
    found, more = field.matched(_BOOKING)
    if not found:
        raise Refused(f"{where}: {field.first!r} is not a booking")
    if len(found["funds"] or "") > 1:
        require_currency(found["funds"], wanted, where)
    amount = _units(found["amount"], wanted, where)
    value = between[1] if found["value"] == NO_DAY and between[1] else _value_day(found["value"], where)
    comes_in = found["side"][-1] == "C"
    if found["side"][0] == "R":  # RC takes back a credit
        comes_in = not comes_in
    ours, theirs = (found["ours"] or "").strip(), (found["theirs"] or "").strip()
    remittance, before = read_remittance("\n".join(told), width), read_before("".join(told[:1]))
    references = _unique([ours, *remittance.references, theirs], NO_REFERENCE)
    references_before = _unique([ours, *before.references, theirs], NO_REFERENCE_BEFORE)
    text, text_before = (clean(" ".join(filter(None, [one.text, *more]))) for one in (remittance, before))
    is_same = references == references_before and text == text_before
    business = _BUSINESS.match("".join(told[:1]))
    return Line(
        _booked((found["booked"] or "").strip(), value, between, where),
        amount if comes_in else -amount,
        references,
        text,
        before=None if is_same else (references_before, text_before),
        own=_OWN.get(business[0] if business else (found["type"] or "")[1:], ""),
    )


def _unique(references: Iterable[str], none: Collection[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(clean(one) for one in references if one.upper() not in none))


def _booked(month_day: str, value: date, between: tuple[date | None, date | None], where: str) -> date:
    """Return the booking date, which has no year: the one nearest to the value date among those about the time of the
    statement, for what the bank corrects may be of long ago."""
    if not month_day.strip("0"):
        return value
    first, last = (between[0] or value) - _ABOUT, (between[1] or value) + _ABOUT
    days = list(_days_named(month_day, range(first.year, last.year + 1)))
    if month_day in ("0229", "0230") and value.month == 2:
        days = [_value_day(f"{value.year % 100:02}{month_day}", where)]
    if likely := [day for day in days if first <= day <= last]:
        return min(likely, key=lambda day: abs(day - value))
    month = int(month_day[:2])
    years = (month - value.month > _HALF_YEAR_MONTHS) - (value.month - month > _HALF_YEAR_MONTHS)
    return _day(f"{(value.year - years) % 100:02}{month_day}", where)


def _days_named(month_day: str, years: Iterable[int]) -> Iterator[date]:
    for year in years:
        with suppress(ValueError):  # not each has a 29 February
            yield date(year, int(month_day[:2]), int(month_day[2:]))


def _value_day(text: str, where: str) -> date:
    """Return a value date. Where interest is for 30 days a month, February has as many."""
    year, month_day = text[:2], text[2:]
    if month_day in ("0229", "0230"):
        month_day = f"02{min(int(month_day[2:]), monthrange(2000 + int(year), 2)[1])}"
    return _day(year + month_day, where)


def _day(text: str, where: str) -> date:
    try:
        return date(2000 + int(text[:2]), int(text[2:4]), int(text[4:]))
    except ValueError as error:
        raise Refused(f"{where}: {text} is not a date (YYMMDD)") from error


def _units(text: str, wanted: Wanted, where: str) -> int:
    try:
        text = text.replace(".", "") if _THOUSANDS.fullmatch(text) else text
        return units_of(text, wanted.scale, "." if _POINT.fullmatch(text) else ",")
    except ValueError as error:
        raise Refused(f"{where}: {error}") from error
