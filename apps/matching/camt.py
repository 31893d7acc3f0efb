"""Parses camt.053, the ISO 20022 account statement, in all of its versions."""

import re
from collections.abc import Collection, Iterable, Iterator
from datetime import date
from functools import cache
from itertools import chain, islice
from typing import Any, Final
from xml.etree.ElementTree import Element, ParseError, XMLPullParser
from xml.parsers import expat

from apps.matching.lines import (
    FEE_MARKER,
    INTEREST_MARKER,
    CurrencyMismatch,
    ParsedLine,
    ParsedLines,
    ParsedStatement,
    build_skipped_statement,
    require_currency,
)
from operations.files.amounts import AccountCurrency, parse_units
from operations.files.csv_tables import normalize_whitespace
from operations.files.dates import parse_day
from operations.files.decoding import EncodedText, split_into_chunks
from operations.files.errors import MatchingError
from operations.files.input_files import InputFile

MESSAGE_TYPE: Final = re.compile(r"\b[a-z]{4}\.[0-9]{3}\b")
"""Finds the ISO 20022 message type, such as camt.053, anywhere in an XML namespace, because some countries use their
own namespaces.
"""
OTHER_MESSAGES: Final = {"camt.052": "an interim report", "camt.054": "a notification of individual bookings"}
STATEMENT_MESSAGE_TAG: Final = "BkToCstmrStmt"
REMITTANCE_TEXT_PATHS: Final = ("RfrdDocInf/Nb", "AddtlRmtInf")
"""Paths within a structured remittance that hold the paid invoice numbers and the payer's message."""
REFERENCE_TAGS: Final = ("EndToEndId", "UETR", "TxId", "InstrId", "ChqNb", "PmtInfId", "MsgId", "AcctSvcrRef")
REFERENCE_PLACEHOLDERS: Final = frozenset({"", "NOTPROVIDED", "NONREF"})
CHARGE_MARKER_BY_CODE: Final = {"CHRG": FEE_MARKER, "FEES": FEE_MARKER, "COMM": FEE_MARKER, "INTR": INTEREST_MARKER}
"""The fee or interest marker for each sub-family of bank transaction code."""
PREVIOUS_CLOSING_CODE: Final = "PRCD"
OPENING_BALANCE_CODES, CLOSING_BALANCE_CODES = ("OPBD", PREVIOUS_CLOSING_CODE), ("CLBD",)
PAYMENT_DATE_PATHS: Final = tuple(
    f"NtryDtls/TxDtls/RltdDts/{element}" for element in ("IntrBkSttlmDt", "TxDtTm", "AccptncDtTm")
)
"""Paths of the payment dates that are used if an entry has no date of its own."""
SEQUENCE_NUMBER_TAGS: Final = ("ElctrncSeqNb", "LglSeqNb")
"""The elements that can hold the bank's statement number, in order of preference."""
NUMBER_DIGITS_MAX: Final = 18
INTERIM_BALANCE_CODE: Final = "ITBD"
TRUE_VALUES: Final = ("true", "1")
DECLARED_ENCODING: Final = re.compile(rb"""encoding\s*=\s*["']([A-Za-z0-9._-]+)""")
DECLARATION: Final = re.compile(r"\s*<\?xml[^>]*>")
BLOCK_BYTES: Final = 1 << 16
DEPTH_MAX: Final = 1000
"""Deepest nesting of elements that is accepted. The depth is only estimated, by counting tags."""


class _RootSeen(Exception):
    """Raised to stop the DTD check at the root element, because no DTD can follow it."""


