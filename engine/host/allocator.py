"""Configures the C library's memory allocator for a server that passes large buffers between its threads.

The first use of a memory page costs several times as much as copying that page, and even more in a virtual machine. A
server is therefore cheapest if it reuses the memory that it has freed. By default, glibc returns each 1 MiB message to
the operating system, and gives each thread a heap that the other threads cannot reuse.
"""

import ctypes
import os
from collections.abc import Iterable
from typing import Final, NamedTuple


class AllocatorSetting(NamedTuple):
    """One parameter of mallopt(3), with the environment variable through which an operator can set it instead."""

    parameter: int
    value: int
    variable: str


ONE_HEAP: Final = AllocatorSetting(-8, 1, "MALLOC_ARENA_MAX")
"""Threads rarely wait for the lock of a shared heap, because most of them allocate only while they hold the GIL."""
SETTINGS: Final = (
    AllocatorSetting(-1, 256 << 20, "MALLOC_TRIM_THRESHOLD_"),
    AllocatorSetting(-3, 16 << 20, "MALLOC_MMAP_THRESHOLD_"),
    ONE_HEAP,
)


def configure_allocator(settings: Iterable[AllocatorSetting] = SETTINGS) -> None:
    """Apply `settings`, by default one heap that keeps freed buffers. Call this before the process starts its threads.

    A setting in the environment takes precedence. C libraries without `mallopt` keep their defaults.
    """
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        for setting in settings:
            if setting.variable not in os.environ:
                mallopt(setting.parameter, setting.value)
