"""Parses MT940, the SWIFT customer statement, including the variants that banks write in practice.

The `mt-940` library is not used, because it reads `25;00` as 25, fails on references longer than 16 characters, and
gives no line numbers in errors.
"""

import re
from bisect import bisect_right
from calendar import monthrange
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date, timedelta
from itertools import chain, groupby
from typing import Final, NamedTuple

from apps.matching.lines import (
    FEE_MARKER,
    INTEREST_MARKER,
    CurrencyMismatch,
    ParsedLine,
    ParsedLines,
    ParsedStatement,
    build_skipped_statement,
    parse_short_day,
    require_currency,
)
from apps.matching.remittance import (
    LEGACY_REFERENCE_PLACEHOLDERS,
    REFERENCE_PLACEHOLDERS,
    detect_wrap_width,
    read_legacy_remittance,
    read_remittance,
)
from operations.files.amounts import AccountCurrency, parse_units
from operations.files.csv_tables import normalize_whitespace
from operations.files.decoding import FileText, get_first_chunk, split_into_chunks, split_into_lines
from operations.files.errors import MatchingError

_TAG: Final = re.compile(r"(?:(?:\{1:.*)?\{4:)?:([0-9]{2}[A-Z]?|6[02][fm]) ?:(.*)", re.ASCII)
_BALANCE: Final = re.compile(r"([CD]) *+([0-9]{6}|(?=[A-Z]{3})) *+([A-Z]{3})? *+([0-9,.]+)(?: *-}?)?", re.ASCII)
_BOOKING: Final = re.compile(
    r"(?P<value>[0-9]{6}) *+(?P<booked>[0-9]{4})? *+(?P<side>R? ?[CD]) *+(?P<funds>[A-Z]{3}|[A-Z])? *+"
    r"\+?(?P<amount>[0-9,.]++) *+"
    r"(?:(?P<type>(?!NONREF)[A-Z][A-Z0-9 ]{3}|(?=NONREF|//))(?P<ours>.*?)(?://(?P<theirs>.*))?)?",
    re.ASCII,
)
_BOOKING_CONTINUATION: Final = re.compile(r"[0-9,]* *+[NFS][A-Z0-9]{3}", re.ASCII)
"""Matches the second line of an MT940 `:61:` booking that was wrapped within or just after its amount."""
_LOOSE_FIELD_START: Final = re.compile(r"[0-9\s]*+R?\s?[CD][0-9\s]*+[A-Z]{0,3}[0-9,.\s]*+[A-Z]{0,4}", re.IGNORECASE)
"""Matches an MT940 balance field, or a booking field up to its references.

Spaces and letter case carry no meaning in that part.
"""
_DECIMAL_POINT_AMOUNT: Final = re.compile(r"[0-9]+\.[0-9]{0,2}", re.ASCII)
"""Matches an amount whose point can only be a decimal separator."""
_THOUSANDS: Final = re.compile(r"[0-9]{1,3}(?:\.[0-9]{3})+,[0-9]*", re.ASCII)
_HOUR: Final = re.compile(r"[ T][0-2][0-9]")
_MINUTES: Final = re.compile(r":[0-5][0-9]:[0-5][0-9](?![0-9A-Za-z/])")
"""Matches the `:MM:SS` part of a time that was wrapped onto a new line, where it looks like an MT940 field tag."""
_FRAMING: Final = " \t\0\x01\x02\x03\x1a\ufeff"
"""Whitespace and control characters that may precede a tag."""
PLACEHOLDER_DATE: Final = "000000"
"""The placeholder date that banks write in the opening balance of an account's first statement."""
_OPENING_TAGS, _CLOSING_TAGS = frozenset({"60", "60F", "60M"}), frozenset({"62", "62F", "62M"})
_INTERIM_TAGS: Final = frozenset({"13", "13D", "34F", "90C", "90D"})
_STATEMENT_NUMBER: Final = re.compile(r"([0-9]{1,9})(?:/.*)?", re.ASCII)
"""Matches the statement number, optionally followed by a page number."""
_CHARGE_MARKER_BY_CODE: Final = dict.fromkeys(("CHG", "COM", "805", "806", "807", "808", "809"), FEE_MARKER) | {
    "INT": INTEREST_MARKER,
    "814": INTEREST_MARKER,
}
"""The fee or interest marker for each booking type, and for each German transaction code at the start of `:86:`."""
_GERMAN_TRANSACTION_CODE: Final = re.compile(r"[0-9]{3}(?=\?)", re.ASCII)
_HALF_YEAR_MONTHS: Final = 6
_PERIOD_MARGIN: Final = timedelta(days=31)