def read_camt(
    data: InputFile, account_currency: AccountCurrency, encoding: str | None = None
) -> Iterator[ParsedStatement]:
    """Yield the statements in a camt.053 file. Raise `MatchingError` if the file is invalid.

    `encoding` overrules the encoding that the XML declares.
    """
    declaration = DECLARED_ENCODING.search(data.first_chunk.partition(b"?>")[0])
    chunks = split_into_chunks(EncodedText(data, encoding or (declaration[1].decode() if declaration else "utf-8")))
    data = InputFile(
        (chunk if index else DECLARATION.sub("", chunk, count=1)).encode() for index, chunk in enumerate(chunks)
    )
    _require_no_dtd(data)
    parser: XMLPullParser[Any] = XMLPullParser(("end",))
    statement_count = 0
    names: dict[str, str] = {}
    """Cache of local tag names by namespaced tag."""
    lines = ParsedLines()
    reversals = set[int]()
    """The indexes of the current statement's lines that reverse an earlier booking."""
    entries = 0
    currencies, statement_day = set[str](), ""
    """The currencies of the statement's balances, which precede its entries, and the date of the last balance."""
    try:
        for block in _read_blocks(data):
            parser.feed(block)
            events: Iterable[Any] = parser.read_events()
            for _, element in events:
                tag = element.tag
                name = names.get(tag) or names.setdefault(tag, tag.rpartition("}")[2])
                element.tag = name  # Lookups by plain tag are many times faster.
                if name == "Ntry":
                    entries += 1
                    if account_currency.currency.upper() in currencies or not currencies:
                        start_index = len(lines)
                        lines.extend(
                            _parse_entry(element, entries, statement_count + 1, account_currency, statement_day)
                        )
                        if _get_text(element, "RvslInd") in TRUE_VALUES:
                            reversals.update(range(start_index, len(lines)))
                    element.clear()
                elif name == "Bal":
                    amount = element.find("Amt")
                    currencies.add("" if amount is None else amount.get("Ccy", "").strip().upper())
                    statement_day = _find_day_text(element, "Dt") or statement_day
                elif name == "Stmt":
                    statement_count += 1
                    yield _fix_reversal_signs(
                        _parse_statement(element, lines, statement_count, account_currency), reversals
                    )
                    lines, entries = ParsedLines(), 0
                    reversals.clear()
                    currencies.clear()
                    element.clear()
        parser.close()
    except ParseError as error:
        raise _build_parse_error(error.position[0], error.code) from error
    if not statement_count:
        raise MatchingError("the file has no statement: export an end-of-day statement from the bank")


def _read_blocks(data: InputFile) -> Iterator[bytes]:
    """Yield the file in blocks from its first tag on. Raise `MatchingError` if elements are nested too deeply."""
    depth, chunks = 0, chain([data.first_chunk.lstrip()], islice(data, 1, None))
    for block in (
        chunk[offset : offset + BLOCK_BYTES] for chunk in chunks for offset in range(0, len(chunk), BLOCK_BYTES)
    ):
        non_nesting_count = sum(map(block.count, (b"/>", b"<?", b"<!")))
        depth += block.count(b"<") - 2 * block.count(b"</") - non_nesting_count
        if depth > DEPTH_MAX:
            raise MatchingError(
                f"the XML elements are nested more than {DEPTH_MAX} deep: export the statement from the bank again"
            )
        yield block


def _require_no_dtd(data: InputFile) -> None:
    """Refuse a file that has a DTD or is not a camt.053 message. Only the part up to the root element is parsed."""

    def refuse(*_: object) -> None:
        raise MatchingError(
            "the file has a DTD, which no statement needs and which could make the parser fetch files or exhaust "
            "memory: remove the DOCTYPE declaration"
        )

    def end(tag: str, _: object) -> None:
        _require_statement(tag, data)
        raise _RootSeen

    parser = expat.ParserCreate(namespace_separator="}")
    parser.StartDoctypeDeclHandler = refuse
    parser.StartElementHandler = end
    try:
        for block in _read_blocks(data):
            parser.Parse(block)
        parser.Parse(b"", True)
    except _RootSeen:
        pass
    except expat.ExpatError as error:
        raise _build_parse_error(error.lineno, error.code) from error


def _build_parse_error(line: int, code: int) -> MatchingError:
    return MatchingError(f"line {line}: the XML is truncated or damaged ({expat.ErrorString(code)})")


def _require_statement(tag: str, data: InputFile) -> None:
    """Check that the file is a camt.053 message. The root element may be an envelope or have no namespace."""
    message_type = MESSAGE_TYPE.search(tag)
    if message_type and message_type[0] in OTHER_MESSAGES:
        raise MatchingError(
            f"the file is {message_type[0]}, {OTHER_MESSAGES[message_type[0]]}: import the end-of-day statement, "
            "camt.053"
        )
    if not (message_type[0] == "camt.053" if message_type else STATEMENT_MESSAGE_TAG.encode() in data.first_chunk):
        raise MatchingError(
            f"the file is {message_type[0] if message_type else 'XML'}, not camt.053: import the end-of-day statement"
        )


