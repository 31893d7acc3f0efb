"""Reads input files and pipes completely, and refuses them as soon as they exceed a size or time limit."""

import os
import select
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from stat import S_ISREG
from typing import Final

BYTES_MAX: Final = 1 << 30
"""Largest input file. Its parsed contents may need as much memory again."""
LINE_BYTES_MAX: Final = 16 << 20
"""Longest line, or longest XML text between two tags."""
WAIT_S: Final = 30.0
"""Timeout for a pipe that delivers no data."""
PIECE_BYTES: Final = 1 << 20


class NotRead(Exception):
    """An input file could not be read. The message is meant to follow the file's name."""


class Given:
    """A snapshot of a file's bytes, held as compressed chunks that can be iterated any number of times."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = [zlib.compress(chunk, 1) for chunk in pieces]

    def __iter__(self) -> Iterator[bytes]:
        """Yield the decompressed chunks."""
        return map(zlib.decompress, self._pieces)

    @property
    def start(self) -> bytes:
        """The first chunk of the file."""
        return next(iter(self), b"")

    @property
    def line_end(self) -> bytes:
        """The line terminator: a line feed if the file contains one, otherwise a carriage return."""
        return b"\n" if any(b"\n" in chunk for chunk in self) else b"\r"


def read_given(path: Path, bytes_max: int = BYTES_MAX, wait_s: float = WAIT_S) -> Given:
    """Read a file or a pipe to its end. Raise `InputFileError` if that fails or exceeds a limit."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return Given(_read(file, bytes_max, wait_s))
        finally:
            os.close(file)
    except OSError as error:
        raise NotRead(f"it cannot be read: {error.strerror}") from error


def _read(file: int, bytes_max: int, wait_s: float) -> Iterator[bytes]:
    chunk, size, status = b"", 0, os.fstat(file)
    if is_regular := S_ISREG(status.st_mode):
        _require_size(status.st_size, bytes_max)
    poller = select.poll()
    poller.register(file, select.POLLIN)
    while True:
        if not is_regular and not poller.poll(wait_s * 1000):
            raise NotRead(f"it is a pipe that received no data for {wait_s:g} s")
        part = os.read(file, PIECE_BYTES - len(chunk))
        chunk, size = chunk + part, size + len(part)
        _require_size(size, bytes_max)
        if not part or len(chunk) == PIECE_BYTES:
            yield chunk
            chunk = b""
        if not part:
            return


def _require_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise NotRead(f"it has more than {_shown(bytes_max)}, the most that is read")


def require_short(pieces: Iterable[bytes], end: bytes = b"\n", bytes_max: int = LINE_BYTES_MAX) -> None:
    """Raise `InputFileError` if a line exceeds `bytes_max`.

    With `>` as `end`, the limit applies to XML texts and attributes.
    """
    partial_line, line = b"", 1
    for chunk in pieces:
        data, start = partial_line + chunk, 0
        while len(data) - start > bytes_max:
            last = data.rfind(end, start, start + bytes_max)
            if last < 0:
                line += data.count(b"\n", 0, start)
                subject = "a text or attribute" if end == b">" else "a line"
                raise NotRead(f"line {line}: {subject} of more than {_shown(bytes_max)}, the most that is read")
            start = last + 1
        start = data.rfind(end) + 1
        partial_line, line = data[start:], line + data.count(b"\n", 0, start)


def _shown(size: int) -> str:
    units = ("bytes", "KiB", "MiB", "GiB")
    index = max(index for index in range(len(units)) if size % (1 << 10 * index) == 0)
    return f"{size >> 10 * index} {units[index]}"
