"""Parses BAI2, the statement format of North American banks.

The `bai2` library is not used, because it fails on valid continuation records.
"""

import re
from collections.abc import Iterator
from datetime import date
from itertools import islice
from typing import Final, NamedTuple

from apps.matching.amounts import digits_of
from apps.matching.decoding import Text, lines_of_text
from apps.matching.lines import (
    FEE,
    INTEREST,
    Line,
    Lines,
    OtherCurrency,
    Refused,
    Statement,
    Wanted,
    of_another,
    require_currency,
)
from postingengine.amounts import whole_units

FILE, GROUP, ACCOUNT, DETAIL, CONTINUES, ACCOUNT_ENDS, GROUP_ENDS, FILE_ENDS = (
    *("01", "02", "03", "16", "88", "49", "98", "99"),
)
ENDS: Final = {ACCOUNT_ENDS: "account", GROUP_ENDS: "group", FILE_ENDS: "file"}
OPENING, CLOSING = "010", "015"
CREDITS: Final = (range(100, 400), range(920, 960))
"""The ranges of type codes that denote credits. Codes from 900 up are specific to a bank."""
DEBITS: Final = (range(400, 700), range(960, 1000))
OWN: Final = {"354": INTEREST, "654": INTEREST, "661": FEE, "698": FEE}
NOT_TO_TAKE: Final = {
    "2": "deletes the data of an earlier file: see `match --forget`",
    "4": ("is a test transmission from the bank"),
}
"""The reason for refusing a group, by its status code."""
INTERIM: Final = frozenset({"1", "3"})
"""The as-of modifiers of interim groups, which are skipped because the day's final statement repeats their lines."""
MODIFIER_DIGITS_MAX: Final = 2
"""Most digits of an as-of modifier. This distinguishes it from the time field, which has four."""
CURRENCY: Final = "USD"
"""The currency that BAI2 assumes if a file names none."""
FUNDS: Final = {"V": 2, "S": 3}
"""The number of fields that follow each funds type. Type D gives its own count."""
_WHOLE: Final = re.compile(r"[+-]?[0-9]{1,60}", re.ASCII)
_COUNT: Final = re.compile(r"[0-9]{1,60}", re.ASCII)
_JOINED: Final = re.compile(r"/\s+(?=(?:02|03|16|49|88|98|99),)", re.ASCII)
"""Matches the separator between records that share a line."""
_UNBROKEN: Final = re.compile(_JOINED.pattern.replace("+", "*"), re.ASCII)
"""Matches the separator between records in a file that has only one line."""
_BEGINS: Final = re.compile(r"\s*[0-9]{2},", re.ASCII)
_OF_FUNDS: Final = re.compile(r"\s*+(?:[A-Z]|[+-]?[0-9]*+)\s*", re.ASCII)
"""Matches a funds type or one of its fields.

Any other value in that position is a reference that has commas missing before it.
"""
_TYPE: Final = re.compile(r"[0-9]{3}", re.ASCII)


class _Record(NamedTuple):
    """A logical BAI2 record with its continuation records joined."""

    code: str
    fields: list[str]
    place: int
    records: int
    """The number of physical records, including continuations."""


class _Group(NamedTuple):
    """The header fields of a BAI2 group that apply to its accounts."""

    day: date
    currency: str
    interim: str
    """The group's location in the file if it is an interim report, otherwise empty."""


class _Account(NamedTuple):
    """The balances and lines that have been parsed for one account section."""

    where: str
    number: str
    opening: int | None
    closing: int | None
    amounts: list[int]
    """The amounts that count towards the account's control total, as written in the file."""
    lines: Lines
    other: OtherCurrency | None
    """Set if the account is in another currency."""

    def statement(self, day: date) -> Statement:
        """Return the account section as a statement for the given day."""
        if self.other is not None:
            return of_another(self.where, self.number, self.other)
        return Statement(self.where, self.number, self.opening, self.closing, self.lines, day)


