"""Parses camt.053, the ISO 20022 account statement, in all of its versions."""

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
"""Finds the message type within a namespace, because some countries use their own namespaces."""
OTHER_MESSAGES: Final = {"camt.052": "an interim report", "camt.054": "a notification of individual bookings"}
STATEMENTS: Final = "BkToCstmrStmt"
MORE_WORDS: Final = ("RfrdDocInf/Nb", "AddtlRmtInf")
"""Paths within a structured remittance that hold the paid invoice numbers and the payer's message."""
REFERENCES: Final = ("EndToEndId", "UETR", "TxId", "InstrId", "ChqNb", "PmtInfId", "MsgId", "AcctSvcrRef")
NO_REFERENCE: Final = frozenset({"", "NOTPROVIDED", "NONREF"})
OWN: Final = {"CHRG": FEE, "FEES": FEE, "COMM": FEE, "INTR": INTEREST}
"""The fee or interest marker for each sub-family of bank transaction code."""
CLOSED_BEFORE: Final = "PRCD"
OPENS, CLOSES = ("OPBD", CLOSED_BEFORE), ("CLBD",)
DAYS_OF_PAYMENTS: Final = tuple(
    f"NtryDtls/TxDtls/RltdDts/{element}" for element in ("IntrBkSttlmDt", "TxDtTm", "AccptncDtTm")
)
"""Paths of the payment dates that are used if an entry has no date of its own."""
NUMBERS: Final = ("ElctrncSeqNb", "LglSeqNb")
"""The elements that can hold the bank's statement number, in order of preference."""
NUMBER_DIGITS_MAX: Final = 18
BETWEEN_PAGES: Final = "ITBD"
YES: Final = ("true", "1")
DECLARED: Final = re.compile(rb"""encoding\s*=\s*["']([A-Za-z0-9._-]+)""")
OF_ENCODINGS: Final = frozenset(
    expat.errors.codes[element]
    for element in (
        expat.errors.XML_ERROR_INVALID_TOKEN,
        expat.errors.XML_ERROR_PARTIAL_CHAR,
        expat.errors.XML_ERROR_UNKNOWN_ENCODING,
        expat.errors.XML_ERROR_INCORRECT_ENCODING,
    )
)
"""The expat error codes that suggest that a file was read in the wrong encoding."""
DECLARATION: Final = re.compile(r"\s*<\?xml[^>]*>")
BLOCK_BYTES: Final = 1 << 16
DEPTH_MAX: Final = 1000
"""Deepest nesting of elements that is accepted. The depth is only estimated, by counting tags."""


class Misread(Refused):
    """The XML is damaged, or is not in the encoding that it declares."""


class _RootSeen(Exception):
    """Raised to stop the DTD check at the root element, because no DTD can follow it."""


def read_text(text: Iterable[str], wanted: Wanted) -> Iterator[Statement]:
    """Yield the statements of an already decoded file whose XML declaration names the wrong encoding."""
    return read_camt(_undeclared(text), wanted)


def read_camt(data: Given, wanted: Wanted) -> Iterator[Statement]:
    """Yield the statements in a camt.053 file. Raise `MatchingError` if the file is invalid.

    `data` holds the raw bytes, because XML declares its own encoding.
    """
    try:
        _require_no_dtd(data)
    except (LookupError, ValueError):  # The encoding is unknown, or multi-byte, which expat does not support.
        data = _in_utf8(data)
        _require_no_dtd(data)
    parser: XMLPullParser[Any] = XMLPullParser(("end",))
    statement_count = 0
    names: dict[str, str] = {}
    """Cache of local tag names by namespaced tag."""
    lines = Lines()
    reversals = set[int]()
    """The indexes of the lines that are reversals."""
    entries = 0
    currencies, statement_day = set[str](), ""
    """The currencies of the statement's balances, which precede its entries, and the date of the last balance."""
    try:
        for block in _blocks(data):
            parser.feed(block)
            events: Iterable[Any] = parser.read_events()
            for _, element in events:
                tag = element.tag
                name = names.get(tag) or names.setdefault(tag, tag.rpartition("}")[2])
                element.tag = name  # Lookups by plain tag are many times faster.
                if name == "Ntry":
                    entries += 1
                    if wanted.currency.upper() in currencies or not currencies:
                        first = len(lines)
                        lines.extend(_lines(element, entries, statement_count + 1, wanted, statement_day))
                        if _text(element, "RvslInd") in YES:
                            reversals.update(range(first, len(lines)))
                    element.clear()
                elif name == "Bal":
                    amount = element.find("Amt")
                    currencies.add("" if amount is None else amount.get("Ccy", "").strip().upper())
                    statement_day = _day_in(element, "Dt") or statement_day
                elif name == "Stmt":
                    statement_count += 1
                    yield _with_reversals(_statement(element, lines, statement_count, wanted), reversals)
                    lines, entries = Lines(), 0
                    reversals.clear()
                    currencies.clear()
                    element.clear()
        parser.close()
    except ParseError as error:
        raise _damaged(error.position[0], error.code) from error
    if not statement_count:
        raise Refused("it has no statement")


