"""A gate between readers of the store and the code that replaces the store with a snapshot."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class StoreAccess:
    """Admits readers while the store is open, and lets its owner wait for them before closing it. Thread-safe."""

    def __init__(self) -> None:
        """Start closed, with no readers."""
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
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

    def enter(self, timeout_s: float = 0.0) -> bool:
        """Keep the store open until `leave`, or return False if it did not open within `timeout_s`."""
        with self._lock:
            is_open = self._is_open or self._changed.wait_for(lambda: self._is_open, timeout_s)
            self._readers += is_open
            return is_open

    def leave(self) -> None:
        """End a read that `enter` has admitted."""
        with self._lock:
            self._readers -= 1
            if not self._readers:
                self._changed.notify_all()

    @contextmanager
    def reading(self, timeout_s: float = 0.0) -> Iterator[bool]:
        """Keep the store open for the duration of the block.

        Yields False if the store did not open within `timeout_s`.
        """
        is_open = self.enter(timeout_s)
        try:
            yield is_open
        finally:
            if is_open:
                self.leave()
