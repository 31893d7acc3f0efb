"""camt.053: ISO 20022's statement of an account, in any of its versions."""

import re
from codecs import BOM_UTF8
from collections.abc import Collection, Iterable, Iterator
from datetime import date
from functools import cache
from itertools import chain, islice
from typing import Any, Final
from xml.etree.ElementTree import Element, ParseError, XMLPullParser
from xml.parsers import expat

from apps.matching.amounts import units_of
from apps.matching.dates import day_of
from apps.matching.decoding import Decoded
from apps.matching.input_files import Given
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

MESSAGE: Final = re.compile(r"\b[a-z]{4}\.[0-9]{3}\b")
"""Within a namespace: countries have their own."""
OTHER_MESSAGES: Final = {"camt.052": "an interim report", "camt.054": "which tells of single bookings"}
STATEMENTS: Final = "BkToCstmrStmt"
MORE_WORDS: Final = ("RfrdDocInf/Nb", "AddtlRmtInf")
"""Of structured remittances: the invoices that are paid, and the payer's message."""
REFERENCES: Final = ("EndToEndId", "UETR", "TxId", "InstrId", "ChqNb", "PmtInfId", "MsgId", "AcctSvcrRef")
NO_REFERENCE: Final = frozenset({"", "NOTPROVIDED", "NONREF"})
OWN: Final = {"CHRG": FEE, "FEES": FEE, "COMM": FEE, "INTR": INTEREST}
"""By the sub-family of an entry's code."""
CLOSED_BEFORE: Final = "PRCD"
OPENS, CLOSES = ("OPBD", CLOSED_BEFORE), ("CLBD",)
DAYS_OF_PAYMENTS: Final = tuple(f"NtryDtls/TxDtls/RltdDts/{one}" for one in ("IntrBkSttlmDt", "TxDtTm", "AccptncDtTm"))
"""Where an entry has no day of its own."""
NUMBERS: Final = ("ElctrncSeqNb", "LglSeqNb")
"""By which the bank counts its statements."""
NUMBER_DIGITS_MAX: Final = 18
BETWEEN_PAGES: Final = "ITBD"
YES: Final = ("true", "1")
DECLARED: Final = re.compile(rb"""encoding\s*=\s*["']([A-Za-z0-9._-]+)""")
OF_ENCODINGS: Final = frozenset(
    expat.errors.codes[one]
    for one in (
        expat.errors.XML_ERROR_INVALID_TOKEN,
        expat.errors.XML_ERROR_PARTIAL_CHAR,
        expat.errors.XML_ERROR_UNKNOWN_ENCODING,
        expat.errors.XML_ERROR_INCORRECT_ENCODING,
    )
)
"""Errors of who reads a file in another encoding than it is in."""
DECLARATION: Final = re.compile(r"\s*<\?xml[^>]*>")
BLOCK_BYTES: Final = 1 << 16
DEPTH_MAX: Final = 1000
"""Of elements within each other, as far as it is counted by the way: about."""


class Misread(Refused):
    """It is damaged, or in another encoding than it names."""


class _RootSeen(Exception):
    """There was no DTD before it, and none may follow."""


def read_text(text: Iterable[str], wanted: Wanted) -> Iterator[Statement]:
    """Yield the statements of a file that names another encoding than it is in."""
    return read_camt(_undeclared(text), wanted)


def read_camt(data: Given, wanted: Wanted) -> Iterator[Statement]:
    """Yield the statements of a file; raises `Refused`. `data`: as it is, because XML names its own encoding."""
    try:
        _require_no_dtd(data)
    except (LookupError, ValueError):  # an encoding of several bytes, which expat leaves to us, or none
        data = _in_utf8(data)
        _require_no_dtd(data)
    parser: XMLPullParser[Any] = XMLPullParser(("end",))
    found = 0
    names: dict[str, str] = {}
    """Tags without their namespace, by tags."""
    lines = Lines()
    reversals = set[int]()
    """Places of lines that take back others."""
    entries = 0
    currencies, until = set[str](), ""
    """Of the statement's balances, which come before its entries, and the day of the last."""
    try:
        for block in _blocks(data):
            parser.feed(block)
            events: Iterable[Any] = parser.read_events()
            for _, element in events:
                tag = element.tag
                name = names.get(tag) or names.setdefault(tag, tag.rpartition("}")[2])
                element.tag = name  # plain ones are found many times faster
                if name == "Ntry":
                    entries += 1
                    if wanted.currency.upper() in currencies or not currencies:
                        first = len(lines)
                        lines.extend(_lines(element, entries, found + 1, wanted, until))
                        if _text(element, "RvslInd") in YES:
                            reversals.update(range(first, len(lines)))
                    element.clear()
                elif name == "Bal":
                    amount = element.find("Amt")
                    currencies.add("" if amount is None else amount.get("Ccy", "").strip().upper())
                    until = _day_in(element, "Dt") or until
                elif name == "Stmt":
                    found += 1
                    yield _with_reversals(_statement(element, lines, found, wanted), reversals)
                    lines, entries = Lines(), 0
                    reversals.clear()
                    currencies.clear()
                    element.clear()
        parser.close()
    except ParseError as error:
        raise _damaged(error.position[0], error.code) from error
    if not found:
        raise Refused("it has no statement")


