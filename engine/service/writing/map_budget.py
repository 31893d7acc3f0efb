"""Limits the writes that a leader has admitted but not yet saved to the room that is left in the store's map.

The size of the store shows a write only after the write has been logged, applied, saved and measured. A logged record
cannot be refused any more, so a replica that admitted more than fits would have to stop. The budget therefore counts
each write from its admission until a measurement includes it. Use this module only on the event loop.
"""

from typing import Final

from engine.rpc.faults import CallFailed, Reason, overloaded

GROWTH_FACTOR: Final = 2
"""Estimated bytes of map per admitted byte. The excess covers the id index and LMDB's copied pages."""
RESERVE_BYTES_MAX: Final = 8 << 20
RESERVE_DIVISOR: Final = 8
_FULL_MESSAGE: Final = "the store's map is nearly full: raise `store_map_bytes_max` and restart"


class MapBudget:
    """Counts admitted bytes that the latest measurement of the store may not include."""

    def __init__(self, map_bytes_max: int) -> None:
        self._map_bytes_max = self._free_bytes = map_bytes_max
        self._reserve_bytes = min(map_bytes_max // RESERVE_DIVISOR, RESERVE_BYTES_MAX)
        """The replica reports a shortage below this much free map. Admitted writes may use half of it."""
        self._unmeasured_bytes = 0
        self._finished_bytes = 0
        """The part of the unmeasured bytes whose requests have ended and that is not yet in `_saving_bytes`."""
        self._saving_bytes, self._saving_index = 0, 0
        """The part of the unmeasured bytes that is in the store once this log index is saved."""

    @property
    def shortage(self) -> str:
        """The reason to refuse all new writes, or an empty string. The store's own reserve is larger in a large map."""
        return _FULL_MESSAGE if self._free_bytes < self._reserve_bytes else ""

    @property
    def needs_measurement(self) -> bool:
        """Whether the unmeasured writes use so much of the budget that the store should be measured early."""
        return self._unmeasured_bytes > max(self._budget_bytes // 4, 0)

    @property
    def _budget_bytes(self) -> int:
        return (self._free_bytes - self._reserve_bytes // 2) // GROWTH_FACTOR

    def require_room(self, size_bytes: int) -> None:
        """Raise `CallFailed` (RESOURCE_EXHAUSTED) if a new write might not fit into the map."""
        budget_bytes = self._budget_bytes
        if size_bytes > budget_bytes:
            message = f"a write of {size_bytes} bytes might not fit, because {_FULL_MESSAGE}"
            raise CallFailed(overloaded(message, reason=Reason.DISK_NEARLY_FULL))
        if self._unmeasured_bytes + size_bytes > budget_bytes:
            raise CallFailed(overloaded("the store has little room left and is saving earlier writes: retry shortly"))

    def begin(self, size_bytes: int) -> None:
        """Count an admitted write. `finish` must follow with the same size."""
        self._unmeasured_bytes += size_bytes

    def finish(self, size_bytes: int) -> None:
        """Record that the request of an admitted write has ended."""
        self._finished_bytes += size_bytes

    def record_measurement(self, used_bytes: int, *, saved_index: int, applied_index: int) -> None:
        """Take a new size of the store. `saved_index` must be read before the size, and `applied_index` after it."""
        self._free_bytes = self._map_bytes_max - used_bytes
        if saved_index >= self._saving_index:
            self._unmeasured_bytes -= self._saving_bytes
            self._saving_bytes, self._saving_index, self._finished_bytes = self._finished_bytes, applied_index, 0