def _blocks(data: Given) -> Iterator[bytes]:
    """Yield the file in blocks from its first tag on. Raise `MatchingError` if elements are nested too deeply."""
    depth, chunks = 0, chain([data.start.removeprefix(BOM_UTF8).lstrip()], islice(data, 1, None))
    for block in (
        chunk[offset : offset + BLOCK_BYTES] for chunk in chunks for offset in range(0, len(chunk), BLOCK_BYTES)
    ):
        others = sum(map(block.count, (b"/>", b"<?", b"<!")))
        depth += block.count(b"<") - 2 * block.count(b"</") - others
        if depth > DEPTH_MAX:
            raise Refused(f"its elements are nested more than {DEPTH_MAX} deep")
        yield block


def _require_no_dtd(data: Given) -> None:
    """Refuse a file that has a DTD or is not a camt.053 message. Only the part up to the root element is parsed."""

    def refuse(*_: object) -> None:
        raise Refused(
            "it has a DTD, which no statement needs and which could make the parser fetch files or exhaust memory"
        )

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
    return kind(f"line {line}: the XML is truncated or damaged ({expat.ErrorString(code)})")


def _in_utf8(data: Given) -> Given:
    declaration = DECLARED.search(data.start.partition(b"?>")[0])
    encoding = declaration[1].decode() if declaration else "utf-8"
    try:
        return _undeclared(Decoded(data, encoding))
    except (LookupError, UnicodeError) as error:
        raise Refused(f"it is not in the encoding that it names, {encoding}") from error


def _undeclared(text: Iterable[str]) -> Given:
    return Given((chunk if index else DECLARATION.sub("", chunk, count=1)).encode() for index, chunk in enumerate(text))


def _require_statement(tag: str, data: Given) -> None:
    """Check that the file is a camt.053 message. The root element may be an envelope or have no namespace."""
    message_type = MESSAGE.search(tag)
    if message_type and message_type[0] in OTHER_MESSAGES:
        raise Refused(
            f"it is {message_type[0]}, {OTHER_MESSAGES[message_type[0]]}: import the end-of-day statement, camt.053"
        )
    if not (message_type[0] == "camt.053" if message_type else STATEMENTS.encode() in data.start):
        raise Refused(f"it is {message_type[0] if message_type else 'XML'}, not camt.053")


def _statement(parts: Element, lines: Lines, place: int, wanted: Wanted) -> Statement:
    location = f"statement {place} ({_text(parts, 'Id')})"
    balances: dict[str, list[Element]] = {}
    for balance in parts.findall("Bal"):
        balances.setdefault(_text(balance, "Tp/CdOrPrtry/Cd") or _text(balance, "Tp/CdOrPrtry/Prtry"), []).append(
            balance
        )
    pages = balances.get(BETWEEN_PAGES, [])
    opens = next((balances[code][0] for code in OPENS if code in balances), pages[0] if pages else None)
    closes = next((balances[code][-1] for code in CLOSES if code in balances), pages[-1] if pages else None)
    if opens is None or closes is None:
        raise Refused(f"{location} has no {'opening' if opens is None else 'closing'} balance")
    number = _text(parts, "Acct/Id/IBAN") or _text(parts, "Acct/Id/Othr/Id")
    try:
        opening = _amount(opens, f"{location}, opening balance", wanted)
    except OtherCurrency as mismatch:
        return of_another(location, number, mismatch)
    closing = _amount(closes, f"{location}, closing balance", wanted)
    number_texts = (_text(parts, tag) for tag in NUMBERS)
    sequence = next((int(text) for text in number_texts if text.isdecimal() and len(text) <= NUMBER_DIGITS_MAX), None)
    day, last_day = _day(opens, "Dt", location), _day(closes, "Dt", location)
    is_over = _text(opens, "Tp/CdOrPrtry/Cd") == CLOSED_BEFORE and all(line.day > day for line in lines)
    return Statement(location, number, opening, closing, lines, day, last_day, sequence, is_over)


def _with_reversals(told: Statement, reversals: Collection[int]) -> Statement:
    """Return the statement with each reversal signed in the direction that it moves money.

    Some banks give the direction of the reversed entry instead. The balances show which convention the file uses.
    """
    if not reversals:
        return told
    reversed_total = sum(line.amount for index, line in enumerate(told.lines) if index in reversals)
    discrepancy = (told.closing or 0) - (told.opening or 0) - sum(line.amount for line in told.lines)
    if not reversed_total or discrepancy != -2 * reversed_total:
        return told
    lines = Lines(
        line._replace(amount=-line.amount) if index in reversals else line for index, line in enumerate(told.lines)
    )
    return told._replace(lines=lines)


