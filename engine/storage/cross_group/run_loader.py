"""Loads the stored data that a log record of runs and settlements refers to (`engine.core.cross_group.runs`)."""

from typing import Final, NamedTuple

import numpy as np

from engine.core.apply.batch import StagedBatch, stage_batch
from engine.core.apply.batch_io import PreloadedRows
from engine.core.cross_group.runs.apply import expand_ranges, list_settled_ranges
from engine.core.cross_group.runs.request import SETTLED_ROWS_MAX, RunRequest, decode_runs, require_valid_runs
from engine.core.cross_group.step_record import StepsDecodeError
from engine.core.formats.combined_record import count_local_rows
from engine.core.formats.log_record import RUN_RULES, LogRecord, read_parts
from engine.core.formats.records import ID, LAST_WORD, RECORD_BYTES, RECORD_WORDS, STEP_SHIFT, Words, copy_word_pairs
from engine.core.kernel.constants import STEP_COMMIT
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.ids.index import BatchLookup, LaterSteps
from engine.storage.journal.block import BlockBuffer, allocate_block_buffer
from engine.storage.journal.journal import Journal

SLICED_RANGES_MAX: Final = 64
"""Up to this many settlements are copied one by one from the cached journal blocks. More are read in one lookup."""


class LoadedRuns(NamedTuple):
    """A log record of runs and settlements, with the arguments that `apply_run_record` needs."""

    request: RunRequest
    buffer: BlockBuffer
    """The future journal block, which holds any local transfers and then `batch`."""
    batch: Words
    """The rows of the runs, and then the journal rows to settle."""
    lookup: BatchLookup
    """The lookup with the keys of all rows of `buffer`."""
    preloaded_rows: PreloadedRows
    local_transfers: StagedBatch | None = None


def load_runs(loader: BatchLoader, journal: Journal, record: LogRecord, group: int) -> LoadedRuns:
    """Load the record that is applied next, and add its ids to the Bloom filter. Raises `StepsDecodeError`."""
    if read_parts(record.preamble)[1] != RUN_RULES:
        raise StepsDecodeError(
            f"a log record of version {record.version} cannot hold batched cross-group transfers, so the record is "
            "damaged"
        )
    local_count = count_local_rows(record)
    request = decode_runs(record.rows[local_count:], record.extra)
    block_rows = len(record.rows) + min(request.settled_count, SETTLED_ROWS_MAX)
    buffer = allocate_block_buffer(len(record.preamble), block_rows, len(record.extra))
    buffer.rows[: len(record.rows)] = record.rows
    batch, row_count = buffer.rows[local_count:], len(request.rows)
    request, is_settled = RunRequest(batch[:row_count], request.runs, request.settlements), None
    if require_valid_runs(request, group):
        _copy_ranges(journal, list_settled_ranges(request.settlements), batch[row_count:])
        is_settled = np.zeros(len(batch), np.bool_)
        is_settled[row_count:] = True
    lookup = loader.ids.find_and_register(batch, is_settled)
    loaded = LoadedRuns(request, buffer, batch, lookup, loader.load_from_lookup(batch, lookup, request))
    return _load_local_transfers(loader, record, loaded, buffer.rows[:local_count]) if local_count else loaded


def _load_local_transfers(loader: BatchLoader, record: LogRecord, runs: LoadedRuns, rows: Words) -> LoadedRuns:
    """Stage the local transfers of a combined record, and make its runs skip their ids."""
    lookup, preloaded_rows = loader.ids.find_and_register(rows), runs.preloaded_rows
    staged = stage_batch(rows, loader.load_for_events(rows, lookup), record.ordered_ranges)
    keys = np.concatenate((lookup.keys, runs.lookup.keys))
    sorted_keys = np.sort(keys)
    if np.count_nonzero(sorted_keys[1:] == sorted_keys[:-1]):
        run_ids, local_ids = (np.frombuffer(copy_word_pairs(part, ID), "S16") for part in (runs.batch, rows))
        # A run skips every transfer that has an `id_row`, and never reads that row.
        preloaded_rows = preloaded_rows._replace(id_row=np.where(np.isin(run_ids, local_ids), 0, preloaded_rows.id_row))
    return LoadedRuns(runs.request, runs.buffer, runs.batch, lookup._replace(keys=keys), preloaded_rows, staged)


def _copy_ranges(journal: Journal, ranges: Words, target: Words) -> None:
    """Copy the journal rows in ranges of (first position, count) to `target`, with zeros for rows past the end."""
    if len(ranges) > SLICED_RANGES_MAX or not copy_cached_ranges(journal, ranges, target):
        positions = expand_ranges(ranges)
        is_stored = positions < np.uint64(journal.recent.end)
        target[~is_stored], target[is_stored] = 0, journal.rows_at(positions[is_stored])


def copy_cached_ranges(journal: Journal, ranges: Words, target: Words) -> bool:
    """Copy the journal rows of ranges that each lie within one cached block, and return whether all of them do."""
    cached_blocks, start = journal.recent.cached, 0
    for position, count in ranges.tolist():
        if not cached_blocks.start <= position < journal.recent.end:
            return False
        layout, data = cached_blocks.locate_block(position)
        if position + count > layout.end_position:
            return False
        offset = layout.rows_offset + (position - layout.first_position) * RECORD_BYTES
        target[start : start + count] = np.ndarray((count, RECORD_WORDS), np.uint64, data, offset)
        start += count
    return True


def list_commit_rows(rows: Words, end_position: int) -> LaterSteps:
    """Return the ids and positions of the settled transfers among the rows of a journal block, for the id index."""
    indexes = (rows[:, LAST_WORD] >> STEP_SHIFT == STEP_COMMIT).nonzero()[0]
    return LaterSteps(rows[indexes, ID : ID + 2], (indexes + (end_position - len(rows))).astype(np.uint64))
