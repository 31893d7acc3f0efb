"""Merges the sorted runs of the id index on a background thread.

The thread computes the merged run one part at a time, and the store's regular saves write the parts. Only a few
finished parts wait at any time, so a merge of any size uses bounded memory and adds a bounded amount to each save.
"""

import ctypes
from collections import deque
from concurrent.futures import Executor, Future
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.kernel.u128 import ONE
from engine.core.records import Words
from engine.exit_codes import ExitCode, require
from engine.storage.environment import CHECKSUM_BYTES, has_valid_checksum
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.memtable import combine_entries, is_same_original
from engine.storage.ids.runs import IdRun, build_directory
from engine.storage.jit import entry, helper, load_word, outlined
from engine.storage.read_ahead import read_ahead

RUNS_PER_MERGE: Final = 8
"""Number of the id index's sorted runs on one LSM level that are merged into one run of the next level.

More would be slower, because each output entry is chosen by scanning all input runs.
"""
PRECOMPUTED_PARTS_MAX: Final = 8
"""Number of parts of a merged id index run that may wait in memory to be written to disk, which is 4 MiB."""

_DAMAGED_MESSAGE: Final = "part {} of id run {} is damaged on this replica's disk: restore or replace this replica"

_U64: Final = "u8[::1]"
_I64: Final = "i8[::1]"
_ZERO: Final = np.uint64(0)
_ENTRY_BYTES: Final = np.uint64(16)


@outlined
def _find_same_id(output: Words, count: int, entry: npt.NDArray[np.uint64]) -> int:
    """Return the index of the already merged entry in `output` that has the same transfer id as `entry`, or -1.

    Only the trailing entries with the same id hash are searched.
    """
    index = count - 1
    while index >= 0 and output[index, 0] == entry[0]:
        if is_same_original(output[index], entry):
            return index
        index -= 1
    return -1


@helper
def _append_entry(address: np.uint64, offset: int, entry: npt.NDArray[np.uint64], output: Words, count: int) -> int:
    """Append an id index entry to `output`, or combine it with the output entry for the same id.

    The entry is read `offset` 64-bit words after `address`. Returns the new entry count, or -1 if `output` is full.
    """
    width = output.shape[1]
    for word in range(width):
        entry[word] = load_word(address, offset + word)
    same_id_index = _find_same_id(output, count, entry)
    if same_id_index >= 0:
        combine_entries(output[same_id_index], entry)
        return count
    if count == len(output):
        return -1
    for word in range(width):
        output[count, word] = entry[word]
    return count + 1


