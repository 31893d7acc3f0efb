"""From the bytes of a file to its text, and what kind of file it is: by its content, which its name must not deny."""

import codecs
import re
from collections.abc import Iterator
from itertools import chain
from pathlib import PurePath
from typing import Final

from apps.matching.input_files import PIECE_BYTES, Given
from apps.matching.lines import Refused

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


class Decoded:
    """The text of a file, decoded a piece at a time: whole, it would take up to four times the file's size."""

    def __init__(self, data: Given, encoding: str) -> None:
        """Raises `UnicodeError` with the line that is not in the encoding, and `LookupError` if there is none such."""
        self._data, self._encoding = data, encoding
        self.length, self.last, self.is_blank = 0, "", True
        """Without `ENDS`; its last character."""
        seen = 0
        for piece in self._decoded():
            if bare := piece.rstrip(ENDS):
                self.length, self.last = seen + len(bare), bare[-1]
                self.is_blank &= bare.isspace()
            seen += len(piece)

    def __iter__(self) -> Iterator[str]:
        """Yield the pieces, which may end anywhere."""
        left = self.length
        for piece in self._decoded():
            yield piece[:left]
            left -= min(left, len(piece))

    def _decoded(self) -> Iterator[str]:
        b"a".decode(self._encoding, "ignore")  # refuses codecs that are not of texts
        decoder, line = codecs.getincrementaldecoder(self._encoding)(), 1
        for piece in chain(self._data, [None]):
            try:
                text = decoder.decode(piece or b"", piece is None)
            except UnicodeError as error:
                before = error.object[: error.start] if isinstance(error, UnicodeDecodeError) else b""
                raise UnicodeError(line + before.count(b"\n")) from error
            line += text.count("\n")
            yield text


Text = str | Decoded


def text_of(data: Given, encoding: str | None = None) -> Decoded:
    """Return the text of a file; raises `Refused` where its code page would have to be guessed."""
    first = data.start
    for start, what in PACKED.items():
        if first.startswith(start):
            raise Refused(f"it is {what}")
    named = marked(first)
    is_said = encoding and encoding.lower().replace("-", "") != "utf16"  # which leaves the order of bytes open
    chosen = named or (is_said and encoding) or _unmarked(first)
    try:
        text = Decoded(data, chosen)
    except LookupError as error:
        raise Refused(f"there is no encoding {chosen}") from error
    except UnicodeError as error:
        if named or encoding:
            raise Refused(f"line {error} is not {chosen}: the file is damaged, or in another encoding") from error
        raise Refused(f"line {error} is not UTF-8: name its code page, such as --encoding cp1252") from error
    if text.is_blank:
        raise Refused("it is empty")
    return text


def start_of(text: Text) -> str:
    """Return the beginning of a text."""
    return text[:PIECE_BYTES] if isinstance(text, str) else next(iter(text))


def last_of(text: Text) -> str:
    """Return its last character."""
    return text[-1:] if isinstance(text, str) else text.last


def pieces_of(text: Text) -> Iterator[str]:
    """Yield a text in pieces that end with a line: a list of all its lines takes several times its memory."""
    rest = ""
    for piece in [text] if isinstance(text, str) else text:
        rest, start = rest + piece, 0
        ends = "\n" if "\n" in rest else "\r"
        while end := rest.find(ends, start + PIECE_CHARACTERS, -1) + 1:  # a last \r may be half of an end
            yield rest[start:end]
            start = end
        rest = rest[start:]
    if rest:
        yield rest


def lines_of_text(text: Text) -> Iterator[str]:
    """Yield the lines of a text, without their ends."""
    return (line for piece in pieces_of(text) for line in piece.splitlines())


def marked(data: bytes) -> str | None:
    """Return the encoding that a byte-order mark names."""
    return next((name for mark, name in BOMS if data.startswith(mark)), None)


def encoding_of(start: bytes) -> str:
    """Return the Unicode encoding that the first bytes of a file suggest."""
    return marked(start) or _unmarked(start)


def _unmarked(data: bytes) -> str:
    """Return the encoding of text without a mark: each second byte of Latin text in UTF-16 is zero."""
    start = data[:200]
    if start.count(0) * 3 > len(start):
        return "utf-16-le" if start[1:2] == b"\0" else "utf-16-be"
    return "utf-8"
