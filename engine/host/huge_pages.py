"""Moves the memory that a server has filled with its imports into huge pages.

A single request touches interpreter objects on hundreds of pages, and the process sleeps between requests. It
therefore spends much of its time on address translation, especially in a virtual machine. One huge page replaces 512
translations.

Only ranges that are already mostly in use are moved, so a process needs more memory only if it shared those ranges with
the process that forked it. The move needs Linux 6.1, and is skipped if the operator has disabled transparent huge
pages.

The heap also grows in huge pages, for its next `HEAP_GROWTH_BYTES`. Those pages are rarely cleared again, because the
allocator keeps freed memory (`engine.host.allocator`). Protobuf trims the heap at intervals, which removes the
part of that range that is still unused.
"""

import contextlib
import ctypes
import mmap
import os
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

SWITCH_VARIABLE: Final = "POSTING_ENGINE_HUGE_PAGES"
"""The environment variable that prevents the move and the growth in huge pages if its value is `off`."""
HUGE_PAGE_BYTES: Final = 2 << 20
MAPPING_BYTES_MAX: Final = 256 << 20
"""A larger mapping holds a table or a reserved address range, and not the interpreter's objects."""
DURATION_S_MAX: Final = 1.5
"""The move stops after this time, because the kernel may have to compact memory for each huge page."""
SYSTEM_SETTING_FILE: Final = Path("/sys/kernel/mm/transparent_hugepage/enabled")
HEAP_GROWTH_BYTES: Final = 128 << 20
"""The address range that is marked for the heap's growth. It covers a replica's buffers and caches under bulk load."""
_MADV_HUGEPAGE: Final = 14
_MADV_COLLAPSE: Final = 25
_M_MMAP_MAX: Final = -4
_MMAP_MAX_DEFAULT: Final = 65536


def move_heap_to_huge_pages() -> None:
    """Ask the kernel to back the densely used memory of this process with huge pages. Failures are ignored."""
    deadline_s = time.monotonic() + DURATION_S_MAX
    with contextlib.suppress(OSError):
        for address in find_dense_ranges() if _is_enabled() else ():
            _load_libc().madvise(ctypes.c_void_p(address), ctypes.c_size_t(HUGE_PAGE_BYTES), _MADV_COLLAPSE)
            if time.monotonic() > deadline_s:
                return


def mark_heap_growth() -> None:
    """Extend glibc's heap with an address range that gets huge pages. The range takes no memory until it is used.

    Call this after startup, because `calloc` clears memory that it takes from this range. Large tables that are mostly
    empty would therefore become resident.
    """
    libc = _load_libc()
    if not _is_enabled() or not hasattr(libc, "mallopt") or "MALLOC_MMAP_MAX_" in os.environ:
        return
    libc.malloc.restype = ctypes.c_void_p
    libc.mallopt(_M_MMAP_MAX, 0)  # Otherwise the block would get its own mapping, which `free` would remove.
    address = libc.malloc(ctypes.c_size_t(HEAP_GROWTH_BYTES))
    libc.mallopt(_M_MMAP_MAX, _MMAP_MAX_DEFAULT)
    if address:
        start = address - address % mmap.PAGESIZE
        libc.madvise(ctypes.c_void_p(start), ctypes.c_size_t(HEAP_GROWTH_BYTES), _MADV_HUGEPAGE)
        libc.free(ctypes.c_void_p(address))


def find_dense_ranges() -> Iterator[int]:
    """Yield the address of each aligned 2 MiB of private, anonymous memory of which at least half is resident."""
    residency = ctypes.create_string_buffer(HUGE_PAGE_BYTES // mmap.PAGESIZE)
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, permissions, _, _, _, *name = line.split()
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        if permissions != b"rw-p" or name not in ([], [b"[heap]"]) or end - start > MAPPING_BYTES_MAX:
            continue
        for address in range(start + -start % HUGE_PAGE_BYTES, end - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES):
            has_failed = _load_libc().mincore(ctypes.c_void_p(address), ctypes.c_size_t(HUGE_PAGE_BYTES), residency)
            if not has_failed and 2 * residency.raw.count(0) <= len(residency):
                yield address


def _is_enabled() -> bool:
    try:
        return os.environ.get(SWITCH_VARIABLE) != "off" and "[never]" not in SYSTEM_SETTING_FILE.read_text()
    except OSError:
        return False


@cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