def read_bai2(text: Text, wanted: Wanted) -> Iterator[Statement]:
    """Yield the statements in a BAI2 file. Raise `MatchingError` if the file is invalid.

    The format has no decimal points, so amounts are in the currency's minor units, even if our ledger has another
    scale.
    """
    totals, counts = dict.fromkeys(ENDS, 0), dict.fromkeys(ENDS, 0)
    groups = [_Group(date.min, "", "")]
    account: _Account | None = None
    last = ""
    for record in _records(text):
        location, fields = f"line {record.place}", record.fields
        last = record.code
        for code in ENDS:
            counts[code] += record.records
        if record.code == FILE:
            counts[FILE_ENDS], totals[FILE_ENDS] = record.records, 0
        elif record.code == GROUP:
            groups.append(_group(fields, location))
            counts[GROUP_ENDS], totals[GROUP_ENDS] = record.records, 0
        elif record.code == ACCOUNT:
            account = _account(fields, groups[-1].currency, wanted, location)
            counts[ACCOUNT_ENDS] = record.records
        elif record.code == DETAIL:
            if account is None:
                raise Refused(f"{location}: a booking before its account")
            account.lines.extend([_line(fields, groups[-1].day, account, wanted, location)])
        elif record.code in ENDS:
            if record.code == ACCOUNT_ENDS:
                if account is None:
                    raise Refused(f"{location}: an account trailer without an account record")
                totals[ACCOUNT_ENDS] = sum(account.amounts)
                if not groups[-1].interim:
                    yield account.statement(groups[-1].day)
                account = None
            _require_total(record, totals[record.code], counts[record.code], location)
            totals[GROUP_ENDS] += totals[ACCOUNT_ENDS] if record.code == ACCOUNT_ENDS else 0
            totals[FILE_ENDS] += totals[GROUP_ENDS] if record.code == GROUP_ENDS else 0
    _require_final(last, groups[1:])


def _require_final(last: str, groups: list[_Group]) -> None:
    if last != FILE_ENDS:
        raise Refused("its last record is not 99: the file is truncated")
    if groups and all(group.interim for group in groups):
        raise Refused(f"{groups[0].interim}: it is an interim report: import the final one of the day")


def _records(text: Text) -> Iterator[_Record]:
    """Yield records with their continuations joined. The text of a detail record may contain commas and slashes."""
    pending: _Record | None = None
    for line_number, record in _lines(text):
        code, _, rest = record.partition(",")
        code = code.removesuffix("/")
        if code == CONTINUES and pending is not None:
            pending.fields.extend(_split(rest))
            pending = pending._replace(records=pending.records + 1)
            continue
        if pending is not None:
            yield pending
        if code not in (FILE, GROUP, ACCOUNT, DETAIL, *ENDS):
            raise Refused(f"line {line_number}: {code[:20]!r} is not a BAI2 record type")
        # Several files may have been concatenated.
        if code == FILE and pending is not None and pending.code != FILE_ENDS:
            raise Refused(f"line {line_number}: the file before it has no trailer: it is truncated")
        pending = _Record(code, _split(rest), line_number, 1)
    if pending is not None:
        yield pending


def _lines(text: Text) -> Iterator[tuple[int, str]]:
    """Yield each physical record with its line number.

    Several records may share a line. A record may also continue on the next line without a continuation code, if a
    program wrapped long lines.
    """
    line_number, pending = 0, ""
    joined = _JOINED if len(list(islice(lines_of_text(text), 2))) > 1 else _UNBROKEN
    for number, line in enumerate(lines_of_text(text), 1):
        if not line.strip():
            continue
        if pending and not pending.endswith("/") and not _BEGINS.match(line):
            pending += " " + line.strip()
            continue
        if pending:
            yield line_number, pending
        *complete_records, pending = (record.strip() for record in joined.split(line))
        line_number = number
        yield from ((line_number, record) for record in complete_records)
    if pending:
        yield line_number, pending


def _group(fields: list[str], where: str) -> _Group:
    if (reason := NOT_TO_TAKE.get(_at(fields, 2))) is not None:
        raise Refused(f"{where}: the group {reason}")
    rest = [field.strip() for field in fields[4:]]  # Time, currency and modifier, with too many or too few commas.
    currency = next((field for field in rest if field.isalpha()), "")
    return _Group(
        _day(_at(fields, 3), where),
        currency,
        "" if INTERIM.isdisjoint(field.lstrip("0") for field in rest if len(field) <= MODIFIER_DIGITS_MAX) else where,
    )


def _split(rest: str) -> list[str]:
    """Return a record's fields without the terminating slash."""
    return rest.rstrip().removesuffix("/").split(",")


def _at(fields: list[str], place: int) -> str:
    return fields[place].strip() if place < len(fields) else ""