def _blocks(data: Given) -> Iterator[bytes]:
    """Yield a file from its first tag on; raises `Refused` where blocks open many more elements than they close."""
    depth, pieces = 0, chain([data.start.removeprefix(BOM_UTF8).lstrip()], islice(data, 1, None))
    for block in (one[at : at + BLOCK_BYTES] for one in pieces for at in range(0, len(one), BLOCK_BYTES)):
        others = sum(map(block.count, (b"/>", b"<?", b"<!")))
        depth += block.count(b"<") - 2 * block.count(b"</") - others
        if depth > DEPTH_MAX:
            raise Refused(f"its elements are nested more than {DEPTH_MAX} deep")
        yield block


def _require_no_dtd(data: Given) -> None:
    """Look at what stands before the first element, where alone a DTD may be, and at that."""

    def refuse(*_: object) -> None:
        raise Refused("it has a DTD, which no statement needs and which could make the reader fetch or grow")

    def end(tag: str, _: object) -> None:
        _require_statement(tag, data)
        raise _RootSeen

    parser = expat.ParserCreate(namespace_separator="}")
    parser.StartDoctypeDeclHandler = refuse
    parser.StartElementHandler = end
    try:
        for block in _blocks(data):
            parser.Parse(block)
        parser.Parse(b"", True)
    except _RootSeen:
        pass
    except expat.ExpatError as error:
        raise _damaged(error.lineno, error.code) from error


def _damaged(line: int, code: int) -> Refused:
    kind = Misread if code in OF_ENCODINGS else Refused
    return kind(f"line {line}: the XML is torn or damaged ({expat.ErrorString(code)})")


def _in_utf8(data: Given) -> Given:
    named = DECLARED.search(data.start.partition(b"?>")[0])
    encoding = named[1].decode() if named else "utf-8"
    try:
        return _undeclared(Decoded(data, encoding))
    except (LookupError, UnicodeError) as error:
        raise Refused(f"it is not in the encoding that it names, {encoding}") from error


def _undeclared(text: Iterable[str]) -> Given:
    return Given((one if at else DECLARATION.sub("", one, count=1)).encode() for at, one in enumerate(text))


def _require_statement(tag: str, data: Given) -> None:
    """Look at the first element, which may be an envelope, or have no namespace."""
    found = MESSAGE.search(tag)
    if found and found[0] in OTHER_MESSAGES:
        raise Refused(f"it is {found[0]}, {OTHER_MESSAGES[found[0]]}: take the statement of the day, camt.053")
    if not (found[0] == "camt.053" if found else STATEMENTS.encode() in data.start):
        raise Refused(f"it is {found[0] if found else 'XML'}, but no camt.053")


def _statement(parts: Element, lines: Lines, place: int, wanted: Wanted) -> Statement:
    where = f"statement {place} ({_text(parts, 'Id')})"
    balances: dict[str, list[Element]] = {}
    for one in parts.findall("Bal"):
        balances.setdefault(_text(one, "Tp/CdOrPrtry/Cd") or _text(one, "Tp/CdOrPrtry/Prtry"), []).append(one)
    pages = balances.get(BETWEEN_PAGES, [])
    opens = next((balances[code][0] for code in OPENS if code in balances), pages[0] if pages else None)
    closes = next((balances[code][-1] for code in CLOSES if code in balances), pages[-1] if pages else None)
    if opens is None or closes is None:
        raise Refused(f"{where} has no {'opening' if opens is None else 'closing'} balance")
    number = _text(parts, "Acct/Id/IBAN") or _text(parts, "Acct/Id/Othr/Id")
    try:
        opening = _amount(opens, f"{where}, opening balance", wanted)
    except OtherCurrency as other:
        return of_another(where, number, other)
    closing = _amount(closes, f"{where}, closing balance", wanted)
    counted = (_text(parts, one) for one in NUMBERS)
    sequence = next((int(one) for one in counted if one.isdecimal() and len(one) <= NUMBER_DIGITS_MAX), None)
    day, last_day = _day(opens, "Dt", where), _day(closes, "Dt", where)
    is_over = _text(opens, "Tp/CdOrPrtry/Cd") == CLOSED_BEFORE and all(line.day > day for line in lines)
    return Statement(where, number, opening, closing, lines, day, last_day, sequence, is_over)


def _with_reversals(told: Statement, reversals: Collection[int]) -> Statement:
    """Return a statement whose reversals have the side on which they move money. Some banks tell that of the entry that
    is taken back instead: the balances say which."""
    if not reversals:
        return told
    taken_back = sum(line.amount for place, line in enumerate(told.lines) if place in reversals)
    lacking = (told.closing or 0) - (told.opening or 0) - sum(line.amount for line in told.lines)
    if not taken_back or lacking != -2 * taken_back:
        return told
    lines = Lines(line._replace(amount=-line.amount) if at in reversals else line for at, line in enumerate(told.lines))
    return told._replace(lines=lines)


