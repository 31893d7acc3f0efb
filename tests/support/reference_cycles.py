"""Finds objects that only the cyclic garbage collector can free."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def record_cyclic_garbage() -> Iterator[set[str]]:
    """Yield a set that is filled, after the block, with the type names of all unreachable objects in cycles."""
    type_names = set[str]()
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield type_names
        gc.collect()
        type_names.update(type(garbage).__name__ for garbage in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
