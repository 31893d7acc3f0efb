"""Keeps garbage collections out of the imports of a server or a command, and detects imports that start threads."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final


def _list_threads() -> set[Path]:
    """Return this process's threads, including native ones, or nothing on a system without /proc."""
    return set(Path("/proc/self/task").glob("*"))


_INITIAL_THREADS: Final = _list_threads()
"""The main thread, and any thread of an emulator such as QEMU, which handles forks itself."""


def has_started_threads() -> bool:
    """Return whether a thread runs that has started after this module's import, which must precede the libraries'."""
    return not _list_threads() <= _INITIAL_THREADS


@contextmanager
def import_without_collections() -> Iterator[None]:
    """Pause the garbage collector during the block, and then exclude all existing objects from later collections.

    Modules and compiled kernels live as long as the process, so a collection would scan them and free almost nothing.
    It would also write to their pages, which a forked process could then no longer share with its parent.
    """
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()