def _lines(entry: Element, number: int, statement: int, wanted: Wanted, until: str) -> list[Line]:
    """Return an entry as one line, or as one for each of its payments where it tells their amounts. until: the day of
    the statement, for entries without any."""
    where = f"entry {number} of statement {statement}"
    if (_text(entry, "Sts/Cd") or _text(entry, "Sts")).upper() not in ("BOOK", ""):
        return []  # pending, or for information
    amount = _amount(entry, where, wanted)
    told_day = next(filter(None, (_day_in(entry, one) for one in ("BookgDt", "ValDt", *DAYS_OF_PAYMENTS))), until)
    day = _read_day(told_day, where)
    common = [_text(entry, name) for name in ("NtryRef", "AcctSvcrRef")]
    common += [_text(one, name) for one in _all(entry, "NtryDtls/Btch") for name in ("PmtInfId", "MsgId")]
    told = _text(entry, "AddtlNtryInf")
    details = _all(entry, "NtryDtls/TxDtls")
    parts = [_part(one, amount, wanted) for one in details] if len(details) > 1 else []
    if parts and None not in parts and sum(part or 0 for part in parts) == amount:
        return [_line(day, part or 0, [one], common, told) for one, part in zip(details, parts, strict=True)]
    line, own = _line(day, amount, details, common, told), OWN.get(_text(entry, "BkTxCd/Domn/Fmly/SubFmlyCd"))
    return [line._replace(own=own) if own else line]


def _line(day: date, amount: int, details: list[Element], common: list[str], told: str) -> Line:
    references, text = _references(details, common), " ".join([*map(_words, details), told]).strip()
    remitted = [one for detail in details for one in _all(detail, "RmtInf/Strd")]
    more = [_text(one) for each in remitted for path in MORE_WORDS for one in _all(each, path)]
    more += [_text(one) for detail in details for one in _all(detail, "Refs/Prtry/Ref")]
    return Line(day, amount, references, " ".join([text, *more]).strip(), before=(references, text) if more else None)


def _part(detail: Element, total: int, wanted: Wanted) -> int | None:
    """Return what one payment has of an entry; None where it does not say so in the account's currency."""
    for path in ("Amt", "AmtDtls/TxAmt/Amt"):
        found = _find(detail, path)
        if found is not None and found.get("Ccy") == wanted.currency:
            try:
                units = units_of(found.text or "", wanted.scale)
            except ValueError:
                return None
            side = _text(detail, "CdtDbtInd").upper()
            return -units if side == "DBIT" or (not side and total < 0) else units
    return None


def _references(details: list[Element], common: list[str]) -> tuple[str, ...]:
    told = [{one.tag: _text(one) for one in refs} for detail in details for refs in detail.findall("Refs")]
    found = [refs[name] for name in REFERENCES for refs in told if name in refs]
    found += [_text(one) for detail in details for one in _all(detail, "RmtInf/Strd/CdtrRefInf/Ref")]
    return tuple(dict.fromkeys(one for one in [*found, *common] if one.upper() not in NO_REFERENCE))


def _words(detail: Element) -> str:
    told = [_text(one) for one in _all(detail, "RmtInf/Ustrd")]
    parties = [one for who in ("Dbtr", "Cdtr") for one in _all(detail, f"RltdPties/{who}")]
    names = [_text(one, path) for one in parties for path in ("Nm", "Pty/Nm")]
    return " ".join(one for one in [*told, *names, _text(detail, "AddtlTxInf")] if one)


def _amount(parent: Element, where: str, wanted: Wanted) -> int:
    """Return the signed amount of a balance or entry."""
    amount, side = _find(parent, "Amt"), _text(parent, "CdtDbtInd").upper()
    if amount is None or side not in ("CRDT", "DBIT"):
        raise Refused(f"{where} has no amount with its side")
    require_currency(amount.get("Ccy", ""), wanted, where)
    try:
        units = units_of(_text(amount).removeprefix("+"), wanted.scale)
    except ValueError as error:
        raise Refused(f"{where}: {error}") from error
    return units if side == "CRDT" else -units


def _day(parent: Element, name: str, where: str) -> date:
    return _read_day(_day_in(parent, name), where)


def _day_in(parent: Element, name: str) -> str:
    return _text(parent, f"{name}/Dt") or _text(parent, f"{name}/DtTm") or _text(parent, name)


def _read_day(text: str, where: str) -> date:
    try:
        return day_of(text)
    except ValueError as error:
        raise Refused(f"{where}: {error}") from error


@cache
def _names(path: str) -> list[str]:
    return path.split("/")


def _find(parent: Element, path: str) -> Element | None:
    """Return the first element of a path. One name at a time: ElementTree looks for these by machine code."""
    for name in _names(path):
        found = parent.find(name)
        if found is None:
            return None
        parent = found
    return parent


def _all(parent: Element, path: str) -> list[Element]:
    """Return all elements of a path."""
    found = [parent]
    for name in _names(path):
        found = [one for above in found for one in above.findall(name)]
    return found


def _text(parent: Element, path: str = "") -> str:
    found = _find(parent, path) if path else parent
    return "" if found is None or not found.text else clean(found.text)
