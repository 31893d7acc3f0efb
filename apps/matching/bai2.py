"""Parses BAI2, the statement format of North American banks.

The `bai2` library is not used, because it fails on valid continuation records.
"""

import re
from collections.abc import Iterator
from datetime import date
from itertools import islice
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
from operations.files.amounts import AccountCurrency, get_currency_decimals
from operations.files.decoding import FileText, split_into_lines
from operations.files.errors import MatchingError
from postingengine.common.amounts import whole_units

FILE_HEADER, GROUP_HEADER, ACCOUNT_HEADER, DETAIL, CONTINUATION, ACCOUNT_TRAILER, GROUP_TRAILER, FILE_TRAILER = (
    *("01", "02", "03", "16", "88", "49", "98", "99"),
)
TRAILER_NAMES: Final = {ACCOUNT_TRAILER: "account", GROUP_TRAILER: "group", FILE_TRAILER: "file"}
OPENING_BALANCE_CODE, CLOSING_BALANCE_CODE = "010", "015"
CREDIT_CODES: Final = (range(100, 400), range(920, 960))
"""The ranges of type codes that denote credits. Codes from 900 up are specific to a bank."""
DEBIT_CODES: Final = (range(400, 700), range(960, 1000))
CHARGE_MARKER_BY_CODE: Final = {"354": INTEREST_MARKER, "654": INTEREST_MARKER, "661": FEE_MARKER, "698": FEE_MARKER}
REFUSED_GROUP_STATUSES: Final = {
    "2": "deletes the data of an earlier file: see `match --forget`",
    "4": ("is a test transmission from the bank"),
}
"""The error text for refusing a BAI2 group (a section of the file), keyed by the status code in the group's header."""
INTERIM_MODIFIERS: Final = frozenset({"1", "3"})
"""The values of a BAI2 group header's "as-of modifier" field that mark an interim report.

Such groups are skipped, because the day's final statement repeats their bookings.
"""
MODIFIER_DIGITS_MAX: Final = 2
"""Most digits in the "as-of modifier" field of a BAI2 group header.

The limit distinguishes it from the four-digit time field.
"""
DEFAULT_CURRENCY: Final = "USD"
"""The currency that BAI2 assumes if a file names none."""
FIELDS_PER_FUNDS_TYPE: Final = {"V": 2, "S": 3}
"""The number of extra fields that follow each BAI2 funds availability type. Type D gives its own count."""
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,60}", re.ASCII)
_COUNT: Final = re.compile(r"[0-9]{1,60}", re.ASCII)
_RECORD_SEPARATOR: Final = re.compile(r"/\s+(?=(?:02|03|16|49|88|98|99),)", re.ASCII)
"""Matches the separator between BAI2 records that share one text line."""
_SINGLE_LINE_SEPARATOR: Final = re.compile(_RECORD_SEPARATOR.pattern.replace("+", "*"), re.ASCII)
"""Matches the separator between records in a file that has only one line."""
_RECORD_START: Final = re.compile(r"\s*[0-9]{2},", re.ASCII)
_FUNDS_FIELD: Final = re.compile(r"\s*+(?:[A-Z]|[+-]?[0-9]*+)\s*", re.ASCII)
"""Matches a BAI2 funds availability type or one of the fields that follow it.

Any other value in that position is a payment reference, shifted there because commas are missing before it.
"""
_TYPE_CODE: Final = re.compile(r"[0-9]{3}", re.ASCII)


class _Record(NamedTuple):
    """A logical BAI2 record with its continuation records joined."""

    code: str
    fields: list[str]
    line_number: int
    records: int
    """The number of physical records, including continuations."""


class _Group(NamedTuple):
    """The header fields of a BAI2 group that apply to its accounts."""

    day: date
    currency: str
    interim: str
    """The group's location in the file if it is an interim report, otherwise empty."""