def _lines(entry: Element, number: int, statement: int, wanted: Wanted, until: str) -> list[Line]:
    """Convert an entry to one line, or to one line per payment if it gives their amounts.

    `statement_day` is used if the entry has no date.
    """
    location = f"entry {number} of statement {statement}"
    if (_text(entry, "Sts/Cd") or _text(entry, "Sts")).upper() not in ("BOOK", ""):
        return []  # The entry is pending or informational.
    amount = _amount(entry, location, wanted)
    day_text = next(filter(None, (_day_in(entry, path) for path in ("BookgDt", "ValDt", *DAYS_OF_PAYMENTS))), until)
    day = _read_day(day_text, location)
    common = [_text(entry, name) for name in ("NtryRef", "AcctSvcrRef")]
    common += [_text(element, name) for element in _all(entry, "NtryDtls/Btch") for name in ("PmtInfId", "MsgId")]
    entry_text = _text(entry, "AddtlNtryInf")
    details = _all(entry, "NtryDtls/TxDtls")
    parts = [_part(element, amount, wanted) for element in details] if len(details) > 1 else []
    if parts and None not in parts and sum(part or 0 for part in parts) == amount:
        return [
            _line(day, part or 0, [element], common, entry_text) for element, part in zip(details, parts, strict=True)
        ]
    line, charge_marker = (
        _line(day, amount, details, common, entry_text),
        OWN.get(_text(entry, "BkTxCd/Domn/Fmly/SubFmlyCd")),
    )
    return [line._replace(own=charge_marker) if charge_marker else line]


def _line(day: date, amount: int, details: list[Element], common: list[str], told: str) -> Line:
    references, text = _references(details, common), " ".join([*map(_words, details), told]).strip()
    remitted = [element for detail in details for element in _all(detail, "RmtInf/Strd")]
    extra_text = [
        _text(element) for remittance in remitted for path in MORE_WORDS for element in _all(remittance, path)
    ]
    extra_text += [_text(element) for detail in details for element in _all(detail, "Refs/Prtry/Ref")]
    return Line(
        day,
        amount,
        references,
        " ".join([text, *extra_text]).strip(),
        before=(references, text) if extra_text else None,
    )


def _part(detail: Element, total: int, wanted: Wanted) -> int | None:
    """Return the signed amount of one payment within an entry, or None if it is not given in the account's currency."""
    for path in ("Amt", "AmtDtls/TxAmt/Amt"):
        element = _find(detail, path)
        if element is not None and element.get("Ccy") == wanted.currency:
            try:
                units = units_of(element.text or "", wanted.scale)
            except ValueError:
                return None
            side = _text(detail, "CdtDbtInd").upper()
            return -units if side == "DBIT" or (not side and total < 0) else units
    return None


def _references(details: list[Element], common: list[str]) -> tuple[str, ...]:
    refs_by_detail = [
        {element.tag: _text(element) for element in refs} for detail in details for refs in detail.findall("Refs")
    ]
    references = [refs[name] for name in REFERENCES for refs in refs_by_detail if name in refs]
    references += [_text(element) for detail in details for element in _all(detail, "RmtInf/Strd/CdtrRefInf/Ref")]
    return tuple(
        dict.fromkeys(reference for reference in [*references, *common] if reference.upper() not in NO_REFERENCE)
    )


def _words(detail: Element) -> str:
    messages = [_text(element) for element in _all(detail, "RmtInf/Ustrd")]
    parties = [element for role in ("Dbtr", "Cdtr") for element in _all(detail, f"RltdPties/{role}")]
    names = [_text(element, path) for element in parties for path in ("Nm", "Pty/Nm")]
    return " ".join(text for text in [*messages, *names, _text(detail, "AddtlTxInf")] if text)


def _amount(parent: Element, where: str, wanted: Wanted) -> int:
    """Return the signed amount of a balance or an entry, in minor units."""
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
    """Return the first element at a path. The lookup goes one tag at a time, because ElementTree does that in C."""
    for name in _names(path):
        element = parent.find(name)
        if element is None:
            return None
        parent = element
    return parent


def _all(parent: Element, path: str) -> list[Element]:
    """Return all elements at a path."""
    elements = [parent]
    for name in _names(path):
        elements = [element for ancestor in elements for element in ancestor.findall(name)]
    return elements


def _text(parent: Element, path: str = "") -> str:
    element = _find(parent, path) if path else parent
    return "" if element is None or not element.text else clean(element.text)
