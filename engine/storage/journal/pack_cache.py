"""Caches recently read packs by position, so that a read of their rows needs no access to LMDB."""

import threading
from bisect import bisect_left, bisect_right
from collections import deque
from typing import Final

from engine.storage.journal.block_span import BlockRun

CACHED_CONTENT_BYTES_MAX: Final = 32 << 20
"""The size of the cache, which holds about 90,000 single payments."""


class PackCache:
    """Holds verified packs, and evicts the one that was added first. Any thread may use it."""

    def __init__(self, bytes_max: int = CACHED_CONTENT_BYTES_MAX) -> None:
        self._free_bytes, self._lock = bytes_max, threading.Lock()
        self._by_end: dict[int, BlockRun] = {}
        self._sorted_ends: list[int] = []
        self._ends_by_age = deque[int]()

    def find(self, position: int) -> BlockRun | None:
        """Return the content of the pack that holds `position`, or None if it is not cached."""
        with self._lock:
            index = bisect_right(self._sorted_ends, position)
            run = self._by_end[self._sorted_ends[index]] if index < len(self._sorted_ends) else None
        return run if run is not None and run.first_position <= position else None

    def add(self, run: BlockRun) -> None:
        """Add the content of a pack."""
        end, ends = run.end_position, self._sorted_ends
        with self._lock:
            if end in self._by_end or run.first_position == end:
                return
            self._by_end[end] = run
            self._ends_by_age.append(end)
            ends.insert(bisect_left(ends, end), end)
            self._free_bytes -= len(run.data)
            while self._free_bytes < 0:
                oldest_end = ends.pop(bisect_left(ends, self._ends_by_age.popleft()))
                self._free_bytes += len(self._by_end.pop(oldest_end).data)
