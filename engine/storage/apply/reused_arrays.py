"""The work arrays that the log records of one replica reuse (`engine.storage.apply.record_stager`).

The arrays grow to the size of the largest record. The kernel takes a record's size from the lengths of a few arrays, so
each size needs its own views, which are cached.
"""

from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np

from engine.core.apply.array_loops import AMOUNT_ENTRY_WORDS
from engine.core.apply.batch import allocate_work_arrays
from engine.core.apply.batch_io import PreloadedRows, build_local_fields
from engine.core.cross_group.apply_steps import allocate_step_arrays
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.runs.apply import allocate_run_arrays
from engine.core.cross_group.step_record import (
    COMPACT_VERSION,
    PAYLOAD_HEADER,
    STEP,
    STEP_AMOUNT,
    STEPS_VERSION,
    TIME_INCREMENT_VERSION,
    StepRecord,
)
from engine.core.formats.records import RECORD_WORDS, Words
from engine.core.kernel.arrays import StepArrays, WorkArrays
from engine.storage.apply.staging_loops import RecordIds

SMALL_ROWS_MAX: Final = 1024
"""The most rows of a small record. A larger record brings its own arrays for its rows and for the stored rows."""
CACHED_VIEWS_MAX: Final = 512
_STEP_WORDS: Final = STEP.itemsize // 8
_PAYLOAD_WORDS_PER_ROW: Final = _STEP_WORDS + 1 + AMOUNT_ENTRY_WORDS


class StepViews(NamedTuple):
    """The arrays for a record of ordinary steps."""

    record: StepRecord
    work: WorkArrays
    arrays: StepArrays
    ids: RecordIds
    compact: tuple[Words, Words] | None
    """The runs and digests of a compact payload, which must be decoded into the steps and sides."""
    amounts: Words
    """The amount entries at the end of the payload, shape (k, 5)."""


class ReusedArrays:
    """Owns the arrays and their views. Use it on one thread at a time, and read its attributes after taking a view."""

    def __init__(self, seed: int) -> None:
        """`seed` is that of the id index."""
        self._ids, self._seed = np.zeros((SMALL_ROWS_MAX, 2), np.uint64), np.array([seed], np.uint64)
        self._keys, self._scopes = np.zeros((2, SMALL_ROWS_MAX), np.uint64), np.zeros(SMALL_ROWS_MAX, np.uint8)
        self.view_transfers = lru_cache(CACHED_VIEWS_MAX)(self._view_transfers)
        self.view_steps = lru_cache(CACHED_VIEWS_MAX)(self._view_steps)
        self._allocate(SMALL_ROWS_MAX)

    def _allocate(self, capacity: int) -> None:
        """Replace all arrays. Their pages take no memory until a record uses them."""
        batch, sides = np.zeros((capacity, RECORD_WORDS), np.uint64), np.zeros((capacity, 2), np.uint16)
        ranges = np.zeros((capacity, 3), np.uint64)
        ranges[0, 1] = SMALL_ROWS_MAX
        self._work = allocate_work_arrays(batch, _allocate_preload(2 * SMALL_ROWS_MAX), capacity, ranges, sides)
        self._step_arrays = allocate_step_arrays(np.zeros((capacity, _STEP_WORDS), np.uint64), capacity, capacity)
        self.run_arrays, self.returned = allocate_run_arrays(capacity), self._step_arrays.returned
        self.payload = np.zeros(PAYLOAD_HEADER.size // 8 + capacity * _PAYLOAD_WORDS_PER_ROW, np.uint64).data.cast("B")
        self.view_transfers.cache_clear()
        self.view_steps.cache_clear()

    def _view_transfers(self, row_count: int, range_count: int) -> tuple[WorkArrays, RecordIds]:
        """Return the arrays for local transfers with `range_count` ordered ranges, or for runs and settlements."""
        if (size := max(row_count, range_count)) > len(self._work.batch):
            self._allocate(1 << (size - 1).bit_length())
        work, small_count = self._work, row_count if row_count <= SMALL_ROWS_MAX else 0
        keys, new_keys = self._keys[:, :small_count]
        return work._replace(
            batch=work.batch[:row_count],
            results=work.results[:row_count],
            id_slots=work.id_slots[: 1 << (2 * row_count + 1).bit_length()],
            preloaded_rows=work.preloaded_rows[:small_count],
            ordered_ranges=work.ordered_ranges[:range_count],
            row_state=work.row_state[:0],
            row_step=work.row_step[:0],
            sides=work.sides[:0],
        ), RecordIds(self._ids[:small_count], keys, new_keys, self._scopes[:small_count], self._seed)

    def _view_steps(self, header: bytes, row_count: int, size: int) -> StepViews | None:
        """Return the arrays for a payload of `size` bytes, or None if it does not fit its `header`."""
        if len(header) < PAYLOAD_HEADER.size:
            return None
        version, _, count, announced_rows, amount_count = PAYLOAD_HEADER.unpack(header)
        if not max(count, amount_count) <= row_count == announced_rows:
            return None
        work, ids = self.view_transfers(row_count, 0)
        is_compact, arrays = version in (COMPACT_VERSION, TIME_INCREMENT_VERSION), self._step_arrays
        offset = PAYLOAD_HEADER.size + 8 * count * (RUN_WORDS if is_compact else _STEP_WORDS)
        amounts_offset = size - 8 * AMOUNT_ENTRY_WORDS * amount_count
        if is_compact and amounts_offset == offset + 16 * row_count:
            compact = self._view_payload(count, RUN_WORDS), self._view_payload(row_count, 2, offset)
            steps, sides = arrays.steps[:row_count], self._work.sides[:row_count]
        elif version == STEPS_VERSION and amounts_offset == offset + 4 * (row_count + row_count % 2):
            compact, steps = None, self._view_payload(count, _STEP_WORDS)
            sides = np.ndarray((row_count, 2), np.uint16, self.payload, offset)
        else:
            return None
        work = work._replace(
            preloaded_rows=self._work.preloaded_rows[: 2 * len(ids.keys)],
            row_state=self._work.row_state,
            row_step=self._work.row_step,
            sides=sides,
        )
        arrays = arrays._replace(
            steps=steps,
            responses=arrays.responses[: len(steps)],
            changed=arrays.changed[: len(steps)],
            net_slots=arrays.net_slots[: 1 << (4 * row_count).bit_length()],
        )
        amounts = self._view_payload(amount_count, AMOUNT_ENTRY_WORDS, amounts_offset)
        entries = np.ndarray(amount_count, STEP_AMOUNT, self.payload, amounts_offset)
        record = StepRecord(work.batch, steps.reshape(-1).view(STEP), sides, entries, is_compact)
        return StepViews(record, work, arrays, ids, compact, amounts)

    def _view_payload(self, count: int, width: int, offset: int = PAYLOAD_HEADER.size) -> Words:
        return np.ndarray((count, width), np.uint64, self.payload, offset)


def _allocate_preload(count: int) -> PreloadedRows:
    return PreloadedRows(
        np.full(SMALL_ROWS_MAX, -1, np.int64),
        np.full(SMALL_ROWS_MAX, -1, np.int64),
        np.zeros((count, RECORD_WORDS), np.uint64),
        np.zeros(count, np.uint64),
        np.zeros((count, 2), np.uint64),
        np.zeros(count, np.bool_),
        np.zeros(count, np.uint8),
        np.zeros((count, 2), np.uint64),
        *build_local_fields(count, 0),
    )
