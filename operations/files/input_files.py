"""Reads input files and pipes completely, and refuses them as soon as they exceed a size or time limit."""

import gzip
import io
import os
import select
from collections.abc import Iterable, Iterator
from pathlib import Path
from stat import S_ISREG
from typing import IO, Final, cast

FILE_BYTES_MAX: Final = 1 << 30
"""Size limit for an input file, in bytes. Its parsed contents may need as much memory again."""
LINE_BYTES_MAX: Final = 16 << 20
"""Size limit, in bytes, for one line of an input file or for the XML text between two tags."""
PIPE_TIMEOUT_S: Final = 30.0
"""Timeout for a pipe that delivers no data."""
CHUNK_BYTES: Final = 1 << 20


class InputFileError(Exception):
    """An input file could not be read. The message is meant to follow the file's name."""


class InputFile:
    """A snapshot of a file's bytes, held compressed, that can be read any number of times."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._packed = b"".join(gzip.compress(chunk, 1) for chunk in chunks)

    def open(self) -> IO[bytes]:
        """Start a pass over the bytes."""
        return cast("IO[bytes]", gzip.open(io.BytesIO(self._packed)))

    def __iter__(self) -> Iterator[bytes]:
        """Yield the bytes in chunks."""
        with self.open() as file:
            yield from iter(lambda: file.read(CHUNK_BYTES), b"")

    @property
    def first_chunk(self) -> bytes:
        """The first chunk of the file."""
        return next(iter(self), b"")

    @property
    def line_end(self) -> bytes:
        """The line terminator: a line feed if the file contains one, otherwise a carriage return."""
        return b"\n" if any(b"\n" in chunk for chunk in self) else b"\r"


def read_input_file(path: Path, bytes_max: int = FILE_BYTES_MAX, timeout_s: float = PIPE_TIMEOUT_S) -> InputFile:
    """Read a file or a pipe to its end. Raise `InputFileError` if that fails or exceeds a limit."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return InputFile(_read_chunks(file, bytes_max, timeout_s))
        finally:
            os.close(file)
    except OSError as error:
        raise InputFileError(f"the file cannot be read: {error.strerror}; check its path and permissions") from error


def _read_chunks(file: int, bytes_max: int, timeout_s: float) -> Iterator[bytes]:
    size, status, poller = 0, os.fstat(file), select.poll()
    poller.register(file, select.POLLIN)
    while max(size, status.st_size) <= bytes_max:
        if not S_ISREG(status.st_mode) and not poller.poll(timeout_s * 1000):
            advice = "check the program that writes to it"
            raise InputFileError(f"the file is a pipe that received no data for {timeout_s:g} s: {advice}")
        if not (chunk := os.read(file, CHUNK_BYTES)):
            return
        size += len(chunk)
        yield chunk
    raise InputFileError(f"the file exceeds the size limit of {_format_size(bytes_max)}: divide it into smaller files")


def require_short_lines(chunks: Iterable[bytes], end: bytes = b"\n", bytes_max: int = LINE_BYTES_MAX) -> None:
    """Raise `InputFileError` if a line exceeds `bytes_max`. With `>` as `end`, the limit applies to XML texts."""
    partial_line, line = b"", 1
    for chunk in chunks:
        data, start = partial_line + chunk, 0
        while len(data) - start > bytes_max:
            if (last_line_end := data.rfind(end, start, start + bytes_max)) < 0:
                line += data.count(b"\n", 0, start)
                subject = "a text or attribute" if end == b">" else "a line"
                raise InputFileError(f"line {line}: {subject} exceeds the size limit of {_format_size(bytes_max)}")
            start = last_line_end + 1
        start = data.rfind(end) + 1
        partial_line, line = data[start:], line + data.count(b"\n", 0, start)


def _format_size(size: int) -> str:
    units = ("bytes", "KiB", "MiB", "GiB")
    index = max(index for index in range(len(units)) if size % (1 << 10 * index) == 0)
    return f"{size >> 10 * index} {units[index]}"