@helper
def _load_next_key(
    run: int,
    run_starts: npt.NDArray[np.int64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    part_cursors: npt.NDArray[np.int64],
    entry_cursors: npt.NDArray[np.int64],
    heads: Words,
    width: int,
) -> None:
    """Load the next key of one sorted input run into the merge's `heads` array, or mark that run as exhausted."""
    if part_cursors[run] < run_starts[run + 1]:
        heads[run, 0] = load_word(addresses[part_cursors[run]], entry_cursors[run] * width)
        heads[run, 1] = _ZERO
    else:
        heads[run, 1] = ONE


@entry(f"i8({_I64}, {_U64}, {_I64}, {_I64}, {_I64}, u8[:, ::1], {_U64}, u8[:, ::1])")
def _merge(
    run_starts: npt.NDArray[np.int64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    part_cursors: npt.NDArray[np.int64],
    entry_cursors: npt.NDArray[np.int64],
    heads: Words,
    scratch_entry: npt.NDArray[np.uint64],
    output: Words,
) -> int:
    """Merge entries from the runs into `output` until it is full, and return the number written.

    `part_cursors` and `entry_cursors` hold each run's read position and are advanced. `heads`, shape (runs, 2), is
    scratch space for each run's next key and a flag that is 1 once the run is exhausted.
    """
    width, count, runs = output.shape[1], 0, len(part_cursors)
    for run in range(runs):
        _load_next_key(run, run_starts, addresses, entries, part_cursors, entry_cursors, heads, width)
    while True:
        smallest_run, key, is_exhausted = 0, heads[0, 0], heads[0, 1]
        for run in range(1, runs):
            comes_first = heads[run, 1] < is_exhausted or (heads[run, 1] == is_exhausted and heads[run, 0] < key)
            smallest_run = run if comes_first else smallest_run
            key = heads[run, 0] if comes_first else key
            is_exhausted = heads[run, 1] if comes_first else is_exhausted
        if is_exhausted != _ZERO:
            return count
        address, offset = addresses[part_cursors[smallest_run]], entry_cursors[smallest_run] * width
        end = _append_entry(address, offset, scratch_entry, output, count)
        if end < 0:
            return count
        count = end
        entry_cursors[smallest_run] += 1
        if entry_cursors[smallest_run] == entries[part_cursors[smallest_run]]:
            part_cursors[smallest_run] += 1
            entry_cursors[smallest_run] = 0
        _load_next_key(smallest_run, run_starts, addresses, entries, part_cursors, entry_cursors, heads, width)


@entry(f"i8({_I64}, {_U64}, {_I64}, {_I64}, {_I64}, u8[:, ::1], u8[:, ::1])")
def _merge_ids(
    run_starts: npt.NDArray[np.int64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    part_cursors: npt.NDArray[np.int64],
    entry_cursors: npt.NDArray[np.int64],
    heads: Words,
    output: Words,
) -> int:
    """Merge the (id hash, journal position) entries of the sorted runs into `output`, and return the number written.

    This is a faster `_merge` for entries that never need combining. `heads`, shape (4, runs), is scratch space. For
    each unfinished run it holds the next key, that key's address, the end address of the current part and the run's
    number.
    """
    keys, read_addresses, ends, runs = heads[0], heads[1], heads[2], heads[3]
    active_runs, count = 0, 0
    for run in range(len(part_cursors)):
        if part_cursors[run] < run_starts[run + 1]:
            part_address = addresses[part_cursors[run]]
            read_addresses[active_runs] = part_address + np.uint64(entry_cursors[run]) * _ENTRY_BYTES
            ends[active_runs] = part_address + np.uint64(entries[part_cursors[run]]) * _ENTRY_BYTES
            keys[active_runs], runs[active_runs] = load_word(read_addresses[active_runs], 0), np.uint64(run)
            active_runs += 1
    while active_runs > 0 and count < len(output):
        smallest, key = 0, keys[0]
        for index in range(1, active_runs):
            is_less = keys[index] < key
            smallest = index if is_less else smallest
            key = keys[index] if is_less else key
        output[count, 0], output[count, 1] = key, load_word(read_addresses[smallest], 1)
        count += 1
        read_addresses[smallest] += _ENTRY_BYTES
        if read_addresses[smallest] == ends[smallest]:
            run = int(runs[smallest])
            part_cursors[run] += 1
            if part_cursors[run] == run_starts[run + 1]:
                active_runs -= 1
                keys[smallest], read_addresses[smallest], ends[smallest], runs[smallest] = (
                    keys[active_runs],
                    read_addresses[active_runs],
                    ends[active_runs],
                    runs[active_runs],
                )
                continue
            read_addresses[smallest] = addresses[part_cursors[run]]
            ends[smallest] = read_addresses[smallest] + np.uint64(entries[part_cursors[run]]) * _ENTRY_BYTES
        keys[smallest] = load_word(read_addresses[smallest], 0)
    for index in range(active_runs):
        run = int(runs[index])
        entry_cursors[run] = np.int64((read_addresses[index] - addresses[part_cursors[run]]) // _ENTRY_BYTES)
    return count


class RunMerge:
    """A merge of the id index's sorted runs in progress. `next_part` returns the output in parts of bounded size."""

    def __init__(
        self, family: EntryFamily, number: int, runs: list[IdRun], part_entries: int, executor: Executor
    ) -> None:
        """Start merging sorted `runs` of one LSM level into a run of the next level, which is identified by
        `number`.
        """
        self.family, self.number, self.runs = family, number, runs
        self.level = runs[0].level + 1
        self.written_parts = 0
        """Number of parts of the merged run that have been queued for writing.

        The caller of `next_part` maintains it.
        """
        self._directory = build_directory(runs)
        self._part_cursors = self._directory.run_starts[:-1].copy()
        self._entry_cursors = np.zeros(len(runs), np.int64)
        self._part_entries = part_entries
        self._executor = executor
        self._first_unchecked_parts = self._part_cursors.tolist()
        """For each sorted run being merged, the index of its first stored part whose checksum has not been verified."""
        self._pending_parts: deque[Future[Words]] = deque(
            executor.submit(self._compute_part) for _ in range(PRECOMPUTED_PARTS_MAX)
        )

    def next_part(self, *, wait: bool) -> Words | None:
        """Return the next part of the merged run as an array of sorted entries, which is empty after the last part.

        Returns None if `wait` is false and no part is ready.
        """
        if not wait and not self._pending_parts[0].done():
            return None
        part_entries = self._pending_parts.popleft().result()
        if len(part_entries):
            self._pending_parts.append(self._executor.submit(self._compute_part))
        return part_entries

    def _compute_part(self) -> Words:
        width, runs = ENTRY_WORDS[self.family], len(self._part_cursors)
        output = np.empty((self._part_entries, width), np.uint64)
        starts, _, addresses, entries, _ = self._directory
        for run, next_part_index in enumerate(self._part_cursors.tolist()):
            upcoming_parts = range(next_part_index, min(next_part_index + 2, int(starts[run + 1])))
            for part_index in upcoming_parts:
                read_ahead(int(addresses[part_index]), int(entries[part_index]) * width * 8)
            self._verify_parts(run, upcoming_parts)
        merge_arguments = starts, addresses, entries, self._part_cursors, self._entry_cursors
        if self.family == EntryFamily.IDS:
            return output[: _merge_ids(*merge_arguments, np.empty((4, runs), np.uint64), output)]
        return output[: _merge(*merge_arguments, np.zeros((runs, 2), np.uint64), np.empty(width, np.uint64), output)]

    def _verify_parts(self, run: int, upcoming_parts: range) -> None:
        """Verify the checksums of the parts of a sorted input run that the merge reads next.

        Merging would give a damaged part a fresh checksum, and an id lost from that part could then be posted twice.
        Raises `EngineStopped(DATA_DAMAGED)`.
        """
        first_part = int(self._directory.run_starts[run])
        for part_index in range(self._first_unchecked_parts[run], upcoming_parts.stop):
            run_part = self.runs[run].parts[part_index - first_part]
            if run_part.owner is None:
                size = run_part.entries * ENTRY_WORDS[self.family] * 8 + CHECKSUM_BYTES
                value = memoryview((ctypes.c_char * size).from_address(run_part.address)).cast("B")
                require(
                    has_valid_checksum(value),
                    ExitCode.DATA_DAMAGED,
                    _DAMAGED_MESSAGE.format(part_index - first_part, self.runs[run].number),
                )
        self._first_unchecked_parts[run] = max(self._first_unchecked_parts[run], upcoming_parts.stop)


def choose_runs_to_merge(runs: list[IdRun]) -> list[IdRun]:
    """Return the oldest sorted runs on the lowest LSM level that has enough runs to merge, or an empty list."""
    for level in sorted({run.level for run in runs}):
        level_runs = [run for run in runs if run.level == level]
        if len(level_runs) >= RUNS_PER_MERGE:
            return level_runs[:RUNS_PER_MERGE]
    return []