def _parse_statement(
    statement_element: Element, lines: ParsedLines, statement_index: int, account_currency: AccountCurrency
) -> ParsedStatement:
    location = f"statement {statement_index} ({_get_text(statement_element, 'Id')})"
    balances: dict[str, list[Element]] = {}
    for balance in statement_element.findall("Bal"):
        balances.setdefault(
            _get_text(balance, "Tp/CdOrPrtry/Cd") or _get_text(balance, "Tp/CdOrPrtry/Prtry"), []
        ).append(balance)
    pages = balances.get(INTERIM_BALANCE_CODE, [])
    opening_element = next(
        (balances[code][0] for code in OPENING_BALANCE_CODES if code in balances), pages[0] if pages else None
    )
    closing_element = next(
        (balances[code][-1] for code in CLOSING_BALANCE_CODES if code in balances), pages[-1] if pages else None
    )
    if opening_element is None or closing_element is None:
        raise MatchingError(
            f"{location} has no {'opening' if opening_element is None else 'closing'} balance"
            ": export the statement from the bank again"
        )
    account_number = _get_text(statement_element, "Acct/Id/IBAN") or _get_text(statement_element, "Acct/Id/Othr/Id")
    try:
        opening_balance = _parse_amount(opening_element, f"{location}, opening balance", account_currency)
    except CurrencyMismatch as mismatch:
        return build_skipped_statement(location, account_number, mismatch)
    closing_balance = _parse_amount(closing_element, f"{location}, closing balance", account_currency)
    number_texts = (_get_text(statement_element, tag) for tag in SEQUENCE_NUMBER_TAGS)
    sequence = next((int(text) for text in number_texts if text.isdecimal() and len(text) <= NUMBER_DIGITS_MAX), None)
    day = _read_day(_find_day_text(opening_element, "Dt"), location)
    last_day = _read_day(_find_day_text(closing_element, "Dt"), location)
    is_over = _get_text(opening_element, "Tp/CdOrPrtry/Cd") == PREVIOUS_CLOSING_CODE and all(
        line.day > day for line in lines
    )
    return ParsedStatement(
        location, account_number, opening_balance, closing_balance, lines, day, last_day, sequence, is_over
    )


def _fix_reversal_signs(statement: ParsedStatement, reversals: Collection[int]) -> ParsedStatement:
    """Return the bank statement with each reversal line signed in the direction in which it moves money.

    Some banks give the direction of the original booking instead. The opening and closing balances show which
    convention the file uses.
    """
    if not reversals:
        return statement
    reversed_total = sum(line.amount for index, line in enumerate(statement.lines) if index in reversals)
    discrepancy = (statement.closing or 0) - (statement.opening or 0) - sum(line.amount for line in statement.lines)
    if not reversed_total or discrepancy != -2 * reversed_total:
        return statement
    lines = ParsedLines(
        line._replace(amount=-line.amount) if index in reversals else line for index, line in enumerate(statement.lines)
    )
    return statement._replace(lines=lines)


def _parse_entry(
    entry: Element, number: int, statement: int, account_currency: AccountCurrency, statement_day: str
) -> list[ParsedLine]:
    """Convert a camt.053 `Ntry` element (one booking) to a statement line, or to one line per payment if it lists the
    amounts of several payments.

    `statement_day` is used if the element has no date.
    """
    location = f"entry {number} of statement {statement}"
    if (_get_text(entry, "Sts/Cd") or _get_text(entry, "Sts")).upper() not in ("BOOK", ""):
        return []  # The entry is pending or informational.
    amount = _parse_amount(entry, location, account_currency)
    day_text = next(
        filter(None, (_find_day_text(entry, path) for path in ("BookgDt", "ValDt", *PAYMENT_DATE_PATHS))), statement_day
    )
    day = _read_day(day_text, location)
    common_references = [_get_text(entry, name) for name in ("NtryRef", "AcctSvcrRef")]
    common_references += [
        _get_text(element, name) for element in _find_all(entry, "NtryDtls/Btch") for name in ("PmtInfId", "MsgId")
    ]
    entry_text = _get_text(entry, "AddtlNtryInf")
    details = _find_all(entry, "NtryDtls/TxDtls")
    if len(details) > 1:
        parsed_amounts = [_parse_payment_amount(element, amount, account_currency) for element in details]
        amounts = [units for units in parsed_amounts if units is not None]
        if len(amounts) == len(details) and sum(amounts) == amount:
            return [
                _build_line(day, payment_amount, [element], common_references, entry_text)
                for element, payment_amount in zip(details, amounts, strict=True)
            ]
    line = _build_line(day, amount, details, common_references, entry_text)
    charge_marker = CHARGE_MARKER_BY_CODE.get(_get_text(entry, "BkTxCd/Domn/Fmly/SubFmlyCd"))
    return [line._replace(charge_marker=charge_marker) if charge_marker else line]