class _AccountSection(NamedTuple):
    """The balances and bookings that have been parsed for one bank account in a BAI2 file."""

    location: str
    number: str
    opening: int | None
    closing: int | None
    amounts: list[int]
    """The amounts that count towards the account's control total, as written in the file."""
    lines: ParsedLines
    currency_mismatch: CurrencyMismatch | None
    """The error to report if this bank account's currency differs from that of the ledger account being reconciled,
    otherwise None.
    """

    def to_statement(self, day: date) -> ParsedStatement:
        """Return the account section as a statement for the given day."""
        if self.currency_mismatch is not None:
            return build_skipped_statement(self.location, self.number, self.currency_mismatch)
        return ParsedStatement(self.location, self.number, self.opening, self.closing, self.lines, day)


def read_bai2(text: FileText, account_currency: AccountCurrency) -> Iterator[ParsedStatement]:
    """Yield the statements in a BAI2 file. Raise `MatchingError` if the file is invalid.

    The format has no decimal points, so amounts are in the currency's minor units, even if our ledger has another
    scale.
    """
    totals, counts = dict.fromkeys(TRAILER_NAMES, 0), dict.fromkeys(TRAILER_NAMES, 0)
    groups = [_Group(date.min, "", "")]
    account: _AccountSection | None = None
    last_record_code = ""
    for record in _read_records(text):
        location, fields = f"line {record.line_number}", record.fields
        last_record_code = record.code
        for code in TRAILER_NAMES:
            counts[code] += record.records
        if record.code == FILE_HEADER:
            counts[FILE_TRAILER], totals[FILE_TRAILER] = record.records, 0
        elif record.code == GROUP_HEADER:
            groups.append(_parse_group(fields, location))
            counts[GROUP_TRAILER], totals[GROUP_TRAILER] = record.records, 0
        elif record.code == ACCOUNT_HEADER:
            account = _parse_account(fields, groups[-1].currency, account_currency, location)
            counts[ACCOUNT_TRAILER] = record.records
        elif record.code == DETAIL:
            if account is None:
                raise MatchingError(
                    f"{location}: a transaction record comes before its account record: download the file again"
                )
            account.lines.extend([_parse_detail(fields, groups[-1].day, account, account_currency, location)])
        elif record.code in TRAILER_NAMES:
            if record.code == ACCOUNT_TRAILER:
                if account is None:
                    raise MatchingError(
                        f"{location}: an account trailer without an account record: download the file again"
                    )
                totals[ACCOUNT_TRAILER] = sum(account.amounts)
                if not groups[-1].interim:
                    yield account.to_statement(groups[-1].day)
                account = None
            _require_total(record, totals[record.code], counts[record.code], location)
            totals[GROUP_TRAILER] += totals[ACCOUNT_TRAILER] if record.code == ACCOUNT_TRAILER else 0
            totals[FILE_TRAILER] += totals[GROUP_TRAILER] if record.code == GROUP_TRAILER else 0
    _require_final(last_record_code, groups[1:])


def _require_final(last_code: str, groups: list[_Group]) -> None:
    if last_code != FILE_TRAILER:
        raise MatchingError("the last record is not the BAI2 trailer (99): the file is truncated, so download it again")
    if groups and all(group.interim for group in groups):
        raise MatchingError(f"{groups[0].interim}: the file is an interim report: import the end-of-day report")


def _read_records(text: FileText) -> Iterator[_Record]:
    """Yield records with their continuations joined. The text of a detail record may contain commas and slashes."""
    pending_record: _Record | None = None
    for line_number, record in _read_physical_records(text):
        code, _, fields_text = record.partition(",")
        code = code.removesuffix("/")
        if code == CONTINUATION and pending_record is not None:
            pending_record.fields.extend(_split_fields(fields_text))
            pending_record = pending_record._replace(records=pending_record.records + 1)
            continue
        if pending_record is not None:
            yield pending_record
        if code not in (FILE_HEADER, GROUP_HEADER, ACCOUNT_HEADER, DETAIL, *TRAILER_NAMES):
            raise MatchingError(
                f"line {line_number}: {code[:20]!r} is not a BAI2 record type: export the statement from the bank again"
            )
        # Several files may have been concatenated.
        if code == FILE_HEADER and pending_record is not None and pending_record.code != FILE_TRAILER:
            raise MatchingError(
                f"line {line_number}: a new BAI2 file starts before the previous file's trailer, so the previous file "
                "is truncated: download it again"
            )
        pending_record = _Record(code, _split_fields(fields_text), line_number, 1)
    if pending_record is not None:
        yield pending_record


