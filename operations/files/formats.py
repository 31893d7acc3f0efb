"""Recognizes well-known file formats, to choose a reader and to name the format of a refused file."""

import re
from collections.abc import Collection
from pathlib import PurePath
from typing import Final

from operations.files.errors import MatchingError

BINARY_FORMAT_MESSAGES: Final = {
    b"PK\x03\x04": "an Excel workbook of another type than .xlsx, or a ZIP archive: save it as .xlsx, or unpack it",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook: save it as .xlsx without a password, or as CSV",
    b"%PDF": "a PDF: ask for camt.053, MT940 or CSV",
    b"\x1f\x8b": "compressed with gzip: unpack it",
}
CAMT, MT940, BAI2, CSV = "camt.053", "MT940", "BAI2", "CSV"
MT940_START: Final = re.compile(r"\{[14]:|:[0-9]{2}[A-Z]?:|:940:")
_EXTENSIONS: Final = {CAMT: ".xml .camt", MT940: ".sta .940 .mt940", BAI2: ".bai .bai2", CSV: ".csv .tsv"}
"""The file extensions that imply each format. Other extensions, such as .txt, allow any format."""
START_BYTES: Final = 1 << 14
"""The number of bytes at the start of a file that are examined to recognize its format."""
_CONTAINERS: Final = {magic: message.partition(":")[0] for magic, message in BINARY_FORMAT_MESSAGES.items()}
_BINARY: Final = _CONTAINERS | {b"PAR1": "Parquet", b"SQLite format 3": "SQLite", b"7z\xbc\xaf": "a 7-Zip archive"}
_ISO_20022: Final = re.compile(r"""xmlns[^=<>]{0,40}=\s*["'][^"']*?\b(?!head)([a-z]{4}\.\d{3})\.\d{3}\.\d{2}""")
_SWIFT_HEADER: Final = re.compile(r"\{1:[^}]*\}\s*\{2:[IO]([0-9]{3})")
_SWIFT_FIELDS: Final = {"60F": MT940, "60M": MT940, "34F": "MT942", "28D": "MT101", "23B": "MT103"}
_ELEMENT: Final = r"<(?:\w+:)?"
_XML: Final = {
    "OFX": r"<\?OFX\b|<OFX>",
    "pain.001": _ELEMENT + r"CstmrCdtTrfInitn\b",
    "pain.002": _ELEMENT + r"CstmrPmtStsRpt\b",
    "pain.008": _ELEMENT + r"CstmrDrctDbtInitn\b",
    "pacs.008": _ELEMENT + r"FIToFICstmrCdtTrf\b",
    "camt.052": _ELEMENT + r"BkToCstmrAcctRpt\b",
    "camt.053": _ELEMENT + r"BkToCstmrStmt\b",
    "camt.054": _ELEMENT + r"BkToCstmrDbtCdtNtfctn\b",
    "an Excel XML workbook": r"urn:schemas-microsoft-com:office:spreadsheet",
    "HTML": r"(?i)<!doctype html|<html\b",
}
"""The patterns of XML formats, which may match anywhere in the start of a file."""
_TEXT: Final = {
    "OFX": r"OFXHEADER\s*:",
    "QIF": r"(?i)!(?:Type:|Account\s*[\r\n]|Option:)",
    "QuickBooks IIF": r"!(?:TRNS|HDR|ACCNT)\t",
    "NACHA": r"1[0-9]{2}[ 0-9][0-9]{9}.{10}[0-9]{6}.{5}094",
    "ABA (Australian direct entry)": r"0 {17}[0-9]{2}[A-Z]{3}",
    "Bacs Standard 18": r"VOL1.{70,}\s*HDR1",
    "CODA": r"00000[0-9]{9}05[ D]",
    "CFONB 120": r"01[0-9]{5}.{4}[0-9]{5}[A-Z]{3}[0-9]",
    "Norma 43": r"11[0-9]{30}[12][0-9]{17}",
    "DTAUS": r"0128A[GL][KB]",
    "EDIFACT": r"UNA.{6}\s*UNB|UNB\+UNO",
    "ANSI X12": r"ISA(\W)[0-9]{2}\1",
    "DATEV": r'"?(?:EXTF|DTVF)"?;[0-9]{3};',
    "PGP-encrypted": r"-----BEGIN PGP MESSAGE",
    "JSON": r'(?:\[\s*)?\{\s*"',
    BAI2: r"01,[^\r\n]*[\r\n]+\s*(?:02|88),",
}
"""Regular expressions that identify text formats by the first characters of a file, keyed by format name."""


def is_workbook(start: bytes) -> bool:
    """Return whether a file starts as a ZIP archive with the parts of an .xlsx workbook."""
    return start.startswith(b"PK\x03\x04") and re.search(rb"xl/(?:workbook|worksheets/\w+)\.xml", start) is not None


def detect_format(name: str, start: str) -> str:
    """Return the format of a statement's text. Raises `MatchingError` if the file's name implies another format."""
    text, suffix = start.lstrip().lstrip("\x01\x02").lstrip(), PurePath(name).suffix.lower()
    is_mt940 = MT940_START.match(text) or "\n:61:" in start or "\n:60F:" in start
    actual = CAMT if text.startswith("<") else BAI2 if text.startswith("01,") else MT940 if is_mt940 else CSV
    if (implied := next((key for key, endings in _EXTENSIONS.items() if suffix in endings.split()), actual)) != actual:
        advice = "rename it, or use the right file"
        raise MatchingError(f"the file's name implies {implied}, but its content is {actual}: {advice}")
    return actual


def detect_format_name(start: bytes) -> str | None:
    """Return the name of the format of a file that starts with these bytes, or None for tables and unknown ones."""
    if name := next((name for magic, name in _BINARY.items() if start.startswith(magic)), None):
        return None if is_workbook(start) else name
    text = start[:START_BYTES].decode("utf-8-sig", "replace").lstrip("\x01\x02 \t\r\n")
    if text.startswith("<"):
        if namespace := _ISO_20022.search(text):
            return namespace[1]
        return next((name for name, pattern in _XML.items() if re.search(pattern, text)), None)
    if header := _SWIFT_HEADER.match(text):
        return f"MT{header[1]}"
    if MT940_START.match(text):
        return next((name for field, name in _SWIFT_FIELDS.items() if f"\n:{field}:" in f"\n{text}"), MT940)
    return next((name for name, pattern in _TEXT.items() if re.match(pattern, text)), None)


def explain_wrong_format(start: bytes, expected: str, refusal: str = "", readable: Collection[str] = ()) -> str | None:
    """Return why a file in a known format is refused, unless it is `readable` or the reader's `refusal` names it."""
    name = detect_format_name(start)
    if name is None or name in readable or refusal.startswith(f"the file is {name}"):
        return None
    return f"the file is {name}, a format that this command does not read: export it as {expected}"
