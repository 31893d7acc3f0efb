"""BAI2: the statement of North American banks.

A reader of our own: the library bai2 stops at valid continuation records.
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
"""Type codes of details; from 900 on they are a bank's own."""
DEBITS: Final = (range(400, 700), range(960, 1000))
OWN: Final = {"354": INTEREST, "654": INTEREST, "661": FEE, "698": FEE}
NOT_TO_TAKE: Final = {"2": "takes back what an earlier file said: see `match --forget`", "4": "is a test of the bank's"}
"""Statuses of groups."""
INTERIM: Final = frozenset({"1", "3"})
"""As-of modifiers of groups: what the day's final statement tells once more."""
MODIFIER_DIGITS_MAX: Final = 2
"""A time has four."""
CURRENCY: Final = "USD"
"""Where a file names none."""
FUNDS: Final = {"V": 2, "S": 3}
"""How many fields follow a funds type; D says it itself."""
_WHOLE: Final = re.compile(r"[+-]?[0-9]{1,60}", re.ASCII)
_COUNT: Final = re.compile(r"[0-9]{1,60}", re.ASCII)
_JOINED: Final = re.compile(r"/\s+(?=(?:02|03|16|49|88|98|99),)", re.ASCII)
"""Between records that share a line."""
_UNBROKEN: Final = re.compile(_JOINED.pattern.replace("+", "*"), re.ASCII)
"""Likewise, where a file has one line."""
_BEGINS: Final = re.compile(r"\s*[0-9]{2},", re.ASCII)
_OF_FUNDS: Final = re.compile(r"\s*+(?:[A-Z]|[+-]?[0-9]*+)\s*", re.ASCII)
"""A funds type, or one of its fields; what else stands there is a reference, before which commas are missing."""
_TYPE: Final = re.compile(r"[0-9]{3}", re.ASCII)


class _Record(NamedTuple):
    code: str
    fields: list[str]
    place: int
    records: int
    """With its continuations."""


class _Group(NamedTuple):
    day: date
    currency: str
    interim: str
    """Where it begins, if it is no final statement."""


class _Account(NamedTuple):
    where: str
    number: str
    opening: int | None
    closing: int | None
    amounts: list[int]
    """All that its control total adds up, as it is in the file."""
    lines: Lines
    other: OtherCurrency | None
    """Why it is none of ours."""

    def statement(self, day: date) -> Statement:
        """Return what is told of it, as of a day."""
        if self.other is not None:
            return of_another(self.where, self.number, self.other)
        return Statement(self.where, self.number, self.opening, self.closing, self.lines, day)


def read_bai2(text: Text, wanted: Wanted) -> Iterator[Statement]:
    """Yield an account's statements; raises `Refused`. Amounts are the currency's minor units, whatever our ledger
    counts: the format has no decimal points."""
    totals, counts = dict.fromkeys(ENDS, 0), dict.fromkeys(ENDS, 0)
    groups = [_Group(date.min, "", "")]
    account: _Account | None = None
    last = ""
    for record in _records(text):
        where, fields = f"line {record.place}", record.fields
        last = record.code
        for code in ENDS:
            counts[code] += record.records
        if record.code == FILE:
            counts[FILE_ENDS], totals[FILE_ENDS] = record.records, 0
        elif record.code == GROUP:
            groups.append(_group(fields, where))
            counts[GROUP_ENDS], totals[GROUP_ENDS] = record.records, 0
        elif record.code == ACCOUNT:
            account = _account(fields, groups[-1].currency, wanted, where)
            counts[ACCOUNT_ENDS] = record.records
        elif record.code == DETAIL:
            if account is None:
                raise Refused(f"{where}: a booking before its account")
            account.lines.extend([_line(fields, groups[-1].day, account, wanted, where)])
        elif record.code in ENDS:
            if record.code == ACCOUNT_ENDS:
                if account is None:
                    raise Refused(f"{where}: the end of an account that did not begin")
                totals[ACCOUNT_ENDS] = sum(account.amounts)
                if not groups[-1].interim:
                    yield account.statement(groups[-1].day)
                account = None
            _require_total(record, totals[record.code], counts[record.code], where)
            totals[GROUP_ENDS] += totals[ACCOUNT_ENDS] if record.code == ACCOUNT_ENDS else 0
            totals[FILE_ENDS] += totals[GROUP_ENDS] if record.code == GROUP_ENDS else 0
    _require_final(last, groups[1:])