def _read_physical_records(text: FileText) -> Iterator[tuple[int, str]]:
    """Yield each physical record with its line number.

    Several records may share a line. A record may also continue on the next line without a continuation code, if a
    program wrapped long lines.
    """
    line_number, pending_record = 0, ""
    separator_pattern = (
        _RECORD_SEPARATOR if len(list(islice(split_into_lines(text), 2))) > 1 else _SINGLE_LINE_SEPARATOR
    )
    for current_line_number, line in enumerate(split_into_lines(text), 1):
        if not line.strip():
            continue
        if pending_record and not pending_record.endswith("/") and not _RECORD_START.match(line):
            pending_record += " " + line.strip()
            continue
        if pending_record:
            yield line_number, pending_record
        *complete_records, pending_record = (record.strip() for record in separator_pattern.split(line))
        line_number = current_line_number
        yield from ((line_number, record) for record in complete_records)
    if pending_record:
        yield line_number, pending_record


def _parse_group(fields: list[str], location: str) -> _Group:
    if (reason := REFUSED_GROUP_STATUSES.get(_get_field(fields, 2))) is not None:
        raise MatchingError(f"{location}: the group {reason}")
    trailing_fields = [
        field.strip() for field in fields[4:]
    ]  # Time, currency and modifier, with too many or too few commas.
    currency = next((field for field in trailing_fields if field.isalpha()), "")
    return _Group(
        parse_short_day(_get_field(fields, 3), location),
        currency,
        ""
        if INTERIM_MODIFIERS.isdisjoint(
            field.lstrip("0") for field in trailing_fields if len(field) <= MODIFIER_DIGITS_MAX
        )
        else location,
    )


def _split_fields(fields_text: str) -> list[str]:
    """Return a record's fields without the terminating slash."""
    return fields_text.rstrip().removesuffix("/").split(",")


def _get_field(fields: list[str], index: int) -> str:
    return fields[index].strip() if index < len(fields) else ""


def _parse_account(
    fields: list[str], currency: str, account_currency: AccountCurrency, location: str
) -> _AccountSection:
    """Parse an account record, which repeats the fields type, amount, item count and funds type.

    `currency` is the group's currency.
    """
    amount_by_code, amounts, mismatch = dict[str, int](), list[int](), None
    has_currency = not _TYPE_CODE.fullmatch(_get_field(fields, 1))  # Otherwise a comma is missing.
    stated_currency = (has_currency and _get_field(fields, 1)) or currency
    try:
        require_currency(
            stated_currency or DEFAULT_CURRENCY,
            account_currency,
            location if stated_currency else f"{location} names no currency, so it",
        )
    except CurrencyMismatch as error:
        mismatch = error
    index = 1 + has_currency
    while index < len(fields):
        code, amount = _get_field(fields, index), _get_field(fields, index + 1)
        if not code:  # Skip an extra comma.
            index += 1
            continue
        if amount:
            units = _parse_units(amount, location)
            amounts.append(units)
            amount_by_code[code] = units
        index = _find_next_type_code(fields, index, location)
    balances = [
        None
        if mismatch or code not in amount_by_code
        else _to_ledger_scale(amount_by_code[code], account_currency, location)
        for code in (OPENING_BALANCE_CODE, CLOSING_BALANCE_CODE)
    ]
    return _AccountSection(
        f"the account at {location}", _get_field(fields, 0), balances[0], balances[1], amounts, ParsedLines(), mismatch
    )


def _find_next_type_code(fields: list[str], index: int, location: str) -> int:
    """Return the index of the next balance or summary type code in a BAI2 account record, after the code at `index`.

    Missing commas can be tolerated, because a balance never has an item count and a funds type never has several
    digits.
    """
    items, funds = _get_field(fields, index + 2), _get_field(fields, index + 3)
    if _TYPE_CODE.fullmatch(items) and int(items) and (_get_field(fields, index) < "100" or len(funds) > 1):
        return index + 2
    return index + 3 if _TYPE_CODE.fullmatch(funds) else _skip_funds_fields(fields, index + 3, location)


