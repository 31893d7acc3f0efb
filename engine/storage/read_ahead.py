"""Controls read-ahead for LMDB's data file, so that scans prefetch whole values and lookups read only the pages they
use.

The operating system's own read-ahead fetches up to megabytes per miss. In a store larger than memory, it would fill the
page cache with the neighbors of every row or id that is looked up.
"""

import ctypes
import mmap
import os
import struct
import sys
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary

import lmdb
import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.direct_calls import load_machine_code
from engine.core.compiler.jit import cached_jit
from engine.storage.environment import DATA_FILE

_MADVISE: Final = getattr(ctypes.CDLL(None), "madvise", None)
_WILL_NEED: Final = getattr(mmap, "MADV_WILLNEED", None)
_POPULATE_READ: Final = 22 if sys.platform == "linux" else None
"""Linux's MADV_POPULATE_READ. Kernels before 5.14 reject it, which is harmless."""
_PROC_MAPS: Final = Path("/proc/self/maps")
_NODE_HEADER: Final = struct.Struct("=4H")
"""LMDB's node header, which precedes a key: the value's size (low half, high half), flags and the key's size."""
_BIG_DATA_FLAG: Final = 1
_PAGE_NUMBER: Final = struct.Struct("=Q")
_PAGE_HEADER: Final = struct.Struct("=QHHI")
"""LMDB's page header: page number, padding, flags and, for the first page of a large value, its page count."""
_OVERFLOW_PAGE_FLAG: Final = 4
_MEMORYVIEW_FROM_ADDRESS: Final = ctypes.pythonapi.PyMemoryView_FromMemory
_MEMORYVIEW_FROM_ADDRESS.argtypes, _MEMORYVIEW_FROM_ADDRESS.restype = (
    (ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int),
    ctypes.py_object,
)
_READ_ONLY: Final = 0x100
_MAPPED_RANGES: Final = WeakKeyDictionary[lmdb.Environment, tuple[int, int]]()
"""Each environment's address range, which is fixed because no map is resized. Finding it takes milliseconds."""


@cached_jit(types.int64(types.MemoryView(types.uint8, 1, "C", readonly=True)))
def _find_buffer_address(data: bytes | memoryview) -> int:
    """Return the address of a contiguous buffer. This is compiled, because NumPy takes ten times as long."""
    return np.frombuffer(data, np.uint8).ctypes.data


# The compiled function keeps its own name, because a wheel gets the machine code of a module's members only.
find_buffer_address: Final = load_machine_code(_find_buffer_address)


def advise(address: int, size: int, advice: int) -> None:
    """Call madvise(2) on a range of mapped memory, if the platform has it."""
    if _MADVISE is not None:
        _MADVISE(ctypes.c_void_p(address), ctypes.c_size_t(size), advice)


def read_ahead(address: int, size: int) -> None:
    """Ask the operating system to start reading a mapped range into its cache, without waiting for it."""
    if _WILL_NEED is not None:
        page_start = address & -mmap.PAGESIZE
        advise(page_start, address + size - page_start, _WILL_NEED)


def load_pages(address: int, size: int) -> None:
    """Load a mapped range into memory with the GIL released, because a page fault in Python code blocks all other
    threads.
    """
    if _POPULATE_READ is not None:
        page_start = address & -mmap.PAGESIZE
        advise(page_start, address + size - page_start, _POPULATE_READ)


PRELOADED_BYTES_MAX: Final = 64 << 10


def preload_if_small(words: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Load a small mapped array into memory and return it.

    A large array is left alone, because only parts may be read.
    """
    if 0 < words.nbytes <= PRELOADED_BYTES_MAX:
        load_pages(words.__array_interface__["data"][0], words.nbytes)
    return words


class ValuePrefetcher:
    """Prefetches large LMDB values in one request, or exposes them without reading their pages.

    The LMDB binding touches each page of a value before returning it, which costs one disk read per page. This class
    reads the value's location from LMDB's node next to the key instead. If LMDB's layout changed, reads would only
    become as slow as without this class.
    """

    def __init__(self, environment: lmdb.Environment) -> None:
        """Find the address range at which the environment's data file is mapped."""
        if environment not in _MAPPED_RANGES:
            _MAPPED_RANGES[environment] = find_mapped_range(Path(environment.path()))
        self._map_start, self._map_end = _MAPPED_RANGES[environment]
        self._page_bytes = environment.stat()["psize"]
        size = self._map_end - self._map_start
        self._map: memoryview = _MEMORYVIEW_FROM_ADDRESS(self._map_start, size, _READ_ONLY) if size else memoryview(b"")

    def prefetch(self, cursor: lmdb.Cursor) -> None:
        """Start reading the value under the cursor in the background. The transaction must use `buffers=True`."""
        location = self._locate_value(cursor)
        if location is not None:
            page, size = location
            address = self._map_start + page * self._page_bytes
            read_ahead(address, min(size + _PAGE_HEADER.size, max(0, self._map_end - address)))

    def lazy_value(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the value under the cursor, reading only its first page. The transaction must use `buffers=True`."""
        location = self._locate_value(cursor)
        if location is not None and _PAGE_HEADER.size + location[1] > self._page_bytes:
            page, size = location
            offset = page * self._page_bytes
            if offset + _PAGE_HEADER.size + size <= len(self._map):
                load_pages(self._map_start + offset, _PAGE_HEADER.size)
                page_number, _, flags, pages = _PAGE_HEADER.unpack_from(self._map, offset)
                if (
                    page_number == page
                    and flags & _OVERFLOW_PAGE_FLAG
                    and _PAGE_HEADER.size + size <= pages * self._page_bytes
                ):
                    return self._map[offset + _PAGE_HEADER.size : offset + _PAGE_HEADER.size + size]
        return memoryview(cursor.value())

    def _locate_value(self, cursor: lmdb.Cursor) -> tuple[int, int] | None:
        """Return the first page number and the size of the value under the cursor, or None if it is stored inline with
        its key.
        """
        key = cursor.key()
        key_offset = find_buffer_address(key) - self._map_start
        if 0 <= key_offset < len(self._map):
            low, high, flags, _ = _NODE_HEADER.unpack_from(self._map, key_offset - _NODE_HEADER.size)
            if flags & _BIG_DATA_FLAG:
                return _PAGE_NUMBER.unpack_from(self._map, key_offset + len(key))[0], low + (high << 16)
        return None


def find_mapped_range(folder: Path) -> tuple[int, int]:
    """Return the start and end addresses of an environment's mapped data file, or (0, 0) if they are unavailable."""
    line_end = os.fsencode((folder / DATA_FILE).resolve()) + b"\n"
    try:
        with _PROC_MAPS.open("rb") as lines:
            # The kernel formats each line on demand and new mappings usually come early, so stopping saves most work.
            later_lines = dropwhile(lambda line: not line.endswith(line_end), lines)
            own_lines = list(takewhile(lambda line: line.endswith(line_end), later_lines))
    except OSError:
        return 0, 0
    address_ranges = [line.split(b" ", 1)[0].split(b"-") for line in own_lines]
    return (int(address_ranges[0][0], 16), int(address_ranges[-1][1], 16)) if address_ranges else (0, 0)
