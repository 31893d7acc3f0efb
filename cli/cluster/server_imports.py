"""Keeps the garbage collector from slowing down the imports of a server or a command."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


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
