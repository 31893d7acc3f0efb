"""From the bytes of a file to its text, and what kind of file it is: by its content, which its name must not deny."""

import codecs
import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Final

from matching.lines import Refused

BOMS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # begins as that of UTF-16 does
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
PACKED: Final = {
    b"PK\x03\x04": "an Excel workbook or a ZIP archive: save it as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook: save it as CSV",
    b"%PDF": "a PDF: ask for camt.053, MT940 or CSV",
    b"\x1f\x8b": "packed with gzip: unpack it",
}
ENDS: Final = "\x1a\0"
"""What old programs write behind the last line."""
PIECE_CHARACTERS: Final = 1 << 16
CAMT, MT940, BAI2, CSV = "camt.053", "MT940", "BAI2", "CSV"
MT940_BEGINS: Final = re.compile(r"\{[14]:|:[0-9]{2}[A-Z]?:|:940:")
NAMED: Final = {
    ".xml": CAMT,
    ".camt": CAMT,
    ".sta": MT940,
    ".940": MT940,
    ".mt940": MT940,
    ".bai": BAI2,
    ".bai2": BAI2,
    ".csv": CSV,
    ".tsv": CSV,
}
"""Other endings, such as .txt, promise nothing."""


def format_of(name: str, start: str) -> str:
    """Return the format of a file's beginning; raises `Refused` if its name says another one."""
    text = start.lstrip().lstrip("\x01\x02").lstrip()
    if text.startswith("<"):
        found = CAMT
    elif text.startswith("01,"):
        found = BAI2
    elif MT940_BEGINS.match(text) or "\n:61:" in start or "\n:60F:" in start:
        found = MT940
    else:
        found = CSV
    named = NAMED.get(PurePath(name).suffix.lower(), found)
    if named != found:
        raise Refused(f"its name says {named} and its content {found}: rename it, or take the right file")
    return found


def text_of(data: bytes, encoding: str | None = None) -> str:
    """Return the text of a file; raises `Refused` where its code page would have to be guessed."""
    for start, what in PACKED.items():
        if data.startswith(start):
            raise Refused(f"it is {what}")
    named = marked(data)
    chosen = named or encoding or _unmarked(data)
    try:
        text = data.decode(chosen)
    except LookupError as error:
        raise Refused(f"there is no encoding {chosen}") from error
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        if named or encoding:
            raise Refused(f"line {line} is not {chosen}: the file is damaged, or in another encoding") from error
        raise Refused(f"line {line} is not UTF-8: name its code page, such as --encoding cp1252") from error
    text = text.rstrip(ENDS)
    if not text or text.isspace():
        raise Refused("it is empty")
    return text


def pieces_of(text: str) -> Iterator[str]:
    """Yield a text in pieces that end with a line: a list of all its lines takes several times its memory."""
    start, ends = 0, "\n" if "\n" in text else "\r"
    while start < len(text):
        end = text.find(ends, start + PIECE_CHARACTERS) + 1 or len(text)
        yield text[start:end]
        start = end


def lines_of_text(text: str) -> Iterator[str]:
    """Yield the lines of a text, without their ends."""
    return (line for piece in pieces_of(text) for line in piece.splitlines())


def marked(data: bytes) -> str | None:
    """Return the encoding that a byte-order mark names."""
    return next((name for mark, name in BOMS if data.startswith(mark)), None)


def _unmarked(data: bytes) -> str:
    """Return the encoding of text without a mark: each second byte of Latin text in UTF-16 is zero."""
    start = data[:200]
    if start.count(0) * 3 > len(start):
        return "utf-16-le" if start[1:2] == b"\0" else "utf-16-be"
    return "utf-8"