def _account(fields: list[str], currency: str, wanted: Wanted, where: str) -> _Account:
    """Parse an account record, which repeats the fields type, amount, item count and funds type.

    `currency` is the group's currency.
    """
    amount_by_code, amounts, mismatch = dict[str, int](), list[int](), None
    has_currency = not _TYPE.fullmatch(_at(fields, 1))  # Otherwise a comma is missing.
    stated_currency = (has_currency and _at(fields, 1)) or currency
    try:
        require_currency(
            stated_currency or CURRENCY, wanted, where if stated_currency else f"{where} names no currency, so it"
        )
    except OtherCurrency as error:
        mismatch = error
    index = 1 + has_currency
    while index < len(fields):
        code, amount = _at(fields, index), _at(fields, index + 1)
        if not code:  # Skip an extra comma.
            index += 1
            continue
        if amount:
            units = _units(amount, where)
            amounts.append(units)
            amount_by_code[code] = units
        index = _next_sum(fields, index, where)
    balances = [
        None if mismatch or code not in amount_by_code else _ours(amount_by_code[code], wanted, where)
        for code in (OPENING, CLOSING)
    ]
    return _Account(f"the account at {where}", _at(fields, 0), balances[0], balances[1], amounts, Lines(), mismatch)


def _next_sum(fields: list[str], at: int, where: str) -> int:
    """Return the index of the type code that follows the one at `index`.

    Missing commas are tolerated, because a balance has no item count and no funds type has several digits.
    """
    items, funds = _at(fields, at + 2), _at(fields, at + 3)
    if _TYPE.fullmatch(items) and int(items) and (_at(fields, at) < "100" or len(funds) > 1):
        return at + 2
    return at + 3 if _TYPE.fullmatch(funds) else _behind_funds(fields, at + 3, where)


def _line(fields: list[str], day: date, account: _Account, wanted: Wanted, where: str) -> Line:
    code, amount_text = _at(fields, 0), _at(fields, 1)
    units = _units(amount_text, where) if amount_text else 0  # An informational record has no amount.
    account.amounts.append(units)
    is_credit, is_debit = (
        any(code.isdigit() and int(code) in code_range for code_range in codes) for codes in (CREDITS, DEBITS)
    )
    if not code.isdigit() or (units and not is_credit and not is_debit):
        raise Refused(f"{where}: {','.join(fields[:2])!r} is not a booking with its type and amount")
    end = _behind_funds(fields, 2, where)
    start = next((index for index in range(2, min(end, len(fields))) if not _OF_FUNDS.fullmatch(fields[index])), end)
    amount = 0 if account.other else _ours(-units if is_debit else units, wanted, where)
    legacy_fields = _words(fields[end:]) if start < end else None
    return Line(day, amount, *_words(fields[start:]), before=legacy_fields, own=OWN.get(code, ""))


def _words(fields: list[str]) -> tuple[tuple[str, ...], str]:
    """Return the references and the text of a detail record."""
    bank_reference, customer_reference, *text = [*fields, "", ""]
    return tuple(
        dict.fromkeys(reference for reference in (customer_reference.strip(), bank_reference.strip()) if reference)
    ), " ".join(text).strip()


def _behind_funds(fields: list[str], at: int, where: str) -> int:
    """Return the index of the first field after a funds type and its fields."""
    kind = _at(fields, at)
    if kind != "D":
        return at + 1 + FUNDS.get(kind, 0)
    if not _COUNT.fullmatch(days := _at(fields, at + 1)):
        raise Refused(f"{where}: funds type D without the number of its days")
    return at + 2 + 2 * int(days)


def _require_total(record: _Record, total: int, records: int, where: str) -> None:
    """Check a trailer's control total and record count, which reveal a truncated file."""
    section = ENDS[record.code]
    control_total, *rest = record.fields
    if control_total.strip() and _units(control_total, where) != total:
        raise Refused(f"{where}: the {section} adds up to {total}, and its control total says {int(control_total)}")
    counts = [field.strip() for field in rest if field.strip()]  # There may be an extra comma.
    is_counted = len(counts) > (record.code != ACCOUNT_ENDS)  # Otherwise it only counts accounts or groups.
    if is_counted and _COUNT.fullmatch(counts[-1]) and int(counts[-1]) != records:
        raise Refused(f"{where}: the {section} has {records} records, and its control total counts {int(counts[-1])}")


def _units(text: str, where: str) -> int:
    if not _WHOLE.fullmatch(text.strip()):
        raise Refused(f"{where}: {text!r} is not an amount in minor units")
    return int(text)


def _ours(units: int, wanted: Wanted, where: str) -> int:
    """Convert an amount from the currency's minor units to the scale of our ledger."""
    digits = digits_of(wanted.currency.upper(), wanted.scale)
    scaled, remainder = divmod(units * int(10**wanted.scale), int(10**digits))
    if remainder:
        raise Refused(
            f"{where}: {whole_units(units, digits)} is not exact: its ledger has {wanted.scale} decimal places"
        )
    return scaled


def _day(text: str, where: str) -> date:
    try:
        return date(2000 + int(text[:2]), int(text[2:4]), int(text[4:6]))
    except ValueError as error:
        raise Refused(f"{where}: {text!r} is not a date (YYMMDD)") from error
