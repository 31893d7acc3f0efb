"""Decodes a file's bytes to text, and detects the statement format from its contents."""

import codecs
import json
import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Final

from operations.files.errors import MatchingError
from operations.files.input_files import CHUNK_BYTES, InputFile
from operations.files.workbooks import convert_workbook, is_workbook

MARKED_ENCODINGS: Final = ("utf-8-sig", "utf-16", "utf-32")
"""The results of `json.detect_encoding` for text that starts with a byte-order mark."""
BINARY_FORMAT_MESSAGES: Final = {
    b"PK\x03\x04": "an Excel workbook of another type than .xlsx, or a ZIP archive: save it as .xlsx, or unpack it",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook: save it as .xlsx without a password, or as CSV",
    b"%PDF": "a PDF: ask for camt.053, MT940 or CSV",
    b"\x1f\x8b": "compressed with gzip: unpack it",
}
TRAILING_PADDING: Final = "\x1a\0"
"""Characters that old programs append after the last line."""
CHUNK_CHARACTERS: Final = 1 << 16
CAMT, MT940, BAI2, CSV = "camt.053", "MT940", "BAI2", "CSV"
MT940_START: Final = re.compile(r"\{[14]:|:[0-9]{2}[A-Z]?:|:940:")
FORMAT_BY_EXTENSION: Final = {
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
"""The format that each file extension implies. Other extensions, such as .txt, allow any format."""


def detect_format(name: str, start: str) -> str:
    """Return the statement format (camt.053, MT940, BAI2 or CSV) that the first characters of a file indicate.

    Raise `MatchingError` if the file's extension implies another format.
    """
    text = start.lstrip().lstrip("\x01\x02").lstrip()
    if text.startswith("<"):
        detected_format = CAMT
    elif text.startswith("01,"):
        detected_format = BAI2
    elif MT940_START.match(text) or "\n:61:" in start or "\n:60F:" in start:
        detected_format = MT940
    else:
        detected_format = CSV
    implied_format = FORMAT_BY_EXTENSION.get(PurePath(name).suffix.lower(), detected_format)
    if implied_format != detected_format:
        raise MatchingError(
            f"the file's name implies {implied_format}, but its content is {detected_format}: rename it, or use the "
            "right file"
        )
    return detected_format


class DecodedText:
    """A file's text, decoded one chunk at a time, because the whole text could take four times the file's size."""

    def __init__(self, data: InputFile, encoding: str) -> None:
        """Check that the data decodes.

        Raise `UnicodeError` with the number of the first bad line, or `LookupError` for an unknown encoding.
        """
        self._data, self._encoding = data, encoding
        self.length, self.last_character, self.is_blank = 0, "", True
        """The decoded text's length, its last character and whether it is all whitespace, ignoring
        `TRAILING_PADDING`.
        """
        b"a".decode(encoding, "ignore")  # Rejects codecs that are not text encodings.
        characters_seen, line = 0, 1
        try:
            for chunk in codecs.iterdecode(data, encoding):
                if bare := chunk.rstrip(TRAILING_PADDING):
                    self.length, self.last_character = characters_seen + len(bare), bare[-1]
                    self.is_blank &= bare.isspace()
                characters_seen, line = characters_seen + len(chunk), line + chunk.count("\n")
        except UnicodeError as error:
            valid_prefix = error.object[: error.start] if isinstance(error, UnicodeDecodeError) else b""
            raise UnicodeError(line + valid_prefix.count(b"\n")) from error

    def __iter__(self) -> Iterator[str]:
        """Yield the text in chunks, which may end in the middle of a line."""
        remaining_length = self.length
        for chunk in codecs.iterdecode(self._data, self._encoding):
            yield chunk[:remaining_length]
            remaining_length -= min(remaining_length, len(chunk))


FileText = str | DecodedText


def decode_file(data: InputFile, encoding: str | None = None, sheet: str | None = None) -> DecodedText:
    """Decode a file, or convert a sheet of a workbook to CSV.

    Raise `MatchingError` if the file is empty or binary, or if its code page would have to be guessed.
    """
    first_chunk = data.first_chunk
    if is_workbook(first_chunk):
        return DecodedText(convert_workbook(data, sheet), "utf-8")
    for start, description in BINARY_FORMAT_MESSAGES.items():
        if first_chunk.startswith(start):
            raise MatchingError(f"the file is {description}")
    detected_encoding = json.detect_encoding(first_chunk)  # It tells the Unicode encodings of any Latin text apart.
    has_mark = detected_encoding in MARKED_ENCODINGS
    is_explicit = encoding and encoding.lower().replace("-", "") != "utf16"  # "utf-16" does not give the byte order.
    chosen_encoding = encoding if encoding and is_explicit and not has_mark else detected_encoding
    try:
        text = DecodedText(data, chosen_encoding)
    except LookupError as error:
        raise MatchingError(f"there is no encoding {chosen_encoding}: pass a name such as --encoding cp1252") from error
    except UnicodeError as error:
        if has_mark or encoding:
            raise MatchingError(
                f"line {error} is not {chosen_encoding}: the file is damaged, or in another encoding; download it "
                "again, or correct --encoding"
            ) from error
        raise MatchingError(f"line {error} is not UTF-8: name its code page, such as --encoding cp1252") from error
    if text.is_blank:
        raise MatchingError("the file is empty: download or export it again")
    return text


def get_first_chunk(text: FileText) -> str:
    """Return the start of a file's text, up to about `CHUNK_BYTES` characters."""
    return text[:CHUNK_BYTES] if isinstance(text, str) else next(iter(text))


def get_last_character(text: FileText) -> str:
    """Return the last character of a text."""
    return text[-1:] if isinstance(text, str) else text.last_character


def split_into_chunks(text: FileText) -> Iterator[str]:
    """Yield a text in chunks that end at a line end, because a list of all lines would take several times the
    memory.
    """
    buffer = ""
    for chunk in [text] if isinstance(text, str) else text:
        buffer, start = buffer + chunk, 0
        terminator = "\n" if "\n" in buffer else "\r"
        while end := buffer.find(terminator, start + CHUNK_CHARACTERS, -1) + 1:  # A final \r may be half of \r\n.
            yield buffer[start:end]
            start = end
        buffer = buffer[start:]
    if buffer:
        yield buffer


def split_into_lines(text: FileText) -> Iterator[str]:
    """Yield the lines of a text without their terminators."""
    return (line for chunk in split_into_chunks(text) for line in chunk.splitlines())