class _Field(NamedTuple):
    """One tagged field of an MT940 message."""

    tag: str
    text: str
    """The field's lines, joined with line feeds."""
    line_number: int
    """The number of the field's first line in the file."""

    @property
    def first_line(self) -> str:
        """The first line of the MT940 field.

        In account, statement number and balance fields, any further lines carry no information.
        """
        return self.text.partition("\n")[0].strip()

    def match_pattern(self, pattern: re.Pattern[str]) -> tuple[re.Match[str] | None, list[str]]:
        """Match the pattern against the MT940 field's first line, or against its first two if the line was wrapped.

        Return the match and the remaining lines.
        """
        lines = self.text.split("\n")
        first_line, second_line, *_ = [*map(str.strip, lines[:2]), ""]
        match = pattern.fullmatch(first_line)
        is_cut = match is None or (match.lastgroup == "amount" and _BOOKING_CONTINUATION.match(second_line))
        if is_cut and (joined_match := pattern.fullmatch(first_line + second_line)):
            return joined_match, lines[1 + bool(second_line) :]
        if match or not (head := _LOOSE_FIELD_START.match(self.text)):
            return match, lines[1:]
        line_tail, *lines = self.text[head.end() :].split("\n")
        return pattern.fullmatch("".join(head[0].upper().split()) + line_tail.strip()), lines


def read_mt940(text: FileText, account_currency: AccountCurrency) -> Iterator[ParsedStatement]:
    """Yield the statements in an MT940 file. Raise `MatchingError` if the file is invalid."""
    if "@@" in (start := get_first_chunk(text)) and "\n:" not in start:
        text = "".join(split_into_chunks(text)).replace("@@", "\n")  # An old German line terminator.
    frames: list[list[_Field]] = []
    """The MT940 fields of each statement, without its bookings.

    The bookings are parsed in a second pass, after the balances and the width of wrapped lines are known.
    """
    width = detect_wrap_width(_scan_fields(_read_fields(text), frames))
    if not frames:
        raise MatchingError("the file has no statement: export an end-of-day statement from the bank")
    starts = [frame[0].line_number for frame in frames]
    for frame_number, fields in groupby(_read_fields(text), lambda field: bisect_right(starts, field.line_number)):
        yield _parse_statement(frames[frame_number - 1], _group_bookings(fields), account_currency, width)


def _scan_fields(fields: Iterable[_Field], frames: list[list[_Field]]) -> Iterator[str]:
    """Yield the text of each MT940 `:86:` (remittance) field, and collect the header and balance fields in `frames`,
    one list per statement.
    """
    for field in fields:
        if (
            field.tag == "20"
            or not frames
            or (field.tag == "25" and any(frame_field.tag == "25" for frame_field in frames[-1]))
        ):
            frames.append([field])
        elif field.tag not in ("61", "86", "NS"):
            frames[-1].append(field)
        if field.tag == "86":
            yield field.text


def _read_fields(text: FileText) -> Iterator[_Field]:
    tag, lines, start_line = "", list[str](), 0
    all_lines = split_into_lines(text)
    # Padding, unlike a space between two words.
    if all(line.endswith(" ") for line in split_into_lines(text) if line):
        all_lines = map(str.rstrip, all_lines)
    for line_number, line in enumerate(all_lines, 1):
        match = _TAG.match(line.lstrip(_FRAMING).removeprefix("-}{5:}").removeprefix("-}"))
        if tag == "86" and match and _MINUTES.match(line) and _HOUR.fullmatch(lines[-1][-3:]):
            match = None
        is_end = line.startswith(("-}", "{1:")) or line.strip(_FRAMING) == "-"  # The SWIFT trailer may follow.
        if not match and not is_end:
            lines += [line] if line else []  # A file that was transferred as text may have doubled line ends.
            continue
        if tag:
            yield _Field(tag, "\n".join(lines).rstrip(), start_line)
        tag, lines, start_line = (match[1].upper(), [match[2]], line_number) if match else ("", [], line_number)
    if tag:
        yield _Field(tag, "\n".join(lines).rstrip(), start_line)