def _require_final(last: str, groups: list[_Group]) -> None:
    if last != FILE_ENDS:
        raise Refused("its last record is not 99: the file is torn")
    if groups and all(one.interim for one in groups):
        raise Refused(f"{groups[0].interim}: it is an interim report: take the final one of the day")


def _records(text: Text) -> Iterator[_Record]:
    """Yield records with their continuations joined; a detail's text may hold commas and slashes."""
    found: _Record | None = None
    for place, record in _lines(text):
        code, _, rest = record.partition(",")
        code = code.removesuffix("/")
        if code == CONTINUES and found is not None:
            found.fields.extend(_split(rest))
            found = found._replace(records=found.records + 1)
            continue
        if found is not None:
            yield found
        if code not in (FILE, GROUP, ACCOUNT, DETAIL, *ENDS):
            raise Refused(f"line {place}: {code[:20]!r} is no record of BAI2")
        if code == FILE and found is not None and found.code != FILE_ENDS:  # several may have been put together
            raise Refused(f"line {place}: the file before it has no end: it is torn")
        found = _Record(code, _split(rest), place, 1)
    if found is not None:
        yield found


def _lines(text: Text) -> Iterator[tuple[int, str]]:
    """Yield records with the numbers of their lines. Several may share one, and a text may go on in the next without
    the code for it, as it does where a program has broken long lines."""
    place, found = 0, ""
    joined = _JOINED if len(list(islice(lines_of_text(text), 2))) > 1 else _UNBROKEN
    for number, line in enumerate(lines_of_text(text), 1):
        if not line.strip():
            continue
        if found and not found.endswith("/") and not _BEGINS.match(line):
            found += " " + line.strip()
            continue
        if found:
            yield place, found
        *whole, found = (one.strip() for one in joined.split(line))
        place = number
        yield from ((place, one) for one in whole)
    if found:
        yield place, found


def _group(fields: list[str], where: str) -> _Group:
    if (why := NOT_TO_TAKE.get(_at(fields, 2))) is not None:
        raise Refused(f"{where}: the group {why}")
    rest = [one.strip() for one in fields[4:]]  # time, currency and modifier, with commas too many or too few
    currency = next((one for one in rest if one.isalpha()), "")
    return _Group(
        _day(_at(fields, 3), where),
        currency,
        "" if INTERIM.isdisjoint(one.lstrip("0") for one in rest if len(one) <= MODIFIER_DIGITS_MAX) else where,
    )


def _split(rest: str) -> list[str]:
    """Return the fields of a record, without the slash that ends it."""
    return rest.rstrip().removesuffix("/").split(",")


def _at(fields: list[str], place: int) -> str:
    return fields[place].strip() if place < len(fields) else ""


def _account(fields: list[str], currency: str, wanted: Wanted, where: str) -> _Account:
    """Read an account's balances and sums: type, amount, items, funds type, again and again. currency: of the group."""
    found, amounts, other = dict[str, int](), list[int](), None
    has_currency = not _TYPE.fullmatch(_at(fields, 1))  # else a comma is missing
    told = (has_currency and _at(fields, 1)) or currency
    try:
        require_currency(told or CURRENCY, wanted, where if told else f"{where} names no currency, so it")
    except OtherCurrency as why:
        other = why
    at = 1 + has_currency
    while at < len(fields):
        code, amount = _at(fields, at), _at(fields, at + 1)
        if not code:  # a comma too many
            at += 1
            continue
        if amount:
            units = _units(amount, where)
            amounts.append(units)
            found[code] = units
        at = _next_sum(fields, at, where)
    held = [None if other or code not in found else _ours(found[code], wanted, where) for code in (OPENING, CLOSING)]
    return _Account(f"the account at {where}", _at(fields, 0), held[0], held[1], amounts, Lines(), other)


