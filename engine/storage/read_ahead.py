"""Reads what is read whole at once, and of all else in a data file no more than the pages that are looked at.

The system's own reading ahead, up to megabytes a miss, would fill its cache with what lies around each row or id that
is looked up in a store larger than memory.
"""

import ctypes
import mmap
import struct
import sys
from pathlib import Path
from typing import Any, Final

import lmdb
import numpy as np
import numpy.typing as npt

from engine.storage.environment import DATA_FILE

_ADVISE: Final = getattr(ctypes.CDLL(None), "madvise", None)
_WILL_NEED: Final = getattr(mmap, "MADV_WILLNEED", None)
_POPULATE_READ: Final = 22 if sys.platform == "linux" else None
"""Since Linux 5.14; an older one refuses it, and does nothing."""
_MAPS: Final = Path("/proc/self/maps")
_NODE: Final = struct.Struct("=4H")
"""What LMDB has before a key: the value's size, low half first, flags, the key's size."""
_IN_PAGES_OF_ITS_OWN: Final = 1
_PAGE_NUMBER_BYTES: Final = 8
_PAGE_HEAD: Final = struct.Struct("=QHHI")
"""The page's number, nothing, flags; of the first page of a large value, how many it has."""
_IS_OVERFLOW: Final = 4
_MEMORY_AT: Final = ctypes.pythonapi.PyMemoryView_FromMemory
_MEMORY_AT.argtypes, _MEMORY_AT.restype = (ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int), ctypes.py_object
_READ_ONLY: Final = 0x100


def advise(first: int, size: int, advice: int) -> None:
    """Tell the system what becomes of mapped pages from the address `first` on, where it can be told."""
    if _ADVISE is not None:
        _ADVISE(ctypes.c_void_p(first), ctypes.c_size_t(size), advice)


def read_ahead(address: int, size: int) -> None:
    """Let the system bring so many bytes of a mapped file into its cache, if it can, while this thread goes on."""
    if _WILL_NEED is not None:
        first = address & -mmap.PAGESIZE
        advise(first, address + size - first, _WILL_NEED)


def fetch(address: int, size: int) -> None:
    """Have the pages of some mapped bytes in memory before they are touched: whoever waits for the disk in Python keeps
    all other threads waiting."""
    if _POPULATE_READ is not None:
        first = address & -mmap.PAGESIZE
        advise(first, address + size - first, _POPULATE_READ)


FETCHED_BYTES_MAX: Final = 64 << 10


def fetched(words: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return some mapped words, in memory by now if they are few: of many, not all may be looked at."""
    if 0 < words.nbytes <= FETCHED_BYTES_MAX:
        fetch(words.__array_interface__["data"][0], words.nbytes)
    return words


class ValuesAhead:
    """Reads large values of one environment at once, or hardly at all.

    LMDB's binding touches each page of a value before it hands it over: one read of the disk a page. But LMDB notes
    behind the key where the value lies: so the system is told beforehand, or the value is taken from there, untouched.
    Were it noted otherwise, values would come as slowly as without.
    """

    def __init__(self, environment: lmdb.Environment) -> None:
        """Note where it is mapped."""
        self._first, self._end = mapped_at(Path(environment.path()))
        self._page_bytes = environment.stat()["psize"]

    def read(self, cursor: lmdb.Cursor) -> None:
        """Let the system read the value that a cursor with buffers stands on, while this thread goes on."""
        found = self._place(cursor)
        if found is not None:
            page, size = found
            first = self._first + page * self._page_bytes
            read_ahead(first, min(size + _PAGE_HEAD.size, max(0, self._end - first)))

    def value(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the value that a cursor with buffers stands on, for who needs little of it: of a large one only the
        first page is read."""
        found = self._place(cursor)
        if found is not None:
            page, size = found
            first = self._first + page * self._page_bytes
            if first + _PAGE_HEAD.size + size <= self._end:
                fetch(first, _PAGE_HEAD.size)
                number, _, flags, pages = _PAGE_HEAD.unpack(ctypes.string_at(first, _PAGE_HEAD.size))
                if number == page and flags & _IS_OVERFLOW and _PAGE_HEAD.size + size <= pages * self._page_bytes:
                    lying: memoryview = _MEMORY_AT(first + _PAGE_HEAD.size, size, _READ_ONLY)
                    return lying
        return memoryview(cursor.value())

    def _place(self, cursor: lmdb.Cursor) -> tuple[int, int] | None:
        """Return on which page a value begins, and its size; None of one that lies beside its key."""
        key = np.frombuffer(cursor.key(), np.uint8)
        at: int = key.__array_interface__["data"][0]
        if self._first <= at < self._end:
            low, high, flags, _ = _NODE.unpack(ctypes.string_at(at - _NODE.size, _NODE.size))
            if flags & _IN_PAGES_OF_ITS_OWN:
                page = int.from_bytes(ctypes.string_at(at + len(key), _PAGE_NUMBER_BYTES), sys.byteorder)
                return page, low + (high << 16)
        return None


def mapped_at(folder: Path) -> tuple[int, int]:
    """Return where an environment's data file begins and ends in memory; (0, 0) where the system does not tell."""
    data_file = str((folder / DATA_FILE).resolve())
    lines = _MAPS.read_text().splitlines() if _MAPS.exists() else []
    parts = [line.split(" ", 1)[0].split("-") for line in lines if line.endswith(data_file)]
    return (int(parts[0][0], 16), int(parts[-1][1], 16)) if parts else (0, 0)