def _parse_statement(
    fields: list[_Field], bookings: Iterable[tuple[_Field, list[str]]], account_currency: AccountCurrency, width: int
) -> ParsedStatement:
    """Parse one statement.

    `fields` are its fields other than bookings, and `width` is the width at which the file wraps lines.
    """
    balances: dict[str, tuple[int, date | None]] = {}
    label = f"the statement at line {fields[0].line_number}"
    account, sequence = "", None
    for field in fields:
        if field.tag.startswith("25"):
            account = field.first_line
        elif field.tag in ("28", "28C") and (match := _STATEMENT_NUMBER.fullmatch(field.first_line)):
            sequence = int(match[1])
        elif field.tag in _CLOSING_TAGS or (
            field.tag in _OPENING_TAGS and "opening" not in balances
        ):  # Pages may omit :20:.
            try:
                default_currency = account_currency.currency if balances else _find_closing_currency(fields)
                balances["opening" if field.tag in _OPENING_TAGS else "closing"] = _parse_balance(
                    field, account_currency, default_currency
                )
            except CurrencyMismatch as mismatch:
                if balances:
                    raise
                return build_skipped_statement(label, account, mismatch)
    for balance_name in ("opening", "closing"):
        if balance_name not in balances and any(frame_field.tag in _INTERIM_TAGS for frame_field in fields):
            raise MatchingError(f"{label} is an interim report, MT942: import the end-of-day statement, MT940")
        if balance_name not in balances:
            raise MatchingError(f"{label} has no {balance_name} balance: the file is truncated, so download it again")
    (opening_balance, day), (closing_balance, last_day) = balances["opening"], balances["closing"]
    days = day or last_day, last_day or day
    lines = ParsedLines(
        _parse_booking(booking, remittance_texts, account_currency, days, width)
        for booking, remittance_texts in bookings
    )
    line_days = {line.day for line in lines}
    last_day = last_day or max(chain(line_days, filter(None, [day])), default=None)
    day = day or min(chain(line_days, filter(None, [last_day])), default=None)
    is_over = (
        day is not None and last_day is not None and day < last_day and all(line_day > day for line_day in line_days)
    )
    return ParsedStatement(label, account, opening_balance, closing_balance, lines, day, last_day, sequence, is_over)


def _find_closing_currency(frame: Iterable[_Field]) -> str:
    """Return the currency of the statement's closing balance."""
    matches = (field.match_pattern(_BALANCE)[0] for field in frame if field.tag in _CLOSING_TAGS)
    return next((match[3] for match in matches if match and match[3]), "")


def _group_bookings(fields: Iterable[_Field]) -> Iterator[tuple[_Field, list[str]]]:
    """Yield each MT940 `:61:` booking field with the texts of its `:86:` remittance fields.

    Some banks write one such field per line of text.
    """
    booking, remittance_texts = None, list[str]()
    for field in fields:
        if field.tag == "86":
            remittance_texts.append(field.text)
            continue
        if booking:
            yield booking, remittance_texts
        booking, remittance_texts = field if field.tag == "61" else None, []
    if booking:
        yield booking, remittance_texts


def _parse_balance(field: _Field, account_currency: AccountCurrency, default_currency: str) -> tuple[int, date | None]:
    """Return a balance and its date, if it has one. `default_currency` applies if the balance names no currency."""
    location = f"line {field.line_number}"
    match, _ = field.match_pattern(_BALANCE)
    if not match or not (match[3] or default_currency):
        raise MatchingError(
            f"{location}: {field.first_line!r} is not a balance: expected C or D, a date, a currency and an amount"
        )
    require_currency(match[3] or default_currency, account_currency, location)
    day = None if match[2] in ("", PLACEHOLDER_DATE) else _parse_value_day(match[2], location)
    return (1 if match[1] == "C" else -1) * _parse_units(match[4], account_currency, location), day


