"""Files that people give to be read: whole, or refused at once by the limit that they pass."""

import os
import select
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from stat import S_ISREG
from typing import Final

BYTES_MAX: Final = 1 << 30
"""Of a file: what it says may take as much memory."""
LINE_BYTES_MAX: Final = 16 << 20
"""Of a line, or of what XML has between two tags."""
WAIT_S: Final = 30.0
"""How long a pipe may be silent."""
PIECE_BYTES: Final = 1 << 20


class NotRead(Exception):
    """A file that is not read: the text is one sentence that goes behind its name."""


class Given:
    """The bytes of a file as they were when it was read, kept packed and told a piece at a time, as often as asked."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = [zlib.compress(one, 1) for one in pieces]

    def __iter__(self) -> Iterator[bytes]:
        """Yield the pieces."""
        return map(zlib.decompress, self._pieces)

    @property
    def start(self) -> bytes:
        """The first piece."""
        return next(iter(self), b"")

    @property
    def line_end(self) -> bytes:
        """What ends its lines."""
        return b"\n" if any(b"\n" in one for one in self) else b"\r"


def read_given(path: Path, bytes_max: int = BYTES_MAX, wait_s: float = WAIT_S) -> Given:
    """Read a file or a pipe; raises `NotRead`."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return Given(_read(file, bytes_max, wait_s))
        finally:
            os.close(file)
    except OSError as error:
        raise NotRead(f"it cannot be read: {error.strerror}") from error


def _read(file: int, bytes_max: int, wait_s: float) -> Iterator[bytes]:
    piece, size, found = b"", 0, os.fstat(file)
    if is_regular := S_ISREG(found.st_mode):
        _require_size(found.st_size, bytes_max)
    waiting = select.poll()
    waiting.register(file, select.POLLIN)
    while True:
        if not is_regular and not waiting.poll(wait_s * 1000):
            raise NotRead(f"it is a pipe to which nobody has written for {wait_s:g} s")
        part = os.read(file, PIECE_BYTES - len(piece))
        piece, size = piece + part, size + len(part)
        _require_size(size, bytes_max)
        if not part or len(piece) == PIECE_BYTES:
            yield piece
            piece = b""
        if not part:
            return


def _require_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise NotRead(f"it has more than {_shown(bytes_max)}, the most that is read")


def require_short(pieces: Iterable[bytes], end: bytes = b"\n", bytes_max: int = LINE_BYTES_MAX) -> None:
    """Raise `NotRead` if a file has a longer line; with `>` as the end: a longer text or attribute of XML."""
    rest, line = b"", 1
    for piece in pieces:
        data, start = rest + piece, 0
        while len(data) - start > bytes_max:
            last = data.rfind(end, start, start + bytes_max)
            if last < 0:
                line += data.count(b"\n", 0, start)
                what = "a text or attribute" if end == b">" else "a line"
                raise NotRead(f"line {line}: {what} of more than {_shown(bytes_max)}, the most that is read")
            start = last + 1
        start = data.rfind(end) + 1
        rest, line = data[start:], line + data.count(b"\n", 0, start)


def _shown(size: int) -> str:
    units = ("bytes", "KiB", "MiB", "GiB")
    place = max(place for place in range(len(units)) if size % (1 << 10 * place) == 0)
    return f"{size >> 10 * place} {units[place]}"
