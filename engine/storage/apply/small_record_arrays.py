"""The work arrays that all small log records of one replica reuse (`engine.storage.apply.small_records`).

The arrays are allocated once, for `ROWS_MAX` rows. The kernel takes a record's size from the lengths of a few arrays,
so each size needs its own views, which are cached.
"""

from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np

from engine.core.apply.array_loops import AMOUNT_ENTRY_WORDS
from engine.core.apply.batch import allocate_work_arrays
from engine.core.apply.batch_io import PreloadedRows, build_local_fields
from engine.core.cross_group.kernel.prepare import NET_WORDS
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.runs.apply import allocate_run_arrays
from engine.core.cross_group.runs.request import SETTLEMENT_WORDS
from engine.core.cross_group.step_record import (
    COMPACT_VERSION,
    PAYLOAD_HEADER,
    STEP,
    STEPS_VERSION,
    TIME_INCREMENT_VERSION,
)
from engine.core.cross_group.step_responses import STEP_RESPONSE
from engine.core.formats.records import RECORD_WORDS, Words
from engine.core.kernel.arrays import StepArrays, WorkArrays
from engine.storage.apply.small_record_loops import PREPARED_ROWS_MAX, PREPARED_WORDS, RecordIds

ROWS_MAX: Final = 1024
PAYLOAD_BYTES_MAX: Final = PAYLOAD_HEADER.size + ROWS_MAX * (STEP.itemsize + 4)
CACHED_VIEWS_MAX: Final = 512
_STEP_WORDS: Final = STEP.itemsize // 8


class StepViews(NamedTuple):
    """The arrays for a record of ordinary steps."""

    work: WorkArrays
    arrays: StepArrays
    ids: RecordIds
    compact: tuple[Words, Words] | None
    """The runs and digests of a compact payload, which must be decoded into the steps and sides."""
    amounts: Words
    """The amount entries at the end of the payload, shape (k, 5)."""


