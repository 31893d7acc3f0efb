"""A gate between readers of the store and the code that replaces the store with a snapshot."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class StoreAccess:
    """Admits readers while the store is open, and lets its owner wait for them before closing it. Thread-safe."""

    def __init__(self) -> None:
        """Start closed, with no readers."""
        self._changed = threading.Condition()
        self._readers, self._is_open = 0, False

    def open(self) -> None:
        """Admit readers, and wake those that are waiting."""
        with self._changed:
            self._is_open = True
            self._changed.notify_all()

    def close(self) -> None:
        """Stop admitting readers, and wait for the current reads to finish. Each read is short."""
        with self._changed:
            self._is_open = False
            while self._readers:
                self._changed.wait()

    @contextmanager
    def reading(self, timeout_s: float = 0.0) -> Iterator[bool]:
        """Keep the store open for the duration of the block.

        Yields False if the store did not open within `timeout_s`.
        """
        with self._changed:
            is_open = self._changed.wait_for(lambda: self._is_open, timeout_s)
            self._readers += is_open
        try:
            yield is_open
        finally:
            with self._changed:
                self._readers -= is_open
                self._changed.notify_all()
