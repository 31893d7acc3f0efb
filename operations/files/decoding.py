"""Reads a file as text in the encoding that the user names, or in UTF-8."""

import io
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Final, NamedTuple

from operations.files.errors import MatchingError
from operations.files.formats import BINARY_FORMAT_MESSAGES, is_workbook
from operations.files.input_files import LINE_BYTES_MAX, InputFile
from operations.files.workbooks import convert_workbook

TRAILING_PADDING: Final = "\x1a\0"
"""Characters that old programs append after the last line."""
CHUNK_CHARACTERS, START_CHARACTERS = 1 << 16, 1 << 18


class EncodedText(NamedTuple):
    """A file's text. Each pass decodes it again, because the whole text could take four times the file's size."""

    data: InputFile
    encoding: str


FileText = str | EncodedText


def decode_file(
    data: InputFile, encoding: str | None = None, sheet: str | None = None, wanted_sheets: Mapping[str, bool] = {}
) -> EncodedText:
    """Return a file's text, or a sheet of a workbook as CSV. Raises `MatchingError` if the file is empty or binary."""
    if is_workbook(first_chunk := data.first_chunk):
        return EncodedText(convert_workbook(data, sheet, wanted_sheets), "utf-8")
    for start, description in BINARY_FORMAT_MESSAGES.items():
        if first_chunk.startswith(start):
            raise MatchingError(f"the file is {description}")
    if not any(map(str.strip, split_into_chunks(text := EncodedText(data, encoding or "utf-8-sig")))):
        raise MatchingError("the file is empty: download or export it again")
    return text


def split_into_chunks(text: FileText) -> Iterator[str]:
    """Yield a text in chunks that end at a line end. Raises `MatchingError` if the file has another encoding."""
    if isinstance(text, str):
        text = EncodedText(InputFile([text.encode()]), "utf-8")
    try:
        with io.TextIOWrapper(text.data.open(), text.encoding, newline="") as file:
            while chunk := file.read(CHUNK_CHARACTERS) + file.readline(LINE_BYTES_MAX):
                yield chunk.removeprefix("\ufeff").rstrip(TRAILING_PADDING)
    except LookupError as error:
        raise MatchingError(f"{error}: pass a name such as --encoding cp1252") from error
    except UnicodeDecodeError as error:
        raise MatchingError(
            f"the bytes {error.object[max(error.start - 20, 0) : error.end + 8]!r} are not {error.encoding}: name the "
            "file's encoding, such as --encoding cp1252 or --encoding utf-16"
        ) from error


def get_first_chunk(text: FileText) -> str:
    """Return the first complete lines of a text, with at least `START_CHARACTERS` characters if it has as many."""
    starts = accumulate(split_into_chunks(text))
    return next((start for start in starts if start[START_CHARACTERS:]), None) or "".join(split_into_chunks(text))


def get_last_character(text: FileText) -> str:
    """Return the last character of a text."""
    return "".join(deque(split_into_chunks(text), maxlen=2))[-1:]


def split_into_lines(text: FileText) -> Iterator[str]:
    """Yield the lines of a text without their terminators."""
    return (line for chunk in split_into_chunks(text) for line in chunk.splitlines())