class SmallRecordArrays:
    """Owns the arrays and their views. Use it on one thread at a time."""

    def __init__(self, seed: int) -> None:
        """`seed` is that of the id index."""
        batch, all_rows = np.zeros((ROWS_MAX, RECORD_WORDS), np.uint64), np.full((ROWS_MAX, 3), ROWS_MAX, np.uint64)
        self._work = allocate_work_arrays(batch, _allocate_preload(ROWS_MAX), ROWS_MAX, all_rows)
        sides = np.zeros((ROWS_MAX, 2), np.uint16)
        step_work = allocate_work_arrays(batch, _allocate_preload(2 * ROWS_MAX), ROWS_MAX, sides=sides)
        self._step_work, self._step_arrays = step_work._replace(counts=self._work.counts), _allocate_step_arrays()
        self._ids, self._seed = np.zeros((ROWS_MAX, 2), np.uint64), np.array([seed], np.uint64)
        self._keys, self._scopes = np.zeros((2, ROWS_MAX), np.uint64), np.zeros(ROWS_MAX, np.uint8)
        self.rows, self.counts = batch.data.cast("B"), self._work.counts.data
        self.payload = np.zeros(PAYLOAD_BYTES_MAX // 8, np.uint64).data.cast("B")
        self.run_arrays, self.returned = allocate_run_arrays(ROWS_MAX), self._step_arrays.returned
        self.prepared = np.zeros((PREPARED_ROWS_MAX, PREPARED_WORDS), np.uint64)
        """The ring of the RESERVE rows that small records have stored recently."""
        self.view_transfers = lru_cache(CACHED_VIEWS_MAX)(self._view_transfers)
        self.view_steps = lru_cache(CACHED_VIEWS_MAX)(self._view_steps)
        self.view_runs = lru_cache(CACHED_VIEWS_MAX)(self._view_runs)

    def _view_transfers(self, row_count: int, range_count: int, has_dependents: bool) -> tuple[WorkArrays, RecordIds]:
        """Return the arrays for local transfers with `range_count` ordered ranges, or for runs and settlements."""
        work = self._work._replace(
            batch=self._work.batch[:row_count],
            results=self._work.results[:row_count],
            id_slots=self._work.id_slots[: 1 << (2 * row_count + 1).bit_length()],
            preloaded_rows=self._work.preloaded_rows[: row_count if has_dependents else 0],
            ordered_ranges=self._work.ordered_ranges[:range_count],
        )
        keys, new_keys = self._keys[:, :row_count]
        return work, RecordIds(self._ids[:row_count], keys, new_keys, self._scopes[:row_count], self._seed)

    def _view_runs(self, run_count: int, settlement_count: int, size: int) -> tuple[Words, Words] | None:
        """Return the runs and the settlements in `payload`, or None unless they take exactly `size` bytes."""
        offset = PAYLOAD_HEADER.size + 8 * RUN_WORDS * run_count
        if size != offset + 8 * SETTLEMENT_WORDS * settlement_count:
            return None
        return self._view_payload(run_count, RUN_WORDS), self._view_payload(settlement_count, SETTLEMENT_WORDS, offset)

    def _view_steps(self, header: bytes, row_count: int, size: int) -> StepViews | None:
        """Return the arrays for a payload of `size` bytes, or None if it does not fit its `header`."""
        version, zero, count, announced_rows, amount_count = PAYLOAD_HEADER.unpack(header)
        is_compact, arrays = version in (COMPACT_VERSION, TIME_INCREMENT_VERSION), self._step_arrays
        offset = PAYLOAD_HEADER.size + 8 * count * (RUN_WORDS if is_compact else _STEP_WORDS)
        amounts_offset = size - 8 * AMOUNT_ENTRY_WORDS * amount_count
        if zero or not 0 < count <= row_count == announced_rows:
            return None
        if is_compact and amounts_offset == offset + 16 * row_count:
            compact = self._view_payload(count, RUN_WORDS), self._view_payload(row_count, 2, offset)
            steps, sides = arrays.steps[:row_count], self._step_work.sides[:row_count]
        elif version == STEPS_VERSION and amounts_offset == offset + 4 * (row_count + row_count % 2):
            compact, steps = None, self._view_payload(count, _STEP_WORDS)
            sides = np.ndarray((row_count, 2), np.uint16, self.payload, offset)
        else:
            return None
        local_work, ids = self.view_transfers(row_count, 0, False)
        work = self._step_work._replace(
            batch=local_work.batch,
            id_slots=local_work.id_slots,
            preloaded_rows=self._step_work.preloaded_rows[: 2 * row_count],
            sides=sides,
        )
        responses, changed = arrays.responses[: len(steps)], arrays.changed[: len(steps)]
        amounts = self._view_payload(amount_count, AMOUNT_ENTRY_WORDS, amounts_offset)
        return StepViews(
            work, arrays._replace(steps=steps, responses=responses, changed=changed), ids, compact, amounts
        )

    def _view_payload(self, count: int, width: int, offset: int = PAYLOAD_HEADER.size) -> Words:
        return np.ndarray((count, width), np.uint64, self.payload, offset)


def _allocate_preload(count: int) -> PreloadedRows:
    return PreloadedRows(
        np.full(ROWS_MAX, -1, np.int64),
        np.full(ROWS_MAX, -1, np.int64),
        np.zeros((count, RECORD_WORDS), np.uint64),
        np.zeros(count, np.uint64),
        np.zeros((count, 2), np.uint64),
        np.zeros(count, np.bool_),
        np.zeros(count, np.uint8),
        np.zeros((count, 2), np.uint64),
        *build_local_fields(count, 0),
    )


def _allocate_step_arrays() -> StepArrays:
    return StepArrays(
        np.zeros((ROWS_MAX, _STEP_WORDS), np.uint64),
        np.zeros((ROWS_MAX, 2), np.uint64),
        np.zeros((ROWS_MAX, STEP_RESPONSE.itemsize // 8), np.uint64),
        np.zeros(ROWS_MAX, np.bool_),
        np.zeros((4 * ROWS_MAX, NET_WORDS), np.uint64),
        np.zeros(1 << (4 * ROWS_MAX).bit_length(), np.uint32),
        np.zeros(0, np.uint64),
        np.zeros(0, np.uint8),
    )
