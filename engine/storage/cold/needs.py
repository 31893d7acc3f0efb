"""Predicts the cold chunks that applying a request would read, so that the leader can thaw them first.

The prediction must cover every journal read of `BatchLoader`, `RecordStager` and `StoredStateResponder`.
`tests/property/test_cold_history.py` applies random histories without cold storage to check that.
"""

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.runs.apply import expand_ranges, list_settled_ranges
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import (
    DEPENDENT_KINDS,
    FOLLOWED,
    ID,
    KIND_BYTE,
    LAST_WORD,
    RECORD_BYTES,
    Kind,
    Words,
    as_words,
    copy_word_pairs,
    extract_kinds,
)
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.catalog import ColdCatalog
from engine.storage.cold.records import Chunk
from engine.storage.journal.step_rows import ids_to_words

_IS_DEPENDENT: Final = np.isin(np.arange(256), list(DEPENDENT_KINDS))
_NO_POSITIONS: Final = np.empty(0, np.uint64)


Request: TypeAlias = Words | StepRecord | RunRequest
SEPARATE_ROWS_MAX: Final = 64
"""Maximum number of rows with stored ids that `mask_cold_rows` examines one by one."""


def find_chunks_to_thaw(machine: StateMachine, request: Request, thawed_after: int = 0) -> list[Chunk]:
    """Return cold chunks that a request needs, apart from those thawed after the log index `thawed_after`.

    Call this on the apply thread. Call it again after thawing, because the thawed rows may lead to other chunks.
    """
    catalog, loader = machine.store.cold, machine.loader
    visited = positions = _find_named_positions(machine, request)
    if len(positions) and catalog.saved_state.end != catalog.state.end:
        machine.save()
    thawed_after = max(thawed_after, catalog.state.thawed_through)
    while len(positions):
        chunks = _list_chunks(catalog, positions)
        if missing := [chunk for chunk in chunks if catalog.read_thawed(chunk, thawed_after) is None]:
            return missing
        rows = loader.stored_rows_at(positions).rows
        steps = loader.transaction_states.read_step_details(rows, positions)
        reservation_ids = rows[extract_kinds(rows[:, LAST_WORD]) == Kind.COMMIT, FOLLOWED : FOLLOWED + 2]
        ids = np.concatenate((steps.transaction_id[steps.step != 0], reservation_ids))
        positions = np.setdiff1d(loader.ids.find_ids(ids).entries[:, 1], visited) if len(ids) else _NO_POSITIONS
        visited = np.concatenate((visited, positions))
    return []


class SingleTransferCheck:
    """Recognizes the single transfers that need no journal row, without allocating arrays."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine, self._buffer, self._keys = machine, bytearray(RECORD_BYTES), np.zeros(1, np.uint64)
        self._rows = as_words(self._buffer)

    def is_independent_of_journal(self, row: bytes) -> bool:
        """Return true only if a transfer has a new id and no original. Call this on the apply thread."""
        self._buffer[:] = row
        return row[KIND_BYTE] not in DEPENDENT_KINDS and self._machine.loader.ids.is_certainly_new(
            self._rows, self._keys
        )


def mask_cold_rows(machine: StateMachine, rows: Words, thawed_after: int) -> npt.NDArray[np.bool_]:
    """Return which transfers, shape (n, 16), may need a chunk that is not thawed. Call this on the apply thread."""
    is_cold = np.zeros(len(rows), np.bool_)
    for word in (ID, FOLLOWED):
        is_cold[machine.loader.ids.find_ids(copy_word_pairs(rows, word)).key_indexes] = True
    for index in np.flatnonzero(is_cold)[:SEPARATE_ROWS_MAX].tolist():
        is_cold[index] = bool(find_chunks_to_thaw(machine, rows[index : index + 1], thawed_after))
    return is_cold


def _find_named_positions(machine: StateMachine, request: Request) -> npt.NDArray[np.uint64]:
    """Return the ascending positions of the ids in a request, and of the cold rows that it settles."""
    rows = request if isinstance(request, np.ndarray) else request.rows
    ids = copy_word_pairs(rows, ID)
    if (is_dependent := _IS_DEPENDENT[extract_kinds(rows[:, LAST_WORD])]).any():
        ids = np.concatenate((ids, rows[is_dependent, FOLLOWED : FOLLOWED + 2]))
    if isinstance(request, StepRecord):
        ids = np.concatenate((ids, ids_to_words(request.steps["chain_id"])))
    positions = machine.loader.ids.find_ids(ids).entries[:, 1]
    if isinstance(request, RunRequest):
        ranges, cold_end = list_settled_ranges(request.settlements), machine.store.cold.state.end.position
        if (is_cold := ranges[:, 0] < cold_end).any():
            settled = expand_ranges(ranges[is_cold])
            positions = np.concatenate((positions, settled[settled < cold_end]))
    return np.unique(positions) if len(positions) else positions


def _list_chunks(catalog: ColdCatalog, sorted_positions: npt.NDArray[np.uint64]) -> list[Chunk]:
    chunks, index = list[Chunk](), 0
    while index < len(sorted_positions) and (position := int(sorted_positions[index])) < catalog.state.end.position:
        chunks.append(catalog.find_chunk(position))
        index = int(sorted_positions.searchsorted(np.uint64(chunks[-1].end.position)))
    return chunks
