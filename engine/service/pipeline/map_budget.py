"""Admits only as many unsaved writes as still fit into the store's fixed-size LMDB memory map.

The size of the store shows a write only after the write has been logged, applied, saved and measured. A logged record
cannot be refused any more, so a replica that admitted more than fits would have to stop. The budget therefore counts
each write from its admission until a measurement includes it. Use this module only on the event loop.
"""

from typing import Final

from engine.rpc.faults import CallFailed, Reason, overloaded

GROWTH_FACTOR: Final = 2
"""Estimated growth of the store per byte of admitted writes. The excess covers the id index and LMDB's copied pages."""
RESERVE_BYTES_MAX: Final = 8 << 20
RESERVE_DIVISOR: Final = 8
_FULL_MESSAGE: Final = "the store's map is nearly full: raise `store_map_bytes_max` and restart"


class MapBudget:
    """Keeps the store from overflowing, by counting the admitted writes that its latest size measurement may not
    include.
    """

    def __init__(self, map_bytes_max: int) -> None:
        self._map_bytes_max = map_bytes_max
        self._reserve_bytes = min(map_bytes_max // RESERVE_DIVISOR, RESERVE_BYTES_MAX)
        """Free space in the store's memory map below which the replica refuses new writes.

        Writes that are already admitted may use half of it.
        """
        self._set_free_bytes(map_bytes_max)
        self._unmeasured_bytes = 0
        self._finished_bytes = 0
        """Size of the finished writes that no measurement of the store includes yet, apart from those in
        `_saving_bytes`.

        `record_measurement` moves this amount to `_saving_bytes` after the earlier writes are saved.
        """
        self._saving_bytes, self._saving_index = 0, 0
        """The size of the finished writes that wait to be saved, and the log index that must be saved to include them
        all.
        """

    @property
    def shortage(self) -> str:
        """The error message for refusing new writes if the store's memory map is nearly full, or else an empty string.

        In a large map, the store's own free-space check has a larger reserve than this check.
        """
        return _FULL_MESSAGE if self._free_bytes < self._reserve_bytes else ""

    @property
    def needs_measurement(self) -> bool:
        """Whether the store's size should be measured early, because writes since the last measurement may have used
        much of its free space.
        """
        return self._unmeasured_bytes > max(self._budget_bytes // 4, 0)

    def _set_free_bytes(self, free_bytes: int) -> None:
        self._free_bytes = free_bytes
        self._budget_bytes = (free_bytes - self._reserve_bytes // 2) // GROWTH_FACTOR

    def require_room(self, size_bytes: int) -> None:
        """Raise `CallFailed` (RESOURCE_EXHAUSTED) if a new write might not fit into the store's memory map."""
        budget_bytes = self._budget_bytes
        if size_bytes > budget_bytes:
            message = f"a write of {size_bytes} bytes might not fit, because {_FULL_MESSAGE}"
            raise CallFailed(overloaded(message, reason=Reason.DISK_NEARLY_FULL))
        if self._unmeasured_bytes + size_bytes > budget_bytes:
            raise CallFailed(overloaded("the store has little room left and is saving earlier writes: retry shortly"))

    def begin(self, size_bytes: int) -> None:
        """Count an admitted write against the store's free space. `finish` must follow with the same size."""
        self._unmeasured_bytes += size_bytes

    def finish(self, size_bytes: int) -> None:
        """Record that a write request has ended, so that it stops counting against free space after it is saved and
        measured.
        """
        self._finished_bytes += size_bytes

    def record_measurement(self, used_bytes: int, *, saved_index: int, applied_index: int) -> None:
        """Record a new measurement of the store's size, and stop counting the writes that it includes.

        `saved_index` must be read before the size, and `applied_index` after it.
        """
        self._set_free_bytes(self._map_bytes_max - used_bytes)
        if saved_index >= self._saving_index:
            self._unmeasured_bytes -= self._saving_bytes
            self._saving_bytes, self._saving_index, self._finished_bytes = self._finished_bytes, applied_index, 0