def _parse_booking(
    field: _Field,
    remittance_texts: Sequence[str],
    account_currency: AccountCurrency,
    period: tuple[date | None, date | None],
    width: int,
) -> ParsedLine:
    """Parse a `:61:` booking with its `:86:` texts. `period` holds the dates of the statement's two balances."""
    location = f"line {field.line_number}"
    match, extra_lines = field.match_pattern(_BOOKING)
    if not match:
        raise MatchingError(
            f"{location}: {field.first_line!r} is not a booking: expected a date, C or D, an amount and a type"
        )
    if len(match["funds"] or "") > 1:
        require_currency(match["funds"], account_currency, location)
    amount = _parse_units(match["amount"], account_currency, location)
    value_day = (
        period[1] if match["value"] == PLACEHOLDER_DATE and period[1] else _parse_value_day(match["value"], location)
    )
    is_credit = match["side"][-1] == "C"
    if match["side"][0] == "R":  # RC is the reversal of a credit.
        is_credit = not is_credit
    customer_reference, bank_reference = (match["ours"] or "").strip(), (match["theirs"] or "").strip()
    remittance = read_remittance("\n".join(remittance_texts), width)
    legacy_remittance = read_legacy_remittance("".join(remittance_texts[:1]))
    references = _unique_references(
        [customer_reference, *remittance.references, bank_reference], REFERENCE_PLACEHOLDERS
    )
    legacy_references = _unique_references(
        [customer_reference, *legacy_remittance.references, bank_reference], LEGACY_REFERENCE_PLACEHOLDERS
    )
    text, legacy_text = (
        normalize_whitespace(" ".join(filter(None, [parsed_remittance.text, *extra_lines])))
        for parsed_remittance in (remittance, legacy_remittance)
    )
    is_same = references == legacy_references and text == legacy_text
    german_code = _GERMAN_TRANSACTION_CODE.match("".join(remittance_texts[:1]))
    return ParsedLine(
        _infer_booking_day((match["booked"] or "").strip(), value_day, period, location),
        amount if is_credit else -amount,
        references,
        text,
        legacy_fields=None if is_same else (legacy_references, legacy_text),
        charge_marker=_CHARGE_MARKER_BY_CODE.get(german_code[0] if german_code else (match["type"] or "")[1:], ""),
    )


def _unique_references(references: Iterable[str], placeholders: Collection[str]) -> tuple[str, ...]:
    return tuple(
        dict.fromkeys(
            normalize_whitespace(reference) for reference in references if reference.upper() not in placeholders
        )
    )


def _infer_booking_day(month_day: str, value_day: date, period: tuple[date | None, date | None], location: str) -> date:
    """Return the full booking date of an MT940 booking, which the file gives without a year.

    Of the possible dates near the statement's period, the one nearest to the value date is chosen. The period matters
    because a correction can have a value date long in the past.
    """
    if not month_day.strip("0"):
        return value_day
    first_day, last_day = (period[0] or value_day) - _PERIOD_MARGIN, (period[1] or value_day) + _PERIOD_MARGIN
    days = list(_list_candidate_days(month_day, range(first_day.year, last_day.year + 1)))
    if month_day in ("0229", "0230") and value_day.month == 2:
        days = [_parse_value_day(f"{value_day.year % 100:02}{month_day}", location)]
    if likely_days := [day for day in days if first_day <= day <= last_day]:
        return min(likely_days, key=lambda day: abs(day - value_day))
    month = int(month_day[:2])
    years = (month - value_day.month > _HALF_YEAR_MONTHS) - (value_day.month - month > _HALF_YEAR_MONTHS)
    return parse_short_day(f"{(value_day.year - years) % 100:02}{month_day}", location)


def _list_candidate_days(month_day: str, years: Iterable[int]) -> Iterator[date]:
    for year in years:
        with suppress(ValueError):  # Not every year has a 29 February.
            yield date(year, int(month_day[:2]), int(month_day[2:]))


def _parse_value_day(text: str, location: str) -> date:
    """Parse a value date. 29 and 30 February become the month's last day, because some banks count 30 days in every
    month.
    """
    year, month_day = text[:2], text[2:]
    if month_day in ("0229", "0230"):
        month_day = f"02{min(int(month_day[2:]), monthrange(2000 + int(year), 2)[1])}"
    return parse_short_day(year + month_day, location)


def _parse_units(text: str, account_currency: AccountCurrency, location: str) -> int:
    try:
        text = text.replace(".", "") if _THOUSANDS.fullmatch(text) else text
        return parse_units(text, account_currency.scale, "." if _DECIMAL_POINT_AMOUNT.fullmatch(text) else ",")
    except ValueError as error:
        raise MatchingError(f"{location}: {error}") from error
