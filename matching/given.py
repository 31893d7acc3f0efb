"""Files that people give to be read: whole, or refused at once by the limit that they pass."""

import os
import select
from pathlib import Path
from stat import S_ISREG
from typing import Final

BYTES_MAX: Final = 1 << 30
"""Of a file: what it says takes several times as much memory."""
LINE_BYTES_MAX: Final = 16 << 20
"""Of a line, or of what XML has between two tags."""
WAIT_S: Final = 30.0
"""How long a pipe may be silent."""
_READ_BYTES: Final = 1 << 20


class NotRead(Exception):
    """A file that is not read: the text is one sentence that goes behind its name."""


def read_given(path: Path, bytes_max: int = BYTES_MAX, wait_s: float = WAIT_S) -> bytes:
    """Return the bytes of a file or a pipe; raises `NotRead`."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            found = os.fstat(file)
            if S_ISREG(found.st_mode):
                _require_size(found.st_size, bytes_max)
            return _read(file, bytes_max, wait_s)
        finally:
            os.close(file)
    except OSError as error:
        raise NotRead(f"it cannot be read: {error.strerror}") from error


def _read(file: int, bytes_max: int, wait_s: float) -> bytes:
    parts, size = list[bytes](), 0
    found = os.fstat(file)
    is_regular = S_ISREG(found.st_mode)
    waiting = select.poll()
    waiting.register(file, select.POLLIN)
    while True:
        if not is_regular and not waiting.poll(wait_s * 1000):
            raise NotRead(f"it is a pipe to which nobody has written for {wait_s:g} s")
        part = os.read(file, max(found.st_size - size, _READ_BYTES))  # one part needs no copy
        if not part:
            return b"".join(parts)
        parts.append(part)
        size += len(part)
        _require_size(size, bytes_max)


def _require_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise NotRead(f"it has more than {_shown(bytes_max)}, the most that is read")


def require_short(data: bytes, end: bytes = b"\n", bytes_max: int = LINE_BYTES_MAX) -> None:
    """Raise `NotRead` if the data has a longer line; with `>` as the end: a longer text or attribute of XML."""
    start = 0
    while len(data) - start > bytes_max:
        last = data.rfind(end, start, start + bytes_max)
        if last < 0:
            line = data.count(b"\n", 0, start) + 1
            what = "a text or attribute" if end == b">" else "a line"
            raise NotRead(f"line {line}: {what} of more than {_shown(bytes_max)}, the most that is read")
        start = last + 1


def _shown(size: int) -> str:
    units = ("bytes", "KiB", "MiB", "GiB")
    place = max(place for place in range(len(units)) if size % (1 << 10 * place) == 0)
    return f"{size >> 10 * place} {units[place]}"