def _next_sum(fields: list[str], at: int, where: str) -> int:
    """Return the place of the type behind that at a place. Commas may be missing: a balance counts no items, and no
    funds type has several digits."""
    items, funds = _at(fields, at + 2), _at(fields, at + 3)
    if _TYPE.fullmatch(items) and int(items) and (_at(fields, at) < "100" or len(funds) > 1):
        return at + 2
    return at + 3 if _TYPE.fullmatch(funds) else _behind_funds(fields, at + 3, where)


def _line(fields: list[str], day: date, account: _Account, wanted: Wanted, where: str) -> Line:
    code, told = _at(fields, 0), _at(fields, 1)
    units = _units(told, where) if told else 0  # as of what is information alone
    account.amounts.append(units)
    is_credit, is_debit = (any(code.isdigit() and int(code) in one for one in codes) for codes in (CREDITS, DEBITS))
    if not code.isdigit() or (units and not is_credit and not is_debit):
        raise Refused(f"{where}: {','.join(fields[:2])!r} is not a booking with its type and amount")
    end = _behind_funds(fields, 2, where)
    start = next((at for at in range(2, min(end, len(fields))) if not _OF_FUNDS.fullmatch(fields[at])), end)
    moved = 0 if account.other else _ours(-units if is_debit else units, wanted, where)
    before = _words(fields[end:]) if start < end else None
    return Line(day, moved, *_words(fields[start:]), before=before, own=OWN.get(code, ""))


def _words(fields: list[str]) -> tuple[tuple[str, ...], str]:
    """Return the references and the text of a booking."""
    theirs, ours, *text = [*fields, "", ""]
    return tuple(dict.fromkeys(one for one in (ours.strip(), theirs.strip()) if one)), " ".join(text).strip()


def _behind_funds(fields: list[str], at: int, where: str) -> int:
    """Return the place behind a funds type and its own fields."""
    kind = _at(fields, at)
    if kind != "D":
        return at + 1 + FUNDS.get(kind, 0)
    if not _COUNT.fullmatch(days := _at(fields, at + 1)):
        raise Refused(f"{where}: funds type D without the number of its days")
    return at + 2 + 2 * int(days)


def _require_total(record: _Record, total: int, records: int, where: str) -> None:
    """Compare a control total and the count of records, which are there so that no torn file is taken for whole."""
    what = ENDS[record.code]
    told, *rest = record.fields
    if told.strip() and _units(told, where) != total:
        raise Refused(f"{where}: the {what} adds up to {total}, and its control total says {int(told)}")
    counts = [one.strip() for one in rest if one.strip()]  # there may be a comma too many
    is_counted = len(counts) > (record.code != ACCOUNT_ENDS)  # else it is the number of accounts or groups alone
    if is_counted and _COUNT.fullmatch(counts[-1]) and int(counts[-1]) != records:
        raise Refused(f"{where}: the {what} has {records} records, and its control total counts {int(counts[-1])}")


def _units(text: str, where: str) -> int:
    if not _WHOLE.fullmatch(text.strip()):
        raise Refused(f"{where}: {text!r} is not an amount in minor units")
    return int(text)


def _ours(units: int, wanted: Wanted, where: str) -> int:
    """Return what minor units of the currency are in our ledger, which may count others."""
    digits = digits_of(wanted.currency.upper(), wanted.scale)
    found, rest = divmod(units * int(10**wanted.scale), int(10**digits))
    if rest:
        raise Refused(
            f"{where}: {whole_units(units, digits)} is not exact: its ledger has {wanted.scale} decimal places"
        )
    return found


def _day(text: str, where: str) -> date:
    try:
        return date(2000 + int(text[:2]), int(text[2:4]), int(text[4:6]))
    except ValueError as error:
        raise Refused(f"{where}: {text!r} is not a date (YYMMDD)") from error