def _build_line(day: date, amount: int, details: list[Element], common: list[str], entry_text: str) -> ParsedLine:
    references = _collect_references(details, common)
    text = " ".join([*map(_collect_text, details), entry_text]).strip()
    remittances = [element for detail in details for element in _find_all(detail, "RmtInf/Strd")]
    extra_text = [
        _get_text(element)
        for remittance in remittances
        for path in REMITTANCE_TEXT_PATHS
        for element in _find_all(remittance, path)
    ]
    extra_text += [_get_text(element) for detail in details for element in _find_all(detail, "Refs/Prtry/Ref")]
    legacy_fields = (references, text) if extra_text else None
    return ParsedLine(day, amount, references, " ".join([text, *extra_text]).strip(), legacy_fields=legacy_fields)


def _parse_payment_amount(detail: Element, total: int, account_currency: AccountCurrency) -> int | None:
    """Return the signed amount of one payment within a batched camt.053 booking, or None if it is not given in the
    account's currency.
    """
    for path in ("Amt", "AmtDtls/TxAmt/Amt"):
        element = _find(detail, path)
        if element is not None and element.get("Ccy") == account_currency.currency:
            try:
                units = parse_units(element.text or "", account_currency.scale)
            except ValueError:
                return None
            side = _get_text(detail, "CdtDbtInd").upper()
            return -units if side == "DBIT" or (not side and total < 0) else units
    return None


def _collect_references(details: list[Element], common: list[str]) -> tuple[str, ...]:
    refs_by_detail = [
        {element.tag: _get_text(element) for element in refs} for detail in details for refs in detail.findall("Refs")
    ]
    references = [refs[name] for name in REFERENCE_TAGS for refs in refs_by_detail if name in refs]
    references += [
        _get_text(element) for detail in details for element in _find_all(detail, "RmtInf/Strd/CdtrRefInf/Ref")
    ]
    return tuple(dict.fromkeys(text for text in references + common if text.upper() not in REFERENCE_PLACEHOLDERS))


def _collect_text(detail: Element) -> str:
    messages = [_get_text(element) for element in _find_all(detail, "RmtInf/Ustrd")]
    parties = [element for role in ("Dbtr", "Cdtr") for element in _find_all(detail, f"RltdPties/{role}")]
    names = [_get_text(element, path) for element in parties for path in ("Nm", "Pty/Nm")]
    return " ".join(text for text in [*messages, *names, _get_text(detail, "AddtlTxInf")] if text)


def _parse_amount(parent: Element, location: str, account_currency: AccountCurrency) -> int:
    """Return the signed amount of a camt.053 balance or booking element, in minor units."""
    amount, side = _find(parent, "Amt"), _get_text(parent, "CdtDbtInd").upper()
    if amount is None or side not in ("CRDT", "DBIT"):
        raise MatchingError(
            f"{location} is missing its amount or its debit/credit indicator: export the statement from the bank again"
        )
    require_currency(amount.get("Ccy", ""), account_currency, location)
    try:
        units = parse_units(_get_text(amount).removeprefix("+"), account_currency.scale)
    except ValueError as error:
        raise MatchingError(f"{location}: {error}") from error
    return units if side == "CRDT" else -units


def _find_day_text(parent: Element, name: str) -> str:
    return _get_text(parent, f"{name}/Dt") or _get_text(parent, f"{name}/DtTm") or _get_text(parent, name)


def _read_day(text: str, location: str) -> date:
    try:
        return parse_day(text)
    except ValueError as error:
        raise MatchingError(f"{location}: {error}") from error


@cache
def _split_path(path: str) -> list[str]:
    return path.split("/")


def _find(parent: Element, path: str) -> Element | None:
    """Return the first XML element at a slash-separated path, or None.

    The lookup goes one tag at a time, because ElementTree does that quickly in C.
    """
    for name in _split_path(path):
        element = parent.find(name)
        if element is None:
            return None
        parent = element
    return parent


def _find_all(parent: Element, path: str) -> list[Element]:
    """Return all XML elements at a slash-separated path below `parent`."""
    elements = [parent]
    for name in _split_path(path):
        elements = [element for ancestor in elements for element in ancestor.findall(name)]
    return elements


def _get_text(parent: Element, path: str = "") -> str:
    element = _find(parent, path) if path else parent
    return "" if element is None or not element.text else normalize_whitespace(element.text)