def _parse_detail(
    fields: list[str], day: date, account: _AccountSection, account_currency: AccountCurrency, location: str
) -> ParsedLine:
    code, amount_text = _get_field(fields, 0), _get_field(fields, 1)
    units = _parse_units(amount_text, location) if amount_text else 0  # An informational record has no amount.
    account.amounts.append(units)
    is_credit, is_debit = (
        any(code.isdigit() and int(code) in code_range for code_range in codes) for codes in (CREDIT_CODES, DEBIT_CODES)
    )
    if not code.isdigit() or (units and not is_credit and not is_debit):
        raise MatchingError(
            f"{location}: {','.join(fields[:2])!r} is not a booking with its type and amount"
            ": export the statement from the bank again"
        )
    end = _skip_funds_fields(fields, 2, location)
    start = next((index for index in range(2, min(end, len(fields))) if not _FUNDS_FIELD.fullmatch(fields[index])), end)
    amount = (
        0 if account.currency_mismatch else _to_ledger_scale(-units if is_debit else units, account_currency, location)
    )
    legacy_fields = _parse_references_and_text(fields[end:]) if start < end else None
    return ParsedLine(
        day,
        amount,
        *_parse_references_and_text(fields[start:]),
        legacy_fields=legacy_fields,
        charge_marker=CHARGE_MARKER_BY_CODE.get(code, ""),
    )


def _parse_references_and_text(fields: list[str]) -> tuple[tuple[str, ...], str]:
    """Return the references and the text of a detail record."""
    bank_reference, customer_reference, *text = [*fields, "", ""]
    return tuple(
        dict.fromkeys(reference for reference in (customer_reference.strip(), bank_reference.strip()) if reference)
    ), " ".join(text).strip()


def _skip_funds_fields(fields: list[str], index: int, location: str) -> int:
    """Return the index of the first field that follows the BAI2 funds availability type at `index` and its extra
    fields.
    """
    kind = _get_field(fields, index)
    if kind != "D":
        return index + 1 + FIELDS_PER_FUNDS_TYPE.get(kind, 0)
    if not _COUNT.fullmatch(days := _get_field(fields, index + 1)):
        raise MatchingError(
            f"{location}: a record with the BAI2 funds type D is missing its number of distributions: export the "
            "statement from the bank again"
        )
    return index + 2 + 2 * int(days)


def _require_total(record: _Record, total: int, records: int, location: str) -> None:
    """Check a trailer's control total and record count, which reveal a truncated file."""
    section = TRAILER_NAMES[record.code]
    control_total, *count_fields = record.fields
    if control_total.strip() and _parse_units(control_total, location) != total:
        raise MatchingError(
            f"{location}: the {section} adds up to {total}, but its control total says {int(control_total)}: "
            "download the file again"
        )
    counts = [field.strip() for field in count_fields if field.strip()]  # There may be an extra comma.
    is_counted = len(counts) > (record.code != ACCOUNT_TRAILER)  # Otherwise it only counts accounts or groups.
    if is_counted and _COUNT.fullmatch(counts[-1]) and int(counts[-1]) != records:
        raise MatchingError(
            f"{location}: the {section} has {records} records, but its control total counts {int(counts[-1])}: "
            "download the file again"
        )


def _parse_units(text: str, location: str) -> int:
    if not _INTEGER.fullmatch(text.strip()):
        raise MatchingError(
            f"{location}: {text!r} is not an amount in minor units: export the statement from the bank again"
        )
    return int(text)


def _to_ledger_scale(units: int, account_currency: AccountCurrency, location: str) -> int:
    """Convert an amount from the currency's minor units to the scale of our ledger."""
    digits = get_currency_decimals(account_currency.currency.upper(), account_currency.scale)
    ledger_units, remainder = divmod(units * int(10**account_currency.scale), int(10**digits))
    if remainder:
        raise MatchingError(
            f"{location}: {whole_units(units, digits)} has too many decimals: its ledger has {account_currency.scale} "
            "decimal places"
        )
    return ledger_units
